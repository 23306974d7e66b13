//! Tests for building batches and decoding their records.

use super::*;
use crate::ids::{LeaderEpoch, Offset};

type OwnedHeader = (Vec<u8>, Option<Vec<u8>>);
/// The offset, timestamp, key, value and headers of a record.
type OwnedRecord = (i64, i64, Option<Vec<u8>>, Option<Vec<u8>>, Vec<OwnedHeader>);

fn owned(batch: &Bytes) -> Vec<OwnedRecord> {
    let mut out = Vec::new();
    for_each_record(batch, 1 << 20, |record| {
        let headers = record.record.headers.into_iter();
        out.push((
            record.offset.get(),
            record.timestamp_ms,
            record.record.key.map(<[u8]>::to_vec),
            record.record.value.map(<[u8]>::to_vec),
            headers.map(|header| (header.key.to_vec(), header.value.map(<[u8]>::to_vec))).collect(),
        ));
    })
    .expect("batches from the builder are readable");
    out
}

#[test]
fn records_round_trip() {
    for codec in Compression::ALL {
        let first = three_records(BatchBuilder::new(codec));
        let place = |base| first.place(Offset::new(base), LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes();
        let log = Bytes::from([place(10), place(13)].concat());
        let records = owned(&log);
        assert_eq!(records.len(), 6);
        for (index, base) in [10, 13].into_iter().enumerate() {
            let three = &records[3 * index..3 * index + 3];
            assert_eq!(three[0], (base, NOW, Some(b"key-0".to_vec()), Some(b"value-0".to_vec()), vec![]));
            assert_eq!(three[1], (base + 1, NOW + 5, None, Some(vec![]), vec![]));
            // Header order and duplicate keys are preserved, and null is distinct from empty.
            let headers = vec![(b"h".to_vec(), Some(b"1".to_vec())), (b"h".to_vec(), None)];
            assert_eq!(three[2], (base + 2, NOW + 9, Some(vec![]), None, headers));
        }
    }
}

#[test]
fn for_each_record_skips_control_batches() {
    let marker = three_records(BatchBuilder::new(Compression::None).producer(PRODUCER).transactional().control());
    assert_eq!(owned(marker.bytes()), []);
}

#[test]
fn extreme_timestamps_and_large_values_round_trip() {
    let long = vec![7; 100_000];
    let times = [i64::MAX, 0, -1, i64::MIN + 1];
    for &time in &times {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(NewRecord { timestamp_ms: time, value: Some(&long), ..NewRecord::default() });
        let records = owned(builder.build().bytes());
        assert_eq!((records[0].1, records[0].3.as_ref()), (time, Some(&long)));
    }
}

#[test]
fn batch_emptied_by_compaction_keeps_its_offsets() {
    for codec in Compression::ALL {
        let mut bytes = plain()[..HEADER_LEN].to_vec();
        set(&mut bytes, at::LENGTH, 49i32.to_be_bytes());
        set(&mut bytes, at::RECORD_COUNT, 0i32.to_be_bytes());
        set(&mut bytes, at::ATTRIBUTES, i16::from(codec.bits()).to_be_bytes());
        let batch = edited(&Bytes::from(bytes), |_| {});
        assert_eq!(scan(&batch).finish(), ScanEnd::Complete);
        let records = BatchRecords::open(&batch, 1 << 20).unwrap();
        assert_eq!(records.iter().count(), 0);
        assert_eq!(records.header().last_offset_delta.get(), 2);
    }
}

#[test]
fn batch_without_records_must_have_an_empty_body() {
    for codec in Compression::ALL {
        let without_records =
            |body: &[u8]| edited(&batch_with_body(codec, 3, body), |b| set(b, at::RECORD_COUNT, [0; 4]));
        assert_eq!(BatchRecords::open(&without_records(&[]), 1 << 20).unwrap().iter().count(), 0);
        let hiding = without_records(&plain()[HEADER_LEN..]);
        assert!(matches!(BatchRecords::open(&hiding, 1 << 20), Err(RecordsError::Malformed(_))), "{codec:?}");
    }
}

#[test]
fn find_record_applies_both_bounds() {
    for codec in Compression::ALL {
        let batch = three_records(BatchBuilder::new(codec));
        let find = |timestamp_ms, start| {
            find_record(batch.bytes(), 1 << 20, usize::MAX, timestamp_ms, Offset::new(start)).unwrap()
        };
        assert_eq!(find(NOW + 1, 0), Some((NOW + 5, Offset::new(1))));
        assert_eq!(find(NOW, 2), Some((NOW + 9, Offset::new(2))));
        assert_eq!(find(NOW + 10, 0), None);
    }
}

#[test]
fn corrupt_record_ends_iteration_with_error() {
    let batch = plain();
    for position in HEADER_LEN..batch.len() {
        for flip in [0x01, 0x7f, 0x80] {
            let mut bytes = batch.to_vec();
            bytes[position] ^= flip;
            let records = BatchRecords::open(&bytes, 1 << 20).expect("the header is intact");
            let results: Vec<bool> = records.iter().map(|record| record.is_ok()).collect();
            assert!(results.len() <= 3);
            assert!(results.iter().rev().skip(1).all(|&ok| ok), "an error must be the last item");
        }
    }
    for len in HEADER_LEN..batch.len() {
        assert!(matches!(BatchRecords::open(&batch[..len], 1 << 20), Err(RecordsError::Torn { .. })));
    }
}

#[test]
fn reader_rejects_stored_decompression_bomb() {
    let mut builder = BatchBuilder::new(Compression::Zstd);
    builder.push(NewRecord { value: Some(&vec![0; 4 << 20]), ..NewRecord::default() });
    let batch = builder.build();
    assert!(matches!(
        BatchRecords::open(batch.bytes(), 1 << 20),
        Err(RecordsError::Decompress(DecompressError::TooLarge { .. }))
    ));
}
