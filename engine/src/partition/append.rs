//! The leader's write path: append a produced batch, then wait until it may be acknowledged.

use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_io::{OneshotReceiver, now, oneshot, sleep};
use sakia_log::producers::ProducerError;
use sakia_log::{AppendError, AppendOrigin, LogError, TailFull};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::ids::Offset;
use sakia_replication::AcksAllStatus;

use super::ack_waiters::{AckListener, AckWaiter};
use super::delayed::AckCondition;
use super::leader::Leader;
use super::messages::{Acks, PartitionError, ProduceAck};
use super::{Partition, PartitionContext};

/// How often a blocked batch checks the upload queue. The queue is shared by all shards, so it is polled.
const UPLOAD_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The resource that a batch has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Backpressure {
    /// The memory for log tails is exhausted, or the disk is behind.
    Log,
    /// The bucket acknowledges the partition's writes, and its uploads are behind (R18).
    UploadQueue,
}

/// The reason that a leader did not append a batch.
#[derive(Debug)]
pub(crate) enum LeaderAppendError {
    /// The broker is overloaded. Try again after [`Partition::wait_for_space`].
    Blocked(Backpressure),
    /// The producer receives this error.
    Rejected(PartitionError),
}

impl From<ErrorCode> for LeaderAppendError {
    fn from(code: ErrorCode) -> Self {
        Self::Rejected(PartitionError::code(code))
    }
}

impl Leader {
    /// Checks whether the leader may append a batch now.
    fn check_append(&self, acks: Acks, context: &PartitionContext) -> Result<(), LeaderAppendError> {
        if context.lifecycle.is_transferring_leadership() || self.state.is_draining() {
            // The successor is not known yet, so the producer has to refresh its metadata.
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        if acks != Acks::All {
            return Ok(());
        }
        if !self.state.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas.into());
        }
        let (uploads, config) = (&context.uploads, &context.config.wal);
        if self.state.ack_rule().uploaded_offset().is_some()
            && !uploads.bucket.has_capacity(self.bytes_awaiting_bucket(), config.queue_bytes)
        {
            // R18: an unavailable bucket counts as too few replicas. Waiting for it would fill the memory for requests
            // and stop the topics that do not depend on the bucket.
            return Err(if uploads.stalled_for(now()) >= config.fallback_after {
                let message = "The bucket that acknowledges writes to this topic is unavailable.";
                LeaderAppendError::Rejected(PartitionError::with_message(ErrorCode::NotEnoughReplicas, message))
            } else {
                LeaderAppendError::Blocked(Backpressure::UploadQueue)
            });
        }
        Ok(())
    }
}

impl Partition {
    /// Appends a batch to the log and schedules it for upload. `now_ms` is the wall clock time.
    ///
    /// The producer must not receive the result before [`Self::notify_when_acknowledged`] allows it.
    ///
    /// # Errors
    /// Fails if this replica is not the leader, cannot satisfy `acks` or has no space for the batch, or if the log
    /// rejects the batch. Nothing was appended in that case.
    pub(crate) fn append_as_leader(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        acks: Acks,
        now_ms: i64,
    ) -> Result<ProduceAck, LeaderAppendError> {
        let Some(mut leader) = self.leader_mut() else {
            let current_leader = self.context.metadata.leader_of(&self.key);
            let error = PartitionError { current_leader, ..PartitionError::code(self.not_leader_error()) };
            return Err(LeaderAppendError::Rejected(error));
        };
        leader.check_append(acks, &self.context)?;
        if self.is_out_of_disk_space() {
            let message = "The log directory is full. Writes resume when space is available.";
            return Err(LeaderAppendError::Rejected(PartitionError::with_message(
                ErrorCode::KafkaStorageError,
                message,
            )));
        }

        self.check_origin(batch, origin, leader.state.leader_epoch()).map_err(AppendError::Producer)?;
        let appended = self.log.append_as_leader(batch, leader.state.leader_epoch(), now_ms)?;
        self.metrics.bytes_in.add(u64::try_from(batch.len()).unwrap_or(u64::MAX));
        self.add_work(batch.len());
        self.metrics.messages_in.add(u64::from(batch.header().record_count));
        leader.schedule_upload(self);
        Ok(ProduceAck {
            base_offset: appended.base,
            end_offset: appended.next,
            log_append_time_ms: appended.log_append_time_ms,
            log_start_offset: self.log.log_start_offset(),
        })
    }

    /// Returns whether appends have to stop because the log directory is full. Internal topics continue in the reserved
    /// space, because consumer groups and tiered storage depend on them.
    pub(super) fn is_out_of_disk_space(&self) -> bool {
        self.log_dir.state().full.is_raised() && !is_internal(&self.topic)
    }

    /// Waits until an append that was blocked by `cause` is worth retrying. It may be blocked again.
    pub(crate) async fn wait_for_space(&self, cause: Backpressure) {
        match cause {
            Backpressure::Log => self.log.wait_for_space().await,
            Backpressure::UploadQueue => sleep(UPLOAD_QUEUE_POLL_INTERVAL).await,
        }
    }

    /// Reports the outcome of a batch that was just appended to `listener`, once `acks` is satisfied or the leadership
    /// has ended. `index` identifies the batch to the listener.
    pub(crate) fn notify_when_acknowledged(
        &self,
        ack: ProduceAck,
        acks: Acks,
        listener: Rc<dyn AckListener>,
        index: usize,
    ) {
        let condition = match acks {
            Acks::None => None,
            Acks::Leader => Some(AckCondition::Written),
            Acks::All => Some(AckCondition::Committed),
        };
        match condition.filter(|condition| !self.has_reached(*condition, ack.end_offset)) {
            Some(condition) => {
                let waiter = AckWaiter::Batch { listener, index, ack };
                self.delayed.borrow_mut().watch_offset(condition, ack.end_offset, waiter);
            }
            None => listener.on_outcome(index, Ok(ack)),
        }
    }

    /// Returns whether this replica is a leader whose own write commits a record, without followers or the bucket.
    pub(crate) fn commits_locally(&self) -> bool {
        self.leader().is_some_and(|leader| {
            leader.state.followers().is_empty() && leader.state.ack_rule().uploaded_offset().is_none()
        })
    }

    /// Returns whether the ISR has shrunk below `min.insync.replicas` since a batch was committed.
    pub(crate) fn has_too_few_replicas_for(&self, ack: &ProduceAck) -> bool {
        self.leader().is_some_and(|leader| leader.state.acks_all(ack.end_offset) == AcksAllStatus::NotEnoughReplicas)
    }

    /// Returns a future that completes when the whole log is committed or the leadership ends. Returns `None` if the
    /// log is already committed or this replica is not the leader.
    pub(crate) fn watch_log_committed(&self) -> Option<OneshotReceiver<()>> {
        let end = self.log.log_end_offset();
        (self.is_leader() && !self.has_reached(AckCondition::Committed, end)).then(|| {
            let (sender, receiver) = oneshot();
            self.delayed.borrow_mut().watch_offset(AckCondition::Committed, end, AckWaiter::Task(sender));
            receiver
        })
    }

    /// Returns whether `condition` holds for all records below `offset`.
    fn has_reached(&self, condition: AckCondition, offset: Offset) -> bool {
        match condition {
            AckCondition::Written => self.log.written_offset() >= offset,
            AckCondition::Committed => self.high_watermark.get() >= offset,
        }
    }

    /// Returns the error for a request that this replica cannot serve in its current role.
    pub(super) fn not_leader_error(&self) -> ErrorCode {
        if self.log.is_offline() { ErrorCode::KafkaStorageError } else { ErrorCode::NotLeaderOrFollower }
    }
}

impl From<AppendError> for LeaderAppendError {
    fn from(error: AppendError) -> Self {
        let code = match &error {
            AppendError::Busy(TailFull::Memory(full)) if full.requested > full.budget => {
                let message = format!(
                    "The batch needs {} bytes of memory, but each shard has only {} bytes of memory.tail.bytes.",
                    full.requested, full.budget
                );
                return Self::Rejected(PartitionError::with_message(ErrorCode::MessageTooLarge, message));
            }
            AppendError::Busy(_) => return Self::Blocked(Backpressure::Log),
            // Kafka sends no message with these errors.
            AppendError::Producer(reason) if !matches!(reason, ProducerError::TooManyTransactions) => {
                tracing::debug!(%reason, "rejected a batch because of its producer's state");
                return producer_error_code(reason).into();
            }
            AppendError::TooLarge { .. } => return ErrorCode::RecordListTooLarge.into(),
            AppendError::Producer(reason) => producer_error_code(reason),
            AppendError::Log(LogError::Closed) => ErrorCode::NotLeaderOrFollower,
            AppendError::Log(_) => ErrorCode::KafkaStorageError,
        };
        Self::Rejected(PartitionError::with_message(code, error.to_string()))
    }
}

pub(super) fn producer_error_code(error: &ProducerError) -> ErrorCode {
    match error {
        ProducerError::Fenced { .. } => ErrorCode::InvalidProducerEpoch,
        ProducerError::OutOfOrder { .. } => ErrorCode::OutOfOrderSequenceNumber,
        ProducerError::InsideTransaction { .. } | ProducerError::NotInTransaction => ErrorCode::InvalidTxnState,
        ProducerError::CoordinatorFenced { .. } => ErrorCode::TransactionCoordinatorFenced,
        ProducerError::TooManyTransactions => ErrorCode::ThrottlingQuotaExceeded,
    }
}
