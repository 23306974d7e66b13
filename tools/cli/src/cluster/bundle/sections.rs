//! The parts of a bundle that come from the cluster. All requests only describe it.

use std::thread;

use sakia_client::metrics::{BrokerMetrics, ClusterMetrics, MissingBroker, MissingReason};
use sakia_client::{BrokerAddress, Client, ClientError, check};
use sakia_config::{ConfigSource, ResourceType};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::describe_controllers::{DescribeControllersRequest, DescribedController};
use sakia_protocol::messages::list_groups::ListedGroup;
use serde_json::{Value, json};

use super::archive::Archive;
use crate::cluster::quorum::Quorum;
use crate::cluster::survey::{Survey, is_unresponsive, join};
use crate::cluster::{features, health};
use crate::error::CliError;
use crate::properties::Properties;

/// The number of groups per broker whose members and offsets are included. The others are only listed.
const DESCRIBED_GROUPS_MAX: usize = 1_000;

struct BrokerSections {
    configs: Result<Vec<(String, Properties)>, CliError>,
    features: Result<Value, CliError>,
    log_dirs: Result<Value, CliError>,
    groups: Result<Value, CliError>,
    metrics: Result<String, CliError>,
}

/// Adds all parts. They are read concurrently, so that the timeouts of unresponsive nodes do not add up.
pub(super) fn add_all(archive: &mut Archive, survey: &Survey) {
    archive.progress.set_message("querying the nodes");
    let names: Vec<&str> = survey.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let (report, quorum, reassignments, topic_configs, controllers, brokers) = thread::scope(|scope| {
        let report = scope.spawn(|| health::check(survey));
        let quorum =
            scope.spawn(|| survey.on_responding_broker(Quorum::describe).map(|quorum| quorum.to_json_and_rows().0));
        let reassignments = scope.spawn(|| survey.on_responding_broker(read_reassignments));
        let topic_configs =
            scope.spawn(|| survey.on_responding_broker(|client| client.configs_of_topics(&names, None)));
        let controllers = scope.spawn(|| survey.on_responding_broker(read_controllers));
        let brokers = survey.on_each_broker(|id, client| Ok(read_broker(id, client)));
        (join(report), join(quorum), join(reassignments), join(topic_configs), join(controllers), brokers)
    });
    archive.add_text("health.txt", Ok(report.to_text()));
    archive.add_json("health.json", Ok(json!(report)));
    archive.add_json("metadata.json", Ok(metadata(survey)));
    archive.add_json("quorum.json", quorum.map_err(CliError::from));
    archive.add_json("reassignments.json", reassignments.map_err(CliError::from));
    archive.add_configs("topic-configs.json", topic_configs.map(Vec::from_iter).map_err(CliError::from));
    archive.add_json("cost.json", cost(survey, &brokers));
    match controllers {
        Ok(controllers) => controllers.into_iter().for_each(|controller| add_controller(archive, &controller)),
        Err(error) => archive.add_failure("controllers", &error.into()),
    }
    for broker in survey.brokers.iter().filter(|broker| broker.is_fenced) {
        archive.add_failure(&format!("brokers/{}", broker.broker_id), &CliError::failed(crate::cluster::FENCED));
    }
    for (id, sections) in brokers {
        let name = |file: &str| format!("brokers/{id}/{file}");
        match sections {
            Ok(BrokerSections { configs, features, log_dirs, groups, metrics }) => {
                archive.add_configs(&name("configs.json"), configs);
                archive.add_json(&name("features.json"), features);
                archive.add_json(&name("log-dirs.json"), log_dirs);
                archive.add_json(&name("groups.json"), groups);
                archive.add_text(&name("metrics.txt"), metrics);
            }
            Err(error) => archive.add_failure(&format!("brokers/{id}"), &error.into()),
        }
    }
}

/// Asks through a broker, because the controller listener usually admits only the nodes.
fn read_controllers(client: &mut Client) -> Result<Vec<DescribedController>, ClientError> {
    let response = client.call_with_version(&DescribeControllersRequest {}, 0)?;
    check(response.error_code, "controllers", None)?;
    Ok(response.controllers)
}

fn add_controller(archive: &mut Archive, controller: &DescribedController) {
    let dir = format!("controllers/{}", controller.node_id);
    if let Some(message) = &controller.error_message {
        return archive.add_failure(&dir, &CliError::failed(message));
    }
    let configs =
        controller.configs.iter().map(|it| (&it.name, it.value.as_deref(), it.config_source, it.is_sensitive));
    archive.add_configs(&format!("{dir}/configs.json"), Ok(group_by_source(configs)));
    archive.add_text(&format!("{dir}/metrics.txt"), Ok(String::from_utf8_lossy(&controller.page).into_owned()));
}

fn read_broker(id: i32, client: &mut Client) -> BrokerSections {
    let mut connection = Some(client);
    BrokerSections {
        configs: read(&mut connection, |client| read_configs(client, id)),
        features: read(&mut connection, |client| Ok(json!(features::read(client)?))),
        log_dirs: read(&mut connection, read_log_dirs),
        groups: read(&mut connection, read_groups),
        // This request comes last, because a broker that does not know it closes the connection.
        metrics: read(&mut connection, |client| sakia_client::metrics::describe_metrics(client, None)),
    }
}

/// Reads one part, and gives up the connection if the broker does not respond.
fn read<T>(
    connection: &mut Option<&mut Client>,
    part: impl FnOnce(&mut Client) -> Result<T, ClientError>,
) -> Result<T, CliError> {
    let result = part(connection.as_deref_mut().ok_or_else(|| CliError::failed("the broker has stopped responding"))?);
    if result.as_ref().is_err_and(is_unresponsive) {
        *connection = None;
    }
    Ok(result?)
}

fn metadata(survey: &Survey) -> Value {
    let topics = survey.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|it| {
            json!({
                "partition": it.partition_index,
                "leader": (it.leader_id >= 0).then_some(it.leader_id),
                "leader_epoch": it.leader_epoch,
                "replicas": it.replica_nodes,
                "isr": it.isr_nodes,
                "offline_replicas": it.offline_replicas,
            })
        });
        json!({ "topic": topic.name, "id": topic.topic_id.to_string(), "partitions": partitions.collect::<Value>() })
    });
    let brokers: Value = survey.brokers.iter().map(crate::cluster::broker_json).collect();
    json!({ "cluster_id": survey.cluster_id, "brokers": brokers, "topics": topics.collect::<Value>() })
}

fn read_reassignments(client: &mut Client) -> Result<Value, ClientError> {
    Ok(client.list_partition_reassignments()?.iter().map(crate::rebalance::reassignment_json).collect())
}

/// Returns the configs of a broker, grouped by where they are set. The broker withholds the sensitive values.
fn read_configs(client: &mut Client, id: i32) -> Result<Vec<(String, Properties)>, ClientError> {
    let resource_type = ResourceType::Broker.to_wire();
    let resource_name = id.to_string();
    let resources = vec![DescribeConfigsResource { resource_type, resource_name, configuration_keys: None }];
    let mut response = client.call(&DescribeConfigsRequest { resources, ..Default::default() })?;
    let result = response.results.pop().unwrap_or_default();
    check(result.error_code, "configs", result.error_message.as_deref())?;
    Ok(group_by_source(
        result.configs.iter().map(|it| (&it.name, it.value.as_deref(), it.config_source, it.is_sensitive)),
    ))
}

/// Takes the name, the value and the source of each config, and whether it is sensitive.
fn group_by_source<'a>(
    configs: impl Iterator<Item = (&'a String, Option<&'a str>, i8, bool)> + Clone,
) -> Vec<(String, Properties)> {
    let sources = [
        ("broker", ConfigSource::DynamicBroker),
        ("cluster", ConfigSource::DynamicDefault),
        ("server.properties", ConfigSource::StaticBroker),
        ("default", ConfigSource::Default),
    ];
    let group = |(name, source): (&str, ConfigSource)| {
        let is_set = source != ConfigSource::Default;
        let of_source = configs.clone().filter(|(_, _, other, _)| *other == source.to_wire());
        let values = of_source.filter_map(|(key, value, _, is_sensitive)| {
            let value = value.or((is_sensitive && is_set).then_some("[redacted]"))?;
            Some((key.clone(), value.to_owned()))
        });
        (name.to_owned(), values.collect())
    };
    sources.map(group).into()
}

fn read_log_dirs(client: &mut Client) -> Result<Value, ClientError> {
    let dirs = client.describe_log_dirs(None)?.into_iter().map(|dir| {
        let replicas = dir.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| {
                json!({
                    "topic": topic.name,
                    "partition": it.partition_index,
                    "bytes": it.partition_size,
                    "offset_lag": it.offset_lag,
                    "future": it.is_future_key,
                })
            })
        });
        json!({
            "log_dir": dir.log_dir,
            "online": dir.error_code == 0,
            "cordoned": dir.is_cordoned,
            "total_bytes": (dir.total_bytes >= 0).then_some(dir.total_bytes),
            "reserved_bytes": dir.reserved_bytes,
            "usable_bytes": (dir.usable_bytes >= 0).then_some(dir.usable_bytes),
            "replicas": replicas.collect::<Value>(),
        })
    });
    Ok(dirs.collect())
}

/// Returns the groups that the broker coordinates. The metadata that clients attach to offsets is left out.
fn read_groups(client: &mut Client) -> Result<Value, ClientError> {
    let mut groups = Vec::new();
    for listed in client.list_groups()? {
        let details = match (groups.len() < DESCRIBED_GROUPS_MAX).then(|| read_group(client, &listed.group_id)) {
            Some(Ok(details)) => details,
            Some(Err(error)) if is_unresponsive(&error) => return Err(error),
            Some(Err(error)) => json!({ "error": error.to_string() }),
            None => json!({ "error": format!("only {DESCRIBED_GROUPS_MAX} groups per broker are described") }),
        };
        let ListedGroup { group_id, group_type, group_state, .. } = listed;
        groups.push(json!({ "group": group_id, "type": group_type, "state": group_state, "details": details }));
    }
    Ok(groups.into())
}

fn read_group(client: &mut Client, group: &str) -> Result<Value, ClientError> {
    let members = client.describe_group(group)?.into_iter().flat_map(|group| group.members).map(|it| {
        json!({ "member": it.member_id, "client": it.client_id, "host": it.client_host, "partitions": it.partitions() })
    });
    let offsets = client.committed_offsets(group)?.into_iter();
    let offsets =
        offsets.map(|((topic, index), offset)| json!({ "topic": topic, "partition": index, "offset": offset }));
    Ok(json!({ "members": members.collect::<Value>(), "offsets": offsets.collect::<Value>() }))
}

/// Returns the bill since the brokers started, from the metrics that were read.
fn cost(survey: &Survey, sections: &[(i32, Result<BrokerSections, ClientError>)]) -> Result<Value, CliError> {
    let mut metrics = ClusterMetrics::default();
    for broker in &survey.brokers {
        let id = broker.broker_id;
        let rack = broker.rack.clone();
        let reason = match sections.iter().find(|(other, _)| *other == id) {
            Some((_, Ok(BrokerSections { metrics: Ok(page), .. }))) => {
                let address = BrokerAddress::advertised(id, &broker.host, broker.port)?;
                metrics.brokers.push(BrokerMetrics { id, address, rack, timestamp_ms: 0, page: page.clone() });
                continue;
            }
            Some(_) => MissingReason::Failed(ClientError::InvalidResponse("manifest.json has the cause".to_owned())),
            None => MissingReason::Fenced,
        };
        metrics.missing.push(MissingBroker { id, reason });
    }
    crate::cost::bill_json(&metrics)
}
