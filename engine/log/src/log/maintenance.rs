//! Log maintenance: time-based rolls, flushing, retention, eviction and shutdown.
//!
//! These operations run periodically, off the produce path. A segment is deleted only after the next segment's file is
//! durable. If a call is cancelled, the next call or the next startup rewrites the affected files.

use std::ops::Range;

use bytes::Bytes;
use sakia_io::{Instant, fs, now, wall_clock_ms};
use sakia_protocol::ids::Offset;

use super::{Log, Parts};
use crate::deletion::PendingDeletion;
use crate::files::read_if_exists;
use crate::limits::SMALL_SEGMENT_BYTES;
use crate::retention::{RetentionDecision, decide};
use crate::segment::{FileKind, Position, Segment};
use crate::segments::{LogPosition, remove_segment};
use crate::{DeletedRecords, LogConfig, LogError, snapshot};

/// How a log is closed whose active segment has at most [`SMALL_SEGMENT_BYTES`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum SmallSegment {
    Sync,
    LeaveUnsynced,
}

/// A local segment that can be deleted before its retention ends, because tiered storage has its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EvictableSegment {
    /// The offset after the segment's last record.
    pub next: Offset,
    pub bytes: u64,
    /// The latest modification time (ms) of this segment and the earlier ones, which must be evicted first.
    pub modified_ms: i64,
}

impl Log {
    /// Rolls the active segment if it has exceeded `segment.ms` or `segment_open_max`, even if the log is idle.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is no longer open. [`LogError::DiskFull`] if the rolled
    /// segment cannot be written; the roll itself has then taken effect.
    pub async fn roll_if_due(&self, now_ms: i64) -> Result<(), LogError> {
        let is_due = self.roll_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms);
        self.roll_if(now_ms, |_| is_due).await
    }

    /// Returns the wall clock time (ms) from which [`Self::roll_if_due`] rolls the active segment. Returns `None` if
    /// that segment is empty, during a truncation, and if the log is closed or offline.
    pub fn roll_deadline_ms(&self) -> Option<i64> {
        let config = self.config();
        let segments = self.0.store.segments();
        let deadline_ms = segments.active().roll_deadline_ms(config.roll, config.segment_open_max)?;
        // After `segment.bytes` was lowered, compaction must not have to wait for the next append.
        let is_oversized = config.compaction.is_some() && segments.active().end.get() > config.roll.bytes;
        let deadline_ms = if is_oversized { 0 } else { deadline_ms };
        (!self.0.writer.is_truncating() && self.0.health.is_open()).then_some(deadline_ms)
    }

    /// Rolls the active segment if `is_due` holds, and writes and trims it now because no further write may come to do
    /// so.
    async fn roll_if(&self, now_ms: i64, is_due: impl FnOnce(&Segment) -> bool) -> Result<(), LogError> {
        let Parts { health, store, writer, .. } = &*self.0;
        // Do not roll a closed log, because `close` has already chosen the active segment to sync and checkpoint.
        health.check_open()?;
        if writer.is_truncating() || !is_due(store.segments().active()) {
            return Ok(());
        }
        self.roll(now_ms);
        let _write_guard = writer.write_lock.lock().await;
        health.check_open()?;
        let active = store.segments().active().base;
        writer.write_segments_locked(active).await?;
        writer.trim_rolled_segments(active).await
    }

    /// Makes everything appended so far durable and returns the new recovery point.
    ///
    /// # Errors
    /// [`LogError::Closed`] if the log is closed, [`LogError::Offline`] if a write or sync has failed, or
    /// [`LogError::DiskFull`], after which the flush can be repeated.
    pub async fn flush(&self) -> Result<Offset, LogError> {
        let Parts { store, flusher, writer, .. } = &*self.0;
        let _maintenance = store.lock_for_maintenance().await?;
        let target = store.segments().end();
        let base = target.segment;
        let producers = self.producers();
        {
            let _write_guard = writer.write_lock.lock().await;
            // If the segment is rolled concurrently, write all of it before syncing it.
            let end = || store.segments().next_base(base).unwrap_or(target.offset);
            while writer.file_end().offset < end() {
                writer.write_segments_locked(end()).await?;
            }
            // A segment rolled without a later write is not trimmed yet, and finalization would skip it.
            writer.trim_rolled_segments(target.offset).await?;
        }
        flusher.finalize_below(target.offset).await?;
        let is_still_active = store.segments().active().base == base;
        if is_still_active && self.recovery_point() < target.offset {
            let file = store.open_for_write(base).await?;
            store.sync_file(&file, base).await?;
            // The segment may have grown or been rolled during the sync, so persist only the synced part of its index.
            store.write_indexes(base, Some(target.position)).await?;
            flusher.write_state_files(target.offset, producers).await?;
        }
        Ok(self.recovery_point())
    }

    /// Returns the time from which [`Self::flush_if_due`] flushes the log. Returns `None` if `flush.ms` is not set, if
    /// all written records are synced, and if the log is closed or offline.
    #[inline]
    pub fn flush_deadline(&self) -> Option<Instant> {
        self.0.flusher.deadline(self.written_offset())
    }

    /// Makes the written records durable if `flush.ms` has passed since the last sync. Concurrent calls for the logs of
    /// one journal share a sync.
    ///
    /// # Errors
    /// Those of [`Self::flush`], if a flush is due.
    pub async fn flush_if_due(&self) -> Result<(), LogError> {
        let is_due = self.flush_deadline().is_some_and(|deadline| deadline <= now());
        if is_due && !self.0.writer.sync_through_journal().await? {
            self.flush().await?;
        }
        Ok(())
    }

    /// Returns the producer snapshot at `end`. It is built on demand inside a segment and after a backfilled one.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the snapshot, or the data needed to build it, cannot be
    /// read. [`LogError::OutOfRange`] if the log ends before `end`.
    pub async fn snapshot_at(&self, end: Offset) -> Result<Bytes, LogError> {
        // The directory of a closed log may be deleted or reused by another topic, which would look like a disk
        // failure.
        self.0.health.check_open()?;
        let file = self.0.store.path(FileKind::Snapshot, end);
        match read_if_exists(&file).await {
            Ok(Some(read)) => return Ok(read.into()),
            Ok(None) => {}
            Err(error) => return Err(LogError::Unreadable { file, reason: error.to_string() }),
        }
        // Take the lock because a former leader may be truncating the log. A snapshot of truncated records would later
        // be applied to the records that replace them.
        let _maintenance = self.0.store.lock_for_maintenance().await?;
        if end > self.written_offset() {
            return Err(self.not_written(end));
        }
        let encoded = self.producers_at(end).await?.walk(snapshot::encode).await;
        if self.0.store.segments().get(end).is_some() {
            match self.0.store.replace_file(&file, encoded.clone()).await {
                // The caller is copying a segment, which frees space.
                Ok(()) | Err(LogError::DiskFull(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(encoded.into())
    }

    /// Advances the log start offset, for DeleteRecords or to follow the leader. `to` must not exceed the written
    /// offset. Segments are deleted by the next `apply_retention`.
    pub fn advance_log_start_offset(&self, to: Offset) {
        assert!(to <= self.written_offset(), "log start offset must not exceed the written offset");
        self.0.store.segments_mut().advance_log_start_offset(to);
    }

    /// Makes the log start offset durable in the partition directory. If the disk is full, that is left to the next
    /// [`Self::apply_retention`], which can free space.
    ///
    /// # Errors
    /// [`LogError::Closed`] if the log is closed, or [`LogError::Offline`] if a write or sync has failed.
    pub async fn sync_log_start_offset(&self) -> Result<(), LogError> {
        let Parts { store, flusher, writer, log_start_file, .. } = &*self.0;
        if log_start_file.has(self.log_start_offset()) {
            return Ok(());
        }
        let _maintenance = store.lock_for_maintenance().await?;
        let start = self.log_start_offset();
        let sync = async {
            // Recovery distrusts a log start offset beyond the end of the log, so the log must reach it.
            if flusher.durability().segments_synced < start {
                let write_guard = writer.write_lock.lock().await;
                writer.write_segments_locked(start).await?;
                drop(write_guard);
                flusher.sync_segments(writer.file_end()).await?;
            }
            store.offline_on_error(log_start_file.write(store.dir(), start).await)
        };
        match sync.await {
            Err(LogError::DiskFull(_)) => Ok(()),
            synced => synced,
        }
    }

    /// Advances the log start offset past the expired segments of a tiered log that no longer copies its segments.
    /// Returns whether the offset has moved. Segments with records at or above `below` do not expire.
    ///
    /// A log has no holes, so the tiered records before these segments expire with them. The caller checkpoints the
    /// offset before `apply_retention` deletes the files. After a crash, they would otherwise look like a gap.
    ///
    /// # Errors
    /// Those of [`Log::apply_retention`].
    pub async fn expire_uncopied_segments(&self, now_ms: i64, below: Offset) -> Result<bool, LogError> {
        let config = self.config();
        if !self.is_tiered() || config.deletes_copied_only {
            return Ok(false);
        }
        let _maintenance = self.0.store.lock_for_maintenance().await?;
        let expired = self.decide_retention(now_ms, below).await?.segments;
        // Recovery distrusts a log start offset above the recovery point, so the segments must have been synced.
        let expired = self.0.store.segments().count_finalized().min(expired);
        if expired == 0 || self.needs_backfill() || self.config() != config {
            return Ok(false);
        }
        let end = self.0.store.segments()[expired].base;
        let has_moved = end > self.log_start_offset();
        self.advance_log_start_offset(end);
        Ok(has_moved)
    }

    /// Deletes segments that have exceeded the retention limits and returns the log start offset. Their disk space is
    /// freed in the background.
    ///
    /// Segments with records at or above `below` are kept. The caller passes the high watermark, or the first offset
    /// that is not yet in tiered storage.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if an index that is needed for a segment's age cannot be read.
    pub async fn apply_retention(&self, now_ms: i64, below: Offset) -> Result<Offset, LogError> {
        let store = &self.0.store;
        // The caller computed `below` for this config. Each of the two irreversible steps compares it again: enabling
        // tiered storage must stop the log start offset from advancing, and disabling it must stop the deletions.
        let config = self.config();
        let maintenance = store.lock_for_maintenance().await?;
        let expired_end = self.select_expired_segments(now_ms, below, config).await?;
        let truncations = store.segments().truncations;
        drop(maintenance);
        // This comes first, so that no expired record returns after a crash in the middle of the deletions.
        self.sync_log_start_offset().await?;
        if let Some(expired_end) = expired_end {
            self.delete_segments(expired_end, truncations, config).await?;
        }
        Ok(self.log_start_offset())
    }

    /// Returns the size of the active segment, which cannot be evicted.
    pub fn active_segment_bytes(&self) -> u64 {
        self.0.store.segments().active().end.in_file()
    }

    pub fn active_segment_base_offset(&self) -> Offset {
        self.0.store.segments().active().base
    }

    /// Returns the wall clock time (ms) at which the active segment was begun.
    pub fn active_segment_created_ms(&self) -> i64 {
        self.0.store.segments().active().created_ms
    }

    /// Rolls the active segment unless it is empty, so that it can be copied and evicted.
    ///
    /// # Errors
    /// Those of [`Self::roll_if_due`].
    pub async fn roll_for_eviction(&self) -> Result<(), LogError> {
        self.roll_if(wall_clock_ms(), |active| active.end > Position::ZERO).await
    }

    /// Returns the segments that [`Self::evict_segments`] would delete, oldest first. `below` is the first offset that is
    /// not yet in tiered storage. The list is empty unless the log copies its segments there.
    pub fn evictable_segments(&self, below: Offset) -> Vec<EvictableSegment> {
        if !self.config().deletes_copied_only || self.needs_backfill() {
            return Vec::new();
        }
        let segments = self.0.store.segments();
        let mut evictable = Vec::new();
        let mut modified_ms = i64::MIN;
        for (segment, next) in segments.closed().take(segments.count_finalized()).take_while(|(_, next)| *next <= below)
        {
            modified_ms = modified_ms.max(segment.modified_ms);
            evictable.push(EvictableSegment { next, bytes: segment.end.in_file(), modified_ms });
        }
        evictable
    }

    /// Deletes the [`Self::evictable_segments`] that end at or below `below`, and waits until their disk space is free.
    /// The log start offset does not change.
    ///
    /// # Errors
    /// [`LogError::Closed`], [`LogError::Offline`] or [`LogError::DiskFull`].
    pub async fn evict_segments(&self, below: Offset) -> Result<(), LogError> {
        // As in `apply_retention`, `below` holds only for this config.
        let config = self.config();
        let maintenance = self.0.store.lock_for_maintenance().await?;
        let count = self.evictable_segments(below).len();
        let Some(end) = self.prepare_possible_deletion(count, wall_clock_ms(), config).await? else { return Ok(()) };
        let truncations = self.0.store.segments().truncations;
        drop(maintenance);
        // Segments below the log start offset may not have been copied.
        self.sync_log_start_offset().await?;
        for deletion in self.delete_segments(end, truncations, config).await? {
            deletion.wait().await;
        }
        Ok(())
    }

    /// Deletes the segments below `end`, whose deletion was prepared under `config` when the log had been truncated
    /// `truncations` times. It stops early if either has changed.
    async fn delete_segments(
        &self,
        end: Offset,
        truncations: u64,
        config: LogConfig,
    ) -> Result<Vec<PendingDeletion>, LogError> {
        let store = &self.0.store;
        let mut deletions = Vec::new();
        loop {
            // The lock is taken for one segment at a time, so that a truncation or a flush does not wait for all.
            let _maintenance = store.lock_for_maintenance().await?;
            let is_selected = store.segments().closed().next().is_some_and(|(_, next)| next <= end);
            if !is_selected || store.segments().truncations != truncations {
                return Ok(deletions);
            }
            let Some(deletion) = self.try_delete_oldest_segment(config).await? else { return Ok(deletions) };
            deletions.push(deletion);
        }
    }

    /// Selects the segments to delete and prepares their deletion. Returns the offset at which they end, if there are
    /// any. The caller must hold the maintenance lock.
    async fn select_expired_segments(
        &self,
        now_ms: i64,
        below: Offset,
        config: LogConfig,
    ) -> Result<Option<Offset>, LogError> {
        let store = &self.0.store;
        if self.is_tiered() {
            if self.needs_backfill() {
                // Deleting now would not advance the log start offset, and would only add to the missing records.
                return Ok(None);
            }
            // A tiered log deletes only closed segments, so it must roll while idle or its last records would remain.
            let LogConfig { retention, deletes_copied_only, .. } = self.config();
            let end = self.log_end_offset();
            let is_expired = |active: &Segment| active.summary(end, deletes_copied_only).is_expired(retention, now_ms);
            match self.roll_if(now_ms, is_expired).await {
                Ok(()) | Err(LogError::DiskFull(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let decided = self.decide_retention(now_ms, below).await?;
        if let Some(timestamp_ms) = decided.future {
            tracing::warn!(
                topic = %self.topic(),
                partition = %self.key().partition,
                timestamp_ms,
                "a future timestamp is blocking time-based retention of the oldest segment"
            );
        }
        let mut count = decided.segments;
        if self.is_tiered() {
            // Delete only finalized segments. The epochs and producer state of the others are not persisted and could
            // not be rebuilt.
            count = count.min(store.segments().count_finalized());
        }
        self.prepare_possible_deletion(count, now_ms, config).await
    }

    /// Like [`Self::prepare_deletion`], but `count` may be zero, and fewer segments are prepared on a full disk.
    async fn prepare_possible_deletion(
        &self,
        mut count: usize,
        now_ms: i64,
        config: LogConfig,
    ) -> Result<Option<Offset>, LogError> {
        if count == 0 {
            return Ok(None);
        }
        match self.prepare_deletion(count, now_ms, config).await {
            Err(error @ LogError::DiskFull(_)) => {
                // Delete at least the segments that need no write first.
                count = count.min(self.0.store.segments().count_with_successor_on_disk());
                if count == 0 {
                    return Err(error);
                }
                self.prepare_deletion(count, now_ms, config).await
            }
            expired => expired,
        }
    }

    fn is_tiered(&self) -> bool {
        self.config().deleted_records == DeletedRecords::InTieredStorage
    }

    async fn decide_retention(&self, now_ms: i64, below: Offset) -> Result<RetentionDecision, LogError> {
        let below = below.min(self.written_offset());
        loop {
            let config = self.0.backfill.retention_config(self.config().retention, now_ms);
            let summaries = self.0.store.segments().summaries(self.config().deletes_copied_only);
            let decided = decide(&summaries, config, self.log_start_offset(), below, now_ms);
            // Load the timestamp only for the segment at which the decision stopped.
            let base = match self.0.store.segments().iter().nth(decided.segments) {
                Some(segment) if !segment.max_timestamp_known && config.age.is_some() => segment.base,
                _ => return Ok(decided),
            };
            self.0.store.max_timestamp_of(base).await?;
        }
    }

    /// Makes the log independent of its `count` oldest segments, and returns the offset at which they end. Returns
    /// `None` if they have to be kept after all.
    async fn prepare_deletion(&self, count: usize, now_ms: i64, config: LogConfig) -> Result<Option<Offset>, LogError> {
        let Parts { store, flusher, writer, .. } = &*self.0;
        let last_len = store.segments()[count - 1].end;
        let write_guard = writer.write_lock.lock().await;
        if store.segments()[count - 1].end != last_len {
            // The active segment has received records that are not expired.
            return Ok(None);
        }
        if count == self.segments() {
            if !writer.is_written() {
                return Ok(None);
            }
            self.roll(now_ms);
        }
        let next = store.segments()[count].base;
        writer.write_segments_locked(next).await?;
        writer.trim_rolled_segments(next).await?;
        drop(write_guard);
        // The file of the next segment must be durable before the earlier ones are deleted.
        store.open_for_write(next).await?;
        store.sync_dir().await?;
        // Later syncs skip a segment that is being deleted. If a power loss left it torn, the log would end there.
        flusher.sync_segments(LogPosition::start_of(next)).await?;
        if self.config() != config {
            // The configuration changed, so these segments may now need to be uploaded first. Leave them to the next
            // retention check.
            return Ok(None);
        }
        if !self.is_tiered() {
            self.advance_log_start_offset(next);
        }
        Ok(Some(next))
    }

    /// Deletes a segment that [`Self::prepare_deletion`] has prepared under `config`, unless the config has
    /// changed since. The caller must hold the maintenance lock.
    async fn try_delete_oldest_segment(&self, config: LogConfig) -> Result<Option<PendingDeletion>, LogError> {
        let Parts { health, store, flusher, writer, reader, epochs, .. } = &*self.0;
        // A sync that is in progress would create the file again. Later ones do not know the segment.
        let write_guard = writer.write_lock.lock().await;
        if self.config() != config {
            // Tiered storage may have been disabled, and the leader may rely on this segment already.
            return Ok(None);
        }
        let Range { start: base, end: next } = store.segments_mut().remove_oldest();
        drop(write_guard);
        flusher.on_deleted_below(next);
        // Keep epochs from the first remaining segment on, because a crash can roll back the log start offset to there.
        epochs.borrow_mut().cache.truncate_from_start(self.log_start_offset().min(next));
        reader.disk_reads.invalidate_below(next);
        self.debug_assert_offsets();
        tracing::info!(topic = %self.topic(), partition = %self.key().partition, %base, "deleted segment");
        let deletion =
            remove_segment(self.dir(), base).await.map_err(|error| health.fail("deletion", self.dir(), &error))?;
        // Sync after each deletion, oldest first. Otherwise a power loss could undo only some of them and leave a gap.
        fs::sync_dir_as_housekeeping(self.dir()).await.map_err(|error| health.fail("sync", self.dir(), &error))?;
        Ok(Some(deletion))
    }

    /// Closes the log cleanly: writes and syncs all data, trims the active segment and writes the state files.
    ///
    /// # Errors
    /// [`LogError::Offline`] if the log is offline, or if the disk fails or is full. The shutdown is then unclean.
    pub async fn close(&self) -> Result<(), LogError> {
        self.write_and_close(SmallSegment::Sync).await.map_err(|error| self.0.health.fail_if_disk_full(error))
    }

    /// Like [`Log::close`], but a small active segment is not synced and gets no state files, which saves nine syncs.
    ///
    /// The shutdown is clean once the caller has synced the file system and called [`Log::on_file_system_synced`].
    ///
    /// # Errors
    /// Those of [`Log::close`].
    pub async fn close_unsynced(&self) -> Result<(), LogError> {
        self.write_and_close(SmallSegment::LeaveUnsynced).await.map_err(|error| self.0.health.fail_if_disk_full(error))
    }

    /// Records that the file system has been synced after [`Log::close_unsynced`].
    pub fn on_file_system_synced(&self) {
        if self.is_closed() {
            self.0.flusher.advance_recovery_point(self.0.writer.file_end().offset);
        }
    }

    /// Closes the log without writing anything, because its directory is about to be deleted. The journal keeps the
    /// log's records until the last handle is dropped.
    pub async fn discard(&self) {
        let _maintenance = self.0.store.maintenance_lock.lock().await;
        let _write_guard = self.0.writer.write_lock.lock().await;
        if !self.0.health.is_closed() {
            self.mark_closed();
            self.0.store.segments_mut().close_files();
        }
    }

    pub(super) fn mark_closed(&self) {
        // Even entries below the log's fence matter, because the fence is deleted with the partition directory.
        self.0.resources.journal.on_log_closed(self.key());
        self.0.reader.disk_reads.invalidate_all();
        self.0.health.close();
    }

    async fn write_and_close(&self, small_segment: SmallSegment) -> Result<(), LogError> {
        let Parts { health, store, flusher, writer, .. } = &*self.0;
        let _maintenance = store.lock_for_maintenance().await?;
        let write_guard = writer.write_lock.lock().await;
        while writer.file_end().offset < self.log_end_offset() {
            writer.write_segments_locked(self.log_end_offset()).await?;
        }
        health.check_open()?;
        self.mark_closed();
        let end = store.segments().end();
        writer.trim_rolled_segments(end.offset).await?;
        flusher.finalize_below(end.offset).await?;
        drop(write_guard);
        if end.position > Position::ZERO {
            if small_segment == SmallSegment::LeaveUnsynced && end.position.in_file() <= SMALL_SEGMENT_BYTES {
                if !store.is_active_segment_untouched.get() {
                    store.truncate_file(end).await?;
                    // Without an index, which may predate a truncation, the next start scans the whole segment.
                    store.remove_file(&store.path(FileKind::OffsetIndex, end.segment)).await?;
                }
                store.segments_mut().close_files();
                return Ok(());
            }
            store.truncate_file_durably(end).await?;
            store.write_indexes(end.segment, None).await?;
        }
        // A log that has never had records needs no state files.
        if end.offset > Offset::ZERO {
            flusher.write_state_files(end.offset, self.producers()).await?;
        }
        store.segments_mut().close_files();
        Ok(())
    }
}
