//! Tests of `remote.wal.ack=object`: takeovers, backfill and restore.

pub mod ack_switches;
pub mod backfill;
pub mod durability;
pub mod missing_objects;
pub mod orphaned_streams;
pub mod restore;
pub mod slow_stores;
pub mod takeover_cost;
pub mod takeovers;
pub mod zone_loss;
