//! Garbage collection of WAL objects.

pub mod by_age;
pub mod incarnations;
pub mod sequenced;
pub mod shard_queries;
