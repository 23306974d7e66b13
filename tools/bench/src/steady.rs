//! A load that comes evenly, as the sum of many producers does, and takes little of the machine that it is measured on.
//!
//! One connection, acks=1, the same batch again and again, each at its own moment. After an answer that was late the next ones follow at
//! once, until the rate is kept again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::cold::Amount;
use crate::end_to_end::{letters, request_of, send};
use crate::failure::Failure;
use crate::wire::{Client, Leader};

/// As in KIP-1176's test.
const RECORD_BYTES: usize = 2_000;
/// What fits Kafka's default `batch.size`.
const BATCH_RECORDS: usize = 8;
const BATCH_BYTES: usize = BATCH_RECORDS * RECORD_BYTES;

/// Writes so many MB of values a second, at least one, to the only partition of a topic until it is told to stop.
pub fn produce(leader: Leader, topic: &str, rate_mb: u32, stop: &AtomicBool) -> Result<Amount, Failure> {
    let mut client = Client::connect(leader.address)?;
    client.wait_for_leadership(topic)?;
    let request = request_of(topic, &[&letters(RECORD_BYTES)[..]; BATCH_RECORDS], 1);
    // A MB a second is a byte a microsecond.
    let every = Duration::from_micros(u64::try_from(BATCH_BYTES).expect("usize fits u64")) / rate_mb;
    let began = Instant::now();
    let (mut due, mut bytes) = (began, 0);
    while !stop.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        send(&mut client, &request)?;
        due += every;
        bytes += BATCH_BYTES;
    }
    Ok(Amount { bytes, took: began.elapsed() })
}
