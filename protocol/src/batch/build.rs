//! Builds record batches for internal topics, control markers, tools and tests.
//!
//! The result is a [`CheckedBatch`], which the log appends in the same way as a validated client batch.

use bytes::{BufMut, Bytes};

use super::compression::{Compression, compress};
use super::header::{Attributes, BatchHeader, BatchProducer, HEADER_LEN, NO_TIMESTAMP_MS};
use super::placed::CheckedBatch;
use super::record::{Header, put_varint, put_varint_bytes, put_varlong};
use crate::ids::{Offset, OffsetDelta};

/// A record to add to a [`BatchBuilder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NewRecord<'a> {
    /// The timestamp in milliseconds, or -1 for none.
    pub timestamp_ms: i64,
    /// The key, or `None` for a null key.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The headers, in the order in which they are written.
    pub headers: &'a [Header<'a>],
}

/// Accumulates records into one batch.
///
/// The builder enforces no size limit. Callers check [`Self::records_len`] against their own.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    attributes: Attributes,
    producer: Option<BatchProducer>,
    base_timestamp_ms: i64,
    max_timestamp_ms: i64,
    record_count: u32,
    /// The offset delta of the last record, or -1.
    last_offset_delta: i32,
    records: Vec<u8>,
    record: Vec<u8>,
}

impl BatchBuilder {
    pub fn new(compression: Compression) -> Self {
        Self {
            attributes: Attributes::default().with_compression(compression),
            producer: None,
            base_timestamp_ms: NO_TIMESTAMP_MS,
            max_timestamp_ms: NO_TIMESTAMP_MS,
            record_count: 0,
            last_offset_delta: -1,
            records: Vec::new(),
            record: Vec::new(),
        }
    }

    /// Sets the producer ID, producer epoch and base sequence of the batch.
    pub fn producer(mut self, producer: BatchProducer) -> Self {
        self.producer = Some(producer);
        self
    }

    pub fn transactional(mut self) -> Self {
        self.attributes = self.attributes.with_transactional();
        self
    }

    pub fn control(mut self) -> Self {
        self.attributes = self.attributes.with_control();
        self
    }

    /// Appends a record with the next offset delta.
    pub fn push(&mut self, new: NewRecord<'_>) -> &mut Self {
        self.push_at(self.last_offset_delta.checked_add(1).expect("record count must fit in an i32"), new)
    }

    /// Appends a record whose offset delta may leave a gap, as compaction does.
    pub(super) fn push_at(&mut self, offset_delta: i32, new: NewRecord<'_>) -> &mut Self {
        assert!(offset_delta > self.last_offset_delta, "offsets must ascend");
        self.last_offset_delta = offset_delta;
        if self.record_count == 0 {
            self.base_timestamp_ms = new.timestamp_ms;
        }
        self.max_timestamp_ms = self.max_timestamp_ms.max(new.timestamp_ms);
        let record = &mut self.record;
        record.clear();
        record.put_i8(0);
        put_varlong(record, new.timestamp_ms.wrapping_sub(self.base_timestamp_ms));
        put_varint(record, offset_delta);
        put_varint_bytes(record, new.key);
        put_varint_bytes(record, new.value);
        put_varint(record, i32::try_from(new.headers.len()).expect("header count must fit in an i32"));
        for header in new.headers {
            put_varint_bytes(record, Some(header.key));
            put_varint_bytes(record, header.value);
        }
        put_varint_bytes(&mut self.records, Some(record));
        self.record_count += 1;
        self
    }

    pub fn record_count(&self) -> u32 {
        self.record_count
    }

    /// Returns the uncompressed size in bytes of the records added so far.
    pub fn records_len(&self) -> usize {
        self.records.len()
    }

    /// Builds the batch with base offset 0 and no leader epoch.
    ///
    /// # Panics
    /// If no record was added. An empty batch would occupy no offset and could not be addressed.
    pub fn build(self) -> CheckedBatch {
        assert!(self.record_count > 0, "cannot build an empty batch");
        let compression = self.attributes.compression().expect("the builder only sets known codecs");
        let body = compress(compression, &self.records);
        let header = BatchHeader {
            base_offset: Offset::ZERO,
            len: HEADER_LEN + body.len(),
            leader_epoch: None,
            crc: 0,
            attributes: self.attributes,
            last_offset_delta: OffsetDelta::new(i64::from(self.last_offset_delta)),
            base_timestamp_ms: self.base_timestamp_ms,
            max_timestamp_ms: self.max_timestamp_ms,
            producer: self.producer,
            record_count: self.record_count,
        };
        let mut bytes = [&[0; HEADER_LEN][..], &body].concat();
        let header = header.seal(&mut bytes);
        CheckedBatch::new(Bytes::from(bytes), header, self.max_timestamp_ms)
    }
}
