//! Rebuilds consumer groups from their records.
//!
//! Replay keeps only the last value of each key and relates keys to each other at the end. The result is therefore the
//! same for a compacted log, in which records survive in any order and tombstones may have no value before them.

use std::collections::BTreeMap;

use super::ConsumerGroup;
use super::member::{ConsumerMember, ConsumerMemberMetadata, CurrentAssignment, Partitions};
use super::metadata::TopicCatalog;
use super::records::ConsumerGroupRecord;
use crate::Clock;

/// The consumer groups of a partition whose log is being replayed.
#[derive(Debug, Default)]
pub(crate) struct ReplayedGroups(BTreeMap<String, ReplayedGroup>);

#[derive(Debug, Default, PartialEq)]
struct ReplayedGroup {
    epoch: Option<(i32, i64)>,
    assignment_epoch: Option<(i32, i64)>,
    members: BTreeMap<String, ReplayedMember>,
}

#[derive(Debug, Default, PartialEq)]
struct ReplayedMember {
    metadata: Option<ConsumerMemberMetadata>,
    target: Option<Partitions>,
    current: Option<CurrentAssignment>,
}

/// Changes an entry, which exists only while it differs from the default.
fn modify<T: Default + PartialEq>(map: &mut BTreeMap<String, T>, key: String, change: impl FnOnce(&mut T)) {
    let mut value = map.remove(&key).unwrap_or_default();
    change(&mut value);
    if value != T::default() {
        map.insert(key, value);
    }
}

impl ReplayedGroups {
    pub(crate) fn replay(&mut self, group_id: String, record: ConsumerGroupRecord) {
        modify(&mut self.0, group_id, |group| match record {
            ConsumerGroupRecord::GroupEpoch(epoch) => group.epoch = epoch,
            ConsumerGroupRecord::AssignmentEpoch(epoch) => group.assignment_epoch = epoch,
            ConsumerGroupRecord::Member { member_id, metadata } => {
                modify(&mut group.members, member_id, |member| member.metadata = metadata);
            }
            ConsumerGroupRecord::Target { member_id, partitions } => {
                modify(&mut group.members, member_id, |member| member.target = partitions);
            }
            ConsumerGroupRecord::Current { member_id, assignment } => {
                modify(&mut group.members, member_id, |member| member.current = assignment);
            }
            ConsumerGroupRecord::Barrier => {}
        });
    }

    /// Returns the groups by ID. Every member gets a full session timeout and a full rebalance timeout. The caller
    /// must then call [`ConsumerGroup::resolve_subscriptions`].
    pub(crate) fn finish(self, topics: &TopicCatalog, clock: Clock) -> impl Iterator<Item = (String, ConsumerGroup)> {
        self.0.into_iter().map(move |(group_id, replayed)| {
            let group = replayed.restore(&group_id, topics, clock);
            (group_id, group)
        })
    }
}

impl ReplayedGroup {
    /// Builds the group. If corruption or a failed append has lost records, the group repairs itself with a new epoch.
    fn restore(self, group_id: &str, topics: &TopicCatalog, clock: Clock) -> ConsumerGroup {
        let session_timeout = topics.source().consumer_config(group_id).session_timeout;
        let mut group = ConsumerGroup::new(0);
        (group.assignment_epoch, group.assigned_ms) = self.assignment_epoch.unwrap_or((group.epoch, 0));
        group.epoch = self.epoch.map_or(group.epoch, |(epoch, _)| epoch);
        group.metadata_hash = self.epoch.map(|(_, hash)| hash);
        for (member_id, ReplayedMember { metadata, target, current }) in self.members {
            let mut current = current.unwrap_or_default();
            if metadata.is_none() {
                // This fences the member, which then joins again and repeats its subscription.
                current.epoch = 0;
                current.previous_epoch = 0;
            }
            let metadata = metadata.unwrap_or_default();
            let mut member =
                ConsumerMember { metadata, current, target: target.unwrap_or_default(), ..Default::default() };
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
