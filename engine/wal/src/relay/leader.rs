//! The leader's side of a relay session: it receives requests, runs them in each client's order, and returns results.
//!
//! A session belongs to one connection. Once that has closed, no further request of the session starts, so a reference
//! that is late or is repeated elsewhere has no effect (R35).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::{TaskPriority, maybe_yield, now, random_u64, spawn, timeout, yield_now};
use sakia_metrics::GaugeGuard;
use sakia_network::connection::{LocalFuture, Request};
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::messages::relay::{RelayObject, RelayRequest, RelayResponse, RelayResult, RelayedSlice};
use sakia_replica::partition::messages::ReplicationPath;
use tracing::warn;

use super::Relay;
use super::download::RelayedRange;
use super::request::{RelayedResponse, RequestHead};
use super::sequencer::{SequenceError, Sequencer};
use super::session::CALL_ENTRIES_MAX;
use crate::messages::CombinerMessage;

/// The requests that a client sends to the leader of a partition.
const RELAYED_APIS: &[ApiKey] = &[
    ApiKey::Produce,
    ApiKey::Fetch,
    ApiKey::ListOffsets,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::DeleteRecords,
    ApiKey::DescribeProducers,
];

/// How long a Relay request waits for results. The empty response shows the relay that the leader is alive.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The size at which a response takes no more results.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Runs relayed requests on the leader.
pub trait RelayedRequestHandler {
    /// Does the work that must happen in the client's order, and returns the future of the response. `is_limited` says
    /// whether the bucket would throttle the producer.
    fn start(self: Rc<Self>, request: Request, is_limited: bool) -> LocalFuture<LocalFuture<RelayedResponse>>;
}

/// Something that no correct relay sends. It ends the session.
#[derive(Debug, thiserror::Error)]
enum ProtocolError {
    #[error("a request is malformed or belongs to another session")]
    Request,
    #[error("a reference is out of range")]
    Reference,
    #[error("a Relay request has over {CALL_ENTRIES_MAX} requests or references")]
    Entries,
    #[error("the unanswered requests exceed the window")]
    Window,
    #[error(transparent)]
    Sequence(#[from] SequenceError),
}

/// The session of one connection from a relay, if it has opened any.
#[derive(Default)]
pub struct LeaderSession(RefCell<Option<Rc<Session>>>);

impl LeaderSession {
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

struct ArrivedRequest {
    head: RequestHead,
    frame: Bytes,
}

impl ArrivedRequest {
    fn decode(bytes: &Bytes) -> Result<Self, ProtocolError> {
        let (head, frame) = RequestHead::decode(bytes).ok_or(ProtocolError::Request)?;
        Ok(Self { head, frame })
    }
}

#[derive(Default)]
struct OpenState {
    sequencer: Sequencer<ArrivedRequest>,
    /// The size of the requests that are being downloaded, wait or run, and of the results that have not been sent.
    unanswered_bytes: usize,
    results: VecDeque<RelayResult>,
    unreadable_request_ids: Vec<i64>,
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
    _counted: (Rc<()>, GaugeGuard),
}

impl Session {
    fn new(relay: Rc<Relay>, handler: Rc<dyn RelayedRequestHandler>, request: &Request) -> Rc<Self> {
        let gauge = GaugeGuard::new(&relay.metrics.relay.sessions.with(&["leader"]));
        Rc::new(Self {
            _counted: (relay.leader_sessions.clone(), gauge),
            relay,
            handler,
            id: (random_u64() | 1).cast_signed(),
            template: request.detached(),
            state: RefCell::new(Some(OpenState::default())),
            changed: Notify::default(),
        })
    }

    fn with_state<T>(&self, update: impl FnOnce(&mut OpenState) -> T) -> Option<T> {
        self.state.borrow_mut().as_mut().map(update)
    }

    fn close(&self) {
        self.state.take();
        self.changed.notify();
    }

    fn fail(&self, error: &ProtocolError) {
        let own_id = self.relay.replicas.config.node_id;
        if self.relay.failure_log.record_for(own_id, 1, now().as_duration()).is_some() {
            warn!(peer = %self.template.peer, %error, "closing an invalid relay session");
        }
        self.close();
    }

    fn receive(self: &Rc<Self>, body: RelayRequest) -> Result<(), ProtocolError> {
        let slices: usize = body.objects.iter().map(|object| object.slices.len()).sum();
        if body.requests.len().max(slices) > CALL_ENTRIES_MAX {
            return Err(ProtocolError::Entries);
        }
        for request in body.requests {
            let checksum = crc32c(&request.frame);
            // The copy releases the Relay request's memory, which replica fetches share.
            let request = ArrivedRequest::decode(&Bytes::from([request.head, request.frame].concat()))?;
            if request.head.frame_crc32c == checksum {
                self.accept(request)?;
            } else {
                self.report_unreadable(request.head.request_id);
            }
        }
        for object in body.objects {
            let range = RelayedRange::from_wire(&object).ok_or(ProtocolError::Reference)?;
            let mut bytes = 0;
            for slice in &object.slices {
                bytes +=
                    usize::try_from(slice.length).ok().filter(|length| *length > 0).ok_or(ProtocolError::Reference)?;
            }
            if bytes == 0 || bytes > range.end - range.start {
                return Err(ProtocolError::Reference);
            }
            self.charge(bytes)?;
            spawn(TaskPriority::Foreground, self.clone().download(range, object, bytes)).detach();
        }
        Ok(())
    }

    /// Counts bytes as unanswered. The window shrinks when other sessions open, so only its largest size is enforced.
    fn charge(&self, bytes: usize) -> Result<(), ProtocolError> {
        let bytes_max = 2 * self.relay.window_bytes(1) + self.relay.replicas.config.max_request_bytes;
        let total = self.with_state(|state| {
            state.unanswered_bytes += bytes;
            state.unanswered_bytes
        });
        if total.is_some_and(|total| total > bytes_max) { Err(ProtocolError::Window) } else { Ok(()) }
    }

    async fn download(self: Rc<Self>, range: RelayedRange, object: RelayObject, charged_bytes: usize) {
        let message = |reply| CombinerMessage::DownloadRelayed { range, reply };
        let downloaded = async { self.relay.combiner.as_ref()?.request(message).await }.await;
        self.with_state(|state| state.unanswered_bytes -= charged_bytes);
        for slice in &object.slices {
            match downloaded.as_ref().and_then(|bytes| verify_slice(bytes, slice)) {
                Some(bytes) => {
                    if let Err(error) = ArrivedRequest::decode(&bytes).and_then(|request| self.accept(request)) {
                        return self.fail(&error);
                    }
                }
                None => self.report_unreadable(slice.request_id),
            }
            maybe_yield().await;
        }
    }

    /// Asks the relay to send a request again.
    fn report_unreadable(&self, request_id: i64) {
        self.with_state(|state| state.unreadable_request_ids.push(request_id));
        self.changed.notify();
    }

    /// Starts a request, unless it has to wait for its predecessor.
    fn accept(self: &Rc<Self>, ArrivedRequest { head, frame }: ArrivedRequest) -> Result<(), ProtocolError> {
        if head.session_id != self.id {
            return Err(ProtocolError::Request);
        }
        let RequestHead { request_id, predecessor_id, .. } = head;
        if self.with_state(|state| state.sequencer.has_arrived(request_id)) != Some(false) {
            return Ok(());
        }
        self.charge(frame.len() + ELEMENT_BYTES)?;
        let request = ArrivedRequest { head, frame };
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

    async fn run(self: Rc<Self>, ArrivedRequest { head, frame }: ArrivedRequest) {
        if self.state.borrow().is_none() {
            return;
        }
        let bytes = frame.len() + ELEMENT_BYTES;
        let response = match head.client.unwrap_request(self.template.detached(), frame, RELAYED_APIS) {
            Ok(request) => Some(self.handler.clone().start(request, head.is_limited).await),
            Err(_) => None,
        };
        if let Some(successor) = self.with_state(|state| state.sequencer.on_started(head.request_id)).flatten() {
            self.spawn_request(successor);
        }
        let response = match response {
            Some(response) => response.await,
            None => RelayedResponse { frame: None, path: ReplicationPath::Direct },
        };
        let result = response.into_result(head.request_id);
        self.with_state(|state| state.unanswered_bytes -= bytes);
        if let Err(error) = self.charge(result_bytes(&result)) {
            return self.fail(&error);
        }
        self.with_state(|state| state.results.push_back(result));
        self.changed.notify();
    }

    async fn wait_for_results(&self) {
        let is_empty = |state: &mut OpenState| state.results.is_empty() && state.unreadable_request_ids.is_empty();
        while self.with_state(is_empty) == Some(true) {
            self.changed.wait().await;
        }
        // One acknowledgement usually completes several requests, which should share a response.
        yield_now().await;
    }

    fn take_response(&self) -> RelayResponse {
        let window_bytes = self.relay.window_bytes(Rc::strong_count(&self.relay.leader_sessions) - 1);
        let response = self.with_state(|state| {
            let mut results = Vec::new();
            let mut bytes = 0;
            while bytes < RESPONSE_BYTES_MAX
                && let Some(result) = state.results.pop_front()
            {
                bytes += result_bytes(&result);
                results.push(result);
            }
            state.unanswered_bytes -= bytes;
            RelayResponse {
                error_code: ErrorCode::None.code(),
                session_id: self.id,
                window_bytes: i32::try_from(window_bytes).unwrap_or(i32::MAX),
                unreadable_request_ids: std::mem::take(&mut state.unreadable_request_ids),
                results,
            }
        });
        response.unwrap_or_else(|| error_response(ErrorCode::InvalidRequest))
    }
}

fn result_bytes(result: &RelayResult) -> usize {
    size_of::<RelayResult>() + result.response_data.as_ref().map_or(0, Bytes::len)
}

/// Returns the bytes of a slice, or `None` if they are missing or corrupt.
fn verify_slice(downloaded: &Bytes, slice: &RelayedSlice) -> Option<Bytes> {
    let start = usize::try_from(slice.start).ok()?;
    let position = start..start + usize::try_from(slice.length).ok()?;
    let is_intact = crc32c(downloaded.get(position.clone())?) == slice.crc32c.cast_unsigned();
    is_intact.then(|| downloaded.slice(position))
}

fn error_response(code: ErrorCode) -> RelayResponse {
    RelayResponse { error_code: code.code(), ..RelayResponse::default() }
}
