//! Handles ListOffsets, which looks up an offset by timestamp or by one of Kafka's special timestamp values.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Class, spawn};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::fetch_view::Isolation;
use sakia_protocol::ids::{BrokerId, LeaderEpoch, Offset, PartitionIndex, PartitionKey};
use sakia_protocol::list_offsets::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LARGEST, LATEST, LATEST_TIERED};
use sakia_protocol::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};

use super::{ApiContext, decode, respond};
use crate::partition::messages::{LogAnswer, Question, TierSearch};

/// The maximum number of a topic's partitions that one request queries concurrently. Each query is a task, and a
/// request can list millions of partitions. At the limit, the next query waits for the oldest one.
const OFFSETS_ASKED_MAX: usize = 1000;

/// Returns the lowest special timestamp value that a request version supports.
fn smallest_special(version: i16) -> i64 {
    match version {
        ..7 => EARLIEST,
        7 => LARGEST,
        8 => EARLIEST_LOCAL,
        9 | 10 => LATEST_TIERED,
        _ => EARLIEST_PENDING_UPLOAD,
    }
}

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let body: ListOffsetsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let said = u64::try_from(body.timeout_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis);
    let asked = Asked {
        version: request.api_version,
        replica: BrokerId::from_wire(body.replica_id),
        isolation: if body.isolation_level == 1 { Isolation::ReadCommitted } else { Isolation::ReadUncommitted },
        search: TierSearch {
            within: said.unwrap_or(context.config.tier.search_max),
            client_id: context.has_tiered_storage.then(|| request.client_id.clone()).flatten(),
        },
    };
    let mut response = ListOffsetsResponse::default();
    let mut named = BTreeSet::new();
    for topic in body.topics {
        let topic_id = context.replicas.with_image(|image| image.topic_named(&topic.name).map(|topic| topic.id));
        let asking = topic.partitions.into_iter().map(|partition| {
            let index = PartitionIndex::from_wire(partition.partition_index);
            let key = topic_id.zip(index).map(|(topic_id, partition)| PartitionKey { topic_id, partition });
            // As in Kafka, reject duplicate partitions. Each entry can cause a search through the log.
            let key = match key {
                Some(key) if !named.insert(key) => Err(ErrorCode::InvalidRequest),
                key => key.ok_or(ErrorCode::UnknownTopicOrPartition),
            };
            row(context.clone(), key, partition, asked.clone())
        });
        // Query the partitions concurrently, because a lookup in tiered storage is slow.
        let partitions = together(asking, OFFSETS_ASKED_MAX).await;
        response.topics.push(ListOffsetsTopicResponse { name: topic.name, partitions });
    }
    respond(&request, &response)
}

/// Runs the futures with bounded concurrency and returns their outputs in input order.
async fn together<F>(futures: impl Iterator<Item = F>, at_once: usize) -> Vec<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let (mut running, mut outputs) = (VecDeque::new(), Vec::new());
    for future in futures {
        running.push_back(spawn(Class::Foreground, future));
        if running.len() == at_once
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

/// The parameters that apply to all partitions of a request.
#[derive(Clone)]
struct Asked {
    version: i16,
    replica: Option<BrokerId>,
    isolation: Isolation,
    search: TierSearch,
}

async fn row(
    context: Rc<ApiContext>,
    key: Result<PartitionKey, ErrorCode>,
    wanted: ListOffsetsPartition,
    asked: Asked,
) -> ListOffsetsPartitionResponse {
    let key = match key {
        Ok(key) => key,
        Err(error) => return error_row(&wanted, error),
    };
    if wanted.timestamp < smallest_special(asked.version) {
        return error_row(&wanted, ErrorCode::UnsupportedVersion);
    }
    let question = match wanted.timestamp {
        // For a replica, the latest offset is the log end offset rather than the high watermark.
        LATEST if asked.replica.is_some() => Question::End,
        timestamp => Question::OffsetFor { timestamp, isolation: asked.isolation, search: asked.search },
    };
    let epoch = LeaderEpoch::from_wire(wanted.current_leader_epoch);
    match context.replicas.query_offset(key, epoch, question).await {
        LogAnswer::Offset { timestamp, offset, epoch } => ListOffsetsPartitionResponse {
            partition_index: wanted.partition_index,
            error_code: ErrorCode::None.code(),
            timestamp: timestamp.unwrap_or(-1),
            offset: Offset::to_wire(offset),
            leader_epoch: LeaderEpoch::to_wire(epoch),
        },
        LogAnswer::Refused(refusal) => error_row(&wanted, refusal.code),
        LogAnswer::Epoch(_) => unreachable!("an offset query returned an epoch result"),
    }
}

fn error_row(wanted: &ListOffsetsPartition, error: ErrorCode) -> ListOffsetsPartitionResponse {
    ListOffsetsPartitionResponse {
        partition_index: wanted.partition_index,
        error_code: error.code(),
        timestamp: -1,
        offset: -1,
        leader_epoch: -1,
    }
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
        let asking = async {
            let (running, most) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
            let futures = (0..10).map(|number| {
                let (running, most) = (running.clone(), most.clone());
                async move {
                    running.set(running.get() + 1);
                    most.set(running.get().max(most.get()));
                    sleep(Duration::from_millis(20 - number)).await;
                    running.set(running.get() - 1);
                    number
                }
            });
            (together(futures, 3).await, most.get())
        };
        let found = world.block_on(&machine, Duration::from_secs(1), asking).unwrap();
        assert_eq!(found, ((0..10).collect::<Vec<u64>>(), 3));
    }
}
