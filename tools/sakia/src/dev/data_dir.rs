//! Claims, locks and resets the data directory of `sakia dev`.
//!
//! Nothing is ever written to or deleted from a directory that contains files that `sakia dev` did not create.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};

use super::layout::Layout;
use sakia_cli::error::CliError;

/// The content of `dev.lock`, which marks a directory as owned by `sakia dev`.
const OWNER_MARKER: &str = "this directory belongs to `sakia dev`; --fresh deletes the cluster's data\n";

/// Claims the data directory and locks it until the returned file is dropped.
pub(super) fn claim(layout: &Layout) -> Result<File, CliError> {
    let dir = layout.data.display();
    let to_error = |error: io::Error| CliError::invalid(format!("data directory {dir}: {error}"));
    fs::create_dir_all(&layout.data).map_err(to_error)?;
    if !is_ours(layout).map_err(to_error)? {
        return Err(CliError::invalid(format!(
            "{dir} contains files that `sakia dev` did not create; pass a new or empty directory with \
                 --data"
        )));
    }
    // An earlier release has let all users read the files. A mount point may belong to another user, and stays so.
    let _ = sakia_io::permissions::make_tree_private(&layout.data);
    let path = layout.lock_file();
    let mut lock = OpenOptions::new().write(true).create(true).truncate(false).open(path).map_err(to_error)?;
    match lock.try_lock() {
        Ok(()) => lock.write_all(OWNER_MARKER.as_bytes()).map(|()| lock).map_err(to_error),
        Err(TryLockError::WouldBlock) => {
            Err(CliError::invalid(format!("another `sakia dev` is running with data directory {dir}")))
        }
        Err(TryLockError::Error(error)) => Err(to_error(error)),
    }
}

/// Returns whether the directory is marked or empty.
fn is_ours(layout: &Layout) -> io::Result<bool> {
    let lock = layout.lock_file();
    if fs::read(&lock).is_ok_and(|bytes| bytes == OWNER_MARKER.as_bytes()) {
        return Ok(true);
    }
    for entry in fs::read_dir(&layout.data)? {
        if entry?.path() != lock {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Deletes the files that earlier runs created, and nothing else.
pub(super) fn reset(layout: &Layout) -> Result<(), CliError> {
    for path in layout.persistent_paths() {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(CliError::invalid(format!("cannot delete {}: {error}", path.display())));
        }
    }
    Ok(())
}
