//! The rates of replication throttles (KIP-73), and how much of them has been used. See docs/design/reassignment.md.
//!
//! As in Kafka, in-sync replicas are never delayed, but their bytes count against the rate. Rates are read from the
//! metadata image whenever they are needed, so a change applies at once.

use std::sync::Arc;
use std::time::Duration;

use sakia_io::{RateLimiter, now};
use sakia_protocol::ids::BrokerId;

use super::ShardContext;

pub(crate) const LEADER_RATE: &str = "leader.replication.throttled.rate";
pub(crate) const FOLLOWER_RATE: &str = "follower.replication.throttled.rate";

/// For how long unused quota is kept. It exceeds the interval at which a throttled partition is read again.
const QUOTA_WINDOW: Duration = Duration::from_millis(300);

/// In-sync replicas alone cannot exhaust a quota for longer than this, so that a burst of writes is soon forgotten.
const IN_SYNC_DEBT_MAX: Duration = Duration::from_secs(1);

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
    pub(crate) fn exhausted_until(&self, rate: u64, now: Duration) -> Option<Duration> {
        self.0.set_rate(rate);
        let wait = self.0.throttle_time(now);
        (!wait.is_zero()).then(|| now + wait)
    }

    pub(crate) fn record(&self, rate: u64, bytes: usize, is_in_sync: bool, now: Duration) {
        self.0.set_rate(rate);
        if !is_in_sync || self.0.throttle_time(now) < IN_SYNC_DEBT_MAX {
            self.0.record(bytes, now);
        }
    }
}

/// The quotas that all shards of a broker share.
#[derive(Clone, Default, Debug)]
pub struct ReplicationQuotas {
    pub(crate) leader: ReplicationQuota,
    follower: ReplicationQuota,
}

impl ShardContext {
    /// Returns a broker's rate in bytes per second. Kafka accepts a rate of zero, which lets almost nothing pass.
    pub(crate) fn throttle_rate(&self, broker: BrokerId, key: &str) -> Option<u64> {
        let rate: u64 = self.metadata.with_image(|image| image.broker_config(broker, key)?.trim().parse().ok())?;
        Some(rate.max(1))
    }

    /// Counts records that a listed follower has received.
    pub(crate) fn record_follower_bytes(&self, bytes: usize, is_in_sync: bool) {
        if let Some(rate) = self.throttle_rate(self.config.node_id, FOLLOWER_RATE) {
            self.quotas.follower.record(rate, bytes, is_in_sync, now().as_duration());
        }
    }

    /// Returns for how long this broker's throttled followers must not fetch, or `None` if they may.
    pub(crate) fn follower_throttle_time(&self) -> Option<Duration> {
        let rate = self.throttle_rate(self.config.node_id, FOLLOWER_RATE)?;
        let now = now().as_duration();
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
