//! Loads and caches AWS credentials when no static ones are configured.
//!
//! Credentials come from the SDK's default chain: environment, profile files, web identity, container and instance
//! metadata. Credentials without an expiry, such as those of a profile, are reloaded every 30 seconds, so that a
//! running broker picks up a changed file. Others are refreshed shortly before they expire. Credentials that the store
//! rejects are reloaded regardless of their expiry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::future;
use aws_sdk_s3::config::{ProvideCredentials, Region, SharedHttpClient};
use tokio::sync::Mutex;

use crate::classify::error_chain;

/// The reload interval for credentials without an expiry. It is also the minimum interval between reloads after a
/// rejection, which protects the credential source from a request storm.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// How long before their expiry credentials are refreshed, so that they remain valid for the duration of a request.
const REFRESH_MARGIN: Duration = Duration::from_secs(10);

/// A shared flag that is set when the store rejects the current credentials.
#[derive(Clone, Debug, Default)]
pub(super) struct RejectionFlag(Arc<AtomicBool>);

impl RejectionFlag {
    /// Sets the flag if the error code may indicate invalid credentials. This includes `AccessDenied`, which is
    /// returned when a role's sessions are revoked.
    pub(super) fn observe(&self, code: Option<&str>) {
        let may_be_keys = matches!(
            code,
            Some("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" | "InvalidAccessKeyId" | "AccessDenied")
        );
        if may_be_keys {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

/// A caching provider on top of the SDK's default credentials chain.
#[derive(Debug)]
pub(super) struct CachingProvider {
    region: Region,
    http: SharedHttpClient,
    rejected: RejectionFlag,
    /// The cached credentials. Concurrent requests wait on this lock during a reload.
    cache: Mutex<CachedCredentials>,
}

#[derive(Debug, Default)]
struct CachedCredentials {
    credentials: Option<Credentials>,
    /// The time of the last reload that was caused by a rejection.
    replaced_at: Option<Instant>,
}

impl CachingProvider {
    /// Creates a provider. `http` must support TLS, because some credentials come from AWS STS.
    pub(super) fn new(region: Region, http: SharedHttpClient, rejected: RejectionFlag) -> Self {
        Self { region, http, rejected, cache: Mutex::default() }
    }

    async fn credentials(&self) -> Result<Credentials, CredentialsError> {
        let mut found = self.cache.lock().await;
        let may_reload = found.replaced_at.is_none_or(|replaced_at| replaced_at.elapsed() >= RELOAD_INTERVAL);
        let is_valid = |credentials: &&Credentials| {
            credentials.expiry().is_some_and(|end| end > SystemTime::now() + REFRESH_MARGIN)
        };
        // A rejection shortly after a reload may come from a request that was signed with the old credentials.
        if self.rejected.0.swap(false, Ordering::Relaxed) && may_reload {
            // Keep the cached credentials in case the reload fails, since the rejection may have been spurious.
            found.replaced_at = Some(Instant::now());
        } else if let Some(credentials) = found.credentials.as_ref().filter(is_valid) {
            return Ok(credentials.clone());
        }
        let credentials = self.load().await?;
        found.credentials = Some(credentials.clone());
        Ok(credentials)
    }

    async fn load(&self) -> Result<Credentials, CredentialsError> {
        let config =
            ProviderConfig::without_region().with_region(Some(self.region.clone())).with_http_client(self.http.clone());
        let chain = DefaultCredentialsChain::builder().region(self.region.clone()).configure(config).build().await;
        let found = chain.provide_credentials().await;
        let mut found = found.map_err(|error| CredentialsError::provider_error(no_credentials_message(&error)))?;
        found.expiry_mut().get_or_insert_with(|| SystemTime::now() + RELOAD_INTERVAL);
        Ok(found)
    }
}

fn no_credentials_message(error: &CredentialsError) -> String {
    let advice =
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, configure a profile, or attach a role to this instance";
    format!("no AWS credentials found for the bucket; {advice}: {}", error_chain(error))
}

impl ProvideCredentials for CachingProvider {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.credentials())
    }
}
