//! A log segment: the file `<base offset, 20 digits>.log` and its indexes.
//!
//! A segment is *active* while batches are appended to it. After it is rolled, its file is trimmed, because direct
//! writes pad the last block with zeros. It is then synced, its index files are written, and it is *finalized*. A
//! finalized segment is immutable, although the cleaner may replace it. Its index is in memory only while it is read.
//!
//! `end` is always at a batch boundary. A segment's offsets range from its base offset up to that of the next segment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use sakia_io::prefetch::Prefetch;
use sakia_io::{BLOCK, File};
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::ids::Offset;
use usize_cast::IntoUsize;

use crate::index::{IndexConfig, IndexedBatch, MaxTimestamp, SegmentIndex};
use crate::producers::ProducerState;
use crate::retention::{SegmentSummary, largest_timestamp_ms};
use crate::txn_index::{TxnIndex, UNBOUNDED};

/// Returns whether a segment with this base offset can contain `offset`. Indexes store the difference in 31 bits.
pub(crate) fn is_in_offset_range(base: Offset, offset: Offset) -> bool {
    offset.since(base).is_some_and(|delta| delta.get() <= i64::from(i32::MAX))
}

/// A byte position in a segment. It is below 2^31, so that it fits in an index entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position(u32);

impl Position {
    pub const ZERO: Self = Self(0);
    /// The maximum segment size.
    pub const MAX: Self = Self(i32::MAX.unsigned_abs());

    /// # Panics
    /// Panics if `value` is 2^31 or larger.
    pub const fn new(value: u32) -> Self {
        assert!(value <= Self::MAX.0, "a segment is below 2 GiB");
        Self(value)
    }

    /// Converts a file length. Returns `None` if it exceeds the maximum segment size.
    pub fn from_len(len: u64) -> Option<Self> {
        u32::try_from(len).ok().filter(|value| *value <= Self::MAX.0).map(Self)
    }

    pub const fn get(self) -> u32 {
        self.0
    }

    pub fn in_file(self) -> u64 {
        u64::from(self.0)
    }

    #[must_use]
    pub fn advance(self, len: usize) -> Self {
        let len = u32::try_from(len).expect("a batch is below 2 GiB");
        Self::new(self.0.checked_add(len).expect("a segment is below 2 GiB"))
    }

    #[must_use]
    pub fn rewind(self, len: usize) -> Self {
        let earlier = u32::try_from(len).ok().and_then(|len| self.0.checked_sub(len));
        Self(earlier.expect("position must not precede the start of the segment"))
    }

    /// Returns the number of bytes between `earlier` and this position.
    pub fn since(self, earlier: Self) -> usize {
        let len = self.0.checked_sub(earlier.0).expect("`earlier` must not be after this position");
        len.into_usize()
    }

    /// Rounds the position down to a block boundary.
    pub fn block(self) -> Self {
        let in_block = u32::try_from(self.in_block()).expect("block size fits in u32");
        Self(self.0 - in_block)
    }

    pub fn in_block(self) -> usize {
        self.0.into_usize() % BLOCK
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SegmentStage {
    Active,
    /// The segment is rolled, but its file is still padded or not fully written. Holds the producer state at its end.
    Rolled(ProducerState),
    /// The file is trimmed to its exact length but not synced, and the index files are not written.
    Trimmed(ProducerState),
    /// The segment and its index files are durable.
    Finalized,
}

/// The limits at which the active segment is rolled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RollConfig {
    /// `segment.bytes`: a batch that would exceed this size starts a new segment.
    pub bytes: u32,
    /// `segment.ms`: the maximum time between the timestamps of the first batch and a new batch.
    pub age: Duration,
}

/// `F` is `()` while the log is between two shards, because an open file cannot leave its shard.
pub(crate) struct Segment<F = File> {
    pub(crate) base: Offset,
    pub(crate) end: Position,
    pub(crate) stage: SegmentStage,
    /// Loaded until the segment is finalized, and afterwards only while it is open for reading.
    pub(crate) index: Option<SegmentIndex>,
    pub(crate) txn_index: TxnIndex,
    /// The largest timestamp. Valid only if `max_timestamp_known` is set, which requires loading the index once.
    pub(crate) max_timestamp: Option<MaxTimestamp>,
    pub(crate) max_timestamp_known: bool,
    /// The timestamp (ms) of the first batch, from which `segment.ms` is measured.
    pub(crate) first_timestamp_ms: Option<i64>,
    /// The creation time (ms), from which `segment.ms` is measured when batches have no timestamps.
    pub(crate) created_ms: i64,
    /// The time (ms) of the last append. After a restart, it is the modification time of the file.
    pub(crate) modified_ms: i64,
    pub(crate) file: Option<F>,
}

impl Prefetch for Segment {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.index.prefetch(depth);
    }
}

impl<F> Segment<F> {
    pub(crate) fn without_file<G>(&self) -> Segment<G> {
        Segment {
            base: self.base,
            end: self.end,
            stage: self.stage.clone(),
            index: self.index.clone(),
            txn_index: self.txn_index.clone(),
            max_timestamp: self.max_timestamp,
            max_timestamp_known: self.max_timestamp_known,
            first_timestamp_ms: self.first_timestamp_ms,
            created_ms: self.created_ms,
            modified_ms: self.modified_ms,
            file: None,
        }
    }

    /// Creates an empty active segment. Its file is created by the first write.
    pub(crate) fn new(base: Offset, now_ms: i64) -> Self {
        Self {
            base,
            end: Position::ZERO,
            stage: SegmentStage::Active,
            index: Some(SegmentIndex::new(base)),
            txn_index: TxnIndex::starting_at(base),
            max_timestamp: None,
            max_timestamp_known: true,
            first_timestamp_ms: None,
            created_ms: now_ms,
            modified_ms: now_ms,
            file: None,
        }
    }

    /// Creates the entry for a finalized segment that already exists on disk.
    pub(crate) fn existing(base: Offset, end: Position, modified_ms: i64) -> Self {
        Self {
            end,
            stage: SegmentStage::Finalized,
            index: None,
            txn_index: TxnIndex::starting_at(UNBOUNDED),
            max_timestamp_known: false,
            ..Self::new(base, modified_ms)
        }
    }

    pub(crate) fn set_index(&mut self, index: SegmentIndex) {
        self.max_timestamp = index.max_timestamp();
        self.max_timestamp_known = true;
        self.index = Some(index);
    }

    /// Updates the index and size for a batch appended to the segment.
    pub(crate) fn add(&mut self, batch: &BatchHeader, config: IndexConfig, now_ms: i64) {
        assert!(self.base <= batch.base_offset, "batch must not start below the segment's base offset");
        let indexed = indexed(batch, self.end);
        self.index.as_mut().expect("an active segment has its index in memory").add_with(indexed, config);
        if self.end == Position::ZERO && batch.max_timestamp_ms >= 0 {
            self.first_timestamp_ms = Some(batch.max_timestamp_ms);
        }
        self.end = self.end.advance(batch.len);
        self.modified_ms = now_ms;
        self.max_timestamp = self.index.as_ref().and_then(SegmentIndex::max_timestamp);
    }

    /// Returns whether the segment must be rolled before appending `batch`, by the same rules as in Kafka. A
    /// full transaction index also rolls it.
    pub(crate) fn should_roll(&self, batch: &BatchHeader, config: RollConfig, now_ms: i64) -> bool {
        if self.end == Position::ZERO {
            return false;
        }
        let len = u32::try_from(batch.len).expect("a batch is below 2 GiB");
        let too_long = self.end.get().checked_add(len).is_none_or(|end| end > config.bytes.min(Position::MAX.get()));
        let too_wide = !is_in_offset_range(self.base, batch.last_offset());
        let waited_ms = match self.first_timestamp_ms {
            Some(first) if batch.max_timestamp_ms >= 0 => batch.max_timestamp_ms.saturating_sub(first),
            _ => now_ms.saturating_sub(self.created_ms),
        };
        too_long || too_wide || self.txn_index.is_full() || waited_ms > millis(config.age)
    }

    /// Returns whether the segment must be rolled because it has batches and one of its indexes is full.
    pub(crate) fn has_full_index(&self, config: IndexConfig) -> bool {
        self.end != Position::ZERO && self.index.as_ref().is_some_and(|index| index.is_full(config))
    }

    /// Returns the first time (ms) at which the segment has exceeded `segment.ms` or has been open for longer than
    /// `open_max`, or `None` if it is empty.
    ///
    /// `segment.ms` counts from the segment's creation at the earliest, or a log that receives old timestamps would
    /// roll at every check.
    pub(crate) fn roll_deadline_ms(&self, config: RollConfig, open_max: Option<Duration>) -> Option<i64> {
        let since_ms = self.first_timestamp_ms.unwrap_or(self.created_ms).max(self.created_ms);
        let by_age = since_ms.saturating_add(millis(config.age));
        let by_open_time = open_max.map_or(i64::MAX, |limit| self.created_ms.saturating_add(millis(limit)));
        (self.end != Position::ZERO).then(|| by_age.min(by_open_time).saturating_add(1))
    }

    /// Returns the segment's [`largest_timestamp_ms`], or `None` if its index has to be loaded first.
    pub(crate) fn largest_timestamp_ms(&self) -> Option<i64> {
        let max_record_timestamp_ms = self.max_timestamp.map(|max| max.timestamp_ms);
        self.max_timestamp_known.then(|| largest_timestamp_ms(max_record_timestamp_ms, self.modified_ms))
    }

    /// Summarizes the segment, which ends at offset `next`, for retention.
    pub(crate) fn summary(&self, next: Offset, deletes_copied_only: bool) -> SegmentSummary {
        SegmentSummary {
            next,
            bytes: self.end.in_file(),
            largest_timestamp_ms: self.largest_timestamp_ms(),
            modified_ms: deletes_copied_only.then_some(self.modified_ms),
        }
    }
}

pub(crate) fn indexed(batch: &BatchHeader, position: Position) -> IndexedBatch {
    IndexedBatch {
        last: batch.last_offset(),
        position: position.get(),
        len: u32::try_from(batch.len).expect("a batch is below 2 GiB"),
        max_timestamp_ms: batch.max_timestamp_ms,
    }
}

pub(crate) fn millis(age: Duration) -> i64 {
    i64::try_from(age.as_millis()).unwrap_or(i64::MAX)
}

/// The kinds of files that are named after an offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind {
    /// The record batches.
    Log,
    OffsetIndex,
    TimeIndex,
    TransactionIndex,
    /// The producer state as of the offset in the file name.
    Snapshot,
}

impl FileKind {
    /// Every kind, in the order in which the files of a segment are deleted.
    pub(crate) const ALL: [Self; 5] =
        [Self::Log, Self::OffsetIndex, Self::TimeIndex, Self::TransactionIndex, Self::Snapshot];

    pub fn extension(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::OffsetIndex => "index",
            Self::TimeIndex => "timeindex",
            Self::TransactionIndex => "txnindex",
            Self::Snapshot => "snapshot",
        }
    }

    pub fn path(self, dir: &Path, offset: Offset) -> PathBuf {
        dir.join(format!("{offset:020}.{}", self.extension()))
    }

    /// Parses a file name into its offset and kind. Returns `None` for any other file.
    pub fn parse(name: &str) -> Option<(Offset, Self)> {
        let (digits, extension) = name.split_once('.')?;
        let kind = Self::ALL.into_iter().find(|kind| kind.extension() == extension)?;
        let all_digits = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
        if all_digits { Some((Offset::from_wire(digits.parse().ok()?)?, kind)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_match_kafka() {
        let path = FileKind::TimeIndex.path(Path::new("/data/orders-0"), Offset::new(4500));
        assert_eq!(path, Path::new("/data/orders-0/00000000000000004500.timeindex"));
        assert_eq!(FileKind::parse("00000000000000004500.log"), Some((Offset::new(4500), FileKind::Log)));
        for name in
            ["4500.log", "00000000000000004500.log.deleted", "0000000000000000450x.log", "leader-epoch-checkpoint"]
        {
            assert_eq!(FileKind::parse(name), None, "{name}");
        }
    }

    #[test]
    fn position_splits_into_block_and_remainder() {
        let position = Position::new(8200);
        assert_eq!((position.block(), position.in_block()), (Position::new(8192), 8));
        assert_eq!(position.advance(10).since(Position::new(8192)), 18);
    }
}
