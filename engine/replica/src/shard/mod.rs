//! The state that belongs to a whole shard, or to the broker, rather than to one partition.
//!
//! Every partition holds its shard's `ShardContext`. Nothing here knows a partition: work for higher layers is queued
//! by partition key.
//!
//! | concern | modules |
//! | --- | --- |
//! | metadata and configs | `metadata_cache`, `cut_off` |
//! | log directories | `log_dir`, `log_dir_moves` |
//! | queues to the remote WAL | `upload_queue`, `fill_queue`, `bucket_state` |
//! | queues to the replica manager and the fetchers | `maintenance_queue`, `fetcher_updates`, `outgoing` |
//! | throttles and metrics | `replication_quota`, `metrics` |

pub mod bucket_state;
mod context;
mod cut_off;
pub mod fetcher_updates;
pub mod fill_queue;
pub mod intact_since;
pub mod log_dir;
pub(crate) mod log_dir_moves;
pub(crate) mod maintenance_queue;
mod metadata_cache;
pub mod metrics;
mod outgoing;
pub(crate) mod replication_quota;
pub mod upload_queue;

pub(crate) use context::ShardContext;
pub use cut_off::CutOff;
pub(crate) use maintenance_queue::VisitReason;
pub use metadata_cache::MetadataCache;
pub use replication_quota::{ReplicationQuota, ReplicationQuotas};
