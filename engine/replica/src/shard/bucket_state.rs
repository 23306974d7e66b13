//! State that the combiner shares with the shards through atomics: which buckets are readable, how many bytes wait
//! for the sequenced stream or are being downloaded, and whether adaptive topics are uploaded.
//!
//! While the circuit breaker for a leader's bucket is open, fetchers request direct replication (R12). Once a probe is
//! due they request references again, and the first download is the probe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use sakia_io::Instant;
use sakia_remote::limits::{BUCKETS_MAX, SEAL_RETENTION};

/// A handle to the shared state. All clones in a broker refer to the same values.
#[derive(Clone, Default)]
pub struct BucketState {
    /// For each bucket, the time in nanoseconds until which its circuit breaker is open, or 0 if it is closed.
    pub(crate) breaker_open_until: Arc<[AtomicU64; BUCKETS_MAX]>,
    /// The bytes that are enqueued for the sequenced stream and not yet durable.
    pub(crate) reserved_bytes: Arc<AtomicUsize>,
    /// The number of reservations that have been released, which shows whether the sequenced stream makes progress.
    pub(crate) releases: Arc<AtomicU64>,
    /// The bytes of WAL objects that the replica fetchers have requested and not yet received, or that a recovery has
    /// cached.
    pub download_bytes: Arc<AtomicU64>,
    /// The number of replica fetch sessions that this broker has with leaders.
    pub(crate) fetch_sessions: Arc<AtomicUsize>,
    uploads_adaptive_topics: Arc<AtomicBool>,
    /// The uploaded bytes of adaptive topics that have crossed zones as well, since the combiner last took them.
    resent_bytes: Arc<AtomicU64>,
    /// The time in nanoseconds until which a slow bucket is the reason if adaptive topics are not uploaded.
    too_slow_until: Arc<AtomicU64>,
    /// The latest time in nanoseconds at which the sequenced stream certainly had no seal.
    unsealed_at: Arc<AtomicU64>,
}

impl BucketState {
    pub fn set_available(&self, bucket: u8) {
        self.breaker_open_until[usize::from(bucket)].store(0, Ordering::Relaxed);
    }

    pub fn set_unavailable_until(&self, bucket: u8, until: Duration) {
        self.breaker_open_until[usize::from(bucket)].store(Instant::from_duration(until).as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether a download from this bucket should be attempted.
    pub fn is_usable(&self, bucket: u8, now: Instant) -> bool {
        now.as_nanos() >= self.breaker_open_until[usize::from(bucket)].load(Ordering::Relaxed)
    }

    pub fn set_uploads_adaptive_topics(&self, is_uploading: bool) {
        self.uploads_adaptive_topics.store(is_uploading, Ordering::Relaxed);
    }

    /// Returns whether the remote WAL is currently the cheaper path for topics with `remote.wal.adaptive.enable`.
    pub(crate) fn uploads_adaptive_topics(&self) -> bool {
        self.uploads_adaptive_topics.load(Ordering::Relaxed)
    }

    pub fn set_too_slow_until(&self, until: Instant) {
        self.too_slow_until.store(until.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn is_too_slow(&self, now: Duration) -> bool {
        now < Duration::from_nanos(self.too_slow_until.load(Ordering::Relaxed))
    }

    pub(crate) fn add_resent_bytes(&self, bytes: u64) {
        self.resent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn take_resent_bytes(&self) -> u64 {
        self.resent_bytes.swap(0, Ordering::Relaxed)
    }

    /// Records that the sequenced stream had no seal at this time, because it was new or the broker was unfenced.
    pub fn record_unsealed(&self, at: Instant) {
        self.unsealed_at.fetch_max(at.as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether a successor may have sealed the sequenced stream so long ago that the seals have been deleted. A
    /// successful PUT then acknowledges nothing (R16).
    pub fn may_have_missed_seal(&self, now: Instant) -> bool {
        let unsealed_at = Duration::from_nanos(self.unsealed_at.load(Ordering::Relaxed));
        now.as_duration() >= unsealed_at + SEAL_RETENTION / 2
    }

    /// Reserves `bytes` of the sequenced stream's budget of `bytes_max`. Always succeeds if nothing else is reserved.
    ///
    /// `own` is the partition's current reservation. A partition never gets more than it leaves for the others, so a
    /// busy one cannot take the whole budget.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize, own: usize, bytes_max: usize) -> bool {
        let fits = |reserved: usize| {
            let after = reserved + bytes;
            (reserved == 0 || after + own <= bytes_max).then_some(after)
        };
        self.reserved_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_ok()
    }

    /// Releases a reservation after its bytes have become durable or were dropped.
    pub fn release(&self, bytes: usize) {
        let before = self.reserved_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "cannot release more bytes than were reserved");
        self.releases.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that changes whenever the sequenced stream makes progress, or `None` if nothing waits for it.
    pub(crate) fn upload_progress(&self) -> Option<u64> {
        (self.reserved_bytes.load(Ordering::Relaxed) > 0).then(|| self.releases.load(Ordering::Relaxed))
    }

    /// Returns whether a partition with `own` reserved bytes may reserve more.
    pub fn has_capacity(&self, own: usize, bytes_max: usize) -> bool {
        self.reserved_bytes.load(Ordering::Relaxed) + own < bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_failures_are_independent() {
        let state = BucketState::default();
        let now = Instant::from_duration(Duration::from_secs(5));
        state.set_unavailable_until(1, Duration::from_secs(6));
        assert_eq!([0, 1, 2].map(|bucket| state.is_usable(bucket, now)), [true, false, true]);
        state.set_available(1);
        assert!(state.is_usable(1, now));
    }

    #[test]
    fn oversized_range_is_admitted_only_when_nothing_is_reserved() {
        let bucket = BucketState::default();
        assert!(bucket.try_reserve(15, 0, 10));
        assert!(!bucket.has_capacity(0, 10) && !bucket.try_reserve(1, 0, 10));
        bucket.release(15);
        assert!(bucket.try_reserve(6, 0, 10) && !bucket.try_reserve(5, 0, 10) && bucket.try_reserve(4, 0, 10));
        assert!(!bucket.has_capacity(0, 10));
    }

    #[test]
    fn partition_reserves_no_more_than_it_leaves_for_others() {
        let bucket = BucketState::default();
        let mut hot = 0;
        while bucket.try_reserve(1, hot, 100) {
            hot += 1;
        }
        assert_eq!(hot, 50);
        assert!(!bucket.has_capacity(hot, 100) && bucket.has_capacity(0, 100) && bucket.try_reserve(25, 0, 100));
    }
}
