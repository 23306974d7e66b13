//! Brokers never delete the objects of other clusters or earlier incarnations, and keep the labels of the incarnations
//! that they need recent, which protects those from `sakia store delete` (R23).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::wall_clock_ms;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, Uuid};
use sakia_remote::ObjectKey;
use sakia_remote::key::{KeySpace, SEQUENCED_BASE, StreamId};
use sakia_store::label::modified_ms;

use crate::checkers::checks;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR, is_label};
use crate::harness::trace;
use crate::harness::{HOUR, MINUTE};
use crate::tests::log::recovery::{
    copy_dir, crash_everything, remove_metadata_seen, start_everything, swap_controller_dir, write_some,
};
use crate::tests::object_ack::restore::second_owners::take_over_stores;

/// Covers several rounds of label renewal and scanning, which run every two seconds.
const SEVERAL_SCANS: Duration = Duration::from_secs(10);

fn started(seed: u64) -> Cluster {
    let configs = vec![("remote.wal.retention.ms", "2000".to_owned())];
    Cluster::started(seed, &ClusterSpec { configs, ..ClusterSpec::default() })
}

fn create(cluster: &Cluster, topic: &'static str, ack: &'static str) {
    cluster.create_topic(topic, 1, 2, &[("remote.wal.ack", ack)]);
    checks::wait_full_isr(cluster, &[(topic.to_owned(), 0)]);
}

/// Counts the objects of an incarnation whose remaining key starts with `kind`.
fn count_objects(cluster: &Cluster, incarnation: &str, kind: &str) -> usize {
    let prefix = format!("wal/{incarnation}/{kind}");
    cluster.bucket.keys().iter().filter(|key| key.as_str().starts_with(&prefix)).count()
}

fn incarnations(cluster: &Cluster) -> BTreeSet<String> {
    let part = |key: &ObjectKey| key.as_str().split('/').nth(1).expect("key should contain an incarnation").to_owned();
    cluster.bucket.keys().iter().filter(|key| is_label(key)).map(part).collect()
}

#[test]
fn label_from_before_controller_restore_is_renewed_while_it_is_needed() {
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
    assert!(take_over_stores(&mut cluster));
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), ("ledger".to_owned(), 0)]);
    for topic in ["orders", "ledger"] {
        write_some(&cluster, topic);
    }
    assert_eq!(incarnations(&cluster).len(), 2);
    let is_renewed = |cluster: &mut Cluster| {
        cluster.bucket.age(HOUR * 24 * 30);
        cluster.world.run_for(SEVERAL_SCANS);
        assert!(["wal/", "gapless/"].iter().all(|kind| count_objects(cluster, &first, kind) > 0));
        let store = cluster.bucket_readers().remove(0);
        let space = KeySpace::new("wal", &first);
        let age = async move { wall_clock_ms() - modified_ms(&*store, &space).await.unwrap().unwrap() };
        cluster.run_client(MINUTE, age).expect("the bucket is available") < 60_000
    };
    assert!(is_renewed(&mut cluster), "the ledger topic still has a WAL epoch in this incarnation");
    cluster.delete_topic("ledger");
    assert!(is_renewed(&mut cluster), "the brokers still record that the controller lost metadata");
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, sakia_io::sim::Crash::Kill);
        remove_metadata_seen(&cluster, number);
        cluster.start_broker(number);
    }
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0)]);
    assert!(!is_renewed(&mut cluster));
}

#[test]
fn objects_of_another_cluster_are_kept_and_reported_once() {
    let mut cluster = started(2);
    cluster.world.run_for(SEVERAL_SCANS);
    let name = Uuid::from_bytes([7; 16]).to_string();
    let other = KeySpace::new("wal", &name);
    let stream = StreamId { broker: BrokerId::new(1), stream_epoch: BrokerEpoch::new(5) };
    let keys = [other.wal_object(stream, SEQUENCED_BASE), other.wal_object(stream, 0), other.label()];
    let bucket = cluster.bucket.clone();
    let writing = async move { keys.iter().for_each(|key| bucket.overwrite(key, Bytes::from_static(b"000"))) };
    cluster.run_client(MINUTE, writing).expect("task should complete immediately");
    cluster.bucket.age(HOUR * 24 * 365);
    cluster.stop_broker(0);
    let messages = trace::capture_warnings(|| {
        cluster.start_broker(0);
        cluster.world.run_for(SEVERAL_SCANS);
    });
    assert_eq!(messages.iter().filter(|(_, line)| line.contains("objects of other clusters")).count(), 1);
    assert_eq!(count_objects(&cluster, &name, ""), 3);
}
