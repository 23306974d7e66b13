//! Changes of `remote.wal.ack` on a live topic during a bucket outage.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_store::simulated::{Availability, Faults};
use tracing::Level;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::harness::trace;
use crate::workloads::producer::Workload;

/// Starts a cluster with a `min.insync.replicas=2` topic and an acks=all producer.
fn start_with_producer(seed: u64) -> (Cluster, TopicPartition, Rc<History>) {
    let cluster = Cluster::started(seed, &ClusterSpec::default());
    cluster.create_topic("orders", 1, 2, &[("min.insync.replicas", "2")]);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let history = History::new();
    write(&cluster, &history, &tp, "w0", Acks::All);
    (cluster, tp, history)
}

fn write(cluster: &Cluster, history: &Rc<History>, tp: &TopicPartition, writer: &str, acks: Acks) {
    let writing = Workload::steady(tp, writer, acks);
    cluster.spawn_producer(history, writing);
}

fn switch_to_object_acks(cluster: &Cluster) {
    cluster.alter_topic("orders", "remote.wal.ack", "object");
}

/// Runs for `seconds` and returns the number of records committed in each second.
fn committed_each_second(cluster: &Cluster, history: &History, tp: &TopicPartition, seconds: usize) -> Vec<usize> {
    let committed = || history.with(tp, |partition| partition.committed.len());
    let second = |_| {
        let before = committed();
        cluster.world.run_for(SECOND);
        committed() - before
    };
    (0..seconds).map(second).collect()
}

/// Requests object acks while the bucket is failing. The topic must keep using replica acks until the bucket recovers.
fn switch_during_bucket_fault(seed: u64, fail: fn(&mut Faults)) {
    let (mut cluster, tp, history) = start_with_producer(seed);
    cluster.world.run_for(SECOND);
    cluster.bucket.change_faults(fail);
    // Wait for the fallback to direct replication.
    cluster.world.run_for(3 * SECOND);
    switch_to_object_acks(&cluster);
    let committed = committed_each_second(&cluster, &history, &tp, 15);
    assert!(
        committed.iter().all(|records| *records > 10),
        "seed {seed}: acks=all is blocked on the bucket: {committed:?}"
    );
    cluster.bucket.change_faults(|faults| *faults = Faults::default());
    cluster.world.run_for(5 * SECOND);
    let follower = 1 - checks::leader_of(&cluster, &tp);
    cluster.crash_broker(follower, Crash::Kill);
    // Wait until the ISR has shrunk to one replica, which is too few for replica acks.
    cluster.world.run_for(8 * SECOND);
    let committed = committed_each_second(&cluster, &history, &tp, 2);
    assert!(
        committed.iter().all(|records| *records > 10),
        "seed {seed}: the switch to object acks should be complete: {committed:?}"
    );
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
#[ignore = "slow"]
fn switch_to_object_acks_during_bucket_outage_does_not_block_producers() {
    for seed in sample_seeds(1..=3) {
        switch_during_bucket_fault(seed, |faults| faults.availability = Availability::Down);
        switch_during_bucket_fault(seed, |faults| faults.extra_latency = Duration::from_millis(1500));
    }
}

/// During a switch, acks=all waits for both the replicas and the bucket. Here a pending leadership transfer to a
/// lagging replica delays the switch, and then the bucket fails.
#[test]
#[ignore = "slow"]
fn bucket_outage_during_pending_switch_reverts_to_replica_acks() {
    for seed in sample_seeds(1..=3) {
        let (mut cluster, tp, history) = start_with_producer(seed);
        let preferred = checks::leader_of(&cluster, &tp);
        cluster.stop_broker(preferred);
        cluster.start_broker(preferred);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        write(&cluster, &history, &tp, "w1", Acks::Leader);
        let disk = cluster.brokers[preferred].machine.disk();
        // The replica must still be in the ISR, but lag too much for the transfer to drain. A drain would time out and
        // let the switch complete before the outage.
        disk.slow(Duration::from_millis(1200));
        cluster.world.run_for(SECOND);
        let elected = cluster.with_client("electing", async move |kafka| kafka.elect_preferred().await);
        let mut results = elected.expect("request should complete").into_iter();
        assert!(
            results.any(|result| result.error_code == ErrorCode::RequestTimedOut.code()),
            "seed {seed}: the election should time out"
        );
        switch_to_object_acks(&cluster);
        cluster.world.run_for(2 * SECOND);
        cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
        disk.slow(Duration::from_millis(400));
        let committed = committed_each_second(&cluster, &history, &tp, 10);
        // The slow disk alone can cause a second without any acknowledgement.
        let progress = committed[2..].windows(3).all(|seconds| seconds.iter().sum::<usize>() > 0);
        assert!(progress, "seed {seed}: acks=all is blocked: {committed:?}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// The switch must upload the existing log, and retries the failing read ten times per second.
#[test]
#[ignore = "slow"]
fn corruption_found_during_switch_is_logged_with_rate_limit() {
    let (cluster, tp, history) = start_with_producer(4);
    cluster.world.run_for(3 * SECOND);
    cluster.stop_clients(&history);
    // Wait until the records have been evicted from memory.
    cluster.world.run_for(360 * SECOND);
    let disk = cluster.brokers[checks::leader_of(&cluster, &tp)].machine.disk();
    let file = format!("{LOG_DIR}/orders-0/00000000000000000000.log");
    let content = disk.content(&file).expect("file or object should exist");
    let length = u32::from_be_bytes(content[8..12].try_into().expect("four bytes"));
    // Corrupt the length field of the second batch.
    disk.corrupt(&file, u64::from(length) + 12 + 8, &[0xff; 4]).expect("file or object should exist");
    let mut messages = trace::capture_warnings(|| {
        switch_to_object_acks(&cluster);
        cluster.world.run_for(30 * SECOND);
    });
    messages.retain(|(level, _)| *level == Level::ERROR);
    assert!((1..=4).contains(&messages.len()), "expected 1 to 4 errors in 30 seconds: {messages:?}");
}
