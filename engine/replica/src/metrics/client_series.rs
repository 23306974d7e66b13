//! Bounds the metric series that are labelled by principal, client ID and topic (KIP-1267).
//!
//! Invariant: at most `remote.log.metrics.max.client.sensors` keys have their own series. Beyond that, the principal
//! with the most keys loses its least recently used one, whose totals are added to the `__other__` series, so sums stay
//! exact. A client chooses its ID freely, but cannot evict the series of a principal that has fewer.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use sakia_metrics::{Description, metric};

use crate::lru::LruOrder;

/// The label values of a principal, a client ID and a topic.
pub type ClientKey = [Box<str>; 3];

/// Describes a family whose series belong to a [`ClientSeriesTable`], which enforces its own limit.
pub const fn per_client(name: &'static str) -> Description {
    metric(name).labels(&["principal", "client_id", "topic"]).series_max(usize::MAX)
}

/// The metric families in which each [`ClientKey`] has series.
pub trait ClientFamilies {
    /// The series of one key. No other handles to them may exist, so that they can be evicted.
    type Series;

    fn create(&self, labels: [&str; 3]) -> Self::Series;

    /// Removes the series and adds their totals to `__other__`.
    fn fold_into_other(&self, labels: [&str; 3], series: Self::Series);
}

/// The series of the most recently active keys. All shards share one instance.
pub struct ClientSeriesTable<F: ClientFamilies> {
    families: F,
    /// This lock is never held while a family is accessed, because that may wait for a running scrape.
    entries: Mutex<Entries<F::Series>>,
    /// Serializes the creation and eviction of series. [`Self::try_update`] does not need it.
    creation_lock: Mutex<()>,
}

impl<F: ClientFamilies> ClientSeriesTable<F> {
    pub fn new(families: F) -> Self {
        let entries = Entries { series: BTreeMap::new(), by_principal: BTreeMap::new() };
        Self { families, entries: Mutex::new(entries), creation_lock: Mutex::default() }
    }

    pub fn families(&self) -> &F {
        &self.families
    }

    /// Updates the series of `key` without waiting for a scrape, so `update` must not access a family. Returns `false`
    /// if the key has no series, or if `update` does.
    pub fn try_update(&self, key: &ClientKey, update: impl FnOnce(&F::Series) -> bool) -> bool {
        lock(&self.entries).touch(key).is_some_and(update)
    }

    /// Updates the series of `key`. If there are none, creates them, after evicting another key if `max_keys` have
    /// series. `update` may add further series from the families.
    pub fn update(&self, key: &ClientKey, max_keys: usize, update: impl FnOnce(&mut F::Series)) {
        let _creation_guard = lock(&self.creation_lock);
        self.create_or_update(key, max_keys, update);
    }

    /// Like [`Self::update`], but evicts another key only if that brings the principals closer to equal shares. Returns
    /// `false`, without calling `update`, if `key` is not admitted.
    pub fn update_if_admitted(&self, key: &ClientKey, max_keys: usize, update: impl FnOnce(&mut F::Series)) -> bool {
        let _creation_guard = lock(&self.creation_lock);
        let is_admitted = lock(&self.entries).admits(key, max_keys);
        if is_admitted {
            self.create_or_update(key, max_keys, update);
        }
        is_admitted
    }

    /// The caller must hold the creation lock, because the key is missing from the entries while it is being updated.
    fn create_or_update(&self, key: &ClientKey, max_keys: usize, update: impl FnOnce(&mut F::Series)) {
        let existing = lock(&self.entries).remove(key);
        let mut series = existing.unwrap_or_else(|| {
            let oldest = lock(&self.entries).next_to_evict(max_keys);
            if let Some(oldest) = oldest {
                self.evict(&oldest);
            }
            self.families.create(labels(key))
        });
        update(&mut series);
        lock(&self.entries).insert(key, series);
    }

    /// Calls `visit` with the series of every key. It must not access a family.
    pub fn for_each(&self, visit: impl FnMut(&F::Series)) {
        lock(&self.entries).series.values().for_each(visit);
    }

    /// Evicts the series of the topics whose names `is_removed` selects.
    pub fn remove_topics(&self, is_removed: impl Fn(&str) -> bool) {
        self.remove_if(|[.., topic], _| is_removed(topic));
    }

    /// Evicts the series that `is_removed` selects, which must not access a family.
    pub fn remove_if(&self, is_removed: impl Fn(&ClientKey, &F::Series) -> bool) {
        let _creation_guard = lock(&self.creation_lock);
        let entries = lock(&self.entries);
        let keys: Vec<_> =
            entries.series.iter().filter(|(key, series)| is_removed(key, series)).map(|(key, _)| key.clone()).collect();
        drop(entries);
        keys.iter().for_each(|key| self.evict(key));
    }

    fn evict(&self, key: &ClientKey) {
        let series = lock(&self.entries).remove(key).expect("series are removed only under the creation lock");
        self.families.fold_into_other(labels(key), series);
    }
}

struct Entries<S> {
    series: BTreeMap<ClientKey, S>,
    /// The keys of each principal that has any, in the order of their last update.
    by_principal: BTreeMap<Box<str>, LruOrder<ClientKey>>,
}

impl<S> Entries<S> {
    fn touch(&mut self, key: &ClientKey) -> Option<&S> {
        let series = self.series.get(key)?;
        self.by_principal.get_mut(&key[0])?.touch(key);
        Some(series)
    }

    /// Returns whether adding `key` would evict nothing, or only bring the principals closer to equal shares.
    fn admits(&self, key: &ClientKey, max_keys: usize) -> bool {
        if self.series.len() < max_keys || self.series.contains_key(key) {
            return true;
        }
        let own_keys = self.by_principal.get(&key[0]).map_or(0, LruOrder::len);
        self.by_principal.values().any(|keys| keys.len() > own_keys + 1)
    }

    /// If the limit has been reached, returns the least recently used key of the principal with the most keys.
    fn next_to_evict(&self, max_keys: usize) -> Option<ClientKey> {
        if self.series.len() < max_keys {
            return None;
        }
        self.by_principal.values().max_by_key(|lru| lru.len())?.oldest_first().next().cloned()
    }

    fn remove(&mut self, key: &ClientKey) -> Option<S> {
        let lru = self.by_principal.get_mut(&key[0])?;
        lru.remove(key);
        if lru.is_empty() {
            self.by_principal.remove(&key[0]);
        }
        self.series.remove(key)
    }

    fn insert(&mut self, key: &ClientKey, series: S) {
        self.by_principal.entry(key[0].clone()).or_default().touch(key);
        self.series.insert(key.clone(), series);
    }
}

/// Returns the parts of a key in the form that metric families take.
pub fn labels(key: &ClientKey) -> [&str; 3] {
    key.each_ref().map(|label| &**label)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
