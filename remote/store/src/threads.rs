//! Runs object store requests on dedicated threads, each with its own Tokio runtime.
//!
//! Shards send requests to a bounded queue that all store threads share. A thread executes each request as one attempt
//! through its [`Client`] and returns the result over a oneshot channel. Retry and hedging decisions stay on the
//! shards, and no Tokio type appears in the public API.
//!
//! Every dequeued request is completed, even during shutdown.

use std::future::{Future, ready};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use sakia_io::{OneshotSender, oneshot};
use sakia_remote::cost::{Purpose, StoreMetrics};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{CONCURRENT_FILE_CALLS_MAX, DELETE_KEYS_MAX, STORE_IN_FLIGHT_MAX, STORE_QUEUE_MAX};
use sakia_remote::request::{Listing, Put, StoreError};
use tokio::sync::Semaphore;

use super::classify::retain_keys_after;
use super::{ObjectStore, StoreFuture};

/// A backend that executes single request attempts. Each task on a store thread gets its own clone.
pub(super) trait Client: Send + 'static {
    /// Returns a clone that records its requests in `metrics`.
    fn with_metrics(&self, metrics: StoreMetrics) -> Self;

    fn put(&self, put: Put) -> impl Future<Output = Result<(), StoreError>> + Send;

    fn get(&self, key: ObjectKey, range: Range<u64>) -> impl Future<Output = Result<Bytes, StoreError>> + Send;

    fn delete(&self, keys: Vec<ObjectKey>) -> impl Future<Output = Result<(), StoreError>> + Send;

    fn list(
        &self,
        prefix: String,
        after: Option<ObjectKey>,
    ) -> impl Future<Output = Result<Listing, StoreError>> + Send;
}

/// An [`ObjectStore`] backed by store threads. Clones share the threads, which exit when the last clone is dropped.
#[derive(Clone)]
pub struct ThreadedStore {
    queue: flume::Sender<(StoreMetrics, Request)>,
    metrics: StoreMetrics,
}

impl ThreadedStore {
    /// Starts `threads` store threads, each with its own client created by `make`. No request is sent yet.
    pub(super) fn start<C: Client>(threads: usize, make: impl Fn(StoreMetrics) -> io::Result<C>) -> io::Result<Self> {
        assert!(threads > 0, "at least one store thread is required");
        let (queue, requests) = flume::bounded(STORE_QUEUE_MAX);
        let metrics = StoreMetrics::default();
        for number in 0..threads {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_all().max_blocking_threads(CONCURRENT_FILE_CALLS_MAX).build()?;
            let (client, requests) = (make(metrics.clone())?, requests.clone());
            std::thread::Builder::new()
                .name(format!("store-{number}"))
                .spawn(move || runtime.block_on(run(client, requests)))?;
        }
        Ok(Self { queue, metrics })
    }

    /// Returns a handle to the same store whose requests are attributed to `purpose`.
    #[must_use]
    pub fn with_purpose(&self, purpose: Purpose) -> Self {
        Self { queue: self.queue.clone(), metrics: self.metrics.with_purpose(purpose) }
    }

    /// Makes this store share the request counters of `other`.
    #[must_use]
    pub(super) fn share_metrics_with(self, other: &Self) -> Self {
        Self { metrics: other.metrics.clone(), ..self }
    }

    fn submit<T: Send + 'static>(&self, request: impl FnOnce(ResultSender<T>) -> Request) -> StoreFuture<T> {
        let (sender, receiver) = oneshot();
        let request = (self.metrics.clone(), request(sender));
        let queue = self.queue.clone();
        Box::pin(async move {
            let exited = || StoreError::Unknown { reason: "store thread has exited".to_owned(), timed_out: false };
            queue.send_async(request).await.map_err(|_| exited())?;
            receiver.await.unwrap_or_else(|| Err(exited()))
        })
    }
}

impl ObjectStore for ThreadedStore {
    fn put(&self, put: Put) -> StoreFuture<()> {
        self.submit(|sender| Request::Put(put, sender))
    }

    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        assert!(range.start <= range.end, "the range start must not exceed its end");
        if range.is_empty() {
            return Box::pin(ready(Ok(Bytes::new())));
        }
        let key = key.clone();
        self.submit(|sender| Request::Get(key, range, sender))
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        assert!(keys.len() <= DELETE_KEYS_MAX, "one delete request has at most {DELETE_KEYS_MAX} keys");
        self.submit(|sender| Request::Delete(keys, sender))
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        let (prefix, after) = (prefix.to_owned(), after.cloned());
        self.submit(|sender| Request::List(prefix, after, sender))
    }

    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        Rc::new(Self::with_purpose(self, purpose))
    }

    fn metrics(&self) -> StoreMetrics {
        self.metrics.clone()
    }
}

type ResultSender<T> = OneshotSender<Result<T, StoreError>>;

/// A request to a store thread. A PUT keeps its buffers alive until the attempt completes.
enum Request {
    Put(Put, ResultSender<()>),
    Get(ObjectKey, Range<u64>, ResultSender<Bytes>),
    Delete(Vec<ObjectKey>, ResultSender<()>),
    List(String, Option<ObjectKey>, ResultSender<Listing>),
}

/// Serves requests until all senders are dropped and all dequeued requests have completed.
async fn run<C: Client>(client: C, queue: flume::Receiver<(StoreMetrics, Request)>) {
    let permits = Arc::new(Semaphore::new(STORE_IN_FLIGHT_MAX));
    loop {
        // Acquire a permit before dequeuing, so that a busy thread leaves the request for another one.
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let Ok((metrics, request)) = queue.recv_async().await else { break };
        let client = client.with_metrics(metrics);
        tokio::spawn(async move {
            execute(client, request).await;
            drop(permit);
        });
    }
    let all = u32::try_from(STORE_IN_FLIGHT_MAX).expect("limit should fit in u32");
    drop(permits.acquire_many(all).await);
}

async fn execute<C: Client>(client: C, request: Request) {
    // The result is discarded if the caller is no longer waiting.
    match request {
        Request::Put(put, sender) => drop(sender.send(client.put(put).await)),
        Request::Get(key, range, sender) => drop(sender.send(client.get(key, range).await)),
        Request::Delete(keys, sender) => drop(sender.send(client.delete(keys).await)),
        Request::List(prefix, after, sender) => {
            let page = client.list(prefix, after.clone()).await;
            drop(sender.send(page.and_then(|page| retain_keys_after(page, after.as_ref()))));
        }
    }
}
