//! Opens and deletes partition directories.
//!
//! Directories and checkpoint entries are named after the topic, and a name may have belonged to a different topic id
//! before. What was read from the log directory at startup is therefore applied only to the log that it describes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use sakia_config::TopicConfig;
use sakia_io::{oneshot, random_u64, wall_clock_ms};
use sakia_log::log_dir::{PartitionDir, StrayDir, delete_partition, mark_stray, read_topic_id, restore_stray};
use sakia_log::{Log, LogError, RecoveryInfo};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use tracing::{info, warn};

use super::ReplicaManager;
use super::messages::ReplicaMessage;
use crate::partition::Partition;

const TIERED_STORAGE_DISABLED: &str =
    "the topic is tiered: set remote.log.storage.system.enable=true and remote.log.storage.url on this broker";

/// The contents of the log directory at startup, and the state that all threads share about it.
#[derive(Clone)]
pub struct LogDirState {
    /// The path of the log directory.
    pub path: PathBuf,
    /// How to recover each partition directory that existed at startup.
    pub partitions: Arc<BTreeMap<PartitionDir, RecoveryInfo>>,
    /// Set when a write or sync in the directory has failed.
    pub has_failed: Arc<AtomicBool>,
    /// The first broker epoch in which the controller knows that logs may have lost records (R3).
    pub first_unclean_broker_epoch: Arc<AtomicI64>,
    /// The number of partition directories that have been deleted.
    pub deleted_dirs: Arc<AtomicU64>,
    /// How many of the `deleted` directories no longer have entries in the checkpoint files.
    pub deleted_dirs_checkpointed: Arc<AtomicU64>,
    /// The directories that an earlier process marked as stray.
    pub strays: Arc<[StrayDir]>,
}

impl LogDirState {
    /// Returns the state of a log directory without partitions.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            partitions: Arc::default(),
            has_failed: Arc::default(),
            first_unclean_broker_epoch: Arc::new(AtomicI64::new(i64::MAX)),
            // The checkpoint files of the previous process may have entries for directories that no longer exist.
            deleted_dirs: Arc::new(AtomicU64::new(1)),
            deleted_dirs_checkpointed: Arc::default(),
            strays: Arc::default(),
        }
    }

    /// Restores a stray directory whose topic exists again, which happens after the controller was restored from an
    /// outdated backup.
    async fn restore_stray(&self, dir: &PartitionDir, key: TopicIdPartition) -> io::Result<()> {
        for stray in self.strays.iter().filter(|stray| stray.belongs_to(dir)) {
            if read_topic_id(&self.path.join(&stray.name)).await? == Some(key.topic_id) {
                warn!(dir = stray.name, "restoring a stray partition directory because its topic exists again");
                return restore_stray(&self.path, stray, dir).await;
            }
        }
        Ok(())
    }

    /// Returns whether the checkpoint files may have an entry that an earlier topic left under this directory's name.
    fn may_have_stale_checkpoint(&self, dir: &PartitionDir) -> bool {
        let deleted = self.deleted_dirs.load(Ordering::Acquire);
        self.deleted_dirs_checkpointed.load(Ordering::Acquire) < deleted || self.partitions.contains_key(dir)
    }
}

impl ReplicaManager {
    /// Returns a partition with its current config, and opens its log if necessary. Returns `None` if the topic no
    /// longer exists.
    pub(super) async fn open_partition(
        self: &Rc<Self>,
        key: TopicIdPartition,
    ) -> Result<Option<Rc<Partition>>, LogError> {
        let Some(topic) = self.with_image(|image| image.topic(&key.topic_id).cloned()) else { return Ok(None) };
        if topic.is_tiered() && !self.context.remote_reader.is_set() {
            // The log would appear to start at its first local segment, and later leaders would adopt that offset.
            let (file, reason) = (self.log_dir.path.join(&topic.name), TIERED_STORAGE_DISABLED.to_owned());
            return Err(LogError::Unreadable { file, reason });
        }
        let config = self.metadata().topic_config(&topic);
        if let Some(partition) = self.partition(&key) {
            partition.update_config(config);
            self.listeners.notify(|listener| listener.on_config_applied(&partition));
            return Ok(Some(partition));
        }
        let dir = PartitionDir { topic: topic.name.clone(), partition: key.partition };
        let (log, recovery_info) = self.open_log(&dir, key, &config).await?;
        let high_watermark = recovery_info.and_then(|info| info.high_watermark).unwrap_or(Offset::ZERO);
        let partition = Partition::new(self.context.clone(), key, &topic.name, config, log, high_watermark);
        self.partitions.borrow_mut().insert(key, partition.clone());
        self.listeners.notify(|listener| listener.on_partition_added(&partition));
        // A stale checkpoint entry must be overwritten before the log takes a role, or the next startup would apply it.
        if recovery_info.is_none() && self.log_dir.may_have_stale_checkpoint(&dir) && !self.write_checkpoint().await {
            return Err(LogError::Closed);
        }
        Ok(Some(partition))
    }

    /// Opens a log. Also returns the recovery info if the directory already belonged to this topic.
    async fn open_log(
        self: &Rc<Self>,
        dir: &PartitionDir,
        key: TopicIdPartition,
        config: &TopicConfig,
    ) -> Result<(Log, Option<RecoveryInfo>), LogError> {
        let path = self.log_dir.path.join(dir.name());
        let open_error = |error| LogError::from_open_error(&path, &error);
        let recovery_info = match read_topic_id(&path).await.map_err(open_error)? {
            Some(topic_id) if topic_id == key.topic_id => Some(self.recovery_info(dir, key)),
            Some(topic_id) => {
                self.wait_for_release(TopicIdPartition { topic_id, ..key }).await?;
                // The directory still exists if its topic was deleted while this broker was not running.
                if read_topic_id(&path).await.map_err(open_error)?.is_some() {
                    warn!(dir = %path.display(), %topic_id, "marking a deleted topic's directory as stray");
                    mark_stray(&self.log_dir.path, dir, wall_clock_ms()).await.map_err(open_error)?;
                    self.log_dir.deleted_dirs.fetch_add(1, Ordering::AcqRel);
                }
                None
            }
            None => {
                self.log_dir.restore_stray(dir, key).await.map_err(open_error)?;
                None
            }
        };
        let (config, arena) = (self.context.log_config(config), self.context.tail_memory.arena().clone());
        let log = Log::open(&path, &dir.topic, key, config, arena, recovery_info.unwrap_or_default()).await?;
        Ok((log, recovery_info))
    }

    /// Returns what the checkpoint files said about a log at startup. Falling short of that is data loss only while the
    /// controller assumes that the log is intact.
    fn recovery_info(&self, dir: &PartitionDir, key: TopicIdPartition) -> RecoveryInfo {
        let info = self.log_dir.partitions.get(dir).copied().unwrap_or_default();
        let first_unclean_broker_epoch = self.log_dir.first_unclean_broker_epoch.load(Ordering::Acquire);
        let is_registered_as_clean =
            self.metadata().broker_epoch().is_some_and(|epoch| epoch.get() < first_unclean_broker_epoch);
        RecoveryInfo { is_assumed_intact: is_registered_as_clean && self.metadata().is_eligible_leader(&key), ..info }
    }

    /// Waits until the shard that owns a deleted topic's partition no longer uses its directory.
    ///
    /// This cannot deadlock. That partition's removal was queued before the new topic was created, and waits at most
    /// for the partition to finish opening. A chain of waits therefore leads to ever older topics.
    async fn wait_for_release(self: &Rc<Self>, key: TopicIdPartition) -> Result<(), LogError> {
        let (reply, released) = oneshot();
        let is_delivered = self.deliver(self.placement.owner(&key), ReplicaMessage::Release { key, reply }).await;
        if is_delivered && released.await.is_some() { Ok(()) } else { Err(LogError::Closed) }
    }

    /// Stops a partition and deletes its directory, because its topic was deleted or its replica was reassigned.
    pub(super) async fn remove_partition(&self, key: TopicIdPartition) -> Result<(), LogError> {
        let Some(partition) = self.partition(&key) else { return Ok(()) };
        info!(topic = partition.topic(), partition = %key.partition, "deleting partition");
        self.listeners.notify(|listener| listener.on_partition_removing(&partition));
        self.listeners.notify(|listener| listener.on_resign_leadership(key));
        partition.stop();
        partition.wait_for_truncation().await;
        match partition.log().close().await {
            // The deletion is attempted even if the disk has failed.
            Ok(()) | Err(LogError::Closed | LogError::Offline(_)) => {}
            Err(error) => return Err(error),
        }
        let dir = PartitionDir { topic: partition.topic().to_owned(), partition: key.partition };
        let deleted = delete_partition(&self.log_dir.path, &dir, random_u64()).await;
        deleted.map_err(|error| LogError::Offline(format!("failed to delete {}: {error}", dir.name())))?;
        // The partition stays in the map until now, so that its directory counts as in use.
        self.partitions.borrow_mut().remove(&key);
        partition.cancel_maintenance();
        self.remove_gauges(&partition);
        self.listeners.notify(|listener| listener.on_partition_removed(&partition));
        self.log_dir.deleted_dirs.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }
}
