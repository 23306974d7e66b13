//! Tests for static membership (KIP-345) across member and coordinator restarts.

use super::*;

/// Forms a stable group of instances i1 (the leader) and i2 in generation 2, and returns their member IDs.
fn pair(harness: &mut Harness) -> (String, String) {
    let first = harness.join_static("", "i1");
    let first = harness.expect_join(first).member_id;
    let second = harness.join_static("", "i2");
    let again = harness.join_static(&first, "i1");
    harness.expect_join(again);
    let second = harness.expect_join(second).member_id;
    let leads = harness.sync(&first, 2, &[(&first, "one"), (&second, "two")]);
    let follows = harness.sync(&second, 2, &[]);
    assert_eq!(
        (&harness.expect_sync(leads).assignment[..], &harness.expect_sync(follows).assignment[..]),
        (&b"one"[..], &b"two"[..])
    );
    assert_eq!(harness.state(), (State::Stable, 2));
    (first, second)
}

#[test]
fn restarted_static_member_rejoins_without_rebalance() {
    let mut harness = Harness::new();
    let (first, second) = pair(&mut harness);
    let back = harness.join_static("", "i2");
    let back = harness.expect_join(back);
    assert_eq!((error(&back), back.generation_id, &back.leader), (ErrorCode::None, 2, &first));
    assert_ne!(back.member_id, second);
    assert!(back.member_id.starts_with("i2-"));
    assert_eq!(harness.heartbeat(&first, Some("i1"), 2), ErrorCode::None, "the other member should see no rebalance");
    let sync = harness.sync(&back.member_id, 2, &[]);
    assert_eq!(harness.expect_sync(sync).assignment, "two");
    assert_eq!(harness.heartbeat(&second, Some("i2"), 2), ErrorCode::FencedInstanceId);
    let sync = harness.send(GroupRequestBody::Sync(SyncGroupRequest {
        group_id: GROUP.to_owned(),
        generation_id: 2,
        member_id: second.clone(),
        group_instance_id: Some("i2".to_owned()),
        ..Default::default()
    }));
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(sync).error_code), ErrorCode::FencedInstanceId);
    let old = harness.join_static(&second, "i2");
    assert_eq!(error(&harness.expect_join(old)), ErrorCode::FencedInstanceId);
    assert_eq!(harness.leave(&second, Some("i2")), ErrorCode::FencedInstanceId);
}

#[test]
fn restarted_static_leader_skips_assignment() {
    for version in [5, 9] {
        let mut harness = Harness::new();
        let (first, _) = pair(&mut harness);
        let back = harness.join_with(version, join_request("", Some("i1")));
        let back = harness.expect_join(back);
        assert_eq!((error(&back), back.generation_id), (ErrorCode::None, 2));
        if version >= 9 {
            assert!(back.skip_assignment);
            assert_eq!((&back.leader, back.members.len()), (&back.member_id, 2));
        } else {
            assert_eq!(
                (&back.leader, back.members.len()),
                (&first, 0),
                "the response names the old member ID as the leader"
            );
        }
        let sync = harness.sync(&back.member_id, 2, &[]);
        assert_eq!(harness.expect_sync(sync).assignment, "one");
        assert_eq!(harness.state(), (State::Stable, 2));
    }
}

#[test]
fn restarted_member_with_new_subscription_triggers_rebalance() {
    let mut harness = Harness::new();
    pair(&mut harness);
    let mut request = join_request("", Some("i2"));
    request.protocols[0].metadata = subscription(&["t", "u"]);
    let back = harness.join_with(9, request);
    assert!(harness.is_pending(back));
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
}

#[test]
fn members_and_their_ids_survive_a_restart_of_the_coordinator() {
    let mut harness = Harness::new();
    let (first, second) = pair(&mut harness);
    let back = harness.join_static("", "i2");
    let back = harness.expect_join(back).member_id;
    harness.restart();
    assert_eq!(harness.state(), (State::Stable, 2));
    assert_eq!(harness.heartbeat(&first, Some("i1"), 2), ErrorCode::None);
    assert_eq!(harness.heartbeat(&back, Some("i2"), 2), ErrorCode::None);
    assert_eq!(harness.heartbeat(&second, Some("i2"), 2), ErrorCode::FencedInstanceId);
    let again = harness.join_static("", "i1");
    assert_eq!(
        harness.expect_join(again).generation_id,
        2,
        "a member restart after a coordinator restart needs no rebalance"
    );
}

#[test]
fn second_join_with_same_instance_id_fences_first() {
    let mut harness = Harness::new();
    let (first, _) = pair(&mut harness);
    let one = harness.join_static("", "i3");
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
    let two = harness.join_static("", "i3");
    assert_eq!(error(&harness.expect_join(one)), ErrorCode::FencedInstanceId);
    assert!(harness.is_pending(two));
    assert_eq!(harness.classic().size(), 3);
    harness.join_static(&first, "i1");
    harness.join_static("", "i2");
    assert_eq!(error(&harness.expect_join(two)), ErrorCode::None);
}

#[test]
fn replaced_member_is_fenced_while_waiting_for_assignment() {
    let mut harness = Harness::new();
    let (first, second) = pair(&mut harness);
    let again = harness.join_static(&first, "i1");
    let other = harness.join_static("", "i2");
    harness.expect_join(again);
    let second_now = harness.expect_join(other).member_id;
    assert_ne!(second_now, second);
    let waiting = harness.sync(&second_now, 3, &[]);
    let newer = harness.join_static("", "i2");
    assert_eq!(ErrorCode::from_wire(harness.expect_sync(waiting).error_code), ErrorCode::FencedInstanceId);
    assert!(harness.is_pending(newer));
    assert_eq!(harness.state(), (State::PreparingRebalance, 3));
}

#[test]
fn failed_replacement_write_keeps_old_member() {
    let mut harness = Harness::new();
    let (_, second) = pair(&mut harness);
    harness.pause_appends();
    let back = harness.join_static("", "i2");
    assert!(harness.is_pending(back));
    harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
    assert_eq!(error(&harness.expect_join(back)), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(harness.heartbeat(&second, Some("i2"), 2), ErrorCode::None);
}

#[test]
fn absent_static_member_is_removed_when_session_expires() {
    let mut harness = Harness::new();
    let (first, _) = pair(&mut harness);
    harness.advance_to(5_000);
    let again = harness.join_static(&first, "i1");
    assert!(harness.is_pending(again), "the rebalance waits for i2");
    harness.advance_to(9_999);
    assert_eq!(harness.classic().size(), 2);
    harness.advance_to(10_000);
    let again = harness.expect_join(again);
    assert_eq!((again.generation_id, again.members.len()), (3, 1), "i2 is removed");
}

#[test]
fn absent_static_member_survives_rebalance_timeout() {
    let mut harness = Harness::new();
    let mut request = join_request("", Some("i1"));
    request.session_timeout_ms = 100_000;
    let first = harness.join_with(9, request.clone());
    let first = harness.expect_join(first).member_id;
    let mut other = request.clone();
    other.group_instance_id = Some("i2".to_owned());
    harness.join_with(9, other);
    request.member_id = first;
    let again = harness.join_with(9, request.clone());
    harness.expect_join(again);
    assert_eq!(harness.state(), (State::CompletingRebalance, 2));
    let again = harness.join_with(9, {
        request.protocols[0].metadata = subscription(&["u"]);
        request
    });
    harness.advance_to(60_000);
    let again = harness.expect_join(again);
    assert_eq!((again.generation_id, again.members.len()), (3, 2), "i2 is still a member");
}

#[test]
fn static_members_leave_by_instance_id_alone() {
    let mut harness = Harness::new();
    pair(&mut harness);
    assert_eq!(harness.leave("", Some("i9")), ErrorCode::UnknownMemberId);
    assert_eq!(harness.leave("", Some("i2")), ErrorCode::None);
    assert_eq!(harness.classic().size(), 1);
}
