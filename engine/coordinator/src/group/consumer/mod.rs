//! Consumer groups (KIP-848), in which every subscribed partition has one owner. They may also have members of the
//! classic protocol. See docs/design/consumer-groups.md.

pub mod assignor;
mod classic_members;
mod classic_protocol;
mod describe;
mod heartbeat;
pub(super) mod migration;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{TopicId, TopicIdPartition};
use sakia_protocol::messages::heartbeat::HeartbeatResponse;
use sakia_protocol::messages::join_group::JoinGroupRequestProtocol;

use self::assignor::{Assignor, Subscriber};
use super::classic::member::join_bytes;
use super::classic::sync_error_response;
use super::context::GroupContext;
use super::membership::{Membership, MembershipVariant};
use super::metadata::{GroupType, TopicCatalog};
use super::modern::ModernGroup;
use super::modern::heartbeat::{ClientIdentity, JOIN_EPOCH};
use super::modern::member::{Member, MemberMetadata};
use super::modern::partitions::Partitions;
use super::modern::protocol::{GroupPolicy, GroupProtocol, MemberDetails};
use super::modern::records::ModernRecord;
use super::modern::update::{GroupUpdate, Rejection};
use super::records::GroupRecord;
use super::request::{GroupRequestBody, GroupResponse, join_error_response};

pub(super) use heartbeat::check_assignor;
pub use heartbeat::validate_heartbeat;

/// The protocol type of consumers, also in classic groups.
pub(super) const CONSUMER: &str = GroupType::Consumer.name();

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Consumer;

pub(crate) type ConsumerGroup = ModernGroup<Consumer>;

type ConsumerMember = Member<Consumer>;

pub type ConsumerMemberMetadata = MemberMetadata<ConsumerDetails>;

/// The broker's configs that only consumer groups have.
#[derive(Clone, Debug)]
pub struct ConsumerConfig {
    /// The assignors that members may ask for. The first is the default (`group.consumer.assignors`).
    pub assignors: Arc<[Assignor]>,
    /// Whether a classic group with members may become a consumer group (`group.consumer.migration.policy`).
    pub allows_upgrade: bool,
    /// Whether a consumer group with members may become a classic group (`group.consumer.migration.policy`).
    pub allows_downgrade: bool,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct ConsumerDetails {
    /// The assignor that the member votes for.
    pub assignor: Option<String>,
    /// Set if the member uses `JoinGroup`, `SyncGroup` and `Heartbeat`.
    pub classic: Option<ClassicMetadata>,
}

/// The part of a classic member's `JoinGroup` request that the group needs to become a classic group again.
#[derive(Clone, PartialEq, Debug)]
pub struct ClassicMetadata {
    /// The session timeout, which a classic member chooses itself.
    pub session_timeout: Duration,
    /// The member's protocols in the order of its preference. There is at least one.
    pub protocols: Vec<JoinGroupRequestProtocol>,
}

impl MemberDetails for ConsumerDetails {
    fn bytes(&self) -> usize {
        self.classic.as_ref().map_or(0, |classic| join_bytes("", None, &classic.protocols))
    }

    fn classic_session_timeout(&self) -> Option<Duration> {
        self.classic.as_ref().map(|classic| classic.session_timeout)
    }
}

impl GroupProtocol for Consumer {
    const TYPE: GroupType = GroupType::Consumer;

    type Item = TopicIdPartition;
    type Claim = TopicIdPartition;
    type Details = ConsumerDetails;
    type State = ();
    type Stored = Infallible;

    fn claims(partition: &TopicIdPartition, _: &ConsumerDetails) -> impl Iterator<Item = TopicIdPartition> {
        std::iter::once(*partition)
    }

    fn topic_of(partition: &TopicIdPartition) -> Option<TopicId> {
        Some(partition.topic_id)
    }

    fn group_record(group_id: String, record: ModernRecord<Self>) -> GroupRecord {
        GroupRecord::Consumer { group_id, record }
    }
}

impl GroupPolicy for Consumer {
    /// A member's vote needs a new assignment if it changes the group's assignor.
    fn needs_assignment(
        group: &ConsumerGroup,
        member: &ConsumerMember,
        metadata: &ConsumerMemberMetadata,
        update: &GroupUpdate<'_>,
    ) -> bool {
        if metadata.details.assignor == member.metadata.details.assignor {
            return false;
        }
        let votes =
            group.members.values().map(|voter| if std::ptr::eq(voter, member) { metadata } else { &voter.metadata });
        elect_assignor(votes, update) != group.assignor(update)
    }

    fn target_size(group: &ConsumerGroup) -> usize {
        group.subscriptions.partition_count()
    }

    fn assign(group: &ConsumerGroup, update: &GroupUpdate<'_>) -> Option<Vec<Partitions>> {
        let subscribers = group.members.iter().map(|(member_id, member)| Subscriber {
            member_id,
            instance_id: member.metadata.instance_id.as_deref(),
            topics: group.subscriptions.topics_of(&member.metadata),
            previous: &member.target,
        });
        Some(group.assignor(update).assign(&subscribers.collect::<Vec<_>>()))
    }

    /// Each subscribed partition must be in the target of exactly one of its subscribers.
    fn is_target_valid(group: &ConsumerGroup) -> bool {
        let mut assigned = BTreeSet::new();
        let is_assignable = group.members.values().all(|member| {
            let topics = group.subscriptions.topics_of(&member.metadata);
            let counts: BTreeMap<_, _> = topics.iter().map(|topic| (topic.id, topic.partitions)).collect();
            member.target.iter().all(|key| {
                counts.get(&key.topic_id).is_some_and(|count| key.partition.get() < *count) && assigned.insert(*key)
            })
        });
        is_assignable && assigned.len() == group.subscriptions.partition_count()
    }

    fn item_of(_: &ConsumerGroup, topic: &str, index: i32, topics: &TopicCatalog) -> Option<TopicIdPartition> {
        topics.partition(topic, index)
    }
}

impl ConsumerGroup {
    fn assignor(&self, update: &GroupUpdate<'_>) -> Assignor {
        elect_assignor(self.members.values().map(|member| &member.metadata), update)
    }
}

/// Returns the assignor that most members ask for. Ties are broken by the order of `group.consumer.assignors`.
fn elect_assignor<'a>(
    members: impl Iterator<Item = &'a ConsumerMemberMetadata> + Clone,
    update: &GroupUpdate<'_>,
) -> Assignor {
    let votes = |assignor: &Assignor| {
        members.clone().filter(|member| member.details.assignor.as_deref() == Some(assignor.name())).count()
    };
    let assignors = update.topics.source().consumer_config().assignors;
    assignors.iter().copied().rev().max_by_key(votes).unwrap_or(Assignor::Uniform)
}

/// Handles a request of the consumer protocol, or one of the classic protocol for a consumer group.
pub(super) fn handle(
    membership: &mut Membership,
    body: GroupRequestBody,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> Result<GroupResponse, Rejection> {
    if let GroupRequestBody::ConsumerHeartbeat(mut request) = body {
        // In version 0, the coordinator chooses the ID of a new member.
        if request.member_id.is_empty() && request.member_epoch == JOIN_EPOCH {
            request.member_id = context.member_uuid.to_string();
        }
        return heartbeat::handle(membership, request, client, update, context).map(GroupResponse::ConsumerHeartbeat);
    }
    let group = Consumer::expect(membership);
    Ok(match body {
        GroupRequestBody::ConsumerDescribe { .. } => GroupResponse::ConsumerDescribe(describe::describe(group, update)),
        GroupRequestBody::Join { version, request } => {
            let result = if group.is_empty() {
                Err(ErrorCode::UnknownMemberId)
            } else {
                group.classic_join(version, request, client, context.member_uuid, update)
            };
            GroupResponse::Join(result.unwrap_or_else(|error| join_error_response(version, String::new(), error)))
        }
        GroupRequestBody::Sync(request) => {
            group.classic_sync(request, update).map_or_else(sync_error_response, GroupResponse::Sync)
        }
        GroupRequestBody::Heartbeat(request) => {
            let error_code = group.classic_heartbeat(&request, update).err().unwrap_or(ErrorCode::None).code();
            GroupResponse::Heartbeat(HeartbeatResponse { error_code, ..Default::default() })
        }
        GroupRequestBody::Leave { version, request } => {
            GroupResponse::Leave(group.classic_leave(version, request, update))
        }
        other => other.error_response(ErrorCode::InvalidRequest),
    })
}
