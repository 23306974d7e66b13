//! What a restore recovers and what it cannot.

use std::ops::Range;

use sakia_metadata::image::WalAck;
use sakia_protocol::binary::{binary_enum, binary_struct};
use sakia_protocol::ids::{MetadataIndex, Offset, PartitionIndex, Uuid};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreReport {
    /// A random ID that is the same for all controllers that received the same metadata.
    pub restore_id: Uuid,
    pub cluster_id: String,
    /// The incarnation that wrote the backup.
    pub incarnation: Uuid,
    pub backup_index: MetadataIndex,
    /// When the backup was written, in milliseconds since the Unix epoch.
    pub backup_time_ms: i64,
    /// The partitions of all topics except internal ones, ordered by topic name.
    pub partitions: Vec<PartitionReport>,
    /// The number of groups that have a restored offset.
    pub groups: u64,
    pub offsets: u64,
    pub clamped_offsets: Vec<ClampedOffset>,
    /// The keys of the corrupt objects in sequenced WAL streams and in the backups of compacted logs, and of the backups
    /// of committed offsets that have no valid copy. A backup that lacks an object is named by its directory.
    pub corrupt_objects: Vec<String>,
    /// The topics that have records in partitions that the backup does not know, which are not restored. A topic is
    /// named by its ID if the backup does not know it at all.
    pub unknown_topics: Vec<String>,
    /// Other findings that need the operator's attention, as sentences.
    pub warnings: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartitionReport {
    pub topic: String,
    pub partition: PartitionIndex,
    /// With [`WalAck::Replica`], records after `log` may be lost even if `lost` is empty.
    pub ack: WalAck,
    /// The log start offset and the log end offset of the restored log.
    pub log: OffsetRange,
    /// The recovered records and where they are, in offset order.
    pub recovered: Vec<(OffsetRange, RecordSource)>,
    /// The records that are known to have existed and are not recovered, in offset order.
    pub lost: Vec<OffsetRange>,
}

/// The sum of what a restore recovers of a topic's partitions. Records are counted by their offsets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TopicLoss<'a> {
    pub topic: &'a str,
    pub recovered: i64,
    /// The records that are known to have existed and are not recovered.
    pub lost: i64,
    /// Whether the buckets do not show where the logs ended, as with [`WalAck::Replica`].
    pub may_have_lost_later_records: bool,
}

/// The offsets from `start` up to but excluding `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OffsetRange {
    pub start: Offset,
    pub end: Offset,
}

/// Where recovered records are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordSource {
    TieredStorage,
    RemoteWal,
    /// The backup of a compacted log, which has the log as it was at this time, in milliseconds since the Unix epoch.
    Backup(i64),
}

/// A committed offset that pointed at lost records and was moved into the restored log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClampedOffset {
    pub group: String,
    pub topic: String,
    pub partition: PartitionIndex,
    pub committed: Offset,
    pub restored: Offset,
}

impl RestoreReport {
    /// Returns the topics that have lost records or may have.
    pub fn losses(&self) -> impl Iterator<Item = TopicLoss<'_>> {
        let topics = self.partitions.chunk_by(|one, next| one.topic == next.topic).map(TopicLoss::of);
        topics.filter(|loss| loss.lost > 0 || loss.may_have_lost_later_records)
    }

    /// Returns whether the buckets prove that every acknowledged record and every backed-up offset is restored.
    pub fn is_lossless(&self) -> bool {
        self.losses().next().is_none() && self.corrupt_objects.is_empty() && self.unknown_topics.is_empty()
    }

    /// Returns whether anything is lost that the buckets should have. That excludes the records of a topic with
    /// [`WalAck::Replica`] that were neither tiered nor backed up, which every restore loses.
    pub fn has_lost_objects(&self) -> bool {
        let has_gap = |partition: &PartitionReport| {
            let is_tiered_gap = |lost: &OffsetRange| partition.log.start <= lost.start && lost.end <= partition.log.end;
            partition.lost.iter().any(|lost| partition.ack == WalAck::Object || is_tiered_gap(lost))
        };
        self.partitions.iter().any(has_gap) || !self.corrupt_objects.is_empty() || !self.unknown_topics.is_empty()
    }
}

impl<'a> TopicLoss<'a> {
    fn of(partitions: &'a [PartitionReport]) -> Self {
        let count = |range: &OffsetRange| range.end.get() - range.start.get();
        Self {
            topic: &partitions[0].topic,
            recovered: partitions.iter().flat_map(|it| &it.recovered).map(|(range, _)| count(range)).sum(),
            lost: partitions.iter().flat_map(|it| &it.lost).map(count).sum(),
            may_have_lost_later_records: partitions.iter().any(|it| it.ack == WalAck::Replica),
        }
    }
}

impl From<Range<Offset>> for OffsetRange {
    fn from(Range { start, end }: Range<Offset>) -> Self {
        Self { start, end }
    }
}

binary_struct!(OffsetRange { start, end });
binary_enum!(RecordSource { TieredStorage = 0, RemoteWal = 1, Backup(taken_at_ms) = 2 });
binary_struct!(ClampedOffset { group, topic, partition, committed, restored });
binary_struct!(PartitionReport { topic, partition, ack, log, recovered, lost });
binary_struct!(RestoreReport {
    restore_id,
    cluster_id,
    incarnation,
    backup_index,
    backup_time_ms,
    partitions,
    groups,
    offsets,
    clamped_offsets,
    corrupt_objects,
    unknown_topics,
    warnings,
});
