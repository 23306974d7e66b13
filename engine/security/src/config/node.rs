//! Reads the security keys of a broker or controller.
//!
//! A key applies to a listener in this order: `listener.name.<listener>.<mechanism>.<key>` for SASL keys,
//! `listener.name.<listener>.<key>`, and the key alone. Outgoing connections use the keys of the listener to which they
//! connect.

use std::collections::{BTreeMap, BTreeSet};

use super::sasl_keys::{self, ENABLED_MECHANISMS, Login};
use super::scope::{Findings, Scope};
use super::{
    AuthorizerConfig, ClientSecurityConfig, HttpSecurityConfig, ListenerSecurityConfig, SecurityConfig,
    SecurityConfigError, SecurityConfigErrors, SecurityProtocol, tls_keys,
};
use crate::Principal;

const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

/// The listeners that a node uses, each with its name in upper case and its protocol.
#[derive(Debug)]
pub struct NodeListeners {
    /// The listeners on which the node accepts connections.
    pub bound: BTreeMap<String, SecurityProtocol>,
    /// The listener through which a broker connects to other brokers.
    pub inter_broker: Option<(String, SecurityProtocol)>,
    /// The listener through which the node connects to controllers.
    pub controller: Option<(String, SecurityProtocol)>,
}

/// The result of [`SecurityConfig::read`].
#[derive(Debug)]
pub struct SecurityReport {
    /// The settings, which must not be used if there are errors.
    pub config: SecurityConfig,
    /// The keys that are missing, invalid or unsupported.
    pub errors: Vec<SecurityConfigError>,
    /// The full names of the keys that apply to this node, whether or not they are set. Other keys have no effect.
    pub keys_read: BTreeSet<String>,
}

impl SecurityConfig {
    /// Reads the settings of a node. `properties` must include the defaults of the keys that are not set.
    pub fn read(properties: &BTreeMap<String, String>, listeners: &NodeListeners) -> SecurityReport {
        let findings = Findings::default();
        let root = Scope::new(properties, &findings);
        let secured = listeners.bound.iter().filter(|(_, protocol)| **protocol != SecurityProtocol::Plaintext);
        let connect = |target: &Option<(String, SecurityProtocol)>, key: &str| match target {
            Some((name, protocol)) => read_outgoing(&root, name, *protocol, key, listeners.bound.contains_key(name)),
            None => ClientSecurityConfig::default(),
        };
        let config = Self {
            listeners: secured.map(|(name, protocol)| (name.clone(), read_listener(&root, name, *protocol))).collect(),
            inter_broker: connect(&listeners.inter_broker, "sasl.mechanism.inter.broker.protocol"),
            controller: connect(&listeners.controller, "sasl.mechanism.controller.protocol"),
            authorizer: read_authorizer(&root),
            http: read_http(&root, properties, "http"),
        };
        SecurityReport { config, errors: findings.errors.take(), keys_read: findings.keys_read.take() }
    }
}

fn read_listener(root: &Scope<'_>, name: &str, protocol: SecurityProtocol) -> ListenerSecurityConfig {
    let scope = root.listener(name);
    // KIP-684: a SASL_SSL listener asks for client certificates only if `ssl.client.auth` has its prefix.
    let client_auth_scope = if protocol.has_sasl() { scope.without_fallback() } else { scope.clone() };
    ListenerSecurityConfig {
        tls: protocol.has_tls().then(|| tls_keys::read_server(&scope, &client_auth_scope)),
        sasl: protocol.has_sasl().then(|| sasl_keys::read_server(root, name)),
    }
}

/// Reads how the node connects to the listener `name` of other nodes. `is_bound` is set if it has that listener too.
fn read_outgoing(
    root: &Scope<'_>,
    name: &str,
    protocol: SecurityProtocol,
    mechanism_key: &str,
    is_bound: bool,
) -> ClientSecurityConfig {
    let scope = root.listener(name);
    let tls = protocol.has_tls().then(|| tls_keys::read_client(&scope));
    if !protocol.has_sasl() {
        return ClientSecurityConfig { tls, sasl: None };
    }
    let mechanism = root.text(mechanism_key).unwrap_or_default();
    if !sasl_keys::check_mechanism(root, mechanism_key, mechanism) {
        return ClientSecurityConfig { tls, sasl: None };
    }
    if is_bound && !scope.list(ENABLED_MECHANISMS).iter().any(|enabled| enabled == mechanism) {
        root.reject(mechanism_key, &format!("must be one of the {ENABLED_MECHANISMS} of listener {name}"));
    }
    let sasl = sasl_keys::read_client(&Login::of_node(root, name, mechanism), mechanism);
    ClientSecurityConfig { tls, sasl: Some(sasl) }
}

fn read_authorizer(root: &Scope<'_>) -> Option<AuthorizerConfig> {
    const CLASS: &str = "authorizer.class.name";
    const SUPER_USERS: &str = "super.users";
    if root.text(CLASS)? != STANDARD_AUTHORIZER {
        root.reject(CLASS, &format!("must be {STANDARD_AUTHORIZER}, because Java classes cannot be loaded"));
    }
    let entries = root.text(SUPER_USERS).unwrap_or_default().split(';').map(str::trim).filter(|it| !it.is_empty());
    // A distinguished name contains commas, but `,User:` can only be a mistaken separator.
    let parse = |entry: &str| if entry.replace(' ', "").contains(",User:") { None } else { Principal::parse(entry) };
    let super_users: Option<BTreeSet<Principal>> = entries.map(parse).collect();
    if super_users.is_none() {
        root.reject(SUPER_USERS, "must be principals that are separated by semicolons, such as `User:a;User:b`");
    }
    let allow_if_no_acl = root.text("allow.everyone.if.no.acl.found").is_some_and(|it| it.eq_ignore_ascii_case("true"));
    Some(AuthorizerConfig { super_users: super_users.unwrap_or_default(), allow_if_no_acl })
}

impl HttpSecurityConfig {
    /// Reads `PREFIX.auth.token` and the keys `PREFIX.ssl.*` of a server that is not a node.
    ///
    /// # Errors
    /// Returns all keys that are missing, invalid or unsupported.
    pub fn from_properties(properties: &BTreeMap<String, String>, prefix: &str) -> Result<Self, SecurityConfigErrors> {
        let findings = Findings::default();
        let config = read_http(&Scope::new(properties, &findings), properties, prefix);
        let errors = findings.errors.take();
        if errors.is_empty() { Ok(config) } else { Err(SecurityConfigErrors(errors)) }
    }
}

/// An HTTP listener does not inherit the `ssl.*` keys, so that securing the Kafka listeners does not break scrapers.
fn read_http(root: &Scope<'_>, properties: &BTreeMap<String, String>, prefix: &str) -> HttpSecurityConfig {
    const TOKEN: &str = "auth.token";
    let scope = root.nested(prefix).without_fallback();
    if scope.raw(TOKEN).is_some_and(|token| token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic())) {
        scope.reject(TOKEN, "must be printable ASCII without spaces; remove the key to serve HTTP without a token");
    }
    let tls_prefix = format!("{prefix}.ssl.");
    let has_tls = properties.keys().any(|key| key.starts_with(&tls_prefix));
    HttpSecurityConfig { tls: has_tls.then(|| tls_keys::read_server(&scope, &scope)), token: scope.secret(TOKEN) }
}
