//! Detects producers that the remote WAL would throttle, so that their partitions are replicated directly.
//!
//! A producer has a limited number of requests in flight, so it can send only that many per round trip. The bucket
//! lengthens the round trip of `acks=all` tenfold. Most producers make up for that with larger requests. One is
//! *limited* if it cannot: it is always at its limit of requests in flight, and its requests do not grow.
//!
//! What a limited producer sends per round trip is the *capacity* that the bucket has for it. While its partitions are
//! replicated directly, its rate shows what it really needs, so it can return without a trial when that fits.
//!
//! Responses are ordered, so the decision is per connection. The caller supplies the time.

use std::time::Duration;

use sakia_network::connection::REQUESTS_IN_FLIGHT_MAX;
use sakia_protocol::ids::TopicIdPartition;
use sakia_remote::cost::{LARGE_BATCH_BYTES, MEDIUM_BATCH_BYTES};
use sakia_replica::partition::messages::ReplicationPath;

/// A connection is judged after each period of at least this length. A limit also needs this many requests as evidence.
const PERIOD: Duration = Duration::from_millis(100);
const PERIOD_REQUESTS_MIN: u32 = 16;

/// A smaller batch is assumed to have been sent before it was full. Java's default `batch.size` is 16 KiB.
pub(super) const FULL_BATCH_BYTES_MIN: usize = 8 << 10;

/// The least ratios of the mean size to the largest for uniform requests, full batches, and full batches in bursts.
const UNIFORM_RATIO: f64 = 0.97;
const FULL_RATIO: f64 = 0.85;
const BURST_FULL_RATIO: f64 = 0.7;

/// A request that follows the previous one more closely than this has not waited for records.
const BURST_GAP: Duration = Duration::from_millis(1);

/// A limited producer is at its limit for at least this share of the time. For the rest, it replaces its requests.
const TIME_AT_LIMIT_PERCENT_MIN: u32 = 40;

/// The least mean number of requests in flight of a limited producer, as a share of its limit. The margin covers the
/// network's round trip, in which the broker sees fewer requests in flight.
const MEAN_IN_FLIGHT_PERCENT_MIN: u32 = 80;

/// The same share for a producer with few requests in flight, which a steady rate alone keeps close to its limit.
const STRICT_MEAN_IN_FLIGHT_PERCENT_MIN: u32 = 92;

/// A producer with one request in flight and a steady rate can be mistaken for a limited one. Its batches then shrink
/// during direct replication, because they were never full. Its rate is compared with this multiple of the measured
/// capacity, so that it returns to the bucket.
const SHRUNK_BATCH_CAPACITY_FACTOR: f64 = 1.5;

/// The factor by which the estimate of `batch.size` shrinks in each period, so that it forgets an outlier.
const FULL_BATCH_DECAY: f64 = 0.9995;

/// A producer of larger batches stays on the bucket. It has been tuned, and its direct replication would cost the most.
const SMALL_BATCH_BYTES_MAX: f64 = 192.0 * 1024.0;

/// No object store completes an upload and a download faster. A faster request did not wait for both, as
/// happens with a duplicate batch or during a fallback.
const BUCKET_ROUND_TRIP_MIN: Duration = Duration::from_millis(10);

/// A limited period outweighs this many others. A producer with bursts thus keeps its path instead of following them.
const LIMITED_WEIGHT: u32 = 4;

/// The bounds of the time for which a rate must fit before the producer returns to the bucket.
const HOLD_MIN: Duration = Duration::from_millis(300);
const HOLD_MAX: Duration = Duration::from_secs(5);

/// The bounds of the time for which an established producer may be limited, for example to catch up after a pause.
const GRACE_MIN: Duration = Duration::from_secs(1);
const GRACE_MAX: Duration = Duration::from_secs(32);

/// A grace above the minimum shrinks by one second in this many seconds without a limit.
const GRACE_DECAY_DIVISOR: u32 = 16;

/// What the detector needs to know about the batches of one request.
#[derive(Clone, Copy, Default)]
pub(in crate::api) struct RequestShape {
    bytes: usize,
    records: u64,
    largest_batch_bytes: usize,
    /// The size of the largest batch of several records. A single record can exceed `batch.size`.
    largest_filled_bytes: usize,
    /// The partitions whose batch is about as large as the largest, as a set of [`partition_bit`]s.
    busy_partitions: u64,
    /// The partitions for which the producer was limited, and the bytes of their batches.
    limited_partitions: u64,
    limited_bytes: usize,
}

impl RequestShape {
    /// Returns the shape of a request whose producer a relay has judged.
    pub(in crate::api) fn relayed(is_limited: bool) -> Self {
        Self { limited_partitions: if is_limited { u64::MAX } else { 0 }, ..Self::default() }
    }

    pub(in crate::api) fn add_batch(&mut self, key: TopicIdPartition, bytes: usize, records: u32) {
        self.bytes += bytes;
        self.records += u64::from(records);
        if bytes > 2 * self.largest_batch_bytes {
            self.busy_partitions = 0;
        }
        if 2 * bytes >= self.largest_batch_bytes {
            self.busy_partitions |= partition_bit(key);
        }
        self.largest_batch_bytes = self.largest_batch_bytes.max(bytes);
        if records > 1 {
            self.largest_filled_bytes = self.largest_filled_bytes.max(bytes);
        }
        if self.limited_partitions & partition_bit(key) != 0 {
            self.limited_bytes += bytes;
        }
    }

    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Returns whether the bucket would throttle the producer of this request.
    pub(in crate::api) fn needs_direct_replication(&self) -> bool {
        self.limited_partitions != 0
    }
}

/// Returns a bit that few other partitions have. The modulus is prime, because those of a broker are evenly spaced.
fn partition_bit(key: TopicIdPartition) -> u64 {
    1 << ((key.partition.index() + usize::from(key.topic_id.as_bytes()[0])) % 61)
}

/// What a connection has done since it was last judged.
#[derive(Default)]
struct Period {
    length: Duration,
    /// The integral of the number of requests in flight.
    request_time: Duration,
    time_at_limit: Duration,
    requests: u32,
    bytes: usize,
    limited_bytes: usize,
    request_bytes_max: usize,
    /// The sum over the requests of the size of their largest batch.
    largest_batch_bytes_sum: usize,
    batch_bytes_max: usize,
    has_filled_batches: bool,
    /// The requests that arrived within [`BURST_GAP`] of the previous one.
    burst_requests: u32,
    /// The complement of the bits that [`RequestShape::busy_partitions`] had in every request.
    drained_partitions: u64,
    /// The slowest path of any request.
    path: ReplicationPath,
    /// The requests that waited for the bucket, and the sum of their latencies.
    bucket_requests: u32,
    bucket_latency: Duration,
}

impl Period {
    fn request_bytes(&self) -> f64 {
        self.bytes as f64 / f64::from(self.requests)
    }

    fn batch_bytes(&self) -> f64 {
        self.largest_batch_bytes_sum as f64 / f64::from(self.requests)
    }

    /// Returns the bit of a partition that was busy in every request.
    fn always_busy_partition(&self) -> Option<u64> {
        1_u64.checked_shl(self.drained_partitions.trailing_ones())
    }

    /// Returns whether the producer had `in_flight_limit` requests in flight nearly all the time.
    fn is_waiting(&self, in_flight_limit: u32, has_full_batches: bool) -> bool {
        // A producer without any limit that sends at regular intervals also has a steady number in flight. If that
        // number is small, it is close to the highest, so the test is stricter. A producer with one request in
        // flight and full batches keeps the lower bound, because the broker sees none in flight during each round trip.
        let is_strict = (2..5).contains(&in_flight_limit) || (in_flight_limit == 1 && !has_full_batches);
        let percent = if is_strict { STRICT_MEAN_IN_FLIGHT_PERCENT_MIN } else { MEAN_IN_FLIGHT_PERCENT_MIN };
        let is_mean_near_limit = self.request_time * 100 >= self.length * in_flight_limit * percent;
        is_mean_near_limit && self.time_at_limit * 100 >= self.length * TIME_AT_LIMIT_PERCENT_MIN
    }
}

/// The most that a producer sends to some partitions in one request.
#[derive(Clone, Copy)]
struct Limit {
    /// A partition that had a backlog, or all partitions if whole requests could not grow.
    partitions: u64,
    request_bytes: f64,
}

enum Mode {
    /// The producer does not influence the path. It may still be limited for `grace`.
    Default {
        grace: Duration,
    },
    Direct(DirectEpisode),
}

struct DirectEpisode {
    length: Duration,
    /// See [`Limit::partitions`].
    partitions: u64,
    /// The bytes per second that the producer can send to them through the bucket, and its batch size at that rate.
    capacity: f64,
    batch_bytes: f64,
    has_filled_batches: bool,
    /// The highest rate of any period, in bytes per second.
    peak_rate: f64,
    /// The time for which the rate still has to fit.
    hold: Duration,
}

/// Follows the produce requests of one connection, and decides whether its partitions must be replicated directly.
pub(in crate::api) struct LimitDetector {
    in_flight: u32,
    /// The most requests that were ever in flight, which is taken to be the producer's limit.
    in_flight_limit: u32,
    /// The size of the largest recent batch, which is taken to be the producer's `batch.size`.
    full_batch_bytes: f64,
    /// The time up to which `period` is complete, or `None` before the first request.
    updated_at: Option<Duration>,
    last_request_at: Option<Duration>,
    period: Period,
    fastest_bucket_latency: Duration,
    mode: Mode,
    /// The most grace that the producer can earn. It doubles whenever direct replication was needed only briefly.
    grace_max: Duration,
}

impl Default for LimitDetector {
    fn default() -> Self {
        Self {
            in_flight: 0,
            in_flight_limit: 0,
            full_batch_bytes: 0.0,
            updated_at: None,
            last_request_at: None,
            period: Period::default(),
            fastest_bucket_latency: Duration::MAX,
            mode: Mode::Default { grace: Duration::ZERO },
            grace_max: GRACE_MIN,
        }
    }
}

impl LimitDetector {
    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// Returns the shape to which the batches of the next request must be added.
    pub(super) fn empty_shape(&self) -> RequestShape {
        match &self.mode {
            Mode::Default { .. } => RequestShape::default(),
            Mode::Direct(episode) => RequestShape { limited_partitions: episode.partitions, ..RequestShape::default() },
        }
    }

    /// Returns the `batch.size` with which a producer that needs direct replication would not, or `None` if each of its
    /// batches has one record.
    pub(super) fn recommended_batch_bytes(&self) -> Option<u32> {
        let Mode::Direct(episode) = &self.mode else { return None };
        let needed = episode.batch_bytes * episode.peak_rate / episode.capacity;
        let size = if needed <= f64::from(MEDIUM_BATCH_BYTES) { MEDIUM_BATCH_BYTES } else { LARGE_BATCH_BYTES };
        episode.has_filled_batches.then_some(size)
    }

    pub(super) fn on_request(&mut self, now: Duration) {
        self.advance_to(now);
        let previous = self.last_request_at.replace(now);
        self.period.burst_requests += u32::from(previous.is_some_and(|previous| now < previous + BURST_GAP));
        self.in_flight += 1;
        self.in_flight_limit = self.in_flight_limit.max(self.in_flight);
    }

    /// Records a response that took `latency` and waited for `path`. Returns the time for which the producer has been
    /// found limited since the previous call, on whatever path.
    pub(super) fn on_response(
        &mut self,
        shape: RequestShape,
        path: ReplicationPath,
        latency: Duration,
        now: Duration,
    ) -> Duration {
        self.advance_to(now);
        self.in_flight -= 1;
        let period = &mut self.period;
        if path == ReplicationPath::RemoteWal && period.path < path && period.requests > 0 {
            // Uploads have just started, and what the producer did before says nothing about them.
            *period = Period::default();
        }
        period.requests += 1;
        period.bytes += shape.bytes;
        period.limited_bytes += shape.limited_bytes;
        period.request_bytes_max = period.request_bytes_max.max(shape.bytes);
        period.largest_batch_bytes_sum += shape.largest_batch_bytes;
        period.batch_bytes_max = period.batch_bytes_max.max(shape.largest_batch_bytes);
        period.has_filled_batches |= shape.largest_filled_bytes > 0;
        self.full_batch_bytes = self.full_batch_bytes.max(shape.largest_filled_bytes as f64);
        period.drained_partitions |= !shape.busy_partitions;
        period.path = period.path.max(path);
        if path == ReplicationPath::RemoteWal {
            period.bucket_requests += 1;
            period.bucket_latency += latency;
            if latency >= BUCKET_ROUND_TRIP_MIN {
                self.fastest_bucket_latency = self.fastest_bucket_latency.min(latency);
            }
        }
        let needs_evidence = period.requests < PERIOD_REQUESTS_MIN && !matches!(self.mode, Mode::Direct(_));
        if period.length < PERIOD || needs_evidence {
            return Duration::ZERO;
        }
        let period = std::mem::take(period);
        let limit = self.find_limit(&period);
        self.full_batch_bytes *= FULL_BATCH_DECAY;
        self.judge(&period, limit);
        if limit.is_some() { period.length } else { Duration::ZERO }
    }

    fn advance_to(&mut self, now: Duration) {
        let elapsed = self.updated_at.replace(now).map_or(Duration::ZERO, |before| now.saturating_sub(before));
        self.period.length += elapsed;
        self.period.request_time += elapsed * self.in_flight;
        if self.in_flight == self.in_flight_limit {
            self.period.time_at_limit += elapsed;
        }
    }

    /// Returns what kept the producer from sending faster, if anything.
    ///
    /// It is not enough that it was waiting for responses, because a producer with spare capacity does that too. Its
    /// requests carry whatever has accumulated, however, so they vary in size, and its batches are rarely full.
    fn find_limit(&self, period: &Period) -> Option<Limit> {
        if period.requests < PERIOD_REQUESTS_MIN {
            return None;
        }
        let is_full = self.has_full_batches(period);
        if !period.is_waiting(self.in_flight_limit, is_full) {
            return None;
        }
        let is_uniform = period.request_bytes() >= UNIFORM_RATIO * period.request_bytes_max as f64;
        let has_single_records = !period.has_filled_batches && period.bytes == period.largest_batch_bytes_sum;
        let has_fixed_requests = has_single_records || (is_uniform && (is_full || !period.has_filled_batches));
        // At the broker's own limit, requests queue up in the socket, and the producer enlarges them only after that.
        let is_own_limit = (self.in_flight_limit as usize) < REQUESTS_IN_FLIGHT_MAX;
        if has_fixed_requests && is_own_limit {
            return Some(Limit { partitions: u64::MAX, request_bytes: period.request_bytes() });
        }
        let backlogged = period.always_busy_partition().filter(|_| is_full)?;
        Some(Limit { partitions: backlogged, request_bytes: period.batch_bytes() })
    }

    /// Returns whether the largest batch of each request was cut because of its size, rather than by the clock.
    fn has_full_batches(&self, period: &Period) -> bool {
        let size = period.batch_bytes();
        let is_near_batch_size = size >= (FULL_RATIO * self.full_batch_bytes).max(FULL_BATCH_BYTES_MIN as f64);
        // Compression hides `batch.size`. But if a request follows another at once, its records were already waiting.
        let is_burst = period.burst_requests * 2 >= period.requests;
        is_near_batch_size || (is_burst && size >= BURST_FULL_RATIO * period.batch_bytes_max as f64)
    }

    fn judge(&mut self, period: &Period, limit: Option<Limit>) {
        match &mut self.mode {
            Mode::Default { .. } if period.path != ReplicationPath::RemoteWal => {}
            Mode::Default { grace } => match limit.filter(|_| period.batch_bytes() <= SMALL_BATCH_BYTES_MAX) {
                None => {
                    self.grace_max = self.grace_max.saturating_sub(period.length / GRACE_DECAY_DIVISOR).max(GRACE_MIN);
                    *grace = (*grace + period.length / LIMITED_WEIGHT).min(self.grace_max);
                }
                Some(_) if period.length <= *grace => *grace -= period.length,
                Some(limit) => self.mode = Mode::Direct(self.begin_episode(period, limit)),
            },
            Mode::Direct(episode) => {
                let rate = period.limited_bytes as f64 / period.length.as_secs_f64();
                episode.length += period.length;
                episode.peak_rate = episode.peak_rate.max(rate);
                let has_shrunk = self.in_flight_limit == 1 && period.batch_bytes() * 2.0 < episode.batch_bytes;
                let capacity =
                    if has_shrunk { SHRUNK_BATCH_CAPACITY_FACTOR * episode.capacity } else { episode.capacity };
                // Direct replication does not help a producer that waits for the bucket on behalf of another topic.
                if rate > capacity && period.path != ReplicationPath::RemoteWalOnly {
                    episode.hold = (episode.hold + period.length * LIMITED_WEIGHT).min(HOLD_MAX);
                } else if period.length < episode.hold {
                    episode.hold -= period.length;
                } else {
                    // A producer that nearly fits would otherwise alternate between the paths.
                    let was_brief = episode.length < HOLD_MAX;
                    self.grace_max = if was_brief { (self.grace_max * 2).min(GRACE_MAX) } else { GRACE_MIN };
                    self.mode = Mode::Default { grace: self.grace_max };
                }
            }
        }
    }

    fn begin_episode(&self, period: &Period, limit: Limit) -> DirectEpisode {
        // The period may have been unusually slow, and the bucket is not measured again until the producer returns. A
        // typical round trip is within twice the fastest.
        let mean_latency = period.bucket_latency / period.bucket_requests;
        let round_trip = mean_latency.min(self.fastest_bucket_latency.saturating_mul(2)).max(BUCKET_ROUND_TRIP_MIN);
        DirectEpisode {
            length: Duration::ZERO,
            partitions: limit.partitions,
            capacity: f64::from(self.in_flight_limit) * limit.request_bytes / round_trip.as_secs_f64(),
            batch_bytes: period.batch_bytes(),
            has_filled_batches: period.has_filled_batches,
            peak_rate: 0.0,
            hold: HOLD_MIN,
        }
    }
}

#[cfg(test)]
mod tests;
