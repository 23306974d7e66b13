//! Dynamic configuration changes.
//!
//! Incremental operations are resolved here, in log order, so that concurrent operations both take effect. A change of
//! `min.insync.replicas` updates the eligible leader replicas (ELR) in the same entry. Otherwise a stale ELR could
//! elect a replica that is missing acknowledged records. Enabling unclean elections elects leaders for offline
//! partitions in the same entry. This module performs no I/O.

use std::collections::BTreeSet;

use sakia_config::MIN_INSYNC_REPLICAS;
use sakia_metadata::cluster_limit::{ClusterLimit, group_config_bytes};
use sakia_metadata::event::{ConfigsSet, Event, PartitionChanged};
use sakia_metadata::image::{ConfigResource, Configs, Image, PartitionImage, TopicImage};

use super::check_limit;
use super::topics::check_configs;
use crate::command::{ConfigChange, ConfigOperation, SetConfigs};
use crate::election::{Brokers, ElectionConfig, PartitionTrigger, affects_elections, next_partition_state};
use crate::error::CommandError;

pub(super) fn set(image: &Image, command: &SetConfigs) -> Result<Vec<Event>, CommandError> {
    let SetConfigs { ref resource, ref changes } = *command;
    let empty = Configs::new();
    let current = match resource {
        ConfigResource::Topic(id) => &image.topic(id).ok_or(CommandError::UnknownTopicId { topic_id: *id })?.configs,
        other => image.configs.get(other).unwrap_or(&empty),
    };
    check_changes(resource, changes)?;
    let next = apply_changes(current, changes);
    check_configs(&next)?;
    if let ConfigResource::Group(group_id) = resource {
        check_group_capacity(image, group_id, current, &next)?;
    }
    let changed = |name: &&String| current.get(*name) != next.get(*name);
    let names: BTreeSet<&String> = changes.iter().map(|change| &change.name).filter(changed).collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let changes = names.iter().map(|&name| (name.clone(), next.get(name).cloned())).collect();
    let mut events = vec![Event::ConfigsSet(ConfigsSet { resource: resource.clone(), changes })];
    if !names.iter().any(|name| affects_elections(name)) {
        return Ok(events);
    }
    if let ConfigResource::Topic(id) = resource {
        let topic = image.topic(id).expect("the topic was found above");
        let configured = TopicImage { name: topic.name.clone(), configs: next, partitions: Vec::new(), ..**topic };
        update_partitions(image, topic, ElectionConfig::of(image, &configured), &mut events);
    } else {
        let mut configured = image.clone();
        configured.apply(image.index, &events[0]);
        for topic in image.topics() {
            update_partitions(image, topic, ElectionConfig::of(&configured, topic), &mut events);
        }
    }
    Ok(events)
}

fn check_changes(resource: &ConfigResource, changes: &[ConfigChange]) -> Result<(), CommandError> {
    // The ELR is only correct if the controller and the leader use the same value.
    if matches!(resource, ConfigResource::Broker(_)) && changes.iter().any(|change| change.name == MIN_INSYNC_REPLICAS)
    {
        return Err(CommandError::InvalidConfig {
            reason: "min.insync.replicas cannot be set for an individual broker",
        });
    }
    let mut names = BTreeSet::new();
    for change in changes {
        if !names.insert(&change.name) {
            return Err(CommandError::InvalidRequest { reason: "duplicate configuration key" });
        }
        let positive = change.value.trim().parse::<u32>().is_ok_and(|number| number > 0);
        if change.name == MIN_INSYNC_REPLICAS && change.operation != ConfigOperation::Delete && !positive {
            return Err(CommandError::InvalidConfig { reason: "min.insync.replicas must be a positive number" });
        }
    }
    Ok(())
}

/// Enforces [`ClusterLimit::GroupConfigBytes`]. A change that needs no additional space is always allowed.
fn check_group_capacity(image: &Image, group_id: &str, current: &Configs, next: &Configs) -> Result<(), CommandError> {
    let limit = ClusterLimit::GroupConfigBytes;
    match group_config_bytes(group_id, next).saturating_sub(group_config_bytes(group_id, current)) {
        0 => Ok(()),
        added => check_limit(image, limit, limit.usage(image) + added),
    }
}

pub(crate) fn apply_changes(current: &Configs, changes: &[ConfigChange]) -> Configs {
    let mut next = current.clone();
    for change in changes {
        match resolve(current, change) {
            Some(value) => next.insert(change.name.clone(), value),
            None => next.remove(&change.name),
        };
    }
    next
}

fn resolve(current: &Configs, change: &ConfigChange) -> Option<String> {
    let current_items = || split_list(current.get(&change.name).map_or("", String::as_str));
    match change.operation {
        ConfigOperation::Set => Some(change.value.clone()),
        ConfigOperation::Delete => None,
        ConfigOperation::Append => {
            let mut items = current_items();
            let mut known: BTreeSet<&str> = items.iter().copied().collect();
            items.extend(split_list(&change.value).into_iter().filter(|item| known.insert(item)));
            Some(items.join(","))
        }
        ConfigOperation::Subtract => {
            let removed = BTreeSet::from_iter(split_list(&change.value));
            let mut items = current_items();
            items.retain(|item| !removed.contains(item));
            Some(items.join(","))
        }
    }
}

fn split_list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

/// Applies the new election config to the partitions that have an ELR or can now have an unclean election.
fn update_partitions(image: &Image, topic: &TopicImage, rules: ElectionConfig<'_>, events: &mut Vec<Event>) {
    let brokers = Brokers::current(image);
    let may_change =
        |partition: &PartitionImage| !partition.elr.is_empty() || (partition.leader.is_none() && rules.allows_unclean);
    for (key, before) in topic.keys().zip(&topic.partitions).filter(|(_, before)| may_change(before)) {
        let after = next_partition_state(before, PartitionTrigger::ConfigChanged, &brokers, rules);
        events.extend(after.map(|partition| Event::PartitionChanged(PartitionChanged { key, partition })));
    }
}
