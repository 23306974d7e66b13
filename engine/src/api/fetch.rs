//! Handles Fetch requests from consumers, and passes those from followers to `replica_fetch`.
//!
//! The handler decodes the frame into a borrowed `FetchView` and applies it to the consumer's fetch session (KIP-227).
//! Each attempt sends one read request to each shard that owns a changed partition. The handler makes another attempt
//! whenever a partition changes, until it has enough bytes or the deadline passes. The response refers to the log's own
//! buffers, so record bytes are never copied.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::semaphore::Permit;
use sakia_io::{Elapsed, Instant, OneshotSender, now, random_u64, timeout};
use sakia_log::AtLeastOne;
use sakia_metrics::GaugeGuard;
use sakia_network::connection::{LocalFuture, Request, Response, SendPriority};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::{
    CurrentLeader, DivergingEpoch, FetchResponseStart, FetchResponseWriter, FetchedPartition, NodeEndpoint,
};
use sakia_protocol::fetch_view::{FetchView, Isolation};
use sakia_replica::fetch_session::{ConsumerSession, FetchKind, NO_SESSION_ID, ResponsePartition};
use sakia_replica::partition::FetchWaiter;
use sakia_replica::partition::messages::{
    ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, PartitionRead, ReadStatus,
};
use sakia_replica::placement::{Access, ShardId};
use sakia_replica::replica_manager::messages::{ConsumerFetchRequest, ReplicaMessage};

use super::authorization::{authorize_read, deny_replica_fetch, review_session};
use super::client_zone::ClientZone;
use super::{ApiContext, replica_fetch, resolve_partition, resolve_topic};
use crate::quota::{ConnectionThrottle, FetchThrottle};

/// The upper bound on a consumer's `max_wait_ms`.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(600);

/// The minimum share of `memory.response.bytes` per shard.
pub(super) const CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN: usize = 1 << 20;

/// The smallest memory grant for a fetch that cannot get all it requested. If less is available, the fetch waits.
const MEMORY_GRANT_BYTES_MIN: usize = 256 << 10;
const _: () = assert!(MEMORY_GRANT_BYTES_MIN <= CONSUMER_RESPONSE_BYTES_PER_SHARD_MIN / 4);

/// The upper bound on a consumer's `max_bytes`, which is the default of Kafka's broker config `fetch.max.bytes`. A
/// response can exceed it by one batch.
const FETCH_BYTES_MAX: usize = 55 << 20;

/// The first version whose clients know that they can retry `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_FROM: i16 = 6;

/// The first version whose response can name a preferred read replica (KIP-392).
const PREFERRED_REPLICA_FROM: i16 = 11;

/// The first version in which an error names the current leader (KIP-951).
const CURRENT_LEADER_FROM: i16 = 16;

#[derive(Clone, Copy)]
pub(super) struct FetchLimits {
    pub(super) bytes_max: usize,
    bytes_min: usize,
    pub(super) deadline: Instant,
}

impl FetchLimits {
    fn new(view: &FetchView) -> Self {
        let wait = Duration::from_millis(u64::try_from(view.max_wait_ms()).unwrap_or(0)).min(FETCH_WAIT_MAX);
        let bytes_max = usize::try_from(view.max_bytes()).unwrap_or(0);
        let bytes_max = if view.replica().is_some() { bytes_max } else { bytes_max.min(FETCH_BYTES_MAX) };
        let bytes_min = usize::try_from(view.min_bytes()).unwrap_or(0).min(bytes_max);
        Self { bytes_max, bytes_min, deadline: now() + wait }
    }

    /// Lowers the size limit, and the minimum with it.
    fn capped(self, bytes_max: usize) -> Self {
        let bytes_max = self.bytes_max.min(bytes_max.max(1));
        Self { bytes_max, bytes_min: self.bytes_min.min(bytes_max), deadline: self.deadline }
    }
}

pub(super) struct FetchResponseBody<'a> {
    pub(super) error: ErrorCode,
    pub(super) throttle_time_ms: i32,
    pub(super) session_id: i32,
    pub(super) isolation: Isolation,
    pub(super) partitions: Vec<ResponsePartition>,
    /// The remote WAL field of a response to a follower.
    pub(super) private_field: Option<&'a [u8]>,
}

impl FetchResponseBody<'_> {
    /// Returns a successful response that belongs to no cached session.
    pub(super) fn new(partitions: Vec<ResponsePartition>) -> Self {
        let error = ErrorCode::None;
        let isolation = Isolation::ReadUncommitted;
        Self { error, throttle_time_ms: 0, session_id: NO_SESSION_ID, isolation, partitions, private_field: None }
    }
}

pub(super) fn start(context: Rc<ApiContext>, request: Request, state: super::ConnectionState) -> LocalFuture<Response> {
    Box::pin(async move {
        let mut view = FetchView::default();
        if let Err(error) = view.decode(&request.frame, request.body_start, request.api_version) {
            return Response::Close(format!("invalid Fetch request version {}: {error}", request.api_version));
        }
        if view.replica().is_some() && view.trailing() > 0 {
            return Response::Close(format!(
                "invalid Fetch request from a replica: {} trailing bytes",
                view.trailing()
            ));
        }
        super::log_trailing_bytes(&request, view.trailing());
        let limits = FetchLimits::new(&view);
        match view.replica() {
            Some(replica) => {
                if let Some(denial) = deny_replica_fetch(&context, &request, &view) {
                    return encode_fetch_response(&context, &request, denial);
                }
                request.stats.mark_from_follower();
                replica_fetch::handle(context, request, &state.replica_session, view, replica, limits).await
            }
            None => {
                let zone = context.zones.resolve(&state.zone, &request, view.rack_id());
                context.traffic.fetch.record_request(zone.relation, &request);
                let response = handle_consumer_fetch(&context, request, &state.throttle, &zone, view, limits).await;
                context.traffic.fetch.record_response(zone.relation, &response);
                response
            }
        }
    })
}

async fn handle_consumer_fetch(
    context: &ApiContext,
    mut request: Request,
    connection: &Rc<ConnectionThrottle>,
    zone: &ClientZone,
    view: FetchView,
    limits: FetchLimits,
) -> Response {
    let begun = context.fetch_sessions.borrow_mut().begin_fetch(&view, request.api_version, &request.principal, now());
    let isolation = view.isolation();
    drop(view);
    request.release_frame();
    let request = &request;
    let (kind, mut session) = match begun {
        Ok(begun) => begun,
        Err(error) => {
            let body = FetchResponseBody { error, ..FetchResponseBody::new(Vec::new()) };
            return encode_fetch_response(context, request, body);
        }
    };
    let rack = if request.api_version >= PREFERRED_REPLICA_FROM { zone.name.clone() } else { None };
    session.set_rack(rack.as_ref());
    let client = context.remote_client(connection, request);
    let params = ConsumerFetchParams { connection_id: request.connection_id, rack, client, isolation };
    let throttle = connection.limited_client(&context.quotas, &context.replicas, request);
    let throttle = throttle.and_then(|client| FetchThrottle::new(connection, client));
    let maybe_throttle = || throttle.as_ref().and_then(FetchThrottle::maybe_throttle);
    if let Some(throttle_time_ms) = maybe_throttle() {
        return throttled_response(context, request, kind, session, throttle_time_ms);
    }
    let limits = throttle.as_ref().map_or(limits, |throttle| limits.capped(throttle.bytes_max()));
    let (results, mut permit) = wait_for_records(context, request, limits, &params, kind, &mut session).await;
    // Other connections may have used up the quota in the meantime.
    if let Some(throttle_time_ms) = maybe_throttle() {
        session.withhold(results);
        return throttled_response(context, request, kind, session, throttle_time_ms);
    }
    let priority = if results.iter().any(|result| result.status == ReadStatus::FromTieredStorage) {
        SendPriority::Throttled(context.remote_read_throttle.clone())
    } else {
        SendPriority::Normal
    };
    let mut partitions = session.complete(results);
    context.traffic.record_fetched(zone.relation, request, &partitions);
    // Kafka lists the partitions that are unknown or denied last.
    partitions.sort_by_key(|entry| is_rejected_before_read(entry.data.error));
    let session_id =
        context.fetch_sessions.borrow_mut().end_fetch(kind, session, &request.principal, now(), random_u64);
    let body = FetchResponseBody { session_id, isolation, ..FetchResponseBody::new(partitions) };
    match encode_fetch_response(context, request, body) {
        Response::Frame(pieces) => {
            // The entries of many partitions take megabytes even without records.
            let bytes: usize = pieces.iter().map(bytes::Bytes::len).sum();
            permit.resize(bytes);
            if let Some(throttle) = &throttle {
                throttle.charge(bytes);
            }
            Response::BudgetedFrame(pieces, permit, priority)
        }
        other => other,
    }
}

/// Returns the empty response of a throttled fetch (KIP-219). An incremental session continues, and reports its changes
/// in the next response. A full fetch gets no session, so the client repeats it.
fn throttled_response(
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
    encode_fetch_response(context, request, body)
}

fn is_rejected_before_read(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId | ErrorCode::TopicAuthorizationFailed
    )
}

/// Reads until `min_bytes` are available, a partition fails or the deadline passes. Returns the results of the last
/// attempt and the memory that they hold.
///
/// As in Kafka, a partition that is unknown or denied from the start does not end the wait for the others. Otherwise
/// the consumers of a deleted topic would fetch in a busy loop.
///
/// Response memory is acquired before each read and released before waiting, so an idle consumer holds none. Once a
/// partition needs a remote read, the broker's remote fetch timeout replaces the client's deadline, and the response is
/// sent when the remote read completes even if it is below `min_bytes` (KIP-1018).
async fn wait_for_records(
    context: &ApiContext,
    request: &Request,
    mut limits: FetchLimits,
    params: &ConsumerFetchParams,
    kind: FetchKind,
    session: &mut ConsumerSession,
) -> (Vec<ConsumerReadResult>, Permit) {
    let mut needs_remote_read = false;
    let mut initially_unknown = None;
    loop {
        review_session(context, request, session);
        let (reads, rejected) = session.take_reads(|topic, index| {
            authorize_read(context, request, topic)?;
            resolve_partition(&*resolve_topic(context, topic)?, index)
        });
        let requested_bytes =
            reads.iter().fold(0, |sum: usize, read| sum.saturating_add(read.bytes_max)).min(limits.bytes_max);
        let mut permit = acquire_response_memory(context, requested_bytes, limits.deadline).await;
        let is_memory_limited = permit.amount() < requested_bytes;
        let bytes_max = if is_memory_limited { permit.amount() } else { limits.bytes_max };
        let expired = now() >= limits.deadline;
        let waiter = (!expired || kind != FetchKind::Sessionless).then_some(&session.waiter);
        let mut results = read_for_consumer(context, &reads, bytes_max, params, waiter).await;
        let failed = results.iter().any(ConsumerReadResult::must_respond_now)
            || rejected.len() == session.len()
            || rejected.len() > *initially_unknown.get_or_insert(rejected.len());
        results.extend(rejected);
        let bytes: usize = results.iter().map(|result| result.data.record_bytes()).sum();
        let is_remote_read_pending = !failed && results.iter().any(|result| result.status == ReadStatus::RemotePending);
        if is_remote_read_pending && !needs_remote_read {
            needs_remote_read = true;
            limits.deadline = now() + context.replicas.current_config().tiered_storage.max_fetch_wait;
            if expired {
                // The client's deadline had passed, so the reads may not have subscribed. Repeat them.
                session.waiter.mark(reads.iter().map(|read| read.request_index));
                session.defer(results);
                continue;
            }
        } else if is_remote_read_pending && expired {
            context.metrics.expired_remote_fetches.increment();
        }
        permit.resize(bytes);
        if expired || failed || bytes >= limits.bytes_min {
            return (results, permit);
        }
        // Waiting cannot help to reach `min_bytes` if the memory grant was too small. Completed remote reads are also
        // returned at once.
        let is_remote = needs_remote_read || results.iter().any(|it| it.status == ReadStatus::FromTieredStorage);
        let is_complete = is_memory_limited || (is_remote && !is_remote_read_pending);
        if bytes > 0 && (is_complete || session.available_bytes(&results) >= limits.bytes_min) {
            return (results, permit);
        }
        session.defer(results);
        drop(permit);
        let metrics = &context.metrics;
        let _delayed_guard = GaugeGuard::new(if is_remote_read_pending {
            &metrics.delayed_remote_fetches
        } else {
            &metrics.delayed_fetches
        });
        let _ = request.wait_for(timeout(limits.deadline - now(), session.waiter.wait())).await;
    }
}

/// Acquires memory for a response, or returns an empty permit at the deadline. One batch is read even with an empty
/// permit.
async fn acquire_response_memory(context: &ApiContext, requested_bytes: usize, deadline: Instant) -> Permit {
    if requested_bytes == 0 {
        return context.response_memory.empty_permit();
    }
    match timeout(deadline - now(), context.response_memory.acquire(requested_bytes, MEMORY_GRANT_BYTES_MIN)).await {
        Ok(permit) => permit,
        Err(Elapsed) => context.response_memory.empty_permit(),
    }
}

/// Performs the reads of one attempt.
///
/// Only the first partition with records may exceed the limits by one batch (KIP-74), so only the shard of the first
/// partition is allowed to. If that yields no records at all, the first partition whose batch did not fit is read
/// again.
async fn read_for_consumer(
    context: &ApiContext,
    reads: &[PartitionRead],
    bytes_max: usize,
    consumer: &ConsumerFetchParams,
    waiter: Option<&FetchWaiter>,
) -> Vec<ConsumerReadResult> {
    let request = |reads, bytes_max, at_least_one, waiter, reply| {
        let consumer = consumer.clone();
        ReplicaMessage::ConsumerFetch(ConsumerFetchRequest { reads, bytes_max, at_least_one, consumer, waiter, reply })
    };
    let mut results: Vec<ConsumerReadResult> =
        read_on_shards(context, reads, bytes_max, |shard_reads, share, reply| {
            let has_first_read = shard_reads[0].request_index == reads[0].request_index;
            let at_least_one = if has_first_read { AtLeastOne::Yes } else { AtLeastOne::No };
            request(shard_reads, share, at_least_one, waiter.cloned(), reply)
        })
        .await;
    if results.iter().all(|result| result.data.records.is_empty())
        && let Some((read, position)) = first_withheld(reads, &results)
    {
        let retried = read_on_shards(context, std::slice::from_ref(read), bytes_max, |reads, bytes_max, reply| {
            request(reads, bytes_max, AtLeastOne::Yes, None, reply)
        });
        results.splice(position..=position, retried.await);
    }
    results
}

/// Returns the first read whose records were withheld, and the position of its result.
fn first_withheld<'a>(
    reads: &'a [PartitionRead],
    results: &[ConsumerReadResult],
) -> Option<(&'a PartitionRead, usize)> {
    let withheld = results.iter().enumerate().filter(|(_, result)| result.status == ReadStatus::Withheld);
    let positions: BTreeMap<_, _> = withheld.map(|(position, result)| (result.data.request_index, position)).collect();
    reads.iter().find_map(|read| Some((read, *positions.get(&read.request_index)?)))
}

/// Sends each shard a request for its reads, with an equal share of `bytes_max`, and returns one result per read. The
/// reads of a shard that is stopping fail with `NOT_LEADER_OR_FOLLOWER`.
pub(super) async fn read_on_shards<T: Send + From<FetchPartitionData>>(
    context: &ApiContext,
    reads: &[PartitionRead],
    bytes_max: usize,
    request: impl Fn(Vec<PartitionRead>, usize, OneshotSender<Vec<T>>) -> ReplicaMessage,
) -> Vec<T> {
    // The guard is held until the reads have completed, because they look up their partitions one by one.
    let _route = context.replicas.placement.enter(Access::Read, |key| reads.iter().any(|read| read.key == *key)).await;
    let owner_of = |read: &PartitionRead| context.replicas.placement.owner(&read.key);
    let mut by_shard: BTreeMap<ShardId, Vec<PartitionRead>> = BTreeMap::new();
    for read in reads {
        by_shard.entry(owner_of(read)).or_default().push(read.clone());
    }
    let share = bytes_max / by_shard.len().max(1);
    let mut responses = Vec::with_capacity(by_shard.len());
    for (owner, reads) in by_shard {
        responses.push((owner, context.replicas.send_request(owner, |reply| request(reads, share, reply)).await));
    }
    let mut results = Vec::with_capacity(reads.len());
    for (owner, response) in responses {
        if let Some(shard_results) = response.await {
            results.extend(shard_results);
        } else {
            let failed = reads.iter().filter(|read| owner_of(read) == owner);
            let error =
                |read: &PartitionRead| FetchPartitionData::error(read.request_index, ErrorCode::NotLeaderOrFollower);
            results.extend(failed.map(error).map(T::from));
        }
    }
    results
}

/// Encodes a response, with the addresses of the leaders that it names (KIP-951).
pub(super) fn encode_fetch_response(context: &ApiContext, request: &Request, body: FetchResponseBody<'_>) -> Response {
    let leaders: Vec<_> = body.partitions.iter().filter_map(|entry| Some(entry.data.current_leader?.0)).collect();
    let addresses = context.replicas.metadata().endpoints(leaders, &request.listener.name);
    let endpoints: Vec<NodeEndpoint<'_>> = addresses
        .iter()
        .map(|(id, host, port, rack)| NodeEndpoint { id: *id, host, port: *port, rack: rack.as_deref() })
        .collect();
    match encode_body(request, body, &endpoints) {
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
fn encode_body(
    request: &Request,
    mut body: FetchResponseBody<'_>,
    endpoints: &[NodeEndpoint<'_>],
) -> Result<Vec<bytes::Bytes>, sakia_protocol::codec::WireError> {
    request.stats.record_error(body.error.code());
    let start = FetchResponseStart {
        correlation_id: request.correlation_id,
        throttle_time_ms: body.throttle_time_ms,
        error_code: body.error.code(),
        session_id: body.session_id,
    };
    let is_same_topic = |one: &ResponsePartition, next: &ResponsePartition| one.topic == next.topic;
    let topic_count = body.partitions.chunk_by(is_same_topic).count();
    let mut writer = FetchResponseWriter::new(request.api_version, start, topic_count)?;
    for entries in body.partitions.chunk_by_mut(is_same_topic) {
        writer.topic(entries[0].topic.as_topic_ref(), entries.len())?;
        for ResponsePartition { partition: index, data, .. } in entries {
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
                current_leader: current_leader
                    .map(|(leader, leader_epoch)| CurrentLeader { leader_id: Some(leader), leader_epoch }),
                snapshot_id: None,
            };
            writer.partition(&partition, std::mem::take(&mut data.records))?;
        }
    }
    writer.finish(endpoints, body.private_field)
}
