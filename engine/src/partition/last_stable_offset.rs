//! Support for `read_committed`: the last stable offset, and the aborted transactions in a range of the local log.
//!
//! The log has no transaction index. A read without transactions inspects only batch headers. Otherwise the log is
//! scanned forward to the last marker of those transactions. Remote segments store their aborted transactions, so this
//! file never reads tiered storage.

use sakia_log::limits::SCAN_BYTES;
use sakia_log::{AtLeastOne, LogError, LogRead, ReaderKind};
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;
use sakia_remote::tiered::AbortedTxn;

use super::Partition;
use super::aborted_transactions::AbortedTransactionCollector;
use super::messages::{ConsumerReadResult, ReadStatus};

impl Partition {
    /// Returns the last stable offset for a given high watermark. No transaction is open below it, except one whose
    /// first records were deleted.
    pub(crate) fn last_stable_offset(&self, high_watermark: Offset) -> Offset {
        self.log
            .first_open_transaction()
            .map_or(high_watermark, |open| open.max(self.log.log_start_offset()).min(high_watermark))
    }

    /// Returns `records` with their aborted transactions, or no records if one of their markers is not committed yet.
    pub(super) async fn read_committed(
        &self,
        request_index: usize,
        records: LogRead,
    ) -> Result<ConsumerReadResult, LogError> {
        let mut transactions = AbortedTransactionCollector::new(records.next);
        records.bytes.iter().for_each(|buffer| transactions.add_batches(buffer));
        let Some(aborted) = self.find_aborted(transactions, records.next).await? else {
            return Ok(self.empty_result(request_index, ReadStatus::Complete));
        };
        let mut result = self.records_result(request_index, records);
        let to_wire = |txn: AbortedTxn| AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first };
        result.data.aborted_transactions = aborted.into_iter().map(to_wire).collect();
        Ok(result)
    }

    /// Scans from `offset` until all of `transactions` have ended, and returns those that were aborted. Returns `None`
    /// if a marker is not committed yet.
    ///
    /// # Errors
    /// Returns the log's error if a read fails.
    pub(crate) async fn find_aborted(
        &self,
        mut transactions: AbortedTransactionCollector,
        mut offset: Offset,
    ) -> Result<Option<Vec<AbortedTxn>>, LogError> {
        while transactions.has_open_transactions() {
            let below = self.readable_end();
            let records =
                self.log.read_cached(ReaderKind::Consumer, offset, below, SCAN_BYTES, AtLeastOne::Yes).await?;
            if records.is_empty() {
                return Ok(None);
            }
            records.bytes.iter().for_each(|buffer| transactions.add_batches(buffer));
            offset = records.next;
        }
        Ok(Some(transactions.into_aborted()))
    }
}
