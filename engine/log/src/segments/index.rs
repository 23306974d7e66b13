//! The sparse offset index and time index of a segment.
//!
//! This module performs no I/O. The active segment's indexes are kept in memory and written at roll, checkpoint and
//! clean shutdown. The files use Kafka's layout, so Kafka's tools can read them. A corrupt index is rebuilt from the
//! log.
//! ```text
//! .index      relative offset i32 BE | position i32 BE             8 bytes per entry
//! .timeindex  timestamp ms i64 BE    | relative offset i32 BE     12 bytes per entry
//! ```
//! An offset entry holds the *last* offset of a batch and the position at which that batch starts. A time entry `(t,
//! o)` means that no batch up to the one ending at `o` has a timestamp above `t`. Offsets are strictly increasing, and
//! positions and timestamps never decrease.

use sakia_io::prefetch::{Prefetch, prefetch_next_slot};
use sakia_protocol::binary::{Binary, Cursor};
use sakia_protocol::ids::Offset;
use usize_cast::IntoUsize;

use crate::limits::{INDEX_BYTES_MAX, INDEX_INTERVAL_BYTES};

pub const OFFSET_ENTRY_BYTES: usize = 8;
pub const TIME_ENTRY_BYTES: usize = 12;

/// An empty offset index is rebuilt if its segment is larger than this.
const UNINDEXED_BYTES_MAX: u32 = 64 * 1024;

/// The number of entries at the end of the offset index that are searched first. Readers that keep up need no others,
/// and a binary search of the whole index would miss the CPU's cache at most of its steps.
const WARM_ENTRIES: usize = 16;

/// The density and the size limit of the active segment's indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexConfig {
    interval_bytes: u32,
    max_bytes: u32,
}

impl IndexConfig {
    /// Converts `index.interval.bytes` and `segment.index.bytes`.
    ///
    /// An interval above [`INDEX_INTERVAL_BYTES`] raises the size limit in proportion instead, so that the index is
    /// full at about the same segment size as in Kafka.
    pub fn new(interval_bytes: u32, max_bytes: u32) -> Self {
        let max_bytes = max_bytes.saturating_mul(interval_bytes.div_ceil(INDEX_INTERVAL_BYTES).max(1));
        Self { interval_bytes: interval_bytes.min(INDEX_INTERVAL_BYTES), max_bytes: max_bytes.min(INDEX_BYTES_MAX) }
    }
}

impl Default for IndexConfig {
    fn default() -> Self {
        Self::new(INDEX_INTERVAL_BYTES, INDEX_BYTES_MAX)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexedBatch {
    /// The offset of the batch's last record.
    pub last: Offset,
    pub position: u32,
    pub len: u32,
    /// The largest timestamp in the batch (ms), or -1 if it has none.
    pub max_timestamp_ms: i64,
}

/// The largest timestamp in a segment and the location of the batch that contains it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MaxTimestamp {
    /// Milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The last offset of the first batch with this timestamp.
    pub offset: Offset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IndexError {
    #[error("file length is not a multiple of the entry size")]
    Length,
    /// The index is empty although the segment is expected to have entries.
    #[error("index is empty")]
    Empty,
    /// An offset, position or timestamp is negative or out of order.
    #[error("entries are out of order")]
    Order,
    #[error("entry points past the end of the segment")]
    PastEnd,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OffsetEntry {
    relative: u32,
    position: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(Rust, packed(4))]
struct TimeEntry {
    timestamp_ms: i64,
    relative: u32,
}

/// The in-memory offset index and time index of one segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentIndex {
    base: Offset,
    offsets: Vec<OffsetEntry>,
    times: Vec<TimeEntry>,
    bytes_since_entry: u32,
    max_timestamp: Option<MaxTimestamp>,
}

impl Prefetch for SegmentIndex {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        prefetch_next_slot(&self.offsets, depth);
        prefetch_next_slot(&self.times, depth);
    }
}

impl SegmentIndex {
    pub fn new(base: Offset) -> Self {
        Self { base, offsets: Vec::new(), times: Vec::new(), bytes_since_entry: 0, max_timestamp: None }
    }

    pub fn base(&self) -> Offset {
        self.base
    }

    /// Returns whether either index has reached its size limit. As in Kafka, the time index reserves its last entry for
    /// the largest timestamp.
    pub fn is_full(&self, config: IndexConfig) -> bool {
        let max_bytes = config.max_bytes.into_usize();
        self.offsets.len() >= max_bytes / OFFSET_ENTRY_BYTES || self.times.len() + 1 >= max_bytes / TIME_ENTRY_BYTES
    }

    /// Indexes the next batch with the default interval, which is used whenever an index is rebuilt.
    pub fn add(&mut self, batch: IndexedBatch) {
        self.add_with(batch, IndexConfig::default());
    }

    /// Indexes the next batch. As in Kafka, an entry is added once more than the index interval has been appended since
    /// the previous entry.
    #[inline]
    pub fn add_with(&mut self, batch: IndexedBatch, config: IndexConfig) {
        if batch.max_timestamp_ms >= 0 && self.max_timestamp.is_none_or(|max| batch.max_timestamp_ms > max.timestamp_ms)
        {
            self.max_timestamp = Some(MaxTimestamp { timestamp_ms: batch.max_timestamp_ms, offset: batch.last });
        }
        if self.bytes_since_entry > config.interval_bytes {
            let entry = OffsetEntry { relative: self.relative(batch.last), position: batch.position };
            if let Some(last) = self.offsets.last() {
                assert!(last.relative < entry.relative, "offsets must increase within a segment");
                assert!(last.position < entry.position, "positions must increase within a segment");
            }
            self.offsets.push(entry);
            if let Some(entry) = self.max_time_entry()
                && self.times.last().is_none_or(|last| { last.timestamp_ms } < entry.timestamp_ms)
            {
                self.times.push(entry);
            }
            self.bytes_since_entry = 0;
        }
        self.bytes_since_entry = self.bytes_since_entry.saturating_add(batch.len);
    }

    /// Returns the position from which to scan for `offset`: the start of a batch that ends at or before it, or 0.
    pub fn position_before(&self, offset: Offset) -> u32 {
        let Some(delta) = offset.since(self.base) else { return 0 };
        let is_before = |entry: &OffsetEntry| i64::from(entry.relative) <= delta.get();
        let warm = &self.offsets[self.offsets.len().saturating_sub(WARM_ENTRIES)..];
        let entries = if warm.first().is_some_and(is_before) { warm } else { &self.offsets };
        entries.partition_point(is_before).checked_sub(1).map_or(0, |at| entries[at].position)
    }

    /// Returns the first indexed batch position greater than `position`.
    pub fn position_after(&self, position: u32) -> Option<u32> {
        let found = self.offsets.partition_point(|entry| entry.position <= position);
        self.offsets.get(found).map(|entry| entry.position)
    }

    /// Returns the last offset and position of the last indexed batch that starts at or before `position`.
    pub fn entry_at_or_below(&self, position: u32) -> Option<(Offset, u32)> {
        let found = self.offsets.partition_point(|entry| entry.position <= position);
        let entry = self.offsets[found.checked_sub(1)?];
        Some((self.absolute(entry.relative), entry.position))
    }

    /// Returns the last offset and position of the last indexed batch. Recovery can resume scanning from there.
    pub fn last_entry(&self) -> Option<(Offset, u32)> {
        self.offsets.last().map(|entry| (self.absolute(entry.relative), entry.position))
    }

    /// Returns an offset up to which (inclusive) no batch has a timestamp above `timestamp_ms`, or the base offset if
    /// no entry qualifies.
    pub fn offset_before_timestamp(&self, timestamp_ms: i64) -> Offset {
        let found = self.times.partition_point(|entry| entry.timestamp_ms <= timestamp_ms);
        found.checked_sub(1).map_or(self.base, |at| self.absolute(self.times[at].relative))
    }

    /// Returns a timestamp (ms) that is at least that of the record at `offset`.
    pub fn timestamp_bound(&self, offset: Offset) -> Option<i64> {
        let after = self.times.get(self.times.partition_point(|entry| self.absolute(entry.relative) <= offset));
        after.map(|entry| entry.timestamp_ms).or(self.max_timestamp.map(|max| max.timestamp_ms))
    }

    pub fn max_timestamp(&self) -> Option<MaxTimestamp> {
        self.max_timestamp
    }

    /// Removes all entries at or after `position` and resets the largest timestamp to that of the remaining entries.
    ///
    /// The caller must re-add the batches from `last_entry` on, which span at most one index interval plus one batch.
    pub fn truncate(&mut self, position: u32) {
        let retained = self.offsets.partition_point(|entry| entry.position < position);
        self.offsets.truncate(retained);
        let last = self.offsets.last().copied();
        let retained_times = last.map_or(0, |last| self.times.partition_point(|entry| entry.relative <= last.relative));
        self.times.truncate(retained_times);
        self.max_timestamp = self.last_time_entry();
        self.bytes_since_entry = 0;
    }

    /// Returns whether `last_entry` points to this batch but has a different offset. Index files have no checksum, so
    /// recovery uses this check to detect corruption.
    pub fn contradicts(&self, batch: &IndexedBatch) -> bool {
        self.last_entry().is_some_and(|(last, position)| position == batch.position && last != batch.last)
    }

    /// Indexes a batch unless `last_entry` already points to it, as it does for the first batch of a resumed scan.
    pub fn add_if_absent(&mut self, batch: IndexedBatch) {
        if self.last_entry().is_some_and(|(_, position)| position == batch.position) {
            self.bytes_since_entry = batch.len;
            return;
        }
        self.add(batch);
    }

    pub fn encode_offsets(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.offsets.len() * OFFSET_ENTRY_BYTES);
        for entry in &self.offsets {
            (entry.relative, entry.position).put(&mut bytes);
        }
        bytes
    }

    /// Serializes the `.timeindex` file. As in Kafka, the last entry holds the segment's largest timestamp.
    pub fn encode_times(&self) -> Vec<u8> {
        let mut complete = self.times.clone();
        if let Some(entry) = self.max_time_entry()
            && complete.last().is_none_or(|last| { last.relative } < entry.relative)
        {
            complete.push(entry);
        }
        let mut bytes = Vec::with_capacity(complete.len() * TIME_ENTRY_BYTES);
        for entry in &complete {
            (entry.timestamp_ms, entry.relative).put(&mut bytes);
        }
        bytes
    }

    /// Parses both index files and validates them against a segment of `len` bytes.
    ///
    /// # Errors
    /// Returns the failed check. The caller then rebuilds the indexes from the log.
    pub fn decode(base: Offset, len: u32, offsets: &[u8], times: &[u8]) -> Result<Self, IndexError> {
        // A power loss can leave a zero-filled file. Accepting it would date the segment to 1970, and retention would
        // delete it.
        if times == [0_u8; TIME_ENTRY_BYTES] {
            return Err(IndexError::Empty);
        }
        let offsets = decode_offsets(offsets, len)?;
        let times = decode_times(times)?;
        // The indexes are legitimately empty only if the segment has no timestamps or few batches. Rebuild them to be
        // sure.
        if (times.is_empty() && len > 0) || (offsets.is_empty() && len > UNINDEXED_BYTES_MAX) {
            return Err(IndexError::Empty);
        }
        let mut index = Self { base, offsets, times, bytes_since_entry: 0, max_timestamp: None };
        index.max_timestamp = index.last_time_entry();
        let indexed = index.last_entry().map_or(0, |(_, position)| position);
        index.bytes_since_entry = len - indexed;
        Ok(index)
    }

    fn max_time_entry(&self) -> Option<TimeEntry> {
        let max = self.max_timestamp?;
        Some(TimeEntry { timestamp_ms: max.timestamp_ms, relative: self.relative(max.offset) })
    }

    fn last_time_entry(&self) -> Option<MaxTimestamp> {
        let last = self.times.last()?;
        Some(MaxTimestamp { timestamp_ms: last.timestamp_ms, offset: self.absolute(last.relative) })
    }

    fn relative(&self, offset: Offset) -> u32 {
        let delta = offset.since(self.base).expect("offset must not be below the segment's base offset");
        u32::try_from(delta.get()).expect("segment must roll before relative offsets overflow 31 bits")
    }

    fn absolute(&self, relative: u32) -> Offset {
        Offset::new(self.base.get() + i64::from(relative))
    }
}

fn decode_offsets(bytes: &[u8], len: u32) -> Result<Vec<OffsetEntry>, IndexError> {
    let mut input = Cursor::new(bytes);
    let mut decoded: Vec<OffsetEntry> = Vec::with_capacity(bytes.len() / OFFSET_ENTRY_BYTES);
    while !input.is_empty() {
        let (relative, position) = input.read().map_err(|_| IndexError::Length)?;
        let entry = OffsetEntry { relative, position };
        let is_increasing =
            decoded.last().is_none_or(|last| last.relative < entry.relative && last.position < entry.position);
        if !is_increasing || entry.relative > i32::MAX.unsigned_abs() {
            return Err(IndexError::Order);
        }
        if entry.position >= len {
            return Err(IndexError::PastEnd);
        }
        decoded.push(entry);
    }
    Ok(decoded)
}

fn decode_times(bytes: &[u8]) -> Result<Vec<TimeEntry>, IndexError> {
    let mut input = Cursor::new(bytes);
    let mut decoded: Vec<TimeEntry> = Vec::with_capacity(bytes.len() / TIME_ENTRY_BYTES);
    while !input.is_empty() {
        let (timestamp_ms, relative) = input.read().map_err(|_| IndexError::Length)?;
        let entry = TimeEntry { timestamp_ms, relative };
        let is_increasing =
            decoded.last().is_none_or(|last| last.timestamp_ms <= entry.timestamp_ms && last.relative < entry.relative);
        if !is_increasing || entry.timestamp_ms < 0 || entry.relative > i32::MAX.unsigned_abs() {
            return Err(IndexError::Order);
        }
        decoded.push(entry);
    }
    Ok(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: i64) -> SegmentIndex {
        let mut index = SegmentIndex::new(Offset::new(1000));
        for number in 0..count {
            index.add(batch(number));
        }
        index
    }

    fn batch(number: i64) -> IndexedBatch {
        IndexedBatch {
            last: Offset::new(1000 + number * 3 + 2),
            position: u32::try_from(number * 1500).unwrap(),
            len: 1500,
            max_timestamp_ms: 5000 + (number % 7) * 10 + number,
        }
    }

    #[test]
    fn lookup_position_is_at_or_before_the_target_batch() {
        let index = filled(40);
        for offset in 1000..1120 {
            let start = i64::from(index.position_before(Offset::new(offset)));
            let holder = (offset - 1000) / 3 * 1500;
            assert!(start <= holder && holder - start <= 4096 + 1500 + 1500, "{offset}: {start} {holder}");
        }
        assert_eq!(index.position_before(Offset::new(3)), 0);
    }

    #[test]
    fn offset_entries_match_kafka_layout() {
        let bytes = filled(8).encode_offsets();
        assert_eq!(bytes, [0, 0, 0, 11, 0, 0, 0x11, 0x94, 0, 0, 0, 20, 0, 0, 0x23, 0x28]);
    }

    #[test]
    fn time_lookup_skips_no_batch_with_a_later_timestamp() {
        let index = filled(40);
        for timestamp in 4990..5110 {
            let upto = index.offset_before_timestamp(timestamp);
            for number in 0..40 {
                let batch = batch(number);
                if batch.last <= upto && upto > Offset::new(1000) {
                    assert!(batch.max_timestamp_ms <= timestamp);
                }
            }
        }
    }

    #[test]
    fn index_files_round_trip() {
        for count in [0, 1, 3, 4, 40] {
            let index = filled(count);
            let len = u32::try_from(count * 1500).unwrap();
            let back =
                SegmentIndex::decode(Offset::new(1000), len, &index.encode_offsets(), &index.encode_times()).unwrap();
            assert_eq!(back.max_timestamp(), index.max_timestamp());
            assert_eq!(back.offsets, index.offsets);
            assert!(back.times.starts_with(&index.times));
        }
    }

    #[test]
    fn corrupt_index_files_are_rejected() {
        let index = filled(40);
        let offsets = index.encode_offsets();
        let times = index.encode_times();
        let read = |offsets: &[u8], times: &[u8], len| SegmentIndex::decode(Offset::new(1000), len, offsets, times);
        assert_eq!(read(&offsets[..9], &times, 60_000), Err(IndexError::Length));
        assert_eq!(read(&offsets, &times[..13], 60_000), Err(IndexError::Length));
        assert_eq!(read(&offsets, &times, 9000), Err(IndexError::PastEnd));
        assert_eq!(read(&[0; 16], &times, 60_000), Err(IndexError::Order));
        assert_eq!(read(&offsets, &[], 60_000), Err(IndexError::Empty));
        assert_eq!(read(&offsets, &[0; 12], 60_000), Err(IndexError::Empty));
        assert_eq!(read(&[], &times, 1 << 20), Err(IndexError::Empty));
        assert_eq!(read(&offsets, &[0xff; 12], 60_000), Err(IndexError::Order));
    }

    #[test]
    fn truncated_and_rescanned_index_equals_fresh_index() {
        for retained in 0..40_i64 {
            let mut index = filled(40);
            index.truncate(u32::try_from(retained * 1500).unwrap());
            let from = index.last_entry().map_or(0, |(_, position)| i64::from(position) / 1500);
            for number in from..retained {
                index.add_if_absent(batch(number));
            }
            assert_eq!(index, filled(retained), "{retained}");
        }
    }
}
