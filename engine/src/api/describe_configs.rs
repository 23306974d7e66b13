//! Handles DescribeConfigs, which returns the configs of topics, groups and brokers with the source of each value.

use std::collections::BTreeSet;
use std::rc::Rc;

use sakia_config::{ConfigDescriber, ConfigEntry, ConfigSource, ConfigSynonym, ResourceType, ValueType};
use sakia_controller::apply::check_topic_name;
use sakia_io::yield_now;
use sakia_metadata::image::ConfigResource;
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};
use tracing::level_filters::LevelFilter;

use super::{ApiContext, decode, respond};

/// The maximum number of configs that one request can describe, apart from those of distinct topics.
///
/// A request can repeat a resource or invent any number of groups, and would otherwise cause a response that is
/// thousands of times larger. Further resources get `INVALID_REQUEST`.
const EXTRA_CONFIGS_MAX: usize = 30_000;

/// The number of resources after which the handler lets other tasks run, because tools describe all topics at once.
const RESOURCES_PER_YIELD: usize = 8;

/// The message starts with Kafka's default text for `INVALID_REQUEST`.
const UNKNOWN_TYPE: &str = "This most likely occurs because of a request being malformed by the client library or the \
     message was sent to an incompatible broker. See the broker logs for more details. The request contains an unknown \
     resource type.";

type Described = Result<Vec<ConfigEntry>, (ErrorCode, String)>;

pub(super) async fn handle(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeConfigsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let describer = context
        .replicas
        .with_image(|image| ConfigDescriber::new(&context.config, image.configs.get(&ConfigResource::Cluster)));
    // As in Kafka, one unknown type fails the whole request.
    let has_unknown_type = body.resources.iter().any(|it| ResourceType::from_wire(it.resource_type).is_none());
    let (mut topics, mut extra_configs) = (BTreeSet::new(), 0);
    let mut results = Vec::with_capacity(body.resources.len());
    for (index, resource) in body.resources.iter().enumerate() {
        if index % RESOURCES_PER_YIELD == RESOURCES_PER_YIELD - 1 {
            yield_now().await;
        }
        let name = resource.resource_name.as_str();
        let described = match ResourceType::from_wire(resource.resource_type).filter(|_| !has_unknown_type) {
            None => invalid_request(UNKNOWN_TYPE),
            Some(ResourceType::Topic) if topics.insert(name) => describe_topic(&context, &describer, name),
            Some(_) if extra_configs >= EXTRA_CONFIGS_MAX => {
                invalid_request("The request describes too many configs. Split it into several requests.")
            }
            Some(resource_type) => {
                describe(&context, &describer, resource_type, name).inspect(|entries| extra_configs += entries.len())
            }
        };
        results.push(build_result(&body, resource, described));
    }
    respond(&request, &DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() })
}

fn describe(
    context: &ApiContext,
    describer: &ConfigDescriber<'_>,
    resource_type: ResourceType,
    name: &str,
) -> Described {
    let node_id = context.config.node_id;
    match resource_type {
        ResourceType::Topic => describe_topic(context, describer, name),
        ResourceType::Group if name.is_empty() => invalid_request("The group name must not be empty."),
        ResourceType::Group => Ok(context.replicas.with_image(|image| describer.group(image.group_configs(name)))),
        ResourceType::Broker if name.is_empty() => Ok(describer.cluster()),
        ResourceType::Broker | ResourceType::BrokerLogger if name.parse() != Ok(node_id.get()) => {
            invalid_request(&format!("This is broker {node_id}. Send the request to the broker that it names."))
        }
        ResourceType::Broker => Ok(describer.broker()),
        ResourceType::BrokerLogger => Ok(vec![root_logger()]),
        ResourceType::ClientMetrics => invalid_request("Client metrics subscriptions (KIP-714) are not supported."),
    }
}

fn describe_topic(context: &ApiContext, describer: &ConfigDescriber<'_>, name: &str) -> Described {
    check_topic_name(name).map_err(|error| (ErrorCode::InvalidTopicException, error.to_string()))?;
    let topic = context.replicas.with_image(|image| image.topic_named(name).cloned());
    // As in Kafka, this error has an empty message.
    let topic = topic.ok_or((ErrorCode::UnknownTopicOrPartition, String::new()))?;
    Ok(describer.topic(&topic.configs, &context.replicas.metadata().topic_config(&topic)))
}

/// Describes the most verbose level that the broker logs.
fn root_logger() -> ConfigEntry {
    ConfigEntry {
        name: "root",
        value: Some(LevelFilter::current().to_string().to_ascii_uppercase()),
        source: ConfigSource::BrokerLogger,
        value_type: ValueType::Unknown,
        synonyms: Vec::new(),
        documentation: "",
    }
}

fn invalid_request(message: &str) -> Described {
    Err((ErrorCode::InvalidRequest, message.to_owned()))
}

fn build_result(
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
    described: Described,
) -> DescribeConfigsResult {
    let (error, message, mut entries) = match described {
        Ok(entries) => (ErrorCode::None, String::new(), entries),
        Err((error, message)) => (error, message, Vec::new()),
    };
    // An empty list selects all keys, as a null list does.
    if let Some(keys) = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
        let keys: BTreeSet<&str> = keys.iter().map(String::as_str).collect();
        entries.retain(|entry| keys.contains(entry.name));
    }
    // The configs of a broker can be changed only in `server.properties`.
    let resource_type = ResourceType::from_wire(resource.resource_type);
    let read_only = matches!(resource_type, Some(ResourceType::Broker | ResourceType::BrokerLogger));
    let synonym = |ConfigSynonym { name, value, source }| DescribeConfigsSynonym {
        name: name.to_owned(),
        value: Some(value),
        source: source.to_wire(),
    };
    let config = |entry: ConfigEntry| DescribeConfigsResourceResult {
        name: entry.name.to_owned(),
        value: entry.value,
        read_only,
        config_source: entry.source.to_wire(),
        is_sensitive: false,
        synonyms: entry.synonyms.into_iter().filter(|_| request.include_synonyms).map(synonym).collect(),
        config_type: entry.value_type.to_wire(),
        documentation: (request.include_documentation || entry.documentation.is_empty())
            .then(|| entry.documentation.to_owned()),
    };
    DescribeConfigsResult {
        error_code: error.code(),
        error_message: Some(message),
        resource_type: resource.resource_type,
        resource_name: resource.resource_name.clone(),
        configs: entries.into_iter().map(config).collect(),
    }
}
