//! The [`ObjectStore`] trait, its implementations, and the operations built on top of it.
//!
//! Each call of the trait is one attempt. No implementation retries internally, so the request counters match what the
//! store bills. Callers add retries ([`retry`]) and hedging ([`hedge`]), iterate over listings with [`pages`], and
//! check a bucket with [`probe`], [`label`] and [`conformance`].
//!
//! The `simulated` store is enabled by the `sim` feature. The `s3`, `file` and `cloud` (GCS and Azure) stores are
//! enabled by the features of the same names and run on dedicated store threads. The `open` module selects one by URL.
//! The `s3` and `cloud` stores share the HTTP client in `https`, and `credentials` renews their credentials.

pub mod classify;
#[cfg(feature = "cloud")]
pub mod cloud;
pub mod conformance;
pub mod corruption;
#[cfg(feature = "https")]
mod credentials;
pub mod direct;
#[cfg(feature = "file")]
pub mod file;
pub mod hedge;
pub mod hedged;
#[cfg(feature = "https")]
mod https;
pub mod label;
#[cfg(all(feature = "cloud", feature = "file", feature = "s3"))]
pub mod open;
pub mod ownership;
pub mod pages;
pub mod path;
pub mod probe;
pub mod renewal;
pub mod retry;
#[cfg(feature = "s3")]
pub mod s3;
#[cfg(feature = "sim")]
pub mod simulated;
#[cfg(feature = "threads")]
mod threads;
pub mod upload;
#[cfg(any(feature = "file", feature = "s3"))]
mod walk_cache;

use std::future::{Future, ready};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{Purpose, StoreMetrics};
use sakia_remote::request::{Listing, Put, StoreError};
#[cfg(feature = "sim")]
pub use simulated::{SimulatedBucket, SimulatedStore};
#[cfg(feature = "threads")]
pub use threads::ThreadedStore;

use sakia_remote::key::ObjectKey;

/// A boxed future that is not `Send` and stays on one shard.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The future returned by every [`ObjectStore`] request.
pub type StoreFuture<T> = LocalBoxFuture<'static, Result<T, StoreError>>;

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

    /// Returns what the store reveals about the bucket's settings. S3 reveals them in its responses to PUTs, so the
    /// caller must have written an object recently.
    fn settings(&self) -> StoreFuture<BucketSettings> {
        Box::pin(ready(Ok(BucketSettings::default())))
    }

    /// Returns a client for the same bucket whose requests are attributed to `purpose`.
    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore>;

    /// Returns the request counters of this client, which cover all purposes.
    fn metrics(&self) -> StoreMetrics;
}
