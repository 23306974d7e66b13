//! Planned transfer of leadership to another in-sync replica (R15).
//!
//! A transfer starts when the controller asks for another leader, a reassignment removes this replica, or this broker
//! shuts down. The leader stops accepting writes, waits until its successor has the whole log, and proposes the
//! successor in an AlterPartition request. The role ends when the new partition record arrives.

use std::time::Duration;

use sakia_metadata::image::PartitionImage;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_protocol::ids::BrokerId;
use sakia_replication::{LeaderState, LeadershipTransfer, ProposalKind};
use tracing::debug;

use crate::partition::{LocalReplica, clock};

/// The minimum time between two transfers for a reassignment. A transfer that fails has paused appends meanwhile.
const REASSIGNMENT_TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two transfers that leave a replaced stream. Nothing is acknowledged until one succeeds.
const STREAM_TRANSFER_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a leader's transfers and proposes their successors.
///
/// A reassignment waits for a transfer if it removes the leader's replica, or removes a follower while the leader's WAL
/// epoch is open (R27). A WAL epoch in a replaced stream needs one too (R31). These transfers are derived from the
/// metadata rather than requested by an event, so they are repeated until they succeed.
#[derive(Default)]
pub(super) struct TransferScheduler {
    /// While a transfer is needed: the target replicas in order of preference, or only the leader itself if it stays.
    successors: Option<Vec<BrokerId>>,
    /// The time of the next attempt of that transfer.
    due_at: Duration,
    is_stream_replaced: bool,
}

impl TransferScheduler {
    /// Derives from the metadata whether a transfer is needed.
    pub(super) fn update(&mut self, record: &PartitionImage, is_stream_replaced: bool) {
        if is_stream_replaced {
            let successors = Some(record.leader.into_iter().collect());
            *self = Self { successors, due_at: Duration::ZERO, is_stream_replaced };
        } else if let Some(leader) = record.leader
            && record.is_reassignment_caught_up()
        {
            self.is_stream_replaced = false;
            self.successors =
                Some(if record.is_removing(leader) { record.target_replicas().to_vec() } else { vec![leader] });
        } else {
            *self = Self::default();
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.successors.is_some().then_some(self.due_at)
    }

    pub(super) fn start_to(&mut self, successor: BrokerId, state: &mut LeaderState, replica: &LocalReplica) {
        let now = clock();
        state.request_transfer(successor, now);
        self.begin(state, replica, now);
    }

    pub(super) fn start_to_any(&mut self, state: &mut LeaderState, replica: &LocalReplica) {
        let now = clock();
        replica.context.metadata.with_image(|image| {
            let known = image.topic(&replica.key.topic_id).zip(image.partition(&replica.key));
            let rank = |broker| {
                let (topic, record) = known?;
                Some((
                    image.handicap(broker, topic, record.wal_ack),
                    LeaderRanking::new(image, &topic.configs).rank(broker),
                ))
            };
            state.transfer_for_shutdown(rank, now);
        });
        self.begin(state, replica, now);
    }

    /// Takes the first step of a transfer that was just started.
    fn begin(&mut self, state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
        let context = &replica.context;
        let impairments = context.metadata.with_image(|image| image.impairments_of(context.config.node_id));
        if impairments.intersects(Impairments::WAL_STREAM) {
            state.skip_uploads_in_transfer();
        }
        self.poll(state, replica, now);
    }

    /// Proposes the successor if a transfer is in progress and the successor is ready.
    pub(super) fn poll(&mut self, state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
        if let Some(successors) = &self.successors
            && self.due_at <= now
            && let Some(to) = successors.iter().find(|broker| state.is_eligible_successor(**broker))
        {
            state.request_transfer(*to, now);
            let interval =
                if self.is_stream_replaced { STREAM_TRANSFER_INTERVAL } else { REASSIGNMENT_TRANSFER_INTERVAL };
            self.due_at = now + interval;
        }
        if self.is_stream_replaced {
            state.skip_uploads_in_transfer();
        }
        let Some(proposal) = state.poll_transfer(replica.log.log_end_offset(), now) else { return };
        if let ProposalKind::Leader(LeadershipTransfer { to, end }) = proposal.kind {
            debug!(
                topic = %replica.topic, partition = %replica.key.partition, successor = %to, %end,
                "transferring leadership"
            );
        }
        replica.propose(proposal);
    }
}
