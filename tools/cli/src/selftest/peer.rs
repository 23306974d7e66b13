//! The protocol with which one `sakia selftest` measures the network to another that runs with `--listen`.
//!
//! ```text
//! greeting  both sides send GREETING, the client first
//! request   request length u32 · response length u32 · that many request bytes
//! response  that many response bytes
//! ```
//!
//! Integers are big-endian. The listener has no authentication, so it bounds its connections, the size of a transfer
//! and its own lifetime.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use sakia_client::BrokerAddress;
use serde_json::json;

use crate::error::CliError;
use crate::output::{OutputFormat, print_event};
use crate::stop;

const GREETING: &[u8; 16] = b"sakia selftest 1";
const HEADER_BYTES: usize = 8;

/// The maximum size of a request or a response.
pub(super) const TRANSFER_BYTES_MAX: usize = 512 << 10;

/// The listener closes further connections at once.
const CONNECTIONS_MAX: usize = 32;

/// The timeout for connecting, and for each read and write.
const TIMEOUT: Duration = Duration::from_secs(10);
const LISTEN_TIME: Duration = Duration::from_secs(600);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// One end of a connection between two instances.
pub(super) struct PeerConnection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl PeerConnection {
    pub(super) fn connect(address: &BrokerAddress) -> io::Result<Self> {
        let mut connection = Self::new(address.open_stream(TIMEOUT)?);
        connection.stream.write_all(GREETING)?;
        connection.expect_greeting()?;
        Ok(connection)
    }

    fn new(stream: TcpStream) -> Self {
        Self { stream, buffer: vec![0; HEADER_BYTES + TRANSFER_BYTES_MAX] }
    }

    fn expect_greeting(&mut self) -> io::Result<()> {
        let mut greeting = [0; GREETING.len()];
        let is_peer = self.stream.read_exact(&mut greeting).is_ok() && greeting == *GREETING;
        if is_peer { Ok(()) } else { Err(io::Error::other("the server did not respond like a selftest listener")) }
    }

    /// Sends `request_bytes` and waits for `response_bytes`, which must not be 0.
    pub(super) fn exchange(&mut self, request_bytes: usize, response_bytes: usize) -> io::Result<()> {
        let encode = |length| u32::try_from(length).expect("a transfer is small").to_be_bytes();
        self.buffer[..4].copy_from_slice(&encode(request_bytes));
        self.buffer[4..HEADER_BYTES].copy_from_slice(&encode(response_bytes));
        self.stream.write_all(&self.buffer[..HEADER_BYTES + request_bytes])?;
        self.stream.read_exact(&mut self.buffer[..response_bytes])
    }

    /// Responds to requests until the client disconnects, falls silent or violates the protocol.
    fn serve(mut self) -> io::Result<()> {
        self.stream.set_read_timeout(Some(TIMEOUT))?;
        self.stream.set_write_timeout(Some(TIMEOUT))?;
        self.stream.set_nodelay(true)?;
        self.expect_greeting()?;
        self.stream.write_all(GREETING)?;
        loop {
            let request_bytes = self.read_length()?;
            let response_bytes = self.read_length()?;
            self.stream.read_exact(&mut self.buffer[..request_bytes])?;
            self.stream.write_all(&self.buffer[..response_bytes])?;
        }
    }

    fn read_length(&mut self) -> io::Result<usize> {
        let mut bytes = [0; 4];
        self.stream.read_exact(&mut bytes)?;
        let length = usize::try_from(u32::from_be_bytes(bytes)).ok();
        length.filter(|length| *length <= TRANSFER_BYTES_MAX).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

/// Serves measurements on `address` until a signal arrives or ten minutes have passed.
pub(super) fn listen(address: SocketAddr, format: OutputFormat) -> Result<(), CliError> {
    let (sender, signals) = mpsc::channel();
    stop::on_signal(sender, || ()).map_err(CliError::failed)?;
    let address = start(address).map_err(|error| CliError::invalid(format!("cannot listen on {address}: {error}")))?;
    let minutes = LISTEN_TIME.as_secs() / 60;
    let port = address.port();
    let text = format!(
        "listening on {address} for {minutes} minutes; on another machine, run `sakia selftest --peer HOST:{port}`\n"
    );
    print_event(format, &json!({ "event": "listening", "address": address.to_string() }), &text)?;
    // A signal and the timeout both end the command normally.
    let _ = signals.recv_timeout(LISTEN_TIME);
    Ok(())
}

/// Starts to serve on background threads, and returns the bound address.
pub(super) fn start(address: SocketAddr) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(address)?;
    let bound = listener.local_addr()?;
    thread::Builder::new().name("accept".to_owned()).spawn(move || {
        // Each connection's thread holds one reference.
        let connections = Arc::new(());
        for stream in listener.incoming() {
            match stream {
                Ok(stream) if Arc::strong_count(&connections) <= CONNECTIONS_MAX => {
                    let slot = Arc::clone(&connections);
                    // Any failure closes the connection, which the client reports.
                    let _ = thread::Builder::new().name("peer".to_owned()).spawn(move || {
                        let _ = PeerConnection::new(stream).serve();
                        drop(slot);
                    });
                }
                Ok(_) => {}
                Err(_) => thread::sleep(ACCEPT_BACKOFF),
            }
        }
    })?;
    Ok(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener() -> BrokerAddress {
        start(([127, 0, 0, 1], 0).into()).unwrap().into()
    }

    #[test]
    fn oversized_transfer_closes_the_connection() {
        let mut connection = PeerConnection::connect(&listener()).unwrap();
        connection.exchange(TRANSFER_BYTES_MAX, TRANSFER_BYTES_MAX).unwrap();
        assert!(connection.exchange(0, TRANSFER_BYTES_MAX + 1).is_err());
    }

    #[test]
    fn connections_are_bounded() {
        let address = listener();
        let open: Vec<_> = (0..CONNECTIONS_MAX).map(|_| PeerConnection::connect(&address).unwrap()).collect();
        assert!(PeerConnection::connect(&address).is_err());
        drop(open);
    }
}
