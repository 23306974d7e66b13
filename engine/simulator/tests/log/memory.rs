//! Runs more partitions than fit in the memory for log tails, and replicates batches that are larger than a follower's
//! share of it. Also checks that the read cache borrows only unused memory.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::client::{FetchParams, KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::workloads::producer::encode;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Each log tail takes 64 KiB, so fewer than half of them fit in 16 MiB.
const PARTITIONS: i32 = 600;

#[test]
#[ignore = "slow"]
fn idle_log_tails_are_evicted_on_leader_and_follower() {
    let configs = vec![("pool.tail", "16777216".to_owned())];
    let cluster = Cluster::started(11, &ClusterSpec { configs, ..ClusterSpec::default() });
    let hosts = cluster.hosts();
    let admin = KafkaClient::new("admin", &hosts);
    let creating = async move { admin.create_topic("wide", PARTITIONS, 2, &[("min.insync.replicas", "2")]).await };
    cluster.run_client(TIMEOUT, creating).expect("topic creation timed out");
    let partitions: Vec<TopicPartition> = (0..PARTITIONS).map(|partition| ("wide".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    let kafka = KafkaClient::new("writer", &hosts);
    let writing = async move {
        for partition in 0..PARTITIONS {
            let records = encode(BatchBuilder::new(Compression::None), &[Bytes::from(format!("w:{partition}"))]);
            let index = usize::try_from(partition).expect("index is not negative");
            let (id, view) = kafka.partition("wide", index).await.expect("metadata should be available");
            let batch = ProduceParams { topic: "wide", id, partition, acks: -1, records: &records };
            let response = kafka
                .produce(view.leader.expect("partition should have a leader"), batch)
                .await
                .expect("request should complete");
            assert_eq!(ErrorCode::from_wire(response.error_code), ErrorCode::None, "partition {partition}");
        }
    };
    let started_at = cluster.world.now();
    cluster.run_client(TIMEOUT, writing).expect("all records should be acknowledged");
    let elapsed = cluster.world.now() - started_at;
    assert!(elapsed < Duration::from_secs(30), "writes were blocked on memory and took {elapsed:?}");
}

#[test]
fn follower_with_more_shards_replicates_batches_above_its_share_of_memory() {
    let configs = vec![("pool.tail", "16777216".to_owned())];
    let mut cluster = Cluster::started(11, &ClusterSpec { configs, ..ClusterSpec::default() });
    let admin = KafkaClient::new("admin", &cluster.hosts());
    let limit = "4000000";
    let creating = async move {
        let configs = [("min.insync.replicas", "2"), ("max.message.bytes", limit), ("segment.bytes", limit)];
        admin.create_topic("large", 1, 2, &configs).await;
        admin.partition("large", 0).await.expect("metadata should be available").1.leader
    };
    let leader = cluster.run_client(TIMEOUT, creating).expect("topic creation timed out");
    let follower = cluster.brokers.iter().position(|broker| Some(broker.id) != leader).expect("there are two brokers");
    cluster.stop_broker(follower);
    // Each shard has less than 2 MiB, which is what a batch of more than 1 MiB occupies.
    cluster.brokers[follower].set_shards(9);
    cluster.start_broker(follower);
    checks::wait_full_isr(&cluster, &[("large".to_owned(), 0)]);
    let kafka = KafkaClient::new("writer", &cluster.hosts());
    let writing = async move {
        let records = encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![7; 1_100_000])]);
        [kafka.send("large", &records).await, kafka.send("large", &records).await]
    };
    let offsets = cluster.run_client(TIMEOUT, writing);
    assert_eq!(offsets.expect("both batches should be acknowledged"), [0, 1]);
}

#[test]
#[ignore = "slow"]
fn read_cache_borrows_unused_memory_and_returns_it_to_the_tails() {
    const BATCHES: i64 = 96;
    const BATCH_BYTES: usize = 512 << 10;
    let mut spec = ClusterSpec { brokers: 1, shards: 1, ..ClusterSpec::default() };
    spec.adjust_config = Some(|config| config.memory.budget_bytes = 32 << 20);
    let cluster = Cluster::started(11, &spec);
    cluster.create_topic("orders", 1, 1, &[("remote.wal.storage.enable", "false")]);
    let write = || {
        cluster.with_client("writer", async move |kafka| {
            let batch = encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![7; BATCH_BYTES])]);
            for _ in 0..BATCHES {
                kafka.send("orders", &batch).await;
            }
        });
    };
    let cached_mib = || cluster.metric("sakia_read_cache_bytes", "") >> 20;
    write();
    // The tail of an idle log is released, and later its memory.
    cluster.world.run_for(Duration::from_mins(16));
    cluster.with_client("reader", async move |kafka| {
        let (id, _) = kafka.partition("orders", 0).await.expect("metadata should be available");
        for offset in 0..BATCHES {
            let read = FetchParams { id, partition: 0, offset, leader_epoch: -1, bytes_max: 1, rack: "" };
            kafka.fetch(1, read).await.expect("request should complete");
        }
    });
    assert!((12..=16).contains(&cached_mib()), "{} MiB", cached_mib());
    write();
    cluster.world.run_for(Duration::from_secs(2));
    assert!((1..=9).contains(&cached_mib()), "{} MiB", cached_mib());
}
