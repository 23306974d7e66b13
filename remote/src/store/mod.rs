//! The [`ObjectStore`] trait, its implementations, and the operations built on top of it.
//!
//! Each call of the trait is one attempt. No implementation retries internally, so the request counters match what the
//! store bills. Callers add retries ([`retry`]) and hedging ([`hedge`]), iterate over listings with [`pages`], and
//! check a bucket with [`probe`] and [`label`].
//!
//! The [`simulated`] store is always available. The `s3`, `file` and `cloud` (GCS and Azure) stores are enabled by the
//! features of the same names and run on dedicated store threads. The `open` module selects one by URL.

pub mod classify;
#[cfg(feature = "cloud")]
pub mod cloud;
pub mod counters;
pub mod direct;
#[cfg(feature = "file")]
pub mod file;
pub mod hedge;
pub mod hedged;
pub mod label;
#[cfg(all(feature = "cloud", feature = "file", feature = "s3"))]
pub mod open;
pub mod pages;
pub mod probe;
pub mod retry;
#[cfg(feature = "s3")]
pub mod s3;
pub mod settled;
pub mod simulated;
#[cfg(feature = "threads")]
mod threads;
#[cfg(any(feature = "file", feature = "s3"))]
mod walks;

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

pub use counters::{Purpose, StatusClass, StoreCounters, StoreCounts, Verb};
pub use simulated::{SimulatedBucket, SimulatedStore};
#[cfg(feature = "threads")]
pub use threads::ThreadedStore;

use crate::key::ObjectKey;

/// A boxed future that is not `Send` and stays on one shard.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The future returned by every [`ObjectStore`] request.
pub type StoreFuture<T> = LocalBoxFuture<'static, Result<T, StoreError>>;

/// Indicates whether a PUT is conditional on the key not existing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CreateOnly {
    /// Fail with [`StoreError::AlreadyExists`] if the key exists.
    Yes,
    /// Overwrite any existing object.
    No,
}

/// A request to write one object.
#[derive(Clone, Debug)]
pub struct Put {
    /// The key of the object.
    pub key: ObjectKey,
    /// The object's bytes as a sequence of buffers, which are sent without being concatenated.
    pub parts: Vec<Bytes>,
    /// Whether the request must fail if the key exists.
    pub create_only: CreateOnly,
}

impl Put {
    /// Returns the total length of the object in bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.parts.iter().map(|part| u64::try_from(part.len()).expect("usize fits u64")).sum()
    }
}

/// One entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedObject {
    /// The key of the object.
    pub key: ObjectKey,
    /// The length of the object in bytes.
    pub length: u64,
    /// The last modification time according to the bucket's clock, in milliseconds since the Unix epoch.
    pub modified_ms: i64,
}

/// One page of a listing, sorted by key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listing {
    /// The objects on this page, at most 1,000.
    pub objects: Vec<ListedObject>,
    /// Whether more pages follow.
    pub more: More,
}

/// Indicates whether a listing has more pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum More {
    /// Request the next page by passing the last key as `after`.
    Yes,
    /// This is the last page.
    No,
}

/// The failure of one attempt, classified by how the caller should react.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A transient failure that changed nothing, such as a 503, a 429 or expired credentials. Retry with backoff.
    #[error("transient failure: {why}")]
    Retry {
        /// The response status or the underlying error.
        why: String,
    },
    /// No conclusive response arrived, so a PUT may or may not have taken effect. Retry with the same bytes.
    #[error("outcome unknown: {why}")]
    Unknown {
        /// The response status or the underlying error.
        why: String,
        /// Whether the attempt timed out.
        is_late: bool,
    },
    /// Another create-only PUT of the same key is in progress (409). Retry.
    #[error("a concurrent write to the same key is in progress")]
    Conflict,
    /// A create-only PUT found that the key exists (412). Read the object to find out who wrote it.
    #[error("object already exists")]
    Exists,
    /// The object does not exist (404).
    #[error("no such object")]
    Missing,
    /// The requested range extends beyond the end of the object.
    #[error("requested range ends at {asked}, but the object length is {length:?}")]
    OutOfRange {
        /// The exclusive end of the requested range.
        asked: u64,
        /// The length of the object, if the store reported it.
        length: Option<u64>,
    },
    /// The response has the wrong length, range or status for the request. Retry once.
    #[error("invalid response: {why}")]
    BadReply {
        /// A description of the mismatch.
        why: String,
    },
    /// The store rejected the request because of permissions or configuration (400, 403, 501). Report it and retry only
    /// slowly.
    #[error("request rejected: {why}")]
    Refused {
        /// The status and error code from the store.
        why: String,
    },
}

impl StoreError {
    /// Returns the error for an attempt that did not complete within `limit`.
    #[must_use]
    pub fn late(limit: Duration) -> Self {
        Self::Unknown { why: format!("request timed out after {limit:?}"), is_late: true }
    }
}

/// A client for one bucket.
///
/// The returned futures own their data and stay on the caller's shard. Dropping a future does not cancel its request,
/// which may still take effect.
pub trait ObjectStore {
    /// Writes one object atomically.
    fn put(&self, put: Put) -> StoreFuture<()>;

    /// Reads exactly the bytes in `range`. An empty range succeeds without a request, so that callers can read empty
    /// objects in full.
    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes>;

    /// Deletes up to `DELETE_KEYS_MAX` objects with as few requests as the store allows. Keys that do not exist count
    /// as deleted.
    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()>;

    /// Returns one page of the keys that start with `prefix` and sort after `after`.
    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing>;

    /// Returns a client for the same bucket whose requests are attributed to `purpose`.
    fn counting(&self, purpose: Purpose) -> Rc<dyn ObjectStore>;

    /// Returns the request counters of this client, which cover all purposes.
    fn counters(&self) -> StoreCounters;
}
