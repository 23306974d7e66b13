//! Tests of replication through the remote WAL (KIP-1176), its cost and its relays.

pub mod bucket_settings;
pub mod cost;
pub mod direct_reads;
pub mod idle_cost;
pub mod impaired_leaders;
pub mod real_stores;
pub mod relay;
pub mod remote_wal_toggle;
pub mod store_ownership;
pub mod wal_cleanup;
pub mod wal_low_load;
pub mod wal_metadata;
