//! What a broker's buckets may confirm alone where topics have `remote.wal.ack=object` (R18), as the probe at the start of the
//! process finds it. Each of them may be the one that the next registration writes to, so the least of them counts.
//!
//! Path: the probe → the broker's registration, as the level of a feature → the controller, which creates such topics only on brokers
//! that have it. A store that lets two writers make one object cannot tell a leader from one that was replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicI16, Ordering};

/// Name of the feature.
pub const CONFIRMING_FEATURE: &str = "sakia.gapless";

/// What buckets may confirm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Confirms {
    /// Nothing: it does not create atomically, or that is not known yet.
    Nothing,
    /// Topics of several replicas: one lies in a single zone, and may be lost with it.
    WithReplicas,
    /// Any topic.
    Alone,
}

impl Confirms {
    /// The level of the feature that says so.
    fn level(self) -> i16 {
        match self {
            Self::Nothing => 0,
            Self::WithReplicas => 1,
            Self::Alone => 2,
        }
    }
}

/// Shared by the probe and the control shard.
#[derive(Clone, Default)]
pub struct Confirming(Arc<AtomicI16>);

impl Confirming {
    /// Every bucket was probed.
    pub fn found(&self, confirms: Confirms) {
        self.0.store(confirms.level(), Ordering::Relaxed);
    }

    /// Level of the feature; 0: the broker does not have it.
    #[must_use]
    pub fn level(&self) -> i16 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The level that a topic of so many replicas needs of each broker that holds it.
#[must_use]
pub fn level_needed(replicas: usize) -> i16 {
    if replicas > 1 { Confirms::WithReplicas.level() } else { Confirms::Alone.level() }
}
