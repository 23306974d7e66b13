//! Establishes TLS connections. The shard only moves bytes, and the blocking pool processes them.
//!
//! The callers enforce the deadlines.

use std::sync::Arc;

use bytes::BytesMut;
use sakia_io::Stream;
use sakia_security::Principal;
use sakia_security::tls::{ClientEndpoint, Handshake, NoMatchingRule, ServerEndpoint, describe_error};

use super::session::TlsSession;
use super::stores::ReloadableEndpoint;
use crate::offload::Offload;
use crate::transport::Transport;

/// The number of bytes that a client may send during its handshake. rustls keeps up to two copies of them, so this
/// bounds the memory of an unauthenticated peer. It is enough for a chain of about ten certificates.
const CLIENT_HANDSHAKE_BYTES_MAX: usize = 16 << 10;

/// The number of bytes that a server may send during its handshake.
const SERVER_HANDSHAKE_BYTES_MAX: usize = 64 << 10;

const READ_BYTES_MIN: usize = 2 << 10;

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The peer closed the connection, as a port probe does.
    #[error("the peer closed the connection during the TLS handshake; check the security protocol of its listener")]
    Disconnected,
    #[error("the peer sent plaintext on a TLS connection; set its security protocol to SSL or SASL_SSL")]
    Plaintext,
    #[error("the TLS handshake of the peer exceeds {0} bytes; shorten its certificate chain")]
    TooLarge(usize),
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
    pub async fn accept(&self, stream: Stream, offload: &Offload) -> Result<(Transport, Principal), HandshakeError> {
        let endpoint = self.0.current();
        let (handshake, received) = complete(&stream, endpoint.accept()?, CLIENT_HANDSHAKE_BYTES_MAX, offload).await?;
        let principal = endpoint.principal(handshake.peer_certificate());
        let transport = Transport::encrypted(stream, TlsSession::new(handshake.finish()?, &received));
        match principal {
            Ok(principal) => Ok((transport, principal)),
            Err(error) => {
                transport.close_gracefully().await;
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
        let handshake = offload.run(move || endpoint.connect(&host)).await?;
        let (handshake, received) = complete(&stream, handshake, SERVER_HANDSHAKE_BYTES_MAX, &offload).await?;
        Ok(Transport::encrypted(stream, TlsSession::new(handshake.finish()?, &received)))
    }
}

/// Runs a handshake to its end, and returns it with the bytes that followed it.
async fn complete(
    stream: &Stream,
    mut handshake: Handshake,
    bytes_max: usize,
    offload: &Offload,
) -> Result<(Handshake, BytesMut), HandshakeError> {
    let mut incoming = BytesMut::new();
    let mut received_bytes = 0;
    while !handshake.is_complete() {
        let missing = handshake.missing_bytes(&incoming).map_err(|error| match error {
            rustls::Error::InvalidMessage(_) if received_bytes == incoming.len() => HandshakeError::Plaintext,
            error => error.into(),
        })?;
        if missing > 0 {
            if received_bytes + missing > bytes_max {
                return Err(HandshakeError::TooLarge(bytes_max));
            }
            if incoming.capacity() < incoming.len() + missing {
                // `reserve` could double the allocation.
                let mut larger = BytesMut::with_capacity(incoming.len() + missing + READ_BYTES_MIN);
                larger.extend_from_slice(&incoming);
                incoming = larger;
            }
            let (Ok(count @ 1..), filled) = stream.recv(incoming).await else {
                return Err(HandshakeError::Disconnected);
            };
            incoming = filled;
            received_bytes += count;
            continue;
        }
        let advance = move || {
            let mut outgoing = Vec::new();
            let result = handshake.advance(&mut incoming, &mut outgoing);
            (handshake, incoming, outgoing, result)
        };
        let (outgoing, result);
        (handshake, incoming, outgoing, result) = offload.run_for(stream.peer().ip(), advance).await;
        let sent = stream.send(outgoing.into()).await;
        if let Err(error) = result {
            Transport::plain(stream.clone()).close_gracefully().await;
            return Err(error.into());
        }
        sent.map_err(|_| HandshakeError::Disconnected)?;
    }
    Ok((handshake, incoming))
}
