//! Alters the configs and the log levels of brokers and controllers.
//!
//! The work is divided as in Kafka. The node that receives a request changes its own log levels. A broker also checks
//! broker configs against its `server.properties`, which the controller does not know. The controller checks each
//! value on its own and stores it, so it can repair the configs of a broker that is unreachable.

use sakia_config::{
    DynamicBrokerConfig, DynamicScope, LoggerError, Loggers, MIN_INSYNC_REPLICAS, ResourceType, broker_list_default,
};
use sakia_io::maybe_yield;
use sakia_metadata::Image;
use sakia_metadata::acl::{self, AclOperation};
use sakia_metadata::image::Configs;
use sakia_network::node_security::NodeSecurity;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::incremental_alter_configs::{AlterConfigsResource, AlterConfigsResourceResponse};
use tracing::warn;

use super::{AlterConfigsBody, DELETE, OtherKeys, SET, admit, check_entries, parse_changes, result};
use crate::apply::apply_changes;
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};
use crate::server::{ApiError, invalid_config, invalid_request};

/// Does a broker's part of a request, and removes the resources that this settles from `body`. `stored` returns the
/// values that the metadata log has for a scope, and `authorize` checks a permission of the client.
///
/// Returns one element per resource of the original request, which is `None` if the controller must handle it.
pub async fn preprocess_alter_configs<R: AlterConfigsBody>(
    body: &mut R,
    config: &DynamicBrokerConfig,
    stored: impl Fn(DynamicScope) -> Configs,
    authorize: impl Fn(AclOperation, acl::ResourceType, &str) -> bool,
) -> Vec<Option<AlterConfigsResourceResponse>> {
    let other_keys = OtherKeys::of::<R>();
    let node_id = config.current().node_id;
    let check_broker = async |resource: &AlterConfigsResource| -> Result<(), ApiError> {
        check_entries(&resource.configs)?;
        let scope = parse_scope(&resource.resource_name)?;
        if scope != DynamicScope::Cluster {
            check_is_this_node(node_id, &resource.resource_name)?;
        }
        let current = stored(scope);
        let changes = parse_node_changes(resource, scope, &current, other_keys)?;
        let security = config.validate(scope, apply_changes(&current, &changes)).map_err(invalid_request)?.security;
        if security == config.snapshot().security {
            return Ok(());
        }
        NodeSecurity::check_stores(&security).await.map_err(invalid_request)
    };
    let mut results = Vec::new();
    for (resource, admitted) in admit(body, authorize, AclOperation::AlterConfigs).await {
        maybe_yield().await;
        let outcome = match ResourceType::from_wire(resource.resource_type) {
            _ if admitted.is_err() => Some(admitted),
            Some(ResourceType::BrokerLogger) => {
                Some(alter_loggers(node_id, &resource, other_keys, body.is_validate_only()))
            }
            Some(ResourceType::Broker) => check_broker(&resource).await.err().map(Err),
            _ => None,
        };
        if let Some(outcome) = outcome {
            results.push(Some(result(resource, outcome)));
        } else {
            results.push(None);
            body.push(resource);
        }
    }
    results
}

/// Changes the log levels of this process.
pub(super) fn alter_loggers(
    node_id: BrokerId,
    resource: &AlterConfigsResource,
    other_keys: OtherKeys,
    validate_only: bool,
) -> Result<(), ApiError> {
    check_entries(&resource.configs)?;
    if other_keys == OtherKeys::Deleted {
        return Err(invalid_request("log levels can be altered only with IncrementalAlterConfigs"));
    }
    check_is_this_node(node_id, &resource.resource_name)?;
    let mut changes = Vec::with_capacity(resource.configs.len());
    for config in &resource.configs {
        changes.push(match config.config_operation {
            SET => (config.name.as_str(), config.value.as_deref()),
            DELETE => (config.name.as_str(), None),
            _ => return Err(invalid_request("a log level can only be set or deleted")),
        });
    }
    Loggers::of_process().alter(&changes, validate_only).map_err(|error| match error {
        LoggerError::RootRemoved => invalid_request(error),
        _ => invalid_config(error),
    })?;
    if !validate_only {
        for (logger, level) in changes {
            warn!(logger, level = level.unwrap_or("inherited"), "changed a log level");
        }
    }
    Ok(())
}

/// Validates a broker resource on the controller, and converts it into a command.
pub(super) fn plan(
    image: &Image,
    is_controller: impl Fn(BrokerId) -> bool,
    resource: &AlterConfigsResource,
    other_keys: OtherKeys,
) -> Result<SetConfigs, ApiError> {
    let scope = parse_scope(&resource.resource_name)?;
    let mut changes = parse_node_changes(resource, scope, &scope.values(image), other_keys)?;
    // Eligible leader replicas are correct only if the controller and all leaders use the same minimum. The command
    // itself rejects a value for one broker.
    let min_insync = changes.iter().find(|change| change.name == MIN_INSYNC_REPLICAS);
    let is_removed = min_insync.map_or(other_keys == OtherKeys::Deleted, |it| it.operation == ConfigOperation::Delete);
    if scope == DynamicScope::Cluster && is_removed {
        return Err(invalid_config(
            "the cluster default of min.insync.replicas cannot be removed; set a value instead",
        ));
    }
    if let DynamicScope::Node(id) = scope
        && !image.brokers.contains_key(&id)
        && !is_controller(id)
    {
        return Err(ApiError::with_message(ErrorCode::BrokerIdNotRegistered, format!("no node has the ID {id}")));
    }
    changes.iter_mut().for_each(|change| change.name = scope.stored_name(&change.name));
    Ok(SetConfigs { resource: scope.resource(), changes })
}

/// Parses the changes of a broker resource, and checks each new value on its own. As in Kafka, an invalid value gets
/// `INVALID_REQUEST` rather than `INVALID_CONFIG`.
fn parse_node_changes(
    resource: &AlterConfigsResource,
    scope: DynamicScope,
    current: &Configs,
    other_keys: OtherKeys,
) -> Result<Vec<ConfigChange>, ApiError> {
    let changes = parse_changes(&resource.configs, current, other_keys, broker_list_default)?;
    let next = apply_changes(current, &changes);
    for (name, value) in changes.iter().filter_map(|change| next.get_key_value(&change.name)) {
        scope.validate(name, value).map_err(invalid_request)?;
    }
    Ok(changes)
}

fn parse_scope(name: &str) -> Result<DynamicScope, ApiError> {
    if name.is_empty() { Ok(DynamicScope::Cluster) } else { parse_node_id(name).map(DynamicScope::Node) }
}

fn parse_node_id(name: &str) -> Result<BrokerId, ApiError> {
    let id = name.parse().ok().and_then(BrokerId::from_wire);
    id.ok_or_else(|| invalid_request(format!("`{name}` is not a node ID")))
}

fn check_is_this_node(node_id: BrokerId, name: &str) -> Result<(), ApiError> {
    if parse_node_id(name)? == node_id {
        return Ok(());
    }
    Err(invalid_request(format!("this is node {node_id}; send the request to node {name}")))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use sakia_config::UNCLEAN_ELECTION;
    use sakia_io::sim::World;
    use sakia_protocol::messages::incremental_alter_configs::{AlterableConfig, IncrementalAlterConfigsRequest};

    use super::super::APPEND;
    use super::*;
    use crate::server::create_topics::tests::broker_config;

    fn resource(resource_type: ResourceType, name: &str, entry: (&str, i8, &str)) -> AlterConfigsResource {
        let config = AlterableConfig { name: entry.0.into(), config_operation: entry.1, value: Some(entry.2.into()) };
        AlterConfigsResource {
            resource_type: resource_type.to_wire(),
            resource_name: name.into(),
            configs: vec![config],
        }
    }

    #[test]
    fn controller_stores_valid_values_of_known_nodes() {
        let image = Image::default();
        let retention = ("log.retention.ms", SET, "1");
        let stored_name = |image: &Image, name, entry, other_keys| {
            let planned = plan(image, |id| id.get() == 9, &resource(ResourceType::Broker, name, entry), other_keys);
            planned.map(|command| command.changes[0].name.clone()).map_err(|error| error.code)
        };
        assert_eq!(stored_name(&image, "9", retention, OtherKeys::Kept).unwrap(), retention.0);
        assert_ne!(
            stored_name(&image, "", (UNCLEAN_ELECTION, SET, "true"), OtherKeys::Kept).unwrap(),
            UNCLEAN_ELECTION
        );
        assert_eq!(stored_name(&image, "", retention, OtherKeys::Deleted), Err(ErrorCode::InvalidConfig));
        for (name, entry, code) in [
            ("8", retention, ErrorCode::BrokerIdNotRegistered),
            ("-1", retention, ErrorCode::InvalidRequest),
            ("", ("log.retention.ms", SET, "soon"), ErrorCode::InvalidRequest),
            ("", ("log.retention.ms", APPEND, "1"), ErrorCode::InvalidConfig),
            ("", ("log.cleanup.policy", APPEND, "other"), ErrorCode::InvalidRequest),
            ("", (MIN_INSYNC_REPLICAS, DELETE, ""), ErrorCode::InvalidConfig),
        ] {
            assert_eq!(stored_name(&image, name, entry, OtherKeys::Kept), Err(code), "{name} {entry:?}");
        }
    }

    #[test]
    fn broker_forwards_only_the_resources_that_it_does_not_settle() {
        let config = DynamicBrokerConfig::new(Arc::new(broker_config()));
        let own = config.current().node_id.to_string();
        let resources = vec![
            resource(ResourceType::Broker, &own, ("cordoned.log.dirs", SET, "/not/a/log/dir")),
            resource(ResourceType::Topic, "orders", ("retention.ms", SET, "1")),
            resource(ResourceType::BrokerLogger, &own, ("root", SET, "WARN")),
            resource(ResourceType::Broker, "", ("log.retention.ms", SET, "1")),
            resource(ResourceType::Broker, "77", ("log.retention.ms", SET, "1")),
        ];
        let mut body = IncrementalAlterConfigsRequest { resources, validate_only: true };
        body.resources.push(resource(ResourceType::Topic, "denied", ("retention.ms", SET, "1")));
        let preprocess = async move {
            let authorize = |_, _, name: &str| name != "denied";
            (preprocess_alter_configs(&mut body, &config, |_| Configs::new(), authorize).await, body)
        };
        let world = World::new(1);
        let (results, body) = world.block_on(&world.machine("broker"), Duration::from_secs(1), preprocess).unwrap();
        let codes: Vec<_> = results.into_iter().map(|result| result.map(|it| it.error_code)).collect();
        assert_eq!(codes, [Some(42), None, Some(0), None, Some(42), Some(29)]);
        assert_eq!(body.resources.iter().map(|it| it.resource_name.as_str()).collect::<Vec<_>>(), ["orders", ""]);
    }
}
