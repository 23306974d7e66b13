//! Path-based file system operations: atomic replacement of small files, directory listing and syncing, and locks.
//!
//! Every call runs on the blocking pool, so none of them belongs on the data path. A call that finds no free file
//! descriptor waits for one. Errors are those of the operating system, as with `std::fs`.

use std::io;
use std::path::{Path, PathBuf};

use crate::driver::{FsCall, FsResponse, Handle, Op, Outcome, Persistence};
use crate::executor::current;
use crate::operation::submit;
use crate::shortages::{WaitFor, retry_while_exhausted};
use crate::user_file;

/// The suffix of the temporary file that [`replace_file`] writes. A file with this suffix at startup is left over from
/// a crash.
pub const TEMP_FILE_SUFFIX: &str = ".new";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    pub name: String,
    pub is_dir: bool,
    /// The file size in bytes, or 0 for a directory.
    pub len: u64,
    /// The time of a file's last modification, in milliseconds since the Unix epoch, or 0 for a directory.
    pub modified_ms: i64,
}

/// The size and the free space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    /// The space that is used or usable. `df` takes its percentage from the same sum.
    pub total_bytes: u64,
    /// The free space that is available to an unprivileged process.
    pub usable_bytes: u64,
    /// The free space that only privileged processes can use. It can be most of a thinly provisioned volume.
    pub reserved_bytes: u64,
}

impl DiskSpace {
    /// Takes the three sizes of `statvfs`: `free_bytes` includes the reserved space, and `usable_bytes` does not.
    pub fn new(size_bytes: u64, free_bytes: u64, usable_bytes: u64) -> Self {
        let reserved_bytes = free_bytes.saturating_sub(usable_bytes);
        Self { total_bytes: size_bytes.saturating_sub(reserved_bytes), usable_bytes, reserved_bytes }
    }

    /// Returns the size of the file system, as Kafka reports it.
    pub fn size_bytes(self) -> u64 {
        self.total_bytes.saturating_add(self.reserved_bytes)
    }
}

/// An exclusive lock on a directory, released when dropped.
pub struct DirLock {
    _handle: Handle,
}

/// Returns whether the file system or the user's quota has no space left.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

async fn call(call: FsCall) -> io::Result<FsResponse> {
    let attempt = || async {
        match submit(Op::Fs(call.clone())).await {
            Outcome::Fs(response) => response,
            _ => unreachable!("file system call must complete with Outcome::Fs"),
        }
    };
    let resources = match call {
        FsCall::ReadFile(..) | FsCall::ReplaceFile(..) | FsCall::SyncFileSystem(_) => WaitFor::Descriptor,
        _ => WaitFor::DescriptorOrMemory,
    };
    retry_while_exhausted(resources, Some(call.path()), attempt).await
}

async fn call_expecting_done(request: FsCall) -> io::Result<()> {
    match call(request).await? {
        FsResponse::Done => Ok(()),
        other => unreachable!("expected Done, got {other:?}"),
    }
}

/// # Errors
/// Returns the OS error, such as `NotFound`. `ENOMEM` is returned without a retry.
pub async fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read(path, None).await
}

/// Like [`user_file::read`], for a shard.
///
/// # Errors
/// Returns the errors of [`read_file`], or `FileTooLarge`.
pub async fn read_user_file(path: &Path) -> io::Result<Vec<u8>> {
    read(path, Some(user_file::FILE_BYTES_MAX)).await
}

async fn read(path: &Path, bytes_max: Option<u64>) -> io::Result<Vec<u8>> {
    match call(FsCall::ReadFile(path.to_owned(), bytes_max)).await? {
        FsResponse::Content(content) => Ok(content),
        other => unreachable!("expected Content, got {other:?}"),
    }
}

/// Replaces a file atomically and durably: writes `<name>.new`, syncs it, renames it and syncs the directory.
///
/// # Errors
/// Returns the OS error of the step that failed. The file then has either its old or its new content.
pub async fn replace_file(path: &Path, content: Vec<u8>) -> io::Result<()> {
    call_expecting_done(FsCall::ReplaceFile(path.to_owned(), content.into(), Persistence::Immediate)).await
}

/// Like [`replace_file`], but a power loss within the next seconds may restore an earlier content.
///
/// The new content reaches the drive before the rename, but the drive is not asked to flush its cache. Some drives
/// complete no other write during a flush.
///
/// # Errors
/// Returns the same errors as [`replace_file`].
pub async fn replace_file_without_flush(path: &Path, content: Vec<u8>) -> io::Result<()> {
    call_expecting_done(FsCall::ReplaceFile(path.to_owned(), content.into(), Persistence::Deferred)).await
}

/// Returns the path of the temporary file that [`replace_file`] writes.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMP_FILE_SUFFIX);
    PathBuf::from(name)
}

/// Renames `from` to `to`, replacing `to` if it exists. The rename is durable after [`sync_dir`] on both parent
/// directories.
///
/// # Errors
/// Returns the OS error, such as `NotFound` if `from` or the parent directory of `to` does not exist.
pub async fn rename(from: &Path, to: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::Rename { from: from.to_owned(), to: to.to_owned() }).await
}

/// Removes a small file. A large one would occupy a thread that writes depend on, so move it into a directory for
/// [`remove_dir_all`] instead.
///
/// # Errors
/// Returns the OS error, such as `NotFound` if the file does not exist.
pub async fn remove_file(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::RemoveFile(path.to_owned())).await
}

/// Removes a directory and its contents, on threads that only delete. A shard that stops does not wait for the call.
///
/// # Errors
/// Returns the OS error. Some entries may already have been removed.
pub async fn remove_dir_all(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::RemoveDirAll(path.to_owned())).await
}

/// Creates a directory and its missing parents. An existing directory is not an error.
///
/// # Errors
/// Returns the OS error if a directory cannot be created. Some of its parents may already have been created.
pub async fn create_dir_all(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::CreateDirAll(path.to_owned())).await
}

/// Lists a directory, sorted by name.
///
/// # Errors
/// Returns the OS error, or `InvalidData` if a name is not UTF-8.
pub async fn list_dir(path: &Path) -> io::Result<Vec<DirEntry>> {
    match call(FsCall::ListDir(path.to_owned())).await? {
        FsResponse::Entries(entries) => Ok(entries),
        other => unreachable!("expected Entries, got {other:?}"),
    }
}

/// Makes the directory's entries durable.
///
/// # Errors
/// Returns the OS error if the directory cannot be opened or synced. Changes to its entries may then be lost in a
/// crash.
pub async fn sync_dir(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::SyncDir(path.to_owned())).await
}

/// Like [`sync_dir`], for a caller that syncs again and again. It takes no thread that writes depend on, but may queue
/// behind many calls of [`replace_file`].
///
/// # Errors
/// Returns the same errors as [`sync_dir`].
pub async fn sync_dir_as_housekeeping(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::SyncDirAsHousekeeping(path.to_owned())).await
}

/// Makes all files and directory entries below `path` durable, by syncing the whole file system that holds it.
///
/// This is much faster than syncing thousands of files, but also waits for the dirty pages of other programs.
///
/// # Errors
/// Returns the OS error if `path` cannot be opened, or if a write to the file system has failed.
pub async fn sync_file_system(path: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::SyncFileSystem(path.to_owned())).await
}

/// # Errors
/// Returns the OS error if the existence cannot be determined, for example because a parent is not searchable.
pub async fn exists(path: &Path) -> io::Result<bool> {
    match call(FsCall::Exists(path.to_owned())).await? {
        FsResponse::Exists(exists) => Ok(exists),
        other => unreachable!("expected Exists, got {other:?}"),
    }
}

/// Returns the size and the free space of the file system that holds `path`.
///
/// # Errors
/// Returns the OS error, such as `NotFound` if `path` does not exist.
pub async fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    match call(FsCall::Space(path.to_owned())).await? {
        FsResponse::Space(space) => Ok(space),
        other => unreachable!("expected Space, got {other:?}"),
    }
}

/// Locks a directory for this process by locking its `.lock` file.
///
/// # Errors
/// Returns `WouldBlock` if the lock is already held, or the OS error if the lock file cannot be opened.
pub async fn lock(dir: &Path) -> io::Result<DirLock> {
    match call(FsCall::Lock(dir.to_owned())).await? {
        FsResponse::Locked(number) => Ok(DirLock { _handle: Handle::new(number, &current()) }),
        other => unreachable!("expected Locked, got {other:?}"),
    }
}

/// Leaves a mark on a locked directory that outlives the process, but exists only in the kernel's memory.
///
/// The mark disappears together with the page cache of the file system: when it is unmounted, or the machine reboots.
/// A copy of the directory does not have it. Unlike a mount ID, it is the same in every mount namespace, so it survives
/// the restart of a container. Once the directory is unlocked, the kernel may also drop it to free memory.
///
/// # Errors
/// Returns the OS error if the directory has never been locked, or the kernel does not support the mark.
pub async fn set_mount_mark(dir: &Path) -> io::Result<()> {
    call_expecting_done(FsCall::SetMountMark(dir.to_owned())).await
}

/// Returns whether the directory is known to have the mark of [`set_mount_mark`].
pub async fn has_mount_mark(dir: &Path) -> bool {
    matches!(call(FsCall::HasMountMark(dir.to_owned())).await, Ok(FsResponse::Exists(true)))
}
