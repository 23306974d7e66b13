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
}

fn invalid(key: &str, reason: &'static str) -> ConsoleConfigError {
    ConsoleConfigError::Invalid { key: key.to_owned(), reason }
}

/// Returns whether a key is meant for the console but has no effect, so that a typo cannot weaken its protection.
fn is_unknown(key: &str) -> bool {
    match key.strip_prefix("console.") {
        Some(name) if name.starts_with("ssl.") => find_key(BROKER_KEYS, name).is_none(),
        Some(_) => ![LISTEN_KEY, ALLOWED_HOSTS, RECORDS, TOKEN].contains(&key),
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
    /// Fails if a key is invalid or unknown, or if the console would share a client certificate with the network.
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
        let is_protected = client.sasl.is_some()
            || address.ip().is_loopback()
            || http.token.is_some()
            || http.tls.as_ref().is_some_and(|tls| tls.client_auth == ClientAuth::Required);
        if !is_protected && client.tls.as_ref().is_some_and(|tls| tls.keystore.is_some()) {
            return Err(ConsoleConfigError::Unprotected(address));
        }
        let records = match value(RECORDS).unwrap_or("auto") {
            "auto" if !is_protected => RecordAccess::NeedsConsent,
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

    /// Reads `key=value` pairs that are separated by spaces.
    pub(crate) fn read(text: &str) -> Result<ConsoleConfig, ConsoleConfigError> {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        ConsoleConfig::new(Vec::new(), &pairs.map(|(key, value)| (key.into(), value.into())).collect())
    }

    #[test]
    fn other_machines_see_records_only_with_a_credential_or_consent() {
        let records = |text: &str| read(text).unwrap().records;
        assert_eq!([records(PUBLIC), records("console.listen=[::]:80")], [RecordAccess::NeedsConsent; 2]);
        let login = "security.protocol=SASL_PLAINTEXT sasl.mechanism=PLAIN sasl.username=a sasl.password=b";
        for setting in [login, "console.auth.token=t", "console.records=all", "console.listen=localhost:80"] {
            assert_eq!(records(&format!("{PUBLIC} {setting}")), RecordAccess::Shown, "{setting}");
        }
        assert_eq!(records("console.records=none"), RecordAccess::Disabled);
    }

    #[test]
    fn client_certificate_is_not_shared_with_the_network() {
        let certificate = "security.protocol=SSL ssl.keystore.location=/k";
        assert!(matches!(read(&format!("{certificate} {PUBLIC}")), Err(ConsoleConfigError::Unprotected(_))));
        assert!(read(certificate).is_ok() && read(&format!("{certificate} {PUBLIC} console.auth.token=t")).is_ok());
    }

    #[test]
    fn invalid_and_misspelled_keys_are_named() {
        for pair in [
            "console.auth.tokn=t",
            "console.ssl.client.auht=required",
            "console.records=no",
            "console.listen=80",
            "console.allowed.hosts=a:1",
        ] {
            let message = read(pair).err().unwrap().to_string();
            assert!(message.starts_with(pair.split('=').next().unwrap()), "{message}");
        }
    }
}
