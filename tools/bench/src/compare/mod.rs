//! Compares systems under one workload.
//!
//! Each system first runs unmeasured turns until it has stopped getting faster. Then the systems take turns, so that
//! noise affects them alike. The order is reversed in every other round, so that a drift does too.

pub(crate) mod command;
mod summary;

use std::time::{Duration, Instant};

use sakia_admin::format;

pub use self::summary::Comparison;
use crate::error::BenchError;
use crate::report::measures::{BROKER_CPU, E2E_P50, PRODUCE_P50, THROUGHPUT};
use crate::result::{EarlyEnd, RunResult};

/// A system is still warming up while a figure improves by more than this factor.
const IMPROVEMENT_MAX: f64 = 1.05;
const WARM_UP_TURNS_MIN: usize = 4;

/// How long a comparison lasts.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The number of measured turns of each system.
    pub turns: usize,
    /// The time after which a system that still gets faster starts no further unmeasured turn.
    pub warm_up_max: Duration,
}

/// A run of the workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Turn {
    /// The index of the system.
    pub system: usize,
    pub is_warm_up: bool,
    /// It counts from 1, separately for the warm-up.
    pub number: usize,
}

/// The turns of one system.
#[derive(Default)]
struct Turns {
    warm_ups: usize,
    /// The reason to distrust the warm-up.
    warning: Option<String>,
    measured: Vec<RunResult>,
}

/// Compares the systems with these names, of which the first is the base of the ratios. `run` performs a turn. A turn
/// that is interrupted ends the comparison, and is left out.
///
/// # Errors
/// Returns the first error of `run`. Also fails if the comparison is interrupted before each system has had a turn.
pub fn compare(
    names: &[&str],
    schedule: Schedule,
    mut run: impl FnMut(Turn) -> Result<RunResult, BenchError>,
) -> Result<Comparison, BenchError> {
    let mut run = |turn| run(turn).map(|result| Some(result).filter(|it| it.early_end != Some(EarlyEnd::Interrupted)));
    let interrupted = || BenchError::new("interrupted before each cluster had been measured");
    let mut systems = Vec::new();
    for system in 0..names.len() {
        let started = Instant::now();
        let mut warm_ups = Vec::new();
        while !is_steady(&warm_ups) && started.elapsed() < schedule.warm_up_max {
            warm_ups.push(run(Turn { system, is_warm_up: true, number: warm_ups.len() + 1 })?.ok_or_else(interrupted)?);
        }
        let limit = format::duration(schedule.warm_up_max);
        let warning = format!("The warm-up ended at its limit of {limit}, before the figures were known to be steady.");
        let warning = (!is_steady(&warm_ups)).then_some(warning);
        systems.push(Turns { warm_ups: warm_ups.len(), warning, measured: Vec::new() });
    }
    'rounds: for number in 1..=schedule.turns {
        for position in 0..names.len() {
            let system = if number % 2 == 1 { position } else { names.len() - 1 - position };
            let Some(mut result) = run(Turn { system, is_warm_up: false, number })? else { break 'rounds };
            result.warnings.extend(systems[system].warning.clone());
            systems[system].measured.push(result);
        }
    }
    if systems.iter().any(|turns| turns.measured.is_empty()) {
        return Err(interrupted());
    }
    Ok(Comparison::new(names, systems))
}

/// Returns whether the later half of the turns has not beaten the best of the earlier half. A compiler that works for
/// minutes gains little from one turn to the next, but much while the time doubles.
fn is_steady(turns: &[RunResult]) -> bool {
    // At a fixed rate, only the CPU time and the latency can improve.
    let costs: [fn(&RunResult) -> Option<f64>; 3] = [
        |run| THROUGHPUT.value(run).map(f64::recip),
        |run| BROKER_CPU.value(run),
        |run| E2E_P50.value(run).or(PRODUCE_P50.value(run)).filter(|_| run.has_fixed_rate()),
    ];
    let (earlier, later) = turns.split_at(turns.len() / 2);
    let has_improved = |cost: fn(&RunResult) -> Option<f64>| {
        let [earlier, later] = [earlier, later].map(|turns| turns.iter().filter_map(cost).reduce(f64::min));
        earlier.zip(later).is_some_and(|(earlier, later)| earlier > later * IMPROVEMENT_MAX)
    };
    turns.len() >= WARM_UP_TURNS_MIN && !costs.into_iter().any(has_improved)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::{BrokerUsage, StreamSummary};

    const SCHEDULE: Schedule = Schedule { turns: 3, warm_up_max: Duration::from_mins(1) };

    fn run(megabytes_per_second: f64) -> RunResult {
        let bytes_per_second = megabytes_per_second * 1e6;
        let produce = StreamSummary { bytes_per_second, bytes: 1_000_000_000, ..StreamSummary::default() };
        RunResult { produce: Some(produce), ..RunResult::default() }
    }

    #[test]
    fn system_that_gains_little_in_each_turn_is_measured_only_when_it_is_warm() {
        let mut rate: f64 = 100.0;
        let mut order = Vec::new();
        let comparison = compare(&["cold", "warm"], SCHEDULE, |turn| {
            order.extend((!turn.is_warm_up).then_some(turn.system));
            rate = if turn.system == 0 { (rate * 1.03).min(200.0) } else { rate };
            Ok(run(if turn.system == 0 { rate } else { 400.0 }))
        });
        let json = serde_json::to_value(comparison.unwrap()).unwrap();
        assert_eq!(json["clusters"][1]["ratios"]["mb_per_second"]["median"], 2.0);
        assert_eq!(json["clusters"][1]["warm_up_turns"], WARM_UP_TURNS_MIN);
        assert_eq!(order, [0, 1, 1, 0, 0, 1]);
    }

    #[test]
    fn falling_cpu_time_at_a_constant_rate_is_not_steady() {
        let turns = |seconds: [f64; 4]| {
            let usage = |cpu_seconds| Some(BrokerUsage { cpu_seconds, ..BrokerUsage::default() });
            seconds.map(|seconds| RunResult { brokers: usage(seconds), ..run(10.0) })
        };
        assert!(!is_steady(&turns([9.0, 8.0, 7.0, 7.0])) && is_steady(&turns([9.0, 7.0, 7.0, 6.9])));
    }

    #[test]
    fn missing_warm_up_and_a_difference_within_the_noise_are_named() {
        let schedule = Schedule { warm_up_max: Duration::ZERO, ..SCHEDULE };
        let mut rates = [100.0, 110.0, 90.0, 105.0, 95.0, 120.0].into_iter();
        let text = compare(&["a", "b"], schedule, |_| Ok(run(rates.next().unwrap()))).unwrap().to_text();
        assert!(text.contains("1.10 (0.857–1.26)") && text.contains("The warm-up ended at its limit"), "{text}");
        assert!(text.contains("contains 1"), "{text}");
    }

    #[test]
    fn different_default_of_a_cluster_is_named() {
        let comparison = compare(&["a", "b"], SCHEDULE, |turn| {
            let settings = [("replication-factor".to_owned(), ["3", "1"][turn.system].to_owned())].into();
            Ok(RunResult { settings, ..run(1.0) })
        });
        assert!(comparison.unwrap().to_text().contains("b: Its replication-factor is 1, but"));
    }

    #[test]
    fn interrupted_turn_is_left_out() {
        let interrupted_in = |round| {
            compare(&["a", "b"], SCHEDULE, |turn| {
                let is_interrupted = turn == Turn { system: 1, is_warm_up: false, number: round };
                Ok(RunResult { early_end: is_interrupted.then_some(EarlyEnd::Interrupted), ..run(1.0) })
            })
        };
        assert!(interrupted_in(1).is_err());
        assert_eq!(interrupted_in(3).unwrap().runs().len(), 5);
    }
}
