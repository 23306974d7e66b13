//! Changes of the controller quorum (KIP-853): an operator who adds and removes voters, random changes for the
//! generator, and targeted tests with crashes and partitions during a change.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::{Crash, Random, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Uuid;
use sakia_protocol::messages::add_raft_voter::{AddRaftVoterRequest, VoterListener};
use sakia_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, PartitionData, PartitionResult, ReplicaState, TopicData,
};
use sakia_protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;

use crate::checks;
use crate::client::{KafkaClient, REQUEST_TIMEOUT};
use crate::cluster::{Cluster, ClusterSpec};
use crate::history::History;
use crate::scenario::{Fault, RUN_DURATION, Scenario, Simulation, Step};
use crate::scenario_builder::{MinIsr, ScenarioBuilder};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(40);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";
const VOTERS: &str = "controller.quorum.voters";

/// A change of the quorum on the timeline of a scenario. An operator's request is retried until it succeeds.
#[derive(Clone, Copy, Debug)]
pub enum QuorumChange {
    /// Starts a new controller, which an operator makes a voter.
    Add,
    /// Starts a new controller with `controller.quorum.auto.join.enable`.
    AutoJoin,
    /// Removes the leader, unless it is the only voter. It keeps running.
    RemoveLeader,
    /// Removes another voter, if there is one. It keeps running.
    RemoveFollower,
    /// Erases the disk of the controller with this index and restarts it.
    LoseDisk(usize),
}

impl Scenario {
    /// Adds changes of the quorum to a third of the scenarios, without affecting their other random choices.
    pub fn with_random_quorum_changes(mut self, seed: u64) -> Self {
        let mut random = Random::seeded(seed ^ 0x853).fork();
        // A controlled shutdown during a controller failover is not a planned transfer.
        if self.is_planned || !random.ratio(1, 3) {
            return self;
        }
        let additions = [QuorumChange::Add, QuorumChange::AutoJoin];
        let mut changes = vec![*random.pick(&additions)];
        if self.spec.controllers == 3 && random.ratio(1, 3) {
            // With a removal as well, the lost disk could be one of two voters, and the quorum would be lost.
            changes.push(QuorumChange::LoseDisk(random.index(3)));
        } else {
            let any =
                [QuorumChange::Add, QuorumChange::AutoJoin, QuorumChange::RemoveLeader, QuorumChange::RemoveFollower];
            changes.extend((0..random.within(1..4)).map(|_| *random.pick(&any)).collect::<Vec<_>>());
        }
        for (number, change) in changes.into_iter().enumerate() {
            let latest = if number == 0 { RUN_DURATION / 2 } else { RUN_DURATION };
            self.steps.push((random.duration(&(Duration::from_millis(300)..latest)), Step::ChangeQuorum(change)));
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }
}

impl Simulation {
    pub fn change_quorum(&mut self, change: QuorumChange) {
        let operator = Operator::new(&self.cluster);
        match change {
            QuorumChange::Add => {
                let id = join(&mut self.cluster, &[]);
                self.cluster.spawn_awaited(&self.history, async move { operator.add(id).await });
            }
            QuorumChange::AutoJoin => {
                join(&mut self.cluster, &[("controller.quorum.auto.join.enable", "true")]);
            }
            QuorumChange::RemoveLeader | QuorumChange::RemoveFollower => {
                self.cluster.spawn_awaited(&self.history, async move {
                    let quorum = operator.describe().await;
                    let wants_leader = matches!(change, QuorumChange::RemoveLeader);
                    let mut voters = quorum.current_voters.iter().map(|voter| voter.replica_id);
                    if let Some(id) = voters.find(|id| (*id == quorum.leader_id) == wants_leader) {
                        operator.remove(id).await;
                    }
                });
            }
            QuorumChange::LoseDisk(number) => {
                self.cluster.lose_controller_disk(number);
                self.cluster.start_controller(number);
            }
        }
    }
}

/// Asserts that every controller is a voter or an observer and has caught up.
pub fn check(cluster: &Cluster) {
    let ids: Vec<i32> = cluster.controllers.iter().map(|node| node.id).collect();
    wait_for(cluster, "all controllers have caught up", move |quorum| {
        let is_caught_up = |state: &ReplicaState| state.log_end_offset >= quorum.high_watermark;
        ids.iter().all(|id| replicas(quorum, *id).count() == 1 && replicas(quorum, *id).all(is_caught_up))
    });
}

/// Starts a new controller whose bootstrap servers are the existing ones, and returns its ID.
fn join(cluster: &mut Cluster, configs: &[(&str, &str)]) -> i32 {
    let servers = bootstrap_servers(cluster);
    let number = cluster.new_controller(&[&[(VOTERS, ""), (BOOTSTRAP_SERVERS, &servers)], configs].concat());
    cluster.start_controller(number);
    cluster.controllers[number].id
}

fn bootstrap_servers(cluster: &Cluster) -> String {
    cluster.controllers.iter().map(|node| format!("{}:9093", node.machine.name())).collect::<Vec<_>>().join(",")
}

fn replicas(quorum: &PartitionResult, id: i32) -> impl Iterator<Item = &ReplicaState> {
    quorum.current_voters.iter().chain(&quorum.observers).filter(move |state| state.replica_id == id)
}

fn voter_ids(quorum: &PartitionResult) -> BTreeSet<i32> {
    quorum.current_voters.iter().map(|voter| voter.replica_id).collect()
}

/// Sends the requests of `kafka-metadata-quorum` to the brokers.
struct Operator(Rc<KafkaClient>);

impl Operator {
    fn new(cluster: &Cluster) -> Self {
        Self(KafkaClient::new("operator", &cluster.hosts()))
    }

    /// Retries until a controller responds.
    async fn describe(&self) -> PartitionResult {
        let partitions = vec![PartitionData { partition_index: 0 }];
        let topics = vec![TopicData { topic_name: "__cluster_metadata".to_owned(), partitions }];
        let request = DescribeQuorumRequest { topics };
        loop {
            match self.0.any_peer().call(&request, 2, REQUEST_TIMEOUT).await {
                Ok(mut response) if response.error_code == 0 => return response.topics.remove(0).partitions.remove(0),
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn try_add(&self, voter_id: i32, voter_directory_id: Uuid) -> Option<ErrorCode> {
        let listener = VoterListener { name: "CONTROLLER".to_owned(), host: format!("control{voter_id}"), port: 9093 };
        let request = AddRaftVoterRequest {
            timeout_ms: 2000,
            voter_id,
            voter_directory_id,
            listeners: vec![listener],
            ..Default::default()
        };
        let response = self.0.any_peer().call(&request, 1, REQUEST_TIMEOUT).await;
        response.ok().map(|response| ErrorCode::from_wire(response.error_code))
    }

    async fn add(&self, id: i32) {
        loop {
            let quorum = self.describe().await;
            if voter_ids(&quorum).contains(&id) {
                return;
            }
            if let Some(observer) = replicas(&quorum, id).next() {
                self.try_add(id, observer.replica_directory_id).await;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Retries until the controller is no longer a voter, or is the only one.
    async fn remove(&self, voter_id: i32) {
        loop {
            let voters = self.describe().await.current_voters;
            let Some(voter) = voters.iter().find(|voter| voter.replica_id == voter_id && voters.len() > 1) else {
                return;
            };
            let voter_directory_id = voter.replica_directory_id;
            let request = RemoveRaftVoterRequest { cluster_id: None, voter_id, voter_directory_id };
            let response = self.0.any_peer().call(&request, 0, REQUEST_TIMEOUT).await;
            if response.is_ok_and(|response| response.error_code == 0) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn operate<T: 'static>(cluster: &Cluster, what: &str, task: impl AsyncFnOnce(Operator) -> T + 'static) -> T {
    let operator = Operator::new(cluster);
    let done = cluster.world.block_on(&cluster.client_machine, TIMEOUT, async move { task(operator).await });
    done.unwrap_or_else(|stalled| panic!("timed out until {what}: {stalled}"))
}

fn wait_for(cluster: &Cluster, what: &str, condition: impl Fn(&PartitionResult) -> bool + 'static) -> PartitionResult {
    operate(cluster, what, async move |operator| {
        loop {
            let quorum = operator.describe().await;
            if condition(&quorum) {
                return quorum;
            }
            sleep(RETRY_DELAY).await;
        }
    })
}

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
