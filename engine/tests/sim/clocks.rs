//! Checks that committed data does not depend on time. Wall clocks jump and drift during failovers, and leaders are
//! paused for longer than their sessions.
//!
//! As in Kafka, session and lag timeouts shrink the ISR, but only offsets and epochs decide which records are kept.

use sakia_io::sim::{Random, sample_seeds};

use crate::scenario::{Fault, Side, Step};
use crate::steered::{Load, Required, Steered};

const SIDES: [Side; 5] = [Side::Broker(0), Side::Broker(1), Side::Broker(2), Side::Controller, Side::Clients];
/// The largest clock jump: one year.
const FAR_MS: i64 = 365 * 24 * 3600 * 1000;

#[test]
fn large_clock_jumps_lose_no_records() {
    for seed in sample_seeds(1..=8) {
        clock_faults(&mut Random::seeded(seed)).run(seed);
    }
}

#[test]
fn leader_pause_beyond_session_timeout_loses_no_records() {
    for seed in sample_seeds(1..=8) {
        let mut random = Random::seeded(seed);
        let mut steered = Steered::new(3, Required::Two).load(Load { writers: 2, ..Load::default() });
        for number in 0..3_u64 {
            let at = 500 + 2300 * number + random.within(0..300);
            let stands = Fault::Pause(usize::try_from(number).expect("value fits the target type"));
            steered = steered.during(at..at + random.within(200..2200), &stands);
        }
        steered.run(seed);
    }
}

/// Builds a scenario in which every machine's clock jumps several times and leaders crash in between.
fn clock_faults(random: &mut Random) -> Steered {
    let any = i64::MAX.to_string();
    let mut steered = Steered::new(3, Required::Two)
        .config("message.timestamp.before.max.ms", &any)
        .config("message.timestamp.after.max.ms", &any)
        .config("retention.ms", "-1")
        .load(Load { writers: 2, ..Load::default() });
    for side in SIDES {
        for _ in 0..3 {
            let at = random.within(300..7000);
            let by = i64::try_from(random.within(0..2 * FAR_MS.unsigned_abs())).expect("value fits the target type")
                - FAR_MS;
            steered = steered.at(at, Step::Happens(Fault::ClockJump(side, by)));
            let rate = i64::try_from(random.within(0..1_000_000)).expect("value fits the target type") - 500_000;
            steered = steered.at(at + 1, Step::Happens(Fault::ClockDrift(side, rate)));
        }
    }
    for number in 0..3_u64 {
        let at = 1000 + 2000 * number + random.within(0..500);
        let dies = Fault::Kill(usize::try_from(number).expect("value fits the target type"));
        steered = steered.during(at..at + 800, &dies);
    }
    steered
}
