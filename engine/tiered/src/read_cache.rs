//! A shard's in-memory cache of remote segment parts and manifests.
//!
//! A lookup never waits for the object store. On a miss it starts a download and calls back when that completes, so a
//! fetch that times out finds the object on its next attempt and the object is paid for only once. Manifests are looked
//! up in the on-disk `index_cache` first. If cache space or quota is exhausted, downloads wait in a queue and nothing
//! is prefetched. A download for a client that has exceeded its own quota is not queued, where it would delay those of
//! other clients. Its reader is woken to repeat the lookup instead.
//!
//! Invariants:
//! - An object is returned only if its checksum is correct.
//! - An object counts as lost only if the store reports it missing or returns corrupt bytes twice.
//! - The cache size is bounded, and the least recently used object is evicted first.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{RateLimiter, TaskPriority, blocking, now, sleep, spawn};
use sakia_protocol::batch::crc;
use sakia_protocol::ids::{TopicIdPartition, Uuid};
use sakia_remote::tiered::{SegmentManifest, TieredKeySpace};
use sakia_remote::{ObjectKey, StoreError};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::lru::LruOrder;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::shard::metrics::RemoteReadMetrics;
use sakia_store::ObjectStore;
use tracing::warn;
use usize_cast::{FromUsize, IntoUsize};

use crate::cost_attribution::CostAttribution;
use crate::index_cache::RemoteIndexCache;
use crate::segment_catalog::RemoteSegment;
use crate::task_metrics::TaskMetrics;
use crate::with_retry;

/// How long a downloaded object that is still unread is protected from eviction, and how long a queued download
/// keeps its place without being requested again.
const UNREAD_PIN_TIME: Duration = Duration::from_secs(10);

/// How long a partly read part is protected from eviction for the consumer's next fetch. A longer time would delay
/// consumers that seek randomly.
const PARTIAL_READ_PIN_TIME: Duration = Duration::from_secs(2);

/// The maximum number of downloads that wait for cache space or quota on one shard. A fetch that finds the queue full
/// requests its object again after it times out.
const MAX_QUEUED_DOWNLOADS: usize = 1024;

/// How long a missing object or a denied request is remembered before the download is tried again.
const NEGATIVE_ENTRY_TTL: Duration = Duration::from_secs(10);

/// The nominal size of such a negative entry.
const NEGATIVE_ENTRY_BYTES: usize = 128;

/// One byte in this many is reserved for manifests. Without its manifest, no reader could finish a cached part and free
/// its space.
const MANIFEST_RESERVE_DIVISOR: usize = 64;

/// How often the download queue is polled. Cache space and quota become available through the passage of time too.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The longest time before a reader that has exceeded its client's quota repeats its lookup. The quota may change, and
/// another client may need the same object.
const THROTTLED_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(crate) enum CacheLookup<T> {
    Hit(T),
    /// The download is in flight, is waiting for cache space or quota, or was denied. Retry when the callback is
    /// invoked.
    Pending,
    /// The object is missing or corrupt in the store.
    Lost,
}

/// Identifies an object within a segment: the manifest, or a part by its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum SegmentObject {
    Manifest,
    Part(usize),
}

/// A segment ID and one of the segment's objects.
type CacheKey = (Uuid, SegmentObject);

/// A callback that makes a partition's delayed fetches retry.
type WakeCallback = Box<dyn FnOnce()>;

enum EntryState {
    /// The download is in flight. The callback is invoked when it completes.
    Downloading(Option<WakeCallback>),
    Manifest(Rc<SegmentManifest>),
    Part(Bytes),
    /// The object was missing or corrupt at the given time.
    Lost(Duration),
    /// The store denied access at the given time. The object may still exist.
    Denied(Duration),
}

struct CacheEntry {
    state: EntryState,
    /// The size that counts against the capacity.
    length: usize,
    /// The entry is not evicted before this time, because a reader still needs it and would pay for a second download.
    pinned_until: Duration,
}

impl CacheEntry {
    fn is_evictable(&self, at: Duration) -> bool {
        !matches!(self.state, EntryState::Downloading(_)) && self.pinned_until <= at
    }
}

/// A download that a reader is waiting for and that has not been admitted yet.
struct QueuedDownload {
    download: Download,
    wake: WakeCallback,
    /// When a reader last requested the object.
    requested_at: Duration,
}

#[derive(Default)]
struct CacheState {
    entries: BTreeMap<CacheKey, CacheEntry>,
    lru: LruOrder<CacheKey>,
    bytes: usize,
    /// The part of `bytes` that is reserved for downloads in flight.
    in_flight_bytes: usize,
    /// Downloads in the order of their first request. `run_queue` runs while this is not empty, and is the only code
    /// that removes entries.
    queue: VecDeque<QueuedDownload>,
    /// The objects whose readers wait for their client's quota. There are at most `MAX_QUEUED_DOWNLOADS`.
    throttled: BTreeSet<CacheKey>,
}

/// Downloads and caches remote objects for the readers of one shard.
pub(crate) struct RemoteReadCache {
    store: Rc<dyn ObjectStore>,
    handle: StoreHandle,
    key_space: OnceCell<TieredKeySpace>,
    max_bytes: usize,
    quota: Arc<RateLimiter>,
    inner: RefCell<CacheState>,
    index_cache: Rc<RemoteIndexCache>,
    costs: Option<Arc<CostAttribution>>,
    metrics: Arc<TaskMetrics>,
}

#[derive(Clone, Copy)]
pub(crate) struct PartLocation<'a> {
    pub key: &'a TopicIdPartition,
    pub remote: &'a RemoteSegment,
    pub manifest: &'a SegmentManifest,
    /// The index of the part in the manifest.
    pub number: usize,
}

struct Download {
    key: TopicIdPartition,
    cache_key: CacheKey,
    object: ObjectKey,
    length: usize,
    crc32c: Option<u32>,
    attribution: Attribution,
}

impl Download {
    /// Returns how long the download must wait for its client's `remote_fetch_byte_rate`.
    fn client_throttle_time(&self) -> Duration {
        let quota = self.attribution.client.quota.as_ref();
        quota.map_or(Duration::ZERO, |quota| quota.limiter().throttle_time(now().as_duration()))
    }
}

/// The client and topic to which a download is attributed.
#[derive(Clone)]
pub(crate) struct Attribution {
    pub client: Arc<RemoteClient>,
    pub topic: Arc<str>,
    pub topic_metrics: RemoteReadMetrics,
}

impl RemoteReadCache {
    pub fn new(
        store: Rc<dyn ObjectStore>,
        handle: StoreHandle,
        max_bytes: usize,
        quota: Arc<RateLimiter>,
        index_cache: Rc<RemoteIndexCache>,
        costs: Option<Arc<CostAttribution>>,
        metrics: Arc<TaskMetrics>,
    ) -> Rc<Self> {
        Rc::new(Self {
            store,
            handle,
            key_space: OnceCell::new(),
            max_bytes,
            quota,
            inner: RefCell::default(),
            index_cache,
            costs,
            metrics,
        })
    }

    /// Sets the layout of object keys, which depends on the cluster ID.
    pub fn set_key_space(&self, key_space: TieredKeySpace) {
        // The cluster ID never changes, so a second call can be ignored.
        let _ = self.key_space.set(key_space);
    }

    pub fn key_space(&self) -> &TieredKeySpace {
        self.key_space.get().expect("the cluster ID is known before any segment is")
    }

    /// Looks up the manifest of a segment. On a miss, `on_complete` is called when the caller should retry.
    pub fn manifest(
        self: &Rc<Self>,
        key: &TopicIdPartition,
        remote: &RemoteSegment,
        attribution: &Attribution,
        on_complete: impl FnOnce() + 'static,
    ) -> CacheLookup<Rc<SegmentManifest>> {
        let cache_key = (remote.metadata.id, SegmentObject::Manifest);
        match self.inner.borrow_mut().find(cache_key) {
            Some(EntryState::Manifest(manifest)) => return CacheLookup::Hit(manifest.clone()),
            Some(EntryState::Lost(_)) => return CacheLookup::Lost,
            Some(EntryState::Denied(_)) => return CacheLookup::Pending,
            Some(EntryState::Downloading(waiting)) => return register_waker(waiting, on_complete),
            Some(EntryState::Part(_)) | None => {}
        }
        self.submit(self.manifest_download(key, remote, attribution), Some(Box::new(on_complete)));
        CacheLookup::Pending
    }

    /// Looks up a part. On a miss, `on_complete` is called when the caller should retry.
    ///
    /// A hit protects the part from eviction for the reader's next fetch, unless the reader [releases
    /// it](Self::release_part).
    pub fn part(
        self: &Rc<Self>,
        location: PartLocation<'_>,
        attribution: &Attribution,
        on_complete: impl FnOnce() + 'static,
    ) -> CacheLookup<Bytes> {
        let cache_key = (location.remote.metadata.id, SegmentObject::Part(location.number));
        match self.inner.borrow_mut().find(cache_key) {
            Some(EntryState::Part(bytes)) => return CacheLookup::Hit(bytes.clone()),
            Some(EntryState::Lost(_)) => return CacheLookup::Lost,
            Some(EntryState::Denied(_)) => return CacheLookup::Pending,
            Some(EntryState::Downloading(waiting)) => return register_waker(waiting, on_complete),
            Some(EntryState::Manifest(_)) | None => {}
        }
        self.submit(self.part_download(location, attribution), Some(Box::new(on_complete)));
        CacheLookup::Pending
    }

    /// Allows a part to be evicted, because its reader has finished with it.
    pub fn release_part(&self, segment: Uuid, number: usize) {
        if let Some(entry) = self.inner.borrow_mut().entries.get_mut(&(segment, SegmentObject::Part(number))) {
            entry.pinned_until = Duration::ZERO;
        }
    }

    /// Returns the manifest of a segment if it is cached. Otherwise starts to download it, without a callback.
    pub fn prefetch_manifest(
        self: &Rc<Self>,
        key: &TopicIdPartition,
        remote: &RemoteSegment,
        attribution: &Attribution,
    ) -> Option<Rc<SegmentManifest>> {
        if !self.contains_manifest(remote) {
            self.submit(self.manifest_download(key, remote, attribution), None);
        }
        match &self.inner.borrow().entries.get(&(remote.metadata.id, SegmentObject::Manifest))?.state {
            EntryState::Manifest(manifest) => Some(manifest.clone()),
            EntryState::Downloading(_) | EntryState::Part(_) | EntryState::Lost(_) | EntryState::Denied(_) => None,
        }
    }

    /// Starts to download a part that is not cached, without a callback.
    pub fn prefetch_part(self: &Rc<Self>, location: PartLocation<'_>, attribution: &Attribution) {
        if !self.contains_part(location.remote, location.number) {
            self.submit(self.part_download(location, attribution), None);
        }
    }

    /// Whether a part is cached or is being downloaded.
    pub fn contains_part(&self, remote: &RemoteSegment, number: usize) -> bool {
        self.inner.borrow().entries.contains_key(&(remote.metadata.id, SegmentObject::Part(number)))
    }

    /// Whether the manifest of a segment is cached or is being downloaded.
    pub fn contains_manifest(&self, remote: &RemoteSegment) -> bool {
        self.inner.borrow().entries.contains_key(&(remote.metadata.id, SegmentObject::Manifest))
    }

    fn manifest_download(&self, key: &TopicIdPartition, remote: &RemoteSegment, attribution: &Attribution) -> Download {
        let cache_key = (remote.metadata.id, SegmentObject::Manifest);
        let object = self.key_space().manifest(key, &remote.metadata);
        let length = remote.manifest_length.into_usize();
        Download { key: *key, cache_key, object, length, crc32c: None, attribution: attribution.clone() }
    }

    fn part_download(
        &self,
        PartLocation { key, remote, manifest, number }: PartLocation<'_>,
        attribution: &Attribution,
    ) -> Download {
        let cache_key = (remote.metadata.id, SegmentObject::Part(number));
        let part = manifest.parts[number];
        let object = self.key_space().part(key, &remote.metadata, number);
        let length = part.length.into_usize();
        Download { key: *key, cache_key, object, length, crc32c: Some(part.crc32c), attribution: attribution.clone() }
    }

    /// Starts a download, or queues it if it cannot start and a reader is waiting. A part never overtakes queued
    /// downloads.
    fn submit(self: &Rc<Self>, download: Download, wake: Option<WakeCallback>) {
        let client_wait = download.client_throttle_time();
        if !client_wait.is_zero() {
            if let Some(wake) = wake {
                self.wake_throttled(&download, client_wait.min(THROTTLED_RETRY_INTERVAL), wake);
            }
            return;
        }
        let at = now().as_duration();
        let is_part = download.cache_key.1 != SegmentObject::Manifest;
        let wait = self.quota.throttle_time(at);
        if is_part && !wait.is_zero() {
            self.metrics.read_throttle.record(wait, at);
        }
        let is_next = !is_part || self.inner.borrow().queue.is_empty();
        if is_next && self.admit(&download) {
            self.start(download, wake);
        } else if let Some(wake) = wake {
            self.enqueue(QueuedDownload { download, wake, requested_at: at });
        }
    }

    /// Wakes the readers of an object after `delay`, unless that is already scheduled.
    fn wake_throttled(self: &Rc<Self>, download: &Download, delay: Duration, wake: WakeCallback) {
        let cache = self.clone();
        let cache_key = download.cache_key;
        let mut inner = self.inner.borrow_mut();
        if inner.throttled.len() >= MAX_QUEUED_DOWNLOADS || !inner.throttled.insert(cache_key) {
            return;
        }
        if let Some(quota) = &download.attribution.client.quota {
            quota.count_throttle(delay);
        }
        spawn(TaskPriority::Background, async move {
            sleep(delay).await;
            cache.inner.borrow_mut().throttled.remove(&cache_key);
            wake();
        })
        .detach();
    }

    /// Reserves cache space for a download and, for a part, charges the quota. Returns `false` if either is exhausted.
    fn admit(&self, download: &Download) -> bool {
        let at = now().as_duration();
        let mut inner = self.inner.borrow_mut();
        if download.cache_key.1 == SegmentObject::Manifest {
            return inner.reserve(download.cache_key, download.length, self.max_bytes);
        }
        let max_bytes = self.max_bytes - self.max_bytes / MANIFEST_RESERVE_DIVISOR;
        let is_admitted =
            self.quota.throttle_time(at).is_zero() && inner.reserve(download.cache_key, download.length, max_bytes);
        if is_admitted {
            self.quota.record(download.length, at);
        }
        is_admitted
    }

    /// Charges an admitted download to its client, and sends its GET.
    fn start(self: &Rc<Self>, download: Download, wake: Option<WakeCallback>) {
        if let Some(quota) = &download.attribution.client.quota {
            quota.record(download.length, now().as_duration());
        }
        let cache = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let state = cache.read(&download).await;
            let waiting = cache.inner.borrow_mut().complete(&download, state);
            wake.into_iter().chain(waiting).for_each(|wake| wake());
        })
        .detach();
    }

    /// Queues a download. An object that is already queued keeps its place and gets the new callback, as in
    /// [`register_waker`].
    fn enqueue(self: &Rc<Self>, queued: QueuedDownload) {
        let queue = &mut self.inner.borrow_mut().queue;
        if queue.is_empty() {
            spawn(TaskPriority::Background, self.clone().run_queue()).detach();
        }
        let cache_key = queued.download.cache_key;
        if let Some(existing) = queue.iter_mut().find(|existing| existing.download.cache_key == cache_key) {
            *existing = queued;
        } else if queue.len() < MAX_QUEUED_DOWNLOADS {
            queue.push_back(queued);
        }
    }

    /// Starts queued downloads as cache space and quota become available, until the queue is empty.
    async fn run_queue(self: Rc<Self>) {
        loop {
            let Some(first) = self.inner.borrow_mut().queue.pop_front() else { return };
            let is_abandoned = now().as_duration() > first.requested_at + UNREAD_PIN_TIME;
            let is_throttled = !first.download.client_throttle_time().is_zero();
            if is_abandoned || is_throttled || self.inner.borrow().entries.contains_key(&first.download.cache_key) {
                // Do not download for a reader that may have left. A reader that is still waiting repeats its lookup.
                (first.wake)();
            } else if self.admit(&first.download) {
                self.start(first.download, Some(first.wake));
            } else {
                self.inner.borrow_mut().queue.push_front(first);
                sleep(QUEUE_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the number of bytes that are cached or reserved for downloads.
    pub fn in_use(&self) -> usize {
        self.inner.borrow().bytes
    }

    /// Returns the number of queued downloads, and the fraction of the capacity that downloads in flight have not
    /// reserved.
    pub fn load(&self) -> (usize, f64) {
        let inner = self.inner.borrow();
        let reserved = inner.in_flight_bytes as f64 / self.max_bytes as f64;
        (inner.queue.len(), 1.0 - reserved)
    }

    /// Loads an object from the index cache or the store. Returns `None` if the store is unreachable, in which case the
    /// next lookup starts a new download.
    async fn read(&self, download: &Download) -> Option<EntryState> {
        let (id, object) = download.cache_key;
        if object == SegmentObject::Manifest
            && let Some(manifest) = self.index_cache.read(download.key, id).await
        {
            return Some(EntryState::Manifest(Rc::new(manifest)));
        }
        match with_retry(async || self.get(download).await).await {
            Ok(state) => Some(state),
            Err(error @ (StoreError::Transient { .. } | StoreError::Unknown { .. } | StoreError::Conflict)) => {
                self.handle.report_failure(&error);
                None
            }
            // An object that is missing from a location that may not be the cluster's is not lost.
            Err(error) if matches!(error, StoreError::Rejected { .. }) || !self.handle.is_owned() => {
                self.handle.report_failure(&error);
                Some(EntryState::Denied(now().as_duration()))
            }
            Err(error) => {
                let topic = &download.attribution.topic;
                let partition = download.key.partition;
                warn!(%topic, %partition, object = %download.object, %error, "failed to read a remote segment object");
                Some(EntryState::Lost(now().as_duration()))
            }
        }
    }

    /// Sends one GET and records it in the metrics as the store bills it. A corrupt response counts as an error.
    async fn get(&self, download: &Download) -> Result<EntryState, StoreError> {
        let Attribution { client, topic, topic_metrics } = &download.attribution;
        topic_metrics.requests.increment();
        if let Some(costs) = &self.costs {
            costs.record_request(client, topic);
        }
        let sent_at = now();
        let length = u64::from_usize(download.length);
        let response = self.store.get(&download.object, 0..length).await;
        let latency = now() - sent_at;
        let read = match response {
            Ok(bytes) => self.verify(download, bytes).await,
            // The length was recorded at upload, so a response that contradicts it is treated like corrupt bytes.
            Err(error @ StoreError::OutOfRange { .. }) => {
                Err(StoreError::InvalidResponse { reason: error.to_string() })
            }
            Err(error) => Err(error),
        };
        let outcome = read.as_ref().map(|_| length);
        match outcome {
            Ok(bytes) => topic_metrics.bytes.add(bytes),
            Err(_) => topic_metrics.errors.increment(),
        }
        self.metrics.read_micros.record_time(latency);
        if let Some(costs) = &self.costs {
            costs.record_response(client, topic, outcome, latency);
        }
        read
    }

    /// Verifies the checksum of a downloaded object and turns it into a cache entry.
    async fn verify(&self, download: &Download, bytes: Bytes) -> Result<EntryState, StoreError> {
        let corrupt = || StoreError::InvalidResponse { reason: "the object is corrupt".to_owned() };
        let Some(crc32c) = download.crc32c else {
            let manifest = SegmentManifest::decode(&bytes).ok_or_else(corrupt)?;
            self.index_cache.insert(download.key, download.cache_key.0, &bytes);
            return Ok(EntryState::Manifest(Rc::new(manifest)));
        };
        let read = bytes.clone();
        let is_valid = blocking(move || crc::crc32c(&read) == crc32c).await;
        if is_valid { Ok(EntryState::Part(bytes)) } else { Err(corrupt()) }
    }
}

/// Replaces the callback of a download in flight. One is enough, because all of its readers wait on the same partition
/// and are woken together.
fn register_waker<T>(waiting: &mut Option<WakeCallback>, on_complete: impl FnOnce() + 'static) -> CacheLookup<T> {
    *waiting = Some(Box::new(on_complete));
    CacheLookup::Pending
}

impl CacheState {
    fn find(&mut self, cache_key: CacheKey) -> Option<&mut EntryState> {
        if let EntryState::Lost(since) | EntryState::Denied(since) = self.entries.get(&cache_key)?.state
            && now().as_duration() > since + NEGATIVE_ENTRY_TTL
        {
            self.remove(cache_key);
        }
        let entry = self.entries.get_mut(&cache_key)?;
        self.lru.touch(&cache_key);
        let is_part = matches!(entry.state, EntryState::Part(_));
        entry.pinned_until = if is_part { now().as_duration() + PARTIAL_READ_PIN_TIME } else { Duration::ZERO };
        Some(&mut entry.state)
    }

    /// Evicts entries until a download of `length` bytes fits, and reserves the space. Returns `false`, without
    /// evicting anything, if too many entries are protected. An object that exceeds the capacity is admitted into an
    /// empty cache.
    fn reserve(&mut self, cache_key: CacheKey, length: usize, max_bytes: usize) -> bool {
        let at = now().as_duration();
        let mut remaining = self.bytes;
        let mut evicted = Vec::new();
        let mut evictable = self.lru.oldest_first().filter(|cache_key| self.entries[*cache_key].is_evictable(at));
        while remaining > max_bytes.saturating_sub(length) {
            let Some(oldest) = evictable.next() else { return false };
            remaining -= self.entries[oldest].length;
            evicted.push(*oldest);
        }
        drop(evictable);
        for cache_key in evicted {
            self.remove(cache_key);
        }
        self.insert(cache_key, EntryState::Downloading(None), length);
        self.in_flight_bytes += length;
        true
    }

    /// Stores the outcome of a download. Returns the callback of a reader that started to wait in the meantime.
    fn complete(&mut self, download: &Download, state: Option<EntryState>) -> Option<WakeCallback> {
        self.in_flight_bytes -= download.length;
        let waiting = match self.remove(download.cache_key) {
            Some(EntryState::Downloading(waiting)) => waiting,
            _ => None,
        };
        if let Some(state) = state {
            let is_negative = matches!(state, EntryState::Lost(_) | EntryState::Denied(_));
            let length = if is_negative { NEGATIVE_ENTRY_BYTES } else { download.length };
            self.insert(download.cache_key, state, length);
        }
        waiting
    }

    fn insert(&mut self, cache_key: CacheKey, state: EntryState, length: usize) {
        self.bytes += length;
        let pinned_until = now().as_duration() + UNREAD_PIN_TIME;
        self.entries.insert(cache_key, CacheEntry { state, length, pinned_until });
        self.lru.touch(&cache_key);
    }

    fn remove(&mut self, cache_key: CacheKey) -> Option<EntryState> {
        let entry = self.entries.remove(&cache_key)?;
        self.lru.remove(&cache_key);
        self.bytes -= entry.length;
        Some(entry.state)
    }
}

#[cfg(test)]
mod tests;
