//! Derives the role of a local replica from the metadata.
//!
//! A partition becomes leader only under an unfenced registration of this broker in the current image, so it never
//! leads in an epoch that was assigned to an earlier registration (R2).

use std::sync::Arc;

use sakia_config::internal_topics::wal_metadata_partition_of;
use sakia_metadata::image::{PartitionImage, TopicImage};
use sakia_protocol::ids::{BrokerEpoch, BrokerId, TopicIdPartition};

use crate::partition::has_read_replicas;
use crate::shard::ShardContext;

/// The role that the metadata assigns to the local replica of a partition.
pub(super) enum TargetRole {
    /// The topic was deleted, or this broker has neither a replica nor a read replica of the partition.
    Removed,
    /// The partition has no leader, this broker is its leader but is fenced, or a stand-in hosts this broker's
    /// partition of the WAL metadata topic.
    Offline,
    /// This broker is the leader, and is unfenced in `broker_epoch`.
    Leader { record: Box<PartitionImage>, broker_epoch: BrokerEpoch },
    /// Another broker is the leader.
    Follower { record: Box<PartitionImage>, leader: BrokerId },
}

impl TargetRole {
    pub(super) fn of(key: &TopicIdPartition, context: &ShardContext) -> Self {
        let node_id = context.config.node_id;
        let metadata = &context.metadata;
        metadata.with_image(|image| {
            let Some(record) = image.partition(key) else { return Self::Removed };
            let is_followed = |topic: &Arc<TopicImage>| has_read_replicas(topic, &metadata.topic_config(topic));
            let has_replica = record.replicas.contains(&node_id)
                || (context.is_read_replica() && image.topic(&key.topic_id).is_some_and(is_followed));
            if !has_replica {
                let is_kept = wal_metadata_partition_of(image, node_id) == Some(*key);
                return if is_kept { Self::Offline } else { Self::Removed };
            }
            match (record.leader, metadata.unfenced_broker_epoch()) {
                (Some(leader), _) if leader != node_id => Self::Follower { record: Box::new(record.clone()), leader },
                (Some(_), Some(broker_epoch)) => Self::Leader { record: Box::new(record.clone()), broker_epoch },
                _ => Self::Offline,
            }
        })
    }

    /// Returns whether this broker keeps a replica or a read replica of the partition.
    pub(super) fn is_assigned(&self) -> bool {
        !matches!(self, Self::Removed)
    }
}
