//! Handles DeleteRecords, which advances the log start offset of partitions.
//!
//! As in Kafka, the response is sent once every live replica has advanced its log start offset.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Answer, oneshot};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{Offset, PartitionKey};
use sakia_protocol::messages::delete_records::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopicResult,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use super::metadata::INTERNAL_TOPICS;
use super::{ApiContext, decode, partition_meant, respond, topic_meant};
use crate::partition::messages::Refusal;
use crate::replica_manager::messages::ReplicaMessage;

/// The upper bound on the request's timeout for all live replicas to advance their log start offsets.
const DELETE_RECORDS_MAX: Duration = Duration::from_mins(5);

/// The special offset that asks to delete all records below the high watermark.
const HIGH_WATERMARK: i64 = -1;

/// The receiver of a started deletion's low watermark, or the error that prevented the deletion from starting.
type Deleting = Result<Answer<Result<Offset, Refusal>>, ErrorCode>;

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DeleteRecordsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let limit = Duration::from_millis(u64::try_from(body.timeout_ms).unwrap_or(0)).min(DELETE_RECORDS_MAX);
    // Start all deletions before waiting for any, so that they run concurrently.
    let mut begun: Vec<(String, Vec<(i32, Deleting)>)> = Vec::new();
    let mut named = BTreeSet::new();
    for topic in body.topics {
        let mut rows = Vec::with_capacity(topic.partitions.len());
        for row in &topic.partitions {
            let deleting = match find(&context, &topic.name, row.partition_index) {
                // Reject duplicate partitions, because each entry can hold a delayed operation for minutes.
                Ok(key) if !named.insert(key) => Err(ErrorCode::InvalidRequest),
                Ok(key) => begin(&context, key, row.offset, limit).await,
                Err(code) => Err(code),
            };
            rows.push((row.partition_index, deleting));
        }
        begun.push((topic.name, rows));
    }
    let mut topics = Vec::with_capacity(begun.len());
    for (name, rows) in begun {
        let mut partitions = Vec::with_capacity(rows.len());
        for (partition_index, deleting) in rows {
            let deleted = match deleting {
                Ok(answer) => answer.await.unwrap_or_else(|| Err(Refusal::code(ErrorCode::NotLeaderOrFollower))),
                Err(code) => Err(Refusal::code(code)),
            };
            let error_code = deleted.as_ref().err().map_or(ErrorCode::None, |refusal| refusal.code).code();
            let low_watermark = Offset::to_wire(deleted.ok());
            partitions.push(DeleteRecordsPartitionResult { partition_index, low_watermark, error_code });
        }
        topics.push(DeleteRecordsTopicResult { name, partitions });
    }
    respond(&request, &DeleteRecordsResponse { topics, ..DeleteRecordsResponse::default() })
}

fn find(context: &ApiContext, topic: &str, partition: i32) -> Result<PartitionKey, ErrorCode> {
    if INTERNAL_TOPICS.contains(&topic) || topic == TIER_METADATA_TOPIC {
        return Err(ErrorCode::InvalidTopicException);
    }
    let topic = topic_meant(context, TopicRef::Name(topic))?;
    partition_meant(&topic, partition)
}

/// Asks the shard that owns the partition to delete the records before `offset`.
async fn begin(context: &ApiContext, key: PartitionKey, offset: i64, limit: Duration) -> Deleting {
    let before = match offset {
        HIGH_WATERMARK => None,
        offset => Some(Offset::from_wire(offset).ok_or(ErrorCode::OffsetOutOfRange)?),
    };
    let (reply, answer) = oneshot();
    let message = ReplicaMessage::DeleteRecords { key, before, limit, reply };
    match context.replicas.deliver(context.replicas.placement.owner(&key), message).await {
        true => Ok(answer),
        false => Err(ErrorCode::NotLeaderOrFollower),
    }
}
