//! Replication throttles (KIP-73): the rate of a throttled move, and what a throttle must not delay.

use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;

use crate::faults::config_changes::ConfigChange;
use crate::harness::SECOND;
use crate::tests::admin::dynamic_config::try_alter;
use crate::tests::placement::fill::{Configs, Copied, Fixture};
use crate::tests::seeds::sample_cases;

const LEADER_RATE: &str = "leader.replication.throttled.rate";
const FOLLOWER_RATE: &str = "follower.replication.throttled.rate";
const LEADER_REPLICAS: &str = "leader.replication.throttled.replicas";
const FOLLOWER_REPLICAS: &str = "follower.replication.throttled.replicas";

const ALL_REPLICAS: Configs = &[(LEADER_REPLICAS, "*"), (FOLLOWER_REPLICAS, "*")];
const PATHS: [(&str, &str); 2] = [("remote.wal.storage.enable", "false"), ("remote.wal.storage.enable", "true")];

pub fn set_rate(fixture: &Fixture, broker: i32, name: &'static str, value: Option<&'static str>) {
    assert_eq!(try_alter(fixture, ConfigChange { via: broker, is_per_broker: true, name, value }), ErrorCode::None);
}

/// Adds broker 3 to every partition of a fixture that was created with this assignment.
fn add_third_broker(fixture: &Fixture, assignment: &[&[i32]]) {
    for (tp, replicas) in fixture.partitions.iter().zip(assignment) {
        fixture.reassign(tp, &[replicas, &[3][..]].concat());
    }
}

#[track_caller]
fn assert_rate(copied: Copied, expected: u64, case: &str) {
    let millis = u64::try_from(copied.elapsed.as_millis()).expect("the time fits in u64");
    let rate = (copied.from_brokers + copied.from_buckets) * 1000 / millis;
    assert!(rate.abs_diff(expected) * 10 <= expected, "{case}: {rate} bytes per second: {copied:?}");
}

/// One partition can use the whole rate although it is on one shard, and many partitions share it.
#[test]
#[ignore = "slow"]
fn move_keeps_to_the_rate_of_the_leader_or_of_the_follower() {
    for path in sample_cases(PATHS) {
        for (broker, name) in [(1, LEADER_RATE), (3, FOLLOWER_RATE)] {
            for partitions in [1, 20] {
                let assignment = vec![&[1][..]; partitions];
                let mut fixture = Fixture::new(1, 2, &assignment, &[ALL_REPLICAS, &[path]].concat(), &[]);
                fixture.write(if partitions == 1 { 2400 } else { 120 });
                set_rate(&fixture, broker, name, Some("200000"));
                let started = fixture.world.now();
                add_third_broker(&fixture, &assignment);
                fixture.wait_for_moves();
                let copied = fixture.copied(fixture.world.now() - started);
                assert_rate(copied, 200_000, &format!("{path:?}, {name}, {partitions} partitions"));
                assert_eq!(copied.from_brokers == 0, path == PATHS[1], "{copied:?}");
            }
        }
    }
}

#[test]
fn follower_rate_is_shared_by_all_leaders() {
    for path in sample_cases(PATHS) {
        let assignment = [&[1][..], &[2]].repeat(4);
        let mut fixture = Fixture::new(2, 2, &assignment, &[ALL_REPLICAS, &[path]].concat(), &[]);
        fixture.write(300);
        set_rate(&fixture, 3, FOLLOWER_RATE, Some("200000"));
        add_third_broker(&fixture, &assignment);
        assert_rate(fixture.wait_for_moves(), 200_000, path.1);
    }
}

#[test]
fn changed_rate_and_removed_throttle_apply_at_once() {
    let cases = PATHS.into_iter().flat_map(|path| [(path, (1, LEADER_RATE, "0:1")), (path, (3, FOLLOWER_RATE, "0:3"))]);
    for (path, (broker, name, replicas)) in sample_cases(cases) {
        let list = if name == LEADER_RATE { LEADER_REPLICAS } else { FOLLOWER_REPLICAS };
        let mut fixture = Fixture::new(3, 1, &[&[1], &[1]], &[path, (list, replicas)], &[]);
        fixture.write(2000);
        set_rate(&fixture, broker, name, Some("1"));
        let total = || {
            let copied = fixture.copied(Duration::ZERO);
            copied.from_brokers + copied.from_buckets
        };
        fixture.reassign(&fixture.partitions[1], &[1, 3]);
        assert!(fixture.wait_for_moves().elapsed < SECOND, "{path:?}, {name}: this partition is not listed");
        let unlisted = total();
        fixture.reassign(&fixture.partitions[0], &[1, 3]);
        fixture.world.run_for(5 * SECOND);
        assert!(total() - unlisted < 50_000, "{path:?}, {name}: {} bytes", total() - unlisted);
        set_rate(&fixture, broker, name, Some("200000"));
        fixture.world.run_for(3 * SECOND);
        assert!((500_000..750_000).contains(&(total() - unlisted)), "{path:?}, {name}: {} bytes", total() - unlisted);
        if path == PATHS[0] {
            set_rate(&fixture, broker, name, None);
        } else {
            fixture.alter(list, "");
        }
        assert!(fixture.wait_for_moves().elapsed < SECOND, "{path:?}, {name}");
        fixture.finish();
    }
}

/// The second partition is in sync on broker 3, is listed too, and shares its fetch session and its WAL objects with
/// the first.
#[test]
#[ignore = "slow"]
fn exhausted_throttle_delays_neither_in_sync_replicas_nor_producers() {
    for path in sample_cases(PATHS) {
        let configs = [ALL_REPLICAS, &[path]].concat();
        let mut fixture = Fixture::new(4, 2, &[&[1, 2], &[1, 3]], &configs, &[("replica.lag.time.max.ms", "30000")]);
        fixture.write(1000);
        let partitions = fixture.partitions.clone();
        partitions.iter().for_each(|tp| fixture.start_load(tp));
        let acknowledged_in = |duration| {
            let before = [0, 1].map(|index| fixture.acknowledged(&partitions[index]));
            fixture.world.run_for(duration);
            [0, 1].map(|index| fixture.acknowledged(&partitions[index]) - before[index])
        };
        let undisturbed = acknowledged_in(2 * SECOND);
        set_rate(&fixture, 1, LEADER_RATE, Some("1000"));
        set_rate(&fixture, 3, FOLLOWER_RATE, Some("1000"));
        fixture.reassign(&partitions[0], &[1, 3]);
        // The new replica's buffer for slices that arrive early fills up during this time.
        for _ in 0..4 {
            let throttled = acknowledged_in(2 * SECOND);
            let is_delayed = (0..2).any(|index| throttled[index] * 10 < undisturbed[index] * 9);
            assert!(!is_delayed, "{path:?}: {throttled:?} records instead of {undisturbed:?}");
        }
        let copied = fixture.copied(Duration::ZERO);
        assert!(copied.from_brokers + copied.from_buckets < 100_000, "{path:?}: {copied:?}");
        set_rate(&fixture, 1, LEADER_RATE, Some("300000"));
        set_rate(&fixture, 3, FOLLOWER_RATE, Some("300000"));
        // The replica passes the offset at which the move began long before it has caught up.
        for _ in 0..10 {
            assert!(acknowledged_in(SECOND).iter().all(|records| *records > 0), "{path:?}: writes have stalled");
        }
        fixture.wait_for_moves();
        assert_eq!(fixture.metric("kafka_server_replicamanager_isrshrinks_total", ""), 0, "{path:?}");
        fixture.finish();
    }
}
