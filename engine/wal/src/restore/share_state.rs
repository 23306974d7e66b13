//! Adapts the backed-up progress of share groups to the restored logs. This module performs no I/O.
//!
//! A backup has only the state of each share-partition. The groups, which list those partitions, are built from it.

use std::collections::BTreeMap;

use sakia_coordinator::group::share::{StateDirectory, restored_group};
use sakia_coordinator::share::{SharePartitionKey, ShareSnapshot, SnapshotRecord};
use sakia_metadata::Image;
use sakia_protocol::ids::Offset;
use usize_cast::FromUsize;

use super::offsets::{clamp, restored_logs};
use super::{ClampedOffset, RestoreReport};
use crate::backup::format::StoredRecord;

/// The epoch of a restored group and of its state. A leader of the lost cluster cannot reach either.
const RESTORED_EPOCH: i32 = 1;

/// The records of two internal topics, each with the key that selects its partition.
#[derive(Default)]
pub(super) struct RestoredShares {
    pub(super) groups: Vec<(String, StoredRecord)>,
    pub(super) snapshots: Vec<(String, StoredRecord)>,
}

/// Restores the share-partitions whose partitions are restored, and adds them to `report`, which must list those.
pub(super) fn restore_shares(
    records: Vec<StoredRecord>,
    image: &Image,
    report: &mut RestoreReport,
    now_ms: i64,
) -> RestoredShares {
    let logs = restored_logs(&report.partitions);
    let mut restored = RestoredShares::default();
    let mut directories: BTreeMap<String, StateDirectory> = BTreeMap::new();
    for StoredRecord { key, value } in records {
        let record = key.and_then(|key| SnapshotRecord::decode(&key, Some(&value)).ok());
        let Some(SnapshotRecord { key, snapshot: Some(ShareSnapshot { mut state, .. }), .. }) = record else {
            continue;
        };
        let SharePartitionKey { group_id, partition } = &key;
        let Some(topic) = image.topic(&partition.topic_id) else { continue };
        let Some(log) = logs.get(&(topic.name.as_str(), partition.partition.get())) else { continue };
        // New records will reuse the offsets from the end of the log on.
        state.deliveries.remove(log.log.end..Offset::new(i64::MAX));
        if let Some(committed) = state.start_offset.filter(|offset| clamp(*offset, log) != *offset) {
            let start = clamp(committed, log);
            state.start_offset = Some(start);
            if start > Offset::ZERO {
                state.deliveries.remove(Offset::ZERO..start);
            }
            report.clamped_offsets.push(ClampedOffset {
                group: group_id.clone(),
                topic: topic.name.clone(),
                partition: partition.partition,
                committed,
                restored: start,
            });
        }
        let directory = directories.entry(group_id.clone()).or_default();
        directory.add(topic.id, &topic.name).initialized.insert(partition.partition.get());
        let snapshot = Some(ShareSnapshot { state_epoch: RESTORED_EPOCH, leader_epoch: None, state });
        let name = key.to_string();
        let record = SnapshotRecord { key, snapshot, written_ms: now_ms };
        restored.snapshots.extend(StoredRecord::of(&record).map(|record| (name, record)));
    }
    report.groups += u64::from_usize(directories.len());
    report.offsets += u64::from_usize(restored.snapshots.len());
    for (group_id, directory) in directories {
        let records = restored_group(&group_id, RESTORED_EPOCH, directory);
        restored.groups.extend(records.iter().filter_map(StoredRecord::of).map(|it| (group_id.clone(), it)));
    }
    restored
}
