//! Adds up the samples of a warm-up or a measurement, and converts them to the types of the result.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use crate::load::{Interval, StreamStats};
use crate::result::{IntervalSummary, Latency, StreamSummary};
use crate::units::per_second;

/// What happened during consecutive intervals.
#[derive(Clone)]
pub(super) struct Phase {
    pub(super) start: Instant,
    pub(super) elapsed: Duration,
    pub(super) produced: StreamStats,
    pub(super) consumed: StreamStats,
    /// The produced bytes per second of each interval.
    pub(super) produce_rates: Vec<f64>,
    pub(super) cpu: Duration,
    /// The time for which the busiest generator thread of each interval was busy.
    pub(super) busy_seconds: f64,
    /// The sum of [`Interval::cpu_wait`].
    pub(super) cpu_wait: Duration,
    /// The fraction of the time for which the CPUs of this host were not idle, or 0 if that is unknown.
    pub(super) host_utilization: f64,
}

impl Phase {
    pub(super) fn new(start: Instant) -> Self {
        Self {
            start,
            elapsed: Duration::ZERO,
            produced: StreamStats::default(),
            consumed: StreamStats::default(),
            produce_rates: Vec::new(),
            cpu: Duration::ZERO,
            busy_seconds: 0.0,
            cpu_wait: Duration::ZERO,
            host_utilization: 0.0,
        }
    }

    pub(super) fn add(&mut self, interval: &Interval) {
        self.elapsed += interval.elapsed;
        self.produced.add(&interval.produced);
        self.consumed.add(&interval.consumed);
        self.produce_rates.push(per_second(interval.produced.bytes, interval.elapsed));
        self.cpu += interval.cpu;
        self.cpu_wait += interval.cpu_wait;
        self.busy_seconds += interval.busiest_thread_utilization * interval.elapsed.as_secs_f64();
    }

    /// Adds the latencies of the records that were due in this phase, but were not complete at its end.
    pub(super) fn add_late_records(&mut self, drained: &Interval) {
        self.produced.add_latencies(&drained.produced);
        self.consumed.add_latencies(&drained.consumed);
    }

    pub(super) fn produced_per_second(&self) -> f64 {
        per_second(self.produced.bytes, self.elapsed)
    }

    /// Returns the produced bytes per second of the median interval, which a pause hardly changes, or the mean if that
    /// is higher. The median is too low if an interval has only one or two large requests.
    pub(super) fn undisturbed_produced_per_second(&self) -> f64 {
        let mut rates = self.produce_rates.clone();
        rates.sort_by(f64::total_cmp);
        rates.get(rates.len() / 2).copied().unwrap_or_default().max(self.produced_per_second())
    }

    pub(super) fn consumed_per_second(&self) -> f64 {
        per_second(self.consumed.bytes, self.elapsed)
    }
}

pub(super) fn stream_summary(stats: &StreamStats, elapsed: Duration) -> StreamSummary {
    StreamSummary {
        records: stats.records,
        bytes: stats.bytes,
        records_per_second: per_second(stats.records, elapsed),
        bytes_per_second: per_second(stats.bytes, elapsed),
        latency: (!stats.latency_us.is_empty()).then(|| latency(&stats.latency_us)),
    }
}

fn latency(histogram: &Histogram<u64>) -> Latency {
    let buckets = histogram.iter_recorded().map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()));
    Latency {
        mean_us: histogram.mean(),
        p50_us: histogram.value_at_quantile(0.5),
        p99_us: histogram.value_at_quantile(0.99),
        p999_us: histogram.value_at_quantile(0.999),
        max_us: histogram.max(),
        histogram: buckets.collect(),
    }
}

pub(super) fn interval_summary(stats: &StreamStats, elapsed: Duration) -> IntervalSummary {
    let quantile = |quantile| (!stats.latency_us.is_empty()).then(|| stats.latency_us.value_at_quantile(quantile));
    IntervalSummary {
        records_per_second: per_second(stats.records, elapsed),
        bytes_per_second: per_second(stats.bytes, elapsed),
        p50_us: quantile(0.5),
        p99_us: quantile(0.99),
        p999_us: quantile(0.999),
        max_us: quantile(1.0),
    }
}
