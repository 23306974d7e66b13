//! An in-memory object store that is shared by all machines of a simulation.
//!
//! Create-only writes are atomic, latencies are derived from the bucket's seed, tests inject faults, and a ledger
//! counts the requests that the bucket has processed.
//!
//! Each attempt takes effect atomically halfway through its latency. A future that is dropped before that point changes
//! nothing, and one that is dropped afterwards has taken effect.

mod bucket;

use std::collections::BTreeSet;
use std::future::ready;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::WALL_CLOCK_START_MS;
use sakia_io::{now, sleep};
use sakia_protocol::ids::Uuid;
use sakia_remote::bucket_settings::BucketSettings;
use sakia_remote::cost::{Purpose, StatusClass, StoreCounts, StoreMetrics, Verb};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::owner::OWNERS_DIR;
use sakia_remote::profile::StoreProfile;
use sakia_remote::request::{ListedObject, Listing, Put, StoreError};
use usize_cast::FromUsize;

use self::bucket::State;
use super::{ObjectStore, StoreFuture};

/// How long a client waits for a response before the attempt times out.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The availability of the bucket to all clients.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Availability {
    #[default]
    Up,
    /// The bucket does not respond. Attempts time out and have no effect.
    Down,
    /// The bucket rejects every request with a 403.
    Denied,
}

/// The faults that a test can inject.
#[derive(Clone, Default, Debug)]
pub struct Faults {
    pub availability: Availability,
    /// The names of the clients that cannot reach the bucket.
    pub partitioned_clients: BTreeSet<String>,
    /// The objects for which a GET returns 404 although they exist.
    pub hidden: BTreeSet<ObjectKey>,
    /// The rate of attempts that fail with a 503 and have no effect, per 1,000.
    pub slow_downs_per_mille: u32,
    /// The rate of PUTs that take effect but lose their response, per 1,000.
    pub lost_put_responses_per_mille: u32,
    /// The number of upcoming PUTs that take effect but lose their response.
    pub next_lost_put_responses: u32,
    /// The number of upcoming create-only PUTs that fail with a 409 and have no effect.
    pub next_conflicts: u32,
    /// The rate of GETs whose response is truncated by one byte, per 1,000.
    pub short_gets_per_mille: u32,
    /// The rate of GETs whose response has one flipped bit, per 1,000. The stored object is not modified.
    pub corrupt_gets_per_mille: u32,
    /// The rate of attempts that take an extra second, per 1,000.
    pub stalls_per_mille: u32,
    /// Extra latency for every attempt.
    pub extra_latency: Duration,
    /// Extra latency for connecting, paid by a client's first request and after its connection was closed.
    pub connect_latency: Duration,
    /// The settings that the bucket reports. They do not change its behaviour.
    pub settings: BucketSettings,
}

#[derive(Clone, Copy, Default, Debug)]
pub struct RequestCounts {
    /// The number of requests that the client has started.
    pub sent: u64,
    /// The number of requests that the bucket has executed, excluding injected 503s and 403s. Their responses may still
    /// be in flight.
    pub executed: u64,
}

/// A simulated bucket. Clones share the same state.
#[derive(Clone)]
pub struct SimulatedBucket {
    state: Arc<Mutex<State>>,
    ledger: StoreMetrics,
    ownership_ledger: StoreMetrics,
}

impl SimulatedBucket {
    /// Creates an empty bucket with default latencies. `seed` determines all of its random behaviour.
    pub fn new(seed: u64) -> Self {
        Self::with_profile(seed, StoreProfile::IDEAL)
    }

    pub fn with_profile(seed: u64, profile: StoreProfile) -> Self {
        let state = Arc::new(Mutex::new(State::new(seed, profile)));
        Self { state, ledger: StoreMetrics::default(), ownership_ledger: StoreMetrics::default() }
    }

    /// Creates a client. [`Faults::partitioned_clients`] refers to it by `name`.
    pub fn client(&self, name: &str) -> SimulatedStore {
        let name: Arc<str> = name.into();
        SimulatedStore { bucket: self.clone(), counted_as: name.clone(), name, metrics: StoreMetrics::default() }
    }

    pub fn change_faults(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.lock().faults);
    }

    /// Returns the bucket's own counts of the requests that it has processed. `sent_bytes` are uploads and
    /// `received_bytes` are downloads.
    ///
    /// Like the counts of each client, these exclude the requests to ownership logs, which do not depend on the load.
    pub fn ledger(&self) -> StoreCounts {
        self.ledger.counts()
    }

    /// Like [`Self::ledger`], for the requests to ownership logs.
    pub fn ownership_ledger(&self) -> StoreCounts {
        self.ownership_ledger.counts()
    }

    /// Returns the client's peak number of concurrent PUTs since the previous call.
    pub fn take_peak_concurrent_puts(&self, client: &str) -> usize {
        self.lock().clients.get_mut(client).map_or(0, bucket::Client::take_puts_max)
    }

    pub fn requests(&self, client: &str, verb: Verb) -> RequestCounts {
        self.lock().clients.get(client).map_or_else(RequestCounts::default, |client| client.requests(verb))
    }

    /// Returns the keys of all objects in sorted order.
    pub fn keys(&self) -> Vec<ObjectKey> {
        self.lock().objects.keys().cloned().collect()
    }

    /// Returns the contents of an object without simulating a request.
    pub fn object(&self, key: &ObjectKey) -> Option<Bytes> {
        self.lock().objects.get(key).map(|object| object.bytes.clone())
    }

    /// Writes an object without simulating a request, to inject corruption or another writer's object.
    pub fn overwrite(&self, key: &ObjectKey, bytes: Bytes) {
        let modified_ms = clock_ms();
        self.lock().objects.insert(key.clone(), bucket::Object { bytes, modified_ms });
    }

    /// Makes all objects older by `by`, without advancing the simulation's clock.
    pub fn age(&self, by: Duration) {
        let by_ms = i64::try_from(by.as_millis()).expect("the duration fits in i64 milliseconds");
        self.lock().objects.values_mut().for_each(|object| object.modified_ms -= by_ms);
    }

    /// Removes all objects that were last written at least `age` ago, as a lifecycle rule does.
    pub fn expire(&self, age: Duration) {
        let cutoff_ms = clock_ms() - i64::try_from(age.as_millis()).expect("the duration fits in i64 milliseconds");
        self.lock().objects.retain(|_, object| object.modified_ms > cutoff_ms);
    }

    /// Removes an object without simulating a request.
    pub fn remove(&self, key: &ObjectKey) {
        self.lock().objects.remove(key);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }
}

/// Returns the time of the bucket's clock, which is not affected by clock faults injected into machines.
fn clock_ms() -> i64 {
    WALL_CLOCK_START_MS + i64::try_from(now().as_duration().as_millis()).expect("simulated time should not overflow")
}

#[derive(Clone)]
pub struct SimulatedStore {
    bucket: SimulatedBucket,
    name: Arc<str>,
    /// The name under which the bucket counts the requests.
    counted_as: Arc<str>,
    metrics: StoreMetrics,
}

impl SimulatedStore {
    /// Makes this client share the request counters of `other`.
    pub fn share_metrics_with(self, other: &Self) -> Self {
        Self { metrics: other.metrics.clone(), ..self }
    }

    /// Returns the client for a request with this key or prefix.
    fn for_key(&self, key: &str) -> Self {
        let store = key.split('/').skip_while(|name| *name != OWNERS_DIR).nth(2);
        let mut client = self.clone();
        // A marker has an incarnation in place of the name of the store.
        if store.is_some_and(|store| !store.is_empty() && Uuid::parse(store).is_none()) {
            client.bucket.ledger = self.bucket.ownership_ledger.clone();
            client.counted_as = format!("{} {OWNERS_DIR}", self.name).into();
        }
        client
    }

    /// Simulates one attempt that transfers `bytes`. `apply` executes the request atomically and produces its result.
    async fn attempt<T>(
        self,
        verb: Verb,
        bytes: u64,
        apply: impl FnOnce(&mut State) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let latency = {
            let mut state = self.bucket.lock();
            let connecting = state.begin(&self.counted_as, verb, now());
            connecting + state.draw_latency(verb, bytes)
        };
        let mut open = AttemptGuard { store: &self, verb, class: StatusClass::NoResponse };
        sleep(latency / 2).await;
        let response = self.bucket.lock().execute(&self.name, &self.counted_as, verb, now(), apply);
        let Some(response) = response else {
            sleep(ATTEMPT_TIMEOUT).await;
            return Err(StoreError::timeout(ATTEMPT_TIMEOUT));
        };
        let class = StatusClass::of_outcome(&response.result);
        self.bucket.ledger.record_attempt(verb, class);
        if response.response_lost {
            sleep(ATTEMPT_TIMEOUT).await;
            return Err(StoreError::timeout(ATTEMPT_TIMEOUT));
        }
        sleep(latency - latency / 2).await;
        open.class = class;
        response.result
    }
}

/// A guard that counts the attempt when it completes or its future is dropped.
struct AttemptGuard<'a> {
    store: &'a SimulatedStore,
    verb: Verb,
    class: StatusClass,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.store.metrics.record_attempt(self.verb, self.class);
        self.store.bucket.lock().end(&self.store.counted_as, self.verb);
    }
}

impl ObjectStore for SimulatedStore {
    fn put(&self, put: Put) -> StoreFuture<()> {
        let store = self.for_key(put.key.as_str());
        Box::pin(async move {
            let length = put.length();
            let ledger = store.bucket.ledger.clone();
            store.metrics.record_sent(length);
            let modified_ms = clock_ms();
            let apply = move |state: &mut State| state.put(put, modified_ms).inspect(|()| ledger.record_sent(length));
            store.attempt(Verb::Put, length, apply).await
        })
    }

    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        assert!(range.start <= range.end, "the range start must not exceed its end");
        if range.is_empty() {
            return Box::pin(ready(Ok(Bytes::new())));
        }
        let store = self.for_key(key.as_str());
        let key = key.clone();
        Box::pin(async move {
            let requested = range.end - range.start;
            let received = store.metrics.clone();
            let ledger = store.bucket.ledger.clone();
            let apply =
                move |state: &mut State| state.get(&key, range).inspect(|bytes| ledger.record_received(length(bytes)));
            let bytes = store.attempt(Verb::Get, requested, apply).await?;
            received.record_received(length(&bytes));
            Ok(bytes)
        })
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        assert!(keys.len() <= DELETE_KEYS_MAX, "one delete request has at most {DELETE_KEYS_MAX} keys");
        let store = self.for_key(keys.first().map_or("", ObjectKey::as_str));
        Box::pin(store.attempt(Verb::Delete, 0, move |state| {
            for key in &keys {
                state.objects.remove(key);
            }
            Ok(())
        }))
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        let store = self.for_key(prefix);
        let prefix = prefix.to_owned();
        let after = after.cloned();
        Box::pin(store.attempt(Verb::List, 0, move |state| Ok(state.list(&prefix, after.as_ref()))))
    }

    fn settings(&self) -> StoreFuture<BucketSettings> {
        Box::pin(ready(Ok(self.bucket.lock().faults.settings)))
    }

    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        Rc::new(Self { metrics: self.metrics.with_purpose(purpose), ..self.clone() })
    }

    fn metrics(&self) -> StoreMetrics {
        self.metrics.clone()
    }
}

fn length(bytes: &Bytes) -> u64 {
    u64::from_usize(bytes.len())
}

#[cfg(test)]
mod tests;
