//! Looks up the offsets of partitions, deletes records, describes groups, and reads and changes their offsets.

use std::collections::BTreeMap;
use std::time::Instant;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::client::{CONSUMER, SHARE, STREAMS};
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::delete_groups::DeleteGroupsRequest;
use sakia_protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;
use sakia_protocol::messages::find_coordinator::{Coordinator, FindCoordinatorRequest};
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use sakia_protocol::messages::share_group_describe::ShareGroupDescribeRequest;
use sakia_protocol::messages::streams_group_describe::StreamsGroupDescribeRequest;

use crate::admin::{BROKER_TIMEOUT_MS, NAMES_PER_REQUEST, empty_response};
use crate::{
    BrokerAddress, Client, ClientError, ClusterClient, GroupDescription, Isolation, PartitionOffsets,
    PartitionResponses, PartitionResults, TopicPartition, check, group_by_topic, partition_name,
};

/// The first versions that take several groups (KIP-699, KIP-709).
const FIND_COORDINATOR_BATCH_VERSION: i16 = 4;
const OFFSET_FETCH_BATCH_VERSION: i16 = 8;

/// The number of groups in one request for their members.
const GROUPS_PER_DESCRIPTION: usize = 100;

/// Fewer groups do not justify another connection.
const GROUPS_PER_CONNECTION_MIN: usize = 16;

/// What a group has committed for one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedOffset {
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    pub metadata: String,
}

impl CommittedOffset {
    /// Returns `None` if nothing is committed.
    fn from_wire(offset: i64, leader_epoch: i32, metadata: Option<String>) -> Option<Self> {
        (offset >= 0).then(|| Self { offset, leader_epoch, metadata: metadata.unwrap_or_default() })
    }
}

pub type CommittedOffsets = BTreeMap<TopicPartition, CommittedOffset>;

/// The outcome for each group.
pub type GroupResults<T> = BTreeMap<String, Result<T, ClientError>>;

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

    /// Runs an operation on the coordinators of many groups concurrently. The groups of each coordinator are divided
    /// among at most `connections_max` connections, and `operation` is called with the groups of one connection.
    ///
    /// A group that has no result or a retriable error is repeated alone. All groups share one retry timeout.
    pub fn on_coordinators<T: Send>(
        &mut self,
        groups: &[&str],
        connections_max: usize,
        operation: impl Fn(&mut Client, &[&str]) -> Result<GroupResults<T>, ClientError> + Sync,
    ) -> GroupResults<T> {
        let coordinators = self.on_any_broker(|client| client.find_coordinators(groups)).unwrap_or_default();
        let mut shares = Vec::new();
        for (address, groups) in &coordinators {
            let size = groups.len().div_ceil(connections_max).max(GROUPS_PER_CONNECTION_MIN);
            shares.extend(groups.chunks(size).map(|groups| (address, groups)));
        }
        let responses = self.run_concurrently(shares.into_iter(), &operation);
        let mut results: GroupResults<T> = responses.into_iter().flat_map(Result::unwrap_or_default).collect();
        let retrying_since = Instant::now();
        for &group in groups {
            if results.get(group).is_none_or(|result| result.as_ref().is_err_and(ClientError::is_retriable)) {
                let alone = |client: &mut Client| result_of(operation(client, &[group])?, group);
                let remaining = self.retry_timeout().saturating_sub(retrying_since.elapsed());
                results.insert(group.to_owned(), self.on_coordinator_within(remaining, group, alone));
            }
        }
        results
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

    /// Returns the address of a consumer group's coordinator.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected. A cluster responds with `COORDINATOR_NOT_AVAILABLE` while it creates
    /// its offsets topic.
    pub fn find_coordinator(&mut self, group: &str) -> Result<BrokerAddress, ClientError> {
        address_of(&self.call(&FindCoordinatorRequest::for_group(group))?.into_coordinator(), group)
    }

    /// Returns the groups of each coordinator, and omits those whose coordinator is not found.
    fn find_coordinators<'a>(
        &mut self,
        groups: &[&'a str],
    ) -> Result<BTreeMap<BrokerAddress, Vec<&'a str>>, ClientError> {
        let mut coordinators: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for groups in groups.chunks(self.batch_size(ApiKey::FindCoordinator, FIND_COORDINATOR_BATCH_VERSION)) {
            let coordinator_keys = groups.iter().map(|group| (*group).to_owned()).collect();
            let request = FindCoordinatorRequest { coordinator_keys, ..FindCoordinatorRequest::for_group(groups[0]) };
            let response = self.call(&request)?;
            let found = match groups {
                [group] => vec![Coordinator { key: (*group).to_owned(), ..response.into_coordinator() }],
                _ => response.coordinators,
            };
            for coordinator in found {
                if let Some(&group) = groups.iter().find(|group| **group == coordinator.key)
                    && let Ok(address) = address_of(&coordinator, group)
                {
                    coordinators.entry(address).or_default().push(group);
                }
            }
        }
        Ok(coordinators)
    }

    /// Returns the committed offsets of a group. The connected broker must be the group's coordinator.
    ///
    /// # Errors
    /// Fails if the request fails, or is rejected for the group or any partition, for example with `NOT_COORDINATOR`.
    pub fn committed_offsets(&mut self, group: &str) -> Result<PartitionOffsets, ClientError> {
        let committed = result_of(self.committed_offsets_of_groups(&[group], false)?, group)?;
        Ok(committed.into_iter().map(|(partition, committed)| (partition, committed.offset)).collect())
    }

    /// Returns everything that some groups have committed. The connected broker must be their coordinator.
    ///
    /// # Errors
    /// Fails if a request fails. A rejected group has an error as its result. With `require_stable`, that is
    /// `UNSTABLE_OFFSET_COMMIT` while an unfinished transaction has offsets of the group (KIP-447).
    pub fn committed_offsets_of_groups(
        &mut self,
        groups: &[&str],
        require_stable: bool,
    ) -> Result<GroupResults<CommittedOffsets>, ClientError> {
        let mut results = GroupResults::new();
        for groups in groups.chunks(self.batch_size(ApiKey::OffsetFetch, OFFSET_FETCH_BATCH_VERSION)) {
            let query = |group: &&str| OffsetFetchRequestGroup { group_id: (*group).to_owned(), ..Default::default() };
            // The encoder writes only the field that the version has.
            let request = OffsetFetchRequest {
                group_id: groups[0].to_owned(),
                groups: groups.iter().map(query).collect(),
                require_stable,
                ..Default::default()
            };
            let response = self.call_with_topic_names(&request)?;
            if response.groups.is_empty() {
                let rows = response.topics.into_iter().flat_map(|topic| {
                    topic.partitions.into_iter().map(move |row| {
                        let offset =
                            CommittedOffset::from_wire(row.committed_offset, row.committed_leader_epoch, row.metadata);
                        ((topic.name.clone(), row.partition_index), row.error_code, offset)
                    })
                });
                results.insert(request.group_id, collect_offsets(groups[0], response.error_code, rows));
            }
            let requested = response.groups.into_iter().filter(|group| groups.contains(&group.group_id.as_str()));
            results.extend(requested.map(|group| (group.group_id.clone(), offsets_of(group))));
        }
        Ok(results)
    }

    /// Returns the number of groups that one request can name.
    fn batch_size(&self, api: ApiKey, batch_version: i16) -> usize {
        if self.versions().highest(api) >= Some(batch_version) { NAMES_PER_REQUEST } else { 1 }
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

    /// Describes a group of any type, or returns `None` if it does not exist. The connected broker must be the group's
    /// coordinator.
    ///
    /// # Errors
    /// Fails if a request fails or is rejected for the group, for example with `NOT_COORDINATOR`.
    pub fn describe_group(&mut self, group: &str) -> Result<Option<GroupDescription>, ClientError> {
        // Each request reports a group of another type like a missing group.
        macro_rules! return_if_found {
            ($request:ident { $ids:ident }) => {
                if self.versions().highest($request::KEY).is_some() {
                    let request = $request { $ids: vec![group.to_owned()], ..Default::default() };
                    // Apache Kafka advertises a request even if its protocol is disabled.
                    let is_missing =
                        |error| matches!(error, ErrorCode::GroupIdNotFound | ErrorCode::UnsupportedVersion);
                    let found = self.call(&request)?.groups.pop().map(GroupDescription::from);
                    if let Some(found) = found.filter(|found| !is_missing(found.error)) {
                        check(found.error.code(), &format!("group {group}"), found.error_message.as_deref())?;
                        return Ok(Some(found));
                    }
                }
            };
        }
        return_if_found!(DescribeGroupsRequest { groups });
        return_if_found!(ConsumerGroupDescribeRequest { group_ids });
        return_if_found!(ShareGroupDescribeRequest { group_ids });
        return_if_found!(StreamsGroupDescribeRequest { group_ids });
        Ok(None)
    }

    /// Describes listed groups, many in each request. A group that cannot be described has an error in its description.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub fn describe_groups<'a>(
        &mut self,
        groups: impl IntoIterator<Item = &'a ListedGroup>,
    ) -> Result<Vec<GroupDescription>, ClientError> {
        let mut by_type: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for group in groups {
            by_type.entry(group.group_type.to_ascii_lowercase()).or_default().push(group.group_id.clone());
        }
        let mut described = Vec::new();
        for (group_type, ids) in by_type {
            for ids in ids.chunks(GROUPS_PER_DESCRIPTION) {
                macro_rules! describe {
                    ($request:ident { $field:ident }) => {{
                        let response = self.call(&$request { $field: ids.to_vec(), ..Default::default() })?;
                        described.extend(response.groups.into_iter().map(GroupDescription::from));
                    }};
                }
                match group_type.as_str() {
                    CONSUMER => describe!(ConsumerGroupDescribeRequest { group_ids }),
                    SHARE => describe!(ShareGroupDescribeRequest { group_ids }),
                    STREAMS => describe!(StreamsGroupDescribeRequest { group_ids }),
                    _ => describe!(DescribeGroupsRequest { groups }),
                }
            }
        }
        Ok(described)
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
pub(crate) fn check_group(code: i16, resource: &str) -> Result<(), ClientError> {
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

fn result_of<T>(mut results: GroupResults<T>, group: &str) -> Result<T, ClientError> {
    results.remove(group).ok_or_else(|| empty_response(&format!("group {group}")))?
}

fn address_of(found: &Coordinator, group: &str) -> Result<BrokerAddress, ClientError> {
    check(found.error_code, &format!("coordinator of group {group}"), found.error_message.as_deref())?;
    BrokerAddress::advertised(found.node_id, &found.host, found.port)
}

fn offsets_of(group: OffsetFetchResponseGroup) -> Result<CommittedOffsets, ClientError> {
    let rows = group.topics.into_iter().flat_map(|topic| {
        topic.partitions.into_iter().map(move |row| {
            let offset = CommittedOffset::from_wire(row.committed_offset, row.committed_leader_epoch, row.metadata);
            ((topic.name.clone(), row.partition_index), row.error_code, offset)
        })
    });
    collect_offsets(&group.group_id, group.error_code, rows)
}

/// Checks the error codes of a group and of its partitions.
fn collect_offsets(
    group: &str,
    error_code: i16,
    rows: impl Iterator<Item = (TopicPartition, i16, Option<CommittedOffset>)>,
) -> Result<CommittedOffsets, ClientError> {
    let resource = format!("offsets of group {group}");
    check(error_code, &resource, None)?;
    let mut offsets = CommittedOffsets::new();
    for (partition, error_code, offset) in rows {
        check(error_code, &resource, None)?;
        offsets.extend(offset.map(|offset| (partition, offset)));
    }
    Ok(offsets)
}
