//! Keeps the other users of a machine from reading records and secrets on its disks.
//!
//! New files get their mode from the umask, so that no place that creates one can forget it. A default ACL on a
//! directory overrides the umask, which lets an operator share the files with a group. An existing file is therefore
//! changed only if all users have access to it, which is how earlier releases created it. The functions block.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const OTHERS: u32 = 0o007;
const GROUP_AND_OTHERS: u32 = 0o077;

/// Makes all files and directories that this process creates from now on accessible to its user only.
pub fn create_private_files() {
    crate::linux::set_umask(GROUP_AND_OTHERS);
}

/// Leaves a file or directory to its owner alone, if all users have access to it.
///
/// # Errors
/// Returns the OS error, such as `PermissionDenied` if another user owns it.
pub fn make_private(path: &Path) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    if !is_public(&metadata) {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(metadata.permissions().mode() & !GROUP_AND_OTHERS))
}

/// Like [`make_private`], with all that is below `path`. It follows no symbolic links.
///
/// A directory is changed after its entries, and is not entered once it is private, so only the first call is slow.
///
/// # Errors
/// Returns the first OS error, after it has changed all that it can.
pub fn make_tree_private(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_symlink() || !is_public(&metadata) {
        return Ok(());
    }
    let mut result = Ok(());
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            result = result.and(entry.and_then(|entry| make_tree_private(&entry.path())));
        }
    }
    result.and(make_private(path))
}

fn is_public(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & OTHERS != 0
}
