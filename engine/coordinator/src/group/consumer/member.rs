//! A member of a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::join_group::JoinGroupRequestProtocol;

use super::records::ConsumerGroupRecord;
use crate::group::classic::member::join_bytes;
use crate::memory::names_bytes;
use crate::state_machine::millis;

pub type Partitions = BTreeSet<TopicIdPartition>;

/// Partitions, each with the member epoch in which it was assigned to its owner (KIP-1251).
pub type AssignedPartitions = BTreeMap<TopicIdPartition, i32>;

/// The properties and the subscription that a member has sent to the coordinator.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ConsumerMemberMetadata {
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// The `client.rack` of the member.
    pub rack_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub topics: BTreeSet<String>,
    /// The regular expression that the member subscribes to, or an empty string.
    pub regex: String,
    /// The time that the member has to revoke partitions or, if it is a classic member, to rejoin.
    pub rebalance_timeout_ms: i32,
    pub assignor: Option<String>,
    /// Set if the member uses `JoinGroup`, `SyncGroup` and `Heartbeat`.
    pub classic: Option<ClassicMetadata>,
}

impl ConsumerMemberMetadata {
    /// Estimates the memory for the metadata, which is zero for the default.
    pub(super) fn bytes(&self) -> usize {
        let ids = [&self.instance_id, &self.rack_id].into_iter().flatten().chain([&self.client_id, &self.regex]);
        let protocols = self.classic.as_ref().map_or(0, |classic| join_bytes("", None, &classic.protocols));
        ids.map(String::len).sum::<usize>() + names_bytes(&self.topics) + protocols
    }

    pub(super) fn rebalance_timeout(&self) -> Duration {
        millis(self.rebalance_timeout_ms)
    }
}

/// The part of a classic member's `JoinGroup` request that the group needs to become a classic group again.
#[derive(Clone, PartialEq, Debug)]
pub struct ClassicMetadata {
    /// The session timeout, which a classic member chooses itself.
    pub session_timeout: Duration,
    /// The member's protocols in the order of its preference. There is at least one.
    pub protocols: Vec<JoinGroupRequestProtocol>,
}

/// The progress of a member towards its target assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MemberState {
    /// The member has its whole target for its epoch.
    #[default]
    Stable,
    /// The member must revoke partitions before it enters the next epoch.
    UnrevokedPartitions,
    /// The member waits for other members to release partitions of its target.
    UnreleasedPartitions,
}

/// The epoch of a member and the partitions that it owns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CurrentAssignment {
    /// The member epoch. It is -2 for a static member that has left and is expected back.
    pub epoch: i32,
    /// The epoch before the latest change, which the member still has if the response was lost.
    pub previous_epoch: i32,
    pub state: MemberState,
    /// The partitions that the member may consume.
    pub assigned: AssignedPartitions,
    /// The partitions that the member must revoke and may still be consuming.
    pub revoking: AssignedPartitions,
}

impl CurrentAssignment {
    pub(super) fn is_reconciled_to(&self, assignment_epoch: i32) -> bool {
        self.state == MemberState::Stable && self.epoch == assignment_epoch
    }

    /// Returns the partitions that no other member may be given.
    pub(super) fn owned(&self) -> impl Iterator<Item = &TopicIdPartition> {
        self.assigned.keys().chain(self.revoking.keys())
    }

    /// Returns the epoch since which the member has owned the partition.
    pub(super) fn assignment_epoch(&self, partition: &TopicIdPartition) -> Option<i32> {
        self.assigned.get(partition).or_else(|| self.revoking.get(partition)).copied()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct ConsumerMember {
    pub(super) metadata: ConsumerMemberMetadata,
    pub(super) current: CurrentAssignment,
    pub(super) target: Partitions,
    pub(super) session_deadline: Duration,
    /// The time by which the member must have revoked its partitions or, if it is a classic member, have rejoined.
    pub(super) rebalance_deadline: Option<Duration>,
    /// The time by which a classic member must have sent `SyncGroup`.
    pub(super) sync_deadline: Option<Duration>,
}

impl ConsumerMember {
    pub(super) fn is_classic(&self) -> bool {
        self.metadata.classic.is_some()
    }

    /// Renews the session. A classic member has its own timeout instead of the group's.
    pub(super) fn renew_session(&mut self, now: Duration, group_timeout: Duration) {
        let timeout = self.metadata.classic.as_ref().map_or(group_timeout, |classic| classic.session_timeout);
        self.session_deadline = now + timeout;
    }

    /// Gives a loaded member a full session timeout and, if it must revoke partitions, a full rebalance timeout.
    pub(super) fn restart_timeouts(&mut self, now: Duration, group_timeout: Duration) {
        self.renew_session(now, group_timeout);
        self.rebalance_deadline = (!self.current.revoking.is_empty()).then(|| now + self.metadata.rebalance_timeout());
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.rebalance_deadline.into_iter().chain(self.sync_deadline).fold(self.session_deadline, Duration::min)
    }

    /// Returns the error for an offset request with another epoch, in terms that the member's protocol has.
    pub(super) fn stale_epoch_error(&self) -> ErrorCode {
        if self.is_classic() { ErrorCode::IllegalGeneration } else { ErrorCode::StaleMemberEpoch }
    }

    pub(super) fn records(&self, member_id: &str) -> [ConsumerGroupRecord; 3] {
        [
            ConsumerGroupRecord::Member { member_id: member_id.to_owned(), metadata: Some(self.metadata.clone()) },
            ConsumerGroupRecord::Target { member_id: member_id.to_owned(), partitions: Some(self.target.clone()) },
            ConsumerGroupRecord::Current { member_id: member_id.to_owned(), assignment: Some(self.current.clone()) },
        ]
    }
}

/// Groups sorted partitions by topic, which is how responses and records list them.
pub(super) fn by_topic<'a>(partitions: impl IntoIterator<Item = &'a TopicIdPartition>) -> Vec<(TopicId, Vec<i32>)> {
    let mut topics: Vec<(TopicId, Vec<i32>)> = Vec::new();
    for key in partitions {
        match topics.last_mut() {
            Some((topic_id, indexes)) if *topic_id == key.topic_id => indexes.push(key.partition.get()),
            _ => topics.push((key.topic_id, vec![key.partition.get()])),
        }
    }
    topics
}

/// Returns the partitions of a topic that have the given indexes. Negative indexes are skipped.
pub(super) fn of_topic(
    topic_id: TopicId,
    indexes: impl IntoIterator<Item = i32>,
) -> impl Iterator<Item = TopicIdPartition> {
    let indexes = indexes.into_iter().filter_map(PartitionIndex::from_wire);
    indexes.map(move |partition| TopicIdPartition { topic_id, partition })
}
