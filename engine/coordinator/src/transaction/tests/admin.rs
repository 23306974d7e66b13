//! DescribeTransactions and ListTransactions.

use sakia_protocol::messages::describe_transactions::{self, TopicData};
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;

use super::*;

fn describe(harness: &mut Harness, id: &str) -> describe_transactions::TransactionState {
    match harness.call(TransactionRequest::Describe { transactional_id: id.to_owned() }) {
        Some(TransactionResponse::Describe(description)) => description,
        other => panic!("unexpected response {other:?}"),
    }
}

fn states(names: &[&str]) -> ListTransactionsRequest {
    ListTransactionsRequest { state_filters: names.iter().map(ToString::to_string).collect(), ..Default::default() }
}

fn pattern(pattern: &str) -> ListTransactionsRequest {
    ListTransactionsRequest { transactional_id_pattern: Some(pattern.to_owned()), ..Default::default() }
}

#[test]
fn describe_returns_the_transaction_or_an_error() {
    let mut harness = Harness::ongoing(5, V1);
    harness.advance(MILLISECOND);
    harness.call(add(producer(5), &[3], V1));
    let expected = describe_transactions::TransactionState {
        error_code: 0,
        transactional_id: ID.to_owned(),
        transaction_state: "Ongoing".to_owned(),
        transaction_timeout_ms: TIMEOUT_MS,
        transaction_start_time_ms: START_MS,
        producer_id: PRODUCER_ID,
        producer_epoch: 5,
        topics: vec![TopicData { topic: "t".to_owned(), partitions: vec![0, 3] }],
    };
    assert_eq!(describe(&mut harness, ID), expected);
    for (id, error) in [("unknown", ErrorCode::TransactionalIdNotFound), ("", ErrorCode::InvalidRequest)] {
        let description = describe(&mut harness, id);
        assert_eq!((description.transactional_id.as_str(), description.error_code), (id, error.code()));
    }
}

#[test]
fn list_applies_every_filter() {
    let mut harness = Harness::ongoing(5, V1);
    harness.call(init_with("txn-2", TIMEOUT_MS, None));
    harness.advance(10 * MILLISECOND);
    let first = "txn 7 Ongoing";
    let second = "txn-2 8 Empty";
    let older_than = |duration_filter| ListTransactionsRequest { duration_filter, ..Default::default() };
    for (request, expected) in [
        (ListTransactionsRequest::default(), &[first, second][..]),
        (states(&["Ongoing", "PrepareAbort"]), &[first]),
        (states(&["ongoing"]), &[]),
        (ListTransactionsRequest { producer_id_filters: vec![-1, UNUSED_ID], ..Default::default() }, &[second]),
        (older_than(9), &[first, second]),
        // As in Kafka, an ID without a transaction has the start time -1 and so passes the filter.
        (older_than(10), &[second]),
        (pattern(""), &[first, second]),
        (pattern("txn"), &[first]),
        (pattern("xn.*"), &[]),
        (pattern(r"t|txn-\d"), &[second]),
        (ListTransactionsRequest { producer_id_filters: vec![UNUSED_ID], ..states(&["Ongoing"]) }, &[]),
    ] {
        let response = harness.call(TransactionRequest::List(ListFilter::new(&request)));
        let Some(TransactionResponse::List(Ok(listed))) = response else { panic!("unexpected response {response:?}") };
        let pattern = IdPattern::new(&request).unwrap();
        let listed = listed.iter().filter(|t| pattern.as_ref().is_none_or(|it| it.is_match(&t.transactional_id)));
        let lines = listed.map(|t| format!("{} {} {}", t.transactional_id, t.producer_id, t.transaction_state));
        assert_eq!(lines.collect::<Vec<_>>(), expected, "{request:?}");
    }
}

#[test]
fn unknown_states_are_reported_once() {
    let filter = ListFilter::new(&states(&["x", "Dead", "Empty", "PrepareEpochFence", "x", "Unknown"]));
    assert_eq!(filter.unknown_states(), ["Unknown", "x"]);
}

#[test]
fn malformed_or_oversized_pattern_is_rejected() {
    for invalid in ["(", "a)(b", "*", "(a{1000}){1000}", &"(".repeat(30_000)] {
        assert_eq!(IdPattern::new(&pattern(invalid)).err(), Some(ErrorCode::InvalidRegularExpression));
    }
}
