//! Tracks the order in which keys were used, for caches that evict the least recently used entry.

use std::collections::BTreeMap;

/// A set of keys ordered by their last use. The caller stores the values and decides when to evict.
pub(super) struct Recency<T> {
    used: BTreeMap<T, u64>,
    by_use: BTreeMap<u64, T>,
    clock: u64,
}

impl<T> Default for Recency<T> {
    fn default() -> Self {
        Self { used: BTreeMap::new(), by_use: BTreeMap::new(), clock: 0 }
    }
}

impl<T: Ord + Clone> Recency<T> {
    /// Marks `key` as the most recently used, and inserts it if it is new.
    pub fn touch(&mut self, thing: &T) {
        self.clock += 1;
        let known = self.used.get_mut(thing).map(|used| std::mem::replace(used, self.clock));
        let same = known.and_then(|before| self.by_use.remove(&before));
        let same = same.unwrap_or_else(|| {
            self.used.insert(thing.clone(), self.clock);
            thing.clone()
        });
        self.by_use.insert(self.clock, same);
    }

    /// Removes `key` if it is present.
    pub fn forget(&mut self, thing: &T) {
        if let Some(used) = self.used.remove(thing) {
            self.by_use.remove(&used);
        }
    }

    /// Iterates over the keys from the least to the most recently used.
    pub fn oldest_first(&self) -> impl Iterator<Item = &T> {
        self.by_use.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn touched_key_becomes_most_recently_used() {
        let mut recency = Recency::default();
        ["one", "two", "three", "one"].iter().for_each(|thing| recency.touch(thing));
        assert!(recency.oldest_first().eq(&["two", "three", "one"]));
        recency.forget(&"three");
        recency.forget(&"four");
        assert!(recency.oldest_first().eq(&["two", "one"]));
    }
}
