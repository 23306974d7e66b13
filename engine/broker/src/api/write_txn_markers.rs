//! Handles WriteTxnMarkers, with which a transaction coordinator ends transactions on the partitions that this broker
//! leads. `kafka-transactions abort` sends it too.
//!
//! The markers are dispatched before the connection's next request is read, so pipelined requests wait for replication
//! concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::internal_topics::{OFFSETS_TOPIC, is_internal};
use sakia_io::{OneshotReceiver, maybe_yield, wall_clock_ms};
use sakia_log::AppendOrigin;
use sakia_metadata::image::TopicImage;
use sakia_network::connection::{LocalFuture, Request, Response};
use sakia_network::handler_memory::INLINE_ELEMENTS_MAX;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::TopicIdPartition;
use sakia_protocol::messages::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult, WriteTxnMarkersRequest,
    WriteTxnMarkersResponse,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};
use sakia_replica::partition::messages::Acks;
use sakia_replica::placement::{Access, ShardId};
use sakia_replica::replica_manager::messages::{AppendBatch, AppendRequest, AppendResult, ReplicaMessage};

use super::authorization::admit;
use super::offsets::complete_transaction;
use super::{ApiContext, ready, resolve_partition, resolve_topic};

/// How long a marker may take to be committed. The coordinator then sends it again.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The result for one partition of one marker.
struct Entry {
    producer_id: i64,
    topic: Arc<str>,
    partition: i32,
    code: ErrorCode,
}

struct MarkerWrite {
    /// The position of the write's [`Entry`].
    request_index: usize,
    key: TopicIdPartition,
    marker: TxnMarker,
    version: TransactionVersion,
}

/// Dispatches the markers to their shards, and returns a future that resolves to the response.
pub(super) async fn start(context: Rc<ApiContext>, mut request: Request) -> LocalFuture<Response> {
    let (body, responder) = match admit::<WriteTxnMarkersRequest>(&context, &mut request).await {
        Ok(admitted) => admitted,
        Err(response) => return ready(response),
    };
    request.stats.mark_inter_broker();
    let mut entries: Vec<Entry> = Vec::new();
    let mut writes = Vec::new();
    let mut offset_writes = Vec::new();
    // Each distinct partition of a marker gets an entry, and a write if it is valid.
    for wire in &body.markers {
        maybe_yield().await;
        let result = TxnResult::from_committed(wire.transaction_result);
        let marker = TxnProducer::from_wire(wire.producer_id, wire.producer_epoch).map(|producer| TxnMarker {
            producer,
            result,
            coordinator_epoch: wire.coordinator_epoch,
        });
        let version = if wire.transaction_version >= 2 { TransactionVersion::V2 } else { TransactionVersion::V1 };
        // A name can be long, so it is not looked up for each partition.
        let mut seen: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
        for topic in &wire.topics {
            maybe_yield().await;
            let name: Arc<str> = Arc::from(topic.name.as_str());
            let found = resolve_topic(&context, TopicRef::Name(&name));
            let seen = seen.entry(&topic.name).or_default();
            let writes = if topic.name == OFFSETS_TOPIC { &mut offset_writes } else { &mut writes };
            for &partition in &topic.partition_indexes {
                maybe_yield().await;
                if !seen.insert(partition) {
                    continue;
                }
                let found = found.as_ref().map_err(|code| *code);
                let code = match (found.and_then(|topic| resolve_local_partition(&context, topic, partition)), marker) {
                    (Err(code), _) => code,
                    (Ok(_), None) => ErrorCode::UnknownServerError,
                    (Ok(key), Some(marker)) => {
                        writes.push(MarkerWrite { request_index: entries.len(), key, marker, version });
                        // This remains the result if the shard stops.
                        ErrorCode::NotLeaderOrFollower
                    }
                };
                entries.push(Entry { producer_id: wire.producer_id, topic: name.clone(), partition, code });
            }
        }
    }
    request.run_sized(move || drop(body)).await;
    let mut appends = Vec::new();
    for writes in writes.chunks(INLINE_ELEMENTS_MAX / 4) {
        appends.extend(append_markers(&context, writes).await);
        maybe_yield().await;
    }
    let mut completions = Vec::with_capacity(offset_writes.len());
    for MarkerWrite { request_index, key, marker, version } in offset_writes {
        completions.push((request_index, complete_transaction(&context, &request, key, marker, version).await));
        maybe_yield().await;
    }
    Box::pin(async move {
        for (request_index, completion) in completions {
            entries[request_index].code = request.wait_for(completion).await;
            maybe_yield().await;
        }
        for receiver in appends {
            for result in request.wait_for(receiver).await.unwrap_or_default() {
                entries[result.request_index].code =
                    result.outcome.map_or_else(|error| error.code, |_| ErrorCode::None);
            }
            maybe_yield().await;
        }
        let response = request.run_sized(move || to_response(&entries)).await;
        responder.respond(&context, &request, response).await
    })
}

/// Finds a partition that can have transactions. As in Kafka, one without an online replica here is unknown.
fn resolve_local_partition(
    context: &ApiContext,
    topic: &TopicImage,
    index: i32,
) -> Result<TopicIdPartition, ErrorCode> {
    let key = resolve_partition(topic, index)?;
    let partition = &topic.partitions[key.partition.index()];
    let node_id = context.config.node_id;
    if !partition.replicas.contains(&node_id) || partition.offline_replicas.contains(&node_id) {
        return Err(ErrorCode::UnknownTopicOrPartition);
    }
    if is_internal(&topic.name) && topic.name != OFFSETS_TOPIC {
        return Err(ErrorCode::InvalidTopicException);
    }
    Ok(key)
}

/// Sends one append request to each shard that owns a partition.
async fn append_markers(context: &ApiContext, writes: &[MarkerWrite]) -> Vec<OneshotReceiver<Vec<AppendResult>>> {
    let placement = &context.replicas.placement;
    let _route = placement.enter(Access::Append, |key| writes.iter().any(|write| write.key == *key)).await;
    let mut by_shard = BTreeMap::<ShardId, Vec<AppendBatch>>::new();
    let now_ms = wall_clock_ms();
    for &MarkerWrite { request_index, key, marker, version } in writes {
        let batch = marker.to_batch(now_ms);
        let origin = AppendOrigin::Marker(version);
        by_shard.entry(placement.owner(&key)).or_default().push(AppendBatch { request_index, key, batch, origin });
    }
    let mut appends = Vec::with_capacity(by_shard.len());
    for (owner, batches) in by_shard {
        let append = |reply| AppendRequest {
            batches,
            acks: Acks::All,
            timeout: COMMIT_TIMEOUT,
            is_limited: false,
            route: None,
            reply,
        };
        appends.push(context.replicas.send_request(owner, |reply| ReplicaMessage::Produce(append(reply))).await);
    }
    appends
}

/// Groups the results by producer and topic. As in Kafka, the last result for a producer's partition counts.
fn to_response(entries: &[Entry]) -> WriteTxnMarkersResponse {
    let mut grouped: BTreeMap<i64, BTreeMap<Arc<str>, BTreeMap<i32, ErrorCode>>> = BTreeMap::new();
    for run in entries.chunk_by(|a, b| a.producer_id == b.producer_id && Arc::ptr_eq(&a.topic, &b.topic)) {
        let codes = grouped.entry(run[0].producer_id).or_default().entry(run[0].topic.clone()).or_default();
        codes.extend(run.iter().map(|entry| (entry.partition, entry.code)));
    }
    let partition = |(partition_index, code): (i32, ErrorCode)| WritableTxnMarkerPartitionResult {
        partition_index,
        error_code: code.code(),
    };
    let markers = grouped.into_iter().map(|(producer_id, topics)| {
        let topics = topics.into_iter().map(|(name, partitions)| WritableTxnMarkerTopicResult {
            name: name.as_ref().to_owned(),
            partitions: partitions.into_iter().map(partition).collect(),
        });
        WritableTxnMarkerResult { producer_id, topics: topics.collect() }
    });
    WriteTxnMarkersResponse { markers: markers.collect() }
}
