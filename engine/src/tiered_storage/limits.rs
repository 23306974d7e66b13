//! Bounds of tiered storage, each with its reason and what happens at it.

use std::time::Duration;

use sakia_remote::limits::TIER_PART_BYTES;

/// Bytes of parts and contents that a broker keeps for readers, all shards together. At it: what was not read for longest goes, and a
/// reader that needs more waits until something may.
pub const TIER_CACHE_BYTES: usize = 256 << 20;

/// The same for one shard, at least.
pub const TIER_CACHE_BYTES_PER_SHARD_MIN: usize = 64 << 20;

/// Parts that are read ahead of a reader that goes on from part to part. Four of them hide the round trips of a slow store.
pub const TIER_PARTS_AHEAD: usize = 4;

/// Segments of one partition that are remembered. At it: nothing more of the partition is copied, and that is said.
pub const TIER_SEGMENTS_MAX: usize = 1 << 20;

/// Record bytes that one fetch of the metadata topic gives, for each of its partitions.
pub const TIER_METADATA_BYTES: i32 = 1 << 20;

/// Longest wait of such a fetch: how long a partition that is new here waits until its segments are read.
pub const TIER_METADATA_WAIT: Duration = Duration::from_millis(500);

/// How long an event is told to the metadata topic, and then waited for. After it whoever tells it tries again later.
pub const TIER_TELL_LIMIT: Duration = Duration::from_secs(30);

/// How long a copy that another leader began is left alone: it may still be under way, and its end is told.
pub const TIER_UNFINISHED_KEPT: Duration = Duration::from_mins(1);

/// How often a leader looks for objects of its partition that belong to no segment, and one broker for topics that are gone; the first time
/// soon after it begins. Each listing is billed.
pub const TIER_SWEEP_EVERY: Duration = Duration::from_hours(24);

/// Searches of the slow store by time that one shard runs at once; further ones wait.
pub const TIER_SEARCHES_MAX: usize = 4;

/// How long a part that was read ahead, or for somebody who waits, stays for whoever asked for it, whatever others need; and how long
/// one keeps its place in line without being asked for again.
pub const TIER_UNREAD_KEPT: Duration = Duration::from_secs(10);

/// Pieces of one shard that wait in line for room or quota. At it: whoever needs a further one asks again when his
/// fetch is over.
pub const TIER_STALLED_MAX: usize = 1024;

/// How long a part of which somebody has got the beginning stays for his next fetch. Longer would hold up those who read here and there.
pub const TIER_BEGUN_KEPT: Duration = Duration::from_secs(2);

/// How long one request to the slow store is tried; longer, where a few attempts take more than that.
pub const TIER_PATIENCE: Duration = Duration::from_secs(30);

const _: () = assert!(TIER_CACHE_BYTES_PER_SHARD_MIN >= 4 * (TIER_PARTS_AHEAD + 1) * TIER_PART_BYTES / 2);
