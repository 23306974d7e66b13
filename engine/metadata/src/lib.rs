//! The cluster metadata image and the events that change it.
//!
//! The controller produces [`Event`]s, and every broker applies them to its own [`Image`]. This crate performs no
//! I/O and knows nothing about Raft. [`feature`] defines the level that determines which formats a cluster writes,
//! and [`cluster_limit`] bounds the size of the metadata.

pub mod acl;
pub mod client_quota;
pub mod cluster_limit;
pub mod cordon;
pub mod event;
pub mod feature;
pub mod image;
pub mod impairment;
pub mod leader_ranking;
mod migration;
pub mod producer_ids;
pub mod read_replica;
mod reassignment;
pub mod relay;
pub mod replica_sets;
pub mod restore;
pub mod scram;
pub mod store_capability;
pub mod store_claim;
mod takeover;
pub mod timeline;

pub use event::Event;
pub use image::Image;
pub use read_replica::READ_REPLICA_FEATURE;
