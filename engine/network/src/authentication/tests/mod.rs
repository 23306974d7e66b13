//! Tests of SASL on whole connections in the simulator, and their fixture.

mod listener;
mod mutated_frames;
mod rotation;
mod sessions;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::{Bytes, BytesMut};
use ring::signature::{Ed25519KeyPair, KeyPair};
use sakia_io::sim::{Machine, World};
use sakia_io::{Listener, Stream, TaskPriority, fs, now, sleep, spawn, wall_clock_ms};
use sakia_metadata::scram::{ScramCredentials, ScramMechanism};
use sakia_metrics::Registry;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request as WireRequest};
use sakia_protocol::codec::{Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request, encode_response};
use sakia_protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use sakia_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use sakia_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use sakia_security::Secret;
use sakia_security::config::{
    JwtValidatorConfig, ListenerSecurityConfig, SaslClientConfig, SaslServerConfig, SecurityConfig, TokenSource,
};
use sakia_security::sasl::scram::{derive_credential, salt_password};
use sakia_security::sasl::{Mechanism, SaslClient};
use serde_json::json;
use usize_cast::IntoUsize;

use super::reject_sasl_request;
use crate::acceptor::{Acceptor, AcceptorConfig};
use crate::connection::{ConnectionLimits, LocalFuture, Request, RequestHandler, Response};
use crate::connection_quotas::tests as quota_tests;
use crate::node_security::NodeSecurity;
use crate::request_memory::RequestMemory;

const CONNECTIONS_MAX: usize = 100;
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(8);
const FRAME_BYTES_MAX: usize = 512 << 10;
const PASSWORD: &str = "correct horse";
const FAILURE_DELAY: Duration = Duration::from_millis(100);
const METADATA_VERSION: i16 = 2;

/// `alice` and `bob` have the same password for every mechanism.
static CREDENTIALS: LazyLock<Arc<ScramCredentials>> = LazyLock::new(|| {
    let by_mechanism = BTreeMap::from(ScramMechanism::ALL.map(|mechanism| {
        let salted = salt_password(mechanism, &Secret::new(PASSWORD), b"salt", 4096);
        (mechanism, derive_credential(mechanism, &salted, b"salt", 4096))
    }));
    Arc::new(["alice", "bob"].map(|user| (user.to_owned(), by_mechanism.clone())).into())
});

fn signing_key(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap()
}

fn jwks(id: u8) -> Vec<u8> {
    let x = BASE64_URL_SAFE_NO_PAD.encode(signing_key(id).public_key());
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": x}]}).to_string().into_bytes()
}

/// Returns a token for `alice`.
fn token(key_id: u8, expires_at_ms: i64) -> Secret {
    sign(key_id, &json!({"sub": "alice", "iat": 0, "exp": expires_at_ms / 1000}))
}

fn sign(key_id: u8, claims: &serde_json::Value) -> Secret {
    let header = json!({"alg": "EdDSA", "kid": key_id.to_string()});
    let message = [&header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = BASE64_URL_SAFE_NO_PAD.encode(signing_key(key_id).sign(message.as_bytes()));
    Secret::new(format!("{message}.{signature}"))
}

fn plain(user: &str, password: &str) -> SaslClientConfig {
    SaslClientConfig::Plain { username: user.to_owned(), password: Secret::new(password) }
}

fn scram(mechanism: ScramMechanism, password: &str) -> SaslClientConfig {
    SaslClientConfig::Scram { mechanism, username: "alice".to_owned(), password: Secret::new(password) }
}

fn oauthbearer() -> SaslClientConfig {
    SaslClientConfig::OAuthBearer { token: TokenSource::File("/token".into()), extensions: BTreeMap::new() }
}

/// Returns valid credentials of `alice` for each mechanism.
fn all_mechanisms() -> [SaslClientConfig; 4] {
    let [sha_256, sha_512] = ScramMechanism::ALL.map(|mechanism| scram(mechanism, PASSWORD));
    [plain("alice", PASSWORD), sha_256, sha_512, oauthbearer()]
}

/// Returns the settings of a listener with all mechanisms.
fn server_config(session_lifetime: Option<Duration>) -> SaslServerConfig {
    let mut config = SaslServerConfig {
        plain: Some(["alice", "bob"].map(|user| (user.to_owned(), Secret::new(PASSWORD))).into()),
        scram: ScramMechanism::ALL.to_vec(),
        oauthbearer: Some(JwtValidatorConfig {
            jwks_url: "file:///jwks".to_owned(),
            jwks_refresh_interval: Duration::from_mins(1),
            subject_claim: "sub".to_owned(),
            ..JwtValidatorConfig::default()
        }),
        failure_delay: FAILURE_DELAY,
        max_frame_bytes: FRAME_BYTES_MAX,
        ..SaslServerConfig::default()
    };
    let lifetimes = Mechanism::enabled_in(&config).filter_map(|it| Some((it.to_string(), session_lifetime?))).collect();
    config.max_session_lifetimes = lifetimes;
    config
}

fn security_config(session_lifetime: Option<Duration>) -> SecurityConfig {
    let listener = ListenerSecurityConfig { tls: None, sasl: Some(server_config(session_lifetime)) };
    SecurityConfig { listeners: [("SASL".to_owned(), listener)].into(), ..SecurityConfig::default() }
}

/// Responds to any request with a Metadata response whose cluster ID is the client's principal.
#[derive(Default)]
struct PrincipalHandler {
    credentials: RefCell<Option<Arc<ScramCredentials>>>,
    response_delay: Cell<Duration>,
    started: Cell<usize>,
}

impl RequestHandler for PrincipalHandler {
    type ConnectionState = ();

    async fn start(self: &Rc<Self>, request: Request, (): &()) -> LocalFuture<Response> {
        if matches!(request.api_key, ApiKey::SaslHandshake | ApiKey::SaslAuthenticate) {
            return Box::pin(std::future::ready(reject_sasl_request(&request)));
        }
        self.started.set(self.started.get() + 1);
        let delay = sleep(self.response_delay.get());
        let body = MetadataResponse { cluster_id: Some(request.principal.to_string()), ..MetadataResponse::default() };
        let frame = encode_response(ApiKey::Metadata, METADATA_VERSION, request.correlation_id, &body).unwrap();
        Box::pin(async move {
            delay.await;
            Response::Frame(vec![frame])
        })
    }

    /// Treats version 1 as unsupported.
    fn api_versions(&self, request: &Request) -> Response {
        let error = if request.api_version == 1 { ErrorCode::UnsupportedVersion } else { ErrorCode::None };
        let body = ApiVersionsResponse { error_code: error.code(), ..ApiVersionsResponse::default() };
        Response::Frame(vec![encode_response(request.api_key, request.api_version, 0, &body).unwrap()])
    }

    fn scram_credentials(&self) -> Option<Arc<ScramCredentials>> {
        self.credentials.borrow().clone()
    }
}

/// The server of a test. Its clients run on the same machine, so that a test can change the server's files.
struct Server {
    handler: Rc<PrincipalHandler>,
    registry: Registry,
    security: NodeSecurity,
}

impl Server {
    async fn start(session_lifetime: Option<Duration>) -> Self {
        fs::replace_file("/jwks".as_ref(), jwks(1)).await.unwrap();
        let handler = Rc::<PrincipalHandler>::default();
        let registry = Registry::new();
        handler.credentials.replace(Some(CREDENTIALS.clone()));
        let security = NodeSecurity::load(&security_config(session_lifetime), &registry).await.unwrap();
        let config = AcceptorConfig {
            limits: ConnectionLimits {
                max_request_bytes: 1 << 20,
                idle_timeout: Duration::from_mins(10),
                authentication_timeout: AUTHENTICATION_TIMEOUT,
            },
            request_memory: RequestMemory::new(64 << 20),
            connection_policy: Box::new(|| quota_tests::policy(CONNECTIONS_MAX, Default::default())),
            connection_quotas: quota_tests::quotas().with_gauge(registry.limits().gauge("max.connections")),
            next_connection_id: Arc::default(),
            metrics: None,
        };
        let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], 9092))).unwrap();
        let accepting = Acceptor::new(handler.clone(), config).run(listener, security.listener("SASL"));
        spawn(TaskPriority::Foreground, accepting).detach();
        Self { handler, registry, security }
    }

    /// Returns the highest use of a limit in percent, since the previous call for any limit.
    fn usage(&self, setting: &str) -> u8 {
        self.registry.limits().take_peaks().into_iter().find(|(name, _)| *name == setting).unwrap().1
    }

    /// Returns one of Kafka's socket server metrics, after the server has finished closing connections.
    async fn metric(&self, name: &str) -> u64 {
        sleep(Duration::from_secs(1)).await;
        let mut page = String::new();
        self.registry.render(&mut page);
        let line = page.lines().find(|line| line.starts_with(&format!("kafka_server_socket_server_metrics_{name}")));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    }
}

fn simulate(test: impl Future<Output = ()> + 'static) {
    let world = World::new(1);
    let machine: Machine = world.machine("broker");
    world.block_on(&machine, Duration::from_hours(1), test).unwrap();
}

fn frame<R: WireRequest>(request: &R, api_version: i16) -> Bytes {
    encode_request(&RequestHeader { api_key: R::KEY, api_version, correlation_id: 0, client_id: None }, request)
        .unwrap()
}

fn handshake_request(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest { mechanism: mechanism.to_owned() }
}

fn plain_request(user: &str, password: &str) -> SaslAuthenticateRequest {
    SaslAuthenticateRequest { auth_bytes: format!("\0{user}\0{password}").into() }
}

fn metadata_frame() -> Bytes {
    frame(&MetadataRequest::default(), METADATA_VERSION)
}

/// A client that sends exactly what a test tells it to. A method returns `None` if the connection was closed.
struct RawClient {
    stream: Stream,
    received: BytesMut,
}

impl RawClient {
    async fn connect() -> Self {
        Self { stream: Stream::connect("broker", 9092).await.unwrap(), received: BytesMut::new() }
    }

    async fn authenticated(config: &SaslClientConfig) -> Self {
        let mut client = Self::connect().await;
        assert_eq!(client.authenticate(config, None).await.unwrap().error_code, 0);
        client
    }

    async fn send(&self, frames: &[Bytes]) {
        let _ = self.stream.send_all(frames.to_vec()).await;
    }

    async fn next_frame(&mut self) -> Option<Bytes> {
        loop {
            let length = self.received.first_chunk().map(|head| u32::from_be_bytes(*head).into_usize());
            if let Some(length) = length.filter(|length| self.received.len() >= LENGTH_BYTES + length) {
                return Some(self.received.split_to(LENGTH_BYTES + length).freeze().slice(LENGTH_BYTES..));
            }
            let (Ok(1..), more) = self.stream.recv(BytesMut::with_capacity(4096)).await else { return None };
            self.received.extend_from_slice(&more);
        }
    }

    async fn receive<R: WireRequest>(&mut self, version: i16) -> Option<R::Response> {
        let frame = self.next_frame().await?;
        let mut reader = Reader::new(&frame);
        decode_response_header(&mut reader, R::KEY, version).unwrap();
        Some(decode_exact(&frame.slice(reader.position()..), version).unwrap())
    }

    async fn call<R: WireRequest>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        self.send(&[frame(request, version)]).await;
        self.receive::<R>(version).await
    }

    async fn principal(&mut self) -> Option<String> {
        self.call(&MetadataRequest::default(), METADATA_VERSION).await?.cluster_id
    }

    /// Runs a handshake and an exchange, and returns the last response.
    async fn authenticate(
        &mut self,
        config: &SaslClientConfig,
        token: Option<&Secret>,
    ) -> Option<SaslAuthenticateResponse> {
        assert_eq!(self.call(&handshake_request(config.mechanism().name()), 1).await?.error_code, 0);
        let (mut sasl, mut message) = SaslClient::start(config, &[7; 24], token).unwrap();
        loop {
            let response = self.call(&SaslAuthenticateRequest { auth_bytes: message.into() }, 2).await?;
            let is_accepted = response.error_code == 0;
            let next =
                if is_accepted { sasl.step(&response.auth_bytes, &mut Default::default()).unwrap() } else { None };
            match next {
                Some(next) => message = next,
                None => return Some(response),
            }
        }
    }
}

/// Returns whether a new connection can authenticate with a token that is signed with the key `key_id`.
async fn is_key_accepted(key_id: u8) -> bool {
    let token = token(key_id, wall_clock_ms() + 60_000);
    RawClient::connect().await.authenticate(&oauthbearer(), Some(&token)).await.unwrap().error_code == 0
}
