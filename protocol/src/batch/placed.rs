//! Validated batches, and the assignment of their offset, leader epoch and timestamp.
//!
//! Placing a batch in the log changes only its header. The CRC does not cover the base offset or the leader epoch. It
//! does cover the max timestamp and the timestamp type, so when they change the CRC is updated from the 40 covered
//! header bytes, without reading the body again. That update takes less than a microsecond. The new header is a 61-byte
//! copy on the stack.

use bytes::{Bytes, BytesMut};

use super::crc;
use super::header::{BatchHeader, CRC_START, HEADER_LEN, TimestampType, at, put};
use super::scan::{ScanEnd, StoredBatch, scan};
use crate::ids::{LeaderEpoch, Offset, OffsetDelta};

/// Exactly one batch with a valid CRC and well-formed records at offsets `0..record_count`.
///
/// The exception is a batch from [`Self::split_stored`], whose records another cluster has validated.
#[derive(Debug, Clone)]
pub struct CheckedBatch {
    bytes: Bytes,
    header: BatchHeader,
    max_timestamp_ms: i64,
}

/// Specifies how the timestamp of a batch is set when it is appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampSource {
    /// For `CreateTime`: the records keep their timestamps, and the header's max timestamp is set to the largest of
    /// them.
    FromRecords,
    /// For `LogAppendTime`: all records get this timestamp, in milliseconds.
    AppendedAt(i64),
    /// For a mirrored batch: everything that the CRC covers stays as it is.
    Unchanged,
}

impl CheckedBatch {
    pub(super) fn new(bytes: Bytes, header: BatchHeader, max_timestamp_ms: i64) -> Self {
        assert_eq!(bytes.len(), header.len, "buffer must contain exactly one batch");
        Self { bytes, header, max_timestamp_ms }
    }

    /// Removes the first batch from `records`, which come from the log of another cluster. Only its header and its CRC
    /// are verified. It may be a marker, or have lost records to compaction.
    ///
    /// # Errors
    /// The reason why `records` does not start with a complete and valid batch.
    pub fn split_stored(records: &mut Bytes) -> Result<Self, ScanEnd> {
        let mut batches = scan(records);
        let Some(StoredBatch { header, .. }) = batches.next() else { return Err(batches.finish()) };
        Ok(Self::new(records.split_to(header.len), header, header.max_timestamp_ms))
    }

    /// Returns the batch before it is placed.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the header before the batch is placed.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Returns the size of the batch in bytes, including the header.
    #[expect(clippy::len_without_is_empty, reason = "a batch is never empty")]
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of offsets that the batch occupies.
    pub fn offsets(&self) -> OffsetDelta {
        OffsetDelta::new(self.header.last_offset_delta.get() + 1)
    }

    /// Returns the largest record timestamp in milliseconds, or -1 if there is none. It may differ from the value that
    /// the client put in the header.
    pub fn max_timestamp_ms(&self) -> i64 {
        self.max_timestamp_ms
    }

    /// Ties `guard` to the batch's memory. It is dropped together with the last reference to the bytes, on any thread.
    #[must_use]
    pub fn with_guard(self, guard: impl Send + 'static) -> Self {
        struct Guarded<G> {
            bytes: Bytes,
            _guard: G,
        }
        impl<G> AsRef<[u8]> for Guarded<G> {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Self { bytes: Bytes::from_owner(Guarded { bytes: self.bytes, _guard: guard }), ..self }
    }

    /// Returns the batch as it will be stored, with base offset `base` and leader epoch `epoch`.
    #[inline]
    pub fn place(&self, base: Offset, epoch: LeaderEpoch, time: TimestampSource) -> PlacedBatch<'_> {
        let mut header = BatchHeader { base_offset: base, leader_epoch: Some(epoch), ..self.header };
        let body = &self.bytes[HEADER_LEN..];
        let original = self.bytes.first_chunk::<HEADER_LEN>().expect("a batch has a header");
        let mut header_bytes = *original;
        put(&mut header_bytes, at::BASE_OFFSET, base.get().to_be_bytes());
        put(&mut header_bytes, at::LEADER_EPOCH, epoch.get().to_be_bytes());
        let (timestamp_type, max_timestamp_ms) = match time {
            TimestampSource::FromRecords => (TimestampType::CreateTime, self.max_timestamp_ms),
            TimestampSource::AppendedAt(now_ms) => (TimestampType::LogAppendTime, now_ms),
            TimestampSource::Unchanged => (header.attributes.timestamp_type(), header.max_timestamp_ms),
        };
        if timestamp_type != header.attributes.timestamp_type() || max_timestamp_ms != header.max_timestamp_ms {
            header.max_timestamp_ms = max_timestamp_ms;
            header.attributes = header.attributes.with_timestamp_type(timestamp_type);
            put(&mut header_bytes, at::MAX_TIMESTAMP, max_timestamp_ms.to_be_bytes());
            put(&mut header_bytes, at::ATTRIBUTES, header.attributes.bits().to_be_bytes());
            header.crc = update_crc(header.crc, &original[CRC_START..], &header_bytes[CRC_START..], body.len());
            put(&mut header_bytes, at::CRC, header.crc.to_be_bytes());
        }
        PlacedBatch { header, header_bytes, body }
    }
}

/// Computes the CRC of `after ‖ body` from the CRC of `before ‖ body`.
fn update_crc(crc: u32, before: &[u8], after: &[u8], body_len: usize) -> u32 {
    assert_eq!(before.len(), after.len(), "header size must not change");
    // The prefixes have equal length, so the CRCs differ by the XOR of the prefix CRCs, shifted by the body length.
    crc ^ crc::shift(crc::crc32c(before) ^ crc::crc32c(after), body_len)
}

/// A validated batch with its offset and leader epoch assigned. It consists of a new header and the borrowed body,
/// which are stored contiguously.
#[derive(Debug, Clone)]
pub struct PlacedBatch<'a> {
    header: BatchHeader,
    header_bytes: [u8; HEADER_LEN],
    body: &'a [u8],
}

impl PlacedBatch<'_> {
    /// Returns the header as it will be stored.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    pub fn header_bytes(&self) -> &[u8; HEADER_LEN] {
        &self.header_bytes
    }

    /// Returns the encoded records that follow the header.
    pub fn body(&self) -> &[u8] {
        self.body
    }

    /// Copies the header and the body into one buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.header.len);
        out.extend_from_slice(&self.header_bytes);
        out.extend_from_slice(self.body);
        out.freeze()
    }
}
