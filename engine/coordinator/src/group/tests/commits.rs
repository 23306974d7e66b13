//! Tests for committing, fetching and expiring offsets.

use sakia_protocol::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use sakia_protocol::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponsePartitions,
};

use super::super::limits::{COMMIT_BYTES_MAX, OFFSET_METADATA_BYTES_MAX, REPEATED_PARTITIONS_MAX};
use super::*;

pub(super) fn entry(partition: i32, offset: i64, metadata: &str) -> OffsetCommitRequestPartition {
    OffsetCommitRequestPartition {
        partition_index: partition,
        committed_offset: offset,
        committed_leader_epoch: 4,
        committed_metadata: Some(metadata.to_owned()),
    }
}

pub(super) fn commit_request(
    member_id: &str,
    generation: i32,
    partitions: Vec<OffsetCommitRequestPartition>,
) -> OffsetCommitRequest {
    OffsetCommitRequest {
        group_id: GROUP.to_owned(),
        generation_id_or_member_epoch: generation,
        member_id: member_id.to_owned(),
        topics: vec![OffsetCommitRequestTopic { name: "t".to_owned(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

pub(super) fn codes(harness: &mut Harness, ticket: Ticket) -> Vec<(i32, ErrorCode)> {
    match harness.take_response(ticket) {
        Some(GroupResponse::Commit(response)) => {
            let entries = response.topics.iter().flat_map(|topic| &topic.partitions);
            entries.map(|entry| (entry.partition_index, ErrorCode::from_wire(entry.error_code))).collect()
        }
        other => panic!("expected an OffsetCommit response, got {other:?}"),
    }
}

pub(super) fn commit(harness: &mut Harness, member_id: &str, generation: i32, offset: i64) -> ErrorCode {
    let ticket = harness.send(GroupRequestBody::Commit {
        version: 8,
        request: commit_request(member_id, generation, vec![entry(0, offset, "")]),
    });
    let codes = codes(harness, ticket);
    assert_eq!(codes.len(), 1);
    codes[0].1
}

pub(super) fn fetch(harness: &mut Harness, topics: Option<Vec<i32>>) -> Vec<OffsetFetchResponsePartitions> {
    let topics = topics.map(|partition_indexes| {
        vec![OffsetFetchRequestTopics { name: "t".to_owned(), partition_indexes, ..Default::default() }]
    });
    let request = OffsetFetchRequestGroup { group_id: GROUP.to_owned(), topics, ..Default::default() };
    let ticket = harness.send(GroupRequestBody::FetchOffsets { request, require_stable: false });
    match harness.take_response(ticket) {
        Some(GroupResponse::FetchOffsets(response)) => {
            assert_eq!(response.error_code, 0);
            response.topics.into_iter().flat_map(|topic| topic.partitions).collect()
        }
        other => panic!("expected an OffsetFetch response, got {other:?}"),
    }
}

pub(super) fn offset(harness: &mut Harness) -> i64 {
    fetch(harness, Some(vec![0]))[0].committed_offset
}

#[test]
fn offset_fetch_repeats_partitions_up_to_a_limit() {
    let mut harness = Harness::new();
    assert_eq!(commit(&mut harness, "", -1, 5), ErrorCode::None);
    let offsets: Vec<i64> =
        fetch(&mut harness, Some(vec![0, 1, 0])).iter().map(|entry| entry.committed_offset).collect();
    assert_eq!(offsets, [5, -1, 5]);
    let fetched = fetch(&mut harness, Some([vec![0; 10 * REPEATED_PARTITIONS_MAX], vec![1]].concat()));
    assert_eq!(fetched.len(), REPEATED_PARTITIONS_MAX + 2);
    assert_eq!(fetched.last().map(|entry| entry.partition_index), Some(1));
}

#[test]
fn negative_offsets_and_epochs_are_stored() {
    let mut harness = Harness::new();
    for (committed_offset, committed_leader_epoch) in [(5, 0), (-1, -1), (-2, -2), (i64::MIN, i32::MIN)] {
        let entries = vec![OffsetCommitRequestPartition { committed_leader_epoch, ..entry(0, committed_offset, "m") }];
        let ticket = harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, entries) });
        assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::None)]);
        harness.restart();
        let fetched = &fetch(&mut harness, None)[0];
        assert_eq!(
            (fetched.committed_offset, fetched.committed_leader_epoch),
            (committed_offset, committed_leader_epoch)
        );
    }
}

#[test]
fn member_of_unknown_group_gets_group_id_not_found_since_version_9() {
    let mut harness = Harness::new();
    for (version, error) in [(8, ErrorCode::IllegalGeneration), (9, ErrorCode::GroupIdNotFound)] {
        let request = commit_request("who", 0, vec![entry(0, 1, "")]);
        let ticket = harness.send(GroupRequestBody::Commit { version, request });
        assert_eq!(codes(&mut harness, ticket), [(0, error)]);
    }
}

#[test]
fn metadata_is_limited_in_utf16_code_units() {
    let mut harness = Harness::with(GroupConfig { offset_metadata_bytes_max: 2, ..GroupConfig::default() });
    let request = commit_request("", -1, vec![entry(0, 1, "é✓"), entry(1, 1, "a\u{1f600}")]);
    let ticket = harness.send(GroupRequestBody::Commit { version: 8, request });
    assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::None), (1, ErrorCode::OffsetMetadataTooLarge)]);
}

#[test]
fn fetch_by_topic_id_ignores_offset_of_earlier_topic_with_the_same_name() {
    let mut harness = Harness::new();
    let old_id = Uuid::from_bytes([1; 16]);
    let new_id = Uuid::from_bytes([2; 16]);
    let mut request = commit_request("", -1, vec![entry(0, 5, "")]);
    request.topics[0].topic_id = old_id;
    harness.send(GroupRequestBody::Commit { version: 10, request });
    harness.restart();
    for (topic_id, expected) in [(old_id, 5), (new_id, -1), (Uuid::ZERO, 5)] {
        let topics =
            Some(vec![OffsetFetchRequestTopics { name: "t".to_owned(), topic_id, partition_indexes: vec![0] }]);
        let request = OffsetFetchRequestGroup { group_id: GROUP.to_owned(), topics, ..Default::default() };
        let ticket = harness.send(GroupRequestBody::FetchOffsets { request, require_stable: false });
        let Some(GroupResponse::FetchOffsets(response)) = harness.take_response(ticket) else { panic!("no response") };
        assert_eq!(response.topics[0].partitions[0].committed_offset, expected);
    }
}

#[test]
fn empty_group_accepts_commits_without_generation() {
    let mut harness = Harness::new();
    assert_eq!(commit(&mut harness, "", 0, 5), ErrorCode::IllegalGeneration, "no such group");
    assert_eq!(commit(&mut harness, "who", 3, 5), ErrorCode::IllegalGeneration);
    assert_eq!(offset(&mut harness), -1);
    assert!(harness.coordinator.is_empty());
    assert_eq!(commit(&mut harness, "", -1, 5), ErrorCode::None);
    assert_eq!(offset(&mut harness), 5);
    assert_eq!(harness.state(), (State::Empty, 0));
    assert_eq!(commit(&mut harness, "", -1, 6), ErrorCode::None);
    assert_eq!(commit(&mut harness, "who", 0, 7), ErrorCode::UnknownMemberId);
    assert_eq!(offset(&mut harness), 6);
}

#[test]
fn non_empty_group_accepts_commits_only_from_current_members() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    assert_eq!(commit(&mut harness, "", -1, 1), ErrorCode::UnknownMemberId, "a non-member cannot commit");
    assert_eq!(commit(&mut harness, &leader, 1, 1), ErrorCode::IllegalGeneration);
    assert_eq!(commit(&mut harness, &leader, -1, 1), ErrorCode::IllegalGeneration);
    assert_eq!(commit(&mut harness, "who", 2, 1), ErrorCode::UnknownMemberId);
    assert_eq!(offset(&mut harness), -1);
    assert_eq!(commit(&mut harness, &leader, 2, 1), ErrorCode::None);
    // A member can still commit during the join phase.
    let third = harness.join_new();
    assert_eq!(commit(&mut harness, &leader, 2, 2), ErrorCode::None);
    let a = harness.join(&leader);
    let b = harness.join(&other);
    assert_eq!([third, a, b].map(|ticket| harness.expect_join(ticket).generation_id), [3; 3]);
    assert_eq!(
        commit(&mut harness, &leader, 3, 3),
        ErrorCode::RebalanceInProgress,
        "the generation has no assignment yet"
    );
    assert_eq!(offset(&mut harness), 2);
}

#[test]
fn commit_renews_session() {
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    for now in [8_000, 16_000, 24_000] {
        harness.advance_to(now);
        assert_eq!(commit(&mut harness, &leader, 2, 1), ErrorCode::None);
        assert_eq!(commit(&mut harness, &other, 2, 1), ErrorCode::None);
    }
    assert_eq!(harness.state(), (State::Stable, 2));
}

#[test]
fn oversized_metadata_fails_only_its_partition() {
    let mut harness = Harness::new();
    let fits = "x".repeat(OFFSET_METADATA_BYTES_MAX);
    let exceeds = "x".repeat(OFFSET_METADATA_BYTES_MAX + 1);
    let entries = vec![entry(0, 1, &fits), entry(1, 2, &exceeds), entry(2, 3, "")];
    let ticket = harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, entries) });
    let expected = [(0, ErrorCode::None), (1, ErrorCode::OffsetMetadataTooLarge), (2, ErrorCode::None)];
    assert_eq!(codes(&mut harness, ticket), expected);
    let fetched = fetch(&mut harness, Some(vec![0, 1, 2]));
    assert_eq!(fetched[0].metadata.as_deref(), Some(fits.as_str()));
    assert_eq!((fetched[0].committed_offset, fetched[0].committed_leader_epoch), (1, 4));
    assert_eq!((fetched[1].committed_offset, fetched[1].error_code), (-1, 0));
    assert_eq!(fetched[2].committed_offset, 3);
    assert_eq!(fetch(&mut harness, None).len(), 2, "only the valid offsets are committed");
}

#[test]
fn commit_with_too_many_partitions_is_rejected() {
    let mut harness = Harness::new();
    let ticket = harness.send(GroupRequestBody::Commit {
        version: 8,
        request: commit_request("", -1, vec![entry(0, 1, ""); COMMIT_BYTES_MAX / 64]),
    });
    assert!(codes(&mut harness, ticket).iter().all(|(_, code)| *code == ErrorCode::InvalidCommitOffsetSize));
    assert!(harness.coordinator.is_empty() && harness.log.is_empty());
}

#[test]
fn offset_is_visible_only_after_successful_append() {
    let mut harness = Harness::new();
    commit(&mut harness, "", -1, 5);
    harness.pause_appends();
    let ticket =
        harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, vec![entry(0, 9, "")]) });
    assert!(harness.is_pending(ticket));
    assert_eq!(offset(&mut harness), 5);
    harness.resume_appends(Err(ErrorCode::RequestTimedOut));
    assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::CoordinatorNotAvailable)]);
    assert_eq!(offset(&mut harness), 5);
    harness.pause_appends();
    let ticket =
        harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, vec![entry(0, 9, "")]) });
    harness.resume_appends(Ok(()));
    assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::None)]);
    harness.restart();
    assert_eq!(offset(&mut harness), 9);
}

#[test]
fn failed_first_commit_creates_no_group() {
    let mut harness = Harness::new();
    harness.pause_appends();
    let ticket =
        harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, vec![entry(0, 9, "")]) });
    assert_eq!(harness.coordinator.len(), 1);
    harness.resume_appends(Err(ErrorCode::NotLeaderOrFollower));
    assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::NotCoordinator)]);
    assert!(harness.coordinator.is_empty());
}

#[test]
fn offsets_expire_after_retention() {
    let day = 24 * 60 * 60 * 1000;
    let mut harness = Harness::new();
    commit(&mut harness, "", -1, 5);
    let mut with_retention = commit_request("", -1, vec![entry(1, 6, "")]);
    with_retention.retention_time_ms = 10 * i64::try_from(day).expect("should fit in i64");
    let ticket = harness.send(GroupRequestBody::Commit { version: 8, request: with_retention });
    codes(&mut harness, ticket);
    harness.restart();
    harness.advance_to(7 * day - 1);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    assert!(effects.is_empty());
    harness.advance_to(7 * day);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    assert_eq!(offset(&mut harness), -1);
    assert_eq!(fetch(&mut harness, None).len(), 1, "the client requested 10 days of retention");
    harness.advance_to(10 * day);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    assert!(harness.coordinator.is_empty(), "a group without offsets is deleted");
    harness.restart();
    assert!(harness.coordinator.is_empty());
}

#[test]
fn offsets_of_a_live_group_are_kept_while_their_topic_is_subscribed() {
    let day = 24 * 60 * 60 * 1000;
    let mut harness = Harness::new();
    let (leader, other) = harness.stable_pair();
    commit(&mut harness, &leader, 2, 5);
    let mut foreign = commit_request(&leader, 2, vec![entry(0, 6, "")]);
    foreign.topics[0].name = "u".to_owned();
    let ticket = harness.send(GroupRequestBody::Commit { version: 8, request: foreign });
    codes(&mut harness, ticket);
    harness.now = 8 * day;
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    assert_eq!(offset(&mut harness), 5);
    assert_eq!(fetch(&mut harness, None).len(), 1, "no member subscribes to topic u");
    harness.leave(&leader, None);
    harness.leave(&other, None);
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    assert_eq!(offset(&mut harness), 5, "retention starts when the group becomes empty");
    harness.now = 15 * day;
    let effects = harness.coordinator.expire_offsets(harness.clock());
    harness.process(effects);
    assert!(harness.coordinator.is_empty());
}
