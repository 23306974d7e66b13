//! Tests of tiered storage (KIP-405).

pub mod disabling;
pub mod eviction;
pub mod remote_read_amplification;
pub mod remote_reads;
pub mod tier;
pub mod tier_crafted_segments;
pub mod tier_events;
pub mod tier_metadata_durability;
pub mod tier_steps;
pub mod unclean_election;
