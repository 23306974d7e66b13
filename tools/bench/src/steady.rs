//! Generates a constant produce rate, like the aggregate of many producers, at little CPU cost to the machine under
//! test.
//!
//! It sends the same batch on a fixed schedule over one connection with `acks=1`. After a slow response, it sends
//! without delay until it has caught up with the schedule.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::cold::Throughput;
use crate::end_to_end::{letters, produce_request, send};
use crate::error::BenchError;
use crate::wire::{Client, Leader};

/// The record size used in the KIP-1176 benchmark.
const RECORD_BYTES: usize = 2_000;
/// The number of records that fit in Kafka's default `batch.size`.
const BATCH_RECORDS: usize = 8;
const BATCH_BYTES: usize = BATCH_RECORDS * RECORD_BYTES;

/// Produces `rate_mb` MB/s of record values to a single-partition topic until `stop` is set. `rate_mb` must be at least
/// 1.
///
/// # Errors
/// Fails on a connection error or if a produce request returns an error code.
pub fn produce(leader: Leader, topic: &str, rate_mb: u32, stop: &AtomicBool) -> Result<Throughput, BenchError> {
    let mut client = Client::connect(leader.address)?;
    client.wait_for_leadership(topic)?;
    let request = produce_request(topic, &[&letters(RECORD_BYTES)[..]; BATCH_RECORDS], 1);
    // 1 MB/s is one byte per microsecond.
    let interval = Duration::from_micros(u64::try_from(BATCH_BYTES).expect("usize fits u64")) / rate_mb;
    let started = Instant::now();
    let (mut due, mut bytes) = (started, 0);
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        send(&mut client, &request)?;
        due += interval;
        bytes += BATCH_BYTES;
    }
    Ok(Throughput { bytes, elapsed: started.elapsed() })
}
