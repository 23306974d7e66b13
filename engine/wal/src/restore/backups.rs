//! Finds the backups in the buckets, selects the cluster to restore, and reads its newest valid backups.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sakia_config::internal_topics::is_internal;
use sakia_io::wall_clock_ms;
use sakia_metadata::Image;
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::{PartitionIndex, Uuid};
use sakia_remote::request::{CreateOnly, ListedObject, Put};
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::ObjectStore;
use sakia_store::corruption::CorruptionCheck;
use sakia_store::pages::Pages;
use sakia_tiered::with_retry;

use super::ownership::last_owner;
use super::seed::Seed;
use super::{BucketLocation, RestoreBuckets, RestoreError, RestoreOptions, RestoreReport};
use crate::backup::BackupKeySpace;
use crate::backup::OffsetsKind;
use crate::backup::format::{BackupObject, MetadataBackup, OffsetsBackup, PartitionOffsets, StoredRecord};

/// The cluster incarnation that is restored.
pub(super) struct Source {
    pub(super) space: BackupKeySpace,
    /// The image in the newest valid metadata backup.
    pub(super) image: Image,
    /// The incarnations from which this one was restored, directly or through others.
    pub(super) ancestors: Vec<Uuid>,
    /// When that backup was written, in milliseconds since the Unix epoch.
    pub(super) time_ms: i64,
    /// A checksum of the keys of that backup and of the offsets backups. It changes with every further backup.
    pub(super) fingerprint: u32,
    /// One sentence for each newer metadata backup that was skipped.
    pub(super) warnings: Vec<String>,
    /// The backups of committed offsets, in descending order of their keys.
    offsets: Vec<StoredBackup>,
    /// Likewise, the backups of the progress of share groups.
    shares: Vec<StoredBackup>,
}

/// One copy of a backup.
struct StoredBackup {
    bucket: BucketLocation,
    object: ListedObject,
}

/// An incarnation that has metadata backups.
struct Candidate {
    cluster_id: String,
    incarnation: Uuid,
    space: BackupKeySpace,
    /// The newest valid backup and the time at which it was written.
    newest: Option<(MetadataBackup, i64)>,
    warnings: Vec<String>,
}

/// Selects the incarnation to restore. Without options there must be only one cluster ID. Of its incarnations that
/// were not restored before, the last owner of the buckets is selected.
pub(super) async fn select(buckets: &RestoreBuckets, options: &RestoreOptions) -> Result<Source, RestoreError> {
    let locations = buckets.with_backups();
    let prefix = locations.first().map_or("", |location| &location.prefix);
    let mut candidates = Vec::new();
    for (cluster_id, incarnation) in list_incarnations(locations).await? {
        let space = BackupKeySpace::new(prefix, &cluster_id, incarnation);
        let mut warnings = Vec::new();
        let is_other_cluster = options.cluster_id.iter().chain(&options.config.cluster_id).any(|id| *id != cluster_id);
        let newest = match read_newest(&list_backups(locations, &space.metadata_prefix()).await?, &mut warnings).await {
            Err(RestoreError::LaterRelease { .. }) if is_other_cluster => continue,
            newest => newest?,
        };
        if newest.is_some() || !warnings.is_empty() {
            candidates.push(Candidate { cluster_id, incarnation, space, newest, warnings });
        }
    }
    if candidates.is_empty() {
        return Err(RestoreError::NoBackup { prefix: BackupKeySpace::common_prefix(prefix) });
    }
    let is_selected = |candidate: &Candidate| {
        let is_current = || !candidates.iter().any(|other| other.continues(candidate));
        options.cluster_id.iter().chain(&options.config.cluster_id).all(|id| *id == candidate.cluster_id)
            && options.incarnation.map_or_else(is_current, |incarnation| incarnation == candidate.incarnation)
    };
    let mut selected: Vec<usize> = (0..candidates.len()).filter(|index| is_selected(&candidates[*index])).collect();
    if let [first, _, ..] = selected[..]
        && selected.iter().all(|index| candidates[*index].cluster_id == candidates[first].cluster_id)
    {
        let owner = last_owner(buckets, &candidates[first].cluster_id).await?;
        if let Some(&index) = selected.iter().find(|index| Some(candidates[**index].incarnation) == owner) {
            selected = vec![index];
        }
    }
    match selected[..] {
        [] => Err(RestoreError::NoMatch(candidates.iter().map(Candidate::describe).collect())),
        [index] => {
            let candidate = candidates.swap_remove(index);
            let parent_of = |incarnation: &Uuid| candidates.iter().find(|it| it.incarnation == *incarnation)?.parent();
            let ancestors = std::iter::successors(candidate.parent(), parent_of).take(candidates.len()).collect();
            candidate.into_source(buckets, ancestors).await
        }
        _ => Err(RestoreError::Ambiguous(selected.iter().map(|index| candidates[*index].describe()).collect())),
    }
}

impl Candidate {
    /// Returns the incarnation from which this one was restored.
    fn parent(&self) -> Option<Uuid> {
        Some(self.newest.as_ref()?.0.image.restore?.source_incarnation)
    }

    /// Returns whether this incarnation was restored from the newest backup of `earlier`, or a later one.
    fn continues(&self, earlier: &Self) -> bool {
        let restore = self.newest.as_ref().and_then(|(backup, _)| backup.image.restore.as_ref());
        restore.is_some_and(|restore| {
            restore.source_incarnation == earlier.incarnation
                && earlier.newest.as_ref().is_none_or(|(backup, _)| backup.image.index <= restore.source_index)
        })
    }

    /// Returns a line with the options that select this incarnation, and what distinguishes it.
    fn describe(&self) -> String {
        let details = self.newest.as_ref().map_or("no readable backup".to_owned(), |(backup, time_ms)| {
            let topics = backup.image.topics().filter(|topic| !is_internal(&topic.name)).count();
            let minutes = (wall_clock_ms() - time_ms).max(0) / 60_000;
            format!("{topics} topics, {} brokers, backed up {minutes} min ago", backup.image.brokers.len())
        });
        format!("  --cluster-id={} --incarnation={}  ({details})", self.cluster_id, self.incarnation)
    }

    async fn into_source(self, buckets: &RestoreBuckets, ancestors: Vec<Uuid>) -> Result<Source, RestoreError> {
        let Self { space, newest, warnings, .. } = self;
        let Some((MetadataBackup { wal_buckets, image }, time_ms)) = newest else {
            return Err(RestoreError::Unreadable { prefix: space.metadata_prefix(), reason: warnings.join("; ") });
        };
        if buckets.wal.len() < usize::from(wal_buckets) {
            return Err(RestoreError::BucketCount { expected: wal_buckets.into(), given: buckets.wal.len() });
        }
        if let Some(topic) = image.topics().find(|topic| topic.is_tiered() && buckets.tiered.is_none()) {
            return Err(RestoreError::TieredStorageMissing { topic: topic.name.clone() });
        }
        let offsets = list_backups(buckets.with_backups(), &space.offsets_prefix(OffsetsKind::Committed)).await?;
        let shares = list_backups(buckets.with_backups(), &space.offsets_prefix(OffsetsKind::Share)).await?;
        let keys = offsets.iter().chain(&shares).map(|backup| backup.object.key.clone());
        let keys = keys.chain([space.metadata(image.index)]);
        let fingerprint = keys.fold(0, |sum, key| crc32c::crc32c_append(sum, key.as_str().as_bytes()));
        Ok(Source { space, image, ancestors, time_ms, fingerprint, warnings, offsets, shares })
    }
}

impl Source {
    /// Reads the newest valid backup of each partition of a coordinator topic.
    ///
    /// A restored cluster that was lost again before it backed up a partition still has the seed of that partition.
    pub(super) async fn read_offsets(
        &self,
        kind: OffsetsKind,
        buckets: &RestoreBuckets,
        report: &mut RestoreReport,
    ) -> Result<Vec<StoredRecord>, RestoreError> {
        let mut newest: BTreeMap<PartitionIndex, PartitionOffsets> = BTreeMap::new();
        let backups = if kind == OffsetsKind::Share { &self.shares } else { &self.offsets };
        for copies in backups.chunk_by(|one, other| one.object.key == other.object.key) {
            let Some(backup) = read_any_copy::<OffsetsBackup>(copies, report).await? else { continue };
            for (partition, offsets) in backup.partitions {
                if newest.get(&partition).is_none_or(|known| known.version < offsets.version) {
                    newest.insert(partition, offsets);
                }
            }
        }
        let mut records = Vec::new();
        if let Some((restore, topic)) = self.image.restore.as_ref().zip(self.image.topic_named(kind.topic())) {
            let first = &buckets.with_backups()[..1];
            let space = BackupKeySpace::new(&first[0].prefix, &self.image.cluster_id, restore.source_incarnation);
            for key in topic.keys().filter(|key| !newest.contains_key(&key.partition)) {
                let seeds = list_backups(first, space.seed(restore.id, &key).as_str()).await?;
                if let Some(seed) = read_any_copy::<Seed>(&seeds, report).await? {
                    records.extend(seed.records);
                }
            }
        }
        records.extend(newest.into_values().flat_map(|offsets| offsets.records));
        Ok(records)
    }
}

/// Returns the cluster IDs and incarnations that have objects in the backup key space.
async fn list_incarnations(locations: &[BucketLocation]) -> Result<BTreeSet<(String, Uuid)>, RestoreError> {
    let mut found = BTreeSet::new();
    for BucketLocation { store, prefix } in locations {
        let root = BackupKeySpace::common_prefix(prefix);
        let mut pages = Pages::new(&**store, &root);
        while let Some(page) = with_retry(async || pages.next().await).await.map_err(RestoreError::store(&root))? {
            let owner = |object: &ListedObject| BackupKeySpace::parse_owner(prefix, &object.key);
            found.extend(page.iter().filter_map(owner));
            if let Some((cluster_id, incarnation)) = page.last().and_then(owner) {
                pages.skip_to(ObjectKey::after_prefix(BackupKeySpace::new(prefix, &cluster_id, incarnation).root()));
            }
        }
    }
    Ok(found)
}

/// Lists the objects with a key prefix in all buckets, in descending order of their keys.
async fn list_backups(locations: &[BucketLocation], prefix: &str) -> Result<Vec<StoredBackup>, RestoreError> {
    let mut backups = Vec::new();
    for bucket in locations {
        let listed = list(&*bucket.store, prefix).await?;
        backups.extend(listed.into_iter().map(|object| StoredBackup { bucket: bucket.clone(), object }));
    }
    backups.sort_by(|one, other| other.object.key.cmp(&one.object.key));
    Ok(backups)
}

/// Returns the first of `backups` that is valid and the time at which it was written. Adds a warning for each other one
/// before it.
async fn read_newest<T: BackupObject>(
    backups: &[StoredBackup],
    warnings: &mut Vec<String>,
) -> Result<Option<(T, i64)>, RestoreError> {
    for StoredBackup { bucket, object } in backups {
        match read(&*bucket.store, object).await? {
            Ok(backup) => return Ok(Some((backup, object.modified_ms))),
            Err(error) => warnings.push(format!("skipped backup {}: {error}", object.key)),
        }
    }
    Ok(None)
}

/// Returns a valid copy of an object with committed offsets. If all copies are corrupt, the report counts it as a loss.
async fn read_any_copy<T: BackupObject>(
    copies: &[StoredBackup],
    report: &mut RestoreReport,
) -> Result<Option<T>, RestoreError> {
    let valid = read_newest(copies, &mut report.warnings).await?;
    if valid.is_none() {
        report.corrupt_objects.extend(copies.first().map(|copy| copy.object.key.to_string()));
    }
    Ok(valid.map(|(backup, _)| backup))
}

/// Downloads and decodes an object. The inner error means that it is corrupt. An object of a later release is an outer
/// error, because a restore must neither skip it nor count it as lost.
pub(super) async fn read<T: BackupObject>(
    store: &dyn ObjectStore,
    object: &ListedObject,
) -> Result<Result<T, DecodeError>, RestoreError> {
    match read_with(store, object, |bytes| T::decode(bytes)).await? {
        Err(error @ DecodeError::UnknownVersion(..)) => {
            Err(RestoreError::LaterRelease { key: object.key.clone(), error })
        }
        decoded => Ok(decoded),
    }
}

/// Downloads an object until `decode` succeeds, or corruption in transit is ruled out.
pub(super) async fn read_with<T, E>(
    store: &dyn ObjectStore,
    ListedObject { key, length, .. }: &ListedObject,
    decode: impl Fn(&Bytes) -> Result<T, E>,
) -> Result<Result<T, E>, RestoreError> {
    let mut corruption = CorruptionCheck::default();
    loop {
        let bytes = download(store, key, *length).await?;
        let decoded = decode(&bytes);
        if decoded.is_ok() || corruption.confirm(&bytes).map_err(RestoreError::store(key))? {
            return Ok(decoded);
        }
    }
}

/// Downloads the first `length` bytes of an object.
pub(super) async fn download(store: &dyn ObjectStore, key: &ObjectKey, length: u64) -> Result<Bytes, RestoreError> {
    with_retry(async || store.get(key, 0..length).await).await.map_err(RestoreError::store(key))
}

/// Uploads an object unless its key exists. Returns whether it was uploaded.
pub(super) async fn put_if_absent(store: &dyn ObjectStore, key: &ObjectKey, body: Bytes) -> Result<bool, RestoreError> {
    let put = Put { key: key.clone(), parts: vec![body], create_only: CreateOnly::Yes };
    match with_retry(async || store.put(put.clone()).await).await {
        Ok(()) => Ok(true),
        Err(StoreError::AlreadyExists) => Ok(false),
        Err(error) => Err(RestoreError::store(key)(error)),
    }
}

/// Lists all objects with a key prefix, and retries each page separately.
pub(super) async fn list(store: &dyn ObjectStore, prefix: &str) -> Result<Vec<ListedObject>, RestoreError> {
    let mut objects = Vec::new();
    let mut pages = Pages::new(store, prefix);
    while let Some(page) = with_retry(async || pages.next().await).await.map_err(RestoreError::store(prefix))? {
        objects.extend(page);
    }
    Ok(objects)
}
