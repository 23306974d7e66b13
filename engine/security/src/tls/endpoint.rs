//! Builds the rustls configs of servers and clients.
//!
//! Session resumption is off. Kafka connections are long-lived, and every connection is then verified against the
//! current truststore and time.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};

use super::error::TlsConfigError;
use super::handshake::Handshake;
use super::principal_mapper::{NoMatchingRule, PrincipalMapper};
use super::stores::{Identity, TlsInputs, identity, trusted_certificates};
use super::verifier::CertificateVerifier;
use crate::Principal;
use crate::config::{ClientAuth, TlsConfig};

/// Names that older configurations list next to the supported protocols. They are ignored.
const OBSOLETE_PROTOCOLS: &[&str] = &["TLSv1.1", "TLSv1", "SSLv3", "SSLv2Hello"];

/// One side of TLS connections, with its stores decoded.
pub trait TlsEndpoint: Sized + Send + Sync + 'static {
    /// Decodes and checks the stores. This may take tens of milliseconds.
    ///
    /// # Errors
    /// A [`TlsConfigError`] if a required store is missing or unusable, or a setting such as the protocols or the
    /// cipher suites is invalid.
    fn new(config: &TlsConfig, inputs: &TlsInputs) -> Result<Self, TlsConfigError>;

    /// Returns whether this side verifies the certificates of its peers.
    fn verifies_peers(config: &TlsConfig) -> bool;

    /// Returns when this side's certificate expires, in seconds since the Unix epoch.
    fn expires_at(&self) -> Option<i64>;
}

/// The server side of TLS connections.
pub struct ServerEndpoint {
    config: Arc<ServerConfig>,
    mapper: PrincipalMapper,
    expires_at: i64,
}

impl TlsEndpoint for ServerEndpoint {
    fn new(config: &TlsConfig, inputs: &TlsInputs) -> Result<Self, TlsConfigError> {
        let identity = identity(config, inputs)?.ok_or(TlsConfigError::NoKeystore)?;
        let mapper = PrincipalMapper::parse(&config.principal_mapping_rules)?;
        let expires_at = identity.expires_at;
        Ok(Self { config: Arc::new(build_server_config(config, inputs, identity)?), mapper, expires_at })
    }

    fn verifies_peers(config: &TlsConfig) -> bool {
        config.client_auth != ClientAuth::None
    }

    fn expires_at(&self) -> Option<i64> {
        Some(self.expires_at)
    }
}

impl ServerEndpoint {
    /// Starts the handshake with a client.
    ///
    /// # Errors
    /// Returns the error of rustls if it cannot create a connection from this endpoint's config.
    pub fn accept(&self) -> Result<Handshake, rustls::Error> {
        Handshake::server(self.config.clone())
    }

    /// Returns the principal of a client, which is anonymous if the client has sent no certificate.
    ///
    /// # Errors
    /// [`NoMatchingRule`] if the certificate's subject cannot be parsed or matches none of
    /// `ssl.principal.mapping.rules`.
    pub fn principal(&self, certificate: Option<&CertificateDer<'_>>) -> Result<Principal, NoMatchingRule> {
        certificate.map_or_else(|| Ok(Principal::anonymous()), |certificate| self.mapper.principal(certificate))
    }
}

/// Builds the config of a server that uses the connection types of rustls.
///
/// # Errors
/// A [`TlsConfigError`] if the keystore is missing, a store is unusable, or the protocols or cipher suites are not
/// supported.
pub fn server_config(config: &TlsConfig, inputs: &TlsInputs) -> Result<ServerConfig, TlsConfigError> {
    build_server_config(config, inputs, identity(config, inputs)?.ok_or(TlsConfigError::NoKeystore)?)
}

fn build_server_config(
    config: &TlsConfig,
    inputs: &TlsInputs,
    identity: Identity,
) -> Result<ServerConfig, TlsConfigError> {
    let (provider, versions) = select_algorithms(config)?;
    let builder =
        ServerConfig::builder_with_details(provider.clone(), inputs.clock.clone()).with_protocol_versions(&versions)?;
    let builder = if ServerEndpoint::verifies_peers(config) {
        let verifier = CertificateVerifier::new(config, trusted_certificates(config, inputs)?, &provider);
        builder.with_client_cert_verifier(Arc::new(verifier))
    } else {
        builder.with_no_client_auth()
    };
    let mut built = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.key)));
    built.ignore_client_order = true;
    built.session_storage = Arc::new(NoServerSessionStorage {});
    built.send_tls13_tickets = 0;
    Ok(built)
}

/// The client side of TLS connections.
pub struct ClientEndpoint {
    config: Arc<ClientConfig>,
    expires_at: Option<i64>,
}

impl TlsEndpoint for ClientEndpoint {
    fn new(config: &TlsConfig, inputs: &TlsInputs) -> Result<Self, TlsConfigError> {
        let identity = identity(config, inputs)?;
        let expires_at = identity.as_ref().map(|identity| identity.expires_at);
        let config = build_client_config(config, inputs, identity)?;
        Ok(Self { config: Arc::new(config), expires_at })
    }

    fn verifies_peers(_config: &TlsConfig) -> bool {
        true
    }

    fn expires_at(&self) -> Option<i64> {
        self.expires_at
    }
}

impl ClientEndpoint {
    /// Starts the handshake with the server at `host`, which must be a DNS name or an IP address.
    ///
    /// # Errors
    /// Fails if `host` is neither a DNS name nor an IP address, or rustls cannot create the connection.
    pub fn connect(&self, host: &str) -> Result<Handshake, rustls::Error> {
        Handshake::client(self.config.clone(), server_name(host)?)
    }
}

/// Returns the name for which the certificate of the server at `host` must be valid.
///
/// # Errors
/// Returns an error if `host` is neither a DNS name nor an IP address.
pub fn server_name(host: &str) -> Result<ServerName<'static>, rustls::Error> {
    ServerName::try_from(host.trim_start_matches('[').trim_end_matches(']').to_owned())
        .map_err(|_| rustls::Error::General(format!("{host} is not a valid host name for TLS")))
}

/// Builds the config of a client that uses the connection types of rustls.
///
/// # Errors
/// A [`TlsConfigError`] if a store is unusable, no certificate is trusted, or the protocols or cipher suites are not
/// supported.
pub fn client_config(config: &TlsConfig, inputs: &TlsInputs) -> Result<ClientConfig, TlsConfigError> {
    build_client_config(config, inputs, identity(config, inputs)?)
}

fn build_client_config(
    config: &TlsConfig,
    inputs: &TlsInputs,
    identity: Option<Identity>,
) -> Result<ClientConfig, TlsConfigError> {
    let (provider, versions) = select_algorithms(config)?;
    let verifier = CertificateVerifier::new(config, trusted_certificates(config, inputs)?, &provider);
    let builder = ClientConfig::builder_with_details(provider, inputs.clock.clone())
        .with_protocol_versions(&versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut built = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.key))),
        None => builder.with_no_client_auth(),
    };
    built.resumption = Resumption::disabled();
    Ok(built)
}

/// Returns a provider with the enabled cipher suites in order of preference, and the protocols that have a suite.
fn select_algorithms(
    config: &TlsConfig,
) -> Result<(Arc<CryptoProvider>, Vec<&'static SupportedProtocolVersion>), TlsConfigError> {
    let mut versions = if config.protocols.is_empty() { vec![&TLS13, &TLS12] } else { Vec::new() };
    for name in &config.protocols {
        match name.as_str() {
            "TLSv1.3" => versions.push(&TLS13),
            "TLSv1.2" => versions.push(&TLS12),
            obsolete if OBSOLETE_PROTOCOLS.contains(&obsolete) => {}
            _ => return Err(TlsConfigError::UnknownProtocol(name.clone())),
        }
    }
    if versions.is_empty() {
        return Err(TlsConfigError::NoProtocol);
    }
    let mut provider = sakia_crypto::provider();
    let mut supported = std::mem::take(&mut provider.cipher_suites);
    supported.retain(|suite| versions.contains(&suite.version()));
    // AES-128-GCM needs the least CPU time.
    supported.sort_by_key(|suite| !iana_name(suite).contains("AES_128_GCM"));
    let find = |name: &String| supported.iter().copied().find(|suite| iana_name(suite) == *name);
    provider.cipher_suites = if config.cipher_suites.is_empty() {
        supported.clone()
    } else {
        config.cipher_suites.iter().filter_map(find).collect()
    };
    versions.retain(|version| provider.cipher_suites.iter().any(|suite| suite.version() == *version));
    if versions.is_empty() {
        return Err(TlsConfigError::NoCipherSuite(supported.iter().map(iana_name).collect::<Vec<_>>().join(", ")));
    }
    Ok((Arc::new(provider), versions))
}

fn iana_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}
