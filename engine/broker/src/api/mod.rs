//! The handlers of Kafka requests, in modules that are named after the requests.
//!
//! `authorization` decodes a request and removes what its sender may not do. The handler converts the remaining wire
//! values to typed ones, sends each partition's part to the shard that owns it, and assembles the response.
//!
//! `SUPPORTED` and `start` must agree: every advertised version of every API is fully handled, apart from the old
//! Produce versions noted at `SUPPORTED`.

mod alter_configs;
mod alter_replica_log_dirs;
mod api_versions;
mod authorization;
mod client_connection;
mod client_software;
mod client_zone;
mod consumer_groups;
mod context;
mod delete_records;
mod describe_cluster;
mod describe_configs;
mod describe_controllers;
mod describe_lag;
mod describe_log_dirs;
mod describe_metrics;
mod describe_producers;
mod describe_replicas;
mod describe_security;
mod describe_topic_partitions;
mod errors;
mod fetch;
mod fetch_screening;
mod fetch_wait;
mod find_coordinator;
mod forward;
mod groups;
mod list_config_resources;
mod list_offsets;
mod metadata;
mod metering;
pub mod metrics;
mod mirror;
mod offset_for_leader_epoch;
mod offsets;
mod partition_entries;
mod placement;
mod produce;
mod produce_validation;
pub(crate) mod redacted_metrics;
mod relay;
mod repeats;
mod replica_fetch;
mod share;
mod streams_groups;
mod transactions;
mod txn_offset_commit;
mod txn_verification;
mod write_txn_markers;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use sakia_controller::apply::check_topic_name;
use sakia_controller::server::FORWARDED_APIS;
use sakia_io::Sender;
use sakia_metadata::Image;
use sakia_metadata::image::TopicImage;
use sakia_metadata::scram::ScramCredentials;
use sakia_metrics::{Gauge, GaugeGuard};
use sakia_network::authentication::reject_sasl_request;
use sakia_network::connection::{
    CompletedRequest, ConnectionPlacement, DetachedConnection, LocalFuture, REQUESTS_IN_FLIGHT_MAX, Request,
    RequestHandler, Response,
};
use sakia_network::handler_memory::HandlerResources;
use sakia_network::metrics::SocketTraffic;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::Encode;
use sakia_protocol::header::encode_response;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::alter_configs::AlterConfigsRequest;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsRequest;
use sakia_protocol::topic_ref::TopicRef;
use tracing::debug;

use crate::api::metrics::RequestMetrics;
use authorization::{decode, serve, try_serve};
use errors::ErrorCodes;
use relay::serve_at_leaders;

pub use client_connection::{ClientConnection, MovedConnection};
pub use context::{ApiContext, ShareServices};

/// The APIs of the client listener with their minimum and maximum versions. Source: kafka-apis (docs/SOURCES.md).
///
/// Produce is advertised from version 0 although versions below 3 are rejected, because old librdkafka releases disable
/// compression otherwise.
pub const SUPPORTED: &[(ApiKey, i16, i16)] = &[
    (ApiKey::Produce, 0, 13),
    (ApiKey::Fetch, 4, 18),
    (ApiKey::ListOffsets, 1, 11),
    (ApiKey::Metadata, 0, 13),
    (ApiKey::OffsetCommit, 2, 10),
    (ApiKey::OffsetFetch, 1, 10),
    (ApiKey::FindCoordinator, 0, 6),
    (ApiKey::JoinGroup, 0, 9),
    (ApiKey::Heartbeat, 0, 4),
    (ApiKey::LeaveGroup, 0, 5),
    (ApiKey::SyncGroup, 0, 5),
    (ApiKey::DescribeGroups, 0, 6),
    (ApiKey::ListGroups, 0, 5),
    (ApiKey::SaslHandshake, 0, 1),
    (ApiKey::ApiVersions, 0, 5),
    (ApiKey::CreateTopics, 2, 7),
    (ApiKey::DeleteTopics, 1, 6),
    (ApiKey::DeleteRecords, 0, 2),
    (ApiKey::InitProducerId, 0, 5),
    (ApiKey::OffsetForLeaderEpoch, 2, 4),
    (ApiKey::AddPartitionsToTxn, 0, 5),
    (ApiKey::AddOffsetsToTxn, 0, 4),
    (ApiKey::EndTxn, 0, 5),
    (ApiKey::WriteTxnMarkers, 1, 2),
    (ApiKey::TxnOffsetCommit, 0, 6),
    (ApiKey::DescribeAcls, 1, 3),
    (ApiKey::CreateAcls, 1, 3),
    (ApiKey::DeleteAcls, 1, 3),
    (ApiKey::DescribeConfigs, 1, 4),
    (ApiKey::AlterConfigs, 0, 2),
    (ApiKey::AlterReplicaLogDirs, 1, 2),
    (ApiKey::DescribeLogDirs, 1, 5),
    (ApiKey::SaslAuthenticate, 0, 2),
    (ApiKey::CreatePartitions, 0, 3),
    (ApiKey::ElectLeaders, 0, 2),
    (ApiKey::IncrementalAlterConfigs, 0, 1),
    (ApiKey::AlterPartitionReassignments, 0, 1),
    (ApiKey::ListPartitionReassignments, 0, 0),
    (ApiKey::DeleteGroups, 0, 3),
    (ApiKey::OffsetDelete, 0, 0),
    (ApiKey::DescribeClientQuotas, 0, 1),
    (ApiKey::AlterClientQuotas, 0, 1),
    (ApiKey::DescribeUserScramCredentials, 0, 0),
    (ApiKey::AlterUserScramCredentials, 0, 0),
    (ApiKey::DescribeQuorum, 0, 2),
    (ApiKey::UpdateFeatures, 0, 2),
    (ApiKey::DescribeCluster, 0, 2),
    (ApiKey::DescribeProducers, 0, 0),
    (ApiKey::UnregisterBroker, 0, 0),
    (ApiKey::DescribeTransactions, 0, 0),
    (ApiKey::ListTransactions, 0, 2),
    (ApiKey::ConsumerGroupHeartbeat, 0, 1),
    (ApiKey::ConsumerGroupDescribe, 0, 1),
    (ApiKey::ListConfigResources, 0, 1),
    (ApiKey::DescribeTopicPartitions, 0, 0),
    (ApiKey::ShareGroupHeartbeat, 1, 1),
    (ApiKey::ShareGroupDescribe, 1, 1),
    (ApiKey::ShareFetch, 1, 2),
    (ApiKey::ShareAcknowledge, 1, 2),
    (ApiKey::AddRaftVoter, 0, 1),
    (ApiKey::RemoveRaftVoter, 0, 0),
    (ApiKey::InitializeShareGroupState, 0, 0),
    (ApiKey::ReadShareGroupState, 0, 0),
    (ApiKey::WriteShareGroupState, 0, 1),
    (ApiKey::DeleteShareGroupState, 0, 0),
    (ApiKey::ReadShareGroupStateSummary, 0, 1),
    (ApiKey::StreamsGroupHeartbeat, 0, 1),
    (ApiKey::StreamsGroupDescribe, 0, 1),
    (ApiKey::DescribeShareGroupOffsets, 0, 1),
    (ApiKey::AlterShareGroupOffsets, 0, 0),
    (ApiKey::DeleteShareGroupOffsets, 0, 0),
];

/// Sakia's own APIs on the client listener. ApiVersions omits them, because only Sakia's brokers and tools know them.
const UNADVERTISED: &[(ApiKey, i16, i16)] = &[
    (ApiKey::DescribeMetrics, 0, 0),
    (ApiKey::DescribePlacement, 0, 0),
    (ApiKey::MovePartition, 0, 0),
    (ApiKey::DescribeReplicas, 0, 0),
    (ApiKey::Relay, 0, 0),
    (ApiKey::MirrorAppend, 0, 0),
    (ApiKey::MirrorHeartbeat, 0, 0),
    (ApiKey::DescribeLag, 0, 0),
    (ApiKey::DescribeControllers, 0, 0),
];

/// The estimated memory for one topic or partition in a response, including its encoding. Decoding reserves memory only
/// for what a request lists, so a handler reserves this amount for each entry that it adds from the metadata.
const ENTRY_BYTES: usize = 256;

/// Dispatches the requests of one shard's client connections to their handlers and records request metrics.
pub struct BrokerApi {
    context: Rc<ApiContext>,
    resources: Rc<HandlerResources>,
    /// The metrics of each API in the order of `SUPPORTED`, followed by one entry for all other API keys. The handles
    /// are cached so that recording takes no lock.
    request_metrics: Vec<RequestMetrics>,
    /// The `FetchConsumer` and `FetchFollower` metrics, which are recorded in addition to those of `Fetch`.
    fetch_metrics: [RequestMetrics; 2],
    /// The number of responses on this shard that are queued behind earlier responses.
    queued_responses: Gauge,
    traffic: SocketTraffic,
    placement: ConnectionPlacement,
    /// Receive the connections that move, by shard.
    shards: Arc<[Sender<Box<MovedConnection>>]>,
}

impl BrokerApi {
    pub fn new(
        context: Rc<ApiContext>,
        resources: Rc<HandlerResources>,
        placement: ConnectionPlacement,
        shards: Arc<[Sender<Box<MovedConnection>>]>,
    ) -> Rc<Self> {
        let names = SUPPORTED.iter().map(|(key, ..)| key.name()).chain(["other"]);
        let request_metrics = names.map(|name| context.metrics.requests.for_request(name)).collect();
        let fetch_metrics = ["FetchConsumer", "FetchFollower"].map(|name| context.metrics.requests.for_request(name));
        let shard = context.replicas.id.index().to_string();
        let queued_responses = context.metrics.response_queue_size.with(&[&shard]);
        let traffic = context.metrics.sockets.traffic(&shard);
        Rc::new(Self {
            context,
            resources,
            request_metrics,
            fetch_metrics,
            queued_responses,
            traffic,
            placement,
            shards,
        })
    }
}

type ConnectionState = Rc<ClientConnection>;

impl RequestHandler for BrokerApi {
    type ConnectionState = ConnectionState;

    async fn start(self: &Rc<Self>, request: Request, state: &ConnectionState) -> LocalFuture<Response> {
        start_with_quotas(&self.context, request, state).await
    }

    fn resources(&self) -> Rc<HandlerResources> {
        self.resources.clone()
    }

    fn wait_if_muted(&self, state: &ConnectionState) -> Option<LocalFuture<()>> {
        if !state.throttle.is_muted() {
            return None;
        }
        let context = self.context.clone();
        let state = state.clone();
        Some(Box::pin(async move { state.throttle.wait_until_unmuted(&context.quotas, &context.replicas).await }))
    }

    fn in_flight_limit(&self, state: &ConnectionState) -> usize {
        if state.relay.has_relayed() { relay::REQUESTS_IN_FLIGHT_MAX } else { REQUESTS_IN_FLIGHT_MAX }
    }

    fn placement(&self) -> Option<&ConnectionPlacement> {
        (self.shards.len() > 1).then_some(&self.placement)
    }

    fn is_movable(&self, state: &ConnectionState) -> bool {
        state.is_movable()
    }

    async fn move_connection(&self, shard: usize, connection: DetachedConnection, state: ConnectionState) {
        // A mailbox is closed only when the broker is stopping, and the connection is then closed too.
        let _ = self.shards[shard].send(Box::new(state.detach(&self.context, connection))).await;
    }

    fn api_versions(&self, request: &Request) -> Response {
        api_versions::handle(&self.context, request)
    }

    fn scram_credentials(&self) -> Option<Arc<ScramCredentials>> {
        let metadata = self.context.replicas.metadata();
        metadata.index().map(|_| metadata.with_image(|image| image.scram_credentials.clone()))
    }

    fn on_request_completed(&self, completed: &CompletedRequest) {
        let index = SUPPORTED.iter().position(|(key, ..)| *key == completed.api_key).unwrap_or(SUPPORTED.len());
        self.request_metrics[index].record(completed);
        if completed.api_key == ApiKey::Fetch {
            self.fetch_metrics[usize::from(completed.is_from_follower)].record_time(completed);
        }
        self.traffic.record(completed);
    }

    fn track_queued_response(&self) -> Option<GaugeGuard> {
        Some(GaugeGuard::new(&self.queued_responses))
    }

    fn on_connection_rejected(&self) {
        self.context.metrics.bad_connections.increment();
    }
}

/// Starts a request, and charges it to the quotas of its client if there are any.
async fn start_with_quotas(
    context: &Rc<ApiContext>,
    request: Request,
    state: &ConnectionState,
) -> LocalFuture<Response> {
    let start = |request| start(context.clone(), request, state.clone());
    let Some(client) = state.throttle.limited_client(&context.quotas, &context.replicas, &request) else {
        return start(request).await;
    };
    let quotas = context.quotas.clone();
    let replicas = context.replicas.clone();
    // Boxing keeps this future out of the state of every other connection.
    Box::pin(state.throttle.clone().run(client, quotas, replicas, request, start)).await
}

async fn start(context: Rc<ApiContext>, request: Request, state: ConnectionState) -> LocalFuture<Response> {
    let key = request.api_key;
    if key == ApiKey::ApiVersions {
        return ready(api_versions::handle(&context, &request));
    }
    let mut apis = SUPPORTED.iter().chain(UNADVERTISED);
    if !apis.any(|(api, min, max)| *api == key && (*min..=*max).contains(&request.api_version)) {
        return ready(unsupported(&request));
    }
    // The image includes the ACLs, so no request is authorized before they are known.
    context.replicas.metadata().wait_until_loaded().await;
    match key {
        ApiKey::Produce => {
            let zone = context.zones.resolve(&state.zone, &request, "").relation;
            produce::start(context, request, &state, zone).await
        }
        ApiKey::Fetch => fetch::start(context, request, state),
        ApiKey::Relay => relay::start(context, request, state),
        ApiKey::ListOffsets => {
            serve_at_leaders(context.clone(), request, &state.clone(), async move |_: &_, request: &Request, body| {
                Ok(list_offsets::handle(context, request, body, state).await)
            })
        }
        ApiKey::Metadata => serve(context, request, async move |context: &ApiContext, request: &Request, body| {
            metadata::handle(context, request, body, &state.zone).await
        }),
        ApiKey::OffsetCommit => serve(context, request, offsets::handle_commit),
        ApiKey::TxnOffsetCommit => serve(context, request, txn_offset_commit::handle),
        ApiKey::OffsetFetch => serve(context, request, offsets::handle_fetch),
        ApiKey::OffsetDelete => serve(context, request, offsets::handle_delete),
        ApiKey::FindCoordinator => serve(context, request, find_coordinator::handle),
        ApiKey::AlterConfigs => Box::pin(alter_configs::handle::<AlterConfigsRequest>(context, request)),
        ApiKey::IncrementalAlterConfigs => {
            Box::pin(alter_configs::handle::<IncrementalAlterConfigsRequest>(context, request))
        }
        key if FORWARDED_APIS.contains(&key) => forward::start(context, request),
        ApiKey::InitProducerId => serve(context, request, transactions::init_producer_id),
        ApiKey::AddPartitionsToTxn => transactions::start_add_partitions(context, request).await,
        ApiKey::AddOffsetsToTxn => serve(context, request, transactions::add_offsets),
        ApiKey::EndTxn => serve(context, request, transactions::end_txn),
        ApiKey::WriteTxnMarkers => write_txn_markers::start(context, request).await,
        ApiKey::DescribeProducers => serve_at_leaders(context, request, &state, describe_producers::handle),
        ApiKey::DescribeTransactions => serve(context, request, transactions::describe),
        ApiKey::ListTransactions => try_serve(context, request, transactions::list),
        ApiKey::OffsetForLeaderEpoch => {
            serve_at_leaders(context, request, &state, async |context: &_, request: &_, body| {
                Ok(offset_for_leader_epoch::handle(context, request, body).await)
            })
        }
        ApiKey::DescribeConfigs => Box::pin(describe_configs::handle(context, request)),
        ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => ready(reject_sasl_request(&request)),
        ApiKey::DescribeAcls => serve(context, request, describe_security::acls),
        ApiKey::DescribeUserScramCredentials => serve(context, request, describe_security::users),
        ApiKey::DescribeClientQuotas => serve(context, request, describe_security::quotas),
        ApiKey::ListConfigResources => serve(context, request, list_config_resources::handle),
        ApiKey::DeleteRecords => serve_at_leaders(context, request, &state, async |context: &_, request: &_, body| {
            Ok(delete_records::handle(context, request, body).await)
        }),
        ApiKey::AlterReplicaLogDirs => serve(context, request, alter_replica_log_dirs::handle),
        ApiKey::DescribeLogDirs => serve(context, request, describe_log_dirs::handle),
        ApiKey::DescribeMetrics => serve(context, request, describe_metrics::handle),
        ApiKey::DescribeCluster => serve(context, request, describe_cluster::handle),
        ApiKey::DescribeReplicas => serve(context.clone(), request, async move |_: &_, request: &Request, body| {
            describe_replicas::handle(context, request, body).await
        }),
        ApiKey::DescribeControllers => serve(context, request, describe_controllers::handle),
        ApiKey::DescribeLag => serve(context, request, describe_lag::handle),
        ApiKey::DescribeTopicPartitions => serve(context, request, describe_topic_partitions::handle),
        ApiKey::ConsumerGroupHeartbeat => serve(context, request, consumer_groups::heartbeat),
        ApiKey::ConsumerGroupDescribe => serve(context, request, consumer_groups::describe),
        ApiKey::StreamsGroupHeartbeat => serve(context, request, streams_groups::heartbeat),
        ApiKey::StreamsGroupDescribe => serve(context, request, streams_groups::describe),
        ApiKey::ShareFetch => share::fetch::start(context, request, state),
        ApiKey::ShareAcknowledge => {
            serve(context, request, async move |context: &ApiContext, request: &Request, body| {
                share::fetch::acknowledge(context, request, body, &state).await
            })
        }
        ApiKey::ShareGroupHeartbeat => {
            serve(context, request, async move |context: &ApiContext, request: &Request, body| {
                share::groups::heartbeat(context, request, body, &state.zone).await
            })
        }
        ApiKey::ShareGroupDescribe => serve(context, request, share::groups::describe),
        ApiKey::DescribeShareGroupOffsets => serve(context, request, share::groups::describe_offsets),
        ApiKey::AlterShareGroupOffsets => serve(context, request, share::groups::alter_offsets),
        ApiKey::DeleteShareGroupOffsets => serve(context, request, share::groups::delete_offsets),
        key if share::state::APIS.contains(&key) => Box::pin(share::state::start(context, request)).await,
        ApiKey::DescribePlacement => serve(context, request, placement::describe),
        ApiKey::MovePartition => serve(context, request, placement::move_partition),
        ApiKey::MirrorAppend => serve(context, request, mirror::append),
        ApiKey::MirrorHeartbeat => serve(context, request, mirror::heartbeat),
        ApiKey::JoinGroup => serve(context, request, groups::handle_join),
        ApiKey::SyncGroup => serve(context, request, groups::handle_sync),
        ApiKey::Heartbeat => serve(context, request, groups::handle_heartbeat),
        ApiKey::LeaveGroup => serve(context, request, groups::handle_leave),
        ApiKey::DescribeGroups => serve(context, request, groups::handle_describe_groups),
        ApiKey::ListGroups => serve(context, request, groups::handle_list_groups),
        ApiKey::DeleteGroups => serve(context, request, groups::handle_delete_groups),
        _ => ready(unsupported(&request)),
    }
}

fn ready(response: Response) -> LocalFuture<Response> {
    Box::pin(std::future::ready(response))
}

/// Like [`Request::run_blocking_if`], for a step that reads the metadata image.
async fn offload_with_image_if<T: Send + 'static>(
    is_large: bool,
    context: &ApiContext,
    request: &Request,
    step: impl FnOnce(&Image) -> T + Send + 'static,
) -> T {
    if !is_large {
        return context.replicas.with_image(step);
    }
    let image = context.replicas.metadata().snapshot();
    request.run_blocking(move || step(&image)).await
}

fn unsupported(request: &Request) -> Response {
    Response::Close(format!("{} version {} is not supported", request.api_key.name(), request.api_version))
}

/// Logs any bytes after the last field of a client's request. Kafka ignores them, and some librdkafka releases send
/// them.
fn log_trailing_bytes(request: &Request, bytes: usize) {
    if bytes > 0 {
        let name = request.api_key.name();
        let version = request.api_version;
        debug!(peer = %request.peer, bytes, "ignoring trailing bytes in {name} request version {version}");
    }
}

/// Removes duplicate entries from a request, keeping the first. Otherwise a small request could cause a huge response,
/// because one short name can produce megabytes.
fn deduplicate_by<T, K: Ord>(mut items: Vec<T>, name: impl Fn(&T) -> K) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.retain(|item| seen.insert(name(item)));
    items
}

/// Returns the error for a topic name that no topic has. Clients retry an unknown name, but not an illegal one.
fn missing_topic_error(name: &str) -> ErrorCode {
    match check_topic_name(name) {
        Ok(()) => ErrorCode::UnknownTopicOrPartition,
        Err(_) => ErrorCode::InvalidTopicException,
    }
}

fn resolve_topic(context: &ApiContext, topic: TopicRef<'_>) -> Result<Arc<TopicImage>, ErrorCode> {
    context.replicas.with_image(|image| find_topic(image, topic).cloned())
}

/// Like [`resolve_topic`], but borrows the topic. This avoids updating a reference count that all shards share.
fn find_topic<'a>(image: &'a Image, topic: TopicRef<'_>) -> Result<&'a Arc<TopicImage>, ErrorCode> {
    match topic {
        TopicRef::Name(name) => image.topic_named(name).ok_or(ErrorCode::UnknownTopicOrPartition),
        TopicRef::Id(id) => image.topic(&id).ok_or(ErrorCode::UnknownTopicId),
    }
}

/// Checks that a partition index from a request exists in the topic.
fn resolve_partition(topic: &TopicImage, index: i32) -> Result<TopicIdPartition, ErrorCode> {
    let partition = PartitionIndex::from_wire(index).filter(|partition| partition.index() < topic.partitions.len());
    let partition = partition.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(TopicIdPartition { topic_id: topic.id, partition })
}

/// Encodes a response on the shard and records its error codes. If its size has no low bound, use [`respond_with`].
fn respond<T: Encode + ErrorCodes>(request: &Request, body: &T) -> Response {
    body.record_errors(&request.stats);
    let frame = encode_response(request.api_key, request.api_version, request.correlation_id, body);
    Response::encoded(request.api_key, frame)
}

/// Like [`respond`], but a large response is encoded and dropped on the blocking pool.
async fn respond_with<T: Encode + ErrorCodes + Send + 'static>(request: &Request, body: T) -> Response {
    request.respond_with(body, T::record_errors).await
}
