//! Writes the tail to the segment files with direct I/O. Each write covers all unwritten data of one chunk.
//!
//! Normally the journal has already committed the batches, and a chunk is written once it is full. A chunk is written
//! earlier if its batches bypass the journal, or if the journal, the tail memory or a flush needs it. A rolled segment
//! is trimmed after its last write and finalized in the background. Logs that roll together take turns for that write.
//!
//! At most one write per log is in flight, so writes to the same block never race. Rewriting a block never changes the
//! bytes already written (R5). Cancelling a write takes the log offline, because the outcome is unknown.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::prefetch::Prefetch;
use sakia_io::sync::local_mutex::LocalMutex;
use sakia_io::sync::select::either;
use sakia_io::{Instant, TaskPriority, now, sleep, spawn};
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::ids::Offset;
use usize_cast::FromUsize;

use super::commit::JournalState;
use super::memory::{IDLE_TIMEOUT, MemoryUser, RETRY_INTERVAL, SWEEP_INTERVAL};
use super::write_queue::WritePriority;
use super::{AppendContext, Tail, TailChunk, TailFull, TailMemory};
use crate::health::LogHealth;
use crate::segment::{FileKind, SegmentStage};
use crate::segments::{LogFlusher, LogPosition, SegmentStore};
use crate::{DISK_FULL_RETRY_INTERVAL, Journal, LogError, LogResources};

/// Holds the appended batches of one log until they are in its segment files, and advances the written offset.
///
/// The journal, the write queue and the tail memory refer to a log through its writer. `commit.rs` has the methods that
/// concern the journal.
pub(crate) struct LogWriter {
    pub(super) health: Rc<LogHealth>,
    pub(super) store: Rc<SegmentStore>,
    pub(super) flusher: Rc<LogFlusher>,
    pub(super) journal: Rc<Journal>,
    memory: Rc<TailMemory>,
    pub(super) tail: RefCell<Tail>,
    /// The end of the batches that survive a process crash, in the segments or in the journal.
    pub(super) written: Cell<LogPosition>,
    pub(super) journal_state: JournalState,
    /// The batches below this offset are written without waiting for their chunk to fill.
    pub(super) write_target: Cell<Offset>,
    /// The files are synced once they reach this offset.
    sync_target: Cell<Offset>,
    /// Held during a write or truncation, that is, while the end of the log changes on disk.
    pub(crate) write_lock: LocalMutex,
    /// Whether the log is in the write queue or with one of its workers.
    is_scheduled: Cell<bool>,
    is_finalizing: Cell<bool>,
    is_truncating: Cell<bool>,
    last_append: Cell<Instant>,
    /// Whether a consumer has read the log in its current role. Until then, a follower caches no chunks.
    pub(crate) has_consumers: Cell<bool>,
}

impl Prefetch for LogWriter {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.tail.prefetch(depth);
    }
}

impl LogWriter {
    /// Creates the writer of a log whose batches are all in its files. `partial_block` has the bytes after the last
    /// block boundary.
    pub(crate) fn new(
        store: Rc<SegmentStore>,
        flusher: Rc<LogFlusher>,
        resources: &LogResources,
        partial_block: Vec<u8>,
        has_journal_entries: bool,
    ) -> Rc<Self> {
        let end = store.segments().file_end();
        let writer = Rc::new(Self {
            health: store.health.clone(),
            store,
            flusher,
            journal: resources.journal.clone(),
            memory: resources.memory.clone(),
            tail: RefCell::new(Tail::new(partial_block)),
            written: Cell::new(end),
            journal_state: JournalState::new(end.offset, has_journal_entries),
            write_target: Cell::new(Offset::ZERO),
            sync_target: Cell::new(Offset::ZERO),
            write_lock: LocalMutex::default(),
            is_scheduled: Cell::new(false),
            is_finalizing: Cell::new(false),
            is_truncating: Cell::new(false),
            last_append: Cell::new(now()),
            has_consumers: Cell::new(false),
        });
        let _ = writer.store.activity.user.set(Rc::<Self>::downgrade(&writer));
        writer
    }

    pub(crate) fn written_offset(&self) -> Offset {
        self.written.get().offset
    }

    pub(super) fn log_end_offset(&self) -> Offset {
        self.store.segments().log_end_offset()
    }

    pub(crate) fn file_end(&self) -> LogPosition {
        self.store.segments().file_end()
    }

    pub(crate) fn is_truncating(&self) -> bool {
        self.is_truncating.get()
    }

    pub(crate) fn is_finalizing(&self) -> bool {
        self.is_finalizing.get()
    }

    #[cfg(test)]
    pub(crate) fn memory_start(&self) -> Option<Offset> {
        self.tail.borrow().first()
    }

    pub(crate) fn is_in_memory(&self, offset: Offset) -> bool {
        self.tail.borrow().contains(offset)
    }

    /// Returns the number of chunks that end after `offset`.
    pub(crate) fn count_chunks_after(&self, offset: Offset) -> usize {
        let tail = self.tail.borrow();
        tail.chunks.len() - tail.first_ending_after(offset)
    }

    /// Leases the batches of one chunk, from the one that contains `offset` or else from the next one. Returns `None`
    /// if that batch is not in memory.
    pub(crate) fn batches_from(&self, offset: Offset) -> Option<Bytes> {
        let view = self.tail.borrow().view(offset)?;
        let hint = self.store.segments().position_before(view.segment, offset);
        let mut at = hint.max(view.position).since(view.position);
        loop {
            let batch = BatchHeader::parse(&view.bytes[at..]).expect("tail must contain only whole batches");
            if batch.last_offset() >= offset {
                return Some(view.bytes.slice(at..));
            }
            at += batch.len;
        }
    }

    /// Returns the bytes between the end of the log and the block boundary before it.
    pub(crate) fn partial_block(&self) -> Vec<u8> {
        self.tail.borrow().carried(self.store.segments().end()).to_vec()
    }

    /// Copies a batch to `end`, the end of the log. Afterwards, the caller must call [`Self::on_appended`].
    pub(crate) fn append(
        &self,
        batch: &BatchHeader,
        head: &[u8],
        body: &[u8],
        end: LogPosition,
        context: AppendContext,
    ) -> Result<(), TailFull> {
        if !self.tail.borrow().has_space(end, batch.len) {
            self.memory.trim_cache();
            self.tail.borrow_mut().add_chunk(&self.memory, context.is_replicated, end, batch.len)?;
        }
        self.tail.borrow_mut().append(head, body, end, batch.next_offset());
        self.last_append.set(context.now);
        Ok(())
    }

    /// Schedules the work that follows an append. Even a failed append may have rolled the segment.
    pub(crate) fn on_appended(self: &Rc<Self>) {
        self.store.activity.mark_active();
        self.cache_full_chunks();
        self.schedule_commit();
        self.schedule_write();
    }

    pub(crate) async fn wait_for_space(&self) {
        let changed = &self.health.changed;
        either(changed.changed_since(changed.version()), sleep(RETRY_INTERVAL)).await;
    }

    /// Schedules the write of the batches below `write_end` even if their chunk is not full, and the sync of those
    /// below `sync_end`.
    pub(crate) fn request_write(self: &Rc<Self>, write_end: Offset, sync_end: Option<Offset>) {
        self.write_target.update(|target| target.max(write_end));
        if let Some(sync_end) = sync_end {
            self.sync_target.update(|target| target.max(sync_end));
        }
        self.schedule_write();
    }

    fn is_write_due(&self) -> bool {
        self.file_end().offset < self.write_target.get()
            || self.tail.borrow().unwritten_full_chunk_end().is_some_and(|end| end <= self.written_offset())
    }

    /// Makes the end of a rolled segment due if the queue admits another such write. Otherwise the next append tries
    /// again, and [`MemoryUser::sweep`] requests the write if none comes.
    fn maybe_request_rolled_write(&self) {
        let rolled_end = self.store.segments().active().base;
        let is_waiting = self.file_end().offset.max(self.write_target.get()) < rolled_end;
        if is_waiting && rolled_end <= self.written_offset() && self.journal.write_queue.try_admit_rolled_write() {
            self.write_target.set(rolled_end);
        }
    }

    fn is_sync_due(&self) -> bool {
        let target = self.sync_target.get();
        self.flusher.durability().segments_synced < target && target <= self.file_end().offset
    }

    /// Puts the log in the write queue if a write or sync is due.
    pub(super) fn schedule_write(self: &Rc<Self>) {
        if self.is_scheduled.get() {
            return;
        }
        self.maybe_request_rolled_write();
        if (self.is_write_due() || self.is_sync_due()) && self.health.is_open() {
            self.is_scheduled.set(true);
            let priority = if self.is_bypassing_journal() { WritePriority::Commit } else { WritePriority::WriteBehind };
            self.journal.write_queue.push(self, priority);
        }
    }

    /// Performs one write or sync for the write queue, and queues the log again if more is due.
    pub(super) async fn run_scheduled_write(self: &Rc<Self>) {
        let write_guard = self.write_lock.lock().await;
        let result = if self.is_sync_due() && self.health.is_open() {
            self.flusher.sync_segments(self.file_end()).await
        } else if self.is_write_due() {
            self.write_chunk().await
        } else {
            Ok(())
        };
        drop(write_guard);
        // Any other failure has taken the log offline, which reports it to the listener.
        if let Err(LogError::DiskFull(_)) = result {
            sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
        self.is_scheduled.set(false);
        self.schedule_write();
    }

    /// Writes the batches below `end` to the segment files. The caller must hold the write lock.
    pub(crate) async fn write_segments_locked(self: &Rc<Self>, end: Offset) -> Result<(), LogError> {
        while self.file_end().offset < end {
            self.write_chunk().await?;
        }
        Ok(())
    }

    /// Writes the oldest chunk that has unwritten data, which must exist. The caller must hold the write lock.
    async fn write_chunk(self: &Rc<Self>) -> Result<(), LogError> {
        self.health.check_open()?;
        let (write, blocks) = self.tail.borrow().next_write().expect("the tail has unwritten data");
        let end = write.end;
        self.trim_rolled_segments(end.segment).await?;
        let file = self.store.open_for_write(end.segment).await?;
        let metrics = &self.journal.metrics;
        metrics.segment_writes.increment();
        metrics.segment_bytes.add(u64::from_usize(blocks.len()));
        let mut cancel_guard = WriteCancelGuard { health: &self.health, done: false };
        let written = file.write_range(blocks, write.position).await;
        cancel_guard.done = true;
        written.map_err(|error| self.on_write_error("write", end.segment, &error))?;
        if end.offset > self.written_offset() && self.flusher.reaches_flush_messages(end.offset) {
            self.flusher.sync_segments(end).await?;
        }
        self.tail.borrow_mut().complete(&write);
        self.store.segments_mut().set_file_end(end);
        let has_advanced = self.advance_written(end, false);
        self.cache_full_chunks();
        self.on_progress(has_advanced);
        // If this write completed a rolled segment, trim it now instead of at the next write.
        self.trim_rolled_segments(end.offset).await
    }

    fn on_write_error(&self, action: &str, base: Offset, error: &std::io::Error) -> LogError {
        self.health.on_write_error(action, &self.store.path(FileKind::Log, base), error)
    }

    /// Hands the chunks that are full and written to the cache of recent batches, which decides when they are freed.
    fn cache_full_chunks(self: &Rc<Self>) {
        loop {
            let Some(&TailChunk { next, is_replicated, .. }) = self.tail.borrow_mut().take_cacheable() else { return };
            if is_replicated && (!self.has_consumers.get() || self.memory.is_overflow_in_use()) {
                self.evict_below(next);
            } else {
                self.memory.cache(Rc::<Self>::downgrade(self), next);
            }
        }
    }

    /// Trims the fully written, rolled segments that start below `below`, and schedules their finalization. The caller
    /// must hold the write lock.
    pub(crate) async fn trim_rolled_segments(self: &Rc<Self>, below: Offset) -> Result<(), LogError> {
        loop {
            let Some((base, end)) = self.store.segments().next_to_trim(below) else { return Ok(()) };
            let file = self.store.open_for_write(base).await?;
            file.truncate(end.in_file()).await.map_err(|error| self.on_write_error("truncation", base, &error))?;
            if base == Offset::ZERO {
                // If a power loss kept only the second segment's file, replay would take the first one for deleted.
                self.store.sync_dir().await?;
            }
            if let Some(segment) = self.store.segments_mut().get_mut(base)
                && let SegmentStage::Rolled(at_roll) = segment.stage.clone()
            {
                segment.stage = SegmentStage::Trimmed(at_roll);
            }
            if !self.is_finalizing.replace(true) {
                spawn(TaskPriority::Background, self.clone().finalize_in_background()).detach();
            }
        }
    }

    async fn finalize_in_background(self: Rc<Self>) {
        // Any other failure has already been logged and has taken the log offline.
        while let Err(LogError::DiskFull(_)) = self.flusher.finalize_all().await {
            sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
        self.is_finalizing.set(false);
    }

    /// Stops commits and fences the journal. The log is unchanged if this fails. The caller must hold the write lock.
    pub(crate) async fn begin_truncation(self: &Rc<Self>) -> Result<TruncationGuard<'_>, LogError> {
        self.is_truncating.set(true);
        let guard = TruncationGuard { writer: self, ended: false };
        if let Err(error) = self.fence_journal_after(self.write_segments_locked(self.log_end_offset())).await {
            guard.end();
            self.schedule_commit();
            return Err(error);
        }
        Ok(guard)
    }

    /// Continues at `end` after a truncation. Later appends use a new chunk, and existing leases stay valid.
    pub(crate) fn restart_at(&self, end: LogPosition, partial_block: Vec<u8>) {
        self.tail.replace(Tail::new(partial_block));
        self.has_consumers.set(false);
        self.written.set(end);
        self.write_target.set(Offset::ZERO);
        self.sync_target.set(Offset::ZERO);
        self.journal_state.truncate(end.offset);
    }

    /// Forgets the batches below `next`, because the cleaner has replaced their segments.
    pub(crate) fn on_swapped(&self, next: Offset) {
        self.tail.borrow_mut().discard_below(next);
        self.written.update(|written| written.after_swap(next));
    }

    /// Releases the tail's chunks. Returns `false` if some of their batches are not in the segment files yet.
    fn try_release_tail(&self) -> bool {
        if self.file_end().offset < self.log_end_offset() || self.is_truncating() {
            return false;
        }
        self.tail.borrow_mut().release(self.store.segments().end());
        true
    }

    /// Releases the tail, the files and the cached indexes. Returns `false` if batches are not in the segment yet.
    pub(crate) fn try_release(&self) -> bool {
        if !self.try_release_tail() {
            return false;
        }
        let mut segments = self.store.segments_mut();
        segments.active_mut().file = None;
        segments.close_finalized(|_| true);
        true
    }
}

impl MemoryUser for LogWriter {
    fn evict_below(&self, offset: Offset) {
        self.tail.borrow_mut().evict_below(offset);
    }

    fn give_up_tail(self: Rc<Self>) {
        if !self.try_release_tail() {
            self.request_write(self.written_offset(), None);
        }
    }

    fn sweep(self: Rc<Self>, now: Instant) -> bool {
        // Even a busy log must not keep the indexes of segments that are no longer read.
        self.store.segments_mut().close_finalized(|last_use| now >= last_use + IDLE_TIMEOUT);
        let last_append = self.last_append.get();
        if now - last_append < SWEEP_INTERVAL {
            return true;
        }
        if !self.health.is_open() {
            return false;
        }
        self.request_write(self.written_offset(), None);
        let active_since = &self.store.activity.since;
        let last_use = active_since.get().map_or(last_append, |since| since.max(last_append));
        if now - last_use < IDLE_TIMEOUT {
            return true;
        }
        if self.tail.borrow().cached > 0 {
            self.store.segments_mut().active_mut().file = None;
            active_since.set(Some(now));
            return true;
        }
        if !self.try_release() {
            return true;
        }
        active_since.set(None);
        false
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        // The log's pins end with it, but the journal may have the only copy of its newest records.
        if !self.health.is_closed() {
            self.journal.keep_all_records();
        }
    }
}

/// Takes the log offline if a write is cancelled before it completes.
struct WriteCancelGuard<'a> {
    health: &'a LogHealth,
    done: bool,
}

impl Drop for WriteCancelGuard<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.health.set_offline("a write was cancelled");
        }
    }
}

/// Marks a truncation as in progress. Dropping the guard without calling `end` takes the log offline.
pub(crate) struct TruncationGuard<'a> {
    writer: &'a LogWriter,
    ended: bool,
}

impl TruncationGuard<'_> {
    pub(crate) fn end(mut self) {
        self.ended = true;
    }
}

impl Drop for TruncationGuard<'_> {
    fn drop(&mut self) {
        self.writer.is_truncating.set(false);
        if !self.ended && self.writer.health.is_open() {
            self.writer.health.set_offline("a truncation was cancelled");
        }
    }
}
