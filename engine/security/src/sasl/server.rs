//! The server's end of a SASL exchange.

use sakia_metadata::scram::ScramCredentials;

use super::jwt::{JwtError, KeySet};
use super::scram::server::ScramServer;
use super::{Mechanism, Nonce, PeerText, oauthbearer, plain};
use crate::Principal;
use crate::config::SaslServerConfig;

/// What a server needs to evaluate one message.
#[derive(Clone, Copy)]
pub struct ServerContext<'a> {
    pub config: &'a SaslServerConfig,
    pub scram_credentials: &'a ScramCredentials,
    /// The keys that may have signed a bearer token.
    pub signing_keys: &'a KeySet,
    /// The time in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// A fresh nonce.
    pub nonce: Nonce,
}

/// The result of a successful exchange.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Authenticated {
    pub principal: Principal,
    /// When the client's credential expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<i64>,
}

impl Authenticated {
    pub(super) fn user(name: &str) -> Self {
        Self { principal: Principal::user(name), expires_at_ms: None }
    }
}

/// The server's response to an acceptable message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerStep {
    /// The message to send, which may be empty.
    pub message: Vec<u8>,
    /// Present if the exchange is complete.
    pub authenticated: Option<Authenticated>,
}

/// The reason that an exchange failed.
///
/// The `Display` output is for the operator and contains no password or token. It must not be sent to the client,
/// because it shows whether a user exists.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SaslServerError {
    /// A message does not follow the grammar of the mechanism, or arrived after the exchange had ended.
    #[error("malformed or unexpected SASL message")]
    Malformed,
    #[error("the PLAIN message has {0} fields instead of 3")]
    FieldCount(usize),
    #[error("the {0} is empty")]
    EmptyField(&'static str),
    #[error("user {0} does not exist or has no credential for this mechanism")]
    UnknownUser(PeerText),
    #[error("wrong password for user {0}")]
    WrongPassword(PeerText),
    #[error("user {0} sent the nonce of another exchange")]
    WrongNonce(PeerText),
    /// The client asked to act as a user other than the one that its credential identifies.
    #[error("user {user} requested the authorization ID {requested}")]
    AuthorizationId { user: PeerText, requested: PeerText },
    /// The client sent the SCRAM extension `tokenauth=true`.
    #[error("the client used a delegation token, which is not supported")]
    DelegationToken,
    #[error(transparent)]
    InvalidToken(#[from] JwtError),
}

impl SaslServerError {
    /// Returns the challenge that reports this failure, if the mechanism has one. The server must then wait for the
    /// client's acknowledgement before it fails the exchange (RFC 7628, section 3.2.2).
    pub fn challenge(&self) -> Option<&'static [u8]> {
        matches!(self, Self::InvalidToken(_)).then_some(oauthbearer::INVALID_TOKEN.as_bytes())
    }

    /// Returns the error message that Apache Kafka sends to the client.
    pub fn client_message(&self, mechanism: Mechanism, is_reauthentication: bool) -> String {
        match (self, mechanism) {
            (Self::FieldCount(count), _) => format!("Invalid SASL/PLAIN response: expected 3 tokens, got {count}"),
            (Self::EmptyField(field), _) => format!("Authentication failed: {field} not specified"),
            (Self::UnknownUser(_) | Self::WrongPassword(_), Mechanism::Plain) => {
                "Authentication failed: Invalid username or password".to_owned()
            }
            (Self::AuthorizationId { user, requested }, Mechanism::OAuthBearer) => format!(
                "Authentication failed: Client requested an authorization id ({}) that is different from the token's \
                 principal name ({})",
                requested.0, user.0
            ),
            (Self::AuthorizationId { .. }, _) => {
                "Authentication failed: Client requested an authorization id that is different from username".to_owned()
            }
            (Self::DelegationToken, _) => "Authentication failed: delegation tokens are not supported".to_owned(),
            (Self::InvalidToken(_), _) => oauthbearer::INVALID_TOKEN.to_owned(),
            (Self::Malformed | Self::UnknownUser(_) | Self::WrongPassword(_) | Self::WrongNonce(_), _) => {
                let phase = if is_reauthentication { "re-authentication" } else { "authentication" };
                format!(
                    "Authentication failed during {phase} due to invalid credentials with SASL mechanism {mechanism}"
                )
            }
        }
    }
}

/// Fails if the client requested an authorization ID other than its own name.
pub(super) fn check_authorization_id(requested: Option<&str>, user: &str) -> Result<(), SaslServerError> {
    match requested {
        Some(requested) if requested != user => {
            Err(SaslServerError::AuthorizationId { user: user.into(), requested: requested.into() })
        }
        _ => Ok(()),
    }
}

/// The server's state in one exchange. After a success or a failure, it rejects every message.
#[derive(Clone)]
pub struct SaslServer(State);

#[derive(Clone)]
enum State {
    Initial(Mechanism),
    AwaitingProof(ScramServer),
    Ended,
}

impl SaslServer {
    /// Starts an exchange. The caller has checked that the listener enables `mechanism`.
    pub fn new(mechanism: Mechanism) -> Self {
        Self(State::Initial(mechanism))
    }

    /// Evaluates the client's next message.
    ///
    /// # Errors
    /// A [`SaslServerError`] if the message is malformed or unexpected, or its credentials are not accepted. The
    /// exchange has then ended, and the client must be rejected.
    pub fn step(&mut self, message: &[u8], context: &ServerContext<'_>) -> Result<ServerStep, SaslServerError> {
        let (message, authenticated) = match std::mem::replace(&mut self.0, State::Ended) {
            State::Initial(Mechanism::Plain) => (Vec::new(), Some(plain::authenticate(message, context.config)?)),
            State::Initial(Mechanism::OAuthBearer) => (Vec::new(), Some(oauthbearer::authenticate(message, context)?)),
            State::Initial(Mechanism::Scram(mechanism)) => {
                let nonce = super::scram::encode_nonce(&context.nonce);
                let (server, challenge) = ScramServer::start(mechanism, message, context.scram_credentials, &nonce)?;
                self.0 = State::AwaitingProof(server);
                (challenge, None)
            }
            State::AwaitingProof(server) => {
                let (authenticated, signature) = server.finish(message, context.scram_credentials)?;
                (signature, Some(authenticated))
            }
            State::Ended => return Err(SaslServerError::Malformed),
        };
        Ok(ServerStep { message, authenticated })
    }
}
