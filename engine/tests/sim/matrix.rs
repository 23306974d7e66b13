//! The failover matrix: everything that may end a leadership, or what it has written, at each step of a batch on its way through the bucket,
//! under each rule by which records are acknowledged. The rest is the seed's: whose batch it is, when, and for how long.
//!
//! Here each failure runs by its name, once at each step; `seeds` runs a field for every fourth seed, and all of them in 960 seeds.

use std::time::Duration;

use sakia_io::sim::Random;
use sakia_remote::ObjectKey;
use sakia_remote::key::GAPLESS;
use sakia_store::SimulatedBucket;

use crate::cluster::key_space;
use crate::path_steps::PathStep;
use crate::scenario::{Fault, Side, Step};
use crate::steered::{Load, Required, Steered};

/// What has to have a record before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Acks {
    Leader,
    Replicas,
    Objects,
}

const RULES: [Acks; 3] = [Acks::Leader, Acks::Replicas, Acks::Objects];

/// Of two brokers each leads a partition and follows in the other; the number is that of the batch's leader.
type Failure = fn(&mut Random, usize, Steered) -> Steered;

const FAILURES: [Failure; 10] = [
    the_leader_dies,
    the_follower_dies,
    the_bucket_dies,
    the_bucket_and_a_leader_die,
    a_leader_pauses_and_returns,
    the_reply_to_a_put_is_lost,
    references_are_lost,
    a_seal_races_with_a_live_writer,
    a_slot_was_collected,
    the_follower_and_then_the_leader_die,
];

/// A field: what goes wrong, at which step, and who acknowledges.
#[derive(Clone, Copy)]
struct Field {
    failure: Failure,
    step: PathStep,
    acks: Acks,
}

/// What is left of a run.
struct Ended {
    trace_hash: u64,
    bucket: SimulatedBucket,
}

/// One field, by the seed. Gives the trace's hash.
pub fn run(seed: u64) -> u64 {
    let place = usize::try_from(seed / 4).expect("64 bits");
    let (failures, rules) = (FAILURES.len(), RULES.len());
    let field = Field {
        failure: FAILURES[place % failures],
        acks: RULES[place / failures % rules],
        step: PathStep::ALL[place / (failures * rules) % PathStep::ALL.len()],
    };
    field.run(seed).trace_hash
}

impl Field {
    fn run(self, seed: u64) -> Ended {
        let mut random = Random::seeded(seed);
        let required = if random.chance(1, 3) { Required::Two } else { Required::One };
        let pause = Duration::from_millis(4)..Duration::from_millis(30);
        let both = Load { writers: 2, leader_writers: 1, in_flight: 4, pause, ..Load::default() };
        let steered = match self.acks {
            Acks::Leader => Steered::new(2, required).load(Load { writers: 0, leader_writers: 3, ..both }),
            Acks::Replicas => Steered::new(2, required).load(both),
            Acks::Objects => Steered::new(2, Required::One).config("remote.wal.ack", "object").load(both),
        };
        let leader = random.index(2);
        let steered = (self.failure)(&mut random, leader, steered).meeting(self.step, leader);
        let mut bucket = None;
        let trace_hash = steered.run_beside(seed, |run| bucket = Some(run.cluster.bucket.clone()));
        Ended { trace_hash, bucket: bucket.expect("the run has begun") }
    }
}

/// Runs a failure once at each step, under the rules in turn.
fn every_step(failure: Failure) -> Vec<(Acks, Ended)> {
    let steps = PathStep::ALL.into_iter().zip(RULES.into_iter().cycle()).zip(1..);
    steps.map(|((step, acks), seed)| (acks, Field { failure, step, acks }.run(seed))).collect()
}

/// A moment of the load, and one that lies so much later.
fn span(random: &mut Random, lengths: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let begin = random.within(300..2500);
    begin..begin + random.within(lengths)
}

fn the_follower_dies(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    the_leader_dies(random, 1 - leader, steered)
}

fn the_leader_dies(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    steered.during(span(random, 50..3000), &Fault::Kill(leader))
}

fn the_bucket_dies(random: &mut Random, _: usize, steered: Steered) -> Steered {
    steered.during(span(random, 50..3500), &Fault::BucketDown)
}

fn the_bucket_and_a_leader_die(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let away = span(random, 500..3500);
    let dies = away.start + random.within(0..away.end - away.start);
    steered.during(away, &Fault::BucketDown).during(dies..dies + random.within(100..2500), &Fault::Kill(leader))
}

fn a_leader_pauses_and_returns(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    steered.during(span(random, 50..3500), &Fault::Pause(leader))
}

fn the_reply_to_a_put_is_lost(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let dies = span(random, 100..2000);
    let lost = dies.start.saturating_sub(random.within(0..60));
    let replies = u32::try_from(random.within(1..6)).expect("a few");
    steered.at(lost, Step::Happens(Fault::LosePutReplies(replies))).during(dies, &Fault::Kill(leader))
}

/// What a leader tells of its objects does not arrive, and then it dies.
fn references_are_lost(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let cut = span(random, 50..800);
    let dies = cut.end + random.within(0..100);
    steered
        .during(cut, &Fault::CutOneWay(Side::Broker(leader), Side::Broker(1 - leader)))
        .during(dies..dies + random.within(100..2000), &Fault::Kill(leader))
}

fn a_seal_races_with_a_live_writer(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let (writer, away) = (leader, span(random, 1000..3500));
    steered
        .during(away.clone(), &Fault::Cut(Side::Broker(writer), Side::Controller))
        .during(away, &Fault::Cut(Side::Broker(writer), Side::Broker(1 - writer)))
}

/// Objects go almost at once, also those that a replica still lacks, which leads later on. Where they alone confirm, the slow store has to
/// have their records first.
fn a_slot_was_collected(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let (replica, away) = (1 - leader, span(random, 2000..3000));
    let dies = away.end.saturating_sub(random.within(0..400));
    let steered = if steered.is_confirmed_by_objects() { steered.tiered() } else { steered };
    let steered = steered
        .setting("remote.wal.retention.ms", "1000")
        .setting("log.retention.check.interval.ms", "300")
        .config("segment.bytes", "20000")
        .during(away, &Fault::Kill(replica));
    steered.during(dies..dies + random.within(100..1500), &Fault::Kill(1 - replica))
}

fn the_follower_and_then_the_leader_die(random: &mut Random, leader: usize, steered: Steered) -> Steered {
    let (first, away) = (1 - leader, span(random, 100..2500));
    let second = away.start + random.within(0..2500);
    steered.during(away, &Fault::Kill(first)).during(second..second + random.within(100..1500), &Fault::Kill(1 - first))
}

macro_rules! at_every_step {
    ($($name:ident: $failure:ident;)*) => {
        $(#[test]
        fn $name() {
            every_step($failure);
        })*
    };
}

at_every_step! {
    nothing_is_lost_when_the_leader_dies: the_leader_dies;
    nothing_is_lost_when_the_follower_dies: the_follower_dies;
    nothing_is_lost_when_the_bucket_dies: the_bucket_dies;
    nothing_is_lost_when_the_bucket_and_a_leader_die: the_bucket_and_a_leader_die;
    nothing_is_lost_when_a_leader_pauses_and_returns: a_leader_pauses_and_returns;
    nothing_is_lost_when_the_reply_to_a_put_is_lost: the_reply_to_a_put_is_lost;
    nothing_is_lost_when_references_are_lost: references_are_lost;
    nothing_is_lost_when_a_seal_races_with_a_live_writer: a_seal_races_with_a_live_writer;
    nothing_is_lost_when_the_follower_and_then_the_leader_die: the_follower_and_then_the_leader_die;
}

#[test]
fn nothing_is_lost_when_a_slot_was_collected() {
    let ended = every_step(a_slot_was_collected);
    for (_, Ended { bucket, .. }) in ended.into_iter().filter(|(acks, _)| *acks == Acks::Objects) {
        let space = key_space(&bucket);
        // Objects go in their order.
        let first_of = |key: &ObjectKey| space.stream_of_gapless(key).map(|stream| space.wal_object(stream, GAPLESS));
        let went = bucket.keys().iter().filter_map(first_of).any(|first| bucket.object(&first).is_none());
        assert!(went, "no object was deleted that had confirmed records");
    }
}
