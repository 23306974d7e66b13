//! The delivery of records to share groups (KIP-932). See docs/design/share-groups.md.
//!
//! A *share-partition* is one group's view of one partition. The partition's [`leader`] locks its records for members
//! and applies their acknowledgements. It stores the outcome at a [`ShareCoordinator`], which owns one partition of
//! `__share_group_state`. The groups' membership is in [`crate::group::share`].

mod coordinator;
pub mod leader;
mod records;
mod state;
mod state_api;

#[cfg(test)]
mod tests;

pub use coordinator::{PartitionCheck, ShareCoordinator, StateOperation, StateRequest};
pub use records::SnapshotRecord;
pub use state::{DeliveryState, SharePartitionKey, ShareSnapshot, ShareState, StoredDelivery};
pub use state_api::{StateApi, StateReport, StateResult, WirePartition};

/// The start offset on the wire of a share-partition whose leader has not applied `share.auto.offset.reset` yet.
pub const UNKNOWN_START_OFFSET: i64 = -1;
