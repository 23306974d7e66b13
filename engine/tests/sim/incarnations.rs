//! Garbage collection of the objects of earlier cluster incarnations (R23). Objects of a live cluster, and objects that
//! may still be needed, must be kept.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::key::{GAPLESS, KeySpace, StreamId};

use crate::checks;
use crate::cluster::{Cluster, FOLDER, Shape};
use crate::kafka::Kafka;
use crate::recovery::{copy, crash_everything, forget_metadata, start_everything, swap, write_some};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Covers several rounds of label renewal and scanning, which run every two seconds.
const A_FEW_LOOKS: Duration = Duration::from_secs(10);

fn started(seed: u64) -> Cluster {
    let settings = vec![("remote.wal.retention.ms", "2000".to_owned())];
    Cluster::started(seed, &Shape { settings, ..Shape::default() })
}

fn create(cluster: &Cluster, topic: &'static str, ack: &'static str) {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic(topic, 1, 2, &[("remote.wal.ack", ack)]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
    checks::wait_full_isr(cluster, &[(topic.to_owned(), 0)]);
}

/// Counts the objects of an incarnation whose remaining key starts with `kind`.
fn left(cluster: &Cluster, incarnation: &str, kind: &str) -> usize {
    let begin = format!("wal/{incarnation}/{kind}");
    cluster.bucket.keys().iter().filter(|key| key.as_str().starts_with(&begin)).count()
}

fn incarnations(cluster: &Cluster) -> BTreeSet<String> {
    let part = |key: &ObjectKey| key.as_str().split('/').nth(1).expect("key should contain an incarnation").to_owned();
    cluster.bucket.keys().iter().map(part).collect()
}

#[test]
fn objects_from_before_controller_restore_are_deleted_when_unneeded() {
    let mut cluster = started(1);
    create(&cluster, "orders", "replica");
    create(&cluster, "ledger", "object");
    write_some(&cluster, "ledger");
    let machine = cluster.controllers[0].machine.clone();
    cluster.crash_controller(0, sakia_io::sim::Crash::Kill);
    machine.up();
    copy(&cluster, &machine, FOLDER, "/old");
    cluster.start_controller(0);
    create(&cluster, "late", "replica");
    for topic in ["orders", "ledger"] {
        write_some(&cluster, topic);
    }
    let first = incarnations(&cluster).pop_first().expect("an object should have been uploaded");
    crash_everything(&mut cluster);
    swap(&cluster, "/new", "/old");
    start_everything(&mut cluster);
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), ("ledger".to_owned(), 0)]);
    for topic in ["orders", "ledger"] {
        write_some(&cluster, topic);
    }
    assert_eq!(incarnations(&cluster).len(), 2);
    let look = |cluster: &Cluster, after: Duration| {
        cluster.bucket.age(after);
        cluster.world.run_for(A_FEW_LOOKS);
        ["wal/", "gapless/", "label"].map(|kind| left(cluster, &first, kind) > 0)
    };
    assert_eq!(look(&cluster, HOUR * 23), [true; 3], "all objects must be kept for a day");
    assert_eq!(look(&cluster, HOUR * 2), [false, true, true], "objects with replica acks should be deleted");
    assert_eq!(
        look(&cluster, HOUR * 24 * 8),
        [false, true, true],
        "the ledger topic still has a WAL epoch in this incarnation"
    );
    let kafka = Kafka::new("admin", &cluster.hosts());
    let deleting = async move { kafka.delete_topic("ledger").await };
    cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("topic deletion timed out");
    assert_eq!(
        look(&cluster, HOUR * 24 * 8),
        [false, true, true],
        "the brokers still record that the controller lost metadata"
    );
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, sakia_io::sim::Crash::Kill);
        forget_metadata(&cluster, number);
        cluster.start_broker(number);
    }
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0)]);
    assert_eq!(look(&cluster, HOUR * 24 * 6), [false, true, true], "sequenced objects must be kept for a week");
    assert_eq!(look(&cluster, HOUR * 24 * 2), [false; 3]);
    assert_eq!(incarnations(&cluster).len(), 1, "the current incarnation must be kept");
}

#[test]
fn live_cluster_sharing_the_prefix_keeps_its_sequenced_objects() {
    let cluster = started(2);
    let name = Uuid::from_bytes([7; 16]).to_string();
    let other = KeySpace::new("wal", &name);
    let stream = StreamId { broker: BrokerId::new(1), broker_epoch: BrokerEpoch::new(5) };
    let write = |keys: Vec<ObjectKey>| {
        let bucket = cluster.bucket.clone();
        let writing = async move { keys.iter().for_each(|key| bucket.overwrite(key, Bytes::from_static(b"000"))) };
        cluster.world.block_on(&cluster.outside, MINUTE, writing).expect("task should complete immediately");
    };
    let look = |after: Duration| {
        cluster.bucket.age(after);
        cluster.world.run_for(A_FEW_LOOKS);
        ["wal/", "gapless/", "label"].map(|kind| left(&cluster, &name, kind))
    };
    write(vec![other.wal_object(stream, GAPLESS), other.wal_object(stream, 0), other.label()]);
    for sequence in 1..=20 {
        assert_eq!(look(HOUR * 12)[1..], [1, 1]);
        write(vec![other.wal_object(stream, sequence), other.label()]);
    }
    assert_eq!(look(HOUR * 12), [21, 1, 1], "a stream that is still written should be kept whole");
    assert_eq!(look(HOUR * 24), [0, 1, 1]);
    assert_eq!(look(HOUR * 24 * 7), [0; 3], "the label has not been renewed for a week");
}
