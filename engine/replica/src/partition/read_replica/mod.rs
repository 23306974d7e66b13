//! Read replicas: followers that are not assigned to a partition and never join its ISR. They serve the consumers in
//! their rack, which the leader redirects to them.
//!
//! `leader` has what a leader does for them, and `follower` how they differ from other followers. The decisions
//! without I/O are in [`sakia_replication::read_replicas`].

pub(super) mod follower;
pub(super) mod leader;

use sakia_config::TopicConfig;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::{TopicImage, WalAck};

/// Returns whether read replicas follow a topic. They follow only topics that are uploaded to the remote WAL, because
/// direct replication would cross zones.
pub fn has_read_replicas(topic: &TopicImage, config: &TopicConfig) -> bool {
    let replicas = topic.partitions.first().map_or(0, |partition| partition.original_replicas().len());
    config.wal_ack == WalAck::Object || (config.remote_wal_enabled && replicas > 1 && !is_internal(&topic.name))
}
