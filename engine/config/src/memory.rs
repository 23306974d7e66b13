//! The memory budget of a broker, and how its pools share it.
//!
//! Memory that is in use cannot be taken back, so each pool that holds requests, records in flight or state has a fixed
//! share as its limit. These pools are mostly far below their limits, and the two read caches borrow what they leave
//! unused. See [`MemoryConfig::cache_capacities`].

use sakia_protocol::codec::REQUEST_ELEMENTS_MAX;
use usize_cast::IntoUsize;

use crate::HostResources;

/// The lower bound of `memory.budget.bytes`.
pub(crate) const BUDGET_BYTES_MIN: u32 = 128 << 20;

/// The budget for each element of the largest request. An element takes about 512 bytes while it is handled, so that
/// request takes at most a quarter of the budget.
const BUDGET_BYTES_PER_ELEMENT: usize = 2048;

/// A cache keeps at least one part in this many of the budget.
const CACHE_MIN_DIVISOR: usize = 20;

/// The limits of a broker's memory pools. Each is for the whole broker, not for one shard. Memory is allocated when it
/// is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemoryConfig {
    /// `memory.budget.bytes`.
    pub budget_bytes: usize,
    /// The newest records of all logs.
    pub tail_bytes: usize,
    /// Requests that are being received or handled (`queued.max.request.bytes`). It can be smaller than one request.
    pub request_bytes: usize,
    /// Decoded requests, and responses apart from their records.
    pub handler_bytes: usize,
    /// The number of elements that one request may have (`socket.request.max.elements`).
    pub request_elements_max: usize,
    /// Producer state and fetch sessions.
    pub client_state_bytes: usize,
    /// Records in fetch responses that are being read or sent.
    pub response_bytes: usize,
    /// Records that were read from local segments.
    pub read_cache_bytes: usize,
    /// The WAL index.
    pub wal_index_bytes: usize,
    /// WAL objects that followers are downloading or a recovery has cached.
    pub wal_download_bytes: usize,
    /// Records that were read from tiered storage.
    pub tiered_cache_bytes: usize,
    /// Groups, offsets and transactional IDs (`memory.coordinator.bytes`). They cannot be evicted or made to wait, so
    /// they are not a pool and come on top of the budget.
    pub coordinator_bytes: usize,
}

impl MemoryConfig {
    /// Divides a budget. The shares and the least capacities of the caches add up to 97%.
    pub(crate) fn divide(budget_bytes: usize) -> Self {
        let percent = |share: usize| budget_bytes * share / 100;
        Self {
            budget_bytes,
            tail_bytes: percent(35),
            request_bytes: percent(10),
            handler_bytes: percent(5),
            request_elements_max: (budget_bytes / BUDGET_BYTES_PER_ELEMENT).min(REQUEST_ELEMENTS_MAX),
            client_state_bytes: percent(12),
            response_bytes: percent(15),
            read_cache_bytes: percent(50),
            wal_index_bytes: percent(5),
            wal_download_bytes: percent(5),
            tiered_cache_bytes: percent(25),
            coordinator_bytes: percent(25),
        }
    }

    /// Returns the default size of the upload queue. The queue holds leases on log tails, so it is a part of their
    /// share and not a pool of its own.
    pub(crate) fn default_upload_queue_bytes(&self) -> usize {
        self.budget_bytes / 10
    }

    /// Returns the default size of each of a broker's `journals`. Batches stay in the log tails for as long as the
    /// journal holds them, so a larger one would not make segment writes larger.
    pub fn default_journal_bytes(&self, journals: usize) -> usize {
        (self.budget_bytes / 8 / journals.max(1)).clamp(128 << 20, 1 << 30)
    }

    /// Returns the capacities of the local and the tiered read cache of one of `shards`, whose other pools hold
    /// `used_bytes`.
    ///
    /// The caches share half of what the pools leave of the budget. The other half lets the pools grow until the next
    /// call shrinks the caches, and covers what they hold but do not count.
    pub fn cache_capacities(&self, shards: usize, used_bytes: usize, is_tiered: bool) -> [usize; 2] {
        let budget_bytes = self.budget_bytes / shards;
        let borrowed_bytes = budget_bytes.saturating_sub(used_bytes) / if is_tiered { 4 } else { 2 };
        let capacity = borrowed_bytes.max(budget_bytes / CACHE_MIN_DIVISOR);
        [self.read_cache_bytes, self.tiered_cache_bytes].map(|limit_bytes| capacity.min(limit_bytes / shards))
    }
}

/// Returns a quarter of the memory, or on a small machine half of it up to 1 GiB. The rest is left for the state of
/// partitions and connections, socket buffers, the page cache and other processes.
pub(crate) fn default_budget(host: HostResources) -> usize {
    let on_small_machine = (host.memory_bytes / 2).clamp(BUDGET_BYTES_MIN.into_usize(), 1 << 30);
    (host.memory_bytes / 4).max(on_small_machine)
}

/// Returns the default of `message.max.decompressed.bytes`. Every shard may need that much memory at once for each of
/// validation, a search by timestamp and compaction.
pub(crate) fn default_decompressed_bytes(budget_bytes: usize, shards: usize) -> usize {
    (budget_bytes / 8 / shards.max(1)).clamp(16 << 20, 256 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::{read, read_on};

    #[test]
    fn default_budget_follows_the_memory() {
        for (memory_mib, budget_mib) in [(64, 128), (512, 256), (3000, 1024), (16_384, 4096), (1 << 20, 1 << 18)] {
            let memory = read_on(HostResources { cpus: 4, memory_bytes: memory_mib << 20 }, &[]).unwrap().memory;
            assert_eq!(memory.budget_bytes, budget_mib << 20);
        }
    }

    #[test]
    fn caches_take_what_the_other_pools_leave_and_all_fit_into_the_budget() {
        let memory = MemoryConfig::divide(2000);
        assert_eq!([0, 400, 950, 5000].map(|used| memory.cache_capacities(2, used, false)[0]), [500, 300, 50, 50]);
        assert_eq!(memory.cache_capacities(2, 400, true), [150, 150]);
        let pools = [
            memory.tail_bytes,
            memory.request_bytes,
            memory.handler_bytes,
            memory.client_state_bytes,
            memory.response_bytes,
            memory.wal_index_bytes,
            memory.wal_download_bytes,
            memory.cache_capacities(1, usize::MAX, true).iter().sum(),
        ];
        assert_eq!(pools.iter().sum::<usize>(), 1940);
    }

    #[test]
    fn kafkas_key_for_requests_overrides_only_their_share() {
        let budget = ("memory.budget.bytes", "1000000000");
        let shares = read(&[budget]).unwrap().memory;
        assert_eq!((shares.tail_bytes, shares.request_bytes), (350_000_000, 100_000_000));
        let raised = read(&[budget, ("queued.max.request.bytes", "300000000")]).unwrap().memory;
        assert_eq!(raised, MemoryConfig { request_bytes: 300_000_000, ..shares });
    }

    #[test]
    fn limit_on_elements_follows_the_budget_unless_it_is_set() {
        let elements = |pairs: &[(&str, &str)]| read(pairs).unwrap().memory.request_elements_max;
        assert_eq!(elements(&[("memory.budget.bytes", "128MiB")]), 65_536);
        assert_eq!(elements(&[("memory.budget.bytes", "1024MiB")]), 524_288);
        assert_eq!(elements(&[("memory.budget.bytes", "8192MiB")]), 1_000_000);
        assert_eq!(elements(&[("memory.budget.bytes", "128MiB"), ("socket.request.max.elements", "99000")]), 99_000);
    }

    #[test]
    fn limit_on_decompression_follows_the_budget_and_the_shards_unless_it_is_set() {
        let limit_mib = |pairs: &[(&str, &str)]| read(pairs).unwrap().max_decompressed_bytes >> 20;
        for (budget, shards, expected) in [("128MiB", "4", 16), ("1280MiB", "2", 80), ("8192MiB", "2", 256)] {
            assert_eq!(limit_mib(&[("memory.budget.bytes", budget), ("shards", shards)]), expected);
        }
        assert_eq!(limit_mib(&[("memory.budget.bytes", "128MiB"), ("message.max.decompressed.bytes", "99MiB")]), 99);
    }

    #[test]
    fn kafkas_values_for_unlimited_requests_select_the_share() {
        for value in ["-1", "0"] {
            assert_eq!(read(&[("queued.max.request.bytes", value)]).unwrap().memory, read(&[]).unwrap().memory);
        }
    }
}
