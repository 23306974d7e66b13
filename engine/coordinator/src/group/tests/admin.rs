//! Tests for describing, listing and deleting groups and offsets.

use sakia_protocol::messages::describe_groups::DescribedGroup;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};

use super::*;
use crate::group::matching_states;

fn commit(harness: &mut Harness, topic: &str, member_id: &str, generation: i32) {
    let ticket = send_commit(harness, topic, member_id, generation);
    harness.take_response(ticket).expect("the commit has a response");
}

fn send_commit(harness: &mut Harness, topic: &str, member_id: &str, generation: i32) -> Ticket {
    let entry = OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() };
    let entries = OffsetCommitRequestTopic { name: topic.to_owned(), partitions: vec![entry], ..Default::default() };
    harness.send(GroupRequestBody::Commit {
        version: 8,
        request: OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: generation,
            member_id: member_id.to_owned(),
            topics: vec![entries],
            ..Default::default()
        },
    })
}

fn describe(harness: &mut Harness, version: i16) -> DescribedGroup {
    let ticket = harness.send(GroupRequestBody::Describe { version, group_id: GROUP.to_owned() });
    match harness.take_response(ticket) {
        Some(GroupResponse::Describe(response)) => response,
        other => panic!("{other:?}"),
    }
}

fn listed(harness: &mut Harness, states: &[&str], types: &[&str]) -> Vec<String> {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let ticket = harness.send(GroupRequestBody::List { states: matching_states(&owned(states), &owned(types)) });
    match harness.take_response(ticket) {
        Some(GroupResponse::List { groups, .. }) => groups.into_iter().map(|group| group.group_state).collect(),
        other => panic!("{other:?}"),
    }
}

pub(super) fn delete(harness: &mut Harness) -> ErrorCode {
    let ticket = harness.send(GroupRequestBody::Delete { group_id: GROUP.to_owned() });
    match harness.take_response(ticket) {
        Some(GroupResponse::Delete(error)) => error,
        other => panic!("{other:?}"),
    }
}

pub(super) fn delete_offset(harness: &mut Harness, topic: &str) -> (ErrorCode, Option<ErrorCode>) {
    let entries = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: topic.to_owned(), partitions: entries }];
    let ticket =
        harness.send(GroupRequestBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
    match harness.take_response(ticket) {
        Some(GroupResponse::DeleteOffsets(response)) => {
            let entry = response.topics.first().map(|topic| ErrorCode::from_wire(topic.partitions[0].error_code));
            (ErrorCode::from_wire(response.error_code), entry)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn unknown_group_is_dead_and_an_error_since_version_6() {
    let mut harness = Harness::new();
    let old = describe(&mut harness, 5);
    assert_eq!((old.error_code, old.group_state.as_str()), (0, "Dead"));
    let new = describe(&mut harness, 6);
    assert_eq!((ErrorCode::from_wire(new.error_code), new.group_state.as_str()), (ErrorCode::GroupIdNotFound, "Dead"));
    assert_eq!(delete(&mut harness), ErrorCode::GroupIdNotFound);
    assert_eq!(delete_offset(&mut harness, "t").0, ErrorCode::GroupIdNotFound);
}

#[test]
fn describe_shows_metadata_only_in_stable_group_and_assignments_until_a_generation_has_none() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    let described = describe(&mut harness, 5);
    assert_eq!((described.group_state.as_str(), described.protocol_type.as_str()), ("Stable", "consumer"));
    assert_eq!(described.protocol_data, "range");
    let member = described.members.iter().find(|member| member.member_id == leader).expect("leader should be a member");
    assert_eq!((&member.member_assignment[..], member.client_host.as_str()), (&b"one"[..], "/10.0.0.1"));
    assert_eq!(member.member_metadata, subscription(&["t"]));
    harness.join_new();
    let described = describe(&mut harness, 5);
    assert_eq!((described.group_state.as_str(), described.protocol_data.as_str()), ("PreparingRebalance", ""));
    assert!(described.members.iter().all(|member| member.member_metadata.is_empty()));
    let assigned = |harness: &mut Harness| {
        describe(harness, 5).members.iter().filter(|member| !member.member_assignment.is_empty()).count()
    };
    assert_eq!(assigned(&mut harness), 2);
    harness.join(&leader);
    harness.join(&other);
    assert_eq!((assigned(&mut harness), harness.state()), (2, (State::CompletingRebalance, 3)));
    harness.join_new();
    assert_eq!(assigned(&mut harness), 0);
}

#[test]
fn large_state_filter_resolves_to_distinct_states() {
    let mut names = vec!["nonsense".to_owned(); 1000];
    names.extend(["stable", "Stable", "EMPTY"].map(str::to_owned));
    assert_eq!(
        matching_states(&names, &["classic".to_owned()]),
        [State::Empty, State::Stable].map(GroupState::Classic)
    );
}

#[test]
fn lists_are_filtered_by_state_and_type() {
    let mut harness = Harness::new();
    harness.stable_pair();
    assert_eq!(listed(&mut harness, &[], &[]), ["Stable"]);
    assert_eq!(listed(&mut harness, &["stable", "Empty"], &["Classic"]), ["Stable"]);
    assert!(listed(&mut harness, &["Empty"], &[]).is_empty());
    assert!(listed(&mut harness, &[], &["consumer"]).is_empty());
}

#[test]
fn only_empty_group_can_be_deleted_and_deletion_is_durable() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    commit(&mut harness, "t", &leader, 2);
    assert_eq!(delete(&mut harness), ErrorCode::NonEmptyGroup);
    harness.leave(&leader, None);
    harness.leave(&other, None);
    assert_eq!(delete(&mut harness), ErrorCode::None);
    assert!(harness.coordinator.is_empty());
    harness.restart();
    assert!(harness.coordinator.is_empty());
}

#[test]
fn in_flight_commit_does_not_restore_deleted_group() {
    let mut harness = Harness::new();
    commit(&mut harness, "t", "", -1);
    harness.pause_appends();
    let entry = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
    let entries = OffsetCommitRequestTopic { name: "t".to_owned(), partitions: vec![entry], ..Default::default() };
    let late = harness.send(GroupRequestBody::Commit {
        version: 8,
        request: OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            generation_id_or_member_epoch: -1,
            topics: vec![entries],
            ..Default::default()
        },
    });
    let deleted = harness.send(GroupRequestBody::Delete { group_id: GROUP.to_owned() });
    harness.resume_appends(Ok(()));
    assert!(harness.take_response(late).is_some());
    assert_eq!(harness.take_response(deleted), Some(GroupResponse::Delete(ErrorCode::None)));
    assert!(harness.coordinator.is_empty());
    harness.restart();
    assert!(harness.coordinator.is_empty(), "replay gives the same result");
}

#[test]
fn offsets_of_subscribed_topics_cannot_be_deleted() {
    let mut harness = Harness::new();
    let (leader, _) = harness.stable_pair();
    commit(&mut harness, "t", &leader, 2);
    commit(&mut harness, "u", &leader, 2);
    assert_eq!(delete_offset(&mut harness, "t"), (ErrorCode::None, Some(ErrorCode::GroupSubscribedToTopic)));
    assert_eq!(delete_offset(&mut harness, "u"), (ErrorCode::None, Some(ErrorCode::None)));
    assert_eq!(harness.group().offsets.len(), 1);
}

#[test]
fn offset_delete_depends_on_the_protocol_type_if_subscriptions_are_unknown() {
    let subscribed = (ErrorCode::None, Some(ErrorCode::GroupSubscribedToTopic));
    for (protocol_type, metadata, expected) in
        [("consumer", Bytes::new(), subscribed), ("connect", subscription(&["t"]), (ErrorCode::NonEmptyGroup, None))]
    {
        let mut harness = Harness::new();
        let mut request = JoinGroupRequest { protocol_type: protocol_type.to_owned(), ..join_request("", None) };
        request.protocols[0].metadata = metadata;
        harness.join_with(3, request);
        assert_eq!(delete_offset(&mut harness, "u"), expected);
    }
}

#[test]
fn topic_deletion_removes_its_offsets() {
    let mut harness = Harness::new();
    commit(&mut harness, "t", "", -1);
    commit(&mut harness, "u", "", -1);
    let effects = harness.coordinator.on_topics_deleted(&["t".to_owned()].into(), harness.clock());
    harness.process(effects);
    harness.restart();
    assert_eq!(harness.group().offsets.len(), 1);
    assert!(harness.group().offsets.get("u", 0).is_some());
}

#[test]
fn in_flight_commit_is_discarded_by_group_topic_or_offset_deletion() {
    for (what, kept) in [("group", 0), ("topic", 1), ("offset", 1)] {
        let mut harness = Harness::new();
        commit(&mut harness, "u", "", -1);
        harness.pause_appends();
        let late = send_commit(&mut harness, "t", "", -1);
        match what {
            "group" => {
                harness.send(GroupRequestBody::Delete { group_id: GROUP.to_owned() });
            }
            "topic" => {
                let effects = harness.coordinator.on_topics_deleted(&["t".to_owned()].into(), harness.clock());
                harness.process(effects);
            }
            _ => {
                let entries = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
                let topics = vec![OffsetDeleteRequestTopic { name: "t".to_owned(), partitions: entries }];
                harness
                    .send(GroupRequestBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
            }
        }
        harness.resume_appends(Ok(()));
        assert!(harness.take_response(late).is_some());
        let offsets = |harness: &Harness| harness.coordinator.group(GROUP).map_or(0, |group| group.offsets.len());
        assert_eq!(offsets(&harness), kept, "{what}");
        harness.restart();
        assert_eq!(offsets(&harness), kept, "{what}: replay gives the same result");
    }
}

#[test]
fn offset_with_in_flight_commit_does_not_expire() {
    let mut harness = Harness::new();
    commit(&mut harness, "t", "", -1);
    harness.advance_to(8 * 24 * 60 * 60 * 1000);
    harness.pause_appends();
    send_commit(&mut harness, "t", "", -1);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    harness.resume_appends(Ok(()));
    assert!(harness.group().offsets.get("t", 0).is_some());
    harness.restart();
    assert!(harness.coordinator.group(GROUP).is_some(), "replay gives the same result");
}

#[test]
fn bulk_offset_delete_scales_with_large_in_flight_commit() {
    // A quadratic search would take minutes and block the shard's other groups.
    const MANY: i32 = 50_000;
    let mut harness = Harness::new();
    commit(&mut harness, "u", "", -1);
    harness.pause_appends();
    let entry =
        |partition_index| OffsetCommitRequestPartition { partition_index, committed_offset: 1, ..Default::default() };
    let partitions = (0..MANY).map(entry);
    let entries =
        OffsetCommitRequestTopic { name: "t".to_owned(), partitions: partitions.collect(), ..Default::default() };
    let group_id = GROUP.to_owned();
    let topics = vec![entries];
    harness.send(GroupRequestBody::Commit {
        version: 8,
        request: OffsetCommitRequest { group_id, topics, ..Default::default() },
    });
    let partitions = (0..MANY).map(|partition_index| OffsetDeleteRequestPartition { partition_index });
    let topics = vec![OffsetDeleteRequestTopic { name: "t".to_owned(), partitions: partitions.collect() }];
    harness.send(GroupRequestBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
    harness.resume_appends(Ok(()));
    assert_eq!(harness.group().offsets.len(), 1);
}

#[test]
fn recreated_group_ignores_assignment_of_deleted_group() {
    let mut harness = Harness::new();
    let first = harness.join_new();
    let first = harness.expect_join(first).member_id;
    harness.pause_appends();
    harness.sync(&first, 1, &[(&first, "one")]);
    assert_eq!(harness.leave(&first, None), ErrorCode::None);
    harness.send(GroupRequestBody::Delete { group_id: GROUP.to_owned() });
    let second = harness.join_new();
    assert_eq!(harness.expect_join(second).generation_id, 1);
    harness.resume_appends(Ok(()));
    assert_eq!(harness.state(), (State::CompletingRebalance, 1), "the new leader has not sent an assignment");
}
