//! The processes, ports, directories and configs of `sakia dev`.
//!
//! | process | node.id | zone | Kafka | controller | HTTP |
//! | --- | --- | --- | --- | --- | --- |
//! | broker | 1 | az1 | 9092 | | 9645 |
//! | broker | 2 | az2 | 9192 | | 9745 |
//! | controller | 3 | az3 | | 9093 | 9845 |
//! | bucket | | | | | 9000 |
//! | console | | | | | 9644 |
//!
//! With `--secure`, the brokers also listen for each other on 9094 and 9194.
//!
//! All ports are offsets from one base port (9000), so that tests can run several clusters side by side.

use std::path::PathBuf;

use sakia_cli::properties::Properties;
use sakia_client::BrokerAddress;

use sakia_config::{BROKER_KEYS, ProcessRole, find_key};

pub(super) const ACCESS_KEY: &str = "sakia";
pub(super) const SECRET_KEY: &str = "sakia-secret";
pub(super) const PORT_BASE: u16 = 9000;
/// The offset of the highest port from the base port.
pub(super) const PORT_SPAN: u16 = 845;
/// The offset of a secured broker's inter-broker port from its client port.
const INTERNAL_PORT_OFFSET: u16 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClusterProcess {
    Bucket,
    Controller,
    Broker(u16),
    Console,
}

impl ClusterProcess {
    /// All processes in startup order. They stop in reverse order.
    pub(super) const ALL: [Self; 5] = [Self::Bucket, Self::Controller, Self::Broker(1), Self::Broker(2), Self::Console];
    pub(super) const BROKERS: [Self; 2] = [Self::Broker(1), Self::Broker(2)];

    pub(super) fn of_node(node: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|member| member.node() == Some(node))
    }

    pub(super) fn is_broker(self) -> bool {
        matches!(self, Self::Broker(_))
    }

    pub(super) fn node(self) -> Option<u16> {
        match self {
            Self::Bucket | Self::Console => None,
            Self::Controller => Some(3),
            Self::Broker(node) => Some(node),
        }
    }

    pub(super) fn zone(self) -> Option<String> {
        self.node().map(|node| format!("az{node}"))
    }

    /// Returns the base name of the process's directory and files.
    pub(super) fn file_name(self) -> String {
        match self {
            Self::Bucket => "bucket".to_owned(),
            Self::Controller => "controller-3".to_owned(),
            Self::Broker(node) => format!("broker-{node}"),
            Self::Console => "console".to_owned(),
        }
    }

    /// Returns the name used in messages.
    pub(super) fn name(self) -> String {
        self.file_name().replace('-', " ")
    }
}

/// The location of one development cluster.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) data: PathBuf,
    pub(super) port_base: u16,
    pub(super) partitions: u16,
    pub(super) is_secure: bool,
    /// The bytes per second of the background workload, if there is one.
    pub(super) load_rate: Option<u64>,
}

impl Layout {
    pub(super) fn port(&self, member: ClusterProcess) -> u16 {
        let offset = match member {
            ClusterProcess::Bucket => 0,
            ClusterProcess::Controller => 93,
            ClusterProcess::Broker(node) => 92 + 100 * (node - 1),
            ClusterProcess::Console => 644,
        };
        self.port_base + offset
    }

    /// Returns the port of a node's metrics and probes.
    pub(super) fn http_port(&self, member: ClusterProcess) -> Option<u16> {
        member.node().map(|node| self.port_base + 645 + 100 * (node - 1))
    }

    pub(super) fn address(&self, member: ClusterProcess) -> BrokerAddress {
        BrokerAddress::new("127.0.0.1", self.port(member))
    }

    /// Returns the address at which other nodes reach a process.
    pub(super) fn internal_address(&self, member: ClusterProcess) -> BrokerAddress {
        let offset = if self.is_secure && member.is_broker() { INTERNAL_PORT_OFFSET } else { 0 };
        BrokerAddress::new("127.0.0.1", self.port(member) + offset)
    }

    pub(super) fn bootstrap_servers(&self) -> String {
        format!("{},{}", self.address(ClusterProcess::Broker(1)), self.address(ClusterProcess::Broker(2)))
    }

    /// Returns the URL of a process's HTTP listener, without a path.
    pub(super) fn http_origin(&self, member: ClusterProcess) -> String {
        let scheme = if self.is_secure && member != ClusterProcess::Bucket { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.http_port(member).unwrap_or(self.port(member)))
    }

    pub(super) fn secure_dir(&self) -> PathBuf {
        self.data.join("secure")
    }

    pub(super) fn dir(&self, member: ClusterProcess) -> PathBuf {
        self.data.join(member.file_name())
    }

    pub(super) fn properties_file(&self, member: ClusterProcess) -> PathBuf {
        self.data.join(format!("{}.properties", member.file_name()))
    }

    pub(super) fn logs(&self) -> PathBuf {
        self.data.join("logs")
    }

    pub(super) fn log_file(&self, member: ClusterProcess) -> PathBuf {
        self.logs().join(format!("{}.log", member.file_name()))
    }

    pub(super) fn lock_file(&self) -> PathBuf {
        self.data.join("dev.lock")
    }

    pub(super) fn storage_url(&self) -> String {
        let port = self.port(ClusterProcess::Bucket);
        format!("s3://sakia-wal/dev?endpoint=http://127.0.0.1:{port}&region=us-east-1&path-style=true")
    }

    /// Returns the config of a broker or controller. The other processes are not nodes.
    pub(super) fn properties(&self, member: ClusterProcess) -> Option<Properties> {
        let node = member.node()?;
        let (role, role_name, listener) = match member {
            ClusterProcess::Controller => (ProcessRole::Controller, "controller", "CONTROLLER"),
            _ => (ProcessRole::Broker, "broker", "PLAINTEXT"),
        };
        let mut properties = self.cluster_properties();
        let own = [
            ("process.roles", role_name.to_owned()),
            ("node.id", node.to_string()),
            ("broker.rack", member.zone().expect("every node has a zone")),
            ("listeners", format!("{listener}://{}", self.address(member))),
            ("log.dirs", self.dir(member).display().to_string()),
            ("http.port", self.http_port(member).expect("every node has an HTTP port").to_string()),
        ];
        properties.retain(|name, _| find_key(BROKER_KEYS, name).is_some_and(|key| key.is_read_by(role)));
        properties.extend(own.map(|(key, value)| (key.to_owned(), value)));
        if self.is_secure {
            properties.extend(super::secure::node_properties(self, member));
        }
        Some(properties)
    }

    /// Returns the configs that all nodes share.
    fn cluster_properties(&self) -> Properties {
        let voters = format!("3@{}", self.address(ClusterProcess::Controller));
        let url = self.storage_url();
        let partitions = self.partitions.to_string();
        let tier = url.replacen("/dev?", "/dev-tier?", 1);
        let texts: [(&str, &str); 24] = [
            ("controller.quorum.voters", &voters),
            ("controller.quorum.founding.enable", "true"),
            ("controller.listener.names", "CONTROLLER"),
            ("num.partitions", &partitions),
            ("default.replication.factor", "2"),
            ("offsets.topic.replication.factor", "2"),
            ("transaction.state.log.num.partitions", "4"),
            ("transaction.state.log.replication.factor", "2"),
            ("transaction.state.log.min.isr", "1"),
            ("min.insync.replicas", "1"),
            ("broker.session.timeout.ms", "3000"),
            ("group.initial.rebalance.delay.ms", "0"),
            // The defaults assume that a broker has the machine to itself.
            ("shards", "1"),
            ("shard.cpus", "none"),
            ("memory.budget.bytes", "1280MiB"),
            ("remote.wal.storage.url", &url),
            // Even a single record passes through the bucket, as in KIP-1176.
            ("remote.wal.adaptive.enable", "false"),
            ("remote.log.price.list", "s3"),
            ("remote.log.storage.system.enable", "true"),
            ("remote.log.storage.url", &tier),
            ("remote.log.metadata.topic.replication.factor", "2"),
            ("remote.log.metrics.cost.attribution.enabled", "true"),
            ("auto.create.topics.enable", "true"),
            ("http.host", "127.0.0.1"),
        ];
        let for_load = self.load_rate.map(|_| super::load::NODE_CONFIGS).into_iter().flatten();
        texts.into_iter().chain(for_load).map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Returns the paths that `--fresh` deletes.
    pub(super) fn persistent_paths(&self) -> Vec<PathBuf> {
        let mut paths = vec![self.logs(), self.secure_dir()];
        for member in ClusterProcess::ALL {
            paths.extend([self.dir(member), self.properties_file(member)]);
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use sakia_config::BrokerConfig;

    use super::*;

    fn layout() -> Layout {
        Layout { data: PathBuf::from("/d"), port_base: PORT_BASE, partitions: 6, is_secure: false, load_rate: None }
    }

    #[test]
    fn default_ports_are_the_conventional_ones() {
        let layout = layout();
        let ports = ClusterProcess::ALL.map(|member| (layout.port(member), layout.http_port(member)));
        assert_eq!(ports, [(9000, None), (9093, Some(9845)), (9092, Some(9645)), (9192, Some(9745)), (9644, None)]);
        let highest = ports.into_iter().filter_map(|(_, http)| http).max();
        assert_eq!(highest, Some(PORT_BASE + PORT_SPAN));
    }

    #[test]
    fn generated_configs_are_valid_and_produce_no_warnings() {
        for (member, is_secure) in ClusterProcess::ALL.into_iter().flat_map(|member| [(member, false), (member, true)])
        {
            let Some(properties) = (Layout { is_secure, load_rate: Some(1_000), ..layout() }).properties(member) else {
                continue;
            };
            let (config, warnings) = BrokerConfig::from_properties(&properties).expect("valid");
            assert!(warnings.is_empty(), "{warnings:?}");
            assert_eq!(config.has_role(ProcessRole::Controller), member == ClusterProcess::Controller);
            assert_eq!(config.rack, member.zone());
            assert_eq!(config.wal.enabled, config.has_role(ProcessRole::Broker));
            assert!(config.replica.rack_aware && !config.topic_defaults.wal_adaptive);
        }
    }

    #[test]
    fn members_are_found_by_node() {
        assert_eq!(ClusterProcess::of_node(2), Some(ClusterProcess::Broker(2)));
        assert_eq!(ClusterProcess::of_node(3), Some(ClusterProcess::Controller));
        assert_eq!(ClusterProcess::of_node(4), None);
    }
}
