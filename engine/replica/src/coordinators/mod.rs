//! Hosts the coordinators of the internal partitions that a shard leads.
//!
//! The coordinators are state machines in [`sakia_coordinator`] that perform no I/O. `runtime` loads them, passes
//! requests and timer events to them and applies the effects that they return. It is generic over a
//! `CoordinatorHost`, which has what is specific to one kind of coordinator. A `step` is one call to a coordinator, and
//! runs on the shard or on the blocking pool. `lag` publishes how far the groups are behind, which it asks the
//! leaders with the `lag_client`.

pub mod group;
pub mod lag;
pub mod lag_client;
mod lag_rates;
mod loading;
pub mod metrics;
mod runtime;
pub mod share;
mod step;
pub mod transaction;
mod writer;

use sakia_coordinator::partition_for;
use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerId, PartitionIndex, TopicIdPartition};

pub use runtime::{CoordinatorGeneration, CoordinatorHost, CoordinatorRequest, CoordinatorRuntime};
pub use step::OperationCost;

/// Returns the partition of a coordinator topic that stores a group or transactional ID, if the topic exists.
pub fn coordinator_partition(image: &Image, topic: &str, key: &str) -> Option<TopicIdPartition> {
    let topic = image.topic_named(topic)?;
    let partition = partition_for(key, i32::try_from(topic.partitions.len()).ok()?);
    Some(TopicIdPartition { topic_id: topic.id, partition })
}

pub fn led_partitions(image: &Image, topic: &str, broker: BrokerId) -> Vec<TopicIdPartition> {
    let Some(topic) = image.topic_named(topic) else { return Vec::new() };
    let led = topic.partitions.iter().zip(0..).filter(|(partition, _)| partition.leader == Some(broker));
    led.map(|(_, index)| TopicIdPartition { topic_id: topic.id, partition: PartitionIndex::new(index) }).collect()
}
