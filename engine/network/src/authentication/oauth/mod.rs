//! What OAUTHBEARER needs from an identity provider: tokens for clients, and signing keys for servers.
//!
//! `http` makes blocking requests. Tools call it directly through [`TokenProvider`]. On a node, one background task
//! per token endpoint or key set calls it on the blocking pool, so an identity provider that hangs occupies a bounded
//! number of threads however many connections authenticate.

mod http;
mod jwks;
#[cfg(test)]
mod tests;
mod token;

use std::path::PathBuf;

use sakia_security::sasl::PeerText;
use sakia_security::sasl::jwt::KeySetError;

pub(crate) use jwks::Jwks;
pub(crate) use token::NodeToken;
pub use token::TokenProvider;

/// The reason that a token or a key set is not available. It contains no secret, because its URLs have
/// neither credentials nor a query.
#[derive(Debug, thiserror::Error)]
pub enum OAuthError {
    /// A token file or a key set file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Truststore(#[from] sakia_security::tls::TlsConfigError),
    /// No complete response arrived.
    #[error("the request to {url} failed: {reason}")]
    Request { url: String, reason: String },
    /// The response has a status other than 2xx. Redirects are not followed.
    #[error("{url} responded with status {status}{}", describe_code(.code.as_ref()))]
    Status {
        url: String,
        status: u16,
        /// The `error` member of the response (RFC 6749, section 5.2).
        code: Option<PeerText>,
    },
    #[error("the response of {0} has no access_token")]
    MissingToken(String),
    #[error("{url} is not a valid JWKS: {source}")]
    KeySet { url: String, source: KeySetError },
}

fn describe_code(code: Option<&PeerText>) -> String {
    code.map_or_else(String::new, |code| format!(" and error {code}"))
}
