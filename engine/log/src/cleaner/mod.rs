//! Log compaction, which removes the records that a later record with the same key has superseded.

use std::time::Duration;

/// The compaction settings of one log.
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
