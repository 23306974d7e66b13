//! Tests for deletions that meet failed appends, and for the offsets of deleted topics.

use sakia_protocol::messages::offset_commit::OffsetCommitRequest;
use sakia_protocol::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use sakia_protocol::transaction::TxnResult;

use super::admin::{delete, delete_offset};
use super::commits::{commit, commit_request, entry, offset};
use super::*;
use crate::group::limits::UNKNOWN_TOPIC_GRACE_MS;

const DELETIONS: [fn(&mut Harness) -> ErrorCode; 2] = [delete, |harness| delete_offset(harness, "t").0];

/// A commit for the topic `t`, every byte of whose ID is `id`.
fn request_for_topic(id: u8, offset: i64) -> OffsetCommitRequest {
    let mut request = commit_request("", -1, vec![entry(0, offset, "")]);
    request.topics[0].topic_id = Uuid::from_bytes([id; 16]);
    request
}

fn commit_for_topic(harness: &mut Harness, id: u8, offset: i64) {
    harness.send(GroupRequestBody::Commit { version: 8, request: request_for_topic(id, offset) });
}

/// Loads the coordinator again as it has requested, and checks that the deletion then succeeds and is durable.
fn assert_retry_deletes(harness: &mut Harness, deletion: fn(&mut Harness) -> ErrorCode) {
    assert!(harness.needs_reload);
    harness.restart();
    assert_eq!(deletion(harness), ErrorCode::None);
    harness.assert_durable(Ok(-1));
}

#[test]
fn failed_deletion_reloads_the_coordinator_so_that_a_retry_writes_the_tombstones() {
    let partitions = vec![OffsetDeleteRequestPartition { partition_index: 0 }];
    let topics = vec![OffsetDeleteRequestTopic { name: "t".to_owned(), partitions }];
    let requests = [
        GroupRequestBody::Delete { group_id: GROUP.to_owned() },
        GroupRequestBody::DeleteOffsets(OffsetDeleteRequest { group_id: GROUP.to_owned(), topics }),
    ];
    for (request, deletion) in requests.into_iter().zip(DELETIONS) {
        let mut harness = Harness::new();
        commit(&mut harness, "", -1, 5);
        harness.pause_appends();
        let ticket = harness.send(request.clone());
        harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
        assert_eq!(harness.take_response(ticket), Some(request.error_response(ErrorCode::CoordinatorNotAvailable)));
        assert_retry_deletes(&mut harness, deletion);
    }
}

#[test]
fn deletion_finds_the_offsets_that_a_failed_append_has_left_in_the_log() {
    let failures: [fn(&mut Harness); 2] = [
        |harness| {
            harness.pause_appends();
            commit_for_topic(harness, 1, 5);
            harness.log.extend(harness.paused.iter().flatten().cloned());
            harness.resume_appends(Err(ErrorCode::RequestTimedOut));
        },
        |harness| {
            commit_for_topic(harness, 1, 5);
            harness.advance_to(8 * 24 * 60 * 60 * 1000);
            harness.pause_appends();
            harness.expire();
            harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
        },
    ];
    for (fail, deletion) in failures.into_iter().flat_map(|fail| DELETIONS.map(|deletion| (fail, deletion))) {
        let mut harness = Harness::new();
        fail(&mut harness);
        assert!(!harness.needs_reload);
        assert_eq!(deletion(&mut harness), ErrorCode::CoordinatorLoadInProgress);
        assert_retry_deletes(&mut harness, deletion);
    }
}

#[test]
fn load_deletes_the_offsets_of_deleted_and_recreated_topics() {
    for partitions in [0, 4] {
        let mut harness = Harness::new();
        commit_for_topic(&mut harness, 1, 5);
        harness.send_txn_request(1, request_for_topic(1, 6));
        harness.set_topic("t", 2, partitions);
        harness.pause_appends();
        harness.restart();
        harness.resume_appends(Err(ErrorCode::NotEnoughReplicas));
        assert_eq!((offset(&mut harness), harness.needs_reload), (-1, false));
        harness.restart();
        harness.send_marker(1, TxnResult::Commit);
        assert!(harness.coordinator.is_empty() && harness.compacted_log().is_empty());
    }
}

#[test]
fn offsets_of_the_recreated_topic_survive_the_deletion_of_the_earlier_ones() {
    let mut harness = Harness::new();
    commit_for_topic(&mut harness, 1, 5);
    harness.set_topic("t", 2, 4);
    harness.send_txn_request(1, request_for_topic(2, 6));
    harness.restart();
    assert_eq!(offset(&mut harness), -1);
    harness.send_marker(1, TxnResult::Commit);
    harness.assert_durable(Ok(6));

    harness.set_topic("t", 3, 4);
    harness.advance_to(UNKNOWN_TOPIC_GRACE_MS.unsigned_abs());
    harness.pause_appends();
    commit_for_topic(&mut harness, 3, 7);
    harness.expire();
    harness.resume_appends(Ok(()));
    harness.assert_durable(Ok(7));
}

#[test]
fn periodic_check_deletes_an_offset_of_an_unknown_topic_unless_it_is_new() {
    let mut harness = Harness::new();
    commit_for_topic(&mut harness, 2, 5);
    harness.expire();
    assert_eq!(offset(&mut harness), 5);
    harness.advance_to(UNKNOWN_TOPIC_GRACE_MS.unsigned_abs());
    harness.expire();
    assert!(harness.coordinator.is_empty() && harness.compacted_log().is_empty());
}
