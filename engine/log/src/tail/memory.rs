//! The memory that the tails of a shard's logs share.
//!
//! A chunk is needed until it has been written to its segment. It then stays in a cache of recent batches, from which
//! readers are served without a copy. The cache has whatever memory the other chunks leave, and evicts the chunk that
//! was written first.
//!
//! A log that holds chunks or open files is *active*. A sweep visits only the active logs. It writes the last chunk of
//! a log that has gone quiet, and later releases everything that the log holds.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::Duration;

use sakia_io::{Arena, ArenaFull, ChunkWriter, Instant, TaskPriority, now, poll_started_at, sleep, spawn};
use sakia_protocol::ids::Offset;
use usize_cast::FromUsize;

use crate::limits::{TAIL_CHUNK_BYTES_MAX, TAIL_CHUNK_BYTES_MIN};

/// How often the active logs are visited. A log without appends for this long writes its last chunk.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A log or finalized segment that has not been used for this long closes its files. A log also releases its memory,
/// once the cache has evicted its chunks.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a chunk stays in the cache at most.
const CACHE_TIMEOUT: Duration = Duration::from_mins(5);

/// How often exhausted memory is checked again. Leases are dropped on other threads, without a notification.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The number of active logs that one attempt to reclaim memory asks to give up their tails.
const RECLAIM_LOGS: usize = 256;

/// A log as the shard's memory sees it.
pub(super) trait MemoryUser {
    /// Releases the cached chunks that end at or below `offset`.
    fn evict_below(&self, offset: Offset);

    /// Releases all chunks, or starts the writes that must precede that.
    fn give_up_tail(self: Rc<Self>);

    /// Writes and releases what is no longer used. Returns whether the log remains active.
    fn sweep(self: Rc<Self>, now: Instant) -> bool;
}

pub struct TailMemory {
    pub(crate) arena: Arena,
    /// Holds at most one chunk, outside the capacity. See [`Self::overflow_chunk`].
    overflow: Arena,
    capacity_bytes: usize,
    /// The capacity less what producer state has borrowed.
    available_bytes: Cell<usize>,
    /// The active logs, each at most once.
    active: RefCell<VecDeque<Weak<dyn MemoryUser>>>,
    is_sweeping: Cell<bool>,
    /// The cached chunks, oldest first. An entry may outlive its chunk.
    cached: RefCell<VecDeque<CachedChunk>>,
    allocated_bytes: Cell<u64>,
    last_reclaim: Cell<Option<Instant>>,
}

struct CachedChunk {
    log: Weak<dyn MemoryUser>,
    /// The offset after the chunk's last batch.
    next: Offset,
    cached_at: Instant,
}

impl TailMemory {
    pub fn new(capacity_bytes: usize) -> Self {
        Self {
            arena: Arena::with_spare(capacity_bytes, capacity_bytes).prefaulted(),
            overflow: Arena::new(usize::MAX),
            capacity_bytes,
            available_bytes: Cell::new(capacity_bytes),
            active: RefCell::default(),
            is_sweeping: Cell::new(false),
            cached: RefCell::default(),
            allocated_bytes: Cell::new(0),
            last_reclaim: Cell::new(None),
        }
    }

    /// Returns the number of bytes in use, including chunks that only leases keep alive.
    pub fn in_use(&self) -> usize {
        self.arena.in_use()
    }

    /// Returns the freed memory that has not been returned to the OS.
    pub fn spare_bytes(&self) -> usize {
        self.arena.spare_bytes()
    }

    /// Returns the total size of all chunks that have ever been allocated.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.allocated_bytes.get()
    }

    /// Returns the size of the chunk that follows a full one of `len` bytes, which was allocated when
    /// [`Self::allocated_bytes`] was `allocated_before`.
    ///
    /// A chunk should fill while all logs together fill between an eighth and half of the memory. Each log thus has a
    /// share of the memory that matches its share of the traffic, and writes are as large as the memory allows.
    pub(super) fn next_chunk_len(&self, len: usize, allocated_before: u64) -> usize {
        let allocated_meanwhile = self.allocated_bytes() - allocated_before;
        let available_bytes = u64::from_usize(self.available_bytes.get());
        let next = if allocated_meanwhile < available_bytes / 8 {
            len * 2
        } else if allocated_meanwhile > available_bytes / 2 {
            len / 2
        } else {
            len
        };
        next.clamp(TAIL_CHUNK_BYTES_MIN, TAIL_CHUNK_BYTES_MAX)
    }

    /// Leaves `percent` of the capacity unused from now on, and evicts cached chunks accordingly.
    pub fn lend(&self, percent: usize) {
        let available_bytes = self.capacity_bytes - self.capacity_bytes * percent / 100;
        if self.available_bytes.replace(available_bytes) > available_bytes {
            self.trim_cache();
        }
    }

    /// Allocates a chunk. Only a very large one may take memory that is lent, because it might never fit otherwise.
    pub(super) fn chunk(&self, len: usize) -> Result<ChunkWriter, ArenaFull> {
        let available_bytes = self.available_bytes.get();
        let in_use = self.in_use();
        if in_use + len > available_bytes && len <= available_bytes / 4 {
            return Err(ArenaFull { budget: self.capacity_bytes, in_use, requested: len });
        }
        self.arena.chunk(len).inspect(|_| self.allocated_bytes.update(|bytes| bytes + u64::from_usize(len)))
    }

    /// Allocates a chunk outside the capacity, unless the previous one is still in use.
    ///
    /// A leader with more memory per shard accepts batches that would rarely or never fit here. Followers must still
    /// append them.
    pub(super) fn overflow_chunk(&self, len: usize) -> Option<ChunkWriter> {
        if self.is_overflow_in_use() { None } else { self.overflow.chunk(len).ok() }
    }

    pub(super) fn is_overflow_in_use(&self) -> bool {
        self.overflow.in_use() > 0
    }

    /// Returns whether memory is scarce, in which case chunks shrink and the cache gives way.
    pub(super) fn is_under_pressure(&self) -> bool {
        self.in_use() > self.available_bytes.get() / 4 * 3
    }

    /// Adds a full chunk to the cache after it has been written to its segment.
    pub(super) fn cache(&self, log: Weak<dyn MemoryUser>, next: Offset) {
        self.cached.borrow_mut().push_back(CachedChunk { log, next, cached_at: poll_started_at() });
        self.trim_cache();
    }

    /// Evicts chunks until memory is no longer scarce. No tail may be borrowed.
    pub(super) fn trim_cache(&self) {
        while self.is_under_pressure() && self.evict_oldest() {}
    }

    /// Returns `false` if the cache is empty.
    fn evict_oldest(&self) -> bool {
        let Some(oldest) = self.cached.borrow_mut().pop_front() else { return false };
        if let Some(log) = oldest.log.upgrade() {
            log.evict_below(oldest.next);
        }
        true
    }

    /// Frees memory after an allocation has failed. Returns whether the allocation is worth retrying immediately.
    ///
    /// Once the cache is empty, the active logs take turns to give up their tails. Most of them must write first.
    pub(crate) fn reclaim(&self) -> bool {
        if self.evict_oldest() {
            return true;
        }
        let now = now();
        if self.last_reclaim.get().is_some_and(|last| now - last < RETRY_INTERVAL) {
            return false;
        }
        self.last_reclaim.set(Some(now));
        let total_in_use = || self.in_use() + self.overflow.in_use();
        let in_use = total_in_use();
        let mut active = self.active.borrow_mut();
        let count = active.len().min(RECLAIM_LOGS);
        for log in active.iter().take(count).filter_map(Weak::upgrade) {
            log.give_up_tail();
        }
        active.rotate_left(count);
        total_in_use() < in_use
    }

    async fn run_sweep_loop(self: Rc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let now = now();
            while self.cached.borrow().front().is_some_and(|oldest| now - oldest.cached_at >= CACHE_TIMEOUT) {
                self.evict_oldest();
            }
            self.active.borrow_mut().retain(|log| log.upgrade().is_some_and(|log| log.sweep(now)));
            self.arena.trim(now, self.available_bytes.get());
            if self.spare_bytes() == 0 && self.active.borrow().is_empty() && self.cached.borrow().is_empty() {
                break;
            }
        }
        self.is_sweeping.set(false);
    }
}

/// The registration of one log for the sweep.
pub(crate) struct Activity {
    memory: Rc<TailMemory>,
    pub(super) user: OnceCell<Weak<dyn MemoryUser>>,
    /// Since when the log has held tail memory or files, or `None` if it holds neither.
    pub(super) since: Cell<Option<Instant>>,
}

impl Activity {
    pub(crate) fn new(memory: Rc<TailMemory>) -> Self {
        Self { memory, user: OnceCell::new(), since: Cell::new(None) }
    }

    /// Registers the log for the sweep, because it holds a chunk or a file.
    #[inline]
    pub(crate) fn mark_active(&self) {
        if self.since.get().is_none() {
            self.register();
        }
    }

    fn register(&self) {
        self.since.set(Some(now()));
        self.memory.active.borrow_mut().push_back(self.user.get().expect("the writer is attached").clone());
        if !self.memory.is_sweeping.replace(true) {
            spawn(TaskPriority::Background, self.memory.clone().run_sweep_loop()).detach();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sakia_io::sim::World;

    use super::*;

    /// A log that is idle at every sweep.
    #[derive(Default)]
    struct IdleLog {
        chunks: RefCell<BTreeMap<Offset, ChunkWriter>>,
        sweeps: Cell<usize>,
    }

    impl MemoryUser for IdleLog {
        fn evict_below(&self, offset: Offset) {
            self.chunks.borrow_mut().retain(|next, _| *next > offset);
        }

        fn give_up_tail(self: Rc<Self>) {}

        fn sweep(self: Rc<Self>, _: Instant) -> bool {
            self.sweeps.set(self.sweeps.get() + 1);
            false
        }
    }

    fn run(test: impl Future<Output = ()> + 'static) {
        let world = World::new(1);
        world.block_on(&world.machine("broker"), Duration::from_hours(1), test).unwrap();
    }

    #[test]
    fn cache_evicts_the_oldest_chunk_of_any_log_once_memory_is_scarce() {
        run(async {
            let memory = TailMemory::new(4 << 20);
            let logs: [Rc<IdleLog>; 2] = Default::default();
            let cached = || logs.each_ref().map(|log| Vec::from_iter(log.chunks.borrow().keys().map(|it| it.get())));
            for (log, next) in [(0, 70), (1, 10), (1, 20), (0, 80)] {
                assert!(!memory.is_under_pressure());
                logs[log].chunks.borrow_mut().insert(Offset::new(next), memory.chunk(1 << 20).unwrap());
                memory.cache(Rc::<IdleLog>::downgrade(&logs[log]), Offset::new(next));
            }
            assert_eq!(cached(), [vec![80], vec![10, 20]]);
            memory.lend(50);
            assert_eq!(cached(), [vec![80], vec![]]);
        });
    }

    #[test]
    fn chunk_size_follows_the_share_of_the_traffic_within_limits() {
        let memory = TailMemory::new(64 << 20);
        let next_len = |len, allocated_meanwhile| {
            memory.allocated_bytes.set(allocated_meanwhile);
            memory.next_chunk_len(len, 0)
        };
        let lens = [TAIL_CHUNK_BYTES_MIN, 64 << 10, TAIL_CHUNK_BYTES_MAX];
        assert_eq!(lens.map(|len| next_len(len, 7 << 20)), [2 * TAIL_CHUNK_BYTES_MIN, 128 << 10, TAIL_CHUNK_BYTES_MAX]);
        assert_eq!(lens.map(|len| next_len(len, 20 << 20)), lens);
        assert_eq!(lens.map(|len| next_len(len, 33 << 20)), [TAIL_CHUNK_BYTES_MIN, 32 << 10, TAIL_CHUNK_BYTES_MAX / 2]);
    }

    #[test]
    fn lent_memory_is_used_only_for_very_large_chunks() {
        let memory = TailMemory::new(8 << 20);
        memory.lend(50);
        let chunks: Vec<_> = (0..8).filter_map(|_| memory.chunk(1 << 20).ok()).collect();
        assert_eq!(chunks.len(), 4);
        assert!(memory.chunk(4 << 20).is_ok());
        memory.lend(0);
        assert!(memory.chunk(1 << 20).is_ok());
    }

    #[test]
    fn sweep_visits_an_idle_log_once_and_restarts_after_it_has_stopped() {
        run(async {
            let activity = Activity::new(Rc::new(TailMemory::new(8 << 20)));
            let log = Rc::new(IdleLog::default());
            activity.user.set(Rc::<IdleLog>::downgrade(&log)).unwrap();
            for round in 1..=2 {
                activity.mark_active();
                activity.mark_active();
                sleep(2 * sakia_io::limits::SPARE_TIMEOUT).await;
                assert_eq!(log.sweeps.get(), round);
                assert!(!activity.memory.is_sweeping.get());
                activity.since.set(None);
            }
        });
    }
}
