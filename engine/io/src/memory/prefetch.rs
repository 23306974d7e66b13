//! Loads an object graph into the CPU's cache ahead of its use.
//!
//! The state of one partition is a few objects that point to each other. With thousands of partitions, each is a cache
//! miss, and a miss cannot begin before the previous one has yielded its address. A loop over partitions therefore
//! works as a pipeline: while it handles one item, [`prefetch_ahead`] loads the next few items, each one pointer
//! deeper than in the previous step. The misses then overlap with each other and with useful work.

use std::cell::RefCell;
use std::rc::Rc;

const CACHE_LINE_BYTES: usize = 64;

/// A value that points to memory which is about to be used. Prefetching has no effect other than on speed.
pub trait Prefetch {
    /// Starts to load what is `depth` pointers beyond those in this value. Anything less deep is read to find it.
    fn prefetch(&self, depth: usize);
}

/// Prefetches the items that follow `items[current]`. Call this before handling each item, in order.
#[inline(always)]
pub fn prefetch_ahead<T: Prefetch>(items: &[T], current: usize) {
    // With a constant depth, each call compiles to a few loads and prefetch instructions.
    prefetch_item::<0>(items.get(current + 5));
    prefetch_item::<1>(items.get(current + 4));
    prefetch_item::<2>(items.get(current + 3));
    prefetch_item::<3>(items.get(current + 2));
}

/// Like [`prefetch_ahead`], but goes one pointer deeper, to the buffers to which an append will write.
#[inline(always)]
pub fn prefetch_ahead_of_append<T: Prefetch>(items: &[T], current: usize) {
    prefetch_ahead(items, current);
    prefetch_item::<4>(items.get(current + 1));
}

#[inline(always)]
fn prefetch_item<const DEPTH: usize>(item: Option<&impl Prefetch>) {
    if let Some(item) = item {
        item.prefetch(DEPTH);
    }
}

/// Implements [`Prefetch`] for a pointer to a value whose own pointers need not be followed.
#[inline(always)]
pub fn prefetch_leaf<T>(value: &T, depth: usize) {
    if depth == 0 {
        prefetch_bytes(std::ptr::from_ref(value).cast(), size_of::<T>());
    }
}

/// Implements [`Prefetch`] for a pointer to `value`.
#[inline(always)]
pub fn prefetch_target<T: Prefetch>(value: &T, depth: usize) {
    match depth.checked_sub(1) {
        Some(depth) => value.prefetch(depth),
        None => prefetch_leaf(value, 0),
    }
}

/// Implements [`Prefetch`] for the place to which the next element will be pushed after `elements`.
#[inline(always)]
pub fn prefetch_next_slot<T>(elements: &[T], depth: usize) {
    if depth == 0 {
        prefetch_bytes(elements.as_ptr_range().end.cast(), size_of::<T>());
    }
}

/// Starts to load the first few cache lines of `elements`.
#[inline(always)]
pub fn prefetch_slice<T>(elements: &[T]) {
    prefetch_bytes(elements.as_ptr().cast(), size_of_val(elements).min(4 * CACHE_LINE_BYTES));
}

/// Starts to load the cache lines of a range of addresses, which need not be valid.
#[inline(always)]
pub(super) fn prefetch_bytes(start: *const u8, len: usize) {
    for line in 0..len.div_ceil(CACHE_LINE_BYTES) {
        prefetch_line(start.wrapping_add(line * CACHE_LINE_BYTES));
    }
    prefetch_line(start.wrapping_add(len.saturating_sub(1)));
}

#[inline(always)]
fn prefetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: Every x86-64 CPU has the instruction, and it cannot fault.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: The instruction cannot fault, and changes neither memory nor registers.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{0}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}

impl<T: Prefetch> Prefetch for Rc<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if depth == 0 {
            // The reference counts precede the value.
            prefetch_line(Rc::as_ptr(self).cast::<u8>().wrapping_sub(2 * size_of::<usize>()));
        }
        prefetch_target(&**self, depth);
    }
}

impl<T: Prefetch> Prefetch for Option<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Some(value) = self {
            value.prefetch(depth);
        }
    }
}

impl<T: Prefetch> Prefetch for RefCell<T> {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        if let Ok(value) = self.try_borrow() {
            value.prefetch(depth);
        }
    }
}
