//! Looks up the offsets of partitions, deletes records, describes groups and changes their committed offsets.

use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;
use sakia_protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};

use crate::admin::{BROKER_TIMEOUT_MS, empty_response};
use crate::{
    Client, ClientError, ClusterClient, CommittedOffsets, GroupDescription, Isolation, PartitionOffsets,
    PartitionResponses, PartitionResults, TopicPartition, check, group_by_topic, partition_name,
};

impl ClusterClient {
    /// Asks the leaders for an offset of each partition, like [`Client::partition_offsets`].
    pub fn list_offsets<'a>(
        &mut self,
        partitions: impl IntoIterator<Item = &'a TopicPartition>,
        timestamp: i64,
        isolation: Isolation,
    ) -> PartitionResults<i64> {
        let queries = partitions.into_iter().map(|partition| (partition.clone(), ())).collect();
        self.on_leaders(&queries, |client, queries| {
            client.partition_offsets(queries.iter().map(|(partition, _)| *partition), timestamp, isolation)
        })
    }

    /// Returns an offset of every partition of the topics, like [`Self::list_offsets`].
    ///
    /// # Errors
    /// Fails if a topic does not exist, or if the lookup fails for any partition.
    pub fn topic_offsets(&mut self, topics: &[String], timestamp: i64) -> Result<PartitionOffsets, ClientError> {
        let partitions = self.partitions(topics)?;
        self.list_offsets(&partitions, timestamp, Isolation::ReadUncommitted).complete()
    }

    /// Deletes the records before the given offsets, and returns the new log start offsets.
    pub fn delete_records(&mut self, offsets: &PartitionOffsets) -> PartitionResults<i64> {
        self.on_leaders(offsets, |client, queries| {
            let entry = |partition_index, offset: &i64| DeleteRecordsPartition { partition_index, offset: *offset };
            let topics = group_by_topic(queries.iter().copied(), entry);
            let topics = topics.map(|(name, partitions)| DeleteRecordsTopic { name, partitions }).collect();
            let mut responses = PartitionResponses::new();
            for topic in client.call(&DeleteRecordsRequest { topics, timeout_ms: BROKER_TIMEOUT_MS })?.topics {
                for row in topic.partitions {
                    let partition = (topic.name.clone(), row.partition_index);
                    let is_compacted = row.error_code == ErrorCode::PolicyViolation.code();
                    let hint = is_compacted.then_some("the topic's cleanup.policy must include delete");
                    let result = check(row.error_code, &partition_name(&partition), hint);
                    responses.insert(partition, result.map(|()| row.low_watermark));
                }
            }
            Ok(responses)
        })
    }
}

impl Client {
    /// Returns an offset of each partition, which the connected broker must lead. `timestamp` is one of the constants
    /// in [`sakia_protocol::list_offsets`] or a time in milliseconds. The offset is -1 if all records are older.
    ///
    /// # Errors
    /// Fails if the request fails. The error code of a partition is reported in its result.
    pub fn partition_offsets<'a>(
        &mut self,
        partitions: impl IntoIterator<Item = &'a TopicPartition>,
        timestamp: i64,
        isolation: Isolation,
    ) -> Result<PartitionResponses<i64>, ClientError> {
        let entry =
            |partition_index, _: &()| ListOffsetsPartition { partition_index, current_leader_epoch: -1, timestamp };
        let topics = group_by_topic(partitions.into_iter().map(|partition| (partition, &())), entry);
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: isolation.to_wire(),
            topics: topics.map(|(name, partitions)| ListOffsetsTopic { name, partitions }).collect(),
            timeout_ms: BROKER_TIMEOUT_MS,
        };
        let mut responses = PartitionResponses::new();
        for topic in self.call(&request)?.topics {
            for row in topic.partitions {
                let partition = (topic.name.clone(), row.partition_index);
                let result = check(row.error_code, &partition_name(&partition), None);
                responses.insert(partition, result.map(|()| row.offset));
            }
        }
        Ok(responses)
    }

    /// Commits offsets without joining the group, and creates the group if necessary. The connected broker must be the
    /// group's coordinator.
    ///
    /// # Errors
    /// Fails if the group has members, or if any offset is rejected. The other offsets are then committed.
    pub fn commit_offsets(&mut self, group: &str, offsets: &PartitionOffsets) -> Result<(), ClientError> {
        self.commit(&commit_request(group, offsets))
    }

    /// Like [`Self::commit_offsets`], with leader epochs and metadata.
    ///
    /// # Errors
    /// Those of [`Self::commit_offsets`].
    pub fn commit_offsets_with_metadata(&mut self, group: &str, offsets: &CommittedOffsets) -> Result<(), ClientError> {
        let topics = group_by_topic(offsets, |partition_index, committed| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: committed.offset,
            committed_leader_epoch: committed.leader_epoch,
            committed_metadata: Some(committed.metadata.clone()),
        });
        self.commit(&request_for_topics(group, topics))
    }

    fn commit(&mut self, request: &OffsetCommitRequest) -> Result<(), ClientError> {
        let group = &request.group_id;
        for topic in self.call_with_topic_names(request)?.topics {
            for row in topic.partitions {
                let resource = format!("offset of group {group} for {}-{}", topic.name, row.partition_index);
                check_group(row.error_code, &resource)?;
            }
        }
        Ok(())
    }

    /// Deletes the committed offsets of the partitions in `offsets`. The connected broker must be the group's
    /// coordinator.
    ///
    /// # Errors
    /// Fails if a member subscribes to one of the topics. The offsets of the other topics are then deleted.
    pub fn delete_offsets(&mut self, group: &str, offsets: &PartitionOffsets) -> Result<(), ClientError> {
        let topics = group_by_topic(offsets, |partition_index, _| OffsetDeleteRequestPartition { partition_index });
        let topics = topics.map(|(name, partitions)| OffsetDeleteRequestTopic { name, partitions }).collect();
        let response = self.call(&OffsetDeleteRequest { group_id: group.to_owned(), topics })?;
        check_group(response.error_code, &format!("group {group}"))?;
        for topic in response.topics {
            for row in topic.partitions {
                check_group(row.error_code, &format!("offsets of group {group} for topic {}", topic.name))?;
            }
        }
        Ok(())
    }

    /// Deletes a group and its offsets. The connected broker must be the group's coordinator.
    ///
    /// # Errors
    /// Fails if the group has members or does not exist.
    pub fn delete_group(&mut self, group: &str) -> Result<(), ClientError> {
        let resource = format!("group {group}");
        let result = self.call(&DeleteGroupsRequest { groups_names: vec![group.to_owned()] })?.results.pop();
        check_group(result.ok_or_else(|| empty_response(&resource))?.error_code, &resource)
    }

    /// Returns the groups that the connected broker coordinates.
    ///
    /// # Errors
    /// Fails if the request fails, or with [`ClientError::Rejected`] if the broker responds with an error code.
    pub fn list_groups(&mut self) -> Result<Vec<ListedGroup>, ClientError> {
        let response = self.call(&ListGroupsRequest::default())?;
        check(response.error_code, "groups", None)?;
        Ok(response.groups)
    }

    /// Describes a group of either type, or returns `None` if it does not exist. The connected broker must be the
    /// group's coordinator.
    ///
    /// # Errors
    /// Fails if a request fails or is rejected for the group, for example with `NOT_COORDINATOR`.
    pub fn describe_group(&mut self, group: &str) -> Result<Option<GroupDescription>, ClientError> {
        let request = DescribeGroupsRequest { groups: vec![group.to_owned()], ..Default::default() };
        let classic = self.call(&request)?.groups.pop().map(GroupDescription::from);
        // DescribeGroups reports a consumer group like a missing group.
        let mut found = classic.filter(|found| found.error != ErrorCode::GroupIdNotFound && found.state != "Dead");
        if found.is_none() && self.versions().highest(ApiKey::ConsumerGroupDescribe).is_some() {
            let request = ConsumerGroupDescribeRequest { group_ids: vec![group.to_owned()], ..Default::default() };
            let consumer = self.call(&request)?.groups.pop().map(GroupDescription::from);
            // Apache Kafka advertises the request even if the protocol is disabled.
            found = consumer
                .filter(|found| ![ErrorCode::GroupIdNotFound, ErrorCode::UnsupportedVersion].contains(&found.error));
        }
        if let Some(found) = &found {
            check(found.error.code(), &format!("group {group}"), found.error_message.as_deref())?;
        }
        Ok(found)
    }
}

/// Returns a request that commits offsets from outside the group. A member adds its ID and its generation.
pub fn commit_request(group: &str, offsets: &PartitionOffsets) -> OffsetCommitRequest {
    let topics = group_by_topic(offsets, |partition_index, offset| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: *offset,
        ..Default::default()
    });
    request_for_topics(group, topics)
}

fn request_for_topics(
    group: &str,
    topics: impl Iterator<Item = (String, Vec<OffsetCommitRequestPartition>)>,
) -> OffsetCommitRequest {
    let topics = topics.map(|(name, partitions)| OffsetCommitRequestTopic { name, partitions, ..Default::default() });
    OffsetCommitRequest { group_id: group.to_owned(), topics: topics.collect(), ..Default::default() }
}

/// Checks the error code of a request that changes a group from outside.
fn check_group(code: i16, resource: &str) -> Result<(), ClientError> {
    let hint = match ErrorCode::from_wire(code) {
        ErrorCode::UnknownMemberId | ErrorCode::RebalanceInProgress | ErrorCode::NonEmptyGroup => {
            Some("the group has active members; stop them first")
        }
        ErrorCode::GroupSubscribedToTopic => Some("active members subscribe to the topic; stop them first"),
        ErrorCode::GroupIdNotFound => Some("the group does not exist; `sakia group list` shows the groups"),
        _ => None,
    };
    check(code, resource, hint)
}
