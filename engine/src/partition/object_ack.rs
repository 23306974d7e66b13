//! The leader's side of `remote.wal.ack=object`, where the bucket acknowledges acks=all writes (R18).
//!
//! The leader uploads its log to the broker's sequenced WAL stream within a WAL epoch, which the controller records.
//! When `remote.wal.ack` changes on a live leader, the WAL epoch passes through these phases (R19):
//!
//! ```text
//! to object:   CatchingUp ◄──► Converging ◄──► Open
//! to replica:  Open ──► Closing ──► no WAL epoch
//! ```
//!
//! Ranges are enqueued in offset order from the start of the WAL epoch, without gaps, and each only once. Records that
//! have left memory are read from disk by the remote WAL service. This file performs no I/O.

use std::rc::Rc;

use sakia_config::TopicConfig;
use sakia_io::Lease;
use sakia_log::{LeasedBatches, Log};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::batch::{ScanEnd, scan};
use sakia_protocol::ids::Offset;
use sakia_remote::wal::stream_checkpoint::LogState;
use sakia_replication::{AckRule, AckSwitch, IndexedSlice, UploadProgress, UploadTarget, UploadTargetStatus};
use tracing::info;

use super::leader::Leader;
use super::upload::{DiskBacklog, UPLOAD_RANGE_BYTES_MAX};
use super::upload_queue::UploadStream;
use super::{Partition, clock};

/// The maximum encoded size of one log's state in a WAL checkpoint, which is enough for a few thousand producers. A
/// larger state is omitted.
pub(crate) const LOG_STATE_BYTES: usize = 256 << 10;

/// How much of a leader's log has been uploaded in its WAL epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalEpochProgress {
    /// The first uploaded offset. It is above the WAL epoch's recorded start if retention deleted records first.
    start_offset: Offset,
    /// All records from `start_offset` up to this offset are in the bucket.
    durable_end: Offset,
    /// The next offset to enqueue.
    enqueued_end: Offset,
    /// The size of the ranges that are enqueued but not durable.
    bytes_in_flight: usize,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Existing records are uploaded from disk. New records still go to the best-effort stream.
    CatchingUp,
    /// New records go to the sequenced stream, but replicas alone acknowledge until the bucket reaches the target.
    Converging(UploadTarget),
    /// New records go to the sequenced stream, and acks=all waits for the bucket.
    Open,
    /// Replicas acknowledge again. Ranges are still in flight, and a new WAL epoch must not count them as its own.
    Closing,
}

/// Whether more ranges can be enqueued for upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueSpace {
    Available,
    /// Uploading resumes when an object is durable, or at the next maintenance visit.
    Blocked,
}

impl WalEpochProgress {
    /// Returns the progress after applying a partition record, which may open or close the WAL epoch.
    pub(super) fn reconcile(current: Option<Self>, record: &PartitionImage) -> Option<Self> {
        match (current, record.current_wal_epoch()) {
            (None, Some(opened)) => Some(Self {
                start_offset: opened.start,
                durable_end: opened.start,
                enqueued_end: opened.start,
                bytes_in_flight: 0,
                phase: if record.wal_ack == WalAck::Object { Phase::Open } else { Phase::CatchingUp },
            }),
            (Some(closed), None) => {
                (closed.durable_end < closed.enqueued_end).then_some(Self { phase: Phase::Closing, ..closed })
            }
            (None, None) | (Some(_), Some(_)) => current,
        }
    }

    /// Returns whether newly appended records go to the sequenced stream.
    pub(super) fn takes_appends(self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Converging(_))
    }

    pub(super) fn is_catching_up(self) -> bool {
        self.phase == Phase::CatchingUp
    }

    fn is_closing(self) -> bool {
        self.phase == Phase::Closing
    }

    /// Returns whether the next record to enqueue is only on disk, has been deleted, or may precede a gap.
    fn is_next_record_cold(self, log: &Log) -> bool {
        self.enqueued_end < log.local_log_start_offset().max(log.compacted_end()) || log.is_cold(self.enqueued_end)
    }
}

/// Returns where a record must be before acks=all is acknowledged. The partition record has the committed ack mode, and
/// the topic config has the desired one.
pub(super) fn ack_rule(wal_epoch: Option<WalEpochProgress>, record: &PartitionImage, config: &TopicConfig) -> AckRule {
    let Some(epoch) = wal_epoch.filter(|epoch| epoch.takes_appends()) else { return AckRule::Replicas };
    let uploaded_offset = epoch.durable_end;
    match (record.wal_ack, config.wal_ack) {
        (WalAck::Object, WalAck::Object) => AckRule::Objects { uploaded_offset },
        (WalAck::Replica, _) if epoch.phase != Phase::Open => AckRule::Replicas,
        _ => AckRule::Both { uploaded_offset },
    }
}

impl Leader {
    /// Returns the size of this partition's ranges that the bucket has yet to acknowledge.
    pub(super) fn bytes_awaiting_bucket(&self) -> usize {
        self.wal_epoch.map_or(0, |epoch| epoch.bytes_in_flight)
    }

    /// Returns whether the ack mode is being switched, or the WAL epoch has records that are not in the bucket yet.
    pub(super) fn has_pending_object_ack_work(&self, partition: &Partition) -> bool {
        match partition.config.borrow().wal_ack {
            WalAck::Replica => self.wal_epoch.is_some(),
            WalAck::Object => {
                let is_uploaded = |epoch: WalEpochProgress| epoch.durable_end >= partition.log.log_end_offset();
                self.state.ack_rule().waits_for_replicas()
                    || !self.wal_epoch.is_some_and(|epoch| epoch.phase == Phase::Open && is_uploaded(epoch))
            }
        }
    }

    /// Schedules an upload if the WAL epoch has records that could not be enqueued earlier.
    pub(super) fn schedule_wal_epoch_backlog(&mut self, partition: &Partition) {
        let has_backlog =
            |epoch: WalEpochProgress| epoch.is_catching_up() || epoch.enqueued_end < partition.log.log_end_offset();
        if self.wal_epoch.is_some_and(|epoch| !epoch.is_closing() && has_backlog(epoch)) {
            self.schedule_upload(partition);
        }
    }

    /// Moves between `CatchingUp` and `Converging`, depending on whether the next record is in memory.
    pub(super) fn catch_up_wal_epoch(&mut self, partition: &Partition) -> DiskBacklog {
        let Some(epoch) = &mut self.wal_epoch else { return DiskBacklog::None };
        match epoch.phase {
            Phase::CatchingUp | Phase::Converging(_) if epoch.is_next_record_cold(&partition.log) => {
                epoch.phase = Phase::CatchingUp;
                return DiskBacklog::Pending;
            }
            Phase::CatchingUp => self.begin_converging(partition),
            Phase::Converging(_) | Phase::Open | Phase::Closing => {}
        }
        DiskBacklog::None
    }

    fn begin_converging(&mut self, partition: &Partition) {
        let Some(epoch) = &mut self.wal_epoch else { return };
        let until = clock() + partition.context.config.wal.fallback_after;
        epoch.phase = Phase::Converging(UploadTarget { end: partition.log.log_end_offset(), deadline: until });
        self.maybe_finish_converging(partition);
    }

    /// Makes acks=all wait for the bucket too, once uploads keep up with the log. The bucket then soon has every
    /// acknowledged record and can take over from the replicas.
    fn maybe_finish_converging(&mut self, partition: &Partition) {
        let Some(epoch) = &mut self.wal_epoch else { return };
        let Phase::Converging(target) = epoch.phase else { return };
        match target.check(&(epoch.durable_end..partition.log.log_end_offset()), clock()) {
            UploadTargetStatus::Pending => {}
            UploadTargetStatus::Expired => self.begin_converging(partition),
            UploadTargetStatus::CaughtUp => {
                epoch.phase = Phase::Open;
                let rule = AckRule::Both { uploaded_offset: epoch.durable_end };
                partition.advance_high_watermark(self.state.set_ack_rule(rule, clock()));
            }
        }
    }

    /// Stops waiting for a slow bucket during a switch of the ack mode, as long as replicas may still acknowledge
    /// alone. The WAL epoch then has to converge again (R19).
    pub(super) fn maybe_bypass_slow_bucket(&mut self, partition: &Partition) {
        let is_awaited =
            |epoch: WalEpochProgress| epoch.phase == Phase::Open && epoch.durable_end < partition.log.log_end_offset();
        if !self.wal_epoch.is_some_and(is_awaited) || !self.upload.as_ref().is_some_and(UploadProgress::is_in_fallback)
        {
            return;
        }
        let may_bypass = partition.context.metadata.with_image(|image| {
            image.partition(&partition.key).is_some_and(|record| {
                record.leader_epoch == self.state.leader_epoch() && self.state.can_ack_without_bucket(record.wal_ack)
            })
        });
        if may_bypass {
            let (topic, index) = (&partition.topic, partition.key.partition);
            info!(%topic, partition = %index, "uploads are slow; acks=all waits only for replicas until they catch up");
            partition.advance_high_watermark(self.state.set_ack_rule(AckRule::Replicas, clock()));
            self.begin_converging(partition);
        }
    }

    /// Enqueues the WAL epoch's missing records from memory, as far as the upload queue has space.
    pub(super) fn enqueue_sequenced(&mut self, partition: &Partition) -> DiskBacklog {
        let (log, queue_bytes) = (&partition.log, partition.context.config.wal.queue_bytes);
        while let Some(epoch) = self.wal_epoch.filter(|epoch| epoch.enqueued_end < log.log_end_offset()) {
            let Some(lease) = log.lease(epoch.enqueued_end, UPLOAD_RANGE_BYTES_MAX) else {
                return DiskBacklog::Pending;
            };
            if self.try_enqueue(partition, lease, queue_bytes) == QueueSpace::Blocked {
                break;
            }
        }
        DiskBacklog::None
    }

    /// Enqueues the next range, unless the broker would then have more than `queue_bytes` in flight.
    fn try_enqueue(&mut self, partition: &Partition, lease: LeasedBatches, queue_bytes: usize) -> QueueSpace {
        let Some(epoch) = self.wal_epoch.as_mut().filter(|epoch| !epoch.is_closing()) else {
            return QueueSpace::Blocked;
        };
        assert!(
            lease.base == epoch.enqueued_end,
            "ranges of a WAL epoch must be contiguous: {} after {}",
            lease.base,
            epoch.enqueued_end
        );
        if !partition.context.uploads.bucket.try_reserve(lease.bytes.len(), epoch.bytes_in_flight, queue_bytes) {
            return QueueSpace::Blocked;
        }
        epoch.enqueued_end = lease.next;
        epoch.bytes_in_flight += lease.bytes.len();
        // Followers fall back to direct replication after the same delay as with best-effort uploads.
        if let Some(upload) = self.upload.as_mut().filter(|upload| upload.enqueued_end() < lease.next) {
            upload.on_enqueued(lease.next, clock());
        }
        self.push_range(partition, UploadStream::Sequenced, lease);
        QueueSpace::Available
    }

    /// Handles a slice that is durable together with everything before it in the sequenced stream.
    pub(super) fn on_sequenced_slice_durable(&mut self, partition: &Partition, slice: &IndexedSlice) {
        let Some(epoch) = &mut self.wal_epoch else { return };
        assert!(
            slice.base == epoch.durable_end,
            "slices of a WAL epoch must be published without gaps: {} after {}",
            slice.base,
            epoch.durable_end
        );
        epoch.durable_end = epoch.durable_end.max(slice.next);
        let slice_bytes = usize::try_from(slice.raw_length).expect("a u32 fits in a usize");
        epoch.bytes_in_flight = epoch.bytes_in_flight.saturating_sub(slice_bytes);
        if epoch.is_closing() {
            self.wal_epoch.take_if(|epoch| epoch.durable_end >= epoch.enqueued_end);
            return;
        }
        if self.state.ack_rule().uploaded_offset().is_some() {
            partition.advance_high_watermark(self.state.on_uploaded(epoch.durable_end, clock()));
        }
        self.maybe_finish_converging(partition);
        self.schedule_wal_epoch_backlog(partition);
    }
}

impl Partition {
    /// Takes the next step towards the configured ack mode: opens a WAL epoch, or proposes the switch (R19).
    pub(super) fn maybe_switch_ack_mode(self: &Rc<Self>) {
        let Some((leader_epoch, progress)) =
            self.leader().map(|leader| (leader.state.leader_epoch(), leader.wal_epoch))
        else {
            return;
        };
        let (to, context) = (self.config.borrow().wal_ack, &self.context);
        // The switch to replicas removes the WAL epochs from the metadata, so backfill has to finish first.
        if to == WalAck::Replica && (progress.is_none() || self.log.is_backfilling()) {
            return;
        }
        if context.wal_hooks.is_epoch_pending(&self.key) {
            // If a WAL epoch were closed before its requester saw it, the requester would wait for it forever.
            return;
        }
        let epoch_start =
            context.metadata.with_image(|image| Some(image.partition(&self.key)?.current_wal_epoch()?.start));
        let Some(epoch_start) = epoch_start else {
            if to == WalAck::Object && progress.is_none() {
                let record = context.metadata.with_image(|image| image.partition(&self.key).cloned());
                if let Some(record) = record.filter(|record| record.leader_epoch == leader_epoch) {
                    context.wal_hooks.open_epoch(self, Box::new(record));
                }
            }
            return;
        };
        let log_start = progress.map_or(epoch_start, |progress| progress.start_offset);
        if to == WalAck::Object && log_start > self.first_untiered_offset() {
            // The WAL epoch skipped records that were in tiered storage, and tiering has been disabled since.
            return;
        }
        let switch = AckSwitch { to, log_start };
        if let Some(proposal) =
            self.leader_mut().and_then(|mut leader| leader.state.maybe_propose_ack_switch(switch, epoch_start, clock()))
        {
            let (topic, partition) = (&self.topic, self.key.partition);
            info!(%topic, %partition, remote.wal.ack = to.name(), "proposing to switch the ack mode");
            self.propose(proposal);
        }
    }

    /// Returns the next offset to enqueue in the current WAL epoch.
    pub(crate) fn next_upload_offset(&self) -> Option<Offset> {
        Some(self.leader()?.wal_epoch?.enqueued_end)
    }

    /// Returns the next offset to enqueue if its records have to be read from disk.
    pub(crate) fn next_cold_upload_offset(&self) -> Option<Offset> {
        let epoch = self.leader()?.wal_epoch?;
        (!epoch.is_closing() && epoch.is_next_record_cold(&self.log)).then_some(epoch.enqueued_end)
    }

    /// Restarts the WAL epoch's uploads at `offset`, because retention has deleted the records below it. This is
    /// allowed only while nothing relies on the WAL epoch and no range is in flight.
    pub(crate) fn skip_deleted_records(&self, offset: Offset) -> QueueSpace {
        let mut leader = self.leader_mut();
        let epoch = leader.as_mut().and_then(|leader| leader.wal_epoch.as_mut());
        let Some(epoch) = epoch.filter(|epoch| epoch.enqueued_end < offset) else { return QueueSpace::Available };
        if !epoch.is_catching_up() || epoch.durable_end != epoch.enqueued_end {
            return QueueSpace::Blocked;
        }
        (epoch.start_offset, epoch.durable_end, epoch.enqueued_end) = (offset, offset, offset);
        QueueSpace::Available
    }

    /// Enqueues batches that were read from disk. They fill at most half of the upload queue, so that they never block
    /// an acks=all write.
    ///
    /// # Errors
    /// Returns how the scan ended if a buffer does not consist of whole, valid batches.
    pub(crate) fn enqueue_from_disk(&self, buffers: Vec<Lease>) -> Result<QueueSpace, ScanEnd> {
        let Some(mut leader) = self.leader_mut() else { return Ok(QueueSpace::Blocked) };
        for mut buffer in buffers {
            let end = scan(&buffer).finish();
            if end != ScanEnd::Complete {
                return Err(end);
            }
            while !buffer.is_empty() {
                let lease = LeasedBatches::of(&buffer, UPLOAD_RANGE_BYTES_MAX);
                buffer = buffer.slice(lease.bytes.len()..);
                if leader.try_enqueue(self, lease, self.context.config.wal.queue_bytes / 2) == QueueSpace::Blocked {
                    return Ok(QueueSpace::Blocked);
                }
            }
        }
        Ok(QueueSpace::Available)
    }

    /// Returns whether the remote WAL is the only other copy of this log: there are no followers and no tiered storage.
    pub(crate) fn is_backed_only_by_wal(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let is_open = leader.wal_epoch.is_some_and(|epoch| epoch.phase == Phase::Open);
        is_open && leader.state.followers().is_empty() && !self.uses_tiered_storage()
    }

    /// Returns a recent state of the log for the next WAL checkpoint, or `None` if there is no new one (R21).
    pub(crate) fn next_checkpoint_state(&self) -> Option<LogState> {
        let mut leader = self.leader_mut()?;
        let durable_end = leader.wal_epoch?.durable_end;
        leader.wal_checkpoints.next_state(&self.log, durable_end)
    }
}

/// Chooses the log states for WAL checkpoints. A state qualifies only once all of its records are in the bucket.
#[derive(Default)]
pub(super) struct CheckpointTracker {
    /// The log end offset of the last state that was returned.
    last_end: Option<Offset>,
    /// A state from the previous call whose records were not all in the bucket yet.
    candidate: Option<LogState>,
}

impl CheckpointTracker {
    fn next_state(&mut self, log: &Log, durable_end: Offset) -> Option<LogState> {
        let is_durable = |state: &LogState| state.end <= durable_end;
        let previous = self.candidate.take().filter(is_durable);
        let current = (self.last_end != Some(log.log_end_offset())).then(|| snapshot(log));
        let state = match current.filter(|state| state.encoded_length() <= LOG_STATE_BYTES) {
            Some(current) if is_durable(&current) => Some(current),
            // The current state of a busy log is never durable yet, but it will be by the next call.
            current => {
                self.candidate = current;
                previous
            }
        };
        self.last_end = state.as_ref().map(|state| state.end).or(self.last_end);
        state
    }
}

fn snapshot(log: &Log) -> LogState {
    LogState {
        end: log.log_end_offset(),
        start: log.log_start_offset(),
        epochs: log.with_epochs(|epochs| epochs.entries().iter().map(|entry| (entry.epoch, entry.start)).collect()),
        producers: log.producer_snapshot().into(),
    }
}
