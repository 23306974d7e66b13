//! Groups the parts of a request by the shard that must handle them.

use smallvec::SmallVec;

use super::ShardId;

/// A list of items for each shard that has any. Iteration yields the shards in ascending order.
pub struct ByShard<T> {
    lists: SmallVec<[(ShardId, Vec<T>); 4]>,
    /// The capacity of a new list.
    expected_items: usize,
}

impl<T> Default for ByShard<T> {
    fn default() -> Self {
        Self::expecting(0, 1)
    }
}

impl<T> ByShard<T> {
    /// Prepares for `items` that are spread evenly over `shards`.
    pub fn expecting(items: usize, shards: usize) -> Self {
        Self { lists: SmallVec::new(), expected_items: items.div_ceil(shards) }
    }

    #[inline]
    pub fn push(&mut self, shard: ShardId, item: T) {
        let position = self.lists.binary_search_by_key(&shard, |(shard, _)| *shard).unwrap_or_else(|position| {
            self.lists.insert(position, (shard, Vec::with_capacity(self.expected_items)));
            position
        });
        self.lists[position].1.push(item);
    }

    pub fn shard_count(&self) -> usize {
        self.lists.len()
    }

    /// Removes and returns all lists.
    pub fn take(&mut self) -> impl Iterator<Item = (ShardId, Vec<T>)> + use<T> {
        std::mem::take(&mut self.lists).into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_order_within_ascending_shards() {
        let mut by_shard = ByShard::default();
        for (shard, item) in [(5, 'a'), (0, 'b'), (5, 'c'), (2, 'd'), (0, 'e')] {
            by_shard.push(ShardId::new(shard), item);
        }
        let lists: Vec<_> = by_shard.take().map(|(shard, items)| (shard.index(), String::from_iter(items))).collect();
        assert_eq!(lists, [(0, "be".to_owned()), (2, "d".to_owned()), (5, "ac".to_owned())]);
        assert_eq!(by_shard.shard_count(), 0);
    }
}
