//! The settings of the console, from Kafka's client properties and the keys that begin with `console.`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use sakia_config::{BROKER_KEYS, find_key};
use sakia_schemas::{RegistryConfigError, SchemaRegistryConfig};
use sakia_security::config::{ClientAuth, ClientSecurityConfig, HttpSecurityConfig, SecurityConfigErrors};

use crate::brokers::Address;

/// The prefix of the console's own keys.
pub(crate) const PREFIX: &str = "console";

/// The key of the address on which the console listens.
pub const LISTEN_KEY: &str = "console.listen";
const ALLOWED_HOSTS: &str = "console.allowed.hosts";
const PLAIN_HTTP: &str = "console.plain.http.enable";
const RECORDS: &str = "console.records";
const TOKEN: &str = "console.auth.token";

const DEFAULT_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080));

#[derive(Debug, thiserror::Error)]
pub enum ConsoleConfigError {
    #[error("{key} {reason}")]
    Invalid { key: String, reason: &'static str },
    #[error(transparent)]
    Security(#[from] SecurityConfigErrors),
    #[error(transparent)]
    Registry(#[from] RegistryConfigError),
    #[error(
        "everybody who can reach {0} would have the permissions of the console's certificate; set {TOKEN} or \
         console.ssl.client.auth=required, or connect to a SASL listener, so that users log in"
    )]
    Unprotected(SocketAddr),
    #[error(
        "visitors of {0} would send their passwords over the network unencrypted; enable HTTPS with \
         console.ssl.keystore.location, listen on 127.0.0.1, or set {PLAIN_HTTP}=true if only a proxy or tunnel that \
         encrypts can reach the console"
    )]
    Unencrypted(SocketAddr),
}

fn invalid(key: &str, reason: &'static str) -> ConsoleConfigError {
    ConsoleConfigError::Invalid { key: key.to_owned(), reason }
}

/// Returns whether a key is meant for the console but has no effect, so that a typo cannot weaken its protection.
fn is_unknown(key: &str) -> bool {
    match key.strip_prefix("console.") {
        Some(name) if name.starts_with("ssl.") => find_key(BROKER_KEYS, name).is_none(),
        Some(_) => ![LISTEN_KEY, ALLOWED_HOSTS, PLAIN_HTTP, RECORDS, TOKEN].contains(&key),
        None => false,
    }
}

/// Whether the record browser is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordAccess {
    Shown,
    Disabled,
    /// Other machines can reach the console without a credential, and the operator has not chosen `all`.
    NeedsConsent,
}

pub struct ConsoleConfig {
    pub(crate) bootstrap_servers: Vec<Address>,
    /// How the console itself connects to brokers.
    pub(crate) client: ClientSecurityConfig,
    /// The address on which the console listens.
    pub address: SocketAddr,
    pub(crate) http: HttpSecurityConfig,
    pub(crate) allowed_hosts: Vec<String>,
    pub(crate) records: RecordAccess,
    pub(crate) schema_registry: Option<SchemaRegistryConfig>,
}

impl ConsoleConfig {
    /// Reads the settings. Each of `bootstrap_servers` is a host and a port.
    ///
    /// # Errors
    /// Fails if a key is invalid or unknown, if anonymous visitors would act with the console's client certificate, or
    /// if credentials that give access to a secured cluster would cross the network unencrypted.
    pub fn new(
        bootstrap_servers: Vec<(String, u16)>,
        properties: &BTreeMap<String, String>,
    ) -> Result<Self, ConsoleConfigError> {
        if let Some(key) = properties.keys().find(|key| is_unknown(key)) {
            return Err(invalid(key, "is not a setting of the console; `sakia console --help` lists them"));
        }
        let value = |key: &str| properties.get(key).map(|value| value.trim());
        let address =
            value(LISTEN_KEY).map_or(Ok(DEFAULT_ADDRESS), |it| it.replace("localhost:", "127.0.0.1:").parse());
        let address =
            address.map_err(|_| invalid(LISTEN_KEY, "must be an IP address and a port, such as 0.0.0.0:8080"))?;
        let hosts = value(ALLOWED_HOSTS).unwrap_or_default().split(',').map(str::trim).filter(|host| !host.is_empty());
        let allowed_hosts: Vec<String> = hosts.map(str::to_owned).collect();
        if allowed_hosts.iter().any(|host| host.contains([':', '/'])) {
            return Err(invalid(ALLOWED_HOSTS, "must be host names without a scheme or a port"));
        }
        let client = ClientSecurityConfig::from_properties(properties)?;
        let http = HttpSecurityConfig::from_properties(properties, PREFIX)?;
        let has_logins = client.sasl.is_some();
        let has_certificate = client.tls.as_ref().is_some_and(|tls| tls.keystore.is_some());
        let needs_credential = has_logins
            || http.token.is_some()
            || http.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Required);
        // A loopback address is no protection, because every user of the machine can connect to it.
        if has_certificate && !needs_credential {
            return Err(ConsoleConfigError::Unprotected(address));
        }
        let allows_plain_http = value(PLAIN_HTTP).map_or(Ok(false), |text| text.to_ascii_lowercase().parse());
        let allows_plain_http = allows_plain_http.map_err(|_| invalid(PLAIN_HTTP, "must be true or false"))?;
        let is_local = address.ip().is_loopback();
        if (has_logins || has_certificate) && http.tls.is_none() && !is_local && !allows_plain_http {
            return Err(ConsoleConfigError::Unencrypted(address));
        }
        let records = match value(RECORDS).unwrap_or("auto") {
            "auto" if !needs_credential && !is_local => RecordAccess::NeedsConsent,
            "auto" | "all" => RecordAccess::Shown,
            "none" => RecordAccess::Disabled,
            _ => return Err(invalid(RECORDS, "must be auto, all or none")),
        };
        let schema_registry = SchemaRegistryConfig::from_properties(properties)?;
        Ok(Self { bootstrap_servers, client, address, http, allowed_hosts, records, schema_registry })
    }

    /// Returns whether each visitor logs in. Otherwise all of them act as the console itself.
    pub(crate) fn has_logins(&self) -> bool {
        self.client.sasl.is_some()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const PUBLIC: &str = "console.listen=0.0.0.0:80";
    const HTTPS: &str = "console.ssl.keystore.location=/h";
    const CERTIFICATE: &str = "security.protocol=SSL ssl.keystore.location=/k";
    const LOGIN: &str = "security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN sasl.username=a sasl.password=b";

    /// Reads `key=value` pairs that are separated by spaces.
    pub(crate) fn read(text: &str) -> Result<ConsoleConfig, ConsoleConfigError> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        ConsoleConfig::new(Vec::new(), &pairs.map(|(key, value)| (key.into(), value.into())).collect())
    }

    #[test]
    fn other_machines_see_records_only_with_a_credential_or_consent() {
        let records = |text: &str| read(text).unwrap().records;
        assert_eq!([records(PUBLIC), records("console.listen=[::]:80")], [RecordAccess::NeedsConsent; 2]);
        let login = format!("{LOGIN} {HTTPS}");
        for setting in [&login, "console.auth.token=t", "console.records=all", "console.listen=localhost:80"] {
            assert_eq!(records(&format!("{PUBLIC} {setting}")), RecordAccess::Shown, "{setting}");
        }
        assert_eq!(records("console.records=none"), RecordAccess::Disabled);
    }

    #[test]
    fn client_certificate_is_not_shared_with_anonymous_visitors() {
        for setting in ["", PUBLIC, "console.records=none", "console.records=all", HTTPS] {
            let config = read(&format!("{CERTIFICATE} {setting}"));
            assert!(matches!(config, Err(ConsoleConfigError::Unprotected(_))), "{setting}");
        }
        let certificates = format!("{HTTPS} console.ssl.client.auth=required console.ssl.truststore.location=/t");
        for setting in ["console.auth.token=t", &certificates] {
            assert!(read(&format!("{CERTIFICATE} {setting}")).is_ok(), "{setting}");
        }
    }

    #[test]
    fn passwords_do_not_cross_the_network_unencrypted() {
        for access in [LOGIN.to_owned(), format!("{CERTIFICATE} console.auth.token=t")] {
            for address in [PUBLIC, "console.listen=[::]:80", "console.listen=10.0.0.1:80"] {
                let config = |setting: &str| read(&format!("{access} {address} {setting}"));
                assert!(matches!(config(""), Err(ConsoleConfigError::Unencrypted(_))), "{access} {address}");
                assert!(config(HTTPS).is_ok() && config("console.plain.http.enable=true").is_ok());
            }
            assert!(read(&access).is_ok());
        }
    }

    #[test]
    fn invalid_and_misspelled_keys_are_named() {
        for pair in [
            "console.auth.tokn=t",
            "console.ssl.client.auht=required",
            "console.records=no",
            "console.plain.http.enable=yes",
            "console.listen=80",
            "console.allowed.hosts=a:1",
        ] {
            let message = read(pair).err().unwrap().to_string();
            assert!(message.starts_with(pair.split('=').next().unwrap()), "{message}");
        }
    }
}
