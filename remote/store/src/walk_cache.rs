//! Caches listings in progress, for stores that must read whole directories to return sorted keys.
//!
//! The cache holds up to [`WALKS_MAX`] walks and evicts the oldest first. On a miss, the caller starts a new walk.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sakia_remote::key::ObjectKey;

const WALKS_MAX: usize = 4;

/// How long a cached walk remains usable before its keys are considered stale.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Cached walks, keyed by the prefix and start key of their next page.
pub(super) struct Walks<W>(Mutex<VecDeque<Kept<W>>>);

struct Kept<W> {
    prefix: String,
    after: ObjectKey,
    at: Instant,
    walk: W,
}

impl<W> Default for Walks<W> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<W> Walks<W> {
    /// Removes and returns the walk that continues the listing of `prefix` after `after`.
    pub(super) fn take(&self, prefix: &str, after: Option<&ObjectKey>) -> Option<W> {
        let mut kept = self.lock();
        kept.retain(|one| one.at.elapsed() < KEPT_FOR);
        let place = kept.iter().position(|one| Some(&one.after) == after && one.prefix == prefix)?;
        kept.remove(place).map(|one| one.walk)
    }

    pub(super) fn keep(&self, prefix: &str, after: &ObjectKey, walk: W) {
        let mut kept = self.lock();
        if kept.len() >= WALKS_MAX {
            kept.pop_front();
        }
        kept.push_back(Kept { prefix: prefix.to_owned(), after: after.clone(), at: Instant::now(), walk });
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Kept<W>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
