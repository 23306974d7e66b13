//! The keys that can be set on a topic.

use sakia_metadata::image::WalAck;
use sakia_metadata::leader_ranking::PREFERRED_LEADER_RACKS;
use sakia_protocol::batch::{Compression, TimestampType};

use super::{
    CLEANUP_POLICIES, COMPRESSION_TYPES, ConfigKey, ConfigType, Effect, GZIP_LEVELS, I32, I64, LZ4_LEVELS, RATIO,
    RECORD_SIZES, TIMESTAMP_TYPES, WAL_CODECS, WAL_PRIORITIES, ZSTD_LEVELS, bytes, int, key, ms,
};
use crate::describe::format_double;
use crate::values::Value;
use crate::{CleanupPolicy, LocalRetention, MIRROR_SOURCE, MIRROR_STATE, MirrorState, ThrottledReplicas};

/// The supported topic keys. Where a key has a default, it is the name of the broker key that supplies the value.
pub static TOPIC_KEYS: &[ConfigKey] = &[
    key(
        "cleanup.policy",
        CLEANUP_POLICIES,
        "log.cleanup.policy",
        Effect::Topic {
            set: |c, v| c.cleanup_policy = CleanupPolicy::from_list(v.text()),
            get: |c| c.cleanup_policy.name().to_owned(),
        },
        "How old records are removed. `delete` applies `retention.ms` and `retention.bytes`, and `compact` retains \
         the latest record of each key. An empty list retains all records. `compact` cannot be combined with \
         `remote.storage.enable` or `remote.wal.ack=object`.",
    ),
    key(
        "delete.retention.ms",
        ms(0, I64),
        "log.cleaner.delete.retention.ms",
        Effect::Topic {
            set: |c, v| c.compaction.delete_retention = v.millis(),
            get: |c| c.compaction.delete_retention.as_millis().to_string(),
        },
        "How long compaction retains a tombstone or a transaction marker after it has removed the records before it. \
         A consumer or a read replica that takes longer to read the log can miss them. None is removed while a replica \
         is out of sync.",
    ),
    key(
        "min.cleanable.dirty.ratio",
        RATIO,
        "log.cleaner.min.cleanable.ratio",
        Effect::Topic {
            set: |c, v| c.compaction.min_dirty_ratio = v.f64(),
            get: |c| format_double(c.compaction.min_dirty_ratio),
        },
        "The share of uncompacted bytes above which a log is compacted.",
    ),
    key(
        "min.compaction.lag.ms",
        ms(0, I64),
        "log.cleaner.min.compaction.lag.ms",
        Effect::Topic {
            set: |c, v| c.compaction.min_lag = v.millis(),
            get: |c| c.compaction.min_lag.as_millis().to_string(),
        },
        "How long a record remains uncompacted at least.",
    ),
    key(
        "max.compaction.lag.ms",
        ms(1, I64),
        "log.cleaner.max.compaction.lag.ms",
        Effect::Topic {
            set: |c, v| c.compaction.max_lag = v.millis(),
            get: |c| c.compaction.max_lag.as_millis().to_string(),
        },
        "The age of a record at which its segment is rolled and its log is compacted, whatever the dirty ratio.",
    ),
    key(
        "retention.ms",
        ms(-1, I64),
        "log.retention.ms",
        Effect::Topic {
            set: |c, v| c.retention = v.optional_millis(),
            get: |c| format_limit(c.retention.map(|age| age.as_millis())),
        },
        "How long records are retained. -1 disables the time limit.",
    ),
    key(
        "retention.bytes",
        bytes(i64::MIN, I64),
        "log.retention.bytes",
        Effect::Topic { set: |c, v| c.retention_bytes = v.optional_u64(), get: |c| format_limit(c.retention_bytes) },
        "The size of a partition above which its oldest segments are deleted. A negative value disables the size \
         limit.",
    ),
    key(
        "segment.bytes",
        bytes(1 << 20, I32),
        "log.segment.bytes",
        Effect::Topic { set: |c, v| c.segment_bytes = v.u64(), get: |c| c.segment_bytes.to_string() },
        "The size at which a log segment is rolled.",
    ),
    key(
        "segment.ms",
        ms(1, I64),
        "log.roll.ms",
        Effect::Topic { set: |c, v| c.segment_age = v.millis(), get: |c| c.segment_age.as_millis().to_string() },
        "The age at which a log segment is rolled.",
    ),
    key(
        "internal.segment.bytes",
        bytes(1, I32),
        "",
        Effect::Topic {
            set: |c, v| c.internal_segment_bytes = Some(v.u64()),
            get: |c| c.max_segment_bytes().to_string(),
        },
        "Overrides `segment.bytes` and may be below its minimum. As in Kafka, this key is meant for tests.",
    ),
    key(
        "segment.jitter.ms",
        ms(0, I64),
        "log.roll.jitter.ms",
        Effect::Topic { set: |c, v| c.segment_jitter = v.millis(), get: |c| c.segment_jitter.as_millis().to_string() },
        "The maximum random time that each replica subtracts from `segment.ms`, so that partitions do not roll \
         together.",
    ),
    key(
        "segment.index.bytes",
        bytes(4, I32),
        "log.index.size.max.bytes",
        Effect::Topic { set: |c, v| c.max_index_bytes = v.u32(), get: |c| c.max_index_bytes.to_string() },
        "The size of a segment's offset index or time index at which the segment is rolled. Values above 10 MiB act \
         as 10 MiB, because the indexes of the active segment are kept in memory.",
    ),
    key(
        "index.interval.bytes",
        bytes(0, I32),
        "log.index.interval.bytes",
        Effect::Topic { set: |c, v| c.index_interval_bytes = v.u32(), get: |c| c.index_interval_bytes.to_string() },
        "The number of log bytes between two index entries. Sakia adds an entry at least every 4,096 bytes, because \
         it plans disk reads with the index. The additional entries do not count towards `segment.index.bytes`.",
    ),
    key(
        "file.delete.delay.ms",
        ms(0, I64),
        "log.segment.delete.delay.ms",
        Effect::None,
        "This has no effect, because a deleted segment remains readable until its readers finish.",
    ),
    key(
        "preallocate",
        ConfigType::Boolean,
        "log.preallocate",
        Effect::None,
        "This has no effect, because small writes go to reused journal files, and segments grow in large writes.",
    ),
    key(
        "errors.deadletterqueue.group.enable",
        ConfigType::Boolean,
        "",
        Effect::Topic { set: |c, v| c.is_dead_letter_queue = v.is_true(), get: |c| c.is_dead_letter_queue.to_string() },
        "Whether share groups may use the topic as their dead-letter queue (KIP-1191).",
    ),
    key(
        "max.message.bytes",
        bytes(0, I32),
        "message.max.bytes",
        Effect::Topic { set: |c, v| c.max_batch_bytes = v.usize(), get: |c| c.max_batch_bytes.to_string() },
        "The maximum size of a record batch. A batch must also fit in `socket.request.max.bytes`, and may never \
         exceed 120 MiB.",
    ),
    key(
        "max.decompressed.message.bytes",
        RECORD_SIZES,
        "max.decompressed.message.bytes",
        Effect::Topic { set: |c, v| c.max_record_bytes = v.usize(), get: |c| c.max_record_bytes.to_string() },
        "The maximum size of one record of a compressed batch after decompression. Produce rejects a batch with a \
         larger record. `message.max.decompressed.bytes` limits the whole batch.",
    ),
    key(
        "min.insync.replicas",
        int(1, I32),
        "min.insync.replicas",
        Effect::Topic { set: |c, v| c.min_insync_replicas = v.usize(), get: |c| c.min_insync_replicas.to_string() },
        "The minimum number of in-sync replicas for a write with `acks=all` to succeed.",
    ),
    key(
        "flush.messages",
        int(1, I64),
        "log.flush.interval.messages",
        Effect::Topic { set: |c, v| c.flush_messages = v.u64(), get: |c| c.flush_messages.to_string() },
        "The number of unsynced records at which the log is synced to disk.",
    ),
    key(
        "flush.ms",
        ms(0, I64),
        "log.flush.interval.ms",
        Effect::Topic { set: |c, v| c.flush_interval = v.millis(), get: |c| c.flush_interval.as_millis().to_string() },
        "The time after which written records are synced to disk.",
    ),
    key(
        "message.timestamp.type",
        TIMESTAMP_TYPES,
        "log.message.timestamp.type",
        Effect::Topic {
            set: |c, v| c.timestamp_type = parse_timestamp_type(v),
            get: |c| format!("{:?}", c.timestamp_type),
        },
        "Whether record timestamps are set by the producer (`CreateTime`) or by the broker (`LogAppendTime`).",
    ),
    key(
        "message.timestamp.before.max.ms",
        ms(0, I64),
        "log.message.timestamp.before.max.ms",
        Effect::Topic {
            set: |c, v| c.timestamp_before_max_ms = v.i64(),
            get: |c| c.timestamp_before_max_ms.to_string(),
        },
        "How far a record's timestamp may be behind the broker's clock.",
    ),
    key(
        "message.timestamp.after.max.ms",
        ms(0, I64),
        "log.message.timestamp.after.max.ms",
        Effect::Topic { set: |c, v| c.timestamp_after_max_ms = v.i64(), get: |c| c.timestamp_after_max_ms.to_string() },
        "How far a record's timestamp may be ahead of the broker's clock.",
    ),
    key(
        "remote.wal.storage.enable",
        ConfigType::Boolean,
        "log.remote.wal.storage.enable",
        Effect::Topic { set: |c, v| c.remote_wal_enabled = v.is_true(), get: |c| c.remote_wal_enabled.to_string() },
        "Whether followers replicate through the remote WAL (KIP-1176). It has no effect on internal topics, or on \
         brokers without `remote.wal.storage.url`.",
    ),
    key(
        "remote.wal.adaptive.enable",
        ConfigType::Boolean,
        "remote.wal.adaptive.enable",
        Effect::Topic { set: |c, v| c.wal_adaptive = v.is_true(), get: |c| c.wal_adaptive.to_string() },
        "Whether the topic uses the remote WAL only while that is cheaper than direct replication at the \
         `remote.wal.price.*` prices and throttles no producer. This has no effect with `remote.wal.ack=object`, or \
         while a read replica follows the topic.",
    ),
    key(
        "remote.wal.adaptive.priority",
        WAL_PRIORITIES,
        "remote.wal.adaptive.priority",
        Effect::Topic {
            set: |c, v| c.wal_prefers_cost = v.text() == "cost",
            get: |c| if c.wal_prefers_cost { "cost" } else { "throughput" }.to_owned(),
        },
        "What adaptive replication does when the bucket's latency limits a producer of small batches. With \
         `throughput`, the partitions that it writes are replicated directly. With `cost`, the producer is slower.",
    ),
    key(
        "remote.wal.relay.enable",
        ConfigType::Boolean,
        "remote.wal.relay.enable",
        Effect::Topic { set: |c, v| c.wal_relay = v.is_true(), get: |c| c.wal_relay.to_string() },
        "Whether clients whose zone is known use an in-sync follower in that zone, which passes their records to the \
         leader through the remote WAL. This removes the cross-zone traffic of producers, and adds one trip through \
         the bucket to their latency. It has no effect on internal topics, with `remote.wal.ack=object`, or on \
         brokers without `remote.wal.storage.url`.",
    ),
    key(
        "remote.wal.ack",
        ConfigType::OneOf(&["replica", "object"]),
        "",
        Effect::Topic { set: |c, v| c.wal_ack = WalAck::from_name(v.text()), get: |c| c.wal_ack.name().to_owned() },
        "When a write with `acks=all` is acknowledged. With `replica` (the default), all in-sync replicas must have \
         the record. With `object`, the remote WAL must have the record and all earlier ones, so one replica is \
         enough and any assigned replica can become leader. A change on a non-empty topic takes effect once the new \
         mode's storage has all existing records. `object` requires `remote.storage.enable`.",
    ),
    key(
        "remote.wal.compression.type",
        WAL_CODECS,
        "remote.wal.compression.type",
        Effect::Topic {
            set: |c, v| c.wal_compression = find_codec(v).unwrap_or_default(),
            get: |c| format_codec(c.wal_compression),
        },
        "The compression codec for records in WAL objects. It does not affect how logs store batches.",
    ),
    key(
        "remote.storage.enable",
        ConfigType::Boolean,
        "",
        Effect::Topic {
            set: |c, v| c.remote_storage_enabled = v.is_true(),
            get: |c| c.remote_storage_enabled.to_string(),
        },
        "Whether closed segments are copied to tiered storage, after which they can be deleted from local disk \
         (KIP-405). The default is `false`. `segment.bytes` and `segment.ms` determine when a segment is closed. \
         Changing this from `true` to `false` requires `remote.log.delete.on.disable=true` and \
         `remote.wal.ack=replica`.",
    ),
    key(
        "remote.log.copy.disable",
        ConfigType::Boolean,
        "",
        Effect::Topic { set: |c, v| c.remote_copy_disabled = v.is_true(), get: |c| c.remote_copy_disabled.to_string() },
        "Whether copying to tiered storage is stopped (KIP-950). Existing remote segments remain readable and \
         subject to retention. New segments exist only on local disk, so `local.retention.ms` and \
         `local.retention.bytes` must be `-2`.",
    ),
    key(
        "remote.log.delete.on.disable",
        ConfigType::Boolean,
        "",
        Effect::Topic {
            set: |c, v| c.remote_delete_on_disable = v.is_true(),
            get: |c| c.remote_delete_on_disable.to_string(),
        },
        "Whether setting `remote.storage.enable=false` deletes the topic's remote segments, and with them the \
         records that are beyond local retention (KIP-950).",
    ),
    key(
        "remote.copy.lag.ms",
        ms(-1, I64),
        "log.remote.copy.lag.ms",
        Effect::Topic {
            set: |c, v| c.copy_lag = v.optional_millis(),
            get: |c| format_limit(c.copy_lag.map(|lag| lag.as_millis())),
        },
        "How long after its latest record a closed segment is copied to tiered storage, unless \
         `remote.copy.lag.bytes` is reached first. 0 copies at once, and -1 uses `local.retention.ms`. It has no \
         effect with `remote.wal.ack=object`. **A restore loses the segments that have not been copied.**",
    ),
    key(
        "remote.copy.lag.bytes",
        bytes(-1, I64),
        "log.remote.copy.lag.bytes",
        Effect::Topic { set: |c, v| c.copy_lag_bytes = v.optional_u64(), get: |c| format_limit(c.copy_lag_bytes) },
        "The size of the later segments at which a closed segment is copied to tiered storage, unless \
         `remote.copy.lag.ms` is reached first. 0 copies at once, and -1 uses `local.retention.bytes`.",
    ),
    key(
        "local.retention.ms",
        ms(-2, I64),
        "log.local.retention.ms",
        Effect::Topic {
            set: |c, v| c.local_retention = parse_local(v, Value::optional_millis),
            get: |c| format_local(c.local_retention, |age| age.as_millis()),
        },
        "How long records that have been copied to tiered storage are retained on local disk. -2 uses \
         `retention.ms`.",
    ),
    key(
        "local.retention.bytes",
        bytes(-2, I64),
        "log.local.retention.bytes",
        Effect::Topic {
            set: |c, v| c.local_retention_bytes = parse_local(v, Value::optional_u64),
            get: |c| format_local(c.local_retention_bytes, u128::from),
        },
        "The local size of a partition above which segments that have been copied to tiered storage are deleted \
         from local disk. -2 uses `retention.bytes`.",
    ),
    key(
        "compression.type",
        COMPRESSION_TYPES,
        "compression.type",
        Effect::Topic {
            set: |c, v| c.compression.codec = find_codec(v),
            get: |c| c.compression.codec.map_or("producer", Compression::name).to_owned(),
        },
        "The codec with which batches are stored. `producer` keeps the codec of each batch. With any other value, the \
         leader recompresses batches that have a different codec.",
    ),
    key(
        "compression.gzip.level",
        GZIP_LEVELS,
        "compression.gzip.level",
        Effect::Topic {
            set: |c, v| c.compression.gzip_level = v.integer(),
            get: |c| c.compression.gzip_level.to_string(),
        },
        "The level for recompressing with gzip, from 1 to 9. -1 selects level 6.",
    ),
    key(
        "compression.lz4.level",
        LZ4_LEVELS,
        "compression.lz4.level",
        Effect::Topic {
            set: |c, v| c.compression.lz4_level = v.integer(),
            get: |c| c.compression.lz4_level.to_string(),
        },
        "The level for recompressing with LZ4. As in Kafka, 9 selects the fast compressor, and every other value \
         selects the much slower LZ4 HC at that level.",
    ),
    key(
        "compression.zstd.level",
        ZSTD_LEVELS,
        "compression.zstd.level",
        Effect::Topic {
            set: |c, v| c.compression.zstd_level = v.integer(),
            get: |c| c.compression.zstd_level.to_string(),
        },
        "The level for recompressing with Zstandard. Levels above 19 use a window of at most 8 MiB.",
    ),
    key(
        "unclean.leader.election.enable",
        ConfigType::Boolean,
        "unclean.leader.election.enable",
        Effect::Controller,
        "Whether the controller elects an out-of-sync replica when no in-sync or eligible replica is available. The \
         new leader first recovers what it can from the remote WAL, but **acknowledged records can be lost**. With \
         `remote.wal.ack=object`, any replica is elected without loss regardless of this key.",
    ),
    key(
        PREFERRED_LEADER_RACKS,
        ConfigType::List,
        "",
        Effect::Controller,
        "The racks in which the topic's leaders should be, best first. Leaders in the rack of the producers save the \
         cross-zone traffic of produce requests. Topic creation, elections and `sakia cluster rebalance` follow this \
         list, but it never causes the election of an out-of-sync replica.",
    ),
    key(
        "leader.replication.throttled.replicas",
        ConfigType::ReplicaList,
        "",
        Effect::Topic {
            set: |c, v| c.leader_throttled_replicas = ThrottledReplicas::from_list(v.text()),
            get: |c| c.leader_throttled_replicas.to_string(),
        },
        "The replicas that, as leaders, serve out-of-sync followers no faster than their broker's \
         `leader.replication.throttled.rate` (KIP-73).",
    ),
    key(
        "follower.replication.throttled.replicas",
        ConfigType::ReplicaList,
        "",
        Effect::Topic {
            set: |c, v| c.follower_throttled_replicas = ThrottledReplicas::from_list(v.text()),
            get: |c| c.follower_throttled_replicas.to_string(),
        },
        "The replicas that, while they are out of sync, copy records from leaders and from the remote WAL no faster \
         than their broker's `follower.replication.throttled.rate` (KIP-73).",
    ),
    key(
        MIRROR_STATE,
        ConfigType::OneOf(MirrorState::NAMES),
        "",
        Effect::Topic {
            set: |c, v| c.mirror_state = MirrorState::from_value(Some(v.text())),
            get: |c| c.mirror_state.name().to_owned(),
        },
        "Whether the topic is a read-only copy of one in another cluster. `sakia mirror run` creates topics with \
         `mirroring`, and `sakia mirror promote` changes that to `promoting` and then to `none`, which is the default. \
         No other change is allowed.",
    ),
    key(
        MIRROR_SOURCE,
        ConfigType::String,
        "",
        Effect::Topic { set: |c, v| c.mirror_source = v.text().to_owned(), get: |c| c.mirror_source.clone() },
        "The cluster ID and the topic ID of a mirrored topic's source, separated by a slash. `sakia mirror run` sets \
         it, and copies from no other topic.",
    ),
];

/// The value of `local.retention.*` that selects the topic's total retention.
const SAME_AS_TOTAL: i64 = -2;

fn parse_local<'a, T>(value: Value<'a>, limit: fn(Value<'a>) -> Option<T>) -> LocalRetention<T> {
    if value.i64() == SAME_AS_TOTAL { LocalRetention::SameAsTotal } else { LocalRetention::Limit(limit(value)) }
}

fn format_local<T>(local: LocalRetention<T>, number: fn(T) -> u128) -> String {
    match local {
        LocalRetention::SameAsTotal => SAME_AS_TOTAL.to_string(),
        LocalRetention::Limit(limit) => format_limit(limit.map(number)),
    }
}

/// Formats a limit, with -1 for unlimited.
fn format_limit(limit: Option<impl ToString>) -> String {
    limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string())
}

fn parse_timestamp_type(value: Value<'_>) -> TimestampType {
    if value.text() == "LogAppendTime" { TimestampType::LogAppendTime } else { TimestampType::CreateTime }
}

fn find_codec(value: Value<'_>) -> Option<Compression> {
    Compression::ALL.into_iter().find(|codec| codec.name() == value.text())
}

fn format_codec(codec: Compression) -> String {
    if codec == Compression::None { "none" } else { codec.name() }.to_owned()
}
