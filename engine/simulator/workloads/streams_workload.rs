//! A streams group (KIP-1071) whose members take their time to give up tasks, crash and return.
//!
//! It checks I16 (docs/design/invariants.md): an active task never has two owners. A member may have been removed from
//! the group without knowing it, so an ownership counts only once the member has reached a later epoch.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use sakia_io::sim::Random;
use sakia_io::{Instant, now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, Subtopology, TaskIds, TopicInfo, Topology,
};
use tracing::debug;

use crate::checkers::coverage::{self, Check};
use crate::checkers::history::History;
use crate::harness::MS;
use crate::harness::client::{ClientError, KafkaClient, REQUEST_TIMEOUT, check_error_code};
use crate::harness::scenario::{Scenario, Simulation, Topic};

/// Separates the random stream of the streams group from that of the rest of a seed's scenario.
const STREAM: u64 = 0x73_7472_6561_6d73;

const GROUP: &str = "counter";
const SUBTOPOLOGY: &str = "0";
/// The process of each member.
const PROCESSES: [&str; 3] = ["first", "first", "second"];
/// The name under which the progress checker waits for all tasks to run.
const ALL_TASKS: &str = "the tasks of the streams group";

/// Broker configs that let sessions expire and rebalances complete within a run.
const STREAMS_CONFIGS: [(&str, &str); 7] = [
    ("group.streams.initial.rebalance.delay.ms", "100"),
    ("group.streams.session.timeout.ms", "1000"),
    ("group.streams.min.session.timeout.ms", "1000"),
    ("group.streams.heartbeat.interval.ms", "200"),
    ("group.streams.min.heartbeat.interval.ms", "200"),
    ("group.streams.assignment.interval.ms", "100"),
    ("group.streams.num.standby.replicas", "1"),
];

/// Returns whether the random scenario of `seed` has a streams group.
pub fn draws_streams_group(seed: u64) -> bool {
    Random::seeded(seed ^ STREAM).ratio(1, 4)
}

impl Scenario {
    /// Adds a streams group that reads the first topic to a quarter of the scenarios.
    pub fn with_random_streams_group(mut self, seed: u64) -> Self {
        if draws_streams_group(seed) {
            self.spec.configs.extend(STREAMS_CONFIGS.map(|(name, value)| (name, value.to_owned())));
            self.streams_seed = Some(seed ^ STREAM);
        }
        self
    }
}

pub fn start(run: &Simulation, seed: u64, topic: &Topic) {
    let mut random = Random::seeded(seed).fork();
    let owners = Rc::new(Owners::default());
    run.history.progress_checker.watch(ALL_TASKS);
    for (number, process_id) in PROCESSES.into_iter().enumerate() {
        let name = format!("thread{number}");
        let thread = StreamThread {
            kafka: KafkaClient::new(&name, &run.cluster.hosts()),
            name,
            process_id,
            history: run.history.clone(),
            owners: owners.clone(),
            topic: topic.clone(),
            random: random.fork(),
            membership: Membership::default(),
        };
        run.cluster.spawn_awaited(&run.history, thread.run());
    }
}

/// A member's ownership of the active task for one partition.
#[derive(Debug)]
struct Ownership {
    member_id: String,
    partition: i32,
    period: Range<Instant>,
}

#[derive(Default)]
struct Owners {
    proven: RefCell<Vec<Ownership>>,
    /// The start of the latest heartbeat in which each task was confirmed.
    confirmed_at: RefCell<BTreeMap<i32, Instant>>,
}

impl Owners {
    fn add(&self, new: Ownership) {
        let mut proven = self.proven.borrow_mut();
        for other in proven.iter().filter(|it| it.partition == new.partition && it.member_id != new.member_id) {
            coverage::on_check(Check::TaskMoved);
            let is_disjoint = other.period.end <= new.period.start || new.period.end <= other.period.start;
            assert!(is_disjoint, "an active task had two owners: {other:?} and {new:?}");
        }
        proven.push(new);
    }
}

#[derive(Default)]
struct Membership {
    member_id: String,
    epoch: i32,
    /// The active tasks that the member runs, each with the time from which that is unproven.
    running: BTreeMap<i32, Instant>,
    /// The ownerships that have ended in the current epoch.
    ended: Vec<Ownership>,
    assigned: BTreeSet<i32>,
    standbys: Vec<TaskIds>,
}

struct StreamThread {
    name: String,
    process_id: &'static str,
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    owners: Rc<Owners>,
    topic: Topic,
    random: Random,
    membership: Membership,
}

impl StreamThread {
    /// Runs until no client has to make progress any longer, because a member that stopped would cause a rebalance.
    async fn run(mut self) {
        self.restart();
        while !self.history.should_stop.get() || self.history.progress_checker.is_waiting() {
            if let Err(error) = self.heartbeat().await {
                self.on_error(&error);
            }
            if !self.history.should_stop.get() && self.random.ratio(1, 30) {
                self.restart();
            }
            sleep(self.random.duration(&(20 * MS..250 * MS))).await;
        }
    }

    /// Forgets the membership without leaving the group, as after a crash.
    fn restart(&mut self) {
        let member_id = format!("{}-{:x}", self.name, self.random.next_u64());
        self.membership = Membership { member_id, ..Membership::default() };
    }

    /// A heartbeat without a response may still arrive, and report tasks that are outdated by then.
    fn on_error(&mut self, error: &ClientError) {
        debug!(self.membership.member_id, ?error, "a heartbeat failed");
        match error {
            ClientError::Code(
                ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch | ErrorCode::GroupIdNotFound,
            )
            | ClientError::NoResponse(_) => self.restart(),
            ClientError::Code(code) => {
                assert!(code.is_retriable(), "a heartbeat of the streams group failed with {code}")
            }
            ClientError::NoLeader => {}
        }
    }

    async fn heartbeat(&mut self) -> Result<(), ClientError> {
        let coordinator = self.kafka.coordinator(GROUP).await.map_err(|_| ClientError::NoLeader)?;
        if self.random.ratio(1, 2) {
            self.close_revoked_tasks();
        }
        let sent_at = now();
        let response = coordinator.call(&self.request(), 1, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        let membership = &mut self.membership;
        if std::mem::replace(&mut membership.epoch, response.member_epoch) < response.member_epoch {
            for (&partition, since) in &mut membership.running {
                let period = std::mem::replace(since, sent_at)..sent_at;
                membership.ended.push(Ownership { member_id: membership.member_id.clone(), partition, period });
            }
            membership.ended.drain(..).for_each(|ownership| self.owners.add(ownership));
        }
        if let (Some(active), Some(standbys)) = (response.active_tasks, response.standby_tasks) {
            membership.assigned = active.into_iter().flat_map(|ids| ids.partitions).collect();
            membership.standbys = standbys;
        }
        let mut confirmed_at = self.owners.confirmed_at.borrow_mut();
        for &partition in &membership.assigned {
            membership.running.entry(partition).or_insert_with(now);
            confirmed_at.insert(partition, sent_at);
        }
        if let Some(oldest) = (0..self.topic.partitions).map(|partition| confirmed_at.get(&partition)).min().flatten() {
            self.history.progress_checker.on_success(ALL_TASKS, *oldest);
        }
        Ok(())
    }

    fn close_revoked_tasks(&mut self) {
        let Membership { member_id, running, ended, assigned, .. } = &mut self.membership;
        let revoked = running.extract_if(.., |partition, _| !assigned.contains(partition));
        ended.extend(revoked.map(|(partition, since)| Ownership {
            member_id: member_id.clone(),
            partition,
            period: since..now(),
        }));
    }

    fn request(&self) -> StreamsGroupHeartbeatRequest {
        let Membership { member_id, epoch, running, standbys, .. } = &self.membership;
        let active = TaskIds { subtopology_id: SUBTOPOLOGY.to_owned(), partitions: running.keys().copied().collect() };
        let subtopology = Subtopology {
            subtopology_id: SUBTOPOLOGY.to_owned(),
            source_topics: vec![self.topic.name.clone()],
            state_changelog_topics: vec![TopicInfo { name: format!("{GROUP}-changelog"), ..Default::default() }],
            ..Default::default()
        };
        // A task that is being demoted becomes a standby only when it has been closed.
        let mut standbys = standbys.clone();
        standbys.iter_mut().for_each(|ids| ids.partitions.retain(|partition| !running.contains_key(partition)));
        StreamsGroupHeartbeatRequest {
            group_id: GROUP.to_owned(),
            member_id: member_id.clone(),
            member_epoch: *epoch,
            rebalance_timeout_ms: 300_000,
            topology: (*epoch == 0).then(|| Topology { epoch: 0, subtopologies: vec![subtopology] }),
            active_tasks: Some(if running.is_empty() { Vec::new() } else { vec![active] }),
            standby_tasks: Some(standbys),
            warmup_tasks: Some(Vec::new()),
            process_id: Some(self.process_id.to_owned()),
            ..Default::default()
        }
    }
}
