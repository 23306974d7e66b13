//! Object stores for Google Cloud Storage and Azure Blob Storage.
//!
//! Requests run on store threads and are signed by the `object_store` crate. That crate also loads
//! credentials from the usual sources: environment variables, a credentials file, workload identity or instance
//! identity. The module `credentials` refreshes them in the background.
//!
//! The crate's own retries are disabled and its HTTP client is replaced, so that every request sent is counted and
//! classified here.

mod client;
mod credentials;
mod gcs_settings;
pub mod http;
pub mod page_tokens;

use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::HttpConnector;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ClientOptions, RetryConfig};
use sakia_remote::limits::ATTEMPT_TIMEOUT;
use sakia_remote::url::{AzUrl, GsUrl};

use self::client::{CloudClient, Pagination};
use self::gcs_settings::GcsSettingsReader;
use super::credentials::Rejections;
use super::threads::ThreadedStore;
use http::Connector;
use page_tokens::PageTokenCache;

/// Connection settings for a GCS bucket or an Azure container, in addition to its URL.
#[derive(Clone)]
pub struct CloudConfig {
    /// The environment variables. Those starting with `GOOGLE_` or `AZURE_` configure the credentials.
    pub variables: Vec<(String, String)>,
    /// The number of store threads (`remote.wal.store.threads`), at least 1.
    pub threads: usize,
    /// The prefix of the names of the store threads.
    pub thread_name: String,
    /// The timeout for one attempt, including its body.
    pub attempt_timeout: Duration,
}

impl CloudConfig {
    /// Returns the defaults: one thread and a 4 s attempt timeout.
    pub fn new(variables: Vec<(String, String)>) -> Self {
        Self { variables, threads: 1, thread_name: "store".to_owned(), attempt_timeout: ATTEMPT_TIMEOUT }
    }

    /// Returns the environment variables that start with `cloud` and that `object_store` recognizes as config keys.
    fn options_for<'a, K: FromStr>(&'a self, cloud: &'a str) -> impl Iterator<Item = (K, &'a str)> {
        let matching = self.variables.iter().filter(move |(name, _)| name.starts_with(cloud));
        matching.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str())))
    }
}

/// Starts the store threads for a Google Cloud Storage bucket. No request is sent yet.
///
/// # Errors
/// If the endpoint or the credential configuration is invalid, or a thread cannot be started.
pub fn open_gs(url: &GsUrl, config: &CloudConfig) -> io::Result<ThreadedStore> {
    let rejections = Arc::<Rejections>::default();
    let variables = config.options_for("GOOGLE_");
    let mut builder = variables.fold(GoogleCloudStorageBuilder::new(), |b, (key, value)| b.with_config(key, value));
    if url.service().starts_with("http://") {
        // Emulators need no token, and a real token must never be sent over plain HTTP.
        builder = builder.with_bearer_token("");
    }
    let builder = builder
        .with_bucket_name(&url.bucket)
        .with_base_url(url.service())
        .with_retry(no_retries())
        .with_http_connector(Connector::new(config, Arc::clone(&rejections)));
    let connector = Connector::new(config, Arc::clone(&rejections));
    let template = builder.clone();
    let build = move || Ok(Arc::clone(template.clone().build()?.credentials()));
    let credentials = credentials::cached(&url.bucket, google_key_files(&builder, config), rejections, build)?;
    let builder = builder.with_credentials(Arc::clone(&credentials));
    ThreadedStore::start(&config.thread_name, config.threads, |metrics| {
        let http = connector.connect(&ClientOptions::new())?;
        let settings = GcsSettingsReader { url: url.clone(), http, credentials: Arc::clone(&credentials) };
        Ok(CloudClient::new(builder.clone().build()?, Pagination::StartAfterKey, metrics).with_gcs_settings(settings))
    })
}

/// Returns the files in which `object_store` looks for a key.
fn google_key_files(builder: &GoogleCloudStorageBuilder, config: &CloudConfig) -> Vec<PathBuf> {
    let keys = [GoogleConfigKey::ServiceAccount, GoogleConfigKey::ApplicationCredentials];
    let named = keys.iter().filter_map(|key| builder.get_config_value(key));
    let home = config.variables.iter().find(|(name, _)| name == "HOME");
    let default = home.map(|(_, home)| format!("{home}/.config/gcloud/application_default_credentials.json"));
    named.chain(default).map(PathBuf::from).collect()
}

/// Starts the store threads for an Azure Blob Storage container. No request is sent yet.
///
/// # Errors
/// If the endpoint or the credential configuration is invalid, or a thread cannot be started.
pub fn open_az(url: &AzUrl, config: &CloudConfig) -> io::Result<ThreadedStore> {
    let tokens = Arc::new(Mutex::new(PageTokenCache::default()));
    let rejections = Arc::<Rejections>::default();
    let variables = config.options_for("AZURE_");
    let mut builder = variables.fold(MicrosoftAzureBuilder::new(), |b, (key, value)| b.with_config(key, value));
    if let Some((_, endpoint)) = config.variables.iter().find(|(name, _)| name == "IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    let builder = builder
        // Only the URL selects the endpoint. Ignore an emulator setting in the environment.
        .with_use_emulator(false)
        .with_account(&url.account)
        .with_container_name(&url.container)
        .with_endpoint(url.service())
        .with_retry(no_retries())
        .with_http_connector(Connector::new(config, Arc::clone(&rejections)));
    let template = builder.clone();
    let build = move || Ok(Arc::clone(template.clone().build()?.credentials()));
    // Azure's only file is that of a federated token, which the provider reads for each renewal.
    let builder = builder.with_credentials(credentials::cached(&url.container, Vec::new(), rejections, build)?);
    ThreadedStore::start(&config.thread_name, config.threads, |metrics| {
        Ok(CloudClient::new(builder.clone().build()?, Pagination::ContinuationToken(Arc::clone(&tokens)), metrics))
    })
}

fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}
