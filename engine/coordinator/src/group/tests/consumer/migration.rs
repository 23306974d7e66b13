//! Tests for classic members of consumer groups, and for conversions between the types of group.

use super::*;
use crate::group::limits::DOWNGRADE_BYTES_MAX;

impl Harness {
    /// Forms a stable classic group in generation 1, and returns the ID of its member, which owns all partitions.
    fn classic_consumer(user_data: Option<&[u8]>) -> (Self, String) {
        let mut harness = Self::new();
        let ticket = harness.join_with(3, classic_joining("", None, &[]));
        let member_id = harness.expect_join(ticket).member_id;
        let assignments = vec![classic_assignment(&member_id, &[0, 1, 2, 3], user_data)];
        let group_id = GROUP.to_owned();
        let generation_id = 1;
        let request = SyncGroupRequest {
            group_id,
            generation_id,
            member_id: member_id.clone(),
            assignments,
            ..Default::default()
        };
        harness.send(GroupRequestBody::Sync(request));
        (harness, member_id)
    }

    /// Joins and syncs as a classic member of a consumer group. Returns the generation and the assignment.
    fn rejoin(&mut self, member_id: &str, owned: &[i32]) -> (i32, Vec<i32>) {
        let ticket = self.join_with(9, classic_joining(member_id, None, owned));
        let joined = self.expect_join(ticket);
        assert_eq!((error(&joined), joined.leader.as_str()), (ErrorCode::None, ""));
        let ticket = self.sync(member_id, joined.generation_id, &[]);
        (joined.generation_id, assigned_partitions(&self.expect_sync(ticket)))
    }
}

#[test]
fn cooperative_member_keeps_its_partitions_through_an_upgrade_and_a_downgrade() {
    let (mut harness, classic) = Harness::classic_consumer(None);
    assert_eq!(harness.accepted(joining("z")), (2, Some(vec![])));
    harness.restart();
    assert_eq!(harness.heartbeat(&classic, None, 1), ErrorCode::RebalanceInProgress);
    assert_eq!(harness.rejoin(&classic, &[0, 1, 2, 3]), (1, vec![0, 1]));
    assert_eq!(harness.accepted(heartbeat("z", 2)), (2, None));
    assert_eq!(harness.rejoin(&classic, &[0, 1]), (2, vec![0, 1]));
    assert_eq!(harness.accepted(heartbeat("z", 2)), (2, Some(vec![2, 3])));
    assert_eq!(harness.heartbeat(&classic, None, 2), ErrorCode::None);
    assert_eq!(harness.heartbeat(&classic, None, 1), ErrorCode::IllegalGeneration);
    assert_eq!(harness.heartbeat("z", None, 2), ErrorCode::UnknownMemberId);
    let types: Vec<i8> = harness.describe_consumer_group().members.iter().map(|member| member.member_type).collect();
    assert_eq!(types, [0, 1]);

    harness.accepted(heartbeat("z", -1));
    assert_eq!(harness.state(), (State::PreparingRebalance, 2));
    assert!(matches!(harness.compacted_log()[..], [GroupRecord::Group { .. }]));
    harness.restart();
    assert_eq!(harness.heartbeat(&classic, None, 2), ErrorCode::RebalanceInProgress, "the rebalance survives a reload");
    let ticket = harness.join(&classic);
    assert_eq!(harness.expect_join(ticket).leader, classic);
}

#[test]
fn failed_upgrade_leaves_the_classic_group_unchanged() {
    let (mut harness, _) = Harness::classic_consumer(Some(b"state"));
    assert!(harness.consumer_heartbeat(joining("a")).error_message.unwrap().contains("custom assignor"));
    let (mut harness, _) = Harness::classic_consumer(None);
    assert_eq!(harness.rejected(heartbeat("a", 1)), ErrorCode::GroupIdNotFound);
    harness.metadata.config.lock().unwrap().max_size = 1;
    assert_eq!(harness.rejected(joining("a")), ErrorCode::GroupMaxSizeReached);
    harness.metadata.consumer_config.lock().unwrap().allows_upgrade = false;
    assert_eq!(harness.rejected(joining("a")), ErrorCode::GroupIdNotFound);
    assert_eq!(harness.state(), (State::Stable, 1));
}

#[test]
fn upgrade_fails_pending_requests_of_the_classic_group() {
    let (mut harness, _) = Harness::classic_consumer(None);
    let waiting = harness.join_new();
    harness.accepted(joining("z"));
    assert_eq!(error(&harness.expect_join(waiting)), ErrorCode::RebalanceInProgress);
}

#[test]
fn classic_members_stay_in_a_consumer_group_if_downgrades_are_disabled() {
    let (mut harness, classic) = Harness::classic_consumer(None);
    harness.metadata.consumer_config.lock().unwrap().allows_downgrade = false;
    harness.accepted(joining("z"));
    assert_eq!(harness.rejoin(&classic, &[]), (2, vec![0, 1]));
    assert_eq!(harness.leave("z", None), ErrorCode::None);
    assert_eq!(harness.heartbeat(&classic, None, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(harness.rejoin(&classic, &[]), (3, vec![0, 1, 2, 3]));
    harness.metadata.consumer_config.lock().unwrap().allows_upgrade = false;
    let ticket = harness.join_new();
    assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::InconsistentGroupProtocol);
}

#[test]
fn group_is_downgraded_only_if_its_whole_record_is_within_the_limit() {
    for (id_bytes, is_downgraded) in [(1, true), (4000, false)] {
        let mut harness = Harness::new();
        harness.accepted(joining("z"));
        for instance in ["a", "b", "c"] {
            let mut request = classic_joining("", Some(&instance.repeat(id_bytes)), &[]);
            let mut metadata = request.protocols[0].metadata.to_vec();
            metadata.resize(DOWNGRADE_BYTES_MAX / 3 - 2000, 0);
            request.protocols[0].metadata = metadata.into();
            let ticket = harness.join_with(9, request);
            assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::None);
        }
        harness.accepted(heartbeat("z", -1));
        assert_eq!(harness.group().classic().is_some(), is_downgraded);
    }
}

#[test]
fn classic_member_that_does_not_rejoin_is_removed() {
    let (mut harness, classic) = Harness::classic_consumer(None);
    harness.accepted(joining("z"));
    for now in (0..60_000).step_by(5000) {
        harness.advance_to(now);
        assert_eq!(harness.heartbeat(&classic, None, 1), ErrorCode::RebalanceInProgress);
        harness.accepted(heartbeat("z", 2));
    }
    harness.advance_to(60_000);
    assert_eq!(harness.accepted(heartbeat("z", 2)), (3, Some(vec![0, 1, 2, 3])));
}

#[test]
fn static_member_changes_its_protocol_without_a_rebalance() {
    let mut harness = Harness::new();
    harness.accepted(as_instance("i", joining("a")));
    let ticket = harness.join_with(9, classic_joining("", Some("i"), &[]));
    let joined = harness.expect_join(ticket);
    assert_eq!(harness.state(), (State::Stable, joined.generation_id));
    let ticket = harness.sync(&joined.member_id, 2, &[]);
    assert_eq!(assigned_partitions(&harness.expect_sync(ticket)), [0, 1, 2, 3]);
    assert_eq!(harness.accepted(as_instance("i", joining("b"))), (2, Some(vec![0, 1, 2, 3])));
}

#[test]
fn empty_group_changes_its_type_under_any_policy() {
    let (mut harness, classic) = Harness::classic_consumer(None);
    let config =
        ConsumerConfig { allows_upgrade: false, allows_downgrade: false, ..harness.metadata.consumer_config() };
    *harness.metadata.consumer_config.lock().unwrap() = config;
    harness.leave(&classic, None);
    harness.accepted(joining("a"));
    harness.accepted(heartbeat("a", -1));
    assert!(harness.compacted_log().iter().all(|record| matches!(record, GroupRecord::Consumer { .. })));
    let ticket = harness.join_new();
    assert_eq!(harness.expect_join(ticket).generation_id, 1);
    assert!(harness.compacted_log().is_empty());
}
