//! Finds files of a later release in a log directory, before a starting node changes anything.
//!
//! A release raises the version in `meta.properties` before it writes any other file in a new format. The state files
//! that recovery can rebuild are therefore not checked, so that a wrong bit in one does not stop the node.

use std::path::{Path, PathBuf};

use sakia_io::fs;

use crate::checkpoint::{CLEAN_SHUTDOWN_FILE, META_FILE, METADATA_SEEN_FILE};
use crate::journal;

/// The name of each text file, the text that precedes its version on a line, and the version that this release writes.
const TEXT_FILES: [(&str, &str, u16); 3] =
    [(META_FILE, "version=", 1), (METADATA_SEEN_FILE, "version=", 1), (CLEAN_SHUTDOWN_FILE, "{\"version\":", 0)];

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
    for (name, prefix, supported) in TEXT_FILES {
        let path = log_dir.join(name);
        let Ok(bytes) = fs::read_file(&path).await else { continue };
        if let Some(version) = parse_version(&bytes, prefix).filter(|version| *version > supported) {
            return Err(UnsupportedFile { path, version, supported });
        }
    }
    journal::check_versions(log_dir).await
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
