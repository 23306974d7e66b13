//! Pieces of tiered segments in memory, for whoever reads them.
//!
//! Path: a read asks for a piece → it is here, or its GET begins and the asker comes again when it has arrived. Nobody waits for the store
//! here: a fetch that runs out of time finds the piece at the next one, and it is read and paid for once. Contents are looked for on the
//! disk first (`files`). Where room or quota is lacking pieces wait in line, and nothing is read ahead.
//! Invariant: a piece is given only if its checksum is what was written, and taken for lost only if the store says so, or gives something else
//! twice. What is held has a bound; the piece not asked for longest goes first.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, blocking, now, sleep, spawn};
use sakia_protocol::batch::crc;
use sakia_protocol::ids::{PartitionKey, Uuid};
use sakia_remote::tier::{Contents, TierSpace};
use sakia_remote::{ObjectKey, ObjectStore, StoreError};
use tracing::warn;

use super::cost_attribution::ClientCosts;
use super::index_cache::ContentsFiles;
use super::lru::Recency;
use super::patiently;
use super::quota::Quota;
use super::segment_catalog::Tiered;
use super::task_metrics::TierWork;
use crate::counters::TierReadCounters;

/// How long a downloaded object that nobody has read yet is protected from eviction, and how long a queued download
/// keeps its place without being requested again.
const TIER_UNREAD_KEPT: Duration = Duration::from_secs(10);

/// How long a partly read part is protected from eviction for the consumer's next fetch. A longer time would delay
/// consumers that seek randomly.
const TIER_BEGUN_KEPT: Duration = Duration::from_secs(2);

/// The maximum number of downloads that wait for cache space or quota on one shard. A fetch that finds the queue full
/// requests its object again after it times out.
const TIER_STALLED_MAX: usize = 1024;

/// How long a piece that the store does not have, or does not give, is not asked for again.
const FAILED_KEPT: Duration = Duration::from_secs(10);

/// What remembering that counts for the bound.
const FAILED_BYTES: usize = 128;

/// Parts leave one in so many bytes of the room to contents: without those nobody could finish the parts that fill it.
const LEFT_TO_CONTENTS: usize = 64;

/// Between looks for room and quota while readers wait for them: both also come by time alone.
const STALLED_LOOK: Duration = Duration::from_millis(10);

/// What there is of a piece.
#[derive(Clone, Debug)]
pub(super) enum Got<T> {
    /// It is here.
    Here(T),
    /// It is on its way, or waits for room, for the quota, or for a store that refuses to give it: ask again when something has arrived.
    Awaited,
    /// The store does not have it, or something else in its place.
    Lost,
}

/// A piece of a segment: its contents, or one of its parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Piece {
    Contents,
    Part(usize),
}

type Name = (Uuid, Piece);

/// Has the readers of a partition ask again.
type Wake = Box<dyn FnOnce()>;

enum What {
    /// It is on its way; whoever waits for it is told.
    Reading(Option<Wake>),
    Contents(Rc<Contents>),
    Part(Bytes),
    /// The store had no such thing at this time.
    Lost(Duration),
    /// It had no right to be read at this time, which says nothing of what is there.
    Refused(Duration),
}

struct Slot {
    what: What,
    /// Bytes that count for the bound.
    length: usize,
    /// Until when somebody counts on it: what is thrown away before he has all of it is paid for twice.
    kept_until: Duration,
}

impl Slot {
    /// Whether it may give its room to another piece.
    fn is_idle(&self, at: Duration) -> bool {
        !matches!(self.what, What::Reading(_)) && self.kept_until <= at
    }
}

/// A piece that somebody waits for, and that could not begin to be read.
struct Stalled {
    order: Order,
    wake: Wake,
    /// When it was asked for last.
    asked_at: Duration,
}

#[derive(Default)]
struct Held {
    slots: BTreeMap<Name, Slot>,
    recency: Recency<Name>,
    bytes: usize,
    /// Those of them that are on their way.
    reading: usize,
    /// In the order in which they were first asked for. While there is one, `serve_line` runs; nobody else takes them out.
    stalled: VecDeque<Stalled>,
}

/// The slow store as the readers of one shard see it.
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

/// A part of a segment.
#[derive(Clone, Copy)]
pub(super) struct PartPlace<'a> {
    /// Whose segment it is.
    pub key: &'a PartitionKey,
    /// The segment.
    pub tiered: &'a Tiered,
    /// Its contents.
    pub contents: &'a Contents,
    /// Number of the part.
    pub number: usize,
}

/// A piece to be read.
struct Order {
    key: PartitionKey,
    name: Name,
    object: ObjectKey,
    length: usize,
    crc32c: Option<u32>,
    payer: Payer,
}

/// For whom the store is read.
#[derive(Clone)]
pub(super) struct Payer {
    /// Name of a client, or of the broker itself, as a label has it. `None`: they are not told apart.
    pub client_id: Option<Arc<str>>,
    /// Name of the topic.
    pub topic: Arc<str>,
    /// What is counted of it.
    pub counters: TierReadCounters,
}

impl TierReads {
    /// Nothing is held yet.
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

    /// The cluster is known, and with it the names of its segments.
    pub fn begin(&self, space: TierSpace) {
        // The same again changes nothing.
        let _ = self.space.set(space);
    }

    /// Whether clients are told apart.
    #[must_use]
    pub fn tells_clients_apart(&self) -> bool {
        self.costs.is_some()
    }

    /// Names in the store.
    #[must_use]
    pub fn space(&self) -> &TierSpace {
        self.space.get().expect("segments are known only once the cluster is")
    }

    /// Which parts a segment has.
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

    /// The bytes of one part. It stays for the next fetch, unless its reader is [done with it](Self::leave_part).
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

    /// A reader has all that he wants of a part: it stays only while nothing else needs its room.
    pub fn leave_part(&self, segment: Uuid, number: usize) {
        if let Some(slot) = self.held.borrow_mut().slots.get_mut(&(segment, Piece::Part(number))) {
            slot.kept_until = Duration::ZERO;
        }
    }

    /// Which parts a segment has, if that is in memory; else it begins to be read, and nobody is told when it has arrived.
    pub fn begin_contents(self: &Rc<Self>, key: &PartitionKey, tiered: &Tiered, payer: &Payer) -> Option<Rc<Contents>> {
        if !self.holds_contents(tiered) {
            self.order(self.contents_order(key, tiered, payer), None);
        }
        match &self.held.borrow().slots.get(&(tiered.segment.id, Piece::Contents))?.what {
            What::Contents(contents) => Some(contents.clone()),
            What::Reading(_) | What::Part(_) | What::Lost(_) | What::Refused(_) => None,
        }
    }

    /// Begins to read a part that is not in memory; nobody is told when it has arrived.
    pub fn begin_part(self: &Rc<Self>, place: PartPlace<'_>, payer: &Payer) {
        if !self.holds_part(place.tiered, place.number) {
            self.order(self.part_order(place, payer), None);
        }
    }

    /// Whether a part is in memory, or on its way.
    #[must_use]
    pub fn holds_part(&self, tiered: &Tiered, number: usize) -> bool {
        self.held.borrow().slots.contains_key(&(tiered.segment.id, Piece::Part(number)))
    }

    /// The same for the contents of a segment.
    #[must_use]
    pub fn holds_contents(&self, tiered: &Tiered) -> bool {
        self.held.borrow().slots.contains_key(&(tiered.segment.id, Piece::Contents))
    }

    fn contents_order(&self, key: &PartitionKey, tiered: &Tiered, payer: &Payer) -> Order {
        let name = (tiered.segment.id, Piece::Contents);
        let object = self.space().contents(key, &tiered.segment);
        let length = usize::try_from(tiered.contents_length).expect("32 bits fit");
        Order { key: *key, name, object, length, crc32c: None, payer: payer.clone() }
    }

    fn part_order(&self, PartPlace { key, tiered, contents, number }: PartPlace<'_>, payer: &Payer) -> Order {
        let (name, part) = ((tiered.segment.id, Piece::Part(number)), contents.parts[number]);
        let object = self.space().part(key, &tiered.segment, number);
        let length = usize::try_from(part.length).expect("32 bits fit");
        Order { key: *key, name, object, length, crc32c: Some(part.crc32c), payer: payer.clone() }
    }

    /// Reads a piece now, or in its turn if somebody waits for it. No part overtakes those in line.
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

    /// Takes room for a piece, and for records their share of the quota; `false` if one of them is lacking.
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

    /// Puts a piece in line; one that is there keeps its place. One waker for each is enough, as in [`waits`].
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

    /// Reads the pieces in line as room and quota come, until none is left.
    async fn serve_line(self: Rc<Self>) {
        loop {
            let Some(first) = self.held.borrow_mut().stalled.pop_front() else { return };
            let may_be_gone = now().as_duration() > first.asked_at + TIER_UNREAD_KEPT;
            if may_be_gone || self.held.borrow().slots.contains_key(&first.order.name) {
                // Nobody pays for a reader who has left; one who is there asks again.
                (first.wake)();
            } else if self.admit(&first.order) {
                self.start(first.order, Some(first.wake));
            } else {
                self.held.borrow_mut().stalled.push_front(first);
                sleep(STALLED_LOOK).await;
            }
        }
    }

    /// How many pieces wait to be read, and which part of the room is not taken by those that are on their way.
    #[must_use]
    pub fn load(&self) -> (usize, f64) {
        let held = self.held.borrow();
        #[expect(clippy::cast_precision_loss, reason = "a share of bytes in memory")]
        let taken = held.reading as f64 / self.bytes_max as f64;
        (held.stalled.len(), 1.0 - taken)
    }

    /// `None`: the store could not be asked; whoever wants the piece begins again.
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
                warn!(object = %order.object, "the slow store does not answer: {error}");
                None
            }
            Err(error @ StoreError::Refused { .. }) => {
                warn!(object = %order.object, "the slow store does not give records, trying again in a while: {error}");
                Some(What::Refused(now().as_duration()))
            }
            Err(error) => {
                warn!(topic = %order.payer.topic, partition = %order.key.partition, object = %order.object, "records in the slow store cannot be read: {error}");
                Some(What::Lost(now().as_duration()))
            }
        }
    }

    /// One attempt, counted as the store bills it. What came otherwise than it was written counts as an error.
    async fn get(&self, order: &Order) -> Result<What, StoreError> {
        let Payer { client_id, topic, counters } = &order.payer;
        let client = self.costs.as_ref().zip(client_id.as_ref());
        counters.requests.increment();
        if let Some((costs, client_id)) = client {
            costs.sent(client_id, topic);
        }
        let sent_at = now();
        let length = u64::try_from(order.length).expect("usize fits u64");
        let answer = self.store.get(&order.object, 0..length).await;
        let took = now() - sent_at;
        let read = match answer {
            Ok(bytes) => self.check(order, bytes).await,
            // Its length was told when it was written: an answer that says otherwise may be as wrong as one with other bytes.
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

    /// The piece, if these bytes are what was written.
    async fn check(&self, order: &Order, bytes: Bytes) -> Result<What, StoreError> {
        let damaged = || StoreError::BadReply { why: "the object is damaged".to_owned() };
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

/// One of those who wait is enough: all of them read the same partition, and are woken together.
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

    /// Makes room for a piece that is to be read; `false`, and nothing goes, if others count on too much of it. One that is larger than all of
    /// the room has it alone.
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

    /// The piece has come, or not. Gives who else waits for it.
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
