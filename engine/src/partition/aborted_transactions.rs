//! Which transactions with records in a segment, or in an answer to a consumer, were aborted. Pure.
//!
//! Path: the batches of a segment as they are copied, then those behind it until each of its transactions has ended → `Contents`.
//! A segment is copied once all of it lies below the last stable offset, so the markers stand in the log.

use std::collections::BTreeMap;

use sakia_protocol::batch::{BatchRecords, StoredBatch, headers};
use sakia_protocol::ids::{Offset, ProducerId};
use sakia_remote::tiered::Aborted;

/// A marker holds a few numbers.
const MARKER_BYTES_MAX: usize = 1 << 10;

/// Transactions of one segment.
pub struct Transactions {
    next: Offset,
    /// First offset in the segment of each whose marker was not met: one of a producer, and those are bounded.
    open: BTreeMap<ProducerId, Offset>,
    aborted: Vec<Aborted>,
}

impl Transactions {
    /// Of the segment that ends below `next`; no batch of it was taken.
    #[must_use]
    pub fn below(next: Offset) -> Self {
        Self { next, open: BTreeMap::new(), aborted: Vec::new() }
    }

    /// Takes whole batches, in the order of the log.
    pub fn take(&mut self, bytes: &[u8]) {
        for batch in headers(bytes) {
            let Some(producer) = batch.header.producer else { continue };
            let base = batch.header.base_offset;
            if batch.header.attributes.is_control() {
                if let Some(first) = self.open.remove(&producer.id).filter(|_| aborts(&batch)) {
                    self.aborted.push(Aborted { producer_id: producer.id, first, marker: base });
                }
            } else if batch.header.attributes.is_transactional() && base < self.next {
                self.open.entry(producer.id).or_insert(base);
            }
        }
    }

    /// Whether how one of them ended stands further on.
    #[must_use]
    pub fn are_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Those that were aborted, by their markers.
    #[must_use]
    pub fn into_aborted(self) -> Vec<Aborted> {
        self.aborted
    }
}

/// The key of a marker's record: version i16 · kind i16, 0 for an abort.
fn aborts(marker: &StoredBatch<'_>) -> bool {
    let records = BatchRecords::open(marker.bytes, MARKER_BYTES_MAX).ok();
    let first = records.as_ref().and_then(|records| records.iter().next()?.ok());
    first.and_then(|placed| placed.record.key).is_some_and(|key| key.get(2..4) == Some(&[0, 0]))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, BatchProducer, Compression, NewRecord, StampedTime};
    use sakia_protocol::ids::{LeaderEpoch, ProducerEpoch};

    use super::*;

    fn batch(base: i64, producer: i64, marker: Option<i16>) -> Vec<u8> {
        let producer =
            BatchProducer { id: ProducerId::new(producer), epoch: ProducerEpoch::new(0), base_sequence: None };
        let builder = BatchBuilder::new(Compression::None).producer(producer).transactional();
        let mut builder = if marker.is_some() { builder.control() } else { builder };
        let key = [0, marker.unwrap_or(0)].map(i16::to_be_bytes).concat();
        builder.push(NewRecord { timestamp_ms: 5, key: Some(&key), value: None, headers: &[] });
        builder.build().place(Offset::new(base), LeaderEpoch::new(1), StampedTime::FromRecords).to_bytes().to_vec()
    }

    const ABORT: Option<i16> = Some(0);
    const COMMIT: Option<i16> = Some(1);

    #[test]
    fn aborted_are_those_with_records_in_the_segment_wherever_they_end() {
        let mut transactions = Transactions::below(Offset::new(20));
        // Producer 1 had begun before the segment, or begins here; 2 commits; 3 has nothing here but its marker.
        for (base, producer, marker) in [(10, 1, None), (11, 2, None), (12, 1, None), (13, 3, ABORT), (14, 2, COMMIT)] {
            transactions.take(&batch(base, producer, marker));
        }
        transactions.take(&[batch(15, 1, ABORT), batch(16, 1, None), batch(17, 2, None)].concat());
        assert!(transactions.are_open(), "two go on behind the segment");
        transactions.take(&[batch(20, 4, None), batch(21, 2, COMMIT), batch(22, 4, ABORT)].concat());
        assert!(transactions.are_open());
        transactions.take(&batch(23, 1, ABORT));
        assert!(!transactions.are_open());
        let of = |one: Aborted| (one.producer_id.get(), one.first.get(), one.marker.get());
        let aborted: Vec<_> = transactions.into_aborted().into_iter().map(of).collect();
        assert_eq!(aborted, [(1, 10, 15), (1, 16, 23)]);
    }
}
