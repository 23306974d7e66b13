//! Handles DescribeProducers, which lists the idempotent and transactional producers that a replica knows (KIP-664).

use sakia_controller::apply::check_topic_name;
use sakia_io::maybe_yield;
use sakia_log::producers::ProducerEntry;
use sakia_network::connection::{Request, Response};
use sakia_network::handler_memory::ELEMENT_BYTES;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{Offset, ProducerId};
use sakia_protocol::messages::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicResponse,
};
use sakia_protocol::topic_ref::TopicRef;
use sakia_replica::replica_manager::messages::ReplicaMessage;

use super::{ApiContext, resolve_partition, resolve_topic};

/// The estimated memory of a producer in the response, including its encoding.
const PRODUCER_BYTES: usize = 128;

/// Closes the connection if the response would take more memory than the largest request, because a request that
/// repeats a partition could make it arbitrarily large.
pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: DescribeProducersRequest,
) -> Result<DescribeProducersResponse, Response> {
    let mut topics = Vec::with_capacity(body.topics.len());
    let described_max = context.config.memory.request_elements_max * ELEMENT_BYTES / PRODUCER_BYTES;
    let mut described = 0;
    for entry in body.topics {
        maybe_yield().await;
        let topic = match check_topic_name(&entry.name) {
            Ok(()) => resolve_topic(context, TopicRef::Name(&entry.name))
                .map_err(|code| (code, "This server does not host this topic-partition.")),
            Err(_) => Err((ErrorCode::InvalidTopicException, "The topic name is invalid.")),
        };
        let mut partitions = Vec::with_capacity(entry.partition_indexes.len());
        for partition_index in entry.partition_indexes {
            maybe_yield().await;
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
            let count = producers.as_ref().map_or(0, |producers| producers.len());
            described += count;
            if described > described_max {
                return Err(Response::Close(format!(
                    "the response would list over {described_max} producers; describe fewer partitions, or raise \
                     socket.request.max.elements"
                )));
            }
            request.reserve_memory(count * PRODUCER_BYTES).await;
            let mut active_producers = Vec::with_capacity(count);
            if let Ok(producers) = &producers {
                for (id, producer) in producers.iter() {
                    maybe_yield().await;
                    active_producers.push(describe(id, &producer));
                }
            }
            partitions.push(PartitionResponse {
                partition_index,
                error_code: producers.as_ref().err().map_or(0, |code| code.code()),
                error_message: topic.as_ref().err().map(|(_, message)| (*message).to_owned()),
                active_producers,
            });
        }
        topics.push(TopicResponse { name: entry.name, partitions });
    }
    Ok(DescribeProducersResponse { throttle_time_ms: 0, topics })
}

fn describe(id: ProducerId, producer: &ProducerEntry) -> ProducerState {
    ProducerState {
        producer_id: id.get(),
        producer_epoch: producer.epoch.get().into(),
        last_sequence: producer.window.last().map_or(-1, |batch| batch.last_sequence),
        last_timestamp: producer.last_timestamp_ms,
        coordinator_epoch: producer.coordinator_epoch,
        current_txn_start_offset: Offset::to_wire(producer.open_transaction),
    }
}
