//! Parses and validates the listeners of a process, their advertised addresses and their security protocols.
//!
//! The rules are those of Apache Kafka. Values that depend on the machine stay open here: the process resolves host
//! names, chooses a port for port 0, and replaces an empty advertised host with its own name before it starts.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use sakia_security::config::{NodeListeners, SecurityProtocol};

use crate::values::{invalid, missing};
use crate::{BrokerConfig, ConfigError, ConfigValues, ProcessRole};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const CONTROLLER_NAMES: &str = "controller.listener.names";
const PROTOCOL_MAP: &str = "listener.security.protocol.map";
const INTER_BROKER_NAME: &str = "inter.broker.listener.name";
const INTER_BROKER_PROTOCOL: &str = "security.inter.broker.protocol";

/// A named network endpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listener {
    /// The listener name in upper case, such as `PLAINTEXT`.
    pub name: String,
    /// A host name, or an IP address without brackets. An empty host binds all addresses, and is advertised as the name
    /// of the machine.
    pub host: String,
    /// The port. With 0, the operating system chooses one.
    pub port: u16,
}

impl Listener {
    /// Returns the address to bind, or `None` if the host is a name that has to be resolved first.
    pub fn socket_address(&self) -> Option<SocketAddr> {
        match self.host.as_str() {
            "" => Some((Ipv4Addr::UNSPECIFIED, self.port).into()),
            "localhost" => Some((Ipv4Addr::LOCALHOST, self.port).into()),
            _ => self.address().parse().ok(),
        }
    }

    /// Returns whether the listener binds all addresses of the machine.
    pub fn is_wildcard(&self) -> bool {
        self.socket_address().is_some_and(|address| address.ip().is_unspecified())
    }

    /// Formats `host:port`, with an IPv6 host in brackets.
    pub fn address(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.name, self.address())
    }
}

/// Parses `host:port`. The host may be empty, and the brackets around an IPv6 host are optional.
pub(crate) fn parse_address(text: &str) -> Option<(String, u16)> {
    let (host, port) = text.trim().rsplit_once(':')?;
    let host = host.strip_prefix('[').unwrap_or(host);
    let host = host.strip_suffix(']').unwrap_or(host);
    let is_valid = host.chars().all(|c| c.is_ascii_alphanumeric() || "-%._:".contains(c));
    if is_valid { Some((host.to_owned(), port.parse().ok()?)) } else { None }
}

/// Parses a list of `NAME://host:port` with distinct names.
fn parse_list(values: &ConfigValues, key: &'static str) -> Result<Vec<Listener>, ConfigError> {
    let mut listeners: Vec<Listener> = Vec::new();
    for text in values.list(key) {
        let parts = text.split_once("://").filter(|(name, _)| !name.is_empty());
        let Some((name, (host, port))) = parts.and_then(|(name, address)| Some((name, parse_address(address)?))) else {
            return Err(invalid(key, text, "must have the form NAME://host:port, with a port from 0 to 65535"));
        };
        let name = name.to_ascii_uppercase();
        if listeners.iter().any(|other| other.name == name) {
            return Err(invalid(key, text, &format!("each listener needs its own name, but {name} is used twice")));
        }
        listeners.push(Listener { name, host, port });
    }
    Ok(listeners)
}

fn controller_names(values: &ConfigValues) -> Vec<String> {
    values.list(CONTROLLER_NAMES).map(str::to_ascii_uppercase).collect()
}

/// Returns the security protocol of each listener name.
///
/// Without `listener.security.protocol.map`, each protocol is also a listener name, and the other controller listeners
/// are plaintext.
pub(crate) fn protocols(values: &ConfigValues) -> Result<BTreeMap<String, SecurityProtocol>, ConfigError> {
    if !values.is_set(PROTOCOL_MAP) {
        let controllers = controller_names(values).into_iter().map(|name| (name, SecurityProtocol::Plaintext));
        let named = SecurityProtocol::ALL.map(|protocol| (protocol.name().to_owned(), protocol));
        let protocols: BTreeMap<_, _> = controllers.chain(named).collect();
        // As in Kafka, a node with a secured listener does not assume that its controller listener is plaintext.
        let bound = parse_list(values, LISTENERS).unwrap_or_default().into_iter().map(|listener| listener.name);
        let is_secured = |name: String| protocols.get(&name).is_some_and(|it| *it != SecurityProtocol::Plaintext);
        let is_assumed = |name: &String| SecurityProtocol::from_name(name).is_none();
        if controller_names(values).iter().any(is_assumed) && bound.chain(controller_names(values)).any(is_secured) {
            let hint = "a listener uses TLS or SASL, so the controller listener needs a protocol";
            return Err(missing(PROTOCOL_MAP, hint));
        }
        return Ok(protocols);
    }
    let mut protocols = BTreeMap::new();
    for entry in values.list(PROTOCOL_MAP) {
        let (name, protocol) = entry.rsplit_once(':').unwrap_or((entry, ""));
        let Some(protocol) = SecurityProtocol::from_name(protocol.trim()) else {
            let expected = "must be NAME:PROTOCOL with PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL";
            return Err(invalid(PROTOCOL_MAP, entry, expected));
        };
        if protocols.insert(name.trim().to_ascii_uppercase(), protocol).is_some_and(|other| other != protocol) {
            return Err(invalid(PROTOCOL_MAP, entry, "a listener can have only one protocol"));
        }
    }
    Ok(protocols)
}

/// Returns the listeners on which this process accepts or opens connections, with their protocols.
pub(crate) fn in_use(config: &BrokerConfig, values: &ConfigValues) -> Result<NodeListeners, ConfigError> {
    let protocols = protocols(values)?;
    let look_up = |key: &str, name: String| match protocols.get(&name) {
        Some(protocol) => Ok((name, *protocol)),
        None => {
            let expected = format!("listener {name} has no protocol; add `{name}:<protocol>` to {PROTOCOL_MAP}");
            Err(values.invalid(key, &expected))
        }
    };
    // `parse_listeners` reports a malformed list, and requires the inter-broker listener to be in it.
    let bound = parse_list(values, LISTENERS).unwrap_or_default().into_iter();
    let bound: BTreeMap<_, _> = bound.map(|listener| look_up(LISTENERS, listener.name)).collect::<Result<_, _>>()?;
    let controllers = controller_names(values).into_iter().map(|name| look_up(CONTROLLER_NAMES, name));
    let controller = controllers.collect::<Result<Vec<_>, _>>()?.into_iter().next();
    let inter_broker = bound.get_key_value(&config.inter_broker_listener).map(|(name, it)| (name.clone(), *it));
    Ok(NodeListeners { bound, inter_broker, controller })
}

/// Sets the bound and the advertised listeners of both roles, and the inter-broker listener.
pub(crate) fn parse_listeners(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let bound = parse_list(values, LISTENERS)?;
    let controller_names = controller_names(values);
    require_distinct_ports(&bound, values)?;
    (config.controller_listeners, config.listeners) =
        bound.into_iter().partition(|listener| controller_names.contains(&listener.name));
    // The first name selects the listener that other nodes connect to.
    config.controller_listeners.sort_by_key(|listener| controller_names.iter().position(|name| *name == listener.name));
    check_roles(config, values, &controller_names)?;
    let advertised = parse_list(values, ADVERTISED)?;
    if let Some(listener) = advertised.iter().find(|listener| listener.host == "0.0.0.0") {
        return Err(invalid(ADVERTISED, &listener.to_string(), "clients cannot connect to 0.0.0.0"));
    }
    let (of_controller, of_broker): (Vec<_>, Vec<_>) =
        advertised.into_iter().partition(|listener| controller_names.contains(&listener.name));
    let advertise = |bound: &Listener| {
        to_advertised(of_controller.iter().find(|listener| listener.name == bound.name).unwrap_or(bound))
    };
    config.advertised_controller_listeners = config.controller_listeners.iter().map(advertise).collect();
    if config.has_role(ProcessRole::Broker) {
        config.advertised_listeners = advertised_broker_listeners(&config.listeners, &of_broker, values)?;
        select_inter_broker_listener(config, values)?;
    }
    Ok(())
}

/// Requires that two listeners share a port only if one has an IPv4 address and the other an IPv6 address.
fn require_distinct_ports(listeners: &[Listener], values: &ConfigValues) -> Result<(), ConfigError> {
    let is_ipv4 = |listener: &Listener| listener.host.parse().ok().map(|ip: IpAddr| ip.is_ipv4());
    for (position, one) in listeners.iter().enumerate().filter(|(_, listener)| listener.port != 0) {
        for other in listeners[position + 1..].iter().filter(|other| other.port == one.port) {
            if is_ipv4(one).zip(is_ipv4(other)).is_none_or(|(one, other)| one == other) {
                let expected = format!(
                    "{} and {} can share a port only if one has an IPv4 address and the other an IPv6 address",
                    one.name, other.name
                );
                return Err(values.invalid(LISTENERS, &expected));
            }
        }
    }
    Ok(())
}

/// Requires listeners for each role of the process, and none for a role that it does not have.
fn check_roles(config: &BrokerConfig, values: &ConfigValues, controller_names: &[String]) -> Result<(), ConfigError> {
    let reject = |expected: &str| Err(values.invalid(LISTENERS, expected));
    if controller_names.is_empty() {
        return Err(missing(CONTROLLER_NAMES, "name the listener of the controllers, such as `CONTROLLER`"));
    }
    let is_bound = |name: &str| config.controller_listeners.iter().any(|listener| listener.name == name);
    if config.has_role(ProcessRole::Controller)
        && let Some(name) = controller_names.iter().find(|name| !is_bound(name))
    {
        return reject(&format!("a controller needs every listener in {CONTROLLER_NAMES}; add `{name}://:9093`"));
    }
    if config.has_role(ProcessRole::Broker) && config.listeners.is_empty() {
        return reject(&format!("a broker needs a listener that is not in {CONTROLLER_NAMES}"));
    }
    match (&config.roles[..], config.listeners.first(), config.controller_listeners.first()) {
        ([ProcessRole::Broker], _, Some(Listener { name, .. })) => {
            reject(&format!("{name} is a controller listener; remove it, or set process.roles=broker,controller"))
        }
        ([ProcessRole::Controller], Some(Listener { name, .. }), _) => {
            reject(&format!("{name} is not in {CONTROLLER_NAMES}; remove it, or set process.roles=broker,controller"))
        }
        _ => Ok(()),
    }
}

/// Returns the listeners that a broker registers: those in `advertised.listeners` if it is set, or else all of them.
fn advertised_broker_listeners(
    bound: &[Listener],
    explicit: &[Listener],
    values: &ConfigValues,
) -> Result<Vec<Listener>, ConfigError> {
    if !values.is_set(ADVERTISED) {
        if bound.iter().any(|listener| listener.host == "0.0.0.0") {
            return Err(missing(ADVERTISED, "a listener binds 0.0.0.0; specify the address that clients should use"));
        }
        return Ok(bound.iter().map(to_advertised).collect());
    }
    if let Some(unbound) = explicit.iter().find(|listener| bound.iter().all(|other| other.name != listener.name)) {
        return Err(invalid(ADVERTISED, &unbound.to_string(), &format!("{} is not in {LISTENERS}", unbound.name)));
    }
    if explicit.is_empty() {
        return Err(values.invalid(ADVERTISED, "a broker must advertise a listener for clients"));
    }
    Ok(explicit.iter().map(to_advertised).collect())
}

/// Leaves the host of a wildcard address empty, so that the process advertises the name of its machine.
fn to_advertised(listener: &Listener) -> Listener {
    let host = if listener.is_wildcard() { String::new() } else { listener.host.clone() };
    Listener { host, ..listener.clone() }
}

fn select_inter_broker_listener(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let key = if values.is_set(INTER_BROKER_NAME) { INTER_BROKER_NAME } else { INTER_BROKER_PROTOCOL };
    let name = values.text(key).to_ascii_uppercase();
    if key == INTER_BROKER_NAME && values.is_set(INTER_BROKER_PROTOCOL) {
        return Err(values.invalid(key, &format!("set either this key or {INTER_BROKER_PROTOCOL}")));
    }
    let advertised = &mut config.advertised_listeners;
    let Some(position) = advertised.iter().position(|listener| listener.name == name) else {
        let names: Vec<&str> = advertised.iter().map(|listener| listener.name.as_str()).collect();
        let expected = format!(
            "brokers cannot connect to each other through {name}, which is not an advertised broker listener; set \
             {INTER_BROKER_NAME} to one of: {}",
            names.join(", ")
        );
        return Err(values.invalid(key, &expected));
    };
    advertised[..=position].rotate_right(1);
    config.inter_broker_listener = name;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read;

    const CONTROLLER: [(&str, &str); 3] =
        [("process.roles", "controller"), ("node.id", "3"), (LISTENERS, "CONTROLLER://127.0.0.1:9093")];
    const TWO_LISTENERS: [(&str, &str); 3] = [
        (LISTENERS, "EXTERNAL://:9094,INTERNAL://:9092"),
        (PROTOCOL_MAP, "CONTROLLER:PLAINTEXT,INTERNAL:PLAINTEXT,EXTERNAL:PLAINTEXT"),
        (INTER_BROKER_NAME, "INTERNAL"),
    ];

    fn texts(listeners: &[Listener]) -> String {
        listeners.iter().map(Listener::to_string).collect::<Vec<_>>().join(",")
    }

    fn advertised(pairs: &[(&str, &str)]) -> String {
        texts(&read(pairs).unwrap().advertised_listeners)
    }

    /// Asserts that each case is rejected with an error about its first key.
    fn assert_rejected(base: &[(&str, &str)], cases: &[&[(&str, &str)]]) {
        for case in cases {
            let Err(error) = read(&[base, case].concat()) else { panic!("{case:?} was accepted") };
            assert!(error.to_string().contains(&format!("`{}`", case[0].0)), "{case:?}: {error}");
        }
    }

    #[test]
    fn addresses_are_accepted_in_every_form_that_kafka_accepts() {
        for (text, expected) in [
            ("PLAINTEXT://:9092", "PLAINTEXT://:9092"),
            ("plaintext://my_host-1.example.com:0", "PLAINTEXT://my_host-1.example.com:0"),
            (" PLAINTEXT://[::1]:9092 , ", "PLAINTEXT://[::1]:9092"),
            ("PLAINTEXT://::1:9092", "PLAINTEXT://[::1]:9092"),
            ("PLAINTEXT://[fe80::1%eth0]:9092", "PLAINTEXT://[fe80::1%eth0]:9092"),
            ("PLAINTEXT://[::]:9092", "PLAINTEXT://:9092"),
            ("PLAINTEXT://a:1,PLAINTEXT://a:1", "PLAINTEXT://a:1"),
        ] {
            assert_eq!(advertised(&[(LISTENERS, text)]), expected);
            assert_eq!(advertised(&[(ADVERTISED, text)]), expected);
        }
    }

    #[test]
    fn each_listener_has_its_own_advertised_address_and_the_inter_broker_listener_is_first() {
        let with = |text| advertised(&[&TWO_LISTENERS[..], &[(ADVERTISED, text)]].concat());
        assert_eq!(with("external://public:1, internal://b:1"), "INTERNAL://b:1,EXTERNAL://public:1");
        assert_eq!(with("INTERNAL://b:1,CONTROLLER://b:2"), "INTERNAL://b:1", "only listed listeners are advertised");
        assert_eq!(advertised(&TWO_LISTENERS), "INTERNAL://:9092,EXTERNAL://:9094");
    }

    #[test]
    fn port_is_shared_only_between_ipv4_and_ipv6() {
        let is_valid = |text| read(&[&TWO_LISTENERS[..], &[(LISTENERS, text)]].concat()).is_ok();
        assert!(is_valid("INTERNAL://127.0.0.1:1,EXTERNAL://[::1]:1") && is_valid("INTERNAL://:0,EXTERNAL://:0"));
        for text in ["INTERNAL://127.0.0.1:1,EXTERNAL://127.0.0.2:1", "INTERNAL://:1,EXTERNAL://[::1]:1"] {
            assert!(!is_valid(text), "{text}");
        }
    }

    #[test]
    fn combined_node_advertises_its_controller_listener_separately() {
        let combined = [
            ("process.roles", "controller, broker"),
            ("node.id", "3"),
            (LISTENERS, "CONTROLLER://0.0.0.0:9093,PLAINTEXT://:9092"),
        ];
        let both = |pairs: &[(&str, &str)]| {
            let config = read(&[&combined, pairs].concat()).unwrap();
            [texts(&config.advertised_listeners), texts(&config.advertised_controller_listeners)]
        };
        assert_eq!(both(&[]), ["PLAINTEXT://:9092", "CONTROLLER://:9093"]);
        assert_eq!(both(&[(ADVERTISED, "PLAINTEXT://a:1,CONTROLLER://a:2")]), ["PLAINTEXT://a:1", "CONTROLLER://a:2"]);
    }

    #[test]
    fn listeners_that_kafka_rejects_are_rejected() {
        assert_rejected(
            &[],
            &[
                &[(LISTENERS, "127.0.0.1:9092")],
                &[(LISTENERS, "PLAINTEXT://a")],
                &[(LISTENERS, "PLAINTEXT://a b:1")],
                &[(LISTENERS, "PLAINTEXT://a:65536")],
                &[(LISTENERS, "PLAINTEXT://a:1,plaintext://a:2")],
                &[(LISTENERS, "PLAINTEXT://a:1,EXTERNAL://a:2")],
                &[(LISTENERS, "PLAINTEXT://a:1,CONTROLLER://a:2")],
                &[(LISTENERS, "")],
                &[(ADVERTISED, ""), (LISTENERS, "PLAINTEXT://0.0.0.0:1")],
                &[(ADVERTISED, "PLAINTEXT://0.0.0.0:1")],
                &[(ADVERTISED, "PLAINTEXT://a:1,SSL://a:2")],
                &[(ADVERTISED, "CONTROLLER://a:1")],
                &[(CONTROLLER_NAMES, "CONTROLLER"), (PROTOCOL_MAP, "PLAINTEXT:PLAINTEXT")],
                &[(INTER_BROKER_NAME, "CONTROLLER")],
                &[(INTER_BROKER_NAME, "PLAINTEXT"), (INTER_BROKER_PROTOCOL, "PLAINTEXT")],
                &[(INTER_BROKER_PROTOCOL, "SASL_PLAINTEXT")],
            ],
        );
        assert_rejected(&TWO_LISTENERS, &[&[(INTER_BROKER_NAME, "INTERNAL"), (ADVERTISED, "EXTERNAL://a:1")]]);
        assert_rejected(
            &CONTROLLER,
            &[&[(LISTENERS, "CONTROLLER://:1,PLAINTEXT://:2")], &[(LISTENERS, "PLAINTEXT://:2")]],
        );
    }

    #[test]
    fn malformed_or_missing_protocol_is_rejected_for_both_roles() {
        let cases: &[&[(&str, &str)]] = &[
            &[(PROTOCOL_MAP, "PLAINTEXT:PLAINTEXT,CONTROLLER:SSL,CONTROLLER:PLAINTEXT")],
            &[(PROTOCOL_MAP, "CONTROLLER:TLS")],
            &[(PROTOCOL_MAP, "CONTROLLER")],
        ];
        assert_rejected(&[], cases);
        assert_rejected(&CONTROLLER, cases);
        assert_rejected(&[], &[&[(PROTOCOL_MAP, ""), (LISTENERS, "PLAINTEXT://:1,SSL://:2")]]);
    }

    #[test]
    fn protocol_map_may_list_unused_secure_listeners() {
        let map = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        for role in [&[][..], &CONTROLLER] {
            read(&[role, &[(PROTOCOL_MAP, map)]].concat()).expect("no listener in use requires security");
        }
    }
}
