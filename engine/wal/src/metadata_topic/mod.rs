//! The `__remote_wal_log_metadata` topic.

pub(super) mod ordering;
pub mod writer;
