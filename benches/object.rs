//! Benchmarks building a WAL object of 100 slices, parsing its header and manifest in place, and compressing a slice.

use std::fmt;
use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource, compress, crc, decompress};
use sakia_protocol::ids::{
    BrokerEpoch, BrokerId, LeaderEpoch, MetadataIndex, Offset, PartitionIndex, TopicIdPartition, Uuid,
};
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::wal::frozen::{FrozenObject, ObjectIdentity};
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::pack::{EnqueueResult, Packer, PackerConfig, ReadyRange};

const SLICES: i32 = 100;
/// The number of consecutive batches of one busy partition that are merged into one slice.
const ADJACENT_RANGES: i64 = 32;

fn main() {
    divan::main();
}

#[divan::bench]
fn pack_100_partitions(bencher: Bencher) {
    bench_packing(bencher, &one_range_per_partition(), usize::try_from(SLICES).expect("should fit in usize"));
}

#[divan::bench]
fn pack_32_adjacent_ranges(bencher: Bencher) {
    let ranges: Vec<ReadyRange> = (0..ADJACENT_RANGES).map(|number| range(0, number, 16 << 10)).collect();
    bench_packing(bencher, &ranges, 1);
}

#[divan::bench]
fn build_put_request(bencher: Bencher) {
    let object = freeze(&key_space(), &one_range_per_partition());
    bencher.bench_local(|| drop(black_box(object.put())));
}

#[divan::bench]
fn validate_manifest(bencher: Bencher) {
    let head = freeze(&key_space(), &one_range_per_partition()).head().clone();
    bencher.counter(BytesCount::new(head.len())).bench_local(|| {
        black_box(read_head(black_box(&head))).expect("valid manifest");
    });
}

#[divan::bench]
fn validate_manifest_and_iterate(bencher: Bencher) {
    let head = freeze(&key_space(), &one_range_per_partition()).head().clone();
    bencher.counter(ItemsCount::new(SLICES.unsigned_abs())).bench_local(|| {
        let view = read_head(black_box(&head)).expect("valid manifest");
        view.slices().map(|slice| slice.end - slice.start).sum::<u64>()
    });
}

#[divan::bench(args = codecs())]
fn compress_slice(bencher: Bencher, codec: &Codec) {
    let raw = json_events();
    bencher.counter(BytesCount::new(raw.len())).bench_local(|| compress(codec.compression, black_box(&raw)));
}

#[divan::bench(args = codecs())]
fn decompress_slice(bencher: Bencher, codec: &Codec) {
    let raw = json_events();
    let stored = compress(codec.compression, &raw);
    bencher
        .counter(BytesCount::new(raw.len()))
        .bench_local(|| decompress(codec.compression, black_box(&stored), raw.len()).expect("valid compressed data"));
}

/// A codec whose name in the results includes the size to which it compresses [`json_events`].
struct Codec {
    compression: Compression,
    size_percent: usize,
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}% of the size)", self.compression.name(), self.size_percent)
    }
}

fn codecs() -> [Codec; 2] {
    let raw = json_events();
    [Compression::Lz4, Compression::Zstd]
        .map(|compression| Codec { compression, size_percent: compress(compression, &raw).len() * 100 / raw.len() })
}

/// Returns a batch with about 1 MiB of uncompressed JSON events.
fn json_events() -> Bytes {
    let mut batch = BatchBuilder::new(Compression::None);
    let mut number = 1_u64;
    for _ in 0..8000 {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let user = number >> 44;
        let item = number >> 50;
        let price = number % 9973;
        let event = format!(
            r#"{{"user":{user},"event":"page_view","item":"/shop/item/{item}","price":{price},"session":"{number:016x}"}}"#
        );
        batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(event.as_bytes()), ..Default::default() });
    }
    batch.build().bytes().clone()
}

/// Packs `ranges` into an object, which must have `slices` slices. The items are the ranges.
fn bench_packing(bencher: Bencher, ranges: &[ReadyRange], slices: usize) {
    let space = key_space();
    assert_eq!(freeze(&space, ranges).slices().len(), slices, "only adjacent ranges must be merged");
    bencher.counter(ItemsCount::new(ranges.len())).bench_local(|| drop(black_box(freeze(&space, ranges))));
}

fn key_space() -> KeySpace {
    KeySpace::new("bench", "incarnation")
}

fn one_range_per_partition() -> Vec<ReadyRange> {
    (0..SLICES).map(|number| range(number, 0, 5 << 10)).collect()
}

fn freeze(space: &KeySpace, ranges: &[ReadyRange]) -> FrozenObject {
    let mut packer = Packer::new(PackerConfig::default());
    for range in ranges {
        assert!(
            matches!(packer.offer(range.clone(), Duration::ZERO), EnqueueResult::Accepted),
            "the packer must accept the range"
        );
    }
    let plan = packer.freeze(Duration::from_secs(1), 1).expect("an object must be ready");
    let identity = ObjectIdentity {
        object_id: Uuid::from_bytes([9; 16]),
        bucket: 0,
        stream: StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(7) },
        sequence: 1,
        created_at_ms: 1_000_000,
        metadata_index: MetadataIndex::new(5),
    };
    FrozenObject::new(space, identity, plan)
}

/// Returns a range that contains one batch with one record.
fn range(partition: i32, base: i64, value_bytes: usize) -> ReadyRange {
    let value = vec![7; value_bytes];
    let mut batch = BatchBuilder::new(Compression::None);
    batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(&value), ..Default::default() });
    let batch = batch.build();
    let base = Offset::new(base);
    let leader_epoch = LeaderEpoch::new(1);
    let bytes: Bytes = batch.place(base, leader_epoch, TimestampSource::FromRecords).to_bytes();
    ReadyRange {
        key: TopicIdPartition { topic_id: Uuid::from_bytes([7; 16]), partition: PartitionIndex::new(partition) },
        leader_epoch,
        generation: 1,
        base,
        next: base.advance(batch.offsets()),
        max_timestamp_ms: 1_000_000,
        crc32c: crc::crc32c(&bytes),
        log_start: Offset::ZERO,
        compression: Compression::None,
        bytes,
        followers: [BrokerId::new(2)].into_iter().collect(),
        cross_zone_followers: None,
        shard: 0,
        offered_at: Duration::ZERO,
    }
}
