//! From a record's send to its arrival at a consumer: one producer and one consumer of our own over plain sockets, paced so that
//! every record stands alone.
//!
//! Two threads, two connections. A record is sent when its time has come and the one before it is acknowledged; each
//! latency counts from the moment of its own send.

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
/// A record that is not there by then is lost.
const ARRIVES_WITHIN: Duration = Duration::from_secs(30);

/// Where the consumer reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadAt {
    Leader,
    /// Where the leader sends a consumer in the follower's zone (`client.rack`, KIP-392).
    Follower,
}

/// One run.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Sent before those that count.
    pub warm_up: usize,
    /// Records that count.
    pub records: usize,
    pub record_bytes: usize,
    /// From one send to the next.
    pub every: Duration,
    /// 1 or -1, as on the wire.
    pub acks: i16,
    pub read_at: ReadAt,
}

/// Latencies of the records that count, in the order in which they were sent.
#[derive(Debug)]
pub struct Latencies {
    /// To the producer's answer.
    pub acknowledged: Vec<Duration>,
    /// To the consumer.
    pub consumed: Vec<Duration>,
}

/// Runs to the end; the topic must be empty.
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

/// Asks the leader from the follower's zone, and goes where it says.
fn at_follower(leader: Leader, topic: &str) -> Result<Client, Failure> {
    let mut client = Client::connect(leader.address)?;
    let metadata = client.metadata_of(topic)?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    let follows = |node: i32| node != leader.node && partition.is_some_and(|row| row.replica_nodes.contains(&node));
    let follower = metadata.brokers.iter().find(|broker| follows(broker.node_id));
    let follower = follower.ok_or_else(|| Failure::new(format!("nobody follows {topic}")))?;
    let request = FetchRequest { rack_id: follower.rack.clone().unwrap_or_default(), ..fetch(topic, 0) };
    let deadline = Instant::now() + ARRIVES_WITHIN;
    while Instant::now() < deadline {
        let answer = client.ask(&request)?;
        let row = answer.responses.first().and_then(|topic| topic.partitions.first());
        match row.map(|row| (row.error_code, row.preferred_read_replica)) {
            Some((0, sent_to)) if sent_to == follower.node_id => {
                return Client::connect(address_of(&follower.host, follower.port)?);
            }
            // It has not heard of the follower yet.
            Some((0, _)) => {}
            refused => return Err(Failure::new(format!("fetch of {topic} with a rack: {refused:?}"))),
        }
    }
    Err(Failure::new(format!("the leader of {topic} sends nobody to broker {}", follower.node_id)))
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
        let due = begin + pace.every * u32::try_from(number).expect("few records");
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

/// Sends one batch, and gives its offset.
pub(crate) fn send(producer: &mut Client, request: &ProduceRequest) -> Result<i64, Failure> {
    let response = producer.ask(request)?;
    match response.responses.first().and_then(|topic| topic.partition_responses.first()) {
        Some(row) if row.error_code == 0 => Ok(row.base_offset),
        row => Err(Failure::new(format!("a batch was refused with error {}", row.map_or(-1, |row| row.error_code)))),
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

/// For timestamps of records.
#[must_use]
pub fn wall_clock_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).expect("the year is below 292 million")
}

/// When each offset below `total` arrived.
fn consume(consumer: &mut Client, topic: &str, total: usize) -> Result<Vec<Instant>, Failure> {
    let mut arrived = Vec::with_capacity(total);
    let mut latest = Instant::now();
    while arrived.len() < total {
        let next = i64::try_from(arrived.len()).expect("few records");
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

/// What a consumer with Kafka's `max.partition.fetch.bytes` asks for.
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
