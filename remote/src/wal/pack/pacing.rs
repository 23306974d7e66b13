//! Adapts the size and the frequency of WAL objects to what a bucket can take.
//!
//! - An object is *full* at the size that the bucket takes in about one batching window. A larger one would delay its
//!   records by more than the window does. On a bucket that is slower than that for any size, a full object has 1 MiB,
//!   whose transfer takes less time than the rest of the request.
//! - While the bucket throttles requests, objects are larger and wait longer, both by the same factor. The factor
//!   doubles when requests are throttled, and halves every second.
//!
//! The caller supplies the time.

use std::time::Duration;

use crate::limits::OBJECT_BYTES_MAX;

/// The smallest size of a full object, unless a smaller one is configured.
const FULL_BYTES_MIN: usize = 1 << 20;

/// The bandwidth that one request has on any store. A longer window raises the smallest size of a full object by it.
const BYTES_PER_SECOND_MIN: f64 = 100e6;

/// Each upload changes the size of a full object by one part in this many.
const STEP_DIVISOR: usize = 32;

/// The time in which the slowdown halves.
const SLOWDOWN_HALF_LIFE: Duration = Duration::from_secs(1);
const SLOWDOWN_DOUBLINGS_MAX: u32 = 5;

/// A store throttles many requests at once. Those within this time double the slowdown only once.
const THROTTLE_EPISODE: Duration = Duration::from_millis(250);

/// A throttled request that follows this many successful ones is an isolated error, which a store has at any load.
const ISOLATED_AFTER_SUCCESSES: u32 = 50;

/// When the next object is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// The record bytes at which an object does not wait for its window.
    pub full_bytes: usize,
    /// How long a smaller object waits beyond its window.
    pub extra_wait: Duration,
}

/// What a broker has learned about one bucket from its requests.
#[derive(Clone, Copy, Debug)]
pub struct UploadPacing {
    /// Converges on the size at which half of the uploads take longer than [`target_latency`].
    measured_bytes: usize,
    successes_since_throttled: u32,
    last_doubled_at: Option<Duration>,
    /// The time at which the slowdown has fallen to 1.
    slowdown_end: Duration,
}

impl Default for UploadPacing {
    fn default() -> Self {
        Self {
            measured_bytes: FULL_BYTES_MIN,
            successes_since_throttled: u32::MAX,
            last_doubled_at: None,
            slowdown_end: Duration::ZERO,
        }
    }
}

impl UploadPacing {
    /// Records the latency of an upload with `bytes` of records. `interval` is the length of a batching window.
    pub fn on_uploaded(&mut self, bytes: usize, latency: Duration, interval: Duration) {
        self.on_success();
        let step = self.measured_bytes / STEP_DIVISOR;
        if latency > target_latency(interval) {
            self.measured_bytes = (self.measured_bytes - step).max(FULL_BYTES_MIN);
        } else if bytes >= self.measured_bytes / 4 * 3 {
            // A small object says nothing about a larger one.
            self.measured_bytes = (self.measured_bytes + step).min(OBJECT_BYTES_MAX);
        }
    }

    /// Records a successful request other than an upload.
    pub fn on_success(&mut self) {
        self.successes_since_throttled = self.successes_since_throttled.saturating_add(1);
    }

    /// Records that the bucket has throttled a request.
    pub fn on_throttled(&mut self, now: Duration) {
        let is_isolated = std::mem::take(&mut self.successes_since_throttled) >= ISOLATED_AFTER_SUCCESSES;
        if is_isolated || self.last_doubled_at.is_some_and(|at| now < at + THROTTLE_EPISODE) {
            return;
        }
        self.last_doubled_at = Some(now);
        let latest = now + SLOWDOWN_HALF_LIFE * SLOWDOWN_DOUBLINGS_MAX;
        self.slowdown_end = (self.slowdown_end.max(now) + SLOWDOWN_HALF_LIFE).min(latest);
    }

    /// Returns the pace for the configured `interval` and `upload_bytes`. Only a slowdown exceeds the latter.
    pub fn pace(&self, interval: Duration, upload_bytes: usize, now: Duration) -> Pace {
        // The factor is a power of two in each half-life, so that floating point cannot make a replay differ.
        let doublings = self.slowdown_end.saturating_sub(now).as_nanos().div_ceil(SLOWDOWN_HALF_LIFE.as_nanos());
        let doublings = u32::try_from(doublings).map_or(SLOWDOWN_DOUBLINGS_MAX, |it| it.min(SLOWDOWN_DOUBLINGS_MAX));
        let full_bytes = full_bytes(self.measured_bytes, interval, upload_bytes);
        Pace {
            full_bytes: (full_bytes << doublings).min(OBJECT_BYTES_MAX),
            extra_wait: interval * ((1 << doublings) - 1),
        }
    }
}

/// Returns how long the upload of a full object should take, given the length of a batching window.
pub fn target_latency(interval: Duration) -> Duration {
    interval + interval / 4
}

/// Returns the size of a full object for a bucket that takes `measured_bytes` in [`target_latency`].
pub fn full_bytes(measured_bytes: usize, interval: Duration, upload_bytes: usize) -> usize {
    measured_bytes.clamp(full_bytes_min(interval, upload_bytes), upload_bytes)
}

/// Returns the size of a full object on the slowest bucket.
pub fn full_bytes_min(interval: Duration, upload_bytes: usize) -> usize {
    let in_window = (BYTES_PER_SECOND_MIN * interval.as_secs_f64()) as usize;
    in_window.max(FULL_BYTES_MIN).min(upload_bytes)
}

#[cfg(test)]
mod tests {
    use usize_cast::FromUsize;

    use super::*;
    use crate::profile::StoreProfile;

    const MS: Duration = Duration::from_millis(1);

    /// Uploads many objects of at most `bytes_max`, and returns the size of a full one in KiB.
    fn converge(pacing: &mut UploadPacing, store: StoreProfile, bytes_max: usize) -> usize {
        let full_bytes = |pacing: &UploadPacing| pacing.pace(10 * MS, OBJECT_BYTES_MAX, Duration::ZERO).full_bytes;
        for _ in 0..200 {
            let bytes = full_bytes(pacing).min(bytes_max);
            pacing.on_uploaded(bytes, store.put.median_latency(u64::from_usize(bytes)), 10 * MS);
        }
        full_bytes(pacing) >> 10
    }

    #[test]
    fn full_object_has_the_size_that_the_bucket_takes_in_a_window() {
        let pacing = &mut UploadPacing::default();
        let ideal = StoreProfile::IDEAL;
        assert_eq!(converge(pacing, ideal, 100_000), 1024, "small objects prove nothing");
        assert_eq!(converge(pacing, ideal, usize::MAX), 8192);
        assert!((1800..2000).contains(&converge(pacing, StoreProfile::S3_EXPRESS, usize::MAX)));
        assert_eq!(converge(pacing, StoreProfile::S3_STANDARD, usize::MAX), 1024);
    }

    #[test]
    fn longer_window_raises_the_size_and_the_configured_size_limits_it() {
        let full_bytes = |interval, bytes| UploadPacing::default().pace(interval, bytes, Duration::ZERO).full_bytes;
        assert_eq!([full_bytes(50 * MS, OBJECT_BYTES_MAX), full_bytes(50 * MS, 4096)], [5_000_000, 4096]);
    }

    #[test]
    fn slowdown_doubles_once_per_episode_and_halves_every_second() {
        let mut pacing = UploadPacing::default();
        let pace = |pacing: &UploadPacing, at_ms| {
            let pace = pacing.pace(10 * MS, OBJECT_BYTES_MAX, at_ms * MS);
            (pace.full_bytes >> 20, pace.extra_wait.as_millis())
        };
        (0..100).for_each(|at_ms| pacing.on_throttled(at_ms * MS));
        assert_eq!([pace(&pacing, 100), pace(&pacing, 1001)], [(2, 10), (1, 0)]);
        (1001..=9001).for_each(|at_ms| pacing.on_throttled(at_ms * MS));
        assert_eq!([9001, 12_001, 14_001].map(|at_ms| pace(&pacing, at_ms)), [(8, 310), (4, 30), (1, 0)]);
    }

    #[test]
    fn isolated_errors_cause_no_slowdown() {
        let mut pacing = UploadPacing::default();
        for now in (0..100).map(|step| step * 100 * MS) {
            pacing.on_throttled(now);
            assert_eq!(pacing.pace(10 * MS, OBJECT_BYTES_MAX, now).extra_wait, Duration::ZERO);
            (0..100).for_each(|_| pacing.on_success());
        }
    }
}
