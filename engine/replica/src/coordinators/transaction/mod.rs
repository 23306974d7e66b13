//! Hosts the transaction coordinators, which store their state in `__transaction_state`.
//!
//! A coordinator sends `markers` to partition leaders, and a partition leader reaches a coordinator through the
//! `client`. Both use the Kafka protocol even within one broker, so there is only one path to test.

mod client;
mod markers;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::TRANSACTION_STATE_TOPIC;
use sakia_coordinator::StateBudget;
use sakia_coordinator::transaction::{TransactionCoordinator, TransactionCoordinatorConfig, WriteMarkers};
use sakia_io::{TaskPriority, sleep, spawn};
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};
use tracing::info;

use super::metrics::CoordinatorMetrics;
use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use super::step::OperationCost;
use crate::partition::Partition;
use crate::replica_manager::{PeerPool, ReplicaListener};

pub use client::TransactionClient;

/// How long an append may take to commit. Its request then gets an error that clients retry.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which idle transactional IDs are evicted while the memory for coordinators is almost full.
const EVICTION_INTERVAL: Duration = Duration::from_secs(30);

pub type TransactionRuntime = CoordinatorRuntime<TransactionHost>;

/// What the transaction coordinators of a shard share.
pub struct TransactionHost {
    config: TransactionCoordinatorConfig,
    /// The connections for markers.
    peers: PeerPool,
}

impl TransactionHost {
    pub fn new(config: &BrokerConfig, memory: StateBudget) -> Self {
        let max_timeout = config.transactions.max_timeout;
        let id_expiration = config.transactions.id_expiration;
        let peers = PeerPool::new(format!("sakia-txn-markers-{}", config.node_id), TaskPriority::Foreground);
        Self { config: TransactionCoordinatorConfig { max_timeout, id_expiration, memory }, peers }
    }
}

impl CoordinatorHost for TransactionHost {
    type Machine = TransactionCoordinator;

    /// The numbers of transactional IDs and of open transactions.
    type Counts = (usize, usize);

    const TOPIC: &'static str = TRANSACTION_STATE_TOPIC;

    /// If the coordinator sent commit markers for a decision that is then lost, its successor would abort the rest.
    const LOAD_WAITS_FOR_COMMIT: bool = true;

    fn new_coordinator(&self, epoch: LeaderEpoch) -> TransactionCoordinator {
        TransactionCoordinator::new(self.config.clone(), epoch.get())
    }

    fn counts(coordinator: &TransactionCoordinator) -> (usize, usize) {
        (coordinator.len(), coordinator.count_open())
    }

    fn commit_timeout(&self) -> Duration {
        COMMIT_TIMEOUT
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
    /// Returns the memory for the state of all transaction coordinators of the broker.
    pub fn broker_state_bytes(&self) -> usize {
        self.host.config.memory.transaction_bytes()
    }

    /// Lets idle transactional IDs expire early before new ones would be rejected.
    pub async fn run_eviction_loop(self: Rc<Self>) {
        loop {
            sleep(EVICTION_INTERVAL).await;
            if !self.host.config.memory.should_evict_ids() {
                continue;
            }
            self.update_all(OperationCost::Scan, |coordinator, clock| {
                let effects = coordinator.evict_idle_ids(clock);
                let ids: usize = effects.appends.iter().map(|append| append.records.len()).sum();
                if ids > 0 {
                    info!(ids, "expiring idle transactional IDs early; raise memory.coordinator.bytes to keep them");
                }
                effects
            });
        }
    }

    /// Updates this shard's gauges. `shard` is the label value.
    pub fn publish_metrics(&self, metrics: &CoordinatorMetrics, shard: &str) {
        let counts = self.counts();
        let ids = counts.iter().map(|(ids, _)| ids).sum();
        let open = counts.iter().map(|(_, open)| open).sum();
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
