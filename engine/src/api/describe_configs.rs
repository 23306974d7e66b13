//! Handles DescribeConfigs, which returns topic and broker configs with the source of each value.

use std::rc::Rc;

use sakia_config::{BROKER, Kind, Setting, TOPIC, find};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult,
};

use super::{ApiContext, decode, each_once, respond};

// Kafka's codes for resource types and config sources.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;
const SOURCE_TOPIC: i8 = 1;
const SOURCE_STATIC_BROKER: i8 = 4;
const SOURCE_DEFAULT: i8 = 5;

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeConfigsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let resources = each_once(body.resources, |resource| (resource.resource_type, resource.resource_name.clone()));
    let results = resources.into_iter().map(|resource| describe(&context, resource)).collect();
    respond(&request, &DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() })
}

fn describe(context: &ApiContext, resource: DescribeConfigsResource) -> DescribeConfigsResult {
    let rows = match resource.resource_type {
        RESOURCE_TOPIC => topic_rows(context, &resource),
        RESOURCE_BROKER => broker_rows(context, &resource),
        other => Err((ErrorCode::InvalidRequest, format!("Unsupported resource type {other}."))),
    };
    let (error_code, error_message, configs) = match rows {
        Ok(rows) => (ErrorCode::None, None, rows),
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

type Rows = Result<Vec<DescribeConfigsResourceResult>, (ErrorCode, String)>;

fn topic_rows(context: &ApiContext, resource: &DescribeConfigsResource) -> Rows {
    let name = &resource.resource_name;
    let topic = context.replicas.with_image(|image| image.topic_named(name).cloned());
    let topic = topic.ok_or_else(|| (ErrorCode::UnknownTopicOrPartition, format!("Topic {name} does not exist.")))?;
    let settings = context.replicas.metadata().topic_config(&topic);
    let asked = TOPIC.iter().filter(|setting| is_asked(resource, setting.name));
    let used = asked.filter_map(|setting| {
        let source = if topic.configs.contains_key(setting.name) { SOURCE_TOPIC } else { SOURCE_DEFAULT };
        let value = settings.text(setting.name)?;
        Some(DescribeConfigsResourceResult { read_only: false, ..result(setting, value, source) })
    });
    // Also return topic overrides that Sakia ignores, because tools that set a key expect to read it back.
    let own = topic.configs.iter().filter(|(name, _)| is_asked(resource, name) && find(TOPIC, name).is_none());
    let unused = own.map(|(name, value)| DescribeConfigsResourceResult {
        name: name.clone(),
        value: Some(value.clone()),
        config_source: SOURCE_TOPIC,
        documentation: Some("Sakia accepts this config but ignores it.".to_owned()),
        ..DescribeConfigsResourceResult::default()
    });
    Ok(used.chain(unused).collect())
}

fn broker_rows(context: &ApiContext, resource: &DescribeConfigsResource) -> Rows {
    let me = context.config.node_id.to_string();
    if !resource.resource_name.is_empty() && resource.resource_name != me {
        let message = format!(
            "Cannot describe the configs of broker {} on this broker. Send the request to that broker.",
            resource.resource_name
        );
        return Err((ErrorCode::InvalidRequest, message));
    }
    let asked = BROKER.iter().filter(|setting| is_asked(resource, setting.name));
    Ok(asked
        .map(|setting| match context.config.texts.get(setting.name) {
            Some(text) => result(setting, text.clone(), SOURCE_STATIC_BROKER),
            None => result(setting, setting.default.to_owned(), SOURCE_DEFAULT),
        })
        .collect())
}

fn is_asked(resource: &DescribeConfigsResource, name: &str) -> bool {
    resource.configuration_keys.as_ref().is_none_or(|keys| keys.iter().any(|key| key == name))
}

/// Builds a read-only config entry. Broker configs come from the config file and cannot be altered through the API.
fn result(setting: &Setting, value: String, source: i8) -> DescribeConfigsResourceResult {
    DescribeConfigsResourceResult {
        name: setting.name.to_owned(),
        value: Some(value),
        read_only: true,
        config_source: source,
        is_sensitive: false,
        synonyms: Vec::new(),
        config_type: config_type(setting.kind),
        documentation: Some(setting.text.to_owned()),
    }
}

fn config_type(kind: Kind) -> i8 {
    match kind {
        Kind::Boolean => 1,
        Kind::Text | Kind::OneOf(_) => 2,
        Kind::Integer { .. } | Kind::Milliseconds { .. } | Kind::Bytes { .. } => 5,
        Kind::Dollars => 6,
        Kind::List => 7,
    }
}
