//! The context of one coordinator call, and the appends that are in flight between calls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::ids::Uuid;

use super::dispatch::ModernCompletion;
use super::metadata::TopicCatalog;
use super::offsets::PendingCommit;
use super::records::GroupRecord;
use super::request::{Append, Effects, GroupConfig, GroupRequestBody, GroupResponse};
use crate::{AppendKind, AppendNumber, Clock, Ticket};

/// The action to take when an append finishes.
#[derive(Debug)]
pub(super) enum AppendCompletion {
    /// Applies the assignment, which is keyed by member ID.
    Assign { generation: i32, assignments: BTreeMap<String, bytes::Bytes> },
    /// Completes the replacement of a static member.
    Replace(Replacement),
    /// Makes the offsets visible and responds to the commit.
    Commit(PendingCommit),
    /// Responds to a client's deletion. It has already been applied in memory, so a failure reloads the coordinator.
    Delete { ticket: Ticket, response: GroupResponse, request: Box<GroupRequestBody> },
    /// Ends a deletion that the coordinator started itself. A failure causes no reload, which would only repeat it.
    Tombstones,
    /// Continues the requests that wait for a modern group.
    Modern(ModernCompletion),
    /// No request is waiting for the append.
    Nothing,
}

impl AppendCompletion {
    fn commit_bytes(&self) -> usize {
        if let Self::Commit(commit) = self { commit.record_bytes } else { 0 }
    }
}

/// The replacement of a static member that rejoined a stable group with a new member ID.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    pub(super) ticket: Ticket,
    pub(super) version: i16,
    pub(super) generation: i32,
    pub(super) instance_id: String,
    pub(super) old_id: String,
    pub(super) new_id: String,
}

/// The inputs and accumulated effects of one operation on a group.
pub(crate) struct GroupContext<'a> {
    pub(super) clock: Clock,
    pub(super) config: &'a GroupConfig,
    pub(super) topics: &'a TopicCatalog,
    pub(super) member_uuid: Uuid,
    pub(super) effects: Effects,
    pub(super) group_id: String,
    /// The group's memory before the operation.
    pub(super) group_bytes: usize,
    pub(super) pending: &'a mut PendingAppends,
}

/// The appends that are in flight, each with its group and completion.
#[derive(Debug, Default)]
pub(super) struct PendingAppends {
    next: u64,
    appends: BTreeMap<AppendNumber, (String, AppendCompletion)>,
    /// The number of appends of each group that has any.
    by_group: BTreeMap<String, usize>,
    commit_bytes: usize,
}

impl PendingAppends {
    /// Returns a number that is higher than all earlier ones.
    pub(super) fn next_number(&mut self) -> AppendNumber {
        self.next += 1;
        AppendNumber(self.next)
    }

    /// Returns the offset commits in flight that precede `number`, in log order and each with its group.
    pub(super) fn commits_before(
        &mut self,
        number: AppendNumber,
    ) -> impl DoubleEndedIterator<Item = (&str, &mut PendingCommit)> {
        self.appends.range_mut(..number).filter_map(|(_, (group_id, completion))| match completion {
            AppendCompletion::Commit(commit) => Some((group_id.as_str(), commit)),
            _ => None,
        })
    }

    pub(super) fn take(&mut self, number: AppendNumber) -> Option<(String, AppendCompletion)> {
        let (group_id, completion) = self.appends.remove(&number)?;
        let count = self.by_group.get_mut(&group_id).expect("every append is counted");
        *count -= 1;
        if *count == 0 {
            self.by_group.remove(&group_id);
        }
        self.commit_bytes -= completion.commit_bytes();
        Some((group_id, completion))
    }

    fn insert(&mut self, group_id: &str, completion: AppendCompletion) -> AppendNumber {
        let number = self.next_number();
        *self.by_group.entry(group_id.to_owned()).or_default() += 1;
        self.commit_bytes += completion.commit_bytes();
        self.appends.insert(number, (group_id.to_owned(), completion));
        number
    }

    /// Returns the size of the records of all offset commits in flight.
    pub(super) fn commit_bytes(&self) -> usize {
        self.commit_bytes
    }

    pub(super) fn get(&self, number: AppendNumber) -> Option<&(String, AppendCompletion)> {
        self.appends.get(&number)
    }

    pub(super) fn get_mut(&mut self, number: AppendNumber) -> Option<&mut AppendCompletion> {
        self.appends.get_mut(&number).map(|(_, completion)| completion)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = AppendCompletion> + use<> {
        std::mem::take(self).appends.into_values().map(|(_, completion)| completion)
    }

    /// Returns the group, topic and partition of every offset with a commit in flight.
    pub(super) fn offsets(&self) -> BTreeSet<(String, String, i32)> {
        let mut offsets = BTreeSet::new();
        for (group_id, completion) in self.appends.values() {
            if let AppendCompletion::Commit(commit) = completion {
                let commits = commit.commits.iter();
                offsets.extend(commits.map(|(topic, partition, _)| (group_id.clone(), topic.clone(), *partition)));
            }
        }
        offsets
    }

    /// Removes the offsets that match `is_deleted` from in-flight commits, and returns them by group.
    ///
    /// The caller must write tombstones for them, because the commit records will still reach the log.
    pub(super) fn discard_offsets(
        &mut self,
        is_deleted: impl Fn(&str, &str, i32) -> bool,
    ) -> BTreeMap<String, Vec<(String, i32)>> {
        let mut discarded: BTreeMap<String, Vec<(String, i32)>> = BTreeMap::new();
        for (group_id, completion) in self.appends.values_mut() {
            let AppendCompletion::Commit(commit) = completion else { continue };
            let deleted =
                commit.commits.extract_if(.., |(topic, partition, _)| is_deleted(group_id, topic, *partition));
            for (topic, partition, _) in deleted {
                discarded.entry(group_id.clone()).or_default().push((topic, partition));
            }
        }
        discarded
    }

    /// Discards a deleted group's in-flight assignment.
    ///
    /// A new group with the same ID restarts its generations from zero and could otherwise adopt that assignment.
    pub(super) fn discard_assignment(&mut self, group_id: &str) {
        for (id, completion) in self.appends.values_mut() {
            if id == group_id && matches!(completion, AppendCompletion::Assign { .. }) {
                *completion = AppendCompletion::Nothing;
            }
        }
    }

    pub(super) fn has_group(&self, group_id: &str) -> bool {
        self.by_group.contains_key(group_id)
    }
}

impl GroupContext<'_> {
    pub(super) fn now(&self) -> Duration {
        self.clock.now
    }

    /// Returns whether the group's members and assignments may grow by `bytes`.
    pub(super) fn has_memory_for(&self, bytes: usize) -> bool {
        self.config.memory.admits_rebalance(self.group_bytes, bytes)
    }

    pub(super) fn respond(&mut self, ticket: Ticket, response: GroupResponse) {
        self.effects.responses.push((ticket, response));
    }

    pub(super) fn append(&mut self, records: Vec<GroupRecord>, completion: AppendCompletion) -> AppendNumber {
        self.append_as(AppendKind::Plain, records, completion)
    }

    pub(super) fn append_as(
        &mut self,
        kind: AppendKind,
        records: Vec<GroupRecord>,
        completion: AppendCompletion,
    ) -> AppendNumber {
        assert!(!records.is_empty(), "an append must have at least one record");
        let number = self.pending.insert(&self.group_id, completion);
        self.effects.appends.push(Append { number, kind, records });
        number
    }
}
