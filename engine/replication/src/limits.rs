//! Replication limits. Each constant documents its rationale and the behaviour at the limit.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The maximum number of unresolved ISR proposals. There is normally one, and more only after lost responses. At the
/// limit, nothing is proposed until a new partition epoch arrives.
pub const PENDING_ISR_MAX: usize = 4;

/// How long a proposal may stay unresolved before the leader bumps the partition epoch to resolve it. Until then, the
/// high watermark waits for a joining replica that may have failed.
pub const ISR_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The high watermark waits for a follower outside the ISR only if that was caught up at most this long ago. With
/// `replica.lag.time.max.ms` instead, a throttled replica that is half a minute behind would stall acks=all writes. The
/// limit is ten round trips between continents.
pub const ISR_CANDIDATE_LAG_MAX: Duration = Duration::from_secs(3);

/// A leadership transfer stops appends only when every in-sync replica was caught up at most this long ago. Followers
/// of a slow bucket never are that close, so the limit rises by half of the time that the transfer has waited, up to
/// the second value.
pub const TRANSFER_LAG_MAX: RangeInclusive<Duration> = Duration::from_millis(300)..=Duration::from_millis(1500);

/// How long a leader waits for followers to catch up before it aborts a transfer. The controller may request it again.
pub const TRANSFER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long appends may be stopped before a successor is proposed. After that, the transfer is aborted and appends
/// resume. The controller may request it again.
pub const TRANSFER_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The exact tier of the WAL index gets one part in this many of its memory (R8).
///
/// Exact entries, about 60,000 in 8 MiB, let caught-up followers read only the byte ranges that they need. Older slices
/// move to the compact tier at one or two bytes each, about 40 million in 56 MiB. When the whole index is full, the
/// oldest objects are evicted, and followers that need them use direct replication.
pub const EXACT_SLICES_DIVISOR: usize = 8;

/// A slice leaves the index this long before its object may be deleted, or half of `remote.wal.retention.ms` before if
/// that is shorter. This gives a follower time to read an object after receiving a reference to it.
pub const REFERENCE_READ_MAX: Duration = Duration::from_secs(300);

/// The number of upload enqueue times tracked per partition. At the limit the two oldest are merged, which can only
/// make fallback happen earlier.
pub const UPLOAD_MARKS_MAX: usize = 64;

/// The size of the objects that a lagging follower is referred to at first, counted from the first one that it needs.
/// Later objects wait until it has written that one. A single object may exceed it.
pub const READ_AHEAD_BYTES_MIN: usize = 24 << 20;

/// The maximum number of object references in a fetch response. The rest wait for the next fetch.
pub const REFERENCES_PER_RESPONSE_MAX: usize = 1024;

/// The most slices of one partition that a follower may have in flight, however much memory it has. It fetches the rest
/// later, and replicates directly if it keeps falling behind.
const IN_FLIGHT_SLICES_MAX: usize = 512;

/// How much of one partition a follower may have received as references but not yet written. Further references wait
/// for a later fetch, because the follower could not buffer them if the first slice were delayed.
///
/// One response may add as much again, so the follower's buffer for slices that arrive out of order holds twice the
/// limit. When that is full, a slice is dropped and requested again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlightLimit {
    pub bytes: usize,
    pub slices: usize,
}

impl InFlightLimit {
    /// The limit that every follower has memory for. New and throttled replicas get it instead of the read-ahead.
    pub const MIN: Self = Self { bytes: 32 << 20, slices: 128 };

    /// Returns the limit of a follower that has `download_bytes` of memory for its downloads.
    pub fn new(download_bytes: usize) -> Self {
        Self { bytes: download_bytes.max(Self::MIN.bytes), slices: IN_FLIGHT_SLICES_MAX }
    }
}

/// How long a leader waits for a new replica to skip the records in tiered storage. After that, the replica copies them
/// from the leader's local log.
pub const FILL_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The size of a fill object, unless a throttle lowers it or a single batch is larger.
pub const FILL_OBJECT_BYTES: usize = 2 << 20;

/// How many fill objects a leader uploads beyond the fetch offset of a new replica, which copies that much per PUT and
/// GET. The number rises only for a replica that needs more to gain on the leader.
pub const FILL_OBJECTS_AHEAD: RangeInclusive<usize> =
    InFlightLimit::MIN.bytes / FILL_OBJECT_BYTES..=IN_FLIGHT_SLICES_MAX;

/// The upload or download of a fill object may take this many times `remote.wal.fallback.after.ms`, because the object
/// is large and no producer waits for it.
pub const FILL_TIMEOUT_FACTOR: u32 = 5;

/// How long consumers wait at a read replica for committed records before they are redirected to the leader. It is also
/// the most that a read replica may lag and still be chosen. The value is far above bucket latency, but too short to
/// look like an outage.
pub const READ_REPLICA_LAG_MAX: Duration = Duration::from_secs(3);

/// The bytes that a read replica fetches directly from the leader before it skips ahead. Direct fetches cross zones,
/// which read replicas exist to avoid. A leader change or a short bucket outage needs far less.
pub const READ_REPLICA_DIRECT_BYTES_MAX: u64 = 4 << 20;

/// The number of consecutive failures that open a circuit breaker. A few retries are cheaper than falling back.
pub const BREAKER_FAILURES: u32 = 5;

/// The initial time for which a circuit breaker stays open. It doubles after each failed probe.
pub const BREAKER_OPEN_MIN: Duration = Duration::from_millis(500);

/// The longest time between probes, which bounds the time to recover after an outage.
pub const BREAKER_OPEN_DURATION_MAX: Duration = Duration::from_secs(5);

/// The initial backoff before retrying a GET. It doubles after each attempt.
pub const GET_RETRY_MIN: Duration = Duration::from_millis(20);

pub const GET_RETRY_BACKOFF_MAX: Duration = Duration::from_millis(250);

const _: () = assert!(TRANSFER_LAG_MAX.end().as_millis() < TRANSFER_DRAIN_TIMEOUT.as_millis());
// A partition with a slice in every object must be able to read as far ahead as the others.
const _: () = assert!(READ_AHEAD_BYTES_MIN < InFlightLimit::MIN.bytes);
const _: () = assert!(BREAKER_OPEN_MIN.as_millis() <= BREAKER_OPEN_DURATION_MAX.as_millis());
const _: () = assert!(GET_RETRY_MIN.as_millis() <= GET_RETRY_BACKOFF_MAX.as_millis());
