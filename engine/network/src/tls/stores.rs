//! Reads keystores and truststores, and reloads them when their files or settings change.
//!
//! Files are compared by content, which also detects the swapped symbolic links of a Kubernetes secret. An invalid
//! store never replaces a valid one. Connections that are open keep their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use sakia_io::{Instant, blocking, fs, now, user_file, wall_clock_ms};
use sakia_metrics::Gauges;
use sakia_security::config::TlsConfig;
use sakia_security::tls::{TlsConfigError, TlsEndpoint, TlsInputs, TruststoreReport, store_paths};
use tracing::{info, warn};

type StoreFiles = BTreeMap<PathBuf, Vec<u8>>;

/// How often the certificates of the operating system are read, which takes far longer than reading a store.
const SYSTEM_ROOTS_INTERVAL: Duration = Duration::from_secs(30);

/// Reads what `config` needs with blocking calls, for code that does not run on a shard.
///
/// # Errors
/// [`TlsConfigError::Unreadable`] if the file of a store cannot be read. Its contents are not checked.
pub fn read_tls_inputs_blocking(config: &TlsConfig) -> Result<TlsInputs, TlsConfigError> {
    let mut files = StoreFiles::new();
    for path in store_paths(config) {
        let content =
            user_file::read(path).map_err(|source| TlsConfigError::Unreadable { path: path.into(), source })?;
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
        let content = fs::read_user_file(path).await;
        files.insert(path.into(), content.map_err(|source| TlsConfigError::Unreadable { path: path.into(), source })?);
    }
    Ok(files)
}

fn system_roots(config: &TlsConfig) -> Vec<CertificateDer<'static>> {
    if config.truststore.is_some() { Vec::new() } else { rustls_native_certs::load_native_certs().certs }
}

pub(crate) fn log_skipped_entries(endpoint: &str, report: &TruststoreReport) {
    for entry in &report.skipped {
        warn!(endpoint, entry = entry.name, "skipped an entry of the truststore: {}", entry.reason);
    }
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

/// What has changed the settings of an endpoint.
#[derive(Clone, Copy)]
pub(crate) enum ConfigSource {
    /// The files behind the secrets of the static config.
    Static,
    /// The dynamic configs, which are applied to the static config as it was at startup.
    Dynamic,
}

struct EndpointState<E> {
    endpoint: Arc<E>,
    /// The names of the certificates that `endpoint` trusts.
    trusted: BTreeSet<String>,
    startup_config: TlsConfig,
    static_config: TlsConfig,
    dynamic_config: TlsConfig,
    system_roots: SystemRoots,
    /// The inputs of the latest attempt to load, whether or not it succeeded. The files are absent if one was
    /// unreadable.
    attempted: (TlsConfig, Option<StoreFiles>, Vec<CertificateDer<'static>>),
}

impl<E> EndpointState<E> {
    /// Returns the settings for the next reload. The static config supplies only the stores without dynamic configs.
    fn config(&self) -> TlsConfig {
        let mut config = self.dynamic_config.clone();
        if config.keystore == self.startup_config.keystore && config.key_password == self.startup_config.key_password {
            config.keystore.clone_from(&self.static_config.keystore);
            config.key_password.clone_from(&self.static_config.key_password);
        }
        if config.truststore == self.startup_config.truststore {
            config.truststore.clone_from(&self.static_config.truststore);
        }
        config
    }
}

/// The certificates of the operating system, for an endpoint that verifies its peers and has no truststore.
#[derive(Clone, Default)]
struct SystemRoots {
    certificates: Vec<CertificateDer<'static>>,
    read_at: Option<Instant>,
}

impl SystemRoots {
    /// Reads the certificates if that is due. Problems are logged if the result has changed.
    async fn refresh<E: TlsEndpoint>(self, endpoint: &str, config: &TlsConfig) -> Self {
        if !E::verifies_peers(config) || config.truststore.is_some() {
            return Self::default();
        }
        if self.read_at.is_some_and(|at| now() < at + SYSTEM_ROOTS_INTERVAL) {
            return self;
        }
        let loaded = blocking(rustls_native_certs::load_native_certs).await;
        if self.read_at.is_none() || loaded.certs != self.certificates {
            for error in &loaded.errors {
                warn!(endpoint, %error, "skipped a part of the system's CA certificates");
            }
        }
        Self { certificates: loaded.certs, read_at: Some(now()) }
    }
}

impl<E: TlsEndpoint> ReloadableEndpoint<E> {
    pub(crate) async fn load(name: &str, config: &TlsConfig, expiry: &Gauges) -> Result<Arc<Self>, TlsConfigError> {
        let files = read_files(config).await?;
        let system_roots = SystemRoots::default().refresh::<E>(name, config).await;
        let roots = system_roots.certificates.clone();
        let clock = Arc::new(SampledClock::default());
        let (endpoint, trusted) = Self::decode(name, config.clone(), files.clone(), roots.clone(), &clock).await?;
        let state = EndpointState {
            endpoint,
            trusted,
            startup_config: config.clone(),
            static_config: config.clone(),
            dynamic_config: config.clone(),
            system_roots,
            attempted: (config.clone(), Some(files), roots),
        };
        let loaded = Self { name: name.to_owned(), clock, expiry: expiry.clone(), state: Mutex::new(state) };
        loaded.publish_expiry();
        Ok(Arc::new(loaded))
    }

    /// Returns the endpoint and the names of the certificates that it trusts.
    async fn decode(
        name: &str,
        config: TlsConfig,
        files: StoreFiles,
        system_roots: Vec<CertificateDer<'static>>,
        clock: &Arc<SampledClock>,
    ) -> Result<(Arc<E>, BTreeSet<String>), TlsConfigError> {
        clock.sample();
        let inputs = TlsInputs { files, system_roots, clock: clock.clone() };
        let decode = move || -> Result<_, TlsConfigError> {
            let endpoint = E::new(&config, &inputs)?;
            let report = E::verifies_peers(&config).then(|| TruststoreReport::new(&config, &inputs)).transpose()?;
            Ok((endpoint, report.unwrap_or_default()))
        };
        let (endpoint, report) = blocking(decode).await?;
        log_skipped_entries(name, &report);
        Ok((Arc::new(endpoint), report.trusted))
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
    pub(crate) fn set_config(&self, config: &TlsConfig, source: ConfigSource) -> bool {
        let state = &mut *self.state();
        let previous = match source {
            ConfigSource::Static => &mut state.static_config,
            ConfigSource::Dynamic => &mut state.dynamic_config,
        };
        std::mem::replace(previous, config.clone()) != *config
    }

    /// Loads the stores again if their settings or files have changed. Each failure is logged once.
    pub(crate) async fn reload(&self) {
        let config = self.state().config();
        let files = read_files(&config).await;
        let system_roots = self.state().system_roots.clone();
        let system_roots = system_roots.refresh::<E>(&self.name, &config).await;
        let roots = system_roots.certificates.clone();
        self.state().system_roots = system_roots;
        let attempt = (config.clone(), files.as_ref().ok().cloned(), roots.clone());
        if std::mem::replace(&mut self.state().attempted, attempt.clone()) == attempt {
            return;
        }
        let loaded = match files {
            Ok(files) => Self::decode(&self.name, config, files, roots, &self.clock).await,
            Err(error) => Err(error),
        };
        match loaded {
            Ok((endpoint, trusted)) => {
                self.state().endpoint = endpoint;
                let previous = std::mem::replace(&mut self.state().trusted, trusted.clone());
                for certificate in previous.difference(&trusted) {
                    info!(endpoint = self.name, certificate, "stopped trusting a certificate that has been removed");
                }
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
