//! File system operations that several parts of the crate share.

use std::io;
use std::path::Path;

use sakia_io::fs;

/// Creates a directory and syncs its parent. Otherwise a power loss could remove the directory along with the files
/// synced inside it.
pub(crate) async fn create_dir_durably(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir).await?;
    sync_parent_dir(dir).await
}

pub(crate) async fn sync_parent_dir(dir: &Path) -> io::Result<()> {
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => fs::sync_dir(parent).await,
        _ => Ok(()),
    }
}

pub(crate) async fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the contents of a file, or `None` if it does not exist.
pub(crate) async fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read_file(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Reads and decodes a file. Returns `None` if it is missing or corrupt, and logs corruption.
pub(crate) async fn read_or_warn<T, E: std::fmt::Display>(
    path: &Path,
    decode: impl FnOnce(&[u8]) -> Result<T, E>,
) -> io::Result<Option<T>> {
    let Some(bytes) = read_if_exists(path).await? else { return Ok(None) };
    Ok(decode_or_warn(path, &bytes, decode))
}

/// Decodes the contents of the file at `path`. Returns `None` if it is corrupt, and logs that.
pub(crate) fn decode_or_warn<T, E: std::fmt::Display>(
    path: &Path,
    bytes: &[u8],
    decode: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Option<T> {
    ok_or_warn(path, decode(bytes))
}

/// Returns the decoded contents of the file at `path`, or logs that it is corrupt.
pub(crate) fn ok_or_warn<T, E: std::fmt::Display>(path: &Path, decoded: Result<T, E>) -> Option<T> {
    let decoded = decoded.inspect_err(|parse_error| {
        tracing::warn!(file = %path.display(), %parse_error, "state file is corrupt; rebuilding it");
    });
    decoded.ok()
}
