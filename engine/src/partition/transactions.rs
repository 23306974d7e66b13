//! Transactions on a partition: the last stable offset, `read_committed` reads of the local log, and the leader's part
//! of verification (KIP-890). See docs/design/transactions.md.

use sakia_log::producers::ProducerError;
use sakia_log::{AppendOrigin, LogError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::CheckedBatch;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::transaction::{TransactionVersion, TxnProducer, VerificationGuard};

use super::Partition;
use super::append::producer_error_code;
use super::messages::ConsumerReadResult;
use super::remote_reader::ReadBounds;

impl Partition {
    /// Returns the last stable offset for this replica's high watermark.
    pub(crate) fn last_stable_offset(&self) -> Offset {
        self.log.last_stable_offset(self.high_watermark.get())
    }

    /// Returns the guard for the producer's next batch, or `None` if its transaction is already open in the log and
    /// needs no verification.
    ///
    /// # Errors
    /// Fails if this replica is not the leader or the producer is fenced.
    pub(crate) fn begin_verification(&self, producer: TxnProducer) -> Result<Option<VerificationGuard>, ErrorCode> {
        let leader_epoch = self.leader_epoch().ok_or_else(|| self.not_leader_error())?;
        let is_open = self.log.with_producers(|producers| producers.has_open_transaction(producer));
        let is_open = is_open.map_err(|error| producer_error_code(&error))?;
        Ok((!is_open).then(|| VerificationGuard { leader_epoch, log_end_offset: self.log.log_end_offset() }))
    }

    /// Checks a batch's transaction immediately before the leader appends the batch.
    pub(super) fn check_origin(
        &self,
        batch: &CheckedBatch,
        origin: AppendOrigin,
        leader_epoch: LeaderEpoch,
    ) -> Result<(), ProducerError> {
        match origin {
            AppendOrigin::Transactional { guard: None, version: TransactionVersion::V1 }
                if !self.context.metadata.broker_config().current().transactions.verification_enabled =>
            {
                Ok(())
            }
            _ => self.log.check_origin(batch, origin, leader_epoch),
        }
    }

    /// Reads records below the last stable offset from the local log, together with their aborted transactions.
    pub(super) async fn read_committed(
        &self,
        request_index: usize,
        bounds: ReadBounds,
    ) -> Result<ConsumerReadResult, LogError> {
        let ReadBounds { from, below, bytes_max, at_least_one } = bounds;
        let (records, aborted) = self.log.read_committed(from, below, bytes_max, at_least_one).await?;
        let mut result = self.records_result(request_index, bounds, records);
        let aborted =
            aborted.iter().map(|txn| AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first });
        result.data.aborted_transactions = aborted.collect();
        Ok(result)
    }
}
