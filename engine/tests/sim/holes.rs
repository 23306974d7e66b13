//! Manually deleted or corrupt WAL objects of a topic with `remote.wal.ack=object` (R18).
//!
//! A leader that needs such an object waits for it until an administrator triggers an unclean election. The log then
//! ends before the first missing record, and later acknowledgements are durable again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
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
    cluster.world.block_on(&cluster.outside, MINUTE, creating).expect("topic creation timed out");
    let place = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&place));
    place
}

/// Produces at least `records` records with acks=all and returns their values by offset.
fn write(cluster: &Cluster, place: &Place, writer: &str, records: u64) -> BTreeMap<i64, Bytes> {
    let history = History::new();
    let writing = Writing { records_max: records, ..Writing::steady(place, writer, Promise::All) };
    let running = producer::run(Kafka::new(writer, &cluster.hosts()), history.clone(), writing, cluster.world.random());
    cluster.spawn_awaited(&history, running);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    history.with(place, |partition| partition.committed.clone())
}

fn end_of(written: &BTreeMap<i64, Bytes>) -> i64 {
    written.keys().next_back().expect("at least one record was written") + 1
}

/// Erases a broker's disk and leaves the broker down.
fn wipe(cluster: &mut Cluster, broker: usize) {
    cluster.crash_broker(broker, Crash::PowerLoss);
    let machine = &cluster.brokers[broker].machine;
    machine.up();
    let emptying = async move { fs::remove_dir_all(FOLDER.as_ref()).await };
    cluster
        .world
        .block_on(machine, MINUTE, emptying)
        .expect("disk operation timed out")
        .expect("disk operation should succeed");
}

/// Returns the offset range and key of each data object in the sequenced WAL streams, in offset order. Only one topic
/// may use object acks.
pub fn objects(cluster: &Cluster) -> Vec<(Range<i64>, ObjectKey)> {
    let of_stream = |key: &ObjectKey| key.as_str().contains("/gapless/") && !key.as_str().contains("/checkpoint-");
    let held = |key: ObjectKey| {
        let bytes = cluster.bucket.object(&key).filter(|bytes| !is_seal(bytes))?;
        let slice = read_head(&bytes).expect("header should be valid").slices().next().expect("object is not empty");
        Some((slice.base.get()..slice.next.get(), key))
    };
    let mut objects: Vec<_> = cluster.bucket.keys().into_iter().filter(of_stream).filter_map(held).collect();
    objects.sort_by_key(|(offsets, _)| offsets.start);
    objects
}

/// Deletes an object from the middle of the log. Returns its offsets and key.
fn lose_object(cluster: &Cluster) -> (Range<i64>, ObjectKey) {
    let mut objects = objects(cluster);
    let lost = objects.swap_remove(objects.len() / 2);
    cluster.bucket.remove(&lost.1);
    lost
}

/// Deletes objects and returns their contents, so that the test can restore them.
fn take_out(cluster: &Cluster, keys: Vec<ObjectKey>) -> Vec<(ObjectKey, Bytes)> {
    let take = |key: ObjectKey| {
        let content = cluster.bucket.object(&key).expect("file or object should exist");
        cluster.bucket.remove(&key);
        (key, content)
    };
    keys.into_iter().map(take).collect()
}

fn put_back(cluster: &Cluster, taken: Vec<(ObjectKey, Bytes)>) {
    let bucket = cluster.bucket.clone();
    let putting = async move { taken.into_iter().for_each(|(key, content)| bucket.overwrite(&key, content)) };
    cluster.world.block_on(&cluster.outside, MINUTE, putting).expect("task should complete immediately");
}

/// Flips a bit in a stored object.
fn damage(cluster: &Cluster, key: ObjectKey, byte: usize) {
    let mut content = cluster.bucket.object(&key).expect("file or object should exist").to_vec();
    content[byte] ^= 1;
    put_back(cluster, vec![(key, content.into())]);
}

/// Returns the high watermark one second after a leader starts serving, or `None` if none does within `limit`.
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

/// Triggers an unclean election, retrying until a candidate is available.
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
    cluster.world.block_on(&cluster.outside, MINUTE, electing).expect("request should complete")
}

/// Returns the name of the producer whose record is at `offset` in a broker's log.
fn writer_at(cluster: &Cluster, broker: usize, place: &Place, offset: i64) -> Option<String> {
    let log = checks::read_replica(&cluster.brokers[broker], place).expect("replica should have a log");
    log.values.get(&offset).map(|value| writer_and_number(value).0)
}

fn goes_on_before_what_is_missing(seed: u64) {
    let mut cluster = Cluster::started(seed, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let before = write(&cluster, &place, "w0", 900);
    let (missing, key) = lose_object(&cluster);
    assert_eq!(elect(&cluster, &place), ErrorCode::ElectionNotNeeded, "seed {seed}: the partition has a leader");
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    let mut end = None;
    let told = trace::told_while(|| end = end_within(&cluster, &place, MINUTE));
    assert_eq!(end, None, "seed {seed}: records must not be skipped without an unclean election");
    let is_named =
        told.iter().any(|(_, line)| line.contains("cannot accept writes yet") && line.contains(key.as_str()));
    assert!(is_named, "seed {seed}: no log message names {key}: {told:?}");
    let unclean = cluster.controllers[0].metric(UNCLEAN, "");
    assert_eq!(elect(&cluster, &place), ErrorCode::None, "seed {seed}");
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(missing.start), "seed {seed}");
    assert_eq!(cluster.controllers[0].metric(UNCLEAN, ""), unclean + 1, "seed {seed}");
    let after = write(&cluster, &place, "w1", 100);
    assert_eq!(after.keys().next(), Some(&missing.start), "seed {seed}");
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    let end =
        end_within(&cluster, &place, MINUTE).expect("records acknowledged after the election should be recoverable");
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("replica should have a log");
    let expected: BTreeMap<i64, Bytes> =
        before.into_iter().filter(|(at, _)| *at < missing.start).chain(after).collect();
    assert!(
        (log.values, log.end) == (expected, end),
        "seed {seed}: the log should hold the records before the gap, followed by the new ones"
    );
}

/// Case remote-wal-3, with no other source for the records.
#[test]
fn missing_object_blocks_partition_until_unclean_election() {
    for seed in sample_seeds(1..=3) {
        goes_on_before_what_is_missing(seed);
    }
}

/// A corrupt object must be handled like a missing one. `byte` maps the object's length to the position to corrupt.
fn goes_on_before_what_is_damaged(byte: impl Fn(usize) -> usize) {
    let mut cluster = Cluster::started(1, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    write(&cluster, &place, "w0", 900);
    let mut objects = objects(&cluster);
    let (damaged, key) = objects.swap_remove(objects.len() / 2);
    let length = cluster.bucket.object(&key).expect("file or object should exist").len();
    damage(&cluster, key, byte(length));
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    assert_eq!(end_within(&cluster, &place, MINUTE), None, "records must not be skipped without an unclean election");
    assert_eq!(elect(&cluster, &place), ErrorCode::None);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(damaged.start));
    let after = write(&cluster, &place, "w1", 100);
    assert_eq!(after.keys().next(), Some(&damaged.start));
}

#[test]
fn corrupt_object_header_blocks_partition_until_unclean_election() {
    goes_on_before_what_is_damaged(|_| 40);
}

/// The intact header still lists the corrupt records.
#[test]
fn corrupt_records_block_partition_until_unclean_election() {
    goes_on_before_what_is_damaged(|length| length - 1);
}

/// A checkpoint is redundant as long as no object has been deleted.
#[test]
fn corrupt_checkpoint_does_not_block_recovery() {
    let mut cluster = Cluster::started(8, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let written = write(&cluster, &place, "w0", 900);
    cluster.world.run_for(Duration::from_secs(15));
    let is_checkpoint = |key: &ObjectKey| key.as_str().contains("/checkpoint-");
    let checkpoints: Vec<ObjectKey> = cluster.bucket.keys().into_iter().filter(is_checkpoint).collect();
    assert!(!checkpoints.is_empty(), "a checkpoint should be written every ten seconds");
    checkpoints.into_iter().for_each(|key| damage(&cluster, key, 10));
    wipe(&mut cluster, 0);
    cluster.start_broker(0);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(end_of(&written)));
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

/// With a checkpoint of the log state, a leader can serve without the older objects (R21).
#[test]
fn backfill_blocked_by_missing_object_completes_after_delete_records() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = Cluster::started(seed, &Shape { brokers: 1, ..Shape::default() });
        let place = create(&cluster, 1);
        let before = write(&cluster, &place, "w0", 900);
        cluster.world.run_for(Duration::from_secs(15));
        let (missing, _) = lose_object(&cluster);
        wipe(&mut cluster, 0);
        cluster.start_broker(0);
        assert_eq!(end_within(&cluster, &place, MINUTE), Some(end_of(&before)), "seed {seed}");
        let after = write(&cluster, &place, "w1", 100);
        let held = || checks::read_replica(&cluster.brokers[0], &place).expect("replica should have a log").values;
        assert_eq!(held(), after, "seed {seed}: the backfill should be blocked");
        let (kafka, deleted) = (Kafka::new("deleting", &cluster.hosts()), place.clone());
        let deleting = async move { kafka.delete_records(&deleted, missing.end).await };
        let row = cluster.world.block_on(&cluster.outside, MINUTE, deleting).expect("request should complete");
        assert_eq!(row.expect("request should complete").error_code, 0, "seed {seed}");
        cluster.world.run_for(6 * MINUTE);
        let expected: BTreeMap<i64, Bytes> =
            before.into_iter().filter(|(at, _)| *at >= missing.end).chain(after).collect();
        assert_eq!(held(), expected, "seed {seed}");
    }
}

/// The gap spans a whole listing page, so a page starts inside it. That must not be mistaken for retention having
/// deleted the oldest objects.
#[test]
fn backfill_does_not_abandon_records_before_large_gap() {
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
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

#[test]
fn reregistration_retries_blocked_backfill_immediately() {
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
    // After this time, the retry backoff has grown to several minutes.
    cluster.world.run_for(5 * MINUTE);
    put_back(&cluster, taken);
    let network = cluster.world.network();
    network.cut(&cluster.brokers[0].machine, &cluster.controllers[0].machine);
    cluster.world.run_for(Duration::from_secs(5));
    network.heal_all();
    cluster.world.run_for(MINUTE);
    let log = checks::read_replica(&cluster.brokers[0], &place).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

/// The returning replica's log extends into the gap in the remote WAL. It must first upload the records that only it
/// has.
#[test]
fn unclean_leader_keeps_and_uploads_local_records_missing_from_wal() {
    for seed in sample_seeds(1..=3) {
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
        assert_eq!(end_within(&cluster, &place, MINUTE), Some(held), "seed {seed}: local records must be kept");
        let end = end_of(&write(&cluster, &place, "w2", 100));
        wipe(&mut cluster, 1 - leader);
        cluster.start_broker(leader);
        assert_eq!(
            end_within(&cluster, &place, MINUTE),
            Some(end),
            "seed {seed}: the remote WAL should be complete again"
        );
        let writers = [held - 1, held].map(|offset| writer_at(&cluster, leader, &place, offset));
        assert_eq!(writers, [Some("w0".to_owned()), Some("w2".to_owned())], "seed {seed}");
    }
}

#[test]
fn replica_truncates_records_discarded_by_unclean_election() {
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
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(written), "the replica should discard its divergent records");
    assert_eq!(writer_at(&cluster, whole, &place, missing.start), Some("w1".to_owned()));
}

#[test]
fn bucket_outage_is_not_treated_as_missing_objects() {
    let mut cluster = Cluster::started(5, &Shape { brokers: 1, ..Shape::default() });
    let place = create(&cluster, 1);
    let written = end_of(&write(&cluster, &place, "w0", 300));
    wipe(&mut cluster, 0);
    cluster.bucket.change_faults(|faults| faults.slow = Duration::from_secs(1));
    cluster.start_broker(0);
    assert_eq!(elect(&cluster, &place), ErrorCode::None, "recovery should still be in progress");
    cluster.bucket.change_faults(|faults| (faults.slow, faults.reach) = (Duration::ZERO, Reach::Down));
    cluster.world.run_for(MINUTE);
    cluster.bucket.change_faults(|faults| faults.reach = Reach::Up);
    assert_eq!(end_within(&cluster, &place, MINUTE), Some(written));
}
