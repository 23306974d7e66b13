//! The rotation of the producer ID when its epochs are exhausted.

use super::*;

const LAST: i16 = i16::MAX - 1;

#[test]
fn init_rotates_the_producer_id_and_can_be_retried() {
    let mut harness = Harness::at_epoch(LAST - 1);
    for _ in 0..3 {
        assert_eq!(harness.call(init(Some(producer(LAST - 1)))), issued(producer(LAST)));
    }
    for _ in 0..3 {
        assert_eq!(harness.call(init(Some(producer(LAST)))), issued(new_producer(0)));
    }
    assert_eq!(harness.call(init(Some(producer(LAST - 1)))), rejected(ErrorCode::ProducerFenced));
}

#[test]
fn rotation_by_a_new_instance_fences_the_previous_one() {
    let mut harness = Harness::at_epoch(LAST);
    assert_eq!(harness.call(init(None)), issued(new_producer(0)));
    assert_eq!(harness.call(init(Some(producer(LAST)))), rejected(ErrorCode::ProducerFenced));
    assert_eq!(harness.call(add(producer(LAST), &[0], V1)), codes(&[ErrorCode::InvalidProducerIdMapping]));
}

#[test]
fn version_1_keeps_the_last_epoch_across_transactions() {
    let mut harness = Harness::ongoing(LAST, V1);
    assert_eq!(harness.call(end(producer(LAST), Commit, V1)), issued(producer(LAST)));
    harness.complete();
    assert_eq!(harness.state(), (Complete(Commit), producer(LAST)));
}

#[test]
fn version_2_writes_markers_for_the_old_id_and_continues_with_the_new_one_across_failovers() {
    for result in [Commit, Abort] {
        let mut harness = Harness::ongoing(LAST, V2);
        assert_eq!(harness.call(end(producer(LAST), result, V2)), issued(new_producer(0)));
        harness.fail_over();
        assert_eq!(harness.complete().marker.producer, producer(i16::MAX));
        harness.fail_over();
        assert_eq!(harness.call(end(producer(LAST), result, V2)), issued(new_producer(0)));
        assert_eq!(harness.call(add(new_producer(0), &[0], V2)), codes(&[ErrorCode::None]));
        assert_eq!(harness.call(end(producer(LAST), result, V2)), rejected(ErrorCode::InvalidProducerIdMapping));
    }
}

#[test]
fn version_2_without_an_unused_id_gets_a_retriable_error() {
    let mut harness = Harness::ongoing(LAST, V2);
    let transactional_id = ID.to_owned();
    let producer = producer(LAST);
    let request = TransactionRequest::EndTxn {
        transactional_id,
        producer,
        result: Commit,
        version: V2,
        unused_producer_id: None,
    };
    assert_eq!(harness.call(request), rejected(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(harness.state(), (Ongoing, producer));
}

#[test]
fn timeout_in_the_last_epoch_leaves_the_rotation_to_the_next_request() {
    for request in [init(None), init(Some(producer(LAST))), end(producer(LAST), Abort, V2)] {
        let mut harness = Harness::ongoing(LAST, V2);
        harness.advance(TIMEOUT);
        assert_eq!(harness.complete().marker.producer, producer(i16::MAX));
        assert_eq!(harness.call(add(producer(i16::MAX), &[0], V2)), codes(&[ErrorCode::ProducerFenced]));
        assert_eq!(harness.call(end(producer(i16::MAX), Abort, V2)), rejected(ErrorCode::ProducerFenced));
        assert_eq!(harness.call(end(producer(LAST), Commit, V2)), rejected(ErrorCode::ProducerFenced));
        assert_eq!(harness.call(request), issued(new_producer(0)));
        assert_eq!(harness.call(add(new_producer(0), &[0], V2)), codes(&[ErrorCode::None]));
    }
}
