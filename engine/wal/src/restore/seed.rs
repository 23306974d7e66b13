//! The object from which the leader of a restored partition starts its log, unless WAL epochs locate its records. This
//! module performs no I/O.

use bytes::Bytes;
use sakia_protocol::batch::Compression;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, binary_struct};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, OffsetDelta, TopicIdPartition, Uuid};
use sakia_remote::key::{KeySpace, ObjectLocation, StreamId};
use sakia_remote::wal::object::SliceHeader;
use sakia_remote::wal::scan::LocatedSlice;

use crate::backup::format::{BackupObject, StoredRecord};

/// The initial contents of a restored log. It has at most one of `records`, `wal` and `backup`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Seed {
    pub(super) log_start: Offset,
    /// The offset at which the local log starts. The records from `log_start` up to it are in tiered storage.
    pub(super) local_start: Offset,
    /// The leader epochs of the records in tiered storage.
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
    /// A producer snapshot as of `local_start`, or nothing.
    pub(super) producers: Bytes,
    /// The records of an internal topic.
    pub(super) records: Vec<StoredRecord>,
    /// The records that follow `local_start` in a plain WAL stream.
    pub(super) wal: Option<WalSlices>,
    /// The backup of a compacted log.
    pub(super) backup: Option<SeedParts>,
}

/// The parts of the backup from which a compacted log is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SeedParts {
    /// Whether the objects are in tiered storage, and not in the first WAL bucket.
    pub(super) is_in_tiered_storage: bool,
    /// The offset at which the first part starts, which may be below the log start offset.
    pub(super) start: Offset,
    pub(super) end: Offset,
    /// The key and the length of each part, in offset order.
    pub(super) objects: Vec<(String, u64)>,
    /// The base offsets of the batches that are restored without their records, in ascending order.
    pub(super) aborted: Vec<Offset>,
}

/// The bucket and the name of a WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StreamAddress {
    pub(super) bucket: u8,
    pub(super) incarnation: Uuid,
    pub(super) broker: BrokerId,
    pub(super) stream_epoch: BrokerEpoch,
}

/// Contiguous slices of one leader epoch in a plain WAL stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct WalSlices {
    pub(super) stream: StreamAddress,
    pub(super) leader_epoch: LeaderEpoch,
    /// The slices in offset order. The list is never empty.
    pub(super) slices: Vec<SliceLocation>,
}

/// What a leader needs to download and verify a slice. The fields are those of its manifest entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SliceLocation {
    /// The sequence number of the object.
    pub(super) object: u64,
    /// The index of the slice in the manifest.
    pub(super) index: u32,
    pub(super) base: Offset,
    pub(super) next: Offset,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) crc32c: u32,
    pub(super) codec: u8,
    pub(super) raw_length: u32,
}

impl Seed {
    /// Returns a seed for a log without records that starts at `offset`.
    pub(super) fn starting_at(offset: Offset) -> Self {
        Self {
            log_start: offset,
            local_start: offset,
            epochs: Vec::new(),
            producers: Bytes::new(),
            records: Vec::new(),
            wal: None,
            backup: None,
        }
    }

    /// Returns the log end offset after the seed has been applied.
    pub(super) fn end(&self) -> Offset {
        if let Some(backup) = &self.backup {
            return backup.end;
        }
        let records = OffsetDelta::new(i64::try_from(self.records.len()).expect("the count is encoded as a u32"));
        let last_slice = self.wal.as_ref().and_then(|wal| wal.slices.last());
        last_slice.map_or_else(|| self.local_start.advance(records), |slice| slice.next)
    }
}

impl StreamAddress {
    pub(super) fn id(self) -> StreamId {
        StreamId { broker: self.broker, stream_epoch: self.stream_epoch }
    }
}

impl SliceLocation {
    pub(super) fn new(object: u64, index: u32, header: &SliceHeader) -> Self {
        let &SliceHeader { base, next, start, end, crc32c, codec, raw_length, .. } = header;
        Self { object, index, base, next, start, end, crc32c, codec: codec.bits(), raw_length }
    }
}

impl WalSlices {
    /// Returns the slices in the form in which the remote WAL reads them. `prefix` is the key prefix of the buckets.
    pub(super) fn locate(&self, prefix: &str, key: TopicIdPartition) -> Vec<LocatedSlice> {
        let space = KeySpace::new(prefix, &self.stream.incarnation.to_string());
        let locate = |slice: &SliceLocation| {
            let &SliceLocation { object, index, base, next, start, end, crc32c, codec, raw_length } = slice;
            let header = SliceHeader {
                key,
                leader_epoch: self.leader_epoch,
                base,
                next,
                start,
                end,
                crc32c,
                max_timestamp_ms: -1,
                log_start: Offset::ZERO,
                codec: Compression::from_bits(codec)?,
                raw_length,
            };
            let object = ObjectLocation { bucket: self.stream.bucket, key: space.wal_object(self.stream.id(), object) };
            Some(LocatedSlice { object, number: usize::try_from(index).ok()?, header })
        };
        self.slices.iter().map_while(locate).collect()
    }
}

impl BackupObject for Seed {
    const KIND: u8 = 4;
}

impl Binary for Seed {
    fn put(&self, out: &mut Vec<u8>) {
        self.log_start.put(out);
        self.local_start.put(out);
        self.epochs.put(out);
        self.producers.put(out);
        self.records.put(out);
        self.wal.put(out);
        self.backup.put(out);
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            log_start: input.read()?,
            local_start: input.read()?,
            epochs: input.read()?,
            producers: input.read()?,
            records: input.read()?,
            wal: input.read()?,
            // The seed of an early build ends here. The checksum of the object has ruled out a truncation.
            backup: if input.is_empty() { None } else { input.read()? },
        })
    }
}

binary_struct!(SeedParts { is_in_tiered_storage, start, end, objects, aborted });
binary_struct!(StreamAddress { bucket, incarnation, broker, stream_epoch });
binary_struct!(WalSlices { stream, leader_epoch, slices });
binary_struct!(SliceLocation { object, index, base, next, start, end, crc32c, codec, raw_length });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::format::tests::assert_format;

    #[test]
    fn seed_has_a_stable_format() {
        let base = Offset::new(20);
        let next = Offset::new(30);
        let slice =
            SliceLocation { object: 7, index: 1, base, next, start: 2, end: 3, crc32c: 4, codec: 3, raw_length: 5 };
        let stream = StreamAddress {
            bucket: 1,
            incarnation: Uuid::from_bytes([0xaa; 16]),
            broker: BrokerId::new(2),
            stream_epoch: BrokerEpoch::new(3),
        };
        let seed = Seed {
            log_start: Offset::new(10),
            local_start: base,
            epochs: vec![(LeaderEpoch::new(6), Offset::new(8))],
            producers: "p".into(),
            records: vec![StoredRecord { key: None, value: "v".into() }],
            wal: Some(WalSlices { stream, leader_epoch: LeaderEpoch::new(6), slices: vec![slice] }),
            backup: Some(SeedParts {
                is_in_tiered_storage: true,
                start: base,
                end: next,
                objects: vec![("k".to_owned(), 9)],
                aborted: vec![base],
            }),
        };
        assert_format(
            &seed,
            "53414b494142414b000104000000000000000a0000000000000014000000010000000600000000000000080000000170
             000000010000000001760101aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0000000200000000000000030000000600000001
             0000000000000007000000010000000000000014000000000000001e0000000000000002000000000000000300000004
             030000000501010000000000000014000000000000001e00000001000000016b00000000000000090000000100000000
             00000014d516783a",
        );
        let early = "53414b494142414b000104000000000000000a0000000000000014000000010000000600000000000000080000000170
             000000010000000001760101aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa0000000200000000000000030000000600000001
             0000000000000007000000010000000000000014000000000000001e0000000000000002000000000000000300000004
             0300000005849098ad";
        let digits: String = early.split_whitespace().collect();
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let early: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        assert_eq!(Seed::decode(&early), Ok(Seed { backup: None, ..seed }));
    }
}
