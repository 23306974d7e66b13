//! What consumer groups (KIP-848), share groups (KIP-932) and streams groups (KIP-1071) have in common. Kafka calls
//! them *modern* groups: unlike in a classic group, the coordinator computes the assignment.
//!
//! A change of members, subscriptions or subscribed topics increments the *group epoch*. An assignor then computes a
//! *target assignment* for that epoch, and each member converges to its part independently of the others
//! (`reconciliation`). The traits in `protocol` have what differs between the types. See
//! docs/design/consumer-groups.md.
//!
//! # Invariants
//! - A member is given an item only while no other member holds one of its claims.
//! - Member epoch <= assignment epoch <= group epoch.
//! - Every change of persistent state adds its record to the `GroupUpdate` in which it happens.

pub(super) mod heartbeat;
pub(super) mod loading;
pub mod member;
pub mod partitions;
pub mod protocol;
mod reconciliation;
pub mod records;
pub(super) mod subscriptions;
pub(super) mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;

use self::member::{CurrentAssignment, Member, MemberMetadata};
use self::protocol::{GroupPolicy, GroupProtocol};
use self::reconciliation::Reconciliation;
use self::records::{ModernRecord, member_tombstones};
use self::subscriptions::{MatchMemory, Subscriptions};
use self::update::GroupUpdate;
use super::membership::{CommitApi, Committer};
use super::metadata::{GroupType, TopicCatalog};
use super::records::GroupRecord;
use super::request::GroupCommand;
use crate::AppendNumber;
use crate::memory::{NAME_BYTES, StateBudget};
use crate::state_machine::exceeds_step;

pub use update::Rejection;

/// The epoch of a new group. It is not 0, because a member sends epoch 0 to join.
const INITIAL_EPOCH: i32 = 1;

/// The first version of `OffsetCommit` that can carry a member epoch.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

/// The estimated memory for the maps of a group that has members.
const MEMBER_MAPS_BYTES: usize = 5120;

/// The estimated memory for a member, apart from its ID, its metadata and its items.
pub(super) const MEMBER_BYTES: usize = 1536;

/// The estimated memory for an item in a target, in an assignment and in the map of owners.
pub(super) const ITEM_BYTES: usize = 140;

/// The states of a group, named as in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ModernState {
    /// The group has no members.
    Empty,
    /// Topics that the group needs are missing or do not fit together.
    NotReady,
    /// The target assignment of the group epoch has not been computed yet.
    Assigning,
    /// Some members do not have their target assignment yet.
    Reconciling,
    /// Every member has its target assignment.
    Stable,
}

impl ModernState {
    /// Returns the states that Kafka has for a type of group, in the order in which a group passes through them.
    pub fn of(group_type: GroupType) -> &'static [Self] {
        match group_type {
            GroupType::Consumer => &[Self::Empty, Self::Assigning, Self::Reconciling, Self::Stable],
            GroupType::Share => &[Self::Empty, Self::Stable],
            GroupType::Streams => &[Self::Empty, Self::NotReady, Self::Assigning, Self::Reconciling, Self::Stable],
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::NotReady => "NotReady",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
        }
    }
}

/// A consumer group, a share group or a streams group.
#[derive(Clone, Debug)]
pub(crate) struct ModernGroup<P: GroupProtocol> {
    pub(super) epoch: i32,
    /// The hash of the inputs of the assignment in this epoch, or `None` if the group needs a new epoch in any case.
    pub(super) metadata_hash: Option<i64>,
    /// The group epoch for which the members' targets were computed.
    pub(super) assignment_epoch: i32,
    /// When the targets were computed, in milliseconds since the Unix epoch, or 0 if that is unknown.
    assigned_ms: i64,
    pub(super) members: BTreeMap<String, Member<P>>,
    /// The member ID for each instance ID.
    pub(super) static_members: BTreeMap<String, String>,
    /// How often the members hold each claim. Two members hold the same one only if a classic group's leader assigned a
    /// partition twice, or if records were lost.
    pub(super) owners: BTreeMap<P::Claim, usize>,
    /// The size of the target before members left it. Its memory stays charged until the next target is computed, so
    /// that the remaining members can take over even if the budget is full.
    reserved_items: usize,
    pub(super) subscriptions: Subscriptions,
    pub(super) state: P::State,
    /// The group's latest append, which responses wait for.
    pub(super) last_append: Option<AppendNumber>,
}

/// Returns the size of the state that it takes to resolve a topic name and to assign the topic's partitions.
pub(super) fn subscription_bytes(name: &str, topics: &TopicCatalog) -> usize {
    let partitions = topics.source().topic(name).map_or(0, |topic| usize::try_from(topic.partitions).unwrap_or(0));
    NAME_BYTES + name.len() + partitions * ITEM_BYTES
}

impl<P: GroupPolicy> ModernGroup<P> {
    pub(super) fn new(epoch: i32) -> Self {
        let epoch = epoch.max(INITIAL_EPOCH);
        Self {
            epoch,
            metadata_hash: Some(0),
            assignment_epoch: epoch,
            assigned_ms: 0,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            owners: BTreeMap::new(),
            reserved_items: 0,
            subscriptions: Subscriptions::default(),
            state: P::State::default(),
            last_append: None,
        }
    }

    pub(super) fn state(&self) -> ModernState {
        let state = if self.members.is_empty() {
            ModernState::Empty
        } else if !P::is_ready(&self.state) {
            ModernState::NotReady
        } else if self.assignment_epoch < self.epoch {
            ModernState::Assigning
        } else if self.members.values().all(|member| member.current.is_reconciled_to(self.assignment_epoch)) {
            ModernState::Stable
        } else {
            ModernState::Reconciling
        };
        if ModernState::of(P::TYPE).contains(&state) { state } else { ModernState::Stable }
    }

    pub(super) fn group_type(&self) -> GroupType {
        P::TYPE
    }

    /// Returns a value that changes when a subscribed topic or another input of the assignment changes.
    pub(super) fn input_hash(&self) -> i64 {
        self.subscriptions.hash() ^ P::input_hash(&self.state)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    /// Estimates the memory for the members. An item counts in full as soon as it is in a target.
    pub(super) fn bytes(&self) -> usize {
        let maps = if self.members.is_empty() { 0 } else { MEMBER_MAPS_BYTES };
        let members: usize = self.members.keys().map(|id| MEMBER_BYTES + id.len()).sum();
        let owned = self.members.values().map(|member| member.current.assigned.len() + member.current.revoking.len());
        let items = self.target_size().max(owned.sum());
        maps + members + items * ITEM_BYTES + self.subscriptions.bytes() + P::state_bytes(&self.state)
    }

    /// Returns the number of items in the latest target, including those of members that have left since.
    fn target_size(&self) -> usize {
        self.members.values().map(|member| member.target.len()).sum::<usize>().max(self.reserved_items)
    }

    /// Returns the size of the state that a rebalance processes, or `None` if it may be too much for a cheap step.
    pub(super) fn rebalance_bytes(&self, topics: &TopicCatalog) -> Option<usize> {
        let bytes = self.bytes();
        if self.subscriptions.has_patterns() || exceeds_step([bytes]) {
            return None;
        }
        let changes = self.subscriptions.missed_changes(topics) * NAME_BYTES;
        let subscribed = self.subscriptions.names().map(|name| subscription_bytes(name, topics));
        Some(subscribed.fold(bytes + changes, usize::saturating_add))
    }

    /// Returns the size of the state that a heartbeat without changes reads, or `None` if the heartbeat may resolve
    /// subscriptions, compute a target or reconcile its member.
    pub(super) fn steady_heartbeat_bytes(&self, member_id: &str, topics: &TopicCatalog) -> Option<usize> {
        let Some(member) = self.members.get(member_id) else { return Some(0) };
        let is_steady = self.assignment_epoch == self.epoch
            && self.metadata_hash == Some(self.input_hash())
            && P::is_current(&self.state, topics)
            && self.subscriptions.is_current(topics)
            && member.current.is_reconciled_to(self.assignment_epoch);
        is_steady.then(|| member.metadata.topics.len() * NAME_BYTES)
    }

    /// Returns the topics that the members subscribe to by name or by regular expression, if all are known.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        if self.members.is_empty() {
            return Some(BTreeSet::new());
        }
        self.subscriptions.is_complete().then(|| self.subscriptions.names().cloned().collect())
    }

    /// Resolves the subscriptions of a group that was loaded, and checks its targets against them.
    pub(super) fn resolve_subscriptions(&mut self, topics: &TopicCatalog, budget: &StateBudget) {
        self.subscriptions.refresh(topics, &mut MatchMemory::new(budget));
        // Every match is new to a loaded group, so a match alone starts no epoch. `verify_target` requests one if a
        // partition is unassigned or wrongly assigned. It does not check the balance, so a member whose match adds
        // only partitions that others already own gets none of them until the next epoch.
        self.subscriptions.take_needs_new_epoch();
        self.verify_target();
    }

    /// Checks that the sender may commit offsets for the partitions.
    ///
    /// An earlier member epoch is accepted for partitions that the member has owned ever since (KIP-1251).
    pub(super) fn validate_commit<'a>(
        &self,
        committer: &Committer<'_>,
        mut partitions: impl Iterator<Item = (&'a str, i32)>,
        topics: &TopicCatalog,
    ) -> Result<(), ErrorCode> {
        let Committer { member_id, instance_id, generation: epoch, api } = *committer;
        let is_transactional = api == CommitApi::TxnOffsetCommit;
        let is_anonymous = epoch == -1 && member_id.is_empty() && instance_id.is_none();
        if (epoch < 0 && self.is_empty()) || (is_transactional && is_anonymous) {
            return Ok(());
        }
        let member = self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?;
        if !member.is_classic() && matches!(api, CommitApi::OffsetCommit { version: ..MEMBER_EPOCH_COMMIT_VERSION }) {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let current = &member.current;
        let is_owned = |(topic, index): (&str, i32)| {
            let assigned_in = P::item_of(self, topic, index, topics).and_then(|item| current.assignment_epoch(&item));
            assigned_in.is_some_and(|assigned_in| assigned_in <= epoch)
        };
        if epoch == current.epoch || (epoch < current.epoch && partitions.all(is_owned)) {
            return Ok(());
        }
        Err(member.stale_epoch_error())
    }

    /// Checks that the sender is either a member in its current epoch or a client that does not claim to be a member.
    pub(super) fn validate_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = member_id.and_then(|id| self.members.get(id)).ok_or(ErrorCode::UnknownMemberId)?;
        if epoch == member.current.epoch { Ok(()) } else { Err(member.stale_epoch_error()) }
    }

    /// Returns the tombstones of all of the group's records, in the order in which Kafka writes them.
    pub(super) fn tombstones(&self, group_id: &str) -> Vec<GroupRecord> {
        let members = self.members.keys().flat_map(|member_id| member_tombstones(member_id));
        let state = P::has_stored_state(&self.state).then_some(ModernRecord::State(None));
        let epochs = [ModernRecord::AssignmentEpoch(None), ModernRecord::GroupEpoch(None)];
        members.chain(state).chain(epochs).map(|record| P::group_record(group_id.to_owned(), record)).collect()
    }

    /// Returns the earliest time at which a member times out.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.members.values().map(Member::next_deadline).min()
    }

    pub(super) fn remove_expired_members(&mut self, update: &mut GroupUpdate<'_>) {
        let mut expired = Vec::new();
        for (id, member) in self.members.iter().filter(|(_, member)| member.next_deadline() <= update.clock.now) {
            let timeout = if member.session_deadline <= update.clock.now { "session" } else { "rebalance" };
            let group_id = update.group_id.clone();
            update.commands.push(GroupCommand::LogTimeout { group_id, member_id: id.clone(), timeout });
            expired.push(id.clone());
        }
        self.remove_members(&expired, update);
    }

    /// Looks up the sender of a request. A static member must own its instance ID.
    pub(super) fn member(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        group_id: &str,
    ) -> Result<&Member<P>, Rejection> {
        if let Some(instance_id) = instance_id {
            let unknown =
                || Rejection::new(ErrorCode::UnknownMemberId, format!("Instance id {instance_id} is unknown."));
            let owner = self.static_members.get(instance_id).ok_or_else(unknown)?;
            if owner != member_id {
                let message =
                    format!("Static member {member_id} with instance id {instance_id} was fenced by member {owner}.");
                return Err(Rejection::new(ErrorCode::FencedInstanceId, message));
            }
        }
        self.members.get(member_id).ok_or_else(|| {
            let message = format!("Member {member_id} is not a member of group {group_id}.");
            Rejection::new(ErrorCode::UnknownMemberId, message)
        })
    }

    pub(super) fn member_mut(&mut self, member_id: &str) -> &mut Member<P> {
        self.members.get_mut(member_id).expect("the caller checked that the member exists")
    }

    /// Checks that a client is a member already, replaces a static one, or has space in the group.
    pub(super) fn check_capacity(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        update: &GroupUpdate<'_>,
    ) -> Result<(), Rejection> {
        if self.known_metadata(member_id, instance_id).is_some() {
            return Ok(());
        }
        let max_size = update.config.max_size;
        update.broker_config.gauges.group_size(P::TYPE).record(self.members.len(), max_size);
        if self.members.len() < max_size {
            return Ok(());
        }
        let message = format!("The {} group has reached its maximum capacity of {max_size} members.", P::TYPE.name());
        Err(Rejection::new(ErrorCode::GroupMaxSizeReached, message))
    }

    /// Returns the metadata of the member that a request updates or, as a static member, replaces.
    pub(super) fn known_metadata(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Option<&MemberMetadata<P::Details>> {
        let owner = instance_id.and_then(|instance_id| self.static_members.get(instance_id));
        self.members.get(owner.map_or(member_id, String::as_str)).map(|member| &member.metadata)
    }

    /// Makes a joining client a member unless it is one already. A static member inherits the subscription and the
    /// partitions of the member that had its instance ID, so the group does not rebalance.
    pub(super) fn admit(&mut self, member_id: &str, instance_id: Option<&str>, update: &mut GroupUpdate<'_>) {
        let owner = instance_id.and_then(|instance_id| self.static_members.get(instance_id)).cloned();
        let Some(owner) = owner else {
            let new = || Member::new(MemberMetadata::default(), CurrentAssignment::default(), BTreeSet::new());
            self.members.entry(member_id.to_owned()).or_insert_with(new);
            return;
        };
        if owner != member_id && self.members.contains_key(member_id) {
            self.remove_members(&[member_id.to_owned()], update);
        }
        let mut member = self.members.remove(&owner).expect("every static member is in the member map");
        member.current.epoch = 0;
        member.current.previous_epoch = 0;
        member_tombstones::<P>(&owner).into_iter().for_each(|record| update.write(record));
        member.records(member_id).into_iter().for_each(|record| update.write(record));
        self.static_members.extend(instance_id.map(|instance_id| (instance_id.to_owned(), member_id.to_owned())));
        self.members.insert(member_id.to_owned(), member);
    }

    /// Adds a member without writing records.
    pub(super) fn insert_member(&mut self, member_id: String, member: Member<P>, topics: &TopicCatalog) {
        self.subscriptions.add(&member.metadata, topics);
        self.static_members.extend(member.metadata.instance_id.clone().map(|instance| (instance, member_id.clone())));
        hold_claims(&mut self.owners, &member);
        self.members.insert(member_id, member);
    }

    /// Removes members, releases their items and starts a new epoch.
    pub(super) fn remove_members(&mut self, member_ids: &[String], update: &mut GroupUpdate<'_>) {
        self.reserved_items = self.target_size();
        for member_id in member_ids {
            let Some(member) = self.members.remove(member_id) else { continue };
            self.release_metadata(member_id, &member.metadata);
            release_claims(&mut self.owners, &member);
            member_tombstones::<P>(member_id).into_iter().for_each(|record| update.write(record));
        }
        if self.members.is_empty() {
            // An emptied map keeps its allocation until it is cleared.
            self.members.clear();
            self.owners.clear();
            self.reserved_items = 0;
        }
        if !member_ids.is_empty() {
            update.may_downgrade = true;
            self.update_epoch(true, update);
            if self.members.is_empty() {
                // There is nothing to assign, and the next member need not wait for the assignment interval.
                (self.assignment_epoch, self.assigned_ms) = (self.epoch, 0);
                update.write(self.assignment_epoch_record());
            }
        }
    }

    /// Replaces a member's metadata. Returns whether its subscription has changed.
    fn set_metadata(
        &mut self,
        member_id: &str,
        metadata: MemberMetadata<P::Details>,
        update: &mut GroupUpdate<'_>,
    ) -> bool {
        if self.members[member_id].metadata == metadata {
            return false;
        }
        let previous =
            self.change_member(member_id, |member| std::mem::replace(&mut member.metadata, metadata.clone()));
        // Adding before releasing keeps an unchanged regular expression resolved.
        self.subscriptions.add(&metadata, update.topics);
        self.release_metadata(member_id, &previous);
        self.static_members.extend(metadata.instance_id.clone().map(|instance| (instance, member_id.to_owned())));
        let has_changed = previous.topics != metadata.topics || previous.regex != metadata.regex;
        update.write(ModernRecord::<P>::Member { member_id: member_id.to_owned(), metadata: Some(metadata) });
        has_changed
    }

    fn release_metadata(&mut self, member_id: &str, metadata: &MemberMetadata<P::Details>) {
        self.subscriptions.remove(metadata);
        if let Some(instance_id) = &metadata.instance_id
            && self.static_members.get(instance_id).is_some_and(|owner| owner == member_id)
        {
            self.static_members.remove(instance_id);
        }
    }

    fn set_current(&mut self, member_id: &str, current: CurrentAssignment<P::Item>, update: &mut GroupUpdate<'_>) {
        self.change_member(member_id, |member| {
            if !member.is_classic() {
                let must_revoke = !current.revoking.is_empty();
                member.rebalance_deadline = must_revoke.then(|| update.clock.now + member.metadata.rebalance_timeout());
            }
            member.current = current.clone();
        });
        update.write(ModernRecord::<P>::Current { member_id: member_id.to_owned(), assignment: Some(current) });
    }

    /// Changes a member's items or metadata, on which its claims depend.
    fn change_member<T>(&mut self, member_id: &str, change: impl FnOnce(&mut Member<P>) -> T) -> T {
        let member = self.members.get_mut(member_id).expect("the caller checked that the member exists");
        release_claims(&mut self.owners, member);
        let result = change(member);
        hold_claims(&mut self.owners, member);
        result
    }

    /// Increments the group epoch if the caller has changed an input of the assignment or a subscribed topic has
    /// changed.
    pub(super) fn update_epoch(&mut self, has_input_changed: bool, update: &mut GroupUpdate<'_>) {
        self.subscriptions.refresh(update.topics, &mut update.match_memory);
        P::refresh(self, update);
        let hash = Some(self.input_hash());
        let needs_new_epoch = self.subscriptions.take_needs_new_epoch();
        if has_input_changed || needs_new_epoch || self.metadata_hash != hash {
            self.epoch = self.epoch.saturating_add(1);
            self.metadata_hash = hash;
            update.write(self.epoch_record());
            update.commands.push(GroupCommand::CountRebalance(P::TYPE));
        }
    }

    /// Computes the target assignment of the group epoch, at most once per assignment interval (KIP-1263). The
    /// group keeps its previous target while there is no memory for a larger one.
    pub(super) fn update_target(&mut self, update: &mut GroupUpdate<'_>) {
        // The absolute difference keeps a clock that was set back from delaying the assignment.
        let elapsed = Duration::from_millis(update.clock.wall_ms.abs_diff(self.assigned_ms));
        if self.assignment_epoch == self.epoch || (self.assigned_ms != 0 && elapsed < update.config.assignment_interval)
        {
            return;
        }
        let added = P::target_size(self).saturating_sub(self.target_size());
        if update.check_memory(added * ITEM_BYTES).is_err() {
            return;
        }
        let Some(targets) = P::assign(self, update) else { return };
        for ((member_id, member), target) in self.members.iter_mut().zip(targets) {
            if member.target != target {
                update.write(ModernRecord::<P>::Target { member_id: member_id.clone(), items: Some(target.clone()) });
                member.target = target;
            }
        }
        self.reserved_items = 0;
        self.assignment_epoch = self.epoch;
        self.assigned_ms = update.clock.wall_ms;
        update.write(self.assignment_epoch_record());
    }

    /// Applies a member's metadata, brings the group epoch and the target up to date, and moves the member one step
    /// towards its target. `owned` is what the member reports, if anything. Returns whether its assignment has changed.
    pub(super) fn advance(
        &mut self,
        member_id: &str,
        metadata: Option<MemberMetadata<P::Details>>,
        owned: Option<&BTreeSet<P::Item>>,
        update: &mut GroupUpdate<'_>,
    ) -> bool {
        let member = &self.members[member_id];
        let needs_assignment = metadata.as_ref().is_some_and(|new| P::needs_assignment(self, member, new, update));
        let has_subscription_changed = metadata.is_some_and(|metadata| self.set_metadata(member_id, metadata, update));
        if let Some(principal) = &update.principal {
            self.subscriptions.refresh(update.topics, &mut update.match_memory);
            self.subscriptions.hide_denied_matches(principal, update.topics);
        }
        self.update_epoch(has_subscription_changed || needs_assignment, update);
        self.update_target(update);
        let member = &self.members[member_id];
        if !has_subscription_changed && member.current.is_reconciled_to(self.assignment_epoch) {
            return false;
        }
        let reconciliation = Reconciliation {
            member,
            assignment_epoch: self.assignment_epoch,
            subscribed: self.subscriptions.topics_of(&member.metadata).iter().map(|topic| topic.id).collect(),
            owned,
            owners: &self.owners,
        };
        let next = reconciliation.next(has_subscription_changed);
        let Some(next) = next.filter(|next| *next != member.current) else { return false };
        let has_changed = next.assigned != member.current.assigned;
        self.set_current(member_id, next, update);
        has_changed
    }

    /// Requests a new epoch unless the targets are valid and the members that need no reconciliation have theirs.
    pub(super) fn verify_target(&mut self) {
        let mut done = self.members.values().filter(|member| member.current.is_reconciled_to(self.assignment_epoch));
        let has_targets = done.all(|member| member.current.assigned.keys().eq(&member.target));
        if self.assignment_epoch == self.epoch && !(has_targets && P::is_target_valid(self)) {
            self.metadata_hash = None;
        }
    }

    pub(super) fn epoch_record(&self) -> ModernRecord<P> {
        ModernRecord::GroupEpoch(Some((self.epoch, self.metadata_hash.unwrap_or(0))))
    }

    pub(super) fn assignment_epoch_record(&self) -> ModernRecord<P> {
        ModernRecord::AssignmentEpoch(Some((self.assignment_epoch, self.assigned_ms)))
    }
}

fn hold_claims<P: GroupProtocol>(owners: &mut BTreeMap<P::Claim, usize>, member: &Member<P>) {
    member.claims().for_each(|claim| *owners.entry(claim).or_default() += 1);
}

fn release_claims<P: GroupProtocol>(owners: &mut BTreeMap<P::Claim, usize>, member: &Member<P>) {
    for claim in member.claims() {
        let count = owners.get_mut(&claim).expect("every claim is counted");
        *count -= 1;
        if *count == 0 {
            owners.remove(&claim);
        }
    }
}
