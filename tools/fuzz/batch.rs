//! Produced record batches. Followers, log recovery and the cleaner must be able to read whatever a leader accepts,
//! and the buffered validation must agree with the streaming one.

use std::cell::RefCell;

use bytes::Bytes;
use sakia_protocol::batch::{
    BatchBuilder, BatchRecords, CRC_START, CheckLimits, CheckedBatch, Compression, CompressionLevel,
    DecompressionBuffer, NewRecord, NullKeys, RawBatch, TimestampRule, TimestampSource, ValidatedBatch,
    check_replicated,
};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::produce_view::PRODUCE_VERSIONS;

const LIMITS: CheckLimits = CheckLimits {
    batch_bytes_max: 1 << 20,
    decompressed_bytes_max: 1 << 20,
    record_bytes_max: usize::MAX,
    elements_max: usize::MAX,
    timestamps: TimestampRule::Within { earliest_ms: i64::MIN, latest_ms: i64::MAX },
    null_keys: NullKeys::Allowed,
};

thread_local! {
    /// As in a shard, the buffer keeps what earlier batches have left in it.
    static BUFFER: RefCell<DecompressionBuffer> = RefCell::default();
}

/// Returns a batch of three records.
pub(crate) fn sample(codec: Compression) -> CheckedBatch {
    let mut builder = BatchBuilder::new(codec);
    for timestamp_ms in [1000, 999, 1002] {
        builder.push(NewRecord { timestamp_ms, key: Some(b"key"), value: Some(&[7; 20]), ..NewRecord::default() });
    }
    builder.build()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    (0..).map_while(Compression::from_bits).map(|codec| sample(codec).bytes().to_vec()).collect()
}

pub(crate) fn run(input: &[u8]) -> bool {
    let mut bytes = input.to_vec();
    let Some(covered) = input.get(CRC_START..) else { return false };
    bytes[CRC_START - 4..CRC_START].copy_from_slice(&crc32c::crc32c(covered).to_be_bytes());
    let bytes = Bytes::from(bytes);
    let converted = validate(&bytes, Some(CompressionLevel::default_for(Compression::None)));
    let unchanged = validate(&bytes, None);
    converted.iter().chain(&unchanged).for_each(assert_readable);
    unchanged.is_some()
}

/// Validates a batch for a topic with `compression.type` set to `target`, or to `producer`.
fn validate(bytes: &Bytes, target: Option<CompressionLevel>) -> Option<CheckedBatch> {
    let framed = RawBatch::new(bytes).framed(*PRODUCE_VERSIONS.end()).ok()?;
    let buffered = BUFFER.with_borrow_mut(|buffer| framed.clone().validate_buffered(&LIMITS, target, buffer));
    match (buffered, framed.validate(&LIMITS, target)) {
        (Ok(buffered), Ok(streamed)) => {
            let buffered = convert(buffered);
            let streamed = convert(streamed);
            let summary = |batch: &CheckedBatch| (batch.bytes().clone(), batch.max_timestamp_ms());
            assert_eq!(buffered.as_ref().map(summary), streamed.as_ref().map(summary));
            buffered
        }
        (Err(buffered), Err(streamed)) => {
            // A broker repeats the validation of such a batch by streaming, and reports that error.
            if !buffered.exceeds_work_limit {
                assert_eq!((buffered.code, buffered.records), (streamed.code, streamed.records));
            }
            None
        }
        (buffered, streamed) => panic!("the validations disagree: buffered {buffered:?}, streamed {streamed:?}"),
    }
}

fn convert(batch: ValidatedBatch) -> Option<CheckedBatch> {
    match batch {
        ValidatedBatch::Unchanged(batch) => Some(batch),
        ValidatedBatch::Convert(conversion) => conversion.run().ok(),
    }
}

fn assert_readable(batch: &CheckedBatch) {
    let stored = batch.place(Offset::ZERO, LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes();
    assert_eq!(check_replicated(&stored).map(Result::unwrap).count(), 1);
    let records = BatchRecords::open(&stored, LIMITS.decompressed_bytes_max).unwrap();
    let offsets = records.iter().map(|record| record.unwrap().offset.get());
    assert!(offsets.eq(0..records.header().next_offset().get()), "the offsets of the records are not consecutive");
}
