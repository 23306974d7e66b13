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

use sakia_io::{Class, File, OpenOptions, now, spawn};
use sakia_protocol::ids::Offset;

use crate::segment::Stage;
use crate::tail::Round;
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
            let seen = self.0.appended.rings();
            self.check_open()?;
            self.write_round().await?;
            if let Some(stored) = self.untold() {
                return Ok(stored);
            }
            self.0.appended.after(seen).await;
        }
    }

    /// Returns the written offset if it has changed since the previous call.
    fn untold(&self) -> Option<Offset> {
        let mut state = self.0.state.borrow_mut();
        let stored = state.stored;
        (std::mem::replace(&mut state.told, stored) != stored).then_some(stored)
    }

    /// Performs one write if there is unwritten data.
    pub(super) async fn write_round(&self) -> Result<Option<Offset>, LogError> {
        if self.stored() == self.appended() {
            return Ok(None);
        }
        let _pen = self.0.pen.take().await;
        self.write_round_with_pen().await
    }

    pub(super) async fn write_round_with_pen(&self) -> Result<Option<Offset>, LogError> {
        self.check_open()?;
        let round = self.0.state.borrow().tail.next_round();
        let Some((round, blocks)) = round else { return Ok(None) };
        self.finish_rolled(round.segment).await?;
        let file = self.writable(round.segment).await?;
        let next = round.next;
        let watch = Watch { log: self, done: Cell::new(false) };
        let written = file.write_range(blocks, round.position).await;
        watch.done.set(true);
        written.map_err(|error| self.fail("write", &self.segment_path(round.segment), &error))?;
        if self.must_sync_before(next) {
            self.sync_what_precedes(round.segment).await?;
            self.sync_file(&file, round.segment).await?;
            self.synced(next);
        }
        self.complete(&round);
        // If this write completed a rolled segment, trim it now instead of at the next write.
        self.finish_rolled(round.next).await?;
        Ok(Some(next))
    }

    fn complete(&self, round: &Round) {
        let mut state = self.0.state.borrow_mut();
        state.tail.complete(round);
        assert!(
            state.stored <= round.next && round.next <= state.appended,
            "written offset must advance and not exceed the log end offset"
        );
        state.stored = round.next;
        state.stored_at = (round.segment, round.end);
        drop(state);
        self.0.appended.ring();
    }

    /// Returns whether writing up to `next` reaches the `flush.messages` limit of unsynced records.
    fn must_sync_before(&self, next: Offset) -> bool {
        let Some(messages) = self.0.settings.get().flush_messages else { return false };
        let unsynced = next.since(self.0.state.borrow().synced).map_or(0, |delta| delta.get());
        u64::try_from(unsynced).is_ok_and(|unsynced| unsynced >= messages)
    }

    /// Syncs earlier unfinalized segments and the directory, which a segment's first sync needs in order to be durable.
    /// The caller must hold the write lock.
    async fn sync_what_precedes(&self, segment: Offset) -> Result<(), LogError> {
        let unsynced: Vec<Offset> = {
            let state = self.0.state.borrow();
            if state.synced > segment {
                return Ok(());
            }
            let before = state.segments.iter().take_while(|before| before.base < segment);
            before.filter(|before| before.stage != Stage::Settled).map(|before| before.base).collect()
        };
        for base in unsynced {
            let file = self.writable(base).await?;
            self.sync_file(&file, base).await?;
        }
        self.sync_folder().await
    }

    /// Trims the fully written, rolled segments that start below `below`, and schedules their finalization. The caller
    /// must hold the write lock.
    pub(super) async fn finish_rolled(&self, below: Offset) -> Result<(), LogError> {
        loop {
            let next = {
                let state = self.0.state.borrow();
                // Search backwards from the active segment, because this runs on every write and a log can have
                // thousands of segments.
                let closed = state.segments.iter().rev().skip(1);
                let rolled = closed.take_while(|segment| matches!(segment.stage, Stage::Rolled(_))).last();
                rolled.filter(|segment| segment.base < below).map(|segment| (segment.base, segment.end))
            };
            let Some((base, end)) = next else { return Ok(()) };
            if self.0.state.borrow().stored_end(base) < end {
                return Ok(());
            }
            let file = self.writable(base).await?;
            file.truncate(end.in_file())
                .await
                .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
            if let Some(segment) = self.0.state.borrow_mut().segment_mut(base)
                && let Stage::Rolled(at_roll) = segment.stage.clone()
            {
                segment.stage = Stage::Cut(at_roll);
            }
            self.settle_in_background();
        }
    }

    fn settle_in_background(&self) {
        if self.0.settling.replace(true) {
            return;
        }
        let log = self.clone();
        spawn(Class::Background, async move {
            // A failure has already been logged and has taken the log offline.
            let _ = log.settle_cut_segments().await;
            log.0.settling.set(false);
        })
        .detach();
    }

    /// Returns a segment's file for writing, creating it on the first write.
    pub(super) async fn writable(&self, base: Offset) -> Result<File, LogError> {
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
        self.writable(base).await?;
        self.sync_folder().await
    }

    /// Records that everything below `end` has just been synced.
    pub(super) fn synced(&self, end: Offset) {
        let mut state = self.0.state.borrow_mut();
        state.synced = state.synced.max(end);
        state.synced_at = now();
    }

    pub(super) async fn sync_folder(&self) -> Result<(), LogError> {
        let synced: io::Result<()> = sakia_io::fs::sync_dir(&self.0.folder).await;
        synced.map_err(|error| self.fail("sync", &self.0.folder, &error))
    }
}

/// Takes the log offline if a write is cancelled before it completes.
struct Watch<'a> {
    log: &'a Log,
    done: Cell<bool>,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        if !self.done.get() {
            let cause = "a write was cancelled".to_owned();
            *self.log.0.health.borrow_mut() = Health::Offline(cause);
        }
    }
}
