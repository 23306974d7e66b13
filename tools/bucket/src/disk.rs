//! Stores objects as files and keeps an in-memory index of them.
//!
//! An upload is first written to `tmp/`. One lock then covers the existence check, the rename and the index update, so
//! exactly one of several concurrent conditional PUTs succeeds and readers never see a partial object.
//!
//! Nothing is synced, so objects survive a process restart but not a power loss.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::Write;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::SystemTime;
use std::{fs, io};

use sakia_store::path::{KeyComponent, decode_component, key_to_path};
use usize_cast::FromUsize;

/// The indexed metadata of an object.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) length: u64,
    pub(crate) modified: SystemTime,
}

#[derive(Debug)]
pub(crate) enum WriteError {
    NoBucket,
    KeyTooLong,
    Exists,
    Disk(io::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PutMode {
    CreateOnly,
    Overwrite,
}

/// The lock file that keeps other processes out of the data directory.
const LOCK: &str = ".lock";

type Index = BTreeMap<String, BTreeMap<String, Entry>>;

pub(crate) struct Disk {
    buckets: PathBuf,
    temporary: PathBuf,
    next_temporary: AtomicU64,
    index: Mutex<Index>,
    /// Holds the directory lock until this value is dropped.
    _lock: File,
}

impl Disk {
    /// Locks the `data` directory, creates `buckets` and builds the index from the existing files.
    pub(crate) fn open(data: &Path, buckets: &[String]) -> io::Result<Self> {
        // Take the lock first, because `tmp/` may hold another process's uploads in progress.
        let lock = lock_data_dir(data)?;
        let disk = Self {
            _lock: lock,
            buckets: data.join("buckets"),
            temporary: data.join("tmp"),
            next_temporary: AtomicU64::new(0),
            index: Mutex::default(),
        };
        // Discard uploads that were incomplete when the previous process exited.
        if disk.temporary.exists() {
            fs::remove_dir_all(&disk.temporary)?;
        }
        fs::create_dir_all(&disk.temporary)?;
        for bucket in buckets {
            fs::create_dir_all(disk.buckets.join(bucket))?;
        }
        // An earlier release has let all users read the objects. Some file systems have no modes.
        let _ = sakia_io::permissions::make_tree_private(&disk.buckets);
        let mut index = Index::new();
        for dir in fs::read_dir(&disk.buckets)? {
            let dir = dir?;
            let Ok(bucket) = dir.file_name().into_string() else { continue };
            let mut objects = BTreeMap::new();
            index_dir(&dir.path(), "", &mut objects)?;
            index.insert(bucket, objects);
        }
        *disk.lock() = index;
        Ok(disk)
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock().expect("lock is not poisoned")
    }

    pub(crate) fn bucket_names(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    pub(crate) fn has_bucket(&self, bucket: &str) -> bool {
        self.lock().contains_key(bucket)
    }

    /// Creates a bucket if it does not exist. The caller must have validated the name.
    pub(crate) fn create_bucket(&self, bucket: &str) -> io::Result<()> {
        let mut index = self.lock();
        fs::create_dir_all(self.buckets.join(bucket))?;
        index.entry(bucket.to_owned()).or_default();
        Ok(())
    }

    /// Creates a temporary file for an upload. The file is removed on drop unless it is passed to [`Self::publish`].
    pub(crate) fn begin_upload(&self) -> io::Result<PendingUpload> {
        let number = self.next_temporary.fetch_add(1, Ordering::Relaxed);
        let path = self.temporary.join(number.to_string());
        Ok(PendingUpload { file: File::create(&path)?, path, length: 0 })
    }

    /// Atomically makes an upload visible under `key`.
    pub(crate) fn publish(
        &self,
        bucket: &str,
        key: &str,
        object: &PendingUpload,
        create: PutMode,
    ) -> Result<Entry, WriteError> {
        let path = key_to_path(key).ok_or(WriteError::KeyTooLong)?;
        let path = self.buckets.join(bucket).join(path);
        let mut index = self.lock();
        let objects = index.get_mut(bucket).ok_or(WriteError::NoBucket)?;
        if create == PutMode::CreateOnly && objects.contains_key(key) {
            return Err(WriteError::Exists);
        }
        let entry = rename(object, &path).map_err(WriteError::Disk)?;
        objects.insert(key.to_owned(), entry.clone());
        Ok(entry)
    }

    pub(crate) fn entry(&self, bucket: &str, key: &str) -> Option<Entry> {
        self.lock().get(bucket)?.get(key).cloned()
    }

    /// Opens an object for reading. A later overwrite or delete does not affect the returned file.
    pub(crate) fn open_object(&self, bucket: &str, key: &str) -> io::Result<Option<(File, Entry)>> {
        let mut index = self.lock();
        let Some(objects) = index.get_mut(bucket) else { return Ok(None) };
        let (Some(entry), Some(path)) = (objects.get(key).cloned(), key_to_path(key)) else { return Ok(None) };
        match File::open(self.buckets.join(bucket).join(path)) {
            Ok(file) => Ok(Some((file, entry))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The file was removed externally, so treat the object as deleted.
                objects.remove(key);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes an object if it exists.
    pub(crate) fn delete(&self, bucket: &str, key: &str) -> io::Result<()> {
        let mut index = self.lock();
        let Some(objects) = index.get_mut(bucket) else { return Ok(()) };
        if !objects.contains_key(key) {
            return Ok(());
        }
        let Some(path) = key_to_path(key) else { return Ok(()) };
        let root = self.buckets.join(bucket);
        let path = root.join(path);
        match fs::remove_file(&path) {
            // Keep the index entry, so that a retry does not report success while the file still exists.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => drop(objects.remove(key)),
        }
        // Remove parent directories that are now empty, stopping at the first that is not.
        for parent in path.ancestors().skip(1) {
            if parent == root || fs::remove_dir(parent).is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Lists up to `limit` keys that start with `prefix` and sort after `after`, in order. Returns `None` if the bucket
    /// does not exist.
    pub(crate) fn list(
        &self,
        bucket: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Option<Vec<(String, Entry)>> {
        let index = self.lock();
        let objects = index.get(bucket)?;
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let matching =
            objects.range::<str, _>((from, Unbounded)).take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        Some(matching.map(|(key, entry)| (key.clone(), entry.clone())).collect())
    }
}

/// An upload in progress, backed by a temporary file.
pub(crate) struct PendingUpload {
    file: File,
    path: PathBuf,
    length: u64,
}

impl PendingUpload {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.length += u64::from_usize(bytes.len());
        Ok(())
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }
}

impl Drop for PendingUpload {
    fn drop(&mut self) {
        // The file no longer exists if the upload was published.
        let _ = fs::remove_file(&self.path);
    }
}

fn rename(object: &PendingUpload, path: &Path) -> io::Result<Entry> {
    match fs::rename(&object.path, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(path.parent().expect("object file has a parent directory"))?;
            fs::rename(&object.path, path)?;
        }
        renamed => renamed?,
    }
    let metadata = object.file.metadata()?;
    assert_eq!(metadata.len(), object.length, "file length must match the bytes written");
    Ok(Entry { length: object.length, modified: metadata.modified()? })
}

/// Locks the data directory. Two processes cannot share it, because each index would miss the other's objects.
fn lock_data_dir(data: &Path) -> io::Result<File> {
    fs::create_dir_all(data)?;
    let file = File::create(data.join(LOCK))?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::new(io::ErrorKind::WouldBlock, "it is in use by another bucket server"),
        TryLockError::Error(error) => error,
    })?;
    Ok(file)
}

fn index_dir(dir: &Path, prefix: &str, objects: &mut BTreeMap<String, Entry>) -> io::Result<()> {
    for child in fs::read_dir(dir)? {
        let child = child?;
        let name = child.file_name();
        match name.to_str().and_then(decode_component) {
            Some(KeyComponent::Dir(part)) => index_dir(&child.path(), &format!("{prefix}{part}/"), objects)?,
            Some(KeyComponent::Object(part)) => {
                let metadata = child.metadata()?;
                let entry = Entry { length: metadata.len(), modified: metadata.modified()? };
                objects.insert(format!("{prefix}{part}"), entry);
            }
            None => tracing::warn!(name = ?name, "ignoring unrecognized file in the bucket directory"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct TempDir(PathBuf);

    impl TempDir {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("sakia-bucket-{}-{name}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            Self(path)
        }

        fn open(&self) -> Disk {
            Disk::open(&self.0, &["test".to_owned()]).expect("a writable directory")
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn locked_directory_is_rejected_without_modification() {
        let dir = TempDir::new("in-use");
        let disk = dir.open();
        let begun = disk.begin_upload().expect("a writable directory");
        let second = Disk::open(&dir.0, &["test".to_owned()]);
        assert_eq!(second.err().map(|error| error.kind()), Some(io::ErrorKind::WouldBlock));
        assert_eq!(
            fs::read_dir(dir.0.join("tmp")).expect("tmp directory should exist").count(),
            1,
            "the upload in progress must survive"
        );
        drop((begun, disk));
        dir.open();
    }

    fn put(disk: &Disk, key: &str, bytes: &[u8], create: PutMode) -> Result<Entry, WriteError> {
        let mut object = disk.begin_upload().expect("a writable directory");
        object.write(bytes).expect("a writable directory");
        disk.publish("test", key, &object, create)
    }

    #[test]
    fn exactly_one_concurrent_conditional_put_succeeds() {
        let dir = TempDir::new("race");
        let disk = dir.open();
        for round in 0..50 {
            let key = format!("a/{round}");
            let wins = AtomicU64::new(0);
            let start = std::sync::Barrier::new(8);
            std::thread::scope(|scope| {
                for creator in 0..8u8 {
                    let disk = &disk;
                    let key = &key;
                    let wins = &wins;
                    let start = &start;
                    scope.spawn(move || {
                        start.wait();
                        match put(disk, key, &[creator; 100], PutMode::CreateOnly) {
                            Ok(_) => wins.fetch_add(1, Ordering::Relaxed),
                            Err(WriteError::Exists) => 0,
                            Err(error) => panic!("{error:?}"),
                        };
                    });
                }
            });
            assert_eq!(wins.into_inner(), 1, "round {round}");
        }
    }

    #[test]
    fn restart_keeps_objects_and_discards_incomplete_uploads() {
        let dir = TempDir::new("restart");
        let disk = dir.open();
        put(&disk, "p/wal/1", b"one", PutMode::CreateOnly).expect("written");
        put(&disk, "p", b"beside the folder p", PutMode::CreateOnly).expect("written");
        let mut unfinished = disk.begin_upload().expect("a writable directory");
        unfinished.write(b"half").expect("a writable directory");
        std::mem::forget(unfinished);
        drop(disk);
        let disk = dir.open();
        let names: Vec<_> = disk.list("test", "", None, 10).expect("bucket").into_iter().map(|(key, _)| key).collect();
        assert_eq!(names, ["p", "p/wal/1"]);
        assert_eq!(disk.entry("test", "p/wal/1").expect("file should exist").length, 3);
        assert_eq!(fs::read_dir(dir.0.join("tmp")).expect("directory should exist").count(), 0);
        assert!(matches!(put(&disk, "p", b"x", PutMode::CreateOnly), Err(WriteError::Exists)));
    }

    #[test]
    fn listing_resumes_after_key() {
        let dir = TempDir::new("list");
        let disk = dir.open();
        for key in ["a/1", "a/2", "a/3", "b/1"] {
            put(&disk, key, b"x", PutMode::CreateOnly).expect("written");
        }
        let list = |after, limit| -> Vec<String> {
            disk.list("test", "a/", after, limit).expect("bucket").into_iter().map(|(key, _)| key).collect()
        };
        assert_eq!(list(None, 2), ["a/1", "a/2"]);
        assert_eq!(list(Some("a/2"), 2), ["a/3"]);
        assert_eq!(list(Some("b"), 2), Vec::<String>::new());
        assert_eq!(list(Some("0"), 9).len(), 3);
        assert!(disk.list("other", "", None, 1).is_none());
    }

    #[test]
    fn externally_removed_object_is_reported_missing() {
        let dir = TempDir::new("taken");
        let disk = dir.open();
        for key in ["a/1", "a/2"] {
            put(&disk, key, b"x", PutMode::CreateOnly).expect("written");
            fs::remove_file(dir.0.join("buckets/test/a").join(format!("={}", &key[2..]))).expect("file should exist");
        }
        assert!(disk.open_object("test", "a/1").expect("lookup should succeed").is_none());
        assert!(disk.entry("test", "a/1").is_none());
        disk.delete("test", "a/2").expect("deleting a missing object should succeed");
        assert!(disk.entry("test", "a/2").is_none());
    }

    #[test]
    fn failed_delete_keeps_object_in_index() {
        let dir = TempDir::new("stays");
        let disk = dir.open();
        put(&disk, "a/1", b"x", PutMode::CreateOnly).expect("written");
        let file = dir.0.join("buckets/test/a/=1");
        fs::remove_file(&file).expect("file should exist");
        // Replace the file with a directory, which makes `remove_file` fail.
        fs::create_dir(&file).expect("made");
        for _ in 0..2 {
            assert!(disk.delete("test", "a/1").is_err());
        }
        fs::remove_dir(&file).expect("directory should exist");
        disk.delete("test", "a/1").expect("deleted");
        assert!(disk.entry("test", "a/1").is_none());
    }

    #[test]
    fn delete_removes_empty_directories_and_keeps_open_object_readable() {
        let dir = TempDir::new("delete");
        let disk = dir.open();
        put(&disk, "a/b/c", b"bytes", PutMode::CreateOnly).expect("written");
        let (mut file, _) = disk.open_object("test", "a/b/c").expect("readable").expect("file should exist");
        disk.delete("test", "a/b/c").expect("deleted");
        disk.delete("test", "a/b/c").expect("deleting a missing object should succeed");
        assert_eq!(fs::read_dir(dir.0.join("buckets/test")).expect("directory should exist").count(), 0);
        let mut bytes = String::new();
        io::Read::read_to_string(&mut file, &mut bytes).expect("readable");
        assert_eq!(bytes, "bytes");
    }
}
