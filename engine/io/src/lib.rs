//! Sakia's thread-per-core async runtime: tasks, timers, randomness, buffers, files and sockets.
//!
//! A *shard* is one single-threaded executor on top of one driver. The modules fit together as follows:
//!
//! - [`driver`] defines the interface to the environment. `linux` implements it for production, with io_uring or
//!   with epoll and a thread pool, and `sim` implements it for deterministic simulation.
//! - `executor` schedules tasks, timers and I/O operations on any driver, and `shard` runs the executor.
//!   `poll_monitor` gives each task a time slice, and detects the tasks that stall a shard.
//! - `memory` provides aligned chunks and zero-copy leases.
//! - `file`, `net` and [`fs`] provide completion-based I/O with owned buffers. `disk_progress` notices when
//!   it hangs.
//! - `resolver` looks up host names, for shards and for all other threads.
//! - `mailbox`, `oneshot` and `signal` communicate between shards and threads.
//!
//! Code above this crate never reads a clock, generates random numbers or accesses the disk or network directly. A
//! simulation can therefore be replayed from its seed. `unsafe` is allowed only in `memory` and `linux`.
//!
//! # Example
//!
//! The same code runs on a real shard and, as here with the `sim` feature, in virtual time.
//!
//! ```
//! use std::time::Duration;
//!
//! use sakia_io::sim::World;
//! use sakia_io::{TaskPriority, now, sleep, spawn};
//!
//! let world = World::new(1);
//! let slept = world.block_on(&world.machine("broker"), Duration::from_hours(2), async {
//!     let started_at = now();
//!     spawn(TaskPriority::Foreground, sleep(Duration::from_hours(1))).await;
//!     now() - started_at
//! });
//! assert!(slept.is_ok_and(|slept| slept >= Duration::from_hours(1)));
//! ```

mod blocking;
mod descriptors;
mod disk_progress;
pub mod driver;
mod executor;
mod file;
pub mod fs;
pub mod host;
mod instant;
pub mod limits;
mod linux;
pub mod log_rate_limiter;
mod mailbox;
mod memory;
mod net;
mod oneshot;
mod operation;
pub mod permissions;
mod poll_monitor;
mod preflight;
mod resolver;
mod shard;
mod shortages;
mod signal;
#[cfg(feature = "sim")]
pub mod sim;
mod slab;
pub mod sync;
mod task;
mod time;
pub mod user_file;

pub use blocking::blocking;
pub use descriptors::DescriptorBudget;
pub use disk_progress::poll_disk_progress;
pub use file::{File, OpenOptions};
pub use instant::Instant;
pub use linux::selection::{
    DriverKind, FALLBACK_WARNING, driver_in_use, fallback_cause, probe_io_uring, probe_io_uring_calls, select_driver,
};
pub use linux::{
    disable_direct_io, disable_huge_pages, limit_free_memory, limit_process_memory, raise_open_files_limit,
    release_free_memory, set_thread_cpus, start_dirty_page_monitor,
};
pub use log_rate_limiter::LogRateLimiter;
pub use mailbox::{Closed, Receiver, Sender, TrySendError, mailbox};
pub use memory::{
    Arena, ArenaFull, BLOCK, BlockLease, ChunkWriter, Lease, ReadBuffer, prefetch, start_prefault_thread,
};
pub use net::{DetachedStream, Listener, Stream};
pub use oneshot::{OneshotReceiver, OneshotSender, oneshot};
pub use poll_monitor::{attribute_stall, maybe_yield, poll_started_at, should_yield, take_longest_poll};
pub use preflight::{IoUringError, PreflightError, preflight, write_remedy};
pub use resolver::{Resolution, Resolver};
pub use sakia_rate_limiter::{Backoff, RateLimiter, WindowedSum};
pub use shard::{
    DriverSpawner, Shard, ShardHandle, ShardMain, ShardSpec, ShardStatus, Spawner, ThreadSpawner, with_bulk_threads,
};
pub use signal::Signal;
pub use task::{Task, TaskPriority, spawn, try_join_bounded, yield_now, yield_to_io};
pub use time::{
    Elapsed, Sleep, blocking_clock, fill_random, idle_time, in_shard, now, random_bytes, random_u64, shard_name, sleep,
    sleep_until, thread_usage, timeout, wall_clock_ms, with_jitter,
};
