//! Describes the configs of topics, groups and brokers as Kafka does in DescribeConfigs and CreateTopics.
//!
//! Each entry has the effective value and its *synonyms*, which are all settings that could supply the value, in order
//! of precedence. The first synonym determines the source of the entry.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use sakia_metadata::image::Configs;

use crate::dynamic::find_broker_key;
use crate::keys::{Effect, INERT_GROUP_KEYS, MIN_INSYNC_REPLICAS, UpdateMode};
use crate::{
    BROKER_KEYS, BrokerConfig, ConfigKey, ConfigType, GROUP_KEYS, TOPIC_KEYS, TopicConfig, find_key, find_scoped_key,
    is_sensitive,
};

/// The keys whose type in Kafka does not follow from their declaration in Sakia.
const TYPE_EXCEPTIONS: &[(&str, ValueType)] = &[
    ("leader.imbalance.check.interval.seconds", ValueType::Long),
    ("listener.security.protocol.map", ValueType::String),
    ("offsets.topic.replication.factor", ValueType::Short),
    ("share.coordinator.state.topic.min.isr", ValueType::Short),
    ("share.coordinator.state.topic.replication.factor", ValueType::Short),
    ("transaction.state.log.replication.factor", ValueType::Short),
];

/// The keys whose default in Kafka is empty and not null.
const EMPTY_DEFAULTS: &[&str] = &[
    "authorizer.class.name",
    "group.streams.rack.aware.assignment.tags",
    "sasl.oauthbearer.expected.audience",
    "ssl.cipher.suites",
];

/// The kinds of resources that have configs in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResourceType {
    Topic = 2,
    /// A broker, or the defaults of all brokers if the name is empty.
    Broker = 4,
    /// The log levels of a broker.
    BrokerLogger = 8,
    /// A subscription to client metrics (KIP-714).
    ClientMetrics = 16,
    Group = 32,
}

impl ResourceType {
    /// All types, in the order in which Kafka lists their resources.
    pub const ALL: [Self; 5] = [Self::Group, Self::ClientMetrics, Self::BrokerLogger, Self::Broker, Self::Topic];

    pub const fn to_wire(self) -> i8 {
        self as i8
    }

    pub fn from_wire(id: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|resource_type| resource_type.to_wire() == id)
    }
}

/// Where the value of a config comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfigSource {
    /// An override of the topic.
    Topic = 1,
    /// A value for one broker in the metadata log.
    DynamicBroker = 2,
    /// A cluster default in the metadata log.
    DynamicDefault = 3,
    /// `server.properties`.
    StaticBroker = 4,
    Default = 5,
    /// The broker's log filter.
    BrokerLogger = 6,
    /// An override of the group.
    Group = 8,
}

impl ConfigSource {
    pub const fn to_wire(self) -> i8 {
        self as i8
    }
}

/// The type of a config as clients see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueType {
    Unknown = 0,
    Boolean = 1,
    String = 2,
    /// A 32-bit integer.
    Int = 3,
    /// A 16-bit integer.
    Short = 4,
    /// A 64-bit integer.
    Long = 5,
    Double = 6,
    /// A comma-separated list.
    List = 7,
    /// The name of a Java class.
    Class = 8,
    Password = 9,
}

impl ValueType {
    /// Returns the type of a key. An integer is an `Int` if its range allows that.
    pub fn of(key: &ConfigKey) -> Self {
        if let Some((_, exception)) = TYPE_EXCEPTIONS.iter().find(|(name, _)| *name == key.name) {
            return *exception;
        }
        match key.config_type {
            ConfigType::Boolean => Self::Boolean,
            ConfigType::Class => Self::Class,
            ConfigType::Password => Self::Password,
            ConfigType::String | ConfigType::Url | ConfigType::OneOf(_) | ConfigType::IntegerOrAuto { .. } => {
                Self::String
            }
            ConfigType::Integer { max, .. } | ConfigType::Milliseconds { max, .. } | ConfigType::Bytes { max, .. } => {
                if i32::try_from(max).is_ok() {
                    Self::Int
                } else {
                    Self::Long
                }
            }
            ConfigType::Double { .. } | ConfigType::Dollars => Self::Double,
            ConfigType::List | ConfigType::ListOf(_) | ConfigType::ReplicaList | ConfigType::Prices(_) => Self::List,
        }
    }

    pub const fn to_wire(self) -> i8 {
        self as i8
    }

    /// Formats a valid value as Kafka does after it has parsed it.
    fn normalize(self, value: &str) -> String {
        let value = value.trim();
        let normalized = match self {
            Self::Boolean => Some(value.to_ascii_lowercase()),
            Self::Int | Self::Short | Self::Long => value.parse().ok().map(|number: i64| number.to_string()),
            Self::Double => value.parse().ok().map(format_double),
            Self::List => {
                let mut seen = BTreeSet::new();
                let items: Vec<&str> = value.split(',').map(str::trim).filter(|item| seen.insert(*item)).collect();
                Some(items.join(","))
            }
            Self::String | Self::Class | Self::Password | Self::Unknown => None,
        };
        normalized.unwrap_or_else(|| value.to_owned())
    }
}

/// Formats a number like Java's `Double.toString`.
pub(crate) fn format_double(number: f64) -> String {
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) {
        return format!("{number:?}");
    }
    let scientific = format!("{number:E}");
    if scientific.contains('.') { scientific } else { scientific.replace('E', ".0E") }
}

/// A setting that supplies the value of a config, unless an earlier synonym does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigSynonym {
    pub name: Cow<'static, str>,
    /// The value of that key, or `None` if it is sensitive.
    pub value: Option<String>,
    pub source: ConfigSource,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigEntry {
    pub name: Cow<'static, str>,
    /// The effective value, or `None` if it is sensitive, or if the key is not set and has no default.
    pub value: Option<String>,
    pub source: ConfigSource,
    pub value_type: ValueType,
    /// The settings that could supply the value, in order of precedence.
    pub synonyms: Vec<ConfigSynonym>,
    pub documentation: &'static str,
    /// Whether a change requires a restart.
    pub is_read_only: bool,
    /// Whether the value is withheld because it may be a secret.
    pub is_sensitive: bool,
}

impl ConfigEntry {
    pub fn logger(name: String, level: &str) -> Self {
        Self { value: Some(level.to_owned()), ..Self::undeclared(name.into(), ConfigSource::BrokerLogger) }
    }

    fn new(key: &ConfigKey, value: Option<&str>, synonyms: Vec<ConfigSynonym>) -> Self {
        let value_type = ValueType::of(key);
        let source = synonyms.first().map_or(ConfigSource::Default, |synonym| synonym.source);
        let value = value.map(|value| value_type.normalize(value));
        let documentation = key.documentation;
        Self { value, value_type, synonyms, documentation, ..Self::undeclared(key.name.into(), source) }
    }

    fn undeclared(name: Cow<'static, str>, source: ConfigSource) -> Self {
        Self {
            name,
            value: None,
            source,
            value_type: ValueType::Unknown,
            synonyms: Vec::new(),
            documentation: "",
            is_read_only: false,
            is_sensitive: false,
        }
    }
}

/// Describes resources with the defaults of one broker or controller.
pub struct ConfigDescriber<'a> {
    config: &'a BrokerConfig,
    cluster_defaults: Configs,
    /// The synonyms of the broker keys that topics and groups inherit. Finding them searches all broker keys.
    inherited_synonyms: RefCell<BTreeMap<&'static str, Vec<ConfigSynonym>>>,
}

impl<'a> ConfigDescriber<'a> {
    /// Creates a describer for a config that includes its dynamic values.
    pub fn new(config: &'a BrokerConfig) -> Self {
        let mut cluster_defaults = config.dynamic.cluster.clone();
        // A Kafka cluster with eligible leader replicas always has this default. Sakia's log may omit it.
        let min_insync = || config.topic_defaults.min_insync_replicas.to_string();
        cluster_defaults.entry(MIN_INSYNC_REPLICAS.to_owned()).or_insert_with(min_insync);
        Self { config, cluster_defaults, inherited_synonyms: RefCell::default() }
    }

    /// Describes the keys of a topic that `is_selected` accepts.
    pub fn topic(
        &self,
        overrides: &Configs,
        effective: &TopicConfig,
        is_selected: impl Fn(&str) -> bool,
    ) -> Vec<ConfigEntry> {
        let describe = |key: &'static ConfigKey| {
            let inherited = match key.effect {
                // A flag that no broker key supplies is off by default.
                Effect::None if key.default.is_empty() => Some(false.to_string()),
                Effect::None | Effect::Controller => Some(self.broker_value(key.default).to_owned()),
                _ => effective.describe(key.name),
            };
            // An internal key has no default, and is listed only if it is set.
            let value = overrides.get(key.name).cloned().or(inherited)?;
            Some(self.inheriting_entry(key, &value, overrides.contains_key(key.name).then_some(ConfigSource::Topic)))
        };
        TOPIC_KEYS.iter().filter(|key| is_selected(key.name)).filter_map(describe).collect()
    }

    /// Describes a new topic for CreateTopics. Unlike DescribeConfigs, that response repeats the overrides as they were
    /// given, and recognizes a default that `server.properties` sets in another unit.
    pub fn new_topic(&self, overrides: &Configs, effective: &TopicConfig) -> Vec<ConfigEntry> {
        let mut entries = self.topic(overrides, effective, |_| true);
        for entry in &mut entries {
            let default = find_key(TOPIC_KEYS, &entry.name).map_or("", |key| key.default);
            let is_set = |key: &&ConfigKey| self.config.properties.contains_key(key.name);
            if let Some(value) = overrides.get(&*entry.name) {
                entry.value = Some(value.clone());
            } else if entry.source == ConfigSource::Default && keys_for_setting(default).iter().any(is_set) {
                entry.source = ConfigSource::StaticBroker;
            }
        }
        entries.sort_by(|left, right| left.name.cmp(&right.name));
        entries
    }

    /// Describes a group that has the given overrides. The group does not have to exist.
    pub fn group(&self, overrides: Option<&Configs>) -> Vec<ConfigEntry> {
        let describe = |key: &'static ConfigKey| {
            let own = overrides.and_then(|overrides| overrides.get(key.name));
            let is_inherited = key.default.starts_with("group.");
            let default = if is_inherited { self.broker_value(key.default) } else { key.default };
            let mut entry = self.inheriting_entry(key, own.map_or(default, |it| it), own.map(|_| ConfigSource::Group));
            if !is_inherited && find_key(GROUP_KEYS, key.name).is_some() {
                let value = Some(default.to_owned());
                entry.synonyms.push(ConfigSynonym { name: key.name.into(), value, source: ConfigSource::Default });
            }
            entry
        };
        let is_set = |key: &&ConfigKey| overrides.is_some_and(|overrides| overrides.contains_key(key.name));
        GROUP_KEYS.iter().chain(INERT_GROUP_KEYS.iter().filter(is_set)).map(describe).collect()
    }

    pub fn broker(&self) -> Vec<ConfigEntry> {
        // Kafka lists a throttle rate only while it is set. The same applies to the keys that Sakia does not implement.
        let is_listed =
            |key: &&ConfigKey| !matches!(key.effect, Effect::DynamicOnly) || self.config.value(key.name).is_some();
        let supported = BROKER_KEYS.iter().filter(is_listed).map(|key| self.broker_entry(key.name));
        let prefixed = self.config.properties.keys().filter(|name| find_scoped_key(name).is_some());
        let dynamic = self.config.dynamic.node.keys().chain(self.cluster_defaults.keys());
        let others: BTreeSet<_> = prefixed.chain(dynamic).filter(|it| find_key(BROKER_KEYS, it).is_none()).collect();
        supported.chain(others.into_iter().map(|name| self.broker_entry(name))).collect()
    }

    /// Describes the dynamic defaults of all brokers. As in Kafka, the values are not normalized.
    pub fn cluster(&self) -> Vec<ConfigEntry> {
        let describe = |name: &String| {
            let mut entry = self.broker_entry(name);
            let source = ConfigSource::DynamicDefault;
            entry.synonyms.retain(|synonym| synonym.source == source);
            ConfigEntry { value: entry.synonyms.first().and_then(|it| it.value.clone()), source, ..entry }
        };
        self.cluster_defaults.keys().map(describe).collect()
    }

    /// Builds the entry of a broker key. As in Kafka, the value of an unknown key is treated as a secret.
    fn broker_entry(&self, name: &str) -> ConfigEntry {
        let mut synonyms = self.broker_synonyms(name);
        let is_secret = |synonym: &ConfigSynonym| {
            let is_static = synonym.source == ConfigSource::StaticBroker;
            is_sensitive(name, synonym.value.as_deref().unwrap_or_default())
                || (is_static && self.config.properties.has_provided_text(&synonym.name))
        };
        let is_sensitive = is_sensitive(name, "") || synonyms.iter().any(is_secret);
        if is_sensitive {
            synonyms.iter_mut().for_each(|synonym| synonym.value = None);
        }
        let Some(key) = find_broker_key(name) else {
            let source = synonyms.first().map_or(ConfigSource::Default, |synonym| synonym.source);
            let entry = ConfigEntry::undeclared(name.to_owned().into(), source);
            return ConfigEntry { synonyms, is_read_only: true, is_sensitive, ..entry };
        };
        let value = synonyms.first().and_then(|synonym| synonym.value.clone());
        let name = name.to_owned().into();
        let is_read_only = key.update_mode == UpdateMode::ReadOnly;
        ConfigEntry { name, is_read_only, is_sensitive, ..ConfigEntry::new(key, value.as_deref(), synonyms) }
    }

    /// Builds the entry of a topic or group key. `override_source` is set if `value` is the resource's own.
    fn inheriting_entry(&self, key: &ConfigKey, value: &str, override_source: Option<ConfigSource>) -> ConfigEntry {
        let own = override_source.map(|source| ConfigSynonym {
            name: key.name.into(),
            value: Some(ValueType::of(key).normalize(value)),
            source,
        });
        let mut inherited = self.inherited_synonyms.borrow_mut();
        let inherited = inherited.entry(key.default).or_insert_with(|| self.broker_synonyms(key.default));
        ConfigEntry::new(key, Some(value), own.into_iter().chain(inherited.iter().cloned()).collect())
    }

    /// Returns the effective value of a broker key, which is empty if it is not set and has no default.
    fn broker_value(&self, name: &str) -> &str {
        let default = || find_key(BROKER_KEYS, name).map_or("", |key| key.default_for(&self.config.properties));
        self.config.value(name).unwrap_or_else(default)
    }

    /// Returns the synonyms of a broker key. As in Kafka, the list starts at the first setting of the key itself, so it
    /// is empty for `log.retention.ms` if only `log.retention.hours` has a value.
    fn broker_synonyms(&self, name: &str) -> Vec<ConfigSynonym> {
        let keys = keys_for_setting(name);
        let mut names: Vec<Cow<'static, str>> = keys.iter().map(|key| key.name.into()).collect();
        // The name is unknown or has a prefix.
        if !names.iter().any(|known| known == name) {
            names.insert(0, name.to_owned().into());
        }
        let mut synonyms = Vec::new();
        for (source, values) in [
            (ConfigSource::DynamicBroker, &self.config.dynamic.node),
            (ConfigSource::DynamicDefault, &self.cluster_defaults),
            (ConfigSource::StaticBroker, &*self.config.properties),
        ] {
            for name in &names {
                if let Some(value) = values.get(name.as_ref()) {
                    synonyms.push(ConfigSynonym { name: name.clone(), value: Some(value.clone()), source });
                }
            }
        }
        // Only the dynamic lists and strings have an empty default in Kafka. For other keys it stands for none.
        let has_default = |key: &&ConfigKey| {
            let is_text = matches!(key.config_type, ConfigType::List | ConfigType::String);
            !key.default_for(&self.config.properties).is_empty()
                || (is_text && key.update_mode != UpdateMode::ReadOnly && !matches!(key.effect, Effect::Security))
                || EMPTY_DEFAULTS.contains(&key.name)
        };
        synonyms.extend(keys.into_iter().filter(has_default).map(|key| ConfigSynonym {
            name: key.name.into(),
            value: Some(key.default_for(&self.config.properties).to_owned()),
            source: ConfigSource::Default,
        }));
        synonyms.into_iter().skip_while(|synonym| synonym.name != name).collect()
    }
}

/// Returns the broker key `name` and the keys that hold the same setting in other units, in order of precedence.
fn keys_for_setting(name: &str) -> Vec<&'static ConfigKey> {
    let setting = |key: &ConfigKey| match key.effect {
        // Kafka lists the flush scheduler's interval as a synonym of the flush interval, but not the reverse.
        Effect::Synonym { of, scale } if scale != 1 || (of == name && of == "log.flush.interval.ms") => of,
        _ => key.name,
    };
    let Some(wanted) = find_key(BROKER_KEYS, name).map(setting) else { return Vec::from_iter(find_broker_key(name)) };
    BROKER_KEYS.iter().filter(|key| setting(key) == wanted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::{configs, read};

    /// Formats an entry as its value and source, followed by its synonyms.
    fn summary(entries: &[ConfigEntry], name: &str) -> String {
        let entry = entries.iter().find(|entry| entry.name == name).expect(name);
        let synonyms = entry
            .synonyms
            .iter()
            .map(|it| format!(", {}={} {:?}", it.name, it.value.as_deref().unwrap_or("null"), it.source));
        format!("{} {:?}{}", entry.value.as_deref().unwrap_or("null"), entry.source, synonyms.collect::<String>())
    }

    fn topic(properties: &[(&str, &str)], overrides: &[(&str, &str)]) -> Vec<ConfigEntry> {
        let config = read(properties).unwrap();
        let overrides = configs(overrides);
        let effective = config.topic_defaults.with_overrides(&overrides).unwrap();
        ConfigDescriber::new(&config).topic(&overrides, &effective, |_| true)
    }

    #[test]
    fn topic_keys_have_kafkas_types_defaults_and_ranges() {
        let entries = topic(&[], &[]);
        let defaults = read(&[]).unwrap().topic_defaults;
        // The columns are the name, the type, the default and the minimum of an integer that has no maximum.
        for line in include_str!("../testdata/kafka-4.4.0-topic.txt").lines() {
            let [name, value_type, default, min] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let Some(key) = find_key(TOPIC_KEYS, name) else { continue };
            assert_eq!(format!("{:?}", ValueType::of(key)), value_type, "{name}");
            let described = entries.iter().find(|entry| entry.name == name).and_then(|entry| entry.value.as_deref());
            assert_eq!(described.unwrap_or("null"), default.trim_matches('"'), "{name}");
            let Ok(min) = min.parse::<i128>() else { continue };
            let max = if value_type == "Int" { i128::from(i32::MAX) } else { i128::from(i64::MAX) };
            for (value, is_valid) in [(min - 1, false), (min, true), (max, true), (max + 1, false)] {
                let (_, errors) = defaults.with_committed_overrides(&configs(&[(name, &value.to_string())]));
                assert_eq!(errors.is_empty(), is_valid, "{name}={value}");
            }
        }
    }

    #[test]
    fn topic_entry_lists_every_setting_that_could_supply_its_value() {
        let entries =
            topic(&[("message.max.bytes", "2000"), ("log.preallocate", "true")], &[("max.message.bytes", "7")]);
        assert_eq!(
            summary(&entries, "max.message.bytes"),
            "7 Topic, max.message.bytes=7 Topic, message.max.bytes=2000 StaticBroker, message.max.bytes=1048588 Default"
        );
        assert_eq!(
            summary(&entries, "preallocate"),
            "true StaticBroker, log.preallocate=true StaticBroker, log.preallocate=false Default"
        );
        assert_eq!(
            summary(&entries, "min.insync.replicas"),
            "1 DynamicDefault, min.insync.replicas=1 DynamicDefault, min.insync.replicas=1 Default"
        );
        assert_eq!(summary(&entries, "retention.ms"), "604800000 Default");
    }

    #[test]
    fn values_are_normalized() {
        for (name, value, expected) in [
            ("retention.ms", " +0100\n", "100"),
            ("retention.bytes", "-5", "-5"),
            ("preallocate", "TRUE", "true"),
            ("leader.replication.throttled.replicas", " 0:1 , 1:2", "0:1,1:2"),
        ] {
            assert!(summary(&topic(&[], &[(name, value)]), name).starts_with(&format!("{expected} Topic")), "{name}");
        }
        for (number, expected) in [(1.0, "1.0"), (0.0, "0.0"), (1e-4, "1.0E-4"), (f64::MAX, "1.7976931348623157E308")] {
            assert_eq!(format_double(number), expected);
        }
    }

    #[test]
    fn broker_reports_each_time_unit_separately() {
        let describe = |properties, name| summary(&ConfigDescriber::new(&read(properties).unwrap()).broker(), name);
        assert_eq!(describe(&[], "log.retention.hours"), "168 Default, log.retention.hours=168 Default");
        assert_eq!(describe(&[("log.retention.hours", "2")], "log.retention.ms"), "null Default");
        assert_eq!(
            describe(&[("log.roll.ms", "5")], "log.roll.ms"),
            "5 StaticBroker, log.roll.ms=5 StaticBroker, log.roll.hours=168 Default"
        );
        assert_eq!(describe(&[], "delete.topic.enable"), "true Default, delete.topic.enable=true Default");
    }

    #[test]
    fn default_that_depends_on_another_key_is_described_with_its_effective_value() {
        let describe = |properties, name| summary(&ConfigDescriber::new(&read(properties).unwrap()).broker(), name);
        let wal = "remote.log.wal.storage.system.enable";
        let url = [("remote.wal.storage.url", "s3://bucket/wal")];
        assert_eq!(describe(&[], wal), format!("false Default, {wal}=false Default"));
        assert_eq!(describe(&url, wal), format!("true Default, {wal}=true Default"));
        assert_eq!(describe(&[], "replica.selector.class"), "null Default");
        assert!(
            describe(&[("broker.rack", "az1")], "replica.selector.class").contains("RackAwareReplicaSelector Default")
        );
    }

    #[test]
    fn new_topic_repeats_overrides_and_recognizes_defaults_in_other_units() {
        let config = read(&[("log.retention.hours", "1")]).unwrap();
        let overrides = configs(&[("flush.ms", " 5")]);
        let effective = config.topic_defaults.with_overrides(&overrides).unwrap();
        let entries = ConfigDescriber::new(&config).new_topic(&overrides, &effective);
        assert_eq!(summary(&entries, "retention.ms"), "3600000 StaticBroker");
        assert!(summary(&entries, "flush.ms").starts_with(" 5 Topic"));
        assert!(summary(&entries, "segment.bytes").starts_with("1073741824 Default"));
    }

    #[test]
    fn broker_entry_lists_dynamic_sources_first_and_hides_unknown_keys() {
        let mut config = read(&[("log.retention.hours", "1")]).unwrap();
        config.dynamic.cluster = configs(&[("log.retention.ms", "02"), ("num.io.threads", "4"), ("plugin.key", "a")]);
        config.dynamic.node = configs(&[("log.retention.ms", "3"), ("plugin.key", "b")]);
        let describer = ConfigDescriber::new(&config);
        let broker = describer.broker();
        let cluster = describer.cluster();
        assert_eq!(
            summary(&broker, "log.retention.ms"),
            "3 DynamicBroker, log.retention.ms=3 DynamicBroker, log.retention.ms=02 DynamicDefault, \
             log.retention.hours=1 StaticBroker, log.retention.hours=168 Default"
        );
        assert_eq!(summary(&cluster, "log.retention.ms"), "02 DynamicDefault, log.retention.ms=02 DynamicDefault");
        assert_eq!(
            summary(&broker, "num.io.threads"),
            "4 DynamicDefault, num.io.threads=4 DynamicDefault, num.io.threads=8 Default"
        );
        assert_eq!(summary(&broker, "cordoned.log.dirs"), " Default, cordoned.log.dirs= Default");
        assert_eq!(summary(&cluster, "plugin.key"), "null DynamicDefault, plugin.key=null DynamicDefault");
        let flags = |name: &str| {
            broker.iter().filter(|it| it.name == name).map(|it| (it.is_read_only, it.is_sensitive)).collect::<Vec<_>>()
        };
        assert_eq!(flags("plugin.key"), [(true, true)]);
        assert_eq!([flags("log.retention.hours"), flags("log.retention.ms")], [[(true, false)], [(false, false)]]);
        assert_eq!(flags("leader.replication.throttled.rate"), []);
    }

    #[test]
    fn cluster_lists_only_dynamic_defaults_and_group_inherits_from_the_broker() {
        let mut config = read(&[]).unwrap();
        config.dynamic.cluster = configs(&[(MIN_INSYNC_REPLICAS, "2")]);
        let describer = ConfigDescriber::new(&config);
        assert_eq!(describer.cluster().len(), 1);
        assert_eq!(
            summary(&describer.cluster(), MIN_INSYNC_REPLICAS),
            "2 DynamicDefault, min.insync.replicas=2 DynamicDefault"
        );
        let group = describer.group(Some(&configs(&[("consumer.session.timeout.ms", "50000")])));
        assert!(summary(&group, "consumer.session.timeout.ms").starts_with("50000 Group"));
        assert_eq!(
            summary(&group, "consumer.heartbeat.interval.ms"),
            "5000 Default, group.consumer.heartbeat.interval.ms=5000 Default"
        );
    }
}
