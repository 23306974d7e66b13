//! The members of the controller quorum and the messages between them. See docs/design/quorum.md.
//!
//! The Raft membership in the metadata log lists the voters and observers, each as a [`member::Member`].
//!
//! - `voters` wraps and validates Raft messages, and `voting` passes them to Raft.
//! - `announce` founds a quorum, or reports this node to the leader of an existing one.
//! - `plan` decides which membership change is due, and `changes` makes it on the leader.
//! - `voter_directories` detects lost disks until the membership records each voter's storage ID.

pub(crate) mod announce;
pub(crate) mod changes;
pub(crate) mod member;
mod plan;
pub(crate) mod voter_directories;
pub(crate) mod voters;
pub(crate) mod voting;
