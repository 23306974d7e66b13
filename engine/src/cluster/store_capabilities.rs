//! What a broker's buckets may confirm alone where topics have `remote.wal.ack=object` (R18), as the probe at the start of the
//! process finds it. Each of them may be the one that the next registration writes to, so the least of them counts.
//!
//! Path: the probe → the broker's registration, as the level of a feature → the controller, which creates such topics only on brokers
//! that have it. A store that lets two writers make one object cannot tell a leader from one that was replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicI16, Ordering};

use sakia_metadata::store_capability::Confirms;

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
