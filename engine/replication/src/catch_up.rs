//! Judges whether a follower that copies a backlog through the buckets gains on its leader.
//!
//! [`read_ahead`](crate::read_ahead) and [`fill_plan`](crate::fill_plan) both measure a follower over fixed periods.
//! They widen its window while its gain is not sufficient, and fall back to direct replication if it stays negligible.

/// A follower falls back after this many consecutive periods in which it has not gained and its window cannot grow.
pub(crate) const PERIODS_WITHOUT_GAIN_MAX: u32 = 3;

/// The length of a fallback to direct replication, as a multiple of `remote.wal.fallback.after.ms`.
pub const DIRECT_PERIODS: u32 = 10;

/// How much a follower has reduced its lag during one period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Gain {
    /// At this rate, catching up would take more than eight times as long as the outage.
    Negligible,
    /// At this rate, catching up takes two to eight times as long as the outage.
    Slow,
    /// At this rate, catching up takes at most twice as long as the outage.
    Sufficient,
}

impl Gain {
    /// Compares what the follower has `copied` with what the leader has `added`, which must have the same unit.
    pub(crate) fn new(copied: u64, added: u64) -> Self {
        if copied < added + added / 8 {
            Self::Negligible
        } else if copied < added + added / 2 {
            Self::Slow
        } else {
            Self::Sufficient
        }
    }
}
