//! Log maintenance: time-based rolls, segment finalization, flushing, retention and shutdown.
//!
//! These operations run periodically or in the background after a roll, off the produce path. Finalizing a segment
//! syncs it, writes its indexes, producer snapshot and epoch checkpoint, and advances the recovery point to its end.
//!
//! Everything below the recovery point is durable, including the state files needed to recover from there. A segment is
//! deleted only after the next segment's file is durable. If a call is cancelled, the next call or the next startup
//! rewrites the affected files.

use std::io;
use std::path::Path;
use std::time::Duration;

use sakia_io::{File, fs, now};
use sakia_protocol::epoch_cache::EPOCH_FILE;
use sakia_protocol::ids::Offset;

use crate::index::SegmentIndex;
use crate::limits::{PRODUCER_EXPIRY_MS, PRODUCER_SNAPSHOTS_KEPT};
use crate::reader::write_index;
use crate::retention::{Retention, SegmentFacts, decide};
use crate::segment::{FileKind, Position, Segment, Stage};
use crate::state::State;
use crate::{Health, Log, LogError, LogSettings, Older, snapshot};

impl Log {
    /// Rolls the active segment if it has exceeded `segment.ms` or `segment_open_max`, even if the log is idle.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn roll_if_due(&self, now_ms: i64) -> Result<(), LogError> {
        let LogSettings { roll, open_max, .. } = self.0.settings.get();
        self.roll_if(now_ms, |active| active.is_old(roll, now_ms) || active.is_open_beyond(open_max, now_ms)).await
    }

    /// Rolls the active segment if `is_due` holds, and trims it immediately because no further write may come to do so.
    async fn roll_if(&self, now_ms: i64, is_due: impl FnOnce(&Segment) -> bool) -> Result<(), LogError> {
        // Do not roll a closed log, because `close` has already chosen the active segment to sync and checkpoint.
        self.check_open()?;
        {
            let mut state = self.0.state.borrow_mut();
            if state.cutting || !is_due(state.active()) {
                return Ok(());
            }
            state.roll(now_ms);
        }
        let _pen = self.0.pen.take().await;
        self.check_open()?;
        self.finish_rolled(self.appended()).await
    }

    /// Removes producers that have exceeded `producer.id.expiration.ms` and have not appended since the previous check.
    /// Kafka runs this check every ten minutes.
    pub fn expire_producers(&self, now_ms: i64) {
        let mut state = self.0.state.borrow_mut();
        let end = state.appended;
        let recent = std::mem::replace(&mut state.producers_looked_at, end);
        state.producers.expire(now_ms, PRODUCER_EXPIRY_MS, recent);
    }

    /// Releases the tail chunks, files and cached indexes of a log that has had no appends for `idle`. Returns whether
    /// the log now holds no chunks.
    pub fn release_if_idle(&self, idle: Duration) -> bool {
        let mut state = self.0.state.borrow_mut();
        if state.stored < state.appended || state.cutting || now() - state.last_append < idle {
            return state.tail.first().is_none();
        }
        let end = state.end();
        state.tail.let_go(end);
        state.active_mut().file = None;
        while let Some(base) = state.open_settled.pop_front() {
            if let Some(segment) = state.segment_mut(base) {
                segment.file = None;
                segment.index = None;
            }
        }
        true
    }

    /// Makes everything appended so far durable and returns the new recovery point.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn flush(&self) -> Result<Offset, LogError> {
        let _upkeep = self.0.upkeep.take().await;
        self.check_open()?;
        let (target, position, base, producers) = {
            let state = self.0.state.borrow();
            (state.appended, state.active().end, state.active().base, snapshot::encode(&state.producers))
        };
        // If the segment is rolled concurrently, write all of it before syncing it.
        while self.stored() < self.0.state.borrow().next_segment(base).unwrap_or(target) {
            self.write_round().await?;
        }
        {
            // A segment rolled without a later write is not trimmed yet, and finalization would skip it.
            let _pen = self.0.pen.take().await;
            self.finish_rolled(target).await?;
        }
        self.settle_cut_below(target).await?;
        let still_active = self.0.state.borrow().active().base == base;
        if still_active && self.recovery_point() < target {
            let file = self.writable(base).await?;
            self.sync_file(&file, base).await?;
            // The segment may have grown or been rolled during the sync, so persist only the synced part of its index.
            let mut index = self.unsettled_index(base);
            index.cut(position.get());
            self.written(write_index(&self.0.folder, base, &index).await)?;
            self.write_state_files(target, producers).await?;
        }
        Ok(self.recovery_point())
    }

    /// Flushes the log if it has unsynced data and `flush.ms` has passed since the last sync.
    ///
    /// # Errors
    /// Returns the same errors as [`Log::flush`].
    pub async fn flush_if_due(&self) -> Result<(), LogError> {
        let due = {
            let state = self.0.state.borrow();
            let age = self.0.settings.get().flush_age;
            state.synced < state.stored && age.is_some_and(|age| now() - state.synced_at >= age)
        };
        if due {
            self.flush().await?;
        }
        Ok(())
    }

    /// Advances the log start offset, for DeleteRecords or to follow the leader. `to` must not exceed the written
    /// offset. Segments are deleted by the next `apply_retention`.
    pub fn advance_start(&self, to: Offset) {
        let mut state = self.0.state.borrow_mut();
        assert!(to <= state.stored, "log start offset must not exceed the written offset");
        if to > state.start {
            state.start = to;
        }
    }

    /// Deletes segments that have exceeded the retention limits and returns the log start offset.
    ///
    /// Segments with records at or above `below` are kept. The caller passes the high watermark, or the first offset
    /// that is not yet in tiered storage.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if an index that is needed for a segment's age cannot be read. [`LogError::Closed`] or
    /// [`LogError::Offline`] if the log is closed or offline.
    pub async fn apply_retention(&self, now_ms: i64, below: Offset) -> Result<Offset, LogError> {
        // Capture the configuration for which the caller computed `below`, before any await.
        let settings = self.0.settings.get();
        let _upkeep = self.0.upkeep.take().await;
        self.check_open()?;
        if self.lacks_older() && self.0.settings.get().older == Older::InTier {
            // Deleting now would not advance the log start offset, and would only add to the records that need
            // backfill.
            return Ok(self.start());
        }
        let LogSettings { retention, deletes_copied_only, .. } = self.0.settings.get();
        if deletes_copied_only {
            // Only closed segments are uploaded, so an idle log must roll or its last records would never be deleted.
            self.roll_if(now_ms, |active| active.is_older_than(retention.age, now_ms)).await?;
        }
        let decided = self.decide_retention(now_ms, below.min(self.stored())).await?;
        if let Some(timestamp_ms) = decided.future {
            let (topic, partition) = (&self.0.topic, self.0.key.partition);
            tracing::warn!(
                %topic,
                %partition,
                timestamp_ms,
                "a future timestamp is blocking time-based retention of the oldest segment"
            );
        }
        let mut segments = decided.segments;
        if self.0.settings.get().older == Older::InTier {
            // Delete only finalized segments. The epochs and producer state of the others are not persisted and could
            // not be rebuilt.
            let state = self.0.state.borrow();
            segments =
                state.segments.iter().take(segments).take_while(|segment| segment.stage == Stage::Settled).count();
        }
        if segments > 0 {
            self.delete_oldest(segments, now_ms, settings).await?;
        }
        Ok(self.start())
    }

    async fn decide_retention(&self, now_ms: i64, high_watermark: Offset) -> Result<Retention, LogError> {
        loop {
            let settings = self.retention_settings(now_ms);
            let deletes_copied_only = self.0.settings.get().deletes_copied_only;
            let (decided, unknown) = {
                let state = self.0.state.borrow();
                let facts = facts(&state, deletes_copied_only);
                let decided = decide(&facts, settings, state.start, high_watermark, now_ms);
                let stops_at = state.segments.get(decided.segments);
                let unknown = stops_at.filter(|segment| !segment.max_timestamp_known && settings.age.is_some());
                (decided, unknown.map(|segment| segment.base))
            };
            // Load the timestamp only for the segment at which the decision stopped.
            match unknown {
                Some(base) => self.max_timestamp_of(base).await?,
                None => return Ok(decided),
            };
        }
    }

    async fn delete_oldest(&self, count: usize, now_ms: i64, settings: LogSettings) -> Result<(), LogError> {
        let _pen = self.0.pen.take().await;
        let next = {
            let mut state = self.0.state.borrow_mut();
            if count == state.segments.len() {
                if state.stored < state.appended {
                    return Ok(());
                }
                state.roll(now_ms);
            }
            state.segments[count].base
        };
        self.ensure_on_disk(next).await?;
        if self.0.settings.get() != settings {
            // The configuration changed, so these segments may now need to be uploaded first. Leave them to the next
            // retention check.
            return self.finish_rolled(next).await;
        }
        let gone: Vec<Offset> = {
            let mut state = self.0.state.borrow_mut();
            assert!(next <= state.stored, "only fully written segments may be deleted");
            state.recovery_point = state.recovery_point.max(next);
            state.synced = state.synced.max(next);
            match settings.older {
                Older::Gone => {
                    state.start = state.start.max(next);
                    // Keep epochs from the first remaining segment on, because a crash can roll back the log start
                    // offset to there.
                    state.epochs.cut_start(next);
                }
                Older::InTier => {
                    let start = state.start.min(next);
                    state.epochs.cut_start(start);
                }
            }
            state.open_settled.retain(|base| *base >= next);
            state.segments.drain(..count).map(|segment| segment.base).collect()
        };
        for base in gone {
            tracing::info!(topic = %self.0.topic, partition = %self.0.key.partition, %base, "deleted segment");
            self.written(remove_segment(&self.0.folder, base).await)?;
            // Sync after each deletion, oldest first. Otherwise a power loss could undo only some of them and leave a
            // gap.
            self.sync_folder().await?;
        }
        Ok(())
    }

    /// Closes the log cleanly: writes and syncs all data, trims the active segment and writes the state files.
    ///
    /// Afterwards, every operation except the accessors fails with [`LogError::Closed`].
    ///
    /// # Errors
    /// [`LogError::Offline`] if the log is offline or the disk fails. The shutdown is then unclean.
    pub async fn close(&self) -> Result<(), LogError> {
        let _upkeep = self.0.upkeep.take().await;
        self.check_open()?;
        let pen = loop {
            let pen = self.0.pen.take().await;
            while self.write_round_with_pen().await?.is_some() {}
            if self.stored() == self.appended() {
                break pen;
            }
        };
        *self.0.health.borrow_mut() = Health::Closed;
        self.0.appended.ring();
        self.finish_rolled(self.appended()).await?;
        self.settle_cut_below(self.appended()).await?;
        drop(pen);
        let (base, end, target) = {
            let state = self.0.state.borrow();
            (state.active().base, state.active().end, state.appended)
        };
        if end > Position::ZERO {
            let file = self.writable(base).await?;
            file.truncate(end.in_file())
                .await
                .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
            self.sync_file(&file, base).await?;
            self.written(write_index(&self.0.folder, base, &self.unsettled_index(base)).await)?;
        }
        // A log that has never had records needs no state files.
        if target > Offset::ZERO {
            let producers = snapshot::encode(&self.0.state.borrow().producers);
            self.write_state_files(target, producers).await?;
        }
        let mut state = self.0.state.borrow_mut();
        for segment in &mut state.segments {
            segment.file = None;
        }
        Ok(())
    }

    /// Finalizes all trimmed segments in the background, releasing the maintenance lock after each one.
    pub(super) async fn settle_cut_segments(&self) -> Result<(), LogError> {
        loop {
            let _upkeep = self.0.upkeep.take().await;
            if *self.0.health.borrow() == Health::Closed || !self.settle_next(Offset::new(i64::MAX)).await? {
                return Ok(());
            }
        }
    }

    /// Finalizes all trimmed segments that start below `below`. The caller must hold the maintenance lock.
    async fn settle_cut_below(&self, below: Offset) -> Result<(), LogError> {
        while self.settle_next(below).await? {}
        Ok(())
    }

    /// Finalizes the oldest trimmed segment that starts below `below`, and returns whether there was one.
    async fn settle_next(&self, below: Offset) -> Result<bool, LogError> {
        let cut = {
            let state = self.0.state.borrow();
            let cut =
                state.segments.iter().take_while(|segment| segment.base < below).find_map(|segment| {
                    match &segment.stage {
                        Stage::Cut(producers) => Some((segment.base, producers.clone())),
                        _ => None,
                    }
                });
            cut.map(|(base, producers)| (base, producers, state.next_segment(base)))
        };
        let Some((base, producers, next)) = cut else { return Ok(false) };
        self.settle(base, next.expect("a trimmed segment is never the active one"), producers).await?;
        Ok(true)
    }

    async fn settle(&self, base: Offset, next: Offset, producers: Vec<u8>) -> Result<(), LogError> {
        let file = self.writable(base).await?;
        self.sync_file(&file, base).await?;
        self.written(write_index(&self.0.folder, base, &self.unsettled_index(base)).await)?;
        self.write_state_files(next, producers).await?;
        if let Some(segment) = self.0.state.borrow_mut().segment_mut(base) {
            segment.stage = Stage::Settled;
        }
        self.touch(base);
        Ok(())
    }

    fn unsettled_index(&self, base: Offset) -> SegmentIndex {
        let state = self.0.state.borrow();
        let index = state.segment(base).and_then(|segment| segment.index.clone());
        index.expect("a segment keeps its index until it is finalized")
    }

    /// Writes the producer snapshot and epoch checkpoint for `end`, then advances the recovery point to it. All data
    /// below `end` must already be synced.
    async fn write_state_files(&self, end: Offset, producers: Vec<u8>) -> Result<(), LogError> {
        let folder = &self.0.folder;
        self.written(fs::replace_file(&FileKind::Snapshot.path(folder, end), producers).await)?;
        let epochs = self.0.state.borrow().epochs.encode();
        self.written(fs::replace_file(&folder.join(EPOCH_FILE), epochs).await)?;
        self.synced(end);
        {
            let mut state = self.0.state.borrow_mut();
            assert!(end <= state.stored, "recovery point must not exceed the written offset");
            state.recovery_point = state.recovery_point.max(end);
        }
        self.remove_old_snapshots(end).await
    }

    /// Deletes old producer snapshots. Keeps the newest ones at or below `end`, and those at segment boundaries, which
    /// tiered storage uploads.
    async fn remove_old_snapshots(&self, end: Offset) -> Result<(), LogError> {
        let listed = self.written(list_snapshots(&self.0.folder).await)?;
        let below: Vec<Offset> = listed.into_iter().filter(|offset| *offset <= end).collect();
        let old = below.len().saturating_sub(PRODUCER_SNAPSHOTS_KEPT);
        for offset in &below[..old] {
            if self.0.state.borrow().segment(*offset).is_none() {
                self.written(remove_if_there(&FileKind::Snapshot.path(&self.0.folder, *offset)).await)?;
            }
        }
        Ok(())
    }

    pub(super) async fn sync_file(&self, file: &File, base: Offset) -> Result<(), LogError> {
        let begun = now();
        file.sync().await.map_err(|error| self.fail("sync", &self.segment_path(base), &error))?;
        if let Some(micros) = self.0.sync_micros.get() {
            micros.record_time(now() - begun);
        }
        match &*self.0.health.borrow() {
            // The kernel reports a writeback error only once, so a concurrent or later sync can succeed although data
            // was lost.
            Health::Offline(cause) => Err(LogError::Offline(cause.clone())),
            Health::Open | Health::Closed => Ok(()),
        }
    }

    /// Takes the log offline if writing a state file or deleting a file failed, as for any other write (R6).
    pub(super) fn written<T>(&self, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|error| self.fail("write of a state file", &self.0.folder, &error))
    }
}

/// Summarizes the segments for retention. A timestamp that has not been loaded counts as absent. Roll times are
/// included only if segments are uploaded before deletion.
fn facts(state: &State, deletes_copied_only: bool) -> Vec<SegmentFacts> {
    let nexts = state.segments.iter().skip(1);
    let nexts = nexts.map(|next| (next.base, deletes_copied_only.then_some(next.begun_ms)));
    let nexts = nexts.chain([(state.appended, None)]);
    let facts = state.segments.iter().zip(nexts).map(|(segment, (next, rolled_ms))| SegmentFacts {
        next,
        rolled_ms,
        bytes: segment.end.in_file(),
        max_timestamp_ms: segment.max_timestamp.map(|max| max.timestamp_ms),
    });
    facts.collect()
}

/// Deletes a segment, its indexes and the producer snapshot at its base offset. Missing files are ignored.
pub(super) async fn remove_segment(folder: &Path, base: Offset) -> io::Result<()> {
    let beside = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TransactionIndex, FileKind::Snapshot];
    for kind in [FileKind::Log].into_iter().chain(beside) {
        remove_if_there(&kind.path(folder, base)).await?;
    }
    Ok(())
}

pub(super) async fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Lists the offsets of the producer snapshots in a directory, in ascending order.
pub(super) async fn list_snapshots(folder: &Path) -> io::Result<Vec<Offset>> {
    let entries = fs::list_dir(folder).await?;
    let parsed = entries.iter().filter_map(|entry| FileKind::parse(&entry.name));
    let mut offsets: Vec<Offset> =
        parsed.filter(|(_, kind)| *kind == FileKind::Snapshot).map(|(offset, _)| offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}
