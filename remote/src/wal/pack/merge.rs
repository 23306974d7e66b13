//! Merges adjacent ranges into slices and orders the slices by follower set.
//!
//! The slices of one partition stay in the order in which their ranges were enqueued.

use std::collections::BTreeMap;

use sakia_protocol::batch::{Compression, crc};
use sakia_protocol::ids::TopicIdPartition;
use smallvec::smallvec;
use usize_cast::FromUsize;

use super::{PlannedSlice, ReadyRange};

/// Returns the slices of one object in the order in which they will be written.
pub(super) fn slices(ranges: Vec<ReadyRange>) -> Vec<PlannedSlice> {
    let mut partitions: BTreeMap<TopicIdPartition, Vec<PlannedSlice>> = BTreeMap::new();
    for range in ranges {
        let slices = partitions.entry(range.key).or_default();
        match slices.last_mut() {
            Some(last) if is_adjacent(last, &range) => append(last, range),
            _ => slices.push(slice(range)),
        }
    }
    // All slices of a partition sort by its most recent follower set. Partitions without followers come last.
    // The sort is stable, so partitions with the same followers stay in the order of their keys.
    let mut partitions: Vec<Vec<PlannedSlice>> = partitions.into_values().collect();
    partitions.sort_by_cached_key(|slices| {
        let followers = slices.last().map(|slice| slice.followers.clone()).unwrap_or_default();
        (followers.is_empty(), followers)
    });
    partitions.into_iter().flatten().collect()
}

fn is_adjacent(last: &PlannedSlice, range: &ReadyRange) -> bool {
    last.next == range.base
        && last.leader_epoch == range.leader_epoch
        && last.generation == range.generation
        && last.shard == range.shard
}

fn append(last: &mut PlannedSlice, range: ReadyRange) {
    assert_eq!(last.key, range.key, "a slice belongs to one partition");
    last.crc32c = crc::combine(last.crc32c, range.crc32c, range.bytes.len());
    last.next = range.next;
    last.max_timestamp_ms = last.max_timestamp_ms.max(range.max_timestamp_ms);
    last.log_start = last.log_start.max(range.log_start);
    last.length += u64::from_usize(range.bytes.len());
    last.raw_length = last.length;
    last.configured_codec = range.compression;
    last.followers = range.followers;
    last.cross_zone_followers = range.cross_zone_followers;
    last.parts.push(range.bytes);
}

fn slice(range: ReadyRange) -> PlannedSlice {
    PlannedSlice {
        key: range.key,
        leader_epoch: range.leader_epoch,
        generation: range.generation,
        base: range.base,
        next: range.next,
        max_timestamp_ms: range.max_timestamp_ms,
        crc32c: range.crc32c,
        log_start: range.log_start,
        length: u64::from_usize(range.bytes.len()),
        raw_length: u64::from_usize(range.bytes.len()),
        configured_codec: range.compression,
        codec: Compression::None,
        parts: smallvec![range.bytes],
        followers: range.followers,
        cross_zone_followers: range.cross_zone_followers,
        shard: range.shard,
    }
}
