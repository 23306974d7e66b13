//! Caches listings in progress, for stores that must read whole directories to return sorted keys.
//!
//! The cache holds up to [`CACHED_WALKS_MAX`] walks and evicts the oldest first. On a miss, the caller starts a new
//! walk.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sakia_remote::key::ObjectKey;

const CACHED_WALKS_MAX: usize = 4;

/// How long a cached walk remains usable before its keys are considered stale.
const WALK_TTL: Duration = Duration::from_secs(60);

/// Cached walks, keyed by the prefix and start key of their next page.
pub(super) struct WalkCache<W>(Mutex<VecDeque<CachedWalk<W>>>);

struct CachedWalk<W> {
    prefix: String,
    after: ObjectKey,
    at: Instant,
    walk: W,
}

impl<W> Default for WalkCache<W> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<W> WalkCache<W> {
    /// Removes and returns the walk that continues the listing of `prefix` after `after`.
    pub(super) fn take(&self, prefix: &str, after: Option<&ObjectKey>) -> Option<W> {
        let mut entries = self.lock();
        entries.retain(|one| one.at.elapsed() < WALK_TTL);
        let index = entries.iter().position(|one| Some(&one.after) == after && one.prefix == prefix)?;
        entries.remove(index).map(|one| one.walk)
    }

    pub(super) fn insert(&self, prefix: &str, after: &ObjectKey, walk: W) {
        let mut entries = self.lock();
        if entries.len() >= CACHED_WALKS_MAX {
            entries.pop_front();
        }
        entries.push_back(CachedWalk { prefix: prefix.to_owned(), after: after.clone(), at: Instant::now(), walk });
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<CachedWalk<W>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
