//! A WAL object or local segment is deleted only when the metadata of the remote segment that replaces it is durable.
//!
//! These tests shrink the ISR of `__remote_log_metadata` to one broker while a producer keeps writing, and then destroy
//! that broker's disk.

use std::time::Duration;

use sakia_io::sim::Crash;
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST};
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use crate::checks;
use crate::kafka::Kafka;
use crate::tier::Rig;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// Starts a cluster with a replica of the metadata topic on every broker, and a tiered topic with one replica and
/// `remote.wal.ack=object`. Returns once segments have been tiered.
fn start_with_object_acks(seed: u64, brokers: &'static str) -> Rig {
    let settings = [("remote.wal.retention.ms", "2000"), ("remote.log.metadata.topic.replication.factor", brokers)];
    let brokers = brokers.parse().expect("value should be a number");
    let rig = Rig::on_some(seed, (brokers, 1), &[("remote.wal.ack", "object")], &settings);
    rig.wait_for_local_start(100);
    rig
}

/// Kills every broker except the partition's leader, and keeps producing for 20 seconds. Returns the leader.
fn run_with_leader_alone(rig: &mut Rig) -> usize {
    let leader = checks::leader_of(&rig.cluster, &rig.place);
    for broker in (0..rig.cluster.brokers.len()).filter(|broker| *broker != leader) {
        rig.cluster.crash_broker(broker, Crash::Kill);
    }
    rig.cluster.world.run_for(20 * SECOND);
    leader
}

/// Destroys the disk of the last running broker, restarts all brokers, and reads every acknowledged record.
fn assert_records_survive_disk_loss(mut rig: Rig, seed: u64) {
    let leader = run_with_leader_alone(&mut rig);
    rig.cluster.lose_disk(leader);
    rig.cluster.start_missing();
    rig.wait_for_more(seed);
    assert_eq!(rig.offset(EARLIEST), 0, "seed {seed}: the log start offset has moved");
    rig.finish();
}

#[test]
fn records_survive_disk_loss_of_last_in_sync_metadata_replica() {
    for (brokers, seed) in ["2", "2", "3"].into_iter().zip(1..) {
        assert_records_survive_disk_loss(start_with_object_acks(seed, brokers), seed);
    }
}

#[test]
fn topic_config_cannot_lower_metadata_durability() {
    let rig = start_with_object_acks(1, "2");
    let kafka = Kafka::new("admin", &rig.cluster.hosts());
    let altering = async move { kafka.alter_topic(TIER_METADATA_TOPIC, "min.insync.replicas", "1").await };
    rig.cluster.world.block_on(&rig.cluster.outside, MINUTE, altering).expect("the config is accepted");
    assert_records_survive_disk_loss(rig, 1);
}

#[test]
fn records_survive_disk_loss_of_only_metadata_replica() {
    assert_records_survive_disk_loss(start_with_object_acks(1, "1"), 1);
}

#[test]
fn local_segments_are_kept_while_one_metadata_replica_is_in_sync() {
    let mut rig = Rig::new(1, 2, &[]);
    rig.wait_for_local_start(100);
    let end_before_failure = rig.offset(LATEST);
    run_with_leader_alone(&mut rig);
    let (local_start, end) = (rig.offset(EARLIEST_LOCAL), rig.offset(LATEST));
    assert!(end > end_before_failure + 500, "the producer stalled at offset {end}");
    assert!(local_start <= end_before_failure, "local segments were deleted up to offset {local_start}");
    rig.cluster.start_missing();
    rig.wait_for_local_start(end);
    rig.finish();
}

#[test]
fn partition_that_cannot_recover_its_log_counts_as_offline() {
    let offline = |rig: &Rig| {
        let partitions =
            rig.cluster.controllers[0].metric("kafka_controller_kafkacontroller_offlinepartitionscount", "");
        (partitions, rig.cluster.metric("kafka_server_replicamanager_offlinereplicacount", ""))
    };
    let mut rig = start_with_object_acks(1, "2");
    rig.cluster.world.run_for(20 * SECOND);
    assert_eq!(offline(&rig), (0, 0));
    // The oldest WAL objects have been deleted, and this destroys all metadata of the segments that replaced them.
    rig.cluster.lose_disk(0);
    rig.cluster.lose_disk(1);
    rig.cluster.start_missing();
    rig.cluster.world.run_for(30 * SECOND);
    assert_eq!(offline(&rig), (1, 1));
}
