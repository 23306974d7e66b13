//! A shard's share of the response memory. See docs/design/read-path.md.

use std::cell::Cell;
use std::rc::Rc;

use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_metrics::LimitGauge;

/// The memory for the records of fetch responses to consumers.
pub struct ResponseMemory {
    pub semaphore: Rc<Semaphore>,
    /// The use from which a fetch no longer gets even a single batch, unless that is small.
    overdrawn_bytes: usize,
    /// Whether the latest fetch found the memory overdrawn.
    was_overdrawn: Cell<bool>,
    pub(crate) gauge: LimitGauge,
}

impl ResponseMemory {
    pub fn new(bytes: usize, gauge: LimitGauge) -> Rc<Self> {
        let semaphore = Semaphore::new(bytes);
        Rc::new(Self { semaphore, overdrawn_bytes: bytes / 2 * 3, was_overdrawn: Cell::new(false), gauge })
    }

    /// Returns whether others have overdrawn the memory, so that the fetch that holds `permit` must not exceed it.
    pub fn check_overdrawn(&self, permit: &Permit) -> bool {
        self.was_overdrawn.set(self.semaphore.acquired() - permit.amount() >= self.overdrawn_bytes);
        self.was_overdrawn.get()
    }

    /// Returns whether fetches are being denied their batch. A huge response that delays no other does not count.
    pub(crate) fn is_denying_fetches(&self) -> bool {
        self.was_overdrawn.get() && self.semaphore.acquired() >= self.overdrawn_bytes
    }
}

/// The memory that a response holds until it has been sent.
pub struct ResponsePermit {
    pub permit: Permit,
    pub memory: Rc<ResponseMemory>,
}
