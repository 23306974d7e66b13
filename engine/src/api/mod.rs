//! Kafka's requests, one file each, by Kafka's names.
//!
//! Path: from `connection` to the owner shards and back. A request is decoded here, its wire numbers become typed
//! values, its parts go to the shards that own them, and the answer is put together again.
//!
//! Invariant: what `SUPPORTED` says is what `start` serves: every version in a range gets a whole answer.

mod api_versions;
mod context;
mod delete_records;
mod describe_cluster;
mod describe_configs;
mod describe_log_dirs;
mod describe_topic_partitions;
mod errors;
mod fetch;
mod find_coordinator;
mod forward;
mod groups;
mod init_producer_id;
mod list_offsets;
mod metadata;
pub mod metrics;
mod offset_for_leader_epoch;
mod produce;
mod replica_fetch;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use sakia_controller::server::FORWARDED;
use sakia_metadata::image::TopicImage;
use sakia_metrics::{Gauge, Waits};
use sakia_network::connection::{Answered, Dispatch, LocalFuture, Request, Response};
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::{Decode, Encode, decode_leading};
use sakia_protocol::header::encode_response;
use sakia_protocol::ids::{PartitionIndex, PartitionKey, TopicId};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replication::fetch_table::FetchTable;
use tracing::debug;

use crate::api::metrics::RequestMetrics;
use errors::Errors;

pub use context::ApiContext;

/// Requests of the client listener with the versions we serve. Source: kafka-apis (docs/SOURCES.md).
///
/// Produce is listed from 0 although versions below 3 are refused: old librdkafka turns compression off otherwise.
pub const SUPPORTED: &[(ApiKey, i16, i16)] = &[
    (ApiKey::Produce, 0, 13),
    (ApiKey::Fetch, 4, 18),
    (ApiKey::ListOffsets, 1, 11),
    (ApiKey::Metadata, 0, 13),
    (ApiKey::OffsetCommit, 2, 9),
    (ApiKey::OffsetFetch, 1, 9),
    (ApiKey::FindCoordinator, 0, 6),
    (ApiKey::JoinGroup, 0, 9),
    (ApiKey::Heartbeat, 0, 4),
    (ApiKey::LeaveGroup, 0, 5),
    (ApiKey::SyncGroup, 0, 5),
    (ApiKey::DescribeGroups, 0, 6),
    (ApiKey::ListGroups, 0, 5),
    (ApiKey::ApiVersions, 0, 4),
    (ApiKey::CreateTopics, 2, 7),
    (ApiKey::DeleteTopics, 1, 6),
    (ApiKey::DeleteRecords, 0, 2),
    (ApiKey::InitProducerId, 0, 5),
    (ApiKey::OffsetForLeaderEpoch, 2, 4),
    (ApiKey::DescribeConfigs, 1, 4),
    (ApiKey::DescribeLogDirs, 1, 5),
    (ApiKey::CreatePartitions, 0, 3),
    (ApiKey::ElectLeaders, 0, 2),
    (ApiKey::IncrementalAlterConfigs, 0, 1),
    (ApiKey::DeleteGroups, 0, 2),
    (ApiKey::OffsetDelete, 0, 0),
    (ApiKey::DescribeQuorum, 0, 2),
    (ApiKey::DescribeCluster, 0, 2),
    (ApiKey::DescribeTopicPartitions, 0, 0),
];

/// The API of a broker's client listener, on one shard.
pub struct BrokerApi {
    context: Rc<ApiContext>,
    /// In the order of `SUPPORTED`; last whatever else was asked. Handles are kept: counting takes no lock.
    counters: Vec<RequestMetrics>,
    /// Fetches once more: those of consumers, and those of replicas.
    fetches: [RequestMetrics; 2],
    /// Answers of this shard that wait for their turn.
    in_line: Gauge,
}

impl BrokerApi {
    /// The API over a shard.
    #[must_use]
    pub fn new(context: Rc<ApiContext>) -> Rc<Self> {
        let names = SUPPORTED.iter().map(|(key, ..)| key.name()).chain(["other"]);
        let counters = names.map(|name| context.metrics.requests.of(name)).collect();
        let fetches = ["FetchConsumer", "FetchFollower"].map(|name| context.metrics.requests.of(name));
        let in_line = context.metrics.response_queue_size.with(&[&context.replicas.id.index().to_string()]);
        Rc::new(Self { context, counters, fetches, in_line })
    }
}

/// The fetch session of the follower at the other end of a connection. It stays empty on a client's connection.
///
/// The fetch handler takes the session out while it serves a request and puts it back afterwards.
type ConnectionState = Rc<RefCell<FetchTable>>;

impl Dispatch for BrokerApi {
    type ConnectionState = ConnectionState;

    fn start(self: Rc<Self>, request: Request, state: &ConnectionState) -> LocalFuture<LocalFuture<Response>> {
        let context = self.context.clone();
        Box::pin(start(context, request, state.clone()))
    }

    fn answered(&self, answered: &Answered) {
        let place = SUPPORTED.iter().position(|(key, ..)| *key == answered.request).unwrap_or(SUPPORTED.len());
        self.counters[place].record(answered);
        if answered.request == ApiKey::Fetch {
            self.fetches[usize::from(answered.is_of_replica)].record_time(answered);
        }
        self.context.metrics.sockets.count(answered);
    }

    fn in_line(&self) -> Option<Waits> {
        Some(Waits::new(&self.in_line))
    }

    fn refused(&self) {
        self.context.metrics.bad_connections.increment();
    }
}

async fn start(context: Rc<ApiContext>, request: Request, state: ConnectionState) -> LocalFuture<Response> {
    let key = request.api_key;
    if key == ApiKey::ApiVersions {
        return ready(api_versions::answer(&request));
    }
    if !SUPPORTED.iter().any(|(k, min, max)| *k == key && (*min..=*max).contains(&request.api_version)) {
        return ready(unsupported(&request));
    }
    context.replicas.metadata().wait_until_loaded().await;
    match key {
        ApiKey::Produce => produce::start(context, request).await,
        ApiKey::Fetch => fetch::start(context, request, state),
        ApiKey::ListOffsets => Box::pin(list_offsets::answer(context, request)),
        ApiKey::Metadata => Box::pin(metadata::answer(context, request)),
        ApiKey::FindCoordinator => Box::pin(find_coordinator::answer(context, request)),
        key if FORWARDED.contains(&key) => Box::pin(forward::answer(context, request)),
        ApiKey::InitProducerId => Box::pin(init_producer_id::answer(context, request)),
        ApiKey::OffsetForLeaderEpoch => Box::pin(offset_for_leader_epoch::answer(context, request)),
        ApiKey::DescribeConfigs => Box::pin(describe_configs::answer(context, request)),
        ApiKey::DeleteRecords => Box::pin(delete_records::answer(context, request)),
        ApiKey::DescribeLogDirs => Box::pin(describe_log_dirs::answer(context, request)),
        ApiKey::DescribeCluster => Box::pin(describe_cluster::answer(context, request)),
        ApiKey::DescribeTopicPartitions => Box::pin(describe_topic_partitions::answer(context, request)),
        _ => groups::start(context, request).await,
    }
}

fn ready(response: Response) -> LocalFuture<Response> {
    Box::pin(std::future::ready(response))
}

fn unsupported(request: &Request) -> Response {
    Response::Close(format!("{} version {} is not served here", request.api_key.name(), request.api_version))
}

/// Decodes a body; a body that does not parse closes the connection, as in Kafka.
fn decode<T: Decode>(request: &Request) -> Result<T, Response> {
    let decoded = decode_leading(&request.body(), request.api_version);
    let (body, trailing) = decoded.map_err(|error| {
        Response::Close(format!("bad {} request version {}: {error}", request.api_key.name(), request.api_version))
    })?;
    note_trailing(request, trailing);
    Ok(body)
}

/// Bytes behind the last field of a client's request are ignored, as in Kafka; some librdkafka sends them.
fn note_trailing(request: &Request, bytes: usize) {
    if bytes > 0 {
        let (name, version) = (request.api_key.name(), request.api_version);
        debug!(peer = %request.peer, bytes, "bytes behind the last field of a {name} request version {version} are ignored");
    }
}

/// Leaves out what a request names again: a name of a few bytes may be answered with megabytes.
fn each_once<T, K: Ord>(mut items: Vec<T>, name: impl Fn(&T) -> K) -> Vec<T> {
    let mut named = BTreeSet::new();
    items.retain(|item| named.insert(name(item)));
    items
}

/// The topic that a request means.
fn topic_meant(context: &ApiContext, topic: TopicRef<'_>) -> Result<Arc<TopicImage>, ErrorCode> {
    context.replicas.with_image(|image| match topic {
        TopicRef::Name(name) => image.topic_named(name).cloned().ok_or(ErrorCode::UnknownTopicOrPartition),
        TopicRef::Id(id) => image.topic(&id).cloned().ok_or(ErrorCode::UnknownTopicId),
    })
}

/// The partition of a topic that a request means.
fn partition_meant(topic: &TopicImage, index: i32) -> Result<PartitionKey, ErrorCode> {
    let partition = PartitionIndex::from_wire(index).filter(|partition| partition.index() < topic.partitions.len());
    let partition = partition.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(PartitionKey { topic_id: topic.id, partition })
}

/// What the answer calls a topic: its name or its id, as the request did.
fn name_and_id(topic: TopicRef<'_>) -> (String, TopicId) {
    match topic {
        TopicRef::Name(name) => (name.to_owned(), TopicId::ZERO),
        TopicRef::Id(id) => (String::new(), id),
    }
}

/// Encodes an answer.
fn respond<T: Encode + Errors>(request: &Request, body: &T) -> Response {
    body.note(&request.notes);
    match encode_response(request.api_key, request.api_version, request.correlation_id, body) {
        Ok(frame) => Response::Pieces(vec![frame]),
        Err(error) => Response::Close(format!("could not encode the {} answer: {error}", request.api_key.name())),
    }
}
