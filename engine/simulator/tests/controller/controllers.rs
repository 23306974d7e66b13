//! Controller failover in a quorum of three, as seen by brokers and clients.

use std::time::Duration;

use sakia_io::sim::{Crash, World, sample_seeds};
use sakia_protocol::messages::create_topics::{CreatableTopic, CreateTopicsRequest};

use crate::checkers::checks;
use crate::checkers::history::History;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::{Fault, Step};
use crate::harness::scenario_builder::{MinIsr, ScenarioBuilder};

fn create(cluster: &Cluster, name: &'static str, limit: Duration) {
    let kafka = KafkaClient::new("admin", &cluster.hosts());
    let created = cluster.run_client(limit, async move { kafka.create_topic(name, 1, 2, &[]).await });
    created.unwrap_or_else(|stalled| panic!("failed to create topic {name}: {stalled}"));
}

#[test]
fn topic_creation_resumes_within_seconds_of_controller_failover() {
    let mut cluster = Cluster::started(1, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    create(&cluster, "first", Duration::from_secs(10));
    for (name, next) in [("second", "third"), ("fourth", "fifth")] {
        // The active controller gauge is updated once per second.
        cluster.world.run_for(Duration::from_secs(2));
        let active = cluster.active_controller().expect("a controller should be active");
        cluster.crash_controller(active, Crash::Kill);
        create(&cluster, name, Duration::from_secs(4));
        cluster.start_controller(active);
        create(&cluster, next, Duration::from_secs(1));
    }
    checks::finish(&mut cluster, &History::new(), &[]);
}

#[test]
fn admin_request_during_an_election_succeeds_without_a_retry() {
    let mut cluster = Cluster::started(3, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    for delay_ms in (100..1500).step_by(150) {
        cluster.world.run_for(Duration::from_secs(2));
        let active = cluster.active_controller().expect("a controller should be active");
        cluster.crash_controller(active, Crash::Kill);
        cluster.world.run_for(Duration::from_millis(delay_ms));
        let name = format!("after-{delay_ms}-ms");
        let topic = CreatableTopic { name, num_partitions: 1, replication_factor: 1, ..Default::default() };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: false };
        let kafka = KafkaClient::new("admin", &cluster.hosts());
        let call = async move { kafka.any_peer().call(&request, 7, Duration::from_secs(10)).await.unwrap() };
        let response = cluster.run_client(Duration::from_secs(10), call).unwrap();
        assert_eq!(response.topics[0].error_code, 0, "{:?}", response.topics[0]);
        cluster.start_controller(active);
    }
}

#[test]
fn controller_failover_does_not_fence_live_brokers() {
    let mut cluster = Cluster::started(2, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    create(&cluster, "first", Duration::from_secs(10));
    let tp = ("first".to_owned(), 0);
    checks::wait_full_isr(&cluster, std::slice::from_ref(&tp));
    cluster.world.run_for(Duration::from_secs(2));
    let active = cluster.active_controller().expect("a controller should be active");
    cluster.crash_controller(active, Crash::Kill);
    let has_another = |_: &World| cluster.active_controller().is_some();
    cluster.world.run_until(Duration::from_secs(5), has_another).expect("another controller should become active");
    for _ in 0..30 {
        cluster.world.run_for(Duration::from_millis(100));
        assert!(checks::all_in_sync(&cluster, std::slice::from_ref(&tp)), "a broker was fenced");
    }
}

#[test]
#[ignore = "slow"]
fn leader_crash_while_active_controller_is_isolated_loses_no_records() {
    for seed in sample_seeds(1..=4) {
        let builder = ScenarioBuilder::new(3, MinIsr::Two).controllers(3);
        let builder = builder.during(1500..5000, &Fault::IsolateActiveController);
        let builder = builder.at(3000, Step::Inject(Fault::Kill(0))).at(5000, Step::Heal(Fault::Kill(0)));
        builder.during(6000..7000, &Fault::KillActiveController).run(seed);
    }
}
