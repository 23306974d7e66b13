//! The loop that sends a fetcher's requests to its leader and delivers the responses.
//!
//! At most two fetches are in flight. One waits at the leader for new records. When a follower writes records in the
//! meantime, a second fetch reports the new fetch offset immediately, and its arrival completes the first one.
//!
//! After a response with few records, the next fetch waits briefly for their write. A follower that keeps up thus
//! usually needs one fetch per response.
//!
//! A lost connection or dropped references start a new session, in which the leader resends everything from the
//! followers' fetch offsets.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sync::select::{Either, either};
use sakia_io::{
    Instant, Task, TaskPriority, maybe_yield, now, poll_started_at, sleep, sleep_until, spawn, timeout, with_jitter,
};
use sakia_log::limits::JOURNAL_BYPASS_BYTES;
use sakia_network::connection::FetcherLoad;
use sakia_network::peer::{PeerAddress, PeerClient, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::binary::DecodeError;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, LATEST_TIERED};
use sakia_protocol::messages::fetch::{FetchRequest, FetchResponse, PartitionData, ReplicaState};
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use sakia_remote::ReferencedObject;
use sakia_remote::wal::fetch_tags::{FetchPreference, FetchSequence, WalRequest, WalResponse};
use tracing::{debug, info, warn};
use usize_cast::FromUsize;

use super::download::{DownloadRequest, LONG_SLICE_BYTES};
use super::download_budget::SessionShare;
use super::fetch_session::ReplicaFetchSession;
use super::partitions::{FetchedPartition, INITIAL_PARTITION_BACKOFF};
use super::{Fetcher, FetcherContext, standby};
use crate::partition::messages::{FetchedData, FollowerFetchResult};
use crate::placement::ByShard;
use crate::replica_manager::messages::ReplicaMessage;
use crate::shard::fetcher_updates::{FetcherScope, PartitionFetchState};

/// The upper bound on `replica.fetch.response.max.bytes`. It keeps a response, which both brokers hold in memory, far
/// below the size of the largest frame.
const FETCH_BYTES_MAX: usize = 64 << 20;

/// The smallest share of that limit. Smaller responses would be bound by the round trip.
const LOCAL_FETCH_BYTES_MIN: usize = 1 << 20;

/// This Fetch version has topic ids, replica epochs and the tagged field for the remote WAL.
const FETCH_VERSION: i16 = 17;
const LIST_OFFSETS_VERSION: i16 = 9;

/// Timeout of a ListOffsets request to the leader.
const LIST_OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);

/// One fetch waits at the leader, and a second one can report newer fetch offsets.
const MAX_FETCHES_IN_FLIGHT: usize = 2;

/// New fetch offsets are reported once no write is pending or none has finished for this long, so that one fetch
/// reports all slices of an object.
const REPORT_LINGER: Duration = Duration::from_micros(60);

/// The longest that a fetch waits for the first write of a small response, and then for the other writes.
const MAX_REPORT_DELAY: Duration = Duration::from_micros(300);

/// The delay before reconnecting, including jitter.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Interval between warnings about a leader that cannot be reached.
const UNREACHABLE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of results in one message. A shard yields only between messages.
const RESULTS_PER_MESSAGE_MAX: usize = 256;

type ResultsByShard = ByShard<FollowerFetchResult>;

/// A fetch in flight and the session that its response refers to.
struct InFlightFetch {
    session: Rc<RefCell<ReplicaFetchSession>>,
    response: Task<Result<FetchResponse, RpcError>>,
}

struct LeaderConnection {
    peer: Rc<PeerClient>,
    /// The session of the most recent fetch.
    session: Rc<RefCell<ReplicaFetchSession>>,
    in_flight: VecDeque<InFlightFetch>,
    /// A local fetcher has none, because its partitions return to the shared one with their first reference.
    download_share: Option<SessionShare>,
}

/// Fetches from the leader for as long as the shard runs.
pub(super) async fn run(fetcher: Rc<Fetcher>) {
    let mut unreachable_since: Option<Instant> = None;
    let mut idle_peer = None;
    loop {
        if fetcher.partitions.borrow().is_empty() {
            unreachable_since = None;
            idle_peer = standby::wait_for_partitions(&fetcher, idle_peer.take()).await;
        }
        match idle_peer.take().or_else(|| connect(&fetcher.context, fetcher.leader)) {
            Some(peer) => {
                fetcher.needs_new_session.set(false);
                let started = now();
                fetcher.take_session_number();
                let ended = run_session(&fetcher, peer.clone()).await;
                debug!(leader = %fetcher.leader, reason = %ended, "replica fetch session ended");
                if matches!(ended, SessionEnd::Failed(_)) {
                    notify_leader_unavailable(&fetcher).await;
                }
                match ended {
                    SessionEnd::Idle => idle_peer = Some(peer.clone()),
                    SessionEnd::Restart => {}
                    SessionEnd::Unreachable(_) | SessionEnd::Denied | SessionEnd::Failed(_) => {
                        fetcher.return_partitions()
                    }
                }
                unreachable_since = warn_if_unreachable(&peer, &ended, unreachable_since.unwrap_or(started));
                // Reconnect immediately, unless new sessions are being requested in quick succession.
                let may_restart = matches!(ended, SessionEnd::Restart) && now() - started >= RECONNECT_BACKOFF;
                if may_restart || matches!(ended, SessionEnd::Idle) {
                    continue;
                }
            }
            None => debug!(leader = %fetcher.leader, "cannot fetch: the leader's address is unknown"),
        }
        let _ = timeout(with_jitter(RECONNECT_BACKOFF), fetcher.state_changed.wait()).await;
        sleep(RECONNECT_BACKOFF / 2).await;
    }
}

/// Periodically warns about a leader that denies this broker, or whose advertised address is not routable from it.
///
/// Returns the time from which the next warning is counted, or `None` if a session was established.
fn warn_if_unreachable(peer: &PeerClient, ended: &SessionEnd, since: Instant) -> Option<Instant> {
    if !matches!(ended, SessionEnd::Unreachable(_) | SessionEnd::Denied) {
        return None;
    }
    if now() - since < UNREACHABLE_LOG_INTERVAL {
        return Some(since);
    }
    let address = peer.address();
    warn!(
        host = address.host, port = address.port, error = %ended,
        "failed to establish a replica fetch session at the leader's advertised address"
    );
    Some(now())
}

/// Creates a client that connects on its first request. Returns `None` if the leader's address is unknown.
pub(super) fn connect(context: &FetcherContext, leader: BrokerId) -> Option<Rc<PeerClient>> {
    let (host, port) = context.replicas.metadata().peer_address(leader)?;
    let client_id = format!("sakia-replica-{}", context.replicas.config.node_id);
    // Each shard of the leader may exceed its share of the fetch's limit by one batch. A follower that rejected such a
    // response would receive it again and again.
    let address = PeerAddress { host, port, client_id, max_response_bytes: usize::MAX };
    let client = context.replicas.inter_broker.client(address, TaskPriority::Foreground);
    Some(Rc::new(client.with_sent_bytes_counter(context.sent_bytes.clone())))
}

#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error("a follower partition requested a new session")]
    Restart,
    #[error("no partitions to fetch")]
    Idle,
    /// The session's first fetch got no response.
    #[error(transparent)]
    Unreachable(RpcError),
    #[error("this broker's principal needs ClusterAction on the cluster, or must be in super.users")]
    Denied,
    #[error(transparent)]
    Failed(SessionError),
}

/// Why a session failed after the leader had responded.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("the leader rejected the fetch: {}", .0.name())]
    Rejected(ErrorCode),
    #[error("invalid remote WAL field in the fetch response: {0}")]
    InvalidWalField(#[from] DecodeError),
    #[error("invalid watermark update for partition entry {entry}")]
    InvalidWatermarkUpdate { entry: u32 },
}

async fn run_session(fetcher: &Rc<Fetcher>, peer: Rc<PeerClient>) -> SessionEnd {
    let mut is_established = false;
    let sessions = fetcher.replicas().context().uploads.bucket.fetch_sessions.clone();
    let download_bytes = fetcher.replicas().config.memory.wal_download_bytes;
    let download_share = (fetcher.scope == FetcherScope::Shared).then(|| SessionShare::new(sessions, download_bytes));
    let mut connection = LeaderConnection { peer, session: Rc::default(), in_flight: VecDeque::new(), download_share };
    // Local fetchers need no claim, because they are spread like the partitions.
    let mut load =
        (fetcher.scope == FetcherScope::Shared).then(|| FetcherLoad::new(fetcher.context.connection_placement.clone()));
    loop {
        if fetcher.needs_new_session.take() {
            return SessionEnd::Restart;
        }
        if connection.in_flight.is_empty() {
            fetcher.budget.wait_for_capacity().await;
            if !send_fetch(fetcher, &mut connection) {
                if fetcher.partitions.borrow().is_empty() {
                    return SessionEnd::Idle;
                }
                let _ = timeout(INITIAL_PARTITION_BACKOFF, fetcher.state_changed.wait()).await;
                continue;
            }
        }
        let full = connection.in_flight.len() >= MAX_FETCHES_IN_FLIGHT;
        let first = connection.in_flight.front_mut().expect("a fetch is in flight");
        let has_updates = async {
            if full {
                pending::<()>().await;
            }
            // The waiting fetch includes neither the partitions that are backing off nor those that were added.
            either(fetcher.state_changed.wait(), wait_for_deadline(fetcher)).await
        };
        match either(&mut first.response, has_updates).await {
            Either::Left(response) => {
                let session = connection.in_flight.pop_front().expect("a fetch was in flight").session;
                let response = match response {
                    Ok(response) => response,
                    Err(error) if is_established => return SessionEnd::Failed(error.into()),
                    Err(error) => return SessionEnd::Unreachable(error),
                };
                if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
                    return SessionEnd::Denied;
                }
                fetcher.followed.on_response();
                if !std::mem::replace(&mut is_established, true) && fetcher.scope == FetcherScope::Shared {
                    info!(leader = %fetcher.leader, "established replica fetch session");
                }
                let record_bytes = record_bytes(&response);
                if let Some(load) = &mut load {
                    load.record(u64::from_usize(record_bytes), poll_started_at());
                }
                // The journal takes so few records. More wait for the disk, and the transfer of the next response
                // should overlap with that.
                let is_written_soon = (1..JOURNAL_BYPASS_BYTES).contains(&record_bytes);
                if let Err(error) = handle_response(fetcher, &session, response, &connection.peer).await {
                    return SessionEnd::Failed(error);
                }
                if is_written_soon && connection.in_flight.is_empty() {
                    wait_for_writes(fetcher).await;
                }
            }
            Either::Right(_) => {
                wait_for_further_updates(fetcher).await;
                fetcher.budget.wait_for_capacity().await;
                send_fetch(fetcher, &mut connection);
            }
        }
    }
}

fn record_bytes(response: &FetchResponse) -> usize {
    let entries = response.responses.iter().flat_map(|topic| &topic.partitions);
    entries.filter_map(|entry| entry.records.as_ref()).map(Bytes::len).sum()
}

/// Waits briefly for the followers to write a response, so that the next fetch can report their new offsets.
async fn wait_for_writes(fetcher: &Fetcher) {
    if timeout(MAX_REPORT_DELAY, fetcher.state_changed.wait()).await.is_ok() {
        wait_for_further_updates(fetcher).await;
    }
}

/// Waits briefly for the updates that are about to follow the first one, so that one fetch reports all of them.
async fn wait_for_further_updates(fetcher: &Fetcher) {
    let until = now() + MAX_REPORT_DELAY;
    while fetcher.partitions.borrow().expects_more_updates()
        && now() < until
        && timeout(REPORT_LINGER, fetcher.state_changed.wait()).await.is_ok()
    {}
}

/// Waits until the earliest backoff ends or added partitions are due.
async fn wait_for_deadline(fetcher: &Fetcher) {
    let first = fetcher.partitions.borrow().next_deadline();
    match first {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    }
}

/// Sends a fetch for all partitions that are not backing off, and returns whether it did.
///
/// Sends nothing if all partitions are backing off, if a fetch in flight already reports the same state, or if this
/// broker is not registered, because the leader accepts replica state only with a broker epoch (R11).
fn send_fetch(fetcher: &Fetcher, connection: &mut LeaderConnection) -> bool {
    let mut partitions = fetcher.partitions.borrow_mut();
    partitions.expire_deadlines(now());
    partitions.pause_throttled(now(), || fetcher.replicas().context().follower_throttle_time());
    let Some(replica_epoch) = fetcher.replicas().metadata().broker_epoch() else { return false };
    if !partitions.has_active_partition() {
        return false;
    }
    let replica_id = fetcher.replicas().config.node_id.get();
    let config = &fetcher.replicas().config.replica;
    // The response limit is also the partition limit, because an object is read once however much of it belongs to one
    // partition. The leader limits direct replication by its own `replica.fetch.max.bytes`.
    let bytes_max = i32::try_from(response_bytes_max(fetcher)).unwrap_or(i32::MAX);
    let mut topics = Vec::new();
    if !connection.session.borrow().matches(&partitions) {
        // An added partition may have been in a later session of another fetcher.
        let may_be_stale =
            partitions.has_additions() && !fetcher.followed.is_newest_session(fetcher.session_number.get());
        if fetcher.needs_resend.take() || may_be_stale {
            fetcher.take_session_number();
        }
        let session = ReplicaFetchSession::new(&mut partitions, now());
        topics = session.topics(bytes_max);
        connection.session = Rc::new(RefCell::new(session));
    }
    let changes = connection.session.borrow_mut().changes(&mut partitions);
    if topics.is_empty() && changes.is_empty() && !connection.in_flight.is_empty() {
        return false;
    }
    fetcher.fetches_sent.set(fetcher.fetches_sent.get() + 1);
    let position = FetchSequence { session: fetcher.session_number.get(), number: fetcher.fetches_sent.get() };
    let uploads = &fetcher.replicas().context().uploads;
    let is_bucket_readable = fetcher.followed.bucket().is_none_or(|bucket| uploads.bucket.is_usable(bucket, now()));
    let wants =
        if uploads.is_enabled() && is_bucket_readable { FetchPreference::References } else { FetchPreference::Bytes };
    let download_mib = connection.download_share.as_ref().map_or(0, SessionShare::mib);
    let wal_request = WalRequest { sequence: position, wants, fetcher: fetcher.index, download_mib, changes };
    let request = FetchRequest {
        max_wait_ms: i32::try_from(config.max_fetch_wait.as_millis()).unwrap_or(i32::MAX),
        min_bytes: 1,
        max_bytes: bytes_max,
        topics,
        replica_state: ReplicaState { replica_id, replica_epoch: replica_epoch.get() },
        sakia_wal: Some(wal_request.encode()),
        ..FetchRequest::default()
    };
    let request_timeout = config.max_fetch_wait * 2 + Duration::from_secs(5);
    let peer = connection.peer.clone();
    let response =
        spawn(TaskPriority::Foreground, async move { peer.call(&request, FETCH_VERSION, request_timeout).await });
    connection.in_flight.push_back(InFlightFetch { session: connection.session.clone(), response });
    true
}

/// Returns the size limit of a response. The local fetchers of all shards divide what `num.replica.fetchers` responses
/// may take, so that the memory for them does not grow with the shards.
fn response_bytes_max(fetcher: &Fetcher) -> usize {
    let replicas = fetcher.replicas();
    let limit = replicas.config.replica.max_response_bytes.min(FETCH_BYTES_MAX);
    if fetcher.scope == FetcherScope::Shared {
        return limit;
    }
    let share = limit * usize::from(replicas.current_config().replica.fetchers) / replicas.placement.shard_count();
    share.max(LOCAL_FETCH_BYTES_MIN).min(limit)
}

/// Delivers the contents of a fetch response to the partitions and the downloader.
async fn handle_response(
    fetcher: &Rc<Fetcher>,
    session: &RefCell<ReplicaFetchSession>,
    response: FetchResponse,
    peer: &Rc<PeerClient>,
) -> Result<(), SessionError> {
    if response.error_code != ErrorCode::None.code() {
        return Err(SessionError::Rejected(ErrorCode::from_wire(response.error_code)));
    }
    // Most partitions of a response have both records and a new high watermark.
    let entries: usize = response.responses.iter().map(|topic| topic.partitions.len()).sum();
    let mut by_shard = ResultsByShard::expecting(2 * entries, fetcher.replicas().placement.shard_count());
    if let Some(wal) = &response.sakia_wal {
        let wal = WalResponse::decode(wal)?;
        for update in &wal.updates {
            let mut session = session.borrow_mut();
            let entry =
                session.apply_update(update).ok_or(SessionError::InvalidWatermarkUpdate { entry: update.index })?;
            let data = FetchedData::Watermarks {
                high_watermark: entry.high_watermark,
                log_start_offset: entry.log_start_offset,
            };
            add_result(&mut by_shard, &entry.fetch_state, data);
        }
        request_downloads(fetcher, session, wal).await;
    }
    let mut out_of_range = Vec::new();
    for topic in response.responses {
        for entry in topic.partitions {
            let session = session.borrow();
            let Some(fetch_state) = PartitionIndex::from_wire(entry.partition_index)
                .and_then(|partition| session.find(&TopicIdPartition { topic_id: topic.topic_id, partition }))
            else {
                continue;
            };
            if ErrorCode::from_wire(entry.error_code) == ErrorCode::OffsetOutOfRange {
                back_off(fetcher, fetch_state);
                out_of_range.push(fetch_state.clone());
                continue;
            }
            let Some(data) = partition_result(fetcher, fetch_state, entry) else { continue };
            add_result(&mut by_shard, fetch_state, data);
        }
    }
    deliver(fetcher, by_shard).await;
    request_log_bounds(fetcher, peer, out_of_range);
    Ok(())
}

/// Adds a result, tagged with the generation that requested it (R7).
fn add_result(by_shard: &mut ResultsByShard, fetch_state: &PartitionFetchState, data: FetchedData) {
    let PartitionFetchState { key, shard, generation, .. } = *fetch_state;
    by_shard.push(shard, FollowerFetchResult { key, generation, data });
}

async fn deliver(fetcher: &Fetcher, mut by_shard: ResultsByShard) {
    for (owner, results) in by_shard.take() {
        let mut results = results.into_iter();
        while results.len() > RESULTS_PER_MESSAGE_MAX {
            let part = results.by_ref().take(RESULTS_PER_MESSAGE_MAX).collect();
            fetcher.replicas().deliver(owner, ReplicaMessage::FetchResults(part)).await;
            maybe_yield().await;
        }
        fetcher.replicas().deliver(owner, ReplicaMessage::FetchResults(results.collect())).await;
    }
}

/// Notifies all partitions that the leader is unavailable. The next session resends their high watermarks.
async fn notify_leader_unavailable(fetcher: &Fetcher) {
    let mut by_shard = ResultsByShard::default();
    for FetchedPartition { fetch_state, .. } in fetcher.partitions.borrow().iter() {
        add_result(&mut by_shard, fetch_state, FetchedData::LeaderUnavailable);
    }
    deliver(fetcher, by_shard).await;
}

/// Interprets one partition's response. Returns `None` if there is nothing to deliver.
fn partition_result(fetcher: &Fetcher, fetch_state: &PartitionFetchState, entry: PartitionData) -> Option<FetchedData> {
    let error = ErrorCode::from_wire(entry.error_code);
    if error != ErrorCode::None {
        // A metadata update on this broker or on the leader will resolve the error.
        debug!(partition = %fetch_state.key, error = error.name(), "replica fetch failed; backing off");
        back_off(fetcher, fetch_state);
        return Some(FetchedData::LeaderUnavailable);
    }
    let diverging = &entry.diverging_epoch;
    if let (Some(epoch), Some(end)) = (LeaderEpoch::from_wire(diverging.epoch), Offset::from_wire(diverging.end_offset))
    {
        back_off(fetcher, fetch_state);
        let leader_log_start_offset = Offset::from_wire(entry.log_start_offset);
        return Some(FetchedData::Diverging { epoch, end, leader_log_start_offset });
    }
    let records = entry.records?;
    fetcher.partitions.borrow_mut().expect_write(&fetch_state.key, fetch_state.generation);
    // The high watermark and log start offset arrive in the remote WAL field instead.
    Some(FetchedData::Records(records))
}

/// Leaves a partition out of the next fetches until its backoff ends or its generation changes.
fn back_off(fetcher: &Fetcher, fetch_state: &PartitionFetchState) {
    fetcher.partitions.borrow_mut().back_off(fetch_state.key, fetch_state.generation, now());
}

/// Requests one download per referenced object.
async fn request_downloads(fetcher: &Fetcher, session: &RefCell<ReplicaFetchSession>, wal: WalResponse) {
    let (Some(downloads), Some(newest)) = (&fetcher.context.downloads, wal.objects.last()) else { return };
    fetcher.followed.set_bucket(newest.object.bucket);
    fetcher.return_partitions();
    let recipients = session.borrow().recipients(&wal);
    let bytes: u64 = wal.objects.iter().map(ReferencedObject::needed_bytes).sum();
    // The offsets of many short slices are reported in one fetch, and those of long slices as each is written.
    if bytes < LONG_SLICE_BYTES * u64::from_usize(recipients.len()) {
        let mut partitions = fetcher.partitions.borrow_mut();
        recipients.iter().for_each(|slice| partitions.expect_write(&slice.key, slice.generation));
    }
    let objects = wal.objects.into_iter().map(|object| {
        let permit = fetcher.budget.acquire(object.needed_bytes());
        DownloadRequest { object, recipients: recipients.clone(), permit }
    });
    let _ = downloads.send(objects.collect()).await;
}

/// Requests the leader's log bounds for partitions whose fetch offset is out of range.
///
/// Only one task does this at a time. Partitions that are added meanwhile go into its next request.
fn request_log_bounds(fetcher: &Rc<Fetcher>, peer: &Rc<PeerClient>, states: Vec<PartitionFetchState>) {
    if states.is_empty() {
        return;
    }
    fetcher.out_of_range.borrow_mut().extend(states.into_iter().map(|fetch_state| (fetch_state.key, fetch_state)));
    if fetcher.is_fetching_bounds.replace(true) {
        return;
    }
    let fetcher = fetcher.clone();
    let peer = peer.clone();
    spawn(TaskPriority::Foreground, async move {
        loop {
            let states: Vec<PartitionFetchState> = fetcher.out_of_range.take().into_values().collect();
            if states.is_empty() {
                break;
            }
            let results = fetch_log_bounds(&fetcher, &peer, &states).await;
            deliver(&fetcher, results).await;
        }
        fetcher.is_fetching_bounds.set(false);
    })
    .detach();
}

/// Returns the leader's log bounds, grouped by the owning shard. A partition for which the leader returns none is left
/// out, and is retried when its next fetch fails.
async fn fetch_log_bounds(fetcher: &Fetcher, peer: &PeerClient, states: &[PartitionFetchState]) -> ResultsByShard {
    let log_starts = list_offsets(fetcher, peer, states, EARLIEST).await;
    let local_log_starts = list_offsets(fetcher, peer, states, EARLIEST_LOCAL).await;
    let last_tiered = list_offsets(fetcher, peer, states, LATEST_TIERED).await;
    let ends = list_offsets(fetcher, peer, states, LATEST).await;
    let mut by_shard = ResultsByShard::default();
    let mut unknown = 0_usize;
    for fetch_state in states {
        let key = &fetch_state.key;
        let (Some(&log_start_offset), Some(&local_log_start_offset), Some(&log_end_offset)) =
            (log_starts.get(key), local_log_starts.get(key), ends.get(key))
        else {
            unknown += 1;
            continue;
        };
        let tiered_end_offset = last_tiered.get(key).map(|last| last.next());
        let data = FetchedData::OutOfRange {
            fetch_offset: fetch_state.fetch_offset,
            log_start_offset,
            local_log_start_offset,
            tiered_end_offset,
            log_end_offset,
        };
        add_result(&mut by_shard, fetch_state, data);
    }
    if unknown > 0 {
        warn!(leader = %fetcher.leader, partitions = unknown, "failed to get the leader's log start and end offsets for out-of-range partitions");
    }
    by_shard
}

/// Sends ListOffsets for a special timestamp and returns the offsets found. `states` must be sorted by partition.
async fn list_offsets(
    fetcher: &Fetcher,
    peer: &PeerClient,
    states: &[PartitionFetchState],
    timestamp: i64,
) -> BTreeMap<TopicIdPartition, Offset> {
    let entry = |fetch_state: &PartitionFetchState| ListOffsetsPartition {
        partition_index: fetch_state.key.partition.get(),
        current_leader_epoch: fetch_state.leader_epoch.get(),
        timestamp,
    };
    // ListOffsets identifies topics only by name.
    let topics = fetcher.replicas().with_image(|image| {
        let by_topic = states.chunk_by(|one, next| one.key.topic_id == next.key.topic_id);
        let topic = |topic_states: &[PartitionFetchState]| {
            let name = image.topic(&topic_states[0].key.topic_id)?.name.clone();
            Some(ListOffsetsTopic { name, partitions: topic_states.iter().map(entry).collect() })
        };
        by_topic.filter_map(topic).collect()
    });
    let replica_id = fetcher.replicas().config.node_id.get();
    let request = ListOffsetsRequest { replica_id, topics, ..ListOffsetsRequest::default() };
    let Ok(response) = peer.call(&request, LIST_OFFSETS_VERSION, LIST_OFFSETS_TIMEOUT).await else {
        return BTreeMap::new();
    };
    let results = response.topics.into_iter().flat_map(|topic| {
        let topic_id = fetcher.replicas().with_image(|image| Some(image.topic_named(&topic.name)?.id));
        topic.partitions.into_iter().filter_map(move |entry| {
            let key =
                TopicIdPartition { topic_id: topic_id?, partition: PartitionIndex::from_wire(entry.partition_index)? };
            Some((key, Offset::from_wire(entry.offset)?))
        })
    });
    results.collect()
}
