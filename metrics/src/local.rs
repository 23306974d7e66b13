//! Handles through which one shard updates a series without contending with other shards.
//!
//! A local handle owns a *cell*, which only that handle writes. An update is therefore a plain load and store, and the
//! cell's cache line stays with its shard. Reading a series adds up its cells.
//!
//! A cell belongs to a handle and not to a thread, so any number of simulated shards can share a thread. It is
//! allocated at the first update. After its handle is dropped, its values are folded into the series.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::series::{Counter, Counts, Gauge, Histogram, to_micros};

/// Values that can be added to others of their type.
pub(crate) trait Summand {
    /// Atomically adds these values to `total`.
    fn add_to(&self, total: &Self);
}

impl Summand for AtomicU64 {
    fn add_to(&self, total: &Self) {
        let value = self.load(Ordering::Relaxed);
        // Most sub-buckets of a histogram are empty, so skip the atomic addition for them.
        if value > 0 {
            total.fetch_add(value, Ordering::Relaxed);
        }
    }
}

/// The values of one series: those that any thread may update, and the cells of its local handles.
#[derive(Debug, Default)]
pub(crate) struct Cells<T> {
    pub(crate) shared: T,
    local: Mutex<Vec<Arc<T>>>,
}

impl<T: Summand> Cells<T> {
    pub(crate) fn new(shared: T) -> Self {
        Self { shared, local: Mutex::default() }
    }

    fn register(&self, cell: T) -> Arc<T> {
        let cell = Arc::new(cell);
        let mut local = self.lock();
        if local.len() == local.capacity() {
            // Folding bounds the list even if the series is never read. Reserving keeps the amortized cost constant.
            self.fold_dropped(&mut local);
            let live = local.len();
            local.reserve(live);
        }
        local.push(cell.clone());
        cell
    }

    /// Adds all values of the series to `total` and returns it.
    pub(crate) fn sum_into(&self, total: T) -> T {
        // The lock keeps a concurrent fold from moving a value between the reads.
        let mut local = self.lock();
        self.fold_dropped(&mut local);
        self.shared.add_to(&total);
        local.iter().for_each(|cell| cell.add_to(&total));
        total
    }

    fn fold_dropped(&self, local: &mut Vec<Arc<T>>) {
        // `get_mut` synchronizes with the drop of the handle, so the handle's last update is visible.
        local.retain_mut(|cell| {
            if Arc::strong_count(cell) > 1 {
                return true;
            }
            let Some(dropped) = Arc::get_mut(cell) else { return true };
            dropped.add_to(&self.shared);
            false
        });
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<T>>> {
        self.local.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds to a value that has a single writer.
#[inline]
fn add_exclusively(value: &AtomicU64, amount: u64) {
    value.store(value.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
}

/// One shard's handle to a [`Counter`]. It is neither `Sync` nor `Clone`, so its cell has a single writer.
#[derive(Debug)]
pub struct LocalCounter {
    series: Counter,
    cell: OnceCell<Arc<AtomicU64>>,
}

impl Counter {
    /// Converts this handle into one for frequent updates by a single shard.
    pub fn local(self) -> LocalCounter {
        LocalCounter { series: self, cell: OnceCell::new() }
    }
}

impl LocalCounter {
    #[inline]
    pub fn increment(&self) {
        self.add(1);
    }

    #[inline]
    pub fn add(&self, amount: u64) {
        add_exclusively(self.cell.get_or_init(|| self.series.0.register(AtomicU64::new(0))), amount);
    }

    /// Returns the total of the series over all handles.
    pub fn value(&self) -> u64 {
        self.series.value()
    }
}

/// One shard's handle to a [`Gauge`] that is only added to, and never [set](Gauge::set).
#[derive(Debug)]
pub struct LocalGauge {
    series: Gauge,
    cell: OnceCell<Arc<AtomicU64>>,
}

impl Gauge {
    /// Converts this handle into one for frequent updates by a single shard.
    pub fn local(self) -> LocalGauge {
        LocalGauge { series: self, cell: OnceCell::new() }
    }
}

impl LocalGauge {
    /// Adds `amount`, which may be negative, to the gauge.
    #[inline]
    pub fn add(&self, amount: i64) {
        add_exclusively(self.cell.get_or_init(|| self.series.0.register(AtomicU64::new(0))), amount.cast_unsigned());
    }
}

/// One shard's handle to a [`Histogram`]. It is neither `Sync` nor `Clone`, so its cell has a single writer.
#[derive(Debug)]
pub struct LocalHistogram {
    series: Histogram,
    bounds: &'static [u64],
    cell: OnceCell<Arc<Counts>>,
}

impl Histogram {
    /// Converts this handle into one for frequent updates by a single shard.
    ///
    /// # Panics
    /// If the histogram is [precise](crate::Description::precise), because all shards share its sliding window.
    pub fn local(self) -> LocalHistogram {
        assert!(self.window().is_none(), "a precise histogram cannot have local handles");
        LocalHistogram { bounds: self.0.bounds, series: self, cell: OnceCell::new() }
    }
}

impl LocalHistogram {
    pub fn record(&self, value: u64) {
        let cell = self.cell.get_or_init(|| self.series.0.cells.register(Counts::new(self.bounds)));
        add_exclusively(cell.sub_bucket_of(self.bounds, value), 1);
        add_exclusively(&cell.sum, value);
    }

    /// Records a duration in microseconds.
    pub fn record_time(&self, elapsed: Duration) {
        self.record(to_micros(elapsed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_exact_and_monotonic_while_threads_create_and_drop_handles() {
        let counter = Counter::new();
        std::thread::scope(|scope| {
            let write = || {
                for _ in 0..100 {
                    let local = counter.clone().local();
                    (0..100).for_each(|_| local.increment());
                    counter.increment();
                }
            };
            let writers = [scope.spawn(write), scope.spawn(write), scope.spawn(write)];
            let mut previous = 0;
            while !writers.iter().all(|writer| writer.is_finished()) {
                let value = counter.value();
                assert!(value >= previous, "the counter fell from {previous} to {value}");
                previous = value;
            }
        });
        assert_eq!(counter.value(), 3 * 100 * 101);
    }

    #[test]
    fn unused_and_dropped_handles_keep_no_cells() {
        let counter = Counter::new();
        let _unused: Vec<_> = (0..1000).map(|_| counter.clone().local()).collect();
        (0..1000).for_each(|_| counter.clone().local().increment());
        assert!(counter.0.lock().len() < 10);
        assert_eq!(counter.value(), 1000);
    }

    #[test]
    fn gauge_adds_up_negative_and_positive_cells() {
        let gauge = Gauge::new();
        let first = gauge.clone().local();
        let second = gauge.clone().local();
        first.add(2);
        second.add(-5);
        assert_eq!(gauge.value(), -3);
    }

    #[test]
    fn histogram_adds_up_shared_live_and_dropped_handles() {
        let histogram = Histogram::new(&[10, 20], None);
        let live = histogram.clone().local();
        live.record(10);
        histogram.clone().local().record(11);
        histogram.record(21);
        for _ in 0..2 {
            assert_eq!(histogram.snapshot().buckets().collect::<Vec<_>>(), [1, 2, 3]);
            assert_eq!((histogram.count(), histogram.sum()), (3, 42));
        }
    }
}
