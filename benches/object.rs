//! Benchmarks building a WAL object of 100 slices, parsing its header and manifest in place, and compressing a slice.

use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use sakia_benches::{Throughput, time};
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
    let ranges: Vec<ReadyRange> = (0..SLICES).map(|number| range(number, 0, 5 << 10)).collect();
    let bytes: usize = ranges.iter().map(|range| range.bytes.len()).sum();
    let space = KeySpace::new("bench", "incarnation");
    time("pack and freeze, 100 slices of 5 KiB", Throughput::Items(ranges.len()), || {
        black_box(freeze(&space, &ranges));
    });
    let object = freeze(&space, &ranges);
    assert_eq!(object.slices().len(), ranges.len(), "each range must become a slice");
    assert!(
        usize::try_from(object.reference().object_length).expect("u32 fits usize") > bytes,
        "the object must include its header and manifest"
    );
    time("build PUT request, 100 parts", Throughput::None, || {
        black_box(object.put());
    });
    let adjacent: Vec<ReadyRange> = (0..ADJACENT_RANGES).map(|number| range(0, number, 16 << 10)).collect();
    time("pack and freeze, 32 ranges of 16 KiB, one partition", Throughput::Items(adjacent.len()), || {
        black_box(freeze(&space, &adjacent));
    });
    assert_eq!(freeze(&space, &adjacent).slices().len(), 1, "adjacent ranges must be merged");
    let head = object.head().clone();
    println!("{:<52} {:>12} B", "header and manifest size, 100 slices", head.len());
    time("validate header and manifest", Throughput::None, || {
        black_box(read_head(black_box(&head))).expect("valid manifest");
    });
    time("validate manifest and iterate over slices", Throughput::Items(ranges.len()), || {
        let view = read_head(black_box(&head)).expect("valid manifest");
        black_box(view.slices().map(|slice| slice.end - slice.start).sum::<u64>());
    });
    compression();
}

/// Benchmarks compression on about 1 MiB of uncompressed JSON events.
fn compression() {
    let mut batch = BatchBuilder::new(Compression::None);
    let mut number = 1_u64;
    for _ in 0..8000 {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let (user, item, price) = (number >> 44, number >> 50, number % 9973);
        let event = format!(
            r#"{{"user":{user},"event":"page_view","item":"/shop/item/{item}","price":{price},"session":"{number:016x}"}}"#
        );
        batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(event.as_bytes()), ..Default::default() });
    }
    let raw = batch.build().bytes().clone();
    for codec in [Compression::Lz4, Compression::Zstd] {
        let stored = compress(codec, &raw);
        println!("{:<52} {:>12.2}", format!("{}: compression ratio", codec.name()), ratio(raw.len(), stored.len()));
        time(&format!("{}: compress a slice", codec.name()), Throughput::Bytes(raw.len()), || {
            black_box(compress(codec, black_box(&raw)));
        });
        time(&format!("{}: decompress a slice", codec.name()), Throughput::Bytes(raw.len()), || {
            black_box(decompress(codec, black_box(&stored), raw.len()).expect("valid compressed data"));
        });
    }
}

fn ratio(raw: usize, stored: usize) -> f64 {
    let float = |bytes: usize| f64::from(u32::try_from(bytes).expect("size fits in a u32"));
    float(raw) / float(stored)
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
        stream: StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(7) },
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
    let (base, leader_epoch) = (Offset::new(base), LeaderEpoch::new(1));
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
