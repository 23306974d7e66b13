//! Benchmarks log appends on io_uring. It measures both the append to the in-memory tail and the time until the data is
//! written to the journal or the segment.
//!
//! A log needs a shard, and divan times synchronous code, so each iteration sends a command to a shard thread and waits
//! for its completion. The benchmark `round_trip` shows the time that this adds to an iteration.
//!
//! `SAKIA_BENCH_DIR` selects the directory, and thus the disk. The default is Cargo's target directory.

use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{ShardMain, ShardSpec, Spawner, ThreadSpawner, fs};
use sakia_log::segment::FileKind;
use sakia_log::{
    DiskFullFlag, Journal, JournalRegistry, Log, LogConfig, LogMetrics, LogResources, OpenFiles, RecoveryInfo,
    TailMemory,
};
use sakia_metrics::Registry;
use sakia_protocol::batch::{BatchBuilder, CheckedBatch, Compression, NewRecord};
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicIdPartition, Uuid};

const ARENA_BYTES: usize = 256 << 20;

fn main() {
    divan::main();
}

/// Copies batches into the tail. The groups are long, so that the round trip is a small part of the time.
#[divan::bench(args = [small(2_048), medium(256), large(8)], sample_size = 1, sample_count = 40)]
fn append(bencher: Bencher, group: Group) {
    with_log(group, |run| {
        group
            .count(bencher)
            .with_inputs(|| run(Command::WaitUntilWritten))
            .bench_local_values(|()| run(Command::Append));
    });
}

#[divan::bench(args = [1, 16].map(|n| [small(n), medium(n), large(n)]).concat(), sample_size = 1, sample_count = 40)]
fn append_and_write(bencher: Bencher, group: Group) {
    with_log(group, |run| group.count(bencher).bench_local(|| run(Command::AppendAndWrite)));
}

#[divan::bench(sample_size = 1)]
fn round_trip(bencher: Bencher) {
    with_log(small(0), |run| bencher.bench_local(|| run(Command::Append)));
}

/// The batches that one iteration appends.
#[derive(Clone, Copy)]
struct Group {
    batches: usize,
    records: usize,
    value_bytes: usize,
}

fn small(batches: usize) -> Group {
    Group { batches, records: 1, value_bytes: 101 }
}

/// Returns a group of 16 KiB batches.
fn medium(batches: usize) -> Group {
    Group { batches, records: 8, value_bytes: 2_030 }
}

/// Returns a group of 1 MiB batches.
fn large(batches: usize) -> Group {
    Group { batches, records: 512, value_bytes: 2_030 }
}

impl Group {
    fn batch(self) -> CheckedBatch {
        let value = vec![7; self.value_bytes];
        let mut batch = BatchBuilder::new(Compression::None);
        for _ in 0..self.records {
            batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(&value), ..Default::default() });
        }
        batch.build()
    }

    /// Adds counters for the bytes and the batches.
    fn count<'a, 'b>(self, bencher: Bencher<'a, 'b>) -> Bencher<'a, 'b> {
        bencher.counter(BytesCount::new(self.batches * self.batch().len())).counter(ItemsCount::new(self.batches))
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} B x {}", self.batch().len(), self.batches)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Append,
    WaitUntilWritten,
    AppendAndWrite,
}

/// Opens a log on a new shard, and calls `bench` with a function that runs a command there.
fn with_log(group: Group, bench: impl FnOnce(&dyn Fn(Command))) {
    let (commands, received) = sync_channel(1);
    let (completed, completions) = sync_channel(1);
    let main: ShardMain = Box::new(move || Box::pin(serve(group, received, completed)));
    let spec = ShardSpec { name: "bench".to_owned(), ..ShardSpec::default() };
    let shard = ThreadSpawner.start(spec, main).expect("failed to start an io_uring thread");
    let run = move |command| {
        commands.send(command).expect("the shard must be running");
        completions.recv().expect("the shard must be running");
    };
    // The first command also waits until the log is open.
    run(Command::AppendAndWrite);
    bench(&run);
    drop(run);
    shard.join();
}

async fn serve(group: Group, commands: Receiver<Command>, completed: SyncSender<()>) {
    let root = std::env::var_os("SAKIA_BENCH_DIR").map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from);
    let dir = root.join(format!("log-{}", std::process::id()));
    fs::create_dir_all(&dir).await.expect("failed to create the benchmark directory");
    let log = open(&dir.join("bench-0")).await;
    let batch = group.batch();
    // Waiting for a command blocks the executor on purpose: no write makes progress outside of a command.
    for command in commands {
        if command != Command::WaitUntilWritten {
            for _ in 0..group.batches {
                log.append_as_leader(&batch, LeaderEpoch::new(1), 1_000_000).expect("failed to append");
            }
        }
        if command != Command::Append {
            log.wait_until_written().await.expect("failed to write");
        }
        completed.send(()).expect("the benchmark must be waiting");
    }
    log.close().await.expect("failed to close the log");
    let is_on_disk = log.bytes() > 0 && FileKind::Log.path(log.dir(), Offset::ZERO).exists();
    assert!(is_on_disk || group.batches == 0, "the segment must exist on disk");
    fs::remove_dir_all(&dir).await.expect("failed to remove the benchmark directory");
}

async fn open(dir: &Path) -> Log {
    let key = TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::ZERO };
    let log_dir = dir.parent().expect("a partition directory has a parent");
    let resources = LogResources {
        memory: Rc::new(TailMemory::new(ARENA_BYTES)),
        open_files: Rc::new(OpenFiles::new(16)),
        producer_memory: sakia_log::ProducerMemory::unlimited(),
        search_permit: Semaphore::new(1),
        journal: Journal::start(
            log_dir,
            128 << 20,
            JournalRegistry::default(),
            DiskFullFlag::default(),
            LogMetrics::new(&Registry::new()),
        ),
    };
    let log = Log::open(dir, "bench", key, LogConfig::default(), resources, RecoveryInfo::default());
    let log = log.await.expect("failed to open the log");
    log.begin_epoch(LeaderEpoch::new(1));
    log
}
