//! Contents of tiered segments on the disk: what was read of the slow store once is known after a restart too (Kafka's index cache).
//!
//! Path: a reader lacks the contents of a segment → its file here, or else a GET, which leaves one.
//! ```text
//! <data folder>/remote-log-index-cache/<topic id>-<partition>-<segment id>     segment id [u8;16] · the object `contents`
//! ```
//! Always: a file is written whole or not at all, and believed only if it names its segment and the object's checksum is right.
//! All shards share the folder without a lock: a name says of which partition it is, and only the owner of that touches it. Where a broker
//! comes back with another number of shards, files change their owners as partitions do.
//! At the bound what was not read for longest goes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::fs::NEW_ENDING;
use sakia_io::{Class, fs, spawn};
use sakia_protocol::ids::{PartitionIndex, PartitionKey, Uuid};
use sakia_remote::tier::Contents;
use tracing::{debug, warn};

use super::lru::Recency;
use super::segment_catalog::LAST_ID;

/// Kafka's name for it.
const FOLDER: &str = "remote-log-index-cache";

/// Characters of an id.
const ID_LEN: usize = 22;

/// A file takes whole blocks of the disk, and counts so.
const BLOCK_BYTES: u64 = 4096;

/// A segment, behind its partition.
type Name = (PartitionKey, Uuid);

/// The files of one shard.
pub(super) struct ContentsFiles {
    folder: PathBuf,
    bytes_max: u64,
    held: RefCell<Held>,
}

impl ContentsFiles {
    /// Those in a data folder; none is known before [`Self::open`].
    #[must_use]
    pub fn new(data_folder: &Path, bytes_max: u64) -> Rc<Self> {
        Rc::new(Self { folder: data_folder.join(FOLDER), bytes_max, held: RefCell::default() })
    }

    /// Finds what earlier runs left of partitions that belong to this shard. When that was read nobody knows: it goes before anything that is
    /// read from now on.
    pub async fn open(self: &Rc<Self>, is_own: impl Fn(&PartitionKey) -> bool) {
        let listed = async {
            fs::create_dir_all(&self.folder).await?;
            fs::list_dir(&self.folder).await
        };
        let entries = listed.await.unwrap_or_else(|why| {
            warn!(folder = %self.folder.display(), "contents of tiered segments cannot be kept on the disk: {why}");
            Vec::new()
        });
        for entry in entries {
            let unfinished = entry.name.strip_suffix(NEW_ENDING);
            let name = parse(unfinished.unwrap_or(&entry.name)).filter(|(key, _)| is_own(key));
            if let Some(name) = name.filter(|_| unfinished.is_none()) {
                self.held.borrow_mut().insert(name, entry.len);
            } else if name.is_some() {
                // Its process ended while it was written. What stays is found by the next start.
                let _ = fs::remove_file(&self.folder.join(&entry.name)).await;
            }
        }
        self.shrink();
    }

    /// The contents of a segment, if they are here.
    pub async fn read(&self, key: PartitionKey, id: Uuid) -> Option<Contents> {
        if !self.held.borrow_mut().touch((key, id)) {
            return None;
        }
        let path = self.path((key, id));
        let found = fs::read_file(&path).await.ok().and_then(|file| decode(id, file));
        if found.is_none() {
            warn!(file = %path.display(), "contents of a tiered segment are damaged on the disk, and are read from the slow store");
            self.held.borrow_mut().remove((key, id));
        }
        found
    }

    /// Keeps the contents of a segment, as the store has them; they are written in the background.
    pub fn keep(self: &Rc<Self>, key: PartitionKey, id: Uuid, object: &[u8]) {
        let name = (key, id);
        let file = [id.as_bytes().as_slice(), object].concat();
        self.held.borrow_mut().insert(name, u64::try_from(file.len()).expect("usize fits u64"));
        self.shrink();
        if !self.holds(name) {
            return;
        }
        let files = self.clone();
        spawn(Class::Background, async move {
            let path = files.path(name);
            if let Err(why) = fs::replace_file(&path, file).await {
                debug!(file = %path.display(), "contents of a tiered segment could not be kept: {why}");
                files.held.borrow_mut().remove(name);
                // What was written of it would take room on a full disk, and count for nothing.
                let _ = fs::remove_file(&files.folder.join(file_name(name) + NEW_ENDING)).await;
            }
            if !files.holds(name) {
                // Or its segment has gone meanwhile.
                files.delete(vec![name]);
            }
        })
        .detach();
    }

    /// A segment was deleted.
    pub fn forget_segment(self: &Rc<Self>, key: PartitionKey, id: Uuid) {
        self.forget((key, id)..=(key, id));
    }

    /// A partition has left this broker.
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

    /// Deletes files in the background. One that stays is found by the next start.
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
    /// The bytes of each.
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

    /// Whether there is such a file; it is the one that was used last from now on.
    fn touch(&mut self, name: Name) -> bool {
        let is_held = self.files.contains_key(&name);
        if is_held {
            self.recency.touch(&name);
        }
        is_held
    }

    /// Takes out what was not used for longest, until the rest is within the bound.
    fn shrink(&mut self, bytes_max: u64) -> Vec<Name> {
        let mut names = Vec::new();
        while self.bytes > bytes_max {
            let oldest = *self.recency.oldest_first().next().expect("there are bytes, so there is a file");
            self.remove(oldest);
            names.push(oldest);
        }
        names
    }
}

fn file_name((key, id): Name) -> String {
    format!("{key}-{id}")
}

/// Reads a file's name; `None` if it is none of these.
fn parse(text: &str) -> Option<Name> {
    let (topic_id, rest) = text.split_at_checked(ID_LEN)?;
    let (partition, id) = rest.split_at_checked(rest.len().checked_sub(ID_LEN)?)?;
    let partition = partition.strip_prefix('-')?.strip_suffix('-')?.parse().ok().and_then(PartitionIndex::from_wire)?;
    let name = (PartitionKey { topic_id: Uuid::parse(topic_id)?, partition }, Uuid::parse(id)?);
    // A number and an id have one spelling.
    (file_name(name) == text).then_some(name)
}

/// Reads a file; `None` if it is damaged or another segment's.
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
    use sakia_remote::tier::Part;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FILES_MAX: u64 = 3;

    fn key(partition: i32) -> PartitionKey {
        PartitionKey { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(partition) }
    }

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// The object of a segment that begins at `base`.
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

    /// One run of a shard that owns partition 0, until nothing goes on in the background.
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
    fn the_next_run_finds_what_was_kept_and_believes_nothing_else() {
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
        assert_eq!([1, 2, 3].map(read), [Some(1), Some(2), Some(3)], "they were written anew");
    }

    #[test]
    fn a_file_that_could_not_be_written_leaves_nothing() {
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
    fn at_the_bound_what_was_not_read_for_longest_goes() {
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
    fn what_is_gone_is_deleted_and_files_of_other_shards_stay() {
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
    fn a_name_has_one_spelling() {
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
