//! The context of one coordinator call, and the appends that are in flight between calls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::ids::Uuid;

use super::offsets::Committing;
use super::records::GroupRecord;
use super::request::{Append, AppendNumber, Clock, Effects, GroupAnswer, GroupBody, GroupSettings, Ticket};

/// The action to take when an append finishes.
#[derive(Clone, Debug)]
pub(super) enum Then {
    /// Applies the assignment, which is keyed by member ID.
    Assign { generation: i32, assignments: BTreeMap<String, bytes::Bytes> },
    /// Completes the replacement of a static member.
    Replace(Replacement),
    /// Makes the offsets visible and responds to the commit.
    Commit(Committing),
    /// Sends the prepared response, or an error response to the request if the append failed.
    Answer { ticket: Ticket, answer: GroupAnswer, asked: Box<GroupBody> },
    /// No request is waiting for the append.
    Nothing,
}

/// The replacement of a static member that rejoined a stable group with a new member ID.
#[derive(Clone, Debug)]
pub(super) struct Replacement {
    pub(super) ticket: Ticket,
    pub(super) version: i16,
    pub(super) generation: i32,
    pub(super) instance_id: String,
    pub(super) old_id: String,
    pub(super) new_id: String,
}

/// The inputs and accumulated effects of one operation on a group.
pub(super) struct Turn<'a> {
    pub(super) clock: Clock,
    pub(super) settings: &'a GroupSettings,
    pub(super) fresh: Uuid,
    pub(super) effects: Effects,
    pub(super) group_id: String,
    pub(super) pending: &'a mut Pending,
}

/// The appends that are in flight, each with its group and completion.
#[derive(Debug, Default)]
pub(super) struct Pending {
    next: u64,
    appends: BTreeMap<AppendNumber, (String, Then)>,
}

impl Pending {
    pub(super) fn take(&mut self, number: AppendNumber) -> Option<(String, Then)> {
        self.appends.remove(&number)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Then> + use<> {
        std::mem::take(&mut self.appends).into_values().map(|(_, then)| then)
    }

    /// Returns the group, topic and partition of every offset with a commit in flight.
    pub(super) fn offsets(&self) -> BTreeSet<(String, String, i32)> {
        let mut offsets = BTreeSet::new();
        for (group_id, then) in self.appends.values() {
            if let Then::Commit(committing) = then {
                let commits = committing.commits.iter();
                offsets.extend(commits.map(|(topic, partition, _)| (group_id.clone(), topic.clone(), *partition)));
            }
        }
        offsets
    }

    /// Removes the offsets that match `is_deleted` from in-flight commits, and returns them by group.
    ///
    /// The caller must write tombstones for them, because the commit records will still reach the log.
    pub(super) fn forget(&mut self, is_gone: impl Fn(&str, &str, i32) -> bool) -> BTreeMap<String, Vec<(String, i32)>> {
        let mut forgotten: BTreeMap<String, Vec<(String, i32)>> = BTreeMap::new();
        for (group_id, then) in self.appends.values_mut() {
            let Then::Commit(committing) = then else { continue };
            let group_id = group_id.as_str();
            let commits = std::mem::take(&mut committing.commits).into_iter();
            let (gone, kept): (Vec<_>, Vec<_>) =
                commits.partition(|(topic, partition, _)| is_gone(group_id, topic, *partition));
            committing.commits = kept;
            if !gone.is_empty() {
                let offsets = gone.into_iter().map(|(topic, partition, _)| (topic, partition));
                forgotten.entry(group_id.to_owned()).or_default().extend(offsets);
            }
        }
        forgotten
    }

    /// Discards a deleted group's in-flight assignment.
    ///
    /// A new group with the same ID restarts its generations from zero and could otherwise adopt that assignment.
    pub(super) fn forget_assignment(&mut self, group_id: &str) {
        for (id, then) in self.appends.values_mut() {
            if id == group_id && matches!(then, Then::Assign { .. }) {
                *then = Then::Nothing;
            }
        }
    }

    /// Returns whether the group has an append in flight.
    pub(super) fn concerns(&self, group_id: &str) -> bool {
        self.appends.values().any(|(id, _)| id == group_id)
    }
}

impl Turn<'_> {
    pub(super) fn now(&self) -> Duration {
        self.clock.now
    }

    pub(super) fn answer(&mut self, ticket: Ticket, answer: GroupAnswer) {
        self.effects.answers.push((ticket, answer));
    }

    pub(super) fn append(&mut self, records: Vec<GroupRecord>, then: Then) -> AppendNumber {
        assert!(!records.is_empty(), "an append must have at least one record");
        let number = AppendNumber(self.pending.next);
        self.pending.next += 1;
        self.pending.appends.insert(number, (self.group_id.clone(), then));
        self.effects.appends.push(Append { number, records });
        number
    }
}
