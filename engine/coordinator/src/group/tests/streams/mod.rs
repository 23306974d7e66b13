//! Tests for streams groups (KIP-1071), and the helpers that they share.

mod heartbeats;
mod randomized;
mod storage;
mod topologies;

use sakia_protocol::messages::create_topics::CreatableTopic;
use sakia_protocol::messages::streams_group_describe::DescribedGroup;
use sakia_protocol::messages::streams_group_heartbeat::{
    Endpoint, KeyValue, StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
    Subtopology, TaskIds, TopicInfo, Topology,
};

use super::*;
use crate::group::streams::{StreamsConfig, status, validate_heartbeat};

/// The partitions of the active tasks and of the standbys in subtopology `0`.
type Assignment = (Vec<i32>, Vec<i32>);

fn assigned(active: &[i32], standby: &[i32]) -> Option<Assignment> {
    Some((active.to_vec(), standby.to_vec()))
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn pair(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: value.to_owned() }
}

fn topic_info(name: &str, partitions: i32) -> TopicInfo {
    TopicInfo { name: name.to_owned(), partitions, ..Default::default() }
}

fn reading(id: &str, source_topics: &[&str]) -> Subtopology {
    Subtopology { subtopology_id: id.to_owned(), source_topics: names(source_topics), ..Default::default() }
}

/// Subtopology `0`, which reads `t` and has the changelog topic `log`.
fn stateful() -> Subtopology {
    Subtopology { state_changelog_topics: vec![topic_info("log", 0)], ..reading("0", &["t"]) }
}

/// A heartbeat that reports no changes.
fn heartbeat(member_id: &str, member_epoch: i32) -> Request {
    Request { group_id: GROUP.to_owned(), member_id: member_id.to_owned(), member_epoch, ..Default::default() }
}

/// A heartbeat of a member that owns some tasks of subtopology `0`.
fn owning(member_id: &str, member_epoch: i32, active: &[i32], standby: &[i32]) -> Request {
    let list = |partitions: &[i32]| -> Option<Vec<TaskIds>> {
        let ids = TaskIds { subtopology_id: "0".to_owned(), partitions: partitions.to_vec() };
        Some(if partitions.is_empty() { Vec::new() } else { vec![ids] })
    };
    Request {
        active_tasks: list(active),
        standby_tasks: list(standby),
        warmup_tasks: list(&[]),
        ..heartbeat(member_id, member_epoch)
    }
}

/// The first heartbeat of a member whose process has the same ID.
fn joining_with(member_id: &str, subtopologies: Vec<Subtopology>) -> Request {
    Request {
        rebalance_timeout_ms: 30_000,
        topology: Some(Topology { epoch: 1, subtopologies }),
        process_id: Some(member_id.to_owned()),
        ..owning(member_id, 0, &[], &[])
    }
}

fn joining(member_id: &str) -> Request {
    joining_with(member_id, vec![stateful()])
}

fn endpoint(port: u16) -> Option<Endpoint> {
    Some(Endpoint { host: "h".to_owned(), port })
}

fn configure(harness: &Harness, change: impl FnOnce(&mut StreamsConfig)) {
    change(&mut harness.metadata.streams_config.lock().unwrap());
    *harness.metadata.version.lock().unwrap() += 1;
}

/// Makes the topics of [`stateful`] exist with four partitions, and configures one standby and no initial delay.
fn prepared(mut harness: Harness) -> Harness {
    harness.set_topic("log", 2, 4);
    configure(&harness, |config| {
        config.initial_rebalance_delay = Duration::ZERO;
        config.standby_replicas = 1;
    });
    harness
}

fn exchange(harness: &mut Harness, version: i16, request: Request) -> (Response, Vec<CreatableTopic>) {
    assert_eq!(validate_heartbeat(&request), Ok(()));
    let ticket = harness.send(GroupRequestBody::StreamsHeartbeat { version, request: Box::new(request) });
    match harness.take_response(ticket) {
        Some(GroupResponse::StreamsHeartbeat { response, missing_topics }) => (*response, missing_topics),
        other => panic!("expected a StreamsGroupHeartbeat response, got {other:?}"),
    }
}

/// Sends a heartbeat that must succeed.
fn respond(harness: &mut Harness, request: Request) -> Response {
    let (response, _) = exchange(harness, 1, request);
    assert_eq!(response.error_code, 0, "{response:?}");
    response
}

/// Sends a heartbeat that must succeed. Returns the member epoch and the assignment, if the response has one.
fn accepted(harness: &mut Harness, request: Request) -> (i32, Option<Assignment>) {
    let response = respond(harness, request);
    let partitions = |lists: Vec<TaskIds>| -> Vec<i32> { lists.into_iter().flat_map(|ids| ids.partitions).collect() };
    (response.member_epoch, response.active_tasks.map(partitions).zip(response.standby_tasks.map(partitions)))
}

/// Sends a heartbeat that must change nothing, and returns its error.
fn rejected(harness: &mut Harness, request: Request) -> ErrorCode {
    let before = (describe(harness), harness.compacted_log());
    let (response, _) = exchange(harness, 1, request);
    assert_eq!((describe(harness), harness.compacted_log()), before);
    ErrorCode::from_wire(response.error_code)
}

fn status_codes(response: &Response) -> Vec<i8> {
    response.status.iter().flatten().map(|status| status.status_code).collect()
}

fn describe(harness: &mut Harness) -> DescribedGroup {
    let ticket = harness.send(GroupRequestBody::StreamsDescribe { group_id: GROUP.to_owned() });
    match harness.take_response(ticket) {
        Some(GroupResponse::StreamsDescribe(group)) => *group,
        other => panic!("expected a StreamsGroupDescribe response, got {other:?}"),
    }
}

/// Forms a stable group in epoch 3. Tasks 0 and 1 are active on `a`, 2 and 3 on `b`, and each has the other's standbys.
fn stable_group_of(a: Request, b: Request) -> Harness {
    let mut harness = prepared(Harness::new());
    assert_eq!(accepted(&mut harness, a), (2, assigned(&[0, 1, 2, 3], &[])));
    assert_eq!(accepted(&mut harness, b), (3, assigned(&[], &[0, 1])));
    assert_eq!(accepted(&mut harness, heartbeat("a", 2)), (2, assigned(&[0, 1], &[2, 3])));
    assert_eq!(accepted(&mut harness, heartbeat("b", 3)), (3, None), "the demoted tasks are not revoked yet");
    assert_eq!(accepted(&mut harness, owning("a", 2, &[0, 1], &[2, 3])), (3, None));
    assert_eq!(accepted(&mut harness, heartbeat("b", 3)), (3, assigned(&[2, 3], &[0, 1])));
    assert_eq!(describe(&mut harness).group_state, "Stable");
    harness
}

fn stable_group() -> Harness {
    stable_group_of(joining("a"), joining("b"))
}
