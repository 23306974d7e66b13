//! Moves one member towards its target assignment.
//!
//! A member first revokes the items that are not in its target, and keeps its epoch while it does. It then enters the
//! assignment epoch, and receives each missing item as soon as no other member holds one of its claims.
//!
//! ```text
//!            items to revoke             revoked; others still own some of the target
//!   Stable ──────────────────► Unrevoked ───────────────────────────────────────────► Unreleased
//!     ▲                            │ revoked                                              │ released
//!     └────────────────────────────┴──────────────────────────────────────────────────────┘
//! ```
//!
//! An item that changes its role stays with its member, which would otherwise close its local state. A demoted item
//! is assigned as a standby while it is being revoked, and a standby stays assigned until its promotion replaces it.

use std::collections::{BTreeMap, BTreeSet};

use sakia_protocol::ids::TopicId;

use super::member::{Assigned, CurrentAssignment, Member, MemberState};
use super::protocol::GroupProtocol;

pub(super) struct Reconciliation<'a, P: GroupProtocol> {
    pub(super) member: &'a Member<P>,
    pub(super) assignment_epoch: i32,
    /// The topics that the member subscribes to now. The target may have been computed for an earlier subscription.
    pub(super) subscribed: BTreeSet<TopicId>,
    /// The items that the member reports to own, or `None` if it has not reported any change.
    pub(super) owned: Option<&'a BTreeSet<P::Item>>,
    /// How often the members of the group hold each claim.
    pub(super) owners: &'a BTreeMap<P::Claim, usize>,
}

impl<P: GroupProtocol> Reconciliation<'_, P> {
    /// Returns the member's next assignment, or `None` if the member has nothing new to do.
    pub(super) fn next(&self, has_subscription_changed: bool) -> Option<CurrentAssignment<P::Item>> {
        let can_advance = match self.member.current.state {
            MemberState::Stable => self.member.current.epoch != self.assignment_epoch,
            MemberState::Unrevoked => !self.may_own_any(&self.member.current.revoking),
            MemberState::Unreleased => true,
        };
        if can_advance {
            Some(self.advance())
        } else if has_subscription_changed {
            self.revoke_unsubscribed()
        } else {
            None
        }
    }

    fn may_own_any(&self, items: &Assigned<P::Item>) -> bool {
        let Member { current, target, .. } = self.member;
        // A member that has missed the promotion of an item still has the standby, which it must give up instead.
        let is_unwanted = |standby: &P::Item| !target.contains(standby) && !current.assigned.contains_key(standby);
        items.keys().any(|item| {
            let Some(owned) = self.owned else { return true };
            owned.contains(item) || P::standby_of(item).filter(is_unwanted).is_some_and(|it| owned.contains(&it))
        })
    }

    fn is_subscribed(&self, item: &P::Item) -> bool {
        P::topic_of(item).is_none_or(|topic| self.subscribed.contains(&topic))
    }

    /// Splits the assigned items into those that `should_keep` accepts and the others.
    fn split(&self, should_keep: impl Fn(&P::Item) -> bool) -> (Assigned<P::Item>, Assigned<P::Item>) {
        let assigned = self.member.current.assigned.iter().map(|(item, epoch)| (item.clone(), *epoch));
        assigned.partition(|(item, _)| self.is_subscribed(item) && should_keep(item))
    }

    fn advance(&self) -> CurrentAssignment<P::Item> {
        let target = &self.member.target;
        let promoted: BTreeSet<P::Item> = target.iter().filter_map(P::standby_of).collect();
        let (mut assigned, revoking) = self.split(|item| target.contains(item) || promoted.contains(item));
        for demoted in self.member.current.owned().filter_map(P::standby_of).filter(|it| target.contains(it)) {
            assigned.entry(demoted).or_insert(self.assignment_epoch);
        }
        if self.may_own_any(&revoking) {
            return self.revoke(assigned, revoking);
        }
        // What the member itself holds, such as an item that it has just revoked, is available to it.
        let mut own: BTreeMap<P::Claim, usize> = BTreeMap::new();
        self.member.claims().for_each(|claim| *own.entry(claim).or_default() += 1);
        let is_held_by_other = |claim: P::Claim| self.owners.get(&claim) > own.get(&claim);
        let mut state = MemberState::Stable;
        for item in target.iter().filter(|item| self.is_subscribed(item)) {
            if !assigned.contains_key(item) && P::claims(item, &self.member.metadata.details).any(is_held_by_other) {
                state = MemberState::Unreleased;
            } else {
                assigned.entry(item.clone()).or_insert(self.assignment_epoch);
                if let Some(standby) = P::standby_of(item) {
                    assigned.remove(&standby);
                }
            }
        }
        let epoch = self.assignment_epoch;
        let previous_epoch = self.member.current.epoch;
        CurrentAssignment { epoch, previous_epoch, state, assigned, revoking: Assigned::new() }
    }

    /// Takes away the topics that the member no longer subscribes to, without waiting for the next target.
    fn revoke_unsubscribed(&self) -> Option<CurrentAssignment<P::Item>> {
        let (assigned, mut revoking) = self.split(|_| true);
        if revoking.is_empty() {
            return None;
        }
        revoking.extend(self.member.current.revoking.clone());
        if self.may_own_any(&revoking) {
            return Some(self.revoke(assigned, revoking));
        }
        Some(CurrentAssignment { previous_epoch: self.member.current.epoch, assigned, ..self.member.current.clone() })
    }

    fn revoke(&self, assigned: Assigned<P::Item>, revoking: Assigned<P::Item>) -> CurrentAssignment<P::Item> {
        let epoch = self.member.current.epoch;
        CurrentAssignment { epoch, previous_epoch: epoch, state: MemberState::Unrevoked, assigned, revoking }
    }
}
