//! Injects corruption into produced batches, stored WAL objects, GET responses and batches sent between brokers.
//!
//! Corrupt bytes must never reach a log, another object or a consumer, which `checks` and `history` verify. Random
//! scenarios inject the same faults, except for corruption of stored objects. These tests also assert that the
//! corruption was actually encountered.

use std::cell::Cell;
use std::rc::Rc;

use sakia_protocol::api::error::ErrorCode;
use sakia_remote::ObjectKey;

use crate::faults::corruption::{INTERVAL, batch_corrupter, flip_bit, produce_corrupt_batches};
use crate::harness::client::KafkaClient;
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};

#[test]
fn corrupt_produced_batches_are_rejected() {
    let rejected = Rc::new(Cell::new(0));
    let sent = rejected.clone();
    ScenarioBuilder::new(2, MinIsr::Two).run_with_hook(21, move |run| {
        let hosts = run.cluster.hosts();
        for tp in run.partitions.clone() {
            let kafka = KafkaClient::new("damaging", &hosts);
            let history = run.history.clone();
            let rejected = sent.clone();
            let random = run.cluster.world.random();
            let on_response = move |code| {
                assert_eq!(code, ErrorCode::CorruptMessage);
                rejected.set(rejected.get() + 1);
            };
            run.cluster.spawn_awaited(&run.history, produce_corrupt_batches(kafka, history, tp, random, on_response));
        }
    });
    assert!(rejected.get() > 100, "only {} corrupt batches were rejected", rejected.get());
}

#[test]
#[ignore = "slow"]
fn corrupt_stored_objects_trigger_fallback() {
    let mut fallbacks = 0;
    let mut corrupted = 0;
    ScenarioBuilder::new(2, MinIsr::Two).load(Load { writers: 2, ..Load::default() }).run_with_hook(22, |run| {
        let mut random = run.cluster.world.random();
        for _ in 0..200 {
            run.cluster.world.run_for(INTERVAL);
            let keys = run.cluster.objects();
            let newest =
                keys.iter().filter(|key| !run.cluster.corrupted.contains(*key)).max_by_key(|key| sequence_of(key));
            let Some(key) = newest.cloned() else { continue };
            let Some(bytes) = run.cluster.bucket.object(&key) else { continue };
            let at = random.index(bytes.len());
            run.cluster.corrupted.insert(key.clone());
            let bucket = run.cluster.bucket.clone();
            let bytes = flip_bit(&bytes, at, &mut random);
            let written = run.cluster.run_client(INTERVAL, async move {
                bucket.overwrite(&key, bytes);
            });
            written.expect("task should complete immediately");
        }
        corrupted = run.cluster.corrupted.len();
        fallbacks = run.cluster.metric("sakia_wal_fallbacks_total", "object_unreadable");
    });
    assert!(corrupted > 100, "only {corrupted} objects were corrupted");
    assert!(fallbacks > 0, "no follower read a corrupt object");
}

#[test]
#[ignore = "slow"]
fn corrupt_get_responses_are_retried_or_trigger_fallback() {
    let mut fallbacks = 0;
    let mut references = 0;
    ScenarioBuilder::new(2, MinIsr::Two).load(Load { writers: 2, ..Load::default() }).run_with_hook(23, |run| {
        run.cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 300);
        run.cluster.world.run_for(INTERVAL * 200);
        run.cluster.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
        fallbacks = run.cluster.metric("sakia_wal_fallbacks_total", "object_unreadable");
        references = run.cluster.metric("sakia_references_out_total", "");
    });
    assert!(fallbacks > 10, "only {fallbacks} objects were corrupt in both attempts");
    assert!(references > 100, "only {references} references were sent; a corrupt read must not disable the remote WAL");
}

#[test]
#[ignore = "slow"]
fn corrupt_replicated_batches_are_fetched_again() {
    let flipped = Rc::new(Cell::new(0));
    let load = Load { writers: 2, ..Load::default() };
    let builder = ScenarioBuilder::new(2, MinIsr::Two).topic_config("remote.wal.storage.enable", "false").load(load);
    builder.run_with_hook(24, |run| {
        let brokers = [0, 1].map(|number| run.cluster.brokers[number].machine.clone());
        for (from, to) in [(0, 1), (1, 0)] {
            let alter = batch_corrupter(300, run.cluster.world.random(), flipped.clone());
            run.cluster.world.network().corrupt_one_way(&brokers[from], &brokers[to], Some(alter));
        }
        run.cluster.world.run_for(INTERVAL * 200);
        for (from, to) in [(0, 1), (1, 0)] {
            run.cluster.world.network().corrupt_one_way(&brokers[from], &brokers[to], None);
        }
    });
    assert!(flipped.get() > 10, "only {} batches were corrupted", flipped.get());
}

/// Returns the sequence number of a WAL object.
fn sequence_of(key: &ObjectKey) -> u64 {
    key.as_str()
        .rsplit('/')
        .next()
        .and_then(|number| number.parse().ok())
        .expect("key should end with a sequence number")
}
