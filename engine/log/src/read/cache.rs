//! The read cache, which holds the ranges of segment files that a shard's consumers and followers are reading.
//!
//! Segments use direct I/O, so this cache does the work that Kafka leaves to the page cache. Its unit is the *extent*:
//! a range of one segment that begins and ends at batch boundaries, so that a response can refer to its batches without
//! copying them. An extent enters the cache when its disk read starts, and readers that arrive later wait for that
//! read. `segment_reader` decides which extents to load.
//!
//! # Invariants
//! - The extents of a segment do not overlap, and contain only bytes that were in the file and cannot change (R5).
//! - Every buffer comes from the cache's arena. The capacity therefore also bounds the buffers of evicted extents that
//!   responses still refer to. A reader that finds no memory reads without the cache.
//! - A key contains the log's number of rewrites, so a read that overlaps a truncation or a swap of the cleaner cannot
//!   insert stale bytes where a later read would find them.
//! - A failed or short disk read is never cached.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeBounds};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::local_mutex::BroadcastNotify;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Arena, File, Instant, ReadBuffer, TaskPriority, now, sleep, spawn};
use sakia_metrics::{Counter, Gauge, declare_metrics, metric};
use sakia_protocol::batch::HEADER_LEN;
use sakia_protocol::ids::Offset;
use usize_cast::FromUsize;

use crate::segment::Position;

/// The maximum number of disk reads in flight per shard for consumers, and separately for followers. Further reads
/// wait, so that readers that are behind cannot fill the disk's queue ahead of appends.
pub(crate) const DISK_READS_MAX: usize = 8;

/// Read-ahead pauses while this many extents are being read or waiting to be read. The disk is saturated then, and more
/// would only delay the reads that a fetch is waiting for.
const LOADS_FOR_READ_AHEAD_MAX: usize = 2 * DISK_READS_MAX;

/// The corresponding limit for prefetches, which are needed sooner. At the limit, a fetch loads one extent at a time.
const LOADS_FOR_PREFETCH_MAX: usize = 4 * DISK_READS_MAX;

/// The size of consumed extents above which their buffers are reused even if the cache has free capacity. A lone
/// consumer thus cycles through a few buffers instead of faulting in the whole cache.
pub(crate) const CONSUMED_BYTES_MAX: usize = 32 << 20;

/// An extent is dropped after it has been unused for between one and two of these intervals. This frees the read-ahead
/// of readers that have left.
pub(crate) const EXPIRY_INTERVAL: Duration = Duration::from_secs(15);

/// The kind of client that a cached read serves. Each kind has its own limit of disk reads in flight, so that lagging
/// consumers cannot starve replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReaderKind {
    Consumer,
    /// A follower that replicates directly from this log.
    Follower,
}

declare_metrics! {
    /// The metrics of the read caches of all shards.
    #[derive(Clone)]
    pub struct ReadCacheMetrics {
        /// Reads of local segments whose range was cached or already being read from disk.
        pub(crate) hits: Counter = metric("sakia_read_cache_hits_total"),
        /// Reads of local segments that had to start a disk read.
        pub(crate) misses: Counter = metric("sakia_read_cache_misses_total"),
        /// Bytes read from local segments for consumers and followers, including read-ahead.
        disk_bytes: Counter = metric("sakia_read_cache_disk_bytes_total"),
        /// Memory that holds cached ranges of local segments.
        pub(crate) size: Gauge = metric("sakia_read_cache_bytes"),
    }
}

/// Identifies the contents of a segment within its log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SegmentVersion {
    /// The log's number of rewrites when the read began.
    pub(crate) rewrites: u64,
    pub(crate) base: Offset,
}

/// A segment's file and the part of it that may be read.
pub(crate) struct OpenSegment {
    pub(crate) version: SegmentVersion,
    pub(crate) file: File,
    /// The end of the batches that are in the file.
    pub(crate) limit: Position,
}

impl OpenSegment {
    /// Returns how many bytes to read for `range`. They include the next batch header, from which a reader learns
    /// whether that batch fits in its response without another disk read.
    pub(crate) fn read_len(&self, range: &Range<Position>) -> usize {
        (range.end.since(range.start) + HEADER_LEN).min(self.limit.since(range.start))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LoadReason {
    /// A read is waiting for it.
    Miss,
    /// A fetch in progress is about to read it.
    Prefetch,
    /// A sequential reader's next fetch is expected to read it.
    ReadAhead,
}

/// How likely an extent is to be read again. Extents are evicted in this order, and least recently used first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Demand {
    /// It has been read to its end, and no reader of the log is known to be behind it.
    Consumed,
    /// A reader is in it or behind it.
    Wanted,
    /// It was read ahead and has not been consumed. It is never evicted, because many sequential readers would
    /// otherwise evict each other's extents before using them. These extents take at most half of the capacity.
    Reserved,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ExtentKey {
    log: u64,
    segment: SegmentVersion,
    start: Position,
}

/// A range of a segment that has been read from disk or is being read.
pub(crate) struct Extent {
    pub(crate) range: Range<Position>,
    /// The memory that the buffer takes from the arena.
    size: usize,
    /// Set when the disk read ends, to `None` if it failed.
    bytes: OnceCell<Option<Bytes>>,
    loaded: BroadcastNotify,
}

impl Extent {
    /// Waits for the disk read and returns the bytes from `at` on. Returns `None` if the read failed.
    pub(crate) async fn bytes_from(&self, at: Position) -> Option<Bytes> {
        if self.bytes.get().is_none() {
            self.loaded.changed_since(self.loaded.version()).await;
        }
        Some(self.bytes.get()?.as_ref()?.slice(at.since(self.range.start)..))
    }
}

struct Entry {
    extent: Rc<Extent>,
    demand: Demand,
    used_at: Instant,
}

/// The cached extents of all logs, by location and in eviction order.
#[derive(Default)]
struct Entries {
    by_key: BTreeMap<ExtentKey, Entry>,
    eviction_order: BTreeSet<(Demand, Instant, ExtentKey)>,
    consumed_bytes: usize,
    reserved_bytes: usize,
}

impl Entries {
    fn insert(&mut self, key: ExtentKey, extent: Rc<Extent>, demand: Demand) {
        if let Some(bytes) = self.bytes_with(demand) {
            *bytes += extent.size;
        }
        let used_at = now();
        self.eviction_order.insert((demand, used_at, key));
        let previous = self.by_key.insert(key, Entry { extent, demand, used_at });
        assert!(previous.is_none(), "extents must not overlap");
    }

    fn remove(&mut self, key: ExtentKey) -> Option<Rc<Extent>> {
        let Entry { extent, demand, used_at } = self.by_key.remove(&key)?;
        self.eviction_order.remove(&(demand, used_at, key));
        if let Some(bytes) = self.bytes_with(demand) {
            *bytes -= extent.size;
        }
        Some(extent)
    }

    fn bytes_with(&mut self, demand: Demand) -> Option<&mut usize> {
        match demand {
            Demand::Consumed => Some(&mut self.consumed_bytes),
            Demand::Wanted => None,
            Demand::Reserved => Some(&mut self.reserved_bytes),
        }
    }

    /// Returns the extent that contains the position of `key`.
    fn containing(&self, key: ExtentKey) -> Option<(ExtentKey, &Entry)> {
        let (found, entry) = self.by_key.range(ExtentKey { start: Position::ZERO, ..key }..=key).next_back()?;
        (key.start < entry.extent.range.end).then_some((*found, entry))
    }

    /// Returns the next extent to evict. Evicting one that is still being read would free no memory.
    fn next_victim(&self) -> Option<ExtentKey> {
        let evictable = self.eviction_order.iter().take_while(|(demand, ..)| *demand < Demand::Reserved);
        evictable.map(|(.., key)| *key).find(|key| self.by_key[key].extent.bytes.get().is_some())
    }
}

/// A byte-bounded cache of segment data that all logs of one shard share.
pub struct ReadCache {
    /// At most the budget of the arena.
    capacity: Cell<usize>,
    arena: Arena,
    entries: RefCell<Entries>,
    /// The number of extents that are being read or are waiting for a permit.
    loads: Cell<usize>,
    consumer_reads: Rc<Semaphore>,
    follower_reads: Rc<Semaphore>,
    last_log_id: Cell<u64>,
    is_expiry_running: Cell<bool>,
    metrics: ReadCacheMetrics,
}

impl ReadCache {
    /// Creates a cache that holds at most `capacity` bytes. It allocates memory only as it fills.
    pub fn new(capacity: usize, metrics: ReadCacheMetrics) -> Rc<Self> {
        Rc::new(Self {
            capacity: Cell::new(capacity),
            arena: Arena::with_spare(capacity, capacity),
            entries: RefCell::default(),
            loads: Cell::new(0),
            consumer_reads: Semaphore::new(DISK_READS_MAX),
            follower_reads: Semaphore::new(DISK_READS_MAX),
            last_log_id: Cell::new(0),
            is_expiry_running: Cell::new(false),
            metrics,
        })
    }

    /// Returns the number of bytes in use, including evicted extents that responses keep alive.
    pub fn in_use(&self) -> usize {
        self.arena.in_use()
    }

    /// Changes the capacity, which must not exceed the initial one, and evicts extents accordingly. The shard
    /// calls this periodically, which also returns the memory that the cache no longer needs.
    pub fn set_capacity(&self, capacity: usize) {
        self.capacity.set(capacity);
        while self.in_use() > self.capacity.get() {
            let Some(victim) = self.entries.borrow().next_victim() else { break };
            self.remove(victim);
        }
        self.arena.trim(now(), capacity);
    }

    fn admits(&self, len: usize, reason: LoadReason) -> bool {
        // One large batch must not displace everything else.
        len <= self.capacity.get() / 4
            && match reason {
                LoadReason::Miss => true,
                LoadReason::Prefetch => self.loads.get() < LOADS_FOR_PREFETCH_MAX,
                LoadReason::ReadAhead => {
                    self.loads.get() < LOADS_FOR_READ_AHEAD_MAX
                        && self.entries.borrow().reserved_bytes + len <= self.capacity.get() / 2
                }
            }
    }

    /// Allocates the buffer for a disk read, evicting extents as needed. Returns `None` if none is left to evict.
    fn allocate(&self, at: Position, len: usize) -> Option<ReadBuffer> {
        loop {
            if self.entries.borrow().consumed_bytes <= CONSUMED_BYTES_MAX
                && self.in_use() + len <= self.capacity.get()
                && let Ok(buffer) = ReadBuffer::for_range(&self.arena, at.in_file(), len)
            {
                return Some(buffer);
            }
            let victim = self.entries.borrow().next_victim()?;
            self.remove(victim);
        }
    }

    fn insert(self: &Rc<Self>, key: ExtentKey, extent: Rc<Extent>, demand: Demand) {
        self.metrics.size.add(gauge_value(extent.size));
        self.entries.borrow_mut().insert(key, extent, demand);
        if !self.is_expiry_running.replace(true) {
            spawn(TaskPriority::Background, Self::run_expiry_loop(Rc::downgrade(self))).detach();
        }
    }

    fn remove(&self, key: ExtentKey) {
        if let Some(extent) = self.entries.borrow_mut().remove(key) {
            self.metrics.size.add(-gauge_value(extent.size));
        }
    }

    fn remove_where(&self, keys: impl RangeBounds<ExtentKey>, is_removed: impl Fn(&ExtentKey, &Entry) -> bool) {
        let removed: Vec<ExtentKey> = {
            let entries = self.entries.borrow();
            entries.by_key.range(keys).filter(|(key, entry)| is_removed(key, entry)).map(|(key, _)| *key).collect()
        };
        removed.into_iter().for_each(|key| self.remove(key));
    }

    /// Drops unused extents until the cache is empty.
    async fn run_expiry_loop(cache: Weak<Self>) {
        loop {
            let since = now();
            sleep(EXPIRY_INTERVAL).await;
            let Some(cache) = cache.upgrade() else { return };
            cache.remove_where(.., |_, entry| entry.used_at < since);
            if cache.entries.borrow().by_key.is_empty() {
                cache.is_expiry_running.set(false);
                return;
            }
        }
    }

    async fn acquire_permit(&self, reader: ReaderKind) -> Permit {
        match reader {
            ReaderKind::Consumer => self.consumer_reads.acquire_one().await,
            ReaderKind::Follower => self.follower_reads.acquire_one().await,
        }
    }

    fn count_disk_read(&self, len: usize) {
        self.metrics.disk_bytes.add(u64::from_usize(len));
    }
}

fn gauge_value(bytes: usize) -> i64 {
    i64::try_from(bytes).expect("a buffer's size fits in i64")
}

/// One log's access to the shard's cache. Dropping it removes the log's extents.
pub(crate) struct LogCache {
    cache: Rc<ReadCache>,
    /// Distinguishes this log from all others, including an earlier one of the same partition.
    log: u64,
}

impl LogCache {
    pub(crate) fn new(cache: Rc<ReadCache>) -> Self {
        let log = cache.last_log_id.get() + 1;
        cache.last_log_id.set(log);
        Self { cache, log }
    }

    fn key(&self, segment: SegmentVersion, start: Position) -> ExtentKey {
        ExtentKey { log: self.log, segment, start }
    }

    pub(crate) fn get(&self, segment: SegmentVersion, at: Position) -> Option<Rc<Extent>> {
        self.cache.entries.borrow().containing(self.key(segment, at)).map(|(_, entry)| entry.extent.clone())
    }

    /// Starts to read `range`, whose start must not be cached, up to the next cached extent. Returns `None` if the
    /// cache has no capacity for it.
    ///
    /// The read has its own task, so it completes for the other readers if the one that started it is cancelled.
    pub(crate) fn load(
        &self,
        segment: &OpenSegment,
        mut range: Range<Position>,
        reason: LoadReason,
        reader: ReaderKind,
    ) -> Option<Rc<Extent>> {
        let key = self.key(segment.version, range.start);
        if let Some((next, _)) = self.cache.entries.borrow().by_key.range(key..self.key(key.segment, range.end)).next()
        {
            range.end = next.start;
        }
        let len = segment.read_len(&range);
        if !self.cache.admits(len, reason) {
            return None;
        }
        let buffer = self.cache.allocate(range.start, len)?;
        let size = buffer.allocated_bytes();
        let extent = Rc::new(Extent { range, size, bytes: OnceCell::new(), loaded: BroadcastNotify::default() });
        let demand = if reason == LoadReason::ReadAhead { Demand::Reserved } else { Demand::Wanted };
        self.cache.insert(key, extent.clone(), demand);
        self.cache.loads.set(self.cache.loads.get() + 1);
        let cache = self.cache.clone();
        let file = segment.file.clone();
        let loading = extent.clone();
        spawn(TaskPriority::Background, async move {
            let _permit = cache.acquire_permit(reader).await;
            cache.count_disk_read(len);
            // The error is not kept. Each waiting reader repeats the read without the cache and reports its own.
            let bytes = file.read_into(buffer, key.start.in_file(), len).await.ok().filter(|bytes| bytes.len() == len);
            if bytes.is_none() {
                cache.remove(key);
            }
            loading.bytes.set(bytes).expect("an extent is loaded once");
            loading.loaded.notify_all();
            cache.loads.set(cache.loads.get() - 1);
        })
        .detach();
        Some(extent)
    }

    /// Records that a reader has used the bytes in `range`. If they reach the end of their extent, it gets `demand`.
    pub(crate) fn mark_used(&self, segment: SegmentVersion, range: Range<Position>, demand: Demand) {
        let mut entries = self.cache.entries.borrow_mut();
        let Some((key, entry)) = entries.containing(self.key(segment, range.start)) else { return };
        let is_finished = range.end >= entry.extent.range.end && entry.extent.bytes.get().is_some();
        let demand = if is_finished { demand } else { entry.demand.max(Demand::Wanted) };
        if let Some(extent) = entries.remove(key) {
            entries.insert(key, extent, demand);
        }
    }

    /// Removes the extent that contains `at`, so that the next read goes to the disk.
    pub(crate) fn remove_extent(&self, segment: SegmentVersion, at: Position) {
        let key = self.cache.entries.borrow().containing(self.key(segment, at)).map(|(key, _)| key);
        if let Some(key) = key {
            self.cache.remove(key);
        }
    }

    pub(crate) fn remove_segments(&self, is_removed: impl Fn(SegmentVersion) -> bool) {
        let first = self.key(SegmentVersion { rewrites: 0, base: Offset::ZERO }, Position::ZERO);
        self.cache.remove_where(first..ExtentKey { log: self.log + 1, ..first }, |key, _| is_removed(key.segment));
    }

    /// Waits for the turn of disk I/O that does not load an extent.
    pub(crate) async fn acquire_permit(&self, reader: ReaderKind) -> Permit {
        self.cache.acquire_permit(reader).await
    }

    /// Counts a disk read that does not load an extent.
    pub(crate) fn count_disk_read(&self, len: usize) {
        self.cache.count_disk_read(len);
    }

    pub(crate) fn count_lookup(&self, is_hit: bool) {
        let metrics = &self.cache.metrics;
        let counter = if is_hit { &metrics.hits } else { &metrics.misses };
        counter.increment();
    }
}

impl Drop for LogCache {
    fn drop(&mut self) {
        self.remove_segments(|_| true);
    }
}
