//! An on-disk cache of remote segment manifests that survives restarts, like Kafka's remote index cache.
//!
//! A reader that needs a manifest looks here first. On a miss it downloads the manifest and stores it here.
//!
//! ```text
//! path:    <log dir>/remote-log-index-cache/<topic id>-<partition>-<segment id>
//! content: segment id [u8; 16], then the manifest object
//! ```
//!
//! A file is written atomically, and is used only if its segment ID and checksum are correct. When the cache is full,
//! the least recently used file is evicted.
//!
//! All shards share the directory without a lock: the file name identifies the partition, and only the shard that owns
//! the partition touches the file. If the broker restarts with a different number of shards, the files move to their
//! partitions' new owners.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::fs::TEMP_FILE_SUFFIX;
use sakia_io::sync::local_mutex::LocalMutex;
use sakia_io::{TaskPriority, fs, spawn};
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition, Uuid};
use sakia_remote::tiered::SegmentManifest;
use sakia_replica::lru::LruOrder;
use tracing::{debug, warn};
use usize_cast::FromUsize;

/// The directory has the same name as in Kafka.
const DIR_NAME: &str = "remote-log-index-cache";

/// The length of a base64-encoded UUID.
const ID_LEN: usize = 22;

/// File sizes are rounded up to whole disk blocks of this size when they count against the capacity.
const BLOCK_BYTES: u64 = 4096;

/// A partition and a segment ID. Keys sort by partition first.
type FileKey = (TopicIdPartition, Uuid);

/// The cached manifests of one shard's partitions.
pub(crate) struct RemoteIndexCache {
    dir: PathBuf,
    max_bytes: Cell<u64>,
    entries: RefCell<IndexEntries>,
    /// The manifest objects whose files are still being written.
    unwritten: RefCell<BTreeMap<FileKey, Bytes>>,
    /// Held while files are deleted, so that the deletion of many partitions takes only one file system thread.
    deletion_lock: LocalMutex,
}

impl RemoteIndexCache {
    /// Creates an empty cache. [`Self::open`] loads the files that already exist.
    pub fn new(log_dir: &Path, max_bytes: u64) -> Rc<Self> {
        Rc::new(Self {
            dir: log_dir.join(DIR_NAME),
            max_bytes: Cell::new(max_bytes),
            entries: RefCell::default(),
            unwritten: RefCell::default(),
            deletion_lock: LocalMutex::default(),
        })
    }

    /// Changes the capacity, and evicts the files that no longer fit.
    pub fn set_capacity(self: &Rc<Self>, max_bytes: u64) {
        self.max_bytes.set(max_bytes);
        self.evict();
    }

    /// Loads the existing files of this shard's partitions. Their access times are unknown, so they are evicted before
    /// any file that is used from now on.
    pub async fn open(self: &Rc<Self>, is_own: impl Fn(&TopicIdPartition) -> bool) {
        let listed = async {
            fs::create_dir_all(&self.dir).await?;
            fs::list_dir(&self.dir).await
        };
        let entries = listed.await.unwrap_or_else(|error| {
            warn!(
                dir = %self.dir.display(), error = %error,
                "failed to open the remote index cache; manifests will not be cached on disk"
            );
            Vec::new()
        });
        for entry in entries {
            let unfinished = entry.name.strip_suffix(TEMP_FILE_SUFFIX);
            let Some(name) = parse(unfinished.unwrap_or(&entry.name)).filter(|(key, _)| is_own(key)) else { continue };
            if unfinished.is_none() {
                self.entries.borrow_mut().insert(name, entry.len);
            } else {
                // The process stopped while writing this file. If the removal fails, the next start tries again.
                let _ = fs::remove_file(&self.dir.join(&entry.name)).await;
            }
        }
        self.evict();
    }

    /// Returns the manifest of a segment if it is cached and valid.
    pub async fn read(&self, key: TopicIdPartition, id: Uuid) -> Option<SegmentManifest> {
        if !self.entries.borrow_mut().touch((key, id)) {
            return None;
        }
        if let Some(object) = self.unwritten.borrow().get(&(key, id)) {
            return SegmentManifest::decode(object);
        }
        let path = self.path((key, id));
        let found = fs::read_file(&path).await.ok().and_then(|file| decode(id, file));
        if found.is_none() {
            warn!(file = %path.display(), "cached remote segment manifest is corrupt; downloading it again");
            self.entries.borrow_mut().remove((key, id));
        }
        found
    }

    /// Caches the manifest object of a segment. The file is written in the background.
    pub fn insert(self: &Rc<Self>, key: TopicIdPartition, id: Uuid, object: &Bytes) {
        let name = (key, id);
        let file = [id.as_bytes().as_slice(), &object[..]].concat();
        self.entries.borrow_mut().insert(name, u64::from_usize(file.len()));
        self.evict();
        if !self.contains(name) {
            return;
        }
        self.unwritten.borrow_mut().insert(name, object.clone());
        let files = self.clone();
        spawn(TaskPriority::Background, async move {
            let path = files.path(name);
            let written = fs::replace_file(&path, file).await;
            files.unwritten.borrow_mut().remove(&name);
            if let Err(error) = written {
                debug!(file = %path.display(), "failed to cache a remote segment manifest: {error}");
                files.entries.borrow_mut().remove(name);
                // A partial file would take space on a full disk without counting against the capacity.
                let _ = fs::remove_file(&files.dir.join(file_name(name) + TEMP_FILE_SUFFIX)).await;
            }
            if !files.contains(name) {
                // The write failed, or the entry was evicted or removed while the file was being written.
                files.delete(vec![name]);
            }
        })
        .detach();
    }

    pub fn remove_segment(self: &Rc<Self>, key: TopicIdPartition, id: Uuid) {
        self.remove_range((key, id)..=(key, id));
    }

    /// Removes all entries of a partition that this broker no longer hosts.
    pub fn remove_partition(self: &Rc<Self>, key: TopicIdPartition) {
        self.remove_range((key, Uuid::ZERO)..=(key, Uuid::from_bytes([0xff; 16])));
    }

    fn remove_range(self: &Rc<Self>, range: RangeInclusive<FileKey>) {
        let names: Vec<FileKey> = self.entries.borrow().files.range(range).map(|(name, _)| *name).collect();
        for name in &names {
            self.entries.borrow_mut().remove(*name);
        }
        self.delete(names);
    }

    fn evict(self: &Rc<Self>) {
        let names = self.entries.borrow_mut().evict(self.max_bytes.get());
        self.delete(names);
    }

    /// Deletes files in the background. A file that cannot be deleted is loaded again at the next start.
    fn delete(self: &Rc<Self>, names: Vec<FileKey>) {
        if names.is_empty() {
            return;
        }
        let files = self.clone();
        spawn(TaskPriority::Background, async move {
            let _deleting = files.deletion_lock.lock().await;
            // An entry may have been inserted again in the meantime.
            for name in names.into_iter().filter(|name| !files.contains(*name)) {
                let _ = fs::remove_file(&files.path(name)).await;
            }
        })
        .detach();
    }

    fn contains(&self, name: FileKey) -> bool {
        self.entries.borrow().files.contains_key(&name)
    }

    fn path(&self, name: FileKey) -> PathBuf {
        self.dir.join(file_name(name))
    }
}

#[derive(Default)]
struct IndexEntries {
    /// The size of each file, rounded up to whole blocks.
    files: BTreeMap<FileKey, u64>,
    lru: LruOrder<FileKey>,
    bytes: u64,
}

impl IndexEntries {
    fn insert(&mut self, name: FileKey, bytes: u64) {
        self.remove(name);
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        self.files.insert(name, bytes);
        self.lru.touch(&name);
        self.bytes += bytes;
    }

    fn remove(&mut self, name: FileKey) {
        self.bytes -= self.files.remove(&name).unwrap_or(0);
        self.lru.remove(&name);
    }

    /// Marks a file as most recently used. Returns `false` if it is not cached.
    fn touch(&mut self, name: FileKey) -> bool {
        let is_cached = self.files.contains_key(&name);
        if is_cached {
            self.lru.touch(&name);
        }
        is_cached
    }

    /// Removes the least recently used entries until the rest fit in `max_bytes`, and returns their keys.
    fn evict(&mut self, max_bytes: u64) -> Vec<FileKey> {
        let mut names = Vec::new();
        while self.bytes > max_bytes {
            let oldest = *self.lru.oldest_first().next().expect("a cache with a nonzero size has a file");
            self.remove(oldest);
            names.push(oldest);
        }
        names
    }
}

fn file_name((key, id): FileKey) -> String {
    format!("{key}-{id}")
}

/// Parses a file name. Returns `None` if it is not the name of a cache file.
fn parse(text: &str) -> Option<FileKey> {
    let (topic_id, rest) = text.split_at_checked(ID_LEN)?;
    let (partition, id) = rest.split_at_checked(rest.len().checked_sub(ID_LEN)?)?;
    let partition = partition.strip_prefix('-')?.strip_suffix('-')?.parse().ok().and_then(PartitionIndex::from_wire)?;
    let name = (TopicIdPartition { topic_id: Uuid::parse(topic_id)?, partition }, Uuid::parse(id)?);
    // Only the canonical form of the partition number and the IDs is accepted.
    (file_name(name) == text).then_some(name)
}

/// Decodes a file. Returns `None` if it is corrupt or belongs to another segment.
fn decode(id: Uuid, file: Vec<u8>) -> Option<SegmentManifest> {
    let file = Bytes::from(file);
    if !file.starts_with(id.as_bytes()) {
        return None;
    }
    SegmentManifest::decode(&file.slice(id.as_bytes().len()..))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::{DiskFault, Machine, World};
    use sakia_io::sleep;
    use sakia_protocol::ids::Offset;
    use sakia_remote::tiered::SegmentPart;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MAX_FILES: u64 = 3;

    fn key(partition: i32) -> TopicIdPartition {
        TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(partition) }
    }

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// Returns the encoded manifest of a segment that starts at `base`.
    fn object(base: i64) -> Bytes {
        let part = SegmentPart { next: Offset::new(base + 1), length: 9, crc32c: 5, max_timestamp_ms: 0 };
        let epochs = Vec::new();
        let producers = Bytes::new();
        let aborted = Vec::new();
        let blocks = Vec::new();
        SegmentManifest { base: Offset::new(base), parts: vec![part], epochs, producers, aborted, blocks }.encode()
    }

    fn path(name: &str) -> String {
        format!("/data/{DIR_NAME}/{name}")
    }

    fn names(machine: &Machine) -> Vec<String> {
        machine.disk().list_dir(path("")).unwrap()
    }

    /// Starts a shard that owns partition 0, runs `action`, and waits for the background tasks to finish.
    fn run<F>(world: &World, machine: &Machine, action: impl FnOnce(Rc<RemoteIndexCache>) -> F + 'static) -> F::Output
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let running = async move {
            let files = RemoteIndexCache::new("/data".as_ref(), MAX_FILES * BLOCK_BYTES);
            files.open(|key| key.partition.index() == 0).await;
            let output = action(files).await;
            sleep(SECOND).await;
            output
        };
        world.block_on(machine, SECOND * 10, running).unwrap()
    }

    #[test]
    fn entries_survive_restart_and_invalid_files_are_ignored() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let insert = |numbers: &'static [u8]| {
            run(&world, &machine, move |files| async move {
                numbers.iter().for_each(|number| files.insert(key(0), id(*number), &object(i64::from(*number))));
            });
        };
        let read = |number| {
            run(&world, &machine, move |files| async move {
                files.read(key(0), id(number)).await.map(|manifest| manifest.base.get())
            })
        };
        insert(&[1, 2]);
        assert_eq!([1, 2, 3].map(read), [Some(1), Some(2), None]);
        let file = |number| path(&file_name((key(0), id(number))));
        machine.disk().corrupt(file(1), 20, b"?").unwrap();
        let other = file(3);
        let of_another_segment = machine.disk().content(file(2)).unwrap();
        run(&world, &machine, move |_| async move {
            fs::replace_file(other.as_ref(), of_another_segment).await.unwrap();
        });
        assert_eq!([1, 2, 3].map(read), [None, Some(2), None]);
        insert(&[1, 3]);
        assert_eq!([1, 2, 3].map(read), [Some(1), Some(2), Some(3)], "the invalid files were replaced");
    }

    #[test]
    fn entry_is_readable_while_its_file_is_being_written() {
        let world = World::new(1);
        run(&world, &world.machine("broker"), |files| async move {
            files.insert(key(0), id(1), &object(0));
            assert!(files.read(key(0), id(1)).await.is_some());
        });
    }

    #[test]
    fn failed_write_leaves_no_file() {
        let world = World::new(1);
        let machine = world.machine("broker");
        machine.disk().fail_writes(DiskFault::next().on(TEMP_FILE_SUFFIX));
        run(&world, &machine, |files| async move {
            files.insert(key(0), id(1), &object(0));
            sleep(SECOND).await;
            assert!(files.read(key(0), id(1)).await.is_none());
            files.insert(key(0), id(2), &object(0));
        });
        assert_eq!(names(&machine), [file_name((key(0), id(2)))]);
    }

    #[test]
    fn least_recently_used_file_is_evicted() {
        let world = World::new(1);
        let machine = world.machine("broker");
        run(&world, &machine, |files| async move {
            (1..=3).for_each(|number| files.insert(key(0), id(number), &object(0)));
            sleep(SECOND).await;
            assert!(files.read(key(0), id(1)).await.is_some());
            files.insert(key(0), id(4), &object(0));
        });
        assert_eq!(names(&machine), [1, 3, 4].map(|number| file_name((key(0), id(number)))));
    }

    #[test]
    fn removed_entries_are_deleted_and_files_of_other_shards_are_kept() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let unfinished = |partition| format!("{}{TEMP_FILE_SUFFIX}", file_name((key(partition), id(9))));
        let others = [file_name((key(1), id(1))), unfinished(1)];
        let left = [others[0].clone(), others[1].clone(), unfinished(0)].map(|name| path(&name));
        run(&world, &machine, move |files| async move {
            for file in left {
                fs::replace_file(file.as_ref(), vec![0; 100]).await.unwrap();
            }
            (1..=3).for_each(|number| files.insert(key(0), id(number), &object(0)));
            sleep(SECOND).await;
            files.remove_segment(key(0), id(2));
        });
        let of_shard = [1, 3].map(|number| file_name((key(0), id(number))));
        assert_eq!(names(&machine), [&of_shard[..], &[unfinished(0)], &others[..]].concat());
        run(&world, &machine, |files| async move { files.remove_partition(key(0)) });
        assert_eq!(names(&machine), others);
    }

    #[test]
    fn only_canonical_file_names_parse() {
        let name = (key(12), id(200));
        let text = file_name(name);
        assert_eq!(parse(&text), Some(name));
        for invalid in
            [text.replace("-12-", "-012-"), text.replace("-12-", "-+12-"), format!("{text}x"), "x".to_owned()]
        {
            assert_eq!(parse(&invalid), None, "{invalid}");
        }
    }
}
