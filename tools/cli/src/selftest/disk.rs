//! Measures a disk with the broker's own file I/O: direct writes and reads as for segments, and buffered writes as for
//! the journal.
//!
//! Each test file is unlinked as soon as it is open, so the kernel frees its space however the process ends.

use std::io;
use std::path::Path;

use bytes::Bytes;
use sakia_admin::format;
use sakia_io::{Arena, BLOCK, File, OpenOptions, fs, now, random_u64};
use serde::Serialize;
use usize_cast::FromUsize;

use super::measurement::{Latency, SAMPLES_MAX, TimeLimit, bytes_per_second, random_data, repeat};
use super::report::Outcome;
use crate::error::CliError;
use crate::output::{align_columns, row};
use crate::store::block_on_shard;

/// The size of a sequential write or read, which is that of the largest chunks of a log's tail.
const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_IN_FLIGHT: usize = 8;

/// A test file has at most this size, and takes at most a tenth of the free space.
const FILE_BYTES_MAX: u64 = 4 << 30;

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct DiskResult {
    pub(super) io_driver: &'static str,
    /// The reason why that driver is not io_uring, unless the config asked for that.
    pub(super) io_driver_fallback_cause: Option<String>,
    /// The rate of sequential direct writes, including a final sync.
    pub(super) write_bytes_per_second: u64,
    /// The rate of sequential direct reads.
    pub(super) read_bytes_per_second: u64,
    /// The latency of appending 4 KiB through the page cache, which a small batch waits for.
    pub(super) write: Latency,
    /// The latency of appending 4 KiB and syncing it, which a batch waits for with `flush.messages=1`.
    pub(super) write_and_sync: Latency,
}

impl DiskResult {
    pub(super) fn outcome(&self) -> Outcome {
        let mut rows = vec![
            row([&"sequential write", &format::byte_rate(self.write_bytes_per_second as f64)]),
            row([&"sequential read", &format::byte_rate(self.read_bytes_per_second as f64)]),
            row([&"4 KiB write", &self.write]),
            row([&"4 KiB write and sync", &self.write_and_sync]),
            row([&"I/O driver", &self.io_driver]),
        ];
        rows.extend(self.io_driver_fallback_cause.as_ref().map(|cause| row([&"fallback because", cause])));
        Outcome::passed("measured", align_columns(rows, 0..0), serde_json::json!(self))
    }
}

pub(super) fn measure(dir: &Path, limit: &TimeLimit) -> Result<DiskResult, CliError> {
    let owned_dir = dir.to_owned();
    let limit = limit.clone();
    block_on_shard(move || async move { measure_dir(&owned_dir, &limit).await })?.map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::InvalidInput => "; brokers need a file system with direct I/O, such as ext4 or XFS",
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                "; pass a writable directory on the same disk with --dir"
            }
            _ => "",
        };
        CliError::failed(format!("{error}{hint}"))
    })
}

async fn measure_dir(dir: &Path, limit: &TimeLimit) -> io::Result<DiskResult> {
    let file_bytes = (fs::disk_space(dir).await?.usable_bytes / 10).min(FILE_BYTES_MAX);
    if file_bytes < u64::from_usize(CHUNK_BYTES) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    // The latencies come first, because the disk may still be busy with the large file after it has been deleted.
    let appends_max = SAMPLES_MAX.min(file_bytes / u64::from_usize(BLOCK));
    let write = measure_appends(dir, limit, appends_max, false).await?;
    let write_and_sync = measure_appends(dir, limit, appends_max, true).await?;
    let (write_bytes_per_second, read_bytes_per_second) = measure_sequential(dir, limit, file_bytes).await?;
    Ok(DiskResult {
        io_driver: sakia_io::driver_in_use().name(),
        io_driver_fallback_cause: sakia_io::fallback_cause().map(ToString::to_string),
        write_bytes_per_second,
        read_bytes_per_second,
        write,
        write_and_sync,
    })
}

async fn measure_appends(dir: &Path, limit: &TimeLimit, count_max: u64, syncs: bool) -> io::Result<Latency> {
    let file = create_unlinked(dir, false).await?;
    let block = Bytes::from(random_data(BLOCK));
    let append = move |index| {
        let file = file.clone();
        let block = block.clone();
        async move {
            file.write_buffered(block, index * u64::from_usize(BLOCK)).await?;
            if syncs { file.sync().await } else { Ok(()) }
        }
    };
    Ok(Latency::of(repeat(limit, 1, count_max, append).await?.latencies))
}

/// Returns the write and the read throughput in bytes per second.
async fn measure_sequential(dir: &Path, limit: &TimeLimit, file_bytes: u64) -> io::Result<(u64, u64)> {
    let file = create_unlinked(dir, true).await?;
    // Some file systems serialize writes that extend a file. A broker avoids that by writing to many files.
    file.truncate(file_bytes).await?;
    let mut chunk = Arena::new(CHUNK_BYTES).chunk(CHUNK_BYTES).expect("the arena has room for one chunk");
    chunk.append(&random_data(CHUNK_BYTES)).expect("the data fits the chunk");
    let chunk_bytes = u64::from_usize(CHUNK_BYTES);
    let writer = file.clone();
    let started = now();
    let write = move |index| {
        let file = writer.clone();
        let blocks = chunk.blocks(0..CHUNK_BYTES);
        async move { file.write_range(blocks, index * chunk_bytes).await }
    };
    let written = repeat(limit, CHUNKS_IN_FLIGHT, file_bytes / chunk_bytes, write).await?.latencies.len();
    file.sync().await?;
    let write_rate = bytes_per_second(written, CHUNK_BYTES, now() - started);
    let read = move |index| {
        let file = file.clone();
        async move { file.read(index * chunk_bytes, CHUNK_BYTES).await.map(drop) }
    };
    let reads = repeat(limit, CHUNKS_IN_FLIGHT, u64::from_usize(written), read).await?;
    Ok((write_rate, reads.bytes_per_second(CHUNK_BYTES)))
}

async fn create_unlinked(dir: &Path, direct: bool) -> io::Result<File> {
    let path = dir.join(format!(".sakia-selftest-{:016x}", random_u64()));
    let opened = File::open(&path, OpenOptions { create: true, direct, write: true }).await;
    // A file system without direct I/O creates the file before it rejects the flag.
    let removed = fs::remove_file(&path).await;
    let file = opened?;
    removed.map(|()| file)
}
