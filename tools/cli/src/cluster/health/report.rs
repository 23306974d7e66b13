//! Passes an [`Observation`] to the checks of [`Health`], and formats the report.
//!
//! A check that could not be made never counts as passed, unless the broker lacks the feature.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use sakia_admin::format::quantity;
use sakia_admin::health::{
    Finding, Health, PartitionHealth, ReplicaCounts, Severity, affects_health, checks, effective_min_isr,
};
use sakia_admin::topology::{BrokerStatus, LeaderZones, zones_without_broker};
use sakia_client::ClientError;
use sakia_config::MIN_INSYNC_REPLICAS;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::WAL_ACK;
use sakia_protocol::api::error::ErrorCode;
use serde::Serialize;

use super::observation::Observation;
use crate::output::{or_none, printable};

/// The number of affected objects that the text names per finding. The JSON has all of them.
const NAMES_MAX: usize = 6;

#[derive(Serialize)]
struct Summary {
    brokers: usize,
    responding_brokers: usize,
    active_controller: Option<i32>,
    voters: Option<usize>,
    /// The number of topics that are not internal.
    topics: usize,
    partitions: usize,
}

#[derive(Serialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    pub(crate) health: Health,
    cluster_id: Option<String>,
    /// `None` if no broker responds.
    summary: Option<Summary>,
}

impl Report {
    /// `voter_lag_max` is the time for which a voter may have been out of sync with the active controller.
    pub(super) fn new(seen: &Observation<'_>, voter_lag_max: Duration) -> Self {
        let quorum = seen.quorum.as_ref().ok();
        let topics = seen.topics.iter().filter(|topic| !topic.name.as_deref().is_some_and(is_internal));
        let summary = Summary {
            brokers: seen.brokers.len(),
            responding_brokers: seen.statuses.iter().filter(|(_, status)| status.is_ok()).count(),
            active_controller: quorum.map(|quorum| quorum.leader_id),
            voters: quorum.map(|quorum| quorum.current_voters.len()),
            topics: topics.clone().count(),
            partitions: topics.map(|topic| topic.partitions.len()).sum(),
        };
        let mut health = Health::default();
        check_controller(&mut health, seen, voter_lag_max);
        for broker in seen.brokers.iter().filter(|broker| broker.is_fenced) {
            health.check_broker(broker.broker_id, BrokerStatus::Fenced);
        }
        check_partitions(&mut health, seen);
        check_brokers(&mut health, seen);
        check_client_zones(&mut health, seen);
        Self { health, cluster_id: Some(seen.cluster_id.to_owned()), summary: Some(summary) }
    }

    /// Returns the report on a cluster of which no bootstrap server responds.
    pub(in crate::cluster) fn without_brokers(error: &ClientError) -> Self {
        let mut health = Health::default();
        health.add(checks::NO_BROKER, cause(error));
        Self { health, cluster_id: None, summary: None }
    }

    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("health      {}\n", self.health.status.name());
        if let Some(Summary { brokers, responding_brokers, active_controller, voters, topics, partitions }) =
            &self.summary
        {
            let controller = match active_controller.zip(*voters) {
                Some((id, voters)) => format!("node {id} is active, in a quorum of {voters}"),
                None => "unknown".to_owned(),
            };
            let _ = writeln!(text, "cluster     {}", printable(&or_none(self.cluster_id.as_deref())));
            let _ = writeln!(text, "controller  {controller}\nbrokers     {responding_brokers} of {brokers} respond");
            let _ = writeln!(text, "topics      {topics}, with {}", quantity(partitions, "partition"));
        }
        for Finding { check, affected } in &self.health.findings {
            let label = if check.severity == Severity::Healthy { "note" } else { check.severity.name() };
            let names: Vec<String> = affected.iter().take(NAMES_MAX).map(|name| printable(name)).collect();
            let has_causes = names.iter().any(|name| name.contains(": "));
            let mut names = if has_causes { names.join(&format!("\n{:12}", "")) } else { names.join(", ") };
            if affected.len() > NAMES_MAX {
                let _ = write!(names, " and {} more", affected.len() - NAMES_MAX);
            }
            let _ = writeln!(text, "\n{label:12}{}:\n{:12}{names}\n{:12}Fix: {}", check.message, "", "", check.fix);
        }
        text
    }
}

fn check_controller(health: &mut Health, seen: &Observation<'_>, voter_lag_max: Duration) {
    match &seen.quorum {
        Ok(quorum) => health.check_voters(&quorum.current_voters, voter_lag_max),
        Err(error) => {
            let is_denied = error.code() == Some(ErrorCode::ClusterAuthorizationFailed);
            let is_unchecked = is_denied || matches!(error, ClientError::Unsupported { .. });
            return health.add(if is_unchecked { checks::UNCHECKED } else { checks::NO_CONTROLLER }, cause(error));
        }
    }
    if let Err(error) = &seen.reassignments {
        health.add(checks::UNCHECKED, cause(error));
    }
    for ongoing in seen.reassignments.iter().flatten() {
        health.add(checks::REASSIGNMENTS, format!("{}-{}", ongoing.topic, ongoing.partition));
    }
}

fn check_partitions(health: &mut Health, seen: &Observation<'_>) {
    let adding: BTreeMap<_, _> =
        seen.reassignments.iter().flatten().map(|it| ((it.topic.as_str(), it.partition), it.adding.len())).collect();
    // Metadata lists the read replicas as members of the ISR, but they do not count for acks=all.
    let read_replicas = seen.statuses.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.is_read_replica));
    let read_replicas: BTreeSet<i32> = read_replicas.map(|(id, _)| *id).collect();
    let count = |ids: &[i32]| ids.iter().filter(|id| !read_replicas.contains(id)).count();
    let is_in_maintenance =
        |id| seen.statuses.iter().any(|(other, it)| *other == id && it.as_ref().is_ok_and(|it| it.is_in_maintenance));
    let can_lead = seen.brokers.iter().filter(|it| !it.is_fenced && !read_replicas.contains(&it.broker_id));
    let can_lead = can_lead.filter(|it| !is_in_maintenance(it.broker_id));
    let zones = LeaderZones(can_lead.filter_map(|it| Some((it.broker_id, it.rack.as_deref()?))).collect());
    if let Err(error) = &seen.topic_configs {
        health.add(checks::UNCHECKED, cause(error));
    }
    // The text names only the first few partitions, so internal topics come last.
    let mut topics = Vec::from_iter(seen.topics);
    topics.sort_by_key(|topic| topic.name.as_deref().is_some_and(is_internal));
    for topic in topics {
        let Some(name) = topic.name.as_deref().filter(|name| affects_health(name)) else { continue };
        let min_isr = match seen.topic_configs.as_ref().ok().and_then(|all| all.get(name)) {
            Some(configs) if configs.get(WAL_ACK).is_none_or(|ack| ack != "object") => {
                effective_min_isr(name, configs.get(MIN_INSYNC_REPLICAS).map(String::as_str))
            }
            _ => 0,
        };
        for partition in &topic.partitions {
            let replicas = ReplicaCounts {
                assigned: count(&partition.replica_nodes),
                adding: adding.get(&(name, partition.partition_index)).copied().unwrap_or(0),
                in_sync: count(&partition.isr_nodes),
            };
            let is_offline = partition.leader_id < 0;
            let state =
                if is_offline { PartitionHealth::Offline } else { PartitionHealth::from_counts(replicas, min_isr) };
            health.check_partition(name, partition.partition_index, state);
        }
        if let Some(missing) = zones.missing_in(name, topic.partitions.iter().map(|partition| partition.leader_id)) {
            health.add(checks::ZONES_WITHOUT_LEADER, missing);
        }
    }
}

fn check_brokers(health: &mut Health, seen: &Observation<'_>) {
    for (id, status) in &seen.statuses {
        let status = match status {
            Ok(status) => status,
            Err(error) => {
                health.add(checks::UNREACHABLE_BROKERS, format!("broker {id} ({})", cause(error)));
                continue;
            }
        };
        if status.is_in_maintenance {
            health.add(checks::MAINTENANCE, format!("broker {id}"));
        }
        match &status.log_dirs {
            Ok(log_dirs) => health.check_log_dirs(*id, log_dirs),
            Err(error) => health.add(checks::UNCHECKED, format!("broker {id}, {}", cause(error))),
        }
        match &status.metrics {
            Ok(page) => health.check_metrics(*id, page),
            Err(ClientError::Unsupported { .. }) => health.add(checks::NO_METRICS, format!("broker {id}")),
            Err(error) => health.add(checks::UNCHECKED, format!("broker {id}, {}", cause(error))),
        }
    }
}

fn check_client_zones(health: &mut Health, seen: &Observation<'_>) {
    let lists = seen.statuses.iter().filter_map(|(_, status)| status.as_ref().ok()?.zone_ranges.as_deref());
    for zone in zones_without_broker(lists, seen.brokers.iter().filter_map(|broker| broker.rack.as_deref())) {
        health.add(checks::ZONES_WITHOUT_BROKER, zone);
    }
}

/// Describes a failure without its advice, which the finding has.
fn cause(error: &ClientError) -> String {
    let without_advice = |text: String| text.split(';').next().unwrap_or_default().to_owned();
    match error {
        ClientError::Multiple(errors) => errors.iter().map(cause).collect::<Vec<_>>().join(", "),
        ClientError::Unreachable { address, source } => format!("{address}: {source}"),
        ClientError::Request { address, api, source } => {
            without_advice(format!("{} to {address}: {source}", api.name()))
        }
        ClientError::Rejected { resource, code, .. } => format!("{resource}: {code}"),
        _ => error.to_string(),
    }
}
