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

use sakia_io::{File, Instant, fs, now};
use sakia_protocol::epoch_cache::EPOCH_FILE;
use sakia_protocol::ids::Offset;

use crate::index::SegmentIndex;
use crate::limits::{RETAINED_PRODUCER_SNAPSHOTS, SMALL_SEGMENT_BYTES};
use crate::reader::write_index;
use crate::retention::{RetentionDecision, SegmentSummary, decide};
use crate::segment::{FileKind, Position, Segment, SegmentStage};
use crate::state::LogState;
use crate::{DeletedRecords, Health, Log, LogConfig, LogError, snapshot};

/// How a log is closed whose active segment has at most [`SMALL_SEGMENT_BYTES`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum SmallSegment {
    Sync,
    LeaveUnsynced,
}

impl Log {
    /// Rolls the active segment if it has exceeded `segment.ms` or `segment_open_max`, even if the log is idle.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn roll_if_due(&self, now_ms: i64) -> Result<(), LogError> {
        let is_due = self.roll_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms);
        self.roll_if(now_ms, |_| is_due).await
    }

    /// Returns the wall clock time (ms) from which [`Self::roll_if_due`] rolls the active segment. Returns `None` if
    /// that segment is empty, during a truncation, and if the log is closed or offline.
    #[must_use]
    pub fn roll_deadline_ms(&self) -> Option<i64> {
        let (state, config) = (self.0.state.borrow(), self.0.config.get());
        let deadline_ms = state.active().roll_deadline_ms(config.roll, config.segment_open_max)?;
        // After `segment.bytes` was lowered, compaction must not have to wait for the next append.
        let is_oversized = config.compaction.is_some() && state.active().end.get() > config.roll.bytes;
        let deadline_ms = if is_oversized { 0 } else { deadline_ms };
        (!state.is_truncating && self.check_open().is_ok()).then_some(deadline_ms)
    }

    /// Rolls the active segment if `is_due` holds, and writes and trims it now because no further write may come to do
    /// so.
    async fn roll_if(&self, now_ms: i64, is_due: impl FnOnce(&Segment) -> bool) -> Result<(), LogError> {
        // Do not roll a closed log, because `close` has already chosen the active segment to sync and checkpoint.
        self.check_open()?;
        {
            let mut state = self.0.state.borrow_mut();
            if state.is_truncating || !is_due(state.active()) {
                return Ok(());
            }
            state.roll(now_ms);
        }
        let _write_guard = self.0.write_lock.lock().await;
        self.check_open()?;
        let active = self.0.state.borrow().active().base;
        self.write_segments_locked(active).await?;
        self.trim_rolled_segments(active).await
    }

    /// Removes producers that have been idle for longer than `expiration` and have not appended since the previous check.
    /// Kafka runs this check every ten minutes.
    pub fn expire_producers(&self, now_ms: i64, expiration: Duration) {
        let mut state = self.0.state.borrow_mut();
        let end = state.log_end_offset;
        let recent = std::mem::replace(&mut state.last_expiration_offset, end);
        state.producers.expire(now_ms, i64::try_from(expiration.as_millis()).unwrap_or(i64::MAX), recent);
    }

    /// Makes everything appended so far durable and returns the new recovery point.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn flush(&self) -> Result<Offset, LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        let (target, position, base, producers) = {
            let state = self.0.state.borrow();
            (state.log_end_offset, state.active().end, state.active().base, snapshot::encode(&state.producers))
        };
        {
            let _write_guard = self.0.write_lock.lock().await;
            // If the segment is rolled concurrently, write all of it before syncing it.
            let end = || self.0.state.borrow().next_segment(base).unwrap_or(target);
            while self.file_offset() < end() {
                self.write_segments_locked(end()).await?;
            }
            // A segment rolled without a later write is not trimmed yet, and finalization would skip it.
            self.trim_rolled_segments(target).await?;
        }
        self.finalize_trimmed_below(target).await?;
        let still_active = self.0.state.borrow().active().base == base;
        if still_active && self.recovery_point() < target {
            let file = self.open_for_write(base).await?;
            self.sync_file(&file, base).await?;
            // The segment may have grown or been rolled during the sync, so persist only the synced part of its index.
            let mut index = self.unfinalized_index(base);
            index.truncate(position.get());
            self.offline_on_error(write_index(&self.0.dir, base, &index).await)?;
            self.write_txn_index(base).await?;
            self.write_state_files(target, producers).await?;
        }
        Ok(self.recovery_point())
    }

    /// Returns the time from which [`Self::flush_if_due`] flushes the log. Returns `None` if `flush.ms` is not set, if
    /// all written records are synced, and if the log is closed or offline.
    #[must_use]
    pub fn flush_deadline(&self) -> Option<Instant> {
        let (age, state) = (self.0.config.get().flush_age?, self.0.state.borrow());
        (state.synced_offset < state.written.offset && self.check_open().is_ok()).then(|| state.synced_at + age)
    }

    /// Makes the written records durable if `flush.ms` has passed since the last sync. Concurrent calls for the logs of
    /// one journal share a sync.
    ///
    /// # Errors
    /// Returns the same errors as [`Log::flush`].
    pub async fn flush_if_due(&self) -> Result<(), LogError> {
        let is_due = self.flush_deadline().is_some_and(|deadline| deadline <= now());
        if is_due && !self.sync_through_journal().await? {
            self.flush().await?;
        }
        Ok(())
    }

    /// Advances the log start offset, for DeleteRecords or to follow the leader. `to` must not exceed the written
    /// offset. Segments are deleted by the next `apply_retention`.
    pub fn advance_log_start_offset(&self, to: Offset) {
        let mut state = self.0.state.borrow_mut();
        assert!(to <= state.written.offset, "log start offset must not exceed the written offset");
        if to > state.log_start_offset {
            state.log_start_offset = to;
        }
    }

    /// Advances the log start offset past the expired segments of a tiered log that no longer copies its segments.
    /// Returns whether the offset has moved. Segments with records at or above `below` do not expire.
    ///
    /// A log has no holes, so the tiered records before these segments expire with them. The caller checkpoints the
    /// offset before `apply_retention` deletes the files. After a crash, they would otherwise look like a gap.
    ///
    /// # Errors
    /// Returns the same errors as [`Log::apply_retention`].
    pub async fn expire_uncopied_segments(&self, now_ms: i64, below: Offset) -> Result<bool, LogError> {
        let config = self.0.config.get();
        if config.deleted_records != DeletedRecords::InTieredStorage || config.deletes_copied_only {
            return Ok(false);
        }
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        let expired = self.decide_retention(now_ms, below.min(self.written_offset())).await?.segments;
        // Recovery distrusts a log start offset above the recovery point, so the segments must have been synced.
        let expired = self.count_finalized_segments().min(expired);
        if expired == 0 || self.needs_backfill() || self.0.config.get() != config {
            return Ok(false);
        }
        let end = self.0.state.borrow().segments[expired].base;
        let has_moved = end > self.log_start_offset();
        self.advance_log_start_offset(end);
        Ok(has_moved)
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
        let config = self.0.config.get();
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        if self.needs_backfill() && self.0.config.get().deleted_records == DeletedRecords::InTieredStorage {
            // Deleting now would not advance the log start offset, and would only add to the records that need
            // backfill.
            return Ok(self.log_start_offset());
        }
        let LogConfig { retention, deleted_records, deletes_copied_only, .. } = self.0.config.get();
        if deleted_records == DeletedRecords::InTieredStorage {
            // A tiered log deletes only closed segments, so it must roll while idle or its last records would remain.
            let end = self.log_end_offset();
            let is_expired = |active: &Segment| active.summary(end, deletes_copied_only).is_expired(retention, now_ms);
            match self.roll_if(now_ms, is_expired).await {
                Ok(()) | Err(LogError::DiskFull(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let decided = self.decide_retention(now_ms, below.min(self.written_offset())).await?;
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
        if self.0.config.get().deleted_records == DeletedRecords::InTieredStorage {
            // Delete only finalized segments. The epochs and producer state of the others are not persisted and could
            // not be rebuilt.
            segments = segments.min(self.count_finalized_segments());
        }
        if segments == 0 {
            return Ok(self.log_start_offset());
        }
        match self.delete_oldest(segments, now_ms, config).await {
            // Delete at least the segments that need no write first.
            Err(error @ LogError::DiskFull(_)) => match self.count_segments_with_successor_on_disk().min(segments) {
                0 => return Err(error),
                count => self.delete_oldest(count, now_ms, config).await?,
            },
            deleted => deleted?,
        }
        Ok(self.log_start_offset())
    }

    /// Returns the number of oldest segments that are finalized.
    fn count_finalized_segments(&self) -> usize {
        self.0.state.borrow().segments.iter().take_while(|segment| segment.stage == SegmentStage::Finalized).count()
    }

    /// Returns the number of oldest segments whose successor already has batches in its file.
    fn count_segments_with_successor_on_disk(&self) -> usize {
        let state = self.0.state.borrow();
        state.segments.iter().skip(1).take_while(|successor| successor.base < state.file.end.offset).count()
    }

    async fn decide_retention(&self, now_ms: i64, high_watermark: Offset) -> Result<RetentionDecision, LogError> {
        loop {
            let config = self.retention_config(now_ms);
            let deletes_copied_only = self.0.config.get().deletes_copied_only;
            let (decided, unknown) = {
                let state = self.0.state.borrow();
                let segment_summaries = segment_summaries(&state, deletes_copied_only);
                let decided = decide(&segment_summaries, config, state.log_start_offset, high_watermark, now_ms);
                let stops_at = state.segments.get(decided.segments);
                let unknown = stops_at.filter(|segment| !segment.max_timestamp_known && config.age.is_some());
                (decided, unknown.map(|segment| segment.base))
            };
            // Load the timestamp only for the segment at which the decision stopped.
            match unknown {
                Some(base) => self.max_timestamp_of(base).await?,
                None => return Ok(decided),
            };
        }
    }

    async fn delete_oldest(&self, count: usize, now_ms: i64, config: LogConfig) -> Result<(), LogError> {
        let last_end = || self.0.state.borrow().segments[count - 1].end;
        let expired_end = last_end();
        let _write_guard = self.0.write_lock.lock().await;
        if last_end() != expired_end {
            // The active segment has received records that are not expired.
            return Ok(());
        }
        let next = {
            let mut state = self.0.state.borrow_mut();
            if count == state.segments.len() {
                if state.written.offset < state.log_end_offset {
                    return Ok(());
                }
                state.roll(now_ms);
            }
            state.segments[count].base
        };
        self.write_segments_locked(next).await?;
        self.ensure_on_disk(next).await?;
        if self.0.config.get() != config {
            // The configuration changed, so these segments may now need to be uploaded first. Leave them to the next
            // retention check.
            return self.trim_rolled_segments(next).await;
        }
        let removed: Vec<Offset> = {
            let mut state = self.0.state.borrow_mut();
            assert!(next <= state.file.end.offset, "only fully written segments may be deleted");
            state.recovery_point = state.recovery_point.max(next);
            state.synced_offset = state.synced_offset.max(next);
            state.file.synced_offset = state.file.synced_offset.max(next);
            match config.deleted_records {
                DeletedRecords::Discarded => {
                    state.log_start_offset = state.log_start_offset.max(next);
                    // Keep epochs from the first remaining segment on, because a crash can roll back the log start
                    // offset to there.
                    state.epochs.truncate_from_start(next);
                }
                DeletedRecords::InTieredStorage => {
                    let start = state.log_start_offset.min(next);
                    state.epochs.truncate_from_start(start);
                }
            }
            state.open_finalized.retain(|(base, _)| *base >= next);
            state.segments.drain(..count).map(|segment| segment.base).collect()
        };
        self.0.disk_reads.invalidate_below(next);
        for base in removed {
            tracing::info!(topic = %self.0.topic, partition = %self.0.key.partition, %base, "deleted segment");
            remove_segment(&self.0.dir, base).await.map_err(|error| self.fail("deletion", &self.0.dir, &error))?;
            // Sync after each deletion, oldest first. Otherwise a power loss could undo only some of them and leave a
            // gap.
            self.sync_dir().await?;
        }
        Ok(())
    }

    /// Closes the log cleanly: writes and syncs all data, trims the active segment and writes the state files.
    ///
    /// Afterwards, every operation except the accessors fails with [`LogError::Closed`].
    ///
    /// # Errors
    /// [`LogError::Offline`] if the log is offline, or if the disk fails or is full. The shutdown is then unclean.
    pub async fn close(&self) -> Result<(), LogError> {
        self.write_and_close(SmallSegment::Sync).await.map_err(|error| self.fail_if_disk_full(error))
    }

    /// Like [`Log::close`], but a small active segment is not synced and gets no state files, which saves nine syncs.
    ///
    /// The shutdown is clean only after the caller has synced the file system and called [`Log::on_file_system_synced`].
    ///
    /// # Errors
    /// Returns the same errors as [`Log::close`].
    pub async fn close_unsynced(&self) -> Result<(), LogError> {
        self.write_and_close(SmallSegment::LeaveUnsynced).await.map_err(|error| self.fail_if_disk_full(error))
    }

    /// Records that the file system has been synced after [`Log::close_unsynced`].
    pub fn on_file_system_synced(&self) {
        if *self.0.health.borrow() == Health::Closed {
            let end = self.file_offset();
            self.mark_synced(end);
            self.0.state.borrow_mut().recovery_point = end;
        }
    }

    /// Closes the log without writing anything, because its directory is about to be deleted. The journal keeps the
    /// log's records until the last handle is dropped.
    pub async fn discard(&self) {
        let _maintenance = self.0.maintenance_lock.lock().await;
        let _write_guard = self.0.write_lock.lock().await;
        if self.check_open().is_ok() {
            self.mark_closed();
            self.close_files();
        }
    }

    pub(super) fn mark_closed(&self) {
        // Even entries below the log's fence matter, because the fence is deleted with the partition directory.
        self.0.resources.journal.on_log_closed(self.0.key);
        *self.0.health.borrow_mut() = Health::Closed;
        self.0.disk_reads.invalidate_all();
        self.0.changed.notify_all();
    }

    pub(super) fn close_files(&self) {
        for segment in &mut self.0.state.borrow_mut().segments {
            segment.file = None;
        }
    }

    async fn write_and_close(&self, small_segment: SmallSegment) -> Result<(), LogError> {
        let _maintenance = self.0.maintenance_lock.lock().await;
        self.check_open()?;
        let write_guard = self.0.write_lock.lock().await;
        while self.file_offset() < self.log_end_offset() {
            self.write_segments_locked(self.log_end_offset()).await?;
        }
        self.check_open()?;
        self.mark_closed();
        self.trim_rolled_segments(self.log_end_offset()).await?;
        self.finalize_trimmed_below(self.log_end_offset()).await?;
        drop(write_guard);
        let (base, end, target) = {
            let state = self.0.state.borrow();
            (state.active().base, state.active().end, state.log_end_offset)
        };
        if end > Position::ZERO {
            let file = self.open_for_write(base).await?;
            file.truncate(end.in_file())
                .await
                .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
            if small_segment == SmallSegment::LeaveUnsynced && end.in_file() <= SMALL_SEGMENT_BYTES {
                self.close_files();
                // Without an index, which may predate a truncation, the next start scans the whole segment.
                return self.offline_on_error(remove_if_exists(&FileKind::OffsetIndex.path(&self.0.dir, base)).await);
            }
            self.sync_file(&file, base).await?;
            self.offline_on_error(write_index(&self.0.dir, base, &self.unfinalized_index(base)).await)?;
            self.write_txn_index(base).await?;
        }
        // A log that has never had records needs no state files.
        if target > Offset::ZERO {
            let producers = snapshot::encode(&self.0.state.borrow().producers);
            self.write_state_files(target, producers).await?;
        }
        self.close_files();
        Ok(())
    }

    /// Finalizes all trimmed segments in the background, releasing the maintenance lock after each one.
    pub(super) async fn finalize_trimmed_segments(&self) -> Result<(), LogError> {
        loop {
            let _maintenance = self.0.maintenance_lock.lock().await;
            if *self.0.health.borrow() == Health::Closed || !self.finalize_next(Offset::new(i64::MAX)).await? {
                return Ok(());
            }
        }
    }

    /// Finalizes all trimmed segments that start below `below`. The caller must hold the maintenance lock.
    async fn finalize_trimmed_below(&self, below: Offset) -> Result<(), LogError> {
        while self.finalize_next(below).await? {}
        Ok(())
    }

    /// Finalizes the oldest trimmed segment that starts below `below`, and returns whether there was one.
    async fn finalize_next(&self, below: Offset) -> Result<bool, LogError> {
        let trimmed = {
            let state = self.0.state.borrow();
            let trimmed = state.segments.iter().take_while(|segment| segment.base < below).find_map(|segment| {
                match &segment.stage {
                    SegmentStage::Trimmed(producers) => Some((segment.base, producers.clone())),
                    _ => None,
                }
            });
            trimmed.map(|(base, producers)| (base, producers, state.next_segment(base)))
        };
        let Some((base, producers, next)) = trimmed else { return Ok(false) };
        self.finalize_segment(base, next.expect("a trimmed segment is never the active one"), producers).await?;
        Ok(true)
    }

    async fn finalize_segment(&self, base: Offset, next: Offset, producers: Vec<u8>) -> Result<(), LogError> {
        let file = self.open_for_write(base).await?;
        self.sync_file(&file, base).await?;
        self.offline_on_error(write_index(&self.0.dir, base, &self.unfinalized_index(base)).await)?;
        self.write_txn_index(base).await?;
        self.write_state_files(next, producers).await?;
        if let Some(segment) = self.0.state.borrow_mut().segment_mut(base) {
            segment.stage = SegmentStage::Finalized;
        }
        self.touch(base);
        Ok(())
    }

    fn unfinalized_index(&self, base: Offset) -> SegmentIndex {
        let state = self.0.state.borrow();
        let index = state.segment(base).and_then(|segment| segment.index.clone());
        index.expect("a segment keeps its index until it is finalized")
    }

    /// Writes the producer snapshot and epoch checkpoint for `end`, then advances the recovery point to it. All data
    /// below `end` must already be synced.
    async fn write_state_files(&self, end: Offset, producers: Vec<u8>) -> Result<(), LogError> {
        let dir = &self.0.dir;
        self.offline_on_error(fs::replace_file(&FileKind::Snapshot.path(dir, end), producers).await)?;
        let epochs = self.0.state.borrow().epochs.encode();
        self.offline_on_error(fs::replace_file(&dir.join(EPOCH_FILE), epochs).await)?;
        self.mark_synced(end);
        {
            let mut state = self.0.state.borrow_mut();
            assert!(end <= state.file.end.offset, "recovery point must not exceed the segment files");
            state.recovery_point = state.recovery_point.max(end);
        }
        self.remove_old_snapshots(end).await
    }

    /// Deletes old producer snapshots. Keeps the newest ones at or below `end`, and those at segment boundaries, which
    /// tiered storage uploads.
    async fn remove_old_snapshots(&self, end: Offset) -> Result<(), LogError> {
        let listed = self.offline_on_error(list_snapshots(&self.0.dir).await)?;
        let below: Vec<Offset> = listed.into_iter().filter(|offset| *offset <= end).collect();
        let old = below.len().saturating_sub(RETAINED_PRODUCER_SNAPSHOTS);
        for offset in &below[..old] {
            if self.0.state.borrow().segment(*offset).is_none() {
                self.offline_on_error(remove_if_exists(&FileKind::Snapshot.path(&self.0.dir, *offset)).await)?;
            }
        }
        Ok(())
    }

    pub(super) async fn sync_file(&self, file: &File, base: Offset) -> Result<(), LogError> {
        let started = now();
        file.sync().await.map_err(|error| self.fail("sync", &self.segment_path(base), &error))?;
        self.0.resources.journal.metrics.sync_micros.record_time(now() - started);
        match &*self.0.health.borrow() {
            // The kernel reports a writeback error only once, so a concurrent or later sync can succeed although data
            // was lost.
            Health::Offline(cause) => Err(LogError::Offline(cause.clone())),
            Health::Open | Health::Closed => Ok(()),
        }
    }

    /// Handles a failure to write a state file or to delete a file like that of any other write (R6).
    pub(super) fn offline_on_error<T>(&self, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|error| self.on_write_error("write of a state file", &self.0.dir, &error))
    }
}

fn segment_summaries(state: &LogState, deletes_copied_only: bool) -> Vec<SegmentSummary> {
    let nexts = state.segments.iter().skip(1).map(|next| next.base).chain([state.log_end_offset]);
    state.segments.iter().zip(nexts).map(|(segment, next)| segment.summary(next, deletes_copied_only)).collect()
}

/// Deletes a segment, its indexes and the producer snapshot at its base offset. Missing files are ignored.
pub(super) async fn remove_segment(dir: &Path, base: Offset) -> io::Result<()> {
    let sidecars = [FileKind::OffsetIndex, FileKind::TimeIndex, FileKind::TransactionIndex, FileKind::Snapshot];
    for kind in [FileKind::Log].into_iter().chain(sidecars) {
        remove_if_exists(&kind.path(dir, base)).await?;
    }
    Ok(())
}

pub(super) async fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Lists the offsets of the producer snapshots in a directory, in ascending order.
pub(super) async fn list_snapshots(dir: &Path) -> io::Result<Vec<Offset>> {
    let entries = fs::list_dir(dir).await?;
    let parsed = entries.iter().filter_map(|entry| FileKind::parse(&entry.name));
    let mut offsets: Vec<Offset> =
        parsed.filter(|(_, kind)| *kind == FileKind::Snapshot).map(|(offset, _)| offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}
