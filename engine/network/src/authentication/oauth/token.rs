//! Obtains the token with which a tool or a node authenticates.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sakia_io::{Backoff, TaskPriority, blocking, fs, sleep, spawn, user_file, with_jitter};
use sakia_security::Secret;
use sakia_security::config::TokenSource;
use sakia_security::sasl::jwt::unverified_expiry_ms;
use serde_json::Value;
use tracing::warn;

use super::OAuthError;
use crate::http;

/// The part of a token's lifetime after which it is replaced. This is Kafka's default.
const REFRESH_AT_LIFETIME_PERCENT: u32 = 80;

/// The lifetime that is assumed if neither the token nor the response states one.
const DEFAULT_LIFETIME: Duration = Duration::from_mins(5);

/// The bounds of the time for which a token is used before it is replaced.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_hours(24);

/// The maximum backoff between failed requests of a node.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(30);

struct FetchedToken {
    token: Secret,
    /// How long the token is used before it is replaced.
    refresh_after: Duration,
}

/// Reads or requests a token. This function blocks.
fn fetch(source: &TokenSource) -> Result<FetchedToken, OAuthError> {
    let (url, body) = match source {
        TokenSource::Fixed(token) => return Ok(FetchedToken { token: token.clone(), refresh_after: Duration::ZERO }),
        TokenSource::File(path) => {
            return Ok(FetchedToken { token: parse_file(path, user_file::read(path))?, refresh_after: Duration::ZERO });
        }
        TokenSource::MskIam { .. } => return Err(OAuthError::MskIam),
        TokenSource::ClientCredentials { url, client_id, secret, scope, tls } => {
            let mut form = vec![("grant_type", "client_credentials")];
            form.extend(scope.as_deref().map(|scope| ("scope", scope)));
            (url, http::post_form(url, tls, client_id.as_str(), secret, form)?)
        }
    };
    let response: Value = serde_json::from_slice(&body).unwrap_or_default();
    let token = ["access_token", "id_token"].into_iter().find_map(|name| response.get(name)?.as_str());
    let token = Secret::new(token.ok_or_else(|| OAuthError::MissingToken(http::redact(url)))?.trim());
    // Brokers go by the token's own expiry, so it takes precedence.
    let until_expiry = unverified_expiry_ms(&token).map(|expiry_ms| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Duration::from_millis(expiry_ms.unsigned_abs()).saturating_sub(now)
    });
    let lifetime = until_expiry.or_else(|| response.get("expires_in")?.as_u64().map(Duration::from_secs));
    let refresh_after = lifetime.unwrap_or(DEFAULT_LIFETIME) / 100 * REFRESH_AT_LIFETIME_PERCENT;
    Ok(FetchedToken { token, refresh_after: refresh_after.clamp(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX) })
}

fn parse_file(path: &Path, contents: std::io::Result<Vec<u8>>) -> Result<Secret, OAuthError> {
    let text = contents.and_then(|bytes| user_file::decode(&bytes));
    text.map(|text| Secret::new(text.trim())).map_err(|source| OAuthError::File { path: path.to_owned(), source })
}

/// The token of a tool. A file is read for each authentication, and a requested token is reused until it nears expiry.
#[derive(Debug)]
pub struct TokenProvider {
    source: TokenSource,
    /// The latest token, and when it is replaced.
    cached: Mutex<Option<(Secret, std::time::Instant)>>,
}

impl TokenProvider {
    /// Creates a provider without accessing `source`.
    pub fn new(source: TokenSource) -> Self {
        Self { source, cached: Mutex::new(None) }
    }

    /// Returns a token. This method blocks, and concurrent calls share one request.
    ///
    /// # Errors
    /// Fails if the file cannot be read or the token endpoint does not issue a token.
    pub fn token(&self) -> Result<Secret, OAuthError> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((token, _)) = cached.as_ref().filter(|(_, refresh_at)| std::time::Instant::now() < *refresh_at) {
            return Ok(token.clone());
        }
        let FetchedToken { token, refresh_after } = fetch(&self.source)?;
        *cached = Some((token.clone(), std::time::Instant::now() + refresh_after));
        Ok(token)
    }
}

/// The token of a node, which all its shards share.
pub(crate) enum NodeToken {
    /// The file is read for each authentication.
    File(PathBuf),
    /// A background task replaces the token, so that no connection waits for the identity provider.
    Requested(Arc<Mutex<Secret>>),
}

impl NodeToken {
    /// Obtains the first token. If it needs refreshing, a task is spawned on the current shard.
    pub(crate) async fn load(source: &TokenSource) -> Result<Self, OAuthError> {
        match source {
            TokenSource::Fixed(token) => return Ok(Self::Requested(Arc::new(Mutex::new(token.clone())))),
            TokenSource::File(path) => {
                let file = Self::File(path.clone());
                return file.current().await.map(|_| file);
            }
            TokenSource::MskIam { .. } => return Err(OAuthError::MskIam),
            TokenSource::ClientCredentials { url, tls, .. } => http::log_skipped_truststore_entries(url, tls).await,
        }
        let FetchedToken { token, refresh_after } = fetch_on_blocking_pool(source.clone()).await?;
        let token = Arc::new(Mutex::new(token));
        let refresh = run_refresh_loop(source.clone(), Arc::downgrade(&token), refresh_after);
        spawn(TaskPriority::Background, refresh).detach();
        Ok(Self::Requested(token))
    }

    pub(crate) async fn current(&self) -> Result<Secret, OAuthError> {
        match self {
            Self::File(path) => parse_file(path, fs::read_user_file(path).await),
            Self::Requested(token) => Ok(token.lock().unwrap_or_else(PoisonError::into_inner).clone()),
        }
    }
}

async fn fetch_on_blocking_pool(source: TokenSource) -> Result<FetchedToken, OAuthError> {
    blocking(move || fetch(&source)).await
}

/// Replaces `token` before it expires, until it is dropped.
async fn run_refresh_loop(source: TokenSource, token: Weak<Mutex<Secret>>, mut delay: Duration) {
    let mut backoff = Backoff::new(REFRESH_INTERVAL_MIN, RETRY_BACKOFF_MAX);
    loop {
        sleep(delay).await;
        let Some(token) = token.upgrade() else { return };
        match fetch_on_blocking_pool(source.clone()).await {
            Ok(fetched) => {
                *token.lock().unwrap_or_else(PoisonError::into_inner) = fetched.token;
                delay = fetched.refresh_after;
                backoff.reset();
            }
            Err(error) => {
                delay = with_jitter(backoff.next_delay());
                warn!(%error, retry_in = ?delay, "failed to refresh the node's OAuth token; keeping the previous one");
            }
        }
    }
}
