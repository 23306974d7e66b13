//! Validates the untrusted record batch of a Produce request before it is appended.
//!
//! The order of the checks and their error codes follow Kafka (`ProduceRequest.validateRecords`, then `UnifiedLog`,
//! then `LogValidator`). docs/COMPATIBILITY.md lists the malformed batches that only Sakia rejects.
//!
//! A [`CheckedBatch`] that validation, a [`Conversion`] or the batch builder has created contains exactly
//! one batch with a valid CRC and `record_count` well-formed records at offsets `0..record_count`.
//!
//! Validation makes one pass for the CRC and one over the records (about 20 ns per record). It neither copies nor
//! allocates unless the batch is compressed. A compressed batch is either decompressed at once into a reused buffer,
//! which is faster, or streamed, which needs little memory at any size.

use bytes::Bytes;

use super::compression::{Compression, CompressionLevel, DecompressionBuffer, Decompressor};
use super::conversion::Conversion;
use super::crc;
use super::error::BatchError;
use super::header::{
    Attributes, BatchHeader, CRC_START, HEADER_LEN, LENGTH_END, NO_TIMESTAMP_MS, at, read_i16, read_i32, read_i64,
    read_u32,
};
use super::placed::CheckedBatch;
use super::record_parser::{DecompressingSource, RecordParseError, SliceSource};
use super::validate::{to_batch_error, validate_records};
use crate::api::error::ErrorCode;

/// Specifies whether a topic accepts records with a null key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NullKeys {
    /// Null keys are accepted because the topic is not compacted.
    Allowed,
    /// Null keys are rejected because the topic is compacted.
    Rejected,
}

/// Specifies which record timestamps a topic accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampRule {
    /// For `message.timestamp.type=CreateTime`: each timestamp must be -1 or lie within the inclusive bounds.
    Within { earliest_ms: i64, latest_ms: i64 },
    /// For `message.timestamp.type=LogAppendTime`: any timestamp is accepted, because the broker overrides it.
    Replaced,
}

impl TimestampRule {
    /// Computes the bounds at `now_ms` from `message.timestamp.before.max.ms` and `message.timestamp.after.max.ms`.
    pub fn within(now_ms: i64, before_max_ms: i64, after_max_ms: i64) -> Self {
        Self::Within {
            earliest_ms: now_ms.saturating_sub(before_max_ms),
            latest_ms: now_ms.saturating_add(after_max_ms),
        }
    }

    pub(super) fn allows(self, timestamp_ms: i64) -> bool {
        match self {
            Self::Replaced => true,
            Self::Within { earliest_ms, latest_ms } => {
                timestamp_ms == NO_TIMESTAMP_MS || (earliest_ms..=latest_ms).contains(&timestamp_ms)
            }
        }
    }
}

/// The limits against which a produced batch is validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckLimits {
    /// The maximum size of the batch, both as sent and as stored (`max.message.bytes`).
    pub batch_bytes_max: usize,
    /// The maximum size of the records of a compressed batch after decompression.
    pub decompressed_bytes_max: usize,
    /// The maximum size of one record of a compressed batch, without its length (`max.decompressed.message.bytes`).
    pub record_bytes_max: usize,
    /// The maximum number of records plus headers. The time that parsing takes depends on it more than on the size.
    pub elements_max: usize,
    pub timestamps: TimestampRule,
    pub null_keys: NullKeys,
}

/// The first Produce version that allows zstd compression.
const ZSTD_SINCE: i16 = 7;
/// The smallest batch length that Kafka accepts, which is that of an empty message in format v0.
const LENGTH_MIN: i32 = 14;

/// The unvalidated `records` field of one partition in a Produce request.
#[derive(Debug, Clone, Copy)]
pub struct RawBatch<'a> {
    /// The buffer of which `bytes` is a part.
    buffer: &'a Bytes,
    bytes: &'a [u8],
}

impl<'a> RawBatch<'a> {
    pub fn new(bytes: &'a Bytes) -> Self {
        Self { buffer: bytes, bytes }
    }

    pub(crate) fn within(buffer: &'a Bytes, bytes: &'a [u8]) -> Self {
        Self { buffer, bytes }
    }

    /// Runs the checks that Kafka's `ProduceRequest` makes before it looks up the partition: the field must contain
    /// exactly one v2 batch, and `produce_version` must allow its codec.
    ///
    /// # Errors
    /// A [`BatchError`] with Kafka's error code for the first check that fails.
    pub fn framed(self, produce_version: i16) -> Result<FramedBatch, BatchError> {
        let none = || BatchError::invalid("produce request must contain one complete record batch per partition");
        let end = complete_batch_len(self.bytes).map_err(|error| BatchError { is_message_sent: true, ..error })?;
        let end = end.ok_or_else(none)?;
        let magic = self.bytes[at::MAGIC];
        if magic != 2 {
            return Err(BatchError::invalid(format!("produce request must use magic 2, but uses magic {magic}")));
        }
        let attributes = i16::from_be_bytes([self.bytes[at::ATTRIBUTES], self.bytes[at::ATTRIBUTES + 1]]);
        let zstd = Attributes::from_bits(attributes).compression() == Some(Compression::Zstd);
        if zstd && produce_version < ZSTD_SINCE {
            return Err(BatchError::new(
                ErrorCode::UnsupportedCompressionType,
                format!(
                    "produce version {produce_version} does not support zstd; version {ZSTD_SINCE} or later is \
                     required"
                ),
            ));
        }
        // As in Kafka, trailing bytes that do not form a complete batch are dropped.
        if complete_batch_len(&self.bytes[end..])?.is_some() {
            return Err(BatchError::invalid(
                "produce request must not contain more than one record batch per partition",
            ));
        }
        if end < HEADER_LEN {
            return Err(BatchError::corrupt(format!("batch of {end} bytes is smaller than a batch header")));
        }
        Ok(FramedBatch { bytes: self.buffer.slice_ref(&self.bytes[..end]) })
    }
}

/// A single v2 batch with a complete header. Its contents have not been validated.
#[derive(Debug, Clone)]
pub struct FramedBatch {
    bytes: Bytes,
}

#[derive(Debug)]
pub enum ValidatedBatch {
    /// The records can be stored as they are.
    Unchanged(CheckedBatch),
    /// The records must be encoded again.
    Convert(Conversion),
}

impl FramedBatch {
    #[inline]
    fn header(&self) -> &[u8; HEADER_LEN] {
        self.bytes.first_chunk().expect("a framed batch has a complete header")
    }

    /// Validates the batch for a topic that keeps the producer's codec, and converts it if necessary.
    ///
    /// # Errors
    /// Returns the errors of [`Self::validate`] and [`Conversion::run`].
    pub fn check(self, limits: &CheckLimits) -> Result<CheckedBatch, BatchError> {
        match self.validate(limits, None)? {
            ValidatedBatch::Unchanged(batch) => Ok(batch),
            ValidatedBatch::Convert(conversion) => conversion.run(),
        }
    }

    /// Returns whether the records are compressed, or have an unknown codec.
    #[inline]
    pub fn is_compressed(&self) -> bool {
        Attributes::from_bits(read_i16(self.header(), at::ATTRIBUTES)).compression() != Some(Compression::None)
    }

    /// Runs the remaining checks on a client batch, in the same order as Kafka's log. `target` is the topic's codec, or
    /// `None` if the topic keeps that of the producer. As in Kafka, a batch that already has the codec keeps its level.
    ///
    /// # Errors
    /// A [`BatchError`] with Kafka's error code for the first check that fails. Errors in individual records are
    /// collected in [`BatchError::records`].
    #[inline]
    pub fn validate(
        self,
        limits: &CheckLimits,
        target: Option<CompressionLevel>,
    ) -> Result<ValidatedBatch, BatchError> {
        self.validate_with(limits, target, None)
    }

    /// Validates like [`Self::validate`], but decompresses all records into `buffer` before it parses them. The buffer
    /// can grow to [`CheckLimits::decompressed_bytes_max`].
    ///
    /// # Errors
    /// Rejects the same batches as [`Self::validate`]. The error code differs only for a batch that is malformed and
    /// also exceeds a work limit, because the two methods may not notice the same defect first.
    pub fn validate_buffered(
        self,
        limits: &CheckLimits,
        target: Option<CompressionLevel>,
        buffer: &mut DecompressionBuffer,
    ) -> Result<ValidatedBatch, BatchError> {
        self.validate_with(limits, target, Some(buffer))
    }

    fn validate_with(
        self,
        limits: &CheckLimits,
        target: Option<CompressionLevel>,
        buffer: Option<&mut DecompressionBuffer>,
    ) -> Result<ValidatedBatch, BatchError> {
        let bytes = &self.bytes;
        let header = self.header();
        let base_offset = read_i64(header, at::BASE_OFFSET);
        if base_offset != 0 {
            return Err(BatchError::invalid(format!(
                "base offset of a produced batch must be 0, but is {base_offset}"
            )));
        }
        if bytes.len() > limits.batch_bytes_max {
            let message =
                format!("batch size of {} bytes exceeds the maximum of {} bytes", bytes.len(), limits.batch_bytes_max);
            return Err(BatchError::new(ErrorCode::MessageTooLarge, message));
        }
        let stored = read_u32(header, at::CRC);
        let computed = crc::crc32c(&bytes[CRC_START..]);
        if stored != computed {
            let message = format!("batch is corrupt: stored CRC {stored:08x}, computed CRC {computed:08x}");
            return Err(BatchError::corrupt(message));
        }

        let attributes = Attributes::from_bits(read_i16(header, at::ATTRIBUTES));
        let Some(compression) = attributes.compression() else {
            let message = format!("unknown compression codec {}", attributes.compression_bits());
            return Err(BatchError::new(ErrorCode::UnsupportedCompressionType, message));
        };
        let count = read_i32(header, at::RECORD_COUNT);
        let offsets = i64::from(read_i32(header, at::LAST_OFFSET_DELTA)) + 1;
        if count <= 0 || i64::from(count) != offsets {
            let message = format!("invalid record count {count} for a batch that spans {offsets} offsets");
            return Err(BatchError::invalid(message));
        }
        if attributes.is_control() {
            return Err(BatchError::invalid("clients may not write control batches"));
        }
        let id = read_i64(header, at::PRODUCER_ID);
        let sequence = read_i32(header, at::BASE_SEQUENCE);
        if id >= 0 && sequence < 0 {
            return Err(BatchError::invalid(format!("batch from producer {id} has invalid base sequence {sequence}")));
        }

        let header = BatchHeader::parse(bytes).map_err(|error| BatchError::invalid(error.to_string()))?;
        let body = &bytes[HEADER_LEN..];
        let stream_error = |error| to_batch_error(RecordParseError::Stream(error), 0);
        let records = if compression == Compression::None {
            validate_records(SliceSource::new(body), &header, limits)?
        } else if let Some(buffer) = buffer {
            let records = buffer.decompress(compression, body, limits.decompressed_bytes_max).map_err(stream_error)?;
            validate_records(SliceSource::new(records).with_record_limit(limits.record_bytes_max), &header, limits)?
        } else {
            let stream = Decompressor::new(compression, body, limits.decompressed_bytes_max).map_err(stream_error)?;
            let source = DecompressingSource::new(stream).with_record_limit(limits.record_bytes_max);
            validate_records(source, &header, limits)?
        };
        if records.has_consecutive_offsets && target.is_none_or(|target| target.codec == compression) {
            return Ok(ValidatedBatch::Unchanged(CheckedBatch::new(self.bytes, header, records.max_timestamp_ms)));
        }
        let target = target.unwrap_or(CompressionLevel::default_for(compression));
        let batch_bytes_max = limits.batch_bytes_max;
        Ok(ValidatedBatch::Convert(Conversion { bytes: self.bytes, header, records, target, batch_bytes_max }))
    }
}

/// Returns the length of the batch at the start of `bytes`, or `None` if the batch is incomplete.
fn complete_batch_len(bytes: &[u8]) -> Result<Option<usize>, BatchError> {
    let Some(length) = bytes.get(at::LENGTH..).and_then(<[u8]>::first_chunk::<4>) else { return Ok(None) };
    let length = i32::from_be_bytes(*length);
    if length < LENGTH_MIN {
        return Err(BatchError::corrupt(format!("batch length {length} is below the minimum {LENGTH_MIN}")));
    }
    let Some(magic) = bytes.get(at::MAGIC) else { return Ok(None) };
    if *magic > 2 {
        return Err(BatchError::corrupt(format!("unknown magic {}", magic.cast_signed())));
    }
    let end = usize::try_from(length).expect("length is at least LENGTH_MIN") + LENGTH_END;
    Ok((end <= bytes.len()).then_some(end))
}
