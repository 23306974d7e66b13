//! The sessions of logged-in users, and their cookies. Sessions are kept in memory, so each is valid on one node.

use std::cell::RefCell;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use hyper::HeaderMap;
use hyper::header::{COOKIE, HeaderValue};
use sakia_config::BrokerConfig;
use sakia_io::{Instant, now, random_bytes};
use sakia_metadata::scram::ScramCredentials;
use sakia_security::{Principal, Secret};

use super::credentials::Login;

const LIFETIME: Duration = Duration::from_hours(8);

/// The maximum number of sessions of one user, and of all users. A further login ends the oldest of them.
const SESSIONS_PER_USER_MAX: usize = 32;
const SESSIONS_MAX: usize = 1024;

struct Session {
    id: Secret,
    login: Login,
    expires_at: Instant,
}

pub(super) struct Sessions {
    cookie_name: String,
    is_https: bool,
    /// The oldest session is first.
    sessions: RefCell<Vec<Session>>,
}

impl Sessions {
    pub(super) fn new(config: &BrokerConfig) -> Self {
        let is_https = config.security.http.tls.is_some();
        // Browsers share cookies between the ports of a host. The prefix keeps other hosts from setting the cookie.
        let prefix = if is_https { "__Host-" } else { "" };
        let port = config.http_address.as_ref().map_or(0, |it| it.1);
        let cookie_name = format!("{prefix}sakia-session-{}-{port}", config.node_id);
        Self { cookie_name, is_https, sessions: RefCell::default() }
    }

    /// Creates a session and returns its `Set-Cookie` header.
    pub(super) fn begin(&self, login: Login) -> HeaderValue {
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(|session| now() < session.expires_at);
        let own: Vec<usize> = (0..sessions.len()).filter(|i| sessions[*i].login.principal == login.principal).collect();
        if own.len() >= SESSIONS_PER_USER_MAX {
            sessions.remove(own[0]);
        } else if sessions.len() >= SESSIONS_MAX {
            sessions.remove(0);
        }
        let id = Secret::new(BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>()));
        let cookie = self.cookie(id.expose(), LIFETIME);
        sessions.push(Session { id, login, expires_at: now() + LIFETIME });
        cookie
    }

    /// Returns the user of a request, if its session and the credential behind it are still valid.
    pub(super) fn find(&self, headers: &HeaderMap, users: &ScramCredentials) -> Option<Principal> {
        let id = self.session_id(headers)?;
        let mut sessions = self.sessions.borrow_mut();
        let index = sessions.iter().position(|session| session.id.matches(id.as_bytes()))?;
        let session = &sessions[index];
        if now() < session.expires_at && session.login.is_valid(users) {
            return Some(session.login.principal.clone());
        }
        sessions.remove(index);
        None
    }

    /// Ends the session of a request, and returns the `Set-Cookie` header that deletes its cookie.
    pub(super) fn end(&self, headers: &HeaderMap) -> HeaderValue {
        if let Some(id) = self.session_id(headers) {
            self.sessions.borrow_mut().retain(|session| !session.id.matches(id.as_bytes()));
        }
        self.cookie("", Duration::ZERO)
    }

    fn session_id<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let cookies = headers.get_all(COOKIE).into_iter().flat_map(|it| it.as_bytes().split(|byte| *byte == b';'));
        let mut cookies = cookies.filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='));
        cookies.find(|(name, _)| *name == self.cookie_name).map(|(_, id)| id)
    }

    /// `SameSite=Lax` lets links from other sites work. They are harmless, because no GET request changes anything.
    fn cookie(&self, id: &str, lifetime: Duration) -> HeaderValue {
        let name = &self.cookie_name;
        let seconds = lifetime.as_secs();
        let secure = if self.is_https { "; Secure" } else { "" };
        let text = format!("{name}={id}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}");
        let mut cookie = HeaderValue::try_from(text).expect("a cookie consists of ASCII characters");
        cookie.set_sensitive(true);
        cookie
    }
}
