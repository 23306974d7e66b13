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
//!     crc32c     u32 over all preceding bytes
//! ```
//! Integers are big-endian. The parts are contiguous and contain whole batches.
//!
//! The list includes every aborted transaction with records in this segment, even if its marker is in a later one, so a
//! reader needs no other segment to filter them.

use std::ops::Range;

use bytes::Bytes;
use sakia_protocol::binary::{Binary, Format, binary_struct};
use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerId};

use crate::wal::object_ack::stream_checkpoint::are_epochs_increasing;

const FORMAT: Format = Format { name: "segment manifest", magic: b"SAKIATIR", version: 1 };

/// One part of a remote segment, stored as an object of whole batches.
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
}

binary_struct!(SegmentPart { next, length, crc32c, max_timestamp_ms });
binary_struct!(AbortedTxn { producer_id, first, marker });
binary_struct!(SegmentManifest { base, parts, epochs, producers, aborted });

impl SegmentPart {
    pub fn matches_checksum(&self, bytes: &[u8]) -> bool {
        crc32c::crc32c(bytes) == self.crc32c
    }
}

impl SegmentManifest {
    /// Returns the index of the part that contains the first record at or after `offset`, or `None` if the segment ends
    /// before it.
    pub fn part_at(&self, offset: Offset) -> Option<usize> {
        let found = self.parts.partition_point(|part| part.next <= offset);
        (found < self.parts.len()).then_some(found)
    }

    /// Returns the largest record timestamp in milliseconds, or `None` if no record has one.
    pub fn max_timestamp_ms(&self) -> Option<i64> {
        self.parts.iter().map(|part| part.max_timestamp_ms).max().filter(|timestamp_ms| *timestamp_ms >= 0)
    }

    /// Returns the index of the first part with a record at or after `timestamp_ms`.
    pub fn part_since(&self, timestamp_ms: i64) -> Option<usize> {
        self.parts.iter().position(|part| part.max_timestamp_ms >= timestamp_ms)
    }

    /// Returns the aborted transactions that overlap `offsets`.
    pub fn aborted_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = AbortedTxn> {
        self.aborted.iter().copied().filter(move |one| one.first < offsets.end && one.marker >= offsets.start)
    }

    pub fn encode(&self) -> Bytes {
        FORMAT.encode(|out| self.put(out)).into()
    }

    /// Decodes a manifest. Returns `None` if it is corrupt, is inconsistent or has an unknown version.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        FORMAT.decode(bytes, Self::take).ok().filter(Self::is_consistent)
    }

    fn is_consistent(&self) -> bool {
        self.parts.first().is_some_and(|first| self.base < first.next)
            && self.parts.is_sorted_by(|part, later| part.next < later.next)
            && self.parts.iter().all(|part| part.length > 0)
            && are_epochs_increasing(&self.epochs)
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
        }
    }

    #[test]
    fn finds_part_by_offset_and_timestamp() {
        let contents = contents();
        let at = |offset| contents.part_at(Offset::new(offset));
        assert_eq!([10, 19, 20, 34, 39, 40].map(at), [Some(0), Some(0), Some(1), Some(1), Some(2), None]);
        assert_eq!([0, 1000, 1001, 3001].map(|time| contents.part_since(time)), [Some(0), Some(0), Some(2), None]);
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
        let bytes = contents().encode();
        assert_eq!(SegmentManifest::decode(&bytes), Some(contents()));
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
