//! The types that the transaction coordinator and partition leaders exchange, and the format of transaction markers.

use crate::batch::{BatchBuilder, BatchProducer, BatchRecords, CheckedBatch, Compression, NewRecord};
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

/// The version of a marker's key and value.
const MARKER_VERSION: i16 = 0;

/// The maximum size of the records of a marker, which holds only a few integers.
const MARKER_BYTES_MAX: usize = 1 << 10;

/// One instance of a transactional producer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TxnProducer {
    pub id: ProducerId,
    /// The producer epoch. A higher epoch fences all lower ones.
    pub epoch: ProducerEpoch,
}

impl TxnProducer {
    /// Converts the fields of a request. Returns `None` if either is negative.
    pub fn from_wire(id: i64, epoch: i16) -> Option<Self> {
        Some(Self { id: ProducerId::from_wire(id)?, epoch: ProducerEpoch::from_wire(epoch)? })
    }
}

/// The outcome of a transaction. The discriminant is the type in the key of its markers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnResult {
    /// Consumers with `read_committed` skip the transaction's records.
    Abort = 0,
    /// The transaction's records are visible to all consumers.
    Commit = 1,
}

impl TxnResult {
    /// Converts the flag in EndTxn and WriteTxnMarkers requests.
    pub fn from_committed(is_committed: bool) -> Self {
        if is_committed { Self::Commit } else { Self::Abort }
    }
}

/// The version of the transaction protocol (KIP-890). A client selects it with the versions of its requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionVersion {
    /// The client adds partitions explicitly and keeps its epoch across transactions.
    V1,
    /// Partition leaders add their partitions, and the end of every transaction bumps the producer epoch.
    V2,
}

/// The state of a partition before its leader asked the coordinator whether a transaction includes the partition.
///
/// The transaction can end while the response is in flight. The leader therefore rejects the first batch of the
/// transaction if the leader has changed or the producer has a marker at or after `log_end_offset`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VerificationGuard {
    /// The epoch since which the leader has led without interruption.
    pub leader_epoch: LeaderEpoch,
    pub log_end_offset: Offset,
}

/// The control record that ends a transaction on one partition.
///
/// A marker is the only record of a transactional control batch, whose header holds the producer:
/// ```text
/// key     version i16 · type i16 (0 abort, 1 commit)
/// value   version i16 · coordinator epoch i32
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TxnMarker {
    /// The producer. With [`TransactionVersion::V2`], its epoch is one above that of the transaction's records.
    pub producer: TxnProducer,
    pub result: TxnResult,
    /// The leader epoch of the coordinator's partition, which fences earlier coordinators. It can be -1 if an operator
    /// aborts the transaction.
    pub coordinator_epoch: i32,
}

impl TxnMarker {
    /// Builds the control batch.
    pub fn to_batch(&self, timestamp_ms: i64) -> CheckedBatch {
        let producer = BatchProducer { id: self.producer.id, epoch: self.producer.epoch, base_sequence: None };
        let key = [MARKER_VERSION.to_be_bytes(), (self.result as i16).to_be_bytes()].concat();
        let value = [&MARKER_VERSION.to_be_bytes()[..], &self.coordinator_epoch.to_be_bytes()].concat();
        let mut builder = BatchBuilder::new(Compression::None).producer(producer).transactional().control();
        builder.push(NewRecord { timestamp_ms, key: Some(&key), value: Some(&value), headers: &[] });
        builder.build()
    }

    /// Reads the marker of the batch at the start of `bytes`.
    ///
    /// Returns `None` if the batch is not a well-formed marker, or if compaction has removed its record.
    pub fn from_batch(bytes: &[u8]) -> Option<Self> {
        let records = BatchRecords::open(bytes, MARKER_BYTES_MAX).ok()?;
        if !records.header().attributes.is_control() {
            return None;
        }
        let producer = records.header().producer?;
        let record = records.iter().next()?.ok()?.record;
        let result = match record.key?.get(2..4)? {
            [0, 0] => TxnResult::Abort,
            [0, 1] => TxnResult::Commit,
            _ => return None,
        };
        let coordinator_epoch = i32::from_be_bytes(record.value?.get(2..6)?.try_into().ok()?);
        Some(Self { producer: TxnProducer { id: producer.id, epoch: producer.epoch }, result, coordinator_epoch })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::batch::{HEADER_LEN, TimestampSource};

    fn stored(batch: &CheckedBatch) -> Bytes {
        batch.place(Offset::new(7), LeaderEpoch::new(1), TimestampSource::FromRecords).to_bytes()
    }

    #[test]
    fn marker_has_kafkas_layout_and_round_trips() {
        for (result, type_byte) in [(TxnResult::Abort, 0), (TxnResult::Commit, 1)] {
            let marker = TxnMarker { producer: TxnProducer::from_wire(9, 2).unwrap(), result, coordinator_epoch: 5 };
            let bytes = stored(&marker.to_batch(1000));
            assert_eq!(bytes[HEADER_LEN..], [32, 0, 0, 0, 8, 0, 0, 0, type_byte, 12, 0, 0, 0, 0, 0, 5, 0]);
            assert_eq!(TxnMarker::from_batch(&bytes), Some(marker));
        }
    }

    #[test]
    fn data_record_that_looks_like_a_marker_is_not_one() {
        let producer = BatchProducer { id: ProducerId::new(9), epoch: ProducerEpoch::new(2), base_sequence: Some(0) };
        let mut builder = BatchBuilder::new(Compression::None).producer(producer).transactional();
        builder.push(NewRecord { timestamp_ms: 0, key: Some(&[0, 0, 0, 1]), value: Some(&[0; 6]), headers: &[] });
        assert_eq!(TxnMarker::from_batch(&stored(&builder.build())), None);
    }
}
