//! Handles CreateTopics.
//!
//! `plan_topic` validates a topic by Kafka's rules and fills in defaults and replica assignments. The command is
//! validated again in log order, and the response is sent after it has been applied.

use std::collections::BTreeMap;

use sakia_config::internal_topics::{WAL_METADATA_TOPIC, is_internal};
use sakia_config::{BrokerConfig, ConfigDescriber, ConfigEntry, MirrorState, TopicConfig, WalConfig};
use sakia_io::{maybe_yield, random_u64};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, CLUSTER_NAME, ResourceType};
use sakia_metadata::image::{Configs, WalAck};
use sakia_metadata::store_capability::{OBJECT_ACK_FEATURE, STORE_PROBE_FEATURE, required_level};
use sakia_network::access_control::Access;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, Uuid};
use sakia_protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use tracing::info;
use usize_cast::IntoUsize;

use super::describe_quorum::METADATA_TOPIC;
use super::mutation_quota::MutationQuota;
use super::topic_batches::commit_in_batches;
use super::{
    AdminContext, ApiError, ClientAccess, ConfigManager, TOPICS_PER_REQUEST_MAX, admit_topics, any_entry,
    invalid_assignment, invalid_config, invalid_request, random_uuid,
};
use crate::apply::check_topic_name;
use crate::command::CreateTopic;
use crate::limits::{CONFIG_ENTRIES_MAX, NEW_PARTITIONS_MAX};
use crate::placement::{PlacementRequest, ReplicaPlacer};
use crate::{Command, CommandError};

/// The estimated size of the result for one topic, which lists all of its configs.
const RESULT_BYTES: usize = 8 << 10;

/// A validated topic that is ready to be created.
#[derive(Debug)]
struct TopicPlan {
    command: CreateTopic,
    config: TopicConfig,
}

/// A topic of the request, and whether it may be planned.
type AdmittedTopic = (CreatableTopic, Result<(), ApiError>);

pub(super) async fn handle(
    context: &AdminContext<'_>,
    configs: &ConfigManager,
    quota: MutationQuota,
    body: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let CreateTopicsRequest { topics, timeout_ms, validate_only } = body;
    let controller = context.controller;
    let active = controller.ensure_active().await.map_err(ApiError::from);
    let topics = admit(context, active, topics).await;
    let admitted_count = topics.iter().filter(|(_, admitted)| admitted.is_ok()).count();
    context.request.reserve_memory(admitted_count * RESULT_BYTES).await;
    let config = configs.current();
    let describer = ConfigDescriber::new(&config);
    let mut placer = ReplicaPlacer::default();
    let plan = |(topic, admitted): &AdmittedTopic| {
        admitted.clone()?;
        context.check_deadline(Some(timeout_ms))?;
        let plan = plan_topic(&controller.image(), &config, &mut placer, topic, random_uuid(), random_u64())?;
        let command = Command::from(plan.command.clone());
        controller.dry_run(&command)?;
        // Brokers create the internal topics on demand, and a default quota must not keep them from it.
        if !validate_only && !is_internal(&topic.name) {
            quota.charge(command.new_partition_count())?;
        }
        Ok(((!validate_only).then_some(command), plan))
    };
    let mut results = Vec::with_capacity(topics.len());
    let finish = |(topic, _): AdmittedTopic, mut created: Result<TopicPlan, ApiError>| {
        context.audit_if_unknown(&created, format_args!("created topic {}", topic.name));
        match &created {
            Ok(plan) if !validate_only => log_creation(context, &plan.command),
            // If the controller chose the replicas, this error means that those brokers have been fenced since.
            Err(error) if topic.assignments.is_empty() && error.code == ErrorCode::InvalidReplicaAssignment => {
                created = Err(no_brokers_available());
            }
            _ => {}
        }
        let may_describe = context.with_access(|_, access| {
            access.is_allowed(AclOperation::DescribeConfigs, ResourceType::Topic, &topic.name)
        });
        results.push(result(may_describe.then_some(&describer), topic.name, created));
    };
    commit_in_batches(controller, topics, plan, finish).await;
    CreateTopicsResponse { throttle_time_ms: quota.into_throttle_time_ms(), topics: results }
}

/// Returns the controller's response, and empties the request, if the client may create none of its topics.
pub async fn deny_create_topics(
    client: &impl ClientAccess,
    body: &mut CreateTopicsRequest,
) -> Option<CreateTopicsResponse> {
    let is_allowed = |topic: &CreatableTopic| client.with_access(|_, access| may_create(access, &topic.name));
    if any_entry(&body.topics, is_allowed).await {
        return None;
    }
    let mut topics = Vec::new();
    for (topic, admitted) in admit(client, Ok(()), std::mem::take(&mut body.topics)).await {
        maybe_yield().await;
        topics.push(result(None, topic.name, Err(admitted.err().unwrap_or_else(denial))));
    }
    Some(CreateTopicsResponse { throttle_time_ms: 0, topics })
}

/// Makes the checks that precede those of a topic's content. An error in `active` fails every topic.
async fn admit(
    client: &impl ClientAccess,
    active: Result<(), ApiError>,
    topics: Vec<CreatableTopic>,
) -> Vec<AdmittedTopic> {
    let request = active.and_then(|()| check_request_size(&topics));
    let authorize = |name: &str| {
        // The name of the metadata log is rejected as invalid for every principal.
        if name == METADATA_TOPIC {
            return Err(invalid_request("this name is reserved for the metadata log"));
        }
        let is_allowed = client.with_access(|_, access| {
            may_create(access, name) || access.authorize(AclOperation::Create, ResourceType::Topic, name)
        });
        if is_allowed { Ok(()) } else { Err(denial()) }
    };
    admit_topics(topics, |topic| &topic.name, request, authorize).await
}

fn may_create(access: Access<'_>, name: &str) -> bool {
    let on_cluster = |operation| access.is_allowed(operation, ResourceType::Cluster, CLUSTER_NAME);
    on_cluster(AclOperation::Create)
        // Brokers create internal topics in their own name.
        || (is_internal(name) && on_cluster(AclOperation::ClusterAction))
        || access.is_allowed(AclOperation::Create, ResourceType::Topic, name)
}

fn denial() -> ApiError {
    ApiError::with_message(ErrorCode::TopicAuthorizationFailed, "Authorization failed.")
}

fn log_creation(context: &AdminContext<'_>, CreateTopic { topic_id, name, assignments, .. }: &CreateTopic) {
    info!(topic = name, id = %topic_id, partitions = assignments.len(), "created topic");
    let plural = if assignments.len() == 1 { "" } else { "s" };
    context.audit(format_args!("created topic {name} with {} partition{plural}", assignments.len()));
}

/// Enforces the limits on topics and, as in Kafka, on the total number of partitions in one request.
///
/// Topics with the default partition count do not count towards the total, because auto-creation requests them in
/// batches.
fn check_request_size(topics: &[CreatableTopic]) -> Result<(), ApiError> {
    if topics.len() > TOPICS_PER_REQUEST_MAX {
        return Err(invalid_request("too many topics in one request"));
    }
    let counts = topics.iter().map(|topic| match topic.assignments.len() {
        0 => usize::try_from(topic.num_partitions).unwrap_or(0),
        assigned => assigned,
    });
    if counts.sum::<usize>() > NEW_PARTITIONS_MAX {
        return Err(CommandError::TooMany { resource: "partitions in one request", max: NEW_PARTITIONS_MAX }.into());
    }
    Ok(())
}

/// Validates one topic of the request and fills in defaults and replica assignments.
fn plan_topic(
    image: &Image,
    defaults: &BrokerConfig,
    placer: &mut ReplicaPlacer,
    topic: &CreatableTopic,
    topic_id: Uuid,
    seed: u64,
) -> Result<TopicPlan, ApiError> {
    check_topic_name(&topic.name)?;
    if image.topic_named(&topic.name).is_some() {
        return Err(CommandError::TopicExists { name: topic.name.clone() }.into());
    }
    let configs = parse_configs(topic)?;
    let effective = defaults.topic_defaults.with_overrides(&configs).map_err(invalid_config)?;
    TopicConfig::validate_overrides(&configs).map_err(invalid_config)?;
    let assignments = if topic.assignments.is_empty() {
        let request = placement_request(defaults, topic)?;
        placer.assign_replicas(image, request, &configs, seed).map_err(|error| placement_error(request, error))?
    } else {
        manual_assignments(topic)?
    };
    if effective.mirror_state != MirrorState::None && is_internal(&topic.name) {
        return Err(invalid_config("an internal topic cannot be mirrored"));
    }
    if effective.remote_storage_enabled {
        check_tiering_allowed(&topic.name)?;
    }
    if effective.wal_ack == WalAck::Object {
        check_object_ack_allowed(&topic.name)?;
        check_brokers_support_object_ack(image, assignments.iter().map(Vec::as_slice))?;
        check_object_ack_is_tiered(&effective, &defaults.wal)?;
    }
    let command = CreateTopic { topic_id, name: topic.name.clone(), configs, assignments };
    Ok(TopicPlan { command, config: effective })
}

/// Rejects tiered storage for internal topics, because the brokers load those only from local segments.
pub(super) fn check_tiering_allowed(topic: &str) -> Result<(), ApiError> {
    if is_internal(topic) {
        return Err(invalid_config("remote.storage.enable cannot be true for an internal topic"));
    }
    Ok(())
}

/// Rejects `remote.wal.ack=object` for the WAL metadata topic, where each record would require another WAL object and
/// therefore another record (R24).
pub(super) fn check_object_ack_allowed(topic: &str) -> Result<(), ApiError> {
    if topic == WAL_METADATA_TOPIC {
        return Err(invalid_config("remote.wal.ack cannot be object for the topic that describes WAL objects"));
    }
    Ok(())
}

/// Checks that the object stores of all assigned brokers support `remote.wal.ack=object` (R18).
pub(super) fn check_brokers_support_object_ack<'a>(
    image: &Image,
    assignments: impl Iterator<Item = &'a [BrokerId]>,
) -> Result<(), ApiError> {
    let level = |broker: &BrokerId| {
        let range = image.brokers.get(broker).and_then(|broker| broker.features.get(OBJECT_ACK_FEATURE));
        range.map_or(0, |range| range.max)
    };
    for replicas in assignments {
        replicas.iter().try_for_each(|broker| check_stores_are_probed(image, *broker))?;
        if let Some(broker) = replicas.iter().find(|broker| level(broker) == 0) {
            return Err(invalid_config(format!(
                "remote.wal.ack=object requires an object store with conditional writes (If-None-Match); the store of \
                 broker {broker} does not support them, or the broker has no remote WAL. Check the broker's log"
            )));
        }
        let required = required_level(replicas.len());
        if replicas.iter().any(|broker| level(broker) < required) {
            return Err(invalid_config(
                "with one replica and a single-zone object store, losing the zone would lose records; use at least \
                 two replicas, or set remote.wal.object.allow.zonal=true on the brokers",
            ));
        }
    }
    Ok(())
}

/// Returns a retriable error while a broker does not know yet whether its stores support `remote.wal.ack=object`.
pub(super) fn check_stores_are_probed(image: &Image, broker: BrokerId) -> Result<(), ApiError> {
    if image.brokers.get(&broker).is_some_and(|broker| broker.features.contains_key(STORE_PROBE_FEATURE)) {
        let message = format!(
            "broker {broker} has not finished checking its object store for remote.wal.ack=object; try again, and \
             check the broker's log if this persists"
        );
        return Err(ApiError::with_message(ErrorCode::KafkaStorageError, message));
    }
    Ok(())
}

/// Requires tiered storage for `remote.wal.ack=object`, because otherwise only retention frees WAL objects (R18).
pub(super) fn check_object_ack_is_tiered(topic: &TopicConfig, wal: &WalConfig) -> Result<(), ApiError> {
    if topic.remote_storage_enabled || wal.allow_untiered {
        return Ok(());
    }
    Err(invalid_config(
        "remote.wal.ack=object requires remote.storage.enable=true, because the remote WAL would otherwise store the \
         topic for its entire retention period; to allow that, set remote.wal.object.allow.untiered=true on the \
         controllers",
    ))
}

fn parse_configs(topic: &CreatableTopic) -> Result<Configs, ApiError> {
    if topic.configs.len() > CONFIG_ENTRIES_MAX {
        return Err(invalid_config("too many config entries"));
    }
    let mut configs = BTreeMap::new();
    for config in &topic.configs {
        let Some(value) = &config.value else {
            return Err(invalid_config(format!("null value not supported for topic configs: {}", config.name)));
        };
        configs.insert(config.name.clone(), value.clone());
    }
    Ok(configs)
}

/// Returns the partition count and replication factor for automatic assignment. -1 selects the default.
fn placement_request(defaults: &BrokerConfig, topic: &CreatableTopic) -> Result<PlacementRequest, ApiError> {
    let count = match topic.num_partitions {
        -1 => defaults.default_partitions,
        number @ 1.. => number.unsigned_abs().into_usize(),
        _ => {
            let message = "number of partitions was set to an invalid non-positive value";
            return Err(ApiError::with_message(ErrorCode::InvalidPartitions, message));
        }
    };
    check_partition_count(count)?;
    let replication = match topic.replication_factor {
        -1 => defaults.default_replication_factor,
        number @ 1.. => usize::from(number.unsigned_abs()),
        _ => {
            let message = "replication factor was set to an invalid non-positive value";
            return Err(ApiError::with_message(ErrorCode::InvalidReplicationFactor, message));
        }
    };
    Ok(PlacementRequest { first: 0, count, replication })
}

pub(super) fn check_partition_count(count: usize) -> Result<(), CommandError> {
    if count > NEW_PARTITIONS_MAX {
        return Err(CommandError::TooMany { resource: "partitions in one request", max: NEW_PARTITIONS_MAX });
    }
    Ok(())
}

fn no_brokers_available() -> ApiError {
    let message = "no brokers are available; all are fenced, shutting down, cordoned or not yet registered";
    ApiError::with_message(ErrorCode::InvalidReplicationFactor, message)
}

pub(super) fn placement_error(request: PlacementRequest, error: CommandError) -> ApiError {
    let CommandError::InvalidReplicationFactor { known } = error else { return error.into() };
    if known == 0 {
        return no_brokers_available();
    }
    let message = format!(
        "unable to replicate the partition {} time(s): only {known} broker(s) are registered and not cordoned",
        request.replication
    );
    ApiError::with_message(ErrorCode::InvalidReplicationFactor, message)
}

/// Returns the client's manual assignment, which must cover consecutive partitions starting at 0.
fn manual_assignments(topic: &CreatableTopic) -> Result<Vec<Vec<BrokerId>>, ApiError> {
    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        return Err(invalid_request(
            "the number of partitions and the replication factor must be -1 with a manual assignment",
        ));
    }
    let mut entries: Vec<(i32, Vec<BrokerId>)> = Vec::new();
    for entry in &topic.assignments {
        entries.push((entry.partition_index, parse_broker_ids(&entry.broker_ids)?));
    }
    entries.sort();
    if entries.iter().zip(0i32..).any(|((index, _), expected)| *index != expected) {
        return Err(invalid_assignment("partitions should be a consecutive 0-based integer sequence"));
    }
    Ok(entries.into_iter().map(|(_, brokers)| brokers).collect())
}

/// Parses the broker IDs of a manual assignment.
pub(super) fn parse_broker_ids(ids: &[i32]) -> Result<Vec<BrokerId>, ApiError> {
    let invalid = |id| invalid_assignment(format!("{id} is not a valid broker ID"));
    ids.iter().map(|&id| BrokerId::from_wire(id).ok_or_else(|| invalid(id))).collect()
}

/// Builds the result of one topic. `describer` is `None` if the client may not see the topic's configs.
fn result(
    describer: Option<&ConfigDescriber<'_>>,
    name: String,
    created: Result<TopicPlan, ApiError>,
) -> CreatableTopicResult {
    match (created, describer) {
        (Ok(plan), None) => CreatableTopicResult {
            name,
            topic_id: plan.command.topic_id,
            configs: Some(Vec::new()),
            topic_config_error_code: ErrorCode::TopicAuthorizationFailed.code(),
            ..CreatableTopicResult::default()
        },
        (Ok(TopicPlan { command, config: effective }), Some(describer)) => {
            let replication = command.assignments.first().map_or(0, Vec::len);
            CreatableTopicResult {
                name,
                topic_id: command.topic_id,
                num_partitions: i32::try_from(command.assignments.len()).expect("bounded by NEW_PARTITIONS_MAX"),
                replication_factor: i16::try_from(replication).expect("bounded by REPLICAS_MAX"),
                configs: Some(describe_configs(describer, &effective, &command.configs)),
                ..CreatableTopicResult::default()
            }
        }
        (Err(ApiError { code, message, .. }), _) => CreatableTopicResult {
            name,
            error_code: code.code(),
            error_message: message,
            configs: Some(Vec::new()),
            ..CreatableTopicResult::default()
        },
    }
}

/// Lists every config of the new topic with the source of its value.
fn describe_configs(
    describer: &ConfigDescriber<'_>,
    effective: &TopicConfig,
    overrides: &Configs,
) -> Vec<CreatableTopicConfigs> {
    let convert = |ConfigEntry { name, value, source, .. }| CreatableTopicConfigs {
        name: name.into_owned(),
        value,
        read_only: false,
        config_source: source.to_wire(),
        is_sensitive: false,
    };
    describer.new_topic(overrides, effective).into_iter().map(convert).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use sakia_config::ConfigSource;
    use sakia_protocol::messages::create_topics::{CreatableReplicaAssignment, CreatableTopicConfig};

    use super::*;

    pub(crate) fn broker_config() -> BrokerConfig {
        let properties = [
            ("process.roles", "controller"),
            ("node.id", "3"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@c:9093"),
            ("listeners", "CONTROLLER://c:9093"),
            ("num.partitions", "4"),
            ("log.retention.ms", "1000"),
        ];
        let properties = properties.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        BrokerConfig::from_properties(&properties).expect("the config is valid").0
    }

    fn topic(name: &str) -> CreatableTopic {
        CreatableTopic {
            name: name.to_owned(),
            num_partitions: -1,
            replication_factor: -1,
            ..CreatableTopic::default()
        }
    }

    fn code(topic: &CreatableTopic) -> ErrorCode {
        let planned = plan_topic(
            &Image::default(),
            &broker_config(),
            &mut ReplicaPlacer::default(),
            topic,
            Uuid::from_bytes([1; 16]),
            7,
        );
        planned.map_or_else(|rejection| rejection.code, |_| ErrorCode::None)
    }

    #[test]
    fn invalid_partition_count_or_replication_factor_is_rejected() {
        assert_eq!(code(&CreatableTopic { num_partitions: 0, ..topic("t") }), ErrorCode::InvalidPartitions);
        assert_eq!(code(&CreatableTopic { num_partitions: -2, ..topic("t") }), ErrorCode::InvalidPartitions);
        assert_eq!(code(&CreatableTopic { num_partitions: i32::MAX, ..topic("t") }), ErrorCode::PolicyViolation);
        assert_eq!(code(&CreatableTopic { replication_factor: 0, ..topic("t") }), ErrorCode::InvalidReplicationFactor);
        assert_eq!(code(&topic("t")), ErrorCode::InvalidReplicationFactor, "no broker is registered");
    }

    #[test]
    fn total_partitions_per_request_are_limited() {
        let code = |topics: &[CreatableTopic]| {
            check_request_size(topics).map_or_else(|rejection| rejection.code, |()| ErrorCode::None)
        };
        let half = CreatableTopic { num_partitions: 5_000, ..topic("t") };
        assert_eq!(code(&[half.clone(), half.clone(), topic("u")]), ErrorCode::None);
        assert_eq!(code(&[half.clone(), CreatableTopic { num_partitions: 5_001, ..half }]), ErrorCode::PolicyViolation);
        assert_eq!(code(&vec![topic("t"); TOPICS_PER_REQUEST_MAX + 1]), ErrorCode::InvalidRequest);
    }

    #[test]
    fn invalid_names_and_configs_are_rejected() {
        assert_eq!(code(&topic("")), ErrorCode::InvalidTopicException);
        assert_eq!(code(&topic("a b")), ErrorCode::InvalidTopicException);
        let with = |name: &str, value: Option<&str>| CreatableTopic {
            configs: vec![CreatableTopicConfig { name: name.to_owned(), value: value.map(str::to_owned) }],
            ..topic("t")
        };
        assert_eq!(code(&with("cleanup.policy", Some("shrink"))), ErrorCode::InvalidConfig);
        assert_eq!(code(&with("retention.mss", Some("1"))), ErrorCode::InvalidConfig);
        assert_eq!(code(&with("retention.ms", None)), ErrorCode::InvalidConfig);
    }

    #[test]
    fn wal_metadata_topic_cannot_use_object_ack() {
        let error_message = |name: &str| {
            let config = CreatableTopicConfig { name: "remote.wal.ack".to_owned(), value: Some("object".to_owned()) };
            let entry = CreatableReplicaAssignment { partition_index: 0, broker_ids: vec![1] };
            let topic = CreatableTopic { assignments: vec![entry], configs: vec![config], ..topic(name) };
            let planned = plan_topic(
                &Image::default(),
                &broker_config(),
                &mut ReplicaPlacer::default(),
                &topic,
                Uuid::from_bytes([1; 16]),
                7,
            );
            planned.expect_err("no broker is registered").message.unwrap_or_default()
        };
        assert!(error_message(WAL_METADATA_TOPIC).contains("describes WAL objects"));
        assert!(!error_message("orders").contains("describes WAL objects"));
    }

    #[test]
    fn manual_assignment_excludes_counts_and_has_no_gaps() {
        let entries = |numbers: &[i32]| {
            let entry = |number: &i32| CreatableReplicaAssignment { partition_index: *number, broker_ids: vec![2, 1] };
            numbers.iter().map(entry).collect::<Vec<_>>()
        };
        let manual = CreatableTopic { assignments: entries(&[1, 0]), ..topic("t") };
        assert_eq!(code(&manual), ErrorCode::None);
        assert_eq!(code(&CreatableTopic { num_partitions: 2, ..manual.clone() }), ErrorCode::InvalidRequest);
        for numbers in [&[0, 2][..], &[1], &[0, 0]] {
            let gap = CreatableTopic { assignments: entries(numbers), ..topic("t") };
            assert_eq!(code(&gap), ErrorCode::InvalidReplicaAssignment, "{numbers:?}");
        }
    }

    #[test]
    fn response_lists_the_source_of_each_config() {
        let configs = BTreeMap::from([("segment.bytes".to_owned(), "2097152".to_owned())]);
        let effective = broker_config();
        let entries = describe_configs(
            &ConfigDescriber::new(&effective),
            &effective.topic_defaults.with_overrides(&configs).unwrap(),
            &configs,
        );
        let source = |name: &str| entries.iter().find(|entry| entry.name == name).map(|entry| entry.config_source);
        assert_eq!(source("segment.bytes"), Some(ConfigSource::Topic.to_wire()));
        assert_eq!(source("retention.ms"), Some(ConfigSource::StaticBroker.to_wire()));
        assert_eq!(source("flush.ms"), Some(ConfigSource::Default.to_wire()));
    }
}
