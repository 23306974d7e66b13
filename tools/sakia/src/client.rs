//! A minimal blocking Kafka client for the admin commands. It has one connection and sends one request at a time.
//!
//! Each request uses the highest version that both sides support, according to ApiVersions.

use std::fmt;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Reader};
use sakia_protocol::header::{RequestHeader, decode_response_header, encode_request};
use sakia_protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use sakia_protocol::messages::fetch::{FetchRequest, FetchResponse};
use sakia_protocol::messages::metadata::{MetadataRequest, MetadataResponse, MetadataResponseBroker};
use sakia_protocol::messages::produce::{ProduceRequest, ProduceResponse};

use crate::error::CliError;

/// The timeout for connecting and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for a response before printing a progress message.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);

const CONTROLLER_DOWN: &str = "; is the controller down?";
const NOT_KAFKA: &str = "the server does not speak the Kafka protocol; check the port";

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The address of a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BrokerAddress {
    host: String,
    port: u16,
}

impl BrokerAddress {
    pub(crate) fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port }
    }
}

impl FromStr for BrokerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("{text} must look like host:port");
        let (host, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let port = port.parse().map_err(|_| malformed())?;
        Ok(Self::new(host.trim_start_matches('[').trim_end_matches(']'), port))
    }
}

impl fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// A connection to one broker.
pub(crate) struct Client {
    stream: TcpStream,
    address: BrokerAddress,
    versions: Vec<(i16, i16, i16)>,
    correlation_id: i32,
    timeout: Duration,
}

impl Client {
    /// Connects to a broker and fetches its supported API versions.
    pub(crate) fn connect(address: &BrokerAddress) -> Result<Self, CliError> {
        Self::connect_with_timeout(address, REQUEST_TIMEOUT)
    }

    pub(crate) fn connect_with_timeout(address: &BrokerAddress, timeout: Duration) -> Result<Self, CliError> {
        let failed =
            |error: &dyn fmt::Display| CliError::failed(format!("cannot reach a broker at {address}: {error}"));
        let sockets = (address.host.as_str(), address.port).to_socket_addrs().map_err(|error| failed(&error))?;
        let mut last = None;
        for socket in sockets {
            match TcpStream::connect_timeout(&socket, timeout) {
                Ok(stream) => return Self::handshake(stream, address, timeout),
                Err(error) => last = Some(error),
            }
        }
        Err(last.map_or_else(|| failed(&"the host name did not resolve to an address"), |error| failed(&error)))
    }

    fn handshake(stream: TcpStream, address: &BrokerAddress, timeout: Duration) -> Result<Self, CliError> {
        let set = stream.set_read_timeout(Some(timeout)).and(stream.set_write_timeout(Some(timeout)));
        set.and(stream.set_nodelay(true)).map_err(CliError::failed)?;
        let mut client = Self { stream, address: address.clone(), versions: Vec::new(), correlation_id: 0, timeout };
        let request = ApiVersionsRequest { client_software_name: "sakia".into(), ..Default::default() };
        let response: ApiVersionsResponse = client.call_with_version(&request, 0)?;
        check(response.error_code, "ApiVersions", None)?;
        client.versions = response.api_keys.iter().map(|api| (api.api_key, api.min_version, api.max_version)).collect();
        Ok(client)
    }

    /// Sends a request with the highest version that both sides support, and waits for the response.
    pub(crate) fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, CliError> {
        let version = self.version(R::KEY)?;
        self.call_with_version(request, version)
    }

    /// Sends Fetch v12, the last version that identifies topics by name.
    pub(crate) fn fetch_by_name(&mut self, request: &FetchRequest) -> Result<FetchResponse, CliError> {
        self.call_with_version(request, 12)
    }

    /// Sends a Produce request with a version that identifies topics by name.
    pub(crate) fn produce_by_name(&mut self, request: &ProduceRequest) -> Result<ProduceResponse, CliError> {
        self.call_with_version(request, 9)
    }

    fn version(&self, key: ApiKey) -> Result<i16, CliError> {
        let ours = key.versions();
        let theirs = self.versions.iter().find(|(number, ..)| *number == key.key());
        let newest = theirs.map(|(_, min, max)| (*min.max(ours.start()), *max.min(ours.end())));
        match newest {
            Some((min, max)) if min <= max => Ok(max),
            _ => Err(CliError::failed(format!("the broker at {} does not support {}", self.address, key.name()))),
        }
    }

    fn call_with_version<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, CliError> {
        self.correlation_id += 1;
        let header = RequestHeader {
            api_key: R::KEY,
            api_version: version,
            correlation_id: self.correlation_id,
            client_id: Some("sakia-tool".into()),
        };
        let address = self.address.clone();
        let name = R::KEY.name();
        let failed = |error: &dyn fmt::Display| {
            CliError::failed(format!("{name} request to the broker at {address} failed: {error}"))
        };
        let frame = encode_request(&header, request).map_err(|error| failed(&error))?;
        self.stream.write_all(&frame).map_err(|error| failed(&error))?;
        self.report_if_slow(name);
        let response = self.receive().map_err(|error| failed(&error))?;
        let mut reader = Reader::new(&response);
        let correlation_id = decode_response_header(&mut reader, R::KEY, version).map_err(|error| failed(&error))?;
        if correlation_id != self.correlation_id {
            return Err(failed(&"the response has the wrong correlation id"));
        }
        let response = R::Response::decode(&mut reader, version).map_err(|error| failed(&error))?;
        reader.end().map_err(|error| failed(&error))?;
        Ok(response)
    }

    /// Waits for the first byte of the response and prints a progress message if it is slow. Errors surface in the read
    /// that follows.
    fn report_if_slow(&self, name: &str) {
        let waited = self.stream.set_read_timeout(Some(SLOW_RESPONSE.min(self.timeout)));
        let silent = waited.and_then(|()| self.stream.peek(&mut [0])).is_err_and(|error| is_timeout(&error));
        let _ = self.stream.set_read_timeout(Some(self.timeout));
        if silent && SLOW_RESPONSE < self.timeout {
            let hint = if self.versions.is_empty() { "" } else { CONTROLLER_DOWN };
            eprintln!("waiting for {} to respond to {name}{hint}", self.address);
        }
    }

    fn receive(&mut self) -> std::io::Result<Bytes> {
        // Until ApiVersions has succeeded, the peer may not be a Kafka broker at all.
        let is_kafka = !self.versions.is_empty();
        self.receive_frame().map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof if is_kafka => {
                std::io::Error::other(format!("the connection was closed without a response{CONTROLLER_DOWN}"))
            }
            std::io::ErrorKind::UnexpectedEof => std::io::Error::other(NOT_KAFKA),
            _ if is_timeout(&error) => {
                let seconds = self.timeout.as_secs();
                std::io::Error::other(format!("no response within {seconds} s; the request may still take effect"))
            }
            _ => error,
        })
    }

    fn receive_frame(&mut self) -> std::io::Result<Bytes> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = usize::try_from(i32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if length > RESPONSE_BYTES_MAX {
            return Err(std::io::Error::other(NOT_KAFKA));
        }
        let mut frame = vec![0; length];
        self.stream.read_exact(&mut frame)?;
        Ok(Bytes::from(frame))
    }

    /// Fetches the metadata of the brokers and of the given topics, or of all topics if `topics` is `None`.
    pub(crate) fn metadata(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse, CliError> {
        use sakia_protocol::messages::metadata::MetadataRequestTopic;
        let named = |name: &String| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let request = MetadataRequest {
            topics: topics.map(|names| names.iter().map(named).collect()),
            allow_auto_topic_creation: false,
            ..Default::default()
        };
        self.call(&request)
    }
}

fn is_timeout(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
}

/// Returns the address of a broker from a Metadata response.
pub(crate) fn address_of(broker: &MetadataResponseBroker) -> Result<BrokerAddress, CliError> {
    let port = u16::try_from(broker.port)
        .map_err(|_| CliError::failed(format!("broker {} advertises an invalid port", broker.node_id)))?;
    Ok(BrokerAddress::new(&broker.host, port))
}

/// Converts an error code to an error that names the resource. If the broker sent no message, a hint is added.
pub(crate) fn check(code: i16, resource: &str, message: Option<&str>) -> Result<(), CliError> {
    let error = ErrorCode::from_wire(code);
    if error.is_none() {
        return Ok(());
    }
    let message = message.or_else(|| hint(error)).map_or_else(String::new, |text| format!(": {text}"));
    Err(CliError::failed(format!("{resource}: {error}{message}")))
}

/// Returns a hint for error codes whose names do not tell the user what to do.
fn hint(error: ErrorCode) -> Option<&'static str> {
    match error {
        ErrorCode::UnknownTopicOrPartition => Some("the topic does not exist; `sakia topic list` shows all topics"),
        ErrorCode::LeaderNotAvailable | ErrorCode::NotLeaderOrFollower => Some("the leader is changing; try again"),
        ErrorCode::CoordinatorNotAvailable | ErrorCode::CoordinatorLoadInProgress | ErrorCode::NotCoordinator => {
            Some("the coordinator is changing; try again")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_port() {
        assert_eq!("a.b:92".parse(), Ok(BrokerAddress::new("a.b", 92)));
        assert_eq!("[::1]:92".parse(), Ok(BrokerAddress::new("::1", 92)));
        assert!("a.b".parse::<BrokerAddress>().is_err() && "a:x".parse::<BrokerAddress>().is_err());
    }

    #[test]
    fn error_includes_the_broker_message_or_a_hint() {
        let format_error =
            |error: ErrorCode, message| check(error.code(), "topic t", message).map_err(|error| error.to_string());
        assert_eq!(format_error(ErrorCode::None, None), Ok(()));
        let theirs = format_error(ErrorCode::UnknownTopicOrPartition, Some("no topic is named t"));
        assert_eq!(theirs, Err("topic t: UNKNOWN_TOPIC_OR_PARTITION: no topic is named t".to_owned()));
        let ours = format_error(ErrorCode::UnknownTopicOrPartition, None).expect_err("the code is an error");
        assert!(ours.contains("`sakia topic list`"), "{ours}");
        assert_eq!(format_error(ErrorCode::CorruptMessage, None), Err("topic t: CORRUPT_MESSAGE".to_owned()));
    }
}
