//! Tests for the offsets of consumer groups, and for the administrative requests that both types of group share.

use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_fetch::OffsetFetchRequestGroup;

use super::*;
use crate::group::matching_states;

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
fn member_fetches_offsets_only_in_its_epoch() {
    let mut harness = Harness::stable_consumers();
    for (member_id, member_epoch, expected) in [
        (None, -1, ErrorCode::None),
        (Some("a"), 3, ErrorCode::None),
        (Some("a"), 2, ErrorCode::StaleMemberEpoch),
        (Some("c"), 3, ErrorCode::UnknownMemberId),
    ] {
        let (group_id, member_id) = (GROUP.to_owned(), member_id.map(str::to_owned));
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
