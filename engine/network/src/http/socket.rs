//! Adapts the executor's completion-based [`Transport`] to hyper's poll-based `Read` and `Write` traits.
//!
//! An operation owns its buffer while it is in flight, so data is copied once in each direction. This is acceptable
//! because scrapes and page views are small and infrequent.
//!
//! At most one receive and one send are in flight, and any error ends the connection.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use hyper::rt::{Read, ReadBufCursor, Write};
use sakia_io::{Sleep, sleep};

use crate::transport::Transport;

const RECEIVE_BUFFER_BYTES: usize = 4 << 10;

/// Maximum size of one send. A larger write is accepted partially, and hyper submits the rest later.
const SEND_BYTES_MAX: usize = 64 << 10;

type InFlight<T> = Pin<Box<dyn Future<Output = T>>>;

pub(super) struct HyperSocket {
    stream: Rc<Transport>,
    received: BytesMut,
    receiving: Option<InFlight<(io::Result<usize>, BytesMut)>>,
    sending: Option<InFlight<io::Result<()>>>,
    closing: Option<InFlight<io::Result<()>>>,
    idle_timeout: Duration,
    /// The time by which the request must be complete or the send in flight must finish. It is reset whenever a send
    /// starts or finishes, so the time spent building a response does not count.
    deadline: Pin<Box<Sleep>>,
}

impl HyperSocket {
    pub(super) fn new(transport: Transport, idle_timeout: Duration) -> Self {
        Self {
            stream: Rc::new(transport),
            received: BytesMut::new(),
            receiving: None,
            sending: None,
            closing: None,
            idle_timeout,
            deadline: Box::pin(sleep(idle_timeout)),
        }
    }

    fn poll_deadline<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        ready!(self.deadline.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "HTTP connection timed out")))
    }

    /// Returns `Ready` once no send is in flight.
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(sending) = &mut self.sending else { return Poll::Ready(Ok(())) };
        let Poll::Ready(result) = sending.as_mut().poll(cx) else { return self.poll_deadline(cx) };
        self.sending = None;
        self.deadline = Box::pin(sleep(self.idle_timeout));
        Poll::Ready(result)
    }
}

impl Read for HyperSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, mut into: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.received.is_empty() {
            let stream = &this.stream;
            let receiving = this.receiving.get_or_insert_with(|| {
                let stream = stream.clone();
                Box::pin(async move { stream.recv(BytesMut::with_capacity(RECEIVE_BUFFER_BYTES)).await })
            });
            let Poll::Ready((result, buffer)) = receiving.as_mut().poll(cx) else { return this.poll_deadline(cx) };
            this.receiving = None;
            result?;
            this.received = buffer;
        }
        let len = this.received.len().min(into.remaining());
        into.put_slice(&this.received[..len]);
        this.received.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl Write for HyperSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_sent(cx))?;
        let len = bytes.len().min(SEND_BYTES_MAX);
        let chunk = Bytes::copy_from_slice(&bytes[..len]);
        let stream = this.stream.clone();
        this.deadline = Box::pin(sleep(this.idle_timeout));
        this.sending = Some(Box::pin(async move { stream.send(chunk).await }));
        // This poll starts the send. The next write or flush observes its completion.
        match this.poll_sent(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(len)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_sent(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_sent(cx))?;
        let stream = &this.stream;
        let closing = this.closing.get_or_insert_with(|| {
            let stream = stream.clone();
            Box::pin(async move { stream.shutdown().await })
        });
        closing.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::SocketAddr;

    use sakia_io::sim::World;
    use sakia_io::{Listener, Stream};

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
    const PORT: u16 = 8080;

    #[test]
    fn response_is_sent_for_request_that_arrives_just_before_timeout() {
        let world = World::new(1);
        let broker = world.machine("broker");
        let scraper = world.machine("scraper");
        let server = async {
            let listener = Listener::bind(SocketAddr::from(([0, 0, 0, 0], PORT))).unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let mut socket = HyperSocket::new(Transport::plain(stream), IDLE_TIMEOUT);
            let mut buffer = [0; 1];
            let mut request = hyper::rt::ReadBuf::new(&mut buffer);
            poll_fn(|cx| Pin::new(&mut socket).poll_read(cx, request.unfilled())).await.unwrap();
            sleep(Duration::from_millis(200)).await;
            poll_fn(|cx| Pin::new(&mut socket).poll_write(cx, b"!")).await.unwrap();
            poll_fn(|cx| Pin::new(&mut socket).poll_flush(cx)).await.unwrap();
        };
        world.spawn_client(&broker, server);
        world.run_for(Duration::from_millis(10));
        let client = async {
            let stream = Stream::connect("broker", PORT).await.unwrap();
            sleep(IDLE_TIMEOUT - Duration::from_millis(100)).await;
            stream.send(Bytes::from_static(b"?")).await.unwrap();
            stream.recv(BytesMut::with_capacity(RECEIVE_BUFFER_BYTES)).await.1
        };
        let response = world.block_on(&scraper, 2 * IDLE_TIMEOUT, client).unwrap();
        assert_eq!(&response[..], b"!");
    }
}
