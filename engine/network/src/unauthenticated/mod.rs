//! Schedules and bounds the connections that have not authenticated yet (docs/design/authentication.md).
//!
//! Such a connection costs about as much as an idle one, so the connection quotas bound their number. This module
//! bounds what they can hold beyond that: time, large buffers, and unfinished TLS handshakes.
//!
//! When more clients connect than can be served, they wait *before* any work is done for them, and the wait does not
//! count against their deadline. Only peers that stall lose work. Whenever a connection has to be evicted, it comes
//! from the address that has the most, so a flood displaces itself.

mod address_index;
mod step_timer;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::{Either, either};
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Instant, now, sleep_until, timeout, yield_to_io};

use crate::offload::Offload;
use address_index::AddressIndex;
use step_timer::StepTimer;

/// The maximum number of TLS handshakes that have been started and are not complete. Further ones wait.
///
/// A higher limit would help distant clients. It would harm a process that runs many clients, which has to work through
/// all its handshakes before it gets back to the first. Even with a round trip of 600 ms, this one allows 1,700
/// handshakes per second.
pub(crate) const HANDSHAKES_MAX: usize = 1024;

/// The number of additional handshakes for addresses that have at most `QUIET_ADDRESS_CONNECTIONS_MAX` unauthenticated
/// connections. These need not wait until the handshakes of a flood have timed out.
const RESERVED_HANDSHAKES: usize = 256;
const QUIET_ADDRESS_CONNECTIONS_MAX: usize = 16;

/// The listener is flooded while this many more of its recent handshakes have been abandoned than completed.
const FLOOD_HANDSHAKES_MIN: usize = 128;

/// A step that takes a peer this long is slow. No peer is treated as stalled sooner, even during a flood.
const RESPONSE_TIME_MIN: Duration = Duration::from_secs(1);

/// While other peers complete slow steps, a step may take this many times the timeout. A process that runs thousands of
/// clients serves them one after another, so a late response on one connection predicts late responses on the others.
const EXTENDED_TIMEOUT_FACTOR: u32 = 4;

/// How often an extended deadline is checked, and how often a queued handshake looks for one to evict.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The size of the buffers that every connection may have. The messages of most clients fit into them.
const BASE_BYTES: usize = 4 << 10;

/// The total size of the buffers beyond `BASE_BYTES`. At the limit, a connection that has such buffers is evicted. Only
/// a large message that has partly arrived counts, so this holds 700 tokens of 16 KiB that are in transit at once.
pub(crate) const EXCESS_BYTES_MAX: usize = 24 << 20;

/// The number of SASL messages that are evaluated between two polls for I/O.
const SASL_MESSAGES_PER_POLL: usize = 4;

/// The reason that a connection was closed before it had authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AbortReason {
    #[error("the client did not take its next step within {0:?} (connection.authentication.timeout.ms)")]
    TimedOut(Duration),
    #[error("the connection limit is reached, and this address has the most unauthenticated connections")]
    TooManyConnections,
    #[error("too many clients are sending large messages to authenticate, and this address has the most")]
    TooManyBytes,
    #[error("the listener is flooded with TLS handshakes that are never completed")]
    Flooded,
}

/// The queues that the connections of one address share.
struct AddressQueues {
    /// Only the first connection waits for a handshake slot, so addresses take turns.
    admission: Rc<Semaphore>,
    /// Only the first connection waits for the blocking pool.
    processing: Rc<Semaphore>,
    /// Only the first connection waits for the evaluation of its SASL message.
    sasl: Rc<Semaphore>,
}

struct Entry {
    id: u64,
    address: IpAddr,
    queues: Rc<AddressQueues>,
    timer: RefCell<StepTimer>,
    /// Held from the start of the TLS handshake until it is complete or its deadline is extended.
    handshake_slot: Cell<Option<Permit>>,
    excess_bytes: Cell<usize>,
    eviction: Cell<Option<AbortReason>>,
    evicted: Notify,
}

impl Entry {
    fn is_stalled(&self) -> bool {
        self.timer.borrow().peer_time(now()) >= RESPONSE_TIME_MIN
    }
}

#[derive(Default)]
struct State {
    entries: BTreeMap<u64, Rc<Entry>>,
    all: AddressIndex,
    /// The connections that wait for their handshake to be started.
    queued: AddressIndex,
    /// The connections whose handshake has been started and is not complete.
    handshaking: AddressIndex,
    /// The connections that contribute to `excess_bytes`.
    buffering: AddressIndex,
    excess_bytes: usize,
    /// Rises with each handshake that is abandoned, and falls with each one that is completed.
    abandoned_handshakes: usize,
    last_abandoned_at: Instant,
    /// Deadlines are extended until this time. Each slow step that is completed extends them by its own duration.
    extended_until: Instant,
}

impl State {
    fn set_excess_bytes(&mut self, entry: &Entry, bytes: usize) {
        self.excess_bytes = self.excess_bytes + bytes - entry.excess_bytes.replace(bytes);
        self.buffering.set(entry.address, entry.id, bytes > 0);
    }

    fn remove(&mut self, id: u64) -> Option<Rc<Entry>> {
        let entry = self.entries.remove(&id)?;
        self.set_excess_bytes(&entry, 0);
        for index in [&mut self.all, &mut self.queued, &mut self.handshaking] {
            index.set(entry.address, id, false);
        }
        Some(entry)
    }

    /// Removes a connection and wakes its task, which closes it.
    fn evict(&mut self, id: u64, reason: AbortReason) {
        if self.handshaking.contains(self.entries[&id].address, id) {
            self.abandoned_handshakes = (self.abandoned_handshakes + 1).min(2 * FLOOD_HANDSHAKES_MIN);
            self.last_abandoned_at = now();
        }
        if let Some(entry) = self.remove(id) {
            entry.eviction.set(Some(reason));
            entry.evicted.notify();
        }
    }
}

/// The connections of one listener on one shard that are authenticating.
///
/// Listeners share nothing, so a storm of clients does not delay the connections of other brokers.
pub struct UnauthenticatedConnections {
    /// The time that a peer has for each step.
    timeout: Duration,
    state: RefCell<State>,
    handshake_slots: Rc<Semaphore>,
    reserved_slots: Rc<Semaphore>,
    /// Lets one new handshake at a time queue for the blocking pool, so that those in progress go first.
    first_steps: Rc<Semaphore>,
    sasl_turn: Rc<Semaphore>,
    /// The number of SASL messages that may be evaluated before the next poll for I/O.
    sasl_messages_left: Cell<usize>,
    offload: Offload,
}

impl UnauthenticatedConnections {
    pub fn new(timeout: Duration) -> Rc<Self> {
        Rc::new(Self {
            timeout,
            state: RefCell::default(),
            handshake_slots: Semaphore::new(HANDSHAKES_MAX),
            reserved_slots: Semaphore::new(RESERVED_HANDSHAKES),
            first_steps: Semaphore::new(1),
            sasl_turn: Semaphore::new(1),
            sasl_messages_left: Cell::new(0),
            offload: Offload::default(),
        })
    }

    pub fn count(&self) -> usize {
        self.state.borrow().entries.len()
    }

    /// Adds a connection. Its `id` must be greater than those of older ones.
    pub fn register(self: &Rc<Self>, address: IpAddr, id: u64) -> Attempt {
        let mut state = self.state.borrow_mut();
        let queues = match state.all.newest(address) {
            Some(other) => state.entries[&other].queues.clone(),
            None => Rc::new(AddressQueues {
                admission: Semaphore::new(1),
                processing: Semaphore::new(1),
                sasl: Semaphore::new(1),
            }),
        };
        let entry = Rc::new(Entry {
            id,
            address,
            queues,
            timer: RefCell::new(StepTimer::new(now())),
            handshake_slot: Cell::new(None),
            excess_bytes: Cell::new(0),
            eviction: Cell::new(None),
            evicted: Notify::default(),
        });
        state.entries.insert(id, entry.clone());
        state.all.set(address, id, true);
        Attempt { connections: self.clone(), entry }
    }

    /// Evicts a connection because a connection limit is reached. Returns `false` if there is none. The connection
    /// closes when its task next runs.
    pub fn evict_one(&self) -> bool {
        let mut state = self.state.borrow_mut();
        let Some(oldest) = state.all.oldest_of_busiest() else { return false };
        let entry = &state.entries[&oldest];
        // In a storm, the oldest connection is about to succeed, and no work has been done for a queued one.
        let victim = if entry.is_stalled() { oldest } else { state.queued.newest(entry.address).unwrap_or(oldest) };
        state.evict(victim, AbortReason::TooManyConnections);
        true
    }

    /// Returns whether the handshakes that wait are likely to be abandoned too.
    fn is_flooded(&self) -> bool {
        let state = self.state.borrow();
        state.abandoned_handshakes >= FLOOD_HANDSHAKES_MIN && now() < state.last_abandoned_at + self.timeout
    }

    async fn acquire_handshake_slot(&self, address: IpAddr) -> Permit {
        if let Some(slot) = self.handshake_slots.try_acquire_one() {
            return slot;
        }
        if self.state.borrow().all.count(address) <= QUIET_ADDRESS_CONNECTIONS_MAX
            && let Some(slot) = self.reserved_slots.try_acquire_one()
        {
            return slot;
        }
        let mut slot = pin!(self.handshake_slots.acquire_one());
        loop {
            if self.is_flooded() {
                self.evict_stalled_handshake();
            }
            if let Ok(slot) = timeout(OVERDUE_CHECK_INTERVAL, slot.as_mut()).await {
                return slot;
            }
        }
    }

    /// Evicts the oldest handshake of the busiest address, but only if it has stalled. An eviction counts as an
    /// abandoned handshake, so evicting sooner would let a storm of distant clients keep the listener flooded.
    fn evict_stalled_handshake(&self) {
        let mut state = self.state.borrow_mut();
        // If most slots belong to handshakes that have yet to be started, an eviction gains nothing.
        if state.handshaking.len() > HANDSHAKES_MAX / 2
            && let Some(victim) = state.handshaking.oldest_of_busiest()
            && state.entries[&victim].is_stalled()
        {
            state.evict(victim, AbortReason::Flooded);
        }
    }
}

/// The authentication of one connection.
pub struct Attempt {
    connections: Rc<UnauthenticatedConnections>,
    entry: Rc<Entry>,
}

/// The right to process the first message of a TLS handshake now.
pub(crate) struct HandshakeAdmission {
    slot: Permit,
    _turn: Permit,
}

impl Attempt {
    /// Runs `authentication`, unless the peer takes too long or is evicted. No limit applies afterwards.
    ///
    /// # Errors
    /// Returns why `authentication` was dropped. The caller must close the connection.
    pub async fn run<T>(&self, authentication: impl Future<Output = T>) -> Result<T, AbortReason> {
        let entry = &self.entry;
        match either(authentication, either(entry.evicted.wait(), self.wait_for_deadline())).await {
            Either::Left(output) => {
                self.connections.state.borrow_mut().remove(entry.id);
                Ok(output)
            }
            Either::Right(Either::Left(())) => Err(entry.eviction.get().expect("an eviction records its reason")),
            Either::Right(Either::Right(reason)) => {
                self.update(|state| state.evict(entry.id, reason));
                Err(reason)
            }
        }
    }

    async fn wait_for_deadline(&self) -> AbortReason {
        let Entry { id, address, timer, handshake_slot, .. } = &*self.entry;
        let timeout = self.connections.timeout;
        loop {
            let now = now();
            let mut check_at = timer.borrow().started_at() + timeout;
            if now >= check_at {
                let peer_time = timer.borrow().peer_time(now);
                if peer_time >= timeout {
                    let is_extended = now < self.connections.state.borrow().extended_until;
                    if !is_extended || peer_time >= timeout * EXTENDED_TIMEOUT_FACTOR {
                        return AbortReason::TimedOut(timeout);
                    }
                    // Any peer can cause an extension, so it must not delay the handshakes that are queued.
                    handshake_slot.set(None);
                }
                let is_queued = self.connections.state.borrow().queued.contains(*address, *id);
                if self.connections.is_flooded() && (is_queued || peer_time >= RESPONSE_TIME_MIN) {
                    return AbortReason::Flooded;
                }
                check_at = now + OVERDUE_CHECK_INTERVAL;
            }
            sleep_until(check_at).await;
        }
    }

    /// Changes the state, unless the connection has been removed from it.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.connections.state.borrow_mut();
        if state.entries.contains_key(&self.entry.id) {
            change(&mut state);
        }
    }

    /// Awaits the node's work on a message that has just arrived. That time does not count against the peer.
    pub(crate) async fn wait_for_node<T>(&self, work: impl Future<Output = T>) -> T {
        self.entry.timer.borrow_mut().pause(now());
        let output = work.await;
        self.entry.timer.borrow_mut().resume(now());
        output
    }

    /// Renews the deadline, because the latest message has completed a step. The number of steps must be bounded.
    pub(crate) fn record_step(&self) {
        let now = now();
        let peer_time = self.entry.timer.borrow_mut().start_next_step(now);
        if peer_time >= RESPONSE_TIME_MIN {
            self.update(|state| state.extended_until = state.extended_until.max(now + peer_time));
        }
    }

    /// Returns how much of the timeout the peer has used in its slowest step.
    pub(crate) fn timeout_usage_percent(&self) -> usize {
        let percent = self.entry.timer.borrow().longest_step().as_millis() * 100 / self.connections.timeout.as_millis();
        usize::try_from(percent).unwrap_or(usize::MAX)
    }

    /// Records the current size of the connection's buffers. This can evict any connection, including this one.
    pub(crate) fn record_buffers(&self, bytes: usize) {
        self.update(|state| {
            state.set_excess_bytes(&self.entry, bytes.saturating_sub(BASE_BYTES));
            // The size of a single message has a limit of its own.
            while state.excess_bytes > EXCESS_BYTES_MAX
                && state.buffering.len() > 1
                && let Some(victim) = state.buffering.oldest_of_busiest()
            {
                state.evict(victim, AbortReason::TooManyBytes);
            }
        });
    }

    pub(crate) fn offload(&self) -> &Offload {
        &self.connections.offload
    }

    /// Waits until the listener can start another TLS handshake.
    pub(crate) async fn admit_handshake(&self) -> HandshakeAdmission {
        let Entry { id, address, queues, .. } = &*self.entry;
        self.update(|state| state.queued.set(*address, *id, true));
        let _first_of_address = queues.admission.acquire_one().await;
        let slot = self.connections.acquire_handshake_slot(*address).await;
        // This lets the address's handshakes in progress go first. Holding the turn would block them during the wait
        // for `first_steps`.
        drop(self.wait_for_turn().await);
        let turn = self.connections.first_steps.acquire_one().await;
        self.update(|state| state.queued.set(*address, *id, false));
        HandshakeAdmission { slot, _turn: turn }
    }

    /// Records that the first message has been processed, which lets the next handshake start.
    pub(crate) fn record_handshake_started(&self, admission: HandshakeAdmission) {
        self.update(|state| state.handshaking.set(self.entry.address, self.entry.id, true));
        self.entry.handshake_slot.set(Some(admission.slot));
    }

    pub(crate) fn record_handshake_completed(&self) {
        self.entry.handshake_slot.set(None);
        self.update(|state| {
            state.handshaking.set(self.entry.address, self.entry.id, false);
            state.abandoned_handshakes = state.abandoned_handshakes.saturating_sub(1);
        });
    }

    /// Waits until it is the turn of this connection, among those of its address, to use the blocking pool.
    pub(crate) async fn wait_for_turn(&self) -> Permit {
        self.entry.queues.processing.acquire_one().await
    }

    /// Waits until the shard may evaluate another SASL message. Established connections are served in between.
    pub(crate) async fn wait_for_sasl_turn(&self) {
        let _first_of_address = self.entry.queues.sasl.acquire_one().await;
        let _turn = self.connections.sasl_turn.acquire_one().await;
        let messages_left = &self.connections.sasl_messages_left;
        // Each poll resumes only one task that has yielded, so several messages share a yield.
        if messages_left.get() == 0 {
            yield_to_io().await;
            messages_left.set(SASL_MESSAGES_PER_POLL);
        }
        messages_left.set(messages_left.get() - 1);
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.connections.state.borrow_mut().remove(self.entry.id);
    }
}
