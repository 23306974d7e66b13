//! A client for sending requests to one controller or broker.
//!
//! A [`PeerClient`] connects on first use and keeps one connection with several requests in flight. It matches
//! responses by correlation ID and reconnects with exponential backoff.
//!
//! The server responds in request order, so long-polling requests need their own client. Every request completes within
//! its timeout, which starts again whenever a part of a large response arrives.
//!
//! If the peer is silent for the whole timeout of a request that was sent, the connection is closed, because no later
//! response can overtake the missing one. The time for connecting does not count here, so a retry can use a connection
//! whose handshakes have taken most of the first attempt's time.
//!
//! A SASL session is renewed on its connection, before the first request after most of its lifetime has passed.

mod connection;
mod connector;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::io::ErrorKind;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::{
    Backoff, Instant, OneshotSender, Receiver, Resolver, Sender, Stream, TaskPriority, mailbox, now, oneshot,
    sleep_until, spawn, timeout, with_jitter,
};
use sakia_metrics::Counter;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Encode, Reader, WireError, Writer, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request};
use usize_cast::FromUsize;

use connection::PeerConnection;
pub use connector::PeerConnector;

/// The maximum size of a response from another broker. Followers request less than this.
pub const PEER_RESPONSE_BYTES_MAX: usize = 128 << 20;

/// The maximum number of in-flight requests per client. Further requests wait, subject to their timeouts.
pub const IN_FLIGHT_MAX: usize = 64;

/// The maximum number of requests that are queued for sending. Further callers wait, subject to their timeouts.
const QUEUED_REQUESTS_MAX: usize = 64;

/// The timeout of the TCP handshake. It takes one round trip, and a failed attempt is retried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff after the first failed connection attempt. It doubles with each further failure.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(20);

const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The address of a peer and the options for connecting to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerAddress {
    pub host: String,
    pub port: u16,
    /// The client ID to send in request headers.
    pub client_id: String,
    /// The maximum response size. A larger response closes the connection before any memory is allocated for it.
    pub max_response_bytes: usize,
}

/// The reason that a request did not get a valid response. It indicates whether the peer may have processed it.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    /// The request was not sent, so it is safe to retry.
    #[error("failed to connect to {host}:{port}: {reason}")]
    Unreachable {
        host: String,
        port: u16,
        reason: String,
        /// The peer's machine has responded, but nothing listens on the port.
        is_refused: bool,
    },
    /// The connection was lost. The peer may have processed the request.
    #[error("lost the connection to {host}:{port}")]
    Disconnected { host: String, port: u16 },
    /// The request timed out. The peer may have processed it, or may still do so.
    #[error("no response from {host}:{port} within {limit:?}")]
    TimedOut { host: String, port: u16, limit: Duration },
    #[error("invalid request to or response from {host}:{port}: {source}")]
    Malformed { host: String, port: u16, source: WireError },
}

/// A message body that is already encoded.
pub struct RawBody(pub Bytes);

impl Encode for RawBody {
    fn encode(&self, w: &mut Writer, _version: i16) -> Result<(), WireError> {
        w.buffer_mut().extend_from_slice(&self.0);
        Ok(())
    }
}

/// A client for one peer. When it is dropped, queued requests are still sent before the connection is closed.
pub struct PeerClient {
    address: PeerAddress,
    next_correlation_id: Cell<i32>,
    queue: Sender<QueuedRequest>,
    sent_bytes: Option<Counter>,
    progress: Progress,
}

/// When a part of a large response last arrived on any connection of a client.
type Progress = Rc<Cell<Instant>>;

struct QueuedRequest {
    correlation_id: i32,
    frame: Bytes,
    /// The time after which the request is no longer sent.
    deadline: Instant,
    /// The timeout from which `deadline` was computed.
    limit: Duration,
    /// Receives the response frame, including its length prefix.
    reply: OneshotSender<Result<BytesMut, ConnectionFailure>>,
}

/// A connection failure, from the point of view of one request.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ConnectionFailure {
    /// The request was not sent.
    Unreachable(String),
    /// The request was not sent, because the peer's machine refused the connection.
    Refused(String),
    /// Some or all of the request was sent.
    Disconnected,
}

impl PeerClient {
    /// Creates a client for a `PLAINTEXT` listener. A node uses [`PeerConnector::client`] instead.
    pub fn new(address: PeerAddress, class: TaskPriority) -> Self {
        PeerConnector::default().client(address, class)
    }

    fn with_connector(address: PeerAddress, connector: PeerConnector, class: TaskPriority) -> Self {
        let (queue, receiver) = mailbox(QUEUED_REQUESTS_MAX);
        let progress = Progress::default();
        Resolver::current().prefetch(&address.host);
        spawn(class, run_send_loop(receiver, address.clone(), connector, progress.clone(), class)).detach();
        Self { address, next_correlation_id: Cell::new(0), queue, sent_bytes: None, progress }
    }

    /// Adds the size of each request to `sent_bytes`.
    #[must_use]
    pub fn with_sent_bytes_counter(self, sent_bytes: Counter) -> Self {
        Self { sent_bytes: Some(sent_bytes), ..self }
    }

    pub fn address(&self) -> &PeerAddress {
        &self.address
    }

    /// Sends a request and waits up to `limit` for its response. If the future is dropped, the request may or may not
    /// have been sent.
    ///
    /// # Errors
    /// [`RpcError::Unreachable`] if the request was not sent, or [`RpcError::Malformed`] if a message cannot be encoded
    /// or decoded. After [`RpcError::Disconnected`] or [`RpcError::TimedOut`], the peer may have processed the request.
    pub async fn call<R: Request>(&self, request: &R, version: i16, limit: Duration) -> Result<R::Response, RpcError> {
        let body = self.send_request(R::KEY, version, request, limit).await?;
        decode_exact(&body, version).map_err(|error| self.malformed(error))
    }

    /// Sends an already encoded request body with version 0 and returns the response body.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::call`], except that the response body is not decoded.
    pub async fn call_raw(&self, key: ApiKey, body: Bytes, limit: Duration) -> Result<Bytes, RpcError> {
        self.send_request(key, 0, &RawBody(body), limit).await
    }

    async fn send_request(
        &self,
        key: ApiKey,
        version: i16,
        body: &impl Encode,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        // IDs repeat only after 2^31 requests.
        let correlation_id = self.next_correlation_id.get();
        self.next_correlation_id.set(correlation_id.checked_add(1).unwrap_or(0));
        let client_id = Some(self.address.client_id.as_str().into());
        let header = RequestHeader { api_key: key, api_version: version, correlation_id, client_id };
        let frame = encode_request(&header, body).map_err(|error| self.malformed(error))?;
        if let Some(sent) = &self.sent_bytes {
            sent.add(u64::from_usize(frame.len()));
        }
        let response = self.exchange(correlation_id, frame, limit).await?.freeze().slice(LENGTH_BYTES..);
        let mut reader = Reader::new(&response);
        decode_response_header(&mut reader, key, version).map_err(|error| self.malformed(error))?;
        Ok(response.slice(reader.position()..))
    }

    async fn exchange(&self, correlation_id: i32, frame: Bytes, limit: Duration) -> Result<BytesMut, RpcError> {
        let (reply, response) = oneshot();
        let queued = QueuedRequest { correlation_id, frame, deadline: now() + limit, limit, reply };
        let mut round_trip = pin!(async {
            self.queue.send(queued).await.ok()?;
            response.await
        });
        let mut outcome = timeout(limit, &mut round_trip).await;
        while outcome.is_err() && now() < self.progress.get() + limit {
            outcome = timeout(self.progress.get() + limit - now(), &mut round_trip).await;
        }
        let host = || self.address.host.clone();
        let port = self.address.port;
        match outcome {
            Ok(Some(Ok(response))) => Ok(response),
            Ok(Some(Err(ConnectionFailure::Unreachable(reason)))) => {
                Err(RpcError::Unreachable { host: host(), port, reason, is_refused: false })
            }
            Ok(Some(Err(ConnectionFailure::Refused(reason)))) => {
                Err(RpcError::Unreachable { host: host(), port, reason, is_refused: true })
            }
            Ok(Some(Err(ConnectionFailure::Disconnected))) => Err(RpcError::Disconnected { host: host(), port }),
            Ok(None) | Err(_) => Err(RpcError::TimedOut { host: host(), port, limit }),
        }
    }

    fn malformed(&self, source: WireError) -> RpcError {
        RpcError::Malformed { host: self.address.host.clone(), port: self.address.port, source }
    }
}

/// Sends queued requests in order, reconnecting as needed, until the client is dropped.
async fn run_send_loop(
    mut queue: Receiver<QueuedRequest>,
    address: PeerAddress,
    connector: PeerConnector,
    progress: Progress,
    class: TaskPriority,
) {
    let mut connection: Option<PeerConnection> = None;
    let mut backoff = Backoff::new(RECONNECT_BACKOFF_MIN, RECONNECT_BACKOFF_MAX);
    let mut reconnect_at = None;
    while let Some(queued) = queue.recv().await {
        if let Some(established) = &connection {
            established.wait_for_overdue_responses().await;
        }
        if queued.reply.is_closed() || now() >= queued.deadline {
            continue;
        }
        if let Some(established) = connection.as_ref().filter(|established| established.is_renewal_due()) {
            // A failure closes the connection, so the request is then sent on a new one.
            let _ = established.authenticate(queued.deadline).await;
        }
        if connection.as_ref().is_none_or(PeerConnection::is_closed) {
            // In TLS 1.3, a rejected certificate shows only after the connection was established.
            match connection.take() {
                Some(closed) if closed.has_tls_failed() => {
                    reconnect_at = Some(now() + with_jitter(backoff.next_delay()))
                }
                Some(_) => {
                    backoff.reset();
                    reconnect_at = None;
                }
                None => {}
            }
            if let Some(earliest) = reconnect_at {
                sleep_until(earliest.min(queued.deadline)).await;
                if earliest >= queued.deadline {
                    let reason = "waiting to reconnect after a failed attempt".to_owned();
                    let _ = queued.reply.send(Err(ConnectionFailure::Unreachable(reason)));
                    continue;
                }
            }
            match connect(&address, &connector, &progress, &queued, class).await {
                Ok(connected) => connection = Some(connected),
                Err(failure) => {
                    reconnect_at = Some(now() + with_jitter(backoff.next_delay()));
                    let _ = queued.reply.send(Err(failure));
                    continue;
                }
            }
        }
        connection.as_ref().expect("the connection was just established").send(queued).await;
    }
    if let Some(connection) = connection {
        connection.drain().await;
    }
}

async fn connect(
    address: &PeerAddress,
    connector: &PeerConnector,
    progress: &Progress,
    request: &QueuedRequest,
    class: TaskPriority,
) -> Result<PeerConnection, ConnectionFailure> {
    // The attempt gets the request's whole timeout, because the backoff may have used most of the request's own time.
    let connected = timeout(request.limit.min(CONNECT_TIMEOUT), Stream::connect(&address.host, address.port)).await;
    let stream = match connected {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            return Err(ConnectionFailure::Refused(error.to_string()));
        }
        Ok(Err(error)) => return Err(ConnectionFailure::Unreachable(error.to_string())),
        Err(_) => return Err(ConnectionFailure::Unreachable("the connection attempt timed out".to_owned())),
    };
    let host_moved = stream.wait_until_host_moved();
    let transport = connector.handshake(stream, address).await.map_err(ConnectionFailure::Unreachable)?;
    let connection =
        PeerConnection::new(transport, address.clone(), connector.clone(), progress.clone(), host_moved, class);
    connection.authenticate(request.deadline).await.map_err(ConnectionFailure::Unreachable)?;
    Ok(connection)
}
