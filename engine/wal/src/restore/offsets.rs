//! Adapts the backed-up offsets to the restored logs. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use sakia_coordinator::group::GroupRecord;
use sakia_metadata::Image;
use sakia_protocol::ids::{Offset, PartitionIndex};
use usize_cast::FromUsize;

use super::{ClampedOffset, PartitionReport, RestoreReport};
use crate::backup::format::StoredRecord;

/// Returns the group ID and the record of each offset whose partition is restored, and adds them to `report`, which
/// must already list the partitions.
///
/// The restored records count as committed at `now_ms`. A backup has the time at which an offset last changed, and the
/// groups have no members yet, so an idle consumer's offset would otherwise expire before the consumer returns.
pub(super) fn restore_offsets(
    records: Vec<StoredRecord>,
    image: &Image,
    report: &mut RestoreReport,
    now_ms: i64,
) -> Vec<(String, StoredRecord)> {
    let logs = restored_logs(&report.partitions);
    let mut restored = Vec::new();
    for StoredRecord { key, value } in records {
        let record = key.and_then(|key| GroupRecord::decode(&key, Some(&value)).ok().flatten());
        let Some(GroupRecord::Offset { group_id, topic, partition, committed: Some(mut committed) }) = record else {
            continue;
        };
        let is_same_topic = |id| committed.topic_id.is_zero() || committed.topic_id == id;
        let Some(log) = logs.get(&(topic.as_str(), partition)) else { continue };
        if !image.topic_named(&topic).is_some_and(|topic| is_same_topic(topic.id)) {
            continue;
        }
        if let Some(offset) = Offset::from_wire(committed.offset).filter(|offset| clamp(*offset, log) != *offset) {
            committed.offset = clamp(offset, log).get();
            report.clamped_offsets.push(ClampedOffset {
                group: group_id.clone(),
                topic: topic.clone(),
                partition: PartitionIndex::new(partition),
                committed: offset,
                restored: clamp(offset, log),
            });
        }
        // The restored log may not know the leader epoch, which a consumer would take for a truncation (KIP-320).
        committed.leader_epoch = -1;
        committed.expires_ms = committed.retention_ms().map(|retention_ms| now_ms.saturating_add(retention_ms));
        committed.committed_ms = now_ms;
        let record = GroupRecord::Offset { group_id: group_id.clone(), topic, partition, committed: Some(committed) };
        restored.extend(StoredRecord::of(&record).map(|record| (group_id, record)));
    }
    report.groups = u64::from_usize(restored.iter().map(|(group_id, _)| group_id).collect::<BTreeSet<_>>().len());
    report.offsets = u64::from_usize(restored.len());
    restored
}

/// Indexes the partitions by topic name and index.
pub(super) fn restored_logs(partitions: &[PartitionReport]) -> BTreeMap<(&str, i32), &PartitionReport> {
    partitions.iter().map(|log| ((log.topic.as_str(), log.partition.get()), log)).collect()
}

/// Moves an offset that is outside of the restored log because records were lost to the nearest end of the log.
///
/// Beyond the end, a consumer would skip the new records that reuse the lost offsets. Before the start, it would apply
/// `auto.offset.reset`, which by default skips all records.
pub(super) fn clamp(offset: Offset, partition: &PartitionReport) -> Offset {
    let is_lost = partition.lost.iter().any(|lost| (lost.start..lost.end).contains(&offset));
    if is_lost { offset.clamp(partition.log.start, partition.log.end) } else { offset.min(partition.log.end) }
}

#[cfg(test)]
mod tests {
    use sakia_metadata::image::WalAck;

    use super::*;

    #[test]
    fn offsets_of_lost_records_move_into_the_log() {
        let range = |start, end| (Offset::new(start)..Offset::new(end)).into();
        let partition = PartitionReport {
            topic: "orders".to_owned(),
            partition: PartitionIndex::ZERO,
            ack: WalAck::Replica,
            log: range(20, 50),
            recovered: Vec::new(),
            lost: vec![range(10, 20), range(50, 60)],
        };
        let clamped = [5, 10, 19, 30, 50, 55, 1000].map(|offset| clamp(Offset::new(offset), &partition).get());
        assert_eq!(clamped, [5, 20, 20, 30, 50, 50, 50], "offset 5 was already out of range");
    }
}
