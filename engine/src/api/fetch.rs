//! Fetch: records out, to consumers and to replicas.
//!
//! Path: frame → `FetchView` (borrowed) → one order per owner shard → waits for enough, or for the deadline → the answer,
//! whose records are the log's own bytes.
//!
//! A consumer reads again whenever one of its partitions changes; a replica's fetch is in `replica_fetch`. Fetch sessions
//! are answered with session id 0 for now: every request of a consumer names all its partitions.
//! Cost: no copy of record bytes.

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

/// Longest wait of a consumer's fetch, whatever it asks for.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(600);

/// Of a shard's part of `CONSUMER_ANSWER_BYTES`, the least: brokers with many shards hold somewhat more.
pub(super) const CONSUMER_ANSWER_BYTES_PER_SHARD_MIN: usize = 32 << 20;

/// A fetch that gets less than it asked for gets at least this much, or waits.
const FETCH_SHARE_MIN: usize = 256 << 10;
const _: () = assert!(FETCH_SHARE_MIN <= CONSUMER_ANSWER_BYTES_PER_SHARD_MIN / 4);

/// Record bytes, over all shards, of answers to consumers that are being read or not yet taken by their clients. Kafka has no
/// such bound: it sends from the page cache and holds nothing. The less is left, the less a fetch gets; with nothing left it
/// waits, no longer than the client wants to, and then gets one batch: a healthy client behind slow ones still gets on.
/// So what is held stays below this and one batch per connection.
pub(super) const CONSUMER_ANSWER_BYTES: usize = 256 << 20;

/// Record bytes in the answer to a consumer, whatever it asks for, and one batch (Kafka's default of `fetch.max.bytes`).
const FETCH_BYTES_MAX: usize = 55 << 20;

/// The request, taken apart.
pub(super) struct Fetching {
    pub(super) topics: Vec<FetchingTopic>,
    /// Reads of partitions that exist, in request order.
    pub(super) reads: Vec<PartitionRead>,
    /// Rows that are answered without a read.
    pub(super) failed: Vec<FetchPartitionData>,
    pub(super) bytes_max: usize,
    pub(super) bytes_min: usize,
    pub(super) deadline: Moment,
    pub(super) isolation: Isolation,
}

/// One topic of the answer and its rows: number of the read, partition as sent.
pub(super) struct FetchingTopic {
    pub(super) name: String,
    pub(super) id: TopicId,
    pub(super) rows: Vec<(usize, i32)>,
}

pub(super) fn start(context: Rc<ApiContext>, request: Request, state: super::ConnectionState) -> LocalFuture<Response> {
    Box::pin(async move {
        let mut view = FetchView::new();
        if let Err(error) = view.decode(&request.frame, request.body_start, request.api_version) {
            return Response::Close(format!("bad Fetch request version {}: {error}", request.api_version));
        }
        if view.replica().is_some() && view.trailing() > 0 {
            return Response::Close(format!("{} bytes follow the last field of a replica's Fetch", view.trailing()));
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

/// The request without its partitions.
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
            // As in Kafka, a partition that is named again has no row of its own: a fetch that waits reads each again and again.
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

/// A consumer's fetch: reads until there is enough, an error, or no time left.
///
/// Room for what it may read is taken before each read, and given back when it waits for more: consumers that wait hold none.
/// Once something of it is in the slow store alone, it waits for that as long as this broker says, and no more for the client's minimum
/// (KIP-1018).
async fn consumer(
    context: Rc<ApiContext>,
    request: Request,
    mut fetching: Fetching,
    rack: Option<Arc<str>>,
) -> Response {
    // Only reads of the slow store are charged to somebody.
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
                // The client would not wait at all: now it does, and is woken.
                continue;
            }
        } else if awaits_tier && expired {
            context.metrics.expired_remote_fetches.increment();
        }
        room.settle(bytes);
        // With less room than it asked for, waiting would not bring it to its minimum.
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

/// Room for an answer, or none beyond the client's patience: one batch is read even then.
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

/// Writes the answer. Rows without a result (a shard is stopping) say NOT_LEADER_OR_FOLLOWER.
pub(super) fn write(
    context: &ApiContext,
    request: &Request,
    fetching: &Fetching,
    mut results: Vec<FetchPartitionData>,
    private: Option<&[u8]>,
) -> Response {
    results.extend(fetching.failed.iter().cloned());
    results.sort_unstable_by_key(|row| row.row);
    let leaders: Vec<_> = results.iter().filter_map(|row| Some(row.current_leader?.0)).collect();
    let addresses = context.replicas.metadata().endpoints(leaders);
    let endpoints: Vec<NodeEndpoint<'_>> = addresses
        .iter()
        .map(|(id, host, port, rack)| NodeEndpoint { id: *id, host, port: *port, rack: rack.as_deref() })
        .collect();
    match write_rows(request, fetching, results, &endpoints, private) {
        Ok(pieces) => Response::Pieces(pieces),
        Err(error) => Response::Close(format!("could not encode the Fetch answer: {error}")),
    }
}

/// The results come in the order of the topics' rows.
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
