//! Benchmarks the validation of produced and replicated batches: header, CRC and record structure.

use std::fmt;
use std::hint::black_box;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use sakia_protocol::batch::{
    BatchBuilder, CheckLimits, Compression, NewRecord, NullKeys, RawBatch, TimestampRule, check_replicated,
};

const SHAPES: [Shape; 5] = [
    Shape { records: 1, value_bytes: 101, compression: Compression::None },
    Shape { records: 8, value_bytes: 2_030, compression: Compression::None },
    Shape { records: 150, value_bytes: 100, compression: Compression::None },
    Shape { records: 150, value_bytes: 100, compression: Compression::Lz4 },
    Shape { records: 512, value_bytes: 2_030, compression: Compression::None },
];

fn main() {
    divan::main();
}

#[divan::bench(args = SHAPES)]
fn validate_produced(bencher: Bencher, shape: Shape) {
    let limits = CheckLimits {
        batch_bytes_max: 2 << 20,
        decompressed_bytes_max: 64 << 20,
        record_bytes_max: usize::MAX,
        elements_max: usize::MAX,
        timestamps: TimestampRule::within(1_000_000, 1_000_000, 1_000_000),
        null_keys: NullKeys::Allowed,
    };
    let bytes = shape.batch();
    bencher.counter(BytesCount::new(bytes.len())).counter(ItemsCount::new(shape.records)).bench_local(|| {
        black_box(RawBatch::new(black_box(&bytes)).framed(9).and_then(|batch| batch.check(&limits)))
            .expect("valid batch");
    });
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
    compression: Compression,
}

impl Shape {
    fn batch(self) -> Bytes {
        let value: Vec<u8> = (0..self.value_bytes).map(|n| u8::try_from(n * 31 % 251).expect("below 251")).collect();
        let mut batch = BatchBuilder::new(self.compression);
        for _ in 0..self.records {
            batch.push(NewRecord { timestamp_ms: 1_000_000, value: Some(&value), ..Default::default() });
        }
        batch.build().bytes().clone()
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} x {} B, {}", self.records, self.value_bytes, self.compression.name())
    }
}
