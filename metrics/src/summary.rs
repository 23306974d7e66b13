//! Summaries that export sliding-window quantiles of a histogram family, like Kafka's request time metrics.
//!
//! Observations are recorded only in the histograms. [`Registry::tick`](crate::Registry::tick) periodically takes a
//! baseline snapshot of them, and a scrape reports the quantiles of the observations since the oldest baseline. Scrapes
//! reset nothing, so concurrent scrapers see the same values. Precise series maintain their own sliding window and need
//! no baselines.
//!
//! At most [`WINDOW_TICKS`] baselines are retained, each a full snapshot of the family.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::registry::{Description, Histograms, LabelValues, SeriesChunk};
use crate::series::{Histogram, HistogramState, SUB_BUCKETS, Snapshot, sub_bucket_bound};
use crate::window::SAMPLE_TICKS;

/// The length of the sliding window in ticks. With a tick every 30 seconds, the window covers five minutes.
pub const WINDOW_TICKS: usize = 2 * SAMPLE_TICKS;

/// The exported quantiles, each with its label value as Kafka's JMX exporter formats it.
pub(crate) const QUANTILES: [(&str, f64); 6] =
    [("0.50", 0.5), ("0.75", 0.75), ("0.95", 0.95), ("0.98", 0.98), ("0.99", 0.99), ("0.999", 0.999)];

/// The number of histograms processed per chunk. Each has about 200 counts and one output line per bucket.
pub(crate) const HISTOGRAMS_PER_CHUNK: usize = 50;

/// The number of precise histograms processed per chunk. Each has about 20 times as many counts as a regular one.
const PRECISE_PER_CHUNK: usize = 10;

/// A snapshot of a histogram together with its identity. The identity is needed because a retired series can be
/// recreated with the same labels and restart from zero.
type Baseline = (Weak<HistogramState>, Snapshot);

fn baseline(histogram: &Histogram) -> Baseline {
    (Arc::downgrade(&histogram.0), histogram.snapshot())
}

/// The all-time snapshot of a series and its sliding-window quantiles in the recorded unit. The quantiles are `None` if
/// the window is empty.
pub(crate) type Summary = (Snapshot, Option<[u64; QUANTILES.len()]>);

/// A summary family that is derived from a histogram family.
pub(crate) struct Summaries {
    pub(crate) description: Description,
    pub(crate) histograms: Histograms,
    baselines: Mutex<VecDeque<BTreeMap<LabelValues, Baseline>>>,
}

impl Summaries {
    pub(crate) fn new(description: Description, of: &Histograms) -> Self {
        Self { description, histograms: of.clone(), baselines: Mutex::default() }
    }

    /// Takes a new baseline of each histogram and drops the oldest if the window is full. Precise series advance their
    /// own window instead.
    pub(crate) fn tick(&self) {
        let tick = |histogram: &Histogram| match histogram.window() {
            Some(mut recent) => {
                recent.tick();
                None
            }
            None => Some(baseline(histogram)),
        };
        let mut now = BTreeMap::new();
        let mut last = None;
        loop {
            let (chunk, next) = self.histograms.0.read_chunk(last.as_ref(), HISTOGRAMS_PER_CHUNK, tick);
            now.extend(chunk.into_iter().filter_map(|(values, baseline)| Some((values, baseline?))));
            if next.is_none() {
                break;
            }
            last = next;
        }
        let mut baselines = self.baselines.lock().unwrap_or_else(PoisonError::into_inner);
        if baselines.len() == WINDOW_TICKS {
            baselines.pop_front();
        }
        baselines.push_back(now);
    }

    /// Computes the summaries for the next chunk of series after the key `after`.
    pub(crate) fn read_chunk(&self, after: Option<&LabelValues>) -> SeriesChunk<Summary> {
        if self.histograms.0.description.is_precise {
            self.read_precise_chunk(after)
        } else {
            self.read_bucketed_chunk(after)
        }
    }

    fn read_precise_chunk(&self, after: Option<&LabelValues>) -> SeriesChunk<Summary> {
        let copy = |histogram: &Histogram| (histogram.snapshot(), histogram.window().as_deref().cloned());
        let (chunk, last) = self.histograms.0.read_chunk(after, PRECISE_PER_CHUNK, copy);
        let levels = QUANTILES.map(|(_, level)| level);
        let summaries = chunk
            .into_iter()
            .map(|(values, (all, recent))| (values, (all, recent.and_then(|recent| recent.quantiles(levels)))));
        (summaries.collect(), last)
    }

    fn read_bucketed_chunk(&self, after: Option<&LabelValues>) -> SeriesChunk<Summary> {
        let baselines = self.baselines.lock().unwrap_or_else(PoisonError::into_inner);
        let (chunk, last) = self.histograms.0.read_chunk(after, HISTOGRAMS_PER_CHUNK, baseline);
        let summary = |(values, (cell, now)): (LabelValues, Baseline)| {
            let before = baselines.front().and_then(|oldest| oldest.get(&values));
            let recent: Vec<u64> = match before.filter(|(baseline_state, _)| baseline_state.ptr_eq(&cell)) {
                Some((_, before)) => {
                    now.cumulative.iter().zip(&before.cumulative).map(|(now, then)| now - then).collect()
                }
                None => now.cumulative.clone(),
            };
            let is_idle = recent.last() == Some(&0);
            let quantiles = (!is_idle)
                .then(|| QUANTILES.map(|(_, level)| quantile(&recent, self.histograms.0.description.bounds, level)));
            (values, (now, quantiles))
        };
        (chunk.into_iter().map(summary).collect(), last)
    }
}

/// Estimates the quantile `level` by linear interpolation within a sub-bucket. The result is capped at the highest
/// bound. The last element of `cumulative` must be the total count.
#[expect(clippy::cast_precision_loss, reason = "the result is an estimate")]
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the offset is within the sub-bucket")]
fn quantile(cumulative: &[u64], bounds: &[u64], level: f64) -> u64 {
    let rank = cumulative.last().map_or(0.0, |all| *all as f64 * level);
    let mut from = 0;
    let mut below = 0;
    for (part, count) in cumulative.iter().enumerate().take(bounds.len() * SUB_BUCKETS) {
        let end = sub_bucket_bound(bounds, part);
        if *count as f64 >= rank && *count > below {
            let offset = (end - from) as f64 * (rank - below as f64) / (*count as f64 - below as f64);
            return from + offset.round() as u64;
        }
        from = end;
        below = *count;
    }
    from
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Registry;
    use crate::series::Unit;

    fn recorded() -> (Registry, crate::Histogram) {
        let registry = Registry::new();
        let waits =
            registry.histograms(Description::new("wait_seconds", "Wait.").unit(Unit::Millionth).buckets(&[1000, 2000]));
        registry.summaries(Description::new("waitms", "Wait.").unit(Unit::Thousandth).summary_of("wait_seconds"));
        (registry, waits.with(&[]))
    }

    fn rendered(registry: &Registry) -> String {
        let mut out = String::new();
        registry.render(&mut out);
        out.split_once("# HELP waitms").unwrap().1.to_owned()
    }

    #[test]
    fn quantiles_cover_window_and_totals_cover_all_time() {
        let (registry, wait) = recorded();
        (0..100).for_each(|_| wait.record(1500));
        // The estimate is the midpoint of the sub-bucket that ends at 1500.
        assert!(rendered(&registry).contains("waitms{quantile=\"0.50\"} 1.438\n"), "{}", rendered(&registry));
        registry.tick();
        (0..10).for_each(|_| wait.record(500));
        let text = rendered(&registry);
        assert!(text.contains("waitms{quantile=\"0.50\"} 0.438\n"), "{text}");
        assert!(text.contains("waitms_count 110\n") && text.contains("waitms_sum 155\n"), "{text}");
        assert_eq!(rendered(&registry), text, "a scrape must not change any state");
    }

    #[test]
    fn empty_window_reports_nan() {
        let (registry, wait) = recorded();
        wait.record(1500);
        registry.tick();
        assert!(rendered(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
        wait.record(500);
        (0..WINDOW_TICKS).for_each(|_| registry.tick());
        assert!(rendered(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
    }

    #[test]
    fn histogram_can_be_exported_as_summary_only() {
        let registry = Registry::new();
        let phase = Description::new("phasems", "Phase.").labels(&["request"]).unit(Unit::Thousandth);
        registry.histograms(phase.quantiles(&[1000, 2000])).with(&["Fetch"]).record(1500);
        registry.histograms(phase.quantiles(&[1000, 2000])).with(&["Fetch"]).record(500);
        let mut output = String::new();
        registry.render(&mut output);
        assert!(output.contains("phasems_count{request=\"Fetch\"} 2\n") && !output.contains("_bucket"), "{output}");
    }

    #[test]
    fn estimated_quantiles_are_within_five_percent() {
        let registry = Registry::new();
        let description = Description::new("get_seconds", "Time.").unit(Unit::Millionth);
        let times = registry.histograms(description.buckets(crate::STORE_MICROS)).with(&[]);
        // Simulate object store latencies: most are between 60 and 160 ms, with a tail up to 600 ms.
        let all: Vec<u64> = (0..1000_u64).map(|n| 60_000 + n * 100 + n.saturating_sub(950) * 9_000).collect();
        all.iter().for_each(|micros| times.record(*micros));
        for (level, exact) in [(0.5, all[500]), (0.95, all[950]), (0.99, all[990])] {
            let estimate = quantile(&times.snapshot().cumulative, crate::STORE_MICROS, level);
            assert!(estimate.abs_diff(exact) * 20 < exact, "{level}: got {estimate}, expected {exact}");
        }
    }

    #[test]
    fn precise_quantiles_merge_threads_survive_retirement_and_expire() {
        let registry = Registry::new();
        let waits =
            registry.histograms(Description::new("wait", "Wait.").labels(&["client_id"]).precise().buckets(&[250]));
        registry.summaries(Description::new("waitms", "Wait.").summary_of("wait"));
        let record = |values: std::ops::Range<u64>| values.for_each(|value| waits.with(&["a"]).record(value));
        std::thread::scope(|threads| {
            threads.spawn(|| record(1..51));
            threads.spawn(|| record(51..100));
        });
        waits.with(&["a"]).record(u64::MAX);
        let has = |client: &str, quantile: &str, value: &str| {
            rendered(&registry).contains(&format!("waitms{{client_id=\"{client}\",quantile=\"{quantile}\"}} {value}\n"))
        };
        assert!(
            has("a", "0.50", "50") && has("a", "0.95", "95") && has("a", "0.999", "250"),
            "{}",
            rendered(&registry)
        );
        waits.retire(&["a"], waits.with(&["a"])).expect("the only handle");
        assert!(has(crate::OTHER, "0.99", "99"));
        (0..WINDOW_TICKS).for_each(|_| registry.tick());
        assert!(has(crate::OTHER, "0.99", "NaN"));
    }

    #[test]
    fn recreated_series_ignores_baseline_of_predecessor() {
        let registry = Registry::new();
        let waits = registry.histograms(Description::new("wait", "Wait.").labels(&["client_id"]).buckets(&[1000]));
        registry.summaries(Description::new("waits", "Wait.").summary_of("wait"));
        let first = waits.with(&["a"]);
        (0..9).for_each(|_| first.record(1));
        registry.tick();
        waits.retire(&["a"], first).expect("the only handle");
        waits.with(&["a"]).record(900);
        let mut output = String::new();
        registry.render(&mut output);
        assert!(output.contains("waits{client_id=\"a\",quantile=\"0.50\"} 938\n"), "{output}");
    }
}
