//! Tracks the order in which keys were used, for caches that evict the least recently used entry.

use std::collections::BTreeMap;

/// A set of keys ordered by their last use. The caller stores the values and decides when to evict.
pub struct LruOrder<T> {
    last_used: BTreeMap<T, u64>,
    by_last_use: BTreeMap<u64, T>,
    clock: u64,
}

impl<T> Default for LruOrder<T> {
    fn default() -> Self {
        Self { last_used: BTreeMap::new(), by_last_use: BTreeMap::new(), clock: 0 }
    }
}

impl<T: Ord + Clone> LruOrder<T> {
    /// Marks `key` as the most recently used, and inserts it if it is new.
    pub fn touch(&mut self, key: &T) {
        self.clock += 1;
        let owned_key = match self.last_used.get_mut(key) {
            Some(last_used) => {
                let previous = std::mem::replace(last_used, self.clock);
                self.by_last_use.remove(&previous).expect("both maps have the same keys")
            }
            None => {
                self.last_used.insert(key.clone(), self.clock);
                key.clone()
            }
        };
        self.by_last_use.insert(self.clock, owned_key);
    }

    pub fn remove(&mut self, key: &T) {
        if let Some(last_used) = self.last_used.remove(key) {
            self.by_last_use.remove(&last_used);
        }
    }

    pub fn len(&self) -> usize {
        self.last_used.len()
    }

    pub fn is_empty(&self) -> bool {
        self.last_used.is_empty()
    }

    /// Iterates over the keys from the least to the most recently used.
    pub fn oldest_first(&self) -> impl Iterator<Item = &T> {
        self.by_last_use.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn touched_key_becomes_most_recently_used() {
        let mut lru = LruOrder::default();
        ["one", "two", "three", "one"].iter().for_each(|key| lru.touch(key));
        assert!(lru.oldest_first().eq(&["two", "three", "one"]));
        lru.remove(&"three");
        lru.remove(&"four");
        assert!(lru.oldest_first().eq(&["two", "one"]));
    }
}
