//! Handles stray partitions: directories of partitions that were deleted or moved while this broker was down.
//!
//! Before the shards receive the first metadata image, stray directories are renamed with a `-stray` suffix. They are
//! deleted a week later. If a partition turns out to be assigned after all, its shard restores the directory. The log of
//! a replica that was moved away is deleted at once if the partition is available on its new replicas.
//!
//! A directory is marked as stray only if the image is at least as recent as the log directory (R22). The
//! `metadata-seen` checkpoint records how recent the log directory is. It is written to every log directory
//! before a shard learns of a new partition or becomes leader in a new epoch.
//!
//! A controller that is behind the checkpoint was restored from an old copy, so topics that it does not know may still
//! hold live data. In that case nothing is marked or deleted, even after its log has grown past the checkpoint. The
//! controller starts a new cluster incarnation when the first broker reports the gap (R13), which informs the other
//! brokers. The loss cannot be detected if the controller has already appended as many entries as it lost, which is why
//! nothing is deleted immediately.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::BrokerConfig;
use sakia_config::internal_topics::wal_metadata_partition_of;
use sakia_io::sync::local_mutex::LocalMutex;
use sakia_io::sync::notify::Notify;
use sakia_io::{fs, random_u64, sleep, wall_clock_ms};
use sakia_log::DISK_FULL_RETRY_INTERVAL;
use sakia_log::checkpoint::{METADATA_SEEN_FILE, MetadataCheckpoint};
use sakia_log::inventory::{self, Inventory};
use sakia_log::log_dir::{PartitionDir, delete_partition, mark_stray, strays};
use sakia_metadata::Image;
use sakia_metadata::image::TopicImage;
use sakia_protocol::ids::{MetadataIndex, TopicId, TopicIdPartition};
use tracing::{error, info, warn};

use super::context::ClusterContext;
use super::error::FatalError;
use crate::partition::has_read_replicas;
use crate::shard::log_dir::{LogDirState, LogDirs, StrayAction};

/// The interval between checks for expired stray directories.
const STRAY_CHECK_INTERVAL: Duration = Duration::from_hours(1);

/// How long a stray directory is kept. This equals the default log retention, and gives an operator time to notice that
/// the controller was restored from an old copy.
const STRAY_RETENTION: Duration = Duration::from_hours(7 * 24);

/// How a metadata image compares to the log directory's metadata checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ImageFreshness {
    /// The image contains every partition in the log directory that has not been deleted.
    UpToDate,
    /// The log directory has no checkpoint.
    Unknown,
    /// The image is missing metadata that the log directory has seen.
    Stale,
}

fn image_freshness(checkpoint: Option<MetadataCheckpoint>, image: &Image) -> ImageFreshness {
    match checkpoint {
        None => ImageFreshness::Unknown,
        Some(seen) if seen.is_lost || seen.incarnation != image.incarnation || seen.index > image.index => {
            ImageFreshness::Stale
        }
        Some(_) => ImageFreshness::UpToDate,
    }
}

/// Returns the most recent of the metadata checkpoints that the log directories held at startup.
pub(super) fn latest_checkpoint(log_dirs: &LogDirs) -> Option<MetadataCheckpoint> {
    let checkpoints = log_dirs.all().iter().filter_map(|dir| dir.at_startup.metadata_checkpoint);
    checkpoints.max_by_key(|checkpoint| (checkpoint.is_lost, checkpoint.index))
}

/// Returns whether a log directory has missed metadata that another one has seen, because it was offline or not in
/// `log.dirs`. Its logs may then be older than the controller assumes.
pub(super) fn has_outdated_log_dir(log_dirs: &LogDirs) -> bool {
    let latest = latest_checkpoint(log_dirs);
    let mut contents = log_dirs.all().iter().map(|dir| &dir.at_startup);
    contents.any(|dir| !dir.partitions.is_empty() && dir.metadata_checkpoint != latest)
}

/// Returns whether the partition in `dir` has been deleted or is no longer assigned to this broker.
fn is_stray(image: &Image, config: &BrokerConfig, dir: &PartitionDir, topic_id: TopicId) -> bool {
    let key = TopicIdPartition { topic_id, partition: dir.partition };
    let Some(partition) = image.partition(&key) else { return true };
    !partition.replicas.contains(&config.node_id)
        && wal_metadata_partition_of(image, config.node_id) != Some(key)
        && !is_read_replica_of(image, config, topic_id)
}

/// Returns whether a log was left by a replica that a reassignment has removed, and the partition does not need it.
/// `seen` is the index up to which the log directory has seen the metadata.
fn is_removed_replica(
    image: &Image,
    config: &BrokerConfig,
    key: &TopicIdPartition,
    seen: Option<MetadataIndex>,
) -> bool {
    let broker = config.node_id;
    let Some(partition) = image.partition(key) else { return false };
    if !partition.replicas.contains(&broker) {
        let is_kept = wal_metadata_partition_of(image, broker) == Some(*key);
        return !is_kept && !partition.is_offline() && config.wal.read_replica_retention.is_none();
    }
    // The replica was removed and added again. Its log may hold records whose tombstones have expired meanwhile.
    partition.is_adding(broker)
        && partition.wiped_replicas.contains(&broker)
        && partition.reassignment.as_ref().is_some_and(|reassignment| Some(reassignment.added_at) > seen)
}

fn is_read_replica_of(image: &Image, config: &BrokerConfig, topic_id: TopicId) -> bool {
    let is_followed = |topic: &Arc<TopicImage>| {
        has_read_replicas(topic, &config.topic_defaults.with_committed_overrides(&topic.configs).0)
    };
    config.wal.read_replica_retention.is_some() && image.topic(&topic_id).is_some_and(is_followed)
}

/// Marks and deletes stray partition directories, and maintains the metadata checkpoint that makes this safe.
pub(super) struct StrayCleaner {
    context: Rc<ClusterContext>,
    checkpoint: Cell<Option<MetadataCheckpoint>>,
    /// Starts the deletion loop after the first image has been processed.
    initialized: Notify,
    /// Held while the checkpoint files are written.
    write_lock: LocalMutex,
    /// Notified when a full log directory did not get the latest checkpoint.
    was_skipped: Notify,
}

impl StrayCleaner {
    pub(super) fn new(context: Rc<ClusterContext>) -> Self {
        Self {
            context,
            checkpoint: Cell::new(None),
            initialized: Notify::default(),
            write_lock: LocalMutex::default(),
            was_skipped: Notify::default(),
        }
    }

    /// Returns the metadata checkpoint on disk, or `None` until the first image has been processed.
    pub(super) fn checkpoint(&self) -> Option<MetadataCheckpoint> {
        self.checkpoint.get()
    }

    /// Prepares the log directory for an image that is about to be published to the shards.
    ///
    /// The first image marks stray directories, which is safe because no shard has opened a log yet. Later images only
    /// advance the checkpoint, because they can contain topics for which no event was received.
    pub(super) async fn on_image(&self, image: &Image) -> Result<(), FatalError> {
        if self.checkpoint.get().is_some() {
            return self.advance_checkpoint(image.index).await;
        }
        let log_dirs = &self.context.log_dirs;
        let previous = latest_checkpoint(log_dirs);
        let current = MetadataCheckpoint { incarnation: image.incarnation, index: image.index, is_lost: false };
        let checkpoint = match image_freshness(previous, image) {
            ImageFreshness::UpToDate => {
                for log_dir in log_dirs.online() {
                    if let Err(error) = self.mark_strays(log_dir, image).await {
                        log_dirs.fail(log_dir, &format_args!("failed to remove a stray partition directory: {error}"));
                    }
                }
                current
            }
            ImageFreshness::Unknown => current,
            ImageFreshness::Stale => {
                error!(
                    broker = %self.context.broker_id(), index = %image.index, checkpoint = ?previous,
                    "the controller's metadata is older than this log directory; keeping unknown partitions"
                );
                previous.map_or(current, |previous| MetadataCheckpoint { is_lost: true, ..previous })
            }
        };
        self.update_inventories(image).await;
        self.write_checkpoint(checkpoint).await?;
        self.initialized.notify();
        Ok(())
    }

    /// Makes every log directory list the logs that the broker has, and those that it may have lost (R3).
    async fn update_inventories(&self, image: &Image) {
        let log_dirs = &self.context.log_dirs;
        let config = self.context.dynamic_config.snapshot();
        let found = log_dirs.all().iter().flat_map(|dir| &dir.at_startup.topic_ids);
        let found = found.filter(|(dir, topic_id)| !is_stray(image, &config, dir, **topic_id));
        let mut logs: BTreeSet<_> =
            found.map(|(dir, &topic_id)| TopicIdPartition { topic_id, partition: dir.partition }).collect();
        let assigned = image.partitions().filter(|(_, record)| record.replicas.contains(&self.context.broker_id()));
        logs.extend(assigned.map(|(key, _)| key).filter(|key| !log_dirs.has_never_had_log(key)));
        // A generation outlives its log, because the replica may be assigned again before a missing directory returns.
        let replaced = log_dirs.all().iter().flat_map(|dir| dir.at_startup.inventory.generations.keys());
        let replaced = replaced.filter(|key| logs.contains(key) || image.partition(key).is_some());
        let latest: BTreeMap<_, _> = replaced.map(|key| (*key, log_dirs.latest_generation(key))).collect();
        for log_dir in log_dirs.online() {
            let mut generations = latest.clone();
            // A superseded log stays so until a shard has opened it.
            for (dir, &topic_id) in &log_dir.at_startup.topic_ids {
                let key = TopicIdPartition { topic_id, partition: dir.partition };
                if log_dirs.is_superseded(log_dir, &key, dir) {
                    generations.remove(&key);
                }
            }
            let inventory = Inventory { logs: Some(logs.clone()), generations };
            if let Err(error) = inventory::replace(&log_dir.path, log_dirs.all().len(), &inventory).await {
                warn!(log_dir = %log_dir.path.display(), %error, "failed to update the inventory of logs");
            }
        }
    }

    /// Records on disk that metadata up to `index` is about to be published to the shards.
    pub(super) async fn advance_checkpoint(&self, index: MetadataIndex) -> Result<(), FatalError> {
        match self.checkpoint.get() {
            Some(current) if current.index < index => {
                self.write_checkpoint(MetadataCheckpoint { index, ..current }).await
            }
            // Shards create no partition directories before the first image.
            _ => Ok(()),
        }
    }

    async fn write_checkpoint(&self, checkpoint: MetadataCheckpoint) -> Result<(), FatalError> {
        let _writing = self.write_lock.lock().await;
        self.write_files(checkpoint).await;
        self.checkpoint.set(Some(checkpoint));
        if self.context.log_dirs.online().next().is_none() {
            return Err(FatalError::AllLogDirsFailed);
        }
        Ok(())
    }

    /// Writes the checkpoint again for as long as a full disk rejects it.
    pub(super) async fn run_checkpoint_retry_loop(self: Rc<Self>) {
        loop {
            self.was_skipped.wait().await;
            sleep(DISK_FULL_RETRY_INTERVAL).await;
            let _writing = self.write_lock.lock().await;
            if let Some(checkpoint) = self.checkpoint.get() {
                self.write_files(checkpoint).await;
            }
        }
    }

    async fn write_files(&self, checkpoint: MetadataCheckpoint) {
        let log_dirs = &self.context.log_dirs;
        for log_dir in log_dirs.online() {
            // A full disk must not hold up metadata, because deleting a topic or lowering its retention frees space.
            match write_after_renames(log_dir, checkpoint).await {
                Ok(()) => {}
                Err(error) if log_dir.full.raise_on(&error) => self.was_skipped.notify(),
                Err(error) => log_dirs.fail(log_dir, &format_args!("failed to write {METADATA_SEEN_FILE}: {error}")),
            }
        }
    }

    async fn mark_strays(&self, log_dir: &LogDirState, image: &Image) -> io::Result<()> {
        let seen = log_dir.at_startup.metadata_checkpoint.map(|checkpoint| checkpoint.index);
        // A directory without a topic id is kept, because it may not be the broker's.
        for (dir, &topic_id) in &log_dir.at_startup.topic_ids {
            let key = TopicIdPartition { topic_id, partition: dir.partition };
            let action = if is_removed_replica(image, &self.context.config, &key, seen) {
                info!(dir = dir.name(), "deleting the log of a replica that was moved to another broker");
                StrayAction::Delete
            } else if is_stray(image, &self.context.dynamic_config.current(), dir, topic_id) {
                let retention_days = STRAY_RETENTION.as_secs() / 86_400;
                warn!(
                    dir = dir.name(), %topic_id, retention_days,
                    "marking partition as stray because it is not assigned to this broker"
                );
                StrayAction::Mark
            } else {
                continue;
            };
            match delete_or_mark(action, log_dir, dir).await {
                // A longer name may need space.
                Err(error) if log_dir.full.raise_on(&error) => {
                    warn!(dir = dir.name(), %error, "failed to rename a stray partition directory; retrying");
                    log_dir.pending_strays().insert(dir.clone(), action);
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Periodically deletes expired stray directories until the task is dropped.
    pub(super) async fn run(self: Rc<Self>) {
        let retention_ms = i64::try_from(STRAY_RETENTION.as_millis()).expect("the retention fits in an i64");
        self.initialized.wait().await;
        loop {
            // Nothing is deleted after the controller has lost metadata, because the topics may still be restored.
            if self.checkpoint.get().is_some_and(|checkpoint| !checkpoint.is_lost) {
                for LogDirState { path, .. } in self.context.log_dirs.online() {
                    if let Err(error) = delete_strays_before(path, wall_clock_ms() - retention_ms).await {
                        warn!(log_dir = %path.display(), %error, "failed to delete stray partition directories");
                    }
                }
            }
            sleep(STRAY_CHECK_INTERVAL).await;
        }
    }
}

async fn delete_or_mark(action: StrayAction, log_dir: &LogDirState, dir: &PartitionDir) -> io::Result<()> {
    match action {
        StrayAction::Delete => {
            delete_partition(&log_dir.path, dir, random_u64()).await?;
            log_dir.on_dir_removed(dir);
            Ok(())
        }
        StrayAction::Mark => mark_stray(&log_dir.path, dir, wall_clock_ms()).await,
    }
}

/// Renames the strays that a full disk has left in place, and then writes the checkpoint. In the other order, a restart
/// could take the old log of a replica that has been assigned again for its current one.
async fn write_after_renames(log_dir: &LogDirState, checkpoint: MetadataCheckpoint) -> io::Result<()> {
    let pending = log_dir.pending_strays().clone();
    for (dir, action) in &pending {
        delete_or_mark(*action, log_dir, dir).await?;
        log_dir.pending_strays().remove(dir);
    }
    checkpoint.write(&log_dir.path).await
}

async fn delete_strays_before(log_dir: &Path, cutoff_ms: i64) -> io::Result<()> {
    for stray in strays(log_dir).await?.into_iter().filter(|stray| stray.since_ms <= cutoff_ms) {
        warn!(dir = stray.name, "deleting expired stray partition directory");
        fs::remove_dir_all(&log_dir.join(&stray.name)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::Uuid;

    use super::*;

    #[test]
    fn image_is_up_to_date_only_if_it_covers_the_checkpoint() {
        let mut image = Image::default();
        image.advance(MetadataIndex::new(50));
        image.incarnation = Uuid::from_bytes([1; 16]);
        let checkpoint =
            MetadataCheckpoint { incarnation: image.incarnation, index: MetadataIndex::new(50), is_lost: false };
        assert_eq!(image_freshness(Some(checkpoint), &image), ImageFreshness::UpToDate);
        assert_eq!(
            image_freshness(Some(MetadataCheckpoint { index: MetadataIndex::new(51), ..checkpoint }), &image),
            ImageFreshness::Stale
        );
        assert_eq!(
            image_freshness(Some(MetadataCheckpoint { incarnation: Uuid::ZERO, ..checkpoint }), &image),
            ImageFreshness::Stale
        );
        assert_eq!(
            image_freshness(Some(MetadataCheckpoint { is_lost: true, ..checkpoint }), &image),
            ImageFreshness::Stale
        );
        assert_eq!(image_freshness(None, &image), ImageFreshness::Unknown);
    }
}
