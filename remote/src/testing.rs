//! Builders of ready ranges and WAL objects for tests.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::batch::{Compression, HEADER_LEN};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, TopicIdPartition, Uuid,
};

use crate::key::{KeySpace, StreamId};
use crate::wal::frozen::{FrozenObject, ObjectIdentity};
use crate::wal::object::SliceHeader;
use crate::wal::pack::{FrozenPlan, Packer, PackerConfig, ReadyRange};

pub fn key(topic: u8, partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid::from_bytes([topic; 16]), partition: PartitionIndex::new(partition) }
}

/// Returns the header of a slice of `key(1, 0)` that has a length of one byte.
pub fn slice_header(epoch: i32, base: i64, next: i64) -> SliceHeader {
    SliceHeader {
        key: key(1, 0),
        leader_epoch: LeaderEpoch::new(epoch),
        base: Offset::new(base),
        next: Offset::new(next),
        start: 0,
        end: 1,
        crc32c: 0,
        max_timestamp_ms: 0,
        log_start: Offset::ZERO,
        codec: Compression::None,
        raw_length: 1,
    }
}

/// Builds a range with one batch at leader epoch 4 and `body` bytes after the batch header. Its only follower is broker
/// 2.
pub fn range(key: TopicIdPartition, offsets: std::ops::Range<i64>, body: usize) -> ReadyRange {
    let records = i32::try_from(offsets.end - offsets.start).unwrap();
    let bytes = Bytes::from(batch(offsets.start, records, 4, body));
    ReadyRange {
        key,
        leader_epoch: LeaderEpoch::new(4),
        generation: 1,
        base: Offset::new(offsets.start),
        next: Offset::new(offsets.end),
        max_timestamp_ms: offsets.end,
        crc32c: crc32c::crc32c(&bytes),
        log_start: Offset::ZERO,
        compression: Compression::None,
        bytes,
        followers: [BrokerId::new(2)].into_iter().collect(),
        cross_zone_followers: None,
        shard: 0,
        offered_at: Duration::ZERO,
    }
}

pub fn followed_by(mut range: ReadyRange, brokers: &[i32]) -> ReadyRange {
    range.followers = brokers.iter().map(|broker| BrokerId::new(*broker)).collect();
    range
}

pub fn stream() -> StreamId {
    StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(77) }
}

pub fn space() -> KeySpace {
    KeySpace::new("prefix", "incarnation")
}

pub fn identity(sequence: u64) -> ObjectIdentity {
    let id = u8::try_from(sequence % 256).unwrap();
    ObjectIdentity {
        object_id: Uuid::from_bytes([id; 16]),
        bucket: 0,
        stream: stream(),
        sequence,
        created_at_ms: 1_700_000_000_000,
        metadata_index: MetadataIndex::new(9),
    }
}

pub fn plan(ranges: Vec<ReadyRange>) -> FrozenPlan {
    let mut packer = Packer::new(PackerConfig::default());
    for range in ranges {
        assert!(matches!(packer.offer(range, Duration::ZERO), crate::wal::pack::EnqueueResult::Accepted));
    }
    packer.freeze(Duration::from_secs(1), 1).expect("due")
}

pub fn object(sequence: u64, ranges: Vec<ReadyRange>) -> FrozenObject {
    FrozenObject::new(&space(), identity(sequence), plan(ranges))
}

/// Returns the whole object as one buffer, as it would be stored in the bucket.
pub fn joined(object: &FrozenObject) -> Bytes {
    object.put().parts.concat().into()
}

/// Builds a batch with a valid header, an invalid CRC and `body` bytes after the header.
pub fn batch(base: i64, records: i32, epoch: i32, body: usize) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_LEN + body];
    let length = i32::try_from(bytes.len() - 12).unwrap();
    bytes[0..8].copy_from_slice(&base.to_be_bytes());
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[12..16].copy_from_slice(&epoch.to_be_bytes());
    bytes[16] = 2;
    bytes[23..27].copy_from_slice(&(records - 1).to_be_bytes());
    for (at, byte) in bytes[HEADER_LEN..].iter_mut().enumerate() {
        *byte = u8::try_from((at + usize::try_from(base).unwrap()) % 251).unwrap();
    }
    bytes
}
