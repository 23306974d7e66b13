use std::sync::mpsc::Receiver;

use sakia_protocol::api::ApiKey;
use sakia_protocol::batch::BatchHeader;
use sakia_protocol::messages::describe_configs::DescribeConfigsResponse;
use sakia_protocol::messages::init_producer_id::InitProducerIdResponse;
use sakia_protocol::messages::produce::{ProduceResponse, TopicProduceResponse};

use super::*;
use crate::test_broker::TestBroker;

const LONG: Duration = Duration::from_secs(60);

/// Returns a producer that does not know the topic's size limit.
fn producer(broker: &TestBroker, partitions: i32, retry_timeout: Duration) -> Producer {
    broker.expect(ApiKey::Metadata, broker.topic_metadata(partitions));
    broker.expect(ApiKey::DescribeConfigs, DescribeConfigsResponse::default());
    broker.expect(ApiKey::InitProducerId, InitProducerIdResponse { producer_id: 9, ..Default::default() });
    Producer::new(broker.cluster(retry_timeout), "t", Acks::All, Compression::None).unwrap()
}

/// Expects a request, and responds with the error codes of partitions 0, 1 and so on.
fn expect_produce(broker: &TestBroker, errors: &[ErrorCode]) -> Receiver<ProduceRequest> {
    let rows = errors.iter().zip(0..).map(|(error, index)| PartitionProduceResponse {
        index,
        error_code: error.code(),
        base_offset: 10,
        ..Default::default()
    });
    let topic =
        TopicProduceResponse { name: "t".to_owned(), partition_responses: rows.collect(), ..Default::default() };
    broker.capture(ApiKey::Produce, Some(ProduceResponse { responses: vec![topic], ..Default::default() }))
}

/// Returns the partition, the base sequence and the record count of each batch.
fn batches(request: &Receiver<ProduceRequest>) -> Vec<(i32, i32, u32)> {
    let partitions = request.try_recv().unwrap().topic_data.remove(0).partition_data.into_iter();
    let describe = |data: PartitionProduceData| {
        let header = BatchHeader::parse(&data.records.unwrap()).unwrap();
        (data.index, header.producer.unwrap().base_sequence.unwrap(), header.record_count)
    };
    partitions.map(describe).collect()
}

fn send_to(producer: &mut Producer, first_id: u64, partitions: &[i32]) {
    for (partition, id) in partitions.iter().zip(first_id..) {
        producer.send(id, ProducerRecord { partition: Some(*partition), ..Default::default() }).unwrap();
    }
}

#[test]
fn retry_goes_to_the_new_leader_with_the_same_sequence() {
    let old = TestBroker::start();
    let new = TestBroker::start();
    let mut producer = producer(&old, 2, LONG);
    let first = expect_produce(&old, &[ErrorCode::None, ErrorCode::NotLeaderOrFollower]);
    old.expect(ApiKey::Metadata, old.topic_metadata(2));
    let lost = old.capture(ApiKey::Produce, None::<ProduceResponse>);
    old.expect(ApiKey::Metadata, new.topic_metadata(2));
    let [retried, next] = [(); 2].map(|()| expect_produce(&new, &[ErrorCode::None; 2]));
    for first_id in [1, 4] {
        send_to(&mut producer, first_id, &[0, 1, 1]);
        producer.flush().unwrap();
    }
    assert_eq!(batches(&first), [(0, 0, 1), (1, 0, 2)]);
    assert_eq!([batches(&lost), batches(&retried)], [[(1, 0, 2)], [(1, 0, 2)]]);
    assert_eq!(batches(&next), [(0, 1, 1), (1, 2, 2)]);
    assert_eq!(producer.written().values().map(|written| written.count).collect::<Vec<_>>(), [2, 4]);
}

#[test]
fn oversized_batch_is_split_until_one_record_remains() {
    let broker = TestBroker::start();
    let mut producer = producer(&broker, 1, LONG);
    let too_large = ErrorCode::MessageTooLarge;
    let none = ErrorCode::None;
    let requests = [too_large, none, too_large, too_large].map(|error| expect_produce(&broker, &[error]));
    send_to(&mut producer, 1, &[0; 4]);
    let error = producer.flush().unwrap_err().to_string();
    assert!(error.contains("max.message.bytes"), "{error}");
    assert_eq!(requests.map(|request| batches(&request)[0]), [(0, 0, 4), (0, 0, 2), (0, 2, 2), (0, 2, 1)]);
    assert_eq!(producer.unwritten(), UnwrittenRecords { last_id: Some(2), ..Default::default() });
}

#[test]
fn failure_separates_rejected_from_unacknowledged_records() {
    let broker = TestBroker::start();
    let mut producer = producer(&broker, 3, Duration::ZERO);
    expect_produce(&broker, &[ErrorCode::None, ErrorCode::NotEnoughReplicas, ErrorCode::RequestTimedOut]);
    send_to(&mut producer, 1, &[0, 1, 2, 0, 1]);
    producer.flush().unwrap_err();
    assert_eq!(producer.unwritten(), UnwrittenRecords { last_id: Some(4), rejected: vec![2], unacknowledged: vec![3] });
}
