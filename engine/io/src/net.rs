//! TCP listeners and streams. Each operation owns its buffers while it is in flight.

use std::cell::RefCell;
use std::future::{Future, pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};

use crate::driver::{DetachedSocket, Handle, InFlightGuard, Op, Outcome};
use crate::executor::current;
use crate::limits::{ACCEPT_BACKOFF, CONFIRMATION_BACKOFF, CONNECTION_ATTEMPT_DELAY};
use crate::operation::{Operation, expect_done, submit};
use crate::resolver::{Resolution, Resolver};
use crate::sync::select::{Either, either};
use crate::time::{sleep, timeout};

/// A TCP listener that belongs to the current shard.
///
/// Several shards or processes may bind the same address (`SO_REUSEPORT`), and the kernel balances connections across
/// them.
pub struct Listener {
    handle: Handle,
    address: SocketAddr,
    /// The in-flight accept. It outlives the future that started it, which makes `accept` cancel safe.
    accepting: RefCell<Option<Operation>>,
}

impl Listener {
    /// Binds a listener with `SO_REUSEPORT`.
    ///
    /// # Errors
    /// Returns the OS error, such as `AddrInUse`, or `AddrNotAvailable` if the address is not one of this machine.
    pub fn bind(address: SocketAddr) -> io::Result<Listener> {
        let core = current();
        let (number, address) = core.driver(|driver| driver.listen(address))?;
        Ok(Listener { handle: Handle::new(number, &core), address, accepting: RefCell::new(None) })
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Accepts the next connection. This method is cancel safe, but only one task may call it at a time.
    ///
    /// It backs off and retries while the process is out of file descriptors, and skips connections that fail before
    /// they are accepted.
    ///
    /// # Errors
    /// Returns only errors of the listener itself.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        loop {
            match self.accept_once().await {
                Ok((number, peer)) => return Ok((Stream::new(number, peer), peer)),
                Err(error) if is_resource_exhausted(&error) => {
                    tracing::warn!(address = %self.address, %error, "failed to accept a connection; retrying");
                    sleep(ACCEPT_BACKOFF).await;
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn accept_once(&self) -> io::Result<(u64, SocketAddr)> {
        let outcome = poll_fn(|cx| {
            let mut accepting = self.accepting.borrow_mut();
            let accept = accepting.get_or_insert_with(|| submit(Op::Accept { listener: self.handle.clone() }));
            let outcome = Pin::new(accept).poll(cx);
            if outcome.is_ready() {
                *accepting = None;
            }
            outcome
        })
        .await;
        match outcome {
            Outcome::Accepted(accepted) => accepted,
            _ => unreachable!("accept must complete with Outcome::Accepted"),
        }
    }
}

fn is_resource_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOBUFS | libc::ENOMEM))
}

/// Returns whether the error concerns only one connection, which broke or was rejected by a firewall before it was
/// accepted.
fn is_connection_error(error: &io::Error) -> bool {
    use libc::{EHOSTDOWN, EHOSTUNREACH, ENETDOWN, ENETUNREACH, ENONET, ENOPROTOOPT, EOPNOTSUPP, EPERM, EPROTO};
    let codes = [EHOSTDOWN, EHOSTUNREACH, ENETDOWN, ENETUNREACH, ENONET, ENOPROTOOPT, EOPNOTSUPP, EPERM, EPROTO];
    error.kind() == io::ErrorKind::ConnectionAborted || error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

fn received(outcome: Outcome) -> (io::Result<usize>, BytesMut) {
    match outcome {
        Outcome::Received(result, buffer) => (result, buffer),
        _ => unreachable!("receive must complete with Outcome::Received"),
    }
}

/// Connects to the first address that accepts. The next one is tried when an attempt fails or is slow, and the earlier
/// attempts continue meanwhile.
async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<Stream> {
    assert!(!addresses.is_empty(), "a resolved host has an address");
    let mut untried = addresses.iter();
    let mut attempts = Vec::new();
    loop {
        attempts.extend(untried.next().map(|&address| submit(Op::Connect { address })));
        let has_untried = untried.len() > 0;
        let finished = take_first_outcome(&mut attempts);
        let outcome = if has_untried { timeout(CONNECTION_ATTEMPT_DELAY, finished).await } else { Ok(finished.await) };
        match outcome {
            Ok(Outcome::Connected(Ok((number, peer)))) => return Ok(Stream::new(number, peer)),
            Ok(Outcome::Connected(Err(error))) if !has_untried && attempts.is_empty() => return Err(error),
            Ok(Outcome::Connected(Err(_))) | Err(_) => {}
            Ok(_) => unreachable!("connect must complete with Outcome::Connected"),
        }
    }
}

/// Waits until one of the operations completes, and removes it.
async fn take_first_outcome(operations: &mut Vec<Operation>) -> Outcome {
    poll_fn(|cx| {
        for index in 0..operations.len() {
            if let Poll::Ready(outcome) = Pin::new(&mut operations[index]).poll(cx) {
                operations.remove(index);
                return Poll::Ready(outcome);
            }
        }
        Poll::Pending
    })
    .await
}

/// A TCP connection that belongs to the current shard.
///
/// Clones share the socket, so one task can read while another writes. The socket is closed after the last clone is
/// dropped and all operations have completed.
#[derive(Clone, Debug)]
pub struct Stream {
    handle: Handle,
    peer: SocketAddr,
    sends: Rc<RefCell<Vec<Range<u64>>>>,
    /// The host name, if `peer` was only its last known address.
    stale_host: Option<Rc<str>>,
}

impl Stream {
    fn new(number: u64, peer: SocketAddr) -> Stream {
        Stream { handle: Handle::new(number, &current()), peer, sends: Rc::default(), stale_host: None }
    }

    /// Connects to `host`, a host name or IP address. If the name service is slow or down, the last known addresses
    /// are used; see [`Resolver`].
    ///
    /// # Errors
    /// Returns the resolver's error, or the error of the last attempt to fail.
    pub async fn connect(host: &str, port: u16) -> io::Result<Stream> {
        let resolver = Resolver::current();
        let Resolution { addresses, is_stale } = resolver.resolve(host, port, sleep).await?;
        let mut stream = connect_to_any(&addresses).await?;
        if stream.peer.ip() != addresses[0].ip() {
            resolver.prefer(host, stream.peer.ip());
        }
        stream.stale_host = is_stale.then(|| host.into());
        Ok(stream)
    }

    /// Returns a future that completes if the stream was connected to a last known address, and the name service then
    /// reports that the host no longer has it. The address may belong to another server by now.
    pub fn wait_until_host_moved(&self) -> impl Future<Output = ()> + use<> {
        let stale_host = self.stale_host.clone();
        let peer = self.peer.ip();
        async move {
            let Some(host) = stale_host else { return pending().await };
            let resolver = Resolver::current();
            loop {
                match resolver.look_up(&host).await {
                    Some(Ok(addresses)) if addresses.iter().any(|address| address.ip() == peer) => pending().await,
                    Some(Ok(_)) => return,
                    Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => return,
                    Some(Err(_)) | None => sleep(CONFIRMATION_BACKOFF).await,
                }
            }
        }
    }

    /// Receives into the spare capacity of `buffer` and returns the byte count together with the buffer. `Ok(0)` means
    /// EOF.
    ///
    /// This method is not cancel safe. Dropping the future loses the buffer and any received bytes, so the caller must
    /// then close the connection.
    ///
    /// # Panics
    /// Panics if `buffer` has no spare capacity.
    pub async fn recv(&self, buffer: BytesMut) -> (io::Result<usize>, BytesMut) {
        received(self.submit_recv(buffer).await)
    }

    /// Like [`Stream::recv`], but stops waiting when `stop` completes. It then returns the buffer with an `Interrupted`
    /// error, or with the bytes that arrived in the meantime. No data is lost, so the stream remains usable.
    pub async fn recv_until(&self, buffer: BytesMut, stop: impl Future<Output = ()>) -> (io::Result<usize>, BytesMut) {
        let mut receive = self.submit_recv(buffer);
        match either(&mut receive, stop).await {
            Either::Left(outcome) => received(outcome),
            Either::Right(()) => {
                receive.request_cancel();
                received(receive.await)
            }
        }
    }

    /// Asks the kernel to accept `bytes` from the peer before any of them are read, and returns how many it holds now.
    ///
    /// The kernel may accept fewer. No receive may be in flight. This costs up to four system calls, and never waits.
    pub fn buffer_in_kernel(&self, bytes: usize) -> usize {
        current().driver(|driver| driver.buffer_in_kernel(&self.handle, bytes))
    }

    fn submit_recv(&self, buffer: BytesMut) -> Operation {
        assert!(buffer.capacity() > buffer.len(), "receive buffer has no spare capacity");
        submit(Op::Recv { stream: self.handle.clone(), buffer })
    }

    /// Like [`Self::send_all`], for one part.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::send_all`].
    pub async fn send(&self, bytes: Bytes) -> io::Result<()> {
        self.send_all(vec![bytes]).await
    }

    /// Sends all parts in order with vectored I/O.
    ///
    /// This method is not cancel safe. If the future is dropped, any prefix may have been sent, so the caller must then
    /// close the connection.
    ///
    /// # Errors
    /// Returns the OS error, or `ResourceBusy` if another send, even a dropped one, is still in flight.
    pub async fn send_all(&self, mut parts: Vec<Bytes>) -> io::Result<()> {
        parts.retain(|part| !part.is_empty());
        if parts.is_empty() {
            return Ok(());
        }
        if !self.sends.borrow().is_empty() {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another send is in flight on this connection"));
        }
        self.sends.borrow_mut().push(0..1);
        let in_flight = InFlightGuard { ranges: Rc::clone(&self.sends), range: 0..1 };
        expect_done(submit(Op::Send { stream: self.handle.clone(), parts, in_flight }).await)
    }

    /// Shuts down the write half, so that the peer reads EOF. The read half stays open.
    ///
    /// # Errors
    /// Returns the OS error, such as `NotConnected` if the connection has been reset.
    pub async fn shutdown(&self) -> io::Result<()> {
        expect_done(submit(Op::Shutdown { stream: self.handle.clone() }).await)
    }

    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Takes the socket out of the current shard, so that another shard of the process can use it. No data is lost.
    ///
    /// # Panics
    /// Panics if the stream has a clone, or an operation in flight.
    pub fn detach(self) -> DetachedStream {
        let number = self.handle.into_number().expect("a stream that is in use cannot be detached");
        DetachedStream { socket: current().driver(|driver| driver.detach_stream(number)), peer: self.peer }
    }
}

/// A TCP connection on its way from one shard to another.
pub struct DetachedStream {
    socket: DetachedSocket,
    peer: SocketAddr,
}

impl DetachedStream {
    /// Makes the connection belong to the current shard. May return `None` if its previous shard has stopped.
    pub fn attach(self) -> Option<Stream> {
        let number = current().driver(|driver| driver.attach_stream(self.socket))?;
        Some(Stream::new(number, self.peer))
    }
}
