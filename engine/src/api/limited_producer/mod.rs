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
use sakia_replica::partition::messages::ReplicationPath;

/// A connection is judged after each period of at least this length. A limit also needs this many requests as evidence.
const PERIOD: Duration = Duration::from_millis(100);
const PERIOD_REQUESTS_MIN: u32 = 16;

/// A smaller batch is assumed to have been sent before it was full. Java's default `batch.size` is 16 KiB.
pub(super) const FULL_BATCH_BYTES_MIN: usize = 8 << 10;

/// A producer of larger batches stays on the bucket. It has been tuned, and its direct replication would cost the most.
const SMALL_BATCH_BYTES_MAX: f64 = 192.0 * 1024.0;

/// The values of `batch.size` that are recommended. The second is the largest that fits into `max.message.bytes`.
const RECOMMENDED_BATCH_BYTES: [u32; 2] = [262_144, 1_000_000];

/// No object store completes an upload and a download faster. A shorter round trip was replicated directly.
const BUCKET_ROUND_TRIP_MIN: Duration = Duration::from_millis(10);

/// A limited period outweighs this many others. A producer with bursts thus keeps its path instead of following them.
const LIMITED_WEIGHT: u32 = 4;

/// The bounds of the time for which a rate must fit before the producer returns to the bucket.
const HOLD_MIN: Duration = Duration::from_millis(300);
const HOLD_MAX: Duration = Duration::from_secs(5);

/// The bounds of the time for which an established producer may be limited, for example to catch up after a pause.
const GRACE_MIN: Duration = Duration::from_secs(1);
const GRACE_MAX: Duration = Duration::from_secs(32);

/// What the detector needs to know about the batches of one request.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestShape {
    bytes: usize,
    records: u64,
    largest_batch_bytes: usize,
    /// One bit for each partition whose batch may be full. Several partitions can share a bit.
    full_partitions: u64,
}

impl RequestShape {
    pub(super) fn add_batch(&mut self, key: TopicIdPartition, bytes: usize, records: u32) {
        self.bytes += bytes;
        self.records += u64::from(records);
        self.largest_batch_bytes = self.largest_batch_bytes.max(bytes);
        if bytes >= FULL_BATCH_BYTES_MIN {
            // The modulus is prime, because the partitions of a broker are often evenly spaced.
            self.full_partitions |= 1 << ((key.partition.index() + usize::from(key.topic_id.as_bytes()[0])) % 61);
        }
    }
}

/// The sum and the maximum of one size over the requests of a period.
#[derive(Default)]
struct Sizes {
    sum: f64,
    max: f64,
}

impl Sizes {
    fn add(&mut self, bytes: usize) {
        self.sum += bytes as f64;
        self.max = self.max.max(bytes as f64);
    }
}

/// What a connection has done since it was last judged.
#[derive(Default)]
struct Period {
    length: Duration,
    /// The integral of the number of requests in flight.
    request_time: Duration,
    time_at_limit: Duration,
    requests: u32,
    records: u64,
    request_bytes: Sizes,
    largest_batch_bytes: Sizes,
    /// The complement of the bits that [`RequestShape::full_partitions`] had in every request.
    drained_partitions: u64,
    /// The slowest path of any request.
    path: ReplicationPath,
    /// The requests that waited for the bucket, and the sum of their latencies.
    bucket_requests: u32,
    bucket_latency: Duration,
}

impl Period {
    fn mean(&self, sizes: &Sizes) -> f64 {
        sizes.sum / f64::from(self.requests)
    }

    /// Returns whether the producer could not have sent faster with `in_flight_limit` requests in flight.
    ///
    /// It is not enough that all these requests are in use, because a producer with spare capacity also uses them. That
    /// producer sends whatever has accumulated, however, so its requests vary with the intervals between responses.
    fn is_limited(&self, in_flight_limit: u32) -> bool {
        let is_waiting =
            self.request_time * 10 >= self.length * in_flight_limit * 8 && self.time_at_limit * 10 >= self.length * 4;
        let is_uniform = |sizes: &Sizes, ratio: f64| self.mean(sizes) >= ratio * sizes.max;
        let has_partition_backlog = self.drained_partitions != u64::MAX && is_uniform(&self.largest_batch_bytes, 0.85);
        // At the broker's own limit, requests queue up in the socket, and the producer enlarges them only after that.
        let has_fixed_requests = (in_flight_limit as usize) < REQUESTS_IN_FLIGHT_MAX
            && (is_uniform(&self.request_bytes, 0.97) || self.records == u64::from(self.requests));
        self.requests >= PERIOD_REQUESTS_MIN && is_waiting && (has_partition_backlog || has_fixed_requests)
    }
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
    /// The bytes per second that the producer can send through the bucket, and its size of a batch at that rate.
    capacity: f64,
    batch_bytes: f64,
    /// The highest rate of any period, in bytes per second.
    peak_rate: f64,
    /// The time for which the rate still has to fit.
    hold: Duration,
}

/// Follows the produce requests of one connection, and decides whether its partitions must be replicated directly.
pub(super) struct LimitDetector {
    in_flight: u32,
    /// The most requests that were ever in flight, which is taken to be the producer's limit.
    in_flight_limit: u32,
    /// The time up to which `period` is complete, or `None` before the first request.
    updated_at: Option<Duration>,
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
            updated_at: None,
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

    /// Returns whether the bucket would throttle the producer.
    pub(super) fn needs_direct_replication(&self) -> bool {
        matches!(self.mode, Mode::Direct(_))
    }

    /// Returns the `batch.size` with which a producer that needs direct replication would not, or `None` if it does not
    /// fill its batches.
    pub(super) fn recommended_batch_bytes(&self) -> Option<u32> {
        let Mode::Direct(episode) = &self.mode else { return None };
        let [medium, large] = RECOMMENDED_BATCH_BYTES;
        let needed = episode.batch_bytes * episode.peak_rate / episode.capacity;
        let size = if needed <= f64::from(medium) { medium } else { large };
        (episode.batch_bytes >= FULL_BATCH_BYTES_MIN as f64).then_some(size)
    }

    pub(super) fn on_request(&mut self, now: Duration) {
        self.advance_to(now);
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
        period.requests += 1;
        period.records += shape.records;
        period.request_bytes.add(shape.bytes);
        period.largest_batch_bytes.add(shape.largest_batch_bytes);
        period.drained_partitions |= !shape.full_partitions;
        period.path = period.path.max(path);
        if path == ReplicationPath::RemoteWal {
            period.bucket_requests += 1;
            period.bucket_latency += latency;
            self.fastest_bucket_latency = self.fastest_bucket_latency.min(latency);
        }
        let needs_evidence = period.requests < PERIOD_REQUESTS_MIN && !matches!(self.mode, Mode::Direct(_));
        if period.length < PERIOD || needs_evidence {
            return Duration::ZERO;
        }
        let period = std::mem::take(period);
        let is_limited = period.is_limited(self.in_flight_limit);
        self.judge(&period, is_limited);
        if is_limited { period.length } else { Duration::ZERO }
    }

    fn advance_to(&mut self, now: Duration) {
        let elapsed = self.updated_at.replace(now).map_or(Duration::ZERO, |before| now.saturating_sub(before));
        self.period.length += elapsed;
        self.period.request_time += elapsed * self.in_flight;
        if self.in_flight == self.in_flight_limit {
            self.period.time_at_limit += elapsed;
        }
    }

    fn judge(&mut self, period: &Period, is_limited: bool) {
        match &mut self.mode {
            Mode::Default { grace } => {
                let is_throttled = is_limited
                    && period.path == ReplicationPath::RemoteWal
                    && period.mean(&period.largest_batch_bytes) <= SMALL_BATCH_BYTES_MAX;
                if !is_throttled {
                    *grace = (*grace + period.length / LIMITED_WEIGHT).min(self.grace_max);
                } else if period.length <= *grace {
                    *grace -= period.length;
                } else {
                    self.mode = Mode::Direct(self.begin_episode(period));
                }
            }
            Mode::Direct(episode) => {
                let rate = period.request_bytes.sum / period.length.as_secs_f64();
                episode.length += period.length;
                episode.peak_rate = episode.peak_rate.max(rate);
                if rate > episode.capacity {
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

    fn begin_episode(&self, period: &Period) -> DirectEpisode {
        // The period may have been unusually slow, and the bucket is not measured again until the producer returns. A
        // typical round trip is within twice the fastest.
        let mean_latency = period.bucket_latency / period.bucket_requests;
        let round_trip = mean_latency.min(self.fastest_bucket_latency * 2).max(BUCKET_ROUND_TRIP_MIN);
        DirectEpisode {
            length: Duration::ZERO,
            capacity: f64::from(self.in_flight_limit) * period.mean(&period.request_bytes) / round_trip.as_secs_f64(),
            batch_bytes: period.mean(&period.largest_batch_bytes),
            peak_rate: 0.0,
            hold: HOLD_MIN,
        }
    }
}

#[cfg(test)]
mod tests;
