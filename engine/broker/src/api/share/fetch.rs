//! Handles ShareFetch and ShareAcknowledge, by passing them to the shard that has the group on this broker.
//!
//! The handler limits what a fetch may acquire by the client's quota and the response memory, because records cannot be
//! left out of a response once they are locked. The response refers to the log's own buffers.
//!
//! A relay's request is handled like one of the client that it names, except that the relay applies the quotas.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_coordinator::group::metadata::GroupType;
use sakia_coordinator::group::modern::Rejection;
use sakia_coordinator::share::WirePartition;
use sakia_coordinator::share::leader::{AcquiredRange, FetchParams, PartitionResponse};
use sakia_io::sync::select::alongside;
use sakia_io::{now, oneshot, sleep_until};
use sakia_network::connection::{LocalFuture, Request, Response, SendPriority};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_network::response_memory::ResponsePermit;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::envelope::EnvelopeRequest;
use sakia_protocol::messages::share_acknowledge::{self, ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use sakia_protocol::messages::share_fetch::{
    AcquiredRecords, LeaderIdAndEpoch, NodeEndpoint, PartitionData, ShareFetchRequest, ShareFetchResponse,
    ShareFetchableTopicResponse,
};
use sakia_protocol::share_fetch_response::encode_share_fetch_response;
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::cost::ZoneRelation;
use sakia_replica::pacing::pace;
use sakia_replica::share_fetch::{RelayedClient, ShareCall, ShareOrigin, ShareReply};

use super::fetch_request::ParsedRequest;
use crate::api::authorization::admit;
use crate::api::errors::ErrorCodes;
use crate::api::fetch_wait::acquire_response_memory;
use crate::api::groups::{check_enabled, client_principal};
use crate::api::{ApiContext, ConnectionState, relay};
use crate::quota::FetchThrottle;

pub(in crate::api) fn start(
    context: Rc<ApiContext>,
    mut request: Request,
    state: ConnectionState,
) -> LocalFuture<Response> {
    Box::pin(async move {
        let mut zone = context.zones.resolve(&state.zone, &request, "").relation;
        context.meter.begin_fetch(&state, zone, &request);
        let response = match admit::<ShareFetchRequest>(&context, &mut request).await {
            Ok((mut body, _)) => {
                if let Some(relay) = BrokerId::from_wire(body.relay_id) {
                    let Ok(client) = take_relayed_client(&mut body) else {
                        return Response::Close("a relayed ShareFetch request names no valid client".to_owned());
                    };
                    client.assume(&mut request);
                    request.stats.mark_inter_broker();
                    zone = context.replicas.metadata().zone_of(relay);
                }
                let (body, records, throttle) = fetch(&context, &request, body, &state).await;
                let mut sizes = records.iter().map(|batches| batches.iter().map(Bytes::len).sum::<usize>());
                for topic in &body.responses {
                    let bytes = sizes.by_ref().take(topic.partitions.len()).sum();
                    context.meter.attribute_topic(zone, &request, TopicRef::Id(topic.topic_id), bytes);
                }
                encode(&context, &request, &body, records, throttle.as_ref())
            }
            Err(response) => response,
        };
        context.meter.complete_fetch(&state.meter, zone, &response);
        response
    })
}

fn take_relayed_client(body: &mut ShareFetchRequest) -> Result<ForwardedClient, ErrorCode> {
    ForwardedClient::from_envelope(&EnvelopeRequest {
        request_data: Bytes::new(),
        request_principal: body.client_principal.take(),
        client_host_address: std::mem::take(&mut body.client_host_address),
    })
}

/// Returns the response, the batches of its partitions, and the quota to charge them to.
async fn fetch(
    context: &ApiContext,
    request: &Request,
    body: ShareFetchRequest,
    state: &ConnectionState,
) -> (ShareFetchResponse, Vec<Vec<Bytes>>, Option<FetchThrottle>) {
    let connection_id = request.connection_id;
    let mut parsed = request.run_sized(move || ParsedRequest::of_fetch(body, connection_id)).await;
    let limited_client = state.throttle.limited_client(&context.quotas, &context.replicas, request);
    let limited_client = limited_client.filter(|_| !request.stats.is_inter_broker());
    let mut throttle = limited_client.and_then(|client| FetchThrottle::new(&state.throttle, client));
    let mut throttle_time_ms = 0;
    if let Some(params) = parsed.as_mut().ok().and_then(|parsed| parsed.request.fetch.as_mut()) {
        if let Some(time_ms) = throttle.as_ref().and_then(FetchThrottle::maybe_throttle) {
            // The acknowledgements still take effect.
            params.budget.records = 0;
            throttle_time_ms = time_ms;
            throttle = None;
        }
        limit_bytes(context, request, params, throttle.as_ref()).await;
    }
    let (response, records) = call_leader(context, request, state, parsed).await;
    (ShareFetchResponse { throttle_time_ms, ..response }, records, throttle)
}

/// Lowers the size of a fetch to what this shard may send now, so that unsent responses slow the deliveries down. The
/// fetch gets one batch in any case, and holds no memory as it waits. Its group's shard bounds the reads themselves.
async fn limit_bytes(context: &ApiContext, request: &Request, fetch: &mut FetchParams, quota: Option<&FetchThrottle>) {
    let deadline = now() + fetch.max_wait;
    let allowed_bytes = quota.map_or(usize::MAX, FetchThrottle::bytes_max).min(context.config.max_fetch_bytes);
    let requested_bytes = if fetch.budget.records > 0 { fetch.budget.bytes.min(allowed_bytes) } else { 0 };
    fetch.budget.bytes = acquire_response_memory(context, request, requested_bytes, deadline).await.amount();
    fetch.min_bytes = fetch.min_bytes.min(fetch.budget.bytes);
    fetch.max_wait = deadline - now();
}

fn encode(
    context: &ApiContext,
    request: &Request,
    body: &ShareFetchResponse,
    records: Vec<Vec<Bytes>>,
    throttle: Option<&FetchThrottle>,
) -> Response {
    body.record_errors(&request.stats);
    let pieces = match encode_share_fetch_response(request.api_version, request.correlation_id, body, records) {
        Ok(pieces) => pieces,
        Err(error) => return Response::Close(format!("failed to encode the ShareFetch response: {error}")),
    };
    let bytes = pieces.iter().map(Bytes::len).sum();
    if let Some(throttle) = throttle {
        throttle.charge(bytes);
    }
    let memory = context.response_memory.clone();
    let mut permit = memory.semaphore.empty_permit();
    permit.resize(bytes);
    Response::BudgetedFrame(pieces, ResponsePermit { permit, memory }, SendPriority::Normal)
}

pub(in crate::api) async fn acknowledge(
    context: &ApiContext,
    request: &Request,
    body: ShareAcknowledgeRequest,
    state: &ConnectionState,
) -> ShareAcknowledgeResponse {
    let connection_id = request.connection_id;
    let parsed = request.run_sized(move || ParsedRequest::of_acknowledge(body, connection_id)).await;
    let (response, _) = call_leader(context, request, state, parsed).await;
    let partition = |entry: PartitionData| share_acknowledge::PartitionData {
        partition_index: entry.partition_index,
        // Only a partition with a negative index has an error of the other kind.
        error_code: entry.acknowledge_error_code.max(entry.error_code),
        error_message: None,
        current_leader: share_acknowledge::LeaderIdAndEpoch {
            leader_id: entry.current_leader.leader_id,
            leader_epoch: entry.current_leader.leader_epoch,
        },
    };
    let topic = |topic: ShareFetchableTopicResponse| share_acknowledge::ShareAcknowledgeTopicResponse {
        topic_id: topic.topic_id,
        partitions: topic.partitions.into_iter().map(partition).collect(),
    };
    let endpoint =
        |NodeEndpoint { node_id, host, port, rack }| share_acknowledge::NodeEndpoint { node_id, host, port, rack };
    ShareAcknowledgeResponse {
        throttle_time_ms: 0,
        error_code: response.error_code,
        error_message: response.error_message,
        acquisition_lock_timeout_ms: response.acquisition_lock_timeout_ms,
        responses: response.responses.into_iter().map(topic).collect(),
        node_endpoints: response.node_endpoints.into_iter().map(endpoint).collect(),
    }
}

/// Returns the outcome of either request as a ShareFetch response, and the batches of each of its partitions.
async fn call_leader(
    context: &ApiContext,
    request: &Request,
    state: &ConnectionState,
    parsed: Result<ParsedRequest, Rejection>,
) -> (ShareFetchResponse, Vec<Vec<Bytes>>) {
    let failure = |error: ErrorCode, error_message| {
        (ShareFetchResponse { error_code: error.code(), error_message, ..Default::default() }, Vec::new())
    };
    let ParsedRequest { group_id, request: share_request, invalid, .. } =
        match check_enabled(context, GroupType::Share).and(parsed) {
            Ok(parsed) => parsed,
            Err(Rejection { code, message }) => return failure(code, Some(message)),
        };
    let deadline = now() + share_request.fetch.as_ref().map_or(Duration::ZERO, |fetch| fetch.max_wait);
    // Clients choose how long a fetch waits, so it must not keep handler memory from other requests.
    request.shrink_memory(0);
    let (interrupter, origin) = if request.stats.is_inter_broker() {
        let (interrupter, interrupted) = oneshot();
        (Some(interrupter), ShareOrigin::Relay(interrupted))
    } else {
        (None, member_origin(context, request, state))
    };
    let call = ShareCall {
        group_id,
        request: share_request,
        principal: client_principal(context, request),
        remote_client: context.remote_client(&state.throttle, request),
        origin,
    };
    let interrupt = async {
        if interrupter.is_some() {
            request.next_request_arrived.wait().await;
            drop(interrupter);
        }
    };
    match request.wait_for(alongside(context.shares.leaders.call(&state.share, call), interrupt)).await {
        Some(ShareReply { response: Ok(partitions), lock_duration }) => {
            let valid = partitions.into_iter().map(|(key, it)| ((key.topic_id, key.partition.get()), it));
            let unknown =
                PartitionResponse { fetch_error: Some(ErrorCode::UnknownTopicOrPartition), ..Default::default() };
            let invalid = invalid.into_iter().map(|partition| (partition, unknown.clone()));
            let (mut response, records) = build_response(context, request, valid.chain(invalid)).await;
            response.acquisition_lock_timeout_ms = i32::try_from(lock_duration.as_millis()).unwrap_or(i32::MAX);
            (response, records)
        }
        Some(ShareReply { response: Err(error), .. }) => {
            if error == ErrorCode::ShareSessionLimitReached {
                // Clients repeat the request at once.
                request.wait_for(sleep_until(deadline)).await;
            }
            failure(error, None)
        }
        None => failure(ErrorCode::ShareSessionNotFound, None),
    }
}

fn member_origin(context: &ApiContext, request: &Request, state: &ConnectionState) -> ShareOrigin {
    if !context.config.wal.enabled || context.zones.resolve(&state.zone, request, "").relation != ZoneRelation::Same {
        return ShareOrigin::Direct;
    }
    let client_id = request.client_id.as_deref().unwrap_or_default().to_owned();
    ShareOrigin::SameZone(RelayedClient { identity: ForwardedClient::of(request), client_id })
}

async fn build_response(
    context: &ApiContext,
    request: &Request,
    partitions: impl Iterator<Item = (WirePartition, PartitionResponse)>,
) -> (ShareFetchResponse, Vec<Vec<Bytes>>) {
    let mut topics: Vec<ShareFetchableTopicResponse> = Vec::new();
    let mut batches = Vec::new();
    let mut leaders = Vec::new();
    for (partition, PartitionResponse { fetch_error, acknowledge_error, records }) in partitions {
        let (topic_id, partition_index) = partition;
        let mut entry = PartitionData {
            partition_index,
            error_code: fetch_error.map_or(0, ErrorCode::code),
            acknowledge_error_code: acknowledge_error.map_or(0, ErrorCode::code),
            acquired_records: records.ranges.iter().map(acquired).collect(),
            ..Default::default()
        };
        if [fetch_error, acknowledge_error].contains(&Some(ErrorCode::NotLeaderOrFollower)) {
            entry.current_leader = leader_hint(context, partition, &mut leaders);
        }
        match topics.last_mut() {
            Some(topic) if topic.topic_id == topic_id => topic.partitions.push(entry),
            _ => topics.push(ShareFetchableTopicResponse { topic_id, partitions: vec![entry] }),
        }
        batches.push(records.batches);
        pace(batches.len()).await;
    }
    let endpoints = context.replicas.metadata().endpoints(leaders, &request.listener.name).into_iter();
    let endpoints =
        endpoints.map(|(id, host, port, rack)| NodeEndpoint { node_id: id.get(), host, port: port.into(), rack });
    (ShareFetchResponse { responses: topics, node_endpoints: endpoints.collect(), ..Default::default() }, batches)
}

fn acquired(AcquiredRange { offsets, delivery_count }: &AcquiredRange) -> AcquiredRecords {
    let last_offset = offsets.end.get() - 1;
    AcquiredRecords { first_offset: offsets.start.get(), last_offset, delivery_count: *delivery_count }
}

/// Names the current leader (KIP-951) and adds it to `leaders`, unless the client may have to use a relay instead.
fn leader_hint(
    context: &ApiContext,
    (topic_id, index): WirePartition,
    leaders: &mut Vec<BrokerId>,
) -> LeaderIdAndEpoch {
    let key = PartitionIndex::from_wire(index).map(|partition| TopicIdPartition { topic_id, partition });
    let key = key.filter(|_| !relay::is_enabled_for(context, TopicRef::Id(topic_id)));
    let Some(current) = key.and_then(|key| context.replicas.metadata().current_leader(&key)) else {
        return LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1 };
    };
    leaders.extend(current.leader_id.filter(|id| !leaders.contains(id)));
    LeaderIdAndEpoch { leader_id: BrokerId::to_wire(current.leader_id), leader_epoch: current.leader_epoch.get() }
}
