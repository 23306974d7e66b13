//! The group coordinator, which manages the membership, assignments and committed offsets of consumer groups.
//!
//! A [`GroupCoordinator`] owns the groups of one partition of `__consumer_offsets` and stores them as [`records`].
//! `usage` keeps their totals for the metrics and the memory budget, and `cost` estimates the work of a step.

mod admin;
pub mod classic;
pub mod consumer;
mod context;
pub mod coordinator;
mod cost;
pub mod limits;
pub mod membership;
pub mod offsets;
pub mod records;
pub mod request;
mod subscription;
mod usage;

#[cfg(test)]
mod tests;

pub use admin::matching_states;
pub use coordinator::GroupCoordinator;
pub use membership::GroupState;
pub use records::GroupRecord;
pub use request::{GroupConfig, GroupLimitGauges, GroupRequest, GroupRequestBody, GroupResponse};
pub use usage::GroupCounts;
