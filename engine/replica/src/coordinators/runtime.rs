//! Runs the coordinators of one internal topic on a shard.
//!
//! Invariants:
//! - A coordinator's records are appended in the order in which it produced them.
//! - A coordinator receives nothing until it has replayed its whole log.
//! - An asynchronous result reaches only the coordinator that asked for it, never a successor.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_coordinator::{Append, Clock, Effects, StateMachine, Ticket};
use sakia_io::sync::notify::Notify;
use sakia_io::{OneshotSender, Sender, TaskPriority, now, spawn, timeout, wall_clock_ms};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, TopicIdPartition};
use tracing::debug;

use super::loading::{self, LoadSummary};
use super::writer;
use crate::partition::Partition;
use crate::replica_manager::ReplicaManager;

/// The part of the runtime that is specific to one kind of coordinator.
pub trait CoordinatorHost: Sized + 'static {
    type Machine: StateMachine;

    /// The internal topic that stores the coordinators' state.
    const TOPIC: &'static str;

    /// Whether a load ends only when all replayed records are committed. Otherwise the coordinator can act on records
    /// that a further leader change removes.
    const LOAD_WAITS_FOR_COMMIT: bool;

    fn new_coordinator(&self, epoch: LeaderEpoch) -> Self::Machine;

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
struct LedPartition<M> {
    id: CoordinatorId,
    epoch: LeaderEpoch,
    /// `None` while the coordinator is being loaded.
    coordinator: Option<M>,
}

type Response<H> = <<H as CoordinatorHost>::Machine as StateMachine>::Response;

/// Runs the coordinators of the partitions of [`CoordinatorHost::TOPIC`] that one shard leads.
pub struct CoordinatorRuntime<H: CoordinatorHost> {
    pub(super) host: H,
    pub(super) replicas: Rc<ReplicaManager>,
    /// The runtimes of all shards, by shard number.
    shards: Arc<[Sender<CoordinatorRequest<H::Machine>>]>,
    partitions: RefCell<BTreeMap<TopicIdPartition, LedPartition<H::Machine>>>,
    /// The requests that a coordinator has not responded to yet.
    pending_responses: RefCell<BTreeMap<Ticket, OneshotSender<Response<H>>>>,
    next_ticket: Cell<u64>,
    next_generation: Cell<u64>,
    pub(super) loads: LoadSummary,
    /// The time at which the timer loop wakes up by itself, if any.
    timer: Cell<Option<Duration>>,
    /// Wakes the timer loop when a coordinator has an earlier deadline.
    deadline_changed: Notify,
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
            Some(LedPartition { id, coordinator: Some(_), .. }) => Ok(*id),
            Some(_) => Err(ErrorCode::CoordinatorLoadInProgress),
            None if self.is_about_to_lead(key) => Err(ErrorCode::CoordinatorLoadInProgress),
            None => Err(ErrorCode::NotCoordinator),
        };
        match loaded {
            Ok(id) => {
                let ticket = Ticket(self.next_ticket.replace(self.next_ticket.get() + 1));
                self.pending_responses.borrow_mut().insert(ticket, reply);
                self.update(id, |coordinator, clock| coordinator.handle(ticket, request, clock));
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
        self.partitions.borrow_mut().insert(key, LedPartition { id, epoch, coordinator: None });
        let coordinator = self.host.new_coordinator(epoch);
        spawn(TaskPriority::Foreground, loading::load(self.clone(), partition.clone(), id, coordinator)).detach();
    }

    /// Puts a coordinator into service that has replayed its log, unless it has been superseded.
    pub(super) fn finish_loading(self: &Rc<Self>, id: CoordinatorId, coordinator: H::Machine) {
        if let Some(led) = self.partitions.borrow_mut().get_mut(&id.key).filter(|led| led.id == id) {
            led.coordinator = Some(coordinator);
        }
        self.update(id, StateMachine::finish_loading);
    }

    /// Unloads the partition's coordinator, if it has one, and fails its pending requests.
    pub(super) fn resign(&self, key: TopicIdPartition) {
        let Some(led) = self.partitions.borrow_mut().remove(&key) else { return };
        debug!(topic = H::TOPIC, partition = %key.partition, "unloading coordinator");
        if let Some(coordinator) = led.coordinator {
            self.respond(coordinator.resign().responses);
        }
    }

    /// Returns whether the coordinator is loading or in service.
    pub(super) fn is_current(&self, id: CoordinatorId) -> bool {
        self.partitions.borrow().get(&id.key).is_some_and(|led| led.id == id)
    }

    /// Calls `read` with every coordinator that is in service.
    pub(super) fn for_each(&self, read: impl FnMut(&H::Machine)) {
        self.partitions.borrow().values().filter_map(|led| led.coordinator.as_ref()).for_each(read);
    }

    /// Returns the partitions whose coordinator is in service.
    pub fn loaded_partitions(&self) -> Vec<TopicIdPartition> {
        self.partitions.borrow().iter().filter(|(_, led)| led.coordinator.is_some()).map(|(key, _)| *key).collect()
    }

    /// Calls `read` with the partition's coordinator if it is in service.
    pub fn read<T>(
        &self,
        key: &TopicIdPartition,
        read: impl FnOnce(&H::Machine) -> T,
    ) -> Option<(CoordinatorGeneration, T)> {
        let partitions = self.partitions.borrow();
        let led = partitions.get(key)?;
        Some((CoordinatorGeneration { id: led.id, epoch: led.epoch }, read(led.coordinator.as_ref()?)))
    }

    /// Runs an operation on a coordinator and applies its effects. Does nothing if the coordinator is not in service.
    pub(super) fn update(
        self: &Rc<Self>,
        id: CoordinatorId,
        operation: impl FnOnce(&mut H::Machine, Clock) -> Effects<H::Machine>,
    ) {
        let mut partitions = self.partitions.borrow_mut();
        let Some(led) = partitions.get_mut(&id.key).filter(|led| led.id == id) else { return };
        let Some(coordinator) = &mut led.coordinator else { return };
        let effects = operation(coordinator, Clock { now: now().as_duration(), wall_ms: wall_clock_ms() });
        let deadline = coordinator.next_deadline();
        let epoch = led.epoch;
        drop(partitions);
        if deadline.is_some_and(|deadline| self.timer.get().is_none_or(|timer| deadline < timer)) {
            self.deadline_changed.notify();
        }
        self.respond(effects.responses);
        if effects.reload {
            self.resign(id.key);
            if let Some(partition) = self.replicas.partition(&id.key) {
                self.maybe_start_loading(&partition, epoch);
            }
            return;
        }
        effects.appends.into_iter().for_each(|append| self.append(id, &append));
        effects.commands.into_iter().for_each(|command| H::execute(self, id, command));
    }

    /// Runs an operation on every coordinator that is in service.
    pub(super) fn update_all(
        self: &Rc<Self>,
        mut operation: impl FnMut(&mut H::Machine, Clock) -> Effects<H::Machine>,
    ) {
        let ids: Vec<CoordinatorId> = self.partitions.borrow().values().map(|led| led.id).collect();
        ids.into_iter().for_each(|id| self.update(id, &mut operation));
    }

    fn respond(&self, responses: Vec<(Ticket, Response<H>)>) {
        for (ticket, response) in responses {
            if let Some(reply) = self.pending_responses.borrow_mut().remove(&ticket) {
                let _ = reply.send(response);
            }
        }
    }

    /// Submits the append immediately, which preserves the order of appends, and waits for the commit in a separate
    /// task.
    fn append(self: &Rc<Self>, id: CoordinatorId, append: &Append<<H::Machine as StateMachine>::Record>) {
        let runtime = self.clone();
        let number = append.number;
        let committed = writer::append_to_log(&self.replicas, id.key, append);
        spawn(TaskPriority::Foreground, async move {
            let result = committed.await;
            if let Err(code) = result {
                let partition = id.key.partition;
                debug!(topic = H::TOPIC, %partition, code = code.name(), "failed to commit coordinator records");
            }
            runtime.update(id, |coordinator, clock| coordinator.append_finished(number, result, clock));
        })
        .detach();
    }

    /// Fires the coordinators' timers as they expire.
    pub async fn run_timer_loop(self: Rc<Self>) {
        loop {
            let mut deadline = None;
            self.for_each(|coordinator| deadline = deadline.into_iter().chain(coordinator.next_deadline()).min());
            self.timer.set(deadline);
            match deadline {
                None => self.deadline_changed.wait().await,
                Some(deadline) => {
                    let remaining = deadline.saturating_sub(now().as_duration());
                    let _ = timeout(remaining, self.deadline_changed.wait()).await;
                }
            }
            if deadline.is_some_and(|deadline| now().as_duration() >= deadline) {
                self.update_all(StateMachine::on_timer);
            }
        }
    }
}
