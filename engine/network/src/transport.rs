//! The byte stream of a connection, with or without TLS.

use std::future::{Future, pending};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sakia_io::{DetachedStream, Stream, timeout};

use crate::tls::TlsSession;

/// How long [`Transport::close_gracefully`] waits for the peer to close its side.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// The size of the reads whose data is discarded during that time.
const LINGER_BUFFER_BYTES: usize = 4 << 10;

/// A connection that belongs to the current shard. One task may receive while another sends.
///
/// The methods have the contracts of those of [`Stream`]. A violation of TLS, or an alert from the peer, is an error of
/// the kind `InvalidData` whose message is meant for the operator.
pub struct Transport {
    stream: Stream,
    tls: Option<Box<TlsSession>>,
}

/// A [`Transport`] on its way to another shard.
pub(crate) struct DetachedTransport {
    stream: DetachedStream,
    tls: Option<Box<TlsSession>>,
}

impl DetachedTransport {
    /// See [`DetachedStream::attach`].
    pub(crate) fn attach(self) -> Option<Transport> {
        Some(Transport { stream: self.stream.attach()?, tls: self.tls })
    }
}

impl Transport {
    pub fn plain(stream: Stream) -> Self {
        Self { stream, tls: None }
    }

    pub(crate) fn encrypted(stream: Stream, session: TlsSession) -> Self {
        Self { stream, tls: Some(Box::new(session)) }
    }

    /// See [`Stream::detach`].
    pub(crate) fn detach(self) -> DetachedTransport {
        DetachedTransport { stream: self.stream.detach(), tls: self.tls }
    }

    pub fn peer(&self) -> SocketAddr {
        self.stream.peer()
    }

    /// Receives into the spare capacity of `buffer`. `Ok(0)` means EOF. This method is not cancel safe.
    pub async fn recv(&self, buffer: BytesMut) -> (io::Result<usize>, BytesMut) {
        match &self.tls {
            None => self.stream.recv(buffer).await,
            Some(tls) => tls.recv_until(&self.stream, buffer, pending(), |_| {}).await,
        }
    }

    /// Like [`Self::recv`], but returns `Interrupted` if `stop` completes first. No data is lost.
    pub async fn recv_until(&self, buffer: BytesMut, stop: impl Future<Output = ()>) -> (io::Result<usize>, BytesMut) {
        match &self.tls {
            None => self.stream.recv_until(buffer, stop).await,
            Some(tls) => tls.recv_until(&self.stream, buffer, stop, |_| {}).await,
        }
    }

    /// Like [`Self::recv`], but passes the total size of the receive buffers to `on_buffers` before it waits.
    pub(crate) async fn recv_metered(
        &self,
        buffer: BytesMut,
        on_buffers: impl Fn(usize),
    ) -> (io::Result<usize>, BytesMut) {
        let capacity = buffer.capacity();
        match &self.tls {
            None => {
                on_buffers(capacity);
                self.stream.recv(buffer).await
            }
            Some(tls) => tls.recv_until(&self.stream, buffer, pending(), |bytes| on_buffers(capacity + bytes)).await,
        }
    }

    /// Like [`Stream::buffer_in_kernel`]. With TLS, the result is an estimate that can be too high.
    pub(crate) fn buffer_in_kernel(&self, bytes: usize) -> usize {
        match &self.tls {
            None => self.stream.buffer_in_kernel(bytes),
            Some(tls) => tls.buffer_in_kernel(&self.stream, bytes),
        }
    }

    /// Like [`Self::send_all`], for one part.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::send_all`].
    pub async fn send(&self, bytes: Bytes) -> io::Result<()> {
        self.send_all(vec![bytes]).await
    }

    /// Sends all parts in order. This method is not cancel safe.
    ///
    /// # Errors
    /// Returns the error of the socket, or `ResourceBusy` if another send has not completed.
    pub async fn send_all(&self, parts: Vec<Bytes>) -> io::Result<()> {
        match &self.tls {
            None => self.stream.send_all(parts).await,
            Some(tls) => tls.send_all(&self.stream, parts).await,
        }
    }

    /// Shuts down the write half. With TLS, the closing alert is sent first.
    ///
    /// # Errors
    /// Returns the error of the socket's shutdown. A failure to send the alert is ignored.
    pub async fn shutdown(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            tls.send_closing_alert(&self.stream).await;
        }
        self.stream.shutdown().await
    }

    /// Shuts down the write half and discards what the peer sends until it closes too, for at most half a second.
    ///
    /// Closing a socket with unread data resets the connection, which can destroy the last bytes that were sent. Use
    /// this method if those bytes tell the peer why it was rejected.
    pub async fn close_gracefully(&self) {
        let linger = async {
            let _ = self.shutdown().await;
            let mut buffer = BytesMut::with_capacity(LINGER_BUFFER_BYTES);
            while let (Ok(1..), filled) = self.stream.recv(buffer).await {
                buffer = filled;
                buffer.clear();
            }
        };
        let _ = timeout(LINGER_TIMEOUT, linger).await;
    }
}
