//! The registry: families by name, series by label values.
//!
//! Registration and the search for a handle lock; whoever counts often keeps the handle. Two registrations under one
//! name get the same family if they describe it alike and stop the process otherwise: that is our own mistake.
//!
//! Invariant: names and label names are valid for Prometheus; names of counters end in `_total` (OpenMetrics demands
//! it); families and series have one order in every scrape: that of their names and values.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::label::{OTHER, cut};
use crate::recent::Recent;
use crate::series::{Counter, Gauge, Histogram, Unit};
use crate::summary::Summaries;
use crate::text::{Format, Page};

/// Series per family unless its description says otherwise. At the bound: counted in the series [`OTHER`].
pub const SERIES_MAX: usize = 10_000;

/// How one value is made of gauges that several threads set, each its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whole {
    /// They are added up.
    Sum,
    /// Their average.
    Mean,
    /// The largest of them.
    Max,
}

impl Whole {
    /// `None`: nobody has set one yet.
    pub(crate) fn of(self, values: &[i128]) -> Option<i128> {
        let sum: i128 = values.iter().sum();
        match self {
            Self::Sum => (!values.is_empty()).then_some(sum),
            Self::Mean => sum.checked_div(i128::try_from(values.len()).ok()?),
            Self::Max => values.iter().max().copied(),
        }
    }
}

/// What a family is: said once, where it is registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Description {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) labels: &'static [&'static str],
    pub(crate) unit: Unit,
    pub(crate) whole: Option<Whole>,
    pub(crate) is_precise: bool,
    series_max: usize,
    kafka: Option<&'static str>,
}

impl Description {
    /// A family without labels, shown as recorded.
    #[must_use]
    pub const fn new(name: &'static str, help: &'static str) -> Self {
        Self {
            name,
            help,
            labels: &[],
            unit: Unit::One,
            whole: None,
            is_precise: false,
            series_max: SERIES_MAX,
            kafka: None,
        }
    }

    /// With these label names, in this order.
    #[must_use]
    pub const fn labels(mut self, labels: &'static [&'static str]) -> Self {
        self.labels = labels;
        self
    }

    /// Recorded in a part of the unit that is shown.
    #[must_use]
    pub const fn unit(mut self, unit: Unit) -> Self {
        self.unit = unit;
        self
    }

    /// Of gauges: shown as one value without labels, whatever series there are.
    #[must_use]
    pub const fn whole(mut self, whole: Whole) -> Self {
        self.whole = Some(whole);
        self
    }

    /// Of histograms: their quantiles are right to 1 % up to the highest bound, whatever the buckets. For series that are recorded in a few
    /// thousand times a second at most: all shards take one lock for it.
    #[must_use]
    pub const fn precise(mut self) -> Self {
        self.is_precise = true;
        self
    }

    /// With at most this many series beside [`OTHER`].
    #[must_use]
    pub const fn series_max(mut self, series_max: usize) -> Self {
        self.series_max = series_max;
        self
    }

    /// The same in Apache Kafka: the name of its JMX object.
    #[must_use]
    pub const fn kafka(mut self, object: &'static str) -> Self {
        self.kafka = Some(object);
        self
    }

    fn check(&self) {
        assert!(is_name(self.name), "{:?} is no name of a metric", self.name);
        for label in self.labels {
            let is_taken = ["le", "quantile"].contains(label);
            assert!(is_name(label) && !label.contains(':') && !is_taken, "{label:?} is no name of a label");
        }
    }
}

fn is_name(text: &str) -> bool {
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    text.chars().all(word) && text.starts_with(|c: char| !c.is_ascii_digit())
}

/// Label values of a series, shared with the pages that are being written.
pub(crate) type Values = Arc<[Box<str>]>;

/// Series in order, with what was read of each, and behind which one to go on; `None` behind the last.
pub(crate) type Portion<R> = (Vec<(Values, R)>, Option<Values>);

fn key(values: &[&str]) -> Values {
    values.iter().map(|value| cut(value).into()).collect()
}

/// Series of one family, by label values.
pub(crate) struct Family<S> {
    pub(crate) description: Description,
    pub(crate) bounds: &'static [u64],
    series: Mutex<BTreeMap<Values, S>>,
}

impl<S: Clone> Family<S> {
    fn new(description: Description, bounds: &'static [u64]) -> Arc<Self> {
        Arc::new(Self { description, bounds, series: Mutex::new(BTreeMap::new()) })
    }

    /// The series with these values, made if there is room, else the one that takes the rest.
    fn find(&self, values: &[&str], new: impl FnOnce() -> S) -> S {
        assert_eq!(values.len(), self.description.labels.len(), "{}: one value per label", self.description.name);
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

    fn other_key(&self) -> Values {
        self.description.labels.iter().map(|_| OTHER.into()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Values, S>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the next series behind `after`, at most `len`. Only this is done under the lock. What is read is no handle: a series that
    /// somebody holds cannot be folded.
    pub(crate) fn portion<R>(&self, after: Option<&Values>, len: usize, read: impl Fn(&S) -> R) -> Portion<R> {
        let series = self.lock();
        let rest = series.range::<Values, _>((after.map_or(Unbounded, Excluded), Unbounded));
        let portion: Vec<_> = rest.take(len).map(|(values, series)| (values.clone(), read(series))).collect();
        drop(series);
        let last = portion.last().filter(|_| portion.len() == len).map(|(values, _)| values.clone());
        (portion, last)
    }

    /// Takes the series with these values out and has `absorb` give it to the series that takes the rest. `false`: someone else
    /// still holds a handle (more `holders` than the registry and the caller), and nothing changed.
    fn fold(
        &self,
        values: &[&str],
        is_this: impl Fn(&S) -> bool,
        holders: impl FnOnce() -> usize,
        new: impl FnOnce() -> S,
        absorb: impl FnOnce(&S),
    ) -> bool {
        let (key, other) = (key(values), self.other_key());
        let mut series = self.lock();
        if key == other || !series.get(&key).is_some_and(is_this) || holders() > 2 {
            return false;
        }
        series.remove(&key);
        absorb(series.entry(other).or_insert_with(new));
        true
    }
}

macro_rules! family {
    ($(#[$doc:meta])* $name:ident, $handle:ident) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $name(pub(crate) Arc<Family<$handle>>);
    };
}

family!(
    /// Counters of one name.
    Counters,
    Counter
);
family!(
    /// Gauges of one name.
    Gauges,
    Gauge
);
family!(
    /// Histograms of one name, all with the same bounds.
    Histograms,
    Histogram
);

impl Counters {
    /// The counter with these label values (one per label, in the order of the description).
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Counter {
        self.0.find(values, Counter::new)
    }

    /// Ends the series with these values at once and adds its total to the series [`OTHER`], so that the sum over the family
    /// does not change. Gives the handle back, with nothing changed, while another handle of the series exists: what that one
    /// counted later would be lost.
    pub fn fold(&self, values: &[&str], counter: Counter) -> Result<(), Counter> {
        // Counted under the lock: nobody can take a new handle between the count and the end of the series.
        let holders = || Arc::strong_count(&counter.0);
        let is_this = |held: &Counter| Arc::ptr_eq(&held.0, &counter.0);
        let done = self.0.fold(values, is_this, holders, Counter::new, |other| other.add(counter.value()));
        if done { Ok(()) } else { Err(counter) }
    }
}

impl Gauges {
    /// The gauge with these label values.
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Gauge {
        self.0.find(values, Gauge::new)
    }

    /// Ends the series with these values: it is gone from the next scrape (a deleted partition has no lag). A gauge
    /// has no total, so nothing is folded; a handle that someone still holds is shown nowhere.
    pub fn remove(&self, values: &[&str]) {
        self.0.lock().remove(&key(values));
    }
}

impl Histograms {
    /// The histogram with these label values.
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Histogram {
        self.0.find(values, || self.empty())
    }

    fn empty(&self) -> Histogram {
        Histogram::new(self.0.bounds, self.0.description.is_precise.then(Recent::new))
    }

    /// Ends a series as [`Counters::fold`] does.
    pub fn fold(&self, values: &[&str], histogram: Histogram) -> Result<(), Histogram> {
        let holders = || Arc::strong_count(&histogram.0);
        let is_this = |held: &Histogram| Arc::ptr_eq(&held.0, &histogram.0);
        let done = self.0.fold(values, is_this, holders, || self.empty(), |other| other.absorb(&histogram));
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
    /// Its kind, as a scrape calls it, and what it is.
    pub(crate) fn head(&self) -> (&'static str, &Description) {
        match self {
            Self::Counters(family) => ("counter", &family.0.description),
            // Some names of Kafka's end so; for a gauge Prometheus' lint takes that for a mistake.
            Self::Gauges(family) if family.0.description.name.ends_with("_count") => ("untyped", &family.0.description),
            Self::Gauges(family) => ("gauge", &family.0.description),
            Self::Histograms(family) => ("histogram", &family.0.description),
            Self::Summaries(family) => ("summary", &family.description),
        }
    }
}

/// A family as a page of documentation lists it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Described {
    /// Its name in a scrape.
    pub name: &'static str,
    /// `counter`, `gauge`, `histogram`, `summary` or `untyped`.
    pub kind: &'static str,
    /// Names of its labels.
    pub labels: &'static [&'static str],
    /// What it says.
    pub help: &'static str,
    /// The JMX object of Apache Kafka that says the same.
    pub kafka: Option<&'static str>,
}

/// All families of a process. Clones share them.
#[derive(Clone, Default)]
pub struct Registry(Arc<Shared>);

#[derive(Default)]
struct Shared {
    families: Mutex<BTreeMap<&'static str, AnyFamily>>,
    /// Asked before each scrape to show what is known elsewhere.
    sources: Mutex<Vec<Box<dyn Fn() + Send + Sync>>>,
}

impl Registry {
    /// A registry without families.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers counters. Their name ends in `_total`.
    pub fn counters(&self, description: Description) -> Counters {
        assert!(description.name.ends_with("_total"), "{}: names of counters end in _total", description.name);
        match self.register(&description, || AnyFamily::Counters(Counters(Family::new(description, &[])))) {
            AnyFamily::Counters(family) if family.0.description == description => family,
            _ => panic!("{} is registered twice and differently", description.name),
        }
    }

    /// Registers gauges.
    pub fn gauges(&self, description: Description) -> Gauges {
        match self.register(&description, || AnyFamily::Gauges(Gauges(Family::new(description, &[])))) {
            AnyFamily::Gauges(family) if family.0.description == description => family,
            _ => panic!("{} is registered twice and differently", description.name),
        }
    }

    /// Registers histograms with these upper bounds of buckets (growing, in the recorded unit).
    pub fn histograms(&self, description: Description, bounds: &'static [u64]) -> Histograms {
        assert!(bounds.is_sorted_by(|a, b| a < b), "{}: bounds of buckets grow", description.name);
        match self.register(&description, || AnyFamily::Histograms(Histograms(Family::new(description, bounds)))) {
            AnyFamily::Histograms(family) if family.0.description == description && family.0.bounds == bounds => family,
            _ => panic!("{} is registered twice and differently", description.name),
        }
    }

    /// Calls `show` before each scrape: for values that are known elsewhere and cheap to read.
    pub fn before_scrape(&self, show: impl Fn() + Send + Sync + 'static) {
        self.0.sources.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(show));
    }

    /// Registers quantiles of the last minutes of these histograms, as they are when [`Registry::turn`] is called every 30 seconds.
    pub fn summaries(&self, description: Description, of: &Histograms) {
        let description = description.labels(of.0.description.labels);
        match self.register(&description, || AnyFamily::Summaries(Arc::new(Summaries::new(description, of)))) {
            AnyFamily::Summaries(family) if family.description == description => {}
            _ => panic!("{} is registered twice and differently", description.name),
        }
    }

    /// Registers histograms that are shown by such quantiles alone.
    pub fn quantiles(&self, description: Description, bounds: &'static [u64]) -> Histograms {
        let of = Histograms(Family::new(description, bounds));
        match self.register(&description, || AnyFamily::Summaries(Arc::new(Summaries::new(description, &of)))) {
            AnyFamily::Summaries(family) if family.description == description && family.of.0.bounds == bounds => {
                family.of.clone()
            }
            _ => panic!("{} is registered twice and differently", description.name),
        }
    }

    /// Notes where histograms stand, for the quantiles of the last minutes.
    pub fn turn(&self) {
        for family in self.families() {
            if let AnyFamily::Summaries(summaries) = family {
                summaries.turn();
            }
        }
    }

    /// All families, by name.
    #[must_use]
    pub fn describe(&self) -> Vec<Described> {
        let described = |family: &AnyFamily| {
            let (kind, description) = family.head();
            let Description { name, help, labels, kafka, whole, .. } = *description;
            Described { name, kind, labels: if whole.is_some() { &[] } else { labels }, help, kafka }
        };
        self.families().iter().map(described).collect()
    }

    /// Appends all series in Prometheus' text format 0.0.4 (`text/plain; version=0.0.4; charset=utf-8`).
    pub fn render(&self, out: &mut String) {
        self.render_as(Format::Prometheus, out);
    }

    /// Appends all series in the given format.
    pub fn render_as(&self, format: Format, out: &mut String) {
        let mut page = self.page(format);
        while page.write(out) {}
    }

    /// All series, to be written in portions by whoever has something else to do in between.
    #[must_use]
    pub fn page(&self, format: Format) -> Page {
        self.0.sources.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(|show| show());
        Page::new(self.families(), format)
    }

    /// Clones (reference counts), so that a slow scrape does not hold up a registration.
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
    fn one_name_is_one_family_and_one_set_of_values_one_series() {
        let registry = Registry::new();
        registry.counters(FETCHES).with(&["a"]).increment();
        registry.clone().counters(FETCHES).with(&["a"]).add(2);
        assert_eq!(registry.counters(FETCHES).with(&["a"]).value(), 3);
    }

    #[test]
    #[should_panic(expected = "registered twice and differently")]
    fn one_name_with_two_meanings_stops_the_process() {
        let registry = Registry::new();
        registry.gauges(Description::new("fetches_total", "Fetches."));
        registry.counters(FETCHES);
    }

    #[test]
    fn beyond_the_bound_everything_counts_as_other() {
        let family = Registry::new().counters(FETCHES);
        for client in ["a", "b", "c", "d", "a"] {
            family.with(&[client]).increment();
        }
        assert_eq!(family.with(&["a"]).value(), 2);
        assert_eq!(family.with(&[OTHER]).value(), 2);
        assert_eq!(family.with(&["b"]).value(), 1);
    }

    #[test]
    fn portions_are_the_whole_family_in_order_whatever_begins_and_ends_meanwhile() {
        let family = Registry::new().gauges(Description::new("lag", "Lag.").labels(&["partition"]));
        let name = |number: i64| format!("{number:02}");
        (0..20).rev().for_each(|number| family.with(&[&name(number)]).set(number));
        let (mut read, mut last) = (Vec::new(), None);
        loop {
            let (portion, next) = family.0.portion(last.as_ref(), 5, Gauge::value);
            read.extend(portion.into_iter().map(|(values, value)| (values[0].to_string(), value)));
            let Some(next) = next else { break };
            // Its end does not lose the place.
            family.remove(&[&next[0]]);
            family.with(&["00a"]).set(7);
            last = Some(next);
        }
        assert_eq!(read, (0..20).map(|number| (name(number), number)).collect::<Vec<_>>());
    }

    #[test]
    fn folding_keeps_the_sum_and_makes_room() {
        let family = Registry::new().counters(FETCHES);
        family.with(&["b"]).add(5);
        let a = family.with(&["a"]);
        a.add(7);
        let again = a.clone();
        let a = family.fold(&["a"], a).expect_err("a second handle exists");
        drop(again);
        family.fold(&["a"], a).expect("the last handle");
        assert_eq!(family.with(&[OTHER]).value(), 7);
        family.with(&["c"]).increment();
        assert_eq!(family.with(&["c"]).value(), 1);
        let other = family.with(&[OTHER]);
        assert!(family.fold(&[OTHER], other).is_err(), "the rest cannot be folded into itself");
    }

    #[test]
    fn folded_histograms_keep_their_counts() {
        let family = Registry::new().histograms(Description::new("wait", "Wait.").labels(&["client_id"]), &[1, 2]);
        let a = family.with(&["a"]);
        a.record(2);
        family.fold(&["a"], a).expect("the only handle");
        let other = family.with(&[OTHER]);
        assert_eq!((other.count(), other.sum()), (1, 2));
    }
}
