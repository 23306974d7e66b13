//! How fast real object stores are, and how they fail.
//!
//! `sakia bucket` and the simulator imitate these profiles, and the cost model predicts latencies from them. A broker
//! never uses them, because it measures its store. docs/OBJECT_STORES.md lists the figures and says how certain they
//! are. The caller supplies the time and the randomness.
//!
//! A request takes `base × X + size / bandwidth × Y`, plus a rare stall. `X` and `Y` are log-normal with a median of 1.
//! Requests are independent of each other, whereas a real store is probably slow for many of them at once.

use std::f64::consts::TAU;
use std::time::Duration;

use sakia_rate_limiter::RateLimiter;

use crate::cost::{Prices, Verb};

/// The standard deviation of the logarithm of `Y`.
const TRANSFER_SIGMA: f64 = 0.2;

/// The largest request that counts as small.
const SMALL_BYTES_MAX: u64 = 128 << 10;

/// The timing of one kind of request.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RequestProfile {
    /// The median latency apart from the transfer.
    pub base: Duration,
    /// The same for a request of up to 128 KiB.
    pub small_base: Duration,
    /// The bandwidth of one request.
    pub bytes_per_second: f64,
    /// The standard deviation of the logarithm of `X`.
    pub sigma: f64,
    /// The rate for the whole bucket above which requests fail with a 503.
    pub requests_per_second: Option<u64>,
}

/// The faults of a store that is working normally.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RoutineFaults {
    /// The extra latency of a stalled request.
    pub stall: Duration,
    pub stall_probability: f64,
    /// The probability that a request fails with a 500.
    pub error_probability: f64,
    /// The store closes a connection after this many requests.
    pub requests_per_connection: u64,
    /// The store closes a connection that has been idle for this long.
    pub idle_timeout: Duration,
}

/// The behaviour of one kind of object store.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct StoreProfile {
    pub put: RequestProfile,
    /// Also applies to listings and deletions, except that deletions count against the rate limit of PUTs.
    pub get: RequestProfile,
    /// `None` for an ideal store.
    pub faults: Option<RoutineFaults>,
}

const FAULTS: RoutineFaults = RoutineFaults {
    stall: Duration::from_secs(1),
    stall_probability: 1e-4,
    error_probability: 1e-4,
    requests_per_connection: 100,
    idle_timeout: Duration::from_secs(6),
};

impl StoreProfile {
    /// S3 Express One Zone, written from the bucket's zone and read from another.
    pub const S3_EXPRESS: Self = Self {
        put: RequestProfile::new(Duration::from_millis(6), 300e6, 0.15, 100_000),
        get: RequestProfile::new(Duration::from_micros(5300), 500e6, 0.2, 200_000),
        faults: Some(RoutineFaults { stall: Duration::from_millis(20), stall_probability: 1e-3, ..FAULTS }),
    };

    pub const S3_STANDARD: Self = Self {
        put: RequestProfile {
            small_base: Duration::from_millis(30),
            ..RequestProfile::new(Duration::from_millis(65), 95e6, 0.4, 3500)
        },
        get: RequestProfile::new(Duration::from_millis(25), 90e6, 0.55, 5500),
        faults: Some(FAULTS),
    };

    pub const GCS: Self = Self {
        put: RequestProfile::new(Duration::from_millis(80), 100e6, 0.45, 1000),
        get: RequestProfile::new(Duration::from_millis(35), 200e6, 0.55, 5000),
        faults: Some(FAULTS),
    };

    /// An ideal store that is about as fast as S3 Express is for small objects.
    pub const IDEAL: Self = Self::ideal(Duration::from_millis(5), Duration::from_millis(4));

    /// The profiles of real stores. Each has the name of its price list.
    pub const NAMED: [(&str, Self); 3] =
        [("s3-express", Self::S3_EXPRESS), ("s3", Self::S3_STANDARD), ("gcs", Self::GCS)];

    /// Returns the profile with one of the names in [`Self::NAMED`].
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMED.into_iter().find_map(|(known, profile)| (known == name).then_some(profile))
    }

    /// Returns the profile of the store whose price list `prices` is based on, or that of S3 Standard if it has none.
    pub fn for_prices(prices: &Prices) -> Self {
        Self::named(prices.list).unwrap_or(Self::S3_STANDARD)
    }

    /// Returns an ideal store, which has constant latencies, no limits and no faults.
    pub const fn ideal(put: Duration, get: Duration) -> Self {
        Self { put: RequestProfile::constant(put), get: RequestProfile::constant(get), faults: None }
    }

    /// Returns a store whose requests take `factor` times as long, apart from stalls.
    #[must_use]
    pub fn slowed(self, factor: u32) -> Self {
        Self { put: self.put.slowed(factor), get: self.get.slowed(factor), ..self }
    }

    /// Returns the median latency of a PUT plus that of a GET, both of `bytes`.
    pub fn put_and_get_latency(&self, bytes: u64) -> Duration {
        self.put.median_latency(bytes) + self.get.median_latency(bytes)
    }

    /// Draws the latency of a request that transfers `bytes`, in whole microseconds. `random` returns uniformly
    /// distributed numbers, and is not called for an ideal store.
    pub fn draw_latency(&self, verb: Verb, bytes: u64, mut random: impl FnMut() -> u64) -> Duration {
        let request = if verb == Verb::Put { &self.put } else { &self.get };
        let Some(faults) = self.faults else { return request.median_latency(bytes) };
        // The Box-Muller transform yields two independent normally distributed numbers.
        let radius = (-2.0 * unit_interval(random()).ln()).sqrt();
        let (sin, cos) = (TAU * unit_interval(random())).sin_cos();
        let base = request.base_latency(bytes).as_secs_f64() * (request.sigma * radius * sin).exp();
        let transfer = bytes as f64 / request.bytes_per_second * (TRANSFER_SIGMA * radius * cos).exp();
        let stall = if unit_interval(random()) <= faults.stall_probability { faults.stall } else { Duration::ZERO };
        // Rounding hides the differences between math libraries, so that a simulation replays on every machine.
        Duration::from_secs_f64(((base + transfer) * 1e6).round() / 1e6) + stall
    }
}

impl RequestProfile {
    const fn new(base: Duration, bytes_per_second: f64, sigma: f64, requests_per_second: u64) -> Self {
        Self { base, small_base: base, bytes_per_second, sigma, requests_per_second: Some(requests_per_second) }
    }

    const fn constant(base: Duration) -> Self {
        Self { base, small_base: base, bytes_per_second: f64::INFINITY, sigma: 0.0, requests_per_second: None }
    }

    fn slowed(self, factor: u32) -> Self {
        let bytes_per_second = self.bytes_per_second / f64::from(factor);
        Self { base: self.base * factor, small_base: self.small_base * factor, bytes_per_second, ..self }
    }

    pub(crate) fn base_latency(&self, bytes: u64) -> Duration {
        if bytes <= SMALL_BYTES_MAX { self.small_base } else { self.base }
    }

    /// Returns the median latency of a request that transfers `bytes`.
    pub fn median_latency(&self, bytes: u64) -> Duration {
        self.base_latency(bytes) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second)
    }
}

/// Maps a random number to the interval `(0, 1]`.
fn unit_interval(random: u64) -> f64 {
    ((random >> 11) + 1) as f64 / (1_u64 << 53) as f64
}

/// Why an imitated store does not execute a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoutineError {
    /// 503 `SlowDown`: the bucket is above its rate limit.
    SlowDown,
    /// 500 `InternalError`.
    Internal,
}

/// Decides which requests to one bucket fail. A rate limit allows a burst of one second's requests.
#[derive(Debug)]
pub struct RequestGate {
    writes: Option<RateLimiter>,
    reads: Option<RateLimiter>,
    faults: Option<RoutineFaults>,
}

impl RequestGate {
    pub fn new(profile: &StoreProfile) -> Self {
        let limiter = |rate| RateLimiter::new(rate, Duration::from_secs(1));
        Self {
            writes: profile.put.requests_per_second.map(limiter),
            reads: profile.get.requests_per_second.map(limiter),
            faults: profile.faults,
        }
    }

    /// Counts a request that arrives `now`. `random` is as for [`StoreProfile::draw_latency`].
    ///
    /// # Errors
    /// The error with which the store responds instead of executing the request.
    pub fn admit(&mut self, verb: Verb, now: Duration, random: impl FnOnce() -> u64) -> Result<(), RoutineError> {
        let limiter = if matches!(verb, Verb::Put | Verb::Delete) { &self.writes } else { &self.reads };
        if let Some(limiter) = limiter {
            if !limiter.is_ready(now) {
                return Err(RoutineError::SlowDown);
            }
            limiter.record(1, now);
        }
        if self.faults.is_some_and(|faults| unit_interval(random()) <= faults.error_probability) {
            return Err(RoutineError::Internal);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::Random;

    use super::*;
    use crate::cost::price_list;

    /// Returns the median, the 99th percentile and the maximum in milliseconds.
    fn quantiles(profile: StoreProfile, verb: Verb, bytes: u64) -> [u128; 3] {
        let mut random = Random::seeded(1);
        let mut drawn: Vec<_> = (0..100_000).map(|_| profile.draw_latency(verb, bytes, || random.next_u64())).collect();
        drawn.sort_unstable();
        [50_000, 99_000, 99_999].map(|index| drawn[index].as_millis())
    }

    #[test]
    fn latency_grows_with_the_size_and_has_a_tail() {
        let [median, p99, max] = quantiles(StoreProfile::S3_STANDARD, Verb::Put, 512 << 10);
        assert!((69..=72).contains(&median) && (160..=180).contains(&p99) && max > 1000, "{median}, {p99}, {max}");
        assert_eq!(quantiles(StoreProfile::S3_STANDARD, Verb::Put, 50_000)[0], 30);
        assert_eq!(quantiles(StoreProfile::S3_EXPRESS, Verb::Get, 8 << 20)[0], 22);
        assert_eq!(quantiles(StoreProfile::S3_EXPRESS.slowed(3), Verb::Get, 8 << 20)[0], 66);
        let ideal = StoreProfile::IDEAL;
        assert_eq!(quantiles(ideal, Verb::Put, 8 << 20), [5; 3]);
    }

    #[test]
    fn deletions_count_against_the_rate_limit_of_writes_and_errors_are_rare() {
        let mut random = Random::seeded(1);
        let mut gate = RequestGate::new(&StoreProfile::GCS);
        let mut results = Vec::new();
        // For 100 seconds, each verb has 1,000 requests per second.
        for now in (0..100_000).map(Duration::from_millis) {
            for verb in [Verb::Put, Verb::Delete, Verb::Get] {
                results.push((verb, gate.admit(verb, now, || random.next_u64())));
            }
        }
        let count = |error| results.iter().filter(|(_, result)| *result == Err(error)).count();
        assert!((98_000..=100_000).contains(&count(RoutineError::SlowDown)));
        assert!(!results.contains(&(Verb::Get, Err(RoutineError::SlowDown))));
        assert!((8..=40).contains(&count(RoutineError::Internal)));
    }

    #[test]
    fn price_list_selects_its_store() {
        let of = |name| StoreProfile::for_prices(&price_list::named(name).unwrap());
        let expected = [StoreProfile::S3_EXPRESS, StoreProfile::GCS, StoreProfile::S3_STANDARD];
        assert_eq!(["s3-express", "gcs", "azure"].map(of), expected);
    }
}
