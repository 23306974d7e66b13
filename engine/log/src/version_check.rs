//! Finds files of a later release in a log directory, before a starting node changes anything.
//!
//! Recovery rebuilds a state file that it cannot parse, which would destroy what the later release needs. Corruption
//! and I/O errors are left to recovery.

use std::path::{Path, PathBuf};

use sakia_io::{TaskPriority, fs, try_join_bounded};
use sakia_protocol::epoch_cache::EPOCH_FILE;

use crate::backfill::BACKFILL_FILE;
use crate::checkpoint::{
    CLEAN_SHUTDOWN_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, META_FILE, METADATA_SEEN_FILE, PARTITION_FILE,
    RECOVERY_POINT_FILE,
};
use crate::cleaner::checkpoint::CLEANER_CHECKPOINT_FILE;
use crate::future_log::MOVE_CHECKPOINT_FILE;
use crate::journal::{self, FENCE_FILE};
use crate::log_dir::partitions;
use crate::segments::LOG_START_OFFSET_FILE;

/// The number of partition directories that are checked at once.
const CONCURRENT_CHECKS_MAX: usize = 64;

/// The name of a text file, the text that precedes its version on a line, and the version that this release writes.
type TextFormat = (&'static str, &'static str, u16);

const LOG_DIR_FILES: &[TextFormat] = &[
    (META_FILE, "version=", 1),
    (METADATA_SEEN_FILE, "version=", 1),
    (CLEAN_SHUTDOWN_FILE, "{\"version\":", 0),
    (RECOVERY_POINT_FILE, "", 0),
    (HIGH_WATERMARK_FILE, "", 0),
    (LOG_START_FILE, "", 0),
];

const PARTITION_FILES: &[TextFormat] = &[
    (PARTITION_FILE, "version: ", 0),
    (EPOCH_FILE, "", 0),
    (LOG_START_OFFSET_FILE, "", 0),
    (CLEANER_CHECKPOINT_FILE, "", 0),
    (BACKFILL_FILE, "", 0),
    (FENCE_FILE, "", 0),
    (MOVE_CHECKPOINT_FILE, "", 0),
];

/// A file in a format that this release does not know.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} has version {version}, but this release supports only the versions up to {supported}", path.display())]
pub struct UnsupportedFile {
    pub path: PathBuf,
    pub version: u16,
    pub supported: u16,
}

/// Checks the versions of the state files and the journals in `log_dir`, which need not exist. Writes nothing.
///
/// # Errors
/// The first file that has a later version.
pub async fn check_versions(log_dir: &Path) -> Result<(), UnsupportedFile> {
    check_text_files(log_dir.to_owned(), LOG_DIR_FILES).await?;
    journal::check_versions(log_dir).await?;
    let dirs = partitions(log_dir).await.unwrap_or_default();
    let checks = dirs.iter().map(|partition| check_text_files(log_dir.join(partition.name()), PARTITION_FILES));
    try_join_bounded(TaskPriority::Foreground, CONCURRENT_CHECKS_MAX, checks).await
}

async fn check_text_files(dir: PathBuf, formats: &'static [TextFormat]) -> Result<(), UnsupportedFile> {
    for &(name, prefix, supported) in formats {
        let path = dir.join(name);
        let Ok(bytes) = fs::read_file(&path).await else { continue };
        if let Some(version) = parse_version(&bytes, prefix).filter(|version| *version > supported) {
            return Err(UnsupportedFile { path, version, supported });
        }
    }
    Ok(())
}

/// Parses the number on the first line that starts with `prefix`. The rest of the file may be in any format.
fn parse_version(bytes: &[u8], prefix: &str) -> Option<u16> {
    let line = bytes.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(prefix.as_bytes()))?;
    str::from_utf8(line.split(|byte| b",}".contains(byte)).next()?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_found_whatever_follows_it_and_garbage_has_none() {
        assert_eq!(parse_version(b"3\n\xff\x00", ""), Some(3));
        assert_eq!(parse_version(b"#comment\nnode.id=1\nversion=2\n", "version="), Some(2));
        assert_eq!(parse_version(b"{\"version\":1,\"brokerEpoch\":4}", "{\"version\":"), Some(1));
        for garbage in [&b""[..], b"\n1\n", b"1x\n", b"-1\n", b"\x00\x00", b"99999999\n"] {
            assert_eq!(parse_version(garbage, ""), None, "{garbage:?}");
        }
    }
}
