//! Limits and timeouts of the group coordinator.

use std::time::Duration;

/// The maximum number of protocols per member, which bounds the cost of protocol selection.
///
/// A member with more gets `INCONSISTENT_GROUP_PROTOCOL`. Clients offer one per assignor, and have fewer than five.
pub const PROTOCOLS_MAX: usize = 32;

/// The maximum size of a group ID in bytes, because every offset record repeats it. A longer ID gets
/// `INVALID_GROUP_ID`. Generated IDs have fewer than 300 bytes.
pub const GROUP_ID_BYTES_MAX: usize = 1024;

/// The maximum size of the records of one offset commit. A larger one gets `INVALID_COMMIT_OFFSET_SIZE`, which Kafka
/// returns from 1 MiB by default. The limit is enough for about 70,000 partitions.
pub const COMMIT_BYTES_MAX: usize = 8 << 20;

/// How many entries of an `OffsetFetch` response may repeat a partition of the same group.
///
/// Further repetitions are omitted, because each can turn four bytes of the request into kilobytes. Ordinary clients
/// name each partition once.
pub const REPEATED_PARTITIONS_MAX: usize = 100;

/// The default of `offset.metadata.max.bytes`. Larger metadata gets `OFFSET_METADATA_TOO_LARGE`.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4096;

/// How long a new member may wait for its first generation before its client is assumed to be gone. Kafka has the same
/// value, and a live client joins again.
pub const NEW_MEMBER_JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum number of bytes of a client ID or instance ID that become the prefix of a member ID.
pub const MEMBER_ID_PREFIX_BYTES_MAX: usize = 255;

/// The minimum duration of a join phase that follows one in which no member rejoined.
pub const EMPTY_JOIN_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum size of a member ID, instance ID or assignor name in a consumer group, so that an error message can
/// quote several. A longer one gets `INVALID_REQUEST`. Clients send UUIDs and host names.
pub const CONSUMER_ID_BYTES_MAX: usize = 4096;

/// The maximum size of a member ID in a share group. As in Kafka, it is that of a UUID.
pub const SHARE_MEMBER_ID_BYTES_MAX: usize = 36;

/// The maximum size of the subscription of a consumer group's member, which must fit into one record. That is enough
/// for 16,000 topic names of the maximum length. Kafka's default limit is 1 MiB.
pub const MEMBER_METADATA_BYTES_MAX: usize = 4 << 20;

/// The maximum size of the one record that stores a consumer group after it has become a classic group. A larger group
/// stays a consumer group. Kafka's default limit for that record is 1 MiB.
pub const DOWNGRADE_BYTES_MAX: usize = 8 << 20;

/// How long the timer of a consumer group is postponed while the coordinator's barrier is not committed.
pub const BARRIER_RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// How long the periodic check spares a new offset whose topic is unknown. The shard that accepted the commit may have
/// learned of the topic before the coordinator's shard.
pub const UNKNOWN_TOPIC_GRACE_MS: i64 = 60_000;
