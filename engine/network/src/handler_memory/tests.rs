//! Tests of the budget with whole connections in the simulator.

use std::net::SocketAddr;

use bytes::BytesMut;
use sakia_io::sim::World;
use sakia_io::{Listener, Stream, Task, TaskPriority, now, spawn};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;
use sakia_security::Principal;

use super::*;
use crate::connection::{Connection, ConnectionLimits, LocalFuture, RequestHandler, Response, serve};
use crate::request_memory::RequestMemory;
use crate::transport::Transport;

const MIB: usize = 1 << 20;
const CAPACITY: usize = 8 * MIB;
const ELEMENTS_MAX: usize = 20_000;

/// Decodes a list of groups. The name of the first group is a script of steps, which spaces separate: `reserve=BYTES`,
/// `sleep=SECONDS`, `wait` until the memory is contended, and `respond=BYTES`. Produce runs it when it is started.
struct ScriptHandler(Rc<HandlerResources>);

impl RequestHandler for ScriptHandler {
    type ConnectionState = ();

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        if request.api_key == ApiKey::Produce {
            Box::pin(std::future::ready(run_script(request).await))
        } else {
            Box::pin(run_script(request))
        }
    }

    fn resources(&self) -> Rc<HandlerResources> {
        self.0.clone()
    }
}

async fn run_script(request: Request) -> Response {
    let Ok((body, _)) = request.decode::<DescribeGroupsRequest>().await else { return Response::Close(String::new()) };
    let mut bytes = LENGTH_BYTES;
    for step in body.groups[0].split_whitespace() {
        match step.split_once('=') {
            Some(("reserve", value)) => request.reserve_memory(value.parse().unwrap()).await,
            Some(("sleep", value)) => sleep(Duration::from_secs(value.parse().unwrap())).await,
            Some(("respond", value)) => bytes = value.parse().unwrap(),
            _ => request.wait_for_memory_contention().await,
        }
    }
    Response::Frame(vec![vec![0; bytes].into()])
}

struct Fixture {
    resources: Rc<HandlerResources>,
    limits: Limits,
}

fn run<F: Future<Output = ()> + 'static>(test: impl FnOnce(Fixture) -> F + 'static) {
    let world = World::new(1);
    let future = async {
        let limits = Limits::default();
        let resources = Rc::new(HandlerResources::new(HandlerMemory::new(CAPACITY, ELEMENTS_MAX, &limits)));
        let _listener = listen(Rc::new(ScriptHandler(resources.clone())));
        test(Fixture { resources, limits }).await;
    };
    world.block_on(&world.machine("broker"), Duration::from_mins(9), future).unwrap();
}

fn listen(handler: Rc<ScriptHandler>) -> Task<()> {
    let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
    let idle_timeout = Duration::from_mins(10);
    let limits = ConnectionLimits { max_request_bytes: 100 * MIB, idle_timeout, authentication_timeout: idle_timeout };
    spawn(TaskPriority::Foreground, async move {
        while let Ok((stream, _)) = listener.accept().await {
            let connection =
                Connection::new(Transport::plain(stream), Principal::anonymous(), Rc::default(), 1, limits);
            let handler = handler.clone();
            let serving = async move {
                serve(&connection, &Default::default(), &handler, &RequestMemory::new(1 << 30), &Rc::default()).await
            };
            spawn(TaskPriority::Foreground, serving).detach();
        }
    })
}

fn frame(api_key: ApiKey, script: &str, elements: usize) -> Bytes {
    let mut groups = vec![String::new(); elements];
    script.clone_into(&mut groups[0]);
    let header = RequestHeader { api_key, api_version: 0, correlation_id: 0, client_id: None };
    encode_request(&header, &DescribeGroupsRequest { groups, ..Default::default() }).unwrap()
}

/// Sends a request on a new connection, and gives the broker time to start it.
async fn send(script: &str, elements: usize) -> Stream {
    let stream = Stream::connect("broker", 9092).await.unwrap();
    stream.send(frame(ApiKey::DescribeGroups, script, elements)).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    stream
}

/// Reads `bytes`, and returns the whole seconds that this took, or `None` if the connection was closed.
async fn receive(stream: &Stream, mut bytes: usize) -> Option<u64> {
    let started_at = now();
    while bytes > 0 {
        bytes -= stream.recv(BytesMut::with_capacity(bytes)).await.0.ok().filter(|count| *count > 0)?;
    }
    Some((now() - started_at).as_secs())
}

#[test]
fn request_holds_its_elements_and_then_its_response_until_that_is_sent() {
    run(async |Fixture { resources, .. }| {
        for (elements, expected) in [(128, 0), (129, 129 * ELEMENT_BYTES), (5000, 5000 * ELEMENT_BYTES)] {
            let stream = send(&format!("sleep=1 respond={}", 16 * MIB), elements).await;
            assert_eq!(resources.used_bytes(), expected);
            sleep(Duration::from_secs(60)).await;
            assert_eq!(resources.used_bytes(), 16 * MIB);
            assert!(receive(&stream, 16 * MIB).await.is_some(), "a slow client is kept while no request waits");
            sleep(Duration::from_secs(1)).await;
            assert_eq!(resources.used_bytes(), 0);
        }
    });
}

#[test]
fn request_waits_only_for_those_of_its_own_size() {
    run(async |_| {
        let _large = send("sleep=100", 10_000).await;
        assert_eq!(receive(&send("", 4000).await, 1).await, Some(0));
        let _regular = [send("sleep=50", 4096).await, send("sleep=50", 4096).await];
        assert_eq!(receive(&send("", 100).await, 1).await, Some(0));
        assert_eq!(receive(&send("", 4000).await, 1).await, Some(49));
        assert_eq!(receive(&send("", 5000).await, 1).await, Some(49));
    });
}

#[test]
fn too_many_elements_close_the_connection_but_do_not_count_as_reaching_the_limit() {
    run(async |Fixture { resources, limits }| {
        assert!(receive(&send("", ELEMENTS_MAX * 9 / 10).await, 1).await.is_some());
        assert_eq!(limits.take_peaks(), [("memory.budget.bytes (handlers)", 0), ("socket.request.max.elements", 90)]);
        assert_eq!(receive(&send("", ELEMENTS_MAX + 1).await, 1).await, None);
        assert_eq!(limits.take_peaks(), [("memory.budget.bytes (handlers)", 0), ("socket.request.max.elements", 99)]);
        assert_eq!(resources.used_bytes(), 0);
    });
}

#[test]
fn client_that_does_not_read_is_closed_once_another_waits() {
    run(async |Fixture { limits, .. }| {
        let hog = send(&format!("respond={}", 16 * MIB), 1).await;
        assert!(receive(&send("", 5000).await, 1).await.is_some_and(|seconds| seconds <= 5));
        assert_eq!(receive(&hog, 16 * MIB).await, None);
        assert_eq!(limits.take_peaks()[0], ("memory.budget.bytes (handlers)", 100));
    });
}

#[test]
fn request_does_not_wait_for_each_of_many_clients_that_do_not_read() {
    // With 4,096 elements, the slow clients also exhaust the regular pool while they wait for the large one.
    for (hog_elements, elements) in [(1, 5000), (4096, 1000)] {
        run(move |_| async move {
            let mut hogs = Vec::new();
            for _ in 0..20 {
                hogs.push(send(&format!("reserve={CAPACITY} respond={}", 16 * MIB), hog_elements).await);
            }
            let streams = [send("", elements).await, send("", elements).await, send("", elements).await];
            let sent_at = now();
            for stream in &streams {
                assert!(receive(stream, 1).await.is_some());
            }
            assert!(now() - sent_at < Duration::from_secs(6));
        });
    }
}

#[test]
fn client_that_trickles_is_closed_once_another_waits() {
    run(async |_| {
        let hog = send(&format!("respond={}", 64 * MIB), 1).await;
        let _trickle = spawn(TaskPriority::Foreground, async move {
            while receive(&hog, MIB / 2).await.is_some() {
                sleep(Duration::from_secs(1)).await;
            }
        });
        let seconds = receive(&send("", 5000).await, 1).await.unwrap();
        assert!((29..=32).contains(&seconds), "{seconds}");
    });
}

#[test]
fn waiting_request_learns_that_its_memory_is_needed() {
    run(async |Fixture { resources, .. }| {
        let waiting = send("wait", 10_000).await;
        sleep(Duration::from_secs(60)).await;
        assert_eq!(resources.used_bytes(), 10_000 * ELEMENT_BYTES);
        assert_eq!(receive(&send("", 5000).await, 1).await, Some(0));
        assert_eq!(receive(&waiting, 1).await, Some(0));
    });
}

#[test]
fn requests_that_grow_in_exhausted_pools_all_complete() {
    run(async |Fixture { resources, .. }| {
        let mut streams = Vec::new();
        for _ in 0..20 {
            streams.push(send(&format!("sleep=3 reserve=1000 sleep=1 reserve={CAPACITY} sleep=1"), 2000).await);
        }
        for stream in streams {
            assert!(resources.used_bytes() < 4 * CAPACITY);
            assert!(receive(&stream, 1).await.is_some());
        }
    });
}

#[test]
fn later_produce_does_not_take_the_memory_that_an_earlier_request_needs() {
    run(async |_| {
        let stream = send(&format!("sleep=1 reserve={CAPACITY}"), 1).await;
        stream.send(frame(ApiKey::Produce, &format!("reserve={CAPACITY}"), 1)).await.unwrap();
        assert!(receive(&stream, 2 * LENGTH_BYTES).await.is_some());
    });
}

#[test]
fn producer_that_does_not_read_its_small_responses_is_closed_once_another_waits() {
    run(async |Fixture { resources, .. }| {
        let hog = Stream::connect("broker", 9092).await.unwrap();
        let request = frame(ApiKey::Produce, "reserve=1000000 respond=8000", 1);
        let _sending = spawn(TaskPriority::Foreground, async move {
            while hog.send(request.clone()).await.is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
        });
        sleep(Duration::from_secs(3)).await;
        assert!(resources.used_bytes() >= CAPACITY / 2);
        assert!(receive(&send("", 1000).await, 1).await.is_some_and(|seconds| seconds <= 5));
    });
}

#[test]
fn requests_that_outlive_their_connection_do_not_wait_for_finished_ones() {
    run(|fixture| async move {
        let connection = Rc::new(ConnectionMemory::new(fixture.resources.clone()));
        let client = IpAddr::from([10, 0, 0, 1]);
        let [unsent, second, third] = [1, 2, 3].map(|position| connection.open(position, ApiKey::CreateTopics));
        unsent.grow(CAPACITY, client).await;
        drop(unsent);
        connection.close();
        for account in [second, third] {
            account.grow(CAPACITY, client).await;
            assert_eq!(fixture.resources.used_bytes(), CAPACITY);
        }
        assert_eq!(fixture.resources.used_bytes(), 0);
    });
}
