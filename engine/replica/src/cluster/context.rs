//! State that the components on the control thread share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use sakia_config::{BrokerConfig, DynamicBrokerConfig};
use sakia_io::{Instant, Sender, now, sleep, timeout};
use sakia_metadata::Image;
use sakia_metadata::timeline::Timelines;
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, Uuid};

use super::controller_client::ControllerClient;
use super::error::FatalError;
use super::messages::ClusterUpdate;
use super::placement::HandoffLock;
use super::registration::Registration;
use crate::shard::log_dir::LogDirs;

/// The interval at which a request checks whether metadata has arrived.
pub(super) const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How long a request waits for the shards to open logs and change roles. That can take seconds for many partitions,
/// and clients retry the errors that they get until then.
const RECONCILIATION_WAIT_MAX: Duration = Duration::from_millis(500);

/// The broker's identity, its view of the cluster, and its connections to the controller and the shards.
pub(super) struct ClusterContext {
    /// The credentials of the process, which follow the dynamic config.
    pub(super) security: NodeSecurity,
    pub(super) config: Arc<BrokerConfig>,
    /// The config with the dynamic values of `image`. Only the metadata listener updates it.
    pub(super) dynamic_config: DynamicBrokerConfig,
    pub(super) controller: ControllerClient,
    pub(super) log_dirs: Arc<LogDirs>,
    /// The cluster that the log directories belong to. If all of them are new, the metadata listener sets it from the
    /// first image.
    pub(super) cluster_id: RefCell<Option<String>>,
    /// The broker's registration. Only `BrokerLifecycle` changes it.
    pub(super) registration: Cell<Registration>,
    /// The latest metadata image, which can be ahead of the shards. Only the metadata listener changes it.
    pub(super) image: Rc<RefCell<Image>>,
    /// The timelines of the metadata log, which can be ahead of `image`. Only the metadata listener changes them.
    pub(super) timelines: RefCell<Timelines>,
    /// The index of the latest change to `image`, not counting the stream floors, which move all the time under load.
    pub(super) last_change_index: Cell<Option<MetadataIndex>>,
    pub(super) handoff_lock: HandoffLock,
    pub(super) shards: Arc<[Sender<ClusterUpdate>]>,
    /// The metadata index that each shard has applied, or a negative value before its first image.
    pub(super) applied_indexes: Arc<[Arc<AtomicI64>]>,
    /// The last metadata index that was sent to the shards. Only the metadata listener changes it.
    pub(super) published_index: Arc<AtomicI64>,
}

impl ClusterContext {
    pub(super) fn broker_id(&self) -> BrokerId {
        self.config.node_id
    }

    /// Returns the error for a controller whose cluster ID differs from that of the log directories.
    pub(super) fn inconsistent_cluster_id(&self) -> FatalError {
        let log_dirs: Vec<_> = self.config.log_dirs.iter().map(|dir| dir.display().to_string()).collect();
        let cluster_id = self.cluster_id.borrow().clone().unwrap_or_default();
        FatalError::InconsistentClusterId { log_dirs: log_dirs.join(","), cluster_id }
    }

    pub(super) fn is_read_replica(&self) -> bool {
        self.config.wal.read_replica_retention.is_some()
    }

    /// Returns the current broker epoch, or `None` while the broker is not registered.
    pub(super) fn broker_epoch(&self) -> Option<BrokerEpoch> {
        self.registration.get().epoch()
    }

    /// Returns the timeline that the image has reached, or `None` if the active controller keeps no timelines.
    pub(super) fn timeline(&self) -> Option<Uuid> {
        self.timelines.borrow().id_of(self.image.borrow().controller_epoch)
    }

    /// Returns the highest metadata index that every shard has applied.
    pub(super) fn applied_index(&self) -> Option<MetadataIndex> {
        let lowest = self.applied_indexes.iter().map(|index| index.load(Ordering::Acquire)).min();
        lowest.and_then(MetadataIndex::from_wire)
    }

    /// Waits until a request on any shard sees the metadata up to `index`. Returns `false` if `deadline` comes first.
    pub(super) async fn wait_for_metadata(&self, index: MetadataIndex, deadline: Instant) -> bool {
        let reconciliation_deadline = now() + RECONCILIATION_WAIT_MAX.min((deadline - now()) / 2);
        let visible = async {
            while self.applied_index() < Some(index) {
                if now() >= reconciliation_deadline && self.published_index.load(Ordering::Acquire) >= index.get() {
                    for shard in self.shards.iter() {
                        shard.request(|reply| ClusterUpdate::Barrier { reply }).await;
                    }
                    return;
                }
                sleep(METADATA_POLL_INTERVAL).await;
            }
        };
        timeout(deadline - now(), visible).await.is_ok()
    }
}
