//! Tests of the HTTP server, mostly over real sockets on an io_uring shard.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;

use sakia_io::sim::World;
use sakia_io::{ShardSpec, Signal, Spawner, Stream, ThreadSpawner, now};
use sakia_metrics::Description;
use sakia_network::rotating::Rotating;
use sakia_security::Secret;

use super::*;
use crate::server::status::BrokerStatus;

/// Serves the endpoints of a broker that is not ready.
fn serve_broker(listener: Listener, registry: Registry, token: Option<Secret>) {
    let properties = [
        ("node.id", "7"),
        ("log.dirs", "/data"),
        ("controller.quorum.voters", "3@c:9093"),
        ("listeners", "PLAINTEXT://broker.example.com:9092"),
    ];
    let properties = properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let config = BrokerConfig::from_properties(&properties).unwrap().0;
    let server =
        HttpServerConfig { token: token.map(Rotating::new), ..server_config(&config, &NodeSecurity::default()) };
    serve(listener, server, Endpoints::new(&config, registry, BrokerStatus::new(&config)));
}

/// An HTTP server on its own shard. The number of registered series controls the size of a scrape.
struct TestServer {
    address: SocketAddr,
    stop: Signal,
    shard: Option<sakia_io::ShardHandle>,
}

impl TestServer {
    fn start(series: usize) -> Self {
        Self::with_token(series, None)
    }

    fn with_token(series: usize, token: Option<Secret>) -> Self {
        let stop = Signal::new();
        let (address_sender, address) = mpsc::channel();
        let stopped = stop.clone();
        let main = move || -> std::pin::Pin<Box<dyn Future<Output = ()>>> {
            Box::pin(async move {
                let registry = Registry::new();
                let family = registry.counters(Description::new("sakia_test_total", "Test.").labels(&["label"]));
                for number in 0..series {
                    family.with(&[&format!("{number:060}")]).increment();
                }
                let listener =
                    Listener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("failed to bind a free port");
                address_sender.send(listener.local_addr()).expect("test should be waiting for the address");
                serve_broker(listener, registry, token);
                stopped.wait().await;
            })
        };
        let spec = ShardSpec { name: "http".to_owned(), cpu: None };
        let shard = ThreadSpawner.start(spec, Box::new(main)).expect("failed to start the shard");
        let address = address.recv_timeout(Duration::from_secs(10)).expect("the shard did not start");
        Self { address, stop, shard: Some(shard) }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).expect("failed to connect");
        stream.set_read_timeout(Some(Duration::from_secs(10))).expect("failed to set the read timeout");
        stream
    }

    /// Sends `request` and reads the response until the server closes the connection.
    fn request(&self, request: &str) -> String {
        let mut stream = self.connect();
        stream.write_all(request.as_bytes()).expect("failed to send the request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("failed to read the response");
        response
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.raise();
        self.shard.take().expect("dropped once").join();
    }
}

const END: &str = "Connection: close\r\n\r\n";
const CLOSE: &str = "Host: x\r\nConnection: close\r\n\r\n";

#[test]
fn requests_are_routed_by_method_and_path() {
    let server = TestServer::start(1);
    let metrics = server.request(&format!("GET /metrics HTTP/1.1\r\n{CLOSE}"));
    assert!(metrics.starts_with("HTTP/1.1 200") && metrics.contains("version=0.0.4"), "{metrics}");
    assert!(metrics.contains("sakia_test_total{label="), "{metrics}");
    let open_metrics =
        server.request(&format!("GET /metrics HTTP/1.1\r\nAccept: application/openmetrics-text\r\n{CLOSE}"));
    assert!(
        open_metrics.contains("application/openmetrics-text") && open_metrics.trim_end().ends_with("# EOF"),
        "{open_metrics}"
    );
    let page = server.request(&format!("GET /?x=1 HTTP/1.1\r\n{CLOSE}"));
    assert!(page.starts_with("HTTP/1.1 404") && page.contains("`sakia console`"), "{page}");
    let post = server.request(&format!("POST /metrics HTTP/1.1\r\nContent-Length: 0\r\n{CLOSE}"));
    assert!(post.starts_with("HTTP/1.1 405") && post.contains("allow: GET, HEAD"), "{post}");
}

#[test]
fn head_returns_content_length_without_body() {
    let server = TestServer::start(1);
    let get_response = server.request(&format!("GET /metrics HTTP/1.1\r\n{CLOSE}"));
    let (_, body) = get_response.split_once("\r\n\r\n").expect("a body");
    let head = server.request(&format!("HEAD /metrics HTTP/1.1\r\n{CLOSE}"));
    assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
    assert!(head.ends_with("\r\n\r\n"), "{head}");
}

#[test]
fn scrape_larger_than_one_send_is_complete() {
    let server = TestServer::start(5000);
    let response = server.request(&format!("GET /metrics HTTP/1.1\r\n{CLOSE}"));
    assert!(response.len() > 3 * (64 << 10), "{} bytes", response.len());
    assert_eq!(response.lines().filter(|line| line.starts_with("sakia_test_total{")).count(), 5000);
}

#[test]
fn large_scrape_yields_to_other_tasks() {
    let world = World::new(1);
    let machine = world.machine("broker");
    let scraping = async {
        let registry = Registry::new();
        let family = registry.gauges(Description::new("sakia_test", "Test.").labels(&["label"]));
        (0..10_000).for_each(|number| family.with(&[&number.to_string()]).set(1));
        let polls = Rc::new(Cell::new(0));
        let poll_counter = polls.clone();
        let other_task = spawn(TaskPriority::Foreground, async move {
            for poll in 1.. {
                poll_counter.set(poll);
                yield_now().await;
            }
        });
        let text = scrape(&registry, Format::Prometheus).await;
        drop(other_task);
        (text.lines().count(), polls.get())
    };
    let (lines, polls) = world.block_on(&machine, Duration::from_secs(10), scraping).unwrap();
    assert_eq!(lines, 10_002);
    assert!(polls >= 5, "the other task ran only {polls} times");
}

#[test]
fn one_connection_serves_many_requests() {
    let server = TestServer::start(1);
    let responses =
        server.request(&format!("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\nGET /metrics HTTP/1.1\r\n{CLOSE}"));
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
}

#[test]
fn malformed_requests_are_rejected_and_server_keeps_running() {
    let server = TestServer::start(1);
    let rejected = server.request("\u{0}\u{1}\u{2}\r\n\r\n");
    assert!(rejected.starts_with("HTTP/1.1 400"), "{rejected}");
    let long = format!("GET / HTTP/1.1\r\nX: {}\r\n{CLOSE}", "x".repeat(128 << 10));
    let mut stream = server.connect();
    // The server may close the connection before it has read the whole request.
    let _ = stream.write_all(long.as_bytes());
    let mut first = [0; 12];
    if stream.read_exact(&mut first).is_ok() {
        assert_eq!(&first, b"HTTP/1.1 431");
    }
    assert!(server.request(&format!("GET /health HTTP/1.1\r\n{CLOSE}")).starts_with("HTTP/1.1 200"));
}

#[test]
fn connection_limit_is_enforced_and_permits_are_released() {
    let server = TestServer::start(1);
    let mut connections: Vec<TcpStream> = (0..CONNECTIONS_MAX).map(|_| server.connect()).collect();
    for stream in &mut connections {
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
        let mut first = [0; 12];
        stream.read_exact(&mut first).expect("a connection within the limit should be served");
        assert_eq!(&first, b"HTTP/1.1 200");
    }
    assert!(server.request("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").starts_with("HTTP/1.1 503"));
    assert!(server.request(&format!("GET /health HTTP/1.1\r\n{CLOSE}")).starts_with("HTTP/1.1 200"));
    drop(connections);
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    loop {
        let mut stream = server.connect();
        let mut response = String::new();
        let sent = stream.write_all(format!("GET /metrics HTTP/1.1\r\n{CLOSE}").as_bytes());
        if sent.is_ok() && stream.read_to_string(&mut response).is_ok() && response.starts_with("HTTP/1.1 200") {
            break;
        }
        assert!(std::time::Instant::now() < deadline, "no connection permit was released");
    }
}

#[test]
fn probes_need_no_token_and_hold_no_connection() {
    let server = TestServer::with_token(1, Some(Secret::new("s3cret")));
    let get = |path: &str| server.request(&format!("GET {path} HTTP/1.1\r\nHost: any.example\r\n\r\n"));
    assert!(get("/health").starts_with("HTTP/1.1 200"));
    assert!(get("/ready").starts_with("HTTP/1.1 503"));
}

#[test]
fn unknown_host_name_learns_nothing_without_the_token() {
    let server = TestServer::start(1);
    let get = |path: &str, host: &str| server.request(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{END}"));
    for host in ["evil.test", "evil.test:9644", "localhost.evil.test", "127.0.0.1.evil.test", "EVIL.TEST."] {
        for path in ["/metrics", "/metrics?x"] {
            let response = get(path, host);
            assert!(response.starts_with("HTTP/1.1 421") && response.contains("http.allowed.hosts"), "{response}");
        }
        let ready = get("/ready", host);
        assert!(ready.starts_with("HTTP/1.1 503") && ready.ends_with("\r\n\r\n"), "{ready}");
    }
    for host in ["localhost:9644", "10.0.0.1:9644", "[fd00::1]:9644", "sakia-1:9644", "broker.example.com"] {
        assert!(get("/metrics", host).contains("sakia_test_total"), "{host}");
        assert!(get("/ready", host).ends_with("not ready: opening the log directories\n"), "{host}");
    }
    let server = TestServer::with_token(1, Some(Secret::new("s3cret")));
    let request = format!("GET /metrics HTTP/1.1\r\nHost: any.test\r\nAuthorization: Bearer s3cret\r\n{END}");
    assert!(server.request(&request).contains("sakia_test_total"));
}

#[test]
fn every_scrape_needs_the_token() {
    let server = TestServer::with_token(1, Some(Secret::new("s3cret")));
    for request in ["GET /metrics", "HEAD /metrics"] {
        for header in ["", "Authorization: Bearer wrong\r\n"] {
            let response = server.request(&format!("{request} HTTP/1.1\r\n{header}Host: x\r\n\r\n"));
            assert!(response.starts_with("HTTP/1.1 401") && response.contains("www-authenticate: Basic"), "{response}");
        }
    }
    let both =
        server.request("GET /metrics HTTP/1.1\r\nAuthorization: Bearer s3cret\r\n\r\nGET /metrics HTTP/1.1\r\n\r\n");
    assert!(both.starts_with("HTTP/1.1 200") && both.contains("HTTP/1.1 401"), "{both}");
}

#[test]
fn silent_peers_are_closed_and_do_not_lock_out_a_scraper() {
    const PORT: u16 = 8080;
    let world = World::new(1);
    let broker = world.machine("broker");
    let scraper = world.machine("scraper");
    world.spawn_client(&broker, async {
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], PORT))).unwrap();
        serve_broker(listener, Registry::new(), Some(Secret::new("s3cret")));
        std::future::pending::<()>().await;
    });
    world.run_for(Duration::from_millis(10));
    let client = async {
        let receive = async |stream: &Stream| stream.recv(bytes::BytesMut::with_capacity(64)).await.1;
        let send = async |text: &'static str| {
            let stream = Stream::connect("broker", PORT).await.unwrap();
            stream.send(Bytes::from_static(text.as_bytes())).await.unwrap();
            stream
        };
        let mut stalled = Vec::new();
        for _ in 0..3 * CONNECTIONS_MAX {
            stalled.push(send("GET / HT").await);
        }
        let response = receive(&send("GET /metrics HTTP/1.1\r\nAuthorization: Bearer s3cret\r\n\r\n").await).await;
        assert!(response.starts_with(b"HTTP/1.1 200"));
        let started = now();
        for stream in &stalled {
            assert!(receive(stream).await.is_empty());
        }
        now() - started
    };
    assert!(world.block_on(&scraper, Duration::from_mins(1), client).unwrap() < Duration::from_secs(6));
}
