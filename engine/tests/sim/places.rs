//! Scenarios that target situations in which a bug in the replication protocol would lose, duplicate or reorder
//! records.
//!
//! The seed only varies details such as timing. All scenarios must pass here, and `planted` runs them with one mutation
//! at a time.

use std::time::Duration;

use sakia_io::sim::{Random, sample_seeds};

use crate::scenario::{Fault, Side, Step};
use crate::steered::{Load, Required, Steered};

type Place = fn(&mut Random) -> Steered;

const PLACES: [Place; 11] = [
    slow_disks,
    everything_killed_while_a_follower_is_ahead,
    power_lost_and_the_other_killed,
    unanswered_until_sent_again,
    much_is_lent_to_a_slow_bucket,
    late_answers_of_a_deposed_leader,
    a_leader_comes_back_and_follows,
    a_follower_comes_back_after_two_failovers,
    a_leader_dies_before_it_hears_of_a_joiner,
    a_replica_comes_back_with_less_and_its_leader_does_not_hear_it,
    a_leader_restarts_while_another_takes_over_slowly,
];

#[test]
fn targeted_scenarios_never_lose_duplicate_or_reorder_records() {
    for seed in sample_seeds(1..=4) {
        for place in PLACES {
            place(&mut Random::seeded(seed)).run(seed);
        }
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Each disk is slow in turn, so the in-memory log runs ahead of the written log.
pub fn slow_disks(random: &mut Random) -> Steered {
    let slow = ms(random.within(20..100));
    Steered::new(2, Required::Two)
        .load(Load { writers: 4, in_flight: 3, ..Load::default() })
        .during(1000..3000, &Fault::SlowDisk(0, slow))
        .during(3500..5500, &Fault::SlowDisk(1, slow))
}

/// The leader's disk is slow, so its follower writes records from the remote WAL first. Then all processes are killed.
pub fn everything_killed_while_a_follower_is_ahead(random: &mut Random) -> Steered {
    let at = random.within(1500..2500);
    // The controller fences brokers in ID order, so the one with the highest ID becomes leader again.
    Steered::new(2, Required::One)
        .load(Load { writers: 2, ..Load::default() })
        .during(1000..at + 100, &Fault::SlowDisk(1, ms(80)))
        .during(at..at + 200, &Fault::KillEverything)
}

/// One broker loses power, the other is killed, and the first returns alone.
pub fn power_lost_and_the_other_killed(random: &mut Random) -> Steered {
    let loses = random.index(2);
    let at = random.within(1500..2500);
    Steered::new(2, Required::Two)
        .at(at, Step::Happens(Fault::LosePower(loses)))
        .at(at + 50, Step::Happens(Fault::Kill(1 - loses)))
        .at(at + 2000, Step::Starts(loses))
        .at(at + 4500, Step::Starts(1 - loses))
}

/// Followers are unreachable for longer than the produce timeout but stay in the ISR, so producers retry.
pub fn unanswered_until_sent_again(random: &mut Random) -> Steered {
    let at = random.within(1000..2000);
    Steered::new(2, Required::Two)
        .setting("replica.lag.time.max.ms", "10000")
        .during(at..at + 5000, &Fault::Cut(Side::Broker(0), Side::Broker(1)))
}

/// Memory chunks fill up while their bytes are still waiting for upload.
pub fn much_is_lent_to_a_slow_bucket(random: &mut Random) -> Steered {
    let load = Load { writers: 3, value_bytes: 3000..9000, pause: ms(1)..ms(4), in_flight: 3, ..Load::default() };
    Steered::new(2, Required::One).load(load).during(1000..6000, &Fault::SlowBucket(ms(random.within(50..250))))
}

/// A leader is disconnected from the controller and from its successor. Its fetch responses reach the third replica
/// long after that replica has truncated to the new leader's log, and while it still lags because of small fetches.
///
/// The new leader does not wait for that replica, and its log is already longer than the stale responses. A replica
/// that appends them therefore does not appear to be ahead.
pub fn late_answers_of_a_deposed_leader(random: &mut Random) -> Steered {
    // The late producer bootstraps from the second broker, which knows the new leader.
    let (next, late, deposed) = (0, 1, 2);
    let (from, to) = (Side::Broker(deposed), Side::Broker(late));
    let (slow, lag) = (random.within(2300..2900), random.within(120..160));
    Steered::new(3, Required::One)
        .setting("replica.lag.time.max.ms", "200")
        .setting("replica.fetch.max.bytes", "2000")
        .config("remote.wal.storage.enable", "false")
        .load(Load { leader_writers: 1, late_writer: Some(ms(2200)), in_flight: 3, ..Load::default() })
        .during(1000..5000, &Fault::Delay(Side::Broker(next), to, ms(lag)..ms(lag * 2)))
        .during(1000..4000, &Fault::Cut(from, Side::Controller))
        .during(1000..4000, &Fault::Cut(from, Side::Broker(next)))
        .during(1700..5000, &Fault::Delay(from, to, ms(slow)..ms(slow + 100)))
}

/// A leader is isolated with produce requests pending, and another broker takes over. The old leader returns as a
/// follower before the requests time out.
pub fn a_leader_comes_back_and_follows(random: &mut Random) -> Steered {
    let at = random.within(1000..1500);
    let back = at + random.within(1500..1900);
    // The late producer bootstraps from the first broker, so it finds the new leader.
    let off = Side::Broker(1);
    Steered::new(2, Required::One)
        .load(Load { late_writer: Some(ms(at + 1300)), in_flight: 3, ..Load::default() })
        .during(at..back, &Fault::Cut(off, Side::Broker(0)))
        .during(at..back, &Fault::Cut(off, Side::Controller))
}

/// An isolated leader keeps uploading while another broker takes over. It then returns, truncates, and becomes leader
/// again. A third replica, down since before the logs diverged, fetches from it.
///
/// Their link is slow and high watermarks are checkpointed often. Any wrong records therefore stay on that replica's
/// disk long enough for the prefix checker to see them.
pub fn a_follower_comes_back_after_two_failovers(random: &mut Random) -> Steered {
    let at = random.within(1200..1600);
    let back = at + random.within(2000..2400);
    let (second, first, away) = (0, 1, 2);
    let off = Side::Broker(first);
    Steered::new(3, Required::One)
        .setting("replica.high.watermark.checkpoint.interval.ms", "100")
        .load(Load { leader_writers: 1, late_writer: Some(ms(at + 1300)), in_flight: 3, ..Load::default() })
        .at(at - 400, Step::Happens(Fault::Kill(away)))
        .during(at..back, &Fault::Cut(off, Side::Broker(second)))
        .during(at..back, &Fault::Cut(off, Side::Controller))
        .at(back + 1200, Step::Happens(Fault::StopCleanly(second)))
        .at(back + 2000, Step::Happens(Fault::Delay(off, Side::Broker(away), ms(130)..ms(170))))
        .at(back + 2000, Step::Starts(away))
        .at(7700, Step::Starts(second))
}

/// The link between a leader and the controller is slow. A replica is added to the ISR, and the leader dies before it
/// learns of that.
pub fn a_leader_dies_before_it_hears_of_a_joiner(random: &mut Random) -> Steered {
    let leads = random.index(2);
    let joins = 1 - leads;
    let dies = random.within(2200..3800);
    Steered::new(2, Required::One)
        .setting("broker.session.timeout.ms", "3000")
        .at(300, Step::Happens(Fault::StopCleanly(joins)))
        .at(700, Step::Happens(Fault::Delay(Side::Broker(leads), Side::Controller, ms(400)..ms(500))))
        .at(1200, Step::Starts(joins))
        .at(dies, Step::Happens(Fault::Kill(leads)))
        .at(7500, Step::Starts(leads))
}

/// A replica loses power and returns, but cannot reach its leader, which learns of the restart only from the controller
/// and is later killed. Meanwhile each fetch from a read replica makes the leader consider expanding the ISR.
pub fn a_replica_comes_back_with_less_and_its_leader_does_not_hear_it(random: &mut Random) -> Steered {
    let loses = random.index(2);
    let leads = 1 - loses;
    let at = random.within(1000..1500);
    Steered::new(2, Required::Two)
        .read_replica()
        .setting("replica.lag.time.max.ms", "10000")
        .at(at, Step::Happens(Fault::LosePower(loses)))
        .during(at + 50..at + 5000, &Fault::Cut(Side::Broker(loses), Side::Broker(leads)))
        .at(at + 1100, Step::Starts(loses))
        .at(at + random.within(2500..3200), Step::Happens(Fault::Kill(leads)))
        .at(at + 5000, Step::Starts(leads))
}

/// The leader of many partitions dies with unreplicated records and restarts immediately. The other broker learns late
/// that it now leads them, so it rejects their fetches for a while but keeps serving its own partitions. Producers
/// retry the unacknowledged batches.
pub fn a_leader_restarts_while_another_takes_over_slowly(random: &mut Random) -> Steered {
    let (dies, far) = (random.within(1500..2500), random.within(200..250));
    Steered::new(2, Required::One)
        .setting("broker.session.timeout.ms", "3000")
        .partitions(24)
        .at(dies - 500, Step::Happens(Fault::Delay(Side::Broker(0), Side::Controller, ms(far)..ms(far + 20))))
        .at(dies, Step::Happens(Fault::Kill(1)))
        .at(dies + random.within(1..60), Step::Starts(1))
}
