//! The registry, which stores metric families by name and their series by label values.
//!
//! Registration and handle lookup take a lock, so hot paths should keep their handles. Registering a name again returns
//! the existing family if the descriptions are equal. Otherwise it panics, because that is a programming error.
//!
//! Metric and label names are valid Prometheus names, and counter names end in `_total` as OpenMetrics requires. Every
//! scrape lists families by name and series by label values.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::label::{OTHER, truncate_label};
use crate::limit::Limits;
use crate::series::{Counter, Gauge, Histogram, Unit};
use crate::summary::Summaries;
use crate::text::{Format, Scrape};
use crate::window::SlidingWindow;

/// The default limit on the number of series per family. Beyond it, updates go to the [`OTHER`] series.
pub const SERIES_MAX: usize = 10_000;

/// Specifies how per-thread gauges are combined into one exported value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aggregation {
    Sum,
    Mean,
    Max,
}

impl Aggregation {
    /// Aggregates `values`, or returns `None` if there are none.
    pub(crate) fn apply(self, values: &[i128]) -> Option<i128> {
        let sum: i128 = values.iter().sum();
        match self {
            Self::Sum => (!values.is_empty()).then_some(sum),
            Self::Mean => sum.checked_div(i128::try_from(values.len()).ok()?),
            Self::Max => values.iter().max().copied(),
        }
    }
}

/// The name, help text, labels and options with which a metric family is registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Description {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) labels: &'static [&'static str],
    pub(crate) unit: Unit,
    pub(crate) aggregation: Option<Aggregation>,
    pub(crate) is_precise: bool,
    pub(crate) bounds: &'static [u64],
    is_quantiles_only: bool,
    summary_of: Option<&'static str>,
    series_max: usize,
    kafka: Option<&'static str>,
}

/// Begins the description of a field in [`declare_metrics!`](crate::declare_metrics), which adds the help text.
pub const fn metric(name: &'static str) -> Description {
    Description::new(name, "")
}

impl Description {
    /// Describes a family that has no labels and is exported without unit conversion.
    pub const fn new(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            labels: &[],
            unit: Unit::One,
            aggregation: None,
            is_precise: false,
            bounds: &[],
            is_quantiles_only: false,
            summary_of: None,
            series_max: SERIES_MAX,
            kafka: None,
        }
    }

    pub(crate) const fn help(mut self, help: &'static str) -> Self {
        self.help = help;
        self
    }

    /// Sets the label names. Label values must later be passed in the same order.
    pub const fn labels(mut self, labels: &'static [&'static str]) -> Self {
        self.labels = labels;
        self
    }

    /// Sets the scale of recorded values relative to the exported unit.
    pub const fn unit(mut self, unit: Unit) -> Self {
        self.unit = unit;
        self
    }

    /// Exports all series of a gauge family as one aggregated value without labels.
    pub const fn aggregation(mut self, aggregation: Aggregation) -> Self {
        self.aggregation = Some(aggregation);
        self
    }

    /// Sets the upper bounds of the buckets of a histogram family, in the recorded unit and in ascending order.
    pub const fn buckets(mut self, bounds: &'static [u64]) -> Self {
        self.bounds = bounds;
        self
    }

    /// Like [`Self::buckets`], but the family is exported as a summary of sliding-window quantiles, without buckets.
    pub const fn quantiles(mut self, bounds: &'static [u64]) -> Self {
        self.is_quantiles_only = true;
        self.buckets(bounds)
    }

    /// Exports the sliding-window quantiles of the histogram family called `histograms`, which must be registered
    /// first. The summary has the labels of that family.
    pub const fn summary_of(mut self, histograms: &'static str) -> Self {
        self.summary_of = Some(histograms);
        self
    }

    /// Makes the quantiles of a histogram family accurate to 1% up to its highest bound, independent of the bucket
    /// layout.
    ///
    /// All shards share one lock per series, so use this only for series with at most a few thousand observations per
    /// second.
    pub const fn precise(mut self) -> Self {
        self.is_precise = true;
        self
    }

    /// Sets the maximum number of series, not counting the [`OTHER`] series.
    pub const fn series_max(mut self, series_max: usize) -> Self {
        self.series_max = series_max;
        self
    }

    /// Sets the JMX object name of the equivalent Apache Kafka metric.
    pub const fn kafka(mut self, object: &'static str) -> Self {
        self.kafka = Some(object);
        self
    }

    fn check(&self) {
        assert!(is_valid_name(self.name), "invalid metric name {:?}", self.name);
        for label in self.labels {
            let is_reserved = ["le", "quantile"].contains(label);
            assert!(is_valid_name(label) && !label.contains(':') && !is_reserved, "invalid label name {label:?}");
        }
    }
}

fn is_valid_name(text: &str) -> bool {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    text.chars().all(word) && text.starts_with(|c: char| !c.is_ascii_digit())
}

/// The label values of a series, shared with scrapes in progress.
pub(crate) type LabelValues = Arc<[Box<str>]>;

/// A sorted run of series with the value read from each, and the key after which to resume (`None` at the end of the
/// family).
pub(crate) type SeriesChunk<R> = (Vec<(LabelValues, R)>, Option<LabelValues>);

fn key(values: &[&str]) -> LabelValues {
    values.iter().map(|value| truncate_label(value).into()).collect()
}

/// The series of one metric family, keyed by label values.
pub(crate) struct Family<S> {
    pub(crate) description: Description,
    series: Mutex<BTreeMap<LabelValues, S>>,
}

impl<S: Clone> Family<S> {
    fn new(description: Description) -> Arc<Self> {
        Arc::new(Self { description, series: Mutex::default() })
    }

    /// Returns the series for `values`, creating it if necessary. At the series limit, returns the overflow series
    /// instead of creating one.
    fn get_or_create(&self, values: &[&str], new: impl FnOnce() -> S) -> S {
        let Description { name, labels, .. } = self.description;
        assert_eq!(values.len(), labels.len(), "{name}: expected one value per label");
        let mut key = key(values);
        let mut series = self.lock();
        if let Some(found) = series.get(&key) {
            return found.clone();
        }
        let other = self.other_key();
        if series.len() - usize::from(series.contains_key(&other)) >= self.description.series_max {
            key = other;
        }
        series.entry(key).or_insert_with(new).clone()
    }

    fn other_key(&self) -> LabelValues {
        self.description.labels.iter().map(|_| OTHER.into()).collect()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<LabelValues, S>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `read` to at most `len` series after the key `after`, holding the lock only for that time.
    ///
    /// `read` must not return a handle, because an outstanding handle prevents the series from being retired.
    pub(crate) fn read_chunk<R>(
        &self,
        after: Option<&LabelValues>,
        len: usize,
        read: impl Fn(&S) -> R,
    ) -> SeriesChunk<R> {
        let series = self.lock();
        let rest = series.range::<LabelValues, _>((after.map_or(Unbounded, Excluded), Unbounded));
        let chunk: Vec<_> = rest.take(len).map(|(values, series)| (values.clone(), read(series))).collect();
        drop(series);
        let last = if chunk.len() == len { chunk.last().map(|(values, _)| values.clone()) } else { None };
        (chunk, last)
    }

    /// Removes the series for `values` and calls `merge` to add its data to the overflow series.
    ///
    /// Returns `false` and changes nothing if the series is not the caller's, is the overflow series, or has handles
    /// other than those of the registry and the caller.
    fn retire(
        &self,
        values: &[&str],
        is_same_series: impl Fn(&S) -> bool,
        handle_count: impl FnOnce() -> usize,
        new: impl FnOnce() -> S,
        merge: impl FnOnce(&S),
    ) -> bool {
        let key = key(values);
        let other = self.other_key();
        let mut series = self.lock();
        if key == other || !series.get(&key).is_some_and(is_same_series) || handle_count() > 2 {
            return false;
        }
        series.remove(&key);
        merge(series.entry(other).or_insert_with(new));
        true
    }
}

/// A family of counters that share a name and differ in their label values.
#[derive(Clone)]
pub struct Counters(pub(crate) Arc<Family<Counter>>);

/// A family of gauges that share a name and differ in their label values.
#[derive(Clone)]
pub struct Gauges(pub(crate) Arc<Family<Gauge>>);

/// A family of histograms that share a name and bucket bounds and differ in their label values.
#[derive(Clone)]
pub struct Histograms(pub(crate) Arc<Family<Histogram>>);

impl Counters {
    /// Returns the counter for `values`, which must contain one value per label in declaration order.
    pub fn with(&self, values: &[&str]) -> Counter {
        self.0.get_or_create(values, Counter::new)
    }

    /// Removes the series for `values`, for example when a topic is deleted. Remaining handles still work but are not
    /// exported.
    pub fn remove(&self, values: &[&str]) {
        self.0.lock().remove(&key(values));
    }

    /// Removes the series for `values` and adds its total to the [`OTHER`] series, so that the sum over the family does
    /// not change.
    ///
    /// # Errors
    /// Returns `counter` and changes nothing if another handle to the series exists, because later updates through that
    /// handle would be lost.
    pub fn retire(&self, values: &[&str], counter: Counter) -> Result<(), Counter> {
        // Handles are counted under the family lock, so none can be created between the check and the removal.
        let handle_count = || Arc::strong_count(&counter.0);
        let is_same_series = |registered: &Counter| Arc::ptr_eq(&registered.0, &counter.0);
        let done =
            self.0.retire(values, is_same_series, handle_count, Counter::new, |other| other.add(counter.value()));
        if done { Ok(()) } else { Err(counter) }
    }
}

impl Gauges {
    /// Returns the gauge for `values`, which must contain one value per label in declaration order.
    pub fn with(&self, values: &[&str]) -> Gauge {
        self.0.get_or_create(values, Gauge::new)
    }

    /// Removes the series for `values` from future scrapes, for example when a partition is deleted.
    ///
    /// A gauge has no total to preserve, so its value is discarded. Remaining handles still work but are not exported.
    pub fn remove(&self, values: &[&str]) {
        self.0.lock().remove(&key(values));
    }
}

impl Histograms {
    /// Returns the histogram for `values`, which must contain one value per label in declaration order.
    pub fn with(&self, values: &[&str]) -> Histogram {
        self.0.get_or_create(values, || self.empty())
    }

    fn empty(&self) -> Histogram {
        Histogram::new(self.0.description.bounds, self.0.description.is_precise.then(SlidingWindow::new))
    }

    /// Removes the series for `values` and merges it into the [`OTHER`] series, like [`Counters::retire`].
    ///
    /// # Errors
    /// Returns `histogram` and changes nothing if another handle to the series exists.
    pub fn retire(&self, values: &[&str], histogram: Histogram) -> Result<(), Histogram> {
        let handle_count = || Arc::strong_count(&histogram.0);
        let is_same_series = |registered: &Histogram| Arc::ptr_eq(&registered.0, &histogram.0);
        let done =
            self.0.retire(values, is_same_series, handle_count, || self.empty(), |other| other.merge(&histogram));
        if done { Ok(()) } else { Err(histogram) }
    }
}

#[derive(Clone)]
pub(crate) enum AnyFamily {
    Counters(Counters),
    Gauges(Gauges),
    Histograms(Histograms),
    Summaries(Arc<Summaries>),
}

impl AnyFamily {
    /// Returns the metric type for the `# TYPE` line, and the description of the family.
    pub(crate) fn type_and_description(&self) -> (&'static str, &Description) {
        match self {
            Self::Counters(family) => ("counter", &family.0.description),
            // Some of Kafka's gauge names end in `_count`, which the Prometheus linter rejects for the gauge type.
            Self::Gauges(family) if family.0.description.name.ends_with("_count") => ("untyped", &family.0.description),
            Self::Gauges(family) => ("gauge", &family.0.description),
            Self::Histograms(family) => ("histogram", &family.0.description),
            Self::Summaries(family) => ("summary", &family.description),
        }
    }
}

/// The metadata of a registered family, used to generate the metrics reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FamilyInfo {
    pub name: &'static str,
    /// The metric type: `counter`, `gauge`, `histogram`, `summary` or `untyped`.
    pub kind: &'static str,
    /// The names of the exported labels.
    pub labels: &'static [&'static str],
    /// The text of the `# HELP` line.
    pub help: &'static str,
    /// The JMX object name of the equivalent Apache Kafka metric, if there is one.
    pub kafka: Option<&'static str>,
}

/// The set of all metric families in a process. Clones refer to the same registry.
#[derive(Clone, Default)]
pub struct Registry(Arc<Shared>);

#[derive(Default)]
struct Shared {
    families: Mutex<BTreeMap<&'static str, AnyFamily>>,
    /// Callbacks that update metrics from external state before each scrape.
    scrape_callbacks: Mutex<Vec<Box<dyn Fn() + Send + Sync>>>,
    limits: Limits,
}

impl Registry {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// Registers a counter family. Panics unless its name ends in `_total`.
    pub fn counters(&self, description: Description) -> Counters {
        assert!(description.name.ends_with("_total"), "{}: counter names must end in _total", description.name);
        match self.register(&description, || AnyFamily::Counters(Counters(Family::new(description)))) {
            AnyFamily::Counters(family) if family.0.description == description => family,
            _ => panic!("{} is already registered with a different definition", description.name),
        }
    }

    /// Registers a gauge family, or returns the existing one with the same description.
    pub fn gauges(&self, description: Description) -> Gauges {
        match self.register(&description, || AnyFamily::Gauges(Gauges(Family::new(description)))) {
            AnyFamily::Gauges(family) if family.0.description == description => family,
            _ => panic!("{} is already registered with a different definition", description.name),
        }
    }

    /// Registers a histogram family, or returns the existing one with the same description.
    pub fn histograms(&self, description: Description) -> Histograms {
        let is_ascending = description.bounds.is_sorted_by(|a, b| a < b);
        assert!(is_ascending, "{}: bucket bounds must be strictly ascending", description.name);
        let new = || {
            let family = Histograms(Family::new(description));
            if description.is_quantiles_only {
                AnyFamily::Summaries(Arc::new(Summaries::new(description, &family)))
            } else {
                AnyFamily::Histograms(family)
            }
        };
        match self.register(&description, new) {
            AnyFamily::Histograms(family) if family.0.description == description => family,
            AnyFamily::Summaries(family) if family.description == description => family.histograms.clone(),
            _ => panic!("{} is already registered with a different definition", description.name),
        }
    }

    /// Registers a callback that runs before each scrape. Use it for values that are tracked elsewhere and are cheap to
    /// read.
    pub fn before_scrape(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.0.scrape_callbacks.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(callback));
    }

    /// Registers a [summary of a histogram family](Description::summary_of).
    pub fn summaries(&self, description: Description) {
        let Some(AnyFamily::Histograms(of)) = description.summary_of.and_then(|name| self.family(name)) else {
            panic!("{} must be the summary of a registered histogram family", description.name);
        };
        let description = description.labels(of.0.description.labels);
        match self.register(&description, || AnyFamily::Summaries(Arc::new(Summaries::new(description, &of)))) {
            AnyFamily::Summaries(family) if family.description == description => {}
            _ => panic!("{} is already registered with a different definition", description.name),
        }
    }

    /// Advances the sliding window of every summary. It must be called every 30 seconds.
    pub fn tick(&self) {
        for family in self.families() {
            if let AnyFamily::Summaries(summaries) = family {
                summaries.tick();
            }
        }
    }

    /// Returns the metadata of all families, sorted by name.
    pub fn describe(&self) -> Vec<FamilyInfo> {
        let described = |family: &AnyFamily| {
            let (kind, description) = family.type_and_description();
            let Description { name, help, labels, kafka, aggregation, .. } = *description;
            FamilyInfo { name, kind, labels: if aggregation.is_some() { &[] } else { labels }, help, kafka }
        };
        self.families().iter().map(described).collect()
    }

    /// Appends all series to `out` in the Prometheus text format 0.0.4 (`text/plain; version=0.0.4; charset=utf-8`).
    pub fn render(&self, out: &mut String) {
        self.render_as(Format::Prometheus, out);
    }

    /// Appends all series to `out` in the given format.
    pub fn render_as(&self, format: Format, out: &mut String) {
        let mut scrape = self.scrape(format);
        while scrape.write(out) {}
    }

    /// Starts a scrape that is rendered in chunks, so that the caller can yield to other work between them.
    pub fn scrape(&self, format: Format) -> Scrape {
        self.scrape_selected(format, |_| true)
    }

    /// Starts a scrape of the families whose names are selected. The other families are not read.
    pub fn scrape_selected(&self, format: Format, is_selected: impl Fn(&str) -> bool) -> Scrape {
        self.0.scrape_callbacks.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|callback| callback());
        let mut families = self.families();
        families.retain(|family| is_selected(family.type_and_description().1.name));
        Scrape::new(families, format)
    }

    fn family(&self, name: &str) -> Option<AnyFamily> {
        self.0.families.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Returns reference-counted clones of the families, so that a slow scrape does not block registration.
    fn families(&self) -> Vec<AnyFamily> {
        self.0.families.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    fn register(&self, description: &Description, new: impl FnOnce() -> AnyFamily) -> AnyFamily {
        description.check();
        let mut families = self.0.families.lock().unwrap_or_else(PoisonError::into_inner);
        families.entry(description.name).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FETCHES: Description = Description::new("fetches_total", "Fetches.").labels(&["client_id"]).series_max(2);

    #[test]
    fn same_name_and_labels_return_same_series() {
        let registry = Registry::new();
        registry.counters(FETCHES).with(&["a"]).increment();
        registry.clone().counters(FETCHES).with(&["a"]).add(2);
        assert_eq!(registry.counters(FETCHES).with(&["a"]).value(), 3);
    }

    #[test]
    #[should_panic(expected = "already registered with a different definition")]
    fn conflicting_registration_panics() {
        let registry = Registry::new();
        registry.gauges(Description::new("fetches_total", "Fetches."));
        registry.counters(FETCHES);
    }

    #[test]
    fn series_beyond_limit_go_to_overflow_series() {
        let family = Registry::new().counters(FETCHES);
        for client in ["a", "b", "c", "d", "a"] {
            family.with(&[client]).increment();
        }
        assert_eq!(family.with(&["a"]).value(), 2);
        assert_eq!(family.with(&[OTHER]).value(), 2);
        assert_eq!(family.with(&["b"]).value(), 1);
    }

    #[test]
    fn chunks_cover_family_in_order_despite_concurrent_changes() {
        let family = Registry::new().gauges(Description::new("lag", "Lag.").labels(&["partition"]));
        let name = |number: i64| format!("{number:02}");
        (0..20).rev().for_each(|number| family.with(&[&name(number)]).set(number));
        let mut read = Vec::new();
        let mut last = None;
        loop {
            let (chunk, next) = family.0.read_chunk(last.as_ref(), 5, Gauge::value);
            read.extend(chunk.into_iter().map(|(values, value)| (values[0].to_string(), value)));
            let Some(next) = next else { break };
            // Removing the series at the resume key must not affect the iteration.
            family.remove(&[&next[0]]);
            family.with(&["00a"]).set(7);
            last = Some(next);
        }
        assert_eq!(read, (0..20).map(|number| (name(number), number)).collect::<Vec<_>>());
    }

    #[test]
    fn retiring_series_preserves_sum_and_frees_slot() {
        let family = Registry::new().counters(FETCHES);
        family.with(&["b"]).add(5);
        let a = family.with(&["a"]);
        a.add(7);
        let again = a.clone();
        let a = family.retire(&["a"], a).expect_err("a second handle exists");
        drop(again);
        family.retire(&["a"], a).expect("the last handle");
        assert_eq!(family.with(&[OTHER]).value(), 7);
        family.with(&["c"]).increment();
        assert_eq!(family.with(&["c"]).value(), 1);
        let other = family.with(&[OTHER]);
        assert!(family.retire(&[OTHER], other).is_err(), "the overflow series cannot be retired");
    }

    #[test]
    fn retired_histogram_keeps_its_counts() {
        let family =
            Registry::new().histograms(Description::new("wait", "Wait.").labels(&["client_id"]).buckets(&[1, 2]));
        let a = family.with(&["a"]);
        a.record(2);
        family.retire(&["a"], a).expect("the only handle");
        let other = family.with(&[OTHER]);
        assert_eq!((other.count(), other.sum()), (1, 2));
    }
}
