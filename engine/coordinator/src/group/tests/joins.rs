//! Tests for `JoinGroup` and the join phase of a rebalance.

use super::*;
use crate::group::limits::PROTOCOLS_MAX;

#[test]
fn from_version_4_a_new_member_first_gets_an_id() {
    let mut harness = Harness::new();
    let first = harness.join_with(4, join_request("", None));
    let first = harness.expect_join(first);
    assert_eq!(error(&first), ErrorCode::MemberIdRequired);
    assert!(first.member_id.starts_with("client-"), "{}", first.member_id);
    assert_eq!(harness.state(), (State::Empty, 0));
    let again = harness.join(&first.member_id);
    let again = harness.expect_join(again);
    assert_eq!((error(&again), again.generation_id, &again.leader), (ErrorCode::None, 1, &first.member_id));
    assert_eq!(again.members.len(), 1);
    assert_eq!(again.protocol_name.as_deref(), Some("range"));
    assert_eq!(harness.state(), (State::CompletingRebalance, 1));
}

#[test]
fn join_with_too_many_protocols_is_rejected() {
    let mut harness = Harness::new();
    let names: Vec<String> = (0..=PROTOCOLS_MAX).map(|number| format!("p{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for (names, expected) in [(&names[..], ErrorCode::InconsistentGroupProtocol), (&names[1..], ErrorCode::None)] {
        let ticket = harness.join_with(3, JoinGroupRequest { protocols: protocols(names), ..join_request("", None) });
        assert_eq!(error(&harness.expect_join(ticket)), expected);
    }
}

#[test]
fn pending_member_expires_after_session_timeout() {
    let mut harness = Harness::new();
    let first = harness.join_with(4, join_request("", None));
    let member_id = harness.expect_join(first).member_id;
    harness.advance_to(10_000);
    assert!(harness.coordinator.is_empty(), "the group is removed");
    let late = harness.join(&member_id);
    assert_eq!(error(&harness.expect_join(late)), ErrorCode::UnknownMemberId);
}

#[test]
fn initial_delay_is_extended_by_new_members() {
    let mut harness = Harness::with(GroupConfig::default());
    let first = harness.join_new();
    harness.advance_to(2_000);
    let second = harness.join_new();
    harness.advance_to(5_999);
    assert!(harness.is_pending(first) && harness.is_pending(second), "the second member extends the 3 s delay by 3 s");
    harness.advance_to(6_000);
    let first = harness.expect_join(first);
    let second = harness.expect_join(second);
    assert_eq!((first.generation_id, second.generation_id), (1, 1));
    assert_eq!(first.members.len(), 2, "the first member is the leader");
    assert!(second.members.is_empty());
    assert_eq!(second.leader, first.member_id);
}

#[test]
fn initial_delay_is_bounded_by_rebalance_timeout() {
    let mut harness = Harness::with(GroupConfig::default());
    let mut request = join_request("", None);
    request.rebalance_timeout_ms = 7_000;
    let first = harness.join_with(3, request.clone());
    for second in 1..7 {
        harness.advance_to(second * 1000);
        harness.join_with(3, request.clone());
    }
    harness.advance_to(6_999);
    assert!(harness.is_pending(first));
    harness.advance_to(7_000);
    assert_eq!(harness.expect_join(first).members.len(), 7);
}

#[test]
fn new_member_triggers_rebalance_that_removes_absent_members() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let third = harness.join_new();
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
    assert_eq!(harness.heartbeat(&leader, None, 2), ErrorCode::RebalanceInProgress);
    let again = harness.join(&other);
    for now in (5_000..60_000).step_by(5_000) {
        // The leader sends heartbeats but does not rejoin.
        harness.advance_to(now);
        harness.heartbeat(&leader, None, 2);
    }
    assert!(harness.is_pending(third) && harness.is_pending(again));
    harness.advance_to(60_000);
    let third = harness.expect_join(third);
    let again = harness.expect_join(again);
    assert_eq!((third.generation_id, again.generation_id), (3, 3));
    assert_eq!(again.leader, other, "the oldest rejoined member is the leader");
    assert_eq!(harness.classic().size(), 2);
    assert_eq!(harness.heartbeat(&leader, None, 2), ErrorCode::UnknownMemberId);
}

#[test]
fn unchanged_rejoin_triggers_rebalance_only_for_leader() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let again = harness.join(&other);
    let again = harness.expect_join(again);
    assert_eq!((error(&again), again.generation_id, again.leader), (ErrorCode::None, 2, leader.clone()));
    assert_eq!(harness.state(), (State::Stable, 2));
    let again = harness.join(&leader);
    assert!(harness.is_pending(again));
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
}

#[test]
fn rejoin_with_new_metadata_triggers_rebalance() {
    let mut harness = Harness::new();
    let (_, other) = harness.stable_pair();
    let mut request = join_request(&other, None);
    request.protocols[0].metadata = subscription(&["t", "u"]);
    let again = harness.join_with(5, request);
    assert!(harness.is_pending(again));
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
}

#[test]
fn join_retry_in_completing_rebalance_gets_same_generation() {
    let mut harness = Harness::new();
    let first = harness.join_new();
    let first = harness.expect_join(first);
    let again = harness.join(&first.member_id);
    let again = harness.expect_join(again);
    assert_eq!((again.generation_id, again.members.len()), (1, 1));
    assert_eq!(harness.state(), (State::CompletingRebalance, 1));
}

#[test]
fn invalid_joins_get_specific_error_codes() {
    let mut harness = Harness::new();
    let mut rejected = |change: &dyn Fn(&mut JoinGroupRequest)| {
        let mut request = join_request("", None);
        change(&mut request);
        let ticket = harness.join_with(3, request);
        error(&harness.expect_join(ticket))
    };
    assert_eq!(rejected(&|r| r.group_id.clear()), ErrorCode::InvalidGroupId);
    assert_eq!(rejected(&|r| r.session_timeout_ms = 5_999), ErrorCode::InvalidSessionTimeout);
    assert_eq!(rejected(&|r| r.session_timeout_ms = 1_800_001), ErrorCode::InvalidSessionTimeout);
    assert_eq!(rejected(&|r| r.member_id = "who".to_owned()), ErrorCode::UnknownMemberId);
    assert_eq!(rejected(&|r| r.protocols.clear()), ErrorCode::InconsistentGroupProtocol);
    assert_eq!(rejected(&|r| r.protocol_type.clear()), ErrorCode::InconsistentGroupProtocol);
    assert!(harness.coordinator.is_empty(), "a rejected join creates no group");
    harness.stable_pair();
    let mut other = join_request("", None);
    other.protocols = protocols(&["cooperative-sticky"]);
    let ticket = harness.join_with(3, other);
    assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::InconsistentGroupProtocol);
    let mut other = join_request("", None);
    other.protocol_type = "connect".to_owned();
    let ticket = harness.join_with(3, other);
    assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::InconsistentGroupProtocol);
    assert_eq!(harness.state(), (State::Stable, 2));
}

#[test]
fn full_group_rejects_only_new_members() {
    let config = GroupConfig { initial_rebalance_delay: Duration::ZERO, group_size_max: 2, ..Default::default() };
    let mut harness = Harness::with(config);
    let (leader, _) = harness.stable_pair();
    let third = harness.join_new();
    assert_eq!(error(&harness.expect_join(third)), ErrorCode::GroupMaxSizeReached);
    let again = harness.join(&leader);
    assert!(harness.is_pending(again), "a member may join again");
}

#[test]
fn most_preferred_common_protocol_is_selected() {
    let mut harness = Harness::with(GroupConfig::default());
    let mut tickets = Vec::new();
    for names in [&["a", "b", "c"][..], &["c", "b"], &["c", "b", "d"]] {
        let mut request = join_request("", None);
        request.protocols = protocols(names);
        tickets.push(harness.join_with(3, request));
    }
    harness.advance_to(60_000);
    let leader = harness.expect_join(tickets[0]);
    assert_eq!(leader.protocol_name.as_deref(), Some("c"));
}

#[test]
fn waiting_join_fails_when_the_coordinator_resigns() {
    let mut harness = Harness::new();
    harness.stable_pair();
    let waiting = harness.join_new();
    let coordinator =
        std::mem::replace(&mut harness.coordinator, new_coordinator(GroupConfig::default(), FakeMetadata::new()));
    let effects = coordinator.resign();
    harness.process(effects);
    assert_eq!(error(&harness.expect_join(waiting)), ErrorCode::NotCoordinator);
}

#[test]
fn new_member_is_removed_after_join_timeout() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let mut request = join_request("", None);
    request.rebalance_timeout_ms = 1_000_000;
    let new_member = harness.join_with(3, request);
    for now in (5_000..=300_000).step_by(5_000) {
        harness.advance_to(now);
        harness.heartbeat(&leader, None, 2);
        harness.heartbeat(&other, None, 2);
    }
    assert_eq!(error(&harness.expect_join(new_member)), ErrorCode::UnknownMemberId);
}

#[test]
fn pending_member_does_not_trigger_rebalance() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let pending = harness.join("");
    let pending = harness.expect_join(pending).member_id;
    assert_eq!(harness.leave(&pending, None), ErrorCode::None);
    assert_eq!(harness.state(), (State::Stable, 2));
    harness.join("");
    harness.advance_to(5_000);
    for member_id in [&leader, &other] {
        assert_eq!(harness.heartbeat(member_id, None, 2), ErrorCode::None);
    }
    // The pending member's session timeout expires.
    harness.advance_to(10_001);
    assert_eq!(harness.state(), (State::Stable, 2));
}
