//! Request and byte counters of an object store client.
//!
//! The counters mirror the store's own accounting. Every attempt is counted by method and status class, and byte counts
//! include object bodies only. An attempt that gets no response is counted separately, because the store may or may not
//! have received it.
//!
//! Each attempt is attributed to exactly one [`Purpose`], so the sum over all purposes is the total.

use std::array::from_fn;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::request::StoreError;

/// The reason for a request, used to attribute costs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    /// Uploading WAL objects, and reading them back after a PUT response was lost.
    Wal,
    /// Downloading WAL objects as a follower.
    Follower,
    /// Downloading relayed slices as a leader.
    Relay,
    /// Scanning the remote WAL for records that a new leader is missing.
    Recovery,
    /// Checking the capabilities of the bucket at startup, and its settings every hour.
    Probe,
    /// Finding and deleting expired WAL objects, which includes reading checkpoints and the heads of objects.
    Gc,
    /// Keeping a connection open for the next upload.
    Warm,
    /// Uploading, listing and deleting segments in tiered storage.
    Tier,
    TierRead,
    /// Writing backups to a WAL bucket, and deleting old ones.
    Backup,
    /// Uploading fill objects for new replicas.
    Fill,
}

impl Purpose {
    pub const ALL: [Self; 11] = [
        Self::Wal,
        Self::Follower,
        Self::Relay,
        Self::Recovery,
        Self::Probe,
        Self::Gc,
        Self::Warm,
        Self::Tier,
        Self::TierRead,
        Self::Backup,
        Self::Fill,
    ];

    /// Returns the metric label value.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::Follower => "follower",
            Self::Relay => "relay",
            Self::Recovery => "recovery",
            Self::Probe => "probe",
            Self::Gc => "gc",
            Self::Warm => "warm",
            Self::Tier => "tier",
            Self::TierRead => "tier_read",
            Self::Backup => "backup",
            Self::Fill => "fill",
        }
    }
}

/// The type of a request, which determines its price.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verb {
    Put,
    Get,
    Head,
    Delete,
    List,
}

impl Verb {
    pub const ALL: [Self; 5] = [Self::Put, Self::Get, Self::Head, Self::Delete, Self::List];

    /// Returns the label value used in metrics and request ledgers.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Head => "head",
            Self::Delete => "delete",
            Self::List => "list",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StatusClass {
    Success,
    Redirect,
    ClientError,
    ServerError,
    NoResponse,
}

impl StatusClass {
    pub const ALL: [Self; 5] = [Self::Success, Self::Redirect, Self::ClientError, Self::ServerError, Self::NoResponse];

    pub const fn of(status: u16) -> Self {
        match status {
            0..300 => Self::Success,
            300..400 => Self::Redirect,
            400..500 => Self::ClientError,
            _ => Self::ServerError,
        }
    }

    /// Derives an equivalent class from the result of a store that does not use HTTP.
    pub fn of_outcome<T>(outcome: &Result<T, StoreError>) -> Self {
        match outcome {
            Ok(_) | Err(StoreError::InvalidResponse { .. }) => Self::Success,
            Err(StoreError::Transient { .. } | StoreError::Unknown { .. }) => Self::ServerError,
            Err(_) => Self::ClientError,
        }
    }

    /// Returns the label value used in metrics and request ledgers.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Success => "2xx",
            Self::Redirect => "3xx",
            Self::ClientError => "4xx",
            Self::ServerError => "5xx",
            Self::NoResponse => "no_response",
        }
    }
}

/// A handle to the live counters of a store client. Clones share the counters, and each handle records under one
/// [`Purpose`].
#[derive(Clone)]
pub struct StoreMetrics {
    cells: Arc<[Cells; Purpose::ALL.len()]>,
    purpose: Purpose,
}

#[derive(Default)]
struct Cells {
    attempts: [[AtomicU64; 5]; 5],
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
}

impl Default for StoreMetrics {
    fn default() -> Self {
        Self { cells: Arc::default(), purpose: Purpose::Wal }
    }
}

impl StoreMetrics {
    /// Returns a handle to the same counters that records under `purpose`.
    pub fn with_purpose(&self, purpose: Purpose) -> Self {
        Self { cells: Arc::clone(&self.cells), purpose }
    }

    pub fn record_attempt(&self, verb: Verb, class: StatusClass) {
        self.purpose_cells().attempts[verb as usize][class as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Records uploaded object bytes.
    pub fn record_sent(&self, bytes: u64) {
        self.purpose_cells().sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records downloaded object bytes.
    pub fn record_received(&self, bytes: u64) {
        self.purpose_cells().received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn purpose_cells(&self) -> &Cells {
        &self.cells[self.purpose as usize]
    }

    /// Returns a snapshot of the counters, summed over all purposes.
    pub fn counts(&self) -> StoreCounts {
        Purpose::ALL.into_iter().fold(StoreCounts::default(), |sum, purpose| sum.plus(&self.counts_for(purpose)))
    }

    pub fn counts_for(&self, purpose: Purpose) -> StoreCounts {
        let cells = &self.cells[purpose as usize];
        let load = |cell: &AtomicU64| cell.load(Ordering::Relaxed);
        StoreCounts {
            attempts: cells.attempts.each_ref().map(|by_class| by_class.each_ref().map(load)),
            sent_bytes: load(&cells.sent_bytes),
            received_bytes: load(&cells.received_bytes),
        }
    }
}

impl fmt::Debug for StoreMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.counts().fmt(f)
    }
}

/// A snapshot of [`StoreMetrics`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StoreCounts {
    attempts: [[u64; 5]; 5],
    /// The number of object bytes uploaded.
    pub sent_bytes: u64,
    /// The number of object bytes downloaded.
    pub received_bytes: u64,
}

impl StoreCounts {
    /// Returns the number of attempts of one request type that ended with the given status class.
    pub fn of(&self, verb: Verb, class: StatusClass) -> u64 {
        self.attempts[verb as usize][class as usize]
    }

    /// Returns the number of attempts of one request type, regardless of their outcome.
    pub fn attempts(&self, verb: Verb) -> u64 {
        self.attempts[verb as usize].iter().sum()
    }

    /// Returns the number of attempts of one request type that received a response.
    pub fn responses(&self, verb: Verb) -> u64 {
        self.attempts(verb) - self.of(verb, StatusClass::NoResponse)
    }

    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, |count, more| count + more)
    }

    pub fn since(&self, earlier: &Self) -> Self {
        self.combine(earlier, |count, before| count - before)
    }

    fn combine(&self, other: &Self, f: fn(u64, u64) -> u64) -> Self {
        Self {
            attempts: from_fn(|verb| from_fn(|class| f(self.attempts[verb][class], other.attempts[verb][class]))),
            sent_bytes: f(self.sent_bytes, other.sent_bytes),
            received_bytes: f(self.received_bytes, other.received_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_counters_and_responses_exclude_timeouts() {
        let counters = StoreMetrics::default();
        counters.clone().record_attempt(Verb::Put, StatusClass::of(200));
        counters.record_attempt(Verb::Put, StatusClass::of(503));
        counters.record_attempt(Verb::Put, StatusClass::NoResponse);
        counters.record_sent(10);
        let counts = counters.counts();
        assert_eq!((counts.attempts(Verb::Put), counts.responses(Verb::Put)), (3, 2));
        assert_eq!(counts.of(Verb::Put, StatusClass::ServerError), 1);
        assert_eq!(counts.attempts(Verb::Get), 0);
        counters.record_sent(5);
        assert_eq!(counters.counts().since(&counts).sent_bytes, 5);
    }
    #[test]
    fn attempts_are_attributed_to_one_purpose_and_sum_to_total() {
        let wal = StoreMetrics::default();
        let follower = wal.with_purpose(Purpose::Follower);
        wal.record_attempt(Verb::Put, StatusClass::Success);
        wal.record_attempt(Verb::Get, StatusClass::Success);
        follower.clone().record_attempt(Verb::Get, StatusClass::Success);
        follower.record_received(7);
        let of = |purpose| wal.counts_for(purpose);
        assert_eq!((of(Purpose::Wal).attempts(Verb::Get), of(Purpose::Follower).attempts(Verb::Get)), (1, 1));
        assert_eq!((of(Purpose::Wal).received_bytes, of(Purpose::Follower).received_bytes), (0, 7));
        assert_eq!((follower.counts().attempts(Verb::Get), follower.counts().attempts(Verb::Put)), (2, 1));
    }
}
