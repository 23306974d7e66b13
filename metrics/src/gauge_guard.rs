//! Counts in-progress operations in a gauge.

use crate::Gauge;

/// Counts one request that waits, until it is dropped.
pub struct Waits(Gauge);

impl Waits {
    /// Begins.
    #[must_use]
    pub fn new(gauge: &Gauge) -> Self {
        gauge.add(1);
        Self(gauge.clone())
    }
}

impl Drop for Waits {
    fn drop(&mut self) {
        self.0.add(-1);
    }
}
