//! Finds the aborted transactions that have records in an offset range, such as a segment or a fetch response.
//!
//! The caller supplies the batches of the range, and then later batches until every transaction has ended. The range
//! must lie below the last stable offset, so that all markers are in the log. This module performs no I/O.

use std::collections::BTreeMap;

use sakia_protocol::batch::{BatchRecords, StoredBatch, headers};
use sakia_protocol::ids::{Offset, ProducerId};
use sakia_remote::tiered::AbortedTxn;

/// The maximum size of the records of a transaction marker, which holds only a few integers.
const MARKER_BYTES_MAX: usize = 1 << 10;

/// Collects the aborted transactions of one offset range.
pub struct AbortedTransactionCollector {
    next: Offset,
    /// The first offset of each transaction whose marker has not been seen. A producer has at most one.
    open: BTreeMap<ProducerId, Offset>,
    aborted: Vec<AbortedTxn>,
}

impl AbortedTransactionCollector {
    /// Creates a collector for a range that ends before `next`.
    #[must_use]
    pub fn new(next: Offset) -> Self {
        Self { next, open: BTreeMap::new(), aborted: Vec::new() }
    }

    /// Processes whole batches, which must be supplied in log order.
    pub fn add_batches(&mut self, bytes: &[u8]) {
        for batch in headers(bytes) {
            let Some(producer) = batch.header.producer else { continue };
            let base = batch.header.base_offset;
            if batch.header.attributes.is_control() {
                if let Some(first) = self.open.remove(&producer.id).filter(|_| is_abort_marker(&batch)) {
                    self.aborted.push(AbortedTxn { producer_id: producer.id, first, marker: base });
                }
            } else if batch.header.attributes.is_transactional() && base < self.next {
                self.open.entry(producer.id).or_insert(base);
            }
        }
    }

    /// Returns whether a transaction of the range has not ended yet.
    #[must_use]
    pub fn has_open_transactions(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the aborted transactions in the order of their markers.
    #[must_use]
    pub fn into_aborted(self) -> Vec<AbortedTxn> {
        self.aborted
    }
}

/// Returns whether a marker aborts its transaction. Its key is a version (i16) and a type (i16), which is 0 for an
/// abort.
fn is_abort_marker(marker: &StoredBatch<'_>) -> bool {
    let records = BatchRecords::open(marker.bytes, MARKER_BYTES_MAX).ok();
    let first = records.as_ref().and_then(|records| records.iter().next()?.ok());
    first.and_then(|placed| placed.record.key).is_some_and(|key| key.get(2..4) == Some(&[0, 0]))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::{LeaderEpoch, ProducerEpoch};

    use super::*;

    fn batch(base: i64, producer: i64, marker: Option<i16>) -> Vec<u8> {
        let producer =
            BatchProducer { id: ProducerId::new(producer), epoch: ProducerEpoch::new(0), base_sequence: None };
        let builder = BatchBuilder::new(Compression::None).producer(producer).transactional();
        let mut builder = if marker.is_some() { builder.control() } else { builder };
        let key = [0, marker.unwrap_or(0)].map(i16::to_be_bytes).concat();
        builder.push(NewRecord { timestamp_ms: 5, key: Some(&key), value: None, headers: &[] });
        builder.build().place(Offset::new(base), LeaderEpoch::new(1), TimestampSource::FromRecords).to_bytes().to_vec()
    }

    const ABORT: Option<i16> = Some(0);
    const COMMIT: Option<i16> = Some(1);

    #[test]
    fn aborted_transactions_with_records_in_the_range_are_found_wherever_they_end() {
        let mut transactions = AbortedTransactionCollector::new(Offset::new(20));
        // Producer 1 aborts, producer 2 commits, and producer 3 has only its marker in the range.
        for (base, producer, marker) in [(10, 1, None), (11, 2, None), (12, 1, None), (13, 3, ABORT), (14, 2, COMMIT)] {
            transactions.add_batches(&batch(base, producer, marker));
        }
        transactions.add_batches(&[batch(15, 1, ABORT), batch(16, 1, None), batch(17, 2, None)].concat());
        assert!(transactions.has_open_transactions(), "two transactions continue after the range");
        transactions.add_batches(&[batch(20, 4, None), batch(21, 2, COMMIT), batch(22, 4, ABORT)].concat());
        assert!(transactions.has_open_transactions());
        transactions.add_batches(&batch(23, 1, ABORT));
        assert!(!transactions.has_open_transactions());
        let of = |one: AbortedTxn| (one.producer_id.get(), one.first.get(), one.marker.get());
        let aborted: Vec<_> = transactions.into_aborted().into_iter().map(of).collect();
        assert_eq!(aborted, [(1, 10, 15), (1, 16, 23)]);
    }
}
