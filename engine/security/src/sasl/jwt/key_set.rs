//! The signing keys of a JSON Web Key Set (RFC 7517).

use std::collections::BTreeSet;

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use serde_json::Value;

use super::JwtError;
use super::provider::without_leading_zeros;
use crate::sasl::PeerText;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeySetError {
    #[error("the document is not a JSON object with a 'keys' array")]
    Malformed,
    #[error("the document has no RSA, P-256, P-384 or Ed25519 signing key{}", describe_first(.0))]
    NoSigningKey(Vec<SkippedKey>),
}

fn describe_first(skipped: &[SkippedKey]) -> String {
    skipped.first().map_or_else(String::new, |key| format!("; the key {} is skipped because {}", key.id, key.reason))
}

/// An entry of a key set that cannot verify tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SkippedKey {
    /// The key ID, which is empty if there is none.
    pub id: PeerText,
    pub reason: &'static str,
}

/// The public keys that may sign tokens. The default is empty and rejects every token.
#[derive(Default, Debug)]
pub struct KeySet {
    keys: Vec<SigningKey>,
    skipped: Vec<SkippedKey>,
}

#[derive(Debug)]
struct SigningKey {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the key set names one.
    algorithm: Option<KeyAlgorithm>,
    key: DecodingKey,
}

impl KeySet {
    /// Parses a JWKS document. Keys of other types or for other purposes are skipped, as RFC 7517 requires.
    ///
    /// # Errors
    /// [`KeySetError::Malformed`] if the document is not JSON with a `keys` array, or [`KeySetError::NoSigningKey`] if
    /// none of its keys is usable.
    pub fn parse(document: &[u8]) -> Result<Self, KeySetError> {
        let document: Value = serde_json::from_slice(document).map_err(|_| KeySetError::Malformed)?;
        let entries = document.get("keys").and_then(Value::as_array).ok_or(KeySetError::Malformed)?;
        let mut set = Self::default();
        for entry in entries {
            match SigningKey::parse(entry) {
                Ok(key) => set.keys.push(key),
                Err(reason) => {
                    let id = entry.get("kid").and_then(Value::as_str).unwrap_or_default().into();
                    set.skipped.push(SkippedKey { id, reason });
                }
            }
        }
        if set.keys.is_empty() { Err(KeySetError::NoSigningKey(set.skipped)) } else { Ok(set) }
    }

    /// Returns the ID of each usable key, which is empty if it has none.
    pub fn ids(&self) -> BTreeSet<&str> {
        self.keys.iter().map(|key| key.id.as_deref().unwrap_or_default()).collect()
    }

    pub fn skipped(&self) -> &[SkippedKey] {
        &self.skipped
    }

    /// Selects one key, so that a token never costs more than one signature verification.
    pub(super) fn select(&self, id: Option<&str>, algorithm: Algorithm) -> Result<&DecodingKey, JwtError> {
        let mut suitable = self.keys.iter().filter(|candidate| {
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

/// Converts the numbers of a key to unpadded Base64url, which RFC 7518 prescribes. Some identity providers publish them
/// with padding, line breaks or the standard alphabet, and Kafka accepts all of these.
fn normalize_base64(entry: &Value) -> Value {
    let mut entry = entry.clone();
    for name in ["n", "e", "x", "y"] {
        if let Some(Value::String(text)) = entry.get_mut(name) {
            text.retain(|symbol| !symbol.is_ascii_whitespace());
            *text = text.trim_end_matches('=').replace('+', "-").replace('/', "_");
        }
    }
    entry
}

impl SigningKey {
    /// Returns the key, or the reason that it is unusable.
    fn parse(entry: &Value) -> Result<Self, &'static str> {
        let jwk: Jwk =
            serde_json::from_value(normalize_base64(entry)).map_err(|_| "it is malformed or of an unknown type")?;
        let is_supported = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => true,
            AlgorithmParameters::EllipticCurve(key) => matches!(key.curve, EllipticCurve::P256 | EllipticCurve::P384),
            AlgorithmParameters::OctetKeyPair(key) => key.curve == EllipticCurve::Ed25519,
            _ => false,
        };
        let is_for_signatures = jwk.common.public_key_use.as_ref().is_none_or(|it| *it == PublicKeyUse::Signature);
        let may_verify = jwk.common.key_operations.as_ref().is_none_or(|it| it.contains(&KeyOperations::Verify));
        if !is_for_signatures || !may_verify {
            return Err("it is not meant for signatures");
        }
        if !is_supported {
            return Err("it is not an RSA, P-256, P-384 or Ed25519 key");
        }
        let key = DecodingKey::from_jwk(&jwk).map_err(|_| "its parameters are malformed")?;
        if let DecodingKeyKind::RsaModulusExponent { n, .. } = key.kind()
            && !(256..=1024).contains(&without_leading_zeros(n).len())
        {
            return Err("its RSA modulus does not have 2048 to 8192 bits");
        }
        Ok(Self { id: jwk.common.key_id, algorithm: jwk.common.key_algorithm, key })
    }
}
