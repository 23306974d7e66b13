//! A blocking connection to one broker that sends one request at a time.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::client::{ApiVersions, ClientSession, FrameError, response_length};
use sakia_protocol::header::LENGTH_BYTES;
use sakia_protocol::messages::fetch::{FetchRequest, FetchResponse};
use sakia_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use sakia_security::sasl::SaslLogin;
use sakia_security::sasl::scram::SaltedPasswordCache;

use crate::tls::{self, Transport};
use crate::{BrokerAddress, ClientError, Connector, renewal_time};

/// Sakia's own read-only APIs. The tools may send them before they know whether the broker is Sakia or another product.
const DESCRIBING_EXTENSIONS: [ApiKey; 4] =
    [ApiKey::DescribeMetrics, ApiKey::DescribeReplicas, ApiKey::DescribeLag, ApiKey::DescribeControllers];

/// How long to wait for a response before printing a progress message.
const SLOW_RESPONSE: Duration = Duration::from_secs(2);

/// The last Fetch version in which a broker cannot redirect the consumer to a replica in its zone (KIP-392).
const FETCH_VERSION_MAX: i16 = 10;

const NOT_TLS: &str = "the listener closed the connection or does not use TLS; check the port, or set \
                       security.protocol to PLAINTEXT or SASL_PLAINTEXT";

/// A connection to one broker. A [`Connector`] opens it.
///
/// If a response takes more than two seconds, the client says so on standard error. Before its SASL session expires,
/// the client connects and authenticates again.
#[derive(Debug)]
pub struct Client {
    transport: Transport,
    connector: Connector,
    address: BrokerAddress,
    session: ClientSession,
    timeout: Duration,
    /// The time from which the SASL session is too close to its end for another request.
    renew_at: Option<Instant>,
}

impl Client {
    /// Connects, completes the TLS handshake and fetches the supported API versions. It does not authenticate.
    pub(crate) fn open(connector: &Connector, address: &BrokerAddress, timeout: Duration) -> Result<Self, ClientError> {
        let unreachable = |source| ClientError::Unreachable { address: address.clone(), source };
        let socket = address.open_stream(timeout).map_err(unreachable)?;
        let transport = Transport::establish(socket, connector.tls_session(address)?).map_err(|error| {
            match tls::describe_failure(&error) {
                // A broker that is stopping or has too many connections closes them too, so this may be transient.
                _ if tls::is_plaintext_server(&error) => unreachable(io::Error::other(NOT_TLS)),
                Some(reason) => ClientError::security(address, reason),
                None if is_timeout(&error) => unreachable(io::Error::other("the TLS handshake timed out")),
                None => unreachable(error),
            }
        })?;
        let mut client = Self {
            transport,
            connector: connector.clone(),
            address: address.clone(),
            session: ClientSession::new(connector.client_id()),
            timeout,
            renew_at: None,
        };
        let response = client.call_with_version(&ApiVersions::request(), ApiVersions::REQUEST_VERSION)?;
        client.session.versions = ApiVersions::from_response(response).map_err(|code| ClientError::Rejected {
            resource: "ApiVersions".to_owned(),
            code,
            message: None,
        })?;
        Ok(client)
    }

    /// Authenticates with SASL if the connector has credentials.
    pub(crate) fn authenticate(&mut self) -> Result<(), ClientError> {
        let Some(credentials) = self.connector.sasl().cloned() else { return Ok(()) };
        let address = self.address.clone();
        let failed = |error| ClientError::security(&address, credentials.explain(error));
        let mut login = credentials.start().map_err(|reason| ClientError::security(&address, reason))?;
        let response = self.call_with_version(&login.handshake(), SaslLogin::HANDSHAKE_VERSION)?;
        let mut request = login.accept_handshake(response).map_err(failed)?;
        self.renew_at = loop {
            let response = self.call(&request)?;
            match login.advance(&response, &mut SaltedPasswordCache::default()).map_err(failed)? {
                Some(next) => request = next,
                None => break renewal_time(response.session_lifetime_ms),
            }
        };
        Ok(())
    }

    /// Connects to another broker with the credentials, the `client.id` and the timeout of this connection.
    ///
    /// # Errors
    /// Fails if the address is unreachable, the server does not speak the Kafka protocol, or authentication fails.
    pub fn connect_to(&self, address: &BrokerAddress) -> Result<Self, ClientError> {
        self.connector.connect_with_timeout(address, self.timeout)
    }

    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    pub fn address(&self) -> &BrokerAddress {
        &self.address
    }

    pub fn versions(&self) -> &ApiVersions {
        &self.session.versions
    }

    /// Sends a request with the highest version that both sides support, and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] or [`ClientError::Request`]. Error codes inside the response are not checked.
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        let version = self.versions().highest(R::KEY).ok_or_else(|| self.unsupported(R::KEY))?;
        self.call_with_version(request, version)
    }

    /// Sends a request with the highest common version that identifies topics by name.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] if there is no such version, or any error of [`Self::call_with_version`].
    pub fn call_with_topic_names<R: Request>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        let version = self.versions().highest_with_topic_names(R::KEY).ok_or_else(|| self.unsupported(R::KEY))?;
        self.call_with_version(request, version)
    }

    /// Fetches from this broker, which never responds with a preferred read replica.
    ///
    /// # Errors
    /// [`ClientError::Unsupported`] if there is no common version of Fetch, or any error of
    /// [`Self::call_with_version`].
    pub fn fetch(&mut self, request: &FetchRequest) -> Result<FetchResponse, ClientError> {
        let version = self.versions().highest(ApiKey::Fetch).ok_or_else(|| self.unsupported(ApiKey::Fetch))?;
        self.call_with_version(request, version.min(FETCH_VERSION_MAX))
    }

    /// Sends a request with the given version, and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Request`] or [`ClientError::Security`]. Error codes inside the response are not checked.
    pub fn call_with_version<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, ClientError> {
        self.maybe_renew_session()?;
        self.exchange(request, version).map_err(|error| self.explain(R::KEY, error))
    }

    /// Sends a request that gets no response, which is Produce with `acks=0`.
    pub(crate) fn send_without_response<R: Request>(&mut self, request: &R) -> Result<(), ClientError> {
        let version = self.versions().highest_with_topic_names(R::KEY).ok_or_else(|| self.unsupported(R::KEY))?;
        self.maybe_renew_session()?;
        self.send(request, version).map_err(|error| self.explain(R::KEY, error))
    }

    fn maybe_renew_session(&mut self) -> Result<(), ClientError> {
        if self.renew_at.is_some_and(|time| Instant::now() >= time) {
            *self = self.connect_to(&self.address)?;
        }
        Ok(())
    }

    fn unsupported(&self, api: ApiKey) -> ClientError {
        ClientError::Unsupported { address: self.address.clone(), api }
    }

    fn send<R: Request>(&mut self, request: &R, version: i16) -> io::Result<()> {
        self.transport.send(&self.session.encode(request, version).map_err(io::Error::other)?)
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.send(request, version)?;
        let mut prefix = [0; LENGTH_BYTES];
        self.read_first_byte(R::KEY, &mut prefix[..1])?;
        self.transport.read_exact(&mut prefix[1..])?;
        let mut frame = vec![0; response_length(prefix).map_err(io::Error::other)?];
        self.transport.read_exact(&mut frame)?;
        self.session.decode::<R>(&Bytes::from(frame), version).map_err(io::Error::other)
    }

    /// Reads the first byte of a response, and prints a progress message if it is slow to arrive.
    fn read_first_byte(&mut self, api: ApiKey, byte: &mut [u8]) -> io::Result<()> {
        if self.timeout > SLOW_RESPONSE && !self.connector.is_quiet {
            self.transport.socket().set_read_timeout(Some(SLOW_RESPONSE))?;
            let result = self.transport.read_exact(byte);
            self.transport.socket().set_read_timeout(Some(self.timeout))?;
            if !result.as_ref().is_err_and(is_timeout) {
                return result;
            }
            let hint = if self.versions().is_empty() { "" } else { likely_cause(api) };
            eprintln!("waiting for {} to respond to {}{hint}", self.address, api.name());
        }
        self.transport.read_exact(byte)
    }

    /// Converts the failure of a request to an error that tells the user the likely cause.
    fn explain(&self, api: ApiKey, error: io::Error) -> ClientError {
        let frame_error = error.get_ref().and_then(|cause| cause.downcast_ref::<FrameError>());
        let security_failure = match frame_error {
            Some(alert @ FrameError::TlsAlert) => Some(alert.to_string()),
            _ if tls::is_closed(&error) && self.versions().is_empty() => self.detect_required_tls(),
            _ if tls::is_closed(&error) => self.detect_required_sasl(),
            _ => tls::describe_failure(&error),
        };
        if let Some(reason) = security_failure {
            return ClientError::security(&self.address, reason);
        }
        if tls::is_closed(&error) && DESCRIBING_EXTENSIONS.contains(&api) {
            // ApiVersions does not list Sakia's own APIs, and a broker that lacks one closes the connection.
            return self.unsupported(api);
        }
        let source = if tls::is_closed(&error) && self.versions().is_empty() {
            // Until ApiVersions has succeeded, the peer may not be a Kafka broker at all.
            io::Error::other(FrameError::NotKafka)
        } else if tls::is_closed(&error) {
            io::Error::other(format!("the connection was closed without a response{}", likely_cause(api)))
        } else if is_timeout(&error) {
            let seconds = self.timeout.as_secs();
            io::Error::other(format!("no response within {seconds} s; the request may still take effect"))
        } else {
            error
        };
        ClientError::Request { address: self.address.clone(), api, source }
    }

    /// Returns the remedy if the server has closed a plaintext connection because it requires TLS.
    fn detect_required_tls(&self) -> Option<String> {
        let is_required = matches!(self.transport, Transport::Plain(_))
            && self.address.open_stream(SLOW_RESPONSE).is_ok_and(tls::responds_with_alert);
        is_required.then(|| FrameError::TlsAlert.to_string())
    }

    /// Returns the remedy if the broker has closed the connection because its listener requires SASL. Such a listener
    /// gives no reason, but it lists its mechanisms in response to a handshake on another connection.
    fn detect_required_sasl(&self) -> Option<String> {
        let is_first_request_after_api_versions = self.session.correlation_id() == 2;
        if self.connector.sasl().is_some() || !is_first_request_after_api_versions {
            return None;
        }
        let mut probe = Self::open(&self.connector, &self.address, SLOW_RESPONSE).ok()?;
        let response = probe.exchange(&SaslHandshakeRequest::default(), SaslLogin::HANDSHAKE_VERSION).ok()?;
        let protocol = if matches!(self.transport, Transport::Tls(_)) { "SASL_SSL" } else { "SASL_PLAINTEXT" };
        (response.error_code == ErrorCode::UnsupportedSaslMechanism.code()).then(|| {
            format!(
                "the listener requires SASL; pass --profile or --command-config with security.protocol={protocol} and \
                 credentials for {}",
                response.mechanisms.join(" or ")
            )
        })
    }
}

/// Returns a suffix for the message about a missing response. Partition leaders respond without the controller.
fn likely_cause(api: ApiKey) -> &'static str {
    match api {
        ApiKey::Produce | ApiKey::Fetch | ApiKey::ListOffsets | ApiKey::DeleteRecords => "",
        _ => "; is the controller down?",
    }
}

pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}
