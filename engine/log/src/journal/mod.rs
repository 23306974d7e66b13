//! The journal, which makes the appends of many logs survive a process crash with a single write.
//!
//! A shard has one journal in each log directory. The commit task copies the new batches of all its logs into one
//! record and writes that to the page cache. When the write completes, the logs' written offsets advance (R1). The
//! batches stay in the tails until they have been written to their segments in large direct writes (`tail`).
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `format` | Records and entries |
//! | `files` | The bounded set of files, and their reuse |
//! | `purge` | Emptying the files, so that deleted records do not remain in them |
//! | `fence` | Excluding discarded records from replay |
//! | `replay` | Copying the entries into the segments after a crash |
//!
//! # Invariants
//! - Every written batch is in its segment file or in a live record.
//! - A record states where in a segment its batches belong. Replaying it is therefore idempotent, and does not depend
//!   on the order of records or on which shard owned the log.
//! - A file is overwritten only after a record has declared its records obsolete. After a process crash, a missing live
//!   record therefore means corruption.
//! - An empty record follows each one with entries in the same write, so the same holds for the last of those.
//! - The journal never blocks a log. While it is full, logs write to their segments directly.

mod fence;
mod files;
mod format;
mod purge;
mod replay;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use sakia_io::sync::local_mutex::LocalMutex;
use sakia_io::sync::notify::Notify;
use sakia_io::{File, OpenOptions, TaskPriority, fs, now, random_u64, should_yield, sleep, spawn, yield_now};
use sakia_protocol::ids::TopicIdPartition;
use usize_cast::FromUsize;

pub(crate) use fence::FENCE_FILE;
pub(crate) use fence::Fence;
pub use fence::JournalRegistry;
pub(crate) use format::{Entry, RecordBuilder};
pub(crate) use replay::{RECORDS_LOST_FILE, check_versions, replay};

use crate::limits::{JOURNAL_BYPASS_BYTES, JOURNAL_FILES_MAX, JOURNAL_GROUP_BYTES, JOURNAL_RECORD_BYTES};
use crate::log_dir::delete_journal_dir;
use crate::metrics::LogMetrics;
use crate::tail::{Commit, JournalPin, LogWriter, WriteQueue};
use crate::{DISK_FULL_RETRY_INTERVAL, DiskFullFlag};
use fence::NextSequence;
use files::{FreeFile, JournalFiles};
use format::{JournalId, RecordHeader};

/// The journal of one shard in one log directory.
pub struct Journal {
    id: JournalId,
    log_dir: PathBuf,
    /// The size at which a file is full, however many logs have entries in it.
    file_bytes_max: usize,
    files: RefCell<JournalFiles>,
    next_sequence: Arc<NextSequence>,
    registry: JournalRegistry,
    /// The logs that have batches to commit. Each log is here at most once.
    queued: RefCell<VecDeque<Weak<LogWriter>>>,
    has_queued: Notify,
    has_new_entries: Notify,
    /// Held while files are created, written or removed.
    write_lock: LocalMutex,
    /// The commits that wait for the next sync. A log has at most one for `flush.messages` and one for `flush.ms`.
    unsynced: RefCell<Vec<Commit>>,
    has_unsynced: Notify,
    /// Whether a file was created since the directory was last synced.
    has_unsynced_dir: Cell<bool>,
    /// The first failure of a write or sync, after which nothing more is committed (R6).
    failure: RefCell<Option<Rc<io::Error>>>,
    /// Set if a log was dropped without being closed. No file is reused or removed afterwards.
    keeps_all_records: Cell<bool>,
    /// The segment writes of this journal's logs.
    pub(crate) write_queue: Rc<WriteQueue>,
    pub(crate) disk_full: DiskFullFlag,
    is_waiting_for_space: Cell<bool>,
    pub(crate) metrics: LogMetrics,
}

impl Journal {
    /// Creates a journal of about `capacity_bytes` and starts its tasks on the current shard. Its files are created on
    /// demand. [`LogDir::open`](crate::log_dir::LogDir::open) must have replayed the journals of the previous process.
    ///
    /// All journals of the log directory share `registry` and `disk_full`. A journal or a log raises that flag when
    /// a write finds no space.
    pub fn start(
        log_dir: &Path,
        capacity_bytes: usize,
        registry: JournalRegistry,
        disk_full: DiskFullFlag,
        metrics: LogMetrics,
    ) -> Rc<Self> {
        let id = JournalId(random_u64());
        let journal = Rc::new(Self {
            id,
            log_dir: log_dir.to_owned(),
            file_bytes_max: capacity_bytes / JOURNAL_FILES_MAX,
            files: RefCell::default(),
            next_sequence: registry.register(id),
            registry,
            queued: RefCell::default(),
            has_queued: Notify::default(),
            has_new_entries: Notify::default(),
            write_lock: LocalMutex::default(),
            unsynced: RefCell::default(),
            has_unsynced: Notify::default(),
            has_unsynced_dir: Cell::new(false),
            failure: RefCell::new(None),
            keeps_all_records: Cell::new(false),
            write_queue: Rc::default(),
            disk_full,
            is_waiting_for_space: Cell::new(false),
            metrics,
        });
        spawn(TaskPriority::Foreground, journal.clone().run_commit_loop()).detach();
        spawn(TaskPriority::Foreground, journal.clone().run_sync_loop()).detach();
        spawn(TaskPriority::Background, purge::run(journal.clone())).detach();
        journal
    }

    /// Removes the journal's files. Call this after closing its logs. If a log failed to write its segments, the files
    /// are kept for the next startup.
    ///
    /// # Errors
    /// Returns an I/O error if the files cannot be removed. Replaying them is harmless.
    pub async fn close(&self) -> io::Result<()> {
        if self.is_waiting_for_space.get() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let _write_guard = self.write_lock.lock().await;
        self.queued.take();
        if self.keeps_all_records.get() || self.files.borrow().is_needed() || self.files.take().count() == 0 {
            return Ok(());
        }
        delete_journal_dir(&self.log_dir, &self.id.dir_name()).await
    }

    pub(crate) fn enqueue(&self, log: &Rc<LogWriter>) {
        self.queued.borrow_mut().push_back(Rc::downgrade(log));
        self.has_queued.notify();
    }

    /// Completes `commit` once the journal has been synced. Concurrent commits share one sync.
    pub(crate) fn complete_after_sync(&self, commit: Commit) {
        self.unsynced.borrow_mut().push(commit);
        self.has_unsynced.notify();
    }

    /// Returns the number of uncommitted bytes from which a log writes to its segment instead. A log that needs syncs
    /// uses the journal for as long as it can, because it shares them there.
    pub(crate) fn bypass_bytes(&self, is_durable: bool) -> usize {
        let limit = if is_durable { JOURNAL_RECORD_BYTES } else { JOURNAL_BYPASS_BYTES };
        limit.min(self.file_bytes_max)
    }

    /// Returns a fence that excludes the records of all journals in the log directory so far.
    pub(crate) fn fence(&self) -> Fence {
        self.registry.fence()
    }

    /// Remembers that a closed log may have left entries, which do not belong to a later log of the same partition.
    pub(crate) fn on_log_closed(&self, key: TopicIdPartition) {
        self.registry.on_log_closed(key);
    }

    /// Keeps every live record for the next startup, because a log did not write its segments.
    pub(crate) fn keep_all_records(&self) {
        self.keeps_all_records.set(true);
    }

    /// Returns whether a log that is about to be opened needs a fence against the entries of a closed one.
    pub(crate) fn may_have_entries_of(&self, key: TopicIdPartition) -> bool {
        self.registry.may_have_entries_of(key)
    }

    fn dir(&self) -> PathBuf {
        self.log_dir.join(self.id.dir_name())
    }

    /// Commits groups, one at a time. Logs that are appended to during a write form the next group.
    async fn run_commit_loop(self: Rc<Self>) {
        let mut record = RecordBuilder::default();
        let mut group = Vec::new();
        loop {
            while self.queued.borrow().is_empty() {
                self.has_queued.wait().await;
            }
            let write_guard = self.write_lock.lock().await;
            match self.commit_group(&mut record, &mut group).await {
                Ok(()) => group.drain(..).for_each(Commit::on_journaled),
                Err(error) => {
                    let queued = self.queued.take();
                    let logs = group.drain(..).map(Commit::into_log).chain(queued.iter().filter_map(Weak::upgrade));
                    self.fail("write", error, logs);
                }
            }
            drop(write_guard);
            if !self.queued.borrow().is_empty() && should_yield() {
                yield_now().await;
            }
        }
    }

    /// Writes one record with the batches of the queued logs, and adds their commits to `group`.
    async fn commit_group(&self, record: &mut RecordBuilder, group: &mut Vec<Commit>) -> Result<(), Rc<io::Error>> {
        self.check_not_failed()?;
        if self.queued.borrow().is_empty() {
            // The journal was closed while this task waited for the lock.
            return Ok(());
        }
        if !self.ensure_space().await? {
            self.metrics.journal_full.increment();
            self.queued.take().iter().filter_map(Weak::upgrade).for_each(|log| log.bypass_journal());
            return Ok(());
        }
        self.collect_group(record, group);
        if !group.is_empty() {
            self.has_new_entries.notify();
            self.write_record(record).await?;
        }
        if group.iter().any(Commit::is_durable) {
            self.files.borrow_mut().current().expect("a record was written").needs_sync = true;
        }
        self.check_not_failed()
    }

    fn collect_group(&self, record: &mut RecordBuilder, group: &mut Vec<Commit>) {
        let mut files = self.files.borrow_mut();
        let current = files.current().expect("the journal has space");
        let limit = JOURNAL_GROUP_BYTES.min(self.file_bytes_max - current.end);
        while record.len() < limit {
            let Some(log) = self.queued.borrow_mut().pop_front() else { return };
            if let Some(commit) = log.upgrade().and_then(|log| log.begin_commit(record)) {
                JournalPin::add(&mut current.pins, current.first_sequence, &commit);
                group.push(commit);
            }
        }
    }

    /// Begins another file if the current one is full. Returns `false` if every file is live.
    async fn ensure_space(&self) -> io::Result<bool> {
        if self.files.borrow_mut().current().is_some_and(|current| !current.is_full(self.file_bytes_max)) {
            return Ok(true);
        }
        self.begin_next_file().await
    }

    /// Returns `false` if every file is live. The caller must hold the write lock.
    async fn begin_next_file(&self) -> io::Result<bool> {
        if !self.keeps_all_records.get() {
            self.files.borrow_mut().reclaim();
        }
        if self.files.borrow().is_full() {
            return Ok(false);
        }
        let free = self.files.borrow_mut().take_free();
        let file = match free {
            Some(file) => {
                // This empty record declares the file's records obsolete before they are overwritten.
                self.write_record(&mut RecordBuilder::default()).await?;
                file
            }
            None => FreeFile { file: self.create_file().await?, is_stale: false },
        };
        self.files.borrow_mut().begin(file, self.next_sequence.get());
        Ok(true)
    }

    async fn create_file(&self) -> io::Result<File> {
        let dir = self.dir();
        let path = dir.join(format!("{:02}.journal", self.files.borrow().count()));
        self.retry_while_disk_full(|| fs::create_dir_all(&dir)).await?;
        let options = OpenOptions { create: true, direct: false, write: true };
        let file = self.retry_while_disk_full(|| File::open(&path, options)).await?;
        self.has_unsynced_dir.set(true);
        Ok(file)
    }

    async fn write_record(&self, record: &mut RecordBuilder) -> io::Result<()> {
        let (file, bytes, position) = {
            let mut files = self.files.borrow_mut();
            let sequence = self.next_sequence.advance();
            let header = RecordHeader { journal: self.id, sequence, first_live: files.first_live() };
            let current = files.current().expect("the journal has a file");
            let position = current.end;
            let (bytes, len) = if record.len() == 0 {
                record.finish(header, position)
            } else {
                record.finish_with_seal(header, self.next_sequence.advance(), position)
            };
            current.end += len;
            self.metrics.journal_bytes.add(u64::from_usize(len));
            (current.file.clone(), bytes, u64::from_usize(position))
        };
        self.metrics.journal_writes.increment();
        self.retry_while_disk_full(|| file.write_buffered(bytes.clone(), position)).await
    }

    /// Repeats an operation until the disk has space for it. A record cannot be skipped, because replay takes a gap in
    /// the sequence for corruption. Waiting here holds no lock of a log, so retention can free space meanwhile.
    async fn retry_while_disk_full<T, F: Future<Output = io::Result<T>>>(
        &self,
        mut operation: impl FnMut() -> F,
    ) -> io::Result<T> {
        loop {
            let result = operation().await;
            let is_full = result.as_ref().is_err_and(|error| self.disk_full.raise_on(error));
            self.is_waiting_for_space.set(is_full);
            if !is_full {
                return result;
            }
            sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
    }

    /// Syncs for `flush.messages` and `flush.ms`. This is a separate task, so that other logs do not wait for it.
    async fn run_sync_loop(self: Rc<Self>) {
        loop {
            self.has_unsynced.wait().await;
            let commits = self.unsynced.take();
            match self.sync().await {
                Ok(()) => commits.into_iter().for_each(Commit::on_synced),
                Err(error) => self.fail("sync", error, commits.into_iter().map(Commit::into_log)),
            }
        }
    }

    async fn sync(&self) -> Result<(), Rc<io::Error>> {
        self.check_not_failed()?;
        let files = self.files.borrow_mut().take_unsynced();
        if !files.is_empty() && self.has_unsynced_dir.replace(false) {
            for dir in [&self.dir(), &self.log_dir] {
                fs::sync_dir(dir).await?;
            }
        }
        for file in files {
            let started = now();
            file.sync().await?;
            self.metrics.sync_micros.record_time(now() - started);
        }
        Ok(())
    }

    fn check_not_failed(&self) -> Result<(), Rc<io::Error>> {
        self.failure.borrow().clone().map_or(Ok(()), Err)
    }

    /// Takes the logs offline whose commits have failed. Every later commit fails too (R6).
    fn fail(&self, action: &str, error: Rc<io::Error>, logs: impl Iterator<Item = Rc<LogWriter>>) {
        let error = self.failure.borrow_mut().get_or_insert(error).clone();
        for log in logs {
            log.on_journal_failed(action, &self.dir(), &error);
        }
    }
}
