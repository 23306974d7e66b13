//! A relay's session with one leader, which all clients of a shard share.
//!
//! The session sends the leader a reference to each request after its upload, or the request itself if the upload or
//! the leader's download fails. It keeps the request until the leader has returned the result. At least one Relay
//! request is always in flight, and its response has whichever results are ready, so a slow request delays no other
//! client.
//!
//! A session ends when its connection fails. All of its pending requests then fail, and the leader starts no more of
//! them. They are not retried in another session, because only a client knows whether a retry is safe.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::semaphore::Semaphore;
use sakia_io::{Instant, OneshotReceiver, OneshotSender, TaskPriority, now, oneshot, spawn, timeout};
use sakia_metrics::GaugeGuard;
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::peer::{PeerClient, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::relay::{DirectRequest, RelayObject, RelayRequest, RelayResponse, RelayedSlice};
use sakia_remote::cost::adaptive::LoadSample;
use sakia_replica::partition::messages::ReplicationPath;
use sakia_replica::partition::relay_route::RelayStamp;
use tracing::warn;
use usize_cast::FromUsize;

use super::download::{RelayedRange, position_to_wire};
use super::request::{EncodedRequest, RelayedResponse, RequestHead};
use super::upload::{RELAYED_BYTES_MAX, RelayUpload, UploadedSlice};
use super::{Relay, RelayConnection};
use crate::messages::CombinerMessage;

/// How long the leader may take to respond to a Relay request. It does so within a second, even without results.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The most Relay requests in flight. Further references and direct requests are collected meanwhile.
const CALLS_MAX: usize = 16;

/// The most direct requests, and the most references, in one Relay request.
pub(super) const CALL_ENTRIES_MAX: usize = 1024;

/// The size of a Relay request, unless half of `socket.request.max.bytes` is less. A larger request is sent alone.
const CALL_BYTES_MAX: usize = 1 << 20;

/// The most that a reference, or a direct request apart from its head and frame, adds to a Relay request.
const CALL_ENTRY_BYTES_MAX: usize = 64;

/// How often a session checks whether its leader has been fenced, and how long it stays open without requests.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// After the bucket has failed, requests are sent directly for this multiple of `remote.wal.fallback.after.ms`.
const FALLBACK_PERIOD_FACTOR: u32 = 5;

/// The estimated size of a result or a response on the wire, apart from the client's response in it.
const RESULT_OVERHEAD_BYTES: usize = 24;

/// A request for the leader.
pub struct OutgoingRequest<'a> {
    pub stamp: RelayStamp,
    pub client: ForwardedClient,
    /// A Kafka request with its length prefix and header.
    pub frame: Bytes,
    /// The memory that the leader needs for the request in addition to its frame, in bytes.
    pub handler_bytes: usize,
    /// For a produce request, the connection whose order it must keep, and its path.
    pub produce: Option<(&'a RelayConnection, ReplicationPath)>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error("the leader is fenced or not registered")]
    LeaderGone,
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("the leader has responded with {}", .0.name())]
    Rejected(ErrorCode),
}

/// A request whose result has not arrived.
struct PendingRequest {
    encoded: EncodedRequest,
    crc32c: i32,
    /// The request's share of the window.
    window_bytes: usize,
    /// Becomes `Direct` if the request falls back from the bucket.
    path: ReplicationPath,
    reply: OneshotSender<RelayedResponse>,
}

#[derive(Default)]
struct SessionState {
    last_request_id: i64,
    pending: BTreeMap<i64, PendingRequest>,
    /// The part of the window that the pending requests use.
    used_bytes: usize,
    /// The size of the window that the leader has granted.
    granted_bytes: usize,
    /// The IDs of the requests that the next Relay requests carry.
    direct: VecDeque<i64>,
    /// The references that the next Relay requests carry.
    uploaded: VecDeque<(RelayedRange, RelayedSlice)>,
    calls_in_flight: usize,
    /// The time until which requests avoid the bucket.
    fallback_until: Instant,
    last_used_at: Instant,
    error: Option<SessionError>,
    is_closed: bool,
}

pub struct RelaySession {
    relay: Rc<Relay>,
    leader: BrokerId,
    id: i64,
    peer: Rc<PeerClient>,
    state: RefCell<SessionState>,
    /// Wakes the task in [`Self::run`].
    changed: Notify,
    /// Has one permit, so requests enter the window in the order of their arrival.
    admission: Rc<Semaphore>,
    /// Wakes the holder of that permit.
    window_freed: Notify,
}

impl RelaySession {
    pub(super) async fn open(relay: Rc<Relay>, leader: BrokerId) -> Result<Rc<Self>, SessionError> {
        let peer = relay.peers.client(&relay.replicas, leader).ok_or(SessionError::LeaderGone)?;
        let response = call(&peer, &RelayRequest::default()).await?;
        let state = SessionState { granted_bytes: granted_bytes(&response), last_used_at: now(), ..Default::default() };
        Ok(Rc::new(Self {
            relay,
            leader,
            id: response.session_id,
            peer,
            state: RefCell::new(state),
            changed: Notify::default(),
            admission: Semaphore::new(1),
            window_freed: Notify::default(),
        }))
    }

    pub fn id(&self) -> i64 {
        self.id
    }

    pub(super) fn has_pending_requests(&self) -> bool {
        !self.state.borrow().pending.is_empty()
    }

    /// Waits for space in the window, and then starts to deliver a request. The receiver yields `None` if the session
    /// fails, in which case the leader may or may not have handled the request.
    pub async fn send(self: &Rc<Self>, request: OutgoingRequest<'_>) -> OneshotReceiver<RelayedResponse> {
        let OutgoingRequest { stamp, client, frame, handler_bytes, produce } = request;
        let (reply, response) = oneshot();
        let window_bytes = frame.len() + handler_bytes;
        let _admitted = self.admission.acquire_one().await;
        while !self.has_space_for(window_bytes) {
            self.window_freed.wait().await;
        }
        let mut state = self.state.borrow_mut();
        if state.is_closed {
            return response;
        }
        let request_id = state.last_request_id + 1;
        let predecessor_id =
            produce.and_then(|(connection, _)| connection.replace_last_request(self.leader, self.id, request_id));
        let path = produce.map_or(ReplicationPath::Direct, |(_, path)| path);
        let is_limited = path == ReplicationPath::Bypassed;
        let head = RequestHead { session_id: self.id, request_id, predecessor_id, stamp, is_limited, client };
        // Only a principal can fail to encode. All requests of its connection then fail here, so the leader never waits
        // for a predecessor that was not sent.
        let Ok(head) = head.encode() else { return response };
        let encoded = EncodedRequest { head, frame };
        let crc32c = encoded.crc32c().cast_signed();
        state.last_request_id = request_id;
        state.last_used_at = now();
        state.used_bytes += window_bytes;
        state.pending.insert(request_id, PendingRequest { encoded, crc32c, window_bytes, path, reply });
        drop(state);
        if produce.is_some() {
            self.dispatch_produce(request_id);
        } else {
            self.send_directly(request_id, None);
        }
        response
    }

    /// A request that is larger than the window is admitted once it is the only one.
    fn has_space_for(&self, bytes: usize) -> bool {
        let state = self.state.borrow();
        let window_bytes = state.granted_bytes.min(self.relay.window_bytes(self.relay.links.borrow().len()));
        state.pending.is_empty() || state.used_bytes + bytes <= window_bytes
    }

    /// Sends a new produce request on its path.
    fn dispatch_produce(self: &Rc<Self>, id: i64) {
        let state = self.state.borrow();
        let request = &state.pending[&id];
        let bytes = request.encoded.len();
        let reason = match request.path {
            ReplicationPath::Bypassed => "limited_producer",
            ReplicationPath::Direct => {
                let replicas = &self.relay.replicas;
                let interval = replicas.current_config().wal.upload_interval;
                replicas.context().uploads.record_direct_load(LoadSample::new(
                    bytes,
                    1,
                    1,
                    interval,
                    now().as_duration(),
                ));
                "adaptive"
            }
            _ if now() < state.fallback_until || bytes > RELAYED_BYTES_MAX => "fallback",
            path => {
                let is_adaptive = path == ReplicationPath::RemoteWal;
                let upload = self.clone().upload(id, request.encoded.clone(), request.crc32c, is_adaptive);
                return spawn(TaskPriority::Foreground, upload).detach();
            }
        };
        drop(state);
        self.send_directly(id, Some(reason));
    }

    /// Enqueues a request for the next Relay request. `reason` is the label under which its bytes are counted.
    fn send_directly(&self, id: i64, reason: Option<&'static str>) {
        let mut state = self.state.borrow_mut();
        let Some(request) = state.pending.get_mut(&id) else { return };
        if let Some(reason) = reason {
            self.relay.metrics.relay.direct_bytes.with(&[reason]).add(u64::from_usize(request.encoded.len()));
        }
        if request.path.uses_bucket() {
            request.path = ReplicationPath::Direct;
        }
        state.direct.push_back(id);
        self.changed.notify();
    }

    /// Sends a request directly because it has not reached the leader intact, and avoids the bucket for a while.
    fn fall_back(&self, id: i64) {
        let period = self.relay.replicas.config.wal.fallback_after * FALLBACK_PERIOD_FACTOR;
        self.state.borrow_mut().fallback_until = now() + period;
        self.send_directly(id, Some("fallback"));
    }

    async fn upload(self: Rc<Self>, request_id: i64, request: EncodedRequest, crc32c: i32, is_adaptive: bool) {
        let leader = self.leader;
        let message = |reply| CombinerMessage::UploadRelayed(RelayUpload { leader, request, is_adaptive, reply });
        let uploaded = async { self.relay.combiner.as_ref()?.request(message).await };
        let uploaded = timeout(self.relay.replicas.config.wal.fallback_after, uploaded).await;
        let Ok(Some(UploadedSlice { range, position })) = uploaded else { return self.fall_back(request_id) };
        let start = position_to_wire(position.start);
        let slice = RelayedSlice { request_id, start, length: position_to_wire(position.len()), crc32c };
        self.state.borrow_mut().uploaded.push_back((range, slice));
        self.changed.notify();
    }

    /// Exchanges Relay requests with the leader until the session has become idle or fails, and then closes it.
    pub(super) async fn run(self: Rc<Self>) -> Result<(), SessionError> {
        let _open = GaugeGuard::new(&self.relay.metrics.relay.sessions.with(&["relay"]));
        let result = loop {
            if let Some(result) = self.check() {
                break result;
            }
            while let Some(request) = self.next_call() {
                spawn(TaskPriority::Foreground, self.clone().exchange(request)).detach();
            }
            let _ = timeout(CHECK_INTERVAL, self.changed.wait()).await;
        };
        *self.state.borrow_mut() = SessionState { is_closed: true, ..SessionState::default() };
        self.window_freed.notify();
        result
    }

    /// Returns the result of the session if it has ended.
    fn check(&self) -> Option<Result<(), SessionError>> {
        let mut state = self.state.borrow_mut();
        if let Some(error) = state.error.take() {
            Some(Err(error))
        } else if !self.relay.replicas.with_image(|image| image.is_live(self.leader)) {
            Some(Err(SessionError::LeaderGone))
        } else {
            (state.pending.is_empty() && now() >= state.last_used_at + IDLE_TIMEOUT).then_some(Ok(()))
        }
    }

    /// Returns the next Relay request, if there is something to send or none is in flight.
    fn next_call(&self) -> Option<RelayRequest> {
        let state = &mut *self.state.borrow_mut();
        let has_work = !state.direct.is_empty() || !state.uploaded.is_empty();
        if state.calls_in_flight >= if has_work { CALLS_MAX } else { 1 } {
            return None;
        }
        state.calls_in_flight += 1;
        let bytes_max = CALL_BYTES_MAX.min(self.relay.replicas.config.max_request_bytes / 2);
        let mut requests = Vec::new();
        let mut bytes = 0;
        while requests.len() < CALL_ENTRIES_MAX
            && let Some(id) = state.direct.pop_front()
        {
            let Some(request) = state.pending.get(&id) else { continue };
            let entry_bytes = request.encoded.len() + CALL_ENTRY_BYTES_MAX;
            if bytes > 0 && bytes + entry_bytes > bytes_max {
                state.direct.push_front(id);
                break;
            }
            bytes += entry_bytes;
            let EncodedRequest { head, frame } = request.encoded.clone();
            requests.push(DirectRequest { request_id: id, crc32c: request.crc32c, head, frame });
        }
        let mut objects: BTreeMap<RelayedRange, RelayObject> = BTreeMap::new();
        let references_max = CALL_ENTRIES_MAX.min(bytes_max.saturating_sub(bytes) / CALL_ENTRY_BYTES_MAX);
        for (range, slice) in state.uploaded.drain(..state.uploaded.len().min(references_max)) {
            objects.entry(range).or_insert_with(|| range.to_wire()).slices.push(slice);
        }
        Some(RelayRequest { session_id: self.id, requests, objects: objects.into_values().collect() })
    }

    async fn exchange(self: Rc<Self>, request: RelayRequest) {
        let result = call(&self.peer, &request).await;
        if self.state.borrow().is_closed {
            return;
        }
        self.state.borrow_mut().calls_in_flight -= 1;
        match result {
            Ok(response) => self.on_response(response),
            Err(error) => drop(self.state.borrow_mut().error.get_or_insert(error)),
        }
        self.changed.notify();
    }

    fn on_response(&self, response: RelayResponse) {
        response.unreadable_request_ids.iter().for_each(|id| self.fall_back(*id));
        let cost = &self.relay.metrics.cost;
        let mut state = self.state.borrow_mut();
        state.granted_bytes = granted_bytes(&response);
        let mut received_bytes = RESULT_OVERHEAD_BYTES;
        for result in response.results {
            received_bytes += RESULT_OVERHEAD_BYTES + result.response_data.as_ref().map_or(0, Bytes::len);
            let Some(request) = state.pending.remove(&result.request_id) else { continue };
            state.used_bytes -= request.window_bytes;
            if request.path.uses_bucket() {
                cost.relayed_bytes.add(u64::from_usize(request.encoded.frame.len()));
            }
            let mut response = RelayedResponse::from_result(result).unwrap_or_else(|| self.on_corrupt_result());
            response.path = response.path.max(request.path);
            let _ = request.reply.send(response);
        }
        cost.produce_bytes.add(u64::from_usize(received_bytes));
        self.window_freed.notify();
    }

    /// Fails a request whose result was corrupted in transit, so that its client retries. The relay cannot ask for the
    /// result again, because the leader discards a result once it has sent it.
    fn on_corrupt_result(&self) -> RelayedResponse {
        let leader = self.leader;
        if let Some(failures) = self.relay.failure_log.record_for(leader, 1, now().as_duration()) {
            warn!(%leader, failures, "a relayed response was corrupted in transit; its client retries the request");
        }
        RelayedResponse::FAILED
    }
}

async fn call(peer: &PeerClient, request: &RelayRequest) -> Result<RelayResponse, SessionError> {
    let response = peer.call(request, 0, CALL_TIMEOUT).await?;
    match ErrorCode::from_wire(response.error_code) {
        ErrorCode::None => Ok(response),
        code => Err(SessionError::Rejected(code)),
    }
}

fn granted_bytes(response: &RelayResponse) -> usize {
    usize::try_from(response.window_bytes).unwrap_or(0)
}
