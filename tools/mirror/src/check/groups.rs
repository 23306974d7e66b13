//! Compares the groups, their types and their configs, and lists the subscriptions to client metrics.

use std::collections::BTreeSet;

use sakia_admin::command::{command, comment};
use sakia_client::{Client, ClientError, check as check_code};
use sakia_config::{GROUP_KEYS, ResourceType, find_key};
use sakia_protocol::api::ApiKey;
use sakia_protocol::messages::list_config_resources::ListConfigResourcesRequest;

use super::{Findings, RUN_COMMANDS, Risk};
use crate::offsets::list_groups;
use crate::position::CopyError;
use crate::{Clusters, NamePattern};

pub(super) fn check(clusters: &mut Clusters, pattern: &NamePattern, findings: &mut Findings) -> Result<(), CopyError> {
    let at_source = |error| CopyError::at_source(&error);
    let mut problems = BTreeSet::new();
    let groups = list_groups(&mut clusters.source, &mut problems);
    let unselected = groups.keys().filter(|name| !pattern.matches(name));
    let message = "The offsets of these groups are not copied";
    findings.add("unselected-groups", Risk::Differs, message, "Select them with --groups.", unselected);

    let subscriptions = clusters.source.on_any_broker(|client| list_resources(client, ResourceType::ClientMetrics));
    let message = "Sakia does not collect client metrics, so these subscriptions are not copied";
    let fix = "Export the metrics from the applications.";
    findings.add("client-metrics", Risk::Differs, message, fix, subscriptions.map_err(at_source)?);

    // A group can have configs before it has members or offsets.
    let mut names = clusters.source.on_any_broker(|it| list_resources(it, ResourceType::Group)).map_err(at_source)?;
    names.extend(groups.into_keys());
    let names = Vec::from_iter(names.iter().map(String::as_str).filter(|name| pattern.matches(name)));
    check_configs(clusters, &names, findings)?;
    problems.pop_first().map_or(Ok(()), |problem| Err(CopyError::Failed(problem)))
}

fn check_configs(clusters: &mut Clusters, groups: &[&str], findings: &mut Findings) -> Result<(), CopyError> {
    let originals = clusters.source.on_any_broker(|client| {
        // Group configs came with the consumer protocol (KIP-848), which Kafka 3 has only as a preview.
        let has_configs = client.versions().highest(ApiKey::ConsumerGroupHeartbeat) >= Some(1);
        client.configs_of_each_group(if has_configs { groups } else { &[] })
    });
    let copies = clusters.target.on_any_broker(|client| client.configs_of_each_group(groups));
    let copies = copies.map_err(|error| CopyError::at_target(&error))?;
    let mut lines = Vec::new();
    let mut failure = Ok(());
    for (group, original) in originals.map_err(|error| CopyError::at_source(&error))? {
        let original = original.inspect_err(|error| failure = Err(CopyError::at_source(error))).unwrap_or_default();
        let copy = copies.get(&group).and_then(|copy| copy.as_ref().ok());
        for (key, value) in original.iter().filter(|(key, value)| copy.and_then(|it| it.get(*key)) != Some(value)) {
            let assignment = format!("{key}={value}");
            let alter = command(["config", "alter", &format!("--group={group}"), &assignment]);
            lines.push(match (alter, find_key(GROUP_KEYS, key)) {
                (Some(alter), Some(_)) => findings.for_target(&alter),
                (None, Some(_)) => comment("no command for", &format!("{assignment} of {group}")),
                (_, None) => comment("Sakia does not have", &format!("{assignment} of {group}")),
            });
        }
    }
    findings.add("group-configs", Risk::Differs, "These group configs are not copied", RUN_COMMANDS, lines);
    failure
}

/// Returns the names of the resources that have configs, as far as the broker can list them (KIP-1142).
fn list_resources(client: &mut Client, kind: ResourceType) -> Result<BTreeSet<String>, ClientError> {
    // Version 0 lists only the subscriptions to client metrics.
    let version_min = i16::from(kind != ResourceType::ClientMetrics);
    if client.versions().highest(ApiKey::ListConfigResources) < Some(version_min) {
        return Ok(BTreeSet::new());
    }
    let response = client.call(&ListConfigResourcesRequest { resource_types: vec![kind as i8] })?;
    check_code(response.error_code, "listing configs", None)?;
    Ok(response.config_resources.into_iter().map(|resource| resource.resource_name).collect())
}
