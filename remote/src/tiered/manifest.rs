//! The manifest of a remote log segment: its parts, and the state that a follower needs to resume the log after it.
//!
//! ```text
//!  0  magic      8 bytes  "SAKIATIR"
//!  8  version    u16 = 1
//! 10  first offset i64
//! 18  parts      u32, each: next offset i64 · length u32 · CRC-32C u32 · largest timestamp (ms) i64
//!     epochs     u32, each: leader epoch i32 · first offset i64     all epochs of the log up to the segment's end
//!     producers  u32 · producer state snapshot at the segment's end, in Kafka's format
//!     aborted    u32, each: producer id i64 · first offset in this segment i64 · offset of the abort marker i64
//!     blocks     u32, each like a part                              omitted if every part is a single block
//!     crc32c     u32 over all preceding bytes
//! ```
//! Integers are big-endian. The parts are contiguous and contain whole batches. Each part is divided into *blocks* of
//! whole batches, so that a reader can download and verify less than a part.
//!
//! `aborted` includes every aborted transaction with records in this segment, even if its marker is in a later one, so
//! a reader needs no other segment to filter them.

use std::ops::Range;

use bytes::Bytes;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, Format, binary_struct};
use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerId};
use usize_cast::IntoUsize;

use crate::wal::object_ack::stream_checkpoint::are_epochs_increasing;

const FORMAT: Format = Format { name: "segment manifest", magic: b"SAKIATIR", version: 1 };

/// One part of a remote segment, stored as an object of whole batches, or one block of a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentPart {
    /// The offset after the part's last record.
    pub next: Offset,
    /// The length of the part in bytes.
    pub length: u32,
    pub crc32c: u32,
    /// The largest record timestamp in milliseconds, or -1 if there is none.
    pub max_timestamp_ms: i64,
}

/// An aborted transaction that has records in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AbortedTxn {
    pub producer_id: ProducerId,
    /// The first offset of the transaction within this segment.
    pub first: Offset,
    /// The offset of the abort marker, which may be in a later segment.
    pub marker: Offset,
}

/// The decoded manifest of a remote segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentManifest {
    /// The offset of the segment's first record.
    pub base: Offset,
    /// The parts in offset order. The list is never empty.
    pub parts: Vec<SegmentPart>,
    /// All leader epochs of the log up to the end of the segment with their start offsets, oldest first.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The producer state snapshot at the end of the segment, in the format of Kafka's `<offset>.snapshot` files.
    pub producers: Bytes,
    /// The aborted transactions, ordered by marker offset.
    pub aborted: Vec<AbortedTxn>,
    /// The blocks of all parts in offset order. The list is empty if every part is a single block.
    pub blocks: Vec<SegmentPart>,
}

/// Consecutive blocks of one part, which one ranged GET reads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartRange<'a> {
    /// The index of the part in the manifest.
    pub part: usize,
    /// The location of the blocks in the part.
    pub bytes: Range<usize>,
    /// The offsets for which a read starts in these blocks. For a segment's first block, they begin at zero.
    pub offsets: Range<Offset>,
    pub blocks: &'a [SegmentPart],
}

binary_struct!(SegmentPart { next, length, crc32c, max_timestamp_ms });
binary_struct!(AbortedTxn { producer_id, first, marker });

impl Binary for SegmentManifest {
    fn put(&self, out: &mut Vec<u8>) {
        self.base.put(out);
        self.parts.put(out);
        self.epochs.put(out);
        self.producers.put(out);
        self.aborted.put(out);
        if !self.blocks.is_empty() {
            self.blocks.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            base: input.read()?,
            parts: input.read()?,
            epochs: input.read()?,
            producers: input.read()?,
            aborted: input.read()?,
            blocks: if input.is_empty() { Vec::new() } else { input.read()? },
        })
    }
}

/// Returns whether `bytes` consists of exactly these blocks, each with its checksum.
pub fn has_valid_checksums(mut bytes: &[u8], blocks: &[SegmentPart]) -> bool {
    let is_valid = |block: &SegmentPart| {
        bytes.split_off(..block.length.into_usize()).is_some_and(|bytes| crc32c::crc32c(bytes) == block.crc32c)
    };
    blocks.iter().all(is_valid) && bytes.is_empty()
}

impl AbortedTxn {
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.first < offsets.end && self.marker >= offsets.start
    }
}

impl SegmentManifest {
    fn all_blocks(&self) -> &[SegmentPart] {
        if self.blocks.is_empty() { &self.parts } else { &self.blocks }
    }

    /// Returns the blocks of one of this manifest's parts.
    pub fn blocks_of(&self, part: &SegmentPart) -> &[SegmentPart] {
        let all = self.all_blocks();
        let end_of = |part: &SegmentPart| all.partition_point(|block| block.next <= part.next);
        let previous = self.parts.iter().rfind(|earlier| earlier.next < part.next);
        &all[previous.map_or(0, end_of)..end_of(part)]
    }

    /// Returns the block with the first record at or after `offsets.start`, and as many of the part's following blocks
    /// as begin within `offsets` and keep the total within `max_bytes`. Returns `None` if the segment ends before.
    pub fn range_at(&self, offsets: Range<Offset>, max_bytes: usize) -> Option<PartRange<'_>> {
        let all = self.all_blocks();
        let first = all.partition_point(|block| block.next <= offsets.start);
        let mut length = all.get(first)?.length.into_usize();
        let part = self.parts.partition_point(|part| part.next <= offsets.start);
        let end = offsets.end.min(self.parts[part].next);
        let mut last = first;
        while all[last].next < end && length + all[last + 1].length.into_usize() <= max_bytes {
            last += 1;
            length += all[last].length.into_usize();
        }
        let end_of = |earlier: &[SegmentPart]| earlier.last().map_or(Offset::ZERO, |previous| previous.next);
        let part_start = end_of(&self.parts[..part]);
        let before = all[..first].iter().rev().take_while(|block| block.next > part_start);
        let position = before.map(|block| block.length.into_usize()).sum();
        let offsets = end_of(&all[..first])..all[last].next;
        Some(PartRange { part, bytes: position..position + length, offsets, blocks: &all[first..=last] })
    }

    /// Returns the largest record timestamp in milliseconds, or `None` if no record has one.
    pub fn max_timestamp_ms(&self) -> Option<i64> {
        self.parts.iter().map(|part| part.max_timestamp_ms).max().filter(|timestamp_ms| *timestamp_ms >= 0)
    }

    /// Returns the last offset of each block that has a record at or after `timestamp_ms`.
    pub fn blocks_since(&self, timestamp_ms: i64) -> impl Iterator<Item = Offset> {
        let blocks = self.all_blocks().iter().filter(move |block| block.max_timestamp_ms >= timestamp_ms);
        blocks.filter_map(|block| block.next.previous())
    }

    /// Returns the aborted transactions that overlap `offsets`.
    pub fn aborted_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = AbortedTxn> {
        self.aborted.iter().copied().filter(move |txn| txn.overlaps(&offsets))
    }

    pub fn encode(&self) -> Bytes {
        FORMAT.encode(|out| self.put(out)).into()
    }

    /// Decodes a manifest. Returns `None` if it is corrupt, is inconsistent or has an unknown version.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        FORMAT.decode(bytes, Self::take).ok().filter(Self::is_consistent)
    }

    fn is_consistent(&self) -> bool {
        let blocks = self.all_blocks();
        blocks.first().is_some_and(|first| self.base < first.next)
            && blocks.is_sorted_by(|block, later| block.next < later.next)
            && blocks.iter().all(|block| block.length > 0)
            && self.do_blocks_fill_parts()
            && are_epochs_increasing(&self.epochs)
    }

    fn do_blocks_fill_parts(&self) -> bool {
        let mut remaining = self.all_blocks();
        for part in &self.parts {
            let Some(last) = remaining.iter().position(|block| block.next == part.next) else { return false };
            let (blocks, later) = remaining.split_at(last + 1);
            if blocks.iter().map(|block| u64::from(block.length)).sum::<u64>() != u64::from(part.length) {
                return false;
            }
            remaining = later;
        }
        remaining.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aborted(producer_id: i64, first: i64, marker: i64) -> AbortedTxn {
        AbortedTxn { producer_id: ProducerId::new(producer_id), first: Offset::new(first), marker: Offset::new(marker) }
    }

    fn contents() -> SegmentManifest {
        let part =
            |next, max_timestamp_ms| SegmentPart { next: Offset::new(next), length: 9, crc32c: 5, max_timestamp_ms };
        SegmentManifest {
            base: Offset::new(10),
            parts: vec![part(20, 1000), part(35, 900), part(40, 3000)],
            epochs: vec![(LeaderEpoch::new(0), Offset::ZERO), (LeaderEpoch::new(4), Offset::new(12))],
            producers: Bytes::from_static(b"snapshot"),
            aborted: vec![aborted(1, 12, 18), aborted(2, 30, 55)],
            blocks: Vec::new(),
        }
    }

    /// Returns a manifest whose second part has three blocks.
    fn with_blocks() -> SegmentManifest {
        let block = |(next, length, max_timestamp_ms)| SegmentPart {
            next: Offset::new(next),
            length,
            crc32c: 7,
            max_timestamp_ms,
        };
        let blocks = [(20, 9, 1000), (25, 2, 800), (30, 3, 900), (35, 4, 700), (40, 9, 3000)].map(block).into();
        SegmentManifest { blocks, ..contents() }
    }

    #[test]
    fn range_has_whole_blocks_of_one_part_within_the_limits() {
        let range = |manifest: SegmentManifest, from, end, max_bytes| {
            let found = manifest.range_at(Offset::new(from)..Offset::new(end), max_bytes)?;
            Some((found.part, found.bytes, found.offsets.start.get()..found.offsets.end.get()))
        };
        assert_eq!(range(with_blocks(), 10, 99, 99), Some((0, 0..9, 0..20)));
        assert_eq!(range(with_blocks(), 20, 99, 99), Some((1, 0..9, 20..35)));
        assert_eq!(range(with_blocks(), 24, 99, 8), Some((1, 0..5, 20..30)));
        assert_eq!(range(with_blocks(), 25, 30, 99), Some((1, 2..5, 25..30)));
        assert_eq!(range(with_blocks(), 34, 99, 0), Some((1, 5..9, 30..35)));
        assert_eq!(range(with_blocks(), 40, 99, 99), None);
        assert_eq!(range(contents(), 34, 99, 0), Some((1, 0..9, 20..35)));
    }

    #[test]
    fn finds_blocks_of_each_part() {
        let manifest = with_blocks();
        for (part, blocks) in manifest.parts.iter().zip([0..1, 1..4, 4..5]) {
            assert_eq!(manifest.blocks_of(part), &manifest.blocks[blocks]);
        }
    }

    #[test]
    fn finds_blocks_by_timestamp() {
        let since = |time| with_blocks().blocks_since(time).map(Offset::get).collect::<Vec<_>>();
        assert_eq!([900, 1001, 3001].map(since), [vec![19, 29, 39], vec![39], vec![]]);
    }

    #[test]
    fn rejects_blocks_that_do_not_fill_the_parts() {
        let edits: [fn(&mut SegmentManifest); 4] = [
            |manifest| manifest.blocks[2].length += 1,
            |manifest| manifest.blocks[3].next = Offset::new(34),
            |manifest| manifest.blocks.truncate(4),
            |manifest| manifest.parts.truncate(2),
        ];
        for edit in edits {
            let mut manifest = with_blocks();
            edit(&mut manifest);
            assert_eq!(SegmentManifest::decode(&manifest.encode()), None);
        }
    }

    #[test]
    fn returns_aborted_transactions_that_overlap_the_range() {
        let found = |from, end| -> Vec<i64> {
            let contents = contents();
            let found = contents.aborted_in(Offset::new(from)..Offset::new(end));
            found.map(|one| one.producer_id.get()).collect()
        };
        assert_eq!([found(10, 12), found(10, 13), found(18, 30), found(19, 30)], [vec![], vec![1], vec![1], vec![]]);
        assert_eq!([found(18, 31), found(35, 40)], [vec![1, 2], vec![2]]);
    }

    #[test]
    fn manifest_matches_golden_bytes() {
        assert_eq!(contents().encode(), include_bytes!("../../testdata/tier-contents-1.bin")[..]);
        assert_eq!(with_blocks().encode(), include_bytes!("../../testdata/tier-contents-1-blocks.bin")[..]);
    }

    #[test]
    fn rejects_empty_part() {
        let mut contents = contents();
        contents.parts[1].length = 0;
        assert_eq!(SegmentManifest::decode(&contents.encode()), None);
    }

    #[test]
    fn rejects_leader_epochs_that_are_not_increasing() {
        for (epoch, start) in [(0, 12), (4, 0)] {
            let mut contents = contents();
            contents.epochs[1] = (LeaderEpoch::new(epoch), Offset::new(start));
            assert_eq!(SegmentManifest::decode(&contents.encode()), None);
        }
    }

    #[test]
    fn manifest_round_trips_and_corruption_is_detected() {
        assert_eq!(SegmentManifest::decode(&contents().encode()), Some(contents()));
        let bytes = with_blocks().encode();
        assert_eq!(SegmentManifest::decode(&bytes), Some(with_blocks()));
        for len in 0..bytes.len() {
            assert_eq!(SegmentManifest::decode(&bytes.slice(..len)), None, "truncated to {len} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentManifest::decode(&Bytes::from(corrupt)), None, "bit {bit}");
        }
    }
}
