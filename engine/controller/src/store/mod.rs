//! Durable storage for the Raft log and vote.
//!
//! `record` defines the on-disk format, `replay` reads segments at startup, and `writer` is the only task that writes.
//! This module implements openraft's storage traits on top of them.
//!
//! All unpurged entries are also kept in memory, so reads never touch the disk, and snapshots bound their number. A
//! write is acknowledged only after it is synced, and votes are never reordered with entries.

mod record;
mod replay;
mod writer;

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use sakia_io::{Arena, File, OpenOptions, Task, TaskPriority, fs, spawn};
use tokio::sync::{mpsc, oneshot};

use self::record::Record;
pub use self::replay::ReplayError;
use self::replay::{
    BLOCK, LogContents, ReplayedSegment, SegmentPosition, check_contiguous, len_without_padding, read_segment,
};
use self::writer::{Job, Waiter, Writer, end_segment, segment_path};
use crate::limits::{LOG_JOBS_WAITING_MAX, PEER_ENTRIES_BYTES_SOFT_MAX};
use crate::raft_types::{Entry, LogId, Quorum, Vote};

/// The reason why the metadata log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    #[error("failed to open the metadata log in {dir}: {source}")]
    Disk { dir: PathBuf, source: io::Error },
    /// The log is corrupt or belongs to another node.
    #[error("{source} (in {dir})")]
    Replay { dir: PathBuf, source: ReplayError },
}

/// A handle to the Raft log. Clones share the same log and serve as openraft's log readers.
#[derive(Clone)]
pub struct LogStore {
    contents: Rc<RefCell<LogContents>>,
    jobs: mpsc::Sender<Job>,
}

impl LogStore {
    /// Replays the log in `dir` and starts a new segment. The directory must exist and be locked by the caller.
    ///
    /// The returned writer task finishes after all clones of the store are dropped and all jobs are written. The caller
    /// must keep the task until then.
    ///
    /// # Errors
    /// An [`OpenLogError`] if the log is corrupt or belongs to another node, or if an I/O operation fails.
    pub async fn open(dir: &Path, node: u64, segment_bytes: usize) -> Result<(Self, Task<()>), OpenLogError> {
        let disk = |source| OpenLogError::Disk { dir: dir.to_owned(), source };
        let ReplayedLog { contents, segments: read, torn } = read_all(dir, node).await?;
        if let Some(TornWrite { path, bytes, has_header }) = torn {
            if bytes > 0 {
                tracing::warn!(
                    file = %path.display(),
                    bytes,
                    "discarded an incomplete write at the end of the metadata log, left by a crash or power loss"
                );
            }
            if !has_header {
                fs::remove_file(&path).await.map_err(disk)?;
            }
        }
        if let Some(last) = read.last() {
            close_last_segment(dir, last).await.map_err(disk)?;
        }
        let writer = Writer::start(dir.to_owned(), node, segment_bytes, &read, contents.summary).await.map_err(disk)?;
        let (jobs, receiver) = mpsc::channel(LOG_JOBS_WAITING_MAX);
        let writing = spawn(TaskPriority::Foreground, writer.run(receiver));
        Ok((Self { contents: Rc::new(RefCell::new(contents)), jobs }, writing))
    }

    /// Returns the ID of the last purged entry, which a snapshot must cover.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.contents.borrow().summary.purged
    }

    /// Makes the records visible to readers and then queues them for writing.
    async fn queue(&self, records: Vec<Record>, waiter: Waiter) -> io::Result<()> {
        for record in &records {
            self.contents.borrow_mut().apply(record.clone()).map_err(io::Error::other)?;
        }
        let job = Job { records, waiter };
        self.jobs.send(job).await.map_err(|_| io::Error::other("the metadata log writer has stopped"))
    }

    async fn queue_and_wait(&self, record: Record) -> io::Result<()> {
        let (reply, response) = oneshot::channel();
        self.queue(vec![record], Waiter::Reply(reply)).await?;
        response.await.unwrap_or_else(|_| Err(io::Error::other("the metadata log writer has stopped")))
    }
}

struct ReplayedLog {
    contents: LogContents,
    segments: Vec<ReplayedSegment>,
    torn: Option<TornWrite>,
}

/// What a crash has left at the end of the last segment.
struct TornWrite {
    path: PathBuf,
    bytes: usize,
    /// Whether the segment has its header record. Otherwise the whole file has to go.
    has_header: bool,
}

/// Returns the entries of the log in `dir`, without changing any file.
pub(crate) async fn read_entries(dir: &Path, node: u64) -> Result<impl Iterator<Item = Entry>, OpenLogError> {
    Ok(read_all(dir, node).await?.contents.entries.into_values())
}

/// Replays all segments, without changing any file.
async fn read_all(dir: &Path, node: u64) -> Result<ReplayedLog, OpenLogError> {
    let disk = |source| OpenLogError::Disk { dir: dir.to_owned(), source };
    let replay_error = |source| OpenLogError::Replay { dir: dir.to_owned(), source };
    let listed = fs::list_dir(dir).await.map_err(disk)?;
    let number_of = |name: &str| name.strip_suffix(".log").and_then(|stem| stem.parse::<u64>().ok());
    let numbers: Vec<u64> = listed.iter().filter_map(|entry| number_of(&entry.name)).collect();
    let mut contents = LogContents::default();
    let mut read: Vec<ReplayedSegment> = Vec::new();
    let mut torn = None;
    for &number in &numbers {
        let corrupt = |reason| replay_error(ReplayError::Corrupt { segment: number, position: 0, reason });
        if read.last().is_some_and(|before| before.number + 1 != number) {
            return Err(corrupt("the previous segment is missing"));
        }
        let segment_position =
            if Some(&number) == numbers.last() { SegmentPosition::Last } else { SegmentPosition::Earlier };
        let path = segment_path(dir, number);
        let bytes = fs::read_file(&path).await.map_err(disk)?;
        let segment = read_segment(&mut contents, node, number, segment_position, &bytes).map_err(replay_error)?;
        let torn_bytes = segment.as_ref().map_or_else(|| len_without_padding(&bytes), |segment| segment.torn_bytes);
        if segment.is_none() && torn_bytes > BLOCK {
            return Err(corrupt("the segment header is invalid"));
        }
        if torn_bytes > 0 || segment.is_none() {
            torn = Some(TornWrite { path, bytes: torn_bytes, has_header: segment.is_some() });
        }
        read.extend(segment);
    }
    check_contiguous(&contents, numbers.first().copied().unwrap_or(1)).map_err(replay_error)?;
    Ok(ReplayedLog { contents, segments: read, torn })
}

/// Closes the last segment by overwriting any torn write with the end record, and syncs what a crashed process wrote.
///
/// The end record either starts a block or shares it only with an unacknowledged write, so no acknowledged data is
/// rewritten.
async fn close_last_segment(dir: &Path, last: &ReplayedSegment) -> io::Result<()> {
    let options = OpenOptions { create: false, direct: false, write: true };
    let file = File::open(&segment_path(dir, last.number), options).await?;
    if last.is_ended {
        return file.sync().await;
    }
    end_segment(&file, &Arena::new(2 * BLOCK), last.partial_block_start, &last.partial_block).await
}

impl RaftLogReader<Quorum> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.contents.borrow().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    /// Returns as many entries as fit into one message to another controller.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut bytes = 0;
        let contents = self.contents.borrow();
        let fitting = contents.entries.range(start..end).take_while(|(_, entry)| {
            let fits = bytes < PEER_ENTRIES_BYTES_SOFT_MAX;
            bytes += match &entry.payload {
                EntryPayload::Normal(proposal) => proposal.0.len(),
                EntryPayload::Blank | EntryPayload::Membership(_) => 0,
            };
            fits
        });
        Ok(fitting.map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.contents.borrow().summary.vote)
    }
}

impl RaftLogStorage<Quorum> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Quorum>> {
        let contents = self.contents.borrow();
        Ok(LogState { last_purged_log_id: contents.summary.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.queue_and_wait(Record::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            Some(id) => self.queue(vec![Record::Committed(id)], Waiter::Detached).await,
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.contents.borrow().summary.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Quorum>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(Record::Entry).collect();
        self.queue(records, Waiter::Flushed(callback)).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        self.queue_and_wait(Record::Truncate { from }).await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.queue_and_wait(Record::Purge(id)).await
    }
}
