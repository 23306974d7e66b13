//! The flag that tells all threads that a log directory has run out of space.
//!
//! Unlike other write errors, a lack of space says nothing about the data that is already on disk. The operation fails
//! with [`LogError::DiskFull`](crate::LogError::DiskFull) and can be repeated, and the log stays online. No operation
//! waits for space while it holds a log's locks, because retention and deletion need those locks to free space.
//!
//! The logs only raise the flag. The broker rejects writes while it is raised, and clears it when space is available.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sakia_io::Signal;
use sakia_io::fs::is_disk_full;

/// The delay before an operation that failed for lack of disk space is repeated.
pub const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a log directory is full. Clones share the flag.
#[derive(Clone, Default)]
pub struct DiskFullFlag(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_raised: AtomicBool,
    raised: Signal,
}

impl DiskFullFlag {
    #[inline]
    pub fn is_raised(&self) -> bool {
        self.0.is_raised.load(Ordering::Acquire)
    }

    pub fn raise(&self) {
        if !self.0.is_raised.swap(true, Ordering::AcqRel) {
            self.0.raised.raise();
        }
    }

    /// Raises the flag if `error` reports a lack of space, and returns whether it does.
    pub fn raise_on(&self, error: &io::Error) -> bool {
        let is_full = is_disk_full(error);
        if is_full {
            self.raise();
        }
        is_full
    }

    pub fn clear(&self) {
        self.0.is_raised.store(false, Ordering::Release);
    }

    /// Waits until the flag is raised. Only one task may wait.
    pub async fn wait(&self) {
        while !self.is_raised() {
            self.0.raised.wait().await;
        }
    }
}
