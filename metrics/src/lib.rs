//! What the broker counts, and how it is shown to Prometheus.
//!
//! A [`Registry`] holds families; a family (name, help, kind, label names) holds series, one per combination of label
//! values. A series is reached through a handle ([`Counter`], [`Gauge`], [`Histogram`]) that is kept by whoever counts.
//! Reading order: `label.rs`, `series.rs`, `recent.rs`, `registry.rs`, `summary.rs`, `text.rs`.
//!
//! Invariant: recording never fails and takes no lock, but in a [precise](Description::precise) series its own, which a scrape holds to copy it;
//! a scrape reads and changes nothing.
//! Invariant: a family has at most its bound of series plus one; what comes beyond it is counted in the series whose
//! label values are all [`OTHER`], so that sums over a family stay exact.
//! Cost: recording is one atomic addition (a histogram: two). Only finding a handle takes the family's lock; a scrape holds that while it
//! reads numbers, never while it writes text.

mod label;
mod recent;
mod registry;
mod series;
mod summary;
mod text;

pub use label::{LABEL_BYTES_MAX, NONE, OTHER, label_value};
pub use registry::{Counters, Described, Description, Gauges, Histograms, Registry, SERIES_MAX, Whole};
pub use series::{Counter, Gauge, Histogram, LATENCY_MICROS, STORE_MICROS, Unit};
pub use summary::TURNS_KEPT;
pub use text::{Format, Page};
