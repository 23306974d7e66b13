//! Planned transfer of leadership to another in-sync replica (R15), or to a broker that takes over from the remote WAL
//! (R32).
//!
//! A transfer starts when the controller asks for another leader, a reassignment removes this replica, or this broker
//! shuts down. The leader stops accepting writes, waits until its successor has the whole log, and proposes the
//! successor in an AlterPartition request. The role ends when the new partition record arrives.

use std::time::Duration;

use sakia_io::Instant;
use sakia_metadata::image::PartitionImage;
use sakia_metadata::impairment::Impairments;
use sakia_metadata::leader_ranking::LeaderRanking;
use sakia_protocol::ids::BrokerId;
use sakia_replication::{LeaderState, LeadershipTransfer, ProposalKind, ReplicaFetch};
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
    /// The broker to which a reassignment moves the only replica, while that broker may take over without a copy.
    move_target: Option<BrokerId>,
    /// Whether a move has begun a takeover in this leader epoch. If that fails, the log is copied instead.
    has_tried_move: bool,
    /// Whether the leader is uploading lost records again, which a successor would not continue (R17).
    pub(super) is_repairing_wal: bool,
    /// Whether the remote WAL is known to have every record that the log has yet to backfill (R33).
    pub(super) is_backfill_verified: bool,
}

impl TransferScheduler {
    /// Derives from the metadata whether a transfer is needed.
    pub(super) fn update(&mut self, record: &PartitionImage, is_stream_replaced: bool) {
        self.is_stream_replaced = is_stream_replaced;
        self.move_target = match record.target_replicas() {
            [target] if record.wiped_replicas.contains(target) && record.original_replicas().len() == 1 => {
                Some(*target)
            }
            _ => None,
        };
        if is_stream_replaced {
            self.successors = Some(record.leader.into_iter().collect());
            self.due_at = Duration::ZERO;
        } else if let Some(leader) = record.leader
            && record.is_reassignment_caught_up()
        {
            self.successors =
                Some(if record.is_removing(leader) { record.target_replicas().to_vec() } else { vec![leader] });
        } else {
            self.successors = None;
            self.due_at = Duration::ZERO;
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
                    image.handicap(broker, record.wal_ack, topic.is_tiered()),
                    LeaderRanking::new(image, &topic.configs).rank(broker),
                ))
            };
            state.transfer_for_shutdown(rank, now);
            let wal = &replica.context.config.wal;
            let allows_stand_ins = wal.move_after.is_some();
            if allows_stand_ins
                && !state.is_draining()
                && !state.ack_rule().waits_for_replicas()
                && let Some(successor) = image.choose_successor(&replica.key, |rack| wal.sequenced_bucket_zone(rack))
            {
                start_takeover(successor, state, replica, now);
            }
        });
        self.begin(state, replica, now);
    }

    /// Returns whether the sender of `fetch` is to take over the partition, which begins now if its broker is ready.
    ///
    /// It must not receive any records meanwhile, because only an empty log can start from a WAL checkpoint.
    pub(super) fn maybe_start_move(
        &mut self,
        fetch: &ReplicaFetch,
        state: &mut LeaderState,
        replica: &LocalReplica,
        now: Duration,
    ) -> bool {
        if state.takeover_successor() == Some(fetch.broker) {
            return true;
        }
        let has_empty_log = fetch.last_fetched_epoch.is_none();
        if self.move_target != Some(fetch.broker)
            || !has_empty_log
            || self.has_tried_move
            || state.ack_rule().waits_for_replicas()
        {
            return false;
        }
        let metadata = &replica.context.metadata;
        if metadata.live_broker_epoch(fetch.broker).is_none() {
            return true;
        }
        // Only this replica can serve the records that are in an unavailable bucket.
        let is_wal_readable = metadata.with_image(|image| {
            image.partition(&replica.key).is_some_and(|record| {
                image.can_read_wal(record, fetch.broker) && image.can_read_wal(record, replica.context.config.node_id)
            })
        });
        self.has_tried_move = true;
        is_wal_readable && start_takeover(fetch.broker, state, replica, now)
    }

    /// Takes the first step of a transfer that was just started.
    fn begin(&mut self, state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
        if is_wal_stream_impaired(replica) {
            state.skip_uploads_in_transfer();
        }
        self.poll(state, replica, now);
    }

    /// Proposes the successor if a transfer is in progress and the successor is ready.
    pub(super) fn poll(&mut self, state: &mut LeaderState, replica: &LocalReplica, now: Duration) {
        // The followers that a transfer to this broker removes may have the only copies of older records.
        let needs_followers = replica.log.needs_backfill() && !self.is_backfill_verified && !self.is_stream_replaced;
        if let Some(successors) = &self.successors
            && self.due_at <= now
            && let Some(to) = successors.iter().find(|broker| state.is_eligible_successor(**broker))
            && !(needs_followers && *to == replica.context.config.node_id)
        {
            state.request_transfer(*to, now);
            let interval =
                if self.is_stream_replaced { STREAM_TRANSFER_INTERVAL } else { REASSIGNMENT_TRANSFER_INTERVAL };
            self.due_at = now + interval;
        }
        if self.is_stream_replaced {
            state.skip_uploads_in_transfer();
        } else if self.is_repairing_wal && !is_wal_stream_impaired(replica) {
            return;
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

fn is_wal_stream_impaired(replica: &LocalReplica) -> bool {
    let context = &replica.context;
    let impairments = context.metadata.with_image(|image| image.impairments_of(context.config.node_id));
    impairments.intersects(Impairments::WAL_STREAM)
}

/// Starts a takeover, and has the partition visited at once to request the checkpoint. Returns whether it has started.
fn start_takeover(to: BrokerId, state: &mut LeaderState, replica: &LocalReplica, now: Duration) -> bool {
    replica.maintenance.schedule(Instant::from_duration(now));
    state.start_takeover(to, now)
}
