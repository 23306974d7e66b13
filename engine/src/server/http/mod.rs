//! The HTTP server of a broker or controller: `/metrics` for Prometheus, and a status page at `/` that shows this
//! process's view of the cluster.
//!
//! The server runs on the control shard, off the data path. hyper handles HTTP/1 over the executor's own streams (see
//! `socket`), so no other async runtime is needed.
//!
//! The number of connections, the size of request headers and all waits are bounded. A scraper that hangs holds one
//! connection slot for one minute.

mod html;
mod page;
mod socket;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use sakia_io::{Listener, Stream, TaskPriority, sleep, spawn, yield_now};
use sakia_metrics::{Format, Registry, WINDOW_TICKS};

pub use page::{BrokerRow, PartitionRow, ProcessInfo, StatusPage};

use self::socket::HyperSocket;

/// Maximum number of open connections. Further connections are closed immediately, since scrapers retry.
const CONNECTIONS_MAX: usize = 64;

/// Maximum size of the request line and headers. hyper responds to a larger request with 431 and closes the connection.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// A connection is closed after it has been idle, or has stalled in a request or response, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between rotations of the quantile windows. The ten retained windows cover five minutes.
const WINDOW_ROTATION_INTERVAL: Duration = Duration::from_secs(300 / WINDOW_TICKS as u64);

/// Binds `address` and serves HTTP in background tasks until the shard stops.
///
/// This function must be called on a shard. `status` is called for each request for the status page.
///
/// # Errors
/// Returns an error if the address cannot be bound.
pub fn serve(address: SocketAddr, registry: Registry, status: Rc<dyn Fn() -> StatusPage>) -> io::Result<()> {
    serve_on(Listener::bind(address)?, registry, status);
    Ok(())
}

fn serve_on(listener: Listener, registry: Registry, status: Rc<dyn Fn() -> StatusPage>) {
    spawn(TaskPriority::Background, run_window_rotation_loop(registry.clone())).detach();
    spawn(TaskPriority::Background, run_accept_loop(listener, Rc::new(HttpHandler { registry, status }))).detach();
}

/// Rotates the time windows over which quantiles are computed.
async fn run_window_rotation_loop(registry: Registry) {
    loop {
        sleep(WINDOW_ROTATION_INTERVAL).await;
        registry.tick();
    }
}

async fn run_accept_loop(listener: Listener, handler: Rc<HttpHandler>) {
    let open_connections = Rc::new(Cell::new(0_usize));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::error!(%error, address = %listener.local_addr(), "HTTP listener failed; metrics and the status page are unavailable");
                return;
            }
        };
        let Some(permit) = ConnectionPermit::try_acquire(&open_connections) else {
            tracing::warn!(peer = %stream.peer(), "rejected HTTP connection: the limit of {CONNECTIONS_MAX} connections is reached");
            continue;
        };
        spawn(TaskPriority::Background, serve_connection(stream, handler.clone(), permit)).detach();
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

async fn serve_connection(stream: Stream, handler: Rc<HttpHandler>, permit: ConnectionPermit) {
    let peer = stream.peer();
    let service = service_fn(move |request: Request<Incoming>| {
        let handler = handler.clone();
        async move { Ok::<_, Infallible>(handler.handle(&request).await) }
    });
    let socket = HyperSocket::new(stream, IDLE_TIMEOUT);
    let mut builder = http1::Builder::new();
    // hyper has no timer here, so the socket enforces the timeouts. A client that closes its sending side after the
    // request still receives the response.
    builder.max_buf_size(HEADER_BYTES_MAX).header_read_timeout(None).half_close(true);
    if let Err(error) = builder.serve_connection(socket, service).await {
        tracing::debug!(%error, %peer, "HTTP connection closed with an error");
    }
    drop(permit);
}

/// Routes requests to the metrics registry and the status page.
struct HttpHandler {
    registry: Registry,
    status: Rc<dyn Fn() -> StatusPage>,
}

impl HttpHandler {
    async fn handle(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut response = text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "text/plain; charset=utf-8",
                "method not allowed; use GET or HEAD\n",
            );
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
            _ => text_response(
                StatusCode::NOT_FOUND,
                "text/plain; charset=utf-8",
                "not found; the available paths are / and /metrics\n",
            ),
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
