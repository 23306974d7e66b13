//! Splits a connection's byte stream into length-prefixed frames.
//!
//! No memory is allocated for a frame until its length has been validated.

use std::pin::pin;
use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};
use sakia_io::{Stream, now, timeout};
use sakia_protocol::header::LENGTH_BYTES;

use super::{ConnectionLimits, ReadEnd, ResponseQueue};

/// The largest read size of a busy connection.
pub const RECEIVE_BYTES_MAX: usize = 256 << 10;
const _: () = assert!(RECEIVE_BYTES_MIN <= RECEIVE_BYTES_MAX);

/// The initial read size. It is small so that idle connections use little memory.
pub const RECEIVE_BYTES_MIN: usize = 4 << 10;

/// Reads request frames from a stream.
pub(super) struct FrameReader {
    stream: Stream,
    responses: Rc<ResponseQueue>,
    buffer: BytesMut,
    /// The size of the next read. It doubles whenever a read fills the buffer.
    read_bytes: usize,
}

impl FrameReader {
    pub(super) fn new(stream: &Stream, responses: &Rc<ResponseQueue>) -> Self {
        let (stream, responses) = (stream.clone(), responses.clone());
        Self { stream, responses, buffer: BytesMut::new(), read_bytes: RECEIVE_BYTES_MIN }
    }

    /// Returns the next frame without its length prefix. Nothing is copied unless a frame spans two buffers, in which
    /// case its first part is copied once.
    pub(super) async fn next(&mut self, limits: ConnectionLimits) -> Result<Bytes, ReadEnd> {
        loop {
            if let Some(len) = self.frame_len(limits)? {
                let frame_bytes = LENGTH_BYTES + len;
                if self.buffer.len() >= frame_bytes {
                    self.buffer.advance(LENGTH_BYTES);
                    return Ok(split_frame(&mut self.buffer, len));
                }
                self.receive(frame_bytes - self.buffer.len(), limits).await?;
            } else {
                self.receive(LENGTH_BYTES - self.buffer.len(), limits).await?;
            }
        }
    }

    fn frame_len(&self, limits: ConnectionLimits) -> Result<Option<usize>, ReadEnd> {
        let Some(head) = self.buffer.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let len = i32::from_be_bytes(*head);
        match usize::try_from(len) {
            Ok(len) if (8..=limits.max_request_bytes).contains(&len) => Ok(Some(len)),
            _ => Err(ReadEnd::InvalidRequest(format!("{}; frame length {len}", describe_foreign_protocol(head)))),
        }
    }

    async fn receive(&mut self, needed: usize, limits: ConnectionLimits) -> Result<(), ReadEnd> {
        let mut buffer = std::mem::take(&mut self.buffer);
        reserve_for_read(&mut buffer, needed, self.read_bytes);
        let capacity = buffer.capacity() - buffer.len();
        let mut receiving = pin!(self.stream.recv(buffer));
        let mut idle_since = now();
        let (result, buffer) = loop {
            let remaining = limits.idle_timeout.saturating_sub(now() - idle_since);
            if let Ok(received) = timeout(remaining, receiving.as_mut()).await {
                break received;
            }
            // A peer that is reading a response is not idle, however long that takes.
            let last_sent_at = self.responses.last_sent_at.get();
            if last_sent_at <= idle_since {
                return Err(ReadEnd::Disconnected);
            }
            idle_since = last_sent_at;
        };
        self.buffer = buffer;
        match result {
            Ok(0) | Err(_) => Err(ReadEnd::Disconnected),
            Ok(count) => {
                let full = count >= capacity.min(self.read_bytes);
                self.read_bytes =
                    if full { (self.read_bytes * 2).min(RECEIVE_BYTES_MAX) } else { RECEIVE_BYTES_MIN.max(count) };
                Ok(())
            }
        }
    }
}

/// Reserves space for the `needed` bytes of the current frame and for a read of `read_bytes`. A partly received large
/// frame is never moved just to make space for the data after it.
pub(crate) fn reserve_for_read(buffer: &mut BytesMut, needed: usize, read_bytes: usize) {
    buffer.reserve(if buffer.len() > read_bytes { needed } else { needed.max(read_bytes) });
}

/// Removes the first frame from `buffer`. A large frame takes its allocation with it, because the connection would
/// otherwise reuse that allocation and hold it even while idle.
fn split_frame(buffer: &mut BytesMut, len: usize) -> Bytes {
    let frame = buffer.split_to(len).freeze();
    if len > RECEIVE_BYTES_MAX {
        *buffer = BytesMut::from(&buffer[..]);
    }
    frame
}

/// Guesses the protocol of a peer whose first bytes are not a valid frame length.
fn describe_foreign_protocol(head: &[u8; LENGTH_BYTES]) -> &'static str {
    match head {
        b"GET " | b"POST" | b"PUT " | b"HEAD" | b"OPTI" => "HTTP request on a Kafka listener",
        [0x16, 0x03, ..] => "TLS handshake on a PLAINTEXT listener",
        _ => "not a Kafka request",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the buffer's capacity after a frame of `len` bytes was dropped and the next read was prepared.
    fn capacity_after(len: usize) -> usize {
        let mut buffer = BytesMut::with_capacity(len + 3);
        buffer.resize(len, 7);
        buffer.extend_from_slice(&[1, 2, 3]);
        let frame = split_frame(&mut buffer, len);
        assert!(frame.len() == len && frame.iter().all(|byte| *byte == 7), "the frame is complete");
        drop(frame);
        buffer.reserve(RECEIVE_BYTES_MIN);
        assert_eq!(buffer[..], [1, 2, 3], "the start of the next frame is retained");
        buffer.capacity()
    }

    #[test]
    fn connection_releases_the_memory_of_a_large_frame() {
        assert!(capacity_after(16 << 20) <= 2 * RECEIVE_BYTES_MIN, "capacity is {} bytes", capacity_after(16 << 20));
        assert!(capacity_after(RECEIVE_BYTES_MAX) >= RECEIVE_BYTES_MAX, "a buffer of normal size is reused");
    }

    #[test]
    fn large_frame_is_not_moved_while_it_is_received() {
        const LENGTH: usize = 3 << 20;
        let mut buffer = BytesMut::from(&[7_u8; LENGTH_BYTES][..]);
        reserve_for_read(&mut buffer, LENGTH - LENGTH_BYTES, RECEIVE_BYTES_MIN);
        let allocation = (buffer.as_ptr(), buffer.capacity());
        while buffer.len() < LENGTH {
            let missing = LENGTH - buffer.len();
            reserve_for_read(&mut buffer, missing, RECEIVE_BYTES_MAX);
            assert_eq!((buffer.as_ptr(), buffer.capacity()), allocation, "with {} bytes", buffer.len());
            buffer.resize(LENGTH.min(buffer.len() + 100_000), 7);
        }
    }
}
