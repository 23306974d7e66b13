//! The statuses with which a successful heartbeat tells a member about a condition of its group.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::Status;

use super::{StreamsConfig, StreamsDetails, StreamsGroup};
use crate::Clock;

/// The member joined with an earlier topology than the group has.
pub const STALE_TOPOLOGY: i8 = 0;

pub const MISSING_SOURCE_TOPICS: i8 = 1;

/// Topics that must be co-partitioned are not, or an internal topic exists with a wrong number of partitions.
pub const INCORRECTLY_PARTITIONED_TOPICS: i8 = 2;

/// The broker is asked to create repartition topics or changelog topics, and adds any failure to this status.
pub const MISSING_INTERNAL_TOPICS: i8 = 3;

/// A member has asked all members to shut down.
pub const SHUTDOWN_APPLICATION: i8 = 4;

/// The target assignment of the group epoch has not been computed yet.
pub const ASSIGNMENT_DELAYED: i8 = 5;

/// The member lacks client tags that the group's config names.
pub const MISSING_CLIENT_TAGS: i8 = 6;

/// The first version that has [`MISSING_CLIENT_TAGS`]. A client fails on a code that it does not know.
const MISSING_CLIENT_TAGS_VERSION: i16 = 1;

/// The number of names that a status lists, which bounds its size.
const LISTED_NAMES_MAX: usize = 3;

/// Returns the statuses for a member's heartbeat, which has been applied.
pub(super) fn statuses(
    group: &StreamsGroup,
    member: &StreamsDetails,
    version: i16,
    config: &StreamsConfig,
    clock: Clock,
) -> Vec<Status> {
    let state = &group.state;
    let mut statuses = Vec::new();
    if let Some(topology) = state.topology.as_ref().filter(|topology| member.topology_epoch < topology.epoch()) {
        let detail = format!(
            "The member's topology epoch {} is behind the group's topology epoch {}.",
            member.topology_epoch,
            topology.epoch()
        );
        statuses.push(status(STALE_TOPOLOGY, detail));
    }
    if group.assignment_epoch < group.epoch {
        let cause = if clock.now < state.delayed_until { "initial rebalance delay" } else { "assignment interval" };
        statuses.push(status(ASSIGNMENT_DELAYED, format!("Assignment delayed due to the configured {cause}.")));
    }
    statuses.extend(state.problem.as_ref().map(|problem| problem.status.clone()));
    if let Some(requester) = &state.shutdown_requester {
        let detail = format!("Member {requester} had a fatal error, and asked the whole application to shut down.");
        statuses.push(status(SHUTDOWN_APPLICATION, detail));
    }
    let tags = config.rack_aware_assignment_tags.iter().map(String::as_str);
    let missing: Vec<&str> = tags.filter(|key| member.client_tags.iter().all(|tag| tag.key != *key)).collect();
    if version >= MISSING_CLIENT_TAGS_VERSION && !missing.is_empty() {
        let detail = format!("The member lacks the client tags {}. Set them as client.tag.*.", list(&missing, "tags"));
        statuses.push(status(MISSING_CLIENT_TAGS, detail));
    }
    statuses
}

/// Adds the internal topics that the broker has failed to create to the status that names the missing ones.
pub fn report_creation_failures(statuses: &mut [Status], results: &[(String, ErrorCode)]) {
    let failed = results.iter().filter(|(_, error)| *error != ErrorCode::None);
    let failures: Vec<String> = failed.map(|(topic, error)| format!("{topic} ({})", error.name())).collect();
    let missing = statuses.iter_mut().find(|status| status.status_code == MISSING_INTERNAL_TOPICS);
    if let Some(status) = missing.filter(|_| !failures.is_empty()) {
        let failures: Vec<&str> = failures.iter().map(String::as_str).collect();
        status.status_detail = format!("{}; Creation failed: {}.", status.status_detail, list(&failures, "topics"));
    }
}

pub(super) fn status(status_code: i8, status_detail: String) -> Status {
    Status { status_code, status_detail }
}

/// Lists the first names and counts the others.
pub(super) fn list(names: &[&str], noun: &str) -> String {
    match names.split_at(names.len().min(LISTED_NAMES_MAX)) {
        (listed, []) => listed.join(", "),
        (listed, others) => format!("{} and {} additional {noun}", listed.join(", "), others.len()),
    }
}
