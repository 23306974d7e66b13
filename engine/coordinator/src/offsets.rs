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

use super::group::{Group, State};
use super::limits::OFFSETS_PER_GROUP_MAX;
use super::records::GroupRecord;
use super::request::{GroupAnswer, Ticket, commit_refused};
use super::turn::{Then, Turn};

/// A committed offset with its metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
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
    topics: BTreeMap<String, BTreeMap<i32, Committed>>,
    count: usize,
}

/// An offset commit whose records are being written to the log.
#[derive(Clone, Debug)]
pub(super) struct Committing {
    pub(super) ticket: Ticket,
    pub(super) answer: OffsetCommitResponse,
    pub(super) commits: Vec<(String, i32, Committed)>,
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
    pub fn of(&self, topic: &str, partition: i32) -> Option<&Committed> {
        self.topics.get(topic)?.get(&partition)
    }

    /// Applies a committed offset record.
    pub fn insert(&mut self, topic: String, partition: i32, committed: Committed) {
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
    pub fn iter(&self) -> impl Iterator<Item = (&str, i32, &Committed)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.iter().map(|(partition, committed)| (topic.as_str(), *partition, committed))
        })
    }

    fn has_room_for(&self, topic: &str, partition: i32) -> bool {
        self.count < OFFSETS_PER_GROUP_MAX || self.of(topic, partition).is_some()
    }
}

impl Group {
    /// Checks that the sender may commit: either it is a current member, or the group is empty and it sent no
    /// generation.
    fn check_commit(&self, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
        let generation = request.generation_id_or_member_epoch;
        let names_itself = !request.member_id.is_empty() || request.group_instance_id.is_some();
        if generation < 0 && self.state == State::Empty {
            return Ok(());
        }
        if generation < 0 && !names_itself {
            return Err(ErrorCode::UnknownMemberId);
        }
        self.check_member(&request.member_id, request.group_instance_id.as_deref())?;
        if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        // This generation has no assignment yet, so the offsets must belong to the previous one.
        if self.state == State::CompletingRebalance {
            return Err(ErrorCode::RebalanceInProgress);
        }
        Ok(())
    }

    /// Handles an `OffsetCommit` request by writing all valid offsets in one append.
    pub(super) fn commit(&mut self, ticket: Ticket, request: OffsetCommitRequest, turn: &mut Turn<'_>) {
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        let refusal = (count > OFFSETS_PER_GROUP_MAX).then_some(ErrorCode::InvalidCommitOffsetSize);
        if let Some(error) = self.check_commit(&request).err().or(refusal) {
            turn.answer(ticket, GroupAnswer::Commit(commit_refused(&request, error)));
            return;
        }
        self.touch(&request.member_id, turn.now());
        let retention = u64::try_from(request.retention_time_ms).ok().map(Duration::from_millis);
        let mut commits = Vec::new();
        let topics = request.topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|row| {
                let judged = self.judge(&topic.name, row, retention, turn);
                let error = judged.as_ref().err().copied().unwrap_or(ErrorCode::None);
                commits.extend(judged.map(|committed| (topic.name.clone(), row.partition_index, committed)));
                OffsetCommitResponsePartition { partition_index: row.partition_index, error_code: error.code() }
            });
            let partitions = partitions.collect();
            OffsetCommitResponseTopic { name: topic.name.clone(), topic_id: topic.topic_id, partitions }
        });
        let answer = OffsetCommitResponse { topics: topics.collect(), ..Default::default() };
        if commits.is_empty() {
            turn.answer(ticket, GroupAnswer::Commit(answer));
            return;
        }
        let records = commits.iter().map(|(topic, partition, committed)| GroupRecord::Offset {
            group_id: turn.group_id.clone(),
            topic: topic.clone(),
            partition: *partition,
            committed: Some(committed.clone()),
        });
        let records = records.collect();
        turn.append(records, Then::Commit(Committing { ticket, answer, commits }));
    }

    fn judge(
        &self,
        topic: &str,
        row: &OffsetCommitRequestPartition,
        retention: Option<Duration>,
        turn: &Turn<'_>,
    ) -> Result<Committed, ErrorCode> {
        let metadata = row.committed_metadata.clone().unwrap_or_default();
        if metadata.len() > turn.settings.offset_metadata_bytes_max {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        if !self.offsets.has_room_for(topic, row.partition_index) {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let offset = Offset::from_wire(row.committed_offset).ok_or(ErrorCode::OffsetOutOfRange)?;
        let committed_ms = turn.clock.wall_ms;
        let retention_ms = retention.and_then(|retention| i64::try_from(retention.as_millis()).ok());
        Ok(Committed {
            offset,
            leader_epoch: LeaderEpoch::from_wire(row.committed_leader_epoch),
            metadata,
            committed_ms,
            expires_ms: retention_ms.map(|retention_ms| committed_ms.saturating_add(retention_ms)),
        })
    }

    /// Completes an offset commit after the write of its records succeeded or failed.
    pub(super) fn committed(&mut self, then: Committing, stored: Result<(), ErrorCode>, turn: &mut Turn<'_>) {
        let answer = match stored {
            Ok(()) => {
                for (topic, partition, committed) in then.commits {
                    self.offsets.insert(topic, partition, committed);
                }
                then.answer
            }
            Err(error) => then.answer_failed(error),
        };
        turn.answer(then.ticket, GroupAnswer::Commit(answer));
    }

    /// Returns the topics that the members subscribe to, or `None` if any subscription cannot be decoded.
    pub(super) fn subscribed(&self) -> Option<BTreeSet<String>> {
        let protocol = self.protocol.as_ref()?;
        let topics: Option<Vec<Vec<String>>> = self.members.values().map(|member| member.topics(protocol)).collect();
        Some(topics?.into_iter().flatten().collect())
    }

    /// Returns the offsets that have expired.
    ///
    /// An offset expires at the time that its client set, or else when the retention period has passed since it was
    /// committed and since the group became empty. Offsets of subscribed topics never expire.
    pub(super) fn expired_offsets(&self, wall_ms: i64, retention: Duration) -> Vec<(String, i32)> {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        let is_simple = self.protocol_type.is_none();
        let subscribed = (self.state != State::Empty).then(|| self.subscribed());
        let expired = self.offsets.iter().filter(|(topic, _, committed)| {
            if let Some(expires_ms) = committed.expires_ms {
                return self.members.is_empty() && expires_ms <= wall_ms;
            }
            let since_ms = match &subscribed {
                None if is_simple => committed.committed_ms,
                None => committed.committed_ms.max(self.state_since_ms),
                Some(Some(topics)) if !topics.contains(*topic) && self.state == State::Stable => committed.committed_ms,
                Some(_) => return false,
            };
            wall_ms.saturating_sub(since_ms) >= retention_ms
        });
        expired.map(|(topic, partition, _)| (topic.to_owned(), partition)).collect()
    }
}

impl Committing {
    /// Builds the response for a failed write. Partitions that already had an error keep it.
    pub(super) fn answer_failed(&self, error: ErrorCode) -> OffsetCommitResponse {
        let mut answer = self.answer.clone();
        for row in answer.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if row.error_code == 0 {
                row.error_code = error.code();
            }
        }
        answer
    }
}

/// Returns the offsets of the requested partitions, or all committed offsets if the request lists no topics.
///
/// `offsets` is `None` if the group does not exist, which is not an error.
pub(super) fn fetch(offsets: Option<&Offsets>, request: &OffsetFetchRequestGroup) -> OffsetFetchResponseGroup {
    let topics = match &request.topics {
        Some(topics) => {
            let mut named = BTreeSet::new();
            topics.iter().map(|topic| fetch_named(offsets, topic, &mut named)).collect()
        }
        None => offsets.map(fetch_all).unwrap_or_default(),
    };
    OffsetFetchResponseGroup { group_id: request.group_id.clone(), topics, ..Default::default() }
}

/// Returns each requested partition once, so that duplicates in a small request cannot produce a huge response.
fn fetch_named<'a>(
    offsets: Option<&Offsets>,
    topic: &'a OffsetFetchRequestTopics,
    named: &mut BTreeSet<(&'a str, i32)>,
) -> OffsetFetchResponseTopics {
    let once = topic.partition_indexes.iter().filter(|partition| named.insert((topic.name.as_str(), **partition)));
    let partitions = once.map(|partition| {
        let committed = offsets.and_then(|offsets| offsets.of(&topic.name, *partition));
        committed_row(*partition, committed)
    });
    OffsetFetchResponseTopics { name: topic.name.clone(), topic_id: topic.topic_id, partitions: partitions.collect() }
}

fn fetch_all(offsets: &Offsets) -> Vec<OffsetFetchResponseTopics> {
    let topics = offsets.topics.iter().map(|(name, partitions)| OffsetFetchResponseTopics {
        name: name.clone(),
        partitions: partitions.iter().map(|(number, committed)| committed_row(*number, Some(committed))).collect(),
        ..Default::default()
    });
    topics.collect()
}

fn committed_row(partition_index: i32, committed: Option<&Committed>) -> OffsetFetchResponsePartitions {
    let metadata = committed.map(|committed| committed.metadata.clone());
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: Offset::to_wire(committed.map(|committed| committed.offset)),
        committed_leader_epoch: LeaderEpoch::to_wire(committed.and_then(|committed| committed.leader_epoch)),
        metadata: Some(metadata.unwrap_or_default()),
        error_code: ErrorCode::None.code(),
    }
}
