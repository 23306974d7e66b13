//! The coordinator for classic consumer groups, which manages membership, assignments and committed offsets.
//!
//! A group request goes to the shard that leads the group's partition of `__consumer_offsets` ([`partition`]). There,
//! [`Coordinators`] routes it to that partition's [`Coordinator`], which applies it to one [`group`]. Each call returns
//! [`Effects`]: responses to send, and [`records`] to append. A response that depends on records is produced only after
//! they are committed.
//!
//! This code performs no I/O. The caller supplies the time and random IDs with each call.

mod admin;
mod context;
pub mod coordinator;
pub mod coordinators;
pub mod group;
mod join;
pub mod limits;
mod member;
mod membership;
pub mod offsets;
pub mod partition;
pub mod records;
pub mod request;
mod subscription;
mod sync;

#[cfg(test)]
mod tests;

pub use admin::matching_states;
pub use coordinator::Coordinator;
pub use coordinators::Coordinators;
pub use partition::partition_for;
pub use records::GroupRecord;
pub use request::{
    Append, AppendNumber, Clock, Effects, GroupConfig, GroupRequest, GroupRequestBody, GroupResponse, Ticket,
};
