//! Authenticates a node to another one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Instant, now, random_bytes, with_jitter};
use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Reader, WireError, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, decode_response_header, encode_request};
use sakia_protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use sakia_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use sakia_security::config::SaslClientConfig;
use sakia_security::sasl::scram::SaltedPasswordCache;
use sakia_security::sasl::{Mechanism, PeerText, SaslClient, SaslClientError};

use super::oauth::{NodeToken, OAuthError};

/// The correlation ID of SASL requests. Those of a peer client's other requests are never negative.
pub(crate) const SASL_CORRELATION_ID: i32 = -1;

const HANDSHAKE_VERSION: i16 = 1;
const AUTHENTICATE_VERSION: i16 = 2;

/// The reason that a node could not authenticate to another one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SaslConnectError {
    #[error("the connection was closed or timed out during SASL; check that the listener has this security protocol")]
    Disconnected,
    #[error("invalid SASL request or response: {0}")]
    Malformed(#[from] WireError),
    #[error("the listener does not enable {requested}, only {enabled}")]
    UnsupportedMechanism { requested: Mechanism, enabled: PeerText },
    #[error("the listener does not use SASL, or does not allow a re-authentication now")]
    IllegalState,
    #[error("the credentials were rejected with {error}: {message}; check sasl.jaas.config and the peer's log")]
    Rejected { error: ErrorCode, message: PeerText },
    #[error(transparent)]
    Mechanism(#[from] SaslClientError),
    #[error(transparent)]
    Token(#[from] OAuthError),
}

/// The SASL credentials for one kind of peer, which all shards share.
pub(crate) struct SaslConnector {
    config: SaslClientConfig,
    /// Present for OAUTHBEARER.
    token: Option<NodeToken>,
    /// A cluster has one salt per user, so the process hashes its password once.
    salted_passwords: Mutex<SaltedPasswordCache>,
}

impl SaslConnector {
    /// Obtains the first token if the mechanism needs one.
    pub(crate) async fn load(config: &SaslClientConfig) -> Result<Self, OAuthError> {
        let token = match config {
            SaslClientConfig::OAuthBearer { token, .. } => Some(NodeToken::load(token).await?),
            SaslClientConfig::Plain { .. } | SaslClientConfig::Scram { .. } => None,
        };
        Ok(Self { config: config.clone(), token, salted_passwords: Mutex::default() })
    }

    /// Authenticates or re-authenticates a connection, and returns when its session must be renewed.
    ///
    /// `round_trip` sends a complete frame and returns the complete response, or `None` if the connection has failed.
    pub(crate) async fn authenticate(
        &self,
        round_trip: impl AsyncFn(Bytes) -> Option<Bytes>,
    ) -> Result<Option<Instant>, SaslConnectError> {
        let token = match &self.token {
            Some(token) => Some(token.current().await?),
            None => None,
        };
        let (mut client, mut message) = SaslClient::start(&self.config, &random_bytes(), token.as_ref())?;
        handshake(self.config.mechanism(), &round_trip).await?;
        loop {
            // The server starts the session after this time, so a slow response cannot delay the renewal.
            let sent_at = now();
            let request = SaslAuthenticateRequest { auth_bytes: message.into() };
            let response = call(&request, AUTHENTICATE_VERSION, &round_trip).await?;
            if response.error_code != ErrorCode::None.code() {
                let message = PeerText::from(response.error_message.as_deref().unwrap_or_default());
                return Err(SaslConnectError::Rejected { error: ErrorCode::from_wire(response.error_code), message });
            }
            let next = {
                let mut cache = self.salted_passwords.lock().unwrap_or_else(PoisonError::into_inner);
                client.step_with_cache(&response.auth_bytes, &mut cache)?
            };
            match next {
                Some(next) => message = next,
                None => return Ok(renewal_delay(response.session_lifetime_ms).map(|delay| sent_at + delay)),
            }
        }
    }
}

/// Returns 70 % to 80 % of the lifetime, so that connections that were opened together do not renew together.
fn renewal_delay(session_lifetime_ms: i64) -> Option<Duration> {
    // The limit of 49 days keeps the renewal time within the range of the clock.
    let lifetime = Duration::from_millis(session_lifetime_ms.clamp(0, i64::from(u32::MAX)).unsigned_abs());
    (!lifetime.is_zero()).then(|| lifetime / 5 * 3 + with_jitter(lifetime / 5))
}

async fn handshake(
    requested: Mechanism,
    round_trip: &impl AsyncFn(Bytes) -> Option<Bytes>,
) -> Result<(), SaslConnectError> {
    let request = SaslHandshakeRequest { mechanism: requested.name().to_owned() };
    let response = call(&request, HANDSHAKE_VERSION, round_trip).await?;
    match ErrorCode::from_wire(response.error_code) {
        ErrorCode::None => Ok(()),
        ErrorCode::UnsupportedSaslMechanism => {
            let enabled = PeerText::from(response.mechanisms.join(", ").as_str());
            Err(SaslConnectError::UnsupportedMechanism { requested, enabled })
        }
        _ => Err(SaslConnectError::IllegalState),
    }
}

async fn call<R: Request>(
    request: &R,
    api_version: i16,
    round_trip: &impl AsyncFn(Bytes) -> Option<Bytes>,
) -> Result<R::Response, SaslConnectError> {
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id: SASL_CORRELATION_ID, client_id: None };
    let frame = round_trip(encode_request(&header, request)?).await.ok_or(SaslConnectError::Disconnected)?;
    let frame = frame.slice(LENGTH_BYTES..);
    let mut reader = Reader::new(&frame);
    decode_response_header(&mut reader, R::KEY, api_version)?;
    Ok(decode_exact(&frame.slice(reader.position()..), api_version)?)
}
