//! Benchmarks the validation of produced and replicated batches: header, CRC and record structure.

use std::fmt;
use std::hint::black_box;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use sakia_protocol::batch::{
    BatchBuilder, CheckLimits, Compression, DecompressionBuffer, NewRecord, NullKeys, RawBatch, TimestampRule,
    check_replicated,
};

const SHAPES: [Shape; 4] = [
    Shape { records: 1, value_bytes: 101 },
    Shape { records: 8, value_bytes: 2_030 },
    Shape { records: 150, value_bytes: 100 },
    Shape { records: 512, value_bytes: 2_030 },
];
const CODECS: [Compression; 4] = [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
const EVENTS_PER_BATCH: u64 = 250;

const LIMITS: CheckLimits = CheckLimits {
    batch_bytes_max: 2 << 20,
    decompressed_bytes_max: 4 << 20,
    record_bytes_max: usize::MAX,
    elements_max: usize::MAX,
    timestamps: TimestampRule::Within { earliest_ms: 0, latest_ms: 2_000_000 },
    null_keys: NullKeys::Allowed,
};

fn main() {
    divan::main();
}

#[divan::bench(args = SHAPES)]
fn validate_produced(bencher: Bencher, shape: Shape) {
    let bytes = shape.batch();
    bencher.counter(BytesCount::new(bytes.len())).counter(ItemsCount::new(shape.records)).bench_local(|| {
        black_box(RawBatch::new(black_box(&bytes)).framed(9).and_then(|batch| batch.check(&LIMITS)))
            .expect("valid batch");
    });
}

/// Measures what a shard does with an ordinary compressed batch. The throughput counts compressed bytes.
#[divan::bench(args = CODECS)]
fn validate_json_buffered(bencher: Bencher, codec: Compression) {
    let bytes = json_batch(codec);
    let mut buffer = DecompressionBuffer::default();
    bencher.counter(BytesCount::new(bytes.len())).bench_local(|| {
        let batch = RawBatch::new(black_box(&bytes)).framed(9).expect("one batch");
        black_box(batch.validate_buffered(&LIMITS, None, &mut buffer)).expect("valid batch");
    });
}

/// Measures the method that the blocking pool uses for large batches.
#[divan::bench(args = CODECS)]
fn validate_json_streamed(bencher: Bencher, codec: Compression) {
    let bytes = json_batch(codec);
    bencher.counter(BytesCount::new(bytes.len())).bench_local(|| {
        let batch = RawBatch::new(black_box(&bytes)).framed(9).expect("one batch");
        black_box(batch.validate(&LIMITS, None)).expect("valid batch");
    });
}

/// Returns a batch of access log events with about 50 KB before compression.
fn json_batch(codec: Compression) -> Bytes {
    let mut batch = BatchBuilder::new(codec);
    for number in 1..=EVENTS_PER_BATCH {
        let id = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let customer = (id % 10_000_000).to_string();
        let event = format!(
            "{{\"sequence\": {number}, \"request_id\": \"{id:016x}\", \"customer\": {customer}, \"method\": \"GET\", \
             \"url\": \"/catalog/products/{}\", \"code\": 200, \"elapsed_us\": {}, \"agent\": \"storefront/4.2\"}}",
            id % 99_991,
            id % 70_001
        );
        let key = Some(customer.as_bytes());
        batch.push(NewRecord { timestamp_ms: 1_000_000, key, value: Some(event.as_bytes()), headers: &[] });
    }
    batch.build().bytes().clone()
}

#[divan::bench(args = SHAPES)]
fn validate_replicated(bencher: Bencher, shape: Shape) {
    let bytes = shape.batch();
    bencher.counter(BytesCount::new(bytes.len())).counter(ItemsCount::new(shape.records)).bench_local(|| {
        assert_eq!(check_replicated(black_box(&bytes)).count(), 1, "one batch");
    });
}

#[derive(Clone, Copy)]
struct Shape {
    records: usize,
    value_bytes: usize,
}

impl Shape {
    fn batch(self) -> Bytes {
        let value: Vec<u8> = (0..self.value_bytes).map(|n| u8::try_from(n * 31 % 251).expect("below 251")).collect();
        let mut batch = BatchBuilder::new(Compression::None);
        for _ in 0..self.records {
            batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(&value), ..Default::default() });
        }
        batch.build().bytes().clone()
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} x {} B", self.records, self.value_bytes)
    }
}
