//! Handles `OffsetCommit` and `TxnOffsetCommit`.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{ProducerId, Uuid};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use sakia_protocol::transaction::TxnResult;

use super::{CommittedOffset, LoggedOffset, OffsetQuery};
use crate::group::context::{AppendCompletion, GroupContext};
use crate::group::coordinator::{GroupCoordinator, group_error};
use crate::group::limits::{GROUPS_MAX, OFFSETS_PER_GROUP_MAX};
use crate::group::membership::{CommitApi, Committer, Group};
use crate::group::records::GroupRecord;
use crate::group::request::{Effects, GroupRequestBody, GroupResponse, commit_error_response};
use crate::{AppendKind, AppendNumber, Clock, Ticket};

/// The retention time with which a client selects `offsets.retention.minutes`.
const DEFAULT_RETENTION: i64 = -1;

/// An offset commit whose records are being written to the log.
#[derive(Clone, Debug)]
pub(crate) struct PendingCommit {
    ticket: Ticket,
    response: OffsetCommitResponse,
    pub(crate) commits: Vec<(String, i32, CommittedOffset)>,
    /// The producer, if the commit is part of a transaction.
    pub(super) transaction: Option<ProducerId>,
    /// The result of that transaction, if the runtime has reported its marker before this commit.
    pub(super) result: Option<TxnResult>,
    /// The fetches of stable offsets that wait for this commit. Each occupies a request of a connection.
    pub(super) waiting_fetches: Vec<OffsetQuery>,
}

impl GroupCoordinator {
    /// Writes all valid offsets of a commit in one append. A client that is not a member may create the group.
    pub(crate) fn commit(
        &mut self,
        ticket: Ticket,
        request: &OffsetCommitRequest,
        api: CommitApi,
        kind: AppendKind,
        clock: Clock,
    ) -> Effects {
        if let Err(error) = self.admit_commit(request, api) {
            return Effects::respond(ticket, GroupResponse::Commit(commit_error_response(request, error)));
        }
        let committer = Committer {
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id_or_member_epoch,
            api,
        };
        let partitions = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|entry| (topic.name.as_str(), entry.partition_index)));
        self.groups.entry(request.group_id.clone()).or_insert_with(|| Group::new(clock.wall_ms));
        self.with_group(&request.group_id, Uuid::ZERO, clock, |group, context| {
            match group.membership.validate_commit(&committer, partitions, context) {
                Ok(()) => group.append_offsets(ticket, request, kind, context),
                Err(error) => context.respond(ticket, GroupResponse::Commit(commit_error_response(request, error))),
            }
        })
    }

    /// Checks that the commit is within the limits, and that its group exists or may be created.
    fn admit_commit(&self, request: &OffsetCommitRequest, api: CommitApi) -> Result<(), ErrorCode> {
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        if count > OFFSETS_PER_GROUP_MAX {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        if api == CommitApi::TxnOffsetCommit && !self.transactions.has_capacity_for(count) {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        if self.groups.contains_key(&request.group_id) {
            return Ok(());
        }
        match (request.generation_id_or_member_epoch, api) {
            (0.., CommitApi::OffsetCommit { version: 9.. }) => Err(ErrorCode::GroupIdNotFound),
            (0.., _) => Err(ErrorCode::IllegalGeneration),
            _ if self.groups.len() >= GROUPS_MAX => Err(ErrorCode::CoordinatorNotAvailable),
            _ => Ok(()),
        }
    }

    /// Completes a commit after the write of its records succeeded or failed.
    pub(crate) fn complete_commit(
        &mut self,
        group_id: &str,
        position: AppendNumber,
        mut commit: PendingCommit,
        result: Result<(), ErrorCode>,
    ) -> Effects {
        if result.is_ok() && commit.result != Some(TxnResult::Abort) {
            let transaction = if commit.result.is_none() { commit.transaction } else { None };
            for (topic, partition, value) in std::mem::take(&mut commit.commits) {
                self.insert_offset(group_id, topic, partition, LoggedOffset { value, position }, transaction);
            }
        }
        let waiting_fetches = std::mem::take(&mut commit.waiting_fetches);
        let mut effects = commit.respond(result);
        for query in waiting_fetches {
            effects.extend(query.run(&self.groups, &mut self.pending, position));
        }
        self.remove_group_if_unused(group_id);
        effects
    }

    pub(crate) fn complete_marker(&mut self, number: AppendNumber, result: Result<(), ErrorCode>) -> Effects {
        let Some((ticket, marker)) = self.transactions.take_marker(number) else { return Effects::default() };
        if result.is_ok() {
            for group_id in self.transactions.apply_marker(marker, number, &mut self.groups, &mut self.pending) {
                self.offset_changes += 1;
                self.remove_group_if_unused(&group_id);
            }
        }
        Effects::respond(ticket, GroupResponse::CompleteTxn(result.err().unwrap_or(ErrorCode::None)))
    }

    /// Replays an offset record or, if `committed` is `None`, a tombstone.
    pub(crate) fn replay_offset(
        &mut self,
        group_id: &str,
        topic: String,
        partition: i32,
        committed: Option<CommittedOffset>,
        transaction: Option<ProducerId>,
    ) {
        let Some(value) = committed else {
            if let Some(group) = self.groups.get_mut(group_id) {
                group.offsets.remove(&topic, partition);
            }
            return;
        };
        let position = self.pending.next_number();
        self.insert_offset(group_id, topic, partition, LoggedOffset { value, position }, transaction);
    }

    fn insert_offset(
        &mut self,
        group_id: &str,
        topic: String,
        partition: i32,
        offset: LoggedOffset,
        transaction: Option<ProducerId>,
    ) {
        let group = self.groups.entry(group_id.to_owned()).or_insert_with(|| Group::new(0));
        if let Some(producer) = transaction {
            self.transactions.insert(producer, group_id, &topic, partition);
        } else if !group.offsets.get(&topic, partition).is_some_and(|known| offset.value.is_repetition_of(known)) {
            self.offset_changes += 1;
        }
        group.offsets.insert(topic, partition, offset, transaction);
    }

    fn remove_group_if_unused(&mut self, group_id: &str) {
        if self.groups.get(group_id).is_some_and(Group::is_unused) && !self.pending.has_group(group_id) {
            self.remove_group(group_id);
        }
    }
}

impl Group {
    fn append_offsets(
        &self,
        ticket: Ticket,
        request: &OffsetCommitRequest,
        kind: AppendKind,
        context: &mut GroupContext<'_>,
    ) {
        let mut commits = Vec::new();
        let mut response = OffsetCommitResponse::default();
        for topic in &request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for entry in &topic.partitions {
                let partition_index = entry.partition_index;
                let error = match self.validate_offset(topic, entry, request.retention_time_ms, context) {
                    Ok(committed) => {
                        commits.push((topic.name.clone(), partition_index, committed));
                        ErrorCode::None
                    }
                    Err(error) => error,
                };
                partitions.push(OffsetCommitResponsePartition { partition_index, error_code: error.code() });
            }
            response.topics.push(OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions,
            });
        }
        if commits.is_empty() {
            return context.respond(ticket, GroupResponse::Commit(response));
        }
        let records = commits.iter().map(|(topic, partition, committed)| GroupRecord::Offset {
            group_id: context.group_id.clone(),
            topic: topic.clone(),
            partition: *partition,
            committed: Some(committed.clone()),
        });
        let records = records.collect();
        let transaction = if let AppendKind::Transactional { producer, .. } = kind { Some(producer.id) } else { None };
        let commit =
            PendingCommit { ticket, response, commits, transaction, result: None, waiting_fetches: Vec::new() };
        context.append_as(kind, records, AppendCompletion::Commit(commit));
    }

    fn validate_offset(
        &self,
        topic: &OffsetCommitRequestTopic,
        entry: &OffsetCommitRequestPartition,
        retention_ms: i64,
        context: &GroupContext<'_>,
    ) -> Result<CommittedOffset, ErrorCode> {
        let metadata = entry.committed_metadata.clone().unwrap_or_default();
        // Despite the name of the config, Kafka limits the length of a Java string.
        if metadata.encode_utf16().count() > context.config.offset_metadata_bytes_max {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        if !self.offsets.has_capacity_for(&topic.name, entry.partition_index) {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        let committed_ms = context.clock.wall_ms;
        Ok(CommittedOffset {
            offset: entry.committed_offset,
            leader_epoch: entry.committed_leader_epoch,
            metadata,
            committed_ms,
            expires_ms: (retention_ms != DEFAULT_RETENTION).then(|| committed_ms.saturating_add(retention_ms)),
            topic_id: topic.topic_id,
        })
    }
}

impl PendingCommit {
    /// Responds to the commit, and fails the fetches that still wait for it.
    pub(crate) fn respond(mut self, result: Result<(), ErrorCode>) -> Effects {
        let mut effects = Effects::default();
        if let Err(error) = result {
            let error = match error {
                ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => ErrorCode::InvalidCommitOffsetSize,
                other => group_error(other),
            };
            let entries = self.response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            entries.filter(|entry| entry.error_code == 0).for_each(|entry| entry.error_code = error.code());
            for OffsetQuery { ticket, request, require_stable } in self.waiting_fetches {
                let body = GroupRequestBody::FetchOffsets { request, require_stable };
                effects.responses.push((ticket, body.error_response(error)));
            }
        }
        effects.responses.push((self.ticket, GroupResponse::Commit(self.response)));
        effects
    }
}
