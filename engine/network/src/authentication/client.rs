//! Authenticates a node to another one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Instant, now, random_bytes, with_jitter};
use sakia_protocol::api::Request;
use sakia_protocol::client::decode_any_response;
use sakia_protocol::codec::WireError;
use sakia_protocol::header::{LENGTH_BYTES, RequestHeader, encode_request};
use sakia_security::config::SaslClientConfig;
use sakia_security::sasl::scram::SaltedPasswordCache;
use sakia_security::sasl::{LoginError, SaslLogin};

use super::oauth::{NodeToken, OAuthError};
use crate::rotating::Rotating;

/// The correlation ID of SASL requests. Those of a peer client's other requests are never negative.
pub(crate) const SASL_CORRELATION_ID: i32 = -1;

const AUTHENTICATE_VERSION: i16 = 2;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SaslConnectError {
    #[error("the connection was closed or timed out during SASL; check that the listener has this security protocol")]
    Disconnected,
    #[error("invalid SASL request or response: {0}")]
    Malformed(#[from] WireError),
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error(transparent)]
    Token(#[from] OAuthError),
}

impl SaslConnectError {
    /// Returns whether the credentials are at fault, as opposed to the connection.
    pub(crate) fn is_rejection(&self) -> bool {
        matches!(self, Self::Login(LoginError::Rejected { .. } | LoginError::Mechanism(_)))
    }
}

/// The SASL credentials for one kind of peer, which all shards share.
pub(crate) struct SaslConnector(Rotating<SaslCredentials>);

struct SaslCredentials {
    config: SaslClientConfig,
    /// Present for OAUTHBEARER.
    token: Option<NodeToken>,
    /// A cluster has one salt per user, so the process hashes its password once.
    salted_passwords: Mutex<SaltedPasswordCache>,
}

impl SaslCredentials {
    async fn load(config: &SaslClientConfig) -> Result<Self, OAuthError> {
        let token = match config {
            SaslClientConfig::OAuthBearer { token, .. } => Some(NodeToken::load(token).await?),
            SaslClientConfig::Plain { .. } | SaslClientConfig::Scram { .. } => None,
        };
        Ok(Self { config: config.clone(), token, salted_passwords: Mutex::default() })
    }
}

impl SaslConnector {
    /// Obtains the first token if the mechanism needs one.
    pub(crate) async fn load(config: &SaslClientConfig) -> Result<Self, OAuthError> {
        Ok(Self(Rotating::new(SaslCredentials::load(config).await?)))
    }

    /// Uses `config` for later authentications, unless it has another mechanism or yields no token.
    pub(crate) async fn rotate(&self, config: &SaslClientConfig) -> Result<(), OAuthError> {
        let current = self.0.current();
        let has_same_mechanism = match (&current.config, config) {
            (SaslClientConfig::Scram { mechanism: old, .. }, SaslClientConfig::Scram { mechanism: new, .. }) => {
                old == new
            }
            (old, new) => std::mem::discriminant(old) == std::mem::discriminant(new),
        };
        if has_same_mechanism && current.config != *config {
            self.0.replace(SaslCredentials::load(config).await?);
        }
        Ok(())
    }

    /// Authenticates or re-authenticates a connection, and returns when its session must be renewed.
    ///
    /// `round_trip` sends a complete frame and returns the complete response, or `None` if the connection has failed.
    pub(crate) async fn authenticate(
        &self,
        round_trip: impl AsyncFn(Bytes) -> Option<Bytes>,
    ) -> Result<Option<Instant>, SaslConnectError> {
        let credentials = self.0.current();
        let token = match &credentials.token {
            Some(token) => Some(token.current().await?),
            None => None,
        };
        let mut login = SaslLogin::start(&credentials.config, &random_bytes(), token.as_ref())?;
        let response = call(&login.handshake(), SaslLogin::HANDSHAKE_VERSION, &round_trip).await?;
        let mut request = login.accept_handshake(response)?;
        loop {
            // The server starts the session after this time, so a slow response cannot delay the renewal.
            let sent_at = now();
            let response = call(&request, AUTHENTICATE_VERSION, &round_trip).await?;
            let mut cache = credentials.salted_passwords.lock().unwrap_or_else(PoisonError::into_inner);
            match login.advance(&response, &mut cache)? {
                Some(next) => request = next,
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

async fn call<R: Request>(
    request: &R,
    api_version: i16,
    round_trip: &impl AsyncFn(Bytes) -> Option<Bytes>,
) -> Result<R::Response, SaslConnectError> {
    let header = RequestHeader { api_key: R::KEY, api_version, correlation_id: SASL_CORRELATION_ID, client_id: None };
    let frame = round_trip(encode_request(&header, request)?).await.ok_or(SaslConnectError::Disconnected)?;
    Ok(decode_any_response(&frame.slice(LENGTH_BYTES..), R::KEY, api_version)?)
}
