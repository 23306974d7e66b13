//! Opens and deletes partition directories.
//!
//! Directories and checkpoint entries are named after the topic, and a name may have belonged to a different topic id
//! before. What was read from the log directory at startup is therefore applied only to the log that it describes.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use sakia_config::TopicConfig;
use sakia_io::fs::is_disk_full;
use sakia_io::{TaskPriority, oneshot, random_u64, spawn, timeout, wall_clock_ms};
use sakia_log::log_dir::{PartitionDir, delete_partition, mark_stray, read_topic_id, restore_stray};
use sakia_log::{DISK_FULL_RETRY_INTERVAL, Log, LogError, RecoveryInfo};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use tracing::{info, warn};

use super::ReplicaManager;
use super::messages::ReplicaMessage;
use crate::partition::Partition;
use crate::partition::log_dir::{LogDirHandle, LogDirState, LogDirs};

const TIERED_STORAGE_DISABLED: &str =
    "the topic is tiered: set remote.log.storage.system.enable=true and remote.log.storage.url on this broker";

/// Restores a stray directory whose topic exists again, which happens after the controller was restored from an
/// outdated backup.
async fn restore_stray_of(log_dirs: &LogDirs, dir: &PartitionDir, key: TopicIdPartition) -> io::Result<()> {
    let Some((index, stray)) = log_dirs.restorable_stray(&key, dir) else { return Ok(()) };
    warn!(dir = stray.name, "restoring a stray partition directory because its topic exists again");
    restore_stray(&log_dirs.all()[index].path, stray, dir).await
}

/// Returns whether the checkpoint files may have an entry that an earlier topic left under this directory's name.
fn may_have_stale_checkpoint(log_dir: &LogDirState, dir: &PartitionDir) -> bool {
    let deleted = log_dir.deleted_dirs.load(Ordering::Acquire);
    log_dir.deleted_dirs_checkpointed.load(Ordering::Acquire) < deleted
        || log_dir.at_startup.partitions.contains_key(dir)
}

impl ReplicaManager {
    /// Returns a partition with its current config, and opens its log if necessary. Returns `None` if the topic no
    /// longer exists.
    pub(super) async fn open_partition(
        self: &Rc<Self>,
        key: TopicIdPartition,
    ) -> Result<Option<Rc<Partition>>, LogError> {
        if self.partition(&key).is_some_and(|partition| partition.log().is_closed()) {
            // The replica was assigned again after its deletion had failed on a full disk.
            self.remove_partition(key).await?;
        }
        let Some(topic) = self.with_image(|image| image.topic(&key.topic_id).cloned()) else { return Ok(None) };
        let dir = PartitionDir { topic: topic.name.clone(), partition: key.partition };
        let is_cordoned = |path: &Path| self.metadata().is_log_dir_cordoned(path);
        let log_dir = &self.log_dir_handles[self.locations.assign(key, &dir, is_cordoned)];
        if topic.is_tiered() && !self.context.remote_reader.is_set() {
            // The log would appear to start at its first local segment, and later leaders would adopt that offset.
            let (file, reason) = (log_dir.state().path.join(&topic.name), TIERED_STORAGE_DISABLED.to_owned());
            return Err(LogError::Unreadable { file, reason });
        }
        let config = self.metadata().topic_config(&topic);
        if let Some(partition) = self.partition(&key) {
            partition.update_config(config);
            self.listeners.notify(|listener| listener.on_config_applied(&partition));
            return Ok(Some(partition));
        }
        let opened = self.open_log(log_dir, &dir, key, &config).await;
        let (log, recovery_info) = opened.inspect_err(|error| report_disk_failure(log_dir, key, error))?;
        if recovery_info.is_none() || self.log_dirs.is_superseded(log_dir.state(), &key, &dir) {
            let index = self.with_image(|image| image.index);
            self.log_dirs.add_to_inventory(log_dir.state(), key, index).await;
        }
        let high_watermark = recovery_info.and_then(|info| info.high_watermark).unwrap_or(Offset::ZERO);
        let partition = Partition::new(self.context.clone(), key, config, log, log_dir.clone(), high_watermark);
        self.partitions.borrow_mut().insert(key, partition.clone());
        self.listeners.notify(|listener| listener.on_partition_added(&partition));
        // A stale checkpoint entry must be overwritten before the log takes a role, or the next startup would apply it.
        if recovery_info.is_none()
            && may_have_stale_checkpoint(log_dir.state(), &dir)
            && !log_dir.write_checkpoint().await
        {
            return Err(LogError::Closed);
        }
        Ok(Some(partition))
    }

    /// Opens a log. Also returns the recovery info if the directory already belonged to this topic.
    async fn open_log(
        self: &Rc<Self>,
        handle: &LogDirHandle,
        dir: &PartitionDir,
        key: TopicIdPartition,
        config: &TopicConfig,
    ) -> Result<(Log, Option<RecoveryInfo>), LogError> {
        let log_dir = handle.state();
        let path = log_dir.path.join(dir.name());
        let open_error = |error| LogError::from_open_error(&path, &error);
        if log_dir.pending_strays().contains_key(dir) {
            return Err(LogError::DiskFull(format!("{} is a stray log that could not be renamed yet", path.display())));
        }
        let recovery_info = match read_topic_id(&path).await.map_err(open_error)? {
            Some(topic_id) if topic_id == key.topic_id => Some(self.recovery_info(log_dir, dir, key)),
            Some(topic_id) => {
                self.wait_for_release(TopicIdPartition { topic_id, ..key }).await?;
                // The directory still exists if its topic was deleted while this broker was not running.
                if read_topic_id(&path).await.map_err(open_error)?.is_some() {
                    warn!(dir = %path.display(), %topic_id, "marking a deleted topic's directory as stray");
                    mark_stray(&log_dir.path, dir, wall_clock_ms()).await.map_err(open_error)?;
                    log_dir.on_dir_removed(dir);
                }
                None
            }
            // A new replica starts empty. A stray log of its partition is from an earlier assignment.
            None if self.with_image(|image| {
                image.partition(&key).is_some_and(|record| record.is_adding(self.config.node_id))
            }) =>
            {
                None
            }
            None => {
                restore_stray_of(&self.log_dirs, dir, key).await.map_err(open_error)?;
                None
            }
        };
        let (config, resources) = (self.context.log_config(config), self.context.log_resources(handle));
        // No checkpoint applies to a directory without this topic's id, but the journal may have left it incomplete.
        let is_assumed_intact = self.recovery_info(log_dir, dir, key).is_assumed_intact;
        let info = recovery_info.unwrap_or(RecoveryInfo { is_assumed_intact, ..RecoveryInfo::default() });
        let log = Log::open(&path, &dir.topic, key, config, resources, info).await?;
        Ok((log, recovery_info))
    }

    /// Returns what the checkpoint files said about a log at startup. Falling short of that is data loss only while the
    /// controller assumes that the log is intact.
    fn recovery_info(&self, log_dir: &LogDirState, dir: &PartitionDir, key: TopicIdPartition) -> RecoveryInfo {
        let info = log_dir.at_startup.partitions.get(dir).copied().unwrap_or_default();
        let first_unclean_broker_epoch = self.log_dirs.first_unclean_broker_epoch.load(Ordering::Acquire);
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
    ///
    /// A partition directory in a failed log directory is left behind. A later process marks it as stray.
    pub(super) async fn remove_partition(&self, key: TopicIdPartition) -> Result<(), LogError> {
        if let Some(partition) = self.partition(&key) {
            // A truncation waits for a checkpoint, which needs space. Other removals must be able to free it.
            while timeout(DISK_FULL_RETRY_INTERVAL, partition.wait_for_truncation()).await.is_err() {
                if partition.log_dir().state().full.is_raised() {
                    return Err(LogError::DiskFull("a truncation of the log is waiting for space".to_owned()));
                }
            }
            info!(topic = partition.topic(), partition = %key.partition, "deleting partition");
            self.stop_partition(&partition).await;
            delete_log(&partition).await.inspect_err(|error| report_disk_failure(partition.log_dir(), key, error))?;
            // The partition stays in the map until now, so that its directory counts as in use.
            self.forget_partition(&partition);
            partition.log_dir().state().on_dir_removed(&partition.dir_name());
        } else {
            self.delete_unopened_log(key).await?;
        }
        if self.locations.dir_of(&key).is_some() {
            // Removals run one at a time, so they must not wait for the drives of other log directories.
            spawn(TaskPriority::Background, self.log_dirs.clone().remove_from_inventory(key)).detach();
        }
        self.locations.remove(&key);
        Ok(())
    }

    /// Deletes the directory of a removed replica whose log was never opened, because it had no leader or is corrupt.
    async fn delete_unopened_log(&self, key: TopicIdPartition) -> Result<(), LogError> {
        let Some(handle) = self.locations.dir_of(&key).map(|index| &self.log_dir_handles[index]) else { return Ok(()) };
        let topic = self.with_image(|image| Some(image.topic(&key.topic_id)?.name.clone()));
        let (log_dir, Some(topic)) = (handle.state(), topic) else { return Ok(()) };
        let dir = PartitionDir { topic, partition: key.partition };
        if !log_dir.has_failed() && log_dir.at_startup.topic_ids.get(&dir) == Some(&key.topic_id) {
            delete_dir(log_dir, &dir).await.inspect_err(|error| report_disk_failure(handle, key, error))?;
            log_dir.on_dir_removed(&dir);
        }
        Ok(())
    }

    /// Releases the memory and files of a partition whose log directory has failed, without writing to it.
    pub(super) async fn close_offline_partition(&self, key: TopicIdPartition) {
        let Some(partition) = self.partition(&key) else { return };
        partition.log().take_offline();
        self.stop_partition(&partition).await;
        self.forget_partition(&partition);
    }

    async fn stop_partition(&self, partition: &Rc<Partition>) {
        self.listeners.notify(|listener| listener.on_partition_removing(partition));
        self.listeners.notify(|listener| listener.on_resign_leadership(partition.key()));
        partition.stop();
        partition.wait_for_truncation().await;
    }

    pub(super) fn forget_partition(&self, partition: &Rc<Partition>) {
        self.partitions.borrow_mut().remove(&partition.key());
        partition.cancel_maintenance();
        self.remove_gauges(partition);
        self.listeners.notify(|listener| listener.on_partition_removed(partition));
    }
}

async fn delete_log(partition: &Partition) -> Result<(), LogError> {
    let log_dir = partition.log_dir().state();
    if log_dir.has_failed() {
        partition.log().take_offline();
        return Ok(());
    }
    partition.log().discard().await;
    delete_dir(log_dir, &partition.dir_name()).await
}

async fn delete_dir(log_dir: &LogDirState, dir: &PartitionDir) -> Result<(), LogError> {
    let deleted = delete_partition(&log_dir.path, dir, random_u64()).await;
    deleted.map_err(|error| {
        let cause = format!("failed to delete {}: {error}", dir.name());
        if is_disk_full(&error) { LogError::DiskFull(cause) } else { LogError::Offline(cause) }
    })
}

/// Reports a failed or full disk to the log directory. The reconcile loop logs the error and retries.
fn report_disk_failure(log_dir: &LogDirHandle, key: TopicIdPartition, error: &LogError) {
    if matches!(error, LogError::Offline(_) | LogError::DiskFull(_)) {
        log_dir.report_error(key, error);
    }
}
