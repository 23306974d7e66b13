//! Tests for the group coordinator, and the harness that they share.

mod admin;
mod commits;
mod consumer;
mod deletions;
mod joins;
mod memory;
mod randomized;
mod records;
mod responses;
mod share;
mod static_members;
mod streams;
mod syncs;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::heartbeat::HeartbeatRequest;
use sakia_protocol::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse};
use sakia_protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use sakia_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use usize_cast::IntoUsize;

use self::consumer::FakeMetadata;
use super::classic::{ClassicGroup, State};
use super::coordinator::GroupCoordinator;
use super::membership::{Group, GroupState};
use super::metadata::ClientPrincipal;
use super::records::GroupRecord;
use super::request::{Append, Effects, GroupCommand, GroupConfig, GroupRequest, GroupRequestBody, GroupResponse};
use crate::{AppendKind, Clock, CoordinatorRecord, StateMachine, Ticket};

const GROUP: &str = "g";

fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

/// Encodes a version 1 consumer subscription with no owned partitions.
fn subscription(topics: &[&str]) -> Bytes {
    let mut bytes = vec![0, 1];
    bytes.extend(i32::try_from(topics.len()).expect("should fit in i32").to_be_bytes());
    for topic in topics {
        bytes.extend(i16::try_from(topic.len()).expect("should fit in i16").to_be_bytes());
        bytes.extend(topic.as_bytes());
    }
    bytes.extend([0xff; 4]);
    bytes.extend([0; 4]);
    Bytes::from(bytes)
}

fn protocols(names: &[&str]) -> Vec<JoinGroupRequestProtocol> {
    let protocol = |name: &&str| JoinGroupRequestProtocol { name: (*name).to_owned(), metadata: subscription(&["t"]) };
    names.iter().map(protocol).collect()
}

/// A xorshift generator, so that a seed reproduces a randomized test.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((self.0 >> 11) % u64::try_from(bound).expect("should fit in u64")).into_usize()
    }
}

fn new_coordinator(config: GroupConfig, metadata: Arc<FakeMetadata>) -> GroupCoordinator {
    let mut coordinator = GroupCoordinator::new(config);
    coordinator.set_metadata(Some(metadata));
    coordinator
}

/// A coordinator with an in-memory log. Appends commit immediately unless the test pauses them.
struct Harness {
    coordinator: GroupCoordinator,
    metadata: Arc<FakeMetadata>,
    needs_reload: bool,
    response_bytes_max: usize,
    events: Vec<GroupCommand>,
    now: u64,
    ticket: u64,
    log: Vec<Append>,
    paused: Option<Vec<Append>>,
    responses: Vec<(Ticket, GroupResponse)>,
}

impl Harness {
    fn new() -> Self {
        Self::with(GroupConfig { initial_rebalance_delay: Duration::ZERO, ..GroupConfig::default() })
    }

    fn with(config: GroupConfig) -> Self {
        let metadata = FakeMetadata::new();
        let mut coordinator = new_coordinator(config, metadata.clone());
        coordinator.finish_loading(Clock { now: Duration::ZERO, wall_ms: 1_000_000 });
        Self {
            coordinator,
            metadata,
            needs_reload: false,
            response_bytes_max: usize::MAX,
            events: Vec::new(),
            now: 0,
            ticket: 0,
            log: Vec::new(),
            paused: None,
            responses: Vec::new(),
        }
    }

    fn clock(&self) -> Clock {
        Clock { now: ms(self.now), wall_ms: 1_000_000 + i64::try_from(self.now).expect("should fit in i64") }
    }

    fn process(&mut self, effects: Effects) {
        self.assert_usage_is_current();
        self.responses.extend(effects.responses);
        self.events.extend(effects.commands);
        self.needs_reload |= effects.reload;
        for append in effects.appends {
            match &mut self.paused {
                Some(paused) => paused.push(append),
                None => self.finish(append, Ok(())),
            }
        }
    }

    /// Compares the totals that the coordinator maintains with those of its groups, if there are few.
    fn assert_usage_is_current(&self) {
        let GroupCoordinator { groups, usage, .. } = &self.coordinator;
        if groups.len() > 10 {
            return;
        }
        assert_eq!(usage.bytes(), groups.iter().map(|(id, group)| group.bytes(id)).sum());
        assert_eq!(usage.counts.offsets, groups.values().map(|group| group.offsets.len()).sum());
        for state in GroupState::all() {
            let count = groups.values().filter(|group| group.membership.state() == state).count();
            assert_eq!(usage.counts.by_state.get(&state).copied().unwrap_or(0), count);
        }
        assert!(groups.iter().all(|(id, group)| !group.offsets.is_empty() || group.offsets.bytes(id) == 0));
    }

    fn finish(&mut self, append: Append, result: Result<(), ErrorCode>) {
        if result.is_ok() {
            self.log.push(append.clone());
        }
        let effects = self.coordinator.append_finished(append.number, result, self.clock());
        self.process(effects);
    }

    /// Keeps all further appends in flight until [`Self::resume_appends`].
    fn pause_appends(&mut self) {
        self.paused = Some(Vec::new());
    }

    fn resume_appends(&mut self, result: Result<(), ErrorCode>) {
        for append in self.paused.take().expect("appends are paused") {
            self.finish(append, result);
        }
    }

    fn send(&mut self, body: GroupRequestBody) -> Ticket {
        self.ticket += 1;
        let mut member_uuid = [0; 16];
        member_uuid[8..].copy_from_slice(&self.ticket.to_be_bytes());
        let ticket = Ticket(self.ticket);
        let client_id = "client".to_owned();
        let client_host = "/10.0.0.1".to_owned();
        let principal = Some(ClientPrincipal { name: "User:alice".to_owned(), address: [10, 0, 0, 1].into() });
        let request = GroupRequest {
            client_id,
            client_host,
            principal,
            member_uuid: Uuid::from_bytes(member_uuid),
            response_bytes_max: self.response_bytes_max,
            body,
        };
        let effects = self.coordinator.handle(ticket, request, self.clock());
        self.process(effects);
        ticket
    }

    fn take_response(&mut self, ticket: Ticket) -> Option<GroupResponse> {
        let index = self.responses.iter().position(|(responded, _)| *responded == ticket)?;
        Some(self.responses.remove(index).1)
    }

    /// Advances the clock to `now`, firing each timer at its deadline.
    fn advance_to(&mut self, now: u64) {
        while let Some(next) = self.coordinator.next_deadline().filter(|next| *next <= ms(now)) {
            self.now = self.now.max(u64::try_from(next.as_millis()).expect("should fit in u64"));
            let effects = self.coordinator.on_timer(self.clock());
            self.process(effects);
        }
        self.now = now;
    }

    fn group(&self) -> &Group {
        self.coordinator.group(GROUP).expect("the group exists")
    }

    fn classic(&self) -> &ClassicGroup {
        self.group().classic().expect("the group is a classic group")
    }

    fn state(&self) -> (State, i32) {
        (self.classic().state(), self.classic().generation())
    }

    fn join_with(&mut self, version: i16, request: JoinGroupRequest) -> Ticket {
        self.send(GroupRequestBody::Join { version, request })
    }

    /// Joins as a new dynamic member with version 3, which needs no separate request for a member ID.
    fn join_new(&mut self) -> Ticket {
        self.join_with(3, join_request("", None))
    }

    fn join(&mut self, member_id: &str) -> Ticket {
        self.join_with(5, join_request(member_id, None))
    }

    fn join_static(&mut self, member_id: &str, instance: &str) -> Ticket {
        self.join_with(9, join_request(member_id, Some(instance)))
    }

    fn expect_join(&mut self, ticket: Ticket) -> JoinGroupResponse {
        match self.take_response(ticket) {
            Some(GroupResponse::Join(response)) => response,
            other => panic!("expected a JoinGroup response, got {other:?}"),
        }
    }

    fn is_pending(&self, ticket: Ticket) -> bool {
        self.responses.iter().all(|(responded, _)| *responded != ticket)
    }

    fn sync(&mut self, member_id: &str, generation: i32, assignments: &[(&str, &'static str)]) -> Ticket {
        let entry = |(member_id, assignment): &(&str, &'static str)| SyncGroupRequestAssignment {
            member_id: (*member_id).to_owned(),
            assignment: Bytes::from_static(assignment.as_bytes()),
        };
        self.send(GroupRequestBody::Sync(SyncGroupRequest {
            group_id: GROUP.to_owned(),
            generation_id: generation,
            member_id: member_id.to_owned(),
            assignments: assignments.iter().map(entry).collect(),
            ..Default::default()
        }))
    }

    fn expect_sync(&mut self, ticket: Ticket) -> SyncGroupResponse {
        match self.take_response(ticket) {
            Some(GroupResponse::Sync(response)) => response,
            other => panic!("expected a SyncGroup response, got {other:?}"),
        }
    }

    fn heartbeat(&mut self, member_id: &str, instance: Option<&str>, generation: i32) -> ErrorCode {
        let ticket = self.send(GroupRequestBody::Heartbeat(HeartbeatRequest {
            group_id: GROUP.to_owned(),
            generation_id: generation,
            member_id: member_id.to_owned(),
            group_instance_id: instance.map(str::to_owned),
        }));
        match self.take_response(ticket) {
            Some(GroupResponse::Heartbeat(response)) => ErrorCode::from_wire(response.error_code),
            other => panic!("expected a Heartbeat response, got {other:?}"),
        }
    }

    fn leave(&mut self, member_id: &str, instance: Option<&str>) -> ErrorCode {
        let identity = MemberIdentity {
            member_id: member_id.to_owned(),
            group_instance_id: instance.map(str::to_owned),
            reason: None,
        };
        let request = LeaveGroupRequest { group_id: GROUP.to_owned(), members: vec![identity], ..Default::default() };
        let ticket = self.send(GroupRequestBody::Leave { version: 4, request });
        match self.take_response(ticket) {
            Some(GroupResponse::Leave(response)) => ErrorCode::from_wire(response.members[0].error_code),
            other => panic!("expected a LeaveGroup response, got {other:?}"),
        }
    }

    /// Forms a stable group of two dynamic members in generation 2. Returns the leader's and the follower's IDs.
    fn stable_pair(&mut self) -> (String, String) {
        let first = self.join_new();
        let first = self.expect_join(first).member_id;
        let second = self.join_new();
        let again = self.join(&first);
        let second = self.expect_join(second);
        let leader = self.expect_join(again).leader;
        assert_eq!((second.generation_id, &leader), (2, &first));
        let leads = self.sync(&first, 2, &[(&first, "one"), (&second.member_id, "two")]);
        let follows = self.sync(&second.member_id, 2, &[]);
        assert_eq!(self.expect_sync(leads).assignment, "one");
        assert_eq!(self.expect_sync(follows).assignment, "two");
        assert_eq!(self.state(), (State::Stable, 2));
        (first, second.member_id)
    }

    /// Replaces the coordinator with a new one that replays the log.
    fn restart(&mut self) {
        let memory = self.coordinator.config.memory.clone();
        let config = GroupConfig { initial_rebalance_delay: Duration::ZERO, memory, ..GroupConfig::default() };
        let mut coordinator = new_coordinator(config, self.metadata.clone());
        self.needs_reload = false;
        for append in &self.log {
            let transaction = match append.kind {
                AppendKind::Plain => None,
                AppendKind::Transactional { producer, .. } => Some(producer.id),
                AppendKind::Marker { marker, .. } => {
                    coordinator.replay_marker(marker);
                    continue;
                }
            };
            for record in &append.records {
                let key = record.key().expect("record should encode");
                let value = record.value().expect("record should encode");
                coordinator.replay(&key, value.as_ref(), transaction).expect("record should be replayable");
            }
        }
        let effects = coordinator.finish_loading(self.clock());
        self.coordinator = coordinator;
        self.process(effects);
    }
}

fn join_request(member_id: &str, instance: Option<&str>) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: GROUP.to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        member_id: member_id.to_owned(),
        group_instance_id: instance.map(str::to_owned),
        protocol_type: "consumer".to_owned(),
        protocols: protocols(&["range"]),
        reason: None,
    }
}

fn error(response: &JoinGroupResponse) -> ErrorCode {
    ErrorCode::from_wire(response.error_code)
}
