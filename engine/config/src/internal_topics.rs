//! The internal topics and the restrictions that apply to them.

use sakia_metadata::Image;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use sakia_remote::tiered::TIER_METADATA_TOPIC;

/// The topic that stores consumer groups and their committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";

pub const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";

/// The topic that stores which records each share group has completed.
pub const SHARE_STATE_TOPIC: &str = "__share_group_state";

/// The topic that describes uploaded WAL objects for tools and other readers (R24).
pub const WAL_METADATA_TOPIC: &str = "__remote_wal_log_metadata";

/// Returns the partition of [`WAL_METADATA_TOPIC`] that `broker` writes to, if it exists.
///
/// The broker keeps the partition's log even while a stand-in is its only replica (R24).
pub fn wal_metadata_partition_of(image: &Image, broker: BrokerId) -> Option<TopicIdPartition> {
    let topic = image.topic_named(WAL_METADATA_TOPIC)?;
    let partition = *image.metadata_partitions.get(&broker)?;
    (partition.index() < topic.partitions.len()).then_some(TopicIdPartition { topic_id: topic.id, partition })
}

/// Returns whether the topic stores the state of coordinators, which replay it from the start.
pub fn is_coordinator_topic(name: &str) -> bool {
    [OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, SHARE_STATE_TOPIC].contains(&name)
}

/// Returns whether the topic is internal. Clients cannot delete an internal topic.
pub fn is_internal(name: &str) -> bool {
    is_coordinator_topic(name) || name == WAL_METADATA_TOPIC || name == TIER_METADATA_TOPIC
}

/// Returns whether Metadata marks the topic as internal, and Produce requests for it are rejected. As in Kafka, this
/// excludes the metadata of tiered storage, which brokers write as ordinary producers.
pub fn is_marked_internal(name: &str) -> bool {
    is_internal(name) && name != TIER_METADATA_TOPIC
}

/// Returns whether the topic's partition count cannot change, because it determines which partition holds a given key.
pub fn has_fixed_partitions(name: &str) -> bool {
    is_coordinator_topic(name) || name == TIER_METADATA_TOPIC
}
