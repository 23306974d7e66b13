//! The share session that a relay has with one leader in the name of one member.
//!
//! It has a connection of its own, so the leader releases the member's records when either the member or the relay
//! disconnects. Its member ID is random, because the member may also have a session of its own with that leader.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_coordinator::share::leader::{
    AcknowledgeType, Acknowledgement, AcquiredRange, AcquiredRecords, FetchParams, PartitionResponse,
};
use sakia_io::{TaskPriority, random_u64, spawn};
use sakia_network::peer::{PEER_RESPONSE_BYTES_MAX, PeerAddress, PeerClient};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::next_session_epoch;
use sakia_protocol::batch::check_replicated;
use sakia_protocol::ids::{Offset, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::api_versions::ApiVersionsRequest;
use sakia_protocol::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic, PartitionData, ShareFetchRequest,
    ShareFetchResponse,
};
use tracing::debug;

use super::relay::RelayedClient;
use super::{ShareFetchManager, ShareSessionCount};

const SHARE_FETCH_VERSION: i16 = 2;

/// The timeout of a request to a leader, in addition to the request's `max_wait`. While the relay waits for one leader,
/// the records that the other leaders have returned are locked but not yet delivered. The timeout is therefore well below
/// the shortest lock, `group.share.min.record.lock.duration.ms`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The most that a relay fetches at once, apart from one batch. No budget counts it until the member's response does.
const FETCH_BYTES_MAX: usize = 1 << 20;

type Results = BTreeMap<TopicIdPartition, PartitionResponse>;

/// One leader's part of a member's request.
#[derive(Default)]
pub(super) struct UpstreamRequest {
    pub(super) acknowledgements: BTreeMap<TopicIdPartition, Vec<Acknowledgement>>,
    /// Its `added` has all partitions to fetch.
    pub(super) fetch: Option<FetchParams>,
}

impl UpstreamRequest {
    /// Replaces the relay's rejections with the leader's `results`. They stay if the leader has not responded.
    pub(super) fn merge(&self, results: Option<Results>, response: &mut Results) {
        let Some(mut results) = results else { return };
        for key in self.acknowledgements.keys() {
            if let Some(result) = results.get(key) {
                response.entry(*key).or_default().acknowledge_error = result.acknowledge_error;
            }
        }
        for key in self.fetch.iter().flat_map(|fetch| &fetch.added) {
            let PartitionResponse { fetch_error, records, .. } = results.remove(key).unwrap_or_default();
            let merged = response.entry(*key).or_default();
            merged.fetch_error = fetch_error;
            merged.records = records;
        }
    }
}

pub(super) struct Upstream {
    peer: Rc<PeerClient>,
    /// The fields that all requests have.
    template: ShareFetchRequest,
    /// The epoch of the next request. After any failure it is 0, which opens the session again.
    next_epoch: Cell<i32>,
    partitions: RefCell<BTreeSet<TopicIdPartition>>,
    /// Whether the latest request may be waiting for records.
    is_waiting: Cell<bool>,
    is_closed: Cell<bool>,
    /// The session counts against `group.share.max.share.sessions` here too, which bounds the connections.
    sessions: ShareSessionCount,
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.sessions.replace(1, 0);
    }
}

impl Upstream {
    /// Returns `None` if this broker has too many sessions, or if the client's principal is too long to encode.
    pub(super) fn new(
        manager: &ShareFetchManager,
        (host, port): (String, u16),
        group_id: &str,
        client: &RelayedClient,
    ) -> Option<Self> {
        if manager.is_full() {
            manager.metrics.session_limit.record_reached();
            return None;
        }
        let replicas = &manager.replicas;
        let relay_id = replicas.config.node_id;
        let envelope = client.identity.wrap(Bytes::new()).ok()?;
        let template = ShareFetchRequest {
            group_id: Some(group_id.to_owned()),
            member_id: Some(format!("relay-{relay_id}-{:016x}", random_u64())),
            max_bytes: 0,
            relay_id: relay_id.get(),
            client_principal: envelope.request_principal,
            client_host_address: envelope.client_host_address,
            ..Default::default()
        };
        let client_id = client.client_id.clone();
        let address = PeerAddress { host, port, client_id, max_response_bytes: PEER_RESPONSE_BYTES_MAX };
        manager.sessions.replace(0, 1);
        Some(Self {
            peer: Rc::new(replicas.inter_broker.client(address, TaskPriority::Foreground)),
            template,
            next_epoch: Cell::new(0),
            partitions: RefCell::default(),
            is_waiting: Cell::new(false),
            is_closed: Cell::new(false),
            sessions: manager.sessions.clone(),
        })
    }

    pub(super) fn has_address(&self, (host, port): &(String, u16)) -> bool {
        (&self.peer.address().host, &self.peer.address().port) == (host, port)
    }

    /// Notes that the member's session has ended. The connection closes once the requests in flight have finished.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.interrupt();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Makes a waiting fetch return what it can get at once. Any further request on the connection has that effect.
    pub(super) fn interrupt(&self) {
        if self.is_waiting.take() {
            let peer = self.peer.clone();
            let call = async move { drop(peer.call(&ApiVersionsRequest::default(), 0, RESPONSE_TIMEOUT).await) };
            spawn(TaskPriority::Foreground, call).detach();
        }
    }

    /// Returns the leader's results, or `None` if the request has failed as a whole.
    pub(super) async fn exchange(&self, part: &UpstreamRequest) -> Option<Results> {
        let request = self.next_request(part);
        let max_wait = part.fetch.as_ref().map_or(Duration::ZERO, |fetch| fetch.max_wait);
        self.is_waiting.set(request.max_records > 0);
        let response = self.peer.call(&request, SHARE_FETCH_VERSION, max_wait + RESPONSE_TIMEOUT).await;
        if self.next_epoch.get() == next_session_epoch(request.share_session_epoch) {
            self.is_waiting.set(false);
        }
        match response {
            Ok(response) if response.error_code == ErrorCode::None.code() => {
                let mut results = to_results(response);
                if request.share_session_epoch == 0 {
                    // A request that opens a session cannot carry acknowledgements.
                    results.values_mut().for_each(|it| it.acknowledge_error = Some(ErrorCode::NotLeaderOrFollower));
                }
                return Some(results);
            }
            Ok(response) => debug!(code = response.error_code, "a leader rejected a relayed share request"),
            Err(error) => debug!(%error, "failed to relay a share request"),
        }
        self.next_epoch.set(0);
        None
    }

    fn next_request(&self, part: &UpstreamRequest) -> ShareFetchRequest {
        let epoch = self.next_epoch.replace(next_session_epoch(self.next_epoch.get()));
        let mut known = self.partitions.borrow_mut();
        let wanted = part.fetch.as_ref().map_or_else(|| known.clone(), |fetch| fetch.added.iter().copied().collect());
        let mut listed: BTreeMap<_, &[Acknowledgement]> = wanted.iter().map(|key| (*key, &[][..])).collect();
        if epoch != 0 {
            listed.extend(part.acknowledgements.iter().map(|(key, acknowledgements)| (*key, &acknowledgements[..])));
        }
        let forgotten = known.iter().chain(listed.keys()).filter(|key| !wanted.contains(key));
        let forgotten =
            forgotten.map(|it| ForgottenTopic { topic_id: it.topic_id, partitions: vec![it.partition.get()] });
        let mut request = ShareFetchRequest {
            share_session_epoch: epoch,
            is_renew_ack: listed.values().copied().flatten().any(|it| it.kind == AcknowledgeType::Renew),
            topics: to_topics(&listed),
            forgotten_topics_data: forgotten.collect(),
            ..self.template.clone()
        };
        if let Some(FetchParams { budget, min_bytes, max_wait, .. }) = &part.fetch {
            let narrow = |value: usize| i32::try_from(value).unwrap_or(i32::MAX);
            request.max_wait_ms = i32::try_from(max_wait.as_millis()).unwrap_or(i32::MAX);
            request.min_bytes = narrow(*min_bytes);
            request.max_bytes = narrow(budget.bytes.min(FETCH_BYTES_MAX));
            request.max_records = narrow(budget.records);
            request.batch_size = narrow(budget.range_records);
            request.share_acquire_mode = budget.is_record_limit.into();
        }
        *known = wanted;
        request
    }
}

fn to_topics(partitions: &BTreeMap<TopicIdPartition, &[Acknowledgement]>) -> Vec<FetchTopic> {
    let to_batch = |Acknowledgement { offsets, kind }: &Acknowledgement| AcknowledgementBatch {
        first_offset: offsets.start.get(),
        last_offset: offsets.end.get() - 1,
        acknowledge_types: vec![*kind as i8],
    };
    let to_partition = |(key, acknowledgements): &(&TopicIdPartition, &&[Acknowledgement])| FetchPartition {
        partition_index: key.partition.get(),
        acknowledgement_batches: acknowledgements.iter().map(to_batch).collect(),
    };
    let entries = Vec::from_iter(partitions);
    let topics = entries.chunk_by(|one, next| one.0.topic_id == next.0.topic_id);
    topics
        .map(|it| FetchTopic { topic_id: it[0].0.topic_id, partitions: it.iter().map(to_partition).collect() })
        .collect()
}

fn to_results(response: ShareFetchResponse) -> Results {
    let mut results = Results::new();
    for topic in response.responses {
        for data in topic.partitions {
            let Some(partition) = PartitionIndex::from_wire(data.partition_index) else { continue };
            results.insert(TopicIdPartition { topic_id: topic.topic_id, partition }, to_result(data));
        }
    }
    results
}

fn to_result(data: PartitionData) -> PartitionResponse {
    let error = |code| Some(ErrorCode::from_wire(code)).filter(|error| *error != ErrorCode::None);
    let acknowledge_error = error(data.acknowledge_error_code);
    // A member gives up a batch that was corrupted in transit. If it gets none, the lock expires instead.
    if check_replicated(&data.records).any(|batch| batch.is_err()) {
        let fetch_error = Some(ErrorCode::NotLeaderOrFollower);
        return PartitionResponse { fetch_error, acknowledge_error, records: AcquiredRecords::default() };
    }
    let ranges = data.acquired_records.iter().filter_map(|range| {
        let offsets = Offset::from_wire(range.first_offset)?..Offset::from_wire(range.last_offset.checked_add(1)?)?;
        Some(AcquiredRange { offsets, delivery_count: range.delivery_count })
    });
    PartitionResponse {
        fetch_error: error(data.error_code),
        acknowledge_error,
        records: AcquiredRecords::relayed(ranges.collect(), data.records),
    }
}
