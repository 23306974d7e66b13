//! Replication throttles (KIP-73). See docs/design/reassignment.md.
//!
//! A throttle applies to a replica that its topic lists, if its broker has a rate. As in Kafka, in-sync replicas are
//! never delayed, but their bytes count against the rate. Rates are read from the metadata image whenever they are
//! needed, so a change applies at once. A replica that is not listed costs one test of a flag.

use std::sync::Arc;
use std::time::Duration;

use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::BrokerId;
use sakia_security::quota::RateLimiter;

use super::leader::Leader;
use super::{Partition, PartitionContext, clock};

const LEADER_RATE: &str = "leader.replication.throttled.rate";
const FOLLOWER_RATE: &str = "follower.replication.throttled.rate";

/// For how long unused quota is kept. It exceeds the interval at which a throttled partition is read again.
const QUOTA_WINDOW: Duration = Duration::from_millis(300);

/// In-sync replicas alone cannot exhaust a quota for longer than this, so that a burst of writes is soon forgotten.
const IN_SYNC_DEBT_MAX: Duration = Duration::from_secs(1);

/// Throttled records are sent in about this many portions per second.
const SENDS_PER_SECOND: u64 = 10;

/// The usage of one throttle rate. Clones share it, also between shards.
#[derive(Clone, Debug)]
pub struct ReplicationQuota(Arc<RateLimiter>);

impl Default for ReplicationQuota {
    fn default() -> Self {
        Self(Arc::new(RateLimiter::new(u64::MAX, QUOTA_WINDOW)))
    }
}

impl ReplicationQuota {
    /// Returns the time until which the quota is exhausted, or `None` if a transfer may start.
    fn exhausted_until(&self, rate: u64, now: Duration) -> Option<Duration> {
        self.0.set_rate(rate);
        let wait = self.0.throttle_time(now);
        (!wait.is_zero()).then(|| now + wait)
    }

    fn record(&self, rate: u64, bytes: usize, is_in_sync: bool, now: Duration) {
        self.0.set_rate(rate);
        if !is_in_sync || self.0.throttle_time(now) < IN_SYNC_DEBT_MAX {
            self.0.record(bytes, now);
        }
    }
}

/// The quotas that all shards of a broker share.
#[derive(Clone, Default, Debug)]
pub struct ReplicationQuotas {
    leader: ReplicationQuota,
    follower: ReplicationQuota,
}

/// The limits on what a leader sends to one follower of one partition. The default has none.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct SendThrottle {
    /// This broker's leader rate, in bytes per second.
    leader_rate: Option<u64>,
    /// The follower's own rate. The leader keeps to it too, because the follower can only react to what has arrived.
    follower_rate: Option<u64>,
    /// Whether the follower is in the ISR, or is about to join it and already holds back the high watermark (R11).
    is_in_sync: bool,
}

impl SendThrottle {
    /// Returns whether the follower's records may be delayed.
    pub(super) fn is_active(self) -> bool {
        !self.is_in_sync && (self.leader_rate.is_some() || self.follower_rate.is_some())
    }

    /// Returns the time until which the leader must neither send nor upload records for the follower.
    pub(super) fn leader_delay(self, partition: &Partition, now: Duration) -> Option<Duration> {
        partition.context.quotas.leader.exhausted_until(self.leader_rate.filter(|_| !self.is_in_sync)?, now)
    }

    /// Returns the time until which the follower must be sent neither records nor references. `session` is the quota of
    /// its fetch session.
    pub(super) fn follower_delay(self, session: &ReplicationQuota, now: Duration) -> Option<Duration> {
        session.exhausted_until(self.follower_rate?, now)
    }

    /// Lowers the size limit of records that the leader sends or uploads.
    pub(super) fn limit_send(self, bytes_max: usize) -> usize {
        limit(self.leader_rate.filter(|_| !self.is_in_sync), self.limit_references(bytes_max))
    }

    /// Lowers the size limit of the records to which one response refers.
    pub(super) fn limit_references(self, bytes_max: usize) -> usize {
        limit(self.follower_rate, bytes_max)
    }

    /// Counts records that the leader has sent or uploaded.
    pub(super) fn record_leader_bytes(self, partition: &Partition, bytes: usize, now: Duration) {
        if let Some(rate) = self.leader_rate {
            partition.context.quotas.leader.record(rate, bytes, self.is_in_sync, now);
        }
    }

    /// Counts records that the follower is about to receive, from the leader or from the bucket.
    pub(super) fn record_follower_bytes(self, session: &ReplicationQuota, bytes: impl FnOnce() -> usize) {
        if let Some(rate) = self.follower_rate {
            session.record(rate, bytes(), false, clock());
        }
    }
}

fn limit(rate: Option<u64>, bytes_max: usize) -> usize {
    rate.map_or(bytes_max, |rate| usize::try_from(rate / SENDS_PER_SECOND).unwrap_or(usize::MAX).max(1).min(bytes_max))
}

impl Leader {
    /// Returns the limits for a follower. Read replicas have none.
    pub(super) fn throttle(&self, partition: &Partition, follower: BrokerId, now: Duration) -> SendThrottle {
        if !self.has_throttled_replica {
            return SendThrottle::default();
        }
        let Some(progress) = self.state.progress(follower) else { return SendThrottle::default() };
        let (config, context, index) = (partition.config.borrow(), &partition.context, partition.key.partition);
        let is_in_sync = self.state.gates_high_watermark(progress, now);
        let is_leader_listed = config.leader_throttled_replicas.contains(index, context.config.node_id);
        let is_follower_listed = !is_in_sync && config.follower_throttled_replicas.contains(index, follower);
        SendThrottle {
            leader_rate: is_leader_listed.then(|| context.throttle_rate(context.config.node_id, LEADER_RATE)).flatten(),
            follower_rate: is_follower_listed.then(|| context.throttle_rate(follower, FOLLOWER_RATE)).flatten(),
            is_in_sync,
        }
    }
}

impl Partition {
    /// Returns whether the topic lists this replica as a throttled leader, or any replica as a throttled follower.
    pub(super) fn has_throttled_replica(&self, record: &PartitionImage) -> bool {
        let (config, index) = (self.config.borrow(), self.key.partition);
        config.leader_throttled_replicas.contains(index, self.context.config.node_id)
            || record.replicas.iter().any(|broker| config.follower_throttled_replicas.contains(index, *broker))
    }
}

impl PartitionContext {
    /// Returns a broker's rate in bytes per second. Kafka accepts a rate of zero, which lets almost nothing pass.
    fn throttle_rate(&self, broker: BrokerId, key: &str) -> Option<u64> {
        let rate: u64 = self.metadata.with_image(|image| image.broker_config(broker, key)?.trim().parse().ok())?;
        Some(rate.max(1))
    }

    /// Counts records that a listed follower has received.
    pub(super) fn record_follower_bytes(&self, bytes: usize, is_in_sync: bool) {
        if let Some(rate) = self.throttle_rate(self.config.node_id, FOLLOWER_RATE) {
            self.quotas.follower.record(rate, bytes, is_in_sync, clock());
        }
    }

    /// Returns for how long this broker's throttled followers must not fetch, or `None` if they may.
    pub(crate) fn follower_throttle_time(&self) -> Option<Duration> {
        let (rate, now) = (self.throttle_rate(self.config.node_id, FOLLOWER_RATE)?, clock());
        Some(self.quotas.follower.exhausted_until(rate, now)? - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn new_rate_forgets_what_was_owed_at_the_old_one() {
        let quota = ReplicationQuota::default();
        quota.record(1, 1000, false, SECOND);
        assert_eq!(quota.exhausted_until(1, 2 * SECOND), Some(1001 * SECOND - QUOTA_WINDOW));
        assert_eq!(quota.exhausted_until(1000, 2 * SECOND), None);
    }

    #[test]
    fn in_sync_traffic_counts_but_leaves_no_long_debt() {
        let quota = ReplicationQuota::default();
        (0..1000).for_each(|_| quota.record(1000, 100, true, SECOND));
        assert_eq!(quota.exhausted_until(1000, SECOND), Some(2 * SECOND));
    }
}
