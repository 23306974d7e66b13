//! Declares a metric together with the field that holds its handle.

use crate::registry::{Counters, Description, Gauges, Histograms, Registry};
use crate::{Counter, Gauge, Histogram, LocalCounter};

/// Declares a struct of metrics, and its constructor `new(&Registry)`, which registers them.
///
/// A field has one of three forms:
///
/// - `field: Type = description` declares a metric. The type is its kind, and **the doc comment is its help text**.
/// - `field: Type` embeds another struct of metrics.
/// - `field: Type => |registry| value` initializes anything else.
///
/// ```
/// use sakia_metrics::{Counter, Counters, Registry, declare_metrics, metric};
///
/// declare_metrics! {
///     pub struct UploadMetrics {
///         /// Objects uploaded.
///         pub objects: Counter = metric("objects_total"),
///         /// Failed uploads, by reason.
///         pub failures: Counters = metric("failures_total").labels(&["reason"]),
///     }
/// }
///
/// UploadMetrics::new(&Registry::new()).failures.with(&["timeout"]).increment();
/// ```
///
/// If all metrics have the same labels, `struct Name in Families` declares two structs: `Families` is registered, and
/// its method `with` returns a `Name` with the series of one set of label values. Its method `remove` removes them.
///
/// ```
/// use sakia_metrics::{LocalCounter, Registry, declare_metrics, metric};
///
/// declare_metrics! {
///     pub struct TopicMetrics in TopicFamilies {
///         /// Bytes appended by producers.
///         pub bytes_in: LocalCounter = metric("bytes_in_total").labels(&["topic"]),
///     }
/// }
///
/// TopicFamilies::new(&Registry::new()).with(&["orders"]).bytes_in.add(100);
/// ```
#[macro_export]
macro_rules! declare_metrics {
    (
        $(#[$attribute:meta])*
        $vis:vis struct $name:ident {
            $($(#[doc = $help:literal])* $field_vis:vis $field:ident: $type:ty $(= $metric:expr)? $(=> $init:expr)?,)*
        }
    ) => {
        $(#[$attribute])*
        $vis struct $name {
            $($(#[doc = $help])* $field_vis $field: $type,)*
        }

        impl $name {
            /// Registers the metrics, or looks them up if they are already registered.
            pub fn new(registry: &$crate::Registry) -> Self {
                Self {
                    $($field: $crate::declare_metrics!(@new registry, $type, [$($help),*] $(= $metric)? $(=> $init)?),)*
                }
            }
        }
    };
    (
        $(#[$attribute:meta])*
        $vis:vis struct $name:ident in $families:ident {
            $($(#[doc = $help:literal])* $field_vis:vis $field:ident: $type:ty $(= $metric:expr)?,)*
        }
    ) => {
        $(#[$attribute])*
        $vis struct $name {
            $($(#[doc = $help])* $field_vis $field: $type,)*
        }

        $crate::declare_metrics! {
            #[doc = concat!("The families of [`", stringify!($name), "`].")]
            #[derive(Clone)]
            $vis struct $families {
                $($(#[doc = $help])* $field: <$type as $crate::Series>::Family $(= $metric)?,)*
            }
        }

        impl $families {
            /// Returns the series for `values`, and creates them if necessary.
            pub fn with(&self, values: &[&str]) -> $name {
                $name { $($field: $crate::Series::with(&self.$field, values),)* }
            }

            /// Removes the series for `values` from future scrapes.
            pub fn remove(&self, values: &[&str]) {
                $(<$type as $crate::Series>::remove(&self.$field, values);)*
            }
        }

        impl $crate::Series for $name {
            type Family = $families;

            fn with(families: &$families, values: &[&str]) -> Self {
                families.with(values)
            }

            fn remove(families: &$families, values: &[&str]) {
                families.remove(values);
            }
        }
    };
    (@new $registry:ident, $type:ty, [$($help:literal),*] = $metric:expr) => {
        // Each line of a doc comment begins with a space, which separates it from the previous line.
        $crate::Declaration::register($metric, $registry, concat!($($help),*).trim_ascii_start())
    };
    (@new $registry:ident, $type:ty, $help:tt => $init:expr) => {{
        let init: fn(&$crate::Registry) -> $type = $init;
        init($registry)
    }};
    (@new $registry:ident, $type:ty, $help:tt) => {
        <$type>::new($registry)
    };
}

/// What [`declare_metrics!`] accepts as the description of a field of type `T`.
pub trait Declaration<T> {
    fn register(self, registry: &Registry, help: &'static str) -> T;
}

/// Implements [`Declaration`] for a family, and for the only series of a family without labels.
macro_rules! declarations {
    ($family:ty, $series:ty, $register:ident) => {
        impl Declaration<$family> for Description {
            fn register(self, registry: &Registry, help: &'static str) -> $family {
                registry.$register(self.help(help))
            }
        }

        impl Declaration<$series> for Description {
            fn register(self, registry: &Registry, help: &'static str) -> $series {
                registry.$register(self.help(help)).with(&[])
            }
        }
    };
}

declarations!(Counters, Counter, counters);
declarations!(Gauges, Gauge, gauges);
declarations!(Histograms, Histogram, histograms);

/// The type of a field that is declared with [`Description::summary_of`]. Values are recorded in the histogram.
#[derive(Clone)]
pub struct Summary;

impl Declaration<Summary> for Description {
    fn register(self, registry: &Registry, help: &'static str) -> Summary {
        registry.summaries(self.help(help));
        Summary
    }
}

/// Declares one metric under several names.
impl<T, D: Declaration<T>, const N: usize> Declaration<[T; N]> for [D; N] {
    fn register(self, registry: &Registry, help: &'static str) -> [T; N] {
        self.map(|description| description.register(registry, help))
    }
}

/// The type of a field in a struct that [`declare_metrics!`] declares together with its families.
pub trait Series {
    type Family;

    fn with(family: &Self::Family, values: &[&str]) -> Self;

    fn remove(family: &Self::Family, values: &[&str]);
}

macro_rules! series {
    ($series:ty, $family:ty $(, $convert:ident)?) => {
        impl Series for $series {
            type Family = $family;

            fn with(family: &$family, values: &[&str]) -> Self {
                family.with(values)$(.$convert())?
            }

            fn remove(family: &$family, values: &[&str]) {
                family.remove(values);
            }
        }
    };
}

series!(Counter, Counters);
series!(LocalCounter, Counters, local);
series!(Gauge, Gauges);

#[cfg(test)]
mod tests {
    use crate::{Counter, Gauge, Registry, metric};

    declare_metrics! {
        struct TopicMetrics in TopicFamilies {
            /// Bytes that were
            /// appended.
            bytes: Counter = metric("bytes_total").labels(&["topic"]),
            /// Lag.
            lag: Gauge = metric("lag").labels(&["topic"]),
        }
    }

    #[test]
    fn doc_comment_is_help_text() {
        let registry = Registry::new();
        TopicFamilies::new(&registry);
        let families: Vec<_> = registry.describe().iter().map(|family| (family.kind, family.help)).collect();
        assert_eq!(families, [("counter", "Bytes that were appended."), ("gauge", "Lag.")]);
    }

    #[test]
    fn series_of_one_label_value_are_created_and_removed_together() {
        let registry = Registry::new();
        let families = TopicFamilies::new(&registry);
        let count_series = || {
            let mut page = String::new();
            registry.render(&mut page);
            page.matches("{topic=\"orders\"} 7").count()
        };
        let topic = families.with(&["orders"]);
        topic.bytes.add(7);
        topic.lag.set(7);
        assert_eq!(count_series(), 2);
        families.remove(&["orders"]);
        assert_eq!(count_series(), 0);
    }
}
