//! The memory budget, early expiration, and the steps that must not run on a shard.

use sakia_metrics::LimitGauge;
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;

use super::super::coordinator::{EVICTION_IDLE_MIN, EVICTION_KEPT_IDS};
use super::*;

/// Loads [`ID`] and `count` further IDs. Those with lower numbers have been idle for longer.
fn load_idle(count: usize, max_bytes: usize) -> (Harness, StateBudget) {
    let mut log = vec![idle_record(ID, producer(5))];
    for (number, age_ms) in (0..count).rev().zip(1..) {
        let mut record = idle_record(&format!("flink-sink-{number}"), producer(0));
        record.metadata.as_mut().unwrap().updated_ms -= age_ms;
        log.push(record);
    }
    let memory = StateBudget::new(max_bytes, LimitGauge::default());
    let config = TransactionCoordinatorConfig { memory: memory.clone(), id_expiration: 100 * EXPIRATION, ..config() };
    let mut harness = Harness { coordinator: replay_with(config, &log, 1), ..Harness::load(Vec::new()) };
    harness.run(TransactionCoordinator::finish_loading);
    (harness, memory)
}

#[test]
fn one_partition_accepts_more_than_100_000_ids_with_the_budget_of_a_small_broker() {
    let (mut harness, memory) = load_idle(100_000, 256 << 20);
    assert_eq!(harness.call(init_with("new", 1, None)), issued(new_producer(0)));
    assert!(memory.used_bytes() < 64 << 20);
}

#[test]
fn full_coordinator_rejects_new_ids_and_large_transactions_but_serves_small_ones() {
    let (mut harness, memory) = load_idle(1500, 1 << 20);
    let loaded_bytes = memory.used_bytes();
    assert_eq!(harness.call(init_with("new", 1, None)), rejected(ErrorCode::CoordinatorNotAvailable));
    assert_eq!(harness.call(init(None)), issued(producer(6)));
    let many: Vec<i32> = (0..100).collect();
    assert_eq!(harness.call(add(producer(6), &many, V1)), codes(&[ErrorCode::CoordinatorNotAvailable; 100]));
    assert_eq!(harness.call(add(producer(6), &[0], V1)), codes(&[ErrorCode::None]));
    assert!(memory.used_bytes() > loaded_bytes);
    harness.send(end(producer(6), Commit, V1));
    harness.complete();
    assert_eq!(memory.used_bytes(), loaded_bytes);
    harness.advance(101 * EXPIRATION);
    harness.commit();
    assert_eq!(memory.used_bytes(), 0);
}

#[test]
fn eviction_takes_the_oldest_idle_ids() {
    let (mut harness, _) = load_idle(EVICTION_KEPT_IDS + 19, 1 << 20);
    harness.run(TransactionCoordinator::evict_idle_ids);
    assert!(harness.appends.is_empty(), "no ID has been idle for long enough");
    let transactional_id = "flink-sink-0".to_owned();
    let partitions = partitions(&[0]);
    harness.call(TransactionRequest::AddPartitions {
        transactional_id,
        producer: producer(0),
        partitions,
        version: V1,
    });
    // The timers do not fire, so the transaction stays open.
    harness.clock.wall_ms += i64::try_from(EVICTION_IDLE_MIN.as_millis()).unwrap();
    harness.run(TransactionCoordinator::evict_idle_ids);
    harness.commit();
    let exists = [0, 1, 2, 3].map(|number| harness.coordinator.metadata(&format!("flink-sink-{number}")).is_some());
    assert_eq!(exists, [true, false, false, true]);
}

#[test]
fn only_steps_with_much_state_are_expensive() {
    let (mut harness, _) = load_idle(1000, usize::MAX);
    let is_expensive = |harness: &Harness, request| harness.coordinator.is_expensive(Step::Request(&request));
    let many: Vec<i32> = (0..5000).collect();
    assert!(!is_expensive(&harness, add(producer(5), &[0], V1)));
    assert!(!is_expensive(&harness, end(producer(5), Commit, V1)));
    assert!(is_expensive(&harness, add(producer(5), &many, V1)));
    assert!(is_expensive(&harness, TransactionRequest::List(ListFilter::new(&ListTransactionsRequest::default()))));
    assert!(!harness.coordinator.is_expensive(Step::Timer(EXPIRATION)));
    assert!(harness.coordinator.is_expensive(Step::Timer(100 * EXPIRATION)));
    harness.send(add(producer(5), &many, V1));
    assert!(harness.coordinator.is_expensive(Step::AppendFinished(harness.appends[0].number)));
    harness.commit();
    assert!(is_expensive(&harness, end(producer(5), Commit, V1)));
}
