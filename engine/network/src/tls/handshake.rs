//! Establishes TLS connections. The shard only moves bytes, and the blocking pool processes them.
//!
//! The callers enforce the deadlines.

use std::future::Future;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use sakia_io::{Stream, timeout};
use sakia_security::Principal;
use sakia_security::tls::{ClientEndpoint, Handshake, NoMatchingRule, ServerEndpoint, describe_error, record_len};

use super::session::TlsSession;
use super::stores::ReloadableEndpoint;
use crate::offload::Offload;
use crate::transport::Transport;
use crate::unauthenticated::{Attempt, HandshakeAdmission};

/// The number of bytes that a peer may send during its handshake. Java accepts certificate chains of half this size.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// The number of records that a peer may send during its handshake. Each part of a message causes a copy of the others.
const HANDSHAKE_RECORDS_MAX: usize = 512;

/// The size of the first read, which holds a ClientHello.
const READ_BYTES_MIN: usize = 2 << 10;

/// The time after which a handshake that is still queued starts to watch whether its client has left.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// The number of bytes that are read while watching. They cover the alerts with which a client leaves.
const WATCH_BYTES: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The peer closed the connection, as a port probe does.
    #[error("the peer closed the connection during the TLS handshake; check the security protocol of its listener")]
    Disconnected,
    #[error("the peer sent plaintext on a TLS connection; set its security protocol to SSL or SASL_SSL")]
    Plaintext,
    #[error(
        "the TLS handshake of the peer exceeds {HANDSHAKE_BYTES_MAX} bytes or {HANDSHAKE_RECORDS_MAX} records; shorten \
         its certificate chain"
    )]
    TooLarge,
    /// One side rejected the other.
    #[error("TLS handshake failed: {}", describe_error(.0))]
    Tls(#[from] rustls::Error),
    /// The client's certificate is valid, but yields no principal.
    #[error(transparent)]
    Principal(#[from] NoMatchingRule),
}

/// Accepts the TLS connections of one listener, with its current certificates. All threads share it.
#[derive(Clone)]
pub struct TlsAcceptor(pub(crate) Arc<ReloadableEndpoint<ServerEndpoint>>);

impl TlsAcceptor {
    /// Performs the handshake. Returns the connection and the principal of the client's certificate, which is anonymous
    /// if there is none.
    ///
    /// # Errors
    /// Returns the cause of the failure, after the client has had the chance to read the alert.
    pub async fn accept(&self, stream: Stream, attempt: &Attempt) -> Result<(Transport, Principal), HandshakeError> {
        let mut socket = HandshakeSocket::new(stream);
        socket.read_record(|bytes| attempt.record_buffers(bytes)).await?;
        // A queued connection keeps only its ClientHello.
        socket.incoming = BytesMut::from(&socket.incoming[..]);
        let admit = async {
            // The first record ends the first step, even if it is only a part of the ClientHello.
            attempt.record_step();
            socket.unless_closed(attempt.admit_handshake()).await
        };
        let admission = attempt.wait_for_node(admit).await?;
        // The box keeps the state of the remaining steps out of the connections that are queued.
        Box::pin(self.complete(socket, attempt, admission)).await
    }

    async fn complete(
        &self,
        mut socket: HandshakeSocket,
        attempt: &Attempt,
        admission: HandshakeAdmission,
    ) -> Result<(Transport, Principal), HandshakeError> {
        let endpoint = self.0.current();
        let mut step = attempt.wait_for_node(socket.advance(endpoint.accept()?, attempt.offload())).await?;
        attempt.record_handshake_started(admission);
        let handshake = loop {
            let handshake = socket.send(step).await?;
            if handshake.is_complete() {
                break handshake;
            }
            socket.read_record(|bytes| attempt.record_buffers(bytes)).await?;
            let advance = async {
                let _turn = attempt.wait_for_turn().await;
                socket.advance(handshake, attempt.offload()).await
            };
            step = attempt.wait_for_node(advance).await?;
            if step.result.is_ok() && (!step.outgoing.is_empty() || step.handshake.is_complete()) {
                attempt.record_step();
            }
        };
        attempt.record_handshake_completed();
        let principal = endpoint.principal(handshake.peer_certificate());
        let transport = socket.finish(handshake)?;
        match principal {
            Ok(principal) => Ok((transport, principal)),
            Err(error) => {
                Box::pin(transport.close_gracefully()).await;
                Err(error.into())
            }
        }
    }
}

/// Opens TLS connections with the current certificates. All threads share it.
#[derive(Clone)]
pub(crate) struct TlsConnector(pub(crate) Arc<ReloadableEndpoint<ClientEndpoint>>);

impl TlsConnector {
    /// Performs the handshake with the server at `host`. In TLS 1.3, a server that rejects the client's certificate
    /// does so afterwards, and the first read fails.
    pub(crate) async fn connect(&self, stream: Stream, host: &str) -> Result<Transport, HandshakeError> {
        let endpoint = self.0.current();
        let host = host.to_owned();
        let offload = Offload::default();
        let mut socket = HandshakeSocket::new(stream);
        let mut handshake = offload.run(move || endpoint.connect(&host)).await?;
        loop {
            let step = socket.advance(handshake, &offload).await?;
            handshake = socket.send(step).await?;
            if handshake.is_complete() {
                return socket.finish(handshake);
            }
            socket.read_record(|_| {}).await?;
        }
    }
}

/// The result of processing the records that have arrived.
struct Step {
    handshake: Handshake,
    outgoing: Vec<u8>,
    result: Result<(), rustls::Error>,
}

/// Moves the records of one handshake, on either side.
struct HandshakeSocket {
    stream: Stream,
    /// The bytes that have been received and not processed.
    incoming: BytesMut,
    processed_bytes: usize,
    processed_records: usize,
}

impl HandshakeSocket {
    fn new(stream: Stream) -> Self {
        Self { stream, incoming: BytesMut::new(), processed_bytes: 0, processed_records: 0 }
    }

    /// Reads until `incoming` starts with a whole record. `on_buffers` gets the size of the buffers before each read.
    async fn read_record(&mut self, on_buffers: impl Fn(usize)) -> Result<(), HandshakeError> {
        loop {
            let length = record_len(&self.incoming).map_err(|error| match error {
                rustls::Error::InvalidMessage(_) if self.processed_bytes == 0 => HandshakeError::Plaintext,
                error => error.into(),
            })?;
            if self.processed_bytes + length > HANDSHAKE_BYTES_MAX {
                return Err(HandshakeError::TooLarge);
            }
            if self.incoming.len() >= length {
                return Ok(());
            }
            if self.incoming.capacity() < length {
                // `reserve` could double the allocation.
                let mut larger = BytesMut::with_capacity(length.max(READ_BYTES_MIN));
                larger.extend_from_slice(&self.incoming);
                self.incoming = larger;
            }
            // rustls keeps a copy of the certificates and of incomplete messages.
            on_buffers(self.incoming.capacity() + self.processed_bytes);
            let (Ok(1..), filled) = self.stream.recv(std::mem::take(&mut self.incoming)).await else {
                return Err(HandshakeError::Disconnected);
            };
            self.incoming = filled;
        }
    }

    /// Awaits `wait`, unless the peer closes the connection first. No work is then wasted on it.
    async fn unless_closed<T>(&mut self, wait: impl Future<Output = T>) -> Result<T, HandshakeError> {
        let mut wait = pin!(wait);
        if let Ok(output) = timeout(WATCH_DELAY, wait.as_mut()).await {
            return Ok(output);
        }
        let mut output = None;
        let mut received = BytesMut::with_capacity(WATCH_BYTES);
        while output.is_none() && received.len() < received.capacity() {
            let result;
            (result, received) = self.stream.recv_until(received, async { output = Some(wait.as_mut().await) }).await;
            match result {
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => return Err(HandshakeError::Disconnected),
            }
        }
        self.incoming.extend_from_slice(&received);
        match output {
            Some(output) => Ok(output),
            None => Ok(wait.await),
        }
    }

    /// Processes the whole records in `incoming` on the blocking pool.
    async fn advance(&mut self, mut handshake: Handshake, offload: &Offload) -> Result<Step, HandshakeError> {
        let mut rest = &self.incoming[..];
        while let Some(later) = record_len(rest).ok().and_then(|length| rest.get(length..)) {
            self.processed_records += 1;
            rest = later;
        }
        if self.processed_records > HANDSHAKE_RECORDS_MAX {
            return Err(HandshakeError::TooLarge);
        }
        let mut incoming = std::mem::take(&mut self.incoming);
        let length = incoming.len();
        let advance = move || {
            let mut outgoing = Vec::new();
            let result = handshake.advance(&mut incoming, &mut outgoing);
            (Step { handshake, outgoing, result }, incoming)
        };
        let (step, rest) = offload.run(advance).await;
        self.processed_bytes += length - rest.len();
        // The copy frees the space of the processed records.
        self.incoming = BytesMut::from(&rest[..]);
        Ok(step)
    }

    /// Sends the output of a step. After a failure, the peer has the chance to read the alert.
    async fn send(&self, step: Step) -> Result<Handshake, HandshakeError> {
        let sent = self.stream.send(step.outgoing.into()).await;
        if let Err(error) = step.result {
            Box::pin(Transport::plain(self.stream.clone()).close_gracefully()).await;
            return Err(error.into());
        }
        sent.map_err(|_| HandshakeError::Disconnected)?;
        Ok(step.handshake)
    }

    fn finish(self, handshake: Handshake) -> Result<Transport, HandshakeError> {
        Ok(Transport::encrypted(self.stream, TlsSession::new(handshake.finish()?, &self.incoming)))
    }
}
