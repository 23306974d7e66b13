//! Offset lookup by timestamp, for ListOffsets, and the reverse lookup for the lag of consumers.
//!
//! The search picks a segment by its largest timestamp, consults the time index, scans the batches from there, and
//! finally scans the records of one batch. A batch that decompresses to several megabytes is scanned on the blocking
//! pool.

use std::cmp::Reverse;
use std::rc::Rc;

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{blocking, maybe_yield};
use sakia_protocol::batch::{
    DECOMPRESSED_BYTES_MAX, DecompressError, INLINE_BATCH_ELEMENTS_MAX, INLINE_DECOMPRESSION_BYTES_MAX, RecordsError,
    find_record, headers,
};
use sakia_protocol::ids::Offset;

use super::{AtLeastOne, LogReader, ReadBounds};
use crate::LogError;
use crate::segment::FileKind;
use crate::segments::SegmentStore;

/// The record that a timestamp search looks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimestampQuery {
    /// The first record with a timestamp (ms) at or after this one.
    At(i64),
    /// The first record with the largest timestamp in the log.
    Max,
}

/// The timestamp (ms) and offset of the matching record, if there is one.
type Found = Option<(i64, Offset)>;

pub(crate) struct TimestampSearch<'a> {
    store: &'a Rc<SegmentStore>,
    reader: &'a LogReader,
    /// Limits the decompression of large batches.
    permit: &'a Rc<Semaphore>,
}

impl<'a> TimestampSearch<'a> {
    pub(crate) fn new(reader: &'a LogReader, permit: &'a Rc<Semaphore>) -> Self {
        Self { store: &reader.store, reader, permit }
    }

    pub(crate) async fn find(&self, query: TimestampQuery, below: Offset) -> Result<Found, LogError> {
        loop {
            let swaps = self.store.segments().swaps;
            let found = match query {
                TimestampQuery::At(timestamp_ms) => self.first_at_or_after(timestamp_ms, below).await,
                TimestampQuery::Max => self.find_max_timestamp(below).await,
            };
            // A swap can move the matching record into a segment that the search has already passed.
            if self.store.segments().swaps == swaps {
                return found;
            }
        }
    }

    pub(crate) async fn timestamp_at(&self, mut from: Offset, below: Offset) -> Result<Option<i64>, LogError> {
        loop {
            let bounds = ReadBounds { from, below, bytes_max: 1, at_least_one: AtLeastOne::Yes };
            let read = self.reader.read(None, bounds).await?;
            let Some(batch) = read.batches().next() else { return Ok(None) };
            if !batch.header.attributes.is_control() {
                let found = self.search_from(batch.bytes, i64::MIN, from).await;
                if let Some((timestamp_ms, _)) =
                    found.map_err(|(base, error)| self.corrupt_batch_error(base, &error))?
                {
                    return Ok(Some(timestamp_ms));
                }
            }
            from = read.next;
            maybe_yield().await;
        }
    }

    async fn first_at_or_after(&self, timestamp_ms: i64, below: Offset) -> Result<Found, LogError> {
        for base in self.segment_bases() {
            if self.store.max_timestamp_of(base).await? < Some(timestamp_ms) {
                continue;
            }
            let from = self.store.segments().index_of(base).map(|index| index.offset_before_timestamp(timestamp_ms));
            if let Some(found) = self.scan_for(from.unwrap_or(base), timestamp_ms, below).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    async fn find_max_timestamp(&self, below: Offset) -> Result<Found, LogError> {
        let mut largest = None;
        for base in self.segment_bases() {
            let max_ms = self.store.max_timestamp_of(base).await?;
            largest = largest.max(max_ms.map(|max_ms| (max_ms, Reverse(base))));
        }
        let Some((max_ms, Reverse(base))) = largest else { return Ok(None) };
        let max = self.store.segments().get(base).and_then(|segment| segment.max_timestamp);
        let from = max.map_or(base, |max| max.offset).max(self.log_start_offset());
        if let Some(found) = self.scan_for(from, max_ms, below).await? {
            return Ok(Some(found));
        }
        // A batch that compaction has emptied keeps its timestamp, which then hides that of the remaining records.
        let read =
            self.reader.read(None, ReadBounds { from, below, bytes_max: 0, at_least_one: AtLeastOne::Yes }).await?;
        let is_emptied = read.batches().any(|batch| batch.header.record_count == 0);
        if is_emptied { self.scan_for_max_timestamp(below).await } else { Ok(None) }
    }

    /// Finds the first record with the largest timestamp by reading the whole log.
    async fn scan_for_max_timestamp(&self, below: Offset) -> Result<Found, LogError> {
        let mut from = self.store.segments().local_log_start_offset();
        let mut max = None;
        loop {
            let read = self.reader.scan(from, below).await?;
            if read.is_empty() {
                break;
            }
            let batches = read.batches().map(|batch| batch.header);
            let with_records = batches.filter(|batch| batch.record_count > 0 && batch.max_timestamp_ms >= 0);
            max = max.max(with_records.map(|batch| (batch.max_timestamp_ms, Reverse(batch.base_offset))).max());
            from = read.next;
        }
        let Some((max_ms, Reverse(base))) = max else { return Ok(None) };
        self.scan_for(base, max_ms, below).await
    }

    /// Finds the first record in `from..below` that is at or after both `timestamp_ms` and the log start offset.
    async fn scan_for(&self, from: Offset, timestamp_ms: i64, below: Offset) -> Result<Found, LogError> {
        let mut from = from.max(self.log_start_offset());
        loop {
            let read = self.reader.scan(from, below).await?;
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

    pub(crate) async fn search_batches(
        &self,
        batches: &[u8],
        timestamp_ms: i64,
    ) -> Result<Found, (Offset, RecordsError)> {
        self.search_from(batches, timestamp_ms, self.log_start_offset()).await
    }

    /// Finds the first record in `batches` that is at or after both `timestamp_ms` and `start`.
    async fn search_from(
        &self,
        batches: &[u8],
        timestamp_ms: i64,
        start: Offset,
    ) -> Result<Found, (Offset, RecordsError)> {
        for batch in headers(batches).filter(|batch| batch.header.max_timestamp_ms >= timestamp_ms) {
            let mut found = find_record(
                batch.bytes,
                INLINE_DECOMPRESSION_BYTES_MAX,
                INLINE_BATCH_ELEMENTS_MAX,
                timestamp_ms,
                start,
            );
            if let Err(RecordsError::Decompress(DecompressError::TooLarge { .. }) | RecordsError::TooManyElements) =
                found
            {
                let _permit = self.permit.acquire_one().await;
                let bytes = batch.bytes.to_vec();
                found = blocking(move || find_record(&bytes, DECOMPRESSED_BYTES_MAX, usize::MAX, timestamp_ms, start))
                    .await;
            }
            if let Some(found) = found.map_err(|error| (batch.header.base_offset, error))? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn corrupt_batch_error(&self, batch: Offset, error: &RecordsError) -> LogError {
        let file = self.store.path(FileKind::Log, self.store.segments().containing(batch).base);
        LogError::Corrupt { file, position: 0, reason: error.to_string() }
    }

    fn log_start_offset(&self) -> Offset {
        self.store.segments().log_start_offset()
    }

    fn segment_bases(&self) -> Vec<Offset> {
        self.store.segments().iter().map(|segment| segment.base).collect()
    }
}
