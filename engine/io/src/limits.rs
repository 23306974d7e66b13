//! The runtime's limits, and what happens when each is reached.

use std::time::Duration;

/// The maximum number of tasks run before the executor polls for completions and timers again.
pub const RUN_TASKS_MAX: usize = 128;
/// The time after which the executor polls for completions and timers again, even if tasks are still ready.
pub const RUN_TIME_MAX: Duration = Duration::from_micros(500);
/// The time for which one poll of a task may run before `maybe_yield` yields.
pub const TASK_TIME_SLICE: Duration = Duration::from_micros(500);
/// `maybe_yield` also yields after this many calls in one poll. Simulated time does not advance during a poll, so
/// this is how the simulator reaches the yields.
pub const TASK_STEPS_MAX: u32 = 1024;
/// A poll that uses the CPU for this long is logged as a stall.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(25);
/// A shard leaves its buffered writes to a pool for about this long after one has taken [`STALL_THRESHOLD`], or after
/// the kernel was last seen to throttle writers.
pub const WRITE_OFFLOAD_PERIOD: Duration = Duration::from_secs(5);
/// How often the host's dirty pages are compared with the level at which the kernel throttles writers.
pub const DIRTY_PAGES_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// When both priorities have ready tasks, one background task runs after this many foreground tasks.
pub const FOREGROUND_PER_BACKGROUND: usize = 8;

/// The scheduler time slice of bulk threads. It is well above the default of 0.7 to 3 ms, so other threads run first.
/// When all CPUs are busy, a bulk thread waits about this long to be scheduled.
pub const BULK_TIME_SLICE: Duration = Duration::from_millis(10);

/// The size of the io_uring submission queue. When it is full, queued entries are submitted before more are added.
pub const RING_ENTRIES: u32 = 1024;
/// The size of the io_uring completion queue. The kernel buffers any overflow until the next poll.
pub const RING_COMPLETIONS: u32 = 8192;
/// The maximum number of ready sockets that one `epoll_wait` returns. The next call returns the others.
pub const EPOLL_EVENTS_MAX: usize = 256;
/// The maximum number of threads that read, write and sync files for one shard on the epoll driver. They start on
/// demand. Further operations queue, and the number of tasks and the memory budgets bound that queue.
pub const DISK_THREADS_MAX: usize = 16;
/// The maximum number of buffers in one vectored send (`IOV_MAX`). The remainder is sent by the next call.
pub const SEND_PARTS_MAX: usize = 1024;
/// The `listen` backlog. The kernel lowers it to `net.core.somaxconn`, and delays new connections while it is full.
pub const LISTEN_BACKLOG: i32 = 65_535;
/// How long an address has to accept a connection before the host's next address is tried as well (RFC 8305).
pub const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The delay after a failed lookup that was to confirm the address of an open connection.
pub const CONFIRMATION_BACKOFF: Duration = Duration::from_secs(1);
/// How long to back off from accepting when the process is out of file descriptors. Clients wait in the backlog.
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The process-wide pools for blocking closures and file system calls each have one thread per CPU, but at least this
/// many. Calls queue when all threads are busy. Each call belongs to a task, so the number of tasks bounds the queue.
pub const BLOCKING_THREADS_MIN: usize = 4;
/// The maximum number of threads for DNS lookups, which can wait for seconds without using a CPU. They start on demand.
/// Further lookups queue, at most one for each name.
pub const RESOLVER_THREADS_MAX: usize = 64;

/// The size of each shard's arena for disk reads. When it is exhausted, each read allocates its own buffer.
pub const READ_ARENA_BYTES: usize = 32 << 20;
/// Read buffers outside the arena use `mmap` from this size up, so that freeing them returns the memory to the OS.
/// Smaller buffers use the heap, because their number could exceed `vm.max_map_count`.
pub const MAPPED_BYTES_MIN: usize = 256 << 10;
/// The maximum length of one read. Callers must split longer reads.
pub const READ_BYTES_MAX: usize = 1 << 30;
/// The number of free 2 MiB regions that an arena always keeps. Further regions are returned to the OS.
pub const FREE_REGIONS_MAX: usize = 8;
/// Spare memory that an arena has not needed for this long is returned to the OS. In a virtual machine, mapping memory
/// can cost more CPU time than filling it with records, so a load that pauses must not have to repeat that.
pub const SPARE_TIMEOUT: Duration = Duration::from_mins(5);
/// The most regions that an arena returns at once after that time, because its shard does nothing else meanwhile.
pub const EXPIRED_REGIONS_PER_TRIM: usize = 32;
/// The most regions that an arena has prefaulted ahead of their use. An arena that grows faster faults in its own.
pub const PREFAULTED_REGIONS_MAX: usize = 4;
/// The capacity of the prefault thread's queue. When it is full, an arena requests its region again later.
pub const PREFAULT_QUEUE_MAX: usize = 256;
const _: () =
    assert!(PREFAULTED_REGIONS_MAX <= FREE_REGIONS_MAX, "an arena must keep the regions that it has requested");

/// The minimum open-file limit for a broker's connections, segments and indexes. The broker does not start with less.
pub const OPEN_FILES_MIN: u64 = 4096;
