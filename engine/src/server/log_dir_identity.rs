//! The identity of a log directory, which is stored in `meta.properties`.
//!
//! The identity is checked before anything in the directory is modified. It is written once the cluster id is known: by
//! [`crate::cluster`] when a broker registers, and by this module for a controller. A controller's directory without
//! the file is recognized by its metadata log.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_controller::Controller;
use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::{fs, random_bytes, sleep};
use sakia_log::checkpoint::{LogDirRole, MetaProperties};
use sakia_protocol::ids::{BrokerId, Uuid};
use tracing::warn;

use super::error::ServerError;

/// Interval between checks for the cluster id in the controller's metadata image.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks that the log directory belongs to this node and role, and returns its identity if it has one.
pub(super) async fn check(dir: &Path, node: BrokerId, role: LogDirRole) -> Result<Option<MetaProperties>, ServerError> {
    let unreadable = |source| ServerError::ReadLogDir { path: dir.to_owned(), source };
    let Some(identity) = MetaProperties::read(dir).await.map_err(unreadable)? else {
        let has_metadata_log = fs::exists(&dir.join(METADATA_LOG_DIR)).await.map_err(unreadable)?;
        if has_metadata_log && role == LogDirRole::Broker {
            return Err(ServerError::LogDirOfController { path: dir.to_owned() });
        }
        return Ok(None);
    };
    if identity.node != node || identity.role != role {
        return Err(ServerError::LogDirOfOtherNode {
            path: dir.to_owned(),
            owner: identity.node,
            owner_role: identity.role,
            node,
            role,
        });
    }
    Ok(Some(identity))
}

/// Writes a controller's `meta.properties` once its metadata log contains the cluster id.
///
/// A failure is only logged, and the next start tries again. The file guards against misconfiguration, and the
/// controller does not depend on it.
pub(super) async fn write_controller_identity(
    config: Arc<BrokerConfig>,
    running_controller: Rc<RefCell<Option<Controller>>>,
) {
    let cluster = loop {
        let controller = running_controller.borrow().clone();
        match controller.as_ref().map(Controller::image) {
            Some(image) if !image.cluster_id.is_empty() => break image.cluster_id.clone(),
            _ => sleep(POLL_INTERVAL).await,
        }
    };
    let directory = Uuid::from_bytes(random_bytes());
    let identity = MetaProperties { node: config.node_id, role: LogDirRole::Controller, cluster, directory };
    if let Err(error) = identity.write(&config.log_dirs[0]).await {
        warn!(log_dir = %config.log_dirs[0].display(), %error, "failed to write meta.properties");
    }
}
