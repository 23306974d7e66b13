//! Handles a follower's Fetch request. The response carries references to WAL objects if the remote WAL is available,
//! and record bytes otherwise.
//!
//! The handler applies the request to the connection's fetch session and sends the reads to the owning shards, which
//! update the follower's state and decide what to send (R9-R11). It then gathers the object references and watermark
//! updates of all partitions into Sakia's private tagged field of the response.
//!
//! A fetch is delayed until a partition has data, a high watermark update has been pending for 5 ms, the maximum wait
//! expires, or the follower's next fetch arrives with newer log end offsets.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, Signal, now, sleep_until};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::{FetchReplica, FetchView};
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::wal::fetch_tags::{FollowerFetchState, ResponseMode, WalRequest, WalResponse, WalTagError};
use sakia_remote::{ObjectReference, ReferencedObject};
use sakia_replication::fetch_session::{FetchSessionError, ReplicaFetchSession, SessionPartition};
use sakia_replication::read_ahead::{LimitChange, ReadAheadLimit};

use super::ApiContext;
use super::fetch::{FetchPlan, FetchPlanTopic, encode_fetch_response, read_on_shards};
use crate::partition::messages::{
    FetchPartitionData, FetchWaiter, PartitionRead, ReplicaFetchParams, ReplicaReadResult,
};
use crate::replica_manager::messages::{ReplicaFetchRequest, ReplicaMessage};

/// How long a fetch is delayed when there is nothing to send but a new high watermark (R9).
const HIGH_WATERMARK_UPDATE_DELAY: Duration = Duration::from_millis(5);

/// Why a follower's fetch request is invalid. The connection is closed.
#[derive(Debug, thiserror::Error)]
enum InvalidReplicaFetch {
    #[error("the remote WAL field is missing")]
    MissingWalField,
    #[error(transparent)]
    InvalidWalField(#[from] WalTagError),
    #[error("a partition entry has no topic id, or has a negative partition index or fetch offset")]
    InvalidPartitionEntry,
    #[error(transparent)]
    Session(#[from] FetchSessionError),
}

pub(super) async fn handle(
    context: Rc<ApiContext>,
    request: Request,
    state: &super::ConnectionState,
    view: &FetchView,
    replica: FetchReplica,
    mut plan: FetchPlan,
) -> Response {
    let mut session = state.take();
    let wal_request = match update_session(view, &mut session) {
        Ok(wal_request) => wal_request,
        Err(error) => return Response::Close(format!("invalid Fetch request from replica {}: {error}", replica.id)),
    };
    plan.reads = plan_session_reads(&session, plan.bytes_max);
    let params = ReplicaFetchParams {
        broker: replica.id,
        broker_epoch: replica.epoch,
        position: wal_request.sequence,
        wants: wal_request.wants,
        read_ahead_limit: ReadAheadLimit::default(),
    };
    let results = wait_for_results(&context, &request, &plan, &mut session, params).await;
    let records: usize = results.iter().map(|result| result.data.record_bytes()).sum();
    let (results, wal_response) = split_results(&mut session, &plan.reads, results);
    plan.topics = group_by_topic(&session, &results);
    state.replace(session);
    let response = encode_fetch_response(&context, &request, &plan, results, Some(&wal_response.encode()));
    if let Response::Frame(pieces) = &response {
        let response_bytes: usize = pieces.iter().map(bytes::Bytes::len).sum();
        let control_bytes = u64::try_from(response_bytes.saturating_sub(records)).unwrap_or(0);
        context.metrics.replication_control_bytes_out.add(control_bytes);
        if context.replicas.metadata().is_in_other_zone(replica.id) {
            let request_bytes = u64::try_from(request.frame.len()).unwrap_or(0);
            context.metrics.cost.control_bytes.add(request_bytes + control_bytes);
            context.metrics.cost.record_bytes.add(u64::try_from(records).unwrap_or(0));
        }
    }
    response
}

/// Applies the request's per-partition state to the fetch session and returns the decoded remote WAL field. A request
/// that lists partitions starts a new session.
fn update_session(view: &FetchView, session: &mut ReplicaFetchSession) -> Result<WalRequest, InvalidReplicaFetch> {
    let field = view.private_field().ok_or(InvalidReplicaFetch::MissingWalField)?;
    let wal_request = WalRequest::decode(&field)?;
    if view.partition_count() > 0 {
        *session = ReplicaFetchSession::begin(
            initial_session_entries(view).ok_or(InvalidReplicaFetch::InvalidPartitionEntry)?,
            wal_request.sequence.number,
        );
    }
    session.apply_changes(wal_request.sequence.number, &wal_request.changes)?;
    Ok(wal_request)
}

/// Converts the request's standard partition entries to the initial entries of a session. Returns `None` if one of them
/// is invalid for a follower.
fn initial_session_entries(view: &FetchView) -> Option<Vec<SessionPartition>> {
    let mut entries = Vec::with_capacity(view.partition_count());
    for topic in view.topics() {
        let TopicRef::Id(topic_id) = topic.topic else { return None };
        for entry in topic.partitions {
            let key = TopicIdPartition { topic_id, partition: PartitionIndex::from_wire(entry.index)? };
            let state = FollowerFetchState {
                last_epoch: entry.last_fetched_epoch,
                log_start: entry.log_start_offset,
                ..FollowerFetchState::default()
            };
            entries.push(SessionPartition::new(
                key,
                entry.current_leader_epoch,
                Offset::from_wire(entry.fetch_offset)?,
                state,
            ));
        }
    }
    Some(entries)
}

/// Returns a read for each partition of the session that is not paused.
fn plan_session_reads(session: &ReplicaFetchSession, bytes_max: usize) -> Vec<PartitionRead> {
    let entries = session.partitions().iter().enumerate().filter(|(_, session_entry)| !session_entry.state.is_paused);
    entries
        .map(|(index, session_entry)| PartitionRead {
            request_index: index,
            key: session_entry.key,
            fetch_offset: session_entry.end.get(),
            current_leader_epoch: session_entry.leader_epoch,
            last_fetched_epoch: session_entry.state.last_epoch,
            log_start_offset: session_entry.state.log_start,
            bytes_max,
            fallback_until: session_entry.state.fallback_until,
        })
        .collect()
}

async fn wait_for_results(
    context: &ApiContext,
    request: &Request,
    plan: &FetchPlan,
    session: &mut ReplicaFetchSession,
    replica: ReplicaFetchParams,
) -> Vec<ReplicaReadResult> {
    let mut deadline = plan.deadline;
    loop {
        let read_ahead_limit = session.read_ahead.limit();
        let waiter = Signal::new();
        let is_last_attempt = now() >= deadline || request.next_request_arrived.is_raised();
        let registration =
            (!is_last_attempt).then(|| FetchWaiter { connection_id: request.connection_id, signal: waiter.clone() });
        let results: Vec<ReplicaReadResult> =
            read_on_shards(context, &plan.reads, plan.bytes_max, |reads, bytes_max, reply| {
                let (replica, waiter) =
                    (ReplicaFetchParams { read_ahead_limit, ..replica.clone() }, registration.clone());
                ReplicaMessage::ReplicaFetch(ReplicaFetchRequest { reads, bytes_max, replica, waiter, reply })
            })
            .await;
        let reach = session.read_ahead.update(results.iter().filter_map(|result| result.first_missing_object));
        if results.iter().any(ReplicaReadResult::must_respond_now) {
            return results;
        }
        if reach == LimitChange::Raised {
            continue;
        }
        if is_last_attempt {
            return results;
        }
        let has_watermark_update = |ReplicaReadResult { data, .. }: &ReplicaReadResult| {
            let offsets = data.high_watermark.zip(data.log_start_offset);
            offsets.is_some_and(|(high_watermark, log_start)| {
                session.needs_update(data.request_index, high_watermark, log_start)
            })
        };
        if results.iter().any(has_watermark_update) {
            deadline = deadline.min(now() + HIGH_WATERMARK_UPDATE_DELAY);
        }
        let retry_at = results.iter().filter_map(|result| result.retry_at).min().map(Instant::from_duration);
        let until = retry_at.map_or(deadline, |retry_at| retry_at.min(deadline)).max(now());
        let woken = either(sleep_until(until), either(waiter.wait(), request.next_request_arrived.wait()));
        match request.wait_for(woken).await {
            // The follower's next fetch has arrived and will read again. These results are still current, because any
            // change would have woken this fetch.
            Either::Right(Either::Right(())) => return results,
            Either::Left(()) | Either::Right(Either::Left(())) => {}
        }
    }
}

/// Splits the results into standard partition entries and the private tagged field, which carries object references and
/// watermark updates.
///
/// A read without a result, because its shard is stopping, gets `NOT_LEADER_OR_FOLLOWER`.
fn split_results(
    session: &mut ReplicaFetchSession,
    reads: &[PartitionRead],
    mut results: Vec<ReplicaReadResult>,
) -> (Vec<FetchPartitionData>, WalResponse) {
    results.sort_unstable_by_key(|result| result.data.request_index);
    let mut wal_response = WalResponse {
        mode: ResponseMode::References,
        objects: referenced_objects(&results),
        referenced: Default::default(),
        updates: Vec::new(),
    };
    session.read_ahead.on_referenced(&wal_response.objects);
    let mut results = results.into_iter().peekable();
    let mut entries = Vec::new();
    for read in reads {
        let result = results.next_if(|result| result.data.request_index == read.request_index);
        let result = result
            .unwrap_or_else(|| FetchPartitionData::error(read.request_index, ErrorCode::NotLeaderOrFollower).into());
        if !result.references.is_empty() {
            wal_response
                .referenced
                .push(u32::try_from(read.request_index).expect("a request's partition count fits in u32"));
        }
        // Send no watermarks to a follower whose log has diverged, because the leader's high watermark does not apply
        // to that log.
        if let (Some(high_watermark), Some(log_start), None) =
            (result.data.high_watermark, result.data.log_start_offset, result.data.diverging_epoch)
        {
            wal_response.updates.extend(session.watermark_update(read.request_index, high_watermark, log_start));
        }
        if !result.data.records.is_empty() {
            wal_response.mode = ResponseMode::Fallback;
        }
        if result.needs_partition_entry() {
            entries.push(result.data);
        }
    }
    (entries, wal_response)
}

/// Groups the partition entries of the response by topic.
fn group_by_topic(session: &ReplicaFetchSession, results: &[FetchPartitionData]) -> Vec<FetchPlanTopic> {
    let mut topics: Vec<FetchPlanTopic> = Vec::new();
    for result in results {
        let TopicIdPartition { topic_id, partition } = session.partitions()[result.request_index].key;
        let entry = (result.request_index, partition.get());
        match topics.last_mut().filter(|topic| topic.id == topic_id) {
            Some(topic) => topic.partitions.push(entry),
            None => topics.push(FetchPlanTopic { name: String::new(), id: topic_id, partitions: vec![entry] }),
        }
    }
    topics
}

/// Returns each referenced WAL object once, in stream order, with the end position of the last slice that the follower
/// needs from it.
fn referenced_objects(results: &[ReplicaReadResult]) -> Vec<ReferencedObject> {
    let mut ends: BTreeMap<ObjectReference, u32> = BTreeMap::new();
    for slice in results.iter().flat_map(|result| &result.references) {
        let end = ends.entry(slice.object).or_default();
        *end = slice.end.max(*end);
    }
    ends.into_iter().map(|(object, get_end)| ReferencedObject { object, get_end, excluded: Vec::new() }).collect()
}
