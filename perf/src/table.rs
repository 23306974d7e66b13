//! Formats the results of a `baseline` run as medians over all rounds and ratios to Apache Kafka. This module performs
//! no I/O.

use std::fmt::Write as _;

use crate::figures::{Figure, Target};
use crate::load::Load;
use crate::results::Sample;
use crate::side::Side;
use crate::through_bucket::WINDOW_MS;

/// Renders the samples of one workload as a text table with one row per system.
pub(crate) fn of(title: &str, samples: &[Sample]) -> String {
    let paced = samples.iter().any(|sample| sample.consumed.is_some());
    let mut out = format!("\n{title}\n");
    let head = if paced {
        "                      ack p50    p99 ms   end-to-end p50    p99 ms     store PUT p99   ratios to Kafka: ack p99, e2e p50, e2e p99"
    } else {
        "                         MiB/s   p50 ms   p99 ms   CPU s leader  follower   MiB per CPU s   ratios to Kafka: MiB/s, p99, MiB per CPU s"
    };
    let _ = writeln!(out, "{head}");
    let kafka = Row::of(samples, Side::Kafka);
    for side in Side::ALL {
        let Some(row) = Row::of(samples, side) else { continue };
        let ratios = kafka.as_ref().map_or_else(|| "–".to_owned(), |kafka| row.ratios(kafka, paced));
        let line = if paced { row.paced() } else { row.loaded() };
        let _ = writeln!(out, "{:<20} {line}   {ratios}", side.title());
    }
    out
}

/// Returns how much the p99 acknowledgement latency with `remote.wal.ack=object` exceeds the object store's p99 PUT
/// latency.
///
/// Returns `None` unless the workload is an end-to-end workload with `acks=all` and has samples for that mode.
pub(crate) fn into_bucket(load: Load, samples: &[Sample]) -> Option<Figure> {
    let is_confirmed = |sample: &&Sample| sample.side == Side::Confirmed && sample.put_p99_ms > 0.0;
    let above = samples.iter().filter(is_confirmed).map(|sample| sample.acknowledged.p99_ms - sample.put_p99_ms);
    let above: Vec<f64> = above.collect();
    (matches!(load, Load::EndToEnd { acks: -1, .. }) && !above.is_empty()).then(|| Figure {
        name: "object ack p99 overhead over store PUT",
        value: median(above),
        unit: "ms",
        target: Target::AtMost(WINDOW_MS + 3.0),
    })
}

/// The medians of one system over all rounds.
struct Row {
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

impl Row {
    fn of(samples: &[Sample], side: Side) -> Option<Self> {
        let mine: Vec<&Sample> = samples.iter().filter(|sample| sample.side == side).collect();
        if mine.is_empty() {
            return None;
        }
        let middle = |figure: &dyn Fn(&Sample) -> f64| median(mine.iter().map(|sample| figure(sample)).collect());
        let rate_in_mib = |sample: &Sample| {
            sample.records_per_second.unwrap_or_default() * f64::from(sample.record_bytes) / f64::from(1 << 20)
        };
        Some(Self {
            mib_per_second: middle(&rate_in_mib),
            ack_p50: middle(&|sample| sample.acknowledged.p50_ms),
            ack_p99: middle(&|sample| sample.acknowledged.p99_ms),
            consumed_p50: middle(&|sample| sample.consumed.map_or(0.0, |consumed| consumed.p50_ms)),
            consumed_p99: middle(&|sample| sample.consumed.map_or(0.0, |consumed| consumed.p99_ms)),
            leader_seconds: middle(&|sample| sample.broker_seconds().0),
            follower_seconds: middle(&|sample| sample.broker_seconds().1),
            mib_per_cpu_second: middle(&Sample::mib_per_cpu_second),
            put_p99: middle(&|sample| sample.put_p99_ms),
        })
    }

    fn loaded(&self) -> String {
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

    fn paced(&self) -> String {
        let Self { ack_p50, ack_p99, consumed_p50, consumed_p99, put_p99, .. } = self;
        format!("{ack_p50:>8.2} {ack_p99:>9.2} {consumed_p50:>16.2} {consumed_p99:>9.2} {put_p99:>17.2}")
    }

    fn ratios(&self, kafka: &Self, paced: bool) -> String {
        let pairs = if paced {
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
        pairs.map(|(mine, theirs)| format!("{:>6.2}", mine / theirs)).join(" ")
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
    use crate::counts::Counts;
    use crate::end_to_end::ReadAt;
    use crate::load::LOADS;
    use crate::results::Quantiles;
    use crate::usage::Usage;

    fn sample(side: Side, round: u32, seconds: f64) -> Sample {
        let used = |user_seconds: f64| Usage { user_seconds, ..Usage::default() };
        Sample {
            side,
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
            counts: Counts::new(),
            put_p99_ms: 0.0,
        }
    }

    #[test]
    fn ratios_use_medians_and_count_only_broker_cpu() {
        let samples: Vec<Sample> = [(Side::Kafka, 2.0), (Side::Bytes, 0.5)]
            .into_iter()
            .flat_map(|(side, seconds)| {
                [(1, 1.0), (2, 9.0), (3, 1.0)].map(|(round, by)| sample(side, round, seconds * by))
            })
            .collect();
        let text = of("load", &samples);
        let row = |title: &str| text.lines().find(|line| line.starts_with(title)).unwrap().to_owned();
        assert!(row("Sakia, direct").ends_with("  1.00   0.25   4.00"), "{text}");
        assert!(row("Apache Kafka").ends_with("  1.00   1.00   1.00"), "{text}");
        assert!(row("Apache Kafka").contains("1.50      0.50"), "{text}");
        let kept = samples.iter().map(|sample| Sample::from_json(&Value::Object(sample.to_json())).unwrap());
        assert_eq!(of("load", &kept.collect::<Vec<_>>()), text, "saved samples render the same table");
    }

    #[test]
    fn ack_overhead_uses_only_object_ack_samples() {
        let samples = [(Side::Confirmed, 3.0), (Side::Confirmed, 2.4), (Side::Objects, 9.0)]
            .map(|(side, seconds)| Sample { put_p99_ms: 12.0, ..sample(side, 1, seconds) });
        let judged = |acks| into_bucket(Load::EndToEnd { acks, read_at: ReadAt::Leader }, &samples);
        assert!((judged(-1).unwrap().value - 15.0).abs() < 1e-9);
        assert!(judged(1).is_none() && into_bucket(LOADS[0], &samples).is_none());
    }

    #[test]
    fn median_of_even_count_is_midpoint() {
        assert!((median(vec![4.0, 1.0, 3.0, 2.0]) - 2.5).abs() < 1e-9);
    }
}
