//! The client's end of a SCRAM exchange.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sakia_metadata::scram::ScramMechanism;
use subtle::ConstantTimeEq;

use super::{
    Attributes, MAX_ITERATIONS, MIN_ITERATIONS, SaltedPasswordCache, client_key, derive_credential, salt_password,
    sign, xor,
};
use crate::Secret;
use crate::sasl::{SaslClientError, escape_name};

/// No channel binding and no authorization ID.
const GS2_HEADER: &str = "n,,";

/// A client that has sent its name and awaits the server's challenge.
pub(in crate::sasl) struct ScramClient {
    mechanism: ScramMechanism,
    password: Secret,
    nonce: String,
    /// The first message without its GS2 header.
    first_bare: String,
}

/// The signature with which the server must prove that it has the credential.
pub(in crate::sasl) struct ServerSignature(Vec<u8>);

struct ServerFirst<'a> {
    text: &'a str,
    nonce: &'a str,
    salt: Vec<u8>,
    iterations: u32,
}

impl<'a> ServerFirst<'a> {
    fn parse(message: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(message).ok()?;
        let mut attributes = Attributes::new(text);
        let nonce = attributes.nonce()?;
        let salt = attributes.base64('s')?;
        let iterations = attributes.text('i')?.parse().ok()?;
        attributes.extensions()?;
        Some(Self { text, nonce, salt, iterations })
    }
}

impl ScramClient {
    /// Returns the client and its first message.
    pub(in crate::sasl) fn start(
        mechanism: ScramMechanism,
        username: &str,
        password: &Secret,
        nonce: String,
    ) -> (Self, Vec<u8>) {
        let first_bare = format!("n={},r={nonce}", escape_name(username));
        let message = format!("{GS2_HEADER}{first_bare}").into_bytes();
        (Self { mechanism, password: password.clone(), nonce, first_bare }, message)
    }

    /// Evaluates the server's challenge and returns the message with the client's proof.
    pub(in crate::sasl) fn prove(
        self,
        challenge: &[u8],
        cache: &mut SaltedPasswordCache,
    ) -> Result<(ServerSignature, Vec<u8>), SaslClientError> {
        let ServerFirst { text, nonce, salt, iterations } =
            ServerFirst::parse(challenge).ok_or(SaslClientError::Malformed)?;
        if nonce.strip_prefix(self.nonce.as_str()).is_none_or(str::is_empty) {
            return Err(SaslClientError::WrongNonce);
        }
        if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&iterations) {
            return Err(SaslClientError::Iterations(iterations));
        }
        let mechanism = self.mechanism;
        let salted =
            cache.get_or_compute(&salt, iterations, || salt_password(mechanism, &self.password, &salt, iterations));
        let credential = derive_credential(mechanism, &salted, &salt, iterations);
        let without_proof = format!("c={},r={nonce}", BASE64_STANDARD.encode(GS2_HEADER));
        let auth_message = format!("{},{text},{without_proof}", self.first_bare);
        let client_signature = sign(mechanism, &credential.stored_key, auth_message.as_bytes());
        let proof = BASE64_STANDARD.encode(xor(&client_key(mechanism, &salted), &client_signature));
        let expected = ServerSignature(sign(mechanism, &credential.server_key, auth_message.as_bytes()));
        Ok((expected, format!("{without_proof},p={proof}").into_bytes()))
    }
}

impl ServerSignature {
    /// Evaluates the server's final message.
    pub(in crate::sasl) fn verify(self, message: &[u8]) -> Result<(), SaslClientError> {
        let text = str::from_utf8(message).map_err(|_| SaslClientError::Malformed)?;
        if let Some(error) = Attributes::new(text).text('e') {
            return Err(SaslClientError::Rejected(error.into()));
        }
        let signature = Attributes::new(text).base64('v').ok_or(SaslClientError::Malformed)?;
        let is_match = bool::from(signature.as_slice().ct_eq(self.0.as_slice()));
        if is_match { Ok(()) } else { Err(SaslClientError::WrongSignature) }
    }
}
