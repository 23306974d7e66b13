//! The typed configuration of a broker or controller process.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_protocol::ids::BrokerId;
use sakia_security::config::SecurityConfig;
use sakia_security::quota::{ConnectionQuotaConfig, QuotaWindow};

use crate::keys::Effect;
use crate::values::{first_error, invalid, missing};
use crate::wal::HEDGE_PERCENT;
use crate::{
    BROKER_KEYS, CleanerConfig, ConfigError, ConfigKey, ConfigValues, ConfigWarning, DynamicValues, GroupConfigs,
    HostResources, IoDriverChoice, Listener, MemoryConfig, QuorumConfig, RawProperties, ShardCpus, ShareBrokerConfig,
    TieredStorageConfig, TopicConfig, WalConfig, ZoneRanges, group, security, tiered, wal,
};

/// A value of `process.roles`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessRole {
    Broker,
    Controller,
}

#[derive(Clone, Debug, Default)]
pub struct ReplicaConfig {
    /// `replica.lag.time.max.ms`.
    pub max_lag: Duration,
    /// `num.replica.fetchers`, which is at least 1.
    pub fetchers: u8,
    /// `replica.fetch.wait.max.ms`.
    pub max_fetch_wait: Duration,
    /// `replica.fetch.max.bytes`.
    pub max_partition_fetch_bytes: usize,
    /// `replica.fetch.response.max.bytes`.
    pub max_response_bytes: usize,
    /// `follower.fetch.last.tiered.offset.enable`.
    pub fetch_last_tiered_offset: bool,
    /// `replica.high.watermark.checkpoint.interval.ms`.
    pub checkpoint_interval: Duration,
    /// Whether `replica.selector.class` directs consumers to a replica in their rack.
    pub rack_aware: bool,
}

#[derive(Clone, Debug, Default)]
pub struct GroupConfig {
    /// `offsets.topic.num.partitions`.
    pub partitions: usize,
    /// `offsets.topic.replication.factor`.
    pub replication_factor: usize,
    /// `offsets.topic.segment.bytes`.
    pub segment_bytes: u64,
    /// `offsets.retention.minutes`.
    pub offsets_retention: Duration,
    /// `offsets.retention.check.interval.ms`.
    pub offsets_retention_check_interval: Duration,
    /// `offsets.commit.timeout.ms`.
    pub commit_timeout: Duration,
    /// `offset.metadata.max.bytes`.
    pub max_offset_metadata_bytes: usize,
    /// `group.initial.rebalance.delay.ms`.
    pub initial_rebalance_delay: Duration,
    /// `group.min.session.timeout.ms`.
    pub min_session_timeout: Duration,
    /// `group.max.session.timeout.ms`.
    pub max_session_timeout: Duration,
    /// `group.max.size`.
    pub max_group_size: usize,
    /// Whether `group.coordinator.rebalance.protocols` includes `consumer`.
    pub consumer_protocol_enabled: bool,
    /// Whether it includes `streams`.
    pub streams_protocol_enabled: bool,
    /// The config of a group that has no overrides.
    pub defaults: GroupConfigs,
}

#[derive(Clone, Debug, Default)]
pub struct TransactionConfig {
    /// `transaction.state.log.num.partitions`.
    pub partitions: usize,
    /// `transaction.state.log.replication.factor`.
    pub replication_factor: usize,
    /// `transaction.state.log.min.isr`.
    pub min_insync_replicas: usize,
    /// `transaction.state.log.segment.bytes`.
    pub segment_bytes: u64,
    /// `transaction.max.timeout.ms`.
    pub max_timeout: Duration,
    /// `transactional.id.expiration.ms`.
    pub id_expiration: Duration,
    /// `producer.id.expiration.ms`.
    pub producer_id_expiration: Duration,
    /// `producer.id.expiration.check.interval.ms`.
    pub producer_id_expiration_check_interval: Duration,
    /// `transaction.partition.verification.enable`.
    pub verification_enabled: bool,
    /// `add.partitions.to.txn.retry.backoff.ms`.
    pub add_partitions_backoff: Duration,
    /// `add.partitions.to.txn.retry.backoff.max.ms`.
    pub add_partitions_backoff_max: Duration,
}

/// The configuration of a broker or controller process.
///
/// An instance never changes. The one that the process starts with holds no dynamic values, so read the keys that can be
/// updated dynamically from a [`crate::DynamicBrokerConfig`].
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// `process.roles`.
    pub roles: Vec<ProcessRole>,
    /// `node.id`.
    pub node_id: BrokerId,
    /// `cluster.id`.
    pub cluster_id: Option<String>,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// `client.zone.address.ranges`.
    pub zone_ranges: Arc<ZoneRanges>,
    /// The entries of `listeners` that serve clients and other brokers.
    pub listeners: Vec<Listener>,
    /// The addresses that the broker registers, which may omit some of `listeners`. The inter-broker listener is first.
    pub advertised_listeners: Vec<Listener>,
    /// The name of the listener through which this broker connects to other brokers.
    pub inter_broker_listener: String,
    /// The entries of `listeners` that are named in `controller.listener.names`, in the order of that key.
    pub controller_listeners: Vec<Listener>,
    /// The advertised address of each entry of `controller_listeners`, in the same order.
    pub advertised_controller_listeners: Vec<Listener>,
    /// How the node finds the controller quorum.
    pub quorum: QuorumConfig,
    /// `log.dirs`, which has at least one entry.
    pub log_dirs: Vec<PathBuf>,
    /// The directory that contains a controller's metadata log. It may be one of `log_dirs`.
    pub metadata_log_dir: PathBuf,
    /// The host and port of the HTTP listener, or `None` if it is disabled.
    pub http_address: Option<(String, u16)>,
    /// `http.allowed.hosts`.
    pub http_allowed_hosts: Vec<String>,
    /// `metrics.partitions.enable`.
    pub partition_metrics_enabled: bool,
    /// The resources from which the defaults of the thread counts and the memory budget were derived.
    pub host: HostResources,
    /// `io.driver`.
    pub io_driver: IoDriverChoice,
    /// `io.direct.enable`.
    pub direct_io_enabled: bool,
    /// `memory.huge.pages.enable`.
    pub huge_pages_enabled: bool,
    pub shards: usize,
    /// `shard.cpus`.
    pub shard_cpus: ShardCpus,
    /// The CPU of the combiner thread, if it is pinned.
    pub combiner_cpu: Option<usize>,
    pub memory: MemoryConfig,
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
    /// `delete.topic.enable`.
    pub topic_deletion_enabled: bool,
    /// This node's value of each of [`ClusterLimit::ALL`]. Only those of the active controller take effect.
    pub cluster_limits: [usize; ClusterLimit::ALL.len()],
    /// `max.forwarded.request.bytes`.
    pub max_forwarded_request_bytes: usize,
    /// `num.partitions`.
    pub default_partitions: usize,
    /// `default.replication.factor`.
    pub default_replication_factor: usize,
    /// `broker.session.timeout.ms`.
    pub session_timeout: Duration,
    /// `leader.imbalance.check.interval.seconds`, or `None` if automatic leader rebalancing is disabled.
    pub leader_rebalance_interval: Option<Duration>,
    /// `unclean.leader.election.enable`.
    pub unclean_election_enabled: bool,
    /// `broker.heartbeat.interval.ms`.
    pub heartbeat_interval: Duration,
    /// `socket.request.max.bytes`.
    pub max_request_bytes: usize,
    /// `message.max.decompressed.bytes`.
    pub max_decompressed_bytes: usize,
    /// `connections.max.idle.ms`.
    pub connection_idle_timeout: Duration,
    /// `connection.authentication.timeout.ms`.
    pub authentication_timeout: Duration,
    /// `max.connections`.
    pub max_connections: usize,
    /// The other limits on connections.
    pub connection_quotas: Arc<ConnectionQuotaConfig>,
    /// `quota.window.*`.
    pub quota_window: QuotaWindow,
    /// `controller.quota.window.*`.
    pub controller_quota_window: QuotaWindow,
    /// `fetch.max.bytes`.
    pub max_fetch_bytes: usize,
    /// `max.request.partition.size.limit`.
    pub max_partitions_per_page: usize,
    /// `max.incremental.fetch.session.cache.slots`.
    pub fetch_session_cache_slots: usize,
    /// `log.journal.bytes`.
    pub journal_bytes: usize,
    /// `log.dir.reserved.bytes`, or `None` if it follows the size of the file system.
    pub log_dir_reserved_bytes: Option<u64>,
    /// `shard.balance.enable`.
    pub shard_balance_enabled: bool,
    /// How often the load of each partition is measured. It has no key, and only tests change it.
    pub shard_balance_interval: Duration,
    /// `log.retention.check.interval.ms`.
    pub retention_check_interval: Duration,
    /// `backup.interval.ms`, or `None` if backups are disabled.
    pub backup_interval: Option<Duration>,
    pub security: SecurityConfig,
    pub cleaner: CleanerConfig,
    pub replica: ReplicaConfig,
    pub groups: GroupConfig,
    pub shares: ShareBrokerConfig,
    pub transactions: TransactionConfig,
    pub wal: WalConfig,
    pub tiered_storage: TieredStorageConfig,
    /// The config of a topic that has no overrides.
    pub topic_defaults: TopicConfig,
    /// The raw values of the keys that were set.
    pub properties: RawProperties,
    /// The dynamic values that override `properties`.
    pub dynamic: DynamicValues,
}

const SHARD_BALANCE_INTERVAL: Duration = Duration::from_secs(5);

impl BrokerConfig {
    /// Like [`BrokerConfig::for_host`] with [`HostResources::REFERENCE`], so the result is the same on every machine.
    ///
    /// # Errors
    /// Those of [`BrokerConfig::for_host`].
    pub fn from_properties(properties: &BTreeMap<String, String>) -> Result<(Self, Vec<ConfigWarning>), ConfigError> {
        Self::for_host(HostResources::REFERENCE, properties)
    }

    /// Builds the config from the contents of `server.properties`. Also returns a warning for each ignored key.
    ///
    /// # Errors
    /// Returns the first key that is unknown, unsupported, missing or invalid.
    pub fn for_host(
        host: HostResources,
        properties: &BTreeMap<String, String>,
    ) -> Result<(Self, Vec<ConfigWarning>), ConfigError> {
        let (values, warnings) = ConfigValues::validate(properties)?;
        let (config, errors) = Self::build(&values, host);
        first_error(errors)?;
        Ok((config, warnings))
    }

    /// Applies all keys and checks the constraints between them. The config is incomplete if there are errors.
    pub(crate) fn build(values: &ConfigValues, host: HostResources) -> (Self, Vec<ConfigError>) {
        let (mut config, mut errors) = Self::from_keys(BROKER_KEYS.iter(), values, host);
        errors.extend(security::parse(&mut config, values));
        let constraints = [
            wal::validate(&config.wal),
            tiered::validate(&config),
            config.topic_defaults.compaction.validate("log.cleaner."),
            config.topic_defaults.compression.validate(),
            group::validate(&config.groups.defaults),
        ];
        errors.extend(constraints.into_iter().filter_map(Result::err));
        (config, errors)
    }

    pub fn has_role(&self, role: ProcessRole) -> bool {
        self.roles.contains(&role)
    }

    /// Applies the value or the default of each of `keys`. The fields of all other keys, and of those for which an
    /// error is returned, are zero or empty.
    pub(crate) fn from_keys(
        keys: impl Iterator<Item = &'static ConfigKey>,
        values: &ConfigValues,
        host: HostResources,
    ) -> (Self, Vec<ConfigError>) {
        let mut config = Self {
            roles: Vec::new(),
            node_id: BrokerId::new(0),
            cluster_id: None,
            rack: None,
            zone_ranges: Arc::default(),
            listeners: Vec::new(),
            advertised_listeners: Vec::new(),
            inter_broker_listener: String::new(),
            controller_listeners: Vec::new(),
            advertised_controller_listeners: Vec::new(),
            quorum: QuorumConfig::default(),
            security: SecurityConfig::default(),
            log_dirs: Vec::new(),
            metadata_log_dir: PathBuf::new(),
            http_address: None,
            http_allowed_hosts: Vec::new(),
            partition_metrics_enabled: false,
            host,
            io_driver: IoDriverChoice::Auto,
            direct_io_enabled: true,
            huge_pages_enabled: true,
            shards: 0,
            shard_cpus: ShardCpus::Unpinned,
            combiner_cpu: None,
            memory: MemoryConfig::default(),
            auto_create_topics: false,
            topic_deletion_enabled: false,
            cluster_limits: Default::default(),
            max_forwarded_request_bytes: 0,
            default_partitions: 0,
            default_replication_factor: 0,
            session_timeout: Duration::ZERO,
            leader_rebalance_interval: None,
            unclean_election_enabled: false,
            heartbeat_interval: Duration::ZERO,
            max_request_bytes: 0,
            max_decompressed_bytes: 0,
            connection_idle_timeout: Duration::ZERO,
            authentication_timeout: Duration::ZERO,
            max_connections: 0,
            connection_quotas: Arc::default(),
            quota_window: QuotaWindow::default(),
            controller_quota_window: QuotaWindow::default(),
            max_fetch_bytes: 0,
            max_partitions_per_page: 0,
            fetch_session_cache_slots: 0,
            journal_bytes: 0,
            log_dir_reserved_bytes: None,
            shard_balance_enabled: false,
            shard_balance_interval: SHARD_BALANCE_INTERVAL,
            retention_check_interval: Duration::ZERO,
            backup_interval: None,
            cleaner: CleanerConfig::default(),
            replica: ReplicaConfig::default(),
            groups: GroupConfig::default(),
            shares: ShareBrokerConfig::default(),
            transactions: TransactionConfig::default(),
            wal: WalConfig {
                put_hedge_percent: HEDGE_PERCENT,
                get_hedge_percent: HEDGE_PERCENT,
                ..WalConfig::default()
            },
            tiered_storage: TieredStorageConfig::default(),
            topic_defaults: TopicConfig::default(),
            properties: RawProperties::new(values.properties().clone()),
            dynamic: DynamicValues::default(),
        };
        let mut errors = Vec::new();
        for key in keys {
            match key.effect {
                Effect::Set(set) => set(&mut config, values.get(key.name)),
                Effect::Parse(parse) => errors.extend(parse(&mut config, values).err()),
                Effect::TopicDefault => config.topic_defaults.apply_default(key, values.get(key.name)),
                _ => {}
            }
        }
        (config, errors)
    }
}

pub(crate) fn parse_roles(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "process.roles";
    let role = |name| match name {
        "broker" => Ok(ProcessRole::Broker),
        "controller" => Ok(ProcessRole::Controller),
        other => Err(invalid(KEY, other, "must be `broker`, `controller` or `broker,controller`")),
    };
    config.roles = values.list(KEY).map(role).collect::<Result<_, _>>()?;
    if config.roles.is_empty() {
        return Err(missing(KEY, "set it to `broker`, `controller` or `broker,controller`"));
    }
    Ok(())
}

pub(crate) fn parse_node_id(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    if !values.is_set("node.id") {
        return Err(missing("node.id", "set it to a number that is unique in the cluster"));
    }
    config.node_id = BrokerId::new(values.get("node.id").integer());
    Ok(())
}

/// Resolves the path of a log directory against the working directory. As in Kafka, clients know only the result.
pub fn absolute_log_dir(path: &str) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

pub(crate) fn parse_log_dirs(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "log.dirs";
    const METADATA: &str = "metadata.log.dir";
    /// The controller accepts no more directories in a registration.
    const LOG_DIRS_MAX: usize = 64;
    let dirs: Vec<PathBuf> = values.list(KEY).map(absolute_log_dir).collect();
    if dirs.is_empty() {
        return Err(missing(KEY, "set it to the log directory, such as `/var/lib/sakia`"));
    }
    if dirs.len() > LOG_DIRS_MAX {
        return Err(values.invalid(KEY, "at most 64 log directories are supported"));
    }
    if dirs.iter().any(|dir| dirs.iter().filter(|other| other.starts_with(dir)).count() > 1) {
        return Err(values.invalid(KEY, "a log directory is listed twice or is inside another one"));
    }
    config.metadata_log_dir =
        values.get(METADATA).optional_text().as_deref().map_or_else(|| dirs[0].clone(), absolute_log_dir);
    let is_inside = |dir: &PathBuf| config.metadata_log_dir.starts_with(dir) && config.metadata_log_dir != *dir;
    if config.has_role(ProcessRole::Broker) && dirs.iter().any(is_inside) {
        return Err(values.invalid(METADATA, "must be one of log.dirs or outside all of them"));
    }
    config.log_dirs = dirs;
    Ok(())
}

pub(crate) fn parse_cluster_id(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "cluster.id";
    let id = values.text(KEY);
    // The ID is a component of object keys.
    if id.len() > 64 || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte)) {
        return Err(invalid(KEY, id, "must be at most 64 letters, digits, dashes and underscores"));
    }
    config.cluster_id = values.get(KEY).optional_text();
    Ok(())
}

pub(crate) fn parse_http_address(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let port: u16 = values.get("http.port").integer();
    config.http_address = (port != 0).then(|| (values.text("http.host").to_owned(), port));
    Ok(())
}

pub(crate) fn parse_http_hosts(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "http.allowed.hosts";
    if let Some(entry) = values.list(KEY).find(|entry| entry.contains([':', '/'])) {
        return Err(invalid(KEY, entry, "must be a host name without a scheme or a port"));
    }
    config.http_allowed_hosts = values.list(KEY).map(str::to_owned).collect();
    Ok(())
}

pub(crate) fn parse_leader_rebalance(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    let interval = Duration::from_secs(values.get("leader.imbalance.check.interval.seconds").u64());
    config.leader_rebalance_interval = values.get("auto.leader.rebalance.enable").is_true().then_some(interval);
    Ok(())
}

/// Requires two heartbeats per session timeout, so that the session survives one lost heartbeat.
pub(crate) fn parse_heartbeat_interval(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "broker.heartbeat.interval.ms";
    config.heartbeat_interval = values.get(KEY).millis();
    if config.heartbeat_interval * 2 > config.session_timeout {
        return Err(values.invalid(KEY, "must be at most half of broker.session.timeout.ms"));
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn configs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    pub(crate) fn read(pairs: &[(&str, &str)]) -> Result<BrokerConfig, ConfigError> {
        read_on(HostResources::REFERENCE, pairs)
    }

    pub(crate) fn read_on(host: HostResources, pairs: &[(&str, &str)]) -> Result<BrokerConfig, ConfigError> {
        let mut texts: BTreeMap<String, String> = [
            ("node.id", "1"),
            ("log.dirs", "/data"),
            ("controller.quorum.voters", "3@127.0.0.1:9093"),
            ("listeners", "PLAINTEXT://127.0.0.1:9092"),
        ]
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
        texts.extend(pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())));
        BrokerConfig::for_host(host, &texts).map(|(config, _)| config)
    }

    #[test]
    fn metadata_log_is_in_the_first_log_directory_by_default() {
        let dir = |value| read(&[("log.dirs", "/a,/b"), ("metadata.log.dir", value)]).ok().map(|c| c.metadata_log_dir);
        assert_eq!(["", "/b", "/c", "/a/c"].map(dir), [Some("/a".into()), Some("/b".into()), Some("/c".into()), None]);
    }

    #[test]
    fn relative_log_directories_become_absolute() {
        let working_dir = std::env::current_dir().unwrap();
        let config = read(&[("log.dirs", "a,./b"), ("metadata.log.dir", "b"), ("cordoned.log.dirs", "a")]).unwrap();
        assert_eq!(config.log_dirs, [working_dir.join("a"), working_dir.join("b")]);
        assert_eq!(config.metadata_log_dir, config.log_dirs[1]);
        assert!(read(&[("log.dirs", &format!("a,{}/a", working_dir.display()))]).is_err());
    }

    #[test]
    fn heartbeat_interval_above_half_the_session_timeout_is_rejected() {
        let session = ("broker.session.timeout.ms", "3000");
        assert!(read(&[session, ("broker.heartbeat.interval.ms", "1501")]).is_err());
        assert!(read(&[session, ("broker.heartbeat.interval.ms", "1500")]).is_ok());
    }

    #[test]
    fn broker_with_a_rack_is_rack_aware_unless_it_names_another_selector() {
        let rack = ("broker.rack", "az1");
        let leader = ("replica.selector.class", "org.apache.kafka.common.replica.LeaderSelector");
        let is_rack_aware = |pairs: &[(&str, &str)]| read(pairs).unwrap().replica.rack_aware;
        assert_eq!([&[][..], &[rack], &[rack, leader]].map(is_rack_aware), [false, true, false]);
    }

    #[test]
    fn typical_kafka_broker_config_is_accepted() {
        let kafka = [
            ("process.roles", "broker"),
            ("controller.listener.names", "CONTROLLER"),
            ("listener.security.protocol.map", "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL"),
            ("inter.broker.listener.name", "PLAINTEXT"),
            ("num.network.threads", "3"),
            ("num.io.threads", "8"),
            ("socket.request.max.bytes", "104857600"),
            ("share.coordinator.state.topic.replication.factor", "1"),
            ("transaction.state.log.min.isr", "1"),
            ("log.cleaner.enable", "true"),
            ("compression.type", "producer"),
            ("log.retention.hours", "24"),
        ];
        let config = read(&kafka).expect("the config is valid");
        assert_eq!(config.topic_defaults.retention, Some(Duration::from_hours(24)));
    }
}
