//! Handles IncrementalAlterConfigs for topics. Broker configs can be changed only in `server.properties`.
//!
//! The changes take effect in log order, when the command is applied. This handler checks beforehand that the resulting
//! topic config would be valid.

use std::collections::BTreeSet;

use sakia_config::{BrokerConfig, ConfigType, TOPIC_KEYS, TopicConfig, find_key};
use sakia_metadata::image::{ConfigResource, Configs, PartitionImage, WalAck};
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};
use tracing::info;

use super::create_topics::{
    check_brokers_support_object_ack, check_object_ack_allowed, check_object_ack_is_tiered, check_tiering_allowed,
};
use super::{ApiError, ControllerApi, duplicates, find_topic, invalid_config, invalid_request, propose_error};
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};
use crate::limits::CONFIG_ENTRIES_MAX;
use crate::server::TOPICS_PER_REQUEST_MAX;

/// Kafka's config resource types.
const RESOURCE_TOPIC: i8 = 2;
const RESOURCE_BROKER: i8 = 4;

impl ControllerApi {
    pub(super) async fn alter_configs(&self, body: IncrementalAlterConfigsRequest) -> IncrementalAlterConfigsResponse {
        let IncrementalAlterConfigsRequest { resources, validate_only } = body;
        let active = self.wait_until_active().await.map_err(|error| propose_error(&error));
        let too_many = resources.len() > TOPICS_PER_REQUEST_MAX;
        let duplicated = duplicates(resources.iter().map(resource_key));
        let mut responded = BTreeSet::new();
        let mut responses = Vec::with_capacity(resources.len());
        for resource in resources {
            let name = resource_key(&resource);
            let altered = match &active {
                Err(rejection) => Err(rejection.clone()),
                Ok(()) if too_many => Err(invalid_request("too many resources in one request")),
                Ok(()) if duplicated.contains(&name) => Err(invalid_request("duplicate resource in request")),
                Ok(()) => self.alter(&resource, validate_only).await,
            };
            if responded.insert(name) {
                responses.push(result(resource, altered));
            }
        }
        IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
    }

    async fn alter(&self, resource: &AlterConfigsResource, validate_only: bool) -> Result<(), ApiError> {
        let image = self.controller.image();
        let command = build_command(&image, resource)?;
        let events = self.dry_run_events(&command.clone().into()).map_err(|error| super::command_error(&error))?;
        validate_resulting_config(&self.config, &image, &command.resource, &events)?;
        if validate_only {
            return Ok(());
        }
        let changes = command.changes.len();
        self.propose(command).await?;
        info!(topic = resource.resource_name, changes, "altered topic config");
        Ok(())
    }
}

fn resource_key(resource: &AlterConfigsResource) -> (i8, String) {
    (resource.resource_type, resource.resource_name.clone())
}

/// Converts one resource of the request into a command.
fn build_command(image: &Image, resource: &AlterConfigsResource) -> Result<SetConfigs, ApiError> {
    let name = &resource.resource_name;
    match resource.resource_type {
        RESOURCE_TOPIC => {}
        RESOURCE_BROKER => {
            return Err(invalid_request(
                "broker configs cannot be altered dynamically; edit server.properties and restart the broker",
            ));
        }
        other => return Err(invalid_request(&format!("unsupported resource type {other}"))),
    }
    let topic = find_topic(image, name)?;
    if resource.configs.len() > CONFIG_ENTRIES_MAX {
        return Err(invalid_request("too many config entries in one request"));
    }
    let changes = resource.configs.iter().map(parse_change).collect::<Result<_, _>>()?;
    Ok(SetConfigs { resource: ConfigResource::Topic(topic.id), changes })
}

fn parse_change(config: &AlterableConfig) -> Result<ConfigChange, ApiError> {
    let name = config.name.clone();
    let operation = match config.config_operation {
        0 => ConfigOperation::Set,
        1 => ConfigOperation::Delete,
        2 => ConfigOperation::Append,
        3 => ConfigOperation::Subtract,
        other => return Err(invalid_request(&format!("unknown config operation {other} for {name}"))),
    };
    let is_list = find_key(TOPIC_KEYS, &name).is_some_and(|key| matches!(key.config_type, ConfigType::List));
    if matches!(operation, ConfigOperation::Append | ConfigOperation::Subtract) && !is_list {
        return Err(invalid_config(format!("cannot append to or subtract from {name}, because it is not a list")));
    }
    let value = match (&config.value, operation) {
        (_, ConfigOperation::Delete) => String::new(),
        (Some(value), _) => value.clone(),
        (None, _) => return Err(invalid_request(&format!("null value not supported for {name}"))),
    };
    Ok(ConfigChange { name, operation, value })
}

/// Validates the topic config that `events` would produce. Unknown keys can only be deleted.
fn validate_resulting_config(
    defaults: &BrokerConfig,
    image: &Image,
    resource: &ConfigResource,
    events: &[Event],
) -> Result<(), ApiError> {
    let ConfigResource::Topic(id) = resource else { return Ok(()) };
    let mut next = image.topic(id).map_or_else(Configs::new, |topic| topic.configs.clone());
    for event in events {
        if let Event::ConfigsSet(set) = event {
            set.apply_to(&mut next);
        }
    }
    TopicConfig::validate_overrides(&next).map_err(|error| invalid_config(error.to_string()))?;
    let config = defaults.topic_defaults.with_overrides(&next).map_err(|error| invalid_config(error.to_string()))?;
    if let Some(topic) = image.topic(id).filter(|topic| config.remote_storage_enabled && !topic.is_tiered()) {
        check_tiering_allowed(&topic.name)?;
    }
    if let Some(topic) = image.topic(id).filter(|topic| topic.is_tiered() && !config.remote_storage_enabled) {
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
    match image.topic(id).filter(|topic| config.wal_ack == WalAck::Object && topic.wal_ack() == WalAck::Replica) {
        Some(topic) => {
            check_object_ack_allowed(&topic.name)?;
            let assignments = topic.partitions.iter().map(|partition| &partition.replicas);
            check_brokers_support_object_ack(image, assignments)?;
            check_object_ack_is_tiered(&config, &defaults.wal)
        }
        None => Ok(()),
    }
}

fn result(resource: AlterConfigsResource, altered: Result<(), ApiError>) -> AlterConfigsResourceResponse {
    let (error_code, error_message) = match altered {
        Ok(()) => (ErrorCode::None, None),
        Err(ApiError { code, message, .. }) => (code, message),
    };
    AlterConfigsResourceResponse {
        error_code: error_code.code(),
        error_message,
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(name: &str, config_operation: i8, value: Option<&str>) -> AlterableConfig {
        AlterableConfig { name: name.to_owned(), config_operation, value: value.map(str::to_owned) }
    }

    #[test]
    fn config_operations_are_decoded_and_append_requires_a_list() {
        let code = |config: AlterableConfig| {
            parse_change(&config).map_or_else(|rejection| rejection.code, |_| ErrorCode::None)
        };
        assert_eq!(code(config("retention.ms", 0, Some("1"))), ErrorCode::None);
        assert_eq!(code(config("retention.ms", 1, None)), ErrorCode::None);
        assert_eq!(code(config("retention.ms", 0, None)), ErrorCode::InvalidRequest);
        assert_eq!(code(config("retention.ms", 2, Some("1"))), ErrorCode::InvalidConfig);
        assert_eq!(code(config("retention.ms", 9, Some("1"))), ErrorCode::InvalidRequest);
    }

    #[test]
    fn only_existing_topics_can_be_altered() {
        let resource = |resource_type, name: &str| AlterConfigsResource {
            resource_type,
            resource_name: name.to_owned(),
            configs: vec![config("retention.ms", 0, Some("1"))],
        };
        let code = |resource| build_command(&Image::default(), &resource).map_or_else(|r| r.code, |_| ErrorCode::None);
        assert_eq!(code(resource(RESOURCE_TOPIC, "orders")), ErrorCode::UnknownTopicOrPartition);
        assert_eq!(code(resource(RESOURCE_BROKER, "1")), ErrorCode::InvalidRequest);
        assert_eq!(code(resource(77, "x")), ErrorCode::InvalidRequest);
    }
}
