//! Encodes the records of a valid produced batch again, with the topic's codec and consecutive offset deltas.
//!
//! Some old clients send the same offset delta for every record. Kafka corrects that in compressed batches, and Sakia
//! in all batches.
//!
//! The records stream from the decompressor into the compressor. Apart from the state of the codecs, a conversion holds
//! only its output, and it stops when that exceeds the size limit.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;

use super::compression::{CompressionLevel, Decompressor};
use super::cursor::{read_varint, read_varlong};
use super::error::BatchError;
use super::header::{Attributes, BatchHeader, HEADER_LEN};
use super::placed::CheckedBatch;
use super::record::{put_varint, put_varlong};
use super::validate::ValidRecords;
use crate::api::error::ErrorCode;

/// A valid batch that cannot be stored as the producer sent it.
#[derive(Debug)]
pub struct Conversion {
    pub(super) bytes: Bytes,
    pub(super) header: BatchHeader,
    pub(super) records: ValidRecords,
    pub(super) target: CompressionLevel,
    pub(super) batch_bytes_max: usize,
}

impl Conversion {
    /// Returns the uncompressed size of the batch, which determines the cost of [`Self::run`].
    pub fn uncompressed_len(&self) -> usize {
        HEADER_LEN + self.records.len
    }

    /// Returns the converted batch. It keeps the producer fields, the transactional flag and the timestamps.
    ///
    /// # Errors
    /// `MESSAGE_TOO_LARGE` if the result exceeds the size limit with which the batch was validated, and
    /// `INVALID_RECORD` if the records can no longer be read.
    pub fn run(self) -> Result<CheckedBatch, BatchError> {
        let len_max = self.batch_bytes_max;
        let mut output = LimitedWriter { bytes: vec![0; HEADER_LEN], len_max, is_exceeded: false };
        let written = self
            .new_records_len()
            .and_then(|len| self.target.compress_stream(len, &mut output, |to| self.write_records(to)));
        if output.is_exceeded {
            let codec = self.target.codec.name();
            let message = format!("batch exceeds the maximum of {len_max} bytes after conversion to {codec}");
            return Err(BatchError::new(ErrorCode::MessageTooLarge, message));
        }
        written.map_err(|_| BatchError::invalid("batch does not decompress to the same records twice"))?;
        let mut bytes = output.bytes;
        bytes.shrink_to_fit();
        let mut attributes = Attributes::default().with_compression(self.target.codec);
        if self.header.attributes.is_transactional() {
            attributes = attributes.with_transactional();
        }
        let header = BatchHeader { attributes, ..self.header }.seal(&mut bytes);
        Ok(CheckedBatch::new(Bytes::from(bytes), header, self.records.max_timestamp_ms))
    }

    /// Returns the number of bytes that [`Self::write_records`] writes.
    fn new_records_len(&self) -> io::Result<usize> {
        if self.records.has_consecutive_offsets {
            return Ok(self.records.len);
        }
        renumber(&mut self.open()?, self.header.record_count, &mut io::sink())
    }

    fn write_records(&self, output: &mut dyn Write) -> io::Result<()> {
        if self.records.has_consecutive_offsets {
            return copy(&mut self.open()?, self.records.len, output);
        }
        let mut input = self.open()?;
        let mut buffered = BufWriter::new(output);
        let renumbered = renumber(&mut input, self.header.record_count, &mut buffered);
        // Flushing would make the compressor end its block, and dropping the buffer would write to it after a failure.
        let (output, rest) = buffered.into_parts();
        renumbered?;
        output.write_all(&rest.expect("the writer has not panicked"))
    }

    fn open(&self) -> io::Result<Decompressor<'_>> {
        Decompressor::new(self.header.compression(), &self.bytes[HEADER_LEN..], self.records.len)
            .map_err(|_| unreadable())
    }
}

/// Copies `count` records with their indexes as offset deltas, and returns the number of bytes written.
fn renumber(input: &mut Decompressor<'_>, count: u32, output: &mut impl Write) -> io::Result<usize> {
    let mut length = Vec::new();
    let mut fields = Vec::new();
    let mut written = 0;
    for index in 0..count {
        let len = read_varint(|| read_byte(input))?.and_then(|len| usize::try_from(len).ok()).ok_or_else(unreadable)?;
        let end = input.position() + len;
        fields.clear();
        fields.push(read_byte(input)?);
        put_varlong(&mut fields, read_varlong(|| read_byte(input))?.ok_or_else(unreadable)?);
        read_varint(|| read_byte(input))?;
        put_varlong(&mut fields, i64::from(index));
        let rest = end.checked_sub(input.position()).ok_or_else(unreadable)?;
        length.clear();
        put_varint(&mut length, i32::try_from(fields.len() + rest).map_err(|_| unreadable())?);
        output.write_all(&length)?;
        output.write_all(&fields)?;
        copy(input, rest, output)?;
        written += length.len() + fields.len() + rest;
    }
    Ok(written)
}

fn read_byte(input: &mut Decompressor<'_>) -> io::Result<u8> {
    let mut byte = [0];
    copy(input, 1, &mut &mut byte[..])?;
    Ok(byte[0])
}

fn copy(input: &mut Decompressor<'_>, mut len: usize, output: &mut (impl Write + ?Sized)) -> io::Result<()> {
    while len > 0 {
        let chunk = input.fill().map_err(|_| unreadable())?;
        let used = chunk.len().min(len);
        if used == 0 {
            return Err(unreadable());
        }
        output.write_all(&chunk[..used])?;
        input.consume(used);
        len -= used;
    }
    Ok(())
}

fn unreadable() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// A buffer that rejects a write beyond `len_max` bytes.
struct LimitedWriter {
    bytes: Vec<u8>,
    len_max: usize,
    is_exceeded: bool,
}

impl Write for LimitedWriter {
    fn write(&mut self, input: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + input.len() > self.len_max {
            self.is_exceeded = true;
            // The error has no payload, because `lz4_flex` panics on one of a type that it does not know.
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.extend_from_slice(input);
        Ok(input.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
