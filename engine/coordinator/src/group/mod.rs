//! The group coordinator, which manages the membership, assignments and committed offsets of consumer groups.
//!
//! A [`GroupCoordinator`] owns the groups of one partition of `__consumer_offsets` and stores them as [`records`].

mod admin;
pub mod classic_group;
mod context;
pub mod coordinator;
mod join;
pub mod limits;
mod member;
mod membership;
pub mod offsets;
pub mod records;
pub mod request;
mod subscription;
mod sync;

#[cfg(test)]
mod tests;

pub use admin::matching_states;
pub use coordinator::GroupCoordinator;
pub use records::GroupRecord;
pub use request::{GroupConfig, GroupRequest, GroupRequestBody, GroupResponse};
