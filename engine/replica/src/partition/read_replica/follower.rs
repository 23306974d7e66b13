//! The read replica's part: when it restarts its log instead of catching up, and which consumers it serves.

use sakia_protocol::ids::Offset;
use sakia_replication::FollowerState;
use sakia_replication::read_replicas::{ReadReplicaAction, ReadReplicaLag, read_replica_action};
use tracing::info;

use crate::partition::messages::ReadStatus;
use crate::partition::{LocalReplica, Truncation, clock};

/// The state that a follower has only if it is a read replica.
#[derive(Default)]
pub(crate) struct ReadReplica {
    lag: ReadReplicaLag,
}

/// How a read replica responds to a consumer.
pub(crate) enum ReadReplicaResponse {
    Records,
    Empty(ReadStatus),
    /// The consumer must return to the leader. The reason is the label of a metric.
    Redirect(&'static str),
}

impl ReadReplica {
    /// Counts `bytes` of records up to offset `end` that came directly from the leader. If too much has arrived that
    /// way, returns the truncation that restarts the log at the high watermark.
    pub(crate) fn maybe_skip_ahead(
        &mut self,
        state: &FollowerState,
        replica: &LocalReplica,
        bytes: u64,
        end: Offset,
    ) -> Option<Truncation> {
        let leader_high_watermark = state.reported_high_watermark()?;
        if !self.lag.exceeds_direct_budget(bytes, end, leader_high_watermark) {
            return None;
        }
        self.lag.reset();
        Some(restart_at(
            replica,
            leader_high_watermark,
            "read replica is skipping records that are not in the remote WAL",
        ))
    }

    pub(crate) fn respond_to(
        &mut self,
        state: &FollowerState,
        replica: &LocalReplica,
        fetch_offset: Offset,
    ) -> ReadReplicaResponse {
        let log = &replica.log;
        let readable_end = state.readable_end();
        match read_replica_action(fetch_offset, log.log_start_offset(), log.written_offset(), readable_end) {
            ReadReplicaAction::Serve => ReadReplicaResponse::Records,
            ReadReplicaAction::RedirectToLeader => ReadReplicaResponse::Redirect("not_in_log"),
            ReadReplicaAction::Wait => {
                let committed = state.reported_high_watermark();
                let target = committed.map_or(fetch_offset, |committed| committed.max(fetch_offset));
                if self.lag.is_lagging(readable_end, target, clock()) {
                    ReadReplicaResponse::Redirect("behind")
                } else if readable_end < Some(target) {
                    // The fetch must read again to notice that the wait has become too long.
                    ReadReplicaResponse::Empty(ReadStatus::Complete)
                } else {
                    ReadReplicaResponse::Empty(ReadStatus::CaughtUp)
                }
            }
        }
    }
}

/// Returns the truncation for a read replica whose leader has compacted its log up to `compacted_end`.
pub(crate) fn skip_compacted_records(replica: &LocalReplica, compacted_end: Offset) -> Truncation {
    let message = "read replica is discarding its log, because the leader has compacted the records that follow it";
    restart_at(replica, compacted_end, message)
}

fn restart_at(replica: &LocalReplica, offset: Offset, message: &str) -> Truncation {
    replica.context.metrics.read_replica.resets.increment();
    let from = replica.log.log_end_offset();
    info!(topic = %replica.topic, partition = %replica.key.partition, %from, to = %offset, "{message}");
    Truncation::FullyAndStartAt(offset)
}
