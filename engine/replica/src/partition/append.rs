//! The reasons for which a leader does not append a batch, and their error codes.

use std::time::Duration;

use sakia_io::sleep;
use sakia_log::producers::ProducerError;
use sakia_log::{AppendError, Log, LogError, TailFull};
use sakia_protocol::api::error::ErrorCode;

use super::messages::PartitionError;

/// How often a blocked batch checks the upload queue. The queue is shared by all shards, so it is polled.
const UPLOAD_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The resource that a batch has to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backpressure {
    /// The memory for log tails is exhausted, or the disk is behind.
    Log,
    /// The bucket acknowledges the partition's writes, and its uploads are behind (R18).
    UploadQueue,
}

impl Backpressure {
    /// Waits until a blocked append to `log` is worth retrying. It may be blocked again.
    pub(crate) async fn wait(self, log: &Log) {
        match self {
            Self::Log => log.wait_for_space().await,
            Self::UploadQueue => sleep(UPLOAD_QUEUE_POLL_INTERVAL).await,
        }
    }
}

/// The reason that a leader did not append a batch.
#[derive(Debug)]
pub enum LeaderAppendError {
    /// The broker is overloaded. Try again after [`Backpressure::wait`].
    Blocked(Backpressure),
    /// The producer receives this error.
    Rejected(PartitionError),
}

impl LeaderAppendError {
    pub(super) fn rejected(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Rejected(PartitionError::with_message(code, message))
    }
}

impl From<ErrorCode> for LeaderAppendError {
    fn from(code: ErrorCode) -> Self {
        Self::Rejected(PartitionError::code(code))
    }
}

impl From<AppendError> for LeaderAppendError {
    fn from(error: AppendError) -> Self {
        let code = match &error {
            AppendError::Busy(TailFull::Memory(full)) if full.requested > full.budget => {
                let message = format!(
                    "The batch needs {} bytes of memory, but each shard has only {}. Raise memory.budget.bytes.",
                    full.requested, full.budget
                );
                return Self::rejected(ErrorCode::MessageTooLarge, message);
            }
            AppendError::Busy(_) => return Self::Blocked(Backpressure::Log),
            // Kafka sends no message with these errors.
            AppendError::Producer(reason) if !matches!(reason, ProducerError::TooManyTransactions) => {
                tracing::debug!(%reason, "rejected a batch because of its producer's state");
                return producer_error_code(reason).into();
            }
            AppendError::TooLarge { .. } => return ErrorCode::RecordListTooLarge.into(),
            AppendError::UnexpectedOffset { .. } => ErrorCode::OffsetOutOfRange,
            AppendError::Producer(reason) => producer_error_code(reason),
            AppendError::Log(LogError::Closed) => ErrorCode::NotLeaderOrFollower,
            AppendError::Log(_) => ErrorCode::KafkaStorageError,
        };
        Self::rejected(code, error.to_string())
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
