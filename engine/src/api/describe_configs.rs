//! Handles DescribeConfigs, which returns topic and broker configs with the source of each value.

use std::rc::Rc;

use sakia_config::{BROKER_KEYS, ConfigKey, ConfigType, TOPIC_KEYS, find_key};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult,
};

use super::{ApiContext, decode, deduplicate_by, respond};

// Kafka's codes for resource types and config sources.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const SOURCE_TOPIC: i8 = 1;
const SOURCE_STATIC_BROKER: i8 = 4;
const SOURCE_DEFAULT: i8 = 5;

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeConfigsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let resources = deduplicate_by(body.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let results = resources.into_iter().map(|resource| describe(&context, resource)).collect();
    respond(&request, &DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() })
}

fn describe(context: &ApiContext, resource: DescribeConfigsResource) -> DescribeConfigsResult {
    let entries = match resource.resource_type {
        RESOURCE_TOPIC => topic_entries(context, &resource),
        RESOURCE_BROKER => broker_entries(context, &resource),
        other => Err((ErrorCode::InvalidRequest, format!("Unsupported resource type {other}."))),
    };
    let (error_code, error_message, configs) = match entries {
        Ok(entries) => (ErrorCode::None, None, entries),
        Err((code, message)) => (code, Some(message), Vec::new()),
    };
    DescribeConfigsResult {
        error_code: error_code.code(),
        error_message,
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
        configs,
    }
}

type ConfigEntriesResult = Result<Vec<DescribeConfigsResourceResult>, (ErrorCode, String)>;

fn topic_entries(context: &ApiContext, resource: &DescribeConfigsResource) -> ConfigEntriesResult {
    let name = &resource.resource_name;
    let topic = context.replicas.with_image(|image| image.topic_named(name).cloned());
    let topic = topic.ok_or_else(|| (ErrorCode::UnknownTopicOrPartition, format!("Topic {name} does not exist.")))?;
    let config = context.replicas.metadata().topic_config(&topic);
    let requested = TOPIC_KEYS.iter().filter(|definition| is_requested(resource, definition.name));
    let supported = requested.filter_map(|definition| {
        let source = if topic.configs.contains_key(definition.name) { SOURCE_TOPIC } else { SOURCE_DEFAULT };
        let value = config.describe(definition.name)?;
        Some(DescribeConfigsResourceResult { read_only: false, ..config_entry(definition, value, source) })
    });
    // Also return topic overrides that Sakia ignores, because tools that set a key expect to read it back.
    let unknown_overrides =
        topic.configs.iter().filter(|(name, _)| is_requested(resource, name) && find_key(TOPIC_KEYS, name).is_none());
    let ignored = unknown_overrides.map(|(name, value)| DescribeConfigsResourceResult {
        name: name.clone(),
        value: Some(value.clone()),
        config_source: SOURCE_TOPIC,
        documentation: Some("Sakia accepts this config but ignores it.".to_owned()),
        ..DescribeConfigsResourceResult::default()
    });
    Ok(supported.chain(ignored).collect())
}

fn broker_entries(context: &ApiContext, resource: &DescribeConfigsResource) -> ConfigEntriesResult {
    let node_id = context.config.node_id.to_string();
    if !resource.resource_name.is_empty() && resource.resource_name != node_id {
        let message = format!(
            "Cannot describe the configs of broker {} on this broker. Send the request to that broker.",
            resource.resource_name
        );
        return Err((ErrorCode::InvalidRequest, message));
    }
    let requested = BROKER_KEYS.iter().filter(|definition| is_requested(resource, definition.name));
    Ok(requested
        .map(|definition| match context.config.properties.get(definition.name) {
            Some(text) => config_entry(definition, text.clone(), SOURCE_STATIC_BROKER),
            None => config_entry(definition, definition.default.to_owned(), SOURCE_DEFAULT),
        })
        .collect())
}

fn is_requested(resource: &DescribeConfigsResource, name: &str) -> bool {
    resource.configuration_keys.as_ref().is_none_or(|keys| keys.iter().any(|key| key == name))
}

/// Builds a read-only config entry. Broker configs come from the config file and cannot be altered through the API.
fn config_entry(definition: &ConfigKey, value: String, source: i8) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult {
        name: definition.name.to_owned(),
        value: Some(value),
        read_only: true,
        config_source: source,
        is_sensitive: false,
        synonyms: Vec::new(),
        config_type: config_type(definition.config_type),
        documentation: Some(definition.documentation.to_owned()),
    }
}

fn config_type(kind: ConfigType) -> i8 {
    match kind {
        ConfigType::Boolean => 1,
        ConfigType::String | ConfigType::OneOf(_) | ConfigType::IntegerOrAuto { .. } => 2,
        ConfigType::Integer { .. } | ConfigType::Milliseconds { .. } | ConfigType::Bytes { .. } => 5,
        ConfigType::Double { .. } | ConfigType::Dollars => 6,
        ConfigType::List | ConfigType::ListOf(_) => 7,
    }
}
