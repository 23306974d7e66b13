//! Handles Fetch requests from consumers, and passes those from followers to `replica_fetch`.
//!
//! The handler decodes the frame into a borrowed `FetchView` and sends one read request to each shard that owns a
//! requested partition. It reads again whenever one of the partitions changes, until it has enough bytes or the
//! deadline passes. The response refers to the log's own buffers, so record bytes are never copied.
//!
//! Incremental fetch sessions are not supported for consumers. Every response has session id 0, so each request lists
//! all of its partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::sync::semaphore::Permit;
use sakia_io::{Elapsed, Instant, OneshotSender, Signal, now, oneshot, timeout};
use sakia_log::AtLeastOne;
use sakia_metrics::GaugeGuard;
use sakia_network::connection::{LocalFuture, Request, Response, SendPriority};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::{
    CurrentLeader, DivergingEpoch, FetchResponseStart, FetchResponseWriter, FetchedPartition, NodeEndpoint,
};
use sakia_protocol::fetch_view::{FetchView, Isolation};
use sakia_protocol::ids::TopicId;
use sakia_protocol::topic_ref::TopicRef;

use super::{ApiContext, name_and_id, replica_fetch, resolve_partition, resolve_topic};
use crate::partition::messages::{
    ConsumerFetchParams, ConsumerReadResult, FetchPartitionData, FetchWaiter, PartitionRead, ReadStatus,
};
use crate::placement::ShardId;
use crate::replica_manager::messages::{ConsumerFetchRequest, ReplicaMessage};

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

/// The limits and partitions of a decoded Fetch request.
pub(super) struct FetchPlan {
    pub(super) topics: Vec<FetchPlanTopic>,
    /// The reads of the partitions that exist, in request order.
    pub(super) reads: Vec<PartitionRead>,
    /// The error entries of partitions that were rejected without a read.
    pub(super) failed: Vec<FetchPartitionData>,
    pub(super) bytes_max: usize,
    pub(super) bytes_min: usize,
    pub(super) deadline: Instant,
    pub(super) isolation: Isolation,
}

/// One topic of the response. Each partition is a pair of its request index and the partition index that the client
/// sent.
pub(super) struct FetchPlanTopic {
    pub(super) name: String,
    pub(super) id: TopicId,
    pub(super) partitions: Vec<(usize, i32)>,
}

pub(super) fn start(
    context: Rc<ApiContext>,
    mut request: Request,
    state: super::ConnectionState,
) -> LocalFuture<Response> {
    Box::pin(async move {
        let mut view = FetchView::new();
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
        let mut plan = plan_with_limits(&view);
        match view.replica() {
            Some(replica) => {
                request.stats.mark_from_follower();
                replica_fetch::handle(context, request, &state, &view, replica, plan).await
            }
            None => {
                plan_reads(&context, &view, &mut plan);
                let rack = Some(view.rack_id()).filter(|rack| !rack.is_empty()).map(Arc::from);
                drop(view);
                request.release_frame();
                handle_consumer_fetch(context, request, plan, rack).await
            }
        }
    })
}

/// Returns a plan with the request's limits and no partitions yet.
fn plan_with_limits(view: &FetchView) -> FetchPlan {
    let wait = Duration::from_millis(u64::try_from(view.max_wait_ms()).unwrap_or(0)).min(FETCH_WAIT_MAX);
    let bytes_max = usize::try_from(view.max_bytes()).unwrap_or(0);
    FetchPlan {
        topics: Vec::new(),
        reads: Vec::new(),
        failed: Vec::new(),
        bytes_max: if view.replica().is_some() { bytes_max } else { bytes_max.min(FETCH_BYTES_MAX) },
        bytes_min: usize::try_from(view.min_bytes()).unwrap_or(0),
        deadline: now() + wait,
        isolation: view.isolation(),
    }
}

fn plan_reads(context: &ApiContext, view: &FetchView, plan: &mut FetchPlan) {
    let mut request_index = 0;
    let mut seen = BTreeSet::new();
    for topic in view.topics() {
        let resolved = resolve_topic(context, topic.topic);
        let (name, id) = name_and_id(topic.topic);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let topic = resolved.as_ref().map_err(|code| *code);
            let key = topic.and_then(|topic| resolve_partition(topic, partition.index));
            // As in Kafka, a duplicate partition gets no entry of its own. Otherwise a delayed fetch would read every
            // duplicate each time it wakes.
            if key.is_ok_and(|key| !seen.insert(key)) {
                continue;
            }
            partitions.push((request_index, partition.index));
            match key {
                Ok(key) => plan.reads.push(PartitionRead {
                    request_index,
                    key,
                    fetch_offset: partition.fetch_offset,
                    current_leader_epoch: partition.current_leader_epoch,
                    last_fetched_epoch: partition.last_fetched_epoch,
                    log_start_offset: partition.log_start_offset,
                    bytes_max: usize::try_from(partition.partition_max_bytes).unwrap_or(0),
                    fallback_until: None,
                }),
                Err(code) => plan.failed.push(FetchPartitionData::error(request_index, code)),
            }
            request_index += 1;
        }
        plan.topics.push(FetchPlanTopic { name, id, partitions });
    }
}

/// Serves a consumer's fetch by reading until `min_bytes` are available, a partition fails or the deadline passes.
///
/// Response memory is acquired before each read and released before waiting, so an idle consumer holds none. Once a
/// partition needs a remote read, the broker's remote fetch timeout replaces the client's deadline, and the response is
/// sent when the remote read completes even if it is below `min_bytes` (KIP-1018).
async fn handle_consumer_fetch(
    context: Rc<ApiContext>,
    request: Request,
    mut plan: FetchPlan,
    rack: Option<Arc<str>>,
) -> Response {
    // The client id is needed only to attribute the cost of tiered storage reads.
    let client_id = request.client_id.as_deref().filter(|_| context.has_tiered_storage).map(Arc::from);
    let params =
        ConsumerFetchParams { connection_id: request.connection_id, rack, client_id, isolation: plan.isolation };
    let mut needs_remote_read = false;
    let max_bytes = plan.bytes_max;
    let requested_bytes =
        plan.reads.iter().fold(0, |sum: usize, read| sum.saturating_add(read.bytes_max)).min(max_bytes);
    loop {
        let mut permit = acquire_response_memory(&context, requested_bytes, plan.deadline).await;
        let is_memory_limited = permit.amount() < requested_bytes;
        plan.bytes_max = if is_memory_limited { permit.amount() } else { max_bytes };
        let waiter = Signal::new();
        let expired = now() >= plan.deadline;
        let registration =
            (!expired).then(|| FetchWaiter { connection_id: request.connection_id, signal: waiter.clone() });
        let results = read_for_consumer(&context, &plan, &params, registration).await;
        let bytes: usize = results.iter().map(|result| result.data.record_bytes()).sum();
        let failed = !plan.failed.is_empty() || results.iter().any(ConsumerReadResult::must_respond_now);
        let is_remote_read_pending = !failed && results.iter().any(|result| result.status == ReadStatus::RemotePending);
        if is_remote_read_pending && !needs_remote_read {
            needs_remote_read = true;
            plan.deadline = now() + context.config.tiered_storage.max_fetch_wait;
            if expired {
                // The client's deadline had passed, so no waiter was registered. Read again to register one under the
                // new deadline.
                continue;
            }
        } else if is_remote_read_pending && expired {
            context.metrics.expired_remote_fetches.increment();
        }
        permit.resize(bytes);
        // Waiting cannot help to reach `min_bytes` if the memory grant was too small. A completed remote read is also
        // returned at once.
        let is_complete = is_memory_limited || (needs_remote_read && !is_remote_read_pending);
        if expired || failed || bytes >= plan.bytes_min || (is_complete && bytes > 0) {
            let priority = if results.iter().any(|result| result.status == ReadStatus::FromTieredStorage) {
                SendPriority::Throttled(context.remote_read_throttle.clone())
            } else {
                SendPriority::Normal
            };
            let entries = results.into_iter().map(|result| result.data).collect();
            return match encode_fetch_response(&context, &request, &plan, entries, None) {
                Response::Frame(pieces) => Response::BudgetedFrame(pieces, permit, priority),
                other => other,
            };
        }
        drop((results, permit));
        let metrics = &context.metrics;
        let _delayed_guard = GaugeGuard::new(if is_remote_read_pending {
            &metrics.delayed_remote_fetches
        } else {
            &metrics.delayed_fetches
        });
        let _ = request.wait_for(timeout(plan.deadline - now(), waiter.wait())).await;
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

/// Reads every partition once.
///
/// Only the first partition with records may exceed the limits by one batch (KIP-74), so only the shard of the first
/// partition is allowed to. If that yields no records at all, the first partition whose batch did not fit is read
/// again.
async fn read_for_consumer(
    context: &ApiContext,
    plan: &FetchPlan,
    consumer: &ConsumerFetchParams,
    waiter: Option<FetchWaiter>,
) -> Vec<ConsumerReadResult> {
    let request = |reads, bytes_max, at_least_one, waiter, reply| {
        let consumer = consumer.clone();
        ReplicaMessage::ConsumerFetch(ConsumerFetchRequest { reads, bytes_max, at_least_one, consumer, waiter, reply })
    };
    let mut results = read_on_shards(context, &plan.reads, plan.bytes_max, |reads, bytes_max, reply| {
        let has_first_read = reads[0].request_index == plan.reads[0].request_index;
        let at_least_one = if has_first_read { AtLeastOne::Yes } else { AtLeastOne::No };
        request(reads, bytes_max, at_least_one, waiter.clone(), reply)
    })
    .await;
    if results.iter().all(|result| result.data.records.is_empty())
        && let Some(index) = first_withheld(&results)
        && let Some(read) = plan.reads.iter().find(|read| read.request_index == results[index].data.request_index)
    {
        let (reply, response) = oneshot();
        let request = request(vec![read.clone()], plan.bytes_max, AtLeastOne::Yes, None, reply);
        if context.replicas.deliver(context.replicas.placement.owner(&read.key), request).await {
            results.splice(index..=index, response.await.unwrap_or_default());
        }
    }
    results
}

/// Returns the index of the withheld result that comes first in the request.
fn first_withheld(results: &[ConsumerReadResult]) -> Option<usize> {
    let withheld = results.iter().enumerate().filter(|(_, result)| result.status == ReadStatus::Withheld);
    withheld.min_by_key(|(_, result)| result.data.request_index).map(|(index, _)| index)
}

/// Sends each shard a request for its reads, with an equal share of `bytes_max`, and collects the results. A shard that
/// is stopping contributes none.
pub(super) async fn read_on_shards<T: Send>(
    context: &ApiContext,
    reads: &[PartitionRead],
    bytes_max: usize,
    request: impl Fn(Vec<PartitionRead>, usize, OneshotSender<Vec<T>>) -> ReplicaMessage,
) -> Vec<T> {
    let mut by_shard: BTreeMap<ShardId, Vec<PartitionRead>> = BTreeMap::new();
    for read in reads {
        by_shard.entry(context.replicas.placement.owner(&read.key)).or_default().push(read.clone());
    }
    let share = bytes_max / by_shard.len().max(1);
    let mut responses = Vec::with_capacity(by_shard.len());
    for (owner, reads) in by_shard {
        let (reply, response) = oneshot();
        if context.replicas.deliver(owner, request(reads, share, reply)).await {
            responses.push(response);
        }
    }
    let mut results = Vec::with_capacity(reads.len());
    for response in responses {
        results.extend(response.await.unwrap_or_default());
    }
    results
}

/// Encodes the response. A partition without a result, because its shard is stopping, gets `NOT_LEADER_OR_FOLLOWER`.
pub(super) fn encode_fetch_response(
    context: &ApiContext,
    request: &Request,
    plan: &FetchPlan,
    mut results: Vec<FetchPartitionData>,
    private_field: Option<&[u8]>,
) -> Response {
    results.extend(plan.failed.iter().cloned());
    results.sort_unstable_by_key(|result| result.request_index);
    let leaders: Vec<_> = results.iter().filter_map(|result| Some(result.current_leader?.0)).collect();
    let addresses = context.replicas.metadata().endpoints(leaders);
    let endpoints: Vec<NodeEndpoint<'_>> = addresses
        .iter()
        .map(|(id, host, port, rack)| NodeEndpoint { id: *id, host, port: *port, rack: rack.as_deref() })
        .collect();
    match encode_partitions(request, plan, results, &endpoints, private_field) {
        Ok(pieces) => Response::Frame(pieces),
        Err(error) => Response::Close(format!("failed to encode the Fetch response: {error}")),
    }
}

/// Encodes the topics and partitions of the response. `results` must be sorted by request index.
fn encode_partitions(
    request: &Request,
    plan: &FetchPlan,
    results: Vec<FetchPartitionData>,
    endpoints: &[NodeEndpoint<'_>],
    private_field: Option<&[u8]>,
) -> Result<Vec<bytes::Bytes>, sakia_protocol::codec::WireError> {
    let start = FetchResponseStart {
        correlation_id: request.correlation_id,
        throttle_time_ms: 0,
        error_code: ErrorCode::None.code(),
        session_id: 0,
    };
    let mut results = results.into_iter().peekable();
    let mut writer = FetchResponseWriter::new(request.api_version, start, plan.topics.len())?;
    for topic in &plan.topics {
        let topic_ref = if request.api_version >= 13 { TopicRef::Id(topic.id) } else { TopicRef::Name(&topic.name) };
        writer.topic(topic_ref, topic.partitions.len())?;
        for (request_index, index) in &topic.partitions {
            let result = results.next_if(|result| result.request_index == *request_index);
            let result =
                result.unwrap_or_else(|| FetchPartitionData::error(*request_index, ErrorCode::NotLeaderOrFollower));
            request.stats.record_error(result.error.code());
            let partition = FetchedPartition {
                index: *index,
                error_code: result.error.code(),
                high_watermark: result.high_watermark,
                last_stable_offset: result.last_stable_offset,
                log_start_offset: result.log_start_offset,
                aborted_transactions: (plan.isolation == Isolation::ReadCommitted)
                    .then_some(&result.aborted_transactions),
                preferred_read_replica: result.preferred_replica,
                diverging_epoch: result.diverging_epoch.map(|(epoch, end_offset)| DivergingEpoch { epoch, end_offset }),
                current_leader: result
                    .current_leader
                    .map(|(leader, leader_epoch)| CurrentLeader { leader_id: Some(leader), leader_epoch }),
                snapshot_id: None,
            };
            writer.partition(&partition, result.records)?;
        }
    }
    writer.finish(endpoints, private_field)
}
