//! Scenarios that target situations in which a bug in the replication protocol would lose, duplicate or reorder
//! records.
//!
//! The seed only varies details such as timing. All scenarios must pass here, and the mutation tests run them with one
//! mutation at a time.

use std::time::Duration;

use sakia_io::sim::{Random, sample_seeds};

use crate::harness::scenario::{Endpoint, Fault, Step};
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};

type ScenarioFn = fn(&mut Random) -> ScenarioBuilder;

const SCENARIOS: [ScenarioFn; 11] = [
    slow_disks,
    everything_killed_while_a_follower_is_ahead,
    power_lost_and_the_other_killed,
    retries_of_uncommitted_batches,
    upload_backlog_on_slow_bucket,
    delayed_responses_from_deposed_leader,
    leader_returns_as_follower,
    follower_returns_after_two_failovers,
    leader_crash_during_isr_expansion,
    follower_loses_data_while_disconnected,
    leader_restart_during_slow_failover,
];

#[test]
#[ignore = "slow"]
fn targeted_scenarios_never_lose_duplicate_or_reorder_records() {
    for seed in sample_seeds(1..=4) {
        for scenario in SCENARIOS {
            scenario(&mut Random::seeded(seed)).run(seed);
        }
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Each disk is slow in turn, so the in-memory log runs ahead of the written log.
pub fn slow_disks(random: &mut Random) -> ScenarioBuilder {
    let slow = ms(random.within(20..100));
    ScenarioBuilder::new(2, MinIsr::Two)
        .load(Load { writers: 4, in_flight: 3, ..Load::default() })
        .during(1000..3000, &Fault::SlowDisk(0, slow))
        .during(3500..5500, &Fault::SlowDisk(1, slow))
}

/// The leader's disk is slow, so its follower writes records from the remote WAL first. Then all processes are killed.
pub fn everything_killed_while_a_follower_is_ahead(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1500..2500);
    // The controller fences brokers in ID order, so the one with the highest ID becomes leader again.
    ScenarioBuilder::new(2, MinIsr::One)
        .load(Load { writers: 2, ..Load::default() })
        .during(1000..at + 100, &Fault::SlowDisk(1, ms(80)))
        .during(at..at + 200, &Fault::KillEverything)
}

/// One broker loses power, the other is killed, and the first returns alone.
pub fn power_lost_and_the_other_killed(random: &mut Random) -> ScenarioBuilder {
    let victim = random.index(2);
    let at = random.within(1500..2500);
    ScenarioBuilder::new(2, MinIsr::Two)
        .at(at, Step::Inject(Fault::LosePower(victim)))
        .at(at + 50, Step::Inject(Fault::Kill(1 - victim)))
        .at(at + 2000, Step::StartBroker(victim))
        .at(at + 4500, Step::StartBroker(1 - victim))
}

/// Followers are unreachable for longer than the produce timeout but stay in the ISR, so producers retry.
pub fn retries_of_uncommitted_batches(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..2000);
    ScenarioBuilder::new(2, MinIsr::Two)
        .broker_config("replica.lag.time.max.ms", "10000")
        .during(at..at + 5000, &Fault::Disconnect(Endpoint::Broker(0), Endpoint::Broker(1)))
}

/// More bytes wait for upload than the 4 MiB cache of recent batches holds, so the log releases chunks that are leased.
pub fn upload_backlog_on_slow_bucket(random: &mut Random) -> ScenarioBuilder {
    let load =
        Load { leader_writers: 2, value_bytes: 10_000..20_000, pause: ms(1)..ms(4), in_flight: 3, ..Load::default() };
    ScenarioBuilder::new(2, MinIsr::One)
        .partitions(1)
        .broker_config("pool.tail", "16777216")
        .load(load)
        .during(1000..2500, &Fault::SlowBucket(ms(random.within(300..600))))
}

/// A leader is disconnected from the controller and from its successor. Its fetch responses reach the third replica
/// long after that replica has truncated to the new leader's log, and while it still lags because of small fetches.
///
/// The new leader does not wait for that replica, and its log is already longer than the stale responses. A replica
/// that appends them therefore does not appear to be ahead.
pub fn delayed_responses_from_deposed_leader(random: &mut Random) -> ScenarioBuilder {
    // The late producer bootstraps from the second broker, which knows the new leader.
    let next = 0;
    let late = 1;
    let deposed = 2;
    let from = Endpoint::Broker(deposed);
    let to = Endpoint::Broker(late);
    let slow = random.within(2300..2900);
    let lag = random.within(120..160);
    ScenarioBuilder::new(3, MinIsr::One)
        .broker_config("replica.lag.time.max.ms", "200")
        .broker_config("replica.fetch.max.bytes", "2000")
        .topic_config("remote.wal.storage.enable", "false")
        .load(Load { leader_writers: 1, late_writer: Some(ms(2200)), in_flight: 3, ..Load::default() })
        .during(1000..5000, &Fault::Delay(Endpoint::Broker(next), to, ms(lag)..ms(lag * 2)))
        .during(1000..4000, &Fault::Disconnect(from, Endpoint::Controller))
        .during(1000..4000, &Fault::Disconnect(from, Endpoint::Broker(next)))
        .during(1700..5000, &Fault::Delay(from, to, ms(slow)..ms(slow + 100)))
}

/// A leader is isolated with produce requests pending, and another broker takes over. The old leader returns as a
/// follower before the requests time out.
pub fn leader_returns_as_follower(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1000..1500);
    let back = at + random.within(1500..1900);
    // The late producer bootstraps from the first broker, so it finds the new leader.
    let isolated = Endpoint::Broker(1);
    ScenarioBuilder::new(2, MinIsr::One)
        .load(Load { late_writer: Some(ms(at + 1300)), in_flight: 3, ..Load::default() })
        .during(at..back, &Fault::Disconnect(isolated, Endpoint::Broker(0)))
        .during(at..back, &Fault::Disconnect(isolated, Endpoint::Controller))
}

/// An isolated leader keeps uploading while another broker takes over. It then returns, truncates, and becomes leader
/// again. A third replica, down since before the logs diverged, fetches from it.
///
/// Their link is slow and high watermarks are checkpointed often. Any wrong records therefore stay on that replica's
/// disk long enough for the prefix checker to see them.
pub fn follower_returns_after_two_failovers(random: &mut Random) -> ScenarioBuilder {
    let at = random.within(1200..1600);
    let back = at + random.within(2000..2400);
    let second = 0;
    let first = 1;
    let offline = 2;
    let isolated = Endpoint::Broker(first);
    ScenarioBuilder::new(3, MinIsr::One)
        .broker_config("replica.high.watermark.checkpoint.interval.ms", "100")
        .load(Load { leader_writers: 1, late_writer: Some(ms(at + 1300)), in_flight: 3, ..Load::default() })
        .at(at - 400, Step::Inject(Fault::Kill(offline)))
        .during(at..back, &Fault::Disconnect(isolated, Endpoint::Broker(second)))
        .during(at..back, &Fault::Disconnect(isolated, Endpoint::Controller))
        .at(back + 1200, Step::Inject(Fault::StopCleanly(second)))
        .at(back + 2000, Step::Inject(Fault::Delay(isolated, Endpoint::Broker(offline), ms(130)..ms(170))))
        .at(back + 2000, Step::StartBroker(offline))
        .at(7700, Step::StartBroker(second))
}

/// The link between a leader and the controller is slow. A replica is added to the ISR, and the leader dies before it
/// learns of that.
pub fn leader_crash_during_isr_expansion(random: &mut Random) -> ScenarioBuilder {
    let leader = random.index(2);
    let follower = 1 - leader;
    let dies = random.within(2200..3800);
    ScenarioBuilder::new(2, MinIsr::One)
        .broker_config("broker.session.timeout.ms", "3000")
        .at(300, Step::Inject(Fault::StopCleanly(follower)))
        .at(700, Step::Inject(Fault::Delay(Endpoint::Broker(leader), Endpoint::Controller, ms(400)..ms(500))))
        .at(1200, Step::StartBroker(follower))
        .at(dies, Step::Inject(Fault::Kill(leader)))
        .at(7500, Step::StartBroker(leader))
}

/// A replica loses power and returns, but cannot reach its leader, which learns of the restart only from the controller
/// and is later killed. Meanwhile each fetch from a read replica makes the leader consider expanding the ISR.
pub fn follower_loses_data_while_disconnected(random: &mut Random) -> ScenarioBuilder {
    let victim = random.index(2);
    let leader = 1 - victim;
    let at = random.within(1000..1500);
    ScenarioBuilder::new(2, MinIsr::Two)
        .read_replica()
        .broker_config("replica.lag.time.max.ms", "10000")
        .at(at, Step::Inject(Fault::LosePower(victim)))
        .during(at + 50..at + 5000, &Fault::Disconnect(Endpoint::Broker(victim), Endpoint::Broker(leader)))
        .at(at + 1100, Step::StartBroker(victim))
        .at(at + random.within(2500..3200), Step::Inject(Fault::Kill(leader)))
        .at(at + 5000, Step::StartBroker(leader))
}

/// The leader of many partitions dies with unreplicated records and restarts immediately. The other broker learns late
/// that it now leads them, so it rejects their fetches for a while but keeps serving its own partitions. Producers
/// retry the unacknowledged batches.
pub fn leader_restart_during_slow_failover(random: &mut Random) -> ScenarioBuilder {
    let dies = random.within(1500..2500);
    let far = random.within(200..250);
    ScenarioBuilder::new(2, MinIsr::One)
        .broker_config("broker.session.timeout.ms", "3000")
        .partitions(24)
        .at(dies - 500, Step::Inject(Fault::Delay(Endpoint::Broker(0), Endpoint::Controller, ms(far)..ms(far + 20))))
        .at(dies, Step::Inject(Fault::Kill(1)))
        .at(dies + random.within(1..60), Step::StartBroker(1))
}
