//! Size limits of a partition log.
//!
//! Each constant documents its rationale and the behaviour at the limit. Relations between them are checked at compile
//! time.

/// The minimum tail chunk size. Every active partition holds a chunk, so 20,000 slow partitions use 160 MiB.
pub const TAIL_CHUNK_BYTES_MIN: usize = 8 * 1024;

/// The size up to which tail chunks grow. A larger batch gets a chunk of its own size. A segment write covers at most
/// one chunk, and larger writes would be no more efficient.
pub const TAIL_CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// The number of files into which a journal is divided. While all of them are needed, appends bypass the journal.
pub const JOURNAL_FILES_MAX: usize = 16;

/// A journal file with few logs does not end before it has this size. Smaller files would cost more syncs, because a
/// log with `flush.messages` or `flush.ms` may have to sync its segment once per file.
pub const JOURNAL_FILE_BYTES_MIN: usize = 8 * 1024 * 1024;

/// The number of needed journal files beyond which logs write their partly filled chunks to free the oldest file.
pub const JOURNAL_FILES_BEFORE_WRITE_BEHIND: usize = 12;

/// How long a journal keeps the batches that were written to it, apart from the time to write their segments.
pub const JOURNAL_PURGE_INTERVAL: std::time::Duration = std::time::Duration::from_mins(1);

/// The size at which a group commit takes no further logs. Those go into the next one. The group's batches and the
/// state of its logs are then still in the CPU's cache when they are written and when the commit completes.
pub const JOURNAL_GROUP_BYTES: usize = 96 * 1024;

/// The size up to which the batches of a log that needs syncs go into one journal record, and of a write of a replay.
pub const JOURNAL_RECORD_BYTES: usize = 1024 * 1024;

/// The number of uncommitted bytes from which a log bypasses the journal. Copying more would cost more CPU time than a
/// direct write does.
pub const JOURNAL_BYPASS_BYTES: usize = 256 * 1024;

/// The number of closed logs that are remembered per log directory. At the limit, every log writes a fence when it is
/// opened.
pub const JOURNAL_CLOSED_LOGS_MAX: usize = 16_384;

/// The number of logs into which a journal is replayed at once.
pub const JOURNAL_REPLAY_CONCURRENCY: usize = 32;

/// The maximum number of segment writes in flight per shard and log directory. Further logs wait in a queue.
pub const SEGMENT_WRITES_IN_FLIGHT_MAX: usize = 16;

/// The average interval at which the logs of one shard in one log directory write the ends of their rolled segments,
/// unless something needs that earlier. Each such write is followed by the syncs of the segment and its state files,
/// which would saturate the drive when hundreds of logs roll together.
pub const ROLLED_WRITE_INTERVAL: std::time::Duration = std::time::Duration::from_millis(50);

/// The number of logs that may do so at once.
pub const ROLLED_WRITE_BURST: u32 = 4;

/// The maximum number of unwritten chunks per log. At the limit, appends fail with `AppendError::Busy`, which applies
/// backpressure when the disk is slower than the producers.
pub const TAIL_CHUNKS_UNWRITTEN_MAX: usize = 16;

/// The largest number of log bytes between sparse index entries, and the default of `index.interval.bytes`. Disk reads
/// end at index entries, so a sparser index would make them imprecise.
pub const INDEX_INTERVAL_BYTES: u32 = 4096;

/// The largest size of an index, and the default of `segment.index.bytes`. It bounds the memory of an active segment's
/// indexes. At the limit, the segment is rolled.
pub const INDEX_BYTES_MAX: u32 = 10 * 1024 * 1024;

/// The number of closed segments per log whose file and index stay open. The least recently used is evicted, so this
/// many readers in different segments do not make each other reload indexes. A segment that is no longer read is closed
/// earlier.
pub const OPEN_FINALIZED_SEGMENTS_MAX: usize = 8;

/// The number of batches retained per producer for duplicate detection. As in Kafka, it equals the largest
/// `max.in.flight.requests.per.connection` of an idempotent producer.
pub const PRODUCER_WINDOW_BATCHES: usize = 5;

/// The number of producers above which their snapshot is encoded and decoded on the blocking pool. This many take
/// about a millisecond.
pub const PRODUCERS_ON_SHARD_MAX: usize = 4096;

/// The number of producers of one partition at which its leader rejects new ones, however much memory it has. The
/// manifest of a remote segment could not hold the snapshot of many more.
pub const PRODUCERS_PER_LOG_MAX: usize = 8_000_000;

/// The maximum number of open transactions per partition. At the limit, the leader rejects the first batch of another.
/// Each needs a producer of its own with uncommitted records in that partition.
pub const OPEN_TRANSACTIONS_MAX: usize = 32_768;

/// The number of ended transactions that a log tracks until the high watermark passes their markers. At the limit, the
/// newest entry is extended instead, so the last stable offset advances later than it could.
pub const UNREPLICATED_TXNS_MAX: usize = 4096;

/// The number of aborted transactions at which a segment is rolled, which bounds its transaction index to 2 MiB.
pub const SEGMENT_ABORTED_TXNS_MAX: usize = 65_536;

/// The number of recent producer snapshots kept in addition to those at segment base offsets. Older snapshots are
/// deleted after a new one is written.
pub const RETAINED_PRODUCER_SNAPSHOTS: usize = 3;

/// The size up to which scanning an active segment at startup is cheaper than writing its state files at shutdown.
pub const SMALL_SEGMENT_BYTES: u64 = 256 * 1024;

/// The read size for recovery and timestamp searches.
pub const SCAN_BYTES: usize = 1024 * 1024;

/// The bytes that a disk read adds to its size limit: an index interval to reach the first batch, and another to reach
/// the index entry after the last.
pub const INDEX_SEARCH_BYTES: usize = 2 * 4096;

/// The size of the largest disk read for a fetch, unless a single batch is larger. Rounded out to whole blocks, it fits
/// in a buffer of 1 MiB.
pub const EXTENT_BYTES_MAX: usize = 1024 * 1024 - 2 * 4096;

/// The minimum distance that is read ahead of a sequential reader, so that small fetches share one disk read.
pub const READ_AHEAD_BYTES_MIN: usize = 256 * 1024;

/// The maximum distance that is read ahead of a sequential reader.
pub const READ_AHEAD_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The number of sequential readers per log whose positions are remembered. The least recently used is forgotten, and
/// that reader's next read uses the index and has no read-ahead.
pub const CURSORS_MAX: usize = 32;

/// The largest batch size that recovery accepts. A larger length field indicates corruption, because this limit exceeds
/// [`PRODUCED_BATCH_BYTES_MAX`].
pub const BATCH_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The largest batch that a producer may append, regardless of `max.message.bytes`. The batch must fit in a response to
/// a follower, together with the entries of the other partitions. The limit exceeds the default of
/// `socket.request.max.bytes`.
pub const PRODUCED_BATCH_BYTES_MAX: usize = 120 * 1024 * 1024;

const _: () = assert!(TAIL_CHUNK_BYTES_MIN.is_multiple_of(4096) && TAIL_CHUNK_BYTES_MAX.is_multiple_of(4096));
const _: () = assert!(TAIL_CHUNK_BYTES_MIN <= TAIL_CHUNK_BYTES_MAX);
const _: () = assert!(JOURNAL_FILES_BEFORE_WRITE_BEHIND < JOURNAL_FILES_MAX);
