//! The identity of a log directory, which is stored in `meta.properties`.
//!
//! The identity is checked before anything in the directory is modified. It is written once the cluster id is known: by
//! [`crate::cluster`] when a broker registers, and by this module for a controller. A controller's directory without
//! the file is recognized by its metadata log.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::Settings;
use sakia_controller::Controller;
use sakia_controller::server::LOG_FOLDER;
use sakia_io::{fs, random_bytes, sleep};
use sakia_log::checkpoint::{FolderIdentity, FolderRole};
use sakia_protocol::ids::Uuid;
use tracing::warn;

use super::error::ServerError;

/// Interval between checks for the cluster id in the controller's metadata image.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks that the log directory belongs to this node and role, and returns its identity if it has one.
pub(super) async fn check(settings: &Settings, role: FolderRole) -> Result<Option<FolderIdentity>, ServerError> {
    let folder = &settings.folder;
    let unreadable = |source| ServerError::ReadLogDir { path: folder.clone(), source };
    let Some(identity) = FolderIdentity::read(folder).await.map_err(unreadable)? else {
        let has_metadata_log = fs::exists(&folder.join(LOG_FOLDER)).await.map_err(unreadable)?;
        if has_metadata_log && role == FolderRole::Broker {
            return Err(ServerError::LogDirOfController { path: folder.clone() });
        }
        return Ok(None);
    };
    if identity.node != settings.node_id || identity.role != role {
        return Err(ServerError::LogDirOfOtherNode {
            path: folder.clone(),
            owner: identity.node,
            owner_role: identity.role,
            node: settings.node_id,
            role,
        });
    }
    Ok(Some(identity))
}

/// Writes a controller's `meta.properties` once its metadata log contains the cluster id.
///
/// A failure is only logged, and the next start tries again. The file guards against misconfiguration, and the
/// controller does not depend on it.
pub(super) async fn write_controller_identity(settings: Arc<Settings>, opened: Rc<RefCell<Option<Controller>>>) {
    let cluster = loop {
        let controller = opened.borrow().clone();
        match controller.as_ref().map(Controller::image) {
            Some(image) if !image.cluster_id.is_empty() => break image.cluster_id.clone(),
            _ => sleep(POLL_INTERVAL).await,
        }
    };
    let directory = Uuid::from_bytes(random_bytes());
    let identity = FolderIdentity { node: settings.node_id, role: FolderRole::Controller, cluster, directory };
    if let Err(error) = identity.write(&settings.folder).await {
        warn!(log_dir = %settings.folder.display(), %error, "failed to write meta.properties");
    }
}
