//! Snapshots of a shard's logs, for the checkpoint files and for DescribeLogDirs.

use super::ReplicaManager;
use super::messages::{CheckpointEntry, LogSize, ShardCheckpoint};

impl ReplicaManager {
    /// Writes the checkpoint files now. Returns `false` if the process stops first.
    pub(crate) async fn write_checkpoint(&self) -> bool {
        self.context.log_dir.write_checkpoint().await
    }

    /// Returns this shard's entries for the checkpoint files.
    pub(crate) fn checkpoint_state(&self) -> ShardCheckpoint {
        let partitions = self.partitions.borrow();
        let entries = partitions.values().map(|partition| CheckpointEntry {
            topic: partition.topic().to_owned(),
            partition: partition.key().partition,
            recovery_point: partition.log().recovery_point(),
            log_start_offset: partition.log().log_start_offset(),
            high_watermark: partition.high_watermark(),
        });
        ShardCheckpoint { entries: entries.collect(), is_complete: self.reconcile_queue.are_all_logs_open() }
    }

    pub(super) fn log_sizes(&self) -> Vec<LogSize> {
        let partitions = self.partitions.borrow();
        let sizes = partitions.values().map(|partition| LogSize {
            topic: partition.topic().to_owned(),
            partition: partition.key().partition,
            bytes: partition.log().bytes(),
            lag: partition.lag(),
        });
        sizes.collect()
    }
}
