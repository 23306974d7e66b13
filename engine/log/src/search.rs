//! Offset lookup by timestamp, for ListOffsets.
//!
//! The search picks a segment by its largest timestamp, consults the time index, scans the batches from there, and
//! finally scans the records of one batch. A batch that decompresses to several megabytes is scanned on the blocking
//! pool.

use std::cmp::Reverse;

use sakia_io::blocking;
use sakia_protocol::batch::{
    DECOMPRESSED_BYTES_MAX, DecompressError, INLINE_DECOMPRESSION_BYTES_MAX, RecordsError, find_record, headers,
};
use sakia_protocol::ids::Offset;

use crate::limits::SCAN_BYTES;
use crate::{AtLeastOne, Log, LogError};

/// The record that a timestamp search looks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimestampQuery {
    /// The first record with a timestamp (ms) at or after this one.
    At(i64),
    /// The first record with the largest timestamp in the log.
    Max,
}

impl Log {
    /// Returns the timestamp (ms) and offset of the matching record between the log start offset and `below`, if any.
    ///
    /// # Errors
    /// Returns the same errors as [`Log::read`].
    pub async fn offset_for_timestamp(
        &self,
        query: TimestampQuery,
        below: Offset,
    ) -> Result<Option<(i64, Offset)>, LogError> {
        loop {
            let swaps = self.0.state.borrow().cleaner.swaps;
            let found = match query {
                TimestampQuery::At(timestamp_ms) => self.first_at_or_after(timestamp_ms, below).await,
                TimestampQuery::Max => self.find_max_timestamp(below).await,
            };
            // A swap can move the matching record into a segment that the search has already passed.
            if self.0.state.borrow().cleaner.swaps == swaps {
                return found;
            }
        }
    }

    /// Returns whether a local record may have a timestamp. The result is exact after a search for the largest one.
    #[must_use]
    pub fn may_have_timestamps(&self) -> bool {
        let state = self.0.state.borrow();
        state.segments.iter().any(|segment| segment.max_timestamp.is_some() || !segment.max_timestamp_known)
    }

    async fn first_at_or_after(&self, timestamp_ms: i64, below: Offset) -> Result<Option<(i64, Offset)>, LogError> {
        for base in self.segment_bases() {
            let Some(max_ms) = self.max_timestamp_of(base).await? else { continue };
            if max_ms < timestamp_ms {
                continue;
            }
            let from = {
                let state = self.0.state.borrow();
                let index = state.segment(base).and_then(|segment| segment.index.as_ref());
                index.map_or(base, |index| index.offset_before_timestamp(timestamp_ms))
            };
            if let Some(found) = self.scan_for(from.max(self.log_start_offset()), timestamp_ms, below).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn find_max_timestamp(&self, below: Offset) -> Result<Option<(i64, Offset)>, LogError> {
        let mut find_max_timestamp: Option<(i64, Offset)> = None;
        for base in self.segment_bases() {
            let Some(max_ms) = self.max_timestamp_of(base).await? else { continue };
            if find_max_timestamp.is_none_or(|(known, _)| max_ms > known) {
                find_max_timestamp = Some((max_ms, base));
            }
        }
        let Some((max_ms, base)) = find_max_timestamp else { return Ok(None) };
        let from = {
            let state = self.0.state.borrow();
            let max = state.segment(base).and_then(|segment| segment.max_timestamp);
            max.map_or(base, |max| max.offset)
        };
        let from = from.max(self.log_start_offset());
        if let Some(found) = self.scan_for(from, max_ms, below).await? {
            return Ok(Some(found));
        }
        // A batch that compaction has emptied keeps its timestamp, which then hides that of the remaining records.
        let batch = self.read(from, below, 0, AtLeastOne::Yes).await?;
        let is_emptied =
            batch.bytes.iter().flat_map(|piece| headers(piece)).any(|batch| batch.header.record_count == 0);
        if is_emptied { self.scan_for_max_timestamp(below).await } else { Ok(None) }
    }

    /// Finds the first record with the largest timestamp by reading the whole log.
    async fn scan_for_max_timestamp(&self, below: Offset) -> Result<Option<(i64, Offset)>, LogError> {
        let (mut from, mut max) = (self.local_log_start_offset(), None);
        loop {
            let read = self.read(from, below, SCAN_BYTES, AtLeastOne::Yes).await?;
            if read.is_empty() {
                break;
            }
            let batches = read.bytes.iter().flat_map(|piece| headers(piece)).map(|batch| batch.header);
            let with_records = batches.filter(|batch| batch.record_count > 0 && batch.max_timestamp_ms >= 0);
            max = max.max(with_records.map(|batch| (batch.max_timestamp_ms, Reverse(batch.base_offset))).max());
            from = read.next;
        }
        let Some((max_ms, Reverse(base))) = max else { return Ok(None) };
        self.scan_for(base.max(self.log_start_offset()), max_ms, below).await
    }

    /// Finds the first record in `from..below` with a timestamp at or after `timestamp_ms`.
    async fn scan_for(
        &self,
        mut from: Offset,
        timestamp_ms: i64,
        below: Offset,
    ) -> Result<Option<(i64, Offset)>, LogError> {
        loop {
            let read = self.read(from, below, SCAN_BYTES, AtLeastOne::Yes).await?;
            if read.is_empty() {
                return Ok(None);
            }
            for piece in &read.bytes {
                let found = self.search_batches(piece, timestamp_ms).await;
                if let Some(found) = found.map_err(|(batch, error)| self.corrupt_batch_error(batch, &error))? {
                    return Ok(Some(found));
                }
            }
            from = read.next;
        }
    }

    fn corrupt_batch_error(&self, batch: Offset, error: &RecordsError) -> LogError {
        let base = self.0.state.borrow().segment_at(batch).base;
        LogError::Corrupt { file: self.segment_path(base), position: 0, reason: error.to_string() }
    }

    fn segment_bases(&self) -> Vec<Offset> {
        self.0.state.borrow().segments.iter().map(|segment| segment.base).collect()
    }

    /// Returns a segment's largest timestamp, loading its index if necessary. Returns `None` if the segment has no
    /// timestamps or has been deleted.
    pub(super) async fn max_timestamp_of(&self, base: Offset) -> Result<Option<i64>, LogError> {
        let known = self.0.state.borrow().segment(base).map(|segment| segment.max_timestamp_known);
        match known {
            None => return Ok(None),
            Some(true) => {}
            Some(false) => {
                self.open_for_read(base).await?;
            }
        }
        let state = self.0.state.borrow();
        Ok(state.segment(base).and_then(|segment| segment.max_timestamp).map(|max| max.timestamp_ms))
    }

    /// Returns the timestamp (ms) and offset of the first record in `batches` at or after both `timestamp_ms` and the
    /// log start offset.
    ///
    /// # Errors
    /// Returns the base offset of a batch that cannot be decoded, and the reason.
    pub async fn search_batches(
        &self,
        batches: &[u8],
        timestamp_ms: i64,
    ) -> Result<Option<(i64, Offset)>, (Offset, RecordsError)> {
        let start = self.log_start_offset();
        for batch in headers(batches).filter(|batch| batch.header.max_timestamp_ms >= timestamp_ms) {
            let mut found = find_record(batch.bytes, INLINE_DECOMPRESSION_BYTES_MAX, timestamp_ms, start);
            if matches!(found, Err(RecordsError::Decompress(DecompressError::TooLarge { .. }))) {
                let _permit = self.0.resources.search_permit.acquire_one().await;
                let bytes = batch.bytes.to_vec();
                found = blocking(move || find_record(&bytes, DECOMPRESSED_BYTES_MAX, timestamp_ms, start)).await;
            }
            if let Some(found) = found.map_err(|error| (batch.header.base_offset, error))? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
