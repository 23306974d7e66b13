//! The WAL index, which maps offsets to WAL objects for all partitions of a shard. The leader serves references from
//! it.
//!
//! This module performs no I/O. A leader inserts a slice after its PUT completes, and a follower after appending it
//! ([`WalIndex::insert`]). Lookups use [`WalIndex::references_from`].
//!
//! A slice is inserted only if the local log contains its whole range in the same leader epoch, and truncation removes
//! it, so lookups need no further validation (R8). Slices below an advancing log start offset stay until they expire,
//! because fetches for them are rejected earlier. The slices of a partition never overlap, but there is a gap before
//! one that was published ahead of its predecessor.
//!
//! A recent slice takes about 140 bytes. The shard's oldest slices move to a compact tier of one or two bytes each
//! (`compact_slices`). When the memory budget is reached, the oldest objects are evicted for all partitions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, TopicIdPartition};
use sakia_remote::ObjectReference;
use sakia_remote::wal::object::SliceHeader;

use super::compact_slices::{CompactObjects, CompactSlices, release_spare_capacity};
use super::limits::EXACT_SLICES_DIVISOR;

/// One partition's records in one WAL object. For a slice from the compact tier, the byte range covers all record data
/// in the object and the length is an average.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexedSlice {
    pub object: ObjectReference,
    /// The position of the slice's first byte in the object.
    pub start: u32,
    /// The position after the slice's last byte. A GET must read at least this far.
    pub end: u32,
    pub base: Offset,
    /// The offset after the last record.
    pub next: Offset,
    /// The leader epoch shared by all batches.
    pub leader_epoch: LeaderEpoch,
    /// The size of the batches before object compression, which is what a follower has to buffer.
    pub raw_length: u32,
}

impl IndexedSlice {
    /// Creates an entry from a slice header in the object's manifest.
    pub fn new(object: ObjectReference, header: &SliceHeader) -> Self {
        let position = |at: u64| u32::try_from(at).expect("positions in an object are below OBJECT_LENGTH_MAX");
        Self {
            object,
            start: position(header.start),
            end: position(header.end),
            base: header.base,
            next: header.next,
            leader_epoch: header.leader_epoch,
            raw_length: header.raw_length,
        }
    }
}

/// The extent and epochs of the local log, against which slices are validated (R8).
#[derive(Clone, Copy, Debug)]
pub struct LocalLogRange<'a> {
    /// The first offset on the local disk.
    pub local_start: Offset,
    /// The offset after the last appended record. R1 allows unwritten records here.
    pub log_end_offset: Offset,
    pub epochs: &'a EpochCache,
}

impl LocalLogRange<'_> {
    /// Returns whether the log contains all of `base..next` in exactly this epoch.
    pub fn contains(&self, base: Offset, next: Offset, epoch: LeaderEpoch) -> bool {
        base >= self.local_start
            && base < next
            && next <= self.log_end_offset
            && self.epochs.epoch_at(base) == Some(epoch)
            && self
                .epochs
                .end_offset_for(epoch, self.log_end_offset)
                .is_some_and(|(found, end)| found == epoch && next <= end)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InsertResult {
    Inserted,
    /// The partition is not open on this shard, or its generation has changed (R7).
    Stale,
    /// The local log does not contain the slice in that epoch (R8).
    NotInLog,
    /// The slice overlaps one that is already indexed.
    Overlapping,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    slice: IndexedSlice,
    stamp: u64,
}

#[derive(Default, Debug)]
struct PartitionSlices {
    generation: u64,
    /// The compact tier. All its slices precede those in `slices`.
    compact: CompactSlices,
    /// The exact tier, sorted by base offset.
    slices: VecDeque<Entry>,
}

impl PartitionSlices {
    /// Returns the number of leading exact slices for which `is_before` holds.
    ///
    /// Insertions and the fetches of followers that keep up concern the newest slices, so those are tried first. With
    /// many partitions, each step of a binary search is a cache miss.
    fn count_slices(&self, is_before: impl Fn(&IndexedSlice) -> bool) -> usize {
        const NEWEST_SLICES: usize = 8;
        match self.slices.iter().rev().take(NEWEST_SLICES).position(|entry| is_before(&entry.slice)) {
            Some(later) => self.slices.len() - later,
            None => self.slices.partition_point(|entry| is_before(&entry.slice)),
        }
    }
}

/// An entry in the shard's insertion-order queue. Entries of truncated slices stay until they reach the front.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    key: TopicIdPartition,
    base: Offset,
    stamp: u64,
    at: Duration,
}

const SLICE_BYTES: usize = size_of::<Entry>() + size_of::<Arrival>();

/// The WAL index of one shard.
#[derive(Debug)]
pub struct WalIndex {
    bytes_max: usize,
    /// The capacity of the exact tier.
    slices_max: usize,
    compact: CompactObjects,
    partitions: BTreeMap<TopicIdPartition, PartitionSlices>,
    arrivals: VecDeque<Arrival>,
    stamp: u64,
}

impl WalIndex {
    /// Creates an empty index for broker `me`. `bytes_max` is this shard's share of the memory for the WAL index.
    ///
    /// The index is not persisted, so records from before a restart use direct replication.
    pub fn new(me: BrokerId, bytes_max: usize) -> Self {
        let slices_max = (bytes_max / EXACT_SLICES_DIVISOR / SLICE_BYTES).max(1);
        let compact = CompactObjects::new(me);
        Self { bytes_max, slices_max, compact, partitions: BTreeMap::new(), arrivals: VecDeque::new(), stamp: 0 }
    }

    /// Registers a partition or updates its generation. Existing slices are kept, so a new leader can reference objects
    /// that it read as a follower.
    pub fn open(&mut self, key: TopicIdPartition, generation: u64) {
        let partition = self.partitions.entry(key).or_default();
        assert!(generation >= partition.generation, "generation of {key} must not decrease");
        partition.generation = generation;
    }

    pub fn close(&mut self, key: TopicIdPartition) {
        self.partitions.remove(&key);
    }

    /// Inserts a slice whose object has been uploaded.
    pub fn insert(
        &mut self,
        key: TopicIdPartition,
        generation: u64,
        slice: IndexedSlice,
        log: LocalLogRange<'_>,
        now: Duration,
    ) -> InsertResult {
        assert!(slice.start < slice.end && slice.end <= slice.object.object_length, "slice must lie within its object");
        let Some(partition) = self.partitions.get_mut(&key).filter(|partition| partition.generation == generation)
        else {
            return InsertResult::Stale;
        };
        if !log.contains(slice.base, slice.next, slice.leader_epoch) {
            return InsertResult::NotInLog;
        }
        if slice.base < partition.compact.end() {
            // The PUT was so slow that later slices have already moved to the compact tier.
            let is_inserted = partition.compact.insert(&slice, &mut self.compact, now);
            self.evict_to_budget();
            return if is_inserted { InsertResult::Inserted } else { InsertResult::Overlapping };
        }
        let position = partition.count_slices(|known| known.base < slice.base);
        let before = position.checked_sub(1).map(|before| partition.slices[before].slice);
        let after = partition.slices.get(position).map(|after| after.slice);
        let overlaps = |known: &IndexedSlice| known.base < slice.next && slice.base < known.next;
        if let Some(known) = before.filter(overlaps).or(after.filter(overlaps)) {
            assert!(
                known.leader_epoch == slice.leader_epoch,
                "indexed slice {}..{} survived a truncation: the log now has {}..{} in another epoch",
                known.base,
                known.next,
                slice.base,
                slice.next
            );
            return InsertResult::Overlapping;
        }
        self.stamp += 1;
        partition.slices.insert(position, Entry { slice, stamp: self.stamp });
        self.arrivals.push_back(Arrival { key, base: slice.base, stamp: self.stamp, at: now });
        if self.arrivals.len() > self.slices_max {
            self.compact_oldest();
            self.evict_to_budget();
        }
        InsertResult::Inserted
    }

    /// Moves the oldest inserted slice to the compact tier, along with any slices of its partition at lower offsets.
    fn compact_oldest(&mut self) {
        let Some(oldest) = self.arrivals.pop_front() else { return };
        let Some(partition) = self.partitions.get_mut(&oldest.key) else { return };
        // Unless PUTs finished out of order, this is the partition's first slice.
        let position = partition.slices.iter().take_while(|entry| entry.slice.base < oldest.base).count();
        if partition.slices.get(position).is_some_and(|entry| entry.stamp == oldest.stamp) {
            for entry in partition.slices.drain(..=position) {
                partition.compact.insert(&entry.slice, &mut self.compact, oldest.at);
            }
            release_spare_capacity(&mut partition.slices);
        }
    }

    /// Evicts a sixteenth of the compact tier's objects while the index exceeds its budget. The share doubles each
    /// round, because memory is freed only in whole blocks.
    fn evict_to_budget(&mut self) {
        let mut part = 16;
        while self.bytes() > self.bytes_max && self.compact.count() > 0 {
            self.evict(self.compact.count() / part + 1);
            part = (part / 2).max(1);
        }
    }

    /// Evicts the given number of the oldest objects, and their slices.
    fn evict(&mut self, objects: usize) {
        self.compact.evict(objects);
        self.compact.blocks =
            self.partitions.values_mut().map(|partition| partition.compact.remove_evicted(&self.compact)).sum();
    }

    /// Evicts the slices inserted before `before`, because their objects may soon be deleted by retention (R22).
    pub fn expire(&mut self, before: Duration) {
        while self.arrivals.front().is_some_and(|oldest| oldest.at < before) {
            self.compact_oldest();
        }
        let due = self.compact.count_older_than(before);
        if due > 0 {
            self.evict(due);
        }
    }

    /// Removes every slice of a partition that extends past `end`, after a log truncation. Returns those from the exact
    /// tier, newest first.
    pub fn truncate_from_end(&mut self, key: TopicIdPartition, end: Offset) -> Vec<IndexedSlice> {
        let mut removed = Vec::new();
        if let Some(partition) = self.partitions.get_mut(&key) {
            while let Some(last) = partition.slices.pop_back_if(|last| last.slice.next > end) {
                removed.push(last.slice);
            }
            partition.compact.truncate_from_end(end);
        }
        removed
    }

    /// Returns the slice that contains `from` and the contiguous slices after it (R9).
    pub fn references_from(&self, key: TopicIdPartition, from: Offset) -> impl Iterator<Item = IndexedSlice> {
        let mut expected = None;
        self.slices_from(key, from).take_while(move |slice| {
            let fits = expected.map_or(slice.base <= from, |expected| slice.base == expected);
            expected = Some(slice.next);
            fits
        })
    }

    /// Returns the object with the partition's highest offsets, if that slice is still in the exact tier.
    pub fn newest_object(&self, key: TopicIdPartition) -> Option<ObjectReference> {
        Some(self.partitions.get(&key)?.slices.back()?.slice.object)
    }

    /// Returns the first indexed offset at or above `from`. Direct replication is needed only up to there.
    pub fn next_indexed_offset(&self, key: TopicIdPartition, from: Offset) -> Option<Offset> {
        self.slices_from(key, from).next().map(|slice| slice.base.max(from))
    }

    /// Iterates over the slices that end after `from`, in offset order. There may be gaps between them.
    pub fn slices_from(&self, key: TopicIdPartition, from: Offset) -> impl Iterator<Item = IndexedSlice> {
        self.partitions.get(&key).into_iter().flat_map(move |partition| {
            let first = partition.count_slices(|slice| slice.next <= from);
            let exact = partition.slices.range(first..).map(|entry| entry.slice);
            partition.compact.slices_from(from, &self.compact).chain(exact)
        })
    }

    /// Returns the memory that the index counts against its budget.
    pub fn bytes(&self) -> usize {
        self.arrivals.len() * SLICE_BYTES + self.compact.bytes()
    }
}

#[cfg(test)]
impl WalIndex {
    /// Returns the number of exact slices and compact blocks for which a partition has memory allocated.
    pub(super) fn capacity(&self, key: TopicIdPartition) -> usize {
        self.partitions[&key].slices.capacity() + self.partitions[&key].compact.capacity()
    }
}
