//! Handles `OffsetCommit` and `TxnOffsetCommit`.

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{ProducerId, Uuid};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use sakia_protocol::transaction::TxnResult;

use super::transaction::pending_key_bytes;
use super::{CommittedOffset, LoggedOffset, OFFSET_BYTES, OffsetQuery};
use crate::group::context::{AppendCompletion, GroupContext};
use crate::group::coordinator::{GroupCoordinator, group_error};
use crate::group::limits::COMMIT_BYTES_MAX;
use crate::group::membership::{CommitApi, Committer, Group};
use crate::group::records::GroupRecord;
use crate::group::request::{Effects, GroupRequestBody, GroupResponse, commit_error_response};
use crate::memory::StateCharge;
use crate::{AppendKind, AppendNumber, Clock, Ticket};

/// The retention time with which a client selects `offsets.retention.minutes`.
const DEFAULT_RETENTION: i64 = -1;

/// The size of an offset's record, apart from its strings.
const RECORD_BYTES: usize = 64;

/// The length up to which the metadata of an existing offset may vary even if the coordinator's memory is full.
const SHORT_METADATA_BYTES: usize = 64;

/// Returns the size of each record that a commit asks for.
pub(crate) fn commit_sizes(request: &OffsetCommitRequest) -> impl Iterator<Item = usize> {
    request.topics.iter().flat_map(|topic| {
        let key_bytes = request.group_id.len() + topic.name.len();
        let metadata = topic.partitions.iter().map(|entry| entry.committed_metadata.as_ref().map_or(0, String::len));
        metadata.map(move |metadata_bytes| RECORD_BYTES + key_bytes + metadata_bytes)
    })
}

/// An offset commit whose records are being written to the log.
#[derive(Debug)]
pub(crate) struct PendingCommit {
    ticket: Ticket,
    response: OffsetCommitResponse,
    pub(crate) commits: Vec<(String, i32, CommittedOffset)>,
    pub(crate) record_bytes: usize,
    /// The memory that the offsets will add to the group, so that concurrent commits cannot all count on it.
    _growth: StateCharge,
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
        if commit_sizes(request).sum::<usize>() > COMMIT_BYTES_MAX {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        if self.groups.contains_key(&request.group_id) {
            return Ok(());
        }
        match (request.generation_id_or_member_epoch, api) {
            (0.., CommitApi::OffsetCommit { version: ..9 }) => Err(ErrorCode::IllegalGeneration),
            (0.., _) => Err(ErrorCode::GroupIdNotFound),
            _ if !self.has_memory_for_new_group(&request.group_id) => Err(ErrorCode::CoordinatorNotAvailable),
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
        self.count_or_remove_group(group_id);
        effects
    }

    pub(crate) fn complete_marker(&mut self, number: AppendNumber, result: Result<(), ErrorCode>) -> Effects {
        let Some((ticket, marker)) = self.transactions.take_marker(number) else { return Effects::default() };
        if result.is_ok() {
            for group_id in self.transactions.apply_marker(marker, number, &mut self.groups, &mut self.pending) {
                self.offset_changes += 1;
                self.count_or_remove_group(&group_id);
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

    fn count_or_remove_group(&mut self, group_id: &str) {
        let Some(group) = self.groups.get_mut(group_id) else { return };
        self.usage.update(group_id, group);
        if group.is_unused() && !self.pending.has_group(group_id) {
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
        let transaction = if let AppendKind::Transactional { producer, .. } = kind { Some(producer.id) } else { None };
        let mut growth = context.config.memory.empty_charge();
        let mut commits = Vec::new();
        let mut response = OffsetCommitResponse::default();
        for topic in &request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for entry in &topic.partitions {
                let partition_index = entry.partition_index;
                let validated = validate_offset(topic, entry, request.retention_time_ms, context);
                let admitted = validated.and_then(|committed| {
                    let offset = (topic.name.as_str(), partition_index, &committed);
                    self.charge_offset(offset, transaction.is_some(), &mut growth, context).map(|()| committed)
                });
                let error = match admitted {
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
        let commit = PendingCommit {
            ticket,
            response,
            commits,
            record_bytes: commit_sizes(request).sum(),
            _growth: growth,
            transaction,
            result: None,
            waiting_fetches: Vec::new(),
        };
        context.append_as(kind, records, AppendCompletion::Commit(commit));
    }

    /// Adds the memory that an offset needs to `growth`. An offset that replaces another needs none.
    fn charge_offset(
        &self,
        (topic, partition, committed): (&str, i32, &CommittedOffset),
        is_transactional: bool,
        growth: &mut StateCharge,
        context: &GroupContext<'_>,
    ) -> Result<(), ErrorCode> {
        let group_id = &context.group_id;
        let whole_bytes = OFFSET_BYTES + group_id.len() + topic.len() + committed.metadata.len();
        let lasting_bytes = self.offsets.get(topic, partition).map_or(whole_bytes, |known| {
            committed.metadata.len().saturating_sub(known.metadata.len().max(SHORT_METADATA_BYTES))
        });
        let bytes = if is_transactional { whole_bytes + pending_key_bytes(group_id, topic) } else { lasting_bytes };
        // Memory that the end of the transaction releases may come from the reserve, whatever the size of the group.
        let owner_bytes = if lasting_bytes == 0 { 0 } else { context.group_bytes + growth.bytes() };
        if !context.config.memory.admits_growth(owner_bytes, bytes) {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        growth.resize(growth.bytes() + bytes);
        Ok(())
    }
}

fn validate_offset(
    topic: &OffsetCommitRequestTopic,
    entry: &OffsetCommitRequestPartition,
    retention_ms: i64,
    context: &GroupContext<'_>,
) -> Result<CommittedOffset, ErrorCode> {
    let metadata = entry.committed_metadata.clone().unwrap_or_default();
    // Despite the name of the config, Kafka limits the length of a Java string.
    let length = metadata.encode_utf16().count();
    context.config.gauges.offset_metadata_bytes.record(length, context.config.offset_metadata_bytes_max + 1);
    if length > context.config.offset_metadata_bytes_max {
        return Err(ErrorCode::OffsetMetadataTooLarge);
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

impl PendingCommit {
    pub(crate) fn has_waiting_fetches(&self) -> bool {
        !self.waiting_fetches.is_empty()
    }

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
