//! Encodes a [`Batch`]: a new header, followed by a copy of prebuilt records.
//!
//! Records are touched one by one only to fill in their keys, and their stamps for verification. A compressed body is
//! compressed once and reused, unless it has stamps.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::batch::{Attributes, BatchHeader, BatchProducer, CRC_START, Compression, HEADER_LEN, compress};
use sakia_protocol::codec::{WireError, Writer};
use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch, ProducerId};
use usize_cast::IntoUsize;

use super::RecordPlan;
use super::accumulator::Batch;
use crate::load::verify::Stamp;

/// The size of the caches of all threads together.
const CACHE_BYTES: usize = 32 << 20;
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerIdentity {
    /// The number of the producer within the load.
    pub index: u16,
    /// What the cluster has assigned to an idempotent producer.
    pub id_and_epoch: Option<(i64, i16)>,
}

/// The template, the number of records and, if records have keys, the partition.
type BodyKey = (usize, u32, Option<usize>);

/// A thread's cache of the compressed bodies that the pool cannot prebuild: partial batches and batches with keys.
pub(in crate::load) struct CompressedBodies {
    bodies: HashMap<BodyKey, Bytes>,
    bytes: usize,
    bytes_max: usize,
}

impl CompressedBodies {
    /// Creates the cache of one of `threads` threads.
    pub(in crate::load) fn for_thread(threads: usize) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self { bodies: HashMap::new(), bytes: 0, bytes_max: CACHE_BYTES / threads }))
    }

    fn get_or_insert(&mut self, key: BodyKey, build: impl FnOnce() -> Bytes) -> Bytes {
        if let Some(body) = self.bodies.get(&key) {
            return body.clone();
        }
        if self.bytes >= self.bytes_max {
            self.bodies.clear();
            self.bytes = 0;
        }
        // The copy drops the compressor's spare capacity.
        let body = Bytes::copy_from_slice(&build());
        self.bytes += body.len() + CACHE_ENTRY_OVERHEAD_BYTES;
        self.bodies.insert(key, body.clone());
        body
    }
}

pub(super) struct BatchEncoder {
    plan: Arc<RecordPlan>,
    identity: ProducerIdentity,
    /// Present if records are stamped.
    run_id: Option<u32>,
    cache: Rc<RefCell<CompressedBodies>>,
}

impl BatchEncoder {
    pub(super) fn new(
        plan: Arc<RecordPlan>,
        identity: ProducerIdentity,
        run_id: Option<u32>,
        cache: Rc<RefCell<CompressedBodies>>,
    ) -> Self {
        Self { plan, identity, run_id, cache }
    }

    pub(super) fn producer_index(&self) -> u16 {
        self.identity.index
    }

    /// Writes the batch as a byte string and returns its CRC. `timestamp` is a time since the Unix epoch.
    pub(super) fn write(&self, w: &mut Writer, batch: &Batch, timestamp: Duration) -> Result<u32, WireError> {
        let pool = &self.plan.pool;
        let compressed = (pool.codec != Compression::None).then(|| self.compressed_body(batch));
        let body = compressed.as_deref().unwrap_or_else(|| pool.template(batch.template).body(batch.records));
        let timestamp_ms = i64::try_from(timestamp.as_millis()).unwrap_or(i64::MAX);
        let header = BatchHeader {
            base_offset: Offset::ZERO,
            len: HEADER_LEN + body.len(),
            leader_epoch: None,
            crc: 0,
            attributes: Attributes::default().with_compression(pool.codec),
            last_offset_delta: OffsetDelta::new(i64::from(batch.records) - 1),
            base_timestamp_ms: timestamp_ms,
            max_timestamp_ms: timestamp_ms,
            producer: self.batch_producer(batch),
            record_count: batch.records,
        };
        w.length(Some(header.len))?;
        let start = w.len();
        let buffer = w.buffer_mut();
        buffer.extend_from_slice(&header.encode());
        buffer.extend_from_slice(body);
        let encoded = &mut buffer[start..];
        if compressed.is_none() {
            self.fill_in_records(batch, &mut encoded[HEADER_LEN..]);
        }
        let crc = crc32c(&encoded[CRC_START..]);
        encoded[CRC_START - size_of_val(&crc)..CRC_START].copy_from_slice(&crc.to_be_bytes());
        Ok(crc)
    }

    fn batch_producer(&self, batch: &Batch) -> Option<BatchProducer> {
        let (id, epoch) = self.identity.id_and_epoch?;
        // Kafka's sequence numbers wrap from `i32::MAX` to 0.
        let base_sequence = i32::try_from((batch.sequence - batch.epoch.start) % (1 << 31)).ok();
        let epoch = ProducerEpoch::from_wire(epoch.saturating_add(batch.epoch.bumps))?;
        Some(BatchProducer { id: ProducerId::from_wire(id)?, epoch, base_sequence })
    }

    fn compressed_body(&self, batch: &Batch) -> Bytes {
        let template = self.plan.pool.template(batch.template);
        let build = || {
            let mut body = template.body(batch.records).to_vec();
            self.fill_in_records(batch, &mut body);
            Bytes::from(compress(self.plan.pool.codec, &body))
        };
        match &template.compressed {
            Some(body) if batch.records == template.record_count() => body.clone(),
            _ if self.run_id.is_some() => build(),
            _ => {
                let key = (batch.template, batch.records, self.plan.keys.is_some().then_some(batch.partition));
                self.cache.borrow_mut().get_or_insert(key, build)
            }
        }
    }

    /// Writes the keys and the stamps into a copy of the batch's template.
    fn fill_in_records(&self, batch: &Batch, body: &mut [u8]) {
        let records = &self.plan.pool.template(batch.template).records[..batch.records.into_usize()];
        if let Some(keys) = &self.plan.keys {
            for (record, key) in records.iter().zip(keys.keys_from(batch.partition, batch.sequence)) {
                body[record.key()].copy_from_slice(&key);
            }
        }
        let Some(run_id) = self.run_id else { return };
        for (record, sequence) in records.iter().zip(batch.sequence..) {
            let value = record.value();
            let (before, rest) = body.split_at_mut(value.start);
            let key: &[u8] = if self.plan.keys.is_some() { &before[record.key()] } else { &[] };
            let stamp = Stamp { run_id, producer: self.identity.index, sequence };
            stamp.write(batch.partition, key, &mut rest[..value.len()]);
        }
    }
}
