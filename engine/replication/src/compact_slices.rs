//! The compact tier of the WAL index, which stores older slices in one or two bytes each for followers that were
//! offline.
//!
//! This module performs no I/O. Slices evicted from the exact tier of [`super::wal_index::WalIndex`] enter through
//! [`CompactSlices::insert`] and are read with [`CompactSlices::slices_from`].
//!
//! A slice usually starts where the previous one ended and lies in the next object. Each partition therefore stores
//! blocks of contiguous slices, delta-encoded as:
//! ```text
//! uvarint  record count * 2 + (1 if objects are skipped)
//! uvarint  number of skipped objects, present only if there are any
//! ```
//! Object metadata is stored once for all partitions, in [`CompactObjects`]. A slice's position in its object is not
//! kept, so followers read the whole object. Its length is approximated by the mean of its block.
//!
//! The slices of a partition never overlap, and evicting an object also evicts its slices.

use std::collections::VecDeque;
use std::iter::from_fn;
use std::time::Duration;

use sakia_protocol::binary::{Cursor, put_uvarint};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, OffsetDelta};
use sakia_remote::ObjectReference;
use sakia_remote::key::SEQUENCED_BASE;
use usize_cast::FromUsize;

use super::wal_index::IndexedSlice;

/// The encoded size of a block of slices. It bounds lookups, which decode half a block on average.
const BLOCK_BYTES: usize = 256;

/// The maximum encoded size of a slice: two 64-bit varints.
const SLICE_BYTES_MAX: usize = 20;

/// How many recent objects are searched for an existing entry. An older object, whose PUT was slow, gets a second
/// entry.
const NEWEST_OBJECTS: usize = 64;

/// Metadata of the objects written by this broker, shared by all partitions of a shard.
#[derive(Debug)]
pub(super) struct CompactObjects {
    me: BrokerId,
    /// The most recently added objects of the plain and of the sequenced stream. Every entry shares its bucket and its
    /// stream epoch with the one of its kind (R13).
    newest: [Option<ObjectReference>; 2],
    /// The number of the oldest entry. Entries are numbered from 1 in insertion order.
    first: u64,
    entries: VecDeque<CompactObject>,
    /// The number of blocks in all partitions: the last full count plus the blocks created since.
    pub(super) blocks: usize,
}

#[derive(Clone, Copy, Debug)]
struct CompactObject {
    sequence: u64,
    object_length: u32,
    manifest_length: u32,
    manifest_crc32c: u32,
    /// The publication time, in whole seconds since broker start.
    seconds: u32,
}

impl CompactObjects {
    /// Creates an empty table. It holds only this broker's objects, because a leader refers only to objects that it
    /// wrote.
    pub(super) fn new(me: BrokerId) -> Self {
        Self { me, newest: [None; 2], first: 1, entries: VecDeque::new(), blocks: 0 }
    }

    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the memory used by all objects and blocks.
    pub(super) fn bytes(&self) -> usize {
        self.entries.len() * size_of::<CompactObject>() + self.blocks * (size_of::<SliceBlock>() + BLOCK_BYTES)
    }

    /// Returns the number of objects published before `before` or in the same second.
    pub(super) fn count_older_than(&self, before: Duration) -> usize {
        self.entries.iter().take_while(|object| u64::from(object.seconds) <= before.as_secs()).count()
    }

    pub(super) fn evict(&mut self, count: usize) {
        let count = count.min(self.entries.len());
        self.entries.drain(..count);
        self.first += u64::from_usize(count);
    }

    /// Returns an entry number greater than `after` for an object, adding an entry if there is none.
    fn number(&mut self, object: ObjectReference, after: u64, at: Duration) -> u64 {
        let previous = self.newest[stream_index(object.sequence)].replace(object);
        if previous.is_some_and(|previous| previous.bucket != object.bucket || previous.stream() != object.stream()) {
            // The broker has a new stream, which is rare. The entries of the previous one could not be told apart.
            self.evict(self.entries.len());
            self.newest = [None; 2];
            self.newest[stream_index(object.sequence)] = Some(object);
        }
        let known = self.entries.iter().rev().take(NEWEST_OBJECTS).position(|known| known.sequence == object.sequence);
        let known = known.map(|back| self.last() - u64::from_usize(back));
        if let Some(number) = known.filter(|number| *number > after) {
            return number;
        }
        self.entries.push_back(CompactObject {
            sequence: object.sequence,
            object_length: object.object_length,
            manifest_length: object.manifest_length,
            manifest_crc32c: object.manifest_crc32c,
            seconds: u32::try_from(at.as_secs()).unwrap_or(u32::MAX),
        });
        self.last()
    }

    fn last(&self) -> u64 {
        self.first + u64::from_usize(self.entries.len()) - 1
    }

    /// Returns the reference for an entry number, or `None` if the entry was evicted.
    fn reference(&self, number: u64) -> Option<ObjectReference> {
        let position = usize::try_from(number.checked_sub(self.first)?).ok()?;
        let CompactObject { sequence, object_length, manifest_length, manifest_crc32c, .. } =
            *self.entries.get(position)?;
        Some(ObjectReference {
            sequence,
            object_length,
            manifest_length,
            manifest_crc32c,
            ..self.newest[stream_index(sequence)]?
        })
    }
}

/// Returns the position in [`CompactObjects::newest`] for an object with this sequence number.
fn stream_index(sequence: u64) -> usize {
    usize::from(sequence >= SEQUENCED_BASE)
}

/// Shrinks a queue that is less than a quarter full. The index's budget counts only entries, so a partition that was
/// once busy must not keep the memory of its peak.
pub(super) fn release_spare_capacity<T>(queue: &mut VecDeque<T>) {
    if queue.len() < queue.capacity().div_ceil(4) {
        queue.shrink_to(queue.len() * 2);
    }
}

#[derive(Default, Debug)]
pub(super) struct CompactSlices {
    /// Sorted by base offset.
    blocks: VecDeque<SliceBlock>,
}

impl CompactSlices {
    /// Returns the offset after the last slice.
    pub(super) fn end(&self) -> Offset {
        self.blocks.back().map_or(Offset::ZERO, |last| last.next)
    }

    /// Inserts a slice that was published at time `at`. Returns `false` if it overlaps an existing slice or belongs to
    /// another broker's object.
    pub(super) fn insert(&mut self, slice: &IndexedSlice, objects: &mut CompactObjects, at: Duration) -> bool {
        let position = self.blocks.partition_point(|block| block.base < slice.base);
        let before = position.checked_sub(1);
        let is_known = before.is_some_and(|before| slice.base < self.blocks[before].next)
            || self.blocks.get(position).is_some_and(|after| after.base < slice.next);
        if is_known || slice.object.broker != objects.me {
            return false;
        }
        if let Some(before) = before.filter(|before| self.blocks[*before].can_append(slice)) {
            let block = &mut self.blocks[before];
            let number = objects.number(slice.object, block.last, at);
            block.push(slice, number);
        } else {
            let number = objects.number(slice.object, 0, at);
            self.blocks.insert(position, SliceBlock::begin(slice, number));
            objects.blocks += 1;
        }
        true
    }

    /// Iterates over the slices that end after `from`, in offset order.
    pub(super) fn slices_from(&self, from: Offset, objects: &CompactObjects) -> impl Iterator<Item = IndexedSlice> {
        let first = self.blocks.partition_point(|block| block.next <= from);
        let slices = self.blocks.range(first..).flat_map(move |block| block.slices(objects));
        slices.skip_while(move |slice| slice.next <= from)
    }

    /// Removes the blocks whose objects have all been evicted, and returns the number of remaining blocks.
    pub(super) fn remove_evicted(&mut self, objects: &CompactObjects) -> usize {
        while self.blocks.front().is_some_and(|first| first.last < objects.first) {
            self.blocks.pop_front();
        }
        release_spare_capacity(&mut self.blocks);
        self.blocks.len()
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.blocks.capacity()
    }

    /// Removes every block that extends past `end`. Dropping whole blocks is safe, because slices of a past leader
    /// epoch are never referenced.
    pub(super) fn truncate_from_end(&mut self, end: Offset) {
        while self.blocks.back().is_some_and(|last| last.next > end) {
            self.blocks.pop_back();
        }
    }
}

/// A block of contiguous slices in one leader epoch.
#[derive(Debug)]
struct SliceBlock {
    leader_epoch: LeaderEpoch,
    count: u32,
    base: Offset,
    next: Offset,
    /// The entry number preceding that of the first slice's object.
    before: u64,
    /// The entry number of the last slice's object.
    last: u64,
    raw_bytes: u64,
    /// The slices, encoded as described in the module documentation.
    codes: Vec<u8>,
}

impl SliceBlock {
    fn begin(slice: &IndexedSlice, number: u64) -> Self {
        let mut block = Self {
            leader_epoch: slice.leader_epoch,
            count: 0,
            base: slice.base,
            next: slice.base,
            before: number - 1,
            last: number - 1,
            raw_bytes: 0,
            codes: Vec::with_capacity(BLOCK_BYTES),
        };
        block.push(slice, number);
        block
    }

    fn can_append(&self, slice: &IndexedSlice) -> bool {
        self.next == slice.base
            && self.leader_epoch == slice.leader_epoch
            && self.codes.len() + SLICE_BYTES_MAX <= BLOCK_BYTES
    }

    fn push(&mut self, slice: &IndexedSlice, number: u64) {
        assert!(number > self.last, "object numbers must increase within a block");
        let records = slice.next.since(self.next).expect("slice must end after its base offset").get();
        let records = u64::try_from(records).expect("record count is non-negative");
        let skipped = number - self.last - 1;
        put_uvarint(records * 2 + u64::from(skipped > 0), &mut self.codes);
        if skipped > 0 {
            put_uvarint(skipped, &mut self.codes);
        }
        self.next = slice.next;
        self.last = number;
        self.count += 1;
        self.raw_bytes += u64::from(slice.raw_length);
    }

    /// Decodes the slices whose objects have not been evicted.
    fn slices(&self, objects: &CompactObjects) -> impl Iterator<Item = IndexedSlice> {
        let mean = self.raw_bytes / u64::from(self.count);
        let raw_length = u32::try_from(mean).expect("mean of u32 values fits in u32");
        let mut codes = Cursor::new(&self.codes);
        let mut number = self.before;
        let mut next = self.base;
        let slices = from_fn(move || {
            let code = codes.uvarint().ok()?;
            let skipped = if code % 2 == 1 { codes.uvarint().ok()? } else { 0 };
            number += skipped + 1;
            let base = next;
            next = base
                .advance(OffsetDelta::new(i64::try_from(code / 2).expect("value was encoded from an offset delta")));
            Some(objects.reference(number).map(|object| IndexedSlice {
                object,
                start: object.head_length(),
                end: object.object_length,
                base,
                next,
                leader_epoch: self.leader_epoch,
                raw_length,
            }))
        });
        slices.flatten()
    }
}
