//! The leader's write path: append a produced batch, then wait until it may be acknowledged.

use sakia_io::{OneshotReceiver, wall_clock_ms};
use sakia_log::producers::ProducerError;
use sakia_log::{AppendError, LogError, TailFull};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::Offset;
use sakia_replication::AcksAllStatus;

use super::delayed::{AckCondition, WaitOutcome};
use super::leader::Leader;
use super::messages::{Acks, PartitionError, ProduceAck};
use super::{Partition, PartitionContext};

/// A batch that was appended but not yet acknowledged. Pass it to [`Partition::wait_for_acks`].
pub(crate) struct PendingAppend {
    info: ProduceAck,
    /// The offset after the batch.
    end_offset: Offset,
    acks: Acks,
    /// `None` if there is nothing to wait for.
    completion: Option<OneshotReceiver<WaitOutcome>>,
}

impl Leader {
    /// Returns the error with which a batch must be rejected before anything is appended.
    fn check_append(&self, acks: Acks, context: &PartitionContext) -> Result<(), ErrorCode> {
        if context.lifecycle.is_transferring_leadership() || self.state.is_draining() {
            // The successor is not known yet, so the producer has to refresh its metadata.
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        // R18: if the bucket acknowledges writes, a full upload queue counts as too few replicas.
        let is_upload_queue_full = || {
            self.state.ack_rule().uploaded_offset().is_some()
                && !context.uploads.bucket.has_capacity(self.bytes_awaiting_bucket(), context.config.wal.queue_bytes)
        };
        if acks == Acks::All && (!self.state.has_enough_replicas() || is_upload_queue_full()) {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        Ok(())
    }
}

impl Partition {
    /// Appends a batch to the log and schedules it for upload.
    ///
    /// # Errors
    /// Returns the error for the producer if this replica is not the leader, cannot satisfy `acks`, or the log rejects
    /// the batch. Nothing was appended in that case.
    pub(crate) fn append_as_leader(&self, batch: &CheckedBatch, acks: Acks) -> Result<PendingAppend, PartitionError> {
        let Some(mut leader) = self.leader_mut() else {
            let leader = self.context.metadata.leader_of(&self.key);
            return Err(PartitionError { current_leader: leader, ..PartitionError::code(self.not_leader_error()) });
        };
        leader.check_append(acks, &self.context).map_err(PartitionError::code)?;

        let append = || self.log.append_as_leader(batch, leader.state.leader_epoch(), wall_clock_ms());
        let appended = match append() {
            Err(AppendError::Busy(TailFull::Memory(_))) if self.context.tail_memory.reclaim() => append(),
            result => result,
        };
        let appended = appended.map_err(|error| to_partition_error(&error))?;
        self.metrics.bytes_in.add(u64::try_from(batch.len()).unwrap_or(u64::MAX));
        self.metrics.messages_in.add(u64::from(batch.header().record_count));
        leader.schedule_upload(self);

        let condition = match acks {
            Acks::None => None,
            Acks::Leader => Some(AckCondition::Written),
            Acks::All => Some(AckCondition::Committed),
        };
        Ok(PendingAppend {
            info: ProduceAck {
                base_offset: appended.base,
                log_append_time_ms: appended.log_append_time_ms,
                log_start_offset: self.log.log_start_offset(),
            },
            end_offset: appended.next,
            acks,
            completion: condition.and_then(|condition| self.watch_offset(condition, appended.next)),
        })
    }

    /// Waits until an appended batch may be acknowledged.
    ///
    /// # Errors
    /// Fails if the leadership ends first, or if the ISR has shrunk below `min.insync.replicas`. The batch may still be
    /// in the log.
    pub(crate) async fn wait_for_acks(&self, append: PendingAppend) -> Result<ProduceAck, PartitionError> {
        if let Some(completion) = append.completion
            && completion.await != Some(WaitOutcome::Reached)
        {
            return Err(PartitionError::code(self.not_leader_error()));
        }
        if append.acks == Acks::All
            && self
                .leader()
                .is_some_and(|leader| leader.state.acks_all(append.end_offset) == AcksAllStatus::NotEnoughReplicas)
        {
            return Err(PartitionError::code(ErrorCode::NotEnoughReplicasAfterAppend));
        }
        Ok(append.info)
    }

    /// Returns a future that completes when the whole log is committed, or `None` if it already is or if this replica
    /// is not the leader.
    pub(crate) fn watch_log_committed(&self) -> Option<OneshotReceiver<WaitOutcome>> {
        self.is_leader().then(|| self.watch_offset(AckCondition::Committed, self.log.log_end_offset())).flatten()
    }

    /// Returns a future that completes when `condition` holds below `offset`, or `None` if it already does.
    fn watch_offset(&self, condition: AckCondition, offset: Offset) -> Option<OneshotReceiver<WaitOutcome>> {
        let reached = match condition {
            AckCondition::Written => self.log.written_offset(),
            AckCondition::Committed => self.high_watermark.get(),
        };
        (reached < offset).then(|| self.delayed.borrow_mut().watch_offset(condition, offset))
    }

    /// Returns the error for a request that this replica cannot serve in its current role.
    pub(super) fn not_leader_error(&self) -> ErrorCode {
        if self.log.is_offline() { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }
}

fn to_partition_error(error: &AppendError) -> PartitionError {
    let code = match error {
        // The disk or the memory budget needs time to catch up. Every client retries on this code and knows that
        // nothing was appended, whereas librdkafka fails the batch on THROTTLING_QUOTA_EXCEEDED.
        AppendError::Busy(_) => ErrorCode::NotEnoughReplicas,
        AppendError::Producer(ProducerError::Fenced { .. }) => ErrorCode::InvalidProducerEpoch,
        AppendError::Producer(ProducerError::OutOfOrder { .. }) => ErrorCode::OutOfOrderSequenceNumber,
        AppendError::Producer(ProducerError::InsideTransaction { .. }) => ErrorCode::InvalidTxnState,
        AppendError::TooLarge { .. } => ErrorCode::RecordListTooLarge,
        AppendError::Log(LogError::Closed) => ErrorCode::NotLeaderOrFollower,
        AppendError::Log(_) => ErrorCode::KafkaStorageError,
    };
    PartitionError::with_message(code, error.to_string())
}
