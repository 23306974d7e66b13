//! The series of a deleted topic leave the metrics, so that they never use up the series limit.

use std::collections::BTreeSet;

use bytes::Bytes;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::generator::TIERED_STORAGE_CONFIGS;
use crate::workloads::producer::encode;

/// Returns the node, name and labels of every series that has a topic label. The cost of reads from a deleted topic
/// remains in one set of series for all of them, which is left out.
fn topic_series(cluster: &Cluster) -> BTreeSet<(i32, String)> {
    let mut series = BTreeSet::new();
    for node in cluster.brokers.iter().chain(&cluster.controllers) {
        let mut page = String::new();
        node.registry.render(&mut page);
        let lines = page.lines().filter(|line| !line.starts_with('#') && line.contains("topic=\""));
        let lines = lines.filter(|line| !line.contains("client_id=\"__other__\""));
        series.extend(lines.filter_map(|line| Some((node.id, line.rsplit_once(' ')?.0.to_owned()))));
    }
    series
}

/// Creates a tiered topic, writes to it, reads it from tiered storage and commits an offset for it.
fn use_topic(cluster: &Cluster, topic: &str, ack: &'static str) {
    let topic = topic.to_owned();
    cluster.with_client("churn", async move |kafka| {
        let tiered =
            [("remote.storage.enable", "true"), ("internal.segment.bytes", "20000"), ("local.retention.bytes", "1")];
        kafka.create_topic(&topic, 2, 2, &[&tiered[..], &[("remote.wal.ack", ack)]].concat()).await;
        let records = encode(BatchBuilder::new(Compression::None), &[Bytes::from(vec![0; 15_000])]);
        for _ in 0..3 {
            kafka.send(&topic, &records).await;
        }
        sakia_io::sleep(2 * SECOND).await;
        assert_eq!(kafka.records(&topic).await[0].len(), 3);
        while kafka.commit(&topic, &(topic.clone(), 0), 3).await.is_err() {
            sakia_io::sleep(SECOND / 10).await;
        }
    });
    cluster.world.run_for(2 * SECOND);
}

fn delete_topic(cluster: &Cluster, topic: &str) {
    let topic = topic.to_owned();
    cluster.with_client("churn", async move |kafka| kafka.delete_topic(&topic).await);
    cluster.world.run_for(2 * SECOND);
}

#[test]
fn series_return_to_their_baseline_and_a_new_topic_gets_its_own() {
    for per_partition in ["false", "true"] {
        let metrics =
            [("metrics.partitions.enable", per_partition), ("remote.log.metrics.cost.attribution.enabled", "true")];
        let configs = TIERED_STORAGE_CONFIGS.iter().chain(&metrics).map(|(name, value)| (*name, (*value).to_owned()));
        let cluster =
            Cluster::started(1, &ClusterSpec { shards: 2, configs: configs.collect(), ..ClusterSpec::default() });
        // The first topic also creates the internal topics.
        use_topic(&cluster, "first", "replica");
        delete_topic(&cluster, "first");
        let baseline = topic_series(&cluster);
        assert!(!baseline.iter().any(|(_, series)| series.contains("first")), "{baseline:#?}");
        for (topic, ack) in [("second", "object"), ("third", "replica"), ("second", "replica")] {
            use_topic(&cluster, topic, ack);
            let label = format!("topic=\"{topic}\"");
            assert_eq!(cluster.metric("kafka_server_brokertopicmetrics_messagesin_total", &label), 3);
            assert!(cluster.metric("kafka_server_remote_fetch_requests_total", &label) > 0);
            delete_topic(&cluster, topic);
            let series = topic_series(&cluster);
            assert!(series == baseline, "{:#?}", Vec::from_iter(series.symmetric_difference(&baseline)));
        }
    }
}
