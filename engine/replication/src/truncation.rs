//! Divergence detection by leader epoch (KIP-101, KIP-279, KIP-595).
//!
//! This module performs no I/O. The leader returns the end offset of the follower's last epoch
//! ([`leader_end_offset_for`], [`diverging_epoch`]). The follower truncates to the longest possible common prefix
//! ([`truncation_offset`]) and fetches again until the logs agree. The high watermark is never used, because two quick
//! leader changes could then leave the logs permanently diverged.
//!
//! Each truncation removes at least one record, and never one that both logs have in the same epoch.

use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{LeaderEpoch, Offset};

/// A leader epoch and its end offset in some log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochEndOffset {
    /// The largest epoch in that log at or below the requested one.
    pub epoch: LeaderEpoch,
    /// The offset after the epoch's last record.
    pub end: Offset,
}

/// The leader's epoch history, including the current epoch.
#[derive(Clone, Copy, Debug)]
pub struct EpochHistory<'a> {
    /// The leader epoch cache. The current epoch appears in it only after its first append.
    pub epochs: &'a EpochCache,
    pub leader_epoch: LeaderEpoch,
    pub epoch_start: Offset,
    /// The written offset for OffsetForLeaderEpoch responses, or the log end offset for validating a replica fetch
    /// (R1).
    pub end: Offset,
}

/// Returns where `epoch` ends in the leader's log, or `None` if it is newer than the current epoch.
///
/// A current epoch without records starts and ends at the end of the log. Otherwise a follower's suffix from an epoch
/// that this leader never saw would be accepted.
pub fn leader_end_offset_for(history: EpochHistory<'_>, epoch: LeaderEpoch) -> Option<EpochEndOffset> {
    if epoch > history.leader_epoch {
        return None;
    }
    if epoch == history.leader_epoch {
        return Some(EpochEndOffset { epoch, end: history.end });
    }
    match history.epochs.latest() {
        Some(latest) if epoch < latest.epoch => {
            history.epochs.end_offset_for(epoch, history.end).map(|(epoch, end)| EpochEndOffset { epoch, end })
        }
        // The last epoch with records is at or below the requested one, and it ends where the current epoch starts.
        Some(latest) => Some(EpochEndOffset { epoch: latest.epoch, end: history.epoch_start }),
        None => Some(EpochEndOffset { epoch, end: history.epoch_start }),
    }
}

/// Returns the diverging epoch if a follower's log, which ends at `end` in `last_epoch`, is not a prefix of the
/// leader's. A `last_epoch` newer than the leader's always diverges.
pub fn diverging_epoch(history: EpochHistory<'_>, last_epoch: LeaderEpoch, end: Offset) -> Option<EpochEndOffset> {
    let current = EpochEndOffset { epoch: history.leader_epoch, end: history.end };
    let found = leader_end_offset_for(history, last_epoch).unwrap_or(current);
    (found.epoch < last_epoch || found.end < end).then_some(found)
}

/// Returns the offset to which a follower whose log ends at `end` must truncate, given the leader's diverging epoch.
/// Returns `None` if nothing would be removed, which means that the response is stale.
pub fn truncation_offset(epochs: &EpochCache, end: Offset, leader: EpochEndOffset) -> Option<Offset> {
    let target = match epochs.end_offset_for(leader.epoch, end) {
        // If both logs have the epoch, they agree up to the smaller end offset. If the follower has only an earlier
        // epoch, the leader lacks what follows it, and the next fetch checks the earlier epoch.
        Some((_, own_end)) => own_end.min(leader.end),
        None => leader.end,
    };
    (target < end).then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(epoch: i32, end: i64) -> EpochEndOffset {
        EpochEndOffset { epoch: LeaderEpoch::new(epoch), end: Offset::new(end) }
    }

    #[test]
    fn leader_without_records_in_its_epoch_detects_divergence() {
        let cache = EpochCache::of(&[(1, 0)]);
        let log_end = Offset::new(5);
        let history =
            EpochHistory { epochs: &cache, leader_epoch: LeaderEpoch::new(3), epoch_start: log_end, end: log_end };
        // The old leader has 0..10 in epoch 1, and its successor wrote from 7 in epoch 2. Neither suffix reached this
        // leader.
        assert_eq!(diverging_epoch(history, LeaderEpoch::new(1), Offset::new(10)), Some(end(1, 5)));
        assert_eq!(diverging_epoch(history, LeaderEpoch::new(2), Offset::new(9)), Some(end(1, 5)));
        assert_eq!(diverging_epoch(history, LeaderEpoch::new(1), Offset::new(5)), None);
        assert_eq!(leader_end_offset_for(history, LeaderEpoch::new(3)), Some(end(3, 5)));
        assert_eq!(leader_end_offset_for(history, LeaderEpoch::new(4)), None);
    }

    #[test]
    fn kip_1176_example_truncates_to_elected_replica() {
        // The followers are at 5 and 7, and the leader is at 10. The follower at 5 is elected in epoch 1 and writes
        // 5..8.
        let leader = EpochCache::of(&[(0, 0), (1, 5)]);
        let history = EpochHistory {
            epochs: &leader,
            leader_epoch: LeaderEpoch::new(1),
            epoch_start: Offset::new(5),
            end: Offset::new(8),
        };
        let old = EpochCache::of(&[(0, 0)]);
        for own_end in [7, 10] {
            let response =
                diverging_epoch(history, LeaderEpoch::new(0), Offset::new(own_end)).expect("the logs diverge");
            assert_eq!(truncation_offset(&old, Offset::new(own_end), response), Some(Offset::new(5)));
        }
    }

    #[test]
    fn response_that_truncates_nothing_is_ignored() {
        let cache = EpochCache::of(&[(0, 0)]);
        assert_eq!(truncation_offset(&cache, Offset::new(5), end(0, 9)), None);
        assert_eq!(truncation_offset(&EpochCache::default(), Offset::ZERO, end(0, 0)), None);
    }
}
