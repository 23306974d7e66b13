//! The leader's plan for filling a new replica through the buckets (R29, R30).
//!
//! This module performs no I/O. A *new replica* is one that a reassignment adds or that has lost its log, until it
//! joins the ISR. The leader first has it skip the records that are in tiered storage ([`ReplicaFill::check_start`]).
//! It then uploads the rest of its log as *fill objects*, a few objects ahead of the replica, and sends references to
//! them ([`ReplicaFill::plan`]). See docs/design/reassignment.md.
//!
//! The tracked ranges are contiguous, and the first one contains the replica's fetch offset.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset};
use usize_cast::{FromUsize, IntoUsize};

use super::catch_up::{DIRECT_PERIODS, Gain, PERIODS_WITHOUT_GAIN_MAX};
use super::fetch_plan::{
    FallbackReason, FetchPlan, FetchPlanContext, ReplicaFetch, ResponseBudget, SentStatus, direct, requires_direct,
    sent_status,
};
use super::limits::{FILL_OBJECT_BYTES, FILL_OBJECTS_AHEAD, FILL_START_TIMEOUT, FILL_TIMEOUT_FACTOR};
use super::progress::DeliveryMode;
use super::wal_index::IndexedSlice;

/// The most that one interval between two fetches counts towards [`FILL_START_TIMEOUT`]. A replica that does not fetch,
/// for example because it is throttled, has not failed to skip ahead.
const START_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How the leader responds to a new replica that may not have reached the first offset that it has to copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FillStart {
    /// Serve the fetch.
    Proceed,
    /// Send nothing, because the leader does not know yet what is in tiered storage.
    Wait,
    /// Return `OFFSET_OUT_OF_RANGE`, which makes the replica restart its log at a later offset.
    Skip,
}

/// The time for which a new replica is held back so that it can skip ahead.
#[derive(Clone, Copy, Default, Debug)]
struct StartWait {
    /// Fixed once it is known, so that the replica does not chase segments that are copied in the meantime.
    target: Option<Offset>,
    last_fetch: Option<Duration>,
    elapsed: Duration,
}

/// The period over which a replica's progress is compared with the leader's.
#[derive(Clone, Copy, Debug)]
struct PacePeriod {
    started_at: Duration,
    /// The bytes that the leader had appended by then.
    earlier_appended_bytes: u64,
    copied_bytes: u64,
    /// How many periods before this one, in a row, the replica has not gained although its window could not grow.
    periods_without_gain: u32,
}

#[derive(Clone, Debug)]
struct FillRange {
    offsets: Range<Offset>,
    /// `None` while the upload is in flight.
    slice: Option<IndexedSlice>,
}

/// The leader's state for one new replica.
#[derive(Clone, Debug)]
pub struct ReplicaFill {
    pub broker: BrokerId,
    /// Whether the fill is in the shard's queue of uploads, or its next records are being read.
    pub is_scheduled: bool,
    broker_epoch: Option<BrokerEpoch>,
    /// `None` once the replica has begun to copy records.
    start: Option<StartWait>,
    fetch_offset: Offset,
    ranges: VecDeque<FillRange>,
    /// The size of the window. No upload starts while there are this many ranges.
    objects_ahead: usize,
    /// The bytes that the replica copied in the period before its window was last doubled. The window doubles again
    /// only if the replica now copies a quarter more. A sufficient gain or a smaller window resets this to 0.
    copied_before_doubling: u64,
    /// `None` while the replica is throttled or uses direct replication.
    period: Option<PacePeriod>,
    /// The end of a period of direct replication for a replica that could not keep pace.
    direct_until: Option<Duration>,
    /// The records below this offset cannot be uploaded.
    direct_below: Offset,
}

impl ReplicaFill {
    /// Creates the state for a replica that has not fetched yet.
    pub fn new(broker: BrokerId) -> Self {
        Self {
            broker,
            is_scheduled: false,
            broker_epoch: None,
            start: Some(StartWait::default()),
            fetch_offset: Offset::ZERO,
            ranges: VecDeque::new(),
            objects_ahead: *FILL_OBJECTS_AHEAD.start(),
            copied_before_doubling: 0,
            period: None,
            direct_until: None,
            direct_below: Offset::ZERO,
        }
    }

    /// Decides whether the replica may copy from its fetch offset. `first_offset` returns the first offset that a new
    /// replica needs, or `None` if that is not known yet.
    ///
    /// A replica that has not reached that offset after [`FILL_START_TIMEOUT`] copies from where it is.
    pub fn check_start(
        &mut self,
        fetch: &ReplicaFetch,
        first_offset: impl FnOnce() -> Option<Offset>,
        now: Duration,
    ) -> FillStart {
        // A lower fetch offset alone does not repeat the check. If the target is inside a batch, the replica restarts
        // its log at the base offset of that batch, and must not be sent back to the target.
        if fetch.broker_epoch > self.broker_epoch {
            // The replica may have lost its log again.
            self.broker_epoch = fetch.broker_epoch;
            self.start = Some(StartWait::default());
            self.advance_to(fetch.fetch_offset);
        }
        let Some(wait) = &mut self.start else { return FillStart::Proceed };
        let previous = wait.last_fetch.replace(now).unwrap_or(now);
        wait.elapsed += now.saturating_sub(previous).min(START_INTERVAL_MAX);
        wait.target = wait.target.or_else(first_offset);
        let has_reached_target = wait.target.is_some_and(|target| fetch.fetch_offset >= target);
        if has_reached_target || wait.elapsed >= FILL_START_TIMEOUT {
            self.start = None;
            return FillStart::Proceed;
        }
        if wait.target.is_some() { FillStart::Skip } else { FillStart::Wait }
    }

    /// Plans the response to an accepted fetch that takes references. References are charged to `budget`.
    #[must_use]
    pub fn plan(
        &mut self,
        fetch: &ReplicaFetch,
        context: FetchPlanContext<'_>,
        budget: &mut ResponseBudget,
    ) -> FetchPlan {
        let offset = fetch.fetch_offset;
        self.advance_to(offset);
        self.direct_until.take_if(|until| *until <= context.now);
        let Some(progress) = context.follower else { return FetchPlan::Empty { until: None } };
        let send_directly = |reason| direct(offset, context.leader.written_offset(), reason);
        let context = FetchPlanContext { fallback_after: context.fallback_after * FILL_TIMEOUT_FACTOR, ..context };
        let (from, until) = match sent_status(offset, progress, context) {
            SentStatus::InFlight { by: DeliveryMode::Direct, until, .. } => {
                return FetchPlan::Empty { until: Some(until) };
            }
            SentStatus::TimedOut => return send_directly(FallbackReason::NoProgress),
            _ if requires_direct(fetch) => return send_directly(FallbackReason::FollowerRequested),
            _ if self.direct_until.is_some() => return send_directly(FallbackReason::NoProgress),
            _ if offset < self.direct_below => return send_directly(FallbackReason::Compacted),
            SentStatus::InFlight { next, until, .. } => (next, Some(until)),
            SentStatus::Nothing => (offset, None),
        };
        // Large batches make larger objects, of which the replica can buffer fewer.
        let mut unwritten_bytes = 0;
        let fitting = self.ranges.iter().take_while(|range| {
            let fits = unwritten_bytes < self.window_bytes();
            unwritten_bytes += range.slice.map_or(0, |slice| slice.raw_length.into_usize());
            fits
        });
        let unsent = fitting.skip_while(|range| range.offsets.end <= from);
        let mut uploaded = unsent.map_while(|range| range.slice).peekable();
        if uploaded.peek().is_none() {
            return FetchPlan::Empty { until };
        }
        let admitted = budget.admit_fill(uploaded, context.bytes_max, context.partition_bytes_max);
        // If the response is full, the next fetch plans again.
        if admitted.is_empty() {
            FetchPlan::Empty { until: Some(context.now) }
        } else {
            FetchPlan::References(admitted)
        }
    }

    /// Doubles the window of a replica that gains too slowly on the leader, for as long as that makes it faster. A
    /// replica that still does not gain uses direct replication for a while (R12).
    ///
    /// `appended_bytes` counts all bytes that the leader has appended. `memory_bytes` bounds the window, and is `None`
    /// for a throttled replica, which is not meant to keep pace.
    pub fn keep_pace(
        &mut self,
        appended_bytes: u64,
        memory_bytes: Option<usize>,
        fallback_after: Duration,
        now: Duration,
    ) {
        let (objects_min, objects_max) = FILL_OBJECTS_AHEAD.into_inner();
        let objects_max = (memory_bytes.unwrap_or(0) / FILL_OBJECT_BYTES).clamp(objects_min, objects_max);
        if self.objects_ahead > objects_max {
            self.objects_ahead = objects_max;
            self.copied_before_doubling = 0;
        }
        if memory_bytes.is_none() || self.direct_until.is_some() {
            self.period = None;
            return;
        }
        let mut next = PacePeriod {
            started_at: now,
            earlier_appended_bytes: appended_bytes,
            copied_bytes: 0,
            periods_without_gain: 0,
        };
        let period = *self.period.get_or_insert(next);
        if now < period.started_at + fallback_after * FILL_TIMEOUT_FACTOR {
            return;
        }
        let copied = period.copied_bytes;
        let gain = Gain::new(copied, appended_bytes.saturating_sub(period.earlier_appended_bytes));
        let is_waiting_for_other_fills = copied < u64::from_usize(objects_min * FILL_OBJECT_BYTES);
        if gain == Gain::Sufficient {
            self.copied_before_doubling = 0;
        } else if !is_waiting_for_other_fills {
            // If the limit is bandwidth rather than latency, a larger window only makes the downloads time out.
            let has_doubling_helped = copied >= self.copied_before_doubling + self.copied_before_doubling / 4;
            if has_doubling_helped && self.objects_ahead < objects_max {
                self.objects_ahead = objects_max.min(2 * self.objects_ahead);
                self.copied_before_doubling = copied;
            } else if gain == Gain::Negligible {
                next.periods_without_gain = period.periods_without_gain + 1;
            }
        }
        self.period = Some(next);
        if next.periods_without_gain >= PERIODS_WITHOUT_GAIN_MAX {
            self.direct_until = Some(now + fallback_after * DIRECT_PERIODS);
            self.ranges.clear();
        }
    }

    fn window_bytes(&self) -> usize {
        self.objects_ahead * FILL_OBJECT_BYTES
    }

    fn advance_to(&mut self, fetch_offset: Offset) {
        self.fetch_offset = fetch_offset;
        while let Some(copied) = self.ranges.pop_front_if(|range| range.offsets.end <= fetch_offset) {
            if let (Some(period), Some(slice)) = (&mut self.period, copied.slice) {
                period.copied_bytes += u64::from(slice.raw_length);
            }
        }
        if self.ranges.front().is_some_and(|first| first.offsets.start > fetch_offset) {
            // The replica has truncated its log.
            self.ranges.clear();
        }
    }

    /// Returns the offset at which the next fill object starts, or `None` if the replica needs none now.
    pub fn next_upload(&self, written_offset: Offset) -> Option<Offset> {
        let from = self.ranges.back().map_or(self.fetch_offset, |last| last.offsets.end);
        let is_direct = self.fetch_offset < self.direct_below || self.direct_until.is_some();
        let is_due = self.start.is_none() && !is_direct && self.ranges.len() < self.objects_ahead;
        (is_due && from < written_offset).then_some(from)
    }

    /// Records the start of an upload. `offsets` must contain the result of [`Self::next_upload`].
    pub fn on_upload_started(&mut self, offsets: Range<Offset>) {
        self.ranges.push_back(FillRange { offsets, slice: None });
    }

    /// Records a completed upload. It is ignored if the replica no longer needs the slice.
    pub fn on_uploaded(&mut self, slice: IndexedSlice) {
        if let Some(range) = self.ranges.iter_mut().find(|range| range.offsets == (slice.base..slice.next)) {
            range.slice = Some(slice);
        }
    }

    /// Records a failed upload of the range that starts at `base`. It and all later ranges must be uploaded again.
    pub fn on_upload_failed(&mut self, base: Offset) {
        self.ranges.retain(|range| range.offsets.start < base);
    }

    /// Has the records below `end` sent directly, because they have gaps, which only the leader may confirm (R9), or
    /// because they cannot be read.
    pub fn send_directly_below(&mut self, end: Offset) {
        self.direct_below = self.direct_below.max(end);
        self.ranges.clear();
    }

    /// Returns whether records are being read or uploaded, so that a result is outstanding.
    pub fn is_uploading(&self) -> bool {
        self.is_scheduled || self.ranges.iter().any(|range| range.slice.is_none())
    }
}
