//! Size limits of a partition log.
//!
//! Each constant documents its rationale and the behaviour at the limit. Relations between them are checked at compile
//! time.

/// The minimum tail chunk size. Every active partition holds a chunk, so 1,000 active partitions use 64 MiB.
pub const TAIL_CHUNK_BYTES_MIN: usize = 64 * 1024;

/// The size up to which tail chunks grow. A larger batch gets a chunk of its own size. A write covers at most one
/// chunk, so larger chunks would only delay the acknowledgement of their first batch.
pub const TAIL_CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// The number of full chunks kept in memory for readers that lag slightly. Beyond it, the oldest fully written chunk is
/// released and its records are read from disk.
pub const RETAINED_TAIL_CHUNKS: usize = 1;

/// The maximum number of unwritten chunks per log. At the limit, appends fail with `AppendError::Busy`, which applies
/// backpressure when the disk is slower than the producers.
pub const TAIL_CHUNKS_UNWRITTEN_MAX: usize = 16;

/// The number of log bytes between sparse index entries (Kafka's `index.interval.bytes`).
pub const INDEX_INTERVAL_BYTES: u32 = 4096;

/// The number of closed segments per log whose file and index stay open. The least recently used is evicted. With two,
/// readers on either side of a segment boundary do not evict each other's segment.
pub const OPEN_FINALIZED_SEGMENTS_MAX: usize = 2;

/// The number of batches retained per producer for duplicate detection. As in Kafka, it equals the largest
/// `max.in.flight.requests.per.connection` of an idempotent producer.
pub const PRODUCER_WINDOW_BATCHES: usize = 5;

/// The maximum number of producer ids per partition. At the limit, the least recently active eighth is evicted. An
/// evicted producer is treated as unknown, so its next batch is accepted with any sequence number.
pub const PRODUCER_IDS_MAX: usize = 65_536;

/// How long the state of an idle producer is retained. This is Kafka's default for `producer.id.expiration.ms` and the
/// only supported value. An expired producer is treated as unknown.
pub const PRODUCER_EXPIRY_MS: i64 = 24 * 3600 * 1000;

/// The number of recent producer snapshots kept in addition to those at segment base offsets. Older snapshots are
/// deleted after a new one is written.
pub const RETAINED_PRODUCER_SNAPSHOTS: usize = 3;

/// The read size for recovery and timestamp searches, and the read-ahead limit for fetches from disk.
pub const SCAN_BYTES: usize = 1024 * 1024;

/// The largest batch size that recovery accepts. A larger length field indicates corruption, because this limit exceeds
/// every allowed `max.message.bytes`.
pub const BATCH_BYTES_MAX: usize = 128 * 1024 * 1024;

const _: () = assert!(TAIL_CHUNK_BYTES_MIN.is_multiple_of(4096) && TAIL_CHUNK_BYTES_MAX.is_multiple_of(4096));
const _: () = assert!(TAIL_CHUNK_BYTES_MIN <= TAIL_CHUNK_BYTES_MAX);
const _: () = assert!(RETAINED_TAIL_CHUNKS < TAIL_CHUNKS_UNWRITTEN_MAX);
