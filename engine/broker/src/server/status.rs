//! The state of a broker or controller, as `/ready` reports it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_controller::Controller;
use sakia_io::{Instant, now};
use sakia_metadata::Image;
use sakia_metadata::image::{BrokerState, PartitionImage};
use sakia_metadata::store_capability::STORE_PROBE_FEATURE;
use sakia_protocol::ids::BrokerId;

/// How long after its start a broker waits for the probe of its buckets before it is ready regardless. It can serve
/// clients with direct replication, so an outage of a bucket must not keep restarted brokers out of a load balancer.
const STORE_PROBE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The reason that a node is not ready. Anybody can read the `Display` output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error("opening the log directories")]
    OpeningLogDirs,
    #[error("registering with the controller quorum")]
    Registering,
    #[error("loading the logs")]
    LoadingLogs,
    #[error("fenced by the controller")]
    Fenced,
    #[error("stalled by a blocked thread or a drive that does not respond")]
    Stalled,
    #[error("checking the buckets of the remote WAL")]
    ProbingStores,
    #[error("catching up with the leaders of its partitions")]
    JoiningIsrs,
    #[error("shutting down")]
    ShuttingDown,
    #[error("the controller is starting or stopping")]
    ControllerNotRunning,
    #[error("the controller quorum has no leader")]
    NoLeader,
    #[error("catching up with the metadata log")]
    CatchingUp,
}

pub(super) trait NodeStatus {
    /// Returns why the node should not receive traffic, or why a rolling restart should not continue.
    fn readiness(&self) -> Result<(), NotReady>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BrokerPhase {
    OpeningLogDirs,
    Running,
    ShuttingDown,
}

/// The status of a process that is a broker, whether or not it is also a controller.
pub(super) struct BrokerStatus {
    id: BrokerId,
    started_at: Instant,
    pub(super) phase: Cell<BrokerPhase>,
    /// Whether a probe has found all replicas in sync. A replica that falls behind later does not reset it.
    has_joined_isrs: Cell<bool>,
    pub(super) image: Rc<RefCell<Image>>,
    /// A stalled broker may be unable to apply the metadata that shows it as fenced.
    pub(super) is_stalled: Rc<Cell<bool>>,
    /// The last index that was published to the shards. It is negative until the image has this process's registration.
    pub(super) published_index: Arc<AtomicI64>,
    /// The index that each shard has applied, which includes opening the logs. It is negative at first.
    pub(super) applied_indexes: Arc<[Arc<AtomicI64>]>,
}

impl BrokerStatus {
    pub(super) fn new(config: &BrokerConfig) -> Rc<Self> {
        Rc::new(Self {
            id: config.node_id,
            started_at: now(),
            phase: Cell::new(BrokerPhase::OpeningLogDirs),
            has_joined_isrs: Cell::new(false),
            image: Rc::default(),
            is_stalled: Rc::default(),
            published_index: Arc::new(AtomicI64::new(-1)),
            applied_indexes: (0..config.shards).map(|_| Arc::new(AtomicI64::new(-1))).collect(),
        })
    }

    fn has_image(&self) -> bool {
        self.published_index.load(Ordering::Acquire) >= 0
    }

    /// Returns whether the controller cannot place a topic with `remote.wal.ack=object` on this broker yet.
    fn is_probing_stores(&self) -> bool {
        let image = self.image.borrow();
        image.brokers.get(&self.id).is_some_and(|broker| broker.features.contains_key(STORE_PROBE_FEATURE))
            && now() - self.started_at < STORE_PROBE_WAIT_MAX
    }

    /// Disregards the replicas that cannot join an ISR, and those that a reassignment is adding.
    fn check_isrs(&self) -> Result<(), NotReady> {
        let is_behind = |partition: &PartitionImage| {
            partition.leader.is_some()
                && partition.replicas.contains(&self.id)
                && !partition.in_isr(self.id)
                && !partition.offline_replicas.contains(&self.id)
                && !partition.is_adding(self.id)
        };
        if !self.has_joined_isrs.get() && self.image.borrow().partitions().any(|(_, partition)| is_behind(partition)) {
            return Err(NotReady::JoiningIsrs);
        }
        self.has_joined_isrs.set(true);
        Ok(())
    }
}

impl NodeStatus for BrokerStatus {
    /// A broker that loses the controllers stays ready, because it still serves its partitions. Otherwise an outage of
    /// the quorum would remove all brokers from a load balancer.
    fn readiness(&self) -> Result<(), NotReady> {
        let state = self.image.borrow().brokers.get(&self.id).map(|broker| broker.state);
        let is_loading = self.applied_indexes.iter().any(|index| index.load(Ordering::Acquire) < 0);
        let state = if self.has_image() { state } else { None };
        match (self.phase.get(), state) {
            (BrokerPhase::OpeningLogDirs, _) => Err(NotReady::OpeningLogDirs),
            (BrokerPhase::ShuttingDown, _) | (_, Some(BrokerState::ShuttingDown)) => Err(NotReady::ShuttingDown),
            (_, None) => Err(NotReady::Registering),
            _ if self.is_stalled.get() => Err(NotReady::Stalled),
            _ if is_loading => Err(NotReady::LoadingLogs),
            (_, Some(BrokerState::Fenced)) => Err(NotReady::Fenced),
            _ if self.is_probing_stores() => Err(NotReady::ProbingStores),
            (_, Some(BrokerState::Active)) => self.check_isrs(),
        }
    }
}

/// The status of a process that is only a controller. It holds the controller while that runs.
pub(super) struct ControllerStatus {
    pub(super) id: BrokerId,
    pub(super) controller: Rc<RefCell<Option<Controller>>>,
}

impl NodeStatus for ControllerStatus {
    fn readiness(&self) -> Result<(), NotReady> {
        let controller = self.controller.borrow().clone().ok_or(NotReady::ControllerNotRunning)?;
        // A leader that has lost its quorum still considers itself the leader, but is no longer active.
        if controller.leader().is_none_or(|leader| leader == self.id && !controller.is_active()) {
            return Err(NotReady::NoLeader);
        }
        if controller.has_loaded_metadata() { Ok(()) } else { Err(NotReady::CatchingUp) }
    }
}
