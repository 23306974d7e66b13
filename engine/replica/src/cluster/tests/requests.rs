//! Tests of the requests that brokers and administrators send to the controller.

use std::time::Duration;

use bytes::Bytes;
use sakia_controller::limits::ADMIN_ENTRIES_MAX;
use sakia_metadata::image::{BrokerState, ConfigResource};
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, ObjectAckSupport, STORE_PROBE_FEATURE};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Reader, STRING_BYTES_MAX, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, TopicIdPartition, Uuid};
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_quorum::{DescribeQuorumRequest, PartitionData, TopicData};
use sakia_protocol::messages::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_replication::{IsrProposal, ProposalKind};
use sakia_security::Principal;

use super::harness::{Cluster, FakeBroker, default_topic};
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
    assert_eq!(one.observed(|observed| observed.image.topic_named("__consumer_offsets").unwrap().partitions.len()), 3);
    assert_eq!(cluster.auto_create(&two, &["orders"]), [("orders".to_owned(), ErrorCode::None)]);
    assert_eq!(
        two.partition("orders", 1).map(|partition| partition.0),
        one.partition("orders", 1).map(|partition| partition.0)
    );
    for broker in [&one, &two] {
        assert_eq!(broker.observed(|observed| observed.registrations.clone()), [broker.epoch()]);
    }
}

#[test]
fn broker_topic_defaults_apply_to_auto_creation_but_not_to_create_topics() {
    // The controller's defaults are two partitions and two replicas.
    let cluster = Cluster::new(1);
    let both = cluster.start_broker_with(1, "broker1", &[("num.partitions", "3"), ("default.replication.factor", "3")]);
    let partitions_only = cluster.start_broker_with(2, "broker2", &[("num.partitions", "1")]);
    let neither = cluster.start_broker(4, "broker4");
    cluster.run_until(|| [1, 2, 4].into_iter().all(|id| both.sees_active(id)));
    let shape = |name: &str| {
        cluster.run_until(|| both.partition(name, 0).is_some());
        both.observed(|observed| {
            let partitions = &observed.image.topic_named(name).unwrap().partitions;
            (partitions.len(), partitions[0].replicas.len())
        })
    };
    for (broker, name, expected) in [(&both, "a", (3, 3)), (&partitions_only, "b", (1, 2)), (&neither, "c", (2, 2))] {
        assert_eq!(names(&cluster.auto_create(broker, &[name])), [(name, ErrorCode::None)]);
        assert_eq!(shape(name), expected, "topic {name}");
    }
    let request = CreateTopicsRequest { topics: vec![default_topic("d")], timeout_ms: 10_000, validate_only: false };
    assert_eq!(forward(&cluster, &both, 7, &request).topics[0].error_code, 0);
    assert_eq!(shape("d"), (2, 2));
}

#[test]
fn auto_creation_may_exceed_the_partition_limit_of_one_request() {
    let cluster = Cluster::new(1);
    let broker =
        cluster.start_broker_with(1, "broker1", &[("num.partitions", "5001"), ("default.replication.factor", "1")]);
    cluster.run_until(|| broker.sees_active(1));
    assert_eq!(names(&cluster.auto_create(&broker, &["a", "b"])), [("a", ErrorCode::None), ("b", ErrorCode::None)]);
}

fn propose(cluster: &Cluster, broker: &FakeBroker, key: TopicIdPartition, proposal: IsrProposal) -> ErrorCode {
    let message = move |reply| ControlMessage::AlterPartition { proposals: vec![(key, proposal)], reply };
    let codes = cluster.call_broker(broker, message);
    assert_eq!(codes.len(), 1);
    assert_eq!(codes[0].0, key);
    codes[0].1
}

#[test]
fn only_the_leader_with_current_epochs_can_change_the_isr() {
    let cluster = Cluster::new(2);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    cluster.run_until(|| two.partition("orders", 0).is_some());
    let (key, record) = one.partition("orders", 0).unwrap();
    let (leader, follower) = if record.leader == Some(BrokerId::new(1)) { (&one, &two) } else { (&two, &one) };
    let leader_id = record.leader.unwrap();
    let follower_id = *record.replicas.iter().find(|id| **id != leader_id).unwrap();
    let shrink = IsrProposal {
        leader_epoch: record.leader_epoch,
        partition_epoch: record.partition_epoch,
        isr: vec![(leader_id, leader.epoch())],
        kind: ProposalKind::Isr,
    };
    let newer = LeaderEpoch::new(record.leader_epoch.get() + 1);
    let code = propose(&cluster, leader, key, IsrProposal { leader_epoch: newer, ..shrink.clone() });
    assert_eq!(code, ErrorCode::NotController);
    let code = propose(&cluster, follower, key, shrink.clone());
    assert_eq!(code, ErrorCode::InvalidRequest, "the sender is not the leader");
    let stale = BrokerEpoch::new(leader.epoch().get() - 1);
    let code = propose(&cluster, leader, key, IsrProposal { isr: vec![(leader_id, stale)], ..shrink.clone() });
    assert_eq!(code, ErrorCode::IneligibleReplica);
    assert_eq!(one.partition("orders", 0).unwrap().1, record, "rejected proposals change nothing");

    assert_eq!(propose(&cluster, leader, key, shrink.clone()), ErrorCode::None);
    let next = PartitionEpoch::new(record.partition_epoch.get() + 1);
    cluster.run_until(|| [&one, &two].iter().all(|b| b.partition("orders", 0).unwrap().1.partition_epoch == next));
    let after = two.partition("orders", 0).unwrap().1;
    assert_eq!((after.isr.len(), after.leader, after.leader_epoch), (1, record.leader, record.leader_epoch));

    assert_eq!(
        propose(&cluster, leader, key, shrink.clone()),
        ErrorCode::InvalidUpdateVersion,
        "the proposal has a stale partition epoch"
    );
    let both = vec![(leader_id, leader.epoch()), (follower_id, follower.epoch())];
    let joined = IsrProposal { isr: both, partition_epoch: next, ..shrink.clone() };
    assert_eq!(propose(&cluster, leader, key, joined), ErrorCode::None);
    cluster.run_until(|| one.partition("orders", 0).unwrap().1.isr.len() == 2);
}

/// Forwards a client's request to the controller through a broker.
fn forward<R: Request>(cluster: &Cluster, broker: &FakeBroker, api_version: i16, request: &R) -> R::Response {
    let correlation_id = 41;
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id, client_id: Some("admin".into()) };
    let frame = encode_request(&header, request).unwrap().slice(LENGTH_BYTES..);
    let limit = Duration::from_secs(30);
    let client = ForwardedClient::new(Principal::anonymous(), [127, 0, 0, 1].into());
    let response: Option<Bytes> =
        cluster.call_broker(broker, move |reply| ControlMessage::Forward { frame, client, timeout: limit, reply });
    let response = response.expect("the controller responds").slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&response);
    assert_eq!(decode_response_header(&mut reader, R::KEY, api_version), Ok(correlation_id));
    decode_exact(&response.slice(reader.position()..), api_version).unwrap()
}

#[test]
fn client_request_is_forwarded_to_the_controller_unchanged() {
    let cluster = Cluster::new(3);
    let (one, two) = cluster.two_brokers();
    let request = CreateTopicsRequest { topics: vec![default_topic("orders")], ..CreateTopicsRequest::default() };
    let response = forward(&cluster, &one, 7, &request);
    let result = &response.topics[0];
    assert_eq!((result.error_code, result.num_partitions, result.replication_factor), (0, 2, 2));
    let configs = result.configs.as_ref().unwrap();
    let retention = configs.iter().find(|config| config.name == "retention.ms").unwrap();
    assert_eq!((retention.value.as_deref(), retention.config_source), (Some("604800000"), 5));
    let again = forward(&cluster, &two, 7, &request);
    assert_eq!(again.topics[0].error_code, ErrorCode::TopicAlreadyExists.code());
    assert!(again.topics[0].error_message.is_some());
}

/// An error message that quotes such a name must be truncated. Otherwise the response could not be encoded.
#[test]
fn error_for_a_config_name_of_maximum_length_can_be_encoded() {
    let cluster = Cluster::new(12);
    let (one, _two) = cluster.two_brokers();
    let name = "ä".repeat(STRING_BYTES_MAX / 2);
    let configs = vec![CreatableTopicConfig { name, value: None }];
    let topics = vec![CreatableTopic { configs, ..default_topic("t") }];
    let request = CreateTopicsRequest { topics, timeout_ms: 1000, validate_only: false };
    let result = forward(&cluster, &one, 7, &request).topics.remove(0);
    assert_eq!(result.error_code, ErrorCode::InvalidConfig.code());
    assert!(result.error_message.is_some_and(|message| message.contains("ää")));
}

#[test]
fn deletion_of_many_topics_may_take_the_whole_timeout() {
    let cluster = Cluster::new(14);
    let (one, _two) = cluster.two_brokers();
    let topic_names: Vec<_> = (0..751).map(|number| format!("topic-{number}")).collect();
    cluster.create_topics(topic_names.iter().map(|name| default_topic(name)).collect());
    // The fourth batch starts after more than the minimum timeout of one second.
    cluster.controller.disk().slow(Duration::from_millis(400));
    let request = DeleteTopicsRequest { topic_names, timeout_ms: 30_000, ..Default::default() };
    let responses = forward(&cluster, &one, 5, &request).responses;
    assert_eq!(responses.iter().filter(|response| response.error_code == 0).count(), 751);
}

/// Alters one config of the topic `orders`.
fn alter(cluster: &Cluster, name: &str, config_operation: i8, value: Option<&str>) -> ErrorCode {
    let config = AlterableConfig { name: name.to_owned(), config_operation, value: value.map(str::to_owned) };
    let resource = AlterConfigsResource { resource_type: 2, resource_name: "orders".to_owned(), configs: vec![config] };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
    ErrorCode::from_wire(cluster.call_controller(request, 1).responses[0].error_code)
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
    let result = cluster.call_controller(request, 1).responses.remove(0);
    (ErrorCode::from_wire(result.error_code), result.error_message.unwrap_or_default())
}

#[test]
fn topic_config_can_be_altered_only_to_valid_values() {
    let cluster = Cluster::new(8);
    let (one, _) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    let known =
        || one.observed(|observed| observed.image.topic_named("orders").unwrap().configs.get("retention.ms").cloned());
    assert_eq!(alter(&cluster, "retention.ms", 0, Some("60000")), ErrorCode::None);
    cluster.run_until(|| known().as_deref() == Some("60000"));
    for (name, value) in
        [("retention.ms", "soon"), ("retention.mss", "1"), ("cleanup.policy", "shrink"), ("min.insync.replicas", "0")]
    {
        assert_eq!(alter(&cluster, name, 0, Some(value)), ErrorCode::InvalidConfig, "{name}={value}");
    }
    assert_eq!(alter(&cluster, "retention.ms", 1, None), ErrorCode::None);
    cluster.run_until(|| known().is_none());
}

#[test]
fn broker_without_tiered_storage_fails_to_start_if_a_topic_requires_it() {
    let tier = [("remote.log.storage.system.enable", "true"), ("remote.log.storage.url", "s3://cold/tier")];
    let mut cluster = Cluster::with_config(10, &tier);
    let (one, two) = cluster.two_brokers();
    let config = CreatableTopicConfig { name: "remote.storage.enable".to_owned(), value: Some("true".to_owned()) };
    let response = cluster.create_topics(vec![CreatableTopic { configs: vec![config], ..default_topic("cold") }]);
    assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0].error_message);
    cluster.extra.clear();
    two.machine.crash(sakia_io::sim::Crash::Kill);
    two.machine.power_on();
    let restarted = cluster.start_broker(2, "broker2");
    cluster.run_until(|| restarted.failure.is_raised());
    assert_eq!(restarted.observed(|observed| observed.image.index.get()), 0, "the shards must receive no metadata");
    assert!(!one.failure.is_raised());
}

/// Covers R18.
#[test]
fn object_ack_requires_conditional_writes_on_every_assigned_broker() {
    let cluster = Cluster::with_config(9, &[("remote.wal.object.allow.untiered", "true")]);
    let (one, two) = cluster.two_brokers();
    cluster.auto_create(&one, &["orders"]);
    let alter = || alter(&cluster, "remote.wal.ack", 0, Some("object"));
    let create = |replication_factor| {
        let config = CreatableTopicConfig { name: "remote.wal.ack".to_owned(), value: Some("object".to_owned()) };
        let topic = CreatableTopic { replication_factor, configs: vec![config], ..default_topic("confirmed") };
        let result = cluster.create_topics(vec![topic]).topics.remove(0);
        (ErrorCode::from_wire(result.error_code), result.error_message.unwrap_or_default())
    };
    let finish_probe = |broker: &FakeBroker, id| {
        broker.store_capabilities.set(ObjectAckSupport::ReplicatedTopics);
        let is_known = |observed: &super::harness::Observed| {
            observed.image.brokers[&BrokerId::new(id)].features.contains_key(OBJECT_ACK_FEATURE)
        };
        cluster.run_until(|| one.observed(is_known) && one.sees_active(id));
    };
    finish_probe(&one, 1);
    assert_eq!((create(2).0, alter()), (ErrorCode::KafkaStorageError, ErrorCode::KafkaStorageError));
    two.store_capabilities.set(ObjectAckSupport::Unsupported);
    let is_probed = |observed: &super::harness::Observed| {
        !observed.image.brokers[&BrokerId::new(2)].features.contains_key(STORE_PROBE_FEATURE)
    };
    cluster.run_until(|| one.observed(is_probed) && one.sees_active(2));
    let (code, message) = create(2);
    assert_eq!((code, alter()), (ErrorCode::InvalidConfig, ErrorCode::InvalidConfig));
    assert!(message.contains("broker 2") && message.contains("conditional writes"), "{message}");
    finish_probe(&two, 2);
    let (code, message) = create(1);
    assert!(code == ErrorCode::InvalidConfig && message.contains("remote.wal.object.allow.zonal"), "{message}");
    assert_eq!((create(2).0, alter()), (ErrorCode::None, ErrorCode::None));
}

/// The config that enables tiered storage.
const TIERED_STORAGE: &[(&str, &str)] =
    &[("remote.log.storage.system.enable", "true"), ("remote.log.storage.url", "s3://cold/tier")];

/// Starts two brokers whose object stores support `remote.wal.ack=object` for all topics.
fn two_brokers_with_object_ack(cluster: &Cluster) -> (FakeBroker, FakeBroker) {
    let (one, two) = cluster.two_brokers();
    for broker in [&one, &two] {
        broker.store_capabilities.set(ObjectAckSupport::AllTopics);
    }
    cluster.run_until(|| {
        one.observed(|observed| {
            observed.image.brokers.values().all(|broker| broker.features.contains_key(OBJECT_ACK_FEATURE))
        }) && one.sees_active(1)
            && one.sees_active(2)
    });
    (one, two)
}

/// Covers R18.
#[test]
fn object_ack_requires_tiered_storage() {
    let cluster = Cluster::with_config(12, TIERED_STORAGE);
    let (one, _two) = two_brokers_with_object_ack(&cluster);
    cluster.auto_create(&one, &["orders"]);
    let both = [("remote.wal.ack", "object"), ("remote.storage.enable", "true")];
    let create = |configs: &[(&str, &str)]| {
        let config =
            |&(name, value): &(&str, &str)| CreatableTopicConfig { name: name.into(), value: Some(value.into()) };
        let topic = CreatableTopic { configs: configs.iter().map(config).collect(), ..default_topic("confirmed") };
        ErrorCode::from_wire(cluster.create_topics(vec![topic]).topics[0].error_code)
    };
    let (code, message) = set(&cluster, "orders", &both[..1]);
    assert_eq!((code, create(&both[..1])), (ErrorCode::InvalidConfig, ErrorCode::InvalidConfig));
    assert!(message.contains("remote.storage.enable=true") && message.contains("allow.untiered"), "{message}");
    assert_eq!((set(&cluster, "orders", &both).0, create(&both)), (ErrorCode::None, ErrorCode::None));
}

/// Covers R24.
#[test]
fn wal_metadata_topic_cannot_be_altered_to_object_ack() {
    let cluster = Cluster::new(10);
    let (one, _two) = two_brokers_with_object_ack(&cluster);
    let name = "__remote_wal_log_metadata";
    cluster.run_until(|| one.observed(|observed| observed.image.topic_named(name).is_some()));
    let (code, message) = set(&cluster, name, &[("remote.wal.storage.enable", "true"), ("remote.wal.ack", "object")]);
    assert!(code == ErrorCode::InvalidConfig && message.contains("describes WAL objects"), "{message}");
}

#[test]
fn internal_topics_cannot_be_tiered() {
    let cluster = Cluster::with_config(11, TIERED_STORAGE);
    let (one, _two) = cluster.two_brokers();
    let offsets = "__consumer_offsets";
    cluster.auto_create(&one, &[offsets, "orders"]);
    assert_eq!(set(&cluster, "orders", &[("remote.storage.enable", "true")]).0, ErrorCode::None);
    let (code, message) = set(&cluster, offsets, &[("remote.storage.enable", "true"), ("cleanup.policy", "delete")]);
    assert!(code == ErrorCode::InvalidConfig && message.contains("internal topic"), "{message}");
    let config = CreatableTopicConfig { name: "remote.storage.enable".to_owned(), value: Some("true".to_owned()) };
    let created =
        cluster.create_topics(vec![CreatableTopic { configs: vec![config], ..default_topic("__remote_log_metadata") }]);
    assert_eq!(ErrorCode::from_wire(created.topics[0].error_code), ErrorCode::InvalidConfig);
}

#[test]
fn producer_ids_are_unique() {
    let cluster = Cluster::new(4);
    let (one, two) = cluster.two_brokers();
    let mut ids = Vec::new();
    for number in 0..1_010 {
        let broker = if number % 100 == 0 { &two } else { &one };
        ids.push(
            cluster
                .call_broker(broker, |reply| ControlMessage::GenerateProducerId { reply })
                .expect("an ID is allocated"),
        );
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
    let validated = cluster.call_controller(
        CreateTopicsRequest { topics: vec![default_topic("t")], timeout_ms: 1000, validate_only: true },
        7,
    );
    assert_eq!((validated.topics[0].error_code, validated.topics[0].topic_id.is_zero()), (0, false));
    let response =
        cluster.create_topics(vec![default_topic("t"), default_topic("u"), default_topic("u"), default_topic("a.b")]);
    let codes: Vec<(&str, i16)> =
        response.topics.iter().map(|result| (result.name.as_str(), result.error_code)).collect();
    assert_eq!(codes, [("t", 0), ("u", code(ErrorCode::InvalidRequest)), ("a.b", 0)]);
    let id = response.topics[0].topic_id;
    assert_eq!(
        cluster.create_topics(vec![default_topic("a_b")]).topics[0].error_code,
        code(ErrorCode::InvalidTopicException)
    );

    let grow = |count, validate_only| {
        let topics = vec![CreatePartitionsTopic { name: "t".to_owned(), count, assignments: None }];
        let request = CreatePartitionsRequest { topics, timeout_ms: 1000, validate_only };
        cluster.call_controller(request, 3).results[0].error_code
    };
    assert_eq!(
        (grow(2, false), grow(1, false)),
        (code(ErrorCode::InvalidPartitions), code(ErrorCode::InvalidPartitions))
    );
    assert_eq!((grow(5, true), grow(5, false), grow(5, false)), (0, 0, code(ErrorCode::InvalidPartitions)));
    cluster.run_until(|| one.partition("t", 4).is_some());

    let delete = |name: Option<&str>, topic_id| {
        let topics = vec![DeleteTopicState { name: name.map(str::to_owned), topic_id }];
        cluster.call_controller(DeleteTopicsRequest { topics, ..DeleteTopicsRequest::default() }, 6).responses[0]
            .error_code
    };
    cluster.auto_create(&one, &["__consumer_offsets"]);
    assert_eq!(delete(Some("__consumer_offsets"), Uuid::ZERO), code(ErrorCode::InvalidRequest));
    assert_eq!((delete(None, id), delete(None, id)), (0, code(ErrorCode::UnknownTopicId)));
    cluster.run_until(|| one.partition("t", 0).is_none());
    let by_name = DeleteTopicsRequest { topic_names: vec!["a.b".into(), "t".into()], ..Default::default() };
    let response = cluster.call_controller(by_name, 1);
    let codes: Vec<i16> = response.responses.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [0, code(ErrorCode::UnknownTopicOrPartition)]);
}

#[test]
fn api_versions_omits_private_requests() {
    let cluster = Cluster::new(6);
    let response = cluster.call_controller(ApiVersionsRequest::default(), 4);
    assert!(response.api_keys.iter().any(|result| result.api_key == ApiKey::CreateTopics.key()));
    assert!(response.api_keys.iter().all(|result| result.api_key < ApiKey::FIRST_PRIVATE));
}

#[test]
fn elections_use_the_configured_min_insync_replicas() {
    let cluster = Cluster::with_config(7, &[("min.insync.replicas", "2")]);
    let (one, two) = cluster.two_brokers();
    let value =
        one.observed(|observed| observed.image.configs[&ConfigResource::Cluster]["min.insync.replicas"].clone());
    assert_eq!(value, "2");
    cluster.auto_create(&one, &["orders"]);
    let leader = one.partition("orders", 0).unwrap().1.leader;
    let (crashed, survivor) = if leader == Some(BrokerId::new(1)) { (&one, &two) } else { (&two, &one) };
    crashed.machine.crash(sakia_io::sim::Crash::Kill);
    cluster.run_until(|| survivor.partition("orders", 0).unwrap().1.leader != leader);
    // The old leader's removal took the ISR below min.insync.replicas, so it has all committed records and stays
    // eligible.
    assert_eq!(survivor.partition("orders", 0).unwrap().1.elr, [leader.unwrap()]);
    assert!(matches!(survivor.broker_state(leader.unwrap().get()), Some((_, BrokerState::Fenced))));
}

#[test]
fn describe_quorum_rejects_a_repeated_partition() {
    let cluster = Cluster::new(14);
    let describe = |times| {
        let partitions = vec![PartitionData { partition_index: 0 }; times];
        let topic = TopicData { topic_name: "__cluster_metadata".to_owned(), partitions };
        let mut response = cluster.call_controller(DescribeQuorumRequest { topics: vec![topic] }, 2);
        let results = response.topics.remove(0).partitions;
        results.into_iter().map(|result| (result.error_code, result.current_voters.len())).collect::<Vec<_>>()
    };
    assert_eq!(describe(1), [(0, 1)]);
    assert_eq!(describe(2), [(ErrorCode::UnknownTopicOrPartition.code(), 0); 2]);
}

#[test]
fn elect_leaders_rejects_more_partitions_than_a_cluster_can_have() {
    let cluster = Cluster::new(13);
    let requested = TopicPartitions { topic: "orders".to_owned(), partitions: vec![0; ADMIN_ENTRIES_MAX + 1] };
    let response = cluster
        .call_controller(ElectLeadersRequest { topic_partitions: Some(vec![requested]), ..Default::default() }, 2);
    assert_eq!((response.error_code, response.replica_election_results.len()), (ErrorCode::InvalidRequest.code(), 0));
}

#[test]
fn each_broker_gets_its_own_partition_of_the_wal_metadata_topic() {
    let cluster = Cluster::new(8);
    let (one, two) = cluster.two_brokers();
    let has_topic = |broker: &FakeBroker| {
        broker.observed(|observed| {
            let topic = observed.image.topic_named("__remote_wal_log_metadata");
            topic.is_some_and(|topic| topic.partitions.len() == 2)
        })
    };
    cluster.run_until(|| has_topic(&one) && has_topic(&two));
    for id in [1, 2].map(BrokerId::new) {
        let number = one.observed(|observed| observed.image.metadata_partitions[&id]);
        let (_, partition) = one.partition("__remote_wal_log_metadata", number.get()).unwrap();
        assert_eq!((partition.replicas.as_slice(), partition.leader), ([id].as_slice(), Some(id)));
    }
}
