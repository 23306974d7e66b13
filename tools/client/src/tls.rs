//! Loads the TLS settings of a tool, and runs TLS on blocking sockets.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use sakia_network::tls::read_tls_inputs_blocking;
use sakia_protocol::client::{FrameError, response_length};
use sakia_security::config::TlsConfig;
use sakia_security::tls::{client_config, describe_error, server_name};

use crate::{BrokerAddress, ClientError};

/// Reads the stores of `config`. Without a truststore, the certificates of the operating system are trusted.
pub(crate) fn load(config: &TlsConfig) -> Result<Arc<ClientConfig>, ClientError> {
    let inputs = read_tls_inputs_blocking(config).map_err(ClientError::invalid_properties)?;
    client_config(config, &inputs).map(Arc::new).map_err(ClientError::invalid_properties)
}

pub(crate) fn start_session(
    config: &Arc<ClientConfig>,
    address: &BrokerAddress,
) -> Result<ClientConnection, rustls::Error> {
    ClientConnection::new(Arc::clone(config), server_name(address.host())?)
}

/// Returns the cause and the remedy if `error` is a failure of TLS.
pub(crate) fn describe_failure(error: &io::Error) -> Option<String> {
    error.get_ref()?.downcast_ref().map(describe_error)
}

/// Returns whether the error of a handshake shows that the server does not speak TLS.
pub(crate) fn is_plaintext_server(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    is_closed(error) || matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// Returns whether the server speaks TLS. Such a server responds to an empty ClientHello with an alert.
pub(crate) fn responds_with_alert(mut socket: TcpStream) -> bool {
    const EMPTY_CLIENT_HELLO: [u8; 9] = [22, 3, 1, 0, 4, 1, 0, 0, 0];
    let mut prefix = [0; 4];
    socket.write_all(&EMPTY_CLIENT_HELLO).and_then(|()| socket.read_exact(&mut prefix)).is_ok()
        && response_length(prefix) == Err(FrameError::TlsAlert)
}

/// Returns whether the peer has closed the connection. If it had not read everything, the kernel resets it.
pub(crate) fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

/// A blocking socket, with or without TLS.
#[derive(Debug)]
pub(crate) enum Transport {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Transport {
    /// Completes the handshake of `session`, if there is one. With TLS 1.3, a server that rejects the client's
    /// certificate says so only afterwards, in the result of the first read.
    pub(crate) fn establish(mut socket: TcpStream, session: Option<ClientConnection>) -> io::Result<Self> {
        let Some(mut session) = session else { return Ok(Self::Plain(socket)) };
        while session.is_handshaking() {
            session.complete_io(&mut socket)?;
        }
        Ok(Self::Tls(Box::new(StreamOwned::new(session, socket))))
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.sock,
        }
    }

    /// Writes all of `bytes` to the socket.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.write_all(bytes),
            Self::Tls(stream) => stream.write_all(bytes).and_then(|()| stream.flush()).map_err(|error| {
                // The server may have sent an alert with its reason before it closed the connection.
                let alert = stream.conn.read_tls(&mut stream.sock).ok().and(stream.conn.process_new_packets().err());
                alert.map_or(error, io::Error::other)
            }),
        }
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}
