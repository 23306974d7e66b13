//! The requests that a cluster sends to its bucket while it uploads no WAL objects.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sleep;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_remote::cost::{StoreCounts, Verb};
use sakia_store::ownership::log::CHECK_INTERVAL;

use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::{MINUTE, SECOND};
use crate::tests::object_ack::durability::count_objects;
use crate::workloads::producer;

const TOPIC: &str = "orders";
const BROKERS: u64 = 3;

/// Starts three brokers with the default backup interval, and writes one record to a topic with `configs`. The brokers
/// rarely poll each other, which keeps long simulations cheap.
fn start(shards: usize, configs: &'static [(&str, &str)]) -> Cluster {
    let timings = [
        ("backup.interval.ms", "30000"),
        ("broker.session.timeout.ms", "30000"),
        ("broker.heartbeat.interval.ms", "5000"),
        ("replica.fetch.wait.max.ms", "5000"),
        ("replica.lag.time.max.ms", "30000"),
        ("replica.high.watermark.checkpoint.interval.ms", "5000"),
        ("offsets.topic.num.partitions", "50"),
        ("offsets.topic.replication.factor", "3"),
    ];
    let timings = timings.map(|(name, value)| (name, value.to_owned()));
    let spec = ClusterSpec { brokers: 3, shards, configs: timings.into(), ..ClusterSpec::default() };
    let cluster = Cluster::started(1, &spec);
    cluster.with_client("admin", async move |kafka| {
        kafka.create_topic(TOPIC, 1, 3, configs).await;
        let records = producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"value")]);
        kafka.send(TOPIC, &records).await;
    });
    cluster
}

/// Starts 100 groups that commit every five seconds, as consumers do by default. Each commit advances by `step`.
fn start_groups(cluster: &Cluster, step: i64) {
    let commit_forever = async move |kafka: Rc<KafkaClient>| {
        let tp = (TOPIC.to_owned(), 0);
        for round in 0.. {
            for group in 0..100 {
                while kafka.commit(&format!("group-{group}"), &tp, round * step).await.is_err() {
                    sleep(SECOND / 10).await;
                }
                sleep(SECOND / 20).await;
            }
        }
    };
    let kafka = KafkaClient::new("groups", &cluster.hosts());
    cluster.world.spawn_client(&cluster.client_machine, async move { commit_forever(kafka).await });
}

fn measure(cluster: &Cluster, length: Duration) -> StoreCounts {
    let before = cluster.bucket.ledger();
    cluster.world.run_for(length);
    let counts = cluster.bucket.ledger().since(&before);
    println!("{length:?}: {:?}", Verb::ALL.map(|verb| (verb, counts.attempts(verb))));
    counts
}

#[test]
#[ignore = "slow"]
fn groups_that_commit_unchanged_offsets_cause_no_requests() {
    let cluster = start(2, &[("remote.wal.adaptive.enable", "true")]);
    start_groups(&cluster, 0);
    cluster.world.run_for(MINUTE);
    assert!(count_backups(&cluster) > 0);
    for _ in 0..10 {
        assert_eq!(measure(&cluster, 13 * SECOND), StoreCounts::default());
        assert!(cluster.brokers.iter().all(|node| node.parsed_metric::<f64>("sakia_backup_age_seconds", "") == 0.0));
    }
}

#[test]
#[ignore = "slow"]
fn changing_offsets_cost_one_put_per_broker_and_interval() {
    let cluster = start(2, &[("remote.wal.adaptive.enable", "true")]);
    start_groups(&cluster, 1);
    cluster.world.run_for(MINUTE);
    let counts = measure(&cluster, 2 * MINUTE);
    assert_eq!([Verb::Put, Verb::List, Verb::Get].map(|verb| counts.attempts(verb)), [4 * BROKERS, 0, 0]);
    assert_eq!(count_backups(&cluster), 9, "each broker keeps three backups");
}

/// The bucket holds the record of the topic, which the collector has to examine until it expires.
#[test]
#[ignore = "slow"]
fn idle_cluster_stops_polling_the_bucket() {
    let cluster = start(1, &[("remote.wal.ack", "object")]);
    // Collectors list every ten minutes at first, but skip the pass after 30 minutes.
    cluster.world.run_for(22 * MINUTE);
    let before = cluster.bucket.ownership_ledger();
    assert_eq!(measure(&cluster, 15 * MINUTE), StoreCounts::default());
    // Only one of the brokers watches the ownership log.
    let watching = cluster.bucket.ownership_ledger().since(&before);
    let [all, gets] = [Verb::ALL.map(|verb| watching.attempts(verb)).iter().sum(), watching.attempts(Verb::Get)];
    assert!(all == gets && gets <= (15 * MINUTE).as_secs() / CHECK_INTERVAL.as_secs(), "{watching:?}");
    assert!(count_objects(&cluster, "/gapless/") > 0);
}

fn count_backups(cluster: &Cluster) -> usize {
    cluster.bucket.keys().iter().filter(|key| key.as_str().contains("/offsets/")).count()
}
