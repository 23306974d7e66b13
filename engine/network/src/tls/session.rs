//! Carries the data of an established TLS connection.
//!
//! The buffer for received records follows the size of the caller's buffer. It is thereby tied to the request memory
//! budget, and shrinks when the connection is idle. No send buffer is kept between sends.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use sakia_io::{Stream, timeout};
use sakia_security::tls::{PLAINTEXT_BYTES_MAX, RECORD_BYTES_MAX, Record, TlsConnection, describe_error, record_len};

/// The size of the receive buffer of a connection that sends little.
const RECEIVE_BYTES_MIN: usize = 1 << 10;

/// The size of the receive buffer once a read has filled the smallest one. An idle connection keeps at most twice this.
const SMALL_RECEIVE_BYTES: usize = 4 << 10;

/// The largest difference between the size of a record and that of its plaintext, without padding.
const RECORD_OVERHEAD_BYTES_MAX: usize = 29;

/// A caller with a buffer of at least this size is receiving in bulk, so several records are read at once.
const BULK_BYTES_MIN: usize = 64 << 10;

/// The number of bytes that are encrypted or decrypted before the shard's other work runs. They fit into the L2 cache.
const CHUNK_BYTES: usize = 256 << 10;

/// The maximum number of records without application data in one read. Each can cost a key derivation.
const CONTROL_RECORDS_MAX: usize = 64;

/// How long a peer that has stopped reading can delay the closing of its connection.
const ALERT_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of free send buffers that a thread keeps.
const SPARE_BUFFERS_MAX: usize = 4;

thread_local! {
    /// Free send buffers, each for a whole chunk. Reusing them keeps them in the CPU's cache.
    static SPARE_BUFFERS: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

pub(crate) struct TlsSession {
    connection: RefCell<TlsConnection>,
    received: RefCell<ReceivedRecords>,
    /// Set during a send. It stays set if the send fails or is cancelled, because a record may then be incomplete.
    is_sending: Cell<bool>,
}

/// The bytes from the socket that the caller has not received yet.
#[derive(Default)]
struct ReceivedRecords {
    buffer: BytesMut,
    /// The decrypted bytes that did not fit into the caller's buffer. They are part of one record.
    plaintext: Bytes,
    /// The position in `buffer` of the first record that is still encrypted.
    next_record: usize,
    control_records: usize,
    /// The difference between the size of the latest record and that of its plaintext.
    record_overhead: usize,
    /// Set once the peer has closed the session or the session has failed.
    end: Option<Result<(), rustls::Error>>,
}

impl ReceivedRecords {
    /// Decrypts complete records into the spare capacity of `out`, and returns the number of bytes.
    fn decrypt_into(&mut self, connection: &mut TlsConnection, out: &mut BytesMut) -> usize {
        let start = out.len();
        if !self.plaintext.is_empty() {
            let mut plaintext = std::mem::take(&mut self.plaintext);
            plaintext.advance(fill(out, &plaintext));
            if !plaintext.is_empty() {
                self.plaintext = plaintext;
            }
        }
        while self.end.is_none() && out.len() < out.capacity() {
            match self.open_next(connection, out) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => self.end = Some(Err(error)),
            }
        }
        out.len() - start
    }

    /// Decrypts the next record. Returns `false` if it is incomplete.
    fn open_next(&mut self, connection: &mut TlsConnection, out: &mut BytesMut) -> Result<bool, rustls::Error> {
        let start = self.next_record;
        let end = start + record_len(&self.buffer[start..])?;
        let Some(record) = self.buffer.get_mut(start..end) else { return Ok(false) };
        self.next_record = end;
        let overflow = &mut self.plaintext;
        let overhead = &mut self.record_overhead;
        let deliver = |data: &[u8]| {
            *overhead = (end - start).saturating_sub(data.len());
            *overflow = Bytes::copy_from_slice(&data[fill(out, data)..]);
        };
        match connection.open(record, deliver)? {
            Record::Data => {}
            Record::Control if self.control_records < CONTROL_RECORDS_MAX => self.control_records += 1,
            Record::Control => return Err(rustls::Error::General("the peer sent too many empty TLS records".into())),
            Record::Closed => self.end = Some(Ok(())),
        }
        Ok(true)
    }

    /// Takes the buffer for a read. It starts with the incomplete record and has space for the rest of it.
    fn take_buffer(&mut self, caller_capacity: usize) -> BytesMut {
        let Self { mut buffer, next_record, record_overhead, .. } = std::mem::take(self);
        self.record_overhead = record_overhead;
        let incomplete = &buffer[next_record..];
        let min_bytes = if buffer.len() < RECEIVE_BYTES_MIN { RECEIVE_BYTES_MIN } else { SMALL_RECEIVE_BYTES };
        let wanted = match caller_capacity {
            BULK_BYTES_MIN.. => caller_capacity.min(CHUNK_BYTES).next_multiple_of(BULK_BYTES_MIN) + RECORD_BYTES_MAX,
            _ => record_len(incomplete).unwrap_or(RECORD_BYTES_MAX).max(min_bytes),
        };
        let is_oversized =
            caller_capacity <= SMALL_RECEIVE_BYTES && buffer.capacity() > 2 * wanted.max(SMALL_RECEIVE_BYTES);
        if buffer.capacity() < wanted || is_oversized {
            let mut resized = BytesMut::with_capacity(wanted);
            resized.extend_from_slice(incomplete);
            return resized;
        }
        let length = incomplete.len();
        buffer.copy_within(next_record.., 0);
        buffer.truncate(length);
        buffer
    }
}

impl TlsSession {
    /// Creates a session. `received` holds the bytes that followed the handshake.
    pub(super) fn new(connection: TlsConnection, received: &[u8]) -> Self {
        let received = ReceivedRecords { buffer: BytesMut::from(received), ..ReceivedRecords::default() };
        Self { connection: RefCell::new(connection), received: RefCell::new(received), is_sending: Cell::new(false) }
    }

    /// Implements [`crate::transport::Transport::buffer_in_kernel`]. The result assumes that all records are full.
    pub(crate) fn buffer_in_kernel(&self, stream: &Stream, bytes: usize) -> usize {
        let unread = stream.buffer_in_kernel(TlsConnection::sealed_bytes_max(bytes) + RECORD_BYTES_MAX);
        let received = self.received.borrow();
        let encrypted = received.buffer.len() - received.next_record + unread;
        let overhead = received.record_overhead.min(RECORD_OVERHEAD_BYTES_MAX);
        let records = encrypted.div_ceil(PLAINTEXT_BYTES_MAX + overhead);
        received.plaintext.len() + encrypted.saturating_sub(records * overhead)
    }

    /// `on_buffer` receives the size of the session's own buffer before each read from the socket.
    pub(crate) async fn recv_until(
        &self,
        stream: &Stream,
        mut out: BytesMut,
        stop: impl Future<Output = ()>,
        on_buffer: impl Fn(usize),
    ) -> (io::Result<usize>, BytesMut) {
        assert!(out.capacity() > out.len(), "receive buffer has no spare capacity");
        let is_stopped = Cell::new(false);
        let mut stop = pin!(async {
            stop.await;
            is_stopped.set(true);
        });
        loop {
            let buffer = {
                let mut received = self.received.borrow_mut();
                let count = received.decrypt_into(&mut self.connection.borrow_mut(), &mut out);
                match &received.end {
                    _ if count > 0 => return (Ok(count), out),
                    Some(Ok(())) => return (Ok(0), out),
                    Some(Err(error)) => return (Err(to_io_error(error)), out),
                    None if is_stopped.get() => return (Err(io::ErrorKind::Interrupted.into()), out),
                    None => {}
                }
                received.take_buffer(out.capacity())
            };
            on_buffer(buffer.capacity());
            let (result, buffer) = stream.recv_until(buffer, stop.as_mut()).await;
            self.received.borrow_mut().buffer = buffer;
            // EOF without a closing alert is not an error, because the length of each frame reveals a truncation.
            if !matches!(result, Ok(1..)) {
                return (result, out);
            }
        }
    }

    pub(crate) async fn send_all(&self, stream: &Stream, parts: Vec<Bytes>) -> io::Result<()> {
        let mut remaining: usize = parts.iter().map(Bytes::len).sum();
        if self.is_sending.replace(true) {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another send is in flight on this connection"));
        }
        let mut parts = VecDeque::from(parts);
        while remaining > 0 {
            let length = remaining.min(CHUNK_BYTES);
            remaining -= length;
            let is_bulk = length > 2 * PLAINTEXT_BYTES_MAX;
            let spare = if is_bulk { SPARE_BUFFERS.with_borrow_mut(Vec::pop) } else { None };
            let size = TlsConnection::sealed_bytes_max(if is_bulk { CHUNK_BYTES } else { length });
            let mut buffer = spare.unwrap_or_else(|| BytesMut::zeroed(size));
            let sealed = self.connection.borrow_mut().seal(&mut parts, length, &mut buffer);
            let sealed_bytes = sealed.map_err(|error| to_io_error(&error))?;
            let buffer = buffer.freeze();
            stream.send(buffer.slice(..sealed_bytes)).await?;
            if is_bulk && let Ok(buffer) = buffer.try_into_mut() {
                SPARE_BUFFERS.with_borrow_mut(|spare| {
                    if spare.len() < SPARE_BUFFERS_MAX {
                        spare.push(buffer);
                    }
                });
            }
        }
        self.is_sending.set(false);
        Ok(())
    }

    /// Sends the alert that describes how the session ended, unless a send is incomplete. No send can follow it.
    pub(crate) async fn send_closing_alert(&self, stream: &Stream) {
        if !self.is_sending.replace(true) {
            let records = self.connection.borrow_mut().close();
            let _ = timeout(ALERT_TIMEOUT, stream.send(records.into())).await;
        }
    }
}

/// Copies as much of `data` as fits into the spare capacity of `out`, and returns the number of bytes.
fn fill(out: &mut BytesMut, data: &[u8]) -> usize {
    let count = data.len().min(out.capacity() - out.len());
    out.extend_from_slice(&data[..count]);
    count
}

fn to_io_error(error: &rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, describe_error(error))
}
