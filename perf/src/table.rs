//! Formats the results of a `baseline` run as medians over all rounds and ratios to Apache Kafka. This module performs
//! no I/O.

use std::fmt::Write as _;

use crate::e2e::WINDOW_MS;
use crate::measurement::{Measurement, Target};
use crate::results::Sample;
use crate::system::System;
use crate::workload::Workload;

/// Renders the samples of one workload as a text table with one row per system.
pub(crate) fn render(title: &str, samples: &[Sample]) -> String {
    let is_paced = samples.iter().any(|sample| sample.consumed.is_some());
    let mut out = format!("\n{title}\n");
    let header = if is_paced {
        "                      ack p50    p99 ms   end-to-end p50    p99 ms     store PUT p99   ratios to Kafka: ack p99, e2e p50, e2e p99"
    } else {
        "                         MiB/s   p50 ms   p99 ms   CPU s leader  follower   MiB per CPU s   ratios to Kafka: MiB/s, p99, MiB per CPU s"
    };
    let _ = writeln!(out, "{header}");
    let kafka = SystemMedians::from_samples(samples, System::Kafka);
    for system in System::ALL {
        let Some(row) = SystemMedians::from_samples(samples, system) else { continue };
        let ratios = kafka.as_ref().map_or_else(|| "–".to_owned(), |kafka| row.ratios(kafka, is_paced));
        let line = if is_paced { row.format_latency() } else { row.format_throughput() };
        let _ = writeln!(out, "{:<20} {line}   {ratios}", system.title());
    }
    out
}

/// Returns how much the p99 acknowledgement latency with `remote.wal.ack=object` exceeds the object store's p99 PUT
/// latency.
///
/// Returns `None` unless the workload is an end-to-end workload with `acks=all` and has samples for that mode.
pub(crate) fn object_ack_overhead(workload: Workload, samples: &[Sample]) -> Option<Measurement> {
    let is_object_ack = |sample: &&Sample| sample.system == System::ObjectAck && sample.put_p99_ms > 0.0;
    let overheads = samples.iter().filter(is_object_ack).map(|sample| sample.acknowledged.p99_ms - sample.put_p99_ms);
    let overheads: Vec<f64> = overheads.collect();
    (matches!(workload, Workload::EndToEnd { acks: -1, .. }) && !overheads.is_empty()).then(|| Measurement {
        name: "object ack p99 overhead over store PUT",
        value: median(overheads),
        unit: "ms",
        target: Target::AtMost(WINDOW_MS + 3.0),
    })
}

/// The medians of one system over all rounds.
struct SystemMedians {
    mib_per_second: f64,
    ack_p50: f64,
    ack_p99: f64,
    consumed_p50: f64,
    consumed_p99: f64,
    leader_seconds: f64,
    follower_seconds: f64,
    mib_per_cpu_second: f64,
    put_p99: f64,
}

impl SystemMedians {
    fn from_samples(samples: &[Sample], system: System) -> Option<Self> {
        let own: Vec<&Sample> = samples.iter().filter(|sample| sample.system == system).collect();
        if own.is_empty() {
            return None;
        }
        let median_of = |value_of: &dyn Fn(&Sample) -> f64| median(own.iter().map(|sample| value_of(sample)).collect());
        let rate_in_mib = |sample: &Sample| {
            sample.records_per_second.unwrap_or_default() * f64::from(sample.record_bytes) / f64::from(1 << 20)
        };
        Some(Self {
            mib_per_second: median_of(&rate_in_mib),
            ack_p50: median_of(&|sample| sample.acknowledged.p50_ms),
            ack_p99: median_of(&|sample| sample.acknowledged.p99_ms),
            consumed_p50: median_of(&|sample| sample.consumed.map_or(0.0, |consumed| consumed.p50_ms)),
            consumed_p99: median_of(&|sample| sample.consumed.map_or(0.0, |consumed| consumed.p99_ms)),
            leader_seconds: median_of(&|sample| sample.broker_cpu_seconds().0),
            follower_seconds: median_of(&|sample| sample.broker_cpu_seconds().1),
            mib_per_cpu_second: median_of(&Sample::mib_per_cpu_second),
            put_p99: median_of(&|sample| sample.put_p99_ms),
        })
    }

    fn format_throughput(&self) -> String {
        format!(
            "{:>9.1} {:>8.1} {:>8.1} {:>14.2} {:>9.2} {:>15.1}",
            self.mib_per_second,
            self.ack_p50,
            self.ack_p99,
            self.leader_seconds,
            self.follower_seconds,
            self.mib_per_cpu_second
        )
    }

    fn format_latency(&self) -> String {
        let Self { ack_p50, ack_p99, consumed_p50, consumed_p99, put_p99, .. } = self;
        format!("{ack_p50:>8.2} {ack_p99:>9.2} {consumed_p50:>16.2} {consumed_p99:>9.2} {put_p99:>17.2}")
    }

    fn ratios(&self, kafka: &Self, is_paced: bool) -> String {
        let pairs = if is_paced {
            [
                (self.ack_p99, kafka.ack_p99),
                (self.consumed_p50, kafka.consumed_p50),
                (self.consumed_p99, kafka.consumed_p99),
            ]
        } else {
            [
                (self.mib_per_second, kafka.mib_per_second),
                (self.ack_p99, kafka.ack_p99),
                (self.mib_per_cpu_second, kafka.mib_per_cpu_second),
            ]
        };
        pairs.map(|(own, baseline)| format!("{:>6.2}", own / baseline)).join(" ")
    }
}

/// Returns the median. For an even number of values, that is the mean of the two middle values.
///
/// # Panics
/// Panics if `values` is empty.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let half = values.len() / 2;
    if values.len() % 2 == 1 { values[half] } else { f64::midpoint(values[half - 1], values[half]) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use serde_json::Value;

    use super::*;
    use crate::end_to_end::ReadAt;
    use crate::metrics::MetricTotals;
    use crate::results::Quantiles;
    use crate::usage::Usage;
    use crate::workload::WORKLOADS;

    fn sample(system: System, round: u32, seconds: f64) -> Sample {
        let used = |user_seconds: f64| Usage { user_seconds, ..Usage::default() };
        Sample {
            system,
            round,
            records: 1 << 10,
            record_bytes: 1 << 10,
            acknowledged: Quantiles { p50_ms: 1.0, p99_ms: seconds * 10.0, max_ms: 99.0 },
            consumed: None,
            records_per_second: Some(2048.0),
            catch_up: Duration::ZERO,
            leader: 2,
            usage: BTreeMap::from([
                ("broker 1".to_owned(), used(seconds / 4.0)),
                ("broker 2".to_owned(), used(seconds * 3.0 / 4.0)),
                ("bucket".to_owned(), used(77.0)),
            ]),
            metrics: MetricTotals::new(),
            put_p99_ms: 0.0,
        }
    }

    #[test]
    fn ratios_use_medians_and_count_only_broker_cpu() {
        let samples: Vec<Sample> = [(System::Kafka, 2.0), (System::Direct, 0.5)]
            .into_iter()
            .flat_map(|(system, seconds)| {
                [(1, 1.0), (2, 9.0), (3, 1.0)].map(|(round, factor)| sample(system, round, seconds * factor))
            })
            .collect();
        let text = render("load", &samples);
        let row = |title: &str| text.lines().find(|line| line.starts_with(title)).unwrap().to_owned();
        assert!(row("Sakia, direct").ends_with("  1.00   0.25   4.00"), "{text}");
        assert!(row("Apache Kafka").ends_with("  1.00   1.00   1.00"), "{text}");
        assert!(row("Apache Kafka").contains("1.50      0.50"), "{text}");
        let restored = samples.iter().map(|sample| Sample::from_json(&Value::Object(sample.to_json())).unwrap());
        assert_eq!(render("load", &restored.collect::<Vec<_>>()), text, "saved samples render the same table");
    }

    #[test]
    fn ack_overhead_uses_only_object_ack_samples() {
        let samples = [(System::ObjectAck, 3.0), (System::ObjectAck, 2.4), (System::RemoteWal, 9.0)]
            .map(|(system, seconds)| Sample { put_p99_ms: 12.0, ..sample(system, 1, seconds) });
        let overhead = |acks| object_ack_overhead(Workload::EndToEnd { acks, read_at: ReadAt::Leader }, &samples);
        assert!((overhead(-1).unwrap().value - 15.0).abs() < 1e-9);
        assert!(overhead(1).is_none() && object_ack_overhead(WORKLOADS[0], &samples).is_none());
    }

    #[test]
    fn median_of_even_count_is_midpoint() {
        assert!((median(vec![4.0, 1.0, 3.0, 2.0]) - 2.5).abs() < 1e-9);
    }
}
