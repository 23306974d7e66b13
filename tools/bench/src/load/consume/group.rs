//! Follows the coordinator of a consumer's group. In a classic group, it joins, heartbeats, commits offsets and leaves.
//!
//! The workload decides where consumers start, so offsets that the group has committed earlier are ignored.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use glommio::timer::sleep;
use sakia_client::{BrokerAddress, PartitionOffsets, commit_request};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::WireError;
use sakia_protocol::messages::find_coordinator::FindCoordinatorRequest;
use sakia_protocol::messages::heartbeat::HeartbeatRequest;
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponseMember};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};

use super::{Consumer, RETRY_BACKOFF, assignor, share_group};
use crate::error::BenchError;
use crate::load::connection::{Connection, REQUEST_TIMEOUT};
use crate::load::context::Phase;
use crate::load::lock;

/// The session and rebalance timeout. It is short, because the members of a killed run delay the next one this long.
const SESSION_TIMEOUT_MS: i32 = 10_000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// `auto.commit.interval.ms`.
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of requests that do not wait for a rebalance.
pub(super) const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(10);
const PROTOCOL_TYPE: &str = "consumer";
const ASSIGNOR: &str = "range";

#[derive(Debug, thiserror::Error)]
pub(super) enum GroupError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("{0}")]
    Rejected(ErrorCode),
    #[error("malformed subscription or assignment: {0}")]
    Protocol(#[from] WireError),
}

pub(super) fn check(code: i16) -> Result<(), GroupError> {
    match ErrorCode::from_wire(code) {
        ErrorCode::None => Ok(()),
        code => Err(GroupError::Rejected(code)),
    }
}

pub(in crate::load) struct GroupMember {
    consumer: Rc<Consumer>,
    group_id: String,
    member_id: String,
    /// `None` while the member has to join. A member of a share group has its member epoch here.
    generation: Option<i32>,
}

impl GroupMember {
    /// Returns `None` if the consumer does not belong to a group.
    pub(in crate::load) fn new(consumer: &Rc<Consumer>) -> Option<Self> {
        let group_id = consumer.spec().group.clone()?;
        Some(Self { consumer: Rc::clone(consumer), group_id, member_id: String::new(), generation: None })
    }

    /// Stays in the group until the load stops. The consumer keeps fetching while the coordinator is unavailable.
    pub(in crate::load) async fn run(mut self) -> Result<(), BenchError> {
        let mut attempt = self.consumer.index;
        while !self.is_stopping() {
            let code = match self.follow_coordinator(attempt).await {
                Ok(()) => break,
                Err(GroupError::Connection(error)) if error.kind() != io::ErrorKind::Unsupported => {
                    ErrorCode::NetworkException
                }
                Err(GroupError::Rejected(code)) if code.is_retriable() => code,
                Err(error @ GroupError::Rejected(ErrorCode::GroupMaxSizeReached)) => {
                    let context =
                        "--consumers exceeds the brokers' group.max.size, or group.share.max.size for --queue";
                    return Err(BenchError::with_context(context, error));
                }
                Err(error) => return Err(BenchError::with_context(format!("group {}", self.group_id), error)),
            };
            self.consumer.worker.thread.stats().count_error(code);
            attempt += 1;
            sleep(RETRY_BACKOFF).await;
        }
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        self.consumer.worker.load.control.phase() == Phase::Stopping
    }

    async fn follow_coordinator(&mut self, attempt: usize) -> Result<(), GroupError> {
        let connector = self.consumer.worker.load.connector.clone();
        let coordinator = &mut Connection::open(connector, self.find_coordinator(attempt).await?).await?;
        if self.consumer.spec().queue.is_some() {
            return share_group::participate(&self.consumer, coordinator, self.generation.get_or_insert(0)).await;
        }
        while !self.is_stopping() {
            match self.participate(coordinator).await {
                Ok(()) => {}
                Err(GroupError::Rejected(ErrorCode::UnknownMemberId)) => {
                    self.member_id.clear();
                    self.set_assignment(None, Vec::new());
                }
                Err(GroupError::Rejected(
                    ErrorCode::MemberIdRequired | ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration,
                )) => self.set_assignment(None, Vec::new()),
                Err(error) => return Err(error),
            }
        }
        let members = vec![MemberIdentity { member_id: self.member_id.clone(), ..Default::default() }];
        let request = LeaveGroupRequest { group_id: self.group_id.clone(), member_id: self.member_id.clone(), members };
        coordinator.call(&request, COORDINATOR_TIMEOUT).await?;
        Ok(())
    }

    async fn find_coordinator(&self, attempt: usize) -> Result<BrokerAddress, GroupError> {
        let load = &*self.consumer.worker.load;
        let mut connection = Connection::open(load.connector.clone(), load.cluster.candidate(attempt)).await?;
        let request = FindCoordinatorRequest::for_group(&self.group_id);
        let found = connection.call(&request, COORDINATOR_TIMEOUT).await?.into_coordinator();
        check(found.error_code)?;
        Ok(BrokerAddress::advertised(found.node_id, &found.host, found.port).map_err(io::Error::other)?)
    }

    /// Joins if necessary, and then heartbeats and commits until the load stops or the coordinator returns an error.
    async fn participate(&mut self, coordinator: &mut Connection) -> Result<(), GroupError> {
        let generation_id = match self.generation {
            Some(generation) => generation,
            None => self.join(coordinator).await?,
        };
        let load = &*self.consumer.worker.load;
        let group_id = self.group_id.clone();
        let member_id = self.member_id.clone();
        let heartbeat = HeartbeatRequest { group_id, generation_id, member_id, group_instance_id: None };
        let mut heartbeat_at = load.clock.now();
        let mut commit_at = load.clock.now() + COMMIT_INTERVAL;
        while !self.is_stopping() {
            let now = load.clock.now();
            if now >= heartbeat_at {
                check(coordinator.call(&heartbeat, COORDINATOR_TIMEOUT).await?.error_code)?;
                // The start waits for the last rebalance, which a member detects only with a heartbeat.
                let is_starting = load.control.phase() == Phase::Connecting;
                heartbeat_at = now + if is_starting { RETRY_BACKOFF } else { HEARTBEAT_INTERVAL };
            }
            if now >= commit_at {
                self.commit(coordinator, generation_id).await?;
                commit_at = now + COMMIT_INTERVAL;
            }
            sleep(load.control.poll_interval()).await;
        }
        self.commit(coordinator, generation_id).await
    }

    /// Takes part in a rebalance, and returns the new generation.
    async fn join(&mut self, coordinator: &mut Connection) -> Result<i32, GroupError> {
        let consumer = Rc::clone(&self.consumer);
        let table = &consumer.worker.load.partitions;
        let metadata = assignor::encode_subscription(&table.topic_names())?;
        let request = JoinGroupRequest {
            group_id: self.group_id.clone(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: SESSION_TIMEOUT_MS,
            member_id: self.member_id.clone(),
            protocol_type: PROTOCOL_TYPE.to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: ASSIGNOR.to_owned(), metadata }],
            ..Default::default()
        };
        let joined = coordinator.call(&request, REQUEST_TIMEOUT).await?;
        if matches!(ErrorCode::from_wire(joined.error_code), ErrorCode::None | ErrorCode::MemberIdRequired) {
            self.member_id = joined.member_id;
        }
        check(joined.error_code)?;
        let request = SyncGroupRequest {
            group_id: self.group_id.clone(),
            generation_id: joined.generation_id,
            member_id: self.member_id.clone(),
            group_instance_id: None,
            protocol_type: Some(PROTOCOL_TYPE.to_owned()),
            protocol_name: Some(ASSIGNOR.to_owned()),
            assignments: self.assign(&joined.members)?,
        };
        let synced = coordinator.call(&request, REQUEST_TIMEOUT).await?;
        check(synced.error_code)?;
        self.set_assignment(Some(joined.generation_id), assignor::decode_assignment(&synced.assignment, table)?);
        Ok(joined.generation_id)
    }

    /// Assigns the partitions to `members`, which only the group's leader receives.
    fn assign(&self, members: &[JoinGroupResponseMember]) -> Result<Vec<SyncGroupRequestAssignment>, WireError> {
        let load = &*self.consumer.worker.load;
        if members.len() > self.consumer.spec().consumers {
            let warning = format!("group {} has other members, whose records are not counted", self.group_id);
            load.control.warn("group", warning);
        }
        let mut subscriptions = BTreeMap::new();
        for member in members {
            subscriptions.insert(member.member_id.as_str(), assignor::decode_subscription(&member.metadata)?);
        }
        let encode = |(member_id, partitions): (&str, Vec<usize>)| {
            let assignment = assignor::encode_assignment(&partitions, &load.partitions)?;
            Ok(SyncGroupRequestAssignment { member_id: member_id.to_owned(), assignment })
        };
        assignor::assign_ranges(&subscriptions, &load.partitions).into_iter().map(encode).collect()
    }

    fn set_assignment(&mut self, generation: Option<i32>, partitions: Vec<usize>) {
        self.generation = generation;
        self.consumer.assign(partitions);
        lock(&self.consumer.worker.load.progress.generations)[self.consumer.index] = generation;
    }

    async fn commit(&self, coordinator: &mut Connection, generation: i32) -> Result<(), GroupError> {
        let load = &*self.consumer.worker.load;
        let mut offsets = PartitionOffsets::new();
        for &partition in self.consumer.assignment.borrow().keys() {
            let (topic, index) = load.partitions.locate(partition);
            offsets.insert((topic.to_owned(), index), load.progress.position(partition).next_offset);
        }
        if offsets.is_empty() {
            return Ok(());
        }
        let mut request = commit_request(&self.group_id, &offsets);
        request.generation_id_or_member_epoch = generation;
        request.member_id.clone_from(&self.member_id);
        let response = coordinator.call(&request, COORDINATOR_TIMEOUT).await?;
        response.topics.iter().flat_map(|topic| &topic.partitions).try_for_each(|result| check(result.error_code))
    }
}
