use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_remote::tiered::RemoteSegmentMetadata;

use super::*;
use crate::restore::image::empty_partition;
use crate::restore::seed::{SliceLocation, StreamAddress};

/// Returns a segment in which each of `epochs` begins at the given offset, or at the segment's start.
fn segment(offsets: Range<i64>, epochs: &[(i32, i64)]) -> RemoteSegment {
    let epochs = epochs.iter().map(|(epoch, start)| (LeaderEpoch::new(*epoch), Offset::new(offsets.start.max(*start))));
    let metadata = RemoteSegmentMetadata {
        id: Uuid::ZERO,
        base: Offset::new(offsets.start),
        next: Offset::new(offsets.end),
        epochs: epochs.collect(),
        max_timestamp_ms: offsets.end,
        length: 8,
        broker: BrokerId::new(1),
    };
    RemoteSegment { metadata, manifest_length: 1 }
}

fn stream(broker: i32) -> StreamAddress {
    StreamAddress { bucket: 0, incarnation: Uuid::ZERO, broker: BrokerId::new(broker), stream_epoch: BrokerEpoch::ZERO }
}

fn sequenced(broker: i32, epochs: &[(i32, i64)], end: i64) -> SequencedRange {
    let epochs = epochs.iter().map(|(epoch, start)| (LeaderEpoch::new(*epoch), Offset::new(*start))).collect();
    SequencedRange { stream: stream(broker), first_object: 0, epochs, end: Offset::new(end), follows_collected: false }
}

/// Returns plain slices of ten records each.
fn plain(epoch: i32, offsets: Range<i64>) -> WalSlices {
    let slice = |base| {
        let (base, next) = (Offset::new(base), Offset::new(base + 10));
        SliceLocation { object: 0, index: 0, base, next, start: 0, end: 0, crc32c: 0, codec: 0, raw_length: 0 }
    };
    WalSlices {
        stream: stream(1),
        leader_epoch: LeaderEpoch::new(epoch),
        slices: offsets.step_by(10).map(slice).collect(),
    }
}

fn with_sequenced(sequenced: Vec<SequencedRange>) -> PartitionWal {
    PartitionWal { sequenced, ..PartitionWal::default() }
}

/// Describes the plan as `log | broker:offsets of each WAL epoch | lost offsets`.
fn summary(ack: WalAck, segments: Vec<RemoteSegment>, wal: PartitionWal, collected: CollectedRecords) -> String {
    let record = PartitionImage { wal_ack: ack, ..empty_partition(Vec::new(), LeaderEpoch::ZERO) };
    let plan = LogPlan::new(&record, segments, wal, collected);
    let epoch = |epoch: &WalEpoch| format!("{}:{}..{}", epoch.broker, epoch.start, epoch.end.unwrap());
    let range = |range: &Range<Offset>| format!("{}..{}", range.start, range.end);
    let epochs: Vec<String> = plan.wal_epochs.iter().map(epoch).collect();
    let lost: Vec<String> = plan.lost.iter().map(range).collect();
    format!("{} | {} | {}", range(&plan.log), epochs.join(" "), lost.join(" "))
}

fn object(segments: Vec<RemoteSegment>, wal: PartitionWal) -> String {
    summary(WalAck::Object, segments, wal, CollectedRecords::Expired)
}

fn replica(segments: Vec<RemoteSegment>, plain: Vec<WalSlices>) -> String {
    let newest = plain.iter().map(|range| (range.leader_epoch, range.slices.last().unwrap().next, Offset::ZERO)).max();
    summary(
        WalAck::Replica,
        segments,
        PartitionWal { plain, newest, ..PartitionWal::default() },
        CollectedRecords::Expired,
    )
}

#[test]
fn wal_epochs_are_derived_from_the_streams_in_any_order() {
    // Broker 3 first uploaded records of leader epoch 1 that broker 2 had only on its disk.
    let ranges =
        vec![sequenced(3, &[(1, 80), (4, 90)], 120), sequenced(1, &[(0, 0)], 50), sequenced(2, &[(1, 50)], 80)];
    assert_eq!(object(Vec::new(), with_sequenced(ranges)), "0..120 | 1:0..50 2:50..80 3:80..120 | ");
}

#[test]
fn wal_continues_after_the_remote_segments() {
    let segments = vec![segment(10..40, &[(0, 0)]), segment(40..70, &[(0, 0), (1, 50)])];
    let ranges = vec![sequenced(1, &[(0, 0)], 20), sequenced(2, &[(1, 60)], 80)];
    assert_eq!(object(segments, with_sequenced(ranges)), "10..80 | 2:70..80 | ");
}

#[test]
fn later_leader_epoch_replaces_diverging_records() {
    let ranges = || vec![sequenced(1, &[(0, 0)], 100), sequenced(2, &[(2, 50)], 60)];
    assert_eq!(object(Vec::new(), with_sequenced(ranges())), "0..60 | 1:0..50 2:50..60 | ");
    let segments = vec![segment(0..70, &[(0, 0)]), segment(70..100, &[(0, 0)])];
    assert_eq!(object(segments, with_sequenced(ranges())), "0..60 | 2:50..60 | ");
}

#[test]
fn log_ends_at_the_first_gap_and_reports_the_rest_as_lost() {
    let ranges = vec![sequenced(1, &[(0, 0)], 50), sequenced(1, &[(0, 60)], 90), sequenced(2, &[(1, 90)], 99)];
    assert_eq!(object(Vec::new(), with_sequenced(ranges)), "0..50 | 1:0..50 | 50..99");
    let wal = PartitionWal { unreadable_end: Offset::new(60), ..with_sequenced(vec![sequenced(1, &[(0, 0)], 50)]) };
    assert_eq!(object(Vec::new(), wal), "0..50 | 1:0..50 | 50..60");
    let wal = PartitionWal { collected_end: Offset::new(60), ..PartitionWal::default() };
    assert_eq!(object(vec![segment(0..40, &[(0, 0)])], wal), "0..40 |  | 40..60");
}

#[test]
fn gap_between_remote_segments_keeps_both_sides() {
    let segments = vec![segment(0..10, &[(0, 0)]), segment(20..30, &[(0, 0)])];
    assert_eq!(object(segments, with_sequenced(vec![sequenced(1, &[(0, 25)], 40)])), "0..40 | 1:30..40 | 10..20");
}

#[test]
fn collected_records_have_expired_unless_tiered_storage_may_be_the_wrong_store() {
    let range =
        |follows_collected| with_sequenced(vec![SequencedRange { follows_collected, ..sequenced(1, &[(0, 30)], 50) }]);
    assert_eq!(object(Vec::new(), range(true)), "30..50 | 1:30..50 | ");
    assert_eq!(object(Vec::new(), range(false)), "30..50 | 1:30..50 | 0..30");
    assert_eq!(
        summary(WalAck::Object, Vec::new(), range(true), CollectedRecords::MaybeTiered),
        "30..50 | 1:30..50 | 0..30"
    );
    let all_expired = PartitionWal { collected_end: Offset::new(50), ..PartitionWal::default() };
    assert_eq!(object(Vec::new(), all_expired), "50..50 |  | ", "offsets are not reused");
}

#[test]
fn deleted_records_stay_deleted() {
    let newest = Some((LeaderEpoch::ZERO, Offset::new(90), Offset::new(45)));
    let wal = PartitionWal { newest, ..with_sequenced(vec![sequenced(1, &[(0, 0)], 90)]) };
    assert_eq!(object(Vec::new(), wal.clone()), "45..90 | 1:45..90 | ");
    assert_eq!(object(vec![segment(0..40, &[(0, 0)]), segment(40..60, &[(0, 0)])], wal), "45..90 | 1:60..90 | ");
}

#[test]
fn plain_streams_contribute_one_leader_epoch() {
    assert_eq!(replica(Vec::new(), vec![plain(0, 0..100), plain(0, 110..120)]), "0..100 |  | 100..120");
    assert_eq!(replica(Vec::new(), vec![plain(0, 0..100), plain(1, 80..90)]), "0..80 |  | 80..90");
    assert_eq!(replica(Vec::new(), vec![plain(0, 0..20), plain(1, 20..90)]), "20..90 |  | 0..20");
    let segments = || vec![segment(0..35, &[(0, 0)])];
    assert_eq!(replica(segments(), vec![plain(0, 0..60), plain(1, 60..200)]), "0..60 |  | 60..200");
    assert_eq!(replica(segments(), vec![plain(0, 40..60)]), "0..35 |  | 35..60");
}
