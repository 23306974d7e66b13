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

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::fs::NEW_ENDING;
use sakia_io::{Class, fs, spawn};
use sakia_protocol::ids::{PartitionIndex, PartitionKey, Uuid};
use sakia_remote::tiered::Contents;
use tracing::{debug, warn};

use super::lru::Recency;
use super::segment_catalog::LAST_ID;

/// The directory has the same name as in Kafka.
const FOLDER: &str = "remote-log-index-cache";

/// The length of a base64-encoded UUID.
const ID_LEN: usize = 22;

/// File sizes are rounded up to whole disk blocks of this size when they count against the capacity.
const BLOCK_BYTES: u64 = 4096;

/// A partition and a segment ID. Keys sort by partition first.
type Name = (PartitionKey, Uuid);

/// The cached manifests of one shard's partitions.
pub(super) struct ContentsFiles {
    folder: PathBuf,
    bytes_max: u64,
    held: RefCell<Held>,
}

impl ContentsFiles {
    /// Creates an empty cache. [`Self::open`] loads the files that already exist.
    #[must_use]
    pub fn new(data_folder: &Path, bytes_max: u64) -> Rc<Self> {
        Rc::new(Self { folder: data_folder.join(FOLDER), bytes_max, held: RefCell::default() })
    }

    /// Loads the existing files of this shard's partitions. Their access times are unknown, so they are evicted before
    /// any file that is used from now on.
    pub async fn open(self: &Rc<Self>, is_own: impl Fn(&PartitionKey) -> bool) {
        let listed = async {
            fs::create_dir_all(&self.folder).await?;
            fs::list_dir(&self.folder).await
        };
        let entries = listed.await.unwrap_or_else(|why| {
            warn!(
                dir = %self.folder.display(), error = %why,
                "failed to open the remote index cache; manifests will not be cached on disk"
            );
            Vec::new()
        });
        for entry in entries {
            let unfinished = entry.name.strip_suffix(NEW_ENDING);
            let name = parse(unfinished.unwrap_or(&entry.name)).filter(|(key, _)| is_own(key));
            if let Some(name) = name.filter(|_| unfinished.is_none()) {
                self.held.borrow_mut().insert(name, entry.len);
            } else if name.is_some() {
                // The process stopped while writing this file. If the removal fails, the next start tries again.
                let _ = fs::remove_file(&self.folder.join(&entry.name)).await;
            }
        }
        self.shrink();
    }

    /// Returns the manifest of a segment if it is cached and valid.
    pub async fn read(&self, key: PartitionKey, id: Uuid) -> Option<Contents> {
        if !self.held.borrow_mut().touch((key, id)) {
            return None;
        }
        let path = self.path((key, id));
        let found = fs::read_file(&path).await.ok().and_then(|file| decode(id, file));
        if found.is_none() {
            warn!(file = %path.display(), "cached remote segment manifest is corrupt; downloading it again");
            self.held.borrow_mut().remove((key, id));
        }
        found
    }

    /// Caches the manifest object of a segment. The file is written in the background.
    pub fn keep(self: &Rc<Self>, key: PartitionKey, id: Uuid, object: &[u8]) {
        let name = (key, id);
        let file = [id.as_bytes().as_slice(), object].concat();
        self.held.borrow_mut().insert(name, u64::try_from(file.len()).expect("usize fits in u64"));
        self.shrink();
        if !self.holds(name) {
            return;
        }
        let files = self.clone();
        spawn(Class::Background, async move {
            let path = files.path(name);
            if let Err(why) = fs::replace_file(&path, file).await {
                debug!(file = %path.display(), "failed to cache a remote segment manifest: {why}");
                files.held.borrow_mut().remove(name);
                // A partial file would take space on a full disk without counting against the capacity.
                let _ = fs::remove_file(&files.folder.join(file_name(name) + NEW_ENDING)).await;
            }
            if !files.holds(name) {
                // The write failed, or the entry was evicted or removed while the file was being written.
                files.delete(vec![name]);
            }
        })
        .detach();
    }

    /// Removes the entry of a segment that was deleted.
    pub fn forget_segment(self: &Rc<Self>, key: PartitionKey, id: Uuid) {
        self.forget((key, id)..=(key, id));
    }

    /// Removes all entries of a partition that this broker no longer hosts.
    pub fn forget_partition(self: &Rc<Self>, key: PartitionKey) {
        self.forget((key, Uuid::ZERO)..=(key, LAST_ID));
    }

    fn forget(self: &Rc<Self>, which: RangeInclusive<Name>) {
        let names: Vec<Name> = self.held.borrow().files.range(which).map(|(name, _)| *name).collect();
        for name in &names {
            self.held.borrow_mut().remove(*name);
        }
        self.delete(names);
    }

    fn shrink(self: &Rc<Self>) {
        let names = self.held.borrow_mut().shrink(self.bytes_max);
        self.delete(names);
    }

    /// Deletes files in the background. A file that cannot be deleted is loaded again at the next start.
    fn delete(self: &Rc<Self>, names: Vec<Name>) {
        if names.is_empty() {
            return;
        }
        let files = self.clone();
        spawn(Class::Background, async move {
            for name in names {
                let _ = fs::remove_file(&files.path(name)).await;
            }
        })
        .detach();
    }

    fn holds(&self, name: Name) -> bool {
        self.held.borrow().files.contains_key(&name)
    }

    fn path(&self, name: Name) -> PathBuf {
        self.folder.join(file_name(name))
    }
}

#[derive(Default)]
struct Held {
    /// The size of each file, rounded up to whole blocks.
    files: BTreeMap<Name, u64>,
    recency: Recency<Name>,
    bytes: u64,
}

impl Held {
    fn insert(&mut self, name: Name, bytes: u64) {
        self.remove(name);
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        self.files.insert(name, bytes);
        self.recency.touch(&name);
        self.bytes += bytes;
    }

    fn remove(&mut self, name: Name) {
        self.bytes -= self.files.remove(&name).unwrap_or(0);
        self.recency.forget(&name);
    }

    /// Marks a file as most recently used. Returns `false` if it is not cached.
    fn touch(&mut self, name: Name) -> bool {
        let is_held = self.files.contains_key(&name);
        if is_held {
            self.recency.touch(&name);
        }
        is_held
    }

    /// Removes the least recently used entries until the rest fit in `max_bytes`, and returns their keys.
    fn shrink(&mut self, bytes_max: u64) -> Vec<Name> {
        let mut names = Vec::new();
        while self.bytes > bytes_max {
            let oldest = *self.recency.oldest_first().next().expect("a cache with a nonzero size has a file");
            self.remove(oldest);
            names.push(oldest);
        }
        names
    }
}

fn file_name((key, id): Name) -> String {
    format!("{key}-{id}")
}

/// Parses a file name. Returns `None` if it is not the name of a cache file.
fn parse(text: &str) -> Option<Name> {
    let (topic_id, rest) = text.split_at_checked(ID_LEN)?;
    let (partition, id) = rest.split_at_checked(rest.len().checked_sub(ID_LEN)?)?;
    let partition = partition.strip_prefix('-')?.strip_suffix('-')?.parse().ok().and_then(PartitionIndex::from_wire)?;
    let name = (PartitionKey { topic_id: Uuid::parse(topic_id)?, partition }, Uuid::parse(id)?);
    // Only the canonical form of the partition number and the IDs is accepted.
    (file_name(name) == text).then_some(name)
}

/// Decodes a file. Returns `None` if it is corrupt or belongs to another segment.
fn decode(id: Uuid, file: Vec<u8>) -> Option<Contents> {
    let file = Bytes::from(file);
    if !file.starts_with(id.as_bytes()) {
        return None;
    }
    Contents::decode(&file.slice(id.as_bytes().len()..))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_io::sim::{Failing, Machine, World};
    use sakia_io::sleep;
    use sakia_protocol::ids::Offset;
    use sakia_remote::tiered::Part;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FILES_MAX: u64 = 3;

    fn key(partition: i32) -> PartitionKey {
        PartitionKey { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(partition) }
    }

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// Returns the encoded manifest of a segment that starts at `base`.
    fn object(base: i64) -> Bytes {
        let part = Part { next: Offset::new(base + 1), length: 9, crc32c: 5, max_timestamp_ms: 0 };
        let (epochs, producers, aborted) = (Vec::new(), Bytes::new(), Vec::new());
        Contents { base: Offset::new(base), parts: vec![part], epochs, producers, aborted }.encode()
    }

    fn path(name: &str) -> String {
        format!("/data/{FOLDER}/{name}")
    }

    fn names(machine: &Machine) -> Vec<String> {
        machine.disk().names(path("")).unwrap()
    }

    /// Starts a shard that owns partition 0, runs `action`, and waits for the background tasks to finish.
    fn run<F>(world: &World, machine: &Machine, act: impl FnOnce(Rc<ContentsFiles>) -> F + 'static) -> F::Output
    where
        F: Future + 'static,
        F::Output: 'static,
    {
        let running = async move {
            let files = ContentsFiles::new("/data".as_ref(), FILES_MAX * BLOCK_BYTES);
            files.open(|key| key.partition.index() == 0).await;
            let output = act(files).await;
            sleep(SECOND).await;
            output
        };
        world.block_on(machine, SECOND * 10, running).unwrap()
    }

    #[test]
    fn entries_survive_restart_and_invalid_files_are_ignored() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let keep = |numbers: &'static [u8]| {
            run(&world, &machine, move |files| async move {
                numbers.iter().for_each(|number| files.keep(key(0), id(*number), &object(i64::from(*number))));
            });
        };
        let read = |number| {
            run(&world, &machine, move |files| async move {
                files.read(key(0), id(number)).await.map(|contents| contents.base.get())
            })
        };
        keep(&[1, 2]);
        assert_eq!([1, 2, 3].map(read), [Some(1), Some(2), None]);
        let file = |number| path(&file_name((key(0), id(number))));
        machine.disk().damage(file(1), 20, b"?").unwrap();
        let (other, of_another_segment) = (file(3), machine.disk().content(file(2)).unwrap());
        run(&world, &machine, move |_| async move {
            fs::replace_file(other.as_ref(), of_another_segment).await.unwrap();
        });
        assert_eq!([1, 2, 3].map(read), [None, Some(2), None]);
        keep(&[1, 3]);
        assert_eq!([1, 2, 3].map(read), [Some(1), Some(2), Some(3)], "the invalid files were replaced");
    }

    #[test]
    fn failed_write_leaves_no_file() {
        let world = World::new(1);
        let machine = world.machine("broker");
        machine.disk().fail_writes(Failing::next().on(NEW_ENDING));
        run(&world, &machine, |files| async move {
            files.keep(key(0), id(1), &object(0));
            sleep(SECOND).await;
            assert!(files.read(key(0), id(1)).await.is_none());
            files.keep(key(0), id(2), &object(0));
        });
        assert_eq!(names(&machine), [file_name((key(0), id(2)))]);
    }

    #[test]
    fn least_recently_used_file_is_evicted() {
        let world = World::new(1);
        let machine = world.machine("broker");
        run(&world, &machine, |files| async move {
            (1..=3).for_each(|number| files.keep(key(0), id(number), &object(0)));
            sleep(SECOND).await;
            assert!(files.read(key(0), id(1)).await.is_some());
            files.keep(key(0), id(4), &object(0));
        });
        assert_eq!(names(&machine), [1, 3, 4].map(|number| file_name((key(0), id(number)))));
    }

    #[test]
    fn removed_entries_are_deleted_and_files_of_other_shards_are_kept() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let unfinished = |partition| format!("{}{NEW_ENDING}", file_name((key(partition), id(9))));
        let others = [file_name((key(1), id(1))), unfinished(1)];
        let left = [others[0].clone(), others[1].clone(), unfinished(0)].map(|name| path(&name));
        run(&world, &machine, move |files| async move {
            for file in left {
                fs::replace_file(file.as_ref(), vec![0; 100]).await.unwrap();
            }
            (1..=3).for_each(|number| files.keep(key(0), id(number), &object(0)));
            sleep(SECOND).await;
            files.forget_segment(key(0), id(2));
        });
        let of_shard = [1, 3].map(|number| file_name((key(0), id(number))));
        assert_eq!(names(&machine), [&of_shard[..], &[unfinished(0)], &others[..]].concat());
        run(&world, &machine, |files| async move { files.forget_partition(key(0)) });
        assert_eq!(names(&machine), others);
    }

    #[test]
    fn only_canonical_file_names_parse() {
        let name = (key(12), id(200));
        let text = file_name(name);
        assert_eq!(parse(&text), Some(name));
        for strange in
            [text.replace("-12-", "-012-"), text.replace("-12-", "-+12-"), format!("{text}x"), "x".to_owned()]
        {
            assert_eq!(parse(&strange), None, "{strange}");
        }
    }
}
