//! Determines which segments of a log may be cleaned, and whether cleaning them is due. The rules are Kafka's.

use std::rc::Rc;
use std::time::Duration;

use sakia_protocol::batch::{BatchHeader, HEADER_LEN};
use sakia_protocol::ids::Offset;

use super::CompactionConfig;
use crate::LogError;
use crate::segment::{Position, SegmentStage, millis};
use crate::segments::SegmentStore;

/// A finalized segment as it was when the log was examined.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSpan {
    pub(super) base: Offset,
    /// The base offset of the next segment.
    pub(super) next: Offset,
    pub(super) len: Position,
    /// The time (ms) of the last modification. It replaces a missing first timestamp.
    modified_ms: i64,
}

/// The segments that a pass would clean, of which at least one is dirty.
#[derive(Clone, Debug)]
pub struct CleanableRange {
    pub(super) config: CompactionConfig,
    pub(super) truncations: u64,
    pub(super) first_dirty: Offset,
    /// The segments from the start of the log.
    pub(super) segments: Vec<SegmentSpan>,
    /// How long ago the oldest dirty record exceeded `max.compaction.lag.ms`, or zero if it has not.
    pub overdue: Duration,
    /// Whether the pass retains tombstones and markers even after their delete horizon. The caller sets this while a
    /// replica may not have received them.
    pub retains_expired: bool,
}

impl CleanableRange {
    pub(super) fn dirty_segments(&self) -> &[SegmentSpan] {
        &self.segments[self.segments.partition_point(|segment| segment.next <= self.first_dirty)..]
    }

    pub fn dirty_bytes(&self) -> u64 {
        self.dirty_segments().iter().map(|segment| segment.len.in_file()).sum()
    }

    pub fn dirty_percent(&self) -> u64 {
        100 * self.dirty_bytes() / self.segments.iter().map(|segment| segment.len.in_file()).sum::<u64>().max(1)
    }

    /// Returns whether the log has exceeded `min.cleanable.dirty.ratio` or `max.compaction.lag.ms`.
    pub fn is_due(&self) -> bool {
        let bytes = |segments: &[SegmentSpan]| segments.iter().map(|segment| f64::from(segment.len.get())).sum::<f64>();
        let dirty_ratio = bytes(self.dirty_segments()) / bytes(&self.segments).max(1.0);
        dirty_ratio > self.config.min_dirty_ratio || !self.overdue.is_zero()
    }

    /// Returns the finalized segments that end at or below `below` and are older than `min.compaction.lag.ms`, if any
    /// of them is dirty.
    pub(crate) async fn find(
        store: &Rc<SegmentStore>,
        config: CompactionConfig,
        first_dirty: Offset,
        below: Offset,
        now_ms: i64,
    ) -> Result<Option<Self>, LogError> {
        let segments = store
            .segments()
            .closed()
            .take_while(|(segment, next)| segment.stage == SegmentStage::Finalized && *next <= below)
            .map(|(segment, next)| SegmentSpan {
                base: segment.base,
                next,
                len: segment.end,
                modified_ms: segment.modified_ms,
            })
            .collect();
        let truncations = store.segments().truncations;
        let mut cleanable =
            Self { config, truncations, first_dirty, segments, overdue: Duration::ZERO, retains_expired: false };
        match cleanable.apply_lags(store, now_ms).await {
            Ok(()) => Ok((!cleanable.dirty_segments().is_empty()).then_some(cleanable)),
            // Retention or a truncation has removed a segment in the meantime.
            Err(LogError::OutOfRange { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Excludes the segments that are too young, and determines how overdue the others are. With the default lags, this
    /// reads nothing.
    async fn apply_lags(&mut self, store: &Rc<SegmentStore>, now_ms: i64) -> Result<(), LogError> {
        let CompactionConfig { min_lag, max_lag, .. } = self.config;
        let overdue_before_ms = now_ms.saturating_sub(millis(max_lag));
        for at in self.segments.len() - self.dirty_segments().len()..self.segments.len() {
            let segment = self.segments[at];
            if !min_lag.is_zero() {
                let newest_ms = store.largest_timestamp_ms(segment.base).await?;
                let newest_ms = newest_ms.ok_or_else(|| store.segments().out_of_range(segment.base))?;
                if newest_ms > now_ms.saturating_sub(millis(min_lag)) {
                    self.segments.truncate(at);
                    break;
                }
            }
            if overdue_before_ms > 0 {
                let overdue_ms = overdue_before_ms.saturating_sub(first_timestamp_of(store, segment).await?);
                self.overdue = self.overdue.max(Duration::from_millis(overdue_ms.max(0).cast_unsigned()));
            }
        }
        Ok(())
    }
}

/// Returns the timestamp (ms) of a segment's first batch, which is read only once.
async fn first_timestamp_of(store: &Rc<SegmentStore>, span: SegmentSpan) -> Result<i64, LogError> {
    if let Some(known_ms) = store.segments().get(span.base).and_then(|segment| segment.first_timestamp_ms) {
        return Ok(known_ms);
    }
    let file = store.open_for_read(span.base).await?;
    let head = store.read_bytes(&file, span.base, Position::ZERO, HEADER_LEN).await?;
    let first_ms = BatchHeader::parse(&head).ok().map(|batch| batch.max_timestamp_ms).filter(|ms| *ms >= 0);
    let first_ms = first_ms.unwrap_or(span.modified_ms);
    if let Some(segment) = store.segments_mut().get_mut(span.base) {
        segment.first_timestamp_ms = Some(first_ms);
    }
    Ok(first_ms)
}
