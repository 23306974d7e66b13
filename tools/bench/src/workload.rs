//! The description of a load. Command line options and workload files both resolve to a [`Workload`].
//!
//! Sizes and rates count the bytes of record keys and values before compression, as `kafka-producer-perf-test` does.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use sakia_protocol::batch::Compression;
pub use sakia_protocol::produce_view::Acks;

/// A complete and validated load.
#[derive(Clone, PartialEq, Debug)]
pub struct Workload {
    /// The number of threads that generate load. Each runs its own executor.
    pub threads: usize,
    /// The unmeasured time before the measurement.
    pub warmup: Duration,
    /// The length of the measurement.
    pub duration: Duration,
    /// `client.rack` of all clients. It lets consumers fetch from a replica in their own rack.
    pub client_rack: Option<String>,
    /// Whether consumers check that every acknowledged record arrives exactly once and in order.
    pub verify: bool,
    pub topics: TopicSpec,
    /// `None` if the workload only consumes.
    pub producer: Option<ProducerSpec>,
    /// `None` if the workload only produces.
    pub consumer: Option<ConsumerSpec>,
    /// Records that are written to created topics before the load starts. Existing topics get none.
    pub backlog: Option<Backlog>,
    pub max_bytes: ByteLimit,
}

impl Workload {
    /// Returns a warning if the producers get no acknowledgements.
    pub(crate) fn acks_warning(&self) -> Option<String> {
        const WARNING: &str = "With acks=0, a record counts as produced once it is in the socket's buffer, which can \
                               hide a stalled broker. Only consumers can measure what has arrived.";
        self.producer.as_ref().is_some_and(|producer| producer.acks == Acks::None).then(|| WARNING.to_owned())
    }
}

/// Records for consumers to catch up on.
#[derive(Clone, PartialEq, Debug)]
pub struct Backlog {
    /// The minimum number of bytes.
    pub bytes: u64,
    pub producer: ProducerSpec,
}

/// The number of produced bytes, including the backlog and the warm-up, at which a run ends early.
///
/// Topic retention cannot protect the brokers' disks from a benchmark. Brokers apply it only every five minutes by
/// default, and it would delete records that consumers have yet to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ByteLimit {
    /// A fifth of the free space of the fullest log directory. `sakia dev` stores each record three times on one disk.
    Auto,
    Bytes(u64),
    Unlimited,
}

#[derive(Clone, PartialEq, Debug)]
pub struct TopicSpec {
    /// Existing topics to use. If this is empty, the benchmark creates `count` topics and deletes them afterwards.
    pub names: Vec<String>,
    pub count: usize,
    /// The number of partitions of each created topic.
    pub partitions: u32,
    /// The replication factor of created topics. `None` means the number of brokers, up to three.
    pub replication_factor: Option<u16>,
    /// The configs of created topics.
    pub configs: BTreeMap<String, String>,
}

/// How records are generated and sent.
#[derive(Clone, PartialEq, Debug)]
pub struct ProducerSpec {
    /// The total rate in bytes per second. `None` sends as fast as the cluster accepts.
    pub rate: Option<u64>,
    /// The number of independent producers. Each has one connection to every leader.
    pub connections: usize,
    /// The maximum number of unacknowledged requests per connection.
    pub in_flight: usize,
    /// `batch.size`: the maximum size of a batch before compression, unless a single record is larger.
    pub batch_bytes: usize,
    /// `linger.ms`: how long a batch that is not full waits for more records.
    pub linger: Duration,
    /// The maximum number of batches in one request. `None` means every batch that is ready, up to 1 MiB.
    pub batches_per_request: Option<usize>,
    pub record_size: RecordSize,
    pub keys: KeyDistribution,
    pub payload: Payload,
    pub compression: Compression,
    pub acks: Acks,
    pub idempotence: bool,
    /// `partitioner.rack.aware`: whether records without keys go only to leaders in [`Workload::client_rack`], if their
    /// topic has any there (KIP-1123).
    pub is_rack_aware: bool,
}

/// The distribution of value sizes, in bytes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RecordSize {
    Fixed(usize),
    /// Both bounds are inclusive.
    Uniform {
        min: usize,
        max: usize,
    },
    /// Many small records and a few large ones, at most 16 times the mean.
    Exponential {
        mean: usize,
    },
}

/// The distribution of record keys, which select the partition.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum KeyDistribution {
    /// Records have no key, and batches go to the partitions in turn.
    None,
    Uniform {
        keys: u64,
    },
    /// The key of rank `n` has a frequency proportional to `1 / n^exponent`.
    Zipf {
        keys: u64,
        exponent: f64,
    },
}

/// The content of record values.
#[derive(Clone, PartialEq, Debug)]
pub enum Payload {
    /// Generated bytes, of which compression can remove about this fraction (0 to 1).
    Random { compressibility: f64 },
    /// The lines of a file, one per record. They determine the record size.
    File(PathBuf),
}

/// How records are read.
#[derive(Clone, PartialEq, Debug)]
pub struct ConsumerSpec {
    /// The number of consumers that share the partitions. Each has one connection to every broker that it reads from.
    pub consumers: usize,
    /// The consumer group to join. `None` assigns the partitions without a group.
    pub group: Option<String>,
    /// `Some` makes the group a share group (KIP-932), and says how its members acknowledge their records.
    pub queue: Option<QueueAcks>,
    /// `max.poll.records` of the members of a share group.
    pub poll_records: i32,
    pub start: StartOffset,
    /// Whether the consumers begin to read only when the load is stopped. A verification then checks what the cluster
    /// has kept, instead of what it has delivered at the time.
    pub is_deferred: bool,
    /// `max.partition.fetch.bytes`.
    pub partition_fetch_bytes: usize,
    /// `fetch.max.wait.ms`.
    pub fetch_max_wait: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartOffset {
    /// At the log start offsets. Without a producer, the load ends when the consumers have caught up.
    Earliest,
    /// At the high watermarks when the load starts.
    Latest,
}

/// How the members of a share group acknowledge their records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueAcks {
    /// The next fetch accepts all records of the previous one, as with `share.acknowledgement.mode=implicit`.
    Implicit,
    /// Each record is accepted in a request of its own, as by a worker that calls `commitSync` after every job.
    PerRecord,
}
