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
use sakia_io::{Class, Listener, Stream, sleep, spawn, yield_now};
use sakia_metrics::{Format, Registry, TURNS_KEPT};

pub use page::{BrokerRow, PartitionRow, Process, StatusPage};

use self::socket::Socket;

/// Maximum number of open connections. Further connections are closed immediately, since scrapers retry.
const CONNECTIONS_MAX: usize = 64;

/// Maximum size of the request line and headers. hyper responds to a larger request with 431 and closes the connection.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// A connection is closed after it has been idle, or has stalled in a request or response, for this long.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Interval between rotations of the quantile windows. The ten retained windows cover five minutes.
const TURN_EVERY: Duration = Duration::from_secs(300 / TURNS_KEPT as u64);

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
    spawn(Class::Background, turn(registry.clone())).detach();
    spawn(Class::Background, accept(listener, Rc::new(Site { registry, status }))).detach();
}

/// Rotates the time windows over which quantiles are computed.
async fn turn(registry: Registry) {
    loop {
        sleep(TURN_EVERY).await;
        registry.turn();
    }
}

async fn accept(listener: Listener, site: Rc<Site>) {
    let open = Rc::new(Cell::new(0_usize));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::error!(%error, address = %listener.local_addr(), "HTTP listener failed; metrics and the status page are unavailable");
                return;
            }
        };
        let Some(slot) = Slot::take(&open) else {
            tracing::warn!(peer = %stream.peer(), "rejected HTTP connection: the limit of {CONNECTIONS_MAX} connections is reached");
            continue;
        };
        spawn(Class::Background, converse(stream, site.clone(), slot)).detach();
    }
}

/// A permit for one open connection, which is released on drop.
struct Slot(Rc<Cell<usize>>);

impl Slot {
    fn take(open: &Rc<Cell<usize>>) -> Option<Self> {
        if open.get() >= CONNECTIONS_MAX {
            return None;
        }
        open.set(open.get() + 1);
        Some(Self(open.clone()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

async fn converse(stream: Stream, site: Rc<Site>, slot: Slot) {
    let peer = stream.peer();
    let service = service_fn(move |request: Request<Incoming>| {
        let site = site.clone();
        async move { Ok::<_, Infallible>(site.answer(&request).await) }
    });
    let socket = Socket::new(stream, STALLED_AFTER);
    let mut builder = http1::Builder::new();
    // hyper has no timer here, so the socket enforces the timeouts. A client that closes its sending side after the
    // request still receives the response.
    builder.max_buf_size(HEAD_BYTES_MAX).header_read_timeout(None).half_close(true);
    if let Err(error) = builder.serve_connection(socket, service).await {
        tracing::debug!(%error, %peer, "HTTP connection closed with an error");
    }
    drop(slot);
}

/// Routes requests to the metrics registry and the status page.
struct Site {
    registry: Registry,
    status: Rc<dyn Fn() -> StatusPage>,
}

impl Site {
    async fn answer(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut answer =
                text(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET or HEAD\n", "only GET and HEAD\n");
            answer.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return answer;
        }
        match request.uri().path() {
            "/metrics" => {
                let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
                let format = Format::for_accept(accept);
                text(StatusCode::OK, format.content_type(), self.scrape(format).await)
            }
            "/" => {
                let metrics = self.scrape(Format::Prometheus).await;
                text(StatusCode::OK, "text/html; charset=utf-8", html::render(&(self.status)(), &metrics))
            }
            _ => text(
                StatusCode::NOT_FOUND,
                "text/plain; charset=utf-8",
                "not found; the available paths are / and /metrics\n",
            ),
        }
    }

    /// Renders all metrics. It yields between chunks, so that a large scrape does not delay heartbeats on this shard.
    async fn scrape(&self, format: Format) -> String {
        let (mut page, mut text) = (self.registry.page(format), String::new());
        while page.write(&mut text) {
            yield_now().await;
        }
        text
    }
}

fn text(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}
