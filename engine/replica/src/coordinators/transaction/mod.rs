//! Hosts the transaction coordinators, which store their state in `__transaction_state`.
//!
//! A coordinator sends `markers` to partition leaders, and a partition leader reaches a coordinator through the
//! `client`. Both use the Kafka protocol even within one broker, so there is only one path to test.

mod client;
mod markers;

use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::TRANSACTION_STATE_TOPIC;
use sakia_coordinator::transaction::{TransactionCoordinator, TransactionCoordinatorConfig, WriteMarkers};
use sakia_io::{TaskPriority, spawn};
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};

use super::metrics::CoordinatorMetrics;
use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use crate::partition::Partition;
use crate::replica_manager::{PeerPool, ReplicaListener};

pub use client::TransactionClient;

pub type TransactionRuntime = CoordinatorRuntime<TransactionHost>;

/// What the transaction coordinators of a shard share.
pub struct TransactionHost {
    config: TransactionCoordinatorConfig,
    /// The connections for markers.
    peers: PeerPool,
}

impl TransactionHost {
    pub fn new(config: &BrokerConfig) -> Self {
        let max_timeout = config.transactions.max_timeout;
        let id_expiration = config.transactions.id_expiration;
        let peers = PeerPool::new(format!("sakia-txn-markers-{}", config.node_id), TaskPriority::Foreground);
        Self { config: TransactionCoordinatorConfig { max_timeout, id_expiration }, peers }
    }
}

impl CoordinatorHost for TransactionHost {
    type Machine = TransactionCoordinator;

    const TOPIC: &'static str = TRANSACTION_STATE_TOPIC;

    /// If the coordinator sent commit markers for a decision that is then lost, its successor would abort the rest.
    const LOAD_WAITS_FOR_COMMIT: bool = true;

    fn new_coordinator(&self, epoch: LeaderEpoch) -> TransactionCoordinator {
        TransactionCoordinator::new(self.config.clone(), epoch.get())
    }

    fn execute(runtime: &Rc<TransactionRuntime>, coordinator: CoordinatorId, command: WriteMarkers) {
        spawn(TaskPriority::Foreground, markers::write_markers(runtime.clone(), coordinator, command)).detach();
    }
}

impl ReplicaListener for TransactionRuntime {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        self.maybe_start_loading(partition, epoch);
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.resign(key);
    }
}

impl TransactionRuntime {
    /// Updates this shard's gauges. `shard` is the label value.
    pub fn publish_metrics(&self, metrics: &CoordinatorMetrics, shard: &str) {
        let mut ids = 0;
        let mut open = 0;
        self.for_each(|coordinator| {
            ids += coordinator.len();
            open += coordinator.count_open();
        });
        metrics.publish_transactions(shard, ids, open);
    }
}

/// Collects the partition indexes of each topic, in the order of the topic names.
fn group_by_topic(partitions: impl IntoIterator<Item = (String, i32)>) -> impl Iterator<Item = (String, Vec<i32>)> {
    let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for (topic, index) in partitions {
        by_topic.entry(topic).or_default().push(index);
    }
    by_topic.into_iter()
}
