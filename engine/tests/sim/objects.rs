//! Topics whose acks=all the bucket confirms (`remote.wal.ack=object`, R14 to R18): what was acknowledged outlives every disk.

use std::ops::Range;
use std::time::Duration;

use sakia_io::sim::{Crash, Random};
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

fn run(place: fn(&mut Random) -> Steered) {
    for seed in 1..=4 {
        place(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn a_replaced_leader_that_goes_on_acknowledges_nothing_behind_its_seal() {
    run(a_leader_goes_on_behind_its_seal);
}

#[test]
fn a_leader_that_dies_while_it_opens_costs_nothing_that_the_one_before_it_acknowledged() {
    run(a_successor_dies_while_it_opens);
}

#[test]
fn leaders_may_change_while_the_bucket_is_away() {
    run(the_bucket_is_away_while_leaders_change);
}

#[test]
fn what_was_not_answered_before_a_restart_of_everything_is_known_after_it() {
    run(everything_restarts_before_the_bucket_answers);
}

#[test]
fn a_leader_that_reaches_the_bucket_long_after_its_successor_finds_the_seal() {
    run(a_leader_reaches_the_bucket_late);
}

#[test]
fn batches_that_are_on_their_way_when_a_leadership_begins_are_taken_in_turn() {
    run(leaders_die_under_producers_far_away);
}

#[test]
fn an_object_that_is_late_holds_up_what_stands_behind_it() {
    run(leaders_die_while_earlier_objects_are_late);
}

#[test]
fn objects_whose_puts_were_not_answered_count_once() {
    run(answers_of_puts_are_lost);
}

#[test]
fn a_leader_that_comes_back_gives_up_what_others_did_not_build_on() {
    run(a_leader_comes_back_with_a_tail);
}

#[test]
fn others_may_confirm_from_any_moment_on() {
    run(acks_are_switched_while_leaders_change);
}

#[test]
fn a_bucket_that_comes_and_goes_while_others_are_to_confirm_costs_nothing() {
    for seed in 1..=12 {
        the_bucket_fails_while_acks_are_switched(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn a_leader_dies_while_the_bucket_gets_what_replicas_had_confirmed() {
    run(a_leader_dies_before_the_bucket_has_the_log);
}

#[test]
fn planned_moves_lose_nothing_that_acks_1_acknowledged() {
    run(leaders_move_as_planned);
}

#[test]
fn objects_stay_while_nothing_else_holds_their_records_for_good() {
    run(old_objects_are_looked_after);
}

/// Nobody dies, and old objects are looked at twice a second: of one that goes too early nobody would hear.
pub fn old_objects_are_looked_after(random: &mut Random) -> Steered {
    let load = Load { writers: 2, in_flight: random.index(3) + 1, ..Load::default() };
    by_objects(2).setting("remote.wal.retention.ms", "1000").load(load)
}

/// `remote.wal.ack` is changed all the time, and brokers are killed.
pub fn acks_are_switched_while_leaders_change(random: &mut Random) -> Steered {
    let at = random.within(1000..2500);
    by_objects(3)
        .switched()
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        .during(at..at + 1500, &Fault::Kill(random.index(3)))
        .during(at + 2500..at + 4000, &Fault::Kill(random.index(3)))
        .during(at + 500..at + 3000, &Fault::SlowBucket(ms(random.within(20..200))))
}

/// The same, while the bucket and the controller are away now and then: who confirms is decided at any moment of that.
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

/// A follower is away for long; then objects are to confirm, and the leader dies: whoever may lead by then has to find everything.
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

/// Leaders are restarted one after the other, and preferred replicas lead again: streams go on, and none is sealed for a partition that
/// was given away.
pub fn leaders_move_as_planned(random: &mut Random) -> Steered {
    moves::restarts_one_after_the_other(random).config("remote.wal.ack", "object")
}

/// A leader is cut off from the controller and not from the bucket: it puts objects while its successor seals.
pub fn a_leader_goes_on_behind_its_seal(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    let off = random.index(2);
    by_objects(2)
        .load(Load { writers: 2, leader_writers: 1, in_flight: 3, ..Load::default() })
        // Some objects stand before earlier ones.
        .during(at - 500..at + 3000, &Fault::SlowDowns(u32::try_from(random.within(50..400)).expect("below 1000")))
        .during(at..at + 3000, &Fault::Cut(Side::Broker(off), Side::Controller))
        .during(at..at + 3000, &Fault::Cut(Side::Broker(off), Side::Broker(1 - off)))
}

/// Two leaders in a chain: the second one is killed while it reads what the first one left, or soon after. The third replica has heard of
/// neither, and needs what both have put.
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

/// Several batches of a producer wait for the bucket, and lie in several segments, when every broker is restarted.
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

/// A leader reaches neither the controller nor the bucket; then the bucket alone, long after its successor sealed its stream, in a cluster
/// that deletes what nobody needs almost at once.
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
        let broker = usize::try_from(number % 2).expect("it is 0 or 1");
        steered = steered.during(at..at + 800, &Fault::Kill(broker));
    }
    steered
}

/// Between two batches of a producer a leadership may begin.
pub fn leaders_die_under_producers_far_away(random: &mut Random) -> Steered {
    let far = |broker| Step::Happens(Fault::Delay(Side::Broker(broker), Side::Clients, ms(1)..ms(30)));
    leaders_die_in_turn(random).at(0, far(0)).at(0, far(1))
}

/// At any time some objects stand in the bucket before earlier ones: many are on their way.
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

/// A leader that cannot reach the bucket goes on with acks=1 and is killed; another one writes from there on; the first comes back.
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
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

#[test]
fn one_replica_is_enough_and_a_new_disk_gets_everything_back() {
    for seed in 1..=4 {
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
        assert!(seals >= 3, "seed {seed}: each stream of a process that died is sealed, there are {seals} seals");
    }
}

/// Case remote-wal-1. All that the broker needs lies in a bucket that refuses everything for a minute and a half, and much for another one.
#[test]
fn a_broker_without_its_disk_waits_for_an_overloaded_bucket_asks_it_rarely_and_serves_what_it_can() {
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
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("everything is acknowledged");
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
    assert!((10..300).contains(&asked), "it asked {asked} times in a minute");

    // What needs nothing of the bucket.
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("new", 1, 1, &[]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    write(&cluster, &("new".to_owned(), 0), "w1", 100);
    cluster.world.run_until(ms(20_000), |_| history.running.get() == 0).expect("it serves what it can");
    write(&cluster, &place, "w2", 100);
    cluster.world.run_for(ms(10_000));
    assert_eq!(acknowledged(), written, "its log does not begin anew");
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 300);
    cluster.world.run_for(MINUTE);
    cluster.bucket.change_faults(|faults| faults.slow_downs_per_mille = 0);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("it goes on once the bucket does");
    assert!(!cluster.brokers[0].is_dead(), "it is the same process");
    checks::finish(&mut cluster, &history, &[]);
}

/// Case remote-wal-5. Each put is carried out, and nobody hears of it.
#[test]
fn while_nobody_knows_whether_objects_stand_nothing_is_acknowledged_and_then_each_record_is_in_one() {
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
    assert!(acknowledged() > before, "it goes on");
    let stored: Vec<Range<i64>> = holes::objects(&cluster).into_iter().map(|(offsets, _)| offsets).collect();
    let reading = announced::created_offsets(Kafka::new("reader", &cluster.hosts()));
    let told = cluster.world.block_on(&cluster.outside, MINUTE, reading).expect("the topic is read");
    let of_stream = told.into_iter().filter(|(sequence, _)| *sequence >= GAPLESS);
    let told: Vec<Range<i64>> = of_stream.map(|(_, offsets)| offsets).collect();
    for mut ranges in [stored, told] {
        ranges.sort_by_key(|offsets| offsets.start);
        let apart = ranges.windows(2).find(|pair| pair[0].end != pair[1].start);
        assert!(ranges.len() > 50 && apart.is_none(), "{} ranges do not join: {apart:?}", ranges.len());
    }
}

/// Rule: R13. The successor has nothing of what was written while it was away, and its own zone's bucket has not either.
#[test]
fn a_leader_takes_over_what_lies_in_the_bucket_of_another_zone() {
    for seed in 1..=4 {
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
            goes_on.unwrap_or_else(|_| panic!("seed {seed}: broker {} does not lead", 1 - leader));
            cluster.start_broker(leader);
        }
        checks::finish(&mut cluster, &history, &[]);
        let seals = |bucket: &SimulatedBucket| {
            bucket.keys().iter().filter(|key| bucket.object(key).is_some_and(|object| is_seal(&object))).count()
        };
        let seals: Vec<usize> = cluster.buckets.iter().map(seals).collect();
        assert!(
            seals.iter().all(|seals| *seals > 0),
            "seed {seed}: each bucket held a stream that was taken over: {seals:?}"
        );
    }
}

#[test]
fn what_memory_let_go_while_the_bucket_was_away_reaches_it_from_the_disk() {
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

/// Rule: R26.
#[test]
fn topics_of_both_kinds_share_the_slots_for_puts_and_neither_waits_for_long() {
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
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topics are created");
        let topics = ["by-replicas", "by-objects"];
        let places = topics.map(|topic| [0, 1].map(|partition| (topic.to_owned(), partition)));
        checks::wait_full_isr(&cluster, &places.concat());
        // Brokers that start look after labels: these are no objects, and not counted.
        cluster.world.run_for(Duration::from_secs(2));
        let at_once = || cluster.hosts().iter().map(|broker| cluster.bucket.puts_at_once(broker)).collect::<Vec<_>>();
        at_once();
        // More falls due than there are slots for.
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
        assert!(most.iter().all(|most| *most <= slots), "{slots} slots, and {most:?} puts at once");
        let acknowledged = |place: &Place| history.with(place, |partition| partition.acknowledged);
        let [replicas, objects] = places.map(|places| places.iter().map(acknowledged).sum::<usize>());
        assert!(replicas > 150 && objects > 150, "{slots} slots: {replicas} by replicas, {objects} by objects");
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// Objects of gapless streams in the bucket that are no seals and no checkpoints.
pub fn objects_left(cluster: &Cluster) -> usize {
    objects_below(cluster, "/gapless/")
}

/// Those of them with this in their names.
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
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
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
        wrote.expect("the bucket confirms without the follower");
        let most = objects_left(&cluster);
        let left = cluster.world.run_until(MINUTE, |_| objects_left(&cluster) * 10 < most);
        left.unwrap_or_else(|_| panic!("seed {seed}: {} of {most} objects are left", objects_left(&cluster)));
        cluster.crash_broker(leader, Crash::Kill);
        cluster.start_broker(1 - leader);
        // An offset that was acknowledged is never given to another record: the history would say so.
        write(&cluster, "w2", 100);
        let wrote = cluster.world.run_until(MINUTE, |_| history.running.get() == 0);
        wrote.unwrap_or_else(|_| panic!("seed {seed}: the replica that was away does not lead"));
        let last = history.with(&place, |partition| partition.committed.keys().next_back().copied());
        assert!(last >= Some(2399), "seed {seed}: the last record is at {last:?}");
    }
}

/// Rule: R22. Stores that are not the fastest take longer for a head than a leader does for an object.
#[test]
fn a_bucket_that_takes_its_time_is_emptied_as_fast_as_it_fills() {
    let settings =
        vec![("remote.wal.retention.ms", "2000".to_owned()), ("log.retention.check.interval.ms", "500".to_owned())];
    let cluster = Cluster::started(9, &Shape { brokers: 1, settings, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let configs = [("remote.wal.ack", "object"), ("retention.ms", "3000"), ("segment.ms", "1000")];
    let creating = async move { kafka.create_topic("orders", 1, 1, &configs).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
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
    assert!(u64::try_from(left).expect("a few") * 3 < written, "{left} of {written} objects are left");
}

#[test]
fn one_replica_in_sync_is_enough_from_the_switch_on_and_too_few_after_the_switch_back() {
    for seed in 1..=3 {
        let mut cluster = Cluster::started(seed, &Shape::default());
        let kafka = Kafka::new("admin", &cluster.hosts());
        let creating = async move { kafka.create_topic("orders", 1, 2, &[("min.insync.replicas", "2")]).await };
        cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
        let place = ("orders".to_owned(), 0);
        let history = History::new();
        let writing = Writing::steady(&place, "w0", Promise::All);
        let running =
            producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
        cluster.spawn_awaited(&history, running);
        let switch = |cluster: &Cluster, to: &'static str| {
            let kafka = Kafka::new("admin", &cluster.hosts());
            let altering = async move { kafka.alter_topic("orders", "remote.wal.ack", to).await };
            cluster.world.block_on(&cluster.outside, MINUTE, altering).expect("a setting is changed");
        };
        let acknowledged = || history.with(&place, |partition| partition.acknowledged);
        for (to, goes_on) in [("object", true), ("replica", false), ("object", true)] {
            checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
            cluster.world.run_for(Duration::from_secs(1));
            switch(&cluster, to);
            cluster.world.run_for(Duration::from_secs(3));
            let follower = 1 - checks::leader_of(&cluster, &place);
            cluster.crash_broker(follower, Crash::Kill);
            // Until the ISR is one replica.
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
fn another_broker_takes_over_from_one_that_does_not_come_back() {
    for seed in 1..=3 {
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
        wrote.unwrap_or_else(|_| panic!("seed {seed}: nobody else leads"));
        assert_eq!(checks::leader_of(&cluster, &place), 1 - gone, "seed {seed}");
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
fn records_that_are_deleted_leave_the_bucket() {
    let mut cluster = Cluster::started(5, &Shape::default());
    let place = create(&cluster, 2);
    let history = History::new();
    let writing = Writing { records_max: 1000, ..Writing::steady(&place, "w0", Promise::All) };
    let writer = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("everything is acknowledged");
    cluster.world.run_for(MINUTE);
    let written = objects_left(&cluster);
    assert!(written > 100, "{written} objects, none is garbage while its records may be read");
    let (kafka, deleted) = (Kafka::new("deleting", &cluster.hosts()), place.clone());
    let deleting = async move { kafka.delete_records(&deleted, 500).await };
    let row = cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("in time").expect("it is answered");
    assert_eq!((row.error_code, row.low_watermark), (0, 500));
    history.with(&place, |partition| partition.start = 500);
    let left = cluster.world.run_until(MINUTE, |_| objects_left(&cluster) * 3 < written * 2);
    left.unwrap_or_else(|_| panic!("{} of {written} objects are left", objects_left(&cluster)));
    cluster.world.run_for(MINUTE);
    assert!(objects_left(&cluster) * 3 > written, "what is above the new start stays");
    checks::finish(&mut cluster, &history, &[]);
}
