//! Establishes who a user is. See docs/design/console.md.
//!
//! `credentials` checks a password or token, `attempts` limits how often an address may try, and `sessions` remembers
//! the result. `origin` rejects requests that another site has caused.

mod attempts;
mod credentials;
pub(crate) mod origin;
mod sessions;

use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use sakia_config::BrokerConfig;
use sakia_io::{LogRateLimiter, now, sleep_until};
use sakia_metadata::Image;
use sakia_metadata::image::SecurityProtocol;
use sakia_network::node_security::NodeSecurity;
use sakia_security::sasl::PeerText;
use sakia_security::{Principal, Secret};
use tracing::info;

use crate::ConsoleNode;
use attempts::LoginAttempts;
use credentials::CredentialVerifier;
use sessions::Sessions;

/// The time from an attempt to its rejection. It is far longer than any check, so it hides whether a user exists.
const FAILURE_DELAY: Duration = Duration::from_millis(500);

/// Returns whether any listener of this node or of a broker uses TLS or SASL, so that it may authenticate clients.
pub(crate) fn is_cluster_secured(config: &BrokerConfig, image: &Image) -> bool {
    let mut listeners = image.brokers.values().flat_map(|broker| &broker.listeners);
    !config.security.listeners.is_empty() || listeners.any(|it| it.protocol != SecurityProtocol::Plaintext)
}

#[derive(Default)]
pub(crate) struct LoginForm {
    pub(crate) username: String,
    password: Secret,
    token: Secret,
    /// The page to open after the login.
    pub(crate) next: String,
}

impl LoginForm {
    pub(crate) fn parse(body: &[u8]) -> Self {
        let mut form = Self::default();
        for (name, value) in form_urlencoded::parse(body) {
            match &*name {
                "username" => form.username = value.into_owned(),
                "password" => form.password = Secret::new(value),
                "token" => form.token = Secret::new(value.trim()),
                "next" => form.next = value.into_owned(),
                _ => {}
            }
        }
        form
    }
}

/// The reason that a login has failed. The `Display` output is addressed to the user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("The user name or password is incorrect.")]
    WrongPassword,
    #[error("The token is invalid or has expired.")]
    InvalidToken,
    #[error("There have been too many failed attempts from your address. Try again in a minute.")]
    TooManyAttempts,
    #[error("This node has not loaded the cluster metadata, which contains the users. Try again shortly.")]
    MetadataNotLoaded,
}

impl LoginError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::WrongPassword | Self::InvalidToken => StatusCode::FORBIDDEN,
            Self::TooManyAttempts => StatusCode::TOO_MANY_REQUESTS,
            Self::MetadataNotLoaded => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

pub(crate) struct Authenticator {
    node: Rc<dyn ConsoleNode>,
    verifier: CredentialVerifier,
    attempts: LoginAttempts,
    sessions: Sessions,
    /// Limits the audit log of logins, and separately that of failures.
    audit_log: LogRateLimiter<Option<Principal>>,
}

impl Authenticator {
    pub(crate) fn new(config: &BrokerConfig, security: &NodeSecurity, node: Rc<dyn ConsoleNode>) -> Self {
        Self {
            node,
            verifier: CredentialVerifier::new(config, security),
            attempts: LoginAttempts::default(),
            sessions: Sessions::new(config),
            audit_log: LogRateLimiter::new(Duration::from_secs(1)),
        }
    }

    pub(crate) fn accepts_tokens(&self) -> bool {
        self.verifier.accepts_tokens()
    }

    /// Returns the user of the session that the cookie of a request names.
    pub(crate) fn session_user(&self, headers: &HeaderMap) -> Option<Principal> {
        self.node.with_image(|image| self.sessions.find(headers, &image.scram_credentials)).flatten()
    }

    /// Checks the credentials of a form, and returns the `Set-Cookie` header of a new session.
    pub(crate) async fn log_in(&self, form: &LoginForm, address: IpAddr) -> Result<HeaderValue, LoginError> {
        let users = self.node.with_image(|image| image.scram_credentials.clone());
        let users = users.ok_or(LoginError::MetadataNotLoaded)?;
        let started_at = now();
        if !self.attempts.try_begin(address, started_at) {
            return Err(LoginError::TooManyAttempts);
        }
        let login = if form.token.expose().is_empty() {
            let login = self.verifier.verify_password(&form.username, &form.password, &users).await;
            login.ok_or(LoginError::WrongPassword)
        } else {
            self.verifier.verify_token(&form.token).await.ok_or(LoginError::InvalidToken)
        };
        // The name of a failed attempt is not logged, because it may be a password in the wrong field.
        let principal = login.as_ref().ok().map(|login| login.principal.clone());
        if let Some(count) = self.audit_log.record_for(principal.clone(), 1, now().as_duration()) {
            match principal.as_ref().map(|principal| PeerText::from(principal.as_str())) {
                Some(principal) => info!(target: "audit", %principal, %address, count, "console login"),
                None => info!(target: "audit", %address, count, "failed console login"),
            }
        }
        match login {
            Ok(_) => self.attempts.refund(address),
            Err(_) => sleep_until(started_at + FAILURE_DELAY).await,
        }
        Ok(self.sessions.begin(login?))
    }

    /// Ends the session of a request, and returns the `Set-Cookie` header that deletes its cookie.
    pub(crate) fn log_out(&self, headers: &HeaderMap) -> HeaderValue {
        self.sessions.end(headers)
    }
}
