//! Retention policy: selects the oldest segments to delete by log start offset, size and age.
//!
//! This module performs no I/O. As in Kafka, only whole segments are deleted, oldest first, and never one with a record
//! at or above the high watermark.
//!
//! A segment's age is based on [`largest_timestamp_ms`], so a far-future timestamp blocks time-based retention. This is
//! reported in `RetentionDecision::future`, and size-based retention still applies. With tiered storage, such a segment
//! is aged from its last modification instead.

use std::time::Duration;

use sakia_protocol::ids::Offset;

use crate::segment::millis;

/// Returns the time (ms) from which the age of a local or remote segment is measured. As in Kafka, this is the
/// largest timestamp of its records or, if none has one, the time at which the segment was last modified.
pub fn largest_timestamp_ms(max_record_timestamp_ms: Option<i64>, modified_ms: i64) -> i64 {
    max_record_timestamp_ms.filter(|timestamp_ms| *timestamp_ms >= 0).unwrap_or(modified_ms)
}

/// The properties of a segment that retention considers. Lists of them are ordered oldest first and end with the active
/// segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentSummary {
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The total size of the segment's batches.
    pub bytes: u64,
    /// The segment's [`largest_timestamp_ms`], or `None` if it has not been loaded.
    pub largest_timestamp_ms: Option<i64>,
    /// The time (ms) of the last modification. Set only if segments are copied to tiered storage before deletion.
    pub modified_ms: Option<i64>,
}

impl SegmentSummary {
    /// Returns the time (ms) from which the segment's age is measured.
    fn aged_from(&self, now_ms: i64) -> Option<i64> {
        let largest_ms = self.largest_timestamp_ms?;
        if largest_ms > now_ms { self.modified_ms.or(Some(largest_ms)) } else { Some(largest_ms) }
    }

    /// Returns whether the segment has records and has exceeded the age limit.
    pub(crate) fn is_expired(&self, config: RetentionConfig, now_ms: i64) -> bool {
        self.bytes > 0 && self.aged_from(now_ms).is_some_and(|since_ms| config.is_expired(since_ms, now_ms))
    }
}

/// The retention limits, `retention.bytes` and `retention.ms`. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetentionConfig {
    /// The minimum log size to retain.
    pub bytes: Option<u64>,
    /// The age after which a segment may be deleted.
    pub age: Option<Duration>,
}

impl RetentionConfig {
    /// Returns whether a segment with this [`largest_timestamp_ms`] has exceeded the age limit.
    pub fn is_expired(&self, largest_timestamp_ms: i64, now_ms: i64) -> bool {
        self.age.is_some_and(|age| now_ms.saturating_sub(largest_timestamp_ms) > millis(age))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetentionDecision {
    /// The number of oldest segments to delete. If it includes the active segment, that segment must be rolled first.
    pub segments: usize,
    /// The timestamp that blocks time-based retention of the oldest remaining segment, if it is more than a day in the
    /// future.
    pub future: Option<i64>,
}

const FUTURE_MS: i64 = 24 * 3600 * 1000;

/// Returns whether a timestamp is far enough in the future (more than a day) to warrant a warning that it blocks
/// retention.
pub fn is_far_ahead(timestamp_ms: i64, now_ms: i64) -> bool {
    timestamp_ms.saturating_sub(now_ms) > FUTURE_MS
}

/// Determines how many of the oldest segments can be deleted.
pub fn decide(
    segments: &[SegmentSummary],
    config: RetentionConfig,
    log_start: Offset,
    high_watermark: Offset,
    now_ms: i64,
) -> RetentionDecision {
    let mut remaining_bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let mut deleted = 0;
    for segment in segments {
        let is_active = deleted + 1 == segments.len();
        let below_start = segment.next <= log_start && !is_active;
        let too_old = segment.is_expired(config, now_ms);
        let too_large = config.bytes.is_some_and(|bytes| remaining_bytes - segment.bytes >= bytes) && !is_active;
        if segment.bytes == 0 || segment.next > high_watermark || !(below_start || too_old || too_large) {
            break;
        }
        remaining_bytes -= segment.bytes;
        deleted += 1;
    }
    let next = segments.get(deleted).and_then(|segment| segment.aged_from(now_ms));
    let future = next.filter(|newest| config.age.is_some() && is_far_ahead(*newest, now_ms));
    RetentionDecision { segments: deleted, future }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns four segments of 100 bytes and ten records each, one second apart. The last is active.
    fn segments() -> Vec<SegmentSummary> {
        (1..=4)
            .map(|number| SegmentSummary {
                next: Offset::new(number * 10),
                bytes: 100,
                largest_timestamp_ms: Some(number * 1000),
                modified_ms: None,
            })
            .collect()
    }

    fn deleted(bytes: Option<u64>, age_ms: Option<u64>, log_start: i64, high_watermark: i64, now_ms: i64) -> usize {
        let config = RetentionConfig { bytes, age: age_ms.map(Duration::from_millis) };
        decide(&segments(), config, Offset::new(log_start), Offset::new(high_watermark), now_ms).segments
    }

    #[test]
    fn size_retention_keeps_at_least_retention_bytes() {
        let cases = [(400, 0), (399, 0), (301, 0), (300, 1), (201, 1), (200, 2), (100, 3), (0, 3)];
        for (bytes, expected) in cases {
            assert_eq!(deleted(Some(bytes), None, 0, 40, 0), expected, "{bytes}");
        }
    }

    #[test]
    fn time_retention_deletes_expired_segments_including_the_active_one() {
        let cases = [(1500, 0), (1501, 1), (2501, 2), (3501, 3), (4500, 3), (4501, 4)];
        for (now, expected) in cases {
            assert_eq!(deleted(None, Some(500), 0, 40, now), expected, "{now}");
        }
    }

    #[test]
    fn records_at_or_above_high_watermark_are_retained() {
        assert_eq!(deleted(None, Some(500), 0, 19, 1_000_000), 1);
        assert_eq!(deleted(Some(0), None, 0, 9, 0), 0);
    }

    #[test]
    fn closed_segments_below_log_start_offset_are_deleted() {
        assert_eq!(deleted(None, None, 19, 40, 0), 1);
        assert_eq!(deleted(None, None, 20, 40, 0), 2);
        assert_eq!(deleted(None, None, 40, 40, 0), 3);
    }

    #[test]
    fn tiered_segment_with_future_timestamp_expires_by_modification_time() {
        let mut list = segments();
        list[0].largest_timestamp_ms = Some(i64::MAX);
        list[0].modified_ms = Some(1000);
        let config = RetentionConfig { bytes: None, age: Some(Duration::from_millis(500)) };
        let decided = |now_ms| decide(&list, config, Offset::ZERO, Offset::new(40), now_ms);
        assert_eq!([1500, 1501, 2501].map(|now_ms| decided(now_ms).segments), [0, 1, 2]);
        assert_eq!(decided(1500).future, None, "the future timestamp does not block retention");
    }

    #[test]
    fn future_timestamp_is_reported_and_blocks_only_time_retention() {
        let mut list = segments();
        list[0].largest_timestamp_ms = Some(10 * 365 * 24 * 3600 * 1000);
        let decided = |config| decide(&list, config, Offset::ZERO, Offset::new(40), 100_000);
        let by_age = decided(RetentionConfig { bytes: None, age: Some(Duration::from_millis(500)) });
        assert_eq!(by_age, RetentionDecision { segments: 0, future: list[0].largest_timestamp_ms });
        let by_both = decided(RetentionConfig { bytes: Some(100), age: Some(Duration::from_secs(1000)) });
        assert_eq!(by_both, RetentionDecision { segments: 3, future: None });
    }
}
