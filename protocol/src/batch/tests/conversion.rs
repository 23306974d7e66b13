//! Tests for converting produced batches to a topic's codec.

use super::*;
use crate::api::error::ErrorCode;

fn validate(sent: &Bytes, limits: &CheckLimits, codec: Compression) -> ValidatedBatch {
    RawBatch::new(sent).framed(9).unwrap().validate(limits, Some(CompressionLevel::default_for(codec))).unwrap()
}

fn convert(sent: &Bytes, limits: &CheckLimits, codec: Compression) -> Result<CheckedBatch, BatchError> {
    let ValidatedBatch::Convert(conversion) = validate(sent, limits, codec) else { panic!("batch must be converted") };
    conversion.run()
}

#[test]
fn conversion_changes_only_the_codec() {
    // The first value spans several blocks of every codec.
    let value: Vec<u8> = (0..200_000u32).map(|n| (n % 251).to_le_bytes()[0]).collect();
    let build = |codec| {
        let mut builder = BatchBuilder::new(codec).producer(PRODUCER).transactional();
        builder.push(NewRecord { timestamp_ms: NOW + 2, value: Some(&value), ..NewRecord::default() });
        three_records(builder)
    };
    for from in Compression::ALL {
        let sent = build(from);
        assert!(matches!(validate(sent.bytes(), &LIMITS, from), ValidatedBatch::Unchanged(_)));
        let sent_records = BatchRecords::open(sent.bytes(), 1 << 20).unwrap();
        for to in Compression::ALL.into_iter().filter(|to| *to != from) {
            let converted = convert(sent.bytes(), &LIMITS, to).unwrap();
            let header = *check(converted.bytes(), &LIMITS).unwrap().header();
            let attributes = sent.header().attributes.with_compression(to);
            assert_eq!(header, BatchHeader { attributes, len: header.len, crc: header.crc, ..*sent.header() });
            assert_eq!((converted.header(), converted.max_timestamp_ms()), (&header, NOW + 9));
            let records = BatchRecords::open(converted.bytes(), 1 << 20).unwrap();
            assert!(records.iter().map(Result::unwrap).eq(sent_records.iter().map(Result::unwrap)), "{from:?} {to:?}");
        }
    }
}

#[test]
fn size_limit_applies_to_the_converted_batch() {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.push(NewRecord { timestamp_ms: NOW, value: Some(&vec![0; 300_000]), ..NewRecord::default() });
    let sent = builder.build();
    for codec in [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4] {
        let len = convert(sent.bytes(), &LIMITS, codec).unwrap().len();
        assert!(convert(sent.bytes(), &CheckLimits { batch_bytes_max: len, ..LIMITS }, codec).is_ok());
        for batch_bytes_max in [sent.len(), len - 1] {
            let error = convert(sent.bytes(), &CheckLimits { batch_bytes_max, ..LIMITS }, codec).unwrap_err();
            assert_eq!((error.code, error.exceeds_work_limit), (ErrorCode::MessageTooLarge, false));
        }
    }
}

#[test]
fn offset_deltas_are_renumbered() {
    // Each record is 63 bytes long, so that a longer offset delta also needs a longer length field.
    let record = |number: u8, delta: u8| [&[126, 0, 2, delta, 0x01, 114][..], &[number; 57], &[0]].concat();
    for codec in Compression::ALL {
        for delta in [0, 1, 126] {
            let body: Vec<u8> = (0..200).flat_map(|number| record(number, delta)).collect();
            let converted = check(&batch_with_body(codec, 200, &body), &LIMITS).unwrap();
            assert_eq!(converted.header().compression(), codec);
            let records = BatchRecords::open(converted.bytes(), 1 << 20).unwrap();
            let found = records.iter().map(Result::unwrap);
            let found =
                found.map(|placed| (placed.offset.get(), placed.timestamp_ms, placed.record.value.unwrap()[56]));
            assert!(found.eq((0..200).map(|number| (i64::from(number), NOW + 1, number))), "{codec:?} {delta}");
        }
    }
}

#[test]
fn records_that_change_after_their_validation_are_rejected() {
    // Both records have the offset delta 0.
    let body = [0x0c, 0, 0, 0, 0x01, 0x01, 0].repeat(2);
    let sent = batch_with_body(Compression::Zstd, 2, &body);
    let changed = [
        sent.slice(..sent.len() - 1),
        batch_with_body(Compression::Zstd, 2, &body[..10]),
        batch_with_body(Compression::Zstd, 2, &[0; 14]),
        batch_with_body(Compression::Zstd, 2, &[0xff; 14]),
    ];
    for bytes in changed {
        let validated = RawBatch::new(&sent).framed(9).unwrap().validate(&LIMITS, None).unwrap();
        let ValidatedBatch::Convert(conversion) = validated else { panic!("the offsets must be renumbered") };
        let error = Conversion { bytes, ..conversion }.run().unwrap_err();
        assert_eq!(error.code, crate::api::error::ErrorCode::InvalidRecord);
    }
}
