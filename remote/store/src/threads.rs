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
use sakia_io::{Reply, oneshot};
use sakia_remote::cost::{Purpose, StoreCounters};
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{DELETE_KEYS_MAX, FILE_CALLS_MAX, STORE_IN_FLIGHT_MAX, STORE_QUEUE_MAX};
use sakia_remote::request::{Listing, Put, StoreError};
use tokio::sync::Semaphore;

use super::classify::names_behind;
use super::{ObjectStore, StoreFuture};

/// A backend that executes single request attempts. Each task on a store thread gets its own clone.
pub(super) trait Client: Send + 'static {
    /// Returns a clone that records its requests in `counters`.
    fn counting(&self, counters: StoreCounters) -> Self;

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
    queue: flume::Sender<(StoreCounters, Request)>,
    counters: StoreCounters,
}

impl ThreadedStore {
    /// Starts `threads` store threads, each with its own client created by `make`. No request is sent yet.
    pub(super) fn start<C: Client>(threads: usize, make: impl Fn(StoreCounters) -> io::Result<C>) -> io::Result<Self> {
        assert!(threads > 0, "at least one store thread is required");
        let (queue, requests) = flume::bounded(STORE_QUEUE_MAX);
        let counters = StoreCounters::default();
        for number in 0..threads {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_all().max_blocking_threads(FILE_CALLS_MAX).build()?;
            let (client, requests) = (make(counters.clone())?, requests.clone());
            std::thread::Builder::new()
                .name(format!("store-{number}"))
                .spawn(move || runtime.block_on(run(client, requests)))?;
        }
        Ok(Self { queue, counters })
    }

    /// Returns a handle to the same store whose requests are attributed to `purpose`.
    #[must_use]
    pub fn counting(&self, purpose: Purpose) -> Self {
        Self { queue: self.queue.clone(), counters: self.counters.counting(purpose) }
    }

    /// Makes this store share the request counters of `other`.
    #[must_use]
    pub(super) fn counting_with(self, other: &Self) -> Self {
        Self { counters: other.counters.clone(), ..self }
    }

    fn ask<T: Send + 'static>(&self, request: impl FnOnce(StoreReply<T>) -> Request) -> StoreFuture<T> {
        let (reply, answer) = oneshot();
        let request = (self.counters.clone(), request(reply));
        let queue = self.queue.clone();
        Box::pin(async move {
            let gone = || StoreError::Unknown { why: "store thread has exited".to_owned(), is_late: false };
            queue.send_async(request).await.map_err(|_| gone())?;
            answer.await.unwrap_or_else(|| Err(gone()))
        })
    }
}

impl ObjectStore for ThreadedStore {
    fn put(&self, put: Put) -> StoreFuture<()> {
        self.ask(|reply| Request::Put(put, reply))
    }

    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        assert!(range.start <= range.end, "the range start must not exceed its end");
        if range.is_empty() {
            return Box::pin(ready(Ok(Bytes::new())));
        }
        let key = key.clone();
        self.ask(|reply| Request::Get(key, range, reply))
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        assert!(keys.len() <= DELETE_KEYS_MAX, "one delete request has at most {DELETE_KEYS_MAX} keys");
        self.ask(|reply| Request::Delete(keys, reply))
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        let (prefix, after) = (prefix.to_owned(), after.cloned());
        self.ask(|reply| Request::List(prefix, after, reply))
    }

    fn counting(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        Rc::new(Self::counting(self, purpose))
    }

    fn counters(&self) -> StoreCounters {
        self.counters.clone()
    }
}

type StoreReply<T> = Reply<Result<T, StoreError>>;

/// A request to a store thread. A PUT keeps its buffers alive until the attempt completes.
enum Request {
    Put(Put, StoreReply<()>),
    Get(ObjectKey, Range<u64>, StoreReply<Bytes>),
    Delete(Vec<ObjectKey>, StoreReply<()>),
    List(String, Option<ObjectKey>, StoreReply<Listing>),
}

/// Serves requests until all senders are dropped and all dequeued requests have completed.
async fn run<C: Client>(client: C, queue: flume::Receiver<(StoreCounters, Request)>) {
    let slots = Arc::new(Semaphore::new(STORE_IN_FLIGHT_MAX));
    loop {
        // Acquire a permit before dequeuing, so that a busy thread leaves the request for another one.
        let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
        let Ok((counters, request)) = queue.recv_async().await else { break };
        let client = client.counting(counters);
        tokio::spawn(async move {
            carry_out(client, request).await;
            drop(slot);
        });
    }
    let all = u32::try_from(STORE_IN_FLIGHT_MAX).expect("a small constant");
    drop(slots.acquire_many(all).await);
}

async fn carry_out<C: Client>(client: C, request: Request) {
    // The result is discarded if the caller is no longer waiting.
    match request {
        Request::Put(put, reply) => drop(reply.send(client.put(put).await)),
        Request::Get(key, range, reply) => drop(reply.send(client.get(key, range).await)),
        Request::Delete(keys, reply) => drop(reply.send(client.delete(keys).await)),
        Request::List(prefix, after, reply) => {
            let page = client.list(prefix, after.clone()).await;
            drop(reply.send(page.and_then(|page| names_behind(page, after.as_ref()))));
        }
    }
}
