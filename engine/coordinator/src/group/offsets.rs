//! Commits, fetches and expires the offsets of a group.
//!
//! An offset becomes visible only when its record is committed. Until then, fetches return the previous offset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponseGroup, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopics,
};

use super::context::{AppendCompletion, GroupContext};
use super::limits::OFFSETS_PER_GROUP_MAX;
use super::membership::{CommitApi, Committer, Group};
use super::records::GroupRecord;
use super::request::{GroupResponse, commit_error_response};
use crate::Ticket;

/// A committed offset with its metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedOffset {
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// The leader epoch of the last consumed record, if the client provided it.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The client's opaque metadata.
    pub metadata: String,
    /// The commit time in milliseconds since the Unix epoch.
    pub committed_ms: i64,
    /// The expiry time, if the client set a retention time (`OffsetCommit` up to version 4).
    pub expires_ms: Option<i64>,
}

/// The committed offsets of one group, by topic and partition.
#[derive(Clone, Debug, Default)]
pub struct Offsets {
    topics: BTreeMap<String, BTreeMap<i32, CommittedOffset>>,
    count: usize,
}

/// An offset commit whose records are being written to the log.
#[derive(Clone, Debug)]
pub(super) struct PendingCommit {
    pub(super) ticket: Ticket,
    pub(super) response: OffsetCommitResponse,
    pub(super) commits: Vec<(String, i32, CommittedOffset)>,
}

impl Offsets {
    /// Returns whether there are no committed offsets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of partitions with a committed offset.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns the committed offset of a partition.
    #[must_use]
    pub fn get(&self, topic: &str, partition: i32) -> Option<&CommittedOffset> {
        self.topics.get(topic)?.get(&partition)
    }

    /// Applies a committed offset record.
    pub fn insert(&mut self, topic: String, partition: i32, committed: CommittedOffset) {
        if self.topics.entry(topic).or_default().insert(partition, committed).is_none() {
            self.count += 1;
        }
    }

    /// Applies a tombstone.
    pub fn remove(&mut self, topic: &str, partition: i32) {
        let Some(partitions) = self.topics.get_mut(topic) else { return };
        if partitions.remove(&partition).is_some() {
            self.count -= 1;
        }
        if partitions.is_empty() {
            self.topics.remove(topic);
        }
    }

    /// Returns the topic, partition and value of every committed offset.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i32, &CommittedOffset)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.iter().map(|(partition, committed)| (topic.as_str(), *partition, committed))
        })
    }

    fn has_capacity_for(&self, topic: &str, partition: i32) -> bool {
        self.count < OFFSETS_PER_GROUP_MAX || self.get(topic, partition).is_some()
    }
}

impl Group {
    /// Handles an `OffsetCommit` request by writing all valid offsets in one append.
    pub(super) fn commit(
        &mut self,
        ticket: Ticket,
        version: i16,
        request: OffsetCommitRequest,
        context: &mut GroupContext<'_>,
    ) {
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        let rejection = (count > OFFSETS_PER_GROUP_MAX).then_some(ErrorCode::InvalidCommitOffsetSize);
        let committer = Committer {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id_or_member_epoch,
            api: CommitApi::OffsetCommit { version },
        };
        let partitions = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|entry| (topic.name.as_str(), entry.partition_index)));
        if let Some(error) = self.membership.validate_commit(&committer, partitions, context).err().or(rejection) {
            context.respond(ticket, GroupResponse::Commit(commit_error_response(&request, error)));
            return;
        }
        let retention = u64::try_from(request.retention_time_ms).ok().map(Duration::from_millis);
        let mut commits = Vec::new();
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|entry| {
                let validated = self.validate_offset(&topic.name, entry, retention, context);
                let error = validated.as_ref().err().copied().unwrap_or(ErrorCode::None);
                commits.extend(validated.map(|committed| (topic.name.clone(), entry.partition_index, committed)));
                OffsetCommitResponsePartition { partition_index: entry.partition_index, error_code: error.code() }
            });
            let partitions = partitions.collect();
            OffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions }
        });
        let response = OffsetCommitResponse { topics: topics.collect(), ..Default::default() };
        if commits.is_empty() {
            context.respond(ticket, GroupResponse::Commit(response));
            return;
        }
        let records = commits.iter().map(|(topic, partition, committed)| GroupRecord::Offset {
            group_id: context.group_id.clone(),
            topic: topic.clone(),
            partition: *partition,
            committed: Some(committed.clone()),
        });
        let records = records.collect();
        context.append(records, AppendCompletion::Commit(PendingCommit { ticket, response, commits }));
    }

    fn validate_offset(
        &self,
        topic: &str,
        entry: &OffsetCommitRequestPartition,
        retention: Option<Duration>,
        context: &GroupContext<'_>,
    ) -> Result<CommittedOffset, ErrorCode> {
        let metadata = entry.committed_metadata.clone().unwrap_or_default();
        if metadata.len() > context.config.offset_metadata_bytes_max {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        if !self.offsets.has_capacity_for(topic, entry.partition_index) {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let offset = Offset::from_wire(entry.committed_offset).ok_or(ErrorCode::OffsetOutOfRange)?;
        let committed_ms = context.clock.wall_ms;
        let retention_ms = retention.and_then(|retention| i64::try_from(retention.as_millis()).ok());
        Ok(CommittedOffset {
            offset,
            leader_epoch: LeaderEpoch::from_wire(entry.committed_leader_epoch),
            metadata,
            committed_ms,
            expires_ms: retention_ms.map(|retention_ms| committed_ms.saturating_add(retention_ms)),
        })
    }

    /// Completes an offset commit after the write of its records succeeded or failed.
    pub(super) fn complete_commit(
        &mut self,
        pending: PendingCommit,
        result: Result<(), ErrorCode>,
        context: &mut GroupContext<'_>,
    ) {
        let response = match result {
            Ok(()) => {
                for (topic, partition, committed) in pending.commits {
                    self.offsets.insert(topic, partition, committed);
                }
                pending.response
            }
            Err(error) => pending.error_response(error),
        };
        context.respond(pending.ticket, GroupResponse::Commit(response));
    }

    /// Returns the offsets that have expired.
    ///
    /// An offset expires at the time that its client set, or else when the retention period has passed since it was
    /// committed and since the group became empty. Offsets of subscribed topics never expire.
    pub(super) fn expired_offsets(&self, wall_ms: i64, retention: Duration) -> Vec<(String, i32)> {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        let expiry = self.membership.offset_expiry();
        let expired = self.offsets.iter().filter(|(topic, _, committed)| match committed.expires_ms {
            Some(expires_ms) => self.membership.is_empty() && expires_ms <= wall_ms,
            None => expiry
                .retained_since(topic, committed.committed_ms)
                .is_some_and(|since_ms| wall_ms.saturating_sub(since_ms) >= retention_ms),
        });
        expired.map(|(topic, partition, _)| (topic.to_owned(), partition)).collect()
    }
}

impl PendingCommit {
    /// Builds the response for a failed write. Partitions that already had an error keep it.
    pub(super) fn error_response(&self, error: ErrorCode) -> OffsetCommitResponse {
        let mut response = self.response.clone();
        for entry in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if entry.error_code == 0 {
                entry.error_code = error.code();
            }
        }
        response
    }
}

/// Returns the offsets of the requested partitions, or all committed offsets if the request lists no topics.
///
/// `offsets` is `None` if the group does not exist, which is not an error.
pub(super) fn fetch(offsets: Option<&Offsets>, request: &OffsetFetchRequestGroup) -> OffsetFetchResponseGroup {
    let topics = match &request.topics {
        Some(topics) => {
            let mut seen = BTreeSet::new();
            topics.iter().map(|topic| fetch_topic(offsets, topic, &mut seen)).collect()
        }
        None => offsets.map(fetch_all).unwrap_or_default(),
    };
    OffsetFetchResponseGroup { group_id: request.group_id.clone(), topics, ..Default::default() }
}

/// Returns each requested partition once, so that duplicates in a small request cannot produce a huge response.
fn fetch_topic<'a>(
    offsets: Option<&Offsets>,
    topic: &'a OffsetFetchRequestTopics,
    seen: &mut BTreeSet<(&'a str, i32)>,
) -> OffsetFetchResponseTopics {
    let unique = topic.partition_indexes.iter().filter(|partition| seen.insert((topic.name.as_str(), **partition)));
    let partitions = unique.map(|partition| {
        let committed = offsets.and_then(|offsets| offsets.get(&topic.name, *partition));
        partition_response(*partition, committed)
    });
    OffsetFetchResponseTopics { name: topic.name.clone(), topic_id: topic.topic_id, partitions: partitions.collect() }
}

fn fetch_all(offsets: &Offsets) -> Vec<OffsetFetchResponseTopics> {
    let topics = offsets.topics.iter().map(|(name, partitions)| OffsetFetchResponseTopics {
        name: name.clone(),
        partitions: partitions.iter().map(|(number, committed)| partition_response(*number, Some(committed))).collect(),
        ..Default::default()
    });
    topics.collect()
}

fn partition_response(partition_index: i32, committed: Option<&CommittedOffset>) -> OffsetFetchResponsePartitions {
    let metadata = committed.map(|committed| committed.metadata.clone());
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: Offset::to_wire(committed.map(|committed| committed.offset)),
        committed_leader_epoch: LeaderEpoch::to_wire(committed.and_then(|committed| committed.leader_epoch)),
        metadata: Some(metadata.unwrap_or_default()),
        error_code: ErrorCode::None.code(),
    }
}
