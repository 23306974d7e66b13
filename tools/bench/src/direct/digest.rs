//! A digest of the records read from a partition, used to compare reads from brokers and from the bucket.
//!
//! Every batch is validated. The hash covers only batch headers, which include the offsets and the CRC of the records.

use bytes::Bytes;
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, ScanEnd, scan};
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::Offset;
use sakia_remote::wal::read_committed::ReadCommittedFilter;
use usize_cast::FromUsize;

use crate::error::BenchError;

/// The 64-bit FNV-1a offset basis.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// The most bytes of one partition that wait for the end of a transaction. At the limit, the read fails.
const UNSTABLE_BYTES_MAX: usize = 64 << 20;

/// The record count, byte count and hash of one or more partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RecordDigest {
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) hash: u64,
}

impl Default for RecordDigest {
    fn default() -> Self {
        Self { records: 0, bytes: 0, hash: FNV_OFFSET_BASIS }
    }
}

/// Computes the digest of the records of one partition that are visible at an isolation level.
pub(super) struct PartitionDigest {
    pub(super) digest: RecordDigest,
    filter: Option<ReadCommittedFilter>,
}

impl PartitionDigest {
    pub(super) fn new(isolation: Isolation) -> Self {
        let filter = (isolation == Isolation::ReadCommitted).then(|| ReadCommittedFilter::new(UNSTABLE_BYTES_MAX));
        Self { digest: RecordDigest::default(), filter }
    }

    /// Adds the batches that end after `from` and at or before `below`, and returns the offset after the last one.
    pub(super) fn add_batches(&mut self, batches: &Bytes, from: Offset, below: Offset) -> Result<Offset, BenchError> {
        let mut scanned = scan(batches);
        let mut next = from;
        for batch in scanned.by_ref() {
            let after = batch.header.next_offset();
            if after <= from {
                continue;
            }
            if after > below {
                return Ok(next);
            }
            next = after;
            match &mut self.filter {
                Some(filter) => filter
                    .add_batches(batch.bytes, |visible| self.digest.add_batch(visible))
                    .map_err(|error| BenchError::new(error.to_string()))?,
                None => self.digest.add_batch(batch.bytes),
            }
        }
        match scanned.finish() {
            // A fetch response may end with a partial batch.
            ScanEnd::Complete | ScanEnd::Torn { .. } => Ok(next),
            end => Err(BenchError::with_context(format!("after offset {next}"), end)),
        }
    }
}

impl RecordDigest {
    fn add_batch(&mut self, batch: &[u8]) {
        self.records += u64::from(BatchHeader::parse(batch).expect("the batch was validated").record_count);
        self.bytes += u64::from_usize(batch.len());
        self.mix(&batch[..HEADER_LEN]);
    }

    /// Combines two digests. The hash depends on the order, so callers combine partitions in partition order.
    pub(super) fn merge(mut self, other: &Self) -> Self {
        self.records += other.records;
        self.bytes += other.bytes;
        self.mix(&other.hash.to_be_bytes());
        self
    }

    fn mix(&mut self, bytes: &[u8]) {
        self.hash = bytes.iter().fold(self.hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME));
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
    use sakia_protocol::ids::LeaderEpoch;

    use super::*;

    /// Builds a log with one single-record batch per value.
    fn log(values: &[&str]) -> Bytes {
        let placed = (0..).zip(values).map(|(offset, value)| {
            let mut batch = BatchBuilder::new(Compression::None);
            batch.push(NewRecord { value: Some(value.as_bytes()), ..Default::default() });
            let time = TimestampSource::FromRecords;
            batch.build().place(Offset::new(offset), LeaderEpoch::new(1), time).to_bytes()
        });
        placed.collect::<Vec<_>>().concat().into()
    }

    fn content(batches: &[Bytes], below: i64) -> (RecordDigest, i64) {
        let mut content = PartitionDigest::new(Isolation::ReadUncommitted);
        let next = batches.iter().fold(Offset::ZERO, |next, bytes| {
            content.add_batches(bytes, next, Offset::new(below)).expect("batches are valid")
        });
        (content.digest, next.get())
    }

    #[test]
    fn digest_is_independent_of_fetch_boundaries() {
        let whole = log(&["a", "b", "c", "d"]);
        let one = whole.len() / 4;
        let parts = [whole.slice(..one * 2), whole.slice(one..one * 3), whole.slice(one * 2..)];
        let (read, next) = content(std::slice::from_ref(&whole), 3);
        assert_eq!((read.records, next), (3, 3));
        assert_eq!(content(&parts, 3), (read, 3));
        assert_ne!(content(&[log(&["a", "b", "x"])], 3).0.hash, read.hash);
    }

    #[test]
    fn corrupt_batch_is_rejected() {
        let mut bytes = log(&["a", "b"]).to_vec();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        assert!(
            PartitionDigest::new(Isolation::ReadUncommitted)
                .add_batches(&bytes.into(), Offset::ZERO, Offset::new(2))
                .is_err()
        );
    }
}
