//! Validates JSON Web Tokens (RFC 7519) against the public keys of an identity provider.
//!
//! Only asymmetric signatures are accepted, and only from keys of the configured [`KeySet`]. Keys and URLs in a token's
//! own header are ignored. No claim is used before the signature has been verified.

mod key_set;
mod provider;
#[cfg(test)]
pub(super) mod tests;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{AlgorithmFamily, Validation};
use serde_json::{Map, Value};

pub use key_set::{KeySet, KeySetError, SkippedKey};

use super::{Authenticated, PeerText};
use crate::config::JwtValidatorConfig;
use crate::{Principal, Secret};

type Claims = Map<String, Value>;

/// The reason that a token is not valid. It does not contain the token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JwtError {
    /// The token cannot be parsed, or its algorithm is unknown or `none`.
    #[error("the token is not a JWT that is signed with a supported algorithm")]
    Malformed,
    #[error("the token is signed with HMAC, but only public key signatures are accepted")]
    SymmetricAlgorithm,
    #[error("the JWKS has no key with the ID {0} for the token's algorithm")]
    UnknownKey(PeerText),
    #[error("the token has no key ID, and the JWKS does not have exactly one key for its algorithm")]
    MissingKeyId,
    #[error("the token's signature is wrong")]
    WrongSignature,
    #[error("the token's '{0}' claim is missing or invalid")]
    InvalidClaim(String),
    #[error("the token expired {0} s ago")]
    Expired(i64),
    #[error("the token is not valid for another {0} s")]
    NotYetValid(i64),
    #[error("the token's audience is not in sasl.oauthbearer.expected.audience")]
    WrongAudience,
    #[error("the token's issuer is not sasl.oauthbearer.expected.issuer")]
    WrongIssuer,
}

/// Validates `token` at the time `now_ms` and returns its subject and expiry.
///
/// # Errors
/// A [`JwtError`] if the token is malformed, is not signed by a key in `keys`, lacks a required claim, has the wrong
/// audience or issuer, or is not valid at `now_ms` within the allowed clock skew.
pub fn validate(
    token: &str,
    keys: &KeySet,
    config: &JwtValidatorConfig,
    now_ms: i64,
) -> Result<Authenticated, JwtError> {
    let claims = verify(token, keys, config)?;
    let invalid = |name: &str| JwtError::InvalidClaim(name.to_owned());
    let time = |name: &str| time_claim_ms(&claims, name).ok_or_else(|| invalid(name));
    let skew_ms = i64::try_from(config.clock_skew.as_millis()).unwrap_or(i64::MAX);
    let expires_at_ms = time("exp")?;
    if now_ms.saturating_sub(skew_ms) >= expires_at_ms {
        return Err(JwtError::Expired(now_ms.saturating_sub(expires_at_ms) / 1000));
    }
    if claims.contains_key("nbf") {
        let valid_in_ms = time("nbf")?.saturating_sub(now_ms);
        if valid_in_ms > skew_ms {
            return Err(JwtError::NotYetValid(valid_in_ms / 1000));
        }
    }
    // Kafka requires this claim but does not compare it with the clock.
    time("iat")?;
    let subject = claims.get(&config.subject_claim).and_then(Value::as_str).map(|subject| subject.trim_matches(' '));
    let subject = subject.filter(|subject| !subject.is_empty()).ok_or_else(|| invalid(&config.subject_claim))?;
    Ok(Authenticated { principal: Principal::user(subject), expires_at_ms: Some(expires_at_ms) })
}

/// Returns the expiry of a client's own token in milliseconds since the Unix epoch, without validating the token.
pub fn unverified_expiry_ms(token: &Secret) -> Option<i64> {
    let claims: Claims = jsonwebtoken::dangerous::insecure_decode_claims(token.expose()).ok()?;
    time_claim_ms(&claims, "exp")
}

/// Verifies the signature, the audience and the issuer.
fn verify(token: &str, keys: &KeySet, config: &JwtValidatorConfig) -> Result<Claims, JwtError> {
    let header = jsonwebtoken::decode_header(token).map_err(|_| JwtError::Malformed)?;
    if header.alg.family() == AlgorithmFamily::Hmac {
        return Err(JwtError::SymmetricAlgorithm);
    }
    let key = keys.select(header.kid.as_deref(), header.alg)?;
    let mut validation = Validation::new(header.alg);
    // The library would read the system clock to check these claims.
    validation.validate_exp = false;
    validation.validate_nbf = false;
    // As in Kafka, a token that names an audience is rejected if no audience is expected.
    if !config.expected_audiences.is_empty() {
        validation.set_audience(&config.expected_audiences);
        validation.required_spec_claims.insert("aud".to_owned());
    }
    if let Some(issuer) = &config.expected_issuer {
        validation.set_issuer(&[issuer]);
        validation.required_spec_claims.insert("iss".to_owned());
    }
    provider::install();
    let data = jsonwebtoken::decode::<Claims>(token, key, &validation).map_err(|error| match error.into_kind() {
        ErrorKind::InvalidSignature => JwtError::WrongSignature,
        ErrorKind::InvalidAudience => JwtError::WrongAudience,
        ErrorKind::InvalidIssuer => JwtError::WrongIssuer,
        ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => JwtError::InvalidClaim(name),
        _ => JwtError::Malformed,
    })?;
    Ok(data.claims)
}

/// Converts a `NumericDate` claim, which is in seconds and may have a fraction. The conversion saturates.
fn time_claim_ms(claims: &Claims, name: &str) -> Option<i64> {
    claims.get(name)?.as_f64().filter(|seconds| *seconds >= 0.0).map(|seconds| (seconds * 1000.0) as i64)
}
