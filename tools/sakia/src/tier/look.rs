//! Compares the objects in tiered storage with the remote segment metadata.
//!
//! The inspection lists all objects, groups them by partition, and reports each object that is missing, corrupt or
//! unexpected. A deleted topic is reported as one difference per partition, because brokers eventually delete all of
//! its objects.
//!
//! It costs two listings and one small GET per segment. `--read-records` adds another GET per segment and one per 4
//! MiB.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use sakia_engine::tiered_storage::{PREFETCH_PARTS, TierIndex, Tiered, patiently};
use sakia_io::{Class, Task, spawn, wall_clock_ms};
use sakia_protocol::ids::{PartitionKey, Uuid};
use sakia_remote::request::ListedObject;
use sakia_remote::tiered::{Contents, Part, TierSpace};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::pages::{Pages, list_all};

use super::{Cluster, Tier, name_of, since_1970};
use crate::failure::Failure;
use crate::store::{on_a_shard, open};

/// The age after which an object without finished metadata counts as abandoned. A younger one may belong to an upload
/// in progress.
pub(super) const LEFT_FOR: Duration = Duration::from_hours(1);

/// The arguments that select the store and the depth of the inspection.
#[derive(Args)]
pub(super) struct StoreArguments {
    /// URL of tiered storage, as in `remote.log.storage.url`
    #[arg(value_name = "URL")]
    pub(super) url: String,
    /// Also download all records and verify their checksums; this incurs transfer costs
    #[arg(long)]
    pub(super) read_records: bool,
}

/// A mismatch between the object store and the remote segment metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Difference {
    pub(super) key: PartitionKey,
    /// The display name of the partition.
    pub(super) partition: String,
    /// The key of the object, or the partition's prefix for `DeletedTopic`.
    pub(super) object: ObjectKey,
    pub(super) what: What,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum What {
    /// An object of a finished segment is missing, so its records cannot be read.
    Missing { segment: Uuid },
    /// An object of a finished segment is corrupt, so its records cannot be read.
    Damaged { segment: Uuid },
    /// The manifest of a finished segment is missing or corrupt. Its records exist but cannot be located.
    Unindexed { segment: Uuid },
    /// The object belongs to an upload or deletion that has not finished. The leader cleans it up.
    Unfinished { segment: Uuid, age: Duration },
    /// The object belongs to no known segment.
    Left { segment: Option<Uuid>, age: Duration },
    /// The remaining objects of a partition of a deleted topic. The age is that of the newest object.
    Forgotten { objects: usize, bytes: u64, age: Duration },
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ", self.partition, self.object)?;
        match self.what {
            What::Missing { .. } => f.write_str("is missing or has the wrong length"),
            What::Damaged { .. } => f.write_str("is corrupt"),
            What::Unindexed { .. } => f.write_str("is missing or corrupt; the records that it indexes still exist"),
            What::Unfinished { age, .. } => {
                write!(f, "belongs to an unfinished upload or deletion, and was written {} ago", in_words(age))
            }
            What::Left { age, .. } => write!(f, "belongs to no segment, and was written {} ago", in_words(age)),
            What::Forgotten { objects, bytes, age } => write!(
                f,
                "remains from a deleted topic: {objects} objects, {} MiB, the last written {} ago; brokers \
                     delete them after a week",
                bytes >> 20,
                in_words(age)
            ),
        }
    }
}

fn in_words(age: Duration) -> String {
    match age.as_secs() / 3600 {
        hours @ 0..48 => format!("{hours} h"),
        hours => format!("{} days", hours / 24),
    }
}

/// The segment metadata of a partition, in a form that can be sent to another thread.
struct Known {
    key: PartitionKey,
    partition: String,
    finished: Vec<Tiered>,
    /// The ids of all segments, including unfinished ones.
    ids: BTreeSet<Uuid>,
}

impl Known {
    fn new(tier: &Tier) -> Self {
        let finished = tier.segments().into_iter().map(|tiered| Tiered::clone(tiered)).collect();
        Self { key: tier.key, partition: tier.name(), finished, ids: tier.index.ids().collect() }
    }

    fn differs(&self, object: ObjectKey, what: What) -> Difference {
        Difference { key: self.key, partition: self.partition.clone(), object, what }
    }
}

/// Returns all differences between the store and the metadata. Partitions that have objects but no known segment are
/// added to `cluster`, without their log start offsets.
pub(super) fn look_at_store(arguments: &StoreArguments, cluster: &mut Cluster) -> Result<Vec<Difference>, Failure> {
    let opened = open(&arguments.url)?;
    let space = TierSpace::new(&opened.prefix, &cluster.id);
    let (store, within) = (opened.store.clone(), space.clone());
    let there = ask(move || async move { partitions_there(&store, &within).await })?;
    let known: BTreeSet<PartitionKey> = cluster.tiers.iter().map(|tier| tier.key).collect();
    let mut forgotten = Vec::new();
    for key in there.difference(&known).copied() {
        match name_of(&cluster.metadata, &key) {
            Some(topic) => cluster.tiers.push(Tier::new(key, topic)),
            None => {
                let topic = cluster.gone.get(&key.topic_id).cloned();
                forgotten.push((key, topic.unwrap_or_else(|| key.topic_id.to_string())));
            }
        }
    }
    let known: Vec<Known> = cluster.tiers.iter().map(Known::new).collect();
    if is_another_store(&known, &there) {
        let why = "the store contains none of the known segments; check that the URL equals remote.log.storage.url, \
             including its prefix";
        return Err(Failure::refused(why));
    }
    let (store, reads_records) = (opened.store, arguments.read_records);
    ask(move || async move {
        let look = Look { store: Rc::new(store), space };
        let mut differences = Vec::new();
        for known in &known {
            differences.extend(look.at_partition(known).await?);
        }
        for (key, topic) in &forgotten {
            differences.extend(look.at_forgotten(*key, topic).await?);
        }
        // Read the records last, because it can take hours and the metadata is stale by then.
        for known in known.iter().filter(|_| reads_records) {
            differences.extend(look.at_records(known).await?);
        }
        Ok(differences)
    })
}

/// Keeps the differences that still hold according to the latest metadata. Segments and topics may have been created or
/// deleted during the inspection, which took `elapsed`.
pub(super) fn still(differences: Vec<Difference>, latest: &Cluster, looked_for: Duration) -> Vec<Difference> {
    let tiers: BTreeMap<PartitionKey, &TierIndex> = latest.tiers.iter().map(|tier| (tier.key, &tier.index)).collect();
    let finished: BTreeSet<Uuid> =
        latest.tiers.iter().flat_map(Tier::segments).map(|tiered| tiered.segment.id).collect();
    let now = since_1970();
    let stands = |difference: &Difference| {
        let since = |segment| tiers.get(&difference.key).and_then(|index| index.since(segment));
        let is_there = || name_of(&latest.metadata, &difference.key).is_some();
        match difference.what {
            What::Missing { segment } | What::Damaged { segment } | What::Unindexed { segment } => {
                finished.contains(&segment)
            }
            // The objects' age says nothing, because a segment whose deletion has just begun has old objects.
            What::Unfinished { segment, .. } => {
                let is_left = |told| now.saturating_sub(told) >= LEFT_FOR;
                !finished.contains(&segment) && since(segment).is_some_and(is_left)
            }
            What::Left { segment, age } => age >= looked_for && segment.and_then(since).is_none() && is_there(),
            What::Forgotten { .. } => !is_there(),
        }
    };
    differences.into_iter().filter(stands).collect()
}

/// Returns whether the store has no object of any partition with segments. In that case the URL is probably wrong, and
/// a repair would make the leaders delete intact segments from the real store.
fn is_another_store(known: &[Known], there: &BTreeSet<PartitionKey>) -> bool {
    let mut copied = known.iter().filter(|known| !known.finished.is_empty()).peekable();
    copied.peek().is_some() && copied.all(|known| !there.contains(&known.key))
}

/// Runs requests to the store on a temporary shard.
fn ask<T, F>(make: impl FnOnce() -> F + Send + 'static) -> Result<T, Failure>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StoreError>> + 'static,
{
    on_a_shard(make)?.map_err(|error| Failure::failed(format!("failed to read tiered storage: {error}")))
}

/// Returns the partitions that have objects in the store.
async fn partitions_there(store: &dyn ObjectStore, space: &TierSpace) -> Result<BTreeSet<PartitionKey>, StoreError> {
    let (mut found, mut pages) = (BTreeSet::new(), Pages::new(store, space.root()));
    while let Some(page) = patiently(async || pages.next().await).await? {
        found.extend(page.iter().filter_map(|object| space.partition_of(&object.key)));
    }
    Ok(found)
}

/// Lists all objects with a prefix. Retries keep one failed request from aborting an inspection that takes hours.
async fn list(store: &dyn ObjectStore, prefix: &str) -> Result<Vec<ListedObject>, StoreError> {
    patiently(async || list_all(store, prefix).await).await
}

/// Inspects the objects of one cluster in tiered storage.
struct Look {
    store: Rc<dyn ObjectStore>,
    space: TierSpace,
}

impl Look {
    async fn at_partition(&self, known: &Known) -> Result<Vec<Difference>, StoreError> {
        let listed = list(&*self.store, &self.space.partition_prefix(&known.key)).await?;
        let mut differences = Vec::new();
        for tiered in &known.finished {
            let found = self.at_segment(&known.key, tiered, &listed).await?;
            differences.extend(found.into_iter().map(|(object, what)| known.differs(object, what)));
        }
        let finished: BTreeSet<Uuid> = known.finished.iter().map(|tiered| tiered.segment.id).collect();
        for ListedObject { key, modified_ms, .. } in listed {
            let age = age_of(modified_ms);
            let what = match self.space.segment_of(&known.key, &key) {
                Some(id) if finished.contains(&id) => continue,
                Some(segment) if known.ids.contains(&segment) => What::Unfinished { segment, age },
                segment => What::Left { segment, age },
            };
            differences.push(known.differs(key, what));
        }
        Ok(differences)
    }

    /// Checks that the manifest and the parts of a finished segment exist and have the right lengths.
    async fn at_segment(
        &self,
        key: &PartitionKey,
        tiered: &Tiered,
        listed: &[ListedObject],
    ) -> Result<Vec<(ObjectKey, What)>, StoreError> {
        let segment = tiered.segment.id;
        let stands = |object: &ObjectKey, length: u32| {
            let found = listed.binary_search_by(|listed| listed.key.cmp(object));
            found.is_ok_and(|place| listed[place].length == u64::from(length))
        };
        let name = self.space.contents(key, &tiered.segment);
        let is_record = |object: &&ListedObject| {
            object.key != name && self.space.segment_of(key, &object.key) == Some(tiered.segment.id)
        };
        let has_records =
            || listed.iter().filter(is_record).map(|part| part.length).sum::<u64>() == u64::from(tiered.segment.length);
        let unindexed_or = |what| if has_records() { What::Unindexed { segment } } else { what };
        if !stands(&name, tiered.contents_length) {
            return Ok(vec![(name.clone(), unindexed_or(What::Missing { segment }))]);
        }
        let Some(bytes) = read(&*self.store, &name, tiered.contents_length).await? else { return Ok(Vec::new()) };
        let Some(contents) = Contents::decode(&bytes) else {
            return Ok(vec![(name.clone(), unindexed_or(What::Damaged { segment }))]);
        };
        let missing = self.parts(key, tiered, contents).into_iter().filter(|(name, part)| !stands(name, part.length));
        Ok(missing.map(|(name, _)| (name, What::Missing { segment })).collect())
    }

    fn parts(&self, key: &PartitionKey, tiered: &Tiered, contents: Contents) -> Vec<(ObjectKey, Part)> {
        let parts = contents.parts.into_iter().enumerate();
        parts.map(|(number, part)| (self.space.part(key, &tiered.segment, number), part)).collect()
    }

    /// Returns the parts whose checksums do not match. `check_partition` reports all other problems.
    async fn at_records(&self, known: &Known) -> Result<Vec<Difference>, StoreError> {
        let mut differences = Vec::new();
        for tiered in &known.finished {
            let name = self.space.contents(&known.key, &tiered.segment);
            let bytes = read(&*self.store, &name, tiered.contents_length).await?;
            let Some(contents) = bytes.as_ref().and_then(Contents::decode) else { continue };
            for some in self.parts(&known.key, tiered, contents).chunks(PREFETCH_PARTS) {
                let begin = |(name, part): &(ObjectKey, Part)| {
                    spawn(Class::Background, is_right(self.store.clone(), name.clone(), *part))
                };
                let begun: Vec<Task<Result<bool, StoreError>>> = some.iter().map(begin).collect();
                for (is_right, (name, _)) in begun.into_iter().zip(some) {
                    if !is_right.await? {
                        differences.push(known.differs(name.clone(), What::Damaged { segment: tiered.segment.id }));
                    }
                }
            }
        }
        Ok(differences)
    }

    /// Summarizes the remaining objects of a partition of a deleted topic.
    async fn at_forgotten(&self, key: PartitionKey, topic: &str) -> Result<Option<Difference>, StoreError> {
        let prefix = self.space.partition_prefix(&key);
        let listed = list(&*self.store, &prefix).await?;
        let newest_ms = listed.iter().map(|object| object.modified_ms).max();
        Ok(newest_ms.map(|newest_ms| {
            let bytes = listed.iter().map(|object| object.length).sum();
            let what = What::Forgotten { objects: listed.len(), bytes, age: age_of(newest_ms) };
            let partition = format!("{topic}-{}", key.partition);
            Difference { key, partition, object: ObjectKey::new(&prefix), what }
        }))
    }
}

/// Reads the first `length` bytes of an object. Returns `None` if the object was deleted after the listing, or is too
/// short, which the listing already shows.
async fn read(store: &dyn ObjectStore, name: &ObjectKey, length: u32) -> Result<Option<Bytes>, StoreError> {
    match patiently(async || store.get(name, 0..u64::from(length)).await).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(StoreError::Missing | StoreError::OutOfRange { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn is_right(store: Rc<dyn ObjectStore>, name: ObjectKey, part: Part) -> Result<bool, StoreError> {
    Ok(read(&*store, &name, part.length).await?.is_none_or(|bytes| part.holds(&bytes)))
}

/// Returns the age of an object. The store's clock may be ahead, so negative ages become zero.
fn age_of(modified_ms: i64) -> Duration {
    Duration::from_millis(u64::try_from(wall_clock_ms() - modified_ms).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::World;
    use sakia_protocol::ids::{BrokerId, Offset, PartitionIndex};
    use sakia_protocol::messages::metadata::{MetadataResponse, MetadataResponsePartition, MetadataResponseTopic};
    use sakia_remote::tiered::{Copied, SegmentChange, SegmentState, TierEvent, TierSegment};
    use sakia_store::SimulatedBucket;

    use super::*;

    const RECORDS: &[u8] = b"123456789";
    /// The standard CRC-32C check value, which is the checksum of `RECORDS`.
    const CRC: u32 = 0xe306_9283;
    const DAY: Duration = Duration::from_hours(24);

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// Returns the metadata and the manifest of a segment with two parts.
    fn segment() -> (Known, Contents) {
        let part = |next| Part { next: Offset::new(next), length: 9, crc32c: CRC, max_timestamp_ms: -1 };
        let (epochs, producers) = (Vec::new(), Bytes::new());
        let contents =
            Contents { base: Offset::ZERO, parts: vec![part(10), part(20)], epochs, producers, aborted: Vec::new() };
        let segment = TierSegment {
            id: id(1),
            base: Offset::ZERO,
            next: Offset::new(20),
            epochs: Vec::new(),
            max_timestamp_ms: -1,
            length: 18,
            broker: BrokerId::new(1),
        };
        let contents_length = u32::try_from(contents.encode().len()).expect("it is short");
        let key = PartitionKey { topic_id: id(9), partition: PartitionIndex::new(0) };
        let finished = vec![Tiered { segment, contents_length }];
        (Known { key, partition: "cold-0".to_owned(), finished, ids: BTreeSet::from([id(1), id(2)]) }, contents)
    }

    #[test]
    fn store_without_any_known_segment_is_the_wrong_store() {
        let (known, _) = segment();
        let other = PartitionKey { partition: PartitionIndex::new(1), ..known.key };
        let empty = Known { key: other, partition: String::new(), finished: Vec::new(), ids: BTreeSet::new() };
        let (key, known) = (known.key, [known, empty]);
        assert!(is_another_store(&known, &BTreeSet::new()) && is_another_store(&known, &BTreeSet::from([other])));
        assert!(!is_another_store(&known, &BTreeSet::from([key])));
        assert!(!is_another_store(&known[1..], &BTreeSet::new()), "nothing was uploaded yet");
    }

    #[test]
    fn changes_during_the_inspection_are_not_differences() {
        let (known, _) = segment();
        let (broker, mut index) = (BrokerId::new(1), TierIndex::default());
        let begun = |number, base| {
            let (id, base, next) = (id(number), Offset::new(base), Offset::new(base + 10));
            TierEvent::Begun(TierSegment { id, base, next, ..known.finished[0].segment.clone() })
        };
        let change =
            |number, state, copied| TierEvent::Changed(SegmentChange { id: id(number), state, copied, broker });
        let copied = Some(Copied { length: 18, contents_length: 9 });
        let (long_ago, now) = (Duration::ZERO, since_1970());
        let events = [
            (begun(1, 0), long_ago),
            (change(1, SegmentState::CopyFinished, copied), long_ago),
            (begun(2, 10), long_ago),
            (begun(4, 20), now),
        ];
        for ((event, told), at) in events.iter().zip(0..) {
            index.take(Offset::new(at), event, *told);
        }
        let partitions = vec![MetadataResponsePartition::default()];
        let topic = MetadataResponseTopic {
            name: Some("cold".to_owned()),
            topic_id: known.key.topic_id,
            partitions,
            ..MetadataResponseTopic::default()
        };
        let mut latest = Cluster {
            id: String::new(),
            metadata: MetadataResponse { topics: vec![topic], ..MetadataResponse::default() },
            tiers: vec![Tier { index, ..Tier::new(known.key, "cold".to_owned()) }],
            gone: BTreeMap::new(),
        };
        let hour = Duration::from_hours(1);
        let all = [
            What::Missing { segment: id(1) },
            What::Missing { segment: id(3) },
            What::Unfinished { segment: id(1), age: DAY },
            What::Unfinished { segment: id(2), age: DAY },
            What::Unfinished { segment: id(4), age: DAY },
            What::Left { segment: Some(id(2)), age: hour },
            What::Left { segment: None, age: hour },
            What::Left { segment: Some(id(3)), age: hour / 2 },
            What::Forgotten { objects: 1, bytes: 1, age: DAY },
        ];
        let remaining = |latest: &Cluster| -> Vec<What> {
            let found = all.iter().map(|what| known.differs(ObjectKey::new("o"), *what)).collect();
            still(found, latest, hour).into_iter().map(|difference| difference.what).collect()
        };
        assert_eq!(remaining(&latest), [all[0], all[3], all[6]]);
        latest.tiers[0].index.take(Offset::new(9), &change(1, SegmentState::DeleteStarted, None), now);
        assert_eq!(remaining(&latest), [all[3], all[6]], "the segment's deletion has just begun");
        (latest.metadata, latest.tiers) = (MetadataResponse::default(), Vec::new());
        assert_eq!(remaining(&latest), [all[8]], "the topic was deleted");
    }

    #[test]
    fn every_mismatched_object_is_reported() {
        let (bucket, world) = (SimulatedBucket::new(1), World::new(1));
        let machine = world.machine("tool");
        let looking = async move {
            let (known, contents) = segment();
            let space = TierSpace::new("tier", "one");
            let of = |segment: u8, number| {
                let segment = TierSegment { id: id(segment), ..known.finished[0].segment.clone() };
                space.part(&known.key, &segment, number)
            };
            let name = space.contents(&known.key, &known.finished[0].segment);
            bucket.overwrite(&name, contents.encode());
            [of(1, 0), of(1, 1), of(2, 0), of(3, 0)]
                .iter()
                .for_each(|name| bucket.overwrite(name, Bytes::from_static(RECORDS)));
            bucket.age(3 * DAY);
            // Throttled requests must be retried.
            bucket.change_faults(|faults| faults.slow_downs_per_mille = 300);
            let look = Look { store: Rc::new(bucket.client("tool")), space: space.clone() };
            let found = |differences: Result<Vec<Difference>, StoreError>| -> Vec<(ObjectKey, What)> {
                let differences = differences.expect("the store responds").into_iter();
                differences.map(|difference| (difference.object, difference.what)).collect()
            };
            let whole = found(look.at_partition(&known).await);
            let [(unfinished, What::Unfinished { .. }), (left, What::Left { age, .. })] = &whole[..] else {
                panic!("{whole:?}")
            };
            assert_eq!((unfinished, left, in_words(*age)), (&of(2, 0), &of(3, 0), "3 days".to_owned()));
            assert!(found(look.at_records(&known).await).is_empty());

            bucket.overwrite(&of(1, 1), Bytes::from_static(b"123456780"));
            assert_eq!(found(look.at_partition(&known).await).len(), 2, "the length is unchanged");
            assert_eq!(found(look.at_records(&known).await), [(of(1, 1), What::Damaged { segment: id(1) })]);
            bucket.remove(&of(1, 0));
            assert_eq!(found(look.at_partition(&known).await)[0], (of(1, 0), What::Missing { segment: id(1) }));
            bucket.overwrite(&of(1, 0), Bytes::from_static(RECORDS));
            bucket.remove(&name);
            assert_eq!(found(look.at_partition(&known).await)[0], (name.clone(), What::Unindexed { segment: id(1) }));
            bucket.remove(&of(1, 0));
            assert_eq!(found(look.at_partition(&known).await)[0], (name.clone(), What::Missing { segment: id(1) }));
            bucket.overwrite(&name, Bytes::from(vec![0; contents.encode().len()]));
            assert_eq!(found(look.at_partition(&known).await)[0], (name, What::Damaged { segment: id(1) }));

            let there = partitions_there(&bucket.client("tool"), &space).await.expect("the store responds");
            assert_eq!(there, BTreeSet::from([known.key]));
            let left = look.at_forgotten(known.key, "cold").await.expect("the store responds");
            let told = left.expect("objects remain").to_string();
            assert!(told.starts_with("cold-0: ") && told.contains("4 objects, 0 MiB, the last written 0 h ago"));
        };
        world.block_on(&machine, Duration::from_mins(1), looking).expect("it ends");
    }
}
