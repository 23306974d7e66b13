//! Keeps the signing keys of an identity provider up to date.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sakia_io::{Signal, TaskPriority, blocking, fs, now, sleep, spawn, timeout, user_file};
use sakia_security::config::JwtValidatorConfig;
use sakia_security::sasl::PeerText;
use sakia_security::sasl::jwt::KeySet;
use tracing::{info, warn};

use super::OAuthError;
use crate::http;
use crate::rotating::Rotating;

/// The pause after each refresh. It bounds the requests that tokens with unknown key IDs can cause.
const COOLDOWN: Duration = Duration::from_secs(10);

/// The lowest refresh interval. A lower setting is raised to it.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The highest refresh interval of a file. Reading one is cheap, and a removed key should soon be rejected.
const FILE_REFRESH_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// The time between attempts after a refresh has failed, unless the refresh interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// How long a connection waits for a refresh, and how often it checks. It polls because it may be on any shard.
/// Providers publish a key before they use it, and a client that times out retries.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The current keys at one JWKS URL, which all listeners and shards of a process share.
pub(crate) struct Jwks {
    keys: Rotating<KeySet>,
    refresh_requested: Signal,
    is_cooling_down: AtomicBool,
}

impl Jwks {
    /// Loads the keys, and spawns the task that refreshes them on the current shard.
    pub(crate) async fn load(config: &JwtValidatorConfig) -> Result<Arc<Self>, OAuthError> {
        http::log_skipped_truststore_entries(&config.jwks_url, &config.jwks_tls).await;
        let keys = fetch(config).await?;
        log_changes(config, &KeySet::default(), &keys);
        let keys = Rotating::new(keys);
        let jwks = Arc::new(Self { keys, refresh_requested: Signal::new(), is_cooling_down: AtomicBool::new(false) });
        let refresh = run_refresh_loop(config.clone(), Arc::downgrade(&jwks), jwks.refresh_requested.clone());
        spawn(TaskPriority::Background, refresh).detach();
        Ok(jwks)
    }

    pub(crate) fn keys(&self) -> Arc<KeySet> {
        self.keys.current()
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
            let text = fs::read_user_file(path).await.and_then(|bytes| user_file::decode(&bytes));
            text.map_err(|source| OAuthError::File { path: path.to_owned(), source })?.into_bytes()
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

/// Logs the keys that are newly skipped, and those that are no longer in use.
fn log_changes(config: &JwtValidatorConfig, old: &KeySet, new: &KeySet) {
    let url = http::redact(&config.jwks_url);
    if new.skipped() != old.skipped() {
        for key in new.skipped() {
            warn!(url, key = %key.id, "skipped a key of the JWKS: {}", key.reason);
        }
    }
    for id in old.ids().difference(&new.ids()) {
        info!(url, key = %PeerText::from(*id), "stopped accepting tokens of a key that the JWKS no longer offers");
    }
}

/// Refreshes the keys periodically and on request, until they are dropped.
async fn run_refresh_loop(config: JwtValidatorConfig, jwks: Weak<Jwks>, refresh_requested: Signal) {
    let mut interval = config.jwks_refresh_interval.max(REFRESH_INTERVAL_MIN);
    if config.jwks_url.starts_with("file:") {
        interval = interval.min(FILE_REFRESH_INTERVAL_MAX);
    }
    let cooldown = COOLDOWN.min(interval);
    let mut delay = interval;
    loop {
        let _ = timeout(delay, refresh_requested.wait()).await;
        let Some(jwks) = jwks.upgrade() else { return };
        delay = match fetch(&config).await {
            Ok(keys) => {
                log_changes(&config, &jwks.keys(), &keys);
                jwks.keys.replace(keys);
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
