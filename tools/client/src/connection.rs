//! A blocking connection to one broker that sends one request at a time.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::header::LENGTH_BYTES;

use crate::{ApiVersions, BrokerAddress, ClientError, FrameError, decode_response, encode_request, response_length};

/// The default timeout for connecting and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for a response before printing a progress message.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);

const CONTROLLER_DOWN: &str = "; is the controller down?";

/// A connection to one broker.
///
/// If a response takes more than two seconds, the client says so on standard error.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    address: BrokerAddress,
    client_id: String,
    versions: ApiVersions,
    correlation_id: i32,
    timeout: Duration,
}

impl Client {
    /// Connects to a broker and fetches its supported API versions. Connecting and each response may take 15 seconds.
    ///
    /// # Errors
    /// Fails if the address is unreachable or the server does not speak the Kafka protocol.
    pub fn connect(address: &BrokerAddress) -> Result<Self, ClientError> {
        Self::connect_with_timeout(address, REQUEST_TIMEOUT)
    }

    /// Connects to the first of `addresses` that responds.
    ///
    /// # Errors
    /// If none responds, the error lists the failure of each.
    pub fn connect_any(addresses: &[BrokerAddress]) -> Result<Self, ClientError> {
        let mut errors = Vec::new();
        for address in addresses {
            match Self::connect(address) {
                Ok(client) => return Ok(client),
                Err(error) => errors.push(error),
            }
        }
        let missing = || ClientError::InvalidArgument("--bootstrap-server must name at least one broker".to_owned());
        Err(ClientError::combine(errors).unwrap_or_else(missing))
    }

    /// Connects like [`Self::connect`], with the given timeout for connecting and for each response.
    ///
    /// # Errors
    /// Fails if the address is unreachable or the server does not speak the Kafka protocol.
    pub fn connect_with_timeout(address: &BrokerAddress, timeout: Duration) -> Result<Self, ClientError> {
        let stream = address
            .open_stream(timeout)
            .map_err(|source| ClientError::Unreachable { address: address.clone(), source })?;
        let mut client = Self {
            stream,
            address: address.clone(),
            client_id: "sakia-tool".to_owned(),
            versions: ApiVersions::default(),
            correlation_id: 0,
            timeout,
        };
        let response = client.call_with_version(&ApiVersions::request(), ApiVersions::REQUEST_VERSION)?;
        client.versions = ApiVersions::from_response(response)?;
        Ok(client)
    }

    /// Connects to another broker with the `client.id` and the timeout of this connection.
    ///
    /// # Errors
    /// Fails like [`Self::connect`].
    pub fn connect_to(&self, address: &BrokerAddress) -> Result<Self, ClientError> {
        Ok(Self::connect_with_timeout(address, self.timeout)?.with_client_id(&self.client_id))
    }

    /// Sets the `client.id` of later requests. The default is `sakia-tool`.
    #[must_use]
    pub fn with_client_id(mut self, client_id: &str) -> Self {
        client_id.clone_into(&mut self.client_id);
        self
    }

    /// Returns the address of the broker.
    pub fn address(&self) -> &BrokerAddress {
        &self.address
    }

    /// Returns the API versions that the broker supports.
    pub fn versions(&self) -> &ApiVersions {
        &self.versions
    }

    /// Sends a request with the highest version that both sides support, and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] or [`ClientError::Request`]. Error codes inside the response are not checked.
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        let version = self.versions.highest(R::KEY).ok_or_else(|| self.unsupported(R::KEY))?;
        self.call_with_version(request, version)
    }

    /// Sends a request with the highest common version that identifies topics by name.
    ///
    /// # Errors
    /// Fails like [`Self::call`].
    pub fn call_with_topic_names<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        let version = self.versions.highest_with_topic_names(R::KEY).ok_or_else(|| self.unsupported(R::KEY))?;
        self.call_with_version(request, version)
    }

    /// Sends a request with the given version, and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Request`]. Error codes inside the response are not checked.
    pub fn call_with_version<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, ClientError> {
        self.exchange(request, version).map_err(|source| ClientError::Request {
            address: self.address.clone(),
            api: R::KEY,
            source,
        })
    }

    fn unsupported(&self, api: ApiKey) -> ClientError {
        ClientError::Unsupported { address: self.address.clone(), api }
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let frame = encode_request(request, version, self.correlation_id, &self.client_id).map_err(io::Error::other)?;
        self.stream.write_all(&frame)?;
        self.report_if_slow(R::KEY);
        let frame = self.receive().map_err(|error| self.explain(error))?;
        decode_response::<R>(&frame, version, self.correlation_id).map_err(io::Error::other)
    }

    /// Waits for the first byte of the response and prints a progress message if it is slow. Errors surface in the read
    /// that follows.
    fn report_if_slow(&self, api: ApiKey) {
        if self.timeout <= SLOW_RESPONSE {
            return;
        }
        let waited = self.stream.set_read_timeout(Some(SLOW_RESPONSE));
        let silent = waited.and_then(|()| self.stream.peek(&mut [0])).is_err_and(|error| is_timeout(&error));
        let _ = self.stream.set_read_timeout(Some(self.timeout));
        if silent {
            let hint = if self.versions.is_empty() { "" } else { CONTROLLER_DOWN };
            eprintln!("waiting for {} to respond to {}{hint}", self.address, api.name());
        }
    }

    fn receive(&mut self) -> io::Result<Bytes> {
        let mut prefix = [0; LENGTH_BYTES];
        self.stream.read_exact(&mut prefix)?;
        let mut frame = vec![0; response_length(prefix).map_err(io::Error::other)?];
        self.stream.read_exact(&mut frame)?;
        Ok(Bytes::from(frame))
    }

    /// Replaces an error from reading a response with one that tells the user the likely cause.
    fn explain(&self, error: io::Error) -> io::Error {
        match error.kind() {
            // Until ApiVersions has succeeded, the peer may not be a Kafka broker at all.
            io::ErrorKind::UnexpectedEof if self.versions.is_empty() => io::Error::other(FrameError::NotKafka),
            io::ErrorKind::UnexpectedEof => {
                io::Error::other(format!("the connection was closed without a response{CONTROLLER_DOWN}"))
            }
            _ if is_timeout(&error) => {
                let seconds = self.timeout.as_secs();
                io::Error::other(format!("no response within {seconds} s; the request may still take effect"))
            }
            _ => error,
        }
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}
