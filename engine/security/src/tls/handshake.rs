//! Runs a rustls handshake on the caller's buffers.
//!
//! Records are passed to rustls one at a time, so that those after the handshake remain for the [`RecordLayer`].

use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{AlertDescription, ClientConfig, CommonState, Error, ServerConfig};

use super::record::{KeySchedule, RecordLayer, record_len};

/// A handshake in progress.
pub struct Handshake {
    side: Side,
    /// The number of bytes at the start of the incoming buffer that rustls has seen and still needs.
    retained_bytes: usize,
}

enum Side {
    Server(Box<UnbufferedServerConnection>),
    Client(Box<UnbufferedClientConnection>),
}

impl Handshake {
    pub(super) fn server(config: Arc<ServerConfig>) -> Result<Self, Error> {
        Ok(Self { side: Side::Server(Box::new(UnbufferedServerConnection::new(config)?)), retained_bytes: 0 })
    }

    pub(super) fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> Result<Self, Error> {
        Ok(Self { side: Side::Client(Box::new(UnbufferedClientConnection::new(config, name)?)), retained_bytes: 0 })
    }

    fn state(&self) -> &CommonState {
        match &self.side {
            Side::Server(connection) => connection,
            Side::Client(connection) => connection,
        }
    }

    /// Returns whether the handshake has succeeded.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.state().is_handshaking()
    }

    /// Returns how many more bytes `incoming` needs, at least, before [`Self::advance`] can make progress.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a TLS record.
    pub fn missing_bytes(&self, incoming: &[u8]) -> Result<usize, Error> {
        if self.state().wants_write() {
            return Ok(0);
        }
        let unseen = &incoming[self.retained_bytes..];
        Ok(record_len(unseen)?.saturating_sub(unseen.len()))
    }

    /// Processes the complete records in `incoming`, removes those that are no longer needed, and appends the bytes to
    /// send to `outgoing`. This performs public-key operations, which take up to several milliseconds.
    ///
    /// # Errors
    /// Returns the reason that the handshake failed. `outgoing` then ends with the alert for the peer, if there is one.
    pub fn advance(&mut self, incoming: &mut BytesMut, outgoing: &mut Vec<u8>) -> Result<(), Error> {
        loop {
            match self.step(incoming, outgoing) {
                Ok(true) => {}
                Ok(false) if self.is_complete() || self.missing_bytes(incoming)? > 0 => return Ok(()),
                Ok(false) => self.retained_bytes += record_len(&incoming[self.retained_bytes..])?,
                Err(error) => {
                    while self.state().wants_write() && self.step(incoming, outgoing).is_ok() {}
                    return Err(error);
                }
            }
        }
    }

    /// Calls rustls once. Returns whether it has more to do without another record.
    fn step(&mut self, incoming: &mut BytesMut, outgoing: &mut Vec<u8>) -> Result<bool, Error> {
        let records = &mut incoming[..self.retained_bytes];
        let (discard, result) = match &mut self.side {
            Side::Server(connection) => handle_status(connection.process_tls_records(records), outgoing),
            Side::Client(connection) => handle_status(connection.process_tls_records(records), outgoing),
        };
        incoming.advance(discard);
        self.retained_bytes -= discard;
        result
    }

    /// Returns the peer's own certificate, which has been verified if the handshake is complete.
    #[must_use]
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.state().peer_certificates()?.first()
    }

    /// Returns the record layer for the bytes that remain in the incoming buffer and all later ones.
    ///
    /// # Errors
    /// Returns an error if the handshake is not complete.
    pub fn finish(self) -> Result<RecordLayer, Error> {
        if self.retained_bytes > 0 {
            return Err(Error::HandshakeNotComplete);
        }
        match self.side {
            Side::Server(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                RecordLayer::new(secrets, KeySchedule::Server(schedule))
            }
            Side::Client(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                RecordLayer::new(secrets, KeySchedule::Client(schedule))
            }
        }
    }
}

/// Returns the number of incoming bytes to discard, and whether rustls must be called again.
fn handle_status<Data>(status: UnbufferedStatus<'_, '_, Data>, outgoing: &mut Vec<u8>) -> (usize, Result<bool, Error>) {
    let UnbufferedStatus { discard, state } = status;
    let result = state.and_then(|state| match state {
        ConnectionState::EncodeTlsData(mut data) => {
            let start = outgoing.len();
            if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                outgoing.resize(start + size.required_size, 0);
                data.encode(&mut outgoing[start..]).map_err(|_| Error::EncryptError)?;
            }
            Ok(true)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(true)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(false),
        ConnectionState::PeerClosed | ConnectionState::Closed => {
            Err(Error::AlertReceived(AlertDescription::CloseNotify))
        }
        _ => Err(Error::HandshakeNotComplete),
    });
    (discard, result)
}
