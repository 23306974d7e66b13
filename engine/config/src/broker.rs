//! Settings of a process as typed values. Pure.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use sakia_protocol::ids::BrokerId;

use super::tier::{self, TierSettings};
use super::topic::TopicSettings;
use super::values::{SettingsError, Values, Warning};
use super::voters::{self, Voter};
use super::wal::{self, WalSettings};

/// What a process is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Holds partitions and serves clients.
    Broker,
    /// Votes on the cluster's metadata.
    Controller,
}

/// A name and an address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listener {
    /// Name, as `PLAINTEXT`.
    pub name: String,
    /// Host; empty binds every address.
    pub host: String,
    /// Port; 0 lets the system choose.
    pub port: u16,
}

/// Settings of replication.
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// `replica.lag.time.max.ms`.
    pub lag_max: Duration,
    /// `replica.fetch.wait.max.ms`.
    pub fetch_wait_max: Duration,
    /// `replica.fetch.max.bytes`.
    pub partition_bytes: usize,
    /// `replica.fetch.response.max.bytes`.
    pub response_bytes: usize,
    /// `replica.high.watermark.checkpoint.interval.ms`.
    pub checkpoint_interval: Duration,
    /// Whether consumers are sent to the replica of their zone.
    pub rack_aware: bool,
}

/// Settings of groups.
#[derive(Clone, Debug)]
pub struct GroupSettings {
    /// Partitions of `__consumer_offsets`.
    pub partitions: usize,
    /// Replicas of `__consumer_offsets`.
    pub replication_factor: usize,
    /// How long offsets of an empty group are kept.
    pub offsets_retention: Duration,
    /// Wait for more members before a first rebalance.
    pub initial_delay: Duration,
    /// Shortest session.
    pub session_min: Duration,
    /// Longest session.
    pub session_max: Duration,
    /// Members of one group.
    pub members_max: usize,
}

/// Settings of one process.
#[derive(Clone, Debug)]
pub struct Settings {
    /// What this process is.
    pub roles: Vec<Role>,
    /// `node.id`.
    pub node_id: BrokerId,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// Where clients are served.
    pub listeners: Vec<Listener>,
    /// What clients are told, in the order of `listeners`.
    pub advertised: Vec<Listener>,
    /// Where controllers and brokers are served.
    pub controller_listeners: Vec<Listener>,
    /// The quorum.
    pub voters: Vec<Voter>,
    /// The data folder.
    pub folder: PathBuf,
    /// Address of `/metrics`; `None` if turned off.
    pub http: Option<(String, u16)>,
    /// `metrics.partitions.enable`.
    pub partition_series: bool,
    /// Shards of this broker.
    pub shards: usize,
    /// Processors of the shards; empty if not pinned.
    pub shard_cpus: Vec<usize>,
    /// Processor of the combiner.
    pub combiner_cpu: Option<usize>,
    /// Memory for log tails of all shards.
    pub tail_bytes: usize,
    /// Memory for WAL indexes of all shards.
    pub wal_index_bytes: usize,
    /// Whether asking for an unknown topic creates it.
    pub auto_create: bool,
    /// `num.partitions`.
    pub partitions_default: usize,
    /// `default.replication.factor`.
    pub replication_default: usize,
    /// `broker.session.timeout.ms`.
    pub session_timeout: Duration,
    /// `leader.imbalance.check.interval.seconds`; `None` if leaders stay where they are.
    pub leader_balance_interval: Option<Duration>,
    /// `broker.heartbeat.interval.ms`.
    pub heartbeat_interval: Duration,
    /// `socket.request.max.bytes`.
    pub request_bytes_max: usize,
    /// `connections.max.idle.ms`.
    pub idle_max: Duration,
    /// `max.connections`.
    pub connections_max: usize,
    /// `log.retention.check.interval.ms`.
    pub retention_check: Duration,
    /// Replication.
    pub replica: ReplicaSettings,
    /// Groups.
    pub groups: GroupSettings,
    /// The object path.
    pub wal: WalSettings,
    /// Tiered storage.
    pub tier: TierSettings,
    /// What a topic gets that sets nothing itself.
    pub topic_defaults: TopicSettings,
    /// What was set.
    pub texts: BTreeMap<String, String>,
}

impl Settings {
    /// Reads a `server.properties` map.
    ///
    /// # Errors
    /// The first key that is unknown, refused, missing, or has a bad value, with what to do.
    pub fn from_properties(texts: &BTreeMap<String, String>) -> Result<(Self, Vec<Warning>), SettingsError> {
        let (values, warnings) = Values::check(texts)?;
        let roles = roles(&values)?;
        require_plaintext_listeners(&values)?;
        let (client, controller) = split_listeners(&values)?;
        if roles.contains(&Role::Broker) && client.is_empty() {
            return Err(missing("listeners", "a broker needs a listener, as `PLAINTEXT://127.0.0.1:9092`"));
        }
        if roles.contains(&Role::Controller) && controller.is_empty() {
            return Err(missing("listeners", "a controller needs one, as `CONTROLLER://127.0.0.1:9093`"));
        }
        let node_id = node_id(&values)?;
        let settings = Self {
            node_id,
            rack: values.is_set("broker.rack").then(|| values.text("broker.rack").to_owned()),
            advertised: advertised(&values, &client)?,
            listeners: client,
            controller_listeners: controller,
            voters: voters::read(&values, node_id, &roles)?,
            folder: folder(&values)?,
            http: http(&values),
            partition_series: values.switch("metrics.partitions.enable"),
            shards: values.len("shards"),
            shard_cpus: cpus(&values)?,
            combiner_cpu: combiner_cpu(&values)?,
            tail_bytes: values.len("memory.tail.bytes"),
            wal_index_bytes: values.len("memory.wal.index.bytes"),
            auto_create: values.switch("auto.create.topics.enable"),
            partitions_default: values.len("num.partitions"),
            replication_default: values.len("default.replication.factor"),
            session_timeout: limit(&values, "broker.session.timeout.ms"),
            leader_balance_interval: values
                .switch("auto.leader.rebalance.enable")
                .then(|| Duration::from_secs(values.size("leader.imbalance.check.interval.seconds"))),
            heartbeat_interval: heartbeat_interval(&values)?,
            request_bytes_max: values.len("socket.request.max.bytes"),
            idle_max: limit(&values, "connections.max.idle.ms"),
            connections_max: values.len("max.connections"),
            retention_check: limit(&values, "log.retention.check.interval.ms"),
            replica: replica(&values),
            groups: groups(&values),
            wal: wal::read(&values)?,
            tier: tier::read(&values)?,
            topic_defaults: TopicSettings::from_broker(&values),
            texts: values.texts().clone(),
            roles,
        };
        Ok((settings, warnings))
    }

    /// Whether this process has the role.
    #[must_use]
    pub fn is(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }
}

pub(super) fn missing(name: &'static str, hint: &'static str) -> SettingsError {
    SettingsError::Missing { name, hint }
}

pub(super) fn bad(name: &str, value: &str, expected: &str) -> SettingsError {
    SettingsError::Value { name: name.to_owned(), value: value.to_owned(), expected: expected.to_owned() }
}

pub(super) fn limit(values: &Values, name: &str) -> Duration {
    values.duration(name).expect("the range of this limit has no negative values")
}

fn roles(values: &Values) -> Result<Vec<Role>, SettingsError> {
    let roles: Vec<Role> = values
        .list("process.roles")
        .map(|word| match word {
            "broker" => Ok(Role::Broker),
            "controller" => Ok(Role::Controller),
            other => Err(bad("process.roles", other, "must be `broker` or `controller`")),
        })
        .collect::<Result<_, _>>()?;
    match roles.as_slice() {
        [_] => Ok(roles),
        [] => Err(missing("process.roles", "`broker` or `controller`")),
        _ => Err(bad("process.roles", values.text("process.roles"), "one role per process for now")),
    }
}

fn node_id(values: &Values) -> Result<BrokerId, SettingsError> {
    if !values.is_set("node.id") {
        return Err(missing("node.id", "a number that no other process of the cluster has"));
    }
    let id = i32::try_from(values.number("node.id")).expect("the range of node.id fits i32");
    Ok(BrokerId::new(id))
}

/// Splits `NAME://host:port`; an IPv6 host stands in brackets.
fn listener(key: &'static str, text: &str) -> Result<Listener, SettingsError> {
    let malformed = || bad(key, text, "must look like NAME://host:port");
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
fn require_plaintext_listeners(values: &Values) -> Result<(), SettingsError> {
    const MAP: &str = "listener.security.protocol.map";
    const INTER_BROKER: &str = "inter.broker.listener.name";
    let is_secured = |protocol: &str| matches!(protocol, "SSL" | "SASL_PLAINTEXT" | "SASL_SSL");
    let mut protocols = BTreeMap::new();
    for entry in values.list(MAP) {
        let (name, protocol) = entry.split_once(':').unwrap_or((entry, ""));
        let (name, protocol) = (name.trim().to_ascii_uppercase(), protocol.trim().to_ascii_uppercase());
        if protocol != "PLAINTEXT" && !is_secured(&protocol) {
            return Err(bad(MAP, entry, "must be NAME:PROTOCOL with PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"));
        }
        if protocols.insert(name, (protocol, entry)).is_some() {
            return Err(bad(MAP, entry, "a listener may be mapped only once"));
        }
    }
    let in_use = ["listeners", "advertised.listeners", "controller.listener.names"]
        .into_iter()
        .flat_map(|key| values.list(key).map(move |text| (key, text)))
        .chain(values.texts().get(INTER_BROKER).map(|text| (INTER_BROKER, text.trim())));
    for (key, text) in in_use {
        let name = text.split_once("://").map_or(text, |(name, _)| name).to_ascii_uppercase();
        let (key, text, protocol) =
            protocols.get(&name).map_or((key, text, &name), |(protocol, entry)| (MAP, entry, protocol));
        if is_secured(protocol) {
            let reason =
                format!("listener {name} requires {protocol}, but only PLAINTEXT is supported (no TLS or SASL)");
            return Err(bad(key, text, &reason));
        }
    }
    Ok(())
}

fn split_listeners(values: &Values) -> Result<(Vec<Listener>, Vec<Listener>), SettingsError> {
    let controller_names: Vec<String> = values.list("controller.listener.names").map(str::to_ascii_uppercase).collect();
    let mut client = Vec::new();
    let mut controller = Vec::new();
    for text in values.list("listeners") {
        let listener = listener("listeners", text)?;
        if controller_names.contains(&listener.name) {
            controller.push(listener);
        } else if listener.name == "PLAINTEXT" {
            client.push(listener);
        } else {
            return Err(bad("listeners", text, "only PLAINTEXT and the controller's listener exist for now"));
        }
    }
    Ok((client, controller))
}

fn is_wildcard(host: &str) -> bool {
    matches!(host, "" | "0.0.0.0" | "::")
}

/// What clients are told: never a wildcard (field failure ops-1). A listener of port 0 is told as it will be bound.
fn advertised(values: &Values, listeners: &[Listener]) -> Result<Vec<Listener>, SettingsError> {
    let mut told: Vec<Listener> = values
        .list("advertised.listeners")
        .map(|text| listener("advertised.listeners", text))
        .collect::<Result<_, _>>()?;
    if let Some(wild) = told.iter().find(|l| is_wildcard(&l.host)) {
        return Err(bad("advertised.listeners", &wild.host, "clients cannot connect to a wildcard address"));
    }
    if let Some(told) = told.iter().find(|l| l.port == 0) {
        return Err(bad("advertised.listeners", &told.host, "clients cannot connect to port 0"));
    }
    listeners
        .iter()
        .map(|bound| {
            if let Some(at) = told.iter().position(|l| l.name == bound.name) {
                return Ok(told.swap_remove(at));
            }
            if is_wildcard(&bound.host) {
                return Err(missing(
                    "advertised.listeners",
                    "a listener binds every address; say which one clients use",
                ));
            }
            Ok(bound.clone())
        })
        .collect()
}

fn folder(values: &Values) -> Result<PathBuf, SettingsError> {
    let mut folders = values.list("log.dirs");
    let first = folders.next().ok_or_else(|| missing("log.dirs", "the data folder, as `/var/lib/sakia`"))?;
    if folders.next().is_some() {
        return Err(bad("log.dirs", values.text("log.dirs"), "one data folder for now"));
    }
    Ok(PathBuf::from(first))
}

fn http(values: &Values) -> Option<(String, u16)> {
    let port = u16::try_from(values.number("http.port")).expect("the range of http.port fits u16");
    (port != 0).then(|| (values.text("http.host").to_owned(), port))
}

fn cpus(values: &Values) -> Result<Vec<usize>, SettingsError> {
    let cpus: Vec<usize> = values
        .list("shard.cpus")
        .map(|text| text.parse().map_err(|_| bad("shard.cpus", text, "must be processor numbers")))
        .collect::<Result<_, _>>()?;
    if !cpus.is_empty() && cpus.len() != values.len("shards") {
        return Err(bad("shard.cpus", values.text("shard.cpus"), "must name one processor per shard"));
    }
    Ok(cpus)
}

fn combiner_cpu(values: &Values) -> Result<Option<usize>, SettingsError> {
    let text = values.text("combiner.cpu");
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| bad("combiner.cpu", text, "must be a processor number"))
}

fn replica(values: &Values) -> ReplicaSettings {
    ReplicaSettings {
        lag_max: limit(values, "replica.lag.time.max.ms"),
        fetch_wait_max: limit(values, "replica.fetch.wait.max.ms"),
        partition_bytes: values.len("replica.fetch.max.bytes"),
        response_bytes: values.len("replica.fetch.response.max.bytes"),
        checkpoint_interval: limit(values, "replica.high.watermark.checkpoint.interval.ms"),
        rack_aware: values.text("replica.selector.class").ends_with("RackAwareReplicaSelector"),
    }
}

fn groups(values: &Values) -> GroupSettings {
    GroupSettings {
        partitions: values.len("offsets.topic.num.partitions"),
        replication_factor: values.len("offsets.topic.replication.factor"),
        offsets_retention: Duration::from_secs(values.size("offsets.retention.minutes") * 60),
        initial_delay: limit(values, "group.initial.rebalance.delay.ms"),
        session_min: limit(values, "group.min.session.timeout.ms"),
        session_max: limit(values, "group.max.session.timeout.ms"),
        members_max: values.len("group.max.size"),
    }
}

/// A session must outlive a heartbeat that was lost.
fn heartbeat_interval(values: &Values) -> Result<Duration, SettingsError> {
    let (name, interval) = ("broker.heartbeat.interval.ms", limit(values, "broker.heartbeat.interval.ms"));
    match interval * 2 <= limit(values, "broker.session.timeout.ms") {
        true => Ok(interval),
        false => Err(bad(name, values.text(name), "must be at most half of broker.session.timeout.ms")),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn read(pairs: &[(&str, &str)]) -> Result<Settings, SettingsError> {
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
        Settings::from_properties(&texts).map(|(settings, _)| settings)
    }

    #[test]
    fn wildcard_is_never_advertised() {
        assert!(matches!(
            read(&[("listeners", "PLAINTEXT://:9092")]),
            Err(SettingsError::Missing { name: "advertised.listeners", .. })
        ));
        let wild = [("listeners", "PLAINTEXT://:9092"), ("advertised.listeners", "PLAINTEXT://0.0.0.0:9092")];
        assert!(read(&wild).is_err());
        let named = [("listeners", "PLAINTEXT://:9092"), ("advertised.listeners", "PLAINTEXT://b1:19092")];
        let settings = read(&named).expect("valid");
        assert_eq!(settings.advertised, vec![Listener { name: "PLAINTEXT".into(), host: "b1".into(), port: 19092 }]);
    }

    #[test]
    fn port_zero_is_never_advertised_by_name() {
        assert!(read(&[("advertised.listeners", "PLAINTEXT://b1:0")]).is_err());
        let settings = read(&[("listeners", "PLAINTEXT://127.0.0.1:0")]).expect("the process chooses a port");
        assert_eq!(settings.advertised, settings.listeners);
    }

    #[test]
    fn ipv6_listener_is_read() {
        let settings = read(&[("listeners", "PLAINTEXT://[::1]:9092")]).expect("valid");
        assert_eq!(settings.listeners[0].host, "::1");
    }

    #[test]
    fn a_heartbeat_interval_that_lets_a_session_end_is_refused() {
        let session = ("broker.session.timeout.ms", "3000");
        assert!(read(&[session, ("broker.heartbeat.interval.ms", "1501")]).is_err());
        assert!(read(&[session, ("broker.heartbeat.interval.ms", "1500")]).is_ok());
    }

    const PROTOCOL_MAP: &str = "listener.security.protocol.map";
    const CONTROLLER: [(&str, &str); 3] =
        [("process.roles", "controller"), ("node.id", "3"), ("listeners", "CONTROLLER://127.0.0.1:9093")];

    #[test]
    fn unsupported_security_config_is_rejected_for_both_roles() {
        // The error must name the first key of each case.
        let cases: &[&[(&str, &str)]] = &[
            &[(PROTOCOL_MAP, "PLAINTEXT:SASL_SSL,CONTROLLER:SASL_SSL")],
            &[(PROTOCOL_MAP, "PLAINTEXT:PLAINTEXT, controller : ssl")],
            &[(PROTOCOL_MAP, "CONTROLLER:SSL,CONTROLLER:PLAINTEXT")],
            &[(PROTOCOL_MAP, "CONTROLLER:TLS")],
            &[(PROTOCOL_MAP, "CONTROLLER")],
            &[(PROTOCOL_MAP, "INTERNAL:SASL_PLAINTEXT"), ("inter.broker.listener.name", "INTERNAL")],
            &[("listeners", "SSL://127.0.0.1:9093"), ("controller.listener.names", "SSL")],
            &[("controller.listener.names", "CONTROLLER,SASL_SSL")],
            &[("advertised.listeners", "SASL_SSL://b1:9092")],
            &[("inter.broker.listener.name", "SSL")],
            &[("security.inter.broker.protocol", "SASL_PLAINTEXT")],
            &[("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer")],
            &[("sasl.enabled.mechanisms", "PLAIN")],
            &[("ssl.client.auth", "required")],
            &[("ssl.keystore.location", "/etc/kafka/keystore.jks")],
            &[("listener.name.controller.ssl.client.auth", "required")],
        ];
        for role in [&[][..], &CONTROLLER] {
            for case in cases {
                let Err(error) = read(&[role, case].concat()) else { panic!("{case:?} was accepted for {role:?}") };
                assert!(error.to_string().contains(&format!("`{}`", case[0].0)), "{case:?}: {error}");
            }
        }
        assert!(read(&[(PROTOCOL_MAP, "PLAINTEXT:SASL_SSL")]).is_err());
    }

    #[test]
    fn protocol_map_may_list_unused_secure_listeners() {
        let kafka_default = "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        for map in [kafka_default.to_owned(), format!("CONTROLLER:PLAINTEXT,{kafka_default}")] {
            for role in [&[][..], &CONTROLLER] {
                read(&[role, &[(PROTOCOL_MAP, &map)]].concat()).expect("no listener in use requires security");
            }
        }
    }

    #[test]
    fn a_file_of_a_kafka_broker_is_accepted() {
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
        let settings = read(&kafka).expect("valid");
        assert_eq!(settings.topic_defaults.retention, Some(Duration::from_hours(24)));
        assert!(read(&[("compression.type", "gzip")]).is_err(), "somebody would rely on it");
    }
}
