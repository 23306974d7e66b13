//! Writes a record to a group's dead-letter queue for each one that the group has given up (KIP-1191).
//!
//! The broker produces them like a client, so the queue can be led anywhere. As in Kafka, records are given up without
//! a letter if the queue is not set up correctly or rejects them. A queue that is only unavailable is waited for.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes};
use sakia_coordinator::share::leader::{DeadLetters, LoadId};
use sakia_io::{Backoff, blocking, now, sleep, wall_clock_ms, with_jitter};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, BatchHeader, Compression, HEADER_LEN, Header, NewRecord, for_each_record};
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use tracing::warn;

use super::group::LedGroup;
use super::reads::{DEFAULT_READ_BYTES, partition_read};
use crate::cluster::messages::ControlMessage;
use crate::partition::messages::ReadStatus;

const PRODUCE_VERSION: i16 = 13;
const PRODUCE_TIMEOUT_MS: i32 = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The most that the headers of a letter and its own fields take, apart from the names of its topic and its group.
const LETTER_OVERHEAD_BYTES: usize = 320;

enum Failure {
    /// Another attempt may succeed.
    Unavailable(ErrorCode),
    /// The letters cannot be written, for this reason.
    Rejected(String),
}

impl From<ErrorCode> for Failure {
    fn from(error: ErrorCode) -> Self {
        // This broker has built the batch, so it can only have been corrupted on its way.
        let is_transient = error.is_retriable() || error == ErrorCode::CorruptMessage;
        if is_transient { Self::Unavailable(error) } else { Self::Rejected(error.name().to_owned()) }
    }
}

/// Returns whether the letters are finished, which they are unless this broker has lost the partition.
pub(super) async fn write(group: &LedGroup, id: LoadId, letters: &[DeadLetters]) -> bool {
    let manager = &group.manager;
    let is_leader = || manager.replicas.metadata().leader_of(&id.partition).map(|(_, it)| it) == Some(id.leader_epoch);
    let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
    let mut remaining = letters.to_vec();
    let mut originals = Vec::new();
    while !remaining.is_empty() {
        let (reason, is_skipped) = match write_batch(group, id, &remaining, &mut originals).await {
            Ok((count, end)) => {
                manager.metrics.dead_letters.add(count.into());
                remaining.retain(|letters| letters.offsets.end > end);
                remaining.iter_mut().for_each(|letters| letters.offsets.start = letters.offsets.start.max(end));
                backoff.reset();
                continue;
            }
            Err(Failure::Unavailable(error)) => (error.name().to_owned(), false),
            Err(Failure::Rejected(reason)) => (reason, true),
        };
        if manager.dead_letter_log.record(1, now().as_duration()).is_some() {
            let outcome = if is_skipped { "giving the records up without it" } else { "retrying" };
            warn!(group = ?group.id, partition = %id.partition, reason, "failed to write a dead letter; {outcome}");
        }
        if is_skipped {
            let counts = remaining.iter().map(|it| it.offsets.end.get().abs_diff(it.offsets.start.get()));
            manager.metrics.skipped_dead_letters.add(counts.sum());
            break;
        }
        // No budget counts the originals, so they are not kept while the queue is unavailable.
        originals.clear();
        sleep(with_jitter(backoff.next_delay())).await;
        if !is_leader() {
            return false;
        }
    }
    true
}

/// Writes the first of the letters in one batch. Returns their number, and the offset below which all are written.
///
/// `originals` holds the batches of the source that earlier calls have read. The log is read only when they are used up.
async fn write_batch(
    group: &LedGroup,
    id: LoadId,
    letters: &[DeadLetters],
    originals: &mut Vec<Bytes>,
) -> Result<(u32, Offset), Failure> {
    let replicas = &group.manager.replicas;
    let (target, batch_bytes_max) = find_target(group, id.partition.partition).await?;
    let first = letters[0].offsets.start;
    drop_batches_below(originals, first);
    if originals.is_empty() && group.config().copies_dead_letters {
        *originals = read_originals(group, id, first).await?;
    }
    let batches = originals.clone();
    let topic = replicas.metadata().topic_name(&id.partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let source = LetterSource { topic, partition: id.partition.partition, group_id: group.id.clone(), batches };
    let limits = (batch_bytes_max, replicas.config.max_decompressed_bytes);
    let letters = letters.to_vec();
    let now_ms = wall_clock_ms();
    let (batch, end) = blocking(move || source.build(&letters, limits, now_ms)).await;
    let count = batch.record_count();

    let leader = replicas.metadata().leader_of(&target).map(|(leader, _)| leader);
    let client = leader.and_then(|leader| group.manager.dead_letter_peers.client(replicas, leader));
    let partition =
        PartitionProduceData { index: target.partition.get(), records: Some(batch.build().bytes().clone()) };
    let topic = TopicProduceData { name: String::new(), topic_id: target.topic_id, partition_data: vec![partition] };
    let request =
        ProduceRequest { transactional_id: None, acks: -1, timeout_ms: PRODUCE_TIMEOUT_MS, topic_data: vec![topic] };
    let response = client.ok_or(ErrorCode::LeaderNotAvailable)?.call(&request, PRODUCE_VERSION, REQUEST_TIMEOUT).await;
    let response = response.map_err(|_| ErrorCode::NetworkException)?;
    let entry = response.responses.first().and_then(|topic| topic.partition_responses.first());
    match entry.map_or(ErrorCode::UnknownServerError, |entry| ErrorCode::from_wire(entry.error_code)) {
        ErrorCode::None => Ok((count, end)),
        error => Err(error.into()),
    }
}

/// Returns the partition of the queue for a partition of the source, and the largest batch that it accepts.
async fn find_target(group: &LedGroup, source: PartitionIndex) -> Result<(TopicIdPartition, usize), Failure> {
    let replicas = &group.manager.replicas;
    let reject = |reason: String| Err(Failure::Rejected(reason));
    let Some(name) = group.config().dead_letter_topic.clone() else {
        return reject("the group no longer has errors.deadletterqueue.topic.name".to_owned());
    };
    let shares = replicas.current_config().shares.clone();
    if !name.starts_with(&shares.dead_letter_prefix) {
        return reject(format!("{name:?} lacks errors.deadletterqueue.topic.name.prefix"));
    }
    let find = || replicas.with_image(|image| image.topic_named(&name).cloned());
    if find().is_none() {
        if !shares.creates_dead_letter_topics {
            return reject(format!("topic {name:?} does not exist"));
        }
        let topics = vec![creatable_queue(&name)];
        let results = replicas.control.request(|reply| ControlMessage::CreateTopics { topics, requester: None, reply });
        if let Some((_, error)) = results.await.into_iter().flatten().find(|(_, error)| *error != ErrorCode::None) {
            return Err(error.into());
        }
    }
    let topic = find().ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let config = replicas.metadata().topic_config(&topic);
    if !config.is_dead_letter_queue {
        return reject(format!("topic {name} lacks errors.deadletterqueue.group.enable=true"));
    }
    let key = topic.keys().nth(source.index() % topic.partitions.len()).expect("the index is below the count");
    Ok((key, config.max_batch_bytes))
}

fn creatable_queue(name: &str) -> CreatableTopic {
    let configs = [("errors.deadletterqueue.group.enable", "true"), ("message.timestamp.type", "CreateTime")];
    let configs = configs.map(|(name, value)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) });
    let name = name.to_owned();
    CreatableTopic { name, num_partitions: -1, replication_factor: -1, configs: configs.into(), ..Default::default() }
}

/// Returns batches from `from` on, or none if the records are gone or unreadable.
async fn read_originals(group: &LedGroup, id: LoadId, from: Offset) -> Result<Vec<Bytes>, Failure> {
    let read = [partition_read(0, id, from, DEFAULT_READ_BYTES)];
    let mut results = group.reader.read_logs(&group.manager, &read, Isolation::ReadUncommitted, None).await;
    let result = results.pop().expect("each read has a result");
    match (result.data.error, result.status) {
        (ErrorCode::None, ReadStatus::RemotePending) => Err(Failure::Unavailable(ErrorCode::ReplicaNotAvailable)),
        (ErrorCode::None | ErrorCode::OffsetOutOfRange | ErrorCode::CorruptMessage, _) => Ok(result.data.records),
        (error, _) => Err(Failure::Unavailable(error)),
    }
}

/// Removes the batches that end at or below `offset`. Each buffer holds whole batches.
fn drop_batches_below(buffers: &mut Vec<Bytes>, offset: Offset) {
    buffers.retain_mut(|bytes| {
        while let Ok(header) = BatchHeader::parse(bytes) {
            if header.next_offset() > offset {
                return true;
            }
            bytes.advance(header.len);
        }
        false
    });
}

/// The key and the value of a record.
type Payload = [Option<Vec<u8>>; 2];

/// Where letters come from.
struct LetterSource {
    topic: String,
    partition: PartitionIndex,
    group_id: String,
    /// The batches from the first letter on, or none if their records are not copied.
    batches: Vec<Bytes>,
}

impl LetterSource {
    /// Returns a batch with at least one letter, and the offset below which it has them all. A record that is too
    /// large for the queue gets a letter without its key and its value.
    fn build(
        &self,
        letters: &[DeadLetters],
        (batch_bytes_max, decompressed_bytes_max): (usize, usize),
        now_ms: i64,
    ) -> (BatchBuilder, Offset) {
        let overhead = LETTER_OVERHEAD_BYTES + self.topic.len() + self.group_id.len();
        let capacity = batch_bytes_max.saturating_sub(HEADER_LEN);
        let (mut payloads, read_end) =
            self.payloads(letters, capacity.saturating_sub(overhead), decompressed_bytes_max);
        let mut batch = BatchBuilder::new(Compression::None);
        let mut end = letters[0].offsets.start;
        for letter in letters {
            for offset in offsets(&letter.offsets) {
                let [key, value] = payloads.remove(&offset).unwrap_or_default();
                let bytes = overhead + key.iter().chain(&value).map(Vec::len).sum::<usize>();
                let fits = batch.records_len() + bytes <= capacity && read_end.is_none_or(|end| offset < end);
                if !fits && batch.record_count() > 0 {
                    return (batch, end);
                }
                let texts = self.header_texts(letter, offset);
                let headers =
                    texts.each_ref().map(|(key, it)| Header { key: key.as_bytes(), value: Some(it.as_bytes()) });
                let record =
                    NewRecord { timestamp_ms: now_ms, key: key.as_deref(), value: value.as_deref(), headers: &headers };
                batch.push(record);
                end = Offset::new(offset.get() + 1);
            }
        }
        (batch, end)
    }

    /// Returns the payloads of up to `bytes_max` that the letters refer to, and the offset up to which it has looked.
    /// It stops after the source batch with which they fill a batch of the queue.
    fn payloads(
        &self,
        letters: &[DeadLetters],
        bytes_max: usize,
        decompressed_bytes_max: usize,
    ) -> (BTreeMap<Offset, Payload>, Option<Offset>) {
        let is_wanted = |offset: Offset| {
            let letter = letters.get(letters.partition_point(|it| it.offsets.end <= offset));
            letter.is_some_and(|it| it.offsets.contains(&offset))
        };
        let mut payloads = BTreeMap::new();
        let mut total_bytes = 0;
        let mut end = None;
        for mut bytes in self.batches.iter().map(Bytes::as_ref) {
            while let Some(header) = BatchHeader::parse(bytes).ok().filter(|_| total_bytes <= bytes_max) {
                // The letters of records that cannot be decoded have only their headers.
                let _ = for_each_record(&bytes[..header.len], decompressed_bytes_max, |placed| {
                    let payload = [placed.record.key, placed.record.value];
                    let len: usize = payload.iter().flatten().map(|part| part.len()).sum();
                    if is_wanted(placed.offset) && len <= bytes_max {
                        total_bytes += len;
                        payloads.insert(placed.offset, payload.map(|part| part.map(<[u8]>::to_vec)));
                    }
                });
                end = Some(header.next_offset());
                bytes = &bytes[header.len..];
            }
        }
        (payloads, end)
    }

    fn header_texts(&self, letter: &DeadLetters, offset: Offset) -> [(&'static str, String); 6] {
        let message = if letter.is_rejected {
            "Offset rejected by client."
        } else {
            "Offset delivery count exceeded the threshold."
        };
        [
            ("__dlq.errors.topic", self.topic.clone()),
            ("__dlq.errors.partition", self.partition.to_string()),
            ("__dlq.errors.offset", offset.to_string()),
            ("__dlq.errors.group", self.group_id.clone()),
            ("__dlq.errors.delivery.count", letter.delivery_count.to_string()),
            ("__dlq.errors.message", message.to_owned()),
        ]
    }
}

fn offsets(range: &Range<Offset>) -> impl Iterator<Item = Offset> {
    (range.start.get()..range.end.get()).map(Offset::new)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::TimestampSource;
    use sakia_protocol::ids::LeaderEpoch;

    use super::*;

    /// Returns a batch with one record for each length, from offset 0 on.
    fn source_batches(value_lengths: &[usize]) -> Vec<Bytes> {
        let batch = |(offset, len): (i64, &usize)| {
            let mut batch = BatchBuilder::new(Compression::Lz4);
            batch.push(NewRecord { timestamp_ms: 1, key: None, value: Some(&vec![7; *len]), headers: &[] });
            batch.build().place(Offset::new(offset), LeaderEpoch::new(0), TimestampSource::FromRecords).to_bytes()
        };
        (0..).zip(value_lengths).map(batch).collect()
    }

    /// Returns the offset in the source and the length of the value of each letter in the first batch, and its end.
    fn build(value_lengths: &[usize], letters: &[Range<i64>], bytes_max: usize) -> (Vec<(i64, Option<usize>)>, i64) {
        let batches = source_batches(value_lengths);
        let source =
            LetterSource { topic: "jobs".into(), partition: PartitionIndex::new(0), group_id: "g".into(), batches };
        let letter = |it: &Range<i64>| DeadLetters {
            offsets: Offset::new(it.start)..Offset::new(it.end),
            delivery_count: 1,
            is_rejected: true,
        };
        let (batch, end) = source.build(&Vec::from_iter(letters.iter().map(letter)), (bytes_max, 1 << 20), 5);
        let batch = batch.build();
        assert!(batch.len() <= bytes_max);
        let mut written = Vec::new();
        for_each_record(batch.bytes(), 1 << 20, |placed| {
            let header = placed.record.headers.into_iter().nth(2).unwrap();
            let offset = str::from_utf8(header.value.unwrap()).unwrap().parse().unwrap();
            written.push((offset, placed.record.value.map(<[u8]>::len)));
        })
        .unwrap();
        (written, end.get())
    }

    #[test]
    fn batch_ends_where_the_queue_or_the_read_has_no_more_space() {
        assert_eq!(build(&[1, 2, 3, 4], &[0..1, 2..4], 9000), (vec![(0, Some(1)), (2, Some(3)), (3, Some(4))], 4));
        assert_eq!(build(&[3000, 3000, 3000], &[0..2, 2..3], 7000), (vec![(0, Some(3000)), (1, Some(3000))], 2));
        assert_eq!(build(&[1, 2], &[1..3, 5..6], 9000), (vec![(1, Some(2))], 2));
    }

    #[test]
    fn originals_are_kept_from_the_batch_of_the_next_letter() {
        let batches = source_batches(&[1, 2, 3, 4]);
        for offset in 0..=4 {
            let mut buffers = vec![batches[..3].concat().into(), batches[3].clone()];
            drop_batches_below(&mut buffers, Offset::new(offset));
            assert_eq!(buffers.concat(), batches[usize::try_from(offset).unwrap()..].concat());
            assert_eq!(buffers.is_empty(), offset == 4);
        }
    }

    #[test]
    fn letter_has_only_headers_if_its_record_is_too_large_or_not_copied() {
        assert_eq!(build(&[5000, 2], &[0..1, 1..2], 2000), (vec![(0, None), (1, Some(2))], 2));
        assert_eq!(build(&[], &[3..4, 9..10], 2000), (vec![(3, None), (9, None)], 10));
    }
}
