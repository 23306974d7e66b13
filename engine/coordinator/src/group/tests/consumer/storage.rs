//! Tests for the records of consumer groups, for the responses that wait for them, and for replay.

use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};

use super::*;
use crate::group::consumer::{ClassicMetadata, ConsumerDetails, ConsumerMemberMetadata};
use crate::group::modern::member::{CurrentAssignment, MemberState};
use crate::group::modern::records::ModernRecord;

/// The bytes are those that Apache Kafka 4.3.1 writes.
#[test]
fn records_have_kafkas_bytes_and_truncated_values_are_rejected() {
    let key = |index| TopicIdPartition { topic_id: TOPIC_ID, partition: PartitionIndex::new(index) };
    let protocols = vec![JoinGroupRequestProtocol { name: "p".to_owned(), metadata: Bytes::from_static(b"x") }];
    let metadata = Some(ConsumerMemberMetadata {
        instance_id: Some("i".to_owned()),
        client_id: "c".to_owned(),
        client_host: "/h".to_owned(),
        topics: ["t".to_owned()].into(),
        rebalance_timeout_ms: 9,
        details: ConsumerDetails {
            assignor: Some("range".to_owned()),
            classic: Some(ClassicMetadata { session_timeout: ms(8), protocols }),
        },
        ..Default::default()
    });
    let assignment = Some(CurrentAssignment {
        epoch: 5,
        previous_epoch: 4,
        state: MemberState::Unrevoked,
        assigned: [(key(0), 3), (key(2), 5)].into(),
        revoking: [(key(1), 2)].into(),
    });
    let cases = [
        (ModernRecord::GroupEpoch(Some((5, 7))), "0003000167", "0000000000050100080000000000000007"),
        (ModernRecord::AssignmentEpoch(Some((5, 0))), "0006000167", "00000000000500"),
        (
            ModernRecord::Member { member_id: "m".to_owned(), metadata },
            "000500016700016d",
            "00000269000263032f6802027401000000090672616e676501000c010000000802027002780000",
        ),
        (
            ModernRecord::Target { member_id: "m".to_owned(), items: Some([key(0), key(2)].into()) },
            "000700016700016d",
            "000002ID0300000000000000020000",
        ),
        (
            ModernRecord::Current { member_id: "m".to_owned(), assignment },
            "000800016700016d",
            "000000000005000000040102ID03000000000000000201000903000000030000000502ID0200000001010005020000000200",
        ),
    ];
    for (record, key, value) in cases {
        assert_bytes(&GroupRecord::Consumer { group_id: GROUP.to_owned(), record }, key, value);
    }
}

#[test]
fn responses_wait_for_earlier_appends_and_a_failed_append_reloads_the_coordinator() {
    for (result, expected) in [(Ok(()), ErrorCode::None), (Err(ErrorCode::RequestTimedOut), ErrorCode::NotCoordinator)]
    {
        let mut harness = Harness::stable_consumers();
        harness.pause_appends();
        let idle = ConsumerGroupHeartbeatRequest { subscribed_topic_names: Some(Vec::new()), ..joining("c") };
        let tickets = [idle.clone(), idle].map(|request| harness.send(GroupRequestBody::ConsumerHeartbeat(request)));
        assert_eq!(harness.paused.as_ref().unwrap().len(), 1, "the repeated request changes nothing");
        assert!(tickets.iter().all(|ticket| harness.is_pending(*ticket)));
        harness.resume_appends(result);
        assert_eq!(tickets.map(|ticket| harness.expect_consumer_heartbeat(ticket).error_code), [expected.code(); 2]);
        assert_eq!(harness.needs_reload, result.is_err());
    }
}

#[test]
fn replayed_state_is_used_only_after_a_barrier_is_committed() {
    let mut harness = Harness::stable_consumers();
    harness.restart();
    for (result, expected) in
        [(Err(ErrorCode::NotEnoughReplicas), ErrorCode::CoordinatorNotAvailable), (Ok(()), ErrorCode::None)]
    {
        harness.pause_appends();
        let tickets = ["a", "b"].map(|id| harness.send(GroupRequestBody::ConsumerHeartbeat(heartbeat(id, 3))));
        assert!(harness.paused.as_ref().unwrap().len() == 1 && harness.is_pending(tickets[0]));
        harness.resume_appends(result);
        assert_eq!(tickets.map(|ticket| harness.expect_consumer_heartbeat(ticket).error_code), [expected.code(); 2]);
        assert!(!harness.needs_reload);
    }
}

#[test]
fn members_time_out_only_after_the_barrier_is_committed() {
    for (rebalance_timeout_ms, is_rejected) in [(0, true), (0, false), (30_000, true), (30_000, false)] {
        let mut harness = Harness::new();
        harness.accepted(ConsumerGroupHeartbeatRequest { rebalance_timeout_ms, ..joining("a") });
        harness.accepted(joining("b"));
        assert_eq!(harness.accepted(heartbeat("a", 2)), (2, Some(vec![0, 1])));
        harness.restart();
        harness.pause_appends();
        for now in (0..=100_000).step_by(1000) {
            harness.advance_to(now);
            assert!(harness.paused.as_ref().unwrap().len() <= 1);
            if is_rejected && now < 90_000 {
                harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
                harness.pause_appends();
            }
            assert!(!harness.needs_reload);
        }
        harness.resume_appends(Ok(()));
        assert_eq!(harness.describe_consumer_group().members.len(), 2);
        for (now, members) in [(100_000, 1 + usize::from(rebalance_timeout_ms > 0)), (144_999, 1), (145_000, 0)] {
            harness.advance_to(now);
            assert_eq!(harness.describe_consumer_group().members.len(), members, "at {now} ms");
        }
    }
}

#[test]
fn compacted_log_restores_the_group_in_any_order() {
    let mut harness = Harness::stable_consumers();
    harness.accepted(joining("c"));
    harness.accepted(heartbeat("b", 3));
    let before = harness.describe_consumer_group();
    let mut records = harness.compacted_log();
    for _ in 0..records.len() {
        records.rotate_left(1);
        harness.replace_log(records.clone());
        harness.restart();
        assert_eq!(harness.describe_consumer_group(), before);
    }
    harness.accepted(heartbeat("a", 3));
    harness.advance_to(30_000);
    assert_eq!(harness.rejected(heartbeat("b", 3)), ErrorCode::UnknownMemberId, "the rebalance timeout is restored");
}

#[test]
fn group_recovers_from_the_loss_of_any_record() {
    let records: Vec<_> = Harness::stable_consumers().log.into_iter().flat_map(|append| append.records).collect();
    for lost in 0..records.len() {
        let mut harness = Harness::new();
        harness.replace_log([&records[..lost], &records[lost + 1..]].concat());
        harness.restart();
        let mut members = [("a", 3, vec![0, 1]), ("b", 3, vec![2, 3])];
        for _ in 0..4 {
            for (member_id, epoch, owned) in &mut members {
                let response = harness.consumer_heartbeat(owning(member_id, *epoch, owned));
                let topics = response.assignment.into_iter().flat_map(|assignment| assignment.topic_partitions);
                *epoch = response.member_epoch;
                *owned = topics.flat_map(|topic| topic.partitions).collect();
            }
        }
        let mut owned = [&members[0].2[..], &members[1].2].concat();
        owned.sort_unstable();
        assert_eq!((owned, members[0].2.len()), (vec![0, 1, 2, 3], 2), "lost {:?}", records[lost]);
    }
}
