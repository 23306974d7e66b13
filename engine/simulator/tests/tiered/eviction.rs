//! A filling disk deletes its local copies of tiered segments, oldest first, and nothing else.

use sakia_io::sim::{Crash, sample_seeds};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST_TIERED};
use sakia_protocol::transaction::TxnResult;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::Acks;
use crate::faults::disk_pressure::{Overfill, SMALL_DISK_CONFIGS};
use crate::harness::txn_client::TRANSACTION_CONFIGS;
use crate::harness::{MINUTE, SECOND};
use crate::tests::log::log_dirs::acknowledged;
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::consumer::FetchSource;
use crate::workloads::producer::Workload;

const CAPACITY_BYTES: u64 = 6 << 20;
const EVICTED_BYTES: &str = "sakia_log_evicted_bytes_total";
const FULL_DIRS: &str = "sakia_log_dirs_full";

/// Local retention never applies with these configs.
const CONFIGS: [(&str, &str); 2] = [("local.retention.bytes", "-2"), ("internal.segment.bytes", "65536")];

const BROKER_CONFIGS: [(&str, &str); 2] =
    [("log.dir.reserved.bytes", "1048576"), ("remote.log.manager.task.interval.ms", "100")];

/// Starts two brokers with small disks, and a producer that writes about 500 KB/s.
fn start(seed: u64, configs: &[(&'static str, &'static str)]) -> Fixture {
    let fixture = Fixture::idle(seed, 2, 2, &[&CONFIGS, configs].concat(), &BROKER_CONFIGS);
    for disk in fixture.cluster.brokers.iter().map(|broker| broker.machine.disk()) {
        disk.set_capacity(CAPACITY_BYTES);
    }
    fixture
}

fn write(fixture: &Fixture, topic: &str) {
    let tp = (topic.to_owned(), 0);
    fixture.start_producer(Workload { value_bytes: 3000..5000, ..Workload::steady(&tp, topic, Acks::All) });
}

#[test]
#[ignore = "slow"]
fn writes_continue_beyond_the_size_of_the_disk_and_every_record_stays_readable() {
    for seed in sample_seeds(1..=4) {
        let mut fixture = start(seed, &[]);
        write(&fixture, "cold");
        let cluster = &fixture.cluster;
        let has_evicted = cluster.poll_until(MINUTE, || {
            assert_eq!(cluster.metric(FULL_DIRS, ""), 0, "seed {seed}");
            cluster.brokers.iter().all(|broker| broker.metric(EVICTED_BYTES, "") > CAPACITY_BYTES / 2)
        });
        assert!(has_evicted, "seed {seed}");
        for used_bytes in cluster.brokers.iter().map(|broker| broker.machine.disk().used_bytes()) {
            assert!(used_bytes > CAPACITY_BYTES / 4 * 3, "seed {seed}: more than necessary was evicted: {used_bytes}");
        }
        assert_eq!(fixture.offset(EARLIEST), 0);
        fixture.finish();
    }
}

#[test]
#[ignore = "slow"]
fn older_segments_of_an_idle_topic_are_evicted_before_those_of_a_busy_one() {
    let fixture = start(1, &[]);
    let configs = [&CONFIGS[..], &[("remote.storage.enable", "true")]].concat();
    fixture.cluster.create_topic("busy", 1, 2, &configs);
    fixture.start_producer(Workload {
        value_bytes: 3000..5000,
        records_max: 300,
        ..Workload::steady(&fixture.tp, "early", Acks::All)
    });
    fixture.cluster.world.run_for(5 * SECOND);
    write(&fixture, "busy");
    // Slow deletions must not make a broker evict the same amount again while it waits.
    fixture.cluster.brokers.iter().for_each(|broker| broker.machine.disk().slow_deletions(SECOND / 20));
    let local_start = |topic: &str| fixture.offset_of(&(topic.to_owned(), 0), EARLIEST_LOCAL);
    assert!(fixture.cluster.poll_until(MINUTE, || local_start("cold") > 100));
    assert_eq!(local_start("busy"), 0);
    assert!(fixture.cluster.poll_until(MINUTE, || local_start("busy") > 0));
}

#[test]
#[ignore = "slow"]
fn full_disks_evict_nothing_that_is_not_tiered_and_recover_once_the_topic_is() {
    let mut fixture = start(1, &[("remote.storage.enable", "false")]);
    write(&fixture, "cold");
    assert!(fixture.cluster.poll_until(MINUTE, || fixture.cluster.metric(FULL_DIRS, "") > 0));
    fixture.cluster.world.run_for(20 * SECOND);
    assert_eq!(fixture.cluster.metric(EVICTED_BYTES, ""), 0);

    let before = acknowledged(&fixture.history, &fixture.tp);
    fixture.alter("remote.storage.enable", "true");
    assert!(fixture.cluster.poll_until(MINUTE, || acknowledged(&fixture.history, &fixture.tp) > before + 500));
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    fixture.read_all(FetchSource::Leader);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn active_segments_that_fill_the_disks_are_rolled_and_evicted() {
    let large_segments = [("internal.segment.bytes", "1073741824"), ("remote.storage.enable", "true")];
    let mut fixture = start(1, &large_segments);
    let topics = ["cold", "second", "third", "fourth"];
    for topic in &topics[1..] {
        fixture.cluster.create_topic(topic, 1, 2, &large_segments);
    }
    topics.iter().for_each(|topic| write(&fixture, topic));
    let cluster = &fixture.cluster;
    let has_evicted = || cluster.brokers.iter().all(|broker| broker.metric(EVICTED_BYTES, "") > 2 * CAPACITY_BYTES);
    assert!(cluster.poll_until(MINUTE, has_evicted));
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn replica_whose_disk_is_smaller_than_a_segment_evicts_what_the_leader_has_copied() {
    for small in 0..2 {
        let mut fixture = start(1, &[("internal.segment.bytes", "8388608")]);
        fixture.cluster.brokers[1 - small].machine.disk().set_capacity(10 * CAPACITY_BYTES);
        let workload = Workload::steady(&fixture.tp, "cold", Acks::All);
        fixture.start_producer(Workload { value_bytes: 3000..5000, records_max: 2300, ..workload });
        let broker = &fixture.cluster.brokers[small];
        assert!(fixture.cluster.poll_until(2 * MINUTE, || broker.metric(EVICTED_BYTES, "") > 0), "broker {small}");
        checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        fixture.finish();
    }
}

#[test]
#[ignore = "slow"]
fn full_follower_that_has_fallen_behind_tiered_storage_evicts_and_catches_up() {
    let broker_configs = [&BROKER_CONFIGS[..], &[("remote.log.metadata.topic.replication.factor", "3")]].concat();
    let mut fixture = Fixture::idle(1, 3, 3, &CONFIGS, &broker_configs);
    let follower = (checks::leader_of(&fixture.cluster, &fixture.tp) + 1) % 3;
    fixture.cluster.brokers[follower].machine.disk().set_capacity(CAPACITY_BYTES);
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Down);
    let workload = Workload::steady(&fixture.tp, "cold", Acks::All);
    fixture.start_producer(Workload { value_bytes: 3000..5000, records_max: 2300, ..workload });
    assert!(fixture.cluster.poll_until(MINUTE, || acknowledged(&fixture.history, &fixture.tp) > 2200));
    assert_eq!(fixture.cluster.brokers[follower].metric(FULL_DIRS, ""), 1);

    // The follower is down until the copy extends beyond its log.
    fixture.cluster.crash_broker(follower, Crash::Kill);
    fixture.cluster.tier.change_faults(|faults| faults.availability = Availability::Up);
    assert!(fixture.cluster.poll_until(MINUTE, || fixture.offset(LATEST_TIERED) > 2100));
    fixture.cluster.start_broker(follower);
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn segments_of_a_topic_that_no_longer_copies_them_are_not_evicted() {
    let fixture = start(1, &[]);
    write(&fixture, "cold");
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.alter("remote.log.copy.disable", "true");
    assert!(fixture.cluster.poll_until(MINUTE, || fixture.cluster.metric(FULL_DIRS, "") > 0));
    assert_eq!(fixture.cluster.metric(EVICTED_BYTES, ""), 0);
}

/// Starts three brokers for a partition with `min.insync.replicas=2`, whose segments never roll by themselves.
fn start_three(task_interval_ms: &'static str) -> Fixture {
    let configs = [CONFIGS[0], ("internal.segment.bytes", "1073741824"), ("min.insync.replicas", "2")];
    let interval = [("remote.log.manager.task.interval.ms", task_interval_ms)];
    Fixture::idle(1, 3, 3, &configs, &[&SMALL_DISK_CONFIGS[..], &TRANSACTION_CONFIGS, &interval].concat())
}

#[test]
#[ignore = "slow"]
fn followers_that_roll_later_than_their_leader_evict_too() {
    for has_larger_leader in sample_cases([false, true]) {
        let mut fixture = start_three("600000");
        let load = Overfill { acks: Acks::All, has_larger_leader, transaction: None };
        load.run(&fixture.cluster, &fixture.history, &fixture.tp);
        fixture.read_all(FetchSource::Leader);
        fixture.finish();
    }
}

#[test]
pub fn transaction_that_holds_back_eviction_ends_on_full_disks() {
    let cases = [(Acks::All, false, TxnResult::Abort), (Acks::Leader, true, TxnResult::Commit)];
    for (acks, has_larger_leader, result) in sample_cases(cases) {
        let fixture = start_three("100");
        let load = Overfill { acks, has_larger_leader, transaction: Some(result) };
        load.run(&fixture.cluster, &fixture.history, &fixture.tp);
    }
}

#[test]
#[ignore = "slow"]
fn full_followers_stay_out_of_the_isr_until_they_can_append() {
    let fixture = start_three("100");
    fixture.alter("remote.log.copy.disable", "true");
    let cluster = &fixture.cluster;
    let leader = checks::leader_of(cluster, &fixture.tp);
    for follower in (0..3).filter(|broker| *broker != leader) {
        cluster.brokers[follower].machine.disk().set_capacity(CAPACITY_BYTES / 2);
    }
    write(&fixture, "cold");
    assert!(cluster.poll_until(MINUTE, || cluster.metric(FULL_DIRS, "") == 2));
    cluster.world.run_for(10 * SECOND);
    let expands = || cluster.metric("kafka_server_replicamanager_isrexpands_total", "");
    let before = expands();
    cluster.world.run_for(10 * SECOND);
    assert_eq!(expands(), before);

    let acknowledged_before = acknowledged(&fixture.history, &fixture.tp);
    fixture.alter("remote.log.copy.disable", "false");
    assert!(cluster.poll_until(MINUTE, || acknowledged(&fixture.history, &fixture.tp) > acknowledged_before + 500));
}
