//! Maps regions for arenas ahead of their use, on a thread of its own.
//!
//! The first write to a region stalls its thread while the kernel clears 2 MiB, which takes milliseconds in a virtual
//! machine. An arena that grows would therefore stall its shard once per region.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};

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

/// Requests regions until the pool has one ready for each half region in use, within its budget.
pub(super) fn replenish(pool: &Arc<Pool>, state: &mut PoolState) {
    let (Some(pending), Some(queue)) = (&mut state.prefaults_pending, QUEUE.get()) else { return };
    let wanted = (state.in_use / (REGION / 2)).clamp(1, PREFAULTED_REGIONS_MAX);
    let ready = state.free[ORDERS - 1].len();
    while ready + *pending < wanted
        && (state.regions.len() + *pending + 1) * REGION <= pool.budget
        && queue.try_send(RegionRequest { pool: Arc::downgrade(pool), node: current_node() }).is_ok()
    {
        *pending += 1;
    }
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
        state.prefaults_pending = state.prefaults_pending.map(|pending| pending - 1);
        state.regions.insert(address, REGION);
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
