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
//! The parser runs after the CRC check and makes a single pass. It reads an uncompressed batch in place without
//! allocating, and a compressed batch in chunks, so that the decompressed records are never all in memory.

use super::compression::{DecompressError, Decompressor};
use super::cursor::{read_varint, read_varlong};

/// An error from parsing the records of a batch.
#[derive(Debug)]
pub(super) enum Damage {
    /// The decompressed size exceeds the limit.
    TooLarge(DecompressError),
    /// The compressed stream is corrupt.
    Stream(DecompressError),
    /// The batch ends inside a record or contains fewer records than its header declares.
    EndOfBatch,
    /// Bytes follow the last record.
    BytesLeft,
    /// A record is malformed for the given reason.
    Record(&'static str),
}

/// A source of encoded records that enforces record boundaries.
pub(super) trait Source {
    /// Starts a record of `len` bytes. Reads beyond that length fail until [`Self::end_record`] is called.
    fn begin_record(&mut self, len: usize) -> Result<(), Damage>;
    /// Ends the current record. Fails unless all of its bytes have been consumed.
    fn end_record(&mut self) -> Result<(), Damage>;
    /// Returns the number of unread bytes in the current record.
    fn left_in_record(&self) -> usize;
    /// Reads one byte. Between records, this is used only to read the length of the next record.
    fn byte(&mut self) -> Result<u8, Damage>;
    /// Skips `len` bytes of the current record.
    fn skip(&mut self, len: usize) -> Result<(), Damage>;
    /// Checks that no bytes follow the last record.
    fn finish(&mut self) -> Result<(), Damage>;
}

/// The fields of a record that validation needs.
pub(super) struct RecordShape {
    pub(super) timestamp_delta: i64,
    pub(super) offset_delta: i32,
    pub(super) has_key: bool,
}

/// Parses the next record, skipping over its key, value and headers.
pub(super) fn record<S: Source>(source: &mut S) -> Result<RecordShape, Damage> {
    let len = usize::try_from(varint(source)?).map_err(|_| Damage::Record("negative record length"))?;
    source.begin_record(len)?;
    source.byte()?;
    let timestamp_delta = varlong(source)?;
    let offset_delta = varint(source)?;
    let has_key = skip_nullable(source)?;
    skip_nullable(source)?;
    skip_headers(source)?;
    source.end_record()?;
    Ok(RecordShape { timestamp_delta, offset_delta, has_key })
}

fn skip_headers<S: Source>(source: &mut S) -> Result<(), Damage> {
    let count = usize::try_from(varint(source)?).map_err(|_| Damage::Record("negative header count"))?;
    // A header takes at least two bytes. Checking the count up front prevents a long loop on malicious input.
    if count > source.left_in_record() / 2 {
        return Err(Damage::Record("header count exceeds the record size"));
    }
    for _ in 0..count {
        let key_len = usize::try_from(varint(source)?).map_err(|_| Damage::Record("null header key"))?;
        source.skip(key_len)?;
        skip_nullable(source)?;
    }
    Ok(())
}

#[inline]
fn skip_nullable<S: Source>(source: &mut S) -> Result<bool, Damage> {
    match varint(source)? {
        -1 => Ok(false),
        len => {
            source.skip(usize::try_from(len).map_err(|_| Damage::Record("negative length"))?)?;
            Ok(true)
        }
    }
}

#[inline]
fn varint<S: Source>(source: &mut S) -> Result<i32, Damage> {
    read_varint(|| source.byte())?.ok_or(Damage::Record("varint longer than 32 bits"))
}

#[inline]
fn varlong<S: Source>(source: &mut S) -> Result<i64, Damage> {
    read_varlong(|| source.byte())?.ok_or(Damage::Record("varint longer than 64 bits"))
}

/// A source that reads uncompressed records in place.
pub(super) struct InMemory<'a> {
    bytes: &'a [u8],
    position: usize,
    /// The end of the current record, or the end of the input between records.
    end: usize,
}

impl<'a> InMemory<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0, end: bytes.len() }
    }
}

impl Source for InMemory<'_> {
    #[inline]
    fn begin_record(&mut self, len: usize) -> Result<(), Damage> {
        if len > self.bytes.len() - self.position {
            return Err(Damage::EndOfBatch);
        }
        self.end = self.position + len;
        Ok(())
    }

    #[inline]
    fn end_record(&mut self) -> Result<(), Damage> {
        if self.position != self.end {
            return Err(Damage::Record("unexpected bytes at the end of the record"));
        }
        self.end = self.bytes.len();
        Ok(())
    }

    #[inline]
    fn left_in_record(&self) -> usize {
        self.end - self.position
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, Damage> {
        if self.position == self.end {
            return Err(self.beyond());
        }
        let byte = self.bytes[self.position];
        self.position += 1;
        Ok(byte)
    }

    #[inline]
    fn skip(&mut self, len: usize) -> Result<(), Damage> {
        if len > self.left_in_record() {
            return Err(self.beyond());
        }
        self.position += len;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Damage> {
        if self.position == self.bytes.len() { Ok(()) } else { Err(Damage::BytesLeft) }
    }
}

impl InMemory<'_> {
    #[cold]
    fn beyond(&self) -> Damage {
        if self.end == self.bytes.len() {
            Damage::EndOfBatch
        } else {
            Damage::Record("field extends past the end of the record")
        }
    }
}

/// A source that reads records from a streaming decompressor.
pub(super) struct Streamed<'a> {
    stream: Decompressor<'a>,
    /// The number of unread bytes in the current record, or `None` between records.
    left: Option<usize>,
}

impl<'a> Streamed<'a> {
    pub(super) fn new(stream: Decompressor<'a>) -> Self {
        Self { stream, left: None }
    }

    fn fill(&mut self) -> Result<&[u8], Damage> {
        self.stream.fill().map_err(|error| match error {
            DecompressError::TooLarge { .. } => Damage::TooLarge(error),
            DecompressError::Damaged { .. } => Damage::Stream(error),
        })
    }
}

impl Source for Streamed<'_> {
    fn begin_record(&mut self, len: usize) -> Result<(), Damage> {
        self.left = Some(len);
        Ok(())
    }

    fn end_record(&mut self) -> Result<(), Damage> {
        match self.left.take() {
            Some(0) => Ok(()),
            _ => Err(Damage::Record("unexpected bytes at the end of the record")),
        }
    }

    fn left_in_record(&self) -> usize {
        self.left.unwrap_or(0)
    }

    fn byte(&mut self) -> Result<u8, Damage> {
        match &mut self.left {
            Some(0) => return Err(Damage::Record("field extends past the end of the record")),
            Some(left) => *left -= 1,
            None => {}
        }
        let byte = *self.fill()?.first().ok_or(Damage::EndOfBatch)?;
        self.stream.consume(1);
        Ok(byte)
    }

    fn skip(&mut self, len: usize) -> Result<(), Damage> {
        let left = self.left.unwrap_or(0);
        self.left = Some(left.checked_sub(len).ok_or(Damage::Record("field extends past the end of the record"))?);
        let mut rest = len;
        while rest > 0 {
            let piece = self.fill()?.len().min(rest);
            if piece == 0 {
                return Err(Damage::EndOfBatch);
            }
            self.stream.consume(piece);
            rest -= piece;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Damage> {
        if self.fill()?.is_empty() { Ok(()) } else { Err(Damage::BytesLeft) }
    }
}
