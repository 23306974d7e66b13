//! The thread of a controller.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_controller::server::ControllerProcess;
use sakia_controller::{Controller, FoundingCheck};
use sakia_io::{Signal, TaskPriority, random_bytes, spawn};
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::ids::Uuid;

use super::log_dir;
use super::log_dir_identity::{self, DirIdentity};
use crate::server::error::ServerError;
use crate::server::status::ControllerStatus;
use crate::server::{ControllerStart, Process, start_monitoring};

/// The identity of `metadata.log.dir`.
pub(super) struct MetadataDir {
    directory_id: Uuid,
    /// The cluster id that `kafka-storage format` has left in the directory.
    formatted_cluster_id: Option<String>,
    /// Whether the controller has to write `meta.properties`.
    needs_identity: bool,
    /// Whether this or another log directory of the node has been used in a cluster.
    has_used_log_dir: bool,
}

impl MetadataDir {
    /// Checks that the directory belongs to this node, and that no other directory contains a metadata log.
    pub(super) async fn check(config: &BrokerConfig) -> Result<Self, ServerError> {
        let identity = log_dir_identity::check(&config.metadata_log_dir, config).await?;
        log_dir_identity::check_for_misplaced_metadata_log(config).await?;
        let mut has_used_log_dir = identity.directory().is_some();
        for path in &config.log_dirs {
            // The broker reports a directory that it cannot use.
            has_used_log_dir |= log_dir_identity::check(path, config).await.is_ok_and(|it| it.directory().is_some());
        }
        let needs_identity = identity.directory().is_none();
        let directory_id = identity.directory().unwrap_or_else(|| Uuid::from_bytes(random_bytes()));
        let formatted_cluster_id = match identity {
            DirIdentity::Formatted { cluster } => Some(cluster),
            DirIdentity::Missing | DirIdentity::Existing(_) => None,
        };
        Ok(Self { directory_id, formatted_cluster_id, needs_identity, has_used_log_dir })
    }

    /// Leaves `meta.properties` to the broker, which uses the same directory.
    pub(super) fn share_with_broker(&mut self, directory_id: Uuid) {
        self.directory_id = directory_id;
        self.needs_identity = false;
    }
}

/// Runs a process that is only a controller until it is stopped or a fatal error occurs.
pub(super) async fn run_controller(start: ControllerStart, process: Process) -> Result<(), ServerError> {
    let security = NodeSecurity::load(&start.config.security, &start.registry).await?;
    let _reloading = security.watch_stores();
    let _rotating = security.watch_credentials(process.credentials);
    let stop = process.stop;
    super::version_check::check(&start.config).await?;
    let dir = MetadataDir::check(&start.config).await?;
    let _lock = log_dir::lock(&start.config.metadata_log_dir).await?;
    let running_controller: Rc<RefCell<Option<Controller>>> = Rc::default();
    let status = Rc::new(ControllerStatus { id: start.config.node_id, controller: running_controller.clone() });
    start_monitoring(&start.config, &security, start.registry.clone(), status)?;
    // A controller has no access to the object stores. Its brokers check them before they join.
    run_in_dir(start, security, dir, Box::pin(async { Ok(()) }), running_controller, stop).await
}

/// Runs the controller in a directory that the caller has locked.
pub(super) async fn run_in_dir(
    mut start: ControllerStart,
    security: NodeSecurity,
    dir: MetadataDir,
    founding_check: FoundingCheck,
    running_controller: Rc<RefCell<Option<Controller>>>,
    stop: Signal,
) -> Result<(), ServerError> {
    if dir.formatted_cluster_id.is_some() {
        Arc::make_mut(&mut start.config).cluster_id = dir.formatted_cluster_id;
    }
    if dir.needs_identity {
        let config = start.config.clone();
        let controller = running_controller.clone();
        let write = log_dir_identity::write_controller_identity(config, dir.directory_id, controller);
        spawn(TaskPriority::Background, write).detach();
    }
    sakia_controller::server::run(ControllerProcess {
        config: start.config,
        security,
        directory_id: dir.directory_id,
        has_used_log_dir: dir.has_used_log_dir,
        founding_check,
        registry: start.registry,
        running_controller,
        stop,
    })
    .await
    .map_err(ServerError::Controller)
}
