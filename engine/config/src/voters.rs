//! Parses the keys that tell a node how to find the controller quorum, and whether it may found a new one.
//!
//! These keys only get a node started. Once a quorum exists, its voters and their addresses come from the metadata log.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use sakia_metadata::feature::FORMAT_LEVELS;
use sakia_metadata::image::FeatureRange;
use sakia_protocol::ids::BrokerId;
use sakia_security::sasl::scram::InitialScramUser;

use crate::secrets::HIDDEN;
use crate::values::{invalid, missing};
use crate::{BrokerConfig, ConfigError, ConfigValues, ProcessRole};

const VOTERS: &str = "controller.quorum.voters";
const INITIAL_CONTROLLERS: &str = "initial.controllers";
const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControllerAddress {
    pub host: String,
    pub port: u16,
}

/// An initial voter of the controller quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voter {
    /// The controller's `node.id`.
    pub id: BrokerId,
    pub address: ControllerAddress,
}

/// How a node finds the controller quorum. At least one of the two lists is not empty.
#[derive(Clone, Debug)]
pub struct QuorumConfig {
    /// `controller.quorum.voters`, or else `initial.controllers`.
    pub voters: Vec<Voter>,
    /// `controller.quorum.bootstrap.servers`.
    pub bootstrap_servers: Vec<ControllerAddress>,
    /// Whether this node is a controller whose only bootstrap server is its own listener. With an empty metadata log,
    /// it founds a quorum of one.
    pub is_standalone: bool,
    /// `controller.quorum.auto.join.enable`.
    pub auto_join: bool,
    /// `controller.quorum.founding.enable`, if it is set.
    pub founding_enabled: Option<bool>,
    /// `controller.quorum.founding.permit.file`.
    pub founding_permit_file: Option<PathBuf>,
    /// `controller.quorum.founding.delay.ms`.
    pub founding_delay: Duration,
    /// The levels of `sakia.version` that this node supports. No key sets them, but a test can act as another release.
    pub format_levels: FeatureRange,
    /// `initial.scram.users`.
    pub initial_scram_users: Vec<InitialScramUser>,
}

impl Default for QuorumConfig {
    fn default() -> Self {
        Self {
            voters: Vec::new(),
            bootstrap_servers: Vec::new(),
            is_standalone: false,
            auto_join: false,
            founding_enabled: None,
            founding_permit_file: None,
            founding_delay: Duration::ZERO,
            format_levels: FORMAT_LEVELS,
            initial_scram_users: Vec::new(),
        }
    }
}

pub(crate) fn parse_initial_scram_users(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let name = "initial.scram.users";
    let users = InitialScramUser::parse_list(values.properties().get(name).map_or("", String::as_str));
    config.quorum.initial_scram_users = users.map_err(|error| invalid(name, HIDDEN, &error.to_string()))?;
    Ok(())
}

#[expect(clippy::unnecessary_wraps, reason = "`Effect::Parse` requires this signature")]
pub(crate) fn parse_founding(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let name = "controller.quorum.founding.enable";
    config.quorum.founding_enabled = values.is_set(name).then(|| values.get(name).is_true());
    Ok(())
}

impl QuorumConfig {
    pub fn addresses(&self) -> impl Iterator<Item = &ControllerAddress> {
        self.voters.iter().map(|voter| &voter.address).chain(&self.bootstrap_servers)
    }
}

pub(crate) fn parse_voters(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let key = if values.list(VOTERS).next().is_some() { VOTERS } else { INITIAL_CONTROLLERS };
    let voter = |text| parse_voter(text).ok_or_else(|| invalid(key, text, "must have the form id@host:port"));
    let server =
        |text| parse_address(text).ok_or_else(|| invalid(BOOTSTRAP_SERVERS, text, "must have the form host:port"));
    let voters: Vec<Voter> = values.list(key).map(voter).collect::<Result<_, _>>()?;
    let servers: Vec<ControllerAddress> = values.list(BOOTSTRAP_SERVERS).map(server).collect::<Result<_, _>>()?;
    if voters.is_empty() && servers.is_empty() {
        return Err(missing(VOTERS, "list the controllers, such as `3@127.0.0.1:9093`"));
    }
    validate(&voters, !servers.is_empty(), config).map_err(|reason| values.invalid(key, reason))?;
    config.quorum.is_standalone = voters.is_empty()
        && config.has_role(ProcessRole::Controller)
        && servers.iter().all(|server| is_own_listener(server, config));
    config.quorum.voters = voters;
    config.quorum.bootstrap_servers = servers;
    Ok(())
}

/// Parses `id@host:port`. A directory ID after the port, as `kafka-storage --initial-controllers` takes it, is ignored.
fn parse_voter(text: &str) -> Option<Voter> {
    let (id, address) = text.split_once('@')?;
    let without_directory = || parse_address(address.rsplit_once(':').filter(|(_, id)| id.len() == 22)?.0);
    let address = parse_address(address).or_else(without_directory)?;
    Some(Voter { id: BrokerId::from_wire(id.trim().parse().ok()?)?, address })
}

/// Parses `host:port`. As in Java, an empty host is the loopback address; single-node deployments write `1@:9093`.
fn parse_address(text: &str) -> Option<ControllerAddress> {
    let text = text.split_once("://").map_or(text, |(_, address)| address);
    let (host, port) = text.trim().rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let host = if host.is_empty() { "localhost" } else { host };
    Some(ControllerAddress { host: host.to_owned(), port: port.parse().ok()? })
}

/// Returns whether `address` names a controller listener of this node.
///
/// Names are compared without resolving them. A name that resolves to several controllers, such as that of a Kubernetes
/// Service, must not make any of them found a cluster.
fn is_own_listener(address: &ControllerAddress, config: &BrokerConfig) -> bool {
    let is_loopback = |host: &str| matches!(host, "localhost" | "127.0.0.1" | "::1");
    let is_wildcard = |host: &str| matches!(host, "" | "0.0.0.0" | "::");
    let accepts_loopback = |host: &str| is_loopback(host) || is_wildcard(host);
    let listeners = config.controller_listeners.iter().chain(&config.advertised_controller_listeners);
    listeners.filter(|listener| listener.port == address.port).any(|listener| {
        listener.host.eq_ignore_ascii_case(&address.host)
            || (is_loopback(&address.host) && accepts_loopback(&listener.host))
            || (is_wildcard(&listener.host) && is_own_broker_host(&address.host, config))
    })
}

/// Returns whether other brokers reach this node's broker at `host`. A host with another port than the listener's is
/// not enough, because it may be a proxy for several nodes.
fn is_own_broker_host(host: &str, config: &BrokerConfig) -> bool {
    config.advertised_listeners.first().is_some_and(|advertised| {
        advertised.host.eq_ignore_ascii_case(host)
            && config.listeners.iter().any(|bound| bound.name == advertised.name && bound.port == advertised.port)
    })
}

/// Validates the list of voters. The error describes the requirement that it violates.
fn validate(voters: &[Voter], has_bootstrap_servers: bool, config: &BrokerConfig) -> Result<(), &'static str> {
    let ids: BTreeSet<_> = voters.iter().map(|voter| voter.id).collect();
    if ids.len() < voters.len() {
        return Err("must not contain duplicate node IDs");
    }
    let addresses: BTreeSet<_> = voters.iter().map(|voter| (&voter.address.host, voter.address.port)).collect();
    if addresses.len() < voters.len() {
        return Err("must not contain duplicate addresses");
    }
    match (config.has_role(ProcessRole::Controller), ids.contains(&config.node_id)) {
        (true, false) if !has_bootstrap_servers => {
            Err("must include this controller's node.id; a controller that joins an existing quorum sets \
             controller.quorum.bootstrap.servers instead")
        }
        (false, true) => Err("must not include this broker's node.id; controllers need their own IDs"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKER: [(&str, &str); 2] = [("process.roles", "broker"), ("listeners", "PLAINTEXT://b:9092")];
    const CONTROLLER: [(&str, &str); 2] = [("process.roles", "controller"), ("listeners", "CONTROLLER://:9093")];

    fn read(role: [(&str, &str); 2], pairs: &[(&str, &str)]) -> Option<QuorumConfig> {
        let all = [("node.id", "3"), ("log.dirs", "/data")].iter().chain(&role).chain(pairs);
        let properties = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        BrokerConfig::from_properties(&properties).ok().map(|(config, _)| config.quorum)
    }

    #[test]
    fn valid_voter_lists_are_parsed_and_invalid_ones_are_rejected() {
        let ids = |role, text| {
            read(role, &[(VOTERS, text)]).map(|quorum| quorum.voters.iter().map(|voter| voter.id.get()).collect())
        };
        assert_eq!(ids(CONTROLLER, "3@a:1, 4@b:1,5@a:2"), Some(vec![3, 4, 5]));
        assert_eq!(ids(CONTROLLER, "4@a:1,5@b:1"), None, "the list omits this controller");
        assert_eq!(ids(BROKER, "4@a:1,5@b:1"), Some(vec![4, 5]));
        for text in ["3@a:1,4@b:1", "4@a:1,4@b:1", "4@a:1,5@a:1", "4@a", "a:1", "-1@a:1", "4@a:x", "4@a:1:x", ""] {
            assert_eq!(ids(BROKER, text), None, "{text}");
        }
    }

    #[test]
    fn voter_may_have_an_ipv6_address_and_a_directory_id() {
        let address = ControllerAddress { host: "::1".to_owned(), port: 9093 };
        for text in ["4@[::1]:9093", "4@[::1]:9093:JEXY6aqzQY-32P5TStzaFg"] {
            assert_eq!(parse_voter(text), Some(Voter { id: BrokerId::new(4), address: address.clone() }));
        }
    }

    #[test]
    fn empty_host_is_the_loopback_address() {
        let quorum = read(CONTROLLER, &[(VOTERS, "3@:9093"), (BOOTSTRAP_SERVERS, ":9093")]).unwrap();
        assert_eq!(quorum.addresses().map(|address| &address.host).collect::<Vec<_>>(), ["localhost"; 2]);
    }

    #[test]
    fn combined_node_is_standalone_at_the_host_that_its_broker_advertises() {
        let role = [("process.roles", "broker,controller"), ("listeners", "PLAINTEXT://:9092,CONTROLLER://:9093")];
        let is_standalone = |advertised| {
            let pairs = [(BOOTSTRAP_SERVERS, "kafka:9093"), ("advertised.listeners", advertised)];
            read(role, &pairs).expect("the config is valid").is_standalone
        };
        let advertised = ["PLAINTEXT://kafka:9092", "PLAINTEXT://kafka:19092", "PLAINTEXT://kafka-1:9092"];
        assert_eq!(advertised.map(is_standalone), [true, false, false]);
    }

    #[test]
    fn controller_is_standalone_only_if_it_is_its_own_only_bootstrap_server() {
        let is_standalone = |role, servers| {
            let pairs = [(BOOTSTRAP_SERVERS, servers), ("advertised.listeners", "CONTROLLER://c3:9093")];
            read(role, &pairs).expect("the config is valid").is_standalone
        };
        for servers in ["localhost:9093", "127.0.0.1:9093", "C3:9093"] {
            assert!(is_standalone(CONTROLLER, servers), "{servers}");
        }
        for servers in ["c4:9093", "localhost:9094", "c3:9093,c4:9093", "controllers:9093"] {
            assert!(!is_standalone(CONTROLLER, servers), "{servers}");
        }
        assert!(!read(BROKER, &[(BOOTSTRAP_SERVERS, "localhost:9093")]).unwrap().is_standalone);
    }
}
