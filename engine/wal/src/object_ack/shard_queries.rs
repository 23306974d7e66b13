//! Handles the queries that the combiner thread sends to a shard before it deletes objects of a sequenced WAL stream
//! (R22).
//!
//! Such objects may be the only copy of acknowledged records. A slice is deletable only if it is below the log start
//! offset in the metadata, tiered storage holds its records, or its topic is deleted. A partition that is absent from
//! the metadata image counts as deleted only if the image is at least as recent as the one that the object's writer
//! had.

use std::collections::BTreeSet;

use sakia_metadata::Image;
use sakia_metadata::image::{PartitionImage, WalEpoch};
use sakia_protocol::ids::{TopicIdPartition, Uuid};
use sakia_remote::key::StreamId;
use sakia_replica::replica_manager::ReplicaManager;

use crate::messages::ObjectSlices;

/// Returns whether none of the slices is needed any more.
pub(crate) fn are_deletable(replicas: &ReplicaManager, slices: &ObjectSlices) -> bool {
    slices.end_offsets.iter().all(|(key, end)| {
        // `None` if the partition has no WAL epoch in this stream. Otherwise, its recorded log start offset and whether
        // this broker is a replica.
        let assignment = |image: &Image| {
            let record = image.partition(key)?;
            let has_epoch = record.wal_epochs.iter().any(|epoch| is_in_stream(epoch, slices.stream));
            has_epoch.then(|| (record.log_start, record.replicas.contains(&replicas.config.node_id)))
        };
        match replicas.with_image(assignment) {
            // The topic was deleted or the WAL epoch has expired, unless the image is too old to know either of them.
            None => replicas.with_image(|image| image.index >= slices.metadata_index),
            Some((log_start, _)) if log_start >= *end => true,
            // A read replica cannot decide, because it may not know the leader epochs of the remote segments.
            Some((_, is_replica)) => {
                is_replica
                    && replicas
                        .partition(key)
                        .is_some_and(|partition| partition.remote_log().durably_tiered_end() >= *end)
            }
        }
    })
}

/// Returns those of `partitions` that have been deleted, or that have left this broker and need none of its streams.
/// This shard has led them all, so its image once held them.
pub(crate) fn deleted_partitions(
    replicas: &ReplicaManager,
    mut partitions: Vec<TopicIdPartition>,
) -> Vec<TopicIdPartition> {
    let broker = replicas.config.node_id;
    let has_left = |record: &PartitionImage| {
        !record.replicas.contains(&broker) && record.wal_epochs.iter().all(|epoch| epoch.broker != broker)
    };
    replicas.with_image(|image| partitions.retain(|key| image.partition(key).is_none_or(has_left)));
    partitions
}

/// Returns the cluster incarnations that the WAL epochs of all partitions refer to.
pub(crate) fn referenced_incarnations(replicas: &ReplicaManager) -> BTreeSet<Uuid> {
    replicas.with_image(|image| {
        image.partitions().flat_map(|(_, record)| record.wal_epochs.iter().map(|epoch| epoch.incarnation)).collect()
    })
}

/// Returns whether the writer of `stream` is fenced, is gone or has replaced it, and every WAL epoch in the stream
/// has a successor.
pub(crate) fn is_stream_superseded(replicas: &ReplicaManager, stream: StreamId) -> bool {
    let ends_in_stream = |epochs: &[WalEpoch]| epochs.last().is_some_and(|epoch| is_in_stream(epoch, stream));
    replicas.with_image(|image| {
        let is_replaced = image.stream_epoch(stream.broker) != Some(stream.stream_epoch);
        (is_replaced || image.brokers[&stream.broker].is_fenced())
            && !image.partitions().any(|(_, record)| ends_in_stream(&record.wal_epochs))
    })
}

/// Returns whether any partition has a WAL epoch in `stream`, or may still open the first one.
pub(crate) fn is_stream_referenced(replicas: &ReplicaManager, stream: StreamId) -> bool {
    replicas.with_image(|image| {
        // A broker that has never opened a WAL epoch can be unfenced, and relies on its first checkpoint (R16).
        let is_unused = image.stream_epoch(stream.broker) == Some(stream.stream_epoch)
            && !image.stream_floors.contains_key(&(stream.broker, stream.stream_epoch));
        is_unused
            || image.partitions().any(|(_, record)| record.wal_epochs.iter().any(|epoch| is_in_stream(epoch, stream)))
    })
}

fn is_in_stream(epoch: &WalEpoch, stream: StreamId) -> bool {
    (epoch.broker, epoch.stream_epoch) == (stream.broker, stream.stream_epoch)
}
