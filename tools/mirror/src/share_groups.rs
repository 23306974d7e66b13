//! Reads and sets the start offsets of share groups, in the form of committed offsets.
//!
//! No API reveals which records above a start offset a group has finished, so the target delivers them again.

use sakia_client::{
    Client, ClientError, ClusterClient, CommittedOffset, CommittedOffsets, Isolation, PartitionOffsets, share_groups,
};
use sakia_protocol::client::SHARE;
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::list_groups::ListedGroup;
use serde::Serialize;

/// The records of one partition that a share group has finished in the source, and receives again in the target.
#[derive(Serialize, Debug)]
pub struct RepeatedRecords {
    pub group: String,
    pub topic: String,
    pub partition: i32,
    /// The group receives all records from this offset on.
    pub start_offset: i64,
    /// How many of those it has finished, unless the source does not report the lag of share groups (KIP-1226).
    pub count: Option<i64>,
}

pub(crate) fn is_share(group: &ListedGroup) -> bool {
    group.group_type.eq_ignore_ascii_case(SHARE)
}

/// Returns the start offsets. Each has a leader epoch once a member has fetched, like an offset that a consumer commits.
///
/// Apache Kafka stores a start offset only with the next acknowledgement. A group without lag therefore gets the end of
/// the copy instead, which is in `ends` and must have been read earlier.
pub(crate) fn start_offsets(
    coordinator: &mut Client,
    group: &str,
    ends: &PartitionOffsets,
) -> Result<CommittedOffsets, ClientError> {
    let offsets = share_groups::offsets(coordinator, group)?.into_iter().map(|(partition, it)| {
        let offset = match (it.lag, ends.get(&partition)) {
            (Some(0), Some(end)) => it.start_offset.max(*end),
            _ => it.start_offset,
        };
        (partition, CommittedOffset { offset, leader_epoch: it.leader_epoch, metadata: String::new() })
    });
    Ok(offsets.collect())
}

pub(crate) fn reset(coordinator: &mut Client, group: &str, offsets: &CommittedOffsets) -> Result<(), ClientError> {
    let offsets = offsets.iter().map(|(partition, it)| (partition.clone(), it.offset)).collect();
    share_groups::reset_offsets(coordinator, group, &offsets)
}

/// Returns the copied partitions in which a group has, or may have, finished records above its start offset. `ends` has
/// the ends of the copies.
pub(crate) fn repeated_records(
    source: &mut ClusterClient,
    group: &str,
    ends: &PartitionOffsets,
) -> Result<Vec<RepeatedRecords>, ClientError> {
    let mut offsets = source.on_coordinator(group, |coordinator| share_groups::offsets(coordinator, group))?;
    offsets.retain(|key, it| it.lag != Some(0) && ends.get(key).is_some_and(|end| it.start_offset < *end));
    // The lag refers to the ends of the source, which are beyond those of the copies in a forced promotion.
    let source_ends = source.list_offsets(offsets.keys(), LATEST, Isolation::ReadUncommitted).complete()?;
    let repeated = offsets.into_iter().filter_map(|(key, offset)| {
        let remaining = source_ends.get(&key)? - offset.start_offset;
        let count = offset.lag.map(|lag| remaining - lag);
        let (topic, partition) = key;
        let records =
            RepeatedRecords { group: group.to_owned(), topic, partition, start_offset: offset.start_offset, count };
        (count.unwrap_or(remaining) > 0).then_some(records)
    });
    Ok(repeated.collect())
}
