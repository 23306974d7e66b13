//! The HTTP server of a broker or controller: `/metrics` for Prometheus, `/health` and `/ready` for probes, and the
//! console at all other paths.
//!
//! The server runs on the control shard, off the data path. hyper handles HTTP/1 over the executor's own streams (see
//! `socket`), so no other async runtime is needed.
//!
//! The number of connections, the size of requests and all waits are bounded. Until a connection has sent an
//! authenticated request, it has a few seconds for each step and is closed after one response.
//! After that it holds a slot. Scrapers and browsers have separate slots, and probes need none.
//!
//! To prevent DNS rebinding, a request without a token or a client certificate gets metrics and console pages only if
//! its `Host` header is trusted.

mod socket;
#[cfg(test)]
mod tests;
mod token;

use std::cell::OnceCell;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, HeaderValue, WWW_AUTHENTICATE,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use sakia_config::BrokerConfig;
use sakia_console::{Admission, BODY_BYTES_MAX, Console, HttpPeer, UNTRUSTED_HOST_MESSAGE, is_trusted_host};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Listener, LogRateLimiter, Stream, TaskPriority, now, sleep, spawn, yield_now};
use sakia_metrics::{Format, Registry, WINDOW_TICKS};
use sakia_network::rotating::Rotating;
use sakia_network::tls::{HandshakeError, TlsAcceptor};
use sakia_network::transport::Transport;
use sakia_network::unauthenticated::{Attempt, UnauthenticatedConnections};
use sakia_security::sasl::PeerText;
use sakia_security::{Principal, Secret};

use self::socket::HyperSocket;
use self::token::TokenError;
use super::status::NodeStatus;

/// Maximum number of connections of scrapers, and separately of peers that have yet to authenticate.
const CONNECTIONS_MAX: usize = 64;

/// Maximum number of connections that browsers keep open. Each browser opens up to six.
const CONSOLE_CONNECTIONS_MAX: usize = 512;

/// How long a peer that has yet to authenticate may take for each step of the TLS handshake, and for its request.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the request line and headers. hyper responds to a larger request with 431 and closes the connection.
/// A proxy for single sign-on adds cookies and tokens of many kilobytes.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// A connection is closed after it has been idle, or has stalled in a request or response, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between rotations of the quantile windows. The ten retained windows cover five minutes.
const WINDOW_ROTATION_INTERVAL: Duration = Duration::from_secs(300 / WINDOW_TICKS as u64);

const METRICS: &str = "/metrics";
const HEALTH: &str = "/health";
const READY: &str = "/ready";

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The protection of the listener. The default is none.
#[derive(Default)]
pub(super) struct HttpSecurity {
    /// Present for HTTPS.
    pub(super) tls: Option<TlsAcceptor>,
    /// `http.auth.token`.
    pub(super) token: Option<Rotating<Secret>>,
}

/// Binds `address` and serves HTTP in background tasks of the current shard until that stops.
pub(super) fn serve(address: SocketAddr, security: HttpSecurity, handler: HttpHandler) -> io::Result<()> {
    serve_on(Listener::bind(address)?, security, handler);
    Ok(())
}

fn serve_on(listener: Listener, security: HttpSecurity, handler: HttpHandler) {
    spawn(TaskPriority::Background, run_window_rotation_loop(handler.registry.clone())).detach();
    let server = HttpServer {
        security,
        handler,
        unauthenticated: UnauthenticatedConnections::new(UNAUTHENTICATED_TIMEOUT),
        scraper_connections: Semaphore::new(CONNECTIONS_MAX),
        console_connections: Semaphore::new(CONSOLE_CONNECTIONS_MAX),
        rejections: LogRateLimiter::default(),
    };
    spawn(TaskPriority::Background, run_accept_loop(listener, Rc::new(server))).detach();
}

/// Rotates the time windows over which quantiles are computed.
async fn run_window_rotation_loop(registry: Registry) {
    loop {
        sleep(WINDOW_ROTATION_INTERVAL).await;
        registry.tick();
    }
}

async fn run_accept_loop(listener: Listener, server: Rc<HttpServer>) {
    for id in 0.. {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                let address = listener.local_addr();
                tracing::error!(%error, %address, "HTTP listener failed; metrics, probes and the console are unavailable");
                return;
            }
        };
        spawn(TaskPriority::Background, server.clone().serve_connection(stream, id)).detach();
    }
}

/// Why a peer was not served. Each kind has its own limit in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rejection {
    Handshake,
    Token(TokenError),
    UntrustedHost,
    TooManyConnections,
}

struct HttpConnection {
    peer: SocketAddr,
    /// Acquired by the first authenticated request.
    permit: OnceCell<Permit>,
    admitted: Notify,
}

/// Admits connections and authenticates requests.
struct HttpServer {
    security: HttpSecurity,
    handler: HttpHandler,
    unauthenticated: Rc<UnauthenticatedConnections>,
    scraper_connections: Rc<Semaphore>,
    console_connections: Rc<Semaphore>,
    rejections: LogRateLimiter<Rejection>,
}

impl HttpServer {
    async fn serve_connection(self: Rc<Self>, stream: Stream, id: u64) {
        let peer = stream.peer();
        let connection = HttpConnection { peer, permit: OnceCell::new(), admitted: Notify::default() };
        if self.unauthenticated.count() >= CONNECTIONS_MAX {
            self.unauthenticated.evict_one();
        }
        let attempt = self.unauthenticated.register(peer.ip(), id);
        let mut serving = Box::pin(self.serve_requests(stream, &connection, &attempt));
        match attempt.run(either(&mut serving, connection.admitted.wait())).await {
            Ok(Either::Left(())) => {}
            Ok(Either::Right(())) => serving.await,
            // Browsers open connections that they never use, so this is not worth a warning.
            Err(reason) => tracing::debug!(%reason, %peer, "closed an HTTP connection"),
        }
    }

    async fn serve_requests(&self, stream: Stream, connection: &HttpConnection, attempt: &Attempt) {
        let (transport, principal) = match &self.security.tls {
            None => (Transport::plain(stream), Principal::anonymous()),
            Some(acceptor) => match acceptor.accept(stream, attempt).await {
                Ok(accepted) => accepted,
                Err(HandshakeError::Disconnected) => return,
                Err(HandshakeError::Plaintext) => {
                    return self.log(Rejection::Handshake, connection, &"it sent plaintext; use an https:// URL");
                }
                Err(error) => return self.log(Rejection::Handshake, connection, &error),
            },
        };
        let certificate = Some(&principal).filter(|principal| **principal != Principal::anonymous());
        let service = service_fn(move |request: Request<Incoming>| async move {
            let mut response = self.respond(request, connection, certificate).await;
            if connection.permit.get().is_none() || response.status() == StatusCode::UNAUTHORIZED {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response.map(Full::new))
        });
        let mut builder = http1::Builder::new();
        // hyper has no timer here, so the socket enforces the timeouts. A client that closes its sending side after the
        // request still receives the response.
        builder.max_buf_size(HEADER_BYTES_MAX).header_read_timeout(None).half_close(true);
        if let Err(error) = builder.serve_connection(HyperSocket::new(transport, IDLE_TIMEOUT), service).await {
            tracing::debug!(%error, peer = %connection.peer, "HTTP connection closed with an error");
        }
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        connection: &HttpConnection,
        certificate: Option<&Principal>,
    ) -> Response<Bytes> {
        let authorization = request.headers().get(AUTHORIZATION);
        let token = self.security.token.as_ref().map(|token| token::check(&token.current(), authorization));
        let has_token = token == Some(Ok(()));
        let is_trusted = has_token || certificate.is_some() || is_trusted_host(request.headers(), &self.handler.config);
        let path = request.uri().path();
        let token_error = token.and_then(Result::err);
        if matches!(path, HEALTH | READY) {
            // A load balancer's probe may have any host name. It needs only the status, not the cause.
            let response = self.handler.handle(&request).await;
            return if is_trusted { response } else { response.map(|_| Bytes::new()) };
        }
        if path != METRICS
            && let Some(console) = &self.handler.console
        {
            let peer = HttpPeer { address: connection.peer.ip(), certificate: certificate.cloned(), has_token };
            match console.admission(&request, &peer) {
                Admission::NeedsToken => return self.challenge(token_error.unwrap_or(TokenError::Missing), connection),
                // A browser that finds no free slot is served like an unauthenticated peer.
                Admission::Admitted => _ = self.admit(connection, &self.console_connections),
                Admission::Unauthenticated => {}
            }
            let (head, body) = request.into_parts();
            return match Limited::new(body, BODY_BYTES_MAX).collect().await {
                Ok(body) => console.handle(&Request::from_parts(head, body.to_bytes()), &peer).await,
                Err(_) => text_response(StatusCode::PAYLOAD_TOO_LARGE, PLAIN_TEXT, "the request body is too large\n"),
            };
        }
        if let Some(error) = token_error {
            return self.challenge(error, connection);
        }
        if !is_trusted {
            let host = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
            let host = PeerText::from(host.as_deref().unwrap_or_default());
            self.log(Rejection::UntrustedHost, connection, &format_args!("{host} is not in http.allowed.hosts"));
            return text_response(StatusCode::MISDIRECTED_REQUEST, PLAIN_TEXT, format!("{UNTRUSTED_HOST_MESSAGE}\n"));
        }
        if !self.admit(connection, &self.scraper_connections) {
            let reason = format_args!("the limit of {CONNECTIONS_MAX} connections is reached");
            self.log(Rejection::TooManyConnections, connection, &reason);
            return text_response(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, "too many connections; try again\n");
        }
        self.handler.handle(&request).await
    }

    fn challenge(&self, error: TokenError, connection: &HttpConnection) -> Response<Bytes> {
        self.log(Rejection::Token(error), connection, &error);
        let text = "send http.auth.token as a bearer token, or as the password of any user\n";
        let mut response = text_response(StatusCode::UNAUTHORIZED, PLAIN_TEXT, text);
        for challenge in token::CHALLENGES {
            response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        response
    }

    /// Gives the connection one of `slots`, unless it has a slot already.
    fn admit(&self, connection: &HttpConnection, slots: &Rc<Semaphore>) -> bool {
        if connection.permit.get().is_none() {
            let Some(permit) = slots.try_acquire_one() else { return false };
            connection.permit.get_or_init(|| permit);
            connection.admitted.notify();
        }
        true
    }

    fn log(&self, kind: Rejection, connection: &HttpConnection, reason: &dyn fmt::Display) {
        if let Some(count) = self.rejections.record_for(kind, 1, now().as_duration()) {
            tracing::warn!(peer = %connection.peer, count, "rejected an HTTP client: {reason}");
        }
    }
}

pub(super) struct HttpHandler {
    pub(super) config: Arc<BrokerConfig>,
    pub(super) registry: Registry,
    pub(super) status: Rc<dyn NodeStatus>,
    /// `None` if `http.console.enable` is false.
    pub(super) console: Option<Console>,
}

impl HttpHandler {
    /// Responds to a request that is not for the console.
    async fn handle(&self, request: &Request<Incoming>) -> Response<Bytes> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut response =
                text_response(StatusCode::METHOD_NOT_ALLOWED, PLAIN_TEXT, "method not allowed; use GET or HEAD\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        match request.uri().path() {
            METRICS => {
                let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
                let format = Format::for_accept(accept);
                text_response(StatusCode::OK, format.content_type(), self.scrape(format).await)
            }
            HEALTH => text_response(StatusCode::OK, PLAIN_TEXT, "ok\n"),
            READY => match self.status.readiness() {
                Ok(()) => text_response(StatusCode::OK, PLAIN_TEXT, "ready\n"),
                Err(cause) => {
                    text_response(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, format!("not ready: {cause}\n"))
                }
            },
            _ => text_response(StatusCode::NOT_FOUND, PLAIN_TEXT, "not found; http.console.enable is false\n"),
        }
    }

    /// Renders all metrics. It yields between chunks, so that a large scrape does not delay heartbeats on this shard.
    async fn scrape(&self, format: Format) -> String {
        let mut page = self.registry.scrape(format);
        let mut text = String::new();
        while page.write(&mut text) {
            yield_now().await;
        }
        text
    }
}

fn text_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
