//! Implements the file store's operations with blocking file system calls.
//!
//! ```text
//! <root>/<key components>/=<last component>         an object
//! <root>/<key components>/.new-<random>-<number>    a temporary file that is being written
//! <root>/<key components>/.claim=<last component>   the exclusive right to create the object
//! ```
//! A PUT writes and syncs a temporary file and then publishes it under the object's name, so an object is never visible
//! partially. A create-only PUT publishes with `link`, which fails if the name exists. On file systems without hard
//! links, it creates a claim file with `O_EXCL` and then renames the temporary file.
//!
//! A claim lives as long as its object. If a writer crashes before the rename, its stale temporary file is removed
//! first and its claim afterwards, so two writers can never both publish under one name.

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, IoSlice, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use bytes::{Bytes, BytesMut};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{FILE_FOLDERS_MAX, LIST_NAMES_MAX};
use sakia_remote::request::{CreateOnly, ListedObject, Listing, More, Put, StoreError};

use super::walk::Walk;
use super::{failure, walk};
use crate::path::path_of;
use crate::walk_cache::Walks;

/// The name prefix of temporary files.
pub(super) const NEW: &str = ".new-";
pub(super) const CLAIM: &str = ".claim";

/// The age after which a temporary file is assumed to belong to a crashed writer. A writer that was merely paused finds
/// its file deleted and fails without having changed anything.
const LEFT_AFTER: Duration = Duration::from_secs(3600);

/// How often to retry creating a directory. A concurrent delete can repeatedly remove it while it is still empty.
const FOLDER_TRIES: usize = 100;

/// The maximum number of buffers in one vectored write.
const PARTS_AT_ONCE: usize = 256;

/// A root directory that serves as a bucket.
pub(super) struct Volume {
    folder: PathBuf,
    /// A random value that distinguishes this process's temporary files from those of other processes.
    mark: u64,
    next_new: AtomicU64,
    has_links: AtomicBool,
    /// The directories whose entries are known to be durable.
    synced: Mutex<HashSet<PathBuf>>,
    walks: Walks<Walk>,
    /// The root directory is kept open so that the volume cannot be unmounted by mistake while it is in use.
    _held: File,
}

impl Volume {
    /// Opens the root directory and checks that it is writable.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        let tell = |error: &io::Error| {
            let text = format!("cannot use bucket directory {}: {error}{}", folder.display(), failure::remedy(error));
            io::Error::new(error.kind(), text)
        };
        let held = File::open(folder).map_err(|error| tell(&error))?;
        if !held.metadata().map_err(|error| tell(&error))?.is_dir() {
            return Err(tell(&ErrorKind::NotADirectory.into()));
        }
        let volume = Self {
            folder: folder.to_owned(),
            mark: RandomState::new().hash_one(std::process::id()),
            next_new: AtomicU64::new(0),
            has_links: AtomicBool::new(true),
            synced: Mutex::default(),
            walks: Walks::default(),
            _held: held,
        };
        match volume.create_new(folder) {
            // A permission error is permanent, whereas other errors, such as a full volume, may be temporary.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                Err(tell(&error))
            }
            _ => Ok(volume),
        }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Makes the volume behave as if the file system did not support hard links.
    #[cfg(test)]
    pub(super) fn without_links(self) -> Self {
        Self { has_links: AtomicBool::new(false), ..self }
    }

    fn path(&self, key: &ObjectKey) -> Result<PathBuf, StoreError> {
        let refused = || StoreError::Refused { why: format!("a component of key {key} is too long for a file name") };
        Ok(self.folder.join(path_of(key.as_str()).ok_or_else(refused)?))
    }

    pub(super) fn put(&self, put: &Put) -> Result<(), StoreError> {
        let path = self.path(&put.key)?;
        let folder = path.parent().expect("an object path has a parent directory");
        let new = self.write_new(folder, &put.parts).map_err(|error| failure::before(&error, &path))?;
        match put.create_only {
            CreateOnly::No => fs::rename(&new.path, &path).map_err(|error| failure::naming(&error, &path))?,
            CreateOnly::Yes => self.create(&new, &path)?,
        }
        // Remove the temporary name first, so that the directory sync makes the removal durable too.
        drop(new);
        sync_folder(folder).map_err(|error| failure::after(&error, &path))
    }

    /// Publishes the temporary file at `path` unless that name already exists.
    fn create(&self, new: &NewFile, path: &Path) -> Result<(), StoreError> {
        if self.has_links.load(Ordering::Relaxed) {
            match fs::hard_link(&new.path, path) {
                Ok(()) => return Ok(()),
                // A network file system may execute the call, lose the response and retry. The link count shows whether
                // the existing name is ours.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    let names = new.file.metadata().map_err(|error| failure::after(&error, path))?.nlink();
                    return if names > 1 { Ok(()) } else { Err(StoreError::Exists) };
                }
                Err(error) if failure::is_not_supported(&error) => self.has_links.store(false, Ordering::Relaxed),
                Err(error) => return Err(failure::naming(&error, path)),
            }
        }
        self.claim_and_rename(new, path)
    }

    fn claim_and_rename(&self, new: &NewFile, path: &Path) -> Result<(), StoreError> {
        let claim = claim_of(path);
        match OpenOptions::new().write(true).create_new(true).open(&claim) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(StoreError::Exists),
            Err(error) => return Err(failure::before(&error, &claim)),
        }
        let outcome = match fs::symlink_metadata(path) {
            // An object has no claim if it was written with a hard link or by an unconditional PUT.
            Ok(_) => Err(StoreError::Exists),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                fs::rename(&new.path, path).map_err(|error| failure::naming(&error, path))
            }
            Err(error) => Err(failure::before(&error, path)),
        };
        if !matches!(outcome, Ok(()) | Err(StoreError::Unknown { .. })) {
            // Release the unused claim. If this fails, the key stays blocked.
            let _ = fs::remove_file(&claim);
        }
        outcome
    }

    /// Writes `parts` to a new temporary file in the object's directory and syncs it.
    fn write_new(&self, folder: &Path, parts: &[Bytes]) -> io::Result<NewFile> {
        let mut tries = 0;
        let mut new = loop {
            match self.make_folder(folder).and_then(|()| self.create_new(folder)) {
                Err(error) if error.kind() == ErrorKind::NotFound && tries < FOLDER_TRIES => {
                    self.forget_folder(folder);
                    tries += 1;
                }
                other => break other?,
            }
        };
        for parts in parts.chunks(PARTS_AT_ONCE) {
            let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
            write_all(&mut new.file, &mut slices)?;
        }
        new.file.sync_all()?;
        Ok(new)
    }

    fn create_new(&self, folder: &Path) -> io::Result<NewFile> {
        let number = self.next_new.fetch_add(1, Ordering::Relaxed);
        let path = folder.join(format!("{NEW}{:016x}-{number}", self.mark));
        let file = OpenOptions::new().write(true).create_new(true).open(&path)?;
        Ok(NewFile { file, path })
    }

    /// Creates a directory and its ancestors durably. This takes one sync per level the first time that a process uses
    /// the directory.
    fn make_folder(&self, folder: &Path) -> io::Result<()> {
        if self.synced().contains(folder) {
            return Ok(());
        }
        let below = folder.strip_prefix(&self.folder).expect("object paths are under the root directory");
        let mut at = self.folder.clone();
        for part in below {
            let parent = at.clone();
            at.push(part);
            match fs::create_dir(&at) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                // Sync even if the directory already exists, because its creator may not have synced it yet.
                _ => sync_folder(&parent)?,
            }
        }
        let mut synced = self.synced();
        if synced.len() >= FILE_FOLDERS_MAX {
            synced.clear();
        }
        synced.insert(folder.to_owned());
        Ok(())
    }

    fn forget_folder(&self, folder: &Path) {
        self.synced().remove(folder);
    }

    fn synced(&self) -> std::sync::MutexGuard<'_, HashSet<PathBuf>> {
        self.synced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        let path = self.path(key)?;
        // Do not follow symbolic links, which could point outside the root directory.
        let opened = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW).open(&path);
        let file = opened.map_err(|error| self.missing_or(&error, &path))?;
        let length = file.metadata().map_err(|error| failure::reading(&error, &path))?.len();
        if range.end > length {
            return Err(StoreError::OutOfRange { asked: range.end, length: Some(length) });
        }
        let wanted = usize::try_from(range.end - range.start)
            .map_err(|_| StoreError::BadReply { why: format!("range {range:?} is too large to fit in memory") })?;
        let mut bytes = BytesMut::zeroed(wanted);
        file.read_exact_at(&mut bytes, range.start).map_err(|error| failure::reading(&error, &path))?;
        Ok(bytes.freeze())
    }

    /// Maps a read error. An object is reported as not found only if the root directory still exists.
    fn missing_or(&self, error: &io::Error, path: &Path) -> StoreError {
        match failure::reading(error, path) {
            StoreError::Missing if !self.folder.is_dir() => failure::before(error, &self.folder),
            other => other,
        }
    }

    pub(super) fn delete(&self, keys: &[ObjectKey]) -> Result<(), StoreError> {
        let mut outcome = Ok(());
        for key in keys {
            let path = self.path(key)?;
            // Delete the object before its claim, so that nobody can claim the key while the object exists.
            for file in [&path, &claim_of(&path)] {
                match fs::remove_file(file) {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        outcome = outcome.and(Err(failure::before(&error, file)));
                    }
                    _ => {}
                }
            }
            self.remove_empty(path.parent().expect("an object path has a parent directory"));
        }
        outcome
    }

    /// Removes the directory and its ancestors below the root, as long as they are empty.
    fn remove_empty(&self, folder: &Path) {
        for folder in folder.ancestors().take_while(|folder| *folder != self.folder) {
            // A removed directory must leave the synced set, so that it is synced again when it is recreated.
            if fs::remove_dir(folder).is_err() {
                return;
            }
            self.forget_folder(folder);
        }
    }

    pub(super) fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, StoreError> {
        let walk = match self.walks.take(prefix, after) {
            Some(walk) => Ok(walk),
            None => self.walk(prefix, after.map(ObjectKey::as_str)),
        };
        let mut walk = walk.map_err(|error| failure::before(&error, &self.folder))?;
        let mut objects = Vec::new();
        let mut last = None;
        loop {
            while objects.len() < LIST_NAMES_MAX
                && let Some(name) = walk.next()
            {
                // Objects that were deleted after the walk are skipped.
                objects.extend(self.look(&name)?);
                last = Some(name);
            }
            if !objects.is_empty() || walk.is_over() {
                break;
            }
            // Keep walking, because the caller would mistake an empty page for the end of the listing.
            walk = self.walk(prefix, last.as_deref()).map_err(|error| failure::before(&error, &self.folder))?;
        }
        let more = if walk.is_over() { More::No } else { More::Yes };
        if let Some(last) = objects.last().filter(|_| walk.holds_more()) {
            self.walks.keep(prefix, &last.key, walk);
        }
        Ok(Listing { objects, more })
    }

    fn walk(&self, prefix: &str, after: Option<&str>) -> io::Result<Walk> {
        walk::walk(&self.folder, prefix, after, |left| self.sweep(left))
    }

    fn look(&self, name: &str) -> Result<Option<ListedObject>, StoreError> {
        let key = ObjectKey::new(name);
        let Ok(metadata) = fs::symlink_metadata(self.path(&key)?) else { return Ok(None) };
        let modified = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let modified_ms = modified.and_then(|since| i64::try_from(since.as_millis()).ok()).unwrap_or(i64::MAX);
        Ok(Some(ListedObject { key, length: metadata.len(), modified_ms }))
    }

    /// Removes a temporary file or an unused claim if a crashed writer left it behind.
    fn sweep(&self, left: &Path) {
        let is_left = match claimed_by(left) {
            Some(object) => is_void(left, &object).unwrap_or(false),
            None => is_old(left),
        };
        if is_left && fs::remove_file(left).is_ok() {
            self.remove_empty(left.parent().expect("a file path has a parent directory"));
        }
    }
}

/// Returns whether the file is old enough that its writer is assumed to have crashed.
fn is_old(left: &Path) -> bool {
    let age = fs::symlink_metadata(left).and_then(|metadata| metadata.modified()).map(|at| at.elapsed());
    age.is_ok_and(|age| age.is_ok_and(|age| age > LEFT_AFTER))
}

/// Returns whether the claimed object does not exist and can no longer be published.
///
/// The writer's temporary file is older than its claim, so deleting all stale temporary files first guarantees that a
/// late rename fails.
fn is_void(claim: &Path, object: &Path) -> io::Result<bool> {
    if fs::exists(object)? || !is_old(claim) {
        return Ok(false);
    }
    for entry in fs::read_dir(claim.parent().expect("a file path has a parent directory"))? {
        let entry = entry?;
        let is_new = entry.file_name().to_str().is_some_and(|name| name.starts_with(NEW));
        if is_new && is_old(&entry.path()) {
            match fs::remove_file(entry.path()) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
    // The writer may have renamed its file just before the stale files were deleted.
    Ok(!fs::exists(object)?)
}

/// A temporary file. Dropping it removes the temporary name but not a published one.
struct NewFile {
    file: File,
    path: PathBuf,
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // On failure, the file was either renamed already or will be removed by a later listing.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the path of the claim file for the object at `path`.
fn claim_of(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|name| name.to_str()).expect("encoded object names are ASCII");
    path.with_file_name(format!("{CLAIM}{name}"))
}

/// Returns the path of the object that a claim file refers to, or `None` if `path` is not a claim.
fn claimed_by(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?.strip_prefix(CLAIM)?;
    Some(path.with_file_name(name))
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

fn write_all(file: &mut File, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    // Skip leading empty slices, because a write of zero bytes would be mistaken for `WriteZero`.
    IoSlice::advance_slices(&mut slices, 0);
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
