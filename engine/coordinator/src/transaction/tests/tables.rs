//! The response to every request in every state, and the validation of requests.
//!
//! The current epoch is 5 in all tables, and an ongoing transaction has partition 0. A row names a request and its
//! epoch, `other` for another producer ID, or `new` for no producer. A cell has the response, followed by the next
//! state if a record is written. The response is an error code such as `E90`, the returned epoch, or `ok`.

use super::super::coordinator::ID_BYTES_MAX;
use super::super::entry::PARK_TIMEOUT;
use super::super::metadata::PARTITIONS_MAX;
use super::*;

const VERSION_1: &str = "
request      | Empty      | Ongoing          | PrepareCommit | PrepareAbort | CompleteCommit | CompleteAbort
init new     | 6 Empty    | E51 PrepareAbort | E51           | E51          | 6 Empty        | 6 Empty
init 4       | E90        | E51 PrepareAbort | E51           | E51          | E90            | E90
init 5       | 6 Empty    | E51 PrepareAbort | E51           | E51          | 6 Empty        | 6 Empty
init 6       | E90        | E51 PrepareAbort | E51           | E51          | E90            | E90
init other   | E90        | E90              | E51           | E51          | E90            | E90
add0 5       | ok Ongoing | ok               | E51           | E51          | ok Ongoing     | ok Ongoing
add1 4       | E90        | E90              | E51           | E51          | E90            | E90
add1 5       | ok Ongoing | ok Ongoing       | E51           | E51          | ok Ongoing     | ok Ongoing
add1 6       | E90        | E90              | E51           | E51          | E90            | E90
add1 other   | E49        | E49              | E51           | E51          | E49            | E49
verify0 4    | E90        | E90              | E90           | E90          | E90            | E90
verify0 5    | E120       | ok               | E51           | E51          | E120           | E120
verify1 5    | E120       | E120             | E51           | E51          | E120           | E120
verify0 other| E49        | E49              | E49           | E49          | E49            | E49
commit 4     | E90        | E90              | E90           | E90          | E90            | E90
commit 5     | E48        | 5 PrepareCommit  | E51           | E51          | 5              | E48
commit 6     | E90        | E90              | E90           | E90          | E90            | E90
commit other | E49        | E49              | E49           | E49          | E49            | E49
abort 4      | E90        | E90              | E90           | E90          | E90            | E90
abort 5      | E48        | 5 PrepareAbort   | E51           | E51          | E48            | 5
abort 6      | E90        | E90              | E90           | E90          | E90            | E90
abort other  | E49        | E49              | E49           | E49          | E49            | E49";

const VERSION_2: &str = "
request      | Empty           | Ongoing          | PrepareCommit | PrepareAbort | CompleteCommit  | CompleteAbort
init new     | 6 Empty         | E51 PrepareAbort | E51           | E51          | 6 Empty         | 6 Empty
init 3       | E90             | E51 PrepareAbort | E51           | E51          | E90             | E90
init 4       | E90             | E51 PrepareAbort | E51           | E51          | 5 Empty         | 5 Empty
init 5       | 6 Empty         | E51 PrepareAbort | E51           | E51          | 6 Empty         | 6 Empty
init other   | E90             | E90              | E51           | E51          | E90             | E90
add0 5       | ok Ongoing      | ok               | E51           | E51          | ok Ongoing      | ok Ongoing
add1 4       | E90             | E90              | E51           | E51          | E90             | E90
add1 5       | ok Ongoing      | ok Ongoing       | E51           | E51          | ok Ongoing      | ok Ongoing
add1 other   | E49             | E49              | E51           | E51          | E49             | E49
verify0 4    | E90             | E90              | E90           | E90          | E90             | E90
verify0 5    | E120            | ok               | E51           | E51          | E120            | E120
commit 3     | E90             | E90              | E51           | E51          | E90             | E90
commit 4     | E90             | E90              | E51           | E51          | 5               | E48
commit 5     | E48             | 6 PrepareCommit  | E51           | E51          | E48             | E48
commit 6     | E90             | E90              | E51           | E51          | E90             | E90
commit other | E49             | E49              | E51           | E51          | E49             | E49
abort 3      | E90             | E90              | E51           | E51          | E90             | E90
abort 4      | E90             | E90              | E51           | E51          | E48             | 5
abort 5      | 6 PrepareAbort  | 6 PrepareAbort   | E51           | E51          | 6 PrepareAbort  | 6 PrepareAbort
abort 6      | E90             | E90              | E51           | E51          | E90             | E90
abort other  | E49             | E49              | E51           | E51          | E49             | E49";

fn reach(state: TransactionState, version: TransactionVersion) -> Harness {
    let harness = match state {
        Empty => Harness::at_epoch(5),
        Ongoing => Harness::ongoing(5, version),
        Prepare(result) | Complete(result) => {
            let epoch = if version == V2 { 4 } else { 5 };
            let mut harness = Harness::ongoing(epoch, version);
            harness.call(end(producer(epoch), result, version));
            if !state.is_open() {
                harness.complete();
            }
            harness
        }
    };
    assert_eq!(harness.state(), (state, producer(5)));
    harness
}

fn parse_request(row: &str, version: TransactionVersion) -> TransactionRequest {
    let (name, sender) = row.split_once(' ').unwrap();
    let sender = match sender {
        "new" => return init(None),
        "other" => new_producer(5),
        epoch => producer(epoch.parse().unwrap()),
    };
    match name {
        "init" => init(Some(sender)),
        "add0" => add(sender, &[0], version),
        "add1" => add(sender, &[1], version),
        "verify0" => verify(sender, &[0]),
        "verify1" => verify(sender, &[1]),
        "commit" => end(sender, Commit, version),
        "abort" => end(sender, Abort, version),
        _ => panic!("unknown request {row}"),
    }
}

fn run_cell(mut harness: Harness, request: TransactionRequest) -> String {
    let written = harness.log.len();
    let ticket = harness.send(request);
    assert!(harness.appends.is_empty() || harness.response(ticket).is_none(), "a response waits for its record");
    harness.commit();
    harness.advance(PARK_TIMEOUT);
    let response = match harness.response(ticket).unwrap() {
        TransactionResponse::Producer(Ok(producer)) => producer.epoch.to_string(),
        TransactionResponse::Producer(Err(error)) => format!("E{}", error.code()),
        TransactionResponse::Partitions(codes) if codes == [ErrorCode::None] => "ok".to_owned(),
        TransactionResponse::Partitions(codes) => format!("E{}", codes[0].code()),
        other => panic!("unexpected response {other:?}"),
    };
    match harness.log.get(written) {
        Some(record) => format!("{response} {}", record.metadata.as_ref().unwrap().state.name()),
        None => response,
    }
}

fn check_table(table: &str, version: TransactionVersion) {
    let rows: Vec<Vec<&str>> = table.trim().lines().map(|line| line.split('|').map(str::trim).collect()).collect();
    assert_eq!(rows[0][1..], TransactionState::ALL.map(TransactionState::name));
    for row in &rows[1..] {
        let cells = TransactionState::ALL.map(|state| run_cell(reach(state, version), parse_request(row[0], version)));
        assert_eq!(cells, row[1..], "{}", row[0]);
    }
}

#[test]
fn version_1_responds_as_kafka_does_in_every_state() {
    check_table(VERSION_1, V1);
}

#[test]
fn version_2_responds_as_kafka_does_in_every_state() {
    check_table(VERSION_2, V2);
}

#[test]
fn transition_in_flight_blocks_init_and_end_but_not_verification() {
    let mut harness = Harness::ongoing(5, V1);
    harness.send(add(producer(5), &[1], V1));
    for request in [init(None), end(producer(5), Commit, V1), end(producer(5), Abort, V2)] {
        let ticket = harness.send(request);
        assert_eq!(harness.response(ticket), rejected(ErrorCode::ConcurrentTransactions));
    }
    let ticket = harness.send(verify(producer(5), &[0, 1]));
    assert_eq!(harness.response(ticket), codes(&[ErrorCode::None, ErrorCode::TransactionAbortable]));
}

#[test]
fn new_id_gets_the_unused_producer_id_whatever_it_expects() {
    for expected in [None, Some(producer(5))] {
        assert_eq!(Harness::load(Vec::new()).call(init(expected)), issued(new_producer(0)));
    }
}

#[test]
fn retried_epoch_bump_returns_the_same_epoch_until_a_new_instance_starts() {
    let mut harness = Harness::at_epoch(5);
    for _ in 0..3 {
        assert_eq!(harness.call(init(Some(producer(5)))), issued(producer(6)));
    }
    assert_eq!(harness.call(init(None)), issued(producer(7)));
    for epoch in [5, 6] {
        assert_eq!(harness.call(init(Some(producer(epoch)))), rejected(ErrorCode::ProducerFenced));
    }
}

#[test]
fn fenced_version_2_producer_cannot_take_the_epoch_of_a_version_1_successor() {
    for result in [Commit, Abort] {
        let mut harness = reach(Complete(result), V1);
        assert_eq!(harness.call(end(producer(4), result, V2)), rejected(ErrorCode::ProducerFenced));
    }
}

#[test]
fn unknown_id_has_no_producer() {
    let mut harness = Harness::load(Vec::new());
    let error = ErrorCode::InvalidProducerIdMapping;
    assert_eq!(harness.call(add(producer(0), &[0, 1], V1)), codes(&[error; 2]));
    assert_eq!(harness.call(verify(producer(0), &[0])), codes(&[error]));
    for version in [V1, V2] {
        assert_eq!(harness.call(end(producer(0), Abort, version)), rejected(error));
    }
    assert!(harness.coordinator.is_empty());
}

#[test]
fn init_validates_the_id_and_the_timeout() {
    let mut harness = Harness::load(Vec::new());
    for timeout_ms in [i32::MIN, -1, 0, TIMEOUT_MS + 1] {
        assert_eq!(harness.call(init_with(ID, timeout_ms, None)), rejected(ErrorCode::InvalidTransactionTimeout));
    }
    for id in [String::new(), "x".repeat(ID_BYTES_MAX + 1)] {
        assert_eq!(harness.call(init_with(&id, 1, None)), rejected(ErrorCode::InvalidRequest));
    }
    assert!(harness.coordinator.is_empty());
    assert_eq!(harness.call(init_with(&"x".repeat(ID_BYTES_MAX), 1, None)), issued(new_producer(0)));
}

#[test]
fn request_that_exceeds_the_partition_limit_adds_nothing() {
    let mut harness = Harness::at_epoch(5);
    let indexes: Vec<i32> = (0..).take(PARTITIONS_MAX - 1).collect();
    harness.call(add(producer(5), &indexes, V1));
    assert_eq!(harness.call(add(producer(5), &[-1, -2], V1)), codes(&[ErrorCode::PolicyViolation; 2]));
    assert_eq!(harness.metadata().partitions.len(), PARTITIONS_MAX - 1);
    assert_eq!(harness.call(add(producer(5), &[0, -3, -3], V1)), codes(&[ErrorCode::None; 3]));
    assert_eq!(harness.metadata().partitions.len(), PARTITIONS_MAX);
}
