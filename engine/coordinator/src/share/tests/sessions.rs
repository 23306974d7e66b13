//! Tests for share sessions, and for fetches that wait.

use super::*;

fn waiting(budget: FetchBudget) -> Option<FetchParams> {
    Some(FetchParams { max_wait: Duration::from_secs(10), ..fetching(budget) })
}

#[test]
fn session_epochs_are_checked() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    harness.fetch(1, budget(10));
    let fetch = Some(fetching(budget(1)));
    for (member, session_epoch, acknowledged, fetch, error) in [
        (1, 2, &[][..], fetch.clone(), ErrorCode::InvalidShareSessionEpoch),
        (1, 0, &[], None, ErrorCode::InvalidShareSessionEpoch),
        (1, 0, &[(0..1, ACCEPT)], fetch.clone(), ErrorCode::InvalidRequest),
        (2, 1, &[], fetch, ErrorCode::ShareSessionNotFound),
        (2, -1, &[], None, ErrorCode::ShareSessionNotFound),
    ] {
        let request = ShareRequest { session_epoch, ..harness.request(member, acknowledged, fetch) };
        let ticket = harness.submit(request);
        harness.settle();
        assert_eq!(harness.responses[&ticket], Err(error), "member {member}, epoch {session_epoch}");
    }
    harness.session_epochs.insert(1, 1);
    assert_eq!(harness.acknowledge(1, &[(0..10, ACCEPT)]), None);
}

#[test]
fn closing_a_session_applies_its_acknowledgements_and_releases_the_rest() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    harness.fetch(1, budget(10));
    let request = ShareRequest { session_epoch: -1, ..harness.request(1, &[(0..4, ACCEPT)], None) };
    let ticket = harness.submit(request);
    harness.settle();
    assert_eq!(harness.take(ticket).unwrap().acknowledge_error, None);
    assert!(harness.leader.is_unused());
    assert_eq!(harness.fetch(2, budget(10)), [(4, 10, 2)]);
}

#[test]
fn closing_an_earlier_connection_leaves_the_new_session_its_locks() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    harness.fetch(1, budget(10));
    harness.session_epochs.clear();
    let request = ShareRequest { connection_id: 9, ..harness.request(1, &[], Some(fetching(budget(1)))) };
    harness.submit(request);
    harness.leader.on_connection_closed(1);
    assert_eq!(harness.fetch(2, budget(10)), []);
    assert_eq!(harness.acknowledge(1, &[(0..4, ACCEPT)]), None);
    harness.leader.on_connection_closed(9);
    assert_eq!(harness.fetch(2, budget(10)), [(4, 10, 2)]);
}

#[test]
fn append_serves_the_longest_waiting_fetches_with_one_read() {
    let mut harness = Harness::new(CONFIG, 1);
    let tickets: Vec<_> = (0..200).map(|member| harness.send(member, &[], waiting(record_limit(1)))).collect();
    harness.reads = 0;
    harness.append(0, 3);
    assert!(harness.responses.keys().eq(&tickets[..3]));
    assert_eq!(ranges(&harness.take(tickets[2]).unwrap()), [(2, 3, 1)]);
    harness.acknowledge(0, &[(0..1, RELEASE)]);
    assert_eq!(ranges(&harness.take(tickets[3]).unwrap()), [(0, 1, 2)]);
    harness.advance(10);
    assert_eq!((harness.responses.len(), harness.reads), (198, 2));
}

#[test]
fn fetch_waits_for_its_minimum_but_not_for_most_of_a_lock() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    let fetch = waiting(budget(500)).map(|fetch| FetchParams { min_bytes: 2000, ..fetch });
    let ticket = harness.send(1, &[], fetch.clone());
    assert_eq!(harness.take(ticket), None);
    harness.append(0, 10);
    assert_eq!(ranges(&harness.take(ticket).unwrap()), [(0, 10, 1), (10, 20, 1)]);
    let ticket = harness.send(1, &[], fetch);
    harness.append(0, 1);
    harness.advance(3);
    assert_eq!(ranges(&harness.take(ticket).unwrap()), [(20, 21, 1)]);
}

#[test]
fn backlog_in_many_partitions_is_read_in_turns_and_only_as_needed() {
    let mut harness = Harness::new(CONFIG, 20);
    harness.logs.iter_mut().for_each(|log| (0..5).for_each(|_| log.append(10)));
    let fetch = waiting(budget(10)).map(|fetch| FetchParams { added: (0..20).map(partition).collect(), ..fetch });
    let mut served = BTreeMap::new();
    for round in 0..40 {
        if round == 20 {
            harness.reads = 0;
        }
        let ticket = harness.send(1, &[], fetch.clone());
        for (key, response) in harness.responses.remove(&ticket).unwrap().unwrap() {
            *served.entry(key).or_insert(0) += ranges(&response).len();
        }
    }
    assert!(served.len() == 20 && served.values().all(|count| (1..=3).contains(count)), "{served:?}");
    assert_eq!(harness.reads, 20);
}

#[test]
fn unknown_partitions_fail_alone_and_their_number_is_limited() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    let listing =
        |count| waiting(budget(10)).map(|it| FetchParams { added: (0..count).map(partition).collect(), ..it });
    let ticket = harness.send(1, &[], listing(2));
    let response = harness.responses.remove(&ticket).unwrap().unwrap();
    assert_eq!(ranges(&response[&partition(0)]), [(0, 10, 1)]);
    assert_eq!(response[&partition(1)].fetch_error, Some(ErrorCode::UnknownTopicOrPartition));
    let ticket = harness.send(1, &[], listing(1026));
    assert_eq!(harness.responses[&ticket], Err(ErrorCode::InvalidRequest));
}

#[test]
fn response_that_outlasts_its_locks_has_no_records() {
    let mut harness = Harness::with_batches(CONFIG, &[10, 10]);
    harness.fetch(1, budget(10));
    harness.are_writes_paused = true;
    let ticket = harness.send(1, &[(0..10, ACCEPT)], waiting(budget(10)));
    harness.advance(30);
    harness.are_writes_paused = false;
    assert_eq!(harness.fetch(2, budget(10)), [(10, 20, 2)]);
    assert_eq!(harness.take(ticket), Some(PartitionResponse::default()));
}

#[test]
fn late_acknowledgement_does_not_apply_to_a_response_that_is_still_held() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    harness.fetch(1, budget(10));
    harness.advance(30);
    let ticket = harness.send(1, &[], waiting(budget(500)).map(|fetch| FetchParams { min_bytes: 1 << 20, ..fetch }));
    assert_eq!(harness.acknowledge(1, &[(9..10, RELEASE)]), Some(ErrorCode::InvalidRecordState));
    harness.advance(3);
    assert_eq!(ranges(&harness.take(ticket).unwrap()), [(0, 10, 2)]);
}

#[test]
fn leader_is_in_use_until_its_last_command_has_finished() {
    let mut harness = Harness::with_batches(CONFIG, &[10]);
    let request = harness.request(1, &[], waiting(budget(1)));
    harness.submit(request);
    harness.leader.on_connection_closed(1);
    harness.poll();
    assert!(!harness.leader.is_unused());
    harness.settle();
    assert!(harness.leader.is_unused());
}
