//! Changes to `__remote_log_metadata` that do not come from the leaders of tiered topics: an operator discards
//! segments, or events are lost or deleted by retention.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_engine::tiered_storage::TierIndex;
use sakia_io::sim::Crash;
use sakia_io::wall_clock_ms;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST};
use sakia_remote::tiered::event::{Subject, decode, encode, place_of, produce_request};
use sakia_remote::tiered::{SegmentChange, SegmentState, TIER_METADATA_TOPIC, TierEvent, TierSegment};

use crate::checks;
use crate::consumer::Source;
use crate::history::Place;
use crate::kafka::{Kafka, Read};
use crate::lost::change;
use crate::tier::Rig;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Broker configs for a metadata topic with one partition and one replica.
const SINGLE: [(&str, &str); 2] =
    [("remote.log.metadata.topic.num.partitions", "1"), ("remote.log.metadata.topic.replication.factor", "1")];

/// Replays the metadata topic and returns the state of the only tiered partition.
fn index(rig: &Rig) -> (Subject, TierIndex) {
    let kafka = Kafka::new("auditor", &rig.cluster.hosts());
    let reading = async move { kafka.records(TIER_METADATA_TOPIC).await };
    let events = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("read timed out");
    let (mut index, mut of) = (TierIndex::default(), None);
    for ((_, value), at) in events.into_iter().flatten().zip(0..) {
        let (subject, event) = decode(&value.into()).expect("metadata event should be valid");
        index.take(Offset::new(at), &event, Duration::ZERO);
        of = Some(subject);
    }
    (of.expect("a segment should have been tiered"), index)
}

/// Marks a segment for deletion, as `sakia tier repair` does.
fn give_up(rig: &Rig, subject: Subject, segment: &TierSegment) {
    let broker = BrokerId::new(1);
    let change = SegmentChange { id: segment.id, state: SegmentState::DeleteStarted, copied: None, broker };
    let kafka = Kafka::new("repairing", &rig.cluster.hosts());
    let telling = async move {
        kafka.refresh(&[TIER_METADATA_TOPIC]).await.expect("metadata should be available");
        let partitions = kafka.topic(TIER_METADATA_TOPIC).expect("metadata should be available").partitions;
        let number = place_of(&subject.key, partitions.len());
        let leader = kafka
            .peer(partitions[number.index()].leader.expect("partition should have a leader"))
            .expect("broker address should be known");
        let value = encode(&subject, &TierEvent::Changed(change), wall_clock_ms()).expect("event should encode");
        let request = produce_request(number, &value, wall_clock_ms(), SECOND);
        let answer = leader.call(&request, 9, MINUTE).await.expect("leader should respond");
        assert_eq!(answer.responses[0].partition_responses[0].error_code, 0);
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, telling).expect("metadata write timed out");
}

/// Returns the base offset of the first batch that a fetch at `offset` receives. A non-empty `zone` may redirect the
/// fetch to another replica.
fn next_batch(rig: &Rig, offset: i64, zone: &str) -> i64 {
    let rack = zone.to_owned();
    let kafka = Kafka::new("reading", &rig.cluster.hosts());
    let reading = async move {
        let (id, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
        let mut from = view.leader.expect("partition should have a leader");
        loop {
            let read =
                Read { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack: &rack };
            let row = kafka.fetch(from, read).await.expect("request should complete");
            if row.preferred_read_replica >= 0 {
                from = row.preferred_read_replica;
            }
            if let Some(batch) = headers(&row.records.unwrap_or_default()).next() {
                return batch.header.base_offset.get();
            }
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("a later batch should exist")
}

#[test]
fn segment_discarded_during_next_copy_is_copied_again() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    // Keep the discarded segment in the local log.
    rig.alter("local.retention.bytes", "4000000");
    rig.cluster.tier.change_faults(|faults| faults.slow = SECOND);
    let (subject, newest) = loop {
        rig.wait_for_event();
        rig.cluster.world.run_for(SECOND / 10);
        let (subject, index) = index(&rig);
        let newest = index.readable().next_back().expect("a segment should have been tiered").segment.clone();
        // Stop when the next copy has just started. It takes several seconds.
        if index.len() > index.readable().count() {
            break (subject, newest);
        }
    };
    give_up(&rig, subject, &newest);
    rig.cluster.world.run_for(5 * SECOND);
    rig.cluster.tier.change_faults(|faults| faults.slow = Duration::ZERO);
    rig.cluster.world.run_for(10 * SECOND);
    let (_, index) = index(&rig);
    let segments: Vec<&TierSegment> = index.readable().map(|tiered| &tiered.segment).collect();
    let gap = segments.windows(2).find(|pair| pair[0].next != pair[1].base);
    assert!(gap.is_none(), "discarding {newest:?} left a gap: {gap:?}");
    assert!(segments.last().is_some_and(|last| last.next > newest.next), "copying should continue");
}

#[test]
fn fetch_skips_to_local_log_after_last_remote_segments_are_discarded() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(300);
    // Closed segments are deleted locally, so none can be copied again.
    rig.alter("local.retention.bytes", "1");
    rig.cluster.end_clients(&rig.history);
    rig.cluster.world.run_for(10 * SECOND);
    let (subject, index) = index(&rig);
    let segments: Vec<TierSegment> = index.readable().map(|tiered| tiered.segment.clone()).collect();
    let (last, older) = segments.split_last().expect("a segment should have been tiered");
    let disk = rig.offset(EARLIEST_LOCAL);
    assert_eq!(last.next.get(), disk);
    give_up(&rig, subject.clone(), last);
    rig.cluster.world.run_for(5 * SECOND);
    assert_eq!((next_batch(&rig, last.base.get(), ""), rig.offset(EARLIEST)), (disk, 0));
    let (before, older) = older.split_last().expect("several segments should have been tiered");
    give_up(&rig, subject.clone(), before);
    rig.cluster.world.run_for(5 * SECOND);
    let follower = &rig.cluster.brokers[1 - checks::leader_of(&rig.cluster, &rig.place)];
    assert_eq!(
        next_batch(&rig, before.base.get(), &follower.machine.name()),
        disk,
        "a fetch from a follower should also skip the gap"
    );
    older.iter().for_each(|segment| give_up(&rig, subject.clone(), segment));
    rig.cluster.world.run_for(5 * SECOND);
    assert_eq!(rig.offset(EARLIEST), disk, "the log should start in the local tier");
}

/// Kills the only replica of the metadata topic and truncates its log by half.
fn lose_newest_events(rig: &mut Rig, holder: usize) {
    rig.cluster.crash_broker(holder, Crash::Kill);
    let file = format!("{TIER_METADATA_TOPIC}-0/00000000000000000000.log");
    change(&rig.cluster, holder, &file, |bytes| bytes.truncate(bytes.len() / 2));
}

/// The only replica loses the newest events. The partition leader has already read them, so its position is beyond the
/// end of the metadata topic.
#[test]
fn lost_metadata_events_do_not_cause_endless_copies() {
    let mut rig = Rig::on_some(1, (2, 2), &[], &SINGLE);
    rig.wait_for_local_start(1500);
    let holder = checks::leader_of(&rig.cluster, &(TIER_METADATA_TOPIC.to_owned(), 0));
    lose_newest_events(&mut rig, holder);
    rig.cluster.start_broker(holder);
    rig.cluster.world.run_for(30 * SECOND);
    let mut copies: BTreeMap<Offset, usize> = BTreeMap::new();
    for event in rig.events().into_iter().flatten() {
        if let TierEvent::Begun(segment) = event {
            *copies.entry(segment.base).or_default() += 1;
        }
    }
    let again = copies.iter().find(|(_, times)| **times > 3);
    assert!(again.is_none(), "a segment was copied repeatedly: {again:?}");
    rig.wait_for_local_start(rig.offset(LATEST));
}

/// Waits until the metadata partition's high watermark exceeds `end`.
fn wait_for_events(rig: &Rig, events: &Place, end: i64) {
    for _ in 0..120 {
        if rig.offset_of(events, LATEST) > end {
            return;
        }
        rig.cluster.world.run_for(SECOND);
    }
    panic!("no event was written after offset {end}");
}

/// The isolated broker has read the lost events, so its position is in the middle of the events that replaced them.
#[test]
fn isolated_broker_reloads_metadata_after_events_were_replaced() {
    let mut rig = Rig::on_some(1, (2, 2), &[], &SINGLE);
    // Keep the segments of the lost events in the local log, so that they are copied again.
    rig.alter("local.retention.bytes", "100000000");
    let events = (TIER_METADATA_TOPIC.to_owned(), 0);
    wait_for_events(&rig, &events, 60);
    let holder = checks::leader_of(&rig.cluster, &events);
    rig.cluster.world.network().isolate(&rig.cluster.brokers[1 - holder].machine);
    // Wait until the other broker leads all partitions.
    rig.cluster.world.run_for(5 * SECOND);
    let end = rig.offset_of(&events, LATEST);
    lose_newest_events(&mut rig, holder);
    // Age the objects, so that those without metadata are deleted immediately.
    rig.cluster.tier.age(Duration::from_hours(8 * 24));
    rig.cluster.start_broker(holder);
    wait_for_events(&rig, &events, end);
    rig.cluster.world.network().heal_all();
    checks::wait_full_isr(&rig.cluster, std::slice::from_ref(&rig.place));
    rig.alter("local.retention.bytes", "1");
    rig.wait_for_local_start(rig.offset(LATEST));
    rig.cluster.world.run_for(5 * SECOND);
    rig.read_all(Source::Follower);
}

#[test]
fn copying_continues_after_restart_when_oldest_events_are_deleted() {
    let mut rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    // Retain enough locally that a restarted follower does not need tiered storage.
    rig.alter("local.retention.bytes", "400000");
    let places: Vec<Place> = (0..2).map(|partition| (TIER_METADATA_TOPIC.to_owned(), partition)).collect();
    let kafka = Kafka::new("altering", &rig.cluster.hosts());
    let deleting = async move {
        kafka.alter_topic(TIER_METADATA_TOPIC, "segment.bytes", "2000").await;
        kafka.alter_topic(TIER_METADATA_TOPIC, "retention.bytes", "1").await;
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, deleting).expect("config change timed out");
    rig.cluster.world.run_for(20 * SECOND);
    let kafka = Kafka::new("asking", &rig.cluster.hosts());
    let asking = async move {
        let mut starts = Vec::new();
        for partition in 0..2 {
            starts.push(kafka.offset(TIER_METADATA_TOPIC, partition, EARLIEST).await.expect("leader should respond"));
        }
        starts
    };
    let starts =
        rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("partition should have a leader");
    assert!(starts.iter().any(|start| *start > 0), "retention should have deleted events: {starts:?}");
    for broker in 0..2 {
        rig.cluster.crash_broker(broker, Crash::Kill);
        rig.cluster.world.run_for(3 * SECOND);
        rig.cluster.start_broker(broker);
        checks::wait_full_isr(&rig.cluster, &[&places[..], &[rig.place.clone()]].concat());
    }
    rig.wait_for_local_start(rig.offset(LATEST));
}
