//! Tests of the read cache, read-ahead and prefetching, which count the reads of the simulated disk.

use std::future::Future;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::DiskControl;
use sakia_io::{Task, TaskPriority, now, sleep, spawn};
use sakia_metrics::Registry;
use sakia_protocol::ids::Offset;

use super::harness::{TestMachine, append, batch, closed, offset, open_with_cache, outline, release};
use crate::read::cache::{CONSUMED_BYTES_MAX, DISK_READS_MAX, EXPIRY_INTERVAL, LogCache};
use crate::segment::RollConfig;
use crate::{AtLeastOne, DeletedRecords, Log, LogConfig, LogError, LogRead, ReadCache, ReadCacheMetrics, ReaderKind};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The latency of a slow disk, against which the simulator's own latencies are negligible.
const LATENCY: Duration = Duration::from_millis(100);

struct Fixture {
    disk: DiskControl,
    cache: Rc<ReadCache>,
    metrics: ReadCacheMetrics,
}

fn with_cache<F: Future<Output = ()> + 'static>(capacity: usize, test: impl FnOnce(Fixture) -> F + 'static) {
    let site = TestMachine::new(1);
    let disk = site.machine.disk();
    let metrics = ReadCacheMetrics::new(&Registry::new());
    site.run(test(Fixture { disk, cache: ReadCache::new(capacity, metrics.clone()), metrics }));
}

fn segment_path(partition: usize) -> String {
    format!("/data/orders-{partition}/00000000000000000000.log")
}

impl Fixture {
    async fn open(&self, partition: usize, config: LogConfig) -> Log {
        open_with_cache(Path::new(&format!("/data/orders-{partition}")), config, closed(), &self.cache).await
    }

    /// Creates a log of single-record batches, none of which is in the tail.
    async fn cold_log(&self, partition: usize, batches: i64, value_len: usize) -> Log {
        self.cold_log_with(partition, LogConfig::default(), batches, value_len).await
    }

    async fn cold_log_with(&self, partition: usize, config: LogConfig, batches: i64, value_len: usize) -> Log {
        let log = self.open(partition, config).await;
        let batch = batch(1, value_len, 0);
        for _ in 0..batches {
            append(&log, &batch).await;
        }
        log.close().await.unwrap();
        let log = self.open(partition, config).await;
        assert!(log.is_cold(Offset::ZERO));
        self.disk.take_read_counts();
        log
    }

    /// Asserts that the disk has read `expected` bytes, apart from the blocks that adjacent reads share.
    #[track_caller]
    fn assert_disk_bytes(&self, expected: usize) {
        let counts = self.disk.take_read_counts();
        let allowed = expected..=expected + counts.operations * 12 * KIB;
        assert!(allowed.contains(&counts.bytes), "{counts:?}, expected {expected} bytes");
    }
}

async fn fetch(log: &Log, from: i64, bytes_max: usize) -> LogRead {
    log.read_cached(ReaderKind::Consumer, offset(from), log.written_offset(), bytes_max, AtLeastOne::Yes).await.unwrap()
}

fn spawn_fetch(log: &Log, from: i64, bytes_max: usize) -> Task<LogRead> {
    let log = log.clone();
    spawn(TaskPriority::Foreground, async move { fetch(&log, from, bytes_max).await })
}

/// Fetches sequentially from the start of `offsets` until their end is reached, and returns the bytes.
async fn consume(log: &Log, offsets: Range<i64>, bytes_max: usize) -> Vec<u8> {
    let mut from = offsets.start;
    let mut bytes = Vec::new();
    while from < offsets.end {
        let read = fetch(log, from, bytes_max).await;
        read.bytes.iter().for_each(|piece| bytes.extend_from_slice(piece));
        from = read.next.get();
    }
    bytes
}

#[test]
fn sequential_reader_reads_each_byte_once_in_large_reads() {
    let cases = [(2000, 1000, 4 * KIB), (200, 16_000, MIB), (5, 1_000_000, MIB), (3, 1_500_000, MIB)];
    for (batches, value_len, bytes_max) in cases {
        with_cache(64 * MIB, move |fixture| async move {
            let log = fixture.cold_log(0, batches, value_len).await;
            let bytes = consume(&log, 0..batches, bytes_max).await;
            assert!(bytes == fixture.disk.content(segment_path(0)).unwrap(), "batches of {value_len} bytes");
            let counts = fixture.disk.take_read_counts();
            assert!(counts.bytes < bytes.len() + bytes.len() / 20, "{counts:?} for {} bytes", bytes.len());
            assert!(counts.operations <= 12, "{counts:?} for batches of {value_len} bytes");
        });
    }
}

#[test]
fn cache_shrinks_to_a_lower_capacity() {
    with_cache(8 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 100, 100_000).await;
        consume(&log, 0..100, 256 * KIB).await;
        assert!(fixture.cache.in_use() > 5 * MIB);
        fixture.cache.set_capacity(4 * MIB);
        assert!(fixture.cache.in_use() <= 4 * MIB);
        consume(&log, 0..100, 256 * KIB).await;
        assert!((MIB..5 * MIB).contains(&fixture.cache.in_use()));
    });
}

#[test]
fn uncached_scan_reads_each_byte_once_and_leaves_the_cache_empty() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 4, 700_000).await;
        let read = log.read(Offset::ZERO, log.written_offset(), 8 * MIB, AtLeastOne::Yes).await.unwrap();
        assert_eq!(read.next, offset(4));
        fixture.assert_disk_bytes(read.len());
        assert_eq!(fixture.cache.in_use(), 0);
    });
}

#[test]
fn concurrent_readers_share_one_disk_read_even_if_the_first_is_cancelled() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 40, 16_000).await;
        fetch(&log, 39, 1).await;
        fixture.disk.take_read_counts();
        let misses = fixture.metrics.misses.value();
        fixture.disk.slow(LATENCY);
        let mut readers: Vec<_> = (0..20).map(|_| spawn_fetch(&log, 0, 256 * KIB)).collect();
        sleep(LATENCY / 2).await;
        drop(readers.remove(0));
        for reader in readers {
            assert_eq!(reader.await.next, offset(16));
        }
        assert_eq!(fixture.disk.take_read_counts().operations, 1);
        assert_eq!((fixture.metrics.misses.value() - misses, fixture.metrics.hits.value()), (1, 19));
    });
}

#[test]
fn only_sequential_readers_get_read_ahead() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 30, 100_000).await;
        fetch(&log, 0, 100 * KIB).await;
        fixture.disk.slow(LATENCY);
        sleep(2 * LATENCY).await;
        fixture.assert_disk_bytes(100_000);
        fetch(&log, 1, 100 * KIB).await;
        for from in 2..30 {
            // The disk works while the response is sent.
            sleep(2 * LATENCY).await;
            let started = now();
            fetch(&log, from, 100 * KIB).await;
            assert_eq!(now(), started, "the fetch from offset {from} waited for the disk");
        }
    });
}

#[test]
fn batch_that_does_not_fit_is_not_read() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 3, 900_000).await;
        let fetch_remainder = |from| log.read_cached(ReaderKind::Consumer, from, offset(3), 300 * KIB, AtLeastOne::No);
        assert!(fetch_remainder(offset(0)).await.unwrap().is_empty());
        fixture.assert_disk_bytes(0);
        fetch(&log, 0, MIB).await;
        fixture.disk.take_read_counts();
        assert!(fetch_remainder(offset(1)).await.unwrap().is_empty());
        assert_eq!(fixture.disk.take_read_counts().operations, 0, "the previous read saw the batch's size");
    });
}

#[test]
fn disk_reads_are_limited_without_delaying_followers_or_the_tail() {
    with_cache(64 * MIB, |fixture| async move {
        let mut logs = Vec::new();
        for partition in 0..=3 * DISK_READS_MAX {
            let log = fixture.cold_log(partition, 2, 10_000).await;
            // This opens the segment.
            log.read(offset(1), offset(2), 1, AtLeastOne::Yes).await.unwrap();
            logs.push(log);
        }
        let other = logs.pop().unwrap();
        append(&other, &batch(1, 10, 0)).await;
        fixture.disk.slow(LATENCY);
        let started = now();
        let consumers: Vec<_> = logs.iter().map(|log| spawn_fetch(log, 0, MIB)).collect();
        sleep(LATENCY / 10).await;
        assert_eq!(fetch(&other, 2, MIB).await.next, offset(3));
        assert!(now() - started < LATENCY / 5);
        other.read_cached(ReaderKind::Follower, offset(0), offset(2), MIB, AtLeastOne::Yes).await.unwrap();
        assert!(now() - started < 2 * LATENCY);
        assert_eq!(consumers.iter().filter(|consumer| consumer.is_finished()).count(), DISK_READS_MAX);
        for consumer in consumers {
            assert_eq!(consumer.await.next, offset(2));
        }
    });
}

#[test]
fn prefetch_opens_the_segment_and_loads_what_the_read_needs() {
    with_cache(64 * MIB, |fixture| async move {
        let config = LogConfig { roll: RollConfig { bytes: 3 << 20, age: Duration::MAX }, ..LogConfig::default() };
        let log = fixture.cold_log_with(0, config, 200, 16_000).await;
        log.read_ahead(offset(0), 2 * MIB).expect("the segment is closed").await;
        sleep(LATENCY).await;
        fixture.disk.take_read_counts();
        assert!(fetch(&log, 0, 2 * MIB).await.len() > 2 * MIB - 17_000);
        assert_eq!(fixture.disk.take_read_counts().operations, 0);
    });
}

#[test]
fn memory_is_bounded_while_responses_hold_evicted_extents() {
    with_cache(MIB, |fixture| async move {
        let log = fixture.cold_log(0, 200, 16_000).await;
        let mut responses = Vec::new();
        for from in 0..200 {
            responses.extend(fetch(&log, from, 16 * KIB).await.bytes);
            assert!(fixture.cache.in_use() <= MIB);
        }
        assert!(fixture.cache.in_use() > MIB / 2);
        assert!(responses.concat() == fixture.disk.content(segment_path(0)).unwrap());
    });
}

#[test]
fn readers_that_exceed_the_capacity_do_not_evict_each_others_read_ahead() {
    with_cache(4 * MIB, |fixture| async move {
        let mut logs = Vec::new();
        for partition in 0..24 {
            logs.push(fixture.cold_log(partition, 12, 50_000).await);
        }
        let mut total = 0;
        for from in 0..12 {
            for log in &logs {
                total += fetch(log, from, 50 * KIB).await.len();
            }
        }
        fixture.assert_disk_bytes(total);
    });
}

#[test]
fn consumed_extents_accumulate_only_for_a_reader_that_is_behind() {
    with_cache(256 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 48, 1_000_000).await;
        consume(&log, 0..48, MIB).await;
        assert!(fixture.cache.in_use() <= CONSUMED_BYTES_MAX + 4 * MIB);
        log.close().await.unwrap();

        let log = fixture.open(0, LogConfig::default()).await;
        consume(&log, 0..2, MIB).await;
        consume(&log, 0..1, MIB).await;
        consume(&log, 2..48, MIB).await;
        fixture.disk.take_read_counts();
        consume(&log, 1..48, MIB).await;
        assert_eq!(fixture.disk.take_read_counts().operations, 0);
    });
}

#[test]
fn truncation_and_reset_during_read_ahead_never_expose_old_records() {
    for is_reset in [false, true] {
        for delay in 0..12 {
            with_cache(64 * MIB, move |fixture| async move {
                let log = fixture.cold_log(0, 40, 10_000).await;
                consume(&log, 0..1, 1).await;
                fixture.disk.slow(LATENCY);
                let truncating = log.clone();
                let truncation = spawn(TaskPriority::Foreground, async move {
                    let start_over = truncating.truncate_fully_and_start_at(Offset::ZERO);
                    if is_reset { start_over.await } else { truncating.truncate(offset(3)).await }
                });
                // The read, and the read-ahead that follows it, overlap each step of the truncation in turn.
                sleep(LATENCY / 2 * delay).await;
                let _ = log.read_cached(ReaderKind::Consumer, offset(1), offset(40), 1, AtLeastOne::Yes).await;
                truncation.await.unwrap();
                fixture.disk.heal();
                for _ in 0..40 {
                    append(&log, &batch(2, 3000, 7)).await;
                }
                let end = log.written_offset().get();
                release(&log).await;
                let bytes = consume(&log, 0..end, 20 * KIB).await;
                assert_eq!(outline(&bytes).last().unwrap().1, end);
                assert!(fixture.disk.content(segment_path(0)).unwrap().starts_with(&bytes), "{is_reset} {delay}");
            });
        }
    }
}

#[test]
fn memory_is_released_by_truncation_deletion_close_and_expiry() {
    for cause in ["truncation", "reset", "retention", "close", "expiry"] {
        with_cache(64 * MIB, move |fixture| async move {
            let log = fixture.cold_log(0, 40, 10_000).await;
            consume(&log, 0..2, 1).await;
            sleep(LATENCY).await;
            assert_eq!(usize::try_from(fixture.metrics.size.value()), Ok(fixture.cache.in_use()));
            assert!(fixture.cache.in_use() > 128 * KIB);
            match cause {
                "truncation" => log.truncate(offset(1)).await.unwrap(),
                "reset" => log.truncate_fully_and_start_at(offset(50)).await.unwrap(),
                "retention" => assert_eq!(log.apply_retention(i64::MAX, offset(40)).await.unwrap(), offset(40)),
                "close" => log.close().await.unwrap(),
                _ => sleep(2 * EXPIRY_INTERVAL).await,
            }
            assert_eq!((fixture.cache.in_use(), fixture.metrics.size.value()), (0, 0), "{cause}");
        });
    }
}

#[test]
fn segment_deleted_while_a_read_waits_is_reported_as_tiered() {
    with_cache(64 * MIB, |fixture| async move {
        let roll = RollConfig { bytes: 16 << 10, age: Duration::MAX };
        let deleted_records = DeletedRecords::InTieredStorage;
        let config = LogConfig { roll, deleted_records, deletes_copied_only: true, ..LogConfig::default() };
        let log = fixture.cold_log_with(0, config, 3, 10_000).await;
        let other = LogCache::new(fixture.cache.clone());
        let mut permits = Vec::new();
        for _ in 0..DISK_READS_MAX {
            permits.push(other.acquire_permit(ReaderKind::Consumer).await);
        }
        let reading = log.clone();
        let read = spawn(TaskPriority::Foreground, async move {
            reading.read_cached(ReaderKind::Consumer, offset(0), offset(3), MIB, AtLeastOne::Yes).await
        });
        log.apply_retention(i64::MAX, offset(2)).await.unwrap();
        drop(permits);
        let result = read.await;
        assert!(matches!(result, Err(LogError::InTieredStorage { .. })), "{result:?}");
    });
}

#[test]
fn failed_read_ahead_does_not_fail_reads_of_intact_blocks() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 20, 10_000).await;
        fixture.disk.make_block_unreadable(segment_path(0), 155_000).unwrap();
        assert_eq!(outline(&consume(&log, 0..14, 1).await).len(), 14);
        let result = log.read_cached(ReaderKind::Consumer, offset(15), offset(20), 1, AtLeastOne::Yes).await;
        assert!(matches!(result, Err(LogError::Unreadable { .. })), "{result:?}");
    });
}

#[test]
fn corrupt_bytes_are_not_served_from_the_cache_again() {
    with_cache(64 * MIB, |fixture| async move {
        let log = fixture.cold_log(0, 20, 10_000).await;
        let intact = fixture.disk.content(segment_path(0)).unwrap();
        fixture.disk.corrupt(segment_path(0), 16, &[9]).unwrap();
        let result = log.read_cached(ReaderKind::Consumer, offset(0), offset(20), MIB, AtLeastOne::Yes).await;
        assert!(matches!(result, Err(LogError::Corrupt { .. })), "{result:?}");
        fixture.disk.corrupt(segment_path(0), 16, &intact[16..17]).unwrap();
        assert!(consume(&log, 0..20, MIB).await == intact);
    });
}

#[test]
fn indexes_stay_loaded_for_readers_in_different_segments_until_they_leave() {
    with_cache(MIB, |fixture| async move {
        let config = LogConfig { roll: RollConfig { bytes: 16 << 10, age: Duration::MAX }, ..LogConfig::default() };
        let log = fixture.cold_log_with(0, config, 6, 10_000).await;
        let has_index = |base| log.store().segments().get(offset(base)).unwrap().index.is_some();
        for base in 0..4 {
            fetch(&log, base, KIB).await;
        }
        assert_eq!([0, 1, 2, 3].map(has_index), [true; 4]);
        for _ in 0..24 {
            append(&log, &batch(1, 10, 0)).await;
            log.read(offset(1), offset(2), KIB, AtLeastOne::Yes).await.unwrap();
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!([0, 1, 2, 3].map(has_index), [false, true, false, false]);
    });
}
