//! The basic end-to-end test: a cluster starts, replicates through the remote WAL and survives a leader crash.

use std::time::Duration;

use sakia_io::sim::{Crash, World};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::{self, Workload};

#[test]
fn topic_replicates_through_remote_wal_and_survives_leader_crash() {
    let mut cluster = Cluster::started(1, &ClusterSpec::default());
    let hosts = cluster.hosts();
    let tp = ("orders".to_owned(), 0);
    cluster.create_topic("orders", 1, 2, &[("min.insync.replicas", "1")]);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));

    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    let random = cluster.world.random();
    let writer = producer::run(KafkaClient::new("w0", &hosts), history.clone(), writing, random);
    let writer = cluster.spawn_awaited(&history, writer);
    let consumers: Vec<_> = [FetchSource::Leader, FetchSource::Follower]
        .into_iter()
        .map(|source| Consumer::new(KafkaClient::new("reader", &hosts), history.clone(), &tp, source))
        .collect();
    for consumer in &consumers {
        cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run());
    }
    cluster.world.run_for(Duration::from_secs(2));
    let acknowledged = history.with(&tp, |partition| partition.acknowledged);
    assert!(acknowledged > 100, "only {acknowledged} records were acknowledged");
    let sent: u64 = cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "orders");
    assert_eq!(sent, 0, "followers should replicate through the remote WAL");
    assert!(cluster.metric("sakia_references_out_total", "") > 0);

    let leader = checks::leader_of(&cluster, &tp);
    cluster.crash_broker(leader, Crash::Kill);
    // The timeout covers the broker session and the client's longest retry backoff.
    let progress = |_: &World| history.with(&tp, |partition| partition.acknowledged) > acknowledged + 100;
    cluster.world.run_until(Duration::from_secs(10), progress).expect("writes should resume after the failover");
    cluster.start_broker(leader);
    cluster.world.run_for(Duration::from_secs(3));
    checks::finish(&mut cluster, &history, &consumers);
    assert!(writer.is_done());
}
