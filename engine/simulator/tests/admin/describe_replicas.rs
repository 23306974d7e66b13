//! DescribeReplicas: totals, the selection of partitions, tiered sizes, and the reasons for direct replication.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::describe_replicas::{DescribeReplicasRequest, ReplicaSelection, TopicReplicas};
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::tiered::tier;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

fn describe(cluster: &Cluster, broker: usize, request: DescribeReplicasRequest) -> Vec<TopicReplicas> {
    let id = cluster.brokers[broker].id;
    let response = cluster.with_client("admin", async move |kafka| {
        kafka.refresh(&[]).await.expect("metadata should be available");
        kafka.peer(id).expect("the broker is listed").call(&request, 0, MINUTE).await
    });
    let response = response.expect("the broker should respond");
    assert_eq!(response.error_code, 0);
    response.topics
}

fn select(name: &str, partitions: Option<Vec<i32>>, max_partitions: i32) -> DescribeReplicasRequest {
    let topics = Some(vec![ReplicaSelection { name: name.to_owned(), partitions }]);
    DescribeReplicasRequest { topics, max_partitions, direct_replication_only: false }
}

fn indexes(topic: &TopicReplicas) -> Vec<i32> {
    topic.partitions.iter().map(|replica| replica.partition_index).collect()
}

#[test]
fn totals_cover_all_shards_whichever_partitions_are_listed() {
    let cluster = Cluster::started(1, &ClusterSpec { brokers: 1, shards: 2, ..ClusterSpec::default() });
    let values = [Bytes::from_static(b"a"), Bytes::from_static(b"b"), Bytes::from_static(b"c")];
    let batch_bytes = cluster.with_client("admin", async move |kafka| {
        for (name, partitions) in [("before", 2), ("wide", 300), ("after", 2)] {
            kafka.create_topic(name, partitions, 1, &[]).await;
        }
        let batch = producer::encode(BatchBuilder::new(Compression::None), &values);
        kafka.send("wide", &batch).await;
        i64::try_from(batch.len()).unwrap()
    });
    cluster.world.run_for(5 * SECOND);
    let cases = [
        (None, 1000, (0..300).collect()),
        (None, 5, vec![0, 1, 2, 3, 4]),
        (None, 0, vec![]),
        (None, -1, vec![]),
        (Some(vec![299, 0, 0, 300, -1]), 1000, vec![0, 299]),
    ];
    for (partitions, max_partitions, expected) in cases {
        let topics = describe(&cluster, 0, select("wide", partitions, max_partitions));
        let [wide] = &topics[..] else { panic!("only the selected topic should be described: {topics:?}") };
        assert_eq!(indexes(wide), expected);
        assert_eq!((wide.local_bytes, wide.tiered_bytes, wide.record_count), (batch_bytes, 0, 3));
        assert_eq!(wide.direct_replication_count, 0, "a partition without followers is not replicated");
    }
    let first = describe(&cluster, 0, select("wide", None, 1)).remove(0).partitions.remove(0);
    assert_eq!((first.is_leader, first.log_start_offset, first.high_watermark, first.log_end_offset), (true, 0, 3, 3));

    let all = describe(&cluster, 0, DescribeReplicasRequest { max_partitions: 7, ..Default::default() });
    assert!(["before", "wide", "after"].iter().all(|name| all.iter().any(|topic| topic.name == *name)));
    assert_eq!(all.iter().map(|topic| topic.partitions.len()).sum::<usize>(), 7);
    let missing = describe(&cluster, 0, select("missing", None, 1));
    assert_eq!(missing[0].error_code, ErrorCode::UnknownTopicOrPartition.code());
}

/// The mirror relies on this to tell whether a leader's producer states include batches that can still be lost.
#[test]
fn log_end_offset_includes_unwritten_batches() {
    let cluster = Cluster::started(1, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let batch = || producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![0; 100_000])]);
    cluster.with_client("admin", async move |kafka| {
        kafka.create_topic("stalled", 1, 1, &[]).await;
        kafka.send("stalled", &batch()).await;
    });
    cluster.brokers[0].machine.disk().slow(5 * SECOND);
    let kafka = KafkaClient::new("writer", &cluster.hosts());
    let unanswered = async move { kafka.send("stalled", &batch()).await };
    assert!(cluster.run_client(SECOND, unanswered).is_err());
    let replica = describe(&cluster, 0, select("stalled", None, 1)).remove(0).partitions.remove(0);
    assert_eq!((replica.high_watermark, replica.log_end_offset), (1, 2));
}

#[test]
#[ignore = "slow"]
fn reason_for_direct_replication_follows_the_config_and_the_bucket() {
    let cluster = Cluster::started(2, &ClusterSpec::default());
    let history = History::new();
    cluster.with_client("admin", async |kafka| kafka.create_topic("orders", 1, 2, &[]).await);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let workload = Workload::steady(&tp, "writer", Acks::All);
    cluster.spawn_producer(&history, workload);
    let reason_after = |wait: Duration| {
        cluster.world.run_for(wait);
        let request = DescribeReplicasRequest { topics: None, direct_replication_only: true, max_partitions: 1000 };
        let topics = describe(&cluster, checks::leader_of(&cluster, &tp), request);
        let orders = topics.into_iter().find(|topic| topic.name == "orders")?;
        assert_eq!(orders.direct_replication_count, 1);
        Some(orders.partitions[0].direct_replication_reason.clone().expect("a listed partition has a reason"))
    };
    assert_eq!(reason_after(2 * SECOND), None);

    cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    let reason = reason_after(5 * SECOND);
    assert_eq!(reason.as_deref(), Some("upload_late"));
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    assert_eq!(reason_after(20 * SECOND), None);

    cluster.with_client("admin", async |kafka| kafka.alter_topic("orders", "remote.wal.storage.enable", "false").await);
    assert_eq!(reason_after(SECOND).as_deref(), Some("topic_disabled"));
}

#[test]
fn only_the_leader_reports_the_tiered_size() {
    let fixture = tier::Fixture::new(3, 2, &[]);
    fixture.wait_for_local_start(0);
    let cluster = &fixture.cluster;
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    let led = describe(cluster, leader, select("cold", None, 1)).remove(0);
    let replica = &led.partitions[0];
    assert!(replica.local_log_start_offset > replica.log_start_offset, "{replica:?}");
    assert!(led.tiered_bytes > 10_000 && led.tiered_bytes == replica.tiered_bytes, "{led:?}");
    assert_eq!(led.record_count, replica.high_watermark);
    let followed = describe(cluster, 1 - leader, select("cold", None, 1)).remove(0);
    assert_eq!((followed.tiered_bytes, followed.record_count), (0, 0));
    assert!(followed.local_bytes > 0 && !followed.partitions[0].is_leader, "{followed:?}");
}
