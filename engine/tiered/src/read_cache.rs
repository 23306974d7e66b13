//! A shard's in-memory cache of manifests and of *extents*, the blocks of a remote segment that one GET has read.
//!
//! A lookup never waits for the object store. A download calls back when it completes, so a fetch that times out finds
//! the records on its next attempt and they are paid for only once. For the same reason, an entry is *pinned* until it
//! has been read. Manifests are looked up in the on-disk `index_cache` first.
//!
//! Downloads that no reader strictly needs take only [spare](RemoteReadCache::has_spare) space. The others wait in a
//! queue if cache space or quota is exhausted. A download for a client that has exceeded its own quota is not queued,
//! where it would delay those of other clients. Its reader is woken to repeat the lookup instead.
//!
//! Invariants:
//! - Bytes are returned only if their checksum is correct.
//! - They count as lost only if the store reports their object missing or returns corrupt bytes twice.
//! - The extents of a segment do not overlap.
//! - The cache exceeds its capacity by at most one batch or manifest that is larger than half of it.

mod entries;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{RateLimiter, TaskPriority, blocking, now, sleep, spawn};
use sakia_protocol::ids::{Offset, TopicIdPartition, Uuid};
use sakia_remote::limits::TIER_PART_BYTES;
use sakia_remote::tiered::{AbortedTxn, PartRange, SegmentManifest, SegmentPart, TieredKeySpace, has_valid_checksums};
use sakia_remote::{ObjectKey, StoreError};
use sakia_replica::cluster::stores::StoreHandle;
use sakia_replica::partition::messages::RemoteClient;
use sakia_replica::shard::metrics::RemoteReadMetrics;
use sakia_store::ObjectStore;
use tracing::warn;
use usize_cast::{FromUsize, IntoUsize};

use self::entries::{CacheKey, Entries, Entry, EntryState, SegmentObject};
use crate::cost_attribution::CostAttribution;
use crate::index_cache::RemoteIndexCache;
use crate::segment_catalog::RemoteSegment;
use crate::task_metrics::TaskMetrics;
use crate::with_retry;

/// How long an entry stays pinned without being used. A consumer that pauses for longer loses only its read-ahead and
/// the rest of one fetch, and only if others need the space.
pub(crate) const PIN_TIME: Duration = Duration::from_secs(30);

/// A quarter of the cache is reserved for the downloads without which a fetch would be empty.
const RESERVE_DIVISOR: usize = 4;

/// A cache holds at least this many GETs of the largest size.
const GETS_PER_CACHE_MIN: usize = 8;

/// The maximum number of downloads that wait for cache space or quota on one shard. A fetch that finds the queue full
/// requests its object again after it times out. Each fetch queues at most one download per shard.
const MAX_QUEUED_DOWNLOADS: usize = 1024;

/// How long a missing object or a failed download is remembered before the download is tried again.
const NEGATIVE_ENTRY_TTL: Duration = Duration::from_secs(10);

/// The nominal size of such a negative entry.
const NEGATIVE_ENTRY_BYTES: usize = 128;

/// How often the download queue is polled. Cache space and quota become available through the passage of time too.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The longest time before a reader that has exceeded its client's quota repeats its lookup. The quota may change, and
/// another client may need the same object.
const THROTTLED_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(crate) enum CacheLookup<T> {
    Hit(T),
    /// The download is in flight, or is waiting for cache space or quota. Retry when the callback is invoked.
    Pending,
    /// A recent download has failed, but the object may still exist.
    Failed,
    /// The object is missing or corrupt in the store.
    Lost,
}

/// A callback that makes a partition's delayed fetches retry.
pub(crate) type WakeCallback = Box<dyn FnOnce()>;

/// Consecutive blocks of a part, with all that a fetch needs to return them.
#[derive(Debug)]
pub(crate) struct Extent {
    segment: Uuid,
    /// See [`PartRange::offsets`].
    pub offsets: Range<Offset>,
    pub bytes: Bytes,
    /// The aborted transactions that overlap `offsets`.
    pub aborted: Vec<AbortedTxn>,
}

/// Downloads and caches remote objects for the readers of one shard.
pub(crate) struct RemoteReadCache {
    store: Rc<dyn ObjectStore>,
    handle: StoreHandle,
    key_space: OnceCell<TieredKeySpace>,
    max_bytes: Cell<usize>,
    /// What the memory budget allows. It is less than `max_bytes` while pinned entries keep the cache from shrinking.
    target_bytes: Cell<usize>,
    quota: Arc<RateLimiter>,
    entries: RefCell<Entries>,
    /// The downloads that have not been admitted, oldest first. `run_queue` runs while this is not empty, and is the
    /// only code that removes them.
    queue: RefCell<VecDeque<Download>>,
    /// The entries whose readers wait for their client's quota. There are at most `MAX_QUEUED_DOWNLOADS`.
    throttled: RefCell<BTreeSet<CacheKey>>,
    index_cache: Rc<RemoteIndexCache>,
    costs: Option<Arc<CostAttribution>>,
    metrics: Arc<TaskMetrics>,
}

struct Download {
    key: CacheKey,
    object: ObjectKey,
    bytes: Range<usize>,
    offsets: Range<Offset>,
    /// The blocks of an extent. There are none for a manifest.
    blocks: Vec<SegmentPart>,
    aborted: Vec<AbortedTxn>,
    requester: Requester,
}

impl Download {
    fn is_manifest(&self) -> bool {
        self.key.object == SegmentObject::Manifest
    }

    /// Returns the memory that the cache entry takes.
    fn size(&self) -> usize {
        self.bytes.len() + size_of_val(self.aborted.as_slice())
    }
}

/// The reader of a partition for which entries are pinned, and to which downloads are attributed.
#[derive(Clone)]
pub(crate) struct Requester {
    pub key: TopicIdPartition,
    /// The connection, if the reader is a consumer.
    pub connection_id: Option<u64>,
    pub client: Arc<RemoteClient>,
    pub topic: Arc<str>,
    pub topic_metrics: RemoteReadMetrics,
}

impl Requester {
    fn cache_key(&self, segment: Uuid, object: SegmentObject) -> CacheKey {
        CacheKey { partition: self.key, segment, object }
    }

    /// Returns how long a download must wait for the client's `remote_fetch_byte_rate`.
    fn throttle_time(&self) -> Duration {
        let quota = self.client.quota.as_ref();
        quota.map_or(Duration::ZERO, |quota| quota.limiter().throttle_time(now().as_duration()))
    }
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
            max_bytes: Cell::new(max_bytes),
            target_bytes: Cell::new(max_bytes),
            quota,
            entries: RefCell::default(),
            queue: RefCell::default(),
            throttled: RefCell::default(),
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

    /// Returns the size limit of a GET, unless a single block is larger.
    pub fn max_get_bytes(&self) -> usize {
        (self.max_bytes.get() / GETS_PER_CACHE_MIN).min(TIER_PART_BYTES)
    }

    /// Returns the size of a GET that leaves space for other readers. It falls as more of them share the cache.
    pub fn fair_get_bytes(&self) -> usize {
        let mut entries = self.entries.borrow_mut();
        self.max_bytes.get().saturating_sub(entries.pinned_bytes()) / (RESERVE_DIVISOR + entries.loading_count())
    }

    /// Whether a reader that holds `held_bytes` may download `length` more bytes before it needs them.
    ///
    /// Spare space is the part of the cache that is neither pinned nor reserved. A reader may hold twice as much as
    /// remains spare, so a single reader gets half of the cache and many readers get equal shares.
    pub fn has_spare(&self, requester: &Requester, held_bytes: usize, length: usize) -> bool {
        let pinned = self.entries.borrow_mut().pinned_bytes();
        let target_bytes = self.target_bytes.get();
        let spare = unreserved_part(target_bytes).saturating_sub(pinned + length);
        held_bytes + length <= (2 * spare).min(target_bytes / 2)
            && self.queue.borrow().is_empty()
            && self.quota.throttle_time(now().as_duration()).is_zero()
            && requester.throttle_time().is_zero()
    }

    /// Looks up the manifest of a segment, and downloads it on a miss. `wake` is called when the caller should retry.
    pub fn manifest(
        self: &Rc<Self>,
        requester: &Requester,
        remote: &RemoteSegment,
        wake: WakeCallback,
    ) -> CacheLookup<Rc<SegmentManifest>> {
        let key = requester.cache_key(remote.metadata.id, SegmentObject::Manifest);
        if !self.contains(key) {
            self.request_manifest(requester, remote, Some(wake));
            return CacheLookup::Pending;
        }
        self.use_manifest(key).map_or_else(|| self.wait_for(key, wake), CacheLookup::Hit)
    }

    /// Returns the manifest of a segment if it is cached. Otherwise downloads it, if there is space to spare.
    pub fn prefetch_manifest(
        self: &Rc<Self>,
        requester: &Requester,
        remote: &RemoteSegment,
    ) -> Option<Rc<SegmentManifest>> {
        let key = requester.cache_key(remote.metadata.id, SegmentObject::Manifest);
        if !self.contains(key) && self.has_spare(requester, 0, remote.manifest_length.into_usize()) {
            self.request_manifest(requester, remote, None);
        }
        self.use_manifest(key)
    }

    /// Returns a cached manifest and unpins it, because the index cache can provide it again.
    fn use_manifest(&self, key: CacheKey) -> Option<Rc<SegmentManifest>> {
        let mut entries = self.entries.borrow_mut();
        let EntryState::Manifest(manifest) = &entries.get(key)?.state else { return None };
        let manifest = manifest.clone();
        entries.update(key, |entry| entry.is_pinned = false);
        Some(manifest)
    }

    /// Looks up the extent that contains `offset`, and [pins](Self::pin) it. Returns `None` on a cache miss.
    pub fn extent(
        &self,
        requester: &Requester,
        remote: &RemoteSegment,
        offset: Offset,
        wake: WakeCallback,
    ) -> Option<CacheLookup<Rc<Extent>>> {
        let key = self.extent_key(requester, remote, offset)?;
        self.pin(requester, remote, offset);
        if let EntryState::Extent(extent) = &self.entries.borrow().get(key)?.state {
            return Some(CacheLookup::Hit(extent.clone()));
        }
        Some(self.wait_for(key, wake))
    }

    /// Returns the end and the length of the extent that contains `offset`, in whatever state it is.
    pub fn peek(&self, requester: &Requester, remote: &RemoteSegment, offset: Offset) -> Option<(Offset, usize)> {
        let key = self.extent_key(requester, remote, offset)?;
        let SegmentObject::Extent(end) = key.object else { return None };
        Some((end, self.entries.borrow().get(key)?.length))
    }

    /// Renews the pin of the extent that contains `offset`. One that has been read is pinned again only if there is
    /// space to spare, so that slow readers cannot fill the cache with the large extents of a fast one.
    pub fn pin(&self, requester: &Requester, remote: &RemoteSegment, offset: Offset) {
        let Some(key) = self.extent_key(requester, remote, offset) else { return };
        let mut entries = self.entries.borrow_mut();
        let spare = unreserved_part(self.target_bytes.get()).saturating_sub(entries.pinned_bytes());
        entries.update(key, |entry| {
            entry.is_pinned |= entry.size <= spare / 2;
            entry.connection_id = requester.connection_id;
        });
    }

    /// Allows an extent to be evicted, because its reader has finished with it.
    pub fn unpin(&self, requester: &Requester, extent: &Extent) {
        let key = requester.cache_key(extent.segment, SegmentObject::Extent(extent.offsets.end));
        self.entries.borrow_mut().update(key, |entry| entry.is_pinned = false);
    }

    /// Allows everything to be evicted that a consumer has left behind by seeking.
    pub fn unpin_all(&self, requester: &Requester) {
        let mut entries = self.entries.borrow_mut();
        for key in entries.pinned_for(requester.key, requester.connection_id) {
            entries.update(key, |entry| entry.is_pinned = false);
        }
    }

    fn extent_key(&self, requester: &Requester, remote: &RemoteSegment, offset: Offset) -> Option<CacheKey> {
        let before = requester.cache_key(remote.metadata.id, SegmentObject::Extent(offset));
        let (key, start) = self.entries.borrow().after(before).map(|(key, entry)| (key, entry.start))?;
        (start <= offset && self.contains(key)).then_some(key)
    }

    /// Returns whether an entry exists. A negative entry that has expired is removed first.
    fn contains(&self, key: CacheKey) -> bool {
        let mut entries = self.entries.borrow_mut();
        if let Some(Entry { state: EntryState::Lost(since) | EntryState::Failed(since), .. }) = entries.get(key)
            && now() - *since > NEGATIVE_ENTRY_TTL
        {
            entries.remove(key);
        }
        entries.get(key).is_some()
    }

    /// Returns the result of looking up an entry that has no contents, and registers `wake` with its download.
    fn wait_for<T>(&self, key: CacheKey, wake: WakeCallback) -> CacheLookup<T> {
        let mut lookup = CacheLookup::Pending;
        self.entries.borrow_mut().update(key, |entry| match &mut entry.state {
            EntryState::Loading(waiting) => {
                *waiting = Some(wake);
                entry.is_pinned = true;
            }
            EntryState::Lost(_) => lookup = CacheLookup::Lost,
            EntryState::Failed(_) => lookup = CacheLookup::Failed,
            _ => {}
        });
        lookup
    }

    /// Like [`SegmentManifest::range_at`], but stops at the next extent. No extent may contain `offsets.start`.
    pub fn range_at<'a>(
        &self,
        requester: &Requester,
        remote: &RemoteSegment,
        manifest: &'a SegmentManifest,
        mut offsets: Range<Offset>,
        max_bytes: usize,
    ) -> Option<PartRange<'a>> {
        let before = requester.cache_key(remote.metadata.id, SegmentObject::Extent(offsets.start));
        if let Some((_, next)) = self.entries.borrow().after(before) {
            offsets.end = offsets.end.min(next.start);
        }
        manifest.range_at(offsets, max_bytes)
    }

    /// Downloads a range of which no block is in an extent. `wake` is called when the caller should retry.
    pub fn request_range(
        self: &Rc<Self>,
        requester: &Requester,
        remote: &RemoteSegment,
        manifest: &SegmentManifest,
        range: &PartRange<'_>,
        wake: Option<WakeCallback>,
    ) {
        let download = Download {
            key: requester.cache_key(remote.metadata.id, SegmentObject::Extent(range.offsets.end)),
            object: self.key_space().part(&requester.key, &remote.metadata, range.part),
            bytes: range.bytes.clone(),
            offsets: range.offsets.clone(),
            blocks: range.blocks.to_vec(),
            aborted: manifest.aborted_in(range.offsets.clone()).collect(),
            requester: requester.clone(),
        };
        self.submit(download, wake);
    }

    fn request_manifest(self: &Rc<Self>, requester: &Requester, remote: &RemoteSegment, wake: Option<WakeCallback>) {
        let download = Download {
            key: requester.cache_key(remote.metadata.id, SegmentObject::Manifest),
            object: self.key_space().manifest(&requester.key, &remote.metadata),
            bytes: 0..remote.manifest_length.into_usize(),
            offsets: remote.metadata.base..remote.metadata.next,
            blocks: Vec::new(),
            aborted: Vec::new(),
            requester: requester.clone(),
        };
        self.submit(download, wake);
    }

    /// Starts a download, or queues it if it cannot start. An extent never overtakes queued downloads.
    fn submit(self: &Rc<Self>, download: Download, wake: Option<WakeCallback>) {
        let client_wait = download.requester.throttle_time();
        if !client_wait.is_zero() {
            if let Some(wake) = wake {
                self.wake_throttled(&download, client_wait.min(THROTTLED_RETRY_INTERVAL), wake);
            }
            return;
        }
        let at = now().as_duration();
        let wait = self.quota.throttle_time(at);
        if !download.is_manifest() && !wait.is_zero() {
            self.metrics.read_throttle.record(wait, at);
        }
        let queued = self.queue.borrow().len();
        if queued >= MAX_QUEUED_DOWNLOADS {
            return;
        }
        let entry = Entry {
            state: EntryState::Loading(wake),
            start: download.offsets.start,
            length: download.bytes.len(),
            size: 0,
            is_pinned: true,
            connection_id: download.requester.connection_id,
            used_at: now(),
        };
        self.entries.borrow_mut().insert(download.key, entry);
        if (queued == 0 || download.is_manifest()) && self.admit(&download) {
            self.start(download);
            return;
        }
        if queued == 0 {
            spawn(TaskPriority::Background, self.clone().run_queue()).detach();
        }
        self.queue.borrow_mut().push_back(download);
    }

    /// Wakes the readers of an entry after `delay`, unless that is already scheduled.
    fn wake_throttled(self: &Rc<Self>, download: &Download, delay: Duration, wake: WakeCallback) {
        let cache = self.clone();
        let key = download.key;
        let mut throttled = self.throttled.borrow_mut();
        if throttled.len() >= MAX_QUEUED_DOWNLOADS || !throttled.insert(key) {
            return;
        }
        if let Some(quota) = &download.requester.client.quota {
            quota.count_throttle(delay);
        }
        spawn(TaskPriority::Background, async move {
            sleep(delay).await;
            cache.throttled.borrow_mut().remove(&key);
            wake();
        })
        .detach();
    }

    /// Reserves cache space for a download and, for an extent, charges the quota. Returns `false` if either is
    /// exhausted.
    fn admit(&self, download: &Download) -> bool {
        let at = now().as_duration();
        if !download.is_manifest() && !self.quota.throttle_time(at).is_zero() {
            return false;
        }
        let mut entries = self.entries.borrow_mut();
        let reserve = self.max_bytes.get() / RESERVE_DIVISOR;
        let reserve_used = entries.pinned_bytes().saturating_sub(unreserved_part(self.max_bytes.get()));
        // Waiting for space is backpressure. The limit is reached only when records are evicted before they are read.
        self.metrics.cache_limit.record(reserve_used.min(reserve.saturating_sub(1)), reserve);
        let size = download.size();
        let shrunk = entries.shrink_to(self.max_bytes.get().saturating_sub(size)).or_else(|| {
            // One very large entry is held in addition to the capacity. It would otherwise block the queue, first while
            // it waits for an almost empty cache, and then until it has been read.
            let largest = entries.largest_pinned_size().max(size);
            if largest > self.max_bytes.get() / 2 {
                entries.shrink_to(self.max_bytes.get() + largest - size)
            } else {
                None
            }
        });
        let Some(was_pinned) = shrunk else { return false };
        if was_pinned {
            self.metrics.cache_limit.record_reached();
        }
        entries.update(download.key, |entry| entry.size = size);
        if !download.is_manifest() {
            self.quota.record(download.bytes.len(), at);
        }
        true
    }

    /// Charges an admitted download to its client, and sends its GET.
    fn start(self: &Rc<Self>, download: Download) {
        if let Some(quota) = &download.requester.client.quota {
            quota.record(download.bytes.len(), now().as_duration());
        }
        let cache = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let state = cache.read(&download).await;
            cache.complete(download.key, Some(state));
        })
        .detach();
    }

    /// Stores the outcome of a download, if it has one, and wakes its readers.
    fn complete(&self, key: CacheKey, state: Option<EntryState>) {
        let mut entry = self.entries.borrow_mut().remove(key).expect("an entry is not evicted while it is loading");
        let EntryState::Loading(wake) = entry.state else { unreachable!("an entry is downloaded once") };
        if let Some(state) = state {
            if matches!(state, EntryState::Lost(_) | EntryState::Failed(_)) {
                entry.size = NEGATIVE_ENTRY_BYTES;
            }
            self.entries.borrow_mut().insert(key, Entry { state, used_at: now(), ..entry });
        }
        if let Some(wake) = wake {
            wake();
        }
    }

    /// Starts queued downloads as cache space and quota become available, until the queue is empty.
    async fn run_queue(self: Rc<Self>) {
        loop {
            let Some(first) = self.queue.borrow_mut().pop_front() else { return };
            let is_wanted = self.entries.borrow().get(first.key).is_some_and(|it| it.is_pinned && !it.is_idle());
            if !is_wanted || !first.requester.throttle_time().is_zero() {
                // Do not download for a reader that may have left. A reader that is still waiting repeats its lookup.
                self.complete(first.key, None);
            } else if self.admit(&first) {
                self.start(first);
            } else {
                self.queue.borrow_mut().push_front(first);
                sleep(QUEUE_POLL_INTERVAL).await;
            }
        }
    }

    /// Moves the capacity towards `target_bytes`. It shrinks only as far as the pinned entries leave the reserve free,
    /// so that a fetch can still download what it waits for. Read-ahead pauses until it has reached the target.
    pub fn set_capacity(&self, target_bytes: usize) {
        self.target_bytes.set(target_bytes);
        let mut entries = self.entries.borrow_mut();
        let needed_bytes = entries.pinned_bytes() / (RESERVE_DIVISOR - 1) * RESERVE_DIVISOR;
        self.max_bytes.set(target_bytes.max(needed_bytes.min(self.max_bytes.get())));
        let retained_bytes = self.max_bytes.get().max(entries.pinned_bytes());
        entries.shrink_to(retained_bytes);
    }

    /// Returns the number of bytes that are cached or reserved for downloads.
    pub fn in_use(&self) -> usize {
        self.entries.borrow().bytes()
    }

    /// Returns the number of queued downloads, and the fraction of the capacity that downloads in flight have not
    /// reserved.
    pub fn load(&self) -> (usize, f64) {
        let reserved = self.entries.borrow().loading_bytes() as f64 / self.max_bytes.get() as f64;
        (self.queue.borrow().len(), (1.0 - reserved).max(0.0))
    }

    /// Loads an object from the index cache or the store.
    async fn read(&self, download: &Download) -> EntryState {
        if download.is_manifest()
            && let Some(manifest) = self.index_cache.read(download.key.partition, download.key.segment).await
        {
            return EntryState::Manifest(Rc::new(manifest));
        }
        let error = match with_retry(async || self.get(download).await).await {
            Ok(state) => return state,
            Err(error) => error,
        };
        let is_store_failure = matches!(
            error,
            StoreError::Transient { .. }
                | StoreError::Unknown { .. }
                | StoreError::Conflict
                | StoreError::Rejected { .. }
        );
        // An object that is missing from a location that may not be the cluster's is not lost.
        if is_store_failure || !self.handle.is_owned() {
            self.handle.report_failure(&error);
            return EntryState::Failed(now());
        }
        let topic = &download.requester.topic;
        let partition = download.key.partition.partition;
        warn!(%topic, %partition, object = %download.object, %error, "failed to read a remote segment object");
        EntryState::Lost(now())
    }

    /// Sends one GET and records it in the metrics as the store bills it. A corrupt response counts as an error.
    async fn get(&self, download: &Download) -> Result<EntryState, StoreError> {
        let Requester { client, topic, topic_metrics, .. } = &download.requester;
        topic_metrics.requests.increment();
        if let Some(costs) = &self.costs {
            costs.record_request(client, topic);
        }
        let sent_at = now();
        let length = u64::from_usize(download.bytes.len());
        let start = u64::from_usize(download.bytes.start);
        let response = self.store.get(&download.object, start..start + length).await;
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
            Ok(bytes) => {
                topic_metrics.bytes.add(bytes);
                self.metrics.record_transfer(latency);
            }
            Err(_) => topic_metrics.errors.increment(),
        }
        self.metrics.read_micros.record_time(latency);
        if let Some(costs) = &self.costs {
            costs.record_response(client, topic, outcome, latency);
        }
        read
    }

    /// Verifies the checksums of downloaded bytes and turns them into a cache entry.
    async fn verify(&self, download: &Download, bytes: Bytes) -> Result<EntryState, StoreError> {
        let corrupt = || StoreError::InvalidResponse { reason: "the object is corrupt".to_owned() };
        let CacheKey { partition, segment, .. } = download.key;
        if download.is_manifest() {
            let manifest = SegmentManifest::decode(&bytes).ok_or_else(corrupt)?;
            self.index_cache.insert(partition, segment, &bytes);
            return Ok(EntryState::Manifest(Rc::new(manifest)));
        }
        let blocks = download.blocks.clone();
        let bytes =
            blocking(move || has_valid_checksums(&bytes, &blocks).then_some(bytes)).await.ok_or_else(corrupt)?;
        let offsets = download.offsets.clone();
        Ok(EntryState::Extent(Rc::new(Extent { segment, offsets, bytes, aborted: download.aborted.clone() })))
    }
}

fn unreserved_part(capacity_bytes: usize) -> usize {
    capacity_bytes - capacity_bytes / RESERVE_DIVISOR
}

#[cfg(test)]
mod tests;
