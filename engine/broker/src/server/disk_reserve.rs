//! The disk space that a log directory sets aside, and the decision when a full directory accepts writes again.
//!
//! The reserve is a preallocated file. It is deleted when the directory fills up, so that the logs can still write the
//! batches that they have accepted, and so that checkpoints and internal topics keep working. The directory accepts
//! writes once the file can be allocated again.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_io::fs::is_disk_full;
use sakia_io::{File, OpenOptions, fs, sleep};
use sakia_log::log_dir::{RESERVE_FILE, release_reserve};
use sakia_replica::shard::log_dir::LogDirState;
use tracing::{error, info, warn};

/// How often a full directory checks for free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const RESERVE_BYTES_MIN: u64 = 64 << 20;
const RESERVE_BYTES_MAX: u64 = 4 << 30;

/// Holds the reserve while the directory has space, and releases it while the directory is full. Never returns.
pub(super) async fn run(dir: &LogDirState, configured_bytes: Option<u64>) {
    let log_dir = dir.path.display();
    if !try_reserve(&dir.path, configured_bytes).await {
        dir.full.raise();
    }
    loop {
        update_spare_bytes(dir, configured_bytes).await;
        dir.full.wait().await;
        error!(
            %log_dir,
            "log directory is full; rejecting writes until space is available. Only records in tiered storage can be \
             evicted. Set remote.storage.enable=true on large topics and check `sakia tier status`, run `sakia cluster \
             rebalance`, or add space"
        );
        release(&dir.path).await;
        loop {
            update_spare_bytes(dir, configured_bytes).await;
            sleep(CHECK_INTERVAL).await;
            if try_reserve(&dir.path, configured_bytes).await {
                break;
            }
        }
        dir.full.clear();
        info!(%log_dir, "log directory has free space again; accepting writes");
    }
}

/// Returns the size of the reserve: by default about a thousandth of the file system, and at most an eighth of it.
fn reserve_bytes(total_bytes: u64, configured_bytes: Option<u64>) -> u64 {
    let default_bytes = (total_bytes / 1024).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
    configured_bytes.unwrap_or(default_bytes).min(total_bytes / 8)
}

/// Keeps the last quarter of the reserve for the writes that free space. Only half of the rest is offered at a time,
/// because a batch can take space in both the journal and its segment.
async fn update_spare_bytes(dir: &LogDirState, configured_bytes: Option<u64>) {
    if let Ok(space) = fs::disk_space(&dir.path).await {
        let kept_bytes = reserve_bytes(space.total_bytes, configured_bytes) / 4;
        dir.spare_bytes.store(space.usable_bytes.saturating_sub(kept_bytes) / 2, Ordering::Relaxed);
    }
}

/// Allocates the reserve, and returns `false` if the directory lacks the space for it.
async fn try_reserve(log_dir: &Path, configured_bytes: Option<u64>) -> bool {
    let error = match allocate(log_dir, configured_bytes).await {
        Ok(()) => return true,
        Err(error) => error,
    };
    if !is_disk_full(&error) {
        warn!(log_dir = %log_dir.display(), %error, "failed to reserve disk space; continuing without a reserve");
    }
    release(log_dir).await;
    !is_disk_full(&error)
}

async fn allocate(log_dir: &Path, configured_bytes: Option<u64>) -> io::Result<()> {
    let space = fs::disk_space(log_dir).await?;
    let bytes = reserve_bytes(space.total_bytes, configured_bytes);
    // An allocation that fails takes all remaining space for a moment, so check first. The margin keeps the directory
    // from filling up again with the first write.
    if space.usable_bytes < bytes + bytes / 4 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let options = OpenOptions { create: true, direct: false, write: true };
    File::open(&log_dir.join(RESERVE_FILE), options).await?.allocate(bytes).await
}

async fn release(log_dir: &Path) {
    if let Err(error) = release_reserve(log_dir).await {
        warn!(log_dir = %log_dir.display(), %error, "failed to release the reserved disk space");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_grows_with_the_file_system_within_limits() {
        let mebibytes = |total: u64| reserve_bytes(total << 20, None) >> 20;
        assert_eq!([64, 1 << 10, 1 << 20, 1 << 24].map(mebibytes), [8, 64, 1024, 4096]);
        assert_eq!([64, 1 << 20].map(|total| reserve_bytes(total, Some(16))), [8, 16]);
    }
}
