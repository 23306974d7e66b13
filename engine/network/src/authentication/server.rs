//! Runs the server's state machine on a connection, and tracks the session that results.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::{Instant, now, random_bytes, sleep, timeout, wall_clock_ms};
use sakia_metadata::scram::ScramCredentials;
use sakia_metrics::LimitGauge;
use sakia_protocol::api::ApiKey;
use sakia_protocol::header::LENGTH_BYTES;
use sakia_security::config::SaslServerConfig;
use sakia_security::sasl::{PeerText, ServerContext};
use usize_cast::IntoUsize;

use super::exchange::{Exchange, Identity, Rejection, Step, Success};
use super::oauth::Jwks;
use crate::connection::{CloseReason, Connection, RequestHandler, Response, describe_foreign_protocol};
use crate::metrics::AuthenticationMetrics;
use crate::rotating::Rotating;
use crate::transport::Transport;
use crate::unauthenticated::Attempt;

/// The size of the first buffer for a frame. It doubles as the frame arrives.
const FRAME_BUFFER_BYTES_MIN: usize = 2 << 10;

/// The number of copies of a client's message that a mechanism may keep until the next one.
const RETAINED_COPIES: usize = 3;

/// The limit of `connection.failed.authentication.delay.ms`. It bounds the lifetime of a rejected connection.
const FAILURE_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long a SCRAM exchange waits for a starting node to load its metadata, and how often it checks. After the
/// timeout, the connection is closed without an error, and the client retries.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The minimum time between two re-authentications of a connection, as in Kafka.
const REAUTHENTICATION_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The number of ApiVersions requests before an authentication. A client needs two if its first version is too new.
const API_VERSIONS_REQUESTS_MAX: usize = 4;

/// The position of the error code in an ApiVersions response, which follows the correlation ID in every version.
const API_VERSIONS_ERROR_AT: usize = LENGTH_BYTES + size_of::<i32>();

/// The SASL settings and the signing keys of a listener, which all shards share.
pub struct SaslListener {
    pub(crate) config: Rotating<SaslServerConfig>,
    /// Present if OAUTHBEARER is enabled.
    pub(crate) jwks: Option<Arc<Jwks>>,
    pub(crate) metrics: AuthenticationMetrics,
    /// The use of `sasl.server.max.receive.size` by clients that have authenticated.
    pub(crate) frame_usage: LimitGauge,
}

impl SaslListener {
    pub fn config(&self) -> Arc<SaslServerConfig> {
        self.config.current()
    }

    /// Rejects a frame of an authentication that has `length` bytes without its prefix, if that is too many.
    pub(crate) fn check_frame_size(&self, length: usize) -> Result<(), CloseReason> {
        let limit = self.config().max_frame_bytes;
        if length <= limit {
            return Ok(());
        }
        Err(CloseReason::Rejected(format!(
            "a frame has {length} bytes, but sasl.server.max.receive.size is {limit}; check the client's \
             security.protocol and the size of its token"
        )))
    }
}

/// An authentication that expires (KIP-368).
pub(crate) struct Session {
    listener: Arc<SaslListener>,
    identity: Identity,
    expires_at: Cell<Instant>,
    next_reauthentication_at: Cell<Instant>,
}

/// What a connection with a [`Session`] does with a request.
pub(crate) enum Admission {
    /// The request goes to the handler.
    Serve,
    /// The request starts a re-authentication.
    Reauthenticate,
    Close(String),
}

/// Authenticates the client of a new connection, and sets the connection's principal and session.
///
/// Nothing beyond the last SASL frame is read, so a request that the client has pipelined stays in the transport.
pub(crate) async fn authenticate(
    listener: &Arc<SaslListener>,
    connection: &mut Connection,
    handler: &impl RequestHandler,
    attempt: &Attempt,
) -> Result<(), CloseReason> {
    let driver = Driver { listener, connection, handler, attempt: Some(attempt) };
    let mut retained_bytes = 0;
    let next_frame = async || {
        let on_buffers = |bytes| attempt.record_buffers(retained_bytes + bytes);
        let frame = read_frame(listener, &driver.connection.transport, on_buffers).await?;
        retained_bytes = RETAINED_COPIES * frame.len();
        Ok(frame)
    };
    let success = driver.run(None, next_frame).await?;
    if !success.supports_reauthentication {
        listener.metrics.successes_without_reauthentication.increment();
    }
    connection.principal = success.identity.principal.clone().into();
    connection.session = success.lifetime.map(|lifetime| Session {
        listener: listener.clone(),
        identity: success.identity,
        expires_at: Cell::new(now() + lifetime),
        next_reauthentication_at: Cell::new(now()),
    });
    Ok(())
}

impl Session {
    pub(crate) fn listener(&self) -> &SaslListener {
        &self.listener
    }

    /// Decides about a request that has been received completely. An expired session can still be renewed.
    pub(crate) fn admit(&self, api_key: ApiKey) -> Admission {
        let now = now();
        if api_key == ApiKey::SaslHandshake && now >= self.next_reauthentication_at.get() {
            self.next_reauthentication_at.set(now + REAUTHENTICATION_INTERVAL_MIN);
            return Admission::Reauthenticate;
        }
        if now < self.expires_at.get() {
            return Admission::Serve;
        }
        self.listener.metrics.expired_sessions.increment();
        Admission::Close(format!("the SASL session of {} has expired and was not renewed", self.user()))
    }

    /// Runs a re-authentication. The first of its frames is the handshake. No other response may be pending.
    ///
    /// As in Kafka, only the connection's idle timeout limits how long the client takes.
    pub(crate) async fn reauthenticate(
        &self,
        connection: &Connection,
        handler: &impl RequestHandler,
        next_frame: impl AsyncFnMut() -> Result<Bytes, CloseReason>,
    ) -> Result<(), CloseReason> {
        let driver = Driver { listener: &self.listener, connection, handler, attempt: None };
        let cause = match driver.run(Some(self.identity.clone()), next_frame).await {
            Ok(success) => {
                // The mechanism and its settings are unchanged, so the new session has a lifetime too.
                self.expires_at.set(now() + success.lifetime.unwrap_or_default());
                self.listener.metrics.reauthentications.increment();
                return Ok(());
            }
            Err(CloseReason::Disconnected) => return Err(CloseReason::Disconnected),
            Err(CloseReason::Rejected(cause)) => cause,
        };
        self.listener.metrics.failed_reauthentications.increment();
        let user = self.user();
        let listener = &connection.listener.name;
        Err(CloseReason::Rejected(format!("re-authentication of {user} failed on listener {listener}: {cause}")))
    }

    fn user(&self) -> PeerText {
        self.identity.principal.name().into()
    }
}

/// Performs the I/O of one [`Exchange`].
struct Driver<'a, H> {
    listener: &'a SaslListener,
    connection: &'a Connection,
    handler: &'a H,
    /// `None` in a re-authentication.
    attempt: Option<&'a Attempt>,
}

impl<H: RequestHandler> Driver<'_, H> {
    async fn run(
        &self,
        previous: Option<Identity>,
        mut next_frame: impl AsyncFnMut() -> Result<Bytes, CloseReason>,
    ) -> Result<Success, CloseReason> {
        let mut exchange = Exchange::new(previous);
        let mut largest_frame = 0;
        let mut api_versions_requests = 0;
        loop {
            // Some clients close the connection instead of acknowledging an error challenge.
            let frame = match next_frame().await {
                Ok(frame) => frame,
                Err(failure) => return Err(exchange.reported_reason().map_or(failure, CloseReason::Rejected)),
            };
            largest_frame = largest_frame.max(frame.len());
            let response = match self.evaluate_in_turn(&mut exchange, &frame).await {
                Step::ApiVersions if api_versions_requests == API_VERSIONS_REQUESTS_MAX => {
                    return Err(CloseReason::Rejected("too many unsupported ApiVersions requests".to_owned()));
                }
                Step::ApiVersions => {
                    api_versions_requests += 1;
                    self.respond_to_api_versions(&mut exchange, frame)?
                }
                Step::Continue(response) => {
                    self.record_step();
                    response
                }
                Step::Authenticated(success) => {
                    self.record_step();
                    self.listener.frame_usage.record(largest_frame, self.listener.config().max_frame_bytes);
                    self.send(success.response.clone()).await?;
                    return Ok(success);
                }
                Step::Rejected(rejection) => {
                    drop(frame);
                    self.record_step();
                    return Err(Box::pin(self.reject(rejection)).await);
                }
            };
            self.send(response).await?;
        }
    }

    async fn send(&self, response: Bytes) -> Result<(), CloseReason> {
        self.connection.transport.send(response).await.map_err(|_| CloseReason::Disconnected)
    }

    fn record_step(&self) {
        if let Some(attempt) = self.attempt {
            attempt.record_step();
        }
    }

    async fn evaluate_in_turn(&self, exchange: &mut Exchange, frame: &Bytes) -> Step {
        // The box keeps the state of the evaluation out of the connections that wait for their clients.
        let step = Box::pin(self.evaluate(exchange, frame));
        let Some(attempt) = self.attempt else { return step.await };
        let in_turn = async {
            attempt.wait_for_sasl_turn().await;
            step.await
        };
        attempt.wait_for_node(in_turn).await
    }

    async fn evaluate(&self, exchange: &mut Exchange, frame: &Bytes) -> Step {
        let credentials = if exchange.needs_scram_credentials() {
            timeout(METADATA_TIMEOUT, self.wait_for_scram_credentials()).await
        } else {
            Ok(Arc::default())
        };
        // Without an error response, clients retry. They would not retry after SASL_AUTHENTICATION_FAILED.
        let Ok(credentials) = credentials else {
            return Step::Rejected("this node is starting and has not loaded the SCRAM users yet".to_owned().into());
        };
        let on_frame = |exchange: &mut Exchange| {
            let keys = self.listener.jwks.as_ref().map(|jwks| jwks.keys()).unwrap_or_default();
            let context = ServerContext {
                config: &self.listener.config(),
                scram_credentials: &credentials,
                signing_keys: &keys,
                now_ms: wall_clock_ms(),
                nonce: random_bytes(),
            };
            exchange.on_frame(frame, &context)
        };
        let before = exchange.clone();
        let step = on_frame(exchange);
        if !exchange.is_signing_key_unknown() {
            return step;
        }
        let Some(jwks) = &self.listener.jwks else { return step };
        jwks.refresh().await;
        *exchange = before;
        on_frame(exchange)
    }

    async fn wait_for_scram_credentials(&self) -> Arc<ScramCredentials> {
        loop {
            if let Some(credentials) = self.handler.scram_credentials() {
                return credentials;
            }
            sleep(METADATA_POLL_INTERVAL).await;
        }
    }

    fn respond_to_api_versions(&self, exchange: &mut Exchange, frame: Bytes) -> Result<Bytes, CloseReason> {
        let response = match self.connection.parse_request(frame).map(|request| self.handler.api_versions(&request)) {
            Some(Response::Frame(parts)) => Bytes::from(parts.concat()),
            _ => return Err(CloseReason::Rejected("invalid ApiVersions request".to_owned())),
        };
        if response.get(API_VERSIONS_ERROR_AT..).is_some_and(|body| body.starts_with(&[0, 0])) {
            exchange.on_api_versions_sent();
            self.record_step();
        }
        Ok(response)
    }

    async fn reject(&self, rejection: Rejection) -> CloseReason {
        sleep(self.listener.config().failure_delay.min(FAILURE_DELAY_MAX)).await;
        if let Some(response) = rejection.response
            && self.send(response).await.is_ok()
        {
            self.connection.transport.close_gracefully().await;
        }
        CloseReason::Rejected(rejection.reason)
    }
}

/// Reads exactly one frame, outside the request memory budget. Returns it without its length prefix. `on_buffers`
/// receives the size of the buffers before each read.
async fn read_frame(
    listener: &SaslListener,
    transport: &Transport,
    on_buffers: impl Fn(usize),
) -> Result<Bytes, CloseReason> {
    let head = read_exact(transport, LENGTH_BYTES, &on_buffers).await?;
    let head: [u8; LENGTH_BYTES] = *head.first_chunk().expect("the length prefix has been read");
    let length = u32::from_be_bytes(head).into_usize();
    match listener.check_frame_size(length) {
        Ok(()) => read_exact(transport, length, &on_buffers).await,
        Err(failure) if head[0] == 0 => Err(failure),
        Err(_) => Err(CloseReason::Rejected(describe_foreign_protocol(&head).to_owned())),
    }
}

async fn read_exact(transport: &Transport, length: usize, on_buffers: impl Fn(usize)) -> Result<Bytes, CloseReason> {
    let mut buffer = BytesMut::new();
    while buffer.len() < length {
        if buffer.len() == buffer.capacity() {
            let capacity = (2 * buffer.len()).max(FRAME_BUFFER_BYTES_MIN).min(length);
            let mut larger = BytesMut::with_capacity(capacity);
            // A read fills all spare capacity, so any excess is removed.
            drop(larger.split_off(capacity));
            larger.extend_from_slice(&buffer);
            buffer = larger;
        }
        buffer = match transport.recv_metered(buffer, &on_buffers).await {
            (Ok(1..), filled) => filled,
            (Err(error), _) if error.kind() == std::io::ErrorKind::InvalidData => {
                return Err(CloseReason::Rejected(error.to_string()));
            }
            _ => return Err(CloseReason::Disconnected),
        };
    }
    Ok(buffer.freeze())
}
