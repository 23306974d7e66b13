//! Tracks whether the broker's buckets support `remote.wal.ack=object` (R18).
//!
//! That mode needs atomic conditional writes: a store that lets two writers create the same object cannot fence a
//! deposed leader. The broker probes its buckets at startup. Its next stream may use any of them, so the least capable
//! bucket determines the result.
//!
//! The broker advertises the result as a feature level when it registers. The controller places such topics only on
//! brokers that have the feature.

use std::sync::Arc;
use std::sync::atomic::{AtomicI16, Ordering};

use sakia_metadata::store_capability::ObjectAckSupport;

/// The result of the object store probe. Clones share the value between the probe and the control thread.
#[derive(Clone, Default)]
pub struct StoreCapabilities(Arc<AtomicI16>);

impl StoreCapabilities {
    /// Records the result after all buckets have been probed.
    pub fn set(&self, support: ObjectAckSupport) {
        self.0.store(support.level(), Ordering::Relaxed);
    }

    /// Returns the feature level to advertise, or 0 if the mode is unsupported or the probe has not finished.
    #[must_use]
    pub fn level(&self) -> i16 {
        self.0.load(Ordering::Relaxed)
    }
}
