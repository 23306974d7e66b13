//! Notifications from the replica manager to its own parts and to the services above it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_metadata::image::PartitionImage;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};

use crate::partition::Partition;

/// Receives changes to a shard's partitions and to the cluster metadata.
///
/// Methods are called synchronously while the replica manager holds no borrow, so they may call back into it.
pub trait ReplicaListener {
    /// The partition's log was opened, or the partition has arrived from another shard.
    fn on_partition_added(self: Rc<Self>, _partition: &Rc<Partition>) {}

    /// Returns whether the leadership that `record` describes can begin. If not, the listener has begun to recover the
    /// log, and requests another reconciliation when it has finished.
    fn is_ready_to_lead(self: Rc<Self>, _partition: &Rc<Partition>, _record: &PartitionImage) -> bool {
        true
    }

    /// The partition is the leader in `epoch`. This may be repeated for the same epoch.
    fn on_become_leader(self: Rc<Self>, _partition: &Rc<Partition>, _epoch: LeaderEpoch) {}

    /// The partition is not, or is about to stop being, the leader. This is also called if it was not the leader
    /// before.
    fn on_resign_leadership(self: Rc<Self>, _key: TopicIdPartition) {}

    /// The topic's config was applied to an open partition. The config may be unchanged.
    fn on_config_applied(self: Rc<Self>, _partition: &Rc<Partition>) {}

    /// Returns whether the listener has no work in progress for the partition that would go wrong if it moved to
    /// another shard now.
    fn is_ready_to_move(&self, _partition: &Partition) -> bool {
        true
    }

    /// Returns whether the listener has finished the writes that it accepted before the broker began to shut down.
    fn is_drained(&self) -> bool {
        true
    }

    /// The partition is about to be deleted or moved to another shard. It still has its role.
    fn on_partition_removing(self: Rc<Self>, _partition: &Rc<Partition>) {}

    /// The replica manager no longer has the partition, because it was deleted or moved, or its directory has failed.
    fn on_partition_removed(self: Rc<Self>, _partition: &Rc<Partition>) {}

    /// Retention was applied to all partitions of the shard, so their log start offsets may have advanced.
    fn on_retention_applied(self: Rc<Self>) {}

    /// The topic was created, extended or deleted.
    fn on_topic_changed(self: Rc<Self>, _topic: &str) {}

    /// The topics were removed from the metadata image.
    fn on_topics_deleted(self: Rc<Self>, _topics: Arc<BTreeSet<String>>) {}

    /// The config of some topic may have changed. The topic need not have a partition on this shard.
    fn on_topic_configs_changed(self: Rc<Self>) {}

    /// A dynamic config of this broker has changed.
    fn on_broker_config_changed(self: Rc<Self>, _config: &BrokerConfig) {}

    /// The registration, state or address of a broker may have changed.
    fn on_brokers_changed(self: Rc<Self>) {}
}

/// The listeners of a shard. They are held weakly, because they hold the registry that holds them.
#[derive(Default)]
pub(super) struct Listeners(RefCell<Vec<Weak<dyn ReplicaListener>>>);

impl Listeners {
    pub(super) fn add<L: ReplicaListener + 'static>(&self, listener: &Rc<L>) {
        self.0.borrow_mut().push(Rc::<L>::downgrade(listener));
    }

    /// Returns whether `holds` is true of every listener.
    pub(super) fn all(&self, holds: impl Fn(Rc<dyn ReplicaListener>) -> bool) -> bool {
        self.0.borrow().iter().filter_map(Weak::upgrade).all(holds)
    }

    /// Calls every listener in registration order. A listener must not register another one.
    pub(super) fn notify(&self, call: impl Fn(Rc<dyn ReplicaListener>)) {
        self.0.borrow().iter().filter_map(Weak::upgrade).for_each(call);
    }
}
