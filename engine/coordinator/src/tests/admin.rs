//! Tests for describing, listing and deleting groups and offsets.

use sakia_protocol::messages::describe_groups::DescribedGroup;
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};

use super::*;
use crate::states_named;

fn commit(rig: &mut Rig, topic: &str, member_id: &str, generation: i32) {
    let ticket = ask_commit(rig, topic, member_id, generation);
    rig.answer(ticket).expect("the commit has a response");
}

fn ask_commit(rig: &mut Rig, topic: &str, member_id: &str, generation: i32) -> Ticket {
    let row = OffsetCommitRequestPartition { committed_offset: 1, ..Default::default() };
    let rows = OffsetCommitRequestTopic { name: topic.to_owned(), partitions: vec![row], ..Default::default() };
    rig.ask(GroupBody::Commit(OffsetCommitRequest {
        group_id: GROUP.to_owned(),
        generation_id_or_member_epoch: generation,
        member_id: member_id.to_owned(),
        topics: vec![rows],
        ..Default::default()
    }))
}

fn describe(rig: &mut Rig, version: i16) -> DescribedGroup {
    let ticket = rig.ask(GroupBody::Describe { version, group_id: GROUP.to_owned() });
    match rig.answer(ticket) {
        Some(GroupAnswer::Describe(answer)) => answer,
        other => panic!("{other:?}"),
    }
}

fn listed(rig: &mut Rig, states: &[&str], types: &[&str]) -> Vec<String> {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let ticket = rig.ask(GroupBody::List { states: states_named(&owned(states), &owned(types)) });
    match rig.answer(ticket) {
        Some(GroupAnswer::List { groups, .. }) => groups.into_iter().map(|group| group.group_state).collect(),
        other => panic!("{other:?}"),
    }
}

fn delete(rig: &mut Rig) -> ErrorCode {
    let ticket = rig.ask(GroupBody::Delete { group_id: GROUP.to_owned() });
    match rig.answer(ticket) {
        Some(GroupAnswer::Delete(error)) => error,
        other => panic!("{other:?}"),
    }
}

fn delete_offset(rig: &mut Rig, topic: &str) -> (ErrorCode, Option<ErrorCode>) {
    let rows = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: topic.to_owned(), partitions: rows }];
    let ticket = rig.ask(GroupBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
    match rig.answer(ticket) {
        Some(GroupAnswer::DeleteOffsets(answer)) => {
            let row = answer.topics.first().map(|topic| ErrorCode::from_wire(topic.partitions[0].error_code));
            (ErrorCode::from_wire(answer.error_code), row)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn unknown_group_is_dead_and_an_error_since_version_6() {
    let mut rig = Rig::new();
    let old = describe(&mut rig, 5);
    assert_eq!((old.error_code, old.group_state.as_str()), (0, "Dead"));
    let new = describe(&mut rig, 6);
    assert_eq!((ErrorCode::from_wire(new.error_code), new.group_state.as_str()), (ErrorCode::GroupIdNotFound, "Dead"));
    assert_eq!(delete(&mut rig), ErrorCode::GroupIdNotFound);
    assert_eq!(delete_offset(&mut rig, "t").0, ErrorCode::GroupIdNotFound);
}

#[test]
fn describe_shows_assignments_only_in_stable_group() {
    let mut rig = Rig::new();
    let (leader, _) = rig.stable_pair();
    let shown = describe(&mut rig, 5);
    assert_eq!((shown.group_state.as_str(), shown.protocol_type.as_str()), ("Stable", "consumer"));
    assert_eq!(shown.protocol_data, "range");
    let member = shown.members.iter().find(|member| member.member_id == leader).expect("it is a member");
    assert_eq!((&member.member_assignment[..], member.client_host.as_str()), (&b"one"[..], "/10.0.0.1"));
    assert_eq!(member.member_metadata, subscription(&["t"]));
    rig.join_new();
    let shown = describe(&mut rig, 5);
    assert_eq!((shown.group_state.as_str(), shown.protocol_data.as_str()), ("PreparingRebalance", ""));
    assert!(shown.members.iter().all(|member| member.member_assignment.is_empty()));
}

#[test]
fn large_state_filter_resolves_to_distinct_states() {
    let mut names = vec!["nonsense".to_owned(); 1000];
    names.extend(["stable", "Stable", "EMPTY"].map(str::to_owned));
    assert_eq!(states_named(&names, &[]), [State::Empty, State::Stable]);
}

#[test]
fn lists_are_filtered_by_state_and_type() {
    let mut rig = Rig::new();
    rig.stable_pair();
    assert_eq!(listed(&mut rig, &[], &[]), ["Stable"]);
    assert_eq!(listed(&mut rig, &["stable", "Empty"], &["Classic"]), ["Stable"]);
    assert!(listed(&mut rig, &["Empty"], &[]).is_empty());
    assert!(listed(&mut rig, &[], &["consumer"]).is_empty());
}

#[test]
fn only_empty_group_can_be_deleted_and_deletion_is_durable() {
    let mut rig = Rig::new();
    let (leader, other) = rig.stable_pair();
    commit(&mut rig, "t", &leader, 2);
    assert_eq!(delete(&mut rig), ErrorCode::NonEmptyGroup);
    rig.leave(&leader, None);
    rig.leave(&other, None);
    assert_eq!(delete(&mut rig), ErrorCode::None);
    assert!(rig.coordinator.is_empty());
    rig.restart();
    assert!(rig.coordinator.is_empty());
}

#[test]
fn in_flight_commit_does_not_restore_deleted_group() {
    let mut rig = Rig::new();
    commit(&mut rig, "t", "", -1);
    rig.hold();
    let row = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
    let rows = OffsetCommitRequestTopic { name: "t".to_owned(), partitions: vec![row], ..Default::default() };
    let late = rig.ask(GroupBody::Commit(OffsetCommitRequest {
        group_id: GROUP.to_owned(),
        generation_id_or_member_epoch: -1,
        topics: vec![rows],
        ..Default::default()
    }));
    let deleted = rig.ask(GroupBody::Delete { group_id: GROUP.to_owned() });
    rig.let_go(Ok(()));
    assert!(rig.answer(late).is_some());
    assert_eq!(rig.answer(deleted), Some(GroupAnswer::Delete(ErrorCode::None)));
    assert!(rig.coordinator.is_empty());
    rig.restart();
    assert!(rig.coordinator.is_empty(), "replay gives the same result");
}

#[test]
fn offsets_of_subscribed_topics_cannot_be_deleted() {
    let mut rig = Rig::new();
    let (leader, _) = rig.stable_pair();
    commit(&mut rig, "t", &leader, 2);
    commit(&mut rig, "u", &leader, 2);
    assert_eq!(delete_offset(&mut rig, "t"), (ErrorCode::None, Some(ErrorCode::GroupSubscribedToTopic)));
    assert_eq!(delete_offset(&mut rig, "u"), (ErrorCode::None, Some(ErrorCode::None)));
    assert_eq!(rig.group().offsets.len(), 1);
}

#[test]
fn topic_deletion_removes_its_offsets() {
    let mut rig = Rig::new();
    commit(&mut rig, "t", "", -1);
    commit(&mut rig, "u", "", -1);
    let effects = rig.coordinator.on_topic_deleted("t", rig.clock());
    rig.take(effects);
    rig.restart();
    assert_eq!(rig.group().offsets.len(), 1);
    assert!(rig.group().offsets.of("u", 0).is_some());
}

#[test]
fn in_flight_commit_is_discarded_by_group_topic_or_offset_deletion() {
    for (what, kept) in [("group", 0), ("topic", 1), ("offset", 1)] {
        let mut rig = Rig::new();
        commit(&mut rig, "u", "", -1);
        rig.hold();
        let late = ask_commit(&mut rig, "t", "", -1);
        match what {
            "group" => {
                rig.ask(GroupBody::Delete { group_id: GROUP.to_owned() });
            }
            "topic" => {
                let effects = rig.coordinator.on_topic_deleted("t", rig.clock());
                rig.take(effects);
            }
            _ => {
                let rows = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
                let topics = vec![OffsetDeleteRequestTopic { name: "t".to_owned(), partitions: rows }];
                rig.ask(GroupBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
            }
        }
        rig.let_go(Ok(()));
        assert!(rig.answer(late).is_some());
        let offsets = |rig: &Rig| rig.coordinator.group(GROUP).map_or(0, |group| group.offsets.len());
        assert_eq!(offsets(&rig), kept, "{what}");
        rig.restart();
        assert_eq!(offsets(&rig), kept, "{what}: replay gives the same result");
    }
}

#[test]
fn offset_with_in_flight_commit_does_not_expire() {
    let mut rig = Rig::new();
    commit(&mut rig, "t", "", -1);
    rig.until(8 * 24 * 60 * 60 * 1000);
    rig.hold();
    ask_commit(&mut rig, "t", "", -1);
    let effects = rig.coordinator.expire_offsets(rig.clock());
    rig.take(effects);
    rig.let_go(Ok(()));
    assert!(rig.group().offsets.of("t", 0).is_some());
    rig.restart();
    assert!(rig.coordinator.group(GROUP).is_some(), "replay gives the same result");
}

#[test]
fn bulk_offset_delete_scales_with_large_in_flight_commit() {
    // A quadratic search would take minutes and block the shard's other groups.
    const MANY: i32 = 50_000;
    let mut rig = Rig::new();
    commit(&mut rig, "u", "", -1);
    rig.hold();
    let row =
        |partition_index| OffsetCommitRequestPartition { partition_index, committed_offset: 1, ..Default::default() };
    let partitions = (0..MANY).map(row);
    let rows =
        OffsetCommitRequestTopic { name: "t".to_owned(), partitions: partitions.collect(), ..Default::default() };
    let (group_id, topics) = (GROUP.to_owned(), vec![rows]);
    rig.ask(GroupBody::Commit(OffsetCommitRequest { group_id, topics, ..Default::default() }));
    let partitions = (0..MANY).map(|partition_index| OffsetDeleteRequestPartition { partition_index });
    let topics = vec![OffsetDeleteRequestTopic { name: "t".to_owned(), partitions: partitions.collect() }];
    rig.ask(GroupBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }));
    rig.let_go(Ok(()));
    assert_eq!(rig.group().offsets.len(), 1);
}

#[test]
fn recreated_group_ignores_assignment_of_deleted_group() {
    let mut rig = Rig::new();
    let first = rig.join_new();
    let first = rig.joined(first).member_id;
    rig.hold();
    rig.sync(&first, 1, &[(&first, "one")]);
    assert_eq!(rig.leave(&first, None), ErrorCode::None);
    rig.ask(GroupBody::Delete { group_id: GROUP.to_owned() });
    let second = rig.join_new();
    assert_eq!(rig.joined(second).generation_id, 1);
    rig.let_go(Ok(()));
    assert_eq!(rig.state(), (State::CompletingRebalance, 1), "the new leader has not sent an assignment");
}
