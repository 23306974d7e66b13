//! OAUTHBEARER (RFC 7628). The client's message is a GS2 header and `key=value` pairs, one of which is
//! `auth=Bearer <token>`. The byte 0x01 follows the header, each pair and the whole list.

use std::collections::BTreeMap;

use super::server::{Authenticated, SaslServerError, ServerContext, check_authorization_id};
use super::{SaslClientError, is_extension_name, jwt, split_gs2_header};
use crate::Secret;

const SEPARATOR: char = '\x01';
const AUTH_KEY: &str = "auth";

/// The server's challenge for any token that it rejects.
pub(super) const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// The client's response to an error challenge.
pub(super) const ERROR_ACKNOWLEDGEMENT: &[u8] = b"\x01";

pub(super) fn encode(token: &Secret, extensions: &BTreeMap<String, String>) -> Result<Vec<u8>, SaslClientError> {
    if !is_bearer_token(token.expose()) {
        return Err(SaslClientError::InvalidToken);
    }
    let mut message = format!("n,,{SEPARATOR}{AUTH_KEY}=Bearer {}{SEPARATOR}", token.expose());
    for (key, value) in extensions {
        if key == AUTH_KEY || !is_valid_pair(key, value) {
            return Err(SaslClientError::InvalidExtension(key.as_str().into()));
        }
        message += &format!("{key}={value}{SEPARATOR}");
    }
    message.push(SEPARATOR);
    Ok(message.into_bytes())
}

/// Validates the client's message. Extensions are accepted and ignored.
pub(super) fn authenticate(message: &[u8], context: &ServerContext<'_>) -> Result<Authenticated, SaslServerError> {
    let (authorization_id, token) = decode(message).ok_or(SaslServerError::Malformed)?;
    let config = context.config.oauthbearer.as_ref().ok_or(SaslServerError::Malformed)?;
    let authenticated = jwt::validate(token, context.signing_keys, config, context.now_ms)?;
    check_authorization_id(authorization_id.as_deref(), authenticated.principal.name())?;
    Ok(authenticated)
}

/// Returns the authorization ID and the token.
fn decode(message: &[u8]) -> Option<(Option<String>, &str)> {
    let (authorization_id, rest) = split_gs2_header(message)?;
    let mut auth = None;
    for pair in rest.strip_prefix(SEPARATOR)?.strip_suffix(SEPARATOR)?.strip_suffix(SEPARATOR)?.split(SEPARATOR) {
        let (key, value) = pair.split_once('=').filter(|(key, value)| is_valid_pair(key, value))?;
        if key == AUTH_KEY {
            auth = Some(value);
        }
    }
    let (scheme, token) = auth?.split_once(' ')?;
    let token = token.trim_start_matches(' ');
    (scheme.eq_ignore_ascii_case("bearer") && is_bearer_token(token)).then_some((authorization_id, token))
}

fn is_valid_pair(key: &str, value: &str) -> bool {
    let is_value_byte = |byte: u8| byte.is_ascii_graphic() || b" \t\r\n".contains(&byte);
    is_extension_name(key) && !value.is_empty() && value.bytes().all(is_value_byte)
}

/// Returns whether `token` is a `b64token` (RFC 6750, section 2.1).
fn is_bearer_token(token: &str) -> bool {
    let unpadded = token.trim_end_matches('=');
    !unpadded.is_empty() && unpadded.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~+/".contains(&byte))
}
