//! Reads partitions from their leaders with ordinary fetch requests.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread;

use bytes::Bytes;
use sakia_client::Client;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::Offset;
use sakia_protocol::messages::fetch::FetchRequest;

use super::check_interrupt;
use super::digest::{PartitionDigest, RecordDigest};
use super::logs::PartitionLog;
use crate::error::BenchError;

/// The maximum number of partitions read concurrently, each on its own connection.
const READERS_MAX: usize = 8;
const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES: i32 = 8 << 20;

/// Reads every partition up to its high watermark and returns the digests in the order of `logs`.
pub(super) fn read(
    logs: &[PartitionLog],
    isolation: Isolation,
    interrupt: &AtomicBool,
) -> Result<Vec<RecordDigest>, BenchError> {
    let left: Mutex<VecDeque<usize>> = Mutex::new((0..logs.len()).collect());
    let next = || left.lock().expect("lock is not poisoned").pop_front();
    let read_some = || {
        let mut read = Vec::new();
        while let Some(number) = next() {
            let log = &logs[number];
            let mut client = log.connect_to_leader()?;
            let mut content = PartitionDigest::new(isolation);
            read_range(&mut client, log, log.committed.start..log.committed.high_watermark, &mut content, interrupt)?;
            read.push((number, content.digest));
        }
        Ok::<_, BenchError>(read)
    };
    let mut contents = vec![RecordDigest::default(); logs.len()];
    thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS_MAX.min(logs.len())).map(|_| scope.spawn(read_some)).collect();
        for reader in readers {
            for (number, content) in reader.join().expect("a reader does not panic")? {
                contents[number] = content;
            }
        }
        Ok(contents)
    })
}

/// Fetches a range of offsets from one partition and adds the batches to `content`.
pub(super) fn read_range(
    client: &mut Client,
    log: &PartitionLog,
    offsets: Range<Offset>,
    content: &mut PartitionDigest,
    interrupt: &AtomicBool,
) -> Result<(), BenchError> {
    let mut next = offsets.start;
    while next < offsets.end {
        check_interrupt(interrupt)?;
        let records = fetch(client, log, next)?;
        let after = content.add_batches(&records, next, offsets.end)?;
        if after == next {
            return Err(BenchError::new(format!(
                "{}-{} returned no records at offset {next}",
                log.topic, log.key.partition
            )));
        }
        next = after;
    }
    Ok(())
}

fn fetch(client: &mut Client, log: &PartitionLog, from: Offset) -> Result<Bytes, BenchError> {
    let request = FetchRequest::for_partition(&log.topic, log.key.partition.get(), from.get(), FETCH_BYTES);
    let request = FetchRequest { max_wait_ms: FETCH_WAIT_MS, min_bytes: 1, ..request };
    let data = client.call_with_topic_names(&request)?.into_partition().unwrap_or_default();
    match ErrorCode::from_wire(data.error_code) {
        ErrorCode::None => Ok(data.records.unwrap_or_default()),
        error => Err(BenchError::with_context(format!("{}-{} at offset {from}", log.topic, log.key.partition), error)),
    }
}
