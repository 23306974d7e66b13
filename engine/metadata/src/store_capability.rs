//! Describes whether a broker's object stores can acknowledge writes with `remote.wal.ack=object` (R18).
//!
//! A broker probes its stores at startup and reports the result as a feature level in its registration. The controller
//! assigns such topics only to brokers with a sufficient level.

/// The name of the feature in a broker's registration.
pub const OBJECT_ACK_FEATURE: &str = "sakia.gapless";

/// The name of the feature that a broker registers with until it has probed its stores.
pub const STORE_PROBE_FEATURE: &str = "sakia.store.probing";

/// The topics for which a broker's object stores can acknowledge writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ObjectAckSupport {
    /// None, because a store does not support conditional writes.
    Unsupported,
    /// Only topics with more than one replica, because a store is in a single zone and could be lost with it.
    ReplicatedTopics,
    AllTopics,
}

impl ObjectAckSupport {
    /// Returns the feature level that represents this capability.
    pub fn level(self) -> i16 {
        match self {
            Self::Unsupported => 0,
            Self::ReplicatedTopics => 1,
            Self::AllTopics => 2,
        }
    }
}

/// Returns the feature level that each broker needs to host a topic with the given replication factor.
pub fn required_level(replicas: usize) -> i16 {
    if replicas > 1 { ObjectAckSupport::ReplicatedTopics.level() } else { ObjectAckSupport::AllTopics.level() }
}
