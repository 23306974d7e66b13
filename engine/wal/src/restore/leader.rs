//! What the leaders of a restored cluster do in addition to others: they start their logs from their seeds, and abort
//! the transactions that the lost cluster left open.
//!
//! The first leader of a restored partition is elected uncleanly, because all replicas are empty. It applies the seed
//! before it leads, and followers then replicate its log as usual. Any later leader that is elected uncleanly before
//! the partition has new records applies the seed again, so a failure at any point loses nothing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::MirrorState;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Backoff, LogRateLimiter, TaskPriority, now, oneshot, sleep, spawn, wall_clock_ms, with_jitter};
use sakia_log::{AppendOrigin, GapPolicy, Log, LogError, LogReset, snapshot};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, WalAck};
use sakia_metadata::producer_ids::future_producer_ids;
use sakia_metadata::restore::RestorePoint;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::batch::{
    BatchBuilder, BatchHeader, Compression, NewRecord, TimestampSource, headers, write_empty_batch,
};
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};
use sakia_remote::ObjectKey;
use sakia_remote::request::ListedObject;
use sakia_replica::partition::messages::Acks;
use sakia_replica::partition::{APPEND_RETRY_INTERVAL, Partition, ReplicationError, Truncation, append_recovered};
use sakia_replica::replica_manager::messages::{AppendBatch, AppendRequest};
use sakia_replica::replica_manager::{ReplicaListener, ReplicaManager};
use tracing::{info, warn};

use super::RestoreError;
use super::backups::{list, read};
use super::seed::{Seed, SeedParts};
use crate::backup::format::{LogPart, StoredRecord};
use crate::backup::{BackupKeySpace, BackupStores};
use crate::{RemoteWal, WalRecoveryError};

/// The first and the longest delay between attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The record bytes after which a batch of a seed's records ends.
const BATCH_BYTES: usize = 64 << 10;

/// The number of parts of backups that a shard downloads at once, which bounds its memory.
const CONCURRENT_PARTS: usize = 4;

/// How long the abort markers may take to be written.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why an attempt to apply a seed failed.
#[derive(Debug, thiserror::Error)]
enum SeedError {
    #[error("this broker has no bucket; set remote.wal.storage.url and remote.log.storage.url as in the lost cluster")]
    NoBucket,
    #[error("the bucket has nothing under {0}; check that this broker has the bucket URLs of the lost cluster")]
    NoPlan(String),
    #[error("failed to decode {key}: {error}; delete it to start the partition empty")]
    Corrupt { key: ObjectKey, error: DecodeError },
    #[error("{key} has become corrupt since the restore: {error}; bring back its contents, or repeat the restore")]
    CorruptPart { key: ObjectKey, error: DecodeError },
    #[error(transparent)]
    Store(#[from] RestoreError),
    #[error(transparent)]
    Wal(#[from] WalRecoveryError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Append(#[from] ReplicationError),
}

/// Completes the restore for the partitions that a shard leads.
pub struct RestoredLeaders {
    replicas: Rc<ReplicaManager>,
    wal: Rc<RemoteWal>,
    stores: Option<Rc<BackupStores>>,
    /// The bucket with the backups of compacted logs, which is tiered storage if the broker has it.
    log_stores: Option<Rc<BackupStores>>,
    downloads: Rc<Semaphore>,
    /// The leader epoch for which each partition's seed was applied, until the partition leads.
    seeded: RefCell<BTreeMap<TopicIdPartition, LeaderEpoch>>,
    /// The leaderships for which a task is aborting transactions.
    aborting: RefCell<BTreeSet<(TopicIdPartition, LeaderEpoch)>>,
    failure_log: LogRateLimiter,
}

impl RestoredLeaders {
    /// Creates the service and registers it with the replica manager.
    pub fn new(
        replicas: Rc<ReplicaManager>,
        wal: Rc<RemoteWal>,
        stores: Option<Rc<BackupStores>>,
        log_stores: Option<Rc<BackupStores>>,
    ) -> Rc<Self> {
        let service = Rc::new(Self {
            replicas,
            wal,
            stores,
            log_stores,
            downloads: Semaphore::new(CONCURRENT_PARTS),
            seeded: RefCell::default(),
            aborting: RefCell::default(),
            failure_log: LogRateLimiter::default(),
        });
        service.replicas.add_listener(&service);
        service
    }

    fn restore_point(&self) -> Option<RestorePoint> {
        self.replicas.with_image(|image| image.restore)
    }

    /// Applies the seed, retrying for as long as this broker is the leader in `epoch`.
    async fn seed_log(self: Rc<Self>, partition: Rc<Partition>, epoch: LeaderEpoch, restore: RestorePoint) {
        let key = partition.key();
        let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
        let is_leader =
            || self.replicas.is_assigned_leader(&key, epoch) && !self.replicas.context().lifecycle.is_stopping();
        while is_leader() {
            let Err(error) = self.try_seed_log(&partition, &restore, &is_leader).await else {
                self.seeded.borrow_mut().insert(key, epoch);
                break;
            };
            if is_leader() {
                self.log_failure(&partition, &error);
                sleep(with_jitter(backoff.next_delay())).await;
            }
        }
        partition.end_recovery();
        self.replicas.request_reconcile(key);
    }

    fn log_failure(&self, partition: &Partition, error: &SeedError) {
        if let Some(failures) = self.failure_log.record(1, now().as_duration()) {
            let topic = partition.topic();
            let partition = partition.key().partition;
            warn!(topic, %partition, failures, %error, "failed to restore a log; it stays unavailable");
        }
    }

    async fn try_seed_log(
        &self,
        partition: &Partition,
        restore: &RestorePoint,
        is_leader: &impl Fn() -> bool,
    ) -> Result<(), SeedError> {
        let stores = self.stores.as_deref().ok_or(SeedError::NoBucket)?;
        let log = partition.log();
        let key = partition.key();
        let seed = self.read_seed(stores, restore, &key).await?;
        partition.wait_until_written().await;
        // A longer log has had new records, which retention has deleted together with their leader epochs.
        let Some(seed) = seed.filter(|seed| log.log_end_offset() <= seed.end()) else { return Ok(()) };
        if !is_leader() {
            return Err(WalRecoveryError::NotLeader.into());
        }
        if log.log_end_offset() == seed.end() && seed.local_start < seed.end() {
            // The log is complete. It may now be the only copy, because an operator can delete the lost cluster's WAL.
            log.advance_log_start_offset(seed.log_start.min(log.written_offset()));
            return Ok(());
        }
        let slices = seed.wal.as_ref().map(|wal| wal.locate(&stores.prefix, key)).unwrap_or_default();
        let first = slices.first().map(|first| first.header.base).or(seed.backup.as_ref().map(|backup| backup.start));
        // Without remote segments, the log start offset can lie inside the first slice or part.
        let (at, start) = match first {
            Some(first) if seed.log_start == seed.local_start => (first, first),
            _ => (seed.local_start, seed.log_start),
        };
        let producers = snapshot::verify(&seed.producers).is_ok().then(|| seed.producers.clone());
        let reset = LogReset { at, start, epochs: seed.epochs.iter().copied().collect(), producers };
        partition.truncate_for_recovery(Truncation::Reset(Box::new(reset))).await?;
        self.wal.append_slices(partition, slices, is_leader).await?;
        if let Some(backup) = &seed.backup {
            self.append_backup(partition, backup, is_leader).await?;
        }
        append_records(partition, &seed.records, LeaderEpoch::new(restore.first_leader_epoch.get() - 1)).await?;
        log.wait_until_written().await?;
        log.advance_log_start_offset(seed.log_start.min(log.written_offset()));
        let start = log.log_start_offset();
        let end = log.log_end_offset();
        info!(topic = partition.topic(), partition = %key.partition, %start, %end, "restored log");
        Ok(())
    }

    /// Appends the batches of a compacted log's backup at their original offsets. A part that fails is retried alone,
    /// because a backup can take long to download.
    async fn append_backup(
        &self,
        partition: &Partition,
        backup: &SeedParts,
        is_leader: &impl Fn() -> bool,
    ) -> Result<(), SeedError> {
        let stores = if backup.is_in_tiered_storage { &self.log_stores } else { &self.stores };
        let store = stores.as_deref().ok_or(SeedError::NoBucket)?.first();
        for (key, length) in &backup.objects {
            let object = ListedObject { key: ObjectKey::new(key), length: *length, modified_ms: 0 };
            let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
            loop {
                let permit = self.downloads.acquire_one().await;
                let error = match read::<LogPart>(store, &object).await {
                    Ok(Ok(LogPart { batches, .. })) => {
                        let batches = without_aborted_records(&batches, &backup.aborted);
                        break append_with_gaps(partition.log(), &batches, is_leader).await?;
                    }
                    Ok(Err(error)) => SeedError::CorruptPart { key: object.key.clone(), error },
                    Err(error) => error.into(),
                };
                drop(permit);
                if !is_leader() {
                    return Err(error);
                }
                self.log_failure(partition, &error);
                sleep(with_jitter(backoff.next_delay())).await;
            }
        }
        Ok(())
    }

    /// Returns the partition's seed, or `None` if the restore found nothing for it.
    async fn read_seed(
        &self,
        stores: &BackupStores,
        restore: &RestorePoint,
        key: &TopicIdPartition,
    ) -> Result<Option<Seed>, SeedError> {
        let cluster_id = self.replicas.with_image(|image| image.cluster_id.clone());
        let space = BackupKeySpace::new(&stores.prefix, &cluster_id, restore.source_incarnation);
        let key = space.seed(restore.id, key);
        match list(stores.first(), key.as_str()).await?.pop() {
            Some(object) => match read::<Seed>(stores.first(), &object).await? {
                Ok(seed) if seed.log_start <= seed.local_start => Ok(Some(seed)),
                Ok(_) => Err(SeedError::Corrupt { key, error: DecodeError::Invalid("log start offset") }),
                Err(error) => Err(SeedError::Corrupt { key, error }),
            },
            // In a wrong bucket, every partition would appear to be empty.
            None if !self.is_bucket_verified(stores)
                && list(stores.first(), &space.plans_prefix()).await?.is_empty() =>
            {
                Err(SeedError::NoPlan(space.plans_prefix()))
            }
            None => Ok(None),
        }
    }

    /// Returns whether the bucket with the seeds has the ownership marker of an earlier incarnation. If it has no plan,
    /// an operator has then deleted the lost cluster's backups, and no seed will appear.
    fn is_bucket_verified(&self, stores: &BackupStores) -> bool {
        let store = if self.replicas.config.wal.enabled { StoreId::Wal(0) } else { StoreId::Tiered };
        let is_inherited = self
            .replicas
            .with_image(|image| image.stores.get(&store).is_some_and(|claim| claim.incarnation != image.incarnation));
        is_inherited && stores.first_handle().is_owned()
    }

    /// Returns a range with all producer IDs that the restored cluster has issued. Copied ones can be above it.
    fn own_producer_ids(&self, restore: &RestorePoint) -> Range<i64> {
        restore.first_producer_id..self.replicas.with_image(future_producer_ids).end
    }

    /// Appends abort markers until no transaction of the lost cluster is open, or the leadership ends.
    async fn abort_transactions(self: Rc<Self>, partition: Rc<Partition>, epoch: LeaderEpoch, restore: RestorePoint) {
        let key = partition.key();
        let mut backoff = Backoff::new(RETRY_BACKOFF, RETRY_BACKOFF_MAX);
        loop {
            let markers = abort_markers(&partition, &self.own_producer_ids(&restore));
            if markers.is_empty() || !partition.is_leader_in(epoch) {
                break;
            }
            let transactions = markers.len();
            let origin = AppendOrigin::Marker(TransactionVersion::V1);
            let batches = markers.into_iter().map(|marker| marker.to_batch(wall_clock_ms())).enumerate();
            let batches =
                batches.map(|(request_index, batch)| AppendBatch { request_index, key, batch, origin }).collect();
            let (reply, response) = oneshot();
            // If the markers are lost with this leader, the next one appends them again.
            self.replicas.append_records(AppendRequest {
                batches,
                acks: Acks::Leader,
                timeout: MARKER_TIMEOUT,
                is_limited: false,
                route: None,
                reply,
            });
            if response.await.is_some_and(|results| results.iter().all(|result| result.outcome.is_ok())) {
                let topic = partition.topic();
                let partition = key.partition;
                info!(topic, %partition, transactions, "aborted transactions that were open before the restore");
            } else {
                sleep(backoff.next_delay()).await;
            }
        }
        self.aborting.borrow_mut().remove(&(key, epoch));
    }
}

impl ReplicaListener for RestoredLeaders {
    fn is_ready_to_lead(self: Rc<Self>, partition: &Rc<Partition>, record: &PartitionImage) -> bool {
        let Some(restore) = self.restore_point() else { return true };
        let needs_seed = record.recovery == LeaderRecovery::Recovering
            && record.wal_ack == WalAck::Replica
            // A partition that was created after the restore starts at leader epoch 0.
            && record.leader_epoch >= restore.first_leader_epoch
            && partition.log().latest_epoch() < Some(restore.first_leader_epoch)
            && !partition.is_leader_in(record.leader_epoch)
            && self.seeded.borrow().get(&partition.key()) != Some(&record.leader_epoch);
        if needs_seed {
            partition.begin_recovery();
            spawn(TaskPriority::Foreground, self.seed_log(partition.clone(), record.leader_epoch, restore)).detach();
        }
        !needs_seed
    }

    fn on_become_leader(self: Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        let Some(restore) = self.restore_point() else { return };
        self.seeded.borrow_mut().remove(&partition.key());
        if !abort_markers(partition, &self.own_producer_ids(&restore)).is_empty()
            && self.aborting.borrow_mut().insert((partition.key(), epoch))
        {
            spawn(TaskPriority::Foreground, self.abort_transactions(partition.clone(), epoch, restore)).detach();
        }
    }

    fn on_partition_removed(self: Rc<Self>, partition: &Rc<Partition>) {
        self.seeded.borrow_mut().remove(&partition.key());
    }
}

/// Returns an abort marker for each open transaction whose coordinator state was lost.
fn abort_markers(partition: &Partition, own_ids: &Range<i64>) -> Vec<TxnMarker> {
    partition.log().with_producers(|producers| {
        // The source of a mirrored topic ends its transactions.
        if producers.first_open_transaction().is_none() || partition.config().mirror_state == MirrorState::Mirroring {
            return Vec::new();
        }
        let orphaned = producers
            .iter()
            .filter(|(id, producer)| !own_ids.contains(&id.get()) && producer.open_transaction.is_some());
        let markers = orphaned.map(|(id, producer)| TxnMarker {
            producer: TxnProducer { id, epoch: producer.epoch },
            result: TxnResult::Abort,
            coordinator_epoch: producer.coordinator_epoch.max(0),
        });
        markers.collect()
    })
}

async fn append_with_gaps(log: &Log, mut batches: &[u8], is_leader: &impl Fn() -> bool) -> Result<(), SeedError> {
    while !batches.is_empty() {
        if !is_leader() {
            return Err(WalRecoveryError::NotLeader.into());
        }
        match log.append_as_follower(batches, GapPolicy::AllowGaps) {
            Ok(end) => {
                let next = headers(batches).find(|batch| batch.header.base_offset >= end);
                batches = next.map_or(&[], |next| &batches[next.position..]);
            }
            Err(LogError::Busy(_)) => sleep(APPEND_RETRY_INTERVAL).await,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Copies `batches`, and replaces those whose base offsets are in `aborted` with empty ones that open no transaction.
fn without_aborted_records(batches: &[u8], aborted: &[Offset]) -> Vec<u8> {
    let mut restored = Vec::with_capacity(batches.len());
    for batch in headers(batches) {
        if aborted.binary_search(&batch.header.base_offset).is_ok() {
            write_empty_batch(&BatchHeader { producer: None, ..batch.header }, &mut restored);
        } else {
            restored.extend_from_slice(batch.bytes);
        }
    }
    restored
}

/// Appends the records of an internal topic in leader epoch `epoch`. Every leader divides them into the same batches.
async fn append_records(
    partition: &Partition,
    records: &[StoredRecord],
    epoch: LeaderEpoch,
) -> Result<(), ReplicationError> {
    let mut records = records.iter().peekable();
    while records.peek().is_some() {
        let mut batch = BatchBuilder::new(Compression::None);
        while let Some(StoredRecord { key, value }) = records.next_if(|_| batch.records_len() < BATCH_BYTES) {
            let key = key.as_deref();
            batch.push(NewRecord { timestamp_ms: wall_clock_ms(), key, value: Some(value), headers: &[] });
        }
        let batch = batch.build();
        let placed = batch.place(partition.log().log_end_offset(), epoch, TimestampSource::FromRecords);
        let bytes = Bytes::from([&placed.header_bytes()[..], placed.body()].concat());
        loop {
            match append_recovered(partition.log(), &bytes, epoch) {
                Err(ReplicationError::Log(LogError::Busy(_))) => sleep(APPEND_RETRY_INTERVAL).await,
                result => break result?,
            }
        }
    }
    Ok(())
}
