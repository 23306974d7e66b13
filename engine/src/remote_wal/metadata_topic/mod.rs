//! The `__remote_wal_log_metadata` topic.

pub mod ordering;
pub mod writer;
