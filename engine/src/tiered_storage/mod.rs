//! Tiered storage (KIP-405): closed segments in a slow store, known to every broker by `__remote_log_metadata`.
//!
//! Path of a segment: closed at its leader → parts and contents in the store (`sakia_remote::tier`) → events → [`index`] at every replica →
//! it may leave the disks → [`expiry`] ends it. Path of a read: below the local start → [`index`] says which segment → [`reads`] has its
//! parts in memory, or gets them → [`batches`] picks what was asked for. Which parts a segment has is known from [`files`] after a restart.
//! What partitions do with this is in `shard/partition/tiering` (copy, delete) and `shard/partition/tier` (read); who tells and reads the
//! metadata topic is `shard/tier`.
//!
//! Invariant: a record leaves the disks only once every replica that asks can find it in the store.

pub mod batches;
pub mod copier;
pub mod expiration;
pub mod index_cache;
pub mod limits;
pub mod lru;
pub mod metadata_topic;
pub mod metrics;
pub mod orphan_cleanup;
pub mod prefetch;
pub mod quota;
pub mod read_cache;
pub mod reader;
pub mod retry;
pub mod segment_catalog;
mod store;
pub mod task_metrics;
pub mod transactions;

pub use index_cache::ContentsFiles;
pub use quota::Quota;
pub use read_cache::{Got, TierReads};
pub use retry::patiently;
pub use segment_catalog::{TierIndex, Tiered};
pub(crate) use store::SharedTier;
pub use store::TierStore;
