//! Hosts the share coordinators, which store their state in `__share_group_state`.
//!
//! Partition leaders and group coordinators reach them through the `client`.

mod client;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::SHARE_STATE_TOPIC;
use sakia_coordinator::StateBudget;
use sakia_coordinator::share::ShareCoordinator;
use sakia_io::sleep;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};

use super::runtime::{CoordinatorHost, CoordinatorId, CoordinatorRuntime};
use super::step::OperationCost;
use crate::partition::Partition;
use crate::replica_manager::{ReplicaListener, ReplicaManager};

pub use client::{ShareProgress, ShareStateClient};

pub type ShareRuntime = CoordinatorRuntime<ShareHost>;

/// What the share coordinators of a shard have in common.
pub struct ShareHost {
    replicas: Rc<ReplicaManager>,
    memory: StateBudget,
}

impl ShareHost {
    pub fn new(replicas: Rc<ReplicaManager>, memory: StateBudget) -> Self {
        Self { replicas, memory }
    }
}

impl CoordinatorHost for ShareHost {
    type Machine = ShareCoordinator;
    type Counts = ();

    const TOPIC: &'static str = SHARE_STATE_TOPIC;

    /// A write that repeats a replayed snapshot is confirmed without an append.
    const LOAD_WAITS_FOR_COMMIT: bool = true;

    fn new_coordinator(&self, _epoch: LeaderEpoch) -> ShareCoordinator {
        ShareCoordinator::new(self.memory.clone())
    }

    fn counts(_: &ShareCoordinator) {}

    fn begin_step(&self, coordinator: &mut ShareCoordinator) {
        let image = self.replicas.metadata().snapshot();
        coordinator.set_metadata(Some(Arc::new(move |key| image.partition(key).is_some())));
    }

    fn end_step(coordinator: &mut ShareCoordinator) {
        coordinator.set_metadata(None);
    }

    fn commit_timeout(&self) -> Duration {
        self.replicas.config.shares.commit_timeout
    }

    fn execute(_: &Rc<ShareRuntime>, _: CoordinatorId, command: Infallible) {
        match command {}
    }
}

impl ReplicaListener for ShareRuntime {
    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        self.maybe_start_loading(partition, epoch);
    }

    fn on_resign_leadership(self: Rc<Self>, key: TopicIdPartition) {
        self.resign(key);
    }

    fn on_topics_deleted(self: Rc<Self>, _: Arc<BTreeSet<String>>) {
        self.update_all(OperationCost::Scan, ShareCoordinator::delete_orphans);
    }
}

impl ShareRuntime {
    /// Periodically repeats the deletions that have failed.
    pub async fn run_cleanup_loop(self: Rc<Self>) {
        loop {
            sleep(self.replicas.config.groups.offsets_retention_check_interval).await;
            self.update_all(OperationCost::Scan, ShareCoordinator::delete_orphans);
        }
    }
}
