//! Iterates over the records of stored batches, for coordinator log replay, offset lookup by timestamp, tools and
//! tests.
//!
//! The CRC is not verified here, because it was checked when the batch was appended. An uncompressed batch is read in
//! place. A compressed batch is decompressed in full into one size-limited buffer.

use std::borrow::Cow;

use thiserror::Error;

use super::compression::{Compression, DecompressError, decompress};
use super::cursor::{Cursor, MalformedRecord};
use super::header::{BatchHeader, HEADER_LEN, HeaderError, TimestampType};
use super::record::Record;
use crate::ids::Offset;

/// An error from reading the records of a batch.
#[derive(Debug, Error)]
pub enum RecordsError {
    /// The input ends in the middle of the batch.
    #[error("truncated batch: {have} of {need} bytes available")]
    Torn {
        /// The number of bytes available.
        have: usize,
        /// The size of the complete batch in bytes.
        need: usize,
    },
    /// The batch header is invalid.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// Decompression failed or exceeded the size limit.
    #[error(transparent)]
    Decompress(#[from] DecompressError),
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
    /// A [`RecordsError`] if the batch is truncated, has an invalid header, fails to decompress, or decompresses to
    /// more than `output_len_max` bytes.
    pub fn open(bytes: &'a [u8], output_len_max: usize) -> Result<Self, RecordsError> {
        let header = BatchHeader::parse(bytes)?;
        let batch = bytes.get(..header.len).ok_or(RecordsError::Torn { have: bytes.len(), need: header.len })?;
        let body = &batch[HEADER_LEN..];
        let body = match header.compression() {
            Compression::None => Cow::Borrowed(body),
            // Compaction can leave a batch without records, and such a batch has no compressed stream.
            _ if header.record_count == 0 => Cow::Borrowed(&[][..]),
            codec => Cow::Owned(decompress(codec, body, output_len_max)?),
        };
        Ok(Self { header, body })
    }

    /// Returns the batch header.
    #[must_use]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Iterates over the records in order. If the body does not match the header, the last item is an error.
    #[must_use]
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
    /// The offset of the record in the partition.
    pub offset: Offset,
    /// The timestamp in milliseconds. With `LogAppendTime`, this is the max timestamp of the batch.
    pub timestamp_ms: i64,
    /// The decoded key, value and headers.
    pub record: Record<'a>,
}

/// The iterator returned by [`BatchRecords::iter`].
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
        let offset = self.header.base_offset.get().checked_add(i64::from(record.offset_delta));
        let offset =
            offset.and_then(Offset::from_wire).ok_or_else(|| self.cursor.error("record offset is out of range"))?;
        if record.offset_delta < 0 || offset > self.header.last_offset() {
            return Err(self.cursor.error("offset delta is outside the batch"));
        }
        let timestamp_ms = match self.header.attributes.timestamp_type() {
            TimestampType::LogAppendTime => Some(self.header.max_timestamp_ms),
            TimestampType::CreateTime => self.header.base_timestamp_ms.checked_add(record.timestamp_delta),
        };
        let timestamp_ms = timestamp_ms.ok_or_else(|| self.cursor.error("timestamp overflows 64 bits"))?;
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
