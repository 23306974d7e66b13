//! A relay's session with one leader, which all clients of a shard share.
//!
//! The session delivers each request once: as a reference after its upload, or directly if the upload or the leader's
//! download fails. It keeps the request until the leader has returned the result. One Relay request is always in
//! flight, and the leader answers it with whichever results are ready, so a slow request delays no other client.
//!
//! A session lives and dies with its connection. When it fails, all of its unanswered requests fail, and the leader
//! accepts no more of them. Nothing is retried here, because only a client knows whether a retry is safe.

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
use sakia_protocol::batch::crc;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::relay::{DirectRequest, RelayObject, RelayRequest, RelayResponse, RelayedSlice};
use sakia_remote::cost::adaptive::LoadSample;
use sakia_replica::partition::messages::ReplicationPath;
use usize_cast::FromUsize;

use super::download::{RelayedRange, position_to_wire};
use super::request::{RelayedResponse, RequestHead};
use super::upload::{RELAYED_BYTES_MAX, RelayUpload, UploadedSlice};
use super::{Relay, RelayConnection};
use crate::messages::CombinerMessage;

/// How long the leader may take to answer a Relay request. It does so within a second, even without any results.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The most Relay requests in flight. Further references and direct requests are collected meanwhile.
const CALLS_MAX: usize = 16;

/// The most direct requests and references in one Relay request, and the size at which it takes no more of the former.
pub(super) const CALL_ENTRIES_MAX: usize = 1024;
const CALL_BYTES_MAX: usize = 1 << 20;

/// How often a session checks whether its leader has been fenced, and how long it stays open without requests.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// After the bucket has failed, requests are sent directly for this multiple of `remote.wal.fallback.after.ms`.
const FALLBACK_PERIOD_FACTOR: u32 = 5;

/// The estimated size of a result or a response on the wire, apart from the client's response in it.
const RESULT_OVERHEAD_BYTES: usize = 20;

/// A request for the leader.
pub struct OutgoingRequest<'a> {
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
    /// The head and the frame.
    parts: [Bytes; 2],
    /// What the request takes of the window.
    charged_bytes: usize,
    /// The path that the request is on, or `None` if it has no records.
    path: Option<ReplicationPath>,
    reply: OneshotSender<RelayedResponse>,
}

impl PendingRequest {
    fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }
}

#[derive(Default)]
struct SessionState {
    last_request_id: i64,
    pending: BTreeMap<i64, PendingRequest>,
    /// The sum of what the pending requests take, and the limit that the leader has granted.
    charged_bytes: usize,
    granted_bytes: usize,
    /// The pending requests that are ready to be sent.
    direct: VecDeque<i64>,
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

    /// Waits for space in the window, and then starts to deliver a request. The receiver yields `None` if the session
    /// fails, in which case the leader may or may not have handled the request.
    pub async fn send(self: &Rc<Self>, request: OutgoingRequest<'_>) -> OneshotReceiver<RelayedResponse> {
        let OutgoingRequest { client, frame, handler_bytes, produce } = request;
        let (reply, response) = oneshot();
        let charged_bytes = frame.len() + handler_bytes;
        let frame_crc32c = crc::crc32c(&frame);
        let _turn = self.admission.acquire_one().await;
        while !self.has_space_for(charged_bytes) {
            self.window_freed.wait().await;
        }
        let mut state = self.state.borrow_mut();
        if state.is_closed {
            return response;
        }
        let request_id = state.last_request_id + 1;
        let path = produce.map(|(_, path)| path);
        let is_limited = path == Some(ReplicationPath::Bypassed);
        let mut head =
            RequestHead { session_id: self.id, request_id, predecessor_id: None, is_limited, frame_crc32c, client };
        // The principal is the same for all requests of a connection, so none names a predecessor that was not sent.
        if let Some((connection, _)) = produce {
            head.predecessor_id = connection.replace_last_request(self.leader, self.id, request_id);
        }
        let Ok(head) = head.encode() else { return response };
        let crc32c = crc::combine(crc::crc32c(&head), frame_crc32c, frame.len());
        state.last_request_id = request_id;
        state.last_used_at = now();
        state.charged_bytes += charged_bytes;
        state.pending.insert(request_id, PendingRequest { parts: [head, frame], charged_bytes, path, reply });
        drop(state);
        self.dispatch(request_id, crc32c);
        response
    }

    /// A request that is larger than the window is admitted once it is the only one.
    fn has_space_for(&self, bytes: usize) -> bool {
        let state = self.state.borrow();
        let window_bytes = state.granted_bytes.min(self.relay.window_bytes(self.relay.links.borrow().len()));
        state.pending.is_empty() || state.charged_bytes + bytes <= window_bytes
    }

    /// Sends a new request on its path. `crc32c` is the checksum of its head and frame.
    fn dispatch(self: &Rc<Self>, id: i64, crc32c: u32) {
        let state = self.state.borrow();
        let request = &state.pending[&id];
        let bytes = request.len();
        let reason = match request.path {
            None => None,
            Some(ReplicationPath::Bypassed) => Some("limited_producer"),
            Some(ReplicationPath::Direct) => {
                let replicas = &self.relay.replicas;
                let sample =
                    LoadSample::new(bytes, 1, 1, replicas.current_config().wal.upload_interval, now().as_duration());
                replicas.context().uploads.record_direct_load(sample);
                Some("adaptive")
            }
            Some(_) if now() < state.fallback_until || bytes > RELAYED_BYTES_MAX => Some("fallback"),
            Some(path) => {
                let upload = self.clone().upload(id, request.parts.clone(), crc32c, path == ReplicationPath::RemoteWal);
                return spawn(TaskPriority::Foreground, upload).detach();
            }
        };
        drop(state);
        self.send_directly(id, reason);
    }

    fn send_directly(&self, id: i64, reason: Option<&'static str>) {
        let mut state = self.state.borrow_mut();
        let Some(request) = state.pending.get_mut(&id) else { return };
        if let Some(reason) = reason {
            self.relay.metrics.relay.direct_bytes.with(&[reason]).add(u64::from_usize(request.len()));
        }
        request.path.take_if(|path| path.uses_bucket());
        state.direct.push_back(id);
        self.changed.notify();
    }

    /// Sends a request directly because it has not reached the leader intact, and avoids the bucket for a while.
    fn fall_back(&self, id: i64) {
        let period = self.relay.replicas.config.wal.fallback_after * FALLBACK_PERIOD_FACTOR;
        self.state.borrow_mut().fallback_until = now() + period;
        self.send_directly(id, Some("fallback"));
    }

    async fn upload(self: Rc<Self>, request_id: i64, parts: [Bytes; 2], crc32c: u32, is_adaptive: bool) {
        let leader = self.leader;
        let message = |reply| CombinerMessage::UploadRelayed(RelayUpload { leader, parts, is_adaptive, reply });
        let uploaded = async { self.relay.combiner.as_ref()?.request(message).await };
        let uploaded = timeout(self.relay.replicas.config.wal.fallback_after, uploaded).await;
        let Ok(Some(UploadedSlice { range, position })) = uploaded else { return self.fall_back(request_id) };
        let start = position_to_wire(position.start);
        let slice =
            RelayedSlice { request_id, start, length: position_to_wire(position.len()), crc32c: crc32c.cast_signed() };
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
        } else if !self.relay.is_live(self.leader) {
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
        let mut requests = Vec::new();
        let mut bytes = 0;
        while requests.len() < CALL_ENTRIES_MAX
            && let Some(id) = state.direct.pop_front()
        {
            let Some(request) = state.pending.get(&id) else { continue };
            if bytes > 0 && bytes + request.len() > CALL_BYTES_MAX {
                state.direct.push_front(id);
                break;
            }
            bytes += request.len();
            let [head, frame] = request.parts.clone();
            requests.push(DirectRequest { head, frame });
        }
        let mut objects: BTreeMap<RelayedRange, RelayObject> = BTreeMap::new();
        for (range, slice) in state.uploaded.drain(..state.uploaded.len().min(CALL_ENTRIES_MAX)) {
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
            state.charged_bytes -= request.charged_bytes;
            if request.path.is_some_and(ReplicationPath::uses_bucket) {
                cost.relayed_bytes.add(u64::from_usize(request.parts[1].len()));
            }
            let mut response = RelayedResponse::from_result(result);
            response.path = response.path.max(request.path.unwrap_or_default());
            let _ = request.reply.send(response);
        }
        cost.produce_bytes.add(u64::from_usize(received_bytes));
        self.window_freed.notify();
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
