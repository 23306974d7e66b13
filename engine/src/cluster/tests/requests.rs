//! Tests of the requests that brokers and administrators send to the controller.

use std::time::Duration;

use bytes::Bytes;
use sakia_controller::limits::CLUSTER_PARTITIONS_MAX;
use sakia_metadata::image::{ConfigResource, Standing};
use sakia_metadata::store_capability::{CONFIRMING_FEATURE, Confirms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Reader, STRING_BYTES_MAX, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, PartitionKey, Uuid};
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_quorum::{DescribeQuorumRequest, PartitionData, TopicData};
use sakia_protocol::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_replication::{IsrProposal, Proposed};

use super::harness::{Cluster, FakeBroker, plain};
use crate::cluster::messages::ControlMessage;

fn names(codes: &[(String, ErrorCode)]) -> Vec<(&str, ErrorCode)> {
    codes.iter().map(|(name, code)| (name.as_str(), *code)).collect()
}

#[test]
fn brokers_register_and_auto_create_topics() {
    let cluster = Cluster::new(1);
    let (one, two) = cluster.two_brokers();
    let codes = cluster.auto_create(&one, &["orders", "a b", "__consumer_offsets"]);
    assert_eq!(
        names(&codes),
        [
            ("__consumer_offsets", ErrorCode::None),
            ("a b", ErrorCode::InvalidTopicException),
            ("orders", ErrorCode::None),
        ]
    );
    // Auto-creation responds only after the requesting broker's shards have the topic.
    let (_, partition) = one.partition("orders", 1).expect("the shards have the topic");
    assert_eq!((partition.replicas.len(), partition.isr.len()), (2, 2));
    assert!(partition.leader.is_some());
    assert_eq!(one.seen(|seen| seen.image.topic_named("__consumer_offsets").unwrap().partitions.len()), 3);
    assert_eq!(cluster.auto_create(&two, &["orders"]), [("orders".to_owned(), ErrorCode::None)]);
    assert_eq!(two.partition("orders", 1).map(|found| found.0), one.partition("orders", 1).map(|found| found.0));
    for broker in [&one, &two] {
        assert_eq!(broker.seen(|seen| seen.registrations.clone()), [broker.epoch()]);
    }
}

#[test]
fn broker_topic_defaults_apply_to_auto_creation_but_not_to_create_topics() {
    // The controller's defaults are two partitions and two replicas.
    let cluster = Cluster::new(1);
    let both = cluster.start_broker_with(1, "broker1", &[("num.partitions", "3"), ("default.replication.factor", "3")]);
    let partitions_only = cluster.start_broker_with(2, "broker2", &[("num.partitions", "1")]);
    let neither = cluster.start_broker(4, "broker4");
    cluster.until(|| [1, 2, 4].into_iter().all(|id| both.knows_active(id)));
    let shape = |name: &str| {
        cluster.until(|| both.partition(name, 0).is_some());
        both.seen(|seen| {
            let partitions = &seen.image.topic_named(name).unwrap().partitions;
            (partitions.len(), partitions[0].replicas.len())
        })
    };
    for (broker, name, expected) in [(&both, "a", (3, 3)), (&partitions_only, "b", (1, 2)), (&neither, "c", (2, 2))] {
        assert_eq!(names(&cluster.auto_create(broker, &[name])), [(name, ErrorCode::None)]);
        assert_eq!(shape(name), expected, "topic {name}");
    }
    let request = CreateTopicsRequest { topics: vec![plain("d")], timeout_ms: 10_000, validate_only: false };
    assert_eq!(forwarded(&cluster, &both, 7, &request).topics[0].error_code, 0);
    assert_eq!(shape("d"), (2, 2));
}

#[test]
fn auto_creation_may_exceed_the_partition_limit_of_one_request() {
    let cluster = Cluster::new(1);
    let broker =
        cluster.start_broker_with(1, "broker1", &[("num.partitions", "5001"), ("default.replication.factor", "1")]);
    cluster.until(|| broker.knows_active(1));
    assert_eq!(names(&cluster.auto_create(&broker, &["a", "b"])), [("a", ErrorCode::None), ("b", ErrorCode::None)]);
}

fn propose(cluster: &Cluster, broker: &FakeBroker, key: PartitionKey, proposal: IsrProposal) -> ErrorCode {
    let message = move |reply| ControlMessage::AlterPartition { proposals: vec![(key, proposal)], reply };
    let codes = cluster.tell(broker, message);
    assert_eq!(codes.len(), 1);
    assert_eq!(codes[0].0, key);
    codes[0].1
}

#[test]
fn only_the_leader_with_current_epochs_can_change_the_isr() {
    let cluster = Cluster::new(2);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.until(|| two.partition("orders", 0).is_some());
    let (key, record) = one.partition("orders", 0).unwrap();
    let (leader, follower) = if record.leader == Some(BrokerId::new(1)) { (&one, &two) } else { (&two, &one) };
    let leader_id = record.leader.unwrap();
    let follower_id = *record.replicas.iter().find(|id| **id != leader_id).unwrap();
    let alone = IsrProposal {
        leader_epoch: record.leader_epoch,
        partition_epoch: record.partition_epoch,
        isr: vec![(leader_id, leader.epoch())],
        proposed: Proposed::Members,
    };
    let newer = LeaderEpoch::new(record.leader_epoch.get() + 1);
    let code = propose(&cluster, leader, key, IsrProposal { leader_epoch: newer, ..alone.clone() });
    assert_eq!(code, ErrorCode::NotController);
    let code = propose(&cluster, follower, key, alone.clone());
    assert_eq!(code, ErrorCode::InvalidRequest, "the sender is not the leader");
    let stale = BrokerEpoch::new(leader.epoch().get() - 1);
    let code = propose(&cluster, leader, key, IsrProposal { isr: vec![(leader_id, stale)], ..alone.clone() });
    assert_eq!(code, ErrorCode::IneligibleReplica);
    assert_eq!(one.partition("orders", 0).unwrap().1, record, "rejected proposals change nothing");

    assert_eq!(propose(&cluster, leader, key, alone.clone()), ErrorCode::None);
    let next = PartitionEpoch::new(record.partition_epoch.get() + 1);
    cluster.until(|| [&one, &two].iter().all(|b| b.partition("orders", 0).unwrap().1.partition_epoch == next));
    let after = two.partition("orders", 0).unwrap().1;
    assert_eq!((after.isr.len(), after.leader, after.leader_epoch), (1, record.leader, record.leader_epoch));

    assert_eq!(
        propose(&cluster, leader, key, alone.clone()),
        ErrorCode::InvalidUpdateVersion,
        "the proposal has a stale partition epoch"
    );
    let both = vec![(leader_id, leader.epoch()), (follower_id, follower.epoch())];
    let joined = IsrProposal { isr: both, partition_epoch: next, ..alone.clone() };
    assert_eq!(propose(&cluster, leader, key, joined), ErrorCode::None);
    cluster.until(|| one.partition("orders", 0).unwrap().1.isr.len() == 2);
}

/// Forwards a client's request to the controller through a broker.
fn forwarded<R: Request>(cluster: &Cluster, broker: &FakeBroker, api_version: i16, request: &R) -> R::Response {
    let correlation_id = 41;
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id, client_id: Some("admin".into()) };
    let frame = encode_request(&header, request).unwrap().slice(LENGTH_BYTES..);
    let limit = Duration::from_secs(30);
    let answer: Option<Bytes> = cluster.tell(broker, move |reply| ControlMessage::Forward { frame, limit, reply });
    let answer = answer.expect("the controller responds").slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&answer);
    assert_eq!(decode_response_header(&mut reader, R::KEY, api_version), Ok(correlation_id));
    decode_exact(&answer.slice(reader.position()..), api_version).unwrap()
}

#[test]
fn client_request_is_forwarded_to_the_controller_unchanged() {
    let cluster = Cluster::new(3);
    let (one, two) = cluster.two_brokers();
    let request = CreateTopicsRequest { topics: vec![plain("orders")], ..CreateTopicsRequest::default() };
    let answer = forwarded(&cluster, &one, 7, &request);
    let row = &answer.topics[0];
    assert_eq!((row.error_code, row.num_partitions, row.replication_factor), (0, 2, 2));
    let configs = row.configs.as_ref().unwrap();
    let retention = configs.iter().find(|config| config.name == "retention.ms").unwrap();
    assert_eq!((retention.value.as_deref(), retention.config_source), (Some("604800000"), 5));
    let again = forwarded(&cluster, &two, 7, &request);
    assert_eq!(again.topics[0].error_code, ErrorCode::TopicAlreadyExists.code());
    assert!(again.topics[0].error_message.is_some());
}

/// An error message that quotes such a name must be truncated. Otherwise the response could not be encoded, and the
/// controller would close the connection that all of the broker's forwarded requests share.
#[test]
fn error_for_a_topic_name_of_maximum_length_can_be_encoded() {
    let cluster = Cluster::new(12);
    let (one, _two) = cluster.two_brokers();
    let name = "ä".repeat(STRING_BYTES_MAX / 2);
    let topics = vec![CreatePartitionsTopic { name, count: 5, assignments: None }];
    let request = CreatePartitionsRequest { topics, timeout_ms: 1000, validate_only: false };
    let row = forwarded(&cluster, &one, 3, &request).results.remove(0);
    assert_eq!(row.error_code, ErrorCode::UnknownTopicOrPartition.code());
    assert!(row.error_message.is_some_and(|why| why.starts_with("unknown topic ää")));
}

/// Alters one config of the topic `orders`.
fn alter(cluster: &Cluster, name: &str, config_operation: i8, value: Option<&str>) -> ErrorCode {
    let config = AlterableConfig { name: name.to_owned(), config_operation, value: value.map(str::to_owned) };
    let resource = AlterConfigsResource { resource_type: 2, resource_name: "orders".to_owned(), configs: vec![config] };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    ErrorCode::from_wire(cluster.ask(request, 1).responses[0].error_code)
}

/// Sets several configs of a topic in one request.
fn set(cluster: &Cluster, topic: &str, entries: &[(&str, &str)]) -> (ErrorCode, String) {
    let config = |(name, value): &(&str, &str)| AlterableConfig {
        name: (*name).to_owned(),
        config_operation: 0,
        value: Some((*value).to_owned()),
    };
    let configs = entries.iter().map(config).collect();
    let resource = AlterConfigsResource { resource_type: 2, resource_name: topic.to_owned(), configs };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    let row = cluster.ask(request, 1).responses.remove(0);
    (ErrorCode::from_wire(row.error_code), row.error_message.unwrap_or_default())
}

#[test]
fn topic_config_can_be_altered_only_to_valid_values() {
    let cluster = Cluster::new(8);
    let (one, _) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    let known = || one.seen(|seen| seen.image.topic_named("orders").unwrap().configs.get("retention.ms").cloned());
    assert_eq!(alter(&cluster, "retention.ms", 0, Some("60000")), ErrorCode::None);
    cluster.until(|| known().as_deref() == Some("60000"));
    for (name, value) in
        [("retention.ms", "soon"), ("retention.mss", "1"), ("cleanup.policy", "compact"), ("min.insync.replicas", "0")]
    {
        assert_eq!(alter(&cluster, name, 0, Some(value)), ErrorCode::InvalidConfig, "{name}={value}");
    }
    assert_eq!(alter(&cluster, "retention.ms", 1, None), ErrorCode::None);
    cluster.until(|| known().is_none());
}

#[test]
fn broker_without_tiered_storage_fails_to_start_if_a_topic_requires_it() {
    let tier = [("remote.log.storage.system.enable", "true"), ("remote.log.storage.url", "s3://cold/tier")];
    let mut cluster = Cluster::with(10, &tier);
    let (one, two) = cluster.two_brokers();
    let config = CreatableTopicConfig { name: "remote.storage.enable".to_owned(), value: Some("true".to_owned()) };
    let answer = cluster.create(vec![CreatableTopic { configs: vec![config], ..plain("cold") }]);
    assert_eq!(answer.topics[0].error_code, 0, "{:?}", answer.topics[0].error_message);
    cluster.extra.clear();
    two.machine.crash(sakia_io::sim::Crash::Kill);
    two.machine.up();
    let back = cluster.start_broker(2, "broker2");
    cluster.until(|| back.failure.is_raised());
    assert_eq!(back.seen(|seen| seen.image.index.get()), 0, "the shards must receive no metadata");
    assert!(!one.failure.is_raised());
}

/// Covers R18.
#[test]
fn object_ack_requires_conditional_writes_on_every_assigned_broker() {
    let cluster = Cluster::with(9, &[("remote.wal.object.allow.untiered", "true")]);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    let alter = || alter(&cluster, "remote.wal.ack", 0, Some("object"));
    let create = |replication_factor| {
        let config = CreatableTopicConfig { name: "remote.wal.ack".to_owned(), value: Some("object".to_owned()) };
        let topic = CreatableTopic { replication_factor, configs: vec![config], ..plain("confirmed") };
        let row = cluster.create(vec![topic]).topics.remove(0);
        (ErrorCode::from_wire(row.error_code), row.error_message.unwrap_or_default())
    };
    let find = |broker: &FakeBroker, id| {
        broker.confirming.found(Confirms::WithReplicas);
        let is_known = |seen: &super::harness::Seen| {
            seen.image.brokers[&BrokerId::new(id)].features.contains_key(CONFIRMING_FEATURE)
        };
        cluster.until(|| one.seen(is_known) && one.knows_active(id));
    };
    find(&one, 1);
    let (code, why) = create(2);
    assert_eq!((code, alter()), (ErrorCode::InvalidConfig, ErrorCode::InvalidConfig));
    assert!(why.contains("broker 2") && why.contains("conditional writes"), "{why}");
    find(&two, 2);
    let (code, why) = create(1);
    assert!(code == ErrorCode::InvalidConfig && why.contains("remote.wal.object.allow.zonal"), "{why}");
    assert_eq!((create(2).0, alter()), (ErrorCode::None, ErrorCode::None));
}

/// The config that enables tiered storage.
const TIER: &[(&str, &str)] =
    &[("remote.log.storage.system.enable", "true"), ("remote.log.storage.url", "s3://cold/tier")];

/// Starts two brokers whose object stores support `remote.wal.ack=object` for all topics.
fn two_that_confirm(cluster: &Cluster) -> (FakeBroker, FakeBroker) {
    let (one, two) = cluster.two_brokers();
    for broker in [&one, &two] {
        broker.confirming.found(Confirms::Alone);
    }
    cluster.until(|| {
        one.seen(|seen| seen.image.brokers.values().all(|broker| broker.features.contains_key(CONFIRMING_FEATURE)))
            && one.knows_active(1)
            && one.knows_active(2)
    });
    (one, two)
}

/// Covers R18.
#[test]
fn object_ack_requires_tiered_storage() {
    let cluster = Cluster::with(12, TIER);
    let (one, _two) = two_that_confirm(&cluster);
    cluster.auto_create(&one, &["orders"]);
    let both = [("remote.wal.ack", "object"), ("remote.storage.enable", "true")];
    let create = |configs: &[(&str, &str)]| {
        let config =
            |&(name, value): &(&str, &str)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) };
        let topic = CreatableTopic { configs: configs.iter().map(config).collect(), ..plain("confirmed") };
        ErrorCode::from_wire(cluster.create(vec![topic]).topics[0].error_code)
    };
    let (code, why) = set(&cluster, "orders", &both[..1]);
    assert_eq!((code, create(&both[..1])), (ErrorCode::InvalidConfig, ErrorCode::InvalidConfig));
    assert!(why.contains("remote.storage.enable=true") && why.contains("allow.untiered"), "{why}");
    assert_eq!((set(&cluster, "orders", &both).0, create(&both)), (ErrorCode::None, ErrorCode::None));
}

/// Covers R24.
#[test]
fn wal_metadata_topic_cannot_be_altered_to_object_ack() {
    let cluster = Cluster::new(10);
    let (one, _two) = two_that_confirm(&cluster);
    let name = "__remote_wal_log_metadata";
    cluster.until(|| one.seen(|seen| seen.image.topic_named(name).is_some()));
    let (code, why) = set(&cluster, name, &[("remote.wal.storage.enable", "true"), ("remote.wal.ack", "object")]);
    assert!(code == ErrorCode::InvalidConfig && why.contains("describes WAL objects"), "{why}");
}

#[test]
fn internal_topics_cannot_be_tiered() {
    let cluster = Cluster::with(11, TIER);
    let (one, _two) = cluster.two_brokers();
    let offsets = "__consumer_offsets";
    cluster.auto_create(&one, &[offsets, "orders"]);
    assert_eq!(set(&cluster, "orders", &[("remote.storage.enable", "true")]).0, ErrorCode::None);
    let (code, why) = set(&cluster, offsets, &[("remote.storage.enable", "true")]);
    assert!(code == ErrorCode::InvalidConfig && why.contains("internal topic"), "{why}");
    let config = CreatableTopicConfig { name: "remote.storage.enable".to_owned(), value: Some("true".to_owned()) };
    let created = cluster.create(vec![CreatableTopic { configs: vec![config], ..plain("__remote_log_metadata") }]);
    assert_eq!(ErrorCode::from_wire(created.topics[0].error_code), ErrorCode::InvalidConfig);
}

#[test]
fn producer_ids_are_unique() {
    let cluster = Cluster::new(4);
    let (one, two) = cluster.two_brokers();
    let mut ids = Vec::new();
    for number in 0..1_010 {
        let broker = if number % 100 == 0 { &two } else { &one };
        ids.push(cluster.tell(broker, |reply| ControlMessage::ProducerId { reply }).expect("an ID is allocated"));
    }
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), count);
}

#[test]
fn topics_are_validated_created_expanded_and_deleted() {
    let cluster = Cluster::new(5);
    let (one, _two) = cluster.two_brokers();
    let code = |error: ErrorCode| error.code();
    let validated =
        cluster.ask(CreateTopicsRequest { topics: vec![plain("t")], timeout_ms: 1000, validate_only: true }, 7);
    assert_eq!((validated.topics[0].error_code, validated.topics[0].topic_id), (0, Uuid::ZERO));
    let answer = cluster.create(vec![plain("t"), plain("u"), plain("u"), plain("a.b")]);
    let codes: Vec<(&str, i16)> = answer.topics.iter().map(|row| (row.name.as_str(), row.error_code)).collect();
    assert_eq!(codes, [("t", 0), ("u", code(ErrorCode::InvalidRequest)), ("a.b", 0)]);
    let id = answer.topics[0].topic_id;
    assert_eq!(cluster.create(vec![plain("a_b")]).topics[0].error_code, code(ErrorCode::InvalidTopicException));

    let grow = |count, validate_only| {
        let topics = vec![CreatePartitionsTopic { name: "t".to_owned(), count, assignments: None }];
        let request = CreatePartitionsRequest { topics, timeout_ms: 1000, validate_only };
        cluster.ask(request, 3).results[0].error_code
    };
    assert_eq!(
        (grow(2, false), grow(1, false)),
        (code(ErrorCode::InvalidPartitions), code(ErrorCode::InvalidPartitions))
    );
    assert_eq!((grow(5, true), grow(5, false), grow(5, false)), (0, 0, code(ErrorCode::InvalidPartitions)));
    cluster.until(|| one.partition("t", 4).is_some());

    let delete = |name: Option<&str>, topic_id| {
        let topics = vec![DeleteTopicState { name: name.map(str::to_owned), topic_id }];
        cluster.ask(DeleteTopicsRequest { topics, ..DeleteTopicsRequest::default() }, 6).responses[0].error_code
    };
    cluster.auto_create(&one, &["__consumer_offsets"]);
    assert_eq!(delete(Some("__consumer_offsets"), Uuid::ZERO), code(ErrorCode::InvalidRequest));
    assert_eq!((delete(None, id), delete(None, id)), (0, code(ErrorCode::UnknownTopicId)));
    cluster.until(|| one.partition("t", 0).is_none());
    let by_name = DeleteTopicsRequest { topic_names: vec!["a.b".into(), "t".into()], ..Default::default() };
    let answer = cluster.ask(by_name, 1);
    let codes: Vec<i16> = answer.responses.iter().map(|row| row.error_code).collect();
    assert_eq!(codes, [0, code(ErrorCode::UnknownTopicOrPartition)]);
}

#[test]
fn api_versions_omits_private_requests() {
    let cluster = Cluster::new(6);
    let answer = cluster.ask(ApiVersionsRequest::default(), 4);
    assert!(answer.api_keys.iter().any(|row| row.api_key == ApiKey::CreateTopics.key()));
    assert!(answer.api_keys.iter().all(|row| row.api_key < ApiKey::FIRST_PRIVATE));
}

#[test]
fn elections_use_the_configured_min_insync_replicas() {
    let cluster = Cluster::with(7, &[("min.insync.replicas", "2")]);
    let (one, two) = cluster.two_brokers();
    let value = one.seen(|seen| seen.image.configs[&ConfigResource::Cluster]["min.insync.replicas"].clone());
    assert_eq!(value, "2");
    cluster.auto_create(&one, &["orders"]);
    let leader = one.partition("orders", 0).unwrap().1.leader;
    let (gone, left) = if leader == Some(BrokerId::new(1)) { (&one, &two) } else { (&two, &one) };
    gone.machine.crash(sakia_io::sim::Crash::Kill);
    cluster.until(|| left.partition("orders", 0).unwrap().1.leader != leader);
    // The old leader's removal took the ISR below min.insync.replicas, so it has all committed records and stays
    // eligible.
    assert_eq!(left.partition("orders", 0).unwrap().1.elr, [leader.unwrap()]);
    assert!(matches!(left.standing(leader.unwrap().get()), Some((_, Standing::Fenced))));
}

#[test]
fn describe_quorum_rejects_a_repeated_partition() {
    let cluster = Cluster::new(14);
    let describe = |times| {
        let partitions = vec![PartitionData { partition_index: 0 }; times];
        let topic = TopicData { topic_name: "__cluster_metadata".to_owned(), partitions };
        let mut answer = cluster.ask(DescribeQuorumRequest { topics: vec![topic] }, 2);
        let rows = answer.topics.remove(0).partitions;
        rows.into_iter().map(|row| (row.error_code, row.current_voters.len())).collect::<Vec<_>>()
    };
    assert_eq!(describe(1), [(0, 1)]);
    assert_eq!(describe(2), [(ErrorCode::UnknownTopicOrPartition.code(), 0); 2]);
}

#[test]
fn elect_leaders_rejects_more_partitions_than_a_cluster_can_have() {
    let cluster = Cluster::new(13);
    let asked = TopicPartitions { topic: "orders".to_owned(), partitions: vec![0; CLUSTER_PARTITIONS_MAX + 1] };
    let answer = cluster.ask(ElectLeadersRequest { topic_partitions: Some(vec![asked]), ..Default::default() }, 2);
    assert_eq!((answer.error_code, answer.replica_election_results.len()), (ErrorCode::InvalidRequest.code(), 0));
}

#[test]
fn each_broker_gets_its_own_partition_of_the_wal_metadata_topic() {
    let cluster = Cluster::new(8);
    let (one, two) = cluster.two_brokers();
    let stands = |broker: &FakeBroker| {
        broker.seen(|seen| {
            let topic = seen.image.topic_named("__remote_wal_log_metadata");
            topic.is_some_and(|topic| topic.partitions.len() == 2)
        })
    };
    cluster.until(|| stands(&one) && stands(&two));
    for id in [1, 2].map(BrokerId::new) {
        let number = one.seen(|seen| seen.image.metadata_partitions[&id]);
        let (_, partition) = one.partition("__remote_wal_log_metadata", number.get()).unwrap();
        assert_eq!((partition.replicas.as_slice(), partition.leader), ([id].as_slice(), Some(id)));
    }
}
