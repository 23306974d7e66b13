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

use crate::recent::SAMPLE_TURNS;
use crate::registry::{Description, Histograms, Portion, Values};
use crate::series::{Cell, Histogram, PARTS, Snapshot, end_of};

/// The length of the sliding window in ticks. With a tick every 30 seconds, the window covers five minutes.
pub const TURNS_KEPT: usize = 2 * SAMPLE_TURNS;

/// The exported quantiles, each with its label value as Kafka's JMX exporter formats it.
pub(crate) const QUANTILES: [(&str, f64); 6] =
    [("0.50", 0.5), ("0.75", 0.75), ("0.95", 0.95), ("0.98", 0.98), ("0.99", 0.99), ("0.999", 0.999)];

/// The number of histograms processed per chunk. Each has about 200 counts and one output line per bucket.
pub(crate) const HISTOGRAMS_AT_ONCE: usize = 50;

/// The number of precise histograms processed per chunk. Each has about 20 times as many counts as a regular one.
const PRECISE_AT_ONCE: usize = 10;

/// A snapshot of a histogram together with its identity. The identity is needed because a retired series can be
/// recreated with the same labels and restart from zero.
type Note = (Weak<Cell>, Snapshot);

fn note(histogram: &Histogram) -> Note {
    (Arc::downgrade(&histogram.0), histogram.snapshot())
}

/// The all-time snapshot of a series and its sliding-window quantiles in the recorded unit. The quantiles are `None` if
/// the window is empty.
pub(crate) type Summary = (Snapshot, Option<[u64; QUANTILES.len()]>);

/// A summary family that is derived from a histogram family.
pub(crate) struct Summaries {
    pub(crate) description: Description,
    pub(crate) of: Histograms,
    notes: Mutex<VecDeque<BTreeMap<Values, Note>>>,
}

impl Summaries {
    pub(crate) fn new(description: Description, of: &Histograms) -> Self {
        Self { description, of: of.clone(), notes: Mutex::default() }
    }

    /// Takes a new baseline of each histogram and drops the oldest if the window is full. Precise series advance their
    /// own window instead.
    pub(crate) fn turn(&self) {
        let turn = |histogram: &Histogram| match histogram.recent() {
            Some(mut recent) => {
                recent.turn();
                None
            }
            None => Some(note(histogram)),
        };
        let (mut now, mut last) = (BTreeMap::new(), None);
        loop {
            let (portion, next) = self.of.0.portion(last.as_ref(), HISTOGRAMS_AT_ONCE, turn);
            now.extend(portion.into_iter().filter_map(|(values, note)| Some((values, note?))));
            if next.is_none() {
                break;
            }
            last = next;
        }
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        if notes.len() == TURNS_KEPT {
            notes.pop_front();
        }
        notes.push_back(now);
    }

    /// Computes the summaries for the next chunk of series after the key `after`.
    pub(crate) fn portion(&self, after: Option<&Values>) -> Portion<Summary> {
        if self.of.0.description.is_precise { self.of_samples(after) } else { self.of_buckets(after) }
    }

    fn of_samples(&self, after: Option<&Values>) -> Portion<Summary> {
        let copy = |histogram: &Histogram| (histogram.snapshot(), histogram.recent().as_deref().cloned());
        let (portion, last) = self.of.0.portion(after, PRECISE_AT_ONCE, copy);
        let shares = QUANTILES.map(|(_, share)| share);
        let summaries = portion
            .into_iter()
            .map(|(values, (all, recent))| (values, (all, recent.and_then(|recent| recent.quantiles(shares)))));
        (summaries.collect(), last)
    }

    fn of_buckets(&self, after: Option<&Values>) -> Portion<Summary> {
        let notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        let (portion, last) = self.of.0.portion(after, HISTOGRAMS_AT_ONCE, note);
        let summary = |(values, (cell, now)): (Values, Note)| {
            let before = notes.front().and_then(|oldest| oldest.get(&values));
            let recent: Vec<u64> = match before.filter(|(noted, _)| noted.ptr_eq(&cell)) {
                Some((_, before)) => {
                    now.cumulative.iter().zip(&before.cumulative).map(|(now, then)| now - then).collect()
                }
                None => now.cumulative.clone(),
            };
            let is_idle = recent.last() == Some(&0);
            let quantiles = (!is_idle).then(|| QUANTILES.map(|(_, share)| quantile(&recent, self.of.0.bounds, share)));
            (values, (now, quantiles))
        };
        (portion.into_iter().map(summary).collect(), last)
    }
}

/// Estimates the quantile `level` by linear interpolation within a sub-bucket. The result is capped at the highest
/// bound. The last element of `cumulative` must be the total count.
fn quantile(cumulative: &[u64], bounds: &[u64], share: f64) -> u64 {
    #[expect(clippy::cast_precision_loss, reason = "the rank is an estimate")]
    let rank = cumulative.last().map_or(0.0, |all| *all as f64 * share);
    let (mut from, mut below) = (0, 0);
    for (part, count) in cumulative.iter().enumerate().take(bounds.len() * PARTS) {
        let end = end_of(bounds, part);
        #[expect(clippy::cast_precision_loss, reason = "the interpolation is an estimate")]
        let (reached, before, width) = (*count as f64, below as f64, (end - from) as f64);
        if reached >= rank && *count > below {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the result is within the sub-bucket width"
            )]
            let offset = (width * (rank - before) / (reached - before)).round() as u64;
            return from + offset;
        }
        (from, below) = (end, *count);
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
        let waits = registry.histograms(Description::new("wait_seconds", "Wait.").unit(Unit::Millionth), &[1000, 2000]);
        registry.summaries(Description::new("waitms", "Wait.").unit(Unit::Thousandth), &waits);
        (registry, waits.with(&[]))
    }

    fn shown(registry: &Registry) -> String {
        let mut out = String::new();
        registry.render(&mut out);
        out.split_once("# HELP waitms").unwrap().1.to_owned()
    }

    #[test]
    fn quantiles_cover_window_and_totals_cover_all_time() {
        let (registry, wait) = recorded();
        (0..100).for_each(|_| wait.record(1500));
        // The estimate is the midpoint of the sub-bucket that ends at 1500.
        assert!(shown(&registry).contains("waitms{quantile=\"0.50\"} 1.438\n"), "{}", shown(&registry));
        registry.turn();
        (0..10).for_each(|_| wait.record(500));
        let text = shown(&registry);
        assert!(text.contains("waitms{quantile=\"0.50\"} 0.438\n"), "{text}");
        assert!(text.contains("waitms_count 110\n") && text.contains("waitms_sum 155\n"), "{text}");
        assert_eq!(shown(&registry), text, "a scrape must not change any state");
    }

    #[test]
    fn empty_window_reports_nan() {
        let (registry, wait) = recorded();
        wait.record(1500);
        registry.turn();
        assert!(shown(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
        wait.record(500);
        (0..TURNS_KEPT).for_each(|_| registry.turn());
        assert!(shown(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
    }

    #[test]
    fn histogram_can_be_exported_as_summary_only() {
        let registry = Registry::new();
        let phase = Description::new("phasems", "Phase.").labels(&["request"]).unit(Unit::Thousandth);
        registry.quantiles(phase, &[1000, 2000]).with(&["Fetch"]).record(1500);
        registry.quantiles(phase, &[1000, 2000]).with(&["Fetch"]).record(500);
        let mut page = String::new();
        registry.render(&mut page);
        assert!(page.contains("phasems_count{request=\"Fetch\"} 2\n") && !page.contains("_bucket"), "{page}");
    }

    #[test]
    fn estimated_quantiles_are_within_five_percent() {
        let registry = Registry::new();
        let description = Description::new("get_seconds", "Time.").unit(Unit::Millionth);
        let times = registry.histograms(description, crate::STORE_MICROS).with(&[]);
        // Simulate object store latencies: most are between 60 and 160 ms, with a tail up to 600 ms.
        let all: Vec<u64> = (0..1000_u64).map(|n| 60_000 + n * 100 + n.saturating_sub(950) * 9_000).collect();
        all.iter().for_each(|micros| times.record(*micros));
        for (share, exact) in [(0.5, all[500]), (0.95, all[950]), (0.99, all[990])] {
            let told = quantile(&times.snapshot().cumulative, crate::STORE_MICROS, share);
            assert!(told.abs_diff(exact) * 20 < exact, "{share}: got {told}, expected {exact}");
        }
    }

    #[test]
    fn precise_quantiles_merge_threads_survive_retirement_and_expire() {
        let registry = Registry::new();
        let waits = registry.histograms(Description::new("wait", "Wait.").labels(&["client_id"]).precise(), &[250]);
        registry.summaries(Description::new("waitms", "Wait."), &waits);
        let record = |values: std::ops::Range<u64>| values.for_each(|value| waits.with(&["a"]).record(value));
        std::thread::scope(|threads| {
            threads.spawn(|| record(1..51));
            threads.spawn(|| record(51..100));
        });
        waits.with(&["a"]).record(u64::MAX);
        let has = |client: &str, quantile: &str, value: &str| {
            shown(&registry).contains(&format!("waitms{{client_id=\"{client}\",quantile=\"{quantile}\"}} {value}\n"))
        };
        assert!(has("a", "0.50", "50") && has("a", "0.95", "95") && has("a", "0.999", "250"), "{}", shown(&registry));
        waits.fold(&["a"], waits.with(&["a"])).expect("the only handle");
        assert!(has(crate::OTHER, "0.99", "99"));
        (0..TURNS_KEPT).for_each(|_| registry.turn());
        assert!(has(crate::OTHER, "0.99", "NaN"));
    }

    #[test]
    fn recreated_series_ignores_baseline_of_predecessor() {
        let registry = Registry::new();
        let waits = registry.histograms(Description::new("wait", "Wait.").labels(&["client_id"]), &[1000]);
        registry.summaries(Description::new("waits", "Wait."), &waits);
        let first = waits.with(&["a"]);
        (0..9).for_each(|_| first.record(1));
        registry.turn();
        waits.fold(&["a"], first).expect("the only handle");
        waits.with(&["a"]).record(900);
        let mut page = String::new();
        registry.render(&mut page);
        assert!(page.contains("waits{client_id=\"a\",quantile=\"0.50\"} 938\n"), "{page}");
    }
}
