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
use sakia_io::sync::semaphore::{Held, Room};
use sakia_io::{Class, Elapsed, Moment, Signal, Stream, give_way, now, sleep_until, spawn, timeout};
use sakia_metrics::Waits;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::Reader;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader};

use crate::close_log::CloseLog;
use crate::remote_read_throttle::RightOfWay;
use frames::Frames;
pub(crate) use frames::make_room;

/// A client that accepts no chunk of a response for this long is disconnected if other requests are waiting for the
/// memory that the response holds. Otherwise the limit is `connections.max.idle.ms`, as in Kafka, because a consumer
/// may be busy processing earlier records.
const SEND_STALL_MAX: Duration = Duration::from_secs(30);

/// The chunk size for responses read from tiered storage. The shard does nothing else while the kernel copies a chunk,
/// so this bounds the delay that such responses add to produce and replication traffic.
const COLD_SEND_STEP_BYTES: usize = 64 << 10;

/// The number of bytes of a consumer's fetch response that are passed to the socket at once.
const SEND_STEP_BYTES: usize = 256 << 10;

/// How long earlier requests have to complete after the peer has sent an invalid one. The connection is then closed
/// without their responses, so that a delayed fetch cannot keep it open.
const LAST_ANSWERS_WAIT: Duration = Duration::from_millis(500);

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
    pub session: u64,
    /// Raised when the next request arrives on the same connection.
    pub successor: Signal,
    /// The statistics that the handler collects while it processes the request.
    pub notes: Rc<Notes>,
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
        let begun = now();
        let output = others.await;
        self.notes.waited.set(self.notes.waited.get() + (now() - begun));
        output
    }
}

/// Statistics that are collected while a request is processed and reported in [`CompletedRequest`].
#[derive(Default)]
pub struct Notes {
    waited: Cell<Duration>,
    errors: RefCell<BTreeMap<ErrorCode, u64>>,
    is_of_replica: Cell<bool>,
}

impl Notes {
    /// Marks the request as coming from a follower.
    pub fn replica(&self) {
        self.is_of_replica.set(true);
    }

    /// Counts an error code in the response. `NONE` is ignored.
    pub fn error(&self, code: i16) {
        if code != ErrorCode::None.code() {
            *self.errors.borrow_mut().entry(ErrorCode::from_wire(code)).or_default() += 1;
        }
    }
}

/// The outcome of a request.
pub enum Response {
    /// A complete frame, including its length prefix, as a list of buffers.
    Pieces(Vec<Bytes>),
    /// A complete frame that holds a memory permit until it has been sent. It is sent in chunks.
    Roomy(Vec<Bytes>, Held, Heat),
    /// No response is sent, as for a produce request with `acks=0`.
    Silent,
    /// The connection is closed, and the reason is logged.
    Close(String),
}

/// The priority at which a fetch response is sent.
pub enum Heat {
    /// The records come from the local log, and latency matters.
    Hot,
    /// The records come from tiered storage, and only throughput matters. They are sent in small chunks, and the
    /// shard's other work runs between chunks.
    Cold(Rc<RightOfWay>),
}

impl Response {
    /// Returns the number of bytes to send.
    fn length(&self) -> usize {
        match self {
            Self::Pieces(pieces) | Self::Roomy(pieces, ..) => pieces.iter().map(Bytes::len).sum(),
            Self::Silent | Self::Close(_) => 0,
        }
    }
}

/// Handles the requests of a listener.
pub trait Dispatch: 'static {
    /// State that the handler keeps between the requests of one connection.
    type ConnectionState: Default;

    /// Starts a request. The outer future does the work that must happen in request order, and the inner future
    /// produces the response.
    fn start(self: Rc<Self>, request: Request, state: &Self::ConnectionState) -> LocalFuture<LocalFuture<Response>>;

    /// Called after a response has been sent, to record metrics.
    fn answered(&self, _answered: &Answered) {}

    /// Returns a guard that the connection holds while a request is queued behind earlier responses.
    fn in_line(&self) -> Option<Waits> {
        None
    }

    /// Called when a connection is closed because of the peer's behavior, to record metrics.
    fn refused(&self) {}
}

/// The measurements of a request whose response has been sent.
pub struct Answered {
    /// The request type.
    pub request: ApiKey,
    /// Whether the request came from a follower.
    pub is_of_replica: bool,
    /// The time from the arrival of the request until the response was sent.
    pub took: Duration,
    /// The processing time. It excludes the wait for earlier requests on the connection, the remote time and the send
    /// time.
    pub local: Duration,
    /// The time spent in [`Request::wait_for`].
    pub remote: Duration,
    /// The time spent sending the response.
    pub sending: Duration,
    /// The number of occurrences of each error code in the response.
    pub errors: BTreeMap<ErrorCode, u64>,
    /// The size of the request frame.
    pub received_bytes: u64,
    /// The size of the response frame.
    pub sent_bytes: u64,
}

/// A request that has been started and whose response has not been sent.
struct Started {
    request: ApiKey,
    bytes: usize,
    arrived: Moment,
    notes: Rc<Notes>,
    in_line: Option<Waits>,
    /// The request's share of the connection's in-flight byte limit.
    held: Held,
    answer: LocalFuture<Response>,
}

/// The state that a connection's reader and writer share.
struct Answers {
    /// The in-flight requests, in request order.
    started: Queue<Started>,
    /// When the peer last accepted a response or a chunk of one.
    taken: Cell<Moment>,
}

/// The limits of one connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The maximum size of a request frame.
    pub request_bytes_max: usize,
    /// How long the connection may be idle before it is closed.
    pub idle_max: Duration,
}

/// The reason that reading from a connection stopped.
enum Ended {
    /// The connection was closed, failed or timed out. This is not logged.
    Gone,
    /// The peer sent invalid data.
    Bad(String),
}

/// Serves a connection until the peer disconnects, sends an invalid request or stops reading responses, or until the
/// handler returns [`Response::Close`].
pub(crate) async fn serve(
    stream: Stream,
    session: u64,
    dispatch: Rc<impl Dispatch>,
    limits: ConnectionLimits,
    lines: Rc<CloseLog>,
) {
    let peer = stream.peer();
    let answers = Rc::new(Answers { started: Queue::new(REQUESTS_IN_FLIGHT_MAX), taken: Cell::new(now()) });
    let mut writer = spawn(Class::Foreground, write_answers(stream.clone(), answers.clone(), dispatch.clone(), limits));
    let reader = read_requests(&stream, peer, session, &dispatch, limits, &answers);
    // When either half ends, the other is stopped too. Otherwise a peer could keep a connection that the handler
    // closed.
    let refused = match either(reader, &mut writer).await {
        // The peer is gone, so pending responses are discarded.
        Either::Left(Ended::Gone) => None,
        Either::Left(Ended::Bad(reason)) => {
            answers.started.close();
            let earlier = timeout(LAST_ANSWERS_WAIT, &mut writer).await;
            Some(earlier.ok().flatten().unwrap_or(reason))
        }
        Either::Right(reason) => reason,
    };
    drop(writer);
    if let Some(reason) = refused {
        dispatch.refused();
        lines.warn(peer, &reason);
    }
    let _ = stream.shutdown().await;
}

async fn read_requests<H: Dispatch>(
    stream: &Stream,
    peer: SocketAddr,
    session: u64,
    dispatch: &Rc<H>,
    limits: ConnectionLimits,
    answers: &Rc<Answers>,
) -> Ended {
    let mut frames = Frames::new(stream, answers);
    let mut successor = Signal::new();
    let state = H::ConnectionState::default();
    let room = Room::new(REQUESTS_IN_FLIGHT_BYTES_MAX);
    loop {
        let frame = match frames.next(limits).await {
            Ok(frame) => frame,
            Err(ended) => return ended,
        };
        successor.raise();
        successor = Signal::new();
        let arrived = now();
        let request = match parse(frame, peer, session, successor.clone()) {
            Ok(request) => request,
            Err(end) => return end,
        };
        let (key, bytes, notes) = (request.api_key, LENGTH_BYTES + request.frame.len(), request.notes.clone());
        let Ok(held) = timeout(limits.idle_max, room.take(bytes, bytes)).await else { return Ended::Gone };
        let answer = dispatch.clone().start(request, &state).await;
        let started = Started { request: key, bytes, arrived, notes, in_line: dispatch.in_line(), held, answer };
        // A full queue means that the peer is not reading its responses, so the idle timeout applies here too.
        match timeout(limits.idle_max, answers.started.push(started)).await {
            Ok(Ok(())) => {}
            _ => return Ended::Gone,
        }
    }
}

fn parse(frame: Bytes, peer: SocketAddr, session: u64, successor: Signal) -> Result<Request, Ended> {
    let mut reader = Reader::new(&frame);
    let header =
        RequestHeader::decode(&mut reader).map_err(|error| Ended::Bad(format!("invalid request header: {error}")))?;
    Ok(Request {
        api_key: header.api_key,
        api_version: header.api_version,
        correlation_id: header.correlation_id,
        client_id: header.client_id.map(Cow::into_owned),
        body_start: reader.position(),
        peer,
        session,
        successor,
        notes: Rc::default(),
        frame,
    })
}

/// Sends responses in request order. Returns the reason if the connection must be closed with a log message.
async fn write_answers(
    stream: Stream,
    answers: Rc<Answers>,
    dispatch: Rc<impl Dispatch>,
    ConnectionLimits { idle_max, .. }: ConnectionLimits,
) -> Option<String> {
    let mut free_since = now();
    while let Some(Started { request, bytes, arrived, notes, in_line, held, answer }) = answers.started.pop().await {
        drop(in_line);
        let answer = answer.await;
        drop(held);
        let (ready, length) = (now(), answer.length());
        match answer {
            Response::Pieces(pieces) => {
                if stream.send_all(pieces).await.is_err() {
                    return None;
                }
                answers.taken.set(now());
            }
            Response::Roomy(pieces, held, heat) => {
                match send_in_steps(&stream, (pieces, heat), &held, idle_max, &answers).await {
                    Sent::Whole => {}
                    Sent::Failed => return None,
                    Sent::Stalled(stalled) => {
                        return Some(format!("the client did not read its response for {} s", stalled.as_secs()));
                    }
                }
            }
            Response::Silent => {}
            Response::Close(reason) => return Some(reason),
        }
        let (sent, remote) = (now(), notes.waited.get());
        dispatch.answered(&Answered {
            request,
            is_of_replica: notes.is_of_replica.get(),
            took: sent - arrived,
            local: (ready - arrived.max(free_since)).saturating_sub(remote),
            remote,
            sending: sent - ready,
            errors: notes.errors.take(),
            received_bytes: u64::try_from(bytes).expect("usize fits in u64"),
            sent_bytes: u64::try_from(length).expect("usize fits in u64"),
        });
        free_since = sent;
    }
    None
}

/// The outcome of sending a response.
enum Sent {
    Whole,
    Failed,
    /// The client accepted no data for this long.
    Stalled(Duration),
}

/// Sends a response that holds a memory permit, one chunk at a time.
///
/// The send is abandoned if the client accepts no chunk for the idle timeout, or for `SEND_STALL_TIMEOUT` while other
/// requests wait for the memory. The stream is then in the middle of a frame, so the caller must close it.
async fn send_in_steps(
    stream: &Stream,
    (pieces, heat): (Vec<Bytes>, Heat),
    held: &Held,
    idle_max: Duration,
    answers: &Answers,
) -> Sent {
    let step_bytes = if matches!(heat, Heat::Cold(_)) { COLD_SEND_STEP_BYTES } else { SEND_STEP_BYTES };
    for step in steps(pieces, step_bytes) {
        if let Heat::Cold(others) = &heat {
            give_way().await;
            while let Some(until) = others.held(now()) {
                sleep_until(until).await;
                give_way().await;
            }
        }
        let mut sending = pin!(stream.send_all(step));
        let begun = now();
        let sent = loop {
            match timeout(SEND_STALL_MAX.min(idle_max), sending.as_mut()).await {
                Ok(sent) => break sent,
                Err(Elapsed) => {
                    let stalled = now() - begun;
                    if held.is_wanted() || stalled >= idle_max {
                        return Sent::Stalled(stalled);
                    }
                }
            }
        };
        if sent.is_err() {
            return Sent::Failed;
        }
        answers.taken.set(now());
    }
    Sent::Whole
}

/// Splits and merges buffers into chunks of at most `chunk_bytes`, without copying.
fn steps(pieces: Vec<Bytes>, step_bytes: usize) -> impl Iterator<Item = Vec<Bytes>> {
    let mut pieces = pieces.into_iter();
    let mut rest = Bytes::new();
    std::iter::from_fn(move || {
        let mut step = Vec::new();
        let mut room = step_bytes;
        while room > 0 {
            if rest.is_empty() {
                let Some(piece) = pieces.next() else { break };
                rest = piece;
            }
            let part = rest.split_to(rest.len().min(room));
            room -= part.len();
            step.push(part);
        }
        (!step.is_empty()).then_some(step)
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
    struct Large(usize);

    impl Dispatch for Large {
        type ConnectionState = ();

        fn start(self: Rc<Self>, _request: Request, (): &()) -> LocalFuture<LocalFuture<Response>> {
            let response = Response::Roomy(vec![Bytes::from(vec![7; self.0])], Room::new(self.0).beyond(), Heat::Hot);
            let answer: LocalFuture<Response> = Box::pin(std::future::ready(response));
            Box::pin(std::future::ready(answer))
        }
    }

    #[test]
    fn client_that_reads_a_large_response_slowly_is_not_idle() {
        const LENGTH: usize = 8 << 20;
        let world = World::new(1);
        let (broker, consumer) = (world.machine("broker"), world.machine("consumer"));
        let serving = world.spawn_client(&broker, serve_one(Large(LENGTH), Duration::from_secs(2)));
        world.run_for(Duration::from_millis(10));
        let asking = async {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            let header =
                RequestHeader { api_key: ApiKey::Metadata, api_version: 0, correlation_id: 7, client_id: None };
            stream.send(encode_request(&header, &5_i32).unwrap()).await.unwrap();
            let mut taken = 0;
            while taken < LENGTH {
                sakia_io::sleep(Duration::from_millis(250)).await;
                match stream.recv(BytesMut::with_capacity(SEND_STEP_BYTES)).await.0 {
                    Ok(0) | Err(_) => break,
                    Ok(count) => taken += count,
                }
            }
            // The client now sends nothing, so the idle timeout closes the connection.
            let end = stream.recv(BytesMut::with_capacity(1)).await.0;
            (taken, end.ok())
        };
        let found = world.block_on(&consumer, Duration::from_secs(60), asking).unwrap();
        assert_eq!(found, (LENGTH, Some(0)));
        drop(serving);
    }

    /// A handler that takes 100 s per request and counts the requests that were started.
    struct Slow(Rc<Cell<usize>>);

    impl Dispatch for Slow {
        type ConnectionState = ();

        fn start(self: Rc<Self>, _request: Request, (): &()) -> LocalFuture<LocalFuture<Response>> {
            self.0.set(self.0.get() + 1);
            let answer: LocalFuture<Response> = Box::pin(async {
                sakia_io::sleep(Duration::from_secs(100)).await;
                Response::Silent
            });
            Box::pin(std::future::ready(answer))
        }
    }

    /// Accepts and serves a single connection.
    async fn serve_one(dispatch: impl Dispatch, idle_max: Duration) {
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let limits = ConnectionLimits { request_bytes_max: 100 << 20, idle_max };
        serve(stream, 1, Rc::new(dispatch), limits, Rc::default()).await;
    }

    #[test]
    fn large_requests_start_only_as_earlier_ones_complete() {
        let world = World::new(1);
        let (broker, producer) = (world.machine("broker"), world.machine("producer"));
        let started = Rc::new(Cell::new(0));
        let _serving = world.spawn_client(&broker, serve_one(Slow(started.clone()), Duration::from_mins(10)));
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
        let large: Vec<u8> = (0..3 * SEND_STEP_BYTES + 5).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let pieces = vec![Bytes::from_static(b"head"), Bytes::new(), Bytes::from(large), Bytes::from_static(b"tail")];
        let whole = pieces.concat();
        let steps: Vec<Vec<u8>> = steps(pieces, SEND_STEP_BYTES).map(|step| step.concat()).collect();
        assert!(steps.iter().all(|step| (1..=SEND_STEP_BYTES).contains(&step.len())));
        assert_eq!(steps.len(), 4);
        assert_eq!(steps.concat(), whole);
    }
}
