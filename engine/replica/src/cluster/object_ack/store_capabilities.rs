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

/// The level until the probe has a result.
const PROBING: i16 = -1;

/// The result of the object store probe. Clones share the value between the probe and the control thread. The default
/// is that of a broker without buckets.
#[derive(Clone, Default)]
pub struct StoreCapabilities(Arc<AtomicI16>);

impl StoreCapabilities {
    /// Returns the value for a broker that is about to probe its buckets.
    pub fn probing() -> Self {
        Self(Arc::new(AtomicI16::new(PROBING)))
    }

    /// Records the result after all buckets have been probed.
    pub fn set(&self, support: ObjectAckSupport) {
        self.0.store(support.level(), Ordering::Relaxed);
    }

    /// Returns the feature level to advertise, which is 0 if the mode is unsupported, or `None` during the probe.
    pub fn level(&self) -> Option<i16> {
        Some(self.0.load(Ordering::Relaxed)).filter(|level| *level != PROBING)
    }
}
