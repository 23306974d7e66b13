//! S3 and what speaks its protocol, behind store threads: settings and credentials.
//!
//! Path: [`open`] → store threads → `client` (AWS SDK), whose bodies are lent ranges (`body`). Buckets of S3 Express are listed by `directory`;
//! the SDK begins and renews the sessions that they want. `identity` finds keys where none were given.

mod body;
mod client;
mod directory;
mod identity;

use std::time::Duration;
use std::{fmt, io};

use self::client::S3Client;
use super::threads::ThreadedStore;
use crate::limits::{ATTEMPT_TIMEOUT, CONNECTION_IDLE_MAX};
use crate::url::S3Url;

/// Keys to sign with.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Credentials {
    /// `AWS_ACCESS_KEY_ID`.
    pub access_key: String,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub secret_key: String,
    /// `AWS_SESSION_TOKEN`.
    pub session_token: Option<String>,
}

impl S3Credentials {
    /// From the usual variables; `variable` reads one. `None` if a key is missing or empty.
    #[must_use]
    pub fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let present = |name| variable(name).filter(|value| !value.is_empty());
        Some(Self {
            access_key: present("AWS_ACCESS_KEY_ID")?,
            secret_key: present("AWS_SECRET_ACCESS_KEY")?,
            session_token: present("AWS_SESSION_TOKEN"),
        })
    }
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "S3Credentials({}, secret not shown)", self.access_key)
    }
}

/// How to reach a bucket.
#[derive(Clone, Debug)]
pub struct S3Settings {
    /// Where.
    pub url: S3Url,
    /// As whom; `None`: as whoever the AWS SDK finds.
    pub credentials: Option<S3Credentials>,
    /// `remote.wal.store.threads`, at least 1.
    pub threads: usize,
    /// For a new connection.
    pub connect_timeout: Duration,
    /// For one attempt with its whole body.
    pub attempt_timeout: Duration,
    /// After which an unused connection is closed.
    pub idle_timeout: Duration,
}

impl S3Settings {
    /// One thread, 1 s to connect, 4 s per attempt, connections idle for at most 15 s.
    #[must_use]
    pub fn new(url: S3Url, credentials: impl Into<Option<S3Credentials>>) -> Self {
        Self {
            url,
            credentials: credentials.into(),
            threads: 1,
            connect_timeout: Duration::from_secs(1),
            attempt_timeout: ATTEMPT_TIMEOUT,
            idle_timeout: CONNECTION_IDLE_MAX,
        }
    }
}

/// Starts the store threads of a bucket. Nothing is sent yet.
pub fn open(settings: &S3Settings) -> io::Result<ThreadedStore> {
    ThreadedStore::start(settings.threads, |counters| Ok(S3Client::new(settings, counters)))
}
