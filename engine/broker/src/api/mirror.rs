//! Handles Sakia's MirrorAppend and MirrorHeartbeat, with which `sakia mirror` copies topics from another cluster.
//!
//! Mirrored batches take the path of produced ones with `acks=all`. Their checksums are verified, but their records are
//! not read. A batch is appended only directly after its predecessor in the request. See docs/design/mirror.md.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{OneshotReceiver, maybe_yield, now};
use sakia_log::AppendOrigin;
use sakia_log::limits::PRODUCED_BATCH_BYTES_MAX;
use sakia_metadata::producer_ids::future_producer_ids;
use sakia_network::connection::Request;
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::{CheckedBatch, ScanEnd, headers};
use sakia_protocol::ids::{Offset, TopicId, TopicIdPartition};
use sakia_protocol::messages::mirror_append::{
    MirrorAppendRequest, MirrorAppendResponse, MirrorAppendResult, MirroredRecords,
};
use sakia_protocol::messages::mirror_heartbeat::{MirrorHeartbeatRequest, MirrorHeartbeatResponse};
use sakia_protocol::mirror::APPEND_BATCHES_MAX;
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::partition::leader::MirrorProgress;
use sakia_replica::partition::messages::{Acks, PartitionError};
use sakia_replica::placement::Access;
use sakia_replica::replica_manager::messages::{AppendBatch, AppendRequest, AppendResult, ReplicaMessage};

use super::{ApiContext, find_topic, resolve_partition};

/// How long batches may take to be appended and committed. The client's timeout is longer.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of batches that a shard appends without yielding.
const DISPATCH_BATCHES_MAX: usize = 512;

/// The length to which a leader truncates the error message of a heartbeat.
const ERROR_MESSAGE_BYTES_MAX: usize = 300;

/// The appends of one partition's batches, and the error that has kept the remaining batches from being dispatched.
#[derive(Default)]
struct PendingAppend {
    receivers: Vec<OneshotReceiver<Vec<AppendResult>>>,
    error: Option<PartitionError>,
}

pub(super) async fn append(context: &ApiContext, request: &Request, body: MirrorAppendRequest) -> MirrorAppendResponse {
    let batches = body.partitions.iter().flat_map(|entry| headers(&entry.records));
    let batch_count = batches.take(APPEND_BATCHES_MAX + 1).count();
    if batch_count.max(body.partitions.len()) > APPEND_BATCHES_MAX {
        return MirrorAppendResponse { error_code: ErrorCode::InvalidRequest.code(), partitions: Vec::new() };
    }
    request.reserve_memory(batch_count * ELEMENT_BYTES).await;
    let mut appends = Vec::with_capacity(body.partitions.len());
    for entry in body.partitions {
        let mut pending = PendingAppend::default();
        pending.error = dispatch(context, entry, &mut pending.receivers).await.err();
        appends.push(pending);
        maybe_yield().await;
    }
    let mut partitions = Vec::with_capacity(appends.len());
    for pending in appends {
        let error = wait_for_commit(request, pending).await.err().unwrap_or(PartitionError::code(ErrorCode::None));
        partitions.push(MirrorAppendResult { error_code: error.code.code(), error_message: error.message });
        maybe_yield().await;
    }
    MirrorAppendResponse { error_code: ErrorCode::None.code(), partitions }
}

/// Verifies the batches of one partition, and sends them to its shard.
async fn dispatch(
    context: &ApiContext,
    entry: MirroredRecords,
    receivers: &mut Vec<OneshotReceiver<Vec<AppendResult>>>,
) -> Result<(), PartitionError> {
    let key = resolve(context, entry.topic_id, entry.partition_index).map_err(PartitionError::code)?;
    let future_ids = context.replicas.with_image(future_producer_ids);
    let mut records = entry.records;
    // This also ensures that the batches are those that were counted.
    let end = headers(&records).finish();
    if end != ScanEnd::Complete {
        return Err(PartitionError::with_message(ErrorCode::CorruptMessage, end.to_string()));
    }
    let mut previous_crc = None;
    while !records.is_empty() {
        let mut batches = Vec::new();
        while !records.is_empty() && batches.len() < DISPATCH_BATCHES_MAX {
            let batch = take_batch(&mut records, &future_ids)?;
            let origin = AppendOrigin::Mirror { previous_crc: previous_crc.replace(batch.header().crc) };
            batches.push(AppendBatch { request_index: 0, key, batch, origin });
            maybe_yield().await;
        }
        let append = |reply| {
            let timeout = COMMIT_TIMEOUT;
            ReplicaMessage::Produce(AppendRequest {
                batches,
                acks: Acks::All,
                timeout,
                is_limited: false,
                route: None,
                reply,
            })
        };
        let placement = &context.replicas.placement;
        let _route = placement.enter(Access::Append, |moving| *moving == key).await;
        receivers.push(context.replicas.send_request(placement.owner(&key), append).await);
    }
    Ok(())
}

fn take_batch(records: &mut Bytes, future_ids: &Range<i64>) -> Result<CheckedBatch, PartitionError> {
    let batch = CheckedBatch::split_stored(records)
        .map_err(|error| PartitionError::with_message(ErrorCode::CorruptMessage, error.to_string()))?;
    if batch.len() > PRODUCED_BATCH_BYTES_MAX {
        return Err(PartitionError::code(ErrorCode::MessageTooLarge));
    }
    if let Some(producer) = batch.header().producer.filter(|producer| future_ids.contains(&producer.id.get())) {
        let message = format!("This cluster could issue producer ID {} again. Mirror to a new cluster.", producer.id);
        return Err(PartitionError::with_message(ErrorCode::PolicyViolation, message));
    }
    Ok(batch)
}

/// Returns the error of the first batch that has one.
async fn wait_for_commit(request: &Request, pending: PendingAppend) -> Result<(), PartitionError> {
    for receiver in pending.receivers {
        // A stopping shard does not respond.
        let results = request.wait_for(receiver).await.ok_or(PartitionError::code(ErrorCode::NotLeaderOrFollower))?;
        results.into_iter().try_for_each(|result| result.outcome.map(drop))?;
    }
    pending.error.map_or(Ok(()), Err)
}

pub(super) async fn heartbeat(
    context: &ApiContext,
    _request: &Request,
    body: MirrorHeartbeatRequest,
) -> MirrorHeartbeatResponse {
    let mut pending = Vec::with_capacity(body.partitions.len());
    for report in body.partitions {
        let truncate = |text: String| text[..text.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX)].to_owned();
        let progress = MirrorProgress {
            source_end_offset: Offset::from_wire(report.source_end_offset),
            error_message: report.error_message.map(truncate),
            received_at: now(),
        };
        pending.push(match resolve(context, report.topic_id, report.partition_index) {
            Ok(key) => {
                let message = |reply| ReplicaMessage::MirrorHeartbeat { key, progress, reply };
                Ok(context.replicas.send_to_owner(key, message).await)
            }
            Err(code) => Err(code),
        });
        maybe_yield().await;
    }
    let mut response = MirrorHeartbeatResponse::default();
    for receiver in pending {
        let result = async { receiver?.await.unwrap_or(Err(ErrorCode::NotLeaderOrFollower)) };
        response.partition_error_codes.push(result.await.err().unwrap_or(ErrorCode::None).code());
        maybe_yield().await;
    }
    response
}

fn resolve(context: &ApiContext, topic_id: TopicId, index: i32) -> Result<TopicIdPartition, ErrorCode> {
    context.replicas.with_image(|image| resolve_partition(find_topic(image, TopicRef::Id(topic_id))?, index))
}
