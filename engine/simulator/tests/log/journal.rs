//! Journal replay after a process kill (docs/design/journal.md). No acknowledged record may be lost.
//!
//! The brokers are killed right after a few writes, before write-behind stores small batches in the segments. The
//! remote WAL and periodic high watermark checkpoints are disabled, because the former could restore what replay loses
//! and the latter would reveal the loss to log recovery.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::client::{KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR};
use crate::tests::log::disk_corruption::modify_file;
use crate::workloads::producer;
use crate::workloads::producer::Workload;

const TOPIC: &str = "orders";
/// Twenty batches with a value of this size fit in the smallest tail chunk.
const SMALL_VALUE_BYTES: u64 = 50;
/// A batch with a value of this size bypasses the journal.
const LARGE_VALUE_BYTES: u64 = 300 * 1024;

/// Starts two brokers with one partition that needs both replicas for acks=all.
fn start_cluster(seed: u64) -> (Cluster, TopicPartition) {
    start_cluster_with_shards(seed, 1)
}

fn start_cluster_with_shards(seed: u64, shards: usize) -> (Cluster, TopicPartition) {
    start_cluster_with(seed, ClusterSpec { shards, ..ClusterSpec::default() })
}

fn start_cluster_with(seed: u64, mut spec: ClusterSpec) -> (Cluster, TopicPartition) {
    spec.configs.push(("replica.high.watermark.checkpoint.interval.ms", "3600000".to_owned()));
    let cluster = Cluster::started(seed, &spec);
    let topic_configs = [("min.insync.replicas", "2"), ("remote.wal.storage.enable", "false")];
    cluster.create_topic(TOPIC, 1, 2, &topic_configs);
    let tp = (TOPIC.to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    (cluster, tp)
}

/// Produces `count` batches of one record with acks=all, and waits until all of them are acknowledged.
fn produce(cluster: &Cluster, history: &Rc<History>, tp: &TopicPartition, writer: &str, count: u64, value_bytes: u64) {
    let workload = Workload {
        records: 1..2,
        value_bytes: value_bytes..value_bytes + 1,
        records_max: count,
        ..Workload::steady(tp, writer, Acks::All)
    };
    let kafka = KafkaClient::new(writer, &cluster.hosts());
    let producing = producer::run(kafka, history.clone(), workload, cluster.world.random());
    cluster.run_client(MINUTE, producing).expect("producer timed out");
}

/// Produces ten batches with acks=1 to a leader that cannot replicate them. They are not recorded in the history, so
/// the final checks fail if they are in the log.
fn produce_divergent_tail(cluster: &Cluster, leader: usize) {
    let broker = cluster.brokers[leader].id;
    let kafka = KafkaClient::new("divergent", &[cluster.brokers[leader].machine.name()]);
    let producing = async move {
        kafka.refresh(&[TOPIC]).await.expect("metadata should be available");
        let (id, _) = kafka.partition(TOPIC, 0).await.expect("metadata should be available");
        for number in 0..10 {
            let value = Bytes::from(format!("divergent:{number} "));
            let records = producer::encode(BatchBuilder::new(Compression::None), &[value]);
            let batch = ProduceParams { topic: TOPIC, id, partition: 0, acks: 1, records: &records };
            let response = kafka.produce(broker, batch).await.expect("leader should respond");
            assert_eq!(ErrorCode::from_wire(response.error_code), ErrorCode::None);
        }
    };
    cluster.run_client(MINUTE, producing).expect("producer timed out");
}

fn kill_brokers(cluster: &mut Cluster) {
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, Crash::Kill);
    }
}

/// Restarts broker `first` alone, so that it becomes the leader unless it reports data loss. Then restarts the other
/// broker and runs the final checks.
fn restart_and_check(cluster: &mut Cluster, history: &Rc<History>, first: usize) {
    cluster.start_broker(first);
    cluster.world.run_for(Duration::from_secs(4));
    checks::finish(cluster, history, &[]);
}

/// Returns the journal file that contains `text`, relative to the log directory, and the position of `text` in it.
fn find_in_journal(cluster: &Cluster, number: usize, text: &[u8]) -> Option<(String, usize)> {
    let disk = cluster.brokers[number].machine.disk();
    let names = disk.list_dir(LOG_DIR).expect("log directory should exist");
    for journal in names.iter().filter(|name| name.starts_with("journal.")) {
        for file in disk.list_dir(format!("{LOG_DIR}/{journal}")).expect("journal should be a directory") {
            let content = disk.content(format!("{LOG_DIR}/{journal}/{file}")).expect("file should exist");
            if let Some(position) = content.windows(text.len()).position(|window| window == text) {
                return Some((format!("{journal}/{file}"), position));
            }
        }
    }
    None
}

/// Makes a deposed leader truncate a divergent tail and replace it with one batch. Then kills both brokers, and lets
/// the deposed leader lead again. With two shards, the partition moves before it is truncated.
fn kill_after_truncation(seed: u64, replacement_bytes: u64, shards: usize) {
    let (mut cluster, tp) = start_cluster_with_shards(seed, shards);
    let history = History::new();
    produce(&cluster, &history, &tp, "w0", 5, SMALL_VALUE_BYTES);
    let deposed = checks::leader_of(&cluster, &tp);
    let successor = 1 - deposed;
    for other in [&cluster.brokers[successor], &cluster.controllers[0]] {
        cluster.world.network().partition(&cluster.brokers[deposed].machine, &other.machine);
    }
    produce_divergent_tail(&cluster, deposed);
    if shards > 1 {
        crate::tests::placement::shard_moves::move_to_other_shard(&cluster, deposed, &tp);
    }
    cluster.world.run_for(Duration::from_secs(3));
    let leader = checks::leader_according_to(&cluster, &[cluster.brokers[successor].machine.name()], &tp);
    assert_eq!(leader, successor, "the follower should have become the leader");
    cluster.world.network().heal_all();
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    produce(&cluster, &history, &tp, "w1", 1, replacement_bytes);
    let stale_entry = find_in_journal(&cluster, deposed, b"divergent:9 ");
    assert!(stale_entry.is_some(), "the journal should still contain the truncated batches");
    kill_brokers(&mut cluster);
    restart_and_check(&mut cluster, &history, deposed);
}

/// Covers R1.
#[test]
pub fn acknowledged_records_survive_kill_of_all_brokers() {
    let (mut cluster, tp) = start_cluster(1);
    let history = History::new();
    produce(&cluster, &history, &tp, "w0", 20, SMALL_VALUE_BYTES);
    kill_brokers(&mut cluster);
    checks::finish(&mut cluster, &history, &[]);
}

/// Covers R1. The journals of the random scenarios are too small for a file to end early, because the checkers have to
/// read them again and again.
#[test]
#[ignore = "slow"]
fn acknowledged_records_survive_kill_while_journal_files_end_early() {
    const FILE_BYTES_MAX: usize = 16 << 20;
    for seed in sample_seeds(1..=4) {
        let configs = vec![("log.journal.bytes", (16 * FILE_BYTES_MAX).to_string())];
        let (mut cluster, tp) = start_cluster_with(seed, ClusterSpec { configs, ..ClusterSpec::default() });
        let history = History::new();
        produce(&cluster, &history, &tp, "w0", cluster.world.random().within(100..250), 200_000);
        let disk = cluster.brokers[0].machine.disk();
        let journal = disk.list_dir(LOG_DIR).unwrap().into_iter().find(|name| name.starts_with("journal.")).unwrap();
        let file_bytes = |name| disk.content(format!("{LOG_DIR}/{journal}/{name}")).unwrap().len();
        assert!(["00.journal", "01.journal"].map(file_bytes).iter().all(|bytes| *bytes < FILE_BYTES_MAX * 3 / 4));
        kill_brokers(&mut cluster);
        checks::finish(&mut cluster, &history, &[]);
    }
}

/// Covers R5.
#[test]
fn replay_does_not_restore_truncated_batches_after_shorter_replacement() {
    kill_after_truncation(2, SMALL_VALUE_BYTES, 1);
}

/// Covers R5. The replacement has no journal entry, so only the fence keeps replay from overwriting it.
#[test]
pub fn replay_does_not_overwrite_replacement_that_bypassed_journal() {
    kill_after_truncation(3, LARGE_VALUE_BYTES, 1);
}

/// Covers R5. The truncated batches are in the journal of the shard that the partition has left.
#[test]
fn replay_does_not_restore_batches_that_were_truncated_on_another_shard() {
    kill_after_truncation(4, LARGE_VALUE_BYTES, 2);
}

/// Covers R3.
#[test]
pub fn corrupt_journal_of_killed_leader_loses_no_acknowledged_records() {
    let (mut cluster, tp) = start_cluster(4);
    let history = History::new();
    produce(&cluster, &history, &tp, "w0", 20, SMALL_VALUE_BYTES);
    let leader = checks::leader_of(&cluster, &tp);
    let (file, position) = find_in_journal(&cluster, leader, b"w0:10 ").expect("record should be in the journal");
    kill_brokers(&mut cluster);
    modify_file(&cluster, leader, &file, |bytes| bytes[position] ^= 4);
    restart_and_check(&mut cluster, &history, leader);
}
