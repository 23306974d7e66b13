//! Validates the structure of the records in a batch without materializing them. Each record is encoded as follows:
//!
//! ```text
//! length           varint   bytes after this field
//! attributes       i8
//! timestamp_delta  varlong
//! offset_delta     varint
//! key              varint length, -1 null; bytes
//! value            varint length, -1 null; bytes
//! headers          varint count; each: key (varint length, bytes), value (varint length, -1 null; bytes)
//! ```
//! Varints are zigzag-encoded. The layout is that of Kafka's `DefaultRecord`.
//!
//! The parser runs after the CRC check and makes a single pass. It reads records that are in memory in place, without
//! allocating. It can also read a compressed batch in chunks, so that the decompressed records are never all in memory.

#![expect(clippy::inline_always, reason = "a call that is not inlined moves the source to memory and doubles the time")]

use super::compression::{DecompressError, Decompressor};
use super::cursor::{read_varint, read_varlong};

#[derive(Debug)]
pub(super) enum RecordParseError {
    /// The compressed stream is corrupt or exceeds the size limit.
    Stream(DecompressError),
    /// The batch declares more records and headers than the caller allows.
    TooManyElements,
    /// The batch ends inside a record or contains fewer records than its header declares.
    EndOfBatch,
    /// Bytes follow the last record.
    TrailingBytes,
    /// A record is malformed for the given reason.
    Record(&'static str),
}

const RECORD_TOO_LARGE: &str = "size exceeds max.decompressed.message.bytes";

/// A source of encoded records that enforces record boundaries.
pub(super) trait RecordSource {
    /// Starts a record of `len` bytes. Reads beyond that length fail until [`Self::end_record`] is called.
    fn begin_record(&mut self, len: usize) -> Result<(), RecordParseError>;
    /// Ends the current record. Fails unless all of its bytes have been consumed.
    fn end_record(&mut self) -> Result<(), RecordParseError>;
    /// Returns the number of unread bytes in the current record.
    fn remaining_in_record(&self) -> usize;
    /// Reads one byte. Between records, this is used only to read the length of the next record.
    fn byte(&mut self) -> Result<u8, RecordParseError>;
    /// Skips `len` bytes of the current record.
    fn skip(&mut self, len: usize) -> Result<(), RecordParseError>;
    /// Checks that no bytes follow the last record.
    fn finish(&mut self) -> Result<(), RecordParseError>;
    /// Returns the number of bytes that have been read or skipped.
    fn position(&self) -> usize;
}

/// The fields of a record that validation needs.
pub(super) struct RecordSummary {
    pub(super) timestamp_delta: i64,
    pub(super) offset_delta: i32,
    pub(super) has_key: bool,
}

/// The number of records plus headers up to which a latency-sensitive thread parses a batch itself. That takes a few
/// milliseconds at most.
pub const INLINE_BATCH_ELEMENTS_MAX: usize = 32_768;

/// Parses the next record, skipping over its key, value and headers. Its headers are deducted from `headers_left`.
#[inline(always)]
pub(super) fn parse_record<S: RecordSource>(
    source: &mut S,
    headers_left: &mut usize,
) -> Result<RecordSummary, RecordParseError> {
    let len = usize::try_from(varint(source)?).map_err(|_| RecordParseError::Record("negative record length"))?;
    source.begin_record(len)?;
    source.byte()?;
    let timestamp_delta = varlong(source)?;
    let offset_delta = varint(source)?;
    let has_key = skip_nullable(source)?;
    skip_nullable(source)?;
    skip_headers(source, headers_left)?;
    source.end_record()?;
    Ok(RecordSummary { timestamp_delta, offset_delta, has_key })
}

#[inline(always)]
fn skip_headers<S: RecordSource>(source: &mut S, headers_left: &mut usize) -> Result<(), RecordParseError> {
    let count = usize::try_from(varint(source)?).map_err(|_| RecordParseError::Record("negative header count"))?;
    // A header takes at least two bytes. Checking the count up front prevents a long loop on malicious input.
    if count > source.remaining_in_record() / 2 {
        return Err(RecordParseError::Record("header count exceeds the record size"));
    }
    if count > *headers_left {
        return Err(RecordParseError::TooManyElements);
    }
    *headers_left -= count;
    for _ in 0..count {
        let key_len = usize::try_from(varint(source)?).map_err(|_| RecordParseError::Record("null header key"))?;
        source.skip(key_len)?;
        skip_nullable(source)?;
    }
    Ok(())
}

#[inline(always)]
fn skip_nullable<S: RecordSource>(source: &mut S) -> Result<bool, RecordParseError> {
    match varint(source)? {
        -1 => Ok(false),
        len => {
            source.skip(usize::try_from(len).map_err(|_| RecordParseError::Record("negative length"))?)?;
            Ok(true)
        }
    }
}

#[inline(always)]
fn varint<S: RecordSource>(source: &mut S) -> Result<i32, RecordParseError> {
    // `ok_or` would create and drop the error for every valid field.
    match read_varint(|| source.byte())? {
        Some(value) => Ok(value),
        None => Err(RecordParseError::Record("varint longer than 32 bits")),
    }
}

#[inline(always)]
fn varlong<S: RecordSource>(source: &mut S) -> Result<i64, RecordParseError> {
    match read_varlong(|| source.byte())? {
        Some(value) => Ok(value),
        None => Err(RecordParseError::Record("varint longer than 64 bits")),
    }
}

/// A source that reads uncompressed records in place.
pub(super) struct SliceSource<'a> {
    bytes: &'a [u8],
    position: usize,
    /// The end of the current record, or the end of the input between records.
    end: usize,
    record_bytes_max: usize,
}

impl<'a> SliceSource<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0, end: bytes.len(), record_bytes_max: usize::MAX }
    }

    /// Rejects a record that declares more than `record_bytes_max`.
    pub(super) fn with_record_limit(self, record_bytes_max: usize) -> Self {
        Self { record_bytes_max, ..self }
    }

    #[cold]
    fn overrun_error(&self) -> RecordParseError {
        if self.end == self.bytes.len() {
            RecordParseError::EndOfBatch
        } else {
            RecordParseError::Record("field extends past the end of the record")
        }
    }
}

impl RecordSource for SliceSource<'_> {
    #[inline]
    fn begin_record(&mut self, len: usize) -> Result<(), RecordParseError> {
        if len > self.record_bytes_max {
            return Err(RecordParseError::Record(RECORD_TOO_LARGE));
        }
        if len > self.bytes.len() - self.position {
            return Err(RecordParseError::EndOfBatch);
        }
        self.end = self.position + len;
        Ok(())
    }

    #[inline]
    fn end_record(&mut self) -> Result<(), RecordParseError> {
        if self.position != self.end {
            return Err(RecordParseError::Record("unexpected bytes at the end of the record"));
        }
        self.end = self.bytes.len();
        Ok(())
    }

    #[inline]
    fn remaining_in_record(&self) -> usize {
        self.end - self.position
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, RecordParseError> {
        if self.position == self.end {
            return Err(self.overrun_error());
        }
        let byte = self.bytes[self.position];
        self.position += 1;
        Ok(byte)
    }

    #[inline]
    fn skip(&mut self, len: usize) -> Result<(), RecordParseError> {
        if len > self.remaining_in_record() {
            return Err(self.overrun_error());
        }
        self.position += len;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), RecordParseError> {
        if self.position == self.bytes.len() { Ok(()) } else { Err(RecordParseError::TrailingBytes) }
    }

    fn position(&self) -> usize {
        self.position
    }
}

/// A source that reads records from a streaming decompressor.
pub(super) struct DecompressingSource<'a> {
    stream: Decompressor<'a>,
    /// The number of unread bytes in the current record, or `None` between records.
    remaining: Option<usize>,
    record_bytes_max: usize,
}

impl<'a> DecompressingSource<'a> {
    pub(super) fn new(stream: Decompressor<'a>) -> Self {
        Self { stream, remaining: None, record_bytes_max: usize::MAX }
    }

    /// Rejects a record that declares more than `record_bytes_max`, before it is decompressed.
    pub(super) fn with_record_limit(self, record_bytes_max: usize) -> Self {
        Self { record_bytes_max, ..self }
    }

    #[inline]
    fn fill(&mut self) -> Result<&[u8], RecordParseError> {
        self.stream.fill().map_err(RecordParseError::Stream)
    }
}

impl RecordSource for DecompressingSource<'_> {
    fn begin_record(&mut self, len: usize) -> Result<(), RecordParseError> {
        if len > self.record_bytes_max {
            return Err(RecordParseError::Record(RECORD_TOO_LARGE));
        }
        self.remaining = Some(len);
        Ok(())
    }

    fn end_record(&mut self) -> Result<(), RecordParseError> {
        match self.remaining.take() {
            Some(0) => Ok(()),
            _ => Err(RecordParseError::Record("unexpected bytes at the end of the record")),
        }
    }

    fn remaining_in_record(&self) -> usize {
        self.remaining.unwrap_or(0)
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, RecordParseError> {
        match &mut self.remaining {
            Some(0) => return Err(RecordParseError::Record("field extends past the end of the record")),
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        let byte = *self.fill()?.first().ok_or(RecordParseError::EndOfBatch)?;
        self.stream.consume(1);
        Ok(byte)
    }

    fn skip(&mut self, len: usize) -> Result<(), RecordParseError> {
        let remaining = self.remaining_in_record().checked_sub(len);
        self.remaining = Some(remaining.ok_or(RecordParseError::Record("field extends past the end of the record"))?);
        let mut rest = len;
        while rest > 0 {
            let chunk_len = self.fill()?.len().min(rest);
            if chunk_len == 0 {
                return Err(RecordParseError::EndOfBatch);
            }
            self.stream.consume(chunk_len);
            rest -= chunk_len;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), RecordParseError> {
        if self.fill()?.is_empty() { Ok(()) } else { Err(RecordParseError::TrailingBytes) }
    }

    fn position(&self) -> usize {
        self.stream.position()
    }
}
