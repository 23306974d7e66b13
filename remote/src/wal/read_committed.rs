//! The isolation level `read_committed` for consumers that read the bucket directly. This module performs no I/O.
//!
//! WAL objects have no transaction index, so the reader learns the outcome of a transaction from its marker. It holds
//! back every batch from the first one of the oldest open transaction on. When the input ends at the high watermark,
//! the output therefore ends at the last stable offset.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{Offset, ProducerId};
use sakia_protocol::transaction::{TxnMarker, TxnResult};

/// The batches behind an open transaction have exceeded the filter's limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("over {bytes_max} bytes follow the open transaction at offset {first}; read this partition from a broker")]
pub struct TransactionTooLong {
    pub first: Offset,
    pub bytes_max: usize,
}

/// A batch that has not been passed on. A transaction is identified by its first offset.
#[derive(Clone, Debug)]
enum HeldBatch {
    Records { transaction: Option<Offset>, bytes: Bytes },
    Marker { transaction: Offset },
}

/// Removes markers and aborted records from the batches of one partition, and holds back those that are not stable.
#[derive(Clone, Debug)]
pub struct ReadCommittedFilter {
    open: BTreeMap<ProducerId, Offset>,
    /// The outcome of each transaction whose marker is in `held`.
    ended: BTreeMap<Offset, TxnResult>,
    held: VecDeque<HeldBatch>,
    held_bytes: usize,
    bytes_max: usize,
}

impl ReadCommittedFilter {
    /// Creates a filter that holds back at most about `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self { open: BTreeMap::new(), ended: BTreeMap::new(), held: VecDeque::new(), held_bytes: 0, bytes_max }
    }

    /// Adds the next whole batches of the partition, and passes each batch that has become visible to `emit`.
    ///
    /// # Errors
    /// [`TransactionTooLong`] if the batches that open transactions hold back exceed the filter's byte limit. All of
    /// `batches` have been added nevertheless.
    pub fn add_batches(&mut self, batches: &[u8], mut emit: impl FnMut(&[u8])) -> Result<(), TransactionTooLong> {
        for batch in headers(batches) {
            let attributes = batch.header.attributes;
            let producer = if attributes.is_transactional() { batch.header.producer } else { None };
            if attributes.is_control() {
                let Some(transaction) = producer.and_then(|producer| self.open.remove(&producer.id)) else { continue };
                // Compaction empties a marker only after it has removed the records of its transaction.
                let result = TxnMarker::from_batch(batch.bytes).map_or(TxnResult::Abort, |marker| marker.result);
                self.ended.insert(transaction, result);
                self.held.push_back(HeldBatch::Marker { transaction });
                self.release(&mut emit);
                continue;
            }
            let transaction =
                producer.map(|producer| *self.open.entry(producer.id).or_insert(batch.header.base_offset));
            if self.open.is_empty() {
                emit(batch.bytes);
                continue;
            }
            self.held_bytes += batch.bytes.len();
            // The copy keeps a small batch from retaining a whole object.
            self.held.push_back(HeldBatch::Records { transaction, bytes: Bytes::copy_from_slice(batch.bytes) });
        }
        if self.held_bytes > self.bytes_max {
            let first = *self.open.values().min().expect("only an open transaction holds batches back");
            return Err(TransactionTooLong { first, bytes_max: self.bytes_max });
        }
        Ok(())
    }

    /// Passes on or drops the batches before the first one of the oldest open transaction.
    fn release(&mut self, emit: &mut impl FnMut(&[u8])) {
        while let Some(front) = self.held.front() {
            match front {
                HeldBatch::Marker { transaction } => {
                    self.ended.remove(transaction);
                }
                HeldBatch::Records { transaction, bytes } => {
                    match transaction.map_or(Some(&TxnResult::Commit), |transaction| self.ended.get(&transaction)) {
                        None => return,
                        Some(TxnResult::Commit) => emit(bytes),
                        Some(TxnResult::Abort) => {}
                    }
                    self.held_bytes -= bytes.len();
                }
            }
            self.held.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, BatchHeader, BatchProducer, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::LeaderEpoch;
    use sakia_protocol::transaction::TxnProducer;
    use sakia_protocol::transaction::TxnResult::{Abort, Commit};

    use super::*;

    /// Builds a batch or a marker. Producer 0 is not transactional.
    fn batch(base: i64, id: i64, result: Option<TxnResult>) -> Bytes {
        let producer = TxnProducer::from_wire(id, 0).unwrap();
        let builder = BatchBuilder::new(Compression::None);
        let mut builder =
            builder.producer(BatchProducer { id: producer.id, epoch: producer.epoch, base_sequence: None });
        builder.push(NewRecord::default());
        let batch = match result {
            Some(result) => TxnMarker { producer, result, coordinator_epoch: 0 }.to_batch(0),
            None if id == 0 => builder.build(),
            None => builder.transactional().build(),
        };
        batch.place(Offset::new(base), LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes()
    }

    #[test]
    fn batches_become_visible_in_order_when_all_earlier_transactions_have_ended() {
        let steps: [(i64, Option<TxnResult>, &[i64]); 11] = [
            (0, None, &[0]),
            (3, Some(Abort), &[]),
            (1, None, &[]),
            (2, None, &[]),
            (0, None, &[]),
            (2, Some(Commit), &[]),
            (2, None, &[]),
            (1, Some(Abort), &[3, 4]),
            (1, None, &[]),
            (2, Some(Abort), &[]),
            (1, Some(Commit), &[8]),
        ];
        let mut filter = ReadCommittedFilter::new(1000);
        for (base, (id, result, expected)) in (0..).zip(steps) {
            let mut visible = Vec::new();
            let emit = |bytes: &[u8]| visible.push(BatchHeader::parse(bytes).unwrap().base_offset.get());
            filter.add_batches(&batch(base, id, result), emit).unwrap();
            assert_eq!(visible, expected, "after offset {base}");
        }
        assert!(filter.held.is_empty() && filter.ended.is_empty() && filter.held_bytes == 0);
    }

    #[test]
    fn long_open_transaction_exceeds_the_limit() {
        let batches = [batch(4, 1, None), batch(5, 0, None)].concat();
        let result = ReadCommittedFilter::new(100).add_batches(&batches, |_| panic!("nothing is stable"));
        assert_eq!(result, Err(TransactionTooLong { first: Offset::new(4), bytes_max: 100 }));
    }
}
