//! A WAL object or local segment is deleted only when the metadata of the remote segment that replaces it is durable.
//!
//! These tests shrink the ISR of `__remote_log_metadata` to one broker while a producer keeps writing, and then destroy
//! that broker's disk.

use sakia_io::sim::Crash;
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST};
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use crate::checkers::checks;
use crate::harness::SECOND;
use crate::tests::log::volumes::accept_loss;
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier::Fixture;

/// Starts a cluster with a replica of the metadata topic on every broker, and a tiered topic with one replica and
/// `remote.wal.ack=object`. Returns once segments have been tiered.
fn start_with_object_acks(seed: u64, brokers: &'static str) -> Fixture {
    let configs = [("remote.wal.retention.ms", "2000"), ("remote.log.metadata.topic.replication.factor", brokers)];
    let brokers = brokers.parse().expect("value should be a number");
    let fixture = Fixture::with_replicas(seed, brokers, 1, &[("remote.wal.ack", "object")], &configs);
    fixture.wait_for_local_start(100);
    fixture
}

/// Kills every broker except the partition's leader, and keeps producing for 20 seconds. Returns the leader.
fn run_with_leader_alone(fixture: &mut Fixture) -> usize {
    let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
    for broker in (0..fixture.cluster.brokers.len()).filter(|broker| *broker != leader) {
        fixture.cluster.crash_broker(broker, Crash::Kill);
    }
    fixture.cluster.world.run_for(20 * SECOND);
    leader
}

/// Accepts the loss of those partitions of the metadata topic that have no complete copy left.
fn accept_metadata_loss(fixture: &Fixture) {
    fixture.cluster.world.run_for(3 * SECOND);
    (0..2).for_each(|partition| accept_loss(&fixture.cluster, &(TIER_METADATA_TOPIC.to_owned(), partition)));
}

/// Destroys the disk of the last running broker, restarts all brokers, and reads every acknowledged record.
/// `intervene` runs after the restart.
fn assert_records_survive_disk_loss(mut fixture: Fixture, seed: u64, intervene: fn(&Fixture)) {
    let leader = run_with_leader_alone(&mut fixture);
    fixture.cluster.lose_disk(leader);
    fixture.cluster.start_missing();
    intervene(&fixture);
    fixture.wait_for_more(seed);
    assert_eq!(fixture.offset(EARLIEST), 0, "seed {seed}: the log start offset has moved");
    fixture.finish();
}

#[test]
fn records_survive_disk_loss_of_last_in_sync_metadata_replica() {
    for (brokers, seed) in sample_cases(["2", "2", "3"].into_iter().zip(1..)) {
        assert_records_survive_disk_loss(start_with_object_acks(seed, brokers), seed, |_| {});
    }
}

#[test]
fn topic_config_cannot_lower_metadata_durability() {
    let fixture = start_with_object_acks(1, "2");
    fixture.cluster.alter_topic(TIER_METADATA_TOPIC, "min.insync.replicas", "1");
    assert_records_survive_disk_loss(fixture, 1, accept_metadata_loss);
}

#[test]
fn records_survive_disk_loss_of_only_metadata_replica() {
    assert_records_survive_disk_loss(start_with_object_acks(1, "1"), 1, accept_metadata_loss);
}

#[test]
#[ignore = "slow"]
fn local_segments_are_kept_while_one_metadata_replica_is_in_sync() {
    let mut fixture = Fixture::new(1, 2, &[]);
    fixture.wait_for_local_start(100);
    let end_before_failure = fixture.offset(LATEST);
    run_with_leader_alone(&mut fixture);
    let local_start = fixture.offset(EARLIEST_LOCAL);
    let end = fixture.offset(LATEST);
    assert!(end > end_before_failure + 500, "the producer stalled at offset {end}");
    assert!(local_start <= end_before_failure, "local segments were deleted up to offset {local_start}");
    fixture.cluster.start_missing();
    fixture.wait_for_local_start(end);
    fixture.finish();
}

#[test]
fn partition_that_cannot_recover_its_log_counts_as_offline() {
    let offline = |fixture: &Fixture| {
        let partitions =
            fixture.cluster.controllers[0].metric("kafka_controller_kafkacontroller_offlinepartitionscount", "");
        (partitions, fixture.cluster.metric("kafka_server_replicamanager_offlinereplicacount", ""))
    };
    let mut fixture = start_with_object_acks(1, "2");
    fixture.cluster.world.run_for(20 * SECOND);
    assert_eq!(offline(&fixture), (0, 0));
    // The oldest records now exist only in tiered storage. Losing both disks destroys the metadata that locates their
    // segments.
    fixture.cluster.lose_disk(0);
    fixture.cluster.lose_disk(1);
    // A leader that can start from a checkpoint serves clients, although it cannot backfill.
    crate::tests::object_ack::missing_objects::remove_checkpoints(&fixture.cluster);
    fixture.cluster.start_missing();
    accept_metadata_loss(&fixture);
    fixture.cluster.world.run_for(30 * SECOND);
    assert_eq!(offline(&fixture), (1, 1));
}
