//! The broker: connections, shards, partitions, the object path, the control shard.
//!
//! Path of a batch: `connection` → `api::produce` → `shard` → `log` → (`combiner` → bucket) → `fetcher` of a follower →
//! its `shard` → `replication` (high watermark) → the answer. ARCHITECTURE.md draws it.

pub mod api;
pub mod cluster;
pub mod coordinators;
pub mod metrics;
pub mod partition;
pub mod placement;
pub mod remote_wal;
pub mod replica_fetcher;
pub mod replica_manager;
pub mod server;
pub mod tiered_storage;
