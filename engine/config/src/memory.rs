//! The memory budget of a broker and its division into pools.
//!
//! Each pool gets a fixed share of `memory.budget.bytes` unless its own key is set, and the shares add up to the
//! budget. The pool of a disabled feature is not given to the others, so enabling a feature never shrinks a pool.
//! Producer state, which cannot be evicted, borrows from the log tails and the read cache when its pool is full.

use std::fmt;

use sakia_protocol::codec::REQUEST_ELEMENTS_MAX;
use usize_cast::IntoUsize;

use crate::HostResources;

/// The lower bound of `memory.budget.bytes`.
pub(crate) const BUDGET_BYTES_MIN: u32 = 128 << 20;

/// The budget for each element of the largest request. An element takes about 512 bytes while it is handled, so that
/// request takes at most a quarter of the budget.
const BUDGET_BYTES_PER_ELEMENT: usize = 2048;

/// The sizes of a broker's memory pools. Each size is for the whole broker, not for one shard. The sizes are upper
/// bounds: memory is allocated when it is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemoryConfig {
    /// `memory.budget.bytes`.
    pub budget_bytes: usize,
    /// The newest records of all logs (`memory.tail.bytes`).
    pub tail_bytes: usize,
    /// Requests that are being received or handled (`queued.max.request.bytes`). It can be smaller than one request.
    pub request_bytes: usize,
    /// Decoded requests, and responses apart from their records (`memory.handler.bytes`).
    pub handler_bytes: usize,
    /// The number of elements that one request may have (`socket.request.max.elements`).
    pub request_elements_max: usize,
    /// Producer state and fetch sessions (`memory.client.state.bytes`).
    pub client_state_bytes: usize,
    /// Records in fetch responses that are being read or sent (`memory.response.bytes`).
    pub response_bytes: usize,
    /// Records that were read from local segments (`memory.read.cache.bytes`).
    pub read_cache_bytes: usize,
    /// The WAL index (`memory.wal.index.bytes`).
    pub wal_index_bytes: usize,
    /// WAL objects that followers are downloading or a recovery has cached (`memory.wal.download.bytes`).
    pub wal_download_bytes: usize,
    /// Records that were read from tiered storage (`memory.tiered.cache.bytes`).
    pub tiered_cache_bytes: usize,
    /// Groups, offsets and transactional IDs (`memory.coordinator.bytes`). They cannot be evicted or made to wait, so
    /// they are not a pool and come on top of the budget.
    pub coordinator_bytes: usize,
}

impl MemoryConfig {
    /// Divides a budget into the default shares.
    pub(crate) fn divide(budget_bytes: usize) -> Self {
        let percent = |share: usize| budget_bytes * share / 100;
        Self {
            budget_bytes,
            tail_bytes: percent(35),
            request_bytes: percent(10),
            handler_bytes: percent(5),
            request_elements_max: (budget_bytes / BUDGET_BYTES_PER_ELEMENT).min(REQUEST_ELEMENTS_MAX),
            client_state_bytes: percent(7),
            response_bytes: percent(15),
            read_cache_bytes: percent(8),
            wal_index_bytes: percent(5),
            wal_download_bytes: percent(5),
            tiered_cache_bytes: percent(10),
            coordinator_bytes: percent(25),
        }
    }

    /// Returns the default size of the upload queue. The queue holds leases on log tails, so it is a part of their
    /// share and not a pool of its own.
    pub(crate) fn default_upload_queue_bytes(&self) -> usize {
        self.budget_bytes / 10
    }

    /// Returns the total size of the pools, which exceeds the budget only if a key raises a pool above its share.
    pub fn total_bytes(&self) -> usize {
        self.pools().iter().map(|(_, bytes)| bytes).sum()
    }

    fn pools(&self) -> [(&'static str, usize); 9] {
        [
            ("log tails", self.tail_bytes),
            ("requests", self.request_bytes),
            ("handlers", self.handler_bytes),
            ("client state", self.client_state_bytes),
            ("responses", self.response_bytes),
            ("read cache", self.read_cache_bytes),
            ("WAL index", self.wal_index_bytes),
            ("WAL downloads", self.wal_download_bytes),
            ("tiered storage cache", self.tiered_cache_bytes),
        ]
    }
}

impl fmt::Display for MemoryConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pools = self.pools().map(|(name, bytes)| format!("{name} {} MiB", bytes >> 20));
        write!(f, "{} MiB ({})", self.budget_bytes >> 20, pools.join(", "))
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
    fn default_budget_follows_the_memory_and_the_pools_fill_it() {
        for (memory_mib, budget_mib) in [(64, 128), (512, 256), (3000, 1024), (16_384, 4096), (1 << 20, 1 << 18)] {
            let memory = read_on(HostResources { cpus: 4, memory_bytes: memory_mib << 20 }, &[]).unwrap().memory;
            assert_eq!(memory.budget_bytes, budget_mib << 20);
            assert!(memory.budget_bytes.checked_sub(memory.total_bytes()).is_some_and(|unused| unused < 10));
        }
    }

    #[test]
    fn key_of_a_pool_overrides_only_its_share() {
        let budget = ("memory.budget.bytes", "1000000000");
        let shares = read(&[budget]).unwrap().memory;
        assert_eq!((shares.tail_bytes, shares.request_bytes), (350_000_000, 100_000_000));
        let raised = read(&[budget, ("queued.max.request.bytes", "300000000")]).unwrap().memory;
        assert_eq!(raised, MemoryConfig { request_bytes: 300_000_000, ..shares });
        assert_eq!(raised.total_bytes(), 1_200_000_000);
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
