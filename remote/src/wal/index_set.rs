//! A compact set of partition indexes within a replica fetch session.
//!
//! Leader and follower refer to the partitions of a session by index. The partitions that changed are usually few or
//! adjacent, so the set is run-length encoded:
//! ```text
//! run count uvarint, each { indexes skipped·2 + (1 if length > 1) uvarint · if length > 1: length − 2 uvarint }
//! ```
//! The memory used by a decoded set is proportional to its encoded size, not to the number of indexes in it.

use std::ops::Range;

use sakia_protocol::binary::{Binary, Cursor, DecodeError, put_uvarint, put_varint_count};

use crate::limits::SESSION_PARTITIONS_MAX;

/// A run-length encoded set of session partition indexes.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct IndexSet {
    /// Ascending runs, separated by at least one index.
    ranges: Vec<Range<u32>>,
}

impl IndexSet {
    /// Appends an index.
    ///
    /// # Panics
    /// If the index is out of range or not greater than all indexes in the set.
    pub fn push(&mut self, index: u32) {
        assert!(index < SESSION_PARTITIONS_MAX, "session partition index is out of range");
        match self.ranges.last_mut() {
            Some(run) if run.end == index => run.end += 1,
            last => {
                assert!(last.is_none_or(|run| run.end < index), "session partition indexes must be ascending");
                self.ranges.push(index..index + 1);
            }
        }
    }

    /// Iterates over the indexes in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.ranges.iter().cloned().flatten()
    }

    pub fn len(&self) -> usize {
        self.ranges.iter().map(ExactSizeIterator::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl Binary for IndexSet {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint_count(self.ranges.len(), out);
        let mut end = 0;
        for run in &self.ranges {
            let skipped = u64::from(run.start - end) * 2;
            match run.end - run.start {
                1 => put_uvarint(skipped, out),
                len => {
                    put_uvarint(skipped + 1, out);
                    put_uvarint(u64::from(len - 2), out);
                }
            }
            end = run.end;
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let mut ranges: Vec<Range<u32>> = Vec::new();
        for _ in 0..input.varint_count()? {
            let head = input.uvarint()?;
            let len = if head % 2 == 0 { 1 } else { input.uvarint()?.saturating_add(2) };
            let before = ranges.last().map_or(0, |run| run.end);
            let start = (head / 2).saturating_add(u64::from(before));
            let end = start.saturating_add(len);
            let touches = !ranges.is_empty() && head < 2;
            match (u32::try_from(start), u32::try_from(end)) {
                (Ok(start), Ok(end)) if end <= SESSION_PARTITIONS_MAX && !touches => ranges.push(start..end),
                _ => return Err(DecodeError::Invalid("partition indexes")),
            }
        }
        Ok(Self { ranges })
    }
}

impl FromIterator<u32> for IndexSet {
    fn from_iter<T: IntoIterator<Item = u32>>(numbers: T) -> Self {
        let mut indexes = Self::default();
        numbers.into_iter().for_each(|index| indexes.push(index));
        indexes
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::binary;
    use usize_cast::IntoUsize;

    use super::*;

    fn encoded(indexes: &IndexSet) -> Vec<u8> {
        binary::encode(indexes)
    }

    fn decoded(bytes: &[u8]) -> Result<IndexSet, DecodeError> {
        binary::decode(bytes)
    }

    #[test]
    fn every_subset_of_ten_indexes_round_trips() {
        for set in 0_u32..1 << 10 {
            let indexes: IndexSet = (0..10).filter(|index| set & (1 << index) != 0).collect();
            assert_eq!(indexes.len(), set.count_ones().into_usize());
            assert!(indexes.iter().all(|index| set & (1 << index) != 0));
            assert_eq!(decoded(&encoded(&indexes)), Ok(indexes), "{set:b}");
        }
    }

    #[test]
    fn adjacent_indexes_encode_as_one_run_and_scattered_ones_as_one_byte_each() {
        assert!(encoded(&(7..1007).collect()).len() <= 5);
        assert_eq!(encoded(&(0..100).map(|index| index * 50).collect()).len(), 101);
        assert_eq!(encoded(&IndexSet::default()), [0]);
    }

    #[test]
    fn huge_run_is_rejected_or_decoded_without_expansion() {
        let last = SESSION_PARTITIONS_MAX - 1;
        let all = decoded(&encoded(&(0..=last).collect())).unwrap();
        assert_eq!((all.ranges.len(), all.iter().last()), (1, Some(last)));
        let beyond = [1, 1, 0xff, 0xff, 0xff, 0xff, 0x7f];
        assert_eq!(decoded(&beyond), Err(DecodeError::Invalid("partition indexes")));
        let widest = [&[1][..], &[0xff; 9], &[1], &[0xff; 9], &[1]].concat();
        assert_eq!(decoded(&widest), Err(DecodeError::Invalid("partition indexes")));
        assert_eq!(decoded(&[0xff, 0xff, 0x03]), Err(DecodeError::Truncated));
    }

    #[test]
    fn rejects_adjacent_runs() {
        assert_eq!(decoded(&[2, 0, 0]), Err(DecodeError::Invalid("partition indexes")));
        assert_eq!(decoded(&[2, 0, 2]).unwrap().iter().collect::<Vec<_>>(), [0, 2]);
    }
}
