//! Streams groups (KIP-1071), whose members run the tasks of a Kafka Streams application.
//!
//! The first member brings the application's `topology`, and the group subscribes to its topics. Once they have passed
//! the `topic_check`, the `assignor` gives each `task` to one member as active, and to others as a standby. See
//! docs/design/streams-groups.md.
//!
//! # Invariants
//! - An active task has at most one owner.
//! - The members of one process hold a task at most once, in any role.

mod assignor;
mod describe;
mod endpoints;
mod heartbeat;
mod records;
pub mod status;
pub mod task;
mod task_offsets;
mod topic_check;
mod topology;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicId;
use sakia_protocol::messages::streams_group_heartbeat::{self as wire, Endpoint, KeyValue};

use self::assignor::Worker;
use self::endpoints::EndpointEpoch;
use self::task::{Role, Task, TaskKind, TaskReplica, TaskReplicas};
use self::task_offsets::OffsetReports;
use self::topic_check::{TopicProblem, check_topics};
use self::topology::{Topology, task_count};
use super::context::GroupContext;
use super::dispatch::with_group_or_new;
use super::membership::Membership;
use super::metadata::{GroupType, TopicCatalog};
use super::modern::ModernGroup;
use super::modern::heartbeat::ClientIdentity;
use super::modern::member::{Member, MemberMetadata};
use super::modern::protocol::{GroupPolicy, GroupProtocol, MemberDetails};
use super::modern::records::ModernRecord;
use super::modern::update::{GroupUpdate, Rejection};
use super::records::GroupRecord;
use super::request::{GroupRequestBody, GroupResponse};
use crate::memory::NAME_BYTES;

pub(super) use endpoints::endpoint_bytes;
pub(super) use heartbeat::change_bytes;
pub use topology::topic_names;
pub use validation::validate_heartbeat;

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Streams;

pub(crate) type StreamsGroup = ModernGroup<Streams>;

pub type StreamsMemberMetadata = MemberMetadata<StreamsDetails>;

/// The configs that only streams groups have.
#[derive(Clone, Debug)]
pub struct StreamsConfig {
    /// How long an empty group waits for more members after the first (`streams.initial.rebalance.delay.ms`).
    pub initial_rebalance_delay: Duration,
    /// The number of standbys of each stateful task (`streams.num.standby.replicas`).
    pub standby_replicas: usize,
    /// The interval at which members report the offsets of their tasks (`streams.task.offset.interval.ms`).
    pub task_offset_interval: Duration,
    /// The lag, in offsets, up to which members regard a task as restored (`streams.acceptable.recovery.lag`).
    pub acceptable_recovery_lag: i64,
    /// The client tags that every member should have (`streams.rack.aware.assignment.tags`).
    pub rack_aware_assignment_tags: Arc<[String]>,
}

impl Default for StreamsConfig {
    fn default() -> Self {
        Self {
            initial_rebalance_delay: Duration::from_secs(3),
            standby_replicas: 0,
            task_offset_interval: Duration::from_secs(60),
            acceptable_recovery_lag: 10_000,
            rack_aware_assignment_tags: Arc::default(),
        }
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct StreamsDetails {
    /// The epoch of the topology with which the member joined.
    pub topology_epoch: i32,
    /// Identifies the instance of the application. Its members are threads that share one state directory.
    pub process_id: Arc<str>,
    /// The address at which the process serves interactive queries.
    pub endpoint: Option<Endpoint>,
    /// The `client.tag.*` configs, in the order of their keys.
    pub client_tags: Vec<KeyValue>,
}

impl MemberDetails for StreamsDetails {
    fn bytes(&self) -> usize {
        let host = self.endpoint.as_ref().map_or(0, |endpoint| endpoint.host.len());
        self.process_id.len() + host + pairs_bytes(&self.client_tags)
    }
}

/// Estimates the memory for client tags or topic configs.
fn pairs_bytes(pairs: &[KeyValue]) -> usize {
    pairs.iter().map(|pair| NAME_BYTES + pair.key.len() + pair.value.len()).sum()
}

/// What a member takes by owning a task.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Claim {
    /// The right to process the task's input.
    Active(Task),
    /// The task's state directory in the process with the given ID.
    Process(Task, Arc<str>),
}

/// What a streams group has besides its epochs and members. Only the topology is stored.
#[derive(Clone, Debug, Default)]
pub struct StreamsGroupState {
    /// This is `None` only before the first member has joined, or if the record was lost.
    topology: Option<Topology>,
    /// Why the topology's topics cannot be used, as of the last refresh.
    problem: Option<TopicProblem>,
    /// The hash of the subscribed topics for which `problem` was computed.
    checked_hash: Option<i64>,
    standby_replicas: usize,
    /// The version of the metadata from which `standby_replicas` was read.
    config_version: Option<i64>,
    /// The end of the initial rebalance delay.
    delayed_until: Duration,
    /// The first member that asked all members to shut down. The request stands until the group is empty.
    shutdown_requester: Option<String>,
    offset_reports: OffsetReports,
    endpoint_epoch: EndpointEpoch,
}

impl GroupProtocol for Streams {
    const TYPE: GroupType = GroupType::Streams;

    type Item = TaskReplica;
    type Claim = Claim;
    type Details = StreamsDetails;
    type State = StreamsGroupState;
    type Stored = wire::Topology;

    fn claims(replica: &TaskReplica, details: &StreamsDetails) -> impl Iterator<Item = Claim> {
        let active = (replica.role == Role::Active).then(|| Claim::Active(replica.task.clone()));
        active.into_iter().chain([Claim::Process(replica.task.clone(), details.process_id.clone())])
    }

    fn standby_of(replica: &TaskReplica) -> Option<TaskReplica> {
        (replica.role == Role::Active).then(|| TaskReplica { role: Role::Standby, task: replica.task.clone() })
    }

    fn topic_of(_: &TaskReplica) -> Option<TopicId> {
        None
    }

    fn group_record(group_id: String, record: ModernRecord<Self>) -> GroupRecord {
        GroupRecord::Streams { group_id, record }
    }
}

impl GroupPolicy for Streams {
    fn needs_assignment(
        _: &StreamsGroup,
        member: &Member<Self>,
        new: &StreamsMemberMetadata,
        _: &GroupUpdate<'_>,
    ) -> bool {
        let old = &member.metadata;
        let is_new_member = *old == StreamsMemberMetadata::default();
        is_new_member
            || old.rack_id != new.rack_id
            || old.details.topology_epoch != new.details.topology_epoch
            || old.details.process_id != new.details.process_id
            || old.details.client_tags != new.details.client_tags
    }

    fn target_size(group: &StreamsGroup) -> usize {
        let processes: BTreeSet<_> = group.members.values().map(|it| &it.metadata.details.process_id).collect();
        let standbys = group.state.standby_replicas.min(processes.len().saturating_sub(1));
        let tasks = group.tasks();
        tasks.len() + standbys * tasks.values().filter(|kind| **kind == TaskKind::Stateful).count()
    }

    fn assign(group: &StreamsGroup, update: &GroupUpdate<'_>) -> Option<Vec<TaskReplicas>> {
        if update.clock.now < group.state.delayed_until {
            return None;
        }
        let workers = group.members.iter().map(|(member_id, member)| Worker {
            process_id: &member.metadata.details.process_id,
            previous: &member.target,
            offsets: &group.state.offset_reports.of(member_id).offsets.by_task,
        });
        Some(assignor::assign(&workers.collect::<Vec<_>>(), group.tasks(), group.state.standby_replicas))
    }

    /// Each task must be active in one target, and no two targets may claim the same.
    fn is_target_valid(group: &StreamsGroup) -> bool {
        let tasks = group.tasks();
        let mut claims = BTreeSet::new();
        let is_assignable = group.members.values().all(|member| {
            member.target.iter().all(|replica| {
                tasks.contains_key(&replica.task)
                    && Self::claims(replica, &member.metadata.details).all(|claim| claims.insert(claim))
            })
        });
        let active = claims.iter().filter(|claim| matches!(claim, Claim::Active(_))).count();
        group.is_empty() || (is_assignable && active == tasks.len())
    }

    fn item_of(group: &StreamsGroup, topic: &str, partition: i32, _: &TopicCatalog) -> Option<TaskReplica> {
        let subtopology = group.state.topology.as_ref()?.reader_of(topic)?.subtopology_id.as_str().into();
        Some(TaskReplica { role: Role::Active, task: Task { subtopology, partition } })
    }

    fn refresh(group: &mut StreamsGroup, update: &mut GroupUpdate<'_>) {
        let source = update.topics.source();
        group.state.standby_replicas = source.streams_config(&update.group_id).standby_replicas;
        group.state.config_version = Some(source.version());
        let hash = Some(group.subscriptions.hash());
        if let Some(topology) = &group.state.topology
            && group.state.checked_hash != hash
        {
            let problem = check_topics(topology, |topic| group.partition_count(topic)).err();
            group.state.problem = problem;
            group.state.checked_hash = hash;
        }
        group.state.offset_reports.retain_members(&group.members);
        if group.is_empty() {
            group.state.shutdown_requester = None;
        }
    }

    /// While the topics have a problem, each response copies the definitions of the missing ones.
    fn is_current(state: &StreamsGroupState, topics: &TopicCatalog) -> bool {
        state.problem.is_none() && state.config_version == Some(topics.source().version())
    }

    fn input_hash(state: &StreamsGroupState) -> i64 {
        i64::try_from(state.standby_replicas).unwrap_or(i64::MAX)
    }

    fn is_ready(state: &StreamsGroupState) -> bool {
        state.topology.is_some() && state.problem.is_none()
    }

    fn state_bytes(state: &StreamsGroupState) -> usize {
        state.topology.as_ref().map_or(0, Topology::bytes) + state.offset_reports.bytes()
    }

    /// The log may have a topology that [`Self::restore`] could not use, and a needless tombstone does no harm.
    fn has_stored_state(_: &StreamsGroupState) -> bool {
        true
    }

    /// An invalid topology counts as lost, so the next member that joins replaces it.
    fn restore(group: &mut StreamsGroup, definition: wire::Topology, topics: &TopicCatalog) {
        let Ok(topology) = Topology::new(definition) else { return };
        group.state.problem = check_topics(&topology, |name| topics.source().topic(name).map(|it| it.partitions)).err();
        group.set_topology(topology, topics);
    }
}

impl StreamsGroup {
    fn set_topology(&mut self, topology: Topology, topics: &TopicCatalog) {
        assert!(self.state.topology.is_none(), "the topology of a group never changes");
        self.subscriptions.add_names(&topology.required_topics(), topics);
        self.state.topology = Some(topology);
    }

    /// Returns the topology if all of its topics exist and fit together.
    fn ready_topology(&self) -> Option<&Topology> {
        self.state.topology.as_ref().filter(|_| self.state.problem.is_none())
    }

    /// Returns the number of partitions that a topic of the topology had at the last refresh, if it existed.
    fn partition_count(&self, topic: &str) -> Option<i32> {
        self.subscriptions.topics().get(topic).map(|topic| topic.partitions)
    }

    /// Returns the tasks to assign. A group that is not ready has none.
    fn tasks(&self) -> BTreeMap<Task, TaskKind> {
        let mut tasks = BTreeMap::new();
        for subtopology in self.ready_topology().into_iter().flat_map(Topology::subtopologies) {
            let id: Arc<str> = subtopology.subtopology_id.as_str().into();
            let is_stateful = !subtopology.state_changelog_topics.is_empty();
            let kind = if is_stateful { TaskKind::Stateful } else { TaskKind::Stateless };
            let partitions = 0..task_count(subtopology, |topic| self.partition_count(topic));
            tasks.extend(partitions.map(|partition| (Task { subtopology: id.clone(), partition }, kind)));
        }
        tasks
    }
}

/// Handles a request for a streams group.
pub(super) fn handle(
    membership: &mut Membership,
    body: GroupRequestBody,
    client: ClientIdentity,
    update: &mut GroupUpdate<'_>,
    context: &mut GroupContext<'_>,
) -> Result<GroupResponse, Rejection> {
    with_group_or_new(membership, update, context, |group: &mut StreamsGroup, update| match body {
        GroupRequestBody::StreamsHeartbeat { version, request } => {
            heartbeat::handle(group, version, *request, client, update)
        }
        GroupRequestBody::StreamsDescribe { .. } => {
            Ok(GroupResponse::StreamsDescribe(Box::new(describe::describe(group, &update.group_id))))
        }
        other => Ok(other.error_response(ErrorCode::InvalidRequest)),
    })
}
