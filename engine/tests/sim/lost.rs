//! What a disk lost or changed while its broker was down, under the boot that still runs (R3): the broker comes back as one that
//! may lack something, not as one that was only killed. And what rots where nobody looks at a start.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{fs, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::scan;
use sakia_protocol::ids::{BrokerEpoch, BrokerId};
use sakia_remote::key::StreamId;
use sakia_store::simulated::Reach;

use crate::cluster::{Cluster, FOLDER, Shape, key_space};
use crate::history::{History, Place, Promise};
use crate::holes::elect;
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::{checks, producer};

const MINUTE: Duration = Duration::from_secs(60);

fn create(cluster: &Cluster, topic: &'static str, min_insync: &'static str) -> Place {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic(topic, 1, 2, &[("min.insync.replicas", min_insync)]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = (topic.to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

fn write(cluster: &Cluster, history: &Rc<History>, place: &Place, writer: &str) {
    let writing = Writing::steady(place, writer, Promise::All);
    let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(history, running);
}

/// Changes a file of a machine on which nothing runs.
pub fn change(cluster: &Cluster, number: usize, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let machine = &cluster.brokers[number].machine;
    machine.up();
    let path = format!("{FOLDER}/{name}");
    let mut bytes = machine.disk().content(&path).expect("it is there");
    change(&mut bytes);
    let writing = async move { fs::replace_file(path.as_ref(), bytes).await };
    cluster.world.block_on(machine, MINUTE, writing).expect("nothing else runs").expect("the disk works");
}

/// Both brokers are killed under load; the log of one is spoiled, and that one comes back first: at once, or when the controller
/// has given up both.
fn spoiled(seed: u64, min_insync: &'static str, spoil: impl FnOnce(&mut Vec<u8>)) {
    let mut cluster = Cluster::started(seed, &Shape::default());
    let place = create(&cluster, "orders", min_insync);
    let history = History::new();
    write(&cluster, &history, &place, "w0");
    cluster.world.run_for(Duration::from_secs(3));
    let damaged = usize::try_from(seed % 2).expect("0 or 1");
    for number in [0, 1] {
        cluster.crash_broker(number, Crash::Kill);
    }
    change(&cluster, damaged, "orders-0/00000000000000000000.log", spoil);
    cluster.world.run_for(Duration::from_secs(seed / 2 % 2 * 3));
    cluster.start_broker(damaged);
    cluster.world.run_for(Duration::from_secs(4));
    cluster.start_broker(1 - damaged);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    assert!(cluster.is_broker_up(damaged) && !cluster.brokers[damaged].is_dead(), "seed {seed}: it goes on");
    checks::finish(&mut cluster, &history, &[]);
}

#[test]
fn a_killed_broker_whose_log_lost_its_end_does_not_lead_what_the_others_hold() {
    for seed in 1..=4 {
        for min_insync in ["1", "2"] {
            spoiled(seed, min_insync, |bytes| bytes.truncate(bytes.len() / 2));
        }
    }
}

#[test]
fn a_killed_broker_whose_log_has_a_turned_bit_does_not_lead_what_the_others_hold() {
    for seed in 5..=8 {
        for min_insync in ["1", "2"] {
            spoiled(seed, min_insync, |bytes| {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 4;
            });
        }
    }
}

#[test]
fn where_only_one_replica_is_left_it_serves_what_its_disk_kept() {
    let mut cluster = Cluster::started(9, &Shape { brokers: 1, ..Shape::default() });
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, 1, &[]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let history = History::new();
    write(&cluster, &history, &place, "w0");
    cluster.world.run_for(Duration::from_secs(3));
    cluster.end_clients(&history);
    cluster.world.run_for(Duration::from_secs(2));
    cluster.crash_broker(0, Crash::Kill);
    let mut kept = 0;
    change(&cluster, 0, "orders-0/00000000000000000000.log", |bytes| {
        kept = bytes.len() / 2;
        bytes.truncate(kept);
    });
    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    let after = checks::read_replica(&cluster.brokers[0], &place).expect("it has a log");
    assert!(after.bytes.len() > kept / 2 && after.bytes.len() <= kept, "{} of {kept}", after.bytes.len());
}

#[test]
fn the_files_of_a_folder_say_nothing_of_an_earlier_topic_once_a_new_one_of_its_name_is_written() {
    let cluster = Cluster::started(10, &Shape::default());
    let place = create(&cluster, "orders", "1");
    let history = History::new();
    write(&cluster, &history, &place, "w0");
    cluster.world.run_for(Duration::from_secs(4));
    cluster.end_clients(&history);
    let kafka = Kafka::new("admin", &cluster.hosts());
    let deleting = async move { kafka.delete_topic("orders").await };
    cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("it is deleted");
    create(&cluster, "orders", "1");
    let history = History::new();
    write(&cluster, &history, &place, "w1");
    // Less than it takes until the files are written anyway.
    cluster.world.run_for(Duration::from_millis(300));
    let end = history.with(&place, |partition| i64::try_from(partition.acknowledged).expect("a few"));
    assert!((1..60).contains(&end), "{end} records are acknowledged");
    for number in [0, 1] {
        for file in ["replication-offset-checkpoint", "recovery-point-offset-checkpoint"] {
            let content = cluster.brokers[number].machine.disk().content(format!("{FOLDER}/{file}"));
            let text = String::from_utf8(content.expect("it is there")).expect("it is text");
            let row = text.lines().find_map(|line| line.strip_prefix("orders 0 "));
            let offset: i64 = row.expect("the partition has a row").parse().expect("it is a number");
            assert!(offset <= end, "broker {number}: {file} says {offset} of {end} records");
        }
    }
}

/// A follower that is gone, then a leader that is killed and loses half of its log. What it held before. Topics beside that are not written.
fn last_leader_loses_half(seed: u64, idle: &[&'static str]) -> (Cluster, Place, usize, Vec<u8>) {
    let mut cluster = Cluster::started(seed, &Shape::default());
    let place = create(&cluster, "orders", "1");
    for &topic in idle {
        create(&cluster, topic, "1");
    }
    let leader = checks::leader_of(&cluster, &place);
    let history = History::new();
    write(&cluster, &history, &place, "w0");
    cluster.world.run_for(Duration::from_secs(1));
    cluster.crash_broker(1 - leader, Crash::Kill);
    cluster.world.run_for(Duration::from_secs(4));
    cluster.end_clients(&history);
    cluster.world.run_for(Duration::from_secs(2));
    let held = checks::read_replica(&cluster.brokers[leader], &place).expect("it has a log").bytes;
    cluster.crash_broker(leader, Crash::Kill);
    change(&cluster, leader, "orders-0/00000000000000000000.log", |bytes| bytes.truncate(bytes.len() / 2));
    (cluster, place, leader, held)
}

#[test]
fn what_the_disk_of_the_last_leader_lost_comes_back_from_the_bucket() {
    for seed in 11..=14 {
        let (mut cluster, place, leader, held) = last_leader_loses_half(seed, &[]);
        cluster.start_broker(leader);
        cluster.world.run_for(Duration::from_secs(4));
        let found = checks::read_replica(&cluster.brokers[leader], &place).expect("it has a log").bytes;
        assert!(!held.is_empty() && held == found, "seed {seed}: {} of {} bytes", found.len(), held.len());
    }
}

/// Rule: R20.
#[test]
fn a_follower_that_is_elected_uncleanly_takes_what_its_leader_had_put_into_the_bucket() {
    for seed in 11..=14 {
        let (mut cluster, place, leader, held) = last_leader_loses_half(seed, &[]);
        let log =
            |cluster: &Cluster| checks::read_replica(&cluster.brokers[1 - leader], &place).expect("it has one").bytes;
        cluster.start_broker(1 - leader);
        cluster.world.run_for(Duration::from_secs(4));
        assert!(log(&cluster).len() < held.len() / 2, "seed {seed}: it was away for most of the time");
        assert_eq!(elect(&cluster, &place), ErrorCode::None);
        cluster.world.run_for(Duration::from_secs(4));
        assert!(log(&cluster) == held, "seed {seed}: {} of {} bytes", log(&cluster).len(), held.len());
    }
}

/// To list what a busy broker leaves in an hour takes longer than one answer may; and of a log that was idle nothing is found, however many
/// objects are looked at. Neither costs the other one its records.
#[test]
fn what_the_disk_of_the_last_leader_lost_comes_back_from_a_bucket_that_is_full_and_slow() {
    let (mut cluster, place, leader, held) = last_leader_loses_half(16, &["idle"]);
    let (bucket, broker) = (cluster.bucket.clone(), BrokerId::new(cluster.brokers[leader].id));
    let filling = async move {
        let (space, stream) = (key_space(&bucket), StreamId { broker, broker_epoch: BrokerEpoch::new(0) });
        for number in 0..30_000 {
            bucket.overwrite(&space.wal_object(stream, number), Bytes::from_static(b"an older object"));
        }
    };
    cluster.world.block_on(&cluster.outside, MINUTE, filling).expect("it takes no time");
    cluster.bucket.change_faults(|faults| faults.slow = Duration::from_millis(1500));
    cluster.start_broker(leader);
    let found = || checks::read_replica(&cluster.brokers[leader], &place).map_or(0, |replica| replica.bytes.len());
    for _ in 0..30 {
        cluster.world.run_for(Duration::from_secs(10));
        if found() == held.len() {
            return;
        }
    }
    panic!("{} of {} bytes", found(), held.len());
}

#[test]
fn a_bucket_that_does_not_answer_delays_the_last_leader_but_not_for_ever() {
    let (mut cluster, place, leader, held) = last_leader_loses_half(15, &[]);
    cluster.bucket.change_faults(|faults| faults.reach = Reach::Down);
    cluster.start_broker(leader);
    let history = History::new();
    write(&cluster, &history, &place, "w1");
    let acknowledged = || history.with(&place, |partition| partition.acknowledged);
    cluster.world.run_for(Duration::from_secs(20));
    assert_eq!(acknowledged(), 0, "the bucket may still answer");
    cluster.world.run_for(Duration::from_secs(30));
    assert!(acknowledged() > 100, "{} records", acknowledged());
    let found = checks::read_replica(&cluster.brokers[leader], &place).expect("it has a log").bytes;
    let common = held.iter().zip(&found).take_while(|(left, right)| left == right).count();
    assert!(common > held.len() / 3 && common < held.len() * 2 / 3, "{common} of {} bytes", held.len());
}

const GROUPS: i64 = 100;

/// Turns bits of a batch of the offsets topic, and gives what groups hold of what each of them committed in one batch.
fn held_of_damaged_offsets(seed: u64, number: usize, byte: usize) -> Vec<i64> {
    let texts = [("offsets.topic.num.partitions", "1"), ("offsets.topic.replication.factor", "1")];
    let settings = texts.map(|(name, value)| (name, value.to_owned())).into();
    let mut cluster = Cluster::started(seed, &Shape { brokers: 1, settings, ..Shape::default() });
    let kafka = Kafka::new("committing", &cluster.hosts());
    let place = ("orders".to_owned(), 0);
    let committed = place.clone();
    let committing = async move {
        kafka.create_topic("orders", 1, 1, &[]).await;
        for offset in 0..GROUPS {
            while kafka.commit(&format!("group-{offset}"), &committed, offset).await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        }
    };
    cluster.world.block_on(&cluster.outside, MINUTE, committing).expect("all are committed");
    // After a clean stop only the end of a log is looked at.
    cluster.stop_broker(0);
    let (disk, path) = (cluster.brokers[0].machine.disk(), format!("{FOLDER}/__consumer_offsets-0/{:020}.log", 0));
    let log = disk.content(&path).expect("it is there");
    let at = scan(&log).nth(number).expect("it has a batch for each group").position + byte;
    let turned = disk.damage(&path, u64::try_from(at).expect("a short log"), &[log[at] ^ 0x55]);
    turned.expect("the byte is there");
    cluster.start_broker(0);
    let kafka = Kafka::new("asking", &cluster.hosts());
    let asking = async move {
        let mut held = Vec::new();
        for number in 0..GROUPS {
            held.push(loop {
                match kafka.committed(&format!("group-{number}"), &place).await {
                    Ok(offset) => break offset,
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
            });
        }
        held
    };
    cluster.world.block_on(&cluster.outside, MINUTE, asking).expect("the coordinator has loaded")
}

#[test]
fn groups_go_on_without_a_damaged_batch_and_lose_no_other() {
    // The format of the batch, which every reader looks at, and the committed offset, where its checksum alone tells of it.
    for byte in [16, 99] {
        let expected: Vec<i64> = (0..GROUPS).map(|number| if number == 5 { -1 } else { number }).collect();
        assert_eq!(held_of_damaged_offsets(17, 5, byte), expected, "byte {byte}");
    }
}
