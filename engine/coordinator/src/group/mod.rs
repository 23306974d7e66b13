//! The group coordinator, which manages the membership, assignments and committed offsets of consumer groups.
//!
//! A [`GroupCoordinator`] owns the groups of one partition of `__consumer_offsets` and stores them as [`records`].
//! A group is [`classic`] or [`modern`]. The modern types are [`consumer`], [`share`] and [`streams`], and `dispatch`
//! connects them to the coordinator.
//! `usage` keeps their totals for the metrics and the memory budget, and `cost` estimates the work of a step.

mod admin;
pub mod classic;
pub mod consumer;
mod context;
pub mod coordinator;
mod cost;
mod dispatch;
pub mod limits;
pub mod membership;
pub mod metadata;
pub mod modern;
pub mod offsets;
pub mod records;
pub mod request;
pub mod share;
pub mod streams;
mod subscription;
mod usage;

#[cfg(test)]
pub(crate) mod tests;

pub use admin::matching_states;
pub use coordinator::GroupCoordinator;
pub use membership::GroupState;
pub use records::GroupRecord;
pub use request::{GroupCommand, GroupConfig, GroupLimitGauges, GroupRequest, GroupRequestBody, GroupResponse};
pub use usage::GroupCounts;
