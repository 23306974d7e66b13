//! Tests of `remote.wal.ack=object` (R14 to R18): acknowledged records survive the loss of every disk.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sim::{Crash, Random, sample_seeds};
use sakia_remote::ObjectKey;
use sakia_remote::cost::Verb;
use sakia_remote::key::GAPLESS;
use sakia_remote::wal::seal::is_seal;
use sakia_store::SimulatedBucket;

use crate::cluster::{Cluster, Shape, TWO_BUCKETS};
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::scenario::{Fault, Side, Step};
use crate::steered::{Load, Required, Steered};
use crate::{announced, checks, holes, moves, producer};

const MINUTE: Duration = Duration::from_secs(60);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn by_objects(brokers: usize) -> Steered {
    Steered::new(brokers, Required::One).config("remote.wal.ack", "object")
}

fn run(scenario: fn(&mut Random) -> Steered) {
    for seed in sample_seeds(1..=4) {
        scenario(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn deposed_leader_acknowledges_nothing_after_its_seal() {
    run(a_leader_goes_on_behind_its_seal);
}

#[test]
fn leader_crash_during_wal_recovery_loses_no_records() {
    run(a_successor_dies_while_it_opens);
}

#[test]
fn failover_during_bucket_outage_loses_no_records() {
    run(the_bucket_is_away_while_leaders_change);
}

#[test]
fn producer_state_of_unacknowledged_batches_survives_full_restart() {
    run(everything_restarts_before_the_bucket_answers);
}

#[test]
fn deposed_leader_finds_seal_after_long_bucket_outage() {
    run(a_leader_reaches_the_bucket_late);
}

#[test]
fn batches_in_flight_during_failover_stay_in_order() {
    run(leaders_die_under_producers_far_away);
}

#[test]
fn delayed_object_blocks_acknowledgement_of_later_objects() {
    run(leaders_die_while_earlier_objects_are_late);
}

#[test]
fn lost_put_responses_do_not_duplicate_records() {
    run(answers_of_puts_are_lost);
}

#[test]
fn returning_leader_truncates_divergent_tail() {
    run(a_leader_comes_back_with_a_tail);
}

#[test]
fn ack_mode_switch_during_failover_loses_no_records() {
    run(acks_are_switched_while_leaders_change);
}

#[test]
fn ack_mode_switch_during_bucket_outages_loses_no_records() {
    for seed in sample_seeds(1..=12) {
        the_bucket_fails_while_acks_are_switched(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn leader_crash_during_switch_to_object_acks_loses_no_records() {
    run(a_leader_dies_before_the_bucket_has_the_log);
}

#[test]
fn planned_transfers_lose_no_acks_1_records() {
    run(leaders_move_as_planned);
}

#[test]
fn objects_are_kept_while_they_are_the_only_durable_copy() {
    run(old_objects_are_looked_after);
}

/// Garbage collection runs twice per second and no broker fails, so only the WAL checker can notice a premature
/// deletion.
pub fn old_objects_are_looked_after(random: &mut Random) -> Steered {
    let load = Load { writers: 2, in_flight: random.index(3) + 1, ..Load::default() };
    by_objects(2).setting("remote.wal.retention.ms", "1000").load(load)
}

/// Brokers are killed while `remote.wal.ack` is toggled continuously.
pub fn acks_are_switched_while_leaders_change(random: &mut Random) -> Steered {
    let at = random.within(1000..2500);
    by_objects(3)
        .switched()
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 1500, &Fault::Kill(random.index(3)))
        .during(at + 2500..at + 4000, &Fault::Kill(random.index(3)))
        .during(at + 500..at + 3000, &Fault::SlowBucket(ms(random.within(20..200))))
}

/// Brokers are killed and `remote.wal.ack` is toggled during intermittent bucket and controller outages.
pub fn the_bucket_fails_while_acks_are_switched(random: &mut Random) -> Steered {
    let mut steered = by_objects(2).switched().load(Load { writers: 2, in_flight: 3, ..Load::default() });
    for number in 0..3 {
        let at = 700 + number * 2500 + random.within(0..800);
        let (fails, dies) = (at + random.within(0..300), at + random.within(200..1500));
        steered = steered
            .during(fails..fails + random.within(300..2200), &Fault::BucketDown)
            .during(at..at + random.within(50..600), &Fault::Cut(Side::Broker(random.index(2)), Side::Controller))
            .during(dies..dies + 500, &Fault::Kill(random.index(2)));
    }
    steered
}

/// After a long follower outage, the topic switches to object acks and the leader dies. Any replica that is eligible by
/// then must be able to recover all records.
pub fn a_leader_dies_before_the_bucket_has_the_log(random: &mut Random) -> Steered {
    let at = random.within(2000..2500);
    Steered::new(2, Required::One)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .at(700, Step::Happens(Fault::Kill(1)))
        .during(at..at + 4000, &Fault::SlowBucket(ms(random.within(100..400))))
        .at(at, Step::Alters("remote.wal.ack", "object"))
        .at(at + random.within(150..1200), Step::Happens(Fault::Kill(0)))
        .at(at + 1500, Step::Starts(1))
        .at(at + 4000, Step::Starts(0))
}

/// Brokers restart one at a time and leadership returns to the preferred replicas. A planned transfer does not seal the
/// old leader's stream.
pub fn leaders_move_as_planned(random: &mut Random) -> Steered {
    moves::restarts_one_after_the_other(random).config("remote.wal.ack", "object")
}

/// A leader loses the controller but not the bucket, so it keeps uploading while its successor seals the stream.
pub fn a_leader_goes_on_behind_its_seal(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    let off = random.index(2);
    by_objects(2)
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        // Throttling makes some uploads complete out of order.
        .during(
            at - 500..at + 3000,
            &Fault::SlowDowns(u32::try_from(random.within(50..400)).expect("value fits the target type")),
        )
        .during(at..at + 3000, &Fault::Cut(Side::Broker(off), Side::Controller))
        .during(at..at + 3000, &Fault::Cut(Side::Broker(off), Side::Broker(1 - off)))
}

/// The second leader is killed during or soon after its recovery of the first leader's WAL. The third replica is
/// disconnected from both, and must recover the objects of both.
pub fn a_successor_dies_while_it_opens(random: &mut Random) -> Steered {
    let at = random.within(1000..1500);
    by_objects(3)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .during(at - 300..at + 4000, &Fault::Cut(Side::Broker(0), Side::Broker(2)))
        .during(at - 300..at + 4000, &Fault::Cut(Side::Broker(1), Side::Broker(2)))
        .during(at..at + 4000, &Fault::SlowBucket(ms(random.within(50..300))))
        .at(at, Step::Happens(Fault::Kill(0)))
        .at(at + random.within(1000..2800), Step::Happens(Fault::Kill(1)))
        .at(at + 4200, Step::Starts(0))
        .at(at + 4500, Step::Starts(1))
}

pub fn the_bucket_is_away_while_leaders_change(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    by_objects(2)
        .load(Load { writers: 1, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 4000, &Fault::BucketDown)
        .during(at + 500..at + 2500, &Fault::Kill(random.index(2)))
}

/// All brokers restart while several batches of a producer, spread over several segments, are waiting for upload.
pub fn everything_restarts_before_the_bucket_answers(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    let mut steered = by_objects(2)
        .config("segment.bytes", "16384")
        .load(Load { writers: 2, leader_writers: 2, in_flight: 5, value_bytes: 200..2000, ..Load::default() })
        .during(at..at + 1500, &Fault::BucketDown);
    for broker in 0..2 {
        let stop = if random.chance(1, 2) { Fault::StopCleanly(broker) } else { Fault::Kill(broker) };
        let from = at + random.within(200..600);
        steered = steered.during(from..at + random.within(1000..1800), &stop);
    }
    steered
}

/// A leader loses the controller and the bucket. It regains only the bucket, long after its successor has sealed its
/// stream, and with a very short WAL retention.
pub fn a_leader_reaches_the_bucket_late(random: &mut Random) -> Steered {
    let at = random.within(1000..1500);
    let off = random.index(2);
    by_objects(2)
        .setting("remote.wal.retention.ms", "1000")
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 6000, &Fault::Cut(Side::Broker(off), Side::Controller))
        .during(at..at + 6000, &Fault::Cut(Side::Broker(off), Side::Broker(1 - off)))
        .during(at..at + random.within(4000..5000), &Fault::BucketDownFor(off))
}

/// Each broker is killed twice, and the other one takes over.
fn leaders_die_in_turn(random: &mut Random) -> Steered {
    let mut steered = by_objects(2).load(Load { writers: 3, in_flight: 5, pause: ms(0)..ms(4), ..Load::default() });
    for number in 0..4 {
        let at = 600 + number * 1700 + random.within(0..300);
        let broker = usize::try_from(number % 2).expect("value fits the target type");
        steered = steered.during(at..at + 800, &Fault::Kill(broker));
    }
    steered
}

/// Client latency is high, so a leader epoch can start between two pipelined batches of a producer.
pub fn leaders_die_under_producers_far_away(random: &mut Random) -> Steered {
    let far = |broker| Step::Happens(Fault::Delay(Side::Broker(broker), Side::Clients, ms(1)..ms(30)));
    leaders_die_in_turn(random).at(0, far(0)).at(0, far(1))
}

/// Many uploads are in flight and throttled, so they constantly complete out of order.
pub fn leaders_die_while_earlier_objects_are_late(random: &mut Random) -> Steered {
    leaders_die_in_turn(random)
        .setting("remote.wal.log.manager.combiner.task.interval.ms", "2")
        .during(0..7500, &Fault::SlowDowns(500))
}

pub fn answers_of_puts_are_lost(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    by_objects(2)
        .load(Load { writers: 2, in_flight: 3, ..Load::default() })
        .at(at, Step::Happens(Fault::LosePutReplies(3)))
        .during(at..at + 2000, &Fault::SlowDowns(300))
        .during(at + 20..at + 1500, &Fault::Kill(random.index(2)))
}

/// A leader without bucket access accepts acks=1 records and is killed. Another leader writes different records at
/// those offsets, and then the first one returns.
pub fn a_leader_comes_back_with_a_tail(random: &mut Random) -> Steered {
    let at = random.within(1000..1500);
    let first = random.index(2);
    by_objects(2)
        .load(Load { writers: 1, leader_writers: 2, late_writer: Some(ms(at + 2500)), ..Load::default() })
        .during(at..at + 3500, &Fault::BucketDownFor(first))
        .during(at..at + 800, &Fault::Cut(Side::Broker(first), Side::Broker(1 - first)))
        .at(at + 800, Step::Happens(Fault::Kill(first)))
        .at(at + 3500, Step::Happens(Fault::Kill(1 - first)))
        .at(at + 3600, Step::Starts(first))
        .at(7700, Step::Starts(1 - first))
}

fn create(cluster: &Cluster, replicas: i16) -> Place {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, replicas, &[("remote.wal.ack", "object")]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

#[test]
fn single_replica_recovers_all_records_after_disk_loss() {
    for seed in sample_seeds(1..=4) {
        let mut cluster = Cluster::started(seed, &Shape { brokers: 1, ..Shape::default() });
        let place = create(&cluster, 1);
        let history = History::new();
        let writing = Writing { in_flight: 3, ..Writing::steady(&place, "w0", Promise::All) };
        let writer =
            producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
        cluster.spawn_awaited(&history, writer);
        for _ in 0..3 {
            cluster.world.run_for(Duration::from_secs(2));
            cluster.lose_disk(0);
            cluster.start_broker(0);
        }
        let acknowledged = history.with(&place, |partition| partition.acknowledged);
        assert!(acknowledged > 100, "seed {seed}: {acknowledged} records");
        checks::finish(&mut cluster, &history, &[]);
        let seals =
            cluster.bucket.keys().iter().filter(|key| cluster.bucket.object(key).is_some_and(|o| is_seal(&o))).count();
        assert!(seals >= 3, "seed {seed}: expected a seal for each crashed process, found {seals}");
    }
}

/// Case remote-wal-1. The broker's only copy is in a bucket that throttles all requests for 90 seconds, and 30% of them
/// for another minute.
#[test]
fn recovery_backs_off_from_throttled_bucket_and_serves_other_topics() {
    let mut cluster = Cluster::started(10, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let history = History::new();
    let write = |cluster: &Cluster, place: &Place, writer: &str, records_max| {
        let writing = Writing { records_max, ..Writing::steady(place, writer, Promise::All) };
        let random = cluster.world.random();
        let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, random);
        cluster.spawn_awaited(&history, running);
    };
    write(&cluster, &place, "w0", 1000);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    let acknowledged = || history.with(&place, |partition| partition.acknowledged);
    let written = acknowledged();
    cluster.lose_disk(0);
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 1000);
    cluster.start_broker(0);
    let name = cluster.brokers[0].machine.name();
    let asked = |cluster: &Cluster| -> u64 {
        Verb::ALL.into_iter().map(|verb| cluster.bucket.requests(&name, verb).sent).sum()
    };
    let before = asked(&cluster);
    cluster.world.run_for(MINUTE);
    let asked = asked(&cluster) - before;
    assert!((10..300).contains(&asked), "the broker sent {asked} requests in a minute");

    // A new topic does not depend on the bucket.
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("new", 1, 1, &[]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
    write(&cluster, &("new".to_owned(), 0), "w1", 100);
    cluster.world.run_until(ms(20_000), |_| history.running.get() == 0).expect("the new topic should accept writes");
    write(&cluster, &place, "w2", 100);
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

/// Case remote-wal-5. Every PUT succeeds, but its response is lost.
#[test]
fn ambiguous_puts_block_acks_and_store_each_record_once() {
    let mut cluster = Cluster::started(11, &Shape::default());
    let place = create(&cluster, 2);
    let history = History::new();
    let writing = Writing { in_flight: 3, ..Writing::steady(&place, "w0", Promise::All) };
    let writer = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    let acknowledged = || history.with(&place, |partition| partition.acknowledged);
    cluster.world.run_for(ms(2000));
    cluster.bucket.change_faults(|faults| faults.lost_put_replies_per_mille = 1000);
    cluster.world.run_for(ms(500));
    let before = acknowledged();
    cluster.world.run_for(ms(5000));
    assert!(before > 100 && acknowledged() == before, "{before} records, and then {}", acknowledged());
    checks::finish(&mut cluster, &history, &[]);
    assert!(acknowledged() > before, "acknowledgements should resume");
    let stored: Vec<Range<i64>> = holes::objects(&cluster).into_iter().map(|(offsets, _)| offsets).collect();
    let reading = announced::created_offsets(Kafka::new("reader", &cluster.hosts()));
    let told = cluster.world.block_on(&cluster.outside, MINUTE, reading).expect("read timed out");
    let of_stream = told.into_iter().filter(|(sequence, _)| *sequence >= GAPLESS);
    let told: Vec<Range<i64>> = of_stream.map(|(_, offsets)| offsets).collect();
    for mut ranges in [stored, told] {
        ranges.sort_by_key(|offsets| offsets.start);
        let apart = ranges.windows(2).find(|pair| pair[0].end != pair[1].start);
        assert!(
            ranges.len() > 50 && apart.is_none(),
            "expected more than 50 contiguous ranges, found {} with gap {apart:?}",
            ranges.len()
        );
    }
}

/// R13: The records written while the successor was down are neither on its disk nor in the bucket of its own zone.
#[test]
fn new_leader_recovers_from_bucket_of_another_zone() {
    for seed in sample_seeds(1..=4) {
        let settings = vec![("remote.wal.storage.url", TWO_BUCKETS.to_owned())];
        let mut cluster = Cluster::started(seed, &Shape { settings, ..Shape::default() });
        let place = create(&cluster, 2);
        let history = History::new();
        let writing = Writing { in_flight: 3, ..Writing::steady(&place, "w0", Promise::All) };
        let writer =
            producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
        cluster.spawn_awaited(&history, writer);
        let acknowledged = || history.with(&place, |partition| partition.acknowledged);
        for _ in 0..3 {
            let leader = checks::leader_of(&cluster, &place);
            cluster.crash_broker(1 - leader, Crash::Kill);
            cluster.world.run_for(Duration::from_secs(2));
            cluster.crash_broker(leader, Crash::Kill);
            cluster.start_broker(1 - leader);
            let before = acknowledged();
            let goes_on = cluster.world.run_until(MINUTE, |_| acknowledged() > before + 100);
            goes_on.unwrap_or_else(|_| panic!("seed {seed}: broker {} did not become leader", 1 - leader));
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
fn records_evicted_during_bucket_outage_are_uploaded_from_disk() {
    let settings = vec![
        ("memory.tail.bytes", "16777216".to_owned()),
        ("remote.wal.log.manager.combiner.queue.size", "1048576".to_owned()),
    ];
    let mut cluster = Cluster::started(7, &Shape { brokers: 1, settings, ..Shape::default() });
    let place = create(&cluster, 1);
    let history = History::new();
    history.moves_are_planned.set(true);
    let write = |writer: &str, promise| {
        let writing = Writing { value_bytes: 20_000..40_000, ..Writing::steady(&place, writer, promise) };
        let random = cluster.world.random().fork();
        let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, random);
        cluster.spawn_awaited(&history, running);
    };
    write("w0", Promise::Leader);
    write("w1", Promise::All);
    cluster.world.run_for(Duration::from_secs(2));
    cluster.bucket.change_faults(|faults| faults.reach = sakia_store::simulated::Reach::Down);
    cluster.world.run_for(Duration::from_secs(12));
    cluster.bucket.change_faults(|faults| faults.reach = sakia_store::simulated::Reach::Up);
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R26.
#[test]
fn both_ack_modes_share_upload_slots_without_starvation() {
    for slots in [1_usize, 3] {
        let settings = vec![
            ("remote.wal.log.manager.combiner.thread.pool.size", slots.to_string()),
            ("remote.wal.put.hedge.max.percent", "0".to_owned()),
        ];
        let mut cluster = Cluster::started(8, &Shape { settings, ..Shape::default() });
        let kafka = Kafka::new("admin", &cluster.hosts());
        let creating = async move {
            kafka.create_topic("by-replicas", 2, 2, &[("min.insync.replicas", "2")]).await;
            kafka.create_topic("by-objects", 2, 2, &[("remote.wal.ack", "object")]).await;
        };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let topics = ["by-replicas", "by-objects"];
        let places = topics.map(|topic| [0, 1].map(|partition| (topic.to_owned(), partition)));
        checks::wait_full_isr(&cluster, &places.concat());
        // Skip the label uploads at broker startup, which do not use a slot.
        cluster.world.run_for(Duration::from_secs(2));
        let at_once = || cluster.hosts().iter().map(|broker| cluster.bucket.puts_at_once(broker)).collect::<Vec<_>>();
        at_once();
        // Slow the bucket down so that more uploads are ready than there are slots.
        cluster.bucket.change_faults(|faults| faults.slow = ms(20));
        let history = History::new();
        for (number, place) in places.iter().flatten().cycle().take(16).enumerate() {
            let writing = Writing::steady(place, &format!("w{number}"), Promise::All);
            let kafka = Kafka::new(&writing.writer, &cluster.hosts());
            let writer = producer::run(kafka, history.clone(), writing, cluster.world.random());
            cluster.spawn_awaited(&history, writer);
        }
        cluster.world.run_for(Duration::from_secs(3));
        let most = at_once();
        assert!(most.iter().all(|most| *most <= slots), "{most:?} concurrent PUTs exceed {slots} slots");
        let acknowledged = |place: &Place| history.with(place, |partition| partition.acknowledged);
        let [replicas, objects] = places.map(|places| places.iter().map(acknowledged).sum::<usize>());
        assert!(
            replicas > 150 && objects > 150,
            "{slots} slots: {replicas} records with replica acks, {objects} with object acks"
        );
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// Counts the objects of sequenced WAL streams, excluding seals and checkpoints.
pub fn objects_left(cluster: &Cluster) -> usize {
    objects_below(cluster, "/gapless/")
}

/// Counts the objects whose key contains `dir`, excluding seals and checkpoints.
pub fn objects_below(cluster: &Cluster, folder: &str) -> usize {
    let in_bucket = |bucket: &SimulatedBucket| {
        let is_object = |key: &&ObjectKey| {
            key.as_str().contains(folder)
                && !key.as_str().contains("/checkpoint-")
                && bucket.object(key).is_some_and(|bytes| !is_seal(&bytes))
        };
        bucket.keys().iter().filter(is_object).count()
    };
    cluster.buckets.iter().map(in_bucket).sum()
}

#[test]
pub fn retention_empties_the_bucket_and_a_replica_that_was_away_leads_behind_what_is_gone() {
    for seed in 1..=3 {
        let settings = vec![
            ("remote.wal.retention.ms", "2000".to_owned()),
            ("log.retention.check.interval.ms", "500".to_owned()),
            ("log.segment.bytes", "1048576".to_owned()),
        ];
        let mut cluster = Cluster::started(seed, &Shape { settings, ..Shape::default() });
        let kafka = Kafka::new("admin", &cluster.hosts());
        let configs = [("remote.wal.ack", "object"), ("retention.ms", "3000"), ("segment.ms", "1000")];
        let creating = async move { kafka.create_topic("orders", 1, 2, &configs).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let place = ("orders".to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
        let leader = checks::leader_of(&cluster, &place);
        let history = History::new();
        let write = |cluster: &Cluster, writer: &str, records_max| {
            let writing = Writing { records_max, ..Writing::steady(&place, writer, Promise::All) };
            let random = cluster.world.random();
            let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, random);
            cluster.spawn_awaited(&history, running);
        };
        write(&cluster, "w0", 300);
        cluster.world.run_for(Duration::from_secs(1));
        cluster.crash_broker(1 - leader, Crash::Kill);
        write(&cluster, "w1", 2000);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.expect("object acks should not need the follower");
        let most = objects_left(&cluster);
        let left = cluster.world.run_until(MINUTE, |_| objects_left(&cluster) * 10 < most);
        left.unwrap_or_else(|_| panic!("seed {seed}: {} of {most} objects are left", objects_left(&cluster)));
        cluster.crash_broker(leader, Crash::Kill);
        cluster.start_broker(1 - leader);
        // The history fails the run if an acknowledged offset is reused for another record.
        write(&cluster, "w2", 100);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.unwrap_or_else(|_| panic!("seed {seed}: the lagging replica did not become leader"));
        let last = history.with(&place, |partition| partition.committed.keys().next_back().copied());
        assert!(last >= Some(2399), "seed {seed}: the last record is at {last:?}");
    }
}

/// R22: On a slow object store, reading an object's header takes longer than the interval between uploads.
#[test]
fn garbage_collection_keeps_up_on_slow_bucket() {
    let settings =
        vec![("remote.wal.retention.ms", "2000".to_owned()), ("log.retention.check.interval.ms", "500".to_owned())];
    let cluster = Cluster::started(9, &Shape { brokers: 1, settings, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let configs = [("remote.wal.ack", "object"), ("retention.ms", "3000"), ("segment.ms", "1000")];
    let creating = async move { kafka.create_topic("orders", 1, 1, &configs).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
    let place = ("orders".to_owned(), 0);
    cluster.bucket.change_faults(|faults| faults.slow = ms(50));
    let history = History::new();
    for number in 0..16 {
        let writing = Writing { pause: ms(0)..ms(60), ..Writing::steady(&place, &format!("w{number}"), Promise::All) };
        let kafka = Kafka::new(&writing.writer, &cluster.hosts());
        let writer = producer::run(kafka, history.clone(), writing, cluster.world.random());
        cluster.spawn_awaited(&history, writer);
    }
    cluster.world.run_for(Duration::from_secs(40));
    let (written, left) = (cluster.metric("sakia_wal_objects_total", ""), objects_left(&cluster));
    assert!(written > 1200, "{written} objects in 40 seconds");
    assert!(
        u64::try_from(left).expect("value fits the target type") * 3 < written,
        "{left} of {written} objects are left"
    );
}

#[test]
fn min_isr_applies_only_with_replica_acks() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = Cluster::started(seed, &Shape::default());
        let kafka = Kafka::new("admin", &cluster.hosts());
        let creating = async move { kafka.create_topic("orders", 1, 2, &[("min.insync.replicas", "2")]).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
        let place = ("orders".to_owned(), 0);
        let history = History::new();
        let writing = Writing::steady(&place, "w0", Promise::All);
        let running =
            producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
        cluster.spawn_awaited(&history, running);
        let switch = |cluster: &Cluster, to: &'static str| {
            let kafka = Kafka::new("admin", &cluster.hosts());
            let altering = async move { kafka.alter_topic("orders", "remote.wal.ack", to).await };
            cluster.world.block_on(&cluster.outside, MINUTE, altering).expect("config change timed out");
        };
        let acknowledged = || history.with(&place, |partition| partition.acknowledged);
        for (to, goes_on) in [("object", true), ("replica", false), ("object", true)] {
            checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
            cluster.world.run_for(Duration::from_secs(1));
            switch(&cluster, to);
            cluster.world.run_for(Duration::from_secs(3));
            let follower = 1 - checks::leader_of(&cluster, &place);
            cluster.crash_broker(follower, Crash::Kill);
            // Wait until the ISR has shrunk to the leader.
            cluster.world.run_for(Duration::from_secs(8));
            let before = acknowledged();
            cluster.world.run_for(Duration::from_secs(2));
            assert_eq!(acknowledged() > before + 10, goes_on, "seed {seed}: {to}: {before}, then {}", acknowledged());
            cluster.start_broker(follower);
        }
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn partition_is_reassigned_when_its_only_replica_stays_down() {
    for seed in sample_seeds(1..=3) {
        let settings = vec![("remote.wal.object.move.after.ms", "5000".to_owned())];
        let mut cluster = Cluster::started(seed, &Shape { settings, ..Shape::default() });
        let place = create(&cluster, 1);
        let gone = checks::leader_of(&cluster, &place);
        let history = History::new();
        let write = |cluster: &Cluster, writer: &str, records_max| {
            let writing = Writing { records_max, ..Writing::steady(&place, writer, Promise::All) };
            let random = cluster.world.random();
            let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, random);
            cluster.spawn_awaited(&history, running);
        };
        write(&cluster, "w0", 500);
        cluster.world.run_for(Duration::from_secs(2));
        cluster.crash_broker(gone, Crash::PowerLoss);
        write(&cluster, "w1", 100);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.unwrap_or_else(|_| panic!("seed {seed}: no other broker became leader"));
        assert_eq!(checks::leader_of(&cluster, &place), 1 - gone, "seed {seed}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn delete_records_removes_wal_objects() {
    let mut cluster = Cluster::started(5, &Shape::default());
    let place = create(&cluster, 2);
    let history = History::new();
    let writing = Writing { records_max: 1000, ..Writing::steady(&place, "w0", Promise::All) };
    let writer = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    cluster.world.run_for(MINUTE);
    let written = objects_left(&cluster);
    assert!(written > 100, "objects with readable records must be kept, but only {written} exist");
    let (kafka, deleted) = (Kafka::new("deleting", &cluster.hosts()), place.clone());
    let deleting = async move { kafka.delete_records(&deleted, 500).await };
    let row = cluster
        .world
        .block_on(&cluster.outside, MINUTE, deleting)
        .expect("request should complete")
        .expect("request should complete");
    assert_eq!((row.error_code, row.low_watermark), (0, 500));
    history.with(&place, |partition| partition.start = 500);
    let left = cluster.world.run_until(MINUTE, |_| objects_left(&cluster) * 3 < written * 2);
    left.unwrap_or_else(|_| panic!("{} of {written} objects are left", objects_left(&cluster)));
    cluster.world.run_for(MINUTE);
    assert!(objects_left(&cluster) * 3 > written, "objects above the new log start offset must be kept");
    checks::finish(&mut cluster, &history, &[]);
}
