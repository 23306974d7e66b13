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
use sakia_remote::wal::fetch_tags::FetchSequence;

use super::fetch_plan::CheckedFetch;
use super::limits::{READ_REPLICA_DIRECT_BYTES_MAX, READ_REPLICA_LAG_MAX};
use super::progress::{DeliveryMode, FollowerProgress, SessionClock};
use super::wal_index::IndexedSlice;

/// The leader's view of a partition's read replicas. It has at most one entry per registered broker.
#[derive(Default, Debug)]
pub struct ReadReplicaTracker(BTreeMap<BrokerId, FollowerProgress>);

impl ReadReplicaTracker {
    /// Updates a read replica's progress from its fetch. Stale fetches are ignored.
    pub fn on_fetch(&mut self, fetch: &CheckedFetch, session: &SessionClock, written_offset: Offset, now: Duration) {
        let broker = fetch.fetch().broker;
        let replica = self.0.entry(broker).or_insert_with(|| FollowerProgress::unknown(broker, None));
        if replica.on_fetch(fetch, written_offset, now) {
            replica.set_session(session);
        }
    }

    /// Records that the leader's written offset advances from `previous`.
    pub fn on_leader_write(&mut self, previous: Offset, now: Duration) {
        self.0.values_mut().for_each(|replica| replica.on_leader_write(previous, now));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn progress(&self, broker: BrokerId) -> Option<&FollowerProgress> {
        self.0.get(&broker)
    }

    /// Records a fetch response sent to a read replica, as `LeaderState::on_response_sent` does for followers.
    pub fn on_response_sent(
        &mut self,
        broker: BrokerId,
        fetch_sequence: FetchSequence,
        next: Offset,
        by: DeliveryMode,
        now: Duration,
    ) {
        if let Some(replica) = self.0.get_mut(&broker) {
            replica.on_sent(fetch_sequence, next, by, now);
        }
    }

    /// Records early references, as `LeaderState::on_referenced_early` does for followers.
    pub fn on_referenced_early(&mut self, broker: BrokerId, fetch_sequence: FetchSequence, slices: &[IndexedSlice]) {
        if let Some(replica) = self.0.get_mut(&broker) {
            replica.on_referenced_early(fetch_sequence, slices);
        }
    }

    /// Removes the entries of brokers that are no longer alive.
    pub fn retain(&mut self, is_live: impl Fn(BrokerId) -> bool) {
        self.0.retain(|broker, _| is_live(*broker));
    }

    /// Selects a nearby read replica that has the requested offset and is caught up. Prefers the highest end offset,
    /// and then the lowest broker id.
    pub fn nearest(
        &self,
        fetch_offset: Offset,
        written_offset: Offset,
        now: Duration,
        is_near: impl Fn(BrokerId) -> bool,
    ) -> Option<BrokerId> {
        let fits = |replica: &&FollowerProgress| {
            let holds =
                replica.end() >= Some(fetch_offset) && replica.log_start().is_some_and(|start| start <= fetch_offset);
            holds && replica.is_caught_up(written_offset, now, READ_REPLICA_LAG_MAX) && is_near(replica.broker)
        };
        let best =
            self.0.values().filter(fits).min_by_key(|replica| (std::cmp::Reverse(replica.end()), replica.broker));
        best.map(|replica| replica.broker)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadReplicaAction {
    /// Serve the records below the high watermark.
    Serve,
    /// Wait, because the offset is not known to be committed yet.
    Wait,
    /// Redirect to the leader. The offset is outside the local log, and only the leader knows whether it exists.
    RedirectToLeader,
}

/// Decides how a read replica whose log covers the given offset range responds to a consumer fetch.
///
/// A redirected consumer may know a newer high watermark than the read replica does, so it waits for the update.
pub fn read_replica_action(
    fetch_offset: Offset,
    start: Offset,
    written_offset: Offset,
    readable_end: Option<Offset>,
) -> ReadReplicaAction {
    if fetch_offset < start || fetch_offset > written_offset {
        ReadReplicaAction::RedirectToLeader
    } else if readable_end.is_some_and(|below| fetch_offset < below) {
        ReadReplicaAction::Serve
    } else {
        ReadReplicaAction::Wait
    }
}

/// Tracks how far one local read replica partition lags behind its leader.
#[derive(Default, Debug)]
pub struct ReadReplicaLag {
    /// An offset that consumers are waiting for, and the time at which they started waiting.
    waiting_for: Option<(Offset, Duration)>,
    /// The bytes fetched directly from the leader since this replica last reached the high watermark.
    direct_bytes: u64,
}

impl ReadReplicaLag {
    /// Returns whether consumers have waited too long for records below the given offset, because the leader is
    /// unreachable or this replica cannot keep up.
    pub fn is_lagging(&mut self, readable_end: Option<Offset>, fetch_offset: Offset, now: Duration) -> bool {
        let is_missing = |offset: Offset| readable_end < Some(offset);
        if !is_missing(fetch_offset) {
            self.waiting_for = None;
            return false;
        }
        match self.waiting_for {
            Some((offset, since)) if is_missing(offset) && offset <= fetch_offset => {
                now.saturating_sub(since) > READ_REPLICA_LAG_MAX
            }
            _ => {
                self.waiting_for = Some((fetch_offset, now));
                false
            }
        }
    }

    /// Accounts for bytes fetched directly from the leader, after which the log ends at `end`.
    ///
    /// Returns whether the replica should skip ahead to the high watermark. The missing records are not in the bucket,
    /// and copying that much history across zones may be wasted.
    pub fn exceeds_direct_budget(&mut self, bytes: u64, end: Offset, committed: Offset) -> bool {
        self.direct_bytes = if end >= committed { 0 } else { self.direct_bytes + bytes };
        self.direct_bytes > READ_REPLICA_DIRECT_BYTES_MAX
    }

    pub fn reset(&mut self) {
        self.direct_bytes = 0;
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
        let read =
            |fetch_offset, below: Option<i64>| read_replica_action(at(fetch_offset), at(5), at(9), below.map(at));
        assert_eq!(read(4, Some(9)), ReadReplicaAction::RedirectToLeader);
        assert_eq!(read(5, Some(7)), ReadReplicaAction::Serve);
        assert_eq!(read(7, Some(7)), ReadReplicaAction::Wait);
        assert_eq!(read(9, Some(7)), ReadReplicaAction::Wait, "the leader may have a newer high watermark");
        assert_eq!(read(10, Some(9)), ReadReplicaAction::RedirectToLeader);
        assert_eq!(read(5, None), ReadReplicaAction::Wait, "no high watermark was received in this epoch");
    }

    #[test]
    fn lag_is_reported_only_when_progress_stalls() {
        let mut replica = ReadReplicaLag::default();
        let second = Duration::from_secs(1);
        // The replica stays slightly behind, as it does under steady load.
        for turn in 0..100 {
            let below = at(i64::from(turn) * 10);
            let committed = at(i64::from(turn) * 10 + 10);
            assert!(!replica.is_lagging(Some(below), committed, second * turn), "turn {turn}");
        }
        assert!(!replica.is_lagging(Some(at(990)), at(2000), second * 102), "the lag limit has not been exceeded");
        assert!(replica.is_lagging(Some(at(990)), at(2000), second * 103));
        assert!(!replica.is_lagging(Some(at(2000)), at(2000), second * 103), "the replica has caught up");
        assert!(!replica.is_lagging(None, at(0), second * 104));
        assert!(replica.is_lagging(None, at(0), second * 108), "the partition is empty and the leader is unreachable");
    }

    #[test]
    fn direct_fetch_budget_covers_short_outage_but_not_history() {
        let mut replica = ReadReplicaLag::default();
        let mib = 1 << 20;
        for end in 0..100 {
            assert!(
                !replica.exceeds_direct_budget(mib, at(end), at(end)),
                "the replica reaches the high watermark each time"
            );
        }
        let past = at(10);
        let committed = at(1_000_000);
        assert!((0..4).all(|_| !replica.exceeds_direct_budget(mib, past, committed)));
        assert!(replica.exceeds_direct_budget(1, past, committed));
        replica.reset();
        assert!(!replica.exceeds_direct_budget(mib, past, committed));
    }
}
