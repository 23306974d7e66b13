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
pub mod expiry;
pub mod files;
pub mod index;
pub mod limits;
mod patience;
pub mod quota;
pub mod reads;
mod store;
pub mod transactions;

pub use files::ContentsFiles;
pub use index::{TierIndex, Tiered};
pub use patience::patiently;
pub use quota::{Quota, QuotaSettings};
pub use reads::{Got, TierReads};
pub(crate) use store::SharedTier;
pub use store::TierStore;
