//! Handles ListOffsets, which looks up an offset by timestamp or by one of Kafka's special timestamp values.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{TaskPriority, maybe_yield, spawn};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST_TIERED, MAX_TIMESTAMP};
use sakia_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::partition::messages::{OffsetQuery, OffsetQueryResult, OffsetRequester, RemoteLookupParams};

use super::offset_for_leader_epoch::parse_current_leader_epoch;
use super::partition_entries::{MergedEntry, merge_entries};
use super::{ApiContext, resolve_partition, resolve_topic};

/// The maximum number of a topic's partitions that one request queries concurrently. Each query is a task, and a
/// request can list any number of partitions. At the limit, the next query waits for the oldest one.
const CONCURRENT_QUERIES_MAX: usize = 256;

pub(super) const CONSUMER_REPLICA_ID: i32 = -1;
const DEBUGGING_REPLICA_ID: i32 = -2;

/// The first version whose clients know that they can retry `OFFSET_NOT_AVAILABLE` (KIP-207).
const OFFSET_NOT_AVAILABLE_FROM: i16 = 5;

/// Returns the lowest special timestamp value that a request version supports.
fn min_special_timestamp(version: i16) -> i64 {
    match version {
        ..7 => EARLIEST,
        7 => MAX_TIMESTAMP,
        8 => EARLIEST_LOCAL,
        9 | 10 => LATEST_TIERED,
        _ => EARLIEST_PENDING_UPLOAD,
    }
}

pub(super) async fn handle(
    context: Rc<ApiContext>,
    request: &Request,
    body: ListOffsetsRequest,
    state: super::ConnectionState,
) -> ListOffsetsResponse {
    let request_timeout = u64::try_from(body.timeout_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis);
    let params = ListOffsetsParams {
        version: request.api_version,
        requester: match body.replica_id {
            CONSUMER_REPLICA_ID if body.isolation_level == 1 => OffsetRequester::Consumer(Isolation::ReadCommitted),
            CONSUMER_REPLICA_ID => OffsetRequester::Consumer(Isolation::ReadUncommitted),
            DEBUGGING_REPLICA_ID => OffsetRequester::Debugger,
            _ => OffsetRequester::Replica,
        },
        remote: RemoteLookupParams {
            timeout: request_timeout
                .unwrap_or_else(|| context.replicas.current_config().tiered_storage.list_offsets_timeout),
            client: context.remote_client(&state.throttle, request),
        },
    };
    let mut response = ListOffsetsResponse::default();
    let requested = body.topics.into_iter().map(|topic| (topic.name, topic.partitions));
    let merged = request.run_sized(move || merge_entries(requested, |partition| partition.partition_index)).await;
    for (name, partitions) in merged {
        let topic = resolve_topic(&context, TopicRef::Name(&name));
        let queries = partitions.into_iter().map(|MergedEntry { entry, is_duplicated }| {
            let key = if is_duplicated {
                Err(ErrorCode::InvalidRequest)
            } else if entry.timestamp < min_special_timestamp(params.version) {
                Err(ErrorCode::UnsupportedVersion)
            } else {
                topic.clone().and_then(|topic| resolve_partition(&topic, entry.partition_index))
            };
            list_partition_offset(context.clone(), key, entry, params.clone())
        });
        // Query the partitions concurrently, because a lookup in tiered storage is slow.
        let partitions = run_concurrently(queries, CONCURRENT_QUERIES_MAX).await;
        response.topics.push(ListOffsetsTopicResponse { name, partitions });
    }
    response
}

/// Runs the futures with bounded concurrency and returns their outputs in input order.
async fn run_concurrently<F>(futures: impl Iterator<Item = F>, max_concurrency: usize) -> Vec<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let mut running = VecDeque::new();
    let mut outputs = Vec::new();
    for future in futures {
        maybe_yield().await;
        running.push_back(spawn(TaskPriority::Foreground, future));
        if running.len() == max_concurrency
            && let Some(first) = running.pop_front()
        {
            outputs.push(first.await);
        }
    }
    for task in running {
        outputs.push(task.await);
    }
    outputs
}

#[derive(Clone)]
struct ListOffsetsParams {
    version: i16,
    requester: OffsetRequester,
    remote: RemoteLookupParams,
}

async fn list_partition_offset(
    context: Rc<ApiContext>,
    key: Result<TopicIdPartition, ErrorCode>,
    partition: ListOffsetsPartition,
    params: ListOffsetsParams,
) -> ListOffsetsPartitionResponse {
    let (key, epoch) = match (key, parse_current_leader_epoch(partition.current_leader_epoch)) {
        (Ok(key), Ok(epoch)) => (key, epoch),
        (Err(error), _) | (_, Err(error)) => return error_entry(&partition, error),
    };
    let query =
        OffsetQuery::ByTimestamp { timestamp: partition.timestamp, requester: params.requester, remote: params.remote };
    match context.replicas.query_offset(key, epoch, query).await {
        OffsetQueryResult::Offset { timestamp, offset, epoch } => ListOffsetsPartitionResponse {
            partition_index: partition.partition_index,
            error_code: ErrorCode::None.code(),
            timestamp: timestamp.unwrap_or(-1),
            offset: Offset::to_wire(offset),
            leader_epoch: LeaderEpoch::to_wire(epoch),
        },
        OffsetQueryResult::Error(error)
            if error.code == ErrorCode::OffsetNotAvailable && params.version < OFFSET_NOT_AVAILABLE_FROM =>
        {
            error_entry(&partition, ErrorCode::LeaderNotAvailable)
        }
        OffsetQueryResult::Error(error) => error_entry(&partition, error.code),
        OffsetQueryResult::Epoch(_) => unreachable!("an offset query returned an epoch result"),
    }
}

pub(super) fn error_entry(partition: &ListOffsetsPartition, error: ErrorCode) -> ListOffsetsPartitionResponse {
    let partition_index = partition.partition_index;
    ListOffsetsPartitionResponse { partition_index, error_code: error.code(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sakia_io::sim::World;
    use sakia_io::sleep;

    use super::*;

    #[test]
    fn run_concurrently_bounds_concurrency_and_preserves_order() {
        let world = World::new(1);
        let machine = world.machine("broker");
        let queries = async {
            let running = Rc::new(Cell::new(0));
            let peak = Rc::new(Cell::new(0));
            let futures = (0..10).map(|number| {
                let running = running.clone();
                let peak = peak.clone();
                async move {
                    running.set(running.get() + 1);
                    peak.set(running.get().max(peak.get()));
                    sleep(Duration::from_millis(20 - number)).await;
                    running.set(running.get() - 1);
                    number
                }
            });
            (run_concurrently(futures, 3).await, peak.get())
        };
        let result = world.block_on(&machine, Duration::from_secs(1), queries).unwrap();
        assert_eq!(result, ((0..10).collect::<Vec<u64>>(), 3));
    }
}
