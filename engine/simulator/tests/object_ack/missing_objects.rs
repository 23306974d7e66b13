//! Manually deleted or corrupt WAL objects of a topic with `remote.wal.ack=object` (R18).
//!
//! A leader that needs such an object waits for it until an administrator triggers an unclean election. The log then
//! ends before the first missing record, and later acknowledgements are durable again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::{Crash, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::LATEST;
use sakia_remote::ObjectKey;
use sakia_remote::limits::LIST_KEYS_MAX;
use sakia_remote::tiered::TIER_METADATA_TOPIC;
use sakia_remote::wal::object::read_head;
use sakia_remote::wal::object_ack::seal::is_seal;
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::checkers::history::{Acks, History, TopicPartition, writer_and_number};
use crate::harness::MINUTE;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::trace;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::producer::Workload;

const UNCLEAN: &str = "kafka_controller_controllerstats_uncleanleaderelections_total";

fn create(cluster: &Cluster, replicas: i16) -> TopicPartition {
    cluster.create_topic("orders", 1, replicas, &[("remote.wal.ack", "object")]);
    let tp = ("orders".to_owned(), 0);
    checks::wait_full_isr(cluster, std::slice::from_ref(&tp));
    tp
}

/// Produces at least `records` records with acks=all and returns their values by offset.
pub fn write(cluster: &Cluster, tp: &TopicPartition, writer: &str, records: u64) -> BTreeMap<i64, Bytes> {
    let history = History::new();
    let writing = Workload { records_max: records, ..Workload::steady(tp, writer, Acks::All) };
    cluster.spawn_producer(&history, writing);
    cluster.world.run_until(MINUTE, |_| history.running.get() == 0).expect("all records should be acknowledged");
    history.with(tp, |partition| partition.committed.clone())
}

fn end_of(written: &BTreeMap<i64, Bytes>) -> i64 {
    written.keys().next_back().expect("at least one record was written") + 1
}

/// Returns the offset range and key of each data object in the sequenced WAL streams, in offset order. Only one topic
/// may use object acks.
pub fn objects(cluster: &Cluster) -> Vec<(Range<i64>, ObjectKey)> {
    let of_stream = |key: &ObjectKey| key.as_str().contains("/gapless/") && !key.as_str().contains("/checkpoint-");
    let local = |key: ObjectKey| {
        let bytes = cluster.bucket.object(&key).filter(|bytes| !is_seal(bytes))?;
        let slice = read_head(&bytes).expect("header should be valid").slices().next().expect("object is not empty");
        Some((slice.base.get()..slice.next.get(), key))
    };
    let mut objects: Vec<_> = cluster.bucket.keys().into_iter().filter(of_stream).filter_map(local).collect();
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
fn remove_objects(cluster: &Cluster, keys: Vec<ObjectKey>) -> Vec<(ObjectKey, Bytes)> {
    let take = |key: ObjectKey| {
        let content = cluster.bucket.object(&key).expect("file or object should exist");
        cluster.bucket.remove(&key);
        (key, content)
    };
    keys.into_iter().map(take).collect()
}

fn restore_objects(cluster: &Cluster, taken: Vec<(ObjectKey, Bytes)>) {
    let bucket = cluster.bucket.clone();
    let putting = async move { taken.into_iter().for_each(|(key, content)| bucket.overwrite(&key, content)) };
    cluster.run_client(MINUTE, putting).expect("task should complete immediately");
}

/// Deletes the checkpoints, so that a leader without a log has to read all objects before it serves.
pub fn remove_checkpoints(cluster: &Cluster) {
    let keys = cluster.bucket.keys();
    keys.iter().filter(|key| key.as_str().contains("/checkpoint-")).for_each(|key| cluster.bucket.remove(key));
}

/// Flips a bit in a stored object.
fn corrupt(cluster: &Cluster, key: ObjectKey, byte: usize) {
    let mut content = cluster.bucket.object(&key).expect("file or object should exist").to_vec();
    content[byte] ^= 1;
    restore_objects(cluster, vec![(key, content.into())]);
}

/// Returns the high watermark one second after a leader starts serving, or `None` if none does within `limit`.
fn wait_for_high_watermark(cluster: &Cluster, tp: &TopicPartition, limit: Duration) -> Option<i64> {
    let kafka = KafkaClient::new("reading", &cluster.hosts());
    let topic = tp.0.clone();
    let request = async move {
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
    cluster.run_client(limit, request).ok()
}

/// Triggers an unclean election, retrying until a candidate is available.
pub fn elect_unclean(cluster: &Cluster, tp: &TopicPartition) -> ErrorCode {
    let tp = tp.clone();
    cluster.with_client("electing", async move |kafka| {
        loop {
            match kafka.elect_uncleanly(&tp).await {
                Ok(ErrorCode::EligibleLeadersNotAvailable) | Err(_) => {}
                Ok(code) => return code,
            }
            sleep(Duration::from_millis(50)).await;
        }
    })
}

/// Returns the name of the producer whose record is at `offset` in a broker's log.
fn writer_at(cluster: &Cluster, broker: usize, tp: &TopicPartition, offset: i64) -> Option<String> {
    let log = checks::read_replica_log(&cluster.brokers[broker], tp).expect("replica should have a log");
    log.values.get(&offset).map(|value| writer_and_number(value).0)
}

fn assert_unclean_recovery_from_missing_object(seed: u64) {
    let mut cluster = Cluster::started(seed, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let before = write(&cluster, &tp, "w0", 900);
    let (missing, key) = lose_object(&cluster);
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::ElectionNotNeeded, "seed {seed}: the partition has a leader");
    cluster.lose_disk(0);
    remove_checkpoints(&cluster);
    cluster.start_broker(0);
    let mut end = None;
    let messages = trace::capture_warnings(|| end = wait_for_high_watermark(&cluster, &tp, MINUTE));
    assert_eq!(end, None, "seed {seed}: records must not be skipped without an unclean election");
    let is_named =
        messages.iter().any(|(_, line)| line.contains("cannot accept writes yet") && line.contains(key.as_str()));
    assert!(is_named, "seed {seed}: no log message names {key}: {messages:?}");
    let unclean = cluster.controllers[0].metric(UNCLEAN, "");
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None, "seed {seed}");
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(missing.start), "seed {seed}");
    assert_eq!(cluster.controllers[0].metric(UNCLEAN, ""), unclean + 1, "seed {seed}");
    let after = write(&cluster, &tp, "w1", 100);
    assert_eq!(after.keys().next(), Some(&missing.start), "seed {seed}");
    cluster.lose_disk(0);
    cluster.start_broker(0);
    let end = wait_for_high_watermark(&cluster, &tp, MINUTE)
        .expect("records acknowledged after the election should be recoverable");
    let log = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
    let expected: BTreeMap<i64, Bytes> =
        before.into_iter().filter(|(at, _)| *at < missing.start).chain(after).collect();
    assert!(
        (log.values, log.end) == (expected, end),
        "seed {seed}: the log should hold the records before the gap, followed by the new ones"
    );
}

/// A WAL object is missing, and there is no other source for its records.
#[test]
fn missing_object_blocks_partition_until_unclean_election() {
    for seed in sample_seeds(1..=3) {
        assert_unclean_recovery_from_missing_object(seed);
    }
}

/// Uncleanly elects a stale replica of a tiered partition whose stream has lost its start, while the segment metadata
/// is offline. Returns the offsets that the replica was missing, and the high watermark once the metadata is back.
fn elect_stale_replica_after_lost_start(segment_bytes: &'static str) -> (Range<i64>, Option<i64>) {
    let configs = [("remote.wal.ack", "object"), ("internal.segment.bytes", segment_bytes)];
    let metadata_configs =
        [("remote.log.metadata.topic.num.partitions", "1"), ("remote.log.metadata.topic.replication.factor", "1")];
    let Fixture { mut cluster, tp, .. } = Fixture::idle(1, 3, 3, &configs, &metadata_configs);
    let kept = end_of(&write(&cluster, &tp, "w0", 50));
    cluster.world.run_for(Duration::from_secs(2));
    let leader = checks::leader_of(&cluster, &tp);
    let metadata_leader = checks::leader_of(&cluster, &(TIER_METADATA_TOPIC.to_owned(), 0));
    let stale = (0..3).find(|broker| ![leader, metadata_leader].contains(broker)).expect("there are three brokers");
    cluster.brokers[stale].machine.pause();
    cluster.world.run_for(Duration::from_secs(3));
    let end = end_of(&write(&cluster, &tp, "w1", 900));
    // A checkpoint then covers all objects.
    cluster.world.run_for(Duration::from_secs(15));
    for broker in (0..3).filter(|broker| *broker != stale) {
        cluster.crash_broker(broker, Crash::Kill);
    }
    for (_, key) in objects(&cluster).iter().filter(|(offsets, _)| offsets.start < kept + 100) {
        cluster.bucket.remove(key);
    }
    cluster.brokers[stale].machine.resume();
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE / 4), None);
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE / 4), None, "the missing records may be tiered");
    cluster.start_broker(metadata_leader);
    (kept..end, wait_for_high_watermark(&cluster, &tp, MINUTE))
}

#[test]
fn lost_start_of_a_stream_is_not_taken_for_tiered_records() {
    let (missing, high_watermark) = elect_stale_replica_after_lost_start("10000000");
    assert_eq!(high_watermark, Some(missing.start));
}

#[test]
fn unclean_election_keeps_tiered_records_whose_metadata_is_offline() {
    let (missing, high_watermark) = elect_stale_replica_after_lost_start("10000");
    assert_eq!(high_watermark, Some(missing.end));
}

/// A corrupt object must be handled like a missing one. `byte` maps the object's length to the position to corrupt.
fn assert_unclean_recovery_from_corrupt_object(byte: impl Fn(usize) -> usize) {
    let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    write(&cluster, &tp, "w0", 900);
    let mut objects = objects(&cluster);
    let (corrupted, key) = objects.swap_remove(objects.len() / 2);
    let length = cluster.bucket.object(&key).expect("file or object should exist").len();
    corrupt(&cluster, key, byte(length));
    cluster.lose_disk(0);
    remove_checkpoints(&cluster);
    cluster.start_broker(0);
    assert_eq!(
        wait_for_high_watermark(&cluster, &tp, MINUTE),
        None,
        "records must not be skipped without an unclean election"
    );
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(corrupted.start));
    let after = write(&cluster, &tp, "w1", 100);
    assert_eq!(after.keys().next(), Some(&corrupted.start));
}

#[test]
fn corrupt_object_header_blocks_partition_until_unclean_election() {
    assert_unclean_recovery_from_corrupt_object(|_| 40);
}

/// The intact header still lists the corrupt records.
#[test]
fn corrupt_records_block_partition_until_unclean_election() {
    assert_unclean_recovery_from_corrupt_object(|length| length - 1);
}

/// Starts two partitions on the same replicas, and writes one record to the first and then many to the second. Corrupts
/// the head of the newest object, which no checkpoint covers. Returns the end offset of each partition.
fn start_with_corrupt_newest_object(brokers: usize, replicas: &[i32]) -> (Cluster, BTreeMap<TopicPartition, i64>) {
    let cluster = Cluster::started(1, &ClusterSpec { brokers, ..ClusterSpec::default() });
    let mut ends = BTreeMap::new();
    for (topic, records) in [("idle", 1), ("orders", 60)] {
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let replicas = vec![replicas.to_vec()];
        let creating =
            async move { kafka.create_assigned_topic(topic, replicas, &[("remote.wal.ack", "object")]).await };
        cluster.run_client(MINUTE, creating).expect("topic creation timed out");
        let tp = (topic.to_owned(), 0);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        ends.insert(tp.clone(), end_of(&write(&cluster, &tp, topic, records)));
    }
    cluster.world.run_for(Duration::from_secs(1));
    let (_, newest) = objects(&cluster).pop().expect("records were written");
    corrupt(&cluster, newest, 40);
    (cluster, ends)
}

#[test]
fn follower_that_has_downloaded_an_object_does_not_need_it_again() {
    let (mut cluster, ends) = start_with_corrupt_newest_object(2, &[1, 2]);
    cluster.lose_disk(0);
    for (tp, end) in ends {
        assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(end), "{tp:?}");
    }
}

/// The stand-in cannot recover the partitions, and yields them to the broker that returns. Afterwards it can.
#[test]
fn returning_leader_uploads_the_records_of_a_corrupt_object_again() {
    let (mut cluster, ends) = start_with_corrupt_newest_object(2, &[1]);
    let tp = ("orders".to_owned(), 0);
    cluster.crash_broker(0, Crash::Kill);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, Duration::from_secs(5)), None);
    cluster.start_broker(0);
    for (tp, end) in &ends {
        assert_eq!(wait_for_high_watermark(&cluster, tp, MINUTE), Some(*end), "{tp:?}");
    }
    let written = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log").values;
    cluster.lose_disk(0);
    for (tp, end) in &ends {
        assert_eq!(wait_for_high_watermark(&cluster, tp, MINUTE), Some(*end), "{tp:?}");
    }
    let restored = checks::read_replica_log(&cluster.brokers[1], &tp).expect("replica should have a log").values;
    assert!(restored == written, "only {} of {} records were restored", restored.len(), written.len());
}

#[test]
fn leader_that_fails_before_it_has_uploaded_lost_records_again_does_not_lose_them() {
    let (mut cluster, ends) = start_with_corrupt_newest_object(2, &[1]);
    let tp = ("orders".to_owned(), 0);
    cluster.crash_broker(0, Crash::Kill);
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_millis(500));
    cluster.start_broker(0);
    assert_eq!(checks::high_watermarks(&cluster, std::slice::from_ref(&tp))[&tp], ends[&tp]);
    cluster.crash_broker(0, Crash::Kill);
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::ZERO);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, Duration::from_secs(10)), None, "the stand-in must wait");
    cluster.start_broker(0);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(ends[&tp]));
}

/// Only the corrupt object could show whether the log has lost acknowledged records.
#[test]
fn corrupt_newest_object_blocks_a_leader_that_has_lost_power() {
    let (mut cluster, _) = start_with_corrupt_newest_object(1, &[1]);
    cluster.crash_broker(0, Crash::PowerLoss);
    cluster.start_broker(0);
    let tp = ("orders".to_owned(), 0);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, Duration::from_secs(20)), None);
    cluster.crash_broker(0, Crash::Kill);
    cluster.start_broker(0);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, Duration::from_secs(20)), None, "after another restart");
}

/// The slices of the second topic have no gap, which shows that the object had none of its records.
#[test]
fn lost_object_stops_only_the_partitions_that_had_records_in_it() {
    for has_checkpoints in [false, true] {
        let mut cluster = Cluster::started(1, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
        let orders = create(&cluster, 1);
        cluster.create_topic("other", 1, 1, &[("remote.wal.ack", "object")]);
        let other = ("other".to_owned(), 0);
        let mut written = write(&cluster, &other, "w0", 1);
        write(&cluster, &orders, "w1", 60);
        let (_, key) = objects(&cluster).pop().expect("records were written");
        written.extend(write(&cluster, &other, "w2", 60));
        cluster.world.run_for(Duration::from_secs(15));
        corrupt(&cluster, key, 40);
        cluster.lose_disk(0);
        if !has_checkpoints {
            remove_checkpoints(&cluster);
        }
        cluster.start_broker(0);
        assert_eq!(wait_for_high_watermark(&cluster, &other, MINUTE), Some(end_of(&written)));
        let log = checks::read_replica_log(&cluster.brokers[0], &other).expect("replica should have a log");
        assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
        let blocked = if has_checkpoints { "sakia_wal_backfill_blocked" } else { "sakia_wal_recovery_blocked" };
        assert_eq!(["orders", "other"].map(|topic| cluster.metric(blocked, topic)), [1, 0]);
    }
}

/// A checkpoint is redundant as long as no object has been deleted.
#[test]
fn corrupt_checkpoint_does_not_block_recovery() {
    let mut cluster = Cluster::started(8, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let written = write(&cluster, &tp, "w0", 900);
    cluster.world.run_for(Duration::from_secs(15));
    let is_checkpoint = |key: &ObjectKey| key.as_str().contains("/checkpoint-");
    let checkpoints: Vec<ObjectKey> = cluster.bucket.keys().into_iter().filter(is_checkpoint).collect();
    assert!(!checkpoints.is_empty(), "a checkpoint should be written every ten seconds");
    checkpoints.into_iter().for_each(|key| corrupt(&cluster, key, 10));
    cluster.lose_disk(0);
    cluster.start_broker(0);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(end_of(&written)));
    let log = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

/// With a checkpoint of the log state, a leader can serve without the older objects (R21).
#[test]
fn backfill_blocked_by_missing_object_completes_after_delete_records() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = Cluster::started(seed, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
        let tp = create(&cluster, 1);
        let before = write(&cluster, &tp, "w0", 900);
        cluster.world.run_for(Duration::from_secs(15));
        let (missing, _) = lose_object(&cluster);
        cluster.lose_disk(0);
        cluster.start_broker(0);
        assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(end_of(&before)), "seed {seed}");
        let after = write(&cluster, &tp, "w1", 100);
        let local = || checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log").values;
        let expected: BTreeMap<i64, Bytes> =
            before.into_iter().filter(|(at, _)| *at >= missing.end).chain(after).collect();
        assert!(local() == expected, "seed {seed}: the backfill should stop at the missing records");
        assert_eq!(cluster.metric("sakia_wal_backfill_blocked", ""), 1, "seed {seed}");
        let fetched = checks::fetch_from_leader(&cluster, &tp, missing.start);
        assert_eq!(ErrorCode::from_wire(fetched.error_code), ErrorCode::KafkaStorageError, "seed {seed}");
        let deleted = tp.clone();
        let response =
            cluster.with_client("deleting", async move |kafka| kafka.delete_records(&deleted, missing.end).await);
        assert_eq!(response.expect("request should complete").error_code, 0, "seed {seed}");
        cluster.world.run_for(Duration::from_secs(5));
        assert_eq!((local(), cluster.metric("sakia_wal_backfill_blocked", "")), (expected, 0), "seed {seed}");
        let log = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
        assert!(log.incomplete.is_none(), "seed {seed}: the backfill should have finished");
    }
}

/// The gap spans a whole listing page, so a page starts inside it. That must not be mistaken for retention having
/// deleted the oldest objects.
#[test]
#[ignore = "slow"]
fn backfill_does_not_abandon_records_before_large_gap() {
    let mut cluster = Cluster::started(6, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let mut written = BTreeMap::new();
    for writer in ["w0", "w1", "w2", "w3", "w4"] {
        written.extend(write(&cluster, &tp, writer, 900));
    }
    cluster.world.run_for(Duration::from_secs(15));
    let keys: Vec<ObjectKey> = objects(&cluster).into_iter().map(|(_, key)| key).collect();
    let missing = 300..300 + LIST_KEYS_MAX;
    assert!((missing.end + 50..missing.end + LIST_KEYS_MAX).contains(&keys.len()), "there are {} objects", keys.len());
    let taken = remove_objects(&cluster, keys[missing].to_vec());
    cluster.lose_disk(0);
    cluster.start_broker(0);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(end_of(&written)));
    cluster.world.run_for(MINUTE);
    restore_objects(&cluster, taken);
    cluster.world.run_for(6 * MINUTE);
    let log = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

#[test]
#[ignore = "slow"]
fn reregistration_retries_blocked_backfill_immediately() {
    let mut cluster = Cluster::started(7, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let mut written = write(&cluster, &tp, "w0", 900);
    cluster.world.run_for(Duration::from_secs(15));
    let mut objects = objects(&cluster);
    let (_, key) = objects.swap_remove(objects.len() / 2);
    let taken = remove_objects(&cluster, vec![key]);
    cluster.lose_disk(0);
    cluster.start_broker(0);
    written.extend(write(&cluster, &tp, "w1", 100));
    // After this time, the retry backoff has grown to several minutes.
    cluster.world.run_for(5 * MINUTE);
    restore_objects(&cluster, taken);
    let network = cluster.world.network();
    network.partition(&cluster.brokers[0].machine, &cluster.controllers[0].machine);
    cluster.world.run_for(Duration::from_secs(5));
    network.heal_all();
    cluster.world.run_for(MINUTE);
    let log = checks::read_replica_log(&cluster.brokers[0], &tp).expect("replica should have a log");
    assert!(log.values == written, "only {} of {} records were restored", log.values.len(), written.len());
}

/// The returning replica's log extends into the gap in the remote WAL. It must first upload the records that only it
/// has.
#[test]
fn unclean_leader_keeps_and_uploads_local_records_missing_from_wal() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = Cluster::started(seed, &ClusterSpec::default());
        let tp = create(&cluster, 2);
        let local = end_of(&write(&cluster, &tp, "w0", 300));
        let leader = checks::leader_of(&cluster, &tp);
        checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
        cluster.world.run_for(Duration::from_secs(1));
        cluster.crash_broker(1 - leader, Crash::Kill);
        write(&cluster, &tp, "w1", 300);
        for (offsets, key) in objects(&cluster) {
            if offsets.start < local + 10 && offsets.end > local - 10 {
                cluster.bucket.remove(&key);
            }
        }
        cluster.lose_disk(leader);
        cluster.start_broker(1 - leader);
        assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), None, "seed {seed}");
        assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None, "seed {seed}");
        assert_eq!(
            wait_for_high_watermark(&cluster, &tp, MINUTE),
            Some(local),
            "seed {seed}: local records must be kept"
        );
        let end = end_of(&write(&cluster, &tp, "w2", 100));
        cluster.lose_disk(1 - leader);
        cluster.start_broker(leader);
        assert_eq!(
            wait_for_high_watermark(&cluster, &tp, MINUTE),
            Some(end),
            "seed {seed}: the remote WAL should be complete again"
        );
        let writers = [local - 1, local].map(|offset| writer_at(&cluster, leader, &tp, offset));
        assert_eq!(writers, [Some("w0".to_owned()), Some("w2".to_owned())], "seed {seed}");
    }
}

#[test]
fn replica_truncates_records_discarded_by_unclean_election() {
    let mut cluster = Cluster::started(4, &ClusterSpec::default());
    let tp = create(&cluster, 2);
    write(&cluster, &tp, "w0", 600);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    cluster.world.run_for(Duration::from_secs(1));
    let objects = objects(&cluster);
    let (missing, key) = &objects[objects.len() / 3];
    cluster.bucket.remove(key);
    let whole = 1 - checks::leader_of(&cluster, &tp);
    cluster.crash_broker(whole, Crash::Kill);
    cluster.lose_disk(1 - whole);
    remove_checkpoints(&cluster);
    cluster.start_broker(1 - whole);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), None);
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None);
    let written = end_of(&write(&cluster, &tp, "w1", 50));
    cluster.crash_broker(1 - whole, Crash::Kill);
    cluster.start_broker(whole);
    assert_eq!(
        wait_for_high_watermark(&cluster, &tp, MINUTE),
        Some(written),
        "the replica should discard its divergent records"
    );
    assert_eq!(writer_at(&cluster, whole, &tp, missing.start), Some("w1".to_owned()));
}

#[test]
fn bucket_outage_is_not_treated_as_missing_objects() {
    let mut cluster = Cluster::started(5, &ClusterSpec { brokers: 1, ..ClusterSpec::default() });
    let tp = create(&cluster, 1);
    let written = end_of(&write(&cluster, &tp, "w0", 300));
    cluster.lose_disk(0);
    cluster.bucket.change_faults(|faults| faults.extra_latency = Duration::from_secs(1));
    cluster.start_broker(0);
    assert_eq!(elect_unclean(&cluster, &tp), ErrorCode::None, "recovery should still be in progress");
    cluster
        .bucket
        .change_faults(|faults| (faults.extra_latency, faults.availability) = (Duration::ZERO, Availability::Down));
    cluster.world.run_for(MINUTE);
    cluster.bucket.change_faults(|faults| faults.availability = Availability::Up);
    assert_eq!(wait_for_high_watermark(&cluster, &tp, MINUTE), Some(written));
}
