//! The broker's membership in the cluster, and every request that it sends to the controller.
//!
//! This module runs on the broker's control thread. [`run`] creates the components below, which share a
//! `ClusterContext`, and dispatches each [`ControlMessage`] to one of them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `lifecycle` | Registration, heartbeats and controlled shutdown. `registration` holds the state machine. |
//! | `renewal` | Obtains a new broker epoch without restarting the process. |
//! | `metadata_listener` | Fetches cluster metadata and publishes it to the shards and the combiner. |
//! | `stores` | Checks the object stores, and reports what limits this broker as a leader. |
//! | `stalls` | Notices shards and disks that make no progress. |
//! | `cut_off` | Notices that the broker has lost the cluster, and not only the controllers. |
//! | `describe_controllers` | Reads the configs and metrics of the controllers for a client. |
//! | `strays` | Renames, and later deletes, partition directories that are no longer assigned to this broker. |
//! | `alter_partition`, `object_ack` | Batch the requests of partition leaders. |
//! | `forward`, `auto_create`, `producer_ids` | Serve the client requests that need the controller. |
//! | `wal_metadata_topic` | Creates this broker's partition of `__remote_wal_log_metadata`. |
//! | `controller_client` | Maintains the connections and finds the active controller. |
//!
//! Shards never receive metadata that is older than this process's registration, so they lead only in leader epochs
//! that were assigned after it (R2). They receive no further metadata once another process has registered with this
//! broker's ID.

mod alter_partition;
mod auto_create;
mod context;
mod controller_client;
mod cut_off;
mod describe_controllers;
mod error;
mod forward;
mod lifecycle;
pub mod messages;
mod metadata_listener;
pub mod object_ack;
pub mod placement;
mod producer_ids;
mod registration;
mod renewal;
mod stalls;
pub mod stores;
mod strays;
#[cfg(test)]
pub(crate) mod tests;
mod wal_metadata_topic;

pub use auto_create::creatable_topic;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use sakia_config::{BrokerConfig, DynamicBrokerConfig};
use sakia_controller::limits::run_usage_loop;
use sakia_io::sync::select::{Either, either};
use sakia_io::{OneshotSender, Receiver, Sender, Signal, TaskPriority, random_bytes, spawn};
use sakia_metadata::Image;
use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metrics::Registry;
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::ids::{BrokerEpoch, Uuid};

use crate::shard::log_dir::LogDirs;
use alter_partition::AlterPartitionManager;
use auto_create::AutoTopicCreator;
use context::ClusterContext;
use controller_client::ControllerClient;
use cut_off::CutOffDetector;
use lifecycle::{BrokerLifecycle, LifecycleParams};
use messages::{ClusterUpdate, CombinerUpdate, ControlMessage};
use metadata_listener::MetadataListener;
use object_ack::store_capabilities::StoreCapabilities;
use object_ack::wal_epochs::WalEpochManager;
use placement::{HandoffLock, PlacementManager, PlacementMetrics};
use producer_ids::ProducerIdManager;
use registration::Registration;
use stores::StoreMonitor;
use strays::StrayCleaner;

pub use lifecycle::CONTROLLED_SHUTDOWN_TIMEOUT;
pub use renewal::pause_and_drain;

pub struct ClusterParams {
    pub config: Arc<BrokerConfig>,
    /// The credentials of the process.
    pub security: NodeSecurity,
    /// Receives requests from the shards, the combiner and the server.
    pub inbox: Receiver<ControlMessage>,
    /// The mailboxes of the shards, by shard number.
    pub shards: Arc<[Sender<ClusterUpdate>]>,
    /// The combiner's mailbox, or `None` if the remote WAL is disabled.
    pub combiner: Option<Sender<CombinerUpdate>>,
    /// The metadata index that each shard has applied. It is negative until the shard has applied an image.
    pub applied_indexes: Arc<[Arc<AtomicI64>]>,
    /// Updated with the last metadata index that was published to the shards. The combiner records it in manifests.
    pub metadata_index: Arc<AtomicI64>,
    /// The log directories. A new one gets its `meta.properties` as soon as the cluster ID is known.
    pub log_dirs: Arc<LogDirs>,
    /// The `cluster.id` of the log directories, or `None` if all of them are new.
    pub cluster_id: Option<String>,
    /// The broker epoch of the previous process, if that process shut down cleanly (R3).
    pub previous_broker_epoch: Option<BrokerEpoch>,
    /// The operating system's boot ID, or `None` if it is unavailable.
    pub boot_id: Option<String>,
    /// Raised when the broker hits a fatal error. The error has been logged by then.
    pub failure: Signal,
    /// The result of the object store probe, which the broker advertises as a feature when it registers.
    pub store_capabilities: StoreCapabilities,
    pub store_monitor: StoreMonitor,
    /// Updated with the latest metadata image, for other tasks on the control thread.
    pub image: Rc<RefCell<Image>>,
    /// Updated with whether the broker is stalled, for the readiness probe.
    pub is_stalled: Rc<Cell<bool>>,
    /// Shared with the other tasks on the control thread that address all shards.
    pub handoff_lock: HandoffLock,
    pub placement_metrics: PlacementMetrics,
    /// Receives the use of the cluster's limits, because cluster health reads only the metrics of brokers.
    pub registry: Registry,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterExit {
    /// The last broker epoch of this process, which belongs in the clean shutdown marker.
    pub broker_epoch: Option<BrokerEpoch>,
}

/// Runs the broker's control thread until the broker has shut down or the mailbox is closed.
pub async fn run(params: ClusterParams) -> ClusterExit {
    let mut inbox = params.inbox;
    let context = Rc::new(ClusterContext {
        controller: ControllerClient::new(&params.config, params.security.controller().clone()),
        dynamic_config: DynamicBrokerConfig::new(params.config.clone()),
        config: params.config,
        security: params.security,
        log_dirs: params.log_dirs,
        cluster_id: RefCell::new(params.cluster_id),
        registration: Cell::new(Registration::new(Uuid::from_bytes(random_bytes()))),
        image: params.image,
        timelines: RefCell::default(),
        last_change_index: Cell::new(None),
        handoff_lock: params.handoff_lock,
        shards: params.shards,
        applied_indexes: params.applied_indexes,
        published_index: params.metadata_index,
    });
    let lifecycle_params = LifecycleParams {
        previous_broker_epoch: params.previous_broker_epoch,
        boot_id: params.boot_id,
        store_capabilities: params.store_capabilities,
        failure: params.failure,
    };
    let lifecycle = Rc::new(BrokerLifecycle::new(context.clone(), lifecycle_params));
    let strays = Rc::new(StrayCleaner::new(context.clone()));
    let has_remote_wal = params.combiner.is_some();
    let placement = Rc::new(PlacementManager::new(context.clone(), params.combiner.clone(), params.placement_metrics));
    let owner_search = params.store_monitor.owner_search(&context.config);
    let listener = MetadataListener::new(
        context.clone(),
        lifecycle.clone(),
        strays.clone(),
        placement.clone(),
        params.combiner,
        owner_search,
    );
    let (producer_ids, allocator) = ProducerIdManager::new(context.clone());
    let topic_creator = Rc::new(AutoTopicCreator::new(context.clone()));
    let wal_epochs = Rc::new(WalEpochManager::new(context.clone()));
    let alter_partition = Rc::new(AlterPartitionManager::new(context.clone()));
    let cut_off = CutOffDetector::new(context.clone(), lifecycle.clone());
    let image = context.image.clone();
    let measure = move |limit: ClusterLimit| (limit.usage(&image.borrow()), limit.value(&image.borrow()));
    let tasks = [
        spawn(TaskPriority::Background, run_usage_loop(params.registry, measure)),
        spawn(TaskPriority::Foreground, listener.run()),
        spawn(TaskPriority::Foreground, alter_partition.clone().run()),
        spawn(TaskPriority::Foreground, wal_epochs.clone().run()),
        spawn(TaskPriority::Foreground, allocator),
        spawn(TaskPriority::Background, wal_metadata_topic::ensure_partition(context.clone(), has_remote_wal)),
        spawn(TaskPriority::Foreground, renewal::run(context.clone(), lifecycle.clone())),
        spawn(TaskPriority::Background, strays.clone().run_checkpoint_retry_loop()),
        spawn(TaskPriority::Background, strays.run()),
        spawn(TaskPriority::Foreground, placement.clone().run_log_dir_mover()),
        spawn(TaskPriority::Foreground, params.store_monitor.run(context.clone(), lifecycle.clone())),
        spawn(TaskPriority::Foreground, cut_off.clone().run()),
        spawn(TaskPriority::Foreground, stalls::run(context.clone(), lifecycle.clone(), cut_off, params.is_stalled)),
        spawn(TaskPriority::Background, placement.clone().run_balancer()),
    ];
    let mut session = Box::pin(lifecycle.run());
    let mut shutdown_waiters: Vec<OneshotSender<()>> = Vec::new();
    while let Either::Left(Some(message)) = either(inbox.recv(), session.as_mut()).await {
        match message {
            ControlMessage::AlterPartition { proposals, reply } => alter_partition.submit(proposals, reply),
            ControlMessage::OpenWalEpoch { position, wal_epoch, reply } => {
                wal_epochs.submit(position, wal_epoch, reply)
            }
            ControlMessage::SetStreamFloor { broker_epoch, stream_epoch, floor, reply } => {
                wal_epochs.set_stream_floor(broker_epoch, stream_epoch, floor, reply);
            }
            ControlMessage::Forward { frame, client, timeout, reply } => {
                forward::start(context.clone(), frame, client, timeout, reply)
            }
            ControlMessage::DescribeControllers { reply } => describe_controllers::start(context.clone(), reply),
            ControlMessage::AutoCreateTopics { names, requester, reply } => {
                let config = context.config.clone();
                topic_creator.submit(names.into_iter().map(move |it| creatable_topic(&it, &config)), requester, reply)
            }
            ControlMessage::CreateTopics { topics, requester, reply } => {
                topic_creator.submit(topics.into_iter(), requester, reply)
            }
            ControlMessage::FailReplicas { broker_epoch, replicas, reply } => {
                alter_partition.fail_replicas(broker_epoch, replicas, reply);
            }
            ControlMessage::StreamFenced { broker_epoch } => lifecycle.on_stream_fenced(broker_epoch),
            ControlMessage::AbandonWalEpoch { broker_epoch } => lifecycle.request_renewal(broker_epoch),
            ControlMessage::LogLost { broker_epoch } => lifecycle.report_log_loss(broker_epoch),
            ControlMessage::Reachability { leader, is_reachable } => {
                lifecycle.report_reachability(leader, is_reachable);
            }
            ControlMessage::GenerateProducerId { reply } => producer_ids.generate(reply),
            ControlMessage::MovePartition { key, to, reply } => placement.request_move(key, to, reply),
            ControlMessage::Shutdown { reply } => {
                lifecycle.begin_controlled_shutdown();
                shutdown_waiters.push(reply);
            }
        }
    }
    drop(tasks);
    for waiter in shutdown_waiters {
        // The requester may have timed out.
        let _ = waiter.send(());
    }
    ClusterExit { broker_epoch: context.registration.get().last_epoch() }
}
