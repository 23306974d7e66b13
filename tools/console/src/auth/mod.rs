//! Establishes who a user is. See docs/design/console.md.
//!
//! `credentials` has a broker check the login, `attempts` limits how often an address may try, and `sessions` remembers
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
use sakia_io::{LogRateLimiter, now, sleep, sleep_until, timeout};
use sakia_security::Secret;
use sakia_security::sasl::PeerText;
use tracing::info;

use crate::context::Services;
use crate::user::User;
use attempts::LoginAttempts;
use credentials::CredentialVerifier;
use sessions::Sessions;

/// The least time from an attempt to its rejection.
const FAILURE_DELAY: Duration = Duration::from_millis(500);

/// How long a request waits for the brokers. The HTTP server grants five seconds to a visitor who has not logged in.
const BROKERS_TIMEOUT: Duration = Duration::from_millis(4500);

/// How long the connections of a session last. A broker checks a password only when a connection is opened, so this is
/// also how long a session outlasts its credentials.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(15);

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
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("The user name or password is incorrect.")]
    WrongPassword,
    #[error("The token is invalid or has expired.")]
    InvalidToken,
    #[error("There have been too many failed attempts from your address. Try again in a minute.")]
    TooManyAttempts,
    #[error("No broker responds, so the credentials cannot be checked. Try again shortly.")]
    NoBroker,
}

impl LoginError {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::WrongPassword | Self::InvalidToken => StatusCode::FORBIDDEN,
            Self::TooManyAttempts => StatusCode::TOO_MANY_REQUESTS,
            Self::NoBroker => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

pub(crate) struct Authenticator {
    services: Rc<Services>,
    verifier: CredentialVerifier,
    attempts: LoginAttempts,
    sessions: Sessions,
    /// Limits the audit log of logins, and separately that of failures.
    audit_log: LogRateLimiter<Option<String>>,
}

impl Authenticator {
    pub(crate) fn new(services: Rc<Services>) -> Self {
        Self {
            verifier: CredentialVerifier::default(),
            attempts: LoginAttempts::default(),
            sessions: Sessions::new(&services.config),
            audit_log: LogRateLimiter::new(Duration::from_secs(1)),
            services,
        }
    }

    pub(crate) async fn run_reauthentication_loop(self: Rc<Self>) {
        loop {
            sleep(CONNECTION_LIFETIME).await;
            self.sessions.close_connections();
        }
    }

    /// Returns whether the listener offers OAUTHBEARER. With `may_probe`, a broker is asked unless that is known.
    pub(crate) async fn accepts_tokens(&self, may_probe: bool) -> bool {
        if may_probe {
            let _ = timeout(BROKERS_TIMEOUT, self.verifier.probe(&self.services)).await;
        }
        self.verifier.accepts_tokens()
    }

    /// Returns the user of the session that the cookie of a request names.
    pub(crate) fn session_user(&self, headers: &HeaderMap) -> Option<Rc<User>> {
        self.sessions.find(headers)
    }

    /// Checks the credentials of a form, and returns the `Set-Cookie` header of a new session.
    pub(crate) async fn log_in(&self, form: &LoginForm, address: IpAddr) -> Result<HeaderValue, LoginError> {
        let started_at = now();
        if !self.attempts.try_begin(address, started_at) {
            return Err(LoginError::TooManyAttempts);
        }
        let user = timeout(BROKERS_TIMEOUT, self.verifier.verify(&self.services, form)).await;
        let user = user.unwrap_or(Err(LoginError::NoBroker));
        // The name of a failed attempt is not logged, because it may be a password in the wrong field.
        let name = user.as_ref().ok().and_then(|user| user.name.clone());
        if let Some(count) = self.audit_log.record_for(name.clone(), 1, now().as_duration()) {
            match name.as_deref().map(PeerText::from) {
                Some(user) => info!(target: "audit", %user, %address, count, "console login"),
                None => info!(target: "audit", %address, count, "failed console login"),
            }
        }
        match user {
            Ok(_) => self.attempts.refund(address),
            Err(_) => sleep_until(started_at + FAILURE_DELAY).await,
        }
        Ok(self.sessions.begin(user?))
    }

    /// Ends the session of a request, and returns the `Set-Cookie` header that deletes its cookie.
    pub(crate) fn log_out(&self, headers: &HeaderMap) -> HeaderValue {
        self.sessions.end(headers)
    }
}
