//! The plan of a restore: the image for the controllers and the report for the operator.
//!
//! The first run stores its plan in the bucket, after the seeds that the plan refers to. The write is create-only and
//! the key is derived from the backups, so every other run adopts that plan, and a run that fails earlier leaves only
//! unused seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use sakia_config::internal_topics::{OFFSETS_TOPIC, SHARE_STATE_TOPIC, is_internal};
use sakia_coordinator::partition_for;
use sakia_io::{TaskPriority, random_bytes, try_join_bounded, wall_clock_ms};
use sakia_metadata::image::{LeaderRecovery, PartitionImage, TIERED, TopicImage, WalAck, WalEpoch};
use sakia_protocol::binary::binary_struct;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition, Uuid};
use sakia_remote::key::StreamId;
use sakia_remote::tiered::event::{EventPartition, encode, metadata_partition_for};
use sakia_remote::tiered::{TIER_METADATA_TOPIC, TieredKeySpace};
use sakia_remote::{ObjectKey, StoreError};
use sakia_tiered::rebuild::{SegmentFinder, copy_events, deletion_events};

use super::backups::{Source, list, put_if_absent, read};
use super::compacted::{self, LogBackups};
use super::image::ImageBuilder;
use super::log_plan::{CollectedRecords, LogPlan};
use super::offsets::restore_offsets;
use super::seed::Seed;
use super::share_state::restore_shares;
use super::streams::{self, WalContents};
use super::{
    BucketLocation, NewBroker, PartitionReport, RecordSource, RestoreBuckets, RestoreError, RestoreOptions,
    RestoreReport,
};
use crate::backup::OffsetsKind;
use crate::backup::format::{BackupObject, StoredRecord};

/// The number of seeds that are uploaded at once.
const CONCURRENT_SEED_UPLOADS: usize = 32;

/// What all controllers of a restored cluster must agree on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// The brokers that the operator has named, in order.
    brokers: Vec<NewBroker>,
    /// The encoded metadata image.
    pub(super) image: Bytes,
    pub(super) report: RestoreReport,
}

/// A plan, and what has to be written to the buckets before it.
pub(super) struct Draft {
    pub(super) plan: Plan,
    seeds: BTreeMap<TopicIdPartition, Seed>,
    wal: WalContents,
}

/// Collects the restored partitions.
struct Planner<'a> {
    source: &'a Source,
    wal: WalContents,
    /// The access to tiered storage, and the partitions that have objects there.
    tiered: Option<(SegmentFinder, BTreeSet<TopicIdPartition>)>,
    log_backups: BTreeMap<TopicIdPartition, LogBackups>,
    image: ImageBuilder,
    seeds: BTreeMap<TopicIdPartition, Seed>,
    /// The records of `__remote_log_metadata`, each with the partition that it describes.
    segment_events: Vec<(TopicIdPartition, StoredRecord)>,
    report: RestoreReport,
}

/// Returns the plan that an earlier run has made for the same backups.
pub(super) async fn load(buckets: &RestoreBuckets, source: &Source) -> Result<Option<Plan>, RestoreError> {
    let store = &*buckets.with_backups()[0].store;
    let key = source.space.plan(source.fingerprint);
    let Some(object) = list(store, key.as_str()).await?.pop() else { return Ok(None) };
    read(store, &object).await?.map(Some).map_err(|error| RestoreError::CorruptPlan { key, error })
}

/// Scans the buckets and makes a plan, without writing anything.
pub(super) async fn draft(
    buckets: &RestoreBuckets,
    source: &Source,
    options: &RestoreOptions,
) -> Result<Draft, RestoreError> {
    let mut planner = Planner::new(buckets, source, options).await?;
    for topic in source.image.topics_by_name() {
        planner.add_topic(topic).await?;
    }
    let offsets = source.read_offsets(OffsetsKind::Committed, buckets, &mut planner.report).await?;
    let mut groups = restore_offsets(offsets, planner.image.image(), &mut planner.report, wall_clock_ms());
    let shares = source.read_offsets(OffsetsKind::Share, buckets, &mut planner.report).await?;
    let shares = restore_shares(shares, planner.image.image(), &mut planner.report, wall_clock_ms());
    groups.extend(shares.groups);
    for (topic, records) in [(OFFSETS_TOPIC, groups), (SHARE_STATE_TOPIC, shares.snapshots)] {
        planner.seed_internal_topic(topic, records, options, |key, partitions| {
            partition_for(key, i32::try_from(partitions).expect("bounded by max.partitions.per.topic"))
        })?;
    }
    let segment_events = std::mem::take(&mut planner.segment_events);
    planner.seed_internal_topic(TIER_METADATA_TOPIC, segment_events, options, metadata_partition_for)?;
    let Planner { wal, image, seeds, report, .. } = planner;
    let plan = Plan { brokers: sorted(&options.brokers), image: image.image().encode().into(), report };
    Ok(Draft { plan, seeds, wal })
}

impl<'a> Planner<'a> {
    async fn new(buckets: &RestoreBuckets, source: &'a Source, options: &RestoreOptions) -> Result<Self, RestoreError> {
        let backup = &source.image;
        let restore_id = Uuid::from_bytes(random_bytes());
        let wal = streams::scan(&buckets.wal, backup).await?;
        let mut unknown_topics = wal.unknown_topics.clone();
        let mut tiered = None;
        if let Some(BucketLocation { store, prefix }) = &buckets.tiered {
            let finder = SegmentFinder { store: store.clone(), space: TieredKeySpace::new(prefix, &backup.cluster_id) };
            let partitions = finder.partitions().await.map_err(RestoreError::store(finder.space.root()))?;
            unknown_topics
                .extend(partitions.iter().filter(|key| backup.partition(key).is_none()).map(|key| key.topic_id));
            tiered = Some((finder, partitions));
        }
        let name = |id| backup.topic(&id).map_or_else(|| format!("topic ID {id}"), |topic| topic.name.clone());
        let report = RestoreReport {
            restore_id,
            cluster_id: backup.cluster_id.clone(),
            incarnation: backup.incarnation,
            backup_index: backup.index,
            backup_time_ms: source.time_ms,
            partitions: Vec::new(),
            groups: 0,
            offsets: 0,
            clamped_offsets: Vec::new(),
            corrupt_objects: wal.corrupt.iter().map(|(_, key)| key.to_string()).collect(),
            unknown_topics: unknown_topics.into_iter().map(name).collect(),
            warnings: source.warnings.clone(),
        };
        let image = ImageBuilder::new(backup, &wal, &options.brokers, restore_id);
        let log_backups = compacted::find_backups(buckets, source).await?;
        Ok(Self { source, wal, tiered, log_backups, image, seeds: BTreeMap::new(), segment_events: Vec::new(), report })
    }

    async fn add_topic(&mut self, backup: &TopicImage) -> Result<(), RestoreError> {
        let Some(mut topic) = self.image.restored_topic(backup)? else { return Ok(()) };
        let replication = |topic: &TopicImage| topic.partitions.iter().map(|partition| partition.replicas.len()).min();
        let is_reassigned = backup.partitions.iter().any(|partition| partition.reassignment.is_some());
        if let Some(replicas) = replication(&topic).filter(|new| Some(*new) < replication(backup) && !is_reassigned) {
            let warning =
                format!("topic {} has only {replicas} replicas, because there are too few brokers", topic.name);
            self.report.warnings.push(warning);
        }
        if is_internal(&topic.name) {
            self.image.add(topic);
            return Ok(());
        }
        let has_segments = |key| self.tiered.as_ref().is_some_and(|(_, partitions)| partitions.contains(&key));
        if !topic.configs.contains_key(TIERED) && !topic.was_tiering_disabled && topic.keys().any(has_segments) {
            // Tiering was enabled after the backup, and the WAL may no longer have the tiered records.
            topic.configs.insert(TIERED.to_owned(), "true".to_owned());
        }
        for (key, record) in backup.keys().zip(&backup.partitions) {
            let plan = self.plan_log(&topic, key, record).await?;
            if self.try_seed_from_backup(&topic, key, &plan) {
                continue;
            }
            let is_object = record.wal_ack == WalAck::Object || !plan.wal_epochs.is_empty();
            self.report.partitions.push(PartitionReport {
                topic: topic.name.clone(),
                partition: key.partition,
                ack: if is_object { WalAck::Object } else { WalAck::Replica },
                log: plan.log.clone().into(),
                recovered: plan.recovered(),
                lost: plan.lost.iter().cloned().map(Into::into).collect(),
            });
            self.add_segment_events(EventPartition { key, topic: topic.name.clone() }, &plan);
            if is_object {
                self.set_wal_epochs(&mut topic.partitions[key.partition.index()], plan.log, plan.wal_epochs);
            } else if plan.log.end > Offset::ZERO {
                let seed = self.seed_for(&key, plan).await?;
                self.seeds.insert(key, seed);
            }
        }
        self.image.add(topic);
        Ok(())
    }

    async fn plan_log(
        &mut self,
        topic: &TopicImage,
        key: TopicIdPartition,
        record: &PartitionImage,
    ) -> Result<LogPlan, RestoreError> {
        let mut segments = Vec::new();
        let mut collected = CollectedRecords::Expired;
        if topic.is_tiered()
            && let Some((finder, partitions)) = &self.tiered
        {
            if partitions.contains(&key) {
                segments =
                    finder.segments(key).await.map_err(RestoreError::store(finder.space.partition_prefix(&key)))?;
            } else if partitions.is_empty() {
                collected = CollectedRecords::MaybeTiered;
            }
        }
        Ok(LogPlan::new(record, segments, self.wal.partitions.remove(&key).unwrap_or_default(), collected))
    }

    /// Restores a compacted log from its backup instead of `plan`, if it has one. The WAL has only the recent records of
    /// such a log, which are of no use without the earlier ones.
    fn try_seed_from_backup(&mut self, topic: &TopicImage, key: TopicIdPartition, plan: &LogPlan) -> bool {
        let name = format!("{}-{}", topic.name, key.partition);
        let Some(LogBackups { newest, known_end, corrupt, has_missing_part, may_be_obsolete }) =
            self.log_backups.remove(&key)
        else {
            if compacted::has_compact_policy(&self.source.image, topic) == Some(true)
                && (plan.log.start > Offset::ZERO || !plan.lost.is_empty())
            {
                self.report.warnings.push(format!("{name} is compacted but has no backup, so it lacks keys"));
            }
            return false;
        };
        let remedy = if newest.is_some() { "the backup before it is restored" } else { "no other backup is usable" };
        if has_missing_part {
            self.report.corrupt_objects.push(self.source.space.log_prefix(&key));
            self.report.warnings.push(format!("the newest backup of {name} lacks an object; {remedy}"));
        } else if newest.is_none() && corrupt.is_empty() {
            self.report.warnings.push(format!("the first backup of {name} was never finished"));
        }
        for (object, reason) in corrupt {
            self.report
                .warnings
                .push(format!("a backup of {name} has the corrupt object {object} ({reason}); {remedy}"));
            self.report.corrupt_objects.push(object);
        }
        // The topic may have stopped being compacted, and have later records in tiered storage or a sequenced stream.
        let is_durable = !plan.segments.is_empty() || !plan.wal_epochs.is_empty();
        let Some(backup) = newest.filter(|backup| !(is_durable || may_be_obsolete) || plan.log.end <= backup.log.end)
        else {
            return false;
        };
        let known_end = plan.lost.iter().map(|lost| lost.end).fold(known_end.max(plan.log.end), Offset::max);
        let source = RecordSource::Backup(backup.taken_at_ms);
        self.report.partitions.push(PartitionReport {
            topic: topic.name.clone(),
            partition: key.partition,
            ack: WalAck::Replica,
            log: backup.log.clone().into(),
            recovered: vec![(backup.log.clone().into(), source)],
            lost: Vec::from_iter((backup.log.end < known_end).then(|| (backup.log.end..known_end).into())),
        });
        self.seeds.insert(key, Seed { backup: Some(backup.parts), ..Seed::starting_at(backup.log.start) });
        true
    }

    fn add_segment_events(&mut self, subject: EventPartition, plan: &LogPlan) {
        let events =
            plan.segments.iter().flat_map(copy_events).chain(plan.gaps().into_iter().flat_map(deletion_events));
        // A segment that is too large for its event cannot have been copied.
        let values = events.filter_map(|event| encode(&subject, &event, wall_clock_ms()).ok());
        self.segment_events.extend(values.map(|value| (subject.key, StoredRecord { key: None, value })));
    }

    /// Makes the partition's leader recover the offsets `log` from tiered storage and `wal_epochs`.
    fn set_wal_epochs(&self, partition: &mut PartitionImage, log: Range<Offset>, mut wal_epochs: Vec<WalEpoch>) {
        if wal_epochs.is_empty() && log.end > Offset::ZERO {
            // An empty WAL epoch is never read. It only tells the leader where the log ends.
            wal_epochs.push(WalEpoch {
                bucket: 0,
                broker: BrokerId::ZERO,
                stream_epoch: BrokerEpoch::ZERO,
                incarnation: self.source.image.incarnation,
                first_object: 0,
                leader_epoch: LeaderEpoch::new(partition.leader_epoch.get() - 1),
                start: log.end,
                end: Some(log.end),
            });
        }
        let has_corrupt_object = |epoch: &WalEpoch| {
            let id = StreamId { broker: epoch.broker, stream_epoch: epoch.stream_epoch };
            self.wal.corrupt.iter().any(|(stream, _)| stream.id() == id)
        };
        if wal_epochs.iter().any(has_corrupt_object) {
            // Otherwise the leader would wait for the object, even if the WAL epochs need nothing from it (R18).
            partition.recovery = LeaderRecovery::Recovering;
        }
        partition.wal_ack = WalAck::Object;
        partition.log_start = log.start;
        partition.wal_epochs = wal_epochs;
    }

    async fn seed_for(&self, key: &TopicIdPartition, plan: LogPlan) -> Result<Seed, RestoreError> {
        let mut seed = Seed { local_start: plan.wal_start, wal: plan.plain, ..Seed::starting_at(plan.log.start) };
        if let Some(((finder, _), last)) = self.tiered.as_ref().zip(plan.segments.last()) {
            let manifest = finder.manifest(key, last).await.and_then(|manifest| manifest.ok_or(StoreError::NotFound));
            let manifest = manifest.map_err(RestoreError::store(finder.space.manifest(key, &last.metadata)))?;
            seed.epochs = manifest.epochs;
            seed.producers = manifest.producers;
        }
        Ok(seed)
    }

    /// Distributes `records` over the seeds of an internal topic, which is added if it is newer than the backup.
    fn seed_internal_topic<K>(
        &mut self,
        name: &str,
        records: Vec<(K, StoredRecord)>,
        options: &RestoreOptions,
        partition_for: impl Fn(&K, usize) -> PartitionIndex,
    ) -> Result<(), RestoreError> {
        if !records.is_empty() && self.image.image().topic_named(name).is_none() {
            self.image.add(self.image.internal_topic(name, Uuid::from_bytes(random_bytes()), &options.config)?);
        }
        let Some(topic) = self.image.image().topic_named(name) else { return Ok(()) };
        for (subject, record) in records {
            let key =
                TopicIdPartition { topic_id: topic.id, partition: partition_for(&subject, topic.partitions.len()) };
            self.seeds.entry(key).or_insert_with(|| Seed::starting_at(Offset::ZERO)).records.push(record);
        }
        Ok(())
    }
}

impl Draft {
    /// Wraps a plan that is in the bucket already.
    pub(super) fn stored(plan: Plan) -> Self {
        Self { plan, seeds: BTreeMap::new(), wal: WalContents::default() }
    }

    /// Seals the lost cluster's streams and stores the plan. Returns the plan of another run if that was faster.
    pub(super) async fn commit(self, buckets: &RestoreBuckets, source: &Source) -> Result<Plan, RestoreError> {
        let bucket = &buckets.with_backups()[0];
        let Self { plan, seeds, wal } = self;
        wal.seal_streams().await?;
        let upload =
            |(key, seed): (_, Seed)| create(bucket.clone(), source.space.seed(plan.report.restore_id, &key), seed);
        try_join_bounded(TaskPriority::Background, CONCURRENT_SEED_UPLOADS, seeds.into_iter().map(upload)).await?;
        let key = source.space.plan(source.fingerprint);
        create(bucket.clone(), key.clone(), plan).await?;
        load(buckets, source).await?.ok_or_else(|| RestoreError::store(key)(StoreError::NotFound))
    }
}

impl Plan {
    /// Checks that the plan was made for the brokers that the operator names now.
    pub(super) fn check_brokers(&self, brokers: &[NewBroker], source: &Source) -> Result<(), RestoreError> {
        if self.brokers == sorted(brokers) {
            return Ok(());
        }
        let describe =
            |NewBroker { id, rack }: &NewBroker| rack.as_ref().map_or(id.to_string(), |rack| format!("{id}:{rack}"));
        let planned = self.brokers.iter().map(describe).collect::<Vec<_>>().join(",");
        let planned = if planned.is_empty() { "none".to_owned() } else { planned };
        Err(RestoreError::OtherBrokers { planned, key: source.space.plan(source.fingerprint) })
    }
}

fn sorted(brokers: &[NewBroker]) -> Vec<NewBroker> {
    brokers.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Uploads an object unless its key exists.
async fn create(bucket: BucketLocation, key: ObjectKey, object: impl BackupObject) -> Result<(), RestoreError> {
    put_if_absent(&*bucket.store, &key, object.encode()).await?;
    Ok(())
}

impl BackupObject for Plan {
    const KIND: u8 = 3;
}

binary_struct!(NewBroker { id, rack });
binary_struct!(Plan { brokers, image, report });

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::MetadataIndex;

    use super::*;
    use crate::backup::format::tests::assert_format;
    use crate::restore::ClampedOffset;

    #[test]
    fn plan_has_a_stable_format() {
        let start = Offset::new(1);
        let end = Offset::new(2);
        let partition = PartitionIndex::new(3);
        let range = (start..end).into();
        let topic = "t".to_owned();
        let recovered = vec![(range, RecordSource::RemoteWal)];
        let report = RestoreReport {
            restore_id: Uuid::from_bytes([0xaa; 16]),
            cluster_id: "id".to_owned(),
            incarnation: Uuid::from_bytes([0xbb; 16]),
            backup_index: MetadataIndex::new(4),
            backup_time_ms: 5,
            partitions: vec![PartitionReport {
                topic: topic.clone(),
                partition,
                ack: WalAck::Object,
                log: range,
                recovered,
                lost: vec![range],
            }],
            groups: 6,
            offsets: 7,
            clamped_offsets: vec![ClampedOffset {
                group: "g".to_owned(),
                topic,
                partition,
                committed: end,
                restored: start,
            }],
            corrupt_objects: vec!["o".to_owned()],
            unknown_topics: vec!["u".to_owned()],
            warnings: vec!["w".to_owned()],
        };
        let brokers = vec![NewBroker { id: BrokerId::new(8), rack: Some("r".to_owned()) }];
        assert_format(
            &Plan { brokers, image: "image".into(), report },
            "53414b494142414b000103000000010000000801000000017200000005696d616765aaaaaaaaaaaaaaaaaaaaaaaaaaaa
             aaaa000000026964bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb000000000000000400000000000000050000000100000001
             740000000301000000000000000100000000000000020000000100000000000000010000000000000002010000000100
             000000000000010000000000000002000000000000000600000000000000070000000100000001670000000174000000
             030000000000000002000000000000000100000001000000016f00000001000000017500000001000000017755d85c27",
        );
    }
}
