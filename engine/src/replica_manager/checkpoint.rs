//! Snapshots of a shard's logs, for the checkpoint files and for DescribeLogDirs.

use std::rc::Rc;

use sakia_protocol::ids::{Offset, TopicIdPartition};

use super::ReplicaManager;
use super::messages::{CheckpointEntry, LogSize, ShardCheckpoint};
use crate::partition::Partition;
use crate::partition::log_dir_moves::LogDirMove;

impl ReplicaManager {
    /// Writes the checkpoint files that cover `partitions`. Returns `false` if a directory fails or the process stops.
    pub(crate) async fn write_checkpoints(&self, partitions: &[Rc<Partition>]) -> bool {
        for log_dir in &self.log_dir_handles {
            let is_needed = partitions.iter().any(|partition| partition.log_dir().index == log_dir.index);
            if is_needed && !log_dir.write_checkpoint().await {
                return false;
            }
        }
        true
    }

    /// Returns this shard's entries for the checkpoint files of the directory at position `log_dir` of `log.dirs`.
    pub(crate) fn checkpoint_state(&self, log_dir: usize) -> ShardCheckpoint {
        let partitions = self.partitions.borrow();
        let in_dir = partitions.values().filter(|partition| partition.log_dir().index == log_dir);
        let entries = in_dir.map(|partition| CheckpointEntry {
            topic: partition.topic().to_owned(),
            partition: partition.key().partition,
            recovery_point: partition.log().recovery_point(),
            log_start_offset: partition.log().log_start_offset(),
            high_watermark: partition.high_watermark(),
        });
        let is_complete = self.reconcile_queue.is_caught_up_without_failures() && !self.has_unopened_log(log_dir);
        ShardCheckpoint { entries: entries.collect(), is_complete }
    }

    /// Returns whether a log that was in the directory at startup is assigned to this shard but has not been opened. A
    /// log is opened only once its partition has a leader.
    fn has_unopened_log(&self, log_dir: usize) -> bool {
        let partitions = self.partitions.borrow();
        self.log_dirs.all()[log_dir].at_startup.topic_ids.iter().any(|(dir, topic_id)| {
            let key = TopicIdPartition { topic_id: *topic_id, partition: dir.partition };
            self.placement.owner(&key) == self.id && !partitions.contains_key(&key) && self.is_assigned(&key)
        })
    }

    pub(super) fn log_sizes(&self) -> Vec<LogSize> {
        let mut sizes = Vec::new();
        for (&key, partition) in self.partitions.borrow().iter() {
            let (log, log_dir, topic) = (partition.log(), partition.log_dir().index, partition.topic().to_owned());
            if let Some(LogDirMove { to, copied }) = self.log_dirs.moves.get(&key).filter(|it| it.to != log_dir) {
                let (bytes, end) = copied.unwrap_or((0, Offset::ZERO));
                let lag = (log.log_end_offset().get() - end.get()).max(0);
                sizes.push(LogSize { log_dir: to, topic: topic.clone(), key, bytes, lag, is_future: true });
            }
            sizes.push(LogSize { log_dir, topic, key, bytes: log.bytes(), lag: partition.lag(), is_future: false });
        }
        sizes
    }
}
