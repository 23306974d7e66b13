//! Planned leadership transfers: preferred leader elections and clean restarts must not lose any acknowledged record,
//! even with acks=1.

use std::time::Duration;

use sakia_io::sim::{Random, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use usize_cast::IntoUsize;

use crate::checkers::checks;
use crate::checkers::history::TopicPartition;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::Fault;
use crate::harness::scenario_builder::{Load, MinIsr, ScenarioBuilder};

/// Restarts three brokers one at a time, with acks=1 producers and continuous preferred leader elections.
pub fn rolling_restart(random: &mut Random) -> ScenarioBuilder {
    let mut builder = ScenarioBuilder::new(3, MinIsr::One).planned().load(Load {
        leader_writers: 2,
        in_flight: 3,
        pause: Duration::from_millis(1)..Duration::from_millis(random.within(3..20)),
        ..Load::default()
    });
    for broker in 0..3 {
        let stops = 700 + 2400 * broker + random.within(0..400);
        let number = broker.into_usize();
        builder = builder.during(stops..stops + random.within(100..900), &Fault::StopCleanly(number));
    }
    builder
}

#[test]
#[ignore = "slow"]
fn planned_transfer_loses_no_acks_1_records() {
    for seed in sample_seeds(1..=12) {
        rolling_restart(&mut Random::seeded(seed)).run(seed);
    }
}

/// Creates a topic, restarts the first broker, and waits until all replicas are in sync again.
fn after_a_restart(interval: &str) -> (Cluster, Vec<TopicPartition>) {
    let configs = vec![("leader.imbalance.check.interval.seconds", interval.to_owned())];
    let mut cluster = Cluster::started(7, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.create_topic("orders", 6, 2, &[]);
    let partitions: Vec<TopicPartition> = (0..6).map(|partition| ("orders".to_owned(), partition)).collect();
    checks::wait_full_isr(&cluster, &partitions);
    cluster.stop_broker(0);
    cluster.start_broker(0);
    checks::wait_full_isr(&cluster, &partitions);
    (cluster, partitions)
}

fn elections(cluster: &Cluster) -> u64 {
    cluster.controllers[0].metric("kafka_controller_controllerstats_leaderelectionrateandtimems_count", "")
}

fn imbalance(cluster: &Cluster) -> u64 {
    cluster.controllers[0].metric("kafka_controller_kafkacontroller_preferredreplicaimbalancecount", "")
}

#[test]
fn leadership_returns_to_preferred_replica_automatically() {
    let (cluster, partitions) = after_a_restart("5");
    cluster.world.run_for(Duration::from_secs(1));
    let balanced = cluster.world.run_until(Duration::from_secs(10), |_| imbalance(&cluster) == 0);
    balanced.expect("the controller should rebalance every 5 seconds");
    let leaders: Vec<usize> = partitions.iter().map(|tp| checks::leader_of(&cluster, tp)).collect();
    assert_eq!(leaders.iter().filter(|leader| **leader == 0).count(), 3, "{leaders:?}");
}

#[test]
fn preferred_leader_election_reports_moved_partitions() {
    let (cluster, _) = after_a_restart("300");
    cluster.world.run_for(Duration::from_secs(1));
    assert_eq!(imbalance(&cluster), 3, "one broker should lead all partitions");
    let before = elections(&cluster);
    assert!(before >= 3, "{before} elections");
    for expected in [3, 0] {
        let results = cluster.with_client("admin", async move |kafka| kafka.elect_preferred().await);
        let results = results.expect("request should succeed");
        assert_eq!(results.len(), expected, "partitions that already have their preferred leader should be omitted");
        assert!(results.iter().all(|result| result.error_code == ErrorCode::None.code()), "{results:?}");
    }
    cluster.world.run_for(Duration::from_secs(2));
    assert_eq!(elections(&cluster), before + 3, "each leader change should be counted once");
}
