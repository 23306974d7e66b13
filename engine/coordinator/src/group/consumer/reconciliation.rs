//! Moves one member towards its target assignment.
//!
//! A member first revokes the partitions that are not in its target, and keeps its epoch while it does. It then enters
//! the assignment epoch, and receives each missing partition as soon as the previous owner has released it.
//!
//! ```text
//!            partitions to revoke                        revoked; others still own some of the target
//!   Stable ───────────────────────► UnrevokedPartitions ─────────────────────────────────► UnreleasedPartitions
//!     ▲                                      │ revoked                                              │ released
//!     └──────────────────────────────────────┴──────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::ids::{TopicId, TopicIdPartition};

use super::member::{AssignedPartitions, CurrentAssignment, MemberState, Partitions};

pub(super) struct Reconciliation<'a> {
    pub(super) current: &'a CurrentAssignment,
    pub(super) target: &'a Partitions,
    pub(super) assignment_epoch: i32,
    /// The topics that the member subscribes to now. The target may have been computed for an earlier subscription.
    pub(super) subscribed: BTreeSet<TopicId>,
    /// The partitions that the member reports to own, or `None` if it has not reported any change.
    pub(super) owned: Option<&'a Partitions>,
    /// The partitions that any member of the group owns.
    pub(super) owners: &'a BTreeMap<TopicIdPartition, usize>,
}

impl Reconciliation<'_> {
    /// Returns the member's next assignment, or `None` if the member has nothing new to do.
    pub(super) fn next(&self, has_subscription_changed: bool) -> Option<CurrentAssignment> {
        let can_advance = match self.current.state {
            MemberState::Stable => self.current.epoch != self.assignment_epoch,
            MemberState::UnrevokedPartitions => !self.may_own_any(&self.current.revoking),
            MemberState::UnreleasedPartitions => true,
        };
        if can_advance {
            Some(self.advance())
        } else if has_subscription_changed {
            self.revoke_unsubscribed()
        } else {
            None
        }
    }

    fn may_own_any(&self, partitions: &AssignedPartitions) -> bool {
        partitions.keys().any(|partition| self.owned.is_none_or(|owned| owned.contains(partition)))
    }

    /// Splits the assigned partitions into those that `should_keep` accepts and the others.
    fn split(&self, should_keep: impl Fn(&TopicIdPartition) -> bool) -> (AssignedPartitions, AssignedPartitions) {
        let assigned = self.current.assigned.iter().map(|(partition, epoch)| (*partition, *epoch));
        assigned.partition(|(partition, _)| self.subscribed.contains(&partition.topic_id) && should_keep(partition))
    }

    fn advance(&self) -> CurrentAssignment {
        let (mut assigned, revoking) = self.split(|partition| self.target.contains(partition));
        if self.may_own_any(&revoking) {
            return self.revoke(assigned, revoking);
        }
        let mut state = MemberState::Stable;
        for partition in self.target.iter().filter(|partition| self.subscribed.contains(&partition.topic_id)) {
            // A partition that the member itself has just revoked is available to it.
            let own = usize::from(self.current.revoking.contains_key(partition));
            if !assigned.contains_key(partition) && self.owners.get(partition).is_some_and(|owners| *owners > own) {
                state = MemberState::UnreleasedPartitions;
            } else {
                assigned.entry(*partition).or_insert(self.assignment_epoch);
            }
        }
        let epoch = self.assignment_epoch;
        let previous_epoch = self.current.epoch;
        CurrentAssignment { epoch, previous_epoch, state, assigned, revoking: AssignedPartitions::new() }
    }

    /// Takes away the topics that the member no longer subscribes to, without waiting for the next target.
    fn revoke_unsubscribed(&self) -> Option<CurrentAssignment> {
        let (assigned, mut revoking) = self.split(|_| true);
        if revoking.is_empty() {
            return None;
        }
        revoking.extend(&self.current.revoking);
        if self.may_own_any(&revoking) {
            return Some(self.revoke(assigned, revoking));
        }
        Some(CurrentAssignment { previous_epoch: self.current.epoch, assigned, ..self.current.clone() })
    }

    fn revoke(&self, assigned: AssignedPartitions, revoking: AssignedPartitions) -> CurrentAssignment {
        let epoch = self.current.epoch;
        CurrentAssignment { epoch, previous_epoch: epoch, state: MemberState::UnrevokedPartitions, assigned, revoking }
    }
}
