//! The sessions of logged-in users, and their cookies. Sessions are kept in memory, so each is valid in one process.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use hyper::HeaderMap;
use hyper::header::{COOKIE, HeaderValue};
use sakia_io::{Instant, now, random_bytes};
use sakia_security::Secret;

use crate::ConsoleConfig;
use crate::user::User;

/// The time after which a session ends and its user logs in again.
const LIFETIME: Duration = Duration::from_hours(8);

/// The time after which an unused session releases its copy of the metadata, which can have tens of megabytes.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// The maximum number of sessions of one user, and of all users. A further login ends the oldest of them.
const SESSIONS_PER_USER_MAX: usize = 32;
const SESSIONS_MAX: usize = 256;

struct Session {
    id: Secret,
    user: Rc<User>,
    expires_at: Instant,
    used_at: Instant,
}

impl Session {
    fn is_valid(&self) -> bool {
        now() < self.expires_at && !self.user.is_rejected()
    }
}

pub(super) struct Sessions {
    cookie_name: String,
    is_https: bool,
    /// The oldest session is first.
    sessions: RefCell<Vec<Session>>,
}

impl Sessions {
    pub(super) fn new(config: &ConsoleConfig) -> Self {
        let is_https = config.http.tls.is_some();
        // Browsers share cookies between the ports of a host. The prefix keeps other hosts from setting the cookie.
        let prefix = if is_https { "__Host-" } else { "" };
        let cookie_name = format!("{prefix}sakia-session-{}", config.address.port());
        Self { cookie_name, is_https, sessions: RefCell::default() }
    }

    /// Creates a session and returns its `Set-Cookie` header.
    pub(super) fn begin(&self, user: User) -> HeaderValue {
        let mut sessions = self.sessions.borrow_mut();
        let own: Vec<usize> = (0..sessions.len()).filter(|i| sessions[*i].user.name == user.name).collect();
        if own.len() >= SESSIONS_PER_USER_MAX {
            sessions.remove(own[0]);
        } else if sessions.len() >= SESSIONS_MAX {
            sessions.remove(0);
        }
        let id = Secret::new(BASE64_URL_SAFE_NO_PAD.encode(random_bytes::<32>()));
        let cookie = self.cookie(id.expose(), LIFETIME);
        sessions.push(Session { id, user: Rc::new(user), expires_at: now() + LIFETIME, used_at: now() });
        cookie
    }

    /// Returns the user of a request, unless its session has expired or a broker has rejected its credentials since.
    pub(super) fn find(&self, headers: &HeaderMap) -> Option<Rc<User>> {
        let id = self.session_id(headers)?;
        let mut sessions = self.sessions.borrow_mut();
        let session = sessions.iter_mut().find(|session| session.id.matches(id.as_bytes()) && session.is_valid())?;
        session.used_at = now();
        Some(session.user.clone())
    }

    /// Forgets the sessions that have ended, and has the users of the others authenticate again.
    pub(super) fn close_connections(&self) {
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(Session::is_valid);
        for session in sessions.iter() {
            session.user.clients.close_connections();
            if now() - session.used_at > IDLE_TIME {
                session.user.metadata.clear();
                session.user.lags.clear();
            }
        }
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
