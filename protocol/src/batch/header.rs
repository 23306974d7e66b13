//! The 61-byte header of a v2 record batch, the only format that Sakia stores.
//!
//! ```text
//!  0  base_offset          i64
//!  8  batch_length         i32   bytes after this field: whole batch - 12
//! 12  leader_epoch         i32   not covered by the CRC, so the leader can set it
//! 16  magic                i8    = 2
//! 17  crc                  u32   CRC-32C over 21..end
//! 21  attributes           i16   bits 0-2 codec, 3 LogAppendTime, 4 transactional, 5 control, 6 delete horizon
//! 23  last_offset_delta    i32
//! 27  base_timestamp       i64   ms
//! 35  max_timestamp        i64   ms
//! 43  producer_id          i64
//! 51  producer_epoch       i16
//! 53  base_sequence        i32
//! 57  record_count         i32
//! 61  records, compressed as one block if a codec is set
//! ```
//! All fields are big-endian. The layout is that of Kafka's `RecordBatch`.
//!
//! A parsed header has non-negative offsets, a length of at least 61 bytes, and an offset range at least as large as
//! its record count. Parsing does not verify the CRC.

use thiserror::Error;

use super::compression::Compression;
use super::crc::crc32c;
use crate::ids::{LeaderEpoch, Offset, OffsetDelta, ProducerEpoch, ProducerId};

/// The size of the batch header in bytes.
pub const HEADER_LEN: usize = 61;
/// The size of the header prefix up to and including `batch_length`.
pub const LENGTH_END: usize = 12;
/// The position of the first byte that the CRC covers.
pub const CRC_START: usize = 21;
/// The magic byte of the only supported batch format.
pub const MAGIC: i8 = 2;
/// The timestamp value that means "no timestamp".
pub const NO_TIMESTAMP_MS: i64 = -1;

pub(super) mod at {
    //! Byte positions of the header fields.
    pub(crate) const BASE_OFFSET: usize = 0;
    pub(crate) const LENGTH: usize = 8;
    pub(crate) const LEADER_EPOCH: usize = 12;
    pub(crate) const MAGIC: usize = 16;
    pub(crate) const CRC: usize = 17;
    pub(crate) const ATTRIBUTES: usize = 21;
    pub(crate) const LAST_OFFSET_DELTA: usize = 23;
    pub(crate) const BASE_TIMESTAMP: usize = 27;
    pub(crate) const MAX_TIMESTAMP: usize = 35;
    pub(crate) const PRODUCER_ID: usize = 43;
    pub(crate) const PRODUCER_EPOCH: usize = 51;
    pub(crate) const BASE_SEQUENCE: usize = 53;
    pub(crate) const RECORD_COUNT: usize = 57;
}

const COMPRESSION_BITS: i16 = 0b111;
const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;
const DELETE_HORIZON: i16 = 1 << 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum HeaderError {
    #[error("batch header needs 61 bytes, but only {have} are available")]
    Short { have: usize },
    /// The batch length is too small to cover the rest of the header.
    #[error("batch length {0} is below the minimum of 49")]
    Length(i32),
    /// The input uses another message format or is not a batch.
    #[error("unsupported magic {0}, expected 2")]
    Magic(i8),
    /// The base offset or last offset delta is negative, or their sum overflows.
    #[error("invalid offset range: base offset {base}, last offset delta {delta}")]
    Offsets { base: i64, delta: i32 },
    /// The record count is negative or exceeds the number of offsets.
    #[error("invalid record count {count} for a batch that spans {offsets} offsets")]
    Count { count: i32, offsets: i64 },
    #[error("unknown compression codec {0}")]
    Compression(u8),
    #[error("producer {id} has invalid epoch {epoch}")]
    Producer { id: i64, epoch: i16 },
}

/// Specifies whether the producer or the broker assigned the record timestamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TimestampType {
    /// The producer assigned a timestamp to each record.
    #[default]
    CreateTime,
    /// The broker assigned the timestamp. Every record has the max timestamp of the batch.
    LogAppendTime,
}

/// The 16 attribute bits of a batch. Header parsing accepts any value except one with an unknown codec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attributes(i16);

impl Attributes {
    /// Wraps the raw bits without validation. [`BatchHeader::parse`] validates the codec.
    pub const fn from_bits(bits: i16) -> Self {
        Self(bits)
    }

    pub const fn bits(self) -> i16 {
        self.0
    }

    /// Returns the compression codec, or `None` if the codec is unknown.
    #[inline]
    pub fn compression(self) -> Option<Compression> {
        Compression::from_bits(self.compression_bits())
    }

    /// Returns the three bits that identify the compression codec.
    #[inline]
    pub fn compression_bits(self) -> u8 {
        u8::try_from(self.0 & COMPRESSION_BITS).expect("three bits fit in a u8")
    }

    pub fn timestamp_type(self) -> TimestampType {
        if self.0 & LOG_APPEND_TIME == 0 { TimestampType::CreateTime } else { TimestampType::LogAppendTime }
    }

    pub fn is_transactional(self) -> bool {
        self.0 & TRANSACTIONAL != 0
    }

    /// Returns `true` for a control batch, which contains a broker-written marker instead of client records.
    pub fn is_control(self) -> bool {
        self.0 & CONTROL != 0
    }

    #[must_use]
    pub fn with_compression(self, compression: Compression) -> Self {
        Self(self.0 & !COMPRESSION_BITS | i16::from(compression.bits()))
    }

    #[must_use]
    pub fn with_timestamp_type(self, timestamp_type: TimestampType) -> Self {
        match timestamp_type {
            TimestampType::CreateTime => Self(self.0 & !LOG_APPEND_TIME),
            TimestampType::LogAppendTime => Self(self.0 | LOG_APPEND_TIME),
        }
    }

    #[must_use]
    pub fn with_transactional(self) -> Self {
        Self(self.0 | TRANSACTIONAL)
    }

    #[must_use]
    pub fn with_control(self) -> Self {
        Self(self.0 | CONTROL)
    }

    /// Returns a copy with the flag set that makes the base timestamp a delete horizon.
    pub(super) fn with_delete_horizon(self) -> Self {
        Self(self.0 | DELETE_HORIZON)
    }
}

/// The header fields that identify a batch from an idempotent producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchProducer {
    /// The ID that the cluster assigned to the producer.
    pub id: ProducerId,
    /// The epoch of the producer when it wrote the batch.
    pub epoch: ProducerEpoch,
    /// The sequence number of the first record, or `None` in a control batch.
    pub base_sequence: Option<i32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// The offset of the first record. It is 0 in a batch received from a producer.
    pub base_offset: Offset,
    /// The size of the batch in bytes, including the 61-byte header.
    pub len: usize,
    /// The epoch of the leader that appended the batch, or `None` if it has not been assigned yet.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The stored CRC-32C, which covers bytes `21..len`.
    pub crc: u32,
    pub attributes: Attributes,
    /// The last offset minus the base offset. Compaction preserves this value when it removes records.
    pub last_offset_delta: OffsetDelta,
    /// The timestamp in milliseconds to which the timestamp deltas of the records are relative.
    pub base_timestamp_ms: i64,
    /// The largest record timestamp in milliseconds, or -1 if there is none.
    pub max_timestamp_ms: i64,
    /// The producer fields, or `None` if the producer is not idempotent.
    pub producer: Option<BatchProducer>,
    pub record_count: u32,
}

impl BatchHeader {
    /// Parses the header at the start of `bytes` without allocating. The records need not be present, and the CRC is
    /// not verified.
    ///
    /// # Errors
    /// [`HeaderError::Short`] if `bytes` has fewer than [`HEADER_LEN`] bytes, or another [`HeaderError`] if the magic,
    /// length, offsets, codec, producer or record count is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, HeaderError> {
        let header: &[u8; HEADER_LEN] = bytes.first_chunk().ok_or(HeaderError::Short { have: bytes.len() })?;
        let magic = i8::from_be_bytes([header[at::MAGIC]]);
        if magic != MAGIC {
            return Err(HeaderError::Magic(magic));
        }
        let (base_offset, last_offset_delta) = offsets(header)?;
        let attributes = Attributes(read_i16(header, at::ATTRIBUTES));
        if attributes.compression().is_none() {
            return Err(HeaderError::Compression(attributes.compression_bits()));
        }
        Ok(Self {
            base_offset,
            len: length(header)?,
            leader_epoch: LeaderEpoch::from_wire(read_i32(header, at::LEADER_EPOCH)),
            crc: read_u32(header, at::CRC),
            attributes,
            last_offset_delta,
            base_timestamp_ms: read_i64(header, at::BASE_TIMESTAMP),
            max_timestamp_ms: read_i64(header, at::MAX_TIMESTAMP),
            producer: producer(header)?,
            record_count: record_count(header, last_offset_delta)?,
        })
    }

    pub fn compression(&self) -> Compression {
        self.attributes.compression().expect("parsing rejects unknown codecs")
    }

    #[inline]
    pub fn last_offset(&self) -> Offset {
        self.base_offset.advance(self.last_offset_delta)
    }

    /// Returns the first offset after the batch.
    #[inline]
    pub fn next_offset(&self) -> Offset {
        self.last_offset().next()
    }

    /// Returns the time (ms) from which compaction may remove the batch's tombstones or its marker, if compaction has
    /// set one (KIP-534). It is stored in place of the base timestamp.
    pub fn delete_horizon_ms(&self) -> Option<i64> {
        (self.attributes.0 & DELETE_HORIZON != 0).then_some(self.base_timestamp_ms)
    }

    /// Encodes the header. The `crc` field is written as is and not recomputed.
    #[inline]
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let length = i32::try_from(self.len - LENGTH_END).expect("batch must be smaller than 2 GiB");
        let producer = self.producer;
        let mut out = [0; HEADER_LEN];
        put(&mut out, at::BASE_OFFSET, self.base_offset.get().to_be_bytes());
        put(&mut out, at::LENGTH, length.to_be_bytes());
        put(&mut out, at::LEADER_EPOCH, LeaderEpoch::to_wire(self.leader_epoch).to_be_bytes());
        put(&mut out, at::MAGIC, MAGIC.to_be_bytes());
        put(&mut out, at::CRC, self.crc.to_be_bytes());
        put(&mut out, at::ATTRIBUTES, self.attributes.0.to_be_bytes());
        let delta = i32::try_from(self.last_offset_delta.get()).expect("last offset delta must fit in an i32");
        put(&mut out, at::LAST_OFFSET_DELTA, delta.to_be_bytes());
        put(&mut out, at::BASE_TIMESTAMP, self.base_timestamp_ms.to_be_bytes());
        put(&mut out, at::MAX_TIMESTAMP, self.max_timestamp_ms.to_be_bytes());
        put(&mut out, at::PRODUCER_ID, ProducerId::to_wire(producer.map(|p| p.id)).to_be_bytes());
        put(&mut out, at::PRODUCER_EPOCH, ProducerEpoch::to_wire(producer.map(|p| p.epoch)).to_be_bytes());
        let sequence = producer.and_then(|p| p.base_sequence).unwrap_or(-1);
        put(&mut out, at::BASE_SEQUENCE, sequence.to_be_bytes());
        put(&mut out, at::RECORD_COUNT, self.record_count.to_be_bytes());
        out
    }

    /// Writes this header to the start of `batch` with the length and the CRC that match its body, and returns it.
    pub(super) fn seal(mut self, batch: &mut [u8]) -> Self {
        self.len = batch.len();
        batch[..HEADER_LEN].copy_from_slice(&self.encode());
        self.crc = crc32c(&batch[CRC_START..]);
        batch[at::CRC..CRC_START].copy_from_slice(&self.crc.to_be_bytes());
        self
    }
}

fn length(header: &[u8; HEADER_LEN]) -> Result<usize, HeaderError> {
    let length = read_i32(header, at::LENGTH);
    match usize::try_from(length) {
        Ok(after) if after + LENGTH_END >= HEADER_LEN => Ok(after + LENGTH_END),
        _ => Err(HeaderError::Length(length)),
    }
}

fn offsets(header: &[u8; HEADER_LEN]) -> Result<(Offset, OffsetDelta), HeaderError> {
    let base = read_i64(header, at::BASE_OFFSET);
    let delta = read_i32(header, at::LAST_OFFSET_DELTA);
    let invalid = HeaderError::Offsets { base, delta };
    // Add 1 because the offset after the batch must be representable too.
    base.checked_add(i64::from(delta)).and_then(|last| last.checked_add(1)).ok_or(invalid)?;
    let delta = OffsetDelta::from_wire(i64::from(delta)).ok_or(invalid)?;
    Ok((Offset::from_wire(base).ok_or(invalid)?, delta))
}

fn producer(header: &[u8; HEADER_LEN]) -> Result<Option<BatchProducer>, HeaderError> {
    let id = read_i64(header, at::PRODUCER_ID);
    let epoch = read_i16(header, at::PRODUCER_EPOCH);
    let sequence = read_i32(header, at::BASE_SEQUENCE);
    let Some(producer_id) = ProducerId::from_wire(id) else { return Ok(None) };
    let epoch = ProducerEpoch::from_wire(epoch).ok_or(HeaderError::Producer { id, epoch })?;
    let base_sequence = (sequence >= 0).then_some(sequence);
    Ok(Some(BatchProducer { id: producer_id, epoch, base_sequence }))
}

fn record_count(header: &[u8; HEADER_LEN], last_delta: OffsetDelta) -> Result<u32, HeaderError> {
    let count = read_i32(header, at::RECORD_COUNT);
    let offsets = last_delta.get() + 1;
    // A count of 0 is valid in a stored batch, because compaction can remove all of its records and keep the header.
    let valid = u32::try_from(count).ok().filter(|&count| i64::from(count) <= offsets);
    valid.ok_or(HeaderError::Count { count, offsets })
}

#[inline]
pub(super) fn read_i16(header: &[u8; HEADER_LEN], position: usize) -> i16 {
    i16::from_be_bytes(field(header, position))
}

#[inline]
pub(super) fn read_i32(header: &[u8; HEADER_LEN], position: usize) -> i32 {
    i32::from_be_bytes(field(header, position))
}

#[inline]
pub(super) fn read_u32(header: &[u8; HEADER_LEN], position: usize) -> u32 {
    u32::from_be_bytes(field(header, position))
}

#[inline]
pub(super) fn read_i64(header: &[u8; HEADER_LEN], position: usize) -> i64 {
    i64::from_be_bytes(field(header, position))
}

#[inline]
fn field<const N: usize>(header: &[u8; HEADER_LEN], position: usize) -> [u8; N] {
    *header[position..].first_chunk().expect("field must lie within the header")
}

#[inline]
pub(super) fn put<const N: usize>(header: &mut [u8; HEADER_LEN], position: usize, value: [u8; N]) {
    header[position..position + N].copy_from_slice(&value);
}
