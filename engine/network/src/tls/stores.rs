//! Reads keystores and truststores, and reloads them when their files or settings change.
//!
//! Files are compared by content, which also detects the swapped symbolic links of a Kubernetes secret. An invalid
//! store never replaces a valid one. Connections that are open keep their keys.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use sakia_io::{blocking, fs, wall_clock_ms};
use sakia_metrics::Gauges;
use sakia_security::config::TlsConfig;
use sakia_security::tls::{TlsConfigError, TlsEndpoint, TlsInputs, store_paths};
use tracing::{info, warn};

type StoreFiles = BTreeMap<PathBuf, Vec<u8>>;

/// Reads what `config` needs with blocking calls, for code that does not run on a shard.
pub fn read_tls_inputs_blocking(config: &TlsConfig) -> Result<TlsInputs, TlsConfigError> {
    let mut files = StoreFiles::new();
    for path in store_paths(config) {
        let content = std::fs::read(path).map_err(|source| TlsConfigError::Unreadable { path: path.into(), source })?;
        files.insert(path.into(), content);
    }
    Ok(TlsInputs { files, system_roots: system_roots(config), clock: Arc::new(DefaultTimeProvider) })
}

/// Decodes the stores of an endpoint, and returns the first problem.
pub(crate) type StoreCheck = fn(&TlsConfig, &TlsInputs) -> Result<(), TlsConfigError>;

/// Reads the stores that `config` names, and runs `check` on the blocking pool.
pub(crate) async fn check_tls_stores(config: &TlsConfig, check: StoreCheck) -> Result<(), TlsConfigError> {
    let config = config.clone();
    let files = read_files(&config).await?;
    let clock = Arc::new(SampledClock::default());
    clock.sample();
    blocking(move || check(&config, &TlsInputs { files, system_roots: system_roots(&config), clock })).await
}

async fn read_files(config: &TlsConfig) -> Result<StoreFiles, TlsConfigError> {
    let mut files = StoreFiles::new();
    for path in store_paths(config) {
        let content = fs::read_file(path).await;
        files.insert(path.into(), content.map_err(|source| TlsConfigError::Unreadable { path: path.into(), source })?);
    }
    Ok(files)
}

fn system_roots(config: &TlsConfig) -> Vec<CertificateDer<'static>> {
    if config.truststore.is_some() { Vec::new() } else { rustls_native_certs::load_native_certs().certs }
}

/// A shard's latest reading of the wall clock, in seconds, for code on the blocking pool.
#[derive(Debug, Default)]
struct SampledClock(AtomicU64);

impl SampledClock {
    fn sample(&self) {
        self.0.store(u64::try_from(wall_clock_ms() / 1000).unwrap_or(0), Ordering::Relaxed);
    }
}

impl TimeProvider for SampledClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0.load(Ordering::Relaxed))))
    }
}

/// The current certificates of a listener or of the connections to peers.
pub(crate) struct ReloadableEndpoint<E> {
    /// Names the user of the certificates in log messages and metrics.
    name: String,
    clock: Arc<SampledClock>,
    expiry: Gauges,
    state: Mutex<EndpointState<E>>,
}

struct EndpointState<E> {
    endpoint: Arc<E>,
    /// The settings for the next reload.
    config: TlsConfig,
    /// The inputs of the latest attempt to load, whether or not it succeeded. The files are absent if one was
    /// unreadable.
    attempted: (TlsConfig, Option<StoreFiles>),
}

impl<E: TlsEndpoint> ReloadableEndpoint<E> {
    pub(crate) async fn load(name: &str, config: &TlsConfig, expiry: &Gauges) -> Result<Arc<Self>, TlsConfigError> {
        let files = read_files(config).await?;
        let clock = Arc::new(SampledClock::default());
        let endpoint = Self::decode(config.clone(), files.clone(), clock.clone()).await?;
        let state = EndpointState { endpoint, config: config.clone(), attempted: (config.clone(), Some(files)) };
        let loaded = Self { name: name.to_owned(), clock, expiry: expiry.clone(), state: Mutex::new(state) };
        loaded.publish_expiry();
        Ok(Arc::new(loaded))
    }

    async fn decode(config: TlsConfig, files: StoreFiles, clock: Arc<SampledClock>) -> Result<Arc<E>, TlsConfigError> {
        clock.sample();
        blocking(move || {
            let system_roots = if E::verifies_peers(&config) { system_roots(&config) } else { Vec::new() };
            E::new(&config, &TlsInputs { files, system_roots, clock }).map(Arc::new)
        })
        .await
    }

    fn state(&self) -> MutexGuard<'_, EndpointState<E>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the endpoint for a handshake that starts now.
    pub(super) fn current(&self) -> Arc<E> {
        self.clock.sample();
        self.state().endpoint.clone()
    }

    /// Replaces the settings for the next reload. Returns whether they have changed.
    pub(crate) fn set_config(&self, config: &TlsConfig) -> bool {
        std::mem::replace(&mut self.state().config, config.clone()) != *config
    }

    /// Loads the stores again if their settings or files have changed. Each failure is logged once.
    pub(crate) async fn reload(&self) {
        let config = self.state().config.clone();
        let files = read_files(&config).await;
        let attempt = (config.clone(), files.as_ref().ok().cloned());
        if std::mem::replace(&mut self.state().attempted, attempt.clone()) == attempt {
            return;
        }
        let loaded = match files {
            Ok(files) => Self::decode(config, files, self.clock.clone()).await,
            Err(error) => Err(error),
        };
        match loaded {
            Ok(endpoint) => {
                self.state().endpoint = endpoint;
                self.publish_expiry();
                info!(endpoint = self.name, "reloaded the TLS certificates");
            }
            Err(error) => warn!(endpoint = self.name, "kept the previous TLS certificates: {error}"),
        }
    }

    fn publish_expiry(&self) {
        match self.state().endpoint.expires_at() {
            Some(seconds) => self.expiry.with(&[self.name.as_str()]).set(seconds),
            None => self.expiry.remove(&[self.name.as_str()]),
        }
    }
}
