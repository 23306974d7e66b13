//! Reassembles the committed log of a partition from WAL slices, for consumers that read the bucket directly.
//!
//! The caller passes slices to [`LogAssembler::offer`] in roughly the order in which they were written, and collects
//! batches with [`LogAssembler::next_batches`]. [`LogAssembler::skip_gap`] reports offsets that no object contains,
//! which must be fetched from a broker. The output is contiguous apart from those gaps. This module performs no I/O.
//!
//! WAL objects can contain records that a later leader never had. The assembler therefore returns nothing at or above
//! the high watermark, and nothing beyond the end offset of its leader epoch, both as reported by a broker in the
//! current leader epoch (R25).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{LeaderEpoch, Offset};

use crate::wal::get::SliceBytes;

/// The committed range of a partition, as reported by a broker in the current leader epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedRange {
    /// The first offset to read.
    pub start: Offset,
    /// The offset at which reading stops (exclusive).
    pub high_watermark: Offset,
    /// The leader epochs that contain records, in ascending order, each with its end offset.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
}

impl CommittedRange {
    /// Returns whether `later`, a newer report for the same partition, still contains this range, meaning that none of
    /// it was truncated.
    pub fn is_prefix_of(&self, later: &Self) -> bool {
        let is_retained = |(epoch, end): &(LeaderEpoch, Offset)| {
            let end = (*end).min(self.high_watermark);
            // An epoch that retention has deleted entirely is no longer reported.
            end <= later.start || later.epoch_range(*epoch).is_some_and(|now| now.end >= end)
        };
        later.high_watermark >= self.high_watermark && self.epochs.iter().all(is_retained)
    }

    /// Returns the committed offsets of `epoch`, or `None` if it has none.
    fn epoch_range(&self, epoch: LeaderEpoch) -> Option<Range<Offset>> {
        let index = self.epochs.binary_search_by_key(&epoch, |(known, _)| *known).ok()?;
        let start = index.checked_sub(1).map_or(Offset::ZERO, |before| self.epochs[before].1);
        let ended = self.epochs[index].1;
        let end = ended.min(self.high_watermark);
        (start < end).then_some(start..end)
    }
}

/// Orders the slices of one partition and yields their committed batches.
#[derive(Clone, Debug)]
pub struct LogAssembler {
    committed: CommittedRange,
    position: Offset,
    buffered: BTreeMap<Offset, SliceBytes>,
    buffered_bytes: usize,
}

impl LogAssembler {
    /// Creates an assembler positioned at the start of the committed range.
    pub fn new(committed: CommittedRange) -> Self {
        Self { position: committed.start, committed, buffered: BTreeMap::new(), buffered_bytes: 0 }
    }

    pub fn is_complete(&self) -> bool {
        self.position >= self.committed.high_watermark
    }

    /// Returns the size of the slices that are buffered until earlier offsets arrive.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Buffers a slice of the partition. Slices that are uncommitted or entirely below the current position are
    /// dropped.
    pub fn offer(&mut self, slice: SliceBytes) {
        let header = &slice.header;
        let Some(committed) = self.committed.epoch_range(header.leader_epoch) else { return };
        if header.base < committed.start || header.base >= committed.end || header.next <= self.position {
            return;
        }
        self.buffered_bytes += slice.bytes.len();
        if let Some(same) = self.buffered.insert(slice.header.base, slice) {
            self.buffered_bytes -= same.bytes.len();
        }
    }

    /// Returns the next contiguous run of whole batches. Call this method until it returns `None`.
    pub fn next_batches(&mut self) -> Option<Bytes> {
        while let Some(first) = self.buffered.first_entry().filter(|first| *first.key() <= self.position) {
            let slice = first.remove();
            self.buffered_bytes -= slice.bytes.len();
            let epoch_range = self.committed.epoch_range(slice.header.leader_epoch);
            let end = epoch_range.expect("only slices of committed epochs are buffered").end;
            let mut from = 0;
            let mut to = 0;
            for batch in headers(&slice.bytes) {
                let next = batch.header.next_offset();
                let after = batch.position + batch.bytes.len();
                if next > end {
                    break;
                }
                if next <= self.position {
                    from = after;
                }
                to = after;
                self.position = self.position.max(next);
            }
            if from < to {
                return Some(slice.bytes.slice(from..to));
            }
        }
        None
    }

    /// Advances to the next buffered slice, or to the high watermark if there is none, and returns the skipped offsets.
    /// The caller must fetch them from a broker.
    pub fn skip_gap(&mut self) -> Option<Range<Offset>> {
        let next = self.buffered.keys().next().copied().unwrap_or(self.committed.high_watermark);
        let from = self.position;
        self.position = next.max(from);
        (from < next).then_some(from..next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::batch;
    use crate::testing::slice_header;
    use crate::wal::get::check_slice;
    use crate::wal::object::SliceHeader;

    /// Builds a slice in which each batch has two records.
    fn slice(epoch: i32, offsets: Range<i64>) -> SliceBytes {
        let batches = offsets.clone().step_by(2).map(|base| batch(base, 2, epoch, 10));
        let bytes: Bytes = batches.collect::<Vec<_>>().concat().into();
        let length = u32::try_from(bytes.len()).expect("the slice length fits in u32");
        let header = SliceHeader {
            end: u64::from(length),
            crc32c: crc32c::crc32c(&bytes),
            raw_length: length,
            ..slice_header(epoch, offsets.start, offsets.end)
        };
        check_slice(0, header, bytes).expect("the slice is valid")
    }

    fn committed(start: i64, high_watermark: i64, epochs: &[(i32, i64)]) -> CommittedRange {
        let epochs = epochs.iter().map(|(epoch, end)| (LeaderEpoch::new(*epoch), Offset::new(*end))).collect();
        CommittedRange { start: Offset::new(start), high_watermark: Offset::new(high_watermark), epochs }
    }

    /// Drains the assembler and returns the base offset and leader epoch of each batch.
    fn drain(assembler: &mut LogAssembler) -> Vec<(i64, i32)> {
        let mut found = Vec::new();
        while let Some(bytes) = assembler.next_batches() {
            let epoch = |epoch: Option<LeaderEpoch>| epoch.expect("appended batches have a leader epoch").get();
            found.extend(headers(&bytes).map(|b| (b.header.base_offset.get(), epoch(b.header.leader_epoch))));
        }
        found
    }

    #[test]
    fn orders_slices_and_stops_at_high_watermark() {
        let mut assembler = LogAssembler::new(committed(2, 10, &[(1, 14)]));
        assembler.offer(slice(1, 6..14));
        assert_eq!((drain(&mut assembler), assembler.buffered_bytes() > 0), (vec![], true));
        assembler.offer(slice(1, 0..6));
        assert_eq!(drain(&mut assembler), [(2, 1), (4, 1), (6, 1), (8, 1)]);
        assert!(assembler.is_complete() && assembler.buffered_bytes() == 0);
        assembler.offer(slice(1, 10..14));
        assert_eq!((drain(&mut assembler), assembler.skip_gap()), (vec![], None));
    }

    #[test]
    fn drops_records_that_diverge_from_current_leader() {
        // Epoch 1 uploaded offsets up to 10, but epoch 3 started at offset 6. No record of epoch 2 survived.
        let mut assembler = LogAssembler::new(committed(0, 12, &[(1, 6), (3, 12)]));
        for stale in [slice(2, 4..8), slice(1, 0..10), slice(2, 6..12), slice(1, 8..12), slice(3, 6..12)] {
            assembler.offer(stale);
        }
        assert_eq!(drain(&mut assembler), [(0, 1), (2, 1), (4, 1), (6, 3), (8, 3), (10, 3)]);
        assert!(assembler.is_complete());
    }

    #[test]
    fn distinguishes_truncated_log_from_extended_log() {
        let read = committed(0, 10, &[(1, 6), (2, 13)]);
        assert!(read.is_prefix_of(&read));
        assert!(read.is_prefix_of(&committed(0, 20, &[(1, 6), (2, 12), (3, 20)])));
        assert!(read.is_prefix_of(&committed(6, 20, &[(2, 12), (3, 20)])), "retention deleted the oldest epoch");
        assert!(!read.is_prefix_of(&committed(0, 9, &[(1, 6), (2, 9)])));
        assert!(!read.is_prefix_of(&committed(0, 20, &[(1, 6), (2, 8), (3, 20)])));
        assert!(!read.is_prefix_of(&committed(0, 20, &[(1, 6), (3, 20)])));
    }

    #[test]
    fn reports_each_gap_once_and_continues_after_it() {
        let mut assembler = LogAssembler::new(committed(0, 20, &[(1, 20)]));
        assembler.offer(slice(1, 4..8));
        assert_eq!((drain(&mut assembler), assembler.skip_gap()), (vec![], Some(Offset::ZERO..Offset::new(4))));
        assert_eq!(
            (drain(&mut assembler), assembler.skip_gap()),
            (vec![(4, 1), (6, 1)], Some(Offset::new(8)..Offset::new(20)))
        );
        assert!(assembler.is_complete() && assembler.skip_gap().is_none());
    }
}
