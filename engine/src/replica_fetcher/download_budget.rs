//! Limits the bytes of WAL objects that one fetcher has requested and not yet received.
//!
//! Each requested object carries a permit to the downloader, which drops it when the download succeeds or fails. The
//! next fetch waits while the limit is reached, so downloads use about the limit plus the objects of one fetch
//! response.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_io::{Signal, timeout};

/// The longest that a fetch waits for downloads. A fetch also reports the follower's progress, so it cannot wait for a
/// download that is being retried.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// The bytes in flight at which the next fetch waits.
const MAX_BYTES_IN_FLIGHT: u64 = 64 << 20;

#[derive(Default)]
struct Shared {
    bytes: AtomicU64,
    freed: Signal,
}

/// The download budget of one fetcher. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct DownloadBudget(Arc<Shared>);

/// Counts one download against the budget until it is dropped.
pub struct DownloadPermit {
    budget: DownloadBudget,
    bytes: Cell<u64>,
}

impl DownloadPermit {
    /// Raises the permit to `bytes`, which is needed when the object turns out to be compressed.
    pub(crate) fn grow_to(&self, bytes: u64) {
        let before = self.bytes.replace(bytes.max(self.bytes.get()));
        self.budget.0.bytes.fetch_add(self.bytes.get() - before, Ordering::Relaxed);
    }
}

impl DownloadBudget {
    /// Counts a download of `bytes` against the budget without waiting.
    pub(crate) fn acquire(&self, bytes: u64) -> DownloadPermit {
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        DownloadPermit { budget: self.clone(), bytes: Cell::new(bytes) }
    }

    /// Waits until the downloads in flight are below the limit, or for at most [`MAX_WAIT`].
    pub(super) async fn wait_for_capacity(&self) {
        let fits = async {
            while self.0.bytes.load(Ordering::Relaxed) >= MAX_BYTES_IN_FLIGHT {
                self.0.freed.wait().await;
            }
        };
        // The fetch is sent even after a timeout.
        let _ = timeout(MAX_WAIT, fits).await;
    }
}

impl Drop for DownloadPermit {
    fn drop(&mut self) {
        self.budget.0.bytes.fetch_sub(self.bytes.get(), Ordering::Relaxed);
        self.budget.0.freed.raise();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::World;
    use sakia_io::{TaskPriority, now, sleep, spawn};

    use super::*;

    #[test]
    fn fetch_waits_for_downloads_for_a_bounded_time() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let done = world.block_on(&machine, Duration::from_secs(9), async {
            let budget = DownloadBudget::default();
            let started = now();
            budget.wait_for_capacity().await;
            assert_eq!(now(), started, "no download is in flight");
            let permit = budget.acquire(1);
            budget.wait_for_capacity().await;
            assert_eq!(now(), started, "the budget is not exhausted");
            permit.grow_to(MAX_BYTES_IN_FLIGHT);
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
}
