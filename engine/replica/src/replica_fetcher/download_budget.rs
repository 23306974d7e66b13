//! Limits the bytes of WAL objects that a broker's fetchers have requested and not yet received.
//!
//! Each requested object carries a permit to the downloader, which drops it when the shards have taken the slices or
//! the download has failed. While the download memory is used up, a fetcher waits for its own downloads
//! before the next fetch. A fetcher without downloads never waits, so a slow bucket cannot stop the replication from
//! other leaders. Downloads therefore use about the limit plus the objects of one fetch response per leader.
//!
//! The cache of a WAL recovery counts against the same limit, but always leaves a part of it to the fetchers.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use sakia_io::{Signal, timeout};
use usize_cast::FromUsize;

/// The longest that a fetch waits for downloads. A fetch also reports the follower's progress, so it cannot wait for a
/// download that is being retried.
const MAX_WAIT: Duration = Duration::from_millis(100);

struct Shared {
    own_bytes: AtomicU64,
    broker_bytes: Arc<AtomicU64>,
    max_broker_bytes: u64,
    freed: Signal,
}

impl Shared {
    fn counters(&self) -> [&AtomicU64; 2] {
        [&self.own_bytes, &self.broker_bytes]
    }
}

/// One fetcher's or cache's view of the broker's download budget. Clones share it.
#[derive(Clone)]
pub struct DownloadBudget(Arc<Shared>);

/// Counts one download against the budget until it is dropped.
pub struct DownloadPermit {
    budget: DownloadBudget,
    bytes: Cell<u64>,
}

impl DownloadPermit {
    /// Raises the permit to `bytes`, which is needed when the object turns out to be compressed.
    pub fn grow_to(&self, bytes: u64) {
        let before = self.bytes.replace(bytes.max(self.bytes.get()));
        for counter in self.budget.0.counters() {
            counter.fetch_add(self.bytes.get() - before, Ordering::Relaxed);
        }
    }
}

impl DownloadBudget {
    /// Creates a view of the budget. All views in a broker must share the counter.
    pub fn new(broker_bytes: Arc<AtomicU64>, max_broker_bytes: usize) -> Self {
        let max_broker_bytes = u64::from_usize(max_broker_bytes);
        Self(Arc::new(Shared { own_bytes: AtomicU64::new(0), broker_bytes, max_broker_bytes, freed: Signal::new() }))
    }

    /// Counts a download of `bytes` against the budget without waiting.
    pub(crate) fn acquire(&self, bytes: u64) -> DownloadPermit {
        let permit = DownloadPermit { budget: self.clone(), bytes: Cell::new(0) };
        permit.grow_to(bytes);
        permit
    }

    /// Counts `bytes` against the budget, unless the broker would exceed the limit or this view `own_bytes_max`.
    pub fn try_acquire(&self, bytes: u64, own_bytes_max: u64) -> Option<DownloadPermit> {
        let [own, broker] = self.0.counters().map(|counter| counter.load(Ordering::Relaxed).saturating_add(bytes));
        (own <= own_bytes_max && broker <= self.0.max_broker_bytes).then(|| self.acquire(bytes))
    }

    /// Waits until the broker is below its limit or this fetcher has no downloads, for at most [`MAX_WAIT`].
    pub(super) async fn wait_for_capacity(&self) {
        let fits = async {
            while self.is_exhausted() {
                self.0.freed.wait().await;
            }
        };
        // The fetch is sent even after a timeout.
        let _ = timeout(MAX_WAIT, fits).await;
    }

    fn is_exhausted(&self) -> bool {
        let [own, broker] = self.0.counters().map(|counter| counter.load(Ordering::Relaxed));
        own > 0 && broker >= self.0.max_broker_bytes
    }
}

impl Drop for DownloadPermit {
    fn drop(&mut self) {
        for counter in self.budget.0.counters() {
            counter.fetch_sub(self.bytes.get(), Ordering::Relaxed);
        }
        self.budget.0.freed.raise();
    }
}

/// One fetch session's claim to an equal part of the broker's download budget. The leader keeps the read-ahead of a
/// lagging follower within it.
pub(super) struct SessionShare {
    sessions: Arc<AtomicUsize>,
    max_broker_bytes: usize,
}

impl SessionShare {
    /// All shares in a broker must use the same counter of `sessions`.
    pub(super) fn new(sessions: Arc<AtomicUsize>, max_broker_bytes: usize) -> Self {
        sessions.fetch_add(1, Ordering::Relaxed);
        Self { sessions, max_broker_bytes }
    }

    /// Returns at least 1, because the leader takes 0 to mean a fetcher that does not download.
    pub(super) fn mib(&self) -> u32 {
        let bytes = self.max_broker_bytes / self.sessions.load(Ordering::Relaxed);
        u32::try_from(bytes >> 20).unwrap_or(u32::MAX).max(1)
    }
}

impl Drop for SessionShare {
    fn drop(&mut self) {
        self.sessions.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, now, sleep, spawn};

    use super::*;

    #[test]
    fn share_below_one_mib_is_not_reported_as_none() {
        assert_eq!(SessionShare::new(Arc::default(), 1 << 19).mib(), 1);
    }

    #[test]
    fn fetch_waits_for_downloads_for_a_bounded_time() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let done = world.block_on(&machine, Duration::from_secs(9), async {
            let budget = DownloadBudget::new(Arc::default(), 100);
            let started = now();
            budget.wait_for_capacity().await;
            assert_eq!(now(), started, "no download is in flight");
            let permit = budget.acquire(1);
            budget.wait_for_capacity().await;
            assert_eq!(now(), started, "the budget is not exhausted");
            permit.grow_to(100);
            budget.wait_for_capacity().await;
            assert_eq!(now() - started, MAX_WAIT, "the wait is bounded");
            let ended = spawn(TaskPriority::Foreground, async move {
                sleep(MAX_WAIT / 2).await;
                drop(permit);
            });
            budget.wait_for_capacity().await;
            assert!(now() - started < MAX_WAIT * 2);
            ended.await;
        });
        done.unwrap();
    }

    #[test]
    fn fetchers_share_the_limit_but_each_may_have_one_response_in_flight() {
        let broker_bytes = Arc::new(AtomicU64::new(0));
        let [first, second] = [(); 2].map(|()| DownloadBudget::new(broker_bytes.clone(), 100));
        let large = first.acquire(100);
        assert!(first.is_exhausted() && !second.is_exhausted());
        let _small = second.acquire(1);
        assert!(second.is_exhausted());
        drop(large);
        assert!(!first.is_exhausted() && !second.is_exhausted());
    }
}
