//! A randomized test in which consumers of both protocols join, leave, crash and lose responses, while appends are
//! delayed or fail and the coordinator is reloaded from a compacted log.
//!
//! No partition may ever have two consumers, and the group must converge once the faults stop.

use std::collections::BTreeSet;

use super::*;

/// The session timeout of both protocols. A consumer stops consuming when it has had no response for this long.
const SESSION_MS: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Debug, Default)]
enum Protocol {
    #[default]
    Consumer,
    Eager,
    Cooperative,
}

/// The next request of a classic consumer.
#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Join,
    Sync(Vec<SyncGroupRequestAssignment>),
    Heartbeat,
}

#[derive(Clone, Debug, Default)]
struct Client {
    is_running: bool,
    protocol: Protocol,
    instance_id: Option<String>,
    member_id: String,
    epoch: i32,
    owned: Vec<i32>,
    phase: Phase,
    /// The request in flight, and when it was sent.
    waiting: Option<(Ticket, u64)>,
    session_ends: u64,
}

impl Client {
    fn next_request(&mut self) -> GroupRequestBody {
        let group_id = GROUP.to_owned();
        let member_id = self.member_id.clone();
        let group_instance_id = self.instance_id.clone();
        let generation_id = self.epoch;
        match (self.protocol, &self.phase) {
            (Protocol::Consumer, _) => GroupRequestBody::ConsumerHeartbeat(ConsumerGroupHeartbeatRequest {
                instance_id: group_instance_id,
                rebalance_timeout_ms: 60_000,
                ..owning(&member_id, self.epoch, &self.owned)
            }),
            (protocol, Phase::Join) => {
                self.owned.retain(|_| protocol == Protocol::Cooperative);
                let request = classic_joining(&member_id, group_instance_id.as_deref(), &self.owned);
                GroupRequestBody::Join { version: 9, request }
            }
            (_, Phase::Sync(assignments)) => GroupRequestBody::Sync(SyncGroupRequest {
                group_id,
                generation_id,
                member_id,
                group_instance_id,
                assignments: assignments.clone(),
                ..Default::default()
            }),
            (_, Phase::Heartbeat) => {
                GroupRequestBody::Heartbeat(HeartbeatRequest { group_id, generation_id, member_id, group_instance_id })
            }
        }
    }

    fn receive(&mut self, response: GroupResponse, sent: u64, partitions: i32) {
        let error_code = match &response {
            GroupResponse::ConsumerHeartbeat(response) => response.error_code,
            GroupResponse::Join(response) => response.error_code,
            GroupResponse::Sync(response) => response.error_code,
            GroupResponse::Heartbeat(response) => response.error_code,
            other => panic!("unexpected {other:?}"),
        };
        match (ErrorCode::from_wire(error_code), response) {
            (ErrorCode::None, response) => {
                self.session_ends = sent + SESSION_MS;
                self.accept(response, partitions);
            }
            (ErrorCode::MemberIdRequired, GroupResponse::Join(response)) => self.member_id = response.member_id,
            (ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable, GroupResponse::Heartbeat(_)) => {}
            (ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable | ErrorCode::RebalanceInProgress, _) => {
                self.phase = Phase::Join;
            }
            (error, _) => {
                self.abandon_partitions();
                if self.protocol != Protocol::Consumer && error != ErrorCode::IllegalGeneration {
                    self.member_id.clear();
                }
            }
        }
    }

    fn abandon_partitions(&mut self) {
        self.epoch = 0;
        self.owned = Vec::new();
        self.phase = Phase::Join;
    }

    fn accept(&mut self, response: GroupResponse, partitions: i32) {
        match response {
            GroupResponse::ConsumerHeartbeat(response) => {
                let topics = response.assignment.expect("a full request gets the assignment").topic_partitions;
                self.owned = topics.into_iter().flat_map(|topic| topic.partitions).collect();
                self.epoch = response.member_epoch;
            }
            GroupResponse::Join(response) => {
                self.phase = Phase::Sync(lead(&response, partitions));
                self.member_id = response.member_id;
                self.epoch = response.generation_id;
            }
            GroupResponse::Sync(response) => {
                let assigned = assigned_partitions(&response);
                let has_revoked = self.owned.iter().any(|partition| !assigned.contains(partition));
                self.owned = assigned;
                self.phase = if has_revoked { Phase::Join } else { Phase::Heartbeat };
            }
            _ => {}
        }
    }
}

/// Assigns partitions in turn as the leader of a classic group. A partition that another member still owns is withheld.
fn lead(response: &JoinGroupResponse, partitions: i32) -> Vec<SyncGroupRequestAssignment> {
    let owned = response.members.iter().map(|member| {
        let mut r = Reader::new(&member.metadata);
        r.i16().and_then(|_| r.array::<String>(0)).and_then(|_| r.nullable_bytes()).unwrap();
        read_partitions(&mut r)
    });
    let owned: Vec<Vec<i32>> = owned.collect();
    let assign = |(position, member_id): (usize, &String)| {
        let is_free = |index: &i32| owned[position].contains(index) || !owned.iter().any(|owned| owned.contains(index));
        let share: Vec<i32> = (0..partitions).skip(position).step_by(owned.len()).filter(is_free).collect();
        classic_assignment(member_id, &share, None)
    };
    response.members.iter().map(|member| &member.member_id).enumerate().map(assign).collect()
}

struct Workload {
    harness: Harness,
    random: Random,
    clients: Vec<Client>,
    partitions: i32,
    has_faults: bool,
    unanswered: BTreeSet<Ticket>,
}

impl Workload {
    fn new(seed: u64) -> Self {
        let mut harness = Harness::new();
        let config = EffectiveGroupConfig {
            session_timeout: ms(SESSION_MS),
            assignment_interval: ms(seed % 2 * 1000),
            ..harness.metadata.group_config(GroupType::Consumer, GROUP)
        };
        harness.metadata.consumer_config.lock().unwrap().allows_downgrade = !seed.is_multiple_of(5);
        *harness.metadata.config.lock().unwrap() = config;
        harness.pause_appends();
        harness.set_topic("t", 1, 12);
        let clients = vec![Client::default(); 4];
        let unanswered = BTreeSet::new();
        Self { harness, random: Random::new(seed), clients, partitions: 12, has_faults: true, unanswered }
    }

    fn send(&mut self, body: GroupRequestBody) -> Ticket {
        let ticket = self.harness.send(body);
        self.unanswered.insert(ticket);
        ticket
    }

    fn step(&mut self) {
        let number = self.random.below(self.clients.len());
        match (self.random.below(100), self.has_faults) {
            (0..=2, true) => self.start_or_stop(number),
            (3, true) => self.reload(),
            (4..=5, true) => self.clients[number].waiting = None,
            (6, true) => self.finish_append(Err(ErrorCode::RequestTimedOut)),
            (7..=39, _) => self.finish_append(Ok(())),
            (40..=54, _) => self.harness.advance_to(self.harness.now + 200),
            _ if self.clients[number].is_running && self.clients[number].waiting.is_none() => {
                let request = self.clients[number].next_request();
                self.clients[number].waiting = Some((self.send(request), self.harness.now));
            }
            _ => {}
        }
        if self.harness.needs_reload {
            self.reload();
        }
        for (ticket, response) in std::mem::take(&mut self.harness.responses) {
            assert!(self.unanswered.remove(&ticket), "a request got a second response");
            let client = self.clients.iter_mut().find(|client| client.waiting.is_some_and(|(t, _)| t == ticket));
            if let Some(client) = client {
                let (_, sent) = client.waiting.take().unwrap();
                client.receive(response, sent, self.partitions);
            }
        }
        for client in self.clients.iter_mut().filter(|client| client.session_ends <= self.harness.now) {
            if !client.owned.is_empty() {
                client.abandon_partitions();
                client.waiting = None;
            }
        }
        let owned = self.owned();
        assert!(owned.windows(2).all(|pair| pair[0] != pair[1]), "a partition has two owners: {:#?}", self.clients);
    }

    fn owned(&self) -> Vec<i32> {
        let mut owned: Vec<i32> = self.clients.iter().flat_map(|client| client.owned.clone()).collect();
        owned.sort_unstable();
        owned
    }

    fn start_or_stop(&mut self, number: usize) {
        let client = std::mem::take(&mut self.clients[number]);
        if !client.is_running {
            let protocols = [Protocol::Consumer, Protocol::Consumer, Protocol::Eager, Protocol::Cooperative];
            let protocol = protocols[self.random.below(4)];
            let member_id = if protocol == Protocol::Consumer {
                format!("m{number}-{}", self.harness.ticket)
            } else {
                String::new()
            };
            let instance_id = (number == 0).then(|| "i".to_owned());
            self.clients[number] = Client { is_running: true, protocol, member_id, instance_id, ..Client::default() };
        } else if self.random.below(4) == 0 {
            // The client crashes.
        } else if client.protocol == Protocol::Consumer {
            let epoch = if client.instance_id.is_some() { -2 } else { -1 };
            let request = ConsumerGroupHeartbeatRequest {
                instance_id: client.instance_id,
                ..heartbeat(&client.member_id, epoch)
            };
            self.send(GroupRequestBody::ConsumerHeartbeat(request));
        } else if client.instance_id.is_none() {
            let request =
                LeaveGroupRequest { group_id: GROUP.to_owned(), member_id: client.member_id, ..Default::default() };
            self.send(GroupRequestBody::Leave { version: 2, request });
        }
    }

    /// Finishes the oldest append. A failed one may still reach the log.
    fn finish_append(&mut self, result: Result<(), ErrorCode>) {
        let paused = self.harness.paused.as_mut().unwrap();
        if paused.is_empty() {
            return;
        }
        let append = paused.remove(0);
        if result.is_err() && self.random.below(2) == 0 {
            self.harness.log.push(append.clone());
        } else if result.is_err() {
            // An append is lost only with a change of leader, which loses the later ones too.
            self.harness.paused = Some(Vec::new());
            self.harness.needs_reload = true;
        }
        self.harness.finish(append, result);
    }

    /// Replaces the coordinator. Any prefix of the appends in flight survives.
    fn reload(&mut self) {
        let mut in_flight = self.harness.paused.replace(Vec::new()).unwrap();
        in_flight.truncate(self.random.below(in_flight.len() + 1));
        self.harness.log.extend(in_flight);
        if self.random.below(2) == 0 {
            self.harness.replace_log(self.harness.compacted_log());
        }
        let empty = new_coordinator(GroupConfig::default(), self.harness.metadata.clone());
        let resigned = std::mem::replace(&mut self.harness.coordinator, empty).resign();
        self.harness.responses.extend(resigned.responses);
        self.harness.restart();
    }

    fn has_converged(&self) -> bool {
        let sizes = || self.clients.iter().filter(|client| client.is_running).map(|client| client.owned.len());
        let is_balanced = sizes().max().zip(sizes().min()).is_some_and(|(most, least)| most <= least + 1);
        is_balanced && self.owned().into_iter().eq(0..self.partitions)
    }
}

#[test]
fn partitions_never_have_two_owners_and_the_group_converges() {
    let mut upgrades = 0;
    let mut downgrades = 0;
    for seed in 0..100 {
        let run = std::panic::catch_unwind(|| {
            let mut workload = Workload::new(seed);
            (0..2000).for_each(|_| workload.step());
            if !workload.clients[1].is_running {
                workload.start_or_stop(1);
            }
            workload.has_faults = false;
            let converges = (0..10_000).any(|_| {
                workload.step();
                workload.has_converged()
            });
            assert!(converges, "{:#?} {:#?}", workload.clients, workload.harness.coordinator);
            workload.reload();
            assert!(
                workload.harness.responses.iter().map(|(ticket, _)| *ticket).collect::<BTreeSet<_>>()
                    == workload.unanswered
            );
            workload.harness.events
        });
        for event in run.unwrap_or_else(|_| panic!("seed {seed} failed")) {
            upgrades += usize::from(matches!(event, GroupCommand::LogConversion { group_type: "consumer", .. }));
            downgrades += usize::from(matches!(event, GroupCommand::LogConversion { group_type: "classic", .. }));
        }
    }
    assert!(upgrades > 100 && downgrades > 100, "only {upgrades} upgrades and {downgrades} downgrades were tested");
}
