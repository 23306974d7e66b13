//! Runs the coordinators of one internal topic on a shard.
//!
//! A coordinator cannot yield within a step. For an expensive step, it therefore moves to the blocking pool, and its
//! later events wait in a queue. Such a step delays only its own partition and other expensive steps of the shard.
//!
//! Invariants:
//! - A coordinator receives its events one at a time, in the order in which they arrived.
//! - A coordinator's records are appended in the order in which it produced them.
//! - A coordinator receives nothing until it has replayed its whole log.
//! - An asynchronous result reaches only the coordinator that asked for it, never a successor.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_coordinator::{Clock, Effects, StateMachine, Step, Ticket};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{
    LogRateLimiter, OneshotSender, Sender, TaskPriority, blocking, maybe_yield, now, oneshot, spawn, timeout,
    wall_clock_ms,
};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};
use tracing::{debug, warn};

use super::loading::{self, LoadSummary};
use super::step::{CoordinatorEvent, OperationCost, StepOutcome};
use super::writer::{self, EncodedAppend};
use crate::partition::Partition;
use crate::replica_manager::ReplicaManager;

/// The number of steps that a runtime has on the blocking pool, so that one long step does not hold up the others.
const BLOCKING_STEPS_MAX: usize = 2;

/// The number of queued events after which the requests of closed connections are removed again.
const QUEUE_PRUNE_INTERVAL: usize = 64;

/// The part of the runtime that is specific to one kind of coordinator.
pub trait CoordinatorHost: Sized + 'static {
    type Machine: StateMachine;

    /// What the metrics report about one coordinator.
    type Counts: Clone;

    /// The internal topic that stores the coordinators' state.
    const TOPIC: &'static str;

    /// Whether a load ends only when all replayed records are committed. Otherwise the coordinator can act on records
    /// that a further leader change removes.
    const LOAD_WAITS_FOR_COMMIT: bool;

    fn new_coordinator(&self, epoch: LeaderEpoch) -> Self::Machine;

    /// Returns the counts of a coordinator, without scanning its state.
    fn counts(coordinator: &Self::Machine) -> Self::Counts;

    /// Gives a coordinator what it needs for one step.
    fn begin_step(&self, _coordinator: &mut Self::Machine) {}

    /// Takes back what [`Self::begin_step`] has given. It may be called on any thread.
    fn end_step(_coordinator: &mut Self::Machine) {}

    /// Returns how long an append may take to commit before it is reported to the coordinator as failed.
    fn commit_timeout(&self) -> Duration;

    fn on_committed(&self, _elapsed: Duration) {}

    /// Starts the work that a coordinator has asked for.
    fn execute(
        runtime: &Rc<CoordinatorRuntime<Self>>,
        coordinator: CoordinatorId,
        command: <Self::Machine as StateMachine>::Command,
    );
}

pub struct CoordinatorRequest<M: StateMachine> {
    pub key: TopicIdPartition,
    pub request: M::Request,
    pub reply: OneshotSender<M::Response>,
}

/// Identifies one coordinator among the successive coordinators of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoordinatorId {
    key: TopicIdPartition,
    generation: u64,
}

/// Identifies a coordinator from the loading of its partition until it resigns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoordinatorGeneration {
    id: CoordinatorId,
    pub epoch: LeaderEpoch,
}

/// A partition that this shard leads.
struct LedPartition<H: CoordinatorHost> {
    id: CoordinatorId,
    epoch: LeaderEpoch,
    phase: Phase<H>,
}

impl<H: CoordinatorHost> LedPartition<H> {
    /// Returns the coordinator's next deadline if it is idle. The task of a busy coordinator fires its timers itself.
    fn idle_deadline(&self) -> Option<Duration> {
        if let Phase::Idle(coordinator) = &self.phase { coordinator.next_deadline() } else { None }
    }
}

enum Phase<H: CoordinatorHost> {
    Loading,
    Idle(H::Machine),
    /// A task has taken the coordinator to work through the backlog.
    Busy(Backlog<H>),
}

struct Backlog<H: CoordinatorHost> {
    /// The requests of open connections, the appends in flight and the changes of topics bound the number of events.
    events: VecDeque<CoordinatorEvent<H::Machine>>,
    /// The coordinator's counts before the step that is running.
    counts: H::Counts,
}

fn clock() -> Clock {
    Clock { now: now().as_duration(), wall_ms: wall_clock_ms() }
}

type Response<H> = <<H as CoordinatorHost>::Machine as StateMachine>::Response;

/// Runs the coordinators of the partitions of [`CoordinatorHost::TOPIC`] that one shard leads.
pub struct CoordinatorRuntime<H: CoordinatorHost> {
    pub(super) host: H,
    pub(super) replicas: Rc<ReplicaManager>,
    /// The runtimes of all shards, by shard number.
    shards: Arc<[Sender<CoordinatorRequest<H::Machine>>]>,
    partitions: RefCell<BTreeMap<TopicIdPartition, LedPartition<H>>>,
    /// The requests that a coordinator has not responded to yet.
    pending_responses: RefCell<BTreeMap<Ticket, OneshotSender<Response<H>>>>,
    next_ticket: Cell<u64>,
    next_generation: Cell<u64>,
    pub(super) loads: LoadSummary,
    /// The time at which the timer loop wakes up by itself, if any.
    timer: Cell<Option<Duration>>,
    /// Wakes the timer loop when a coordinator has an earlier deadline.
    deadline_changed: Notify,
    blocking_steps: Rc<Semaphore>,
    oversized_records: LogRateLimiter,
}

impl<H: CoordinatorHost> CoordinatorRuntime<H> {
    pub fn new(host: H, replicas: Rc<ReplicaManager>, shards: Arc<[Sender<CoordinatorRequest<H::Machine>>]>) -> Self {
        Self {
            host,
            replicas,
            shards,
            partitions: RefCell::default(),
            pending_responses: RefCell::default(),
            next_ticket: Cell::new(0),
            next_generation: Cell::new(0),
            loads: LoadSummary::default(),
            timer: Cell::new(None),
            deadline_changed: Notify::default(),
            blocking_steps: Semaphore::new(BLOCKING_STEPS_MAX),
            oversized_records: LogRateLimiter::default(),
        }
    }

    /// Sends a request to the shard that owns its partition, waiting for mailbox capacity. A request for this shard
    /// bypasses the mailbox. Returns `false` if the owning shard has stopped.
    pub async fn deliver(self: &Rc<Self>, request: CoordinatorRequest<H::Machine>) -> bool {
        let owner = self.replicas.placement.owner(&request.key);
        if owner == self.replicas.id {
            self.handle(request);
            return true;
        }
        self.shards[owner.index()].send(request).await.is_ok()
    }

    /// Handles a request for a partition that this shard owns.
    pub fn handle(self: &Rc<Self>, CoordinatorRequest { key, request, reply }: CoordinatorRequest<H::Machine>) {
        let loaded = match self.partitions.borrow().get(&key) {
            Some(LedPartition { phase: Phase::Loading, .. }) => Err(ErrorCode::CoordinatorLoadInProgress),
            Some(led) => Ok(led.id),
            None if self.is_about_to_lead(key) => Err(ErrorCode::CoordinatorLoadInProgress),
            None => Err(ErrorCode::NotCoordinator),
        };
        match loaded {
            Ok(id) => {
                let ticket = Ticket(self.next_ticket.replace(self.next_ticket.get() + 1));
                self.pending_responses.borrow_mut().insert(ticket, reply);
                self.submit(id, CoordinatorEvent::Request(ticket, request));
            }
            Err(error) => {
                let _ = reply.send(H::Machine::error_response(&request, error));
            }
        }
    }

    /// Returns whether the metadata names this broker as the leader of a partition whose log is still being opened.
    ///
    /// FindCoordinator already directs clients here, and librdkafka's admin client crashes on `NOT_COORDINATOR`.
    fn is_about_to_lead(&self, key: TopicIdPartition) -> bool {
        let leader = self.replicas.metadata().leader_of(&key).map(|(leader, _)| leader);
        leader == Some(self.replicas.config.node_id) && self.replicas.partition(&key).is_none()
    }

    /// Starts loading the coordinator if the partition belongs to the host's topic and the epoch is new.
    pub(super) fn maybe_start_loading(self: &Rc<Self>, partition: &Rc<Partition>, epoch: LeaderEpoch) {
        let key = partition.key();
        if partition.topic() != H::TOPIC || self.partitions.borrow().get(&key).is_some_and(|led| led.epoch == epoch) {
            return;
        }
        self.resign(key);
        debug!(topic = H::TOPIC, partition = %key.partition, %epoch, "loading coordinator");
        let id = CoordinatorId { key, generation: self.next_generation.replace(self.next_generation.get() + 1) };
        self.partitions.borrow_mut().insert(key, LedPartition { id, epoch, phase: Phase::Loading });
        let coordinator = self.host.new_coordinator(epoch);
        spawn(TaskPriority::Foreground, loading::load(self.clone(), partition.clone(), id, coordinator)).detach();
    }

    /// Puts a coordinator into service that has replayed its log, unless it has been superseded.
    pub(super) fn finish_loading(self: &Rc<Self>, id: CoordinatorId, coordinator: H::Machine, cost: OperationCost) {
        if let Some(led) = self.partitions.borrow_mut().get_mut(&id.key).filter(|led| led.id == id) {
            led.phase = Phase::Idle(coordinator);
        }
        self.update(id, cost, StateMachine::finish_loading);
    }

    /// Unloads the partition's coordinator, if it has one, and fails its pending requests.
    pub(super) fn resign(self: &Rc<Self>, key: TopicIdPartition) {
        let Some(led) = self.partitions.borrow_mut().remove(&key) else { return };
        debug!(topic = H::TOPIC, partition = %key.partition, "unloading coordinator");
        match led.phase {
            Phase::Loading => {}
            Phase::Idle(coordinator) => self.discard(coordinator),
            // The task that has the coordinator discards it.
            Phase::Busy(backlog) => {
                for event in backlog.events {
                    if let CoordinatorEvent::Request(ticket, request) = event {
                        self.respond([(ticket, H::Machine::error_response(&request, ErrorCode::NotCoordinator))]);
                    }
                }
            }
        }
    }

    fn discard(self: &Rc<Self>, coordinator: H::Machine) {
        if !coordinator.is_expensive(Step::Scan) {
            return self.respond(coordinator.resign().responses);
        }
        let runtime = self.clone();
        let resign = async move { runtime.respond(blocking(move || coordinator.resign().responses).await) };
        spawn(TaskPriority::Foreground, resign).detach();
    }

    /// Returns whether the coordinator is loading or in service.
    pub(super) fn is_current(&self, id: CoordinatorId) -> bool {
        self.partitions.borrow().get(&id.key).is_some_and(|led| led.id == id)
    }

    /// Returns the counts of every coordinator that is in service.
    pub(super) fn counts(&self) -> Vec<H::Counts> {
        let partitions = self.partitions.borrow();
        let counts = partitions.values().filter_map(|led| match &led.phase {
            Phase::Loading => None,
            Phase::Idle(coordinator) => Some(H::counts(coordinator)),
            Phase::Busy(backlog) => Some(backlog.counts.clone()),
        });
        counts.collect()
    }

    /// Returns the partitions whose coordinator is in service.
    pub fn loaded_partitions(&self) -> Vec<TopicIdPartition> {
        let partitions = self.partitions.borrow();
        partitions.iter().filter(|(_, led)| !matches!(led.phase, Phase::Loading)).map(|(key, _)| *key).collect()
    }

    /// Calls `read` with the partition's coordinator if it is in service.
    pub async fn read<T: Send + 'static>(
        self: &Rc<Self>,
        key: &TopicIdPartition,
        cost: OperationCost,
        read: impl FnOnce(&H::Machine) -> T + Send + 'static,
    ) -> Option<(CoordinatorGeneration, T)> {
        let generation =
            self.partitions.borrow().get(key).map(|it| CoordinatorGeneration { id: it.id, epoch: it.epoch })?;
        let (reply, result) = oneshot();
        self.update(generation.id, cost, move |coordinator, _| {
            let _ = reply.send(read(coordinator));
            Effects::default()
        });
        Some((generation, result.await?))
    }

    /// Runs an operation on a coordinator, after its earlier events. Does nothing if the coordinator is not in service.
    pub(super) fn update(
        self: &Rc<Self>,
        id: CoordinatorId,
        cost: OperationCost,
        operation: impl FnOnce(&mut H::Machine, Clock) -> Effects<H::Machine> + Send + 'static,
    ) {
        self.submit(id, CoordinatorEvent::Operation(cost, Box::new(operation)));
    }

    /// Runs an operation on every coordinator that is in service.
    pub(super) fn update_all(
        self: &Rc<Self>,
        cost: OperationCost,
        operation: impl FnOnce(&mut H::Machine, Clock) -> Effects<H::Machine> + Clone + Send + 'static,
    ) {
        let ids: Vec<CoordinatorId> = self.partitions.borrow().values().map(|led| led.id).collect();
        // Many scans that are each cheap enough for the shard would add up, so each gets a task of its own.
        for id in ids {
            let event = CoordinatorEvent::Operation(cost, Box::new(operation.clone()));
            if cost == OperationCost::Constant { self.submit(id, event) } else { self.enqueue(id, event) }
        }
    }

    /// Runs a step at once if it is cheap and the coordinator is idle, and otherwise queues it.
    fn submit(self: &Rc<Self>, id: CoordinatorId, event: CoordinatorEvent<H::Machine>) {
        let mut partitions = self.partitions.borrow_mut();
        let Some(led) = partitions.get_mut(&id.key).filter(|led| led.id == id) else { return };
        if let Phase::Idle(coordinator) = &mut led.phase {
            self.host.begin_step(coordinator);
            if !event.is_expensive(coordinator) {
                let outcome = event.run(coordinator, clock());
                H::end_step(coordinator);
                self.schedule_timer(coordinator);
                drop(partitions);
                let Some(outcome) = self.respond_or_reload(id, outcome) else { return };
                outcome.appends.into_iter().for_each(|append| self.append(id, append));
                outcome.commands.into_iter().for_each(|command| H::execute(self, id, command));
                return;
            }
            H::end_step(coordinator);
        }
        drop(partitions);
        self.enqueue(id, event);
    }

    /// Adds an event to the coordinator's queue, and starts the task for that queue if there is none.
    fn enqueue(self: &Rc<Self>, id: CoordinatorId, event: CoordinatorEvent<H::Machine>) {
        let mut partitions = self.partitions.borrow_mut();
        let Some(led) = partitions.get_mut(&id.key).filter(|led| led.id == id) else { return };
        let mut backlog = match std::mem::replace(&mut led.phase, Phase::Loading) {
            Phase::Loading => return,
            Phase::Busy(backlog) => backlog,
            Phase::Idle(coordinator) => {
                let counts = H::counts(&coordinator);
                spawn(TaskPriority::Foreground, self.clone().run_queue(id, coordinator)).detach();
                Backlog { events: VecDeque::new(), counts }
            }
        };
        let is_request = matches!(event, CoordinatorEvent::Request(..));
        backlog.events.push_back(event);
        if is_request && backlog.events.len().is_multiple_of(QUEUE_PRUNE_INTERVAL) {
            backlog.events.retain(|event| !self.forget_if_abandoned(event));
        }
        led.phase = Phase::Busy(backlog);
    }

    /// Returns whether the event is a request whose sender no longer waits.
    fn forget_if_abandoned(&self, event: &CoordinatorEvent<H::Machine>) -> bool {
        let CoordinatorEvent::Request(ticket, _) = event else { return false };
        let mut pending = self.pending_responses.borrow_mut();
        pending.get(ticket).is_some_and(OneshotSender::is_closed) && pending.remove(ticket).is_some()
    }

    /// Runs the queued steps of a coordinator, and returns it to its partition when there are no more.
    async fn run_queue(self: Rc<Self>, id: CoordinatorId, mut coordinator: H::Machine) {
        let mut has_queued_timer = false;
        while let Some(event) = self.with_backlog(id, |backlog| backlog.events.pop_front()).flatten() {
            if matches!(event, CoordinatorEvent::Timer(_)) {
                has_queued_timer = false;
            }
            let outcome;
            (coordinator, outcome) = self.run_step(coordinator, event).await;
            if let Some(outcome) = self.respond_or_reload(id, outcome) {
                self.apply_yielding(id, outcome).await;
            }
            let is_timer_due = coordinator.next_deadline().is_some_and(|deadline| deadline <= now().as_duration());
            self.with_backlog(id, |backlog| {
                backlog.counts = H::counts(&coordinator);
                // The timer loop skips busy coordinators, so a queue that never drains would delay timers indefinitely.
                if is_timer_due && !has_queued_timer && !backlog.events.is_empty() {
                    backlog.events.push_back(CoordinatorEvent::Timer(clock()));
                    has_queued_timer = true;
                }
            });
            maybe_yield().await;
        }
        if !self.is_current(id) {
            return self.discard(coordinator);
        }
        self.schedule_timer(&coordinator);
        let mut partitions = self.partitions.borrow_mut();
        partitions.get_mut(&id.key).expect("the coordinator is current").phase = Phase::Idle(coordinator);
    }

    fn with_backlog<T>(&self, id: CoordinatorId, access: impl FnOnce(&mut Backlog<H>) -> T) -> Option<T> {
        match self.partitions.borrow_mut().get_mut(&id.key).filter(|led| led.id == id) {
            Some(LedPartition { phase: Phase::Busy(backlog), .. }) => Some(access(backlog)),
            _ => None,
        }
    }

    async fn run_step(
        &self,
        mut coordinator: H::Machine,
        event: CoordinatorEvent<H::Machine>,
    ) -> (H::Machine, StepOutcome<H::Machine>) {
        self.host.begin_step(&mut coordinator);
        let is_expensive = event.is_expensive(&coordinator);
        let run = move |clock| {
            let outcome = event.run(&mut coordinator, clock);
            H::end_step(&mut coordinator);
            (coordinator, outcome)
        };
        if !is_expensive {
            return run(clock());
        }
        let _permit = self.blocking_steps.acquire_one().await;
        let started = clock();
        blocking(move || run(started)).await
    }

    async fn apply_yielding(self: &Rc<Self>, id: CoordinatorId, outcome: StepOutcome<H::Machine>) {
        for append in outcome.appends {
            // A successor may have started to replay the log.
            if !self.is_current(id) {
                return;
            }
            self.append(id, append);
            maybe_yield().await;
        }
        for command in outcome.commands {
            H::execute(self, id, command);
            maybe_yield().await;
        }
    }

    /// Sends the responses of a step. Returns the rest of its outcome, unless the coordinator has to be reloaded.
    fn respond_or_reload(
        self: &Rc<Self>,
        id: CoordinatorId,
        mut outcome: StepOutcome<H::Machine>,
    ) -> Option<StepOutcome<H::Machine>> {
        self.respond(std::mem::take(&mut outcome.responses));
        if !outcome.reload {
            return Some(outcome);
        }
        let epoch = self.partitions.borrow().get(&id.key).filter(|led| led.id == id)?.epoch;
        self.resign(id.key);
        self.maybe_start_loading(&self.replicas.partition(&id.key)?, epoch);
        None
    }

    fn schedule_timer(&self, coordinator: &H::Machine) {
        if coordinator.next_deadline().is_some_and(|deadline| self.timer.get().is_none_or(|timer| deadline < timer)) {
            self.deadline_changed.notify();
        }
    }

    fn respond(&self, responses: impl IntoIterator<Item = (Ticket, Response<H>)>) {
        for (ticket, response) in responses {
            if let Some(reply) = self.pending_responses.borrow_mut().remove(&ticket) {
                let _ = reply.send(response);
            }
        }
    }

    /// Submits the append immediately, which preserves the order of appends, and waits for the commit in a separate
    /// task.
    fn append(self: &Rc<Self>, id: CoordinatorId, append: EncodedAppend) {
        let runtime = self.clone();
        let number = append.number;
        let started = now();
        let committed = writer::append_to_log(&self.replicas, id.key, append, self.host.commit_timeout());
        spawn(TaskPriority::Foreground, async move {
            let result = committed.await;
            let partition = id.key.partition;
            match result {
                Ok(()) => runtime.host.on_committed(now() - started),
                Err(ErrorCode::MessageTooLarge)
                    if runtime.oversized_records.record(1, now().as_duration()).is_some() =>
                {
                    warn!(topic = H::TOPIC, %partition, "a coordinator record is too large to store; split the group");
                }
                Err(code) => {
                    debug!(topic = H::TOPIC, %partition, code = code.name(), "failed to commit coordinator records");
                }
            }
            runtime.submit(id, CoordinatorEvent::AppendFinished(number, result));
        })
        .detach();
    }

    /// Fires the coordinators' timers as they expire.
    pub async fn run_timer_loop(self: Rc<Self>) {
        loop {
            let deadline = self.partitions.borrow().values().filter_map(LedPartition::idle_deadline).min();
            self.timer.set(deadline);
            match deadline {
                None => self.deadline_changed.wait().await,
                Some(deadline) => {
                    let remaining = deadline.saturating_sub(now().as_duration());
                    let _ = timeout(remaining, self.deadline_changed.wait()).await;
                }
            }
            let now = now().as_duration();
            let is_due = |led: &&LedPartition<H>| led.idle_deadline().is_some_and(|deadline| deadline <= now);
            let due: Vec<CoordinatorId> = self.partitions.borrow().values().filter(is_due).map(|led| led.id).collect();
            for id in due {
                self.submit(id, CoordinatorEvent::Timer(clock()));
                maybe_yield().await;
            }
        }
    }
}
