//! Data that a disk lost or corrupted while its broker was down, without a reboot (R3). The broker must register as
//! possibly missing records, unlike after a plain process kill. The last test covers corruption in data that startup
//! does not validate.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::{fs, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::scan;
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_remote::key::StreamId;
use sakia_store::simulated::Availability;
use usize_cast::{FromUsize, IntoUsize};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition};
use crate::harness::MINUTE;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR, key_space};
use crate::tests::object_ack::missing_objects::elect_unclean;
use crate::workloads::producer::Workload;

fn create(cluster: &Cluster, topic: &'static str, min_insync: &'static str) -> TopicPartition {
    cluster.create_topic(topic, 1, 2, &[("min.insync.replicas", min_insync)]);
    let tp = (topic.to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    tp
}

fn write(cluster: &Cluster, history: &Rc<History>, tp: &TopicPartition, writer: &str) {
    let writing = Workload::steady(tp, writer, Acks::All);
    cluster.spawn_producer(history, writing);
}

/// Modifies a file in the log directory of a broker that is down. Before a segment is modified, the journal is
/// replayed, so that the segment is complete and the next start cannot repair it.
pub fn modify_file(cluster: &Cluster, number: usize, name: &str, modify: impl FnOnce(&mut Vec<u8>)) {
    let machine = &cluster.brokers[number].machine;
    machine.power_on();
    let names = machine.disk().list_dir(LOG_DIR).unwrap_or_default();
    if name.ends_with(".log") && names.iter().any(|name| name.starts_with("journal.")) {
        let replaying = async { sakia_log::log_dir::LogDir::open(LOG_DIR.as_ref()).await.map(drop) };
        cluster.world.block_on(machine, MINUTE, replaying).expect("replay timed out").expect("replay should succeed");
    }
    let path = format!("{LOG_DIR}/{name}");
    let mut bytes = machine.disk().content(&path).expect("file or object should exist");
    modify(&mut bytes);
    let writing = async move { fs::replace_file(path.as_ref(), bytes).await };
    cluster
        .world
        .block_on(machine, MINUTE, writing)
        .expect("disk operation timed out")
        .expect("disk operation should succeed");
}

/// Kills both brokers under load, corrupts the log of one, and restarts that one first. The seed selects the broker,
/// and whether it restarts immediately or after the controller has fenced both.
fn restart_with_corrupt_log(seed: u64, min_insync: &'static str, corrupt: impl FnOnce(&mut Vec<u8>)) {
    let mut cluster = Cluster::started(seed, &ClusterSpec::default());
    let tp = create(&cluster, "orders", min_insync);
    let history = History::new();
    write(&cluster, &history, &tp, "w0");
    cluster.world.run_for(Duration::from_secs(3));
    let corrupted = (seed % 2).into_usize();
    for number in [0, 1] {
        cluster.crash_broker(number, Crash::Kill);
    }
    modify_file(&cluster, corrupted, "orders-0/00000000000000000000.log", corrupt);
    cluster.world.run_for(Duration::from_secs(seed / 2 % 2 * 3));
    cluster.start_broker(corrupted);
    cluster.world.run_for(Duration::from_secs(4));
    cluster.start_broker(1 - corrupted);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    assert!(
        cluster.is_broker_up(corrupted) && !cluster.brokers[corrupted].is_dead(),
        "seed {seed}: the broker should keep running"
    );
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn killed_broker_with_truncated_log_does_not_become_leader() {
    for seed in sample_seeds(1..=4) {
        for min_insync in ["1", "2"] {
            restart_with_corrupt_log(seed, min_insync, |bytes| bytes.truncate(bytes.len() / 2));
        }
    }
}

#[test]
fn killed_broker_with_corrupt_log_does_not_become_leader() {
    for seed in sample_seeds(5..=8) {
        for min_insync in ["1", "2"] {
            restart_with_corrupt_log(seed, min_insync, |bytes| {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 4;
            });
        }
    }
}

#[test]
fn only_replica_serves_what_remains_on_its_disk() {
    let mut cluster = Cluster::started(9, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    cluster.create_topic("orders", 1, 1, &[]);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let history = History::new();
    write(&cluster, &history, &tp, "w0");
    cluster.world.run_for(Duration::from_secs(3));
    cluster.stop_clients(&history);
    cluster.world.run_for(Duration::from_secs(2));
    cluster.crash_broker(0, Crash::Kill);
    let mut kept = 0;
    modify_file(&cluster, 0, "orders-0/00000000000000000000.log", |bytes| {
        kept = bytes.len() / 2;
        bytes.truncate(kept);
    });
    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let after = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
    assert!(after.bytes.len() > kept / 2 && after.bytes.len() <= kept, "{} of {kept}", after.bytes.len());
}

#[test]
fn checkpoint_files_drop_offsets_of_deleted_topic_when_name_is_reused() {
    let cluster = Cluster::started(10, &ClusterSpec::default());
    let tp = create(&cluster, "orders", "1");
    let history = History::new();
    write(&cluster, &history, &tp, "w0");
    cluster.world.run_for(Duration::from_secs(4));
    cluster.stop_clients(&history);
    cluster.delete_topic("orders");
    create(&cluster, "orders", "1");
    let history = History::new();
    write(&cluster, &history, &tp, "w1");
    // This is shorter than the periodic checkpoint interval.
    cluster.world.run_for(Duration::from_millis(300));
    let end = history.with(&tp, |partition| i64::try_from(partition.acknowledged).expect("value fits the target type"));
    assert!((1..60).contains(&end), "{end} records are acknowledged");
    for number in [0, 1] {
        for file in ["replication-offset-checkpoint", "recovery-point-offset-checkpoint"] {
            let content = cluster.brokers[number].machine.disk().content(format!("{LOG_DIR}/{file}"));
            let text = String::from_utf8(content.expect("file should exist")).expect("file should be UTF-8");
            let entry = text.lines().find_map(|line| line.strip_prefix("orders 0 "));
            let offset: i64 =
                entry.expect("the partition should have an entry").parse().expect("value should be a number");
            assert!(offset <= end, "broker {number}: {file} has offset {offset}, but only {end} records exist");
        }
    }
}

/// Kills the follower, and later kills the leader and truncates its log by half. `idle` lists additional topics that
/// get no records. Returns the cluster, the partition, the leader and the original log bytes.
fn last_leader_loses_half(seed: u64, idle: &[&'static str]) -> (Cluster, TopicPartition, usize, Vec<u8>) {
    let mut cluster = Cluster::started(seed, &ClusterSpec::default());
    let tp = create(&cluster, "orders", "1");
    for &topic in idle {
        create(&cluster, topic, "1");
    }
    let leader = checks::leader_of(&cluster, &tp);
    let history = History::new();
    write(&cluster, &history, &tp, "w0");
    cluster.world.run_for(Duration::from_secs(1));
    cluster.crash_broker(1 - leader, Crash::Kill);
    cluster.world.run_for(Duration::from_secs(4));
    cluster.stop_clients(&history);
    cluster.world.run_for(Duration::from_secs(2));
    let contents = checks::read_replica_log(&cluster.brokers[leader], &tp).expect("replica should have a log").bytes;
    cluster.crash_broker(leader, Crash::Kill);
    modify_file(&cluster, leader, "orders-0/00000000000000000000.log", |bytes| bytes.truncate(bytes.len() / 2));
    (cluster, tp, leader, contents)
}

#[test]
fn last_leader_restores_lost_records_from_remote_wal() {
    for seed in sample_seeds(11..=14) {
        let (mut cluster, tp, leader, contents) = last_leader_loses_half(seed, &[]);
        cluster.start_broker(leader);
        cluster.world.run_for(Duration::from_secs(4));
        let found = checks::read_replica_log(&cluster.brokers[leader], &tp).expect("replica should have a log").bytes;
        assert!(
            !contents.is_empty() && contents == found,
            "seed {seed}: log differs: found {} bytes, expected {}",
            found.len(),
            contents.len()
        );
    }
}

/// Covers R20.
#[test]
fn unclean_leader_recovers_previous_leaders_records_from_remote_wal() {
    for seed in sample_seeds(11..=14) {
        let (mut cluster, tp, leader, contents) = last_leader_loses_half(seed, &[]);
        let log = |cluster: &Cluster| {
            checks::read_replica_log(&cluster.brokers[1 - leader], &tp).expect("replica should have a log").bytes
        };
        cluster.start_broker(1 - leader);
        cluster.world.run_for(Duration::from_secs(4));
        assert!(log(&cluster).len() < contents.len() / 2, "seed {seed}: the follower should have missed most records");
        assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None);
        cluster.world.run_for(Duration::from_secs(4));
        assert!(
            log(&cluster) == contents,
            "seed {seed}: log differs: found {} bytes, expected {}",
            log(&cluster).len(),
            contents.len()
        );
    }
}

/// Listing an hour of a busy broker's objects takes longer than one request timeout, and the scan never finds records
/// of the idle partition. Neither may prevent the recovery of the active partition.
#[test]
fn last_leader_restores_lost_records_from_large_slow_bucket() {
    let (mut cluster, tp, leader, contents) = last_leader_loses_half(16, &["idle"]);
    let bucket = cluster.bucket.clone();
    let broker = BrokerId::new(cluster.brokers[leader].id);
    let filling = async move {
        let space = key_space(&bucket);
        let stream = StreamId { broker, stream_epoch: BrokerEpoch::new(0) };
        for number in 0..30_000 {
            bucket.overwrite(&space.wal_object(stream, number), Bytes::from_static(b"an older object"));
        }
    };
    cluster.run_client(MINUTE, filling).expect("task should complete immediately");
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(1500));
    cluster.start_broker(leader);
    let found = || checks::read_replica_log(&cluster.brokers[leader], &tp).map_or(0, |replica| replica.bytes.len());
    for _ in 0..30 {
        cluster.world.run_for(Duration::from_secs(10));
        if found() == contents.len() {
            return;
        }
    }
    panic!("{} of {} bytes", found(), contents.len());
}

#[test]
fn bucket_outage_delays_last_leader_for_bounded_time() {
    let (mut cluster, tp, leader, contents) = last_leader_loses_half(15, &[]);
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Down);
    // A leader with a corrupt log would also wait for the other replica, if that were down.
    cluster.start_missing();
    let history = History::new();
    write(&cluster, &history, &tp, "w1");
    let acknowledged = || history.with(&tp, |partition| partition.acknowledged);
    cluster.world.run_for(Duration::from_secs(20));
    assert_eq!(acknowledged(), 0, "the leader should still be waiting for the bucket");
    cluster.world.run_for(Duration::from_secs(30));
    assert!(acknowledged() > 100, "{} records", acknowledged());
    let found = checks::read_replica_log(&cluster.brokers[leader], &tp).expect("replica should have a log").bytes;
    let common = contents.iter().zip(&found).take_while(|(left, right)| left == right).count();
    assert!(common > contents.len() / 3 && common < contents.len() * 2 / 3, "{common} of {} bytes", contents.len());
}

const GROUPS: i64 = 100;

/// Commits one offset per group, each in its own batch, and corrupts byte `byte` of batch `number`. Returns the
/// committed offset of each group after a restart.
fn offsets_after_corruption(seed: u64, number: usize, byte: usize) -> Vec<i64> {
    let texts = [("offsets.topic.num.partitions", "1"), ("offsets.topic.replication.factor", "1")];
    let configs = texts.map(|(name, value)| (name, value.to_owned())).into();
    let mut cluster = Cluster::started(seed, &ClusterSpec { brokers: 1, configs, ..ClusterSpec::default() });
    let tp = ("orders".to_owned(), 0);
    let committed = tp.clone();
    cluster.with_client("committing", async move |kafka| {
        kafka.create_topic("orders", 1, 1, &[]).await;
        for offset in 0..GROUPS {
            while kafka.commit(&format!("group-{offset}"), &committed, offset).await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        }
    });
    // After a clean shutdown, startup validates only the end of a log.
    cluster.stop_broker(0);
    let disk = cluster.brokers[0].machine.disk();
    let path = format!("{LOG_DIR}/__consumer_offsets-0/{:020}.log", 0);
    let log = disk.content(&path).expect("file or object should exist");
    let at = scan(&log).nth(number).expect("the log should have a batch for each group").position + byte;
    let result = disk.corrupt(&path, u64::from_usize(at), &[log[at] ^ 0x55]);
    result.expect("the position should be inside the file");
    cluster.start_broker(0);
    cluster.with_client("asking", async move |kafka| {
        let mut contents = Vec::new();
        for number in 0..GROUPS {
            contents.push(loop {
                match kafka.committed(&format!("group-{number}"), &tp).await {
                    Ok(offset) => break offset,
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
            });
        }
        contents
    })
}

#[test]
fn coordinator_skips_corrupt_batch_and_keeps_other_offsets() {
    // Byte 16 is the magic byte, which every reader checks. Byte 99 is in the committed offset, which only the CRC
    // protects.
    for byte in [16, 99] {
        let expected: Vec<i64> = (0..GROUPS).map(|number| if number == 5 { -1 } else { number }).collect();
        assert_eq!(offsets_after_corruption(17, 5, byte), expected, "byte {byte}");
    }
}
