//! Tests of what leaders, followers and other brokers tell clients about a partition. The expected values are those of
//! Apache Kafka, with which the differential test compares many more.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use sakia_protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use sakia_protocol::messages::describe_topic_partitions::{DescribeTopicPartitionsRequest, TopicRequest};
use sakia_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::MINUTE;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::Workload;

const TOPIC: &str = "orders";
const RECORDS: i64 = 100;
const CONSUMER: i32 = -1;
const DEBUGGER: i32 = -2;

/// Three brokers and a topic of two partitions. The first has [`RECORDS`] records, and its first replica leads.
struct Fixture {
    cluster: Cluster,
}

impl Fixture {
    fn new(replicas: &[i32], ack: &'static str, configs: &[(&'static str, &str)]) -> Self {
        let configs = configs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        let cluster = Cluster::started(1, &ClusterSpec { brokers: 3, configs, ..ClusterSpec::default() });
        let fixture = Self { cluster };
        let assignment = vec![replicas.to_vec(); 2];
        fixture.run(1, async move |kafka| {
            kafka.create_assigned_topic(TOPIC, assignment, &[("remote.wal.ack", ack)]).await
        });
        checks::wait_full_isr(&fixture.cluster, &[(TOPIC.to_owned(), 0)]);
        fixture.write(Acks::All);
        fixture
    }

    /// Runs an action with a new client that knows only one broker.
    fn run<T: 'static>(&self, broker: usize, action: impl AsyncFnOnce(Rc<KafkaClient>) -> T + 'static) -> T {
        let kafka = KafkaClient::new("tool", &self.cluster.hosts()[broker - 1..broker]);
        let running = async move { action(kafka).await };
        self.cluster.run_client(MINUTE, running).expect("request timed out")
    }

    /// Produces [`RECORDS`] records, and gives the followers time to learn the high watermark.
    fn write(&self, acks: Acks) {
        let cluster = &self.cluster;
        let history = History::new();
        let steady = Workload::steady(&(TOPIC.to_owned(), 0), "writer", acks);
        let workload = Workload { records_max: RECORDS.unsigned_abs(), records: 10..11, ..steady };
        cluster.spawn_producer(&history, workload);
        cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
        cluster.world.run_for(Duration::from_secs(2));
    }

    fn call<R: Request + 'static>(&self, broker: usize, version: i16, request: R) -> R::Response {
        let response = self.run(broker, async move |kafka| kafka.any_peer().call(&request, version, MINUTE).await);
        response.expect("the broker should respond")
    }

    fn fetch(&self, broker: usize, version: i16, fetch_offset: i64, last_fetched_epoch: i32) -> PartitionData {
        let entry =
            FetchPartition { fetch_offset, last_fetched_epoch, partition_max_bytes: 1 << 20, ..Default::default() };
        let topic_id = self.run(broker, async |kafka| kafka.partition(TOPIC, 0).await).expect("the topic exists").0;
        let topics = vec![FetchTopic { topic: TOPIC.to_owned(), topic_id, partitions: vec![entry] }];
        let request = FetchRequest { topics, ..FetchRequest::default() };
        self.call(broker, version, request).responses.remove(0).partitions.remove(0)
    }

    fn fetch_error(&self, broker: usize, version: i16, fetch_offset: i64) -> ErrorCode {
        ErrorCode::from_wire(self.fetch(broker, version, fetch_offset, -1).error_code)
    }

    fn list_offset(&self, broker: usize, replica_id: i32, epoch: i32, timestamp: i64) -> Result<i64, ErrorCode> {
        let entry = ListOffsetsPartition { partition_index: 0, current_leader_epoch: epoch, timestamp };
        let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions: vec![entry] }];
        let response = self.call(broker, 7, ListOffsetsRequest { replica_id, topics, ..Default::default() });
        let entry = &response.topics[0].partitions[0];
        if entry.error_code == 0 { Ok(entry.offset) } else { Err(ErrorCode::from_wire(entry.error_code)) }
    }

    fn delete_records(&self, broker: usize, offset: i64) -> ErrorCode {
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.to_owned(), partitions }];
        let response = self.call(broker, 2, DeleteRecordsRequest { topics, timeout_ms: 30_000 });
        ErrorCode::from_wire(response.topics[0].partitions[0].error_code)
    }

    /// Kills a broker, and waits until the controller has fenced it.
    fn kill(&mut self, broker: usize) {
        self.cluster.crash_broker(broker - 1, Crash::Kill);
        self.cluster.world.run_for(MINUTE);
    }
}

fn describe_request() -> DescribeTopicPartitionsRequest {
    DescribeTopicPartitionsRequest { topics: vec![TopicRequest { name: TOPIC.to_owned() }], ..Default::default() }
}

#[test]
fn follower_serves_only_consumers_and_tools_that_know_it_is_one() {
    let fixture = Fixture::new(&[1, 2], "replica", &[]);
    assert_eq!(fixture.fetch_error(2, 10, 0), ErrorCode::NotLeaderOrFollower);
    assert_eq!(fixture.fetch_error(2, 11, 0), ErrorCode::None);
    assert_eq!(fixture.list_offset(2, DEBUGGER, -1, LATEST), Ok(RECORDS));
    assert_eq!(fixture.list_offset(2, DEBUGGER, -1, EARLIEST), Ok(0));
    assert_eq!(fixture.list_offset(3, DEBUGGER, -1, LATEST), Err(ErrorCode::NotLeaderOrFollower));
    assert_eq!(fixture.list_offset(2, 1, -1, LATEST), Err(ErrorCode::NotLeaderOrFollower));
    assert_eq!(fixture.list_offset(2, CONSUMER, 0, LATEST), Err(ErrorCode::NotLeaderOrFollower));
    assert_eq!(fixture.list_offset(2, CONSUMER, 7, LATEST), Err(ErrorCode::UnknownLeaderEpoch));
    assert_eq!(fixture.delete_records(2, -2), ErrorCode::NotLeaderOrFollower);
}

#[test]
fn follower_judges_a_position_only_if_commits_wait_for_it() {
    let fixture = Fixture::new(&[1, 2], "replica", &[]);
    assert_eq!(fixture.fetch_error(2, 12, RECORDS + 1), ErrorCode::OffsetOutOfRange);
    assert_eq!(fixture.fetch(2, 12, RECORDS + 1, 0).diverging_epoch.end_offset, RECORDS);
    drop(fixture);

    let fixture = Fixture::new(&[1, 2], "object", &[]);
    assert_eq!(fixture.fetch_error(2, 12, RECORDS), ErrorCode::None);
    assert_eq!(fixture.fetch_error(2, 12, RECORDS + 1), ErrorCode::OffsetNotAvailable);
    assert_eq!(fixture.fetch(2, 12, RECORDS + 1, 0).diverging_epoch.end_offset, -1);
}

#[test]
fn follower_that_cannot_reach_its_leader_judges_no_position() {
    let mut fixture = Fixture::new(&[1, 2], "replica", &[("broker.session.timeout.ms", "120000")]);
    fixture.cluster.crash_broker(0, Crash::PowerLoss);
    fixture.cluster.world.run_for(MINUTE);
    assert_eq!(fixture.fetch_error(2, 12, 0), ErrorCode::None);
    assert_eq!(fixture.fetch_error(2, 12, RECORDS + 1), ErrorCode::OffsetNotAvailable);
}

#[test]
fn follower_that_has_left_the_isr_unknowingly_judges_no_position() {
    let fixture = Fixture::new(&[1, 2], "replica", &[]);
    let cluster = &fixture.cluster;
    for other in [&cluster.brokers[0], &cluster.controllers[0]] {
        cluster.world.network().partition(&cluster.brokers[1].machine, &other.machine);
    }
    // This takes less time than the follower's fetch needs to time out.
    fixture.write(Acks::All);
    assert_eq!(fixture.fetch_error(2, 12, 2 * RECORDS), ErrorCode::OffsetNotAvailable);
    assert_eq!(fixture.fetch(2, 12, 2 * RECORDS, 0).diverging_epoch.end_offset, -1);
}

#[test]
fn uncommitted_records_are_in_range_but_visible_only_to_tools() {
    let configs = [("broker.session.timeout.ms", "120000"), ("replica.lag.time.max.ms", "120000")];
    let mut fixture = Fixture::new(&[1, 2, 3], "replica", &configs);
    fixture.cluster.crash_broker(2, Crash::PowerLoss);
    fixture.write(Acks::Leader);
    let data = fixture.fetch(2, 12, RECORDS + 10, -1);
    assert_eq!((data.error_code, data.high_watermark, data.records.unwrap_or_default().len()), (0, RECORDS, 0));
    assert_eq!(fixture.list_offset(1, CONSUMER, -1, LATEST), Ok(RECORDS));
    assert_eq!(fixture.list_offset(2, DEBUGGER, -1, LATEST), Ok(2 * RECORDS));
    assert_eq!(fixture.delete_records(1, -2), ErrorCode::OffsetOutOfRange);
}

#[test]
fn epoch_of_deleted_records_ends_at_the_log_start_offset() {
    let mut fixture = Fixture::new(&[1, 2], "replica", &[]);
    fixture.kill(1);
    fixture.write(Acks::All);
    assert_eq!(fixture.delete_records(2, RECORDS + 5), ErrorCode::None);
    let partitions = vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch: -1, leader_epoch: 0 }];
    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.to_owned(), partitions }];
    let response = fixture.call(2, 4, OffsetForLeaderEpochRequest { replica_id: CONSUMER, topics });
    assert_eq!(response.topics[0].partitions[0].end_offset, RECORDS + 5);
    assert!(fixture.fetch(2, 12, RECORDS + 5, 0).records.is_some_and(|records| !records.is_empty()));
}

#[test]
fn stopped_replicas_are_described_as_in_kafka() {
    let mut fixture = Fixture::new(&[1, 2], "replica", &[]);
    let metadata = |fixture: &Fixture, version| {
        let topics = Some(vec![MetadataRequestTopic { name: Some(TOPIC.to_owned()), ..Default::default() }]);
        let mut response = fixture.call(3, version, MetadataRequest { topics, ..Default::default() });
        let entry = response.topics.remove(0).partitions.remove(0);
        (ErrorCode::from_wire(entry.error_code), entry.replica_nodes, entry.isr_nodes)
    };
    fixture.kill(2);
    assert_eq!(metadata(&fixture, 0), (ErrorCode::ReplicaNotAvailable, vec![1], vec![1]));
    assert_eq!(metadata(&fixture, 1), (ErrorCode::None, vec![1, 2], vec![1]));
    fixture.kill(1);
    assert_eq!(metadata(&fixture, 1), (ErrorCode::LeaderNotAvailable, vec![1, 2], vec![]));
    let entry = fixture.call(3, 0, describe_request()).topics.remove(0).partitions.remove(0);
    assert_eq!((entry.error_code, entry.isr_nodes, entry.eligible_leader_replicas), (0, vec![], Some(vec![1])));
    let current = fixture.fetch(3, 16, 0, -1).current_leader;
    assert_eq!((current.leader_id, current.leader_epoch), (-1, entry.leader_epoch));
}

#[test]
fn broker_configs_limit_responses_and_group_protocols() {
    let configs = [
        ("fetch.max.bytes", "1024"),
        ("max.request.partition.size.limit", "1"),
        ("group.coordinator.rebalance.protocols", "classic"),
    ];
    let fetched_bytes = |fixture: &Fixture| fixture.fetch(1, 12, 0, -1).records.unwrap_or_default().len();
    let unlimited_bytes = fetched_bytes(&Fixture::new(&[1, 2], "replica", &[]));
    let fixture = Fixture::new(&[1, 2], "replica", &configs);
    assert!((1..unlimited_bytes / 2).contains(&fetched_bytes(&fixture)));
    let page = fixture.call(1, 0, describe_request());
    assert_eq!((page.topics[0].partitions.len(), page.next_cursor.map(|cursor| cursor.partition_index)), (1, Some(1)));

    let unsupported = ErrorCode::UnsupportedVersion.code();
    assert_eq!(fixture.call(1, 1, ConsumerGroupHeartbeatRequest::default()).error_code, unsupported);
    let request = ConsumerGroupDescribeRequest { group_ids: vec!["readers".to_owned()], ..Default::default() };
    assert_eq!(fixture.call(1, 1, request).groups[0].error_code, unsupported);
}
