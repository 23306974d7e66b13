//! The keys that can be set on a group, and the broker keys for consumer groups, share groups and streams groups.

use sakia_protocol::fetch_view::Isolation;

use super::{ConfigKey, ConfigType, Effect, I16, I32, bytes, int, key, ms};
use crate::group::{consumer, parse_rebalance_protocols, share, streams};

/// Declares a group key whose default is the broker key with the same name after `group.`.
macro_rules! group_number {
    ($group_type:ident, $name:literal, $kind:expr, $($field:ident).+, $documentation:expr) => {
        key(
            concat!(stringify!($group_type), ".", $name),
            $kind,
            concat!("group.", stringify!($group_type), ".", $name),
            Effect::GroupNumber(|c| &mut c.$group_type.$($field).+),
            $documentation,
        )
    };
}

/// Declares the broker key for the default or a bound of such a number. The controller checks overrides against them.
macro_rules! broker_number {
    ($group_type:ident, $name:expr, $kind:expr, $default:literal, $($field:ident).+, $documentation:expr) => {
        key(
            concat!("group.", stringify!($group_type), ".", $name),
            $kind,
            $default,
            Effect::Set(|c, v| c.groups.defaults.$group_type.$($field).+ = v.u32()),
            $documentation,
        )
        .on_both()
    };
}

/// Declares the group keys that each of the types has, followed by the others.
macro_rules! group_keys {
    ([$($group_type:ident),+], $($other:expr,)*) => {
        &[$(
            group_number!($group_type, "session.timeout.ms", ms(1, I32), membership.session_timeout,
                "How long the coordinator waits for a heartbeat before it removes a member."),
            group_number!($group_type, "heartbeat.interval.ms", ms(1, I32), membership.heartbeat_interval,
                "How often members send heartbeats."),
            group_number!($group_type, "assignment.interval.ms", ms(0, I32), membership.assignment_interval,
                "The minimum time between two computations of the target assignment."),
        )+ $($other,)*]
    };
}

/// Declares the broker keys that each of the types has, with its default size limit, followed by the others.
macro_rules! broker_keys {
    ([$($group_type:ident: $max_size:literal),+], $($other:expr,)*) => {
        &[$(
            broker_number!($group_type, "session.timeout.ms", ms(1, I32), "45000", membership.session_timeout.value,
                concat!("How long the coordinator waits for a heartbeat before it removes a member of a ",
                    stringify!($group_type), " group.")),
            broker_number!($group_type, "min.session.timeout.ms", ms(1, I32), "45000", membership.session_timeout.min,
                concat!("The minimum session timeout of a ", stringify!($group_type), " group.")),
            broker_number!($group_type, "max.session.timeout.ms", ms(1, I32), "60000", membership.session_timeout.max,
                concat!("The maximum session timeout of a ", stringify!($group_type), " group.")),
            broker_number!($group_type, "heartbeat.interval.ms", ms(1, I32), "5000",
                membership.heartbeat_interval.value,
                concat!("How often the members of a ", stringify!($group_type), " group send heartbeats.")),
            broker_number!($group_type, "min.heartbeat.interval.ms", ms(1, I32), "5000",
                membership.heartbeat_interval.min,
                concat!("The minimum heartbeat interval of a ", stringify!($group_type), " group.")),
            broker_number!($group_type, "max.heartbeat.interval.ms", ms(1, I32), "15000",
                membership.heartbeat_interval.max,
                concat!("The maximum heartbeat interval of a ", stringify!($group_type), " group.")),
            broker_number!($group_type, "assignment.interval.ms", ms(0, I32), "1000",
                membership.assignment_interval.value,
                concat!("The minimum time between two computations of a ", stringify!($group_type),
                    " group's target assignment.")).cluster_wide(),
            broker_number!($group_type, "min.assignment.interval.ms", ms(0, I32), "0",
                membership.assignment_interval.min,
                concat!("The minimum assignment interval of a ", stringify!($group_type), " group.")),
            broker_number!($group_type, "max.assignment.interval.ms", ms(0, I32), "15000",
                membership.assignment_interval.max,
                concat!("The maximum assignment interval of a ", stringify!($group_type), " group.")),
            key(
                concat!("group.", stringify!($group_type), ".max.size"),
                int(1, I32),
                $max_size,
                Effect::Set(|c, v| c.groups.defaults.$group_type.membership.max_size = v.usize()),
                concat!("The maximum number of members in a ", stringify!($group_type), " group."),
            ),
        )+ $($other,)*]
    };
}

const LOCK_DURATIONS: ConfigType = ms(1000, 3_600_000);
const DELIVERY_LIMITS: ConfigType = int(2, 25);
const LOCK_COUNTS: ConfigType = int(100, 10_000);

/// The supported group keys. A default that starts with `group.` is the name of the broker key that supplies the value.
pub static GROUP_KEYS: &[ConfigKey] = group_keys! {
    [consumer, share, streams],
    group_number!(share, "record.lock.duration.ms", LOCK_DURATIONS, lock_duration,
        "How long a member may take to acknowledge a record, or to renew its lock, before another one can get it."),
    group_number!(share, "delivery.count.limit", DELIVERY_LIMITS, delivery_limit,
        "How often a record is delivered before it is given up."),
    group_number!(share, "partition.max.record.locks", LOCK_COUNTS, max_locks,
        "How many records of a partition may be in flight, counted from its oldest record that is not complete."),
    key(
        "share.auto.offset.reset",
        ConfigType::String,
        "latest",
        Effect::Group(|c, v| c.share.set_offset_reset(v)),
        "Where a share group starts in a topic that it has not read before: `earliest`, `latest`, or `by_duration:` \
         with an age such as `PT1H`.",
    ),
    key(
        "share.isolation.level",
        ConfigType::OneOf(&["read_committed", "read_uncommitted"]),
        "read_uncommitted",
        Effect::Group(|c, v| {
            let is_committed = v.text() == "read_committed";
            c.share.isolation = if is_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
            Ok(())
        }),
        "Whether a share group skips aborted transactions and waits for open ones (`read_committed`).",
    ),
    key(
        "share.renew.acknowledge.enable",
        ConfigType::Boolean,
        "true",
        Effect::Group(|c, v| {
            c.share.allows_renewal = v.is_true();
            Ok(())
        }),
        "Whether the members of a share group may renew their locks (KIP-1222).",
    ),
    key(
        "errors.deadletterqueue.topic.name",
        ConfigType::String,
        "",
        Effect::Group(|c, v| c.share.set_dead_letter_topic(v)),
        "The topic that gets a record for each one that a share group has rejected or given up (KIP-1191). It needs \
         `errors.deadletterqueue.group.enable=true`.",
    ),
    key(
        "errors.deadletterqueue.copy.record.enable",
        ConfigType::Boolean,
        "false",
        Effect::Group(|c, v| {
            c.share.copies_dead_letters = v.is_true();
            Ok(())
        }),
        "Whether the records in the dead-letter queue have the original key and value, besides their headers.",
    ),
    group_number!(streams, "initial.rebalance.delay.ms", ms(0, I32), initial_rebalance_delay,
        "How long an empty streams group waits for more members before its first assignment."),
    group_number!(streams, "num.standby.replicas", int(0, I32), standby_replicas,
        "The number of standbys of each task that has state."),
    key(
        "streams.rack.aware.assignment.tags",
        ConfigType::List,
        "group.streams.rack.aware.assignment.tags",
        Effect::Group(|c, v| c.streams.set_assignment_tags(v)),
        "The client tags that each member should have. Members without them are warned. As in Kafka 4.4, the assignor \
         does not use them.",
    ),
    key(
        "streams.assignor.name",
        ConfigType::OneOf(&["sticky"]),
        "sticky",
        Effect::Group(|_, _| Ok(())),
        "The assignor of a streams group.",
    ),
};

pub(super) const BROKER_GROUP_KEYS: &[ConfigKey] = broker_keys! {
    [consumer: "10000", share: "200", streams: "10000"],
    key(
        "group.coordinator.rebalance.protocols",
        ConfigType::ListOf(&["classic", "consumer", "share", "streams"]),
        "classic,consumer,streams",
        Effect::Parse(parse_rebalance_protocols),
        "The enabled group protocols, which must include `classic`. Without `consumer` or `streams`, the broker rejects \
         the clients that use the protocol of KIP-848 or KIP-1071. As in Kafka, `share` has no effect.",
    ),
    key(
        "group.consumer.assignors",
        ConfigType::List,
        "uniform,range",
        Effect::Parse(consumer::parse_assignors),
        "The server-side assignors that members can select: `uniform`, `range` or both. The first one is the default.",
    ),
    key(
        "group.consumer.migration.policy",
        ConfigType::String,
        "bidirectional",
        Effect::Parse(consumer::parse_migration_policy),
        "Whether a classic group with members may become a consumer group (`upgrade`), the reverse (`downgrade`), \
         both (`bidirectional`) or neither (`disabled`).",
    ),
    broker_number!(share, "record.lock.duration.ms", LOCK_DURATIONS, "30000", lock_duration.value,
        "How long a record stays locked for a member of a share group."),
    broker_number!(share, "min.record.lock.duration.ms", LOCK_DURATIONS, "15000", lock_duration.min,
        "The minimum lock duration of a share group."),
    broker_number!(share, "max.record.lock.duration.ms", LOCK_DURATIONS, "60000", lock_duration.max,
        "The maximum lock duration of a share group."),
    broker_number!(share, "delivery.count.limit", DELIVERY_LIMITS, "5", delivery_limit.value,
        "How often a record is delivered to a share group before it is given up."),
    broker_number!(share, "min.delivery.count.limit", DELIVERY_LIMITS, "2", delivery_limit.min,
        "The minimum delivery limit of a share group."),
    broker_number!(share, "max.delivery.count.limit", DELIVERY_LIMITS, "10", delivery_limit.max,
        "The maximum delivery limit of a share group."),
    broker_number!(share, "partition.max.record.locks", LOCK_COUNTS, "2000", max_locks.value,
        "How many records of a partition a share group may have in flight."),
    broker_number!(share, "min.partition.max.record.locks", LOCK_COUNTS, "100", max_locks.min,
        "The minimum of that limit for a share group."),
    broker_number!(share, "max.partition.max.record.locks", LOCK_COUNTS, "4000", max_locks.max,
        "The maximum of that limit for a share group."),
    key(
        "group.share.max.share.sessions",
        int(1, I32),
        "2000",
        Effect::Set(|c, v| c.shares.max_sessions = v.usize()),
        "The maximum number of members of share groups that fetch from this broker.",
    ),
    key(
        "share.coordinator.state.topic.num.partitions",
        int(1, 10_000),
        "50",
        Effect::Set(|c, v| c.shares.partitions = v.usize()),
        "The number of partitions of `__share_group_state`.",
    ),
    key(
        "share.coordinator.state.topic.replication.factor",
        int(1, I16),
        "",
        Effect::Parse(share::parse_replication_factor),
        "The replication factor of `__share_group_state`. With fewer brokers, the topic is not created and share \
         groups do not work. The default is `offsets.topic.replication.factor`.",
    ),
    key(
        "share.coordinator.state.topic.min.isr",
        int(1, I16),
        "2",
        Effect::Set(|c, v| c.shares.min_insync_replicas = v.usize()),
        "The `min.insync.replicas` with which `__share_group_state` is created.",
    ),
    key(
        "share.coordinator.state.topic.segment.bytes",
        bytes(1, I32),
        "104857600",
        Effect::Set(|c, v| c.shares.segment_bytes = v.u64()),
        "The `segment.bytes` with which `__share_group_state` is created. Smaller segments are compacted sooner.",
    ),
    key(
        "share.coordinator.write.timeout.ms",
        ms(1, I32),
        "5000",
        Effect::Set(|c, v| c.shares.commit_timeout = v.millis()),
        "How long the share coordinator waits for the replicas of `__share_group_state` to receive a change.",
    ),
    key(
        "errors.deadletterqueue.auto.create.topics.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.shares.creates_dead_letter_topics = v.is_true()),
        "Whether the broker creates the dead-letter topic of a share group if that does not exist.",
    )
    .cluster_wide(),
    key(
        "errors.deadletterqueue.topic.name.prefix",
        ConfigType::String,
        "dlq.",
        Effect::Set(|c, v| c.shares.dead_letter_prefix = v.text().to_owned()),
        "What the name of a dead-letter topic must start with.",
    )
    .cluster_wide(),
    broker_number!(streams, "initial.rebalance.delay.ms", ms(0, I32), "3000", initial_rebalance_delay.value,
        "How long an empty streams group waits for more members before its first assignment."),
    broker_number!(streams, "num.standby.replicas", int(0, I32), "0", standby_replicas.value,
        "The number of standbys of each task of a streams group that has state."),
    broker_number!(streams, "max.standby.replicas", int(0, I32), "2", standby_replicas.max,
        "The maximum number of standbys that a streams group may set."),
    key(
        "group.streams.rack.aware.assignment.tags",
        ConfigType::List,
        "",
        Effect::Parse(streams::parse_assignment_tags),
        "The client tags that each member of a streams group should have.",
    ),
};
