//! PLAIN (RFC 4616). Its only message is `[authorization ID] NUL user NUL password`.

use ring::digest::{SHA256, digest};
use subtle::ConstantTimeEq;

use super::server::{Authenticated, SaslServerError, check_authorization_id};
use crate::Secret;
use crate::config::SaslServerConfig;

/// Kafka's error message reports at most this many fields.
const REPORTED_FIELDS_MAX: usize = 4;

pub(super) fn encode(username: &str, password: &Secret) -> Vec<u8> {
    format!("\0{username}\0{}", password.expose()).into_bytes()
}

pub(super) fn authenticate(message: &[u8], config: &SaslServerConfig) -> Result<Authenticated, SaslServerError> {
    let message = String::from_utf8_lossy(message);
    let fields: Vec<&str> = message.splitn(REPORTED_FIELDS_MAX, '\0').collect();
    let [authorization_id, user, password] = fields[..] else {
        return Err(SaslServerError::FieldCount(fields.len()));
    };
    if user.is_empty() {
        return Err(SaslServerError::EmptyField("username"));
    }
    if password.is_empty() {
        return Err(SaslServerError::EmptyField("password"));
    }
    let expected = config.plain.as_ref().and_then(|users| users.get(user));
    // Digests are compared, so that the time shows neither the length of the password nor whether the user exists.
    let hash = |text: &str| digest(&SHA256, text.as_bytes());
    let is_match = bool::from(hash(password).as_ref().ct_eq(hash(expected.map_or("", Secret::expose)).as_ref()));
    if expected.is_none() {
        return Err(SaslServerError::UnknownUser(user.into()));
    }
    if !is_match {
        return Err(SaslServerError::WrongPassword(user.into()));
    }
    check_authorization_id(Some(authorization_id).filter(|id| !id.is_empty()), user)?;
    Ok(Authenticated::user(user))
}
