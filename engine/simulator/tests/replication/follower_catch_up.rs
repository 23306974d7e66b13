//! Follower catch-up after an outage: how long it takes, which replication path it uses, and how many GET requests it
//! costs.
//!
//! Time is virtual, so the bounds reflect round trips only. Network and disk bandwidth are not simulated.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_remote::cost::Verb;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::tests::replication::control_traffic;
use crate::tests::replication::control_traffic::write_all;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Mean pause between the batches of each partition. Most objects have a slice of the first partition, and few of the
/// last.
const PAUSES_MS: [u64; 4] = [50, 200, 1000, 5000];

/// Two brokers under load, one of which the test stops and restarts.
struct Fixture {
    cluster: Cluster,
    history: Rc<History>,
    topic: &'static str,
}

/// The cost of a follower's catch-up.
#[derive(Debug)]
struct CatchUp {
    elapsed: Duration,
    /// Number of objects uploaded since the follower went down.
    objects: u64,
    gets: u64,
    /// Record bytes sent by direct replication.
    bytes: u64,
}

impl Fixture {
    fn new(seed: u64, spec: &ClusterSpec) -> Self {
        let cluster = Cluster::started(seed, spec);
        let count = i32::try_from(PAUSES_MS.len()).expect("value fits the target type");
        cluster.with_client("admin", async move |kafka| kafka.create_topic("behind", count, 2, &[]).await);
        let partitions: Vec<TopicPartition> = (0..count).map(|partition| ("behind".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &partitions);
        let history = History::new();
        let mut random = cluster.world.random();
        for (tp, pause) in partitions.iter().zip(PAUSES_MS) {
            let pause = Duration::from_millis(pause / 2)..Duration::from_millis(pause * 3 / 2);
            let writing = Workload { pause, ..Workload::steady(tp, &format!("w{}", tp.1), Acks::All) };
            let kafka = KafkaClient::new(&writing.writer, &cluster.hosts());
            let writing = producer::run(kafka, history.clone(), writing, random.fork());
            cluster.spawn_awaited(&history, writing);
        }
        Self { cluster, history, topic: "behind" }
    }

    /// Returns the record bytes that the first broker has sent by direct replication.
    fn record_bytes(&self) -> u64 {
        self.cluster.brokers[0].metric("kafka_server_brokertopicmetrics_replicationbytesout_total", self.topic)
    }

    /// Kills the second broker, restarts it after `downtime`, and measures its catch-up.
    fn restart_follower_after(&mut self, downtime: Duration) -> CatchUp {
        let leader = 0;
        let follower = 1;
        self.cluster.crash_broker(follower, Crash::Kill);
        let sequence =
            |cluster: &Cluster| cluster.last_object(leader).expect("broker should have uploaded a WAL object").1;
        let objects = sequence(&self.cluster);
        self.cluster.world.run_for(downtime);
        let gets = self.cluster.bucket.ledger().attempts(Verb::Get);
        self.cluster.start_broker(follower);
        let started_at = self.cluster.world.now();
        let node = &self.cluster.brokers[leader];
        let leader_metric = |name| node.metric(name, "");
        while leader_metric("kafka_server_replicamanager_underreplicatedpartitions") > 0 {
            self.cluster.world.run_for(POLL_INTERVAL);
            assert!(self.cluster.world.now() - started_at < TIMEOUT, "the follower did not rejoin the ISR");
        }
        CatchUp {
            elapsed: self.cluster.world.now() - started_at,
            objects: sequence(&self.cluster) - objects,
            gets: self.cluster.bucket.ledger().attempts(Verb::Get) - gets,
            bytes: self.record_bytes(),
        }
    }

    fn finish(mut self) {
        checks::finish(&mut self.cluster, &self.history, &[]);
    }
}

#[test]
#[ignore = "slow"]
fn follower_catches_up_on_ten_minutes_in_seconds_and_reads_each_object_once() {
    for shards in [1, 2] {
        let mut fixture = Fixture::new(71, &ClusterSpec { shards, ..ClusterSpec::default() });
        fixture.cluster.world.run_for(Duration::from_secs(1));
        let catch_up = fixture.restart_follower_after(Duration::from_mins(10));
        assert!(catch_up.objects > 10_000, "{catch_up:?}");
        assert!(catch_up.elapsed < Duration::from_secs(2), "{catch_up:?}");
        assert!(catch_up.gets * 100 <= catch_up.objects * 105, "{catch_up:?}");
        assert!(
            catch_up.bytes < 10_000,
            "{catch_up:?}: only records outside this leader epoch's objects should be sent directly"
        );
        fixture.finish();
    }
}

/// Objects are retained for an hour, and the leader stops referencing them five minutes before they expire.
#[test]
#[ignore = "slow"]
fn follower_down_for_an_hour_fetches_only_oldest_records_directly() {
    let mut fixture = Fixture::new(73, &ClusterSpec::default());
    fixture.cluster.world.run_for(Duration::from_secs(1));
    let catch_up = fixture.restart_follower_after(Duration::from_hours(1));
    let written = fixture.cluster.brokers[0].metric("kafka_server_brokertopicmetrics_bytesin_total", fixture.topic);
    assert!(catch_up.elapsed < Duration::from_secs(12), "{catch_up:?}");
    assert!((catch_up.objects * 85..catch_up.objects * 100).contains(&(catch_up.gets * 100)), "{catch_up:?}");
    assert!((written / 20..written / 8).contains(&catch_up.bytes), "{catch_up:?} of {written} bytes");
    fixture.finish();
}

#[test]
#[ignore = "slow"]
fn catch_up_of_hundreds_of_partitions_uses_only_remote_wal() {
    // This index fits 7,700 uncompacted slice entries, which is 38 objects with a slice of every active partition.
    let configs = vec![("pool.wal.index", (1 << 20).to_string())];
    let cluster = Cluster::started(72, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.create_topic(control_traffic::TOPIC, 400, 2, &[]);
    let partitions: Vec<TopicPartition> =
        (0..400).map(|partition| (control_traffic::TOPIC.to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    // The surviving broker leads half of the partitions.
    let writing =
        write_all(KafkaClient::new("writer", &cluster.hosts()), cluster.brokers[0].id, Duration::from_secs(2));
    cluster.world.spawn_client(&cluster.client_machine, writing);
    cluster.world.run_for(Duration::from_secs(1));
    let mut fixture = Fixture { cluster, history: History::new(), topic: control_traffic::TOPIC };
    let before = fixture.record_bytes();
    let catch_up = fixture.restart_follower_after(Duration::from_mins(10));
    assert!(catch_up.objects >= 290, "{catch_up:?}");
    assert_eq!(catch_up.bytes, before, "{catch_up:?}: all records should come from the remote WAL");
}

#[test]
fn catch_up_with_flaky_bucket_mixes_both_paths_without_gaps() {
    for seed in sample_seeds(1..=10) {
        let mut fixture = Fixture::new(seed, &ClusterSpec::default());
        fixture.cluster.world.run_for(Duration::from_secs(1));
        fixture.cluster.bucket.change_faults(|faults| {
            faults.slow_downs_per_mille = 100;
            faults.short_gets_per_mille = 100;
            faults.corrupt_gets_per_mille = 100;
        });
        let catch_up = fixture.restart_follower_after(Duration::from_secs(30));
        assert!(
            catch_up.gets > 100 && catch_up.bytes > 1000,
            "seed {seed}: both replication paths should be used: {catch_up:?}"
        );
        fixture.finish();
    }
}
