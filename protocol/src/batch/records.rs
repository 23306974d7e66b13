//! Iterates over the records of stored batches, for coordinator log replay, offset lookup by timestamp, tools and
//! tests.
//!
//! The CRC is not verified here, because it was checked when the batch was appended. An uncompressed batch is read in
//! place. [`BatchRecords`] decompresses a batch in full into one size-limited buffer, and [`find_record`] in chunks.

use std::borrow::Cow;

use thiserror::Error;

use super::compression::{Compression, DecompressError, Decompressor, decompress};
use super::cursor::{Cursor, MalformedRecord};
use super::header::{BatchHeader, HEADER_LEN, HeaderError, TimestampType};
use super::record::Record;
use super::record_parser::{DecompressingSource, RecordParseError, RecordSource, SliceSource, parse_record};
use crate::ids::Offset;

#[derive(Debug, Error)]
pub enum RecordsError {
    #[error("truncated batch: {have} of {need} bytes available")]
    Torn { have: usize, need: usize },
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error(transparent)]
    Decompress(#[from] DecompressError),
    #[error("batch has too many records and headers")]
    TooManyElements,
    /// A record is malformed, or bytes follow the last record.
    #[error("malformed record: {0}")]
    Malformed(#[from] MalformedRecord),
}

/// The decompressed records of one batch.
#[derive(Debug)]
pub struct BatchRecords<'a> {
    header: BatchHeader,
    pub(super) body: Cow<'a, [u8]>,
}

impl<'a> BatchRecords<'a> {
    /// Parses and decompresses the batch at the start of `bytes`, ignoring any bytes after it. The CRC is not verified.
    ///
    /// # Errors
    /// A [`RecordsError`] if the batch is truncated, has an invalid header, fails to decompress, decompresses to more
    /// than `output_len_max` bytes, or has a body although it has no records.
    pub fn open(bytes: &'a [u8], output_len_max: usize) -> Result<Self, RecordsError> {
        let (header, body) = split_batch(bytes)?;
        let body = match header.compression() {
            Compression::None => Cow::Borrowed(body),
            // Compaction can leave a batch without records, and such a batch needs no compressed stream.
            _ if header.record_count == 0 && body.is_empty() => Cow::Borrowed(body),
            codec => Cow::Owned(decompress(codec, body, output_len_max)?),
        };
        if header.record_count == 0 {
            Cursor::new(&body).finish()?;
        }
        Ok(Self { header, body })
    }

    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Iterates over the records in order. If the body does not match the header, the last item is an error.
    pub fn iter(&self) -> RecordsIter<'_> {
        RecordsIter { header: &self.header, cursor: Cursor::new(&self.body), remaining: self.header.record_count }
    }
}

impl<'a> IntoIterator for &'a BatchRecords<'_> {
    type Item = Result<PlacedRecord<'a>, RecordsError>;
    type IntoIter = RecordsIter<'a>;

    fn into_iter(self) -> RecordsIter<'a> {
        self.iter()
    }
}

/// A record with its absolute offset and timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacedRecord<'a> {
    pub offset: Offset,
    /// The timestamp in milliseconds. With `LogAppendTime`, this is the max timestamp of the batch.
    pub timestamp_ms: i64,
    pub record: Record<'a>,
}

pub struct RecordsIter<'a> {
    header: &'a BatchHeader,
    cursor: Cursor<'a>,
    remaining: u32,
}

impl<'a> RecordsIter<'a> {
    /// Returns the position of the next record in the decompressed body.
    pub(super) fn position(&self) -> usize {
        self.cursor.position()
    }

    fn read(&mut self) -> Result<PlacedRecord<'a>, MalformedRecord> {
        let record = Record::read(&mut self.cursor)?;
        if self.remaining == 0 {
            self.cursor.finish()?;
        }
        let (offset, timestamp_ms) = resolve_deltas(self.header, record.offset_delta, record.timestamp_delta)
            .map_err(|reason| self.cursor.error(reason))?;
        Ok(PlacedRecord { offset, timestamp_ms, record })
    }
}

impl<'a> Iterator for RecordsIter<'a> {
    type Item = Result<PlacedRecord<'a>, RecordsError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        let item = self.read();
        if item.is_err() {
            self.remaining = 0;
        }
        Some(item.map_err(RecordsError::Malformed))
    }
}

/// Returns the header and the encoded records of the batch at the start of `bytes`.
fn split_batch(bytes: &[u8]) -> Result<(BatchHeader, &[u8]), RecordsError> {
    let header = BatchHeader::parse(bytes)?;
    let batch = bytes.get(..header.len).ok_or(RecordsError::Torn { have: bytes.len(), need: header.len })?;
    Ok((header, &batch[HEADER_LEN..]))
}

/// Returns the offset and the timestamp (ms) of a record.
#[inline]
fn resolve_deltas(
    header: &BatchHeader,
    offset_delta: i32,
    timestamp_delta: i64,
) -> Result<(Offset, i64), &'static str> {
    let offset = header.base_offset.get().checked_add(i64::from(offset_delta));
    let offset = offset.and_then(Offset::from_wire).ok_or("record offset is out of range")?;
    if offset_delta < 0 || offset > header.last_offset() {
        return Err("offset delta is outside the batch");
    }
    let timestamp_ms = match header.attributes.timestamp_type() {
        TimestampType::LogAppendTime => Some(header.max_timestamp_ms),
        TimestampType::CreateTime => header.base_timestamp_ms.checked_add(timestamp_delta),
    };
    Ok((offset, timestamp_ms.ok_or("timestamp overflows 64 bits")?))
}

/// Returns the timestamp (ms) and offset of the first record that is at or after both `timestamp_ms` and `start`, in
/// the batch at the start of `bytes`. The decompressed records are never all in memory.
///
/// # Errors
/// A [`RecordsError`] if the batch is malformed or exceeds `output_len_max`, or `elements_max` records plus headers,
/// before such a record.
pub fn find_record(
    bytes: &[u8],
    output_len_max: usize,
    elements_max: usize,
    timestamp_ms: i64,
    start: Offset,
) -> Result<Option<(i64, Offset)>, RecordsError> {
    let (header, body) = split_batch(bytes)?;
    match header.compression() {
        _ if header.record_count == 0 => Ok(None),
        Compression::None => find_in(SliceSource::new(body), &header, elements_max, timestamp_ms, start),
        codec => {
            let source = DecompressingSource::new(Decompressor::new(codec, body, output_len_max)?);
            find_in(source, &header, elements_max, timestamp_ms, start)
        }
    }
}

fn find_in(
    mut source: impl RecordSource,
    header: &BatchHeader,
    elements_max: usize,
    min_timestamp_ms: i64,
    start: Offset,
) -> Result<Option<(i64, Offset)>, RecordsError> {
    let mut headers_left =
        elements_max.checked_sub(header.record_count as usize).ok_or(RecordsError::TooManyElements)?;
    for _ in 0..header.record_count {
        let position = source.position();
        let malformed = |reason| RecordsError::Malformed(MalformedRecord { position, reason });
        let record = parse_record(&mut source, &mut headers_left).map_err(|error| match error {
            RecordParseError::Stream(error) => RecordsError::Decompress(error),
            RecordParseError::TooManyElements => RecordsError::TooManyElements,
            RecordParseError::EndOfBatch | RecordParseError::TrailingBytes => malformed("unexpected end of input"),
            RecordParseError::Record(reason) => malformed(reason),
        })?;
        let (offset, timestamp_ms) =
            resolve_deltas(header, record.offset_delta, record.timestamp_delta).map_err(malformed)?;
        if timestamp_ms >= min_timestamp_ms && offset >= start {
            return Ok(Some((timestamp_ms, offset)));
        }
    }
    Ok(None)
}

/// Calls `each` for every record of the batches in `bytes`, skipping control batches.
///
/// # Errors
/// A [`RecordsError`] for the first batch that cannot be read. `each` has been called for all preceding records.
pub fn for_each_record(
    mut bytes: &[u8],
    output_len_max: usize,
    mut each: impl FnMut(PlacedRecord<'_>),
) -> Result<(), RecordsError> {
    while !bytes.is_empty() {
        let batch = BatchRecords::open(bytes, output_len_max)?;
        if !batch.header.attributes.is_control() {
            for record in &batch {
                each(record?);
            }
        }
        bytes = &bytes[batch.header.len..];
    }
    Ok(())
}
