//! Markers, parked requests, timeouts, expiration, failed appends and changes of coordinator.

use super::super::entry::{EXPIRATION_RETRY_BACKOFF, PARK_TIMEOUT, PARKED_MAX, RETRY_BACKOFF};
use super::*;

const TIMED_OUT: Result<(), ErrorCode> = Err(ErrorCode::RequestTimedOut);

#[test]
fn markers_follow_the_prepare_record_and_precede_the_complete_record() {
    for (version, epoch) in [(V1, 5), (V2, 6)] {
        let mut harness = Harness::ongoing(5, version);
        harness.call(add(producer(5), &[2], version));
        harness.send(end(producer(5), Commit, version));
        assert_eq!(harness.commands, []);
        harness.commit();
        harness.advance(EXPIRATION);
        assert_eq!((harness.appends.len(), harness.coordinator.count_open()), (0, 1));
        let marker = TxnMarker { producer: producer(epoch), result: Commit, coordinator_epoch: 1 };
        let transactional_id = ID.to_owned();
        let expected = WriteMarkers { transactional_id, marker, version, partitions: partitions(&[0, 2]) };
        assert_eq!(harness.complete(), expected);
        assert_eq!((harness.state(), harness.coordinator.count_open()), ((Complete(Commit), producer(epoch)), 0));
    }
}

#[test]
fn report_of_other_markers_does_not_complete_a_transaction() {
    let mut harness = Harness::ongoing(5, V2);
    harness.call(end(producer(5), Commit, V2));
    let earlier = harness.complete().marker;
    harness.call(add(producer(6), &[0], V2));
    harness.call(end(producer(6), Commit, V2));
    for id in [ID, "unknown"] {
        harness.run(|coordinator, clock| coordinator.markers_written(id, earlier, clock));
    }
    assert_eq!(harness.appends, []);
}

#[test]
fn transaction_without_partitions_completes_without_markers() {
    let mut harness = Harness::at_epoch(5);
    assert_eq!(harness.call(end(producer(5), Abort, V2)), issued(producer(6)));
    assert_eq!((harness.state(), harness.commands.len()), ((Complete(Abort), producer(6)), 0));
}

#[test]
fn parked_requests_start_the_next_transaction_with_one_record() {
    let mut harness = Harness::ongoing(5, V2);
    harness.call(end(producer(5), Commit, V2));
    let tickets = [(6, 1), (5, 2), (6, 3)].map(|(epoch, index)| harness.send(add(producer(epoch), &[index], V2)));
    harness.advance(PARK_TIMEOUT - MILLISECOND);
    harness.write_markers();
    harness.finish_append(Ok(()));
    assert_eq!(tickets.map(|ticket| harness.response(ticket)), [None, codes(&[ErrorCode::ProducerFenced]), None]);
    harness.finish_append(Ok(()));
    assert_eq!([0, 2].map(|index| harness.response(tickets[index])), [0; 2].map(|_| codes(&[ErrorCode::None])));
    assert_eq!(harness.metadata().partitions.to_vec(), partitions(&[1, 3]));
}

#[test]
fn parking_is_bounded_in_number_and_time() {
    let mut harness = Harness::ongoing(5, V1);
    harness.call(end(producer(5), Commit, V1));
    let parked: Vec<Ticket> = (0..PARKED_MAX).map(|_| harness.send(add(producer(5), &[1], V1))).collect();
    let concurrent = codes(&[ErrorCode::ConcurrentTransactions]);
    assert_eq!(harness.call(add(producer(5), &[1], V1)), concurrent);
    assert!(parked.iter().all(|ticket| harness.response(*ticket).is_none()));
    harness.advance(PARK_TIMEOUT);
    assert!(parked.iter().all(|ticket| harness.response(*ticket) == concurrent));
}

#[test]
fn resignation_fails_appending_and_parked_requests() {
    let mut harness = Harness::at_epoch(5);
    let appending = harness.send(init(None));
    let parked = harness.send(add(producer(6), &[0], V1));
    harness.fail_over();
    assert_eq!(harness.response(appending), rejected(ErrorCode::NotCoordinator));
    assert_eq!(harness.response(parked), codes(&[ErrorCode::NotCoordinator]));
}

#[test]
fn new_instance_aborts_the_ongoing_transaction_and_gets_its_epoch_on_retry() {
    let mut harness = Harness::ongoing(5, V1);
    assert_eq!(harness.call(init(None)), rejected(ErrorCode::ConcurrentTransactions));
    let WriteMarkers { marker, version, .. } = harness.complete();
    assert_eq!((marker.producer, marker.result, version), (producer(6), Abort, V2));
    assert_eq!(harness.call(init(None)), issued(producer(7)));
}

#[test]
fn timeout_counts_from_the_first_partition_and_fences_the_producer() {
    for version in [V1, V2] {
        let mut harness = Harness::ongoing(5, version);
        harness.advance(TIMEOUT - MILLISECOND);
        assert_eq!(harness.call(add(producer(5), &[1], version)), codes(&[ErrorCode::None]));
        harness.advance(MILLISECOND);
        let marker = harness.complete().marker;
        assert_eq!((marker.producer, marker.result), (producer(6), Abort));
        assert_eq!(harness.call(end(producer(5), Commit, version)), rejected(ErrorCode::ProducerFenced));
        assert_eq!(harness.call(add(producer(5), &[0], version)), codes(&[ErrorCode::ProducerFenced]));
        assert_eq!(harness.call(init(Some(producer(5)))), issued(producer(6)), "the producer can recover (KIP-588)");
    }
}

#[test]
fn timeout_takes_precedence_over_parked_requests() {
    let mut harness = Harness::ongoing(5, V2);
    harness.send(add(producer(5), &[1], V2));
    harness.advance(TIMEOUT);
    let parked = harness.send(add(producer(5), &[2], V2));
    assert_eq!(harness.complete().partitions, partitions(&[0, 1]));
    assert_eq!(harness.response(parked), codes(&[ErrorCode::ProducerFenced]));
}

#[test]
fn change_of_coordinator_does_not_extend_the_timeout() {
    let mut harness = Harness::ongoing(5, V1);
    harness.advance(TIMEOUT - MILLISECOND);
    harness.fail_over();
    assert_eq!((harness.appends.len(), harness.coordinator.count_open()), (0, 1));
    harness.advance(MILLISECOND);
    assert_eq!(harness.complete().marker.result, Abort);
}

#[test]
fn next_coordinator_completes_a_prepared_transaction() {
    for (version, epoch) in [(V1, 5), (V2, 6)] {
        for result in [Commit, Abort] {
            let mut harness = Harness::ongoing(5, version);
            harness.call(end(producer(5), result, version));
            harness.advance(TIMEOUT);
            harness.fail_over();
            let command = harness.complete();
            assert_eq!(command.marker, TxnMarker { producer: producer(epoch), result, coordinator_epoch: 2 });
            assert_eq!((command.version, command.partitions), (version, partitions(&[0])));
            assert_eq!(harness.call(end(producer(5), result, version)), issued(producer(epoch)));
        }
    }
}

#[test]
fn failed_append_changes_nothing_and_returns_a_coordinator_error() {
    for (error, returned) in [
        (ErrorCode::RequestTimedOut, ErrorCode::CoordinatorNotAvailable),
        (ErrorCode::NotEnoughReplicas, ErrorCode::CoordinatorNotAvailable),
        (ErrorCode::NotLeaderOrFollower, ErrorCode::NotCoordinator),
        (ErrorCode::KafkaStorageError, ErrorCode::NotCoordinator),
    ] {
        for request in [init(None), add(producer(5), &[1, 2], V2), end(producer(5), Commit, V2)] {
            let mut harness = Harness::ongoing(5, V2);
            let before = harness.metadata().clone();
            let ticket = harness.send(request.clone());
            harness.finish_append(Err(error));
            assert_eq!(harness.response(ticket), Some(request.error_response(returned)));
            assert_eq!((harness.metadata(), harness.commands.len()), (&before, 0));
        }
    }
}

#[test]
fn id_whose_first_append_fails_is_forgotten() {
    let mut harness = Harness::load(Vec::new());
    harness.send(init(None));
    harness.finish_append(TIMED_OUT);
    assert!(harness.coordinator.is_empty());
}

#[test]
fn commit_whose_append_timed_out_is_completed_by_the_next_coordinator_unless_an_abort_follows_it() {
    for outcome in [Commit, Abort] {
        let mut harness = Harness::ongoing(5, V2);
        harness.send(end(producer(5), Commit, V2));
        harness.finish_append(TIMED_OUT);
        harness.advance(TIMEOUT);
        assert_eq!(harness.commands, []);
        if outcome == Abort {
            harness.commit();
        }
        harness.fail_over();
        assert_eq!(harness.complete().marker.result, outcome);
        let expected = if outcome == Commit { issued(producer(6)) } else { rejected(ErrorCode::ProducerFenced) };
        assert_eq!(harness.call(end(producer(5), Commit, V2)), expected);
    }
}

/// Fails the append in flight three times, and checks that the coordinator repeats it after each backoff.
fn fail_repeatedly(harness: &mut Harness, backoff: Duration) {
    for _ in 0..3 {
        harness.finish_append(TIMED_OUT);
        harness.advance(backoff - MILLISECOND);
        assert_eq!(harness.appends, []);
        harness.advance(MILLISECOND);
    }
    harness.finish_append(Ok(()));
}

#[test]
fn abort_completion_and_expiration_are_retried_with_backoff_and_bump_the_epoch_once() {
    let mut harness = Harness::ongoing(5, V1);
    harness.advance(TIMEOUT);
    fail_repeatedly(&mut harness, RETRY_BACKOFF);
    harness.write_markers();
    fail_repeatedly(&mut harness, RETRY_BACKOFF);
    assert_eq!((harness.state(), harness.commands.len()), ((Complete(Abort), producer(6)), 0));
    harness.advance(EXPIRATION);
    fail_repeatedly(&mut harness, EXPIRATION_RETRY_BACKOFF);
    assert_eq!((harness.coordinator.len(), harness.coordinator.next_deadline()), (0, None));
}

#[test]
fn id_expires_after_its_last_transition_and_starts_again_with_a_new_producer_id() {
    let mut harness = Harness::at_epoch(5);
    harness.advance(MILLISECOND);
    harness.call(init(None));
    harness.advance(EXPIRATION - MILLISECOND);
    assert_eq!(harness.appends, []);
    harness.advance(MILLISECOND);
    assert_eq!(harness.call(init(None)), rejected(ErrorCode::ConcurrentTransactions));
    harness.fail_over();
    assert!(harness.coordinator.is_empty());
    assert_eq!(harness.call(init(Some(producer(6)))), issued(new_producer(0)));
}

#[test]
fn ids_that_expire_together_share_appends() {
    let mut harness = Harness::load((0..600).map(|number| idle_record(&number.to_string(), producer(0))).collect());
    harness.advance(EXPIRATION);
    assert_eq!(harness.appends.iter().map(|append| append.records.len()).collect::<Vec<_>>(), [256, 256, 88]);
    harness.commit();
    assert!(harness.coordinator.is_empty());
}
