//! Deleting files delays neither writes nor role changes, however long it takes (docs/design/deletion.md).

use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{now, sleep};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord, TimestampSource};
use sakia_protocol::ids::{LeaderEpoch, Offset};
use sakia_protocol::list_offsets::EARLIEST;

use crate::harness::MINUTE;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};

const LATENCY_MAX: Duration = Duration::from_millis(100);
/// More segments than a pool has threads.
const SEGMENTS: i64 = 12;

/// Returns a batch that bypasses the journal and fills a segment, so that each write opens and trims a file.
fn large_batch() -> Bytes {
    let mut batch = BatchBuilder::new(Compression::None);
    batch.push(NewRecord { timestamp_ms: -1, value: Some(&vec![7; 270_000]), ..NewRecord::default() });
    batch.build().place(Offset::ZERO, LeaderEpoch::ZERO, TimestampSource::FromRecords).to_bytes()
}

async fn create(kafka: &KafkaClient, topic: &str) {
    let configs = [("internal.segment.bytes", "300000"), ("remote.wal.storage.enable", "false")];
    kafka.create_topic(topic, 1, 2, &configs).await;
}

/// Writes [`SEGMENTS`] segments with acks=all in about a second, and returns the latency of the slowest write.
async fn write(kafka: &KafkaClient) -> Duration {
    let batch = large_batch();
    let mut slowest = Duration::ZERO;
    for _ in 0..SEGMENTS {
        let sent_at = now();
        kafka.send("orders", &batch).await;
        slowest = slowest.max(now() - sent_at);
        sleep(Duration::from_millis(80)).await;
    }
    slowest
}

/// Starts a cluster with [`SEGMENTS`] segments on each broker, each of which takes an hour to delete.
fn start() -> Cluster {
    let configs = vec![("log.retention.check.interval.ms", "200".to_owned())];
    let cluster = Cluster::started(1, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.with_client("client", async |kafka| {
        create(&kafka, "orders").await;
        write(&kafka).await;
    });
    cluster.brokers.iter().for_each(|node| node.machine.disk().slow_deletions(Duration::from_hours(1)));
    cluster
}

/// Returns the number of brokers that have files to delete.
fn count_deleting(cluster: &Cluster) -> usize {
    let listings = cluster.brokers.iter().filter_map(|node| node.machine.disk().list_dir(LOG_DIR).ok());
    listings.filter(|names| names.iter().any(|name| name.ends_with("-delete"))).count()
}

/// Checks that files are still being deleted, and that they are gone once the disks are fast again.
fn assert_deletions_complete(cluster: &mut Cluster) {
    assert!(count_deleting(cluster) > 0, "the deletions should be slow");
    cluster.heal();
    assert!(cluster.poll_until(MINUTE, || count_deleting(cluster) == 0));
}

#[test]
fn retention_does_not_delay_writes() {
    let mut cluster = start();
    let (slowest, log_start) = cluster.with_client("client", async |kafka| {
        kafka.alter_topic("orders", "retention.bytes", "1").await;
        (write(&kafka).await, kafka.offset("orders", 0, EARLIEST).await)
    });
    assert!(slowest < LATENCY_MAX, "a write took {slowest:?}");
    assert!(log_start.as_ref().is_ok_and(|offset| *offset >= SEGMENTS), "the log starts at {log_start:?}");
    assert_deletions_complete(&mut cluster);
}

/// The new topic has the name of the deleted one, and so have its directory and its segments.
#[test]
fn topic_deletion_does_not_delay_role_changes_or_restarts() {
    let mut cluster = start();
    let started_at = cluster.world.now();
    cluster.with_client("client", async |kafka| {
        kafka.delete_topic("orders").await;
        create(&kafka, "orders").await;
        assert_eq!(kafka.send("orders", &large_batch()).await, 0);
    });
    let elapsed = cluster.world.now() - started_at;
    assert!(elapsed < Duration::from_secs(1), "the new topic accepted a write after {elapsed:?}");
    let slowest = cluster.with_client("client", async |kafka| write(&kafka).await);
    assert!(slowest < LATENCY_MAX, "a write took {slowest:?}");
    assert_eq!(count_deleting(&cluster), 2);

    // A kill leaves a random part of each directory.
    for broker in 0..2 {
        cluster.crash_broker(broker, Crash::Kill);
    }
    cluster.start_missing();
    assert_eq!(cluster.with_client("client", async |kafka| kafka.send("orders", &large_batch()).await), SEGMENTS + 1);
    assert_deletions_complete(&mut cluster);
}
