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
use sakia_remote::limits::{LIST_KEYS_MAX, SYNCED_DIRS_MAX};
use sakia_remote::request::{CreateOnly, ListedObject, Listing, More, Put, StoreError};
use usize_cast::IntoUsize;

use super::walk::{Walk, ignore_not_found};
use super::{failure, walk};
use crate::path::key_to_path;
use crate::walk_cache::WalkCache;

pub(super) const TEMP_PREFIX: &str = ".new-";
pub(super) const CLAIM_PREFIX: &str = ".claim";

/// The age after which a temporary file is assumed to belong to a crashed writer. A writer that was merely paused finds
/// its file deleted and fails without having changed anything.
const STALE_AFTER: Duration = Duration::from_secs(3600);

/// How often to retry creating a directory. A concurrent delete can repeatedly remove it while it is still empty.
const CREATE_DIR_RETRIES: usize = 100;

/// The maximum number of buffers in one vectored write.
const PARTS_PER_WRITE: usize = 256;

/// A root directory that serves as a bucket.
pub(super) struct Volume {
    dir: PathBuf,
    /// A random value that distinguishes this process's temporary files from those of other processes.
    writer_id: u64,
    next_temp: AtomicU64,
    has_links: AtomicBool,
    /// The directories whose entries are known to be durable.
    synced: Mutex<HashSet<PathBuf>>,
    walks: WalkCache<Walk>,
    /// The root directory is kept open so that the volume cannot be unmounted by mistake while it is in use.
    _root: File,
}

impl Volume {
    /// Opens the root directory and checks that it is writable.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let with_context = |error: &io::Error| {
            let text = format!("cannot use bucket directory {}: {error}{}", dir.display(), failure::advice(error));
            io::Error::new(error.kind(), text)
        };
        let root = File::open(dir).map_err(|error| with_context(&error))?;
        if !root.metadata().map_err(|error| with_context(&error))?.is_dir() {
            return Err(with_context(&ErrorKind::NotADirectory.into()));
        }
        let volume = Self {
            dir: dir.to_owned(),
            writer_id: RandomState::new().hash_one(std::process::id()),
            next_temp: AtomicU64::new(0),
            has_links: AtomicBool::new(true),
            synced: Mutex::default(),
            walks: WalkCache::default(),
            _root: root,
        };
        match volume.create_temp(dir) {
            // A permission error is permanent, whereas other errors, such as a full volume, may be temporary.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                Err(with_context(&error))
            }
            _ => Ok(volume),
        }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes the volume behave as if the file system did not support hard links.
    #[cfg(test)]
    pub(super) fn without_links(self) -> Self {
        Self { has_links: AtomicBool::new(false), ..self }
    }

    fn path(&self, key: &ObjectKey) -> Result<PathBuf, StoreError> {
        let too_long =
            || StoreError::Rejected { reason: format!("a component of key {key} is too long for a file name") };
        Ok(self.dir.join(key_to_path(key.as_str()).ok_or_else(too_long)?))
    }

    pub(super) fn put(&self, put: &Put) -> Result<(), StoreError> {
        let path = self.path(&put.key)?;
        let dir = path.parent().expect("an object path has a parent directory");
        let temp = self.write_temp(dir, &put.parts).map_err(|error| failure::before_publish(&error, &path))?;
        match put.create_only {
            CreateOnly::No => fs::rename(&temp.path, &path).map_err(|error| failure::during_publish(&error, &path))?,
            CreateOnly::Yes => self.create(&temp, &path)?,
        }
        // Remove the temporary name first, so that the directory sync makes the removal durable too.
        drop(temp);
        sync_dir(dir).map_err(|error| failure::after_publish(&error, &path))
    }

    /// Publishes the temporary file at `path` unless that name already exists.
    fn create(&self, temp: &TempFile, path: &Path) -> Result<(), StoreError> {
        if self.has_links.load(Ordering::Relaxed) {
            match fs::hard_link(&temp.path, path) {
                Ok(()) => return Ok(()),
                // A network file system may execute the call, lose the response and retry. The link count shows whether
                // the existing name is ours.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    let names = temp.file.metadata().map_err(|error| failure::after_publish(&error, path))?.nlink();
                    return if names > 1 { Ok(()) } else { Err(StoreError::AlreadyExists) };
                }
                Err(error) if failure::is_not_supported(&error) => self.has_links.store(false, Ordering::Relaxed),
                Err(error) => return Err(failure::during_publish(&error, path)),
            }
        }
        self.claim_and_rename(temp, path)
    }

    fn claim_and_rename(&self, temp: &TempFile, path: &Path) -> Result<(), StoreError> {
        let claim = claim_of(path);
        match OpenOptions::new().write(true).create_new(true).open(&claim) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(StoreError::AlreadyExists),
            Err(error) => return Err(failure::before_publish(&error, &claim)),
        }
        let outcome = match fs::symlink_metadata(path) {
            // An object has no claim if it was written with a hard link or by an unconditional PUT.
            Ok(_) => Err(StoreError::AlreadyExists),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                fs::rename(&temp.path, path).map_err(|error| failure::during_publish(&error, path))
            }
            Err(error) => Err(failure::before_publish(&error, path)),
        };
        if !matches!(outcome, Ok(()) | Err(StoreError::Unknown { .. })) {
            // Release the unused claim. If this fails, the key stays blocked.
            let _ = fs::remove_file(&claim);
        }
        outcome
    }

    /// Writes `parts` to a new temporary file in the object's directory and syncs it.
    fn write_temp(&self, dir: &Path, parts: &[Bytes]) -> io::Result<TempFile> {
        let mut tries = 0;
        let mut temp = loop {
            match self.ensure_dir(dir).and_then(|()| self.create_temp(dir)) {
                Err(error) if error.kind() == ErrorKind::NotFound && tries < CREATE_DIR_RETRIES => {
                    self.forget_dir(dir);
                    tries += 1;
                }
                other => break other?,
            }
        };
        for parts in parts.chunks(PARTS_PER_WRITE) {
            let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
            write_all(&mut temp.file, &mut slices)?;
        }
        temp.file.sync_all()?;
        Ok(temp)
    }

    fn create_temp(&self, dir: &Path) -> io::Result<TempFile> {
        let number = self.next_temp.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{TEMP_PREFIX}{:016x}-{number}", self.writer_id));
        let file = OpenOptions::new().write(true).create_new(true).open(&path)?;
        Ok(TempFile { file, path })
    }

    /// Creates a directory and its ancestors durably. This takes one sync per level the first time that a process uses
    /// the directory.
    fn ensure_dir(&self, dir: &Path) -> io::Result<()> {
        if self.synced().contains(dir) {
            return Ok(());
        }
        let below = dir.strip_prefix(&self.dir).expect("object paths are under the root directory");
        let mut at = self.dir.clone();
        for part in below {
            let parent = at.clone();
            at.push(part);
            match fs::create_dir(&at) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                // Sync even if the directory already exists, because its creator may not have synced it yet.
                _ => sync_dir(&parent)?,
            }
            // An earlier release has let all users in. Some volumes have no modes, so a failure must not fail the PUT.
            let _ = sakia_io::permissions::make_private(&at);
        }
        let mut synced = self.synced();
        if synced.len() >= SYNCED_DIRS_MAX {
            synced.clear();
        }
        synced.insert(dir.to_owned());
        Ok(())
    }

    fn forget_dir(&self, dir: &Path) {
        self.synced().remove(dir);
    }

    fn synced(&self) -> std::sync::MutexGuard<'_, HashSet<PathBuf>> {
        self.synced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Bytes, StoreError> {
        let path = self.path(key)?;
        // Do not follow symbolic links, which could point outside the root directory.
        let opened = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW).open(&path);
        let file = opened.map_err(|error| self.read_error(&error, &path))?;
        let length = file.metadata().map_err(|error| failure::during_read(&error, &path))?.len();
        if range.end > length {
            return Err(StoreError::OutOfRange { requested: range.end, length: Some(length) });
        }
        let mut bytes = BytesMut::zeroed((range.end - range.start).into_usize());
        file.read_exact_at(&mut bytes, range.start).map_err(|error| failure::during_read(&error, &path))?;
        Ok(bytes.freeze())
    }

    /// Maps a read error. An object is reported as not found only if the root directory still exists.
    fn read_error(&self, error: &io::Error, path: &Path) -> StoreError {
        match failure::during_read(error, path) {
            StoreError::NotFound if !self.dir.is_dir() => failure::before_publish(error, &self.dir),
            other => other,
        }
    }

    pub(super) fn delete(&self, keys: &[ObjectKey]) -> Result<(), StoreError> {
        let mut outcome = Ok(());
        for key in keys {
            let path = self.path(key)?;
            // Delete the object before its claim, so that no other writer can claim the key while the object exists.
            for file in [&path, &claim_of(&path)] {
                if let Err(error) = ignore_not_found(fs::remove_file(file)) {
                    outcome = outcome.and(Err(failure::before_publish(&error, file)));
                }
            }
            self.remove_empty(path.parent().expect("an object path has a parent directory"));
        }
        outcome
    }

    /// Removes the directory and its ancestors below the root, as long as they are empty.
    fn remove_empty(&self, dir: &Path) {
        for dir in dir.ancestors().take_while(|dir| *dir != self.dir) {
            // A removed directory must leave the synced set, so that it is synced again when it is recreated.
            if fs::remove_dir(dir).is_err() {
                return;
            }
            self.forget_dir(dir);
        }
    }

    pub(super) fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, StoreError> {
        let walk = match self.walks.take(prefix, after) {
            Some(walk) => Ok(walk),
            None => self.walk(prefix, after.map(ObjectKey::as_str)),
        };
        let mut walk = walk.map_err(|error| failure::before_publish(&error, &self.dir))?;
        let mut objects = Vec::new();
        let mut last = None;
        loop {
            while objects.len() < LIST_KEYS_MAX
                && let Some(name) = walk.next()
            {
                // Objects that were deleted after the walk are skipped.
                objects.extend(self.stat(&name)?);
                last = Some(name);
            }
            if !objects.is_empty() || walk.is_complete() {
                break;
            }
            // Keep walking, because the caller would mistake an empty page for the end of the listing.
            walk = self.walk(prefix, last.as_deref()).map_err(|error| failure::before_publish(&error, &self.dir))?;
        }
        let more = if walk.is_complete() { More::No } else { More::Yes };
        if let Some(last) = objects.last()
            && walk.has_buffered()
        {
            self.walks.insert(prefix, &last.key, walk);
        }
        Ok(Listing { objects, more })
    }

    fn walk(&self, prefix: &str, after: Option<&str>) -> io::Result<Walk> {
        walk::walk(&self.dir, prefix, after, |leftover| self.remove_if_stale(leftover))
    }

    fn stat(&self, name: &str) -> Result<Option<ListedObject>, StoreError> {
        let key = ObjectKey::new(name);
        let Ok(metadata) = fs::symlink_metadata(self.path(&key)?) else { return Ok(None) };
        let modified = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let modified_ms = modified.and_then(|since| i64::try_from(since.as_millis()).ok()).unwrap_or(i64::MAX);
        Ok(Some(ListedObject { key, length: metadata.len(), modified_ms }))
    }

    /// Removes a temporary file or an unused claim if a crashed writer left it behind.
    fn remove_if_stale(&self, leftover: &Path) {
        let is_stale = match claimed_by(leftover) {
            Some(object) => is_abandoned(leftover, &object).unwrap_or(false),
            None => is_old(leftover),
        };
        if is_stale && fs::remove_file(leftover).is_ok() {
            self.remove_empty(leftover.parent().expect("a file path has a parent directory"));
        }
    }
}

/// Returns whether the file is old enough that its writer is assumed to have crashed.
fn is_old(leftover: &Path) -> bool {
    let age = fs::symlink_metadata(leftover).and_then(|metadata| metadata.modified()).map(|at| at.elapsed());
    age.is_ok_and(|age| age.is_ok_and(|age| age > STALE_AFTER))
}

/// Returns whether the claimed object does not exist and can no longer be published.
///
/// The writer's temporary file is older than its claim, so deleting all stale temporary files first guarantees that a
/// late rename fails.
fn is_abandoned(claim: &Path, object: &Path) -> io::Result<bool> {
    if fs::exists(object)? || !is_old(claim) {
        return Ok(false);
    }
    for entry in fs::read_dir(claim.parent().expect("a file path has a parent directory"))? {
        let entry = entry?;
        let is_new = entry.file_name().to_str().is_some_and(|name| name.starts_with(TEMP_PREFIX));
        if is_new && is_old(&entry.path()) {
            ignore_not_found(fs::remove_file(entry.path()))?;
        }
    }
    // The writer may have renamed its file just before the stale files were deleted.
    Ok(!fs::exists(object)?)
}

/// A temporary file. Dropping it removes the temporary name but not a published one.
struct TempFile {
    file: File,
    path: PathBuf,
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // On failure, the file was either renamed already or will be removed by a later listing.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the path of the claim file for the object at `path`.
fn claim_of(path: &Path) -> PathBuf {
    let name = path.file_name().and_then(|name| name.to_str()).expect("encoded object names are ASCII");
    path.with_file_name(format!("{CLAIM_PREFIX}{name}"))
}

/// Returns the path of the object that a claim file refers to, or `None` if `path` is not a claim.
fn claimed_by(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?.strip_prefix(CLAIM_PREFIX)?;
    Some(path.with_file_name(name))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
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
