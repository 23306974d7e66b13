//! Carries the messages of a [`SaslClient`] in Kafka requests, for the connections of nodes and of tools.

use std::mem;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use sakia_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};

use super::scram::SaltedPasswordCache;
use super::{Mechanism, Nonce, PeerText, SaslClient, SaslClientError};
use crate::Secret;
use crate::config::SaslClientConfig;

/// The reason that a login failed. The messages are for the log of a node.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("the listener does not enable {requested}, only {}", PeerText::from(enabled.join(", ").as_str()))]
    UnsupportedMechanism { requested: Mechanism, enabled: Vec<String> },
    #[error("the listener does not use SASL, or does not allow a re-authentication now")]
    HandshakeRejected(ErrorCode),
    #[error(
        "the credentials were rejected with {error}: {}; check them and the peer's log",
        PeerText::from(message.as_deref().unwrap_or_default())
    )]
    Rejected { error: ErrorCode, message: Option<String> },
    #[error(transparent)]
    Mechanism(#[from] SaslClientError),
}

/// One authentication in progress.
///
/// A driver sends [`Self::handshake`] and passes the response to [`Self::accept_handshake`]. It then sends
/// SaslAuthenticate requests until [`Self::advance`] returns none. The same sequence on an authenticated connection
/// renews the session (KIP-368).
pub struct SaslLogin {
    client: SaslClient,
    mechanism: Mechanism,
    first_message: Vec<u8>,
}

impl SaslLogin {
    /// The version of SaslHandshake after which the exchange uses SaslAuthenticate requests.
    pub const HANDSHAKE_VERSION: i16 = 1;

    /// # Errors
    /// [`LoginError::Mechanism`] if the token of OAUTHBEARER is missing or invalid, or one of its extensions is
    /// invalid.
    pub fn start(config: &SaslClientConfig, nonce: &Nonce, token: Option<&Secret>) -> Result<Self, LoginError> {
        let (client, first_message) = SaslClient::start(config, nonce, token)?;
        Ok(Self { client, mechanism: config.mechanism(), first_message })
    }

    /// Returns the request that selects the mechanism.
    pub fn handshake(&self) -> SaslHandshakeRequest {
        SaslHandshakeRequest { mechanism: self.mechanism.name().to_owned() }
    }

    /// Checks the response to [`Self::handshake`], and returns the first request of the mechanism.
    ///
    /// # Errors
    /// Fails if the listener does not use SASL or does not enable the mechanism.
    pub fn accept_handshake(&mut self, response: SaslHandshakeResponse) -> Result<SaslAuthenticateRequest, LoginError> {
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => Ok(SaslAuthenticateRequest { auth_bytes: mem::take(&mut self.first_message).into() }),
            ErrorCode::UnsupportedSaslMechanism => {
                Err(LoginError::UnsupportedMechanism { requested: self.mechanism, enabled: response.mechanisms })
            }
            error => Err(LoginError::HandshakeRejected(error)),
        }
    }

    /// Returns the next request, or `None` if the client is authenticated for the session lifetime in `response`.
    ///
    /// # Errors
    /// Fails if the broker rejects the credentials or cannot be verified.
    pub fn advance(
        &mut self,
        response: &SaslAuthenticateResponse,
        cache: &mut SaltedPasswordCache,
    ) -> Result<Option<SaslAuthenticateRequest>, LoginError> {
        let error = ErrorCode::from_wire(response.error_code);
        if !error.is_none() {
            return Err(LoginError::Rejected { error, message: response.error_message.clone() });
        }
        let message = self.client.step(&response.auth_bytes, cache)?;
        Ok(message.map(|message| SaslAuthenticateRequest { auth_bytes: message.into() }))
    }
}
