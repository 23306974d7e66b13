//! Tests for the offsets of consumer groups, and for the administrative requests that both types of group share.

use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_fetch::OffsetFetchRequestGroup;
use sakia_protocol::transaction::TxnResult;

use super::*;
use crate::group::matching_states;
use crate::group::tests::admin::delete_offset;
use crate::group::tests::commits::{codes, commit_request, entry};

fn commit(harness: &mut Harness, version: i16, (member_id, epoch): (&str, i32), partition_index: i32) -> ErrorCode {
    let partitions = vec![OffsetCommitRequestPartition { partition_index, ..Default::default() }];
    let request = OffsetCommitRequest {
        group_id: GROUP.to_owned(),
        member_id: member_id.to_owned(),
        generation_id_or_member_epoch: epoch,
        topics: vec![OffsetCommitRequestTopic { name: "t".to_owned(), partitions, ..Default::default() }],
        ..Default::default()
    };
    let ticket = harness.send(GroupRequestBody::Commit { version, request });
    let Some(GroupResponse::Commit(response)) = harness.take_response(ticket) else { panic!("no response") };
    ErrorCode::from_wire(response.topics[0].partitions[0].error_code)
}

#[test]
fn earlier_epoch_may_commit_only_partitions_that_the_member_has_owned_since() {
    let mut harness = Harness::stable_consumers();
    harness.restart();
    for (member, partition, expected) in [
        (("a", 3), 3, ErrorCode::None),
        (("a", 2), 0, ErrorCode::None),
        (("a", 1), 0, ErrorCode::StaleMemberEpoch),
        (("a", 2), 2, ErrorCode::StaleMemberEpoch),
        (("b", 2), 2, ErrorCode::StaleMemberEpoch),
        (("a", 4), 0, ErrorCode::StaleMemberEpoch),
        (("", -1), 0, ErrorCode::UnknownMemberId),
    ] {
        assert_eq!(commit(&mut harness, 9, member, partition), expected, "{member:?} commits {partition}");
    }
    assert_eq!(commit(&mut harness, 8, ("a", 3), 0), ErrorCode::UnsupportedVersion);
}

#[test]
fn transactional_commit_is_fenced_by_the_member_epoch_and_pending_until_its_marker() {
    for (member_id, epoch, expected) in [
        ("a", 3, ErrorCode::None),
        ("a", 2, ErrorCode::None),
        ("", -1, ErrorCode::None),
        ("b", 2, ErrorCode::StaleMemberEpoch),
        ("a", 4, ErrorCode::StaleMemberEpoch),
        ("c", 3, ErrorCode::UnknownMemberId),
    ] {
        let mut harness = Harness::stable_consumers();
        let ticket = harness.send_txn_request(1, commit_request(member_id, epoch, vec![entry(0, 9, "")]));
        assert_eq!(codes(&mut harness, ticket), [(0, expected)], "{member_id} in epoch {epoch}");
        let is_accepted = expected == ErrorCode::None;
        harness.assert_durable(if is_accepted { Err(ErrorCode::UnstableOffsetCommit) } else { Ok(-1) });
        harness.send_marker(1, TxnResult::Commit);
        harness.assert_durable(Ok(if is_accepted { 9 } else { -1 }));
    }
}

#[test]
fn offset_can_be_deleted_only_if_no_member_subscribes_to_its_topic() {
    let mut harness = Harness::new();
    harness.accepted(joining("a"));
    commit(&mut harness, 9, ("a", 2), 0);
    for (pattern, expected, offset) in [
        (None, ErrorCode::GroupSubscribedToTopic, 0),
        (Some("t.*"), ErrorCode::GroupSubscribedToTopic, 0),
        (Some("u.*"), ErrorCode::None, -1),
    ] {
        let epoch = harness.describe_consumer_group().members[0].member_epoch;
        harness.accepted(ConsumerGroupHeartbeatRequest {
            subscribed_topic_names: pattern.map(|_| Vec::new()),
            subscribed_topic_regex: pattern.map(str::to_owned),
            ..heartbeat("a", epoch)
        });
        assert_eq!(delete_offset(&mut harness, "t"), (ErrorCode::None, Some(expected)), "{pattern:?}");
        harness.assert_durable(Ok(offset));
    }
}

#[test]
fn member_fetches_offsets_only_in_its_epoch() {
    let mut harness = Harness::stable_consumers();
    for (member_id, member_epoch, expected) in [
        (None, -1, ErrorCode::None),
        (Some("a"), 3, ErrorCode::None),
        (Some("a"), 2, ErrorCode::StaleMemberEpoch),
        (Some("c"), 3, ErrorCode::UnknownMemberId),
    ] {
        let group_id = GROUP.to_owned();
        let member_id = member_id.map(str::to_owned);
        let request = OffsetFetchRequestGroup { group_id, member_id, member_epoch, ..Default::default() };
        let ticket = harness.send(GroupRequestBody::FetchOffsets { request, require_stable: false });
        let Some(GroupResponse::FetchOffsets(response)) = harness.take_response(ticket) else { panic!("no response") };
        assert_eq!(response.error_code, expected.code());
    }
}

#[test]
fn offsets_and_group_expire_only_after_the_members_have_left() {
    let mut harness = Harness::stable_consumers();
    commit(&mut harness, 9, ("a", 3), 0);
    let late = Clock { wall_ms: i64::MAX, ..harness.clock() };
    assert!(harness.coordinator.expire_offsets(late).is_empty());
    harness.advance_to(45_000);
    assert_eq!(commit(&mut harness, 2, ("", -1), 1), ErrorCode::None);
    let effects = harness.coordinator.expire_offsets(late);
    harness.process(effects);
    assert!(harness.coordinator.is_empty() && harness.compacted_log().is_empty());
}

#[test]
fn only_an_empty_group_can_be_deleted() {
    let mut harness = Harness::stable_consumers();
    for (member_id, expected) in [("a", ErrorCode::NonEmptyGroup), ("b", ErrorCode::None)] {
        harness.accepted(heartbeat(member_id, -1));
        let ticket = harness.send(GroupRequestBody::Delete { group_id: GROUP.to_owned() });
        assert_eq!(harness.take_response(ticket), Some(GroupResponse::Delete(expected)));
    }
    assert!(harness.compacted_log().is_empty());
    assert_eq!(harness.describe_consumer_group().error_message.unwrap(), "Group g not found.");
}

#[test]
fn group_is_listed_with_its_type_and_is_unknown_to_describe_groups() {
    let mut harness = Harness::stable_consumers();
    for (state, group_type, count) in [(" stable", "Consumer", 1), ("Stable", "classic", 0), ("Empty", "consumer", 0)] {
        let states = matching_states(&[state.to_owned()], &[group_type.to_owned()]);
        let ticket = harness.send(GroupRequestBody::List { states });
        let Some(GroupResponse::List { groups, .. }) = harness.take_response(ticket) else { panic!("no response") };
        let listed = groups.iter().map(|group| [&group.group_type, &group.protocol_type, &group.group_state]);
        assert_eq!(listed.collect::<Vec<_>>(), vec![["consumer", "consumer", "Stable"]; count]);
    }
    let ticket = harness.send(GroupRequestBody::Describe { version: 6, group_id: GROUP.to_owned() });
    let Some(GroupResponse::Describe(group)) = harness.take_response(ticket) else { panic!("no response") };
    assert_eq!(
        (group.group_state.as_str(), group.error_message.as_deref()),
        ("Dead", Some("Group g is not a classic group."))
    );
}
