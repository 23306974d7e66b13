//! Backs up the progress of groups, from the partitions of `__consumer_offsets` and `__share_group_state` that a broker
//! leads.
//!
//! For each of those topics, a tracker on each shard knows which of its partitions have changed. An
//! [`OffsetsBackupWriter`] on shard 0 collects those partitions from all shards and uploads them in as few objects as
//! their size allows.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_coordinator::CoordinatorRecord;
use sakia_coordinator::group::{GroupCoordinator, GroupRecord};
use sakia_coordinator::share::{ShareCoordinator, SnapshotRecord};
use sakia_io::sync::notify::Notify;
use sakia_io::{
    Instant, LogRateLimiter, OneshotReceiver, OneshotSender, RateLimiter, Sender, TaskPriority, now, oneshot,
    random_bytes, sleep, spawn, timeout, yield_now,
};
use sakia_metadata::Image;
use sakia_metrics::Counter;
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition, Uuid};
use sakia_remote::StoreError;
use sakia_replica::coordinators::group::GroupHost;
use sakia_replica::coordinators::share::ShareHost;
use sakia_replica::coordinators::{CoordinatorGeneration, CoordinatorHost, CoordinatorRuntime, OperationCost};
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

use super::format::{BackupObject, OffsetsBackup, OffsetsVersion, OffsetsVersions, PartitionOffsets, StoredRecord};
use super::metrics::AgeGauge;
use super::retention::Retention;
use super::{BackupKeySpace, BackupMetrics, BackupStores, CHECK_INTERVAL, OffsetsKind};

/// The number of backups that may follow each other without the configured interval.
const BURST: u32 = 10;

/// The size at which a backup is split between two partitions, so that each upload ends within its timeout.
const OBJECT_BYTES_MAX: usize = 8 << 20;

/// The records of partitions of a coordinator topic.
type Snapshots = BTreeMap<PartitionIndex, PartitionOffsets>;

/// A request for the partitions of a shard that have changed since their latest backup.
pub struct ChangedOffsetsRequest {
    kind: OffsetsKind,
    /// Whether a bucket lacks backups, which makes all partitions count as changed.
    is_repair: bool,
    reply: OneshotSender<Snapshots>,
    /// Receives the partitions that a bucket has accepted.
    stored: OneshotReceiver<BTreeSet<PartitionIndex>>,
}

/// Writes a broker's backups of one kind of offsets.
pub struct OffsetsBackupWriter {
    kind: OffsetsKind,
    replicas: Rc<ReplicaManager>,
    stores: Rc<BackupStores>,
    trackers: Arc<[Sender<ChangedOffsetsRequest>]>,
    /// Makes the keys unique, even if an earlier process of this broker is still running.
    id: Uuid,
    failures: Counter,
}

impl OffsetsBackupWriter {
    /// Spawns a writer for each kind, which runs until the shard stops.
    pub fn start(
        replicas: &Rc<ReplicaManager>,
        stores: &Rc<BackupStores>,
        trackers: &Arc<[Sender<ChangedOffsetsRequest>]>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) {
        let id = Uuid::from_bytes(random_bytes());
        for kind in OffsetsKind::ALL {
            let writer = Self {
                kind,
                replicas: replicas.clone(),
                stores: stores.clone(),
                trackers: trackers.clone(),
                id,
                failures: metrics.failures_of(kind.name()),
            };
            spawn(TaskPriority::Background, writer.run(interval)).detach();
        }
    }

    async fn run(self, interval: Duration) {
        let limiter = RateLimiter::with_interval(interval, BURST);
        let failure_log = LogRateLimiter::default();
        let mut sequence = 0;
        let mut repairs = 0;
        loop {
            sleep(CHECK_INTERVAL.min(interval)).await;
            let is_enabled =
                |image: &Image| self.kind == OffsetsKind::Committed || image.has_share_and_streams_groups();
            if !self.replicas.with_image(|image| is_enabled(image) && image.topic_named(self.kind.topic()).is_some()) {
                continue;
            }
            let latest_repairs = self.stores.poll_repairs();
            if !limiter.is_ready(now().as_duration()) || !self.stores.is_usable() {
                continue;
            }
            let is_repair = std::mem::replace(&mut repairs, latest_repairs) != latest_repairs;
            let Some((snapshots, confirmations)) = self.collect_changes(is_repair).await else { return };
            if snapshots.is_empty() {
                continue;
            }
            limiter.record(1, now().as_duration());
            let mut stored = BTreeSet::new();
            for (bytes, versions) in sakia_io::blocking(move || encode(snapshots)).await {
                sequence += 1;
                if let Err(error) = self.write_backup(bytes, versions.clone(), sequence).await {
                    self.failures.increment();
                    if let Some(failures) = failure_log.record(1, now().as_duration()) {
                        let prefix = BackupKeySpace::common_prefix(&self.stores.prefix);
                        let topic = self.kind.topic();
                        warn!(failures, prefix, topic, %error, "failed to back up committed offsets; retrying");
                    }
                    break;
                }
                stored.extend(versions.into_keys());
            }
            for confirmation in confirmations {
                // The receiver is gone if the shard had no changes.
                let _ = confirmation.send(stored.clone());
            }
        }
    }

    /// Returns the changed partitions of all shards, and the senders that confirm their backup. Returns `None` if the
    /// broker is stopping.
    async fn collect_changes(
        &self,
        is_repair: bool,
    ) -> Option<(Snapshots, Vec<OneshotSender<BTreeSet<PartitionIndex>>>)> {
        let mut snapshots = Snapshots::new();
        let mut confirmations = Vec::new();
        for tracker in self.trackers.iter() {
            let (confirmation, stored) = oneshot();
            let request = |reply| ChangedOffsetsRequest { kind: self.kind, is_repair, reply, stored };
            snapshots.extend(tracker.request(request).await?);
            confirmations.push(confirmation);
        }
        Some((snapshots, confirmations))
    }

    async fn write_backup(&self, bytes: Bytes, versions: OffsetsVersions, sequence: u64) -> Result<(), StoreError> {
        let space = self.replicas.with_image(|image| BackupKeySpace::of(&self.stores.prefix, image));
        let key = space.offsets(self.kind, self.replicas.config.node_id, self.id, sequence);
        self.stores.write(key, bytes, Retention::Offsets { prefix: space.offsets_prefix(self.kind), versions }).await
    }
}

/// Encodes the partitions as objects of about [`OBJECT_BYTES_MAX`] at most. A larger partition gets its own object.
/// The smallest partitions come first, so that one whose upload times out does not keep them from being backed up.
fn encode(snapshots: Snapshots) -> Vec<(Bytes, OffsetsVersions)> {
    let mut partitions = Vec::new();
    for (partition, offsets) in snapshots {
        let sizes = offsets.records.iter().map(|record| record.key.as_ref().map_or(0, Bytes::len) + record.value.len());
        partitions.push((sizes.sum::<usize>(), partition, offsets));
    }
    partitions.sort_by_key(|(size, ..)| *size);
    let mut backups: Vec<(usize, OffsetsBackup)> = Vec::new();
    for (size, partition, offsets) in partitions {
        match backups.last_mut() {
            Some((total, backup)) if *total + size <= OBJECT_BYTES_MAX => {
                *total += size;
                backup.partitions.insert(partition, offsets);
            }
            _ => backups.push((size, OffsetsBackup { partitions: [(partition, offsets)].into() })),
        }
    }
    backups.into_iter().map(|(_, backup)| (backup.encode(), backup.versions())).collect()
}

/// A coordinator whose state is backed up.
trait BackedUp {
    const KIND: OffsetsKind;

    /// Returns a number that grows whenever the records may have changed.
    fn changes(&self) -> u64;

    fn records(&self) -> Vec<StoredRecord>;
}

impl BackedUp for GroupCoordinator {
    const KIND: OffsetsKind = OffsetsKind::Committed;

    fn changes(&self) -> u64 {
        self.offset_changes()
    }

    fn records(&self) -> Vec<StoredRecord> {
        let records = self.committed_offsets().map(|(group_id, topic, partition, committed)| GroupRecord::Offset {
            group_id: group_id.to_owned(),
            topic: topic.to_owned(),
            partition,
            committed: Some(committed.clone()),
        });
        records.filter_map(|record| StoredRecord::of(&record)).collect()
    }
}

impl BackedUp for ShareCoordinator {
    const KIND: OffsetsKind = OffsetsKind::Share;

    fn changes(&self) -> u64 {
        self.last_change()
    }

    fn records(&self) -> Vec<StoredRecord> {
        let records = self.snapshots().map(|(key, snapshot)| SnapshotRecord {
            key: key.clone(),
            snapshot: Some(snapshot.clone()),
            written_ms: 0,
        });
        records.filter_map(|record| StoredRecord::of(&record)).collect()
    }
}

/// The trackers of one shard.
pub struct OffsetsTrackers {
    committed: Rc<OffsetsTracker<GroupHost>>,
    shares: Rc<OffsetsTracker<ShareHost>>,
}

impl OffsetsTrackers {
    /// Creates the trackers and spawns their tasks, which run until the shard stops.
    pub fn start(
        replicas: &Rc<ReplicaManager>,
        groups: Rc<CoordinatorRuntime<GroupHost>>,
        shares: Rc<CoordinatorRuntime<ShareHost>>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) -> Self {
        Self {
            committed: OffsetsTracker::start(replicas.clone(), groups, interval, metrics),
            shares: OffsetsTracker::start(replicas.clone(), shares, interval, metrics),
        }
    }

    pub fn handle(&self, request: ChangedOffsetsRequest) {
        match request.kind {
            OffsetsKind::Committed => self.committed.handle(request),
            OffsetsKind::Share => self.shares.handle(request),
        }
    }
}

/// Tracks which of the partitions that a shard leads differ from their latest backup.
struct OffsetsTracker<H: CoordinatorHost> {
    replicas: Rc<ReplicaManager>,
    groups: Rc<CoordinatorRuntime<H>>,
    /// The writer sends one request at a time.
    request: Cell<Option<ChangedOffsetsRequest>>,
    requested: Notify,
}

/// A coordinator and its [`BackedUp::changes`]. A new coordinator counts as a change, because the latest
/// backup may be that of another broker in between.
type Revision = (CoordinatorGeneration, u64);

enum BackupState {
    Current(Revision),
    Outdated { since: Instant },
}

impl<H: CoordinatorHost<Machine: BackedUp>> OffsetsTracker<H> {
    fn start(
        replicas: Rc<ReplicaManager>,
        groups: Rc<CoordinatorRuntime<H>>,
        interval: Duration,
        metrics: &BackupMetrics,
    ) -> Rc<Self> {
        let age = metrics.age_of(H::Machine::KIND.name(), replicas.id.index());
        let tracker = Rc::new(Self { replicas, groups, request: Cell::default(), requested: Notify::default() });
        spawn(TaskPriority::Background, tracker.clone().run(interval, age)).detach();
        tracker
    }

    fn handle(&self, request: ChangedOffsetsRequest) {
        self.request.set(Some(request));
        self.requested.notify();
    }

    async fn run(self: Rc<Self>, interval: Duration, age: AgeGauge) {
        let mut states = BTreeMap::new();
        loop {
            let _ = timeout(CHECK_INTERVAL.min(interval), self.requested.wait()).await;
            let request = self.request.take();
            self.detect_changes(&mut states, request.as_ref().is_some_and(|request| request.is_repair)).await;
            if let Some(request) = request {
                self.respond(request, &mut states).await;
            }
            let outdated_since = states.values().filter_map(|state| match state {
                BackupState::Current(_) => None,
                BackupState::Outdated { since } => Some(*since),
            });
            age.publish(outdated_since.min());
        }
    }

    async fn detect_changes(&self, states: &mut BTreeMap<TopicIdPartition, BackupState>, is_repair: bool) {
        let mut previous = std::mem::take(states);
        // Most partitions of a small cluster are never used.
        for key in self.groups.loaded_partitions().iter().filter(|key| self.log_end_offset(key) > Some(Offset::ZERO)) {
            let latest = self.groups.read(key, OperationCost::Constant, BackedUp::changes).await;
            let state = previous.remove(key).filter(|state| match state {
                BackupState::Current(revision) => !is_repair && latest == Some(*revision),
                BackupState::Outdated { .. } => true,
            });
            states.insert(*key, state.unwrap_or_else(|| BackupState::Outdated { since: now() }));
        }
    }

    /// Sends the outdated partitions to the writer, and marks them as current once it has stored them.
    async fn respond(&self, request: ChangedOffsetsRequest, states: &mut BTreeMap<TopicIdPartition, BackupState>) {
        let mut snapshots = Snapshots::new();
        let mut sent = Vec::new();
        for (key, _) in states.iter().filter(|(_, state)| matches!(state, BackupState::Outdated { .. })) {
            let snapshot = |coordinator: &H::Machine| (coordinator.records(), coordinator.changes());
            let read = self.groups.read(key, OperationCost::Scan, snapshot).await;
            if let Some(((generation, (records, changes)), end)) = read.zip(self.log_end_offset(key)) {
                let version = OffsetsVersion { epoch: generation.epoch, end };
                snapshots.insert(key.partition, PartitionOffsets { version, records });
                sent.push((*key, BackupState::Current((generation, changes))));
            }
            yield_now().await;
        }
        if request.reply.send(snapshots).is_ok()
            && !sent.is_empty()
            && let Some(stored) = request.stored.await
        {
            states.extend(sent.into_iter().filter(|(key, _)| stored.contains(&key.partition)));
        }
    }

    fn log_end_offset(&self, key: &TopicIdPartition) -> Option<Offset> {
        self.replicas.partition(key).map(|partition| partition.log().log_end_offset())
    }
}

impl StoredRecord {
    /// Encodes a record of a coordinator. Returns `None` for a tombstone, and for a record that is too large to
    /// be in the log.
    pub(crate) fn of(record: &impl CoordinatorRecord) -> Option<Self> {
        Some(Self { key: Some(record.key().ok()?), value: record.value().ok()?? })
    }
}

#[cfg(test)]
mod tests {
    use sakia_coordinator::group::offsets::CommittedOffset;
    use sakia_protocol::ids::{LeaderEpoch, TopicId};

    use super::*;

    #[test]
    fn large_backup_is_split_between_partitions_with_the_smallest_first() {
        let committed = CommittedOffset {
            offset: 1,
            leader_epoch: -1,
            metadata: "m".repeat(16 << 10),
            committed_ms: 0,
            expires_ms: None,
            topic_id: TopicId::ZERO,
        };
        let record = |partition| GroupRecord::Offset {
            group_id: "group".to_owned(),
            topic: "topic".to_owned(),
            partition,
            committed: Some(committed.clone()),
        };
        let version = OffsetsVersion { epoch: LeaderEpoch::new(1), end: Offset::new(1) };
        let snapshot = |(index, mib): (i32, i32)| {
            let records = (0..64 * mib).filter_map(|partition| StoredRecord::of(&record(partition))).collect();
            (PartitionIndex::new(index), PartitionOffsets { version, records })
        };
        let mut objects = Vec::new();
        for (bytes, versions) in encode((0..).zip([9, 3, 0, 4, 2]).map(snapshot).collect()) {
            assert_eq!(OffsetsBackup::decode(&bytes).unwrap().versions(), versions);
            objects.push((bytes.len() >> 20, versions.keys().map(|partition| partition.get()).collect::<Vec<_>>()));
        }
        assert_eq!(objects, [(5, vec![1, 2, 4]), (4, vec![3]), (9, vec![0])]);
    }
}
