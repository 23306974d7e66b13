//! Quantiles of the last minutes, as Kafka shows its times: made from a family of histograms, beside it.
//!
//! Recording is the histogram's alone. [`Registry::turn`](crate::Registry::turn) notes every so often where the histograms stand; a scrape
//! shows the quantiles of what came since the oldest note, so two scrapers see the same and neither resets anything. Precise series need no
//! notes: they keep what is `recent` themselves.
//!
//! Invariant: at most [`TURNS_KEPT`] notes are held, each as large as a scrape of the histograms.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::recent::SAMPLE_TURNS;
use crate::registry::{Description, Histograms, Portion, Values};
use crate::series::{Cell, Histogram, PARTS, Snapshot, end_of};

/// With a turn every 30 seconds a scrape looks back over five minutes.
pub const TURNS_KEPT: usize = 2 * SAMPLE_TURNS;

/// As Kafka's exporter writes them, with their share.
pub(crate) const QUANTILES: [(&str, f64); 6] =
    [("0.50", 0.5), ("0.75", 0.75), ("0.95", 0.95), ("0.98", 0.98), ("0.99", 0.99), ("0.999", 0.999)];

/// Histograms that are read and written at once: each has some two hundred counts, and a line for each bucket.
pub(crate) const HISTOGRAMS_AT_ONCE: usize = 50;

/// The same for precise ones, which have twenty times as many counts.
const PRECISE_AT_ONCE: usize = 10;

/// Where a histogram stood. A series that ended may have a successor with the same label values, which begins at nothing.
type Note = (Weak<Cell>, Snapshot);

fn note(histogram: &Histogram) -> Note {
    (Arc::downgrade(&histogram.0), histogram.snapshot())
}

/// What is recorded in all, and the quantiles of the last minutes in the recorded unit; none where nothing was recorded.
pub(crate) type Summary = (Snapshot, Option<[u64; QUANTILES.len()]>);

/// Quantiles of one name.
pub(crate) struct Summaries {
    pub(crate) description: Description,
    pub(crate) of: Histograms,
    notes: Mutex<VecDeque<BTreeMap<Values, Note>>>,
}

impl Summaries {
    pub(crate) fn new(description: Description, of: &Histograms) -> Self {
        Self { description, of: of.clone(), notes: Mutex::default() }
    }

    /// Notes where the histograms stand.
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

    /// The next series behind `after`.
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

/// The value below which this share lies, taken as even within a part of a bucket; above the highest bound that bound. `cumulative` ends
/// with all.
fn quantile(cumulative: &[u64], bounds: &[u64], share: f64) -> u64 {
    #[expect(clippy::cast_precision_loss, reason = "a share of a count")]
    let rank = cumulative.last().map_or(0.0, |all| *all as f64 * share);
    let (mut from, mut below) = (0, 0);
    for (part, count) in cumulative.iter().enumerate().take(bounds.len() * PARTS) {
        let end = end_of(bounds, part);
        #[expect(clippy::cast_precision_loss, reason = "counts and bounds of a histogram")]
        let (reached, before, width) = (*count as f64, below as f64, (end - from) as f64);
        if reached >= rank && *count > below {
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it lies within the part")]
            let share = (width * (rank - before) / (reached - before)).round() as u64;
            return from + share;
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
    fn quantiles_are_those_of_the_last_turns_and_counts_those_of_all() {
        let (registry, wait) = recorded();
        (0..100).for_each(|_| wait.record(1500));
        // In the middle of the part of a bucket that ends there.
        assert!(shown(&registry).contains("waitms{quantile=\"0.50\"} 1.438\n"), "{}", shown(&registry));
        registry.turn();
        (0..10).for_each(|_| wait.record(500));
        let text = shown(&registry);
        assert!(text.contains("waitms{quantile=\"0.50\"} 0.438\n"), "{text}");
        assert!(text.contains("waitms_count 110\n") && text.contains("waitms_sum 155\n"), "{text}");
        assert_eq!(shown(&registry), text, "a scrape changes nothing");
    }

    #[test]
    fn without_anything_new_there_is_no_quantile_and_old_turns_are_forgotten() {
        let (registry, wait) = recorded();
        wait.record(1500);
        registry.turn();
        assert!(shown(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
        wait.record(500);
        (0..TURNS_KEPT).for_each(|_| registry.turn());
        assert!(shown(&registry).contains("waitms{quantile=\"0.99\"} NaN\n"));
    }

    #[test]
    fn histograms_may_be_shown_by_their_quantiles_alone() {
        let registry = Registry::new();
        let phase = Description::new("phasems", "Phase.").labels(&["request"]).unit(Unit::Thousandth);
        registry.quantiles(phase, &[1000, 2000]).with(&["Fetch"]).record(1500);
        registry.quantiles(phase, &[1000, 2000]).with(&["Fetch"]).record(500);
        let mut page = String::new();
        registry.render(&mut page);
        assert!(page.contains("phasems_count{request=\"Fetch\"} 2\n") && !page.contains("_bucket"), "{page}");
    }

    #[test]
    fn quantiles_are_near_those_of_all_values() {
        let registry = Registry::new();
        let description = Description::new("get_seconds", "Time.").unit(Unit::Millionth);
        let times = registry.histograms(description, crate::STORE_MICROS).with(&[]);
        // As an object store answers: most in 60 to 160 ms, a few in up to 600.
        let all: Vec<u64> = (0..1000_u64).map(|n| 60_000 + n * 100 + n.saturating_sub(950) * 9_000).collect();
        all.iter().for_each(|micros| times.record(*micros));
        for (share, exact) in [(0.5, all[500]), (0.95, all[950]), (0.99, all[990])] {
            let told = quantile(&times.snapshot().cumulative, crate::STORE_MICROS, share);
            assert!(told.abs_diff(exact) * 20 < exact, "{share}: {told} for {exact}");
        }
    }

    #[test]
    fn precise_quantiles_are_of_all_threads_outlive_their_series_and_pass() {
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
    fn a_series_that_begins_again_is_not_compared_with_the_one_before() {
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
