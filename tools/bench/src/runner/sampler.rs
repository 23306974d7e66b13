//! Samples a running load once per second, and notices when the run has to end early.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::broker_usage::UsageMonitor;
use super::phase::{Phase, interval_summary};
use super::{Event, Observer};
use crate::cpu_time::HostTimes;
use crate::error::BenchError;
use crate::load::{Interval, Load};
use crate::result::{EarlyEnd, SeriesPoint};
use crate::workload::Workload;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How often the end of the run is checked for. This limits the precision of the duration of a catch-up read.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What is recorded over the whole run, including warm-ups.
pub(super) struct Timeline {
    pub(super) start: Instant,
    /// The time from the start of the load to the latest sample.
    elapsed: Duration,
    pub(super) series: Vec<SeriesPoint>,
    pub(super) errors: BTreeMap<String, u64>,
    /// The lowest produce latency, which approximates that of a request that did not wait in the cluster.
    pub(super) lowest_latency_us: Option<u64>,
    pub(super) early_end: Option<EarlyEnd>,
}

impl Timeline {
    pub(super) fn new(start: Instant) -> Self {
        Self {
            start,
            elapsed: Duration::ZERO,
            series: Vec::new(),
            errors: BTreeMap::new(),
            lowest_latency_us: None,
            early_end: None,
        }
    }
}

/// Drives a load through its phases.
pub(super) struct Sampler<'a> {
    pub(super) load: Load,
    pub(super) workload: &'a Workload,
    pub(super) monitor: Option<&'a UsageMonitor>,
    pub(super) interrupt: &'a AtomicBool,
    pub(super) observer: Observer<'a>,
    /// The number of bytes that the producers may still write.
    pub(super) remaining_bytes: u64,
    pub(super) timeline: Timeline,
}

impl Sampler<'_> {
    /// Runs the warm-up and returns the measurement that follows it, or the warm-up if the run ends during it. The
    /// producers are idle afterwards.
    pub(super) fn measure(&mut self) -> Result<Measured, BenchError> {
        let mut phase = self.run_phase(self.workload.warmup, true)?;
        let is_warmup = self.timeline.early_end.is_some();
        if !is_warmup {
            phase = self.run_phase(self.workload.duration, false)?;
        }
        if self.timeline.early_end.is_some() {
            (self.observer)(Event::Stopping);
        }
        let drained = self.load.drain()?;
        self.add_to_totals(&drained);
        phase.add_late_records(&drained);
        Ok(Measured { phase, is_warmup, has_timed_out: drained.has_timed_out })
    }

    fn run_phase(&mut self, length: Duration, is_warmup: bool) -> Result<Phase, BenchError> {
        let mut phase = Phase::new(self.timeline.start + self.timeline.elapsed);
        let host = HostTimes::read();
        let mut due = Instant::now();
        let end = due + length;
        while due < end && self.timeline.early_end.is_none() {
            // A remainder of less than half an interval is added to the last one, because its rates would be noisy.
            let next = due.max(Instant::now() - SAMPLE_INTERVAL / 2) + SAMPLE_INTERVAL;
            due = if next + SAMPLE_INTERVAL / 2 > end { end } else { next };
            self.wait_until(due);
            let interval = self.load.sample()?;
            self.monitor.inspect(|monitor| monitor.scrape());
            self.record(&interval, is_warmup);
            phase.add(&interval);
        }
        phase.host_utilization = HostTimes::read().utilization_since(host);
        Ok(phase)
    }

    fn wait_until(&mut self, due: Instant) {
        while self.timeline.early_end.is_none() {
            let Some(remaining) = due.checked_duration_since(Instant::now()) else { return };
            thread::sleep(remaining.min(POLL_INTERVAL));
            if self.interrupt.load(Ordering::Relaxed) {
                self.timeline.early_end = Some(EarlyEnd::Interrupted);
            } else if self.load.is_finished() {
                self.timeline.early_end = Some(EarlyEnd::CaughtUp);
            }
        }
    }

    fn add_to_totals(&mut self, interval: &Interval) {
        self.timeline.elapsed += interval.elapsed;
        for (name, count) in &interval.errors {
            *self.timeline.errors.entry(name.clone()).or_default() += count;
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(interval.produced.bytes);
    }

    fn record(&mut self, interval: &Interval, is_warmup: bool) {
        self.add_to_totals(interval);
        let Interval { elapsed, produced, consumed, .. } = interval;
        let timeline = &mut self.timeline;
        let lowest = (!produced.latency_us.is_empty()).then(|| produced.latency_us.min());
        timeline.lowest_latency_us = timeline.lowest_latency_us.into_iter().chain(lowest).min();
        if self.remaining_bytes == 0 && produced.bytes > 0 {
            timeline.early_end.get_or_insert(EarlyEnd::ByteLimit);
        }
        let point = SeriesPoint {
            seconds: timeline.elapsed.as_secs_f64(),
            is_warmup,
            produce: self.workload.producer.as_ref().map(|_| interval_summary(produced, *elapsed)),
            consume: self.workload.consumer.as_ref().map(|_| interval_summary(consumed, *elapsed)),
            generator_cores: if elapsed.is_zero() { 0.0 } else { interval.cpu.div_duration_f64(*elapsed) },
            broker_cores: None,
        };
        (self.observer)(Event::Sampled(&point));
        timeline.series.push(point);
    }
}

/// The phase that a result summarizes.
pub(super) struct Measured {
    pub(super) phase: Phase,
    /// Whether the run ended before the measurement began.
    pub(super) is_warmup: bool,
    /// Whether records were still in flight when the wait for them ended.
    pub(super) has_timed_out: bool,
}
