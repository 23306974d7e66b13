//! Brokers with several log directories: placement, and drives that fail, disappear, return or are replaced.

use std::rc::Rc;

use bytes::Bytes;
use sakia_io::fs;
use sakia_io::sim::{Crash, DiskFault, sample_seeds};
use sakia_log::checkpoint::{
    CLEAN_SHUTDOWN_FILE, HIGH_WATERMARK_FILE, LOG_START_FILE, OffsetCheckpoint, RECOVERY_POINT_FILE,
};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchBuilder, Compression};
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;
use sakia_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::client::{KafkaClient, PartitionView};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::trace;
use crate::harness::{MINUTE, SECOND};
use crate::tests::log::recovery::copy_dir;
use crate::workloads::producer::{self, Workload};

const DIRS: [&str; 2] = ["/one", "/two"];
const TOPIC: &str = "orders";
const PARTITIONS: i32 = 4;
const OFFLINE_DIRS: &str = "kafka_log_logmanager_offlinelogdirectorycount";

/// Starts two brokers with two log directories each, and creates a topic.
fn start(seed: u64, shards: usize, replicas: i16, configs: &'static [(&str, &str)]) -> (Cluster, Vec<TopicPartition>) {
    let mut cluster = Cluster::new(seed, &ClusterSpec { shards, ..ClusterSpec::default() });
    cluster.brokers.iter_mut().for_each(|broker| broker.set_log_dirs(&DIRS));
    cluster.start_missing();
    cluster.world.run_for(3 * SECOND);
    let partitions = create(&cluster, TOPIC, replicas, configs);
    (cluster, partitions)
}

fn create(
    cluster: &Cluster,
    topic: &'static str,
    replicas: i16,
    configs: &'static [(&str, &str)],
) -> Vec<TopicPartition> {
    cluster.create_topic(topic, PARTITIONS, replicas, configs);
    cluster.world.run_for(SECOND / 4);
    (0..PARTITIONS).map(|partition| (topic.to_owned(), partition)).collect()
}

/// Starts one acks=all producer per partition, and lets them run for a moment.
fn produce(cluster: &Cluster, partitions: &[TopicPartition]) -> Rc<History> {
    let history = History::new();
    for tp in partitions {
        let writer = format!("w{}", tp.1);
        let workload = Workload { pause: SECOND / 50..SECOND / 10, ..Workload::steady(tp, &writer, Acks::All) };
        cluster.spawn_producer(&history, workload);
    }
    cluster.world.run_for(SECOND);
    history
}

/// Returns the log directory in which a broker keeps a partition.
fn dir_of(cluster: &Cluster, broker: usize, tp: &TopicPartition) -> Option<&'static str> {
    let path = cluster.brokers[broker].partition_dir(tp)?;
    DIRS.into_iter().chain(["/three"]).find(|dir| path.starts_with(dir))
}

/// Returns a partition's metadata according to one broker.
fn view(cluster: &Cluster, broker: usize, (topic, partition): &TopicPartition) -> PartitionView {
    let kafka = KafkaClient::new("asking", &cluster.hosts()[broker..=broker]);
    let topic = topic.clone();
    let partition = usize::try_from(*partition).expect("index is not negative");
    let asking = async move { kafka.partition(&topic, partition).await };
    let result = cluster.run_client(MINUTE, asking).expect("request timed out");
    result.expect("metadata should be available").1
}

pub fn acknowledged(history: &History, tp: &TopicPartition) -> usize {
    history.with(tp, |partition| partition.committed.len())
}

/// Sends one record with acks=1 to a broker, and returns the error code.
pub fn produce_error(cluster: &Cluster, broker: usize, tp: &TopicPartition) -> ErrorCode {
    let id = cluster.brokers[broker].id;
    let (name, index) = tp.clone();
    let response = cluster.with_client("probe", async move |kafka| {
        let records = Some(producer::encode(BatchBuilder::new(Compression::None), &[Bytes::from_static(b"probe")]));
        let partition_data = vec![PartitionProduceData { index, records }];
        let topic_data = vec![TopicProduceData { name, partition_data, ..Default::default() }];
        let request = ProduceRequest { acks: 1, timeout_ms: 1000, topic_data, ..Default::default() };
        kafka.refresh(&[]).await.expect("metadata should be available");
        kafka.peer(id).expect("the broker is listed").call(&request, 9, MINUTE).await
    });
    ErrorCode::from_wire(response.expect("the broker should respond").responses[0].partition_responses[0].error_code)
}

/// Returns the path, the error and the number of partitions of `TOPIC` for each of a broker's log directories.
fn describe_log_dirs(cluster: &Cluster, broker: usize) -> Vec<(String, ErrorCode, usize)> {
    let id = cluster.brokers[broker].id;
    let response = cluster.with_client("admin", async move |kafka| {
        kafka.refresh(&[]).await.expect("metadata should be available");
        let request = DescribeLogDirsRequest { topics: None };
        kafka.peer(id).expect("the broker is listed").call(&request, 4, MINUTE).await
    });
    let results = response.expect("the broker should respond").results.into_iter().map(|result| {
        if result.error_code == ErrorCode::None.code() {
            assert!((1..result.total_bytes).contains(&result.usable_bytes), "{result:?}");
        }
        let partitions = result.topics.iter().filter(|topic| topic.name == TOPIC).map(|topic| topic.partitions.len());
        (result.log_dir.clone(), ErrorCode::from_wire(result.error_code), partitions.sum())
    });
    results.collect()
}

fn fail_drive(cluster: &Cluster, broker: usize, dir: &str) {
    let disk = cluster.brokers[broker].machine.disk();
    disk.fail_writes(DiskFault::all().on(dir));
    disk.fail_syncs(DiskFault::all().on(dir));
}

/// Kills a broker and runs file system operations on its machine.
fn while_down(cluster: &mut Cluster, broker: usize, act: impl Future<Output = std::io::Result<()>> + 'static) {
    cluster.crash_broker(broker, Crash::Kill);
    let machine = &cluster.brokers[broker].machine;
    machine.power_on();
    machine.disk().heal();
    let done = cluster.world.block_on(machine, MINUTE, act);
    done.expect("disk operation timed out").expect("disk operation should succeed");
}

#[test]
fn failed_drive_of_a_leader_moves_only_its_own_partitions() {
    for seed in sample_seeds(1..=4) {
        for is_replaced in [false, true] {
            let (mut cluster, partitions) = start(seed, 2, 2, &[]);
            let history = produce(&cluster, &partitions);
            let leader = checks::leader_of(&cluster, &partitions[0]);
            let id = cluster.brokers[leader].id;
            let other = 1 - leader;
            let failed = dir_of(&cluster, leader, &partitions[0]).expect("the leader has a log");
            let before: Vec<_> = partitions.iter().map(|tp| view(&cluster, other, tp)).collect();
            fail_drive(&cluster, leader, failed);
            cluster.world.run_for(SECOND / 2);
            for (tp, before) in partitions.iter().zip(before) {
                let after = view(&cluster, other, tp);
                if dir_of(&cluster, leader, tp) == Some(failed) {
                    assert_eq!(after.isr, [cluster.brokers[other].id], "seed {seed}: {tp:?}");
                    assert_eq!(produce_error(&cluster, leader, tp), ErrorCode::KafkaStorageError, "seed {seed}");
                } else {
                    assert!(after.isr.contains(&id) && after.leader_epoch == before.leader_epoch, "seed {seed}");
                }
            }
            let counts: Vec<_> = partitions.iter().map(|tp| acknowledged(&history, tp)).collect();
            cluster.world.run_for(SECOND);
            assert!(partitions.iter().zip(counts).all(|(tp, count)| acknowledged(&history, tp) > count));
            assert_eq!(cluster.brokers[leader].metric(OFFLINE_DIRS, ""), 1);
            for (dir, error, _) in describe_log_dirs(&cluster, leader) {
                assert_eq!(error, if dir == failed { ErrorCode::KafkaStorageError } else { ErrorCode::None });
            }
            while_down(&mut cluster, leader, async move {
                if is_replaced { fs::remove_dir_all(failed.as_ref()).await } else { Ok(()) }
            });
            checks::finish(&mut cluster, &history, &[]);
        }
    }
}

#[test]
fn failed_drive_of_a_leader_with_object_acks_loses_nothing() {
    let (mut cluster, partitions) = start(5, 1, 2, &[("remote.wal.ack", "object")]);
    let history = produce(&cluster, &partitions);
    let leader = checks::leader_of(&cluster, &partitions[0]);
    let failed = dir_of(&cluster, leader, &partitions[0]).expect("the leader has a log");
    fail_drive(&cluster, leader, failed);
    cluster.world.run_for(SECOND / 2);
    let count = acknowledged(&history, &partitions[0]);
    cluster.world.run_for(3 * SECOND);
    assert!(acknowledged(&history, &partitions[0]) > count && !cluster.brokers[leader].is_dead());
    assert_eq!(view(&cluster, leader, &partitions[0]).isr, [cluster.brokers[1 - leader].id]);
    while_down(&mut cluster, leader, fs::remove_dir_all(failed.as_ref()));
    checks::finish(&mut cluster, &history, &[]);
}

/// Broker 0 is the last ISR member of every partition when it loses a drive. An unclean election prefers the other.
#[test]
fn last_isr_member_is_not_elected_for_logs_that_it_has_lost() {
    for is_removed_from_config in [false, true] {
        let (mut cluster, partitions) = start(6, 1, 2, &[]);
        let history = produce(&cluster, &partitions);
        cluster.stop_clients(&history);
        cluster.stop_broker(1);
        let dirs: Vec<_> = partitions.iter().map(|tp| dir_of(&cluster, 0, tp)).collect();
        while_down(&mut cluster, 0, fs::remove_dir_all(DIRS[1].as_ref()));
        if is_removed_from_config {
            cluster.brokers[0].set_log_dirs(&DIRS[..1]);
        }
        cluster.start_broker(0);
        cluster.world.run_for(2 * SECOND);
        let leaders: Vec<_> = partitions.iter().map(|tp| view(&cluster, 0, tp).leader).collect();
        let expected: Vec<_> = dirs.iter().map(|dir| (*dir == Some(DIRS[0])).then_some(1)).collect();
        assert!(leaders == expected && leaders.contains(&None) && leaders.contains(&Some(1)), "{leaders:?}");
        cluster.start_broker(1);
        cluster.world.run_for(2 * SECOND);
        partitions.iter().for_each(|tp| crate::tests::log::volumes::accept_loss(&cluster, tp));
        checks::finish(&mut cluster, &history, &[]);
    }
}

#[test]
pub fn last_isr_member_is_not_elected_for_a_log_whose_directory_was_emptied() {
    let (mut cluster, partitions) = start(6, 1, 2, &[]);
    let history = produce(&cluster, &partitions);
    cluster.stop_clients(&history);
    cluster.stop_broker(1);
    let dir = cluster.brokers[0].partition_dir(&partitions[0]).expect("both brokers have every partition");
    while_down(&mut cluster, 0, async move {
        fs::remove_dir_all(dir.as_ref()).await?;
        fs::create_dir_all(dir.as_ref()).await
    });
    cluster.start_broker(0);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(view(&cluster, 0, &partitions[0]).leader, None, "the empty log was elected");
    assert_eq!(view(&cluster, 0, &partitions[1]).leader, Some(1));
    cluster.start_broker(1);
    cluster.world.run_for(2 * SECOND);
    crate::tests::log::volumes::accept_loss(&cluster, &partitions[0]);
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn only_replica_waits_for_a_drive_that_is_unreadable_at_startup() {
    let (mut cluster, partitions) = start(7, 1, 1, &[]);
    let history = produce(&cluster, &partitions);
    let (missing, kept): (Vec<_>, Vec<_>) = partitions
        .iter()
        .filter(|tp| dir_of(&cluster, 0, tp).is_some())
        .partition(|tp| dir_of(&cluster, 0, tp) == Some(DIRS[1]));
    while_down(&mut cluster, 0, async {
        fs::rename(DIRS[1].as_ref(), "/unplugged".as_ref()).await?;
        fs::replace_file(DIRS[1].as_ref(), Vec::new()).await
    });
    cluster.start_broker(0);
    cluster.world.run_for(2 * SECOND);
    assert_eq!((view(&cluster, 0, missing[0]).leader, dir_of(&cluster, 0, missing[0])), (None, None));
    assert_eq!(produce_error(&cluster, 0, missing[0]), ErrorCode::KafkaStorageError);
    assert_eq!(view(&cluster, 0, kept[0]).leader, Some(1));
    let later = create(&cluster, "later", 2, &[]);
    assert!(later.iter().all(|tp| dir_of(&cluster, 0, tp) == Some(DIRS[0])));
    while_down(&mut cluster, 0, async {
        fs::remove_file(DIRS[1].as_ref()).await?;
        fs::rename("/unplugged".as_ref(), DIRS[1].as_ref()).await
    });
    checks::finish(&mut cluster, &history, &[]);
}

/// The broker replicated its partitions again without `/two`. Later it gets `/two` back in place of the new directory.
#[test]
fn outdated_directory_is_not_taken_for_intact() {
    let (mut cluster, partitions) = start(8, 1, 2, &[]);
    let history = produce(&cluster, &partitions);
    cluster.crash_broker(0, Crash::Kill);
    cluster.brokers[0].set_log_dirs(&[DIRS[0], "/three"]);
    cluster.start_broker(0);
    cluster.world.run_for(2 * SECOND);
    checks::wait_full_isr(&cluster, &partitions);
    cluster.crash_broker(0, Crash::Kill);
    cluster.brokers[0].set_log_dirs(&DIRS);
    let warnings = trace::capture_warnings(|| {
        cluster.start_broker(0);
        cluster.world.run_for(2 * SECOND);
    });
    assert!(warnings.iter().any(|(_, line)| line.contains("registering as an unclean restart")), "{warnings:?}");
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn directory_that_returns_gives_up_the_logs_that_were_replicated_again() {
    let (mut cluster, partitions) = start(13, 1, 2, &[]);
    let history = produce(&cluster, &partitions);
    for log_dirs in [&DIRS[..1], &DIRS] {
        cluster.stop_broker(0);
        cluster.brokers[0].set_log_dirs(log_dirs);
        cluster.start_broker(0);
        checks::wait_full_isr(&cluster, &partitions);
    }
    assert!(partitions.iter().all(|tp| dir_of(&cluster, 0, tp) == Some(DIRS[0])));
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn directory_that_returns_too_full_to_give_up_its_logs_does_not_stop_the_broker() {
    let (mut cluster, partitions) = start(13, 1, 2, &[]);
    let history = produce(&cluster, &partitions);
    let disk = cluster.brokers[0].machine.disk();
    disk.fail_writes(DiskFault::all().on("-stray").with(28));
    for log_dirs in [&DIRS[..1], &DIRS] {
        cluster.stop_broker(0);
        cluster.brokers[0].set_log_dirs(log_dirs);
        cluster.start_broker(0);
        checks::wait_full_isr(&cluster, &partitions);
    }
    disk.heal();
    cluster.stop_broker(0);
    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, &partitions);
    assert!(partitions.iter().all(|tp| dir_of(&cluster, 0, tp) == Some(DIRS[0])));
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn added_directory_receives_new_partitions_and_keeps_the_restart_clean() {
    let (mut cluster, partitions) = start(9, 1, 2, &[]);
    let sizes: Vec<_> = describe_log_dirs(&cluster, 0).into_iter().map(|(.., partitions)| partitions).collect();
    assert_eq!(sizes, [2, 2]);
    let history = produce(&cluster, &partitions);
    cluster.stop_broker(1);
    cluster.stop_broker(0);
    cluster.crash_broker(0, Crash::PowerLoss);
    cluster.brokers[0].set_log_dirs(&["/three", DIRS[1], DIRS[0]]);
    cluster.start_missing();
    checks::wait_full_isr(&cluster, &partitions);
    assert_eq!(cluster.controllers[0].metric("kafka_controller_controllerstats_uncleanleaderelections_total", ""), 0);
    let later = create(&cluster, "later", 2, &[]);
    assert!(later.iter().filter(|tp| dir_of(&cluster, 0, tp) == Some("/three")).count() >= 2);
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn log_without_a_leader_keeps_its_checkpoint_entries_and_does_not_count_as_cleanly_closed() {
    let (mut cluster, partitions) = start(12, 1, 2, &[("min.insync.replicas", "1")]);
    let history = produce(&cluster, &partitions);
    cluster.stop_clients(&history);
    cluster.world.run_for(6 * SECOND);
    let disk = cluster.brokers[0].machine.disk();
    let checkpoints = || {
        [RECOVERY_POINT_FILE, LOG_START_FILE, HIGH_WATERMARK_FILE].map(|file| {
            let content = disk.content(format!("{}/{file}", DIRS[0])).unwrap();
            let mut offsets = OffsetCheckpoint::decode(&content).unwrap().offsets;
            offsets.retain(|(topic, _), _| topic == TOPIC);
            offsets
        })
    };
    cluster.crash_broker(0, Crash::Kill);
    let before = checkpoints();
    assert!(before.iter().all(|offsets| offsets.len() == 2), "{before:?}");

    // Broker 0 returns after it has left the ISRs, while the only eligible replicas are down.
    cluster.world.run_for(20 * SECOND);
    cluster.stop_broker(1);
    cluster.start_broker(0);
    cluster.world.run_for(12 * SECOND);
    assert_eq!(checkpoints(), before);
    cluster.stop_broker(0);
    assert_eq!(checkpoints(), before);
    assert!(disk.content(format!("{}/{CLEAN_SHUTDOWN_FILE}", DIRS[0])).is_err(), "the logs were never recovered");
    cluster.start_missing();
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn duplicate_partition_or_directory_stops_the_start() {
    let cases = [("/one/orders-0", "/two/orders-0", "has a log in both"), ("/one", "/two", "the same directory.id")];
    for (from, to, message) in cases {
        let (mut cluster, partitions) = start(10, 1, 2, &[]);
        let (from, to) = if dir_of(&cluster, 0, &partitions[0]) == Some(DIRS[0]) { (from, to) } else { (to, from) };
        cluster.stop_broker(0);
        copy_dir(&cluster, &cluster.brokers[0].machine, from, to);
        let errors = trace::capture_warnings(|| {
            cluster.start_broker(0);
            cluster.world.run_for(SECOND);
        });
        assert!(cluster.brokers[0].is_dead() && errors.iter().any(|(_, line)| line.contains(message)), "{errors:?}");
        assert!(cluster.brokers[0].machine.disk().content("/one/.kafka_cleanshutdown").is_ok());
    }
}

#[test]
fn broker_stops_when_its_last_directory_fails() {
    let (mut cluster, partitions) = start(11, 1, 2, &[]);
    let history = produce(&cluster, &partitions);
    for (dir, is_dead) in DIRS.into_iter().zip([false, true]) {
        fail_drive(&cluster, 0, dir);
        cluster.world.run_for(SECOND);
        assert_eq!(cluster.brokers[0].is_dead(), is_dead);
    }
    checks::finish(&mut cluster, &history, &[]);
}
