//! Passes an open log to another shard without closing and recovering it.
//!
//! The log first writes its tail to the segments, so that it no longer needs the old shard's memory or journal. What
//! remains is plain data. The old journal may keep entries of the log. Replaying them is harmless until the log is
//! truncated, and a fence covers every journal of the log directory.

use std::path::PathBuf;

use sakia_io::Instant;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};

use crate::cleaner::CleanerState;
use crate::producers::ProducerState;
use crate::recovery::new_state;
use crate::segment::Segment;
use crate::transactions::UnreplicatedTxns;
use crate::{Log, LogConfig, LogResources};

/// A log that belongs to no shard. All of its batches are in its segment files.
pub struct DetachedLog {
    pub(crate) dir: PathBuf,
    topic: String,
    key: TopicIdPartition,
    config: LogConfig,
    pub(crate) log_start_offset: Offset,
    pub(crate) log_end_offset: Offset,
    pub(crate) recovery_point: Offset,
    synced: (Offset, Instant),
    pub(crate) has_journal_entries: bool,
    segments: Vec<Segment<()>>,
    last_partial_block: Vec<u8>,
    backfill_since_ms: Option<i64>,
    epochs: EpochCache,
    leader_epoch: Option<LeaderEpoch>,
    producers: ProducerState,
    unreplicated: UnreplicatedTxns,
    last_expiration_offset: Offset,
    cleaner: CleanerState,
}

impl Log {
    /// Returns whether the log is open, and no flush, finalization, deletion, truncation or cleaning is in progress.
    #[must_use]
    pub fn is_maintenance_idle(&self) -> bool {
        self.check_open().is_ok()
            && !self.0.maintenance_lock.is_locked()
            && !self.0.is_finalizing.get()
            && !self.0.is_cleaning.get()
    }

    /// Schedules the writes that must precede [`Self::detach`], and returns whether the log is ready for it. Call this
    /// repeatedly after appends have stopped.
    #[must_use]
    pub fn prepare_detach(&self) -> bool {
        let is_stored = {
            let state = &mut *self.0.state.borrow_mut();
            state.file.write_target = state.file.write_target.max(state.written.offset);
            // Records that are durable only in the journal must be synced, because the journal will forget them.
            state.file.sync_target = state.file.sync_target.max(state.synced_offset);
            state.file.end.offset == state.log_end_offset && state.file.synced_offset >= state.synced_offset
        };
        self.schedule_write();
        is_stored && self.is_maintenance_idle() && !self.0.write_lock.is_locked()
    }

    /// Closes this handle and its clones, and returns the log in a form that another shard can attach.
    ///
    /// # Panics
    /// Panics unless [`Self::prepare_detach`] returns `true`.
    #[must_use]
    pub fn detach(&self) -> DetachedLog {
        assert!(self.prepare_detach(), "a log must be idle and written to its segments before it is detached");
        assert!(self.try_release(), "a log that is written to its segments can release its tail");
        // Tasks that still hold a handle may read the old state, so it is copied rather than taken.
        let detached = {
            let state = self.0.state.borrow();
            DetachedLog {
                dir: self.0.dir.clone(),
                topic: self.0.topic.clone(),
                key: self.0.key,
                config: self.0.config.get(),
                log_start_offset: state.log_start_offset,
                log_end_offset: state.log_end_offset,
                recovery_point: state.recovery_point,
                synced: (state.synced_offset, state.synced_at),
                has_journal_entries: state.journal.has_entries,
                segments: state.segments.iter().map(Segment::without_file).collect(),
                last_partial_block: state.tail.carried(state.end()).to_vec(),
                backfill_since_ms: state.backfill_since_ms,
                epochs: state.epochs.clone(),
                leader_epoch: state.leader_epoch,
                producers: state.producers.clone(),
                unreplicated: state.unreplicated.clone(),
                last_expiration_offset: state.last_expiration_offset,
                cleaner: state.cleaner,
            }
        };
        self.mark_closed();
        self.close_files();
        detached
    }
}

impl DetachedLog {
    /// Opens the log on the current shard. `resources` must have a journal in the log's own log directory.
    #[must_use]
    pub fn attach(self, resources: LogResources) -> Log {
        let (synced_offset, synced_at) = self.synced;
        let segments = self.segments.iter().map(Segment::without_file).collect();
        let mut state =
            new_state(self.log_start_offset, self.log_end_offset, synced_offset, segments, self.last_partial_block);
        state.recovery_point = self.recovery_point;
        state.synced_at = synced_at;
        state.journal.has_entries = self.has_journal_entries;
        state.backfill_since_ms = self.backfill_since_ms;
        state.epochs = self.epochs;
        state.leader_epoch = self.leader_epoch;
        state.producers = self.producers;
        state.unreplicated = self.unreplicated;
        state.last_expiration_offset = self.last_expiration_offset;
        state.cleaner = self.cleaner;
        Log::from_state(self.dir, self.topic, self.key, self.config, resources, state)
    }
}
