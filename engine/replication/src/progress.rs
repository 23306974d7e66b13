//! The leader's view of one follower's replication progress.
//!
//! This module performs no I/O. Each validated fetch updates the progress, and `leader` derives the high watermark from
//! it.
//!
//! The broker epoch and fetch session never go backwards, so a reordered fetch or one from a dead process is ignored
//! (R11). The last caught-up time is never later than a time at which the follower really was caught up (R10).

use std::time::Duration;

use sakia_protocol::ids::{BrokerEpoch, BrokerId, Offset};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::wal::fetch_tags::FetchPlace;

use super::fetch_plan::CheckedFetch;

/// The outcome of applying a fetch to the leader state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchVerdict {
    /// The fetch was applied. Contains the high watermark if it advanced.
    Taken { high_watermark: Option<Offset> },
    /// The fetch was ignored, because it has an older broker epoch or precedes a fetch that was already applied.
    Stale,
    /// The fetching broker is not a replica of this partition.
    NotAReplica,
}

/// How records were sent to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandedBy {
    /// As object references, which the follower reads from the bucket.
    Reference,
    /// As record batches in the fetch response.
    Bytes,
}

/// Records that were sent to a follower but are not yet covered by its fetch offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Handed {
    /// The first offset that has not been sent.
    pub next: Offset,
    /// How the most recent records were sent.
    pub by: HandedBy,
    /// When the first of these records was sent, or when the follower's offset last advanced.
    pub at: Duration,
}

/// The leader's written offset at the time of an earlier fetch. A follower that reaches it was caught up at that time
/// (R10).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    offset: Offset,
    time: Duration,
}

/// The progress of one follower in the current leader epoch.
#[derive(Clone, Debug)]
pub struct Progress {
    /// The follower's broker id.
    pub broker: BrokerId,
    /// The follower's broker epoch in the cluster metadata, or `None` if it is fenced, shutting down or unregistered.
    pub registered: Option<BrokerEpoch>,
    broker_epoch: Option<BrokerEpoch>,
    place: Option<FetchPlace>,
    end: Option<Offset>,
    log_start: Option<Offset>,
    mark: Option<Mark>,
    caught_up: Option<Duration>,
    bytes_until: Option<Offset>,
    handed: Option<Handed>,
}

impl Progress {
    /// Creates the progress of a follower that has not fetched yet. As in Kafka, ISR members start out as caught up,
    /// which gives them `replica.lag.time.max.ms` to fetch from the new leader.
    #[must_use]
    pub(super) fn unknown(broker: BrokerId, caught_up: Option<Duration>) -> Self {
        Self {
            broker,
            registered: None,
            broker_epoch: None,
            place: None,
            end: None,
            log_start: None,
            mark: None,
            caught_up,
            bytes_until: None,
            handed: None,
        }
    }

    /// Returns the follower's written offset, or `None` before its first fetch in this leader epoch.
    #[must_use]
    pub fn end(&self) -> Option<Offset> {
        self.end
    }

    /// Returns the follower's log start offset.
    #[must_use]
    pub fn log_start(&self) -> Option<Offset> {
        self.log_start
    }

    /// Returns the last time at which the follower is known to have had everything that the leader had written.
    #[must_use]
    pub fn caught_up(&self) -> Option<Duration> {
        self.caught_up
    }

    /// Returns the records that were sent to the follower but that it has not written yet.
    #[must_use]
    pub fn handed(&self) -> Option<Handed> {
        self.handed
    }

    /// Returns the follower's broker epoch if its fetches and the cluster metadata agree on it (KIP-903).
    #[must_use]
    pub fn live_epoch(&self) -> Option<BrokerEpoch> {
        let is_its = |registered: &BrokerEpoch| self.broker_epoch == Some(*registered);
        self.registered.filter(|registered| is_its(registered) || is_planted(Planted::OldRegistrationBelieved))
    }

    /// Returns whether the follower is caught up now, or was at most `lag_max` ago.
    #[must_use]
    pub fn is_caught_up(&self, stored: Offset, now: Duration, lag_max: Duration) -> bool {
        let holds_all = self.end.is_some_and(|end| end >= stored);
        holds_all || self.caught_up.is_some_and(|time| now.saturating_sub(time) <= lag_max)
    }

    /// Applies a fetch unless it is stale, given the leader's current written offset.
    pub(super) fn take(&mut self, fetch: &CheckedFetch, stored: Offset, now: Duration) -> Taken {
        let fetch = fetch.fetch();
        if fetch.broker_epoch < self.broker_epoch {
            return Taken::Stale;
        }
        let same_process = fetch.broker_epoch == self.broker_epoch;
        if same_process && self.place.is_some_and(|seen| fetch.place < seen) {
            return Taken::Stale;
        }
        let same_session = same_process && self.place.is_some_and(|seen| seen.session == fetch.place.session);
        if !same_session {
            // Data sent in an earlier session may be lost, so resend from the new session's fetch offset.
            self.handed = None;
        }
        self.broker_epoch = fetch.broker_epoch;
        self.place = Some(fetch.place);
        self.log_start = fetch.log_start;
        self.bytes_until = fetch.bytes_until;
        self.take_end(fetch.end, now);
        self.take_mark(fetch.end, stored, now);
        Taken::Taken
    }

    fn take_end(&mut self, end: Offset, now: Duration) {
        let before = self.end.replace(end);
        self.handed = match self.handed {
            // The follower truncated its log, so the data in flight no longer continues it.
            Some(_) if before.is_some_and(|before| end < before) => None,
            Some(handed) if end >= handed.next => None,
            Some(handed) if before.is_some_and(|before| end > before) => Some(Handed { at: now, ..handed }),
            handed => handed,
        };
    }

    /// Updates the last caught-up time as specified by R10.
    fn take_mark(&mut self, end: Offset, stored: Offset, now: Duration) {
        let fresh = Some(Mark { offset: stored, time: now });
        match self.mark {
            _ if end >= stored => {
                self.caught_up = Some(now);
                self.mark = fresh;
            }
            Some(mark) if end >= mark.offset => {
                self.caught_up = self.caught_up.max(Some(mark.time));
                self.mark = fresh;
            }
            Some(_) => {}
            None => self.mark = fresh,
        }
    }

    pub(super) fn hand(&mut self, next: Offset, by: HandedBy, now: Duration) {
        // Sending more references does not restart the timer, so a stalled follower still falls back in time.
        let under_way = self.handed.filter(|under_way| under_way.by == HandedBy::Reference && by == under_way.by);
        self.handed = Some(Handed { next, by, at: under_way.map_or(now, |under_way| under_way.at) });
    }

    pub(super) fn place(&self) -> Option<FetchPlace> {
        self.place
    }
}

/// Whether a fetch was applied or ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Taken {
    Taken,
    Stale,
}
