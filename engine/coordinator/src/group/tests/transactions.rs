//! Tests for offsets that are committed in transactions.

use std::collections::BTreeMap;

use sakia_protocol::messages::offset_commit::OffsetCommitRequest;
use sakia_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use sakia_protocol::transaction::TxnResult::{Abort, Commit};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};

use super::admin::{delete, delete_offset};
use super::commits::{codes, commit, commit_request, entry, fetch, offset};
use super::*;

const UNSTABLE: Result<i64, ErrorCode> = Err(ErrorCode::UnstableOffsetCommit);
const WEEK_MS: u64 = 7 * 24 * 60 * 60 * 1000;

fn producer(id: i64) -> TxnProducer {
    TxnProducer::from_wire(id, 0).expect("the ID is not negative")
}

impl Harness {
    pub(super) fn send_txn_request(&mut self, id: i64, request: OffsetCommitRequest) -> Ticket {
        self.send(GroupRequestBody::TxnCommit {
            producer: producer(id),
            guard: None,
            version: TransactionVersion::V2,
            request,
        })
    }

    fn send_txn_commit(&mut self, id: i64, offset: i64) -> Ticket {
        self.send_txn_request(id, commit_request("", -1, vec![entry(0, offset, "")]))
    }

    pub(super) fn send_marker(&mut self, id: i64, result: TxnResult) -> Ticket {
        let marker = TxnMarker { producer: producer(id), result, coordinator_epoch: 0 };
        self.send(GroupRequestBody::CompleteTxn { marker, version: TransactionVersion::V1 })
    }

    fn send_stable_fetch(&mut self) -> Ticket {
        let topic = OffsetFetchRequestTopics { name: "t".to_owned(), partition_indexes: vec![0], ..Default::default() };
        let request =
            OffsetFetchRequestGroup { group_id: GROUP.to_owned(), topics: Some(vec![topic]), ..Default::default() };
        self.send(GroupRequestBody::FetchOffsets { request, require_stable: true })
    }

    fn expect_offset(&mut self, ticket: Ticket) -> Result<i64, ErrorCode> {
        let Some(GroupResponse::FetchOffsets(response)) = self.take_response(ticket) else { panic!("no response") };
        let Some(topic) = response.topics.first() else { return Err(ErrorCode::from_wire(response.error_code)) };
        match ErrorCode::from_wire(topic.partitions[0].error_code) {
            ErrorCode::None => Ok(topic.partitions[0].committed_offset),
            error => Err(error),
        }
    }

    fn stable_offset(&mut self) -> Result<i64, ErrorCode> {
        let ticket = self.send_stable_fetch();
        self.expect_offset(ticket)
    }

    pub(super) fn expire(&mut self) {
        let effects = self.coordinator.expire_offsets(self.clock());
        self.process(effects);
    }

    /// Asserts the stable offset before and after a restart.
    #[track_caller]
    pub(super) fn assert_durable(&mut self, expected: Result<i64, ErrorCode>) {
        assert_eq!(self.stable_offset(), expected);
        self.restart();
        assert_eq!(self.stable_offset(), expected, "after a replay");
    }
}

#[test]
fn offset_is_pending_until_the_marker_of_its_producer() {
    for (result, expected) in [(Commit, 9), (Abort, 5)] {
        let mut harness = Harness::new();
        commit(&mut harness, "", -1, 5);
        harness.send_txn_commit(1, 8);
        let ticket = harness.send_txn_commit(1, 9);
        assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::None)]);
        harness.send_marker(2, result);
        harness.assert_durable(UNSTABLE);
        assert_eq!(offset(&mut harness), 5);
        let ticket = harness.send_marker(1, result);
        assert_eq!(harness.take_response(ticket), Some(GroupResponse::CompleteTxn(ErrorCode::None)));
        harness.assert_durable(Ok(expected));
    }
}

#[test]
fn aborted_first_commit_leaves_no_group() {
    let mut harness = Harness::new();
    harness.send_txn_commit(1, 9);
    assert!(fetch(&mut harness, None).is_empty(), "a pending offset is not listed");
    harness.send_marker(1, Abort);
    assert!(harness.coordinator.is_empty());
    harness.restart();
    assert!(harness.coordinator.is_empty());
}

#[test]
fn latest_record_wins_regardless_of_the_order_of_markers() {
    let mut harness = Harness::new();
    harness.send_txn_commit(1, 1);
    commit(&mut harness, "", -1, 2);
    harness.assert_durable(UNSTABLE);
    harness.send_marker(1, Commit);
    harness.assert_durable(Ok(2));
    harness.send_txn_commit(1, 3);
    harness.send_txn_commit(2, 4);
    harness.send_marker(2, Commit);
    assert_eq!((offset(&mut harness), harness.stable_offset()), (4, UNSTABLE));
    harness.send_marker(1, Commit);
    harness.assert_durable(Ok(4));
}

#[test]
fn failed_marker_keeps_offsets_pending_until_it_is_retried() {
    for is_in_log in [false, true] {
        let mut harness = Harness::new();
        harness.send_txn_commit(1, 9);
        harness.pause_appends();
        let ticket = harness.send_marker(1, Commit);
        harness.log.extend(harness.paused.iter().flatten().filter(|_| is_in_log).cloned());
        harness.resume_appends(Err(ErrorCode::RequestTimedOut));
        assert_eq!(harness.take_response(ticket), Some(GroupResponse::CompleteTxn(ErrorCode::RequestTimedOut)));
        assert_eq!(harness.stable_offset(), UNSTABLE);
        harness.send_marker(1, Commit);
        harness.assert_durable(Ok(9));
    }
}

#[test]
fn fenced_commit_is_not_pending() {
    let mut harness = Harness::new();
    harness.pause_appends();
    let ticket = harness.send_txn_commit(1, 9);
    let fetch = harness.send_stable_fetch();
    harness.resume_appends(Err(ErrorCode::InvalidProducerEpoch));
    assert_eq!(codes(&mut harness, ticket), [(0, ErrorCode::InvalidProducerEpoch)]);
    assert_eq!(harness.expect_offset(fetch), Ok(-1));
    assert!(harness.coordinator.is_empty());
}

#[test]
fn appends_may_be_reported_out_of_order() {
    for (result, expected) in [(Commit, 1), (Abort, -1)] {
        for order in [[1, 0, 2], [0, 2, 1], [2, 1, 0]] {
            let mut harness = Harness::new();
            harness.pause_appends();
            harness.send_txn_commit(1, 1);
            harness.send_marker(1, result);
            harness.send_txn_request(1, commit_request("", -1, vec![entry(1, 2, "")]));
            let fetch_ticket = harness.send_stable_fetch();
            let appends = harness.paused.take().expect("appends are paused");
            order.into_iter().for_each(|index| harness.finish(appends[index].clone(), Ok(())));
            let fetched = harness.expect_offset(fetch_ticket);
            assert!([Ok(expected), UNSTABLE].contains(&fetched), "{order:?}: {fetched:?}");
            assert_eq!(harness.stable_offset(), Ok(expected), "{order:?}");
            assert_eq!(fetch(&mut harness, Some(vec![1]))[0].committed_offset, -1, "the next transaction is open");
            harness.send_marker(1, Commit);
            assert_eq!(fetch(&mut harness, Some(vec![1]))[0].committed_offset, 2);
        }
    }
}

#[test]
fn stable_fetch_waits_only_for_earlier_commits() {
    let mut harness = Harness::new();
    harness.pause_appends();
    harness.send(GroupRequestBody::Commit { version: 8, request: commit_request("", -1, vec![entry(0, 5, "")]) });
    let first = harness.send_stable_fetch();
    harness.send_txn_commit(1, 9);
    let second = harness.send_stable_fetch();
    assert!(harness.is_pending(first));
    let appends = harness.paused.take().expect("appends are paused");
    harness.finish(appends[0].clone(), Ok(()));
    assert_eq!(harness.expect_offset(first), Ok(5));
    assert!(harness.is_pending(second));
    harness.finish(appends[1].clone(), Ok(()));
    assert_eq!(harness.expect_offset(second), UNSTABLE);
}

#[test]
fn resignation_fails_commits_markers_and_waiting_fetches() {
    let mut harness = Harness::new();
    harness.pause_appends();
    let commit = harness.send_txn_commit(1, 9);
    let fetch = harness.send_stable_fetch();
    let marker = harness.send_marker(1, Commit);
    let coordinator =
        std::mem::replace(&mut harness.coordinator, new_coordinator(GroupConfig::default(), FakeMetadata::new()));
    harness.process(coordinator.resign());
    assert_eq!(codes(&mut harness, commit), [(0, ErrorCode::NotCoordinator)]);
    assert_eq!(harness.expect_offset(fetch), Err(ErrorCode::NotCoordinator));
    assert_eq!(harness.take_response(marker), Some(GroupResponse::CompleteTxn(ErrorCode::NotCoordinator)));
}

#[test]
fn member_is_validated_only_if_it_identifies_itself() {
    let txn_commit = |harness: &mut Harness, member_id: &str, instance: Option<&str>, generation| {
        let mut request = commit_request(member_id, generation, vec![entry(0, 1, "")]);
        request.group_instance_id = instance.map(str::to_owned);
        let ticket = harness.send_txn_request(1, request);
        codes(harness, ticket)[0].1
    };
    let mut harness = Harness::new();
    assert_eq!(txn_commit(&mut harness, "who", None, 1), ErrorCode::GroupIdNotFound, "no such group");
    let joined = harness.join_static("", "i");
    let member_id = harness.expect_join(joined).member_id;
    assert_eq!(harness.state(), (State::CompletingRebalance, 1));
    assert_eq!(txn_commit(&mut harness, &member_id, Some("i"), 1), ErrorCode::None);
    assert_eq!(txn_commit(&mut harness, "", None, -1), ErrorCode::None);
    assert_eq!(txn_commit(&mut harness, &member_id, None, 0), ErrorCode::IllegalGeneration);
    assert_eq!(txn_commit(&mut harness, "who", None, 1), ErrorCode::UnknownMemberId);
    assert_eq!(txn_commit(&mut harness, "who", Some("i"), 1), ErrorCode::FencedInstanceId);
}

#[test]
fn deletion_discards_pending_offsets_and_those_in_flight() {
    let deletions: [fn(&mut Harness); 3] = [
        |harness| assert_eq!(delete(harness), ErrorCode::None),
        |harness| assert_eq!(delete_offset(harness, "t"), (ErrorCode::None, Some(ErrorCode::None))),
        |harness| {
            let effects = harness.coordinator.on_topics_deleted(&["t".to_owned()].into(), harness.clock());
            harness.process(effects);
        },
    ];
    for (deletion, is_in_flight) in deletions.into_iter().flat_map(|deletion| [(deletion, false), (deletion, true)]) {
        let mut harness = Harness::new();
        harness.pause_appends();
        harness.send_txn_commit(1, 9);
        let append = harness.paused.take().expect("appends are paused").remove(0);
        harness.log.push(append.clone());
        if is_in_flight {
            deletion(&mut harness);
        }
        let effects = harness.coordinator.append_finished(append.number, Ok(()), harness.clock());
        harness.process(effects);
        if !is_in_flight {
            deletion(&mut harness);
        }
        assert_eq!(harness.stable_offset(), Ok(-1));
        harness.send_marker(1, Commit);
        harness.assert_durable(Ok(-1));
        assert!(harness.coordinator.is_empty());
    }
}

#[test]
fn pending_offset_prevents_expiry_of_its_partition_and_group() {
    for has_committed_offset in [false, true] {
        let mut harness = Harness::new();
        if has_committed_offset {
            commit(&mut harness, "", -1, 5);
        }
        harness.send_txn_commit(1, 9);
        harness.advance_to(WEEK_MS);
        harness.expire();
        harness.send_marker(1, Commit);
        harness.assert_durable(Ok(9));
        harness.expire();
        assert!(harness.coordinator.is_empty());
    }
}

/// Compacts a log of one key without open transactions, by keeping only the last record that was not aborted.
fn compact(log: &mut Vec<Append>) {
    let mut results = BTreeMap::new();
    let mut has_record = false;
    for append in log.iter_mut().rev() {
        let is_aborted = match append.kind {
            AppendKind::Plain => false,
            AppendKind::Transactional { producer, .. } => results[&producer.id] == Abort,
            AppendKind::Marker { marker, .. } => {
                results.insert(marker.producer.id, marker.result);
                continue;
            }
        };
        if is_aborted || std::mem::replace(&mut has_record, true) {
            append.records.clear();
        }
    }
    log.retain(|append| !append.records.is_empty() || matches!(append.kind, AppendKind::Marker { .. }));
}

#[test]
fn replay_of_full_and_compacted_log_matches_the_coordinator_for_every_short_history() {
    const OPERATIONS: i64 = 7;
    for history in 0..OPERATIONS.pow(4) {
        let mut harness = Harness::new();
        for step in 0..4 {
            let value = i64::from(step);
            match history / OPERATIONS.pow(step) % OPERATIONS {
                id @ (0 | 1) => _ = harness.send_txn_commit(id, value),
                id @ (2 | 3) => _ = harness.send_marker(id - 2, Commit),
                4 => _ = harness.send_marker(0, Abort),
                5 => _ = commit(&mut harness, "", -1, value),
                _ => _ = delete_offset(&mut harness, "t"),
            }
        }
        harness.send_marker(1, Commit);
        harness.send_marker(0, Commit);
        let expected = Ok(offset(&mut harness));
        harness.assert_durable(expected);
        compact(&mut harness.log);
        harness.assert_durable(expected);
    }
}
