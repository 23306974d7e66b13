//! Errors that stop a broker or controller process.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use sakia_log::checkpoint::LogDirRole;
use sakia_protocol::ids::BrokerId;

/// Why a process failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServerError {
    #[error("log directory {} is in use by another process, or is listed twice in log.dirs", path.display())]
    LogDirLocked { path: PathBuf },
    #[error("failed to open log directory {}: {source}", path.display())]
    OpenLogDir { path: PathBuf, source: io::Error },
    #[error("failed to read log directory {}: {source}", path.display())]
    ReadLogDir { path: PathBuf, source: io::Error },
    #[error("log directory {} belongs to a controller, not to a broker", path.display())]
    LogDirOfController { path: PathBuf },
    #[error(
        "log directory {} belongs to node {owner} ({}), not to node {node} ({})",
        path.display(), owner_role.name(), role.name()
    )]
    LogDirOfOtherNode { path: PathBuf, owner: BrokerId, owner_role: LogDirRole, node: BrokerId, role: LogDirRole },
    #[error(
        "log directories {} and {} have the same directory.id, so they are the same directory or copies of each \
         other; remove one of them from log.dirs",
        first.display(), second.display()
    )]
    DuplicateLogDir { first: PathBuf, second: PathBuf },
    #[error("log directories {} and {} belong to different clusters", first.display(), second.display())]
    LogDirsOfDifferentClusters { first: PathBuf, second: PathBuf },
    #[error(
        "partition {partition} has a log in both {} and {}; remove the outdated one",
        first.display(), second.display()
    )]
    DuplicatePartition { partition: String, first: PathBuf, second: PathBuf },
    #[error("every log directory failed before all logs were closed; see the preceding error")]
    LogDirFailed,
    #[error("listener {listener}: `{host}` is not an IP address; put host names in advertised.listeners")]
    InvalidListenerHost { listener: String, host: String },
    #[error("failed to start the HTTP server on {address}: {source}")]
    Http { address: SocketAddr, source: io::Error },
    #[error("failed to start thread {name}: {source}")]
    SpawnThread { name: String, source: io::Error },
    #[error("stopping the broker after a fatal error; see the preceding error")]
    Fatal,
    #[error(transparent)]
    Controller(sakia_controller::server::ControllerError),
}
