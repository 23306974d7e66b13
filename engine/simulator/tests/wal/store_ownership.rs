//! Brokers write only to the stores that belong to their cluster (docs/design/store-failures.md).

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_remote::ObjectKey;
use sakia_store::SimulatedBucket;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR, TWO_BUCKETS, is_bookkeeping};
use crate::harness::trace;
use crate::tests::log::recovery::{crash_everything, start_everything};
use crate::tests::tiered::tier;
use crate::tests::wal::impaired_leaders::{Fixture, HANDOVER_BOUND};

const FOREIGN: &str = "sakia_store_foreign";

fn keys_under(bucket: &SimulatedBucket, prefix: &str) -> Vec<ObjectKey> {
    bucket.keys().into_iter().filter(|key| key.as_str().starts_with(prefix)).collect()
}

/// Restarts all brokers at once after `change` has been applied to the cluster.
fn restart_brokers(cluster: &mut Cluster, change: impl FnOnce(&mut Cluster)) {
    (0..cluster.brokers.len()).for_each(|broker| cluster.crash_broker(broker, Crash::Kill));
    change(cluster);
    (0..cluster.brokers.len()).for_each(|broker| cluster.start_broker(broker));
}

fn write_object(cluster: &Cluster, bucket: &SimulatedBucket, key: ObjectKey, bytes: Bytes) {
    let bucket = bucket.clone();
    let writing = async move { bucket.overwrite(&key, bytes) };
    cluster.run_client(SECOND, writing).expect("task should complete immediately");
}

#[test]
fn broker_with_mistyped_prefix_says_so_once_and_does_not_lead() {
    let mut test = Fixture::start(1, 3, &[]);
    let mistyped = test.leader();
    test.cluster.stop_broker(mistyped);
    test.cluster.brokers[mistyped].wal_prefix = "wall";
    let messages = trace::capture_warnings(|| {
        test.cluster.start_broker(mistyped);
        test.cluster.world.run_for(20 * SECOND);
    });
    let about_bucket: Vec<_> = messages.iter().filter(|(_, line)| line.contains("WAL")).collect();
    let reports = about_bucket.iter().filter(|(_, line)| line.contains("Correct remote.wal.storage.url")).count();
    assert_eq!(reports, 1, "{about_bucket:?}");
    assert_eq!(test.cluster.brokers[mistyped].metric(FOREIGN, "wal0"), 1);
    assert!(checks::all_in_sync(&test.cluster, std::slice::from_ref(&test.tp)), "it should replicate directly");
    assert_ne!(test.leader(), mistyped);
    test.assert_writes_resume(2 * SECOND);
    assert_eq!(keys_under(&test.cluster.bucket, "wall/"), []);

    test.cluster.stop_broker(mistyped);
    test.cluster.brokers[mistyped].wal_prefix = "wal";
    test.cluster.start_broker(mistyped);
    test.cluster.world.run_for(5 * SECOND);
    assert_eq!(test.leader(), mistyped);
    test.finish();
}

#[test]
fn cluster_acknowledges_nothing_while_all_brokers_have_the_same_typo() {
    let mut test = Fixture::start(2, 2, &[]);
    restart_brokers(&mut test.cluster, |cluster| cluster.brokers.iter_mut().for_each(|node| node.wal_prefix = "wall"));
    test.cluster.world.run_for(SECOND);
    let before = test.acknowledged();
    test.cluster.world.run_for(15 * SECOND);
    assert_eq!((test.acknowledged(), test.cluster.metric(FOREIGN, "")), (before, 2));
    assert_eq!(keys_under(&test.cluster.bucket, "wall/"), []);
    restart_brokers(&mut test.cluster, |cluster| cluster.brokers.iter_mut().for_each(|node| node.wal_prefix = "wal"));
    test.assert_writes_resume(HANDOVER_BOUND);
    test.finish();
}

#[test]
fn first_claim_wins_if_the_brokers_of_a_new_cluster_disagree() {
    let mut cluster = Cluster::new(3, &ClusterSpec::default());
    cluster.brokers[1].wal_prefix = "wall";
    start_everything(&mut cluster);
    cluster.world.run_for(5 * SECOND);
    assert_eq!(cluster.metric(FOREIGN, ""), 1);
    let used = ["wal/", "wall/"].map(|prefix| !keys_under(&cluster.bucket, prefix).is_empty());
    assert_eq!(used, [0, 1].map(|broker| cluster.brokers[broker].metric(FOREIGN, "") == 0));
}

#[test]
fn bucket_that_is_down_at_the_first_start_is_claimed_later() {
    let mut cluster = Cluster::new(4, &ClusterSpec::default());
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    start_everything(&mut cluster);
    cluster.world.run_for(10 * SECOND);
    assert_eq!((cluster.metric("sakia_store_unavailable", ""), cluster.metric(FOREIGN, "")), (2, 0));
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    Fixture::write_to(cluster).finish();
}

#[test]
fn added_bucket_is_claimed_and_swapped_buckets_are_noticed() {
    let mut test = Fixture::start(5, 2, &[]);
    restart_brokers(&mut test.cluster, |cluster| {
        cluster.buckets.push(SimulatedBucket::new(5));
        cluster.brokers.iter_mut().for_each(|node| node.set_wal_url(TWO_BUCKETS));
    });
    test.assert_writes_resume(HANDOVER_BOUND);
    test.cluster.world.run_for(SECOND);
    let markers = keys_under(&test.cluster.buckets[1], "wal/owners/");
    let markers = markers.iter().filter(|key| key.as_str().contains("/wal1-"));
    assert_eq!((markers.count(), test.cluster.metric(FOREIGN, "")), (1, 0));

    restart_brokers(&mut test.cluster, |cluster| cluster.buckets.reverse());
    test.cluster.world.run_for(5 * SECOND);
    assert_eq!(test.cluster.metric(FOREIGN, ""), 4);
    restart_brokers(&mut test.cluster, |cluster| cluster.buckets.reverse());
    test.assert_writes_resume(HANDOVER_BOUND);
    test.finish();
}

#[test]
fn copy_of_the_bucket_is_accepted_as_soon_as_it_has_the_marker() {
    let mut test = Fixture::start(6, 2, &[]);
    let old = test.cluster.bucket.clone();
    let new = SimulatedBucket::new(6);
    restart_brokers(&mut test.cluster, |cluster| (cluster.bucket, cluster.buckets) = (new.clone(), vec![new.clone()]));
    test.cluster.world.run_for(3 * SECOND);
    assert_eq!(test.cluster.metric(FOREIGN, ""), 2);
    for key in old.keys() {
        write_object(&test.cluster, &new, key.clone(), old.object(&key).expect("the key was listed"));
    }
    test.assert_writes_resume(HANDOVER_BOUND);
    test.cluster.world.run_for(SECOND);
    assert_eq!(test.cluster.metric(FOREIGN, ""), 0);
    // The final checks compare the requests of the brokers with those of all buckets, including the abandoned one.
    test.cluster.buckets.push(old);
    test.finish();
}

#[test]
#[ignore = "slow"]
fn broker_with_mistyped_tier_prefix_copies_nothing_and_hands_over() {
    let mut test = tier::Fixture::new(7, 2, &[]);
    test.wait_for_local_start(100);
    restart_brokers(&mut test.cluster, |cluster| cluster.brokers.iter_mut().for_each(|node| node.tier_prefix = "tire"));
    test.cluster.world.run_for(5 * SECOND);
    let mistyped = checks::leader_of(&test.cluster, &test.tp);
    test.cluster.stop_broker(1 - mistyped);
    test.cluster.brokers[1 - mistyped].tier_prefix = "tier";
    test.cluster.start_broker(1 - mistyped);
    test.cluster.world.run_for(HANDOVER_BOUND);
    assert_eq!(checks::leader_of(&test.cluster, &test.tp), 1 - mistyped);
    assert_eq!(test.cluster.brokers[mistyped].metric(FOREIGN, "tiered"), 1);
    test.wait_for_more(7);
    assert_eq!(keys_under(&test.cluster.tier, "tire/"), []);
}

/// The old cluster's objects are moved under the new cluster's ID, as if both had been formatted with the same one.
#[test]
fn new_cluster_with_the_same_cluster_id_keeps_the_remote_segments_of_the_old_one() {
    let mut test = tier::Fixture::new(8, 2, &[]);
    test.wait_for_local_start(100);
    test.cluster.stop_clients(&test.history);
    let cluster = &mut test.cluster;
    let cluster_id = |marker: &ObjectKey| marker.as_str().split('/').nth(2).expect("a marker has one").to_owned();
    let old_id = cluster_id(&keys_under(&cluster.tier, "tier/owners/")[0]);
    crash_everything(cluster);
    (0..2).for_each(|broker| cluster.lose_disk(broker));
    let machine = cluster.controllers[0].machine.clone();
    machine.power_on();
    let wiping = async { sakia_io::fs::remove_dir_all(LOG_DIR.as_ref()).await };
    cluster.world.block_on(&machine, SECOND, wiping).expect("disk operation timed out").expect("the directory exists");
    let old: Vec<_> = cluster.tier.keys().into_iter().map(|key| (cluster.tier.object(&key), key)).collect();
    old.iter().for_each(|(_, key)| cluster.tier.remove(key));
    keys_under(&cluster.bucket, "wal/owners/").iter().for_each(|marker| cluster.bucket.remove(marker));
    start_everything(cluster);
    cluster.world.run_for(5 * SECOND);
    let new_id = cluster_id(&keys_under(&cluster.tier, "tier/owners/")[0]);
    for (bytes, key) in &old {
        let key = ObjectKey::new(&key.as_str().replace(&old_id, &new_id));
        write_object(cluster, &cluster.tier, key, bytes.clone().expect("the key was listed"));
    }
    cluster.tier.age(Duration::from_hours(30 * 24));
    restart_brokers(cluster, |_| {});
    cluster.world.run_for(10 * SECOND);
    assert_eq!(cluster.tiered_objects().len(), old.iter().filter(|(_, key)| !is_bookkeeping(key)).count());
}
