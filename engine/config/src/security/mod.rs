//! Fills [`BrokerConfig::security`], and finds the security keys that have no effect.

use std::collections::{BTreeMap, BTreeSet};

use sakia_security::Principal;
use sakia_security::config::{ClientAuth, ClientSecurityConfig, SecurityConfig, SecurityReport};

use crate::keys::{Effect, LISTENER_PREFIX};
use crate::values::edit_distance;
use crate::{
    BROKER_KEYS, BrokerConfig, ConfigError, ConfigProblem, ConfigValues, ProcessRole, Severity, find_scoped_key,
    listeners,
};

/// Returns whether `name` is a key of TLS, SASL or authorization, with or without a prefix.
pub fn is_security_key(name: &str) -> bool {
    find_scoped_key(name).is_some_and(|key| matches!(key.effect, Effect::Security))
}

/// Sets the security config of a node whose roles have been parsed, and returns all errors.
pub(crate) fn parse(config: &mut BrokerConfig, values: &ConfigValues) -> Vec<ConfigError> {
    match read(config, values) {
        Ok(report) => {
            config.security = report.config;
            report.errors.into_iter().map(ConfigError::from).collect()
        }
        Err(error) => vec![error],
    }
}

fn read(config: &BrokerConfig, values: &ConfigValues) -> Result<SecurityReport, ConfigError> {
    let keys = BROKER_KEYS.iter().filter(|key| matches!(key.effect, Effect::Security) && !key.default.is_empty());
    let mut properties: BTreeMap<_, _> = keys.map(|key| (key.name.to_owned(), key.default.to_owned())).collect();
    let set = values.properties().iter().filter(|(name, _)| is_security_key(name));
    properties.extend(set.map(|(name, value)| (name.clone(), value.clone())));
    Ok(SecurityConfig::read(&properties, &listeners::in_use(config, values)?))
}

/// Reports the security keys that are set but not read.
///
/// A misspelled prefix is an error, because the listener would run without the setting.
pub(crate) fn check(config: &BrokerConfig, values: &ConfigValues, problems: &mut Vec<ConfigProblem>) {
    let (Ok(report), Ok(protocols)) = (read(config, values), listeners::protocols(values)) else { return };
    let is_unread = |name: &str| is_security_key(name) && !report.keys_read.contains(name) && values.is_set(name);
    for name in values.properties().keys().filter(|name| is_unread(name)) {
        let key = find_scoped_key(name).map_or("", |key| key.name);
        let prefix = name.strip_suffix(key).unwrap_or_default();
        let is_known = protocols.keys().any(|listener| is_prefix_of_listener(prefix, listener));
        let is_unknown_prefix = !is_known && !prefix.is_empty();
        let message = match find_intended(name, &report.keys_read) {
            Some(intended) if !is_known => format!(
                "config key `{name}` names no listener or mechanism; did you mean `{intended}`? In the name of a \
                 variable, write `_` as `__` and `-` as `___`"
            ),
            None if is_unknown_prefix && leaves_listener_open(config, key, &values.properties()[name]) => format!(
                "config key `{name}` names no listener, and a TLS listener of this node asks for no client \
                 certificates; correct the name of the listener, or remove the key"
            ),
            _ => {
                problems.push(ConfigProblem::no_effect(name, unread_reason(name)));
                continue;
            }
        };
        problems.push(ConfigProblem::new(Severity::Error, name, message));
    }
}

/// Returns whether an unread key asks for client certificates, and may be meant for a listener that does not.
fn leaves_listener_open(config: &BrokerConfig, key: &str, value: &str) -> bool {
    let mut tls = config.security.listeners.values().filter_map(|listener| listener.tls.as_ref());
    key == "ssl.client.auth" && value.trim() != "none" && tls.any(|tls| tls.client_auth == ClientAuth::None)
}

/// Returns whether `prefix` is that of `listener`, with or without a mechanism.
fn is_prefix_of_listener(prefix: &str, listener: &str) -> bool {
    let rest = prefix.strip_prefix(&format!("{LISTENER_PREFIX}{}.", listener.to_ascii_lowercase()));
    rest.is_some_and(|rest| {
        ["", "plain.", "scram-sha-256.", "scram-sha-512.", "oauthbearer.", "gssapi."].contains(&rest)
    })
}

/// Returns the prefixed key that the node reads and that `name` was probably meant to be.
fn find_intended<'a>(name: &str, keys_read: &'a BTreeSet<String>) -> Option<&'a String> {
    let normalize = |name: &str| name.to_ascii_lowercase().replace(['_', '-'], ".");
    let name = normalize(name);
    let candidates = keys_read.iter().filter(|key| key.starts_with(LISTENER_PREFIX));
    let (distance, intended) = candidates.map(|key| (edit_distance(&normalize(key), &name), key)).min()?;
    (distance <= 2).then_some(intended)
}

fn unread_reason(name: &str) -> &'static str {
    match name {
        "super.users" | "allow.everyone.if.no.acl.found" => "`authorizer.class.name` is not set.",
        "ssl.client.auth" => "This node has no SSL listener. A SASL_SSL listener reads it only with its own prefix.",
        "sasl.jaas.config" => "As in Kafka, it needs the prefix `listener.name.<listener>.<mechanism>.`.",
        _ => "No listener or SASL mechanism of this node uses it.",
    }
}

/// Warns if the node connects to others as `User:ANONYMOUS`, for which the authorizer needs an ACL.
///
/// The config must have no errors, because connections whose settings could not be read appear to be anonymous.
pub(crate) fn check_anonymous_nodes(config: &BrokerConfig) -> Option<ConfigProblem> {
    let security = &config.security;
    let authorizer = security.authorizer.as_ref()?;
    let is_anonymous = |client: &ClientSecurityConfig| {
        client.sasl.is_none() && client.tls.as_ref().is_none_or(|tls| tls.keystore.is_none())
    };
    let has_anonymous = is_anonymous(&security.controller)
        || (config.has_role(ProcessRole::Broker) && is_anonymous(&security.inter_broker));
    let is_allowed = authorizer.allow_if_no_acl || authorizer.super_users.contains(&Principal::anonymous());
    let message = "this node connects to other nodes as User:ANONYMOUS, which is not in `super.users`, so they will \
                   reject it unless an ACL allows ClusterAction; use SASL or client certificates between nodes";
    (has_anonymous && !is_allowed).then(|| ConfigProblem::new(Severity::Warning, "super.users", message.to_owned()))
}

#[cfg(test)]
mod tests;
