//! Replication through an object store (KIP-1176).

pub mod combiner;
mod cost_meter;
mod downloader;
pub mod gc;
pub mod messages;
pub mod metadata_topic;
pub mod metrics;
pub mod object_ack;
pub mod recovery;
mod service;
mod slice_reader;
mod tiered_view;
mod unclean_recovery;
pub(crate) mod upload_queue;

pub use service::RemoteWal;
