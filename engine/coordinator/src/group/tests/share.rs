//! Tests for the membership of share groups (KIP-932), and for the changes of their state.

use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlteredPartition, AlteredTopic,
};
use sakia_protocol::messages::delete_share_group_offsets::{DeleteShareGroupOffsetsRequest, DeletedTopic};
use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

use super::consumer::{TOPIC_ID, assert_bytes};
use super::*;
use crate::group::modern::member::{CurrentAssignment, MemberMetadata};
use crate::group::modern::records::ModernRecord;
use crate::group::share::{StateChange, StateDirectory, TopicState, finish_state_change, validate_heartbeat};

fn partition(index: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: TOPIC_ID, partition: PartitionIndex::new(index) }
}

fn heartbeat(member_id: &str, member_epoch: i32) -> ShareGroupHeartbeatRequest {
    let group_id = GROUP.to_owned();
    ShareGroupHeartbeatRequest { group_id, member_id: member_id.to_owned(), member_epoch, ..Default::default() }
}

fn joining(member_id: &str) -> ShareGroupHeartbeatRequest {
    ShareGroupHeartbeatRequest { subscribed_topic_names: Some(vec!["t".to_owned()]), ..heartbeat(member_id, 0) }
}

fn reset(topic: &str, offsets: &[(i32, i64)]) -> GroupRequestBody {
    let partitions =
        offsets.iter().map(|&(partition_index, start_offset)| AlteredPartition { partition_index, start_offset });
    let topics = vec![AlteredTopic { topic_name: topic.to_owned(), partitions: partitions.collect() }];
    GroupRequestBody::AlterShareOffsets(AlterShareGroupOffsetsRequest { group_id: GROUP.to_owned(), topics })
}

fn delete_group() -> GroupRequestBody {
    GroupRequestBody::Delete { group_id: GROUP.to_owned() }
}

fn initialization(state_epoch: i32, indexes: std::ops::Range<i32>, start_offset: i64) -> StateChange {
    StateChange::Initialize {
        state_epoch,
        start_offsets: indexes.map(|index| (partition(index), start_offset)).collect(),
    }
}

impl Harness {
    fn call(&mut self, body: GroupRequestBody) -> GroupResponse {
        let ticket = self.send(body);
        self.take_response(ticket).unwrap()
    }

    fn share_heartbeat(&mut self, request: ShareGroupHeartbeatRequest) -> ShareGroupHeartbeatResponse {
        match self.call(GroupRequestBody::ShareHeartbeat(request)) {
            GroupResponse::ShareHeartbeat(response) => response,
            other => panic!("expected a ShareGroupHeartbeat response, got {other:?}"),
        }
    }

    /// Sends a heartbeat that must succeed. Returns the member epoch and the indexes of the assigned partitions.
    fn share_accepted(&mut self, request: ShareGroupHeartbeatRequest) -> (i32, Option<Vec<i32>>) {
        let response = self.share_heartbeat(request);
        assert_eq!(response.error_code, 0, "{response:?}");
        let topics = response.assignment.map(|assignment| assignment.topic_partitions.into_iter());
        (response.member_epoch, topics.map(|topics| topics.flat_map(|topic| topic.partitions).collect()))
    }

    fn share_rejected(&mut self, request: ShareGroupHeartbeatRequest) -> ErrorCode {
        ErrorCode::from_wire(self.share_heartbeat(request).error_code)
    }

    fn take_state_change(&mut self) -> Option<StateChange> {
        let changes = std::mem::take(&mut self.events).into_iter().filter_map(|command| match command {
            GroupCommand::ChangeShareState { change, .. } => Some(change),
            _ => None,
        });
        let mut changes: Vec<_> = changes.collect();
        assert!(changes.len() <= 1, "a group has one change at a time");
        changes.pop()
    }

    fn finish_state_change(&mut self, result: Result<(), ErrorCode>) {
        let clock = self.clock();
        let effects = finish_state_change(&mut self.coordinator, GROUP, result, clock);
        self.process(effects);
    }

    fn initialized_partitions(&mut self) -> Vec<i32> {
        let GroupResponse::ShareTopics(Ok(directory)) =
            self.call(GroupRequestBody::ShareTopics { group_id: GROUP.to_owned() })
        else {
            panic!("the group is no share group")
        };
        directory.0.into_values().flat_map(|topic| topic.initialized).collect()
    }

    /// Forms a group in epoch 3, whose member `a` has all four partitions.
    fn share_group() -> Self {
        let mut harness = Self::new();
        assert_eq!(harness.share_accepted(joining("a")), (2, Some(vec![])));
        assert_eq!(harness.take_state_change(), Some(initialization(1, 0..4, -1)));
        assert_eq!(harness.share_accepted(heartbeat("a", 2)), (2, None));
        harness.finish_state_change(Ok(()));
        assert_eq!(harness.share_accepted(heartbeat("a", 2)), (3, Some(vec![0, 1, 2, 3])));
        harness
    }

    fn empty_share_group() -> Self {
        let mut harness = Self::share_group();
        assert_eq!(harness.share_accepted(heartbeat("a", -1)), (-1, None));
        harness
    }
}

#[test]
fn members_take_their_targets_at_once_and_share_partitions_if_they_outnumber_them() {
    let mut harness = Harness::share_group();
    assert_eq!(harness.share_accepted(joining("b")), (4, Some(vec![2, 3])));
    assert_eq!(harness.share_accepted(heartbeat("a", 3)), (4, Some(vec![0, 1])));
    assert_eq!(harness.share_accepted(heartbeat("a", 3)), (4, None));
    assert_eq!(harness.share_rejected(heartbeat("a", 2)), ErrorCode::FencedMemberEpoch);
    assert_eq!(harness.share_rejected(heartbeat("c", 4)), ErrorCode::UnknownMemberId);
    for member in ["c", "d", "e", "f"] {
        assert_eq!(harness.share_accepted(joining(member)).1.unwrap().len(), 1);
    }
    harness.metadata.config.lock().unwrap().max_size = 6;
    assert_eq!(harness.share_rejected(joining("g")), ErrorCode::GroupMaxSizeReached);
    harness.advance_to(45_000);
    assert_eq!(harness.group().membership.state().name(), "Empty");
}

#[test]
fn members_follow_the_leaders_in_their_racks() {
    let mut harness = Harness::share_group();
    *harness.metadata.leader_racks.lock().unwrap() = vec!["y", "x", "y", "x"];
    let in_rack = |rack: &str, request| ShareGroupHeartbeatRequest { rack_id: Some(rack.to_owned()), ..request };
    harness.share_accepted(in_rack("x", heartbeat("a", 3)));
    assert_eq!(harness.share_accepted(in_rack("y", joining("b"))), (5, Some(vec![0, 2])));
    *harness.metadata.version.lock().unwrap() += 1;
    assert_eq!(harness.share_accepted(heartbeat("b", 5)), (5, None));
    *harness.metadata.leader_racks.lock().unwrap() = vec!["y", "y", "x", "x"];
    *harness.metadata.version.lock().unwrap() += 1;
    assert_eq!(harness.share_accepted(heartbeat("b", 5)), (6, Some(vec![0, 1])));
}

#[test]
fn new_partitions_start_at_zero_and_are_assigned_only_once_they_have_state() {
    let mut harness = Harness::share_group();
    harness.set_topic("t", 1, 6);
    harness.pause_appends();
    harness.send(GroupRequestBody::ShareHeartbeat(heartbeat("a", 3)));
    assert_eq!(harness.take_state_change(), None, "no state may exist before the group has stored that");
    harness.resume_appends(Ok(()));
    assert_eq!(harness.take_state_change(), Some(initialization(3, 4..6, 0)));
    harness.finish_state_change(Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(harness.share_accepted(heartbeat("a", 4)), (4, None));
    assert_eq!(harness.take_state_change(), Some(initialization(4, 4..6, 0)));
    harness.restart();
    assert_eq!(harness.share_accepted(heartbeat("a", 4)), (4, None));
    assert_eq!(harness.take_state_change(), Some(initialization(4, 4..6, 0)));
    harness.finish_state_change(Ok(()));
    assert_eq!(harness.share_accepted(heartbeat("a", 4)), (5, Some(vec![0, 1, 2, 3, 4, 5])));
}

#[test]
fn reset_needs_an_empty_group_and_keeps_it_empty_until_it_is_done() {
    let mut harness = Harness::share_group();
    let GroupResponse::AlterShareOffsets(response) = harness.call(reset("t", &[(0, 7)])) else { panic!() };
    assert_eq!(response.error_code, ErrorCode::NonEmptyGroup.code());
    harness.share_accepted(heartbeat("a", -1));
    let ticket = harness.send(reset("t", &[(0, 7), (4, 7)]));
    assert_eq!(harness.take_state_change(), Some(initialization(5, 0..1, 7)));
    assert_eq!(harness.share_rejected(joining("a")), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!(harness.call(delete_group()), GroupResponse::Delete(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(harness.take_response(ticket), None);
    harness.finish_state_change(Ok(()));
    let Some(GroupResponse::AlterShareOffsets(response)) = harness.take_response(ticket) else { panic!() };
    let errors: Vec<_> = response.responses[0].partitions.iter().map(|result| result.error_code).collect();
    assert_eq!(errors, [0, ErrorCode::UnknownTopicOrPartition.code()]);
    harness.send(reset("t", &[(0, 3)]));
    assert_eq!(harness.take_state_change(), Some(initialization(6, 0..1, 3)));
    let resigned = std::mem::replace(&mut harness.coordinator, GroupCoordinator::new(GroupConfig::default())).resign();
    assert_eq!(resigned.responses[0].1, reset("t", &[]).error_response(ErrorCode::NotCoordinator));
}

#[test]
fn reset_creates_a_group_that_never_expires() {
    let mut harness = Harness::new();
    harness.call(reset("misspelled", &[(1, 7)]));
    assert!(harness.coordinator.is_empty());
    harness.send(reset("t", &[(1, 7)]));
    harness.finish_state_change(Ok(()));
    harness.advance_to(1 << 32);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    harness.restart();
    assert_eq!(harness.initialized_partitions(), [1]);
}

#[test]
fn deletion_that_fails_leaves_no_partition_usable_and_can_be_repeated() {
    let mut harness = Harness::empty_share_group();
    harness.set_topic("other", 2, 1);
    let topics = ["t", "other", "missing"].map(|name| DeletedTopic { topic_name: name.to_owned() }).to_vec();
    let body =
        GroupRequestBody::DeleteShareOffsets(DeleteShareGroupOffsetsRequest { group_id: GROUP.to_owned(), topics });
    let all = Some(StateChange::Delete((0..4).map(partition).collect()));
    let ticket = harness.send(body.clone());
    assert_eq!(harness.take_state_change(), all);
    harness.finish_state_change(Err(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(harness.take_response(ticket), Some(body.error_response(ErrorCode::CoordinatorNotAvailable)));
    harness.restart();
    assert!(harness.initialized_partitions().is_empty());
    let ticket = harness.send(body);
    assert_eq!(harness.take_state_change(), all);
    harness.finish_state_change(Ok(()));
    let Some(GroupResponse::DeleteShareOffsets(response)) = harness.take_response(ticket) else { panic!() };
    assert_eq!(response.responses.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [0, 3, 3]);
    assert_eq!(harness.call(delete_group()), GroupResponse::Delete(ErrorCode::None));
    assert_eq!(harness.compacted_log(), []);
}

#[test]
fn group_is_deleted_after_its_state() {
    let mut harness = Harness::share_group();
    assert_eq!(harness.call(delete_group()), GroupResponse::Delete(ErrorCode::NonEmptyGroup));
    harness.share_accepted(heartbeat("a", -1));
    let ticket = harness.send(delete_group());
    assert_eq!(harness.take_state_change(), Some(StateChange::Delete((0..4).map(partition).collect())));
    assert_eq!(harness.take_response(ticket), None);
    harness.finish_state_change(Ok(()));
    assert_eq!(harness.take_response(ticket), Some(GroupResponse::Delete(ErrorCode::None)));
    assert!(harness.coordinator.is_empty());
    assert_eq!(harness.compacted_log(), []);
}

#[test]
fn group_loads_from_a_compacted_log_without_a_rebalance() {
    let mut harness = Harness::share_group();
    harness.share_accepted(joining("b"));
    let describe = || GroupRequestBody::ShareDescribe { group_id: GROUP.to_owned() };
    let before = harness.call(describe());
    let records = harness.compacted_log();
    harness.replace_log(records);
    harness.restart();
    assert_eq!(harness.call(describe()), before);
    assert_eq!(harness.share_accepted(heartbeat("b", 4)), (4, None));
    assert_eq!(harness.take_state_change(), None);
}

#[test]
fn share_groups_and_other_groups_do_not_mix() {
    let mut harness = Harness::empty_share_group();
    assert_eq!(harness.rejected(consumer::joining("c")), ErrorCode::GroupIdNotFound);
    let ticket = harness.join_new();
    assert_eq!(error(&harness.expect_join(ticket)), ErrorCode::InconsistentGroupProtocol);
    assert_eq!(harness.heartbeat("c", None, 1), ErrorCode::UnknownMemberId);
    let partitions = vec![OffsetCommitRequestPartition::default()];
    let topics = vec![OffsetCommitRequestTopic { name: "t".to_owned(), topic_id: TOPIC_ID, partitions }];
    let request = OffsetCommitRequest { group_id: GROUP.to_owned(), topics, ..Default::default() };
    let commit = GroupRequestBody::Commit { version: 9, request };
    assert_eq!(harness.call(commit.clone()), commit.error_response(ErrorCode::GroupIdNotFound));

    let mut harness = Harness::new();
    assert_eq!(harness.share_rejected(heartbeat("a", 2)), ErrorCode::GroupIdNotFound);
    harness.call(commit);
    assert_eq!(harness.share_rejected(joining("a")), ErrorCode::GroupIdNotFound);
}

#[test]
fn malformed_heartbeats_are_rejected() {
    assert_eq!(validate_heartbeat(&joining("a")), Ok(()));
    for request in [
        joining(" "),
        joining(&"m".repeat(37)),
        heartbeat("a", 0),
        heartbeat("a", -2),
        ShareGroupHeartbeatRequest { group_id: String::new(), ..joining("a") },
        ShareGroupHeartbeatRequest { rack_id: Some(String::new()), ..joining("a") },
    ] {
        assert_eq!(validate_heartbeat(&request).unwrap_err().code, ErrorCode::InvalidRequest, "{request:?}");
    }
}

/// The bytes are those that Apache Kafka 4.4.0 writes.
#[test]
fn records_have_kafkas_bytes_and_truncated_values_are_rejected() {
    let member_id = || "m".to_owned();
    let metadata = Some(MemberMetadata {
        rack_id: Some("r".to_owned()),
        client_id: "c".to_owned(),
        client_host: "/h".to_owned(),
        topics: ["t".to_owned()].into(),
        ..Default::default()
    });
    let assignment = Some(CurrentAssignment {
        epoch: 5,
        previous_epoch: 4,
        assigned: [(partition(2), 5)].into(),
        ..Default::default()
    });
    let directory = StateDirectory([(TOPIC_ID, TopicState { name: "t".to_owned(), initialized: [2].into() })].into());
    for (record, key, value) in [
        (ModernRecord::Member { member_id: member_id(), metadata }, "000a00016700016d", "000002720263032f6802027400"),
        (ModernRecord::GroupEpoch(Some((5, 7))), "000b000167", "000000000005000000000000000700"),
        (ModernRecord::AssignmentEpoch(Some((5, 7))), "000c000167", "0000000000050100080000000000000007"),
        (
            ModernRecord::Target { member_id: member_id(), items: Some([partition(2)].into()) },
            "000d00016700016d",
            "000002ID02000000020000",
        ),
        (
            ModernRecord::Current { member_id: member_id(), assignment },
            "000e00016700016d",
            "000000000005000000040002ID02000000020000",
        ),
        (ModernRecord::State(Some(directory)), "000f000167", "00000102ID02740200000002000100"),
    ] {
        assert_bytes(&GroupRecord::Share { group_id: GROUP.to_owned(), record }, key, value);
    }
}
