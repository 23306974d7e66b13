//! Selects the record batches that a read returns from a buffer in memory. This module performs no I/O.

use std::ops::Range;

use sakia_log::ReadBounds;
use sakia_protocol::batch::{StoredBatch, headers};
use sakia_protocol::ids::Offset;

/// The batches of a buffer that satisfy the bounds of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchSelection {
    /// The byte range of the selected batches, and the offset after the last one.
    Batches(Range<usize>, Offset),
    /// The next batch exists, but exceeds the offset bound or the size limit.
    Withheld,
    /// Every batch ends at or before the first requested offset.
    Empty,
}

/// Selects consecutive whole batches within `bounds`. The caller must have verified the checksum of `bytes`.
pub fn select_batches(bytes: &[u8], bounds: ReadBounds) -> BatchSelection {
    let mut selected: Option<(Range<usize>, Offset)> = None;
    for StoredBatch { header: batch, position, .. } in headers(bytes) {
        let end = position + batch.len;
        if batch.next_offset() > bounds.from {
            let start = selected.as_ref().map_or(position, |(range, _)| range.start);
            if batch.next_offset() > bounds.below || !bounds.has_space_for(position - start, batch.len) {
                return selected.map_or(BatchSelection::Withheld, |(range, next)| BatchSelection::Batches(range, next));
            }
            selected = Some((start..end, batch.next_offset()));
        }
    }
    selected.map_or(BatchSelection::Empty, |(range, next)| BatchSelection::Batches(range, next))
}

#[cfg(test)]
mod tests {
    use sakia_log::AtLeastOne;
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::LeaderEpoch;

    use super::*;

    /// Returns three batches of two records each, starting at offset 10, and the end position of each batch.
    fn part() -> (Vec<u8>, Vec<usize>) {
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for number in 0..3 {
            let mut batch = BatchBuilder::new(Compression::None);
            for value in [b"one", b"two"] {
                batch.push(NewRecord { timestamp_ms: 5, key: None, value: Some(value), headers: &[] });
            }
            let batch = batch.build();
            let base = Offset::new(10 + number * 2);
            bytes.extend_from_slice(&batch.place(base, LeaderEpoch::new(1), TimestampSource::FromRecords).to_bytes());
            ends.push(bytes.len());
        }
        (bytes, ends)
    }

    #[test]
    fn selects_whole_batches_within_bounds() {
        let (bytes, ends) = part();
        let find = |from, below, bytes_max, at_least_one| {
            let bounds = ReadBounds { from: Offset::new(from), below: Offset::new(below), bytes_max, at_least_one };
            select_batches(&bytes, bounds)
        };
        let all = |range, next| BatchSelection::Batches(range, Offset::new(next));
        assert_eq!(find(0, 99, 1 << 20, AtLeastOne::No), all(0..ends[2], 16));
        assert_eq!(
            find(13, 99, 1 << 20, AtLeastOne::No),
            all(ends[0]..ends[2], 16),
            "the read starts in the middle of a batch"
        );
        assert_eq!(find(10, 15, 1 << 20, AtLeastOne::No), all(0..ends[1], 14), "the read stops at the high watermark");
        assert_eq!(find(12, 99, ends[0], AtLeastOne::No), all(ends[0]..ends[1], 14));
        assert_eq!(find(12, 99, 1, AtLeastOne::Yes), all(ends[0]..ends[1], 14));
        assert_eq!(find(12, 99, 1, AtLeastOne::No), BatchSelection::Withheld);
        assert_eq!(find(16, 99, 1 << 20, AtLeastOne::Yes), BatchSelection::Empty);
    }
}
