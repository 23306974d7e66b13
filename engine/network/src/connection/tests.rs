//! Tests of whole connections in the simulator.

use std::sync::Arc;

use bytes::BytesMut;
use sakia_io::sim::{Client, Machine, World};
use sakia_io::{Listener, Stream, sleep};
use sakia_metrics::LimitGauge;
use sakia_protocol::header::{LENGTH_BYTES, encode_request};

use super::responses::SEND_CHUNK_BYTES;
use super::*;
use crate::acceptor::{Acceptor, AcceptorConfig};
use crate::connection_quotas::tests as quota_tests;
use crate::response_memory::ResponseMemory;

/// A handler that responds to every request with this many bytes.
struct LargeResponseHandler(usize);

impl RequestHandler for LargeResponseHandler {
    type ConnectionState = ();

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, _request: Request, (): &()) -> LocalFuture<Response> {
        let memory = ResponseMemory::new(self.0, LimitGauge::default());
        let response = Response::BudgetedFrame(
            vec![Bytes::from(vec![7; self.0])],
            ResponsePermit { permit: memory.semaphore.empty_permit(), memory },
            SendPriority::Normal,
        );
        Box::pin(std::future::ready(response))
    }
}

#[test]
fn client_that_reads_a_large_response_slowly_is_not_idle() {
    const LENGTH: usize = 8 << 20;
    let world = World::new(1);
    let broker = world.machine("broker");
    let consumer = world.machine("consumer");
    let serving = world.spawn_client(&broker, serve_one(LargeResponseHandler(LENGTH), Duration::from_secs(2)));
    world.run_for(Duration::from_millis(10));
    let client = async {
        let stream = Stream::connect("broker", 9092).await.unwrap();
        let header = RequestHeader { api_key: ApiKey::Metadata, api_version: 0, correlation_id: 7, client_id: None };
        stream.send(encode_request(&header, &5_i32).unwrap()).await.unwrap();
        let mut received = 0;
        while received < LENGTH {
            sleep(Duration::from_millis(250)).await;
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

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, _request: Request, (): &()) -> LocalFuture<Response> {
        self.0.set(self.0.get() + 1);
        Box::pin(async {
            sleep(Duration::from_secs(100)).await;
            Response::NoResponse
        })
    }
}

/// Accepts and serves a single connection.
async fn serve_one(handler: impl RequestHandler, idle_timeout: Duration) {
    let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    let limits = ConnectionLimits { max_request_bytes: 100 << 20, idle_timeout, authentication_timeout: SECOND };
    serve(
        &Connection::new(Transport::plain(stream), Principal::anonymous(), Rc::default(), 1, limits),
        &Default::default(),
        &Rc::new(handler),
        &RequestMemory::new(1 << 30),
        &Rc::default(),
    )
    .await;
}

#[test]
fn large_requests_start_only_as_earlier_ones_complete() {
    let world = World::new(1);
    let broker = world.machine("broker");
    let producer = world.machine("producer");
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

/// A handler whose requests all wait for one event, as produce requests do for the same upload. It keeps their local
/// and remote times.
struct SharedWaitHandler(Rc<RefCell<Vec<(Duration, Duration)>>>);

impl RequestHandler for SharedWaitHandler {
    type ConnectionState = ();

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        Box::pin(async move {
            if request.correlation_id == 0 {
                request.wait_for(sleep(SECOND)).await;
            }
            Response::Frame(vec![Bytes::from_static(b"done")])
        })
    }

    fn on_request_completed(&self, completed: &CompletedRequest) {
        self.0.borrow_mut().push((completed.local_time, completed.remote_time));
    }
}

#[test]
fn wait_for_an_earlier_response_of_the_same_send_is_not_local_time() {
    let world = World::new(1);
    let times = Rc::new(RefCell::new(Vec::new()));
    let handler = SharedWaitHandler(times.clone());
    let _serving = world.spawn_client(&world.machine("broker"), serve_one(handler, Duration::from_mins(10)));
    world.run_for(Duration::from_millis(10));
    let _sending = world.spawn_client(&world.machine("producer"), async {
        let stream = Stream::connect("broker", 9092).await.unwrap();
        for correlation_id in 0..3 {
            stream.send(frame(ApiKey::Produce, correlation_id, 100)).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    world.run_for(2 * SECOND);
    let seconds = |time: &Duration| time.as_secs_f64().round();
    let times: Vec<_> = times.borrow().iter().map(|(local, remote)| (seconds(local), seconds(remote))).collect();
    assert_eq!(times, [(0.0, 1.0), (0.0, 0.0), (0.0, 0.0)]);
}

/// A broker with two shards that share a request memory budget, and a machine for its clients.
struct Fixture {
    world: World,
    clients: Machine,
    memory: RequestMemory,
    handler: Rc<EchoHandler>,
    _shards: [Client<()>; 2],
}

/// Responds with the correlation ID after checking the body. It can keep produce frames, as a slow log does.
///
/// Like the broker's handlers, it keeps the frame of any other request until that request has its turn.
#[derive(Default)]
struct EchoHandler {
    keeps_frames: Cell<bool>,
    kept_frames: RefCell<Vec<Bytes>>,
    rejected: Cell<usize>,
    first_fetch: Cell<FirstFetch>,
}

/// How a Fetch request that is the first on its connection is handled.
#[derive(Clone, Copy, Default)]
enum FirstFetch {
    #[default]
    Immediate,
    Delayed(Duration),
    DelayedUntilNextRequest,
    /// The response is larger than the socket's buffers.
    LargeResponse,
}

impl RequestHandler for EchoHandler {
    type ConnectionState = ();

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        let sent = frame(request.api_key, request.correlation_id, LENGTH_BYTES + request.frame.len());
        assert!(request.frame == sent[LENGTH_BYTES..], "request {} is corrupt", request.correlation_id);
        if self.keeps_frames.get() && request.api_key == ApiKey::Produce {
            self.kept_frames.borrow_mut().push(request.body());
        }
        let response = Bytes::copy_from_slice(&request.correlation_id.to_be_bytes());
        if request.api_key == ApiKey::Produce {
            return Box::pin(std::future::ready(Response::Frame(vec![response])));
        }
        let is_first_fetch = request.api_key == ApiKey::Fetch && request.correlation_id == 0;
        let handling = if is_first_fetch { self.first_fetch.get() } else { FirstFetch::Immediate };
        Box::pin(async move {
            match handling {
                FirstFetch::Immediate => {}
                FirstFetch::Delayed(delay) => sleep(delay).await,
                FirstFetch::DelayedUntilNextRequest => request.next_request_arrived.wait().await,
                FirstFetch::LargeResponse => return Response::Frame(vec![vec![0; 4 * MIB].into()]),
            }
            drop(request);
            Response::Frame(vec![response])
        })
    }

    fn on_connection_rejected(&self) {
        self.rejected.set(self.rejected.get() + 1);
    }
}

/// Returns a version 0 request of `bytes`, including the length prefix, whose body depends on the correlation ID.
fn frame(api_key: ApiKey, correlation_id: i32, bytes: usize) -> Bytes {
    let len = u32::try_from(bytes - LENGTH_BYTES).unwrap().to_be_bytes();
    let header = [&len[..], &api_key.key().to_be_bytes(), &[0, 0], &correlation_id.to_be_bytes(), &[0, 0]].concat();
    let pattern = [&correlation_id.to_le_bytes()[..], b"abc"].concat();
    Bytes::from([header, pattern.repeat(bytes / pattern.len())].concat()).slice(..bytes)
}

impl Fixture {
    fn new(budget_bytes: usize) -> Self {
        let world = World::new(1);
        let memory = RequestMemory::new(budget_bytes);
        let handler = Rc::<EchoHandler>::default();
        let broker = world.machine("broker");
        let clients = world.machine("clients");
        let shards = [(); 2].map(|()| {
            let config = AcceptorConfig {
                limits: ConnectionLimits {
                    max_request_bytes: 100 << 20,
                    idle_timeout: Duration::from_mins(10),
                    authentication_timeout: SECOND,
                },
                request_memory: memory.clone(),
                connection_policy: Box::new(|| quota_tests::policy(1000, Default::default())),
                connection_quotas: quota_tests::quotas(),
                next_connection_id: Arc::default(),
                metrics: None,
            };
            let acceptor = Acceptor::new(handler.clone(), config);
            world.spawn_client(&broker, async {
                acceptor
                    .run(Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap(), ListenerInfo::default())
                    .await;
            })
        });
        world.run_for(Duration::from_millis(10));
        Self { world, clients, memory, handler, _shards: shards }
    }

    /// Pipelines requests of these sizes on a new connection. Once all their responses have arrived in order, the
    /// returned flag is set and the connection stays idle.
    fn send(&self, api_key: ApiKey, sizes: Vec<usize>) -> (Rc<Cell<bool>>, Client<()>) {
        let is_done = Rc::new(Cell::new(false));
        let flag = is_done.clone();
        let client = self.world.spawn_client(&self.clients, async move {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            let expected: Vec<u8> = (0_i32..).take(sizes.len()).flat_map(i32::to_be_bytes).collect();
            let frames = sizes.into_iter().zip(0..).map(|(bytes, id)| frame(api_key, id, bytes)).collect();
            stream.send_all(frames).await.unwrap();
            let mut responses = BytesMut::with_capacity(expected.len());
            while responses.len() < expected.len() {
                let received;
                (received, responses) = stream.recv(responses).await;
                assert!(received.unwrap() > 0, "the broker closed the connection");
            }
            assert_eq!(responses, expected);
            flag.set(true);
            std::future::pending::<()>().await;
        });
        (is_done, client)
    }

    /// Sends the first `sent_bytes` of a produce request, and then one more byte per second.
    fn stall(&self, frame_bytes: usize, sent_bytes: usize) -> Client<()> {
        self.world.spawn_client(&self.clients, async move {
            let stream = Stream::connect("broker", 9092).await.unwrap();
            let mut rest = frame(ApiKey::Produce, 0, frame_bytes);
            let mut part = rest.split_to(sent_bytes);
            while stream.send(part).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
                part = rest.split_to(1);
            }
        })
    }

    /// Runs until `is_done` is set, and returns the peak memory use.
    fn wait_for(&self, is_done: &Cell<bool>, limit: Duration) -> usize {
        let peak = Cell::new(0);
        let condition = |_: &World| {
            peak.set(peak.get().max(self.memory.used_bytes()));
            is_done.get()
        };
        self.world.run_until(limit, condition).unwrap();
        peak.get()
    }
}

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

#[test]
fn frames_of_all_sizes_arrive_intact_with_any_budget() {
    let base = BASE_BUFFER_BYTES;
    let sizes = [14, 100, base - 5, base, base + 1, 3000, 16_500, 16_500, 65_536, 200, 300_000, 261_000, 3 * MIB, 15];
    for (budget_bytes, keeps_frames) in [(0, false), (MIB, false), (256 * MIB, false), (256 * MIB, true)] {
        let fixture = Fixture::new(budget_bytes);
        fixture.handler.keeps_frames.set(keeps_frames);
        let rotated = |skip| sizes.into_iter().cycle().skip(skip).take(20).chain([170; 100]).collect();
        let keys = [(ApiKey::Produce, 0), (ApiKey::Produce, 5), (ApiKey::Produce, 9), (ApiKey::Metadata, 2)];
        let clients = keys.map(|(api_key, skip)| fixture.send(api_key, rotated(skip)));
        for (is_done, _) in &clients {
            fixture.wait_for(is_done, 5 * SECOND);
        }
        fixture.handler.kept_frames.take();
        fixture.world.run_for(3 * SECOND);
        assert_eq!(fixture.memory.used_bytes(), 0, "idle connections hold no reserved memory");
    }
}

#[test]
fn stalled_senders_stay_within_the_budget_and_are_closed_only_while_others_wait() {
    let fixture = Fixture::new(32 * MIB);
    let stall = || fixture.stall(4 * MIB, MIB);
    let _first = [stall(), stall()];
    fixture.world.run_for(30 * SECOND);
    assert_eq!(fixture.handler.rejected.get(), 0, "no other connection is waiting for the memory");
    let _later: Vec<_> = (0..20).map(|_| stall()).collect();
    fixture.world.run_for(3 * SECOND);
    assert_eq!(fixture.handler.rejected.get(), 2);
    assert!((8 * MIB..9 * MIB).contains(&fixture.memory.used_bytes()));
    let (is_large_done, _large) = fixture.send(ApiKey::Produce, vec![4 * MIB]);
    fixture.wait_for(&is_large_done, SECOND / 10);
    // The kernel cannot vouch for a request of this size, but it does not wait for every stalled one.
    let (is_huge_done, _huge) = fixture.send(ApiKey::Produce, vec![17 * MIB]);
    fixture.wait_for(&is_huge_done, 7 * SECOND);
}

#[test]
#[ignore = "slow"]
fn hundreds_of_stalled_senders_do_not_delay_a_new_producer() {
    for (frame_bytes, sent_bytes) in [(MIB, 5000), (MIB, MIB / 2), (MIB, MIB - 100), (20_000, 19_900)] {
        let fixture = Fixture::new(8 * MIB);
        let _stalled: Vec<_> = (0..300).map(|_| fixture.stall(frame_bytes, sent_bytes)).collect();
        // The second round follows the closing of the first stalled connections.
        for _round in 0..2 {
            fixture.world.run_for(4 * SECOND);
            for bytes in [5000, 100_000, MIB] {
                let (is_done, _producer) = fixture.send(ApiKey::Produce, vec![bytes; 3]);
                let peak = fixture.wait_for(&is_done, SECOND / 50);
                assert!((3 * MIB..6 * MIB).contains(&peak), "{peak} bytes were reserved");
            }
        }
    }
}

#[test]
fn senders_that_stall_late_in_large_requests_delay_only_large_requests_and_only_briefly() {
    let fixture = Fixture::new(32 * MIB);
    let _stalled: Vec<_> = (0..10).map(|_| fixture.stall(4 * MIB, 3 * MIB)).collect();
    fixture.world.run_for(SECOND);
    for (bytes, limit) in [(MIB, SECOND / 10), (4 * MIB, 3 * SECOND)] {
        let (is_done, _producer) = fixture.send(ApiKey::Produce, vec![bytes]);
        fixture.wait_for(&is_done, limit);
    }
}

#[test]
fn producer_on_a_slow_link_is_not_closed_while_others_wait() {
    let fixture = Fixture::new(0);
    let producer = fixture.world.spawn_client(&fixture.clients, async {
        let stream = Stream::connect("broker", 9092).await.unwrap();
        for part in frame(ApiKey::Produce, 7, MIB).chunks(20_000) {
            stream.send(Bytes::copy_from_slice(part)).await.unwrap();
            sleep(3 * SECOND).await;
        }
        stream.recv(BytesMut::with_capacity(4)).await.1
    });
    fixture.world.run_for(SECOND);
    let _waiting = fixture.stall(MIB, 5000);
    fixture.world.run_for(180 * SECOND);
    assert_eq!(producer.take().unwrap()[..], 7_i32.to_be_bytes());
}

#[test]
fn declaring_a_large_frame_reserves_nothing() {
    let fixture = Fixture::new(16 * MIB);
    let _peers = [MIB, 4 * MIB].map(|frame_bytes| fixture.stall(frame_bytes, 1000));
    fixture.world.run_for(SECOND / 2);
    assert_eq!(fixture.memory.used_bytes(), 0);
}

#[test]
fn producers_wait_while_frames_are_in_use_but_other_requests_are_read() {
    let fixture = Fixture::new(2 * MIB);
    fixture.handler.keeps_frames.set(true);
    let producers = [(); 3].map(|()| fixture.send(ApiKey::Produce, vec![50_000; 40]));
    fixture.world.run_for(60 * SECOND);
    let kept_bytes: usize = fixture.handler.kept_frames.borrow().iter().map(Bytes::len).sum();
    assert!((MIB / 2..MIB + 100_000).contains(&kept_bytes), "{kept_bytes} bytes were read");
    let (is_done, _follower) = fixture.send(ApiKey::Fetch, vec![100, 300_000, 100]);
    fixture.wait_for(&is_done, SECOND);
    fixture.handler.keeps_frames.set(false);
    fixture.handler.kept_frames.take();
    for (is_done, _) in &producers {
        fixture.wait_for(is_done, SECOND);
    }
    assert_eq!(fixture.handler.rejected.get(), 0, "waiting for memory is not stalling");
}

#[test]
fn requests_behind_a_delayed_fetch_hold_no_request_memory() {
    let fixture = Fixture::new(MIB);
    fixture.handler.first_fetch.set(FirstFetch::Delayed(60 * SECOND));
    let (is_pipeline_done, _pipeline) = fixture.send(ApiKey::Fetch, vec![100, BASE_BUFFER_BYTES, 200_000, 200_000]);
    fixture.world.run_for(SECOND);
    assert_eq!(fixture.memory.used_bytes(), 0);
    let (is_other_done, _other) = fixture.send(ApiKey::Metadata, vec![200_000]);
    fixture.wait_for(&is_other_done, SECOND);
    assert!(!is_pipeline_done.get());
    fixture.wait_for(&is_pipeline_done, 60 * SECOND);
}

#[test]
fn request_behind_an_unread_response_holds_no_request_memory() {
    let fixture = Fixture::new(MIB);
    fixture.handler.first_fetch.set(FirstFetch::LargeResponse);
    let _client = fixture.world.spawn_client(&fixture.clients, async {
        let stream = Stream::connect("broker", 9092).await.unwrap();
        for (id, bytes) in [(0, 100), (1, 200_000)] {
            stream.send(frame(ApiKey::Fetch, id, bytes)).await.unwrap();
            sleep(SECOND).await;
        }
        std::future::pending::<()>().await;
    });
    fixture.world.run_for(3 * SECOND);
    assert_eq!(fixture.memory.used_bytes(), 0);
}

#[test]
fn request_that_is_not_read_yet_ends_the_wait_for_the_next_request() {
    let fixture = Fixture::new(MIB);
    fixture.handler.first_fetch.set(FirstFetch::DelayedUntilNextRequest);
    let (is_done, _follower) = fixture.send(ApiKey::Fetch, vec![100, 200_000]);
    fixture.wait_for(&is_done, SECOND);
}

#[test]
fn ready_produce_responses_share_a_send() {
    let operations = |api_key| {
        let fixture = Fixture::new(MIB);
        let (is_done, _client) = fixture.send(api_key, vec![20; 30]);
        fixture.wait_for(&is_done, SECOND);
        fixture.world.operations()
    };
    let combined = operations(ApiKey::Produce);
    let separate = operations(ApiKey::Metadata);
    assert!(combined + 15 < separate, "{combined} and {separate} I/O operations");
}

#[test]
fn produce_behind_an_unread_response_holds_no_request_memory() {
    let fixture = Fixture::new(MIB);
    fixture.handler.first_fetch.set(FirstFetch::LargeResponse);
    fixture.handler.keeps_frames.set(true);
    let _client = fixture.world.spawn_client(&fixture.clients, async {
        let stream = Stream::connect("broker", 9092).await.unwrap();
        stream.send(frame(ApiKey::Fetch, 0, 100)).await.unwrap();
        sleep(SECOND).await;
        stream.send(frame(ApiKey::Produce, 1, 200_000)).await.unwrap();
        std::future::pending::<()>().await;
    });
    fixture.world.run_for(3 * SECOND);
    assert_eq!(fixture.memory.used_bytes(), 0);
}

#[test]
fn description_of_a_stall_names_the_request_and_cannot_be_forged() {
    let label = RequestLabel { api_key: ApiKey::Metadata, client_id: Some("a\nb".into()) };
    let text = label.describe(&Principal::user("alice"), SocketAddr::from(([10, 0, 0, 1], 5)));
    assert_eq!(text, r#"Metadata request of client "a\nb", principal "User:alice", from 10.0.0.1:5"#);
}
