//! Nodes that start on empty disks found no second cluster (docs/design/quorum.md).

use sakia_store::simulated::Availability;

use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::trace::capture_warnings;
use crate::tests::controller::deployment::combined_cluster;

const FOUNDING: &str = "controller.quorum.founding.enable";

fn configure(cluster: &mut Cluster, name: &str, value: &str) {
    cluster.brokers.iter_mut().chain(&mut cluster.controllers).for_each(|node| node.set_properties(&[(name, value)]));
}

fn set_availability(cluster: &Cluster, availability: Availability) {
    cluster.bucket.change_faults(|faults| faults.availability = availability);
}

fn lose_all_disks(cluster: &mut Cluster) {
    (0..cluster.brokers.len()).for_each(|number| cluster.lose_disk(number));
    (0..cluster.controllers.len()).for_each(|number| cluster.lose_controller_disk(number));
}

/// Starts the nodes that are down, and returns the number of unfenced brokers after a while.
fn start(cluster: &mut Cluster) -> usize {
    cluster.start_missing();
    cluster.world.run_for(6 * SECOND);
    let kafka = KafkaClient::new("client", &cluster.hosts());
    let counting = async move { kafka.refresh(&[]).await.map_or(0, |()| kafka.brokers_known()) };
    cluster.run_client(2 * SECOND, counting).unwrap_or(0)
}

/// Asserts that no broker serves, and that every one of them names the restore in a message with `reason`.
fn assert_start_is_refused(cluster: &mut Cluster, reason: &str) {
    let messages = capture_warnings(|| assert_eq!(start(cluster), 0));
    let refusals = messages.iter().filter(|(_, line)| line.contains(reason) && line.contains("sakia cluster restore"));
    assert_eq!(refusals.count(), cluster.brokers.len(), "{messages:#?}");
}

#[test]
fn combined_nodes_found_no_cluster_that_the_bucket_shows_or_may_show() {
    for cluster_id in ["", "first"] {
        let mut cluster = combined_cluster(3);
        configure(&mut cluster, "cluster.id", cluster_id);
        assert_eq!(start(&mut cluster), 3);
        lose_all_disks(&mut cluster);
        set_availability(&cluster, Availability::Down);
        assert_start_is_refused(&mut cluster, "a new cluster starts only");
        set_availability(&cluster, Availability::Up);
        assert_start_is_refused(&mut cluster, "founds no cluster");

        (0..3).for_each(|number| cluster.stop_broker(number));
        configure(&mut cluster, "cluster.id", "second");
        assert_eq!(start(&mut cluster), 3, "a cluster with its own ID may share the prefix");
    }
}

#[test]
fn brokers_do_not_join_an_empty_cluster_on_the_bucket_of_another() {
    for cluster_id in ["", "first"] {
        let mut cluster = Cluster::new(1, &ClusterSpec::default());
        configure(&mut cluster, "cluster.id", cluster_id);
        assert_eq!(start(&mut cluster), 2);
        lose_all_disks(&mut cluster);
        set_availability(&cluster, Availability::Down);
        assert_start_is_refused(&mut cluster, "a new cluster starts only");
        set_availability(&cluster, Availability::Up);
        for _ in 0..2 {
            assert_start_is_refused(&mut cluster, "does not join a new cluster");
            assert!(cluster.brokers.iter().all(Node::is_dead));
        }
    }
}

#[test]
fn nodes_on_empty_disks_found_no_cluster_by_default() {
    let mut cluster = combined_cluster(3);
    assert_eq!(start(&mut cluster), 3);
    lose_all_disks(&mut cluster);
    for node in &mut cluster.brokers {
        // Without a bucket, nothing else shows that the cluster exists.
        node.remove_properties(&[FOUNDING, "remote.wal.storage.url"]);
    }
    assert_start_is_refused(&mut cluster, "start every initial controller once with `sakia server --new-cluster`");
}

#[test]
fn setting_forbids_founding_but_not_the_replacement_of_a_disk() {
    let mut cluster = combined_cluster(3);
    configure(&mut cluster, FOUNDING, "false");
    assert_start_is_refused(&mut cluster, FOUNDING);
    (0..3).for_each(|number| cluster.stop_broker(number));
    configure(&mut cluster, FOUNDING, "true");
    assert_eq!(start(&mut cluster), 3);

    set_availability(&cluster, Availability::Down);
    for (number, is_enabled) in ["true", "false"].into_iter().enumerate() {
        configure(&mut cluster, FOUNDING, is_enabled);
        cluster.lose_disk(number);
        cluster.world.run_for(2 * SECOND);
        assert_eq!(start(&mut cluster), 3);
    }
}
