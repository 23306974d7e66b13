//! Tests for `SyncGroup`, `Heartbeat` and `LeaveGroup`.

use super::*;

#[test]
fn a_group_does_not_keep_whole_requests_in_memory() {
    let mut harness = Harness::new();
    let frame = Bytes::from(vec![0_u8; 1000]);
    let mut request = join_request("", None);
    request.protocols[0].metadata = frame.slice(..10);
    let ticket = harness.join_with(3, request);
    let member_id = harness.expect_join(ticket).member_id;
    assert!(frame.is_unique(), "the protocol metadata must be copied");
    let ticket = harness.send(GroupRequestBody::Sync(SyncGroupRequest {
        group_id: GROUP.to_owned(),
        generation_id: 1,
        member_id: member_id.clone(),
        assignments: vec![SyncGroupRequestAssignment { member_id, assignment: frame.slice(10..20) }],
        ..Default::default()
    }));
    assert_eq!(harness.expect_sync(ticket).assignment, frame.slice(10..20));
    assert!(frame.is_unique(), "the assignment must be copied");
}

#[test]
fn assignment_is_committed_before_it_is_returned() {
    let mut harness = Harness::new();
    let first = harness.join_new();
    let first = harness.expect_join(first).member_id;
    harness.pause_appends();
    let sync = harness.sync(&first, 1, &[(&first, "all")]);
    assert!(harness.is_pending(sync));
    assert_eq!(harness.state(), (State::CompletingRebalance, 1));
    harness.resume_appends(Ok(()));
    let response = harness.expect_sync(sync);
    assert_eq!((response.error_code, &response.assignment[..]), (0, &b"all"[..]));
    assert_eq!(response.protocol_name.as_deref(), Some("range"));
    assert_eq!(harness.state(), (State::Stable, 1));
    let again = harness.sync(&first, 1, &[]);
    assert_eq!(harness.expect_sync(again).assignment, "all");
}

#[test]
fn failed_assignment_write_triggers_rebalance() {
    let mut harness = Harness::new();
    let first = harness.join_new();
    let first = harness.expect_join(first).member_id;
    harness.pause_appends();
    let sync = harness.sync(&first, 1, &[(&first, "all")]);
    harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(sync).error_code), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(harness.state(), (State::PreparingRebalance, 1));
    let again = harness.join(&first);
    assert_eq!(harness.expect_join(again).generation_id, 2);
}

#[test]
fn assignment_of_previous_generation_is_ignored() {
    let mut harness = Harness::new();
    let first = harness.join_new();
    let first = harness.expect_join(first).member_id;
    harness.pause_appends();
    let sync = harness.sync(&first, 1, &[(&first, "all")]);
    let second = harness.join_new();
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(sync).error_code), ErrorCode::RebalanceInProgress);
    harness.resume_appends(Ok(()));
    assert_eq!(harness.state(), (State::PreparingRebalance, 1));
    let again = harness.join(&first);
    assert_eq!((harness.expect_join(again).generation_id, harness.expect_join(second).generation_id), (2, 2));
}

#[test]
fn invalid_syncs_get_specific_error_codes() {
    let mut harness = Harness::new();
    let unknown = harness.sync("who", 1, &[]);
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(unknown).error_code), ErrorCode::UnknownMemberId);
    let (leader, other) = harness.stable_pair();
    let old = harness.sync(&leader, 1, &[]);
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(old).error_code), ErrorCode::IllegalGeneration);
    let stranger = harness.sync("who", 2, &[]);
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(stranger).error_code), ErrorCode::UnknownMemberId);
    let wrong = harness.send(GroupRequestBody::Sync(SyncGroupRequest {
        group_id: GROUP.to_owned(),
        generation_id: 2,
        member_id: other,
        protocol_name: Some("sticky".to_owned()),
        ..Default::default()
    }));
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(wrong).error_code), ErrorCode::InconsistentGroupProtocol);
    harness.join_new();
    let late = harness.sync(&leader, 2, &[]);
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(late).error_code), ErrorCode::RebalanceInProgress);
}

#[test]
fn members_that_never_fetch_their_assignment_are_dropped() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let third = harness.join_new();
    let a = harness.join(&leader);
    let b = harness.join(&other);
    let (third, _, _) = (harness.expect_join(third), harness.expect_join(a), harness.expect_join(b));
    harness.sync(&leader, 3, &[]);
    harness.sync(&other, 3, &[]);
    assert_eq!(harness.state(), (State::Stable, 3));
    for now in (5_000..=60_000).step_by(5_000) {
        harness.advance_to(now);
        for member in [&leader, &other, &third.member_id] {
            harness.heartbeat(member, None, 3);
        }
    }
    assert_eq!(harness.state(), (State::PreparingRebalance, 3));
    assert_eq!(harness.classic().size(), 2, "the member that did not sync is removed");
}

#[test]
fn heartbeat_validates_member_and_generation() {
    let mut harness = Harness::new();
    assert_eq!(harness.heartbeat("who", None, 1), ErrorCode::UnknownMemberId);
    let (leader, other) = harness.stable_pair();
    assert_eq!(harness.heartbeat(&leader, None, 2), ErrorCode::None);
    assert_eq!(harness.heartbeat(&leader, None, 1), ErrorCode::IllegalGeneration);
    assert_eq!(harness.heartbeat("who", None, 2), ErrorCode::UnknownMemberId);
    assert_eq!(harness.heartbeat(&other, Some("i"), 2), ErrorCode::UnknownMemberId);
}

#[test]
fn session_expiry_removes_member_and_triggers_rebalance() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    harness.advance_to(9_000);
    harness.heartbeat(&leader, None, 2);
    harness.advance_to(9_999);
    assert_eq!(harness.state(), (State::Stable, 2));
    harness.advance_to(10_000);
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
    let again = harness.join(&leader);
    assert_eq!(harness.expect_join(again).generation_id, 3);
    assert_eq!(harness.heartbeat(&other, None, 2), ErrorCode::UnknownMemberId);
}

#[test]
fn leave_removes_member_immediately_and_last_leave_empties_group() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    assert_eq!(harness.leave("who", None), ErrorCode::UnknownMemberId);
    assert_eq!(harness.leave(&leader, None), ErrorCode::None);
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
    let again = harness.join(&other);
    let again = harness.expect_join(again);
    assert_eq!((again.generation_id, again.leader), (3, other.clone()));
    assert_eq!(harness.leave(&other, None), ErrorCode::None);
    assert_eq!(harness.state(), (State::Empty, 4));
    let request = LeaveGroupRequest { group_id: GROUP.to_owned(), member_id: other, ..Default::default() };
    let old = harness.send(GroupRequestBody::Leave { version: 2, request });
    match harness.take_response(old) {
        Some(GroupResponse::Leave(response)) => assert_eq!(response.error_code, ErrorCode::UnknownMemberId.code()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn leaving_pending_member_unblocks_rebalance() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let pending = harness.join_with(4, join_request("", None));
    let pending = harness.expect_join(pending).member_id;
    let a = harness.join(&leader);
    let b = harness.join(&other);
    assert!(harness.is_pending(a), "the rebalance waits for the pending member");
    assert_eq!(harness.leave(&pending, None), ErrorCode::None);
    assert_eq!((harness.expect_join(a).generation_id, harness.expect_join(b).generation_id), (3, 3));
}

#[test]
fn dynamic_members_survive_coordinator_restart() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    harness.restart();
    assert_eq!(harness.state(), (State::Stable, 2));
    for (member, part) in [(&leader, "one"), (&other, "two")] {
        assert_eq!(harness.heartbeat(member, None, 2), ErrorCode::None);
        let sync = harness.sync(member, 2, &[]);
        assert_eq!(harness.expect_sync(sync).assignment, part);
    }
    harness.advance_to(10_000);
    assert_eq!(harness.classic().size(), 0, "restored sessions expire after one timeout");
}
