//! Explains when a measurement shows a limit of the benchmark's own settings or host, and not of the cluster.

use sakia_admin::format;

use super::phase::Phase;
use super::rate_search::SUSTAINED_FRACTION;
use crate::units::{format_latency, to_f64};
use crate::workload::{Acks, ProducerSpec, Workload};

/// The utilization from which a thread counts as saturated.
pub(crate) const SATURATED_UTILIZATION: f64 = 0.9;

/// The fraction of the time from which waiting for a CPU distorts a measurement.
const STARVED_FRACTION: f64 = 0.25;

/// Requests count as waiting in the cluster if their median latency is at least this multiple of the lowest latency.
const QUEUEING_FACTOR: f64 = 4.0;

/// Returns the warnings for a phase. `lowest_latency_us` is the lowest produce latency of the whole run.
pub(super) fn warnings(workload: &Workload, phase: &Phase, lowest_latency_us: Option<u64>) -> Vec<String> {
    let saturation = saturation(workload, phase);
    let Some(producer) = &workload.producer else { return saturation.into_iter().collect() };
    if phase.produced.records == 0 {
        return vec!["No record was acknowledged during the measurement.".to_owned()];
    }
    // Only a warm-up shows the latency of the idle cluster.
    let idle_latency_us = if workload.warmup.is_zero() { None } else { lowest_latency_us };
    let limit = saturation.or_else(|| full_window(producer, phase, idle_latency_us?));
    limit.into_iter().chain(missed_rate(producer, phase)).chain(consumer_lag(workload, phase)).collect()
}

/// Returns a warning if the load generator or its host lacked CPU time. The host comes first, because more threads do
/// not help on a saturated host.
pub(super) fn saturation(workload: &Workload, phase: &Phase) -> Option<String> {
    saturated_host(phase).or_else(|| saturated_thread(workload, phase))
}

/// An affinity mask or a CPU quota can starve the generator although the host has idle CPUs.
fn saturated_host(phase: &Phase) -> Option<String> {
    let waiting = phase.cpu_wait.div_duration_f64(phase.elapsed);
    (phase.host_utilization >= SATURATED_UTILIZATION || waiting >= STARVED_FRACTION).then(|| {
        format!(
            "This host is saturated, so the result may not be the cluster's limit: its CPUs were {:.0}% busy, and a \
             load generator thread waited for one {:.0}% of the time. Run the benchmark on a host of its own.",
            phase.host_utilization * 100.0,
            waiting * 100.0
        )
    })
}

fn saturated_thread(workload: &Workload, phase: &Phase) -> Option<String> {
    let utilization = phase.busy_seconds / phase.elapsed.as_secs_f64();
    (utilization >= SATURATED_UTILIZATION).then(|| {
        let clients = if workload.producer.is_some() { "--connections" } else { "--consumers" };
        format!(
            "The load generator is the bottleneck: one of its threads was busy {:.0}% of the time. Raise --threads \
             (now {}), with at least as many {clients}.",
            utilization * 100.0,
            workload.threads
        )
    })
}

/// By Little's law, the bytes in flight are the rate times the latency. Unthrottled producers always fill their window,
/// so the window is the limit only if the latency is that of an idle cluster, and not the result of queueing in it.
fn full_window(producer: &ProducerSpec, phase: &Phase, lowest_latency_us: u64) -> Option<String> {
    let latency_us = phase.produced.latency_us.mean();
    let bytes_in_flight = phase.produced_per_second() * latency_us / 1e6;
    let smallest_window = u64::try_from(producer.connections * producer.in_flight * producer.batch_bytes).ok()?;
    let is_full = producer.rate.is_none() && bytes_in_flight >= to_f64(smallest_window) / 2.0;
    let median_us = phase.produced.latency_us.value_at_quantile(0.5);
    let is_queueing = to_f64(median_us) >= to_f64(lowest_latency_us) * QUEUEING_FACTOR;
    (is_full && !is_queueing && producer.acks != Acks::None).then(|| {
        format!(
            "The requests in flight probably limit the rate: the producers wait for {} at a time, which takes {}, and \
             the cluster shows little queueing. Raise --connections, --in-flight or --batch-size.",
            format::bytes(bytes_in_flight),
            format_latency(latency_us)
        )
    })
}

fn missed_rate(producer: &ProducerSpec, phase: &Phase) -> Option<String> {
    let target = to_f64(producer.rate?);
    let achieved = phase.produced_per_second();
    // At a low rate, one record more or less in the measurement exceeds the tolerance.
    let record_bytes = to_f64(phase.produced.bytes) / to_f64(phase.produced.records);
    (achieved + record_bytes / phase.elapsed.as_secs_f64() < target * SUSTAINED_FRACTION).then(|| {
        format!(
            "The producers reached {} of the requested {}, so the latencies include a growing backlog. Lower \
             --rate, or raise --connections, --in-flight or --batch-size if the brokers are not busy.",
            format::byte_rate(achieved),
            format::byte_rate(target)
        )
    })
}

fn consumer_lag(workload: &Workload, phase: &Phase) -> Option<String> {
    let is_behind = to_f64(phase.consumed.records + 1) < to_f64(phase.produced.records) * SUSTAINED_FRACTION;
    (workload.consumer.as_ref().is_some_and(|consumer| !consumer.is_deferred) && is_behind).then(|| {
        format!(
            "The consumers fell behind: they read {} of the {} that were written.",
            format::byte_rate(phase.consumed_per_second()),
            format::byte_rate(phase.produced_per_second())
        )
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// Returns one second in which both producers and consumers handled `bytes` with a latency of 10 ms.
    fn phase(bytes: u64, utilization: f64) -> Phase {
        let mut phase = Phase::new(Instant::now());
        phase.elapsed = Duration::from_secs(1);
        phase.busy_seconds = utilization;
        phase.produced.records = bytes / 1000;
        phase.produced.bytes = bytes;
        phase.produced.latency_us.record(10_000).unwrap();
        phase.consumed = phase.produced.clone();
        phase
    }

    fn only_warning(workload: &Workload, phase: &Phase, lowest_latency_us: u64) -> String {
        let warnings = warnings(workload, phase, Some(lowest_latency_us));
        assert!(warnings.len() <= 1, "{warnings:?}");
        warnings.concat()
    }

    #[test]
    fn saturated_thread_is_reported() {
        assert!(only_warning(&Workload::consume(), &phase(1_000_000, 0.95), 0).contains("--threads"));
        assert_eq!(only_warning(&Workload::consume(), &phase(1_000_000, 0.8), 0), "");
    }

    #[test]
    fn saturated_host_is_reported_instead_of_a_saturated_thread() {
        let warning = |host_utilization, wait_ms| {
            let phase = Phase { host_utilization, cpu_wait: Duration::from_millis(wait_ms), ..phase(1_000_000, 0.95) };
            only_warning(&Workload::consume(), &phase, 0)
        };
        assert!(warning(0.97, 0).contains("CPUs were 97% busy"));
        assert!(warning(0.1, 300).contains("waited for one 30% of the time"));
        assert!(warning(0.8, 100).contains("--threads"));
    }

    #[test]
    fn full_window_is_reported_unless_requests_queue_in_the_cluster() {
        // Twenty batches of 128 KiB every 10 ms are 262 MB/s.
        let workload = Workload::produce();
        assert!(only_warning(&workload, &phase(262_000_000, 0.5), 8000).contains("--in-flight"));
        assert_eq!(only_warning(&workload, &phase(262_000_000, 0.5), 1000), "");
        assert_eq!(only_warning(&workload, &phase(26_000_000, 0.5), 8000), "");

        let mut with_outlier = phase(262_000_000, 0.5);
        [10_000, 500_000].into_iter().for_each(|latency| with_outlier.produced.latency_us.record(latency).unwrap());
        assert!(only_warning(&workload, &with_outlier, 8000).contains("--in-flight"));
    }

    #[test]
    fn missed_rate_and_consumer_lag_are_reported() {
        let workload = Workload::e2e();
        assert_eq!(only_warning(&workload, &phase(9_900_000, 0.1), 8000), "");
        assert!(only_warning(&workload, &phase(9_000_000, 0.1), 8000).contains("9 MB/s of the requested 10 MB/s"));
        let mut lagging = phase(10_000_000, 0.1);
        lagging.consumed.records /= 2;
        assert!(only_warning(&workload, &lagging, 8000).contains("fell behind"));
    }
}
