//! The tables of settings: broker keys and topic keys. Pure.
//!
//! One row per key that works. Kafka's operators bring their files along: what Kafka knows and nothing here uses stands in
//! `unused.rs`, since a key that silently does nothing is worse than one that is refused.

use std::fmt::Write as _;

use super::unused::{BROKER_UNUSED, TOPIC_UNUSED};

/// PUTs that any broker may have under way (`remote.wal.log.manager.combiner.thread.pool.size`): a gapless stream holds fewer objects behind
/// the first one that does not stand. At the bound the next object waits.
pub const PUTS_IN_FLIGHT_MAX: i64 = 64;

/// What a value looks like and where it must lie.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A whole number, `min..=max`.
    Integer { min: i64, max: i64 },
    /// Milliseconds, `min..=max`.
    Milliseconds { min: i64, max: i64 },
    /// Bytes, `min..=max`.
    Bytes { min: i64, max: i64 },
    /// US dollars, 0 or above, with a point.
    Dollars,
    /// `true` or `false`.
    Boolean,
    /// Any text.
    Text,
    /// Texts separated by commas.
    List,
    /// One of the given words.
    OneOf(&'static [&'static str]),
}

/// One key.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// Its name, as Kafka or the KIP gives it.
    pub name: &'static str,
    /// Type, unit and range.
    pub kind: Kind,
    /// Default, as text; empty is "not set".
    pub default: &'static str,
    /// One sentence for `docs/SETTINGS.md`.
    pub text: &'static str,
}

const fn row(name: &'static str, kind: Kind, default: &'static str, text: &'static str) -> Setting {
    Setting { name, kind, default, text }
}

const fn count(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max }
}

const fn ms(min: i64, max: i64) -> Kind {
    Kind::Milliseconds { min, max }
}

const fn bytes(min: i64, max: i64) -> Kind {
    Kind::Bytes { min, max }
}

const I32: i64 = i32::MAX as i64;
const I64: i64 = i64::MAX;

const SLICE_CODECS: Kind = Kind::OneOf(&["none", "lz4", "zstd"]);

/// Keys of `server.properties`.
pub static BROKER: &[Setting] = &[
    row("process.roles", Kind::List, "broker", "What this process is: `broker` or `controller`."),
    row("node.id", count(0, I32), "", "Identity of this process in the cluster. Must be set."),
    row("broker.rack", Kind::Text, "", "Zone of this broker; replicas are spread over zones and readers find theirs."),
    row("listeners", Kind::List, "PLAINTEXT://:9092", "Addresses to listen on, `NAME://host:port`."),
    row(
        "advertised.listeners",
        Kind::List,
        "",
        "Addresses that clients are told. Must be set where a listener binds a wildcard.",
    ),
    row("controller.listener.names", Kind::List, "CONTROLLER", "Which listeners belong to the controller."),
    row(
        "listener.security.protocol.map",
        Kind::List,
        "",
        "Security protocol of each listener, `NAME:PROTOCOL`. The process does not start unless \
         every listener in use is `PLAINTEXT`.",
    ),
    row(
        "controller.quorum.voters",
        Kind::List,
        "",
        "The controllers, `id@host:port`: one, three or five, the same on every node. A cluster keeps the ids it began with.",
    ),
    row("controller.quorum.bootstrap.servers", Kind::List, "", "Controllers to ask first, `host:port`."),
    row("log.dirs", Kind::List, "", "Data folder of this process. One folder for now; must be set."),
    row("log.dir", Kind::List, "", "As `log.dirs`, where that is not set."),
    row("http.port", count(0, 65_535), "9644", "Port of `/metrics` and the status page; 0 turns both off."),
    row("http.host", Kind::Text, "127.0.0.1", "Address of `/metrics` and the status page."),
    row(
        "metrics.partitions.enable",
        Kind::Boolean,
        "false",
        "Whether `/metrics` shows size, segments, offsets and replication of every single partition.",
    ),
    row("shards", count(1, 64), "1", "Shards of this broker: threads that own connections and partitions."),
    row("shard.cpus", Kind::List, "", "Processors to pin the shards to, one number per shard."),
    row("combiner.cpu", Kind::Text, "", "Processor to pin the combiner to."),
    row("memory.tail.bytes", bytes(16 << 20, 1 << 40), "536870912", "Memory for log tails, all shards together."),
    row(
        "memory.wal.index.bytes",
        bytes(1 << 20, 1 << 40),
        "67108864",
        "Memory for what leaders know of uploaded objects, all shards together. Followers that were away longer get record bytes instead: \
         with 100 objects a second, 64 MiB last for an hour of 100 partitions that are in every object, or for 7 minutes of 1,000.",
    ),
    row("auto.create.topics.enable", Kind::Boolean, "true", "Whether asking for an unknown topic creates it."),
    row(
        "num.partitions",
        count(1, 10_000),
        "1",
        "Partitions of a topic that is created without a number. CreateTopics uses the controller's value. \
         Automatic creation uses the broker's value if it is set, and the controller's otherwise.",
    ),
    row(
        "default.replication.factor",
        count(1, 100),
        "1",
        "Replicas of a topic that is created without a number. CreateTopics uses the controller's value. \
         Automatic creation uses the broker's value if it is set, and the controller's otherwise.",
    ),
    row(
        "min.insync.replicas",
        count(1, 100),
        "1",
        "In-sync replicas that an acks=all write needs. Set the same on controllers, which elect leaders by it, and brokers.",
    ),
    row("message.max.bytes", bytes(61, 64 << 20), "1048588", "Largest record batch."),
    row("log.segment.bytes", bytes(1 << 20, I32), "1073741824", "Size at which a segment rolls."),
    row("log.roll.ms", ms(1, I64), "604800000", "Age at which a segment rolls."),
    row("log.roll.hours", count(1, I32), "", "As `log.roll.ms`, where that is not set."),
    row("log.retention.ms", ms(-1, I64), "604800000", "Age at which records are deleted; -1 keeps them."),
    row("log.retention.minutes", count(-1, I32), "", "As `log.retention.ms`, where that is not set."),
    row("log.retention.hours", count(-1, I32), "", "As `log.retention.minutes`, where that is not set either."),
    row("log.retention.bytes", bytes(-1, I64), "-1", "Size of a partition above which old segments are deleted."),
    row("log.retention.check.interval.ms", ms(100, I64), "300000", "How often retention looks."),
    row("log.index.interval.bytes", bytes(1024, I32), "4096", "Bytes of log per index entry."),
    row("log.flush.interval.messages", count(1, I64), "9223372036854775807", "Records after which a log is synced."),
    row("log.flush.interval.ms", ms(1, I64), "9223372036854775807", "Time after which a log is synced."),
    row("log.flush.scheduler.interval.ms", ms(1, I64), "", "As `log.flush.interval.ms`, where that is not set."),
    row(
        "log.message.timestamp.type",
        Kind::OneOf(&["CreateTime", "LogAppendTime"]),
        "CreateTime",
        "Whose clock stamps records.",
    ),
    row(
        "log.message.timestamp.before.max.ms",
        ms(0, I64),
        "9223372036854775807",
        "How far in the past a record may lie.",
    ),
    row("log.message.timestamp.after.max.ms", ms(0, I64), "3600000", "How far in the future a record may lie."),
    row("log.cleanup.policy", Kind::OneOf(&["delete"]), "delete", "Only `delete` until compaction exists."),
    row("replica.lag.time.max.ms", ms(100, I64), "30000", "Time after which a follower that is behind leaves the ISR."),
    row("replica.fetch.wait.max.ms", ms(1, 60_000), "500", "Longest wait of a follower's fetch."),
    row("replica.fetch.max.bytes", bytes(1024, I32), "1048576", "Record bytes per partition in a follower's fetch."),
    row("replica.fetch.response.max.bytes", bytes(1024, I32), "10485760", "Bytes in a follower's fetch, all together."),
    row("replica.high.watermark.checkpoint.interval.ms", ms(100, I64), "5000", "How often high watermarks are saved."),
    row(
        "replica.selector.class",
        Kind::OneOf(&[
            "",
            "org.apache.kafka.common.replica.LeaderSelector",
            "org.apache.kafka.common.replica.RackAwareReplicaSelector",
        ]),
        "",
        "RackAwareReplicaSelector sends consumers with `client.rack` to the replica of their zone.",
    ),
    row("unclean.leader.election.enable", Kind::OneOf(&["false"]), "false", "Only `false` for now."),
    row(
        "auto.leader.rebalance.enable",
        Kind::Boolean,
        "true",
        "Whether the controller has leaders go back to the preferred replica, the first of a partition, when that is in sync. Nothing \
         that was acknowledged is lost by it. Set it on controllers.",
    ),
    row(
        "leader.imbalance.check.interval.seconds",
        count(1, I32),
        "300",
        "How often the controller looks for such leaders. Set it on controllers.",
    ),
    row(
        "broker.session.timeout.ms",
        ms(200, 600_000),
        "9000",
        "Silence after which the controller fences a broker. Set the same on controllers and brokers.",
    ),
    row("broker.heartbeat.interval.ms", ms(50, 60_000), "500", "How often a broker reports to the controller."),
    row("offsets.topic.num.partitions", count(1, 1000), "50", "Partitions of `__consumer_offsets`."),
    row(
        "offsets.topic.replication.factor",
        count(1, 100),
        "3",
        "Replicas of `__consumer_offsets`. With fewer brokers than that it is not created, and no consumer group works.",
    ),
    row("offsets.retention.minutes", count(1, I32), "10080", "How long offsets of an empty group are kept."),
    row("group.initial.rebalance.delay.ms", ms(0, 600_000), "3000", "Wait for more members before a first rebalance."),
    row("group.min.session.timeout.ms", ms(1, I32), "6000", "Shortest session a group member may ask for."),
    row("group.max.session.timeout.ms", ms(1, I32), "1800000", "Longest session a group member may ask for."),
    row("group.max.size", count(1, 100_000), "10000", "Members of one group."),
    row("socket.request.max.bytes", bytes(1024, 1 << 30), "104857600", "Largest request."),
    row("connections.max.idle.ms", ms(1000, I64), "600000", "Silence after which a connection is closed."),
    row("max.connections", count(1, 1_000_000), "20000", "Connections of this broker."),
    row(
        "remote.log.wal.storage.system.enable",
        Kind::Boolean,
        "false",
        "Master switch of the object path. Brokers read it; where it is `false` topics replicate by record bytes, whatever they set.",
    ),
    row("log.remote.wal.storage.enable", Kind::Boolean, "false", "Whether topics use the object path by default."),
    row(
        "remote.wal.storage.url",
        Kind::Text,
        "",
        "Bucket: `s3://bucket/prefix?endpoint=…&region=…&path-style=true`, `gs://bucket/prefix`, `az://account/container/prefix`, or \
         `file:///folder` on a volume that all brokers have mounted there; the folder must exist. Or one for each zone, \
         `az1=s3://bucket1/prefix,az2=s3://bucket2/prefix`, in the same order on all brokers and new ones last: a broker writes to that of \
         its `broker.rack` and reads all. A prefix is for one cluster alone: what others left under it is deleted. For stores that ask for \
         it, `&checksum=crc32c` has each object checked as it comes in (0.1 ms of processor time a MiB) and `&sign-payload=true` signs its \
         bytes (12 ms, where the processor has no instructions for SHA).",
    ),
    row("remote.wal.store.threads", count(1, 16), "1", "Threads of each bucket's client."),
    row(
        "remote.wal.put.hedge.max.percent",
        count(0, 100),
        "2",
        "Of a hundred PUTs, so many may be sent a second time when their answer takes longer than 95 of 100 did; each is billed. 0: none.",
    ),
    row(
        "remote.wal.get.hedge.max.percent",
        count(0, 100),
        "2",
        "Of a hundred GETs of a follower, so many may be sent a second time, as with PUTs.",
    ),
    row(
        "remote.wal.log.manager.combiner.task.interval.ms",
        ms(1, 1000),
        "10",
        "Time from one combined object to the next; after a pause, from the first byte.",
    ),
    row(
        "remote.wal.log.manager.combiner.task.upload.bytes",
        bytes(4096, 8 << 20),
        "524288",
        "Size at which a combined object is due.",
    ),
    row(
        "remote.wal.log.manager.combiner.thread.pool.size",
        count(1, PUTS_IN_FLIGHT_MAX),
        "4",
        "Objects that are put at once, of all topics together.",
    ),
    row(
        "remote.wal.log.manager.combiner.queue.size",
        bytes(1 << 20, 1 << 40),
        "134217728",
        "Bytes that may wait for the combiner; at the bound followers get record bytes.",
    ),
    row(
        "remote.wal.fallback.after.ms",
        ms(40, 600_000),
        "1000",
        "Age of bytes without an object after which followers get record bytes.",
    ),
    row(
        "remote.wal.object.move.after.ms",
        ms(-1, I64),
        "300000",
        "How long no broker of a partition may be live before another one takes it over from the bucket, where `remote.wal.ack` is \
         object; -1: for ever. Set it on controllers.",
    ),
    row(
        "remote.wal.object.allow.zonal",
        Kind::Boolean,
        "false",
        "Whether topics of one replica may have `remote.wal.ack=object` on a bucket that lies in one zone (S3 Express, a volume).",
    ),
    row(
        "remote.wal.object.allow.untiered",
        Kind::Boolean,
        "false",
        "Whether topics may have `remote.wal.ack=object` without `remote.storage.enable`: the bucket then holds all that \
         retention keeps of them. Set it on controllers.",
    ),
    row(
        "remote.wal.retention.ms",
        ms(1000, I64),
        "3600000",
        "Age at which combined objects are deleted, and what `__remote_wal_log_metadata` tells of them. Segments of tiered topics with `remote.wal.ack=object` roll when they were open for so long, so that their objects can go.",
    ),
    row(
        "remote.wal.read.replica.enable",
        Kind::Boolean,
        "false",
        "Makes this broker a read replica: it is assigned to no partition, copies from the bucket what others replicate through it, and \
         serves consumers of its zone. Leaders send them there by RackAwareReplicaSelector and `client.rack`.",
    ),
    row(
        "remote.wal.read.replica.retention.ms",
        ms(1000, I64),
        "3600000",
        "Age at which a read replica deletes its copies, unless their topic wants it sooner. Who reads older records is sent to the leader.",
    ),
    row(
        "remote.wal.compression.type",
        SLICE_CODECS,
        "none",
        "Compression of record bytes in objects, of topics that set nothing themselves. Logs keep the producer's bytes, and batches that \
         producers compressed are left as they are.",
    ),
    row(
        "remote.wal.put.rate.max",
        count(0, 100_000),
        "0",
        "PUTs per second of this broker. Objects wait for it and grow, but no longer than a quarter of `remote.wal.fallback.after.ms`: \
         where that is not enough, more is sent, and said. 0: any number.",
    ),
    row(
        "remote.wal.monthly.budget.usd",
        Kind::Dollars,
        "0",
        "What this broker may cost in a month of 720 hours, as `sakia cost explain` counts it, but without the slow store \
         (`remote.log.storage.url`). Spent evenly and kept in the same way. 0: any sum.",
    ),
    row(
        "remote.wal.price.source",
        Kind::Text,
        "S3 Express One Zone us-east-1, aws.amazon.com/s3/pricing, 2025-04",
        "Whose prices the following are, where they were read, and when. Shown beside every bill.",
    ),
    row("remote.wal.price.puts.1000", Kind::Dollars, "0.00113", "For 1000 PUTs or lists."),
    row("remote.wal.price.gets.1000", Kind::Dollars, "0.00003", "For 1000 GETs."),
    row("remote.wal.price.written.gib", Kind::Dollars, "0.0032", "For a GiB written to the bucket."),
    row("remote.wal.price.read.gib", Kind::Dollars, "0.0006", "For a GiB read from the bucket."),
    row("remote.wal.price.kept.gib.month", Kind::Dollars, "0.11", "For a GiB in the bucket for a month."),
    row("remote.wal.price.cross.zone.gib", Kind::Dollars, "0.02", "For a GiB from zone to zone, both ends together."),
    row(
        "remote.log.storage.system.enable",
        Kind::Boolean,
        "false",
        "Master switch of tiered storage (KIP-405): topics with `remote.storage.enable` keep closed segments in a slow store. Set it on \
         brokers and controllers.",
    ),
    row(
        "remote.log.storage.url",
        Kind::Text,
        "",
        "The slow store, in the forms of `remote.wal.storage.url` but for the list by zones, the same on all brokers. Not below a prefix of \
         that one.",
    ),
    row(
        "remote.log.storage.request.timeout.ms",
        ms(1000, 600_000),
        "20000",
        "How long one request to the slow store may take before it is sent again. Up to 64 parts of 4 MiB are under way for each of \
         `remote.wal.store.threads`: raise it if the link carries less than that in this time. \
         Whoever needs the answer to a lost request waits for so long, a new leader too.",
    ),
    row(
        "remote.log.manager.task.interval.ms",
        ms(1, I64),
        "30000",
        "How often leaders look for closed segments to copy, and for old ones to delete.",
    ),
    row(
        "remote.log.manager.copier.thread.pool.size",
        count(1, 100),
        "10",
        "Segments that a broker copies at once, in equal parts for its shards, rounded up; each takes up to 4 MiB of memory.",
    ),
    row(
        "remote.log.manager.copy.max.bytes.per.second",
        bytes(1, I64),
        "9223372036854775807",
        "Bytes per second that a broker copies to the slow store (KIP-956).",
    ),
    row(
        "remote.log.manager.copy.quota.window.num",
        count(1, I32),
        "11",
        "How many windows the average of that is taken over.",
    ),
    row("remote.log.manager.copy.quota.window.size.seconds", count(1, I32), "1", "Seconds of each of these windows."),
    row(
        "remote.log.manager.fetch.max.bytes.per.second",
        bytes(1, I64),
        "9223372036854775807",
        "Bytes per second that a broker reads from the slow store for its clients (KIP-956). Above it they get nothing from there for a while, \
         and everything else.",
    ),
    row(
        "remote.log.manager.fetch.quota.window.num",
        count(1, I32),
        "11",
        "How many windows the average of that is taken over.",
    ),
    row("remote.log.manager.fetch.quota.window.size.seconds", count(1, I32), "1", "Seconds of each of these windows."),
    row(
        "remote.fetch.max.wait.ms",
        ms(1, 600_000),
        "500",
        "Longest wait of a fetch for records from the slow store, whatever the client's own wait is. What is read then stays for the next one.",
    ),
    row(
        "remote.list.offsets.request.timeout.ms",
        ms(1, I64),
        "30000",
        "Longest search of the slow store for the record of a time.",
    ),
    row(
        "remote.log.index.file.cache.total.size.bytes",
        bytes(1, I64),
        "1073741824",
        "Disk space for what says where records lie in segments of the slow store: a broker that restarts need not read it there again. It is in \
         `remote-log-index-cache` of the data folder; at the bound what was not read for longest goes.",
    ),
    row(
        "remote.log.metadata.topic.num.partitions",
        count(1, 1000),
        "50",
        "Partitions of `__remote_log_metadata`. This and the two below may stand behind `rlmm.config.`, as in files of Kafka, and count when \
         the topic is created.",
    ),
    row(
        "remote.log.metadata.topic.replication.factor",
        count(1, 100),
        "3",
        "Replicas of `__remote_log_metadata`. With fewer brokers, the topic is not created and nothing is tiered. \
         Tiering pauses while fewer than two replicas are in sync. With `1`, WAL objects of \
         `remote.wal.ack=object` topics are kept until retention deletes their records.",
    ),
    row(
        "remote.log.metadata.topic.retention.ms",
        ms(-1, I64),
        "-1",
        "Age at which events of `__remote_log_metadata` are deleted; -1 keeps them. Nobody finds a segment in the slow store whose events are \
         gone: it must be above the `retention.ms` of every tiered topic.",
    ),
    row(
        "remote.log.metrics.cost.attribution.enabled",
        Kind::Boolean,
        "false",
        "Whether reads of the slow store are counted, and charged, by client id and topic (KIP-1267). Client ids then stand on `/metrics`.",
    ),
    row(
        "remote.log.metrics.client.id.enabled",
        Kind::Boolean,
        "false",
        "As `remote.log.metrics.cost.attribution.enabled`, by the name that Apache Kafka is to give it.",
    ),
    row(
        "remote.log.metrics.max.client.sensors",
        count(1, 1_000_000),
        "1000",
        "Pairs of client id and topic that are counted apart. Beyond it the one that read longest ago joins `__other__`.",
    ),
    row(
        "remote.log.price.gets.1000",
        Kind::Dollars,
        "0.0004",
        "For 1000 GETs from the slow store (S3 Standard, us-east-1).",
    ),
    row("remote.log.price.read.gib", Kind::Dollars, "0", "For a GiB read from there: nothing within a region of AWS."),
    row("remote.log.price.puts.1000", Kind::Dollars, "0.005", "For 1000 PUTs or lists there."),
    row("remote.log.price.kept.gib.month", Kind::Dollars, "0.023", "For a GiB there for a month."),
    row(
        "remote.log.price.source",
        Kind::Text,
        "S3 Standard us-east-1, aws.amazon.com/s3/pricing, 2025-04",
        "Whose prices these are, where they were read, and when.",
    ),
    row(
        "log.local.retention.ms",
        ms(-2, I64),
        "-2",
        "Age at which tiered records leave the disk; -2: as `log.retention.ms`.",
    ),
    row(
        "log.local.retention.bytes",
        bytes(-2, I64),
        "-2",
        "Size above which tiered segments leave the disk; -2: as `log.retention.bytes`.",
    ),
];

/// Keys of a topic, with the broker key that gives the default.
pub static TOPIC: &[Setting] = &[
    row("cleanup.policy", Kind::OneOf(&["delete"]), "log.cleanup.policy", "Only `delete` until compaction exists."),
    row("retention.ms", ms(-1, I64), "log.retention.ms", "Age at which records are deleted; -1 keeps them."),
    row("retention.bytes", bytes(-1, I64), "log.retention.bytes", "Size above which old segments are deleted."),
    row("segment.bytes", bytes(14, I32), "log.segment.bytes", "Size at which a segment rolls."),
    row("segment.ms", ms(1, I64), "log.roll.ms", "Age at which a segment rolls."),
    row("index.interval.bytes", bytes(1024, I32), "log.index.interval.bytes", "Bytes of log per index entry."),
    row("max.message.bytes", bytes(61, 64 << 20), "message.max.bytes", "Largest record batch."),
    row("min.insync.replicas", count(1, 100), "min.insync.replicas", "In-sync replicas that acks=all needs."),
    row("flush.messages", count(1, I64), "log.flush.interval.messages", "Records after which a log is synced."),
    row("flush.ms", ms(1, I64), "log.flush.interval.ms", "Time after which a log is synced."),
    row(
        "message.timestamp.type",
        Kind::OneOf(&["CreateTime", "LogAppendTime"]),
        "log.message.timestamp.type",
        "Whose clock stamps records.",
    ),
    row(
        "message.timestamp.before.max.ms",
        ms(0, I64),
        "log.message.timestamp.before.max.ms",
        "How far in the past a record may lie.",
    ),
    row(
        "message.timestamp.after.max.ms",
        ms(0, I64),
        "log.message.timestamp.after.max.ms",
        "How far in the future a record may lie.",
    ),
    row(
        "remote.wal.storage.enable",
        Kind::Boolean,
        "log.remote.wal.storage.enable",
        "Whether followers replicate through the bucket (KIP-1176). Needs `remote.log.wal.storage.system.enable` on the brokers.",
    ),
    row(
        "remote.wal.ack",
        Kind::OneOf(&["replica", "object"]),
        "",
        "Who confirms acks=all: the in-sync replicas (the default), or the bucket, once it holds a record and all before it; then one \
         replica is enough, and any that is assigned may lead. On a topic that has records it changes once the other side holds all \
         of them. `object` needs `remote.storage.enable`.",
    ),
    row(
        "remote.wal.compression.type",
        SLICE_CODECS,
        "remote.wal.compression.type",
        "Compression of record bytes in objects; logs keep the producer's bytes.",
    ),
    row(
        "remote.storage.enable",
        Kind::Boolean,
        "",
        "Whether closed segments are copied to the slow store, and may then leave the disk (KIP-405). Segments close by `segment.bytes` \
         and `segment.ms`. `false` on a topic that had `true` needs `remote.log.delete.on.disable`, and replicas that confirm acks=all.",
    ),
    row(
        "remote.log.copy.disable",
        Kind::Boolean,
        "",
        "Whether no more segments are copied (KIP-950). What is in the slow store is read and kept as before; the disks keep the rest, so \
         `local.retention.*` must be `-2` then.",
    ),
    row(
        "remote.log.delete.on.disable",
        Kind::Boolean,
        "",
        "Whether `remote.storage.enable=false` deletes what is in the slow store: the log then starts where the disks begin (KIP-950).",
    ),
    row(
        "local.retention.ms",
        ms(-2, I64),
        "log.local.retention.ms",
        "Age at which tiered records leave the disk; -2: as `retention.ms`.",
    ),
    row(
        "local.retention.bytes",
        bytes(-2, I64),
        "log.local.retention.bytes",
        "Size above which tiered segments leave the disk; -2: as `retention.bytes`.",
    ),
    row("compression.type", Kind::OneOf(&["producer"]), "", "Logs keep the producer's bytes."),
    row("unclean.leader.election.enable", Kind::OneOf(&["false"]), "", "Only `false` for now."),
];

/// The row of a key in one of the tables.
#[must_use]
pub fn find(table: &'static [Setting], name: &str) -> Option<&'static Setting> {
    table.iter().find(|setting| setting.name == name)
}

/// `docs/SETTINGS.md`, from the tables.
#[must_use]
pub fn markdown() -> String {
    let mut page = String::from(
        "# Settings\n\nPrinted from the code by `cargo xtask docs`; a test fails when this page differs.\n\
         A key in no table is refused with the nearest name. `-1` in a range means \"no limit\".\n",
    );
    let broker = ("Broker and controller (`server.properties`)", BROKER, &BROKER_UNUSED);
    for (title, table, unused) in [broker, ("Topic", TOPIC, &TOPIC_UNUSED)] {
        let _ = write!(page, "\n## {title}\n\n| key | type | default | effect |\n| --- | --- | --- | --- |\n");
        for setting in table {
            let default = if setting.default.is_empty() { "–".to_owned() } else { format!("`{}`", setting.default) };
            let _ =
                writeln!(page, "| `{}` | {} | {default} | {} |", setting.name, describe(setting.kind), setting.text);
        }
        let _ = write!(page, "\n{}", unused.markdown());
    }
    page
}

fn describe(kind: Kind) -> String {
    let range = |unit: &str, min: i64, max: i64| {
        let top = if max >= I32 { "…".to_owned() } else { max.to_string() };
        format!("{unit}, {min}..{top}")
    };
    match kind {
        Kind::Integer { min, max } => range("number", min, max),
        Kind::Milliseconds { min, max } => range("ms", min, max),
        Kind::Bytes { min, max } => range("bytes", min, max),
        Kind::Dollars => "US dollars".to_owned(),
        Kind::Boolean => "true or false".to_owned(),
        Kind::Text => "text".to_owned(),
        Kind::List => "list".to_owned(),
        Kind::OneOf(words) => words.iter().filter(|w| !w.is_empty()).copied().collect::<Vec<_>>().join(" or "),
    }
}
