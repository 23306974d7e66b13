//! The task that writes the metadata log, with group commit, segment rolling and segment deletion.
//!
//! Queued jobs are combined into one write and one sync, and the next write starts only afterwards. Each write starts
//! on an unused block, so a torn write cannot destroy synced data. Its mark records the synced position, so that
//! corruption below that position is not mistaken for a torn write.
//!
//! Jobs, including votes, reach the disk in the order in which they were sent. After the first error every later job
//! fails, and the node must stop (R6).

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use openraft::storage::IOFlushed;
use sakia_io::{Arena, File, OpenOptions, fs};
use tokio::sync::{mpsc, oneshot};
use usize_cast::FromUsize;

use super::record::{MARK_LEN, Record, WriteMark, encode_record};
use super::replay::{BLOCK, LogSummary, ReplayedSegment};
use crate::limits::{LOG_JOBS_PER_WRITE_MAX, LOG_RECORD_BYTES_MAX, LOG_WRITE_BYTES_SOFT_MAX};
use crate::raft_types::Quorum;

/// Records to write, and the waiter to notify afterwards.
pub(crate) struct Job {
    pub(crate) records: Vec<Record>,
    pub(crate) waiter: Waiter,
}

/// How the completion of a job is reported.
pub(crate) enum Waiter {
    /// Raft's callback for appended entries, which is called after the sync.
    Flushed(IOFlushed<Quorum>),
    /// A channel to a `LogStore` caller, which is notified after the sync.
    Reply(oneshot::Sender<io::Result<()>>),
    /// The job has no waiter and does not require a sync.
    Detached,
}

impl Waiter {
    fn complete(self, result: io::Result<()>) {
        match self {
            Self::Flushed(callback) => callback.io_completed(result),
            Self::Reply(reply) => drop(reply.send(result)), // A send error only means that the caller stopped waiting.
            Self::Detached => {}
        }
    }
}

/// The state of the log writer task.
pub(crate) struct Writer {
    dir: PathBuf,
    node: u64,
    segment_bytes: usize,
    arena: Arena,
    /// All segments, oldest first. The last one is the active segment.
    segments: VecDeque<Segment>,
    file: File,
    /// The position of the next write, which is a multiple of `BLOCK`.
    position: usize,
    /// The position up to which the active segment is synced.
    synced: usize,
    /// The maximum size of the active segment, including one block reserved for `Record::End`.
    capacity: usize,
    /// The log summary as of the last written record.
    summary: LogSummary,
}

/// The information needed to decide when a segment can be deleted.
#[derive(Clone, Copy)]
struct Segment {
    number: u64,
    highest: Option<u64>,
}

pub(crate) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.log"))
}

impl Writer {
    /// Starts a new segment after the replayed ones. The last of those must have been closed with [`end_segment`].
    pub(crate) async fn start(
        dir: PathBuf,
        node: u64,
        segment_bytes: usize,
        read: &[ReplayedSegment],
        summary: LogSummary,
    ) -> io::Result<Self> {
        let number = read.last().map_or(1, |last| last.number + 1);
        let arena = Arena::new(2 * (LOG_RECORD_BYTES_MAX + LOG_WRITE_BYTES_SOFT_MAX));
        let file = create_segment(&dir, &arena, number, node, segment_bytes, summary).await?;
        let mut segments: VecDeque<Segment> =
            read.iter().map(|it| Segment { number: it.number, highest: it.highest }).collect();
        segments.push_back(Segment { number, highest: None });
        let capacity = segment_bytes;
        Ok(Self { dir, node, segment_bytes, arena, segments, file, position: BLOCK, synced: BLOCK, capacity, summary })
    }

    /// Writes jobs until all senders are dropped, then closes the segment.
    ///
    /// After a clean shutdown, replay can therefore recognize any invalid record as corruption.
    pub(crate) async fn run(mut self, mut jobs: mpsc::Receiver<Job>) {
        let mut failed: Option<io::Error> = None;
        let mut batch = Vec::new();
        while jobs.recv_many(&mut batch, LOG_JOBS_PER_WRITE_MAX).await > 0 {
            let mut waiting = batch.drain(..).peekable();
            while waiting.peek().is_some() {
                let mut group = WriteBatch::new();
                while group.bytes.len() < LOG_WRITE_BYTES_SOFT_MAX
                    && let Some(job) = waiting.next()
                {
                    group.add(job);
                }
                let result = match &failed {
                    Some(error) => Err(copy_error(error)),
                    None => self.write(&mut group).await,
                };
                for waiter in group.waiters {
                    waiter.complete(result.as_ref().copied().map_err(copy_error));
                }
                if let Err(error) = result
                    && failed.is_none()
                {
                    tracing::error!(%error, dir = %self.dir.display(), "failed to write the metadata log; rejecting all further writes");
                    failed = Some(error);
                }
            }
        }
        if failed.is_none()
            && let Err(error) = self.end().await
        {
            tracing::error!(%error, dir = %self.dir.display(), "failed to close the metadata log segment");
        }
    }

    async fn write(&mut self, group: &mut WriteBatch) -> io::Result<()> {
        let len = group.bytes.len().next_multiple_of(BLOCK);
        if self.position + len + BLOCK > self.capacity {
            self.roll(len).await?;
        }
        put_mark(&mut group.bytes, self.position, self.synced);
        write_at(&self.file, &self.arena, self.position, &group.bytes).await?;
        self.position += len;
        if group.needs_sync {
            self.file.sync().await?;
            self.synced = self.position;
        }
        let current = self.segments.back_mut().expect("there is always an active segment");
        current.highest = current.highest.max(group.highest);
        let purged_before = self.summary.purged;
        for record in &group.summary {
            self.summary.apply(record);
        }
        if self.summary.purged != purged_before {
            self.delete_purged_segments().await?;
        }
        Ok(())
    }

    /// Closes the active segment and starts a new one with space for at least `len` bytes.
    async fn roll(&mut self, len: usize) -> io::Result<()> {
        self.end().await?;
        let number = self.segments.back().expect("there is always an active segment").number + 1;
        let capacity = self.segment_bytes.max(len + 3 * BLOCK);
        self.file = create_segment(&self.dir, &self.arena, number, self.node, capacity, self.summary).await?;
        self.capacity = capacity;
        self.position = BLOCK;
        self.synced = BLOCK;
        self.segments.push_back(Segment { number, highest: None });
        Ok(())
    }

    async fn end(&self) -> io::Result<()> {
        let mut bytes = [0; MARK_LEN];
        put_mark(&mut bytes, self.position, self.synced);
        end_segment(&self.file, &self.arena, self.position, &bytes).await
    }

    /// Deletes the oldest segments whose entries have all been purged.
    async fn delete_purged_segments(&mut self) -> io::Result<()> {
        let purged = self.summary.purged.map(|id| id.index);
        while self.segments.len() > 1
            && let Some(oldest) = self.segments.front()
            && oldest.highest <= purged
        {
            fs::remove_file(&segment_path(&self.dir, oldest.number)).await?;
            self.segments.pop_front();
        }
        Ok(())
    }
}

struct WriteBatch {
    /// The encoded records, preceded by space for the write mark.
    bytes: Vec<u8>,
    waiters: Vec<Waiter>,
    summary: Vec<Record>,
    highest: Option<u64>,
    needs_sync: bool,
}

impl WriteBatch {
    fn new() -> Self {
        let bytes = vec![0; MARK_LEN];
        Self { bytes, waiters: Vec::new(), summary: Vec::new(), highest: None, needs_sync: false }
    }

    fn add(&mut self, job: Job) {
        for record in job.records {
            encode_record(&record, &mut self.bytes);
            match record {
                Record::Entry(entry) => self.highest = self.highest.max(Some(entry.log_id.index)),
                other => self.summary.push(other),
            }
        }
        self.needs_sync |= !matches!(job.waiter, Waiter::Detached);
        self.waiters.push(job.waiter);
    }
}

fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Encodes the write mark into the space reserved at the start of `write`.
fn put_mark(write: &mut [u8], position: usize, synced: usize) {
    let mark = WriteMark {
        position: u64::from_usize(position),
        synced: u64::from_usize(synced),
        len: u64::from_usize(write.len()),
    };
    let mut bytes = Vec::with_capacity(MARK_LEN);
    encode_record(&Record::Write(mark), &mut bytes);
    write.first_chunk_mut::<MARK_LEN>().expect("space for the write mark is reserved").copy_from_slice(&bytes);
}

/// Writes `good` followed by the end record at `position`, truncates the rest of the file and syncs it.
pub(crate) async fn end_segment(file: &File, arena: &Arena, position: usize, good: &[u8]) -> io::Result<()> {
    let mut bytes = good.to_vec();
    encode_record(&Record::End, &mut bytes);
    write_at(file, arena, position, &bytes).await?;
    file.truncate(u64::from_usize(position + bytes.len().next_multiple_of(BLOCK))).await?;
    file.sync().await
}

/// Creates a segment and syncs its header, which fills the first block.
async fn create_segment(
    dir: &Path,
    arena: &Arena,
    number: u64,
    node: u64,
    capacity: usize,
    summary: LogSummary,
) -> io::Result<File> {
    let options = OpenOptions { create: true, direct: false, write: true };
    let file = File::open(&segment_path(dir, number), options).await?;
    match file.allocate(u64::from_usize(capacity)).await {
        Err(error) if error.kind() != io::ErrorKind::Unsupported => return Err(error),
        _ => {} // Without preallocation, syncs are slower but still correct.
    }
    file.truncate(u64::from_usize(capacity)).await?; // Setting the size now saves a metadata update in later syncs.
    let mut bytes = Vec::new();
    encode_record(&Record::Segment { number, node }, &mut bytes);
    for record in summary.records() {
        encode_record(&record, &mut bytes);
    }
    assert!(bytes.len() <= BLOCK, "the segment header must fit in one block");
    write_at(&file, arena, 0, &bytes).await?;
    file.sync().await?;
    fs::sync_dir(dir).await?;
    Ok(file)
}

async fn write_at(file: &File, arena: &Arena, position: usize, bytes: &[u8]) -> io::Result<()> {
    assert!(position.is_multiple_of(BLOCK), "a write must start on a block boundary");
    let chunk = arena.chunk(bytes.len().next_multiple_of(BLOCK));
    let mut chunk = chunk.map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error))?;
    let range = chunk.append(bytes).expect("the chunk was allocated for these bytes");
    file.write_range(chunk.blocks(range), u64::from_usize(position)).await
}
