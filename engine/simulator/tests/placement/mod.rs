//! Tests of replicas and connections that move between brokers, log directories and shards.

pub mod connections;
pub mod fill;
pub mod large_cluster;
pub mod log_dir_moves;
pub mod reassignments;
pub mod shard_moves;
pub mod shards;
pub mod throttles;
