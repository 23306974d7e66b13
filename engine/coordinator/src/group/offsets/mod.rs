//! The committed offsets of a group.
//!
//! An offset becomes visible only when its record is committed to the log. Until then, fetches return the previous
//! offset. An offset that is part of a transaction then remains pending until the transaction's marker is committed.
//!
//! # Invariants
//! - Of the records of one partition that are not pending or aborted, the last one in the log determines the offset.
//!   The position of a marker is irrelevant, so compaction does not change the result of a replay.
//! - A tombstone removes the partition's committed offset and its pending offsets.

mod commit;
mod fetch;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sakia_protocol::ids::{ProducerId, TopicId};
use sakia_protocol::transaction::TxnResult;

use super::membership::Group;
use crate::AppendNumber;

pub(super) use commit::{PendingCommit, commit_sizes};
pub(super) use fetch::OffsetQuery;
pub(super) use transaction::OpenTransactions;

/// The estimated memory for an offset, apart from its strings.
const OFFSET_BYTES: usize = 160;

/// The estimated memory for the map of a group's topics, and for the map of each topic's partitions.
const TOPICS_BYTES: usize = 400;
const TOPIC_BYTES: usize = 240;

/// A committed offset with its metadata. The client's values are stored without interpretation, even if negative.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommittedOffset {
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// The client's opaque metadata.
    pub metadata: String,
    /// The commit time in milliseconds since the Unix epoch.
    pub committed_ms: i64,
    /// The expiry time, if the client set a retention time (`OffsetCommit` up to version 4).
    pub expires_ms: Option<i64>,
    /// The ID that the topic had at the time of the commit, or zero if the record does not store it.
    pub topic_id: TopicId,
}

impl CommittedOffset {
    /// Returns the retention time that the client has set, if any.
    pub fn retention_ms(&self) -> Option<i64> {
        self.expires_ms.map(|expires_ms| expires_ms.saturating_sub(self.committed_ms))
    }

    /// Returns whether the offsets differ at most in the commit time and the leader epoch, which a restore replaces.
    fn is_repetition_of(&self, other: &Self) -> bool {
        self.offset == other.offset
            && self.metadata == other.metadata
            && self.topic_id == other.topic_id
            && self.retention_ms() == other.retention_ms()
    }
}

/// An offset and the place of its record in the log.
#[derive(Clone, Debug)]
struct LoggedOffset {
    value: CommittedOffset,
    /// Replayed records are numbered like appends, so a higher number always means a later record.
    position: AppendNumber,
}

/// The offsets of one partition, of which there is at least one.
#[derive(Clone, Debug, Default)]
struct PartitionOffsets {
    committed: Option<LoggedOffset>,
    /// The latest offset of each open transaction.
    pending: BTreeMap<ProducerId, Box<LoggedOffset>>,
}

impl PartitionOffsets {
    fn committed(&self) -> Option<&CommittedOffset> {
        self.committed.as_ref().map(|logged| &logged.value)
    }

    /// Makes `offset` the committed offset unless that has a later record. Returns the one that is superseded.
    fn commit(&mut self, offset: LoggedOffset) -> Option<LoggedOffset> {
        if self.committed.as_ref().is_none_or(|committed| committed.position <= offset.position) {
            self.committed.replace(offset)
        } else {
            Some(offset)
        }
    }
}

/// The number of committed and pending offsets of a group, and the size of their topic names and metadata.
#[derive(Clone, Debug, Default)]
struct StoredOffsets {
    count: usize,
    text_bytes: usize,
}

impl StoredOffsets {
    fn add(&mut self, topic: &str, offset: &LoggedOffset) {
        self.count += 1;
        self.text_bytes += topic.len() + offset.value.metadata.len();
    }

    fn remove(&mut self, topic: &str, offset: &LoggedOffset) {
        self.count -= 1;
        self.text_bytes -= topic.len() + offset.value.metadata.len();
    }
}

/// The committed and pending offsets of one group, by topic and partition.
#[derive(Clone, Debug, Default)]
pub struct Offsets {
    /// The offsets are boxed, because a map allocates space for eleven values even if it has one.
    topics: BTreeMap<String, BTreeMap<i32, Box<PartitionOffsets>>>,
    count: usize,
    stored: StoredOffsets,
}

impl Offsets {
    /// Returns whether there are neither committed nor pending offsets.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the number of partitions with a committed or pending offset.
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn get(&self, topic: &str, partition: i32) -> Option<&CommittedOffset> {
        self.partition(topic, partition)?.committed()
    }

    /// Returns the topic, partition and value of every committed offset.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i32, &CommittedOffset)> {
        self.entries().filter_map(|(topic, partition, offsets)| Some((topic, partition, offsets.committed()?)))
    }

    /// Estimates the memory for the offsets. Each is charged with the whole key of its record, which bounds the memory
    /// for its tombstone and its backup too.
    pub(super) fn bytes(&self, group_id: &str) -> usize {
        let maps = if self.topics.is_empty() { 0 } else { TOPICS_BYTES + self.topics.len() * TOPIC_BYTES };
        maps + self.stored.count * (OFFSET_BYTES + group_id.len()) + self.stored.text_bytes
    }

    /// Returns the size of the topic names and the metadata of all offsets.
    pub(super) fn text_bytes(&self) -> usize {
        self.stored.text_bytes
    }

    pub(super) fn has_any_topic(&self, topics: &BTreeSet<String>) -> bool {
        self.topics.keys().any(|topic| topics.contains(topic))
    }

    /// Returns whether a partition has a committed or pending offset.
    pub(super) fn contains(&self, topic: &str, partition: i32) -> bool {
        self.partition(topic, partition).is_some()
    }

    /// Returns the partitions that have a committed or pending offset.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        self.entries().map(|(topic, partition, _)| (topic, partition))
    }

    /// Applies a tombstone.
    pub(super) fn remove(&mut self, topic: &str, partition: i32) {
        let Some(partitions) = self.topics.get_mut(topic) else { return };
        if let Some(offsets) = partitions.remove(&partition) {
            self.count -= 1;
            offsets.committed.iter().for_each(|offset| self.stored.remove(topic, offset));
            offsets.pending.values().for_each(|offset| self.stored.remove(topic, offset));
        }
        if partitions.is_empty() {
            self.topics.remove(topic);
        }
    }

    /// Removes the offsets up to `committed_until_ms` that have another topic ID than `current_id` returns for their
    /// topic. Returns the partitions that have no offset left. A tombstone for the others would delete valid offsets.
    pub(super) fn remove_orphans(
        &mut self,
        current_id: impl Fn(&str) -> Option<TopicId>,
        committed_until_ms: i64,
    ) -> Vec<(String, i32)> {
        let mut emptied = Vec::new();
        for (topic, partitions) in &mut self.topics {
            let current_id = current_id(topic);
            let is_orphan = |LoggedOffset { value, .. }: &LoggedOffset| {
                let is_other_topic = !value.topic_id.is_zero() && Some(value.topic_id) != current_id;
                is_other_topic && value.committed_ms <= committed_until_ms
            };
            for (partition, offsets) in partitions {
                if let Some(offset) = offsets.committed.take_if(|offset| is_orphan(offset)) {
                    self.stored.remove(topic, &offset);
                }
                for (_, offset) in offsets.pending.extract_if(.., |_, offset| is_orphan(offset)) {
                    self.stored.remove(topic, &offset);
                }
                if offsets.committed.is_none() && offsets.pending.is_empty() {
                    emptied.push((topic.clone(), *partition));
                }
            }
        }
        emptied.iter().for_each(|(topic, partition)| self.remove(topic, *partition));
        emptied
    }

    /// Applies an offset record, which is pending if it is part of a transaction.
    fn insert(&mut self, topic: String, partition: i32, offset: LoggedOffset, transaction: Option<ProducerId>) {
        self.stored.add(&topic, &offset);
        let partitions = match self.topics.get_mut(&topic) {
            Some(partitions) => partitions,
            None => self.topics.entry(topic.clone()).or_default(),
        };
        let offsets = partitions.entry(partition).or_insert_with(|| {
            self.count += 1;
            Box::default()
        });
        let superseded = match transaction {
            None => offsets.commit(offset),
            Some(producer) if offsets.pending.get(&producer).is_none_or(|it| it.position <= offset.position) => {
                offsets.pending.insert(producer, Box::new(offset)).map(|offset| *offset)
            }
            Some(_) => Some(offset),
        };
        if let Some(offset) = superseded {
            self.stored.remove(&topic, &offset);
        }
    }

    /// Applies the marker at `position` to a producer's pending offset. Returns `false` if that offset follows the
    /// marker and therefore remains pending.
    fn apply_marker(
        &mut self,
        topic: &str,
        partition: i32,
        producer: ProducerId,
        result: TxnResult,
        position: AppendNumber,
    ) -> bool {
        let Some(offsets) = self.topics.get_mut(topic).and_then(|partitions| partitions.get_mut(&partition)) else {
            return true;
        };
        if offsets.pending.get(&producer).is_some_and(|pending| pending.position > position) {
            return false;
        }
        let discarded = match (offsets.pending.remove(&producer), result) {
            (Some(offset), TxnResult::Commit) => offsets.commit(*offset),
            (offset, _) => offset.map(|offset| *offset),
        };
        if let Some(offset) = discarded {
            self.stored.remove(topic, &offset);
        }
        if offsets.pending.is_empty() {
            // An emptied map keeps its allocation.
            offsets.pending = BTreeMap::new();
        }
        if offsets.committed.is_none() && offsets.pending.is_empty() {
            self.remove(topic, partition);
        }
        true
    }

    fn partition(&self, topic: &str, partition: i32) -> Option<&PartitionOffsets> {
        self.topics.get(topic)?.get(&partition).map(Box::as_ref)
    }

    fn entries(&self) -> impl Iterator<Item = (&str, i32, &PartitionOffsets)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.iter().map(|(partition, offsets)| (topic.as_str(), *partition, &**offsets))
        })
    }
}

impl Group {
    /// Returns the offsets that have expired.
    ///
    /// An offset expires at the time that its client set, or else at the end of the retention period. It does not
    /// expire while members may use it or while its partition has a pending offset.
    pub(super) fn expired_offsets(&self, wall_ms: i64, retention: Duration) -> Vec<(String, i32)> {
        let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
        let expiry = self.membership.offset_expiry();
        let expired = self.offsets.entries().filter_map(|(topic, partition, offsets)| {
            if !offsets.pending.is_empty() {
                return None;
            }
            let committed = offsets.committed()?;
            let since_ms = expiry.retained_since(topic, committed.committed_ms)?;
            let expires_ms = committed.expires_ms.unwrap_or(since_ms.saturating_add(retention_ms));
            (expires_ms <= wall_ms).then(|| (topic.to_owned(), partition))
        });
        expired.collect()
    }
}
