//! The keys that Kafka can change dynamically and that Sakia does not implement.

use super::{ConfigKey, ConfigType, Effect, I32, int, key};

/// A request may set these keys to any value that `server.properties` accepts, so that automation that was written for
/// Kafka keeps working. The declarations supply Kafka's types and defaults.
pub(crate) static INERT_DYNAMIC_KEYS: &[ConfigKey] = &[
    inert("background.threads", int(1, I32), "10"),
    inert("group.coordinator.cached.buffer.max.bytes", int(512 << 10, I32), "1048588"),
    inert("group.share.assignment.interval.ms", int(0, I32), "1000"),
    inert("group.streams.assignment.interval.ms", int(0, I32), "1000"),
    inert("log.cleaner.io.buffer.load.factor", ConfigType::Double { min: f64::MIN, max: f64::MAX }, "0.9"),
    inert("log.cleaner.io.buffer.size", int(0, I32), "524288"),
    inert("log.cleaner.threads", int(1, I32), "1"),
    inert("metric.reporters", ConfigType::List, "org.apache.kafka.common.metrics.JmxReporter"),
    inert("num.io.threads", int(1, I32), "8"),
    inert("num.network.threads", int(1, I32), "3"),
    inert("num.recovery.threads.per.data.dir", int(1, I32), "2"),
    inert("num.replica.fetchers", int(1, I32), "1"),
    inert("remote.log.manager.expiration.thread.pool.size", int(1, I32), "10"),
    inert("remote.log.manager.follower.thread.pool.size", int(1, I32), "2"),
    inert("remote.log.reader.threads", int(1, I32), "10"),
    inert("share.coordinator.cached.buffer.max.bytes", int(512 << 10, I32), "1048588"),
];

const fn inert(name: &'static str, config_type: ConfigType, default: &'static str) -> ConfigKey {
    key(name, config_type, default, Effect::None, "This has no effect in Sakia.").cluster_wide()
}
