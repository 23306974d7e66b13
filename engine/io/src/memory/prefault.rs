//! Maps regions for arenas ahead of their use, on a thread of its own.
//!
//! The first write to a region stalls its thread while the kernel clears 2 MiB, which takes milliseconds in a virtual
//! machine. An arena that grows would therefore stall its shard once per region.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};

use super::{BLOCK, ORDERS, Pool, PoolState, REGION, map_region};
use crate::limits::{PREFAULT_QUEUE_MAX, PREFAULTED_REGIONS_MAX};
use crate::linux::schedule_as_bulk;

/// The queue of the prefault thread, if it was started.
static QUEUE: OnceLock<SyncSender<RegionRequest>> = OnceLock::new();

struct RegionRequest {
    pool: Weak<Pool>,
    /// The NUMA node of the thread that will use the region.
    node: u32,
}

/// Starts the thread that serves [`Arena::prefaulted`](super::Arena::prefaulted). It runs on the caller's CPUs.
/// The simulator does not start it, so its arenas map their regions on demand.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn start_prefault_thread() -> io::Result<()> {
    let (queue, requests) = sync_channel::<RegionRequest>(PREFAULT_QUEUE_MAX);
    std::thread::Builder::new().name("prefault".to_owned()).spawn(move || {
        // If this fails, the thread still works, but a shard on the same CPU waits longer for it.
        let _ = schedule_as_bulk();
        requests.into_iter().for_each(RegionRequest::serve);
    })?;
    // After a second call, the new thread finds its queue closed and exits.
    let _ = QUEUE.set(queue);
    Ok(())
}

/// Requests the regions that `pool` is missing, if the prefault thread runs.
pub(super) fn replenish(pool: &Arc<Pool>, state: MutexGuard<'_, PoolState>) {
    if let Some(queue) = QUEUE.get() {
        request_regions(queue, pool, state);
    }
}

/// Requests regions so that twice as much memory is ready as is in use: at least one region, and at most
/// [`PREFAULTED_REGIONS_MAX`]. It requests none that would take the pool's mappings beyond its budget.
fn request_regions(queue: &SyncSender<RegionRequest>, pool: &Arc<Pool>, mut state: MutexGuard<'_, PoolState>) {
    let Some(pending) = state.prefaults_pending else { return };
    let wanted = (2 * state.in_use / REGION).clamp(1, PREFAULTED_REGIONS_MAX);
    let missing = wanted.saturating_sub(state.free[ORDERS - 1].len());
    let within_budget = pool.budget.saturating_sub(state.mapped_bytes) / REGION;
    let count = missing.min(within_budget).saturating_sub(pending);
    state.prefaults_pending = Some(pending + count);
    // A request takes system calls, for which threads that release memory must not wait.
    drop(state);
    for _ in 0..count {
        if queue.try_send(RegionRequest { pool: Arc::downgrade(pool), node: current_node() }).is_err() {
            end_request(&mut pool.lock());
        }
    }
}

fn end_request(state: &mut PoolState) {
    *state.prefaults_pending.as_mut().expect("only a prefaulted pool requests regions") -= 1;
}

impl RegionRequest {
    fn serve(self) {
        let Some(pool) = self.pool.upgrade() else { return };
        let address = map_region(REGION);
        // Memory on another node would be slower for as long as it is used, so it is better left to its first write.
        if current_node() == self.node || prefer_node(address, self.node) {
            for page in (address..address + REGION).step_by(BLOCK) {
                // SAFETY: The address is within the new mapping, to which nothing else refers.
                unsafe { std::ptr::with_exposed_provenance_mut::<u8>(page).write_volatile(0) };
            }
        }
        let mut state = pool.lock();
        end_request(&mut state);
        state.add_mapping(address, REGION);
        state.free[ORDERS - 1].insert(address);
        let free_regions_max = state.free_regions_max;
        state.unmap_free_regions_above(free_regions_max);
    }
}

/// Returns the NUMA node on which the calling thread runs, or 0 if that is unknown.
fn current_node() -> u32 {
    let mut node = 0_u32;
    // SAFETY: The call writes only to `node`, and accepts null for its other arguments.
    unsafe { libc::syscall(libc::SYS_getcpu, std::ptr::null_mut::<u32>(), &raw mut node, std::ptr::null_mut::<u8>()) };
    node
}

/// Asks the kernel to take a region's pages from `node`, and returns whether it agreed.
fn prefer_node(address: usize, node: u32) -> bool {
    const MPOL_PREFERRED: libc::c_long = 1;
    // The kernel reads one bit fewer than this.
    const MASK_BITS: libc::c_long = 65;
    let Some(mask) = 1_u64.checked_shl(node) else { return false };
    // SAFETY: The call reads the 64 bits of `mask`, and changes no contents of memory.
    unsafe { libc::syscall(libc::SYS_mbind, address, REGION, MPOL_PREFERRED, &raw const mask, MASK_BITS, 0) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Arena, unmap};

    /// Requests the regions that `arena` is missing through a queue of its own, serves them, and returns their number.
    fn replenish_through_queue(arena: &Arena, capacity: usize) -> usize {
        let (queue, requests) = sync_channel(capacity);
        arena.0.lock().prefaults_pending = Some(0);
        // The second call must take the requests of the first into account.
        for _ in 0..2 {
            request_regions(&queue, &arena.0, arena.0.lock());
        }
        let served = requests.try_iter().map(RegionRequest::serve).count();
        assert_eq!(arena.0.lock().prefaults_pending.take(), Some(0));
        served
    }

    #[test]
    fn large_chunk_counts_against_the_budget_in_full_until_it_is_released() {
        let arena = Arena::new(8 * REGION);
        let large = arena.chunk(7 * REGION).unwrap();
        assert_eq!(replenish_through_queue(&arena, PREFAULT_QUEUE_MAX), 1);
        assert_eq!(replenish_through_queue(&arena, PREFAULT_QUEUE_MAX), 0);
        drop(large);
        let _smaller = arena.chunk(5 * REGION).unwrap();
        assert_eq!(replenish_through_queue(&arena, PREFAULT_QUEUE_MAX), 2);
    }

    #[test]
    fn regions_that_a_full_queue_rejects_are_requested_again() {
        let arena = Arena::new(100 * REGION);
        let _chunk = arena.chunk(PREFAULTED_REGIONS_MAX * REGION).unwrap();
        assert_eq!(replenish_through_queue(&arena, 1), 1);
        assert_eq!(replenish_through_queue(&arena, PREFAULT_QUEUE_MAX), PREFAULTED_REGIONS_MAX - 1);
    }

    /// Returns the mode of the memory policy at `address`, and the first 64 bits of its mask of nodes.
    fn memory_policy(address: usize) -> (libc::c_int, u64) {
        const MPOL_F_ADDR: usize = 2;
        // The mask needs a bit for each node that the kernel can have.
        const MASK_BITS: usize = 1024;
        let mut mode: libc::c_int = -1;
        let mut mask = [0_u64; MASK_BITS / 64];
        // SAFETY: The call writes only to `mode`, and at most `MASK_BITS` bits to `mask`.
        let result = unsafe {
            libc::syscall(libc::SYS_get_mempolicy, &raw mut mode, mask.as_mut_ptr(), MASK_BITS, address, MPOL_F_ADDR)
        };
        assert_eq!(result, 0, "get_mempolicy failed: {}", io::Error::last_os_error());
        (mode, mask[0])
    }

    #[test]
    fn preferred_node_applies_to_the_whole_region() {
        let address = map_region(REGION);
        assert!(!prefer_node(address, 64), "the mask has no bit for this node");
        if prefer_node(address, 0) {
            assert_eq!(memory_policy(address), (libc::MPOL_PREFERRED, 1));
            assert_eq!(memory_policy(address + REGION - BLOCK), (libc::MPOL_PREFERRED, 1));
        } else {
            // Containers often forbid the call, and a kernel without NUMA support does not have it.
            let error = io::Error::last_os_error();
            assert!(matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)), "mbind failed: {error}");
        }
        // SAFETY: This test has mapped the region, and nothing refers to it.
        unsafe { unmap(address, REGION) };
    }
}
