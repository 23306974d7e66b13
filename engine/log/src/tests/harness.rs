//! Shared fixtures for log tests: batch builders, a simulated machine, and a log with its journal.

use std::cell::RefCell;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Machine, World};
use sakia_io::sync::semaphore::Semaphore;
use sakia_metrics::Registry;
use sakia_protocol::batch::{
    BatchBuilder, BatchProducer, CheckedBatch, Compression, NewRecord, TimestampSource, headers,
};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerEpoch, ProducerId, TopicIdPartition, Uuid};

use crate::segment::RollConfig;
use crate::{
    AtLeastOne, DiskFullFlag, Journal, JournalRegistry, Log, LogConfig, LogMetrics, LogResources, OpenFiles, ReadCache,
    ReadCacheMetrics, ReaderKind, RecoveryInfo, ShutdownKind, TailMemory,
};

pub(super) const LIMIT: Duration = Duration::from_secs(3600);
pub(super) const JOURNAL_BYTES: usize = 128 << 10;
pub(super) const PARTITION_DIR: &str = "/data/orders-0";

pub(super) fn offset(value: i64) -> Offset {
    Offset::new(value)
}

pub(super) fn epoch(value: i32) -> LeaderEpoch {
    LeaderEpoch::new(value)
}

pub(super) fn key() -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(0) }
}

/// Builds a batch of `records` records with `value_len`-byte values and timestamps one millisecond apart, starting at
/// `timestamp_ms`.
pub(super) fn batch(records: i64, value_len: usize, timestamp_ms: i64) -> CheckedBatch {
    build(BatchBuilder::new(Compression::None), records, value_len, timestamp_ms)
}

pub(super) fn produced(id: i64, producer_epoch: i16, sequence: i32, records: i64) -> CheckedBatch {
    let producer = BatchProducer {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(producer_epoch),
        base_sequence: Some(sequence),
    };
    build(BatchBuilder::new(Compression::None).producer(producer), records, 20, 1000 + i64::from(sequence))
}

fn build(mut builder: BatchBuilder, records: i64, value_len: usize, timestamp_ms: i64) -> CheckedBatch {
    for number in 0..records {
        let value: Vec<u8> =
            (0..value_len).map(|at| (timestamp_ms.to_le_bytes()[0]).wrapping_add(at.to_le_bytes()[0])).collect();
        builder.push(NewRecord { timestamp_ms: timestamp_ms + number, value: Some(&value), ..NewRecord::default() });
    }
    builder.build()
}

/// Encodes a batch with its offset and leader epoch assigned, as a follower receives it.
pub(super) fn replicated(batch: &CheckedBatch, base: Offset, leader_epoch: LeaderEpoch) -> Bytes {
    batch.place(base, leader_epoch, TimestampSource::FromRecords).to_bytes()
}

/// Returns a config with 16 KiB segments and unlimited retention.
pub(super) fn small_segments() -> LogConfig {
    let roll = RollConfig { bytes: 16 * 1024, age: Duration::from_hours(24 * 365) };
    LogConfig { roll, retention: crate::retention::RetentionConfig::default(), ..LogConfig::default() }
}

pub(super) fn crashed() -> RecoveryInfo {
    RecoveryInfo::default()
}

pub(super) fn closed() -> RecoveryInfo {
    RecoveryInfo { last_shutdown: ShutdownKind::Clean, ..RecoveryInfo::default() }
}

pub(super) async fn open(config: LogConfig, recovery_info: RecoveryInfo) -> Log {
    open_in(Path::new(PARTITION_DIR), config, recovery_info).await
}

pub(super) async fn open_in(dir: &Path, config: LogConfig, recovery_info: RecoveryInfo) -> Log {
    let cache = ReadCache::new(8 << 20, ReadCacheMetrics::new(&Registry::new()));
    open_with_cache(dir, config, recovery_info, &cache).await
}

/// Returns resources with a new journal in `log_dir`. The journal is small, so that tests reuse its files.
pub(super) fn resources_in(log_dir: &Path, memory_bytes: usize) -> LogResources {
    LogResources {
        memory: Rc::new(TailMemory::new(memory_bytes)),
        open_files: Rc::new(OpenFiles::new(8)),
        producer_memory: crate::ProducerMemory::unlimited(),
        search_permit: Semaphore::new(1),
        journal: Journal::start(
            log_dir,
            JOURNAL_BYTES,
            JournalRegistry::default(),
            DiskFullFlag::default(),
            LogMetrics::new(&Registry::new()),
        ),
    }
}

pub(super) fn resources(memory_bytes: usize) -> LogResources {
    resources_in(Path::new("/data"), memory_bytes)
}

/// Writes the tail to the segments and releases it, so that reads go to disk.
pub(super) async fn release(log: &Log) {
    let _write_guard = log.writer().write_lock.lock().await;
    log.writer().write_segments_locked(log.log_end_offset()).await.unwrap();
    assert!(log.writer().try_release());
}

/// Replays the journals as a starting broker does, and opens the log.
pub(super) async fn open_with_cache(
    dir: &Path,
    config: LogConfig,
    recovery_info: RecoveryInfo,
    cache: &Rc<ReadCache>,
) -> Log {
    let log_dir = dir.parent().unwrap();
    crate::journal::replay(log_dir, recovery_info.last_shutdown).await.unwrap();
    let log = Log::open(dir, "orders", key(), config, resources_in(log_dir, 64 << 20), recovery_info).await.unwrap();
    log.set_read_cache(cache);
    log
}

/// Waits until all appended records are written.
pub(super) async fn wait_until_written(log: &Log) {
    log.wait_until_written().await.unwrap();
}

/// Appends as the leader of the latest epoch, waits for the write, and returns the base offset.
pub(super) async fn append(log: &Log, batch: &CheckedBatch) -> Offset {
    let appended = log.append_as_leader(batch, log.latest_epoch().unwrap_or(LeaderEpoch::ZERO), 0).unwrap();
    wait_until_written(log).await;
    appended.base
}

/// Reads all batches from the log start offset to the written offset.
pub(super) async fn read_all(log: &Log) -> Vec<u8> {
    let mut all = Vec::new();
    let mut from = log.log_start_offset();
    while from < log.written_offset() {
        let read =
            log.read_cached(ReaderKind::Consumer, from, log.written_offset(), 5000, AtLeastOne::Yes).await.unwrap();
        assert!(!read.is_empty(), "empty read at {from}, below the written offset {}", log.written_offset());
        read.bytes.iter().for_each(|piece| all.extend_from_slice(piece));
        from = read.next;
    }
    all
}

/// Returns `(base offset, next offset, leader epoch)` for each batch.
pub(super) fn outline(bytes: &[u8]) -> Vec<(i64, i64, i32)> {
    let mut walk = headers(bytes);
    let outline = walk
        .by_ref()
        .map(|batch| {
            let header = batch.header;
            (header.base_offset.get(), header.next_offset().get(), LeaderEpoch::to_wire(header.leader_epoch))
        })
        .collect();
    assert_eq!(walk.position(), bytes.len(), "input must contain only whole batches");
    outline
}

/// A simulation with a single machine.
pub(super) struct TestMachine {
    pub(super) world: World,
    pub(super) machine: Machine,
}

impl TestMachine {
    pub(super) fn new(seed: u64) -> Self {
        let world = World::new(seed);
        let machine = world.machine("broker");
        let site = Self { world, machine };
        site.run(async {
            sakia_io::fs::create_dir_all(Path::new("/data")).await.unwrap();
            sakia_io::fs::sync_dir(Path::new("/")).await.unwrap();
        });
        site
    }

    /// Runs a future to completion on the machine.
    pub(super) fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.world.block_on(&self.machine, LIMIT, future).unwrap()
    }

    pub(super) fn path(name: &str) -> PathBuf {
        Path::new(PARTITION_DIR).join(name)
    }

    /// Replaces a file in the partition directory, bypassing the log.
    pub(super) fn write_file(&self, name: &str, content: Vec<u8>) {
        let path = Self::path(name);
        self.run(async move { sakia_io::fs::replace_file(&path, content).await.unwrap() });
    }

    pub(super) fn remove_file(&self, name: &str) {
        let path = Self::path(name);
        self.run(async move { sakia_io::fs::remove_file(&path).await.unwrap() });
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.machine.disk().list_dir(PARTITION_DIR).unwrap()
    }

    pub(super) fn content(&self, name: &str) -> Vec<u8> {
        self.machine.disk().content(Self::path(name)).unwrap()
    }
}

/// State shared between a simulated task and the test body.
pub(super) type Shared<T> = Rc<RefCell<T>>;

pub(super) fn shared<T>(value: T) -> Shared<T> {
    Rc::new(RefCell::new(value))
}
