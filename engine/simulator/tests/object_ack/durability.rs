//! Tests of `remote.wal.ack=object` (R14 to R18): acknowledged records survive the loss of every disk.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use sakia_io::sim::{Crash, Random, sample_seeds};
use sakia_io::{TaskPriority, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_remote::key::SEQUENCED_BASE;
use sakia_remote::wal::object_ack::seal::is_seal;
use sakia_store::SimulatedBucket;
use usize_cast::{FromUsize, IntoUsize};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec, TWO_BUCKETS};
use crate::harness::scenario::{Endpoint, Fault, Step};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};
use crate::tests::failover::leadership_transfer;
use crate::tests::object_ack::missing_objects;
use crate::tests::wal::wal_metadata;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn with_object_acks(brokers: usize) -> ScenarioBuilder {
    ScenarioBuilder::new(brokers, MinIsr::One).topic_config("remote.wal.ack", "object")
}

fn run(scenario: fn(&mut Random) -> ScenarioBuilder) {
    for seed in sample_seeds(1..=4) {
        scenario(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
#[ignore = "slow"]
fn deposed_leader_acknowledges_nothing_after_its_seal() {
    run(deposed_leader_keeps_uploading);
}

#[test]
#[ignore = "slow"]
fn leader_crash_during_wal_recovery_loses_no_records() {
    run(leader_crash_during_wal_recovery);
}

#[test]
fn failover_during_bucket_outage_loses_no_records() {
    run(failover_during_bucket_outage);
}

#[test]
#[ignore = "slow"]
fn producer_state_of_unacknowledged_batches_survives_full_restart() {
    run(full_restart_with_pending_uploads);
}

#[test]
#[ignore = "slow"]
fn deposed_leader_finds_seal_after_long_bucket_outage() {
    run(deposed_leader_regains_bucket_late);
}

#[test]
fn batches_in_flight_during_failover_stay_in_order() {
    run(failovers_with_high_client_latency);
}

#[test]
fn delayed_object_blocks_acknowledgement_of_later_objects() {
    run(failovers_with_reordered_uploads);
}

#[test]
fn lost_put_responses_do_not_duplicate_records() {
    run(lost_put_responses);
}

#[test]
#[ignore = "slow"]
fn returning_leader_truncates_divergent_tail() {
    run(leader_returns_with_divergent_tail);
}

#[test]
#[ignore = "slow"]
fn ack_mode_switch_during_failover_loses_no_records() {
    run(ack_switches_during_failovers);
}

#[test]
#[ignore = "slow"]
fn ack_mode_switch_during_bucket_outages_loses_no_records() {
    for seed in sample_seeds(1..=12) {
        ack_switches_during_bucket_outages(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn leader_crash_during_switch_to_object_acks_loses_no_records() {
    run(leader_crash_during_ack_switch);
}

#[test]
#[ignore = "slow"]
fn planned_transfers_lose_no_acks_1_records() {
    run(planned_transfers);
}

#[test]
#[ignore = "slow"]
fn objects_are_kept_while_they_are_the_only_durable_copy() {
    run(frequent_garbage_collection);
}

/// Garbage collection runs twice per second and no broker fails, so only the WAL checker can notice a premature
/// deletion.
pub fn frequent_garbage_collection(random: &mut Random) -> ScenarioBuilder {
    let load = Load { writers: 2, in_flight: random.index(3) + 1, ..Load::default() };
    with_object_acks(2).broker_config("remote.wal.retention.ms", "1000").load(load)
}

/// Brokers are killed while `remote.wal.ack` is toggled continuously.
pub fn ack_switches_during_failovers(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2500);
    with_object_acks(3)
        .with_ack_switches()
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 1500, &Fault::Kill(random.index(3)))
        .during(at + 2500..at + 4000, &Fault::Kill(random.index(3)))
        .during(at + 500..at + 3000, &Fault::SlowBucket(ms(random.within(20..200))))
}

/// Brokers are killed and `remote.wal.ack` is toggled during intermittent bucket and controller outages.
pub fn ack_switches_during_bucket_outages(random: &mut Random) -> ScenarioBuilder {
    let mut builder =
        with_object_acks(2).with_ack_switches().load(Load { writers: 2, in_flight: 3, ..Load::default() });
    for number in 0..3 {
        let at = 700 + number * 2500 + random.within(0..800);
        let fails = at + random.within(0..300);
        let dies = at + random.within(200..1500);
        builder = builder
            .during(fails..fails + random.within(300..2200), &Fault::BucketDown)
            .during(
                at..at + random.within(50..600),
                &Fault::Disconnect(Endpoint::Broker(random.index(2)), Endpoint::Controller),
            )
            .during(dies..dies + 500, &Fault::Kill(random.index(2)));
    }
    builder
}

/// After a long follower outage, the topic switches to object acks and the leader dies. Any replica that is eligible by
/// then must be able to recover all records.
pub fn leader_crash_during_ack_switch(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(2000..2500);
    ScenarioBuilder::new(2, MinIsr::One)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .at(700, Step::Inject(Fault::Kill(1)))
        .during(at..at + 4000, &Fault::SlowBucket(ms(random.within(100..400))))
        .at(at, Step::AlterConfig("remote.wal.ack", "object"))
        .at(at + random.within(150..1200), Step::Inject(Fault::Kill(0)))
        .at(at + 1500, Step::StartBroker(1))
        .at(at + 4000, Step::StartBroker(0))
}

/// Brokers restart one at a time and leadership returns to the preferred replicas. A planned transfer does not seal the
/// old leader's stream.
pub fn planned_transfers(random: &mut Random) -> ScenarioBuilder {
    leadership_transfer::rolling_restart(random).topic_config("remote.wal.ack", "object")
}

/// A leader loses the controller but not the bucket, so it keeps uploading while its successor seals the stream.
pub fn deposed_leader_keeps_uploading(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2000);
    let isolated = random.index(2);
    with_object_acks(2)
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        // Throttling makes some uploads complete out of order.
        .during(
            at - 500..at + 3000,
            &Fault::SlowDowns(u32::try_from(random.within(50..400)).expect("value fits the target type")),
        )
        .during(at..at + 3000, &Fault::Disconnect(Endpoint::Broker(isolated), Endpoint::Controller))
        .during(at..at + 3000, &Fault::Disconnect(Endpoint::Broker(isolated), Endpoint::Broker(1 - isolated)))
}

/// The second leader is killed during or soon after its recovery of the first leader's WAL. The third replica is
/// disconnected from both, and must recover the objects of both.
pub fn leader_crash_during_wal_recovery(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..1500);
    with_object_acks(3)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .during(at - 300..at + 4000, &Fault::Disconnect(Endpoint::Broker(0), Endpoint::Broker(2)))
        .during(at - 300..at + 4000, &Fault::Disconnect(Endpoint::Broker(1), Endpoint::Broker(2)))
        .during(at..at + 4000, &Fault::SlowBucket(ms(random.within(50..300))))
        .at(at, Step::Inject(Fault::Kill(0)))
        .at(at + random.within(1000..2800), Step::Inject(Fault::Kill(1)))
        .at(at + 4200, Step::StartBroker(0))
        .at(at + 4500, Step::StartBroker(1))
}

pub fn failover_during_bucket_outage(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2000);
    with_object_acks(2)
        .load(Load { writers: 1, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 4000, &Fault::BucketDown)
        .during(at + 500..at + 2500, &Fault::Kill(random.index(2)))
}

/// All brokers restart while several batches of a producer, spread over several segments, are waiting for upload.
pub fn full_restart_with_pending_uploads(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2000);
    let mut builder = with_object_acks(2)
        .topic_config("internal.segment.bytes", "16384")
        .load(Load { writers: 2, leader_writers: 2, in_flight: 5, value_bytes: 200..2000, ..Load::default() })
        .during(at..at + 1500, &Fault::BucketDown);
    for broker in 0..2 {
        let stop = if random.ratio(1, 2) { Fault::StopCleanly(broker) } else { Fault::Kill(broker) };
        let from = at + random.within(200..600);
        builder = builder.during(from..at + random.within(1000..1800), &stop);
    }
    builder
}

/// A leader loses the controller and the bucket. It regains only the bucket, long after its successor has sealed its
/// stream, and with a very short WAL retention.
pub fn deposed_leader_regains_bucket_late(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..1500);
    let isolated = random.index(2);
    with_object_acks(2)
        .broker_config("remote.wal.retention.ms", "1000")
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 6000, &Fault::Disconnect(Endpoint::Broker(isolated), Endpoint::Controller))
        .during(at..at + 6000, &Fault::Disconnect(Endpoint::Broker(isolated), Endpoint::Broker(1 - isolated)))
        .during(at..at + random.within(4000..5000), &Fault::BucketDownFor(isolated))
}

/// Each broker is killed twice, and the other one takes over.
fn alternating_leader_crashes(random: &mut Random) -> ScenarioBuilder {
    let mut builder =
        with_object_acks(2).load(Load { writers: 3, in_flight: 5, pause: ms(0)..ms(4), ..Load::default() });
    for number in 0..4 {
        let at = 600 + number * 1700 + random.within(0..300);
        let broker = (number % 2).into_usize();
        builder = builder.during(at..at + 800, &Fault::Kill(broker));
    }
    builder
}

/// Client latency is high, so a leader epoch can start between two pipelined batches of a producer.
fn failovers_with_high_client_latency(random: &mut Random) -> ScenarioBuilder {
    let far = |broker| Step::Inject(Fault::Delay(Endpoint::Broker(broker), Endpoint::Clients, ms(1)..ms(30)));
    alternating_leader_crashes(random).at(0, far(0)).at(0, far(1))
}

/// Many uploads are in flight and throttled, so they constantly complete out of order.
pub fn failovers_with_reordered_uploads(random: &mut Random) -> ScenarioBuilder {
    alternating_leader_crashes(random)
        .broker_config("remote.wal.log.manager.combiner.task.interval.ms", "2")
        .during(0..7500, &Fault::SlowDowns(500))
}

pub fn lost_put_responses(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2000);
    with_object_acks(2)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .at(at, Step::Inject(Fault::LosePutReplies(3)))
        .during(at..at + 2000, &Fault::SlowDowns(300))
        .during(at + 20..at + 1500, &Fault::Kill(random.index(2)))
}

/// A leader without bucket access accepts acks=1 records and is killed. Another leader writes different records at
/// those offsets, and then the first one returns.
pub fn leader_returns_with_divergent_tail(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..1500);
    let first = random.index(2);
    with_object_acks(2)
        .load(Load { writers: 1, leader_writers: 2, late_writer: Some(ms(at + 2500)), ..Load::default() })
        .during(at..at + 3500, &Fault::BucketDownFor(first))
        .during(at..at + 800, &Fault::Disconnect(Endpoint::Broker(first), Endpoint::Broker(1 - first)))
        .at(at + 800, Step::Inject(Fault::Kill(first)))
        .at(at + 3500, Step::Inject(Fault::Kill(1 - first)))
        .at(at + 3600, Step::StartBroker(first))
        .at(7700, Step::StartBroker(1 - first))
}

fn create(cluster: &Cluster, replicas: i16) -> TopicPartition {
    cluster.create_topic("orders", 1, replicas, &[("remote.wal.ack", "object")]);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    tp
}

#[test]
fn single_replica_recovers_all_records_after_disk_loss() {
    for seed in sample_seeds(1..=4) {
        let mut cluster = Cluster::started(seed, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
        let tp = create(&cluster, 1);
        let history = History::new();
        let writing = Workload { in_flight: 3, ..Workload::steady(&tp, "w0", Acks::All) };
        cluster.spawn_producer(&history, writing);
        for _ in 0..3 {
            cluster.world.run_for(Duration::from_secs(2));
            cluster.lose_disk(0);
            cluster.start_broker(0);
        }
        let acknowledged = history.with(&tp, |partition| partition.acknowledged);
        assert!(acknowledged > 100, "seed {seed}: {acknowledged} records");
        checks::finish(&mut cluster, &history, &[]);
        let seals =
            cluster.bucket.keys().iter().filter(|key| cluster.bucket.object(key).is_some_and(|o| is_seal(&o))).count();
        assert!(seals >= 3, "seed {seed}: expected a seal for each crashed process, found {seals}");
    }
}

/// The broker's only copy is in a bucket that throttles all requests for 90 seconds, and 30% of them
/// for another minute.
#[test]
fn recovery_backs_off_from_throttled_bucket_and_serves_other_topics() {
    let mut cluster = Cluster::started(10, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let history = History::new();
    let write = |cluster: &Cluster, tp: &TopicPartition, writer: &str, records_max| {
        let writing = Workload { records_max, ..Workload::steady(tp, writer, Acks::All) };
        cluster.spawn_producer(&history, writing);
    };
    write(&cluster, &tp, "w0", 1000);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
    let written = acknowledged();
    cluster.lose_disk(0);
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 1000);
    cluster.start_broker(0);
    let name = cluster.brokers[0].machine.name();
    let requests = |cluster: &Cluster| -> u64 {
        Verb::ALL.into_iter().map(|verb| cluster.bucket.requests(&name, verb).sent).sum()
    };
    let before = requests(&cluster);
    cluster.world.run_for(MINUTE);
    let requests = requests(&cluster) - before;
    assert!((10..300).contains(&requests), "the broker sent {requests} requests in a minute");

    // A new topic does not depend on the bucket.
    cluster.create_topic("new", 1, 1, &[]);
    write(&cluster, &("new".to_owned(), 0), "w1", 100);
    cluster.world.run_until(ms(20_000), |_| history.running.get() == 0).expect("the new topic should accept writes");
    write(&cluster, &tp, "w2", 100);
    cluster.world.run_for(ms(10_000));
    assert_eq!(acknowledged(), written, "the partition must not accept writes before it has recovered");
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 300);
    cluster.world.run_for(MINUTE);
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0);
    cluster
        .world
        .run_until(MINUTE, |_| history.running.get() == 0)
        .expect("writes should resume when the bucket recovers");
    assert!(!cluster.brokers[0].is_dead(), "the broker should not have exited");
    checks::finish(&mut cluster, &history, &[]);
}

/// Every PUT succeeds, but its response is lost.
#[test]
fn ambiguous_puts_block_acks_and_store_each_record_once() {
    let mut cluster = Cluster::started(11, &ClusterSpec::default());
    let tp = create(&cluster, 2);
    let history = History::new();
    let writing = Workload { in_flight: 3, ..Workload::steady(&tp, "w0", Acks::All) };
    cluster.spawn_producer(&history, writing);
    let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
    cluster.world.run_for(ms(2000));
    cluster.bucket.change_faults(|faults| faults.lost_put_responses_per_mille = 1000);
    cluster.world.run_for(ms(500));
    let before = acknowledged();
    cluster.world.run_for(ms(5000));
    assert!(
        before > 100 && acknowledged() == before,
        "acknowledgements should stop above 100 records: {before} before, {} after",
        acknowledged()
    );
    checks::finish(&mut cluster, &history, &[]);
    assert!(acknowledged() > before, "acknowledgements should resume");
    let stored: Vec<Range<i64>> = missing_objects::objects(&cluster).into_iter().map(|(offsets, _)| offsets).collect();
    let reading = wal_metadata::created_offsets(KafkaClient::new("reader", &cluster.hosts()));
    let published = cluster.run_client(MINUTE, reading).expect("read timed out");
    let of_stream = published.into_iter().filter(|(sequence, _)| *sequence >= SEQUENCED_BASE);
    let published: Vec<Range<i64>> = of_stream.map(|(_, offsets)| offsets).collect();
    for mut ranges in [stored, published] {
        ranges.sort_by_key(|offsets| offsets.start);
        let gap = ranges.windows(2).find(|pair| pair[0].end != pair[1].start);
        assert!(
            ranges.len() > 50 && gap.is_none(),
            "expected more than 50 contiguous ranges, found {} with gap {gap:?}",
            ranges.len()
        );
    }
}

/// R13: The records written while the successor was down are neither on its disk nor in the bucket of its own zone.
#[test]
fn new_leader_recovers_from_bucket_of_another_zone() {
    for seed in sample_seeds(1..=4) {
        let configs = vec![("remote.wal.storage.url", TWO_BUCKETS.to_owned())];
        let mut cluster = Cluster::started(seed, &ClusterSpec { configs, ..ClusterSpec::default() });
        let tp = create(&cluster, 2);
        let history = History::new();
        let writing = Workload { in_flight: 3, ..Workload::steady(&tp, "w0", Acks::All) };
        cluster.spawn_producer(&history, writing);
        let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
        for _ in 0..3 {
            let leader = checks::leader_of(&cluster, &tp);
            cluster.crash_broker(1 - leader, Crash::Kill);
            cluster.world.run_for(Duration::from_secs(2));
            cluster.crash_broker(leader, Crash::Kill);
            cluster.start_broker(1 - leader);
            let before = acknowledged();
            let progress = cluster.world.run_until(MINUTE, |_| acknowledged() > before + 100);
            progress.unwrap_or_else(|_| panic!("seed {seed}: broker {} did not become leader", 1 - leader));
            cluster.start_broker(leader);
        }
        checks::finish(&mut cluster, &history, &[]);
        let seals = |bucket: &SimulatedBucket| {
            bucket.keys().iter().filter(|key| bucket.object(key).is_some_and(|object| is_seal(&object))).count()
        };
        let seals: Vec<usize> = cluster.buckets.iter().map(seals).collect();
        assert!(
            seals.iter().all(|seals| *seals > 0),
            "seed {seed}: each bucket should have a sealed stream: {seals:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn records_evicted_during_bucket_outage_are_uploaded_from_disk() {
    let configs = vec![
        ("pool.tail", "16777216".to_owned()),
        ("remote.wal.log.manager.combiner.queue.size", "1048576".to_owned()),
    ];
    let mut cluster = Cluster::started(7, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let history = History::new();
    history.only_planned_transfers.set(true);
    let write = |writer: &str, acks| {
        let writing = Workload { value_bytes: 20_000..40_000, ..Workload::steady(&tp, writer, acks) };
        let random = cluster.world.random().fork();
        let running = producer::run(KafkaClient::new(writer, &cluster.hosts()), history.clone(), writing, random);
        cluster.spawn_awaited(&history, running);
    };
    write("w0", Acks::Leader);
    write("w1", Acks::All);
    cluster.world.run_for(Duration::from_secs(2));
    cluster.bucket.change_faults(|faults| faults.availability = sakia_store::simulated::Availability::Down);
    cluster.world.run_for(Duration::from_secs(12));
    cluster.bucket.change_faults(|faults| faults.availability = sakia_store::simulated::Availability::Up);
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R18.
#[test]
fn full_upload_queue_delays_writes_unless_the_bucket_is_unavailable() {
    let configs = vec![("remote.wal.log.manager.combiner.queue.size", "1048576".to_owned())];
    let cluster = Cluster::started(7, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    // Sends three times the size of the queue at once, and returns the distinct error codes.
    let write_concurrently = || {
        let hosts = cluster.hosts();
        let tp = tp.clone();
        let write = move |_| {
            let kafka = KafkaClient::new("writer", &hosts);
            let (topic, partition) = tp.clone();
            spawn(TaskPriority::Foreground, async move {
                let records = producer::encode(BatchBuilder::new(Compression::None), &[vec![7; 256 << 10].into()]);
                let (id, view) = kafka.partition(&topic, 0).await.expect("metadata should be available");
                let batch = ProduceParams { topic: &topic, id, partition, acks: -1, records: &records };
                let response = kafka.produce(view.leader.expect("partition should have a leader"), batch).await;
                ErrorCode::from_wire(response.expect("request should complete").error_code)
            })
        };
        let writing = async move {
            let mut codes = BTreeSet::new();
            for writer in (0..12).map(write).collect::<Vec<_>>() {
                codes.insert(writer.await);
            }
            codes
        };
        cluster.run_client(MINUTE, writing).expect("writes timed out")
    };
    cluster.world.run_for(Duration::from_secs(2));
    cluster.bucket.change_faults(|faults| faults.extra_latency = ms(50));
    assert_eq!(write_concurrently(), [ErrorCode::None].into());
    cluster.bucket.change_faults(|faults| faults.availability = sakia_store::simulated::Availability::Down);
    write_concurrently();
    assert_eq!(write_concurrently(), [ErrorCode::NotEnoughReplicas].into());
}

/// Covers R26.
#[test]
fn both_ack_modes_share_upload_slots_without_starvation() {
    for slots in [1_usize, 3] {
        let configs = vec![("remote.wal.log.manager.combiner.thread.pool.size", slots.to_string())];
        let spec = ClusterSpec {
            configs,
            adjust_config: Some(|config| config.wal.put_hedge_percent = 0),
            ..ClusterSpec::default()
        };
        let mut cluster = Cluster::started(8, &spec);
        cluster.create_topic("by-replicas", 2, 2, &[("min.insync.replicas", "2")]);
        cluster.create_topic("by-objects", 2, 2, &[("remote.wal.ack", "object")]);
        let topics = ["by-replicas", "by-objects"];
        let partitions = topics.map(|topic| [0, 1].map(|partition| (topic.to_owned(), partition)));
        checks::wait_full_isr(&cluster, &partitions.concat());
        // Skip the label uploads at broker startup, which do not use a slot.
        cluster.world.run_for(Duration::from_secs(2));
        let concurrent_puts = || {
            cluster.hosts().iter().map(|broker| cluster.bucket.take_peak_concurrent_puts(broker)).collect::<Vec<_>>()
        };
        concurrent_puts();
        // Slow the bucket down so that more uploads are ready than there are slots.
        cluster.bucket.change_faults(|faults| faults.extra_latency = ms(20));
        let history = History::new();
        for (number, tp) in partitions.iter().flatten().cycle().take(16).enumerate() {
            let writing = Workload::steady(tp, &format!("w{number}"), Acks::All);
            cluster.spawn_producer(&history, writing);
        }
        // The first checkpoint, which does not use a slot either, comes later.
        cluster.world.run_for(ms(750));
        let most = concurrent_puts();
        cluster.world.run_for(ms(2250));
        assert!(most.iter().all(|most| *most <= slots), "{most:?} concurrent PUTs exceed {slots} slots");
        let acknowledged = |tp: &TopicPartition| history.with(tp, |partition| partition.acknowledged);
        let [replicas, objects] = partitions.map(|partitions| partitions.iter().map(acknowledged).sum::<usize>());
        assert!(
            replicas > 150 && objects > 150,
            "{slots} slots: {replicas} records with replica acks, {objects} with object acks"
        );
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// Counts the objects of sequenced WAL streams, excluding seals and checkpoints.
pub fn count_sequenced_objects(cluster: &Cluster) -> usize {
    count_objects(cluster, "/gapless/")
}

/// Counts the objects whose key contains `dir`, excluding seals and checkpoints.
pub fn count_objects(cluster: &Cluster, dir: &str) -> usize {
    let in_bucket = |bucket: &SimulatedBucket| {
        let is_object = |key: &&ObjectKey| {
            key.as_str().contains(dir)
                && !key.as_str().contains("/checkpoint-")
                && bucket.object(key).is_some_and(|bytes| !is_seal(&bytes))
        };
        bucket.keys().iter().filter(is_object).count()
    };
    cluster.buckets.iter().map(in_bucket).sum()
}

#[test]
pub fn lagging_replica_leads_after_retention_deleted_objects() {
    for seed in sample_seeds(1..=3) {
        let configs = vec![
            ("remote.wal.retention.ms", "2000".to_owned()),
            ("log.retention.check.interval.ms", "500".to_owned()),
            ("log.segment.bytes", "1048576".to_owned()),
        ];
        let mut cluster = Cluster::started(seed, &ClusterSpec { configs, ..ClusterSpec::default() });
        let configs = [("remote.wal.ack", "object"), ("retention.ms", "3000"), ("segment.ms", "1000")];
        cluster.create_topic("orders", 1, 2, &configs);
        let tp = ("orders".to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let leader = checks::leader_of(&cluster, &tp);
        let history = History::new();
        let write = |cluster: &Cluster, writer: &str, records_max| {
            let writing = Workload { records_max, ..Workload::steady(&tp, writer, Acks::All) };
            cluster.spawn_producer(&history, writing);
        };
        write(&cluster, "w0", 300);
        cluster.world.run_for(Duration::from_secs(1));
        cluster.crash_broker(1 - leader, Crash::Kill);
        write(&cluster, "w1", 2000);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.expect("object acks should not need the follower");
        let most = count_sequenced_objects(&cluster);
        let left = cluster.world.run_until(MINUTE, |_| count_sequenced_objects(&cluster) * 10 < most);
        left.unwrap_or_else(|_| {
            panic!("seed {seed}: {} of {most} objects are left", count_sequenced_objects(&cluster))
        });
        // No checkpoint covers these records, so a seal in place of a deleted object would cut them off.
        write(&cluster, "w2", 20);
        cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("the leader should still acknowledge");
        cluster.crash_broker(leader, Crash::Kill);
        cluster.start_broker(1 - leader);
        // The history fails the run if an acknowledged offset is reused for another record.
        write(&cluster, "w3", 100);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.unwrap_or_else(|_| panic!("seed {seed}: the lagging replica did not become leader"));
        let last = history.with(&tp, |partition| partition.committed.keys().next_back().copied());
        assert!(last >= Some(2419), "seed {seed}: the last record is at {last:?}");
    }
}

/// R22: On a slow object store, reading an object's header takes longer than the interval between uploads.
#[test]
#[ignore = "slow"]
fn garbage_collection_keeps_up_on_slow_bucket() {
    let configs =
        vec![("remote.wal.retention.ms", "2000".to_owned()), ("log.retention.check.interval.ms", "500".to_owned())];
    let cluster = Cluster::started(9, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let configs = [("remote.wal.ack", "object"), ("retention.ms", "3000"), ("segment.ms", "1000")];
    cluster.create_topic("orders", 1, 1, &configs);
    let tp = ("orders".to_owned(), 0);
    cluster.bucket.change_faults(|faults| faults.extra_latency = ms(50));
    let history = History::new();
    for number in 0..16 {
        let writing = Workload { pause: ms(0)..ms(60), ..Workload::steady(&tp, &format!("w{number}"), Acks::All) };
        cluster.spawn_producer(&history, writing);
    }
    cluster.world.run_for(Duration::from_secs(40));
    let written = cluster.metric("sakia_wal_objects_total", "");
    let left = count_sequenced_objects(&cluster);
    assert!(written > 1200, "{written} objects in 40 seconds");
    assert!(u64::from_usize(left) * 3 < written, "{left} of {written} objects are left");
}

#[test]
fn min_isr_applies_only_with_replica_acks() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = Cluster::started(seed, &ClusterSpec::default());
        cluster.create_topic("orders", 1, 2, &[("min.insync.replicas", "2")]);
        let tp = ("orders".to_owned(), 0);
        let history = History::new();
        let writing = Workload::steady(&tp, "w0", Acks::All);
        cluster.spawn_producer(&history, writing);
        let switch = |cluster: &Cluster, to: &'static str| {
            cluster.alter_topic("orders", "remote.wal.ack", to);
        };
        let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
        for (to, progress) in [("object", true), ("replica", false), ("object", true)] {
            checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
            cluster.world.run_for(Duration::from_secs(1));
            switch(&cluster, to);
            cluster.world.run_for(Duration::from_secs(3));
            let follower = 1 - checks::leader_of(&cluster, &tp);
            cluster.crash_broker(follower, Crash::Kill);
            // Wait until the ISR has shrunk to the leader.
            cluster.world.run_for(Duration::from_secs(8));
            let before = acknowledged();
            cluster.world.run_for(Duration::from_secs(2));
            assert_eq!(acknowledged() > before + 10, progress, "seed {seed}: {to}: {before}, then {}", acknowledged());
            cluster.start_broker(follower);
        }
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn partition_is_reassigned_when_its_only_replica_stays_down() {
    for seed in sample_seeds(1..=3) {
        let configs = vec![("remote.wal.object.move.after.ms", "5000".to_owned())];
        let mut cluster = Cluster::started(seed, &ClusterSpec { configs, ..ClusterSpec::default() });
        let tp = create(&cluster, 1);
        let crashed = checks::leader_of(&cluster, &tp);
        let history = History::new();
        let write = |cluster: &Cluster, writer: &str, records_max| {
            let writing = Workload { records_max, ..Workload::steady(&tp, writer, Acks::All) };
            cluster.spawn_producer(&history, writing);
        };
        write(&cluster, "w0", 500);
        cluster.world.run_for(Duration::from_secs(2));
        cluster.crash_broker(crashed, Crash::PowerLoss);
        write(&cluster, "w1", 100);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.unwrap_or_else(|_| panic!("seed {seed}: no other broker became leader"));
        assert_eq!(checks::leader_of(&cluster, &tp), 1 - crashed, "seed {seed}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn delete_records_removes_wal_objects() {
    let mut cluster = Cluster::started(5, &ClusterSpec::default());
    let tp = create(&cluster, 2);
    let history = History::new();
    let writing = Workload { records_max: 1000, ..Workload::steady(&tp, "w0", Acks::All) };
    cluster.spawn_producer(&history, writing);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    cluster.world.run_for(MINUTE);
    let written = count_sequenced_objects(&cluster);
    assert!(written > 100, "objects with readable records must be kept, but only {written} exist");
    let kafka = KafkaClient::new("deleting", &cluster.hosts());
    let deleted = tp.clone();
    let deleting = async move { kafka.delete_records(&deleted, 500).await };
    let response =
        cluster.run_client(MINUTE, deleting).expect("request should complete").expect("request should complete");
    assert_eq!((response.error_code, response.low_watermark), (0, 500));
    history.with(&tp, |partition| partition.start = 500);
    let left = cluster.world.run_until(MINUTE, |_| count_sequenced_objects(&cluster) * 3 < written * 2);
    left.unwrap_or_else(|_| panic!("{} of {written} objects are left", count_sequenced_objects(&cluster)));
    cluster.world.run_for(MINUTE);
    assert!(count_sequenced_objects(&cluster) * 3 > written, "objects above the new log start offset must be kept");
    // The bill projects the cost of collection to a month, but counts that of recovery only once.
    let gets = |purpose| cluster.metric("kafka_server_remote_wal_get_requests_total", purpose);
    assert!(gets("purpose=\"gc\"") * 3 > u64::from_usize(written), "collection reads the head of each object");
    assert_eq!(gets("purpose=\"recovery\""), 0);
    checks::finish(&mut cluster, &history, &[]);
}
