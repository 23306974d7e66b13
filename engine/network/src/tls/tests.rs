//! Tests of TLS listeners and peer connections in the simulator.

mod storms;

use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519};
use sakia_io::sim::{Client, Machine, World};
use sakia_io::{Listener, Stream, TaskPriority, fs, sleep, spawn};
use sakia_metrics::Registry;
use sakia_protocol::api::ApiKey;
use sakia_security::Secret;
use sakia_security::config::{
    ClientAuth, ClientSecurityConfig, ListenerSecurityConfig, SecurityConfig, StoreSource, TlsConfig,
};

use crate::acceptor::{Acceptor, AcceptorConfig};
use crate::connection::{ConnectionLimits, LocalFuture, Request, RequestHandler, Response};
use crate::connection_quotas::tests as quota_tests;
use crate::node_security::NodeSecurity;
use crate::peer::{PeerAddress, PeerClient};
use crate::request_memory::RequestMemory;
use crate::transport::Transport;
use crate::unauthenticated::UnauthenticatedConnections;

const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(8);
const PORT: u16 = 9093;
const KEYSTORE: &str = "/keystore.pem";
const LIMIT: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// Issues Ed25519 certificates, whose signatures have a fixed size.
struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { certificate: params.self_signed(&key).unwrap().pem(), issuer: Issuer::new(params, key) }
    }

    fn keystore(&self, name: &str) -> String {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        key.serialize_pem() + &params.signed_by(&key, &self.issuer).unwrap().pem()
    }

    /// Returns settings that trust this CA.
    fn config(&self, keystore: StoreSource) -> TlsConfig {
        TlsConfig {
            keystore: Some(keystore),
            truststore: Some(inline(&self.certificate)),
            client_auth: ClientAuth::Required,
            principal_mapping_rules: "RULE:CN=(alice)/$1/".to_owned(),
            ..TlsConfig::default()
        }
    }
}

fn inline(text: &str) -> StoreSource {
    StoreSource::Pem(Secret::new(text))
}

fn server_config(tls: TlsConfig) -> SecurityConfig {
    let listener = ListenerSecurityConfig { tls: Some(tls), sasl: None };
    SecurityConfig { listeners: [("TLS".to_owned(), listener)].into(), ..SecurityConfig::default() }
}

async fn load_client(tls: TlsConfig) -> NodeSecurity {
    let inter_broker = ClientSecurityConfig { tls: Some(tls), sasl: None };
    NodeSecurity::load(&SecurityConfig { inter_broker, ..SecurityConfig::default() }, &Registry::new()).await.unwrap()
}

async fn peer(tls: TlsConfig) -> PeerClient {
    let address =
        PeerAddress { host: "broker".to_owned(), port: PORT, client_id: String::new(), max_response_bytes: 8 << 20 };
    load_client(tls).await.inter_broker().client(address, TaskPriority::Foreground)
}

/// Opens a connection without the peer client.
async fn connect(tls: TlsConfig) -> Result<Transport, super::HandshakeError> {
    let connector = load_client(tls).await.inter_broker().tls.clone().unwrap();
    connector.connect(Stream::connect("broker", PORT).await.unwrap(), "broker").await
}

/// Returns the principal that the server sees.
async fn who_am_i(peer: &PeerClient) -> Option<Bytes> {
    peer.call_raw(ApiKey::Metadata, Bytes::new(), 2 * SECOND).await.ok()
}

/// Responds with the client's principal, followed by the body of the request.
struct EchoHandler;

impl RequestHandler for EchoHandler {
    type ConnectionState = ();

    crate::connection::without_sasl!();

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        let name = request.principal.name().as_bytes();
        let body = request.body();
        let length = u32::try_from(4 + name.len() + body.len()).unwrap().to_be_bytes();
        let head = [&length[..], &request.correlation_id.to_be_bytes(), name].concat();
        Box::pin(std::future::ready(Response::Frame(vec![head.into(), body])))
    }
}

/// A broker whose listener requires client certificates, and whose keystore is a file.
struct Fixture {
    world: World,
    broker: Machine,
    clients: Machine,
    ca: Authority,
    security: NodeSecurity,
    registry: Registry,
    _server: Client<()>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_limits(20_000, 128 << 20)
    }

    fn with_limits(max_connections: usize, request_bytes: usize) -> Self {
        let world = World::new(1);
        let ca = Authority::new();
        let registry = Registry::new();
        let broker = world.machine("broker");
        let clients = world.machine("clients");
        let config = server_config(ca.config(StoreSource::File { path: KEYSTORE.into(), password: None }));
        let keystore = ca.keystore("broker");
        let metrics = registry.clone();
        let load = async move {
            fs::replace_file(Path::new(KEYSTORE), keystore.into()).await.unwrap();
            NodeSecurity::load(&config, &metrics).await.unwrap()
        };
        let security = world.block_on(&broker, LIMIT, load).unwrap();
        let config = AcceptorConfig {
            limits: ConnectionLimits {
                max_request_bytes: 8 << 20,
                idle_timeout: Duration::from_mins(10),
                authentication_timeout: AUTHENTICATION_TIMEOUT,
            },
            request_memory: RequestMemory::new(request_bytes),
            connection_policy: Box::new(move || quota_tests::policy(max_connections, Default::default())),
            connection_quotas: quota_tests::quotas(),
            next_connection_id: Arc::default(),
            metrics: None,
        };
        let credentials = security.clone();
        let server = world.spawn_client(&broker, async move {
            let _reloading = credentials.watch_stores();
            let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], PORT))).unwrap();
            Acceptor::new(Rc::new(EchoHandler), config).run(listener, credentials.listener("TLS")).await;
        });
        world.run_for(Duration::from_millis(10));
        Self { world, broker, clients, ca, security, registry, _server: server }
    }

    fn client(&self, name: &str) -> TlsConfig {
        self.ca.config(inline(&self.ca.keystore(name)))
    }

    fn run<T: 'static>(&self, client: impl Future<Output = T> + 'static) -> T {
        self.world.block_on(&self.clients, LIMIT, client).unwrap()
    }

    fn is_served(&self, tls: &TlsConfig) -> bool {
        let tls = tls.clone();
        self.run(async move { who_am_i(&peer(tls).await).await.is_some() })
    }

    fn write_keystore(&self, content: String) {
        let write = fs::replace_file(Path::new(KEYSTORE), content.into());
        self.world.block_on(&self.broker, LIMIT, write).unwrap().unwrap();
        self.world.run_for(6 * SECOND);
    }

    fn failures(&self) -> usize {
        let mut text = String::new();
        self.registry.render(&mut text);
        let name = "kafka_server_socket_server_metrics_failed_authentication_total{";
        text.lines().find(|line| line.starts_with(name)).unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    }
}

#[test]
fn pipelined_requests_of_all_sizes_carry_the_mapped_principal() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let fixture = Fixture::new();
        let tls = TlsConfig { protocols: vec![protocol.to_owned()], ..fixture.client("alice") };
        fixture.run(async move {
            let peer = Rc::new(peer(tls).await);
            let echo = |length: usize| {
                let peer = peer.clone();
                let body = Bytes::from(b"0123456".repeat(length / 7));
                spawn(TaskPriority::Foreground, async move {
                    let response = peer.call_raw(ApiKey::Produce, body.clone(), LIMIT).await.unwrap();
                    assert!(response[..5] == *b"alice" && response[5..] == body, "{length} bytes");
                })
            };
            // The pause lets the buffers of the connection shrink.
            for pause in [3 * SECOND, Duration::ZERO] {
                for call in [0, 100, 4090, 16_380, 70_000, 1_200_000, 7, 300_000, 20_000].map(echo) {
                    call.await;
                }
                sleep(pause).await;
            }
        });
    }
}

#[test]
fn interrupted_receive_loses_no_part_of_a_record() {
    let fixture = Fixture::new();
    let tls = fixture.client("alice");
    let acceptor = fixture.security.listener("TLS").tls.unwrap();
    let data: Bytes = b"0123456".repeat(100_000).into();
    let sent = data.clone();
    let _server = fixture.world.spawn_client(&fixture.broker, async move {
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], PORT + 1))).unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let attempt = UnauthenticatedConnections::new(LIMIT).register(peer.ip(), 0);
        let (transport, _) = acceptor.accept(stream, &attempt).await.unwrap();
        transport.send(sent).await.unwrap();
        transport.close_gracefully().await;
    });
    let (received, interruptions) = fixture.run(async move {
        let connector = load_client(tls).await.inter_broker().tls.clone().unwrap();
        sleep(SECOND).await;
        let transport = connector.connect(Stream::connect("broker", PORT + 1).await.unwrap(), "broker").await.unwrap();
        let mut received = Vec::new();
        let mut interruptions = 0;
        loop {
            match transport.recv_until(BytesMut::with_capacity(3000), sleep(Duration::from_micros(5))).await {
                (Ok(0), _) => return (received, interruptions),
                (Ok(_), buffer) => received.extend_from_slice(&buffer),
                (Err(error), _) if error.kind() == std::io::ErrorKind::Interrupted => interruptions += 1,
                (Err(error), _) => panic!("{error}"),
            }
        }
    });
    assert!(received == data && interruptions > 0, "{} bytes, {interruptions} interruptions", received.len());
}

#[test]
fn rejected_client_receives_the_alert_although_it_keeps_sending() {
    let fixture = Fixture::new();
    let cases = [
        (fixture.ca.config(inline(&Authority::new().keystore("alice"))), "UnknownCA"),
        (TlsConfig { keystore: None, ..fixture.client("alice") }, "CertificateRequired"),
    ];
    for (tls, alert) in cases {
        let error = fixture.run(async move {
            let transport = connect(tls).await.unwrap();
            transport.send(vec![0; 100_000].into()).await.unwrap();
            sleep(SECOND / 10).await;
            transport.recv(BytesMut::with_capacity(10)).await.0.unwrap_err().to_string()
        });
        assert!(error.contains(alert), "{error}");
    }
    assert!(!fixture.is_served(&fixture.client("unmapped")));
    fixture.world.run_for(SECOND);
    assert_eq!(fixture.failures(), 3);
}

#[test]
fn plaintext_and_oversized_handshakes_fail_at_once_and_port_probes_are_ignored() {
    let fixture = Fixture::new();
    // A ClientHello of almost 64 KiB, in records of the given size.
    let hello = |record_bytes: u16| {
        let message = [&[1, 0, 0xff, 0xf0][..], &[0; 0xfff0]].concat();
        let header = [&[22, 3, 1][..], &record_bytes.to_be_bytes()].concat();
        message.chunks(record_bytes.into()).flat_map(|part| [&header[..], part].concat()).collect::<Vec<u8>>()
    };
    let cases = [Vec::new(), vec![0, 0, 0, 20, 0, 18], hello(0x4000)[..50_000].to_vec(), hello(4)[..9000].to_vec()];
    for (failures, bytes) in cases.into_iter().enumerate() {
        let bytes = Bytes::from(bytes);
        fixture.run(async move {
            let stream = Stream::connect("broker", PORT).await.unwrap();
            stream.send(bytes).await.unwrap();
            sleep(SECOND).await;
        });
        fixture.world.run_for(2 * AUTHENTICATION_TIMEOUT);
        assert_eq!(fixture.failures(), failures);
    }
}

#[test]
fn stalled_handshakes_are_bounded_and_do_not_lock_out_other_clients() {
    const CONNECTIONS_MAX: usize = 1024;
    const STALLED: usize = 3 * CONNECTIONS_MAX;
    let fixture = Fixture::with_limits(CONNECTIONS_MAX, 128 << 20);
    let alice = fixture.client("alice");
    let attacker = fixture.world.machine("attacker");
    // This connection is the oldest, but it comes from another address.
    let slow = fixture.world.spawn_client(&fixture.clients, async move {
        let connector = load_client(alice).await.inter_broker().tls.clone().unwrap();
        let stream = Stream::connect("broker", PORT).await.unwrap();
        sleep(3 * SECOND).await;
        connector.connect(stream, "broker").await.is_ok()
    });
    fixture.world.run_for(SECOND / 10);
    let _flood = fixture.world.spawn_client(&attacker, async {
        let mut streams = Vec::new();
        for _ in 0..STALLED / 64 {
            let connect = |()| spawn(TaskPriority::Foreground, Stream::connect("broker", PORT));
            for connecting in [(); 64].map(connect) {
                streams.push(connecting.await.unwrap());
            }
        }
        let _ = streams[STALLED - 1].send(Bytes::from_static(&[22, 3, 1, 2, 0, 1])).await;
        std::future::pending::<()>().await;
    });
    fixture.world.run_for(2 * SECOND);
    assert_eq!(fixture.failures(), STALLED + 1 - CONNECTIONS_MAX);
    assert!(fixture.is_served(&fixture.client("alice")));
    fixture.world.run_for(AUTHENTICATION_TIMEOUT);
    assert_eq!((slow.take(), fixture.failures()), (Some(true), STALLED));
}

#[test]
fn valid_keystore_replaces_the_certificate_of_new_connections() {
    let fixture = Fixture::new();
    let new_ca = Authority::new();
    let old = fixture.client("alice");
    let new = TlsConfig { truststore: Some(inline(&new_ca.certificate)), ..old.clone() };
    let open = fixture.world.spawn_client(&fixture.clients, {
        let old = old.clone();
        async move {
            let peer = peer(old).await;
            who_am_i(&peer).await.unwrap();
            sleep(LIMIT).await;
            who_am_i(&peer).await
        }
    });
    let keystore = new_ca.keystore("broker");
    let other = new_ca.keystore("broker");
    let split = keystore.find("-----BEGIN CERTIFICATE").unwrap();
    fixture.write_keystore([&other[..split], &keystore[split..]].concat());
    assert_eq!((fixture.is_served(&old), fixture.is_served(&new)), (true, false), "the key does not match");
    fixture.write_keystore(keystore);
    assert_eq!((fixture.is_served(&old), fixture.is_served(&new)), (false, true));
    fixture.world.run_for(LIMIT);
    assert_eq!(open.take().unwrap().unwrap(), "alice", "an open connection is not affected");

    fixture.security.reconfigure(&server_config(fixture.client("broker")));
    fixture.world.run_for(SECOND / 10);
    assert_eq!((fixture.is_served(&old), fixture.is_served(&new)), (true, false));
}

#[test]
fn rotated_keystore_is_not_undone_by_an_unrelated_dynamic_config() {
    let fixture = Fixture::new();
    let new_ca = Authority::new();
    let client = TlsConfig { truststore: Some(inline(&new_ca.certificate)), ..fixture.client("alice") };
    let rotated = server_config(fixture.ca.config(inline(&new_ca.keystore("broker"))));
    let security = fixture.security.clone();
    let _rotating = fixture.world.spawn_client(&fixture.broker, async move {
        let updates = crate::node_security::CredentialUpdates::default();
        updates.send(rotated);
        security.watch_credentials(updates).await;
    });
    fixture.world.run_for(SECOND);
    assert!(fixture.is_served(&client));
    let at_startup = fixture.ca.config(StoreSource::File { path: KEYSTORE.into(), password: None });
    fixture.security.reconfigure(&server_config(at_startup));
    fixture.world.run_for(10 * SECOND);
    assert!(fixture.is_served(&client));
}
