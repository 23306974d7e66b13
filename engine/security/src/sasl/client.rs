//! The client's end of a SASL exchange.

use super::scram::client::{ScramClient, ServerSignature};
use super::scram::{MAX_ITERATIONS, MIN_ITERATIONS, SaltedPasswordCache, encode_nonce};
use super::{Nonce, PeerText, oauthbearer, plain};
use crate::Secret;
use crate::config::SaslClientConfig;

/// The reason that a client abandons an exchange. It contains no password or token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SaslClientError {
    /// A message does not follow the grammar of the mechanism, or arrived after the exchange had ended.
    #[error("the server sent a malformed or unexpected SASL message")]
    Malformed,
    #[error("the server rejected the credentials: {0}")]
    Rejected(PeerText),
    /// The server's nonce does not extend the client's.
    #[error("the server sent the SCRAM nonce of another exchange")]
    WrongNonce,
    /// The server asked for a weak or an expensive password hash.
    #[error("the server requested {0} SCRAM iterations, but {MIN_ITERATIONS} to {MAX_ITERATIONS} are allowed")]
    Iterations(u32),
    #[error("the server's SCRAM signature is wrong, so it does not have this user's credential")]
    WrongSignature,
    #[error("the OAuth token is empty or contains characters that a bearer token cannot have")]
    InvalidToken,
    #[error("the SASL extension {0} needs a name of letters other than 'auth' and a value of printable ASCII")]
    InvalidExtension(PeerText),
}

pub struct SaslClient(State);

enum State {
    SentPassword,
    SentToken,
    AcknowledgedError(PeerText),
    SentScramName(ScramClient),
    SentScramProof(ServerSignature),
    Ended,
}

impl SaslClient {
    /// Starts an exchange and returns the first message to send. Only OAUTHBEARER uses `token`.
    ///
    /// # Errors
    /// Fails if the token or an extension of OAUTHBEARER is not valid.
    pub fn start(
        config: &SaslClientConfig,
        nonce: &Nonce,
        token: Option<&Secret>,
    ) -> Result<(Self, Vec<u8>), SaslClientError> {
        let (state, message) = match config {
            SaslClientConfig::Plain { username, password } => (State::SentPassword, plain::encode(username, password)),
            SaslClientConfig::Scram { mechanism, username, password } => {
                let (client, message) = ScramClient::start(*mechanism, username, password, encode_nonce(nonce));
                (State::SentScramName(client), message)
            }
            SaslClientConfig::OAuthBearer { extensions, .. } => {
                (State::SentToken, oauthbearer::encode(token.ok_or(SaslClientError::InvalidToken)?, extensions)?)
            }
        };
        Ok((Self(state), message))
    }

    /// Evaluates the server's next message. Returns the message to send, or `None` if the client is authenticated.
    ///
    /// With SCRAM, one step hashes the password, which takes a few milliseconds, unless `cache` has the hash from an
    /// earlier exchange with the same configuration.
    ///
    /// # Errors
    /// A [`SaslClientError`] if the server rejects the credentials, sends a malformed or unexpected message, or fails a
    /// SCRAM check. The connection must then be closed.
    pub fn step(
        &mut self,
        challenge: &[u8],
        cache: &mut SaltedPasswordCache,
    ) -> Result<Option<Vec<u8>>, SaslClientError> {
        match std::mem::replace(&mut self.0, State::Ended) {
            State::SentPassword | State::SentToken if challenge.is_empty() => Ok(None),
            State::SentToken => {
                self.0 = State::AcknowledgedError(PeerText::from(&*String::from_utf8_lossy(challenge)));
                Ok(Some(oauthbearer::ERROR_ACKNOWLEDGEMENT.to_vec()))
            }
            State::AcknowledgedError(error) => Err(SaslClientError::Rejected(error)),
            State::SentScramName(client) => {
                let (expected, proof) = client.prove(challenge, cache)?;
                self.0 = State::SentScramProof(expected);
                Ok(Some(proof))
            }
            State::SentScramProof(expected) => expected.verify(challenge).map(|()| None),
            State::SentPassword | State::Ended => Err(SaslClientError::Malformed),
        }
    }
}
