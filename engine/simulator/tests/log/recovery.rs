//! Recovery from problems other than machine faults: a foreign object in a broker's WAL stream, a topic deleted while
//! the broker was down, and a controller restored from an old backup.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::fs;
use sakia_io::sim::{Crash, DiskFault, Machine, sample_seeds};

use crate::checkers::checks;
use crate::checkers::history::{Acks, History};
use crate::harness::MINUTE;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec, LOG_DIR, object_key};
use crate::harness::trace;
use crate::tests::object_ack::restore::second_owners::take_over_stores;
use crate::tests::wal::wal_metadata;
use crate::workloads::consumer::{Consumer, FetchSource};
use crate::workloads::producer::{self, Workload};

const FOREIGN: &[u8] = b"somebody else's";

/// Returns those of `numbers` at which the stream has a foreign object.
fn foreign_objects(cluster: &Cluster, stream: &str, numbers: Range<u64>) -> Vec<u64> {
    let is_foreign =
        |number: &u64| cluster.bucket.object(&object_key(stream, *number)).is_some_and(|bytes| bytes == FOREIGN);
    numbers.filter(is_foreign).collect()
}

/// The key of the broker's next object already holds different bytes.
#[test]
fn foreign_object_in_stream_triggers_reregistration() {
    for seed in sample_seeds(1..=4) {
        let mut cluster = Cluster::started(seed, &ClusterSpec::default());
        let hosts = cluster.hosts();
        let tp = ("orders".to_owned(), 0);
        create(&cluster, "orders");
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let history = History::new();
        for (number, acks) in [Acks::All, Acks::Leader].into_iter().enumerate() {
            let writer = format!("w{number}");
            let writing = Workload::steady(&tp, &writer, acks);
            let random = cluster.world.random();
            let running = producer::run(KafkaClient::new(&writer, &hosts), history.clone(), writing, random);
            cluster.spawn_awaited(&history, running);
        }
        let consumer = Consumer::new(KafkaClient::new("reader", &hosts), history.clone(), &tp, FetchSource::Leader);
        cluster.world.spawn_client(&cluster.client_machine, consumer.clone().run());
        cluster.world.run_for(Duration::from_secs(1));

        let leader = checks::leader_of(&cluster, &tp);
        let (stream, sequence) = cluster.last_object(leader).expect("broker should have uploaded a WAL object");
        let bucket = cluster.bucket.clone();
        let stream_prefix = stream.clone();
        let numbers = sequence + 1..sequence + 40;
        let taken = numbers.clone();
        let intruding = async move {
            for next in taken {
                let key = object_key(&stream_prefix, next);
                if bucket.object(&key).is_none() {
                    bucket.overwrite(&key, Bytes::from_static(FOREIGN));
                }
            }
        };
        cluster.run_client(MINUTE, intruding).expect("task should complete immediately");
        cluster.corrupted.extend(numbers.clone().map(|next| object_key(&stream, next)));
        let intruders = foreign_objects(&cluster, &stream, numbers.clone());
        let reported = trace::capture_warnings(|| cluster.world.run_for(Duration::from_secs(3)));
        assert!(reported.iter().any(|(_, line)| line.contains("fenced: key")), "seed {seed}: {reported:?}");
        let renewed = cluster.last_object(checks::leader_of(&cluster, &tp)).map(|(stream, _)| stream);
        assert!(renewed.is_some_and(|renewed| renewed != stream), "seed {seed}");
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        let counts = |cluster: &Cluster| {
            let references = cluster.metric("sakia_references_out_total", "");
            let bytes = cluster.metric("kafka_server_brokertopicmetrics_replicationbytesout_total", "orders");
            (references, bytes)
        };
        let before = counts(&cluster);
        cluster.world.run_for(Duration::from_secs(2));
        let after = counts(&cluster);
        assert!(
            after.0 > before.0 + 50,
            "seed {seed}: the leader should keep sending references: {before:?}, {after:?}"
        );
        assert_eq!(after.1, before.1, "seed {seed}: followers should use the remote WAL again");
        assert!(
            !intruders.is_empty() && foreign_objects(&cluster, &stream, numbers) == intruders,
            "seed {seed}: foreign objects must not be overwritten"
        );
        let reading = wal_metadata::latest_entries(KafkaClient::new("reader", &hosts), wal_metadata::CREATED);
        let reported = cluster.run_client(MINUTE, reading).expect("read timed out");
        let epoch = stream.rsplit('/').next().and_then(|epoch| epoch.parse().ok()).expect("a broker epoch");
        let is_published = |number: &u64| reported.contains_key(&(epoch, *number));
        assert!(
            !intruders.iter().any(is_published),
            "seed {seed}: foreign objects must not appear in the WAL metadata"
        );
        // The fenced broker uploads again when it becomes leader.
        let other = 1 - leader;
        cluster.stop_broker(other);
        cluster.start_broker(other);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        cluster.world.run_for(Duration::from_secs(1));
        let stream_now = cluster.last_object(leader).map(|(stream, _)| stream);
        assert!(stream_now.is_some_and(|now| now != stream), "seed {seed}");
        checks::finish(&mut cluster, &history, &[consumer]);
    }
}

#[test]
fn unreadable_object_triggers_fallback_only_for_its_partitions() {
    let mut cluster = Cluster::started(9, &ClusterSpec::default());
    cluster.create_topic("orders", 12, 2, &[("min.insync.replicas", "1")]);
    let tp = ("orders".to_owned(), 0);
    let partitions: Vec<_> = (0..12).map(|partition| ("orders".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster.world.run_for(Duration::from_secs(1));
    let leader = checks::leader_of(&cluster, &tp);
    let (stream, sequence) = cluster.last_object(leader).expect("broker should have uploaded a WAL object");
    let hidden = 3;
    cluster.bucket.change_faults(|faults| {
        let next = sequence + 5..sequence + 5 + hidden;
        faults.hidden.extend(next.map(|next| object_key(&stream, next)));
    });
    cluster.world.run_for(Duration::from_secs(2));
    let fallbacks = cluster.metric("sakia_wal_fallbacks_total", "object_unreadable");
    assert!(fallbacks > 0, "a hidden object should trigger a fallback");
    assert!(fallbacks <= hidden, "{fallbacks} fallbacks for {hidden} hidden objects of a single partition");
    checks::finish(&mut cluster, &history, &[]);
}

const DAY_MS: i64 = 24 * 3600 * 1000;

/// Returns the entries of a broker's log directory whose names start with `prefix`.
fn list_log_dir(cluster: &Cluster, number: usize, prefix: &str) -> Vec<String> {
    let names = cluster.brokers[number].machine.disk().list_dir(LOG_DIR).expect("log directory should exist");
    names.into_iter().filter(|name| name.starts_with(prefix)).collect()
}

fn create(cluster: &Cluster, topic: &'static str) {
    create_on(cluster, topic, 2);
}

fn create_on(cluster: &Cluster, topic: &'static str, replicas: i16) {
    cluster.create_topic(topic, 1, replicas, &[("min.insync.replicas", "1")]);
}

fn restart(cluster: &mut Cluster, number: usize) {
    cluster.crash_broker(number, Crash::Kill);
    cluster.start_broker(number);
}

#[test]
fn failed_log_close_prevents_clean_shutdown_marker() {
    let mut cluster = Cluster::started(10, &ClusterSpec::default());
    create(&cluster, "orders");
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    let history = History::new();
    let writing = Workload::steady(&tp, "w0", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster.world.run_for(Duration::from_secs(1));
    // The next sync of this log is the one during shutdown.
    cluster.brokers[1].machine.disk().fail_syncs(DiskFault::next().on("orders-0/00000000000000000000.log"));
    cluster.stop_broker(1);
    let left = [".kafka_cleanshutdown", "sakia-failed"].map(|name| list_log_dir(&cluster, 1, name).len());
    assert_eq!(left, [0, 1], "the broker should leave a failure marker instead of a clean shutdown marker");
    cluster.start_broker(1);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn directory_of_topic_deleted_while_down_becomes_stray_and_expires() {
    let mut cluster = Cluster::started(5, &ClusterSpec { shards: 2, ..ClusterSpec::default() });
    create(&cluster, "orders");
    create(&cluster, "kept");
    let kept = ("kept".to_owned(), 0);
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), kept.clone()]);
    assert_eq!(list_log_dir(&cluster, 1, "orders"), ["orders-0"]);
    cluster.crash_broker(1, Crash::Kill);
    cluster.delete_topic("orders");
    cluster.start_broker(1);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&kept));
    assert_eq!(list_log_dir(&cluster, 1, "orders").len(), 1);
    // A new topic with the same name starts with an empty log.
    create(&cluster, "orders");
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), kept.clone()]);
    let found = list_log_dir(&cluster, 1, "orders");
    assert_eq!((found.len(), found[0].as_str()), (2, "orders-0"), "{found:?}");
    assert!(found[1].ends_with("-stray"), "{found:?}");
    assert_eq!(list_log_dir(&cluster, 1, "kept"), ["kept-0"]);

    cluster.brokers[1].machine.clock().jump_ms(7 * DAY_MS - 60_000);
    restart(&mut cluster, 1);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&kept));
    assert_eq!(list_log_dir(&cluster, 1, "orders").len(), 2, "a stray directory should be kept for a week");
    cluster.brokers[1].machine.clock().jump_ms(120_000);
    restart(&mut cluster, 1);
    checks::wait_full_isr(&cluster, &[kept]);
    cluster.world.run_for(Duration::from_secs(1));
    assert_eq!(list_log_dir(&cluster, 1, "orders"), ["orders-0"]);
}

#[test]
fn unassigned_directory_without_topic_id_is_deleted_only_if_it_is_empty() {
    let mut cluster = Cluster::started(5, &ClusterSpec::default());
    create(&cluster, "orders");
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0)]);
    let creating = async {
        for dir in ["orders-1", "deleted-0", "foreign-0/files"] {
            fs::create_dir_all(format!("{LOG_DIR}/{dir}").as_ref()).await.expect("disk operation should succeed");
        }
    };
    cluster.world.block_on(&cluster.brokers[1].machine, MINUTE, creating).expect("the disk should respond");
    restart(&mut cluster, 1);
    cluster.world.run_for(Duration::from_secs(10));
    let found = ["orders", "deleted", "foreign"].map(|topic| list_log_dir(&cluster, 1, topic)).concat();
    assert_eq!(found, ["orders-0", "foreign-0"]);
}

#[test]
fn broker_starts_although_its_disk_is_too_full_to_rename_a_stray_directory() {
    let mut cluster = Cluster::started(5, &ClusterSpec::default());
    create(&cluster, "orders");
    create(&cluster, "kept");
    let kept = ("kept".to_owned(), 0);
    checks::wait_full_isr(&cluster, &[("orders".to_owned(), 0), kept.clone()]);
    cluster.crash_broker(1, Crash::Kill);
    cluster.delete_topic("orders");
    // Error 28 is `ENOSPC`.
    cluster.brokers[1].machine.disk().fail_writes(DiskFault::all().on("-stray").with(28));
    cluster.start_broker(1);
    cluster.world.run_for(Duration::from_secs(20));
    checks::wait_full_isr(&cluster, std::slice::from_ref(&kept));
    assert_eq!(list_log_dir(&cluster, 1, "orders"), ["orders-0"]);

    cluster.brokers[1].machine.disk().heal();
    cluster.world.run_for(Duration::from_secs(20));
    assert!(list_log_dir(&cluster, 1, "orders")[0].ends_with("-stray"));
}

/// Copies a directory recursively.
pub fn copy_dir(cluster: &Cluster, machine: &Machine, from: &'static str, to: &'static str) {
    let copying = async move {
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            let from = format!("{from}{dir}");
            let to = format!("{to}{dir}");
            fs::create_dir_all(to.as_ref()).await.expect("disk operation should succeed");
            for entry in fs::list_dir(from.as_ref()).await.expect("disk operation should succeed") {
                let name = &entry.name;
                if entry.is_dir {
                    dirs.push(format!("{dir}/{name}"));
                } else {
                    let content =
                        fs::read_file(format!("{from}/{name}").as_ref()).await.expect("disk operation should succeed");
                    fs::replace_file(format!("{to}/{name}").as_ref(), content)
                        .await
                        .expect("disk operation should succeed");
                }
            }
        }
    };
    cluster.world.block_on(machine, MINUTE, copying).expect("copy timed out");
}

/// Saves the controller's log directory as `keep_as` and replaces it with `restore_from`. The controller must be down.
pub fn swap_controller_dir(cluster: &Cluster, keep_as: &'static str, restore_from: &'static str) {
    let machine = &cluster.controllers[0].machine;
    machine.power_on();
    copy_dir(cluster, machine, LOG_DIR, keep_as);
    let wiping = async { fs::remove_dir_all(LOG_DIR.as_ref()).await.expect("disk operation should succeed") };
    cluster.world.block_on(machine, MINUTE, wiping).expect("removal timed out");
    copy_dir(cluster, machine, restore_from, LOG_DIR);
}

pub fn remove_metadata_seen(cluster: &Cluster, number: usize) {
    let machine = &cluster.brokers[number].machine;
    machine.power_on();
    let removing = async {
        let path = format!("{LOG_DIR}/metadata-seen");
        fs::remove_file(path.as_ref()).await.expect("file or object should exist");
    };
    cluster.world.block_on(machine, MINUTE, removing).expect("removal timed out");
}

pub fn crash_everything(cluster: &mut Cluster) {
    cluster.crash_controller(0, Crash::Kill);
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, Crash::Kill);
    }
}

pub fn start_everything(cluster: &mut Cluster) {
    cluster.start_controller(0);
    for number in 0..cluster.brokers.len() {
        cluster.start_broker(number);
    }
}

/// Starts a cluster and backs up the controller's log directory to `/old` when only the topic `early` exists.
fn start_with_controller_backup(seed: u64) -> Cluster {
    let mut cluster = Cluster::started(seed, &ClusterSpec::default());
    create(&cluster, "early");
    checks::wait_full_isr(&cluster, &[("early".to_owned(), 0)]);
    let machine = cluster.controllers[0].machine.clone();
    cluster.crash_controller(0, Crash::Kill);
    machine.power_on();
    copy_dir(&cluster, &machine, LOG_DIR, "/old");
    cluster.start_controller(0);
    cluster
}

/// Returns the cluster incarnations that occur in WAL object keys. Panics if `leader` has uploaded nothing.
fn incarnation(cluster: &Cluster, leader: usize) -> std::collections::BTreeSet<String> {
    cluster.last_object(leader).expect("broker should have uploaded a WAL object");
    let keys = cluster.bucket.keys();
    let parts = keys.iter().filter_map(|key| key.as_str().split_once("/wal/"));
    parts.map(|(incarnation, _)| incarnation.to_owned()).collect()
}

pub fn write_some(cluster: &Cluster, topic: &str) {
    let history = History::new();
    let tp = (topic.to_owned(), 0);
    let writing = Workload::steady(&tp, "some", Acks::All);
    cluster.spawn_producer(&history, writing);
    cluster.world.run_for(Duration::from_secs(1));
    cluster.stop_clients(&history);
}

#[test]
pub fn controller_restore_from_old_backup_keeps_directories() {
    let mut cluster = start_with_controller_backup(6);
    let early = ("early".to_owned(), 0);
    for topic in ["late", "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o"] {
        create(&cluster, topic);
    }
    checks::wait_full_isr(&cluster, &[("late".to_owned(), 0), ("o".to_owned(), 0)]);
    write_some(&cluster, "early");
    let leader = checks::leader_of(&cluster, &early);
    let before = incarnation(&cluster, leader);
    crash_everything(&mut cluster);
    swap_controller_dir(&cluster, "/new", "/old");
    start_everything(&mut cluster);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&early));
    for number in [0, 1] {
        assert_eq!(
            list_log_dir(&cluster, number, "late"),
            ["late-0"],
            "a stale metadata image must not remove directories"
        );
    }
    assert!(take_over_stores(&mut cluster));
    write_some(&cluster, "early");
    assert_eq!(before.len(), 1);
    let after = incarnation(&cluster, leader);
    assert_eq!(after.len(), 2, "the restored cluster should use a new incarnation: {after:?}");
    // Grow the metadata log past the offset that the brokers had seen, and then let a week pass.
    for topic in ["p", "q", "r", "s", "t", "u", "v", "w", "x", "y", "z", "aa", "bb", "cc", "dd", "ee", "ff", "gg"] {
        create(&cluster, topic);
    }
    for number in [0, 1] {
        cluster.brokers[number].machine.clock().jump_ms(8 * DAY_MS);
        restart(&mut cluster, number);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&early));
        assert_eq!(
            list_log_dir(&cluster, number, "late"),
            ["late-0"],
            "the directory must be kept after the metadata log has caught up"
        );
        let seen = cluster.brokers[number].machine.disk().content(format!("{LOG_DIR}/metadata-seen"));
        assert!(String::from_utf8_lossy(&seen.expect("file or object should exist")).contains("lost=true"));
    }
}

#[test]
fn running_brokers_exit_on_controller_restore_and_keep_directories() {
    let mut cluster = start_with_controller_backup(8);
    let early = ("early".to_owned(), 0);
    create(&cluster, "late");
    checks::wait_full_isr(&cluster, &[early.clone(), ("late".to_owned(), 0)]);
    write_some(&cluster, "early");
    let leader = checks::leader_of(&cluster, &early);
    assert_eq!(incarnation(&cluster, leader).len(), 1);
    cluster.crash_controller(0, Crash::Kill);
    swap_controller_dir(&cluster, "/new", "/old");
    cluster.start_controller(0);
    let have_ended = |cluster: &Cluster| cluster.brokers.iter().all(|broker| broker.is_dead());
    for _ in 0..60 {
        cluster.world.run_for(Duration::from_secs(1));
        if have_ended(&cluster) {
            break;
        }
    }
    assert!(have_ended(&cluster), "brokers with newer metadata than the controller should exit");
    for number in [0, 1] {
        restart(&mut cluster, number);
    }
    checks::wait_full_isr(&cluster, std::slice::from_ref(&early));
    for number in [0, 1] {
        assert_eq!(list_log_dir(&cluster, number, "late"), ["late-0"]);
    }
    assert!(take_over_stores(&mut cluster));
    write_some(&cluster, "early");
    assert_eq!(incarnation(&cluster, leader).len(), 2, "object keys must not be reused");
}

#[test]
fn stray_directory_is_restored_when_its_topic_reappears() {
    let mut cluster = start_with_controller_backup(7);
    create(&cluster, "late");
    let early = ("early".to_owned(), 0);
    let late = ("late".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&late));
    write_some(&cluster, "late");
    cluster.world.run_for(Duration::from_secs(1));
    let written = checks::read_replica_log(&cluster.brokers[1], &late).expect("replica should have a log").bytes;
    assert!(!written.is_empty());
    crash_everything(&mut cluster);
    swap_controller_dir(&cluster, "/new", "/old");
    // Without its `metadata-seen` file, this broker cannot report the metadata loss to the controller.
    remove_metadata_seen(&cluster, 0);
    cluster.start_controller(0);
    cluster.start_broker(0);
    // New metadata records hide the loss before the other broker starts.
    for topic in ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"] {
        create_on(&cluster, topic, 1);
    }
    cluster.start_broker(1);
    checks::wait_full_isr(&cluster, &[early]);
    let strays = list_log_dir(&cluster, 1, "late");
    assert!(strays.len() == 1 && strays[0].ends_with("-stray"), "{strays:?}");

    crash_everything(&mut cluster);
    swap_controller_dir(&cluster, "/old", "/new");
    remove_metadata_seen(&cluster, 0);
    start_everything(&mut cluster);
    // If the broker with newer metadata registers second, the first broker exits and must be restarted.
    cluster.world.run_for(Duration::from_secs(2));
    cluster.start_missing();
    checks::wait_full_isr(&cluster, std::slice::from_ref(&late));
    for number in [0, 1] {
        assert_eq!(list_log_dir(&cluster, number, "late"), ["late-0"]);
        let read = checks::read_replica_log(&cluster.brokers[number], &late).expect("replica should have a log").bytes;
        assert!(
            read == written,
            "log of broker {number} differs: found {} bytes, expected {}",
            read.len(),
            written.len()
        );
    }
}
