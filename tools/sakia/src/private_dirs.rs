//! Takes the access to existing log directories away from the other users of the machine.
//!
//! An operator or an earlier release may have created them with mode 0755. `log.dirs` can also name a directory that
//! other programs use, such as `/tmp`, so only what belongs to a node is changed.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sakia_controller::server::METADATA_LOG_DIR;
use sakia_io::permissions::{make_private, make_tree_private};
use sakia_log::checkpoint::{META_FILE, PARTITION_FILE};
use tracing::warn;

/// The mode bit of a directory that all users share.
const STICKY: u32 = 0o1000;

/// The directories of a node that have no ID in their names.
const FIXED_NAMES: [&str; 3] = [METADATA_LOG_DIR, "sakia-inventory", "remote-log-index-cache"];

pub(crate) fn apply(log_dirs: &[PathBuf]) {
    // The node itself reports a directory that is missing.
    for dir in log_dirs.iter().filter(|dir| dir.is_dir()) {
        if let Err(error) = make_log_dir_private(dir) {
            warn!(log_dir = %dir.display(), %error, "failed to make the log directory private; run `chmod -R go=` on it");
        }
    }
}

fn make_log_dir_private(dir: &Path) -> io::Result<()> {
    let mut own_dirs = Vec::new();
    let mut files = Vec::new();
    let mut is_shared = fs::metadata(dir)?.permissions().mode() & STICKY != 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if !entry.file_type()?.is_dir() {
            files.push(entry.path());
        } else if name.to_str().is_some_and(|name| is_node_dir(name, &entry.path())) {
            own_dirs.push(entry.path());
        } else if name != "lost+found" {
            is_shared = true;
        }
    }
    // If no node has run here, the files are those of another program.
    is_shared |= own_dirs.is_empty() && !files.is_empty() && !dir.join(META_FILE).exists();
    let mut result = Ok(());
    for path in own_dirs.iter().chain(files.iter().filter(|_| !is_shared)) {
        result = result.and(make_tree_private(path));
    }
    if is_shared {
        return result;
    }
    match make_private(dir) {
        // A mount point often belongs to root. Other users then see only the names in it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => result,
        changed => result.and(changed),
    }
}

/// The name of a partition directory proves nothing, because `postgres-16` is one too.
fn is_node_dir(name: &str, path: &Path) -> bool {
    let id = name.strip_prefix("journal.").or_else(|| name.strip_prefix("segments."));
    let has_id = id.and_then(|id| id.get(..16)).is_some_and(|id| u64::from_str_radix(id, 16).is_ok());
    has_id || FIXED_NAMES.contains(&name) || path.join(PARTITION_FILE).exists()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_files_of_a_node_become_private() {
        let root = std::env::temp_dir().join(format!("sakia-private-dirs-{}", std::process::id()));
        let entries = [
            ("own/", 0o700),
            ("own/meta.properties", 0o600),
            ("own/__cluster_metadata-0/", 0o700),
            ("own/__cluster_metadata-0/1.log", 0o600),
            ("shared/", 0o755),
            ("shared/notes", 0o644),
            ("shared/www/", 0o755),
            ("shared/www/index.html", 0o644),
            ("shared/postgres-16/", 0o755),
            ("shared/sakia-0.1.0/", 0o755),
            ("shared/journal.old/", 0o755),
            ("shared/journal.0102030405060708/", 0o700),
            ("shared/orders-0.1f-stray/", 0o700),
            ("shared/orders-0.1f-stray/partition.metadata", 0o600),
            ("unused/", 0o755),
            ("unused/notes", 0o644),
        ];
        for (name, _) in entries {
            let path = root.join(name);
            let is_dir = name.ends_with('/');
            if is_dir { fs::create_dir_all(&path) } else { fs::write(&path, "") }.unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(if is_dir { 0o755 } else { 0o644 })).unwrap();
        }
        symlink(root.join("shared/www"), root.join("own/link")).unwrap();
        apply(&[root.join("own"), root.join("shared"), root.join("unused"), root.join("missing")]);
        let modes =
            entries.map(|(name, _)| (name, fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o777));
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(modes, entries);
    }
}
