//! Compares the objects in tiered storage with the remote segment metadata.
//!
//! The inspection lists all objects, groups them by partition, and reports each object that is missing, corrupt or
//! unexpected. A deleted topic is reported as one difference per partition, because a repair deletes all of its
//! objects.
//!
//! It costs two listings and one small GET per segment. `--read-records` adds another GET per segment and one per 4
//! MiB.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use clap::Args;
use sakia_admin::format;
use sakia_io::{Task, TaskPriority, spawn, wall_clock_ms};
use sakia_protocol::ids::{TopicIdPartition, Uuid};
use sakia_remote::request::ListedObject;
use sakia_remote::tiered::{SegmentManifest, SegmentPart, TieredKeySpace, has_valid_checksums};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::open::OpenedStore;
use sakia_store::ownership::exclusive_since_ms;
use sakia_store::pages::list_all;
use sakia_tiered::rebuild::SegmentFinder;
use sakia_tiered::{RemoteSegment, SegmentCatalog, with_retry};

use super::{ClusterSnapshot, TieredPartition, name_of};
use crate::error::CliError;
use crate::output::OutputFormat;
use crate::progress::{Progress, Unit};
use crate::store::{block_on_shard, open};

/// The number of parts that are downloaded at once to verify their checksums.
const CONCURRENT_PART_READS: usize = 4;

/// The age after which an object without finished metadata counts as abandoned. A younger one may belong to an upload
/// in progress.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_hours(1);

/// The arguments that select the store and the depth of the inspection.
#[derive(Args)]
pub(super) struct StoreArgs {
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
    pub(super) key: TopicIdPartition,
    /// The display name of the partition.
    pub(super) partition: String,
    /// The key of the object, or the partition's prefix for `DeletedTopic`.
    pub(super) object: ObjectKey,
    pub(super) kind: DifferenceKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DifferenceKind {
    /// An object of a finished segment is missing, so its records cannot be read.
    Missing { segment: Uuid },
    /// An object of a finished segment is corrupt, so its records cannot be read.
    Corrupt { segment: Uuid },
    /// The manifest of a finished segment is missing or corrupt. Its records exist but cannot be located.
    Unindexed { segment: Uuid },
    /// The object belongs to an upload or deletion that has not finished. The leader cleans it up.
    Unfinished { segment: Uuid, age: Duration },
    /// The object belongs to no known segment.
    Orphan { segment: Option<Uuid>, age: Duration },
    /// The remaining objects of a partition of a deleted topic. The age is that of the newest object.
    DeletedTopic { objects: usize, bytes: u64, age: Duration },
    /// Like `DeletedTopic`, but the objects may belong to another cluster with the same cluster ID.
    UnknownTopic { objects: usize, bytes: u64 },
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ", self.partition, self.object)?;
        match self.kind {
            DifferenceKind::Missing { .. } => f.write_str("is missing or has the wrong length"),
            DifferenceKind::Corrupt { .. } => f.write_str("is corrupt"),
            DifferenceKind::Unindexed { .. } => {
                f.write_str("is missing or corrupt; the records that it indexes still exist")
            }
            DifferenceKind::Unfinished { age, .. } => {
                write!(f, "belongs to an unfinished upload or deletion, and was written {} ago", format::duration(age))
            }
            DifferenceKind::Orphan { age, .. } => {
                write!(f, "belongs to no segment, and was written {} ago", format::duration(age))
            }
            DifferenceKind::UnknownTopic { objects, bytes } => write!(
                f,
                "belongs to a deleted topic or to another cluster with this cluster ID: {objects} objects, {}; \
                 only `sakia store delete` deletes them",
                format::bytes(bytes as f64)
            ),
            DifferenceKind::DeletedTopic { objects, bytes, age } => write!(
                f,
                "remains from a deleted topic: {objects} objects, {}, the last written {} ago; `sakia tier repair` \
                 deletes them after a week",
                format::bytes(bytes as f64),
                format::duration(age)
            ),
        }
    }
}

/// The segment metadata of a partition, in a form that can be sent to another thread.
struct KnownSegments {
    key: TopicIdPartition,
    partition: String,
    finished: Vec<RemoteSegment>,
    /// The ids of all segments, including unfinished ones.
    ids: BTreeSet<Uuid>,
}

impl KnownSegments {
    fn new(tier: &TieredPartition) -> Self {
        let finished = tier.segments().into_iter().map(|tiered| RemoteSegment::clone(tiered)).collect();
        Self { key: tier.key, partition: tier.name(), finished, ids: tier.index.ids().collect() }
    }

    fn difference(&self, object: ObjectKey, kind: DifferenceKind) -> Difference {
        Difference { key: self.key, partition: self.partition.clone(), object, kind }
    }
}

/// Returns all differences between the store and the metadata. Partitions that have objects but no known segment are
/// added to `cluster`, without their log start offsets.
pub(super) fn inspect_store(
    args: &StoreArgs,
    cluster: &mut ClusterSnapshot,
    format: OutputFormat,
) -> Result<Vec<Difference>, CliError> {
    let progress = Progress::new(format, "inspecting partitions", Unit::Items, None);
    let opened = open(&args.url)?;
    let space = TieredKeySpace::new(&opened.prefix, &cluster.id);
    let store = opened.store.clone();
    let within = space.clone();
    let stored =
        run_on_shard(move || async move { SegmentFinder { store: Rc::new(store), space: within }.partitions().await })?;
    let known: BTreeSet<TopicIdPartition> = cluster.tiers.iter().map(|tier| tier.key).collect();
    let mut deleted = Vec::new();
    for key in stored.difference(&known).copied() {
        match name_of(&cluster.routing.metadata, &key) {
            Some(topic) => cluster.tiers.push(TieredPartition::new(key, topic)),
            None => {
                let topic = cluster.deleted_topics.get(&key.topic_id).cloned();
                deleted.push((key, topic.unwrap_or_else(|| key.topic_id.to_string())));
            }
        }
    }
    let known: Vec<KnownSegments> = cluster.tiers.iter().map(KnownSegments::new).collect();
    if is_wrong_store(&known, &stored) {
        let reason = "the store contains none of the known segments; check that the URL equals remote.log.storage.url, \
             including its prefix";
        return Err(CliError::invalid(reason));
    }
    let OpenedStore { store, prefix, .. } = opened;
    let reads_records = args.read_records;
    let cluster_id = cluster.id.clone();
    run_on_shard(move || async move {
        let since_ms = exclusive_since_ms(&store, &prefix, &cluster_id).await?;
        let inspector = Inspector { store: Rc::new(store), space };
        let mut differences = Vec::new();
        for (done, partition) in known.iter().enumerate() {
            progress.set_items(done, known.len() + deleted.len());
            differences.extend(inspector.check_partition(partition).await?);
        }
        for (key, topic) in &deleted {
            progress.advance(1);
            differences.extend(inspector.check_deleted_topic(*key, topic, since_ms).await?);
        }
        // Read the records last, because it can take hours and the metadata is stale by then.
        if reads_records {
            for (done, partition) in known.iter().enumerate() {
                progress.set_items(done, known.len());
                progress.set_message(format!("reading the records of {}", partition.partition));
                differences.extend(inspector.check_records(partition).await?);
            }
        }
        Ok(differences)
    })
}

/// Keeps the differences that still hold according to the latest metadata. Segments and topics may have been created or
/// deleted during the inspection, which took `elapsed`.
pub(super) fn retain_current(
    mut differences: Vec<Difference>,
    latest: &ClusterSnapshot,
    elapsed: Duration,
) -> Vec<Difference> {
    let tiers: BTreeMap<TopicIdPartition, &SegmentCatalog> =
        latest.tiers.iter().map(|tier| (tier.key, &tier.index)).collect();
    let finished: BTreeSet<Uuid> =
        latest.tiers.iter().flat_map(TieredPartition::segments).map(|tiered| tiered.metadata.id).collect();
    let now = unix_time();
    differences.retain(|difference| {
        let since = |segment| tiers.get(&difference.key).and_then(|index| index.state_since(segment));
        let topic_exists = || name_of(&latest.routing.metadata, &difference.key).is_some();
        match difference.kind {
            DifferenceKind::Missing { segment }
            | DifferenceKind::Corrupt { segment }
            | DifferenceKind::Unindexed { segment } => finished.contains(&segment),
            // The objects' age says nothing, because a segment whose deletion has just begun has old objects.
            DifferenceKind::Unfinished { segment, .. } => {
                let is_abandoned = |timestamp| now.saturating_sub(timestamp) >= ABANDONED_AFTER;
                !finished.contains(&segment) && since(segment).is_some_and(is_abandoned)
            }
            DifferenceKind::Orphan { segment, age } => {
                age >= elapsed && segment.and_then(since).is_none() && topic_exists()
            }
            DifferenceKind::DeletedTopic { .. } | DifferenceKind::UnknownTopic { .. } => !topic_exists(),
        }
    });
    differences
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns whether the store has no object of any partition with segments. In that case the URL is probably wrong, and
/// a repair would make the leaders delete intact segments from the real store.
fn is_wrong_store(known: &[KnownSegments], stored: &BTreeSet<TopicIdPartition>) -> bool {
    let mut copied = known.iter().filter(|known| !known.finished.is_empty()).peekable();
    copied.peek().is_some() && copied.all(|known| !stored.contains(&known.key))
}

/// Runs requests to the store on a temporary shard.
pub(super) fn run_on_shard<T, F>(make: impl FnOnce() -> F + Send + 'static) -> Result<T, CliError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StoreError>> + 'static,
{
    block_on_shard(make)?.map_err(|error| CliError::failed(format!("failed to read tiered storage: {error}")))
}

/// Lists all objects with a prefix. Retries keep one failed request from aborting an inspection that takes hours.
async fn list(store: &dyn ObjectStore, prefix: &str) -> Result<Vec<ListedObject>, StoreError> {
    with_retry(async || list_all(store, prefix).await).await
}

/// Inspects the objects of one cluster in tiered storage.
struct Inspector {
    store: Rc<dyn ObjectStore>,
    space: TieredKeySpace,
}

impl Inspector {
    async fn check_partition(&self, known: &KnownSegments) -> Result<Vec<Difference>, StoreError> {
        let listed = list(&*self.store, &self.space.partition_prefix(&known.key)).await?;
        let mut differences = Vec::new();
        for tiered in &known.finished {
            let found = self.check_segment(&known.key, tiered, &listed).await?;
            differences.extend(found.into_iter().map(|(object, kind)| known.difference(object, kind)));
        }
        let finished: BTreeSet<Uuid> = known.finished.iter().map(|tiered| tiered.metadata.id).collect();
        for ListedObject { key, modified_ms, .. } in listed {
            let age = age_of(modified_ms);
            let kind = match self.space.segment_of(&known.key, &key) {
                Some(id) if finished.contains(&id) => continue,
                Some(segment) if known.ids.contains(&segment) => DifferenceKind::Unfinished { segment, age },
                segment => DifferenceKind::Orphan { segment, age },
            };
            differences.push(known.difference(key, kind));
        }
        Ok(differences)
    }

    /// Checks that the manifest and the parts of a finished segment exist and have the right lengths.
    async fn check_segment(
        &self,
        key: &TopicIdPartition,
        tiered: &RemoteSegment,
        listed: &[ListedObject],
    ) -> Result<Vec<(ObjectKey, DifferenceKind)>, StoreError> {
        let segment = tiered.metadata.id;
        let is_present = |object: &ObjectKey, length: u32| {
            let found = listed.binary_search_by(|listed| listed.key.cmp(object));
            found.is_ok_and(|index| listed[index].length == u64::from(length))
        };
        let name = self.space.manifest(key, &tiered.metadata);
        let is_record = |object: &&ListedObject| {
            object.key != name && self.space.segment_of(key, &object.key) == Some(tiered.metadata.id)
        };
        let has_records = || {
            listed.iter().filter(is_record).map(|part| part.length).sum::<u64>() == u64::from(tiered.metadata.length)
        };
        let unindexed_or = |kind| if has_records() { DifferenceKind::Unindexed { segment } } else { kind };
        if !is_present(&name, tiered.manifest_length) {
            return Ok(vec![(name.clone(), unindexed_or(DifferenceKind::Missing { segment }))]);
        }
        let Some(bytes) = read(&*self.store, &name, tiered.manifest_length).await? else { return Ok(Vec::new()) };
        let Some(contents) = SegmentManifest::decode(&bytes) else {
            return Ok(vec![(name.clone(), unindexed_or(DifferenceKind::Corrupt { segment }))]);
        };
        let missing =
            self.parts(key, tiered, &contents).into_iter().filter(|(name, part)| !is_present(name, part.length));
        Ok(missing.map(|(name, _)| (name, DifferenceKind::Missing { segment })).collect())
    }

    fn parts(
        &self,
        key: &TopicIdPartition,
        tiered: &RemoteSegment,
        contents: &SegmentManifest,
    ) -> Vec<(ObjectKey, SegmentPart)> {
        let parts = contents.parts.iter().copied().enumerate();
        parts.map(|(number, part)| (self.space.part(key, &tiered.metadata, number), part)).collect()
    }

    /// Returns the parts with a block whose checksum is wrong. `check_partition` reports all other problems.
    async fn check_records(&self, known: &KnownSegments) -> Result<Vec<Difference>, StoreError> {
        let mut differences = Vec::new();
        for tiered in &known.finished {
            let name = self.space.manifest(&known.key, &tiered.metadata);
            let bytes = read(&*self.store, &name, tiered.manifest_length).await?;
            let Some(contents) = bytes.as_ref().and_then(SegmentManifest::decode) else { continue };
            for some in self.parts(&known.key, tiered, &contents).chunks(CONCURRENT_PART_READS) {
                let begin = |(name, part): &(ObjectKey, SegmentPart)| {
                    let blocks = contents.blocks_of(part).to_vec();
                    spawn(TaskPriority::Background, verify_part(self.store.clone(), name.clone(), blocks))
                };
                let tasks: Vec<Task<Result<bool, StoreError>>> = some.iter().map(begin).collect();
                for (task, (name, _)) in tasks.into_iter().zip(some) {
                    if !task.await? {
                        let kind = DifferenceKind::Corrupt { segment: tiered.metadata.id };
                        differences.push(known.difference(name.clone(), kind));
                    }
                }
            }
        }
        Ok(differences)
    }

    /// Summarizes the remaining objects of a partition of a deleted topic. They are known to be this cluster's only if
    /// they were written after `since_ms`.
    async fn check_deleted_topic(
        &self,
        key: TopicIdPartition,
        topic: &str,
        since_ms: Option<i64>,
    ) -> Result<Option<Difference>, StoreError> {
        let prefix = self.space.partition_prefix(&key);
        let listed = list(&*self.store, &prefix).await?;
        let Some(newest_ms) = listed.iter().map(|object| object.modified_ms).max() else { return Ok(None) };
        let bytes = listed.iter().map(|object| object.length).sum();
        let kind = if since_ms.is_some_and(|since_ms| newest_ms >= since_ms) {
            DifferenceKind::DeletedTopic { objects: listed.len(), bytes, age: age_of(newest_ms) }
        } else {
            DifferenceKind::UnknownTopic { objects: listed.len(), bytes }
        };
        let partition = format!("{topic}-{}", key.partition);
        Ok(Some(Difference { key, partition, object: ObjectKey::new(&prefix), kind }))
    }
}

/// Reads the first `length` bytes of an object. Returns `None` if the object was deleted after the listing, or is too
/// short, which the listing already shows.
async fn read(store: &dyn ObjectStore, name: &ObjectKey, length: u32) -> Result<Option<Bytes>, StoreError> {
    match with_retry(async || store.get(name, 0..u64::from(length)).await).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(StoreError::NotFound | StoreError::OutOfRange { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns `false` if a fetch would reject one of the part's blocks as corrupt.
async fn verify_part(
    store: Rc<dyn ObjectStore>,
    name: ObjectKey,
    blocks: Vec<SegmentPart>,
) -> Result<bool, StoreError> {
    let length: u32 = blocks.iter().map(|block| block.length).sum();
    Ok(read(&*store, &name, length).await?.is_none_or(|bytes| has_valid_checksums(&bytes, &blocks)))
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
    use sakia_remote::tiered::{CopiedSizes, RemoteLogEvent, RemoteSegmentMetadata, SegmentState, SegmentUpdate};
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
    fn segment() -> (KnownSegments, SegmentManifest) {
        let part = |next| SegmentPart { next: Offset::new(next), length: 9, crc32c: CRC, max_timestamp_ms: -1 };
        let epochs = Vec::new();
        let producers = Bytes::new();
        let contents = SegmentManifest {
            base: Offset::ZERO,
            parts: vec![part(10), part(20)],
            epochs,
            producers,
            aborted: Vec::new(),
            blocks: Vec::new(),
        };
        let segment = RemoteSegmentMetadata {
            id: id(1),
            base: Offset::ZERO,
            next: Offset::new(20),
            epochs: Vec::new(),
            max_timestamp_ms: -1,
            length: 18,
            broker: BrokerId::new(1),
        };
        let contents_length = u32::try_from(contents.encode().len()).expect("manifest length should fit in u32");
        let key = TopicIdPartition { topic_id: id(9), partition: PartitionIndex::new(0) };
        let finished = vec![RemoteSegment { metadata: segment, manifest_length: contents_length }];
        (KnownSegments { key, partition: "cold-0".to_owned(), finished, ids: BTreeSet::from([id(1), id(2)]) }, contents)
    }

    #[test]
    fn store_without_any_known_segment_is_the_wrong_store() {
        let (known, _) = segment();
        let other = TopicIdPartition { partition: PartitionIndex::new(1), ..known.key };
        let empty = KnownSegments { key: other, partition: String::new(), finished: Vec::new(), ids: BTreeSet::new() };
        let key = known.key;
        let known = [known, empty];
        assert!(is_wrong_store(&known, &BTreeSet::new()) && is_wrong_store(&known, &BTreeSet::from([other])));
        assert!(!is_wrong_store(&known, &BTreeSet::from([key])));
        assert!(!is_wrong_store(&known[1..], &BTreeSet::new()), "nothing was uploaded yet");
    }

    #[test]
    fn changes_during_the_inspection_are_not_differences() {
        let (known, _) = segment();
        let broker = BrokerId::new(1);
        let mut index = SegmentCatalog::default();
        let tasks = |number, base| {
            let (id, base, next) = (id(number), Offset::new(base), Offset::new(base + 10));
            RemoteLogEvent::SegmentAdded(RemoteSegmentMetadata { id, base, next, ..known.finished[0].metadata.clone() })
        };
        let change = |number, state, copied| {
            RemoteLogEvent::SegmentUpdated(SegmentUpdate { id: id(number), state, copied, broker })
        };
        let copied = Some(CopiedSizes { length: 18, manifest_length: 9 });
        let long_ago = Duration::ZERO;
        let now = unix_time();
        let events = [
            (tasks(1, 0), long_ago),
            (change(1, SegmentState::CopyFinished, copied), long_ago),
            (tasks(2, 10), long_ago),
            (tasks(4, 20), now),
        ];
        for ((event, timestamp), at) in events.iter().zip(0..) {
            index.apply(Offset::new(at), event, *timestamp);
        }
        let partitions = vec![MetadataResponsePartition::default()];
        let topic = MetadataResponseTopic {
            name: Some("cold".to_owned()),
            topic_id: known.key.topic_id,
            partitions,
            ..MetadataResponseTopic::default()
        };
        let mut latest = ClusterSnapshot {
            id: String::new(),
            routing: crate::tier::Routing {
                metadata: MetadataResponse { topics: vec![topic], ..MetadataResponse::default() },
                ..Default::default()
            },
            tiers: vec![TieredPartition { index, ..TieredPartition::new(known.key, "cold".to_owned()) }],
            deleted_topics: BTreeMap::new(),
        };
        let hour = Duration::from_hours(1);
        let all = [
            DifferenceKind::Missing { segment: id(1) },
            DifferenceKind::Missing { segment: id(3) },
            DifferenceKind::Unfinished { segment: id(1), age: DAY },
            DifferenceKind::Unfinished { segment: id(2), age: DAY },
            DifferenceKind::Unfinished { segment: id(4), age: DAY },
            DifferenceKind::Orphan { segment: Some(id(2)), age: hour },
            DifferenceKind::Orphan { segment: None, age: hour },
            DifferenceKind::Orphan { segment: Some(id(3)), age: hour / 2 },
            DifferenceKind::DeletedTopic { objects: 1, bytes: 1, age: DAY },
        ];
        let remaining = |latest: &ClusterSnapshot| -> Vec<DifferenceKind> {
            let found = all.iter().map(|kind| known.difference(ObjectKey::new("o"), *kind)).collect();
            retain_current(found, latest, hour).into_iter().map(|difference| difference.kind).collect()
        };
        assert_eq!(remaining(&latest), [all[0], all[3], all[6]]);
        latest.tiers[0].index.apply(Offset::new(9), &change(1, SegmentState::DeleteStarted, None), now);
        assert_eq!(remaining(&latest), [all[3], all[6]], "the segment's deletion has just begun");
        latest.routing.metadata = MetadataResponse::default();
        latest.tiers = Vec::new();
        assert_eq!(remaining(&latest), [all[8]], "the topic was deleted");
    }

    #[test]
    fn every_mismatched_object_is_reported() {
        let bucket = SimulatedBucket::new(1);
        let world = World::new(1);
        let machine = world.machine("tool");
        let inspection = async move {
            let (known, contents) = segment();
            let space = TieredKeySpace::new("tier", "one");
            let of = |segment: u8, number| {
                let segment = RemoteSegmentMetadata { id: id(segment), ..known.finished[0].metadata.clone() };
                space.part(&known.key, &segment, number)
            };
            let name = space.manifest(&known.key, &known.finished[0].metadata);
            bucket.overwrite(&name, contents.encode());
            [of(1, 0), of(1, 1), of(2, 0), of(3, 0)]
                .iter()
                .for_each(|name| bucket.overwrite(name, Bytes::from_static(RECORDS)));
            bucket.age(3 * DAY);
            // Throttled requests must be retried.
            bucket.change_faults(|faults| faults.slow_downs_per_mille = 300);
            let inspector = Inspector { store: Rc::new(bucket.client("tool")), space: space.clone() };
            let found = |differences: Result<Vec<Difference>, StoreError>| -> Vec<(ObjectKey, DifferenceKind)> {
                let differences = differences.expect("the store responds").into_iter();
                differences.map(|difference| (difference.object, difference.kind)).collect()
            };
            let whole = found(inspector.check_partition(&known).await);
            let [(unfinished, DifferenceKind::Unfinished { .. }), (left, DifferenceKind::Orphan { age, .. })] =
                &whole[..]
            else {
                panic!("{whole:?}")
            };
            assert_eq!((unfinished, left, format::duration(*age)), (&of(2, 0), &of(3, 0), "3 d".to_owned()));
            assert!(found(inspector.check_records(&known).await).is_empty());

            bucket.overwrite(&of(1, 1), Bytes::from_static(b"123456780"));
            assert_eq!(found(inspector.check_partition(&known).await).len(), 2, "the length is unchanged");
            assert_eq!(
                found(inspector.check_records(&known).await),
                [(of(1, 1), DifferenceKind::Corrupt { segment: id(1) })]
            );
            bucket.remove(&of(1, 0));
            assert_eq!(
                found(inspector.check_partition(&known).await)[0],
                (of(1, 0), DifferenceKind::Missing { segment: id(1) })
            );
            bucket.overwrite(&of(1, 0), Bytes::from_static(RECORDS));
            bucket.remove(&name);
            assert_eq!(
                found(inspector.check_partition(&known).await)[0],
                (name.clone(), DifferenceKind::Unindexed { segment: id(1) })
            );
            bucket.remove(&of(1, 0));
            assert_eq!(
                found(inspector.check_partition(&known).await)[0],
                (name.clone(), DifferenceKind::Missing { segment: id(1) })
            );
            bucket.overwrite(&name, Bytes::from(vec![0; contents.encode().len()]));
            assert_eq!(
                found(inspector.check_partition(&known).await)[0],
                (name, DifferenceKind::Corrupt { segment: id(1) })
            );

            let finder = SegmentFinder { store: Rc::new(bucket.client("tool")), space: space.clone() };
            let stored = finder.partitions().await.expect("the store responds");
            assert_eq!(stored, BTreeSet::from([known.key]));
            let left = inspector.check_deleted_topic(known.key, "cold", Some(0)).await.expect("the store responds");
            let text = left.expect("objects remain").to_string();
            assert!(text.starts_with("cold-0: ") && text.contains("from a deleted topic: 4 objects, "), "{text}");
        };
        world.block_on(&machine, Duration::from_mins(1), inspection).expect("inspection should finish");
    }
}
