//! Reads the totals of a family as numbers, for callers that sample them periodically.
//!
//! The total of a whole family never decreases and counts nothing twice, even while its series are removed or retired.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use crate::registry::{AnyFamily, Family, Registry};
use crate::series::{Counter, Histogram, Unit};

/// The number of counters that are read while the family is locked.
const COUNTERS_PER_CHUNK: usize = 1_000;

impl Registry {
    /// Adds up the counters of a family in the exported unit, for each combination of values of the labels `by`.
    /// Without labels, there is one total, which includes removed series.
    ///
    /// Returns `None` if there is no such counter family or label.
    pub fn totals(&self, name: &str, by: &[&str]) -> Option<Vec<(Vec<String>, f64)>> {
        let AnyFamily::Counters(counters) = self.family(name)? else { return None };
        let family = &counters.0;
        let description = &family.description;
        if by.is_empty() {
            return Some(vec![(Vec::new(), description.unit.scale(total(family, |_| true)))]);
        }
        let positions = by.iter().map(|by| description.labels.iter().position(|label| label == by));
        let positions = positions.collect::<Option<Vec<usize>>>()?;
        let mut totals: BTreeMap<Vec<String>, f64> = BTreeMap::new();
        for (values, value) in family.read_chunk(None, usize::MAX, Counter::value).0 {
            let key = positions.iter().map(|position| values[*position].to_string()).collect();
            *totals.entry(key).or_default() += description.unit.scale(value);
        }
        Some(totals.into_iter().collect())
    }

    /// Adds up the removed counters of a family and those whose label values are included, in the exported unit.
    ///
    /// Returns `None` if there is no such counter family.
    pub fn total_where(&self, name: &str, is_included: impl Fn(&[Box<str>]) -> bool) -> Option<f64> {
        let AnyFamily::Counters(counters) = self.family(name)? else { return None };
        Some(counters.0.description.unit.scale(total(&counters.0, is_included)))
    }

    /// Returns the buckets of the histogram with the given label values: each upper bound in the exported unit, with
    /// the number of observations up to it. The last bound is infinite.
    ///
    /// Returns `None` if there is no such histogram.
    pub fn buckets(&self, name: &str, values: &[&str]) -> Option<Vec<(f64, f64)>> {
        let AnyFamily::Histograms(histograms) = self.family(name)? else { return None };
        let description = &histograms.0.description;
        let key: Vec<Box<str>> = values.iter().map(|value| Box::from(*value)).collect();
        let snapshot = histograms.0.lock().get(key.as_slice()).map(Histogram::snapshot)?;
        let bounds = description.bounds.iter().map(|bound| description.unit.scale(*bound)).chain([f64::INFINITY]);
        Some(bounds.zip(snapshot.buckets().map(|count| Unit::One.scale(count))).collect())
    }
}

fn total(family: &Family<Counter>, is_included: impl Fn(&[Box<str>]) -> bool) -> u64 {
    let (removals, mut sum) = {
        let _series = family.lock();
        (family.removals.load(Ordering::Relaxed), family.removed_total.load(Ordering::Relaxed))
    };
    let mut after = None;
    loop {
        let (chunk, last) = family.read_chunk(after.as_ref(), COUNTERS_PER_CHUNK, Counter::value);
        let included = chunk.iter().filter(|(values, _)| is_included(values)).map(|(_, value)| *value);
        sum = included.fold(sum, u64::wrapping_add);
        if last.is_none() {
            break;
        }
        after = last;
    }
    let series = family.lock();
    if family.removals.load(Ordering::Relaxed) == removals {
        return sum;
    }
    // A series that left between two chunks may have been missed or counted twice.
    let included = series.iter().filter(|(values, _)| is_included(values)).map(|(_, counter)| counter.value());
    included.fold(family.removed_total.load(Ordering::Relaxed), u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use crate::{Description, Format, Registry, Unit};

    #[test]
    fn total_keeps_removed_and_retired_series() {
        let registry = Registry::new();
        let family = registry.counters(Description::new("bytes_total", "Bytes.").labels(&["topic"]));
        (0..2_500).for_each(|topic| family.with(&[&topic.to_string()]).add(2));
        family.remove(&["7"]);
        family.retire(&["8"], family.with(&["8"])).expect("no other handle exists");
        assert_eq!(registry.totals("bytes_total", &[]), Some(vec![(Vec::new(), 5_000.0)]));
        assert_eq!(registry.totals("bytes_total", &["shard"]), None);
        assert_eq!(registry.total_where("bytes_total", |values| &*values[0] != "9"), Some(4_998.0));
        assert_eq!(registry.totals("other_total", &[]), None);
    }

    #[test]
    fn totals_and_buckets_are_in_the_exported_unit() {
        let registry = Registry::new();
        let time = Description::new("time_total", "Time.").labels(&["shard", "state"]).unit(Unit::Thousandth);
        for values in [["0", "busy"], ["0", "idle"], ["1", "idle"]] {
            registry.counters(time).with(&values).add(500);
        }
        let by_shard = vec![(vec!["0".to_owned()], 1.0), (vec!["1".to_owned()], 0.5)];
        assert_eq!(registry.totals("time_total", &["shard"]), Some(by_shard));
        let wait = Description::new("wait_seconds", "Wait.").labels(&["api"]).unit(Unit::Thousandth);
        let histogram = registry.histograms(wait.buckets(&[500, 2_000])).with(&["Fetch"]);
        [400, 600, 3_000].into_iter().for_each(|millis| histogram.record(millis));
        let buckets = vec![(0.5, 1.0), (2.0, 2.0), (f64::INFINITY, 3.0)];
        assert_eq!(registry.buckets("wait_seconds", &["Fetch"]), Some(buckets));
        assert_eq!(registry.buckets("wait_seconds", &["Produce"]), None);
    }

    #[test]
    fn scrape_renders_only_the_selected_families() {
        let registry = Registry::new();
        for name in ["a_total", "b_total"] {
            registry.counters(Description::new(name, "Help.")).with(&[]).add(1);
        }
        let mut scrape = registry.scrape_selected(Format::Prometheus, |name| name > "b");
        let mut page = String::new();
        while scrape.write(&mut page) {}
        assert_eq!(page, "# HELP b_total Help.\n# TYPE b_total counter\nb_total 1\n");
    }
}
