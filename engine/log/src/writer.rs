//! Writes the tail to the segment files with direct I/O. Each write covers all unwritten data of one chunk.
//!
//! Normally the journal has already committed the batches, and a chunk is written once it is full. A chunk is written
//! earlier if its batches bypass the journal, or if the journal, the tail memory or a flush needs it. A rolled segment
//! is trimmed after its last write and finalized in the background.
//!
//! At most one write per log is in flight, so writes to the same block never race. Rewriting a block never changes the
//! bytes already written (R5). Cancelling a write takes the log offline, because the outcome is unknown.

use std::cell::Cell;

use sakia_io::{File, OpenOptions, TaskPriority, fs, now, sleep, spawn};
use sakia_protocol::ids::Offset;

use crate::segment::SegmentStage;
use crate::state::{LogPosition, LogState};
use crate::write_queue::WritePriority;
use crate::{DISK_FULL_RETRY_INTERVAL, Health, Log, LogConfig, LogError};

/// How much of a log is in its segment files, and how much has to be.
pub(super) struct FileProgress {
    /// The end of the batches in the files. Later batches are in the tail.
    pub(super) end: LogPosition,
    /// The offset below which the files are synced.
    pub(super) synced_offset: Offset,
    /// The batches below this offset are written without waiting for their chunk to fill.
    pub(super) write_target: Offset,
    /// The files are synced once they reach this offset.
    pub(super) sync_target: Offset,
    /// Whether the log is in the write queue or with one of its workers.
    is_scheduled: bool,
}

impl FileProgress {
    pub(super) fn new(end: LogPosition, synced_offset: Offset) -> Self {
        Self { end, synced_offset, write_target: Offset::ZERO, sync_target: Offset::ZERO, is_scheduled: false }
    }

    /// Starts over after a truncation to `end`.
    pub(super) fn reset(&mut self, end: LogPosition) {
        *self = Self { is_scheduled: self.is_scheduled, ..Self::new(end, self.synced_offset.min(end.offset)) };
    }

    fn is_sync_due(&self) -> bool {
        self.synced_offset < self.sync_target && self.sync_target <= self.end.offset
    }
}

impl LogState {
    fn is_write_due(&self) -> bool {
        let full_chunk_end = || self.tail.unwritten_full_chunk_end(self.active().base);
        self.file.end.offset < self.file.write_target || full_chunk_end().is_some_and(|end| end <= self.written.offset)
    }

    /// Returns whether writing up to `next` reaches the `flush.messages` limit of unsynced records.
    pub(super) fn reaches_flush_messages(&self, next: Offset, config: &LogConfig) -> bool {
        let unsynced = next.since(self.synced_offset).and_then(|delta| u64::try_from(delta.get()).ok());
        config.flush_messages.zip(unsynced).is_some_and(|(limit, unsynced)| unsynced >= limit)
    }
}

impl Log {
    /// Puts the log in the write queue if a write or sync is due.
    pub(super) fn schedule_write(&self) {
        let mut state = self.0.state.borrow_mut();
        if !state.file.is_scheduled && (state.is_write_due() || state.file.is_sync_due()) && self.check_open().is_ok() {
            state.file.is_scheduled = true;
            let is_bypassing = state.file.write_target > state.written.offset;
            let priority = if is_bypassing { WritePriority::Commit } else { WritePriority::WriteBehind };
            self.0.resources.journal.write_queue.push(self, priority);
        }
    }

    /// Performs one write or sync for the write queue, and queues the log again if more is due.
    pub(super) async fn run_scheduled_write(&self) {
        let write_guard = self.0.write_lock.lock().await;
        let (is_sync_due, is_write_due) = {
            let state = self.0.state.borrow();
            (state.file.is_sync_due(), state.is_write_due())
        };
        let result = if is_sync_due && self.check_open().is_ok() {
            self.sync_segments().await
        } else if is_write_due {
            self.write_chunk().await
        } else {
            Ok(())
        };
        drop(write_guard);
        // Any other failure has taken the log offline, which reports it to the listener.
        if let Err(LogError::DiskFull(_)) = result {
            sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
        self.0.state.borrow_mut().file.is_scheduled = false;
        self.schedule_write();
    }

    /// Writes the batches below `end` to the segment files. The caller must hold the write lock.
    pub(super) async fn write_segments_locked(&self, end: Offset) -> Result<(), LogError> {
        while self.file_offset() < end {
            self.write_chunk().await?;
        }
        Ok(())
    }

    /// Returns the offset after the last batch in the segment files.
    pub(super) fn file_offset(&self) -> Offset {
        self.0.state.borrow().file.end.offset
    }

    /// Writes the oldest chunk that has unwritten data, which must exist. The caller must hold the write lock.
    async fn write_chunk(&self) -> Result<(), LogError> {
        self.check_open()?;
        let (write, blocks) = self.0.state.borrow().tail.next_write().expect("the tail has unwritten data");
        let end = write.end;
        self.trim_rolled_segments(end.segment).await?;
        let file = self.open_for_write(end.segment).await?;
        let metrics = &self.0.resources.journal.metrics;
        metrics.segment_writes.increment();
        metrics.segment_bytes.add(u64::try_from(blocks.len()).expect("usize fits in u64"));
        let cancel_guard = WriteCancelGuard { log: self, done: Cell::new(false) };
        let written = file.write_range(blocks, write.position).await;
        cancel_guard.done.set(true);
        written.map_err(|error| self.on_write_error("write", &self.segment_path(end.segment), &error))?;
        let needs_sync = {
            let state = self.0.state.borrow();
            end.offset > state.written.offset && state.reaches_flush_messages(end.offset, &self.0.config.get())
        };
        if needs_sync {
            self.sync_segments_up_to(end).await?;
        }
        let has_advanced = {
            let mut state = self.0.state.borrow_mut();
            state.tail.complete(&write);
            state.file.end = end;
            state.advance_written(end, false)
        };
        self.cache_full_chunks();
        self.on_progress(has_advanced);
        // If this write completed a rolled segment, trim it now instead of at the next write.
        self.trim_rolled_segments(end.offset).await
    }

    /// Hands the chunks that are full and written to the cache of recent batches, which decides when they are freed.
    pub(super) fn cache_full_chunks(&self) {
        loop {
            let Some((next, bytes)) = self.0.state.borrow_mut().tail.take_cacheable() else { return };
            self.0.resources.memory.cache(self, next, bytes);
        }
    }

    /// Syncs everything that is in the segment files. The caller must hold the write lock.
    pub(super) async fn sync_segments(&self) -> Result<(), LogError> {
        let end = self.0.state.borrow().file.end;
        self.sync_segments_up_to(end).await
    }

    async fn sync_segments_up_to(&self, end: LogPosition) -> Result<(), LogError> {
        let (synced_offset, unsynced) = {
            let state = self.0.state.borrow();
            let synced_offset = state.file.synced_offset;
            let newest_first = state.segments.iter().rev().skip_while(|segment| segment.base > end.segment);
            let unsynced = newest_first.take_while(|segment| segment.stage != SegmentStage::Finalized);
            (synced_offset, unsynced.map(|segment| segment.base).collect::<Vec<_>>())
        };
        if synced_offset >= end.offset {
            return Ok(());
        }
        // The first sync of a segment must include the segments before it and the directory.
        let is_first_sync = synced_offset <= end.segment;
        for base in unsynced.into_iter().rev().filter(|base| is_first_sync || *base == end.segment) {
            let file = self.open_for_write(base).await?;
            self.sync_file(&file, base).await?;
        }
        if is_first_sync {
            self.sync_dir().await?;
        }
        self.mark_synced(end.offset);
        Ok(())
    }

    /// Trims the fully written, rolled segments that start below `below`, and schedules their finalization. The caller
    /// must hold the write lock.
    pub(super) async fn trim_rolled_segments(&self, below: Offset) -> Result<(), LogError> {
        loop {
            let next = {
                let state = self.0.state.borrow();
                // Search backwards from the active segment, because this runs on every write and a log can have
                // thousands of segments.
                let closed = state.segments.iter().rev().skip(1);
                let rolled = closed.take_while(|segment| matches!(segment.stage, SegmentStage::Rolled(_))).last();
                rolled.filter(|segment| segment.base < below).map(|segment| (segment.base, segment.end))
            };
            let Some((base, end)) = next else { return Ok(()) };
            if self.0.state.borrow().written_end(base) < end {
                return Ok(());
            }
            let file = self.open_for_write(base).await?;
            file.truncate(end.in_file())
                .await
                .map_err(|error| self.on_write_error("truncation", &self.segment_path(base), &error))?;
            if base == Offset::ZERO {
                // If a power loss kept only the second segment's file, replay would take the first one for deleted.
                self.sync_dir().await?;
            }
            if let Some(segment) = self.0.state.borrow_mut().segment_mut(base)
                && let SegmentStage::Rolled(at_roll) = segment.stage.clone()
            {
                segment.stage = SegmentStage::Trimmed(at_roll);
            }
            self.finalize_in_background();
        }
    }

    fn finalize_in_background(&self) {
        if self.0.is_finalizing.replace(true) {
            return;
        }
        let log = self.clone();
        spawn(TaskPriority::Background, async move {
            // Any other failure has already been logged and has taken the log offline.
            while let Err(LogError::DiskFull(_)) = log.finalize_trimmed_segments().await {
                sleep(DISK_FULL_RETRY_INTERVAL).await;
            }
            log.0.is_finalizing.set(false);
        })
        .detach();
    }

    /// Returns a segment's file for writing, creating it on the first write.
    pub(super) async fn open_for_write(&self, base: Offset) -> Result<File, LogError> {
        let open = self.0.state.borrow().segment(base).and_then(|segment| segment.file.clone());
        if let Some(file) = open {
            return Ok(file);
        }
        let path = self.segment_path(base);
        let options = OpenOptions { create: true, direct: true, write: true };
        let opened = File::open(&path, options).await;
        Ok(self.keep_open(base, opened.map_err(|error| self.on_write_error("open", &path, &error))?))
    }

    /// Creates a segment's file and makes its directory entry durable, so that earlier segments can be deleted safely.
    pub(super) async fn ensure_on_disk(&self, base: Offset) -> Result<(), LogError> {
        self.open_for_write(base).await?;
        self.sync_dir().await
    }

    /// Records that the segment files have just been synced below `end`.
    pub(super) fn mark_synced(&self, end: Offset) {
        let mut state = self.0.state.borrow_mut();
        state.file.synced_offset = state.file.synced_offset.max(end);
        state.synced_offset = state.synced_offset.max(end);
        state.synced_at = now();
    }

    pub(super) async fn sync_dir(&self) -> Result<(), LogError> {
        let synced = fs::sync_dir(&self.0.dir).await;
        synced.map_err(|error| self.fail("sync", &self.0.dir, &error))
    }
}

/// Takes the log offline if a write is cancelled before it completes.
struct WriteCancelGuard<'a> {
    log: &'a Log,
    done: Cell<bool>,
}

impl Drop for WriteCancelGuard<'_> {
    fn drop(&mut self) {
        if !self.done.get() {
            let cause = "a write was cancelled".to_owned();
            *self.log.0.health.borrow_mut() = Health::Offline(cause);
        }
    }
}
