//! The blocking implementations of path-based file system calls. They run on the blocking pool.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::driver::{FsCall, FsResponse, Persistence};
use crate::file::OpenOptions;
use crate::fs::{DirEntry, temp_path};
use crate::user_file::read_at_most;

use super::blocking_pool::{BlockingResult, OpenedFile};
use super::sys::{disk_space, has_write_hint, set_write_hint, sync_file_system, write_back};

const LOCK_FILE: &str = ".lock";

static IS_DIRECT_IO_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process use the page cache even for files that are opened with [`OpenOptions::direct`], so that it can
/// run on any file system. Call it before [`preflight`](crate::preflight()).
pub fn disable_direct_io() {
    IS_DIRECT_IO_DISABLED.store(true, Ordering::Relaxed);
}

/// Returns the flags of `open` for a file that is meant to bypass the page cache.
pub(crate) fn direct_io_flags() -> libc::c_int {
    if IS_DIRECT_IO_DISABLED.load(Ordering::Relaxed) { 0 } else { libc::O_DIRECT }
}

pub(super) fn open(path: &Path, options: OpenOptions) -> io::Result<OpenedFile> {
    let mut std_options = fs::OpenOptions::new();
    std_options.read(true).write(options.write || options.create).create(options.create);
    if options.direct {
        std_options.custom_flags(direct_io_flags());
    }
    let file = std_options.open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let stable_writes = options.direct && needs_stable_writes(metadata.dev());
    Ok(OpenedFile { fd: OwnedFd::from(file), stable_writes })
}

/// Returns whether the block device requires data to stay unchanged during a write. Unknown devices, such as network
/// and overlay file systems, are assumed to require it.
fn needs_stable_writes(device: u64) -> bool {
    thread_local! {
        /// The settings of the known devices. Reading one costs more than opening a segment.
        static BY_DEVICE: RefCell<BTreeMap<u64, bool>> = RefCell::default();
    }
    if let Some(is_needed) = BY_DEVICE.with_borrow(|known| known.get(&device).copied()) {
        return is_needed;
    }
    let major = libc::major(device);
    let minor = libc::minor(device);
    let block = format!("/sys/dev/block/{major}:{minor}");
    let candidates = ["queue/stable_writes", "../queue/stable_writes"];
    let setting = candidates.iter().find_map(|name| fs::read_to_string(Path::new(&block).join(name)).ok());
    let Some(setting) = setting else { return true };
    let is_needed = setting.trim() != "0";
    BY_DEVICE.with_borrow_mut(|known| known.insert(device, is_needed));
    is_needed
}

pub(super) fn call(call: FsCall) -> BlockingResult {
    let done = |result: io::Result<()>| BlockingResult::Fs(result.map(|()| FsResponse::Done));
    match call {
        FsCall::ReadFile(path, None) => BlockingResult::Fs(fs::read(path).map(FsResponse::Content)),
        FsCall::ReadFile(path, Some(bytes_max)) => {
            BlockingResult::Fs(File::open(path).and_then(|file| read_at_most(file, bytes_max)).map(FsResponse::Content))
        }
        FsCall::ReplaceFile(path, content, persistence) => done(replace_file(&path, &content, persistence)),
        FsCall::Rename { from, to } => done(fs::rename(from, to)),
        FsCall::RemoveFile(path) => done(fs::remove_file(path)),
        FsCall::RemoveDirAll(path) => done(fs::remove_dir_all(path)),
        FsCall::CreateDirAll(path) => done(fs::create_dir_all(path)),
        FsCall::ListDir(path) => BlockingResult::Fs(list_dir(&path).map(FsResponse::Entries)),
        FsCall::SyncDir(path) | FsCall::SyncDirAsHousekeeping(path) => done(sync_dir(&path)),
        FsCall::SyncFileSystem(path) => done(sync_file_system(&path)),
        FsCall::Exists(path) => BlockingResult::Fs(fs::exists(path).map(FsResponse::Exists)),
        FsCall::Space(path) => BlockingResult::Fs(disk_space(&path).map(FsResponse::Space)),
        FsCall::Lock(dir) => BlockingResult::Locked(lock(&dir)),
        FsCall::SetMountMark(dir) => done(set_write_hint(&dir.join(LOCK_FILE))),
        FsCall::HasMountMark(dir) => BlockingResult::Fs(has_write_hint(&dir.join(LOCK_FILE)).map(FsResponse::Exists)),
    }
}

fn replace_file(path: &Path, content: &[u8], persistence: Persistence) -> io::Result<()> {
    let temporary = temp_path(path);
    let mut file = File::create(&temporary)?;
    let written = file.write_all(content).and_then(|()| match persistence {
        Persistence::Immediate => file.sync_all(),
        // The commit that makes the rename durable flushes the drive's cache first, and so includes the content.
        Persistence::Deferred => write_back(&file),
    });
    if let Err(error) = written {
        // The disk may be full, so give the space back.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    drop(file);
    fs::rename(&temporary, path)?;
    if persistence == Persistence::Deferred {
        return Ok(());
    }
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => sync_dir(parent),
        _ => sync_dir(Path::new(".")),
    }
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn list_dir(path: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().into_string();
        let name = name.map_err(|name| io::Error::new(io::ErrorKind::InvalidData, format!("{name:?} is not UTF-8")))?;
        // The listing has the type of each entry, which saves a system call per partition of a log directory.
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            entries.push(DirEntry { name, is_dir: true, len: 0, modified_ms: 0 });
            continue;
        }
        match entry.metadata() {
            Ok(metadata) => {
                let modified_ms =
                    metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000);
                entries.push(DirEntry { name, is_dir: metadata.is_dir(), len: metadata.len(), modified_ms });
            }
            // The entry was removed after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

fn lock(dir: &Path) -> io::Result<OwnedFd> {
    let file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(OwnedFd::from(file)),
        Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
