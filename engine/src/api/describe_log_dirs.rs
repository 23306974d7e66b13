//! Handles DescribeLogDirs, which returns the sizes of this broker's logs. Clients send it to each broker separately.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use sakia_io::oneshot;
use sakia_network::connection::{Request, Response};
use sakia_protocol::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

use super::{ApiContext, decode, respond};
use crate::placement::ShardId;
use crate::replica_manager::messages::{LogSize, ReplicaMessage};

pub(super) async fn answer(context: Rc<ApiContext>, request: Request) -> Response {
    let body: DescribeLogDirsRequest = match decode(&request) {
        Ok(body) => body,
        Err(close) => return close,
    };
    let wanted = body.topics.map(by_name);
    let mut topics: BTreeMap<String, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for LogSize { topic, partition, bytes, lag } in sizes(&context).await {
        let partition_index = partition.get();
        let is_named = |wanted: &Wanted| wanted.get(&topic).is_some_and(|rows| rows.contains(&partition_index));
        if wanted.as_ref().is_none_or(is_named) {
            topics.entry(topic).or_default().push(DescribeLogDirsPartition {
                partition_index,
                partition_size: i64::try_from(bytes).unwrap_or(i64::MAX),
                offset_lag: lag,
                is_future_key: false,
            });
        }
    }
    let topics = topics.into_iter().map(|(name, mut partitions)| {
        partitions.sort_unstable_by_key(|row| row.partition_index);
        DescribeLogDirsTopic { name, partitions }
    });
    let folder = DescribeLogDirsResult {
        log_dir: context.config.folder.display().to_string(),
        topics: topics.collect(),
        ..DescribeLogDirsResult::default()
    };
    respond(&request, &DescribeLogDirsResponse { results: vec![folder], ..DescribeLogDirsResponse::default() })
}

/// The requested partitions, grouped by topic so that a long topic name is not copied for each partition.
type Wanted = BTreeMap<String, BTreeSet<i32>>;

fn by_name(topics: Vec<DescribableLogDirTopic>) -> Wanted {
    let mut wanted = Wanted::new();
    for topic in topics {
        wanted.entry(topic.topic).or_default().extend(topic.partitions);
    }
    wanted
}

/// Collects the log sizes from all shards. A shard that has stopped contributes none.
async fn sizes(context: &ApiContext) -> Vec<LogSize> {
    let mut answers = Vec::new();
    for number in 0..context.replicas.placement.shard_count() {
        let (reply, answer) = oneshot();
        if context.replicas.deliver(ShardId::new(number), ReplicaMessage::LogSizes { reply }).await {
            answers.push(answer);
        }
    }
    let mut sizes = Vec::new();
    for answer in answers {
        sizes.extend(answer.await.unwrap_or_default());
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_name_is_stored_once_for_all_its_partitions() {
        let topic = |partitions| DescribableLogDirTopic { topic: "x".repeat(32_000), partitions };
        let wanted = by_name(vec![topic((0..100).collect()), topic(vec![7, 100])]);
        assert_eq!(wanted.into_values().map(|rows| rows.len()).collect::<Vec<_>>(), [101]);
    }
}
