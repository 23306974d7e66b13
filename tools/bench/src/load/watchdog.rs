//! Detects, wakes and reports generator threads that stall.
//!
//! glommio 0.9 parks a thread that has runnable tasks if its preemption timer expires before the first of them runs.
//! The default timer makes this rare, and any other timer or I/O ends the park. The watchdog covers the remaining case,
//! and also reports threads that were starved of CPU, because their delay is part of the measured latency.

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use futures_lite::future;
use glommio::timer::sleep;

use super::context::LoadContext;
use super::lock;
use super::worker::WorkerState;
use crate::error::BenchError;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(25);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A stall of this length is reported as a warning.
const STALL_WARNING: Duration = Duration::from_millis(250);
/// A stall of this length ends the load.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Shows that an executor is running its tasks.
#[derive(Default)]
pub(super) struct Heartbeat {
    beats: AtomicU64,
    /// The longest delay of a beat since the last check. It reveals stalls that the watchdog thread has shared.
    longest_delay: Mutex<Duration>,
    /// Present while the heartbeat runs.
    waker: Mutex<Option<Waker>>,
}

impl Heartbeat {
    /// Beats until the future is dropped.
    pub(super) async fn run(&self) {
        let waker = future::poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        *lock(&self.waker) = Some(waker);
        loop {
            let due = Instant::now() + HEARTBEAT_INTERVAL;
            sleep(HEARTBEAT_INTERVAL).await;
            self.beat(due.elapsed());
        }
    }

    fn beat(&self, delay: Duration) {
        let mut longest_delay = lock(&self.longest_delay);
        *longest_delay = delay.max(*longest_delay);
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn stop(&self) {
        *lock(&self.waker) = None;
    }

    /// Unparks the executor. Returns `false` if the heartbeat is not running.
    fn wake(&self) -> bool {
        lock(&self.waker).as_ref().map(Waker::wake_by_ref).is_some()
    }
}

/// A thread that watches the heartbeats until this value is dropped.
pub(super) struct Watchdog {
    _stop: mpsc::Sender<()>,
}

impl Watchdog {
    pub(super) fn start(load: Arc<LoadContext>, threads: Vec<Arc<WorkerState>>) -> Result<Self, BenchError> {
        let (stop, stopped) = mpsc::channel();
        let watch = move || {
            let mut monitors: Vec<_> = threads.iter().map(|_| Monitor::new()).collect();
            let mut longest = STALL_WARNING;
            while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for (thread, monitor) in threads.iter().zip(&mut monitors) {
                    let stall = monitor.check(&thread.heartbeat);
                    if stall >= STALL_MAX {
                        load.control.fail(format!("a load generator thread has stalled for {} s", stall.as_secs()));
                    } else if stall > longest {
                        longest = stall;
                        let millis = stall.as_millis();
                        let warning = format!("a load generator thread stalled for {millis} ms, which adds to latency");
                        load.control.warn("stall", warning);
                    }
                }
            }
        };
        let spawned = thread::Builder::new().name("load-watchdog".to_owned()).spawn(watch);
        spawned.map_err(|error| BenchError::with_context("failed to start the watchdog thread", error))?;
        Ok(Self { _stop: stop })
    }
}

/// The last observed change of one heartbeat.
struct Monitor {
    beats: u64,
    changed_at: Instant,
}

impl Monitor {
    fn new() -> Self {
        Self { beats: 0, changed_at: Instant::now() }
    }

    /// Wakes the executor if it has missed its beats. Returns the length of a stall that continues or has just ended.
    fn check(&mut self, heartbeat: &Heartbeat) -> Duration {
        let beats = heartbeat.beats.load(Ordering::Relaxed);
        if beats != self.beats || !heartbeat.wake() {
            *self = Self { beats, changed_at: Instant::now() };
            return mem::take(&mut *lock(&heartbeat.longest_delay));
        }
        self.changed_at.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use super::*;

    struct WakeCounter(AtomicU64);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn only_a_running_heartbeat_that_misses_its_beats_is_woken_and_reported() {
        let wakes = Arc::new(WakeCounter(AtomicU64::new(0)));
        let heartbeat = Heartbeat { waker: Mutex::new(Some(Arc::clone(&wakes).into())), ..Heartbeat::default() };
        heartbeat.beat(Duration::ZERO);
        let mut monitor = Monitor::new();
        assert_eq!((monitor.check(&heartbeat), wakes.0.load(Ordering::Relaxed)), (Duration::ZERO, 0));
        thread::sleep(Duration::from_millis(2));
        assert!(monitor.check(&heartbeat) >= Duration::from_millis(2));
        heartbeat.stop();
        assert_eq!((monitor.check(&heartbeat), wakes.0.load(Ordering::Relaxed)), (Duration::ZERO, 1));
    }

    #[test]
    fn stall_that_ended_between_two_checks_is_reported_once() {
        let heartbeat = Heartbeat::default();
        let mut monitor = Monitor::new();
        heartbeat.beat(Duration::from_millis(700));
        heartbeat.beat(Duration::from_millis(1));
        assert_eq!(
            [monitor.check(&heartbeat), monitor.check(&heartbeat)],
            [Duration::from_millis(700), Duration::ZERO]
        );
    }
}
