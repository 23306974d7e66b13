//! Garbage collection of the objects of earlier cluster incarnations (R23). Objects of a live cluster, and objects that
//! may still be needed, must be kept.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};

use crate::checks;
use crate::client::KafkaClient;
use crate::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::recovery::{
    copy_dir, crash_everything, remove_metadata_seen, start_everything, swap_controller_dir, write_some,
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// Covers several rounds of label renewal and scanning, which run every two seconds.
const SEVERAL_SCANS: Duration = Duration::from_secs(10);

fn started(seed: u64) -> Cluster {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    Cluster::started(seed, &ClusterSpec { configs, ..ClusterSpec::default() })
}

fn create(cluster: &Cluster, topic: &'static str, ack: &'static str) {
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic(topic, 1, 2, &[("remote.wal.ack", ack)]).await };
    cluster.world.block_on(&cluster.client_machine, MINUTE, creating).expect("topic creation timed out");
    checks::wait_full_isr(cluster, &[(topic.to_owned(), 0)]);
}

/// Counts the objects of an incarnation whose remaining key starts with `kind`.
fn count_objects(cluster: &Cluster, incarnation: &str, kind: &str) -> usize {
    let prefix = format!("wal/{incarnation}/{kind}");
    cluster.bucket.keys().iter().filter(|key| key.as_str().starts_with(&prefix)).count()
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
    machine.power_on();
    copy_dir(&cluster, &machine, LOG_DIR, "/old");
    cluster.start_controller(0);
    create(&cluster, "late", "replica");
    for topic in ["orders", "ledger"] {
        write_some(&cluster, topic);
    }
    let first = incarnations(&cluster).pop_first().expect("an object should have been uploaded");
    crash_everything(&mut cluster);
    swap_controller_dir(&cluster, "/new", "/old");
    start_everything(&mut cluster);
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), ("ledger".to_owned(), 0)]);
    for topic in ["orders", "ledger"] {
        write_some(&cluster, topic);
    }
    assert_eq!(incarnations(&cluster).len(), 2);
    let remaining_after = |cluster: &Cluster, after: Duration| {
        cluster.bucket.age(after);
        cluster.world.run_for(SEVERAL_SCANS);
        ["wal/", "gapless/", "label"].map(|kind| count_objects(cluster, &first, kind) > 0)
    };
    assert_eq!(remaining_after(&cluster, HOUR * 23), [true; 3], "all objects must be kept for a day");
    assert_eq!(remaining_after(&cluster, HOUR * 2), [false, true, true], "objects with replica acks should be deleted");
    assert_eq!(
        remaining_after(&cluster, HOUR * 24 * 8),
        [false, true, true],
        "the ledger topic still has a WAL epoch in this incarnation"
    );
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let deleting = async move { kafka.delete_topic("ledger").await };
    cluster.world.block_on(&cluster.client_machine, MINUTE, deleting).expect("topic deletion timed out");
    assert_eq!(
        remaining_after(&cluster, HOUR * 24 * 8),
        [false, true, true],
        "the brokers still record that the controller lost metadata"
    );
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, sakia_io::sim::Crash::Kill);
        remove_metadata_seen(&cluster, number);
        cluster.start_broker(number);
    }
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0)]);
    assert_eq!(
        remaining_after(&cluster, HOUR * 24 * 6),
        [false, true, true],
        "sequenced objects must be kept for a week"
    );
    assert_eq!(remaining_after(&cluster, HOUR * 24 * 2), [false; 3]);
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
        cluster.world.block_on(&cluster.client_machine, MINUTE, writing).expect("task should complete immediately");
    };
    let remaining_after = |after: Duration| {
        cluster.bucket.age(after);
        cluster.world.run_for(SEVERAL_SCANS);
        ["wal/", "gapless/", "label"].map(|kind| count_objects(&cluster, &name, kind))
    };
    write(vec![other.wal_object(stream, SEQUENCED_BASE), other.wal_object(stream, 0), other.label()]);
    for sequence in 1..=20 {
        assert_eq!(remaining_after(HOUR * 12)[1..], [1, 1]);
        write(vec![other.wal_object(stream, sequence), other.label()]);
    }
    assert_eq!(remaining_after(HOUR * 12), [21, 1, 1], "a stream that is still written should be kept whole");
    assert_eq!(remaining_after(HOUR * 24), [0, 1, 1]);
    assert_eq!(remaining_after(HOUR * 24 * 7), [0; 3], "the label has not been renewed for a week");
}
