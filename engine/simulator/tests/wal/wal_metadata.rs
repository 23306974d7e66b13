//! Tests of the records in `__remote_wal_log_metadata` that report created and deleted WAL objects and slices (R24).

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

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::MINUTE;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::object_ack::durability::count_sequenced_objects;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const TOPIC: &str = "__remote_wal_log_metadata";
pub const CREATED: u8 = 0;
const DELETED: u8 = 1;

/// Returns the broker epoch, sequence number and value of every record of this `kind`, from all partitions.
async fn entries(kafka: Rc<KafkaClient>, kind: u8) -> Vec<((i64, u64), Vec<u8>)> {
    let records = kafka.records(TOPIC).await.into_iter().flatten().filter(|(key, _)| key[0] == kind);
    let named = records.map(|(key, value)| {
        let epoch = i64::from_be_bytes(key[2..10].try_into().expect("8 bytes"));
        let sequence = u64::from_be_bytes(key[10..].try_into().expect("8 bytes"));
        ((epoch, sequence), value)
    });
    named.collect()
}

/// Like [`entries`], but keeps only the last value of each key.
pub async fn latest_entries(kafka: Rc<KafkaClient>, kind: u8) -> BTreeMap<(i64, u64), Vec<u8>> {
    entries(kafka, kind).await.into_iter().collect()
}

/// Returns the object sequence number and the offsets of every slice reported as created, including duplicates.
pub async fn created_offsets(kafka: Rc<KafkaClient>) -> Vec<(u64, Range<i64>)> {
    let offsets = |((_, sequence), head): ((i64, u64), Vec<u8>)| {
        let head = read_head(&head).expect("value should be an object header");
        head.slices().map(|slice| (sequence, slice.base.get()..slice.next.get())).collect::<Vec<_>>()
    };
    entries(kafka, CREATED).await.into_iter().flat_map(offsets).collect()
}

/// Creates the topic with two replicas and waits until both are in sync.
fn create_orders_topic(cluster: &Cluster, configs: &'static [(&str, &str)]) -> (String, i32) {
    let tp = ("orders".to_owned(), 0);
    cluster.create_topic("orders", 1, 2, configs);
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    tp
}

#[test]
fn exactly_the_expired_objects_are_reported_as_deleted() {
    assert_all_reported_as_deleted(&[], |cluster| cluster.objects().len());
}

#[test]
fn objects_of_deleted_object_ack_topic_are_reported_as_deleted() {
    assert_all_reported_as_deleted(&[("remote.wal.ack", "object")], |cluster| {
        cluster.delete_topic("orders");
        cluster.world.run_for(Duration::from_secs(5));
        count_sequenced_objects(cluster)
    });
}

/// Writes to a topic with `configs`, waits past the WAL retention, and checks that every object is reported as deleted.
/// `remaining` counts the objects still in the bucket.
fn assert_all_reported_as_deleted(configs: &'static [(&str, &str)], remaining: fn(&Cluster) -> usize) {
    let spec = ClusterSpec { configs: vec![("remote.wal.retention.ms", "2000".to_owned())], ..ClusterSpec::default() };
    let cluster = Cluster::started(3, &spec);
    let hosts = cluster.hosts();
    let tp = create_orders_topic(&cluster, configs);
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    let random = cluster.world.random();
    let writer = producer::run(KafkaClient::new("w0", &hosts), history.clone(), writing, random);
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_for(Duration::from_secs(6));
    cluster.stop_clients(&history);
    // Object ages are tracked with a granularity of one second.
    cluster.world.run_for(Duration::from_secs(5));
    assert_eq!(remaining(&cluster), 0, "all objects should have expired: {:?}", cluster.objects());
    let read_kind = |kind| {
        let kafka = KafkaClient::new("reader", &hosts);
        cluster.run_client(MINUTE, latest_entries(kafka, kind)).expect("read timed out")
    };
    let created = read_kind(CREATED);
    let deleted = read_kind(DELETED);
    assert!(deleted.values().all(|value| *value == [0; 4]), "deletions should cover whole objects");
    let [created, deleted] = [created, deleted].map(|records| records.into_keys().collect::<BTreeSet<_>>());
    assert!(created.len() > 50, "only {} objects were written", created.len());
    // Records are dropped until the metadata topic exists.
    let dropped = cluster.metric("sakia_wal_metadata_dropped_total", "");
    assert!(created.is_subset(&deleted), "created: {created:?}, deleted: {deleted:?}");
    assert_eq!(u64::try_from(deleted.len() - created.len()), Ok(dropped), "created: {created:?}, deleted: {deleted:?}");
}

#[test]
fn wal_metadata_expires_with_wal_retention() {
    let configs = [("remote.wal.retention.ms", "2000"), ("log.retention.check.interval.ms", "500")];
    let configs = configs.map(|(name, value)| (name, value.to_owned())).to_vec();
    let cluster = Cluster::started(5, &ClusterSpec { configs, ..ClusterSpec::default() });
    let tp = create_orders_topic(&cluster, &[]);
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster.world.run_for(Duration::from_secs(10));
    let starts = cluster.with_client("reader", async move |kafka| {
        kafka.refresh(&[TOPIC]).await.expect("metadata should be available");
        let mut starts = Vec::new();
        for index in 0..kafka.topic(TOPIC).expect("metadata should be available").partitions.len() {
            starts.push(kafka.offset(TOPIC, index, EARLIEST).await.expect("leader should respond"));
        }
        starts
    });
    assert!(starts.iter().any(|start| *start > 0), "retention did not advance the log start offsets: {starts:?}");
    cluster.stop_clients(&history);
}

/// Followers can trust the topic because only brokers write to it.
#[test]
fn clients_cannot_produce_to_wal_metadata_topic() {
    let cluster = Cluster::started(6, &ClusterSpec::default());
    create_orders_topic(&cluster, &[]);
    let code = cluster.with_client("odd", async move |kafka| {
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
        let batch = ProduceParams { topic: TOPIC, id, partition: 0, acks: 1, records: &records };
        kafka.produce(leader, batch).await.expect("request should complete").error_code
    });
    assert_eq!(ErrorCode::from_wire(code), ErrorCode::InvalidTopicException);
}

#[test]
fn truncated_slices_of_deposed_leader_are_reported_as_deleted() {
    let cluster = Cluster::started(4, &ClusterSpec::default());
    let hosts = cluster.hosts();
    let tp = create_orders_topic(&cluster, &[]);
    let leader = checks::leader_of(&cluster, &tp);
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::Leader);
    let writer = producer::run(KafkaClient::new("w0", &hosts), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, writer);
    cluster.world.run_for(Duration::from_secs(1));
    let deleted = |cluster: &Cluster| {
        let kafka = KafkaClient::new("reader", &cluster.hosts());
        cluster.run_client(MINUTE, latest_entries(kafka, DELETED)).expect("read timed out")
    };
    assert!(deleted(&cluster).is_empty());
    let network = cluster.world.network();
    let machine = &cluster.brokers[leader].machine;
    network.partition(machine, &cluster.brokers[1 - leader].machine);
    network.partition(machine, &cluster.controllers[0].machine);
    // Query only the other broker, because the old leader does not learn of the failover.
    let other = std::slice::from_ref(&hosts[1 - leader]);
    let moved = cluster.world.run_until(MINUTE, |_| checks::leader_according_to(&cluster, other, &tp) != leader);
    moved.expect("the other replica should become leader");
    network.heal_all();
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let deletions = deleted(&cluster);
    assert!(!deletions.is_empty(), "the old leader should have truncated its acks=1 records");
    let is_a_slice = |value: &Vec<u8>| value.len() == 8 && value.starts_with(&[0, 0, 0, 1]);
    assert!(deletions.values().all(is_a_slice), "{deletions:?}");
    cluster.stop_clients(&history);
}
