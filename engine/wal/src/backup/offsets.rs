//! Backs up the committed offsets of the partitions of `__consumer_offsets` that a broker leads.
//!
//! An [`OffsetsTracker`] on each shard knows which of its partitions have changed. The [`OffsetsBackupWriter`] on shard
//! 0 collects those partitions from all shards and uploads them as one object.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_coordinator::CoordinatorRecord;
use sakia_coordinator::group::{GroupCoordinator, GroupRecord};
use sakia_io::sync::notify::Notify;
use sakia_io::{
    Instant, LogRateLimiter, OneshotReceiver, OneshotSender, RateLimiter, Sender, TaskPriority, now, oneshot,
    random_bytes, sleep, spawn, timeout, yield_now,
};
use sakia_metrics::Counter;
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition, Uuid};
use sakia_remote::StoreError;
use sakia_replica::coordinators::Revision;
use sakia_replica::coordinators::group::GroupRuntime;
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

use super::format::{BackupObject, OffsetsBackup, OffsetsVersion, PartitionOffsets, StoredRecord};
use super::metrics::AgeGauge;
use super::retention::Retention;
use super::{BackupKeySpace, BackupMetrics, BackupStores, CHECK_INTERVAL};

/// The number of backups that may follow each other without the configured interval.
const BURST: u32 = 10;

/// The committed offsets of partitions of `__consumer_offsets`, before they are encoded.
type Snapshots = BTreeMap<PartitionIndex, (OffsetsVersion, Vec<GroupRecord>)>;

/// A request for the partitions of a shard that have changed since their latest backup.
pub struct ChangedOffsetsRequest {
    reply: OneshotSender<Snapshots>,
    /// Receives a value once a bucket has the partitions, and is closed if the upload fails.
    stored: OneshotReceiver<()>,
}

/// Writes a broker's backups of committed offsets.
pub struct OffsetsBackupWriter {
    replicas: Rc<ReplicaManager>,
    stores: Rc<BackupStores>,
    trackers: Arc<[Sender<ChangedOffsetsRequest>]>,
    /// Makes the keys unique, even if an earlier process of this broker is still running.
    id: Uuid,
    failures: Counter,
}

impl OffsetsBackupWriter {
    /// Spawns the writer, which runs until the shard stops.
    pub fn start(
        replicas: Rc<ReplicaManager>,
        stores: Rc<BackupStores>,
        trackers: Arc<[Sender<ChangedOffsetsRequest>]>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) {
        let id = Uuid::from_bytes(random_bytes());
        let writer = Self { replicas, stores, trackers, id, failures: metrics.failures_of("offsets") };
        spawn(TaskPriority::Background, writer.run(interval)).detach();
    }

    async fn run(self, interval: Duration) {
        let limiter = RateLimiter::with_interval(interval, BURST);
        let failure_log = LogRateLimiter::default();
        let mut sequence = 0;
        loop {
            sleep(CHECK_INTERVAL.min(interval)).await;
            if !limiter.is_ready(now().as_duration()) || !self.stores.is_usable() {
                continue;
            }
            let Some((snapshots, confirmations)) = self.collect_changes().await else { return };
            if snapshots.is_empty() {
                continue;
            }
            limiter.record(1, now().as_duration());
            sequence += 1;
            if let Err(error) = self.write_backup(snapshots, sequence).await {
                self.failures.increment();
                if let Some(failures) = failure_log.record(1, now().as_duration()) {
                    let prefix = BackupKeySpace::common_prefix(&self.stores.prefix);
                    warn!(failures, prefix, %error, "failed to back up committed offsets; retrying");
                }
                continue;
            }
            for confirmation in confirmations {
                // The receiver is gone if the shard had no changes.
                let _ = confirmation.send(());
            }
        }
    }

    /// Returns the changed partitions of all shards, and the senders that confirm their backup. Returns `None` if the
    /// broker is stopping.
    async fn collect_changes(&self) -> Option<(Snapshots, Vec<OneshotSender<()>>)> {
        let mut snapshots = Snapshots::new();
        let mut confirmations = Vec::new();
        for tracker in self.trackers.iter() {
            let (confirmation, stored) = oneshot();
            snapshots.extend(tracker.request(|reply| ChangedOffsetsRequest { reply, stored }).await?);
            confirmations.push(confirmation);
        }
        Some((snapshots, confirmations))
    }

    async fn write_backup(&self, snapshots: Snapshots, sequence: u64) -> Result<(), StoreError> {
        let space = self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image));
        let encode = move || {
            let partitions = snapshots.into_iter().map(|(partition, (version, records))| {
                let records = records.iter().filter_map(StoredRecord::of).collect();
                (partition, PartitionOffsets { version, records })
            });
            let backup = OffsetsBackup { partitions: partitions.collect() };
            (backup.encode(), backup.versions())
        };
        let (bytes, versions) = sakia_io::blocking(encode).await;
        let key = space.offsets(self.replicas.config.node_id, self.id, sequence);
        self.stores.write(key, bytes, Retention::Offsets { prefix: space.offsets_prefix(), versions }).await
    }
}

/// Tracks which of the partitions that a shard leads differ from their latest backup.
pub struct OffsetsTracker {
    replicas: Rc<ReplicaManager>,
    groups: Rc<GroupRuntime>,
    /// The writer sends one request at a time.
    request: Cell<Option<ChangedOffsetsRequest>>,
    requested: Notify,
}

enum BackupState {
    /// The latest backup had the coordinator's offsets at `revision`.
    Current {
        revision: Revision,
        digest: u64,
    },
    Outdated {
        since: Instant,
    },
}

impl OffsetsTracker {
    /// Creates the tracker and spawns its task, which runs until the shard stops.
    pub fn start(
        replicas: Rc<ReplicaManager>,
        groups: Rc<GroupRuntime>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) -> Rc<Self> {
        let age = metrics.age_of("offsets", replicas.id.index());
        let tracker = Rc::new(Self { replicas, groups, request: Cell::default(), requested: Notify::default() });
        spawn(TaskPriority::Background, tracker.clone().run(interval, age)).detach();
        tracker
    }

    pub fn handle(&self, request: ChangedOffsetsRequest) {
        self.request.set(Some(request));
        self.requested.notify();
    }

    async fn run(self: Rc<Self>, interval: Duration, age: AgeGauge) {
        let mut states = BTreeMap::new();
        let mut incarnation = Uuid::ZERO;
        loop {
            let _ = timeout(CHECK_INTERVAL.min(interval), self.requested.wait()).await;
            let current = self.replicas.with_image(|image| image.incarnation);
            if std::mem::replace(&mut incarnation, current) != current {
                // Each incarnation has its own backups.
                states.clear();
            }
            self.detect_changes(&mut states).await;
            if let Some(request) = self.request.take() {
                self.respond(request, &mut states).await;
            }
            let outdated_since = states.values().filter_map(|state| match state {
                BackupState::Current { .. } => None,
                BackupState::Outdated { since } => Some(*since),
            });
            age.publish(outdated_since.min());
        }
    }

    async fn detect_changes(&self, states: &mut BTreeMap<TopicIdPartition, BackupState>) {
        let mut revisions = self.groups.revisions();
        // Most partitions of a small cluster are never used.
        revisions.retain(|key, _| self.log_end_offset(key) > Some(Offset::ZERO));
        states.retain(|key, _| revisions.contains_key(key));
        for (key, latest) in revisions {
            let state = states.entry(key).or_insert_with(|| BackupState::Outdated { since: now() });
            if let BackupState::Current { revision, digest } = *state
                && revision != latest
            {
                *state = match self.groups.read(&key, digest_of) {
                    // In a new leader epoch, the latest backup may be that of a coordinator in between.
                    Some((latest, found)) if found == digest && latest.epoch == revision.epoch => {
                        BackupState::Current { revision: latest, digest }
                    }
                    _ => BackupState::Outdated { since: now() },
                };
                yield_now().await;
            }
        }
    }

    /// Sends the outdated partitions to the writer, and marks them as current once it has stored them.
    async fn respond(&self, request: ChangedOffsetsRequest, states: &mut BTreeMap<TopicIdPartition, BackupState>) {
        let mut snapshots = Snapshots::new();
        let mut sent = Vec::new();
        for (key, _) in states.iter().filter(|(_, state)| matches!(state, BackupState::Outdated { .. })) {
            let read = self.groups.read(key, |coordinator| (snapshot_of(coordinator), digest_of(coordinator)));
            if let Some(((revision, (records, digest)), end)) = read.zip(self.log_end_offset(key)) {
                snapshots.insert(key.partition, (OffsetsVersion { epoch: revision.epoch, end }, records));
                sent.push((*key, BackupState::Current { revision, digest }));
            }
            yield_now().await;
        }
        if request.reply.send(snapshots).is_ok() && !sent.is_empty() && request.stored.await.is_some() {
            states.extend(sent);
        }
    }

    fn log_end_offset(&self, key: &TopicIdPartition) -> Option<Offset> {
        self.replicas.partition(key).map(|partition| partition.log().log_end_offset())
    }
}

fn snapshot_of(coordinator: &GroupCoordinator) -> Vec<GroupRecord> {
    let records = coordinator.committed_offsets().map(|(group_id, topic, partition, committed)| GroupRecord::Offset {
        group_id: group_id.to_owned(),
        topic: topic.to_owned(),
        partition,
        committed: Some(committed.clone()),
    });
    records.collect()
}

/// Hashes what a restore keeps of the offsets. That excludes the commit time, so an idle consumer that commits the same
/// offsets again changes nothing.
fn digest_of(coordinator: &GroupCoordinator) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (group_id, topic, partition, committed) in coordinator.committed_offsets() {
        (group_id, topic, committed.topic_id, partition).hash(&mut hasher);
        (committed.offset, &committed.metadata, committed.retention_ms()).hash(&mut hasher);
    }
    hasher.finish()
}

impl StoredRecord {
    /// Encodes a record of `__consumer_offsets`. Returns `None` for a tombstone, and for a record that is too large to
    /// be in the log.
    pub(crate) fn of(record: &GroupRecord) -> Option<Self> {
        Some(Self { key: Some(record.key().ok()?), value: record.value().ok()?? })
    }
}
