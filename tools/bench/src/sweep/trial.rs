//! Measures one combination before a deadline.
//!
//! The rate search runs on a thread of its own and reports each step. The calling thread watches the deadline, the
//! signals and the broker, so that neither a hung nor a crashed broker can hold up the sweep.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use sakia_admin::format;

use super::broker::{Bucket, ClusterSpec, LocalCluster};
use super::other_load::CpuReading;
use super::plan::Plan;
use super::result::Trial;
use super::threads::{BusyThread, BusyTimes, ProcessIds};
use crate::cli::summary;
use crate::error::BenchError;
use crate::local::Process;
use crate::result::{EarlyEnd, RateStep, RunResult};
use crate::runner::{self, Event, RunOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time before the deadline at which the search is asked to stop.
const STOP_MARGIN: Duration = Duration::from_secs(2);
/// How long a search may take to stop. The rest of [`STOP_MARGIN`] is for deleting the data.
const STOP_TIMEOUT: Duration = Duration::from_millis(1500);

enum SearchEvent {
    /// The unthrottled rate has been measured, with this as the busiest thread.
    Unthrottled(Option<BusyThread>),
    RateTried(RateStep, Option<BusyThread>),
    Ended(Result<Box<RunResult>, BenchError>),
}

/// Runs a trial and removes its processes and directories. A failure becomes part of the result. `show` is called
/// regularly with what the trial is doing.
pub(super) fn run(
    plan: &Plan,
    mut trial: Trial,
    bucket: &Bucket,
    deadline: Instant,
    interrupt: &AtomicBool,
    show: &mut dyn FnMut(&str),
) -> Trial {
    let cpus = plan.host.cpus.online();
    let before = CpuReading::take(&cpus);
    let is_due = || interrupt.load(Ordering::Relaxed) || Instant::now() + STOP_MARGIN >= deadline;
    trial.failure = measure(plan, bucket, &is_due, show, &mut trial).err().map(|error| error.to_string());
    trial.other_load = before.zip(CpuReading::take(&cpus)).map(|(before, after)| after.other_load_since(&before));
    trial
}

fn measure(
    plan: &Plan,
    bucket: &Bucket,
    is_due: &dyn Fn() -> bool,
    show: &mut dyn FnMut(&str),
    trial: &mut Trial,
) -> Result<(), BenchError> {
    let spec = ClusterSpec {
        brokers: plan.replicas,
        has_tls: plan.has_tls,
        properties: plan.properties.clone().into_iter().chain(trial.combination.properties()).collect(),
        bucket,
        log_dirs: &plan.log_dirs,
        broker_cpus: plan.broker_cpus(),
        generator_cpus: &plan.cpus.generator,
        config_variables: &plan.host.config_variables,
    };
    let mut local = LocalCluster::start(&spec, &mut || {
        show("starting the broker");
        thread::sleep(POLL_INTERVAL);
        if is_due() { Err(BenchError::new("the broker was not ready in time; raise --budget")) } else { Ok(()) }
    })?;

    let stop = Arc::new(AtomicBool::new(false));
    let options = RunOptions {
        bootstrap: local.bootstrap.clone(),
        workload: plan.workload.clone(),
        label: trial.combination.to_string(),
        find_max: Some(plan.p99_limit),
        metrics_urls: Vec::new(),
        interrupt: Arc::clone(&stop),
    };
    let ids = ProcessIds {
        brokers: local.brokers.iter().map(Process::id).collect(),
        bucket: local.bucket.as_ref().map(Process::id),
    };
    let (sender, events) = mpsc::channel();
    // If the search is abandoned, it ends through its own timeouts once the broker is gone.
    thread::spawn(move || search(&options, &ids, &sender));

    let mut status = "measuring the unthrottled rate".to_owned();
    let mut stopped_at = None;
    loop {
        show(&status);
        let event = events.recv_timeout(POLL_INTERVAL);
        if let Err(error) = local.check_running() {
            stop.store(true, Ordering::Relaxed);
            return Err(error);
        }
        match event {
            Ok(SearchEvent::Unthrottled(busiest)) => trial.busiest_thread = busiest,
            Ok(SearchEvent::RateTried(step, busiest)) => {
                status = summary::rate_step(&step);
                trial.add_step(step, busiest);
            }
            Ok(SearchEvent::Ended(result)) => return finish(trial, result, stopped_at.is_some()),
            Err(RecvTimeoutError::Disconnected) => return Err(BenchError::new("the load generator panicked")),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if is_due() {
            stop.store(true, Ordering::Relaxed);
            trial.early_end = Some(EarlyEnd::Interrupted);
            if stopped_at.get_or_insert_with(Instant::now).elapsed() >= STOP_TIMEOUT {
                return Ok(());
            }
        }
    }
}

fn search(options: &RunOptions, ids: &ProcessIds, events: &Sender<SearchEvent>) {
    // A send fails only if the search has been abandoned.
    let send = |event| drop(events.send(event));
    let mut warmed_up = BusyTimes::read(ids);
    let mut busiest = None;
    let result = runner::run_observed(options, &mut |event| match event {
        Event::Sampled(point) if point.is_warmup => warmed_up = BusyTimes::read(ids),
        Event::Sampled(_) => busiest = BusyTimes::read(ids).busiest_since(&warmed_up),
        Event::UnthrottledMeasured => send(SearchEvent::Unthrottled(busiest.take())),
        Event::RateTried(step) => send(SearchEvent::RateTried(step.clone(), busiest.take())),
        _ => {}
    });
    send(SearchEvent::Ended(result.map(Box::new)));
}

/// Adds what is known only at the end of the search. The run's figures are those of its highest steady rate.
fn finish(trial: &mut Trial, result: Result<Box<RunResult>, BenchError>, was_stopped: bool) -> Result<(), BenchError> {
    let run = match result {
        Ok(run) => run,
        // The rates that were steady before the deadline remain valid.
        Err(error) if was_stopped && trial.steady.is_some() => {
            trial.warnings.push(format!("The load failed while it was being stopped: {error}."));
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    if trial.steady.is_some() {
        trial.broker_cores = run.brokers.map(|usage| usage.cpu_seconds / run.duration_seconds);
    }
    if !run.errors.is_empty() {
        let names: Vec<String> = run.errors.into_keys().collect();
        trial.warnings.push(format!("The clients received {}.", format::list(&names)));
    }
    trial.early_end = run.early_end;
    // The run's own warnings refer to its summary, or to limits that the busiest thread already shows.
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::plan::tests::plan;
    use crate::sweep::result::tests::step;

    fn trial(is_steady: bool) -> Trial {
        let mut trial = Trial::new(plan(2, 2, "").combinations[0], 1);
        trial.add_step(step(50, is_steady), None);
        trial
    }

    #[test]
    fn error_at_the_deadline_keeps_a_steady_rate() {
        let survives = |is_steady, was_stopped| {
            finish(&mut trial(is_steady), Err(BenchError::new("timed out")), was_stopped).is_ok()
        };
        assert_eq!([survives(true, true), survives(true, false), survives(false, true)], [true, false, false]);
    }

    #[test]
    fn rate_of_a_search_that_ended_early_is_a_lower_bound() {
        for (early_end, outcome) in [(None, "50 MB/s"), (Some(EarlyEnd::ByteLimit), "≥ 50 MB/s")] {
            let mut trial = trial(true);
            finish(&mut trial, Ok(Box::new(RunResult { early_end, ..RunResult::default() })), false).unwrap();
            assert_eq!(trial.outcome(), outcome);
        }
    }
}
