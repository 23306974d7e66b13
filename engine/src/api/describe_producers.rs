//! Handles DescribeProducers, which lists the idempotent and transactional producers that a replica knows (KIP-664).

use sakia_controller::apply::check_topic_name;
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, TopicResponse,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::replica_manager::messages::ReplicaMessage;

use super::{ApiContext, resolve_partition, resolve_topic};

/// The maximum number of producers in a response, which a request that repeats a partition could otherwise make
/// arbitrarily large. At the limit, the connection is closed.
const DESCRIBED_PRODUCERS_MAX: usize = 1 << 21;

pub(super) async fn handle(
    context: &ApiContext,
    _request: &Request,
    body: DescribeProducersRequest,
) -> Result<DescribeProducersResponse, Response> {
    let mut topics = Vec::with_capacity(body.topics.len());
    let mut described = 0;
    for entry in body.topics {
        let topic = match check_topic_name(&entry.name) {
            Ok(()) => resolve_topic(context, TopicRef::Name(&entry.name))
                .map_err(|code| (code, "This server does not host this topic-partition.")),
            Err(_) => Err((ErrorCode::InvalidTopicException, "The topic name is invalid.")),
        };
        let mut partitions = Vec::with_capacity(entry.partition_indexes.len());
        for partition_index in entry.partition_indexes {
            let key =
                topic.as_ref().map_err(|(code, _)| *code).and_then(|topic| resolve_partition(topic, partition_index));
            let producers = match key {
                Ok(key) => {
                    let message = |reply| ReplicaMessage::DescribeProducers { key, reply };
                    let response = context.replicas.send_to_owner(key, message).await;
                    response.await.unwrap_or(Err(ErrorCode::NotLeaderOrFollower))
                }
                Err(code) => Err(code),
            };
            described += producers.as_ref().map_or(0, Vec::len);
            if described > DESCRIBED_PRODUCERS_MAX {
                let reason = format!(
                    "the response would list over {DESCRIBED_PRODUCERS_MAX} producers; describe fewer partitions"
                );
                return Err(Response::Close(reason));
            }
            partitions.push(PartitionResponse {
                partition_index,
                error_code: producers.as_ref().err().map_or(0, |code| code.code()),
                error_message: topic.as_ref().err().map(|(_, message)| (*message).to_owned()),
                active_producers: producers.unwrap_or_default(),
            });
        }
        topics.push(TopicResponse { name: entry.name, partitions });
    }
    Ok(DescribeProducersResponse { throttle_time_ms: 0, topics })
}
