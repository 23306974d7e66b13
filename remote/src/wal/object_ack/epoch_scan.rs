//! Finds the slices of one WAL epoch of a partition in a sequenced WAL stream (R17).
//!
//! The caller reads object heads from newest to oldest, passes the partition's slices to [`WalEpochScan::offer`], and
//! then downloads the slices that [`WalEpochScan::finish`] returns. This module performs no I/O.
//!
//! A writer enqueues a partition's ranges in offset order and publishes its objects in sequence order. The slices of a
//! WAL epoch are therefore contiguous, and the newest slice determines its end offset. A gap means that an object is
//! temporarily invisible or was deleted externally, because records are never acknowledged past a gap.
//!
//! Garbage collection deletes a stream's objects oldest first, once their records are below the log start offsets. A
//! log that ends within the deleted range is reset to the first offset that remains.

use std::collections::BTreeMap;

use sakia_protocol::ids::Offset;

use crate::key::ObjectLocation;
use crate::limits::SEARCH_SLICES_MAX;
use crate::wal::object::SliceHeader;
use crate::wal::object_ack::stream_checkpoint::LogState;
use crate::wal::scan::{LocatedSlice, ScanControl};

/// The offset range to scan for within a WAL epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanRange {
    /// The first offset of the WAL epoch.
    pub start: Offset,
    /// The first offset of the next WAL epoch, or `None` if this is the latest one.
    pub below: Option<Offset>,
    /// The log end offset of the log that is being recovered.
    pub from: Offset,
}

#[derive(Clone, Debug)]
pub struct WalEpochScan {
    range: ScanRange,
    end: Offset,
    /// The end offset of the newest slice that the log already contains entirely.
    local_slice_end: Option<Offset>,
    slices: BTreeMap<Offset, LocatedSlice>,
    /// The number of slices that were dropped because there were more than `SEARCH_SLICES_MAX`.
    dropped: usize,
    resume_points: Vec<LocatedSlice>,
    are_older_deleted: bool,
}

/// The slices of a WAL epoch that lie beyond a log's end offset.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct WalEpochScanResult {
    /// The checkpointed state of the log, if that was requested instead of slices.
    pub checkpoint_state: Option<LogState>,
    pub end: Offset,
    /// The first available offset, if it is above the requested one.
    ///
    /// The objects below it were deleted, and the log must be reset to this offset.
    pub first_available: Option<Offset>,
    /// The slices in offset order. They stop before `end` if the slice limit was reached or there is a gap.
    pub slices: Vec<LocatedSlice>,
    /// Resume points among the slices that were dropped because of the limit, newest first.
    ///
    /// The range before the oldest resume point, and the range between any two, fits into one scan. Later scans can
    /// therefore start from these points instead of from the end of the stream.
    pub resume_points: Vec<LocatedSlice>,
    /// The first range of missing offsets, if any.
    pub gap: Option<WalGap>,
    /// Set by the caller if the bucket may have lost the records from this offset up to `end`, which the log has.
    pub lost_from: Option<Offset>,
}

impl WalEpochScanResult {
    /// Returns whether the result stops before the end of the WAL epoch because the slice limit was reached.
    pub fn is_partial(&self) -> bool {
        self.gap.is_none() && self.slices.last().is_some_and(|last| last.header.next < self.end)
    }
}

/// A range of acknowledged offsets that is missing from the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("acknowledged offsets {from}..{to} are missing from the bucket")]
pub struct WalGap {
    /// The first offset that is missing from the bucket. The local log may still contain it.
    pub from: Offset,
    /// The next offset that is present, or the end offset of the WAL epoch.
    pub to: Offset,
}

impl WalEpochScan {
    /// Starts a scan that keeps the oldest slices if there are more than `SEARCH_SLICES_MAX`.
    pub fn new(range: ScanRange) -> Self {
        Self {
            range,
            end: range.start,
            local_slice_end: None,
            slices: BTreeMap::new(),
            dropped: 0,
            resume_points: Vec::new(),
            are_older_deleted: false,
        }
    }

    /// Adds a slice of the partition. Slices must be offered from newest to oldest.
    pub fn offer(&mut self, object: &ObjectLocation, number: usize, header: &SliceHeader) -> ScanControl {
        if self.range.below.is_some_and(|below| header.base >= below) {
            // The slice was uploaded after the stream was sealed, so its records were never acknowledged.
            return ScanControl::Continue;
        }
        self.end = self.end.max(header.next);
        if header.next > self.range.from {
            let located = LocatedSlice { object: object.clone(), number, header: *header };
            self.slices.insert(header.base, located);
            if self.slices.len() > SEARCH_SLICES_MAX {
                // Drop the slice with the highest offsets. A later scan will find it again.
                let ahead = self.slices.pop_last();
                self.dropped += 1;
                if self.dropped.is_multiple_of(SEARCH_SLICES_MAX) {
                    self.resume_points.extend(ahead.map(|(_, slice)| slice));
                }
            }
        } else {
            self.local_slice_end = self.local_slice_end.max(Some(header.next));
        }
        let from = self.range.from.max(self.range.start);
        if header.base <= from { ScanControl::Stop } else { ScanControl::Continue }
    }

    /// Records that the WAL epoch extends at least to `end`, and returns whether older objects must be scanned.
    pub fn extend_to(&mut self, end: Offset) -> ScanControl {
        self.end = self.end.max(end);
        let is_needed = self.range.below.unwrap_or(end) > self.range.from.max(self.range.start);
        if is_needed { ScanControl::Continue } else { ScanControl::Stop }
    }

    /// Records that all objects older than those already offered have been deleted.
    pub fn mark_older_deleted(&mut self) {
        self.are_older_deleted = true;
    }

    /// Returns the result. Call this method after all relevant slices have been offered.
    pub fn finish(mut self) -> WalEpochScanResult {
        let ScanRange { start, below, from } = self.range;
        let end = below.unwrap_or(self.end);
        let needed_from = from.max(start);
        let mut at = needed_from;
        let mut first_available = None;
        if self.are_older_deleted {
            let first = self.slices.first_key_value().map_or(end, |(base, _)| *base);
            first_available = Some(first).filter(|first| *first > at);
            at = at.max(first.min(end));
        }
        let mut next = None;
        for slice in self.slices.values() {
            if slice.header.base > at {
                next = Some(slice.header.base);
                break;
            }
            at = at.max(slice.header.next);
        }
        let next = next.or_else(|| (at < end && self.dropped == 0).then_some(end));
        let gap = next.map(|to| {
            drop(self.slices.split_off(&at));
            WalGap { from: if at > needed_from { at } else { self.local_slice_end.unwrap_or(start) }, to }
        });
        WalEpochScanResult {
            checkpoint_state: None,
            end,
            first_available,
            slices: self.slices.into_values().collect(),
            resume_points: self.resume_points,
            gap,
            lost_from: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::ObjectKey;
    use crate::testing::slice_header;

    fn object() -> ObjectLocation {
        ObjectLocation { bucket: 0, key: ObjectKey::new("o") }
    }

    fn slice(base: i64, next: i64) -> SliceHeader {
        slice_header(1, base, next)
    }

    /// Runs a scan and returns the number of slices offered, with either the end offset and base offsets or the gap.
    fn found(
        (start, below, from): (i64, Option<i64>, i64),
        newest_first: &[(i64, i64)],
    ) -> (usize, Result<(i64, Vec<i64>), WalGap>) {
        let below = below.map(Offset::new);
        let mut scan = WalEpochScan::new(ScanRange { start: Offset::new(start), below, from: Offset::new(from) });
        let mut scanned = 0;
        for (base, next) in newest_first {
            scanned += 1;
            if scan.offer(&object(), 0, &slice(*base, *next)) == ScanControl::Stop {
                break;
            }
        }
        let found = scan.finish();
        let bases = found.slices.iter().map(|slice| slice.header.base.get()).collect();
        (scanned, found.gap.map_or(Ok((found.end.get(), bases)), Err))
    }

    #[test]
    fn log_resets_to_first_remaining_offset_when_old_objects_are_deleted() {
        let scan = |from: i64, slices: &[(i64, i64)], end: i64| {
            let mut scan = WalEpochScan::new(ScanRange { start: Offset::ZERO, below: None, from: Offset::new(from) });
            let control = scan.extend_to(Offset::new(end));
            for (base, next) in slices {
                let _ = scan.offer(&object(), 0, &slice(*base, *next));
            }
            scan.mark_older_deleted();
            let found = scan.finish();
            assert_eq!(found.gap, None);
            (control, found.first_available.map(Offset::get), found.end.get())
        };
        assert_eq!(scan(5, &[(30, 40), (20, 30)], 40), (ScanControl::Continue, Some(20), 40));
        assert_eq!(
            scan(25, &[(30, 40), (20, 30)], 40),
            (ScanControl::Continue, None, 40),
            "the slices are contiguous with the log"
        );
        assert_eq!(scan(5, &[], 40), (ScanControl::Continue, Some(40), 40), "only the end offset is known");
        assert_eq!(scan(40, &[], 40), (ScanControl::Stop, None, 40));
    }

    #[test]
    fn ranges_between_resume_points_fit_into_one_scan() {
        let size = i64::try_from(SEARCH_SLICES_MAX).unwrap();
        let last = size * 3 + 1;
        let find = |from: i64, below: Option<Offset>| {
            let mut scan = WalEpochScan::new(ScanRange { start: Offset::ZERO, below, from: Offset::new(from) });
            for base in (from..below.map_or(last, Offset::get)).rev() {
                let _ = scan.offer(&object(), 0, &slice(base, base + 1));
            }
            scan.finish()
        };
        let found = find(0, None);
        assert!(found.is_partial());
        let mut ends = vec![found.slices.last().unwrap().header.next.get()];
        let mut resume_points = found.resume_points;
        while let Some(mark) = resume_points.pop() {
            let found = find(*ends.last().unwrap(), Some(mark.header.base));
            assert!(!found.is_partial() && found.resume_points.is_empty());
            ends.push(found.end.get());
        }
        assert_eq!(ends, [size, size + 1, size * 2 + 1]);
        assert!(!find(size * 2 + 1, None).is_partial(), "the remainder fits into one scan");
    }

    fn hole(from: i64, to: i64) -> Result<(i64, Vec<i64>), WalGap> {
        Err(WalGap { from: Offset::new(from), to: Offset::new(to) })
    }

    #[test]
    fn newest_slice_sets_end_offset_and_scan_stops_at_log_end_offset() {
        let stream = [(30, 40), (20, 30), (10, 20), (0, 10)];
        assert_eq!(found((0, None, 20), &stream), (2, Ok((40, vec![20, 30]))));
        assert_eq!(
            found((0, None, 25), &stream),
            (2, Ok((40, vec![20, 30]))),
            "the log already has the first batches of the slice"
        );
        assert_eq!(found((0, None, 55), &stream), (1, Ok((40, vec![]))), "the log extends beyond the uploaded offsets");
        assert_eq!(found((0, None, 0), &stream), (4, Ok((40, vec![0, 10, 20, 30]))));
        assert_eq!(
            found((10, None, 0), &stream[..3]),
            (3, Ok((40, vec![10, 20, 30]))),
            "the scan stops at the first offset of the WAL epoch"
        );
        assert_eq!(found((7, None, 9), &[]), (0, Ok((7, vec![]))), "nothing was uploaded in this WAL epoch");
    }

    #[test]
    fn wal_epoch_ends_at_start_of_next_one_despite_later_uploads() {
        let stream = [(40, 50), (30, 40), (20, 30), (10, 20)];
        assert_eq!(found((0, Some(30), 20), &stream), (3, Ok((30, vec![20]))));
        assert_eq!(
            found((0, Some(30), 20), &stream[..2]),
            (2, hole(0, 30)),
            "the older objects are temporarily invisible"
        );
    }

    #[test]
    fn gap_starts_at_first_offset_missing_from_bucket_regardless_of_log() {
        assert_eq!(found((0, None, 10), &[(30, 40), (10, 20)]), (2, hole(20, 30)));
        assert_eq!(found((0, None, 10), &[(30, 40), (20, 30)]), (2, hole(0, 20)));
        assert_eq!(
            found((0, None, 15), &[(30, 40), (20, 30), (0, 10)]),
            (3, hole(10, 20)),
            "offsets 10..15 exist only in the local log"
        );
    }

    #[test]
    fn returns_only_slices_before_a_gap() {
        let mut scan = WalEpochScan::new(ScanRange { start: Offset::ZERO, below: None, from: Offset::new(5) });
        for (base, next) in [(40, 50), (30, 40), (10, 20), (0, 10)] {
            let _ = scan.offer(&object(), 0, &slice(base, next));
        }
        let found = scan.finish();
        let bases: Vec<i64> = found.slices.iter().map(|slice| slice.header.base.get()).collect();
        assert_eq!((found.end.get(), bases), (50, vec![0, 10]));
        assert_eq!(found.gap, Some(WalGap { from: Offset::new(20), to: Offset::new(30) }));
    }
}
