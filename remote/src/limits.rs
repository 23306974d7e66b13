//! Size, count and time limits, each with the behaviour when it is reached.

use std::time::Duration;

/// The default upper bound on the size of a full object (`…combiner.task.upload.bytes`), which does not wait for its
/// window. Below it, the size depends on the speed of the bucket (see `wal::pack::pacing`).
pub const UPLOAD_BYTES: usize = OBJECT_BYTES_MAX;

/// The size of the objects of a busy broker, for estimates and tests that have no load to go by.
pub const TYPICAL_OBJECT_BYTES: usize = 512 * 1024;

/// The maximum record bytes that an object accumulates while no PUT slot is free. Further ranges go into the next
/// object.
pub const OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// With `n` uploads in flight, another one needs a backlog of `n` times this size, or a full object.
pub const BACKLOG_BYTES_PER_UPLOAD: usize = 128 << 10;

/// The maximum number of parallel GETs for the slices of one object. A larger object has longer ranges.
pub const RANGES_PER_OBJECT_MAX: usize = 8;

/// The minimum length of a slice to compress. Shorter slices save too little to justify the CPU time.
pub const COMPRESSED_BYTES_MIN: usize = 1024;

/// The default limit on bytes queued in the packer (`…combiner.queue.size`). When the queue is full, a range is
/// rejected and the partition's followers fall back to direct replication. Produce requests are not affected.
pub const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The maximum number of slices in an object, which keeps the manifest below 1.4 MB (81 bytes per slice). Further
/// ranges go into the next object.
pub const OBJECT_SLICES_MAX: usize = 16_384;

/// The maximum length of an object, chosen to fit the `u32` lengths in a reference. Encoding a longer object panics,
/// and decoding one fails.
pub const OBJECT_LENGTH_MAX: u64 = 1024 * 1024 * 1024;

/// The maximum number of object references in one fetch response. The rest are sent in the next response.
pub const RESPONSE_OBJECTS_MAX: usize = 1024;

/// The maximum number of partitions in a replica fetch session, which equals the limit for one request. A higher
/// partition index is rejected as malformed. A session has only the partitions that one shard follows from one leader.
pub const SESSION_PARTITIONS_MAX: u32 = 1 << 18;

/// The maximum number of buckets per cluster, allowing one per zone plus retired ones. A longer list is rejected at
/// startup, and a reference with a higher index is malformed.
pub const BUCKETS_MAX: usize = 16;

/// The maximum number of keys in one delete request, as imposed by S3.
pub const DELETE_KEYS_MAX: usize = 1000;

/// The number of concurrent delete requests per call, for stores that delete only one key per request. A broker can
/// have as many uploads in flight, and its deletions must keep up with them.
pub const CONCURRENT_DELETES_MAX: usize = 64;

/// The maximum number of keys in one page of a listing, as imposed by S3.
pub const LIST_KEYS_MAX: usize = 1000;

/// The number of continuation tokens cached for stores that cannot list from a key (Azure). The oldest token is evicted
/// first, and a listing that needed it resumes from an earlier one.
pub const PAGE_TOKENS_MAX: usize = 256;

/// The maximum number of age marks per stream. At the limit, new objects are added to the newest mark, which can delay
/// deletion but never advances it.
pub const AGE_MARKS_MAX: usize = 65_536;

/// The minimum age at which the seals of an otherwise empty stream are deleted. A writer publishes nothing after half
/// of this time without contact with the controller, because it could find a sealed position free.
pub const SEAL_RETENTION: Duration = Duration::from_hours(24);

/// The capacity of the request queue of each store thread. Callers wait when it is full.
pub const STORE_QUEUE_MAX: usize = 256;

/// The maximum number of in-flight requests per store thread. Further requests stay in the queue. It allows for
/// 1,000 requests per second that take half a second each. The callers bound the memory of their requests.
pub const STORE_IN_FLIGHT_MAX: usize = 512;

/// The default timeout of one request, including its body. After a timeout, the outcome of the request is unknown.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// The longest that a request waits for the TCP and TLS handshakes with a store, and how long they then continue
/// without it. It does not include the DNS lookup. A retry gets the connection if they complete.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an idle connection is kept open. Stores close idle connections after 5 to 20 s. The client notices that,
/// and only a request that races with the close fails and is retried.
pub const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(15);

/// The maximum number of concurrent blocking file system calls per store thread. A further call waits for up to the
/// attempt timeout and then fails without having started.
pub const CONCURRENT_FILE_CALLS_MAX: usize = 16;

/// The number of directories that the file store remembers as synced. At the limit, the set is cleared and directories
/// are synced again on their next use.
pub const SYNCED_DIRS_MAX: usize = 4096;

/// The number of keys (about 10 MB) that a directory walk buffers for later pages, per volume or per S3 Express
/// directory. Directories are read again to list the keys beyond it.
pub const WALK_KEYS_MAX: usize = 100_000;

const _: () = assert!(OBJECT_BYTES_MAX < QUEUE_BYTES_MAX, "the queue must hold at least one full object");
const _: () = assert!(LIST_KEYS_MAX <= WALK_KEYS_MAX, "one walk must be able to fill a page");
const _: () =
    assert!(CONCURRENT_FILE_CALLS_MAX <= STORE_IN_FLIGHT_MAX, "file calls must wait in their tasks, not in the queue");
const _: () = assert!(OBJECT_LENGTH_MAX <= 0xffff_ffff, "lengths in a reference are u32");

/// The maximum number of slices that one WAL scan keeps. The slices with the highest offsets are dropped and found by
/// the next scan.
pub const SEARCH_SLICES_MAX: usize = 100_000;

/// The size of the first GET when only an object's head is needed. It covers a manifest of 99 slices; a longer manifest
/// needs a second GET.
pub const HEAD_BYTES: u64 = 8192;

/// The target size of one part of a tiered segment, which a part may exceed by one batch. An upload holds one part in
/// memory.
pub const TIER_PART_BYTES: usize = 4 << 20;

/// The size limit of a block of a small segment, unless a single batch is larger. A block is the least that a reader
/// downloads.
pub const TIER_BLOCK_BYTES_MIN: usize = 16 << 10;

/// The blocks of a large segment are this fraction of it, which keeps the manifest at a few hundred kilobytes.
pub const TIER_BLOCKS_PER_SEGMENT: usize = 8192;

/// The maximum number of in-flight GET requests of a direct bucket read.
pub const DIRECT_GETS_MAX: usize = 32;

/// The limit on in-flight bytes of a direct bucket read, and separately on buffered out-of-order bytes. At the first
/// limit, the next GET waits. At the second, the reader skips a gap, which must then be fetched from a broker.
pub const DIRECT_BYTES_MAX: u64 = 64 << 20;

/// The number of attempts to download one object before a direct bucket read fails.
pub const DIRECT_ATTEMPTS_MAX: u32 = 5;
