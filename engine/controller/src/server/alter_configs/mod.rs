//! Handles AlterConfigs and IncrementalAlterConfigs. The rules for brokers and loggers are in `nodes`.
//!
//! This handler checks that the resulting config is valid, with Kafka's checks in Kafka's order. It commits one batch
//! at a time, because two changes that are valid separately may be invalid together.

mod body;
mod nodes;

use std::collections::BTreeMap;

use sakia_config::{
    BROKER_KEYS, BrokerConfig, DynamicScope, MIRROR_STATE, MirrorState, ResourceType, TOPIC_KEYS, TopicConfig,
    ValueType, find_key, is_sensitive,
};
use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_metadata::acl::{self, AclOperation};
use sakia_metadata::image::{ConfigResource, Configs, PartitionImage, TopicImage, WalAck};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig,
};
use tracing::info;

use super::create_topics::{
    check_brokers_support_object_ack, check_object_ack_allowed, check_object_ack_is_tiered, check_tiering_allowed,
};
use super::security::authorize_config_resource;
use super::topic_batches::commit_next_batch;
use super::{
    AdminContext, ApiError, ClientAccess, ConfigManager, duplicates, error_fields, invalid_config, invalid_request,
};
use crate::apply::{apply_changes, check_topic_name};
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};
use crate::limits::CONFIG_ENTRIES_MAX;
pub use body::AlterConfigsBody;
pub use nodes::preprocess_alter_configs;

// Kafka's IDs of the operations.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// What happens to the overrides that a request does not mention.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OtherKeys {
    /// They stay, as in IncrementalAlterConfigs.
    Kept,
    /// They are removed, as in AlterConfigs.
    Deleted,
}

impl OtherKeys {
    fn of<R: AlterConfigsBody>() -> Self {
        if R::REPLACES_ALL { Self::Deleted } else { Self::Kept }
    }
}

/// A resource of the request, and whether it may be planned.
type AdmittedResource = (AlterConfigsResource, Result<(), ApiError>);

/// What a change of one resource adds to the logs.
struct ChangeSummary {
    /// The kind of the resource.
    target: &'static str,
    changes: Vec<String>,
}

pub(super) async fn handle<R: AlterConfigsBody>(
    context: &AdminContext<'_>,
    configs: &ConfigManager,
    mut body: R,
) -> R::Response {
    let controller = context.controller;
    let other_keys = OtherKeys::of::<R>();
    let validate_only = body.is_validate_only();
    let authorize = |operation, kind, name: &str| context.authorize(operation, kind, name);
    // As in Kafka, the log levels of a controller need ClusterAction.
    let resources = admit(&mut body, authorize, AclOperation::ClusterAction).await;
    // Log levels belong to the process, so a controller alters them even without a quorum.
    let is_logger = |resource: &AlterConfigsResource| resource.resource_type == ResourceType::BrokerLogger.to_wire();
    let needs_quorum = resources.iter().any(|(resource, admitted)| admitted.is_ok() && !is_logger(resource));
    let active = if needs_quorum { controller.ensure_active().await } else { Ok(()) };
    // MirrorMaker periodically sends the unchanged configs of all its topics. They stay out of the log, but only a
    // controller that still leads the quorum can know that nothing changes.
    let is_leader = needs_quorum && active.is_ok() && !validate_only && controller.verify_leadership().await;
    let mut plan_resource = |(resource, admitted): &AdmittedResource| {
        admitted.clone()?;
        if is_logger(resource) {
            nodes::alter_loggers(configs.at_startup().node_id, resource, other_keys, validate_only)?;
            if !validate_only {
                context.audit(format_args!("altered the log levels of node {}", resource.resource_name));
            }
            return Ok((None, None));
        }
        active.clone()?;
        context.check_deadline(None)?;
        let command = plan(&configs.current(), &controller.image(), resource, other_keys)?;
        let events = controller.dry_run(&command.clone().into())?.events;
        if validate_only || (events.is_empty() && is_leader) {
            return Ok((None, None));
        }
        let summary = summarize(&command);
        Ok((Some(command.into()), Some(summary)))
    };
    let mut responses = Vec::with_capacity(resources.len());
    let mut finish = |(resource, _): AdmittedResource, altered: Result<Option<ChangeSummary>, ApiError>| {
        if let Ok(Some(ChangeSummary { target, changes })) = &altered {
            let name = &resource.resource_name;
            info!(name, changes = changes.len(), "altered {target} config");
            let separator = if name.is_empty() { "" } else { " " };
            context.audit(format_args!("altered the config of {target}{separator}{name}: {}", changes.join(", ")));
        }
        context.audit_if_unknown(&altered, format_args!("altered the config of {}", resource.resource_name));
        responses.push(result(resource, altered.map(drop)));
    };
    let mut resources = resources.into_iter();
    while resources.len() > 0 {
        // Other requests get their turn between the batches of a large one.
        let _guard = if needs_quorum { Some(configs.lock().await) } else { None };
        commit_next_batch(controller, &mut resources, &mut plan_resource, &mut finish).await;
    }
    // Commands must follow a new default by the time that the client gets its response.
    if needs_quorum
        && !validate_only
        && let Err(error) = configs.publish_cluster_defaults().await
    {
        let brokers = responses.iter_mut().filter(|it| it.resource_type == ResourceType::Broker.to_wire());
        for response in brokers.filter(|it| it.error_code == ErrorCode::None.code()) {
            (response.error_code, response.error_message) = error_fields::<()>(Err(error.clone().into()));
        }
    }
    R::response(responses)
}

/// Takes the resources out of a request, and makes the checks that precede those of their content. `logger_operation`
/// is what the client needs on the cluster to alter log levels.
async fn admit(
    body: &mut impl AlterConfigsBody,
    authorize: impl Fn(AclOperation, acl::ResourceType, &str) -> bool,
    logger_operation: AclOperation,
) -> Vec<AdmittedResource> {
    let duplicate = || Err(invalid_request("duplicate resource in request"));
    let mut positions = BTreeMap::new();
    let mut admitted: Vec<AdmittedResource> = Vec::new();
    for resource in body.take_resources() {
        maybe_yield().await;
        let key = (resource.resource_type, resource.resource_name.clone());
        let first = *positions.entry(key).or_insert(admitted.len());
        let outcome = admitted.get_mut(first).map_or(Ok(()), |(_, outcome)| {
            *outcome = duplicate();
            duplicate()
        });
        admitted.push((resource, outcome));
    }
    for (resource, outcome) in admitted.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
        maybe_yield().await;
        let name = &resource.resource_name;
        *outcome = match ResourceType::from_wire(resource.resource_type) {
            Some(kind @ ResourceType::BrokerLogger) => {
                authorize_config_resource(&authorize, logger_operation, kind, name)
            }
            Some(kind) => authorize_config_resource(&authorize, AclOperation::AlterConfigs, kind, name),
            None => Err(invalid_request(format!("unknown resource type {}", resource.resource_type))),
        };
    }
    admitted
}

fn summarize(command: &SetConfigs) -> ChangeSummary {
    let target = match command.resource {
        ConfigResource::Cluster => "cluster default",
        ConfigResource::Broker(_) => "broker",
        ConfigResource::Topic(_) => "topic",
        ConfigResource::Group(_) => "group",
    };
    ChangeSummary { target, changes: command.changes.iter().map(describe_change).collect() }
}

/// Describes a change for the audit log, without a sensitive value.
fn describe_change(ConfigChange { name, operation, value }: &ConfigChange) -> String {
    let name = DynamicScope::key_name(name);
    let value = if is_sensitive(name, value) { "[hidden]" } else { value.as_str() };
    match operation {
        ConfigOperation::Set => format!("{name}={value}"),
        ConfigOperation::Delete => format!("{name} deleted"),
        ConfigOperation::Append => format!("{name}+={value}"),
        ConfigOperation::Subtract => format!("{name}-={value}"),
    }
}

/// Validates one resource of the request and converts it into a command.
fn plan(
    defaults: &BrokerConfig,
    image: &Image,
    resource: &AlterConfigsResource,
    other_keys: OtherKeys,
) -> Result<SetConfigs, ApiError> {
    let AlterConfigsResource { resource_name: name, configs, .. } = resource;
    check_entries(configs)?;
    let none = Configs::new();
    match ResourceType::from_wire(resource.resource_type) {
        Some(ResourceType::Topic | ResourceType::Group) if name.is_empty() => {
            Err(invalid_request("the resource name is empty; the defaults of topics and groups are broker configs"))
        }
        Some(ResourceType::Topic) => {
            let current = image.topic_named(name).map_or(&none, |topic| &topic.configs);
            let changes = parse_changes(configs, current, other_keys, topic_list_default)?;
            check_topic_name(name)?;
            let next = apply_changes(current, &changes);
            TopicConfig::validate_overrides(&next).map_err(invalid_config)?;
            let config = defaults.topic_defaults.with_overrides(&next).map_err(invalid_config)?;
            let unknown =
                || ApiError::with_message(ErrorCode::UnknownTopicOrPartition, format!("unknown topic {name}"));
            let topic = image.topic_named(name).ok_or_else(unknown)?;
            check_transition(defaults, image, topic, &config)?;
            Ok(SetConfigs { resource: ConfigResource::Topic(topic.id), changes })
        }
        Some(ResourceType::Group) => {
            let current = image.group_configs(name).unwrap_or(&none);
            let changes = parse_changes(configs, current, other_keys, |_| None)?;
            // The bounds may have changed since the other overrides were accepted.
            let is_kept = |(key, value): &(String, String)| current.get(key) == Some(value);
            let (kept, changed): (Configs, Configs) = apply_changes(current, &changes).into_iter().partition(is_kept);
            defaults.groups.defaults.with_overrides(&kept).validate_overrides(&changed).map_err(invalid_config)?;
            // The previous release would reject every further change of the group.
            let is_share_key = |key: &String| key.starts_with("share.") || key.starts_with("errors.");
            if !image.has_share_and_streams_groups() && changed.keys().any(is_share_key) {
                let message = "share groups are disabled until `sakia cluster features --finalize 2`";
                return Err(ApiError::with_message(ErrorCode::InvalidConfig, message.to_owned()));
            }
            Ok(SetConfigs { resource: ConfigResource::Group(name.clone()), changes })
        }
        Some(ResourceType::Broker) => {
            let is_controller = |id| {
                let is_configured = defaults.quorum.voters.iter().any(|voter| voter.id == id);
                id == defaults.node_id || is_configured || image.voters.contains_key(&id)
            };
            nodes::plan(image, is_controller, resource, other_keys)
        }
        Some(ResourceType::ClientMetrics) => {
            Err(invalid_request("client metrics subscriptions (KIP-714) are not supported"))
        }
        Some(ResourceType::BrokerLogger) | None => {
            Err(invalid_request(format!("unknown resource type {}", resource.resource_type)))
        }
    }
}

/// Checks the rules that apply to every resource type.
fn check_entries(configs: &[AlterableConfig]) -> Result<(), ApiError> {
    if configs.len() > CONFIG_ENTRIES_MAX {
        return Err(invalid_request("too many config entries in one request"));
    }
    if let Some(name) = duplicates(configs.iter().map(|config| &config.name)).first() {
        return Err(invalid_request(format!("duplicate config key {name}")));
    }
    match configs.iter().find(|config| config.value.is_none() && config.config_operation != DELETE) {
        Some(config) => Err(invalid_request(format!("null value not supported for {}", config.name))),
        None => Ok(()),
    }
}

/// Returns the value from which APPEND and SUBTRACT start if the topic has no override, or `None` if the key is not a
/// list. As in Kafka, it is the default of the key, regardless of `server.properties`.
fn topic_list_default(name: &str) -> Option<&'static str> {
    let key = find_key(TOPIC_KEYS, name).filter(|key| ValueType::of(key) == ValueType::List)?;
    Some(find_key(BROKER_KEYS, key.default).map_or("", |broker_key| broker_key.default))
}

fn parse_changes(
    configs: &[AlterableConfig],
    current: &Configs,
    other_keys: OtherKeys,
    list_default: fn(&str) -> Option<&'static str>,
) -> Result<Vec<ConfigChange>, ApiError> {
    let mut changes = Vec::with_capacity(configs.len());
    for config in configs {
        let name = config.name.clone();
        let value = config.value.clone().unwrap_or_default();
        let operation = match config.config_operation {
            SET => ConfigOperation::Set,
            DELETE => ConfigOperation::Delete,
            APPEND => ConfigOperation::Append,
            SUBTRACT => ConfigOperation::Subtract,
            other => return Err(invalid_request(format!("unknown config operation {other} for {name}"))),
        };
        changes.push(match operation {
            ConfigOperation::Set => ConfigChange { name, operation, value },
            ConfigOperation::Delete => deletion(name),
            ConfigOperation::Append | ConfigOperation::Subtract => {
                let message = || format!("cannot append to or subtract from {name}, because it is not a list");
                let default = list_default(&name).ok_or_else(|| invalid_config(message()))?;
                let change = ConfigChange { name, operation, value };
                if current.contains_key(&change.name) { change } else { applied_to_default(change, default) }
            }
        });
    }
    if other_keys == OtherKeys::Deleted {
        let others = current.keys().filter(|name| configs.iter().all(|config| config.name != **name));
        changes.extend(others.cloned().map(deletion));
    }
    Ok(changes)
}

fn deletion(name: String) -> ConfigChange {
    ConfigChange { name, operation: ConfigOperation::Delete, value: String::new() }
}

/// Turns a list operation on a key without an override into `Set`, because the metadata log knows no defaults.
fn applied_to_default(change: ConfigChange, default: &str) -> ConfigChange {
    let before = Configs::from([(change.name.clone(), default.to_owned())]);
    let value = apply_changes(&before, std::slice::from_ref(&change)).remove(&change.name).unwrap_or_default();
    ConfigChange { operation: ConfigOperation::Set, value, ..change }
}

/// Checks that an existing topic can change to `config`.
fn check_transition(
    defaults: &BrokerConfig,
    image: &Image,
    topic: &TopicImage,
    config: &TopicConfig,
) -> Result<(), ApiError> {
    let mirror_state = MirrorState::from_value(topic.configs.get(MIRROR_STATE).map(String::as_str));
    if !mirror_state.can_change_to(config.mirror_state) {
        return Err(invalid_config(format!(
            "{MIRROR_STATE} cannot change from {} to {}; only a new topic can be mirrored, and only `sakia mirror \
             promote` ends that",
            mirror_state.name(),
            config.mirror_state.name()
        )));
    }
    if config.remote_storage_enabled && !topic.is_tiered() {
        check_tiering_allowed(&topic.name)?;
    }
    if topic.is_tiered() && !config.remote_storage_enabled {
        if !config.remote_delete_on_disable {
            let message = "disabling remote.storage.enable deletes the topic's remote segments; set \
                 remote.log.delete.on.disable=true as well";
            return Err(invalid_config(message));
        }
        let uses_object_ack = |partition: &PartitionImage| partition.wal_ack == WalAck::Object;
        if config.wal_ack == WalAck::Object || topic.partitions.iter().any(uses_object_ack) {
            let message = "cannot disable tiered storage while remote.wal.ack=object, because the remote WAL does not \
                 retain tiered records; set remote.wal.ack=replica first and wait until the partition leaders log \
                 that it is in effect";
            return Err(invalid_config(message));
        }
    }
    if config.wal_ack == WalAck::Object && topic.wal_ack() == WalAck::Replica {
        check_object_ack_allowed(&topic.name)?;
        let assignments =
            topic.partitions.iter().flat_map(|record| [record.original_replicas(), record.target_replicas()]);
        check_brokers_support_object_ack(image, assignments)?;
        check_object_ack_is_tiered(config, &defaults.wal)?;
    }
    Ok(())
}

fn result(resource: AlterConfigsResource, altered: Result<(), ApiError>) -> AlterConfigsResourceResponse {
    let (error_code, error_message) = error_fields(altered);
    AlterConfigsResourceResponse {
        error_code,
        error_message,
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_metadata::event::TopicCreated;
    use sakia_protocol::ids::{MetadataIndex, Uuid};

    use super::*;
    use crate::server::create_topics::tests::broker_config;

    const THROTTLED: &str = "leader.replication.throttled.replicas";

    type Entry<'a> = (&'a str, i8, Option<&'a str>);

    /// Plans a request against an image in which the topic `orders` has the overrides `retention.ms=1` and
    /// `THROTTLED=0:1`. Returns the resulting overrides of that topic, or those that a group would get.
    fn alter(
        resource_type: ResourceType,
        name: &str,
        entries: &[Entry<'_>],
        other_keys: OtherKeys,
    ) -> Result<String, ErrorCode> {
        let current: Configs = [("retention.ms".into(), "1".into()), (THROTTLED.into(), "0:1".into())].into();
        let id = Uuid::from_bytes([1; 16]);
        let topic = TopicImage { configs: current.clone(), ..TopicImage::new(id, "orders", Vec::new()) };
        let mut image = Image::default();
        image.apply(MetadataIndex::new(1), &TopicCreated { topic: Arc::new(topic) }.into());
        let config = |&(name, config_operation, value): &Entry<'_>| AlterableConfig {
            name: name.to_owned(),
            config_operation,
            value: value.map(str::to_owned),
        };
        let configs = entries.iter().map(config).collect();
        let resource =
            AlterConfigsResource { resource_type: resource_type.to_wire(), resource_name: name.to_owned(), configs };
        let command = plan(&broker_config(), &image, &resource, other_keys).map_err(|error| error.code)?;
        let current = if resource_type == ResourceType::Topic { current } else { Configs::new() };
        let next = apply_changes(&current, &command.changes);
        Ok(next.into_values().collect::<Vec<_>>().join(" "))
    }

    fn alter_orders(entries: &[Entry<'_>]) -> Result<String, ErrorCode> {
        alter(ResourceType::Topic, "orders", entries, OtherKeys::Kept)
    }

    #[test]
    fn operations_change_only_their_keys() {
        assert_eq!(alter_orders(&[("retention.ms", SET, Some("2"))]).unwrap(), "0:1 2");
        assert_eq!(alter_orders(&[("retention.ms", DELETE, None), ("unknown", DELETE, Some("x"))]).unwrap(), "0:1");
        assert_eq!(alter_orders(&[(THROTTLED, APPEND, Some("0:1,1:2"))]).unwrap(), "0:1,1:2 1");
        assert_eq!(alter_orders(&[(THROTTLED, SUBTRACT, Some("0:1"))]).unwrap(), " 1");
        assert_eq!(alter_orders(&[("preallocate", SET, Some("FALSE"))]).unwrap(), "0:1 FALSE 1");
    }

    #[test]
    fn list_without_an_override_starts_from_the_default() {
        assert_eq!(alter_orders(&[("cleanup.policy", APPEND, Some(""))]).unwrap(), "delete 0:1 1");
        let follower = ("follower.replication.throttled.replicas", APPEND, Some("3:4"));
        assert_eq!(alter_orders(&[follower]).unwrap(), "3:4 0:1 1");
    }

    #[test]
    fn legacy_request_deletes_the_other_overrides() {
        let replace = |entries| alter(ResourceType::Topic, "orders", entries, OtherKeys::Deleted).unwrap();
        assert_eq!(replace(&[("flush.ms", SET, Some("7"))]), "7");
        assert_eq!(replace(&[]), "");
    }

    #[test]
    fn invalid_entries_get_kafkas_error_codes() {
        let set = ("retention.ms", SET, Some("1"));
        for entries in [&[("retention.ms", SET, None)][..], &[set, set], &[("retention.ms", 9, Some("1"))]] {
            assert_eq!(alter_orders(entries), Err(ErrorCode::InvalidRequest), "{entries:?}");
        }
        for entry in [("retention.ms", APPEND, Some("1")), (THROTTLED, APPEND, Some("*")), ("x", SET, Some("1"))] {
            assert_eq!(alter_orders(&[entry]), Err(ErrorCode::InvalidConfig), "{entry:?}");
        }
    }

    #[test]
    fn resource_is_checked_in_kafkas_order() {
        let valid = [("retention.ms", SET, Some("1"))];
        let unknown = [("x", SET, Some("1"))];
        for (resource_type, name, entries, code) in [
            (ResourceType::Topic, "", &valid, ErrorCode::InvalidRequest),
            (ResourceType::Topic, "a b", &unknown, ErrorCode::InvalidTopicException),
            (ResourceType::Topic, "absent", &unknown, ErrorCode::InvalidConfig),
            (ResourceType::Topic, "absent", &valid, ErrorCode::UnknownTopicOrPartition),
            (ResourceType::Group, "", &valid, ErrorCode::InvalidRequest),
            (ResourceType::Group, "g", &valid, ErrorCode::InvalidConfig),
            (ResourceType::Broker, "", &valid, ErrorCode::InvalidRequest),
        ] {
            assert_eq!(alter(resource_type, name, entries, OtherKeys::Kept), Err(code), "{resource_type:?} {name}");
        }
        let session = [("consumer.session.timeout.ms", SET, Some("50000"))];
        assert_eq!(alter(ResourceType::Group, "any group", &session, OtherKeys::Kept).unwrap(), "50000");
    }
}
