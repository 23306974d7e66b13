//! The signing keys of a JSON Web Key Set (RFC 7517).

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;

use super::JwtError;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeySetError {
    #[error("the document is not a JSON object with a 'keys' array")]
    Malformed,
    #[error("the document has no RSA, P-256, P-384 or Ed25519 signing key")]
    NoSigningKey,
}

/// The public keys that may sign tokens. The default is empty and rejects every token.
#[derive(Default, Debug)]
pub struct KeySet(Vec<SigningKey>);

#[derive(Debug)]
struct SigningKey {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the key set names one.
    algorithm: Option<KeyAlgorithm>,
    key: DecodingKey,
}

impl KeySet {
    /// Parses a JWKS document. Keys of other types or for other purposes are skipped, as RFC 7517 requires.
    pub fn parse(document: &[u8]) -> Result<Self, KeySetError> {
        let document: Value = serde_json::from_slice(document).map_err(|_| KeySetError::Malformed)?;
        let entries = document.get("keys").and_then(Value::as_array).ok_or(KeySetError::Malformed)?;
        let keys: Vec<SigningKey> = entries.iter().filter_map(SigningKey::parse).collect();
        if keys.is_empty() { Err(KeySetError::NoSigningKey) } else { Ok(Self(keys)) }
    }

    /// Selects one key, so that a token never costs more than one signature verification.
    pub(super) fn select(&self, id: Option<&str>, algorithm: Algorithm) -> Result<&DecodingKey, JwtError> {
        let mut suitable = self.0.iter().filter(|candidate| {
            candidate.key.family() == algorithm.family()
                && candidate.algorithm.is_none_or(|only| only == KeyAlgorithm::from(algorithm))
        });
        if let Some(id) = id {
            let named = suitable.find(|key| key.id.as_deref() == Some(id));
            return named.map(|named| &named.key).ok_or_else(|| JwtError::UnknownKey(id.into()));
        }
        match (suitable.next(), suitable.next()) {
            (Some(only), None) => Ok(&only.key),
            _ => Err(JwtError::MissingKeyId),
        }
    }
}

impl SigningKey {
    fn parse(entry: &Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(entry.clone()).ok()?;
        let is_supported = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => true,
            AlgorithmParameters::EllipticCurve(key) => matches!(key.curve, EllipticCurve::P256 | EllipticCurve::P384),
            AlgorithmParameters::OctetKeyPair(key) => key.curve == EllipticCurve::Ed25519,
            _ => false,
        };
        let is_for_signatures = jwk.common.public_key_use.as_ref().is_none_or(|it| *it == PublicKeyUse::Signature);
        let may_verify = jwk.common.key_operations.as_ref().is_none_or(|it| it.contains(&KeyOperations::Verify));
        if !is_supported || !is_for_signatures || !may_verify {
            return None;
        }
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        Some(Self { id: jwk.common.key_id, algorithm: jwk.common.key_algorithm, key })
    }
}
