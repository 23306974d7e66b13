//! Adjusts values that Apache Kafka accepts but Sakia's declarations do not, where the nearest valid value is safe.

use super::{ConfigProblem, Properties, Severity};
use crate::values::validate_value;
use crate::{BROKER_KEYS, ConfigType, find_key, find_scoped_key};

const INT_MAX: i64 = i32::MAX as i64;

/// The keys that accept a wider range in Kafka, with that range. They tune time or memory, so the nearest value changes
/// nothing that is stored. Partition counts and replication factors must not be listed here.
pub(super) const KAFKA_RANGES: &[(&str, i64, i64)] = &[
    ("broker.heartbeat.interval.ms", 0, INT_MAX),
    ("broker.session.timeout.ms", 0, INT_MAX),
    ("connections.max.idle.ms", 0, i64::MAX),
    ("group.initial.rebalance.delay.ms", 0, INT_MAX),
    ("group.max.size", 1, INT_MAX),
    ("group.min.session.timeout.ms", 0, INT_MAX),
    ("leader.imbalance.check.interval.seconds", 1, i64::MAX),
    ("log.flush.scheduler.interval.ms", 0, i64::MAX),
    ("log.retention.check.interval.ms", 1, i64::MAX),
    ("max.connections", 1, INT_MAX),
    ("queued.max.request.bytes", i64::MIN, i64::MAX),
    ("remote.fetch.max.wait.ms", 1, INT_MAX),
    ("remote.log.manager.copier.thread.pool.size", 1, INT_MAX),
    ("replica.fetch.max.bytes", 0, INT_MAX),
    ("replica.fetch.response.max.bytes", 0, INT_MAX),
    ("replica.fetch.wait.max.ms", 0, INT_MAX),
    ("replica.high.watermark.checkpoint.interval.ms", 0, i64::MAX),
    ("replica.lag.time.max.ms", 0, i64::MAX),
    ("socket.request.max.bytes", 1, INT_MAX),
    ("transaction.state.log.segment.bytes", 1, INT_MAX),
];

/// The keys for which every negative value means unlimited in Kafka, with the value that means the same here.
const UNLIMITED_IF_NEGATIVE: &[(&str, i64)] = &[
    ("connections.max.idle.ms", i64::MAX),
    ("log.retention.bytes", -1),
    ("log.retention.hours", -1),
    ("log.retention.minutes", -1),
    ("log.retention.ms", -1),
];

/// Returns the value to use for a key, and adds a warning if it has a different effect than `value` has in Kafka.
pub(super) fn adjust(name: &str, value: &str, problems: &mut Vec<ConfigProblem>) -> String {
    let Some(key) = find_scoped_key(name).filter(|key| validate_value(key, value).is_err()) else {
        return value.to_owned();
    };
    if name == "replica.selector.class" {
        let reason = "Java classes cannot be loaded, so consumers fetch from leaders.";
        problems.push(ConfigProblem::no_effect(name, reason));
        return String::new();
    }
    let (ConfigType::Integer { min, max } | ConfigType::Milliseconds { min, max } | ConfigType::Bytes { min, max }) =
        key.config_type
    else {
        return value.to_owned();
    };
    let Ok(number) = value.trim().parse::<i64>() else { return value.to_owned() };
    if let Some((_, unlimited)) = UNLIMITED_IF_NEGATIVE.iter().find(|(key, _)| *key == name && number < 0) {
        return unlimited.to_string();
    }
    if !KAFKA_RANGES.iter().any(|(listed, min, max)| *listed == key.name && (*min..=*max).contains(&number)) {
        return value.to_owned();
    }
    let nearest = number.clamp(min, max);
    let message = format!("config key `{name}` must be between {min} and {max}; using {nearest} instead of {number}");
    problems.push(ConfigProblem::new(Severity::Warning, name, message));
    nearest.to_string()
}

/// Shortens the heartbeat interval to half of the session timeout. Kafka only logs an error for a longer one.
pub(super) fn adjust_heartbeat_interval(valid: &mut Properties, problems: &mut Vec<ConfigProblem>) {
    const KEY: &str = "broker.heartbeat.interval.ms";
    let millis = |name: &str| -> u64 {
        let default = find_key(BROKER_KEYS, name).expect("the key is declared").default;
        valid.get(name).map_or(default, |value| value.trim()).parse().expect("the value was validated")
    };
    let interval = millis(KEY);
    let limit = millis("broker.session.timeout.ms") / 2;
    if interval > limit {
        let message = format!(
            "config key `{KEY}` must be at most half of broker.session.timeout.ms; using {limit} instead of {interval}"
        );
        problems.push(ConfigProblem::new(Severity::Warning, KEY, message));
        valid.insert(KEY.to_owned(), limit.to_string());
    }
}
