//! The leader epoch cache, which maps each leader epoch to its first offset. Followers use it to find where their log
//! diverges from the leader's.
//!
//! This module performs no I/O. The cache is stored as `leader-epoch-checkpoint` in Kafka's format:
//! ```text
//! 0               version
//! 2               number of entries
//! 0 0             epoch, start offset
//! 3 1500
//! ```
//! Epochs and start offsets are strictly increasing. Each epoch ends at the start offset of the next entry.

use crate::ids::{LeaderEpoch, Offset};

/// The maximum number of leader epoch cache entries. The oldest is evicted at the limit. A follower that requests an
/// evicted epoch gets the start offset of the oldest cached one, and truncates more than necessary. Only epochs with
/// retained records count.
pub const EPOCH_ENTRIES_MAX: usize = 4096;

/// The name of the checkpoint file in the partition directory.
pub const EPOCH_FILE: &str = "leader-epoch-checkpoint";

/// A cache entry for a leader epoch in which at least one record was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochEntry {
    pub epoch: LeaderEpoch,
    /// The offset of the epoch's first record.
    pub start: Offset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed leader epoch checkpoint at line {line}")]
pub struct EpochCheckpointError {
    /// The line number, starting at 1.
    pub line: usize,
}

/// The leader epochs of one log, oldest first.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct EpochCache {
    entries: Vec<EpochEntry>,
}

impl EpochCache {
    /// Builds a cache from raw `(epoch, start offset)` pairs.
    pub fn of(starts: &[(i32, i64)]) -> Self {
        starts.iter().map(|(epoch, start)| (LeaderEpoch::new(*epoch), Offset::new(*start))).collect()
    }

    /// Records that `epoch` starts at offset `start`, unless it is already the latest epoch. Returns whether the
    /// checkpoint file needs to be rewritten.
    #[inline]
    pub fn assign(&mut self, epoch: LeaderEpoch, start: Offset) -> Changed {
        if let Some(latest) = self.entries.last() {
            if latest.epoch == epoch {
                return Changed::No;
            }
            assert!(latest.epoch < epoch, "leader epoch must not decrease: {epoch} after {}", latest.epoch);
        }
        self.truncate_from_end(start);
        if self.entries.len() == EPOCH_ENTRIES_MAX {
            self.entries.remove(0);
        }
        self.entries.push(EpochEntry { epoch, start });
        Changed::Yes
    }

    #[inline]
    pub fn latest(&self) -> Option<EpochEntry> {
        self.entries.last().copied()
    }

    /// Returns the leader epoch of the record at `offset`.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let found = self.entries.partition_point(|entry| entry.start <= offset);
        Some(self.entries[found.checked_sub(1)?].epoch)
    }

    /// Returns the largest cached epoch at or below `epoch` and its end offset, as Kafka's OffsetForLeaderEpoch does.
    ///
    /// The latest epoch ends at `log_end`. An epoch older than every entry is returned unchanged, with the start offset
    /// of the first entry. Returns `None` if the cache is empty or `epoch` is newer than every entry.
    pub fn end_offset_for(&self, epoch: LeaderEpoch, log_end: Offset) -> Option<(LeaderEpoch, Offset)> {
        let latest = self.entries.last()?;
        if latest.epoch == epoch {
            return Some((epoch, log_end));
        }
        let next = self.entries.partition_point(|entry| entry.epoch <= epoch);
        let end = self.entries.get(next)?.start;
        let floor = next.checked_sub(1).map_or(epoch, |at| self.entries[at].epoch);
        Some((floor, end))
    }

    /// Removes the epochs that start at or above `end`.
    pub fn truncate_from_end(&mut self, end: Offset) {
        while self.entries.last().is_some_and(|last| last.start >= end) {
            self.entries.pop();
        }
    }

    /// Removes the epochs that end at or below `start`, and makes the epoch that contains `start` begin there.
    pub fn truncate_from_start(&mut self, start: Offset) {
        let found = self.entries.partition_point(|entry| entry.start <= start);
        let Some(first) = found.checked_sub(1) else { return };
        self.entries.drain(..first);
        self.entries[0].start = start;
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entries, oldest first.
    pub fn entries(&self) -> &[EpochEntry] {
        &self.entries
    }

    /// Serializes the cache in Kafka's checkpoint format.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = format!("0\n{}\n", self.entries.len());
        for entry in &self.entries {
            text.push_str(&format!("{} {}\n", entry.epoch, entry.start));
        }
        text.into_bytes()
    }

    /// Parses the checkpoint file.
    ///
    /// # Errors
    /// Returns the first malformed line. The caller then rebuilds the cache from the log.
    pub fn decode(bytes: &[u8]) -> Result<Self, EpochCheckpointError> {
        let text = std::str::from_utf8(bytes).map_err(|_| EpochCheckpointError { line: 1 })?;
        let mut lines = text.lines();
        if lines.next() != Some("0") {
            return Err(EpochCheckpointError { line: 1 });
        }
        let count: usize = lines.next().and_then(|line| line.parse().ok()).ok_or(EpochCheckpointError { line: 2 })?;
        let mut cache = Self::default();
        for (at, line) in lines.enumerate() {
            let parse_error = EpochCheckpointError { line: at + 3 };
            let entry = parse_entry(line).ok_or(parse_error)?;
            let is_increasing =
                cache.entries.last().is_none_or(|last| last.epoch < entry.epoch && last.start < entry.start);
            if !is_increasing || cache.entries.len() == count {
                return Err(parse_error);
            }
            cache.entries.push(entry);
        }
        // Require the final newline, or a file truncated inside its last number would parse as a smaller number.
        if cache.entries.len() != count || !text.ends_with('\n') {
            return Err(EpochCheckpointError { line: cache.entries.len() + 3 });
        }
        Ok(cache)
    }
}

impl FromIterator<(LeaderEpoch, Offset)> for EpochCache {
    /// Builds a cache from `(epoch, start offset)` pairs in ascending order.
    fn from_iter<T: IntoIterator<Item = (LeaderEpoch, Offset)>>(starts: T) -> Self {
        let mut cache = Self::default();
        for (epoch, start) in starts {
            let _ = cache.assign(epoch, start);
        }
        cache
    }
}

/// Whether a call modified state that is also persisted in a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Changed {
    /// The file is now out of date.
    Yes,
    /// The file does not need to be rewritten.
    No,
}

fn parse_entry(line: &str) -> Option<EpochEntry> {
    let (epoch, start) = line.split_once(' ')?;
    Some(EpochEntry {
        epoch: LeaderEpoch::from_wire(epoch.parse().ok()?)?,
        start: Offset::from_wire(start.parse().ok()?)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(value: i32) -> LeaderEpoch {
        LeaderEpoch::new(value)
    }

    fn offset(value: i64) -> Offset {
        Offset::new(value)
    }

    fn cache() -> EpochCache {
        EpochCache::of(&[(2, 10), (3, 20), (7, 30)])
    }

    #[test]
    fn epoch_end_offset_matches_kafka() {
        let end = offset(40);
        let cases = [
            (1, Some((1, 10))),
            (2, Some((2, 20))),
            (3, Some((3, 30))),
            (5, Some((3, 30))),
            (7, Some((7, 40))),
            (8, None),
        ];
        for (requested, expected) in cases {
            let expected = expected.map(|(number, at)| (epoch(number), offset(at)));
            assert_eq!(cache().end_offset_for(epoch(requested), end), expected, "epoch {requested}");
        }
        assert_eq!(EpochCache::default().end_offset_for(epoch(0), end), None);
    }

    #[test]
    fn epoch_without_records_is_replaced() {
        let mut cache = cache();
        let _ = cache.assign(epoch(9), offset(30));
        assert_eq!(cache.latest(), Some(EpochEntry { epoch: epoch(9), start: offset(30) }));
        assert_eq!(cache.len(), 3);
    }

    #[test]
    fn truncation_preserves_epochs_of_remaining_records() {
        for start in 0..45 {
            for end in start..45 {
                let mut truncated = cache();
                truncated.truncate_from_start(offset(start));
                truncated.truncate_from_end(offset(end));
                for at in start.max(10)..end {
                    assert_eq!(truncated.epoch_at(offset(at)), cache().epoch_at(offset(at)), "{start}..{end} at {at}");
                }
                assert!(truncated.entries().iter().all(|entry| entry.start < offset(end)));
            }
        }
    }

    #[test]
    fn checkpoint_round_trips_in_kafka_format() {
        assert_eq!(cache().encode(), b"0\n3\n2 10\n3 20\n7 30\n");
        assert_eq!(EpochCache::decode(&cache().encode()), Ok(cache()));
        assert_eq!(EpochCache::decode(b"0\n0\n"), Ok(EpochCache::default()));
    }

    #[test]
    fn truncated_or_malformed_checkpoint_is_rejected() {
        let bytes = cache().encode();
        for len in 0..bytes.len() {
            assert!(EpochCache::decode(&bytes[..len]).is_err(), "truncated at {len}");
        }
        for corrupt in
            [&b"1\n0\n"[..], b"0\n1\n3 x\n", b"0\n2\n3 10\n3 20\n", b"0\n1\n1 1\n2 2\n", b"\xff\xfe", b"0\n-1\n"]
        {
            assert!(EpochCache::decode(corrupt).is_err());
        }
    }
}
