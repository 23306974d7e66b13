//! The keys that Kafka can change dynamically and that Sakia does not implement.

use super::{ConfigKey, ConfigType, Effect, I32, I64, int, key};

const ANY_NUMBER: ConfigType = ConfigType::Double { min: f64::MIN, max: f64::MAX };

/// A request may set these keys to any value that `server.properties` accepts, so that automation that was written for
/// Kafka keeps working. The declarations supply Kafka's types and defaults.
pub(crate) static INERT_DYNAMIC_KEYS: &[ConfigKey] = &[
    inert("background.threads", int(1, I32), "10"),
    inert("group.consumer.assignor.offload.enable", ConfigType::Boolean, "true"),
    inert("group.coordinator.cached.buffer.max.bytes", int(512 << 10, I32), "1048588"),
    inert("group.share.assignor.offload.enable", ConfigType::Boolean, "true"),
    inert("group.streams.assignor.offload.enable", ConfigType::Boolean, "true"),
    inert("log.cleaner.io.buffer.load.factor", ANY_NUMBER, "0.9"),
    inert("log.cleaner.io.buffer.size", int(0, I32), "524288"),
    inert("log.cleaner.threads", int(1, I32), "1"),
    inert("metric.reporters", ConfigType::List, "org.apache.kafka.common.metrics.JmxReporter"),
    inert("num.io.threads", int(1, I32), "8"),
    inert("num.network.threads", int(1, I32), "3"),
    inert("num.recovery.threads.per.data.dir", int(1, I32), "2"),
    inert("remote.log.manager.expiration.thread.pool.size", int(1, I32), "10"),
    inert("remote.log.manager.follower.thread.pool.size", int(1, I32), "2"),
    inert("remote.log.reader.threads", int(1, I32), "10"),
    inert("sasl.kerberos.min.time.before.relogin", int(i64::MIN, I64), "60000").per_broker(),
    inert("sasl.kerberos.ticket.renew.jitter", ANY_NUMBER, "0.05").per_broker(),
    inert("sasl.kerberos.ticket.renew.window.factor", ANY_NUMBER, "0.8").per_broker(),
    inert("share.coordinator.cached.buffer.max.bytes", int(512 << 10, I32), "1048588"),
];

/// The group keys that are stored without effect. As in Kafka, where they are internal, they are described only while
/// they are set.
pub(crate) static INERT_GROUP_KEYS: &[ConfigKey] = &[
    inert("consumer.assignor.offload.enable", ConfigType::Boolean, ""),
    inert("share.assignor.offload.enable", ConfigType::Boolean, ""),
    inert("streams.acceptable.recovery.lag", int(0, I64), ""),
    inert("streams.assignor.offload.enable", ConfigType::Boolean, ""),
    inert("streams.num.warmup.replicas", int(0, I32), ""),
    inert("streams.task.offset.interval.ms", int(1, I32), ""),
];

const fn inert(name: &'static str, config_type: ConfigType, default: &'static str) -> ConfigKey {
    key(name, config_type, default, Effect::None, "This has no effect in Sakia.").cluster_wide()
}
