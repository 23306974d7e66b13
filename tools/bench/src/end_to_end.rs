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

use crate::failure::Failure;
use crate::wire::{Client, Leader, address_of};

const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES_MAX: i32 = 1 << 20;
/// A record that has not been consumed within this time counts as lost.
const ARRIVES_WITHIN: Duration = Duration::from_secs(30);

/// The replica that the consumer fetches from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadAt {
    Leader,
    /// The preferred read replica for a consumer whose `client.rack` matches the follower's rack (KIP-392).
    Follower,
}

/// The parameters of one latency run.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The number of warm-up records, which are not measured.
    pub warm_up: usize,
    /// The number of measured records.
    pub records: usize,
    pub record_bytes: usize,
    /// The interval between sends.
    pub every: Duration,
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
pub fn run(leader: Leader, topic: &str, pace: Pace) -> Result<Latencies, Failure> {
    let total = pace.warm_up + pace.records;
    let mut producer = Client::connect(leader.address)?;
    producer.wait_for_leadership(topic)?;
    let mut consumer = match pace.read_at {
        ReadAt::Leader => Client::connect(leader.address)?,
        ReadAt::Follower => at_follower(leader, topic)?,
    };
    let consumed_topic = topic.to_owned();
    let arrivals = thread::spawn(move || consume(&mut consumer, &consumed_topic, total));
    let sent = produce(&mut producer, topic, pace, total)?;
    let arrived = arrivals.join().map_err(|_| Failure::new("the consumer's thread panicked"))??;
    let counted = || sent.iter().zip(&arrived).skip(pace.warm_up);
    Ok(Latencies {
        acknowledged: counted().map(|(sent, _)| sent.acknowledged - sent.at).collect(),
        consumed: counted().map(|(sent, arrived)| *arrived - sent.at).collect(),
    })
}

/// Fetches from the leader with the follower's rack and connects to the preferred read replica that it returns.
fn at_follower(leader: Leader, topic: &str) -> Result<Client, Failure> {
    let mut client = Client::connect(leader.address)?;
    let metadata = client.metadata_of(topic)?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    let follows = |node: i32| node != leader.node && partition.is_some_and(|row| row.replica_nodes.contains(&node));
    let follower = metadata.brokers.iter().find(|broker| follows(broker.node_id));
    let follower = follower.ok_or_else(|| Failure::new(format!("{topic} has no follower")))?;
    let request = FetchRequest { rack_id: follower.rack.clone().unwrap_or_default(), ..fetch(topic, 0) };
    let deadline = Instant::now() + ARRIVES_WITHIN;
    while Instant::now() < deadline {
        let answer = client.ask(&request)?;
        let row = answer.responses.first().and_then(|topic| topic.partitions.first());
        match row.map(|row| (row.error_code, row.preferred_read_replica)) {
            Some((0, sent_to)) if sent_to == follower.node_id => {
                return Client::connect(address_of(&follower.host, follower.port)?);
            }
            // The leader has not heard from the follower yet, so retry.
            Some((0, _)) => {}
            result => return Err(Failure::new(format!("rack-aware fetch of {topic} failed: {result:?}"))),
        }
    }
    Err(Failure::new(format!(
        "the leader of {topic} did not return broker {} as the preferred read replica",
        follower.node_id
    )))
}

struct Sent {
    at: Instant,
    acknowledged: Instant,
}

fn produce(producer: &mut Client, topic: &str, pace: Pace, total: usize) -> Result<Vec<Sent>, Failure> {
    let value = letters(pace.record_bytes);
    let mut sent = Vec::with_capacity(total);
    let begin = Instant::now();
    for number in 0..total {
        let due = begin + pace.every * u32::try_from(number).expect("record count fits in u32");
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let request = request_of(topic, &[&value], pace.acks);
        let at = Instant::now();
        let base = send(producer, &request)?;
        let acknowledged = Instant::now();
        if usize::try_from(base) != Ok(number) {
            return Err(Failure::new(format!("record {number} got offset {base}")));
        }
        sent.push(Sent { at, acknowledged });
    }
    Ok(sent)
}

/// Sends one batch and returns its base offset.
pub(crate) fn send(producer: &mut Client, request: &ProduceRequest) -> Result<i64, Failure> {
    let response = producer.ask(request)?;
    match response.responses.first().and_then(|topic| topic.partition_responses.first()) {
        Some(row) if row.error_code == 0 => Ok(row.base_offset),
        row => Err(Failure::new(format!(
            "produce request failed with error code {}",
            row.map_or(-1, |row| row.error_code)
        ))),
    }
}

pub(crate) fn letters(len: usize) -> Vec<u8> {
    (b'a'..=b'w').cycle().take(len).collect()
}

pub(crate) fn request_of(topic: &str, values: &[&[u8]], acks: i16) -> ProduceRequest {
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
fn consume(consumer: &mut Client, topic: &str, total: usize) -> Result<Vec<Instant>, Failure> {
    let mut arrived = Vec::with_capacity(total);
    let mut latest = Instant::now();
    while arrived.len() < total {
        let next = i64::try_from(arrived.len()).expect("record count fits in i64");
        let response = consumer.ask(&fetch(topic, next))?;
        let at = Instant::now();
        let answer = response.responses.first().and_then(|topic| topic.partitions.first());
        let error = answer.map_or(response.error_code, |row| row.error_code);
        if error != 0 {
            return Err(Failure::new(format!("fetch at {next}: error {error}")));
        }
        let records = answer.and_then(|row| row.records.clone()).unwrap_or_default();
        let mut batches = headers(&records);
        let last = batches.by_ref().last().map_or(next, |batch| batch.header.next_offset().get());
        for _ in next..last {
            arrived.push(at);
            latest = at;
        }
        if at - latest > ARRIVES_WITHIN {
            return Err(Failure::new(format!("record {next} did not arrive")));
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
