//! Consumer groups that use the protocol of KIP-848, in which the coordinator computes the assignment.
//!
//! A change of members, subscriptions or subscribed topics increments the *group epoch*. An assignor then computes a
//! *target assignment* for that epoch, and each member converges to its part independently of the others
//! (`reconciliation`). See docs/design/consumer-groups.md.
//!
//! # Invariants
//! - A member is given a partition only while no other member has it assigned or pending revocation.
//! - Member epoch <= assignment epoch <= group epoch.
//! - Every change of persistent state adds its record to the `GroupUpdate` in which it happens.

pub mod assignor;
mod classic_members;
mod classic_protocol;
mod describe;
pub(super) mod dispatch;
mod heartbeat;
pub(super) mod loading;
pub mod member;
pub mod metadata;
mod migration;
mod reconciliation;
pub mod records;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;

use self::assignor::{Assignor, Subscriber};
use self::member::{ConsumerMember, ConsumerMemberMetadata, CurrentAssignment};
use self::metadata::{EffectiveGroupConfig, TopicCatalog};
use self::reconciliation::Reconciliation;
use self::records::ConsumerGroupRecord;
use self::subscriptions::{MatchMemory, Subscriptions};
use super::membership::{CommitApi, Committer};
use super::records::GroupRecord;
use super::request::GroupConfig;
use crate::memory::{NAME_BYTES, StateBudget};
use crate::state_machine::exceeds_step;
use crate::{AppendNumber, Clock};

pub use heartbeat::validate_heartbeat;

/// The protocol type of consumers, which is also Kafka's name for this type of group.
pub(super) const CONSUMER: &str = "consumer";

/// The epoch of a new group. It is not 0, because a member sends epoch 0 to join.
const INITIAL_EPOCH: i32 = 1;

/// The first version of `OffsetCommit` that can carry a member epoch.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

/// The estimated memory for the maps of a group that has members.
const MEMBER_MAPS_BYTES: usize = 5120;

/// The estimated memory for a member, apart from its ID, its metadata and its partitions.
const MEMBER_BYTES: usize = 1536;

/// The estimated memory for a partition in a target, in an assignment and in the map of owners.
const PARTITION_BYTES: usize = 140;

/// The states of a consumer group, named as in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConsumerState {
    /// The group has no members.
    Empty,
    /// The target assignment of the group epoch has not been computed yet.
    Assigning,
    /// Some members do not have their target assignment yet.
    Reconciling,
    /// Every member has its target assignment.
    Stable,
}

impl ConsumerState {
    /// All states, in the order in which a group passes through them.
    pub const ALL: [Self; 4] = [Self::Empty, Self::Assigning, Self::Reconciling, Self::Stable];

    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
        }
    }
}

/// A change of a consumer group that the broker logs or counts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsumerEvent {
    /// The group epoch was incremented.
    Rebalanced,
    /// A member was removed, because its session timeout or its rebalance timeout passed.
    MemberTimedOut { group_id: String, member_id: String, timeout: &'static str },
    /// A group with members was converted to the given type.
    Converted { group_id: String, group_type: &'static str },
}

/// The error code and message for a rejected request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    pub code: ErrorCode,
    pub message: String,
}

impl Rejection {
    fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    fn out_of_memory() -> Self {
        Self::new(ErrorCode::CoordinatorNotAvailable, "The broker has reached memory.coordinator.bytes.")
    }
}

impl From<Rejection> for ErrorCode {
    fn from(rejection: Rejection) -> Self {
        rejection.code
    }
}

/// The inputs and the accumulated output of one operation on a consumer group. Its records form one append.
struct GroupUpdate<'a> {
    group_id: String,
    clock: Clock,
    config: EffectiveGroupConfig,
    broker_config: &'a GroupConfig,
    /// The group's memory before the operation.
    group_bytes: usize,
    match_memory: MatchMemory<'a>,
    topics: &'a TopicCatalog,
    /// The sender of the request, if there is one and the broker has an authorizer.
    principal: Option<metadata::ClientPrincipal>,
    records: Vec<GroupRecord>,
    events: Vec<ConsumerEvent>,
    /// Whether a member was removed or replaced in a way that may have left only classic members.
    may_downgrade: bool,
}

impl GroupUpdate<'_> {
    fn write(&mut self, record: ConsumerGroupRecord) {
        self.records.push(GroupRecord::Consumer { group_id: self.group_id.clone(), record });
    }

    /// Checks that the group's members and assignments may grow by `bytes`.
    fn check_memory(&self, bytes: usize) -> Result<(), Rejection> {
        if self.broker_config.memory.admits_rebalance(self.group_bytes, bytes) {
            Ok(())
        } else {
            Err(Rejection::out_of_memory())
        }
    }
}

#[derive(Clone, Debug)]
pub struct ConsumerGroup {
    epoch: i32,
    /// The hash of the subscribed topics in this epoch, or `None` if the group needs a new epoch in any case.
    metadata_hash: Option<i64>,
    /// The group epoch for which the members' targets were computed.
    assignment_epoch: i32,
    /// When the targets were computed, in milliseconds since the Unix epoch, or 0 if that is unknown.
    assigned_ms: i64,
    members: BTreeMap<String, ConsumerMember>,
    /// The member ID for each instance ID.
    static_members: BTreeMap<String, String>,
    /// The number of members that have each partition assigned or pending revocation. It can exceed 1 only if a classic
    /// group's leader assigned a partition twice, or if records were lost.
    owners: BTreeMap<TopicIdPartition, usize>,
    /// The size of the target before members left it. Its memory stays charged until the next target is computed, so
    /// that the remaining members can take over even if the budget is full.
    reserved_partitions: usize,
    subscriptions: Subscriptions,
    /// The group's latest append, which responses wait for.
    last_append: Option<AppendNumber>,
}

/// Returns the size of the state that it takes to resolve a topic name and to assign the topic's partitions.
pub(super) fn subscription_bytes(name: &str, topics: &TopicCatalog) -> usize {
    let partitions = topics.source().topic(name).map_or(0, |topic| usize::try_from(topic.partitions).unwrap_or(0));
    NAME_BYTES + name.len() + partitions * PARTITION_BYTES
}

impl ConsumerGroup {
    fn new(epoch: i32) -> Self {
        let epoch = epoch.max(INITIAL_EPOCH);
        let subscriptions = Subscriptions::default();
        Self {
            epoch,
            metadata_hash: Some(subscriptions.hash()),
            assignment_epoch: epoch,
            assigned_ms: 0,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            owners: BTreeMap::new(),
            reserved_partitions: 0,
            subscriptions,
            last_append: None,
        }
    }

    pub fn state(&self) -> ConsumerState {
        if self.members.is_empty() {
            ConsumerState::Empty
        } else if self.assignment_epoch < self.epoch {
            ConsumerState::Assigning
        } else if self.members.values().all(|member| member.current.is_reconciled_to(self.assignment_epoch)) {
            ConsumerState::Stable
        } else {
            ConsumerState::Reconciling
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    /// Estimates the memory for the members. A partition counts in full as soon as it is in a target.
    pub(super) fn bytes(&self) -> usize {
        let maps = if self.members.is_empty() { 0 } else { MEMBER_MAPS_BYTES };
        let members: usize = self.members.keys().map(|id| MEMBER_BYTES + id.len()).sum();
        let partitions = self.target_size().max(self.owners.len());
        maps + members + partitions * PARTITION_BYTES + self.subscriptions.bytes()
    }

    /// Returns the number of partitions in the latest target, including those of members that have left since.
    fn target_size(&self) -> usize {
        self.members.values().map(|member| member.target.len()).sum::<usize>().max(self.reserved_partitions)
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
            && self.metadata_hash == Some(self.subscriptions.hash())
            && self.subscriptions.is_current(topics)
            && member.current.is_reconciled_to(self.assignment_epoch);
        is_steady.then(|| member.metadata.topics.len() * NAME_BYTES)
    }

    /// Returns the topics that the members subscribe to by name or by regular expression, if all are known.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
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
            let assigned_in = topics.partition(topic, index).and_then(|partition| current.assignment_epoch(&partition));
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
        let members = self.members.keys().flat_map(|member_id| ConsumerGroupRecord::member_tombstones(member_id));
        let records =
            members.chain([ConsumerGroupRecord::AssignmentEpoch(None), ConsumerGroupRecord::GroupEpoch(None)]);
        records.map(|record| GroupRecord::Consumer { group_id: group_id.to_owned(), record }).collect()
    }

    /// Returns the earliest time at which a member times out.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.members.values().map(ConsumerMember::next_deadline).min()
    }

    fn remove_expired_members(&mut self, update: &mut GroupUpdate<'_>) {
        let mut expired = Vec::new();
        for (id, member) in self.members.iter().filter(|(_, member)| member.next_deadline() <= update.clock.now) {
            let timeout = if member.session_deadline <= update.clock.now { "session" } else { "rebalance" };
            let group_id = update.group_id.clone();
            update.events.push(ConsumerEvent::MemberTimedOut { group_id, member_id: id.clone(), timeout });
            expired.push(id.clone());
        }
        self.remove_members(&expired, update);
    }

    /// Looks up the sender of a request. A static member must own its instance ID.
    fn member(&self, member_id: &str, instance_id: Option<&str>, group_id: &str) -> Result<&ConsumerMember, Rejection> {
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

    fn member_mut(&mut self, member_id: &str) -> &mut ConsumerMember {
        self.members.get_mut(member_id).expect("the caller checked that the member exists")
    }

    fn check_capacity(&self, member_id: &str, update: &GroupUpdate<'_>) -> Result<(), Rejection> {
        if self.members.contains_key(member_id) {
            return Ok(());
        }
        let max_size = update.config.max_size;
        update.broker_config.gauges.consumer_group_size.record(self.members.len(), max_size);
        if self.members.len() < max_size {
            return Ok(());
        }
        let message = format!("The consumer group has reached its maximum capacity of {max_size} members.");
        Err(Rejection::new(ErrorCode::GroupMaxSizeReached, message))
    }

    /// Returns the metadata of the member that a request updates or, as a static member, replaces.
    fn known_metadata(&self, member_id: &str, instance_id: Option<&str>) -> Option<&ConsumerMemberMetadata> {
        let owner = instance_id.and_then(|instance_id| self.static_members.get(instance_id));
        self.members.get(owner.map_or(member_id, String::as_str)).map(|member| &member.metadata)
    }

    /// Makes a joining client a member unless it is one already. A static member inherits the subscription and the
    /// partitions of the member that had its instance ID, so the group does not rebalance.
    fn admit(&mut self, member_id: &str, instance_id: Option<&str>, update: &mut GroupUpdate<'_>) {
        let owner = instance_id.and_then(|instance_id| self.static_members.get(instance_id)).cloned();
        let Some(owner) = owner else {
            self.members.entry(member_id.to_owned()).or_default();
            return;
        };
        if owner != member_id && self.members.contains_key(member_id) {
            self.remove_members(&[member_id.to_owned()], update);
        }
        let mut member = self.members.remove(&owner).expect("every static member is in the member map");
        member.current.epoch = 0;
        member.current.previous_epoch = 0;
        ConsumerGroupRecord::member_tombstones(&owner).into_iter().for_each(|record| update.write(record));
        member.records(member_id).into_iter().for_each(|record| update.write(record));
        self.static_members.extend(instance_id.map(|instance_id| (instance_id.to_owned(), member_id.to_owned())));
        self.members.insert(member_id.to_owned(), member);
    }

    /// Adds a member without writing records.
    fn insert_member(&mut self, member_id: String, member: ConsumerMember, topics: &TopicCatalog) {
        self.subscriptions.add(&member.metadata, topics);
        self.static_members.extend(member.metadata.instance_id.clone().map(|instance| (instance, member_id.clone())));
        self.acquire_partitions(&member.current);
        self.members.insert(member_id, member);
    }

    /// Removes members, releases their partitions and starts a new epoch.
    fn remove_members(&mut self, member_ids: &[String], update: &mut GroupUpdate<'_>) {
        self.reserved_partitions = self.target_size();
        for member_id in member_ids {
            let Some(member) = self.members.remove(member_id) else { continue };
            self.release_metadata(member_id, &member.metadata);
            self.release_partitions(&member.current);
            ConsumerGroupRecord::member_tombstones(member_id).into_iter().for_each(|record| update.write(record));
        }
        if self.members.is_empty() {
            // An emptied map keeps its allocation until it is cleared.
            self.members.clear();
            self.owners.clear();
            self.reserved_partitions = 0;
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
        metadata: ConsumerMemberMetadata,
        update: &mut GroupUpdate<'_>,
    ) -> bool {
        if self.members[member_id].metadata == metadata {
            return false;
        }
        let previous = std::mem::replace(&mut self.member_mut(member_id).metadata, metadata.clone());
        // Adding before releasing keeps an unchanged regular expression resolved.
        self.subscriptions.add(&metadata, update.topics);
        self.release_metadata(member_id, &previous);
        self.static_members.extend(metadata.instance_id.clone().map(|instance| (instance, member_id.to_owned())));
        let has_changed = previous.topics != metadata.topics || previous.regex != metadata.regex;
        update.write(ConsumerGroupRecord::Member { member_id: member_id.to_owned(), metadata: Some(metadata) });
        has_changed
    }

    fn release_metadata(&mut self, member_id: &str, metadata: &ConsumerMemberMetadata) {
        self.subscriptions.remove(metadata);
        if let Some(instance_id) = &metadata.instance_id
            && self.static_members.get(instance_id).is_some_and(|owner| owner == member_id)
        {
            self.static_members.remove(instance_id);
        }
    }

    fn set_current(&mut self, member_id: &str, current: CurrentAssignment, update: &mut GroupUpdate<'_>) {
        let member = self.member_mut(member_id);
        if !member.is_classic() {
            let must_revoke = !current.revoking.is_empty();
            member.rebalance_deadline = must_revoke.then(|| update.clock.now + member.metadata.rebalance_timeout());
        }
        let previous = std::mem::replace(&mut member.current, current.clone());
        self.release_partitions(&previous);
        self.acquire_partitions(&current);
        update.write(ConsumerGroupRecord::Current { member_id: member_id.to_owned(), assignment: Some(current) });
    }

    fn acquire_partitions(&mut self, current: &CurrentAssignment) {
        current.owned().for_each(|partition| *self.owners.entry(*partition).or_default() += 1);
    }

    fn release_partitions(&mut self, current: &CurrentAssignment) {
        for partition in current.owned() {
            let owners = self.owners.get_mut(partition).expect("every owned partition is counted");
            *owners -= 1;
            if *owners == 0 {
                self.owners.remove(partition);
            }
        }
    }

    /// Increments the group epoch if the caller has changed an input of the assignment or a subscribed topic has changed.
    fn update_epoch(&mut self, has_input_changed: bool, update: &mut GroupUpdate<'_>) {
        self.subscriptions.refresh(update.topics, &mut update.match_memory);
        let hash = Some(self.subscriptions.hash());
        let needs_new_epoch = self.subscriptions.take_needs_new_epoch();
        if has_input_changed || needs_new_epoch || self.metadata_hash != hash {
            self.epoch = self.epoch.saturating_add(1);
            self.metadata_hash = hash;
            update.write(self.epoch_record());
            update.events.push(ConsumerEvent::Rebalanced);
        }
    }

    /// Computes the target assignment of the group epoch, at most once per assignment interval (KIP-1263). The
    /// group keeps its previous target while there is no memory for a larger one.
    fn update_target(&mut self, update: &mut GroupUpdate<'_>) {
        // The absolute difference keeps a clock that was set back from delaying the assignment.
        let elapsed = Duration::from_millis(update.clock.wall_ms.abs_diff(self.assigned_ms));
        if self.assignment_epoch == self.epoch || (self.assigned_ms != 0 && elapsed < update.config.assignment_interval)
        {
            return;
        }
        let added = self.subscriptions.partition_count().saturating_sub(self.target_size());
        if update.check_memory(added * PARTITION_BYTES).is_err() {
            return;
        }
        let subscribers = self.members.iter().map(|(member_id, member)| Subscriber {
            member_id,
            instance_id: member.metadata.instance_id.as_deref(),
            topics: self.subscriptions.topics_of(&member.metadata),
            previous: &member.target,
        });
        let targets = self.assignor(&update.config).assign(&subscribers.collect::<Vec<_>>());
        for ((member_id, member), target) in self.members.iter_mut().zip(targets) {
            if member.target != target {
                update.write(ConsumerGroupRecord::Target {
                    member_id: member_id.clone(),
                    partitions: Some(target.clone()),
                });
                member.target = target;
            }
        }
        self.reserved_partitions = 0;
        self.assignment_epoch = self.epoch;
        self.assigned_ms = update.clock.wall_ms;
        update.write(self.assignment_epoch_record());
    }

    /// Returns the assignor that most members ask for. Ties are broken by the order of `group.consumer.assignors`.
    fn assignor(&self, config: &EffectiveGroupConfig) -> Assignor {
        let votes = |assignor: &Assignor| {
            self.members.values().filter(|member| member.metadata.assignor.as_deref() == Some(assignor.name())).count()
        };
        config.assignors.iter().copied().rev().max_by_key(votes).unwrap_or(Assignor::Uniform)
    }

    /// Applies a member's metadata, brings the group epoch and the target up to date, and moves the member one step
    /// towards its target. `owned` is what the member reports, if anything. Returns whether its assignment has changed.
    fn advance(
        &mut self,
        member_id: &str,
        metadata: Option<ConsumerMemberMetadata>,
        owned: Option<&BTreeSet<TopicIdPartition>>,
        update: &mut GroupUpdate<'_>,
    ) -> bool {
        let is_new_vote =
            metadata.as_ref().is_some_and(|new| new.assignor != self.members[member_id].metadata.assignor);
        let previous_assignor = is_new_vote.then(|| self.assignor(&update.config));
        let has_subscription_changed = metadata.is_some_and(|metadata| self.set_metadata(member_id, metadata, update));
        let has_assignor_changed = previous_assignor.is_some_and(|previous| previous != self.assignor(&update.config));
        if let Some(principal) = &update.principal {
            self.subscriptions.refresh(update.topics, &mut update.match_memory);
            self.subscriptions.hide_denied_matches(principal, update.topics);
        }
        self.update_epoch(has_subscription_changed || has_assignor_changed, update);
        self.update_target(update);
        let member = &self.members[member_id];
        if !has_subscription_changed && member.current.is_reconciled_to(self.assignment_epoch) {
            return false;
        }
        let reconciliation = Reconciliation {
            current: &member.current,
            target: &member.target,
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

    /// Requests a new epoch unless the targets give each subscribed partition to exactly one of its subscribers and the
    /// members that need no reconciliation have their targets.
    fn verify_target(&mut self) {
        let mut assigned = BTreeSet::new();
        let is_valid = self.members.values().all(|member| {
            let topics = self.subscriptions.topics_of(&member.metadata);
            let counts: BTreeMap<_, _> = topics.iter().map(|topic| (topic.id, topic.partitions)).collect();
            let mut is_assignable = |key: &TopicIdPartition| {
                counts.get(&key.topic_id).is_some_and(|count| key.partition.get() < *count) && assigned.insert(*key)
            };
            let is_done = member.current.is_reconciled_to(self.assignment_epoch);
            member.target.iter().all(&mut is_assignable)
                && (!is_done || member.current.assigned.keys().eq(&member.target))
        });
        if self.assignment_epoch == self.epoch && !(is_valid && assigned.len() == self.subscriptions.partition_count())
        {
            self.metadata_hash = None;
        }
    }

    fn epoch_record(&self) -> ConsumerGroupRecord {
        ConsumerGroupRecord::GroupEpoch(Some((self.epoch, self.metadata_hash.unwrap_or(0))))
    }

    fn assignment_epoch_record(&self) -> ConsumerGroupRecord {
        ConsumerGroupRecord::AssignmentEpoch(Some((self.assignment_epoch, self.assigned_ms)))
    }
}
