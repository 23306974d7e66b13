//! Planned transfer of leadership to another in-sync replica (R15).
//!
//! A transfer starts when the controller asks for another leader, a reassignment removes this replica, or this broker
//! shuts down. The leader stops accepting writes, waits until its successor has the whole log, and proposes the
//! successor in an AlterPartition request. The role ends when the new partition record arrives.

use std::time::Duration;

use sakia_metadata::event::LeaderTransferRequested;
use sakia_metadata::image::PartitionImage;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_protocol::ids::BrokerId;
use sakia_replication::{LeadershipTransfer, ProposalKind};
use tracing::debug;

use super::leader::Leader;
use super::{Partition, clock};

/// The minimum time between two transfers for a reassignment. A transfer that fails has paused appends meanwhile.
const REASSIGNMENT_TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// The transfer that a reassignment is waiting for, because it removes the leader's replica, or removes a follower
/// while the leader's WAL epoch is open (R27).
///
/// It is derived from the partition record rather than requested by an event, so it is repeated until it succeeds.
pub(super) struct ReassignmentTransfer {
    /// The target replicas in order of preference, or only the leader itself if it stays.
    successors: Vec<BrokerId>,
    /// The time of the next attempt.
    pub(super) due_at: Duration,
}

impl ReassignmentTransfer {
    /// Returns the transfer that `record` calls for, if any. `current` is the result for the previous record.
    pub(super) fn reconcile(current: Option<&Self>, record: &PartitionImage) -> Option<Self> {
        let leader = record.leader.filter(|_| record.is_reassignment_caught_up())?;
        let successors = if record.is_removing(leader) { record.target_replicas().to_vec() } else { vec![leader] };
        Some(Self { successors, due_at: current.map_or(Duration::ZERO, |current| current.due_at) })
    }
}

impl Leader {
    /// Takes the first step of a transfer that was just started.
    fn begin_transfer(&mut self, partition: &Partition, now: Duration) {
        let context = &partition.context;
        let impairments = context.metadata.with_image(|image| image.impairments_of(context.config.node_id));
        if impairments.intersects(Impairments::WAL_STREAM) {
            self.state.skip_uploads_in_transfer();
        }
        self.maybe_transfer_leadership(partition, now);
    }

    /// Proposes the successor if a transfer is in progress and the successor is ready.
    pub(super) fn maybe_transfer_leadership(&mut self, partition: &Partition, now: Duration) {
        if let Some(transfer) = self.reassignment_transfer.as_mut().filter(|transfer| transfer.due_at <= now)
            && let Some(to) = transfer.successors.iter().find(|broker| self.state.is_eligible_successor(**broker))
        {
            self.state.request_transfer(*to, now);
            transfer.due_at = now + REASSIGNMENT_TRANSFER_INTERVAL;
        }
        let Some(proposal) = self.state.poll_transfer(partition.log.log_end_offset(), now) else { return };
        if let ProposalKind::Leader(LeadershipTransfer { to, end }) = proposal.kind {
            let (topic, partition) = (&partition.topic, partition.key.partition);
            debug!(%topic, %partition, successor = %to, %end, "transferring leadership");
        }
        partition.propose(proposal);
    }
}

impl Partition {
    /// Starts a transfer that the controller requested. Ignored unless this replica leads in the request's epoch.
    pub(crate) fn transfer_leadership(&self, request: &LeaderTransferRequested) {
        let leader = self.leader_mut().filter(|leader| leader.state.leader_epoch() == request.leader_epoch);
        let Some(mut leader) = leader else { return };
        let now = clock();
        leader.state.request_transfer(request.to, now);
        leader.begin_transfer(self, now);
    }

    /// Starts a transfer to any suitable replica, because the broker is shutting down or registering again.
    pub(crate) fn relinquish_leadership(&self) {
        let Some(mut leader) = self.leader_mut() else { return };
        let now = clock();
        self.context.metadata.with_image(|image| {
            let known = image.topic(&self.key.topic_id).zip(image.partition(&self.key));
            let rank = |broker| {
                let (topic, record) = known?;
                Some((
                    image.handicap(broker, topic, record.wal_ack),
                    LeaderRanking::new(image, &topic.configs).rank(broker),
                ))
            };
            leader.state.transfer_for_shutdown(rank, now);
        });
        leader.begin_transfer(self, now);
    }
}
