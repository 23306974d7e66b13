//! Retention policy: selects the oldest segments to delete by log start offset, size and age.
//!
//! This module performs no I/O. As in Kafka, only whole segments are deleted, oldest first, and never one with a record
//! at or above the high watermark.
//!
//! A segment's age is based on its largest timestamp, so a far-future timestamp blocks time-based retention. This is
//! reported in `RetentionDecision::future`, and size-based retention still applies. With tiered storage, such a segment
//! is aged from its roll time instead.

use std::time::Duration;

use sakia_protocol::ids::Offset;

/// The properties of a segment that retention considers. Lists of them are ordered oldest first and end with the active
/// segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentSummary {
    /// The offset after the segment's last record.
    pub next: Offset,
    /// The total size of the segment's batches.
    pub bytes: u64,
    /// The largest timestamp (ms), or `None` if no record has one.
    pub max_timestamp_ms: Option<i64>,
    /// The roll time (ms). Set only if segments are copied to tiered storage before deletion.
    pub rolled_ms: Option<i64>,
}

impl SegmentSummary {
    /// Returns the time (ms) from which the segment's age is measured.
    fn aged_from(&self, now_ms: i64) -> Option<i64> {
        let is_future = self.max_timestamp_ms.is_some_and(|newest| newest > now_ms);
        self.rolled_ms.filter(|_| is_future).or(self.max_timestamp_ms)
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

/// The result of a retention check.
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
#[must_use]
pub fn is_far_ahead(timestamp_ms: i64, now_ms: i64) -> bool {
    timestamp_ms.saturating_sub(now_ms) > FUTURE_MS
}

/// Determines how many of the oldest segments can be deleted.
#[must_use]
pub fn decide(
    segments: &[SegmentSummary],
    config: RetentionConfig,
    log_start: Offset,
    high_watermark: Offset,
    now_ms: i64,
) -> RetentionDecision {
    let age_ms = config.age.map(|age| i64::try_from(age.as_millis()).unwrap_or(i64::MAX));
    let mut remaining_bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
    let mut deleted = 0;
    for segment in segments {
        let is_active = deleted + 1 == segments.len();
        let below_start = segment.next <= log_start && !is_active;
        let too_old =
            age_ms.zip(segment.aged_from(now_ms)).is_some_and(|(age, newest)| now_ms.saturating_sub(newest) > age);
        let too_large = config.bytes.is_some_and(|bytes| remaining_bytes - segment.bytes >= bytes) && !is_active;
        if segment.bytes == 0 || segment.next > high_watermark || !(below_start || too_old || too_large) {
            break;
        }
        remaining_bytes -= segment.bytes;
        deleted += 1;
    }
    let next = segments.get(deleted).and_then(|segment| segment.aged_from(now_ms));
    let future = next.filter(|newest| age_ms.is_some() && is_far_ahead(*newest, now_ms));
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
                max_timestamp_ms: Some(number * 1000),
                rolled_ms: None,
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
    fn tiered_segment_with_future_timestamp_expires_by_roll_time() {
        let mut list = segments();
        (list[0].max_timestamp_ms, list[0].rolled_ms) = (Some(i64::MAX), Some(1000));
        let config = RetentionConfig { bytes: None, age: Some(Duration::from_millis(500)) };
        let decided = |now_ms| decide(&list, config, Offset::ZERO, Offset::new(40), now_ms);
        assert_eq!([1500, 1501, 2501].map(|now_ms| decided(now_ms).segments), [0, 1, 2]);
        assert_eq!(decided(1500).future, None, "the future timestamp does not block retention");
    }

    #[test]
    fn future_timestamp_is_reported_and_blocks_only_time_retention() {
        let mut list = segments();
        list[0].max_timestamp_ms = Some(10 * 365 * 24 * 3600 * 1000);
        let decided = |config| decide(&list, config, Offset::ZERO, Offset::new(40), 100_000);
        let by_age = decided(RetentionConfig { bytes: None, age: Some(Duration::from_millis(500)) });
        assert_eq!(by_age, RetentionDecision { segments: 0, future: list[0].max_timestamp_ms });
        let by_both = decided(RetentionConfig { bytes: Some(100), age: Some(Duration::from_secs(1000)) });
        assert_eq!(by_both, RetentionDecision { segments: 3, future: None });
    }
}
