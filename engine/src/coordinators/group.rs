//! Hosts the group coordinators, which store their state in `__consumer_offsets`.

use std::convert::Infallible;
use std::rc::Rc;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::OFFSETS_TOPIC;
use sakia_coordinator::group::{GroupConfig, GroupCoordinator};
use sakia_io::sleep;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};

use super::metrics::CoordinatorMetrics;
use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use crate::partition::Partition;
use crate::replica_manager::ReplicaListener;

/// The runtime of a shard's group coordinators.
pub type GroupRuntime = CoordinatorRuntime<GroupHost>;

/// What the group coordinators of a shard share.
pub struct GroupHost {
    config: GroupConfig,
}

impl GroupHost {
    #[must_use]
    pub fn new(config: &BrokerConfig) -> Self {
        let groups = &config.groups;
        let config = GroupConfig {
            initial_rebalance_delay: groups.initial_rebalance_delay,
            session_timeout_min: groups.min_session_timeout,
            session_timeout_max: groups.max_session_timeout,
            group_size_max: groups.max_group_size,
            offsets_retention: groups.offsets_retention,
            offset_metadata_bytes_max: groups.max_offset_metadata_bytes,
        };
        Self { config }
    }
}

impl CoordinatorHost for GroupHost {
    type Machine = GroupCoordinator;

    const TOPIC: &'static str = OFFSETS_TOPIC;

    /// Consumers can fetch their offsets even while the partition has too few in-sync replicas to commit anything.
    const LOAD_WAITS_FOR_COMMIT: bool = false;

    fn new_coordinator(&self, _epoch: LeaderEpoch) -> GroupCoordinator {
        GroupCoordinator::new(self.config.clone())
    }

    fn execute(_runtime: &Rc<GroupRuntime>, _coordinator: CoordinatorId, command: Infallible) {
        match command {}
    }
}

impl ReplicaListener for GroupRuntime {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        self.maybe_start_loading(partition, epoch);
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.resign(key);
    }

    /// A coordinator that is still loading keeps the topic's offsets until they expire.
    fn on_topic_deleted(self: Rc<Self>, topic: &str) {
        self.update_all(|coordinator, clock| coordinator.on_topic_deleted(topic, clock));
    }
}

impl GroupRuntime {
    /// Periodically expires committed offsets that are past their retention.
    pub(crate) async fn run_offset_expiration_loop(self: Rc<Self>) {
        loop {
            sleep(self.replicas.config.groups.offsets_retention_check_interval).await;
            self.update_all(GroupCoordinator::expire_offsets);
        }
    }

    /// Updates this shard's gauges. `shard` is the label value.
    pub(crate) fn publish_metrics(&self, metrics: &CoordinatorMetrics, shard: &str) {
        let (mut groups_by_state, mut offsets) = ([0; 4], 0);
        self.for_each(|coordinator| {
            let (groups, more_offsets) = coordinator.count();
            groups_by_state.iter_mut().zip(groups).for_each(|(total, count)| *total += count);
            offsets += more_offsets;
        });
        metrics.publish(shard, groups_by_state, offsets);
    }
}
