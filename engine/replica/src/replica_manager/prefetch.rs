//! Reads the cold partitions of one consumer fetch from disk concurrently.
//!
//! A fetch fills its response one partition at a time, because each partition's size limit, and whether its first batch
//! may exceed that limit (KIP-74), depend on the partitions before it. Prefetching only loads the read cache ahead of
//! that loop, so it cannot change the response.

use std::collections::VecDeque;

use sakia_io::Task;

use super::registry::PartitionRegistry;
use crate::partition::messages::PartitionRead;

/// The maximum number of partitions that one fetch has prefetched and not yet read.
const PREFETCHED_PARTITIONS_MAX: usize = 16;

/// The partitions of a fetch whose disk reads have been started. Their size limits add up to at most the space that is
/// left in the response, so nothing is read that the response could not hold.
#[derive(Default)]
pub(super) struct PrefetchWindow {
    started: VecDeque<StartedRead>,
    /// The index of the first read that has not been considered.
    next: usize,
}

struct StartedRead {
    index: usize,
    bytes_max: usize,
    /// The task that opens the segment, if it was not open.
    opening: Option<Task<()>>,
}

impl PrefetchWindow {
    /// Moves the window to `reads[current]`, which is about to be read with `bytes_left` in the response, and starts
    /// the disk reads of the cold partitions that enter the window.
    pub(super) async fn advance_to(
        &mut self,
        current: usize,
        reads: &[PartitionRead],
        bytes_left: usize,
        partitions: &PartitionRegistry,
    ) {
        self.started.retain(|prefetch| prefetch.index >= current);
        self.next = self.next.max(current);
        let mut unreserved = self.started.iter().fold(bytes_left, |left, next| left.saturating_sub(next.bytes_max));
        while unreserved > 0
            && self.started.len() < PREFETCHED_PARTITIONS_MAX
            && let Some(read) = reads.get(self.next)
        {
            if let Some(partition) = partitions.get(&read.key).filter(|partition| partition.is_cold_read(read)) {
                let bytes_max = read.bytes_max.min(unreserved);
                unreserved -= bytes_max;
                let opening = partition.replica().read_ahead(read, bytes_max);
                self.started.push_back(StartedRead { index: self.next, bytes_max, opening });
            }
            self.next += 1;
        }
        let first = self.started.front_mut().filter(|prefetch| prefetch.index == current);
        if let Some(opening) = first.and_then(|prefetch| prefetch.opening.take()) {
            opening.await;
        }
    }
}
