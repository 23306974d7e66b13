//! The server's end of a SCRAM exchange.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sakia_metadata::scram::{ScramCredential, ScramCredentials, ScramMechanism};
use subtle::ConstantTimeEq;

use super::{Attributes, hash, sign, xor};
use crate::sasl::server::{Authenticated, SaslServerError, check_authorization_id};
use crate::sasl::{split_gs2_header, unescape_name};

/// The maximum size of the client's first message. The server keeps several copies of its parts until the client's
/// second message, so this limit bounds what an unauthenticated peer can hold. The message has only a user name and a
/// nonce.
pub(super) const CLIENT_FIRST_BYTES_MAX: usize = 2048;

/// A server that has sent its challenge and awaits the client's proof.
#[derive(Clone)]
pub(in crate::sasl) struct ScramServer {
    mechanism: ScramMechanism,
    user: String,
    client_nonce: String,
    /// The client's nonce followed by the server's.
    nonce: String,
    /// The first two parts of `AuthMessage`.
    transcript: String,
}

struct ClientFirst<'a> {
    authorization_id: Option<String>,
    /// The message without its GS2 header.
    bare: &'a str,
    user: String,
    nonce: &'a str,
    is_delegation_token: bool,
}

impl<'a> ClientFirst<'a> {
    fn parse(message: &'a [u8]) -> Option<Self> {
        if message.len() > CLIENT_FIRST_BYTES_MAX {
            return None;
        }
        let (authorization_id, bare) = split_gs2_header(message)?;
        let mut attributes = Attributes::new(bare);
        let user = unescape_name(attributes.text('n')?)?;
        let nonce = attributes.nonce()?;
        let extensions = attributes.extensions()?;
        let is_delegation_token =
            extensions.iter().any(|(key, value)| *key == "tokenauth" && value.eq_ignore_ascii_case("true"));
        Some(Self { authorization_id, bare, user, nonce, is_delegation_token })
    }
}

struct ClientFinal<'a> {
    without_proof: &'a str,
    nonce: &'a str,
    proof: Vec<u8>,
}

impl<'a> ClientFinal<'a> {
    fn parse(message: &'a [u8]) -> Option<Self> {
        let (without_proof, proof) = str::from_utf8(message).ok()?.rsplit_once(',')?;
        let mut attributes = Attributes::new(without_proof);
        // Like Kafka, the server does not compare this attribute with the GS2 header. It binds no channel.
        attributes.base64('c')?;
        let nonce = attributes.nonce()?;
        attributes.extensions()?;
        Some(Self { without_proof, nonce, proof: Attributes::new(proof).base64('p')? })
    }
}

impl ScramServer {
    /// Evaluates the client's first message and returns the challenge.
    pub(in crate::sasl) fn start(
        mechanism: ScramMechanism,
        message: &[u8],
        credentials: &ScramCredentials,
        server_nonce: &str,
    ) -> Result<(Self, Vec<u8>), SaslServerError> {
        let first = ClientFirst::parse(message).ok_or(SaslServerError::Malformed)?;
        if first.is_delegation_token {
            return Err(SaslServerError::DelegationToken);
        }
        let credential = find_credential(credentials, &first.user, mechanism)?;
        check_authorization_id(first.authorization_id.as_deref(), &first.user)?;
        let nonce = format!("{}{server_nonce}", first.nonce);
        let challenge = format!("r={nonce},s={},i={}", BASE64_STANDARD.encode(&credential.salt), credential.iterations);
        let transcript = format!("{},{challenge}", first.bare);
        let server = Self { mechanism, user: first.user, client_nonce: first.nonce.to_owned(), nonce, transcript };
        Ok((server, challenge.into_bytes()))
    }

    /// Verifies the client's proof and returns the server's. The credential is looked up again, so a user who was
    /// deleted during the exchange is rejected.
    pub(in crate::sasl) fn finish(
        self,
        message: &[u8],
        credentials: &ScramCredentials,
    ) -> Result<(Authenticated, Vec<u8>), SaslServerError> {
        let last = ClientFinal::parse(message).ok_or(SaslServerError::Malformed)?;
        // librdkafka before 2.6.1 repeats its own nonce before the combined one. The proof still covers the server's.
        let is_repeated = last.nonce.strip_prefix(self.client_nonce.as_str()) == Some(self.nonce.as_str());
        if last.nonce != self.nonce && !is_repeated {
            return Err(SaslServerError::WrongNonce(self.user.as_str().into()));
        }
        let credential = find_credential(credentials, &self.user, self.mechanism)?;
        let auth_message = format!("{},{}", self.transcript, last.without_proof);
        let client_signature = sign(self.mechanism, &credential.stored_key, auth_message.as_bytes());
        let stored_key = hash(self.mechanism, &xor(&last.proof, &client_signature));
        let is_match = bool::from(stored_key.as_slice().ct_eq(credential.stored_key.as_slice()));
        if !is_match || last.proof.len() != client_signature.len() {
            return Err(SaslServerError::WrongPassword(self.user.as_str().into()));
        }
        let signature = sign(self.mechanism, &credential.server_key, auth_message.as_bytes());
        Ok((Authenticated::user(&self.user), format!("v={}", BASE64_STANDARD.encode(signature)).into_bytes()))
    }
}

fn find_credential<'a>(
    credentials: &'a ScramCredentials,
    user: &str,
    mechanism: ScramMechanism,
) -> Result<&'a ScramCredential, SaslServerError> {
    let credential = credentials.get(user).and_then(|by_mechanism| by_mechanism.get(&mechanism));
    credential.ok_or_else(|| SaslServerError::UnknownUser(user.into()))
}
