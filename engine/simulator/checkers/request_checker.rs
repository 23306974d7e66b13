//! Checks that the requests to the WAL buckets scale with objects, and not with partitions or shards (R26).
//!
//! Between two steps of a scenario, a broker may send only a few requests for each object that it writes or reads for
//! one purpose. A page of a listing counts as an object, and so does a key that turns out not to exist. Failed requests
//! do not count, so retries during an outage are free.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{Purpose, StoreMetrics, Verb};
use sakia_remote::request::{Listing, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::{ObjectStore, StoreFuture};
use tracing::info;

use crate::checkers::coverage::{self, Check};

/// Allows for repeated reads of a few objects, such as seals and checkpoints.
const EXTRA_REQUESTS_MAX: usize = 50;

/// The most objects in the first read-ahead window of a lagging follower (`InFlightLimit::MIN`).
const FIRST_WINDOW_OBJECTS: usize = 128;

/// The objects below a checkpoint after which a recovery begins its scan again (`SHORT_REPLAY_OBJECTS`).
const SHORT_REPLAY_OBJECTS: usize = 256;

/// The purposes that read or write each object once. Garbage collection repeats its requests at every pass.
const CHECKED_PURPOSES: [Purpose; 4] = [Purpose::Wal, Purpose::Follower, Purpose::Relay, Purpose::Recovery];

/// The host that has sent a request, and its purpose and verb.
type RequestKind = (String, Purpose, Verb);

#[derive(Clone, Default)]
pub struct RequestChecker {
    /// The requests of all brokers since the last check.
    requests: Arc<Mutex<BTreeMap<RequestKind, Requests>>>,
    /// The WAL objects whose PUT has failed and has not succeeded since. Each one is a gap in its stream.
    missing_objects: Arc<Mutex<BTreeSet<ObjectKey>>>,
    /// The prefixes of the streams that each host has tried to seal since the last check. Each stands for a failover.
    sealed_streams: Arc<Mutex<BTreeMap<String, BTreeSet<String>>>>,
}

#[derive(Default)]
struct Requests {
    count: usize,
    objects: BTreeSet<ObjectKey>,
}

impl RequestChecker {
    /// Returns a client of the same bucket whose requests are counted for `host`.
    pub fn observe(&self, host: &str, inner: Rc<dyn ObjectStore>) -> Rc<dyn ObjectStore> {
        Rc::new(ObservedStore { inner, checker: self.clone(), host: host.to_owned(), purpose: Purpose::Wal })
    }

    /// Forgets the requests since the last check.
    pub fn reset(&self) {
        self.requests.lock().expect("lock is not poisoned").clear();
        self.sealed_streams.lock().expect("lock is not poisoned").clear();
    }

    /// Checks the requests since the last check.
    pub fn check(&self) {
        let requests = std::mem::take(&mut *self.requests.lock().expect("lock is not poisoned"));
        let sealed_streams = std::mem::take(&mut *self.sealed_streams.lock().expect("lock is not poisoned"));
        for ((host, purpose, verb), Requests { count, objects }) in requests {
            let objects = objects.len();
            let failovers = sealed_streams.get(&host).map_or(1, BTreeSet::len);
            info!(host, ?purpose, ?verb, count, objects, "store requests since the previous step");
            if count > EXTRA_REQUESTS_MAX {
                coverage::on_check(Check::RequestsPerObject);
            }
            assert!(
                count <= self.requests_max(purpose, objects, failovers) + EXTRA_REQUESTS_MAX,
                "too many store requests per object: {host} sent {count} of type {verb:?} for {objects} objects, for \
                 the purpose {purpose:?}"
            );
        }
    }

    /// Returns the number of requests that is allowed for `objects` objects, while a broker recovers from `failovers`.
    fn requests_max(&self, purpose: Purpose, objects: usize, failovers: usize) -> usize {
        let has_gap = !self.missing_objects.lock().expect("lock is not poisoned").is_empty();
        match purpose {
            // A follower needs one GET, and a second one for the partitions that start to catch up later. Those that
            // must truncate first can start later still, and download their first read-ahead window a third time.
            Purpose::Follower if !has_gap => 2 * objects + objects.min(FIRST_WINDOW_OBJECTS),
            // A log that is far behind has the heads read a second time, so that it does not delay other recoveries.
            // For the same reason, each further failover has a short and a full scan, which can read the same stream.
            Purpose::Recovery if objects > SHORT_REPLAY_OBJECTS => {
                4 * objects + (failovers - 1) * (SHORT_REPLAY_OBJECTS + objects)
            }
            // After a gap, a follower's partitions also return to the bucket at different times. Recovery reads the
            // head of an object, and its slices for the replay and for the backfill.
            _ => 3 * objects,
        }
    }
}

struct ObservedStore {
    inner: Rc<dyn ObjectStore>,
    checker: RequestChecker,
    host: String,
    purpose: Purpose,
}

impl ObservedStore {
    fn count<T: 'static>(&self, verb: Verb, key: ObjectKey, request: StoreFuture<T>) -> StoreFuture<T> {
        if !CHECKED_PURPOSES.contains(&self.purpose) {
            return request;
        }
        let checker = self.checker.clone();
        let is_upload = self.purpose == Purpose::Wal && verb == Verb::Put;
        let kind = (self.host.clone(), self.purpose, verb);
        Box::pin(async move {
            let response = request.await;
            if is_upload {
                let mut missing_objects = checker.missing_objects.lock().expect("lock is not poisoned");
                if matches!(response, Ok(_) | Err(StoreError::AlreadyExists)) {
                    missing_objects.remove(&key);
                } else {
                    missing_objects.insert(key.clone());
                }
            }
            if matches!(response, Ok(_) | Err(StoreError::NotFound)) {
                let mut all = checker.requests.lock().expect("lock is not poisoned");
                let requests = all.entry(kind).or_default();
                requests.count += 1;
                requests.objects.insert(key);
            }
            response
        })
    }
}

impl ObjectStore for ObservedStore {
    fn put(&self, put: Put) -> StoreFuture<()> {
        // Recovery writes nothing but seals.
        if self.purpose == Purpose::Recovery {
            let mut sealed_streams = self.checker.sealed_streams.lock().expect("lock is not poisoned");
            sealed_streams.entry(self.host.clone()).or_default().insert(put.key.stream_prefix().to_owned());
        }
        self.count(Verb::Put, put.key.clone(), self.inner.put(put))
    }

    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        // A follower's parallel ranges are one download, which always includes the head.
        if self.purpose == Purpose::Follower && range.start > 0 {
            return self.inner.get(key, range);
        }
        self.count(Verb::Get, key.clone(), self.inner.get(key, range))
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        self.inner.delete(keys)
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        let page = after.cloned().unwrap_or_else(|| ObjectKey::new(prefix));
        self.count(Verb::List, page, self.inner.list(prefix, after))
    }

    fn settings(&self) -> StoreFuture<BucketSettings> {
        self.inner.settings()
    }

    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        let inner = self.inner.with_purpose(purpose);
        Rc::new(Self { inner, checker: self.checker.clone(), host: self.host.clone(), purpose })
    }

    fn metrics(&self) -> StoreMetrics {
        self.inner.metrics()
    }
}
