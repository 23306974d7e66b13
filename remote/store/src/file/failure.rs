//! Maps file system errors to [`StoreError`]s with advice for the operator.
//!
//! The mapping depends on how far a PUT has progressed. An error before the file is published under the object's name
//! means that nothing changed. An error after that point means that the outcome is unknown, because a failing volume
//! may or may not retain the name.

use std::io;
use std::path::Path;

use sakia_remote::request::StoreError;

/// Maps an error that occurred before the object was published.
pub(super) fn before_publish(error: &io::Error, path: &Path) -> StoreError {
    let reason = describe(error, path);
    if is_permanent(error) { StoreError::Rejected { reason } } else { StoreError::Transient { reason } }
}

/// Maps an error of the `link` or `rename` call that publishes the object. Only some errors prove that the call had no
/// effect.
pub(super) fn during_publish(error: &io::Error, path: &Path) -> StoreError {
    let had_no_effect =
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::NotFound);
    if had_no_effect || is_permanent(error) { before_publish(error, path) } else { after_publish(error, path) }
}

/// Maps an error that occurred after the object was, or may have been, published.
pub(super) fn after_publish(error: &io::Error, path: &Path) -> StoreError {
    StoreError::Unknown { reason: describe(error, path), timed_out: false }
}

fn describe(error: &io::Error, path: &Path) -> String {
    format!("{}: {error}{}", path.display(), advice(error))
}

/// Maps an error of a read-only operation.
pub(super) fn during_read(error: &io::Error, path: &Path) -> StoreError {
    match error.kind() {
        io::ErrorKind::NotFound => StoreError::NotFound,
        _ => before_publish(error, path),
    }
}

/// Returns whether the file system does not support the operation. Some file systems, such as FAT, report this as
/// `EPERM`; missing permissions are `EACCES`.
pub(super) fn is_not_supported(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported || error.raw_os_error() == Some(libc::EPERM)
}

/// Returns whether the error is caused by permissions or configuration, so that a retry will not help.
fn is_permanent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | InvalidFilename | NotADirectory)
}

/// Returns advice for the operator as a suffix for the error message, or an empty string.
pub(super) fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free up space on the volume, enlarge it, or lower remote.wal.retention.ms"
        }
        io::ErrorKind::PermissionDenied => {
            "; give the broker's user write access (chown, or the permissions of the share)"
        }
        io::ErrorKind::ReadOnlyFilesystem => "; remount the volume as writable",
        io::ErrorKind::NotFound => "; mount the volume and create the directory on it with mkdir",
        io::ErrorKind::StaleNetworkFileHandle => "; remount the volume",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(number: i32) -> io::Error {
        io::Error::from_raw_os_error(number)
    }

    fn path() -> &'static Path {
        Path::new("/v/x")
    }

    #[test]
    fn errors_include_path_and_operator_advice() {
        let cases = [
            (libc::ENOSPC, "free up space"),
            (libc::EDQUOT, "free up space"),
            (libc::EACCES, "chown"),
            (libc::EROFS, "writable"),
            (libc::ENOENT, "mount the volume"),
        ];
        for (number, part) in cases {
            let message = before_publish(&error(number), path()).to_string();
            assert!(message.contains(part) && message.contains("/v/x"), "{number}: {message}");
        }
    }

    #[test]
    fn full_volume_is_retried_and_permission_error_is_not() {
        for map_error in [before_publish, during_publish] {
            assert!(matches!(map_error(&error(libc::ENOSPC), path()), StoreError::Transient { .. }));
            assert!(matches!(map_error(&error(libc::EACCES), path()), StoreError::Rejected { .. }));
            assert!(matches!(map_error(&error(libc::EROFS), path()), StoreError::Rejected { .. }));
        }
        assert!(matches!(before_publish(&error(libc::EIO), path()), StoreError::Transient { .. }));
    }

    #[test]
    fn io_error_during_or_after_publish_has_unknown_outcome() {
        for number in [libc::EIO, libc::ESTALE, libc::ETIMEDOUT] {
            assert!(matches!(during_publish(&error(number), path()), StoreError::Unknown { .. }), "{number}");
        }
        for number in [libc::EIO, libc::ENOSPC, libc::EACCES] {
            assert!(matches!(after_publish(&error(number), path()), StoreError::Unknown { .. }), "{number}");
        }
    }

    #[test]
    fn distinguishes_unsupported_links_from_permission_error() {
        for number in [libc::EPERM, libc::EOPNOTSUPP, libc::ENOSYS] {
            assert!(is_not_supported(&error(number)), "{number}");
        }
        assert!(!is_not_supported(&error(libc::EACCES)));
    }
}
