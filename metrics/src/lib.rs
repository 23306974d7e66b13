//! A metrics registry with Prometheus and OpenMetrics text exposition.
//!
//! A [`Registry`] contains metric families. A family has a name, a help text, a type and label names, and contains one
//! series per combination of label values. Each module declares its families with [`declare_metrics!`], and keeps
//! handles to their series ([`Counter`], [`Gauge`] or [`Histogram`]). A [`Scrape`] renders all families incrementally,
//! and [`samples`] parses the result. [`Limits`] collects how close the process comes to its configurable limits.
//!
//! - Recording never fails and costs one atomic addition, or two for a histogram. It takes no lock, except that a
//!   [precise](Description::precise) histogram has its own lock, which a scrape holds while copying it.
//! - Code that runs for every request or batch uses a [`LocalCounter`] or [`LocalHistogram`] instead. Such a handle
//!   belongs to one shard and needs no atomic addition. Only its first update takes a lock.
//! - Looking up a handle takes the lock of the family. A scrape holds that lock while it reads values, but never while
//!   it formats text.
//! - A scrape does not modify or reset any series.
//! - Each family has a series limit. Updates for further label values go to one overflow series whose labels are all
//!   [`OTHER`], so sums over the family remain exact.
//!
//! # Example
//!
//! ```
//! use sakia_metrics::{Counters, Registry, declare_metrics, metric};
//!
//! declare_metrics! {
//!     struct RequestMetrics {
//!         /// Requests that were received.
//!         requests: Counters = metric("requests_total").labels(&["api"]),
//!     }
//! }
//!
//! let registry = Registry::new();
//! RequestMetrics::new(&registry).requests.with(&["Produce"]).increment();
//!
//! let mut page = String::new();
//! registry.render(&mut page);
//! assert!(page.contains(r#"requests_total{api="Produce"} 1"#));
//! ```

mod declare;
mod gauge_guard;
mod label;
mod limit;
mod local;
mod parse;
mod registry;
mod series;
mod summary;
mod text;
mod window;

pub use declare::{Declaration, Series, Summary};
pub use gauge_guard::GaugeGuard;
pub use label::{LABEL_BYTES_MAX, NONE, OTHER, distinct_label_value, is_verbatim_label, label_value};
pub use limit::{LimitGauge, Limits};
pub use local::{LocalCounter, LocalGauge, LocalHistogram};
pub use parse::{Sample, samples};
pub use registry::{Aggregation, Counters, Description, FamilyInfo, Gauges, Histograms, Registry, SERIES_MAX, metric};
pub use series::{Counter, Gauge, Histogram, LATENCY_MICROS, STORE_MICROS, Unit};
pub use summary::WINDOW_TICKS;
pub use text::{Format, Scrape};
