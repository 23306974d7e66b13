//! Backs up the logs of compacted topics, which can use neither tiered storage nor `remote.wal.ack=object`.
//!
//! Each leader uploads a full backup of its log and then incremental ones (`writer`), which together form a `chain` of
//! objects. One broker deletes the chains of topics that no longer need them (`gc`).

pub(crate) mod chain;
mod gc;
mod writer;

pub use gc::LogBackupCollector;
pub use writer::LogBackupWriter;
