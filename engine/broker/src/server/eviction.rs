//! Keeps a log directory from filling up, by deleting the oldest local copies of segments that are in tiered storage.
//!
//! Consumers then read those records from the store, as they do after `local.retention.ms`. No record is lost, and no
//! log start offset changes. See docs/design/deletion.md.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::fs::{self, DiskSpace};
use sakia_io::{LogRateLimiter, Sender, now, oneshot, sleep};
use sakia_log::EvictableSegment;
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_replica::replica_manager::messages::{ReplicaMessage, ShardSpace};
use sakia_replica::shard::log_dir::LogDirState;
use tracing::info;
use usize_cast::FromUsize;

/// Eviction starts when less than this share of the file system is free.
const START_PERCENT: u64 = 15;

/// Eviction ends at this share, which is also enough for a full directory to allocate its largest reserve again.
const END_PERCENT: u64 = 16;

/// While more than this share of the file system is free, the active segments cannot be too large for the rest.
const ROLL_PERCENT: u64 = 75;

/// The free space is checked often enough that writes at this rate cannot use it up in between, within the bounds below.
const WRITE_BYTES_PER_MS_MAX: u64 = 4 << 20;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Evicts segments whenever the directory at position `log_dir` of `log.dirs` is short of space. Never returns.
pub(super) async fn run(dir: &LogDirState, log_dir: usize, shards: &[Sender<ReplicaMessage>]) {
    let eviction_log = LogRateLimiter::new(Duration::from_mins(10));
    let roll_log = LogRateLimiter::new(Duration::from_mins(10));
    loop {
        // A drive that cannot report its space also fails the next write, which takes the directory offline.
        let Ok(space) = fs::disk_space(&dir.path).await else {
            sleep(CHECK_INTERVAL_MAX).await;
            continue;
        };
        let bytes = bytes_to_free(space, dir.full.is_raised());
        let path = dir.path.display();
        let is_due = |log: &LogRateLimiter| log.record(1, now().as_duration()).is_some();
        match free_space(log_dir, shards, bytes, space).await {
            Some(Relief::Evicted) if is_due(&eviction_log) => info!(
                log_dir = %path, free_bytes = space.usable_bytes,
                "log directory is short of space; deleting the oldest local copies of tiered segments"
            ),
            Some(Relief::Rolled) if is_due(&roll_log) => info!(
                log_dir = %path, free_bytes = space.usable_bytes,
                "active segments are large for the space in the log directory; rolling them, so that they can be tiered"
            ),
            _ => {}
        }
        let time_to_fill = Duration::from_millis(space.usable_bytes / WRITE_BYTES_PER_MS_MAX);
        sleep(time_to_fill.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)).await;
    }
}

fn bytes_to_free(space: DiskSpace, is_full: bool) -> u64 {
    let DiskSpace { total_bytes, usable_bytes, .. } = space;
    if is_full || usable_bytes < total_bytes / 100 * START_PERCENT {
        (total_bytes / 100 * END_PERCENT).saturating_sub(usable_bytes)
    } else {
        0
    }
}

/// What was done about a shortage of space.
enum Relief {
    Evicted,
    Rolled,
}

async fn free_space(log_dir: usize, shards: &[Sender<ReplicaMessage>], bytes: u64, space: DiskSpace) -> Option<Relief> {
    if bytes == 0 && space.usable_bytes > space.total_bytes / 100 * ROLL_PERCENT {
        return None;
    }
    if bytes > 0 && evict(log_dir, shards, bytes).await {
        return Some(Relief::Evicted);
    }
    let shard_count = u64::from_usize(shards.len());
    let space = ShardSpace {
        total_bytes: space.total_bytes / shard_count,
        free_bytes: space.usable_bytes / shard_count,
        is_exhausted: bytes > 0,
    };
    roll_large_segments(log_dir, shards, space).await.then_some(Relief::Rolled)
}

/// Evicts about `bytes` and waits until that space is free. Returns `false` if no segment can be evicted.
async fn evict(log_dir: usize, shards: &[Sender<ReplicaMessage>], bytes: u64) -> bool {
    let mut candidates = Vec::new();
    for (shard, mailbox) in shards.iter().enumerate() {
        let segments = mailbox.request(|reply| ReplicaMessage::FindEvictable { log_dir, reply }).await;
        candidates.extend(segments.into_iter().flatten().map(|(key, segment)| Candidate { shard, key, segment }));
    }
    let selected = select_oldest(candidates, bytes);
    let is_any_selected = !selected.is_empty();
    let mut responses = Vec::new();
    for (shard, ends) in selected {
        let (reply, response) = oneshot();
        // The mailbox is closed only if the broker is stopping.
        let _ = shards[shard].send(ReplicaMessage::Evict { ends, reply }).await;
        responses.push(response);
    }
    for response in responses {
        response.await;
    }
    is_any_selected
}

/// Only closed segments are copied to tiered storage, and the active ones of many partitions can fill a disk. Returns
/// whether any segment was rolled.
async fn roll_large_segments(log_dir: usize, shards: &[Sender<ReplicaMessage>], space: ShardSpace) -> bool {
    let mut is_any_rolled = false;
    for mailbox in shards {
        let is_rolled = mailbox.request(|reply| ReplicaMessage::RollForEviction { log_dir, space, reply }).await;
        is_any_rolled |= is_rolled == Some(true);
    }
    is_any_rolled
}

struct Candidate {
    shard: usize,
    key: TopicIdPartition,
    segment: EvictableSegment,
}

/// Selects the oldest segments until they have `bytes`. Returns, by shard, the offset at which each partition's selected
/// segments end.
fn select_oldest(
    mut candidates: Vec<Candidate>,
    mut bytes: u64,
) -> BTreeMap<usize, BTreeMap<TopicIdPartition, Offset>> {
    candidates.sort_unstable_by_key(|candidate| (candidate.segment.modified_ms, candidate.segment.next));
    let mut selected: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for Candidate { shard, key, segment } in candidates {
        if bytes == 0 {
            break;
        }
        bytes = bytes.saturating_sub(segment.bytes);
        selected.entry(shard).or_default().insert(key, segment.next);
    }
    selected
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::{PartitionIndex, TopicId};

    use super::*;

    #[test]
    fn full_directory_evicts_until_its_reserve_fits_again() {
        let to_free = |usable_bytes, is_full| bytes_to_free(DiskSpace::new(1000, usable_bytes, usable_bytes), is_full);
        assert_eq!([0, 149, 150, 900].map(|usable| to_free(usable, false)), [160, 11, 0, 0]);
        // The largest reserve and its margin need 157 bytes.
        assert_eq!([152, 900].map(|usable| to_free(usable, true)), [8, 0]);
    }

    #[test]
    fn reserved_space_counts_as_neither_used_nor_free() {
        let half_used = DiskSpace::new(9000, 8500, 500);
        assert_eq!((bytes_to_free(half_used, false), half_used.size_bytes()), (0, 9000));
        assert_eq!(bytes_to_free(DiskSpace::new(9000, 8100, 100), false), 60);
    }

    #[test]
    fn oldest_segments_of_all_shards_are_selected_first() {
        let key = |partition| TopicIdPartition { topic_id: TopicId::ZERO, partition: PartitionIndex::new(partition) };
        let select = |bytes| {
            let segments = [(0, 0, 10, 5), (0, 0, 20, 9), (1, 1, 30, 1), (1, 1, 40, 1), (1, 2, 50, 7)];
            let candidates = segments.map(|(shard, partition, next, modified_ms)| {
                let segment = EvictableSegment { next: Offset::new(next), bytes: 100, modified_ms };
                Candidate { shard, key: key(partition), segment }
            });
            let selected = select_oldest(candidates.into(), bytes);
            Vec::from_iter(selected.values().flat_map(BTreeMap::values).map(|end| end.get()))
        };
        assert_eq!(select(1), [30]);
        assert_eq!(select(300), [10, 40]);
        assert_eq!(select(301), [10, 40, 50]);
        assert_eq!(select(9000), [20, 40, 50]);
    }
}
