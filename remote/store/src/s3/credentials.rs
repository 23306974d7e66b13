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

use crate::classify::causes;

/// The reload interval for credentials without an expiry. It is also the minimum interval between reloads after a
/// rejection, which protects the credential source from a request storm.
const LOOKED_UP_AFTER: Duration = Duration::from_secs(30);

/// How long before their expiry credentials are refreshed, so that they remain valid for the duration of a request.
const RENEWED_BEFORE: Duration = Duration::from_secs(10);

/// A shared flag that is set when the store rejects the current credentials.
#[derive(Clone, Debug, Default)]
pub(super) struct Refused(Arc<AtomicBool>);

impl Refused {
    /// Sets the flag if the error code may indicate invalid credentials. This includes `AccessDenied`, which is
    /// returned when a role's sessions are revoked.
    pub(super) fn note(&self, code: Option<&str>) {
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
pub(super) struct Search {
    region: Region,
    http: SharedHttpClient,
    refused: Refused,
    /// The cached credentials. Concurrent requests wait on this lock during a reload.
    found: Mutex<Found>,
}

#[derive(Debug, Default)]
struct Found {
    keys: Option<Credentials>,
    /// The time of the last reload that was caused by a rejection.
    replaced_at: Option<Instant>,
}

impl Search {
    /// Creates a provider. `http` must support TLS, because some credentials come from AWS STS.
    pub(super) fn new(region: Region, http: SharedHttpClient, refused: Refused) -> Self {
        Self { region, http, refused, found: Mutex::default() }
    }

    async fn keys(&self) -> Result<Credentials, CredentialsError> {
        let mut found = self.found.lock().await;
        let is_long_ago = found.replaced_at.is_none_or(|replaced_at| replaced_at.elapsed() >= LOOKED_UP_AFTER);
        let holds = |keys: &&Credentials| keys.expiry().is_some_and(|end| end > SystemTime::now() + RENEWED_BEFORE);
        // A rejection shortly after a reload may come from a request that was signed with the old credentials.
        if self.refused.0.swap(false, Ordering::Relaxed) && is_long_ago {
            // Keep the cached credentials in case the reload fails, since the rejection may have been spurious.
            found.replaced_at = Some(Instant::now());
        } else if let Some(keys) = found.keys.as_ref().filter(holds) {
            return Ok(keys.clone());
        }
        let keys = self.look_up().await?;
        found.keys = Some(keys.clone());
        Ok(keys)
    }

    async fn look_up(&self) -> Result<Credentials, CredentialsError> {
        let config =
            ProviderConfig::without_region().with_region(Some(self.region.clone())).with_http_client(self.http.clone());
        let chain = DefaultCredentialsChain::builder().region(self.region.clone()).configure(config).build().await;
        let found = chain.provide_credentials().await;
        let mut found = found.map_err(|why| CredentialsError::provider_error(no_keys(&why)))?;
        found.expiry_mut().get_or_insert_with(|| SystemTime::now() + LOOKED_UP_AFTER);
        Ok(found)
    }
}

fn no_keys(why: &CredentialsError) -> String {
    let places =
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, configure a profile, or attach a role to this instance";
    format!("no AWS credentials found for the bucket; {places}: {}", causes(why))
}

impl ProvideCredentials for Search {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.keys())
    }
}
