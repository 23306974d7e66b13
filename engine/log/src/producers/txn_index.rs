//! The transaction index of a segment, `<base offset, 20 digits>.txnindex`, which lists the transactions whose abort
//! markers are in that segment.
//!
//! This module performs no I/O. The format is Kafka's version 0. It has one big-endian entry of 34 bytes per marker, in
//! offset order:
//! ```text
//! version i16 = 0 | producer_id i64 | first_offset i64 | marker_offset i64 | last_stable_offset i64
//! ```
//! Unlike in Kafka, a missing file does not mean that nothing was aborted. A segment that overlaps any transaction has
//! a file, which may be empty, and an index that is needed but has no valid file is rebuilt from the log.

use std::ops::{ControlFlow, Range};

use sakia_protocol::binary::{self, Binary, binary_struct};
use sakia_protocol::ids::{Offset, ProducerId};

use crate::limits::SEGMENT_ABORTED_TXNS_MAX;

const VERSION: i16 = 0;
const ENTRY_BYTES: usize = 34;

/// An offset above that of every record.
pub(crate) const UNBOUNDED: Offset = Offset::new(i64::MAX);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AbortedTxn {
    pub producer_id: ProducerId,
    pub first: Offset,
    /// The offset of the abort marker.
    pub marker: Offset,
    /// The offset below which every transaction had ended once the marker was appended.
    pub last_stable: Offset,
}

binary_struct!(AbortedTxn { producer_id, first, marker, last_stable });

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TxnIndexError {
    /// The file ends inside an entry.
    #[error("invalid transaction index size of {0} bytes")]
    Length(usize),
    /// An entry has an unknown version or impossible offsets, or is out of order.
    #[error("entry {0} is invalid")]
    Entry(usize),
}

/// Serializes entries, which must be in the order of their markers.
pub fn encode(entries: &[AbortedTxn]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(entries.len() * ENTRY_BYTES);
    for txn in entries {
        VERSION.put(&mut bytes);
        txn.put(&mut bytes);
    }
    bytes
}

/// Parses the index of a segment with the offset range `offsets`.
///
/// # Errors
/// Returns the failed check. The format has no checksum, so only entries that are impossible are detected.
pub fn decode(bytes: &[u8], mut offsets: Range<Offset>) -> Result<Vec<AbortedTxn>, TxnIndexError> {
    let (entries, []) = bytes.as_chunks::<ENTRY_BYTES>() else { return Err(TxnIndexError::Length(bytes.len())) };
    let decoded = entries.iter().enumerate().map(|(at, entry)| {
        let txn = decode_entry(entry).filter(|txn| offsets.contains(&txn.marker)).ok_or(TxnIndexError::Entry(at))?;
        offsets.start = txn.marker.next();
        Ok(txn)
    });
    decoded.collect()
}

fn decode_entry(entry: &[u8; ENTRY_BYTES]) -> Option<AbortedTxn> {
    let (version, txn): (i16, AbortedTxn) = binary::decode(entry).ok()?;
    let is_possible = txn.first < txn.marker && txn.last_stable.previous() <= Some(txn.marker);
    (version == VERSION && is_possible).then_some(txn)
}

/// The part of a segment's transaction index that is in memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TxnIndex {
    /// `entries` has every aborted transaction whose marker is in the segment at or after this offset.
    pub(crate) start: Offset,
    pub(crate) entries: Vec<AbortedTxn>,
    /// Whether the index is written to a file, because the segment overlaps a transaction or already has the file.
    pub(crate) needs_file: bool,
    /// The offset below which every transaction ends in this segment or an earlier one. It is `None` for the active
    /// segment, and if the producer state at the end of the segment is unknown.
    pub(crate) stable_end: Option<Offset>,
}

impl TxnIndex {
    /// Creates an index that knows only the markers that are added at or after `start`.
    pub(crate) fn starting_at(start: Offset) -> Self {
        Self { start, entries: Vec::new(), needs_file: false, stable_end: None }
    }

    pub(crate) fn complete(base: Offset, entries: Vec<AbortedTxn>) -> Self {
        Self { start: base, entries, needs_file: true, stable_end: None }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= SEGMENT_ABORTED_TXNS_MAX
    }

    /// Returns the file contents for the segment at `base`, or `None` if it needs no file or the index is incomplete.
    pub(crate) fn file_contents(&self, base: Offset) -> Option<Vec<u8>> {
        (self.needs_file && self.start <= base).then(|| encode(&self.entries))
    }

    /// Frees the entries of a finalized segment. An index without entries costs nothing and is kept.
    pub(crate) fn unload(&mut self) {
        if !self.entries.is_empty() {
            self.start = UNBOUNDED;
            self.entries = Vec::new();
        }
    }

    /// Removes the markers at and after `end`, where the segment now ends and accepts appends again.
    pub(crate) fn truncate(&mut self, end: Offset) {
        self.entries.retain(|txn| txn.marker < end);
        self.start = self.start.min(end);
        self.stable_end = None;
    }

    /// Adds the transactions that overlap `range` to `found`. Breaks if no later segment can have any.
    pub(crate) fn collect(&self, range: &Range<Offset>, found: &mut Vec<AbortedTxn>) -> ControlFlow<()> {
        for txn in &self.entries[self.entries.partition_point(|txn| txn.marker < range.start)..] {
            if txn.first < range.end {
                found.push(*txn);
            }
            if txn.last_stable >= range.end {
                return ControlFlow::Break(());
            }
        }
        if self.stable_end >= Some(range.end) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: Range<Offset> = Offset::new(100)..Offset::new(300);

    fn entries() -> Vec<AbortedTxn> {
        let txn = |(id, first, marker, last_stable)| AbortedTxn {
            producer_id: ProducerId::new(id),
            first: Offset::new(first),
            marker: Offset::new(marker),
            last_stable: Offset::new(last_stable),
        };
        [(7, 110, 120, 90), (258, 90, 256, 257)].map(txn).into()
    }

    #[test]
    fn encoding_matches_kafka_version_0_and_round_trips() {
        let golden = [
            &b"\0\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x6e\0\0\0\0\0\0\0\x78\0\0\0\0\0\0\0\x5a"[..],
            b"\0\0\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x5a\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\x01",
        ]
        .concat();
        assert_eq!(encode(&entries()), golden);
        assert_eq!(decode(&golden, SEGMENT), Ok(entries()));
        assert_eq!(decode(&[], SEGMENT), Ok(Vec::new()));
    }

    #[test]
    fn impossible_entries_are_rejected() {
        let bytes = encode(&entries());
        assert_eq!(decode(&bytes[..40], SEGMENT), Err(TxnIndexError::Length(40)));
        assert_eq!(decode(&[0; 2 * ENTRY_BYTES], SEGMENT), Err(TxnIndexError::Entry(0)));
        assert_eq!(decode(&bytes, SEGMENT.start..Offset::new(256)), Err(TxnIndexError::Entry(1)));
        let swapped = [&bytes[ENTRY_BYTES..], &bytes[..ENTRY_BYTES]].concat();
        assert_eq!(decode(&swapped, SEGMENT), Err(TxnIndexError::Entry(1)));
        // The version, the sign of the producer id, and a high byte of each offset.
        for at in [1, 2, 12, 20, 28] {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 0x80;
            assert_eq!(decode(&corrupt, SEGMENT), Err(TxnIndexError::Entry(0)), "byte {at}");
        }
    }
}
