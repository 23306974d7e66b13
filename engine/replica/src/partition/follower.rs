//! The follower role: append, in offset order, the records that arrive from the leader or from the remote WAL.
//!
//! The replica fetcher and the downloader deliver results to [`Follower::on_fetch_result`]. After each completed
//! write, the follower sends its new fetch offset to the fetcher (R1).
//!
//! A follower accepts only results that were requested in its current generation (R7). It never appends after a gap,
//! except for records that come directly from the leader, whose log may be compacted (R9).

use std::time::Duration;

use bytes::Bytes;
use sakia_log::{GapPolicy, Log, LogError};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::batch::{BatchHeader, ScanEnd, StoredBatch, check_replicated, headers};
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset};
use sakia_remote::ObjectReference;
use sakia_remote::wal::object::SliceHeader;
use sakia_replication::follower::{BatchSpan, FollowerInit, SliceMismatch, first_needed};
use sakia_replication::limits::InFlightLimit;
use sakia_replication::truncation::{EpochEndOffset, truncation_offset};
use sakia_replication::{FetchedSlice, FollowerState, IndexedSlice, OfferResult};
use tracing::{debug, info, warn};
use usize_cast::FromUsize;

use super::messages::{FetchedData, FollowerFetchResult};
use super::read_replica::follower::{ReadReplica, skip_compacted_records};
use super::remote_reader::RemoteLog;
use super::wal::is_new_replica;
use super::{LocalReplica, Truncation, disk_space};
use crate::shard::fetcher_updates::{FetcherMessage, PartitionFetchState};

/// How long recovery waits before it retries an append for which the log had no space.
pub const APPEND_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The state of a follower in one leader epoch.
pub(super) struct Follower {
    pub(super) state: FollowerState,
    /// Downloaded slices that enter the WAL index once the log contains them (R8). It is as bounded as the buffer.
    unindexed: Vec<IndexedSlice>,
    /// A slice that did not fit in the log's tail memory. The append is retried after the next write.
    stalled: Option<(FetchedSlice, Source)>,
    pub(super) read_replica: Option<ReadReplica>,
    status: ReplicaStatus,
    /// Whether a fetch has failed since the leader last reported its offsets. `status` may then be out of date.
    is_cut_off: bool,
    /// Whether the replica was outside the ISR when the leader last reported its high watermark.
    is_catching_up: bool,
    /// Whether fetching has stopped because the broker has no memory for the state of further producers.
    is_paused: bool,
}

/// What the cluster metadata says about a follower.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct ReplicaStatus {
    is_in_isr: bool,
    wal_ack: WalAck,
    /// Whether the replica was added or has lost its log, and has not been in sync since.
    is_new: bool,
    /// Whether `follower.replication.throttled.replicas` contains the replica.
    is_listed_as_throttled: bool,
}

impl ReplicaStatus {
    fn new(replica: &LocalReplica, record: &PartitionImage) -> Self {
        let me = replica.context.config.node_id;
        Self {
            is_in_isr: record.in_isr(me),
            wal_ack: record.wal_ack,
            is_new: is_new_replica(record, me),
            is_listed_as_throttled: record.replicas.contains(&me)
                && replica.config().follower_throttled_replicas.contains(replica.key.partition, me),
        }
    }

    /// Returns whether the replica may stay far behind the other partitions in its fetch session for a long time.
    fn is_paced(self) -> bool {
        !self.is_in_isr && (self.is_new || self.is_listed_as_throttled)
    }
}

#[derive(Clone, Copy)]
enum Source {
    Leader,
    RemoteWal,
}

/// What the partition has to do after a fetch result, once its role is no longer borrowed.
pub(super) enum FollowerAction {
    FollowLogStart,
    Truncate(Truncation),
    Reset(BehindLeaderLog),
}

/// This follower's log ends before the first record that it has to copy, so it must be reset.
#[derive(Clone, Copy, Debug)]
pub struct BehindLeaderLog {
    pub(crate) leader_log_start_offset: Offset,
    /// The leader's local log start offset, if it is above the end of this log.
    pub(crate) leader_local_log_start_offset: Option<Offset>,
    /// The end of the records in tiered storage, if this is a new replica that should start there (R29).
    pub(crate) tiered_end_offset: Option<Offset>,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error("invalid record batch: {0}")]
    InvalidBatch(ScanEnd),
    #[error("record batch has no leader epoch")]
    MissingEpoch,
    #[error(transparent)]
    Mismatch(#[from] SliceMismatch),
    #[error("batch at offset {offset} has leader epoch {received}, but the local log has {local}")]
    EpochConflict { offset: Offset, local: LeaderEpoch, received: LeaderEpoch },
    #[error(transparent)]
    Log(#[from] LogError),
}

impl Follower {
    pub(super) fn new(state: FollowerState) -> Self {
        Self {
            state,
            unindexed: Vec::new(),
            stalled: None,
            read_replica: None,
            status: ReplicaStatus::default(),
            is_cut_off: false,
            is_catching_up: false,
            is_paused: false,
        }
    }

    /// Starts a new generation in which the replica follows `leader`.
    pub(super) fn start(replica: &LocalReplica, record: &PartitionImage, leader: BrokerId) -> Self {
        let state = FollowerState::new(FollowerInit {
            leader,
            leader_epoch: record.leader_epoch,
            generation: replica.begin_generation(),
            log_end_offset: replica.log.log_end_offset(),
            written_offset: replica.log.written_offset(),
            high_watermark: replica.high_watermark(),
        })
        .with_in_flight_limit(InFlightLimit::new(replica.context.config.memory.wal_download_bytes));
        replica.reset_high_watermark(state.high_watermark());
        log_state_change!(
            &replica.topic,
            partition = %replica.key.partition,
            %leader,
            leader_epoch = %record.leader_epoch,
            log_end_offset = %replica.log.log_end_offset(),
            high_watermark = %state.high_watermark(),
            "became follower"
        );
        let read_replica = replica.context.is_read_replica().then(ReadReplica::default);
        Self { status: ReplicaStatus::new(replica, record), read_replica, ..Self::new(state) }
    }

    /// Applies a new partition record with the same leader and leader epoch.
    pub(super) fn update(&mut self, replica: &LocalReplica, record: &PartitionImage) {
        let previous = std::mem::replace(&mut self.status, ReplicaStatus::new(replica, record));
        if previous.is_paced() || self.status.is_paced() {
            self.update_fetcher(replica);
        }
        if previous.is_in_isr && !self.status.is_in_isr {
            // Waiting consumers return to the leader.
            replica.wake_fetches();
        }
    }

    pub(super) fn is_in_isr(&self) -> bool {
        self.status.is_in_isr
    }

    /// Returns whether this replica has every committed record, because the leader waits for it before it commits one.
    pub(super) fn has_committed_records(&self, replica: &LocalReplica) -> bool {
        self.status.is_in_isr
            && !self.is_cut_off
            && self.status.wal_ack == WalAck::Replica
            && self.state.reported_high_watermark().is_some_and(|committed| committed <= self.state.written_offset())
            && !replica.context.may_have_missed_isr_change()
    }

    /// Returns `false` from the start of a truncation until it has succeeded.
    fn is_current(&self, replica: &LocalReplica) -> bool {
        self.state.generation() == replica.generation()
    }

    /// Tells the replica fetcher to end the fetches of `generation`.
    pub(super) fn unfollow(&self, replica: &LocalReplica, generation: u64) {
        let pending = replica.pending_unfollows.clone();
        self.send_to_fetcher(replica, FetcherMessage::Unfollow { key: replica.key, generation, pending });
    }

    fn send_to_fetcher(&self, replica: &LocalReplica, message: FetcherMessage) {
        replica.context.fetcher_updates.push(replica.fetch_set(self.state.leader()), message);
    }

    /// Drops everything that was received but not appended, and returns the slices that were not indexed.
    pub(super) fn discard_pending(&mut self) -> Vec<IndexedSlice> {
        self.stalled = None;
        std::mem::take(&mut self.unindexed)
    }

    /// Applies a result from the replica fetcher or the downloader, unless it is stale.
    pub(super) fn on_fetch_result(
        &mut self,
        replica: &LocalReplica,
        result: FollowerFetchResult,
    ) -> Option<FollowerAction> {
        let is_current = result.generation == self.state.generation() && self.is_current(replica);
        if !is_current {
            return None;
        }
        if self.is_paused {
            return None;
        }
        if replica.context.producer_memory.should_pause_followers() && may_add_producers(&replica.log, &result.data) {
            self.pause(replica);
            return None;
        }
        let truncation = match result.data {
            FetchedData::Watermarks { high_watermark, log_start_offset } => {
                self.is_cut_off = false;
                if !self.status.is_in_isr && !self.is_catching_up {
                    replica.catch_up_end.set(Some(high_watermark));
                }
                self.is_catching_up = !self.status.is_in_isr;
                self.on_leader_offsets(replica, high_watermark, log_start_offset);
                return Some(FollowerAction::FollowLogStart);
            }
            FetchedData::Records(records) => self.on_records(replica, records),
            FetchedData::Slice { object, header, bytes, is_fill } => {
                self.on_slice(replica, object, &header, bytes, is_fill)
            }
            FetchedData::Diverging { epoch, end, leader_log_start_offset } => {
                self.on_diverging_epoch(replica, EpochEndOffset { epoch, end }, leader_log_start_offset)
            }
            // After an unclean election, the leader's log may even end below the start of this one.
            FetchedData::OutOfRange { fetch_offset, log_end_offset: leader_end, .. } if leader_end < fetch_offset => {
                Some(Truncation::To(leader_end))
            }
            FetchedData::OutOfRange { log_start_offset, local_log_start_offset, tiered_end_offset, .. } => {
                let is_ahead = |offset: &Offset| *offset > replica.log.log_end_offset();
                let may_skip = self.status.is_new && RemoteLog::of(replica).is_skipped_by_new_replicas();
                return Some(FollowerAction::Reset(BehindLeaderLog {
                    leader_log_start_offset: log_start_offset,
                    leader_local_log_start_offset: Some(local_log_start_offset).filter(is_ahead),
                    tiered_end_offset: tiered_end_offset
                        .filter(|end| may_skip && is_ahead(end) && *end > local_log_start_offset),
                }));
            }
            FetchedData::DownloadFailed { object, failure } => {
                // The follower falls back to direct replication (R12).
                debug!(
                    topic = %replica.topic, partition = %replica.key.partition, ?object, ?failure,
                    "requesting direct replication from the leader"
                );
                replica.context.metrics.fallbacks.with(&["object_unreadable"]).increment();
                replica.context.fetcher_updates.keep_shared(replica.fetch_set(self.state.leader()));
                self.state.request_fallback();
                self.update_fetcher(replica);
                None
            }
            FetchedData::LeaderUnavailable => {
                self.on_cut_off(replica);
                None
            }
        };
        truncation.map(FollowerAction::Truncate)
    }

    fn on_cut_off(&mut self, replica: &LocalReplica) {
        self.is_cut_off = true;
        // Consumers must not wait at a read replica for records that may never arrive.
        if self.read_replica.is_some() {
            self.state.on_leader_unreachable();
            replica.mark_fetches();
        }
    }

    /// Stops fetching, so that the replica leaves the ISR. The pause can last for hours, so it keeps no records in
    /// memory, unlike a stalled append.
    fn pause(&mut self, replica: &LocalReplica) {
        replica.context.producer_memory.record_pause(&replica.topic, replica.key.partition);
        self.is_paused = true;
        self.discard_pending();
        self.state.clear_buffer();
        self.unfollow(replica, self.state.generation());
        self.on_cut_off(replica);
    }

    /// Ends a pause if enough producers have expired.
    pub(super) fn maybe_resume(&mut self, replica: &LocalReplica) {
        if self.is_paused && !replica.context.producer_memory.should_pause_followers() {
            info!(topic = %replica.topic, partition = %replica.key.partition, "resuming replication");
            self.is_paused = false;
            self.restart_fetch_session(replica);
        }
    }

    pub(super) fn on_written(&mut self, replica: &LocalReplica, written_offset: Offset) {
        let written_offset = written_offset.min(self.state.log_end_offset());
        replica.advance_high_watermark(self.state.on_written(written_offset));
        self.retry_stalled_append(replica);
    }

    fn on_leader_offsets(&mut self, replica: &LocalReplica, high_watermark: Offset, log_start_offset: Offset) {
        let readable_end = self.state.readable_end();
        replica.advance_high_watermark(self.state.on_leader_watermarks(high_watermark, log_start_offset));
        if self.state.readable_end() > readable_end {
            replica.wake_fetches();
        } else if self.read_replica.is_some() {
            // Consumers return to the leader if the committed records do not arrive in time.
            replica.mark_fetches();
        }
    }

    /// Handles records from a fetch response (direct replication).
    fn on_records(&mut self, replica: &LocalReplica, records: Bytes) -> Option<Truncation> {
        let batches = match validate(&records) {
            Ok(batches) => batches,
            Err(error) => {
                warn!(
                    topic = %replica.topic, partition = %replica.key.partition, %error,
                    "received invalid records from the leader; fetching again"
                );
                self.restart_fetch_session(replica);
                return None;
            }
        };
        let (first, last) = batches.first().zip(batches.last())?;
        let len = u64::from_usize(records.len());
        replica.metrics.replication_bytes_in.add(len);
        replica.context.fetcher_updates.on_records(replica.fetch_set(self.state.leader()), records.len());
        self.record_copied(replica, records.len(), Source::Leader);
        if let Some(read_replica) = &mut self.read_replica
            && let Some(truncation) = read_replica.maybe_skip_ahead(&self.state, replica, len, last.next)
        {
            return Some(truncation);
        }
        // A log that skips deleted records starts again, because they may have ended its open transactions.
        if let Some(restart_offset) = self.state.leader_log_start().map(|log_start| log_start.min(first.base))
            && restart_offset > replica.log.log_end_offset()
        {
            return Some(self.restart_log_at(replica, restart_offset));
        }
        let slice = FetchedSlice {
            generation: replica.generation(),
            slice_epoch: None,
            // The records start above the log end offset if compaction removed the offsets in between.
            base: first.base.min(replica.log.log_end_offset()),
            next: last.next,
            bytes: records,
        };
        self.offer(replica, slice, Source::Leader)
    }

    /// Returns the truncation that lets the log continue with the records at `offset`. The caller drops those records,
    /// so the leader must send them again.
    fn restart_log_at(&self, replica: &LocalReplica, offset: Offset) -> Truncation {
        info!(
            topic = %replica.topic,
            partition = %replica.key.partition,
            log_end_offset = %replica.log.log_end_offset(),
            %offset,
            "resetting the log, because the leader's records do not continue it"
        );
        self.send_to_fetcher(replica, FetcherMessage::Resend);
        Truncation::FullyAndStartAt(offset)
    }

    /// Handles a slice of a WAL object. The downloader has already validated it.
    fn on_slice(
        &mut self,
        replica: &LocalReplica,
        object: ObjectReference,
        header: &SliceHeader,
        mut bytes: Bytes,
        is_fill: bool,
    ) -> Option<Truncation> {
        replica.metrics.wal.bytes_in.add(u64::from_usize(bytes.len()));
        replica.context.fetcher_updates.keep_shared(replica.fetch_set(self.state.leader()));
        if !is_fill {
            if self.status.is_paced() && header.base > self.state.log_end_offset() {
                // No read-ahead limit applies to this replica, so its buffered slices must not keep whole downloads in
                // memory.
                bytes = Bytes::copy_from_slice(&bytes);
            }
            if self.unindexed.len() >= self.state.buffered_slices_max() {
                self.unindexed.remove(0);
            }
            self.unindexed.push(IndexedSlice::new(object, header));
        }
        let slice = FetchedSlice {
            generation: replica.generation(),
            slice_epoch: (!is_fill).then_some(header.leader_epoch),
            base: header.base,
            next: header.next,
            bytes,
        };
        let truncation = self.offer(replica, slice, Source::RemoteWal);
        if truncation.is_none() {
            self.index_appended_slices(replica);
        }
        truncation
    }

    fn on_diverging_epoch(
        &self,
        replica: &LocalReplica,
        diverging: EpochEndOffset,
        leader_log_start_offset: Option<Offset>,
    ) -> Option<Truncation> {
        let log_end_offset = replica.log.log_end_offset();
        let offset = replica.log.with_epochs(|epochs| truncation_offset(epochs, log_end_offset, diverging));
        if self.read_replica.is_some() && offset.is_none() && diverging.end > log_end_offset {
            return Some(skip_compacted_records(replica, diverging.end));
        }
        // The leader no longer knows the epochs of its deleted records, so the logs may diverge further down. The
        // producer state would then keep transactions open whose markers this log has never received.
        let is_deleted_below = |end: Offset| leader_log_start_offset.is_some_and(|start| end <= start);
        let truncation = match offset {
            Some(end) if is_deleted_below(end) && replica.log.log_start_offset() < end => {
                Truncation::FullyAndStartAt(end)
            }
            Some(end) => Truncation::To(end),
            // The log start offset that the leader has seen may be out of date, so even an empty log must start again.
            None if is_deleted_below(log_end_offset) => Truncation::FullyAndStartAt(log_end_offset),
            None => {
                self.update_fetcher(replica);
                return None;
            }
        };
        info!(
            topic = %replica.topic, partition = %replica.key.partition, %log_end_offset, %truncation,
            "truncating log where it diverges from the leader"
        );
        Some(truncation)
    }

    /// Appends a slice if it continues the log, and buffers it otherwise.
    fn offer(&mut self, replica: &LocalReplica, slice: FetchedSlice, source: Source) -> Option<Truncation> {
        if let Some(base_offset) = straddling_batch_offset(&replica.log, &slice.bytes) {
            return Some(self.restart_log_at(replica, base_offset));
        }
        match self.state.offer(slice) {
            OfferResult::Append(slice) => self.append_in_order(replica, slice, source),
            OfferResult::Buffered | OfferResult::Dropped(_) => {}
            OfferResult::BufferFull => self.send_to_fetcher(replica, FetcherMessage::NewSession),
        }
        None
    }

    /// Appends a slice, followed by the buffered slices that continue it.
    fn append_in_order(&mut self, replica: &LocalReplica, mut slice: FetchedSlice, mut source: Source) {
        assert!(self.is_current(replica), "a follower must append only in its own generation (R7)");
        loop {
            assert!(
                self.state.log_end_offset() == replica.log.log_end_offset(),
                "only the follower may move the end of its log"
            );
            assert!(slice.base <= replica.log.log_end_offset(), "a slice must continue the follower's log (R9)");
            let log_end_offset = match append(replica, &slice, source) {
                Ok(log_end_offset) => log_end_offset,
                Err(error) => return self.on_append_failed(replica, &error),
            };
            self.state.on_appended(log_end_offset);
            if log_end_offset < slice.next {
                self.stalled = Some((slice, source));
                return;
            }
            if matches!(source, Source::RemoteWal) {
                self.record_copied(replica, slice.bytes.len(), source);
            }
            let Some(next) = self.state.take_ready() else { return };
            slice = next;
            source = Source::RemoteWal;
        }
    }

    /// Counts records in the reassignment metrics and against the follower throttle.
    fn record_copied(&self, replica: &LocalReplica, bytes: usize, source: Source) {
        if self.status.is_new {
            let metrics = &replica.metrics.reassignment;
            let counter = if matches!(source, Source::Leader) { &metrics.bytes_in } else { &metrics.wal_bytes_in };
            counter.add(u64::from_usize(bytes));
        }
        if self.status.is_listed_as_throttled {
            replica.context.record_follower_bytes(bytes, self.status.is_in_isr);
        }
    }

    /// A replica that has reached the high watermark is not throttled, because it must fetch in order to join the ISR.
    fn is_throttled(&self) -> bool {
        self.status.is_listed_as_throttled
            && !self.status.is_in_isr
            && self.state.reported_high_watermark().is_none_or(|committed| self.state.written_offset() < committed)
    }

    fn on_append_failed(&mut self, replica: &LocalReplica, error: &ReplicationError) {
        warn!(
            topic = %replica.topic,
            partition = %replica.key.partition,
            log_end_offset = %replica.log.log_end_offset(),
            %error,
            "failed to append replicated records; fetching them from the leader again"
        );
        self.state.request_fallback();
        self.restart_fetch_session(replica);
    }

    pub(super) fn has_stalled_append(&self) -> bool {
        self.stalled.is_some()
    }

    /// Retries an append that ran out of tail memory or disk space.
    pub(super) fn retry_stalled_append(&mut self, replica: &LocalReplica) {
        let stalled = self.stalled.take().filter(|(slice, _)| slice.generation == replica.generation());
        if let Some((slice, source)) = stalled {
            self.append_in_order(replica, slice, source);
            self.index_appended_slices(replica);
        }
    }

    fn index_appended_slices(&mut self, replica: &LocalReplica) {
        let log_end_offset = replica.log.log_end_offset();
        for slice in self.unindexed.extract_if(.., |slice| slice.next <= log_end_offset) {
            replica.index_slice(replica.generation(), slice);
        }
        if self.unindexed.is_empty() {
            // Catching up may have grown the list, and an idle partition must not keep that memory.
            self.unindexed.shrink_to(4);
        }
    }

    /// Makes the leader resend everything after the written offset. Within a session, it sends each record only once.
    fn restart_fetch_session(&self, replica: &LocalReplica) {
        self.update_fetcher(replica);
        self.send_to_fetcher(replica, FetcherMessage::NewSession);
    }

    /// Sends the replica fetcher the state to use in its next fetch request.
    pub(super) fn update_fetcher(&self, replica: &LocalReplica) {
        if self.is_paused {
            return;
        }
        let state = &self.state;
        if !self.is_current(replica) || !state.can_fetch() {
            // A truncation, or a write of records from an earlier leader, is in progress. It sends the update when
            // done.
            return;
        }
        let fetch_offset = state.written_offset();
        let fetch_state = PartitionFetchState {
            key: replica.key,
            shard: replica.context.shard_id,
            class: replica.fetch_set(state.leader()).class,
            generation: state.generation(),
            leader_epoch: state.leader_epoch(),
            fetch_offset,
            last_fetched_epoch: fetch_offset.previous().and_then(|last| replica.log.epoch_at(last)),
            log_start_offset: replica.durable_log_start_offset(),
            fallback_until: state.fallback_until(),
            has_pending_write: fetch_offset < state.log_end_offset(),
            is_throttled: self.is_throttled(),
            is_in_isr: self.status.is_in_isr,
        };
        assert!(fetch_offset <= replica.log.written_offset(), "a follower must report only written records (R1)");
        self.send_to_fetcher(replica, FetcherMessage::Follow(fetch_state));
    }
}

/// Returns whether applying `data` may add producers to the state of `log`.
fn may_add_producers(log: &Log, data: &FetchedData) -> bool {
    match data {
        FetchedData::Records(bytes) | FetchedData::Slice { bytes, .. } => {
            headers(bytes).filter_map(|batch| batch.header.producer).any(|producer| log.is_new_producer(producer))
        }
        FetchedData::OutOfRange { fetch_offset, log_end_offset, .. } if log_end_offset < fetch_offset => false,
        // A log that restarts after tiered storage takes a snapshot from there.
        FetchedData::OutOfRange { log_start_offset, local_log_start_offset, tiered_end_offset, .. } => {
            log_start_offset < local_log_start_offset || tiered_end_offset.is_some()
        }
        FetchedData::Watermarks { .. }
        | FetchedData::Diverging { .. }
        | FetchedData::DownloadFailed { .. }
        | FetchedData::LeaderUnavailable => false,
    }
}

/// Appends the batches of a WAL slice that a recovering log does not contain yet, as far as memory allows.
///
/// # Errors
/// Fails if the slice does not continue the log in `epoch`. On [`LogError::Busy`] the caller should retry after
/// [`APPEND_RETRY_INTERVAL`].
pub fn append_recovered(log: &Log, slice: &Bytes, epoch: LeaderEpoch) -> Result<(), ReplicationError> {
    let missing = missing_batches(log, slice, Some(epoch), Source::RemoteWal)?;
    log.append_as_follower(&missing, GapPolicy::Contiguous)?;
    Ok(())
}

/// Appends as much of a slice as is missing and fits in memory and on disk, and returns the new log end offset.
fn append(replica: &LocalReplica, slice: &FetchedSlice, source: Source) -> Result<Offset, ReplicationError> {
    let log = &replica.log;
    let log_end_offset = log.log_end_offset();
    let missing = missing_batches(log, &slice.bytes, slice.slice_epoch, source)?;
    if missing.is_empty() || !disk_space::try_admit_replicated(replica, &missing) {
        return Ok(log_end_offset);
    }
    replica.add_work(missing.len());
    let gap_policy = match source {
        Source::Leader => GapPolicy::AllowGaps,
        Source::RemoteWal => GapPolicy::Contiguous,
    };
    match log.append_as_follower(&missing, gap_policy) {
        Err(LogError::Busy(_)) => Ok(log_end_offset),
        result => Ok(result?),
    }
}

/// Returns the batches of `records` that the log does not contain yet.
///
/// A batch is skipped only if the log has it in the same leader epoch, because an offset and an epoch identify a
/// record.
fn missing_batches(
    log: &Log,
    records: &Bytes,
    slice_epoch: Option<LeaderEpoch>,
    source: Source,
) -> Result<Bytes, ReplicationError> {
    let log_end_offset = log.log_end_offset();
    let mut batches = Vec::new();
    for batch in headers(records) {
        batches.push((batch.position, span(&batch)?));
    }
    let present = match source {
        Source::RemoteWal => first_needed(batches.iter().map(|(_, span)| *span), log_end_offset, slice_epoch)?,
        Source::Leader => batches.iter().take_while(|(_, span)| span.next <= log_end_offset).count(),
    };
    for (_, span) in &batches[..present] {
        let local = span.next.previous().and_then(|last| log.epoch_at(last));
        if let Some(local) = local.filter(|local| *local != span.leader_epoch) {
            return Err(ReplicationError::EpochConflict { offset: span.base, local, received: span.leader_epoch });
        }
    }
    Ok(batches.get(present).map_or_else(Bytes::new, |(position, _)| records.slice(*position..)))
}

/// Returns the base offset of the batch that straddles the end of an empty log.
///
/// After DeleteRecords, the leader's log may start inside a batch. The follower must then restart at that batch.
fn straddling_batch_offset(log: &Log, records: &Bytes) -> Option<Offset> {
    if !log.is_empty() {
        return None;
    }
    let log_end_offset = log.log_end_offset();
    let straddles = |batch: &BatchHeader| batch.base_offset < log_end_offset && log_end_offset < batch.next_offset();
    headers(records).map(|batch| batch.header).find(straddles).map(|batch| batch.base_offset)
}

/// Verifies the framing and checksums of `records` and returns the offsets and epoch of each batch.
fn validate(records: &Bytes) -> Result<Vec<BatchSpan>, ReplicationError> {
    check_replicated(records).map(|batch| span(&batch.map_err(ReplicationError::InvalidBatch)?)).collect()
}

fn span(batch: &StoredBatch<'_>) -> Result<BatchSpan, ReplicationError> {
    let leader_epoch = batch.header.leader_epoch.ok_or(ReplicationError::MissingEpoch)?;
    Ok(BatchSpan { base: batch.header.base_offset, next: batch.header.next_offset(), leader_epoch })
}
