//! Backs up the committed offsets of the partitions of `__consumer_offsets` that a shard leads.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_coordinator::CoordinatorRecord;
use sakia_coordinator::group::GroupRecord;
use sakia_io::{Instant, LogRateLimiter, RateLimiter, TaskPriority, now, sleep, spawn};
use sakia_protocol::ids::{Offset, TopicIdPartition};
use sakia_remote::StoreError;
use sakia_replica::coordinators::Revision;
use sakia_replica::coordinators::group::GroupRuntime;
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

use super::format::{BackupObject, OffsetsBackup, StoredRecord};
use super::metrics::WriterMetrics;
use super::store::Retention;
use super::{BackupKeySpace, BackupMetrics, BackupStores, CHECK_INTERVAL};

/// The number of backups of each partition that a bucket keeps.
const RETAINED_BACKUPS: usize = 3;

/// Old backups are deleted after every so many uploads, because the listing costs as much as an upload.
const UPLOADS_PER_DELETION: u64 = 4;

/// The number of backups of one partition that may follow each other without the configured interval.
const BURST: u32 = 10;

/// Writes a shard's backups of committed offsets.
pub struct OffsetsBackupWriter {
    replicas: Rc<ReplicaManager>,
    groups: Rc<GroupRuntime>,
    stores: Rc<BackupStores>,
    interval: Duration,
    metrics: WriterMetrics,
    failure_log: LogRateLimiter,
}

/// The state of the backups of one led partition.
struct PartitionBackups {
    limiter: RateLimiter,
    /// The coordinator's revision when the latest backup was last found to be current.
    revision: Option<Revision>,
    /// The checksum of the latest backup.
    checksum: Option<u32>,
    outdated_since: Option<Instant>,
    uploads: u64,
}

impl OffsetsBackupWriter {
    /// Spawns the writer, which runs until the shard stops.
    pub fn start(
        replicas: Rc<ReplicaManager>,
        groups: Rc<GroupRuntime>,
        stores: Rc<BackupStores>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) {
        let metrics = metrics.for_writer("offsets", replicas.id.index());
        let writer = Self { replicas, groups, stores, interval, metrics, failure_log: LogRateLimiter::default() };
        spawn(TaskPriority::Background, writer.run()).detach();
    }

    async fn run(self) {
        let mut partitions: BTreeMap<TopicIdPartition, PartitionBackups> = BTreeMap::new();
        loop {
            sleep(CHECK_INTERVAL.min(self.interval)).await;
            let revisions = self.groups.revisions();
            partitions.retain(|key, _| revisions.contains_key(key));
            for (key, revision) in &revisions {
                let backups = partitions.entry(*key).or_insert_with(|| PartitionBackups {
                    limiter: RateLimiter::with_interval(self.interval, BURST),
                    revision: None,
                    checksum: None,
                    outdated_since: None,
                    uploads: 0,
                });
                if backups.revision != Some(*revision) {
                    backups.outdated_since.get_or_insert_with(now);
                }
            }
            // The partitions that have waited longest go first, because a failure ends the pass.
            let mut outdated: Vec<_> =
                partitions.iter_mut().filter(|(_, backups)| backups.is_due() && self.stores.is_usable()).collect();
            outdated.sort_by_key(|(_, backups)| backups.outdated_since);
            for (key, backups) in outdated {
                if let Err(error) = self.back_up(*key, backups).await {
                    self.metrics.failures.increment();
                    if let Some(failures) = self.failure_log.record(1, now().as_duration()) {
                        let prefix = BackupKeySpace::common_prefix(&self.stores.prefix);
                        warn!(failures, prefix, %error, "failed to back up committed offsets; retrying");
                    }
                    break;
                }
            }
            self.metrics.publish_age(partitions.values().filter_map(|backups| backups.outdated_since).min());
        }
    }

    /// Writes a backup of the partition's offsets, unless they are the same as in the latest one.
    async fn back_up(&self, key: TopicIdPartition, backups: &mut PartitionBackups) -> Result<(), StoreError> {
        let offsets = self.groups.read(&key, |coordinator| coordinator.committed_offsets().collect::<Vec<_>>());
        let Some(((revision, offsets), partition)) = offsets.zip(self.replicas.partition(&key)) else { return Ok(()) };
        let end = partition.log().log_end_offset();
        // Most partitions of a small cluster are never used.
        if end > Offset::ZERO {
            let encode =
                move || OffsetsBackup { records: offsets.iter().filter_map(StoredRecord::of).collect() }.encode();
            let bytes = sakia_io::blocking(encode).await;
            let checksum = bytes.last_chunk().copied().map(u32::from_be_bytes);
            if backups.checksum != checksum {
                let space = self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image));
                let retention = Retention { prefix: space.offsets_prefix(key.partition), count: RETAINED_BACKUPS };
                let retention = backups.uploads.is_multiple_of(UPLOADS_PER_DELETION).then_some(retention);
                let object = space.offsets(key.partition, revision.epoch, end, revision.appends);
                backups.limiter.record(1, now().as_duration());
                // An upload that reports a failure may still take effect.
                backups.checksum = None;
                self.stores.write(object, bytes, retention).await?;
                backups.checksum = checksum;
                backups.uploads += 1;
            }
        }
        backups.revision = Some(revision);
        backups.outdated_since = None;
        Ok(())
    }
}

impl PartitionBackups {
    fn is_due(&self) -> bool {
        self.outdated_since.is_some() && self.limiter.is_ready(now().as_duration())
    }
}

impl StoredRecord {
    /// Encodes a record of `__consumer_offsets`. Returns `None` for a tombstone, and for a record that is too large to
    /// be in the log.
    pub(crate) fn of(record: &GroupRecord) -> Option<Self> {
        Some(Self { key: Some(record.key().ok()?), value: record.value().ok()?? })
    }
}
