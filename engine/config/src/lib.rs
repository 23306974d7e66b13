//! The configuration of brokers, controllers, topics and consumer groups.
//!
//! Every supported key is declared once, in `keys`, with its type, bounds, default, documentation and the field that it
//! sets. Validation, `describe` and `docs/CONFIGURATION.md` all use these declarations. Kafka keys that Sakia does not
//! implement are listed in `unsupported`, where each is either ignored or rejected. Any other key is unknown.
//!
//! `values` validates the contents of `server.properties`, and [`BrokerConfig`] is built from the result. `startup`
//! wraps both for operators: it tolerates what Kafka tolerates, and reports all problems at once.
//!
//! A [`TopicConfig`] is a topic's overrides applied to the broker's defaults, and a [`GroupConfigs`] is the
//! same for a group. `cpu` assigns the broker's threads to the CPUs of a machine.
//!
//! `dynamic` applies the values that operators have stored in the metadata log, and `loggers` holds the log levels.
//! `security` passes the keys of TLS, SASL and ACLs to `sakia_security`, and `secrets` decides which values are hidden.
//!
//! To add a key, declare it, add its field to the config struct and run `cargo xtask docs`. The tests in `keys` fail if
//! a key does not change the typed config, or if no production code reads a field.
//!
//! This crate performs no I/O. It only looks up the working directory if the path of a log directory is relative.

mod broker;
mod compaction;
mod compression;
mod cpu;
mod describe;
mod dynamic;
mod group;
mod host;
mod ignored;
pub mod internal_topics;
mod keys;
mod listeners;
mod loggers;
mod memory;
mod mirror;
mod prices;
mod protection;
mod quota;
mod reference;
mod secrets;
mod security;
mod size;
mod startup;
mod throttled_replicas;
mod tiered;
mod topic;
mod unsupported;
mod values;
mod voters;
mod wal;
mod zone_ranges;

pub use broker::{BrokerConfig, ProcessRole, absolute_log_dir};
pub use compaction::{CleanerConfig, CleanupPolicy, TopicCompactionConfig};
pub use compression::TopicCompressionConfig;
pub use cpu::{
    Cpu, CpuLayout, CpuList, CpuListError, CpuTopology, LayoutWarning, Neighbors, ShardCpus, UnpinnedReason,
};
pub use describe::{ConfigDescriber, ConfigEntry, ConfigSource, ConfigSynonym, ResourceType, ValueType};
pub use dynamic::{
    DynamicBrokerConfig, DynamicConfigError, DynamicScope, DynamicValues, SkippedValue, broker_list_default,
    remove_secret_configs,
};
pub use group::{
    AssignorKind, Bounded, ConsumerGroupConfig, GroupConfigs, MembershipConfig, MigrationPolicy, OffsetReset,
    ShareBrokerConfig, ShareGroupConfig, StreamsGroupConfig,
};
pub use host::{HostResources, IoDriverChoice};
pub use ignored::why_ignored;
pub use keys::{
    BROKER_KEYS, CORDONED_LOG_DIRS, ConfigKey, ConfigType, GROUP_KEYS, MIN_INSYNC_REPLICAS, TOPIC_KEYS,
    UNCLEAN_ELECTION, find_key, find_scoped_key,
};
pub use listeners::Listener;
pub use loggers::{LoggerError, Loggers};
pub use memory::MemoryConfig;
pub use mirror::{MIRROR_SOURCE, MIRROR_STATE, MirrorState};
pub use reference::reference_markdown;
pub use sakia_security::config::JAAS_FILE_KEY;
pub use secrets::{RawProperties, is_sensitive};
pub use security::is_security_key;
pub use startup::{ConfigProblem, Severity, check_config, check_keys};
pub use throttled_replicas::ThrottledReplicas;
pub use tiered::{CONCURRENT_COPIES_MAX, QuotaConfig, TieredStorageConfig};
pub use topic::{LocalRetention, RetentionLimits, TopicConfig, uses_remote_wal};
pub use values::{ConfigError, ConfigValues, ConfigWarning};
pub use voters::{ControllerAddress, QuorumConfig, Voter};
pub use wal::{PUTS_IN_FLIGHT_MAX, WalConfig};
pub use zone_ranges::ZoneRanges;
