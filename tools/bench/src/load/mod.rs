//! The load generator: producers and consumers on one glommio executor per thread.
//!
//! [`Load`] runs on the caller's thread. It steers the generator threads through a shared `LoadContext` and collects
//! their statistics. `docs/design/benchmark.md` explains pacing, latency and verification.
//!
//! - `produce` and `consume` contain the clients. Their decisions are in modules that perform no I/O.
//! - `verify` compares the consumed records with the acknowledged ones.
//! - `cluster` knows the partitions and follows their leaders, and `pause` records when they were unavailable.
//! - `worker` runs one thread, and `watchdog` detects a thread that stalls.
//! - `connection`, `clock`, `send_times` and `stats` serve producers and consumers alike.

mod clock;
mod cluster;
mod connection;
mod consume;
mod context;
mod pause;
mod produce;
mod send_times;
mod socket;
mod stats;
mod verify;
mod watchdog;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sakia_client::Bootstrap;

use self::context::{LoadContext, Pace, Phase};
pub use self::produce::mean_record_bytes;
use self::stats::BatchLatency;
pub use self::stats::StreamStats;
use self::verify::Verifier;
use self::watchdog::Watchdog;
use self::worker::WorkerState;
pub use self::worker::check_io_uring;
use crate::cpu_time::ThreadTimes;
use crate::error::BenchError;
use crate::result::{Pause, Verification};
use crate::workload::Workload;

/// How long the clients may take to connect. A consumer group first has to rebalance.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(45);
/// How long [`Load::drain`] waits for records to be acknowledged and consumed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`Load::stop`] waits for consumers that are still reading the records to verify.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long consumers must receive nothing before the outstanding records count as lost.
const VERIFY_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the threads may take to exit, or to report a drain that has timed out.
const THREAD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What happened between two calls of [`Load::sample`].
#[derive(Clone, Debug, Default)]
pub struct Interval {
    pub elapsed: Duration,
    /// The acknowledged records. With `acks=0`, a record counts once it has been written to the socket.
    pub produced: StreamStats,
    /// The consumed records. Only those that this load produced have a latency.
    pub consumed: StreamStats,
    /// The CPU time of all generator threads.
    pub cpu: Duration,
    /// The CPU time of the busiest generator thread as a fraction of `elapsed`.
    pub busiest_thread_utilization: f64,
    /// The longest total time for which one generator thread was ready to run, but had no CPU.
    pub cpu_wait: Duration,
    /// The number of errors by Kafka's name for them. A failed connection counts as `NETWORK_EXCEPTION`.
    pub errors: BTreeMap<String, u64>,
    /// Whether [`Load::drain`] has given up on records that had been sent.
    pub has_timed_out: bool,
}

/// What is known only when a load has ended.
#[derive(Clone, Debug, Default)]
pub struct LoadOutcome {
    /// The bytes that were acknowledged after the last call of [`Load::sample`] or [`Load::drain`].
    pub drained_bytes: u64,
    pub pauses: Vec<Pause>,
    pub verification: Option<Verification>,
    pub warnings: Vec<String>,
}

/// A running load. Dropping it stops the load without waiting for acknowledgements.
pub struct Load {
    context: Arc<LoadContext>,
    threads: Vec<GeneratorThread>,
    /// Runs until the load is dropped, because a thread can also stall while it exits.
    _watchdog: Watchdog,
    started_at: Duration,
    sampled_at: Duration,
}

struct GeneratorThread {
    handle: JoinHandle<()>,
    state: Arc<WorkerState>,
    sampled: ThreadTimes,
}

impl Load {
    /// Connects all clients and then starts the load on `topics`, which must exist. The `warmup`, `duration` and
    /// `topics` of the workload are the caller's concern.
    ///
    /// # Errors
    /// [`BenchError::Invalid`] if the workload cannot be generated or io_uring is unavailable. Other errors mean that
    /// the cluster is unavailable.
    pub fn start(bootstrap: &Bootstrap, topics: &[String], workload: &Workload) -> Result<Self, BenchError> {
        Self::start_with_limit(bootstrap, topics, workload, u64::MAX)
    }

    /// Starts like [`Self::start`], but each producer stops with the batch that completes its share of `bytes`.
    pub(crate) fn start_with_limit(
        bootstrap: &Bootstrap,
        topics: &[String],
        workload: &Workload,
        bytes: u64,
    ) -> Result<Self, BenchError> {
        check_io_uring()?;
        let context = Arc::new(LoadContext::prepare(bootstrap, topics, workload, bytes)?);
        let thread_count = workload.threads.clamp(1, context.client_count().max(1));
        let states: Vec<_> = (0..thread_count).map(|index| Arc::new(WorkerState::new(index, thread_count))).collect();
        let mut load = Self {
            _watchdog: Watchdog::start(Arc::clone(&context), states.clone())?,
            context,
            threads: Vec::new(),
            started_at: Duration::ZERO,
            sampled_at: Duration::ZERO,
        };
        for state in states {
            let handle = worker::spawn(Arc::clone(&load.context), Arc::clone(&state))?;
            load.threads.push(GeneratorThread { handle, state, sampled: ThreadTimes::default() });
        }
        let is_ready =
            load.wait_until(CONNECT_TIMEOUT, || load.context.control.ready() == load.context.client_count())?;
        let errors = load.sample()?.errors;
        if !is_ready {
            let errors: String = errors.keys().map(|name| format!("; received {name}")).collect();
            let seconds = CONNECT_TIMEOUT.as_secs();
            return Err(BenchError::new(format!("the clients were not ready within {seconds} s{errors}")));
        }
        load.started_at = load.sampled_at;
        load.context.control.enter(Phase::Running);
        Ok(load)
    }

    /// Sets the total rate in bytes per second, and discards the backlog of the previous rate. `None` sends as fast as
    /// the cluster accepts.
    pub fn set_rate(&mut self, rate: Option<u64>) {
        self.context.control.set_pace(Pace::Sending(rate));
    }

    /// Stops producing until the next call of [`Self::set_rate`], and waits until the batches in flight have been
    /// acknowledged and consumed. Returns what happened since the last sample.
    ///
    /// The latencies include every record that was due. For one that was not sent, or did not arrive in time, they have
    /// the time for which it has waited so far.
    ///
    /// # Errors
    /// The error that has ended the load.
    pub fn drain(&mut self) -> Result<Interval, BenchError> {
        let context = Arc::clone(&self.context);
        let started = Instant::now();
        context.control.set_pace(Pace::Draining);
        self.wait_until(DRAIN_TIMEOUT + THREAD_TIMEOUT, || context.control.drained() >= context.producer_count())?;
        let unread = || if context.measures_end_to_end() { context.progress.unread_records() } else { 0 };
        self.wait_until(DRAIN_TIMEOUT.saturating_sub(started.elapsed()), || unread() == 0)?;

        let unread = unread();
        let mut interval = self.sample()?;
        if unread > 0 {
            interval.has_timed_out = true;
            let waited = started.elapsed();
            interval.consumed.record_latency(unread, BatchLatency { first: waited, last: waited });
        }
        Ok(interval)
    }

    /// Returns what happened since the previous call or the start.
    ///
    /// # Errors
    /// Returns the error that has ended the load, if there is one.
    pub fn sample(&mut self) -> Result<Interval, BenchError> {
        self.context.control.check()?;
        let now = self.context.clock.now();
        let mut interval = Interval { elapsed: now - self.sampled_at, ..Interval::default() };
        self.sampled_at = now;
        let mut busiest = Duration::ZERO;
        for thread in &mut self.threads {
            let stats = std::mem::take(&mut *thread.state.stats());
            interval.produced.add(&stats.produced);
            interval.consumed.add(&stats.consumed);
            interval.has_timed_out |= stats.has_timed_out;
            for (code, count) in stats.errors {
                *interval.errors.entry(code.name().to_owned()).or_default() += count;
            }
            let times = thread.state.times();
            let cpu = times.running.saturating_sub(thread.sampled.running);
            let wait = times.waiting.saturating_sub(thread.sampled.waiting);
            thread.sampled.running += cpu;
            thread.sampled.waiting += wait;
            interval.cpu_wait = interval.cpu_wait.max(wait);
            interval.cpu += cpu;
            busiest = busiest.max(cpu);
        }
        if !interval.elapsed.is_zero() {
            interval.busiest_thread_utilization = busiest.div_duration_f64(interval.elapsed).min(1.0);
        }
        Ok(interval)
    }

    /// Returns whether a client has exceeded a quota since the load started.
    pub(crate) fn was_throttled(&self) -> bool {
        self.context.control.was_throttled()
    }

    /// Returns `true` if the load only consumes from the earliest offsets, and has read everything that the topics
    /// contained when it started.
    pub fn is_finished(&self) -> bool {
        self.context.is_catch_up() && self.context.progress.has_caught_up()
    }

    /// Stops producing, waits for the batches in flight, and completes the verification. Every wait has a time limit.
    ///
    /// # Errors
    /// Returns the error that has ended the load, whether it occurred before or during the shutdown.
    pub fn stop(mut self) -> Result<LoadOutcome, BenchError> {
        let context = Arc::clone(&self.context);
        let control = &context.control;
        let drained_bytes = if control.is_draining() { 0 } else { self.drain()?.produced.bytes };
        control.enter(Phase::Finishing);
        let is_complete = match &context.verifier {
            Some(verifier) if context.producers.is_some() => self.wait_for_consumers(verifier)?,
            _ => true,
        };
        self.stop_threads();
        control.check()?;
        Ok(LoadOutcome {
            drained_bytes,
            pauses: lock(&context.pauses).report(self.started_at, context.clock.now()),
            verification: context.verifier.as_ref().map(|verifier| verifier.report(&context.partitions, is_complete)),
            warnings: control.warnings(),
        })
    }

    /// Waits until the consumers have read all that they are going to read. Returns `false` if they are still behind
    /// and making progress at the time limit.
    fn wait_for_consumers(&self, verifier: &Verifier) -> Result<bool, BenchError> {
        let progress = &self.context.progress;
        let mut offsets = progress.offset_sum();
        let mut advanced_at = Instant::now();
        let is_complete = self.wait_until(VERIFY_TIMEOUT, || {
            let current = progress.offset_sum();
            if current != offsets {
                offsets = current;
                advanced_at = Instant::now();
            }
            let is_read = |partition| {
                let position = *progress.position(partition);
                position.next_offset >= position.high_watermark
                    && verifier.ledger(partition).is_read_at(position.next_offset)
            };
            advanced_at.elapsed() >= VERIFY_IDLE_TIMEOUT || (0..self.context.partitions.count()).all(is_read)
        })?;
        if !is_complete {
            let seconds = VERIFY_TIMEOUT.as_secs();
            let warning = format!(
                "the last records were not verified, because the consumers were still behind {seconds} s after the \
                 load ended; lower the rate or add consumers"
            );
            self.context.control.warn("verify", warning);
        }
        Ok(is_complete)
    }

    /// Returns whether `condition` became true within `timeout`, or the error that ended the load.
    fn wait_until(&self, timeout: Duration, mut condition: impl FnMut() -> bool) -> Result<bool, BenchError> {
        let started = Instant::now();
        while started.elapsed() < timeout {
            self.context.control.check()?;
            if condition() {
                return Ok(true);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(false)
    }

    fn stop_threads(&mut self) {
        self.context.control.enter(Phase::Stopping);
        let started = Instant::now();
        for thread in self.threads.drain(..) {
            while !thread.handle.is_finished() && started.elapsed() < THREAD_TIMEOUT {
                thread::sleep(POLL_INTERVAL);
            }
            if !thread.handle.is_finished() {
                self.context.control.warn("exit", "a load generator thread did not exit".to_owned());
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

/// Locks a mutex even if it is poisoned. A thread that panics ends the load with an error of its own.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
