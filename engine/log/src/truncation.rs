//! Log truncation, used when a follower's log has diverged from its leader's (R5).
//!
//! Truncation runs between two fetches. It writes the tail to the segments and fences off the log's journal entries,
//! reads what the shorter log needs from disk (the truncation position, the last partial block and the producer state),
//! switches the in-memory state in one step, and then updates the files. Segments are deleted newest first, so a crash
//! leaves a prefix of the log and never a gap.
//!
//! Leased memory is never modified: later appends go to a new chunk. Appending during a truncation is an assertion
//! failure, and cancelling a truncation takes the log offline.

use std::collections::BTreeSet;

use sakia_io::fs;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::epoch_cache::{EPOCH_FILE, EpochCache};
use sakia_protocol::ids::Offset;

use crate::index::SegmentIndex;
use crate::limits::SCAN_BYTES;
use crate::maintenance::{list_snapshots, remove_if_exists, remove_segment};
use crate::producers::ProducerState;
use crate::segment::{FileKind, Position, Segment, SegmentStage, indexed};
use crate::state::{LogPosition, LogState};
use crate::txn_index::TxnIndex;
use crate::walk::walk;
use crate::{Health, Log, LogError, snapshot};

/// The state with which a log restarts after all its local records are discarded.
#[derive(Clone)]
pub struct LogReset {
    /// The offset at which the next record will be appended.
    pub at: Offset,
    /// The log start offset. Records in `start..at` are in tiered storage.
    pub start: Offset,
    /// The leader epochs of the records below `at`.
    pub epochs: EpochCache,
    /// The producer state at offset `at`, if known.
    pub producers: Option<ProducerState>,
}

/// The log's end position, indexes, last partial block and producer state after a truncation.
struct TruncationPlan {
    segment: Offset,
    position: Position,
    end: Offset,
    index: SegmentIndex,
    txn_index: TxnIndex,
    partial: Vec<u8>,
    producers: ProducerState,
}

impl Log {
    /// Removes the batch that contains `to` and everything after it.
    ///
    /// If `to` is below the log start offset, the log becomes empty and starts at `to`. This may lower the recovery
    /// point, so the caller must checkpoint it before appending again.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the log cannot be read, and [`LogError::DiskFull`] if it
    /// cannot be written. Nothing is truncated in these cases.
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn truncate(&self, to: Offset) -> Result<(), LogError> {
        // Lock before reading any offset, because retention may advance past `to` while this call waits.
        let maintenance = self.0.maintenance_lock.lock().await;
        if to < self.local_log_start_offset() {
            drop(maintenance);
            if to < self.log_start_offset() {
                return self.truncate_fully_and_start_at(to).await;
            }
            let mut epochs = self.with_epochs(EpochCache::clone);
            epochs.truncate_from_end(to);
            return self.reset(LogReset { at: to, start: self.log_start_offset(), epochs, producers: None }).await;
        }
        let _write_guard = self.0.write_lock.lock().await;
        self.check_open()?;
        if to >= self.log_end_offset() {
            return Ok(());
        }
        let guard = self.begin_truncation().await?;
        let plan = match self.plan_truncation(to).await {
            Ok(plan) => plan,
            Err(error) => {
                guard.end();
                return Err(error);
            }
        };
        let (base, position, end) = (plan.segment, plan.position, plan.end);
        let removed = self.0.state.borrow_mut().truncate(plan);
        self.0.disk_reads.invalidate_all();
        self.truncate_files(base, position, end, &removed).await.map_err(|error| self.fail_if_disk_full(error))?;
        guard.end();
        Ok(())
    }

    /// Discards all records and restarts the log at `at`. A follower does this when its log ends below the leader's log
    /// start offset.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn truncate_fully_and_start_at(&self, at: Offset) -> Result<(), LogError> {
        self.reset(LogReset { at, start: at, epochs: EpochCache::default(), producers: None }).await
    }

    /// Discards all local records and restarts the log after the records that are in tiered storage.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline.
    pub async fn reset(&self, reset: LogReset) -> Result<(), LogError> {
        assert!(reset.start <= reset.at, "log start offset must not exceed the log end offset");
        let _maintenance = self.0.maintenance_lock.lock().await;
        let _write_guard = self.0.write_lock.lock().await;
        self.check_open()?;
        let guard = self.begin_truncation().await?;
        let now_ms = sakia_io::wall_clock_ms();
        let old: Vec<Offset> = {
            let mut state = self.0.state.borrow_mut();
            let old = state.segments.iter().map(|segment| segment.base).collect();
            state.reset(&reset, now_ms);
            old
        };
        self.0.disk_reads.invalidate_all();
        self.reset_files(&reset, old).await.map_err(|error| self.fail_if_disk_full(error))?;
        guard.end();
        Ok(())
    }

    /// Stops commits and fences the journal. The log is unchanged if this fails. The caller must hold the write lock.
    async fn begin_truncation(&self) -> Result<TruncationGuard<'_>, LogError> {
        let guard = TruncationGuard::begin(self);
        match self.fence_journal().await {
            Ok(()) => Ok(guard),
            Err(error) => {
                guard.end();
                self.schedule_commit();
                Err(error)
            }
        }
    }

    /// Replaces the segments at the base offsets `old`, which are in ascending order, with an empty one.
    ///
    /// The log shrinks from both ends towards the new segment. Recovery scans only from the recovery point, and would
    /// not notice a gap below it.
    async fn reset_files(&self, reset: &LogReset, old: Vec<Offset>) -> Result<(), LogError> {
        let at = reset.at;
        self.truncate_cleaner_state(Offset::ZERO).await?;
        let (earlier, later) = old.split_at(old.partition_point(|base| *base <= at));
        if let Some(first) = later.first() {
            // Until these segments are gone, they need the producer state at their start.
            self.remove_snapshots_from(first.next()).await?;
            self.remove_segments(later.iter().rev()).await?;
        }
        self.remove_snapshots_from(Offset::ZERO).await?;
        self.offline_on_error(remove_if_exists(&FileKind::TransactionIndex.path(&self.0.dir, at)).await)?;
        if let Some(producers) = &reset.producers {
            let path = FileKind::Snapshot.path(&self.0.dir, at);
            self.offline_on_error(fs::replace_file(&path, snapshot::encode(producers)).await)?;
        }
        let file = self.open_for_write(at).await?;
        file.truncate(0).await.map_err(|error| self.fail("truncation", &self.segment_path(at), &error))?;
        self.sync_file(&file, at).await?;
        self.sync_dir().await?;
        self.offline_on_error(fs::replace_file(&self.0.dir.join(EPOCH_FILE), self.encode_epochs()).await)?;
        self.remove_segments(earlier.iter().filter(|base| **base != at)).await
    }

    /// Durably removes the segments at these base offsets, in this order.
    async fn remove_segments(&self, bases: impl Iterator<Item = &Offset>) -> Result<(), LogError> {
        for base in bases {
            self.offline_on_error(remove_segment(&self.0.dir, *base).await)?;
        }
        self.sync_dir().await
    }

    async fn plan_truncation(&self, to: Offset) -> Result<TruncationPlan, LogError> {
        let segment = {
            let state = self.0.state.borrow();
            // Truncating to a segment's base offset removes that segment, so the previous one becomes active.
            let found = state.segments.partition_point(|segment| segment.base < to);
            state.segments[found.saturating_sub(1)].base
        };
        // The segment has no file yet if none of its batches has been written.
        self.open_for_write(segment).await?;
        let (index, position, end) = self.find_truncation_point(segment, to).await?;
        let file = self.open_for_read(segment).await?;
        let block = position.block();
        let partial = self.read_bytes(&file, segment, block, position.since(block)).await?.to_vec();
        let producers = self.producers_at(end).await?;
        let txn_index = self.truncated_txn_index(segment, end).await?;
        Ok(TruncationPlan { segment, position, end, index, txn_index, partial, producers })
    }

    /// Returns the truncated segment's index and length, and the new log end offset. That is the end of the last
    /// remaining batch even if `to` is in a gap, because recovery could not restore any other.
    async fn find_truncation_point(
        &self,
        segment: Offset,
        to: Offset,
    ) -> Result<(SegmentIndex, Position, Offset), LogError> {
        let file = self.open_for_read(segment).await?;
        let (mut index, limit) = {
            let state = self.0.state.borrow();
            let index = state.segment(segment).and_then(|segment| segment.index.clone());
            (index.unwrap_or_else(|| SegmentIndex::new(segment)), state.written_end(segment))
        };
        // Keep the index entry itself, because its batch ends below the truncation offset.
        index.truncate(index.position_before(to.previous().unwrap_or(Offset::ZERO)).saturating_add(1));
        let mut at = index.last_entry().map_or(Position::ZERO, |(_, position)| Position::new(position));
        let (mut end, mut len) = (segment, SCAN_BYTES);
        while at < limit {
            let bytes = self.read_bytes(&file, segment, at, len.min(limit.since(at))).await?;
            let mut batches = walk(&bytes);
            for batch in batches.by_ref() {
                let here = at.advance(batch.position);
                if batch.header.next_offset() > to {
                    return Ok((index, here, end));
                }
                end = batch.header.next_offset();
                index.add_if_absent(indexed(&batch.header, here));
            }
            if batches.position() == 0 {
                let need = BatchHeader::parse(&bytes).map_or(0, |batch| batch.len);
                if need <= bytes.len() || need > limit.since(at) {
                    return Err(self.corruption_error(segment, at, "incomplete batch"));
                }
                len = need;
            }
            at = at.advance(batches.position());
        }
        Ok((index, limit, end))
    }

    async fn truncate_files(
        &self,
        base: Offset,
        position: Position,
        end: Offset,
        removed: &[Offset],
    ) -> Result<(), LogError> {
        self.truncate_cleaner_state(end).await?;
        self.remove_snapshots_from(end.next()).await?;
        self.remove_segments(removed.iter().rev()).await?;
        let file = self.open_for_write(base).await?;
        file.truncate(position.in_file())
            .await
            .map_err(|error| self.fail("truncation", &self.segment_path(base), &error))?;
        self.sync_file(&file, base).await?;
        self.offline_on_error(fs::replace_file(&self.0.dir.join(EPOCH_FILE), self.encode_epochs()).await)
    }

    async fn remove_snapshots_from(&self, from: Offset) -> Result<(), LogError> {
        for offset in
            self.offline_on_error(list_snapshots(&self.0.dir).await)?.into_iter().filter(|offset| *offset >= from)
        {
            self.offline_on_error(remove_if_exists(&FileKind::Snapshot.path(&self.0.dir, offset)).await)?;
        }
        Ok(())
    }

    fn encode_epochs(&self) -> Vec<u8> {
        self.0.state.borrow().epochs.encode()
    }
}

impl LogState {
    /// Applies a truncation to the in-memory state and returns the base offsets of the removed segments.
    fn truncate(&mut self, plan: TruncationPlan) -> Vec<Offset> {
        assert!(
            plan.segment <= plan.end && plan.end <= self.written.offset,
            "truncation offset must be within the written log"
        );
        self.truncations += 1;
        // This lowers the log start offset only if it was inside a removed batch.
        self.log_start_offset = self.log_start_offset.min(plan.end);
        self.tail.reset(plan.partial);
        let retained = self.segments.partition_point(|segment| segment.base <= plan.segment);
        let removed = self.segments.drain(retained..).map(|segment| segment.base).collect();
        let active = self.active_mut();
        active.stage = SegmentStage::Active;
        active.end = plan.position;
        active.max_timestamp = plan.index.max_timestamp();
        active.max_timestamp_known = true;
        active.index = Some(plan.index);
        active.txn_index = plan.txn_index;
        if plan.position == Position::ZERO {
            active.first_timestamp_ms = None;
        }
        self.epochs.truncate_from_end(plan.end);
        self.producers = plan.producers;
        self.unreplicated.truncate(plan.end);
        self.set_end(LogPosition { segment: plan.segment, position: plan.position, offset: plan.end });
        removed
    }

    fn reset(&mut self, reset: &LogReset, now_ms: i64) {
        let at = reset.at;
        self.truncations += 1;
        self.tail.reset(Vec::new());
        self.segments = [Segment::new(at, now_ms)].into();
        self.epochs = reset.epochs.clone();
        self.producers = reset.producers.clone().unwrap_or_default();
        self.unreplicated.truncate(Offset::ZERO);
        self.log_start_offset = reset.start;
        self.recovery_point = at;
        self.synced_offset = at;
        self.file.synced_offset = at;
        self.set_end(LogPosition { segment: at, position: Position::ZERO, offset: at });
    }

    fn set_end(&mut self, position: LogPosition) {
        let end = position.offset;
        self.written = position;
        self.log_end_offset = end;
        self.file.reset(position);
        self.journal.reset(end);
        self.recovery_point = self.recovery_point.min(end);
        self.synced_offset = self.synced_offset.min(end);
        self.last_expiration_offset = self.last_expiration_offset.min(end);
        self.leader_epoch = None;
        let bases: BTreeSet<Offset> = self.segments.iter().map(|segment| segment.base).collect();
        let active = self.active().base;
        self.open_finalized.retain(|(base, _)| bases.contains(base) && *base != active);
    }
}

/// Marks a truncation as in progress. Dropping the guard without calling `end` takes the log offline.
struct TruncationGuard<'a> {
    log: &'a Log,
    ended: bool,
}

impl<'a> TruncationGuard<'a> {
    fn begin(log: &'a Log) -> Self {
        log.0.state.borrow_mut().is_truncating = true;
        Self { log, ended: false }
    }

    fn end(mut self) {
        self.ended = true;
    }
}

impl Drop for TruncationGuard<'_> {
    fn drop(&mut self) {
        self.log.0.state.borrow_mut().is_truncating = false;
        let mut health = self.log.0.health.borrow_mut();
        if !self.ended && *health == Health::Open {
            *health = Health::Offline("a truncation was cancelled".to_owned());
        }
    }
}
