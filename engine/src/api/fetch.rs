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

use sakia_io::sync::semaphore::Held;
use sakia_io::{Elapsed, Moment, Reply, Signal, now, oneshot, timeout};
use sakia_log::AtLeastOne;
use sakia_metrics::Waits;
use sakia_network::connection::{Heat, LocalFuture, Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_response::{
    CurrentLeader, DivergingEpoch, FetchResponseStart, FetchResponseWriter, FetchedPartition, NodeEndpoint,
};
use sakia_protocol::fetch_view::{FetchView, Isolation};
use sakia_protocol::ids::TopicId;
use sakia_protocol::topic_ref::TopicRef;

use super::{ApiContext, name_and_id, partition_meant, replica_fetch, topic_meant};
use crate::partition::messages::{
    ConsumerReadResult, ConsumerReader, FetchPartitionData, PartitionRead, ReadStatus, Waiting,
};
use crate::placement::ShardId;
use crate::replica_manager::messages::{ConsumerFetchRequest, ReplicaMessage};

/// The upper bound on a consumer's `max_wait_ms`.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(600);

/// The minimum share of `CONSUMER_RESPONSE_BYTES` per shard. A broker with many shards can therefore exceed the total.
pub(super) const CONSUMER_ANSWER_BYTES_PER_SHARD_MIN: usize = 32 << 20;

/// The smallest memory grant for a fetch that cannot get all it requested. If less is available, the fetch waits.
const FETCH_SHARE_MIN: usize = 256 << 10;
const _: () = assert!(FETCH_SHARE_MIN <= CONSUMER_ANSWER_BYTES_PER_SHARD_MIN / 4);

/// The broker-wide memory budget for record bytes in consumer fetch responses that are being read or sent.
///
/// Kafka needs no such budget because it sends from the page cache. Grants shrink as the budget runs low. When it is
/// exhausted, a fetch waits up to its `max_wait_ms` and then returns a single batch, so that slow clients cannot starve
/// healthy ones. Memory use is therefore bounded by this budget plus one batch per connection.
pub(super) const CONSUMER_ANSWER_BYTES: usize = 256 << 20;

/// The upper bound on a consumer's `max_bytes`, which is the default of Kafka's broker config `fetch.max.bytes`. A
/// response can exceed it by one batch.
const FETCH_BYTES_MAX: usize = 55 << 20;

/// The limits and partitions of a decoded Fetch request.
pub(super) struct Fetching {
    pub(super) topics: Vec<FetchingTopic>,
    /// The reads of the partitions that exist, in request order.
    pub(super) reads: Vec<PartitionRead>,
    /// The error entries of partitions that were rejected without a read.
    pub(super) failed: Vec<FetchPartitionData>,
    pub(super) bytes_max: usize,
    pub(super) bytes_min: usize,
    pub(super) deadline: Moment,
    pub(super) isolation: Isolation,
}

/// One topic of the response. Each partition is a pair of its request index and the partition index that the client
/// sent.
pub(super) struct FetchingTopic {
    pub(super) name: String,
    pub(super) id: TopicId,
    pub(super) rows: Vec<(usize, i32)>,
}

pub(super) fn start(context: Rc<ApiContext>, request: Request, state: super::ConnectionState) -> LocalFuture<Response> {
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
        super::note_trailing(&request, view.trailing());
        let mut fetching = bounds(&view);
        match view.replica() {
            Some(replica) => {
                request.notes.replica();
                replica_fetch::answer(context, request, &state, &view, replica, fetching).await
            }
            None => {
                take_apart(&context, &view, &mut fetching);
                let rack = Some(view.rack_id()).filter(|rack| !rack.is_empty()).map(Arc::from);
                consumer(context, request, fetching, rack).await
            }
        }
    })
}

/// Returns a plan with the request's limits and no partitions yet.
fn bounds(view: &FetchView) -> Fetching {
    let wait = Duration::from_millis(u64::try_from(view.max_wait_ms()).unwrap_or(0)).min(FETCH_WAIT_MAX);
    let bytes_max = usize::try_from(view.max_bytes()).unwrap_or(0);
    Fetching {
        topics: Vec::new(),
        reads: Vec::new(),
        failed: Vec::new(),
        bytes_max: if view.replica().is_some() { bytes_max } else { bytes_max.min(FETCH_BYTES_MAX) },
        bytes_min: usize::try_from(view.min_bytes()).unwrap_or(0),
        deadline: now() + wait,
        isolation: view.isolation(),
    }
}

fn take_apart(context: &ApiContext, view: &FetchView, fetching: &mut Fetching) {
    let mut row = 0;
    let mut named = BTreeSet::new();
    for topic in view.topics() {
        let found = topic_meant(context, topic.topic);
        let (name, id) = name_and_id(topic.topic);
        let mut rows = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let topic = found.as_ref().map_err(|code| *code);
            let key = topic.and_then(|topic| partition_meant(topic, partition.index));
            // As in Kafka, a duplicate partition gets no entry of its own. Otherwise a delayed fetch would read every
            // duplicate each time it wakes.
            if key.is_ok_and(|key| !named.insert(key)) {
                continue;
            }
            rows.push((row, partition.index));
            match key {
                Ok(key) => fetching.reads.push(PartitionRead {
                    row,
                    key,
                    offset: partition.fetch_offset,
                    current_leader_epoch: partition.current_leader_epoch,
                    last_fetched_epoch: partition.last_fetched_epoch,
                    log_start: partition.log_start_offset,
                    bytes_max: usize::try_from(partition.partition_max_bytes).unwrap_or(0),
                    bytes_until: None,
                }),
                Err(code) => fetching.failed.push(FetchPartitionData::error(row, code)),
            }
            row += 1;
        }
        fetching.topics.push(FetchingTopic { name, id, rows });
    }
}

/// Serves a consumer's fetch by reading until `min_bytes` are available, a partition fails or the deadline passes.
///
/// Response memory is acquired before each read and released before waiting, so an idle consumer holds none. Once a
/// partition needs a remote read, the broker's remote fetch timeout replaces the client's deadline, and the response is
/// sent when the remote read completes even if it is below `min_bytes` (KIP-1018).
async fn consumer(
    context: Rc<ApiContext>,
    request: Request,
    mut fetching: Fetching,
    rack: Option<Arc<str>>,
) -> Response {
    // The client id is needed only to attribute the cost of tiered storage reads.
    let client_id = request.client_id.as_deref().filter(|_| context.has_tiered_storage).map(Arc::from);
    let reader = ConsumerReader { session: request.session, rack, client_id, isolation: fetching.isolation };
    let mut needs_tier = false;
    let asked = fetching.bytes_max;
    let wanted = fetching.reads.iter().fold(0, |sum: usize, read| sum.saturating_add(read.bytes_max)).min(asked);
    loop {
        let mut room = room(&context, wanted, fetching.deadline).await;
        let is_short = room.amount() < wanted;
        fetching.bytes_max = if is_short { room.amount() } else { asked };
        let waiter = Signal::new();
        let expired = now() >= fetching.deadline;
        let parked = (!expired).then(|| Waiting { session: request.session, signal: waiter.clone() });
        let results = read_for_consumer(&context, &fetching, &reader, parked).await;
        let bytes: usize = results.iter().map(|result| result.data.record_bytes()).sum();
        let failed = !fetching.failed.is_empty() || results.iter().any(ConsumerReadResult::must_respond_now);
        let awaits_tier = !failed && results.iter().any(|result| result.status == ReadStatus::RemotePending);
        if awaits_tier && !needs_tier {
            needs_tier = true;
            fetching.deadline = now() + context.config.tier.fetch_wait_max;
            if expired {
                // The client's deadline had passed, so no waiter was registered. Read again to register one under the
                // new deadline.
                continue;
            }
        } else if awaits_tier && expired {
            context.metrics.expired_remote_fetches.increment();
        }
        room.settle(bytes);
        // Waiting cannot help to reach `min_bytes` if the memory grant was too small. A completed remote read is also
        // returned at once.
        let is_all = is_short || (needs_tier && !awaits_tier);
        if expired || failed || bytes >= fetching.bytes_min || (is_all && bytes > 0) {
            let heat = if results.iter().any(|result| result.status == ReadStatus::FromTieredStorage) {
                Heat::Cold(context.remote_read_throttle.clone())
            } else {
                Heat::Hot
            };
            let entries = results.into_iter().map(|result| result.data).collect();
            return match write(&context, &request, &fetching, entries, None) {
                Response::Pieces(pieces) => Response::Roomy(pieces, room, heat),
                other => other,
            };
        }
        drop((results, room));
        let metrics = &context.metrics;
        let _waits = Waits::new(if awaits_tier { &metrics.delayed_remote_fetches } else { &metrics.delayed_fetches });
        let _ = request.wait_for(timeout(fetching.deadline - now(), waiter.wait())).await;
    }
}

/// Acquires memory for a response, or returns an empty permit at the deadline. One batch is read even with an empty
/// permit.
async fn room(context: &ApiContext, wanted: usize, deadline: Moment) -> Held {
    if wanted == 0 {
        return context.response_memory.beyond();
    }
    match timeout(deadline - now(), context.response_memory.take(wanted, FETCH_SHARE_MIN)).await {
        Ok(held) => held,
        Err(Elapsed) => context.response_memory.beyond(),
    }
}

/// Reads every partition once.
///
/// Only the first partition with records may exceed the limits by one batch (KIP-74), so only the shard of the first
/// partition is allowed to. If that yields no records at all, the first partition whose batch did not fit is read again.
async fn read_for_consumer(
    context: &ApiContext,
    fetching: &Fetching,
    consumer: &ConsumerReader,
    waiter: Option<Waiting>,
) -> Vec<ConsumerReadResult> {
    let request = |reads, bytes_max, at_least_one, waiter, reply| {
        let consumer = consumer.clone();
        ReplicaMessage::ConsumerFetch(ConsumerFetchRequest { reads, bytes_max, at_least_one, consumer, waiter, reply })
    };
    let mut results = read_on_shards(context, &fetching.reads, fetching.bytes_max, |reads, bytes_max, reply| {
        let has_first_read = reads[0].row == fetching.reads[0].row;
        let at_least_one = if has_first_read { AtLeastOne::Yes } else { AtLeastOne::No };
        request(reads, bytes_max, at_least_one, waiter.clone(), reply)
    })
    .await;
    if results.iter().all(|result| result.data.records.is_empty())
        && let Some(index) = first_withheld(&results)
        && let Some(read) = fetching.reads.iter().find(|read| read.row == results[index].data.row)
    {
        let (reply, response) = oneshot();
        let request = request(vec![read.clone()], fetching.bytes_max, AtLeastOne::Yes, None, reply);
        if context.replicas.deliver(context.replicas.placement.owner(&read.key), request).await {
            results.splice(index..=index, response.await.unwrap_or_default());
        }
    }
    results
}

/// Returns the index of the withheld result that comes first in the request.
fn first_withheld(results: &[ConsumerReadResult]) -> Option<usize> {
    let withheld = results.iter().enumerate().filter(|(_, result)| result.status == ReadStatus::Withheld);
    withheld.min_by_key(|(_, result)| result.data.row).map(|(index, _)| index)
}

/// Sends each shard a request for its reads, with an equal share of `bytes_max`, and collects the results. A shard that
/// is stopping contributes none.
pub(super) async fn read_on_shards<T: Send>(
    context: &ApiContext,
    reads: &[PartitionRead],
    bytes_max: usize,
    request: impl Fn(Vec<PartitionRead>, usize, Reply<Vec<T>>) -> ReplicaMessage,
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
pub(super) fn write(
    context: &ApiContext,
    request: &Request,
    fetching: &Fetching,
    mut results: Vec<FetchPartitionData>,
    private: Option<&[u8]>,
) -> Response {
    results.extend(fetching.failed.iter().cloned());
    results.sort_unstable_by_key(|result| result.row);
    let leaders: Vec<_> = results.iter().filter_map(|result| Some(result.current_leader?.0)).collect();
    let addresses = context.replicas.metadata().endpoints(leaders);
    let endpoints: Vec<NodeEndpoint<'_>> = addresses
        .iter()
        .map(|(id, host, port, rack)| NodeEndpoint { id: *id, host, port: *port, rack: rack.as_deref() })
        .collect();
    match write_rows(request, fetching, results, &endpoints, private) {
        Ok(pieces) => Response::Pieces(pieces),
        Err(error) => Response::Close(format!("failed to encode the Fetch response: {error}")),
    }
}

/// Encodes the topics and partitions of the response. `results` must be sorted by request index.
fn write_rows(
    request: &Request,
    fetching: &Fetching,
    results: Vec<FetchPartitionData>,
    endpoints: &[NodeEndpoint<'_>],
    private: Option<&[u8]>,
) -> Result<Vec<bytes::Bytes>, sakia_protocol::codec::WireError> {
    let start = FetchResponseStart {
        correlation_id: request.correlation_id,
        throttle_time_ms: 0,
        error_code: ErrorCode::None.code(),
        session_id: 0,
    };
    let mut results = results.into_iter().peekable();
    let mut writer = FetchResponseWriter::new(request.api_version, start, fetching.topics.len())?;
    for topic in &fetching.topics {
        let by = if request.api_version >= 13 { TopicRef::Id(topic.id) } else { TopicRef::Name(&topic.name) };
        writer.topic(by, topic.rows.len())?;
        for (row, index) in &topic.rows {
            let result = results.next_if(|result| result.row == *row);
            let result = result.unwrap_or_else(|| FetchPartitionData::error(*row, ErrorCode::NotLeaderOrFollower));
            request.notes.error(result.error.code());
            let partition = FetchedPartition {
                index: *index,
                error_code: result.error.code(),
                high_watermark: result.high_watermark,
                last_stable_offset: result.last_stable_offset,
                log_start_offset: result.log_start_offset,
                aborted_transactions: (fetching.isolation == Isolation::ReadCommitted)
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
    writer.finish(endpoints, private)
}
