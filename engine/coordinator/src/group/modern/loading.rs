//! Rebuilds groups from their records.
//!
//! Replay keeps only the last value of each key and relates keys to each other at the end. The result is therefore the
//! same for a compacted log, in which records survive in any order and tombstones may have no value before them.

use std::collections::{BTreeMap, BTreeSet};

use super::ModernGroup;
use super::member::{CurrentAssignment, Member, MemberMetadata};
use super::protocol::{GroupPolicy, GroupProtocol};
use super::records::ModernRecord;
use crate::Clock;
use crate::group::metadata::TopicCatalog;

/// The groups of one type in a partition whose log is being replayed.
#[derive(Debug, Default)]
pub(crate) struct ReplayedGroups<P: GroupProtocol>(BTreeMap<String, ReplayedGroup<P>>);

#[derive(Debug, PartialEq)]
struct ReplayedGroup<P: GroupProtocol> {
    epoch: Option<(i32, i64)>,
    assignment_epoch: Option<(i32, i64)>,
    state: Option<P::Stored>,
    members: BTreeMap<String, ReplayedMember<P>>,
}

impl<P: GroupProtocol> Default for ReplayedGroup<P> {
    fn default() -> Self {
        Self { epoch: None, assignment_epoch: None, state: None, members: BTreeMap::new() }
    }
}

#[derive(Debug, PartialEq)]
struct ReplayedMember<P: GroupProtocol> {
    metadata: Option<MemberMetadata<P::Details>>,
    target: Option<BTreeSet<P::Item>>,
    current: Option<CurrentAssignment<P::Item>>,
}

impl<P: GroupProtocol> Default for ReplayedMember<P> {
    fn default() -> Self {
        Self { metadata: None, target: None, current: None }
    }
}

/// Changes an entry, which exists only while it differs from the default.
fn modify<T: Default + PartialEq>(map: &mut BTreeMap<String, T>, key: String, change: impl FnOnce(&mut T)) {
    let mut value = map.remove(&key).unwrap_or_default();
    change(&mut value);
    if value != T::default() {
        map.insert(key, value);
    }
}

impl<P: GroupPolicy> ReplayedGroups<P> {
    pub(crate) fn replay(&mut self, group_id: String, record: ModernRecord<P>) {
        modify(&mut self.0, group_id, |group| match record {
            ModernRecord::GroupEpoch(epoch) => group.epoch = epoch,
            ModernRecord::AssignmentEpoch(epoch) => group.assignment_epoch = epoch,
            ModernRecord::Member { member_id, metadata } => {
                modify(&mut group.members, member_id, |member| member.metadata = metadata);
            }
            ModernRecord::Target { member_id, items } => {
                modify(&mut group.members, member_id, |member| member.target = items);
            }
            ModernRecord::Current { member_id, assignment } => {
                modify(&mut group.members, member_id, |member| member.current = assignment);
            }
            ModernRecord::State(state) => group.state = state,
            ModernRecord::Barrier => {}
        });
    }

    /// Returns the groups by ID. Every member gets a full session timeout and a full rebalance timeout. The caller
    /// must then call [`ModernGroup::resolve_subscriptions`].
    pub(crate) fn finish(self, topics: &TopicCatalog, clock: Clock) -> impl Iterator<Item = (String, ModernGroup<P>)> {
        self.0.into_iter().map(move |(group_id, replayed)| {
            let group = replayed.restore(&group_id, topics, clock);
            (group_id, group)
        })
    }
}

impl<P: GroupPolicy> ReplayedGroup<P> {
    /// Builds the group. If corruption or a failed append has lost records, the group repairs itself with a new epoch.
    fn restore(self, group_id: &str, topics: &TopicCatalog, clock: Clock) -> ModernGroup<P> {
        let session_timeout = topics.source().group_config(P::TYPE, group_id).session_timeout;
        let mut group = ModernGroup::new(0);
        (group.assignment_epoch, group.assigned_ms) = self.assignment_epoch.unwrap_or((group.epoch, 0));
        group.epoch = self.epoch.map_or(group.epoch, |(epoch, _)| epoch);
        group.metadata_hash = self.epoch.map(|(_, hash)| hash);
        if let Some(stored) = self.state {
            P::restore(&mut group, stored, topics);
        }
        for (member_id, ReplayedMember { metadata, target, current }) in self.members {
            let mut current = current.unwrap_or_default();
            if metadata.is_none() {
                // This fences the member, which then joins again and repeats its subscription.
                current.epoch = 0;
                current.previous_epoch = 0;
            }
            let mut member = Member::new(metadata.unwrap_or_default(), current, target.unwrap_or_default());
            member.restart_timeouts(clock.now, session_timeout);
            group.insert_member(member_id, member, topics);
        }
        let latest = group.members.values().map(|member| member.current.epoch).fold(group.assignment_epoch, i32::max);
        if latest > group.assignment_epoch || latest > group.epoch {
            group.epoch = group.epoch.max(latest);
            group.assignment_epoch = latest;
            group.metadata_hash = None;
            group.assigned_ms = 0;
        }
        for member in group.members.values() {
            group.subscriptions.restore_matches(member, group.assignment_epoch == group.epoch, topics);
        }
        group
    }
}
