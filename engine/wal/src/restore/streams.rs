//! Reads the head of every WAL object of the lost cluster, and summarizes what each partition has in each stream.
//!
//! A backup can be older than the last leader changes, so its WAL epochs are not enough to find the records. The scan
//! reads each sequenced stream up to the position at which a new leader would seal it (R16), because no record after
//! that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use sakia_io::{TaskPriority, spawn};
use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerEpoch, LeaderEpoch, MetadataIndex, Offset, TopicId, TopicIdPartition, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};
use sakia_remote::limits::HEAD_BYTES;
use sakia_remote::request::ListedObject;
use sakia_remote::wal::object::{ObjectError, SliceHeader, read_head};
use sakia_remote::wal::object_ack::seal::{SEAL_LENGTH, is_seal, seal};
use sakia_remote::wal::object_ack::stream_checkpoint::{LastSlices, decode};
use sakia_store::corruption::CorruptionCheck;
use sakia_store::label::{LABEL_LENGTH, LabelError, verify};
use sakia_store::pages::Pages;
use sakia_tiered::with_retry;

use super::backups::{download, put_if_absent, read_with};
use super::seed::{SliceLocation, StreamAddress, WalSlices};
use super::{BucketLocation, RestoreError};
use crate::object_ack::replay::{StreamEntry, first_seal_position};

/// The number of object heads that are read at once.
const CONCURRENT_HEAD_READS: usize = 64;

/// The number of slices of plain streams that are kept in memory, at 56 bytes each. Further ones are reported as lost.
const PLAIN_SLICES_MAX: usize = 10_000_000;

/// Contiguous records of one partition in one sequenced stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SequencedRange {
    pub(super) stream: StreamAddress,
    pub(super) first_object: u64,
    /// The leader epochs of the records with their first offsets. The list is never empty.
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(super) end: Offset,
    /// Whether garbage collection may have deleted the preceding records from this stream.
    pub(super) follows_collected: bool,
}

#[derive(Clone, Default, Debug)]
pub(super) struct PartitionWal {
    pub(super) sequenced: Vec<SequencedRange>,
    pub(super) plain: Vec<WalSlices>,
    /// The leader epoch, the end offset and the log start offset of the newest slice in any stream.
    pub(super) newest: Option<(LeaderEpoch, Offset, Offset)>,
    /// The highest end offset that a WAL checkpoint records for a slice that garbage collection has deleted.
    pub(super) collected_end: Offset,
    /// The highest end offset that a WAL checkpoint records for a slice in an object that is missing or corrupt.
    pub(super) unreadable_end: Offset,
}

#[derive(Default)]
pub(super) struct WalContents {
    pub(super) partitions: BTreeMap<TopicIdPartition, PartitionWal>,
    /// The topics that have records, and were created or given more partitions after the image.
    pub(super) unknown_topics: BTreeSet<TopicId>,
    /// The objects of sequenced streams whose heads are corrupt.
    pub(super) corrupt: Vec<(StreamAddress, ObjectKey)>,
    /// The highest epoch of any stream.
    pub(super) last_stream_epoch: Option<BrokerEpoch>,
    /// The bucket and the key at which each unsealed stream ends.
    open_ends: Vec<(BucketLocation, ObjectKey)>,
    plain_slices: usize,
}

#[derive(Default)]
struct ListedStream {
    /// The objects and seals in ascending order.
    entries: Vec<StreamEntry>,
    /// The checkpoints in ascending order, each with the number of objects that it covers.
    checkpoints: Vec<(u64, ListedObject)>,
}

struct Head {
    slices: Vec<SliceHeader>,
    /// The index that the writer's metadata had reached.
    metadata_index: MetadataIndex,
}

/// Scans the streams of one incarnation in one bucket.
struct Scanner<'a> {
    image: &'a Image,
    bucket_index: u8,
    bucket: &'a BucketLocation,
    incarnation: Uuid,
    space: KeySpace,
    contents: &'a mut WalContents,
}

/// Scans the streams of the image's incarnation and of the earlier ones that may still hold its records.
pub(super) async fn scan(buckets: &[BucketLocation], image: &Image) -> Result<WalContents, RestoreError> {
    let wal_epochs = image.partitions().flat_map(|(_, partition)| &partition.wal_epochs);
    let used: BTreeSet<(Uuid, u8)> = wal_epochs
        .filter(|epoch| epoch.end != Some(epoch.start))
        .map(|epoch| (epoch.incarnation, epoch.bucket))
        .collect();
    let mut incarnations: BTreeSet<Uuid> = used.iter().map(|(incarnation, _)| *incarnation).collect();
    incarnations.extend(image.restore.iter().map(|restore| restore.source_incarnation).chain([image.incarnation]));
    let mut contents = WalContents::default();
    for incarnation in incarnations {
        for (index, bucket) in (0..).zip(buckets) {
            let space = KeySpace::new(&bucket.prefix, &incarnation.to_string());
            match verify(with_retry(async || bucket.store.get(&space.label(), 0..LABEL_LENGTH).await).await, index) {
                Err(LabelError::Unlabeled { .. }) if !used.contains(&(incarnation, index)) => {}
                result => result?,
            }
            Scanner { image, bucket_index: index, bucket, incarnation, space, contents: &mut contents }.run().await?;
        }
    }
    Ok(contents)
}

impl WalContents {
    /// Seals the streams where the scan found them to end, so that a surviving broker can acknowledge nothing more.
    pub(super) async fn seal_streams(&self) -> Result<(), RestoreError> {
        for (BucketLocation { store, .. }, key) in &self.open_ends {
            let is_sealed =
                put_if_absent(&**store, key, seal()).await? || is_seal(&download(&**store, key, SEAL_LENGTH).await?);
            if !is_sealed {
                return Err(RestoreError::StreamActive(key.clone()));
            }
        }
        Ok(())
    }
}

impl Scanner<'_> {
    async fn run(mut self) -> Result<(), RestoreError> {
        for (id, listed) in self.list_streams(&self.space.sequenced_root()).await? {
            self.scan_sequenced(id, listed).await?;
        }
        for (id, listed) in self.list_streams(&self.space.wal_prefix()).await? {
            self.scan_plain(id, listed).await?;
        }
        Ok(())
    }

    async fn list_streams(&mut self, prefix: &str) -> Result<BTreeMap<StreamId, ListedStream>, RestoreError> {
        let mut streams: BTreeMap<StreamId, ListedStream> = BTreeMap::new();
        let mut pages = Pages::new(&*self.bucket.store, prefix);
        while let Some(page) = with_retry(async || pages.next().await).await.map_err(RestoreError::store(prefix))? {
            for object in page {
                let entry = |number| StreamEntry { number, length: object.length };
                if let Some((id, number)) = self.space.parse_wal_object(&object.key) {
                    streams.entry(id).or_default().entries.push(entry(number));
                } else if let Some(id) = self.space.parse_sequenced_stream(&object.key) {
                    let stream = streams.entry(id).or_default();
                    stream.entries.extend(self.space.parse_sequenced(id, &object.key).map(entry));
                    if let Some(covers) = self.space.parse_checkpoint(id, &object.key) {
                        stream.checkpoints.push((covers, object));
                    }
                }
            }
        }
        let epochs = streams.keys().map(|id| id.stream_epoch);
        self.contents.last_stream_epoch = epochs.chain(self.contents.last_stream_epoch).max();
        Ok(streams)
    }

    async fn scan_sequenced(&mut self, id: StreamId, listed: ListedStream) -> Result<(), RestoreError> {
        let stream = self.address(id);
        let ListedStream { mut entries, checkpoints } = listed;
        let covers = checkpoints.last().map_or(0, |(covers, _)| *covers);
        // A seal that a checkpoint covers was written late, in place of a collected object, and ends nothing.
        entries.retain(|entry| entry.length != SEAL_LENGTH || entry.number >= covers);
        let lowest_seal = entries.iter().find(|entry| entry.length == SEAL_LENGTH).map(|entry| entry.number);
        let end = lowest_seal.unwrap_or_else(|| first_seal_position(covers, &entries));
        if lowest_seal.is_none() {
            self.contents.open_ends.push((self.bucket.clone(), self.space.wal_object(id, SEQUENCED_BASE + end)));
        }
        entries.retain(|entry| entry.number < end);
        // Garbage collection deletes objects in order, and only those that a checkpoint covers.
        let first = entries.first().map_or(end, |entry| entry.number);
        let collected_below = if first <= covers { first } else { 0 };

        let mut readable = BTreeSet::new();
        for chunk in entries.chunks(CONCURRENT_HEAD_READS) {
            for (number, head) in self.read_heads(id, SEQUENCED_BASE, chunk).await? {
                let Some(Head { slices, metadata_index }) = head else {
                    self.contents.corrupt.push((stream, self.space.wal_object(id, SEQUENCED_BASE + number)));
                    continue;
                };
                readable.insert(number);
                for slice in &slices {
                    if let Some(partition) = self.partition_of(slice, metadata_index) {
                        partition.add_sequenced(stream, number, slice, collected_below > 0);
                    }
                }
            }
        }
        // The image has the end offsets that an earlier restore derived from the checkpoints of earlier incarnations.
        if self.incarnation == self.image.incarnation {
            let mut last_slices = self.read_last_slices(&checkpoints).await?;
            last_slices.retain(|key, last| !readable.contains(&last.object) && self.image.partition(key).is_some());
            for (key, last) in last_slices {
                let partition = self.contents.partitions.entry(key).or_default();
                let is_collected = last.object < collected_below;
                let end = if is_collected { &mut partition.collected_end } else { &mut partition.unreadable_end };
                *end = last.end.max(*end);
            }
        }
        Ok(())
    }

    async fn scan_plain(&mut self, id: StreamId, listed: ListedStream) -> Result<(), RestoreError> {
        let stream = self.address(id);
        for chunk in listed.entries.chunks(CONCURRENT_HEAD_READS) {
            for (number, head) in self.read_heads(id, 0, chunk).await? {
                let Some(Head { slices, metadata_index }) = head else { continue };
                for (index, slice) in (0..).zip(&slices) {
                    let has_capacity = self.contents.plain_slices < PLAIN_SLICES_MAX;
                    if let Some(partition) = self.partition_of(slice, metadata_index)
                        && has_capacity
                    {
                        partition.add_plain(stream, slice.leader_epoch, SliceLocation::new(number, index, slice));
                        self.contents.plain_slices += 1;
                    }
                }
            }
        }
        Ok(())
    }

    fn address(&self, StreamId { broker, stream_epoch }: StreamId) -> StreamAddress {
        StreamAddress { bucket: self.bucket_index, incarnation: self.incarnation, broker, stream_epoch }
    }

    /// Records that a slice exists, and returns the summary of its partition if the image has that partition.
    fn partition_of(&mut self, slice: &SliceHeader, written_at: MetadataIndex) -> Option<&mut PartitionWal> {
        if self.image.partition(&slice.key).is_none() {
            // An image that is later than the slice shows that the topic was deleted or given up (R22).
            if self.incarnation == self.image.incarnation && written_at > self.image.index {
                self.contents.unknown_topics.insert(slice.key.topic_id);
            }
            return None;
        }
        let partition = self.contents.partitions.entry(slice.key).or_default();
        partition.newest = partition.newest.max(Some((slice.leader_epoch, slice.next, slice.log_start)));
        Some(partition)
    }

    /// Returns the number and the head of each object, or `None` instead of a head that is corrupt.
    async fn read_heads(
        &self,
        id: StreamId,
        first_sequence: u64,
        entries: &[StreamEntry],
    ) -> Result<Vec<(u64, Option<Head>)>, RestoreError> {
        let start_read = |entry: &StreamEntry| {
            let key = self.space.wal_object(id, first_sequence + entry.number);
            (entry.number, spawn(TaskPriority::Background, download_head(self.bucket.clone(), key, entry.length)))
        };
        let mut heads = Vec::new();
        for (number, read) in entries.iter().map(start_read).collect::<Vec<_>>() {
            heads.push((number, read.await?));
        }
        Ok(heads)
    }

    /// Returns the last slices that the newest valid checkpoint records.
    async fn read_last_slices(&self, checkpoints: &[(u64, ListedObject)]) -> Result<LastSlices, RestoreError> {
        for (_, listed) in checkpoints.iter().rev() {
            if let Ok(checkpoint) = read_with(&*self.bucket.store, listed, |bytes| decode(bytes).ok_or(())).await? {
                return Ok(checkpoint.last);
            }
        }
        Ok(LastSlices::new())
    }
}

/// Returns the head of an object, or `None` if that is corrupt.
async fn download_head(bucket: BucketLocation, key: ObjectKey, length: u64) -> Result<Option<Head>, RestoreError> {
    let mut head_length = HEAD_BYTES.min(length);
    let mut corruption = CorruptionCheck::default();
    loop {
        let bytes = download(&*bucket.store, &key, head_length).await?;
        let needed = match read_head(&bytes) {
            Ok(head) => {
                // A fill object holds copies of older records, out of order (R30).
                let slices = if head.prelude().is_fill { Vec::new() } else { head.slices().collect() };
                return Ok(Some(Head { slices, metadata_index: head.metadata_index() }));
            }
            Err(ObjectError::Truncated { needed, .. }) => u64::try_from(needed).ok(),
            Err(_) => None,
        };
        match needed.filter(|needed| (head_length + 1..=length).contains(needed)) {
            Some(needed) => head_length = needed,
            None if corruption.confirm(&bytes).map_err(RestoreError::store(&key))? => return Ok(None),
            None => {}
        }
    }
}

impl PartitionWal {
    /// Adds the next slice of a sequenced stream. `is_collected` tells whether the stream's first objects are deleted.
    fn add_sequenced(&mut self, stream: StreamAddress, object: u64, slice: &SliceHeader, is_collected: bool) {
        let previous = self.sequenced.last_mut().filter(|range| range.stream == stream);
        let follows_collected = is_collected && previous.is_none();
        match previous.filter(|range| range.end == slice.base && range.last_epoch() <= slice.leader_epoch) {
            Some(range) => {
                if range.last_epoch() < slice.leader_epoch {
                    range.epochs.push((slice.leader_epoch, slice.base));
                }
                range.end = slice.next;
            }
            None => {
                let epochs = vec![(slice.leader_epoch, slice.base)];
                let end = slice.next;
                self.sequenced.push(SequencedRange { stream, first_object: object, epochs, end, follows_collected });
            }
        }
    }

    /// Adds the next slice of a plain stream.
    fn add_plain(&mut self, stream: StreamAddress, leader_epoch: LeaderEpoch, slice: SliceLocation) {
        let is_continued = |range: &&mut WalSlices| {
            (range.stream, range.leader_epoch) == (stream, leader_epoch)
                && range.slices.last().is_some_and(|last| last.next == slice.base)
        };
        match self.plain.last_mut().filter(is_continued) {
            Some(range) => range.slices.push(slice),
            None => self.plain.push(WalSlices { stream, leader_epoch, slices: vec![slice] }),
        }
    }
}

impl SequencedRange {
    pub(super) fn start(&self) -> Offset {
        self.epochs[0].1
    }

    pub(super) fn last_epoch(&self) -> LeaderEpoch {
        self.epochs[self.epochs.len() - 1].0
    }
}
