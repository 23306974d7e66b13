//! Tests for the records and the offsets of streams groups, and for their conversion and deletion.

use sakia_protocol::messages::streams_group_heartbeat::CopartitionGroup;

use super::*;
use crate::group::modern::member::{CurrentAssignment, MemberState};
use crate::group::modern::records::ModernRecord;
use crate::group::streams::task::{Role, Task, TaskReplica};
use crate::group::streams::{StreamsDetails, StreamsMemberMetadata};
use crate::group::tests::admin::delete;
use crate::group::tests::commits::{codes, commit_request, entry, offset};
use crate::group::tests::consumer::assert_bytes;

fn commit(harness: &mut Harness, member_id: &str, epoch: i32, partition: i32) -> ErrorCode {
    let request = commit_request(member_id, epoch, vec![entry(partition, 7, "")]);
    let ticket = harness.send(GroupRequestBody::Commit { version: 9, request });
    codes(harness, ticket)[0].1
}

#[test]
fn records_follow_kafkas_schemas_and_truncated_values_are_rejected() {
    let replica = |role, id: &str, partition| TaskReplica { role, task: Task { subtopology: id.into(), partition } };
    let replicas = [replica(Role::Active, "0", 0), replica(Role::Active, "0", 2), replica(Role::Standby, "1", 1)];
    let metadata = Some(StreamsMemberMetadata {
        instance_id: Some("i".to_owned()),
        client_id: "c".to_owned(),
        client_host: "/h".to_owned(),
        rebalance_timeout_ms: 9,
        details: StreamsDetails {
            topology_epoch: 1,
            process_id: "p".into(),
            endpoint: endpoint(8080),
            client_tags: vec![pair("k", "v")],
        },
        ..Default::default()
    });
    let assignment = Some(CurrentAssignment {
        epoch: 5,
        previous_epoch: 4,
        state: MemberState::Unrevoked,
        assigned: replicas.clone().into_iter().zip([3, 5, 5]).collect(),
        revoking: [(replica(Role::Active, "1", 1), 2)].into(),
    });
    let changelog = TopicInfo { replication_factor: 3, topic_configs: vec![pair("k", "v")], ..topic_info("c", 0) };
    let group = CopartitionGroup { source_topics: vec![0], repartition_source_topics: vec![0], ..Default::default() };
    let subtopology = Subtopology {
        state_changelog_topics: vec![changelog],
        repartition_sink_topics: names(&["r"]),
        repartition_source_topics: vec![topic_info("r", 2)],
        copartition_groups: vec![group],
        ..reading("0", &["t"])
    };
    let cases = [
        (ModernRecord::GroupEpoch(Some((5, 7))), "0011000167", "0000 00000005 0000000000000007 00"),
        (ModernRecord::AssignmentEpoch(Some((5, 9))), "0014000167", "0000 00000005 01 00 08 0000000000000009"),
        (
            ModernRecord::Member { member_id: "m".to_owned(), metadata },
            "001300016700016d",
            "0000 0269 00 0263 032f68 00000009 00000001 0270 01 0268 1f90 00 02 026b 0276 00 00",
        ),
        (
            ModernRecord::Target { member_id: "m".to_owned(), items: Some(replicas.into()) },
            "001500016700016d",
            "0000 02 0230 03 00000000 00000002 00 02 0231 02 00000001 00 01 00",
        ),
        (
            ModernRecord::Current { member_id: "m".to_owned(), assignment },
            "001600016700016d",
            "0000 00000005 00000004 02 \
             02 0230 03 00000000 00000002 01 00 09 03 00000003 00000005 02 0231 02 00000001 00 01 \
             02 0231 02 00000001 01 00 05 02 00000002 01 01 00",
        ),
        (
            ModernRecord::State(Some(Topology { epoch: 1, subtopologies: vec![subtopology] })),
            "0017000167",
            "0000 00000001 02 0230 02 0274 01 02 0263 00000000 0003 02 026b 0276 00 00 \
             02 0272 02 0272 00000002 0000 01 00 02 02 0000 01 02 0000 00 00 00",
        ),
    ];
    for (record, key, value) in cases {
        assert_bytes(&GroupRecord::Streams { group_id: GROUP.to_owned(), record }, key, &value.replace(' ', ""));
    }
}

#[test]
fn compacted_log_restores_the_group_in_any_order_without_a_rebalance() {
    let mut harness = stable_group_of(Request { user_endpoint: endpoint(1), ..joining("a") }, joining("b"));
    let before = describe(&mut harness);
    let mut records = harness.compacted_log();
    for _ in 0..records.len() {
        records.rotate_left(1);
        harness.replace_log(records.clone());
        harness.restart();
        assert_eq!(describe(&mut harness), before);
        assert_eq!(accepted(&mut harness, heartbeat("a", 3)), (3, None));
    }
}

#[test]
fn members_rejoin_if_the_topology_was_lost() {
    let mut harness = stable_group();
    let mut records = harness.compacted_log();
    records.retain(|record| !matches!(record, GroupRecord::Streams { record: ModernRecord::State(_), .. }));
    harness.replace_log(records);
    harness.restart();
    assert_eq!(rejected(&mut harness, heartbeat("a", 3)), ErrorCode::FencedMemberEpoch);
    assert_eq!(accepted(&mut harness, joining("a")), (4, assigned(&[0, 1], &[2, 3])));
}

#[test]
fn earlier_epoch_may_commit_only_for_active_tasks_that_the_member_has_owned_since() {
    let mut harness = stable_group();
    harness.restart();
    for (member_id, epoch, partition, expected) in [
        ("a", 3, 0, ErrorCode::None),
        ("a", 2, 0, ErrorCode::None),
        ("a", 1, 0, ErrorCode::StaleMemberEpoch),
        ("a", 2, 2, ErrorCode::StaleMemberEpoch),
        ("b", 2, 2, ErrorCode::StaleMemberEpoch),
        ("", -1, 0, ErrorCode::UnknownMemberId),
    ] {
        assert_eq!(commit(&mut harness, member_id, epoch, partition), expected, "{member_id} in epoch {epoch}");
    }
}

#[test]
fn only_an_empty_group_changes_its_type_and_it_keeps_its_offsets() {
    let mut harness = prepared(Harness::new());
    assert_eq!(commit(&mut harness, "", -1, 0), ErrorCode::None);
    let ticket = harness.join_new();
    let classic_member = harness.expect_join(ticket).member_id;
    assert_eq!(rejected(&mut harness, joining("a")), ErrorCode::GroupIdNotFound);
    harness.leave(&classic_member, None);
    respond(&mut harness, joining("a"));
    harness.restart();
    assert_eq!((describe(&mut harness).members.len(), offset(&mut harness)), (1, 7));

    let ticket = harness.join_new();
    assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::InconsistentGroupProtocol);
    respond(&mut harness, heartbeat("a", -1));
    let ticket = harness.join_new();
    assert_eq!((error(&harness.expect_join(ticket)), offset(&mut harness)), (ErrorCode::None, 7));
    assert!(harness.compacted_log().iter().all(|record| !matches!(record, GroupRecord::Streams { .. })));
}

#[test]
fn deletion_of_an_empty_group_leaves_no_keys() {
    let mut harness = stable_group();
    assert_eq!(commit(&mut harness, "a", 3, 0), ErrorCode::None);
    assert_eq!(delete(&mut harness), ErrorCode::NonEmptyGroup);
    harness.advance_to(45_000);
    assert_eq!(delete(&mut harness), ErrorCode::None);
    assert!(harness.compacted_log().is_empty());
}
