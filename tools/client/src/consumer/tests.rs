use sakia_protocol::api::ApiKey;
use sakia_protocol::batch::{BatchBuilder, BatchProducer, CheckedBatch, Compression, NewRecord, TimestampSource};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::messages::fetch::{AbortedTransaction, FetchableTopicResponse};
use sakia_protocol::messages::list_offsets::{
    ListOffsetsPartitionResponse, ListOffsetsResponse, ListOffsetsTopicResponse,
};
use sakia_protocol::transaction::{TxnMarker, TxnProducer, TxnResult};

use super::records::visit_records;
use super::*;
use crate::test_broker::TestBroker;

fn stored(batch: &CheckedBatch, offset: i64) -> Vec<u8> {
    batch.place(Offset::new(offset), LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes().to_vec()
}

fn batch(mut builder: BatchBuilder, offset: i64, count: usize) -> Vec<u8> {
    for _ in 0..count {
        builder.push(NewRecord::default());
    }
    stored(&builder.build(), offset)
}

fn plain(offset: i64, count: usize) -> Vec<u8> {
    batch(BatchBuilder::new(Compression::None), offset, count)
}

fn transactional(producer_id: i64, offset: i64) -> Vec<u8> {
    let TxnProducer { id, epoch } = TxnProducer::from_wire(producer_id, 0).unwrap();
    let producer = BatchProducer { id, epoch, base_sequence: Some(0) };
    batch(BatchBuilder::new(Compression::Lz4).producer(producer).transactional(), offset, 1)
}

fn marker(producer_id: i64, offset: i64, result: TxnResult) -> Vec<u8> {
    let producer = TxnProducer::from_wire(producer_id, 0).unwrap();
    stored(&TxnMarker { producer, result, coordinator_epoch: 0 }.to_batch(0), offset)
}

/// Returns the offsets of the visited records, and the final position.
fn read(bytes: &[u8], aborted: &[(i64, i64)], mut position: i64, end: i64) -> (Vec<i64>, i64) {
    let aborted = aborted.iter().map(|&(producer_id, first_offset)| AbortedTransaction { producer_id, first_offset });
    let mut offsets = Vec::new();
    let flow = visit_records(bytes, aborted.collect(), &mut position, end, |record| {
        offsets.push(record.offset.get());
        ControlFlow::Continue(())
    });
    assert!(flow.unwrap().is_continue());
    (offsets, position)
}

#[test]
fn only_the_aborted_transactions_of_a_producer_are_skipped() {
    let batches = [
        transactional(1, 0),
        marker(1, 1, TxnResult::Commit),
        transactional(1, 2),
        transactional(2, 3),
        plain(4, 1),
        transactional(1, 5),
        marker(1, 6, TxnResult::Abort),
        transactional(1, 7),
        marker(2, 8, TxnResult::Abort),
        marker(1, 9, TxnResult::Commit),
    ];
    assert_eq!(read(&batches.concat(), &[(2, 3), (1, 2)], 0, 10), (vec![0, 4, 7], 10));
    assert_eq!(read(&batches[5..].concat(), &[(1, 2), (2, 3)], 5, 10), (vec![7], 10));
    assert_eq!(read(&batches.concat(), &[], 0, 10), (vec![0, 2, 3, 4, 5, 7], 10));
}

#[test]
fn position_crosses_gaps_but_not_the_end() {
    let bytes = [plain(0, 3), plain(10, 3)].concat();
    assert_eq!(read(&bytes, &[], 1, 12), (vec![1, 2, 10, 11], 12));
    assert_eq!(read(&bytes, &[], 2, 7), (vec![2], 7));
}

#[test]
fn truncated_batch_is_ignored_and_corrupt_batch_is_an_error() {
    let mut bytes = [plain(0, 1), plain(1, 1)].concat();
    let first_len = plain(0, 1).len();
    for len in first_len..bytes.len() {
        assert_eq!(read(&bytes[..len], &[], 0, 9), (vec![0], 1));
    }
    *bytes.last_mut().unwrap() ^= 1;
    let mut position = 0;
    let error = visit_records(&bytes, Vec::new(), &mut position, 9, |_| ControlFlow::Continue(())).unwrap_err();
    assert!(error.to_string().contains("CRC") && position == 1, "{error}");
}

fn consumer(broker: &TestBroker, end: i64) -> Consumer {
    let mut cluster = broker.cluster(Duration::from_secs(60));
    broker.expect(ApiKey::Metadata, broker.topic_metadata(1));
    cluster.partitions(&["t".to_owned()]).unwrap();
    let at = |offset: i64| PartitionOffsets::from([(("t".to_owned(), 0), offset)]);
    Consumer::new(cluster, at(0), &ConsumerEnd::Offsets(at(end)), Isolation::ReadUncommitted)
}

fn expect_fetch(broker: &TestBroker, error: ErrorCode, records: Vec<u8>) {
    let data = PartitionData { error_code: error.code(), records: Some(records.into()), ..Default::default() };
    let topic = FetchableTopicResponse { topic: "t".to_owned(), partitions: vec![data], ..Default::default() };
    broker.expect(ApiKey::Fetch, FetchResponse { responses: vec![topic], ..Default::default() });
}

fn expect_range(broker: &TestBroker, start: i64, end: i64) {
    for offset in [start, end] {
        let partitions = vec![ListOffsetsPartitionResponse { offset, ..Default::default() }];
        let topics = vec![ListOffsetsTopicResponse { name: "t".to_owned(), partitions }];
        broker.expect(ApiKey::ListOffsets, ListOffsetsResponse { topics, ..Default::default() });
    }
}

fn read_to_end(consumer: &mut Consumer) -> Result<Vec<i64>, ClientError> {
    let mut offsets = Vec::new();
    while consumer.remaining() != Some(0) {
        consumer.poll(|_, record| {
            offsets.push(record.offset.get());
            ControlFlow::Continue(())
        })?;
    }
    Ok(offsets)
}

#[test]
fn consumer_follows_the_leader_and_skips_deleted_records() {
    let old = TestBroker::start();
    let new = TestBroker::start();
    let mut consumer = consumer(&old, 6);
    expect_fetch(&old, ErrorCode::None, plain(0, 2));
    expect_fetch(&old, ErrorCode::FencedLeaderEpoch, Vec::new());
    old.expect(ApiKey::Metadata, new.topic_metadata(1));
    expect_fetch(&new, ErrorCode::OffsetOutOfRange, Vec::new());
    expect_range(&new, 4, 8);
    old.expect(ApiKey::Metadata, new.topic_metadata(1));
    expect_fetch(&new, ErrorCode::None, plain(3, 5));
    assert_eq!(read_to_end(&mut consumer).unwrap(), [0, 1, 4, 5]);
}

#[test]
fn truncation_below_the_position_is_an_error() {
    let broker = TestBroker::start();
    let mut consumer = consumer(&broker, 6);
    expect_fetch(&broker, ErrorCode::None, plain(0, 4));
    expect_fetch(&broker, ErrorCode::OffsetOutOfRange, Vec::new());
    expect_range(&broker, 0, 2);
    let error = read_to_end(&mut consumer).unwrap_err().to_string();
    assert!(error.contains("offset 4 is beyond the end of the log at 2"), "{error}");
}
