//! Reads and changes the start offsets of share groups. The connected broker must be the group's coordinator.

use std::collections::BTreeMap;

use sakia_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlteredPartition, AlteredTopic,
};
use sakia_protocol::messages::delete_share_group_offsets::{DeleteShareGroupOffsetsRequest, DeletedTopic};
use sakia_protocol::messages::describe_share_group_offsets::{DescribeShareGroupOffsetsRequest, RequestedGroup};

use crate::admin::empty_response;
use crate::offsets::check_group;
use crate::{Client, ClientError, PartitionOffsets, TopicPartition, group_by_topic};

/// How far a share group has come in one partition.
#[derive(Clone, Copy, Debug)]
pub struct ShareOffset {
    /// The group has finished all records before this one.
    pub start_offset: i64,
    /// The number of offsets that it has not finished, if the broker knows it.
    pub lag: Option<i64>,
    /// The epoch of the last leader that has delivered records, or -1 if none has since the offset was reset.
    pub leader_epoch: i32,
}

/// Returns the partitions in which a share group has a start offset.
///
/// # Errors
/// Fails if the request fails, or is rejected for the group or any partition.
pub fn offsets(client: &mut Client, group: &str) -> Result<BTreeMap<TopicPartition, ShareOffset>, ClientError> {
    let resource = format!("offsets of group {group}");
    let groups = vec![RequestedGroup { group_id: group.to_owned(), topics: None }];
    let described = client.call(&DescribeShareGroupOffsetsRequest { groups })?.groups.pop();
    let described = described.ok_or_else(|| empty_response(&resource))?;
    check_group(described.error_code, &resource)?;
    let mut offsets = BTreeMap::new();
    for topic in described.topics {
        for row in topic.partitions {
            check_group(row.error_code, &resource)?;
            if row.start_offset >= 0 {
                let offset = ShareOffset {
                    start_offset: row.start_offset,
                    lag: (row.lag >= 0).then_some(row.lag),
                    leader_epoch: row.leader_epoch,
                };
                offsets.insert((topic.topic_name.clone(), row.partition_index), offset);
            }
        }
    }
    Ok(offsets)
}

/// Makes a share group deliver all records from the given offsets on, including those that it has finished.
///
/// # Errors
/// Fails if the group has members, or if any offset is rejected. The other offsets are then changed.
pub fn reset_offsets(client: &mut Client, group: &str, offsets: &PartitionOffsets) -> Result<(), ClientError> {
    let topics = group_by_topic(offsets, |partition_index, at| AlteredPartition { partition_index, start_offset: *at });
    let topics = topics.map(|(topic_name, partitions)| AlteredTopic { topic_name, partitions }).collect();
    let response = client.call(&AlterShareGroupOffsetsRequest { group_id: group.to_owned(), topics })?;
    check_group(response.error_code, &format!("group {group}"))?;
    for topic in response.responses {
        for row in topic.partitions {
            let resource = format!("offset of group {group} for {}-{}", topic.topic_name, row.partition_index);
            check_group(row.error_code, &resource)?;
        }
    }
    Ok(())
}

/// Deletes the progress of a share group in all partitions of a topic.
///
/// # Errors
/// Fails if the group has members, or has no state for the topic.
pub fn delete_offsets(client: &mut Client, group: &str, topic: &str) -> Result<(), ClientError> {
    let topics = vec![DeletedTopic { topic_name: topic.to_owned() }];
    let response = client.call(&DeleteShareGroupOffsetsRequest { group_id: group.to_owned(), topics })?;
    check_group(response.error_code, &format!("group {group}"))?;
    let resource = format!("offsets of group {group} for topic {topic}");
    response.responses.iter().try_for_each(|result| check_group(result.error_code, &resource))
}
