//! Handles DescribeConfigs, which returns the configs of topics, groups and brokers with the source of each value.
//!
//! Brokers and controllers share this handler. Each node responds from its own config and metadata.

use std::collections::BTreeSet;
use std::rc::Rc;

use sakia_config::{
    BrokerConfig, ConfigDescriber, ConfigEntry, ConfigSource, ConfigSynonym, Loggers, ResourceType, TopicConfig,
    ValueType,
};
use sakia_io::maybe_yield;
use sakia_metadata::acl::{self, AclOperation};
use sakia_metadata::image::Configs;
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};

use super::security::authorize_config_resource;
use super::{ApiError, invalid_request};
use crate::apply::check_topic_name;

/// The maximum number of configs that one request can describe, apart from those of distinct topics.
///
/// A request can repeat a resource or invent any number of groups, and would otherwise cause a response that is
/// thousands of times larger. Further resources get `INVALID_REQUEST`. A broker describes only itself, and the limit is
/// enough for thousands of groups.
const EXTRA_CONFIGS_MAX: usize = 30_000;

/// The estimated number of configs of a topic and of any other resource, and the encoded size of a config.
const TOPIC_CONFIGS: usize = 50;
const OTHER_CONFIGS: usize = 400;
const CONFIG_BYTES: usize = 128;
const DOCUMENTATION_BYTES: usize = 512;

/// The message starts with Kafka's default text for `INVALID_REQUEST`.
const UNKNOWN_TYPE: &str = "This most likely occurs because of a request being malformed by the client library or the \
     message was sent to an incompatible broker. See the broker logs for more details. The request contains an unknown \
     resource type.";

type Described = Result<Vec<ConfigEntry>, ApiError>;

/// A node's view of the configs in the metadata.
pub trait ConfigRepository {
    /// Returns the overrides and the effective config of a topic, or `None` if it does not exist.
    fn topic(&self, name: &str) -> Option<(Configs, Rc<TopicConfig>)>;

    /// Returns the overrides of a group, or `None` if it has none.
    fn group(&self, group_id: &str) -> Option<Configs>;

    fn is_in_maintenance(&self, broker: BrokerId) -> bool;
}

/// Estimates the size of the configs in the encoded response, in a cluster that has `topic_count` topics.
pub fn estimate_described_bytes(body: &DescribeConfigsRequest, topic_count: usize) -> usize {
    let topics = body.resources.iter().filter(|it| it.resource_type == ResourceType::Topic.to_wire()).count();
    let distinct = topics.min(topic_count);
    let extra = (topics - distinct) * TOPIC_CONFIGS + (body.resources.len() - topics) * OTHER_CONFIGS;
    let config_bytes = if body.include_documentation { CONFIG_BYTES + DOCUMENTATION_BYTES } else { CONFIG_BYTES };
    (distinct * TOPIC_CONFIGS + extra.min(EXTRA_CONFIGS_MAX)) * config_bytes
}

/// Builds the response of the node whose current config is `config`. `authorize` checks a permission of the client.
pub async fn describe_configs(
    body: DescribeConfigsRequest,
    config: &BrokerConfig,
    repository: &impl ConfigRepository,
    authorize: impl Fn(AclOperation, acl::ResourceType, &str) -> bool,
) -> DescribeConfigsResponse {
    let mut results = Vec::with_capacity(body.resources.len());
    describe_each_resource(&body, config, repository, authorize, |result| results.push(result)).await;
    DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() }
}

/// Like `describe_configs`, but passes the results to `accept` in the order of the response, one for each resource.
pub async fn describe_each_resource(
    body: &DescribeConfigsRequest,
    config: &BrokerConfig,
    repository: &impl ConfigRepository,
    authorize: impl Fn(AclOperation, acl::ResourceType, &str) -> bool,
    mut accept: impl FnMut(DescribeConfigsResult),
) {
    let describer = ConfigDescriber::new(config);
    // As in Kafka, one unknown type fails the whole request.
    let has_unknown_type = body.resources.iter().any(|it| ResourceType::from_wire(it.resource_type).is_none());
    let mut topics = BTreeSet::new();
    let mut extra_configs = 0;
    let mut denied = Vec::new();
    for resource in &body.resources {
        maybe_yield().await;
        let name = resource.resource_name.as_str();
        let resource_type = if has_unknown_type { None } else { ResourceType::from_wire(resource.resource_type) };
        let check = |kind| authorize_config_resource(&authorize, AclOperation::DescribeConfigs, kind, name);
        if let Some(Err(error)) = resource_type.map(check) {
            denied.push(build_result(body, resource, Err(error)));
            continue;
        }
        let mut keys = BTreeSet::new();
        for key in resource.configuration_keys.iter().flatten() {
            maybe_yield().await;
            keys.insert(key.as_str());
        }
        // An empty list selects all keys, as a null list does.
        let is_selected = |key: &str| keys.is_empty() || keys.contains(key);
        let is_only_mode = keys.len() == 1 && keys.contains(MAINTENANCE_MODE);
        let is_other_node = name.parse().is_ok_and(|id: i32| id >= 0 && id != config.node_id.get());
        let mut described = match resource_type {
            None => Err(invalid_request(UNKNOWN_TYPE)),
            Some(ResourceType::Topic) if topics.insert(name) => {
                describe_topic(repository, &describer, name, is_selected)
            }
            Some(_) if extra_configs >= EXTRA_CONFIGS_MAX => {
                Err(invalid_request("The request describes too many configs. Split it into several requests."))
            }
            // Kafka has no such key. A tool must be able to tell whether a stopped broker is in maintenance mode.
            Some(ResourceType::Broker) if is_only_mode && is_other_node => {
                extra_configs += 1;
                let is_enabled = name.parse().is_ok_and(|id| repository.is_in_maintenance(BrokerId::new(id)));
                Ok(vec![describe_maintenance_mode(is_enabled)])
            }
            Some(resource_type) => describe(config.node_id, repository, &describer, resource_type, name)
                .inspect(|entries| extra_configs += entries.len()),
        };
        if let Ok(entries) = &mut described {
            entries.retain(|entry| is_selected(&entry.name));
        }
        accept(build_result(body, resource, described));
    }
    // As in Kafka, the denied resources come last.
    for result in denied {
        maybe_yield().await;
        accept(result);
    }
}

fn describe(
    node_id: BrokerId,
    repository: &impl ConfigRepository,
    describer: &ConfigDescriber<'_>,
    resource_type: ResourceType,
    name: &str,
) -> Described {
    match resource_type {
        ResourceType::Topic => describe_topic(repository, describer, name, |_| true),
        ResourceType::Group if name.is_empty() => Err(invalid_request("The group name must not be empty.")),
        ResourceType::Group => Ok(describer.group(repository.group(name).as_ref())),
        ResourceType::Broker if name.is_empty() => Ok(describer.cluster()),
        ResourceType::Broker | ResourceType::BrokerLogger if name.parse() != Ok(node_id.get()) => {
            Err(invalid_request(format!("This is node {node_id}. Send the request to the node that it names.")))
        }
        ResourceType::Broker => Ok(describer.broker()),
        ResourceType::BrokerLogger => {
            let levels = Loggers::of_process().describe();
            Ok(levels.into_iter().map(|(name, level)| ConfigEntry::logger(name, level)).collect())
        }
        ResourceType::ClientMetrics => {
            Err(invalid_request("Client metrics subscriptions (KIP-714) are not supported."))
        }
    }
}

fn describe_maintenance_mode(is_enabled: bool) -> ConfigEntry {
    ConfigEntry {
        name: MAINTENANCE_MODE.into(),
        value: Some(is_enabled.to_string()),
        source: if is_enabled { ConfigSource::DynamicBroker } else { ConfigSource::Default },
        value_type: ValueType::Boolean,
        synonyms: Vec::new(),
        documentation: "",
        is_read_only: false,
        is_sensitive: false,
    }
}

fn describe_topic(
    repository: &impl ConfigRepository,
    describer: &ConfigDescriber<'_>,
    name: &str,
    is_selected: impl Fn(&str) -> bool,
) -> Described {
    check_topic_name(name)?;
    let (overrides, effective) = repository.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(describer.topic(&overrides, &effective, is_selected))
}

fn build_result(
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
    described: Described,
) -> DescribeConfigsResult {
    let (error, message, entries) = match described {
        Ok(entries) => (ErrorCode::None, String::new(), entries),
        // As in Kafka, a missing message is empty rather than null.
        Err(ApiError { code, message, .. }) => (code, message.unwrap_or_default(), Vec::new()),
    };
    let synonym = |ConfigSynonym { name, value, source }| DescribeConfigsSynonym {
        name: name.into_owned(),
        value,
        source: source.to_wire(),
    };
    let has_documentation = |source, value_type| {
        source == ConfigSource::BrokerLogger || (request.include_documentation && value_type != ValueType::Unknown)
    };
    let config = |entry: ConfigEntry| DescribeConfigsResourceResult {
        name: entry.name.into_owned(),
        value: entry.value,
        read_only: entry.is_read_only,
        config_source: entry.source.to_wire(),
        is_sensitive: entry.is_sensitive,
        synonyms: if request.include_synonyms { entry.synonyms.into_iter().map(synonym).collect() } else { Vec::new() },
        config_type: entry.value_type.to_wire(),
        documentation: has_documentation(entry.source, entry.value_type).then(|| entry.documentation.to_owned()),
    };
    DescribeConfigsResult {
        error_code: error.code(),
        error_message: Some(message),
        resource_type: resource.resource_type,
        resource_name: resource.resource_name.clone(),
        configs: entries.into_iter().map(config).collect(),
    }
}
