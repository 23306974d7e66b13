//! Replication through an object store (KIP-1176).

pub mod combiner;
pub mod cost_meter;
pub mod downloader;
pub mod gc;
pub mod metadata_topic;
pub mod object_ack;
pub mod recovery;
pub mod unclean_recovery;
