//! The identity of a log directory, which is stored in `meta.properties`.
//!
//! The identity is checked before anything in the directory is modified. It is written once the cluster id is known: by
//! [`sakia_replica::cluster`] when a broker registers, and by this module for a controller. A controller's directory without
//! the file is recognized by its metadata log.
//!
//! Apache Kafka uses the same file names, so a directory in which Kafka has stored data is recognized and rejected.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::{BrokerConfig, ProcessRole};
use sakia_controller::Controller;
use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::{fs, sleep};
use sakia_log::checkpoint::{BOOT_ID_FILE, LogDirRole, META_FILE, METADATA_SEEN_FILE, MetaProperties};
use sakia_protocol::ids::Uuid;
use tracing::warn;

use super::error::ServerError;

/// Interval between checks for the cluster id in the controller's metadata image.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The file that `kafka-storage format` writes next to `meta.properties`.
const KAFKA_BOOTSTRAP_FILE: &str = "bootstrap.checkpoint";

/// Files that Kafka keeps in its metadata log's directory once it has run, and that Sakia never writes there.
const KAFKA_METADATA_FILES: [&str; 3] = ["quorum-state", "leader-epoch-checkpoint", "partition.metadata"];

/// What a log directory says about its owner.
pub(super) enum DirIdentity {
    /// The directory is new, or has lost its `meta.properties`.
    Missing,
    /// `kafka-storage format` has prepared the directory, and nothing has been stored in it. Sakia keeps the cluster id
    /// and treats the directory as new, so that a reformatted drive is never taken for the one that it replaces.
    Formatted { cluster: String },
    /// Sakia has used the directory.
    Existing(MetaProperties),
}

impl DirIdentity {
    pub(super) fn cluster(&self) -> Option<&String> {
        match self {
            Self::Missing => None,
            Self::Formatted { cluster } | Self::Existing(MetaProperties { cluster, .. }) => Some(cluster),
        }
    }

    pub(super) fn directory(&self) -> Option<Uuid> {
        match self {
            Self::Missing | Self::Formatted { .. } => None,
            Self::Existing(identity) => Some(identity.directory),
        }
    }
}

/// Checks that the log directory belongs to this node, its cluster and one of its roles, and returns its identity.
pub(super) async fn check(dir: &Path, config: &BrokerConfig) -> Result<DirIdentity, ServerError> {
    let path = dir.to_owned();
    let node = config.node_id;
    let unreadable = |source| ServerError::ReadLogDir { path: dir.to_owned(), source };
    let metadata_log = find_metadata_log(dir).await.map_err(unreadable)?;
    let is_formatted = is_formatted_by_kafka(dir).await.map_err(unreadable)?;
    if metadata_log == Some(Writer::Kafka) || (is_formatted && has_partitions(dir).await.map_err(unreadable)?) {
        return Err(ServerError::LogDirOfKafka { path });
    }
    let is_controller = config.has_role(ProcessRole::Controller);
    let Some(identity) = MetaProperties::read(dir).await.map_err(unreadable)? else {
        if metadata_log.is_some() && !is_controller {
            return Err(ServerError::LogDirOfController { path });
        }
        return Ok(DirIdentity::Missing);
    };
    let is_role_allowed = match identity.role {
        LogDirRole::Controller => is_controller,
        // Kafka records no role. A combined node's directory has the broker's, and the node may give up that role.
        LogDirRole::Broker => config.has_role(ProcessRole::Broker) || is_formatted || metadata_log.is_some(),
    };
    if identity.node != node || !is_role_allowed {
        let role = if config.has_role(ProcessRole::Broker) { LogDirRole::Broker } else { LogDirRole::Controller };
        let owner = identity.node;
        let owner_role = identity.role;
        return Err(ServerError::LogDirOfOtherNode { path, owner, owner_role, node, role });
    }
    if let Some(configured) = config.cluster_id.clone().filter(|configured| *configured != identity.cluster) {
        return Err(ServerError::LogDirOfOtherCluster { path, owner: identity.cluster, configured });
    }
    Ok(if is_formatted {
        DirIdentity::Formatted { cluster: identity.cluster }
    } else {
        DirIdentity::Existing(identity)
    })
}

/// Fails if a controller would start with an empty metadata log because `log.dirs` or `metadata.log.dir` has changed.
pub(super) async fn check_for_misplaced_metadata_log(config: &BrokerConfig) -> Result<(), ServerError> {
    for path in config.log_dirs.iter().filter(|path| **path != config.metadata_log_dir) {
        // An unreadable directory does not concern the controller, and a broker runs without it.
        if let Ok(Some(Writer::Sakia)) = find_metadata_log(path).await {
            return Err(ServerError::MisplacedMetadataLog { path: path.clone() });
        }
    }
    Ok(())
}

/// The program that has written a metadata log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    Kafka,
    Sakia,
}

/// Returns who has written the metadata log in a log directory. The snapshot that `kafka-storage format` leaves in its
/// place does not count as a log.
async fn find_metadata_log(dir: &Path) -> io::Result<Option<Writer>> {
    let path = dir.join(METADATA_LOG_DIR);
    if !fs::exists(&path).await? {
        return Ok(None);
    }
    let entries = fs::list_dir(&path).await?;
    if entries.iter().any(|entry| KAFKA_METADATA_FILES.contains(&entry.name.as_str())) {
        return Ok(Some(Writer::Kafka));
    }
    let is_segment = |name: &str| Path::new(name).extension().is_some_and(|extension| extension == "log");
    Ok(entries.iter().any(|entry| is_segment(&entry.name)).then_some(Writer::Sakia))
}

/// Returns whether `meta.properties` is Kafka's, and Sakia has not taken over the directory.
async fn is_formatted_by_kafka(dir: &Path) -> io::Result<bool> {
    let has = async |name: &str| fs::exists(&dir.join(name)).await;
    if !has(META_FILE).await? || has(METADATA_SEEN_FILE).await? {
        return Ok(false);
    }
    // Java begins a properties file with a comment. Sakia replaces that file, but leaves the bootstrap file in place.
    let has_comment = fs::read_file(&dir.join(META_FILE)).await?.starts_with(b"#");
    Ok(has_comment || (has(KAFKA_BOOTSTRAP_FILE).await? && !has(BOOT_ID_FILE).await?))
}

async fn has_partitions(dir: &Path) -> io::Result<bool> {
    Ok(sakia_log::log_dir::partitions(dir).await?.iter().any(|partition| partition.name() != METADATA_LOG_DIR))
}

/// Writes a controller's `meta.properties` once it knows the cluster id.
///
/// A failure is only logged, and the next start tries again. The file guards against misconfiguration, and the
/// controller does not depend on it.
pub(super) async fn write_controller_identity(
    config: Arc<BrokerConfig>,
    directory: Uuid,
    running_controller: Rc<RefCell<Option<Controller>>>,
) {
    let cluster = loop {
        let controller = running_controller.borrow().clone();
        match controller.as_ref().and_then(Controller::cluster_id) {
            Some(cluster_id) => break cluster_id,
            None => sleep(POLL_INTERVAL).await,
        }
    };
    let identity = MetaProperties { node: config.node_id, role: LogDirRole::Controller, cluster, directory };
    if let Err(error) = identity.write(&config.metadata_log_dir).await {
        warn!(log_dir = %config.metadata_log_dir.display(), %error, "failed to write meta.properties");
    }
}
