//! Bounds the memory of all groups, offsets and transactional IDs of a broker.
//!
//! Each coordinator estimates the size of its state and holds a [`StateCharge`] for it. A request that would add state
//! asks the budget first. A charge itself never fails, so a partition can always be loaded.
//!
//! The last eighth of the budget is reserved for groups and IDs that exist already. They can therefore still rebalance
//! and run transactions after another client has used up the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sakia_metrics::LimitGauge;

/// The estimated memory for a string in a map, apart from its text.
pub(crate) const NAME_BYTES: usize = 64;

/// The budget `memory.coordinator.bytes`. Clones share it, because one partition may need nearly all of it.
#[derive(Clone, Debug)]
pub struct StateBudget {
    used_bytes: Arc<AtomicUsize>,
    /// The part of `used_bytes` that transactional IDs take.
    transaction_bytes: Arc<AtomicUsize>,
    max_bytes: usize,
    gauge: LimitGauge,
}

impl StateBudget {
    pub fn new(max_bytes: usize, gauge: LimitGauge) -> Self {
        Self { used_bytes: Arc::default(), transaction_bytes: Arc::default(), max_bytes, gauge }
    }

    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    pub fn transaction_bytes(&self) -> usize {
        self.transaction_bytes.load(Ordering::Relaxed)
    }

    /// Reports the current use to the gauge, which is full when new groups and IDs are rejected.
    pub fn record_use(&self) {
        self.gauge.record(self.used_bytes(), self.unreserved_bytes());
    }

    /// Returns whether the budget is almost full and transactional IDs take at least half of what is in use.
    pub fn should_evict_ids(&self) -> bool {
        let used_bytes = self.used_bytes();
        used_bytes >= self.unreserved_bytes() / 10 * 9 && self.transaction_bytes() >= used_bytes / 2
    }

    /// Returns whether a new group or transactional ID fits.
    pub(crate) fn admits_new(&self, bytes: usize) -> bool {
        self.admits(bytes, self.unreserved_bytes())
    }

    /// Returns whether a group or transactional ID that has `owner_bytes` may grow by `bytes`.
    pub(crate) fn admits_growth(&self, owner_bytes: usize, bytes: usize) -> bool {
        let is_small = owner_bytes + bytes <= self.max_bytes / 128;
        self.admits(bytes, if is_small { self.max_bytes } else { self.unreserved_bytes() })
    }

    /// Returns whether a group that has `group_bytes` may add `bytes` for its members or their assignments.
    ///
    /// Even a large group may use the first half of the reserve, because it cannot consume without an assignment.
    pub(crate) fn admits_rebalance(&self, group_bytes: usize, bytes: usize) -> bool {
        self.used_bytes() + bytes <= self.max_bytes - self.max_bytes / 16 || self.admits_growth(group_bytes, bytes)
    }

    fn admits(&self, bytes: usize, limit: usize) -> bool {
        let fits = bytes == 0 || self.used_bytes() + bytes <= limit;
        if !fits {
            self.gauge.record_reached();
        }
        fits
    }

    fn unreserved_bytes(&self) -> usize {
        self.max_bytes - self.max_bytes / 8
    }

    pub(crate) fn empty_charge(&self) -> StateCharge {
        StateCharge { used_bytes: self.used_bytes.clone(), transaction_bytes: None, bytes: 0 }
    }

    /// Returns a charge that also counts towards [`Self::transaction_bytes`].
    pub(crate) fn empty_transaction_charge(&self) -> StateCharge {
        let transaction_bytes = Some(self.transaction_bytes.clone());
        StateCharge { used_bytes: self.used_bytes.clone(), transaction_bytes, bytes: 0 }
    }
}

impl Default for StateBudget {
    /// Returns an unlimited budget.
    fn default() -> Self {
        Self::new(usize::MAX, LimitGauge::default())
    }
}

/// A part of a [`StateBudget`] that is in use until the charge is dropped.
#[derive(Debug)]
pub(crate) struct StateCharge {
    used_bytes: Arc<AtomicUsize>,
    transaction_bytes: Option<Arc<AtomicUsize>>,
    bytes: usize,
}

impl StateCharge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        let previous = std::mem::replace(&mut self.bytes, bytes);
        for total in std::iter::once(&self.used_bytes).chain(&self.transaction_bytes) {
            if bytes > previous {
                total.fetch_add(bytes - previous, Ordering::Relaxed);
            } else if bytes < previous {
                total.fetch_sub(previous - bytes, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for StateCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Returns the estimated memory for the strings in a map.
pub(crate) fn names_bytes<'a>(names: impl IntoIterator<Item = &'a String>) -> usize {
    names.into_iter().map(|name| NAME_BYTES + name.len()).sum()
}

#[cfg(test)]
mod tests {
    use sakia_metrics::Limits;

    use super::*;

    #[test]
    fn reserve_is_only_for_small_existing_owners_and_for_rebalances() {
        let limits = Limits::default();
        let budget = StateBudget::new(128_000, limits.gauge("key"));
        let mut charge = budget.empty_charge();
        charge.resize(112_000);
        assert!(budget.admits_growth(900, 100) && budget.admits_growth(100_000, 0));
        assert_eq!(limits.take_peaks(), [("key", 0)]);
        assert!(!budget.admits_new(1) && !budget.admits_growth(901, 100));
        assert_eq!(limits.take_peaks(), [("key", 100)]);
        assert!(budget.admits_rebalance(100_000, 8000) && !budget.admits_rebalance(100_000, 8001));
        charge.resize(128_000);
        assert!(!budget.admits_growth(0, 1));
        drop(charge);
        assert!(budget.admits_new(112_000));
    }
}
