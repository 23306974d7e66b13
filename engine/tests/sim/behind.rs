//! Follower catch-up after an outage: how long it takes, which replication path it uses, and how many GET requests it
//! costs.
//!
//! Time is virtual, so the bounds reflect round trips only. Network and disk bandwidth are not simulated.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, sample_seeds};
use sakia_remote::cost::Verb;

use crate::cluster::{Cluster, Shape};
use crate::control::write_all;
use crate::history::{History, Place, Promise};
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::{checks, control, producer};

const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Mean pause between the batches of each partition. Most objects have a slice of the first partition, and few of the
/// last.
const PAUSES_MS: [u64; 4] = [50, 200, 1000, 5000];

/// Two brokers under load, one of which the test stops and restarts.
struct Rig {
    cluster: Cluster,
    history: Rc<History>,
    topic: &'static str,
}

/// The cost of a follower's catch-up.
#[derive(Debug)]
struct CatchUp {
    took: Duration,
    /// Number of objects uploaded since the follower went down.
    objects: u64,
    gets: u64,
    /// Record bytes sent by direct replication.
    bytes: u64,
}

impl Rig {
    fn new(seed: u64, shape: &Shape) -> Self {
        let cluster = Cluster::started(seed, shape);
        let kafka = Kafka::new("admin", &cluster.hosts());
        let count = i32::try_from(PAUSES_MS.len()).expect("value fits the target type");
        let creating = async move { kafka.create_topic("behind", count, 2, &[]).await };
        cluster.world.block_on(&cluster.outside, PATIENCE, creating).expect("topic creation timed out");
        let places: Vec<Place> = (0..count).map(|partition| ("behind".to_owned(), partition)).collect();
        checks::wait_full_isr(&cluster, &places);
        let history = History::new();
        let mut random = cluster.world.random();
        for (place, pause) in places.iter().zip(PAUSES_MS) {
            let pause = Duration::from_millis(pause / 2)..Duration::from_millis(pause * 3 / 2);
            let writing = Writing { pause, ..Writing::steady(place, &format!("w{}", place.1), Promise::All) };
            let kafka = Kafka::new(&writing.writer, &cluster.hosts());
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
    fn come_back_after(&mut self, away: Duration) -> CatchUp {
        let (leader, follower) = (0, 1);
        self.cluster.crash_broker(follower, Crash::Kill);
        let sequence =
            |cluster: &Cluster| cluster.last_object(leader).expect("broker should have uploaded a WAL object").1;
        let objects = sequence(&self.cluster);
        self.cluster.world.run_for(away);
        let gets = self.cluster.bucket.ledger().attempts(Verb::Get);
        self.cluster.start_broker(follower);
        let began = self.cluster.world.now();
        let node = &self.cluster.brokers[leader];
        let lacks = |name| node.metric(name, "");
        while lacks("kafka_server_replicamanager_underreplicatedpartitions") > 0 {
            self.cluster.world.run_for(LOOK_EVERY);
            assert!(self.cluster.world.now() - began < PATIENCE, "the follower did not rejoin the ISR");
        }
        CatchUp {
            took: self.cluster.world.now() - began,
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
fn follower_catches_up_on_ten_minutes_in_seconds_and_reads_each_object_once() {
    for shards in [1, 2] {
        let mut rig = Rig::new(71, &Shape { shards, ..Shape::default() });
        rig.cluster.world.run_for(Duration::from_secs(1));
        let back = rig.come_back_after(Duration::from_mins(10));
        assert!(back.objects > 10_000, "{back:?}");
        assert!(back.took < Duration::from_secs(2), "{back:?}");
        assert!(back.gets * 100 <= back.objects * 105, "{back:?}");
        assert!(
            back.bytes < 10_000,
            "{back:?}: only records outside this leader epoch's objects should be sent directly"
        );
        rig.finish();
    }
}

/// Objects are retained for an hour, and the leader stops referencing them five minutes before they expire.
#[test]
fn follower_down_for_an_hour_fetches_only_oldest_records_directly() {
    let mut rig = Rig::new(73, &Shape::default());
    rig.cluster.world.run_for(Duration::from_secs(1));
    let back = rig.come_back_after(Duration::from_hours(1));
    let written = rig.cluster.brokers[0].metric("kafka_server_brokertopicmetrics_bytesin_total", rig.topic);
    assert!(back.took < Duration::from_secs(12), "{back:?}");
    assert!((back.objects * 85..back.objects * 100).contains(&(back.gets * 100)), "{back:?}");
    assert!((written / 20..written / 8).contains(&back.bytes), "{back:?} of {written} bytes");
    rig.finish();
}

#[test]
fn catch_up_of_hundreds_of_partitions_uses_only_remote_wal() {
    // This index fits 7,700 uncompacted slice entries, which is 38 objects with a slice of every active partition.
    let settings = vec![("memory.wal.index.bytes", (1 << 20).to_string())];
    let cluster = Cluster::started(72, &Shape { settings, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic(control::TOPIC, 400, 2, &[]).await };
    cluster.world.block_on(&cluster.outside, PATIENCE, creating).expect("topic creation timed out");
    let places: Vec<Place> = (0..400).map(|partition| (control::TOPIC.to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &places);
    // The surviving broker leads half of the partitions.
    let writing = write_all(Kafka::new("writer", &cluster.hosts()), cluster.brokers[0].id, Duration::from_secs(2));
    cluster.world.spawn_client(&cluster.outside, writing);
    cluster.world.run_for(Duration::from_secs(1));
    let mut rig = Rig { cluster, history: History::new(), topic: control::TOPIC };
    let before = rig.record_bytes();
    let back = rig.come_back_after(Duration::from_mins(10));
    assert!(back.objects >= 290, "{back:?}");
    assert_eq!(back.bytes, before, "{back:?}: all records should come from the remote WAL");
}

#[test]
fn catch_up_with_flaky_bucket_mixes_both_paths_without_gaps() {
    for seed in sample_seeds(1..=10) {
        let mut rig = Rig::new(seed, &Shape::default());
        rig.cluster.world.run_for(Duration::from_secs(1));
        rig.cluster.bucket.change_faults(|faults| {
            faults.slow_downs_per_mille = 100;
            faults.short_gets_per_mille = 100;
            faults.turned_gets_per_mille = 100;
        });
        let back = rig.come_back_after(Duration::from_secs(30));
        assert!(back.gets > 100 && back.bytes > 1000, "seed {seed}: both replication paths should be used: {back:?}");
        rig.finish();
    }
}
