//! Selects the slices in the remote WAL that extend a local log past its log end offset (R20).
//!
//! The caller reads object heads from newest to oldest, passes the partition's slices to [`SliceScan::offer`], and then
//! downloads the slices that [`SliceScan::into_chain`] returns. This module performs no I/O.
//!
//! All slices of a chain belong to the last leader epoch of the log. They are contiguous, and the first one starts at
//! or below the log end offset. A chain never crosses into a later epoch: manifests do not record where an epoch
//! started, so slices of a later epoch may follow records that this log does not have.
//!
//! Each leader epoch is written to one stream, and epochs increase along a broker's streams (R2), which lets the scan
//! stop early.

use std::collections::BTreeMap;

use sakia_protocol::ids::{LeaderEpoch, Offset};

use crate::key::ObjectLocation;
use crate::limits::SEARCH_SLICES_MAX;
use crate::wal::object::SliceHeader;

/// A slice together with the location of the object that contains it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocatedSlice {
    pub object: ObjectLocation,
    /// The index of the slice in the object's manifest.
    pub number: usize,
    pub header: SliceHeader,
}

/// Indicates whether a scan must continue with a broker's older objects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanControl {
    /// Older objects may contain needed slices.
    Continue,
    /// Older objects cannot contain needed slices.
    Stop,
}

/// The state of a scan for slices that extend one log.
#[derive(Clone, Debug)]
pub struct SliceScan {
    end: Offset,
    epoch: Option<LeaderEpoch>,
    slices: BTreeMap<(LeaderEpoch, Offset), LocatedSlice>,
    has_seen_epoch: bool,
    is_complete: bool,
}

impl SliceScan {
    /// Starts a scan for a log with log end offset `end`. `epoch` is the leader epoch of its last record, or `None` if
    /// the log is empty.
    pub fn new(end: Offset, epoch: Option<LeaderEpoch>) -> Self {
        Self { end, epoch, slices: BTreeMap::new(), has_seen_epoch: false, is_complete: false }
    }

    /// Adds a slice of the partition. The slices of each broker must be offered from newest to oldest.
    pub fn offer(&mut self, object: &ObjectLocation, number: usize, header: &SliceHeader) -> ScanControl {
        match self.epoch {
            Some(epoch) if header.leader_epoch < epoch => {
                self.is_complete |= self.has_seen_epoch;
                return ScanControl::Stop;
            }
            Some(epoch) if header.leader_epoch > epoch => return ScanControl::Continue,
            Some(_) => self.has_seen_epoch = true,
            None => {}
        }
        let extends_log = header.next > self.end;
        if extends_log {
            let located = LocatedSlice { object: object.clone(), number, header: *header };
            self.slices.insert((header.leader_epoch, header.base), located);
            if self.slices.len() > SEARCH_SLICES_MAX {
                // Drop the slice with the highest offsets. A later scan will find it again.
                self.slices.pop_last();
            }
        }
        let connects = self.epoch.is_some() && (!extends_log || header.base <= self.end);
        self.is_complete |= connects;
        if connects { ScanControl::Stop } else { ScanControl::Continue }
    }

    /// Returns whether a slice of the log's last leader epoch was seen. If so, no other broker has slices of that
    /// epoch.
    pub fn has_seen_epoch(&self) -> bool {
        self.has_seen_epoch
    }

    /// Returns whether any slice beyond the log end offset was found, even if it is not yet contiguous with the log.
    pub fn has_slices(&self) -> bool {
        !self.slices.is_empty()
    }

    /// Returns whether the scan is complete, meaning that neither older objects nor other brokers can have more slices.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the contiguous slices that extend the log, in offset order.
    ///
    /// For an empty log, the chain comes from the newest leader epoch that has a slice containing the log end offset.
    pub fn into_chain(mut self) -> Vec<LocatedSlice> {
        let extends_log = |slice: &&LocatedSlice| slice.header.base <= self.end && self.end < slice.header.next;
        let Some(first) = self.slices.values().rfind(extends_log) else { return Vec::new() };
        let epoch = first.header.leader_epoch;
        let mut next = Some((epoch, first.header.base));
        let mut chain = Vec::new();
        while let Some(slice) = next.and_then(|position| self.slices.remove(&position)) {
            next = Some((epoch, slice.header.next));
            chain.push(slice);
        }
        chain
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::ObjectKey;
    use crate::testing::slice_header as slice;

    /// Offers slices from newest to oldest until the scan stops. Returns the number of slices offered and the chain.
    fn run_scan(end: i64, epoch: Option<i32>, newest_first: &[(i32, i64, i64)]) -> (usize, Vec<(i64, i64)>) {
        let mut search = SliceScan::new(Offset::new(end), epoch.map(LeaderEpoch::new));
        let mut scanned = 0;
        for (epoch, base, next) in newest_first {
            scanned += 1;
            let object = ObjectLocation { bucket: 0, key: ObjectKey::new(&format!("{epoch}/{base}")) };
            if search.offer(&object, 0, &slice(*epoch, *base, *next)) == ScanControl::Stop {
                break;
            }
        }
        let chain = search.into_chain();
        (scanned, chain.iter().map(|slice| (slice.header.base.get(), slice.header.next.get())).collect())
    }

    #[test]
    fn chain_starts_at_log_end_offset_and_scan_stops_there() {
        let stream = [(4, 90, 95), (3, 30, 40), (3, 20, 30), (3, 10, 20), (3, 0, 10), (2, 0, 5)];
        assert_eq!(run_scan(20, Some(3), &stream), (3, vec![(20, 30), (30, 40)]));
        assert_eq!(
            run_scan(25, Some(3), &stream),
            (3, vec![(20, 30), (30, 40)]),
            "the log already has the first batches of the slice"
        );
        assert_eq!(run_scan(40, Some(3), &stream), (2, vec![]), "nothing is missing");
        assert_eq!(run_scan(0, Some(3), &stream).1.len(), 4);
    }

    #[test]
    fn chain_stops_at_gap_and_at_epoch_change() {
        assert_eq!(run_scan(10, Some(3), &[(3, 30, 40), (3, 20, 30), (3, 5, 15), (3, 0, 5)]).1, [(5, 15)]);
        assert_eq!(run_scan(10, Some(3), &[(4, 20, 30), (4, 10, 20), (3, 5, 10)]), (3, vec![]));
        assert_eq!(run_scan(10, Some(3), &[(2, 10, 20), (2, 0, 10)]), (1, vec![]), "an older epoch ends the scan");
    }

    #[test]
    fn scan_is_complete_when_no_older_object_or_other_broker_can_have_more() {
        let is_complete = |epoch: Option<i32>, newest_first: &[(i32, i64, i64)]| {
            let mut search = SliceScan::new(Offset::new(20), epoch.map(LeaderEpoch::new));
            let object = ObjectLocation { bucket: 0, key: ObjectKey::new("o") };
            for (epoch, base, next) in newest_first {
                let _ = search.offer(&object, 0, &slice(*epoch, *base, *next));
            }
            search.is_complete()
        };
        assert!(is_complete(Some(3), &[(3, 30, 40), (3, 20, 30)]));
        assert!(is_complete(Some(3), &[(3, 10, 20)]), "nothing is missing");
        assert!(is_complete(Some(3), &[(3, 30, 40), (2, 0, 10)]), "the missing range was never uploaded");
        assert!(!is_complete(Some(3), &[(4, 40, 50), (3, 30, 40)]), "older objects may hold the missing range");
        assert!(!is_complete(Some(3), &[(2, 0, 10)]), "another broker was the leader in that epoch");
        assert!(!is_complete(None, &[(3, 10, 30)]), "another broker may have been the leader in a later epoch");
    }

    #[test]
    fn empty_log_uses_newest_epoch_that_covers_its_end_offset() {
        let stream = [(5, 8, 9), (4, 3, 8), (4, 0, 3), (3, 2, 7), (3, 0, 2)];
        assert_eq!(run_scan(0, None, &stream), (5, vec![(0, 3), (3, 8)]));
        assert_eq!(run_scan(0, None, &[(4, 3, 8)]).1, []);
    }
}
