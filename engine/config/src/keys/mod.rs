//! The declarations of all supported config keys.

mod broker;
mod group;
mod inert;
mod security;
#[cfg(test)]
pub(crate) mod tests;
mod topic;

use std::collections::BTreeMap;

use sakia_remote::cost::PricedStore;

use crate::values::{Value, is_set};
use crate::{Bounded, BrokerConfig, CleanupPolicy, ConfigError, ConfigValues, GroupConfigs, ProcessRole, TopicConfig};
pub use group::GROUP_KEYS;
pub(crate) use inert::{INERT_DYNAMIC_KEYS, INERT_GROUP_KEYS};
pub use sakia_metadata::cordon::CORDONED_LOG_DIRS;
pub use topic::TOPIC_KEYS;

/// The supported keys of `server.properties`, in the order in which they are applied.
pub static BROKER_KEYS: &[ConfigKey] = &ALL_BROKER_KEYS;

static ALL_BROKER_KEYS: [ConfigKey;
    broker::GENERAL_KEYS.len() + group::BROKER_GROUP_KEYS.len() + security::SECURITY_KEYS.len()] =
    concat(&[broker::GENERAL_KEYS, group::BROKER_GROUP_KEYS, security::SECURITY_KEYS]);

/// The prefix of `listener.name.<listener>.[<SASL mechanism>.]<key>`, which sets a key for one listener.
pub(crate) const LISTENER_PREFIX: &str = "listener.name.";

/// The name of the topic and broker key that sets the minimum size of the ISR.
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The name of the topic and broker key that enables automatic unclean leader elections.
pub const UNCLEAN_ELECTION: &str = "unclean.leader.election.enable";

/// The type and the valid values of a config key. All bounds are inclusive.
#[derive(Clone, Copy, Debug)]
pub enum ConfigType {
    Integer {
        min: i64,
        max: i64,
    },
    /// An integer, or `auto` for a value that the broker chooses.
    IntegerOrAuto {
        min: i64,
        max: i64,
    },
    Milliseconds {
        min: i64,
        max: i64,
    },
    /// A size in bytes. The value of a broker key may have a unit, which is resolved when the properties are validated.
    Bytes {
        min: i64,
        max: i64,
    },
    Double {
        min: f64,
        max: f64,
    },
    /// A non-negative decimal amount of US dollars.
    Dollars,
    /// A comma-separated list of `item:dollars` pairs, whose items are the prices that this store has.
    Prices(PricedStore),
    /// `true` or `false`, in any letter case.
    Boolean,
    String,
    /// A string that is never shown.
    Password,
    /// A URL, which is not shown if it contains credentials.
    Url,
    /// The name of a Java class whose behavior is built in.
    Class,
    /// A comma-separated list of strings.
    List,
    /// A comma-separated list of the given strings, which may be empty.
    ListOf(&'static [&'static str]),
    /// `*`, or a comma-separated list of `partition:broker` pairs.
    ReplicaList,
    /// One of the given strings.
    OneOf(&'static [&'static str]),
}

#[derive(Clone, Copy, Debug)]
pub struct ConfigKey {
    /// The name, which is the one that Kafka or the KIP uses if there is one.
    pub name: &'static str,
    pub config_type: ConfigType,
    /// The default value of a broker key, or the name of the broker key that supplies the default of a topic or group
    /// key. A group key that no broker key supplies has its value here. It is empty if there is none.
    pub default: &'static str,
    /// The name of another broker key, and the value that replaces `default` if that key is set.
    pub(crate) default_if_set: Option<(&'static str, &'static str)>,
    /// The description in `docs/CONFIGURATION.md` and in DescribeConfigs responses.
    pub documentation: &'static str,
    pub(crate) effect: Effect,
    role: KeyRole,
    pub(crate) update_mode: UpdateMode,
    /// Whether the key can also be set with the prefix of a listener.
    pub(crate) is_per_listener: bool,
}

/// The processes that read a key of `server.properties`. By default, a topic default is read by both roles, because the
/// controller validates topic configs against it, and any other key only by brokers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyRole {
    Broker,
    Controller,
    /// Brokers and controllers should have the same value.
    Both,
    /// The key concerns the process itself, whatever its role.
    Any,
}

/// How a broker key can be changed while the process runs.
///
/// Code must read a key that is not read-only from a [`crate::DynamicBrokerConfig`] each time that it uses the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UpdateMode {
    /// A change requires a restart.
    ReadOnly,
    /// The key can be set for each broker.
    PerBroker,
    /// The key can be set for each broker, and as a cluster default.
    ClusterWide,
}

impl UpdateMode {
    /// Returns the name that Kafka's documentation uses.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::ReadOnly => "read-only",
            Self::PerBroker => "per-broker",
            Self::ClusterWide => "cluster-wide",
        }
    }
}

impl ConfigKey {
    /// Returns whether this broker key can be set as a cluster default, without a restart.
    pub fn is_cluster_wide(&self) -> bool {
        self.update_mode == UpdateMode::ClusterWide
    }

    const fn if_set(self, other_key: &'static str, default: &'static str) -> Self {
        Self { default_if_set: Some((other_key, default)), ..self }
    }

    const fn per_broker(self) -> Self {
        Self { update_mode: UpdateMode::PerBroker, ..self }
    }

    const fn per_listener(self) -> Self {
        Self { is_per_listener: true, ..self }
    }

    const fn cluster_wide(self) -> Self {
        Self { update_mode: UpdateMode::ClusterWide, ..self }
    }

    const fn on_controllers(self) -> Self {
        Self { role: KeyRole::Controller, ..self }
    }

    const fn on_both(self) -> Self {
        Self { role: KeyRole::Both, ..self }
    }

    const fn on_any_node(self) -> Self {
        Self { role: KeyRole::Any, ..self }
    }

    /// Returns the default of a broker key in a process that has the given properties.
    pub(crate) fn default_for(&self, properties: &BTreeMap<String, String>) -> &'static str {
        match self.default_if_set {
            Some((other_key, default)) if is_set(properties, other_key) => default,
            _ => self.default,
        }
    }

    /// Returns the processes that read a broker key. A synonym has the role of the key that it stands for.
    pub(crate) fn role(&self) -> KeyRole {
        match self.effect {
            Effect::Synonym { of, .. } => find_key(BROKER_KEYS, of).map_or(self.role, Self::role),
            _ => self.role,
        }
    }

    /// Returns whether a process with the given role reads this broker key.
    pub fn is_read_by(&self, role: ProcessRole) -> bool {
        match self.role() {
            KeyRole::Broker => role == ProcessRole::Broker,
            KeyRole::Controller => role == ProcessRole::Controller,
            KeyRole::Both | KeyRole::Any => true,
        }
    }
}

/// How the value of a key reaches the typed config.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect {
    /// The function stores the value in the broker config.
    Set(fn(&mut BrokerConfig, Value<'_>)),
    /// The function parses a value that depends on other keys or needs further validation. Keys are applied in
    /// declaration order, so it can read the fields of earlier keys.
    Parse(fn(&mut BrokerConfig, &ConfigValues) -> Result<(), ConfigError>),
    /// The parser of the named key also reads this key.
    ParsedWith(#[cfg_attr(not(test), expect(dead_code, reason = "only tests check the name"))] &'static str),
    /// If the key `of` is not set, it takes this key's value multiplied by `scale`. The first synonym that is set wins.
    Synonym { of: &'static str, scale: i64 },
    /// `sakia_security::config` reads the value.
    Security,
    /// The value is the default of the topic key that names this key.
    TopicDefault,
    /// `set` stores the value in a topic config, and `get` formats it for DescribeConfigs.
    Topic { set: fn(&mut TopicConfig, Value<'_>), get: fn(&TopicConfig) -> String },
    /// The function selects the number in a group's config that the key overrides.
    GroupNumber(fn(&mut GroupConfigs) -> &mut Bounded),
    /// The function stores the value in a group's config, or returns what a valid one must be like.
    Group(fn(&mut GroupConfigs, Value<'_>) -> Result<(), &'static str>),
    /// The controller reads the value from the metadata image.
    Controller,
    /// Nodes read the value from the metadata image. As in Kafka, it has no effect in `server.properties`.
    DynamicOnly,
    /// The value is validated and described, but Sakia's design has nothing that it could change.
    None,
}

/// Looks up a key in [`BROKER_KEYS`], [`TOPIC_KEYS`] or [`GROUP_KEYS`].
pub fn find_key(keys: &'static [ConfigKey], name: &str) -> Option<&'static ConfigKey> {
    keys.iter().find(|key| key.name == name)
}

/// Looks up a broker key whose name may have the prefix of a listener, or `http.` for TLS on the HTTP listener.
pub fn find_scoped_key(name: &str) -> Option<&'static ConfigKey> {
    if let Some(scoped) = name.strip_prefix(LISTENER_PREFIX) {
        // A listener name can contain dots, so each possible end of the prefix is tried.
        let mut keys = scoped.match_indices('.').filter_map(|(dot, _)| find_key(BROKER_KEYS, &scoped[dot + 1..]));
        return keys.find(|key| key.is_per_listener);
    }
    find_key(BROKER_KEYS, name.strip_prefix("http.").filter(|key| key.starts_with("ssl.")).unwrap_or(name))
}

const fn concat<const N: usize>(mut tables: &[&[ConfigKey]]) -> [ConfigKey; N] {
    let mut all = [tables[0][0]; N];
    let mut rest = all.as_mut_slice();
    while let [table, later @ ..] = tables {
        let (part, after) = rest.split_at_mut(table.len());
        part.copy_from_slice(table);
        rest = after;
        tables = later;
    }
    all
}

/// Declares a key. It is read-only, unless it is the default of a topic key.
const fn key(
    name: &'static str,
    kind: ConfigType,
    default: &'static str,
    effect: Effect,
    documentation: &'static str,
) -> ConfigKey {
    let update_mode =
        if matches!(effect, Effect::TopicDefault) { UpdateMode::ClusterWide } else { UpdateMode::ReadOnly };
    let role = if matches!(effect, Effect::TopicDefault) { KeyRole::Both } else { KeyRole::Broker };
    ConfigKey {
        name,
        config_type: kind,
        default,
        default_if_set: None,
        documentation,
        effect,
        role,
        update_mode,
        is_per_listener: false,
    }
}

const fn int(min: i64, max: i64) -> ConfigType {
    ConfigType::Integer { min, max }
}

const fn ms(min: i64, max: i64) -> ConfigType {
    ConfigType::Milliseconds { min, max }
}

const fn bytes(min: i64, max: i64) -> ConfigType {
    ConfigType::Bytes { min, max }
}

const I16: i64 = i16::MAX as i64;
const I32: i64 = i32::MAX as i64;
const I64: i64 = i64::MAX;

const RATIO: ConfigType = ConfigType::Double { min: 0.0, max: 1.0 };
const CLEANUP_POLICIES: ConfigType = ConfigType::ListOf(CleanupPolicy::ITEMS);
const TIMESTAMP_TYPES: ConfigType = ConfigType::OneOf(&["CreateTime", "LogAppendTime"]);
const COMPRESSION_TYPES: ConfigType = ConfigType::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]);
/// Kafka's maximum is the size of the largest Java array.
const RECORD_SIZES: ConfigType = bytes(1, I32 - 8);
const GZIP_LEVELS: ConfigType = int(-1, 9);
const LZ4_LEVELS: ConfigType = int(1, 17);
const ZSTD_LEVELS: ConfigType = int(-131_072, 22);
const WAL_PRIORITIES: ConfigType = ConfigType::OneOf(&["throughput", "cost"]);
const WAL_CODECS: ConfigType = ConfigType::OneOf(&["none", "lz4", "zstd"]);
