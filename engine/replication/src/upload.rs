//! Tracks a leader's uploads to the remote WAL, to decide whether followers wait for an object or use direct
//! replication.
//!
//! This module performs no I/O. Appended records are reported with [`UploadProgress::on_enqueued`], and the combiner's
//! result with [`UploadProgress::on_published`] or [`UploadProgress::on_failed`].
//! ```text
//!   ... uploaded, or a gap served by direct replication | in flight | not yet enqueued |
//!                                                   in_flight   enqueued_end      log end offset
//! ```
//! `in_flight <= enqueued_end` always holds, and followers never wait for offsets below `in_flight`. Gaps are allowed
//! (R12). No offset is enqueued twice in one leader epoch.

use std::collections::VecDeque;
use std::time::Duration;

use sakia_protocol::ids::Offset;

use super::fetch_plan::FallbackReason;
use super::limits::UPLOAD_MARKS_MAX;

/// The records after the previous mark and below `next` were enqueued no earlier than `at`.
#[derive(Clone, Copy, Debug)]
struct EnqueueMark {
    next: Offset,
    at: Duration,
}

/// The upload progress of one partition on its leader.
#[derive(Clone, Debug)]
pub struct UploadProgress {
    fallback_after: Duration,
    in_flight: Offset,
    enqueued_end: Offset,
    marks: VecDeque<EnqueueMark>,
    /// Ranges above `in_flight` whose uploads finished out of order, sorted by offset.
    finished_early: Vec<(Offset, Offset)>,
    /// Set after a failed or timed-out upload, to the offset at which uploads resumed. A successful upload from there
    /// on clears it.
    fallback_from: Option<Offset>,
    /// The end of the last records that adaptive replication chose not to upload, and the reason.
    bypassed: Option<(Offset, FallbackReason)>,
}

impl UploadProgress {
    /// Starts tracking at `from`, the log end offset at the start of the leader epoch.
    pub fn new(from: Offset, fallback_after: Duration) -> Self {
        Self {
            fallback_after,
            in_flight: from,
            enqueued_end: from,
            marks: VecDeque::new(),
            finished_early: Vec::new(),
            fallback_from: None,
            bypassed: None,
        }
    }

    pub fn enqueued_end(&self) -> Offset {
        self.enqueued_end
    }

    /// Returns the first offset whose upload is pending, or [`Self::enqueued_end`] if there is none.
    pub fn in_flight(&self) -> Offset {
        self.in_flight
    }

    /// Returns whether an upload has finished while an earlier one is still pending.
    pub fn has_finished_early(&self) -> bool {
        !self.finished_early.is_empty()
    }

    /// Returns whether followers use direct replication until an upload succeeds again.
    pub fn is_in_fallback(&self) -> bool {
        self.fallback_from.is_some() && self.bypassed.is_none_or(|(end, _)| end != self.enqueued_end)
    }

    /// Returns whether the partition is not in a fallback, and its newest records have not bypassed a slow bucket.
    pub fn is_on_time(&self) -> bool {
        !self.is_in_fallback() && self.bypassed != Some((self.enqueued_end, FallbackReason::UploadLate))
    }

    /// Returns the reason of the last [`Self::bypass_to`], if `offset` precedes the end of its records.
    pub fn bypass_reason(&self, offset: Offset) -> Option<FallbackReason> {
        self.bypassed.filter(|(end, _)| offset < *end).map(|(_, reason)| reason)
    }

    /// Records that all records below `next` have been enqueued with the combiner.
    pub fn on_enqueued(&mut self, next: Offset, now: Duration) {
        assert!(next > self.enqueued_end, "enqueued offset must advance: {next} after {}", self.enqueued_end);
        self.enqueued_end = next;
        let resolution = self.fallback_after / 64;
        match self.marks.back_mut() {
            Some(last) if now.saturating_sub(last.at) < resolution => last.next = next,
            _ => self.marks.push_back(EnqueueMark { next, at: now }),
        }
        if self.marks.len() > UPLOAD_MARKS_MAX {
            self.marks[1].at = self.marks[0].at;
            self.marks.pop_front();
        }
    }

    pub fn on_published(&mut self, base: Offset, next: Offset) {
        self.on_finished(base, next);
        if self.fallback_from.is_some_and(|since| base >= since) {
            self.fallback_from = None;
        }
    }

    /// Records that the upload of `base..next` failed. Followers get that range by direct replication.
    pub fn on_failed(&mut self, base: Offset, next: Offset) {
        self.on_finished(base, next);
        self.fallback_from = self.fallback_from.or(Some(self.enqueued_end));
    }

    fn on_finished(&mut self, base: Offset, next: Offset) {
        assert!(base < next && next <= self.enqueued_end, "range {base}..{next} was never enqueued");
        if next <= self.in_flight {
            return;
        }
        // Adjacent ranges are merged, so there are about as many as there are PUTs in flight.
        let position = self.finished_early.partition_point(|range| range.0 < base);
        match position.checked_sub(1).map(|before| &mut self.finished_early[before]) {
            Some(before) if before.1 >= base => before.1 = before.1.max(next),
            _ => self.finished_early.insert(position, (base, next)),
        }
        while let Some(first) = self.finished_early.first().copied().filter(|first| first.0 <= self.in_flight) {
            self.in_flight = self.in_flight.max(first.1);
            self.finished_early.remove(0);
        }
        while self.marks.pop_front_if(|mark| mark.next <= self.in_flight).is_some() {}
    }

    /// Returns the time at which the oldest pending upload times out.
    pub fn deadline(&self) -> Option<Duration> {
        self.marks.front().map(|mark| mark.at + self.fallback_after)
    }

    /// Abandons all pending uploads if the oldest has timed out, and resumes at the log end offset. Everything in
    /// between becomes a gap.
    ///
    /// Returns whether it did, in which case the caller must reclaim the leases that the combiner still holds. Uploads
    /// that complete later are still accepted.
    #[must_use]
    pub fn abandon_if_overdue(&mut self, log_end_offset: Offset, now: Duration) -> bool {
        if self.deadline().is_none_or(|at| now < at) {
            return false;
        }
        assert!(log_end_offset >= self.enqueued_end, "enqueued offset must not exceed the log end offset");
        self.enqueued_end = log_end_offset;
        self.in_flight = log_end_offset;
        self.marks.clear();
        self.finished_early.clear();
        self.fallback_from = Some(log_end_offset);
        true
    }

    /// Skips to the given offset because the records below it are no longer in memory. They become a gap.
    pub fn skip_to(&mut self, log_end_offset: Offset) {
        assert!(log_end_offset >= self.enqueued_end, "enqueued offset must not exceed the log end offset");
        if log_end_offset > self.enqueued_end {
            let from = std::mem::replace(&mut self.enqueued_end, log_end_offset);
            self.on_finished(from, log_end_offset);
        }
    }

    /// Skips to the given offset because direct replication was chosen. No upload follows that could end a fallback, so
    /// this ends it.
    pub fn bypass_to(&mut self, offset: Offset, reason: FallbackReason) {
        self.skip_to(offset);
        self.bypassed = Some((offset, reason));
        self.fallback_from = None;
    }

    /// Returns the time at which the upload of `offset` times out, or `None` if it is not pending.
    pub fn wait_until(&self, offset: Offset) -> Option<Duration> {
        if offset >= self.enqueued_end || offset < self.in_flight {
            return None;
        }
        if self.finished_early.iter().any(|range| range.0 <= offset && offset < range.1) {
            return None;
        }
        let mark = self.marks.iter().find(|mark| offset < mark.next)?;
        Some(mark.at + self.fallback_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FALLBACK: Duration = Duration::from_millis(1000);

    fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    fn at(value: i64) -> Offset {
        Offset::new(value)
    }

    #[test]
    fn out_of_order_upload_leaves_earlier_range_pending() {
        let mut upload = UploadProgress::new(at(10), FALLBACK);
        upload.on_enqueued(at(20), ms(0));
        upload.on_enqueued(at(30), ms(100));
        upload.on_published(at(20), at(30));
        assert_eq!(upload.in_flight(), at(10));
        assert_eq!(upload.wait_until(at(10)), Some(ms(1000)));
        upload.on_published(at(10), at(20));
        assert_eq!(upload.in_flight(), at(30));
        assert_eq!(upload.deadline(), None);
    }

    #[test]
    fn timed_out_upload_causes_fallback_until_a_later_upload_succeeds() {
        let mut upload = UploadProgress::new(at(0), FALLBACK);
        upload.on_enqueued(at(10), ms(0));
        assert!(!upload.abandon_if_overdue(at(12), ms(999)));
        assert!(upload.abandon_if_overdue(at(12), ms(1000)));
        assert_eq!((upload.in_flight(), upload.enqueued_end()), (at(12), at(12)));
        assert!(upload.is_in_fallback());
        upload.on_published(at(0), at(10));
        assert!(upload.is_in_fallback(), "an upload from before the timeout does not end the fallback");
        upload.on_enqueued(at(20), ms(1100));
        upload.on_published(at(12), at(20));
        assert!(!upload.is_in_fallback());
    }

    #[test]
    fn marks_are_bounded_and_keep_the_earliest_time() {
        let mut upload = UploadProgress::new(at(0), FALLBACK);
        for step in 1..1000 {
            upload.on_enqueued(at(step), ms(u64::try_from(step).expect("should fit in u64") * 100));
        }
        assert_eq!(upload.marks.len(), UPLOAD_MARKS_MAX);
        assert_eq!(upload.deadline(), Some(ms(1100)));
    }

    #[test]
    fn skipped_range_does_not_block_later_uploads() {
        let mut upload = UploadProgress::new(at(10), FALLBACK);
        upload.on_enqueued(at(20), ms(0));
        upload.skip_to(at(50));
        upload.on_enqueued(at(60), ms(500));
        assert_eq!(upload.wait_until(at(30)), None);
        upload.on_published(at(10), at(20));
        assert_eq!(upload.in_flight(), at(50));
        assert_eq!(upload.deadline(), Some(ms(1500)));
    }

    #[test]
    fn bypass_is_no_fallback_even_if_an_earlier_upload_fails() {
        let mut upload = UploadProgress::new(at(0), FALLBACK);
        upload.on_enqueued(at(10), ms(0));
        upload.bypass_to(at(20), FallbackReason::Adaptive);
        assert_eq!((upload.wait_until(at(5)), upload.wait_until(at(15))), (Some(ms(1000)), None));
        upload.on_failed(at(0), at(10));
        assert!(!upload.is_in_fallback());
        assert_eq!([19, 20].map(|offset| upload.bypass_reason(at(offset))), [Some(FallbackReason::Adaptive), None]);
        upload.bypass_to(at(30), FallbackReason::Adaptive);
        upload.on_enqueued(at(40), ms(100));
        assert!(!upload.is_in_fallback());
    }

    #[test]
    fn failed_ranges_are_not_awaited() {
        let mut upload = UploadProgress::new(at(0), FALLBACK);
        upload.on_enqueued(at(10), ms(0));
        upload.on_failed(at(0), at(10));
        assert_eq!(upload.wait_until(at(5)), None);
        assert!(upload.is_in_fallback());
    }
}
