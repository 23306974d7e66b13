//! The credentials of a process: those with which its listeners authenticate clients, and those with which it
//! authenticates to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::{Signal, Task, TaskPriority, spawn, timeout};
use sakia_metrics::{Limits, Registry};
use sakia_security::Secret;
use sakia_security::config::{
    ClientSecurityConfig, JwtValidatorConfig, ListenerSecurityConfig, SaslServerConfig, SecurityConfig, TlsConfig,
};
use sakia_security::tls::{ClientEndpoint, ServerEndpoint, TlsConfigError, TlsEndpoint};
use tracing::warn;

use crate::authentication::oauth::{Jwks, OAuthError};
use crate::authentication::{SaslConnector, SaslListener};
use crate::connection::ListenerInfo;
use crate::metrics::SecurityMetrics;
use crate::peer::PeerConnector;
use crate::rotating::Rotating;
use crate::tls::{
    ConfigSource, ReloadableEndpoint, StoreCheck, TlsAcceptor, TlsConnector, check_tls_stores, read_tls_inputs_blocking,
};

/// How often the files of keystores and truststores are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The time until a rotated client secret that has yielded no token is tried again.
const ROTATION_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The names of the endpoints that are not Kafka listeners. The names of those are in upper case.
const HTTP: &str = "http";
const INTER_BROKER: &str = "inter-broker-client";
const CONTROLLER: &str = "controller-client";

/// The reason that the security settings of a process cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NodeSecurityError {
    /// The TLS settings of a listener, or of the connections to other nodes, are unusable.
    #[error("invalid TLS configuration for {endpoint}: {source}")]
    Tls { endpoint: String, source: TlsConfigError },
    #[error("failed to load the JWKS of listener {listener}: {source}; check sasl.oauthbearer.jwks.endpoint.url")]
    Jwks { listener: String, source: OAuthError },
    #[error("failed to get an OAuth token for {endpoint}: {source}; check sasl.oauthbearer.token.endpoint.url")]
    Token { endpoint: String, source: OAuthError },
}

impl NodeSecurityError {
    fn tls(endpoint: &str) -> impl FnOnce(TlsConfigError) -> Self {
        let endpoint = endpoint.to_owned();
        move |source| Self::Tls { endpoint, source }
    }
}

/// Carries the static security settings to a running node, after the files behind their secrets have changed.
#[derive(Clone, Default)]
pub struct CredentialUpdates {
    latest: Rotating<SecurityConfig>,
    changed: Signal,
}

impl CredentialUpdates {
    /// Makes the node adopt the credentials in `config`. Its protocols, mechanisms and authorizer do not change.
    pub fn send(&self, config: SecurityConfig) {
        self.latest.replace(config);
        self.changed.raise();
    }
}

/// The loaded security settings of a process, which all its threads share. The default is plaintext everywhere.
#[derive(Clone, Default)]
pub struct NodeSecurity {
    listeners: Arc<BTreeMap<String, ListenerInfo>>,
    inter_broker: PeerConnector,
    controller: PeerConnector,
    http: Option<TlsAcceptor>,
    http_token: Option<Rotating<Secret>>,
    reconfigured: Signal,
}

impl NodeSecurity {
    /// Reads and checks all keystores and truststores, and fetches the signing keys and tokens of OAUTHBEARER. The
    /// latter are refreshed by tasks on the current shard.
    ///
    /// # Errors
    /// A [`NodeSecurityError`] if a store or TLS setting is unusable, or the signing keys or a token cannot be
    /// obtained. The process must not start after an error.
    pub async fn load(config: &SecurityConfig, registry: &Registry) -> Result<Self, NodeSecurityError> {
        let metrics = SecurityMetrics::new(registry);
        let mut listeners = BTreeMap::new();
        let mut key_sets = Vec::new();
        for (name, listener) in &config.listeners {
            listeners
                .insert(name.clone(), load_listener(name, listener, &mut key_sets, &metrics, registry.limits()).await?);
        }
        Ok(Self {
            listeners: Arc::new(listeners),
            inter_broker: load_connector(INTER_BROKER, &config.inter_broker, &metrics).await?,
            controller: load_connector(CONTROLLER, &config.controller, &metrics).await?,
            http: load_endpoint(HTTP, config.http.tls.as_ref(), &metrics).await?.map(TlsAcceptor),
            http_token: config.http.token.clone().map(Rotating::new),
            reconfigured: Signal::new(),
        })
    }

    /// Checks that the stores can be loaded, without contacting an identity provider.
    ///
    /// # Errors
    /// [`NodeSecurityError::Tls`] for the first endpoint whose stores cannot be read or whose TLS settings are
    /// unusable.
    pub async fn check_stores(config: &SecurityConfig) -> Result<(), NodeSecurityError> {
        for (name, tls, check) in tls_endpoints(config) {
            check_tls_stores(tls, check).await.map_err(NodeSecurityError::tls(name))?;
        }
        Ok(())
    }

    /// Like [`Self::check_stores`], but with blocking calls and outside a shard.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::check_stores`].
    pub fn check_blocking(config: &SecurityConfig) -> Result<(), NodeSecurityError> {
        tls_endpoints(config).try_for_each(|(name, tls, check)| {
            read_tls_inputs_blocking(tls).and_then(|inputs| check(tls, &inputs)).map_err(NodeSecurityError::tls(name))
        })
    }

    /// Returns the state of the listener with this name, which is in upper case.
    pub fn listener(&self, name: &str) -> ListenerInfo {
        let plaintext = || ListenerInfo { name: name.to_owned(), ..ListenerInfo::default() };
        self.listeners.get(name).cloned().unwrap_or_else(plaintext)
    }

    pub fn inter_broker(&self) -> &PeerConnector {
        &self.inter_broker
    }

    pub fn controller(&self) -> &PeerConnector {
        &self.controller
    }

    /// Returns the acceptor of the HTTP listener, if it serves HTTPS.
    pub fn http(&self) -> Option<TlsAcceptor> {
        self.http.clone()
    }

    /// Returns `http.auth.token`, if it is set.
    pub fn http_token(&self) -> Option<Rotating<Secret>> {
        self.http_token.clone()
    }

    /// Adopts changed TLS settings in the background. If they cannot be loaded, the previous certificates stay in use.
    /// The security protocol of a listener cannot change.
    pub fn reconfigure(&self, config: &SecurityConfig) {
        self.set_tls_configs(config, ConfigSource::Dynamic);
    }

    fn set_tls_configs(&self, config: &SecurityConfig, source: ConfigSource) {
        let mut is_changed = false;
        let listeners = config.listeners.iter();
        let servers = listeners.filter_map(|(name, new)| self.listeners.get(name)?.tls.as_ref().zip(new.tls.as_ref()));
        for (acceptor, new) in servers.chain(self.http.as_ref().zip(config.http.tls.as_ref())) {
            is_changed |= acceptor.0.set_config(new, source);
        }
        for (connector, new) in [(&self.inter_broker, &config.inter_broker), (&self.controller, &config.controller)] {
            if let Some((connector, new)) = connector.tls.as_ref().zip(new.tls.as_ref()) {
                is_changed |= connector.0.set_config(new, source);
            }
        }
        if is_changed {
            self.reconfigured.raise();
        }
    }

    /// Starts the task that adopts rotated credentials. Connections that are open are not affected.
    pub fn watch_credentials(&self, updates: CredentialUpdates) -> Task<()> {
        let security = self.clone();
        spawn(TaskPriority::Background, async move {
            loop {
                updates.changed.wait().await;
                while let Err(error) = security.rotate(&updates.latest.current()).await {
                    warn!("kept the previous OAuth credentials: {error}");
                    let _ = timeout(ROTATION_RETRY_INTERVAL, updates.changed.wait()).await;
                }
            }
        })
    }

    async fn rotate(&self, config: &SecurityConfig) -> Result<(), NodeSecurityError> {
        self.set_tls_configs(config, ConfigSource::Static);
        if let Some((token, new)) = self.http_token.as_ref().zip(config.http.token.as_ref()) {
            token.replace(new.clone());
        }
        for (name, new) in &config.listeners {
            let listener = self.listeners.get(name).and_then(|listener| listener.sasl.as_ref());
            let users = new.sasl.as_ref().and_then(|sasl| sasl.plain.clone());
            if let Some(listener) = listener.filter(|listener| listener.config().plain.is_some() && users.is_some()) {
                listener
                    .config
                    .replace(SaslServerConfig { plain: users, ..SaslServerConfig::clone(&listener.config()) });
            }
        }
        let connectors = [
            (INTER_BROKER, &self.inter_broker, &config.inter_broker),
            (CONTROLLER, &self.controller, &config.controller),
        ];
        let mut outcome = Ok(());
        for (name, connector, new) in connectors {
            if let Some((sasl, new)) = connector.sasl.as_ref().zip(new.sasl.as_ref())
                && let Err(source) = sasl.rotate(new).await
            {
                outcome = Err(NodeSecurityError::Token { endpoint: name.to_owned(), source });
            }
        }
        outcome
    }

    /// Starts the task that reloads changed stores, unless there are none. A process runs one such task.
    #[must_use]
    pub fn watch_stores(&self) -> Option<Task<()>> {
        let acceptors = self.listeners.values().filter_map(|listener| listener.tls.clone());
        let acceptors: Vec<TlsAcceptor> = acceptors.chain(self.http()).collect();
        let connectors: Vec<TlsConnector> =
            [&self.inter_broker, &self.controller].into_iter().filter_map(|it| it.tls.clone()).collect();
        if acceptors.is_empty() && connectors.is_empty() {
            return None;
        }
        let reconfigured = self.reconfigured.clone();
        Some(spawn(TaskPriority::Background, async move {
            loop {
                let _ = timeout(RELOAD_INTERVAL, reconfigured.wait()).await;
                for acceptor in &acceptors {
                    acceptor.0.reload().await;
                }
                for connector in &connectors {
                    connector.0.reload().await;
                }
            }
        }))
    }
}

/// Returns the name, the settings and the check of each endpoint that uses TLS.
fn tls_endpoints(config: &SecurityConfig) -> impl Iterator<Item = (&str, &TlsConfig, StoreCheck)> {
    let server: StoreCheck = |config, inputs| ServerEndpoint::new(config, inputs).map(drop);
    let client: StoreCheck = |config, inputs| ClientEndpoint::new(config, inputs).map(drop);
    let listeners = config.listeners.iter().map(move |(name, listener)| (name.as_str(), &listener.tls, server));
    let others = [
        (INTER_BROKER, &config.inter_broker.tls, client),
        (CONTROLLER, &config.controller.tls, client),
        (HTTP, &config.http.tls, server),
    ];
    listeners.chain(others).filter_map(|(name, tls, check)| Some((name, tls.as_ref()?, check)))
}

async fn load_listener(
    name: &str,
    config: &ListenerSecurityConfig,
    key_sets: &mut Vec<(JwtValidatorConfig, Arc<Jwks>)>,
    metrics: &SecurityMetrics,
    limits: &Limits,
) -> Result<ListenerInfo, NodeSecurityError> {
    let jwks = match config.sasl.as_ref().and_then(|sasl| sasl.oauthbearer.as_ref()) {
        Some(validator) => Some(load_jwks(name, validator, key_sets).await?),
        None => None,
    };
    let tls = load_endpoint(name, config.tls.as_ref(), metrics).await?.map(TlsAcceptor);
    let sasl = config.sasl.clone().map(|config| {
        let frame_usage = limits.gauge("sasl.server.max.receive.size");
        Arc::new(SaslListener { config: Rotating::new(config), jwks, metrics: metrics.listener(name), frame_usage })
    });
    let is_secured = tls.is_some() || sasl.is_some();
    let metrics = is_secured.then(|| metrics.listener(name));
    let timeout_usage = limits.gauge("connection.authentication.timeout.ms");
    Ok(ListenerInfo { name: name.to_owned(), tls, sasl, metrics, timeout_usage })
}

/// Loads a key set, unless an earlier listener has the same source.
async fn load_jwks(
    listener: &str,
    config: &JwtValidatorConfig,
    loaded: &mut Vec<(JwtValidatorConfig, Arc<Jwks>)>,
) -> Result<Arc<Jwks>, NodeSecurityError> {
    let has_same_source = |other: &JwtValidatorConfig| {
        (&other.jwks_url, &other.jwks_tls, other.jwks_refresh_interval)
            == (&config.jwks_url, &config.jwks_tls, config.jwks_refresh_interval)
    };
    if let Some((_, jwks)) = loaded.iter().find(|(other, _)| has_same_source(other)) {
        return Ok(jwks.clone());
    }
    let jwks =
        Jwks::load(config).await.map_err(|source| NodeSecurityError::Jwks { listener: listener.to_owned(), source })?;
    loaded.push((config.clone(), jwks.clone()));
    Ok(jwks)
}

async fn load_connector(
    name: &str,
    config: &ClientSecurityConfig,
    metrics: &SecurityMetrics,
) -> Result<PeerConnector, NodeSecurityError> {
    let tls = load_endpoint(name, config.tls.as_ref(), metrics).await?.map(TlsConnector);
    let Some(sasl) = &config.sasl else { return Ok(PeerConnector::new(tls, None)) };
    let token_error = |source| NodeSecurityError::Token { endpoint: name.to_owned(), source };
    let sasl = SaslConnector::load(sasl).await.map_err(token_error)?;
    Ok(PeerConnector::new(tls, Some(sasl)))
}

async fn load_endpoint<E: TlsEndpoint>(
    name: &str,
    config: Option<&TlsConfig>,
    metrics: &SecurityMetrics,
) -> Result<Option<Arc<ReloadableEndpoint<E>>>, NodeSecurityError> {
    let Some(config) = config else { return Ok(None) };
    let endpoint = ReloadableEndpoint::load(name, config, &metrics.certificate_expiry).await;
    endpoint.map(Some).map_err(NodeSecurityError::tls(name))
}
