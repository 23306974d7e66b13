//! Selects the backup from which each compacted log is restored.
//!
//! Every part is downloaded and verified here, while the operator can still act on an error and an earlier backup can
//! still take its place. The same pass finds the batches of aborted transactions, whose records are not restored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use sakia_config::internal_topics::is_internal;
use sakia_config::{DynamicScope, MIRROR_STATE, MirrorState};
use sakia_io::{TaskPriority, try_join_bounded};
use sakia_metadata::Image;
use sakia_metadata::image::{TopicImage, WalAck};
use sakia_protocol::batch::{StoredBatch, check_replicated};
use sakia_protocol::ids::{Offset, ProducerId, TopicIdPartition};
use sakia_protocol::transaction::{TxnMarker, TxnResult};
use sakia_store::ObjectStore;

use super::backups::{Source, list, read};
use super::seed::SeedParts;
use super::{RestoreBuckets, RestoreError};
use crate::backup::BackupKeySpace;
use crate::backup::format::LogPart;
use crate::backup::logs::chain::{Chain, Part, complete_chains};

/// The number of partitions whose backups are downloaded at once.
const CONCURRENT_PARTITIONS: usize = 16;

/// What the buckets have of one compacted log.
pub(super) struct LogBackups {
    /// The newest backup that is complete and valid.
    pub(super) newest: Option<VerifiedBackup>,
    /// The highest offset that any part reaches.
    pub(super) known_end: Offset,
    /// The key of each corrupt part, and what is wrong with it.
    pub(super) corrupt: Vec<(String, String)>,
    /// Whether a newer backup was finished, but has lost a part.
    pub(super) has_missing_part: bool,
    /// Whether only earlier incarnations have backed up the log, and it may no longer be compacted.
    pub(super) may_be_obsolete: bool,
}

pub(super) struct VerifiedBackup {
    /// The log start offset and the log end offset.
    pub(super) log: Range<Offset>,
    pub(super) taken_at_ms: i64,
    pub(super) parts: SeedParts,
}

/// The parts of one log in one bucket.
struct Candidates {
    store: Rc<dyn ObjectStore>,
    is_tiered_storage: bool,
    parts: Vec<Part>,
}

/// Returns the backups of each partition that has any.
pub(super) async fn find_backups(
    buckets: &RestoreBuckets,
    source: &Source,
) -> Result<BTreeMap<TopicIdPartition, LogBackups>, RestoreError> {
    let candidates = list_parts(buckets, source).await?;
    let found = Rc::new(RefCell::new(BTreeMap::new()));
    let selections = candidates.into_iter().map(|(key, candidates)| {
        let mirror_state = source.image.topic(&key.topic_id).and_then(|topic| topic.configs.get(MIRROR_STATE));
        let is_mirroring = MirrorState::from_value(mirror_state.map(String::as_str)) == MirrorState::Mirroring;
        let is_own = |part: &Part| part.object.key.as_str().contains(&source.image.incarnation.to_string());
        let may_be_obsolete = !candidates.iter().flat_map(|bucket| &bucket.parts).any(is_own)
            && source
                .image
                .topic(&key.topic_id)
                .is_some_and(|topic| has_compact_policy(&source.image, topic).is_none());
        let found = found.clone();
        async move {
            let backups = LogBackups { may_be_obsolete, ..select(candidates, is_mirroring).await? };
            found.borrow_mut().insert(key, backups);
            Ok(())
        }
    });
    try_join_bounded::<RestoreError>(TaskPriority::Background, CONCURRENT_PARTITIONS, selections).await?;
    Ok(found.take())
}

/// Lists the parts in tiered storage and in the first WAL bucket, where brokers without tiered storage put them.
///
/// A restored cluster may be lost again before its full backups are complete, so those of its ancestors count too.
async fn list_parts(
    buckets: &RestoreBuckets,
    source: &Source,
) -> Result<BTreeMap<TopicIdPartition, Vec<Candidates>>, RestoreError> {
    let image = &source.image;
    let mut found: BTreeMap<TopicIdPartition, Vec<Candidates>> = BTreeMap::new();
    for (bucket, is_tiered_storage) in [(buckets.tiered.as_ref(), true), (buckets.wal.first(), false)] {
        let Some(bucket) = bucket else { continue };
        let mut by_partition: BTreeMap<TopicIdPartition, Vec<Part>> = BTreeMap::new();
        for &incarnation in [&image.incarnation].into_iter().chain(&source.ancestors) {
            let space = BackupKeySpace::new(&bucket.prefix, &image.cluster_id, incarnation);
            for object in list(&*bucket.store, &space.logs_prefix()).await? {
                let Some((key, name)) = space.parse_log_part(&object.key) else { continue };
                let Some((topic, record)) = image.topic(&key.topic_id).zip(image.partition(&key)) else { continue };
                // Nothing deletes the backups of an ancestor when a topic stops being compacted.
                let is_current = incarnation == image.incarnation || has_compact_policy(image, topic) != Some(false);
                if is_current && !topic.is_tiered() && record.wal_ack == WalAck::Replica {
                    by_partition.entry(key).or_default().push(Part { name, object });
                }
            }
        }
        for (key, parts) in by_partition {
            found.entry(key).or_default().push(Candidates { store: bucket.store.clone(), is_tiered_storage, parts });
        }
    }
    Ok(found)
}

/// Returns whether a topic is compacted, or `None` if that depends on the config files of the brokers.
pub(super) fn has_compact_policy(image: &Image, topic: &TopicImage) -> Option<bool> {
    if is_internal(&topic.name) {
        return Some(false);
    }
    let default = || DynamicScope::Cluster.values(image).remove("log.cleanup.policy");
    Some(topic.configs.get("cleanup.policy").cloned().or_else(default)?.contains("compact"))
}

/// Verifies the backups of one log from the newest on, until one is valid.
async fn select(mut buckets: Vec<Candidates>, is_mirroring: bool) -> Result<LogBackups, RestoreError> {
    let names = || buckets.iter().flat_map(|bucket| &bucket.parts).map(|part| part.name);
    let newest_finished = names().filter_map(|name| name.version()).max();
    let mut backups = LogBackups {
        known_end: names().map(|name| name.end).max().unwrap_or(Offset::ZERO),
        newest: None,
        corrupt: Vec::new(),
        has_missing_part: false,
        may_be_obsolete: false,
    };
    loop {
        let chains =
            buckets.iter_mut().filter_map(|bucket| Some((complete_chains(&bucket.parts).into_iter().next()?, bucket)));
        let newest = chains.max_by_key(|(chain, _)| (chain.version, chain.id));
        if backups.corrupt.is_empty() {
            backups.has_missing_part = newest.as_ref().map(|(chain, _)| chain.version) < newest_finished;
        }
        let Some((chain, bucket)) = newest else { return Ok(backups) };
        match verify(bucket, &chain, is_mirroring).await? {
            Ok(verified) => return Ok(LogBackups { newest: Some(verified), ..backups }),
            Err((key, reason)) => {
                bucket.parts.retain(|part| part.object.key.as_str() != key);
                backups.corrupt.push((key, reason));
            }
        }
    }
}

/// Downloads the parts of a chain. The inner error has the key of the first corrupt one, and what is wrong with it.
async fn verify(
    bucket: &Candidates,
    chain: &Chain,
    is_mirroring: bool,
) -> Result<Result<VerifiedBackup, (String, String)>, RestoreError> {
    let mut transactions = Transactions::default();
    let mut taken_at_ms = 0;
    for Part { name, object } in &chain.parts {
        let part = read::<LogPart>(&*bucket.store, object).await?.map_err(|error| error.to_string());
        match part.and_then(|part| transactions.scan(&part.batches, name.start..name.end).map(|()| part.taken_at_ms)) {
            Ok(time_ms) => taken_at_ms = time_ms,
            Err(reason) => return Ok(Err((object.key.to_string(), reason))),
        }
    }
    let Transactions { open, mut aborted } = transactions;
    // No coordinator is left to commit an open transaction, but the source of a mirrored topic still can.
    if !is_mirroring {
        aborted.extend(open.into_values().flatten());
    }
    aborted.sort_unstable();
    let parts = SeedParts {
        is_in_tiered_storage: bucket.is_tiered_storage,
        start: chain.parts[0].name.start,
        end: chain.version.end,
        objects: chain.parts.iter().map(|part| (part.object.key.to_string(), part.object.length)).collect(),
        aborted,
    };
    Ok(Ok(VerifiedBackup { log: chain.version.log_start..chain.version.end, taken_at_ms, parts }))
}

/// Follows the transactions of a log from its start. Batches are identified by their base offsets.
#[derive(Default)]
struct Transactions {
    open: BTreeMap<ProducerId, Vec<Offset>>,
    aborted: Vec<Offset>,
}

impl Transactions {
    /// Adds the batches of the next part, and checks that they have the `offsets` of its key.
    fn scan(&mut self, batches: &[u8], offsets: Range<Offset>) -> Result<(), String> {
        let mut end = offsets.start;
        for batch in check_replicated(batches) {
            let batch = batch.map_err(|error| error.to_string())?;
            if batch.header.base_offset < end {
                return Err(format!("it starts at offset {}", batch.header.base_offset));
            }
            end = batch.header.next_offset();
            self.add(&batch);
        }
        if end == offsets.end { Ok(()) } else { Err(format!("it ends at offset {end}")) }
    }

    fn add(&mut self, StoredBatch { header, bytes, .. }: &StoredBatch<'_>) {
        let Some(producer) = header.producer.filter(|_| header.attributes.is_transactional()) else { return };
        if !header.attributes.is_control() {
            self.open.entry(producer.id).or_default().push(header.base_offset);
        } else if let Some(batches) = self.open.remove(&producer.id)
            && TxnMarker::from_batch(bytes).is_none_or(|marker| marker.result == TxnResult::Abort)
        {
            self.aborted.extend(batches);
        }
    }
}
