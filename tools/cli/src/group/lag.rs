//! Computes a group's lag from its committed offsets, the log end offsets and its assignment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_admin::replicas::Total;
use sakia_client::{
    Bootstrap, Client, ClusterClient, GroupDescription, Isolation, PartitionOffsets, TopicPartition, topic_names,
};
use sakia_protocol::list_offsets::LATEST;
use serde::Serialize;

use super::progress::Progress;
use crate::error::CliError;
use crate::output::{or_none, printable, row, table};

/// How long a leader may take before its partitions are shown without a lag.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A partition that the group has committed an offset for or is assigned to.
#[derive(Serialize)]
pub(super) struct PartitionLag {
    topic: String,
    partition: i32,
    /// The committed offset, if there is one.
    current_offset: Option<i64>,
    /// `None` if the partition no longer exists or has no leader.
    log_end_offset: Option<i64>,
    lag: Option<i64>,
    /// The first of `members`.
    member: Option<String>,
    /// Only a share group assigns a partition to several.
    members: Vec<String>,
}

impl PartitionLag {
    fn new(key: &TopicPartition, progress: &Progress, ends: &PartitionOffsets, members: Vec<String>) -> Self {
        Self {
            topic: key.0.clone(),
            partition: key.1,
            current_offset: progress.offsets.get(key).copied(),
            log_end_offset: ends.get(key).copied(),
            lag: progress.lag(key, ends),
            member: members.first().cloned(),
            members,
        }
    }
}

/// Fetches the committed offsets and log end offsets for a described group.
pub(super) fn fetch(
    group: &GroupDescription,
    coordinator: &mut Client,
    bootstrap: &Bootstrap,
) -> Result<Vec<PartitionLag>, CliError> {
    let progress = Progress::read(coordinator, &group.group_id, group.group_type)?;
    let mut assignees: BTreeMap<TopicPartition, Vec<String>> = BTreeMap::new();
    for member in &group.members {
        for partition in member.partitions() {
            assignees.entry(partition).or_default().push(member.member_id.clone());
        }
    }
    let partitions: BTreeSet<&TopicPartition> = progress.offsets.keys().chain(assignees.keys()).collect();
    let end_offsets = end_offsets(bootstrap, &partitions)?;
    let row = |key| PartitionLag::new(key, &progress, &end_offsets, assignees.get(key).cloned().unwrap_or_default());
    Ok(partitions.into_iter().map(row).collect())
}

/// Asks the leaders once for the log end offsets, and warns about those that they do not report.
pub(super) fn end_offsets(
    bootstrap: &Bootstrap,
    partitions: &BTreeSet<&TopicPartition>,
) -> Result<PartitionOffsets, CliError> {
    let mut cluster = ClusterClient::connect(bootstrap, Duration::ZERO)?.with_request_timeout(REQUEST_TIMEOUT);
    cluster.refresh(Some(&topic_names(partitions.iter().copied())))?;
    let end_offsets = cluster.list_offsets(partitions.iter().copied(), LATEST, Isolation::ReadUncommitted);
    if let Some(error) = &end_offsets.error {
        eprintln!("warning: some log end offsets are unknown: {}", printable(&error.to_string()));
    }
    Ok(end_offsets.values)
}

/// Like [`total`], for all offsets of a group.
pub(super) fn total_of(progress: &Progress, end_offsets: &PartitionOffsets) -> Option<i64> {
    progress.offsets.keys().map(|partition| progress.lag(partition, end_offsets)).collect::<Total>().exact()
}

/// Returns the lag of all partitions with a committed offset, or `None` if there are none or a lag is unknown.
pub(super) fn total(lags: &[PartitionLag]) -> Option<i64> {
    lags.iter().filter(|row| row.current_offset.is_some()).map(|row| row.lag).collect::<Total>().exact()
}

pub(super) fn to_text(lags: &[PartitionLag]) -> String {
    if lags.is_empty() {
        return "the group has no committed offsets and no assignment\n".to_owned();
    }
    let header = ["topic", "partition", "current offset", "log end offset", "lag", "member"];
    let rows = lags.iter().map(|lag| {
        let [current, end, behind] = [lag.current_offset, lag.log_end_offset, lag.lag].map(or_none);
        let members = match &lag.members[..] {
            [first, others @ ..] if !others.is_empty() => format!("{first} and {} more", others.len()),
            _ => or_none(lag.member.as_deref()),
        };
        row([&lag.topic, &lag.partition, &current, &end, &behind, &members])
    });
    format!("{}total lag: {}\n", table(&header, rows), or_none(total(lags)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_unknown_if_either_offset_is_unknown() {
        let key = ("t".to_owned(), 0);
        let offsets = |offset: Option<i64>| PartitionOffsets::from_iter(offset.map(|offset| (key.clone(), offset)));
        let row =
            |current, end| PartitionLag::new(&key, &Progress::committed(offsets(current)), &offsets(end), Vec::new());
        assert_eq!(row(Some(3), Some(10)).lag, Some(7));
        assert_eq!(row(Some(10), Some(9)).lag, Some(0));
        assert_eq!((row(None, Some(9)).lag, row(Some(1), None).lag), (None, None));
        assert_eq!(total(&[row(Some(3), Some(10)), row(None, Some(9)), row(Some(1), Some(2))]), Some(8));
        assert_eq!((total(&[row(Some(3), Some(10)), row(Some(1), None)]), total(&[row(None, Some(9))])), (None, None));
        let text = to_text(&[row(Some(3), Some(10)), row(None, Some(9))]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].split_whitespace().eq(["t", "0", "3", "10", "7", "–"]), "{text}");
        assert!(lines[2].split_whitespace().eq(["t", "0", "–", "9", "–", "–"]), "{text}");
    }
}
