//! The effects of topic configs on a running cluster.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::faults::config_changes::ConfigChange;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::admin::dynamic_config::try_alter;
use crate::workloads::producer::encode;

const UNCLEAN: &str = "unclean.leader.election.enable";

/// Appends one record to the topic `orders` and returns its offset.
fn send(cluster: &Cluster, value: &'static str) -> i64 {
    cluster.with_client("admin", async move |kafka| {
        kafka.send("orders", &encode(BatchBuilder::new(Compression::None), &[Bytes::from(value)])).await
    })
}

fn has_leader(cluster: &Cluster) -> bool {
    cluster.with_client("admin", async |kafka| {
        for _ in 0..100 {
            if let Ok((_, partition)) = kafka.partition("orders", 0).await {
                return partition.leader.is_some();
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    })
}

/// Takes a partition offline, so that only a replica that is missing the second of two records is running. Then calls
/// `enable`, and checks that this replica leads and that the former leader adopts its log.
fn assert_unclean_election_after(enable: impl FnOnce(&mut Cluster)) {
    let mut cluster = Cluster::started(7, &ClusterSpec::default());
    let tp: TopicPartition = ("orders".to_owned(), 0);
    cluster.with_client("admin", async |kafka| {
        kafka
            .create_topic("orders", 1, 2, &[("remote.wal.storage.enable", "false"), ("min.insync.replicas", "1")])
            .await;
    });
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let leader = checks::leader_of(&cluster, &tp);
    assert_eq!(send(&cluster, "replicated"), 0);
    cluster.stop_broker(1 - leader);
    assert_eq!(send(&cluster, "lost"), 1);
    cluster.crash_broker(leader, Crash::Kill);
    cluster.start_broker(1 - leader);
    cluster.world.run_for(Duration::from_secs(8));
    assert!(!has_leader(&cluster), "unclean elections are disabled by default");

    enable(&mut cluster);
    assert_eq!(send(&cluster, "after the election"), 1);
    cluster.world.run_for(Duration::from_secs(2));
    assert_eq!(cluster.controllers[0].metric("kafka_controller_controllerstats_uncleanleaderelections_total", ""), 1);
    cluster.start_broker(leader);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    cluster.world.run_for(Duration::from_secs(3));
    let [first, second] = [0, 1].map(|number| {
        checks::read_replica_log(&cluster.brokers[number], &tp).expect("replica should have a log").bytes
    });
    assert!(!first.is_empty() && first == second, "the former leader must truncate the lost record");
}

#[test]
fn enabling_unclean_elections_on_a_topic_brings_its_offline_partition_back() {
    assert_unclean_election_after(|cluster| {
        cluster.with_client("admin", async |kafka| kafka.alter_topic("orders", UNCLEAN, "TRUE").await)
    });
}

#[test]
fn restarting_the_controller_with_unclean_elections_brings_an_offline_partition_back() {
    assert_unclean_election_after(|cluster| {
        cluster.crash_controller(0, Crash::Kill);
        cluster.controllers[0].edit_config(|config| config.unclean_election_enabled = true);
        cluster.start_controller(0);
    });
}

#[test]
fn cluster_default_for_unclean_elections_overrides_the_controllers_file_until_it_is_deleted() {
    assert_unclean_election_after(|cluster| {
        let via = if cluster.is_broker_up(0) { 1 } else { 2 };
        let disabled = ConfigChange { via, ..ConfigChange::cluster_default(UNCLEAN, "false") };
        assert_eq!(try_alter(cluster, disabled), ErrorCode::None);
        cluster.crash_controller(0, Crash::Kill);
        cluster.controllers[0].edit_config(|config| config.unclean_election_enabled = true);
        cluster.start_controller(0);
        cluster.world.run_for(Duration::from_secs(5));
        assert!(!has_leader(cluster), "the operator's default takes precedence");
        assert_eq!(try_alter(cluster, ConfigChange { value: None, ..disabled }), ErrorCode::None);
    });
}

#[test]
fn enabling_unclean_elections_as_a_cluster_default_brings_an_offline_partition_back() {
    assert_unclean_election_after(|cluster| {
        let via = if cluster.is_broker_up(0) { 1 } else { 2 };
        let enabled = ConfigChange { via, ..ConfigChange::cluster_default(UNCLEAN, "true") };
        assert_eq!(try_alter(cluster, enabled), ErrorCode::None);
    });
}
