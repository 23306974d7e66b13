//! A shard's part in eviction, which frees a filling log directory by deleting local copies of tiered segments.
//!
//! The control thread collects the evictable segments of all shards, selects the oldest, and has each shard evict its
//! share. See docs/design/deletion.md.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;

use sakia_io::{TaskPriority, maybe_yield, try_join_bounded};
use sakia_log::EvictableSegment;
use sakia_protocol::ids::{Offset, TopicIdPartition};

use super::messages::ShardSpace;
use super::registry::PartitionRegistry;
use crate::partition::Partition;

/// The number of partitions whose segments a shard deletes or rolls at once. Freeing a large file can take seconds.
const CONCURRENT_EVICTIONS: usize = 8;

/// The share of the space for tiered partitions that their active segments may take. A follower cannot evict the
/// segment that overlaps its leader's active one either, so it needs twice as much.
const ACTIVE_SEGMENTS_PERCENT: u64 = 25;

/// The share of the file system that active segments may always take, so that a filling disk does not make them tiny.
const ACTIVE_SEGMENTS_PERCENT_MIN: u64 = 5;

/// Returns the evictable segments in the directory at position `log_dir` of `log.dirs`. Those of a partition are in
/// offset order.
pub(super) async fn find_evictable(
    partitions: Rc<PartitionRegistry>,
    log_dir: usize,
) -> Vec<(TopicIdPartition, EvictableSegment)> {
    let mut evictable = Vec::new();
    for partition in partitions.keys().iter().filter_map(|key| partitions.get(key)) {
        if partition.log_dir().index == log_dir {
            let segments = partition.log().evictable_segments(partition.remote_log().eviction_limit());
            evictable.extend(segments.into_iter().map(|segment| (partition.key(), segment)));
        }
        maybe_yield().await;
    }
    evictable
}

/// Evicts the segments of each partition that end at or below its offset, and waits until their space is free.
pub(super) async fn evict(partitions: Rc<PartitionRegistry>, ends: BTreeMap<TopicIdPartition, Offset>) {
    let evictions = ends.into_iter().filter_map(|(key, end)| Some(evict_partition(partitions.get(&key)?, end)));
    let Ok(()) = try_join_bounded(TaskPriority::Background, CONCURRENT_EVICTIONS, evictions).await;
}

async fn evict_partition(partition: Rc<Partition>, end: Offset) -> Result<(), Infallible> {
    let log = partition.log();
    // The topic's config or the log may have changed since the segments were selected.
    let end = end.min(partition.remote_log().eviction_limit());
    let selected = log.evictable_segments(end);
    if let Err(error) = log.evict_segments(end).await {
        partition.log_dir().report_error(partition.key(), &error);
    }
    let evicted = selected.iter().filter(|segment| segment.next <= log.first_segment_base_offset());
    partition.replica().on_evicted(evicted.map(|segment| segment.bytes).sum());
    Ok(())
}

/// Rolls the largest active segments of tiered partitions in a directory, until the others are within their share of
/// `space`. Returns whether there were any to roll.
pub(super) async fn roll_large_segments(partitions: Rc<PartitionRegistry>, log_dir: usize, space: ShardSpace) -> bool {
    let mut active = Vec::new();
    let mut tiered_bytes = 0;
    for partition in partitions.keys().iter().filter_map(|key| partitions.get(key)) {
        if partition.log_dir().index == log_dir && partition.config().is_remote_copy_enabled() {
            active.push((partition.log().active_segment_bytes(), partition.key()));
            tiered_bytes += partition.log().bytes();
            if space.is_exhausted {
                partition.replica().request_copy();
            }
        }
        maybe_yield().await;
    }
    let bytes_max = active_bytes_max(space, tiered_bytes);
    let mut total: u64 = active.iter().map(|(bytes, _)| bytes).sum();
    if total <= bytes_max {
        return false;
    }
    active.sort_unstable();
    let mut largest = Vec::new();
    while total > bytes_max
        && let Some((bytes, key)) = active.pop()
    {
        total -= bytes;
        largest.push(key);
    }
    let rolls = largest.iter().filter_map(|key| Some(roll_partition(partitions.get(key)?)));
    let Ok(()) = try_join_bounded(TaskPriority::Background, CONCURRENT_EVICTIONS, rolls).await;
    true
}

/// Returns how large the active segments may be in total, if their logs have `tiered_bytes` on the disk.
fn active_bytes_max(space: ShardSpace, tiered_bytes: u64) -> u64 {
    let bytes_min = space.total_bytes / 100 * ACTIVE_SEGMENTS_PERCENT_MIN;
    let available_bytes = if space.is_exhausted { 0 } else { tiered_bytes + space.free_bytes };
    bytes_min.max(available_bytes / 100 * ACTIVE_SEGMENTS_PERCENT)
}

async fn roll_partition(partition: Rc<Partition>) -> Result<(), Infallible> {
    if let Err(error) = partition.log().roll_for_eviction().await {
        partition.log_dir().report_error(partition.key(), &error);
    }
    partition.replica().maintenance.mark_changed();
    partition.replica().request_copy();
    Ok(())
}
