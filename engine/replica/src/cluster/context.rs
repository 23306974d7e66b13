//! State that the components on the control thread share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use sakia_config::{BrokerConfig, DynamicBrokerConfig};
use sakia_io::Sender;
use sakia_metadata::Image;
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex};

use super::controller_client::ControllerClient;
use super::error::FatalError;
use super::messages::ClusterUpdate;
use super::placement::HandoffLock;
use super::registration::Registration;
use crate::shard::log_dir::LogDirs;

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
    pub(super) handoff_lock: HandoffLock,
    pub(super) shards: Arc<[Sender<ClusterUpdate>]>,
    /// The metadata index that each shard has applied, or a negative value before its first image.
    pub(super) applied_indexes: Arc<[Arc<AtomicI64>]>,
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

    /// Returns the highest metadata index that every shard has applied.
    pub(super) fn applied_index(&self) -> Option<MetadataIndex> {
        let lowest = self.applied_indexes.iter().map(|index| index.load(Ordering::Acquire)).min();
        lowest.and_then(MetadataIndex::from_wire)
    }
}
