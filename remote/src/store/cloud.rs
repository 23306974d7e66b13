//! Google Cloud Storage and Azure Blob Storage, behind store threads: settings and credentials.
//!
//! Path: [`open_gs`], [`open_az`] → store threads → `client` → the crate `object_store`, which signs → `wire` (each HTTP request:
//! counted, and its answer sorted). `marks` (Pure) lets a listing go on where the store gives marks instead of taking names.
//! Invariant: the crate's own retries are off, so that what is counted is what was sent. The crate also finds credentials and
//! renews them as either cloud's own tools do: variables, a file, the identity of the workload or of the instance.

mod client;
mod marks;
mod wire;

use std::io;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use object_store::RetryConfig;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;

use self::client::{CloudClient, Listings};
use self::marks::Marks;
use self::wire::Connector;
use super::threads::ThreadedStore;
use crate::limits::{ATTEMPT_TIMEOUT, CONNECTION_IDLE_MAX};
use crate::url::{AzUrl, GsUrl};

/// How to reach a bucket, beside its URL.
#[derive(Clone)]
pub struct CloudSettings {
    /// The environment: `GOOGLE_…` and `AZURE_…` say as whom.
    pub variables: Vec<(String, String)>,
    /// `remote.wal.store.threads`, at least 1.
    pub threads: usize,
    /// For a new connection.
    pub connect_timeout: Duration,
    /// For one attempt with its whole body.
    pub attempt_timeout: Duration,
    /// After which an unused connection is closed.
    pub idle_timeout: Duration,
}

impl CloudSettings {
    /// One thread, 1 s to connect, 4 s per attempt, connections idle for at most 15 s.
    #[must_use]
    pub fn new(variables: Vec<(String, String)>) -> Self {
        Self {
            variables,
            threads: 1,
            connect_timeout: Duration::from_secs(1),
            attempt_timeout: ATTEMPT_TIMEOUT,
            idle_timeout: CONNECTION_IDLE_MAX,
        }
    }

    /// What the variables of one cloud say that the crate knows.
    fn of<'a, K: FromStr>(&'a self, cloud: &'a str) -> impl Iterator<Item = (K, &'a str)> {
        let of_cloud = self.variables.iter().filter(move |(name, _)| name.starts_with(cloud));
        of_cloud.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str())))
    }
}

/// Starts the store threads of a bucket of Google Cloud Storage. Nothing is sent yet.
///
/// # Errors
/// The URL's endpoint, or what the variables say of credentials, cannot be used.
pub fn open_gs(url: &GsUrl, settings: &CloudSettings) -> io::Result<ThreadedStore> {
    ThreadedStore::start(settings.threads, |counters| {
        let variables = settings.of("GOOGLE_");
        let mut builder = variables.fold(GoogleCloudStorageBuilder::new(), |b, (key, value)| b.with_config(key, value));
        if url.service().starts_with("http://") {
            // Emulators ask for no token, and nobody else may read one.
            builder = builder.with_bearer_token("");
        }
        let store = builder
            .with_bucket_name(&url.bucket)
            .with_base_url(url.service())
            .with_retry(once())
            .with_http_connector(Connector::new(url.service(), settings)?)
            .build()?;
        Ok(CloudClient::new(store, Listings::GoOnAfterNames, counters))
    })
}

/// Starts the store threads of a container of Azure Blob Storage. Nothing is sent yet.
///
/// # Errors
/// The URL's endpoint, or what the variables say of credentials, cannot be used.
pub fn open_az(url: &AzUrl, settings: &CloudSettings) -> io::Result<ThreadedStore> {
    let marks = Arc::new(Mutex::new(Marks::default()));
    ThreadedStore::start(settings.threads, |counters| {
        let variables = settings.of("AZURE_");
        let mut builder = variables.fold(MicrosoftAzureBuilder::new(), |b, (key, value)| b.with_config(key, value));
        if let Some((_, endpoint)) = settings.variables.iter().find(|(name, _)| name == "IDENTITY_ENDPOINT") {
            builder = builder.with_msi_endpoint(endpoint);
        }
        let store = builder
            // The URL alone says where.
            .with_use_emulator(false)
            .with_account(&url.account)
            .with_container_name(&url.container)
            .with_endpoint(url.service())
            .with_retry(once())
            .with_http_connector(Connector::new(&url.service(), settings)?)
            .build()?;
        Ok(CloudClient::new(store, Listings::GoOnAtMarks(Arc::clone(&marks)), counters))
    })
}

fn once() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
