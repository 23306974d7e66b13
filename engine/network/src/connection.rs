//! Serves one connection: reads requests and writes their responses in request order.
//!
//! The [`RequestHandler`] *starts* each request before the next one is read. Work that must happen in request order,
//! such as passing produced batches to their shards, happens in that step. The writer then awaits the response, so a
//! later produce request can proceed while an earlier one waits for replication. The reader (`frames`), the writer
//! (`responses`) and the idle timeout run concurrently in one task, so passing a request on costs no wakeup.
//!
//! Other requests keep their frames until it is their turn. One that needs request memory is therefore read only after
//! the earlier responses have been sent, because the client decides how long that takes. The same holds for a produce
//! request that follows a request of another type, because it cannot reserve handler memory before then.
//!
//! A busy connection may continue on another shard: `placement` decides that, and `detached` carries it there.
//!
//! A malformed frame closes only its own connection.

mod detached;
mod frames;
mod placement;
mod responses;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::Either;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, attribute_stall, now, should_yield, sleep, sleep_until, timeout, yield_now};
use sakia_metadata::scram::ScramCredentials;
use sakia_metrics::{GaugeGuard, LimitGauge};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Reader, WireError};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader};
use sakia_security::Principal;

use crate::authentication::{Admission, SaslListener, Session};
use crate::close_log::CloseLog;
use crate::handler_memory::{ConnectionMemory, DetachedMemory, HandlerResources, MemoryAccount};
use crate::metrics::AuthenticationMetrics;
use crate::quoted::Quoted;
use crate::remote_read_throttle::RemoteReadThrottle;
use crate::request_memory::RequestMemory;
use crate::response_memory::ResponsePermit;
use crate::tls::TlsAcceptor;
use crate::transport::Transport;
pub use detached::DetachedConnection;
pub(crate) use frames::describe_foreign_protocol;
use frames::{BASE_BUFFER_BYTES, FrameReader, ReceiveBuffer};
use placement::{ConnectionLoad, RENEWAL_INTERVAL};
pub use placement::{ConnectionPlacement, FetcherLoad};
use responses::write_responses;

/// How long earlier requests have to complete after the peer has sent an invalid one. The connection is then closed
/// without their responses, so that a delayed fetch cannot keep it open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum total size of a connection's in-flight requests. At the limit, reading pauses. A larger request is
/// processed on its own.
const REQUESTS_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// The default maximum number of in-flight requests per connection. At the limit, reading pauses, which applies TCP
/// backpressure.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// A boxed future that stays on the current shard.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The configured listener that accepted a connection.
#[derive(Clone, Default)]
pub struct ListenerInfo {
    /// The listener name in upper case. It selects the advertised addresses that the client receives.
    pub name: String,
    /// Present for `SSL` and `SASL_SSL`.
    pub tls: Option<TlsAcceptor>,
    /// Present for `SASL_PLAINTEXT` and `SASL_SSL`.
    pub sasl: Option<Arc<SaslListener>>,
    /// Present unless the listener is `PLAINTEXT`.
    pub metrics: Option<AuthenticationMetrics>,
    /// The use of `connection.authentication.timeout.ms`.
    pub timeout_usage: LimitGauge,
}

impl ListenerInfo {
    /// Returns whether a connection must pass a TLS handshake or SASL before it is served.
    pub(crate) fn is_secured(&self) -> bool {
        self.tls.is_some() || self.sasl.is_some()
    }
}

/// The library that a client has named in its ApiVersions request (KIP-511).
#[derive(Clone)]
pub struct ClientSoftware {
    pub name: String,
    pub version: String,
}

/// A request whose header has been decoded.
pub struct Request {
    pub api_key: ApiKey,
    /// The request version, which has not been checked against the supported versions.
    pub api_version: i16,
    /// The ID that the response must echo.
    pub correlation_id: i32,
    pub client_id: Option<Rc<str>>,
    /// The header and body, without the length prefix.
    ///
    /// The frame counts against the request memory budget until it and all its slices have been dropped. A handler must
    /// therefore call [`Self::release_frame`] before a long wait, and copy any bytes that it stores.
    pub frame: Bytes,
    pub body_start: usize,
    pub peer: SocketAddr,
    /// The identity of the client, which is `User:ANONYMOUS` if the listener does not authenticate it.
    pub principal: Rc<Principal>,
    pub listener: Rc<ListenerInfo>,
    /// The ID of the connection. A later connection to the same process always has a greater ID.
    pub connection_id: u64,
    /// Shared by the requests of the connection, including those that precede its authentication.
    pub client_software: Rc<OnceCell<ClientSoftware>>,
    /// Raised when the next request arrives on the same connection, or has to wait for this one before it is read.
    pub next_request_arrived: NextRequestSignal,
    /// The statistics that the handler collects while it processes the request.
    pub stats: Rc<RequestStats>,
    /// The request's share of the handler memory budget. See [`Self::reserve_memory`].
    pub memory: MemoryAccount,
}

impl Request {
    pub fn body(&self) -> Bytes {
        self.frame.slice(self.body_start..)
    }

    /// Drops the request's reference to its frame. The body must not be read afterwards.
    pub fn release_frame(&mut self) {
        self.frame = Bytes::new();
        self.body_start = 0;
    }

    /// Returns a request of the same client that has no frame and does not belong to the connection, so its handler can
    /// run in any order. It reserves its handler memory from `budget`.
    pub fn detached(&self, budget: &DetachedMemory) -> Self {
        Self {
            client_id: self.client_id.clone(),
            frame: Bytes::new(),
            body_start: 0,
            principal: self.principal.clone(),
            listener: self.listener.clone(),
            client_software: self.client_software.clone(),
            next_request_arrived: NextRequestSignal { arrivals: Rc::default(), position: 0 },
            stats: Rc::default(),
            memory: self.memory.detached(budget),
            ..*self
        }
    }

    /// Runs the work of this request in a task other than the connection's, so that a stall is attributed to it.
    pub fn attribute_stalls<F: Future>(self, work: impl FnOnce(Self) -> F) -> impl Future<Output = F::Output> {
        let label = RequestLabel::of(&self);
        let principal = self.principal.clone();
        let peer = self.peer;
        let mut work = Box::pin(work(self));
        poll_fn(move |cx| {
            let poll = work.as_mut().poll(cx);
            attribute_stall(|| label.describe(&principal, peer));
            poll
        })
    }

    /// Awaits an external event, such as replication, new records or a rebalance, and counts the wait as remote time in
    /// the request metrics.
    pub async fn wait_for<T>(&self, others: impl Future<Output = T>) -> T {
        let started_at = now();
        let output = others.await;
        self.stats.remote_time.set(self.stats.remote_time.get() + (now() - started_at));
        output
    }
}

/// Identifies a request in the log of the stall detector.
#[derive(Clone)]
struct RequestLabel {
    api_key: ApiKey,
    client_id: Option<Rc<str>>,
}

impl RequestLabel {
    fn of(request: &Request) -> Self {
        Self { api_key: request.api_key, client_id: request.client_id.clone() }
    }

    fn describe(&self, principal: &Principal, peer: SocketAddr) -> String {
        let api = self.api_key.name();
        let client_id = Quoted(self.client_id.as_deref().unwrap_or_default());
        format!("{api} request of client {client_id}, principal {}, from {peer}", Quoted(principal.as_str()))
    }
}

/// Tells a request whether a later one has arrived on its connection.
pub struct NextRequestSignal {
    arrivals: Rc<Arrivals>,
    /// The number of requests that had arrived when this one did, including itself.
    position: u64,
}

/// Counts the requests that have arrived on a connection.
#[derive(Default)]
struct Arrivals {
    count: Cell<u64>,
    /// Only the latest request can be waiting for the next one, so there is at most one waiter.
    changed: Notify,
}

impl NextRequestSignal {
    pub fn is_raised(&self) -> bool {
        self.arrivals.count.get() > self.position
    }

    /// Waits until a later request has arrived. This method is cancel safe.
    pub async fn wait(&self) {
        while !self.is_raised() {
            self.arrivals.changed.wait().await;
        }
    }
}

/// Statistics that are collected while a request is processed and reported in [`CompletedRequest`].
#[derive(Default)]
pub struct RequestStats {
    remote_time: Cell<Duration>,
    errors: RefCell<BTreeMap<ErrorCode, u64>>,
    is_from_follower: Cell<bool>,
    is_from_shared_fetcher: Cell<bool>,
    is_inter_broker: Cell<bool>,
}

impl RequestStats {
    pub fn mark_from_follower(&self) {
        self.is_from_follower.set(true);
        self.mark_inter_broker();
    }

    /// Marks the fetch of a follower's shared fetcher, which usually receives references instead of records.
    pub fn mark_from_shared_fetcher(&self) {
        self.is_from_shared_fetcher.set(true);
    }

    /// Exempts the request from client quotas. The caller must have checked that the peer may act as a broker.
    pub fn mark_inter_broker(&self) {
        self.is_inter_broker.set(true);
    }

    /// Returns whether the request is exempt from client quotas.
    pub fn is_inter_broker(&self) -> bool {
        self.is_inter_broker.get()
    }

    /// Counts an error code in the response. `NONE` is ignored.
    #[inline]
    pub fn record_error(&self, code: i16) {
        if code != ErrorCode::None.code() {
            *self.errors.borrow_mut().entry(ErrorCode::from_wire(code)).or_default() += 1;
        }
    }

    /// Adds the error codes that were counted in `other`.
    pub(crate) fn merge_errors(&self, other: Self) {
        for (code, count) in other.errors.into_inner() {
            *self.errors.borrow_mut().entry(code).or_default() += count;
        }
    }
}

pub enum Response {
    /// A complete frame, including its length prefix, as a list of buffers.
    Frame(Vec<Bytes>),
    /// A complete frame that holds a memory permit until it has been sent. It is sent in chunks.
    BudgetedFrame(Vec<Bytes>, ResponsePermit, SendPriority),
    /// No response is sent, as for a produce request with `acks=0`.
    NoResponse,
    /// The connection is closed, and the reason is logged.
    Close(String),
}

/// The priority at which a fetch response is sent.
pub enum SendPriority {
    /// The records are the newest ones, and latency matters.
    Normal,
    /// The consumer is catching up. The shard sends one chunk of all such responses
    /// between two checks for I/O, which delays other requests equally however many consumers are behind.
    /// They take turns at the shard's semaphore, which has one permit.
    Background(Rc<Semaphore>),
    /// The records come from tiered storage, and only throughput matters. They are sent in small chunks, and the
    /// shard's other work runs between chunks.
    Throttled(Rc<RemoteReadThrottle>),
}

impl Response {
    /// Returns the response that sends `frame`, or that closes the connection if encoding has failed.
    pub fn encoded(api_key: ApiKey, frame: Result<Bytes, WireError>) -> Self {
        match frame {
            Ok(frame) => Self::Frame(vec![frame]),
            Err(error) => Self::Close(format!("failed to encode the {} response: {error}", api_key.name())),
        }
    }

    /// Returns the number of bytes to send.
    pub fn length(&self) -> usize {
        match self {
            Self::Frame(buffers) | Self::BudgetedFrame(buffers, ..) => buffers.iter().map(Bytes::len).sum(),
            Self::NoResponse | Self::Close(_) => 0,
        }
    }
}

pub trait RequestHandler: 'static {
    /// State that the handler keeps between the requests of one connection.
    type ConnectionState: Default;

    /// Whether [`Self::start`] runs every request in its own task, so that no frame waits for earlier responses.
    const IS_CONCURRENT: bool = false;

    /// Starts a request by doing the work that must happen in request order. The returned future produces the response.
    /// It is first polled when the responses to all earlier requests of the connection are complete.
    fn start(
        self: &Rc<Self>,
        request: Request,
        state: &Self::ConnectionState,
    ) -> impl Future<Output = LocalFuture<Response>>;

    /// Returns the budget that requests and responses count against. The default is unlimited.
    fn resources(&self) -> Rc<HandlerResources> {
        Rc::default()
    }

    /// Returns a future if the connection is muted because of a quota (KIP-219). The next request is not read until that
    /// future completes, so a throttled client holds no request memory for it.
    fn wait_if_muted(&self, _state: &Self::ConnectionState) -> Option<LocalFuture<()>> {
        None
    }

    /// Returns the number of in-flight requests at which the connection stops reading.
    fn in_flight_limit(&self, _state: &Self::ConnectionState) -> usize {
        REQUESTS_IN_FLIGHT_MAX
    }

    /// Returns the claims of busy connections, if the process has other shards to which they can move.
    fn placement(&self) -> Option<&ConnectionPlacement> {
        None
    }

    /// Returns whether [`Self::move_connection`] can carry this state to another shard.
    fn is_movable(&self, _state: &Self::ConnectionState) -> bool {
        false
    }

    /// Passes a connection to `shard`, which must call [`Acceptor::attach`](crate::acceptor::Acceptor::attach).
    fn move_connection(
        &self,
        _shard: usize,
        _connection: DetachedConnection,
        _state: Self::ConnectionState,
    ) -> impl Future<Output = ()> {
        async { unreachable!("the handler's connections are not movable") }
    }

    /// Responds to the ApiVersions request of a client that has yet to authenticate with SASL. No other request of such
    /// a client reaches the handler.
    fn api_versions(&self, request: &Request) -> Response;

    /// Returns the current SCRAM credentials, or `None` if the node has not loaded its metadata yet.
    fn scram_credentials(&self) -> Option<Arc<ScramCredentials>>;

    /// Called after a response has been sent, to record metrics.
    fn on_request_completed(&self, _request: &CompletedRequest) {}

    /// Returns a guard that the connection holds while a request is queued behind earlier responses.
    fn track_queued_response(&self) -> Option<GaugeGuard> {
        None
    }

    /// Called when a connection is closed because of the peer's behavior, to record metrics.
    fn on_connection_rejected(&self) {}
}

/// Implements the SASL methods of [`RequestHandler`] for a test handler whose listener has no SASL.
#[cfg(test)]
macro_rules! without_sasl {
    () => {
        fn api_versions(&self, _request: &Request) -> Response {
            unreachable!("the listener has no SASL")
        }

        fn scram_credentials(&self) -> Option<std::sync::Arc<sakia_metadata::scram::ScramCredentials>> {
            None
        }
    };
}
#[cfg(test)]
pub(crate) use without_sasl;

/// The measurements of a request whose response has been sent.
pub struct CompletedRequest {
    pub api_key: ApiKey,
    pub is_from_follower: bool,
    pub is_from_shared_fetcher: bool,
    /// The time from the arrival of the request until the response was sent.
    pub total_time: Duration,
    /// The processing time. It excludes the wait for earlier requests on the connection, the remote time and the send
    /// time.
    pub local_time: Duration,
    /// The time spent in [`Request::wait_for`].
    pub remote_time: Duration,
    pub send_time: Duration,
    /// The number of occurrences of each error code in the response.
    pub errors: BTreeMap<ErrorCode, u64>,
    pub received_bytes: u64,
    /// The size of the response frame.
    pub sent_bytes: u64,
}

/// What the writer needs to report a request as completed.
struct InFlightRequest {
    label: RequestLabel,
    /// The position of the request on its connection.
    position: u64,
    bytes: usize,
    arrived_at: Instant,
    stats: Rc<RequestStats>,
}

/// A request that has been started and whose response is not complete.
struct PendingResponse {
    request: InFlightRequest,
    queued_guard: Option<GaugeGuard>,
    response: LocalFuture<Response>,
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    pub max_request_bytes: usize,
    /// How long the connection may be idle before it is closed.
    pub idle_timeout: Duration,
    /// How long the peer may take for each step of its first authentication.
    pub authentication_timeout: Duration,
}

/// The reason that reading from or writing to a connection stopped.
pub(crate) enum CloseReason {
    /// The connection was closed, failed or timed out. This is not logged.
    Disconnected,
    /// The peer sent invalid data, failed to authenticate or stalled, or the handler gave up. The cause is logged.
    Rejected(String),
}

/// The state that a connection's reader and writer share.
pub(crate) struct Connection {
    pub(crate) transport: Transport,
    /// The peer's address. A dual-stack socket reports an IPv4 peer in IPv6 form, which is converted back here.
    peer: SocketAddr,
    pub(crate) principal: Rc<Principal>,
    /// Present if the client has authenticated with SASL for a limited time.
    pub(crate) session: Option<Session>,
    pub(crate) listener: Rc<ListenerInfo>,
    id: u64,
    client_software: Rc<OnceCell<ClientSoftware>>,
    limits: ConnectionLimits,
    /// The received bytes while no reader has them, which is during a move to another shard.
    unparsed: Cell<ReceiveBuffer>,
    load: RefCell<ConnectionLoad>,
    /// The in-flight requests, in request order, and their total size.
    in_flight: RefCell<VecDeque<PendingResponse>>,
    in_flight_bytes: Cell<usize>,
    /// Set while the reader waits for an in-flight request to complete.
    blocked_reader: Cell<Option<Waker>>,
    /// Set from when the writer takes a response out of `in_flight` until it has been sent.
    is_sending: Cell<bool>,
    /// Set while the handler starts a request. The peer is not idle then, however long that takes.
    is_starting: Cell<bool>,
    /// Set when no further request will be read.
    is_draining: Cell<bool>,
    /// When the peer last sent bytes, or accepted a response or a chunk of one.
    last_active_at: Cell<Instant>,
    /// The request that was last started or polled.
    active_request: RefCell<Option<RequestLabel>>,
    /// The statistics of completed requests, which later requests reuse. The in-flight limit bounds their number.
    spare_stats: RefCell<Vec<Rc<RequestStats>>>,
}

impl Connection {
    pub(crate) fn new(
        transport: Transport,
        principal: Principal,
        listener: Rc<ListenerInfo>,
        id: u64,
        limits: ConnectionLimits,
    ) -> Self {
        Self {
            peer: SocketAddr::new(transport.peer().ip().to_canonical(), transport.peer().port()),
            transport,
            principal: Rc::new(principal),
            session: None,
            listener,
            id,
            client_software: Rc::default(),
            limits,
            unparsed: Cell::default(),
            load: RefCell::default(),
            in_flight: RefCell::default(),
            in_flight_bytes: Cell::new(0),
            blocked_reader: Cell::new(None),
            is_sending: Cell::new(false),
            is_starting: Cell::new(false),
            is_draining: Cell::new(false),
            last_active_at: Cell::new(now()),
            active_request: RefCell::default(),
            spare_stats: RefCell::default(),
        }
    }

    /// Parses a request that arrives before the connection is served. Returns `None` if its header is invalid.
    pub(crate) fn parse_request(&self, frame: Bytes) -> Option<Request> {
        RequestParser::new(self, Rc::default()).parse(frame).ok()
    }

    /// Waits until the in-flight limits admit a request of `bytes`.
    async fn wait_for_capacity(&self, bytes: usize, requests_max: usize) {
        let has_capacity = || {
            let count = self.in_flight.borrow().len();
            let fits = self.in_flight_bytes.get() + bytes <= REQUESTS_IN_FLIGHT_BYTES_MAX;
            count == 0 || (count < requests_max && fits)
        };
        self.block_reader_until(has_capacity).await;
    }

    /// Waits until the responses to all in-flight requests have been sent.
    async fn wait_for_responses(&self) {
        self.block_reader_until(|| self.is_quiescent()).await;
    }

    fn is_quiescent(&self) -> bool {
        self.in_flight.borrow().is_empty() && !self.is_sending.get()
    }

    fn block_reader_until(&self, is_ready: impl Fn() -> bool) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if is_ready() {
                return Poll::Ready(());
            }
            self.blocked_reader.set(Some(cx.waker().clone()));
            Poll::Pending
        })
    }

    fn wake_reader(&self) {
        if let Some(reader) = self.blocked_reader.take() {
            reader.wake();
        }
    }

    /// Returns when the peer has been inactive for the idle timeout. The timer is moved only when it expires, so
    /// activity costs no timer operation.
    async fn wait_until_idle(&self) {
        loop {
            let deadline = self.last_active_at.get() + self.limits.idle_timeout;
            if deadline <= now() {
                return;
            }
            sleep_until(deadline).await;
            if self.is_starting.get() {
                self.last_active_at.set(now());
            }
        }
    }

    /// Renews the connection's claim on its shard for as long as it has one, and again whenever it gets one.
    async fn run_renewal_loop(&self) {
        loop {
            // No waker is needed, because the reader makes a claim earlier in the same task.
            poll_fn(|_| if self.load.borrow().has_claim() { Poll::Ready(()) } else { Poll::Pending }).await;
            sleep(RENEWAL_INTERVAL).await;
            self.load.borrow_mut().renew();
        }
    }

    fn attribute_stall(&self) {
        attribute_stall(|| match &*self.active_request.borrow() {
            Some(label) => label.describe(&self.principal, self.peer),
            None => format!("the first request from {}", self.peer),
        });
    }

    fn recycle_stats(&self, mut stats: Rc<RequestStats>) {
        if let Some(unshared) = Rc::get_mut(&mut stats) {
            *unshared = RequestStats::default();
            self.spare_stats.borrow_mut().push(stats);
        }
    }
}

/// Why a shard has stopped serving a connection.
enum ServiceEnd {
    /// The reason is present if the connection is closed because of the peer's behavior.
    Close(Option<String>),
    /// The index of the shard that takes the connection over.
    Move(usize),
}

/// Serves a connection until the peer disconnects, is idle, sends an invalid request or stalls, or until the handler
/// returns [`Response::Close`]. Returns a shard if the connection is to continue there instead.
pub(crate) async fn serve<H: RequestHandler>(
    connection: &Connection,
    state: &H::ConnectionState,
    handler: &Rc<H>,
    memory: &RequestMemory,
    close_log: &Rc<CloseLog>,
) -> Option<usize> {
    match read_and_write(connection, state, handler, memory).await {
        ServiceEnd::Move(shard) => return Some(shard),
        ServiceEnd::Close(Some(reason)) => {
            handler.on_connection_rejected();
            close_log.warn(connection.peer, &reason);
        }
        ServiceEnd::Close(None) => {}
    }
    let _ = connection.transport.shutdown().await;
    None
}

/// Runs the reader and the writer.
async fn read_and_write<H: RequestHandler>(
    connection: &Connection,
    state: &H::ConnectionState,
    handler: &Rc<H>,
    memory: &RequestMemory,
) -> ServiceEnd {
    let handler_memory = Rc::new(ConnectionMemory::new(handler.resources()));
    let mut writer = pin!(write_responses(connection, &**handler, &handler_memory));
    // When either half ends, the other is stopped too. Otherwise a peer could keep a connection that the handler
    // closed.
    let end = {
        let mut reader = pin!(read_requests(connection, state, handler, memory, &handler_memory));
        let mut renewal = pin!(connection.run_renewal_loop());
        let mut idle = pin!(connection.wait_until_idle());
        poll_fn(|cx| {
            // The reader must be polled first, because it does not wake the writer.
            let read = reader.as_mut().poll(cx);
            if connection.is_starting.get() {
                connection.attribute_stall();
            }
            if let Poll::Ready(end) = read {
                return Poll::Ready(Either::Left(end));
            }
            let has_requests = !connection.in_flight.borrow().is_empty();
            let written = writer.as_mut().poll(cx);
            if has_requests {
                connection.attribute_stall();
            }
            if let Poll::Ready(reason) = written {
                return Poll::Ready(Either::Right(reason));
            }
            let _ = renewal.as_mut().poll(cx);
            idle.as_mut().poll(cx).map(|()| Either::Left(Err(CloseReason::Disconnected)))
        })
        .await
    };
    let end = match end {
        Either::Left(Ok(shard)) => ServiceEnd::Move(shard),
        // The peer is gone, so pending responses are discarded.
        Either::Left(Err(CloseReason::Disconnected)) => ServiceEnd::Close(None),
        Either::Left(Err(CloseReason::Rejected(reason))) => {
            connection.is_draining.set(true);
            ServiceEnd::Close(Some(timeout(DRAIN_TIMEOUT, writer).await.ok().flatten().unwrap_or(reason)))
        }
        Either::Right(reason) => ServiceEnd::Close(reason),
    };
    handler_memory.close();
    end
}

/// Reads and starts requests. Returns a shard once the connection is ready to move there.
async fn read_requests<H: RequestHandler>(
    connection: &Connection,
    state: &H::ConnectionState,
    handler: &Rc<H>,
    memory: &RequestMemory,
    handler_memory: &Rc<ConnectionMemory>,
) -> Result<usize, CloseReason> {
    let mut frames = FrameReader::new(connection, memory);
    let mut parser = RequestParser::new(connection, handler_memory.clone());
    loop {
        let bytes = frames.next_frame_bytes().await?;
        let place = |placement| connection.load.borrow_mut().maybe_place(placement, || handler.is_movable(state));
        if let Some(shard) = handler.placement().and_then(place) {
            parser.announce_next_request();
            connection.wait_for_responses().await;
            if let Some(unmuted) = handler.wait_if_muted(state) {
                unmuted.await;
            }
            if handler.is_movable(state) {
                frames.suspend();
                return Ok(shard);
            }
        }
        if !H::IS_CONCURRENT && bytes > BASE_BUFFER_BYTES {
            let api_key = frames.next_api_key().await?;
            let is_produce = api_key == ApiKey::Produce.key();
            let has_records = is_produce || [ApiKey::Relay, ApiKey::MirrorAppend].map(ApiKey::key).contains(&api_key);
            if !has_records && let Err(error) = handler_memory.check_request_size(bytes) {
                return Err(CloseReason::Rejected(format!("request of {bytes} bytes with API key {api_key}: {error}")));
            }
            if !is_produce || handler_memory.has_barrier() {
                parser.announce_next_request();
                connection.wait_for_responses().await;
            }
        }
        connection.wait_for_capacity(bytes, handler.in_flight_limit(state)).await;
        let mut unmuted_at = Instant::START;
        if let Some(unmuted) = handler.wait_if_muted(state) {
            unmuted.await;
            unmuted_at = now();
        }
        let (frame, received_at) = frames.read_frame(bytes).await?;
        let arrived_at = received_at.max(unmuted_at);
        let request = parser.parse(frame)?;
        if let Some(session) = &connection.session {
            match session.admit(request.api_key) {
                Admission::Serve => {}
                Admission::Reauthenticate => {
                    // Boxing keeps this future out of the state of every other connection.
                    Box::pin(reauthenticate(connection, session, &**handler, &mut frames, request.frame)).await?;
                    handler_memory.complete(parser.parsed);
                    continue;
                }
                Admission::Close(reason) => return Err(CloseReason::Rejected(reason)),
            }
        }
        let label = RequestLabel::of(&request);
        connection.active_request.replace(Some(label.clone()));
        let stats = request.stats.clone();
        let in_flight = InFlightRequest { label, position: parser.parsed, bytes, arrived_at, stats };
        connection.is_starting.set(true);
        let response = handler.start(request, state).await;
        connection.is_starting.set(false);
        let pending = PendingResponse { request: in_flight, queued_guard: handler.track_queued_response(), response };
        connection.in_flight.borrow_mut().push_back(pending);
        connection.in_flight_bytes.set(connection.in_flight_bytes.get() + bytes);
        if should_yield() {
            connection.attribute_stall();
            yield_now().await;
        }
    }
}

/// Runs the re-authentication that starts with the frame `handshake`. It waits for the earlier responses first, because
/// it sends its own without the writer.
async fn reauthenticate(
    connection: &Connection,
    session: &Session,
    handler: &impl RequestHandler,
    frames: &mut FrameReader<'_>,
    handshake: Bytes,
) -> Result<(), CloseReason> {
    session.listener().check_frame_size(handshake.len())?;
    connection.wait_for_responses().await;
    let mut handshake = Some(handshake);
    let next_frame = async || -> Result<Bytes, CloseReason> {
        if let Some(frame) = handshake.take() {
            return Ok(frame);
        }
        let bytes = frames.next_frame_bytes().await?;
        session.listener().check_frame_size(bytes - LENGTH_BYTES)?;
        Ok(frames.read_frame(bytes).await?.0)
    };
    session.reauthenticate(connection, handler, next_frame).await
}

/// Turns the frames of one connection into requests.
struct RequestParser<'a> {
    connection: &'a Connection,
    memory: Rc<ConnectionMemory>,
    arrivals: Rc<Arrivals>,
    parsed: u64,
    /// The client ID of the previous request, which the next one almost always repeats.
    client_id: Option<Rc<str>>,
}

impl<'a> RequestParser<'a> {
    fn new(connection: &'a Connection, memory: Rc<ConnectionMemory>) -> Self {
        Self { connection, memory, arrivals: Rc::default(), parsed: 0, client_id: None }
    }

    fn announce_next_request(&self) {
        self.arrivals.count.set(self.parsed + 1);
        self.arrivals.changed.notify();
    }

    fn parse(&mut self, frame: Bytes) -> Result<Request, CloseReason> {
        self.announce_next_request();
        self.parsed += 1;
        let mut reader = Reader::new(&frame);
        let header = RequestHeader::decode(&mut reader)
            .map_err(|error| CloseReason::Rejected(format!("invalid request header: {error}")))?;
        if self.client_id.as_deref() != header.client_id.as_deref() {
            self.client_id = header.client_id.as_deref().map(Rc::from);
        }
        Ok(Request {
            api_key: header.api_key,
            api_version: header.api_version,
            correlation_id: header.correlation_id,
            client_id: self.client_id.clone(),
            body_start: reader.position(),
            peer: self.connection.peer,
            principal: self.connection.principal.clone(),
            listener: self.connection.listener.clone(),
            connection_id: self.connection.id,
            client_software: self.connection.client_software.clone(),
            next_request_arrived: NextRequestSignal { arrivals: self.arrivals.clone(), position: self.parsed },
            stats: self.connection.spare_stats.borrow_mut().pop().unwrap_or_default(),
            memory: self.memory.open(self.parsed, header.api_key),
            frame,
        })
    }
}
