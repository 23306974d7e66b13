//! Another broker takes over a partition in object mode at a shutdown, after a crash, or when the partition moves
//! (R32). It serves at once, whatever the size of the log (R21).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, DiskFault, Random};
use sakia_io::{now, sleep, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED, MAX_TIMESTAMP};
use sakia_remote::ObjectKey;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, TopicPartition};
use crate::faults::reassignment_faults::{ongoing, wait_until_reassigned};
use crate::faults::takeovers::tiered_takeovers;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::Node;
use crate::harness::{MINUTE, SECOND};
use crate::tests::tiered::tier::Fixture;
use crate::workloads::consumer::FetchSource;
use crate::workloads::producer::Workload;

const ENOSPC: i32 = 28;

const BROKER_CONFIGS: [(&str, &str); 2] =
    [("remote.wal.retention.ms", "4000"), ("remote.log.metadata.topic.replication.factor", "3")];

const OFFLINE_PARTITIONS: &str = "kafka_controller_kafkacontroller_offlinepartitionscount";

/// Starts three brokers and a continuously written, tiered partition in object mode.
fn start(replicas: usize, configs: &[(&'static str, &'static str)]) -> Fixture {
    Fixture::with_replicas(1, 3, replicas, &[("remote.wal.ack", "object")], &[&BROKER_CONFIGS, configs].concat())
}

/// Waits until some records are only in tiered storage, and then writes for `duration` without tiering any more.
fn accumulate_untiered(fixture: &Fixture, duration: Duration) {
    fixture.wait_for_local_start(100);
    fixture.alter("local.retention.bytes", "-2");
    fixture.alter("remote.log.copy.disable", "true");
    fixture.cluster.world.run_for(duration);
}

fn leader(fixture: &Fixture) -> usize {
    let running = fixture.cluster.brokers.iter().filter(|node| node.machine.running_shards() > 0);
    let hosts: Vec<String> = running.map(|node| node.machine.name()).collect();
    checks::leader_according_to(&fixture.cluster, &hosts, &fixture.tp)
}

fn start_acks_1_load(fixture: &Fixture) {
    fixture.start_producer(Workload::steady(&fixture.tp, "fast", Acks::Leader));
}

/// Keeps a broker from writing backfilled segments until its disk is healed.
pub fn pause_backfill(node: &Node) {
    node.machine.disk().fail_writes(DiskFault::all().on(".log.new").with(ENOSPC));
}

fn slow_down_bucket(fixture: &Fixture) {
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(60));
}

/// Writes one record with a new producer that does not know broker `without`, and returns how long that took.
fn write_one(fixture: &Fixture, without: Option<usize>, timestamp_ms: i64) -> Duration {
    let mut hosts = fixture.cluster.hosts();
    without.map(|number| hosts.remove(number));
    let name = format!("one{}", fixture.cluster.world.now().as_nanos());
    fixture.history.with(&fixture.tp, |partition| partition.writers.insert(name.clone(), (Some(Acks::All), 1)));
    let writing = async move {
        let started_at = now();
        let value = format!("{name}:0 value");
        let mut batch = BatchBuilder::new(Compression::None);
        let timestamp_ms = wall_clock_ms() + timestamp_ms;
        batch.push(NewRecord { timestamp_ms, value: Some(value.as_bytes()), ..NewRecord::default() });
        KafkaClient::new(&name, &hosts).send("cold", batch.build().bytes()).await;
        now() - started_at
    };
    fixture.cluster.run_client(MINUTE, writing).expect("the write timed out")
}

#[track_caller]
fn assert_backfilling(fixture: &Fixture) {
    let node = &fixture.cluster.brokers[leader(fixture)];
    let log = checks::read_replica_log(node, &fixture.tp).expect("the leader has a log");
    assert!(log.incomplete.is_some(), "the backfill should be in progress: {}..{}", log.start, log.end);
}

/// Moves the partition to one broker, or cancels its reassignment.
fn reassign(fixture: &Fixture, target: Option<usize>) {
    let kafka = KafkaClient::new("reassigning", &fixture.cluster.hosts());
    let tp = fixture.tp.clone();
    let target = target.map(|number| vec![fixture.cluster.brokers[number].id]);
    let reassigning = async move { kafka.reassign(&tp, target).await };
    let code = fixture.cluster.run_client(MINUTE, reassigning);
    assert_eq!(code.expect("the controller should respond"), ErrorCode::None);
}

/// Returns the longest time without an acknowledgement from now on. Also fails if a partition is reported as offline.
fn watch_pauses(fixture: &Fixture) -> Rc<Cell<Duration>> {
    let longest = Rc::new(Cell::new(Duration::ZERO));
    let result = longest.clone();
    let history = fixture.history.clone();
    let tp = fixture.tp.clone();
    let registry = fixture.cluster.controllers[0].registry.clone();
    fixture.cluster.world.spawn_client(&fixture.cluster.client_machine, async move {
        let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
        let mut last = (acknowledged(), now());
        while !history.should_stop.get() {
            sleep(SECOND / 20).await;
            if acknowledged() > last.0 {
                last = (acknowledged(), now());
            }
            longest.set(longest.get().max(now() - last.1));
            let mut metrics = String::new();
            registry.render(&mut metrics);
            assert!(metrics.contains(&format!("\n{OFFLINE_PARTITIONS} 0\n")), "a partition is offline");
        }
    });
    result
}

#[test]
#[ignore = "slow"]
fn stand_in_serves_the_whole_tiered_log_before_its_backfill_has_finished() {
    let mut fixture = start(1, &[]);
    accumulate_untiered(&fixture, 4 * SECOND);
    write_one(&fixture, None, 600_000);
    fixture.cluster.world.run_for(12 * SECOND);
    let now_ms = fixture.cluster.run_client(SECOND, async { wall_clock_ms() });
    let now_ms = now_ms.expect("the task does not wait");
    let queries = [0, now_ms - 17_000, now_ms - 14_000, now_ms + 300_000, MAX_TIMESTAMP, EARLIEST, LATEST_TIERED];
    let expected = queries.map(|timestamp| fixture.offset(timestamp));

    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(25));
    let home = leader(&fixture);
    fixture.cluster.lose_disk(home);
    fixture.cluster.world.run_for(SECOND);
    let elapsed = write_one(&fixture, Some(home), 0);
    assert!(elapsed < 2 * SECOND, "the first write after the session timeout took {elapsed:?}");
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    // The reads of a backfill are much faster than its writes now.
    let stand_in = fixture.cluster.brokers[leader(&fixture)].machine.clone();
    stand_in.disk().slow(SECOND / 4);
    assert_eq!(queries.map(|timestamp| fixture.offset(timestamp)), expected);
    fixture.read_all(FetchSource::Leader);
    assert_backfilling(&fixture);

    stand_in.disk().slow(Duration::ZERO);
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(
        fixture.offset(EARLIEST_LOCAL),
        fixture.offset(LATEST_TIERED) + 1,
        "the backfill ends at tiered storage"
    );
    fixture.alter("remote.log.copy.disable", "false");
    fixture.alter("local.retention.bytes", "40000");
    fixture.wait_for_local_start(fixture.offset(LATEST));
    fixture.read_all(FetchSource::Leader);
    fixture.finish();
}

#[test]
fn rolling_restart_pauses_briefly_and_the_broker_reuses_its_disk() {
    let mut fixture = start(1, &[]);
    start_acks_1_load(&fixture);
    fixture.history.only_planned_transfers.set(true);
    accumulate_untiered(&fixture, 3 * SECOND);
    let home = leader(&fixture);
    let local_start = fixture.offset(EARLIEST_LOCAL);
    assert!(local_start < fixture.offset(LATEST_TIERED), "a log that was rebuilt would start later");

    let longest_pause = watch_pauses(&fixture);
    for number in 0..3 {
        fixture.cluster.stop_broker(number);
        fixture.cluster.world.run_for(SECOND);
        assert_ne!(leader(&fixture), number);
        fixture.cluster.start_broker(number);
        fixture.cluster.world.run_for(SECOND);
        wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        assert_eq!(leader(&fixture), home);
    }
    assert!(longest_pause.get() < SECOND, "writes paused for {:?}", longest_pause.get());
    assert_eq!(fixture.offset(EARLIEST_LOCAL), local_start);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn repeated_takeovers_of_a_tiered_partition_lose_no_records() {
    sakia_io::sim::run_seeds(1..=24, |seed| {
        tiered_takeovers(&mut Random::seeded(seed)).run(seed);
    });
}

#[test]
#[ignore = "slow"]
fn sole_replica_moves_without_being_copied() {
    let mut fixture = start(1, &[]);
    accumulate_untiered(&fixture, 15 * SECOND);
    slow_down_bucket(&fixture);
    let target = (leader(&fixture) + 1) % 3;
    reassign(&fixture, Some(target));
    fixture.cluster.world.run_for(SECOND);
    assert!(leader(&fixture) == target && write_one(&fixture, None, 0) < SECOND);
    wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert_backfilling(&fixture);
    fixture.read_all(FetchSource::Leader);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn replicated_partition_is_served_at_once_by_a_replica_without_a_log() {
    let mut fixture = start(2, &[]);
    let first = leader(&fixture);
    let replicas: Vec<i32> = checks::assigned(&fixture.cluster, &fixture.tp).iter().map(|node| node.id).collect();
    let second = (0..3).find(|number| *number != first && replicas.contains(&fixture.cluster.brokers[*number].id));
    let second = second.expect("the partition has a follower");
    accumulate_untiered(&fixture, 15 * SECOND);
    slow_down_bucket(&fixture);
    fixture.cluster.lose_disk(second);
    fixture.cluster.world.run_for(2 * SECOND);
    // The replica must not copy anything before it is elected.
    let [one, other] = [first, second].map(|number| fixture.cluster.brokers[number].machine.clone());
    fixture.cluster.world.network().partition(&one, &other);
    fixture.cluster.start_broker(second);
    fixture.cluster.world.run_for(SECOND / 2);
    fixture.cluster.lose_disk(first);
    fixture.cluster.world.run_for(SECOND);
    assert!(write_one(&fixture, Some(first), 0) < 2 * SECOND);
    assert_eq!(leader(&fixture), second);
    assert_backfilling(&fixture);
    fixture.finish();
}

/// Covers R21. The new leader closes segments of its own while it cannot write the older ones.
#[test]
#[ignore = "slow"]
pub fn nothing_is_tiered_before_the_backfill_has_finished() {
    let mut fixture = start(1, &[]);
    accumulate_untiered(&fixture, 3 * SECOND);
    fixture.cluster.brokers.iter().for_each(pause_backfill);
    fixture.cluster.lose_disk(leader(&fixture));
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.alter("remote.log.copy.disable", "false");
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn stand_in_keeps_the_partition_of_a_broker_that_stays_away() {
    let mut fixture = start(1, &[("remote.wal.object.move.after.ms", "5000")]);
    let home = leader(&fixture);
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.cluster.stop_broker(home);
    fixture.cluster.world.run_for(3 * SECOND);
    let stand_in = leader(&fixture);
    assert_eq!(ongoing(&fixture.cluster).len(), 1);
    fixture.cluster.world.run_for(4 * SECOND);
    assert!(ongoing(&fixture.cluster).is_empty());
    fixture.cluster.start_broker(home);
    fixture.cluster.world.run_for(2 * SECOND);
    wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert_eq!(leader(&fixture), stand_in);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn switch_to_replica_mode_waits_until_no_stand_in_leads() {
    let mut fixture = start(1, &[("remote.wal.object.move.after.ms", "8000")]);
    fixture.alter("min.insync.replicas", "2");
    let home = leader(&fixture);
    fixture.cluster.world.run_for(2 * SECOND);
    fixture.cluster.stop_broker(home);
    fixture.alter("remote.wal.ack", "replica");
    fixture.cluster.world.run_for(3 * SECOND);
    assert_eq!(ongoing(&fixture.cluster).len(), 1);
    assert!(write_one(&fixture, Some(home), 0) < SECOND);
    fixture.cluster.world.run_for(8 * SECOND);
    assert!(ongoing(&fixture.cluster).is_empty());
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = 2 * SECOND);
    assert!(write_one(&fixture, Some(home), 0) < SECOND, "the write should not wait for the bucket");
    fixture.cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    fixture.cluster.start_broker(home);
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn first_broker_of_a_restarting_cluster_takes_nothing_over() {
    let mut fixture = start(1, &[]);
    let home = leader(&fixture);
    fixture.cluster.world.run_for(2 * SECOND);
    // The leader's session has to expire last. A broker that still has one would be appointed as its stand-in.
    (1..3).for_each(|step| fixture.cluster.crash_broker((home + step) % 3, Crash::Kill));
    fixture.cluster.world.run_for(SECOND / 2);
    fixture.cluster.crash_broker(home, Crash::Kill);
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.cluster.start_broker((home + 1) % 3);
    fixture.cluster.world.run_for(SECOND / 2);
    assert!(ongoing(&fixture.cluster).is_empty());
    fixture.finish();
}

/// The returning broker has records that were never uploaded, at offsets that its stand-in has used since. It has
/// not truncated them yet when the stand-in shuts down and names it as the successor.
#[test]
#[ignore = "slow"]
pub fn successor_outside_the_isr_verifies_its_log() {
    let mut fixture = Fixture::idle(1, 3, 1, &[("remote.wal.ack", "object")], &BROKER_CONFIGS);
    let home = leader(&fixture);
    // With one record per batch, the WAL has a batch at the end of the diverged log, so offsets reveal nothing.
    for (writer, acks) in [("safe", Acks::All), ("fast", Acks::Leader)] {
        fixture.start_producer(Workload { records: 1..2, ..Workload::steady(&fixture.tp, writer, acks) });
    }
    fixture.cluster.world.run_for(SECOND);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Denied);
    fixture.cluster.world.run_for(SECOND / 2);
    fixture.cluster.crash_broker(home, Crash::Kill);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    fixture.wait_for_more(1);
    let stand_in = leader(&fixture);
    let [one, other] = [home, stand_in].map(|number| fixture.cluster.brokers[number].machine.clone());
    fixture.cluster.world.network().partition(&one, &other);
    fixture.cluster.start_broker(home);
    fixture.cluster.world.run_for(SECOND / 2);
    fixture.cluster.stop_broker(stand_in);
    fixture.wait_for_more(1);
    assert_eq!(leader(&fixture), home);
    fixture.finish();
}

/// A stand-in fails during its backfill, with records that it never uploaded. It is elected again after the WAL
/// epoch that replaced them has been tiered and removed from the metadata.
#[test]
#[ignore = "slow"]
pub fn partly_backfilled_log_is_compared_with_tiered_storage() {
    let configs = [("remote.log.metadata.topic.replication.factor", "4")];
    let topic = [("remote.wal.ack", "object"), ("remote.log.copy.disable", "true"), ("local.retention.bytes", "-2")];
    let mut fixture = Fixture::idle(1, 4, 1, &topic, &configs);
    let write = |fixture: &Fixture, tp: &TopicPartition, writer: &str, acks, records_max| {
        let workload = Workload { records: 1..2, records_max, ..Workload::steady(tp, writer, acks) };
        fixture.start_producer(workload);
        fixture.cluster.world.run_for(4 * SECOND);
    };
    let tp = fixture.tp.clone();
    fixture.cluster.create_topic("pinned", 4, 1, &[("remote.wal.ack", "object")]);
    // These records keep the later objects of each broker from being collected.
    for index in 0..4 {
        write(&fixture, &("pinned".to_owned(), index), &format!("pin{index}"), Acks::All, 1);
    }
    write(&fixture, &tp, "a", Acks::All, 100);
    fixture.cluster.world.run_for(10 * SECOND);

    fixture.cluster.brokers.iter().for_each(pause_backfill);
    let home = leader(&fixture);
    fixture.cluster.crash_broker(home, Crash::Kill);
    write(&fixture, &tp, "b", Acks::All, 1);
    let stale = leader(&fixture);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Denied);
    // A single large batch would be truncated as a whole at the start of the first remaining WAL epoch.
    let lost = Workload { records: 5..6, records_max: 30, ..Workload::steady(&tp, "lost", Acks::Leader) };
    fixture.start_producer(lost);
    fixture.cluster.world.run_for(SECOND / 2);
    fixture.cluster.crash_broker(stale, Crash::Kill);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    fixture.cluster.brokers.iter().for_each(|node| node.machine.disk().heal());
    write(&fixture, &tp, "c", Acks::All, 10);

    let restarted = leader(&fixture);
    fixture.cluster.stop_broker(restarted);
    fixture.cluster.start_broker(restarted);
    fixture.alter("remote.log.copy.disable", "false");
    write(&fixture, &tp, "d", Acks::All, 150);
    fixture.cluster.world.run_for(15 * SECOND);
    assert!(fixture.offset(LATEST_TIERED) > 111);

    (0..4).for_each(|number| fixture.cluster.crash_broker(number, Crash::Kill));
    fixture.cluster.world.run_for(3 * SECOND);
    fixture.cluster.start_broker(stale);
    fixture.cluster.world.run_for(3 * SECOND);
    (0..4).filter(|number| *number != home).for_each(|number| fixture.cluster.start_if_down(number));
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(leader(&fixture), stale);
    fixture.read_all(FetchSource::Leader);
    fixture.finish();
}

fn is_sequenced_object(key: &ObjectKey) -> bool {
    key.as_str().contains("/gapless/") && !key.as_str().contains("/checkpoint-")
}

/// Starts an untiered partition, and removes the first objects of its stream while that stays open.
fn start_with_lost_objects() -> (Fixture, Vec<(ObjectKey, Bytes)>) {
    let topic = [("remote.wal.ack", "object"), ("remote.storage.enable", "false"), ("local.retention.bytes", "-2")];
    let fixture = Fixture::with_replicas(1, 3, 1, &topic, &[("remote.wal.retention.ms", "2000")]);
    fixture.cluster.world.run_for(3 * SECOND);
    let bucket = &fixture.cluster.bucket;
    let keys = bucket.keys().into_iter().filter(is_sequenced_object);
    let lost: Vec<_> = keys.filter_map(|key| Some((key.clone(), bucket.object(&key)?))).collect();
    lost.iter().for_each(|(key, _)| bucket.remove(key));
    fixture.cluster.world.run_for(3 * SECOND);
    (fixture, lost)
}

/// Nothing but the metadata may tell a new leader that records were deleted (R22).
#[test]
#[ignore = "slow"]
fn objects_that_vanish_from_an_open_stream_do_not_move_the_log_start_offset() {
    let (mut fixture, lost) = start_with_lost_objects();
    fixture.cluster.stop_broker(leader(&fixture));
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(fixture.offset(EARLIEST), 0, "acknowledged records were given up");
    let bucket = fixture.cluster.bucket.clone();
    let restoring = async move { lost.into_iter().for_each(|(key, object)| bucket.overwrite(&key, object)) };
    fixture.cluster.run_client(SECOND, restoring).expect("it does not wait");
    fixture.finish();
}

/// Covers R33.
#[test]
#[ignore = "slow"]
pub fn move_keeps_the_old_replica_while_the_bucket_is_missing_its_records() {
    let (mut fixture, _) = start_with_lost_objects();
    let home = leader(&fixture);
    reassign(&fixture, Some((home + 1) % 3));
    fixture.cluster.world.run_for(10 * SECOND);
    assert!(fixture.cluster.brokers[home].partition_dir(&fixture.tp).is_some(), "the only copy was deleted");
    reassign(&fixture, None);
    wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    assert_eq!((leader(&fixture), fixture.offset(EARLIEST)), (home, 0));
    fixture.finish();
}

/// The second stand-in starts from a checkpoint beyond the end of the replica's log.
#[test]
#[ignore = "slow"]
fn replica_returns_through_a_stand_in_whose_backfill_is_blocked() {
    // The object is deleted, or a byte of its manifest or of its records is corrupt.
    for corrupt_at in [None, Some(40), Some(usize::MAX)] {
        let topic = [("remote.wal.ack", "object"), ("remote.storage.enable", "false"), ("local.retention.bytes", "-2")];
        let mut fixture = Fixture::with_replicas(1, 3, 1, &topic, &[]);
        fixture.cluster.world.run_for(4 * SECOND);
        let bucket = fixture.cluster.bucket.clone();
        let key = bucket.keys().into_iter().filter(is_sequenced_object).nth(5).expect("records were written");
        let mut object = bucket.object(&key).expect("the key was listed").to_vec();
        let damaging = async move {
            let Some(position) = corrupt_at else { return bucket.remove(&key) };
            let position = position.min(object.len() - 1);
            object[position] ^= 1;
            bucket.overwrite(&key, object.into());
        };
        fixture.cluster.run_client(SECOND, damaging).expect("it does not wait");

        let home = leader(&fixture);
        fixture.cluster.stop_broker(home);
        fixture.cluster.world.run_for(3 * SECOND);
        let first_stand_in = leader(&fixture);
        fixture.cluster.stop_broker(first_stand_in);
        fixture.cluster.world.run_for(3 * SECOND);
        assert_backfilling(&fixture);
        fixture.cluster.start_broker(home);
        wait_until_reassigned(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        fixture.cluster.start_broker(first_stand_in);
        assert_eq!((leader(&fixture), fixture.offset(EARLIEST)), (home, 0));
        fixture.finish();
    }
}

/// If the bucket never returned, that log would have the only copy of the newest records (R21).
#[test]
#[ignore = "slow"]
pub fn partly_backfilled_log_is_kept_until_the_next_leader_has_recovered() {
    let mut fixture = start(1, &[("remote.wal.object.move.after.ms", "600000")]);
    accumulate_untiered(&fixture, 3 * SECOND);
    fixture.cluster.brokers.iter().for_each(pause_backfill);
    let home = leader(&fixture);
    fixture.cluster.stop_broker(home);
    fixture.wait_for_more(1);
    let stand_in = leader(&fixture);
    assert_backfilling(&fixture);
    let end = fixture.offset(LATEST);
    fixture.cluster.bucket.change_faults(|faults| faults.availability = Availability::Denied);
    fixture.cluster.crash_broker(stand_in, Crash::Kill);
    fixture.cluster.world.run_for(15 * SECOND);
    fixture.cluster.start_broker(stand_in);
    fixture.cluster.world.run_for(5 * SECOND);
    assert_ne!(leader(&fixture), stand_in);
    let log = checks::read_replica_log(&fixture.cluster.brokers[stand_in], &fixture.tp);
    assert!(log.is_some_and(|log| log.end >= end), "the log was discarded");
    fixture.finish();
}

/// The broker stops while it is leaving a failed bucket, with acks=1 records that no bucket has (R31).
#[test]
#[ignore = "slow"]
fn shutdown_during_a_bucket_switch_loses_no_acks_1_records() {
    for delay_ms in (0..60).step_by(10) {
        let configs = [("remote.wal.storage.url", crate::harness::cluster::THREE_BUCKETS)];
        let mut fixture = start(1, &configs);
        fixture.history.only_planned_transfers.set(true);
        start_acks_1_load(&fixture);
        fixture.cluster.world.run_for(SECOND);
        let home = leader(&fixture);
        fixture.cluster.buckets[(home + 1) % 3].change_faults(|faults| faults.availability = Availability::Denied);
        let has_switched = || fixture.cluster.brokers[home].metric("sakia_wal_bucket_switches_total", "") > 0;
        while !has_switched() {
            fixture.cluster.world.run_for(SECOND / 100);
        }
        fixture.cluster.world.run_for(Duration::from_millis(delay_ms));
        fixture.cluster.stop_broker(home);
        fixture.finish();
    }
}
