//! The HTTP server of a node's metrics and probes, and of the console.
//!
//! hyper handles HTTP/1 over the executor's own streams (see `socket`), so no other async runtime is needed.
//!
//! The number of connections, the size of requests and all waits are bounded. Until a handler calls
//! [`HttpPeer::keep_open`], a connection has a few seconds for each step and is closed after one response.

use std::cell::OnceCell;
use std::convert::Infallible;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Listener, LogRateLimiter, Stream, TaskPriority, now, spawn};
use sakia_security::sasl::PeerText;
use sakia_security::{Principal, Secret};

use super::socket::HyperSocket;
use super::token::{self, TokenError};
use crate::rotating::Rotating;
use crate::tls::{HandshakeError, TlsAcceptor};
use crate::transport::Transport;
use crate::unauthenticated::{Attempt, UnauthenticatedConnections};

/// Maximum number of connections whose peers have yet to authenticate.
const UNAUTHENTICATED_CONNECTIONS_MAX: usize = 64;

/// How long a peer that has yet to authenticate may take for each step of the TLS handshake, and for its request.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the request line and headers. hyper responds to a larger request with 431 and closes the connection.
/// A proxy for single sign-on adds cookies and tokens of many kilobytes.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Maximum size of a request body, which is enough for a login with a token.
const BODY_BYTES_MAX: usize = 64 << 10;

/// A connection is closed after it has been idle, or has stalled in a request or response, for this long. The client
/// then opens a new one. A large response may take longer if it makes progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The protection and the capacity of a listener.
pub struct HttpServerConfig {
    /// Present for HTTPS.
    pub tls: Option<TlsAcceptor>,
    /// `PREFIX.auth.token`.
    pub token: Option<Rotating<Secret>>,
    /// `PREFIX.allowed.hosts`, and the server's own names. An entry that begins with `*` is a suffix.
    pub allowed_hosts: Vec<String>,
    /// The `PREFIX` of the config keys that messages name.
    pub key_prefix: &'static str,
    /// The number of connections that [`HttpPeer::keep_open`] accepts.
    pub connections_max: usize,
}

pub type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Response<Bytes>> + 'a>>;

/// Responds to requests. It decides which of the checks of [`HttpPeer`] a path needs.
pub trait HttpHandler {
    fn respond<'a>(&'a self, request: &'a Request<Bytes>, peer: &'a HttpPeer<'a>) -> ResponseFuture<'a>;
}

/// Serves HTTP in background tasks of the current shard until that stops.
pub fn serve(listener: Listener, config: HttpServerConfig, handler: Box<dyn HttpHandler>) {
    let server = HttpServer {
        handler,
        unauthenticated: UnauthenticatedConnections::new(UNAUTHENTICATED_TIMEOUT),
        slots: Semaphore::new(config.connections_max),
        rejections: LogRateLimiter::default(),
        config,
    };
    spawn(TaskPriority::Background, run_accept_loop(listener, Rc::new(server))).detach();
}

async fn run_accept_loop(listener: Listener, server: Rc<HttpServer>) {
    for id in 0.. {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::error!(%error, address = %listener.local_addr(), "the HTTP listener has failed");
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

struct HttpServer {
    config: HttpServerConfig,
    handler: Box<dyn HttpHandler>,
    unauthenticated: Rc<UnauthenticatedConnections>,
    slots: Rc<Semaphore>,
    rejections: LogRateLimiter<Rejection>,
}

impl HttpServer {
    async fn serve_connection(self: Rc<Self>, stream: Stream, id: u64) {
        let peer = stream.peer();
        let connection = HttpConnection { peer, permit: OnceCell::new(), admitted: Notify::default() };
        if self.unauthenticated.count() >= UNAUTHENTICATED_CONNECTIONS_MAX {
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
        let (transport, principal) = match &self.config.tls {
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
        let has_certificate = principal != Principal::anonymous();
        let service = service_fn(move |request: Request<Incoming>| async move {
            let mut response = self.respond(request, connection, has_certificate).await;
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
        has_certificate: bool,
    ) -> Response<Bytes> {
        let (head, body) = request.into_parts();
        let Ok(body) = Limited::new(body, BODY_BYTES_MAX).collect().await else {
            return text_response(StatusCode::PAYLOAD_TOO_LARGE, PLAIN_TEXT, "the request body is too large\n");
        };
        let request = Request::from_parts(head, body.to_bytes());
        let authorization = request.headers().get(AUTHORIZATION);
        let token = self.config.token.as_ref().map(|token| token::check(&token.current(), authorization));
        let peer = HttpPeer { server: self, connection, host: request.headers().get(HOST), token, has_certificate };
        self.handler.respond(&request, &peer).await
    }

    fn log(&self, kind: Rejection, connection: &HttpConnection, reason: &dyn fmt::Display) {
        if let Some(count) = self.rejections.record_for(kind, 1, now().as_duration()) {
            tracing::warn!(peer = %connection.peer, count, "rejected an HTTP client: {reason}");
        }
    }
}

/// The sender of one request.
pub struct HttpPeer<'a> {
    server: &'a HttpServer,
    connection: &'a HttpConnection,
    host: Option<&'a HeaderValue>,
    /// The result of checking the token, if the server has one.
    token: Option<Result<(), TokenError>>,
    has_certificate: bool,
}

impl HttpPeer<'_> {
    pub fn address(&self) -> IpAddr {
        self.connection.peer.ip().to_canonical()
    }

    /// Returns whether the peer has sent the token or a client certificate.
    pub fn has_credential(&self) -> bool {
        self.has_certificate || self.token == Some(Ok(()))
    }

    /// Returns whether the peer has a credential, or its `Host` header has a name that no outsider controls.
    ///
    /// Otherwise a site could point its own name at this server, and read the responses through the browser of a
    /// visitor who can reach the server (DNS rebinding).
    pub fn is_trusted(&self) -> bool {
        let is_allowed = |host: &HeaderValue| {
            host.to_str().is_ok_and(|authority| is_allowed_host(authority, &self.server.config.allowed_hosts))
        };
        self.has_credential() || self.host.is_none_or(is_allowed)
    }

    /// Returns the challenge for a request that lacks the server's token.
    pub fn reject_without_token(&self) -> Option<Response<Bytes>> {
        let error = self.token?.err()?;
        let prefix = self.server.config.key_prefix;
        self.server.log(Rejection::Token(error), self.connection, &format_args!("{error} {prefix}.auth.token"));
        let text = format!("send {prefix}.auth.token as a bearer token, or as the password of any user\n");
        let mut response = text_response(StatusCode::UNAUTHORIZED, PLAIN_TEXT, text);
        for challenge in token::CHALLENGES {
            response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        Some(response)
    }

    /// Returns the response to a peer that fails [`Self::is_trusted`].
    pub fn reject_untrusted(&self) -> Option<Response<Bytes>> {
        let host = String::from_utf8_lossy(self.host.filter(|_| !self.is_trusted())?.as_bytes());
        let key = format!("{}.allowed.hosts", self.server.config.key_prefix);
        let reason = format!("{} is not in {key}", PeerText::from(&*host));
        self.server.log(Rejection::UntrustedHost, self.connection, &reason);
        let text = format!("the host name of the request is unknown; add it to {key}, or use an IP address\n");
        Some(text_response(StatusCode::MISDIRECTED_REQUEST, PLAIN_TEXT, text))
    }

    /// Lets the connection take its time and send further requests. Returns `false` if too many others do so.
    pub fn keep_open(&self) -> bool {
        if self.connection.permit.get().is_none() {
            let Some(permit) = self.server.slots.try_acquire_one() else {
                let reason = format!("the limit of {} connections is reached", self.server.config.connections_max);
                self.server.log(Rejection::TooManyConnections, self.connection, &reason);
                return false;
            };
            self.connection.permit.get_or_init(|| permit);
            self.connection.admitted.notify();
        }
        true
    }
}

fn is_allowed_host(authority: &str, allowed_hosts: &[String]) -> bool {
    let host = authority.split(':').next().unwrap_or_default().to_ascii_lowercase();
    // Public names have a dot. This also covers `localhost` and IPv6 addresses.
    !host.contains('.')
        || host.parse::<Ipv4Addr>().is_ok()
        || allowed_hosts.iter().any(|pattern| match pattern.strip_prefix('*') {
            Some(suffix) => host.ends_with(&suffix.to_ascii_lowercase()),
            None => host.eq_ignore_ascii_case(pattern),
        })
}

/// Returns a response that must not be cached.
pub fn text_response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_local_names_and_listed_names_are_allowed() {
        let allowed = ["*.svc.local".to_owned(), "ui.test".to_owned()];
        for host in ["localhost:1", "127.0.0.1:1", "[::1]:1", "a.svc.local", "UI.test:1"] {
            assert!(is_allowed_host(host, &allowed), "{host}");
        }
        for host in ["evil.test", "127.0.0.1.evil.test:1", "localhost.evil.test", "evilsvc.local", "a.ui.test"] {
            assert!(!is_allowed_host(host, &allowed), "{host}");
        }
    }
}
