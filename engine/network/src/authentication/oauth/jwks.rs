//! Keeps the signing keys of an identity provider up to date.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use sakia_io::{Signal, TaskPriority, blocking, fs, now, sleep, spawn, timeout};
use sakia_security::config::JwtValidatorConfig;
use sakia_security::sasl::jwt::KeySet;
use tracing::warn;

use super::{OAuthError, http};

/// The pause after each refresh. It bounds the requests that tokens with unknown key IDs can cause.
const COOLDOWN: Duration = Duration::from_secs(10);

/// The lowest refresh interval. A lower setting is raised to it.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The time between attempts after a refresh has failed, unless the refresh interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// How long a connection waits for a refresh, and how often it checks. It polls because it may be on any shard.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The current keys at one JWKS URL, which all listeners and shards of a process share.
pub(crate) struct Jwks {
    keys: Mutex<Arc<KeySet>>,
    refresh_requested: Signal,
    is_cooling_down: AtomicBool,
}

impl Jwks {
    /// Loads the keys, and spawns the task that refreshes them on the current shard.
    pub(crate) async fn load(config: &JwtValidatorConfig) -> Result<Arc<Self>, OAuthError> {
        let keys = Mutex::new(Arc::new(fetch(config).await?));
        let jwks = Arc::new(Self { keys, refresh_requested: Signal::new(), is_cooling_down: AtomicBool::new(false) });
        let refresh = run_refresh_loop(config.clone(), Arc::downgrade(&jwks), jwks.refresh_requested.clone());
        spawn(TaskPriority::Background, refresh).detach();
        Ok(jwks)
    }

    pub(crate) fn keys(&self) -> Arc<KeySet> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Requests a refresh and waits briefly for it. During the cooldown, the refresh is deferred and nothing waits.
    pub(crate) async fn refresh(&self) {
        self.refresh_requested.raise();
        let deadline = now() + WAIT_TIMEOUT;
        while !self.is_cooling_down.load(Ordering::Acquire) && now() < deadline {
            sleep(WAIT_POLL_INTERVAL).await;
        }
    }
}

async fn fetch(config: &JwtValidatorConfig) -> Result<KeySet, OAuthError> {
    let document = match config.jwks_url.strip_prefix("file:") {
        Some(path) => {
            let path = Path::new(path.strip_prefix("//").unwrap_or(path));
            fs::read_file(path).await.map_err(|source| OAuthError::File { path: path.to_owned(), source })?
        }
        None => {
            let url = config.jwks_url.clone();
            let tls = config.jwks_tls.clone();
            blocking(move || http::get(&url, &tls)).await?
        }
    };
    let parsed = blocking(move || KeySet::parse(&document)).await;
    parsed.map_err(|source| OAuthError::KeySet { url: http::redact(&config.jwks_url), source })
}

/// Refreshes the keys periodically and on request, until they are dropped.
async fn run_refresh_loop(config: JwtValidatorConfig, jwks: Weak<Jwks>, refresh_requested: Signal) {
    let interval = config.jwks_refresh_interval.max(REFRESH_INTERVAL_MIN);
    let cooldown = COOLDOWN.min(interval);
    let mut delay = interval;
    loop {
        let _ = timeout(delay, refresh_requested.wait()).await;
        let Some(jwks) = jwks.upgrade() else { return };
        delay = match fetch(&config).await {
            Ok(keys) => {
                *jwks.keys.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
                interval - cooldown
            }
            Err(error) => {
                warn!(%error, "failed to refresh the JWKS; keeping the previous keys");
                RETRY_INTERVAL.min(interval) - cooldown
            }
        };
        jwks.is_cooling_down.store(true, Ordering::Release);
        sleep(cooldown).await;
        jwks.is_cooling_down.store(false, Ordering::Release);
    }
}
