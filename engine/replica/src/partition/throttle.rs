//! Applies the replication throttles (KIP-73) to what a leader sends. See docs/design/reassignment.md.
//!
//! A throttle applies to a replica that its topic lists, if its broker has a rate. A partition without a listed replica
//! costs one test of a flag.

use std::time::Duration;

use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::BrokerId;
use sakia_replication::LeaderState;
use usize_cast::IntoUsize;

use crate::partition::{LocalReplica, clock};
use crate::shard::replication_quota::{FOLLOWER_RATE, LEADER_RATE, ReplicationQuota};

/// Throttled records are sent in about this many portions per second.
const SENDS_PER_SECOND: u64 = 10;

/// The limits on what a leader sends to one follower of one partition. The default has none.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct SendThrottle {
    /// This broker's leader rate, in bytes per second.
    leader_rate: Option<u64>,
    /// The follower's own rate. The leader keeps to it too, because the follower can only react to what has arrived.
    follower_rate: Option<u64>,
    /// Whether the follower is in the ISR, or is about to join it and already holds back the high watermark (R11).
    is_in_sync: bool,
}

impl SendThrottle {
    /// Returns the limits for a follower. Read replicas have none.
    pub(super) fn of(follower: BrokerId, state: &LeaderState, replica: &LocalReplica, now: Duration) -> Self {
        let Some(progress) = state.progress(follower) else { return Self::default() };
        let config = replica.config();
        let context = &replica.context;
        let mut throttle = Self { is_in_sync: state.gates_high_watermark(progress, now), ..Self::default() };
        if config.leader_throttled_replicas.contains(replica.key.partition, context.config.node_id) {
            throttle.leader_rate = context.throttle_rate(context.config.node_id, LEADER_RATE);
        }
        if !throttle.is_in_sync && config.follower_throttled_replicas.contains(replica.key.partition, follower) {
            throttle.follower_rate = context.throttle_rate(follower, FOLLOWER_RATE);
        }
        throttle
    }

    fn enforced_leader_rate(self) -> Option<u64> {
        if self.is_in_sync { None } else { self.leader_rate }
    }

    /// Returns whether the follower's records may be delayed.
    pub(super) fn is_active(self) -> bool {
        !self.is_in_sync && (self.leader_rate.is_some() || self.follower_rate.is_some())
    }

    /// Returns the time until which the leader must neither send nor upload records for the follower.
    pub(super) fn leader_delay(self, replica: &LocalReplica, now: Duration) -> Option<Duration> {
        replica.context.quotas.leader.exhausted_until(self.enforced_leader_rate()?, now)
    }

    /// Returns the time until which the follower must be sent neither records nor references. `session` is the quota of
    /// its fetch session.
    pub(super) fn follower_delay(self, session: &ReplicationQuota, now: Duration) -> Option<Duration> {
        session.exhausted_until(self.follower_rate?, now)
    }

    /// Lowers the size limit of records that the leader sends or uploads.
    pub(crate) fn limit_send(self, bytes_max: usize) -> usize {
        limit(self.enforced_leader_rate(), self.limit_references(bytes_max))
    }

    /// Lowers the size limit of the records to which one response refers.
    pub(super) fn limit_references(self, bytes_max: usize) -> usize {
        limit(self.follower_rate, bytes_max)
    }

    /// Counts records that the leader has sent or uploaded.
    pub(crate) fn record_leader_bytes(self, replica: &LocalReplica, bytes: usize, now: Duration) {
        if let Some(rate) = self.leader_rate {
            replica.context.quotas.leader.record(rate, bytes, self.is_in_sync, now);
        }
    }

    /// Counts records that the follower is about to receive, from the leader or from the bucket.
    pub(crate) fn record_follower_bytes(self, session: &ReplicationQuota, bytes: impl FnOnce() -> usize) {
        if let Some(rate) = self.follower_rate {
            session.record(rate, bytes(), false, clock());
        }
    }
}

fn limit(rate: Option<u64>, bytes_max: usize) -> usize {
    rate.map_or(bytes_max, |rate| (rate / SENDS_PER_SECOND).into_usize().max(1).min(bytes_max))
}

/// Returns whether the topic lists this replica as a throttled leader, or any replica as a throttled follower.
pub(super) fn has_throttled_replica(replica: &LocalReplica, record: &PartitionImage) -> bool {
    let config = replica.config();
    let index = replica.key.partition;
    config.leader_throttled_replicas.contains(index, replica.context.config.node_id)
        || record.replicas.iter().any(|broker| config.follower_throttled_replicas.contains(index, *broker))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_rate_limits_neither_references_nor_an_in_sync_follower() {
        let throttle = SendThrottle { leader_rate: Some(1000), follower_rate: Some(5000), is_in_sync: false };
        assert_eq!(throttle.limit_send(9999), 100);
        assert_eq!(throttle.limit_references(9999), 500);

        let in_sync = SendThrottle { follower_rate: None, is_in_sync: true, ..throttle };
        assert!(!in_sync.is_active());
        assert_eq!(in_sync.limit_send(9999), 9999);
    }

    #[test]
    fn follower_rate_never_raises_the_size_limit_or_lowers_it_to_zero() {
        let throttle = |rate| SendThrottle { follower_rate: Some(rate), ..SendThrottle::default() };
        assert_eq!(throttle(1_000_000).limit_send(50), 50);
        assert_eq!(throttle(1).limit_send(50), 1);
    }
}
