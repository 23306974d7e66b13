//! The open partitions of a shard, and the listeners that follow them.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use foldhash::fast::FixedState;
use sakia_protocol::ids::TopicIdPartition;
use smallvec::SmallVec;

use super::listener::Listeners;
use crate::partition::Partition;
use crate::partition::hooks::PartitionHooks;

/// The partitions whose logs are open on this shard, with constant-time lookup and ordered iteration.
#[derive(Default)]
pub(super) struct PartitionRegistry {
    ordered: RefCell<BTreeMap<TopicIdPartition, Rc<Partition>>>,
    /// The same entries. The table is never iterated, so its order cannot affect a simulation. Clients do not choose
    /// topic ids, so the hash function needs no random seed.
    hashed: RefCell<HashMap<TopicIdPartition, Rc<Partition>, FixedState>>,
    pub(super) listeners: Listeners,
    pub(super) hooks: Rc<PartitionHooks>,
}

impl PartitionRegistry {
    pub(super) fn get(&self, key: &TopicIdPartition) -> Option<Rc<Partition>> {
        self.hashed.borrow().get(key).cloned()
    }

    /// Looks up several partitions at once, which lets their cache misses overlap. A loop over the result should call
    /// [`prefetch_ahead`](sakia_io::prefetch::prefetch_ahead).
    pub(super) fn get_all(&self, keys: impl Iterator<Item = TopicIdPartition>) -> SmallVec<[Option<Rc<Partition>>; 4]> {
        let hashed = self.hashed.borrow();
        keys.map(|key| hashed.get(&key).cloned()).collect()
    }

    pub(super) fn contains(&self, key: &TopicIdPartition) -> bool {
        self.hashed.borrow().contains_key(key)
    }

    /// Borrows the partitions in the order of their keys. The borrow must not be held across an `.await`.
    pub(super) fn ordered(&self) -> Ref<'_, BTreeMap<TopicIdPartition, Rc<Partition>>> {
        self.ordered.borrow()
    }

    pub(super) fn keys(&self) -> Vec<TopicIdPartition> {
        self.ordered().keys().copied().collect()
    }

    pub(super) fn snapshot(&self) -> Vec<Rc<Partition>> {
        self.ordered().values().cloned().collect()
    }

    /// Adds a partition, and notifies the listeners.
    pub(super) fn insert(&self, partition: &Rc<Partition>) {
        self.hashed.borrow_mut().insert(partition.key(), partition.clone());
        self.ordered.borrow_mut().insert(partition.key(), partition.clone());
        self.listeners.notify(|listener| listener.on_partition_added(partition));
    }

    /// Removes a partition, and notifies the listeners.
    pub(super) fn remove(&self, partition: &Rc<Partition>) {
        self.hashed.borrow_mut().remove(&partition.key());
        self.ordered.borrow_mut().remove(&partition.key());
        partition.replica().maintenance.cancel_deadline();
        self.listeners.notify(|listener| listener.on_partition_removed(partition));
    }
}
