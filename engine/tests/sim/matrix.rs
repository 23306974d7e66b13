//! The failover matrix: every kind of failure, at every step of the write path, under every acknowledgement mode. The
//! seed chooses the affected broker and the timing.
//!
//! Each test here runs one failure at every step. In `seeds`, every fourth seed runs one case, so 960 seeds cover the
//! whole matrix.

use std::time::Duration;

use sakia_io::sim::Random;
use sakia_remote::ObjectKey;
use sakia_remote::key::GAPLESS;
use sakia_store::SimulatedBucket;

use crate::cluster::key_space;
use crate::path_steps::PathStep;
use crate::scenario::{Fault, Side, Step};
use crate::steered::{Load, Required, Steered};

/// What must have a record before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Acks {
    Leader,
    Replicas,
    Objects,
}

const RULES: [Acks; 3] = [Acks::Leader, Acks::Replicas, Acks::Objects];

/// Adds a failure to a scenario with two brokers, each of which leads one partition. The `usize` is the leader of the
/// affected batch.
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

/// One case of the matrix.
#[derive(Clone, Copy)]
struct Field {
    failure: Failure,
    step: PathStep,
    acks: Acks,
}

/// The result of running a case.
struct Ended {
    trace_hash: u64,
    bucket: SimulatedBucket,
}

/// Runs the case that `seed` selects. Returns the trace hash.
pub fn run(seed: u64) -> u64 {
    let place = usize::try_from(seed / 4).expect("value fits the target type");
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
        Ended { trace_hash, bucket: bucket.expect("the hook should have run") }
    }
}

/// Runs a failure once at each step, cycling through the acknowledgement modes.
fn every_step(failure: Failure) -> Vec<(Acks, Ended)> {
    let steps = PathStep::ALL.into_iter().zip(RULES.into_iter().cycle()).zip(1..);
    steps.map(|((step, acks), seed)| (acks, Field { failure, step, acks }.run(seed))).collect()
}

/// Returns a random interval in milliseconds during the workload, with a length from `lengths`.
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
    let replies = u32::try_from(random.within(1..6)).expect("value fits the target type");
    steered.at(lost, Step::Happens(Fault::LosePutReplies(replies))).during(dies, &Fault::Kill(leader))
}

/// The leader's object references do not reach the follower, and then the leader dies.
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

/// WAL objects expire almost immediately, including those that the future leader has not fetched yet. With object acks,
/// their records must be tiered first.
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
fn nothing_is_lost_when_objects_are_collected_before_failover() {
    let ended = every_step(a_slot_was_collected);
    for (_, Ended { bucket, .. }) in ended.into_iter().filter(|(acks, _)| *acks == Acks::Objects) {
        let space = key_space(&bucket);
        // Objects are deleted in order, so it is enough to check the first of each stream.
        let first_of = |key: &ObjectKey| space.stream_of_gapless(key).map(|stream| space.wal_object(stream, GAPLESS));
        let went = bucket.keys().iter().filter_map(first_of).any(|first| bucket.object(&first).is_none());
        assert!(went, "no sequenced WAL object was deleted");
    }
}
