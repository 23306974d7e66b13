//! Validates the record batch headers of a slice.
//!
//! Every batch in a slice must have the slice's leader epoch (R5). Both the packer and the follower check this. Only
//! batch headers are read: batch checksums are not verified, because the slice has its own checksum.

use sakia_protocol::batch::{BatchHeader, Compression};
use sakia_protocol::ids::{LeaderEpoch, Offset};

/// Checks that `bytes` contains only whole batches of leader epoch `epoch`, with ascending offsets that span
/// `base..next`. Returns the number of batches.
///
/// Compaction may leave offset gaps between batches, but never at either end of the range.
pub(crate) fn validate(bytes: &[u8], base: Offset, next: Offset, epoch: LeaderEpoch) -> Result<usize, &'static str> {
    let mut rest = bytes;
    let mut expected = base;
    let mut count = 0;
    while !rest.is_empty() {
        let batch = BatchHeader::parse(rest).map_err(|_| "contains an invalid batch header")?;
        if batch.leader_epoch != Some(epoch) {
            return Err("contains a batch from another leader epoch");
        }
        let is_first = rest.len() == bytes.len();
        if batch.base_offset < expected || (is_first && batch.base_offset != base) {
            return Err("contains a batch with an unexpected base offset");
        }
        expected = batch.next_offset();
        count += 1;
        rest = rest.get(batch.len..).ok_or("ends with a truncated batch")?;
    }
    if expected == next { Ok(count) } else { Err("does not end at the expected offset") }
}

/// Returns whether all batches in `bytes` are uncompressed.
pub(crate) fn are_uncompressed(mut bytes: &[u8]) -> bool {
    while let Ok(batch) = BatchHeader::parse(bytes) {
        if batch.compression() != Compression::None {
            return false;
        }
        bytes = bytes.get(batch.len..).unwrap_or_default();
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::batch;

    fn validate_range(bytes: &[u8], range: std::ops::Range<i64>) -> Result<usize, &'static str> {
        validate(bytes, Offset::new(range.start), Offset::new(range.end), LeaderEpoch::new(4))
    }

    #[test]
    fn accepts_whole_batches_of_one_epoch_with_offset_gaps() {
        let bytes = [batch(10, 5, 4, 20), batch(15, 1, 4, 0), batch(20, 2, 4, 7)].concat();
        assert_eq!(validate_range(&bytes, 10..22), Ok(3));
    }

    #[test]
    fn rejects_slice_that_spans_leader_epochs() {
        let bytes = [batch(10, 5, 4, 20), batch(15, 1, 5, 0)].concat();
        assert_eq!(validate_range(&bytes, 10..16), Err("contains a batch from another leader epoch"));
    }

    #[test]
    fn rejects_offsets_that_do_not_match_the_slice() {
        let bytes = [batch(10, 5, 4, 20), batch(15, 1, 4, 0)].concat();
        assert!(validate_range(&bytes, 9..16).is_err());
        assert!(validate_range(&bytes, 10..17).is_err());
        assert!(validate_range(&bytes, 10..15).is_err());
        assert!(validate_range(&[batch(10, 5, 4, 0), batch(14, 1, 4, 0)].concat(), 10..15).is_err());
        assert!(validate_range(&batch(10, 0, 4, 0), 10..10).is_err());
        assert!(validate_range(&[], 10..11).is_err());
    }

    #[test]
    fn rejects_truncated_batch() {
        let bytes = batch(10, 5, 4, 20);
        for end in 1..bytes.len() {
            assert!(validate_range(&bytes[..end], 10..15).is_err(), "{end}");
        }
    }
}
