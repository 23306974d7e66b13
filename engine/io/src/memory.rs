//! Memory for record batches: 4 KiB-aligned, append-only chunks, and leases that share them without copying.
//!
//! A produced batch is copied once, into the tail chunk. The disk then reads it through a [`BlockLease`], and
//! followers, consumers and the object store read it through a [`Lease`].
//!
//! A buddy allocator carves chunks from 2 MiB-aligned regions, backed by huge pages where available. Larger chunks get
//! a dedicated region. This module and `linux` contain all of the crate's unsafe code.
//!
//! # Invariants
//! - Bytes below `filled` never change. Only the chunk's single [`ChunkWriter`] writes, and only at or above `filled`.
//! - A block lease zeroes the bytes from `filled` to the end of its block, so disk writes are zero-padded.
//! - Memory returns to its arena, on any thread, once the writer, all leases and all in-flight operations have released
//!   it.
//! - The kernel writes only into a [`ReadBuffer`], which is not shared until the operation completes.
#![expect(
    unsafe_code,
    reason = "the kernel and other threads read the filled part of a chunk while its owner appends to it"
)]

mod prefault;
pub mod prefetch;

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use usize_cast::{FromUsize, IntoUsize};

use self::prefetch::{Prefetch, prefetch_bytes};
use crate::instant::Instant;
use crate::limits::{EXPIRED_REGIONS_PER_TRIM, FREE_REGIONS_MAX, MAPPED_BYTES_MIN, SPARE_TIMEOUT};
pub use prefault::start_prefault_thread;

/// The block size for direct I/O. File positions, lengths and buffer addresses are aligned to it.
pub const BLOCK: usize = 4096;

/// Immutable bytes that any thread can share. A lease of chunk memory uses `Bytes::from_owner`, so sockets, disks and
/// the object store all accept the same type.
pub type Lease = Bytes;

/// The most that is prefetched of an append. The CPU recognizes a longer one as a stream.
const PREFETCHED_APPEND_BYTES_MAX: usize = 1280;

const REGION: usize = 2 << 20;
/// The number of buddy size classes. Class `order` has size `BLOCK << order`, up to one region.
const ORDERS: usize = 10;
const _: () = assert!(BLOCK << (ORDERS - 1) == REGION);

/// An allocator for chunk memory with a fixed budget. Clones share the budget.
#[derive(Clone)]
pub struct Arena(Arc<Pool>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("memory budget of {budget} bytes exhausted: {in_use} in use, {requested} requested")]
pub struct ArenaFull {
    pub budget: usize,
    pub in_use: usize,
    pub requested: usize,
}

struct Pool {
    budget: usize,
    state: Mutex<PoolState>,
}

struct PoolState {
    in_use: usize,
    /// The addresses of free buddy blocks, by order.
    free: [BTreeSet<usize>; ORDERS],
    /// The address and length of every mapping that this pool owns.
    regions: BTreeMap<usize, usize>,
    /// The total length of `regions`.
    mapped_bytes: usize,
    /// The number of free regions above which a region is unmapped as soon as it becomes free.
    free_regions_max: usize,
    /// The lowest number of free regions since `period_started_at`.
    unused_regions: usize,
    period_started_at: Instant,
    /// The number of regions that the previous period did not need, and that have yet to be unmapped.
    expired_regions: usize,
    /// The number of regions that the prefault thread has yet to deliver, or `None` if the pool does not use it.
    prefaults_pending: Option<usize>,
}

impl Arena {
    /// Creates an arena. Each allocation counts against the budget rounded up to a power of two, or to a multiple of 2
    /// MiB if it is larger than that.
    pub fn new(budget_bytes: usize) -> Arena {
        Self::with_spare(budget_bytes, 0)
    }

    /// Creates an arena that keeps up to `spare_bytes` of freed memory mapped, so that a load that varies does not
    /// fault the same memory in again. Its owner must call [`Self::trim`] periodically.
    pub fn with_spare(budget_bytes: usize, spare_bytes: usize) -> Arena {
        let state = PoolState {
            in_use: 0,
            free: Default::default(),
            regions: BTreeMap::new(),
            mapped_bytes: 0,
            free_regions_max: FREE_REGIONS_MAX.max(spare_bytes / REGION),
            unused_regions: 0,
            period_started_at: Instant::START,
            expired_regions: 0,
            prefaults_pending: None,
        };
        Arena(Arc::new(Pool { budget: budget_bytes, state: Mutex::new(state) }))
    }

    /// Keeps a few regions ready ahead of their use, starting with one now, so that the caller does not stall while the
    /// arena grows. It has no effect before [`start_prefault_thread`].
    #[must_use]
    pub fn prefaulted(self) -> Arena {
        let mut state = self.0.lock();
        state.prefaults_pending.get_or_insert(0);
        prefault::replenish(&self.0, state);
        self
    }

    /// Allocates an empty chunk of `len` bytes, which must be a multiple of `BLOCK`.
    ///
    /// # Errors
    /// [`ArenaFull`] if the allocation would exceed the budget.
    pub fn chunk(&self, len: usize) -> Result<ChunkWriter, ArenaFull> {
        assert!(
            len > 0 && len.is_multiple_of(BLOCK),
            "chunk length {len} is not a positive multiple of the block size"
        );
        let memory = Memory::from_pool(&self.0, len)?;
        Ok(ChunkWriter { span: memory.span, filled: 0, last_append_len: 0, memory: Arc::new(memory) })
    }

    /// Returns the number of bytes currently allocated.
    pub fn in_use(&self) -> usize {
        self.0.lock().in_use
    }

    /// Returns the number of bytes that are mapped but not allocated, beyond those that every arena keeps.
    pub fn spare_bytes(&self) -> usize {
        let state = self.0.lock();
        (state.mapped_bytes - state.in_use).saturating_sub(FREE_REGIONS_MAX * REGION)
    }

    /// Returns spare memory to the OS if it has not been needed for a while, or takes the mappings above `limit_bytes`.
    pub fn trim(&self, now: Instant, limit_bytes: usize) {
        let mut state = self.0.lock();
        let free_regions = state.free[ORDERS - 1].len();
        if now - state.period_started_at >= SPARE_TIMEOUT {
            state.period_started_at = now;
            state.expired_regions = std::mem::replace(&mut state.unused_regions, free_regions);
        }
        let excess_regions = state.mapped_bytes.saturating_sub(limit_bytes).div_ceil(REGION);
        let count = state.expired_regions.min(EXPIRED_REGIONS_PER_TRIM).max(excess_regions);
        state.expired_regions = state.expired_regions.saturating_sub(count);
        state.unmap_free_regions_above(free_regions.saturating_sub(count).max(FREE_REGIONS_MAX));
    }
}

/// Returns how many bytes a chunk of `len` bytes counts against the budget.
fn allocation_size(len: usize) -> usize {
    if len <= REGION { len.next_power_of_two().max(BLOCK) } else { len.next_multiple_of(REGION) }
}

fn order_of(len: usize) -> usize {
    (len / BLOCK).trailing_zeros().into_usize()
}

impl Pool {
    fn lock(&self) -> MutexGuard<'_, PoolState> {
        // A failed assertion under this lock aborts the process, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn allocate(self: &Arc<Self>, len: usize) -> Result<NonNull<u8>, ArenaFull> {
        let mut state = self.lock();
        if len > self.budget.saturating_sub(state.in_use) {
            return Err(ArenaFull { budget: self.budget, in_use: state.in_use, requested: len });
        }
        let address = if len > REGION {
            // Free regions cannot serve this allocation, and must not take the mappings beyond the budget.
            let excess_regions = (state.mapped_bytes + len).saturating_sub(self.budget).div_ceil(REGION);
            let kept = state.free[ORDERS - 1].len().saturating_sub(excess_regions);
            state.unmap_free_regions_above(kept);
            state.map(len)
        } else {
            state.split(order_of(len))
        };
        state.in_use += len;
        state.unused_regions = state.unused_regions.min(state.free[ORDERS - 1].len());
        prefault::replenish(self, state);
        Ok(NonNull::new(std::ptr::with_exposed_provenance_mut(address)).expect("mapping address is not null"))
    }

    /// # Safety
    /// `allocate(len)` of this pool must have returned `address`, and the memory must not be used or released again.
    unsafe fn release(&self, address: NonNull<u8>, len: usize) {
        let address = address.as_ptr().expose_provenance();
        let mut state = self.lock();
        state.in_use -= len;
        // SAFETY: The caller gives up the allocation, which is a region or a buddy block according to its length.
        unsafe { if len > REGION { state.unmap(address) } else { state.merge(address, order_of(len)) } }
    }
}

impl PoolState {
    /// Allocates a buddy block of this order, splitting a larger one if none is free.
    fn split(&mut self, order: usize) -> usize {
        if let Some(address) = self.free[order].pop_first() {
            return address;
        }
        if order == ORDERS - 1 {
            return self.map(REGION);
        }
        let address = self.split(order + 1);
        self.free[order].insert(address + (BLOCK << order));
        address
    }

    /// Frees a buddy block and coalesces it with its buddy for as long as the buddy is free.
    ///
    /// # Safety
    /// `split(order)` must have returned `address`, and the block must not be used again.
    unsafe fn merge(&mut self, mut address: usize, mut order: usize) {
        while order < ORDERS - 1 && self.free[order].remove(&(address ^ (BLOCK << order))) {
            address &= !(BLOCK << order);
            order += 1;
        }
        let new = self.free[order].insert(address);
        assert!(new, "double free of arena memory");
        self.unmap_free_regions_above(self.free_regions_max);
    }

    fn unmap_free_regions_above(&mut self, count: usize) {
        while self.free[ORDERS - 1].len() > count {
            let spare = self.free[ORDERS - 1].pop_last().expect("free list is not empty");
            // SAFETY: Nothing refers to a free region, and it is no longer in the free list.
            unsafe { self.unmap(spare) };
        }
        self.unused_regions = self.unused_regions.min(count);
    }

    fn map(&mut self, len: usize) -> usize {
        let address = map_region(len);
        self.add_mapping(address, len);
        address
    }

    fn add_mapping(&mut self, address: usize, len: usize) {
        self.regions.insert(address, len);
        self.mapped_bytes += len;
    }

    /// # Safety
    /// No part of the region at `address` may be in use or in a free list.
    unsafe fn unmap(&mut self, address: usize) {
        let len = self.regions.remove(&address).expect("region was already unmapped");
        self.mapped_bytes -= len;
        // SAFETY: `regions` contains only this pool's mappings, and the caller guarantees that this one is unused.
        unsafe { unmap(address, len) };
    }
}

impl Drop for PoolState {
    fn drop(&mut self) {
        assert_eq!(self.in_use, 0, "pool dropped with live allocations");
        for (address, len) in std::mem::take(&mut self.regions) {
            // SAFETY: `regions` contains only this pool's mappings, and no allocation is left.
            unsafe { unmap(address, len) };
        }
    }
}

/// Maps `len` bytes aligned to `REGION`. `len` must be a multiple of `REGION`.
fn map_region(len: usize) -> usize {
    let total_len = len + REGION;
    let begin = map(total_len);
    let address = begin.next_multiple_of(REGION);
    if address > begin {
        // SAFETY: This is the unaligned start of the new mapping, to which nothing refers.
        unsafe { unmap(begin, address - begin) };
    }
    if begin + total_len > address + len {
        // SAFETY: This is the surplus end of the new mapping, to which nothing refers.
        unsafe { unmap(address + len, begin + total_len - (address + len)) };
    }
    // SAFETY: The range is exactly the mapping created above. If the call fails, the mapping just uses regular pages.
    unsafe { libc::madvise(std::ptr::with_exposed_provenance_mut(address), len, libc::MADV_HUGEPAGE) };
    address
}

/// Maps `len` bytes of page-aligned anonymous memory.
fn map(len: usize) -> usize {
    // SAFETY: An anonymous mapping at an address chosen by the kernel cannot alias existing memory.
    let mapped = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            len,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if mapped == libc::MAP_FAILED {
        handle_alloc_error(Layout::from_size_align(len, BLOCK).expect("mapping layout is valid"));
    }
    mapped.expose_provenance()
}

/// # Safety
/// The range must be within a mapping that [`map`] has created, and must not be used again.
unsafe fn unmap(address: usize, len: usize) {
    // SAFETY: The caller guarantees that nothing refers to the range.
    let result = unsafe { libc::munmap(std::ptr::with_exposed_provenance_mut(address), len) };
    assert_eq!(result, 0, "munmap failed");
}

/// The address and the usable length of an allocation. The length is a multiple of `BLOCK`.
#[derive(Clone, Copy)]
struct Span {
    address: NonNull<u8>,
    len: usize,
}

impl Span {
    /// Returns a pointer to the start of `range`. To use it soundly, the caller must stay within `range` and prevent
    /// conflicting access.
    #[inline]
    fn at(self, range: &Range<usize>) -> *mut u8 {
        assert!(range.start <= range.end && range.end <= self.len, "{range:?} is out of bounds for {} bytes", self.len);
        self.address.as_ptr().wrapping_add(range.start)
    }
}

/// An aligned, uninitialized allocation. Its owner controls read and write access.
struct Memory {
    span: Span,
    pool: Option<Arc<Pool>>,
}

// SAFETY: This is plain memory with a single owner. `ChunkWriter` and `ReadBuffer` control access to its bytes.
unsafe impl Send for Memory {}
// SAFETY: A shared `Memory` exposes only its address, and the wrappers control access through that address.
unsafe impl Sync for Memory {}

impl Memory {
    fn from_pool(pool: &Arc<Pool>, len: usize) -> Result<Memory, ArenaFull> {
        let address = pool.allocate(allocation_size(len))?;
        Ok(Memory { span: Span { address, len }, pool: Some(Arc::clone(pool)) })
    }

    /// Allocates memory outside any budget. Large allocations use `mmap`, so that they return to the OS when dropped.
    /// The heap would retain the memory of a burst of large reads indefinitely.
    fn unbudgeted(len: usize) -> Memory {
        assert!(len > 0, "allocation must not be empty");
        let address = if len >= MAPPED_BYTES_MIN {
            NonNull::new(std::ptr::with_exposed_provenance_mut(map(len))).expect("mapping address is not null")
        } else {
            let layout = Layout::from_size_align(len, BLOCK).expect("read length is within layout limits");
            // SAFETY: The layout has a non-zero size.
            NonNull::new(unsafe { alloc(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
        };
        Memory { span: Span { address, len }, pool: None }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let Span { address, len } = self.span;
        match &self.pool {
            // SAFETY: `from_pool` allocated this memory with the same size, and `self` is its only owner.
            Some(pool) => unsafe { pool.release(address, allocation_size(len)) },
            // SAFETY: `unbudgeted` mapped this memory with the same length, and `self` is its only owner.
            None if len >= MAPPED_BYTES_MIN => unsafe { unmap(address.as_ptr().expose_provenance(), len) },
            None => {
                let layout = Layout::from_size_align(len, BLOCK).expect("layout was valid at allocation");
                // SAFETY: `unbudgeted` allocated this memory with the same layout.
                unsafe { dealloc(address.as_ptr(), layout) }
            }
        }
    }
}

/// The single writer of a chunk. It is `!Send`, so it stays on its shard.
pub struct ChunkWriter {
    memory: Arc<Memory>,
    /// A copy of the memory's span, so that an append touches no other object. Its pointer makes the type `!Send`.
    span: Span,
    /// The number of bytes appended, which only grows.
    filled: usize,
    last_append_len: usize,
}

impl Prefetch for ChunkWriter {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if depth == 0 {
            let len = self.last_append_len.min(PREFETCHED_APPEND_BYTES_MAX);
            prefetch_bytes(self.span.address.as_ptr().wrapping_add(self.filled), len);
        }
    }
}

impl ChunkWriter {
    pub fn capacity(&self) -> usize {
        self.span.len
    }

    pub fn filled(&self) -> usize {
        self.filled
    }

    pub fn remaining(&self) -> usize {
        self.span.len - self.filled
    }

    /// Appends `bytes` and returns their range in the chunk. If they do not fit, appends nothing and returns `None`.
    pub fn append(&mut self, bytes: &[u8]) -> Option<Range<usize>> {
        self.append_parts(&[bytes])
    }

    /// Like `append`, but appends either all of `parts` or none of them.
    #[inline]
    pub fn append_parts(&mut self, parts: &[&[u8]]) -> Option<Range<usize>> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if len > self.remaining() {
            return None;
        }
        let start = self.filled();
        let mut end = start;
        for part in parts {
            let target = self.span.at(&(end..end + part.len()));
            // SAFETY: The range is in bounds and at or above `filled`, where only the device can be reading. An
            // in-flight write may store a torn copy of these bytes, but the block is written again after this append.
            unsafe { std::ptr::copy_nonoverlapping(part.as_ptr(), target, part.len()) };
            end += part.len();
        }
        self.filled = end;
        self.last_append_len = len;
        Some(start..end)
    }

    /// Returns the filled bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        let filled = self.filled();
        // SAFETY: The bytes below `filled` are initialized and never change. `self` keeps the memory alive.
        unsafe { std::slice::from_raw_parts(self.span.at(&(0..filled)), filled) }
    }

    /// Returns a zero-copy view of filled bytes. The lease keeps the chunk's memory alive.
    pub fn lease(&self, range: Range<usize>) -> Lease {
        assert!(range.start <= range.end && range.end <= self.filled(), "{range:?} is not filled yet");
        if range.is_empty() {
            return Lease::new();
        }
        Bytes::from_owner(LeaseOwner { memory: Arc::clone(&self.memory), range })
    }

    /// Returns the whole blocks that cover `range`, for a disk write. The last block is padded with zeros, or with
    /// bytes that are appended later.
    pub fn blocks(&self, range: Range<usize>) -> BlockLease {
        assert!(range.start < range.end && range.end <= self.filled(), "{range:?} is empty or not filled yet");
        let cover = range.start - range.start % BLOCK..range.end.next_multiple_of(BLOCK);
        let padding = self.filled.min(cover.end)..cover.end;
        // SAFETY: The range is in bounds and at or above `filled`, where only the device can be reading.
        unsafe { std::ptr::write_bytes(self.span.at(&padding), 0, padding.len()) };
        BlockLease { memory: Arc::clone(&self.memory), range: cover, local: PhantomData }
    }

    /// Returns whether a lease, block lease or in-flight operation still references the chunk.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.memory) > 1
    }
}

/// The owner behind a [`Lease`] of chunk memory.
struct LeaseOwner {
    memory: Arc<Memory>,
    range: Range<usize>,
}

impl AsRef<[u8]> for LeaseOwner {
    fn as_ref(&self) -> &[u8] {
        let start = self.memory.span.at(&self.range);
        // SAFETY: The range was below `filled` when the lease was created, so it is initialized and immutable. `memory`
        // keeps the memory alive.
        unsafe { std::slice::from_raw_parts(start, self.range.len()) }
    }
}

/// Whole blocks of a chunk, for the device to read during a write.
///
/// It does not dereference to a slice, because the writer may still append to the last block. It is `!Send`.
pub struct BlockLease {
    memory: Arc<Memory>,
    range: Range<usize>,
    local: PhantomData<*const ()>,
}

impl BlockLease {
    /// Returns the length in bytes, a multiple of `BLOCK`.
    pub fn len(&self) -> usize {
        self.range.len()
    }

    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// Returns the offset of the first block within the chunk, a multiple of `BLOCK`.
    pub fn start(&self) -> usize {
        self.range.start
    }

    /// Copies the current contents. The simulated driver uses this in place of a device read.
    pub fn copy_now(&self) -> Vec<u8> {
        let start = self.memory.span.at(&self.range);
        // SAFETY: The range is in bounds and initialized (filled, or zeroed to the end of the block). No append can run
        // concurrently, because the writer and the block lease are confined to one thread.
        unsafe { std::slice::from_raw_parts(start, self.range.len()) }.to_vec()
    }

    /// Returns the start address to pass to the kernel.
    pub(crate) fn address(&self) -> *const u8 {
        self.memory.span.at(&self.range)
    }

    /// Removes the last block from the lease and returns a copy of it in a bounce buffer. Devices that require stable
    /// writes need this, because they checksum data while it is in flight.
    pub(crate) fn take_last_block(&mut self, arena: &Arena) -> ReadBuffer {
        let last = BlockLease {
            memory: Arc::clone(&self.memory),
            range: self.range.end - BLOCK..self.range.end,
            local: PhantomData,
        };
        let mut bounce = ReadBuffer::new(arena, BLOCK);
        bounce.put(&last.copy_now());
        self.range.end -= BLOCK;
        bounce
    }
}

/// Returns the distance of a file position from the start of its block.
pub(crate) fn offset_in_block(position: u64) -> usize {
    let block = u64::from_usize(BLOCK);
    (position % block).into_usize()
}

/// Returns the size of the whole blocks that cover `len` bytes at a file position.
pub(crate) fn covering_len(position: u64, len: usize) -> usize {
    (offset_in_block(position) + len).next_multiple_of(BLOCK)
}

/// An aligned buffer that one read fills and that can then be frozen and shared.
pub struct ReadBuffer {
    memory: Memory,
    filled: usize,
}

impl ReadBuffer {
    /// Allocates `len` bytes from `arena`, or outside it if its budget is exhausted. `len` must be a multiple of
    /// `BLOCK`.
    pub fn new(arena: &Arena, len: usize) -> ReadBuffer {
        assert!(len > 0 && len.is_multiple_of(BLOCK), "read length {len} is not a positive multiple of the block size");
        let memory = Memory::from_pool(&arena.0, len).unwrap_or_else(|_| Memory::unbudgeted(len));
        ReadBuffer { memory, filled: 0 }
    }

    /// Allocates the whole blocks that cover `len` bytes at file position `position`, for `File::read_into`.
    ///
    /// # Errors
    /// [`ArenaFull`] if the allocation would exceed the budget.
    pub fn for_range(arena: &Arena, position: u64, len: usize) -> Result<ReadBuffer, ArenaFull> {
        assert!(len > 0, "read must not be empty");
        Ok(ReadBuffer { memory: Memory::from_pool(&arena.0, covering_len(position, len))?, filled: 0 })
    }

    /// Returns how many bytes the buffer counts against an arena's budget.
    pub fn allocated_bytes(&self) -> usize {
        allocation_size(self.memory.span.len)
    }

    pub fn capacity(&self) -> usize {
        self.memory.span.len
    }

    pub fn filled(&self) -> usize {
        self.filled
    }

    /// Appends `bytes`, as the simulated driver does in place of a device. Panics if they do not fit.
    pub fn put(&mut self, bytes: &[u8]) {
        let target = self.memory.span.at(&(self.filled..self.filled + bytes.len()));
        // SAFETY: The range is in bounds, and this buffer owns its memory exclusively.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), target, bytes.len()) };
        self.filled += bytes.len();
    }

    /// Converts the filled part of the buffer into `Bytes` without copying.
    pub fn freeze(self) -> Bytes {
        if self.filled == 0 { Bytes::new() } else { Bytes::from_owner(self) }
    }

    /// Returns a pointer to the `capacity() - filled()` unfilled bytes, for the kernel to write.
    pub(crate) fn spare(&mut self) -> *mut u8 {
        self.memory.span.at(&(self.filled..self.memory.span.len))
    }

    /// Returns a pointer to the filled bytes, for the kernel to read.
    pub(crate) fn address(&self) -> *const u8 {
        self.memory.span.at(&(0..self.filled))
    }

    /// Marks `count` more bytes as filled.
    ///
    /// # Safety
    /// The kernel must have written `count` bytes at `spare()`.
    pub(crate) unsafe fn advance(&mut self, count: usize) {
        assert!(count <= self.memory.span.len - self.filled, "read count exceeds the buffer's spare capacity");
        self.filled += count;
    }
}

impl AsRef<[u8]> for ReadBuffer {
    fn as_ref(&self) -> &[u8] {
        let start = self.memory.span.at(&(0..self.filled));
        // SAFETY: `put` or the kernel initialized these bytes. Both need `&mut self`, so neither can write during this
        // borrow.
        unsafe { std::slice::from_raw_parts(start, self.filled) }
    }
}

#[cfg(test)]
mod tests;
