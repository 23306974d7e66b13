//! `__remote_log_metadata` is changed by others than the leaders of tiered topics: a person gives segments up, retention takes events.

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

/// The topic has one partition, on one broker.
const SINGLE: [(&str, &str); 2] =
    [("remote.log.metadata.topic.num.partitions", "1"), ("remote.log.metadata.topic.replication.factor", "1")];

/// What the topic says of the one partition that is tiered.
fn index(rig: &Rig) -> (Subject, TierIndex) {
    let kafka = Kafka::new("auditor", &rig.cluster.hosts());
    let reading = async move { kafka.records(TIER_METADATA_TOPIC).await };
    let events = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("events are read");
    let (mut index, mut of) = (TierIndex::default(), None);
    for ((_, value), at) in events.into_iter().flatten().zip(0..) {
        let (subject, event) = decode(&value.into()).expect("brokers write events");
        index.take(Offset::new(at), &event, Duration::ZERO);
        of = Some(subject);
    }
    (of.expect("something was copied"), index)
}

/// As `sakia tier repair` tells it.
fn give_up(rig: &Rig, subject: Subject, segment: &TierSegment) {
    let broker = BrokerId::new(1);
    let change = SegmentChange { id: segment.id, state: SegmentState::DeleteStarted, copied: None, broker };
    let kafka = Kafka::new("repairing", &rig.cluster.hosts());
    let telling = async move {
        kafka.refresh(&[TIER_METADATA_TOPIC]).await.expect("the topic is known");
        let partitions = kafka.topic(TIER_METADATA_TOPIC).expect("it exists").partitions;
        let number = place_of(&subject.key, partitions.len());
        let leader = kafka.peer(partitions[number.index()].leader.expect("it is led")).expect("its address is known");
        let value = encode(&subject, &TierEvent::Changed(change), wall_clock_ms()).expect("it is short");
        let request = produce_request(number, &value, wall_clock_ms(), SECOND);
        let answer = leader.call(&request, 9, MINUTE).await.expect("the leader answers");
        assert_eq!(answer.responses[0].partition_responses[0].error_code, 0);
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, telling).expect("it is told");
}

/// Where the first batch begins that somebody gets who stands at an offset. Whoever names his zone may be sent to another replica.
fn next_batch(rig: &Rig, offset: i64, zone: &str) -> i64 {
    let rack = zone.to_owned();
    let kafka = Kafka::new("reading", &rig.cluster.hosts());
    let reading = async move {
        let (id, view) = kafka.partition("cold", 0).await.expect("it is known");
        let mut from = view.leader.expect("it is led");
        loop {
            let read =
                Read { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack: &rack };
            let row = kafka.fetch(from, read).await.expect("replicas answer");
            if row.preferred_read_replica >= 0 {
                from = row.preferred_read_replica;
            }
            if let Some(batch) = headers(&row.records.unwrap_or_default()).next() {
                return batch.header.base_offset.get();
            }
        }
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, reading).expect("something lies behind it")
}

#[test]
fn what_is_given_up_while_the_next_segment_is_copied_leaves_no_gap() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    // What is given up is still on the disks.
    rig.alter("local.retention.bytes", "4000000");
    rig.cluster.tier.change_faults(|faults| faults.slow = SECOND);
    let (subject, newest) = loop {
        rig.wait_for_event();
        rig.cluster.world.run_for(SECOND / 10);
        let (subject, index) = index(&rig);
        let newest = index.readable().next_back().expect("something was copied").segment.clone();
        // The next copy has begun a moment ago, and takes seconds.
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
    assert!(gap.is_none(), "{newest:?} was given up: {gap:?}");
    assert!(segments.last().is_some_and(|last| last.next > newest.next), "copying goes on");
}

#[test]
fn where_the_end_of_the_store_was_given_up_readers_go_on_at_the_disk() {
    let rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(300);
    // No segment stays on the disks once it is closed, so none is copied again.
    rig.alter("local.retention.bytes", "1");
    rig.cluster.end_clients(&rig.history);
    rig.cluster.world.run_for(10 * SECOND);
    let (subject, index) = index(&rig);
    let segments: Vec<TierSegment> = index.readable().map(|tiered| tiered.segment.clone()).collect();
    let (last, older) = segments.split_last().expect("something was copied");
    let disk = rig.offset(EARLIEST_LOCAL);
    assert_eq!(last.next.get(), disk);
    give_up(&rig, subject.clone(), last);
    rig.cluster.world.run_for(5 * SECOND);
    assert_eq!((next_batch(&rig, last.base.get(), ""), rig.offset(EARLIEST)), (disk, 0));
    let (before, older) = older.split_last().expect("many were copied");
    give_up(&rig, subject.clone(), before);
    rig.cluster.world.run_for(5 * SECOND);
    let follower = &rig.cluster.brokers[1 - checks::leader_of(&rig.cluster, &rig.place)];
    assert_eq!(next_batch(&rig, before.base.get(), &follower.machine.name()), disk, "a follower cannot know it");
    older.iter().for_each(|segment| give_up(&rig, subject.clone(), segment));
    rig.cluster.world.run_for(5 * SECOND);
    assert_eq!(rig.offset(EARLIEST), disk, "nothing lies before it");
}

/// The only replica of the topic is killed, and loses half of it.
fn lose_newest_events(rig: &mut Rig, holder: usize) {
    rig.cluster.crash_broker(holder, Crash::Kill);
    let file = format!("{TIER_METADATA_TOPIC}-0/00000000000000000000.log");
    change(&rig.cluster, holder, &file, |bytes| bytes.truncate(bytes.len() / 2));
}

/// Their only replica loses them. The leader whose segments they told of has read them, and stands beyond the end of the topic.
#[test]
fn where_the_newest_events_are_lost_segments_are_not_copied_again_and_again() {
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
    assert!(again.is_none(), "{again:?}: the same segment again and again");
    rig.wait_for_local_start(rig.offset(LATEST));
}

/// Lets time pass until the topic is longer than that.
fn wait_for_events(rig: &Rig, events: &Place, end: i64) {
    for _ in 0..120 {
        if rig.offset_of(events, LATEST) > end {
            return;
        }
        rig.cluster.world.run_for(SECOND);
    }
    panic!("no event comes behind {end}");
}

/// It has read the lost ones, and stands in the midst of those that came in their place.
#[test]
fn a_broker_that_was_cut_off_while_events_were_lost_and_others_came_knows_what_the_store_has() {
    let mut rig = Rig::on_some(1, (2, 2), &[], &SINGLE);
    // What the lost events told of is still on the disk, and is copied again.
    rig.alter("local.retention.bytes", "100000000");
    let events = (TIER_METADATA_TOPIC.to_owned(), 0);
    wait_for_events(&rig, &events, 60);
    let holder = checks::leader_of(&rig.cluster, &events);
    rig.cluster.world.network().isolate(&rig.cluster.brokers[1 - holder].machine);
    // The other one leads everything by then.
    rig.cluster.world.run_for(5 * SECOND);
    let end = rig.offset_of(&events, LATEST);
    lose_newest_events(&mut rig, holder);
    // Objects of which nobody tells any more are deleted at once.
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
fn brokers_that_restart_go_on_copying_though_the_first_events_are_deleted() {
    let mut rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    // Nobody lacks so much after a restart that he needs the store.
    rig.alter("local.retention.bytes", "400000");
    let places: Vec<Place> = (0..2).map(|partition| (TIER_METADATA_TOPIC.to_owned(), partition)).collect();
    let kafka = Kafka::new("altering", &rig.cluster.hosts());
    let deleting = async move {
        kafka.alter_topic(TIER_METADATA_TOPIC, "segment.bytes", "2000").await;
        kafka.alter_topic(TIER_METADATA_TOPIC, "retention.bytes", "1").await;
    };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, deleting).expect("settings are changed");
    rig.cluster.world.run_for(20 * SECOND);
    let kafka = Kafka::new("asking", &rig.cluster.hosts());
    let asking = async move {
        let mut starts = Vec::new();
        for partition in 0..2 {
            starts.push(kafka.offset(TIER_METADATA_TOPIC, partition, EARLIEST).await.expect("its leader answers"));
        }
        starts
    };
    let starts = rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, asking).expect("somebody leads");
    assert!(starts.iter().any(|start| *start > 0), "{starts:?}: events are deleted");
    for broker in 0..2 {
        rig.cluster.crash_broker(broker, Crash::Kill);
        rig.cluster.world.run_for(3 * SECOND);
        rig.cluster.start_broker(broker);
        checks::wait_full_isr(&rig.cluster, &[&places[..], &[rig.place.clone()]].concat());
    }
    rig.wait_for_local_start(rig.offset(LATEST));
}
