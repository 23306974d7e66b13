//! Errors that stop a broker or controller process.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use sakia_config::Listener;
use sakia_log::checkpoint::LogDirRole;
use sakia_network::node_security::NodeSecurityError;
use sakia_protocol::ids::BrokerId;

#[derive(Debug, thiserror::Error)]
pub(super) enum ServerError {
    #[error("log directory {} is in use by another process, or is listed twice in log.dirs", path.display())]
    LogDirLocked { path: PathBuf },
    #[error("failed to open log directory {}: {source}; check log.dirs and the directory's permissions", path.display())]
    OpenLogDir { path: PathBuf, source: io::Error },
    #[error("failed to read log directory {}: {source}", path.display())]
    ReadLogDir { path: PathBuf, source: io::Error },
    #[error("log directory {} belongs to a controller, not to a broker; check log.dirs and process.roles", path.display())]
    LogDirOfController { path: PathBuf },
    #[error(
        "log directory {} belongs to node {owner} ({}), not to node {node} ({}); check node.id and log.dirs",
        path.display(), owner_role.name(), role.name()
    )]
    LogDirOfOtherNode { path: PathBuf, owner: BrokerId, owner_role: LogDirRole, node: BrokerId, role: LogDirRole },
    #[error(
        "log directory {} belongs to cluster {owner}, but cluster.id (or CLUSTER_ID) is {configured}; correct or \
         remove that setting",
        path.display()
    )]
    LogDirOfOtherCluster { path: PathBuf, owner: String, configured: String },
    #[error(
        "log directory {} contains data of Apache Kafka, which Sakia cannot take over and has not changed; use an \
         empty directory, and copy the records as docs/MIGRATING.md describes",
        path.display()
    )]
    LogDirOfKafka { path: PathBuf },
    #[error("{0}. A later release has written this metadata; start that release. No file was changed")]
    UnsupportedMetadata(sakia_controller::UnsupportedMetadata),
    #[error(
        "{0}. Start the release that has written it. No file was changed. If this is a text file and no later \
         release has run here, its version number is corrupt; correct it"
    )]
    UnsupportedFile(sakia_log::UnsupportedFile),
    #[error(
        "log directory {} contains a metadata log, but is not metadata.log.dir, which defaults to the first of \
         log.dirs; set that key to it",
        path.display()
    )]
    MisplacedMetadataLog { path: PathBuf },
    #[error("log directory {} contains the metadata log and has failed; see the preceding error", path.display())]
    MetadataLogDirFailed { path: PathBuf },
    #[error(
        "log directories {} and {} have the same directory.id, so they are the same directory or copies of each \
         other; remove one of them from log.dirs",
        first.display(), second.display()
    )]
    DuplicateLogDir { first: PathBuf, second: PathBuf },
    #[error("log directories {} and {} belong to different clusters; remove one from log.dirs", first.display(), second.display())]
    LogDirsOfDifferentClusters { first: PathBuf, second: PathBuf },
    #[error(
        "partition {partition} has a log in both {} and {}, and either may have the latest records; move the outdated \
         one out of its log directory. Run `sakia log dump` on the last segment of each: the outdated log ends with \
         the lower leader epoch, even if it is longer",
        first.display(), second.display()
    )]
    DuplicatePartition { partition: String, first: PathBuf, second: PathBuf },
    #[error("every log directory failed before all logs were closed; see the preceding error")]
    LogDirFailed,
    #[error("the host of listener {0} is not an IP address")]
    InvalidListenerHost(Listener),
    #[error("failed to start the HTTP server on {address}: {source}; check http.host and http.port")]
    Http { address: SocketAddr, source: io::Error },
    #[error("failed to start thread {name}: {source}")]
    SpawnThread { name: String, source: io::Error },
    #[error("stopping the broker after a fatal error; see the preceding error")]
    Fatal,
    #[error(transparent)]
    Security(#[from] NodeSecurityError),
    #[error(transparent)]
    Controller(sakia_controller::server::ControllerError),
}
