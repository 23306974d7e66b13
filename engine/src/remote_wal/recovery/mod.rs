//! Reads WAL objects to recover records that a new leader is missing.

pub mod wal_replay;
pub mod wal_scan;
