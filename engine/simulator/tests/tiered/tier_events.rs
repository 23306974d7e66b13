//! Changes to `__remote_log_metadata` that do not come from the leaders of tiered topics: an operator discards
//! segments, or events are lost or deleted by retention.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_io::wall_clock_ms;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::headers;
use sakia_protocol::ids::{BrokerId, Offset};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED};
use sakia_remote::tiered::event::{EventPartition, decode, encode, metadata_partition_for, produce_request};
use sakia_remote::tiered::{RemoteLogEvent, RemoteSegmentMetadata, SegmentState, SegmentUpdate, TIER_METADATA_TOPIC};
use sakia_tiered::SegmentCatalog;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{ClientError, FetchParams, KafkaClient};
use crate::harness::client_config::{ClientConfig, JAVA_CLIENT};
use crate::harness::{MINUTE, SECOND};
use crate::tests::log::disk_corruption::modify_file;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::consumer::FetchSource;

/// Broker configs for a metadata topic with one partition and one replica.
const SINGLE_METADATA_REPLICA: [(&str, &str); 2] =
    [("remote.log.metadata.topic.num.partitions", "1"), ("remote.log.metadata.topic.replication.factor", "1")];

/// Replays the metadata topic and returns the state of the only tiered partition.
fn index(fixture: &Fixture) -> (EventPartition, SegmentCatalog) {
    let events = fixture.cluster.with_client("auditor", async move |kafka| kafka.records(TIER_METADATA_TOPIC).await);
    let mut index = SegmentCatalog::default();
    let mut of = None;
    for ((_, value), at) in events.into_iter().flatten().zip(0..) {
        let (subject, event) = decode(&value.into()).expect("metadata event should be valid");
        index.apply(Offset::new(at), &event, Duration::ZERO);
        of = Some(subject);
    }
    (of.expect("a segment should have been tiered"), index)
}

/// Marks a segment for deletion, as `sakia tier repair` does.
fn discard_segment(fixture: &Fixture, subject: EventPartition, segment: &RemoteSegmentMetadata) {
    let broker = BrokerId::new(1);
    let change = SegmentUpdate { id: segment.id, state: SegmentState::DeleteStarted, copied: None, broker };
    fixture.cluster.with_client("repairing", async move |kafka| {
        kafka.refresh(&[TIER_METADATA_TOPIC]).await.expect("metadata should be available");
        let partitions = kafka.topic(TIER_METADATA_TOPIC).expect("metadata should be available").partitions;
        let number = metadata_partition_for(&subject.key, partitions.len());
        let leader = kafka
            .peer(partitions[number.index()].leader.expect("partition should have a leader"))
            .expect("broker address should be known");
        let value =
            encode(&subject, &RemoteLogEvent::SegmentUpdated(change), wall_clock_ms()).expect("event should encode");
        let request = produce_request(number, &value, wall_clock_ms(), SECOND);
        let response = leader.call(&request, 9, MINUTE).await.expect("leader should respond");
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    });
}

/// Returns the base offset of the first batch that a fetch at `offset` receives. A non-empty `zone` may redirect the
/// fetch to another replica.
fn next_batch(fixture: &Fixture, offset: i64, zone: &str) -> i64 {
    let rack = zone.to_owned();
    fixture.cluster.with_client("reading", async move |kafka| {
        let (id, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
        let mut from = view.leader.expect("partition should have a leader");
        loop {
            let read = FetchParams {
                id,
                partition: 0,
                offset,
                leader_epoch: view.leader_epoch,
                bytes_max: 1 << 16,
                rack: &rack,
            };
            let response = kafka.fetch(from, read).await.expect("request should complete");
            if response.preferred_read_replica >= 0 {
                from = response.preferred_read_replica;
            }
            if let Some(batch) = headers(&response.records.unwrap_or_default()).next() {
                return batch.header.base_offset.get();
            }
        }
    })
}

#[test]
#[ignore = "slow"]
fn segment_discarded_during_next_copy_is_copied_again() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    // Keep the discarded segment in the local log.
    fixture.alter("local.retention.bytes", "4000000");
    fixture.cluster.tier.change_faults(|faults| faults.extra_latency = SECOND);
    let (subject, newest) = loop {
        fixture.wait_for_event();
        fixture.cluster.world.run_for(SECOND / 10);
        let (subject, index) = index(&fixture);
        let newest = index.readable().next_back().expect("a segment should have been tiered").metadata.clone();
        // Stop when the next copy has just started. It takes several seconds.
        if index.len() > index.readable().count() {
            break (subject, newest);
        }
    };
    discard_segment(&fixture, subject, &newest);
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.cluster.tier.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    fixture.cluster.world.run_for(10 * SECOND);
    let (_, index) = index(&fixture);
    let segments: Vec<&RemoteSegmentMetadata> = index.readable().map(|tiered| &tiered.metadata).collect();
    let gap = segments.windows(2).find(|pair| pair[0].next != pair[1].base);
    assert!(gap.is_none(), "discarding {newest:?} left a gap: {gap:?}");
    assert!(segments.last().is_some_and(|last| last.next > newest.next), "copying should continue");
}

#[test]
fn fetch_skips_to_local_log_after_last_remote_segments_are_discarded() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(300);
    // Closed segments are deleted locally, so none can be copied again.
    fixture.alter("local.retention.bytes", "1");
    fixture.cluster.stop_clients(&fixture.history);
    fixture.cluster.world.run_for(10 * SECOND);
    let (subject, index) = index(&fixture);
    let segments: Vec<RemoteSegmentMetadata> = index.readable().map(|tiered| tiered.metadata.clone()).collect();
    let (last, older) = segments.split_last().expect("a segment should have been tiered");
    let disk = fixture.offset(EARLIEST_LOCAL);
    assert_eq!(last.next.get(), disk);
    discard_segment(&fixture, subject.clone(), last);
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!((next_batch(&fixture, last.base.get(), ""), fixture.offset(EARLIEST)), (disk, 0));
    let (before, older) = older.split_last().expect("several segments should have been tiered");
    discard_segment(&fixture, subject.clone(), before);
    fixture.cluster.world.run_for(5 * SECOND);
    let follower = &fixture.cluster.brokers[1 - checks::leader_of(&fixture.cluster, &fixture.tp)];
    assert_eq!(
        next_batch(&fixture, before.base.get(), &follower.machine.name()),
        disk,
        "a fetch from a follower should also skip the gap"
    );
    older.iter().for_each(|segment| discard_segment(&fixture, subject.clone(), segment));
    fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(fixture.offset(EARLIEST), disk, "the log should start in the local tier");
}

/// Kills the only replica of the metadata topic and truncates its log by half.
fn lose_newest_events(fixture: &mut Fixture, metadata_leader: usize) {
    fixture.cluster.crash_broker(metadata_leader, Crash::Kill);
    let file = format!("{TIER_METADATA_TOPIC}-0/00000000000000000000.log");
    modify_file(&fixture.cluster, metadata_leader, &file, |bytes| bytes.truncate(bytes.len() / 2));
}

/// The only replica loses the newest events. The partition leader has already read them, so its position is beyond the
/// end of the metadata topic.
#[test]
#[ignore = "slow"]
fn lost_metadata_events_do_not_cause_endless_copies() {
    let mut fixture = Fixture::with_replicas(1, 2, 2, &[], &SINGLE_METADATA_REPLICA);
    fixture.wait_for_local_start(1500);
    let metadata_leader = checks::leader_of(&fixture.cluster, &(TIER_METADATA_TOPIC.to_owned(), 0));
    lose_newest_events(&mut fixture, metadata_leader);
    fixture.cluster.start_broker(metadata_leader);
    fixture.cluster.world.run_for(30 * SECOND);
    let mut copies: BTreeMap<Offset, usize> = BTreeMap::new();
    for event in fixture.events().into_iter().flatten() {
        if let RemoteLogEvent::SegmentAdded(segment) = event {
            *copies.entry(segment.base).or_default() += 1;
        }
    }
    let again = copies.iter().find(|(_, times)| **times > 3);
    assert!(again.is_none(), "a segment was copied repeatedly: {again:?}");
    fixture.wait_for_local_start(fixture.offset(LATEST));
}

/// Returns a cluster that has lost the events of segments which no broker has on its disk any more.
fn with_gap(before_restart: impl FnOnce(&Fixture)) -> Fixture {
    let mut fixture = Fixture::with_replicas(1, 2, 2, &[], &SINGLE_METADATA_REPLICA);
    fixture.wait_for_local_start(1000);
    fixture.cluster.stop_clients(&fixture.history);
    let metadata_leader = checks::leader_of(&fixture.cluster, &(TIER_METADATA_TOPIC.to_owned(), 0));
    lose_newest_events(&mut fixture, metadata_leader);
    before_restart(&fixture);
    fixture.cluster.start_broker(metadata_leader);
    fixture
}

fn partitions_with_gaps(fixture: &Fixture) -> u64 {
    fixture.cluster.metric("sakia_tier_partitions_with_gaps", "")
}

#[test]
fn leader_rebuilds_lost_events_from_the_store() {
    let mut fixture = with_gap(|_| {});
    // This outlasts the time after which a copy without its last event is deleted.
    fixture.cluster.world.run_for(MINUTE + 10 * SECOND);
    assert_eq!((partitions_with_gaps(&fixture), fixture.offset(EARLIEST)), (0, 0));
    fixture.read_all(FetchSource::Follower);
    fixture.finish();
}

#[test]
fn lost_events_are_rebuilt_while_copying_is_disabled() {
    let mut fixture = Fixture::with_replicas(1, 2, 2, &[], &SINGLE_METADATA_REPLICA);
    fixture.wait_for_local_start(1000);
    fixture.cluster.stop_clients(&fixture.history);
    fixture.alter("local.retention.bytes", "-2");
    fixture.alter("remote.log.copy.disable", "true");
    let metadata_leader = checks::leader_of(&fixture.cluster, &(TIER_METADATA_TOPIC.to_owned(), 0));
    lose_newest_events(&mut fixture, metadata_leader);
    fixture.cluster.start_broker(metadata_leader);
    fixture.cluster.world.run_for(MINUTE + 10 * SECOND);
    assert_eq!((partitions_with_gaps(&fixture), fixture.offset(EARLIEST)), (0, 0));
    fixture.read_all(FetchSource::Follower);
}

#[test]
fn segments_that_expired_without_a_copy_are_no_gap_after_a_power_loss() {
    let mut fixture = Fixture::with_replicas(1, 1, 1, &[], &SINGLE_METADATA_REPLICA);
    fixture.wait_for_local_start(100);
    fixture.alter("local.retention.bytes", "-2");
    fixture.alter("remote.log.copy.disable", "true");
    fixture.cluster.world.run_for(10 * SECOND);
    fixture.cluster.stop_clients(&fixture.history);
    let tiered = fixture.offset(LATEST_TIERED);
    fixture.alter("retention.bytes", "60000");
    fixture.wait_for_local_start(tiered + 1);
    let start = fixture.offset(EARLIEST);
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.crash_broker(leader, Crash::PowerLoss);
    fixture.cluster.start_broker(leader);
    fixture.cluster.world.run_for(MINUTE);
    assert_eq!((partitions_with_gaps(&fixture), fixture.offset(EARLIEST)), (0, start));
}

#[test]
fn gap_that_the_store_cannot_fill_is_an_error() {
    let fixture = with_gap(|fixture| {
        for key in fixture.cluster.tiered_objects() {
            fixture.cluster.tier.remove(&key);
        }
    });
    fixture.cluster.world.run_for(20 * SECOND);
    assert_eq!(partitions_with_gaps(&fixture), 1);
    let (_, catalog) = index(&fixture);
    let local_start = fixture.offset(EARLIEST_LOCAL);
    let ends = catalog.readable().map(|remote| remote.metadata.next.get());
    let offset = ends.filter(|end| *end < local_start).max().expect("the oldest events should remain");
    fixture.cluster.with_client("reading", async move |kafka| {
        let (id, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
        for replica in view.replicas {
            let read =
                FetchParams { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 1, rack: "" };
            let response = kafka.fetch(replica, read).await.expect("request should complete");
            assert_eq!(ErrorCode::from_wire(response.error_code), ErrorCode::KafkaStorageError, "broker {replica}");
        }
        let found = kafka.offset("cold", 0, wall_clock_ms()).await;
        assert!(matches!(found, Err(ClientError::Code(ErrorCode::KafkaStorageError))), "{found:?}");
    });
}

/// Returns a cluster whose leader has failed to read a segment that is missing from the store.
fn with_missing_object() -> Fixture {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(1000);
    fixture.cluster.stop_clients(&fixture.history);
    for key in fixture.cluster.tiered_objects() {
        fixture.cluster.tier.remove(&key);
    }
    fixture.cluster.with_client("reading", async move |kafka| {
        let (id, view) = kafka.partition("cold", 0).await.expect("metadata should be available");
        let leader_epoch = view.leader_epoch;
        let read = || FetchParams { id, partition: 0, offset: 0, leader_epoch, bytes_max: 1, rack: "" };
        let leader = view.leader.expect("the partition should have a leader");
        while kafka.fetch(leader, read()).await.expect("request should complete").error_code == 0 {}
    });
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(partitions_with_gaps(&fixture), 1);
    fixture
}

#[test]
fn missing_object_counts_as_a_gap_until_its_records_expire() {
    let fixture = with_missing_object();
    fixture.alter("retention.bytes", "40000");
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(partitions_with_gaps(&fixture), 0);
}

#[test]
fn former_leader_does_not_report_a_missing_object() {
    let fixture = with_missing_object();
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    fixture.cluster.world.network().isolate(&fixture.cluster.brokers[leader].machine);
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.cluster.world.network().heal_all();
    fixture.cluster.world.run_for(10 * SECOND);
    assert_eq!(partitions_with_gaps(&fixture), 0);
}

/// Waits until the metadata partition's high watermark exceeds `end`.
fn wait_for_events(fixture: &Fixture, events: &TopicPartition, end: i64) {
    for _ in 0..120 {
        if fixture.offset_of(events, LATEST) > end {
            return;
        }
        fixture.cluster.world.run_for(SECOND);
    }
    panic!("no event was written after offset {end}");
}

/// The isolated broker has read the lost events, so its position is in the middle of the events that replaced them.
#[test]
#[ignore = "slow"]
fn isolated_broker_reloads_metadata_after_events_were_replaced() {
    let mut fixture = Fixture::with_replicas(1, 2, 2, &[], &SINGLE_METADATA_REPLICA);
    // Keep the segments of the lost events in the local log, so that they are copied again.
    fixture.alter("local.retention.bytes", "100000000");
    let events = (TIER_METADATA_TOPIC.to_owned(), 0);
    wait_for_events(&fixture, &events, 60);
    let metadata_leader = checks::leader_of(&fixture.cluster, &events);
    fixture.cluster.world.network().isolate(&fixture.cluster.brokers[1 - metadata_leader].machine);
    // Wait until the other broker leads all partitions.
    fixture.cluster.world.run_for(5 * SECOND);
    let end = fixture.offset_of(&events, LATEST);
    lose_newest_events(&mut fixture, metadata_leader);
    // Age the objects, so that those without metadata are deleted immediately.
    fixture.cluster.tier.age(Duration::from_hours(8 * 24));
    fixture.cluster.start_broker(metadata_leader);
    wait_for_events(&fixture, &events, end);
    fixture.cluster.world.network().heal_all();
    checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
    fixture.alter("local.retention.bytes", "1");
    fixture.wait_for_local_start(fixture.offset(LATEST));
    fixture.cluster.world.run_for(5 * SECOND);
    fixture.read_all(FetchSource::Follower);
}

#[test]
fn readers_of_the_metadata_topic_are_not_redirected() {
    let fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    checks::wait_full_isr(&fixture.cluster, &[(TIER_METADATA_TOPIC.to_owned(), 0)]);
    for client_id in ["broker,az=az1", "broker,az=az2"] {
        let config = ClientConfig { software: Some(JAVA_CLIENT), ..ClientConfig::default() };
        let kafka = KafkaClient::with_config(client_id, &fixture.cluster.hosts(), config);
        let reading = async move {
            let (id, view) = kafka.partition(TIER_METADATA_TOPIC, 0).await.expect("metadata should be available");
            assert_eq!(view.replicas.len(), 2);
            let read =
                FetchParams { id, partition: 0, offset: 0, leader_epoch: view.leader_epoch, bytes_max: 1, rack: "" };
            let leader = view.leader.expect("partition should have a leader");
            kafka.fetch(leader, read).await.expect("request should complete").preferred_read_replica
        };
        assert_eq!(fixture.cluster.run_client(MINUTE, reading).ok(), Some(-1));
    }
}

#[test]
#[ignore = "slow"]
fn copying_continues_after_restart_when_oldest_events_are_deleted() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    // Retain enough locally that a restarted follower does not need tiered storage.
    fixture.alter("local.retention.bytes", "400000");
    let partitions: Vec<TopicPartition> = (0..2).map(|partition| (TIER_METADATA_TOPIC.to_owned(), partition)).collect();
    fixture.cluster.with_client("altering", async move |kafka| {
        kafka.alter_topic(TIER_METADATA_TOPIC, "internal.segment.bytes", "2000").await;
        kafka.alter_topic(TIER_METADATA_TOPIC, "retention.bytes", "1").await;
    });
    fixture.cluster.world.run_for(20 * SECOND);
    let starts = fixture.cluster.with_client("asking", async move |kafka| {
        let mut starts = Vec::new();
        for partition in 0..2 {
            starts.push(kafka.offset(TIER_METADATA_TOPIC, partition, EARLIEST).await.expect("leader should respond"));
        }
        starts
    });
    assert!(starts.iter().any(|start| *start > 0), "retention should have deleted events: {starts:?}");
    for broker in 0..2 {
        fixture.cluster.crash_broker(broker, Crash::Kill);
        fixture.cluster.world.run_for(3 * SECOND);
        fixture.cluster.start_broker(broker);
        checks::wait_full_isr(&fixture.cluster, &[&partitions[..], &[fixture.tp.clone()]].concat());
    }
    fixture.wait_for_local_start(fixture.offset(LATEST));
}
