//! Whose a data folder is: looked at before anything in it is touched, written once the cluster is known.
//!
//! Path: a process starts → here → it takes the folder. A broker writes its own file when it is registered
//! (`control::broker`), a controller here: its cluster's id is in its log. A controller's folder of an older version has
//! no file; its log tells whose it is as far as the role goes, and the file is written.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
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

/// How long a look at the controller's image may wait for news, and the pause before it is open.
const LOOK: Duration = Duration::from_millis(100);

/// What the folder says of itself, if it is this process's or nobody's.
pub(super) async fn check(settings: &Settings, role: FolderRole) -> Result<Option<FolderIdentity>, String> {
    let folder = &settings.folder;
    let unreadable = |why: io::Error| format!("cannot read the data folder {}: {why}", folder.display());
    let Some(identity) = FolderIdentity::read(folder).await.map_err(unreadable)? else {
        let is_controllers = fs::exists(&folder.join(LOG_FOLDER)).await.map_err(unreadable)?;
        if is_controllers && role == FolderRole::Broker {
            return Err(format!("{} is the data folder of a controller, not of a broker", folder.display()));
        }
        return Ok(None);
    };
    if identity.node != settings.node_id || identity.role != role {
        return Err(format!(
            "{} is the data folder of node {} ({}), not of node {} ({})",
            folder.display(),
            identity.node,
            identity.role.name(),
            settings.node_id,
            role.name()
        ));
    }
    Ok(Some(identity))
}

/// Writes the file of a controller's folder that has none, once its log names the cluster. The next start tries again if
/// the disk refuses: the file guards against a mistake and holds nothing that the controller needs.
pub(super) async fn note_controller(settings: Arc<Settings>, opened: Rc<RefCell<Option<Controller>>>) {
    let cluster = loop {
        let controller = opened.borrow().clone();
        match controller.as_ref().map(Controller::image) {
            Some(image) if !image.cluster_id.is_empty() => break image.cluster_id.clone(),
            _ => sleep(LOOK).await,
        }
    };
    let directory = Uuid::from_bytes(random_bytes());
    let identity = FolderIdentity { node: settings.node_id, role: FolderRole::Controller, cluster, directory };
    let folder: &PathBuf = &settings.folder;
    if let Err(why) = identity.write(folder).await {
        warn!("meta.properties cannot be written in {}: {why}", folder.display());
    }
}
