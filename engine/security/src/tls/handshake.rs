//! Runs a handshake on the caller's buffers.
//!
//! Records are processed one at a time, so that those after the handshake remain in the caller's buffer.

use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::{ClientConfig, Error, ServerConfig};

use super::connection::{RECORD_BYTES_MAX, Side, TlsConnection, record_len};

/// Enough for the records of a key update that is split into single bytes.
const KEY_UPDATE_BYTES_MAX: usize = 1 << 10;

/// A handshake in progress. The caller must bound the number of bytes that it passes in.
pub struct Handshake(TlsConnection);

impl Handshake {
    pub(super) fn server(config: Arc<ServerConfig>) -> Result<Self, Error> {
        Ok(Self(TlsConnection::new(Side::Server(Box::new(UnbufferedServerConnection::new(config)?)))))
    }

    pub(super) fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> Result<Self, Error> {
        Ok(Self(TlsConnection::new(Side::Client(Box::new(UnbufferedClientConnection::new(config, name)?)))))
    }

    pub fn is_complete(&self) -> bool {
        !self.0.state().is_handshaking()
    }

    /// Returns how many more bytes `incoming` needs, at least, before [`Self::advance`] can make progress.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a TLS record.
    pub fn missing_bytes(&self, incoming: &[u8]) -> Result<usize, Error> {
        if self.0.state().wants_write() { Ok(0) } else { Ok(record_len(incoming)?.saturating_sub(incoming.len())) }
    }

    /// Removes the complete records of the handshake from `incoming`, and appends the bytes to send to `outgoing`. This
    /// performs public-key operations, which take up to several milliseconds.
    ///
    /// # Errors
    /// Returns the reason that the handshake failed. `outgoing` then ends with the alert for the peer, if there is one.
    pub fn advance(&mut self, incoming: &mut BytesMut, outgoing: &mut Vec<u8>) -> Result<(), Error> {
        let result = self.process(incoming);
        outgoing.extend(std::mem::take(&mut self.0.outgoing));
        result
    }

    fn process(&mut self, incoming: &mut BytesMut) -> Result<(), Error> {
        // A client starts without input. rustls accepts no application data before the handshake is complete.
        self.0.open(&mut [], |_| {})?;
        while !self.is_complete() && self.missing_bytes(incoming)? == 0 {
            let length = record_len(incoming)?;
            self.0.open(&mut incoming[..length], |_| {})?;
            incoming.advance(length);
        }
        Ok(())
    }

    /// Returns the peer's own certificate, which has been verified if the handshake is complete.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.0.state().peer_certificates()?.first()
    }

    /// Returns the connection for the bytes that remain in the incoming buffer and all later ones.
    ///
    /// # Errors
    /// Returns an error if the handshake is not complete.
    pub fn finish(mut self) -> Result<TlsConnection, Error> {
        if !self.is_complete() {
            return Err(Error::HandshakeNotComplete);
        }
        // From now on, a server receives only key updates. A client also receives session tickets.
        self.0.retained_bytes_max = match self.0.side {
            Side::Server(_) => KEY_UPDATE_BYTES_MAX,
            Side::Client(_) => RECORD_BYTES_MAX,
        };
        Ok(self.0)
    }
}
