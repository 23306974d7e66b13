//! The address of a broker, from the command line or from a response.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::str::FromStr;
use std::time::Duration;

use sakia_io::Resolver;
use sakia_protocol::messages::metadata::MetadataResponseBroker;

use crate::ClientError;

/// A host name or IP address, and a port. The text form is `host:port`, with an IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BrokerAddress {
    host: String,
    port: u16,
}

impl BrokerAddress {
    /// Creates an address. An IPv6 `host` has no brackets.
    pub fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port }
    }

    /// Converts the address that a response advertises for the broker `node_id`.
    ///
    /// # Errors
    /// Fails if the port is out of range.
    pub fn advertised(node_id: i32, host: &str, port: i32) -> Result<Self, ClientError> {
        let port = u16::try_from(port)
            .map_err(|_| ClientError::InvalidResponse(format!("broker {node_id} advertises an invalid port")))?;
        Ok(Self::new(host, port))
    }

    /// Returns the address of a broker from a Metadata response.
    ///
    /// # Errors
    /// Fails if the port is out of range.
    pub fn of(broker: &MetadataResponseBroker) -> Result<Self, ClientError> {
        Self::advertised(broker.node_id, &broker.host, broker.port)
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Resolves the host, which blocks for as long as its first DNS lookup takes, and returns at least one socket address.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if the host does not resolve.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, ClientError> {
        self.socket_addresses().map_err(|source| ClientError::Unreachable { address: self.clone(), source })
    }

    /// Opens a TCP connection with `TCP_NODELAY` to the first socket address that accepts. `timeout` applies to each
    /// attempt to connect, and to each later read and write.
    ///
    /// # Errors
    /// Returns the error of the lookup or of the last attempt.
    pub fn open_stream(&self, timeout: Duration) -> io::Result<TcpStream> {
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for (index, socket) in self.socket_addresses()?.iter().enumerate() {
            result = TcpStream::connect_timeout(socket, timeout);
            if result.is_ok() {
                if index > 0 {
                    Resolver::system().prefer(&self.host, socket.ip());
                }
                break;
            }
        }
        let stream = result?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    fn socket_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        Ok(Resolver::system().resolve_blocking(&self.host, self.port, Duration::MAX)?.addresses)
    }
}

impl From<SocketAddr> for BrokerAddress {
    fn from(socket: SocketAddr) -> Self {
        Self { host: socket.ip().to_string(), port: socket.port() }
    }
}

impl FromStr for BrokerAddress {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        let malformed = || ClientError::InvalidArgument(format!("{text} must look like host:port"));
        let (host, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let port = port.parse().map_err(|_| malformed())?;
        Ok(Self::new(host.trim_start_matches('[').trim_end_matches(']'), port))
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_host_and_port() {
        for (text, host) in [("a.b:92", "a.b"), ("[::1]:92", "::1")] {
            let address: BrokerAddress = text.parse().unwrap();
            assert_eq!((address.host(), address.port(), address.to_string().as_str()), (host, 92, text));
        }
        assert!("a.b".parse::<BrokerAddress>().is_err() && "a:x".parse::<BrokerAddress>().is_err());
    }
}
