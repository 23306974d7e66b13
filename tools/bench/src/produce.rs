//! The `produce` command, which writes batches to a topic over several connections with one request in flight on each.
//!
//! Use it to create test data or to compare cluster configurations. To measure a pipelining client, use
//! `kafka-producer-perf-test`, which works with Sakia unchanged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use sakia_bench::end_to_end::wall_clock_ms;
use sakia_bench::error::BenchError;
use sakia_bench::wire::Client;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::BootstrapArgs;
use crate::latency::{ACKS, format_percentiles, parse_acks};
use crate::logs::{self, PartitionLog};

const TIMEOUT_MS: i32 = 30_000;

/// Arguments of `produce`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    brokers: BootstrapArgs,
    /// Existing topic to write to
    topic: String,
    /// Total number of records
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    records: u64,
    /// Size of each record in bytes
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=900_000))]
    record_bytes: u32,
    /// Records per batch; each request carries one batch
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    batch_records: u64,
    /// Number of connections; each writes to one partition
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    connections: u16,
    /// Producer `acks` setting
    #[arg(long, default_value = "all", value_parser = ACKS)]
    acks: String,
}

/// Runs the command and prints throughput and latency.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let logs = logs::describe_topic(&mut arguments.brokers.connect()?, &arguments.topic)?;
    let left = AtomicU64::new(arguments.records);
    let started = Instant::now();
    let mut latencies = thread::scope(|scope| {
        let of_connections = logs.iter().cycle().take(usize::from(arguments.connections));
        let left = &left;
        let writers: Vec<_> = of_connections.map(|log| scope.spawn(move || write(arguments, log, left))).collect();
        let mut all = Vec::new();
        for writer in writers {
            all.extend(writer.join().expect("a writer does not panic")?);
        }
        Ok::<_, BenchError>(all)
    })?;
    let seconds = started.elapsed().as_secs_f64();
    let thousands = f64::from(u32::try_from(arguments.records / 1000).unwrap_or(u32::MAX));
    println!(
        "{} records of {} bytes in {seconds:.2} s: {:.1} MB/s, {:.1} thousand records/s",
        arguments.records,
        arguments.record_bytes,
        thousands * f64::from(arguments.record_bytes) / 1000.0 / seconds,
        thousands / seconds
    );
    println!("{} requests acknowledged: {}", latencies.len(), format_percentiles(&mut latencies));
    Ok(())
}

/// Sends batches until no records remain, and returns the latency of each request.
fn write(arguments: &Arguments, log: &PartitionLog, left: &AtomicU64) -> Result<Vec<Duration>, BenchError> {
    let mut client = Client::connect(log.leader)?;
    let mut latencies = Vec::new();
    let take = |left: u64| (left > 0).then(|| left.saturating_sub(arguments.batch_records));
    while let Ok(before) = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take) {
        let records = batch(before, before.min(arguments.batch_records), arguments.record_bytes);
        let partition = PartitionProduceData { index: log.key.partition.get(), records: Some(records) };
        let topic = TopicProduceData { name: log.topic.clone(), partition_data: vec![partition], ..Default::default() };
        let acks = parse_acks(&arguments.acks);
        let request = ProduceRequest { acks, timeout_ms: TIMEOUT_MS, topic_data: vec![topic], ..Default::default() };
        let sent = Instant::now();
        let response = client.call(&request)?;
        latencies.push(sent.elapsed());
        let entry = response.responses.first().and_then(|topic| topic.partition_responses.first());
        match entry.map(|entry| ErrorCode::from_wire(entry.error_code)) {
            Some(ErrorCode::None) => {}
            error => return Err(BenchError::new(format!("{}-{}: {error:?}", log.topic, log.key.partition))),
        }
    }
    Ok(latencies)
}

/// Builds a batch of distinct pseudorandom records that compress to about half their size.
fn batch(seed: u64, records: u64, record_bytes: u32) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut letter = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        b'a' + u8::try_from((state >> 33) % 16).expect("below 16")
    };
    let mut batch = BatchBuilder::new(Compression::None);
    let timestamp_ms = wall_clock_ms();
    for _ in 0..records {
        let value: Vec<u8> = (0..record_bytes).map(|_| letter()).collect();
        batch.push(NewRecord { timestamp_ms, value: Some(&value), ..Default::default() });
    }
    batch.build().bytes().clone()
}
