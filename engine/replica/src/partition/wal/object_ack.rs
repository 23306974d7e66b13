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
//! Ranges are enqueued in offset order from the start of the WAL epoch, without gaps, and each only once. This file has
//! those phases and what runs for each batch, without I/O. The rest is in the `object_ack` module of `sakia-wal`.

use sakia_config::TopicConfig;
use sakia_io::now;
use sakia_log::{LeasedBatches, Log};
use sakia_metadata::image::{PartitionImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, Offset};
use sakia_replication::{AckRule, IndexedSlice, LeaderState, UploadProgress, UploadTarget, UploadTargetStatus};
use tracing::info;
use usize_cast::IntoUsize;

use super::LeaderWal;
use super::upload::UPLOAD_RANGE_BYTES_MAX;
use crate::partition::{Backpressure, LeaderAppendError, LocalReplica, clock};
use crate::shard::ShardContext;
use crate::shard::upload_queue::UploadStream;

/// How much of a leader's log has been uploaded in its WAL epoch.
#[derive(Clone, Copy, Debug)]
pub struct WalEpochProgress {
    /// The first uploaded offset. It is above `recorded_start` if retention deleted records first, and below it if the
    /// leader uploads records again that the previous WAL epoch has lost (R17).
    pub start_offset: Offset,
    /// The start of the WAL epoch in the metadata.
    pub recorded_start: Offset,
    /// All records from `start_offset` up to this offset are in the bucket.
    pub durable_end: Offset,
    /// The next offset to enqueue.
    pub enqueued_end: Offset,
    /// The size of the ranges that are enqueued but not durable.
    bytes_in_flight: usize,
    /// The stream that the metadata names for the WAL epoch.
    stream_epoch: BrokerEpoch,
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
pub enum QueueSpace {
    Available,
    /// Uploading resumes when an object is durable, or at the next maintenance visit.
    Blocked,
}

/// Whether a WAL epoch is missing records that are no longer in memory.
#[must_use]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskBacklog {
    None,
    /// The caller must read the records and pass them to `Leader::try_enqueue`.
    Pending,
}

impl WalEpochProgress {
    /// Returns the progress after applying a partition record, which may open or close the WAL epoch.
    pub(super) fn reconcile(current: Option<Self>, record: &PartitionImage) -> Option<Self> {
        match (current, record.current_wal_epoch()) {
            (None, Some(opened)) => Some(Self {
                start_offset: opened.start,
                recorded_start: opened.start,
                durable_end: opened.start,
                enqueued_end: opened.start,
                bytes_in_flight: 0,
                stream_epoch: opened.stream_epoch,
                phase: if record.wal_ack == WalAck::Object { Phase::Open } else { Phase::CatchingUp },
            }),
            (Some(closed), None) => {
                (closed.durable_end < closed.enqueued_end).then_some(Self { phase: Phase::Closing, ..closed })
            }
            (Some(current), Some(open)) => {
                // The records below the oldest WAL epoch are no longer needed.
                let start_offset = current.start_offset.max(record.wal_epochs[0].start);
                Some(Self { start_offset, recorded_start: open.start, ..current })
            }
            (None, None) => None,
        }
    }

    /// Returns the progress of a new leader. Its uploads begin at `lost_from` if the bucket has lost records.
    pub(super) fn start(record: &PartitionImage, lost_from: Option<Offset>) -> Option<Self> {
        let opened = Self::reconcile(None, record)?;
        let Some(lost_from) = lost_from else { return Some(opened) };
        let from = lost_from.clamp(record.wal_epochs[0].start, opened.recorded_start);
        Some(Self { start_offset: from, durable_end: from, enqueued_end: from, ..opened })
    }

    /// Returns the offset below which records count as uploaded. Earlier WAL epochs cover those below the recorded
    /// start.
    fn uploaded_offset(self) -> Offset {
        self.durable_end.max(self.recorded_start)
    }

    /// Returns whether the WAL epoch in the metadata has yet to include the lost records that the leader uploads again.
    fn is_repairing(self) -> bool {
        self.start_offset < self.recorded_start
    }

    /// Returns the offset to which the start in the metadata must be lowered, once all records in between are durable.
    pub fn unrecorded_start(self) -> Option<Offset> {
        let is_uploaded = self.is_repairing() && self.durable_end >= self.recorded_start;
        is_uploaded.then_some(self.start_offset)
    }

    /// Returns whether newly appended records go to the sequenced stream.
    pub(super) fn takes_appends(self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Converging(_))
    }

    pub(super) fn is_catching_up(self) -> bool {
        self.phase == Phase::CatchingUp
    }

    fn is_open(self) -> bool {
        self.phase == Phase::Open
    }

    fn is_closing(self) -> bool {
        self.phase == Phase::Closing
    }

    /// Returns whether the next record to enqueue is only on disk, has been deleted, or may precede a gap.
    fn is_next_record_cold(self, log: &Log) -> bool {
        self.enqueued_end < log.local_log_start_offset().max(log.compacted_end()) || log.is_cold(self.enqueued_end)
    }

    /// Returns the next offset to enqueue if its records have to be read from disk.
    pub fn next_cold_offset(self, log: &Log) -> Option<Offset> {
        (!self.is_closing() && self.is_next_record_cold(log)).then_some(self.enqueued_end)
    }

    /// Restarts the uploads at `offset`, because retention has deleted the records below it. This is allowed only while
    /// nothing relies on the upload of those records and no range is in flight.
    fn skip_to(&mut self, offset: Offset) -> QueueSpace {
        if offset <= self.enqueued_end {
            return QueueSpace::Available;
        }
        let is_optional = self.is_catching_up() || offset <= self.recorded_start;
        if !is_optional || self.durable_end != self.enqueued_end {
            return QueueSpace::Blocked;
        }
        *self =
            Self { start_offset: offset.max(self.start_offset), durable_end: offset, enqueued_end: offset, ..*self };
        QueueSpace::Available
    }
}

impl LeaderWal {
    pub fn epoch(&self) -> Option<WalEpochProgress> {
        self.epoch
    }

    /// Returns where a record must be before acks=all is acknowledged. The partition record has the committed ack mode,
    /// and the topic config has the desired one.
    pub(in crate::partition) fn ack_rule(&self, record: &PartitionImage, config: &TopicConfig) -> AckRule {
        let Some(epoch) = self.epoch.filter(|epoch| epoch.takes_appends()) else { return AckRule::Replicas };
        let uploaded_offset = epoch.uploaded_offset();
        match (record.wal_ack, config.wal_ack) {
            (WalAck::Object, WalAck::Object) => AckRule::Objects { uploaded_offset },
            // A switch waits for the end of a takeover. Until then, the absent replica would count towards the minimum
            // ISR.
            (WalAck::Object, WalAck::Replica) if record.is_led_by_new_replica() => AckRule::Objects { uploaded_offset },
            (WalAck::Replica, _) if !epoch.is_open() => AckRule::Replicas,
            _ => AckRule::Both { uploaded_offset },
        }
    }

    /// Returns whether lost records are being uploaded again (R17).
    pub(in crate::partition) fn is_repairing(&self) -> bool {
        self.epoch.is_some_and(WalEpochProgress::is_repairing)
    }

    /// Returns the offset below which the bucket has the log, or `None` if acks=all does not wait for the bucket.
    pub(in crate::partition) fn uploaded_offset(&self, state: &LeaderState) -> Option<Offset> {
        let uploaded_offset = state.ack_rule().uploaded_offset()?;
        let repairing = self.epoch.filter(|epoch| epoch.is_repairing());
        Some(repairing.map_or(uploaded_offset, |epoch| epoch.start_offset))
    }

    /// Returns whether the broker has abandoned the stream of the WAL epoch, so that no more of it is uploaded (R31).
    pub(in crate::partition) fn is_stream_replaced(&self, replica: &LocalReplica) -> bool {
        let context = &replica.context;
        let current = || context.metadata.with_image(|image| image.stream_epoch(context.config.node_id));
        self.epoch.is_some_and(|epoch| Some(epoch.stream_epoch) < current())
    }

    /// Checks that the bucket can acknowledge another acks=all write.
    ///
    /// An unavailable bucket counts as too few replicas (R18). Waiting for it would fill the memory for requests and
    /// stop the topics that do not depend on the bucket.
    pub(in crate::partition) fn check_bucket_capacity(&self, context: &ShardContext) -> Result<(), LeaderAppendError> {
        let uploads = &context.uploads;
        let config = &context.config.wal;
        let bytes_in_flight = self.epoch.map_or(0, |epoch| epoch.bytes_in_flight);
        if uploads.bucket.has_capacity(bytes_in_flight, config.queue_bytes) {
            Ok(())
        } else if uploads.stalled_for(now()) >= config.fallback_after {
            let message = "The bucket that acknowledges writes to this topic is unavailable.";
            Err(LeaderAppendError::rejected(ErrorCode::NotEnoughReplicas, message))
        } else {
            Err(LeaderAppendError::Blocked(Backpressure::UploadQueue))
        }
    }

    /// Returns whether the ack mode is being switched, or the WAL epoch has records that are not in the bucket yet.
    pub(super) fn has_pending_object_ack_work(&self, state: &LeaderState, replica: &LocalReplica) -> bool {
        match replica.config().wal_ack {
            WalAck::Replica => self.epoch.is_some(),
            WalAck::Object => {
                let is_uploaded = |epoch: WalEpochProgress| {
                    epoch.durable_end >= replica.log.log_end_offset() && epoch.unrecorded_start().is_none()
                };
                state.ack_rule().waits_for_replicas()
                    || !self.epoch.is_some_and(|epoch| epoch.is_open() && is_uploaded(epoch))
            }
        }
    }

    /// Schedules an upload if the WAL epoch has records that could not be enqueued earlier.
    pub(in crate::partition) fn schedule_backlog(&mut self, replica: &LocalReplica) {
        let has_backlog =
            |epoch: WalEpochProgress| epoch.is_catching_up() || epoch.enqueued_end < replica.log.log_end_offset();
        if self.epoch.is_some_and(|epoch| !epoch.is_closing() && has_backlog(epoch)) {
            self.schedule_upload(replica);
        }
    }

    /// Moves between `CatchingUp` and `Converging`, depending on whether the next record is in memory.
    pub(super) fn catch_up_wal_epoch(&mut self, state: &mut LeaderState, replica: &LocalReplica) -> DiskBacklog {
        let Some(epoch) = &mut self.epoch else { return DiskBacklog::None };
        match epoch.phase {
            Phase::CatchingUp | Phase::Converging(_) if epoch.is_next_record_cold(&replica.log) => {
                epoch.phase = Phase::CatchingUp;
                return DiskBacklog::Pending;
            }
            Phase::CatchingUp => self.begin_converging(state, replica),
            Phase::Converging(_) | Phase::Open | Phase::Closing => {}
        }
        DiskBacklog::None
    }

    fn begin_converging(&mut self, state: &mut LeaderState, replica: &LocalReplica) {
        let Some(epoch) = &mut self.epoch else { return };
        let until = clock() + replica.context.config.wal.fallback_after;
        epoch.phase = Phase::Converging(UploadTarget { end: replica.log.log_end_offset(), deadline: until });
        self.maybe_finish_converging(state, replica);
    }

    /// Makes acks=all wait for the bucket too, once uploads keep up with the log. The bucket then soon has every
    /// acknowledged record and can take over from the replicas.
    fn maybe_finish_converging(&mut self, state: &mut LeaderState, replica: &LocalReplica) {
        let Some(epoch) = &mut self.epoch else { return };
        let Phase::Converging(target) = epoch.phase else { return };
        match target.check(&(epoch.durable_end..replica.log.log_end_offset()), clock()) {
            UploadTargetStatus::Pending => {}
            UploadTargetStatus::Expired => self.begin_converging(state, replica),
            UploadTargetStatus::CaughtUp => {
                epoch.phase = Phase::Open;
                let rule = AckRule::Both { uploaded_offset: epoch.durable_end };
                replica.advance_high_watermark(state.set_ack_rule(rule, clock()));
            }
        }
    }

    /// Stops waiting for a slow bucket during a switch of the ack mode, as long as replicas may still acknowledge
    /// alone. The WAL epoch then has to converge again (R19).
    pub(in crate::partition) fn maybe_bypass_slow_bucket(&mut self, state: &mut LeaderState, replica: &LocalReplica) {
        let is_awaited = |epoch: WalEpochProgress| epoch.is_open() && epoch.durable_end < replica.log.log_end_offset();
        if !self.epoch.is_some_and(is_awaited) || !self.upload.as_ref().is_some_and(UploadProgress::is_in_fallback) {
            return;
        }
        let may_bypass = replica.context.metadata.with_image(|image| {
            image.partition(&replica.key).is_some_and(|record| {
                record.leader_epoch == state.leader_epoch() && state.can_ack_without_bucket(record.wal_ack)
            })
        });
        if may_bypass {
            info!(
                topic = %replica.topic, partition = %replica.key.partition,
                "uploads are slow; acks=all waits only for replicas until they catch up"
            );
            replica.advance_high_watermark(state.set_ack_rule(AckRule::Replicas, clock()));
            self.begin_converging(state, replica);
        }
    }

    /// Enqueues the WAL epoch's missing records from memory, as far as the upload queue has space.
    pub(super) fn enqueue_sequenced(&mut self, state: &LeaderState, replica: &LocalReplica) -> DiskBacklog {
        let log = &replica.log;
        while let Some(epoch) = self.epoch.filter(|epoch| epoch.enqueued_end < log.log_end_offset()) {
            let Some(lease) = log.lease(epoch.enqueued_end, UPLOAD_RANGE_BYTES_MAX) else {
                return DiskBacklog::Pending;
            };
            if self.try_enqueue(state, replica, lease, replica.context.config.wal.queue_bytes) == QueueSpace::Blocked {
                break;
            }
        }
        DiskBacklog::None
    }

    /// Enqueues the next range, unless the broker would then have more than `queue_bytes` in flight.
    pub(in crate::partition) fn try_enqueue(
        &mut self,
        state: &LeaderState,
        replica: &LocalReplica,
        lease: LeasedBatches,
        queue_bytes: usize,
    ) -> QueueSpace {
        let Some(epoch) = self.epoch.as_mut().filter(|epoch| !epoch.is_closing()) else {
            return QueueSpace::Blocked;
        };
        assert!(
            lease.base == epoch.enqueued_end,
            "ranges of a WAL epoch must be contiguous: {} after {}",
            lease.base,
            epoch.enqueued_end
        );
        if !replica.context.uploads.bucket.try_reserve(lease.bytes.len(), epoch.bytes_in_flight, queue_bytes) {
            return QueueSpace::Blocked;
        }
        epoch.enqueued_end = lease.next;
        epoch.bytes_in_flight += lease.bytes.len();
        // Followers fall back to direct replication after the same delay as with best-effort uploads.
        if let Some(upload) = self.upload.as_mut().filter(|upload| upload.enqueued_end() < lease.next) {
            upload.on_enqueued(lease.next, clock());
        }
        replica.context.uploads.push_range(UploadStream::Sequenced, self.ready_range(state, replica, lease));
        QueueSpace::Available
    }

    /// Handles a slice that is durable together with everything before it in the sequenced stream.
    pub(super) fn on_sequenced_slice_durable(
        &mut self,
        state: &mut LeaderState,
        replica: &LocalReplica,
        slice: &IndexedSlice,
    ) {
        // A successor looks for the records only in the stream that the metadata names (R31).
        let is_in_stream = |epoch: &&mut WalEpochProgress| epoch.stream_epoch == slice.object.stream_epoch;
        let Some(epoch) = self.epoch.as_mut().filter(is_in_stream) else { return };
        assert!(
            slice.base == epoch.durable_end,
            "slices of a WAL epoch must be published without gaps: {} after {}",
            slice.base,
            epoch.durable_end
        );
        epoch.durable_end = epoch.durable_end.max(slice.next);
        let slice_bytes = slice.raw_length.into_usize();
        assert!(slice.next <= epoch.enqueued_end, "only enqueued records can become durable (R18)");
        assert!(slice_bytes <= epoch.bytes_in_flight, "a durable slice must have been counted as in flight");
        epoch.bytes_in_flight = epoch.bytes_in_flight.saturating_sub(slice_bytes);
        if epoch.is_closing() {
            self.epoch.take_if(|epoch| epoch.durable_end >= epoch.enqueued_end);
            return;
        }
        if state.ack_rule().uploaded_offset().is_some() {
            replica.advance_high_watermark(state.on_uploaded(epoch.uploaded_offset(), clock()));
        }
        self.maybe_finish_converging(state, replica);
        self.schedule_backlog(replica);
    }

    /// See [`WalEpochProgress::skip_to`].
    pub(in crate::partition) fn skip_deleted_records(&mut self, offset: Offset) -> QueueSpace {
        self.epoch.as_mut().map_or(QueueSpace::Available, |epoch| epoch.skip_to(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(phase: Phase, durable_end: i64, enqueued_end: i64) -> WalEpochProgress {
        WalEpochProgress {
            start_offset: Offset::ZERO,
            recorded_start: Offset::ZERO,
            durable_end: Offset::new(durable_end),
            enqueued_end: Offset::new(enqueued_end),
            bytes_in_flight: 0,
            stream_epoch: BrokerEpoch::ZERO,
            phase,
        }
    }

    #[test]
    fn deleted_records_are_skipped_only_while_nothing_relies_on_the_wal_epoch() {
        let offset = Offset::new(20);
        assert!(progress(Phase::Open, 10, 10).skip_to(offset) == QueueSpace::Blocked);
        assert!(progress(Phase::CatchingUp, 5, 10).skip_to(offset) == QueueSpace::Blocked, "a range is in flight");
        let mut idle = progress(Phase::CatchingUp, 10, 10);
        assert!(idle.skip_to(offset) == QueueSpace::Available);
        assert_eq!([idle.start_offset, idle.durable_end, idle.enqueued_end], [offset; 3]);
    }

    #[test]
    fn lost_records_are_recorded_once_they_are_uploaded_again_and_skipped_if_they_are_deleted() {
        let recorded_start = Offset::new(30);
        let mut epoch = WalEpochProgress { recorded_start, ..progress(Phase::Open, 0, 0) };
        assert_eq!((epoch.uploaded_offset(), epoch.unrecorded_start()), (recorded_start, None));
        assert!(epoch.skip_to(Offset::new(31)) == QueueSpace::Blocked);
        assert!(epoch.skip_to(Offset::new(20)) == QueueSpace::Available);
        assert_eq!(epoch.unrecorded_start(), None);
        epoch.durable_end = recorded_start;
        assert_eq!(epoch.unrecorded_start(), Some(Offset::new(20)));
    }
}
