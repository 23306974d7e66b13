//! Log compaction in a cluster: replicas that catch up across gaps, and the offsets topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{sleep, wall_clock_ms};
use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};

use crate::checkers::checks::{read_replica_log, wait_full_isr};
use crate::checkers::history::TopicPartition;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::{MINUTE, SECOND};
use crate::tests::admin::dynamic_config::{run, set_default};

const TOPIC: &str = "table";
const OFFSETS_TOPIC: &str = "__consumer_offsets";
const DIRECT_BYTES: &str = "kafka_server_brokertopicmetrics_replicationbytesout_total";
const WAL_BYTES: &str = "kafka_server_remote_wal_fetch_bytes_total";

fn start_cluster(spec: ClusterSpec, configs: &[(&'static str, &str)]) -> Cluster {
    let configs = [("log.cleaner.backoff.ms", "100")].iter().chain(configs);
    let configs = configs.map(|(name, value)| (*name, (*value).to_owned())).chain(spec.configs).collect();
    Cluster::started(1, &ClusterSpec { configs, ..spec })
}

fn segment_bytes(node: &Node, tp: &TopicPartition) -> usize {
    let disk = node.machine.disk();
    let dir = node.partition_dir(tp).expect("the broker has a replica");
    let segments = disk.list_dir(&dir).expect("the directory exists").into_iter().filter(|name| name.ends_with(".log"));
    segments.map(|name| disk.content(format!("{dir}/{name}")).expect("the segment exists").len()).sum()
}

/// A compacted topic with one partition, which the first broker leads and the second follows.
struct Table {
    cluster: Cluster,
    tp: TopicPartition,
    written: usize,
    latest: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Table {
    fn new(spec: ClusterSpec, uses_remote_wal: &'static str) -> Self {
        let cluster = start_cluster(spec, &[]);
        run(&cluster, async move |kafka| {
            let configs = [
                ("cleanup.policy", "compact"),
                ("internal.segment.bytes", "4096"),
                ("min.cleanable.dirty.ratio", "0"),
                ("max.compaction.lag.ms", "1000"),
                ("delete.retention.ms", "100"),
                ("remote.wal.storage.enable", uses_remote_wal),
            ];
            kafka.create_topic(TOPIC, 1, 2, &configs).await;
        });
        let mut table = Self { cluster, tp: (TOPIC.to_owned(), 0), written: 0, latest: BTreeMap::new() };
        wait_full_isr(&table.cluster, &[table.tp.clone()]);
        table.make_leader(0);
        table
    }

    /// Restarts the other broker.
    fn make_leader(&mut self, number: usize) {
        self.cluster.stop_broker(1 - number);
        self.cluster.start_broker(1 - number);
        self.cluster.world.run_for(SECOND);
        wait_full_isr(&self.cluster, std::slice::from_ref(&self.tp));
    }

    /// Writes batches of about 270 bytes. The first has a key of its own, and the others share three.
    fn write(&mut self, batches: usize) {
        let records: Vec<(String, String)> = (self.written..self.written + batches)
            .map(|n| {
                (if n == self.written { format!("once-{n}") } else { format!("key-{}", n % 3) }, format!("{n:200}"))
            })
            .collect();
        self.written += batches;
        self.latest.extend(records.iter().map(|(key, value)| (key.clone().into(), value.clone().into())));
        run(&self.cluster, async move |kafka| {
            for (key, value) in records {
                let mut builder = BatchBuilder::new(Compression::None);
                let key = Some(key.as_bytes());
                let value = Some(value.as_bytes());
                builder.push(NewRecord { timestamp_ms: wall_clock_ms(), key, value, headers: &[] });
                kafka.send(TOPIC, &Bytes::copy_from_slice(builder.build().bytes())).await;
            }
        });
    }

    /// Waits for compaction, and checks that the leader then has exactly the latest record of each key.
    fn assert_compacted(&self) {
        self.cluster.world.run_for(3 * SECOND);
        let mut records = run(&self.cluster, async |kafka| kafka.records(TOPIC).await).remove(0);
        records.sort();
        assert_eq!(records, self.latest.clone().into_iter().collect::<Vec<_>>());
        assert_eq!(run(&self.cluster, async |kafka| offset_of(kafka, EARLIEST).await), 0);
    }
}

async fn offset_of(kafka: &KafkaClient, timestamp: i64) -> i64 {
    kafka.refresh(&[TOPIC]).await.expect("metadata is available");
    kafka.offset(TOPIC, 0, timestamp).await.expect("the leader responds")
}

#[test]
fn follower_catches_up_across_gaps_and_takes_over() {
    for (uses_remote_wal, is_wiped) in [("false", false), ("true", false), ("true", true)] {
        let mut table = Table::new(ClusterSpec::default(), uses_remote_wal);
        table.write(20);
        if is_wiped {
            table.cluster.lose_disk(1);
        } else {
            table.cluster.crash_broker(1, Crash::Kill);
        }
        table.write(100);
        table.assert_compacted();
        let sent = table.cluster.brokers[0].metric(DIRECT_BYTES, TOPIC);
        table.cluster.start_broker(1);
        wait_full_isr(&table.cluster, std::slice::from_ref(&table.tp));
        let sent = table.cluster.brokers[0].metric(DIRECT_BYTES, TOPIC) - sent;
        assert!((1..3000).contains(&sent), "the follower needs only the compacted records, but got {sent} bytes");

        table.write(50);
        let downloaded = table.cluster.brokers[1].metric(WAL_BYTES, TOPIC);
        assert_eq!((13_000..15_000).contains(&downloaded), uses_remote_wal == "true", "{downloaded} bytes");
        table.assert_compacted();
        assert!(segment_bytes(&table.cluster.brokers[1], &table.tp) < 3000, "the follower compacts its own log");
        table.cluster.stop_broker(0);
        table.assert_compacted();
        assert_eq!(run(&table.cluster, async |kafka| offset_of(kafka, LATEST).await), 170);
    }
}

#[test]
fn rebuilt_replica_downloads_across_gaps_when_tiered_storage_is_disabled() {
    let configs = [
        ("remote.log.storage.system.enable", "true"),
        ("remote.log.storage.url", "s3://sakia-cold/tier"),
        ("remote.log.manager.task.interval.ms", "500"),
        ("remote.log.metadata.topic.num.partitions", "1"),
        ("remote.log.metadata.topic.replication.factor", "2"),
    ];
    let configs = configs.map(|(name, value)| (name, value.to_owned())).into();
    let mut table = Table::new(ClusterSpec { configs, ..ClusterSpec::default() }, "false");
    let alter = |table: &Table, name: &'static str, value: &'static str| {
        run(&table.cluster, async move |kafka| kafka.alter_topic(TOPIC, name, value).await);
    };
    let first_segment = |table: &Table| read_replica_log(&table.cluster.brokers[1], &table.tp).unwrap().first_segment;
    for _ in 0..2 {
        table.write(50);
        table.assert_compacted();
    }
    alter(&table, "cleanup.policy", "delete");
    alter(&table, "remote.storage.enable", "true");
    table.cluster.world.run_for(5 * SECOND);
    table.cluster.lose_disk(1);
    table.cluster.start_broker(1);
    table.cluster.world.run_for(3 * SECOND);
    wait_full_isr(&table.cluster, std::slice::from_ref(&table.tp));
    assert_eq!(first_segment(&table), 100, "the rebuilt replica should skip the remote segments");

    alter(&table, "remote.log.delete.on.disable", "true");
    alter(&table, "remote.storage.enable", "false");
    let deleted = table.cluster.world.run_until(MINUTE, |_| table.cluster.tiered_objects().is_empty());
    deleted.expect("the remote segments should be deleted");
    table.cluster.crash_broker(1, Crash::PowerLoss);
    table.cluster.heal();
    table.cluster.world.run_for(3 * SECOND);
    wait_full_isr(&table.cluster, std::slice::from_ref(&table.tp));
    table.make_leader(1);
    assert_eq!(first_segment(&table), 0);
    table.assert_compacted();

    alter(&table, "cleanup.policy", "compact");
    table.write(50);
    table.assert_compacted();
}

#[test]
fn raising_the_cleaners_rate_dynamically_speeds_up_a_pass_in_progress() {
    const KEY: &str = "log.cleaner.io.max.bytes.per.second";
    let mut table = Table::new(ClusterSpec::default(), "false");
    set_default(&table.cluster, KEY, "1");
    table.write(100);
    table.cluster.world.run_for(5 * SECOND);
    assert_eq!(table.cluster.metric("sakia_log_cleaner_passes_total", ""), 0);
    set_default(&table.cluster, KEY, "100000000");
    table.assert_compacted();
}

#[test]
fn tombstone_does_not_expire_before_a_stopped_follower_has_received_it() {
    let mut table = Table::new(ClusterSpec::default(), "false");
    let compact_repeatedly = |table: &mut Table| {
        for _ in 0..3 {
            table.write(20);
            table.cluster.world.run_for(3 * SECOND);
        }
    };
    table.write(20);
    table.cluster.stop_broker(1);
    table.latest.remove(&b"once-0"[..]).expect("the key was written");
    run(&table.cluster, async |kafka| {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(NewRecord { timestamp_ms: wall_clock_ms(), key: Some(b"once-0"), value: None, headers: &[] });
        kafka.send(TOPIC, &Bytes::copy_from_slice(builder.build().bytes())).await;
    });
    compact_repeatedly(&mut table);
    table.cluster.start_broker(1);
    wait_full_isr(&table.cluster, std::slice::from_ref(&table.tp));
    compact_repeatedly(&mut table);
    table.cluster.stop_broker(0);
    table.assert_compacted();
}

#[test]
fn read_replica_catches_up_across_gaps() {
    let mut table = Table::new(ClusterSpec { read_replicas: 1, ..ClusterSpec::default() }, "true");
    table.cluster.lose_disk(2);
    table.write(100);
    table.assert_compacted();
    table.cluster.start_broker(2);
    table.cluster.world.run_for(3 * SECOND);
    let [leader, _, read_replica] = [0, 1, 2].map(|number| segment_bytes(&table.cluster.brokers[number], &table.tp));
    assert!(read_replica >= leader, "the read replica has {read_replica} of {leader} bytes");
    table.write(50);
    table.assert_compacted();
    assert!(table.cluster.brokers[2].metric(WAL_BYTES, TOPIC) >= 13_000);
    assert_eq!(table.cluster.brokers[2].metric("sakia_read_replica_resets_total", ""), 0);
}

#[test]
fn read_replica_that_has_missed_a_tombstone_discards_its_log() {
    for is_paused in [false, true] {
        let mut table = Table::new(ClusterSpec { read_replicas: 1, ..ClusterSpec::default() }, "true");
        let log_of = |table: &Table| read_replica_log(&table.cluster.brokers[2], &table.tp).expect("it has a log");
        table.write(20);
        table.assert_compacted();
        assert_eq!(log_of(&table).first_segment, 0, "a read replica that keeps up keeps its log");
        if is_paused {
            table.cluster.brokers[2].machine.pause();
        } else {
            table.cluster.stop_broker(2);
        }
        // The leader must not serve the tombstone to a fetch that is still waiting.
        table.write(1);
        table.cluster.world.run_for(2 * SECOND);
        table.latest.remove(b"once-0".as_slice());
        let hosts = table.cluster.hosts()[..2].to_vec();
        let deleting = async move {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(NewRecord { timestamp_ms: wall_clock_ms(), key: Some(b"once-0"), value: None, headers: &[] });
            KafkaClient::new("client", &hosts).send(TOPIC, &Bytes::copy_from_slice(builder.build().bytes())).await
        };
        let tombstone = table.cluster.run_client(MINUTE, deleting).unwrap();
        table.cluster.world.run_for(3 * SECOND);
        table.write(20);
        table.cluster.world.run_for(3 * SECOND);
        table.cluster.heal();
        table.assert_compacted();
        table.write(1);
        table.assert_compacted();
        let log = log_of(&table);
        assert!(log.first_segment > tombstone, "the read replica still has the deleted key");
        assert_eq!(log.end, run(&table.cluster, async |kafka| offset_of(kafka, LATEST).await));
    }
}

#[test]
fn log_with_gaps_stays_with_replica_acknowledgement() {
    let mut table = Table::new(ClusterSpec::default(), "true");
    table.write(50);
    table.assert_compacted();
    run(&table.cluster, async |kafka| {
        kafka.alter_topic(TOPIC, "cleanup.policy", "delete").await;
        kafka.alter_topic(TOPIC, "remote.wal.ack", "object").await;
    });
    table.cluster.world.run_for(3 * SECOND);
    table.write(1);
    table.cluster.lose_disk(0);
    table.cluster.world.run_for(2 * SECOND);
    table.assert_compacted();
}

#[test]
fn existing_offsets_topic_shrinks_and_reloads() {
    let mut cluster = start_cluster(ClusterSpec::default(), &[("offsets.topic.segment.bytes", "2048")]);
    let offsets = (OFFSETS_TOPIC.to_owned(), 0);
    let policy = run(&cluster, async |kafka| {
        kafka.create_topic("orders", 1, 2, &[]).await;
        // An operator has created the topic, without a cleanup policy.
        kafka.create_topic(OFFSETS_TOPIC, 1, 2, &[("retention.ms", "-1"), ("retention.bytes", "-1")]).await;
        for (group, offset) in std::iter::once(("idle", 42)).chain((0..300).map(|offset| ("busy", offset))) {
            while kafka.commit(group, &("orders".to_owned(), 0), offset).await.is_err() {
                sleep(SECOND / 10).await;
            }
        }
        kafka.topic_config(OFFSETS_TOPIC, "cleanup.policy").await.unwrap()
    });
    assert_eq!(policy.as_deref(), Some("compact"));
    cluster.world.run_for(2 * SECOND);
    cluster.stop_broker(0);
    cluster.stop_broker(1);
    for node in &cluster.brokers {
        let bytes = segment_bytes(node, &offsets);
        assert!(bytes < 4096, "300 commits of over 100 bytes have left {bytes} bytes");
    }
    cluster.start_missing();
    let committed = run(&cluster, async |kafka| {
        let tp = ("orders".to_owned(), 0);
        loop {
            if let (Ok(idle), Ok(busy)) = (kafka.committed("idle", &tp).await, kafka.committed("busy", &tp).await) {
                return (idle, busy);
            }
            sleep(SECOND / 10).await;
        }
    });
    assert_eq!(committed, (42, 299));
}
