//! The node settings that concern quotas. The quotas of users and client IDs are in the metadata log instead.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// `quota.window.num` and `quota.window.size.seconds`, or their counterparts for controller mutations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuotaWindow {
    pub count: u32,
    pub size: Duration,
}

impl Default for QuotaWindow {
    fn default() -> Self {
        Self { count: 11, size: Duration::from_secs(1) }
    }
}

impl QuotaWindow {
    /// Returns the length of all windows together.
    pub fn total(self) -> Duration {
        self.size.saturating_mul(self.count)
    }

    /// Returns the length of the complete windows, which is the shortest period over which Kafka averages a rate.
    pub fn complete(self) -> Duration {
        self.total().saturating_sub(self.size).max(self.size)
    }
}

/// The limits on connections, apart from `max.connections` of the whole node. `None` means unlimited.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConnectionQuotaConfig {
    /// `max.connections.per.ip`.
    pub max_per_address: Option<usize>,
    /// `max.connections.per.ip.overrides`, with addresses in canonical form.
    pub address_overrides: BTreeMap<IpAddr, usize>,
    /// `max.connection.creation.rate`, in connections per second.
    pub max_creation_rate: Option<u64>,
    /// The limits of each listener that has its own, by name in upper case.
    pub listeners: BTreeMap<String, ListenerQuotaConfig>,
}

/// The limits of one listener. `None` means that it has the same limit as the whole node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ListenerQuotaConfig {
    /// `listener.name.<name>.max.connections`.
    pub max_connections: Option<usize>,
    /// `listener.name.<name>.max.connection.creation.rate`, in connections per second.
    pub max_creation_rate: Option<u64>,
}
