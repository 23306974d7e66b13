//! The SASL mechanisms PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER.
//!
//! [`SaslServer`] and [`SaslClient`] are the two ends of one exchange. They consume and produce the opaque messages
//! that SaslAuthenticate requests carry, and [`SaslLogin`] builds those requests for a client. [`scram`] derives stored
//! credentials from passwords, and [`jwt`] validates bearer tokens. The caller supplies credentials, the time and
//! nonces.

mod client;
pub mod jwt;
mod login;
mod oauthbearer;
mod plain;
pub mod scram;
mod server;
#[cfg(test)]
mod tests;

use std::fmt;

use sakia_metadata::scram::ScramMechanism;

pub use client::{SaslClient, SaslClientError};
pub use login::{LoginError, SaslLogin};
pub use server::{Authenticated, SaslServer, SaslServerError, ServerContext, ServerStep};

use crate::config::{SaslClientConfig, SaslServerConfig};

/// The number of characters of a peer's text that [`PeerText`] keeps.
const PEER_TEXT_CHARS_MAX: usize = 128;

/// Bytes from a cryptographically secure generator, which must not be used for more than one exchange.
pub type Nonce = [u8; 24];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mechanism {
    /// PLAIN (RFC 4616).
    Plain,
    /// SCRAM (RFC 5802).
    Scram(ScramMechanism),
    /// OAUTHBEARER (RFC 7628).
    OAuthBearer,
}

impl Mechanism {
    /// Returns the name of the mechanism in a SaslHandshake request.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Scram(mechanism) => mechanism.name(),
            Self::OAuthBearer => "OAUTHBEARER",
        }
    }

    pub fn enabled_in(config: &SaslServerConfig) -> impl Iterator<Item = Self> {
        let plain = config.plain.is_some().then_some(Self::Plain);
        let oauthbearer = config.oauthbearer.is_some().then_some(Self::OAuthBearer);
        plain.into_iter().chain(config.scram.iter().copied().map(Self::Scram)).chain(oauthbearer)
    }
}

impl fmt::Display for Mechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl SaslClientConfig {
    pub fn mechanism(&self) -> Mechanism {
        match self {
            Self::Plain { .. } => Mechanism::Plain,
            Self::Scram { mechanism, .. } => Mechanism::Scram(*mechanism),
            Self::OAuthBearer { .. } => Mechanism::OAuthBearer,
        }
    }
}

/// Text that a peer chose, such as a user name, in a form that is safe to log: truncated, quoted and escaped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerText(String);

impl From<&str> for PeerText {
    fn from(text: &str) -> Self {
        Self(text.chars().take(PEER_TEXT_CHARS_MAX).collect())
    }
}

impl fmt::Display for PeerText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'", self.0.escape_debug())
    }
}

/// Encodes a name as a `saslname` (RFC 5802, section 5.1).
fn escape_name(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

/// Decodes a `saslname`. Kafka accepts only ASCII here, although it creates users with any name.
fn unescape_name(escaped: &str) -> Option<String> {
    let is_valid = !escaped.is_empty()
        && !escaped.contains(['\0', ','])
        && escaped.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"));
    is_valid.then(|| escaped.replace("=2C", ",").replace("=3D", "="))
}

/// Splits a message into the authorization ID of its GS2 header (RFC 5801, section 4) and the text after the header.
/// Channel binding is not supported.
fn split_gs2_header(message: &[u8]) -> Option<(Option<String>, &str)> {
    let (authorization_id, rest) = str::from_utf8(message).ok()?.strip_prefix("n,")?.split_once(',')?;
    if authorization_id.is_empty() {
        return Some((None, rest));
    }
    Some((Some(unescape_name(authorization_id.strip_prefix("a=")?)?), rest))
}

/// Returns whether `key` is a valid name of a SCRAM or OAUTHBEARER extension.
fn is_extension_name(key: &str) -> bool {
    !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphabetic())
}
