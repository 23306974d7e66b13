//! A producer for one topic.
//!
//! The producer collects records until a batch is full or the caller flushes. It then sends one batch per partition and
//! waits for all of them, so a partition never has two batches in flight and records cannot be reordered. With
//! [`Acks::All`], a retry repeats the producer ID and the sequence number, and the leader discards a duplicate.

mod partitioner;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::slice;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, HEADER_LEN, Header, NewRecord};
use sakia_protocol::messages::init_producer_id::InitProducerIdRequest;
use sakia_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use sakia_protocol::transaction::TxnProducer;

use crate::admin::BROKER_TIMEOUT_MS;
use crate::{
    Acks, Client, ClientError, ClusterClient, PartitionResponses, TopicPartition, check, group_by_topic,
    partition_name, secure_random,
};

/// The maximum uncompressed size of a batch with several records. It is below the default of `max.message.bytes`.
const BATCH_BYTES_MAX: usize = 1_000_000;

/// The maximum size of the pending records of all partitions, unless there is only one record.
const PENDING_BYTES_MAX: usize = 8 << 20;

/// Upper bounds for the lengths and deltas that the batch format adds to a record and to a header.
const RECORD_OVERHEAD_BYTES: usize = 36;
const HEADER_OVERHEAD_BYTES: usize = 10;

/// How often the producer checks whether the topic has more partitions.
const METADATA_AGE_MAX: Duration = Duration::from_secs(60);

const SIZE_CONFIG: &str = "max.message.bytes";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerRecord {
    /// The partition, or `None` to choose it by the key. Records without a key stay together for one batch.
    pub partition: Option<i32>,
    /// The timestamp in milliseconds, or -1 for none.
    pub timestamp_ms: i64,
    pub key: Option<Vec<u8>>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The keys and the nullable values of the headers.
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl ProducerRecord {
    /// Returns an upper bound for the uncompressed size of the record in a batch.
    fn size(&self) -> usize {
        let len = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter().map(|(key, value)| HEADER_OVERHEAD_BYTES + key.len() + len(value));
        RECORD_OVERHEAD_BYTES + len(&self.key) + len(&self.value) + headers.sum::<usize>()
    }
}

/// The records that have been written to a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WrittenRecords {
    pub count: u64,
    /// The offsets of the first and the last record, or `None` if the leader has reported no offset.
    pub offsets: Option<(i64, i64)>,
}

/// What has become of the records after a failure. Records are identified by the ids given to [`Producer::send`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnwrittenRecords {
    /// The highest id that has been written or may have been written. No record with a higher id has been written.
    pub last_id: Option<u64>,
    /// The ids below `last_id` that have not been written, in order.
    pub rejected: Vec<u64>,
    /// The ids that were sent but not acknowledged, and may have been written, in order.
    pub unacknowledged: Vec<u64>,
}

#[derive(Debug, Default)]
struct PartitionQueue {
    /// The pending records and their ids.
    records: Vec<(u64, ProducerRecord)>,
    bytes: usize,
    next_sequence: i32,
    /// The number of records at the front that may have been written by a batch that has failed.
    unacknowledged: usize,
}

/// An encoded batch, which consists of the first `count` records of a queue.
struct Batch {
    bytes: Bytes,
    count: usize,
    /// The number of attempts that the leader has not definitely rejected.
    open_attempts: AtomicU32,
}

enum BatchOutcome {
    Written {
        base_offset: Option<i64>,
    },
    /// The batch is too large but can be split.
    TooLarge,
}

/// Writes records to one topic, in order within each partition. After an error, it must not be used to send again.
#[derive(Debug)]
pub struct Producer {
    cluster: ClusterClient,
    topic: String,
    acks: Acks,
    compression: Compression,
    identity: Option<TxnProducer>,
    /// The topic's `max.message.bytes`, if the user may read it.
    message_bytes_max: Option<usize>,
    batch_bytes_max: usize,
    partition_count: i32,
    refreshed_at: Instant,
    /// The partition for records without a key.
    sticky_partition: i32,
    queues: BTreeMap<i32, PartitionQueue>,
    pending_bytes: usize,
    written: BTreeMap<i32, WrittenRecords>,
    last_written_id: Option<u64>,
}

impl Producer {
    /// Looks up the topic, and obtains a producer ID if `acks` is [`Acks::All`].
    ///
    /// # Errors
    /// Fails if the topic does not exist or may not be described, or if a required producer ID cannot be obtained.
    pub fn new(
        mut cluster: ClusterClient,
        topic: &str,
        acks: Acks,
        compression: Compression,
    ) -> Result<Self, ClientError> {
        let last = cluster.partitions(&[topic.to_owned()])?.pop_last();
        let (_, last) = last.ok_or_else(|| ClientError::InvalidResponse(format!("topic {topic} has no partitions")))?;
        // Producers often lack the permission for this. Batches are then split when the leader rejects them.
        let configs = cluster.on_any_broker(|client| client.topic_configs(topic, &[SIZE_CONFIG])).unwrap_or_default();
        let message_bytes_max = configs.get(SIZE_CONFIG).and_then(|value| value.parse::<usize>().ok());
        let identity = if acks == Acks::All { Some(cluster.init_producer_id()?) } else { None };
        let mut producer = Self {
            cluster,
            topic: topic.to_owned(),
            acks,
            compression,
            identity,
            message_bytes_max,
            batch_bytes_max: message_bytes_max.unwrap_or(usize::MAX).min(BATCH_BYTES_MAX).saturating_sub(HEADER_LEN),
            partition_count: last + 1,
            refreshed_at: Instant::now(),
            sticky_partition: i32::from(u16::from_be_bytes(secure_random())),
            queues: BTreeMap::new(),
            pending_bytes: 0,
            written: BTreeMap::new(),
            last_written_id: None,
        };
        producer.advance_sticky_partition();
        Ok(producer)
    }

    /// Adds a record, after writing the pending ones if it does not fit. `id` must increase from record to record.
    ///
    /// # Errors
    /// Fails like [`Self::flush`], or like [`Self::check_partition`] after writing the pending records.
    pub fn send(&mut self, id: u64, record: ProducerRecord) -> Result<(), ClientError> {
        if self.pending_bytes == 0 && self.refreshed_at.elapsed() >= METADATA_AGE_MAX {
            let last = self.cluster.try_partitions(slice::from_ref(&self.topic))?.pop_last();
            self.partition_count = last.map_or(self.partition_count, |(_, last)| last + 1);
            self.refreshed_at = Instant::now();
        }
        let by_key = || Some(partitioner::partition_for_key(record.key.as_deref()?, self.partition_count));
        let partition = record.partition.or_else(by_key);
        if let Some(Err(error)) = partition.map(|partition| self.check_partition(partition)) {
            self.flush()?;
            return Err(error);
        }
        let size = record.size();
        let queued = self.queues.get(&partition.unwrap_or(self.sticky_partition)).map_or(0, |queue| queue.bytes);
        if queued + size > self.batch_bytes_max || self.pending_bytes + size > PENDING_BYTES_MAX {
            self.flush()?;
        }
        let queue = self.queues.entry(partition.unwrap_or(self.sticky_partition)).or_default();
        queue.records.push((id, record));
        queue.bytes += size;
        self.pending_bytes += size;
        // A record that may be too large is sent alone, so that no later record is written if it is rejected.
        if size > self.batch_bytes_max { self.flush() } else { Ok(()) }
    }

    /// Checks a partition index against the last known partition count.
    ///
    /// # Errors
    /// [`ClientError::InvalidArgument`] unless the topic has this partition.
    pub fn check_partition(&self, partition: i32) -> Result<(), ClientError> {
        if (0..self.partition_count).contains(&partition) {
            return Ok(());
        }
        let topic = &self.topic;
        let last = self.partition_count - 1;
        Err(ClientError::InvalidArgument(format!("topic {topic} has no partition {partition}; its last one is {last}")))
    }

    /// Writes all pending records and waits for their acknowledgement.
    ///
    /// # Errors
    /// Fails if a batch is rejected or cannot be written within the retry timeout. See [`Self::unwritten`].
    pub fn flush(&mut self) -> Result<(), ClientError> {
        if self.pending_bytes == 0 {
            return Ok(());
        }
        while self.pending_bytes > 0 {
            self.send_batches()?;
        }
        self.advance_sticky_partition();
        Ok(())
    }

    /// Returns what has been written to each partition.
    pub fn written(&self) -> &BTreeMap<i32, WrittenRecords> {
        &self.written
    }

    /// Returns the records that a failure has left unwritten.
    pub fn unwritten(&self) -> UnwrittenRecords {
        let mut rejected = Vec::new();
        let mut unacknowledged = Vec::new();
        for queue in self.queues.values() {
            let mut ids = queue.records.iter().map(|(id, _)| *id);
            unacknowledged.extend(ids.by_ref().take(queue.unacknowledged));
            rejected.extend(ids);
        }
        unacknowledged.sort_unstable();
        let last_id = self.last_written_id.max(unacknowledged.last().copied());
        rejected.retain(|id| Some(*id) < last_id);
        rejected.sort_unstable();
        UnwrittenRecords { last_id, rejected, unacknowledged }
    }

    /// Moves on to the next partition that has a leader, if there is one.
    fn advance_sticky_partition(&mut self) {
        for _ in 0..self.partition_count {
            self.sticky_partition = (self.sticky_partition + 1) % self.partition_count;
            if self.cluster.leader(&(self.topic.clone(), self.sticky_partition)).is_ok() {
                break;
            }
        }
    }

    /// Sends one batch to each partition that has pending records.
    fn send_batches(&mut self) -> Result<(), ClientError> {
        let mut batches = BTreeMap::new();
        for (index, queue) in self.queues.iter().filter(|(_, queue)| !queue.records.is_empty()) {
            let partition = (self.topic.clone(), *index);
            let batch = self.encode(queue);
            if batch.count == 1 && self.message_bytes_max.is_some_and(|limit| batch.bytes.len() > limit) {
                return Err(too_large(&partition, &batch, self.message_bytes_max));
            }
            batches.insert(partition, batch);
        }
        let results = self.cluster.on_leaders(&batches, |client, batches| produce(client, batches, self.acks));
        for (partition, batch) in &batches {
            let queue = self.queues.entry(partition.1).or_default();
            match results.values.get(partition) {
                Some(BatchOutcome::Written { base_offset }) => self.complete(partition.1, batch.count, *base_offset),
                Some(BatchOutcome::TooLarge) => {
                    let size: usize = queue.records[..batch.count].iter().map(|(_, record)| record.size()).sum();
                    self.batch_bytes_max = self.batch_bytes_max.min(size / 2);
                }
                None if batch.open_attempts.load(Ordering::Relaxed) > 0 => queue.unacknowledged = batch.count,
                None => {}
            }
        }
        results.complete().map(drop)
    }

    /// Encodes the first record of a queue and as many more as fit.
    fn encode(&self, queue: &PartitionQueue) -> Batch {
        let mut builder = BatchBuilder::new(self.compression);
        if let Some(TxnProducer { id, epoch }) = self.identity {
            builder = builder.producer(BatchProducer { id, epoch, base_sequence: Some(queue.next_sequence) });
        }
        let mut count = 0;
        let mut size = 0;
        for (_, record) in &queue.records {
            size += record.size();
            if count > 0 && size > self.batch_bytes_max {
                break;
            }
            let headers: Vec<_> =
                record.headers.iter().map(|(key, value)| Header { key, value: value.as_deref() }).collect();
            let key = record.key.as_deref();
            let value = record.value.as_deref();
            builder.push(NewRecord { timestamp_ms: record.timestamp_ms, key, value, headers: &headers });
            count += 1;
        }
        Batch { bytes: builder.build().bytes().clone(), count, open_attempts: AtomicU32::new(0) }
    }

    /// Removes the first `count` records from a queue after they have been written.
    fn complete(&mut self, partition: i32, count: usize, base_offset: Option<i64>) {
        let queue = self.queues.entry(partition).or_default();
        let written = self.written.entry(partition).or_default();
        for ((id, record), delta) in queue.records.drain(..count).zip(0_i64..) {
            queue.bytes -= record.size();
            // Sequence numbers wrap around to zero.
            queue.next_sequence = queue.next_sequence.checked_add(1).unwrap_or(0);
            self.pending_bytes -= record.size();
            self.last_written_id = self.last_written_id.max(Some(id));
            written.count += 1;
            if let Some(offset) = base_offset.map(|base| base.saturating_add(delta)) {
                written.offsets = Some((written.offsets.map_or(offset, |(first, _)| first), offset));
            }
        }
        queue.records.shrink_to_fit();
    }
}

impl ClusterClient {
    /// Obtains the ID and the epoch of an idempotent producer.
    ///
    /// # Errors
    /// Fails if the request is rejected, or does not succeed within the retry timeout.
    pub fn init_producer_id(&mut self) -> Result<TxnProducer, ClientError> {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        let response = self.with_retries(|cluster| {
            let response = cluster.on_any_broker(|client| client.call(&request))?;
            check(response.error_code, "producer ID", None).map(|()| response)
        })?;
        TxnProducer::from_wire(response.producer_id, response.producer_epoch)
            .ok_or_else(|| ClientError::InvalidResponse("the broker has assigned an invalid producer ID".to_owned()))
    }
}

fn produce(
    client: &mut Client,
    batches: &[(&TopicPartition, &Batch)],
    acks: Acks,
) -> Result<PartitionResponses<BatchOutcome>, ClientError> {
    let topics = group_by_topic(batches.iter().copied(), |index, batch| {
        batch.open_attempts.fetch_add(1, Ordering::Relaxed);
        PartitionProduceData { index, records: Some(batch.bytes.clone()) }
    });
    let topics = topics.map(|(name, partition_data)| TopicProduceData { name, partition_data, ..Default::default() });
    let request = ProduceRequest {
        transactional_id: None,
        acks: acks.to_wire(),
        timeout_ms: BROKER_TIMEOUT_MS,
        topic_data: topics.collect(),
    };
    if acks == Acks::None {
        client.send_without_response(&request)?;
        let sent = |partition: &TopicPartition| (partition.clone(), Ok(BatchOutcome::Written { base_offset: None }));
        return Ok(batches.iter().map(|(partition, _)| sent(partition)).collect());
    }
    let topics = client.call_with_topic_names(&request)?.responses;
    let rows: BTreeMap<_, _> =
        topics.into_iter().flat_map(|topic| topic.partition_responses).map(|row| (row.index, row)).collect();
    let responses = batches.iter().filter_map(|&(partition, batch)| {
        Some((partition.clone(), outcome(partition, batch, rows.get(&partition.1)?)))
    });
    Ok(responses.collect())
}

fn outcome(
    partition: &TopicPartition,
    batch: &Batch,
    row: &PartitionProduceResponse,
) -> Result<BatchOutcome, ClientError> {
    let code = ErrorCode::from_wire(row.error_code);
    // A leader can return these errors after it has appended the batch.
    let may_be_written = matches!(
        code,
        ErrorCode::RequestTimedOut
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::NotLeaderOrFollower
            | ErrorCode::KafkaStorageError
            | ErrorCode::UnknownServerError
    );
    if !may_be_written {
        batch.open_attempts.fetch_sub(1, Ordering::Relaxed);
    }
    match code {
        ErrorCode::DuplicateSequenceNumber => Ok(BatchOutcome::Written { base_offset: None }),
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge if batch.count > 1 => Ok(BatchOutcome::TooLarge),
        ErrorCode::MessageTooLarge => Err(too_large(partition, batch, None)),
        _ => {
            let of_record = row.record_errors.iter().find_map(|error| error.batch_index_error_message.as_deref());
            check(row.error_code, &partition_name(partition), of_record.or(row.error_message.as_deref()))?;
            Ok(BatchOutcome::Written { base_offset: (row.base_offset >= 0).then_some(row.base_offset) })
        }
    }
}

fn too_large(partition: &TopicPartition, batch: &Batch, limit: Option<usize>) -> ClientError {
    let size = batch.bytes.len();
    let limit = limit.map_or_else(String::new, |limit| format!(" of {limit}"));
    let message = format!("a record needs a batch of {size} bytes, which exceeds the topic's {SIZE_CONFIG}{limit}");
    ClientError::Rejected {
        resource: partition_name(partition),
        code: ErrorCode::MessageTooLarge,
        message: Some(message),
    }
}
