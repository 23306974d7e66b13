//! Enforces `consumer_byte_rate`.
//!
//! As in Kafka, a fetch gets either records or a throttle time. It gets records unless the quota is in debt, and is then
//! charged their full size, so a batch that is larger than the quota is still delivered.
//!
//! All throttled connections of a quota return when its debt has been paid off, and the same one could win every time. A
//! connection that has been throttled several times in a row therefore gets a small response regardless. It then waits
//! until that has been paid off too, so the rate stays within the quota.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::now;
use sakia_security::quota::Quota;

use super::connection::{ClientQuotaSet, ConnectionThrottle};
use super::throttle_time::to_wire_millis;

/// The number of fetches in a row that a connection can lose to other connections of the same quota.
const THROTTLED_FETCHES_MAX: u32 = 4;

pub(crate) struct FetchThrottle {
    connection: Rc<ConnectionThrottle>,
    client: Rc<ClientQuotaSet>,
    quota: Quota,
}

impl FetchThrottle {
    /// Returns `None` if the client has no fetch quota.
    pub(crate) fn new(connection: &Rc<ConnectionThrottle>, client: Rc<ClientQuotaSet>) -> Option<Self> {
        Some(Self { quota: client.fetch.clone()?, connection: connection.clone(), client })
    }

    /// Returns the limit on the size of the response, which is small enough to keep the rate even.
    pub(crate) fn bytes_max(&self) -> usize {
        let sharers = if self.is_overdue() { self.quota.handle_count().max(1) } else { 1 };
        self.quota.limiter().capacity() / 2 / sharers
    }

    /// If the response must be empty, mutes the connection and returns the `throttle_time_ms`, which is positive.
    pub(crate) fn maybe_throttle(&self) -> Option<i32> {
        let time =
            if self.is_overdue() { Duration::ZERO } else { self.quota.limiter().throttle_time(now().as_duration()) };
        self.connection.mute(&self.client, &self.quota, time)?;
        self.connection.throttled_fetches.set(self.connection.throttled_fetches.get() + 1);
        Some(to_wire_millis(time))
    }

    /// Charges a response that was not throttled.
    pub(crate) fn charge(&self, bytes: usize) {
        self.quota.record(bytes, now().as_duration());
        self.connection.throttled_fetches.set(0);
    }

    fn is_overdue(&self) -> bool {
        self.connection.throttled_fetches.get() >= THROTTLED_FETCHES_MAX
    }
}
