//! Writes the tail to disk. Each write covers all unwritten data of one chunk.
//!
//! Batches that arrive during a write are grouped into the next one. A completed write advances the written offset,
//! which releases waiting responses. A rolled segment is trimmed after its last write and finalized in the background.
//!
//! At most one write per log is in flight, so writes to the same block never race. Rewriting a block never changes the
//! bytes already written (R5). Cancelling `write_next` during a write takes the log offline, because the outcome is
//! unknown.

use std::cell::Cell;
use std::io;

use sakia_io::{File, OpenOptions, TaskPriority, now, spawn};
use sakia_protocol::ids::Offset;

use crate::segment::SegmentStage;
use crate::tail::PendingWrite;
use crate::{Health, Log, LogError};

impl Log {
    /// Waits for unwritten data, performs one write and returns the new written offset. It also returns if a flush
    /// advanced the written offset. The partition's single writer task calls this in a loop.
    ///
    /// # Errors
    /// [`LogError::Closed`] if the log was closed, which ends the task. [`LogError::Offline`] if a write or sync failed
    /// (R6).
    pub async fn write_next(&self) -> Result<Offset, LogError> {
        loop {
            let seen = self.0.changed.version();
            self.check_open()?;
            self.write_once().await?;
            if let Some(written_offset) = self.take_unreported_offset() {
                return Ok(written_offset);
            }
            self.0.changed.changed_since(seen).await;
        }
    }

    /// Returns the written offset if it has changed since the previous call.
    fn take_unreported_offset(&self) -> Option<Offset> {
        let mut state = self.0.state.borrow_mut();
        let written_offset = state.written_offset;
        (std::mem::replace(&mut state.last_reported_offset, written_offset) != written_offset).then_some(written_offset)
    }

    /// Performs one write if there is unwritten data.
    pub(super) async fn write_once(&self) -> Result<Option<Offset>, LogError> {
        if self.written_offset() == self.log_end_offset() {
            return Ok(None);
        }
        let _write_guard = self.0.write_lock.lock().await;
        self.write_once_locked().await
    }

    pub(super) async fn write_once_locked(&self) -> Result<Option<Offset>, LogError> {
        self.check_open()?;
        let write = self.0.state.borrow().tail.next_write();
        let Some((write, blocks)) = write else { return Ok(None) };
        self.trim_rolled_segments(write.segment).await?;
        let file = self.open_for_write(write.segment).await?;
        let next = write.next;
        let cancel_guard = WriteCancelGuard { log: self, done: Cell::new(false) };
        let written = file.write_range(blocks, write.position).await;
        cancel_guard.done.set(true);
        written.map_err(|error| self.fail("write", &self.segment_path(write.segment), &error))?;
        if self.must_sync_before(next) {
            self.sync_preceding_segments(write.segment).await?;
            self.sync_file(&file, write.segment).await?;
            self.mark_synced(next);
        }
        self.complete(&write);
        // If this write completed a rolled segment, trim it now instead of at the next write.
        self.trim_rolled_segments(write.next).await?;
        Ok(Some(next))
    }

    fn complete(&self, write: &PendingWrite) {
        let mut state = self.0.state.borrow_mut();
        state.tail.complete(write);
        assert!(
            state.written_offset <= write.next && write.next <= state.log_end_offset,
            "written offset must advance and not exceed the log end offset"
        );
        state.written_offset = write.next;
        state.written_position = (write.segment, write.end);
        drop(state);
        self.0.changed.notify_all();
    }

    /// Returns whether writing up to `next` reaches the `flush.messages` limit of unsynced records.
    fn must_sync_before(&self, next: Offset) -> bool {
        let Some(messages) = self.0.config.get().flush_messages else { return false };
        let unsynced = next.since(self.0.state.borrow().synced_offset).map_or(0, |delta| delta.get());
        u64::try_from(unsynced).is_ok_and(|unsynced| unsynced >= messages)
    }

    /// Syncs earlier unfinalized segments and the directory, which a segment's first sync needs in order to be durable.
    /// The caller must hold the write lock.
    async fn sync_preceding_segments(&self, segment: Offset) -> Result<(), LogError> {
        let unsynced: Vec<Offset> = {
            let state = self.0.state.borrow();
            if state.synced_offset > segment {
                return Ok(());
            }
            let before = state.segments.iter().take_while(|before| before.base < segment);
            before.filter(|before| before.stage != SegmentStage::Finalized).map(|before| before.base).collect()
        };
        for base in unsynced {
            let file = self.open_for_write(base).await?;
            self.sync_file(&file, base).await?;
        }
        self.sync_dir().await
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
                .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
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
            // A failure has already been logged and has taken the log offline.
            let _ = log.finalize_trimmed_segments().await;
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
        let opened = File::open(&path, OpenOptions { create: true, direct: true, write: true }).await;
        let opened = opened.map_err(|error| self.fail("open", &path, &error))?;
        let mut state = self.0.state.borrow_mut();
        let segment = state.segment_mut(base).expect("a segment with unwritten data must not be removed");
        Ok(segment.file.get_or_insert(opened).clone())
    }

    /// Creates a segment's file and makes its directory entry durable, so that earlier segments can be deleted safely.
    pub(super) async fn ensure_on_disk(&self, base: Offset) -> Result<(), LogError> {
        self.open_for_write(base).await?;
        self.sync_dir().await
    }

    /// Records that everything below `end` has just been synced.
    pub(super) fn mark_synced(&self, end: Offset) {
        let mut state = self.0.state.borrow_mut();
        state.synced_offset = state.synced_offset.max(end);
        state.synced_at = now();
    }

    pub(super) async fn sync_dir(&self) -> Result<(), LogError> {
        let synced: io::Result<()> = sakia_io::fs::sync_dir(&self.0.dir).await;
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
