//! A TCP socket on glommio, with or without TLS.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_lite::{AsyncRead, AsyncWrite, future};
use glommio::net::TcpStream;
use rustls::ClientConnection;
use sakia_client::{BrokerAddress, Connector};

/// The number of bytes that one system call receives or sends with TLS. By itself, rustls reads 4 KiB at a time.
const TLS_CHUNK_BYTES: usize = 128 << 10;

pub(super) struct Socket {
    stream: TcpStream,
    tls: Option<Box<TlsSession>>,
}

impl Socket {
    /// Connects, and completes the TLS handshake if the connector uses TLS.
    pub(super) async fn connect(connector: &Connector, address: BrokerAddress) -> io::Result<Self> {
        let mut tls = connector.tls_session(&address).map_err(io::Error::other)?.map(TlsSession::new).map(Box::new);
        let mut stream = connect(address).await?;
        if let Some(tls) = &mut tls {
            future::poll_fn(|cx| tls.poll_handshake(&mut stream, cx)).await?;
        }
        Ok(Self { stream, tls })
    }

    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut self.tls {
            None => Pin::new(&mut self.stream).poll_read(cx, buffer),
            Some(tls) => tls.poll_read(&mut self.stream, cx, buffer),
        }
    }

    /// Accepts some of `bytes`. With TLS, they may not reach the socket before [`Self::poll_flush`].
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.tls {
            None => Pin::new(&mut self.stream).poll_write(cx, bytes),
            Some(tls) => {
                ready!(tls.poll_flush(&mut self.stream, cx))?;
                Poll::Ready(tls.session.writer().write(&bytes[..bytes.len().min(TLS_CHUNK_BYTES)]))
            }
        }
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls.as_mut().map_or(Poll::Ready(Ok(())), |tls| tls.poll_flush(&mut self.stream, cx))
    }
}

struct TlsSession {
    session: ClientConnection,
    received: Box<[u8]>,
    /// The part of `received` that the session has not consumed.
    unread: Range<usize>,
    encrypted: Vec<u8>,
    /// The number of bytes of `encrypted` that the socket has accepted.
    written: usize,
}

impl TlsSession {
    fn new(mut session: ClientConnection) -> Self {
        // `Socket::poll_write` limits the buffered bytes instead.
        session.set_buffer_limit(None);
        Self { session, received: vec![0; TLS_CHUNK_BYTES].into(), unread: 0..0, encrypted: Vec::new(), written: 0 }
    }

    fn poll_handshake(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_flush(stream, cx))?;
            if !self.session.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.poll_decrypt(stream, cx))? == 0 {
                return Poll::Ready(Err(io::Error::other("the broker closed the connection in the TLS handshake")));
            }
        }
    }

    fn poll_read(
        &mut self,
        stream: &mut TcpStream,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.session.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
            if ready!(self.poll_decrypt(stream, cx))? == 0 {
                return Poll::Ready(Ok(0));
            }
        }
    }

    /// Passes received bytes to the session. Returns their number, which is 0 at the end of the stream.
    fn poll_decrypt(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.unread.is_empty() {
            self.unread = 0..ready!(Pin::new(stream).poll_read(cx, &mut self.received))?;
        }
        let consumed = self.session.read_tls(&mut &self.received[self.unread.clone()])?;
        self.unread.start += consumed;
        self.session.process_new_packets().map_err(io::Error::other)?;
        Poll::Ready(Ok(consumed))
    }

    fn poll_flush(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.wants_write() {
            self.session.write_tls(&mut self.encrypted)?;
        }
        while self.written < self.encrypted.len() {
            self.written += ready!(Pin::new(&mut *stream).poll_write(cx, &self.encrypted[self.written..]))?;
        }
        self.encrypted.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

async fn connect(address: BrokerAddress) -> io::Result<TcpStream> {
    let sockets = match address.host().parse::<IpAddr>() {
        Ok(ip) => vec![SocketAddr::new(ip, address.port())],
        Err(_) => glommio::executor().spawn_blocking(move || address.resolve().map_err(io::Error::other)).await?,
    };
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for socket in sockets {
        match TcpStream::connect(socket).await {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
