//! A cluster starts and fails over with stores whose every request is slow, but within the configured timeout.
//!
//! The simulated store never times out a slow request, so this finds only timeouts that the broker adds to the store's.

use std::time::Duration;

use sakia_io::sim::Crash;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::client_config::ClientConfig;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::tiered::tier::TIERED_TOPIC_CONFIGS;
use crate::workloads::producer::{self, Workload};

const LIMIT: Duration = Duration::from_mins(3);

fn start_and_fail_over(wal_latency: Duration, wal_timeout_ms: &str) {
    let configs = [
        ("remote.wal.storage.request.timeout.ms", wal_timeout_ms),
        ("remote.log.storage.system.enable", "true"),
        ("remote.log.storage.url", "s3://sakia-cold/tier"),
        ("remote.log.manager.task.interval.ms", "500"),
        ("remote.log.metadata.topic.num.partitions", "1"),
    ];
    let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
    let spec = ClusterSpec { brokers: 3, has_default_timeouts: true, configs, ..ClusterSpec::default() };
    let mut cluster = Cluster::new(1, &spec);
    cluster.bucket.change_faults(|faults| faults.extra_latency = wal_latency);
    cluster.tier.change_faults(|faults| faults.extra_latency = 6 * SECOND);
    cluster.start_missing();
    // A topic that is created earlier would be assigned as if some brokers were down.
    cluster.world.run_for(30 * SECOND);
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let creating = async move {
        let configs = [TIERED_TOPIC_CONFIGS, &[("remote.wal.ack", "object")]].concat();
        kafka.create_topic("slow", 1, 3, &configs).await;
    };
    cluster.run_client(LIMIT, creating).expect("the cluster should start");

    let tp = ("slow".to_owned(), 0);
    let history = History::new();
    let workload = Workload { records: 4..5, value_bytes: 2000..4000, ..Workload::steady(&tp, "writer", Acks::All) };
    let config = ClientConfig { request_timeout: 30 * SECOND, produce_timeout_ms: 30_000, ..ClientConfig::default() };
    let kafka = KafkaClient::with_config("writer", &cluster.hosts(), config);
    cluster.spawn_awaited(&history, producer::run(kafka, history.clone(), workload, cluster.world.random()));
    let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
    assert!(cluster.poll_until(LIMIT, || acknowledged() > 0), "no write was acknowledged");
    assert!(cluster.poll_until(LIMIT, || !cluster.tiered_objects().is_empty()), "no segment was uploaded");

    let leader = checks::leader_of(&cluster, &tp);
    cluster.crash_broker(leader, Crash::Kill);
    cluster.world.run_for(SECOND);
    let before = acknowledged();
    assert!(cluster.poll_until(LIMIT, || acknowledged() > before), "writes did not resume");
}

#[test]
#[ignore = "slow"]
fn cluster_works_while_every_store_request_takes_seconds() {
    start_and_fail_over(3 * SECOND / 2, "4000");
    start_and_fail_over(6 * SECOND, "20000");
}
