//! What `__remote_wal_log_metadata` tells of deleted objects and slices (R24).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::list_offsets::EARLIEST;
use sakia_remote::wal::object::read_head;

use crate::cluster::{Cluster, Shape};
use crate::history::{History, Promise};
use crate::kafka::{Kafka, ProducedTo};
use crate::objects::objects_left;
use crate::producer::Writing;
use crate::{checks, producer};

const MINUTE: Duration = Duration::from_secs(60);
const TOPIC: &str = "__remote_wal_log_metadata";
pub const CREATED: u8 = 0;
const DELETED: u8 = 1;

/// Broker epoch and sequence of everything that the topic tells of this kind, all partitions, with its value.
async fn entries(kafka: Rc<Kafka>, kind: u8) -> Vec<((i64, u64), Vec<u8>)> {
    let records = kafka.records(TOPIC).await.into_iter().flatten().filter(|(key, _)| key[0] == kind);
    let named = records.map(|(key, value)| {
        let epoch = i64::from_be_bytes(key[2..10].try_into().expect("8 bytes"));
        let sequence = u64::from_be_bytes(key[10..].try_into().expect("8 bytes"));
        ((epoch, sequence), value)
    });
    named.collect()
}

/// The same, with the last value of each.
pub async fn told(kafka: Rc<Kafka>, kind: u8) -> BTreeMap<(i64, u64), Vec<u8>> {
    entries(kafka, kind).await.into_iter().collect()
}

/// Offsets that the topic tells of as written, as often as it does, each behind the sequence of their object.
pub async fn created_offsets(kafka: Rc<Kafka>) -> Vec<(u64, Range<i64>)> {
    let offsets = |((_, sequence), head): ((i64, u64), Vec<u8>)| {
        let head = read_head(&head).expect("the value is the head of an object");
        head.slices().map(|slice| (sequence, slice.base.get()..slice.next.get())).collect::<Vec<_>>()
    };
    entries(kafka, CREATED).await.into_iter().flat_map(offsets).collect()
}

/// Creates the topic with two replicas, and waits until both are in sync.
fn created(cluster: &Cluster, configs: &'static [(&str, &str)]) -> (String, i32) {
    let place = ("orders".to_owned(), 0);
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, 2, configs).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

#[test]
fn every_object_that_age_deletes_is_told_as_deleted_and_no_other() {
    all_are_told_as_deleted(&[], |cluster| cluster.objects().len());
}

#[test]
fn objects_that_confirmed_a_topic_are_told_as_deleted_once_it_is() {
    all_are_told_as_deleted(&[("remote.wal.ack", "object")], |cluster| {
        let kafka = Kafka::new("admin", &cluster.hosts());
        let deleting = async move { kafka.delete_topic("orders").await };
        cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("a topic is deleted");
        cluster.world.run_for(Duration::from_secs(5));
        objects_left(cluster)
    });
}

/// Writes such a topic, and waits for longer than objects are kept. `left` says how many of them stay in the end.
fn all_are_told_as_deleted(configs: &'static [(&str, &str)], left: fn(&Cluster) -> usize) {
    let shape = Shape { settings: vec![("remote.wal.retention.ms", "2000".to_owned())], ..Shape::default() };
    let cluster = Cluster::started(3, &shape);
    let hosts = cluster.hosts();
    let place = created(&cluster, configs);
    let history = History::new();
    let writing = Writing::steady(&place, "w0", Promise::All);
    let random = cluster.world.random();
    let writer = producer::run(Kafka::new("w0", &hosts), history.clone(), writing, random);
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_for(Duration::from_secs(6));
    cluster.end_clients(&history);
    // The newest mark of ages covers a second.
    cluster.world.run_for(Duration::from_secs(5));
    assert_eq!(left(&cluster), 0, "everything is older than the retention: {:?}", cluster.objects());
    let told_of = |kind| {
        let kafka = Kafka::new("reader", &hosts);
        cluster.world.block_on(&cluster.outside, MINUTE, told(kafka, kind)).expect("the topic is read")
    };
    let (created, deleted) = (told_of(CREATED), told_of(DELETED));
    assert!(deleted.values().all(|value| *value == [0; 4]), "whole objects are deleted, not some slices");
    let [created, deleted] = [created, deleted].map(|told| told.into_keys().collect::<BTreeSet<_>>());
    assert!(created.len() > 50, "only {} objects were written", created.len());
    // Before the topic exists there is nobody to tell.
    let dropped = cluster.metric("sakia_wal_metadata_dropped_total", "");
    assert!(created.is_subset(&deleted), "{created:?} are created, {deleted:?} deleted");
    assert_eq!(
        u64::try_from(deleted.len() - created.len()),
        Ok(dropped),
        "{created:?} are created, {deleted:?} deleted"
    );
}

#[test]
fn what_is_told_of_objects_lives_as_long_as_they_do() {
    let settings = [("remote.wal.retention.ms", "2000"), ("log.retention.check.interval.ms", "500")];
    let settings = settings.map(|(name, value)| (name, value.to_owned())).to_vec();
    let cluster = Cluster::started(5, &Shape { settings, ..Shape::default() });
    let place = created(&cluster, &[]);
    let history = History::new();
    let writing = Writing::steady(&place, "w0", Promise::All);
    let writer = producer::run(Kafka::new("w0", &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_for(Duration::from_secs(10));
    let kafka = Kafka::new("reader", &cluster.hosts());
    let asking = async move {
        kafka.refresh(&[TOPIC]).await.expect("the topic is known");
        let mut starts = Vec::new();
        for index in 0..kafka.topic(TOPIC).expect("it exists").partitions.len() {
            starts.push(kafka.offset(TOPIC, index, EARLIEST).await.expect("its leader answers"));
        }
        starts
    };
    let starts = cluster.world.block_on(&cluster.outside, MINUTE, asking).expect("brokers answer");
    assert!(starts.iter().any(|start| *start > 0), "logs begin at {starts:?}");
    cluster.end_clients(&history);
}

/// Case tiering-6: what followers meet there is what brokers wrote.
#[test]
fn nobody_but_brokers_tells_of_objects() {
    let cluster = Cluster::started(6, &Shape::default());
    created(&cluster, &[]);
    let kafka = Kafka::new("odd", &cluster.hosts());
    let producing = async move {
        let (id, leader) = loop {
            if let Ok((id, view)) = kafka.partition(TOPIC, 0).await
                && let Some(leader) = view.leader
            {
                break (id, leader);
            }
            let _ = kafka.refresh(&[TOPIC]).await;
            sleep(Duration::from_millis(20)).await;
        };
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"odd")]);
        let batch = ProducedTo { topic: TOPIC, id, partition: 0, acks: 1, records: &records };
        kafka.produce(leader, batch).await.expect("it is answered").error_code
    };
    let code = cluster.world.block_on(&cluster.outside, MINUTE, producing).expect("in time");
    assert_eq!(ErrorCode::from_wire(code), ErrorCode::InvalidTopicException);
}

#[test]
fn what_a_replaced_leader_uploaded_beside_its_successor_is_told_as_gone() {
    let cluster = Cluster::started(4, &Shape::default());
    let hosts = cluster.hosts();
    let place = created(&cluster, &[]);
    let leader = checks::leader_of(&cluster, &place);
    let history = History::new();
    let writing = Writing::steady(&place, "w0", Promise::Leader);
    let writer = producer::run(Kafka::new("w0", &hosts), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_for(Duration::from_secs(1));
    let deleted = |cluster: &Cluster| {
        let kafka = Kafka::new("reader", &cluster.hosts());
        cluster.world.block_on(&cluster.outside, MINUTE, told(kafka, DELETED)).expect("the topic is read")
    };
    assert!(deleted(&cluster).is_empty());
    let network = cluster.world.network();
    let machine = &cluster.brokers[leader].machine;
    network.cut(machine, &cluster.brokers[1 - leader].machine);
    network.cut(machine, &cluster.controllers[0].machine);
    // The one that is replaced hears nothing of it.
    let other = std::slice::from_ref(&hosts[1 - leader]);
    let moved = cluster.world.run_until(MINUTE, |_| checks::leader_told_by(&cluster, other, &place) != leader);
    moved.expect("the other replica takes over");
    network.heal_all();
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let gone = deleted(&cluster);
    assert!(!gone.is_empty(), "it went on with acks=1, and its log was cut");
    let is_a_slice = |value: &Vec<u8>| value.len() == 8 && value.starts_with(&[0, 0, 0, 1]);
    assert!(gone.values().all(is_a_slice), "{gone:?}");
    cluster.end_clients(&history);
}
