//! Checks the `Authorization` header of a request against the server's token.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use sakia_security::Secret;

/// The `WWW-Authenticate` challenges. Browsers have no prompt for a bearer token, so they send it as a password.
pub(super) const CHALLENGES: [&str; 2] = ["Bearer realm=\"sakia\"", "Basic realm=\"sakia\", charset=\"UTF-8\""];

/// The `Display` output is followed by the key of the token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub(super) enum TokenError {
    #[error("the request lacks")]
    Missing,
    #[error("the token of the request does not match")]
    Wrong,
}

/// Accepts `Bearer <token>` (RFC 6750), and Basic authentication (RFC 7617) with the token as the password of any user.
/// The comparison takes constant time.
pub(super) fn check(token: &Secret, authorization: Option<&HeaderValue>) -> Result<(), TokenError> {
    let value = authorization.ok_or(TokenError::Missing)?.as_bytes();
    let is_valid = split_at_first(value, b' ').is_some_and(|(scheme, credentials)| {
        let credentials = credentials.trim_ascii();
        if scheme.eq_ignore_ascii_case(b"Basic") {
            let decoded = STANDARD.decode(credentials).unwrap_or_default();
            split_at_first(&decoded, b':').is_some_and(|(_, password)| token.matches(password))
        } else {
            scheme.eq_ignore_ascii_case(b"Bearer") && token.matches(credentials)
        }
    });
    if is_valid { Ok(()) } else { Err(TokenError::Wrong) }
}

fn split_at_first(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..position], &bytes[position + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_token_is_accepted() {
        let token = Secret::new("to:ken");
        let basic = |text: &str| format!("Basic {}", STANDARD.encode(text));
        let check = |value: &str| check(&token, Some(&HeaderValue::from_str(value).unwrap()));
        for value in ["Bearer to:ken", "bearer  to:ken", &basic("anyone:to:ken"), &basic(":to:ken")] {
            assert_eq!(check(value), Ok(()), "{value}");
        }
        let wrong = ["", "Bearer ", "to:ken", "Bearer to:ke", "Bearer to:kenn", "Digest to:ken", "Basic to:ken"];
        for value in wrong.into_iter().chain([basic("to:ken").as_str(), &basic("user:")]) {
            assert_eq!(check(value), Err(TokenError::Wrong), "{value}");
        }
    }
}
