//! The memory budget for decoded requests and for responses, and the placement of the work that grows with them.
//! See docs/design/connections.md and docs/design/scheduling.md.
//!
//! A request reserves an estimate before it is decoded, and its handler adds to it before it builds a response that the
//! size of the request does not explain. The connection replaces the estimate with the size of the encoded response,
//! and releases that once it has been sent.
//!
//! | Request | Estimate | Memory | Decoding and encoding |
//! | --- | --- | --- | --- |
//! | Small | Up to `SMALL_BYTES_MAX` | Not reserved, so it neither waits nor takes a lock | On the shard |
//! | Regular | Up to `REGULAR_BYTES_MAX` | One half of the budget | On the shard |
//! | Large | More | Three eighths | On the blocking pool |
//!
//! Regular and large requests of other brokers use the remaining eighth, because clients' requests wait for them.
//!
//! A request that a relay has passed on belongs to no connection, and uses a [`DetachedMemory`] instead.
//!
//! As with request memory, a pool grants a reservation of any size while it is not exhausted.
//!
//! # Invariants
//! Together, these rule out a deadlock.
//! - A request that holds memory waits only to move from the regular pool to the large one.
//! - Responses are sent in order, so a request reserves nothing while an earlier one of its connection could still
//!   have to wait for memory. Only Produce is known not to, because it reserves its memory when it is started.

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{release_free_memory, sleep};
use sakia_metrics::{LimitGauge, Limits};
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::{BYTES_PER_ELEMENT, Decode, Encode, REQUEST_ELEMENTS_MAX, Reader, WireError};
use sakia_protocol::header::{encode_response, encode_response_within};

use crate::connection::{Request, RequestStats, Response};
use crate::offload::Offload;
use crate::request_memory::{Pool, Reservation};

/// The estimate for one element of a request: its decoded form, its response entry, and the encoding of that.
pub const ELEMENT_BYTES: usize = 512;

/// The number of elements that a shard decodes, authorizes or encodes in one poll, which takes a few milliseconds.
pub const INLINE_ELEMENTS_MAX: usize = 4096;

const SMALL_BYTES_MAX: usize = 64 << 10;
const REGULAR_BYTES_MAX: usize = INLINE_ELEMENTS_MAX * ELEMENT_BYTES;

/// A response up to this size is not counted, because a connection sends only one at a time.
const UNCOUNTED_RESPONSE_BYTES_MAX: usize = 8 << 10;

const CONTENTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The handler memory budget. Clones share it, across threads.
#[derive(Clone)]
pub struct HandlerMemory {
    capacity_bytes: usize,
    regular: Arc<Pool>,
    large: Arc<Pool>,
    brokers: Arc<Pool>,
    capacity_gauge: LimitGauge,
    elements_max: usize,
    elements_gauge: LimitGauge,
}

impl HandlerMemory {
    /// Creates a budget of `capacity_bytes` for requests that have up to `elements_max` elements each.
    pub fn new(capacity_bytes: usize, elements_max: usize, limits: &Limits) -> Self {
        Self {
            capacity_bytes,
            regular: Pool::new(capacity_bytes / 2),
            large: Pool::new(capacity_bytes / 8 * 3),
            brokers: Pool::new(capacity_bytes / 8),
            capacity_gauge: limits.gauge("memory.budget.bytes (handlers)"),
            elements_max,
            elements_gauge: limits.gauge("socket.request.max.elements"),
        }
    }

    /// Any client can exceed the limit at will, so the gauge stays below it and health is not degraded.
    fn record_elements(&self, elements: usize) {
        self.elements_gauge.record(elements.min(self.elements_max - 1), self.elements_max);
    }

    fn pool_for(&self, bytes: usize) -> &Arc<Pool> {
        if bytes > REGULAR_BYTES_MAX { &self.large } else { &self.regular }
    }
}

/// One shard's access to the budget and to the blocking pool. The default has no limit on memory.
pub struct HandlerResources {
    memory: HandlerMemory,
    used_bytes: Arc<AtomicUsize>,
    /// Each queue has one call on the blocking pool at a time. The calls of large requests have their own, because they
    /// can take a second.
    large_calls: Offload,
    other_calls: Offload,
}

impl HandlerResources {
    pub fn new(memory: HandlerMemory) -> Self {
        Self { memory, used_bytes: Arc::default(), large_calls: Offload::default(), other_calls: Offload::default() }
    }

    /// Returns the bytes that the requests of this shard have reserved.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

impl Default for HandlerResources {
    fn default() -> Self {
        Self::new(HandlerMemory::new(usize::MAX, REQUEST_ELEMENTS_MAX, &Limits::default()))
    }
}

/// One shard's budget for the requests that belong to no connection ([`Request::detached`]).
///
/// No limit on the requests in flight applies to them, so small ones reserve memory too. While the budget is exhausted,
/// no further request gets memory, and only one that has some may grow. That request never waits again, and no other
/// kind of request waits for this budget, so it cannot cause a deadlock.
#[derive(Clone)]
pub struct DetachedMemory {
    bytes: Rc<Semaphore>,
    /// Has one permit, for the request that may grow while the budget is exhausted.
    overdraft: Rc<Semaphore>,
}

impl DetachedMemory {
    pub fn new(capacity_bytes: usize) -> Self {
        Self { bytes: Semaphore::new(capacity_bytes.max(1)), overdraft: Semaphore::new(1) }
    }
}

/// The share of one request in a [`DetachedMemory`].
struct DetachedReservation {
    budget: DetachedMemory,
    permit: RefCell<Option<Permit>>,
    overdraft: RefCell<Option<Permit>>,
}

impl DetachedReservation {
    async fn grow_to(&self, bytes: usize) {
        let budget = &self.budget;
        if self.permit.borrow().is_none() {
            self.permit.replace(Some(budget.bytes.acquire_one().await));
        } else if budget.bytes.acquired() >= budget.bytes.capacity() && self.overdraft.borrow().is_none() {
            self.overdraft.replace(Some(budget.overdraft.acquire_one().await));
        }
        self.resize(bytes);
    }

    fn resize(&self, bytes: usize) {
        if let Some(permit) = &mut *self.permit.borrow_mut() {
            permit.resize(bytes);
        }
    }
}

/// The reservations of one connection. Its requests are identified by their positions, which start at 1.
#[derive(Default)]
pub(crate) struct ConnectionMemory {
    resources: Rc<HandlerResources>,
    reservations: RefCell<BTreeMap<u64, Reservation>>,
    /// The requests that have reserved memory and are still being handled.
    running: RefCell<BTreeSet<u64>>,
    /// The position of the latest request other than Produce.
    barrier: Cell<u64>,
    /// The position of the latest request whose response has been sent.
    completed: Cell<u64>,
    /// The tasks of the requests that wait for `completed` to advance.
    waiters: RefCell<Vec<Waker>>,
}

impl ConnectionMemory {
    pub(crate) fn new(resources: Rc<HandlerResources>) -> Self {
        Self {
            resources,
            reservations: RefCell::default(),
            running: RefCell::default(),
            barrier: Cell::new(0),
            completed: Cell::new(0),
            waiters: RefCell::default(),
        }
    }

    /// Opens the account of the next request.
    pub(crate) fn open(self: &Rc<Self>, position: u64, api_key: ApiKey) -> MemoryAccount {
        let barrier = self.barrier.get();
        if api_key != ApiKey::Produce {
            self.barrier.set(position);
        }
        let source = RefCell::new(MemorySource::Clients);
        MemoryAccount { connection: self.clone(), position, barrier, estimate: Cell::new(0), source }
    }

    /// Rejects a request that has more bytes, apart from records, than `socket.request.max.elements` allows in strings.
    pub(crate) fn check_request_size(&self, bytes: usize) -> Result<(), WireError> {
        let memory = &self.resources.memory;
        let elements = bytes / BYTES_PER_ELEMENT;
        if elements <= memory.elements_max {
            return Ok(());
        }
        memory.record_elements(elements);
        Err(WireError::TooManyElements)
    }

    /// Replaces the estimate of a request with the size of its response. Returns whether that is counted.
    pub(crate) fn count_response(&self, position: u64, bytes: usize) -> bool {
        let is_counted = bytes > UNCOUNTED_RESPONSE_BYTES_MAX;
        let mut reservations = self.reservations.borrow_mut();
        if !is_counted {
            reservations.remove(&position);
        } else if let Some(held) = reservations.get_mut(&position).filter(|held| held.bytes() >= bytes) {
            held.resize(bytes);
        } else {
            let resources = &self.resources;
            reservations.insert(position, resources.memory.pool_for(bytes).charge(bytes, &resources.used_bytes));
        }
        is_counted
    }

    /// Returns whether the next request could not reserve memory yet.
    pub(crate) fn has_barrier(&self) -> bool {
        self.completed.get() < self.barrier.get()
    }

    pub(crate) fn has_reservations(&self) -> bool {
        !self.reservations.borrow().is_empty()
    }

    pub(crate) fn reserved_bytes(&self, position: u64) -> usize {
        self.reservations.borrow().get(&position).map_or(0, Reservation::bytes)
    }

    /// Returns whether other requests wait for memory that this connection holds.
    pub(crate) fn is_contended(&self) -> bool {
        self.reservations.borrow().values().any(Reservation::has_waiters)
    }

    /// Reports that the connection is about to be closed, because its client is slow and others wait for its memory.
    pub(crate) fn report_slow_client(&self) {
        let HandlerMemory { regular, large, brokers, capacity_gauge, .. } = &self.resources.memory;
        capacity_gauge.record_reached();
        // One pool can block another, because requests wait for the large pool with memory of the regular one.
        for pool in [regular, large, brokers] {
            pool.reorder_waiters();
        }
    }

    /// Releases the memory of a request whose response has been sent.
    pub(crate) fn complete(&self, position: u64) {
        self.reservations.borrow_mut().remove(&position);
        self.completed.set(position);
        self.waiters.take().into_iter().for_each(Waker::wake);
    }

    /// Lets the requests that outlive the connection continue. They must neither wait for responses that will never be
    /// sent, nor for the memory of those.
    pub(crate) fn close(&self) {
        self.reservations.borrow_mut().retain(|position, _| self.running.borrow().contains(position));
        self.complete(u64::MAX);
    }

    fn wait_until_completed(&self, position: u64) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if self.completed.get() >= position {
                return Poll::Ready(());
            }
            let mut waiters = self.waiters.borrow_mut();
            if !waiters.iter().any(|waiter| waiter.will_wake(cx.waker())) {
                waiters.push(cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

/// The share of one request in the budget. Handlers use it through the methods of [`Request`].
pub struct MemoryAccount {
    connection: Rc<ConnectionMemory>,
    position: u64,
    /// The position of the request that must be complete before this one reserves anything.
    barrier: u64,
    estimate: Cell<usize>,
    source: RefCell<MemorySource>,
}

/// Where a request gets its memory from.
#[derive(Clone)]
enum MemorySource {
    Clients,
    Brokers,
    Detached(Rc<DetachedReservation>),
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        let ConnectionMemory { reservations, running, completed, .. } = &*self.connection;
        // Without a connection, no response takes over the reservation.
        if running.borrow_mut().remove(&self.position) && completed.get() == u64::MAX {
            reservations.borrow_mut().remove(&self.position);
        }
    }
}

impl MemoryAccount {
    /// Returns the account of another request, which reserves its memory from `budget`.
    pub(crate) fn detached(&self, budget: &DetachedMemory) -> Self {
        let connection = Rc::new(ConnectionMemory::new(self.connection.resources.clone()));
        let reservation =
            DetachedReservation { budget: budget.clone(), permit: RefCell::default(), overdraft: RefCell::default() };
        let source = RefCell::new(MemorySource::Detached(Rc::new(reservation)));
        Self { connection, position: 1, barrier: 0, estimate: Cell::new(0), source }
    }

    async fn grow(&self, bytes: usize, client: IpAddr) {
        let total = self.estimate.get().saturating_add(bytes);
        if total > SMALL_BYTES_MAX || matches!(*self.source.borrow(), MemorySource::Detached(_)) {
            // Boxing keeps this future out of the state of small requests.
            Box::pin(self.reserve(total, client)).await;
        }
        self.estimate.set(total);
    }

    async fn reserve(&self, total: usize, client: IpAddr) {
        let source = self.source.borrow().clone();
        if let MemorySource::Detached(reservation) = &source {
            return reservation.grow_to(total).await;
        }
        let ConnectionMemory { resources, reservations, .. } = &*self.connection;
        let HandlerMemory { regular, large, brokers, .. } = &resources.memory;
        self.connection.running.borrow_mut().insert(self.position);
        self.connection.wait_until_completed(self.barrier).await;
        let (pool, bytes) = match reservations.borrow_mut().get_mut(&self.position) {
            None if matches!(source, MemorySource::Brokers) => (brokers, total),
            None => (resources.memory.pool_for(total), total),
            Some(held) if !held.is_from(regular) => return held.resize(total.max(held.bytes())),
            Some(held) if total <= REGULAR_BYTES_MAX && !regular.is_exhausted() => return held.resize(total),
            // The minimum limits the number of requests that are in the large pool, where they grow without waiting.
            Some(_) => (large, total.max(REGULAR_BYTES_MAX)),
        };
        let reservation = pool.reserve(bytes, &resources.used_bytes, Some(client)).await;
        reservations.borrow_mut().insert(self.position, reservation);
    }

    fn shrink(&self, bytes: usize) {
        if bytes >= self.estimate.get() {
            return;
        }
        self.estimate.set(bytes);
        if let MemorySource::Detached(reservation) = &*self.source.borrow() {
            return reservation.resize(bytes);
        }
        let mut reservations = self.connection.reservations.borrow_mut();
        if bytes <= SMALL_BYTES_MAX {
            reservations.remove(&self.position);
        } else if let Some(held) = reservations.get_mut(&self.position) {
            held.resize(bytes);
        }
    }
}

impl Request {
    /// Adds `bytes` to the memory that this request holds until its response has been sent, and waits while the budget
    /// is exhausted. Call it before allocating. It costs nothing while the total is small, and is cancel safe.
    ///
    /// A Produce handler may call this only while it is being started.
    pub async fn reserve_memory(&self, bytes: usize) {
        self.memory.grow(bytes, self.peer.ip()).await;
    }

    /// Makes this request reserve its memory from the pool of brokers. Call it before decoding, and only after checking
    /// that the peer may act as a broker. The handler must not wait for any request that needs handler memory.
    pub fn use_broker_memory(&self) {
        let mut source = self.memory.source.borrow_mut();
        if matches!(*source, MemorySource::Clients) {
            *source = MemorySource::Brokers;
        }
    }

    /// Makes this request large, for a response that can be huge and whose size is unknown until it has been built.
    /// The budget then bounds the number of such responses that are built at once.
    pub async fn reserve_for_listing(&self) {
        self.reserve_memory((REGULAR_BYTES_MAX + 1).saturating_sub(self.reserved_memory())).await;
    }

    /// Reduces the memory that this request holds to at most `bytes`.
    pub fn shrink_memory(&self, bytes: usize) {
        self.memory.shrink(bytes);
    }

    /// Returns the sum of what this request has asked for with [`Self::reserve_memory`], less what it has given back.
    pub fn reserved_memory(&self) -> usize {
        self.memory.estimate.get()
    }

    /// Returns whether other requests wait for memory that this request or a later one of its connection holds. A
    /// request whose client chooses how long it waits must then respond early, or give back its memory.
    pub fn is_memory_contended(&self) -> bool {
        self.memory.connection.is_contended()
    }

    /// Waits until [`Self::is_memory_contended`]. It never completes for a request that holds no memory when it is
    /// first polled, and sets no timer then. This method is cancel safe.
    pub async fn wait_for_memory_contention(&self) {
        if self.reserved_memory() <= SMALL_BYTES_MAX {
            return std::future::pending().await;
        }
        while !self.is_memory_contended() {
            sleep(CONTENTION_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether work on the whole request or response would take too long for one poll.
    pub fn is_large(&self) -> bool {
        self.reserved_memory() > REGULAR_BYTES_MAX
    }

    /// Runs work that cannot yield on the blocking pool. If the future is dropped while it waits, `call` never runs.
    pub async fn run_blocking<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> T {
        let resources = &self.memory.connection.resources;
        let calls = if self.is_large() { &resources.large_calls } else { &resources.other_calls };
        let exceeds_budget = self.reserved_memory() >= resources.memory.capacity_bytes;
        let call = move || {
            let output = call();
            if exceeds_budget {
                release_free_memory();
            }
            output
        };
        Box::pin(calls.run(call)).await
    }

    /// Runs work that grows with the request: at once, or on the blocking pool if [`Self::is_large`].
    pub async fn run_sized<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> T {
        self.run_blocking_if(self.is_large(), call).await
    }

    /// Like [`Self::run_sized`], for work whose size is not that of the whole request.
    pub async fn run_blocking_if<T: Send + 'static>(
        &self,
        is_large: bool,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if is_large { self.run_blocking(call).await } else { call() }
    }

    /// Encodes the response, and calls `record_errors` with it. For a response with many elements, both happen on the
    /// blocking pool, where it is also dropped.
    pub async fn respond_with<T: Encode + Send + 'static>(
        &self,
        body: T,
        record_errors: fn(&T, &RequestStats),
    ) -> Response {
        let Self { api_key, api_version, correlation_id, .. } = *self;
        let frame = encode_response_within(api_key, api_version, correlation_id, &body, INLINE_ELEMENTS_MAX);
        if frame != Err(WireError::TooManyElements) {
            record_errors(&body, &self.stats);
            return Response::encoded(api_key, frame);
        }
        let encode = move || {
            let stats = RequestStats::default();
            record_errors(&body, &stats);
            (encode_response(api_key, api_version, correlation_id, &body), stats)
        };
        let (frame, stats) = self.run_blocking(encode).await;
        self.stats.merge_errors(stats);
        Response::encoded(api_key, frame)
    }

    /// Decodes the body, and reserves [`ELEMENT_BYTES`] for each of its elements. Also returns the number of bytes that
    /// follow the last field.
    ///
    /// The number of elements is unknown beforehand, so decoding is tried within the limit of each size class in turn.
    /// An attempt fails as soon as it reads a count that is too high.
    ///
    /// # Errors
    /// [`WireError::TooManyElements`] above `socket.request.max.elements`, or any other error from [`Decode::decode`].
    pub async fn decode<T: Decode + Send + 'static>(&self) -> Result<(T, usize), WireError> {
        let resources = &self.memory.connection.resources;
        let memory = &resources.memory;
        let version = self.api_version;
        let earlier = self.reserved_memory();
        // Every element takes at least one byte.
        let possible = (self.frame.len() - self.body_start).min(memory.elements_max);
        for limit in [SMALL_BYTES_MAX / ELEMENT_BYTES, INLINE_ELEMENTS_MAX, possible] {
            let limit = limit.min(possible);
            self.reserve_memory(limit * ELEMENT_BYTES).await;
            let body = self.body();
            let decoded = if limit <= INLINE_ELEMENTS_MAX {
                decode_within(&body, version, limit)
            } else {
                Box::pin(resources.large_calls.run(move || decode_within(&body, version, limit))).await
            };
            let elements = decoded.as_ref().map_or(0, |decoded| decoded.elements);
            self.shrink_memory(earlier + elements * ELEMENT_BYTES);
            memory.record_elements(elements);
            if !matches!(decoded, Err(WireError::TooManyElements)) {
                return decoded.map(|decoded| (decoded.body, decoded.trailing_bytes));
            }
        }
        if possible == memory.elements_max {
            memory.record_elements(possible);
        }
        Err(WireError::TooManyElements)
    }

    /// Checks the size of a Produce request without its records. Other requests are checked before they are read.
    ///
    /// # Errors
    /// [`WireError::TooManyElements`] if `bytes` amounts to more than `socket.request.max.elements`.
    pub fn check_size(&self, bytes: usize) -> Result<(), WireError> {
        self.memory.connection.check_request_size(bytes)
    }
}

struct DecodedBody<T> {
    body: T,
    elements: usize,
    trailing_bytes: usize,
}

fn decode_within<T: Decode>(bytes: &Bytes, version: i16, elements_max: usize) -> Result<DecodedBody<T>, WireError> {
    let mut reader = Reader::new(bytes);
    reader.limit_elements(elements_max);
    let body = T::decode(&mut reader, version)?;
    Ok(DecodedBody { body, elements: elements_max - reader.elements_left(), trailing_bytes: reader.remaining() })
}
