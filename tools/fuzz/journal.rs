//! The journal file that a killed broker leaves on a simulated disk. The next start either fails with an error, or
//! recovers a log that consists of valid batches.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::fs;
use sakia_io::sim::{Crash, Machine, World};
use sakia_io::sync::semaphore::Semaphore;
use sakia_log::log_dir::{LogDir, PartitionDir};
use sakia_log::{
    AtLeastOne, DiskFullFlag, Journal, JournalRegistry, Log, LogConfig, LogMetrics, LogResources, OpenFiles, ReadCache,
    ReadCacheMetrics, ReaderKind, TailMemory,
};
use sakia_metrics::Registry;
use sakia_protocol::batch::{Compression, check_replicated};
use sakia_protocol::ids::LeaderEpoch;
use sakia_remote::testing::key;

use crate::batch;

const LOG_DIR: &str = "/data";
const TIMEOUT: Duration = Duration::from_secs(600);
/// An entry can name any position in a segment, and the simulated disk keeps the whole file in memory.
const DISK_BYTES: u64 = 4 << 20;

/// Returns the journal as the broker wrote it, without most of the zeros that fill up its last block.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (_world, machine, journal) = killed_broker();
    let mut content = machine.disk().content(journal).unwrap();
    // The last record ends with fewer than 16 zeros of its own.
    content.truncate(content.iter().rposition(|byte| *byte != 0).unwrap() + 16);
    vec![content]
}

pub(crate) fn run(input: &[u8]) -> bool {
    let (world, machine, journal) = killed_broker();
    let content = with_checksums(input);
    machine.disk().set_capacity(DISK_BYTES);
    let restart = async move {
        fs::replace_file(&journal, content).await.unwrap();
        let Some(log) = open_log().await else { return false };
        assert_readable(&log).await;
        log.written_offset() > log.log_start_offset()
    };
    world.block_on(&machine, TIMEOUT, restart).unwrap()
}

/// Returns a machine whose only log has all its batches in the journal, and the path of the journal's file. The seed is
/// fixed, so the journal has the same ID in every run.
fn killed_broker() -> (World, Machine, PathBuf) {
    let world = World::new(1);
    let machine = world.machine("broker");
    let append = async {
        let log = open_log().await.unwrap();
        for _ in 0..3 {
            log.append_as_leader(&batch::sample(Compression::None), LeaderEpoch::ZERO, 0).unwrap();
            log.wait_until_written().await.unwrap();
        }
    };
    world.block_on(&machine, TIMEOUT, append).unwrap();
    machine.crash(Crash::Kill);
    machine.power_on();
    let disk = machine.disk();
    let dir = disk.list_dir(LOG_DIR).unwrap().into_iter().find(|name| name.starts_with("journal.")).unwrap();
    let dir = Path::new(LOG_DIR).join(dir);
    let journal = dir.join(&disk.list_dir(&dir).unwrap()[0]);
    (world, machine, journal)
}

/// Replays the journal and recovers the log, as a starting broker does.
async fn open_log() -> Option<Log> {
    let log_dir = LogDir::open(Path::new(LOG_DIR)).await.ok()?;
    let key = key(1, 0);
    let partition = PartitionDir { topic: "orders".to_owned(), partition: key.partition };
    let metrics = LogMetrics::new(&Registry::new());
    let resources = LogResources {
        memory: Rc::new(TailMemory::new(4 << 20)),
        open_files: Rc::new(OpenFiles::new(8)),
        producer_memory: sakia_log::ProducerMemory::unlimited(),
        search_permit: Semaphore::new(1),
        journal: Journal::start(log_dir.path(), 1 << 20, JournalRegistry::default(), DiskFullFlag::default(), metrics),
    };
    let dir = log_dir.path().join(partition.name());
    let recovery_info = log_dir.recovery_info(&partition);
    Log::open(&dir, &partition.topic, key, LogConfig::default(), resources, recovery_info).await.ok()
}

async fn assert_readable(log: &Log) {
    let cache = ReadCache::new(1 << 20, ReadCacheMetrics::new(&Registry::new()));
    log.set_read_cache(&cache);
    let mut from = log.log_start_offset();
    while from < log.written_offset() {
        let read = log.read_cached(ReaderKind::Consumer, from, log.written_offset(), 1 << 20, AtLeastOne::Yes);
        let read = read.await.unwrap();
        assert!(read.next > from, "a read at {from} made no progress");
        assert!(check_replicated(&read.bytes.concat()).all(|batch| batch.is_ok()), "a batch from {from} is invalid");
        from = read.next;
    }
}

/// Recomputes the checksum of each record. `engine/log/src/journal/format.rs` has the layout.
fn with_checksums(input: &[u8]) -> Vec<u8> {
    const HEADER_BYTES: usize = 33;
    let mut content = input.to_vec();
    let mut rest = &mut content[..];
    while let Some(header) = rest.first_chunk::<HEADER_BYTES>() {
        let length = usize::try_from(u32::from_be_bytes(header[13..17].try_into().unwrap())).unwrap();
        let Some(record) = rest.split_off_mut(..HEADER_BYTES + length) else { break };
        let crc = crc32c::crc32c(&record[12..]);
        record[8..12].copy_from_slice(&crc.to_be_bytes());
    }
    content
}
