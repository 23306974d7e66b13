//! Opens, deletes and checkpoints the logs of a shard, and knows the log directory of each.
//!
//! Directories and checkpoint entries are named after the topic, and a name may have belonged to a different topic id
//! before. What was read from the log directory at startup is therefore applied only to the log that it describes.

use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sakia_config::{BrokerConfig, TopicConfig};
use sakia_controller::command::ReplicaFailure;
use sakia_io::fs::is_disk_full;
use sakia_io::{OneshotSender, Sender, TaskPriority, maybe_yield, random_u64, spawn, timeout, wall_clock_ms};
use sakia_log::log_dir::{PartitionDir, delete_partition, mark_stray, read_topic_id, restore_stray};
use sakia_log::{DISK_FULL_RETRY_INTERVAL, Journal, Log, LogError, RecoveryInfo};
use sakia_metadata::Image;
use sakia_metadata::image::LeaderRecovery;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{Offset, TopicIdPartition};
use tracing::{info, warn};
use usize_cast::IntoUsize;

use super::log_locations::LogLocations;
use super::messages::{CheckpointEntry, LogSize};
use super::reconcile_queue::ReconcileQueue;
use super::registry::PartitionRegistry;
use super::target_role::TargetRole;
use crate::metrics::to_gauge_value;
use crate::partition::{LocalReplica, Partition};
use crate::shard::ShardContext;
use crate::shard::log_dir::{LogDirHandle, LogDirState, LogDirs};
use crate::shard::log_dir_moves::LogDirMove;

const TIERED_STORAGE_DISABLED: &str =
    "the topic is tiered: set remote.log.storage.system.enable=true and remote.log.storage.url on this broker";

/// Creates and destroys the partitions of a shard together with their logs.
pub struct LogManager {
    context: Rc<ShardContext>,
    partitions: Rc<PartitionRegistry>,
    pub(super) log_dirs: Arc<LogDirs>,
    /// One handle per entry of `log_dirs`.
    pub(super) handles: Vec<Rc<LogDirHandle>>,
    pub(super) locations: Rc<LogLocations>,
}

/// Returns the size of a shard's journal. A journal never shrinks, so those of all shards in a log directory get about
/// a sixteenth of its file system at most.
fn journal_bytes(config: &BrokerConfig, total_bytes: Option<u64>) -> usize {
    const SHARE_MIN: usize = 64 << 10;
    let Some(total_bytes) = total_bytes else { return config.journal_bytes };
    let share = total_bytes.into_usize() / 16 / config.shards;
    config.journal_bytes.min(share.max(SHARE_MIN))
}

impl LogManager {
    /// Starts the shard's journal in each log directory. `checkpoint_requests` has one sender per directory.
    pub(super) fn new(
        context: Rc<ShardContext>,
        partitions: Rc<PartitionRegistry>,
        log_dirs: Arc<LogDirs>,
        checkpoint_requests: Vec<Sender<OneshotSender<()>>>,
    ) -> Self {
        let mut handles = Vec::new();
        for (index, requests) in checkpoint_requests.into_iter().enumerate() {
            let dir = &log_dirs.all()[index];
            let bytes = journal_bytes(&context.config, dir.at_startup.total_bytes);
            let metrics = context.metrics.log.clone();
            let journal = Journal::start(&dir.path, bytes, dir.journals.clone(), dir.full.clone(), metrics);
            handles.push(Rc::new(LogDirHandle::new(index, journal, log_dirs.clone(), requests)));
        }
        let locations = Rc::new(LogLocations::new(log_dirs.clone()));
        Self { context, partitions, log_dirs, handles, locations }
    }

    pub(super) fn partition_or_error(&self, key: &TopicIdPartition) -> Result<Rc<Partition>, ErrorCode> {
        self.partitions.get(key).ok_or_else(|| self.missing_partition_error(key))
    }

    /// Returns the error for a request to a partition that is not open on this shard.
    pub(super) fn missing_partition_error(&self, key: &TopicIdPartition) -> ErrorCode {
        match self.locations.failure(key) {
            Some(ReplicaFailure::Offline) => ErrorCode::KafkaStorageError,
            Some(ReplicaFailure::Lost) | None => ErrorCode::NotLeaderOrFollower,
        }
    }

    /// Looks for the logs of the replicas in the first image. Only those can have been written by an earlier process.
    /// `is_expected` selects the replicas of this shard.
    pub(super) fn locate_existing_logs(&self, image: &Image, is_expected: impl Fn(&TopicIdPartition) -> bool) {
        for topic in image.topics() {
            for key in topic.keys().filter(&is_expected) {
                let name = PartitionDir { topic: topic.name.clone(), partition: key.partition };
                self.locations.locate_existing(key, &name);
                // The controller cannot tell that the directories are new if this broker's ID was unregistered. It must
                // not elect the empty replica in the belief that it has the records of its predecessor (R3).
                if image.partition(&key).is_some_and(|record| record.leader.is_none()) {
                    self.locations.mark_lost_if_missing(key);
                }
            }
        }
    }

    /// Returns a partition with its current config, and opens its log if necessary. Returns `None` if the topic no
    /// longer exists.
    ///
    /// If a deleted topic's partition has the log's directory, `wait_for_release` must wait until it is no longer used.
    pub(super) async fn open_partition(
        &self,
        key: TopicIdPartition,
        wait_for_release: impl AsyncFnOnce(TopicIdPartition) -> Result<(), LogError>,
    ) -> Result<Option<Rc<Partition>>, LogError> {
        if self.partitions.get(&key).is_some_and(|partition| partition.log().is_closed()) {
            // The replica was assigned again after its deletion had failed on a full disk.
            self.remove_partition(key).await?;
        }
        let Some(topic) = self.context.metadata.with_image(|image| image.topic(&key.topic_id).cloned()) else {
            return Ok(None);
        };
        let dir = PartitionDir { topic: topic.name.clone(), partition: key.partition };
        let is_cordoned = |path: &Path| self.context.metadata.is_log_dir_cordoned(path);
        let log_dir = &self.handles[self.locations.assign(key, &dir, is_cordoned)];
        if topic.is_tiered() && !self.partitions.hooks.remote_reader.is_set() {
            // The log would appear to start at its first local segment, and later leaders would adopt that offset.
            let file = log_dir.state().path.join(&topic.name);
            return Err(LogError::Unreadable { file, reason: TIERED_STORAGE_DISABLED.to_owned() });
        }
        let config = self.context.metadata.topic_config(&topic);
        if let Some(partition) = self.partitions.get(&key) {
            partition.update_config(config);
            self.partitions.listeners.notify(|listener| listener.on_config_applied(&partition));
            overwrite_stale_checkpoint(&partition).await?;
            return Ok(Some(partition));
        }
        let node_id = self.context.config.node_id;
        // An unclean election puts any copy of the log into the ISR, so being eligible then proves nothing.
        let is_relied_on = self.context.metadata.with_image(|image| {
            image
                .partition(&key)
                .is_some_and(|record| record.is_eligible(node_id) && record.recovery != LeaderRecovery::Recovering)
        });
        let opened = self.open_log(log_dir, &dir, key, &config, wait_for_release).await;
        let (log, recovery_info) = opened.inspect_err(|error| report_disk_failure(log_dir, key, error))?;
        if recovery_info.is_none() || self.log_dirs.is_superseded(log_dir.state(), &key, &dir) {
            let index = self.context.metadata.with_image(|image| image.index);
            self.log_dirs.add_to_inventory(log_dir.state(), key, index).await;
        }
        let high_watermark = recovery_info.and_then(|info| info.high_watermark).unwrap_or(Offset::ZERO);
        let hooks = self.partitions.hooks.clone();
        let replica = LocalReplica::new(self.context.clone(), hooks, key, config, log, log_dir.clone(), high_watermark);
        let partition = Partition::new(replica);
        self.partitions.insert(&partition);
        let was_checked = recovery_info.is_some_and(|info| info.is_assumed_intact);
        partition.replica().is_known_intact.set(was_checked && is_relied_on);
        partition.replica().has_stale_checkpoint.set(match recovery_info {
            // The previous process has ended between a truncation and its checkpoint.
            Some(info) => info.recovery_point.max(info.log_start) > Some(partition.log().log_end_offset()),
            None => may_have_stale_checkpoint(log_dir.state(), &dir),
        });
        overwrite_stale_checkpoint(&partition).await?;
        Ok(Some(partition))
    }

    /// Opens a log. Also returns the recovery info if the directory already belonged to this topic.
    async fn open_log(
        &self,
        handle: &LogDirHandle,
        dir: &PartitionDir,
        key: TopicIdPartition,
        config: &TopicConfig,
        wait_for_release: impl AsyncFnOnce(TopicIdPartition) -> Result<(), LogError>,
    ) -> Result<(Log, Option<RecoveryInfo>), LogError> {
        let log_dir = handle.state();
        let path = log_dir.path.join(dir.name());
        let open_error = |error| LogError::from_open_error(&path, &error);
        if log_dir.pending_strays().contains_key(dir) {
            return Err(LogError::DiskFull(format!("{} is a stray log that could not be renamed yet", path.display())));
        }
        let recovery_info = match read_topic_id(&path).await.map_err(open_error)? {
            Some(topic_id) if topic_id == key.topic_id => {
                Some(RecoveryInfo { is_topic_id_verified: true, ..self.recovery_info(log_dir, dir, key) })
            }
            Some(topic_id) => {
                wait_for_release(TopicIdPartition { topic_id, ..key }).await?;
                // The directory still exists if its topic was deleted while this broker was not running.
                if read_topic_id(&path).await.map_err(open_error)?.is_some() {
                    warn!(dir = %path.display(), %topic_id, "marking a deleted topic's directory as stray");
                    mark_stray(&log_dir.path, dir, wall_clock_ms()).await.map_err(open_error)?;
                    log_dir.on_dir_removed(dir);
                }
                None
            }
            // A new replica starts empty. A stray log of its partition is from an earlier assignment.
            None if self.is_being_added(&key) => None,
            None => {
                // A stray directory's topic exists again after the controller was restored from an outdated backup.
                if let Some((index, stray)) = self.log_dirs.restorable_stray(&key, dir) {
                    warn!(dir = stray.name, "restoring a stray partition directory because its topic exists again");
                    restore_stray(&self.log_dirs.all()[index].path, stray, dir).await.map_err(open_error)?;
                }
                None
            }
        };
        let config = self.context.log_config(config);
        let resources = self.context.log_resources(handle);
        // No checkpoint applies to a directory without this topic's id, but the journal may have left it incomplete.
        let is_assumed_intact = self.recovery_info(log_dir, dir, key).is_assumed_intact;
        let info = recovery_info.unwrap_or(RecoveryInfo { is_assumed_intact, ..RecoveryInfo::default() });
        let opened = Log::open(&path, &dir.topic, key, config, resources, info).await;
        if let Err(LogError::DataLoss { .. }) = opened {
            self.log_dirs.on_data_loss();
        }
        Ok((opened?, recovery_info))
    }

    fn is_being_added(&self, key: &TopicIdPartition) -> bool {
        let node_id = self.context.config.node_id;
        self.context.metadata.with_image(|image| image.partition(key).is_some_and(|record| record.is_adding(node_id)))
    }

    /// Returns what the checkpoint files said about a log at startup. Falling short of that is data loss only while the
    /// controller assumes that the log is intact.
    fn recovery_info(&self, log_dir: &LogDirState, dir: &PartitionDir, key: TopicIdPartition) -> RecoveryInfo {
        let info = log_dir.at_startup.partitions.get(dir).copied().unwrap_or_default();
        let first_unclean_broker_epoch = self.log_dirs.first_unclean_broker_epoch.load(Ordering::Acquire);
        let is_registered_as_clean =
            self.context.metadata.broker_epoch().is_some_and(|epoch| epoch.get() < first_unclean_broker_epoch);
        RecoveryInfo {
            is_assumed_intact: is_registered_as_clean && self.context.metadata.is_eligible_leader(&key),
            ..info
        }
    }

    /// Stops a partition and deletes its directory, because its topic was deleted or its replica was reassigned.
    ///
    /// A partition directory in a failed log directory is left behind. A later process marks it as stray.
    pub(super) async fn remove_partition(&self, key: TopicIdPartition) -> Result<(), LogError> {
        if let Some(partition) = self.partitions.get(&key) {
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
            self.partitions.remove(&partition);
            partition.log_dir().state().on_dir_removed(&partition.replica().dir_name());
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
        let Some(handle) = self.locations.dir_of(&key).map(|index| &self.handles[index]) else { return Ok(()) };
        let Some(topic) = self.context.metadata.topic_name(&key.topic_id) else { return Ok(()) };
        let log_dir = handle.state();
        let dir = PartitionDir { topic, partition: key.partition };
        if !log_dir.has_failed() && log_dir.at_startup.topic_ids.get(&dir) == Some(&key.topic_id) {
            delete_dir(log_dir, &dir).await.inspect_err(|error| report_disk_failure(handle, key, error))?;
            log_dir.on_dir_removed(&dir);
        }
        Ok(())
    }

    /// Stops the replicas of a directory that has just failed, and queues them to be closed and reported.
    pub(super) fn on_log_dir_failed(&self, queue: &ReconcileQueue) {
        for key in self.locations.offline() {
            if let Some(partition) = self.partitions.get(&key) {
                partition.log().take_offline();
                partition.go_offline();
            }
            queue.request(key, &TargetRole::of(&key, &self.context));
        }
    }

    /// Releases the memory and files of a partition whose log directory has failed, without writing to it.
    pub(super) async fn close_offline_partition(&self, key: TopicIdPartition) {
        let Some(partition) = self.partitions.get(&key) else { return };
        partition.log().take_offline();
        self.stop_partition(&partition).await;
        self.partitions.remove(&partition);
    }

    async fn stop_partition(&self, partition: &Rc<Partition>) {
        self.partitions.listeners.notify(|listener| listener.on_partition_removing(partition));
        self.partitions.listeners.notify(|listener| listener.on_resign_leadership(partition.key()));
        partition.stop();
        partition.wait_for_truncation().await;
    }

    /// Writes the checkpoint files that cover `partitions`. Returns `false` if a directory fails or the process stops.
    pub async fn write_checkpoints(&self, partitions: &[Rc<Partition>]) -> bool {
        for log_dir in &self.handles {
            let is_needed = partitions.iter().any(|partition| partition.log_dir().index == log_dir.index);
            if is_needed && !log_dir.write_checkpoint().await {
                return false;
            }
        }
        true
    }

    /// Returns this shard's entries for the checkpoint files of the directory at position `log_dir` of `log.dirs`.
    pub(super) fn checkpoint_entries(&self, log_dir: usize) -> Vec<CheckpointEntry> {
        let partitions = self.partitions.ordered();
        let in_dir = partitions.values().filter(|partition| partition.log_dir().index == log_dir);
        let entries = in_dir.map(|partition| CheckpointEntry {
            topic: partition.topic().to_owned(),
            partition: partition.key().partition,
            recovery_point: partition.log().recovery_point(),
            log_start_offset: partition.log().log_start_offset(),
            high_watermark: partition.high_watermark(),
        });
        entries.collect()
    }

    /// Returns the logs that were in the directory at startup and are not open on this shard.
    pub(super) fn unopened_logs(&self, log_dir: usize) -> impl Iterator<Item = TopicIdPartition> {
        let logs = self.log_dirs.all()[log_dir].at_startup.topic_ids.iter();
        logs.map(|(dir, &topic_id)| TopicIdPartition { topic_id, partition: dir.partition })
            .filter(|key| !self.partitions.contains(key))
    }

    pub(super) async fn log_sizes(self: Rc<Self>) -> Vec<LogSize> {
        let mut sizes = Vec::new();
        for key in self.partitions.keys() {
            maybe_yield().await;
            let Some(partition) = self.partitions.get(&key) else { continue };
            let log = partition.log();
            let log_dir = partition.log_dir().index;
            let topic = partition.topic().to_owned();
            if let Some(LogDirMove { to, copied }) = self.log_dirs.moves.get(&key).filter(|it| it.to != log_dir) {
                let (bytes, end) = copied.unwrap_or((0, Offset::ZERO));
                let lag = (log.log_end_offset().get() - end.get()).max(0);
                sizes.push(LogSize { log_dir: to, topic: topic.clone(), key, bytes, lag, is_future: true });
            }
            sizes.push(LogSize {
                log_dir,
                topic,
                key,
                bytes: log.bytes(),
                lag: partition.replica().lag(),
                is_future: false,
            });
        }
        sizes
    }

    /// Publishes the broker's numbers of failed and full log directories.
    pub(super) fn publish_gauges(&self) {
        let metrics = &self.context.metrics.replication;
        let online = || self.log_dirs.online();
        metrics.offline_log_dirs.set(to_gauge_value(self.log_dirs.all().len() - online().count()));
        metrics.full_log_dirs.set(to_gauge_value(online().filter(|dir| dir.full.is_raised()).count()));
    }
}

/// Returns whether the checkpoint files may have an entry that an earlier topic left under this directory's name.
fn may_have_stale_checkpoint(log_dir: &LogDirState, dir: &PartitionDir) -> bool {
    let deleted = log_dir.deleted_dirs.load(Ordering::Acquire);
    log_dir.deleted_dirs_checkpointed.load(Ordering::Acquire) < deleted
        || log_dir.at_startup.partitions.contains_key(dir)
}

/// Overwrites a stale checkpoint entry, which the next startup would otherwise apply to the records appended from now on.
///
/// This fails on a full disk instead of waiting, so that other partitions can take their roles and free space.
async fn overwrite_stale_checkpoint(partition: &Partition) -> Result<(), LogError> {
    let log_dir = partition.log_dir();
    let is_stale = &partition.replica().has_stale_checkpoint;
    let mut writing = pin!(log_dir.write_checkpoint());
    while is_stale.get() {
        match timeout(DISK_FULL_RETRY_INTERVAL, writing.as_mut()).await {
            Ok(true) => is_stale.set(false),
            Ok(false) => return Err(LogError::Closed),
            Err(_) if log_dir.state().full.is_raised() => {
                return Err(LogError::DiskFull("the checkpoint of the log is waiting for space".to_owned()));
            }
            Err(_) => {}
        }
    }
    Ok(())
}

async fn delete_log(partition: &Partition) -> Result<(), LogError> {
    let log_dir = partition.log_dir().state();
    if log_dir.has_failed() {
        partition.log().take_offline();
        return Ok(());
    }
    partition.log().discard().await;
    delete_dir(log_dir, &partition.replica().dir_name()).await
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
