//! Disabling tiered storage keeps every record that local retention keeps or that any replica has on its disk.

use bytes::Bytes;
use sakia_io::sim::Crash;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST};
use sakia_store::simulated::Availability;

use crate::checkers::checks;
use crate::faults::reassignment_faults::wait_until_reassigned;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::tests::seeds::sample_cases;
use crate::tests::tiered::tier::Fixture;
use crate::workloads::consumer::FetchSource;

const ENABLE: &str = "remote.storage.enable";
const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";

/// A topic with three replicas, of which one was rebuilt and has only the records after the remote segments.
struct UnevenReplicas {
    fixture: Fixture,
    rebuilt: usize,
    /// The lowest local log start offset.
    start: i64,
}

impl UnevenReplicas {
    fn new(local_retention_bytes: &'static str) -> Self {
        Self::with_limit("local.retention.bytes", local_retention_bytes)
    }

    fn with_limit(key: &'static str, limit: &'static str) -> Self {
        let topic = [("local.retention.bytes", "-2"), (key, limit)];
        let mut fixture =
            Fixture::with_replicas(1, 3, 3, &topic, &[("remote.log.metadata.topic.replication.factor", "3")]);
        (0..5).for_each(|_| fixture.wait_for_more(1));
        fixture.cluster.stop_clients(&fixture.history);
        fixture.cluster.world.run_for(3 * SECOND);
        let start = fixture.offset(EARLIEST_LOCAL);
        let rebuilt = (checks::leader_of(&fixture.cluster, &fixture.tp) + 1) % 3;
        fixture.cluster.lose_disk(rebuilt);
        let mut test = Self { fixture, rebuilt, start };
        test.heal();
        assert!(test.log_of(rebuilt).0 > start + 100, "the rebuilt replica should skip the remote segments");
        test
    }

    /// Returns the first offset and the bytes of a broker's local log.
    fn log_of(&self, broker: usize) -> (i64, Bytes) {
        let log = checks::read_replica_log(&self.fixture.cluster.brokers[broker], &self.fixture.tp);
        log.map(|log| (log.first_segment, log.bytes.into())).expect("every broker has a replica")
    }

    fn others(&self) -> [usize; 2] {
        [(self.rebuilt + 1) % 3, (self.rebuilt + 2) % 3]
    }

    fn heal(&mut self) {
        self.fixture.cluster.heal();
        self.fixture.cluster.world.run_for(2 * SECOND);
        checks::wait_full_isr(&self.fixture.cluster, std::slice::from_ref(&self.fixture.tp));
    }

    fn elect_rebuilt(&mut self) {
        self.others().into_iter().for_each(|broker| self.fixture.cluster.stop_broker(broker));
        self.heal();
        assert_eq!(checks::leader_of(&self.fixture.cluster, &self.fixture.tp), self.rebuilt);
    }

    fn disable(&self) {
        self.fixture.alter(DELETE_ON_DISABLE, "true");
        self.fixture.alter(ENABLE, "false");
    }

    fn set_store(&self, availability: Availability) {
        self.fixture.cluster.tier.change_faults(|faults| faults.availability = availability);
    }

    fn reassign(&self, brokers: &[usize]) {
        let Fixture { cluster, tp, .. } = &self.fixture;
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let tp = tp.clone();
        let replicas = brokers.iter().map(|broker| cluster.brokers[*broker].id).collect();
        let reassigning = async move { kafka.reassign(&tp, Some(replicas)).await };
        let code = cluster.run_client(10 * SECOND, reassigning);
        assert_eq!(code.expect("the controller responds"), ErrorCode::None);
    }

    fn wait_until_reassigned(&self) {
        wait_until_reassigned(&self.fixture.cluster, std::slice::from_ref(&self.fixture.tp));
    }

    fn assert_nothing_else_is_deleted(mut self) {
        self.fixture.wait_until_empty();
        self.fixture.cluster.crash_broker(self.rebuilt, Crash::PowerLoss);
        self.heal();
        self.elect_rebuilt();
        assert_eq!([EARLIEST, EARLIEST_LOCAL].map(|timestamp| self.fixture.offset(timestamp)), [self.start; 2]);
        let expected = self.log_of(self.rebuilt);
        assert!(self.others().iter().all(|broker| self.log_of(*broker) == expected), "the logs should be equal");
        self.fixture.read_all(FetchSource::Leader);
    }
}

#[test]
fn rebuilt_follower_downloads_what_the_others_have() {
    for local_retention_bytes in ["-2", "70000"] {
        let test = UnevenReplicas::new(local_retention_bytes);
        assert_eq!(test.start > 0, local_retention_bytes != "-2");
        test.disable();
        test.assert_nothing_else_is_deleted();
    }
}

#[test]
fn rebuilt_leader_does_not_decide_what_is_deleted() {
    let mut test = UnevenReplicas::new("70000");
    test.elect_rebuilt();
    test.disable();
    test.assert_nothing_else_is_deleted();
}

#[test]
fn remote_segments_are_kept_for_a_replica_that_is_down() {
    let mut test = UnevenReplicas::new("-2");
    test.fixture.cluster.stop_broker(test.rebuilt);
    let objects = test.fixture.cluster.tiered_objects();
    test.disable();
    test.fixture.cluster.world.run_for(5 * SECOND);
    assert_eq!(test.fixture.cluster.tiered_objects(), objects);
    test.heal();
    test.assert_nothing_else_is_deleted();
}

#[test]
fn replica_that_restarts_and_leads_before_its_download_deletes_nothing_whatever_the_config_becomes() {
    let sequences: [&[(&str, Option<&str>)]; 5] = [
        &[(ENABLE, Some("false")), (ENABLE, None), (DELETE_ON_DISABLE, None)],
        &[(ENABLE, Some("false"))],
        &[(ENABLE, Some("false")), (DELETE_ON_DISABLE, Some("false"))],
        &[(ENABLE, None), (DELETE_ON_DISABLE, None)],
        &[(ENABLE, None), (ENABLE, Some("true")), (ENABLE, Some("false")), (DELETE_ON_DISABLE, None)],
    ];
    for changes in sample_cases(sequences) {
        let mut test = UnevenReplicas::new("-2");
        test.set_store(Availability::Down);
        test.fixture.alter(DELETE_ON_DISABLE, "true");
        changes.iter().for_each(|(name, value)| test.fixture.change_config(name, *value));
        test.fixture.cluster.crash_broker(test.rebuilt, Crash::Kill);
        test.heal();
        test.elect_rebuilt();
        assert_eq!(test.fixture.offset(EARLIEST), 0, "{changes:?}");
        test.set_store(Availability::Up);
        test.assert_nothing_else_is_deleted();
    }
}

#[test]
fn reassignment_does_not_replace_a_complete_log_by_a_copy_of_the_rebuilt_leader() {
    let mut test = UnevenReplicas::new("-2");
    test.elect_rebuilt();
    let [complete, added] = test.others();
    test.reassign(&[test.rebuilt, complete]);
    test.wait_until_reassigned();
    test.set_store(Availability::Down);
    test.disable();
    test.reassign(&[test.rebuilt, added]);
    test.fixture.cluster.world.run_for(3 * SECOND);
    test.set_store(Availability::Up);
    test.wait_until_reassigned();
    test.fixture.wait_until_empty();
    assert_eq!((test.fixture.offset(EARLIEST), test.log_of(added).0), (0, 0));
    assert!(test.log_of(added) == test.log_of(test.rebuilt), "the logs should be equal");
}

/// Disables tiering while the only complete replica is down, and begins to replace that replica. Returns the new one.
fn replace_replica_that_is_down() -> (UnevenReplicas, usize) {
    let mut test = UnevenReplicas::new("-2");
    test.elect_rebuilt();
    let [down, added] = test.others();
    test.reassign(&[test.rebuilt, down]);
    test.wait_until_reassigned();
    test.fixture.cluster.stop_broker(down);
    test.disable();
    test.reassign(&[test.rebuilt, added]);
    test.fixture.cluster.world.run_for(5 * SECOND);
    (test, added)
}

#[test]
fn replacement_of_a_complete_replica_that_is_restarting_loses_nothing() {
    let (mut test, added) = replace_replica_that_is_down();
    test.fixture.cluster.heal();
    test.wait_until_reassigned();
    test.fixture.wait_until_empty();
    assert_eq!((test.fixture.offset(EARLIEST), test.log_of(added).0), (0, 0));
}

#[test]
fn replica_that_is_lost_can_be_replaced() {
    let (test, added) = replace_replica_that_is_down();
    test.wait_until_reassigned();
    test.fixture.wait_until_empty();
    assert_eq!((test.fixture.offset(EARLIEST), test.log_of(added).0), (0, 0));
    test.fixture.read_all(FetchSource::Leader);
}

#[test]
#[ignore = "slow"]
fn removal_of_the_complete_replicas_loses_nothing_that_local_retention_keeps() {
    for (local_retention_bytes, is_disabled_first) in [("-2", true), ("70000", true), ("-2", false), ("70000", false)] {
        let mut test = UnevenReplicas::new(local_retention_bytes);
        test.set_store(Availability::Down);
        if is_disabled_first {
            test.disable();
        }
        test.reassign(&[test.rebuilt]);
        test.wait_until_reassigned();
        if !is_disabled_first {
            test.disable();
            test.fixture.cluster.crash_broker(test.rebuilt, Crash::Kill);
            test.heal();
        }
        test.set_store(Availability::Up);
        test.fixture.wait_until_empty();
        assert_eq!((test.fixture.offset(EARLIEST), test.log_of(test.rebuilt).0), (test.start, test.start));
        test.fixture.read_all(FetchSource::Leader);
    }
}

#[test]
#[ignore = "slow"]
fn records_do_not_age_out_of_local_retention_while_their_download_waits() {
    for restarts in [true, false] {
        let mut test = UnevenReplicas::with_limit("local.retention.ms", "60000");
        test.set_store(Availability::Down);
        test.disable();
        test.reassign(&[test.rebuilt]);
        test.wait_until_reassigned();
        test.fixture.cluster.world.run_for(70 * SECOND);
        if restarts {
            test.fixture.cluster.crash_broker(test.rebuilt, Crash::Kill);
            test.heal();
        } else {
            test.fixture.alter("local.retention.ms", "61000");
        }
        test.set_store(Availability::Up);
        test.fixture.wait_until_empty();
        assert_eq!((test.fixture.offset(EARLIEST), test.log_of(test.rebuilt).0), (0, 0));
    }
}

#[test]
fn raising_local_retention_first_keeps_what_was_only_in_tiered_storage() {
    let test = UnevenReplicas { start: 0, ..UnevenReplicas::new("70000") };
    test.fixture.alter("local.retention.bytes", "-2");
    test.disable();
    test.assert_nothing_else_is_deleted();
}

#[test]
fn records_that_no_disk_has_space_for_stay_remote_until_local_retention_gives_them_up() {
    let test = UnevenReplicas::new("-2");
    test.reassign(&[test.rebuilt]);
    test.wait_until_reassigned();
    let Fixture { cluster, .. } = &test.fixture;
    cluster.world.run_for(3 * SECOND);
    let disk = cluster.brokers[test.rebuilt].machine.disk();
    disk.set_capacity(disk.used_bytes() + (4 << 20));
    let objects = cluster.tiered_objects();
    test.disable();
    cluster.world.run_for(3 * SECOND);
    assert_eq!((test.fixture.offset(EARLIEST), cluster.tiered_objects()), (0, objects));
    test.fixture.read_all(FetchSource::Leader);

    test.fixture.alter("local.retention.bytes", "1");
    test.fixture.wait_until_empty();
    assert_eq!(test.fixture.offset(EARLIEST), test.log_of(test.rebuilt).0);
}

#[test]
fn topic_that_is_deleted_before_the_download_leaves_no_remote_segments() {
    let test = UnevenReplicas::new("-2");
    test.set_store(Availability::Down);
    test.disable();
    test.fixture.change_config(ENABLE, None);
    test.fixture.change_config(DELETE_ON_DISABLE, None);
    test.fixture.delete_topic();
    test.set_store(Availability::Up);
    test.fixture.wait_until_empty();
}

#[test]
fn topic_that_is_no_longer_tiered_deletes_records_like_any_other() {
    for is_available in ["true", "false"] {
        let mut fixture = Fixture::new(1, 2, &[("local.retention.bytes", "-2"), (DELETE_ON_DISABLE, "true")]);
        (0..4).for_each(|_| fixture.wait_for_more(1));
        fixture.cluster.stop_clients(&fixture.history);
        fixture.alter(ENABLE, "false");
        fixture.wait_until_empty();
        for broker in 0..2 {
            fixture.cluster.stop_broker(broker);
            fixture.cluster.brokers[broker].set_properties(&[("remote.log.storage.system.enable", is_available)]);
            fixture.cluster.start_broker(broker);
            fixture.cluster.world.run_for(2 * SECOND);
            checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        }
        let kafka = KafkaClient::new("admin", &fixture.cluster.hosts());
        let tp = fixture.tp.clone();
        let deleting = async move {
            kafka.refresh(&["cold"]).await?;
            kafka.delete_records(&tp, 10).await
        };
        fixture.cluster.run_client(10 * SECOND, deleting).unwrap().unwrap();
        assert_eq!(fixture.offset(EARLIEST), 10);

        fixture.alter("retention.bytes", "40000");
        fixture.cluster.world.run_for(3 * SECOND);
        let start = fixture.offset(EARLIEST);
        let leader = checks::leader_of(&fixture.cluster, &fixture.tp);
        let log = checks::read_replica_log(&fixture.cluster.brokers[leader], &fixture.tp).unwrap();
        assert!(start > 10 && log.first_segment == start, "{start}, {}", log.first_segment);

        fixture.cluster.lose_disk(1 - leader);
        fixture.cluster.heal();
        fixture.cluster.world.run_for(3 * SECOND);
        checks::wait_full_isr(&fixture.cluster, std::slice::from_ref(&fixture.tp));
        fixture.cluster.stop_broker(leader);
        assert_eq!(fixture.offset(EARLIEST), start);
        fixture.read_all(FetchSource::Leader);

        fixture.alter("retention.ms", "1000");
        fixture.cluster.world.run_for(4 * SECOND);
        assert_eq!(fixture.offset(EARLIEST), fixture.offset(LATEST));
    }
}
