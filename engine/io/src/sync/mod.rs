//! Synchronization primitives for the tasks of one shard. None of them is `Send`.

pub mod join;
pub mod local_mutex;
pub mod notify;
pub mod select;
pub mod semaphore;
