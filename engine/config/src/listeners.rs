//! Parses and validates `listeners`, `advertised.listeners` and their security protocols.

use std::collections::BTreeMap;

use crate::values::{invalid, missing};
use crate::{BrokerConfig, ConfigError, ConfigValues, ProcessRole};

/// A named network endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listener {
    /// The listener name in upper case, such as `PLAINTEXT`.
    pub name: String,
    /// The host. An empty host binds all addresses.
    pub host: String,
    /// The port. With 0, the operating system chooses one.
    pub port: u16,
}

/// Parses `NAME://host:port`. An IPv6 host is enclosed in brackets.
fn parse_listener(key: &'static str, text: &str) -> Result<Listener, ConfigError> {
    let malformed = || invalid(key, text, "must have the form NAME://host:port");
    let (name, address) = text.split_once("://").ok_or_else(malformed)?;
    let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = port.parse().map_err(|_| malformed())?;
    Ok(Listener { name: name.to_ascii_uppercase(), host: host.to_owned(), port })
}

/// Rejects a config in which a listener in use requires TLS or SASL, because it would be served without either.
///
/// As in Kafka, a listener's protocol comes from `listener.security.protocol.map`, and a listener that is named after a
/// protocol uses that protocol by default. Map entries for unused listeners are allowed: Kafka's default map has them.
pub(crate) fn require_plaintext(_: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const MAP: &str = "listener.security.protocol.map";
    const INTER_BROKER: &str = "inter.broker.listener.name";
    let is_secured = |protocol: &str| matches!(protocol, "SSL" | "SASL_PLAINTEXT" | "SASL_SSL");
    let mut protocols = BTreeMap::new();
    for entry in values.list(MAP) {
        let (name, protocol) = entry.split_once(':').unwrap_or((entry, ""));
        let (name, protocol) = (name.trim().to_ascii_uppercase(), protocol.trim().to_ascii_uppercase());
        if protocol != "PLAINTEXT" && !is_secured(&protocol) {
            return Err(invalid(MAP, entry, "must be NAME:PROTOCOL with PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"));
        }
        if protocols.insert(name, (protocol, entry)).is_some() {
            return Err(invalid(MAP, entry, "a listener may be mapped only once"));
        }
    }
    let in_use = ["listeners", "advertised.listeners", "controller.listener.names"]
        .into_iter()
        .flat_map(|key| values.list(key).map(move |text| (key, text)))
        .chain(values.properties().get(INTER_BROKER).map(|text| (INTER_BROKER, text.trim())));
    for (key, text) in in_use {
        let name = text.split_once("://").map_or(text, |(name, _)| name).to_ascii_uppercase();
        let (key, text, protocol) =
            protocols.get(&name).map_or((key, text, &name), |(protocol, entry)| (MAP, entry, protocol));
        if is_secured(protocol) {
            let reason =
                format!("listener {name} requires {protocol}, but only PLAINTEXT is supported (no TLS or SASL)");
            return Err(invalid(key, text, &reason));
        }
    }
    Ok(())
}

/// Splits `listeners` into client and controller listeners, and requires one for the role of the process.
pub(crate) fn parse_listeners(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "listeners";
    let controller_names: Vec<String> = values.list("controller.listener.names").map(str::to_ascii_uppercase).collect();
    for text in values.list(KEY) {
        let listener = parse_listener(KEY, text)?;
        if controller_names.contains(&listener.name) {
            config.controller_listeners.push(listener);
        } else if listener.name == "PLAINTEXT" {
            config.listeners.push(listener);
        } else {
            return Err(invalid(KEY, text, "only PLAINTEXT and controller listeners are supported"));
        }
    }
    if config.has_role(ProcessRole::Broker) && config.listeners.is_empty() {
        return Err(missing(KEY, "a broker needs a listener, such as `PLAINTEXT://127.0.0.1:9092`"));
    }
    if config.has_role(ProcessRole::Controller) && config.controller_listeners.is_empty() {
        return Err(missing(KEY, "a controller needs a listener, such as `CONTROLLER://127.0.0.1:9093`"));
    }
    Ok(())
}

/// Determines the advertised address of each client listener, which is never a wildcard address.
///
/// A listener without an entry in `advertised.listeners` advertises the address that it binds. If its port is 0, the
/// process fills in the actual port at startup.
pub(crate) fn parse_advertised(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "advertised.listeners";
    let mut explicit: Vec<Listener> =
        values.list(KEY).map(|text| parse_listener(KEY, text)).collect::<Result<_, _>>()?;
    if let Some(listener) = explicit.iter().find(|listener| is_wildcard(&listener.host)) {
        return Err(invalid(KEY, &listener.host, "clients cannot connect to a wildcard address"));
    }
    if let Some(listener) = explicit.iter().find(|listener| listener.port == 0) {
        return Err(invalid(KEY, &listener.host, "clients cannot connect to port 0"));
    }
    for bound in &config.listeners {
        if let Some(index) = explicit.iter().position(|listener| listener.name == bound.name) {
            config.advertised_listeners.push(explicit.swap_remove(index));
        } else if is_wildcard(&bound.host) {
            return Err(missing(
                KEY,
                "a listener binds a wildcard address; specify the address that clients should use",
            ));
        } else {
            config.advertised_listeners.push(bound.clone());
        }
    }
    Ok(())
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "" | "0.0.0.0" | "::")
}
