//! The leader's view of one follower's replication progress.
//!
//! This module performs no I/O. Each validated fetch updates the progress, and `leader` derives the high watermark from
//! it.
//!
//! The broker epoch and fetch session never go backwards, so a reordered fetch or one from a dead process is ignored
//! (R11). The last caught-up time is never later than a time at which the follower really was caught up (R10).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset};
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence};

use super::fetch_plan::CheckedFetch;
use super::wal_index::IndexedSlice;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchOutcome {
    /// The fetch was applied. Contains the high watermark if it advanced.
    Accepted { high_watermark: Option<Offset> },
    /// The fetch was ignored, because it has an older broker epoch or precedes a fetch that was already applied.
    Stale,
    /// The broker is not assigned to the partition. It may be a read replica.
    NotAReplica,
}

/// How records were sent to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeliveryMode {
    /// As object references, which the follower reads from the bucket.
    Reference,
    /// As record batches in the fetch response.
    Direct,
}

/// Records that were sent to a follower but are not yet covered by its fetch offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlightRecords {
    /// The first offset that has not been sent.
    pub next: Offset,
    /// How the most recent records were sent.
    pub mode: DeliveryMode,
    /// When the first of these records was sent, or when the follower's offset last advanced.
    pub at: Duration,
}

/// The leader's written offset at the time of an earlier fetch. A follower that reaches it was caught up at that time
/// (R10).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CatchUpMark {
    offset: Offset,
    time: Duration,
}

/// The time at which a follower last fetched in one fetch session. Clones share it.
///
/// A fetch does not read idle partitions, but it still shows that their fetch offsets are unchanged (R10).
#[derive(Clone, Default, Debug)]
pub struct SessionClock(Arc<AtomicU64>);

impl SessionClock {
    pub fn record_fetch(&self, now: Duration) {
        self.0.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn last_fetch(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// The progress of one follower in the current leader epoch.
#[derive(Clone, Debug)]
pub struct FollowerProgress {
    pub broker: BrokerId,
    /// The follower's broker epoch in the cluster metadata, or `None` if it is fenced, shutting down or unregistered.
    pub registered: Option<BrokerEpoch>,
    /// Whether the follower has not fetched since it was removed from the ISR. It may be cut off although it has every
    /// record, so its old fetch offset must not bring it back.
    pub(super) is_silent_since_removal: bool,
    broker_epoch: Option<BrokerEpoch>,
    fetch_sequence: Option<FetchSequence>,
    wants: FetchPreference,
    /// The clock of the session that reported `end`.
    session: Option<SessionClock>,
    end: Option<Offset>,
    log_start: Option<Offset>,
    mark: Option<CatchUpMark>,
    last_caught_up: Option<Duration>,
    /// The offset that the follower had reached when it last passed a mark.
    caught_up_offset: Offset,
    in_flight: Option<InFlightRecords>,
    /// The base offsets of the slices that were referenced before an earlier one had been uploaded (R9). There are at
    /// most `InFlightLimit::slices`.
    referenced_early: BTreeSet<Offset>,
}

impl FollowerProgress {
    /// Creates the progress of a follower that has not fetched yet. As in Kafka, ISR members start out as caught up,
    /// which gives them `replica.lag.time.max.ms` to fetch from the new leader.
    pub(super) fn unknown(broker: BrokerId, last_caught_up: Option<Duration>) -> Self {
        Self {
            broker,
            registered: None,
            is_silent_since_removal: false,
            broker_epoch: None,
            fetch_sequence: None,
            wants: FetchPreference::References,
            session: None,
            end: None,
            log_start: None,
            mark: None,
            last_caught_up,
            caught_up_offset: Offset::ZERO,
            in_flight: None,
            referenced_early: BTreeSet::new(),
        }
    }

    /// Takes over the lag from `previous`, the follower's progress in the same leader's previous epoch.
    pub(super) fn inherit_lag(&mut self, previous: &Self, written_offset: Offset) {
        let has_all = previous.end >= Some(written_offset);
        self.last_caught_up = if has_all { previous.last_idle_fetch() } else { previous.last_caught_up };
    }

    /// Returns the follower's written offset, or `None` before its first fetch in this leader epoch.
    pub fn end(&self) -> Option<Offset> {
        self.end
    }

    /// Returns `false` if the follower's last fetch asked for records only, because it cannot use the bucket.
    pub fn accepts_references(&self) -> bool {
        self.wants == FetchPreference::References
    }

    pub fn log_start(&self) -> Option<Offset> {
        self.log_start
    }

    /// Returns the last time at which the follower is known to have had everything that the leader had written. The
    /// value is not kept up to date while the follower has everything.
    pub fn last_caught_up(&self) -> Option<Duration> {
        self.last_caught_up
    }

    /// Returns the records that were sent to the follower but that it has not written yet.
    pub fn in_flight(&self) -> Option<InFlightRecords> {
        self.in_flight
    }

    /// Returns the end of the records that the follower has written or has been sent, if either is known.
    pub fn delivered_end(&self) -> Option<Offset> {
        self.end().max(self.in_flight.map(|in_flight| in_flight.next))
    }

    /// Returns whether the slice that starts at `base` was referenced before an earlier one had been uploaded.
    pub(super) fn was_referenced_early(&self, base: Offset) -> bool {
        self.referenced_early.contains(&base)
    }

    /// Returns the follower's broker epoch if its fetches and the cluster metadata agree on it (KIP-903).
    pub fn live_epoch(&self) -> Option<BrokerEpoch> {
        let is_current = |registered: &BrokerEpoch| self.broker_epoch == Some(*registered);
        self.registered.filter(is_current)
    }

    /// Returns whether the follower is caught up now, or was at most `lag_max` ago.
    pub fn is_caught_up(&self, written_offset: Offset, now: Duration, lag_max: Duration) -> bool {
        let holds_all = self.end.is_some_and(|end| end >= written_offset);
        holds_all || self.last_caught_up.is_some_and(|time| now.saturating_sub(time) <= lag_max)
    }

    /// Returns when a follower that has every record was last known to fetch.
    pub(super) fn last_idle_fetch(&self) -> Option<Duration> {
        self.last_caught_up.max(self.session.as_ref().map(SessionClock::last_fetch))
    }

    /// Returns whether the follower has everything that the leader had written at most `lag_max` ago. Unlike
    /// [`Self::is_caught_up`], this is `false` for a follower that has since lost those records.
    pub(super) fn trails_by_at_most(&self, lag_max: Duration, now: Duration) -> bool {
        self.end >= Some(self.caught_up_offset)
            && self.last_caught_up.is_some_and(|time| now.saturating_sub(time) <= lag_max)
    }

    /// Applies a fetch, given the leader's current written offset. Returns `false` if it is stale and was ignored.
    pub(super) fn on_fetch(&mut self, fetch: &CheckedFetch, written_offset: Offset, now: Duration) -> bool {
        let fetch = fetch.fetch();
        if fetch.broker_epoch < self.broker_epoch {
            return false;
        }
        let same_process = fetch.broker_epoch == self.broker_epoch;
        if same_process && self.fetch_sequence.is_some_and(|seen| fetch.sequence < seen) {
            return false;
        }
        let same_session =
            same_process && self.fetch_sequence.is_some_and(|seen| seen.session == fetch.sequence.session);
        if !same_session {
            // Data sent in an earlier session may be lost, so resend from the new session's fetch offset.
            self.in_flight = None;
            self.referenced_early.clear();
        }
        self.broker_epoch = fetch.broker_epoch;
        self.fetch_sequence = Some(fetch.sequence);
        self.wants = fetch.wants;
        self.is_silent_since_removal = false;
        self.log_start = fetch.log_start;
        self.update_end(fetch.fetch_offset, now);
        self.update_caught_up(fetch.fetch_offset, written_offset, now);
        true
    }

    /// Records the session of the fetch that was just applied.
    pub(super) fn set_session(&mut self, clock: &SessionClock) {
        if !self.session.as_ref().is_some_and(|known| Arc::ptr_eq(&known.0, &clock.0)) {
            self.session = Some(clock.clone());
        }
    }

    /// Records that the leader's written offset advances from `previous`. A follower that had everything until now was
    /// caught up at the last fetch of its session, whether or not that fetch read this partition (R10).
    pub(super) fn on_leader_write(&mut self, previous: Offset, now: Duration) {
        if let Some(session) = &self.session
            && self.end.is_some_and(|end| end >= previous)
        {
            self.last_caught_up = self.last_caught_up.max(Some(session.last_fetch().min(now)));
        }
    }

    fn update_end(&mut self, end: Offset, now: Duration) {
        let before = self.end.replace(end);
        // After a truncation, the data in flight no longer continues the follower's log.
        let has_truncated = before.is_some_and(|before| end < before);
        self.referenced_early.retain(|base| *base >= end && !has_truncated);
        self.in_flight = match self.in_flight {
            Some(_) if has_truncated => None,
            Some(in_flight) if end >= in_flight.next => None,
            Some(in_flight) if before.is_some_and(|before| end > before) => {
                Some(InFlightRecords { at: now, ..in_flight })
            }
            in_flight => in_flight,
        };
    }

    /// Updates the last caught-up time as specified by R10.
    fn update_caught_up(&mut self, end: Offset, written_offset: Offset, now: Duration) {
        let fresh = Some(CatchUpMark { offset: written_offset, time: now });
        match self.mark {
            _ if end >= written_offset => {
                self.last_caught_up = Some(now);
                self.mark = fresh;
                self.caught_up_offset = end;
            }
            Some(mark) if end >= mark.offset => {
                self.last_caught_up = self.last_caught_up.max(Some(mark.time));
                self.mark = fresh;
                self.caught_up_offset = end;
            }
            Some(_) => {}
            None => self.mark = fresh,
        }
    }

    /// Records the response to the fetch with `sequence`, unless a later fetch has been applied.
    pub(super) fn on_sent(&mut self, sequence: FetchSequence, next: Offset, mode: DeliveryMode, now: Duration) {
        if self.fetch_sequence != Some(sequence) {
            return;
        }
        // A follower that needs records directly may have failed to download the early slices too.
        self.referenced_early.retain(|base| *base >= next && mode == DeliveryMode::Reference);
        // Sending more references does not restart the timer, so a stalled follower still falls back in time.
        let previous =
            self.in_flight.filter(|previous| previous.mode == DeliveryMode::Reference && mode == previous.mode);
        self.in_flight = Some(InFlightRecords { next, mode, at: previous.map_or(now, |previous| previous.at) });
    }

    /// Records early references in the response to the fetch with `sequence`, unless a later fetch has been applied.
    pub(super) fn on_referenced_early(&mut self, sequence: FetchSequence, slices: &[IndexedSlice]) {
        if self.fetch_sequence == Some(sequence) {
            self.referenced_early.extend(slices.iter().map(|slice| slice.base));
        }
    }
}
