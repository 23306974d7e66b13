//! The leader's side of a relay session: it receives requests, runs them in each client's order, and returns results.
//!
//! A session belongs to one connection. Once that has closed, no further request of the session starts, so a reference
//! that is late or is repeated elsewhere has no effect (R35).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::sync::semaphore::{Permit, Semaphore};
use sakia_io::{Instant, TaskPriority, maybe_yield, now, random_u64, spawn, timeout, yield_now};
use sakia_metrics::GaugeGuard;
use sakia_network::connection::{LocalFuture, Request};
use sakia_network::handler_memory::{DetachedMemory, ELEMENT_BYTES};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::messages::relay::{RelayRequest, RelayResponse, RelayResult, RelayedSlice};
use sakia_replica::partition::relay_route::RelayStamp;
use tracing::warn;

use super::Relay;
use super::download::RelayedRange;
use super::request::{RelayedResponse, RequestHead};
use super::sequencer::{SequenceError, Sequencer};
use super::session::{CALL_ENTRIES_MAX, CALL_TIMEOUT};
use crate::messages::CombinerMessage;

/// The requests that a client sends to the leader of a partition.
const RELAYED_APIS: &[ApiKey] = &[
    ApiKey::Produce,
    ApiKey::ListOffsets,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::DeleteRecords,
    ApiKey::DescribeProducers,
];

/// How long a Relay request waits for results. The empty response shows the relay that the leader is alive.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time between two Relay requests of a session. A later one may have been held up in the network until its
/// relay timed out, and would then overtake the requests of the next session. A second is allowed for normal delays.
const SILENCE_MAX: Duration = CALL_TIMEOUT.saturating_sub(Duration::from_secs(1));

/// The size at which a response takes no more results.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Runs relayed requests on the leader.
pub trait RelayedRequestHandler {
    /// Does the work that must happen in the client's order, and returns the future of the response. `is_limited` says
    /// whether the bucket would throttle the producer.
    fn start(
        self: Rc<Self>,
        request: Request,
        stamp: RelayStamp,
        is_limited: bool,
    ) -> LocalFuture<LocalFuture<RelayedResponse>>;
}

/// The reason for which the leader ends a session. A correct relay causes only `Late` and `Memory`.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("no Relay request has arrived for {SILENCE_MAX:?}, so the relay may have abandoned the session")]
    Late,
    #[error("a request is malformed or belongs to another session")]
    Request,
    #[error("a reference is out of range")]
    Reference,
    #[error("a Relay request has over {CALL_ENTRIES_MAX} requests or references")]
    Entries,
    #[error("the relayed requests exceed this shard's share of queued.max.request.bytes")]
    Memory,
    #[error(transparent)]
    Sequence(#[from] SequenceError),
}

/// The memory that all sessions of one shard share, including those that have ended while their requests still run.
pub(super) struct LeaderMemory {
    /// Counts the requests that are being downloaded, wait or run, and the results that have not been sent.
    pending: Rc<Semaphore>,
    /// A result may be larger than its request only while `pending` stays below this. The rest of its capacity is kept
    /// for the requests that the granted windows allow.
    results_bytes_max: usize,
    /// Bounds the decoded requests, which can be many times as large as their frames.
    handlers: DetachedMemory,
    /// Each session holds a clone.
    sessions: Rc<()>,
}

impl LeaderMemory {
    /// `windows_bytes` is the sum of the windows that the shard grants.
    pub fn new(windows_bytes: usize, max_request_bytes: usize) -> Self {
        // Correct relays can exceed `windows_bytes` in two ways. A new session shrinks the other windows, which their
        // relays learn only from the next response. A request that is larger than a window is sent anyway.
        let results_bytes_max = windows_bytes + max_request_bytes;
        Self {
            pending: Semaphore::new(results_bytes_max + windows_bytes),
            results_bytes_max,
            handlers: DetachedMemory::new(windows_bytes),
            sessions: Rc::default(),
        }
    }

    /// Reserves memory for a request of `bytes`, or fails. Waiting could deadlock, because the requests that hold the
    /// memory may themselves be waiting for a predecessor that has not been received yet.
    fn reserve(&self, bytes: usize) -> Result<Permit, CloseReason> {
        let mut permit = self.pending.empty_permit();
        permit.resize(bytes + ELEMENT_BYTES);
        if self.pending.acquired() > self.pending.capacity() { Err(CloseReason::Memory) } else { Ok(permit) }
    }

    /// Resizes the permit of a completed request to hold its response of `bytes`. If there is not enough memory for
    /// that, it returns `false`, and the permit covers only a result without a response.
    fn try_resize_for_response(&self, memory: &mut Permit, bytes: usize) -> bool {
        let needed = bytes + ELEMENT_BYTES;
        let fits = needed <= memory.amount() || self.pending.acquired() + needed <= self.results_bytes_max;
        memory.resize(if fits { needed } else { ELEMENT_BYTES });
        fits
    }

    fn session_count(&self) -> usize {
        Rc::strong_count(&self.sessions) - 1
    }
}

/// The session of one connection from a relay, if it has opened any.
#[derive(Default)]
pub struct LeaderSession(RefCell<Option<Rc<Session>>>);

impl LeaderSession {
    pub fn is_open(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Handles a Relay request whose sender may act as a broker.
    pub async fn handle(
        &self,
        relay: &Rc<Relay>,
        handler: Rc<dyn RelayedRequestHandler>,
        request: &Request,
        body: RelayRequest,
    ) -> RelayResponse {
        if body.session_id == 0 {
            self.close();
            let session = Session::new(relay.clone(), handler, request);
            return self.0.borrow_mut().insert(session).take_response();
        }
        let Some(session) = self.0.borrow().clone().filter(|session| session.id == body.session_id) else {
            return error_response(ErrorCode::FetchSessionIdNotFound);
        };
        if let Err(error) = session.receive(body) {
            session.fail(&error);
        }
        request.shrink_memory(0);
        let ready = either(session.wait_for_results(), request.next_request_arrived.wait());
        let _ = request.wait_for(timeout(POLL_TIMEOUT, ready)).await;
        session.take_response()
    }

    fn close(&self) {
        if let Some(session) = self.0.take() {
            session.close();
        }
    }
}

impl Drop for LeaderSession {
    fn drop(&mut self) {
        self.close();
    }
}

/// A slice that is being downloaded.
struct ExpectedSlice {
    slice: RelayedSlice,
    /// The bytes of the slice within the downloaded range.
    position: Range<usize>,
    memory: Permit,
}

struct ArrivedRequest {
    head: RequestHead,
    frame: Bytes,
    memory: Permit,
}

#[derive(Default)]
struct OpenState {
    sequencer: Sequencer<ArrivedRequest>,
    results: VecDeque<(RelayResult, Permit)>,
    unreadable: Vec<(i64, Permit)>,
}

struct Session {
    relay: Rc<Relay>,
    handler: Rc<dyn RelayedRequestHandler>,
    id: i64,
    /// The request that opened the session, from which relayed ones get their listener.
    template: Request,
    /// `None` once the session has failed or its connection has closed.
    state: RefCell<Option<OpenState>>,
    changed: Notify,
    last_received_at: Cell<Instant>,
    _counted: (Rc<()>, GaugeGuard),
}

impl Session {
    fn new(relay: Rc<Relay>, handler: Rc<dyn RelayedRequestHandler>, request: &Request) -> Rc<Self> {
        let gauge = GaugeGuard::new(&relay.metrics.relay.sessions.with(&["leader"]));
        Rc::new(Self {
            _counted: (relay.leader_memory.sessions.clone(), gauge),
            template: request.detached(&relay.leader_memory.handlers),
            relay,
            handler,
            id: (random_u64() | 1).cast_signed(),
            state: RefCell::new(Some(OpenState::default())),
            changed: Notify::default(),
            last_received_at: Cell::new(now()),
        })
    }

    fn with_state<T>(&self, update: impl FnOnce(&mut OpenState) -> T) -> Option<T> {
        self.state.borrow_mut().as_mut().map(update)
    }

    fn close(&self) {
        self.state.take();
        self.changed.notify();
    }

    fn fail(&self, error: &CloseReason) {
        let own_id = self.relay.replicas.config.node_id;
        if self.relay.failure_log.record_for(own_id, 1, now().as_duration()).is_some() {
            warn!(peer = %self.template.peer, %error, "closing a relay session; its clients retry their pending requests");
        }
        self.close();
    }

    fn may_be_abandoned(&self) -> bool {
        now() - self.last_received_at.get() > SILENCE_MAX
    }

    fn receive(self: &Rc<Self>, body: RelayRequest) -> Result<(), CloseReason> {
        if self.may_be_abandoned() {
            return Err(CloseReason::Late);
        }
        self.last_received_at.set(now());
        let slices: usize = body.objects.iter().map(|object| object.slices.len()).sum();
        if body.requests.len().max(slices) > CALL_ENTRIES_MAX {
            return Err(CloseReason::Entries);
        }
        let memory = &self.relay.leader_memory;
        for request in body.requests {
            let permit = memory.reserve(request.head.len() + request.frame.len())?;
            // A slice would keep the whole Relay request in memory until the last request in it has completed.
            let bytes = Bytes::from([request.head, request.frame].concat());
            self.accept(request.request_id, request.crc32c, Some(bytes), permit)?;
        }
        for object in body.objects {
            let range = RelayedRange::from_wire(&object).ok_or(CloseReason::Reference)?;
            let mut slices = Vec::with_capacity(object.slices.len());
            for slice in object.slices {
                let position = range.position_of(&slice).ok_or(CloseReason::Reference)?;
                slices.push(ExpectedSlice { memory: memory.reserve(position.len())?, position, slice });
            }
            if slices.is_empty() {
                return Err(CloseReason::Reference);
            }
            spawn(TaskPriority::Foreground, self.clone().download(range, slices)).detach();
        }
        Ok(())
    }

    async fn download(self: Rc<Self>, range: RelayedRange, slices: Vec<ExpectedSlice>) {
        let message = |reply| CombinerMessage::DownloadRelayed { range, reply };
        let downloaded = async { self.relay.combiner.as_ref()?.request(message).await }.await;
        for ExpectedSlice { slice, position, memory } in slices {
            let bytes = downloaded.as_ref().filter(|all| position.end <= all.len()).map(|all| all.slice(position));
            if let Err(error) = self.accept(slice.request_id, slice.crc32c, bytes, memory) {
                return self.fail(&error);
            }
            maybe_yield().await;
        }
    }

    /// Starts a request, unless it has to wait for its predecessor. If its bytes are missing or do not match
    /// `checksum`, the relay is asked to send it again.
    fn accept(
        self: &Rc<Self>,
        id: i64,
        checksum: i32,
        bytes: Option<Bytes>,
        memory: Permit,
    ) -> Result<(), CloseReason> {
        let Some(bytes) = bytes.filter(|bytes| crc32c(bytes) == checksum.cast_unsigned()) else {
            self.with_state(|state| state.unreadable.push((id, memory)));
            self.changed.notify();
            return Ok(());
        };
        let (head, frame) = RequestHead::decode(&bytes).ok_or(CloseReason::Request)?;
        if head.session_id != self.id {
            return Err(CloseReason::Request);
        }
        let RequestHead { request_id, predecessor_id, .. } = head;
        let request = ArrivedRequest { head, frame, memory };
        let ready = self.with_state(|state| state.sequencer.on_arrived(request_id, predecessor_id, request));
        if let Some(request) = ready.transpose()?.flatten() {
            self.spawn_request(request);
        }
        Ok(())
    }

    fn spawn_request(self: &Rc<Self>, request: ArrivedRequest) {
        let running: LocalFuture<()> = Box::pin(self.clone().run(request));
        spawn(TaskPriority::Foreground, running).detach();
    }

    async fn run(self: Rc<Self>, ArrivedRequest { head, frame, mut memory }: ArrivedRequest) {
        if self.state.borrow().is_none() {
            return;
        }
        if self.may_be_abandoned() {
            return self.fail(&CloseReason::Late);
        }
        let outer = self.template.detached(&self.relay.leader_memory.handlers);
        let response = match head.client.unwrap_request(outer, frame, RELAYED_APIS) {
            Ok(request) => Some(self.handler.clone().start(request, head.stamp, head.is_limited).await),
            Err(_) => None,
        };
        if let Some(successor) = self.with_state(|state| state.sequencer.on_started(head.request_id)).flatten() {
            self.spawn_request(successor);
        }
        let mut response = match response {
            Some(response) => response.await,
            None => RelayedResponse::FAILED,
        };
        // DescribeProducers can return any number of producers. If those do not fit, only its client has to retry.
        if let Some(frame) = &response.frame
            && !self.relay.leader_memory.try_resize_for_response(&mut memory, frame.len())
        {
            response.frame = None;
        }
        let result = response.into_result(head.request_id);
        self.with_state(|state| state.results.push_back((result, memory)));
        self.changed.notify();
    }

    async fn wait_for_results(&self) {
        let is_empty = |state: &mut OpenState| state.results.is_empty() && state.unreadable.is_empty();
        while self.with_state(is_empty) == Some(true) {
            self.changed.wait().await;
        }
        // One acknowledgement usually completes several requests, which should share a response.
        yield_now().await;
    }

    fn take_response(&self) -> RelayResponse {
        let window_bytes = self.relay.window_bytes(self.relay.leader_memory.session_count());
        let response = self.with_state(|state| {
            let mut results = Vec::new();
            let mut bytes = 0;
            while bytes < RESPONSE_BYTES_MAX
                && let Some((result, memory)) = state.results.pop_front()
            {
                bytes += memory.amount();
                results.push(result);
            }
            RelayResponse {
                error_code: ErrorCode::None.code(),
                session_id: self.id,
                window_bytes: i32::try_from(window_bytes).unwrap_or(i32::MAX),
                unreadable_request_ids: state.unreadable.drain(..).map(|(id, _)| id).collect(),
                results,
            }
        });
        response.unwrap_or_else(|| error_response(ErrorCode::InvalidRequest))
    }
}

fn error_response(code: ErrorCode) -> RelayResponse {
    RelayResponse { error_code: code.code(), ..RelayResponse::default() }
}
