//! Fixtures for the tests of WAL recovery and garbage collection.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_io::sim::World;
use sakia_metadata::image::WalEpoch;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, TopicIdPartition, Uuid,
};
use sakia_remote::FrozenObject;
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::wal::frozen::ObjectIdentity;
use sakia_remote::wal::pack::{BrokerSet, EnqueueResult, Packer, PackerConfig, ReadyRange};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::shard::bucket_state::BucketState;
use sakia_store::SimulatedBucket;

use crate::combiner::bucket::Bucket;

/// Runs `test` on a simulated machine with an empty bucket, for at most `limit` of virtual time.
pub fn run_with_bucket(limit: Duration, test: impl AsyncFnOnce(SimulatedBucket) + 'static) {
    let world = World::new(1);
    let running = async move { test(SimulatedBucket::new(1)).await };
    world.block_on(&world.machine("one"), limit, running).expect("the test finishes in time");
}

/// Returns a range that contains one record at offset `base`.
pub fn range_at(base: Offset) -> ReadyRange {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.push(NewRecord { timestamp_ms: 5, key: None, value: Some(b"value"), headers: &[] });
    let epoch = LeaderEpoch::new(1);
    let bytes = batch.build().place(base, epoch, TimestampSource::FromRecords).to_bytes();
    ReadyRange {
        key: TopicIdPartition { topic_id: Uuid::from_bytes([1; 16]), partition: PartitionIndex::new(0) },
        leader_epoch: epoch,
        generation: 1,
        base,
        next: base.next(),
        max_timestamp_ms: 5,
        crc32c: crc32c::crc32c(&bytes),
        log_start: Offset::ZERO,
        bytes,
        compression: Compression::None,
        followers: BrokerSet::new(),
        cross_zone_followers: None,
        shard: 0,
        offered_at: Duration::ZERO,
    }
}

/// Returns an object with sequence number 7 and one record, and the bytes of its only slice.
pub fn object() -> (FrozenObject, Bytes) {
    object_at(7, Offset::ZERO)
}

/// Like [`object`], but with the given sequence number and record offset.
pub fn object_at(sequence: u64, base: Offset) -> (FrozenObject, Bytes) {
    let range = range_at(base);
    let bytes = range.bytes.clone();
    let mut packer = Packer::new(PackerConfig::default());
    assert!(matches!(packer.offer(range, Duration::ZERO), EnqueueResult::Accepted));
    let identity = ObjectIdentity {
        object_id: Uuid::from_bytes([2; 16]),
        bucket: 0,
        stream: StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(1) },
        sequence,
        created_at_ms: 0,
        metadata_index: MetadataIndex::ZERO,
    };
    let plan = packer.freeze(Duration::from_secs(1), 1).expect("the range is due");
    (FrozenObject::new(&KeySpace::new("p", "i"), identity, plan), bytes)
}

/// Returns an open WAL epoch in the first stream of broker 1.
pub fn wal_epoch(leader_epoch: i32, start: i64) -> WalEpoch {
    WalEpoch {
        bucket: 0,
        broker: BrokerId::new(1),
        stream_epoch: BrokerEpoch::new(1),
        incarnation: Uuid::ZERO,
        first_object: 0,
        leader_epoch: LeaderEpoch::new(leader_epoch),
        start: Offset::new(start),
        end: None,
    }
}

pub fn broker_config() -> BrokerConfig {
    let pairs = [
        ("node.id", "1"),
        ("log.dirs", "/data"),
        ("controller.quorum.voters", "3@127.0.0.1:9093"),
        ("listeners", "PLAINTEXT://127.0.0.1:9092"),
    ];
    let texts: BTreeMap<String, String> = pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
    BrokerConfig::from_properties(&texts).expect("valid").0
}

/// Returns a client that uses the simulated bucket as bucket 0.
pub fn connect(bucket: &SimulatedBucket) -> Rc<Bucket> {
    Rc::new(Bucket::new(0, &bucket.client("one"), StoreHandle::owned(), &broker_config(), BucketState::default()))
}
