//! Record batch tests and their shared helpers.
//!
//! `produce_validation` covers the validation of client batches, `conversion` their recompression, `stored` offset
//! assignment and scanning, `contents` record encoding and decoding, and `golden` batches captured from a real client.

mod contents;
mod conversion;
mod golden;
mod produce_validation;
mod stored;

use bytes::Bytes;

use super::header::at;
use super::*;
use crate::ids::{ProducerEpoch, ProducerId};

/// The base timestamp of the test records in milliseconds.
const NOW: i64 = 1_700_000_000_000;

const LIMITS: CheckLimits = CheckLimits {
    batch_bytes_max: 1_048_588,
    decompressed_bytes_max: 64 << 20,
    record_bytes_max: usize::MAX,
    elements_max: usize::MAX,
    timestamps: TimestampRule::Within { earliest_ms: NOW - 1_000_000, latest_ms: NOW + 3_600_000 },
    null_keys: NullKeys::Allowed,
};

/// Validates a `records` field using a Produce version that allows every codec. It asserts that the streaming and the
/// buffered validation agree.
fn check(field: &Bytes, limits: &CheckLimits) -> Result<CheckedBatch, BatchError> {
    let batch = RawBatch::new(field).framed(9)?;
    let buffered = batch.clone().validate_buffered(limits, None, &mut DecompressionBuffer::default());
    let streamed = batch.clone().validate(limits, None);
    match (buffered, streamed) {
        (Err(buffered), Err(streamed)) => {
            assert_eq!((buffered.code, buffered.records), (streamed.code, streamed.records))
        }
        (buffered, streamed) => assert_eq!(format!("{buffered:?}"), format!("{streamed:?}")),
    }
    batch.check(limits)
}

const PRODUCER: BatchProducer =
    BatchProducer { id: ProducerId::new(77), epoch: ProducerEpoch::new(3), base_sequence: Some(40) };

/// Builds three records at `NOW`, `NOW + 5` and `NOW + 9`. The second has a null key, and the third has two headers
/// with the same key.
fn three_records(mut builder: BatchBuilder) -> CheckedBatch {
    let headers = [Header { key: b"h", value: Some(b"1") }, Header { key: b"h", value: None }];
    builder
        .push(NewRecord { timestamp_ms: NOW, key: Some(b"key-0"), value: Some(b"value-0"), headers: &[] })
        .push(NewRecord { timestamp_ms: NOW + 5, key: None, value: Some(b""), headers: &[] })
        .push(NewRecord { timestamp_ms: NOW + 9, key: Some(b""), value: None, headers: &headers });
    builder.build()
}

fn plain() -> Bytes {
    three_records(BatchBuilder::new(Compression::None)).bytes().clone()
}

/// Returns a copy of `batch` with `edit` applied and the CRC recomputed.
fn edited(batch: &Bytes, edit: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = batch.to_vec();
    edit(&mut bytes);
    let crc = crc::crc32c(&bytes[CRC_START..]);
    bytes[at::CRC..CRC_START].copy_from_slice(&crc.to_be_bytes());
    Bytes::from(bytes)
}

fn set<const N: usize>(bytes: &mut [u8], position: usize, value: [u8; N]) {
    bytes[position..position + N].copy_from_slice(&value);
}

/// Builds a batch from hand-encoded records, compressed with `codec`.
fn batch_with_body(codec: Compression, record_count: i32, body: &[u8]) -> Bytes {
    let mut bytes = plain()[..HEADER_LEN].to_vec();
    bytes.extend_from_slice(&compress(codec, body));
    let len = i32::try_from(bytes.len() - LENGTH_END).unwrap();
    set(&mut bytes, at::LENGTH, len.to_be_bytes());
    set(&mut bytes, at::ATTRIBUTES, i16::from(codec.bits()).to_be_bytes());
    set(&mut bytes, at::LAST_OFFSET_DELTA, (record_count - 1).to_be_bytes());
    set(&mut bytes, at::RECORD_COUNT, record_count.to_be_bytes());
    edited(&Bytes::from(bytes), |_| {})
}
