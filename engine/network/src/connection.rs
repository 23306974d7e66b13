//! One connection: frames in, answers out, in order.
//!
//! Path: from the listener over `frames` to a `Dispatch` (the API of a broker or of a controller).
//!
//! A request is *started* before the next one is read: what must happen in request order (handing batches to their
//! shards) happens there. Its answer is awaited by the writing task, so a later produce request is already under way
//! while an earlier one waits for its replicas. Answers leave in the order of the requests.
//!
//! Invariant: a bad frame closes only its connection.

mod frames;
mod lines;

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

use crate::remote_read_throttle::RightOfWay;
use frames::Frames;
pub(crate) use frames::make_room;
pub(crate) use lines::LineLimit;

/// A client that does not take one such step for this long is closed when others wait for the room it holds. Without
/// others it has `connections.max.idle.ms`, as in Kafka: a consumer may be busy with what it has.
const SEND_STALL_MAX: Duration = Duration::from_secs(30);

/// The same for old records. The shard does nothing else while the kernel copies them, so new records wait this long at each of their hops.
const COLD_SEND_STEP_BYTES: usize = 64 << 10;

/// Bytes of an answer to a consumer that are handed to its socket at once.
const SEND_STEP_BYTES: usize = 256 << 10;

/// How long answers under way may take once a peer has sent something we refuse. Then the connection is closed without
/// them: a waiting fetch must not keep it.
const LAST_ANSWERS_WAIT: Duration = Duration::from_millis(500);

/// Bytes of these requests; a larger one is started alone. At it: the next one waits, and nothing behind it is read.
const REQUESTS_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// Requests of one connection that are started and not answered. At the bound reading pauses (back-pressure by TCP).
const REQUESTS_IN_FLIGHT_MAX: usize = 32;

/// A boxed future of this shard.
pub type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// One request as it came.
pub struct Request {
    /// Which request.
    pub api_key: ApiKey,
    /// In which version; not yet known to be one we serve.
    pub api_version: i16,
    /// Comes back in the answer.
    pub correlation_id: i32,
    /// Who the client says it is.
    pub client_id: Option<String>,
    /// The frame after its length: header and body.
    pub frame: Bytes,
    /// Where the body starts in `frame`.
    pub body_start: usize,
    /// The client's address.
    pub peer: SocketAddr,
    /// Number of this connection: grows with every connection of the broker.
    pub session: u64,
    /// Raised when a later request of the same connection has arrived.
    pub successor: Signal,
    /// What is learnt of it on the way to its answer.
    pub notes: Rc<Notes>,
}

impl Request {
    /// The body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.frame.slice(self.body_start..)
    }

    /// Waits for others: replicas, new records, a group. That time is told apart from work.
    pub async fn wait_for<T>(&self, others: impl Future<Output = T>) -> T {
        let begun = now();
        let output = others.await;
        self.notes.waited.set(self.notes.waited.get() + (now() - begun));
        output
    }
}

/// What is learnt of a request before it is answered, for whoever counts.
#[derive(Default)]
pub struct Notes {
    waited: Cell<Duration>,
    errors: RefCell<BTreeMap<ErrorCode, u64>>,
    is_of_replica: Cell<bool>,
}

impl Notes {
    /// A replica sent it.
    pub fn replica(&self) {
        self.is_of_replica.set(true);
    }

    /// The answer holds this code.
    pub fn error(&self, code: i16) {
        if code != ErrorCode::None.code() {
            *self.errors.borrow_mut().entry(ErrorCode::from_wire(code)).or_default() += 1;
        }
    }
}

/// What goes back.
pub enum Response {
    /// A whole frame (with its length), in pieces.
    Pieces(Vec<Bytes>),
    /// The same, with the room that its bytes take until they are sent.
    Roomy(Vec<Bytes>, Held, Heat),
    /// Nothing: the request asked for no answer.
    Silent,
    /// Nothing any more: the connection is closed, with this reason in the log.
    Close(String),
}

/// What the reader of some records cares for.
pub enum Heat {
    /// They are new: how soon they come.
    Hot,
    /// They are from the slow store: how many come. They are sent in small steps, and all other work of the shard goes between.
    Cold(Rc<RightOfWay>),
}

impl Response {
    /// Bytes that are sent.
    fn length(&self) -> usize {
        match self {
            Self::Pieces(pieces) | Self::Roomy(pieces, ..) => pieces.iter().map(Bytes::len).sum(),
            Self::Silent | Self::Close(_) => 0,
        }
    }
}

/// Something that answers requests.
pub trait Dispatch: 'static {
    /// State that the handler keeps between the requests of one connection.
    type ConnectionState: Default;

    /// Starts a request: does what must be done in request order, and gives the future of its answer.
    fn start(self: Rc<Self>, request: Request, state: &Self::ConnectionState) -> LocalFuture<LocalFuture<Response>>;

    /// A request was answered, its answer sent: for whoever counts.
    fn answered(&self, _answered: &Answered) {}

    /// An answer waits for its turn until this is dropped: for whoever counts.
    fn in_line(&self) -> Option<Waits> {
        None
    }

    /// A connection is closed because of what it sent: for whoever counts.
    fn refused(&self) {}
}

/// A request whose answer was sent.
pub struct Answered {
    /// Which.
    pub request: ApiKey,
    /// Whether a replica sent it.
    pub is_of_replica: bool,
    /// From its arrival to the end of its answer.
    pub took: Duration,
    /// Of that, since earlier requests of its connection were answered: what is neither of the next two.
    pub local: Duration,
    /// Waits for others.
    pub remote: Duration,
    /// Sending.
    pub sending: Duration,
    /// Errors in its answer, with their number.
    pub errors: BTreeMap<ErrorCode, u64>,
    /// Length of its frame.
    pub received_bytes: u64,
    /// Length of its answer's.
    pub sent_bytes: u64,
}

/// A request that was started and not answered.
struct Started {
    request: ApiKey,
    bytes: usize,
    arrived: Moment,
    notes: Rc<Notes>,
    in_line: Option<Waits>,
    /// What its frame takes of the room of the connection.
    held: Held,
    answer: LocalFuture<Response>,
}

/// The answers of one connection.
struct Answers {
    /// Of requests that were started, in their order.
    started: Queue<Started>,
    /// When the peer last took one, or a part of one.
    taken: Cell<Moment>,
}

/// Bounds of one connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Largest frame.
    pub request_bytes_max: usize,
    /// Silence after which the connection is closed.
    pub idle_max: Duration,
}

/// Why a connection ends.
enum Ended {
    /// The peer closed it, or the system did: nothing to say.
    Gone,
    /// The peer sent something we refuse.
    Bad(String),
}

/// Serves a connection until it ends: the peer leaves, sends something we refuse, takes no answers, or is told to go.
pub(crate) async fn serve(
    stream: Stream,
    session: u64,
    dispatch: Rc<impl Dispatch>,
    limits: ConnectionLimits,
    lines: Rc<LineLimit>,
) {
    let peer = stream.peer();
    let answers = Rc::new(Answers { started: Queue::new(REQUESTS_IN_FLIGHT_MAX), taken: Cell::new(now()) });
    let mut writer = spawn(Class::Foreground, write_answers(stream.clone(), answers.clone(), dispatch.clone(), limits));
    let reader = read_requests(&stream, peer, session, &dispatch, limits, &answers);
    // Whichever side ends is the end of both: a peer that was told to go and stays would keep its connection otherwise.
    let refused = match either(reader, &mut writer).await {
        // The peer is gone: answers under way have no reader.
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
            Err(reason) => return Ended::Bad(reason),
        };
        let (key, bytes, notes) = (request.api_key, LENGTH_BYTES + request.frame.len(), request.notes.clone());
        let Ok(held) = timeout(limits.idle_max, room.take(bytes, bytes)).await else { return Ended::Gone };
        let answer = dispatch.clone().start(request, &state).await;
        let started = Started { request: key, bytes, arrived, notes, in_line: dispatch.in_line(), held, answer };
        // A full queue is a peer that takes no answers; it may be as silent as one that sends nothing.
        match timeout(limits.idle_max, answers.started.push(started)).await {
            Ok(Ok(())) => {}
            _ => return Ended::Gone,
        }
    }
}

fn parse(frame: Bytes, peer: SocketAddr, session: u64, successor: Signal) -> Result<Request, String> {
    let mut reader = Reader::new(&frame);
    let header = RequestHeader::decode(&mut reader).map_err(|error| format!("bad request header: {error}"))?;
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

/// Sends answers in order; gives the reason when one of them closes the connection.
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
                        return Some(format!("it took nothing of its answer for {} s", stalled.as_secs()));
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
            received_bytes: u64::try_from(bytes).expect("usize fits u64"),
            sent_bytes: u64::try_from(length).expect("usize fits u64"),
        });
        free_since = sent;
    }
    None
}

/// How sending an answer ended.
enum Sent {
    Whole,
    Failed,
    /// The client took nothing for this long.
    Stalled(Duration),
}

/// Sends an answer that holds room. A client that takes nothing is given up: at once after `SEND_STALL_MAX` when others wait
/// for that room. A send that is given up leaves the connection of no use; it is closed.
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

/// The pieces, cut and gathered to steps of at most `step_bytes`.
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

    /// Answers every request with this many bytes.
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
    fn a_client_that_takes_a_large_answer_slowly_is_not_silent() {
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
            // And then nothing more: it is silent from now on.
            let end = stream.recv(BytesMut::with_capacity(1)).await.0;
            (taken, end.ok())
        };
        let found = world.block_on(&consumer, Duration::from_secs(60), asking).unwrap();
        assert_eq!(found, (LENGTH, Some(0)));
        drop(serving);
    }

    /// Takes 100 s for each answer, and counts the requests that were started.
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

    /// Serves one connection.
    async fn serve_one(dispatch: impl Dispatch, idle_max: Duration) {
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let limits = ConnectionLimits { request_bytes_max: 100 << 20, idle_max };
        serve(stream, 1, Rc::new(dispatch), limits, Rc::default()).await;
    }

    #[test]
    fn large_requests_are_started_only_as_earlier_ones_are_answered() {
        let world = World::new(1);
        let (broker, producer) = (world.machine("broker"), world.machine("producer"));
        let started = Rc::new(Cell::new(0));
        let _serving = world.spawn_client(&broker, serve_one(Slow(started.clone()), Duration::from_mins(10)));
        world.run_for(Duration::from_millis(10));
        let _sending = world.spawn_client(&producer, async {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            // Zeros are the header of a Produce request. The last is larger than all of the room.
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
    fn steps_are_the_same_bytes_in_order_and_none_is_too_large() {
        let large: Vec<u8> = (0..3 * SEND_STEP_BYTES + 5).map(|n| u8::try_from(n % 251).unwrap()).collect();
        let pieces = vec![Bytes::from_static(b"head"), Bytes::new(), Bytes::from(large), Bytes::from_static(b"tail")];
        let whole = pieces.concat();
        let steps: Vec<Vec<u8>> = steps(pieces, SEND_STEP_BYTES).map(|step| step.concat()).collect();
        assert!(steps.iter().all(|step| (1..=SEND_STEP_BYTES).contains(&step.len())));
        assert_eq!(steps.len(), 4);
        assert_eq!(steps.concat(), whole);
    }
}
