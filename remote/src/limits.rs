//! Every bound of this crate, with its reason and what happens at it. Pure.

use std::time::Duration;

/// An object is due for freezing at this many record bytes (`…combiner.task.upload.bytes`). At it: frozen at the next
/// free PUT slot.
pub const UPLOAD_BYTES: usize = 512 * 1024;

/// Record bytes an object grows to while no PUT slot is free. At it: the next range waits for the next object.
pub const OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Slices below this length are not compressed: they save less than the call costs.
pub const COMPRESSED_BYTES_MIN: usize = 1024;

/// Bytes lent to the packer and not yet frozen (`…combiner.queue.size`). At it: the range is given back, the
/// partition's followers fall back to bytes, produce goes on.
pub const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Slices in one object: 16,384 × 81 bytes keep the manifest below 1.4 MB. At it: the next range waits.
pub const OBJECT_SLICES_MAX: usize = 16_384;

/// Longest whole object that a reference (u32 lengths) may name. At it: refused at encoding, an error at reading.
pub const OBJECT_LENGTH_MAX: u64 = 1024 * 1024 * 1024;

/// Objects in one fetch reply. At it: the rest comes with the next reply.
pub const REPLY_OBJECTS_MAX: usize = 1024;

/// Slices excluded per referenced object. At it: the whole object is left out and its partitions get bytes.
pub const EXCLUDED_SLICES_MAX: usize = 4096;

/// Rows that the fetches of one follower are about: as many partitions as one request may name. A higher number is refused as
/// malformed.
pub const ROWS_MAX: u32 = 1 << 18;

/// Buckets of one cluster: one for each zone, and some that are not written any more. Above it: refused at start; in a reference,
/// malformed.
pub const BUCKETS_MAX: usize = 16;

/// Keys in one delete request (S3's own bound).
pub const DELETE_KEYS_MAX: usize = 1000;

/// Delete requests of one call at once, where a store takes one name with each. At it: the next names wait.
pub const DELETES_AT_ONCE: usize = 16;

/// Names in one page of a listing (S3's own bound). At it: the caller asks for the next page.
pub const LIST_NAMES_MAX: usize = 1000;

/// Places that are remembered of listings which go on at marks alone (Azure). At it: the oldest is forgotten, and a listing that
/// asks for it is read again from an earlier one.
pub const LIST_MARKS_MAX: usize = 256;

/// Age marks a stream keeps for deletion. At it: new objects join the newest mark, so they are deleted later, never
/// earlier.
pub const AGE_MARKS_MAX: usize = 65_536;

/// Requests waiting for one store thread. At it: the caller waits.
pub const STORE_QUEUE_MAX: usize = 256;

/// Requests of one store thread in flight. At it: the next waits in the thread's queue.
pub const STORE_IN_FLIGHT_MAX: usize = 64;

/// How long one request for combined objects may take with its whole body. At it: its outcome is unknown.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a client keeps a connection that nobody uses. At it: closed, since stores close theirs after some 20 s, and a request that
/// meets this fails.
pub const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(15);

/// Blocking calls of one store thread on a file system at once. At it: the next waits for as long as an attempt may take, then it
/// is refused without having been begun.
pub const FILE_CALLS_MAX: usize = 16;

/// Folders of a volume that are known to outlive a power loss. At it: all are forgotten and synced once more.
pub const FILE_FOLDERS_MAX: usize = 4096;

/// Names that a walk through folders keeps for the pages that follow, some 10 MB: of a volume, or of one folder of an S3 Express bucket.
/// At it: for those behind them folders are read again.
pub const WALK_NAMES_MAX: usize = 100_000;

const _: () = assert!(UPLOAD_BYTES <= OBJECT_BYTES_MAX, "an object that is due fits the object");
const _: () = assert!(OBJECT_BYTES_MAX < QUEUE_BYTES_MAX, "the queue holds at least one full object");
const _: () = assert!(LIST_NAMES_MAX <= WALK_NAMES_MAX, "one walk fills a page");
const _: () = assert!(FILE_CALLS_MAX <= STORE_IN_FLIGHT_MAX, "calls wait in their tasks, not in the queue");
const _: () = assert!(OBJECT_LENGTH_MAX <= 0xffff_ffff, "lengths in a reference are u32");

/// Slices that one search for the continuation of a log holds. At the bound those furthest ahead are left out, and found by the
/// next search.
pub const SEARCH_SLICES_MAX: usize = 100_000;

/// Bytes first read of an object of which only the head is wanted: a manifest of 99 slices. A longer one takes a second GET.
pub const HEAD_BYTES: u64 = 8192;

/// Record bytes in one part of a tiered segment, and one batch. At it: the next part begins. A copy holds one in memory, a reader a few.
pub const TIER_PART_BYTES: usize = 4 << 20;

/// GETs that a direct read of logs has under way. At the bound the next object waits.
pub const DIRECT_GETS_MAX: usize = 32;

/// Bytes of these objects, and as many of slices that wait for what stands before them. At the bound the next object waits, and a gap
/// is left to a broker.
pub const DIRECT_BYTES_MAX: u64 = 64 << 20;

/// Attempts to read one object. After the last the read ends with its error.
pub const DIRECT_ATTEMPTS_MAX: u32 = 5;
