//! Reads the `ssl.*` keys. The contents of stores and the names of protocols and cipher suites are checked when the
//! stores are loaded.

use super::scope::Scope;
use super::{ClientAuth, StoreSource, TlsConfig};
use crate::Secret;

const CLIENT_AUTH: &str = "ssl.client.auth";
const KEYSTORE: &str = "ssl.keystore.location";
const TRUSTSTORE: &str = "ssl.truststore.location";

/// Reads the keys of outgoing connections.
pub(super) fn read_client(scope: &Scope<'_>) -> TlsConfig {
    const ALGORITHM: &str = "ssl.endpoint.identification.algorithm";
    scope.require_built_in("ssl.engine.factory.class", &["DefaultSslEngineFactory"]);
    let algorithm = scope.raw(ALGORITHM).unwrap_or("https").to_ascii_lowercase();
    // `none` is librdkafka's spelling.
    if !["https", "none", ""].contains(&algorithm.as_str()) {
        scope.reject(ALGORITHM, "must be `https`, or empty to accept any host name");
    }
    let pem_keystore = read_pair(scope, "ssl.keystore.key", "ssl.keystore.certificate.chain").map(join_pem);
    TlsConfig {
        keystore: read_store(scope, "ssl.keystore", pem_keystore),
        key_password: scope.secret("ssl.key.password"),
        truststore: read_store(scope, "ssl.truststore", scope.secret("ssl.truststore.certificates")),
        protocols: scope.list("ssl.enabled.protocols"),
        cipher_suites: scope.list("ssl.cipher.suites"),
        skip_hostname_verification: algorithm != "https",
        ..TlsConfig::default()
    }
}

/// Reads the keys of a listener. `ssl.client.auth` is looked up in `client_auth_scope`.
pub(super) fn read_server(scope: &Scope<'_>, client_auth_scope: &Scope<'_>) -> TlsConfig {
    let client_auth = match client_auth_scope.text(CLIENT_AUTH).unwrap_or("none") {
        "none" => ClientAuth::None,
        "requested" => ClientAuth::Requested,
        "required" => ClientAuth::Required,
        _ => {
            client_auth_scope.reject(CLIENT_AUTH, "must be `required`, `requested` or `none`");
            ClientAuth::None
        }
    };
    let principal_mapping_rules = scope.text("ssl.principal.mapping.rules").unwrap_or_default().to_owned();
    let config = TlsConfig { client_auth, principal_mapping_rules, ..read_client(scope) };
    if config.keystore.is_none() {
        scope.reject(
            KEYSTORE,
            "must be set: a TLS listener needs a PEM, PKCS12 or JKS file with its key and certificate",
        );
    }
    if client_auth != ClientAuth::None && config.truststore.is_none() {
        let problem = "must be set: without it, ssl.client.auth would accept the certificates of every public CA";
        scope.reject(TRUSTSTORE, problem);
    }
    config
}

/// Adds the stores that librdkafka's keys name.
pub(super) fn add_librdkafka_stores(scope: &Scope<'_>, config: &mut TlsConfig) {
    const VERIFICATION: &str = "enable.ssl.certificate.verification";
    if scope.text(VERIFICATION).is_some_and(|value| !value.eq_ignore_ascii_case("true")) {
        scope.reject(VERIFICATION, "must be true; set ssl.ca.location to trust a private CA");
    }
    let add = |store: &mut Option<StoreSource>, key: &str, source: Option<StoreSource>| {
        let Some(source) = source else { return };
        if store.replace(source).is_some() {
            scope.reject(key, "conflicts with another key that sets the same store; remove one of them");
        }
    };
    let files = read_pair(scope, "ssl.key.location", "ssl.certificate.location");
    let files = files.map(|(key, chain)| StoreSource::PemFiles { key: key.into(), certificates: chain.into() });
    add(&mut config.keystore, "ssl.key.location", files);
    let pem = read_pair(scope, "ssl.key.pem", "ssl.certificate.pem").map(join_pem);
    add(&mut config.keystore, "ssl.key.pem", pem.map(StoreSource::Pem));
    // `probe` selects the certificates of the operating system.
    let ca = scope.text("ssl.ca.location").filter(|path| *path != "probe");
    let ca = ca.map(|path| StoreSource::File { path: path.into(), password: None });
    add(&mut config.truststore, "ssl.ca.location", ca);
    add(&mut config.truststore, "ssl.ca.pem", scope.secret("ssl.ca.pem").map(StoreSource::Pem));
}

/// Reads the store whose keys start with `store`. `pem` is its text, if the properties contain it.
fn read_store(scope: &Scope<'_>, store: &str, pem: Option<Secret>) -> Option<StoreSource> {
    let [kind, location, password] = ["type", "location", "password"].map(|suffix| format!("{store}.{suffix}"));
    if !["JKS", "PKCS12", "PEM"].contains(&scope.text(&kind).unwrap_or("JKS").to_ascii_uppercase().as_str()) {
        scope.reject(&kind, "must be PEM, PKCS12 or JKS");
    }
    match (scope.text(&location), scope.secret(&password), pem) {
        (Some(path), password, pem) => {
            if pem.is_some() {
                scope.reject(&location, "conflicts with the PEM text of the same store; remove one of them");
            }
            Some(StoreSource::File { path: path.into(), password })
        }
        (None, Some(_), None) => {
            scope.reject(&location, &format!("must be set, because {password} is"));
            None
        }
        (None, _, pem) => pem.map(StoreSource::Pem),
    }
}

/// Reads two keys that are valid only together. A missing one is reported and returned as an empty string.
fn read_pair<'a>(scope: &Scope<'a>, first: &str, second: &str) -> Option<(&'a str, &'a str)> {
    let values = (scope.text(first), scope.text(second));
    match values {
        (None, None) => return None,
        (None, Some(_)) => scope.reject(first, &format!("must be set together with {second}")),
        (Some(_), None) => scope.reject(second, &format!("must be set together with {first}")),
        (Some(_), Some(_)) => {}
    }
    Some((values.0.unwrap_or_default(), values.1.unwrap_or_default()))
}

fn join_pem((key, certificates): (&str, &str)) -> Secret {
    Secret::new(format!("{key}\n{certificates}\n"))
}
