//! Handles DeleteRecords, which advances the log start offset of partitions.
//!
//! As in Kafka, the response is sent once every live replica has advanced its log start offset.

use std::time::Duration;

use sakia_config::internal_topics::is_internal;
use sakia_io::sync::select::{Either, either};
use sakia_io::{Instant, OneshotReceiver, maybe_yield, now, sleep_until};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::Offset;
use sakia_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::partition::messages::PartitionError;
use sakia_replica::replica_manager::messages::ReplicaMessage;

use super::partition_entries::{MergedEntry, merge_entries};
use super::{ApiContext, resolve_partition, resolve_topic};

/// The upper bound on the request's timeout for all live replicas to advance their log start offsets. Clients ask for
/// 30 to 60 seconds, and the deletion continues after a timeout.
const MAX_TIMEOUT: Duration = Duration::from_mins(5);

/// The timeout while other requests wait for the memory that this one holds.
const CONTENDED_TIMEOUT: Duration = Duration::from_secs(5);

/// The special offset that asks to delete all records below the high watermark.
const HIGH_WATERMARK: i64 = -1;

/// The receiver of a started deletion's low watermark, or the error that prevented the deletion from starting.
type PendingDeletion = Result<OneshotReceiver<Result<Offset, PartitionError>>, ErrorCode>;

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let max_wait = Duration::from_millis(u64::try_from(body.timeout_ms).unwrap_or(0)).min(MAX_TIMEOUT);
    // Start all deletions before waiting for any, so that they run concurrently.
    let mut pending: Vec<(String, Vec<(i32, PendingDeletion)>)> = Vec::new();
    let requested = body.topics.into_iter().map(|topic| (topic.name, topic.partitions));
    let merged = request.run_sized(move || merge_entries(requested, |partition| partition.partition_index)).await;
    for (name, partitions) in merged {
        let mut deletions = Vec::with_capacity(partitions.len());
        for MergedEntry { entry, .. } in partitions {
            deletions.push((entry.partition_index, start_deletion(context, &name, &entry, max_wait).await));
            maybe_yield().await;
        }
        pending.push((name, deletions));
    }
    let contended_deadline = now() + CONTENDED_TIMEOUT;
    let mut topics = Vec::with_capacity(pending.len());
    for (name, deletions) in pending {
        let mut partitions = Vec::with_capacity(deletions.len());
        for (partition_index, deletion) in deletions {
            maybe_yield().await;
            let deleted = wait_for_deletion(request, deletion, contended_deadline).await;
            let error_code = deleted.err().unwrap_or(ErrorCode::None).code();
            let low_watermark = Offset::to_wire(deleted.ok());
            partitions.push(DeleteRecordsPartitionResult { partition_index, low_watermark, error_code });
        }
        topics.push(DeleteRecordsTopicResult { name, partitions });
    }
    DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() }
}

async fn wait_for_deletion(
    request: &Request,
    deletion: PendingDeletion,
    contended_deadline: Instant,
) -> Result<Offset, ErrorCode> {
    let contention = async {
        sleep_until(contended_deadline).await;
        request.wait_for_memory_contention().await;
    };
    match either(deletion?, contention).await {
        Either::Left(Some(deleted)) => deleted.map_err(|error| error.code),
        Either::Left(None) => Err(ErrorCode::NotLeaderOrFollower),
        Either::Right(()) => Err(ErrorCode::RequestTimedOut),
    }
}

/// Asks the shard that owns the partition to delete the records before the entry's offset.
async fn start_deletion(
    context: &ApiContext,
    topic: &str,
    entry: &DeleteRecordsPartition,
    max_wait: Duration,
) -> PendingDeletion {
    let key = resolve_partition(&*resolve_topic(context, TopicRef::Name(topic))?, entry.partition_index)?;
    if is_internal(topic) {
        return Err(ErrorCode::InvalidTopicException);
    }
    let offset = match entry.offset {
        HIGH_WATERMARK => None,
        // As in Kafka, the leader and the cleanup policy are checked before the range. Another negative offset is
        // therefore passed on as one that is above every high watermark.
        offset => Some(Offset::from_wire(offset).unwrap_or(Offset::new(i64::MAX))),
    };
    let message = |reply| ReplicaMessage::DeleteRecords { key, offset, max_wait, reply };
    Ok(context.replicas.send_to_owner(key, message).await)
}
