//! Runs object store requests on dedicated threads, each with its own Tokio runtime.
//!
//! Each request goes to the bounded queue of the thread with the fewest pending requests. On a tie it goes to the first
//! of them, so a light load stays on one thread, whose connections stay open. A thread executes each request as one
//! attempt through its [`Client`] and returns the result over a oneshot channel. Retry and hedging decisions stay on
//! the shards, and no Tokio type appears in the public API.
//!
//! Every dequeued request is completed, even during shutdown.

use std::future::{Future, ready};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use sakia_io::{OneshotSender, oneshot};
use sakia_remote::bucket_settings::BucketSettings;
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

    fn settings(&self) -> impl Future<Output = Result<BucketSettings, StoreError>> + Send {
        ready(Ok(BucketSettings::default()))
    }
}

/// An [`ObjectStore`] backed by store threads. Clones share the threads, which exit when the last clone is dropped.
#[derive(Clone)]
pub struct ThreadedStore {
    threads: Arc<[StoreThread]>,
    metrics: StoreMetrics,
}

struct StoreThread {
    queue: flume::Sender<Job>,
    /// The number of requests that are queued or in flight.
    pending: Arc<AtomicUsize>,
}

struct Job {
    request: Request,
    metrics: StoreMetrics,
    pending: PendingGuard,
}

/// Counts a request as pending on a store thread until it is dropped.
struct PendingGuard(Arc<AtomicUsize>);

impl PendingGuard {
    fn new(thread: &StoreThread) -> Self {
        thread.pending.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&thread.pending))
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ThreadedStore {
    /// Starts `count` store threads named `{name}-{number}`, each with its own client created by `make`. No request is
    /// sent yet.
    pub(super) fn start<C: Client>(
        name: &str,
        count: usize,
        make: impl Fn(StoreMetrics) -> io::Result<C>,
    ) -> io::Result<Self> {
        assert!(count > 0, "at least one store thread is required");
        let metrics = StoreMetrics::default();
        let start_thread = |number| {
            let (queue, jobs) = flume::bounded(STORE_QUEUE_MAX);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .thread_name(format!("{name}-{number}b"))
                .max_blocking_threads(CONCURRENT_FILE_CALLS_MAX)
                .build()?;
            let client = make(metrics.clone())?;
            let thread = std::thread::Builder::new().name(format!("{name}-{number}"));
            thread.spawn(move || runtime.block_on(run(client, jobs)))?;
            Ok(StoreThread { queue, pending: Arc::default() })
        };
        let threads = (0..count).map(start_thread).collect::<io::Result<_>>()?;
        Ok(Self { threads, metrics })
    }

    /// Returns a handle to the same store whose requests are attributed to `purpose`.
    pub fn with_purpose(&self, purpose: Purpose) -> Self {
        Self { threads: Arc::clone(&self.threads), metrics: self.metrics.with_purpose(purpose) }
    }

    /// Makes this store share the request counters of `other`.
    pub(super) fn share_metrics_with(self, other: &Self) -> Self {
        Self { metrics: other.metrics.clone(), ..self }
    }

    fn submit<T: Send + 'static>(&self, request: impl FnOnce(ResultSender<T>) -> Request) -> StoreFuture<T> {
        let (sender, receiver) = oneshot();
        let thread = self.threads.iter().min_by_key(|thread| thread.pending.load(Ordering::Relaxed));
        let thread = thread.expect("a store has at least one thread");
        let job = Job { request: request(sender), metrics: self.metrics.clone(), pending: PendingGuard::new(thread) };
        let queue = thread.queue.clone();
        Box::pin(async move {
            let exited = || StoreError::Unknown { reason: "store thread has exited".to_owned(), timed_out: false };
            queue.send_async(job).await.map_err(|_| exited())?;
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
        self.submit(|sender| Request::Get(key.clone(), range, sender))
    }

    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        assert!(keys.len() <= DELETE_KEYS_MAX, "one delete request has at most {DELETE_KEYS_MAX} keys");
        self.submit(|sender| Request::Delete(keys, sender))
    }

    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        self.submit(|sender| Request::List(prefix.to_owned(), after.cloned(), sender))
    }

    fn settings(&self) -> StoreFuture<BucketSettings> {
        self.submit(Request::Settings)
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
    Settings(ResultSender<BucketSettings>),
}

/// Serves requests until all senders are dropped and all dequeued requests have completed.
async fn run<C: Client>(client: C, queue: flume::Receiver<Job>) {
    let permits = Arc::new(Semaphore::new(STORE_IN_FLIGHT_MAX));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        let Ok(Job { request, metrics, pending }) = queue.recv_async().await else { break };
        let client = client.with_metrics(metrics);
        tokio::spawn(async move {
            execute(client, request, pending).await;
            drop(permit);
        });
    }
    let all = u32::try_from(STORE_IN_FLIGHT_MAX).expect("limit should fit in u32");
    drop(permits.acquire_many(all).await);
}

async fn execute<C: Client>(client: C, request: Request, pending: PendingGuard) {
    match request {
        Request::Put(put, sender) => complete(sender, client.put(put).await, pending),
        Request::Get(key, range, sender) => complete(sender, client.get(key, range).await, pending),
        // The futures of the SDK are large. Boxing keeps them out of the task of every PUT and GET.
        Request::Delete(keys, sender) => complete(sender, Box::pin(client.delete(keys)).await, pending),
        Request::List(prefix, after, sender) => {
            let page = Box::pin(client.list(prefix, after.clone())).await;
            complete(sender, page.and_then(|page| retain_keys_after(page, after.as_ref())), pending);
        }
        Request::Settings(sender) => complete(sender, Box::pin(client.settings()).await, pending),
    }
}

fn complete<T: Send>(sender: ResultSender<T>, result: Result<T, StoreError>, pending: PendingGuard) {
    // The caller's next request must find this thread idle. A listing then continues on the thread that has its state.
    drop(pending);
    // The result is discarded if the caller is no longer waiting.
    drop(sender.send(result));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Responds to a GET with the name of its thread.
    #[derive(Clone)]
    struct NamingClient;

    impl Client for NamingClient {
        fn with_metrics(&self, _: StoreMetrics) -> Self {
            Self
        }

        async fn put(&self, _: Put) -> Result<(), StoreError> {
            Err(StoreError::NotFound)
        }

        async fn get(&self, _: ObjectKey, _: Range<u64>) -> Result<Bytes, StoreError> {
            Ok(std::thread::current().name().unwrap().to_owned().into())
        }

        async fn delete(&self, _: Vec<ObjectKey>) -> Result<(), StoreError> {
            Err(StoreError::NotFound)
        }

        async fn list(&self, _: String, _: Option<ObjectKey>) -> Result<Listing, StoreError> {
            Err(StoreError::NotFound)
        }
    }

    #[test]
    fn sequential_requests_stay_on_one_thread_and_concurrent_ones_are_spread() {
        let store = ThreadedStore::start("test", 3, |_| Ok(NamingClient)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let get = |()| store.get(&ObjectKey::new("key"), 0..1);
        let wait = |request: StoreFuture<Bytes>| runtime.block_on(request).unwrap();
        assert_eq!([(); 4].map(get).map(wait), ["test-0", "test-1", "test-2", "test-0"]);
        drop([(); 2].map(get));
        assert_eq!([(); 3].map(|()| wait(get(()))), ["test-0"; 3]);
    }
}
