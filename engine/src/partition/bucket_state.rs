//! What the combiner and the other threads of its broker tell each other without messages: which buckets can be read, and how
//! much waits to be acknowledged by one.
//!
//! While the breaker of its leader's bucket is open a fetcher asks for record bytes (R12); from the moment a probe is due it asks for
//! references again, and the GET of the first one is the probe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use sakia_io::Moment;
use sakia_remote::limits::BUCKETS_MAX;

/// Shared by the threads of one broker.
#[derive(Clone, Default)]
pub struct BucketState {
    /// By the number of the bucket: end of its breaker's pause in nanoseconds; 0: it is closed.
    pub(crate) paused_until: Arc<[AtomicU64; BUCKETS_MAX]>,
    /// Bytes lent to the gapless stream that do not stand in it yet.
    pub(crate) awaited: Arc<AtomicUsize>,
    pub(crate) is_used: Arc<AtomicBool>,
}

impl BucketState {
    pub(crate) fn works(&self, bucket: u8) {
        self.paused_until[usize::from(bucket)].store(0, Ordering::Relaxed);
    }

    pub(crate) fn fails_until(&self, bucket: u8, until: Duration) {
        self.paused_until[usize::from(bucket)].store(Moment::from_duration(until).as_nanos(), Ordering::Relaxed);
    }

    /// Whether it is worth asking for references to objects in this bucket.
    #[must_use]
    pub fn is_usable(&self, bucket: u8, now: Moment) -> bool {
        now.as_nanos() >= self.paused_until[usize::from(bucket)].load(Ordering::Relaxed)
    }

    /// A partition here goes through objects from now on.
    pub fn begin_use(&self) {
        self.is_used.store(true, Ordering::Relaxed);
    }

    /// Whether any partition here went through objects since the process began.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Takes room for bytes of a partition in the gapless stream, if no more than `bytes_max` wait with them, or if none do. `own` wait of the
    /// same partition: it never gets more than is left for the others, so a hot one cannot take everything.
    #[must_use]
    pub fn take_room(&self, bytes: usize, own: usize, bytes_max: usize) -> bool {
        let fits = |waiting: usize| {
            let after = waiting + bytes;
            (waiting == 0 || after + own <= bytes_max).then_some(after)
        };
        self.awaited.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_ok()
    }

    /// Bytes stand in the stream, or never will.
    pub(crate) fn give_room(&self, bytes: usize) {
        let before = self.awaited.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "only room that was taken is given back");
    }

    /// Whether a partition, of which `own` wait, may have more of `bytes_max`.
    #[must_use]
    pub fn has_room(&self, own: usize, bytes_max: usize) -> bool {
        self.awaited.load(Ordering::Relaxed) + own < bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bucket_that_fails_says_nothing_of_another() {
        let (state, now) = (BucketState::default(), Moment::from_duration(Duration::from_secs(5)));
        state.fails_until(1, Duration::from_secs(6));
        assert_eq!([0, 1, 2].map(|bucket| state.is_usable(bucket, now)), [true, false, true]);
        state.works(1);
        assert!(state.is_usable(1, now));
    }

    #[test]
    fn a_range_larger_than_all_room_goes_alone_and_others_wait() {
        let bucket = BucketState::default();
        assert!(bucket.take_room(15, 0, 10));
        assert!(!bucket.has_room(0, 10) && !bucket.take_room(1, 0, 10));
        bucket.give_room(15);
        assert!(bucket.take_room(6, 0, 10) && !bucket.take_room(5, 0, 10) && bucket.take_room(4, 0, 10));
        assert!(!bucket.has_room(0, 10));
    }

    #[test]
    fn a_partition_gets_no_more_than_is_left_for_the_others() {
        let bucket = BucketState::default();
        let mut hot = 0;
        while bucket.take_room(1, hot, 100) {
            hot += 1;
        }
        assert_eq!(hot, 50);
        assert!(!bucket.has_room(hot, 100) && bucket.has_room(0, 100) && bucket.take_room(25, 0, 100));
    }
}
