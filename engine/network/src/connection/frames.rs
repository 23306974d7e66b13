//! Splits a connection's byte stream into length-prefixed frames, within the request memory budget.
//!
//! Frames are slices of the receive buffer, which is one of three kinds:
//!
//! | Buffer | Size | Used |
//! | --- | --- | --- |
//! | Base | `BASE_BUFFER_BYTES`, outside the budget | For small requests, and while the connection is idle or waits |
//! | Read-ahead | Several requests | By a busy producer, if the budget has plenty of memory left |
//! | Single-frame | One request | Otherwise. The connection stops reading until the budget grants it. |
//!
//! Base and read-ahead buffers are reused once all their frames have been dropped. Nothing is reserved for a frame
//! until its length has been validated and the peer has sent enough to fill the base buffer.
//!
//! While a connection waits for memory, the kernel collects its frame. A frame that has arrived there gets memory from
//! a second pool. Arrival is an estimate for large frames and with TLS, so a stalled client loses that memory sooner.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, Sleep, now, poll_started_at, sleep, sleep_until};
use sakia_protocol::header::LENGTH_BYTES;

use super::{CloseReason, Connection};
use crate::request_memory::{REGULAR_REQUEST_BYTES_MAX, RequestClass, RequestMemory, Reservation};

/// The size of the buffer that a connection may always have.
pub(super) const BASE_BUFFER_BYTES: usize = 4 << 10;

/// The size of a connection's first read-ahead buffer, and the unit to which larger ones are rounded up.
const READ_AHEAD_BYTES_MIN: usize = 64 << 10;

/// The size of later read-ahead buffers, unless a frame needs more.
const READ_AHEAD_BYTES_MAX: usize = 256 << 10;

/// A buffer with less free space than this is not used for the start of a new frame.
const READ_BYTES_MIN: usize = 512;

/// How often a connection that holds reserved memory checks that it is still using it.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A connection makes progress each time that it has received the size of its frame divided by this.
const PROGRESS_PARTS: usize = 64;

/// While other connections wait for memory, a connection is closed if it makes no progress within this many check
/// intervals. At that rate, its frame would take over five minutes.
const STALLED_CHECKS_MAX: u32 = 5;

/// Replaces `STALLED_CHECKS_MAX` for a frame that has counted as arrived. Even at that rate, the frame would take over
/// a minute, and clients time out after 30 seconds.
const ARRIVED_STALLED_CHECKS_MAX: u32 = 1;

/// The range of the interval at which a connection that waits for memory checks whether its frame has arrived.
const ARRIVAL_CHECK_INTERVAL_MIN: Duration = Duration::from_micros(500);
const ARRIVAL_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The largest frame that can count as arrived. The kernel collects only `REGULAR_REQUEST_BYTES_MAX` of a frame, so a
/// larger one counts as arrived once that much of it is there.
const ARRIVED_FRAME_BYTES_MAX: usize = 16 << 20;

/// A receive buffer together with its share of the budget.
#[derive(Default)]
pub(super) struct ReceiveBuffer {
    /// The bytes that have been received and are not part of a returned frame.
    bytes: BytesMut,
    /// The size of the allocation, of which `bytes` is the end.
    allocated_bytes: usize,
    /// `None` for the base buffer.
    reservation: Option<Arc<Reservation>>,
    is_single_frame: bool,
}

impl ReceiveBuffer {
    /// Moves the received bytes to a new allocation.
    fn reallocate(&mut self, allocated_bytes: usize, reservation: Option<Reservation>) {
        let mut bytes = BytesMut::with_capacity(allocated_bytes);
        bytes.extend_from_slice(&self.bytes);
        *self = Self { bytes, allocated_bytes, reservation: reservation.map(Arc::new), is_single_frame: false };
    }

    /// Returns to a base buffer if the received bytes fit into one.
    fn shrink(&mut self) {
        if self.bytes.len() <= BASE_BUFFER_BYTES {
            self.reallocate(BASE_BUFFER_BYTES, None);
        }
    }

    /// Tries to fit `needed` bytes into the current allocation. If no frame refers to the allocation any more, the
    /// next read goes to its start, which is likely to be in the CPU's cache.
    fn try_reuse(&mut self, needed: usize) -> bool {
        let len = self.bytes.len();
        needed <= self.allocated_bytes
            && (self.bytes.try_reclaim(self.allocated_bytes - len)
                || self.bytes.capacity() >= needed.max(len + READ_BYTES_MIN))
    }

    /// Removes the first frame, which must be complete, and returns it without its length prefix.
    fn split_frame(&mut self, frame_bytes: usize) -> Bytes {
        self.bytes.advance(LENGTH_BYTES);
        let bytes = self.bytes.split_to(frame_bytes - LENGTH_BYTES);
        let Some(reservation) = self.reservation.clone() else { return bytes.freeze() };
        if self.is_single_frame {
            self.shrink();
        }
        Bytes::from_owner(ReservedFrame { bytes, _reservation: reservation })
    }
}

/// A frame that keeps the reservation of its buffer alive.
struct ReservedFrame {
    bytes: BytesMut,
    _reservation: Arc<Reservation>,
}

impl AsRef<[u8]> for ReservedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Tracks whether a connection makes use of the memory that it has reserved.
struct Progress {
    next_check_at: Instant,
    /// Completes at `next_check_at`. It is kept between reads, so that they do not register a timer each.
    timer: Sleep,
    bytes_since_check: usize,
    bytes_since_progress: usize,
    checks_since_progress: u32,
}

impl Progress {
    fn new(now: Instant) -> Self {
        let next_check_at = now + PROGRESS_CHECK_INTERVAL;
        let timer = sleep_until(next_check_at);
        Self { next_check_at, timer, bytes_since_check: 0, bytes_since_progress: 0, checks_since_progress: 0 }
    }

    fn record_read(&mut self, bytes: usize, frame_bytes: usize) {
        self.bytes_since_check += bytes;
        self.bytes_since_progress += bytes;
        if self.bytes_since_progress >= frame_bytes / PROGRESS_PARTS {
            self.record_progress();
        }
    }

    fn record_progress(&mut self) {
        self.bytes_since_progress = 0;
        self.checks_since_progress = 0;
    }

    /// Starts the next check interval and returns the number of bytes that were received in the previous one.
    fn start_interval(&mut self, now: Instant) -> usize {
        self.next_check_at = now + PROGRESS_CHECK_INTERVAL;
        self.timer = sleep_until(self.next_check_at);
        self.checks_since_progress += 1;
        std::mem::take(&mut self.bytes_since_check)
    }
}

pub(super) struct FrameReader<'a> {
    connection: &'a Connection,
    memory: &'a RequestMemory,
    buffer: ReceiveBuffer,
    /// The class of the latest frame whose API key has been received.
    class: RequestClass,
    last_read_bytes: usize,
    last_read_at: Instant,
    progress: Progress,
}

impl<'a> FrameReader<'a> {
    pub(super) fn new(connection: &'a Connection, memory: &'a RequestMemory) -> Self {
        let now = now();
        Self {
            connection,
            memory,
            buffer: connection.unparsed.take(),
            class: RequestClass::Other,
            last_read_bytes: 0,
            last_read_at: now,
            progress: Progress::new(now),
        }
    }

    /// Leaves the received bytes to the connection's next reader.
    pub(super) fn suspend(self) {
        self.connection.unparsed.set(self.buffer);
    }

    /// Returns the size of the next frame, including its length prefix.
    pub(super) async fn next_frame_bytes(&mut self) -> Result<usize, CloseReason> {
        let head: [u8; LENGTH_BYTES] = self.peek().await?;
        let len = i32::from_be_bytes(head);
        match usize::try_from(len) {
            Ok(len) if (8..=self.connection.limits.max_request_bytes).contains(&len) => Ok(LENGTH_BYTES + len),
            _ => Err(CloseReason::Rejected(format!("{}; frame length {len}", describe_foreign_protocol(&head)))),
        }
    }

    /// Returns the API key of the frame whose size [`Self::next_frame_bytes`] has returned.
    pub(super) async fn next_api_key(&mut self) -> Result<i16, CloseReason> {
        let [.., high, low] = self.peek::<{ LENGTH_BYTES + size_of::<i16>() }>().await?;
        Ok(i16::from_be_bytes([high, low]))
    }

    /// Returns the first `N` bytes of the next frame, which start with its length prefix.
    async fn peek<const N: usize>(&mut self) -> Result<[u8; N], CloseReason> {
        loop {
            match self.buffer.bytes.first_chunk() {
                Some(head) => return Ok(*head),
                None => self.receive(N).await?,
            }
        }
    }

    /// Reads the frame whose size [`Self::next_frame_bytes`] has returned. Returns it without its length prefix,
    /// together with the time at which its last byte was received.
    pub(super) async fn read_frame(&mut self, frame_bytes: usize) -> Result<(Bytes, Instant), CloseReason> {
        loop {
            if let Some(api_key) = self.buffer.bytes[LENGTH_BYTES..].first_chunk() {
                self.class = RequestClass::of(i16::from_be_bytes(*api_key), frame_bytes);
            }
            if self.buffer.bytes.len() >= frame_bytes {
                self.progress.record_progress();
                return Ok((self.buffer.split_frame(frame_bytes), self.last_read_at));
            }
            self.receive(frame_bytes).await?;
        }
    }

    /// Reads from the socket once, with the goal of buffering `needed` bytes. It may return without new bytes.
    async fn receive(&mut self, needed: usize) -> Result<(), CloseReason> {
        if !self.try_prepare_buffer(needed) {
            // The extra space lets the last read fetch the start of the next frame too.
            let bytes = needed + BASE_BUFFER_BYTES;
            let reservation = self.reserve(bytes, needed).await;
            self.buffer.reallocate(bytes, Some(reservation));
            self.buffer.is_single_frame = true;
            self.progress.record_progress();
        }
        let transport = &self.connection.transport;
        let bytes = std::mem::take(&mut self.buffer.bytes);
        let is_reserved = self.buffer.reservation.is_some();
        let (result, bytes) = if is_reserved {
            transport.recv_until(bytes, &mut self.progress.timer).await
        } else {
            transport.recv(bytes).await
        };
        self.buffer.bytes = bytes;
        let now = poll_started_at();
        match result {
            Ok(count @ 1..) => {
                self.last_read_bytes = count;
                self.last_read_at = now;
                self.progress.record_read(count, needed);
                self.connection.last_active_at.set(now);
            }
            Err(error) if is_reserved && error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                return Err(CloseReason::Rejected(error.to_string()));
            }
            Ok(_) | Err(_) => return Err(CloseReason::Disconnected),
        }
        if is_reserved && now >= self.progress.next_check_at { self.check_progress(needed, now) } else { Ok(()) }
    }

    /// Reserves `bytes` for a frame of `frame_bytes`, from whichever pool grants them first.
    async fn reserve(&self, bytes: usize, frame_bytes: usize) -> Reservation {
        let for_arrived = async {
            if frame_bytes > ARRIVED_FRAME_BYTES_MAX {
                return std::future::pending().await;
            }
            let missing = (frame_bytes - self.buffer.bytes.len()).min(REGULAR_REQUEST_BYTES_MAX);
            let mut interval = ARRIVAL_CHECK_INTERVAL_MIN;
            while self.connection.transport.buffer_in_kernel(missing) < missing {
                sleep(interval).await;
                interval = (interval * 3 / 2).min(ARRIVAL_CHECK_INTERVAL_MAX);
            }
            self.memory.reserve_for_arrived(self.class, bytes).await
        };
        let (Either::Left(reservation) | Either::Right(reservation)) =
            either(self.memory.reserve(self.class, bytes), for_arrived).await;
        reservation
    }

    /// Prepares the buffer for a read without waiting. Returns `false` if the frame needs a buffer of its own.
    fn try_prepare_buffer(&mut self, needed: usize) -> bool {
        let buffer = &mut self.buffer;
        if buffer.bytes.len() >= LENGTH_BYTES && buffer.bytes.capacity() >= needed {
            return true;
        }
        let is_full = buffer.bytes.len() == buffer.bytes.capacity();
        let is_base = buffer.reservation.is_none();
        // The class is still that of the previous frame if the API key has not been received yet.
        let is_regular_produce = self.class == RequestClass::Produce && needed <= REGULAR_REQUEST_BYTES_MAX;
        let wants_read_ahead = is_regular_produce && (is_full || !is_base);
        let is_outgrown = wants_read_ahead
            && is_full
            && self.last_read_bytes > buffer.allocated_bytes / 2
            && buffer.allocated_bytes < READ_AHEAD_BYTES_MAX;
        if !is_outgrown && buffer.try_reuse(needed) {
            return true;
        }
        if wants_read_ahead {
            let preferred = if is_base { READ_AHEAD_BYTES_MIN } else { READ_AHEAD_BYTES_MAX };
            let bytes = preferred.max((needed + BASE_BUFFER_BYTES).next_multiple_of(READ_AHEAD_BYTES_MIN));
            if let Some(reservation) = self.memory.try_reserve_read_ahead(bytes) {
                buffer.reallocate(bytes, Some(reservation));
                return true;
            }
        }
        buffer.shrink();
        buffer.bytes.len() < BASE_BUFFER_BYTES
    }

    /// Gives up a read-ahead buffer that is barely used, and rejects a peer that blocks others with a stalled frame.
    fn check_progress(&mut self, needed: usize, now: Instant) -> Result<(), CloseReason> {
        let is_quiet = self.progress.start_interval(now) < READ_AHEAD_BYTES_MIN;
        if is_quiet && self.buffer.bytes.len() < BASE_BUFFER_BYTES {
            self.buffer.shrink();
        }
        let received = self.buffer.bytes.len();
        let Some(reservation) = &self.buffer.reservation else { return Ok(()) };
        let has_arrived = self.memory.is_for_arrived(self.class, reservation);
        let checks_max = if has_arrived { ARRIVED_STALLED_CHECKS_MAX } else { STALLED_CHECKS_MAX };
        if received < needed && self.progress.checks_since_progress > checks_max && reservation.has_waiters() {
            reservation.pool().reorder_waiters();
            return Err(CloseReason::Rejected(format!(
                "the client stalled after {received} of the {needed} bytes of a request while other connections were \
                 waiting for request memory (queued.max.request.bytes)"
            )));
        }
        Ok(())
    }
}

/// Guesses the protocol of a peer whose first bytes are not a valid frame length.
pub(crate) fn describe_foreign_protocol(head: &[u8; LENGTH_BYTES]) -> &'static str {
    match head {
        b"GET " | b"POST" | b"PUT " | b"HEAD" | b"OPTI" => "HTTP request on a Kafka listener",
        [0x16, 0x03, ..] => "TLS handshake on a PLAINTEXT listener",
        _ => "not a Kafka request",
    }
}
