//! Makes segments durable, and tracks how much of the log is.
//!
//! Finalizing a segment syncs it, writes its indexes, producer snapshot and epoch checkpoint, and advances the recovery
//! point to its end. If that is cancelled, the next call or the next startup rewrites the affected files.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_protocol::epoch_cache::EPOCH_FILE;
use sakia_protocol::ids::Offset;

use super::{LogPosition, SegmentStore, list_snapshots};
use crate::epochs::LeaderEpochs;
use crate::limits::RETAINED_PRODUCER_SNAPSHOTS;
use crate::producers::{ProducerState, snapshot};
use crate::segment::{FileKind, SegmentStage};
use crate::{LogConfig, LogError};

/// How much of a log survives a power loss.
#[derive(Clone, Copy)]
pub(crate) struct Durability {
    /// Everything below this offset is durable, including the state files that are needed to recover from there.
    pub(crate) recovery_point: Offset,
    /// The offset below which the segment files are synced.
    pub(crate) segments_synced: Offset,
    /// The offset below which the batches were synced, in the segments or in the journal, at time `synced_at`.
    pub(crate) synced: Offset,
    pub(crate) synced_at: Instant,
}

impl Durability {
    /// Returns the state of a log that is durable below `end`.
    pub(crate) fn below(end: Offset) -> Self {
        Self { recovery_point: end, segments_synced: end, synced: end, synced_at: now() }
    }
}

/// Syncs and finalizes the segments of one log.
pub(crate) struct LogFlusher {
    store: Rc<SegmentStore>,
    epochs: Rc<RefCell<LeaderEpochs>>,
    durability: RefCell<Durability>,
    flush_messages: Cell<Option<u64>>,
    flush_age: Cell<Option<Duration>>,
}

impl LogFlusher {
    pub(crate) fn new(store: Rc<SegmentStore>, epochs: Rc<RefCell<LeaderEpochs>>, durability: Durability) -> Self {
        let durability = RefCell::new(durability);
        Self { store, epochs, durability, flush_messages: Cell::new(None), flush_age: Cell::new(None) }
    }

    pub(crate) fn set_limits(&self, config: &LogConfig) {
        self.flush_messages.set(config.flush_messages);
        self.flush_age.set(config.flush_age);
    }

    /// Returns whether `flush.messages` or `flush.ms` is set.
    pub(crate) fn has_limits(&self) -> bool {
        self.flush_messages.get().is_some() || self.flush_age.get().is_some()
    }

    /// Returns whether writing up to `next` reaches the `flush.messages` limit of unsynced records.
    pub(crate) fn reaches_flush_messages(&self, next: Offset) -> bool {
        let unsynced = next.since(self.durability().synced).and_then(|delta| u64::try_from(delta.get()).ok());
        self.flush_messages.get().zip(unsynced).is_some_and(|(limit, unsynced)| unsynced >= limit)
    }

    /// Returns the time at which `flush.ms` requires a sync of the records below `written_offset`, if it does.
    #[inline]
    pub(crate) fn deadline(&self, written_offset: Offset) -> Option<Instant> {
        let age = self.flush_age.get()?;
        let Durability { synced, synced_at, .. } = self.durability();
        (synced < written_offset && self.store.health.is_open()).then(|| synced_at + age)
    }

    pub(crate) fn durability(&self) -> Durability {
        *self.durability.borrow()
    }

    /// Lowers the durable offsets to `end`, because the records that replace the truncated ones have not been synced.
    pub(crate) fn truncate_to(&self, end: Offset) {
        let mut durability = self.durability.borrow_mut();
        durability.recovery_point = durability.recovery_point.min(end);
        durability.segments_synced = durability.segments_synced.min(end);
        durability.synced = durability.synced.min(end);
    }

    /// Moves the durable offsets up or down to `at`, where the log restarts without records.
    pub(crate) fn reset_to(&self, at: Offset) {
        let mut durability = self.durability.borrow_mut();
        durability.recovery_point = at;
        durability.segments_synced = at;
        durability.synced = at;
    }

    /// Raises the durable offsets to `first_base`, because deleted records need no sync. The file of the segment at
    /// that offset must be durable.
    pub(crate) fn on_deleted_below(&self, first_base: Offset) {
        let mut durability = self.durability.borrow_mut();
        durability.recovery_point = durability.recovery_point.max(first_base);
        durability.segments_synced = durability.segments_synced.max(first_base);
        durability.synced = durability.synced.max(first_base);
    }

    /// Records that the batches below `end` have just been synced, possibly only in the journal.
    pub(crate) fn on_synced(&self, end: Offset) {
        let mut durability = self.durability.borrow_mut();
        durability.synced = durability.synced.max(end);
        durability.synced_at = now();
    }

    fn on_segments_synced(&self, end: Offset) {
        self.on_synced(end);
        let mut durability = self.durability.borrow_mut();
        durability.segments_synced = durability.segments_synced.max(end);
    }

    /// Records that the segments below `end` and everything that recovery needs there have just been synced.
    pub(crate) fn advance_recovery_point(&self, end: Offset) {
        assert!(end <= self.store.segments().file_end().offset, "recovery point must not exceed the segment files");
        self.on_segments_synced(end);
        let mut durability = self.durability.borrow_mut();
        durability.recovery_point = durability.recovery_point.max(end);
    }

    /// Syncs the segment files up to `end`. The caller must hold the write lock or the maintenance lock, so that no
    /// segment is removed meanwhile.
    pub(crate) async fn sync_segments(&self, end: LogPosition) -> Result<(), LogError> {
        let synced = self.durability().segments_synced;
        if synced >= end.offset {
            return Ok(());
        }
        let unfinalized: Vec<Offset> = {
            let segments = self.store.segments();
            let newest_first = segments.iter().rev().skip_while(|segment| segment.base > end.segment);
            let unfinalized = newest_first.take_while(|segment| segment.stage != SegmentStage::Finalized);
            unfinalized.map(|segment| segment.base).collect()
        };
        // The first sync of a segment must include the segments before it and the directory.
        let is_first_sync = synced <= end.segment;
        for base in unfinalized.into_iter().rev().filter(|base| is_first_sync || *base == end.segment) {
            let file = self.store.open_for_write(base).await?;
            self.store.sync_file(&file, base).await?;
        }
        if is_first_sync {
            self.store.sync_dir().await?;
        }
        self.on_segments_synced(end.offset);
        Ok(())
    }

    /// Finalizes all trimmed segments, releasing the maintenance lock after each one.
    pub(crate) async fn finalize_all(&self) -> Result<(), LogError> {
        loop {
            let _maintenance = self.store.maintenance_lock.lock().await;
            if self.store.health.is_closed() || !self.finalize_next(Offset::new(i64::MAX)).await? {
                return Ok(());
            }
        }
    }

    /// Finalizes all trimmed segments that start below `below`. The caller must hold the maintenance lock.
    pub(crate) async fn finalize_below(&self, below: Offset) -> Result<(), LogError> {
        while self.finalize_next(below).await? {}
        Ok(())
    }

    /// Finalizes the oldest trimmed segment that starts below `below`, and returns whether there was one.
    async fn finalize_next(&self, below: Offset) -> Result<bool, LogError> {
        let Some((offsets, producers)) = self.store.segments().next_to_finalize(below) else { return Ok(false) };
        let base = offsets.start;
        let file = self.store.open_for_write(base).await?;
        self.store.sync_file(&file, base).await?;
        self.store.write_indexes(base, None).await?;
        self.write_state_files(offsets.end, producers).await?;
        let mut segments = self.store.segments_mut();
        if let Some(segment) = segments.get_mut(base) {
            segment.stage = SegmentStage::Finalized;
        }
        segments.touch(base, now());
        Ok(true)
    }

    /// Writes the producer snapshot and epoch checkpoint for `end`, then advances the recovery point to it. All data
    /// below `end` must already be synced.
    pub(crate) async fn write_state_files(&self, end: Offset, producers: ProducerState) -> Result<(), LogError> {
        let snapshot = producers.walk(snapshot::encode).await;
        self.store.replace_file(&self.store.path(FileKind::Snapshot, end), snapshot).await?;
        let epochs = self.epochs.borrow().cache.encode();
        self.store.replace_file(&self.store.dir().join(EPOCH_FILE), epochs).await?;
        self.advance_recovery_point(end);
        self.remove_old_snapshots(end).await
    }

    /// Deletes old producer snapshots. Keeps the newest ones at or below `end`, and those at segment boundaries, which
    /// tiered storage uploads.
    async fn remove_old_snapshots(&self, end: Offset) -> Result<(), LogError> {
        let mut old = self.store.offline_on_error(list_snapshots(self.store.dir()).await)?;
        old.retain(|offset| *offset <= end);
        old.truncate(old.len().saturating_sub(RETAINED_PRODUCER_SNAPSHOTS));
        for offset in old {
            if self.store.segments().get(offset).is_none() {
                self.store.remove_file(&self.store.path(FileKind::Snapshot, offset)).await?;
            }
        }
        Ok(())
    }
}
