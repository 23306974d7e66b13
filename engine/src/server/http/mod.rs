//! The HTTP server of a broker or controller: `/metrics` for Prometheus, and a status page at `/` that shows this
//! process's view of the cluster.
//!
//! The server runs on the control shard, off the data path. hyper handles HTTP/1 over the executor's own streams (see
//! `socket`), so no other async runtime is needed.
//!
//! The number of connections, the size of request headers and all waits are bounded. Until a connection has sent a
//! request with the token, if one is required, it has the time limit of an unauthenticated Kafka client and takes none
//! of the slots for scrapers. A scraper that hangs holds one slot for one minute.

mod html;
mod page;
mod socket;
#[cfg(test)]
mod tests;
mod token;

use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{
    ACCEPT, ALLOW, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Listener, LogRateLimiter, Stream, TaskPriority, now, sleep, spawn, yield_now};
use sakia_metrics::{Format, Registry, WINDOW_TICKS};
use sakia_network::offload::Offload;
use sakia_network::tls::{HandshakeError, TlsAcceptor};
use sakia_network::transport::Transport;
use sakia_network::unauthenticated::UnauthenticatedConnections;
use sakia_security::Secret;

pub use page::{BrokerRow, PartitionRow, ProcessInfo, StatusPage};

use self::socket::HyperSocket;
use self::token::TokenError;

/// Maximum number of connections that are being served, and separately of those that have yet to authenticate.
const CONNECTIONS_MAX: usize = 64;

/// Maximum size of the request line and headers. hyper responds to a larger request with 431 and closes the connection.
const HEADER_BYTES_MAX: usize = 8 << 10;

/// A connection is closed after it has been idle, or has stalled in a request or response, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between rotations of the quantile windows. The ten retained windows cover five minutes.
const WINDOW_ROTATION_INTERVAL: Duration = Duration::from_secs(300 / WINDOW_TICKS as u64);

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The protection of the listener. The default is none.
#[derive(Default)]
pub struct HttpSecurity {
    /// Present for HTTPS.
    pub tls: Option<TlsAcceptor>,
    /// The token that every request must carry.
    pub token: Option<Secret>,
}

/// Binds `address` and serves HTTP in background tasks until the shard stops.
///
/// This function must be called on a shard. `status` is called for each request for the status page.
///
/// # Errors
/// Returns an error if the address cannot be bound.
pub fn serve(
    address: SocketAddr,
    security: HttpSecurity,
    registry: Registry,
    status: Rc<dyn Fn() -> StatusPage>,
) -> io::Result<()> {
    serve_on(Listener::bind(address)?, security, HttpHandler { registry, status });
    Ok(())
}

fn serve_on(listener: Listener, security: HttpSecurity, handler: HttpHandler) {
    spawn(TaskPriority::Background, run_window_rotation_loop(handler.registry.clone())).detach();
    let server = HttpServer {
        security,
        handler,
        unauthenticated: UnauthenticatedConnections::with_capacity(CONNECTIONS_MAX),
        open_connections: Rc::default(),
        handshakes: Offload::default(),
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
                tracing::error!(%error, %address, "HTTP listener failed; metrics and the status page are unavailable");
                return;
            }
        };
        spawn(TaskPriority::Background, server.clone().serve_connection(stream, id)).detach();
    }
}

/// A permit for one open connection, which is released on drop.
struct ConnectionPermit(Rc<Cell<usize>>);

impl ConnectionPermit {
    fn try_acquire(open_connections: &Rc<Cell<usize>>) -> Option<Self> {
        if open_connections.get() >= CONNECTIONS_MAX {
            return None;
        }
        open_connections.set(open_connections.get() + 1);
        Some(Self(open_connections.clone()))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Why a peer was not served. Each kind has its own limit in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rejection {
    Handshake,
    Token(TokenError),
    TooManyConnections,
}

/// The state of one connection.
struct HttpConnection {
    peer: SocketAddr,
    /// Acquired by the first authenticated request.
    permit: OnceCell<ConnectionPermit>,
    admitted: Notify,
}

/// Admits connections and authenticates requests.
struct HttpServer {
    security: HttpSecurity,
    handler: HttpHandler,
    unauthenticated: UnauthenticatedConnections,
    open_connections: Rc<Cell<usize>>,
    handshakes: Offload,
    rejections: LogRateLimiter<Rejection>,
}

impl HttpServer {
    async fn serve_connection(self: Rc<Self>, stream: Stream, id: u64) {
        let peer = stream.peer();
        let connection = HttpConnection { peer, permit: OnceCell::new(), admitted: Notify::default() };
        let mut serving = Box::pin(self.serve_requests(stream, &connection));
        match self.unauthenticated.run("HTTP", peer.ip(), id, either(&mut serving, connection.admitted.wait())).await {
            Ok(Either::Left(())) => {}
            Ok(Either::Right(())) => serving.await,
            // Browsers open connections that they never use, so this is not worth a warning.
            Err(reason) => tracing::debug!(%reason, %peer, "closed an HTTP connection"),
        }
    }

    async fn serve_requests(&self, stream: Stream, connection: &HttpConnection) {
        let transport = match &self.security.tls {
            None => Transport::plain(stream),
            Some(acceptor) => match acceptor.accept(stream, &self.handshakes).await {
                Ok((transport, _)) => transport,
                Err(HandshakeError::Disconnected) => return,
                Err(HandshakeError::Plaintext) => {
                    return self.log(Rejection::Handshake, connection, &"it sent plaintext; use an https:// URL");
                }
                Err(error) => return self.log(Rejection::Handshake, connection, &error),
            },
        };
        let service = service_fn(move |request: Request<Incoming>| async move {
            Ok::<_, Infallible>(match self.reject(&request, connection) {
                Some(response) => response,
                None => self.handler.handle(&request).await,
            })
        });
        let mut builder = http1::Builder::new();
        // hyper has no timer here, so the socket enforces the timeouts. A client that closes its sending side after the
        // request still receives the response.
        builder.max_buf_size(HEADER_BYTES_MAX).header_read_timeout(None).half_close(true);
        if let Err(error) = builder.serve_connection(HyperSocket::new(transport, IDLE_TIMEOUT), service).await {
            tracing::debug!(%error, peer = %connection.peer, "HTTP connection closed with an error");
        }
    }

    /// Returns the response that ends the connection, unless the request is authenticated and the connection admitted.
    fn reject(&self, request: &Request<Incoming>, connection: &HttpConnection) -> Option<Response<Full<Bytes>>> {
        let authorization = request.headers().get(AUTHORIZATION);
        let mut response = match self.security.token.as_ref().map(|token| token::check(token, authorization)) {
            Some(Err(error)) => {
                self.log(Rejection::Token(error), connection, &error);
                let text = "send http.auth.token as a bearer token, or as the password of any user\n";
                let mut response = text_response(StatusCode::UNAUTHORIZED, PLAIN_TEXT, text);
                for challenge in token::CHALLENGES {
                    response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
                }
                response
            }
            _ if self.admit(connection) => return None,
            _ => {
                let reason = format_args!("the limit of {CONNECTIONS_MAX} connections is reached");
                self.log(Rejection::TooManyConnections, connection, &reason);
                text_response(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, "too many connections; try again\n")
            }
        };
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        Some(response)
    }

    fn admit(&self, connection: &HttpConnection) -> bool {
        if connection.permit.get().is_none() {
            let Some(permit) = ConnectionPermit::try_acquire(&self.open_connections) else { return false };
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

/// Routes requests to the metrics registry and the status page.
struct HttpHandler {
    registry: Registry,
    status: Rc<dyn Fn() -> StatusPage>,
}

impl HttpHandler {
    async fn handle(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut response =
                text_response(StatusCode::METHOD_NOT_ALLOWED, PLAIN_TEXT, "method not allowed; use GET or HEAD\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return response;
        }
        match request.uri().path() {
            "/metrics" => {
                let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
                let format = Format::for_accept(accept);
                text_response(StatusCode::OK, format.content_type(), self.scrape(format).await)
            }
            "/" => {
                let metrics = self.scrape(Format::Prometheus).await;
                text_response(StatusCode::OK, "text/html; charset=utf-8", html::render(&(self.status)(), &metrics))
            }
            _ => {
                text_response(StatusCode::NOT_FOUND, PLAIN_TEXT, "not found; the available paths are / and /metrics\n")
            }
        }
    }

    /// Renders all metrics. It yields between chunks, so that a large scrape does not delay heartbeats on this shard.
    async fn scrape(&self, format: Format) -> String {
        let (mut page, mut text) = (self.registry.scrape(format), String::new());
        while page.write(&mut text) {
            yield_now().await;
        }
        text
    }
}

fn text_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
