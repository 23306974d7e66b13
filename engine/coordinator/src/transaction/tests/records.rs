//! The record formats. The golden bytes were written by `TransactionLog` of Apache Kafka 4.3.1.

use bytes::Bytes;

use super::*;
use crate::RecordError;

const KEY: &str = "0000 0003 74786e";
const EMPTY: &str = "0001 0000000000000007 0000 0000ea60 00 00 00000000000007d0 ffffffffffffffff 00";
const ONGOING: &str = "0001 0000000000000007 0005 0000ea60 01 03 0261020000000300 0262020000000100
    00000000000007d0 00000000000003e8 00";
const PREPARE_COMMIT: &str = "0001 0000000000000007 7fff 0000ea60 02 03 0261020000000300 0262020000000100
    00000000000007d0 00000000000003e8 02 01080000000000000008 02020002";
const COMPLETE_ABORT: &str = "0001 0000000000000008 0000 0000ea60 05 01
    00000000000007d0 00000000000003e8 02 00080000000000000007 02020002";
const ONGOING_VERSION_0: &str = "0000 0000000000000007 0005 0000ea60 01 00000002 0001610000000100000003
    0001620000000100000001 00000000000007d0 00000000000003e8";
const ONGOING_WITH_UNCHANGED_PREVIOUS_ID: &str = "0001 0000000000000007 0005 0000ea60 01 03 0261020000000300
    0262020000000100 00000000000007d0 00000000000003e8 01 00080000000000000007";

fn hex(text: &str) -> Bytes {
    let digits: String = text.split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn decode(value: &Bytes) -> Result<TransactionMetadata, RecordError> {
    TransactionRecord::decode(&hex(KEY), Some(value)).map(|record| record.unwrap().metadata.unwrap())
}

fn empty() -> TransactionMetadata {
    TransactionMetadata::new(ProducerId::new(PRODUCER_ID), TIMEOUT_MS, 2000)
}

fn ongoing() -> TransactionMetadata {
    let mut metadata = TransactionMetadata { producer: producer(5), state: Ongoing, started_ms: 1000, ..empty() };
    metadata.add_partitions(&[("b".to_owned(), 1), ("a".to_owned(), 3)]).unwrap();
    metadata
}

#[test]
fn records_have_kafkas_bytes_and_round_trip() {
    let prepared = TransactionMetadata {
        producer: producer(i16::MAX),
        next_producer_id: Some(ProducerId::new(UNUSED_ID)),
        state: Prepare(Commit),
        version: V2,
        ..ongoing()
    };
    let completed = prepared.complete(Abort, 2000);
    for (metadata, value) in [
        (Some(empty()), Some(EMPTY)),
        (Some(ongoing()), Some(ONGOING)),
        (Some(prepared), Some(PREPARE_COMMIT)),
        (Some(completed), Some(COMPLETE_ABORT)),
        (None, None),
    ] {
        let record = TransactionRecord { transactional_id: ID.to_owned(), metadata };
        let value = value.map(hex);
        assert_eq!((record.key().unwrap(), record.value().unwrap()), (hex(KEY), value.clone()));
        assert_eq!(TransactionRecord::decode(&hex(KEY), value.as_ref()), Ok(Some(record)));
    }
}

#[test]
fn other_encodings_of_kafka_are_read() {
    let with_unknown_tag = format!("{} 01 0901ff", ONGOING.strip_suffix("00").unwrap());
    for value in [ONGOING_VERSION_0, ONGOING_WITH_UNCHANGED_PREVIOUS_ID, &with_unknown_tag] {
        assert_eq!(decode(&hex(value)), Ok(ongoing()));
    }
    assert_eq!(TransactionRecord::decode(&hex("0001 ff"), None), Ok(None));
}

#[test]
fn corrupt_records_are_rejected() {
    let value = hex(PREPARE_COMMIT);
    assert!((0..value.len()).all(|len| decode(&value.slice(..len)).is_err()));
    assert!(decode(&hex(&format!("{PREPARE_COMMIT} 00"))).is_err());
    let with_byte = |at: usize, byte: u8| {
        let mut changed = value.to_vec();
        changed[at] = byte;
        decode(&changed.into()).unwrap_err()
    };
    assert_eq!(with_byte(1, 2), RecordError::Version { version: 2 });
    assert!(matches!(with_byte(2, 0xff), RecordError::Invalid { field: "producer ID", .. }));
    assert_eq!(with_byte(10, 0xff), RecordError::Invalid { field: "producer epoch", value: -1 });
    assert_eq!(with_byte(16, 6), RecordError::Invalid { field: "transaction state", value: 6 });
}
