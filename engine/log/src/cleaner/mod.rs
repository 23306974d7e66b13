//! Log compaction, which removes the records that a later record with the same key has superseded.
//!
//! A *pass* maps the keys of the *dirty* records, which no pass has seen yet, to their latest offsets. It then copies
//! the segments from the start of the log without the superseded records, and swaps each copy in. See
//! docs/design/compaction.md.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `cleanable` | Which segments may be cleaned, and whether that is due |
//! | `pass` | The steps of a pass, and when it is abandoned |
//! | `key_map`, `filter` | Which records and batches are retained; no I/O |
//! | `segment_io` | Sequential reads and writes of segment files |
//! | `swap`, `checkpoint` | The crash-safe replacement of segments, and the first dirty offset |
//! | `metrics` | Kafka's metrics of the log cleaner |
//!
//! # Invariants
//! - Only finalized segments below the last stable offset are cleaned, so a record is removed only for one that is
//!   committed and durable.
//! - A retained batch keeps its offset range and its leader epoch, and a retained record keeps its offset.
//! - Every segment still ends at the base offset of the next one, and every leader epoch still begins with a batch.
//!   Recovery and replication can therefore tell compaction from loss.

pub(crate) mod checkpoint;
mod cleanable;
mod filter;
mod key_map;
mod metrics;
mod pass;
mod segment_io;
pub(crate) mod swap;

use std::time::Duration;

pub(crate) use checkpoint::CleanerState;
pub use cleanable::CleanableRange;
pub(crate) use filter::CleanedSegment;
pub use metrics::CleanerMetrics;
pub use pass::{CleanError, Cleaner, CleanerStats};
pub(crate) use segment_io::SegmentWriter;

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CompactionConfig {
    /// `delete.retention.ms`: how long a tombstone or a marker outlives the records that it refers to.
    pub delete_retention: Duration,
    /// `min.cleanable.dirty.ratio`: the share of dirty bytes above which the log is cleaned.
    pub min_dirty_ratio: f64,
    /// `min.compaction.lag.ms`: a segment with a younger record is not cleaned.
    pub min_lag: Duration,
    /// `max.compaction.lag.ms`: a log with an older dirty record is cleaned whatever its dirty ratio.
    pub max_lag: Duration,
}
