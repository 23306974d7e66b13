//! The limits on connections that need more parsing than a number: those of addresses and of single listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use sakia_security::quota::ListenerQuotaConfig;

use crate::keys::LISTENER_PREFIX;
use crate::values::invalid;
use crate::{BrokerConfig, ConfigError};

const OVERRIDES: &str = "max.connections.per.ip.overrides";
const MAX_CONNECTIONS: &str = "max.connections";
const CREATION_RATE: &str = "max.connection.creation.rate";

/// Kafka's default of each limit.
const UNLIMITED: u32 = i32::MAX.unsigned_abs();

/// Returns `None` for Kafka's default, which means unlimited.
pub(crate) fn limit<T: TryFrom<u32>>(value: u32) -> Option<T> {
    if value < UNLIMITED { T::try_from(value).ok() } else { None }
}

/// Splits `listener.name.<listener>.<key>` if the key is a connection limit that a listener can have.
fn split_listener_key(name: &str) -> Option<(&str, &'static str)> {
    let scoped = name.strip_prefix(LISTENER_PREFIX)?;
    let key = [MAX_CONNECTIONS, CREATION_RATE].into_iter().find(|key| scoped.ends_with(key))?;
    Some((scoped.strip_suffix(key)?.strip_suffix('.')?, key))
}

/// Sets the limits of addresses and listeners from the static and the dynamic values of `config`.
pub(crate) fn apply_connection_limits(config: &mut BrokerConfig) -> Result<(), ConfigError> {
    let address_overrides = parse_overrides(config.value(OVERRIDES).unwrap_or_default())?;
    if config.connection_quotas.max_per_address == Some(0) && address_overrides.is_empty() {
        let expected = "blocks every address unless max.connections.per.ip.overrides allows some";
        return Err(invalid("max.connections.per.ip", "0", expected));
    }
    let sources = [&*config.properties, &config.dynamic.cluster, &config.dynamic.node];
    let names: BTreeSet<&String> = sources.into_iter().flat_map(BTreeMap::keys).collect();
    let mut listeners: BTreeMap<String, ListenerQuotaConfig> = BTreeMap::new();
    for name in names {
        let Some((listener, key)) = split_listener_key(name) else { continue };
        let value = config.value(name).and_then(|value| value.parse::<u32>().ok());
        let limits = listeners.entry(listener.to_ascii_uppercase()).or_default();
        if key == MAX_CONNECTIONS {
            limits.max_connections = value.and_then(|value| usize::try_from(value).ok());
        } else {
            limits.max_creation_rate = value.map(u64::from);
        }
    }
    let quotas = Arc::make_mut(&mut config.connection_quotas);
    quotas.address_overrides = address_overrides;
    quotas.listeners = listeners;
    Ok(())
}

/// Parses a list of `address:count`. Host names other than `localhost` are rejected, because nothing here may block on
/// DNS, and an allow list must not silently lose an entry.
fn parse_overrides(list: &str) -> Result<BTreeMap<IpAddr, usize>, ConfigError> {
    let parse = |entry: &str| -> Option<(IpAddr, usize)> {
        let (host, count) = entry.rsplit_once(':')?;
        let address: IpAddr = match host.trim().trim_matches(['[', ']']) {
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            literal => literal.parse().ok()?,
        };
        Some((address.to_canonical(), count.trim().parse().ok()?))
    };
    let expected = "must be a list of `<IP address>:<count>`, such as `10.0.0.1:200`; host names are not resolved";
    let entries = list.split(',').filter(|entry| !entry.trim().is_empty());
    entries.map(|entry| parse(entry).ok_or_else(|| invalid(OVERRIDES, entry.trim(), expected))).collect()
}

#[cfg(test)]
mod tests {
    use sakia_security::quota::ConnectionQuotaConfig;

    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Arc<ConnectionQuotaConfig>, ConfigError> {
        let required = [("node.id", "1"), ("controller.quorum.voters", "3@c:9093"), ("listeners", "PLAINTEXT://b:1")];
        let properties = required.iter().chain(pairs).map(|(name, value)| ((*name).into(), (*value).into())).collect();
        BrokerConfig::from_properties(&properties).map(|(config, _)| config.connection_quotas)
    }

    #[test]
    fn limits_of_addresses_and_listeners_are_parsed() {
        assert_eq!(*parse(&[]).unwrap(), ConnectionQuotaConfig::default());
        let config = parse(&[
            ("max.connections.per.ip", "0"),
            (OVERRIDES, "localhost:1, [::1]:2,::ffff:10.0.0.1:0"),
            ("listener.name.plaintext.max.connections", "7"),
            ("listener.name.plaintext.max.connection.creation.rate", "8"),
        ])
        .unwrap();
        let overrides: Vec<_> = config.address_overrides.iter().map(|(ip, count)| format!("{ip}={count}")).collect();
        assert_eq!(overrides, ["10.0.0.1=0", "127.0.0.1=1", "::1=2"]);
        let expected = ListenerQuotaConfig { max_connections: Some(7), max_creation_rate: Some(8) };
        assert_eq!((config.max_per_address, config.listeners["PLAINTEXT"]), (Some(0), expected));
    }

    #[test]
    fn limit_that_cannot_be_enforced_is_rejected() {
        for pair in [
            ("max.connections.per.ip", "0"),
            (OVERRIDES, "db.example.com:5"),
            (OVERRIDES, "10.0.0.1"),
            (OVERRIDES, "10.0.0.1:-1"),
            ("listener.name.plaintext.max.connections", "0"),
        ] {
            assert_eq!(parse(&[pair]).unwrap_err().key(), pair.0);
        }
    }
}
