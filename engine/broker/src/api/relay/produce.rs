//! Splits a Produce request by leader, and relays the parts whose leaders are in other zones.
//!
//! The relay does not validate batches, because the leader has to do that in any case. Each part is a Produce request
//! of the client's version, so the client gets the errors that the leader would have given it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::OneshotReceiver;
use sakia_metadata::image::TopicImage;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{BatchHeader, BatchProducer};
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use sakia_protocol::produce_view::{Acks, ProduceTopic, ProduceView};
use sakia_replica::pacing::pace;
use sakia_replica::partition::messages::ReplicationPath;
use sakia_replica::partition::relay_route::RelayStamp;
use sakia_wal::relay::{OutgoingRequest, RelayConnection, RelaySession, RelayedResponse, Route};

use super::{decode_response, outgoing};
use crate::api::authorization::DeniedTopics;
use crate::api::metering::RequestShape;
use crate::api::{ApiContext, find_topic, resolve_partition, resolve_topic};

/// What a Relay request may need in addition to the request in it and the principal of its client.
const RELAY_OVERHEAD_BYTES: usize = 256;

/// A batch whose order the connection keeps.
struct TrackedBatch {
    request_index: usize,
    key: TopicIdPartition,
    producer: Option<BatchProducer>,
    route: Route,
    /// `None` if the local handler takes the batch. Otherwise the client gets this error, unless a leader's result
    /// replaces it.
    error: Option<ErrorCode>,
}

/// A [`Route`] with the session that it names.
#[derive(Clone)]
enum Destination {
    Local,
    Leader(Rc<RelaySession>),
    Unreachable,
}

impl Destination {
    fn route(&self) -> Route {
        match self {
            Self::Local => Route::Local,
            Self::Leader(session) => Route::Session(session.id()),
            Self::Unreachable => Route::Unreachable,
        }
    }
}

/// The batches for one leader.
struct Part {
    session: Rc<RelaySession>,
    topics: Vec<TopicProduceData>,
    request_indexes: Vec<usize>,
    path: ReplicationPath,
}

/// The batches of one request that are relayed, or that must not overtake relayed ones.
pub(in crate::api) struct RelayedProduce {
    connection: Rc<RelayConnection>,
    /// Taken before the request waits for anything, because its route may be revoked and granted again meanwhile.
    stamp: RelayStamp,
    /// In request order.
    batches: Vec<TrackedBatch>,
    /// The request indexes and the response of each part.
    sent: Vec<(Vec<usize>, OneshotReceiver<RelayedResponse>)>,
}

/// A batch before its route is known.
struct Candidate {
    request_index: usize,
    key: TopicIdPartition,
    records: Bytes,
    /// `None` if the topic does not use relays.
    path: Option<ReplicationPath>,
    topic_name: Rc<str>,
}

impl RelayedProduce {
    /// Returns whether a request of a client in this zone may need [`Self::start`].
    pub(in crate::api) async fn is_needed(
        context: &ApiContext,
        view: &ProduceView,
        connection: &RelayConnection,
    ) -> bool {
        for (position, topic) in view.topics().enumerate() {
            pace(position).await;
            let is_needed = context.replicas.with_image(|image| {
                find_topic(image, topic.topic()).is_ok_and(|found| is_tracked(context, connection, found, topic))
            });
            if is_needed {
                return true;
            }
        }
        false
    }

    /// Sends the batches whose leaders are in other zones, and adds them to `shape`.
    pub(in crate::api) async fn start(
        context: &ApiContext,
        request: &Request,
        view: &ProduceView,
        denied: &DeniedTopics,
        connection: &Rc<RelayConnection>,
        shape: &mut RequestShape,
    ) -> Self {
        let stamp = context.relay.stamp();
        let candidates = candidates(context, view, denied, connection, shape.needs_direct_replication()).await;
        let destinations = wait_for_destinations(context, request, connection, &candidates).await;
        let mut batches = Vec::with_capacity(candidates.len());
        let mut parts: BTreeMap<i64, Part> = BTreeMap::new();
        for (position, (candidate, destination)) in candidates.into_iter().zip(destinations).enumerate() {
            pace(position).await;
            let Candidate { request_index, key, .. } = candidate;
            let header = BatchHeader::parse(&candidate.records).ok();
            let producer = header.and_then(|header| header.producer);
            let route = destination.route();
            let mut error = connection.begin(&context.relay, key, producer, route).await;
            if let (None, Destination::Leader(session)) = (error, destination) {
                shape.add_batch(key, candidate.records.len(), header.map_or(0, |header| header.record_count));
                parts.entry(session.id()).or_insert_with(|| Part::new(session)).push(candidate);
                error = Some(ErrorCode::NotLeaderOrFollower);
            }
            batches.push(TrackedBatch { request_index, key, producer, route, error });
        }
        let mut relayed = Self { connection: connection.clone(), stamp, batches, sent: Vec::new() };
        for part in parts.into_values() {
            relayed.send(context, request, view, part).await;
        }
        relayed
    }

    async fn send(&mut self, context: &ApiContext, request: &Request, view: &ProduceView, part: Part) {
        let Part { session, topics, request_indexes, path } = part;
        let entries = topics.len() + request_indexes.len();
        let body = ProduceRequest {
            transactional_id: view.transactional_id().map(str::to_owned),
            acks: view.acks().map_or(-1, Acks::to_wire),
            timeout_ms: view.timeout_ms(),
            topic_data: topics,
        };
        let overhead = RELAY_OVERHEAD_BYTES + request.principal.as_str().len();
        let fits = |it: &OutgoingRequest<'_>| it.frame.len() + overhead <= context.config.max_request_bytes;
        match outgoing(request, self.stamp, &body, entries).filter(fits) {
            Some(outgoing) => {
                let outgoing = OutgoingRequest { produce: Some((&self.connection, path)), ..outgoing };
                self.sent.push((request_indexes, session.send(outgoing).await));
            }
            None => {
                let batches = self.batches.iter_mut().filter(|batch| batch.route == Route::Session(session.id()));
                batches.for_each(|batch| batch.error = Some(ErrorCode::MessageTooLarge));
            }
        }
    }

    /// Returns `None` if a batch is to be appended locally, and otherwise its error until a leader's result arrives.
    pub(in crate::api) fn error(&self, request_index: usize) -> Option<ErrorCode> {
        let position = self.batches.binary_search_by_key(&request_index, |batch| batch.request_index).ok()?;
        self.batches[position].error
    }

    /// Waits for the leaders, and passes each of their entries to `set_entry` with its request index. Returns the
    /// slowest path that any of them took.
    pub(in crate::api) async fn wait_for_leaders(
        &mut self,
        request: &Request,
        mut set_entry: impl FnMut(usize, PartitionProduceResponse),
    ) -> ReplicationPath {
        let mut slowest = ReplicationPath::Direct;
        for (request_indexes, response) in std::mem::take(&mut self.sent) {
            let Some(RelayedResponse { frame: Some(frame), path }) = request.wait_for(response).await else { continue };
            slowest = slowest.max(path);
            let entries = if frame.is_empty() {
                // The request has acks=0, so the client never sees these entries.
                vec![PartitionProduceResponse::default(); request_indexes.len()]
            } else {
                let topics = decode_response::<ProduceRequest>(&frame, request.api_version).map(|body| body.responses);
                topics.into_iter().flatten().flat_map(|topic| topic.partition_responses).collect()
            };
            for (position, (request_index, entry)) in request_indexes.into_iter().zip(entries).enumerate() {
                pace(position).await;
                set_entry(request_index, entry);
            }
        }
        slowest
    }

    /// Records the final outcomes, which `code_of` returns by request index, before the client learns them.
    pub(in crate::api) async fn finish(&self, context: &ApiContext, mut code_of: impl FnMut(usize) -> ErrorCode) {
        for (position, batch) in self.batches.iter().enumerate() {
            pace(position).await;
            self.connection.finish(&context.relay, batch.key, batch.producer, code_of(batch.request_index));
        }
    }
}

impl Part {
    fn new(session: Rc<RelaySession>) -> Self {
        Self { session, topics: Vec::new(), request_indexes: Vec::new(), path: ReplicationPath::Direct }
    }

    fn push(&mut self, Candidate { request_index, key, records, path, topic_name }: Candidate) {
        let data = PartitionProduceData { index: key.partition.get(), records: Some(records) };
        match self.topics.last_mut().filter(|last| last.topic_id == key.topic_id) {
            Some(last) => last.partition_data.push(data),
            None => {
                let name = topic_name.to_string();
                self.topics.push(TopicProduceData { name, topic_id: key.topic_id, partition_data: vec![data] });
            }
        }
        self.request_indexes.push(request_index);
        self.path = self.path.max(path.unwrap_or(ReplicationPath::Direct));
    }
}

/// Returns whether the connection must keep the order of a topic's batches.
///
/// Relaying may start or end while batches are in flight. That concerns those that this broker rejects as a follower,
/// and those that follow a relayed one.
fn is_tracked(context: &ApiContext, connection: &RelayConnection, topic: &TopicImage, entry: ProduceTopic<'_>) -> bool {
    let is_affected = |key: TopicIdPartition| {
        topic.partitions[key.partition.index()].leader != Some(context.config.node_id)
            || connection.current_route(&key).is_some_and(|route| route != Route::Local)
    };
    context.relay.is_enabled_for(topic)
        || entry.partitions().any(|partition| resolve_partition(topic, partition.index()).is_ok_and(is_affected))
}

/// Lists the batches of the tracked topics. Those that fail the checks of the request are left to the local handler.
async fn candidates(
    context: &ApiContext,
    view: &ProduceView,
    denied: &DeniedTopics,
    connection: &RelayConnection,
    is_limited: bool,
) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    let mut next_index = 0;
    for (position, entry) in view.topics().enumerate() {
        pace(position).await;
        let first_index = next_index;
        next_index += entry.partitions().len();
        let Ok(topic) = denied.check(position).and_then(|()| resolve_topic(context, entry.topic())) else { continue };
        if view.acks().is_none() || !is_tracked(context, connection, &topic, entry) {
            continue;
        }
        let config = context.replicas.metadata().topic_config(&topic);
        let path = context.relay.is_enabled_for(&topic).then(|| context.relay.path(&config, is_limited));
        let topic_name: Rc<str> = topic.name.as_str().into();
        for (request_index, partition) in (first_index..).zip(entry.partitions()) {
            pace(request_index).await;
            let Ok(key) = resolve_partition(&topic, partition.index()) else { continue };
            let records = partition.records();
            candidates.push(Candidate { request_index, key, records, path, topic_name: topic_name.clone() });
        }
    }
    candidates
}

/// Returns the destination of each batch, once no earlier batch of its partition is on another route (R36).
async fn wait_for_destinations(
    context: &ApiContext,
    request: &Request,
    connection: &RelayConnection,
    candidates: &[Candidate],
) -> Vec<Destination> {
    loop {
        // A request may repeat a partition, and its leader may change meanwhile.
        let mut leaders: BTreeMap<TopicIdPartition, Option<BrokerId>> = BTreeMap::new();
        let mut by_leader = BTreeMap::from([(None, Destination::Local)]);
        let mut destinations = Vec::with_capacity(candidates.len());
        for Candidate { key, path, .. } in candidates {
            pace(destinations.len()).await;
            let leader = *leaders.entry(*key).or_insert_with(|| path.and_then(|_| context.relay.remote_leader(key)));
            if let Some(id) = leader
                && !by_leader.contains_key(&leader)
            {
                let session = context.relay.session(id).await;
                by_leader.insert(leader, session.map_or(Destination::Unreachable, Destination::Leader));
            }
            let destination = &by_leader[&leader];
            if connection.current_route(key).is_some_and(|current| current != destination.route()) {
                break;
            }
            destinations.push(destination.clone());
        }
        if destinations.len() == candidates.len() {
            return destinations;
        }
        request.wait_for(connection.wait_for_drained_partition()).await;
    }
}
