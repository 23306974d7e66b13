//! Changes of the controller quorum (KIP-853), with crashes and network partitions during a change.

use sakia_io::sim::{Crash, Random, sample_seeds};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_quorum::PartitionResult;

use crate::checkers::checks;
use crate::checkers::history::History;
use crate::faults::quorum_changes::{QuorumChange, VOTERS, check, join, operate, replicas, voter_ids, wait_for};
use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario::{Fault, Step};
use crate::harness::scenario_builder::{MinIsr, ScenarioBuilder};

fn describe(cluster: &Cluster) -> PartitionResult {
    wait_for(cluster, "a controller responds", |_| true)
}

fn add_voter(cluster: &mut Cluster) {
    let id = join(cluster, &[]);
    operate(cluster, "the voter is added", async move |operator| operator.add(id).await);
}

fn remove_voter(cluster: &Cluster, id: i32) {
    operate(cluster, "the voter is removed", async move |operator| operator.remove(id).await);
}

fn create_topic(cluster: &Cluster, name: &'static str) {
    operate(cluster, "the topic is created", async move |operator| operator.0.create_topic(name, 1, 2, &[]).await);
}

/// Returns a cluster that was created with the static voter 9, and has grown to the voters 9, 10 and 11.
fn grown_cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::started(seed, &ClusterSpec::default());
    create_topic(&cluster, "first");
    add_voter(&mut cluster);
    add_voter(&mut cluster);
    cluster
}

#[test]
fn brokers_follow_a_quorum_in_which_every_configured_controller_was_replaced() {
    let mut cluster = grown_cluster(1);
    add_voter(&mut cluster);
    remove_voter(&cluster, 9);
    cluster.crash_controller(0, Crash::PowerLoss);
    create_topic(&cluster, "second");
    let quorum = describe(&cluster);
    assert_eq!(voter_ids(&quorum), [10, 11, 12].into());
    cluster.crash_controller(usize::try_from(quorum.leader_id - 9).unwrap(), Crash::Kill);
    create_topic(&cluster, "third");
    assert!(cluster.brokers.iter().all(|broker| !broker.is_dead()));
    checks::finish(&mut cluster, &History::new(), &[]);
    check(&cluster);
}

#[test]
fn restarted_broker_finds_the_leader_through_an_observer() {
    let mut cluster = grown_cluster(2);
    remove_voter(&cluster, 9);
    for number in 0..cluster.brokers.len() {
        cluster.crash_broker(number, Crash::Kill);
        cluster.start_broker(number);
    }
    create_topic(&cluster, "second");
}

#[test]
fn removed_controller_cannot_disturb_the_quorum() {
    let mut cluster = Cluster::started(3, &ClusterSpec { controllers: 3, ..ClusterSpec::default() });
    let leader = describe(&cluster).leader_id;
    let number = cluster.controllers.iter().position(|node| node.id != leader).unwrap();
    // The controller is down during its removal, so its own log still lists it as a voter.
    cluster.crash_controller(number, Crash::Kill);
    remove_voter(&cluster, cluster.controllers[number].id);
    let before = describe(&cluster);
    cluster.start_controller(number);
    cluster.world.run_for(5 * SECOND);
    let after = describe(&cluster);
    assert_eq!((after.leader_id, after.leader_epoch), (before.leader_id, before.leader_epoch));
    assert_eq!(after.current_voters.len(), 2);
    check(&cluster);
}

#[test]
fn founder_with_a_lost_disk_rejoins_instead_of_founding_a_second_cluster() {
    for seed in sample_seeds(1..=3) {
        let mut cluster = grown_cluster(seed);
        let lost = replicas(&describe(&cluster), 9).next().unwrap().replica_directory_id;
        cluster.lose_controller_disk(0);
        create_topic(&cluster, "second");
        cluster.start_controller(0);
        wait_for(&cluster, "the founder votes with its new disk", move |quorum| {
            quorum.current_voters.iter().any(|voter| voter.replica_id == 9 && voter.replica_directory_id != lost)
        });
        cluster.crash_controller(1, Crash::Kill);
        create_topic(&cluster, "third");
        assert!(cluster.brokers.iter().all(|broker| !broker.is_dead()));
    }
}

#[test]
fn added_voter_with_a_lost_disk_waits_for_the_operator() {
    let mut cluster = grown_cluster(4);
    cluster.lose_controller_disk(2);
    cluster.start_controller(2);
    cluster.world.run_for(3 * SECOND);
    let states: Vec<_> = replicas(&describe(&cluster), 11).cloned().collect();
    let [voter, observer] = &states[..] else { panic!("expected the old and the new disk: {states:?}") };
    assert_ne!(voter.replica_directory_id, observer.replica_directory_id);
    let directory_id = observer.replica_directory_id;
    let added = operate(&cluster, "a response", async move |operator| operator.try_add(11, directory_id).await);
    assert_eq!(added, Some(ErrorCode::DuplicateVoter));
    // The new disk does not count, so the two remaining nodes are no majority.
    cluster.crash_controller(0, Crash::Kill);
    cluster.world.run_for(5 * SECOND);
    assert_eq!(cluster.active_controller(), None);
    cluster.start_controller(0);
    remove_voter(&cluster, 11);
    operate(&cluster, "the voter is added again", async |operator| operator.add(11).await);
    cluster.crash_controller(0, Crash::Kill);
    create_topic(&cluster, "second");
}

#[test]
fn joining_controllers_never_found_a_cluster() {
    let mut cluster = Cluster::started(5, &ClusterSpec::default());
    cluster.crash_controller(0, Crash::Kill);
    for _ in 0..2 {
        join(&mut cluster, &[("controller.quorum.auto.join.enable", "true")]);
    }
    cluster.world.run_for(10 * SECOND);
    assert_eq!(cluster.active_controller(), None);
    cluster.start_controller(0);
    wait_for(&cluster, "both have joined", |quorum| voter_ids(quorum) == [9, 10, 11].into());
    // A controller asks for a vote until it has learned that it has one.
    cluster.world.run_for(SECOND);
    remove_voter(&cluster, 11);
    cluster.world.run_for(5 * SECOND);
    assert_eq!(voter_ids(&describe(&cluster)), [9, 10].into(), "a removed voter must not join again by itself");
}

#[test]
fn new_controllers_with_an_extended_voter_list_join_the_existing_cluster() {
    let mut cluster = Cluster::started(6, &ClusterSpec::default());
    let voters = "9@control:9093,10@control10:9093,11@control11:9093";
    for number in [(); 2].map(|()| cluster.new_controller(&[(VOTERS, voters)])) {
        cluster.start_controller(number);
    }
    check(&cluster);
    assert_eq!(voter_ids(&describe(&cluster)), [9].into());
}

#[test]
fn voter_keeps_its_vote_at_a_new_address() {
    let mut cluster = grown_cluster(7);
    cluster.crash_controller(2, Crash::Kill);
    let moved = [("listeners", "CONTROLLER://:9099"), ("advertised.listeners", "CONTROLLER://control11:9099")];
    cluster.controllers[2].set_properties(&moved);
    cluster.start_controller(2);
    create_topic(&cluster, "second");
    check(&cluster);
    cluster.crash_controller(0, Crash::Kill);
    create_topic(&cluster, "third");
}

#[test]
#[ignore = "slow"]
fn faults_during_a_change_of_the_voters_lose_nothing() {
    let faults = [Fault::KillActiveController, Fault::IsolateActiveController, Fault::KillEverything];
    for seed in sample_seeds(1..=9) {
        let mut random = Random::seeded(seed);
        let mut builder = ScenarioBuilder::new(3, MinIsr::Two).controllers(3);
        // Each fault starts while the preceding change is on its way through the log.
        for (at, change, delay) in [(1200, QuorumChange::Add, 0..400), (3600, QuorumChange::RemoveLeader, 0..12)] {
            let fault_at = at + random.within(delay);
            builder = builder.at(at, Step::ChangeQuorum(change)).during(fault_at..at + 1500, random.pick(&faults));
        }
        builder.run(seed);
    }
}
