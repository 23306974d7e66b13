//! `sakia tier verify`: compares the remote segment metadata with the object store and with the logs.
//!
//! The metadata is read before and after the store is inspected. Segments are created and deleted in the meantime, so
//! only differences from both snapshots are reported.

use std::collections::BTreeMap;
use std::time::Instant;

use clap::Args;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionKey};
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::metadata::MetadataResponse;
use sakia_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sakia_remote::tiered::TierSegment;
use serde_json::json;

use super::look::{StoreArguments, look_at_store, still};
use super::{Cluster, Tier, leader_of, offset_at, read_again, until_led};
use crate::Asking;
use crate::client::{Client, check};
use crate::failure::Failure;
use crate::output::print;

/// Arguments of `sakia tier verify`.
#[derive(Args)]
pub(crate) struct VerifyArguments {
    #[command(flatten)]
    store: StoreArguments,
    #[command(flatten)]
    asking: Asking,
}

pub(super) fn run(arguments: &VerifyArguments) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut cluster = super::read(&arguments.asking)?;
    let found = look_at_store(&arguments.store, &mut cluster)?;
    let looked_for = begun.elapsed();
    let (latest, mut differences) = until_led(|| {
        let latest = read_again(&arguments.asking, &cluster)?;
        let mut differences: Vec<String> = latest.tiers.iter().flat_map(doubles).collect();
        for tier in latest.tiers.iter().filter(|tier| !tier.segments().is_empty()) {
            differences.extend(beyond_log(&latest.metadata, tier)?);
        }
        Ok((latest, differences))
    })?;
    let found = still(found, &latest, looked_for);
    let segments: usize = latest.tiers.iter().map(|tier| tier.segments().len()).sum();
    differences.extend(settled(&cluster, latest).iter().flat_map(gaps));
    differences.extend(found.iter().map(ToString::to_string));
    let value = json!({ "segments": segments, "differences": differences });
    print(arguments.asking.shown.form(), &value, || {
        let lines: String = differences.iter().map(|line| format!("{line}\n")).collect();
        format!("{lines}{segments} segments, {} differences\n", differences.len())
    })?;
    if differences.is_empty() {
        Ok(())
    } else {
        Err(Failure::failed("tiered storage does not match the remote segment metadata"))
    }
}

/// Combines the latest segments with the earlier local log start offsets. Records that were deleted locally in between
/// may be in a segment that the latest snapshot does not include yet.
fn settled(before: &Cluster, latest: Cluster) -> Vec<Tier> {
    let disks: BTreeMap<PartitionKey, Option<i64>> =
        before.tiers.iter().map(|tier| (tier.key, tier.local_start)).collect();
    let of_before = |tier: Tier| {
        let local_start = disks.get(&tier.key)?.or(tier.local_start);
        Some(Tier { local_start, ..tier })
    };
    latest.tiers.into_iter().filter_map(of_before).collect()
}

/// Reports offsets that are neither in tiered storage nor on the leader's disk, and that are not known to be deleted.
fn gaps(tier: &Tier) -> Vec<String> {
    let Some((start, local_start)) = tier.start.zip(tier.local_start) else {
        return vec![format!("{}: the partition currently has no leader", tier.name())];
    };
    let is_deleted = |end: i64| Offset::from_wire(end).is_some_and(|end| tier.index.has_deleted(end));
    let (mut told, mut at) = (Vec::new(), start);
    for segment in tier.segments().iter().map(|tiered| &tiered.segment) {
        if segment.base.get() > at && at < local_start && !is_deleted(segment.base.get()) {
            told.push(format!("{}: offsets {at}..{} are in no segment", tier.name(), segment.base));
        }
        at = at.max(segment.next.get());
    }
    if at < local_start && !is_deleted(local_start) {
        told.push(format!(
            "{}: offsets {at}..{local_start} are neither in the store nor on the leader's disk",
            tier.name()
        ));
    }
    told
}

/// Reports offsets that are in two segments. Overlaps from different leader epochs are fine, because readers skip the
/// segment that is no longer part of the log.
fn doubles(tier: &Tier) -> Vec<String> {
    let segments = tier.segments();
    let mut told = Vec::new();
    for (place, first) in segments.iter().map(|tiered| &tiered.segment).enumerate() {
        let behind = segments[place + 1..].iter().map(|tiered| &tiered.segment);
        let within = behind.take_while(|second| second.base < first.next);
        // An offset is written once per leader epoch, and logs that agree at an offset agree on everything before it.
        let same = within.filter(|second| writer(first, second.base) == writer(second, second.base));
        told.extend(same.map(|second| format!("{}: offset {} is in two segments", tier.name(), second.base)));
    }
    told
}

/// Returns the leader epoch in which an offset of a segment was written.
fn writer(segment: &TierSegment, offset: Offset) -> Option<LeaderEpoch> {
    segment.epochs.iter().rev().find(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
}

fn beyond_log(metadata: &MetadataResponse, tier: &Tier) -> Result<Vec<String>, Failure> {
    let Some(mut leader) = leader_of(metadata, tier)? else { return Ok(Vec::new()) };
    // A new leader cannot report its end offset yet.
    let Some(end) = offset_at(&mut leader, tier, LATEST)? else { return Ok(Vec::new()) };
    beyond(tier, end, |epoch| end_of(&mut leader, tier, epoch))
}

/// Reports remote records beyond the log end offset. `epoch_end` returns the end offset of a leader epoch in the log.
fn beyond(
    tier: &Tier,
    end: i64,
    mut end_of: impl FnMut(LeaderEpoch) -> Result<i64, Failure>,
) -> Result<Vec<String>, Failure> {
    let mut told = Vec::new();
    for segment in tier.segments().iter().map(|tiered| &tiered.segment).filter(|segment| segment.next.get() > end) {
        // If later leaders truncated the segment's epoch, the segment is not part of the log and is ignored.
        let is_last = match segment.epochs.last() {
            Some((epoch, _)) => end_of(*epoch)? >= end,
            None => true,
        };
        if is_last {
            let from = segment.base.get().max(end);
            told.push(format!("{}: the log ends before remote offsets {from}..{}", tier.name(), segment.next));
        }
    }
    Ok(told)
}

fn end_of(leader: &mut Client, tier: &Tier, epoch: LeaderEpoch) -> Result<i64, Failure> {
    let partition = tier.key.partition.get();
    let row = OffsetForLeaderPartition { partition, current_leader_epoch: -1, leader_epoch: epoch.get() };
    let topics = vec![OffsetForLeaderTopic { topic: tier.topic.clone(), partitions: vec![row] }];
    let answer = leader.ask(&OffsetForLeaderEpochRequest { replica_id: -1, topics })?;
    let row = answer.topics.into_iter().flat_map(|topic| topic.partitions).next();
    let row = row.ok_or_else(|| Failure::failed(format!("the leader's response does not include {}", tier.name())))?;
    check(row.error_code, &tier.name(), None)?;
    Ok(row.end_offset)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_engine::tiered_storage::TierIndex;
    use sakia_protocol::ids::{BrokerId, PartitionIndex, PartitionKey, Uuid};
    use sakia_remote::tiered::{Copied, SegmentChange, SegmentState, TierEvent};

    use super::*;

    /// Builds a partition from finished segments, each given as base offset, end offset and leader epoch.
    fn tier(segments: &[(i64, i64, i32)]) -> Tier {
        let (mut index, mut at, broker) = (TierIndex::default(), Offset::ZERO, BrokerId::new(1));
        for ((base, next, epoch), number) in segments.iter().zip(1..) {
            let (id, base) = (Uuid::from_bytes([number; 16]), Offset::new(*base));
            let segment = TierSegment {
                id,
                base,
                next: Offset::new(*next),
                epochs: vec![(LeaderEpoch::new(*epoch), base)],
                max_timestamp_ms: -1,
                length: 9,
                broker,
            };
            let copied = Some(Copied { length: 9, contents_length: 9 });
            let change = SegmentChange { id, state: SegmentState::CopyFinished, copied, broker };
            for event in [TierEvent::Begun(segment), TierEvent::Changed(change)] {
                index.take(at, &event, Duration::ZERO);
                at = at.next();
            }
        }
        let key = PartitionKey { topic_id: Uuid::from_bytes([9; 16]), partition: PartitionIndex::new(0) };
        Tier { index, ..Tier::new(key, "cold".to_owned()) }
    }

    #[test]
    fn local_deletion_during_the_inspection_is_not_a_gap() {
        let cluster =
            |tiers| Cluster { id: String::new(), metadata: MetadataResponse::default(), tiers, gone: BTreeMap::new() };
        let at = |local_start| Tier { start: Some(0), local_start: Some(local_start), ..tier(&[(0, 10, 0)]) };
        assert_eq!(gaps(&at(20)), ["cold-0: offsets 10..20 are neither in the store nor on the leader's disk"]);
        let told = |before| -> Vec<String> {
            settled(&cluster(before), cluster(vec![at(20)])).iter().flat_map(gaps).collect()
        };
        assert!(told(vec![at(10)]).is_empty() && told(Vec::new()).is_empty());
        assert_eq!(told(vec![at(20)]).len(), 1);
    }

    #[test]
    fn offsets_in_no_segment_are_a_gap_unless_deleted() {
        let mut tier = Tier { start: Some(0), local_start: Some(10), ..tier(&[(0, 10, 0), (10, 20, 0), (20, 30, 0)]) };
        assert!(gaps(&tier).is_empty());
        tier.local_start = Some(40);
        assert_eq!(gaps(&tier), ["cold-0: offsets 30..40 are neither in the store nor on the leader's disk"]);
        tier.local_start = Some(10);
        let (id, broker) = (Uuid::from_bytes([1; 16]), BrokerId::new(1));
        let change = SegmentChange { id, state: SegmentState::DeleteStarted, copied: None, broker };
        tier.index.take(Offset::new(9), &TierEvent::Changed(change), Duration::ZERO);
        assert!(gaps(&tier).is_empty(), "the first segment was discarded");
        tier.start = None;
        assert_eq!(gaps(&tier).len(), 1, "the partition has no leader");
    }

    #[test]
    fn overlap_is_reported_only_within_one_leader_epoch() {
        let told = |segments| doubles(&tier(segments));
        assert!(told(&[(0, 10, 0), (10, 20, 0)]).is_empty());
        assert_eq!(told(&[(0, 10, 0), (8, 20, 0)]), ["cold-0: offset 8 is in two segments"]);
        assert_eq!(
            told(&[(0, 30, 0), (5, 10, 0), (20, 40, 0)]).len(),
            2,
            "segments that are not adjacent are compared too"
        );
        assert!(told(&[(0, 30, 0), (15, 40, 3)]).is_empty(), "a new leader truncated the log to offset 15");
    }

    #[test]
    fn remote_records_beyond_the_log_end_are_reported_unless_truncated() {
        let tier = tier(&[(0, 10, 0), (10, 30, 2)]);
        let told = |end, end_of_second| {
            let asked = |epoch: LeaderEpoch| {
                assert_eq!(epoch.get(), 2, "no other epoch is queried");
                Ok(end_of_second)
            };
            beyond(&tier, end, asked).expect("the query succeeds")
        };
        assert!(told(30, 30).is_empty());
        assert_eq!(told(25, 25), ["cold-0: the log ends before remote offsets 25..30"]);
        assert!(told(25, 12).is_empty());
    }
}
