//! A cluster starts and fails over while its name service is slow or down (docs/design/connections.md).

use std::time::Duration;

use sakia_io::sim::{Crash, NameService};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::faults::name_resolution::FIRST_SERVER_DOWN;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::{self, Workload};

/// Allows for an election and a session timeout, but not for a lookup of five seconds.
const FAILOVER_BOUND: Duration = Duration::from_secs(4);

/// Starts three controllers and three brokers, and creates a partition that the first broker leads.
fn start(service: NameService) -> (Cluster, TopicPartition) {
    let mut cluster = Cluster::new(1, &ClusterSpec { controllers: 3, brokers: 3, ..ClusterSpec::default() });
    cluster.set_name_service(service);
    cluster.start_missing();
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move {
        while kafka.refresh(&[]).await.is_err() || kafka.brokers_known() < 3 {
            sakia_io::sleep(SECOND / 10).await;
        }
        kafka.create_assigned_topic("names", vec![vec![1, 2, 3]], &[("min.insync.replicas", "2")]).await;
    };
    cluster.run_client(15 * SECOND, creating).expect("the cluster should start");
    cluster.world.run_for(6 * SECOND);
    let tp = ("names".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    (cluster, tp)
}

/// Kills the partition's leader and the active controller. Neither successor has been contacted by its follower yet.
fn assert_prompt_failover(cluster: &mut Cluster, tp: &TopicPartition) {
    let leader = checks::leader_of(cluster, tp);
    cluster.crash_controller(cluster.active_controller().expect("a controller is active"), Crash::Kill);
    cluster.crash_broker(leader, Crash::Kill);
    let history = History::new();
    let workload = Workload { records_max: 1, ..Workload::steady(tp, "writer", Acks::All) };
    // The client would wait up to a second before each request to the dead broker, whatever the cluster does.
    let mut hosts = cluster.hosts();
    hosts.remove(leader);
    let producing =
        producer::run(KafkaClient::new("writer", &hosts), history.clone(), workload, cluster.world.random());
    cluster.spawn_awaited(&history, producing);
    let is_written = cluster.poll_until(FAILOVER_BOUND, || history.running.get() == 0);
    assert!(is_written, "acks=all writes did not resume");
    assert_eq!(history.with(tp, |partition| partition.acknowledged), 1);
}

#[test]
fn cluster_starts_fails_over_and_is_rejoined_while_every_lookup_takes_five_seconds() {
    let (mut cluster, tp) = start(FIRST_SERVER_DOWN);
    assert_prompt_failover(&mut cluster, &tp);
    cluster.start_missing();
    checks::wait_full_isr(&cluster, &[tp]);
}

#[test]
#[ignore = "slow"]
fn cluster_fails_over_long_after_its_name_servers_have_stopped_responding() {
    let (mut cluster, tp) = start(NameService::Healthy);
    cluster.set_name_service(NameService::Down);
    // Every cached name is due for a refresh in this time, and that refresh fails.
    cluster.world.run_for(45 * SECOND);
    assert_prompt_failover(&mut cluster, &tp);
}
