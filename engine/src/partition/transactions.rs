//! Transactions on a partition: the last stable offset, `read_committed` reads of the local log, and the leader's part
//! of verification (KIP-890). See docs/design/transactions.md.

use sakia_log::LogError;
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;

use super::Partition;
use super::messages::ConsumerReadResult;
use super::remote_reader::ReadBounds;

impl Partition {
    /// Returns the last stable offset for this replica's high watermark.
    pub(crate) fn last_stable_offset(&self) -> Offset {
        self.log.last_stable_offset(self.high_watermark.get())
    }

    /// Reads records below the last stable offset from the local log, together with their aborted transactions.
    pub(super) async fn read_committed(
        &self,
        request_index: usize,
        bounds: ReadBounds,
    ) -> Result<ConsumerReadResult, LogError> {
        let ReadBounds { from, below, bytes_max, at_least_one } = bounds;
        let (records, aborted) = self.log.read_committed(from, below, bytes_max, at_least_one).await?;
        let mut result = self.records_result(request_index, records);
        let aborted =
            aborted.iter().map(|txn| AbortedTransaction { producer_id: txn.producer_id, first_offset: txn.first });
        result.data.aborted_transactions = aborted.collect();
        Ok(result)
    }
}
