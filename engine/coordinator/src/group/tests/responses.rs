//! Tests for details of responses in which Sakia follows Kafka.

use sakia_protocol::messages::heartbeat::HeartbeatResponse;
use sakia_protocol::messages::leave_group::LeaveGroupResponse;

use super::admin::delete;
use super::*;

fn leave_request(member_ids: &[&str], instance: Option<&str>) -> GroupRequestBody {
    let identity = |member_id: &&str| MemberIdentity {
        member_id: (*member_id).to_owned(),
        group_instance_id: instance.map(str::to_owned),
        reason: None,
    };
    let members = member_ids.iter().map(identity).collect();
    let request = LeaveGroupRequest { group_id: GROUP.to_owned(), members, ..Default::default() };
    GroupRequestBody::Leave { version: 4, request }
}

#[test]
fn coordinator_errors_have_no_member_details() {
    let error = ErrorCode::NotCoordinator;
    let expected = LeaveGroupResponse { error_code: error.code(), ..Default::default() };
    assert_eq!(leave_request(&["m"], None).error_response(error), GroupResponse::Leave(expected));
    for (error, member_id) in [(error, ""), (ErrorCode::InvalidGroupId, "m")] {
        let response = GroupRequestBody::Join { version: 9, request: join_request("m", None) }.error_response(error);
        assert!(matches!(response, GroupResponse::Join(response) if response.member_id == member_id));
    }
}

#[test]
fn heartbeat_succeeds_while_the_coordinator_is_loading() {
    let heartbeat = GroupRequestBody::Heartbeat(HeartbeatRequest::default());
    for (error, error_code) in [(ErrorCode::CoordinatorLoadInProgress, 0), (ErrorCode::NotCoordinator, 16)] {
        let expected = HeartbeatResponse { error_code, ..Default::default() };
        assert_eq!(heartbeat.error_response(error), GroupResponse::Heartbeat(expected));
    }
}

#[test]
fn member_id_ends_with_a_hyphenated_uuid() {
    let mut harness = Harness::new();
    let ticket = harness.join_new();
    assert_eq!(harness.expect_join(ticket).member_id, "client-00000000-0000-0000-0000-000000000001");
}

#[test]
fn empty_protocol_name_is_null_since_version_7() {
    for (version, expected) in [(6, Some("")), (7, None)] {
        let mut harness = Harness::new();
        let request = JoinGroupRequest { protocols: protocols(&[""]), ..join_request("", Some("i")) };
        let ticket = harness.join_with(version, request);
        assert_eq!(harness.expect_join(ticket).protocol_name.as_deref(), expected);
    }
}

#[test]
fn join_of_a_full_group_returns_no_member_id() {
    let mut harness = Harness::with(GroupConfig { group_size_max: 1, ..GroupConfig::default() });
    harness.join_new();
    let ticket = harness.join("who");
    let response = harness.expect_join(ticket);
    assert_eq!((error(&response), response.member_id.as_str()), (ErrorCode::GroupMaxSizeReached, ""));
}

#[test]
fn members_that_leave_together_cause_one_rebalance() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let waiting = harness.join(&leader);
    harness.send(leave_request(&[&other, &leader], None));
    assert_eq!(harness.state(), (State::Empty, 3));
    let response = harness.expect_join(waiting);
    assert_eq!((error(&response), response.member_id.as_str()), (ErrorCode::UnknownMemberId, ""));
}

#[test]
fn pending_member_leaves_with_any_instance_id_and_does_not_prevent_deletion() {
    let mut harness = Harness::new();
    let (first, _) = (harness.join(""), harness.join(""));
    let member_id = harness.expect_join(first).member_id;
    assert_eq!(harness.leave(&member_id, Some("i")), ErrorCode::None);
    assert_eq!(delete(&mut harness), ErrorCode::None);
    assert!(harness.coordinator.is_empty());
}

#[test]
fn sync_before_a_protocol_is_selected_gets_rebalance_in_progress() {
    let mut harness = Harness::with(GroupConfig::default());
    let ticket = harness.join("");
    let member_id = harness.expect_join(ticket).member_id;
    harness.join(&member_id);
    let group_id = GROUP.to_owned();
    let protocol_name = Some("range".to_owned());
    let request = SyncGroupRequest { group_id, member_id, protocol_name, ..Default::default() };
    let ticket = harness.send(GroupRequestBody::Sync(request));
    assert_eq!(harness.expect_sync(ticket).error_code, ErrorCode::RebalanceInProgress.code());
}
