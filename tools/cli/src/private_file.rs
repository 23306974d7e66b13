//! Writes files that contain secrets.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::error::CliError;

/// Replaces a file atomically with one that only its owner can access. Missing directories are created alike.
///
/// # Errors
/// Fails if a directory or the file cannot be written. An existing file is then unchanged.
pub fn write(path: &Path, text: &str) -> Result<(), CliError> {
    let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
    let replace = || {
        DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(Path::new(".")))?;
        // A new file cannot have been opened by another user while it had a wider mode.
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?.write_all(text.as_bytes())?;
        fs::rename(&temporary, path)
    };
    replace().map_err(|error| {
        let _ = fs::remove_file(&temporary);
        CliError::invalid(format!("cannot write {}: {error}", path.display()))
    })
}
