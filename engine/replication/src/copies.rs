//! Read replicas: brokers that copy partitions they are not assigned to, in order to serve consumers in their zone.
//!
//! This module performs no I/O. A read replica fetches like a follower. The leader tracks its progress and redirects
//! consumers to it ([`ReadReplicaTracker`]). The read replica decides how to respond to each fetch
//! ([`read_replica_action`]) and when consumers should return to the leader ([`ReadReplicaLag`]). It never serves
//! records above the leader's high watermark (R25).
//!
//! `LeaderState` is unaware of read replicas, so they cannot affect the high watermark, the ISR or acknowledgements.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::ids::{BrokerId, Offset};
use sakia_remote::wal::fetch_tags::FetchPlace;

use super::fetch_plan::CheckedFetch;
use super::limits::{COPY_DEBT_MAX, COPY_LAG_MAX};
use super::progress::{HandedBy, Progress};

/// The leader's view of a partition's read replicas. It has at most one entry per registered broker.
#[derive(Default, Debug)]
pub struct Copies(BTreeMap<BrokerId, Progress>);

impl Copies {
    /// Updates a read replica's progress from its fetch. Stale fetches are ignored.
    pub fn take(&mut self, fetch: &CheckedFetch, stored: Offset, now: Duration) {
        let broker = fetch.fetch().broker;
        let copy = self.0.entry(broker).or_insert_with(|| Progress::unknown(broker, None));
        copy.take(fetch, stored, now);
    }

    /// Returns the progress of the read replica on `broker`.
    #[must_use]
    pub fn of(&self, broker: BrokerId) -> Option<&Progress> {
        self.0.get(&broker)
    }

    /// Records a fetch response sent to a read replica, as `LeaderState::on_response_sent` does for followers.
    pub fn on_handed(&mut self, broker: BrokerId, place: FetchPlace, (next, by): (Offset, HandedBy), now: Duration) {
        if let Some(copy) = self.0.get_mut(&broker).filter(|copy| copy.place() == Some(place)) {
            copy.hand(next, by, now);
        }
    }

    /// Removes the entries of brokers that are no longer alive.
    pub fn retain(&mut self, is_live: impl Fn(BrokerId) -> bool) {
        self.0.retain(|broker, _| is_live(*broker));
    }

    /// Selects a nearby read replica that has the requested offset and is caught up. Prefers the highest end offset,
    /// and then the lowest broker id.
    #[must_use]
    pub fn nearest(
        &self,
        asked: Offset,
        stored: Offset,
        now: Duration,
        is_near: impl Fn(BrokerId) -> bool,
    ) -> Option<BrokerId> {
        let fits = |copy: &&Progress| {
            let holds = copy.end() >= Some(asked) && copy.log_start().is_some_and(|start| start <= asked);
            holds && copy.is_caught_up(stored, now, COPY_LAG_MAX) && is_near(copy.broker)
        };
        let best = self.0.values().filter(fits).min_by_key(|copy| (std::cmp::Reverse(copy.end()), copy.broker));
        best.map(|copy| copy.broker)
    }
}

/// How a read replica responds to a consumer fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyRead {
    /// Serve the records below the high watermark.
    Serve,
    /// Wait, because the offset is not known to be committed yet.
    Wait,
    /// Redirect to the leader. The offset is outside the local log, and only the leader knows whether it exists.
    Leader,
}

/// Decides how a read replica whose log covers the given offset range responds to a consumer fetch.
///
/// A redirected consumer may know a newer high watermark than the read replica does, so it waits for the update.
#[must_use]
pub fn copy_read(asked: Offset, (start, stored): (Offset, Offset), served_below: Option<Offset>) -> CopyRead {
    match () {
        () if asked < start || asked > stored => CopyRead::Leader,
        () if served_below.is_some_and(|below| asked < below) => CopyRead::Serve,
        () => CopyRead::Wait,
    }
}

/// Tracks how far one local read replica partition lags behind its leader.
#[derive(Default, Debug)]
pub struct OwnCopy {
    /// An offset that consumers are waiting for, and the time at which they started waiting.
    lacks: Option<(Offset, Duration)>,
    /// The bytes fetched directly from the leader since this replica last reached the high watermark.
    debt: u64,
}

impl OwnCopy {
    /// Returns whether consumers have waited too long for records below the given offset, because the leader is
    /// unreachable or this replica cannot keep up.
    pub fn lags(&mut self, served_below: Option<Offset>, wanted: Offset, now: Duration) -> bool {
        let lacks = |offset: Offset| served_below < Some(offset);
        if !lacks(wanted) {
            self.lacks = None;
            return false;
        }
        match self.lacks {
            Some((offset, since)) if lacks(offset) && offset <= wanted => now.saturating_sub(since) > COPY_LAG_MAX,
            _ => {
                self.lacks = Some((wanted, now));
                false
            }
        }
    }

    /// Accounts for bytes fetched directly from the leader, after which the log ends at `end`.
    ///
    /// Returns whether the replica should skip ahead to the high watermark. The missing records are not in the bucket,
    /// and copying that much history across zones may be wasted.
    pub fn owes_too_much(&mut self, bytes: u64, end: Offset, committed: Offset) -> bool {
        self.debt = if end >= committed { 0 } else { self.debt + bytes };
        self.debt > COPY_DEBT_MAX
    }

    /// Clears the byte count after the replica's log is reset.
    pub fn begins_anew(&mut self) {
        self.debt = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: i64) -> Offset {
        Offset::new(offset)
    }

    #[test]
    fn offset_outside_local_log_is_redirected_to_leader() {
        let read = |asked, below: Option<i64>| copy_read(at(asked), (at(5), at(9)), below.map(at));
        assert_eq!(read(4, Some(9)), CopyRead::Leader);
        assert_eq!(read(5, Some(7)), CopyRead::Serve);
        assert_eq!(read(7, Some(7)), CopyRead::Wait);
        assert_eq!(read(9, Some(7)), CopyRead::Wait, "the leader may have a newer high watermark");
        assert_eq!(read(10, Some(9)), CopyRead::Leader);
        assert_eq!(read(5, None), CopyRead::Wait, "no high watermark was received in this epoch");
    }

    #[test]
    fn lag_is_reported_only_when_progress_stalls() {
        let mut copy = OwnCopy::default();
        let second = Duration::from_secs(1);
        // The replica stays slightly behind, as it does under steady load.
        for turn in 0..100 {
            let (below, committed) = (at(i64::from(turn) * 10), at(i64::from(turn) * 10 + 10));
            assert!(!copy.lags(Some(below), committed, second * turn), "turn {turn}");
        }
        assert!(!copy.lags(Some(at(990)), at(2000), second * 102), "the lag limit has not been exceeded");
        assert!(copy.lags(Some(at(990)), at(2000), second * 103));
        assert!(!copy.lags(Some(at(2000)), at(2000), second * 103), "the replica has caught up");
        assert!(!copy.lags(None, at(0), second * 104));
        assert!(copy.lags(None, at(0), second * 108), "the partition is empty and the leader is unreachable");
    }

    #[test]
    fn direct_fetch_budget_covers_short_outage_but_not_history() {
        let mut copy = OwnCopy::default();
        let mib = 1 << 20;
        for end in 0..100 {
            assert!(!copy.owes_too_much(mib, at(end), at(end)), "the replica reaches the high watermark each time");
        }
        let (past, committed) = (at(10), at(1_000_000));
        assert!((0..4).all(|_| !copy.owes_too_much(mib, past, committed)));
        assert!(copy.owes_too_much(1, past, committed));
        copy.begins_anew();
        assert!(!copy.owes_too_much(mib, past, committed));
    }
}
