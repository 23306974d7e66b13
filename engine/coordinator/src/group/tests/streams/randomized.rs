//! Runs streams groups with random joins, leaves, crashes, lost responses, changed topics and coordinator restarts.

use std::collections::BTreeSet;

use sakia_protocol::messages::streams_group_heartbeat::EndpointToPartitions;

use super::*;
use crate::group::streams::task::{Role, TaskReplica, TaskReplicas, by_subtopology, of_subtopology};

const CLIENTS: usize = 6;
const PROCESSES: usize = 3;

/// A stream thread, which starts tasks at once but takes its time to stop them.
#[derive(Default)]
struct Client {
    member_id: String,
    instance_id: Option<String>,
    process: u16,
    epoch: i32,
    /// The tasks of the last response.
    assigned: TaskReplicas,
    running: TaskReplicas,
    /// What the coordinator knows to be running. As in Kafka's client, any error resets it.
    reported: Option<TaskReplicas>,
    endpoint_epoch: i32,
    endpoints: Vec<EndpointToPartitions>,
}

impl Client {
    /// Every other client is a static member.
    fn new(position: usize, step: usize, random: &mut Random) -> Self {
        Self {
            member_id: format!("{position}-{step}"),
            instance_id: position.is_multiple_of(2).then(|| position.to_string()),
            process: u16::try_from(random.below(PROCESSES)).unwrap(),
            ..Self::default()
        }
    }

    fn request(&self) -> Request {
        let mut request = heartbeat(&self.member_id, self.epoch);
        if self.epoch == 0 {
            request = joining(&self.member_id);
            request.process_id = Some(self.process.to_string());
            request.user_endpoint = endpoint(self.process);
        } else if self.reported.as_ref() != Some(&self.running) {
            request.active_tasks = Some(by_subtopology(&self.running, Role::Active));
            request.standby_tasks = Some(by_subtopology(&self.running, Role::Standby));
            request.warmup_tasks = Some(Vec::new());
        }
        Request { instance_id: self.instance_id.clone(), endpoint_information_epoch: self.endpoint_epoch, ..request }
    }

    fn heartbeat(&mut self, harness: &mut Harness, is_response_lost: bool) {
        let (response, _) = exchange(harness, 1, self.request());
        self.reported = None;
        match ErrorCode::from_wire(response.error_code) {
            _ if is_response_lost => {}
            ErrorCode::None => self.apply(response),
            ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId => self.abandon(),
            other => panic!("unexpected error {other:?}: {response:?}"),
        }
    }

    fn apply(&mut self, response: Response) {
        self.reported = Some(self.running.clone());
        self.epoch = response.member_epoch;
        self.endpoint_epoch = response.endpoint_information_epoch;
        if let Some(endpoints) = response.partitions_by_user_endpoint {
            self.endpoints = endpoints;
        }
        let Some((active, standby)) = response.active_tasks.zip(response.standby_tasks) else { return };
        self.assigned = active.iter().flat_map(|ids| of_subtopology(ids, Role::Active)).collect();
        self.assigned.extend(standby.iter().flat_map(|ids| of_subtopology(ids, Role::Standby)));
        for replica in &self.assigned {
            if !self.running.contains(&TaskReplica { role: Role::Active, task: replica.task.clone() }) {
                self.running.retain(|other| other.task != replica.task);
                self.running.insert(replica.clone());
            }
        }
    }

    fn finish_revocation(&mut self) {
        self.running = self.assigned.clone();
    }

    fn abandon(&mut self) {
        self.epoch = 0;
        self.assigned.clear();
        self.running.clear();
    }

    /// The leave fails if the client is not a member, which makes no difference to it.
    fn leave(&self, harness: &mut Harness) {
        let epoch = if self.instance_id.is_some() { -2 } else { -1 };
        exchange(harness, 1, Request { instance_id: self.instance_id.clone(), ..heartbeat(&self.member_id, epoch) });
    }
}

/// Advances the clock. A client whose member has timed out stops its tasks, as its own timeouts would make it.
fn advance(harness: &mut Harness, clients: &mut [Client], millis: u64) {
    harness.advance_to(harness.now + millis);
    let members = describe(harness).members;
    let is_member = |client: &Client| members.iter().any(|member| member.member_id == client.member_id);
    clients.iter_mut().filter(|client| !is_member(client)).for_each(Client::abandon);
}

fn assert_exclusive(clients: &[Client], seed: u64) {
    let mut active = BTreeSet::new();
    let mut held = BTreeSet::new();
    for client in clients {
        for TaskReplica { role, task } in &client.running {
            assert!(*role == Role::Standby || active.insert(task), "seed {seed}: {task:?} is active twice");
            assert!(held.insert((client.process, task)), "seed {seed}: a process has {task:?} twice");
        }
    }
}

#[test]
fn tasks_are_never_shared_and_the_group_converges() {
    for seed in 0..13 {
        let mut random = Random::new(seed);
        let mut harness = prepared(Harness::new());
        let mut partitions = 4;
        let mut standbys = 1;
        harness.metadata.config.lock().unwrap().assignment_interval = ms(seed % 2 * 1000);
        let mut clients: Vec<Client> = (0..CLIENTS).map(|position| Client::new(position, 0, &mut random)).collect();
        for step in 1..400 {
            let position = random.below(CLIENTS);
            let client = &mut clients[position];
            match random.below(100) {
                0..55 => client.heartbeat(&mut harness, random.below(6) == 0),
                55..80 => client.finish_revocation(),
                80..85 => {
                    // Only a dynamic member crashes, because a static one would lock out its successor.
                    if client.instance_id.is_some() || random.below(3) > 0 {
                        client.leave(&mut harness);
                    }
                    *client = Client::new(position, step, &mut random);
                }
                85..95 => advance(&mut harness, &mut clients, [500, 2000, 20_000][random.below(3)]),
                95..98 => harness.restart(),
                98 => {
                    standbys = random.below(3);
                    configure(&harness, |config| config.standby_replicas = standbys);
                }
                _ => {
                    partitions += 1;
                    harness.set_topic("t", 1, partitions);
                    client.heartbeat(&mut harness, false);
                    harness.set_topic("log", 2, partitions);
                }
            }
            assert_exclusive(&clients, seed);
        }
        for _ in 0..20 {
            for position in 0..CLIENTS {
                clients[position].heartbeat(&mut harness, false);
                assert_exclusive(&clients, seed);
                clients[position].finish_revocation();
            }
            advance(&mut harness, &mut clients, 5000);
        }
        let group = describe(&mut harness);
        assert_eq!((group.group_state.as_str(), group.members.len()), ("Stable", CLIENTS), "seed {seed}");
        let processes: BTreeSet<u16> = clients.iter().map(|client| client.process).collect();
        let replicas = usize::try_from(partitions).unwrap() * processes.len().min(1 + standbys);
        assert_eq!(clients.iter().map(|client| client.running.len()).sum::<usize>(), replicas, "seed {seed}");
        let probe = Request { endpoint_information_epoch: -1, ..clients[0].request() };
        let endpoints = respond(&mut harness, probe).partitions_by_user_endpoint.unwrap();
        assert!(clients.iter().all(|client| client.endpoints == endpoints), "seed {seed}");
    }
}
