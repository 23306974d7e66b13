//! Reads partitions from their leaders with ordinary fetch requests.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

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
    let next = AtomicUsize::new(0);
    let read_some = || {
        let mut read = Vec::new();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(log) = logs.get(number) else { return Ok::<_, BenchError>(read) };
            let mut client = log.connect_to_leader()?;
            let mut content = PartitionDigest::new(isolation);
            read_range(&mut client, log, log.committed.start..log.committed.high_watermark, &mut content, interrupt)?;
            read.push((number, content.digest));
        }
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
        let request = FetchRequest::for_partition(&log.topic, log.key.partition.get(), next.get(), FETCH_BYTES);
        let request = FetchRequest { max_wait_ms: FETCH_WAIT_MS, min_bytes: 1, ..request };
        let data = client.fetch(&request)?.into_partition().unwrap_or_default();
        let error = ErrorCode::from_wire(data.error_code);
        if error != ErrorCode::None {
            return Err(BenchError::with_context(format!("{} at offset {next}", log.name()), error));
        }
        let after = content.add_batches(&data.records.unwrap_or_default(), next, offsets.end)?;
        if after == next {
            return Err(BenchError::new(format!("{} returned no records at offset {next}", log.name())));
        }
        next = after;
    }
    Ok(())
}
