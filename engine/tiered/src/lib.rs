//! Tiered storage (KIP-405): closed log segments in an object store, tracked in `__remote_log_metadata`.
//!
//! Each shard runs one [`TieredStorage`] service. Partitions reach it only through
//! [`sakia_replica::partition::remote_reader::RemoteReader`].
//!
//! - **Upload.** The leader's `copier` uploads a closed segment as several part objects and one manifest object,
//!   and publishes events to the `metadata_topic`. Every replica applies the events to its
//!   `segment_catalog`, and may then delete its local segment.
//! - **Deletion.** The leader's `expiration` deletes remote segments by retention, and `deleted_topics` deletes what the
//!   leaders of a deleted topic have left behind.
//! - **Disabling.** Before the remote segments of a topic are deleted, `disabling` has each replica download what
//!   `local_retention` keeps, and what other replicas have on their disks.
//! - **Repair.** `rebuild` derives the events from the objects in the store, after the metadata topic has lost them.
//!   A leader that finds `gaps` in its log does so by itself.
//! - **Reads.** The `reader` finds the segment in the catalog and gets its records from the `read_cache`, which
//!   downloads them with ranged GETs. `read_ahead` decides how much is downloaded before a consumer asks for it. The
//!   `index_cache` keeps segment manifests on disk across restarts.
//!
//! Invariant: a record is deleted from the local log only after every replica can find it in tiered storage.
//! See docs/design/tiered-storage.md.

pub mod batches;
mod copier;
mod cost_attribution;
mod deleted_topics;
mod disabling;
mod error;
mod expiration;
mod gaps;
mod index_cache;
mod leader_task;
mod local_retention;
mod metadata_topic;
mod metrics;
mod partitions;
mod read_ahead;
mod read_cache;
mod reader;
pub mod rebuild;
mod retention;
mod retry;
mod segment_catalog;
mod service;
mod store;
mod task_metrics;

pub use cost_attribution::{ClientCostMetrics, CostAttribution};
pub use metrics::TieredStorageMetrics;
pub use retry::with_retry;
pub use segment_catalog::{ApplyOutcome, RemoteSegment, SegmentCatalog, matching_end_offset};
pub use service::TieredStorage;
pub use store::{TieredStorageResources, TieredStoreFactory};
