//! Handles a follower's Fetch request. The response carries references to WAL objects if the remote WAL is available,
//! and record bytes otherwise.
//!
//! The handler applies the request to the connection's fetch session and passes the reads of the changed partitions to
//! the owning shards, which update the follower's state and decide what to send (R9-R11). It then gathers the object
//! references and watermark updates into Sakia's private tagged field of the response.
//!
//! A fetch is delayed until a partition has data, a high watermark update has been pending for 5 ms, the maximum wait
//! expires, or the follower's next fetch arrives with newer log end offsets.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::select::{Either, either};
use sakia_io::{now, sleep_until};
use sakia_network::connection::{Request, Response};
use sakia_protocol::binary::DecodeError;
use sakia_protocol::fetch_view::{FetchReplica, FetchView};
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::ZoneRelation;
use sakia_remote::wal::fetch_tags::{FollowerFetchState, ResponseMode, WalRequest, WalResponse};
use sakia_remote::{ObjectReference, ReferencedObject};
use sakia_replica::fetch_session::{
    ReplicaSession, ReplicaSessionSlot, ResponsePartition, SessionTopic, TooManyPartitions,
};
use sakia_replica::partition::messages::{ReplicaFetchParams, ReplicaReadResult};
use sakia_replica::replica_manager::messages::ReplicaFetchRequest;
use sakia_replication::IndexedSlice;
use sakia_replication::fetch_session::{FetchSessionError, ReplicaFetchSession, SessionPartition};
use sakia_replication::limits::InFlightLimit;
use sakia_replication::read_ahead::ReadAheadLimit;
use usize_cast::IntoUsize;

use super::ApiContext;
use super::fetch::{FetchLimits, FetchResponseBody, encode_fetch_response};

/// How long a fetch is delayed when there is nothing to send but a new high watermark (R9).
const HIGH_WATERMARK_UPDATE_DELAY: Duration = Duration::from_millis(5);

/// Why a follower's fetch request is invalid. The connection is closed.
#[derive(Debug, thiserror::Error)]
enum InvalidReplicaFetch {
    #[error("the remote WAL field is missing")]
    MissingWalField,
    #[error("invalid remote WAL field in the fetch request: {0}")]
    InvalidWalField(#[from] DecodeError),
    #[error("a partition entry has no topic id, or has a negative partition index or fetch offset")]
    InvalidPartitionEntry,
    #[error(transparent)]
    Session(#[from] FetchSessionError),
    #[error(transparent)]
    TooManyPartitions(#[from] TooManyPartitions),
    #[error("the fetch session was evicted by newer sessions on other connections")]
    Evicted,
}

pub(super) async fn handle(
    context: Rc<ApiContext>,
    mut request: Request,
    state: &Rc<ReplicaSessionSlot>,
    view: FetchView,
    replica: FetchReplica,
    limits: FetchLimits,
) -> Response {
    let close = |error| Response::Close(format!("invalid Fetch request from replica {}: {error}", replica.id));
    let (mut session, wal_request) = match take_session(&context, state, &view, replica) {
        Ok(taken) => taken,
        Err(error) => return close(error),
    };
    // Only a shared fetcher has memory for downloads.
    if wal_request.download_mib > 0 {
        request.stats.mark_from_shared_fetcher();
    }
    let request_bytes = u64::try_from(request.frame.len()).unwrap_or(0);
    drop(view);
    request.release_frame();
    let zone = context.replicas.metadata().zone_of(replica.id);
    let params = ReplicaFetchParams {
        zone,
        broker: replica.id,
        broker_epoch: replica.epoch,
        position: wal_request.sequence,
        wants: wal_request.wants,
        read_ahead_limit: ReadAheadLimit::default(),
        in_flight_limit: InFlightLimit::new(wal_request.download_mib.into_usize() << 20),
        paced_partitions: 0,
        session: session.clock.clone(),
        quota: session.quota.clone(),
    };
    drop(wal_request);
    let results = wait_for_results(&context, &request, limits, &mut session, params);
    let Either::Right(results) = either(state.wait_until_evicted(), results).await else {
        return close(InvalidReplicaFetch::Evicted);
    };
    let records: usize = results.iter().map(|result| result.data.record_bytes()).sum();
    let (partitions, wal_response) = split_results(&mut session.state, results);
    state.session.replace(session);
    let private_field = wal_response.encode();
    let body = FetchResponseBody { private_field: Some(&private_field), ..FetchResponseBody::new(partitions) };
    let response = encode_fetch_response(&context, &request, body).await;
    if let Response::Frame(pieces) = &response {
        let response_bytes: usize = pieces.iter().map(bytes::Bytes::len).sum();
        let control_bytes = u64::try_from(response_bytes.saturating_sub(records)).unwrap_or(0);
        context.metrics.replication_control_bytes_out.add(control_bytes);
        if zone == ZoneRelation::Other {
            context.metrics.cost.control_bytes.add(request_bytes + control_bytes);
        }
    }
    response
}

/// Returns the connection's fetch session with the request applied, and the decoded remote WAL field. A request that
/// lists partitions starts a new session.
fn take_session(
    context: &ApiContext,
    slot: &Rc<ReplicaSessionSlot>,
    view: &FetchView,
    replica: FetchReplica,
) -> Result<(ReplicaSession, WalRequest), InvalidReplicaFetch> {
    if slot.is_evicted() {
        return Err(InvalidReplicaFetch::Evicted);
    }
    let mut session = slot.session.take();
    let field = view.private_field().ok_or(InvalidReplicaFetch::MissingWalField)?;
    let wal_request = WalRequest::decode(&field)?;
    if view.partition_count() > 0 {
        let mut registry = context.replica_sessions.borrow_mut();
        let partitions = view.partition_count();
        context.replicas.with_image(|image| registry.admit(slot, replica, wal_request.fetcher, partitions, image))?;
        let entries = initial_session_entries(view).ok_or(InvalidReplicaFetch::InvalidPartitionEntry)?;
        // During a reassignment, sessions change too often for each to start with a quota of its own.
        let quota = session.quota;
        let read_ahead = session.state.read_ahead.for_next_session();
        session = ReplicaSession::begin(entries, wal_request.sequence.number);
        session.quota = quota;
        session.state.read_ahead = read_ahead;
    }
    session.apply(replica, &wal_request)?;
    Ok((session, wal_request))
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
            let fetch_offset = Offset::from_wire(entry.fetch_offset)?;
            entries.push(SessionPartition::new(key, entry.current_leader_epoch, fetch_offset, state));
        }
    }
    Some(entries)
}

/// Reads the changed partitions until the response is due. Returns the latest result of each partition that may have
/// something to report, in ascending order of index.
async fn wait_for_results(
    context: &ApiContext,
    request: &Request,
    limits: FetchLimits,
    session: &mut ReplicaSession,
    mut replica: ReplicaFetchParams,
) -> Vec<ReplicaReadResult> {
    let mut deadline = limits.deadline;
    let mut results = Vec::new();
    loop {
        let is_last_attempt = now() >= deadline || request.next_request_arrived.is_raised();
        replica.read_ahead_limit = session.state.read_ahead.limit();
        replica.paced_partitions = session.paced_partitions();
        let reads = session.take_reads(limits.bytes_max, now());
        let shard_request = |reads, bytes_max| {
            let waiter = session.waiter.clone();
            ReplicaFetchRequest { reads, bytes_max, replica: replica.clone(), waiter }
        };
        let mut latest = context.replicas.read_on_shards(&reads, limits.bytes_max, shard_request).await;
        session.on_results(&latest);
        let lagging = latest.iter().filter_map(|result| result.missing_objects);
        let period = context.replicas.config.wal.fallback_after;
        let is_limit_raised =
            session.state.read_ahead.update(lagging, replica.in_flight_limit, period, now().as_duration());
        if replica.read_ahead_limit.is_direct && !session.state.read_ahead.limit().is_direct {
            // An idle partition leaves the fallback when it is read.
            session.mark_all();
        }
        let must_respond = latest.iter().any(ReplicaReadResult::must_respond_now);
        latest.retain(|result| result.must_respond_now() || has_watermark_update(&session.state, result));
        // Later results go first, so that they survive the removal of duplicates.
        latest.append(&mut results);
        results = latest;
        results.sort_by_cached_key(|result| result.data.request_index);
        results.dedup_by_key(|result| result.data.request_index);
        if must_respond {
            return results;
        }
        if is_limit_raised {
            continue;
        }
        if is_last_attempt {
            return results;
        }
        if !results.is_empty() {
            deadline = deadline.min(now() + HIGH_WATERMARK_UPDATE_DELAY);
        }
        let until = session.next_timer().map_or(deadline, |timer| timer.min(deadline)).max(now());
        let woken = either(sleep_until(until), either(session.waiter.wait(), request.next_request_arrived.wait()));
        if let Either::Right(Either::Right(())) = request.wait_for(woken).await {
            // The follower's next fetch has arrived, and it reads whatever has changed since the last attempt.
            return results;
        }
    }
}

fn has_watermark_update(session: &ReplicaFetchSession, ReplicaReadResult { data, .. }: &ReplicaReadResult) -> bool {
    let offsets = data.high_watermark.zip(data.log_start_offset);
    offsets
        .is_some_and(|(high_watermark, log_start)| session.needs_update(data.request_index, high_watermark, log_start))
}

/// Splits the results, which must be sorted by index, into standard partition entries and the private tagged field,
/// which carries object references and watermark updates.
fn split_results(
    session: &mut ReplicaFetchSession,
    results: Vec<ReplicaReadResult>,
) -> (Vec<ResponsePartition>, WalResponse) {
    let mut wal_response = WalResponse {
        mode: ResponseMode::References,
        objects: referenced_objects(results.iter().flat_map(|result| &result.references)),
        referenced: Default::default(),
        lagging: Vec::new(),
        updates: Vec::new(),
    };
    // The read-ahead does not apply to paced replicas, whose fill objects are larger than the others.
    let unpaced = || results.iter().filter(|result| !result.is_paced).flat_map(|result| &result.references);
    let raw_bytes = unpaced().map(|slice| u64::from(slice.raw_length)).sum();
    if results.iter().any(|result| result.is_paced && !result.references.is_empty()) {
        session.read_ahead.on_referenced(&referenced_objects(unpaced()), raw_bytes);
    } else {
        session.read_ahead.on_referenced(&wal_response.objects, raw_bytes);
    }
    let mut entries = Vec::new();
    for result in results {
        let index = result.data.request_index;
        if let Some(last) = result.references.last() {
            let index = u32::try_from(index).expect("a request's partition count fits in u32");
            wal_response.referenced.push(index);
            if result.is_paced || result.missing_objects.is_some() {
                wal_response.lagging.push((index, last.next));
            }
        }
        // Send no watermarks to a follower whose log has diverged, because the leader's high watermark does not apply
        // to that log.
        if let (Some(high_watermark), Some(log_start), None) =
            (result.data.high_watermark, result.data.log_start_offset, result.data.diverging_epoch)
        {
            wal_response.updates.extend(session.watermark_update(index, high_watermark, log_start));
        }
        if !result.data.records.is_empty() {
            wal_response.mode = ResponseMode::Fallback;
        }
        if result.needs_partition_entry() {
            let TopicIdPartition { topic_id, partition } = session.partitions()[index].key;
            let topic = SessionTopic::Id(topic_id);
            entries.push(ResponsePartition { topic, partition: partition.get(), data: result.data });
        }
    }
    (entries, wal_response)
}

/// Returns each referenced WAL object once, in stream order, with the range that has the follower's slices.
fn referenced_objects<'a>(slices: impl Iterator<Item = &'a IndexedSlice>) -> Vec<ReferencedObject> {
    let mut objects: BTreeMap<ObjectReference, ReferencedObject> = BTreeMap::new();
    for &IndexedSlice { object, start, end, .. } in slices {
        let referenced = objects.entry(object).or_insert(ReferencedObject { object, get_start: start, get_end: end });
        referenced.get_start = referenced.get_start.min(start);
        referenced.get_end = referenced.get_end.max(end);
    }
    objects.into_values().collect()
}
