//! The open partitions of a shard, with constant-time lookup and ordered iteration.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::rc::Rc;

use foldhash::fast::FixedState;
use sakia_protocol::ids::TopicIdPartition;

use crate::partition::Partition;

/// A map of partitions that dereferences to an ordered map for everything but the lookup of one key.
///
/// The hash table is never iterated, so its order cannot affect a simulation. Clients do not choose topic ids, so the
/// hash function needs no random seed.
#[derive(Default)]
pub(super) struct PartitionMap {
    ordered: BTreeMap<TopicIdPartition, Rc<Partition>>,
    hashed: HashMap<TopicIdPartition, Rc<Partition>, FixedState>,
}

impl PartitionMap {
    pub(super) fn get(&self, key: &TopicIdPartition) -> Option<&Rc<Partition>> {
        self.hashed.get(key)
    }

    pub(super) fn insert(&mut self, key: TopicIdPartition, partition: Rc<Partition>) {
        self.hashed.insert(key, partition.clone());
        self.ordered.insert(key, partition);
    }

    pub(super) fn remove(&mut self, key: &TopicIdPartition) {
        self.hashed.remove(key);
        self.ordered.remove(key);
    }
}

impl Deref for PartitionMap {
    type Target = BTreeMap<TopicIdPartition, Rc<Partition>>;

    fn deref(&self) -> &Self::Target {
        &self.ordered
    }
}
