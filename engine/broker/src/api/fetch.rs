//! Handles Fetch requests from consumers, and passes those from followers to `replica_fetch`.
//!
//! The handler decodes the frame into a borrowed `FetchView` and applies it to the consumer's fetch session (KIP-227).
//! Each attempt reads the changed partitions on the shards that own them. The handler makes another attempt whenever a
//! partition changes, until `fetch_wait` decides to respond. The response refers to the log's own buffers, so record
//! bytes are never copied.
//!
//! A consumer's fetch reserves handler memory for its entries, and stops waiting when other requests need that memory.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Instant, now, random_u64, release_free_memory};
use sakia_network::connection::{LocalFuture, Request, Response, SendPriority};
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_network::response_memory::ResponsePermit;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::WireError;
use sakia_protocol::fetch_response::{
    DivergingEpoch, FetchResponseStart, FetchResponseWriter, FetchedPartition, NodeEndpoint,
};
use sakia_protocol::fetch_view::{FetchView, Isolation};
use sakia_remote::cost::ZoneRelation;
use sakia_replica::fetch_session::{
    ConsumerSession, FetchKind, FetchSessionCache, NO_SESSION_ID, ResponsePartition, is_full_fetch,
    is_sessionless_fetch,
};
use sakia_replica::pacing::pace;
use sakia_replica::partition::messages::{ConsumerFetchParams, FetchPartitionData, ReadStatus};

use super::authorization::authorize_replica_fetch;
use super::client_software::recovers_from_follower_failure;
use super::client_zone::ClientZone;
use super::fetch_screening::{SMALL_FETCH_BYTES_MAX, ScreenedFetch};
use super::fetch_wait::wait_for_records;
use super::{ApiContext, relay, replica_fetch};
use crate::quota::FetchThrottle;

/// The upper bound on a consumer's `max_wait_ms`. The fetch then returns empty, and the client sends the next one.
pub(super) const FETCH_WAIT_MAX: Duration = Duration::from_secs(600);

/// The minimum share of the response memory per shard.
pub(super) const CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN: usize = 1 << 20;

/// The largest request that is decoded on the shard.
const INLINE_DECODE_BYTES_MAX: usize = 256 << 10;

/// The first version whose clients know that they can retry `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_FROM: i16 = 6;

/// The first version whose response can name a preferred read replica (KIP-392).
const PREFERRED_REPLICA_FROM: i16 = 11;

/// The first version in which an error names the current leader (KIP-951).
const CURRENT_LEADER_FROM: i16 = 16;

#[derive(Clone, Copy)]
pub(super) struct FetchLimits {
    pub(super) bytes_max: usize,
    pub(super) bytes_min: usize,
    pub(super) deadline: Instant,
    /// Whether a quota has lowered `bytes_max`.
    pub(super) is_capped: bool,
}

impl FetchLimits {
    fn new(view: &FetchView, consumer_bytes_max: usize) -> Self {
        let wait = Duration::from_millis(u64::try_from(view.max_wait_ms()).unwrap_or(0)).min(FETCH_WAIT_MAX);
        let bytes_max = usize::try_from(view.max_bytes()).unwrap_or(0);
        let bytes_max = if view.replica().is_some() { bytes_max } else { bytes_max.min(consumer_bytes_max) };
        let bytes_min = usize::try_from(view.min_bytes()).unwrap_or(0).min(bytes_max);
        Self { bytes_max, bytes_min, deadline: now() + wait, is_capped: false }
    }

    /// Lowers the size limit, and the minimum with it.
    fn capped(self, bytes_max: usize) -> Self {
        let bytes_max = self.bytes_max.min(bytes_max.max(1));
        Self { bytes_max, bytes_min: self.bytes_min.min(bytes_max), is_capped: bytes_max < self.bytes_max, ..self }
    }
}

pub(super) struct FetchResponseBody<'a> {
    pub(super) error: ErrorCode,
    pub(super) throttle_time_ms: i32,
    pub(super) session_id: i32,
    pub(super) isolation: Isolation,
    pub(super) partitions: Vec<ResponsePartition>,
    /// The request, if it has errors that follow `partitions`.
    pub(super) screened: Option<ScreenedFetch>,
    /// The remote WAL field of a response to a follower.
    pub(super) private_field: Option<&'a [u8]>,
}

impl FetchResponseBody<'_> {
    /// Returns a successful response that belongs to no cached session.
    pub(super) fn new(partitions: Vec<ResponsePartition>) -> Self {
        let error = ErrorCode::None;
        let isolation = Isolation::ReadUncommitted;
        let session_id = NO_SESSION_ID;
        Self { error, throttle_time_ms: 0, session_id, isolation, partitions, screened: None, private_field: None }
    }

    fn error(error: ErrorCode) -> Self {
        Self { error, ..Self::new(Vec::new()) }
    }
}

pub(super) fn start(context: Rc<ApiContext>, request: Request, state: super::ConnectionState) -> LocalFuture<Response> {
    Box::pin(async move {
        let (view, is_follower) = match admit(&context, &request).await {
            Ok(admitted) => admitted,
            Err(error) => {
                return Response::Close(format!("invalid Fetch request version {}: {error}", request.api_version));
            }
        };
        if view.replica().is_some() && view.trailing() > 0 {
            return Response::Close(format!(
                "invalid Fetch request from a replica: {} trailing bytes",
                view.trailing()
            ));
        }
        super::log_trailing_bytes(&request, view.trailing());
        let limits = FetchLimits::new(&view, context.config.max_fetch_bytes);
        match view.replica() {
            Some(_) if !is_follower => Box::pin(deny_replica_fetch(&context, &request, view)).await,
            Some(replica) => {
                request.stats.mark_from_follower();
                replica_fetch::handle(context, request, &state.replica_session, view, replica, limits).await
            }
            None => {
                let zone = context.zones.resolve(&state.zone, &request, view.rack_id());
                context.meter.begin_fetch(&state, zone.relation, &request);
                let response = handle_consumer_fetch(&context, request, &state, &zone, view, limits).await;
                context.meter.complete_fetch(&state.meter, zone.relation, &response);
                response
            }
        }
    })
}

/// Decodes a request, and returns whether it comes from a follower. Any other request waits for handler memory.
async fn admit(context: &ApiContext, request: &Request) -> Result<(FetchView, bool), WireError> {
    // The view of a large request is too large to keep while it waits, so such a request is decoded twice.
    let is_small = request.frame.len() <= SMALL_FETCH_BYTES_MAX;
    let is_offloaded = request.frame.len() > INLINE_DECODE_BYTES_MAX;
    let inspect = move |view: FetchView| {
        let entries = view.partition_count() + view.topics().len() + view.forgotten_topics().len();
        let inspected = (entries, view.replica().is_some(), is_small.then_some(view));
        if is_offloaded {
            // Each thread of the blocking pool would otherwise keep the memory of one view.
            release_free_memory();
        }
        inspected
    };
    let (entries, has_replica_id, view) = decode(request, inspect).await?;
    let is_follower = has_replica_id && authorize_replica_fetch(context, request);
    if !is_follower {
        request.reserve_memory(entries * ELEMENT_BYTES + request.frame.len()).await;
    }
    let view = match view {
        Some(view) => view,
        None => decode(request, |view| view).await?,
    };
    Ok((view, is_follower))
}

async fn decode<T: Send + 'static>(
    request: &Request,
    convert: impl FnOnce(FetchView) -> T + Send + 'static,
) -> Result<T, WireError> {
    let Request { body_start, api_version, .. } = *request;
    let frame = request.frame.clone();
    let decode = move || {
        let mut view = FetchView::default();
        view.decode(&frame, body_start, api_version).map(|()| convert(view))
    };
    request.run_blocking_if(request.frame.len() > INLINE_DECODE_BYTES_MAX, decode).await
}

/// Responds to a fetch with a replica ID whose sender may not act as a replica.
async fn deny_replica_fetch(context: &ApiContext, request: &Request, view: FetchView) -> Response {
    let body = if view.private_field().is_some() {
        // Only the first request of a Sakia follower lists partitions, so their errors would not end its session.
        FetchResponseBody::error(ErrorCode::ClusterAuthorizationFailed)
    } else {
        FetchResponseBody { screened: Some(ScreenedFetch::denied(view).await), ..FetchResponseBody::new(Vec::new()) }
    };
    encode_fetch_response(context, request, body).await
}

/// Applies a consumer's request to its session. Also returns the request if some of it was kept out of the session.
async fn begin_consumer_fetch(
    context: &ApiContext,
    request: &Request,
    state: &super::ConnectionState,
    mut view: FetchView,
) -> Result<(FetchKind, ConsumerSession, Option<ScreenedFetch>), ErrorCode> {
    let retained = state.retained_fetch.take().filter(|(version, _)| *version == request.api_version);
    let is_small = request.frame.len() <= SMALL_FETCH_BYTES_MAX;
    // A partition reports its change just after it has acknowledged a write. A consumer that waits gets those records
    // in this fetch or its next one. A tool that fetches once without waiting must not miss them.
    if is_small && is_sessionless_fetch(&view) && view.max_wait_ms() > 0 && view.min_bytes() > 0 {
        let mut session = retained.map(|(_, session)| *session).unwrap_or_default();
        session.restart(&view).await;
        request.shrink_memory(session.bytes());
        return Ok((FetchKind::Retained, session, None));
    }
    if !is_small {
        view = match Box::pin(ScreenedFetch::of_consumer(context, request, view)).await {
            // This makes the client send a full request.
            Ok(screened) if !is_full_fetch(&screened.view) => return Err(ErrorCode::FetchSessionIdNotFound),
            Ok(screened) => {
                let mut session = ConsumerSession::default();
                session.update(&screened.view, |topic, partition| screened.is_accepted(topic, partition)).await;
                return Ok((FetchKind::Sessionless, session, Some(screened)));
            }
            Err(view) => view,
        };
    }
    let Request { api_version, principal, .. } = request;
    let (kind, session) =
        FetchSessionCache::begin_fetch(&context.fetch_sessions, &view, *api_version, principal, now()).await?;
    request.shrink_memory(session.bytes());
    Ok((kind, session, None))
}

async fn handle_consumer_fetch(
    context: &ApiContext,
    mut request: Request,
    state: &super::ConnectionState,
    zone: &ClientZone,
    view: FetchView,
    limits: FetchLimits,
) -> Response {
    let connection = &state.throttle;
    let isolation = view.isolation();
    let has_client_rack = !view.rack_id().is_empty();
    let begun = begin_consumer_fetch(context, &request, state, view).await;
    request.release_frame();
    let request = &request;
    let (kind, mut session, screened) = match begun {
        Ok(begun) => begun,
        Err(error) => return encode_fetch_response(context, request, FetchResponseBody::error(error)).await,
    };
    let may_redirect = request.api_version >= PREFERRED_REPLICA_FROM
        && (has_client_rack || request.client_software.get().is_some_and(recovers_from_follower_failure));
    let rack = if may_redirect { zone.name.clone() } else { None };
    session.set_rack(rack.as_ref());
    let client = context.remote_client(connection, request);
    let is_leader_only = request.api_version < PREFERRED_REPLICA_FROM;
    // A Metadata request has no `client.rack`, so that does not affect the choice of relays.
    let metadata_zone =
        if has_client_rack { context.zones.resolve(&state.zone, request, "").relation } else { zone.relation };
    let may_use_relay = metadata_zone == ZoneRelation::Same;
    let connection_id = request.connection_id;
    let params = ConsumerFetchParams { connection_id, rack, client, isolation, is_leader_only, may_use_relay };
    let limited_client = connection.limited_client(&context.quotas, &context.replicas, request);
    let throttle = limited_client.and_then(|client| FetchThrottle::new(connection, client));
    let maybe_throttle = || throttle.as_ref().and_then(FetchThrottle::maybe_throttle);
    if let Some(throttle_time_ms) = maybe_throttle() {
        return throttled_response(context, request, kind, session, throttle_time_ms).await;
    }
    let limits = throttle.as_ref().map_or(limits, |throttle| limits.capped(throttle.bytes_max()));
    let (results, mut permit) = wait_for_records(context, request, limits, &params, kind, &mut session).await;
    // Other connections may have used up the quota in the meantime.
    if let Some(throttle_time_ms) = maybe_throttle() {
        session.withhold(results).await;
        return throttled_response(context, request, kind, session, throttle_time_ms).await;
    }
    let priority = if results.iter().any(|result| result.status == ReadStatus::FromTieredStorage) {
        SendPriority::Throttled(context.remote_read_throttle.clone())
    } else if results.iter().any(|result| result.is_catching_up) {
        SendPriority::Background(context.catch_up_turn.clone())
    } else {
        SendPriority::Normal
    };
    let mut partitions = session.complete(results).await;
    if metadata_zone != ZoneRelation::Unknown {
        relay::remove_leader_hints(context, &mut partitions);
    }
    context.meter.attribute_fetch(zone.relation, request, &partitions);
    // Kafka lists the partitions that are unknown or denied last.
    partitions.sort_by_key(|entry| is_rejected_before_read(entry.data.error));
    let session_id = if kind == FetchKind::Retained {
        let retained = context.fetch_sessions.borrow().retain(session);
        state.retained_fetch.set(retained.map(|session| (request.api_version, Box::new(session))));
        NO_SESSION_ID
    } else {
        context.fetch_sessions.borrow_mut().end_fetch(kind, session, &request.principal, now(), random_u64)
    };
    if session_id != NO_SESSION_ID {
        state.fetch_session_id.set(session_id);
    }
    let body = FetchResponseBody { session_id, isolation, screened, ..FetchResponseBody::new(partitions) };
    match encode_fetch_response(context, request, body).await {
        Response::Frame(pieces) => {
            let bytes: usize = pieces.iter().map(bytes::Bytes::len).sum();
            // The entries count as handler memory as far as the request has reserved that.
            permit.resize(permit.amount().max(bytes.saturating_sub(request.reserved_memory())));
            if let Some(throttle) = &throttle {
                throttle.charge(bytes);
            }
            let memory = context.response_memory.clone();
            Response::BudgetedFrame(pieces, ResponsePermit { permit, memory }, priority)
        }
        other => other,
    }
}

/// Returns the empty response of a throttled fetch (KIP-219). An incremental session continues, and reports its changes
/// in the next response. A full fetch gets no session, so the client repeats it.
async fn throttled_response(
    context: &ApiContext,
    request: &Request,
    kind: FetchKind,
    session: ConsumerSession,
    throttle_time_ms: i32,
) -> Response {
    let kind = if matches!(kind, FetchKind::Incremental { .. }) { kind } else { FetchKind::Sessionless };
    let session_id =
        context.fetch_sessions.borrow_mut().end_fetch(kind, session, &request.principal, now(), random_u64);
    let body = FetchResponseBody { session_id, throttle_time_ms, ..FetchResponseBody::new(Vec::new()) };
    encode_fetch_response(context, request, body).await
}

fn is_rejected_before_read(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId | ErrorCode::TopicAuthorizationFailed
    )
}

/// Encodes a response, with the addresses of the leaders that it names (KIP-951).
pub(super) async fn encode_fetch_response(
    context: &ApiContext,
    request: &Request,
    body: FetchResponseBody<'_>,
) -> Response {
    let leaders: Vec<_> = body.partitions.iter().filter_map(|entry| entry.data.current_leader?.leader_id).collect();
    let addresses = context.replicas.metadata().endpoints(leaders, &request.listener.name);
    let endpoints: Vec<NodeEndpoint<'_>> = addresses
        .iter()
        .map(|(id, host, port, rack)| NodeEndpoint { id: *id, host, port: *port, rack: rack.as_deref() })
        .collect();
    match encode_body(request, body, &endpoints).await {
        Ok(pieces) => Response::Frame(pieces),
        Err(error) => Response::Close(format!("failed to encode the Fetch response: {error}")),
    }
}

/// Returns whether Kafka sends a list of aborted transactions, which may be empty, rather than null.
fn lists_aborted_transactions(data: &FetchPartitionData, isolation: Isolation) -> bool {
    let was_read = data.error.is_none() && data.preferred_replica.is_none() && data.diverging_epoch.is_none();
    is_rejected_before_read(data.error) || (was_read && isolation == Isolation::ReadCommitted)
}

/// Encodes the partitions in order. As in Kafka, only adjacent partitions of a topic share a topic entry.
async fn encode_body(
    request: &Request,
    mut body: FetchResponseBody<'_>,
    endpoints: &[NodeEndpoint<'_>],
) -> Result<Vec<bytes::Bytes>, WireError> {
    request.stats.record_error(body.error.code());
    let start = FetchResponseStart {
        correlation_id: request.correlation_id,
        throttle_time_ms: body.throttle_time_ms,
        error_code: body.error.code(),
        session_id: body.session_id,
    };
    let is_same_topic = |one: &ResponsePartition, next: &ResponsePartition| one.topic == next.topic;
    let topic_count = body.partitions.chunk_by(is_same_topic).count();
    let topic_count = topic_count + body.screened.as_ref().map_or(0, ScreenedFetch::rejected_topics);
    let mut writer = FetchResponseWriter::new(request.api_version, start, topic_count)?;
    for (position, entries) in body.partitions.chunk_by_mut(is_same_topic).enumerate() {
        pace(position).await;
        writer.topic(entries[0].topic.as_topic_ref(), entries.len())?;
        for (number, ResponsePartition { partition: index, data, .. }) in entries.iter_mut().enumerate() {
            pace(number).await;
            let error = match data.error {
                ErrorCode::KafkaStorageError if request.api_version < STORAGE_ERROR_FROM => {
                    ErrorCode::NotLeaderOrFollower
                }
                error => error,
            };
            request.stats.record_error(error.code());
            let current_leader = if request.api_version >= CURRENT_LEADER_FROM { data.current_leader } else { None };
            let partition = FetchedPartition {
                index: *index,
                error_code: error.code(),
                high_watermark: data.high_watermark,
                last_stable_offset: data.last_stable_offset,
                log_start_offset: data.log_start_offset,
                aborted_transactions: lists_aborted_transactions(data, body.isolation)
                    .then_some(&data.aborted_transactions),
                preferred_read_replica: data.preferred_replica,
                diverging_epoch: data.diverging_epoch.map(|(epoch, end_offset)| DivergingEpoch { epoch, end_offset }),
                current_leader,
                snapshot_id: None,
            };
            writer.partition(&partition, std::mem::take(&mut data.records))?;
        }
    }
    if let Some(screened) = &body.screened {
        Box::pin(screened.encode_errors(request, &mut writer)).await?;
    }
    writer.finish(endpoints, body.private_field)
}
