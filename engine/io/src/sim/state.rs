//! The shared state of a simulation: virtual time, machines, in-flight operations and completions.
//!
//! A shard's driver starts an operation with `begin`. The operation waits in the event queue or the network and then
//! moves to `completed`, which the driver drains in its next turn. The `World` owns the shards and never borrows this
//! state while a shard runs.
//!
//! An operation submitted by a dead shard has no effect and never completes.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use usize_cast::{FromUsize, IntoUsize};

use crate::driver::{Completion, FsCall, Handle, InFlightGuard, Op, OpId, Outcome};
use crate::instant::Instant;
use crate::resolver::Resolver;
use crate::sim::clock::WallClock;
use crate::sim::disk::image::SyncMark;
use crate::sim::disk::{Disk, DiskHang, Inode};
use crate::sim::event_queue::EventQueue;
use crate::sim::name_server::NameServer;
use crate::sim::network::{Endpoint, ListenerId, MachineId, Network, Waiter};
use crate::sim::random::Random;
use crate::sim::slow_deletions::SlowDeletions;
use crate::sim::trace::Trace;

pub(crate) struct MachineState {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    pub(crate) disk: Disk,
    pub(crate) slow_deletions: SlowDeletions,
    pub(crate) clock: WallClock,
    /// The resolver of the machine's process, which lasts for as long as any of its shards.
    pub(crate) resolver: Resolver,
    pub(crate) up: Arc<AtomicBool>,
    /// Whether the machine's processes are suspended, as if by `SIGSTOP`.
    pub(crate) paused: bool,
}

/// The object that a handle number refers to within its shard.
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    File { node: Inode, writable: bool },
    Lock(Inode),
    Listener(ListenerId),
    Stream(Endpoint),
}

pub(crate) enum Pending {
    /// A disk operation, which takes effect when its scheduled event fires.
    Disk {
        op: Op,
        /// The bytes of a write as they were at submission. A write without them uses the bytes at completion.
        snapshot: Option<Vec<u8>>,
        mark: Option<SyncMark>,
    },
    Dial {
        port: Endpoint,
    },
    Accept {
        listener: Handle,
    },
    Receive {
        stream: Handle,
        buffer: BytesMut,
    },
    Send {
        stream: Handle,
        parts: VecDeque<Bytes>,
        in_flight: InFlightGuard,
    },
}

#[derive(Default)]
pub(crate) struct ShardState {
    pub(crate) machine_id: MachineId,
    pub(crate) alive: bool,
    /// Open resources, indexed by handle number.
    pub(crate) resources: Vec<Option<Resource>>,
    free_numbers: Vec<usize>,
    /// Pending operations, indexed by slot.
    pub(crate) pending: Vec<Option<(OpId, Pending)>>,
    /// The pending operations that wait for a disk that hangs.
    hanging: Vec<OpId>,
    /// Whether one of those is a system call on the shard's own thread.
    is_blocked: bool,
    pub(crate) completed: Vec<Completion>,
    /// Blocking closures that are due. The driver runs them while the state is not borrowed.
    pub(crate) closures: Vec<(OpId, Box<dyn FnOnce() + Send>)>,
}

pub(crate) struct State {
    pub(crate) now: Instant,
    pub(crate) random: Random,
    pub(crate) machines: Vec<MachineState>,
    pub(crate) shards: Vec<ShardState>,
    pub(crate) network: Network,
    pub(crate) name_server: NameServer,
    pub(crate) trace: Trace,
    events: EventQueue<Waiter>,
}

impl State {
    pub(crate) fn new(random: &mut Random) -> State {
        State {
            now: Instant::START,
            random: random.fork(),
            machines: Vec::new(),
            shards: Vec::new(),
            network: Network::new(random.fork()),
            name_server: NameServer::new(),
            trace: Trace::new(),
            events: EventQueue::new(),
        }
    }

    pub(crate) fn machine_named(&mut self, name: &str) -> MachineId {
        if let Some(found) = self.machines.iter().position(|machine| machine.name == name) {
            return MachineId(found);
        }
        let number = u8::try_from(self.machines.len() + 1).expect("a simulation supports at most 255 machines");
        let machine_id = MachineId(self.machines.len());
        let address = IpAddr::V4(Ipv4Addr::new(10, 0, 0, number));
        self.name_server.set_addresses(name, vec![address]);
        self.machines.push(MachineState {
            name: name.to_owned(),
            address,
            disk: Disk::new(),
            slow_deletions: SlowDeletions::default(),
            clock: WallClock::new(),
            resolver: self.name_server.new_resolver(machine_id),
            up: Arc::new(AtomicBool::new(true)),
            paused: false,
        });
        machine_id
    }

    pub(crate) fn new_shard(&mut self, machine_id: MachineId) -> usize {
        if self.live_shards(machine_id).is_empty() {
            self.machines[machine_id.0].resolver = self.name_server.new_resolver(machine_id);
        }
        self.shards.push(ShardState { machine_id, alive: true, ..ShardState::default() });
        self.shards.len() - 1
    }

    pub(crate) fn has_completions(&self, shard: usize) -> bool {
        let shard = &self.shards[shard];
        !shard.completed.is_empty() || !shard.closures.is_empty()
    }

    // Event processing.

    pub(crate) fn next_at(&self) -> Option<Instant> {
        [self.events.next_at(), self.network.next_at()].into_iter().flatten().min()
    }

    /// Processes all events that are due.
    pub(crate) fn advance(&mut self) {
        while self.next_at().is_some_and(|next| next <= self.now) {
            while let Some(waiter) = self.events.pop_due(self.now) {
                if !self.hold_if_hanging(waiter) {
                    self.end_disk_operation(waiter);
                }
            }
            self.network.advance(self.now);
            self.retry_woken();
        }
    }

    /// Returns whether a disk operation that is due has to wait for the end of a hang.
    fn hold_if_hanging(&mut self, waiter: Waiter) -> bool {
        let Some(hang) = self.disk(waiter.shard).hang else { return false };
        let shard = &mut self.shards[waiter.shard];
        let Some(Some((id, Pending::Disk { op, .. }))) = shard.pending.get(waiter.op.slot()) else { return false };
        let hangs = match op {
            _ if *id != waiter.op => false,
            Op::Blocking(_) | Op::Size { .. } => false,
            Op::WriteBuffered { .. } => hang == DiskHang::Frozen,
            Op::Read { .. }
            | Op::Sync { .. }
            | Op::Fs(FsCall::ReadFile(..) | FsCall::ListDir(_) | FsCall::Space(_)) => hang == DiskHang::Unresponsive,
            _ => true,
        };
        if hangs {
            shard.is_blocked |= matches!(op, Op::WriteBuffered { .. });
            shard.hanging.push(waiter.op);
        }
        hangs
    }

    pub(crate) fn end_hang(&mut self, machine_id: MachineId) {
        self.machines[machine_id.0].disk.hang = None;
        for shard in self.live_shards(machine_id) {
            self.shards[shard].is_blocked = false;
            for op in std::mem::take(&mut self.shards[shard].hanging) {
                self.events.push(self.now, Waiter { shard, op });
            }
        }
    }

    /// Retries the operations that the network has woken until none are left.
    pub(crate) fn retry_woken(&mut self) {
        let mut woken = Vec::new();
        loop {
            self.network.take_woken(&mut woken);
            if woken.is_empty() {
                return;
            }
            for waiter in woken.drain(..) {
                if let Some(pending) = self.take_pending(waiter) {
                    self.try_network(waiter, pending);
                }
            }
        }
    }

    pub(crate) fn begin(&mut self, shard: usize, id: OpId, op: Op) {
        if !self.shards[shard].alive {
            return;
        }
        let waiter = Waiter { shard, op: id };
        match op {
            Op::Close { number } => {
                self.close(shard, number);
                self.complete(waiter, "close", Outcome::Done(Ok(())));
            }
            Op::Accept { listener } => self.try_network(waiter, Pending::Accept { listener }),
            Op::Connect { address } => self.dial(waiter, address),
            Op::Recv { stream, buffer } => self.try_network(waiter, Pending::Receive { stream, buffer }),
            Op::Send { stream, parts, in_flight } => {
                self.try_network(waiter, Pending::Send { stream, parts: parts.into(), in_flight });
            }
            Op::Shutdown { stream } => {
                let done = self.network.shutdown(self.now, self.stream(shard, &stream));
                self.complete(waiter, "shutdown", Outcome::Done(done));
            }
            op => self.begin_disk_operation(waiter, op),
        }
        self.retry_woken();
    }

    pub(crate) fn complete(&mut self, waiter: Waiter, kind: &'static str, outcome: Outcome) {
        let shard = &mut self.shards[waiter.shard];
        if shard.alive {
            self.trace.operation(self.now, waiter.shard, kind, outcome_word(&outcome));
            shard.completed.push(Completion { id: waiter.op, outcome });
        }
    }

    pub(crate) fn schedule(&mut self, waiter: Waiter, pending: Pending, latency: &Range<Duration>) {
        let latency = self.random.duration(latency) + self.disk(waiter.shard).extra_latency;
        self.events.push(self.now + latency, waiter);
        self.put_pending(waiter, pending);
    }

    /// Makes a disk operation due now. The event for which it was scheduled then finds nothing to complete.
    pub(crate) fn complete_early(&mut self, waiter: Waiter) {
        self.events.push(self.now, waiter);
    }

    pub(crate) fn put_pending(&mut self, waiter: Waiter, pending: Pending) {
        let list = &mut self.shards[waiter.shard].pending;
        let slot = waiter.op.slot();
        if list.len() <= slot {
            list.resize_with(slot + 1, || None);
        }
        assert!(list[slot].is_none(), "slot is already used by an in-flight operation");
        list[slot] = Some((waiter.op, pending));
    }

    /// Removes a pending operation. Returns `None` if it has completed or was cancelled, or if its shard has died.
    pub(crate) fn take_pending(&mut self, waiter: Waiter) -> Option<Pending> {
        let entry = self.shards[waiter.shard].pending.get_mut(waiter.op.slot())?;
        match entry {
            Some((id, _)) if *id == waiter.op => entry.take().map(|(_, pending)| pending),
            _ => None,
        }
    }

    pub(crate) fn add_resource(&mut self, shard: usize, resource: Resource) -> u64 {
        let shard = &mut self.shards[shard];
        let number = shard.free_numbers.pop().unwrap_or_else(|| {
            shard.resources.push(None);
            shard.resources.len() - 1
        });
        shard.resources[number] = Some(resource);
        u64::from_usize(number)
    }

    pub(crate) fn resource(&self, shard: usize, handle: &Handle) -> Resource {
        self.shards[shard].resources[handle.number().into_usize()].expect("handle used after close")
    }

    pub(crate) fn disk(&mut self, shard: usize) -> &mut Disk {
        let machine_id = self.shards[shard].machine_id;
        &mut self.machines[machine_id.0].disk
    }

    /// Passes a resource to another shard, and returns its number there. Returns `None` if either shard has stopped.
    pub(crate) fn move_resource(&mut self, from: usize, number: u64, to: usize) -> Option<u64> {
        if !self.shards[from].alive || !self.shards[to].alive {
            return None;
        }
        let resource = self.take_resource(from, number);
        Some(self.add_resource(to, resource))
    }

    fn take_resource(&mut self, shard: usize, number: u64) -> Resource {
        let number = number.into_usize();
        self.shards[shard].free_numbers.push(number);
        self.shards[shard].resources[number].take().expect("handle closed twice")
    }

    fn close(&mut self, shard: usize, number: u64) {
        match self.take_resource(shard, number) {
            Resource::File { node, .. } => self.disk(shard).close(node),
            Resource::Lock(node) => {
                self.disk(shard).unlock(node);
                self.disk(shard).close(node);
            }
            Resource::Listener(id) => self.network.close_listener(self.now, id),
            Resource::Stream(port) => self.network.close(self.now, port),
        }
    }

    // Shutdown and crashes.

    /// Stops a shard cleanly: applies its in-flight disk operations and closes its files and connections.
    ///
    /// The caller must release its borrow of the state before dropping the returned operations.
    #[must_use]
    pub(crate) fn end_shard(&mut self, shard: usize) -> Vec<Pending> {
        if !self.shards[shard].alive {
            return Vec::new();
        }
        let pending = std::mem::take(&mut self.shards[shard].pending);
        let mut retained = Vec::new();
        for (id, pending) in pending.into_iter().flatten() {
            match pending {
                blocking @ Pending::Disk { op: Op::Blocking(_), .. } => retained.push(blocking),
                disk @ Pending::Disk { .. } => {
                    let waiter = Waiter { shard, op: id };
                    self.put_pending(waiter, disk);
                    self.end_disk_operation(waiter);
                }
                Pending::Dial { port } => self.network.close(self.now, port),
                waiting => retained.push(waiting),
            }
        }
        for number in 0..self.shards[shard].resources.len() {
            if self.shards[shard].resources[number].is_some() {
                self.close(shard, u64::from_usize(number));
            }
        }
        let ended = &mut self.shards[shard];
        ended.alive = false;
        ended.resources.clear();
        ended.completed.clear();
        self.retry_woken();
        retained
    }

    /// Kills all shards of a machine. The caller must release its borrow of the state before dropping the returned
    /// operations.
    #[must_use]
    pub(crate) fn crash(&mut self, machine_id: MachineId, power_lost: bool) -> Vec<Pending> {
        let mut abandoned = Vec::new();
        for shard in self.live_shards(machine_id) {
            for (_, mut operation) in std::mem::take(&mut self.shards[shard].pending).into_iter().flatten() {
                self.abandon_disk_operation(machine_id, shard, &mut operation);
                abandoned.push(operation);
            }
            let dead = &mut self.shards[shard];
            dead.alive = false;
            dead.resources.clear();
            dead.completed.clear();
            for (_, closure) in dead.closures.drain(..) {
                abandoned.push(Pending::Disk { op: Op::Blocking(closure), snapshot: None, mark: None });
            }
        }
        let machine = &mut self.machines[machine_id.0];
        machine.up.store(false, Ordering::Relaxed);
        if power_lost {
            machine.disk.lose_power(&mut self.random);
            self.network.power_off(self.now, machine_id);
        } else {
            machine.disk.kill();
            self.network.kill(self.now, machine_id);
        }
        self.retry_woken();
        abandoned
    }

    pub(crate) fn power_on(&mut self, machine_id: MachineId) {
        self.machines[machine_id.0].up.store(true, Ordering::Relaxed);
        self.machines[machine_id.0].paused = false;
        self.network.power_on(self.now, machine_id);
        self.retry_woken();
    }

    /// Returns whether the shard's machine is paused, or its thread is blocked.
    pub(crate) fn is_paused(&self, shard: usize) -> bool {
        self.shards[shard].is_blocked || self.machines[self.shards[shard].machine_id.0].paused
    }

    pub(crate) fn live_shards(&self, machine_id: MachineId) -> Vec<usize> {
        let of_machine = |shard: &usize| self.shards[*shard].machine_id == machine_id && self.shards[*shard].alive;
        (0..self.shards.len()).filter(of_machine).collect()
    }
}

/// Reduces an outcome to the value that is hashed into the trace.
fn outcome_word(outcome: &Outcome) -> u64 {
    fn of<T>(result: &io::Result<T>, word: impl Fn(&T) -> u64) -> u64 {
        match result {
            Ok(value) => word(value),
            Err(error) => u64::MAX - u64::from(error.raw_os_error().unwrap_or(0).unsigned_abs()),
        }
    }
    match outcome {
        Outcome::Done(done) => of(done, |()| 0),
        Outcome::Opened(number) | Outcome::Size(number) => of(number, |number| *number),
        Outcome::Read(buffer) => of(buffer, |buffer| u64::from_usize(buffer.filled())),
        Outcome::Fs(response) => of(response, |_| 1),
        Outcome::Accepted(accepted) | Outcome::Connected(accepted) => of(accepted, |(number, _)| *number),
        Outcome::Received(len, _) => of(len, |len| u64::from_usize(*len)),
    }
}
