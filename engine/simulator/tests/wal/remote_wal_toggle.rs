//! Toggles `remote.wal.storage.enable` on a live topic under load. No record may be lost.

use std::time::Duration;

use sakia_io::sim::sample_seeds;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer;
use crate::workloads::producer::Workload;

fn switch(cluster: &Cluster, to: &'static str) {
    cluster.alter_topic("orders", "remote.wal.storage.enable", to);
}

/// Returns the numbers of object references and of record bytes sent to followers.
fn sent(cluster: &Cluster) -> (u64, u64) {
    let references = cluster.metric("sakia_references_out_total", "");
    (references, cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "orders"))
}

#[test]
#[ignore = "slow"]
fn toggling_remote_wal_loses_no_records() {
    for seed in sample_seeds(1..=6) {
        let mut cluster = Cluster::started(seed, &ClusterSpec::default());
        let hosts = cluster.hosts();
        let kafka = KafkaClient::new("admin", &hosts);
        let off = [("min.insync.replicas", "2"), ("remote.wal.storage.enable", "false")];
        let creating = async move { kafka.create_topic("orders", 2, 2, &off).await };
        cluster.run_client(MINUTE, creating).expect("topic creation timed out");
        let partitions: Vec<TopicPartition> = (0..2).map(|partition| ("orders".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &partitions);
        let history = History::new();
        let mut consumers = Vec::new();
        for (number, tp) in partitions.iter().enumerate() {
            for (acks, name) in [(Acks::All, "all"), (Acks::Leader, "leader")] {
                let writer = format!("{name}{number}");
                let writing = Workload::steady(tp, &writer, acks);
                let random = cluster.world.random();
                let running = producer::run(KafkaClient::new(&writer, &hosts), history.clone(), writing, random);
                cluster.spawn_awaited(&history, running);
            }
            let consumer = Consumer::new(KafkaClient::new("reader", &hosts), history.clone(), tp, FetchSource::Leader);
            cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run());
            consumers.push(consumer);
        }
        for round in 0..3 {
            cluster.world.run_for(SECOND);
            let before = sent(&cluster);
            cluster.world.run_for(SECOND);
            let after = sent(&cluster);
            assert_eq!(
                before.0, after.0,
                "seed {seed} round {round}: no references should be sent while the remote WAL is disabled"
            );
            assert!(after.1 > before.1, "seed {seed} round {round}: followers should replicate directly");
            switch(&cluster, "true");
            cluster.world.run_for(SECOND);
            let before = sent(&cluster);
            cluster.world.run_for(SECOND);
            let after = sent(&cluster);
            assert!(
                after.0 > before.0 + 20,
                "seed {seed} round {round}: references should be sent: {before:?}, {after:?}"
            );
            assert_eq!(before.1, after.1, "seed {seed} round {round}: no records should be replicated directly");
            switch(&cluster, "false");
        }
        // Toggle faster than a switch can complete.
        for to in ["true", "false", "true", "false", "true"] {
            switch(&cluster, to);
            cluster.world.run_for(Duration::from_millis(30));
        }
        history.only_planned_transfers.set(true);
        checks::finish(&mut cluster, &history, &consumers);
    }
}

#[test]
fn disabling_remote_wal_during_bucket_outage_clears_fallback_metric() {
    let mut cluster = Cluster::started(7, &ClusterSpec::default());
    cluster.create_topic("orders", 1, 2, &[]);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster.world.run_for(SECOND);
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    cluster.world.run_for(SECOND * 5);
    let fallen_back = || cluster.metric("sakia_wal_fallback_partitions", "");
    assert!(fallen_back() > 0, "the partition should be in fallback");
    switch(&cluster, "false");
    cluster.world.run_for(SECOND);
    assert_eq!(fallen_back(), 0);
    checks::finish(&mut cluster, &history, &[]);
}
