//! Reads records for the record browser.
//!
//! A page starts at a [`Position`], which has an offset for each partition, and extends in one [`Direction`].
//! [`reader`] fetches the nearest records of each partition, [`decode`] decompresses them on the blocking pool, and
//! [`payload`] turns their bytes into text of a bounded size. [`merge`] then selects the records of the page by
//! timestamp, and returns the position at which the next page starts. Paging thus neither skips nor repeats a record.
//!
//! A [`search`] is a forward read that keeps only the matching records. [`schemas`] turns keys and values in the wire
//! format of a schema registry into JSON, both for display and for a search.

pub(crate) mod decode;
mod payload;
pub(crate) mod reader;
pub(crate) mod schemas;
pub(crate) mod search;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::str::FromStr;

use decode::Entry;

/// The most partitions that one page reads.
pub(crate) const PARTITIONS_MAX: usize = 16;

/// The side of a position on which a page lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// The records below the position.
    Backward,
    /// The records at and above the position.
    Forward,
}

/// An offset for each of at most [`PARTITIONS_MAX`] partitions. In a URL it has the form `0:120,1:87`.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Position(pub(crate) BTreeMap<i32, i64>);

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("must list at most {PARTITIONS_MAX} partitions with their offsets, such as 0:120,1:87")]
pub(crate) struct InvalidPosition;

impl FromStr for Position {
    type Err = InvalidPosition;

    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        if text.split(',').count() > PARTITIONS_MAX {
            return Err(InvalidPosition);
        }
        let parse = |pair: &str| {
            let (partition, offset) = pair.split_once(':')?;
            Some((partition.parse::<i32>().ok()?, offset.parse::<i64>().ok()?))
        };
        text.split(',').map(parse).collect::<Option<_>>().map(Self).ok_or(InvalidPosition)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(partition, offset)| format!("{partition}:{offset}")).collect();
        f.write_str(&pairs.join(","))
    }
}

/// All records of one partition between a position and `reached`.
pub(crate) struct PartitionRecords {
    pub(crate) partition: i32,
    /// The record that is nearest to the position comes first.
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) reached: i64,
}

/// Selects up to `limit` records in the order of `direction`, and returns them with the position after them.
///
/// Producers choose timestamps, so they decide only between partitions. Each partition stays in offset order.
/// Among the newest records, those that are dated after `now_ms` take only their partition's share of the page before
/// the others, which they would otherwise hide until that date.
pub(crate) fn merge(
    mut reads: Vec<PartitionRecords>,
    direction: Direction,
    limit: usize,
    now_ms: i64,
) -> (Vec<Entry>, Position) {
    let share = (limit / reads.len().max(2)).max(1);
    let mut entries: Vec<Entry> = Vec::new();
    while entries.len() < limit {
        let has_had_share = |partition| entries.iter().filter(|entry| entry.partition == partition).count() >= share;
        let recency = |next: &Entry| (next.timestamp_ms <= now_ms || !has_had_share(next.partition), next.timestamp_ms);
        let unfinished = reads.iter_mut().filter(|read| !read.entries.is_empty());
        let next = match direction {
            Direction::Backward => unfinished.max_by_key(|read| recency(&read.entries[0])),
            Direction::Forward => unfinished.min_by_key(|read| read.entries[0].timestamp_ms),
        };
        let Some(entry) = next.and_then(|read| read.entries.pop_front()) else { break };
        entries.push(entry);
    }
    let next_offset = |read: &PartitionRecords| match (read.entries.front(), direction) {
        (None, _) => read.reached,
        (Some(entry), Direction::Backward) => entry.next_offset,
        (Some(entry), Direction::Forward) => entry.offset,
    };
    (entries, Position(reads.iter().map(|read| (read.partition, next_offset(read))).collect()))
}

#[cfg(test)]
mod tests {
    use super::decode::Content;
    use super::*;

    /// Takes the offsets and timestamps of the records.
    fn read(partition: i32, records: &[(i64, i64)], reached: i64) -> PartitionRecords {
        let entries = records.iter().map(|&(offset, timestamp_ms)| Entry {
            partition,
            offset,
            next_offset: offset + 1,
            timestamp_ms,
            compression: "none",
            is_aborted: false,
            content: Content::Unreadable(String::new()),
        });
        PartitionRecords { partition, entries: entries.collect(), reached }
    }

    fn merged(reads: Vec<PartitionRecords>, direction: Direction) -> (Vec<(i32, i64)>, String) {
        let (entries, next) = merge(reads, direction, 3, 100);
        (entries.iter().map(|entry| (entry.partition, entry.offset)).collect(), next.to_string())
    }

    #[test]
    fn older_page_starts_with_the_records_that_did_not_fit() {
        let reads = vec![read(0, &[(9, 50), (7, 20), (2, 10)], 2), read(1, &[(4, 40)], 0), read(2, &[], 5)];
        assert_eq!(merged(reads, Direction::Backward), (vec![(0, 9), (1, 4), (0, 7)], "0:3,1:0,2:5".to_owned()));
    }

    #[test]
    fn timestamps_do_not_reorder_a_partition() {
        let reads = vec![read(0, &[(0, 90), (1, 10), (2, 20)], 3), read(1, &[(5, 40)], 8)];
        assert_eq!(merged(reads, Direction::Forward), (vec![(1, 5), (0, 0), (0, 1)], "0:2,1:8".to_owned()));
    }

    #[test]
    fn records_from_the_future_do_not_hide_the_new_ones_of_other_partitions() {
        let future = || read(0, &[(9, 900), (8, 800), (7, 700)], 7);
        let reads = vec![future(), read(1, &[(5, 99), (4, 98), (3, 10)], 3)];
        assert_eq!(merged(reads, Direction::Backward), (vec![(0, 9), (1, 5), (1, 4)], "0:9,1:4".to_owned()));
        assert_eq!(merged(vec![future()], Direction::Backward).0, [(0, 9), (0, 8), (0, 7)]);
    }

    #[test]
    fn position_is_parsed_strictly() {
        assert_eq!("1:87,0:120".parse::<Position>().unwrap().to_string(), "0:120,1:87");
        for invalid in ["", "1", "1:", "a:1", "0:1,", &["0:0"; PARTITIONS_MAX + 1].join(",")] {
            assert_eq!(invalid.parse::<Position>(), Err(InvalidPosition), "{invalid}");
        }
    }
}
