//! What `read_committed` means in a log that holds transactions: where it is stable, and what of it was aborted.
//!
//! Path: a consumer's read of the disk (`read`), or the copy of a segment (`tiering`) → the batches behind it, up to the markers.
//! What is in the slow store alone has its aborted transactions beside it, so nothing here reads the store.
//! Cost: without transactions a look at each header; with them the log is read as far as the longest one reaches.

use sakia_log::limits::SCAN_BYTES;
use sakia_log::{AtLeastOne, LogError, LogRead};
use sakia_protocol::fetch_response::AbortedTransaction;
use sakia_protocol::ids::Offset;
use sakia_remote::tier::Aborted;

use super::Partition;
use super::aborted_transactions::Transactions;
use crate::partition::messages::ReadResult;

impl Partition {
    /// The last stable offset, where so much is committed: no transaction is open below it, but one whose first records were deleted.
    pub(crate) fn stable_below(&self, committed: Offset) -> Offset {
        self.log.first_open_transaction().map_or(committed, |open| open.max(self.log.start()).min(committed))
    }

    /// A row of batches with the aborted transactions among them; without any while the end of one is not committed.
    pub(crate) async fn committed_row(&self, row: usize, found: LogRead) -> Result<ReadResult, LogError> {
        let mut transactions = Transactions::below(found.next);
        found.bytes.iter().for_each(|piece| transactions.take(piece));
        let Some(aborted) = self.aborted(transactions, found.next).await? else { return Ok(self.empty_row(row)) };
        let listed = |one: Aborted| AbortedTransaction { producer_id: one.producer_id, first_offset: one.first };
        Ok(ReadResult { aborted: aborted.into_iter().map(listed).collect(), ..self.row_of(row, found) })
    }

    /// Reads on from `at` until each of these transactions has ended, and gives those that were aborted. `None`: the end of one is not
    /// committed yet.
    pub(crate) async fn aborted(
        &self,
        mut transactions: Transactions,
        mut at: Offset,
    ) -> Result<Option<Vec<Aborted>>, LogError> {
        while transactions.are_open() {
            let read = self.log.read(at, self.served_below(), SCAN_BYTES, AtLeastOne::Yes).await?;
            if read.is_empty() {
                return Ok(None);
            }
            read.bytes.iter().for_each(|piece| transactions.take(piece));
            at = read.next;
        }
        Ok(Some(transactions.into_aborted()))
    }
}
