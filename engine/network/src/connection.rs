//! Serves one connection: reads requests and writes their responses in request order.
//!
//! The [`RequestHandler`] *starts* each request before the next one is read. Work that must happen in request order,
//! such as passing produced batches to their shards, happens in that step. A separate writer task then awaits the
//! response, so a later produce request can proceed while an earlier one waits for replication.
//!
//! A malformed frame closes only its own connection.

mod frames;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::queue::Queue;
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Elapsed, Instant, Signal, Stream, TaskPriority, now, sleep_until, spawn, timeout, yield_to_io};
use sakia_metrics::GaugeGuard;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::Reader;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader};

use crate::close_log::CloseLog;
use crate::remote_read_throttle::RemoteReadThrottle;
use frames::FrameReader;
pub(crate) use frames::reserve_for_read;

/// A client that accepts no chunk of a response for this long is disconnected if other requests are waiting for the
/// memory that the response holds. Otherwise the limit is `connections.max.idle.ms`, as in Kafka, because a consumer
/// may be busy processing earlier records.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The chunk size for responses read from tiered storage. The shard does nothing else while the kernel copies a chunk,
/// so this bounds the delay that such responses add to produce and replication traffic.
const REMOTE_SEND_CHUNK_BYTES: usize = 64 << 10;

/// The number of bytes of a consumer's fetch response that are passed to the socket at once.
const SEND_CHUNK_BYTES: usize = 256 << 10;

/// How long earlier requests have to complete after the peer has sent an invalid one. The connection is then closed
/// without their responses, so that a delayed fetch cannot keep it open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum total size of a connection's in-flight requests. At the limit, reading pauses. A larger request is
/// processed on its own.
const REQUESTS_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// The maximum number of in-flight requests per connection. At the limit, reading pauses, which applies TCP
/// backpressure.
const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// A boxed future that stays on the current shard.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// A request whose header has been decoded.
pub struct Request {
    /// The request type.
    pub api_key: ApiKey,
    /// The request version, which has not been checked against the supported versions.
    pub api_version: i16,
    /// The ID that the response must echo.
    pub correlation_id: i32,
    /// The client ID from the request header.
    pub client_id: Option<String>,
    /// The header and body, without the length prefix.
    pub frame: Bytes,
    /// The position of the body in `frame`.
    pub body_start: usize,
    /// The client's address.
    pub peer: SocketAddr,
    /// The ID of the connection. A later connection to the same process always has a greater ID.
    pub connection_id: u64,
    /// Raised when the next request arrives on the same connection.
    pub next_request_arrived: Signal,
    /// The statistics that the handler collects while it processes the request.
    pub stats: Rc<RequestStats>,
}

impl Request {
    /// Returns the request body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.frame.slice(self.body_start..)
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

/// Statistics that are collected while a request is processed and reported in [`CompletedRequest`].
#[derive(Default)]
pub struct RequestStats {
    remote_time: Cell<Duration>,
    errors: RefCell<BTreeMap<ErrorCode, u64>>,
    is_from_follower: Cell<bool>,
}

impl RequestStats {
    /// Marks the request as coming from a follower.
    pub fn mark_from_follower(&self) {
        self.is_from_follower.set(true);
    }

    /// Counts an error code in the response. `NONE` is ignored.
    pub fn record_error(&self, code: i16) {
        if code != ErrorCode::None.code() {
            *self.errors.borrow_mut().entry(ErrorCode::from_wire(code)).or_default() += 1;
        }
    }
}

/// The outcome of a request.
pub enum Response {
    /// A complete frame, including its length prefix, as a list of buffers.
    Frame(Vec<Bytes>),
    /// A complete frame that holds a memory permit until it has been sent. It is sent in chunks.
    BudgetedFrame(Vec<Bytes>, Permit, SendPriority),
    /// No response is sent, as for a produce request with `acks=0`.
    NoResponse,
    /// The connection is closed, and the reason is logged.
    Close(String),
}

/// The priority at which a fetch response is sent.
pub enum SendPriority {
    /// The records come from the local log, and latency matters.
    Normal,
    /// The records come from tiered storage, and only throughput matters. They are sent in small chunks, and the
    /// shard's other work runs between chunks.
    Throttled(Rc<RemoteReadThrottle>),
}

impl Response {
    /// Returns the number of bytes to send.
    fn length(&self) -> usize {
        match self {
            Self::Frame(buffers) | Self::BudgetedFrame(buffers, ..) => buffers.iter().map(Bytes::len).sum(),
            Self::NoResponse | Self::Close(_) => 0,
        }
    }
}

/// Handles the requests of a listener.
pub trait RequestHandler: 'static {
    /// State that the handler keeps between the requests of one connection.
    type ConnectionState: Default;

    /// Starts a request. The outer future does the work that must happen in request order, and the inner future
    /// produces the response.
    fn start(self: Rc<Self>, request: Request, state: &Self::ConnectionState) -> LocalFuture<LocalFuture<Response>>;

    /// Called after a response has been sent, to record metrics.
    fn on_request_completed(&self, _request: &CompletedRequest) {}

    /// Returns a guard that the connection holds while a request is queued behind earlier responses.
    fn track_queued_response(&self) -> Option<GaugeGuard> {
        None
    }

    /// Called when a connection is closed because of the peer's behavior, to record metrics.
    fn on_connection_rejected(&self) {}
}

/// The measurements of a request whose response has been sent.
pub struct CompletedRequest {
    /// The request type.
    pub api_key: ApiKey,
    /// Whether the request came from a follower.
    pub is_from_follower: bool,
    /// The time from the arrival of the request until the response was sent.
    pub total_time: Duration,
    /// The processing time. It excludes the wait for earlier requests on the connection, the remote time and the send
    /// time.
    pub local_time: Duration,
    /// The time spent in [`Request::wait_for`].
    pub remote_time: Duration,
    /// The time spent sending the response.
    pub send_time: Duration,
    /// The number of occurrences of each error code in the response.
    pub errors: BTreeMap<ErrorCode, u64>,
    /// The size of the request frame.
    pub received_bytes: u64,
    /// The size of the response frame.
    pub sent_bytes: u64,
}

/// A request that has been started and whose response has not been sent.
struct InFlightRequest {
    api_key: ApiKey,
    bytes: usize,
    arrived: Instant,
    stats: Rc<RequestStats>,
    queued_guard: Option<GaugeGuard>,
    /// The request's share of the connection's in-flight byte limit.
    permit: Permit,
    response: LocalFuture<Response>,
}

/// The state that a connection's reader and writer share.
struct ResponseQueue {
    /// The in-flight requests, in request order.
    in_flight: Queue<InFlightRequest>,
    /// When the peer last accepted a response or a chunk of one.
    last_sent_at: Cell<Instant>,
}

/// The limits of one connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The maximum size of a request frame.
    pub max_request_bytes: usize,
    /// How long the connection may be idle before it is closed.
    pub idle_timeout: Duration,
}

/// The reason that reading from a connection stopped.
enum ReadEnd {
    /// The connection was closed, failed or timed out. This is not logged.
    Disconnected,
    /// The peer sent invalid data.
    InvalidRequest(String),
}

/// Serves a connection until the peer disconnects, sends an invalid request or stops reading responses, or until the
/// handler returns [`Response::Close`].
pub(crate) async fn serve(
    stream: Stream,
    connection_id: u64,
    handler: Rc<impl RequestHandler>,
    limits: ConnectionLimits,
    close_log: Rc<CloseLog>,
) {
    let peer = stream.peer();
    let responses =
        Rc::new(ResponseQueue { in_flight: Queue::new(REQUESTS_IN_FLIGHT_MAX), last_sent_at: Cell::new(now()) });
    let mut writer =
        spawn(TaskPriority::Foreground, write_responses(stream.clone(), responses.clone(), handler.clone(), limits));
    let reader = read_requests(&stream, peer, connection_id, &handler, limits, &responses);
    // When either half ends, the other is stopped too. Otherwise a peer could keep a connection that the handler
    // closed.
    let close_reason = match either(reader, &mut writer).await {
        // The peer is gone, so pending responses are discarded.
        Either::Left(ReadEnd::Disconnected) => None,
        Either::Left(ReadEnd::InvalidRequest(reason)) => {
            responses.in_flight.close();
            let earlier = timeout(DRAIN_TIMEOUT, &mut writer).await;
            Some(earlier.ok().flatten().unwrap_or(reason))
        }
        Either::Right(reason) => reason,
    };
    drop(writer);
    if let Some(reason) = close_reason {
        handler.on_connection_rejected();
        close_log.warn(peer, &reason);
    }
    let _ = stream.shutdown().await;
}

async fn read_requests<H: RequestHandler>(
    stream: &Stream,
    peer: SocketAddr,
    connection_id: u64,
    handler: &Rc<H>,
    limits: ConnectionLimits,
    responses: &Rc<ResponseQueue>,
) -> ReadEnd {
    let mut frames = FrameReader::new(stream, responses);
    let mut next_request_arrived = Signal::new();
    let state = H::ConnectionState::default();
    let capacity = Semaphore::new(REQUESTS_IN_FLIGHT_BYTES_MAX);
    loop {
        let frame = match frames.next(limits).await {
            Ok(frame) => frame,
            Err(ended) => return ended,
        };
        next_request_arrived.raise();
        next_request_arrived = Signal::new();
        let arrived = now();
        let request = match parse_request(frame, peer, connection_id, next_request_arrived.clone()) {
            Ok(request) => request,
            Err(end) => return end,
        };
        let (key, bytes, stats) = (request.api_key, LENGTH_BYTES + request.frame.len(), request.stats.clone());
        let Ok(permit) = timeout(limits.idle_timeout, capacity.acquire(bytes, bytes)).await else {
            return ReadEnd::Disconnected;
        };
        let response = handler.clone().start(request, &state).await;
        let started = InFlightRequest {
            api_key: key,
            bytes,
            arrived,
            stats,
            queued_guard: handler.track_queued_response(),
            permit,
            response,
        };
        // A full queue means that the peer is not reading its responses, so the idle timeout applies here too.
        match timeout(limits.idle_timeout, responses.in_flight.push(started)).await {
            Ok(Ok(())) => {}
            _ => return ReadEnd::Disconnected,
        }
    }
}

fn parse_request(
    frame: Bytes,
    peer: SocketAddr,
    connection_id: u64,
    next_request_arrived: Signal,
) -> Result<Request, ReadEnd> {
    let mut reader = Reader::new(&frame);
    let header = RequestHeader::decode(&mut reader)
        .map_err(|error| ReadEnd::InvalidRequest(format!("invalid request header: {error}")))?;
    Ok(Request {
        api_key: header.api_key,
        api_version: header.api_version,
        correlation_id: header.correlation_id,
        client_id: header.client_id.map(Cow::into_owned),
        body_start: reader.position(),
        peer,
        connection_id,
        next_request_arrived,
        stats: Rc::default(),
        frame,
    })
}

/// Sends responses in request order. Returns the reason if the connection must be closed with a log message.
async fn write_responses(
    stream: Stream,
    responses: Rc<ResponseQueue>,
    handler: Rc<impl RequestHandler>,
    ConnectionLimits { idle_timeout, .. }: ConnectionLimits,
) -> Option<String> {
    let mut free_since = now();
    while let Some(InFlightRequest { api_key: request, bytes, arrived, stats, queued_guard, permit, response }) =
        responses.in_flight.pop().await
    {
        drop(queued_guard);
        let response = response.await;
        drop(permit);
        let (ready, length) = (now(), response.length());
        match response {
            Response::Frame(buffers) => {
                if stream.send_all(buffers).await.is_err() {
                    return None;
                }
                responses.last_sent_at.set(now());
            }
            Response::BudgetedFrame(buffers, permit, priority) => {
                match send_in_chunks(&stream, (buffers, priority), &permit, idle_timeout, &responses).await {
                    SendOutcome::Complete => {}
                    SendOutcome::Failed => return None,
                    SendOutcome::Stalled(stalled) => {
                        return Some(format!("the client did not read its response for {} s", stalled.as_secs()));
                    }
                }
            }
            Response::NoResponse => {}
            Response::Close(reason) => return Some(reason),
        }
        let (sent, remote) = (now(), stats.remote_time.get());
        handler.on_request_completed(&CompletedRequest {
            api_key: request,
            is_from_follower: stats.is_from_follower.get(),
            total_time: sent - arrived,
            local_time: (ready - arrived.max(free_since)).saturating_sub(remote),
            remote_time: remote,
            send_time: sent - ready,
            errors: stats.errors.take(),
            received_bytes: u64::try_from(bytes).expect("usize fits in u64"),
            sent_bytes: u64::try_from(length).expect("usize fits in u64"),
        });
        free_since = sent;
    }
    None
}

/// The outcome of sending a response.
enum SendOutcome {
    Complete,
    Failed,
    /// The client accepted no data for this long.
    Stalled(Duration),
}

/// Sends a response that holds a memory permit, one chunk at a time.
///
/// The send is abandoned if the client accepts no chunk for the idle timeout, or for `SEND_STALL_TIMEOUT` while other
/// requests wait for the memory. The stream is then in the middle of a frame, so the caller must close it.
async fn send_in_chunks(
    stream: &Stream,
    (buffers, priority): (Vec<Bytes>, SendPriority),
    permit: &Permit,
    idle_timeout: Duration,
    responses: &ResponseQueue,
) -> SendOutcome {
    let chunk_bytes =
        if matches!(priority, SendPriority::Throttled(_)) { REMOTE_SEND_CHUNK_BYTES } else { SEND_CHUNK_BYTES };
    for chunk in chunks(buffers, chunk_bytes) {
        if let SendPriority::Throttled(others) = &priority {
            yield_to_io().await;
            while let Some(until) = others.paused_until(now()) {
                sleep_until(until).await;
                yield_to_io().await;
            }
        }
        let mut sending = pin!(stream.send_all(chunk));
        let started_at = now();
        let sent = loop {
            match timeout(SEND_STALL_TIMEOUT.min(idle_timeout), sending.as_mut()).await {
                Ok(sent) => break sent,
                Err(Elapsed) => {
                    let stalled = now() - started_at;
                    if permit.has_waiters() || stalled >= idle_timeout {
                        return SendOutcome::Stalled(stalled);
                    }
                }
            }
        };
        if sent.is_err() {
            return SendOutcome::Failed;
        }
        responses.last_sent_at.set(now());
    }
    SendOutcome::Complete
}

/// Splits and merges buffers into chunks of at most `chunk_bytes`, without copying.
fn chunks(buffers: Vec<Bytes>, chunk_bytes: usize) -> impl Iterator<Item = Vec<Bytes>> {
    let mut buffers = buffers.into_iter();
    let mut remainder = Bytes::new();
    std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        let mut capacity = chunk_bytes;
        while capacity > 0 {
            if remainder.is_empty() {
                let Some(buffer) = buffers.next() else { break };
                remainder = buffer;
            }
            let part = remainder.split_to(remainder.len().min(capacity));
            capacity -= part.len();
            chunk.push(part);
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use sakia_io::Listener;
    use sakia_io::sim::World;
    use sakia_protocol::header::encode_request;

    use super::*;

    /// A handler that responds to every request with this many bytes.
    struct LargeResponseHandler(usize);

    impl RequestHandler for LargeResponseHandler {
        type ConnectionState = ();

        fn start(self: Rc<Self>, _request: Request, (): &()) -> LocalFuture<LocalFuture<Response>> {
            let response = Response::BudgetedFrame(
                vec![Bytes::from(vec![7; self.0])],
                Semaphore::new(self.0).empty_permit(),
                SendPriority::Normal,
            );
            let response: LocalFuture<Response> = Box::pin(std::future::ready(response));
            Box::pin(std::future::ready(response))
        }
    }

    #[test]
    fn client_that_reads_a_large_response_slowly_is_not_idle() {
        const LENGTH: usize = 8 << 20;
        let world = World::new(1);
        let (broker, consumer) = (world.machine("broker"), world.machine("consumer"));
        let serving = world.spawn_client(&broker, serve_one(LargeResponseHandler(LENGTH), Duration::from_secs(2)));
        world.run_for(Duration::from_millis(10));
        let client = async {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            let header =
                RequestHeader { api_key: ApiKey::Metadata, api_version: 0, correlation_id: 7, client_id: None };
            stream.send(encode_request(&header, &5_i32).unwrap()).await.unwrap();
            let mut received = 0;
            while received < LENGTH {
                sakia_io::sleep(Duration::from_millis(250)).await;
                match stream.recv(BytesMut::with_capacity(SEND_CHUNK_BYTES)).await.0 {
                    Ok(0) | Err(_) => break,
                    Ok(count) => received += count,
                }
            }
            // The client now sends nothing, so the idle timeout closes the connection.
            let end = stream.recv(BytesMut::with_capacity(1)).await.0;
            (received, end.ok())
        };
        let result = world.block_on(&consumer, Duration::from_secs(60), client).unwrap();
        assert_eq!(result, (LENGTH, Some(0)));
        drop(serving);
    }

    /// A handler that takes 100 s per request and counts the requests that were started.
    struct SlowHandler(Rc<Cell<usize>>);

    impl RequestHandler for SlowHandler {
        type ConnectionState = ();

        fn start(self: Rc<Self>, _request: Request, (): &()) -> LocalFuture<LocalFuture<Response>> {
            self.0.set(self.0.get() + 1);
            let response: LocalFuture<Response> = Box::pin(async {
                sakia_io::sleep(Duration::from_secs(100)).await;
                Response::NoResponse
            });
            Box::pin(std::future::ready(response))
        }
    }

    /// Accepts and serves a single connection.
    async fn serve_one(handler: impl RequestHandler, idle_timeout: Duration) {
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let limits = ConnectionLimits { max_request_bytes: 100 << 20, idle_timeout };
        serve(stream, 1, Rc::new(handler), limits, Rc::default()).await;
    }

    #[test]
    fn large_requests_start_only_as_earlier_ones_complete() {
        let world = World::new(1);
        let (broker, producer) = (world.machine("broker"), world.machine("producer"));
        let started = Rc::new(Cell::new(0));
        let _serving = world.spawn_client(&broker, serve_one(SlowHandler(started.clone()), Duration::from_mins(10)));
        world.run_for(Duration::from_millis(10));
        let _sending = world.spawn_client(&producer, async {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            // All zeros is a valid Produce request header. The last request exceeds the in-flight byte limit on its
            // own.
            for len in [2, 2, 2, 6].map(|fifths| REQUESTS_IN_FLIGHT_BYTES_MAX / 5 * fifths) {
                let frame = [&u32::try_from(len).unwrap().to_be_bytes()[..], &vec![0; len]].concat();
                stream.send(frame.into()).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        let counts = [50, 100, 100, 100].map(|seconds| {
            world.run_for(Duration::from_secs(seconds));
            started.get()
        });
        assert_eq!(counts, [2, 3, 3, 4]);
    }

    #[test]
    fn chunks_preserve_the_bytes_and_respect_the_size_limit() {
        let large: Vec<u8> = (0..3 * SEND_CHUNK_BYTES + 5).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let buffers = vec![Bytes::from_static(b"head"), Bytes::new(), Bytes::from(large), Bytes::from_static(b"tail")];
        let expected = buffers.concat();
        let chunks: Vec<Vec<u8>> = chunks(buffers, SEND_CHUNK_BYTES).map(|chunk| chunk.concat()).collect();
        assert!(chunks.iter().all(|chunk| (1..=SEND_CHUNK_BYTES).contains(&chunk.len())));
        assert_eq!(chunks.len(), 4);
        assert_eq!(chunks.concat(), expected);
    }
}
