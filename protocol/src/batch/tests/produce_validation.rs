//! Checks the error code for each kind of invalid client batch, one defect at a time, with and without compression.

use super::*;
use crate::api::error::ErrorCode;

fn rejected(bytes: &Bytes) -> BatchError {
    rejected_with_limits(bytes, &LIMITS)
}

fn rejected_with_limits(bytes: &Bytes, limits: &CheckLimits) -> BatchError {
    check(bytes, limits).expect_err("batch must be rejected")
}

/// Encodes a record with zero attributes, timestamp delta 0 and the given offset delta, followed by `rest`.
fn record(offset_delta: u8, rest: &[u8]) -> Vec<u8> {
    let mut body = vec![0, 0, offset_delta << 1];
    body.extend_from_slice(rest);
    body.insert(0, u8::try_from(body.len()).unwrap() << 1);
    body
}

/// The encoding of a null key, the value "a" and no headers.
const NULL_A: &[u8] = &[0x01, 0x02, b'a', 0x00];

fn records(count: u8) -> Vec<u8> {
    (0..count).flat_map(|delta| record(delta, NULL_A)).collect()
}

#[test]
fn valid_batch_is_accepted_for_every_codec() {
    for codec in Compression::ALL {
        let sent = three_records(BatchBuilder::new(codec).producer(PRODUCER).transactional());
        let checked = check(sent.bytes(), &LIMITS).expect("valid batch");
        assert_eq!(checked.bytes(), sent.bytes());
        assert_eq!(checked.header(), sent.header());
        assert_eq!(checked.header().compression(), codec);
        assert_eq!(checked.header().producer, Some(PRODUCER));
        assert!(checked.header().attributes.is_transactional());
        assert_eq!(checked.max_timestamp_ms(), NOW + 9);
    }
}

#[test]
fn missing_or_truncated_batch_is_invalid() {
    assert_eq!(rejected(&Bytes::new()).code, ErrorCode::InvalidRecord);
    let batch = plain();
    for len in 0..batch.len() {
        let error = rejected(&batch.slice(..len));
        assert_eq!(error.code, ErrorCode::InvalidRecord, "truncated to {len}: {error}");
    }
}

#[test]
fn more_than_one_batch_is_invalid() {
    let two = [plain(), plain()].concat();
    assert_eq!(rejected(&Bytes::from(two)).code, ErrorCode::InvalidRecord);
    for rest in [&[0], &plain()[..plain().len() - 1]] {
        let checked = check(&Bytes::from([&plain()[..], rest].concat()), &LIMITS);
        assert_eq!(checked.expect("an incomplete batch is dropped").bytes(), &plain());
    }
    let with_trailing = |rest: &[u8]| rejected(&Bytes::from([&plain()[..], rest].concat())).code;
    // Trailing bytes that look like the start of a batch are first validated as a batch.
    assert_eq!(with_trailing(&[0; 12]), ErrorCode::CorruptMessage);
    let unknown = edited(&plain(), |b| b[at::MAGIC] = 3);
    assert_eq!(with_trailing(&unknown), ErrorCode::CorruptMessage);
    // A length field that is too small causes a CRC mismatch.
    let short = i32::try_from(plain().len() - LENGTH_END - 1).unwrap().to_be_bytes();
    let mut bytes = plain().to_vec();
    set(&mut bytes, at::LENGTH, short);
    assert_eq!(rejected(&Bytes::from(bytes)).code, ErrorCode::CorruptMessage);
}

#[test]
fn old_magic_is_invalid_and_unknown_magic_is_corrupt() {
    for (magic, code) in [
        (0, ErrorCode::InvalidRecord),
        (1, ErrorCode::InvalidRecord),
        (3, ErrorCode::CorruptMessage),
        (0xff, ErrorCode::CorruptMessage),
    ] {
        assert_eq!(rejected(&edited(&plain(), |b| b[at::MAGIC] = magic)).code, code, "magic {magic}");
    }
}

#[test]
fn length_below_header_size_is_corrupt() {
    for length in [i32::MIN, -1, 0, 13] {
        let bytes = edited(&plain(), |b| set(b, at::LENGTH, length.to_be_bytes()));
        assert_eq!(rejected(&bytes).code, ErrorCode::CorruptMessage, "length {length}");
    }
    // The length field matches the input, but the input is shorter than a header.
    let mut short = plain()[..60].to_vec();
    set(&mut short, at::LENGTH, 48i32.to_be_bytes());
    assert_eq!(rejected(&Bytes::from(short)).code, ErrorCode::CorruptMessage);
}

#[test]
fn zstd_requires_produce_v7_and_unknown_codecs_are_unsupported() {
    let zstd = three_records(BatchBuilder::new(Compression::Zstd));
    let old = RawBatch::new(zstd.bytes()).framed(6).expect_err("too old");
    assert_eq!(old.code, ErrorCode::UnsupportedCompressionType);
    assert!(RawBatch::new(zstd.bytes()).framed(7).is_ok());
    for codec in 5..8 {
        let bytes = edited(&plain(), |b| b[at::ATTRIBUTES + 1] = codec);
        assert_eq!(rejected(&bytes).code, ErrorCode::UnsupportedCompressionType);
    }
}

#[test]
fn nonzero_base_offset_is_invalid() {
    for base in [1, -1, i64::MAX] {
        let bytes = edited(&plain(), |b| set(b, at::BASE_OFFSET, i64::to_be_bytes(base)));
        assert_eq!(rejected(&bytes).code, ErrorCode::InvalidRecord, "base {base}");
    }
}

#[test]
fn batch_above_max_message_bytes_is_too_large() {
    let batch = plain();
    let exact = CheckLimits { batch_bytes_max: batch.len(), ..LIMITS };
    assert!(check(&batch, &exact).is_ok());
    let below = CheckLimits { batch_bytes_max: batch.len() - 1, ..LIMITS };
    assert_eq!(rejected_with_limits(&batch, &below).code, ErrorCode::MessageTooLarge);
}

#[test]
fn bit_flip_is_rejected_except_in_leader_epoch() {
    for codec in Compression::ALL {
        let batch = three_records(BatchBuilder::new(codec)).bytes().clone();
        for position in 0..batch.len() {
            let mut bytes = batch.to_vec();
            bytes[position] ^= 0x10;
            let result = check(&Bytes::from(bytes), &LIMITS);
            if (at::LEADER_EPOCH..at::MAGIC).contains(&position) {
                assert!(result.is_ok(), "the leader overwrites the leader epoch");
            } else if position >= at::CRC {
                assert_eq!(result.expect_err("corrupt batch").code, ErrorCode::CorruptMessage, "byte {position}");
            } else {
                assert!(result.is_err(), "byte {position}");
            }
        }
    }
}

#[test]
fn record_count_inconsistent_with_offsets_is_invalid() {
    for (last_delta, count) in [(2, 0), (2, -1), (-1, 0), (2, 2), (2, 4), (3, 3), (-1, 3), (i32::MAX, i32::MAX)] {
        let bytes = edited(&plain(), |b| {
            set(b, at::LAST_OFFSET_DELTA, i32::to_be_bytes(last_delta));
            set(b, at::RECORD_COUNT, i32::to_be_bytes(count));
        });
        assert_eq!(rejected(&bytes).code, ErrorCode::InvalidRecord, "{count} records, last delta {last_delta}");
    }
}

#[test]
fn control_batch_from_client_is_invalid() {
    let marker = three_records(BatchBuilder::new(Compression::None).producer(PRODUCER).transactional().control());
    assert_eq!(rejected(marker.bytes()).code, ErrorCode::InvalidRecord);
}

#[test]
fn producer_id_without_sequence_or_epoch_is_invalid() {
    let batch = three_records(BatchBuilder::new(Compression::None).producer(PRODUCER)).bytes().clone();
    let sequence = edited(&batch, |b| set(b, at::BASE_SEQUENCE, (-1i32).to_be_bytes()));
    assert_eq!(rejected(&sequence).code, ErrorCode::InvalidRecord);
    let epoch = edited(&batch, |b| set(b, at::PRODUCER_EPOCH, (-1i16).to_be_bytes()));
    assert_eq!(rejected(&epoch).code, ErrorCode::InvalidRecord);
}

#[test]
fn null_key_in_compacted_topic_is_reported_per_record() {
    let compacted = CheckLimits { null_keys: NullKeys::Rejected, ..LIMITS };
    for codec in Compression::ALL {
        let batch = three_records(BatchBuilder::new(codec));
        let error = rejected_with_limits(batch.bytes(), &compacted);
        assert_eq!(error.code, ErrorCode::InvalidRecord);
        assert_eq!(error.records.iter().map(|fault| fault.batch_index).collect::<Vec<_>>(), [1]);
    }
}

#[test]
fn out_of_range_timestamp_is_reported_per_record() {
    for codec in Compression::ALL {
        let batch = three_records(BatchBuilder::new(codec));
        let early = CheckLimits { timestamps: TimestampRule::within(NOW + 9, 5, 0), ..LIMITS };
        let error = rejected_with_limits(batch.bytes(), &early);
        assert_eq!(error.code, ErrorCode::InvalidTimestamp);
        assert_eq!(error.records.iter().map(|fault| fault.batch_index).collect::<Vec<_>>(), [0]);
        let late = CheckLimits { timestamps: TimestampRule::within(NOW, i64::MAX, 4), ..LIMITS };
        let error = rejected_with_limits(batch.bytes(), &late);
        assert_eq!(error.records.iter().map(|fault| fault.batch_index).collect::<Vec<_>>(), [1, 2]);
        // Both bounds are inclusive, and a `LogAppendTime` topic accepts any timestamp.
        let exact = CheckLimits { timestamps: TimestampRule::within(NOW + 5, 5, 4), ..LIMITS };
        assert!(check(batch.bytes(), &exact).is_ok());
        let replaced = CheckLimits { timestamps: TimestampRule::Replaced, ..LIMITS };
        assert!(check(batch.bytes(), &replaced).is_ok());
    }
}

#[test]
fn missing_timestamp_is_accepted_and_overflow_is_rejected() {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(NewRecord { timestamp_ms: NO_TIMESTAMP_MS, value: Some(b"v"), ..NewRecord::default() });
    let checked = check(builder.build().bytes(), &LIMITS).expect("valid batch");
    assert_eq!(checked.max_timestamp_ms(), NO_TIMESTAMP_MS);

    let bytes = edited(&plain(), |b| set(b, at::BASE_TIMESTAMP, i64::MAX.to_be_bytes()));
    let unbounded = CheckLimits { timestamps: TimestampRule::within(NOW, i64::MAX, i64::MAX), ..LIMITS };
    let error = rejected_with_limits(&bytes, &unbounded);
    assert_eq!(error.code, ErrorCode::InvalidTimestamp);
    assert_eq!(error.records.iter().map(|fault| fault.batch_index).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn log_append_time_from_client_needs_a_valid_timestamp_and_a_create_time_topic() {
    let with_max = |max_timestamp_ms: i64| {
        edited(&plain(), |b| {
            b[at::ATTRIBUTES + 1] |= 0b1000;
            set(b, at::MAX_TIMESTAMP, max_timestamp_ms.to_be_bytes());
        })
    };
    assert_eq!(check(&with_max(NOW), &LIMITS).expect("valid batch").max_timestamp_ms(), NOW + 9);
    for (max_timestamp_ms, timestamps) in
        [(NOW, TimestampRule::Replaced), (-1, LIMITS.timestamps), (0, LIMITS.timestamps)]
    {
        let error = rejected_with_limits(&with_max(max_timestamp_ms), &CheckLimits { timestamps, ..LIMITS });
        assert_eq!(error.code, ErrorCode::InvalidTimestamp);
        assert_eq!(error.records.len(), 3);
    }
}

#[test]
fn reported_record_errors_are_limited() {
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..RECORD_ERRORS_MAX + 50 {
        builder.push(NewRecord { timestamp_ms: NOW, ..NewRecord::default() });
    }
    let compacted = CheckLimits { null_keys: NullKeys::Rejected, ..LIMITS };
    let error = rejected_with_limits(builder.build().bytes(), &compacted);
    assert_eq!(error.records.len(), RECORD_ERRORS_MAX);
    assert!(error.message.starts_with("150 records"), "{error}");
}

#[test]
fn record_count_mismatch_is_invalid() {
    for codec in Compression::ALL {
        assert!(check(&batch_with_body(codec, 3, &records(3)), &LIMITS).is_ok(), "{codec:?}");
        for count in [0, 1, 2, 4, 5] {
            let error = rejected(&batch_with_body(codec, 3, &records(count)));
            assert_eq!(error.code, ErrorCode::InvalidRecord, "{codec:?}, {count} records of 3: {error}");
        }
    }
}

#[test]
fn malformed_records_are_invalid() {
    let bodies: [(&str, Vec<u8>); 13] = [
        ("negative record length", vec![0x01]),
        ("record length beyond the batch", vec![0x7e, 0, 0, 0, 1, 1, 0]),
        ("empty record", vec![0x00]),
        ("key beyond the record", record(0, &[0x08, b'k', 0x01, 0x00])),
        ("key length below -1", record(0, &[0x03, 0x01, 0x00])),
        ("value beyond the record", record(0, &[0x01, 0x7e, b'v', 0x00])),
        ("value length below -1", record(0, &[0x01, 0x05, 0x00])),
        ("negative header count", record(0, &[0x01, 0x01, 0x01])),
        ("header count beyond the record", record(0, &[0x01, 0x01, 0xfe, 0xff, 0xff, 0xff, 0x0f])),
        ("null header key", record(0, &[0x01, 0x01, 0x02, 0x01, 0x01])),
        ("header value beyond the record", record(0, &[0x01, 0x01, 0x02, 0x00, 0x0a])),
        ("bytes left in the record", record(0, &[0x01, 0x01, 0x00, 0x00])),
        ("varint that never ends", record(0, &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff])),
    ];
    for codec in Compression::ALL {
        for (fault, body) in &bodies {
            let error = rejected(&batch_with_body(codec, 1, body));
            assert_eq!((error.code, error.records.len()), (ErrorCode::InvalidRecord, 0), "{codec:?}, {fault}: {error}");
        }
    }
}

#[test]
fn random_record_bytes_do_not_panic() {
    let mut state = 1u64;
    for length in (0..400).cycle().take(20_000) {
        let body: Vec<u8> = (0..length % 40)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                state.to_be_bytes()[1] & if length % 3 == 0 { 0xff } else { 0x0f }
            })
            .collect();
        let batch = batch_with_body(Compression::None, 1 + length % 3, &body);
        if let Ok(checked) = check(&batch, &LIMITS) {
            let opened = BatchRecords::open(checked.bytes(), 1 << 20).expect("checked");
            assert!(opened.iter().all(|record| record.is_ok()), "validated records must be readable");
        }
    }
}

#[test]
fn decompressed_size_has_an_absolute_limit() {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(NewRecord { timestamp_ms: NOW, value: Some(&vec![0; 2 << 20]), ..NewRecord::default() });
    let body = builder.build().bytes().slice(HEADER_LEN..);
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let batch = batch_with_body(codec, 1, &body);
        assert!(check(&batch, &CheckLimits { decompressed_bytes_max: body.len(), ..LIMITS }).is_ok(), "{codec:?}");
        let error = rejected_with_limits(&batch, &CheckLimits { decompressed_bytes_max: body.len() - 1, ..LIMITS });
        assert_eq!((error.code, error.exceeds_work_limit), (ErrorCode::MessageTooLarge, true), "{codec:?}");
    }
    // This raw Snappy block declares an uncompressed size of 4 GiB.
    let mut stated = batch_with_body(Compression::Snappy, 1, b"").to_vec();
    stated.truncate(HEADER_LEN);
    stated.extend_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0x00, 0x41]);
    let length = i32::try_from(stated.len() - LENGTH_END).unwrap();
    set(&mut stated, at::LENGTH, length.to_be_bytes());
    assert_eq!(rejected(&edited(&Bytes::from(stated), |_| {})).code, ErrorCode::MessageTooLarge);
}

#[test]
fn records_and_headers_count_towards_the_element_limit() {
    use crate::batch::{RecordsError, find_record};
    use crate::ids::Offset;

    // Each record has a null key, a null value and two empty headers.
    let body: Vec<u8> = (0..3).flat_map(|delta| record(delta, &[0x01, 0x01, 0x04, 0, 0, 0, 0])).collect();
    for codec in Compression::ALL {
        let batch = batch_with_body(codec, 3, &body);
        let search = |elements_max| find_record(&batch, 1 << 20, elements_max, i64::MAX, Offset::new(0));
        assert!(check(&batch, &CheckLimits { elements_max: 9, ..LIMITS }).is_ok(), "{codec:?}");
        assert!(matches!(search(9), Ok(None)), "{codec:?}");
        for elements_max in [2, 8] {
            assert!(rejected_with_limits(&batch, &CheckLimits { elements_max, ..LIMITS }).exceeds_work_limit);
            assert!(matches!(search(elements_max), Err(RecordsError::TooManyElements)), "{codec:?}");
        }
    }
}

#[test]
fn element_limit_applies_before_the_elements_are_parsed() {
    // The first batch has no records, and the two headers in the second have null keys.
    for (count, body) in [(3, Vec::new()), (1, record(0, &[0x01, 0x01, 0x04, 1, 1, 1, 1]))] {
        let batch = batch_with_body(Compression::None, count, &body);
        assert!(rejected_with_limits(&batch, &CheckLimits { elements_max: 2, ..LIMITS }).exceeds_work_limit);
        assert_eq!(rejected(&batch).code, ErrorCode::InvalidRecord);
    }
}

#[test]
fn corrupt_compressed_stream_is_invalid() {
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let batch = batch_with_body(codec, 3, &records(3));
        // Test a body that does not match the declared codec, then every truncation of a valid body.
        let mut other = plain()[..HEADER_LEN].to_vec();
        other.extend_from_slice(&records(3));
        let length = i32::try_from(other.len() - LENGTH_END).unwrap();
        set(&mut other, at::LENGTH, length.to_be_bytes());
        other[at::ATTRIBUTES + 1] = codec.bits();
        assert_eq!(rejected(&edited(&Bytes::from(other), |_| {})).code, ErrorCode::InvalidRecord, "{codec:?}");
        for len in HEADER_LEN..batch.len() {
            let truncated = edited(&batch.slice(..len), |b| {
                let length = i32::try_from(b.len() - LENGTH_END).unwrap();
                set(b, at::LENGTH, length.to_be_bytes());
            });
            assert_eq!(rejected(&truncated).code, ErrorCode::InvalidRecord, "{codec:?} truncated to {len}");
        }
    }
}

#[test]
fn record_size_limit_applies_only_to_compressed_batches() {
    for codec in Compression::ALL {
        let mut builder = BatchBuilder::new(codec);
        builder.push(NewRecord { timestamp_ms: NOW, value: Some(&[7; 50]), ..NewRecord::default() });
        let batch = builder.build();
        // Each of the six other fields of the record takes one byte.
        assert!(check(batch.bytes(), &CheckLimits { record_bytes_max: 56, ..LIMITS }).is_ok(), "{codec:?}");
        let error = check(batch.bytes(), &CheckLimits { record_bytes_max: 55, ..LIMITS }).err();
        let expected = (codec != Compression::None).then_some(ErrorCode::InvalidRecord);
        assert_eq!(error.map(|error| error.code), expected, "{codec:?}");
    }
}
