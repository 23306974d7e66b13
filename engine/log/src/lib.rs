//! The partition log, which stores a partition's record batches on the local disk.
//!
//! An append copies a validated batch into the in-memory tail. The shard's journal commits the new batches of all logs
//! with one write, and the tail is written to the segment later, in large direct writes. The combiner leases the same
//! memory for upload. Consumers and followers read from the tail or from disk.
//!
//! | Area | Modules |
//! | --- | --- |
//! | Segment files | `segment`, `index` |
//! | Append path | `state`, `tail`, `tail_memory` |
//! | Group commit | `commit`, `journal` |
//! | Segment writes | `writer`, `write_queue`, `open_files` |
//! | Read path | `reader`, `segment_reader`, `read_cache`, `search`, `salvage` |
//! | Idempotence | `producers`, `snapshot`, `replay` |
//! | Transactions | `transactions`, `txn_index`, `aborted` |
//! | Flush, deletion and truncation | `maintenance`, `retention`, `truncation` |
//! | Compaction | `cleaner` |
//! | Tiered storage and remote WAL | `closed_segments`, `backfill` |
//! | Moving between shards | `handoff` |
//! | Startup | `recovery`, `scan` |
//! | Log directories | `log_dir`, `checkpoint`, `disk_full` |
//!
//! # Invariants
//! - A log has two end offsets: `log_end_offset` in memory and `written_offset` in the journal or the segments.
//!   Only written offsets are reported outside the broker (R1).
//! - The bytes of a batch never change once it is appended (R5). The cleaner writes new files instead.
//! - After a write or sync fails, every later operation fails (R6). The exception is a write that finds the disk full:
//!   any operation that writes can fail with [`LogError::DiskFull`], and can then be repeated.
//! - After a process crash, the recovered log has every written batch. After a power loss, it has every batch below the
//!   recovery point. It never contains a batch that was not appended.

mod aborted;
mod backfill;
pub mod checkpoint;
pub mod cleaner;
mod closed_segments;
mod commit;
mod disk_full;
mod error;
pub mod future_log;
mod handoff;
pub mod index;
pub mod inventory;
mod journal;
pub mod limits;
pub mod log_dir;
mod maintenance;
mod metrics;
mod open_files;
pub mod producers;
mod read_cache;
mod reader;
mod recovery;
mod replay;
pub mod retention;
mod salvage;
mod scan;
mod search;
pub mod segment;
mod segment_reader;
pub mod snapshot;
mod state;
mod tail;
mod tail_memory;
#[cfg(test)]
mod tests;
mod transactions;
mod truncation;
pub mod txn_index;
mod walk;
mod write_queue;
mod writer;

use std::cell::{Cell, OnceCell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, LogRateLimiter, now, wall_clock_ms};
use sakia_protocol::batch::{BatchHeader, BatchProducer, CheckedBatch, HEADER_LEN, TimestampSource, TimestampType};
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};

pub use closed_segments::ClosedSegment;
pub use disk_full::{DISK_FULL_RETRY_INTERVAL, DiskFullFlag};
pub use error::{AppendError, LogError, ReplicaAppendError, is_resource_exhausted};
pub use future_log::{CopyStep, FutureLog, SwitchError};
pub use handoff::DetachedLog;
pub use journal::{Journal, JournalRegistry};
pub use metrics::LogMetrics;
pub use open_files::OpenFiles;
pub use read_cache::{ReadCache, ReadCacheMetrics, ReaderKind};
pub use reader::{AtLeastOne, LogRead};
pub use search::TimestampQuery;
pub use state::LeasedBatches;
pub use tail::TailFull;
pub use tail_memory::TailMemory;
pub use transactions::{AppendOrigin, has_transactional_batch};
pub use truncation::LogReset;
pub use txn_index::AbortedTxn;

use cleaner::CompactionConfig;
use index::IndexConfig;
use producers::SequenceCheck;
use retention::RetentionConfig;
use sakia_io::sync::local_mutex::{BroadcastNotify, LocalMutex};
use segment::RollConfig;
use segment_reader::DiskReads;
use state::{AppendContext, LogState};
use walk::walk;

/// The configuration of one log. Every value can be changed while the log is open, with `Log::update_config`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LogConfig {
    /// The segment roll limits, `segment.bytes` and `segment.ms`.
    pub roll: RollConfig,
    /// The limits of the indexes, `index.interval.bytes` and `segment.index.bytes`.
    pub index: IndexConfig,
    /// A non-empty segment is rolled at the first check after it has been open this long, regardless of its timestamps.
    pub segment_open_max: Option<Duration>,
    /// The retention limits, `retention.bytes` and `retention.ms`.
    pub retention: RetentionConfig,
    /// The compaction settings, or `None` if the log is not compacted.
    pub compaction: Option<CompactionConfig>,
    /// The topic's `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `flush.messages`: the log is synced when this many written records are unsynced. `None` disables the limit.
    pub flush_messages: Option<u64>,
    /// `flush.ms`: `Log::flush_if_due` syncs written records once this long has passed since the last sync. `None`
    /// disables the limit.
    pub flush_age: Option<Duration>,
    /// Whether records remain available after their local segments are deleted.
    pub deleted_records: DeletedRecords,
    /// Whether local segments are deleted only after they have been copied to tiered storage. If not, deleting one
    /// advances the log start offset past it.
    pub deletes_copied_only: bool,
}

impl Default for LogConfig {
    /// Returns Kafka's default topic configuration.
    fn default() -> Self {
        Self {
            roll: RollConfig { bytes: 1 << 30, age: Duration::from_hours(7 * 24) },
            index: IndexConfig::default(),
            segment_open_max: None,
            retention: RetentionConfig { bytes: None, age: Some(Duration::from_hours(7 * 24)) },
            compaction: None,
            timestamp_type: TimestampType::CreateTime,
            flush_messages: None,
            flush_age: None,
            deleted_records: DeletedRecords::Discarded,
            deletes_copied_only: false,
        }
    }
}

/// Where records remain after their segments are deleted from the local disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeletedRecords {
    /// The records are gone. The log start offset is at or above the first segment's base offset.
    Discarded,
    /// The records are in tiered storage. The log start offset may be below the first local segment.
    InTieredStorage,
}

/// The state left by the previous process, which determines how a log is recovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryInfo {
    /// How the previous process ended.
    pub last_shutdown: ShutdownKind,
    /// The partition's entry in `recovery-point-offset-checkpoint`.
    pub recovery_point: Option<Offset>,
    /// The partition's entry in `log-start-offset-checkpoint`.
    pub log_start: Option<Offset>,
    /// The partition's entry in `replication-offset-checkpoint`. All records below it were written, so a shorter log
    /// has lost data.
    pub high_watermark: Option<Offset>,
    /// Whether a write or sync failed in the log directory. Data after the recovery point may then exist only in the
    /// page cache, so recovery rewrites it.
    pub has_failed: bool,
    /// Whether the controller assumes that this replica is intact. If so, a log that has lost data fails to open.
    pub is_assumed_intact: bool,
}

/// How the previous process that used a log directory ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ShutdownKind {
    /// Every log was closed cleanly.
    Clean,
    /// The process died, but the kernel has not rebooted since, so every completed write is intact.
    Killed,
    /// The machine may have lost power. The log ends after its last valid batch.
    #[default]
    Crashed,
}

/// The result of a successful leader append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogAppendInfo {
    /// The offset of the batch's first record. For a duplicate, this is the offset of the original batch.
    pub base: Offset,
    /// The offset after the batch's last record. The produce response waits until the log is written or replicated up
    /// to this offset (R4).
    pub next: Offset,
    /// The timestamp (ms) assigned to the records if the topic uses `LogAppendTime`, or the largest timestamp of a
    /// duplicate's original.
    pub log_append_time_ms: Option<i64>,
    /// Whether the batch was appended or detected as a duplicate.
    pub kind: AppendKind,
}

/// Distinguishes a newly appended batch from a producer retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendKind {
    /// The batch was appended to the log.
    New,
    /// The batch was already in the log, so nothing was appended.
    Duplicate,
}

/// Whether a follower append may contain offset gaps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GapPolicy {
    /// Each batch must start at the offset where the previous one ends.
    Contiguous,
    /// Gaps left by compaction are allowed. This applies only to batches fetched directly from the leader (R9).
    AllowGaps,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Health {
    Open,
    Closed,
    Offline(String),
}

/// What a log shares with other logs of its shard.
#[derive(Clone)]
pub struct LogResources {
    /// The shard's memory for tails.
    pub memory: Rc<TailMemory>,
    /// The shard's open segment files.
    pub open_files: Rc<OpenFiles>,
    /// The shard's journal in the log directory that contains the log.
    pub journal: Rc<Journal>,
    /// Limits the shard's timestamp searches that decompress a large batch on the blocking pool.
    pub search_permit: Rc<Semaphore>,
}

/// Receives the events of one log. No state of the log is borrowed during a call, so the listener may use the log.
pub trait LogListener {
    /// The written offset has advanced. This is not reported during a truncation.
    fn on_written(self: Rc<Self>, written_offset: Offset);

    /// A write or sync has failed, and the log is offline (R6).
    fn on_failed(self: Rc<Self>, error: &LogError);
}

/// A handle to a partition's log. Clones share the same log, which is confined to its owning shard (`!Send`).
#[derive(Clone)]
pub struct Log(Rc<Inner>);

/// A reference from shared resources to a log, which does not keep the log alive.
struct WeakLog(Weak<Inner>);

impl WeakLog {
    fn upgrade(&self) -> Option<Log> {
        self.0.upgrade().map(Log)
    }
}

struct Inner {
    dir: PathBuf,
    topic: String,
    key: TopicIdPartition,
    resources: LogResources,
    listener: OnceCell<Weak<dyn LogListener>>,
    config: Cell<LogConfig>,
    state: RefCell<LogState>,
    health: RefCell<Health>,
    /// Notified after a completed commit or write, and when the log closes or fails.
    changed: BroadcastNotify,
    /// Held during a write or truncation, that is, while the end of the log changes on disk.
    write_lock: LocalMutex,
    /// Held while syncing, writing state files, or adding and removing segments. Acquire it before `write_lock`.
    maintenance_lock: LocalMutex,
    /// Held while a transaction index is loaded or rebuilt, so that concurrent readers do that only once.
    txn_index_lock: LocalMutex,
    is_finalizing: Cell<bool>,
    is_cleaning: Cell<bool>,
    disk_reads: DiskReads,
    corruption_log_limiter: LogRateLimiter<(Offset, u32)>,
    /// Since when the log has held tail memory or files, or `None` if it holds neither.
    active_since: Cell<Option<Instant>>,
    last_append: Cell<Instant>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The log's pins end with it, but the journal may have the only copy of its newest records.
        if *self.health.get_mut() != Health::Closed {
            self.resources.journal.keep_all_records();
        }
    }
}

impl Log {
    /// Opens the log in a partition directory, creating it or recovering its existing segments.
    ///
    /// # Errors
    /// - [`LogError::Offline`] if the disk fails.
    /// - [`LogError::DiskFull`] if the disk has no space for the log's files.
    /// - [`LogError::TopicIdMismatch`] if the directory belongs to another topic.
    /// - [`LogError::Unreadable`] if memory is exhausted.
    /// - [`LogError::DataLoss`] if records are missing that the last shutdown cannot explain. Nothing is modified (R3).
    /// - [`LogError::Corrupt`] if a file cannot have been written by Sakia. Other corruption is repaired.
    pub async fn open(
        dir: &Path,
        topic: &str,
        key: TopicIdPartition,
        config: LogConfig,
        resources: LogResources,
        recovery_info: RecoveryInfo,
    ) -> Result<Self, LogError> {
        if resources.journal.may_have_entries_of(key) {
            let failed = |error| LogError::from_open_error(dir, &error);
            recovery::create_dir_durably(dir).await.map_err(failed)?;
            resources.journal.fence().write(dir).await.map_err(failed)?;
        }
        let state = recovery::recover(dir, topic, key, config.deleted_records, recovery_info).await?;
        Ok(Self::from_state(dir.to_owned(), topic.to_owned(), key, config, resources, state))
    }

    fn from_state(
        dir: PathBuf,
        topic: String,
        key: TopicIdPartition,
        config: LogConfig,
        resources: LogResources,
        state: LogState,
    ) -> Self {
        Self(Rc::new(Inner {
            dir,
            topic,
            key,
            resources,
            listener: OnceCell::new(),
            config: Cell::new(config),
            state: RefCell::new(state),
            health: RefCell::new(Health::Open),
            changed: BroadcastNotify::default(),
            write_lock: LocalMutex::default(),
            maintenance_lock: LocalMutex::default(),
            txn_index_lock: LocalMutex::default(),
            is_finalizing: Cell::new(false),
            is_cleaning: Cell::new(false),
            disk_reads: DiskReads::default(),
            corruption_log_limiter: reader::corruption_log_limiter(),
            active_since: Cell::new(None),
            last_append: Cell::new(now()),
        }))
    }

    /// Sets the listener. Only the first call takes effect.
    pub fn set_listener(&self, listener: Weak<dyn LogListener>) {
        let _ = self.0.listener.set(listener);
    }

    /// Returns the topic id and partition index.
    #[must_use]
    pub fn key(&self) -> TopicIdPartition {
        self.0.key
    }

    /// Returns the topic name.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.0.topic
    }

    /// Returns the path of the partition directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns the first offset that clients may read.
    #[must_use]
    pub fn log_start_offset(&self) -> Offset {
        self.0.state.borrow().log_start_offset
    }

    /// Returns the first offset readable from the local disk. It exceeds [`Self::log_start_offset`] if earlier records
    /// exist only in tiered storage.
    #[must_use]
    pub fn local_log_start_offset(&self) -> Offset {
        self.first_segment_base_offset().max(self.log_start_offset())
    }

    /// Returns the base offset of the first local segment. It can be below [`Self::log_start_offset`] after
    /// DeleteRecords.
    #[must_use]
    pub fn first_segment_base_offset(&self) -> Offset {
        self.0.state.borrow().segments.front().expect("a log has an active segment").base
    }

    /// Returns whether the producer has already appended a record with this base sequence or a later one.
    #[must_use]
    pub fn has_sequence(&self, producer: BatchProducer) -> bool {
        self.0.state.borrow().producers.has_sequence(producer)
    }

    /// Returns the offset after the last appended record, including records that are not yet written (R1).
    #[must_use]
    pub fn log_end_offset(&self) -> Offset {
        self.0.state.borrow().log_end_offset
    }

    /// Returns the offset after the last record that survives a process crash, because it is in the journal or in its
    /// segment. Only records below it may be served or reported (R1).
    #[must_use]
    pub fn written_offset(&self) -> Offset {
        self.0.state.borrow().written.offset
    }

    /// Returns the offset below which the log survives a power loss. It is saved in `recovery-point-offset-checkpoint`.
    #[must_use]
    pub fn recovery_point(&self) -> Offset {
        self.0.state.borrow().recovery_point
    }

    /// Returns whether the local log contains no batches.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.state.borrow().is_empty()
    }

    /// Returns the total size of all local batches. The cost is linear in the number of segments.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.state.borrow().bytes()
    }

    /// Returns the number of segments, including the active one.
    #[must_use]
    pub fn segments(&self) -> usize {
        self.0.state.borrow().segments.len()
    }

    /// Returns the first offset in the in-memory tail, or `None` if the tail holds no chunk.
    #[must_use]
    pub fn memory_start(&self) -> Option<Offset> {
        self.0.state.borrow().tail.first()
    }

    /// Serializes the producer state at the log end offset in the snapshot file format.
    #[must_use]
    pub fn producer_snapshot(&self) -> Vec<u8> {
        snapshot::encode(&self.0.state.borrow().producers)
    }

    /// Returns the number of producer ids in the producer state.
    #[must_use]
    pub fn producer_ids(&self) -> usize {
        self.0.state.borrow().producers.len()
    }

    /// Returns the leader epoch of the last record.
    #[must_use]
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.0.state.borrow().epochs.latest().map(|latest| latest.epoch)
    }

    /// Returns the leader epoch of the record at `offset`.
    #[must_use]
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let state = self.0.state.borrow();
        if offset >= state.log_end_offset { None } else { state.epochs.epoch_at(offset) }
    }

    /// Calls `read` with the leader epoch cache.
    pub fn with_epochs<T>(&self, read: impl FnOnce(&sakia_protocol::epoch_cache::EpochCache) -> T) -> T {
        read(&self.0.state.borrow().epochs)
    }

    /// Returns the largest epoch at or below `epoch` and its end offset, as Kafka's OffsetForLeaderEpoch does.
    ///
    /// The end offset is capped at the written offset. An epoch that has begun but has no records yet counts as the
    /// latest.
    #[must_use]
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        let state = self.0.state.borrow();
        let latest = state.epochs.latest();
        let started_epoch =
            state.leader_epoch.filter(|started_epoch| latest.is_none_or(|latest| latest.epoch < *started_epoch));
        if started_epoch == Some(epoch) {
            return Some((epoch, state.written.offset));
        }
        let (found, end) = match state.epochs.end_offset_for(epoch, state.written.offset) {
            None if started_epoch.is_some_and(|started_epoch| epoch < started_epoch) => {
                (latest.map_or(epoch, |latest| latest.epoch), state.written.offset)
            }
            result => result?,
        };
        Some((found, end.min(state.written.offset)))
    }

    /// Starts leadership in `epoch`. The epoch is added to the leader epoch cache on its first append.
    pub fn begin_epoch(&self, epoch: LeaderEpoch) {
        let mut state = self.0.state.borrow_mut();
        assert!(
            state.epochs.latest().is_none_or(|latest| latest.epoch <= epoch),
            "new leader epoch must not be below the log's latest epoch"
        );
        state.leader_epoch = Some(epoch);
    }

    /// Appends a producer's batch in leader epoch `epoch`. A transactional batch or a marker must first pass
    /// [`Self::check_origin`].
    ///
    /// This only copies the batch into the tail. The caller must delay the produce response at least until
    /// `written_offset` reaches the returned `next`.
    ///
    /// # Errors
    /// Returns an [`AppendError`] if the batch is rejected. The log is then unchanged.
    pub fn append_as_leader(
        &self,
        batch: &CheckedBatch,
        epoch: LeaderEpoch,
        now_ms: i64,
    ) -> Result<LogAppendInfo, AppendError> {
        self.check_open()?;
        let config = self.0.config.get();
        let state = self.0.state.borrow();
        assert!(
            state.leader_epoch.is_none_or(|started_epoch| started_epoch == epoch),
            "leader must append in the epoch that it began"
        );
        if batch.len() > usize::try_from(config.roll.bytes).unwrap_or(usize::MAX) {
            return Err(AppendError::TooLarge { bytes: batch.len(), segment_bytes: config.roll.bytes });
        }
        let broker_time =
            |timestamp_ms| (config.timestamp_type == TimestampType::LogAppendTime).then_some(timestamp_ms);
        if let SequenceCheck::Duplicate(original) = state.producers.check(batch.header())? {
            // Kafka reports the original's largest timestamp even if the producer assigned it.
            let log_append_time_ms = Some(original.timestamp_ms);
            return Ok(LogAppendInfo {
                base: original.base(),
                next: original.next(),
                log_append_time_ms,
                kind: AppendKind::Duplicate,
            });
        }
        let time = broker_time(now_ms).map_or(TimestampSource::FromRecords, TimestampSource::AppendedAt);
        let base = state.log_end_offset;
        let placed = batch.place(base, epoch, time);
        drop(state);
        let context = AppendContext {
            memory: &self.0.resources.memory,
            roll: config.roll,
            index: config.index,
            now_ms,
            now: now(),
            is_replicated: false,
        };
        let appended = self.append(placed.header(), placed.header_bytes(), placed.body(), &context);
        self.on_appended();
        appended.map_err(AppendError::Busy)?;
        let next = self.log_end_offset();
        Ok(LogAppendInfo { base, next, log_append_time_ms: broker_time(now_ms), kind: AppendKind::New })
    }

    /// Appends replicated batches and returns the new log end offset. The caller must have verified their checksums.
    ///
    /// If buffer space runs out midway, only a prefix is appended, and the caller must retry with the rest.
    ///
    /// # Errors
    /// [`LogError::Rejected`] if the batches do not continue the log, or [`LogError::Busy`] if the first batch does not
    /// fit in memory. [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or offline. Nothing is
    /// appended on error.
    pub fn append_as_follower(&self, batches: &[u8], gap_policy: GapPolicy) -> Result<Offset, LogError> {
        self.check_open()?;
        let mut state = self.0.state.borrow_mut();
        check_continues(&state, batches, gap_policy)?;
        state.leader_epoch = None;
        let before = state.log_end_offset;
        drop(state);
        let (memory, LogConfig { roll, index, .. }) = (&self.0.resources.memory, self.0.config.get());
        let context = AppendContext { memory, roll, index, now_ms: wall_clock_ms(), now: now(), is_replicated: true };
        let appended = walk(batches).try_for_each(|batch| self.append(&batch.header, batch.head, batch.body, &context));
        self.on_appended();
        match appended {
            Err(full) if self.log_end_offset() == before => Err(LogError::Busy(full.to_string())),
            _ => Ok(self.log_end_offset()),
        }
    }

    /// Copies a batch into the tail, reclaiming memory from the shard's logs if necessary.
    fn append(
        &self,
        batch: &BatchHeader,
        head: &[u8; HEADER_LEN],
        body: &[u8],
        context: &AppendContext<'_>,
    ) -> Result<(), TailFull> {
        loop {
            let appended = self.0.state.borrow_mut().append(batch, head, body, context);
            let may_fit = matches!(&appended, Err(TailFull::Memory(full)) if full.requested <= full.budget)
                || matches!(appended, Err(TailFull::Overflow));
            if !may_fit || !context.memory.reclaim() {
                return appended.inspect(|()| self.0.last_append.set(context.now));
            }
        }
    }

    /// Schedules the work that follows an append. Even a failed append may have rolled the segment.
    fn on_appended(&self) {
        self.mark_active();
        self.cache_full_chunks();
        self.schedule_commit();
        self.schedule_write();
    }

    /// Leases in-memory batches starting at the batch boundary `from`, up to `bytes_max` but at least one batch (see
    /// [`LeasedBatches`]).
    ///
    /// Returns `None` if `from` is at the log end or is no longer in memory (see `memory_start`).
    #[must_use]
    pub fn lease(&self, from: Offset, bytes_max: usize) -> Option<LeasedBatches> {
        self.0.state.borrow().lease(from, bytes_max)
    }

    /// Replaces the log's configuration.
    pub fn update_config(&self, config: LogConfig) {
        self.0.config.set(config);
    }

    /// Returns whether a failed write or sync has taken the log offline (R6).
    #[must_use]
    pub fn is_offline(&self) -> bool {
        matches!(&*self.0.health.borrow(), Health::Offline(_))
    }

    /// Returns whether the log has been closed, discarded or detached.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        *self.0.health.borrow() == Health::Closed
    }

    /// Takes the log offline because its log directory has failed. Nothing more is written to it (R6).
    pub fn take_offline(&self) {
        if self.check_open().is_ok() {
            *self.0.health.borrow_mut() = Health::Offline("another operation in the directory failed".to_owned());
            self.0.changed.notify_all();
        }
    }

    fn downgrade(&self) -> WeakLog {
        WeakLog(Rc::downgrade(&self.0))
    }

    fn listener(&self) -> Option<Rc<dyn LogListener>> {
        self.0.listener.get()?.upgrade()
    }

    fn check_open(&self) -> Result<(), LogError> {
        match &*self.0.health.borrow() {
            Health::Open => Ok(()),
            Health::Closed => Err(LogError::Closed),
            Health::Offline(cause) => Err(LogError::Offline(cause.clone())),
        }
    }

    /// Handles a write that failed and can be repeated. Unless the disk is merely full, the log goes offline.
    fn on_write_error(&self, action: &str, file: &Path, error: &std::io::Error) -> LogError {
        if self.0.resources.journal.disk_full.raise_on(error) {
            return LogError::DiskFull(format!("{action} of {} failed: {error}", file.display()));
        }
        self.fail(action, file, error)
    }

    /// Takes the log offline if a full disk has interrupted an operation that cannot be repeated.
    fn fail_if_disk_full(&self, error: LogError) -> LogError {
        match error {
            LogError::DiskFull(cause) => self.go_offline(format!("{cause}: free disk space, then restart the broker")),
            other => other,
        }
    }

    /// Takes the log offline after an I/O failure, so that every later operation fails (R6).
    fn fail(&self, action: &str, file: &Path, error: &std::io::Error) -> LogError {
        let remedy = sakia_io::write_remedy(error, &self.0.dir);
        self.go_offline(format!("{action} of {} failed: {error}{remedy}", file.display()))
    }

    fn go_offline(&self, cause: String) -> LogError {
        tracing::error!(topic = %self.0.topic, partition = %self.0.key.partition, %cause, "log is offline");
        *self.0.health.borrow_mut() = Health::Offline(cause.clone());
        self.0.changed.notify_all();
        let error = LogError::Offline(cause);
        if let Some(listener) = self.listener() {
            listener.on_failed(&error);
        }
        error
    }
}

/// Validates the offsets and epochs of all batches before any of them is appended.
fn check_continues(state: &LogState, batches: &[u8], gap_policy: GapPolicy) -> Result<(), LogError> {
    let mut end = state.log_end_offset;
    let mut latest = state.epochs.latest().map(|latest| latest.epoch);
    let mut batches_in = walk(batches);
    for batch in batches_in.by_ref() {
        let base = batch.header.base_offset;
        let continues = base == end || (gap_policy == GapPolicy::AllowGaps && base > end);
        if !continues {
            return Err(LogError::Rejected(ReplicaAppendError::UnexpectedOffset { base, end }));
        }
        let epoch = batch.header.leader_epoch;
        if epoch.is_none() || epoch < latest {
            return Err(LogError::Rejected(ReplicaAppendError::InvalidEpoch { base, epoch, latest }));
        }
        latest = epoch;
        end = batch.header.next_offset();
    }
    if batches_in.position() != batches.len() {
        return Err(LogError::Rejected(ReplicaAppendError::IncompleteBatch { valid_bytes: batches_in.position() }));
    }
    Ok(())
}
