//! Describes whether a broker's object stores can acknowledge writes with `remote.wal.ack=object` (R18).
//!
//! A broker probes its stores at startup and reports the result as a feature level in its registration. The controller
//! assigns such topics only to brokers with a sufficient level.

/// The name of the feature in a broker's registration.
pub const CONFIRMING_FEATURE: &str = "sakia.gapless";

/// The topics for which a broker's object stores can acknowledge writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Confirms {
    /// None, because a store does not support conditional writes or has not been probed yet.
    Nothing,
    /// Only topics with more than one replica, because a store is in a single zone and could be lost with it.
    WithReplicas,
    /// All topics.
    Alone,
}

impl Confirms {
    /// Returns the feature level that represents this capability.
    #[must_use]
    pub fn level(self) -> i16 {
        match self {
            Self::Nothing => 0,
            Self::WithReplicas => 1,
            Self::Alone => 2,
        }
    }
}

/// Returns the feature level that each broker needs to host a topic with the given replication factor.
#[must_use]
pub fn level_needed(replicas: usize) -> i16 {
    if replicas > 1 { Confirms::WithReplicas.level() } else { Confirms::Alone.level() }
}
