//! One connection to a peer, with its in-flight requests and the task that reads responses.
//!
//! Every request that is sent gets either a response or `Disconnected`. A closed connection is never reopened.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::{Instant, OneshotSender, Task, TaskPriority, now, oneshot, sleep_until, spawn, timeout};
use sakia_protocol::header::LENGTH_BYTES;
use tracing::warn;

use super::connector::AUTHENTICATION_TIMEOUT;
use super::{ConnectionFailure, IN_FLIGHT_MAX, PeerAddress, PeerConnector, Progress, QueuedRequest};
use crate::authentication::SASL_CORRELATION_ID;
use crate::transport::Transport;

/// The bounds of the size of a read whose frame is not known yet. It is twice that of the recent reads, so that a
/// typical response takes one read and fits into its buffer.
const RECEIVE_BYTES_MIN: usize = 4 << 10;
const RECEIVE_BYTES_MAX: usize = 128 << 10;

/// The size from which each part of a response restarts the timeouts, so that it can arrive over a slow link.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;

/// How long a dropped client waits for the responses to its in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a peer. Dropping it closes the connection and cancels the reader task.
pub(super) struct PeerConnection {
    shared: Rc<Shared>,
    /// When the SASL session must be renewed, if it expires.
    renew_at: Cell<Option<Instant>>,
    _reader: Task<()>,
}

struct Shared {
    transport: Transport,
    address: PeerAddress,
    connector: PeerConnector,
    progress: Progress,
    has_tls_failed: Cell<bool>,
    in_flight: RefCell<BTreeMap<i32, InFlightRequest>>,
    closed: Cell<bool>,
    /// Notified when a response arrives or the connection closes.
    slot_freed: Notify,
    /// When the deadlines are next checked. A response does not postpone this, so a steady stream of requests needs
    /// one timer per timeout period.
    next_check: Cell<Option<Instant>>,
    /// Notified when a request must be checked sooner, or the connection closes.
    deadlines_changed: Notify,
}

struct InFlightRequest {
    deadline: Instant,
    sent_at: Instant,
    limit: Duration,
    reply: OneshotSender<Result<BytesMut, ConnectionFailure>>,
}

impl InFlightRequest {
    /// Returns when the caller times out. `progress` is when a part of a large response last arrived.
    fn caller_deadline(&self, progress: Instant) -> Instant {
        self.deadline.max(progress + self.limit)
    }

    /// Returns when the connection is closed. This is later if the request had to wait before it was sent.
    fn connection_deadline(&self, progress: Instant) -> Instant {
        self.sent_at.max(progress) + self.limit
    }
}

impl PeerConnection {
    /// Starts to read responses. The connection closes when `host_moved` completes.
    pub(super) fn new(
        transport: Transport,
        address: PeerAddress,
        connector: PeerConnector,
        progress: Progress,
        host_moved: impl Future<Output = ()> + 'static,
        class: TaskPriority,
    ) -> Self {
        let shared = Rc::new(Shared {
            transport,
            address,
            connector,
            progress,
            has_tls_failed: Cell::new(false),
            in_flight: RefCell::new(BTreeMap::new()),
            closed: Cell::new(false),
            slot_freed: Notify::default(),
            next_check: Cell::new(None),
            deadlines_changed: Notify::default(),
        });
        let reader = spawn(class, shared.clone().run(host_moved));
        Self { shared, renew_at: Cell::new(None), _reader: reader }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.shared.closed.get()
    }

    pub(super) fn has_tls_failed(&self) -> bool {
        self.shared.has_tls_failed.get()
    }

    pub(super) fn is_renewal_due(&self) -> bool {
        self.renew_at.get().is_some_and(|renew_at| now() >= renew_at && !self.is_closed())
    }

    /// Starts or renews the SASL session, if the protocol has one. No other request may be sent in the meantime.
    ///
    /// The server responds to the in-flight requests first, so the timeout is extended to `request_deadline`, which is
    /// that of the next request. After a failure, the connection is closed, and the cause is logged and returned.
    pub(super) async fn authenticate(&self, request_deadline: Instant) -> Result<(), String> {
        let Some(sasl) = &self.shared.connector.sasl else { return Ok(()) };
        let deadline = request_deadline.max(now() + AUTHENTICATION_TIMEOUT);
        let round_trip = async |frame: Bytes| {
            let (reply, response) = oneshot();
            let limit = deadline - now();
            self.send(QueuedRequest { correlation_id: SASL_CORRELATION_ID, frame, deadline, limit, reply }).await;
            response.await?.ok().map(BytesMut::freeze)
        };
        let cause = match Box::pin(sasl.authenticate(round_trip)).await {
            Ok(renew_at) => {
                self.renew_at.set(renew_at);
                return Ok(());
            }
            Err(error) => {
                self.shared.connector.was_rejected.fetch_or(error.is_rejection(), Ordering::Relaxed);
                error.to_string()
            }
        };
        self.shared.connector.log_failure(&self.shared.address, &cause);
        self.drain().await;
        self.shared.close();
        Err(cause)
    }

    /// Waits until each request whose caller has timed out has either got its response or closed the connection. A
    /// request that was sent in the meantime would fail with it.
    pub(super) async fn wait_for_overdue_responses(&self) {
        let shared = &self.shared;
        let has_overdue =
            || shared.in_flight.borrow().values().any(|sent| sent.caller_deadline(shared.progress.get()) <= now());
        while has_overdue() {
            shared.slot_freed.wait().await;
        }
    }

    /// Sends a request once the number of in-flight requests is below the limit.
    pub(super) async fn send(&self, queued: QueuedRequest) {
        let shared = &self.shared;
        while shared.in_flight.borrow().len() >= IN_FLIGHT_MAX && !shared.closed.get() {
            shared.slot_freed.wait().await;
        }
        if shared.closed.get() {
            let reason = "the connection was lost before the request was sent".to_owned();
            let _ = queued.reply.send(Err(ConnectionFailure::Unreachable(reason)));
            return;
        }
        // The request timed out while it waited. Starting to send it now would leave a partial frame, which would close
        // the connection for all other requests.
        let sent_at = now();
        if sent_at >= queued.deadline {
            return;
        }
        let QueuedRequest { correlation_id, frame, deadline, limit, reply } = queued;
        let request = InFlightRequest { deadline, sent_at, limit, reply };
        let earlier = shared.in_flight.borrow_mut().insert(correlation_id, request);
        assert!(earlier.is_none(), "correlation ID {correlation_id} is already in flight");
        if shared.next_check.get().is_none_or(|next_check| sent_at + limit < next_check) {
            shared.deadlines_changed.notify();
        }
        // An incomplete send leaves the stream in the middle of a frame.
        if !matches!(timeout(limit, shared.transport.send(frame)).await, Ok(Ok(()))) {
            shared.close();
        }
    }

    /// Waits up to `DRAIN_TIMEOUT` for all in-flight requests to complete.
    pub(super) async fn drain(&self) {
        let drained = async {
            while !self.shared.in_flight.borrow().is_empty() && !self.is_closed() {
                self.shared.slot_freed.wait().await;
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Shared {
    /// Reads responses until the connection fails, a request times out or `host_moved` completes.
    async fn run(self: Rc<Self>, host_moved: impl Future<Output = ()>) {
        either(self.read_responses(), either(self.watch_deadlines(), host_moved)).await;
        self.close();
        // Shut down explicitly, because the socket would otherwise stay open until its last handle is dropped.
        let _ = self.transport.shutdown().await;
    }

    async fn read_responses(&self) {
        let mut buffer = BytesMut::new();
        let mut receive_bytes = RECEIVE_BYTES_MIN;
        loop {
            let mut needed = LENGTH_BYTES;
            if let Some(head) = buffer.first_chunk() {
                let length = usize::try_from(i32::from_be_bytes(*head)).unwrap_or(0);
                if !(4..=self.address.max_response_bytes).contains(&length) {
                    warn!(peer = %self.transport.peer(), "closing connection to peer: response size is out of range");
                    return;
                }
                let frame_bytes = LENGTH_BYTES + length;
                if buffer.len() >= frame_bytes {
                    if !self.complete_request(buffer.split_to(frame_bytes)) {
                        return;
                    }
                    continue;
                }
                needed = frame_bytes - buffer.len();
                if frame_bytes >= LARGE_RESPONSE_BYTES {
                    self.progress.set(now());
                }
            }
            reserve_for_read(&mut buffer, needed, receive_bytes);
            let (received, filled) = self.transport.recv(buffer).await;
            buffer = filled;
            match received {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                    self.has_tls_failed.set(true);
                    return self.connector.log_failure(&self.address, &error.to_string());
                }
                Ok(0) | Err(_) => return,
                Ok(count) => {
                    receive_bytes = (2 * count).max(receive_bytes / 2).clamp(RECEIVE_BYTES_MIN, RECEIVE_BYTES_MAX);
                }
            }
        }
    }

    /// Passes a response to its caller. Returns `false` if no request in flight has its correlation ID.
    fn complete_request(&self, frame: BytesMut) -> bool {
        let head = frame[LENGTH_BYTES..].first_chunk().expect("a frame is long enough to contain a correlation ID");
        let correlation_id = i32::from_be_bytes(*head);
        let Some(sent) = self.in_flight.borrow_mut().remove(&correlation_id) else {
            if !self.closed.get() {
                let peer = self.transport.peer();
                warn!(%peer, correlation_id, "closing connection to peer: response has an unknown correlation ID");
            }
            return false;
        };
        // The caller may have stopped waiting.
        let _ = sent.reply.send(Ok(frame));
        self.slot_freed.notify();
        true
    }

    /// Returns when an in-flight request times out or the connection is closed.
    async fn watch_deadlines(&self) {
        while !self.closed.get() {
            let expiry = |sent: &InFlightRequest| sent.connection_deadline(self.progress.get());
            let earliest = self.in_flight.borrow().values().map(expiry).min();
            self.next_check.set(earliest);
            match earliest {
                None => self.deadlines_changed.wait().await,
                Some(deadline) if deadline <= now() => return,
                Some(deadline) => _ = either(sleep_until(deadline), self.deadlines_changed.wait()).await,
            }
        }
    }

    fn close(&self) {
        self.closed.set(true);
        for sent in self.in_flight.take().into_values() {
            let _ = sent.reply.send(Err(ConnectionFailure::Disconnected));
        }
        self.slot_freed.notify();
        self.deadlines_changed.notify();
    }
}

/// Reserves space for the `needed` bytes of the current frame, or for a read of `read_bytes` if its length is not known
/// yet. A partly received frame of up to 64 MiB is thus moved at most once.
fn reserve_for_read(buffer: &mut BytesMut, needed: usize, read_bytes: usize) {
    // A server of another protocol seems to announce a gigabyte, so the buffer of a huge frame grows with its data.
    const RESERVED_BYTES_MAX: usize = 64 << 20;
    let needed = needed.min(RESERVED_BYTES_MAX);
    buffer.reserve(if buffer.len() >= LENGTH_BYTES { needed } else { read_bytes });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_frame_is_not_moved_while_it_is_received() {
        const LENGTH: usize = 3 << 20;
        let mut buffer = BytesMut::from(&[7_u8; LENGTH_BYTES][..]);
        reserve_for_read(&mut buffer, LENGTH - LENGTH_BYTES, RECEIVE_BYTES_MIN);
        let allocation = (buffer.as_ptr(), buffer.capacity());
        while buffer.len() < LENGTH {
            let missing = LENGTH - buffer.len();
            reserve_for_read(&mut buffer, missing, 256 << 10);
            assert_eq!((buffer.as_ptr(), buffer.capacity()), allocation, "with {} bytes", buffer.len());
            buffer.resize(LENGTH.min(buffer.len() + 100_000), 7);
        }
    }
}
