//! Measures produce-to-consume latency with one producer and one consumer, each on its own thread and connection.
//!
//! Records are paced so that they do not overlap. Each is sent when it is due and the previous one has been
//! acknowledged, and its latency is measured from its actual send time.

use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, headers};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::error::BenchError;
use crate::wire::{Client, Leader, resolve_address};

const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES_MAX: i32 = 1 << 20;
/// A record that has not been consumed within this time counts as lost.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The replica that the consumer fetches from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadAt {
    Leader,
    /// The preferred read replica for a consumer whose `client.rack` matches the follower's rack (KIP-392).
    Follower,
}

/// The parameters of one latency run.
#[derive(Clone, Copy, Debug)]
pub struct LatencyConfig {
    /// The number of warm-up records, which are not measured.
    pub warm_up: usize,
    /// The number of measured records.
    pub records: usize,
    pub record_bytes: usize,
    /// The interval between sends.
    pub interval: Duration,
    /// The `acks` value of the produce requests: 1 or -1.
    pub acks: i16,
    pub read_at: ReadAt,
}

/// The latencies of the measured records, in send order.
#[derive(Debug)]
pub struct Latencies {
    /// The time from send to the produce response.
    pub acknowledged: Vec<Duration>,
    /// The time from send to receipt by the consumer.
    pub consumed: Vec<Duration>,
}

/// Runs the benchmark on `topic`, which must be empty.
///
/// # Errors
/// Fails on a connection or broker error, or if a record gets an unexpected offset or never arrives.
pub fn run(leader: Leader, topic: &str, config: LatencyConfig) -> Result<Latencies, BenchError> {
    let total = config.warm_up + config.records;
    let mut producer = Client::connect(leader.address)?;
    producer.wait_for_leadership(topic)?;
    let mut consumer = match config.read_at {
        ReadAt::Leader => Client::connect(leader.address)?,
        ReadAt::Follower => connect_to_follower(leader, topic)?,
    };
    let consumed_topic = topic.to_owned();
    let arrivals = thread::spawn(move || consume(&mut consumer, &consumed_topic, total));
    let sent = produce(&mut producer, topic, config, total)?;
    let arrived = arrivals.join().map_err(|_| BenchError::new("the consumer's thread panicked"))??;
    let counted = || sent.iter().zip(&arrived).skip(config.warm_up);
    Ok(Latencies {
        acknowledged: counted().map(|(sent, _)| sent.acknowledged - sent.at).collect(),
        consumed: counted().map(|(sent, arrived)| *arrived - sent.at).collect(),
    })
}

/// Fetches from the leader with the follower's rack and connects to the preferred read replica that it returns.
fn connect_to_follower(leader: Leader, topic: &str) -> Result<Client, BenchError> {
    let mut client = Client::connect(leader.address)?;
    let metadata = client.topic_metadata(topic)?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    let follows = |node: i32| node != leader.node && partition.is_some_and(|entry| entry.replica_nodes.contains(&node));
    let follower = metadata.brokers.iter().find(|broker| follows(broker.node_id));
    let follower = follower.ok_or_else(|| BenchError::new(format!("{topic} has no follower")))?;
    let request = FetchRequest { rack_id: follower.rack.clone().unwrap_or_default(), ..fetch(topic, 0) };
    let deadline = Instant::now() + ARRIVAL_TIMEOUT;
    while Instant::now() < deadline {
        let fetched = client.call(&request)?;
        let entry = fetched.responses.first().and_then(|topic| topic.partitions.first());
        match entry.map(|entry| (entry.error_code, entry.preferred_read_replica)) {
            Some((0, sent_to)) if sent_to == follower.node_id => {
                return Client::connect(resolve_address(&follower.host, follower.port)?);
            }
            // The leader has not heard from the follower yet, so retry.
            Some((0, _)) => {}
            result => return Err(BenchError::new(format!("rack-aware fetch of {topic} failed: {result:?}"))),
        }
    }
    Err(BenchError::new(format!(
        "the leader of {topic} did not return broker {} as the preferred read replica",
        follower.node_id
    )))
}

struct Sent {
    at: Instant,
    acknowledged: Instant,
}

fn produce(producer: &mut Client, topic: &str, config: LatencyConfig, total: usize) -> Result<Vec<Sent>, BenchError> {
    let value = letters(config.record_bytes);
    let mut sent = Vec::with_capacity(total);
    let begin = Instant::now();
    for number in 0..total {
        let due = begin + config.interval * u32::try_from(number).expect("record count fits in u32");
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let request = produce_request(topic, &[&value], config.acks);
        let at = Instant::now();
        let base = send(producer, &request)?;
        let acknowledged = Instant::now();
        if usize::try_from(base) != Ok(number) {
            return Err(BenchError::new(format!("record {number} got offset {base}")));
        }
        sent.push(Sent { at, acknowledged });
    }
    Ok(sent)
}

/// Sends one batch and returns its base offset.
pub(crate) fn send(producer: &mut Client, request: &ProduceRequest) -> Result<i64, BenchError> {
    let response = producer.call(request)?;
    match response.responses.first().and_then(|topic| topic.partition_responses.first()) {
        Some(entry) if entry.error_code == 0 => Ok(entry.base_offset),
        entry => Err(BenchError::new(format!(
            "produce request failed with error code {}",
            entry.map_or(-1, |entry| entry.error_code)
        ))),
    }
}

pub(crate) fn letters(len: usize) -> Vec<u8> {
    (b'a'..=b'w').cycle().take(len).collect()
}

pub(crate) fn produce_request(topic: &str, values: &[&[u8]], acks: i16) -> ProduceRequest {
    let timestamp_ms = wall_clock_ms();
    let mut batch = BatchBuilder::new(Compression::None);
    for value in values {
        batch.push(NewRecord { timestamp_ms, value: Some(value), ..Default::default() });
    }
    let records: Bytes = batch.build().bytes().clone();
    let partition = PartitionProduceData { index: 0, records: Some(records) };
    let topic = TopicProduceData { name: topic.to_owned(), partition_data: vec![partition], ..Default::default() };
    ProduceRequest { acks, timeout_ms: 30_000, topic_data: vec![topic], ..Default::default() }
}

/// Returns the current time in milliseconds since the Unix epoch, for record timestamps.
#[must_use]
pub fn wall_clock_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).expect("timestamp fits in i64")
}

/// Consumes `total` records and returns the arrival time of each offset.
fn consume(consumer: &mut Client, topic: &str, total: usize) -> Result<Vec<Instant>, BenchError> {
    let mut arrived = Vec::with_capacity(total);
    let mut latest = Instant::now();
    while arrived.len() < total {
        let next = i64::try_from(arrived.len()).expect("record count fits in i64");
        let response = consumer.call(&fetch(topic, next))?;
        let at = Instant::now();
        let fetched = response.responses.first().and_then(|topic| topic.partitions.first());
        let error = fetched.map_or(response.error_code, |entry| entry.error_code);
        if error != 0 {
            return Err(BenchError::new(format!("fetch at {next}: error {error}")));
        }
        let records = fetched.and_then(|entry| entry.records.clone()).unwrap_or_default();
        let mut batches = headers(&records);
        let last = batches.by_ref().last().map_or(next, |batch| batch.header.next_offset().get());
        for _ in next..last {
            arrived.push(at);
            latest = at;
        }
        if at - latest > ARRIVAL_TIMEOUT {
            return Err(BenchError::new(format!("record {next} did not arrive")));
        }
    }
    Ok(arrived)
}

/// Builds a fetch request for partition 0 with Kafka's default `max.partition.fetch.bytes`.
pub(crate) fn fetch(topic: &str, offset: i64) -> FetchRequest {
    let partition = FetchPartition { fetch_offset: offset, partition_max_bytes: FETCH_BYTES_MAX, ..Default::default() };
    let fetched = FetchTopic { topic: topic.to_owned(), partitions: vec![partition], ..Default::default() };
    FetchRequest {
        max_wait_ms: FETCH_WAIT_MS,
        min_bytes: 1,
        max_bytes: FETCH_BYTES_MAX,
        topics: vec![fetched],
        ..Default::default()
    }
}
