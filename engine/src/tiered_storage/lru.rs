//! What was used last, and what not for longest: for whatever has a bound and lets go of the latter.

use std::collections::BTreeMap;

/// Things by their last use.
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
    /// From now on this is what was used last.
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

    /// It is gone.
    pub fn forget(&mut self, thing: &T) {
        if let Some(used) = self.used.remove(thing) {
            self.by_use.remove(&used);
        }
    }

    /// All of them, first what was not used for longest.
    pub fn oldest_first(&self) -> impl Iterator<Item = &T> {
        self.by_use.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_again_is_no_longer_the_oldest() {
        let mut recency = Recency::default();
        ["one", "two", "three", "one"].iter().for_each(|thing| recency.touch(thing));
        assert!(recency.oldest_first().eq(&["two", "three", "one"]));
        recency.forget(&"three");
        recency.forget(&"four");
        assert!(recency.oldest_first().eq(&["two", "one"]));
    }
}
