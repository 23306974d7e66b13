//! The keys that can be set on a consumer group (KIP-848).

use super::{ConfigKey, Effect, I32, key, ms};

/// The supported group keys. The default of each is the name of the broker key that supplies the value.
pub static GROUP_KEYS: &[ConfigKey] = &[
    key(
        "consumer.session.timeout.ms",
        ms(1, I32),
        "group.consumer.session.timeout.ms",
        Effect::Group { setting: |c| (&mut c.session_timeout, &c.session_timeout_range) },
        "How long the coordinator waits for a heartbeat before it removes a member.",
    ),
    key(
        "consumer.heartbeat.interval.ms",
        ms(1, I32),
        "group.consumer.heartbeat.interval.ms",
        Effect::Group { setting: |c| (&mut c.heartbeat_interval, &c.heartbeat_interval_range) },
        "How often members send heartbeats.",
    ),
    key(
        "consumer.assignment.interval.ms",
        ms(0, I32),
        "group.consumer.assignment.interval.ms",
        Effect::Group { setting: |c| (&mut c.assignment_interval, &c.assignment_interval_range) },
        "The minimum time between two computations of the target assignment.",
    ),
];
