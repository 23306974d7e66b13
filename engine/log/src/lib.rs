//! The partition log, which stores a partition's record batches on the local disk.
//!
//! An append copies a validated batch into the in-memory tail. The shard's journal commits the new batches of all logs
//! with one write, and the tail is written to the segment later, in large direct writes. The combiner leases the same
//! memory for upload. Consumers and followers read from the tail or from disk.
//!
//! Start with `log/mod.rs`, which lists the parts of a [`Log`] and their invariants.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `log` | The facade, and the operations that involve several parts |
//! | `segments` | The segments, their files and indexes, syncs, and the retention policy |
//! | `tail`, `journal` | Appended batches on their way to the segments, and the shard's group commit |
//! | `read` | Fetches, the read cache, timestamp searches and salvage |
//! | `producers` | Idempotence and transactions |
//! | `cleaner` | Compaction |
//! | `deletion` | Deleting files in the background |
//! | `recovery` | Opening a log after a shutdown or a crash |
//! | `health`, `epochs`, `backfill` | Failures, leader epochs, and records that exist only in the remote WAL |
//! | `log_dir`, `checkpoint`, `inventory`, `disk_full`, `future_log` | Log directories, and moves between them |

mod backfill;
pub mod checkpoint;
pub mod cleaner;
mod config;
mod deletion;
mod disk_full;
mod epochs;
mod error;
mod files;
pub mod future_log;
mod health;
pub mod inventory;
mod journal;
pub mod limits;
mod log;
pub mod log_dir;
mod metrics;
pub mod producers;
mod read;
mod recovery;
mod segments;
mod tail;
#[cfg(test)]
mod tests;
mod version_check;
mod walk;

pub use backfill::StagedBatches;
pub use config::{DeletedRecords, LogConfig};
pub use disk_full::{DISK_FULL_RETRY_INTERVAL, DiskFullFlag};
pub use error::{AppendError, LogError, ReplicaAppendError, is_resource_exhausted};
pub use future_log::{CopyStep, FutureLog, SwitchError};
pub use health::LogListener;
pub use journal::{Journal, JournalRegistry};
pub use log::{AppendKind, DetachedLog, EvictableSegment, GapPolicy, Log, LogAppendInfo, LogReset, LogResources};
pub use metrics::LogMetrics;
pub use producers::txn_index::AbortedTxn;
pub use producers::{AppendOrigin, ProducerBudget, ProducerMemory, has_transactional_batch, snapshot, txn_index};
pub use read::{AtLeastOne, LogRead, ReadBounds, ReadCache, ReadCacheMetrics, ReaderKind, TimestampQuery};
pub use recovery::{RecoveryInfo, ShutdownKind};
pub use segments::{ClosedSegment, OpenFiles, index, retention, segment};
pub use tail::{LeasedBatches, TailFull, TailMemory};
pub use version_check::{UnsupportedFile, check_versions};
