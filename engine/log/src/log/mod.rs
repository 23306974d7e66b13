//! [`Log`], the facade over the parts of a partition's log.
//!
//! `Parts` lists the parts and the state that each one owns. No part refers to the `Log` itself. This
//! file has the appends and everything that a single part answers. The other operations involve several parts:
//! `maintenance` rolls, flushes, expires and closes, `truncation` removes and replaces batches, and `handoff` moves the
//! log to another shard.
//!
//! # Offsets
//! These relations hold whenever another task can run. Debug builds check them when the log is opened, truncated or
//! reset, and when its oldest segments are deleted.
//!
//! ```text
//! recovery_point <= segments_synced <= file_end <= written <= log_end_offset
//!                   segments_synced <= synced                 log_start_offset <= written
//! ```
//! | Offset | Owner | The batches below it |
//! | --- | --- | --- |
//! | `log_end_offset` | `LogSegments` | have been appended |
//! | `written` | `LogWriter` | are in the journal or the segment files, and survive a process crash |
//! | `file_end` | `LogSegments` | are in the segment files, so the tail may release them |
//! | `synced` | `LogFlusher` | are synced, in the journal or the segment files |
//! | `segments_synced` | `LogFlusher` | are synced in the segment files |
//! | `recovery_point` | `LogFlusher` | are synced together with the state files, so recovery does not scan them |
//! | `log_start_offset` | `LogSegments` | are no longer served |
//!
//! Unlike Kafka's `UnifiedLog`, the log has no high watermark. The partition owns it, and passes it as a bound.
//!
//! # Invariants
//! - Only written offsets are served, acknowledged or reported to other replicas (R1).
//! - The bytes of a batch never change once it is appended (R5). The cleaner writes new files instead, and the journal
//!   is fenced before bytes that it has recorded are discarded.
//! - After a write or sync fails, every later operation fails (R6). The exception is a write that finds the disk full.
//! - After a process crash, the recovered log has every written batch. After a power loss, it has every batch below the
//!   recovery point. It never contains a batch that was not appended.
//! - An append, a roll, a truncation and a swap update all parts without awaiting in between, so other tasks never
//!   observe a partial update.
//!
//! # Locks
//! Appends and reads from the tail take no lock. Other operations acquire them in this order:
//! `SegmentStore::maintenance_lock`, `LogWriter::write_lock`, `TxnIndexes::load_lock`, `SegmentStore::open_lock`.
//! The rebuild of a transaction index only tries `maintenance_lock`, because a reader may already hold `load_lock`.
//!
//! Producers wait for `write_lock`, so housekeeping holds it only to write the tail. No lock is held while the blocks
//! of a segment are freed (see `deletion`).

mod handoff;
mod maintenance;
mod truncation;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::prefetch::{Prefetch, prefetch_leaf};
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Task, maybe_yield, poll_started_at, wall_clock_ms};
use sakia_protocol::batch::{
    BatchHeader, BatchProducer, CheckedBatch, HEADER_LEN, RecordsError, StoredBatch, TimestampSource, TimestampType,
};
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset, ProducerId, TopicIdPartition};
use usize_cast::IntoUsize;

pub use handoff::DetachedLog;
pub use maintenance::EvictableSegment;
pub use truncation::LogReset;

use crate::backfill::{Backfill, StagedBatches};
use crate::cleaner::{CleanableRange, CleanerState};
use crate::epochs::LeaderEpochs;
use crate::files::create_dir_durably;
use crate::health::{LogHealth, LogId};
use crate::limits::{PRODUCERS_PER_LOG_MAX, TAIL_CHUNKS_UNWRITTEN_MAX};
use crate::producers::aborted::TxnIndexes;
use crate::producers::replay::producers_at;
use crate::producers::{
    Expiration, ProducerError, ProducerMemory, ProducerMemoryShare, ProducerState, ProducerStateManager, SequenceCheck,
};
use crate::read::{LogReader, ReadBounds, TimestampSearch, salvage_batches};
use crate::recovery::{LogState, recover};
use crate::segment::{Position, Segment, SegmentStage, millis};
use crate::segments::{Durability, LogFlusher, LogSegments, LogStartFile, SegmentStore};
use crate::tail::{AppendContext, LogWriter};
use crate::walk::walk;
use crate::{
    AbortedTxn, AppendError, AppendOrigin, AtLeastOne, ClosedSegment, Journal, LeasedBatches, LogConfig, LogError,
    LogListener, LogRead, OpenFiles, ReadCache, ReaderKind, RecoveryInfo, ReplicaAppendError, TailFull, TailMemory,
    TimestampQuery, has_transactional_batch, snapshot,
};

/// A handle to a partition's log. Clones share the same log, which is confined to its owning shard (`!Send`).
///
/// # Errors
/// Once the log is closed or offline, appends and operations that use the disk fail with [`LogError::Closed`] or
/// [`LogError::Offline`]. An operation that writes can also fail with [`LogError::DiskFull`], and can then be repeated.
/// Each method lists only its other errors.
#[derive(Clone)]
pub struct Log(Rc<Parts>);

struct Parts {
    config: Cell<LogConfig>,
    resources: LogResources,
    /// The producers and their transactions at the log end offset.
    producers: RefCell<ProducerStateManager>,
    /// The memory that `producers` takes.
    producer_share: ProducerMemoryShare,
    /// Where each leader epoch starts, and the epoch in which this broker leads.
    epochs: Rc<RefCell<LeaderEpochs>>,
    /// The first dirty offset, and whether a pass of the cleaner is in progress.
    cleaner: CleanerState,
    /// The name of the log, whether it is open, closed or offline, and its listener.
    health: Rc<LogHealth>,
    /// The segments with their files and indexes, and the log start and end offsets.
    store: Rc<SegmentStore>,
    /// The durable copy of the log start offset.
    log_start_file: LogStartFile,
    /// Whether records before the first segment are still missing.
    backfill: Rc<Backfill>,
    /// The synced offsets and the recovery point.
    flusher: Rc<LogFlusher>,
    /// The tail, the written offset, and the commit and segment write in progress.
    writer: Rc<LogWriter>,
    /// The positions of sequential readers, and the log's part of the read cache.
    reader: Rc<LogReader>,
    /// The loading of the indexes of aborted transactions.
    txn_indexes: Rc<TxnIndexes>,
}

/// Covers what an append, its commit and a read of the newest batches touch.
impl Prefetch for Log {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.0.prefetch(depth);
    }
}

impl Prefetch for Parts {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        self.health.prefetch(depth);
        prefetch_leaf(&*self.flusher, depth);
        self.epochs.prefetch(depth);
        self.store.prefetch(depth);
        self.writer.prefetch(depth);
        if let Ok(producers) = self.producers.try_borrow() {
            producers.state.prefetch(depth);
        }
    }
}

/// What a log shares with other logs of its shard.
#[derive(Clone)]
pub struct LogResources {
    pub memory: Rc<TailMemory>,
    pub producer_memory: Rc<ProducerMemory>,
    pub open_files: Rc<OpenFiles>,
    /// The shard's journal in the log directory that contains the log.
    pub journal: Rc<Journal>,
    /// Limits the shard's timestamp searches that decompress a large batch on the blocking pool.
    pub search_permit: Rc<Semaphore>,
}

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
    pub kind: AppendKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendKind {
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

impl Log {
    /// Opens the log in a partition directory, creating it or recovering its existing segments.
    ///
    /// # Errors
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
            create_dir_durably(dir).await.map_err(failed)?;
            resources.journal.fence().write(dir).await.map_err(failed)?;
        }
        let state = recover(dir, topic, key, config.deleted_records, recovery_info).await?;
        Ok(Self::from_state(LogId { dir: dir.to_owned(), topic: topic.to_owned(), key }, config, resources, state))
    }

    fn from_state(id: LogId, config: LogConfig, resources: LogResources, state: LogState) -> Self {
        let epochs = Rc::new(RefCell::new(state.epochs));
        let health = Rc::new(LogHealth::new(id, resources.journal.disk_full.clone()));
        let segments = state.segments.iter().map(Segment::without_file).collect();
        let segments = LogSegments::new(segments, state.log_start_offset, state.log_end_offset);
        let store = Rc::new(SegmentStore::new(health.clone(), segments, &resources));
        store.is_active_segment_untouched.set(state.is_active_segment_untouched);
        let backfill = Rc::new(Backfill::new(store.clone(), state.backfill_since_ms));
        let flusher = Rc::new(LogFlusher::new(store.clone(), epochs.clone(), state.durability));
        flusher.set_limits(&config);
        let writer =
            LogWriter::new(store.clone(), flusher.clone(), &resources, state.partial_block, state.has_journal_entries);
        let reader = Rc::new(LogReader::new(store.clone(), writer.clone()));
        let producer_share = ProducerMemoryShare::new(resources.producer_memory.clone(), state.producers.state.bytes());
        let log = Self(Rc::new(Parts {
            config: Cell::new(config),
            resources,
            producers: RefCell::new(state.producers),
            producer_share,
            epochs,
            cleaner: state.cleaner,
            log_start_file: state.log_start_file,
            txn_indexes: Rc::new(TxnIndexes::new(reader.clone(), backfill.clone())),
            health,
            store,
            backfill,
            flusher,
            writer,
            reader,
        }));
        log.debug_assert_offsets();
        log
    }

    /// Checks the relations between the offsets that the module's header lists.
    fn debug_assert_offsets(&self) {
        let Durability { recovery_point, segments_synced, synced, .. } = self.0.flusher.durability();
        let written = self.written_offset();
        let chain = [recovery_point, segments_synced, self.0.writer.file_end().offset, written, self.log_end_offset()];
        debug_assert!(chain.is_sorted(), "offsets from the recovery point to the log end are out of order: {chain:?}");
        debug_assert!(segments_synced <= synced, "batches that are synced in the segments must count as synced");
        debug_assert!(self.log_start_offset() <= written, "log start offset must not exceed the written offset");
    }

    /// Sets the listener. Only the first call takes effect.
    pub fn set_listener(&self, listener: Weak<dyn LogListener>) {
        self.0.health.set_listener(listener);
    }

    /// Sets the cache that [`Self::read_cached`] uses. Only the first call takes effect.
    pub fn set_read_cache(&self, cache: &Rc<ReadCache>) {
        self.0.reader.disk_reads.set_cache(cache);
    }

    pub fn update_config(&self, config: LogConfig) {
        self.0.config.set(config);
        self.0.flusher.set_limits(&config);
    }

    pub fn key(&self) -> TopicIdPartition {
        self.0.health.id.key
    }

    pub fn topic(&self) -> &str {
        &self.0.health.id.topic
    }

    pub fn dir(&self) -> &Path {
        &self.0.health.id.dir
    }

    /// Returns whether a failed write or sync has taken the log offline (R6).
    pub fn is_offline(&self) -> bool {
        self.0.health.is_offline()
    }

    /// Returns whether the log has been closed, discarded or detached.
    pub fn is_closed(&self) -> bool {
        self.0.health.is_closed()
    }

    /// Takes the log offline because its log directory has failed. Nothing more is written to it (R6).
    pub fn take_offline(&self) {
        if self.0.health.is_open() {
            self.0.health.set_offline("another operation in the directory failed");
            self.0.health.changed.notify_all();
        }
    }

    pub(crate) fn config(&self) -> LogConfig {
        self.0.config.get()
    }

    pub(crate) fn store(&self) -> &Rc<SegmentStore> {
        &self.0.store
    }

    pub(crate) fn writer(&self) -> &Rc<LogWriter> {
        &self.0.writer
    }

    pub(crate) fn reader(&self) -> &LogReader {
        &self.0.reader
    }

    pub(crate) fn cleaner_state(&self) -> &CleanerState {
        &self.0.cleaner
    }

    #[cfg(test)]
    pub(crate) fn resources(&self) -> &LogResources {
        &self.0.resources
    }

    // Offsets and segments

    /// Returns the first offset that clients may read.
    #[inline]
    pub fn log_start_offset(&self) -> Offset {
        self.0.store.segments().log_start_offset()
    }

    /// Returns the first offset readable from the local disk. It exceeds [`Self::log_start_offset`] if earlier records
    /// exist only in tiered storage.
    pub fn local_log_start_offset(&self) -> Offset {
        self.0.store.segments().local_log_start_offset()
    }

    /// Returns the base offset of the first local segment. It can be below [`Self::log_start_offset`] after
    /// DeleteRecords.
    pub fn first_segment_base_offset(&self) -> Offset {
        self.0.store.segments().first_base()
    }

    /// Returns the offset after the last appended record, including records that are not yet written (R1).
    #[inline]
    pub fn log_end_offset(&self) -> Offset {
        self.0.store.segments().log_end_offset()
    }

    /// Returns the offset after the last record that survives a process crash, because it is in the journal or in its
    /// segment. Only records below it may be served, acknowledged or reported to other replicas (R1).
    #[inline]
    pub fn written_offset(&self) -> Offset {
        self.0.writer.written_offset()
    }

    /// Returns the offset below which the log survives a power loss. It is saved in `recovery-point-offset-checkpoint`.
    pub fn recovery_point(&self) -> Offset {
        self.0.flusher.durability().recovery_point
    }

    /// Returns whether the local log contains no batches.
    pub fn is_empty(&self) -> bool {
        self.0.store.segments().iter().all(|segment| segment.end == Position::ZERO)
    }

    /// Returns the total size of all local batches. The cost is linear in the number of segments.
    pub fn bytes(&self) -> u64 {
        self.bytes_from(Offset::ZERO)
    }

    /// Returns the total size of the segments that begin at or after `from`.
    pub fn bytes_from(&self, from: Offset) -> u64 {
        self.0.store.segments().bytes_from(from)
    }

    /// Returns the number of segments, including the active one.
    pub fn segments(&self) -> usize {
        self.0.store.segments().count()
    }

    /// Returns whether the two ends of a range of local offsets are in different segments.
    pub fn spans_segments(&self, offsets: Range<Offset>) -> bool {
        let segments = self.0.store.segments();
        offsets.start < segments.active().base && offsets.start < segments.containing(offsets.end).base
    }

    /// Returns the first closed segment with a record at or above `from`, if it ends at or below `below` and can be
    /// uploaded to tiered storage (KIP-405). Such a segment is durable and immutable.
    pub fn next_closed_segment(&self, from: Offset, below: Offset) -> Option<ClosedSegment> {
        let segments = self.0.store.segments();
        let (segment, next) = segments.closed().find(|(_, next)| *next > from)?;
        // A pass that began before the topic was tiered may still replace the segment.
        let is_ready = segment.stage == SegmentStage::Finalized && next <= below && !self.0.cleaner.is_cleaning();
        is_ready.then_some(ClosedSegment { base: segment.base, next, bytes: segment.end.get() })
    }

    /// Returns the [`largest_timestamp_ms`](crate::retention::largest_timestamp_ms) of the segment at `base`.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if its index cannot be read, and [`LogError::OutOfRange`] if it has been deleted.
    pub async fn largest_timestamp_ms(&self, base: Offset) -> Result<i64, LogError> {
        self.0.store.largest_timestamp_ms(base).await?.ok_or_else(|| self.not_written(base))
    }

    fn not_written(&self, requested: Offset) -> LogError {
        LogError::OutOfRange { requested, start: self.log_start_offset(), end: self.written_offset() }
    }

    // Leader epochs

    /// Returns the leader epoch of the last record.
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.0.epochs.borrow().latest()
    }

    /// Returns the leader epoch of the record at `offset`.
    pub fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        if offset >= self.log_end_offset() { None } else { self.0.epochs.borrow().cache.epoch_at(offset) }
    }

    pub fn with_epochs<T>(&self, read: impl FnOnce(&EpochCache) -> T) -> T {
        read(&self.0.epochs.borrow().cache)
    }

    /// Returns the largest epoch at or below `epoch` and its end offset, as Kafka's OffsetForLeaderEpoch does.
    ///
    /// The end offset is capped at the written offset. An epoch that has begun but has no records yet counts as the
    /// latest.
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        self.0.epochs.borrow().end_offset_for(epoch, self.written_offset())
    }

    /// Starts leadership in `epoch`. The epoch is added to the leader epoch cache on its first append.
    pub fn begin_epoch(&self, epoch: LeaderEpoch) {
        self.0.epochs.borrow_mut().begin(epoch);
    }

    // Appends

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
        self.0.health.check_open()?;
        let LogConfig { roll, timestamp_type, .. } = self.config();
        if batch.len() > roll.bytes.into_usize() {
            return Err(AppendError::TooLarge { bytes: batch.len(), segment_bytes: roll.bytes });
        }
        let check = self.0.producers.borrow().state.check(batch.header())?;
        if let SequenceCheck::Duplicate(original) = check {
            return Ok(LogAppendInfo {
                base: original.base(),
                next: original.next(),
                // Kafka reports the original's largest timestamp even if the producer assigned it.
                log_append_time_ms: Some(original.timestamp_ms),
                kind: AppendKind::Duplicate,
            });
        }
        let log_append_time_ms = (timestamp_type == TimestampType::LogAppendTime).then_some(now_ms);
        let time = log_append_time_ms.map_or(TimestampSource::FromRecords, TimestampSource::AppendedAt);
        Ok(LogAppendInfo { log_append_time_ms, ..self.append_at_end(batch, epoch, time, now_ms)? })
    }

    /// Like [`Self::append_as_leader`], for a batch from another cluster. Only its leader epoch changes. Neither its
    /// size nor its producer's epoch and sequence number are checked, because the source has accepted it.
    ///
    /// # Errors
    /// [`AppendError::UnexpectedOffset`] unless the batch starts at the log end offset, so a retry appends nothing.
    pub fn append_mirrored(
        &self,
        batch: &CheckedBatch,
        epoch: LeaderEpoch,
        now_ms: i64,
    ) -> Result<LogAppendInfo, AppendError> {
        self.0.health.check_open()?;
        let base = batch.header().base_offset;
        if base != self.log_end_offset() {
            return Err(AppendError::UnexpectedOffset { base, end: self.log_end_offset() });
        }
        self.0.producers.borrow().state.check_transaction_limit(batch.header())?;
        self.append_at_end(batch, epoch, TimestampSource::Unchanged, now_ms)
    }

    fn append_at_end(
        &self,
        batch: &CheckedBatch,
        epoch: LeaderEpoch,
        time: TimestampSource,
        now_ms: i64,
    ) -> Result<LogAppendInfo, AppendError> {
        let leading = self.0.epochs.borrow().leading;
        assert!(leading.is_none_or(|leading| leading == epoch), "leader must append in the epoch that it began");
        let base = self.log_end_offset();
        let placed = batch.place(base, epoch, time);
        let context = AppendContext { now_ms, now: poll_started_at(), is_replicated: false };
        let appended = self.append(placed.header(), placed.header_bytes(), placed.body(), context);
        self.0.writer.on_appended();
        appended.map_err(AppendError::Busy)?;
        Ok(LogAppendInfo { base, next: self.log_end_offset(), log_append_time_ms: None, kind: AppendKind::New })
    }

    /// Appends replicated batches and returns the new log end offset. The caller must have verified their checksums.
    ///
    /// If buffer space runs out midway, only a prefix is appended, and the caller must retry with the rest.
    ///
    /// # Errors
    /// [`LogError::Rejected`] if the batches do not continue the log, or [`LogError::Busy`] if the first batch does not
    /// fit in memory. Nothing is appended on error.
    pub fn append_as_follower(&self, batches: &[u8], gap_policy: GapPolicy) -> Result<Offset, LogError> {
        self.0.health.check_open()?;
        let before = self.log_end_offset();
        check_continues(before, self.latest_epoch(), batches, gap_policy)?;
        if self.0.epochs.borrow_mut().leading.take().is_some() {
            self.0.writer.has_consumers.set(false);
        }
        let context = AppendContext { now_ms: wall_clock_ms(), now: poll_started_at(), is_replicated: true };
        let appended = walk(batches).try_for_each(|batch| self.append(&batch.header, batch.head, batch.body, context));
        self.0.writer.on_appended();
        match appended {
            Err(full) if self.log_end_offset() == before => Err(LogError::Busy(full.to_string())),
            _ => Ok(self.log_end_offset()),
        }
    }

    /// Appends one batch, given as its final header and its body. Reclaims memory from the shard's logs if necessary.
    fn append(&self, batch: &BatchHeader, head: &[u8], body: &[u8], context: AppendContext) -> Result<(), TailFull> {
        loop {
            let appended = self.try_append(batch, head, body, context);
            let may_fit = matches!(&appended, Err(TailFull::Memory(full)) if full.requested <= full.budget)
                || matches!(appended, Err(TailFull::Overflow));
            if !may_fit || !self.0.resources.memory.reclaim() {
                return appended;
            }
        }
    }

    /// Copies the batch once, and allocates only for a new chunk, a roll or index growth.
    fn try_append(
        &self,
        batch: &BatchHeader,
        head: &[u8],
        body: &[u8],
        context: AppendContext,
    ) -> Result<(), TailFull> {
        let Parts { store, writer, producers, epochs, cleaner, .. } = &*self.0;
        assert!(!writer.is_truncating(), "cannot append during a truncation");
        assert!(batch.base_offset >= self.log_end_offset(), "batch must not start below the log end offset");
        assert_eq!(batch.len, HEADER_LEN + body.len(), "batch length must match its header");
        let epoch = batch.leader_epoch.expect("appended batch must have a leader epoch");
        let LogConfig { roll, index, .. } = self.config();
        if store.segments().active().should_roll(batch, roll, context.now_ms)
            || store.segments().active().has_full_index(index)
        {
            self.roll(context.now_ms);
        }
        let end = store.segments().end();
        writer.append(batch, head, body, end, context)?;
        let _ = epochs.borrow_mut().cache.assign(epoch, batch.base_offset);
        let mut segments = store.segments_mut();
        segments.append(batch, index, context.now_ms);
        let mut producers = producers.borrow_mut();
        let txn_index = &mut segments.active_mut().txn_index;
        if batch.producer.is_some() {
            txn_index.entries.extend(producers.record(batch, &[head, body]));
            self.0.producer_share.resize(producers.state.bytes());
        }
        if batch.attributes.is_transactional() || producers.state.first_open_transaction().is_some() {
            txn_index.needs_file = true;
        }
        if batch.base_offset > end.offset {
            cleaner.on_gap(batch.base_offset);
        }
        Ok(())
    }

    /// Closes the active segment and starts a new one at the log end offset.
    fn roll(&self, now_ms: i64) {
        let producers = self.producers();
        let stable_end = producers.stable_end(self.log_end_offset());
        self.0.store.segments_mut().roll(producers, stable_end, now_ms);
    }

    /// Waits until an append that failed with `Busy` is worth retrying. It may fail again.
    pub async fn wait_for_space(&self) {
        self.0.writer.wait_for_space().await;
    }

    /// Waits until every appended batch has been written.
    ///
    /// # Errors
    /// [`LogError::Closed`] or [`LogError::Offline`] if the log is closed or goes offline before the wait ends.
    pub async fn wait_until_written(&self) -> Result<(), LogError> {
        self.0.writer.wait_until(|| self.0.writer.is_written()).await
    }

    // Reads

    /// Reads whole batches, from the one that contains `from` to the last that ends at or below `below`, up to
    /// `bytes_max`.
    ///
    /// `at_least_one` decides whether an oversized first batch is returned. A read at the end of the log is empty.
    ///
    /// This method bypasses the read cache. It is for the broker's own scans, which read their data once.
    ///
    /// # Errors
    /// - [`LogError::OutOfRange`] if `from` is below the log start offset or above the log end offset.
    /// - [`LogError::InTieredStorage`] if `from` is below the first local segment.
    /// - [`LogError::Corrupt`] or [`LogError::Unreadable`] if the first batch cannot be read.
    pub async fn read(
        &self,
        from: Offset,
        below: Offset,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<LogRead, LogError> {
        self.0.reader.read(None, ReadBounds { from, below, bytes_max, at_least_one }).await
    }

    /// Like [`Self::read`], but for a client: disk reads go through the shard's read cache, are limited in number, and
    /// run ahead of a sequential reader.
    ///
    /// # Errors
    /// Those of [`Self::read`].
    pub async fn read_cached(
        &self,
        reader: ReaderKind,
        from: Offset,
        below: Offset,
        bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<LogRead, LogError> {
        if reader == ReaderKind::Consumer {
            self.0.writer.has_consumers.set(true);
        }
        self.0.reader.read(Some(reader), ReadBounds { from, below, bytes_max, at_least_one }).await
    }

    /// Like [`Self::read_cached`] for a consumer, but also returns the aborted transactions that overlap the batches.
    /// `below` must not exceed the last stable offset.
    ///
    /// # Errors
    /// Those of [`Self::read`] and [`Self::aborted_transactions`].
    pub async fn read_committed(
        &self,
        from: Offset,
        below: Offset,
        mut bytes_max: usize,
        at_least_one: AtLeastOne,
    ) -> Result<(LogRead, Vec<AbortedTxn>), LogError> {
        loop {
            let rewrites = self.0.store.segments().rewrites();
            let read = self.read_cached(ReaderKind::Consumer, from, below, bytes_max, at_least_one).await?;
            if !read.bytes.iter().any(|batches| has_transactional_batch(batches)) {
                return Ok((read, Vec::new()));
            }
            let aborted = self.aborted_transactions(from..read.next).await?;
            if self.0.store.segments().rewrites() == rewrites {
                return Ok((read, aborted));
            }
            // A shorter read is more likely to end before the next swap.
            bytes_max /= 2;
        }
    }

    /// Starts the disk reads that a consumer's [`Self::read_cached`] with these arguments will need, so that the disk
    /// can work on several partitions of a fetch at once. This is only a hint, and errors are left to the read.
    #[must_use = "dropping the task cancels the prefetch"]
    pub fn read_ahead(&self, from: Offset, bytes_max: usize) -> Option<Task<()>> {
        self.0.reader.read_ahead(from, bytes_max)
    }

    /// Returns whether a read from this offset would start in a segment file rather than in the tail.
    pub fn is_cold(&self, from: Offset) -> bool {
        self.0.reader.is_cold(from)
    }

    /// Returns whether a reader at this offset is further behind than the disk may be, although it reads from the tail.
    pub fn is_far_back_in_tail(&self, from: Offset) -> bool {
        self.0.writer.count_chunks_after(from) > TAIL_CHUNKS_UNWRITTEN_MAX
    }

    /// Leases in-memory batches of one leader epoch, starting at the batch boundary `from`, up to `bytes_max` but at
    /// least one batch. Returns `None` if `from` is at the log end or is no longer in memory.
    pub fn lease(&self, from: Offset, bytes_max: usize) -> Option<LeasedBatches> {
        if from >= self.log_end_offset() {
            return None;
        }
        let leased = LeasedBatches::of(&self.0.writer.batches_from(from)?, bytes_max);
        assert_eq!(leased.base, from, "lease must start at a batch boundary");
        Some(leased)
    }

    /// Passes each valid batch from offset `from` to the end of its segment to the callback. `from` must be below the
    /// written offset. Returns the offset after the segment's written data, where normal reads can resume.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if memory is exhausted; the caller should retry.
    pub async fn salvage_batches(
        &self,
        from: Offset,
        on_batch: impl FnMut(StoredBatch<'_>),
    ) -> Result<Offset, LogError> {
        salvage_batches(&self.0.store, from, on_batch).await
    }

    /// Returns the timestamp (ms) and offset of the matching record between the log start offset and `below`, if any.
    ///
    /// # Errors
    /// Those of [`Self::read`].
    pub async fn offset_for_timestamp(
        &self,
        query: TimestampQuery,
        below: Offset,
    ) -> Result<Option<(i64, Offset)>, LogError> {
        TimestampSearch::new(&self.0.reader, &self.0.resources.search_permit).find(query, below).await
    }

    /// Reads the timestamp (ms) of the first record in `from..below` that is not a transaction marker, if there is one.
    ///
    /// # Errors
    /// Those of [`Self::read`].
    pub async fn timestamp_at(&self, from: Offset, below: Offset) -> Result<Option<i64>, LogError> {
        TimestampSearch::new(&self.0.reader, &self.0.resources.search_permit).timestamp_at(from, below).await
    }

    /// Returns a timestamp (ms) that is at least that of the record at `offset`, if the time index is in memory.
    pub fn timestamp_bound(&self, offset: Offset) -> Option<i64> {
        self.0.store.segments().containing(offset).index.as_ref()?.timestamp_bound(offset)
    }

    /// Returns the timestamp (ms) and offset of the first record in `batches` at or after both `timestamp_ms` and the
    /// log start offset.
    ///
    /// # Errors
    /// Returns the base offset of a batch that cannot be decoded, and the reason.
    pub async fn search_batches(
        &self,
        batches: &[u8],
        timestamp_ms: i64,
    ) -> Result<Option<(i64, Offset)>, (Offset, RecordsError)> {
        TimestampSearch::new(&self.0.reader, &self.0.resources.search_permit)
            .search_batches(batches, timestamp_ms)
            .await
    }

    /// Returns the largest timestamp (ms) of the local records, committed or not. The result is exact after a search
    /// for the largest one, which loads the timestamps of all segments.
    pub fn max_timestamp_ms(&self) -> Option<i64> {
        self.0.store.segments().iter().filter_map(|segment| Some(segment.max_timestamp?.timestamp_ms)).max()
    }

    // Producers and transactions

    /// Calls `read` with the producer state at the log end offset.
    pub fn with_producers<T>(&self, read: impl FnOnce(&ProducerState) -> T) -> T {
        read(&self.0.producers.borrow().state)
    }

    /// Returns a copy of the producer state at the log end offset, which later appends do not change.
    pub fn producers(&self) -> ProducerState {
        self.with_producers(Clone::clone)
    }

    /// Returns whether the producer has already appended a record with this base sequence or a later one.
    pub fn has_sequence(&self, producer: BatchProducer) -> bool {
        self.with_producers(|producers| producers.has_sequence(producer))
    }

    /// Serializes the producer state at the log end offset in the snapshot file format.
    pub async fn producer_snapshot(&self) -> Vec<u8> {
        self.producers().walk(snapshot::encode).await
    }

    pub fn producer_ids(&self) -> usize {
        self.with_producers(ProducerState::len)
    }

    /// Removes producers that have been idle for longer than `expiration` and have not appended since the previous
    /// check. Kafka runs this check every ten minutes.
    pub async fn expire_producers(&self, now_ms: i64, expiration: Duration) {
        let end = self.log_end_offset();
        let recent = self.0.producers.borrow().last_expiration_offset;
        if self.expire_producers_below(recent, now_ms, expiration).await {
            self.0.producers.borrow_mut().last_expiration_offset = end;
        }
    }

    /// Removes the idle producers whose last batch is below `copied_end`, without waiting for a second check.
    ///
    /// A replica that catches up has appended those batches recently, although they may have been produced long ago.
    pub async fn expire_copied_producers(&self, copied_end: Offset, now_ms: i64, expiration: Duration) {
        self.expire_producers_below(copied_end.min(self.log_end_offset()), now_ms, expiration).await;
    }

    /// Removes the idle producers whose last batch is below `recent`. Returns `false` if a truncation has intervened.
    async fn expire_producers_below(&self, recent: Offset, now_ms: i64, expiration: Duration) -> bool {
        let Parts { producers, store, .. } = &*self.0;
        let truncations = store.segments().truncations;
        // Only the latest check is recorded, so it must cover the earlier ones.
        let recent = producers.borrow().recorded_expiration.map_or(recent, |recorded| recorded.recent.max(recent));
        let check = Expiration { recent, cutoff_ms: now_ms.saturating_sub(millis(expiration)) };
        let mut has_expired = false;
        let mut next = Some(ProducerId::ZERO);
        while let Some(from) = next {
            let before = self.producer_ids();
            next = check.apply_to_page(&mut producers.borrow_mut().state, from);
            has_expired |= self.producer_ids() < before;
            self.0.producer_share.resize(self.with_producers(ProducerState::bytes));
            maybe_yield().await;
            if store.segments().truncations != truncations {
                return false;
            }
        }
        if has_expired
            && let Ok(_maintenance) = store.lock_for_maintenance().await
            && store.segments().truncations == truncations
            && producers.borrow().recorded_expiration.is_none_or(|concurrent| concurrent.recent <= recent)
        {
            producers.borrow_mut().recorded_expiration = Some(check);
            // A full disk leaves the previous check in place, and any other failure is reported to the listener.
            let _ = store.offline_on_error(check.write(self.dir()).await);
        }
        store.segments().truncations == truncations
    }

    /// Rebuilds the producer state at offset `end`, without the producers that have expired.
    async fn producers_at(&self, end: Offset) -> Result<ProducerState, LogError> {
        let mut state = producers_at(&self.0.reader, end).await?;
        let recorded = self.0.producers.borrow().recorded_expiration;
        if let Some(check) = recorded.filter(|check| check.recent <= end) {
            check.apply(&mut state).await;
        }
        Ok(state)
    }

    /// Returns whether a batch comes from a client that the log does not know yet. Markers and the other batches of
    /// coordinators have no sequence numbers.
    pub fn is_new_producer(&self, producer: BatchProducer) -> bool {
        producer.base_sequence.is_some() && self.with_producers(|producers| producers.producer(producer.id).is_none())
    }

    /// Returns whether a leader may append a client's batch of this producer, and records it if not. It may not if the
    /// log does not know the producer yet and the broker's memory for producer state is exhausted, or the log has
    /// [`PRODUCERS_PER_LOG_MAX`] producers.
    pub fn admit_producer(&self, producer: BatchProducer) -> bool {
        let memory = &self.0.resources.producer_memory;
        let is_full = memory.is_exhausted() || self.producer_ids() >= PRODUCERS_PER_LOG_MAX;
        let is_rejected = is_full && self.is_new_producer(producer);
        if is_rejected {
            memory.record_rejection(self.topic(), self.producer_ids());
        }
        !is_rejected
    }

    /// Checks that a batch may be appended in `epoch` as far as its transaction is concerned. The caller must append it
    /// without awaiting anything first.
    ///
    /// # Errors
    /// - [`ProducerError::Fenced`] or [`ProducerError::CoordinatorFenced`] if an epoch of the batch is outdated.
    /// - [`ProducerError::NotInTransaction`] if the transaction is neither open nor verified.
    /// - [`ProducerError::OutOfOrder`] if an unknown producer of transaction version 2 does not start at sequence 0.
    ///
    /// # Panics
    /// Panics if the origin is a marker but the batch is not.
    #[inline]
    pub fn check_origin(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        epoch: LeaderEpoch,
    ) -> Result<(), ProducerError> {
        self.0.producers.borrow().check_origin(batch, origin, epoch)
    }

    /// Returns the offset below which every transaction has a marker below `high_watermark`, except for transactions
    /// whose first records were deleted. The result does not exceed `high_watermark`.
    #[inline]
    pub fn last_stable_offset(&self, high_watermark: Offset) -> Offset {
        let first_unstable = self.0.producers.borrow().first_unstable_offset(high_watermark);
        first_unstable.map_or(high_watermark, |first| first.max(self.log_start_offset()).min(high_watermark))
    }

    /// Forgets the ended transactions whose markers are below the high watermark.
    #[inline]
    pub fn on_high_watermark(&self, high_watermark: Offset) {
        self.0.producers.borrow_mut().on_high_watermark(high_watermark);
    }

    /// Returns the aborted transactions that overlap `range`, in the order of their markers.
    ///
    /// Call this only if the range has a transactional batch, because the index of a segment without transactions may
    /// have to be rebuilt by reading that segment.
    ///
    /// # Errors
    /// - [`LogError::OutOfRange`] or [`LogError::InTieredStorage`] if the range starts below the first local segment.
    /// - [`LogError::AwaitingBackfill`] if the result depends on records that have not been backfilled yet.
    /// - [`LogError::Corrupt`] or [`LogError::Unreadable`] if an index can be neither read nor rebuilt.
    pub async fn aborted_transactions(&self, range: Range<Offset>) -> Result<Vec<AbortedTxn>, LogError> {
        self.0.txn_indexes.aborted_in(range).await
    }

    // Compaction

    /// Returns whether the log is compacted and has dirty records outside its active segment. This takes constant time.
    pub fn has_dirty_segments(&self) -> bool {
        let active = self.0.store.segments().active().base;
        self.config().compaction.is_some() && self.segments() > 1 && self.0.cleaner.first_dirty() < active
    }

    /// Returns the offset below which compaction is known to have processed the log, here or on a leader from which
    /// this replica has replicated it.
    pub fn compacted_end(&self) -> Offset {
        self.0.cleaner.compacted_end()
    }

    /// Returns the finalized segments that end at or below `last_stable_offset` and are older than
    /// `min.compaction.lag.ms`. Returns `None` if none of them is dirty, or if the log is not compacted.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] or [`LogError::Corrupt`] if the timestamps of a segment cannot be read.
    pub async fn find_cleanable(
        &self,
        last_stable_offset: Offset,
        now_ms: i64,
    ) -> Result<Option<CleanableRange>, LogError> {
        // A tombstone must outlast the older records of its key, which may yet be prepended.
        let is_complete = !self.is_backfilling() && self.first_segment_base_offset() <= self.log_start_offset();
        match self.config().compaction {
            Some(config) if self.0.health.is_open() && is_complete => {
                let first_dirty = self.0.cleaner.first_dirty();
                CleanableRange::find(&self.0.store, config, first_dirty, last_stable_offset, now_ms).await
            }
            _ => Ok(None),
        }
    }

    // Backfill

    /// Returns whether a backfill has begun and has not finished.
    pub fn is_backfilling(&self) -> bool {
        self.0.backfill.since_ms().is_some()
    }

    /// Returns whether records before the first local segment still have to be backfilled.
    pub fn needs_backfill(&self) -> bool {
        self.0.backfill.is_needed()
    }

    /// Durably records that the log starts at `start`, which may be below its first local segment.
    ///
    /// # Errors
    /// [`LogError::DiskFull`], [`LogError::Offline`] or [`LogError::Closed`] if the record cannot be written.
    pub async fn begin_backfill(&self, start: Offset) -> Result<(), LogError> {
        self.0.backfill.begin(start).await
    }

    /// Writes `batches`, which directly precede those of `staged`, to a temporary file.
    ///
    /// # Errors
    /// [`LogError::DiskFull`], [`LogError::Offline`] or [`LogError::Closed`] if the file cannot be written. `staged` is
    /// then unchanged.
    pub async fn stage_batches(&self, staged: &mut StagedBatches, batches: Vec<Bytes>) -> Result<(), LogError> {
        self.0.backfill.stage(staged, batches).await
    }

    /// Returns the staged batches in offset order, and deletes their file.
    ///
    /// # Errors
    /// [`LogError::Unreadable`] if the file does not have what was written.
    pub async fn take_staged_batches(&self, staged: StagedBatches) -> Result<Vec<Bytes>, LogError> {
        self.0.backfill.take_staged(staged).await
    }

    /// Adds `batches` as a new segment before the first one, or as several if they span more than 2^31 offsets. The
    /// caller must have verified their checksums.
    ///
    /// # Errors
    /// [`LogError::Rejected`] if the batches are not contiguous or do not end at the first segment's base offset.
    /// That segment is then not added.
    pub async fn prepend_segment(&self, batches: Vec<Bytes>) -> Result<(), LogError> {
        self.0.backfill.prepend_segment(batches, &self.0.writer).await
    }

    /// Like [`Self::prepend_segment`], for batches between which compaction may have left offset gaps. The segment
    /// starts at `start`, or with its first batch if that begins earlier.
    ///
    /// # Errors
    /// [`LogError::Rejected`] if the batches overlap, span more than 2^31 offsets, or do not end at the first segment's
    /// base offset.
    pub async fn prepend_segment_with_gaps(&self, start: Offset, batches: Vec<Bytes>) -> Result<(), LogError> {
        let last_gap_end = self.0.backfill.prepend_segment_with_gaps(start, batches, &self.0.writer).await?;
        self.0.cleaner.on_gap(last_gap_end);
        Ok(())
    }

    /// Ends the backfill if no records are missing, and returns whether it did. The check is needed because retention
    /// may have deleted a segment since the last one was prepended.
    ///
    /// `tiered` is the state at the end of the records that are in tiered storage, which do not count as missing.
    ///
    /// # Errors
    /// [`LogError::DiskFull`], [`LogError::Offline`] or [`LogError::Closed`] if the files of the backfill cannot be
    /// updated. The backfill has then not ended.
    pub async fn try_finish_backfill(&self, tiered: Option<&LogReset>) -> Result<bool, LogError> {
        self.0.backfill.try_finish(tiered).await
    }
}

/// Checks that all batches continue a log with this end offset and latest epoch, before any of them is appended.
fn check_continues(
    mut end: Offset,
    mut latest: Option<LeaderEpoch>,
    batches: &[u8],
    gap_policy: GapPolicy,
) -> Result<(), LogError> {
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
