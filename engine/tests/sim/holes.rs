//! Objects that somebody deleted by hand, of a topic that objects confirm (R18). Whoever needs one waits for it, until an administrator has
//! the partition go on without: then it ends where the first record is missing, and what is acknowledged from there on lasts again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_io::{fs, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::LATEST;
use sakia_remote::ObjectKey;
use sakia_remote::limits::LIST_NAMES_MAX;
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::seal::is_seal;
use sakia_store::simulated::Reach;

use crate::cluster::{Cluster, FOLDER, Shape};
use crate::history::{History, Place, Promise, writer_and_number};
use crate::kafka::Kafka;
use crate::producer::Writing;
use crate::{checks, producer, trace};

const MINUTE: Duration = Duration::from_secs(60);
const UNCLEAN: &str = "kafka_controller_controllerstats_uncleanleaderelections_total";

fn create(cluster: &Cluster, replicas: i16) -> Place {
    let kafka = Kafka::new("admin", &cluster.hosts());
    let creating = async move { kafka.create_topic("orders", 1, replicas, &[("remote.wal.ack", "object")]).await };
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("a topic is created");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

/// Writes so many records at least, each acknowledged with acks=all, and gives what stands where.
fn write(cluster: &Cluster, place: &Place, writer: &str, records: u64) -> BTreeMap<i64, Bytes> {
    let history = History::new();
    let writing = Writing { records_max: records, ..Writing::steady(place, writer, Promise::All) };
    let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, running);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("everything is acknowledged");
    history.with(place, |partition| partition.committed.clone())
}

fn end_of(written: &BTreeMap<i64, Bytes>) -> i64 {
    written.keys().next_back().expect("something was written") + 1
}

/// A broker whose disk is gone does not run.
fn wipe(cluster: &mut Cluster, broker: usize) {
    cluster.crash_broker(broker, Crash::PowerLoss);
    let machine = &cluster.brokers[broker].machine;
    machine.up();
    let emptying = async move { fs::remove_dir_all(FOLDER.as_ref()).await };
    cluster.world.block_on(machine, MINUTE, emptying).expect("nothing else runs").expect("the disk works");
}

/// Objects with records of the only topic that objects confirm, and which offsets each holds, in order.
pub fn objects(cluster: &Cluster) -> Vec<(Range<i64>, ObjectKey)> {
    let of_stream = |key: &ObjectKey| key.as_str().contains("/gapless/") && !key.as_str().contains("/checkpoint-");
    let held = |key: ObjectKey| {
        let bytes = cluster.bucket.object(&key).filter(|bytes| !is_seal(bytes))?;
        let slice = read_head(&bytes).expect("nothing is damaged").slices().next().expect("an object holds something");
        Some((slice.base.get()..slice.next.get(), key))
    };
    let mut objects: Vec<_> = cluster.bucket.keys().into_iter().filter(of_stream).filter_map(held).collect();
    objects.sort_by_key(|(offsets, _)| offsets.start);
    objects
}

/// Somebody deletes an object from the middle. Gives which offsets it held, and its name.
fn lose_object(cluster: &Cluster) -> (Range<i64>, ObjectKey) {
    let mut objects = objects(cluster);
    let lost = objects.swap_remove(objects.len() / 2);
    cluster.bucket.remove(&lost.1);
    lost
}

/// Somebody deletes objects, and still has them.
fn take_out(cluster: &Cluster, keys: Vec<ObjectKey>) -> Vec<(ObjectKey, Bytes)> {
    let take = |key: ObjectKey| {
        let content = cluster.bucket.object(&key).expect("it is there");
        cluster.bucket.remove(&key);
        (key, content)
    };
    keys.into_iter().map(take).collect()
}

fn put_back(cluster: &Cluster, taken: Vec<(ObjectKey, Bytes)>) {
    let bucket = cluster.bucket.clone();
    let putting = async move { taken.into_iter().for_each(|(key, content)| bucket.overwrite(&key, content)) };
    cluster.world.block_on(&cluster.outside, MINUTE, putting).expect("at once");
}

/// A bit of an object turns in the bucket.
fn damage(cluster: &Cluster, key: ObjectKey, byte: usize) {
    let mut content = cluster.bucket.object(&key).expect("it is there").to_vec();
    content[byte] ^= 1;
    put_back(cluster, vec![(key, content.into())]);
}

/// What is committed, a moment after somebody serves it; `None` if nobody does within this time.
fn end_within(cluster: &Cluster, place: &Place, limit: Duration) -> Option<i64> {
    let (kafka, topic) = (Kafka::new("reading", &cluster.hosts()), place.0.clone());
    let asking = async move {
        loop {
            let _ = kafka.refresh(&[&topic]).await;
            if kafka.offset(&topic, 0, LATEST).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
                if let Ok(end) = kafka.offset(&topic, 0, LATEST).await {
                    return end;
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    cluster.world.block_on(&cluster.outside, limit, asking).ok()
}

/// Asks for an unclean election once a broker is there that may lead.
pub fn elect(cluster: &Cluster, place: &Place) -> ErrorCode {
    let (kafka, place) = (Kafka::new("electing", &cluster.hosts()), place.clone());
    let electing = async move {
        loop {
            match kafka.elect_uncleanly(&place).await {
                Ok(ErrorCode::EligibleLeadersNotAvailable) | Err(_) => {}
                Ok(code) => return code,
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    cluster.world.block_on(&cluster.outside, MINUTE, electing).expect("a controller answers")
}

/// What a broker's log holds at an offset.
fn writer_at(cluster: &Cluster, broker: usize, place: &Place, offset: i64) -> Option<String> {
    let log = checks::read_replica(&cluster.brokers[broker], place).expect("it has a log");
    log.values.get(&offset).map(|value| writer_and_number(value).0)
}

fn goes_on_before_what_is_missing(seed: u64) {
    let mut cluster = Cluster::started(seed, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let before = write(&cluster, &place, "w0", 900);
    let (missing, key) = lose_object(&cluster);
    assert_eq!(elect(&cluster, &place), ErrorCode::ElectionNotNeeded, "seed {seed}: it is led");
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    let mut end = None;
    let told = trace::told_while(|| end = end_within(&cluster, &place, MINUTE));
    assert_eq!(end, None, "seed {seed}: nothing is left out unasked");
    let is_named =
        told.iter().any(|(_, line)| line.contains("cannot accept writes yet") && line.contains(key.as_str()));
    assert!(is_named, "seed {seed}: nobody is told of {key}: {told:?}");
    let unclean = cluster.controllers[0].metric(UNCLEAN, "");
    assert_eq!(elect(&cluster, &place), ErrorCode::None, "seed {seed}");
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(missing.start), "seed {seed}");
    assert_eq!(cluster.controllers[0].metric(UNCLEAN, ""), unclean + 1, "seed {seed}");
    let after = write(&cluster, &place, "w1", 100);
    assert_eq!(after.keys().next(), Some(&missing.start), "seed {seed}");
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    let end = end_within(&cluster, &place, MINUTE).expect("what was acknowledged since is all there");
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("it has a log");
    let expected: BTreeMap<i64, Bytes> =
        before.into_iter().filter(|(at, _)| *at < missing.start).chain(after).collect();
    assert!((log.values, log.end) == (expected, end), "seed {seed}: it holds both, without a hole");
}

/// Case remote-wal-3: there is no other source.
#[test]
fn a_partition_waits_for_an_object_that_was_deleted_until_it_may_go_on_without() {
    for seed in 1..=3 {
        goes_on_before_what_is_missing(seed);
    }
}

/// Whoever needs it has to be told the same as of one that is missing. `byte`: which one is damaged, of an object of this length.
fn goes_on_before_what_is_damaged(byte: impl Fn(usize) -> usize) {
    let mut cluster = Cluster::started(1, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    write(&cluster, &place, "w0", 900);
    let mut objects = objects(&cluster);
    let (damaged, key) = objects.swap_remove(objects.len() / 2);
    let length = cluster.bucket.object(&key).expect("it is there").len();
    damage(&cluster, key, byte(length));
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    assert_eq!(end_within(&cluster, &place, MINUTE), None, "nothing is left out unasked");
    assert_eq!(elect(&cluster, &place), ErrorCode::None);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(damaged.start));
    let after = write(&cluster, &place, "w1", 100);
    assert_eq!(after.keys().next(), Some(&damaged.start));
}

#[test]
fn a_partition_waits_for_an_object_that_is_damaged_until_it_may_go_on_without() {
    goes_on_before_what_is_damaged(|_| 40);
}

/// The head still tells that they stand there.
#[test]
fn a_partition_waits_for_records_that_are_damaged_until_it_may_go_on_without() {
    goes_on_before_what_is_damaged(|length| length - 1);
}

/// All that it says is in the objects as well, while none was deleted.
#[test]
fn a_partition_goes_on_at_once_where_a_checkpoint_is_damaged() {
    let mut cluster = Cluster::started(8, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let written = write(&cluster, &place, "w0", 900);
    cluster.world.run_for(Duration::from_secs(15));
    let is_checkpoint = |key: &ObjectKey| key.as_str().contains("/checkpoint-");
    let checkpoints: Vec<ObjectKey> = cluster.bucket.keys().into_iter().filter(is_checkpoint).collect();
    assert!(!checkpoints.is_empty(), "there is one every ten seconds");
    checkpoints.into_iter().for_each(|key| damage(&cluster, key, 10));
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(end_of(&written)));
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("it has a log");
    assert!(log.values == written, "{} of {} records are back", log.values.len(), written.len());
}

/// Once a checkpoint says how the log stood, what is older is not needed to go on (R21).
#[test]
fn a_partition_that_goes_on_without_its_log_serves_and_is_whole_once_what_is_missing_is_given_up() {
    for seed in 1..=3 {
        let mut cluster = Cluster::started(seed, &Shape { brokers: 1, ..Shape::default() });
        let place = create(&cluster, 1);
        let before = write(&cluster, &place, "w0", 900);
        cluster.world.run_for(Duration::from_secs(15));
        let (missing, _) = lose_object(&cluster);
        wipe(&mut cluster, 0);
        cluster.start_broker(0);
        assert_eq!(end_within(&cluster, &place, MINUTE), Some(end_of(&before)), "seed {seed}");
        let after = write(&cluster, &place, "w1", 100);
        let held = || checks::read_replica(&cluster.brokers[0], &place).expect("it has a log").values;
        assert_eq!(held(), after, "seed {seed}: nothing older comes back");
        let (kafka, deleted) = (Kafka::new("deleting", &cluster.hosts()), place.clone());
        let deleting = async move { kafka.delete_records(&deleted, missing.end).await };
        let row = cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("in time");
        assert_eq!(row.expect("it is answered").error_code, 0, "seed {seed}");
        cluster.world.run_for(6 * MINUTE);
        let expected: BTreeMap<i64, Bytes> =
            before.into_iter().filter(|(at, _)| *at >= missing.end).chain(after).collect();
        assert_eq!(held(), expected, "seed {seed}");
    }
}

/// More are missing than one page of a listing names, so a page begins among them, as it does where retention took the oldest.
#[test]
fn what_is_older_than_missing_objects_is_not_given_up() {
    let mut cluster = Cluster::started(6, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let mut written = BTreeMap::new();
    for writer in ["w0", "w1", "w2", "w3", "w4"] {
        written.extend(write(&cluster, &place, writer, 900));
    }
    cluster.world.run_for(Duration::from_secs(15));
    let keys: Vec<ObjectKey> = objects(&cluster).into_iter().map(|(_, key)| key).collect();
    let missing = 300..300 + LIST_NAMES_MAX;
    assert!((missing.end + 50..missing.end + LIST_NAMES_MAX).contains(&keys.len()), "there are {} objects", keys.len());
    let taken = take_out(&cluster, keys[missing].to_vec());
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(end_of(&written)));
    cluster.world.run_for(MINUTE);
    put_back(&cluster, taken);
    cluster.world.run_for(6 * MINUTE);
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("it has a log");
    assert!(log.values == written, "{} of {} records are back", log.values.len(), written.len());
}

#[test]
fn a_broker_that_registers_anew_looks_at_once_for_what_was_missing() {
    let mut cluster = Cluster::started(7, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let mut written = write(&cluster, &place, "w0", 900);
    cluster.world.run_for(Duration::from_secs(15));
    let mut objects = objects(&cluster);
    let (_, key) = objects.swap_remove(objects.len() / 2);
    let taken = take_out(&cluster, vec![key]);
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    written.extend(write(&cluster, &place, "w1", 100));
    // By now it looks every few minutes.
    cluster.world.run_for(5 * MINUTE);
    put_back(&cluster, taken);
    let network = cluster.world.network();
    network.cut(&cluster.brokers[0].machine, &cluster.controllers[0].machine);
    cluster.world.run_for(Duration::from_secs(5));
    network.heal_all();
    cluster.world.run_for(MINUTE);
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("it has a log");
    assert!(log.values == written, "{} of {} records are back", log.values.len(), written.len());
}

/// The log of a replica that was away reaches further than the bucket does without a gap: what it has alone is put there first.
#[test]
fn a_log_that_holds_part_of_what_is_missing_keeps_it_and_puts_it_into_the_bucket() {
    for seed in 1..=3 {
        let mut cluster = Cluster::started(seed, &Shape::default());
        let place = create(&cluster, 2);
        let held = end_of(&write(&cluster, &place, "w0", 300));
        let leader = checks::leader_of(&cluster, &place);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
        cluster.world.run_for(Duration::from_secs(1));
        cluster.crash_broker(1 - leader, Crash::Kill);
        write(&cluster, &place, "w1", 300);
        for (offsets, key) in objects(&cluster) {
            if offsets.start < held + 10 && offsets.end > held - 10 {
                cluster.bucket.remove(&key);
            }
        }
        wipe(&mut cluster, leader);
        cluster.start_broker(1 - leader);
        assert_eq!(end_within(&cluster, &place, MINUTE), None, "seed {seed}");
        assert_eq!(elect(&cluster, &place), ErrorCode::None, "seed {seed}");
        assert_eq!(end_within(&cluster, &place, MINUTE), Some(held), "seed {seed}: nothing of its own is lost");
        let end = end_of(&write(&cluster, &place, "w2", 100));
        wipe(&mut cluster, 1 - leader);
        cluster.start_broker(leader);
        assert_eq!(end_within(&cluster, &place, MINUTE), Some(end), "seed {seed}: the bucket has everything again");
        let writers = [held - 1, held].map(|offset| writer_at(&cluster, leader, &place, offset));
        assert_eq!(writers, [Some("w0".to_owned()), Some("w2".to_owned())], "seed {seed}");
    }
}

#[test]
fn a_replica_that_followed_what_was_given_up_takes_what_came_instead() {
    let mut cluster = Cluster::started(4, &Shape::default());
    let place = create(&cluster, 2);
    write(&cluster, &place, "w0", 600);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&place));
    cluster.world.run_for(Duration::from_secs(1));
    let objects = objects(&cluster);
    let (missing, key) = &objects[objects.len() / 3];
    cluster.bucket.remove(key);
    let whole = 1 - checks::leader_of(&cluster, &place);
    cluster.crash_broker(whole, Crash::Kill);
    wipe(&mut cluster, 1 - whole);
    cluster.start_broker(1 - whole);
    assert_eq!(end_within(&cluster, &place, MINUTE), None);
    assert_eq!(elect(&cluster, &place), ErrorCode::None);
    let written = end_of(&write(&cluster, &place, "w1", 50));
    cluster.crash_broker(1 - whole, Crash::Kill);
    cluster.start_broker(whole);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(written), "it gives up what nobody else has");
    assert_eq!(writer_at(&cluster, whole, &place, missing.start), Some("w1".to_owned()));
}

#[test]
fn a_bucket_that_does_not_answer_is_no_reason_to_go_on_without_it() {
    let mut cluster = Cluster::started(5, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let written = end_of(&write(&cluster, &place, "w0", 300));
    wipe(&mut cluster, 0);
    cluster.bucket.change_faults(|faults| faults.slow = Duration::from_secs(1));
    cluster.start_broker(0);
    assert_eq!(elect(&cluster, &place), ErrorCode::None, "it still reads");
    cluster.bucket.change_faults(|faults| (faults.slow, faults.reach) = (Duration::ZERO, Reach::Down));
    cluster.world.run_for(MINUTE);
    cluster.bucket.change_faults(|faults| faults.reach = Reach::Up);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(written));
}
