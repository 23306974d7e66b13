//! The keys of `server.properties`, for both brokers and controllers.

use std::sync::Arc;
use std::time::Duration;

use sakia_metadata::cluster_limit::ClusterLimit;
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_remote::cost::PricedStore;
use sakia_remote::wal::fetch_tags::FETCHERS_MAX;
use usize_cast::FromUsize;

use super::{
    CLEANUP_POLICIES, COMPRESSION_TYPES, ConfigKey, ConfigType, Effect, GZIP_LEVELS, I16, I32, I64, LZ4_LEVELS, RATIO,
    RECORD_SIZES, TIMESTAMP_TYPES, WAL_CODECS, WAL_PRIORITIES, ZSTD_LEVELS, bytes, int, key, ms,
};
use crate::host::{self, SHARDS_MAX, STORE_THREADS_MAX};
use crate::memory::{self, BUDGET_BYTES_MIN, MemoryConfig};
use crate::prices::{self, PRICE_LISTS};
use crate::{PUTS_IN_FLIGHT_MAX, ZoneRanges, broker, cpu, dynamic, listeners, quota, tiered, voters, wal, zone_ranges};

const UPDATE_PRICES: Effect = Effect::Set(|config, _| prices::update(config));

const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

/// All keys except those of security, in the order in which they are applied.
pub(super) const GENERAL_KEYS: &[ConfigKey] = &[
    // Identity and listeners
    key(
        "process.roles",
        ConfigType::List,
        "broker",
        Effect::Parse(broker::parse_roles),
        "The roles of this process: `broker`, `controller` or `broker,controller`.",
    )
    .on_any_node(),
    key(
        "node.id",
        int(0, I32),
        "",
        Effect::Parse(broker::parse_node_id),
        "The ID of this process, which must be unique among all brokers and controllers. Required.",
    )
    .on_any_node(),
    key(
        "cluster.id",
        ConfigType::String,
        "",
        Effect::Parse(broker::parse_cluster_id),
        "The ID of the cluster, which `kafka-storage format --cluster-id` sets in Kafka. A new cluster gets this ID, \
         and a node does not start with the data of another cluster. By default, a new cluster gets a random ID.",
    )
    .on_any_node(),
    key(
        "broker.rack",
        ConfigType::String,
        "",
        Effect::Set(|c, v| c.rack = v.optional_text()),
        "The rack or availability zone of this broker. Replicas are spread across racks, and consumers can fetch \
         from a replica in their own rack.",
    )
    .on_any_node(),
    key(
        ZoneRanges::KEY,
        ConfigType::List,
        "",
        Effect::Parse(|c, _| zone_ranges::apply(c)),
        "The zones of clients by address, such as `10.0.1.0/24=az1,10.0.2.0/24=az2`, for clients that have neither \
         `client.rack` nor `az=ZONE` in their client ID. The ranges must not overlap, and each zone should be a \
         `broker.rack`.",
    )
    .cluster_wide(),
    key(
        "listener.security.protocol.map",
        ConfigType::List,
        "",
        Effect::ParsedWith("listeners"),
        "The security protocol of each listener, as `NAME:PROTOCOL` with `PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or \
         `SASL_SSL`. By default, each protocol is also the name of a listener, and controller listeners are plaintext.",
    )
    .on_any_node(),
    key(
        "listeners",
        ConfigType::List,
        "PLAINTEXT://:9092",
        Effect::Parse(listeners::parse_listeners),
        "The addresses to listen on, as `NAME://host:port`. An empty host binds all addresses, a host name is resolved \
         at startup, and port 0 selects a free port.",
    )
    .on_any_node(),
    key(
        "controller.listener.names",
        ConfigType::List,
        "CONTROLLER",
        Effect::ParsedWith("listeners"),
        "The names of the listeners that the controller uses.",
    )
    .on_any_node(),
    key(
        "advertised.listeners",
        ConfigType::List,
        "",
        Effect::ParsedWith("listeners"),
        "The address at which each listener is reached, as `NAME://host:port`. A client receives the addresses of the \
         listener that it has connected to. An empty host stands for the name of this machine. The default is \
         `listeners`, unless one of them binds 0.0.0.0.",
    )
    .on_any_node(),
    key(
        "inter.broker.listener.name",
        ConfigType::String,
        "",
        Effect::ParsedWith("listeners"),
        "The listener through which this broker connects to other brokers. Every broker must advertise it.",
    ),
    key(
        "security.inter.broker.protocol",
        ConfigType::OneOf(&["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]),
        "PLAINTEXT",
        Effect::ParsedWith("listeners"),
        "The name of the inter-broker listener if `inter.broker.listener.name` is not set.",
    ),
    key(
        "controller.quorum.voters",
        ConfigType::List,
        "",
        Effect::Parse(voters::parse_voters),
        "The initial voters of the controller quorum, as `id@host:port`. List one, three or five, and use the same \
         list on every node. Controllers with an empty metadata log found a cluster with these voters, unless one of \
         them reports an existing cluster. Afterwards, the voters come from the metadata log.",
    )
    .on_any_node(),
    key(
        "controller.quorum.bootstrap.servers",
        ConfigType::List,
        "",
        Effect::ParsedWith("controller.quorum.voters"),
        "The addresses of some controllers, as `host:port`, through which a node finds the quorum. A controller with \
         an empty metadata log joins that quorum as an observer. If the only address is its own listener and \
         `controller.quorum.voters` is not set, it founds a quorum of one instead.",
    )
    .on_any_node(),
    key(
        "controller.quorum.auto.join.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|config, value| config.quorum.auto_join = value.is_true()),
        "Whether a controller that starts as an observer becomes a voter once it has caught up. It replaces an \
         unreachable voter with the same `node.id`.",
    )
    .on_controllers(),
    key(
        "controller.quorum.founding.enable",
        ConfigType::Boolean,
        "false",
        Effect::Parse(voters::parse_founding),
        "Whether a controller with an empty metadata log may found a new cluster. `sakia server --new-cluster` turns \
         it on for one start. While it is on, nodes whose volumes are missing can found a second cluster. A controller \
         does not need it to join its quorum with a new disk, or to be restored.",
    )
    .on_controllers(),
    key(
        "controller.quorum.founding.permit.file",
        ConfigType::String,
        "",
        Effect::Set(|config, value| config.quorum.founding_permit_file = value.optional_text().map(Into::into)),
        "A file that allows founding while it exists, unless `controller.quorum.founding.enable` is set. The \
         controller deletes it once it belongs to a cluster. The packages create it when they are first installed. A \
         relative path starts at `metadata.log.dir`.",
    )
    .on_any_node(),
    key(
        "controller.quorum.founding.delay.ms",
        ms(0, 5_000),
        "1500",
        Effect::Set(|config, value| config.quorum.founding_delay = value.millis()),
        "How long a controller with an empty metadata log listens for the nodes of an existing cluster before it \
         founds a new one. This protects a cluster whose controller has lost its disk. Other nodes take up to a second \
         to reconnect, so lower it only if there are none.",
    )
    .on_controllers(),
    key(
        "initial.controllers",
        ConfigType::List,
        "",
        Effect::ParsedWith("controller.quorum.voters"),
        "The initial voters in the form that `kafka-storage format --initial-controllers` takes, used if \
         `controller.quorum.voters` is not set. Directory IDs are ignored, because Sakia generates its own.",
    )
    .on_any_node(),
    key(
        "initial.scram.users",
        ConfigType::Password,
        "",
        Effect::Parse(voters::parse_initial_scram_users),
        "The first SCRAM users, in the form that `kafka-storage format --add-scram` takes, with `;` between entries: \
         `SCRAM-SHA-256=[name=admin,password=...]`. They are created only if the cluster has never had a SCRAM user. \
         Set the same value on all controllers.",
    )
    .on_controllers(),
    key(
        "log.dirs",
        ConfigType::List,
        "",
        Effect::Parse(broker::parse_log_dirs),
        "The directories in which this process stores its data, one per drive. A broker spreads its partitions over \
         them.",
    )
    .on_any_node(),
    key(
        "metadata.log.dir",
        ConfigType::String,
        "",
        Effect::ParsedWith("log.dirs"),
        "The directory in which a controller stores the metadata log. The default is the first of `log.dirs`.",
    )
    .on_controllers(),
    key(
        "log.dir",
        ConfigType::List,
        "/tmp/kafka-logs",
        Effect::Synonym { of: "log.dirs", scale: 1 },
        "Used if `log.dirs` is not set.",
    ),
    key(
        "cordoned.log.dirs",
        ConfigType::List,
        "",
        Effect::Parse(|c, _| dynamic::validate_cordoned_dirs(c)),
        "The entries of `log.dirs` that get no new replicas, or `*` for all of them (KIP-1066).",
    )
    .per_broker(),
    key(
        MAINTENANCE_MODE,
        ConfigType::Boolean,
        "false",
        Effect::DynamicOnly,
        "Whether the broker leads only the partitions that no other replica can lead. `sakia broker maintenance` sets \
         it. Only a dynamic value has an effect.",
    )
    .per_broker(),
    key(
        "config.providers",
        ConfigType::List,
        "",
        Effect::None,
        "The providers of `${provider:[path:]key}` placeholders in other values, each with its class in \
         `config.providers.<name>.class`. Kafka's environment, file and directory providers are built in. \
         Changed credentials are adopted within 10 seconds, and other values at the next start.",
    )
    .cluster_wide()
    .on_any_node(),
    // HTTP endpoint
    key(
        "http.port",
        int(0, 65_535),
        "9644",
        Effect::Parse(broker::parse_http_address),
        "The port of `/metrics`, `/health` and `/ready`. 0 disables them. If the key is not set and the default \
         port is in use, a free port is chosen.",
    )
    .on_any_node(),
    key(
        "http.host",
        ConfigType::String,
        "127.0.0.1",
        Effect::ParsedWith("http.port"),
        "The address on which `http.port` is bound.",
    )
    .on_any_node(),
    key(
        "http.allowed.hosts",
        ConfigType::List,
        "",
        Effect::Parse(broker::parse_http_hosts),
        "Further host names under which `/metrics` is served without a token or client \
         certificate, such as `sakia.example.com`, `*.example.com` or `*`. IP addresses, names without a dot and the \
         names of the node's listeners are always allowed. Other names are rejected to prevent DNS rebinding.",
    )
    .on_any_node(),
    key(
        "metrics.partitions.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.partition_metrics_enabled = v.is_true()),
        "Whether `/metrics` includes the size, segment count, offsets and replication state of each partition. Enable \
         it if your monitoring can store several series per partition.",
    ),
    // Memory
    key(
        "memory.budget.bytes",
        bytes(BUDGET_BYTES_MIN as i64, 1 << 44),
        "",
        Effect::Set(|c, v| {
            c.memory = MemoryConfig::divide(v.optional_usize().unwrap_or_else(|| memory::default_budget(c.host)));
        }),
        "The memory for a broker's buffers and caches. The read caches borrow what the other pools leave unused. \
         The default is a quarter of the machine's memory or of the cgroup's limit, whichever is lower. Below 4 GiB, \
         it is half of that memory, up to 1 GiB. Raise it if the broker has the machine to itself and a pool is full.",
    )
    .on_any_node(),
    key(
        "memory.huge.pages.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|config, value| config.huge_pages_enabled = value.is_true()),
        "Whether buffers use transparent huge pages, which a thread prepares ahead of their use. With `false`, a node \
         with little traffic takes a few MiB less, and a busy one has more page faults.",
    )
    .on_any_node(),
    key(
        "queued.max.request.bytes",
        bytes(-1, 1 << 40),
        "-1",
        Effect::Set(|c, v| c.memory.request_bytes = v.optional_usize().unwrap_or(c.memory.request_bytes)),
        "The total memory for requests that are being received or handled. At the limit, the broker stops reading \
         from sockets. -1 and 0, which mean unlimited in Kafka, select 10% of `memory.budget.bytes`.",
    )
    .on_any_node(),
    key(
        "socket.request.max.elements",
        int(10_000, 100_000_000),
        "",
        Effect::Set(|c, v| c.memory.request_elements_max = v.optional_usize().unwrap_or(c.memory.request_elements_max)),
        "The number of topics, partitions and other list entries that one request may have, where every 128 bytes of \
         a string count as one more. It also limits the size of a request, apart from records, to 128 bytes per \
         entry. A request with more closes its connection. The default is one for every 2 KiB of \
         `memory.budget.bytes`, up to 1,000,000.",
    )
    .on_any_node(),
    key(
        "memory.coordinator.bytes",
        bytes(1 << 20, 1 << 40),
        "",
        Effect::Set(|c, v| c.memory.coordinator_bytes = v.optional_usize().unwrap_or(c.memory.coordinator_bytes)),
        "The memory for the groups, committed offsets and transactional IDs that this broker coordinates, in addition \
         to `memory.budget.bytes`. Near the limit, transactional IDs that have been idle for an hour expire early. At \
         the limit, requests that need more get `COORDINATOR_NOT_AVAILABLE`. The default is 25% of \
         `memory.budget.bytes`.",
    ),
    // Threads
    key(
        "io.driver",
        ConfigType::OneOf(&["auto", "io_uring", "epoll"]),
        "auto",
        Effect::Set(host::set_io_driver),
        "How the process performs disk and network I/O. `auto` uses io_uring if the host allows it, and otherwise logs \
         a warning and falls back to epoll and a thread pool, which is slower. With `io_uring`, the process does not \
         start without it, which is recommended in production. With `epoll`, it never calls io_uring.",
    )
    .on_any_node(),
    key(
        "io.direct.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|config, value| config.direct_io_enabled = value.is_true()),
        "Whether segments are read and written with direct I/O. With `false`, they go through the page cache, so that \
         a node for tests can run on a file system without direct I/O. Keep it enabled in production.",
    )
    .on_any_node(),
    key(
        "shard.cpus",
        ConfigType::List,
        "auto",
        Effect::Parse(cpu::parse_shard_cpus),
        "The CPUs to pin the shards to: `auto`, `dedicated`, `none`, or a list with one CPU per shard such as \
         `0-3,8,10-11`. `auto` pins them if the broker [appears to have its CPUs to \
         itself](operations/cpu-pinning.md), and otherwise logs why not. `dedicated` states that it does, for \
         example in the only container of a machine. Both take physical cores before their SMT siblings and spread \
         the shards evenly over the NUMA nodes. The broker's other threads avoid the CPUs of pinned shards if one CPU \
         per store thread remains.",
    ),
    key(
        "shards",
        ConfigType::IntegerOrAuto { min: 1, max: SHARDS_MAX as i64 },
        "auto",
        Effect::Parse(host::parse_shards),
        "The number of shards. Each shard is a thread that owns a share of the broker's connections and partitions. \
         `auto` is the number of CPUs that the process may use (affinity and cgroup quota), with at most one shard per \
         256 MiB of `memory.budget.bytes`. From 4 CPUs on, it leaves some to the other threads: a quarter if the \
         remote WAL or tiered storage is enabled, and otherwise an eighth but at least one. With the remote WAL, it \
         leaves one more to the combiner, or two from 16 CPUs on. If `shard.cpus` is a list, `auto` is one shard per \
         listed CPU.",
    ),
    key(
        "combiner.cpu",
        ConfigType::String,
        "",
        Effect::Parse(cpu::parse_combiner_cpu),
        "The CPU to pin the combiner thread to, which uploads WAL objects. By default, it gets a CPU of its own if \
         `shard.cpus=auto` or `dedicated` pins the shards and a CPU is left, and is otherwise not pinned.",
    ),
    // Topic creation and topic defaults
    key(
        "auto.create.topics.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.auto_create_topics = v.is_true()),
        "Whether a topic is created automatically when a client requests metadata for it.",
    ),
    key(
        "delete.topic.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.topic_deletion_enabled = v.is_true()),
        "Whether topics can be deleted.",
    )
    .on_controllers(),
    key(
        ClusterLimit::Brokers.key(),
        int(1, 10_000),
        "1000",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::Brokers as usize] = v.usize()),
        "The maximum number of registered brokers, including those that are down and have not been unregistered.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        ClusterLimit::Partitions.key(),
        int(1, 1_000_000),
        "200000",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::Partitions as usize] = v.usize()),
        "The maximum number of partitions in the cluster, not counting their replicas.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        ClusterLimit::PartitionsPerTopic.key(),
        int(10_000, 100_000),
        "10000",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::PartitionsPerTopic as usize] = v.usize()),
        "The maximum number of partitions in a topic. As in Kafka, one request creates at most 10,000.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        ClusterLimit::WalEpochsPerPartition.key(),
        int(1_000, 100_000),
        "1000",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::WalEpochsPerPartition as usize] = v.usize()),
        "The maximum number of leader changes among the records of a partition with `remote.wal.ack=object` that are \
         neither tiered nor deleted. At the limit, the next leader accepts no writes.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        ClusterLimit::SecurityEntries.key(),
        int(1, 1_000_000),
        "100000",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::SecurityEntries as usize] = v.usize()),
        "The maximum number of ACLs, of SCRAM users, and of entities with quotas. Their names may have 168 bytes per \
         permitted entry.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        ClusterLimit::GroupConfigBytes.key(),
        bytes(0, 1 << 26),
        "4194304",
        Effect::Set(|c, v| c.cluster_limits[ClusterLimit::GroupConfigBytes as usize] = v.usize()),
        "The maximum total size of the config overrides of all groups. The default is enough for about 50,000.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        "max.forwarded.request.bytes",
        bytes(1 << 20, 96 << 20),
        "16777216",
        Effect::Set(|c, v| c.max_forwarded_request_bytes = v.usize()),
        "The maximum size of an admin request that a broker forwards to the controller. MirrorMaker sends about 1 KiB \
         per topic. Keep it below `socket.request.max.bytes` of the controllers.",
    ),
    key(
        "num.partitions",
        int(1, I32),
        "1",
        Effect::Set(|c, v| c.default_partitions = v.usize()),
        "The default number of partitions of a new topic. CreateTopics uses the controller's value. Automatic \
         creation uses the broker's value if it is set, and the controller's otherwise.",
    )
    .on_both(),
    key(
        "default.replication.factor",
        int(1, I16),
        "1",
        Effect::Set(|c, v| c.default_replication_factor = v.usize()),
        "The default replication factor of a new topic. CreateTopics uses the controller's value. Automatic \
         creation uses the broker's value if it is set, and the controller's otherwise.",
    )
    .on_both(),
    key(
        "min.insync.replicas",
        int(1, I32),
        "1",
        Effect::TopicDefault,
        "The minimum number of in-sync replicas for a write with `acks=all` to succeed. Leader elections depend on it, \
         so it cannot be set dynamically for one broker. A controller's value above 1 becomes the cluster default if \
         there is none, and from then on only a dynamic update changes it.",
    ),
    key(
        "message.max.bytes",
        bytes(0, I32),
        "1048588",
        Effect::TopicDefault,
        "The maximum size of a record batch. A batch must also fit in `socket.request.max.bytes`, and may never \
         exceed 120 MiB.",
    ),
    key(
        "max.decompressed.message.bytes",
        RECORD_SIZES,
        "2147483639",
        Effect::TopicDefault,
        "The maximum size of one record of a compressed batch after decompression. Produce rejects a batch with a \
         larger record. `message.max.decompressed.bytes` limits the whole batch.",
    ),
    key(
        "message.max.decompressed.bytes",
        bytes(1024, 1 << 30),
        "",
        Effect::Set(|c, v| {
            let default = memory::default_decompressed_bytes(c.memory.budget_bytes, c.shards);
            c.max_decompressed_bytes = v.optional_usize().unwrap_or(default);
        }),
        "The maximum size of the records in a produced batch after decompression, which protects against \
         decompression bombs. A larger batch gets `MESSAGE_TOO_LARGE`. Stored batches remain readable if this is \
         lowered. The default is an eighth of `memory.budget.bytes` divided by the number of shards, but at least \
         16 MiB and at most 256 MiB.",
    )
    .cluster_wide(),
    key(
        "compression.type",
        COMPRESSION_TYPES,
        "producer",
        Effect::TopicDefault,
        "The codec with which batches are stored. `producer` keeps the codec of each batch. With any other value, the \
         leader recompresses batches that have a different codec.",
    ),
    key(
        "compression.gzip.level",
        GZIP_LEVELS,
        "-1",
        Effect::TopicDefault,
        "The level for recompressing with gzip, from 1 to 9. -1 selects level 6.",
    ),
    key(
        "compression.lz4.level",
        LZ4_LEVELS,
        "9",
        Effect::TopicDefault,
        "The level for recompressing with LZ4. As in Kafka, 9 selects the fast compressor, and every other value \
         selects the much slower LZ4 HC at that level.",
    ),
    key(
        "compression.zstd.level",
        ZSTD_LEVELS,
        "3",
        Effect::TopicDefault,
        "The level for recompressing with Zstandard. Levels above 19 use a window of at most 8 MiB.",
    ),
    key(
        "shard.balance.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.shard_balance_enabled = v.is_true()),
        "Whether partitions move automatically from shards with more than 1.25 times the mean load to other shards.",
    )
    .cluster_wide(),
    key(
        "log.journal.bytes",
        bytes(64 << 10, 1 << 32),
        "",
        Effect::Set(|c, v| {
            let default = c.memory.default_journal_bytes(c.shards * c.log_dirs.len());
            c.journal_bytes = v.optional_usize().unwrap_or(default);
        }),
        "The maximum size of each shard's journal in each log directory. The journal holds small batches until they \
         are written to their segments. A larger journal gives larger segment writes if many partitions are active, \
         but takes more page cache, and more time to replay after a crash. The default is an eighth of \
         `memory.budget.bytes` divided among all journals, but at least 128 MiB and at most 1 GiB. The journals of a \
         log directory get about a sixteenth of its file system at most.",
    ),
    key(
        "log.dir.reserved.bytes",
        bytes(1 << 20, 1 << 40),
        "",
        Effect::Set(|c, v| c.log_dir_reserved_bytes = v.optional_usize().map(u64::from_usize)),
        "The disk space that each log directory sets aside, and releases when the disk is full so that accepted \
         records can still be written. The default is about 0.1% of the file system, between 64 MiB and 4 GiB. The \
         reserve never exceeds an eighth of the file system. Lower it to save space on a node for tests.",
    ),
    key(
        "log.segment.bytes",
        bytes(1 << 20, I32),
        "1073741824",
        Effect::TopicDefault,
        "The size at which a log segment is rolled.",
    ),
    key("log.roll.ms", ms(1, I64), "", Effect::TopicDefault, "The age at which a log segment is rolled."),
    key(
        "log.roll.hours",
        int(1, I32),
        "168",
        Effect::Synonym { of: "log.roll.ms", scale: 3_600_000 },
        "The age in hours at which a log segment is rolled. Used if `log.roll.ms` is not set.",
    ),
    key(
        "log.roll.jitter.ms",
        ms(0, I64),
        "",
        Effect::TopicDefault,
        "The maximum random time that is subtracted from the age at which a log segment is rolled.",
    ),
    key(
        "log.roll.jitter.hours",
        int(0, I32),
        "0",
        Effect::Synonym { of: "log.roll.jitter.ms", scale: 3_600_000 },
        "The maximum jitter in hours. Used if `log.roll.jitter.ms` is not set.",
    ),
    key(
        "log.index.size.max.bytes",
        bytes(4, I32),
        "10485760",
        Effect::TopicDefault,
        "The size of a segment's offset index or time index at which the segment is rolled. Values above 10 MiB act \
         as 10 MiB, because the indexes of the active segment are kept in memory.",
    ),
    key(
        "log.index.interval.bytes",
        bytes(0, I32),
        "4096",
        Effect::TopicDefault,
        "The number of log bytes between two index entries. Sakia adds an entry at least every 4,096 bytes, because \
         it plans disk reads with the index. The additional entries do not count towards `log.index.size.max.bytes`.",
    ),
    key(
        "log.segment.delete.delay.ms",
        ms(0, I64),
        "60000",
        Effect::None,
        "This has no effect, because a deleted segment remains readable until its readers finish.",
    )
    .cluster_wide(),
    key(
        "log.preallocate",
        ConfigType::Boolean,
        "false",
        Effect::None,
        "This has no effect, because small writes go to reused journal files, and segments grow in large writes.",
    )
    .cluster_wide(),
    key(
        "log.retention.ms",
        ms(-1, I64),
        "",
        Effect::TopicDefault,
        "How long records are retained. -1 disables the time limit.",
    ),
    key(
        "log.retention.minutes",
        int(-1, I32),
        "",
        Effect::Synonym { of: "log.retention.ms", scale: 60_000 },
        "The retention time in minutes. Used if `log.retention.ms` is not set.",
    ),
    key(
        "log.retention.hours",
        int(-1, I32),
        "168",
        Effect::Synonym { of: "log.retention.ms", scale: 3_600_000 },
        "The retention time in hours. Used if neither `log.retention.ms` nor `log.retention.minutes` is set.",
    ),
    key(
        "log.retention.bytes",
        bytes(-1, I64),
        "-1",
        Effect::TopicDefault,
        "The size of a partition above which its oldest segments are deleted. -1 disables the size limit.",
    ),
    key(
        "log.retention.check.interval.ms",
        ms(100, I64),
        "300000",
        Effect::Set(|c, v| c.retention_check_interval = v.millis()),
        "How often logs are checked for segments to delete.",
    ),
    key(
        "log.flush.interval.messages",
        int(1, I64),
        "9223372036854775807",
        Effect::TopicDefault,
        "The number of unsynced records at which a log is synced to disk.",
    ),
    key(
        "log.flush.interval.ms",
        ms(0, I64),
        "",
        Effect::TopicDefault,
        "The time after which written records are synced to disk.",
    ),
    key(
        "log.flush.scheduler.interval.ms",
        ms(1, I64),
        "9223372036854775807",
        Effect::Synonym { of: "log.flush.interval.ms", scale: 1 },
        "Used if `log.flush.interval.ms` is not set.",
    ),
    key(
        "log.message.timestamp.type",
        TIMESTAMP_TYPES,
        "CreateTime",
        Effect::TopicDefault,
        "Whether record timestamps are set by the producer (`CreateTime`) or by the broker (`LogAppendTime`).",
    ),
    key(
        "log.message.timestamp.before.max.ms",
        ms(0, I64),
        "9223372036854775807",
        Effect::TopicDefault,
        "How far a record's timestamp may be behind the broker's clock.",
    ),
    key(
        "log.message.timestamp.after.max.ms",
        ms(0, I64),
        "3600000",
        Effect::TopicDefault,
        "How far a record's timestamp may be ahead of the broker's clock.",
    ),
    // Log compaction
    key(
        "log.cleanup.policy",
        CLEANUP_POLICIES,
        "delete",
        Effect::TopicDefault,
        "How old records are removed: by age and size (`delete`), by key (`compact`), or both.",
    ),
    key(
        "log.cleaner.delete.retention.ms",
        ms(0, I64),
        "86400000",
        Effect::TopicDefault,
        "How long compaction retains a tombstone or a transaction marker after it has removed the records before it.",
    ),
    key(
        "log.cleaner.min.cleanable.ratio",
        RATIO,
        "0.5",
        Effect::TopicDefault,
        "The share of uncompacted bytes above which a log is compacted.",
    ),
    key(
        "log.cleaner.min.compaction.lag.ms",
        ms(0, I64),
        "0",
        Effect::TopicDefault,
        "How long a record remains uncompacted at least.",
    ),
    key(
        "log.cleaner.max.compaction.lag.ms",
        ms(1, I64),
        "9223372036854775807",
        Effect::TopicDefault,
        "The age of a record at which its segment is rolled and its log is compacted, whatever the dirty ratio.",
    ),
    key(
        "log.cleaner.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.cleaner.enabled = v.is_true()),
        "Whether logs are compacted. Without compaction, the topics of the coordinators, such as `__consumer_offsets`, \
         grow forever.",
    ),
    key(
        "log.cleaner.backoff.ms",
        ms(0, I64),
        "15000",
        Effect::Set(|c, v| c.cleaner.backoff = v.millis()),
        "How long the log cleaner waits when no log is due for compaction.",
    )
    .cluster_wide(),
    key(
        "log.cleaner.dedupe.buffer.size",
        bytes(1, I64),
        "134217728",
        Effect::Set(|c, v| c.cleaner.key_map_bytes = v.usize()),
        "The most memory for the log cleaner's key maps, which is divided among the shards. A shard uses at most \
         2 GiB. A key takes about 27 bytes, and a log with more new keys than fit is compacted in several passes. The \
         memory is allocated only during a pass and is not part of `memory.budget.bytes`.",
    )
    .cluster_wide(),
    key(
        "log.cleaner.io.max.bytes.per.second",
        ConfigType::Double { min: 1.0, max: f64::MAX },
        "1.7976931348623157E308",
        Effect::Set(|c, v| c.cleaner.max_bytes_per_second = v.f64()),
        "The limit on the sum of the log cleaner's read and write rates, which is divided among the shards.",
    )
    .cluster_wide(),
    // Replication and leader election
    key(
        "replica.lag.time.max.ms",
        ms(100, I64),
        "30000",
        Effect::Set(|c, v| c.replica.max_lag = v.millis()),
        "How long a follower may lag behind its leader before it is removed from the ISR.",
    ),
    key(
        "num.replica.fetchers",
        int(1, I32),
        "1",
        Effect::Set(|c, v| c.replica.fetchers = u8::try_from(v.usize()).unwrap_or(u8::MAX).min(FETCHERS_MAX)),
        "The number of connections over which a follower replicates directly from each leader. Each shard that \
         receives records has at least one of its own. Increase it beyond `shards` if one connection limits a shard, \
         as it does at 625 MB/s on EC2. Partitions that are idle or use the remote WAL share a single connection. A \
         value above 16 acts as 16.",
    )
    .cluster_wide(),
    key(
        "replica.fetch.wait.max.ms",
        ms(1, 60_000),
        "500",
        Effect::Set(|c, v| c.replica.max_fetch_wait = v.millis()),
        "The maximum time that a follower's fetch request waits for new records.",
    ),
    key(
        "replica.fetch.max.bytes",
        bytes(1024, I32),
        "1048576",
        Effect::Set(|c, v| c.replica.max_partition_fetch_bytes = v.usize()),
        "The maximum number of bytes that a follower fetches per partition in one request.",
    ),
    key(
        "replica.fetch.response.max.bytes",
        bytes(1024, I32),
        "10485760",
        Effect::Set(|c, v| c.replica.max_response_bytes = v.usize()),
        "The maximum number of bytes that a follower fetches in one request. A value above 64 MiB acts as 64 MiB.",
    ),
    key(
        "follower.fetch.last.tiered.offset.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.replica.fetch_last_tiered_offset = v.is_true()),
        "Whether a new replica of a tiered topic starts after the last record in tiered storage (KIP-1023), instead of \
         copying the leader's whole local log. Use the same value on all brokers. Kafka's default is `false`.",
    )
    .cluster_wide(),
    key(
        "replica.high.watermark.checkpoint.interval.ms",
        ms(100, I64),
        "5000",
        Effect::Set(|c, v| c.replica.checkpoint_interval = v.millis()),
        "How often high watermarks are saved to disk.",
    ),
    key(
        "leader.replication.throttled.rate",
        bytes(0, I64),
        "",
        Effect::DynamicOnly,
        "The bytes per second that a broker sends for the replicas in `leader.replication.throttled.replicas`. Only \
         a dynamic value has an effect.",
    )
    .cluster_wide(),
    key(
        "follower.replication.throttled.rate",
        bytes(0, I64),
        "",
        Effect::DynamicOnly,
        "The bytes per second that a broker receives for the replicas in `follower.replication.throttled.replicas`. \
         Only a dynamic value has an effect.",
    )
    .cluster_wide(),
    key(
        "replica.alter.log.dirs.io.max.bytes.per.second",
        bytes(0, I64),
        "",
        Effect::DynamicOnly,
        "The bytes per second that a broker copies between its log directories. Only a dynamic value has an effect.",
    )
    .cluster_wide(),
    key(
        "replica.selector.class",
        ConfigType::OneOf(&["", "org.apache.kafka.common.replica.LeaderSelector", RACK_AWARE_SELECTOR]),
        "",
        Effect::Set(|c, v| c.replica.rack_aware = v.text() == RACK_AWARE_SELECTOR),
        "Selects the replica that a consumer fetches from. `RackAwareReplicaSelector` directs a consumer to a \
         replica in its `client.rack`. It is the default if `broker.rack` is set. Otherwise, and with \
         `LeaderSelector`, consumers fetch from the leader.",
    )
    .if_set("broker.rack", RACK_AWARE_SELECTOR),
    key(
        "unclean.leader.election.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.unclean_election_enabled = v.is_true()),
        "Whether the controller by default elects an out-of-sync replica when no in-sync or eligible replica is \
         available. **Acknowledged records can then be lost.** A cluster default takes precedence.",
    )
    .cluster_wide()
    .on_controllers(),
    key(
        "auto.leader.rebalance.enable",
        ConfigType::Boolean,
        "true",
        Effect::Parse(broker::parse_leader_rebalance),
        "Whether the controller periodically moves leadership back to each partition's preferred (first) replica if \
         that replica is in sync. No acknowledged records are lost.",
    )
    .on_controllers(),
    key(
        "leader.imbalance.check.interval.seconds",
        int(1, I32),
        "300",
        Effect::ParsedWith("auto.leader.rebalance.enable"),
        "How often the controller checks for partitions that are not led by their preferred replica.",
    )
    .on_controllers(),
    key(
        "broker.session.timeout.ms",
        ms(200, 600_000),
        "9000",
        Effect::Set(|c, v| c.session_timeout = v.millis()),
        "How long the controller waits for a heartbeat before it fences a broker.",
    )
    .on_both(),
    key(
        "broker.heartbeat.interval.ms",
        ms(50, 60_000),
        "500",
        Effect::Parse(broker::parse_heartbeat_interval),
        "How often a broker sends a heartbeat to the controller. It must be at most half of \
         `broker.session.timeout.ms`.",
    ),
    // Consumer groups
    key(
        "transaction.state.log.num.partitions",
        int(1, 10_000),
        "50",
        Effect::Set(|c, v| c.transactions.partitions = v.usize()),
        "The number of partitions of `__transaction_state`.",
    ),
    key(
        "transaction.state.log.replication.factor",
        int(1, I16),
        "3",
        Effect::Set(|c, v| c.transactions.replication_factor = v.usize()),
        "The replication factor of `__transaction_state`. With fewer brokers, the topic is not created and \
         transactions do not work.",
    ),
    key(
        "transaction.state.log.min.isr",
        int(1, I32),
        "2",
        Effect::Set(|c, v| c.transactions.min_insync_replicas = v.usize()),
        "The `min.insync.replicas` with which `__transaction_state` is created.",
    ),
    key(
        "transaction.state.log.segment.bytes",
        bytes(1 << 20, I32),
        "104857600",
        Effect::Set(|c, v| c.transactions.segment_bytes = v.u64()),
        "The `segment.bytes` with which `__transaction_state` is created. Smaller segments are compacted sooner.",
    ),
    key(
        "transaction.max.timeout.ms",
        ms(1, I32),
        "900000",
        Effect::Set(|c, v| c.transactions.max_timeout = v.millis()),
        "The longest `transaction.timeout.ms` that a producer may request.",
    ),
    key(
        "transactional.id.expiration.ms",
        ms(1, I32),
        "604800000",
        Effect::Set(|c, v| c.transactions.id_expiration = v.millis()),
        "How long the coordinator remembers a transactional ID that has no transactions.",
    ),
    key(
        "producer.id.expiration.ms",
        ms(1, I32),
        "86400000",
        Effect::Set(|c, v| c.transactions.producer_id_expiration = v.millis()),
        "How long a partition remembers an idle producer. Keep it at or above the producers' `delivery.timeout.ms`.",
    )
    .cluster_wide(),
    key(
        "producer.id.expiration.check.interval.ms",
        ms(1, I32),
        "600000",
        Effect::Set(|c, v| c.transactions.producer_id_expiration_check_interval = v.millis()),
        "How often partitions forget the producers that have been idle for `producer.id.expiration.ms`.",
    ),
    key(
        "transaction.partition.verification.enable",
        ConfigType::Boolean,
        "true",
        Effect::Set(|c, v| c.transactions.verification_enabled = v.is_true()),
        "Whether a leader checks that a producer with the first transaction protocol has added the partition to its \
         transaction. Without the check, a delayed batch can leave a transaction open forever.",
    )
    .cluster_wide(),
    key(
        "add.partitions.to.txn.retry.backoff.ms",
        ms(1, I32),
        "20",
        Effect::Set(|c, v| c.transactions.add_partitions_backoff = v.millis()),
        "The delay before a leader tries again to add a partition while the producer's previous transaction completes.",
    ),
    key(
        "add.partitions.to.txn.retry.backoff.max.ms",
        ms(0, I32),
        "100",
        Effect::Set(|c, v| c.transactions.add_partitions_backoff_max = v.millis()),
        "How long a leader repeats such attempts before it returns `CONCURRENT_TRANSACTIONS` to the producer.",
    ),
    key(
        "offsets.topic.num.partitions",
        int(1, 10_000),
        "50",
        Effect::Set(|c, v| c.groups.partitions = v.usize()),
        "The number of partitions of `__consumer_offsets`.",
    ),
    key(
        "offsets.topic.replication.factor",
        int(1, I16),
        "3",
        Effect::Set(|c, v| c.groups.replication_factor = v.usize()),
        "The replication factor of `__consumer_offsets`. With fewer brokers, the topic is not created and consumer \
         groups do not work.",
    ),
    key(
        "offsets.topic.segment.bytes",
        bytes(1, I32),
        "104857600",
        Effect::Set(|c, v| c.groups.segment_bytes = v.u64()),
        "The segment size of `__consumer_offsets`. The active segment is never compacted, so smaller segments make \
         group coordinators load faster.",
    ),
    key(
        "offsets.retention.minutes",
        int(1, I32),
        "10080",
        Effect::Set(|c, v| c.groups.offsets_retention = Duration::from_secs(v.u64() * 60)),
        "How long the committed offsets of an empty group are retained.",
    ),
    key(
        "offsets.retention.check.interval.ms",
        ms(1, I64),
        "600000",
        Effect::Set(|c, v| c.groups.offsets_retention_check_interval = v.millis()),
        "How often the group coordinator deletes expired offsets and unused groups.",
    ),
    key(
        "offsets.commit.timeout.ms",
        ms(1, I32),
        "5000",
        Effect::Set(|c, v| c.groups.commit_timeout = v.millis()),
        "How long the group coordinator waits for the replicas of `__consumer_offsets` to receive an offset commit or \
         a change of a group.",
    ),
    key(
        "offset.metadata.max.bytes",
        bytes(0, I32),
        "4096",
        Effect::Set(|c, v| c.groups.max_offset_metadata_bytes = v.usize()),
        "The maximum length of the metadata of a committed offset.",
    ),
    key(
        "group.initial.rebalance.delay.ms",
        ms(0, 600_000),
        "3000",
        Effect::Set(|c, v| c.groups.initial_rebalance_delay = v.millis()),
        "How long the coordinator waits for more members to join an empty group before its first rebalance.",
    ),
    key(
        "group.min.session.timeout.ms",
        ms(1, I32),
        "6000",
        Effect::Set(|c, v| c.groups.min_session_timeout = v.millis()),
        "The minimum session timeout that a group member may request.",
    ),
    key(
        "group.max.session.timeout.ms",
        ms(1, I32),
        "1800000",
        Effect::Set(|c, v| c.groups.max_session_timeout = v.millis()),
        "The maximum session timeout that a group member may request.",
    ),
    key(
        "group.max.size",
        int(1, 100_000),
        "10000",
        Effect::Set(|c, v| c.groups.max_group_size = v.usize()),
        "The maximum number of members in a group.",
    ),
    // Connections
    key(
        "socket.request.max.bytes",
        bytes(1024, 1 << 30),
        "104857600",
        Effect::Set(|c, v| c.max_request_bytes = v.usize()),
        "The maximum size of a request.",
    )
    .on_any_node(),
    key(
        "connections.max.idle.ms",
        ms(1000, I64),
        "600000",
        Effect::Set(|c, v| c.connection_idle_timeout = v.millis()),
        "How long a connection may be idle before it is closed.",
    )
    .on_any_node(),
    key(
        "connection.authentication.timeout.ms",
        ms(1000, I32),
        "7000",
        Effect::Set(|c, v| c.authentication_timeout = v.millis()),
        "How long a client may take for each step of its TLS handshake and SASL authentication. The time for which it \
         waits for this node does not count. During a reconnect storm, a step may take up to four times as long.",
    )
    .on_any_node(),
    key(
        "max.connections",
        int(1, 1_000_000),
        "20000",
        Effect::Set(|c, v| c.max_connections = v.usize()),
        "The maximum number of open connections to this broker. Further connections are closed. If there are several \
         listeners, the inter-broker listener is subject only to its own limit. \
         `listener.name.<listener>.max.connections` sets the limit of one listener, and defaults to this value.",
    )
    .per_listener()
    .cluster_wide(),
    key(
        "max.connections.per.ip",
        int(0, I32),
        "2147483647",
        Effect::Set(|c, v| Arc::make_mut(&mut c.connection_quotas).max_per_address = quota::limit(v.u32())),
        "The maximum number of open connections from one IP address. 0 blocks every address without an override.",
    )
    .on_any_node()
    .cluster_wide(),
    key(
        "max.connections.per.ip.overrides",
        ConfigType::String,
        "",
        Effect::Parse(|c, _| quota::apply_connection_limits(c)),
        "The limits of single addresses, such as `10.0.0.1:200,10.0.0.2:0`. Host names are not resolved.",
    )
    .on_any_node()
    .cluster_wide(),
    key(
        "max.connection.creation.rate",
        int(0, I32),
        "2147483647",
        Effect::Set(|c, v| Arc::make_mut(&mut c.connection_quotas).max_creation_rate = quota::limit(v.u32())),
        "The maximum number of new connections per second. Further connections wait. As with `max.connections`, each \
         listener can have its own limit, and the inter-broker listener is subject only to that.",
    )
    .per_listener()
    .on_any_node()
    .cluster_wide(),
    key(
        "quota.window.num",
        int(1, I32),
        "11",
        Effect::Set(|c, v| c.quota_window.count = v.u32()),
        "The number of windows over which connection rates are averaged, and after which excess request time is \
         forgotten. It does not affect byte rates.",
    )
    .on_any_node(),
    key(
        "quota.window.size.seconds",
        int(1, I32),
        "1",
        Effect::Set(|c, v| c.quota_window.size = Duration::from_secs(v.u64())),
        "The length of each quota window. A client that was idle may use half a window of its byte rate and request \
         time quotas at once.",
    )
    .on_any_node(),
    key(
        "controller.quota.window.num",
        int(1, I32),
        "11",
        Effect::Set(|c, v| c.controller_quota_window.count = v.u32()),
        "The number of windows of its `controller_mutation_rate` that a client may use at once (KIP-599).",
    )
    .on_controllers(),
    key(
        "controller.quota.window.size.seconds",
        int(1, I32),
        "1",
        Effect::Set(|c, v| c.controller_quota_window.size = Duration::from_secs(v.u64())),
        "The length of each window of the controller mutation quota.",
    )
    .on_controllers(),
    key(
        "fetch.max.bytes",
        bytes(1024, I32),
        "57671680",
        Effect::Set(|c, v| c.max_fetch_bytes = v.usize()),
        "The maximum size of the records in a response to a consumer, whatever the consumer requests. The first batch \
         is returned even if it is larger.",
    ),
    key(
        "max.request.partition.size.limit",
        int(1, I32),
        "2000",
        Effect::Set(|c, v| c.max_partitions_per_page = v.usize()),
        "The maximum number of partitions in a DescribeTopicPartitions response. Clients request the rest with the \
         returned cursor.",
    ),
    key(
        "max.incremental.fetch.session.cache.slots",
        int(0, I32),
        "1000",
        Effect::Set(|c, v| c.fetch_session_cache_slots = v.usize()),
        "The maximum number of consumer fetch sessions, divided evenly among the shards. Followers need no slot.",
    ),
    // Remote WAL (KIP-1176)
    key(
        "remote.log.wal.storage.system.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.wal.enabled = v.is_true()),
        "Whether this broker uses the remote WAL (KIP-1176), which replicates records through an object store. \
         Setting `remote.wal.storage.url` enables it. If `false`, all topics use direct replication, regardless of \
         their own configuration.",
    )
    .if_set("remote.wal.storage.url", "true"),
    // This default does not depend on the URL, so that controllers, which have none, agree with the brokers.
    key(
        "log.remote.wal.storage.enable",
        ConfigType::Boolean,
        "true",
        Effect::TopicDefault,
        "Whether topics use the remote WAL by default, on brokers that have one.",
    ),
    key(
        "remote.wal.adaptive.enable",
        ConfigType::Boolean,
        "true",
        Effect::TopicDefault,
        "Whether topics by default use the remote WAL only while that is cheaper than direct replication. If \
         `false`, every record passes through the bucket, as in KIP-1176.",
    ),
    key(
        "remote.wal.adaptive.priority",
        WAL_PRIORITIES,
        "throughput",
        Effect::TopicDefault,
        "Whether topics by default leave the remote WAL for producers that it would throttle (`throughput`), or only \
         if it is not cheaper (`cost`).",
    ),
    key(
        "remote.wal.relay.enable",
        ConfigType::Boolean,
        "false",
        Effect::TopicDefault,
        "Whether producers by default write to a follower in their own zone, which passes their records to the leader \
         through the remote WAL.",
    ),
    key(
        "remote.wal.storage.url",
        ConfigType::Url,
        "",
        Effect::Parse(wal::parse_url),
        "The location of the remote WAL: `s3://bucket/prefix?endpoint=…&region=…&path-style=true`, \
         `gs://bucket/prefix`, `az://account/container/prefix`, or `file:///dir` for an existing directory on a \
         volume that all brokers mount at that path. For one bucket per zone, use \
         `az1=s3://bucket1/prefix,az2=s3://bucket2/prefix`, in the same order on all brokers and with new buckets \
         added last. A broker reads from all of them. It writes to the bucket of its `broker.rack`, and for \
         `remote.wal.ack=object` to that of the next zone. If the store requires it, add `&checksum=crc32c` to have \
         each upload verified (0.1 ms of CPU time per MiB) or \
         `&sign-payload=true` to sign request bodies (12 ms per MiB on CPUs without SHA instructions). `&sse=AES256` \
         or `&sse=aws:kms` requests [server-side encryption](security/encryption-at-rest.md).",
    ),
    key(
        "remote.wal.store.threads",
        int(1, STORE_THREADS_MAX as i64),
        "",
        Effect::Set(|c, v| c.wal.store_threads = v.optional_usize().unwrap_or(host::default_store_threads(c.host))),
        "The number of threads in the client of each object store. The default is a quarter of the CPUs that the \
         process may use. Change it if `sakia bench sweep` recommends another number.",
    ),
    key(
        "remote.wal.log.manager.combiner.task.interval.ms",
        ms(1, 1000),
        "10",
        Effect::Set(|c, v| c.wal.upload_interval = v.millis()),
        "The interval between WAL object uploads under continuous load. An object is uploaded earlier when producers \
         pause, as long as the average interval is not shorter. It must be at most a quarter of \
         `remote.wal.fallback.after.ms`.",
    )
    .cluster_wide(),
    key(
        "remote.wal.log.manager.combiner.queue.size",
        bytes(1 << 20, 1 << 40),
        "",
        Effect::Set(|c, v| c.wal.queue_bytes = v.optional_usize().unwrap_or(c.memory.default_upload_queue_bytes())),
        "The maximum number of bytes that wait to be uploaded. At the limit, followers fall back to direct \
         replication. Raise it if that happens during short bursts. These bytes count towards the tails of the logs. The \
         default is 10% of `memory.budget.bytes`.",
    ),
    key(
        "remote.wal.log.manager.combiner.task.upload.bytes",
        bytes(4096, 8 << 20),
        "",
        Effect::Set(|c, v| c.wal.upload_bytes = v.optional_usize().unwrap_or(c.wal.default_upload_bytes())),
        "The largest size at which a WAL object is uploaded without waiting for the end of the interval. Below it, \
         the broker chooses the size that its bucket takes in about one interval, and at least 1 MiB. A smaller size \
         costs more requests at high throughput, but each takes less time. The default is 8 MiB, or a quarter of \
         `remote.wal.log.manager.combiner.queue.size` if that is less.",
    )
    .cluster_wide(),
    key(
        "remote.wal.log.manager.combiner.thread.pool.size",
        int(1, PUTS_IN_FLIGHT_MAX),
        "",
        Effect::Parse(wal::parse_puts_in_flight),
        "A fixed limit on concurrent WAL object uploads, across all topics. By default, the limit is 4 and rises \
         with the load, up to one upload per 8 MiB of `remote.wal.log.manager.combiner.queue.size` and at most 64.",
    ),
    key(
        "remote.wal.storage.request.timeout.ms",
        ms(1000, 600_000),
        "4000",
        Effect::Set(|c, v| c.wal.request_timeout = v.millis()),
        "How long a request to a WAL bucket may take before it is retried. A WAL object has up to 8 MiB, so increase \
         this value if one connection cannot transfer that much within the timeout.",
    ),
    key(
        "remote.wal.fallback.after.ms",
        ms(40, 600_000),
        "1000",
        Effect::Set(|c, v| c.wal.fallback_after = v.millis()),
        "How long records may wait for their upload before followers fall back to direct replication. Lower it to \
         shorten the stall when a bucket fails, and raise it if a slow bucket causes fallbacks.",
    ),
    key(
        "remote.wal.object.move.after.ms",
        ms(-1, I64),
        "300000",
        Effect::Set(|c, v| c.wal.move_after = v.optional_millis()),
        "When a partition with `remote.wal.ack=object` loses its last live replica, another broker stands in at once. \
         It keeps the partition if no replica has returned after this time. Raise it if brokers take longer to \
         restart. With -1, no broker stands in.",
    )
    .on_both(),
    key(
        "remote.wal.object.allow.zonal",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.wal.allow_zonal = v.is_true()),
        "Whether topics with one replica may use `remote.wal.ack=object` on a single-zone store, such as S3 Express \
         One Zone or a volume. Their records are lost if that zone is lost.",
    ),
    key(
        "remote.wal.object.allow.untiered",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| c.wal.allow_untiered = v.is_true()),
        "Whether topics may use `remote.wal.ack=object` without `remote.storage.enable`. The remote WAL then stores \
         their records for the entire retention period.",
    )
    .on_controllers(),
    key(
        "remote.wal.retention.ms",
        ms(1000, I64),
        "3600000",
        Effect::Set(|c, v| c.wal.retention = v.millis()),
        "How long WAL objects and their records in `__remote_wal_log_metadata` are retained. Raise it if followers \
         should catch up from the bucket after longer outages, and lower it to pay for less storage. Segments of \
         tiered topics with `remote.wal.ack=object` are rolled after being open for this long, so that they can be \
         tiered and their WAL objects deleted.",
    ),
    key(
        "remote.wal.read.replica.enable",
        ConfigType::Boolean,
        "false",
        Effect::Parse(wal::parse_read_replica),
        "Whether this broker is a read replica. A read replica is not assigned any partitions. It copies records \
         from the remote WAL and serves consumers in its zone, which leaders direct to it based on \
         `RackAwareReplicaSelector` and `client.rack`.",
    ),
    key(
        "remote.wal.read.replica.retention.ms",
        ms(1000, I64),
        "3600000",
        Effect::ParsedWith("remote.wal.read.replica.enable"),
        "How long a read replica retains records, unless the topic's retention is shorter. Consumers of older records \
         are directed to the leader. Raise it if consumers lag further behind, and lower it to save disk space.",
    ),
    key(
        "remote.wal.compression.type",
        WAL_CODECS,
        "none",
        Effect::TopicDefault,
        "The default compression codec for records in WAL objects. Batches that the producer compressed are not \
         compressed again, and logs always store batches as they were produced.",
    ),
    key(
        "remote.wal.put.rate.max",
        int(0, 100_000),
        "0",
        Effect::Set(|c, v| c.wal.put_limit.puts_second_max = Some(v.u32()).filter(|rate| *rate > 0)),
        "The maximum number of WAL PUT requests per second from this broker. To stay within it, uploads are delayed \
         and combined into larger objects, for at most a quarter of `remote.wal.fallback.after.ms`. If that is not \
         enough, the broker exceeds the limit and reports it. 0 means unlimited.",
    )
    .cluster_wide(),
    key(
        "remote.wal.monthly.budget.usd",
        ConfigType::Dollars,
        "0",
        Effect::Set(|c, v| c.wal.put_limit.dollars_month_max = Some(v.f64()).filter(|budget| *budget > 0.0)),
        "This broker's budget for a month of 720 hours, as calculated by `sakia cost explain` but excluding tiered \
         storage and the traffic of clients. The budget is spread evenly over time and enforced in the same way as \
         `remote.wal.put.rate.max`. 0 means unlimited.",
    )
    .cluster_wide(),
    key(
        "remote.wal.price.list",
        ConfigType::OneOf(PRICE_LISTS),
        "auto",
        UPDATE_PRICES,
        "The list prices of the remote WAL and of the traffic across zones. `auto` selects them by the type of \
         store in `remote.wal.storage.url`, and assumes `s3` for an unknown S3-compatible endpoint. See \
         [prices](COST.md#set-the-prices).",
    )
    .cluster_wide(),
    key(
        "remote.wal.price.overrides",
        ConfigType::Prices(PricedStore::Wal),
        "",
        UPDATE_PRICES,
        "The prices that differ from those of `remote.wal.price.list`, for example `cross.zone.gib:0.012`. The price \
         across zones includes the charges for both sender and receiver.",
    )
    .cluster_wide(),
    // Tiered storage (KIP-405)
    key(
        "remote.log.storage.system.enable",
        ConfigType::Boolean,
        "false",
        Effect::Set(|c, v| {
            c.tiered_storage.enabled = v.is_true();
            c.topic_defaults.tiered_storage_available = v.is_true();
        }),
        "Whether tiered storage (KIP-405) is available to topics with `remote.storage.enable`.",
    )
    .on_both(),
    key(
        "remote.log.storage.url",
        ConfigType::Url,
        "",
        Effect::Set(|c, v| c.tiered_storage.url = v.text().to_owned()),
        "The location of tiered storage, in the format of `remote.wal.storage.url` but without per-zone buckets. It \
         must be the same on all brokers and must not be under a prefix of the remote WAL.",
    ),
    key(
        "remote.log.storage.request.timeout.ms",
        ms(1000, 600_000),
        "20000",
        Effect::Set(|c, v| c.tiered_storage.request_timeout = v.millis()),
        "How long a request to tiered storage may take before it is retried. Many parts of 4 MiB can be in flight at \
         once, so increase this value if they time out on a slow network. A lost request delays everything that \
         depends on it for this long, including a new leader.",
    ),
    key(
        "backup.interval.ms",
        ms(0, 86_400_000),
        "30000",
        Effect::Set(|c, v| c.backup_interval = Some(v.millis()).filter(|interval| !interval.is_zero())),
        "How often the cluster metadata, the committed offsets and compacted topics are backed up while they keep \
         changing. A change waits for this interval, or for about a second if there were no others recently. A shard \
         backs up at most 32 compacted partitions per interval. Backups go to the WAL buckets or to tiered storage, \
         and `sakia cluster restore` needs them. 0 disables backups.",
    ),
    key(
        "remote.log.manager.task.interval.ms",
        ms(1, I64),
        "30000",
        Effect::Set(|c, v| c.tiered_storage.task_interval = v.millis()),
        "How often leaders check for closed segments to copy to tiered storage and for expired remote segments to \
         delete.",
    ),
    key(
        "remote.log.manager.copier.thread.pool.size",
        int(1, tiered::CONCURRENT_COPIES_MAX as i64),
        "10",
        Effect::Set(|c, v| c.tiered_storage.max_concurrent_copies = v.usize()),
        "The maximum number of segments that a broker copies concurrently. It is divided evenly among the shards \
         and rounded up. Each copy uses up to 4 MiB of memory.",
    )
    .cluster_wide(),
    key(
        "remote.log.manager.copy.max.bytes.per.second",
        bytes(1, I64),
        "9223372036854775807",
        Effect::Set(|c, v| c.tiered_storage.copy_quota.bytes_per_second = v.u64()),
        "The maximum rate at which a broker copies segments to tiered storage (KIP-956).",
    )
    .cluster_wide(),
    key(
        "remote.log.manager.copy.quota.window.num",
        int(1, I32),
        "11",
        Effect::Parse(tiered::parse_copy_quota_window),
        "The number of windows over which the copy rate is averaged.",
    ),
    key(
        "remote.log.manager.copy.quota.window.size.seconds",
        int(1, I32),
        "1",
        Effect::ParsedWith("remote.log.manager.copy.quota.window.num"),
        "The length of each copy quota window.",
    ),
    key(
        "remote.log.manager.fetch.max.bytes.per.second",
        bytes(1, I64),
        "9223372036854775807",
        Effect::Set(|c, v| c.tiered_storage.fetch_quota.bytes_per_second = v.u64()),
        "The maximum rate at which a broker reads from tiered storage for its clients (KIP-956). While the quota is \
         exceeded, fetch responses contain only records from local storage.",
    )
    .cluster_wide(),
    key(
        "remote.log.manager.fetch.quota.window.num",
        int(1, I32),
        "11",
        Effect::Parse(tiered::parse_fetch_quota_window),
        "The number of windows over which the fetch rate is averaged.",
    ),
    key(
        "remote.log.manager.fetch.quota.window.size.seconds",
        int(1, I32),
        "1",
        Effect::ParsedWith("remote.log.manager.fetch.quota.window.num"),
        "The length of each fetch quota window.",
    ),
    key(
        "remote.fetch.max.wait.ms",
        ms(1, 600_000),
        "500",
        Effect::Set(|c, v| c.tiered_storage.max_fetch_wait = v.millis()),
        "The maximum time that a fetch request waits for records from tiered storage, regardless of the client's \
         own maximum wait. Records that arrive later are cached for the next request.",
    )
    .cluster_wide(),
    key(
        "remote.list.offsets.request.timeout.ms",
        ms(1, I64),
        "30000",
        Effect::Set(|c, v| c.tiered_storage.list_offsets_timeout = v.millis()),
        "The timeout for looking up an offset by timestamp in tiered storage.",
    )
    .cluster_wide(),
    key(
        "remote.log.index.file.cache.total.size.bytes",
        bytes(1, I64),
        "1073741824",
        Effect::Set(|c, v| c.tiered_storage.index_cache_bytes = v.u64()),
        "The disk space for caching the indexes of remote segments in `remote-log-index-cache` in the log \
         directory. The cache survives restarts. At the limit, the least recently used indexes are evicted.",
    )
    .cluster_wide(),
    key(
        "remote.log.metadata.topic.num.partitions",
        int(1, 10_000),
        "50",
        Effect::Set(|c, v| c.tiered_storage.metadata_partitions = v.usize()),
        "The number of partitions of `__remote_log_metadata`. The `remote.log.metadata.topic.*` keys apply only \
         when the topic is created. As in Kafka, they may have the prefix `rlmm.config.`.",
    ),
    key(
        "remote.log.metadata.topic.replication.factor",
        int(1, I16),
        "3",
        Effect::Set(|c, v| c.tiered_storage.metadata_replicas = v.usize()),
        "The replication factor of `__remote_log_metadata`. With fewer brokers, the topic is not created and \
         nothing is tiered. Tiering pauses while fewer than two replicas are in sync. With `1`, the WAL objects of \
         `remote.wal.ack=object` topics are kept until retention deletes their records.",
    ),
    key(
        "remote.log.metadata.topic.retention.ms",
        ms(-1, I64),
        "-1",
        Effect::Set(|c, v| c.tiered_storage.metadata_retention = v.optional_millis()),
        "How long events in `__remote_log_metadata` are retained. -1 disables the time limit. A remote segment \
         cannot be found once its events are deleted, so this must exceed the `retention.ms` of every tiered topic.",
    ),
    key(
        "remote.log.metrics.cost.attribution.enabled",
        ConfigType::Boolean,
        "false",
        Effect::Parse(tiered::parse_cost_attribution),
        "Whether reads from tiered storage and their cost are tracked by client ID and topic (KIP-1267).",
    ),
    key(
        "remote.log.metrics.client.id.enabled",
        ConfigType::Boolean,
        "false",
        Effect::ParsedWith("remote.log.metrics.cost.attribution.enabled"),
        "The name that Apache Kafka plans to use for `remote.log.metrics.cost.attribution.enabled`. Either key \
         enables cost attribution.",
    ),
    key(
        "remote.log.metrics.max.client.sensors",
        int(1, 1_000_000),
        "1000",
        Effect::Set(|c, v| c.tiered_storage.max_client_sensors = v.usize()),
        "The maximum number of combinations of principal, client ID and topic that are tracked separately, for each of \
         writes, cross-zone traffic and reads from tiered storage. At the limit, the least recently active ones are \
         merged into `__other__`. Traffic of a new one is counted there until another has become idle, unless another \
         principal has more than its share.",
    ),
    key(
        "remote.log.price.list",
        ConfigType::OneOf(PRICE_LISTS),
        "auto",
        UPDATE_PRICES,
        "The list prices of the requests, traffic and space of tiered storage. `auto` selects them by the type of \
         store in `remote.log.storage.url`, and assumes `s3` for an unknown S3-compatible endpoint. See \
         [prices](COST.md#set-the-prices).",
    )
    .cluster_wide(),
    key(
        "remote.log.price.overrides",
        ConfigType::Prices(PricedStore::Tiered),
        "",
        UPDATE_PRICES,
        "The prices that differ from those of `remote.log.price.list`, for example `storage.gib.month:0.021`.",
    )
    .cluster_wide(),
    key(
        "log.remote.copy.lag.ms",
        ms(-1, I64),
        "0",
        Effect::TopicDefault,
        "How long after its latest record a closed segment is copied to tiered storage, unless \
         `log.remote.copy.lag.bytes` is reached first. 0 copies at once, and -1 uses `log.local.retention.ms`. It has \
         no effect with `remote.wal.ack=object`.",
    ),
    key(
        "log.remote.copy.lag.bytes",
        bytes(-1, I64),
        "-1",
        Effect::TopicDefault,
        "The size of the later segments at which a closed segment is copied to tiered storage, unless \
         `log.remote.copy.lag.ms` is reached first. 0 copies at once, and -1 uses `log.local.retention.bytes`.",
    ),
    key(
        "log.local.retention.ms",
        ms(-2, I64),
        "-2",
        Effect::TopicDefault,
        "How long records that have been copied to tiered storage are retained on local disk. -2 uses \
         `log.retention.ms`.",
    ),
    key(
        "log.local.retention.bytes",
        bytes(-2, I64),
        "-2",
        Effect::TopicDefault,
        "The local size of a partition above which segments that have been copied to tiered storage are deleted \
         from local disk. -2 uses `log.retention.bytes`.",
    ),
];
