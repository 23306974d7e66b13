//! Remembers the heads of the sequenced objects that this broker has downloaded for its followers.
//!
//! No checkpoint covers the newest objects of a stream, so only their heads show where each log ends. If the bucket
//! loses one of them, a new leader can still tell from this copy that it has all acknowledged records (R17).

use std::collections::VecDeque;

use bytes::Bytes;
use sakia_remote::ObjectKey;

/// The capacity is the memory budget divided by this, up to [`CAPACITY_BYTES_MAX`]. The oldest heads are evicted first.
const BUDGET_DIVISOR: usize = 128;
const CAPACITY_BYTES_MAX: usize = 8 << 20;

pub(crate) struct RecentHeads {
    heads: VecDeque<(ObjectKey, Bytes)>,
    bytes: usize,
    capacity_bytes: usize,
}

impl RecentHeads {
    pub fn new(budget_bytes: usize) -> Self {
        let capacity_bytes = (budget_bytes / BUDGET_DIVISOR).min(CAPACITY_BYTES_MAX);
        Self { heads: VecDeque::new(), bytes: 0, capacity_bytes }
    }

    /// Adds a head that has been validated.
    pub fn insert(&mut self, key: ObjectKey, head: &[u8]) {
        self.bytes += entry_bytes(&key, head);
        self.heads.push_back((key, Bytes::copy_from_slice(head)));
        while self.bytes > self.capacity_bytes
            && let Some((key, head)) = self.heads.pop_front()
        {
            self.bytes -= entry_bytes(&key, &head);
        }
    }

    /// The search is linear, because it is needed only for an object that is lost.
    pub fn get(&self, key: &ObjectKey) -> Option<Bytes> {
        self.heads.iter().rev().find(|(other, _)| other == key).map(|(_, head)| head.clone())
    }
}

fn entry_bytes(key: &ObjectKey, head: &[u8]) -> usize {
    size_of::<(ObjectKey, Bytes)>() + key.as_str().len() + head.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_heads_are_evicted_at_the_capacity() {
        let mut heads = RecentHeads::new(2500 * BUDGET_DIVISOR);
        let keys = ["first", "second", "third"].map(ObjectKey::new);
        for key in &keys {
            heads.insert(key.clone(), &[0; 1000]);
        }
        assert_eq!(keys.map(|key| heads.get(&key).is_some()), [false, true, true]);
    }
}
