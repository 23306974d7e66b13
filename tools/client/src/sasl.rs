//! Turns the steps of a SASL mechanism into Kafka requests, without I/O on the broker's connection.
//!
//! A client calls [`SaslCredentials::start`], sends [`SaslLogin::handshake`] and passes the response to
//! [`SaslLogin::accept_handshake`]. It then sends SaslAuthenticate requests until [`SaslLogin::advance`] reports
//! success. The same sequence on an authenticated connection renews the session (KIP-368).

use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use sakia_network::authentication::oauth::{OAuthError, TokenProvider};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use sakia_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use sakia_security::config::SaslClientConfig;
use sakia_security::sasl::{SaslClient, SaslClientError};

/// The share of a session's lifetime after which it is renewed.
const RENEWAL_SHARE: f64 = 0.8;

/// Why SASL authentication failed.
#[derive(Debug, thiserror::Error)]
pub enum SaslError {
    /// The listener responded to the handshake with `ILLEGAL_SASL_STATE`.
    #[error("the listener does not use SASL; set security.protocol to SSL or PLAINTEXT, or check the port")]
    NotEnabled,
    /// The listener does not offer the mechanism.
    #[error("the listener does not offer {requested}; set sasl.mechanism to {}", offered.join(" or "))]
    Mechanism { requested: &'static str, offered: Vec<String> },
    /// The broker rejected the credentials.
    #[error("{message}; {remedy}")]
    Rejected { message: String, remedy: String },
    /// The OAUTHBEARER token could not be obtained.
    #[error(transparent)]
    Token(#[from] OAuthError),
    /// The broker's messages are invalid, or the broker could not prove that it knows the credentials.
    #[error(transparent)]
    Exchange(#[from] SaslClientError),
}

/// The mechanism and the credentials of a client. OAUTHBEARER tokens are cached until shortly before they expire.
pub struct SaslCredentials {
    config: SaslClientConfig,
    tokens: Option<TokenProvider>,
}

impl SaslCredentials {
    pub(crate) fn new(config: SaslClientConfig) -> Self {
        let tokens = match &config {
            SaslClientConfig::OAuthBearer { token, .. } => Some(TokenProvider::new(token.clone())),
            SaslClientConfig::Plain { .. } | SaslClientConfig::Scram { .. } => None,
        };
        Self { config, tokens }
    }

    /// Prepares one authentication. It blocks while an OAUTHBEARER token is obtained.
    ///
    /// # Errors
    /// Fails if there is no token, or if the mechanism cannot represent the credentials.
    pub fn start(&self) -> Result<SaslLogin, SaslError> {
        let token = self.tokens.as_ref().map(TokenProvider::token).transpose()?;
        let (client, first_message) = SaslClient::start(&self.config, &secure_random(), token.as_ref())?;
        let remedy = match &self.config {
            SaslClientConfig::Plain { username, .. } | SaslClientConfig::Scram { username, .. } => {
                format!("check that user {username} exists and that the password is correct")
            }
            SaslClientConfig::OAuthBearer { .. } => "check the token's expiry, audience and issuer".to_owned(),
        };
        Ok(SaslLogin { client, first_message, mechanism: self.config.mechanism().name(), remedy })
    }
}

/// One authentication in progress.
pub struct SaslLogin {
    client: SaslClient,
    first_message: Vec<u8>,
    mechanism: &'static str,
    remedy: String,
}

/// What follows a SaslAuthenticate response.
pub enum SaslStep {
    /// The client must send this request.
    Send(SaslAuthenticateRequest),
    /// The client is authenticated. If the session expires, it must be renewed before any request after `renew_at`.
    Authenticated { renew_at: Option<Instant> },
}

impl SaslLogin {
    /// The version of SaslHandshake after which the exchange uses SaslAuthenticate requests.
    pub const HANDSHAKE_VERSION: i16 = 1;

    /// Returns the request that selects the mechanism.
    pub fn handshake(&self) -> SaslHandshakeRequest {
        SaslHandshakeRequest { mechanism: self.mechanism.to_owned() }
    }

    /// Checks the response to [`Self::handshake`], and returns the first request of the mechanism.
    ///
    /// # Errors
    /// Fails if the listener does not use SASL or does not offer the mechanism.
    pub fn accept_handshake(&mut self, response: SaslHandshakeResponse) -> Result<SaslAuthenticateRequest, SaslError> {
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => Ok(request(std::mem::take(&mut self.first_message))),
            ErrorCode::IllegalSaslState => Err(SaslError::NotEnabled),
            ErrorCode::UnsupportedSaslMechanism => {
                Err(SaslError::Mechanism { requested: self.mechanism, offered: response.mechanisms })
            }
            code => Err(SaslError::Rejected { message: code.to_string(), remedy: "see the broker's log".to_owned() }),
        }
    }

    /// Processes a SaslAuthenticate response.
    ///
    /// # Errors
    /// Fails if the broker rejects the credentials or cannot be verified.
    pub fn advance(&mut self, response: SaslAuthenticateResponse) -> Result<SaslStep, SaslError> {
        let code = ErrorCode::from_wire(response.error_code);
        if !code.is_none() {
            let message = response.error_message.unwrap_or_else(|| code.to_string());
            return Err(SaslError::Rejected { message, remedy: self.remedy.clone() });
        }
        if let Some(message) = self.client.step(&response.auth_bytes)? {
            return Ok(SaslStep::Send(request(message)));
        }
        let lifetime_ms = u64::try_from(response.session_lifetime_ms).ok().filter(|millis| *millis > 0);
        let renewal = lifetime_ms.map(|millis| Duration::from_millis(millis).mul_f64(RENEWAL_SHARE));
        Ok(SaslStep::Authenticated { renew_at: renewal.and_then(|delay| Instant::now().checked_add(delay)) })
    }
}

/// Returns random bytes from the operating system, for a nonce, a salt or a password.
pub fn secure_random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}

fn request(message: Vec<u8>) -> SaslAuthenticateRequest {
    SaslAuthenticateRequest { auth_bytes: message.into() }
}
