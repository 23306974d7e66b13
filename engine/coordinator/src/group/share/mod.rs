//! The membership of share groups (KIP-932), whose members read the same partitions and lock single records.
//!
//! A member takes its target at once, because it has nothing to revoke. A partition is assigned only after the share
//! coordinator has initialized its state, which `directory` keeps track of. The records themselves are handed out by
//! the partitions' leaders, in [`crate::share`]. See docs/design/share-groups.md.

mod admin;
mod assignor;
mod directory;
mod heartbeat;
mod records;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::Hasher;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, TopicIdPartition};
use siphasher::sip::SipHasher13;

use self::admin::PendingChange;
use self::assignor::{Pool, Subscriber};
use super::context::GroupContext;
use super::dispatch::with_group_or_new;
use super::membership::Membership;
use super::metadata::{GroupType, TopicCatalog};
use super::modern::ModernGroup;
use super::modern::heartbeat::ClientIdentity;
use super::modern::member::{Member, MemberMetadata};
use super::modern::partitions::Partitions;
use super::modern::protocol::{GroupPolicy, GroupProtocol};
use super::modern::records::ModernRecord;
use super::modern::update::{GroupUpdate, Rejection};
use super::records::GroupRecord;
use super::request::{GroupRequestBody, GroupResponse};
use crate::Ticket;

pub use admin::{StateChange, finish_state_change};
pub use directory::{StateDirectory, TopicState};
pub use heartbeat::validate_heartbeat;

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Share;

pub(crate) type ShareGroup = ModernGroup<Share>;

/// Returns the records that restore a group without members. `epoch` is the state epoch of its share-partitions.
pub fn restored_group(group_id: &str, epoch: i32, directory: StateDirectory) -> [GroupRecord; 2] {
    let records = [ModernRecord::GroupEpoch(Some((epoch, 0))), ModernRecord::State(Some(directory))];
    records.map(|record| Share::group_record(group_id.to_owned(), record))
}

/// What a share group has besides its epochs and members.
#[derive(Clone, Debug, Default)]
pub struct ShareGroupState {
    pub(super) directory: StateDirectory,
    /// The group has at most one change in progress at the share coordinators, so that no two can overtake each other.
    pending: Option<PendingChange>,
    /// The hash of the partitions that can be assigned, and of their leaders' racks if any member has a rack.
    hash: i64,
    /// What `hash` was computed from, or `None` if the directory has changed since.
    hashed: Option<HashedInputs>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct HashedInputs {
    metadata_version: i64,
    subscription_hash: i64,
    has_racks: bool,
}

impl GroupProtocol for Share {
    const TYPE: GroupType = GroupType::Share;

    type Item = TopicIdPartition;
    type Claim = Infallible;
    type Details = ();
    type State = ShareGroupState;
    type Stored = StateDirectory;

    fn claims(_: &TopicIdPartition, (): &()) -> impl Iterator<Item = Infallible> {
        std::iter::empty()
    }

    fn topic_of(partition: &TopicIdPartition) -> Option<TopicId> {
        Some(partition.topic_id)
    }

    fn group_record(group_id: String, record: ModernRecord<Self>) -> GroupRecord {
        GroupRecord::Share { group_id, record }
    }
}

impl GroupPolicy for Share {
    fn needs_assignment(_: &ShareGroup, member: &Member<Self>, new: &MemberMetadata<()>, _: &GroupUpdate<'_>) -> bool {
        member.metadata.rack_id != new.rack_id
    }

    fn target_size(group: &ShareGroup) -> usize {
        pools(group).iter().map(Pool::size).sum()
    }

    fn assign(group: &ShareGroup, update: &GroupUpdate<'_>) -> Option<Vec<Partitions>> {
        let members = group.members.values();
        let members = members.map(|it| Subscriber { rack: it.metadata.rack_id.as_deref(), previous: &it.target });
        let leader_rack = |partition: &_| update.topics.source().leader_rack(partition);
        Some(assignor::assign(&members.collect::<Vec<_>>(), &pools(group), leader_rack))
    }

    /// Each partition that can be assigned must be in the target of a subscriber, and each subscriber must have one.
    fn is_target_valid(group: &ShareGroup) -> bool {
        let targets: Vec<&Partitions> = group.members.values().map(|member| &member.target).collect();
        let assigned: Partitions = targets.iter().copied().flatten().copied().collect();
        pools(group).iter().all(|pool| {
            pool.partitions.iter().all(|partition| assigned.contains(partition))
                && pool.members.iter().all(|member| !targets[*member].is_empty())
        })
    }

    fn item_of(_: &ShareGroup, _: &str, _: i32, _: &TopicCatalog) -> Option<TopicIdPartition> {
        None
    }

    fn refresh(group: &mut ShareGroup, update: &mut GroupUpdate<'_>) {
        let source = update.topics.source();
        let has_racks = group.members.values().any(|member| member.metadata.rack_id.is_some());
        let inputs = HashedInputs {
            metadata_version: source.version(),
            subscription_hash: group.subscriptions.hash(),
            has_racks,
        };
        if group.state.hashed == Some(inputs) {
            return;
        }
        let is_complete = admin::initialize_subscribed(group, update).is_ok();
        let mut hasher = SipHasher13::new();
        for partition in group.subscriptions.topics().values().flat_map(|it| group.state.directory.initialized(it.id)) {
            hasher.write(partition.topic_id.as_bytes());
            hasher.write(&partition.partition.get().to_be_bytes());
            if has_racks {
                hasher.write(source.leader_rack(&partition).unwrap_or_default().as_bytes());
            }
        }
        group.state.hash = hasher.finish().cast_signed();
        group.state.hashed = is_complete.then_some(inputs);
    }

    fn is_current(state: &ShareGroupState, topics: &TopicCatalog) -> bool {
        state.hashed.is_some_and(|inputs| inputs.metadata_version == topics.source().version())
    }

    fn input_hash(state: &ShareGroupState) -> i64 {
        state.hash
    }

    fn state_bytes(state: &ShareGroupState) -> usize {
        state.directory.bytes() + state.pending.as_ref().map_or(0, PendingChange::bytes)
    }

    fn has_stored_state(state: &ShareGroupState) -> bool {
        !state.directory.0.is_empty()
    }

    fn restore(group: &mut ShareGroup, directory: StateDirectory, _: &TopicCatalog) {
        group.state.directory = directory;
    }
}

/// Collects the initialized partitions of the topics that have the same subscribers.
fn pools(group: &ShareGroup) -> Vec<Pool> {
    let mut subscribers: BTreeMap<TopicId, Vec<usize>> = BTreeMap::new();
    for (position, member) in group.members.values().enumerate() {
        for topic in group.subscriptions.topics_of(&member.metadata) {
            subscribers.entry(topic.id).or_default().push(position);
        }
    }
    let mut pools: BTreeMap<Vec<usize>, Vec<TopicIdPartition>> = BTreeMap::new();
    for (topic_id, members) in subscribers {
        pools.entry(members).or_default().extend(group.state.directory.initialized(topic_id));
    }
    let pools = pools.into_iter().filter(|(_, partitions)| !partitions.is_empty());
    pools.map(|(members, partitions)| Pool { members, partitions }).collect()
}

/// Handles a request for a share group. Returns `None` if the response waits for the share coordinators.
pub(super) fn handle(
    membership: &mut Membership,
    ticket: Ticket,
    body: GroupRequestBody,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> Result<Option<GroupResponse>, Rejection> {
    with_group_or_new(membership, update, context, |group: &mut ShareGroup, update| match body {
        GroupRequestBody::ShareHeartbeat(request) => {
            heartbeat::handle(group, request, client, update).map(GroupResponse::ShareHeartbeat).map(Some)
        }
        GroupRequestBody::ShareDescribe { .. } => {
            Ok(Some(GroupResponse::ShareDescribe(admin::describe(group, update))))
        }
        GroupRequestBody::ShareTopics { .. } => Ok(Some(GroupResponse::ShareTopics(Ok(group.state.directory.clone())))),
        GroupRequestBody::AlterShareOffsets(request) => admin::alter_offsets(group, ticket, request, update),
        GroupRequestBody::DeleteShareOffsets(request) => admin::delete_offsets(group, ticket, request, update),
        body @ GroupRequestBody::Delete { .. } => admin::delete_group(group, ticket, body, update),
        other => Ok(Some(other.error_response(ErrorCode::InvalidRequest))),
    })
}
