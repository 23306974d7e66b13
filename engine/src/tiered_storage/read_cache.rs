//! A shard's in-memory cache of remote segment parts and manifests.
//!
//! A lookup never waits for the object store. On a miss it starts a download and calls back when that completes, so a
//! fetch that times out finds the object on its next attempt and the object is paid for only once. Manifests are looked
//! up in the on-disk `index_cache` first. If cache space or quota is exhausted, downloads wait in a queue and nothing
//! is prefetched.
//!
//! Invariants:
//! - An object is returned only if its checksum is correct.
//! - An object counts as lost only if the store reports it missing or returns corrupt bytes twice.
//! - The cache size is bounded, and the least recently used object is evicted first.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, blocking, now, sleep, spawn};
use sakia_protocol::batch::crc;
use sakia_protocol::ids::{PartitionKey, Uuid};
use sakia_remote::tiered::{Contents, TierSpace};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use tracing::warn;

use super::cost_attribution::ClientCosts;
use super::index_cache::ContentsFiles;
use super::lru::Recency;
use super::patiently;
use super::quota::Quota;
use super::segment_catalog::Tiered;
use super::task_metrics::TierWork;
use crate::partition::metrics::TierReadCounters;

/// How long a downloaded object that is still unread is protected from eviction, and how long a queued download
/// keeps its place without being requested again.
const TIER_UNREAD_KEPT: Duration = Duration::from_secs(10);

/// How long a partly read part is protected from eviction for the consumer's next fetch. A longer time would delay
/// consumers that seek randomly.
const TIER_BEGUN_KEPT: Duration = Duration::from_secs(2);

/// The maximum number of downloads that wait for cache space or quota on one shard. A fetch that finds the queue full
/// requests its object again after it times out.
const TIER_STALLED_MAX: usize = 1024;

/// How long a missing object or a denied request is remembered before the download is tried again.
const FAILED_KEPT: Duration = Duration::from_secs(10);

/// The nominal size of such a negative entry.
const FAILED_BYTES: usize = 128;

/// One byte in this many is reserved for manifests. Without its manifest, no reader could finish a cached part and free
/// its space.
const LEFT_TO_CONTENTS: usize = 64;

/// How often the download queue is polled. Cache space and quota become available through the passage of time too.
const STALLED_LOOK: Duration = Duration::from_millis(10);

/// The result of a cache lookup.
#[derive(Clone, Debug)]
pub(super) enum Got<T> {
    /// The object is in memory.
    Here(T),
    /// The download is in flight, is waiting for cache space or quota, or was denied. Retry when the callback is
    /// invoked.
    Awaited,
    /// The object is missing or corrupt in the store.
    Lost,
}

/// Identifies an object within a segment: the manifest, or a part by its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Piece {
    Contents,
    Part(usize),
}

/// A segment ID and one of the segment's objects.
type Name = (Uuid, Piece);

/// A callback that makes a partition's delayed fetches retry.
type Wake = Box<dyn FnOnce()>;

enum What {
    /// The download is in flight. The callback is invoked when it completes.
    Reading(Option<Wake>),
    Contents(Rc<Contents>),
    Part(Bytes),
    /// The object was missing or corrupt at the given time.
    Lost(Duration),
    /// The store denied access at the given time. The object may still exist.
    Refused(Duration),
}

struct Slot {
    what: What,
    /// The size that counts against the capacity.
    length: usize,
    /// The entry is not evicted before this time, because a reader still needs it and would pay for a second download.
    kept_until: Duration,
}

impl Slot {
    /// Whether the entry may be evicted at time `at`.
    fn is_idle(&self, at: Duration) -> bool {
        !matches!(self.what, What::Reading(_)) && self.kept_until <= at
    }
}

/// A download that a reader is waiting for and that has not been admitted yet.
struct Stalled {
    order: Order,
    wake: Wake,
    /// When a reader last requested the object.
    asked_at: Duration,
}

#[derive(Default)]
struct Held {
    slots: BTreeMap<Name, Slot>,
    recency: Recency<Name>,
    bytes: usize,
    /// The part of `bytes` that is reserved for downloads in flight.
    reading: usize,
    /// Downloads in the order of their first request. `run_queue` runs while this is not empty, and is the only code
    /// that removes entries.
    stalled: VecDeque<Stalled>,
}

/// Downloads and caches remote objects for the readers of one shard.
pub(super) struct TierReads {
    store: Rc<dyn ObjectStore>,
    space: OnceCell<TierSpace>,
    bytes_max: usize,
    quota: Arc<Quota>,
    held: RefCell<Held>,
    files: Rc<ContentsFiles>,
    costs: Option<Arc<ClientCosts>>,
    metrics: Arc<TierWork>,
}

/// Locates one part of a remote segment.
#[derive(Clone, Copy)]
pub(super) struct PartPlace<'a> {
    pub key: &'a PartitionKey,
    pub tiered: &'a Tiered,
    pub contents: &'a Contents,
    /// The index of the part in the manifest.
    pub number: usize,
}

/// Describes an object to download.
struct Order {
    key: PartitionKey,
    name: Name,
    object: ObjectKey,
    length: usize,
    crc32c: Option<u32>,
    payer: Payer,
}

/// The client and topic to which a download is attributed.
#[derive(Clone)]
pub(super) struct Payer {
    /// The client ID as a metric label value, or `None` if per-client cost attribution is disabled.
    pub client_id: Option<Arc<str>>,
    pub topic: Arc<str>,
    /// The topic's remote fetch counters.
    pub counters: TierReadCounters,
}

impl TierReads {
    /// Creates an empty cache with a capacity of `max_bytes`.
    #[must_use]
    pub fn new(
        store: Rc<dyn ObjectStore>,
        bytes_max: usize,
        quota: Arc<Quota>,
        files: Rc<ContentsFiles>,
        costs: Option<Arc<ClientCosts>>,
        metrics: Arc<TierWork>,
    ) -> Rc<Self> {
        Rc::new(Self {
            store,
            space: OnceCell::new(),
            bytes_max,
            quota,
            held: RefCell::default(),
            files,
            costs,
            metrics,
        })
    }

    /// Sets the layout of object keys, which depends on the cluster ID.
    pub fn begin(&self, space: TierSpace) {
        // The cluster ID never changes, so a second call can be ignored.
        let _ = self.space.set(space);
    }

    /// Whether per-client cost attribution is enabled.
    #[must_use]
    pub fn tells_clients_apart(&self) -> bool {
        self.costs.is_some()
    }

    /// Returns the layout of object keys.
    #[must_use]
    pub fn space(&self) -> &TierSpace {
        self.space.get().expect("the cluster ID is known before any segment is")
    }

    /// Looks up the manifest of a segment. On a miss, `on_complete` is called when the caller should retry.
    pub fn contents(
        self: &Rc<Self>,
        key: &PartitionKey,
        tiered: &Tiered,
        payer: &Payer,
        arrived: impl FnOnce() + 'static,
    ) -> Got<Rc<Contents>> {
        let name = (tiered.segment.id, Piece::Contents);
        match self.held.borrow_mut().find(name) {
            Some(What::Contents(contents)) => return Got::Here(contents.clone()),
            Some(What::Lost(_)) => return Got::Lost,
            Some(What::Refused(_)) => return Got::Awaited,
            Some(What::Reading(waiting)) => return waits(waiting, arrived),
            Some(What::Part(_)) | None => {}
        }
        self.order(self.contents_order(key, tiered, payer), Some(Box::new(arrived)));
        Got::Awaited
    }

    /// Looks up a part. On a miss, `on_complete` is called when the caller should retry.
    ///
    /// A hit protects the part from eviction for the reader's next fetch, unless the reader [releases
    /// it](Self::release_part).
    pub fn part(self: &Rc<Self>, place: PartPlace<'_>, payer: &Payer, arrived: impl FnOnce() + 'static) -> Got<Bytes> {
        let name = (place.tiered.segment.id, Piece::Part(place.number));
        match self.held.borrow_mut().find(name) {
            Some(What::Part(bytes)) => return Got::Here(bytes.clone()),
            Some(What::Lost(_)) => return Got::Lost,
            Some(What::Refused(_)) => return Got::Awaited,
            Some(What::Reading(waiting)) => return waits(waiting, arrived),
            Some(What::Contents(_)) | None => {}
        }
        self.order(self.part_order(place, payer), Some(Box::new(arrived)));
        Got::Awaited
    }

    /// Allows a part to be evicted, because its reader has finished with it.
    pub fn leave_part(&self, segment: Uuid, number: usize) {
        if let Some(slot) = self.held.borrow_mut().slots.get_mut(&(segment, Piece::Part(number))) {
            slot.kept_until = Duration::ZERO;
        }
    }

    /// Returns the manifest of a segment if it is cached. Otherwise starts to download it, without a callback.
    pub fn begin_contents(self: &Rc<Self>, key: &PartitionKey, tiered: &Tiered, payer: &Payer) -> Option<Rc<Contents>> {
        if !self.holds_contents(tiered) {
            self.order(self.contents_order(key, tiered, payer), None);
        }
        match &self.held.borrow().slots.get(&(tiered.segment.id, Piece::Contents))?.what {
            What::Contents(contents) => Some(contents.clone()),
            What::Reading(_) | What::Part(_) | What::Lost(_) | What::Refused(_) => None,
        }
    }

    /// Starts to download a part that is not cached, without a callback.
    pub fn begin_part(self: &Rc<Self>, place: PartPlace<'_>, payer: &Payer) {
        if !self.holds_part(place.tiered, place.number) {
            self.order(self.part_order(place, payer), None);
        }
    }

    /// Whether a part is cached or is being downloaded.
    #[must_use]
    pub fn holds_part(&self, tiered: &Tiered, number: usize) -> bool {
        self.held.borrow().slots.contains_key(&(tiered.segment.id, Piece::Part(number)))
    }

    /// Whether the manifest of a segment is cached or is being downloaded.
    #[must_use]
    pub fn holds_contents(&self, tiered: &Tiered) -> bool {
        self.held.borrow().slots.contains_key(&(tiered.segment.id, Piece::Contents))
    }

    fn contents_order(&self, key: &PartitionKey, tiered: &Tiered, payer: &Payer) -> Order {
        let name = (tiered.segment.id, Piece::Contents);
        let object = self.space().contents(key, &tiered.segment);
        let length = usize::try_from(tiered.contents_length).expect("u32 fits in usize");
        Order { key: *key, name, object, length, crc32c: None, payer: payer.clone() }
    }

    fn part_order(&self, PartPlace { key, tiered, contents, number }: PartPlace<'_>, payer: &Payer) -> Order {
        let (name, part) = ((tiered.segment.id, Piece::Part(number)), contents.parts[number]);
        let object = self.space().part(key, &tiered.segment, number);
        let length = usize::try_from(part.length).expect("u32 fits in usize");
        Order { key: *key, name, object, length, crc32c: Some(part.crc32c), payer: payer.clone() }
    }

    /// Starts a download, or queues it if it cannot start and a reader is waiting. A part never overtakes queued
    /// downloads.
    fn order(self: &Rc<Self>, order: Order, wake: Option<Wake>) {
        let (at, is_part) = (now().as_duration(), order.name.1 != Piece::Contents);
        let wait = self.quota.wait(at);
        if is_part && !wait.is_zero() {
            self.metrics.read_throttle.record(wait, at);
        }
        let is_next = !is_part || self.held.borrow().stalled.is_empty();
        if is_next && self.admit(&order) {
            self.start(order, wake);
        } else if let Some(wake) = wake {
            self.stall(Stalled { order, wake, asked_at: at });
        }
    }

    /// Reserves cache space for a download and, for a part, charges the quota. Returns `false` if either is exhausted.
    fn admit(&self, order: &Order) -> bool {
        let (at, mut held) = (now().as_duration(), self.held.borrow_mut());
        if order.name.1 == Piece::Contents {
            return held.make_room(order.name, order.length, self.bytes_max);
        }
        let bytes_max = self.bytes_max - self.bytes_max / LEFT_TO_CONTENTS;
        let is_admitted = self.quota.wait(at).is_zero() && held.make_room(order.name, order.length, bytes_max);
        if is_admitted {
            self.quota.add(order.length, at);
        }
        is_admitted
    }

    fn start(self: &Rc<Self>, order: Order, wake: Option<Wake>) {
        let reads = self.clone();
        spawn(Class::Foreground, async move {
            let what = reads.read(&order).await;
            let waiting = reads.held.borrow_mut().put(&order, what);
            wake.into_iter().chain(waiting).for_each(|wake| wake());
        })
        .detach();
    }

    /// Queues a download. An object that is already queued keeps its place and gets the new callback, as in
    /// [`register_waker`].
    fn stall(self: &Rc<Self>, stalled: Stalled) {
        let line = &mut self.held.borrow_mut().stalled;
        if line.is_empty() {
            spawn(Class::Background, self.clone().serve_line()).detach();
        }
        if let Some(known) = line.iter_mut().find(|known| known.order.name == stalled.order.name) {
            *known = stalled;
        } else if line.len() < TIER_STALLED_MAX {
            line.push_back(stalled);
        }
    }

    /// Starts queued downloads as cache space and quota become available, until the queue is empty.
    async fn serve_line(self: Rc<Self>) {
        loop {
            let Some(first) = self.held.borrow_mut().stalled.pop_front() else { return };
            let may_be_gone = now().as_duration() > first.asked_at + TIER_UNREAD_KEPT;
            if may_be_gone || self.held.borrow().slots.contains_key(&first.order.name) {
                // Do not download for a reader that may have left. A reader that is still waiting repeats its lookup.
                (first.wake)();
            } else if self.admit(&first.order) {
                self.start(first.order, Some(first.wake));
            } else {
                self.held.borrow_mut().stalled.push_front(first);
                sleep(STALLED_LOOK).await;
            }
        }
    }

    /// Returns the number of queued downloads, and the fraction of the capacity that downloads in flight have not
    /// reserved.
    #[must_use]
    pub fn load(&self) -> (usize, f64) {
        let held = self.held.borrow();
        #[expect(clippy::cast_precision_loss, reason = "a ratio of sizes in memory does not need byte precision")]
        let taken = held.reading as f64 / self.bytes_max as f64;
        (held.stalled.len(), 1.0 - taken)
    }

    /// Loads an object from the index cache or the store. Returns `None` if the store is unreachable, in which case the
    /// next lookup starts a new download.
    async fn read(&self, order: &Order) -> Option<What> {
        let (id, piece) = order.name;
        if piece == Piece::Contents
            && let Some(contents) = self.files.read(order.key, id).await
        {
            return Some(What::Contents(Rc::new(contents)));
        }
        match patiently(async || self.get(order).await).await {
            Ok(what) => Some(what),
            Err(error @ (StoreError::Retry { .. } | StoreError::Unknown { .. } | StoreError::Conflict)) => {
                warn!(object = %order.object, "tiered storage is unavailable: {error}");
                None
            }
            Err(error @ StoreError::Refused { .. }) => {
                warn!(object = %order.object, "tiered storage denied a read; will retry: {error}");
                Some(What::Refused(now().as_duration()))
            }
            Err(error) => {
                let (topic, partition) = (&order.payer.topic, order.key.partition);
                warn!(%topic, %partition, object = %order.object, %error, "failed to read a remote segment object");
                Some(What::Lost(now().as_duration()))
            }
        }
    }

    /// Sends one GET and records it in the metrics as the store bills it. A corrupt response counts as an error.
    async fn get(&self, order: &Order) -> Result<What, StoreError> {
        let Payer { client_id, topic, counters } = &order.payer;
        let client = self.costs.as_ref().zip(client_id.as_ref());
        counters.requests.increment();
        if let Some((costs, client_id)) = client {
            costs.sent(client_id, topic);
        }
        let sent_at = now();
        let length = u64::try_from(order.length).expect("usize fits in u64");
        let answer = self.store.get(&order.object, 0..length).await;
        let took = now() - sent_at;
        let read = match answer {
            Ok(bytes) => self.check(order, bytes).await,
            // The length was recorded at upload, so a response that contradicts it is treated like corrupt bytes.
            Err(error @ StoreError::OutOfRange { .. }) => Err(StoreError::BadReply { why: error.to_string() }),
            Err(error) => Err(error),
        };
        let outcome = read.as_ref().map(|_| length);
        match outcome {
            Ok(bytes) => counters.bytes.add(bytes),
            Err(_) => counters.errors.increment(),
        }
        self.metrics.read_micros.record_time(took);
        if let Some((costs, client_id)) = client {
            costs.ended(client_id, topic, outcome, took);
        }
        read
    }

    /// Verifies the checksum of a downloaded object and turns it into a cache entry.
    async fn check(&self, order: &Order, bytes: Bytes) -> Result<What, StoreError> {
        let damaged = || StoreError::BadReply { why: "the object is corrupt".to_owned() };
        let Some(crc32c) = order.crc32c else {
            let contents = Contents::decode(&bytes).ok_or_else(damaged)?;
            self.files.keep(order.key, order.name.0, &bytes);
            return Ok(What::Contents(Rc::new(contents)));
        };
        let read = bytes.clone();
        let is_right = blocking(move || crc::crc32c(&read) == crc32c).await;
        if is_right { Ok(What::Part(bytes)) } else { Err(damaged()) }
    }
}

/// Replaces the callback of a download in flight. One is enough, because all of its readers wait on the same partition
/// and are woken together.
fn waits<T>(waiting: &mut Option<Wake>, arrived: impl FnOnce() + 'static) -> Got<T> {
    *waiting = Some(Box::new(arrived));
    Got::Awaited
}

impl Held {
    fn find(&mut self, name: Name) -> Option<&mut What> {
        let is_stale = |what: &What| match what {
            What::Lost(since) | What::Refused(since) => now().as_duration() > *since + FAILED_KEPT,
            What::Reading(_) | What::Contents(_) | What::Part(_) => false,
        };
        if self.slots.get(&name).is_some_and(|slot| is_stale(&slot.what)) {
            self.remove(name);
        }
        let slot = self.slots.get_mut(&name)?;
        self.recency.touch(&name);
        let is_part = matches!(slot.what, What::Part(_));
        slot.kept_until = if is_part { now().as_duration() + TIER_BEGUN_KEPT } else { Duration::ZERO };
        Some(&mut slot.what)
    }

    /// Evicts entries until a download of `length` bytes fits, and reserves the space. Returns `false`, without
    /// evicting anything, if too many entries are protected. An object that exceeds the capacity is admitted into an
    /// empty cache.
    fn make_room(&mut self, name: Name, length: usize, bytes_max: usize) -> bool {
        let at = now().as_duration();
        let (mut staying, mut going) = (self.bytes, Vec::new());
        let mut idle = self.recency.oldest_first().filter(|name| self.slots[*name].is_idle(at));
        while staying > bytes_max.saturating_sub(length) {
            let Some(oldest) = idle.next() else { return false };
            staying -= self.slots[oldest].length;
            going.push(*oldest);
        }
        drop(idle);
        for name in going {
            self.remove(name);
        }
        self.insert(name, What::Reading(None), length);
        self.reading += length;
        true
    }

    /// Stores the outcome of a download. Returns the callback of a reader that started to wait in the meantime.
    fn put(&mut self, order: &Order, what: Option<What>) -> Option<Wake> {
        self.reading -= order.length;
        let waiting = match self.remove(order.name) {
            Some(What::Reading(waiting)) => waiting,
            _ => None,
        };
        if let Some(what) = what {
            let length = if matches!(what, What::Lost(_) | What::Refused(_)) { FAILED_BYTES } else { order.length };
            self.insert(order.name, what, length);
        }
        waiting
    }

    fn insert(&mut self, name: Name, what: What, length: usize) {
        self.bytes += length;
        let kept_until = now().as_duration() + TIER_UNREAD_KEPT;
        self.slots.insert(name, Slot { what, length, kept_until });
        self.recency.touch(&name);
    }

    fn remove(&mut self, name: Name) -> Option<What> {
        let slot = self.slots.remove(&name)?;
        self.recency.forget(&name);
        self.bytes -= slot.length;
        Some(slot.what)
    }
}

#[cfg(test)]
mod tests;
