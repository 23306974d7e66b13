//! Writes the clean shutdown marker.

use std::io;
use std::path::Path;

use sakia_log::checkpoint::CleanShutdownMarker;
use sakia_protocol::ids::BrokerEpoch;

/// Records in the log directory that `broker_epoch`, as returned by [`super::run`], shut down cleanly (R3).
///
/// Call this last, after every log in the directory has been closed. It may run on any shard.
///
/// # Errors
/// Returns the I/O error if the marker cannot be written. The next start is then treated as an unclean restart.
pub async fn write_clean_shutdown_marker(log_dir: &Path, broker_epoch: Option<BrokerEpoch>) -> io::Result<()> {
    CleanShutdownMarker { broker_epoch }.write(log_dir).await
}
