//! Backs up the metadata image, the committed offsets and the compacted topics to the object store, from which
//! [`crate::restore`] rebuilds a cluster that has lost all of its disks.
//!
//! Shard 0 of each broker backs up the image (`metadata`) and the offsets of the groups that the broker coordinates
//! (`offsets`), and each shard the compacted logs that it leads (`logs`), whenever they have changed.
//!
//! # Invariants
//! - Backups are ordered by the version of their contents, and not by the time of their upload. A stale writer can
//!   therefore add an old backup, but can neither replace nor delete a newer one (`retention`).
//! - A partition is in a backup before it acknowledges a record with `remote.wal.ack=object`.
//!
//! See docs/design/backup.md.

pub mod format;
mod key;
pub(crate) mod logs;
mod metadata;
mod metrics;
mod offsets;
mod retention;
mod store;

use std::time::Duration;

pub use key::{BackupKeySpace, OffsetsKind};
pub use logs::{LogBackupCollector, LogBackupWriter};
pub use metadata::{BackupRequest, MetadataBackupClient, MetadataBackupWriter};
pub use metrics::BackupMetrics;
pub use offsets::{ChangedOffsetsRequest, OffsetsBackupWriter, OffsetsTrackers};
pub use store::{BackupStoreFactory, BackupStores};

/// How often the writers check for changes, unless `backup.interval.ms` is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
